"""Compares a value with what has come back from JSON.

`==` is not enough. It ignores some fields, and a time in the hour that daylight saving repeats equals no time in
another zone.
"""

from __future__ import annotations

import dataclasses
import json
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any

from .aliases import check_aliases

_BINARY = (bytes, bytearray, memoryview)
SCALARS = frozenset((str, int, float, bool, type(None)))
_JSON = SCALARS | {list, dict}


def is_model(cls: object) -> bool:
    return hasattr(cls, "model_validate_json")


def is_collection(value: object) -> bool:
    return isinstance(value, Collection) and not isinstance(value, (str, Mapping, Enum, *_BINARY))


class Comparison:
    """`check` raises TypeError for a changed value. The messages name types and fields, but never values.

    A value that becomes its JSON form or its base class, or is parsed from its JSON form, is a `conversion`.
    So is a field that each instance computes for itself.
    """

    def __init__(self, any_collection: bool = False, sort_key: Callable[[Any], str] = repr) -> None:
        """With `any_collection`, a tuple may become a list. `sort_key` pairs the members of two sets."""
        self.conversion: str | None = None
        self._any_collection, self._sort_key = any_collection, sort_key

    def check(self, sent: Any, received: Any, field: str = "", in_model: bool = False) -> None:
        same_type = type(sent) is type(received)
        if same_type and type(sent) in SCALARS and sent == received:
            return
        if (theirs := fields_of(received)) is not None and isinstance(sent, type(received)):
            ours = fields_of(sent) or {}
            if not same_type:
                self.conversion = _change(sent, received, field)
            for name in (ours | theirs) if same_type else theirs:
                try:
                    self.check(ours.get(name, ...), theirs.get(name, ...), name, in_model or is_model(type(sent)))
                except TypeError:
                    if not _is_computed(type(received), name):
                        raise
                    self.conversion = f"field {name!r} would be computed again"
            return
        if isinstance(received, Iterator):
            received = list(received)
        if isinstance(sent, Mapping) and isinstance(received, Mapping):
            keys = sent if sent.keys() == received.keys() else received
            if same_type and isinstance(sent, OrderedDict) and keys is sent and list(sent) != list(received):
                raise TypeError("an OrderedDict would lose the order that move_to_end has set; pass its copy()")
            if keys is received and not in_model and _json_keys(sent) == _json_keys(received):
                self.conversion = "keys would arrive as another type"
            else:
                self._check_items(sent, keys, field, in_model)
            self._check_items(sent.values(), [received[key] for key in keys], field, in_model)
            return
        if same_type and isinstance(sent, deque) and sent.maxlen != received.maxlen:
            self.conversion = "a deque would arrive without its maxlen"
        if is_collection(sent) and is_collection(received):
            if isinstance(received, Set):
                left: Collection[Any] = sent
                right: Collection[Any] = received
                with suppress(TypeError):  # The JSON forms of the members may not be hashable.
                    left, right = set(sent) - set(received), set(received) - set(sent)
                self._check_items(sorted(left, key=self._sort_key), sorted(right, key=self._sort_key), field, in_model)
            else:
                self._check_items(sent, received, field, in_model)
            if isinstance(sent, type(received)) or self._any_collection:
                return
        elif _equal(sent, received):
            return
        elif not _is_conversion(sent, received):
            raise TypeError(_change(sent, received, field))
        else:
            check_aliases(sent, received)
        if in_model:  # The model has already converted its input.
            raise TypeError(_change(sent, received, field))
        self.conversion = _change(sent, received, field)

    def _check_items(self, sent: Collection[Any], received: Collection[Any], field: str, in_model: bool) -> None:
        if len(sent) != len(received):
            raise TypeError(f"{f'field {field!r}' if field else 'a collection'} would arrive with other items")
        for ours, theirs in zip(sent, received, strict=True):
            self.check(ours, theirs, field, in_model)


def fields_of(value: Any) -> dict[str, Any] | None:
    """Returns None for a value that is compared as a whole."""
    cls = type(value)
    if cls in _JSON or isinstance(value, (Enum, type)):
        return None
    if is_model(cls):
        # A private attribute may hold a resource, such as a lock, which each instance creates for itself.
        private = {name: each for name, each in (value.__pydantic_private__ or {}).items() if _has_equality(each)}
        return {name: vars(value).get(name, ...) for name in cls.model_fields} | (value.model_extra or {}) | private
    if dataclasses.is_dataclass(cls):
        names = [each.name for each in dataclasses.fields(cls)]
    elif hasattr(cls, "__attrs_attrs__"):
        names = [each.name for each in cls.__attrs_attrs__]
    elif hasattr(cls, "__struct_fields__"):
        names = cls.__struct_fields__
    else:
        return None if _has_equality(value) else getattr(value, "__dict__", None)
    return {name: getattr(value, name, ...) for name in names}


def _is_computed(cls: Any, name: str) -> bool:
    """Whether a field has neither a parameter nor a constant to start from, such as a cache or a creation time."""
    if private := getattr(cls, "__private_attributes__", {}).get(name):
        from pydantic import PrivateAttr

        return private.default is PrivateAttr().default
    field = getattr(cls, "__dataclass_fields__", {}).get(name)
    return field is not None and not field.init and field.default is dataclasses.MISSING


def _json_keys(mapping: Mapping[Any, Any]) -> list[object]:
    return [json.dumps(key) if key is None or isinstance(key, (int, float)) else key for key in mapping]


def _has_equality(value: object) -> bool:
    return value is None or isinstance(value, Enum) or type(value).__eq__ is not object.__eq__


def _equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, (datetime, time)) and isinstance(received, (datetime, time)):
        ours, theirs = ((each.replace(tzinfo=None), each.utcoffset(), each.tzinfo is None) for each in (sent, received))
        return ours == theirs
    if isinstance(sent, Enum) and isinstance(received, Enum):
        return sent is received
    if isinstance(sent, Decimal) and isinstance(received, Decimal) and sent.is_nan():
        return received.is_nan()
    return bool(sent == received)


def _is_conversion(sent: object, received: object) -> bool:
    if any(each is None or isinstance(each, _BINARY) for each in (sent, received)):
        return False
    return (type(sent) in _JSON) != (type(received) in _JSON)


def _change(sent: object, received: object, field: str) -> str:
    subject = type(sent).__name__ + (f" in field {field!r}" if field else "")
    outcome = "with another value" if type(sent) is type(received) else f"as {type(received).__name__}"
    return f"{subject} would arrive {outcome}"
