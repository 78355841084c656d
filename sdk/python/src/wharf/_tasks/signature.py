"""Converts a function's arguments and result to JSON values and back, guided by its annotations.

Arguments are stored by parameter name, so waiting packages survive reordered parameters and new ones with defaults.
"""

from __future__ import annotations

import inspect
import json
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import PurePath
from types import GenericAlias
from typing import Any, NoReturn, get_args, get_origin, get_type_hints

import msgspec

from .. import _encoding
from ..errors import UsageError

_BINARY = (bytes, bytearray, memoryview)


class Signature:
    """The methods raise TypeError or ValueError for values that do not fit."""

    def __init__(self, function: Callable[..., Any], task: str) -> None:
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters
        try:
            hints = get_type_hints(function, include_extras=True)
            if hints.get("return") in (NoReturn, getattr(typing, "Never", NoReturn)):
                del hints["return"]
            msgspec.inspect.multi_type_info(list(hints.values()))
        except NameError as error:
            raise UsageError(f"task {task}: {error}; import it at module level, outside TYPE_CHECKING") from None
        except TypeError as error:
            raise UsageError(f"task {task} has an annotation that JSON cannot restore: {error}") from None
        self._result = hints.get("return", Any)
        self._hints = {name: _hint(each, hints.get(name, Any)) for name, each in parameters.items()}
        named = [each for each in parameters.values() if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
        self._required = {each.name for each in named if each.default is each.empty}
        self._by_keyword = sum(each.kind is not each.POSITIONAL_ONLY for each in named) == len(parameters)

    def dump_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, Any]:
        return self._convert(self._signature.bind(*args, **kwargs).arguments, _dump_checked)

    def load_arguments(self, payload: object) -> tuple[Sequence[Any], Mapping[str, Any]]:
        if not isinstance(payload, dict):
            raise TypeError("the payload must be a JSON object of arguments by name")
        if missing := self._required - payload.keys():
            raise TypeError(f"missing argument {min(missing)!r}")
        values = self._convert(payload, _load)
        if self._by_keyword:
            return (), values
        bound = self._signature.bind_partial()
        bound.arguments.update(values)
        bound.apply_defaults()
        return bound.args, bound.kwargs

    def dump_result(self, value: object) -> object:
        return None if value is None else _dump(value, self._result)

    def load_result(self, value: object) -> Any:
        return _load(value, self._result)

    def _convert(self, values: Mapping[str, Any], convert: Callable[[Any, Any], Any]) -> dict[str, Any]:
        converted = {}
        for name, value in values.items():
            if name not in self._hints:
                raise TypeError(f"unexpected argument {name!r}")
            try:
                converted[name] = convert(value, self._hints[name])
            except (TypeError, ValueError) as error:
                raise TypeError(f"argument {name!r}: {error}") from None
        return converted


def _hint(parameter: inspect.Parameter, hint: Any) -> Any:
    if hint is Any or hint is object:
        return Any
    if parameter.kind is parameter.VAR_POSITIONAL:
        return GenericAlias(list, hint)
    if parameter.kind is parameter.VAR_KEYWORD:
        return GenericAlias(dict, (str, hint))
    return hint | None if parameter.default is None else hint


def _dump(value: object, hint: Any) -> object:
    # Without an annotation, a datetime would arrive as a string, so only plain JSON is accepted.
    plain = value if hint is Any else msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_other)
    return json.loads(_encoding.encode([plain])[0])[0]


def _dump_checked(value: object, hint: Any) -> object:
    """A mistake should fail in the caller, not later in a worker."""
    plain = _dump(value, hint)
    _check_bytes(value, _load(plain, hint))
    return plain


def _check_bytes(sent: object, received: object) -> None:
    """Bytes travel as base64 text, so a wrong annotation would silently encode or decode them."""
    if isinstance(sent, dict) and isinstance(received, dict):
        for key in sent.keys() & received.keys():
            _check_bytes(sent[key], received[key])
    elif isinstance(sent, (list, tuple)) and isinstance(received, (list, tuple)):
        for pair in zip(sent, received, strict=False):
            _check_bytes(*pair)
    elif isinstance(sent, _BINARY) != isinstance(received, _BINARY):
        raise TypeError(f"{type(sent).__name__} would arrive as {type(received).__name__}; check the annotation")


def _load(value: object, hint: Any) -> Any:
    try:
        return msgspec.convert(value, hint, str_keys=True, dec_hook=_load_other)
    except msgspec.ValidationError as error:
        raise TypeError(str(error)) from None


def _is_model(cls: object) -> bool:
    return hasattr(cls, "model_validate_json")


def _dump_other(value: Any) -> object:
    cls = type(value)
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, str):  # A subclass, such as the SafeString of a rendered template.
        return str.__str__(value)
    if not _is_model(cls):
        raise TypeError(f"{cls.__name__} cannot be converted to JSON; pass an id or a dataclass instead")
    # pydantic masks secrets, and can read a field under another name than it writes it.
    for by_alias in (True, False):
        plain = value.model_dump(mode="json", by_alias=by_alias, round_trip=True)
        with suppress(ValueError):
            if _load_other(cls, plain).model_dump() == value.model_dump():
                return plain
    raise TypeError(f"{cls.__name__} changes on its way through JSON; check its secrets, validators and Any fields")


def _load_other(cls: Any, value: Any) -> Any:
    if _is_model(cls):
        return cls.model_validate_json(json.dumps(value))  # Strict models parse dates only from JSON text.
    if get_origin(cls) is None and isinstance(cls, type) and issubclass(cls, PurePath):
        return cls(value)
    if get_origin(cls) is Iterable and get_args(cls):
        return _load(value, GenericAlias(list, get_args(cls)))
    return value  # msgspec rejects it unless it is an instance of the class.
