"""Parses JSON for `Codec.load`. Other languages write a decimal as a number, so this keeps its digits."""

import json
from typing import Any


class ExactNumber(float):
    """A JSON number with digits that a float does not keep, such as 19.90."""

    text: str


class ExactList(list[Any]):
    """It can contain an `ExactNumber`."""


class ExactDict(dict[str, Any]):
    """It can contain an `ExactNumber`."""


class _InexactError(Exception):
    pass


def _number(text: str) -> float:
    if repr(plain := float(text)) == text:
        return plain
    number = ExactNumber(text)
    number.text = text
    return number


def _plain_number(text: str) -> float:
    if repr(plain := float(text)) != text:
        raise _InexactError
    return plain


def _mark(value: object) -> object:
    if isinstance(value, dict):
        return ExactDict({key: _mark(each) for key, each in value.items()})
    return ExactList(map(_mark, value)) if isinstance(value, list) else value


# Creating a decoder takes longer than parsing a small payload.
_decode_plain = json.JSONDecoder(parse_float=_plain_number).decode
_decode_exact = json.JSONDecoder(parse_float=_number).decode


def loads(data: bytes) -> Any:
    text = data.decode("utf-8-sig")
    try:
        return _decode_plain(text)
    except _InexactError:
        pass
    return _mark(_decode_exact(text))
