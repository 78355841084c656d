"""Converts between protobuf messages and plain Python values, guided by the descriptors."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache
from operator import attrgetter
from typing import Any

from ._units import parse_rate
from .errors import UsageError

Duration = float | timedelta
"""A number of seconds, or a timedelta."""

type _Conversion = Callable[[Any], Any]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class WrongType(UsageError, TypeError):
    """A setting or argument has the wrong type."""


def seconds(duration: Duration, name: str = "timeout") -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not hasattr(duration, "__float__"):
        raise WrongType(f"invalid {name}: {_not_a_duration(duration)}")
    return duration


def _not_a_duration(value: object) -> str:
    return f"{value!r} is not a duration; use a number of seconds or a timedelta"


def fill(message: Any, values: Mapping[str, Any]) -> None:
    """Sets the named fields of a message. None leaves a field unset."""
    fields = message.DESCRIPTOR.fields_by_name
    for name, value in values.items():
        if (field := fields.get(name)) is None:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if value is None:
            continue
        try:
            _set(message, field, value)
        except (TypeError, ValueError, OverflowError) as error:
            raise (WrongType if isinstance(error, TypeError) else UsageError)(f"invalid {name}: {error}") from None


def _set(message: Any, field: Any, value: Any) -> None:
    target = getattr(message, field.name)
    if hasattr(target, "extend"):
        items = [value] if isinstance(value, str) else value
        target.extend([_enum_number(field, item) for item in items] if field.enum_type else items)
    elif field.message_type is None:
        setattr(message, field.name, _enum_number(field, value) if field.enum_type else value)
    elif field.message_type.GetOptions().map_entry:
        for key, item in _as_dict(value).items():
            if not isinstance(key, str) or not isinstance(item, str):
                raise TypeError(f"keys and values must be strings, unlike those of {key!r}")
            target[key] = item
    else:
        target.SetInParent()
        match field.message_type.name:
            case "Duration":
                if not isinstance(value, int | float | timedelta):
                    raise TypeError(_not_a_duration(value))
                target.FromTimedelta(value if isinstance(value, timedelta) else timedelta(seconds=value))
            case "Timestamp":
                if not isinstance(value, datetime) or value.utcoffset() is None:
                    raise (ValueError if isinstance(value, datetime) else TypeError)("use a datetime with a time zone")
                target.FromMicroseconds((value - _EPOCH) // timedelta(microseconds=1))
            case "Names":
                fill(target, {"names": value})
            case "KindConcurrency":
                target.limits.update(_as_dict(value))
            case "LimitsByGroup":
                for key, limits in _as_dict(value).items():
                    fill(target.limits[key], _as_dict(limits))
            case "RateLimit" if not isinstance(value, Mapping):
                fill(target, parse_rate(value))
            case _:
                if not hasattr(value, "items"):
                    keys = ", ".join(each.name for each in field.message_type.fields)
                    raise TypeError(f"use a dict with the keys {keys}, not {type(value).__name__}")
                fill(target, value)


def _as_dict(value: Any) -> dict[Any, Any]:
    try:
        return dict(value)
    except TypeError, ValueError:
        raise TypeError(f"use a dict, not {type(value).__name__}") from None


def _enum_number(field: Any, name: object) -> int:
    if not isinstance(name, str) or (value := field.enum_type.values_by_name.get(name.upper())) is None:
        error = ValueError if isinstance(name, str) else TypeError
        raise error(f"{name!r} is not one of {', '.join(list(field.enum_type.values_by_name)[1:])}")
    return int(value.number)


def to_dict(message: Any) -> dict[str, Any]:
    """Returns every field of a message. Unset messages and unset optional fields become None."""
    return {name: read(message) for name, read in _readers(message.DESCRIPTOR).items()}


@cache
def _readers(descriptor: Any) -> dict[str, _Conversion]:
    """Inspecting a descriptor takes longer than reading the message, so it is done once for each type."""
    return {field.name: _reader(field) for field in descriptor.fields}


def _reader(field: Any) -> _Conversion:
    name = field.name
    get = attrgetter(name)
    if field.message_type is not None and field.message_type.GetOptions().map_entry:
        return lambda message: dict(get(message))
    plain = _plain(field)
    if field.is_repeated:
        return lambda message: [plain(item) for item in get(message)]
    if field.has_presence:
        return lambda message: plain(get(message)) if message.HasField(name) else None
    return get if field.enum_type is None else lambda message: plain(get(message))


def _plain(field: Any) -> _Conversion:
    """Returns the conversion of one value of a field."""
    if field.enum_type is not None:
        names = {value.number: value.name for value in field.enum_type.values}
        return lambda value: names.get(value, str(value)) if value else None
    match field.message_type and field.message_type.name:
        case None:
            return lambda value: value
        case "Duration":
            return lambda value: timedelta(0, value.seconds, value.nanos // 1000)
        case "Timestamp":
            return lambda value: _EPOCH + timedelta(0, value.seconds, value.nanos // 1000)
        case "Names":
            return lambda value: list(value.names)
        case "KindConcurrency":
            return lambda value: dict(value.limits)
        case "LimitsByGroup":
            return lambda value: {key: to_dict(limits) for key, limits in value.limits.items()}
        case _:
            return to_dict
