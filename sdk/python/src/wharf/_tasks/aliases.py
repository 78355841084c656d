"""Refuses JSON that sets a field by its name, where a pydantic model or a msgspec struct reads only its alias.

A validator can read, drop or move any key. Where that leaves the outcome open, the conversion's warning names the key.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from functools import reduce
from operator import getitem
from typing import Any

Paths = dict[str, list[list[Any]]]
"""For each field, the paths in the JSON from which it is read."""


def check_aliases(sent: object, received: Any) -> None:
    """`received` has been parsed from `sent`. Raises TypeError."""
    if not isinstance(sent, (dict, list, tuple)) or _has_own_parser(cls := type(received)):
        return
    paths = _paths(cls)
    keys = {path[0] for own in paths.values() for path in own}
    for name, own in paths.items():
        value, found = _value(received, name), list(_follow(sent, own))
        if found:
            check_aliases(found[0], value)
        elif isinstance(sent, dict) and name in sent and name not in keys and _is_ignored(received, name, sent[name]):
            raise TypeError(f"{cls.__name__} would ignore the key {name!r}; use {'.'.join(map(str, own[0]))!r}")
    for ours, theirs in _items(sent, received):
        check_aliases(ours, theirs)


def describe_doubts(sent: object, received: object) -> str:
    """Names each key, at any depth, that is also the name of a field which is read only by its alias."""
    keys = {key for part in _parts(sent) if isinstance(part, Mapping) for key in part}
    doubts = (
        f", and {cls.__name__} may ignore the key {name!r}, which it reads as {'.'.join(map(str, own[0]))!r}"
        for cls in set(map(type, _parts(received)))
        for name, own in _paths(cls).items()
        if name in keys and [name] not in own
    )
    return "".join(sorted(doubts))


def _parts(value: object) -> Iterator[object]:
    seen, pending = {}, [value]
    while pending:
        if isinstance(part := pending.pop(), (str, int, float)) or id(part) in seen:
            continue
        seen[id(part)] = part
        yield part
        if isinstance(part, (Mapping, list, tuple, set, frozenset)):
            pending += part.values() if isinstance(part, Mapping) else part
        else:
            pending += (_value(part, name) for name in _paths(type(part)))


def _is_ignored(received: Any, name: str, sent: object) -> bool:
    """pydantic can be told to read names as well, as `PydanticCodec` does."""
    extra = getattr(received, "__pydantic_extra__", None) or ()
    was_read = name in getattr(received, "__pydantic_fields_set__", ()) and name not in extra
    return not was_read and bool(sent != _value(received, name))


def _value(record: object, name: str) -> object:
    """The attribute of a deprecated field would warn."""
    values = getattr(record, "__dict__", {})
    return values[name] if name in values else getattr(record, name, None)


def _follow(sent: Any, paths: list[list[Any]]) -> Iterator[object]:
    for path in paths:
        with suppress(LookupError, TypeError):
            yield reduce(getitem, path, sent)


def _items(sent: Any, received: Any) -> Iterator[tuple[object, object]]:
    if isinstance(sent, dict) and isinstance(received, Mapping):
        by_text = {str(key): value for key, value in received.items()}
        yield from ((value, by_text.get(str(key))) for key, value in sent.items())
    elif getattr(received, "__pydantic_root_model__", False):
        yield sent, received.root
    elif isinstance(received, (list, tuple, set, frozenset)):
        # A set or a validator can change the order.
        by_class = {type(member): member for member in received}
        for item, member in zip(sent, received, strict=False):
            fitting = (each for each in (member, *by_class.values()) if _fits(item, type(each)))
            yield item, next(fitting, member) if len(by_class) > 1 else member


def _fits(sent: object, cls: Any) -> bool:
    with suppress(Exception):  # A validator can raise anything, and change its input.
        if hasattr(cls, "model_validate"):
            cls.model_validate(deepcopy(sent), strict=False)
        else:
            import msgspec  # The SDK must be importable without it.

            msgspec.convert(sent, cls, str_keys=True)
        return True
    return False


def _paths(cls: Any) -> Paths:
    if config := getattr(cls, "__struct_config__", None):
        fields = enumerate(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
        return {name: [[at + (config.tag is not None) if config.array_like else key]] for at, (name, key) in fields}
    paths: Paths = {name: [[name]] for name in getattr(cls, "__dataclass_fields__", ())}
    for name, field in cls.model_fields.items() if hasattr(cls, "model_validate_json") else ():
        alias = field.validation_alias or name
        paths[name] = [getattr(choice, "path", [choice]) for choice in getattr(alias, "choices", [alias])]
        if cls.model_config.get("populate_by_name") or cls.model_config.get("validate_by_name"):
            paths[name].append([name])
    return paths


def _has_own_parser(cls: Any) -> bool:
    """Whether the class's code sees the JSON, and so can read any key."""
    if (code := getattr(cls, "__pydantic_decorators__", None)) is None:
        return False
    validators = (*code.model_validators.values(), *code.root_validators.values())
    return getattr(cls, "__pydantic_custom_init__", False) or any(each.info.mode != "after" for each in validators)
