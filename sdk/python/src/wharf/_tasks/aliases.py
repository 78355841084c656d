"""Refuses JSON that sets a field by its name, where a pydantic model or a msgspec struct reads only its alias."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

_SEQUENCES = (list, tuple, set, frozenset)


def check_aliases(sent: object, received: Any) -> None:
    """`received` has been parsed from `sent`. Raises TypeError."""
    keys = _keys(type(received))
    if keys and isinstance(sent, dict) and not _reads_names(type(received)):
        for name in sorted((sent.keys() & keys.keys()).difference(*keys.values(), _fields_set(received))):
            if sent.keys().isdisjoint(keys[name]) and sent[name] != getattr(received, name):
                raise TypeError(f"{type(received).__name__} would ignore the key {name!r}; use {keys[name][0]!r}")
    for ours, theirs in _parts(sent, received, keys):
        if isinstance(ours, (dict, list, tuple)):
            check_aliases(ours, theirs)


def _parts(sent: object, received: Any, keys: dict[str, list[str]]) -> Iterator[tuple[object, object]]:
    """Pairs the parts of the JSON with those that were parsed from them."""
    if getattr(received, "__pydantic_root_model__", False):
        yield sent, received.root
    elif isinstance(sent, dict) and isinstance(received, Mapping):
        by_text = {str(key): value for key, value in received.items()}
        yield from ((value, by_text.get(str(key))) for key, value in sent.items())
    elif isinstance(sent, dict):
        for name, own in keys.items():
            yield next((sent[key] for key in own if key in sent), sent.get(name)), getattr(received, name, None)
    elif isinstance(sent, _SEQUENCES):
        items = received if isinstance(received, _SEQUENCES) else [getattr(received, name, None) for name in keys]
        yield from zip(sent, items, strict=False)


def _keys(cls: Any) -> dict[str, list[str]]:
    """The keys from which each field is read."""
    if hasattr(cls, "__struct_fields__"):
        return {name: [key] for name, key in zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True)}
    keys = {name: [name] for name in getattr(cls, "__dataclass_fields__", ())}
    for name, field in cls.model_fields.items() if hasattr(cls, "model_validate_json") else ():
        alias = field.validation_alias or name
        keys[name] = [getattr(choice, "path", [choice])[0] for choice in getattr(alias, "choices", [alias])]
    return keys


def _reads_names(cls: Any) -> bool:
    config = cls.model_config if hasattr(cls, "model_validate_json") else {}
    return bool(config.get("populate_by_name") or config.get("validate_by_name"))


def _fields_set(received: Any) -> set[str]:
    """A validator can have read a field's name."""
    return set(getattr(received, "__pydantic_fields_set__", ())).difference(
        getattr(received, "__pydantic_extra__", ()) or ()
    )
