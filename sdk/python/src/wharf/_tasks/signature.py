"""Converts a function's arguments and result to JSON values and back, guided by its annotations.

Arguments are stored by parameter name, so waiting packages survive reordered parameters and new ones with defaults.
"""

import inspect
import logging
import re
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import lru_cache, partial
from itertools import takewhile
from types import GenericAlias
from typing import Any, Never, NoReturn

from .. import _annotations
from ..errors import UsageError
from . import defaults, marks, nanoseconds, unset, zones
from .codec import Codec, codec_for
from .compare import incomparable
from .unknown import MAX_REMEMBERED_WARNINGS, UnknownKey

Arguments = tuple[Sequence[Any], Mapping[str, Any]]
_PLAIN = Codec(Any)
_UNKNOWN_FIELD = re.compile(r"Object contains unknown field|\[type=(extra_forbidden|unexpected_keyword_argument)")
"""How msgspec and pydantic report a key of a class that forbids other keys."""

log = logging.getLogger("wharf")


@dataclass
class Call:
    """The stored form of a call, and the datetimes within its arguments."""

    payload: dict[str, Any] = field(default_factory=dict)
    conversions: list[str] = field(default_factory=list)
    times: list[datetime] = field(default_factory=list)
    defaults: list[str] = field(default_factory=list)
    """The omitted parameters that other languages must not zero."""
    unset_fields: unset.Tables = field(default_factory=dict)


def signature_of(function: Callable[..., Any], task: str, decorator_args: Sequence[str]) -> Signature:
    if hasattr(function, "__wrapped__"):
        return DecoratedSignature(function, task, decorator_args)
    if decorator_args:
        raise UsageError(f"task {task}: decorator_args needs a decorator below @app.task that uses functools.wraps")
    return Signature(function, task)


class Signature:
    """The methods raise TypeError or ValueError for values that do not fit."""

    def __init__(self, function: Callable[..., Any], task: str, decorator_args: Sequence[str] = ()) -> None:
        self._function, self._task, self._decorator_args = function, task, decorator_args
        self._signature = _with_optional_keywords(_annotations.signature(function), decorator_args)
        parameters = self._signature.parameters.values()
        self._codecs: dict[str, Codec] = {}
        self._result = self._codec("return")
        self._warn_once = lru_cache(MAX_REMEMBERED_WARNINGS)(partial(log.warning, "task %s: %s", task))
        named = [each for each in parameters if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
        self._rest = next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), None)
        fields = {each.name: each.default for each in named if _is_pydantic_field(each.default)}
        self._required = {each.name for each in named if each.default is each.empty}
        self._required |= {name for name, each in fields.items() if each.is_required()}
        optional = (each for each in named if each.name not in self._required)
        self._marked = [each.name for each in optional if defaults.needs_mark(_plain_default(each.default))]
        # `pydantic.validate_call`, which sets this attribute, applies the defaults itself.
        self._fields = {} if hasattr(function, "raw_function") else fields
        self._by_keyword = sum(each.kind is not each.POSITIONAL_ONLY for each in named) == len(parameters)
        self._positional = [each.name for each in named if each.kind is not each.KEYWORD_ONLY]
        self._prepare()

    def dump_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Call:
        call = Call()
        for name, value in self._bind(args, kwargs):
            call.payload[name] = self._dump(call, name, list(value) if name == self._rest else value)
        self._check_complete(call.payload)
        call.defaults = [name for name in self._marked if name not in call.payload]
        return call

    def load_arguments(self, payload: dict[str, Any], data: bytes, content_type: str, label: str) -> Arguments:
        if mark := marks.read(marks.NANOSECONDS, content_type, label):
            paths = nanoseconds.parse(mark)
            payload = {
                name: self._codec(name).spell_nanoseconds(each, nanoseconds.below(paths, name))
                for name, each in payload.items()
            }
        load = partial(self._load, unset.unpack(marks.read_unset(data, content_type, label)))
        arguments = self._load_arguments(payload, load)
        return zones.restore(arguments, label) if label else arguments

    def _load_arguments(self, payload: dict[str, Any], load: Callable[[str, object], Any]) -> Arguments:
        if unknown := payload.keys() - self._signature.parameters.keys():
            raise UnknownKey(f"unexpected argument {min(unknown)!r}")
        self._check_complete(payload)
        return self._arrange({name: load(name, value) for name, value in payload.items()} | self._defaults(payload))

    def dump_result(self, value: object) -> object:
        if value is None:
            return None
        plain, conversion = self._result.dump_result(value)
        result = plain
        with suppress(Exception):  # The task has run, so a value that cannot be compared is no error.
            if self._result.has_models and (mark := unset.mark_result(value, plain)):
                result = marks.with_unset(plain, mark)
            if not zones.restores("", zones.times_in(value, plain)):
                self._warn_once("a datetime in its result loses its zone; return UTC and a ZoneInfo")
        if conversion:
            self._warn_once(f"its result changes: {conversion}")
        return result

    def load_result(self, plain: object, data: bytes, content_type: str) -> Any:
        if mark := marks.read(marks.NANOSECONDS, content_type):
            plain = self._result.spell_nanoseconds(plain, nanoseconds.parse(mark))
        return unset.restore_result(self._result.load_result(plain), marks.read_unset(data, content_type), plain)

    def _bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Iterable[tuple[str, Any]]:
        if not kwargs and len(args) == len(self._positional) == len(self._signature.parameters):
            return zip(self._positional, args, strict=True)  # `bind` is slow.
        return self._signature.bind(*args, **kwargs).arguments.items()

    def _check_complete(self, given: Mapping[str, object]) -> None:
        if missing := self._required - given.keys():
            raise TypeError(f"missing argument {min(missing)!r}")

    def _defaults(self, given: Container[str]) -> dict[str, Any]:
        """The values for omitted parameters whose default is a `pydantic.Field`."""
        omitted = {name: each for name, each in self._fields.items() if name not in given and not each.is_required()}
        return {name: each.get_default(call_default_factory=True) for name, each in omitted.items()}

    def _prepare(self) -> None:
        codecs = [self._codec(name) for name in self._signature.parameters]
        self.may_have_decimals = any(codec.has_decimals for codec in codecs)

    def _arrange(self, values: dict[str, Any]) -> Arguments:
        if self._by_keyword:
            return (), values
        bound = self._signature.bind_partial()
        bound.arguments.update(values)
        bound.apply_defaults()
        return bound.args, bound.kwargs

    def _dump(self, call: Call, name: str, value: object) -> Any:
        try:
            codec = self._codec(name)
            plain, conversion = codec.dump_argument(value := codec.repeatable(value))
        except (TypeError, ValueError, RecursionError) as error:
            raise TypeError(f"argument {name!r}: {error}") from None
        try:
            call.times += zones.times_in(value, plain)
            if codec.has_models:
                table = unset.describe(value)
                if call.unset_fields.setdefault(unset.key(name, plain), table) != table:
                    conversion = "two of its items differ only in which fields are set"
        except Exception as error:
            conversion = conversion or incomparable(error)
        if conversion:
            call.conversions.append(f"argument {name!r}: {conversion}")
        return plain

    def _load(self, unset_fields: unset.Tables, name: str, plain: object) -> Any:
        try:
            value = self._codec(name).load(plain)
        except (TypeError, ValueError) as error:
            if _UNKNOWN_FIELD.search(str(error)):
                raise UnknownKey(f"argument {name!r} has an unknown key", f"argument {name!r}: {error}") from None
            raise TypeError(f"argument {name!r}: {error}") from None
        return unset.restore(value, unset_fields, name, plain)

    def _codec(self, name: str) -> Codec:
        if name not in self._codecs:
            if name != "return" and name not in self._signature.parameters:
                return _PLAIN
            try:
                self._codecs[name] = codec_for(self._hint(name))
            except NameError as error:
                remedy = "import it at module level, outside TYPE_CHECKING"
                raise UsageError(f"task {self._task}: {error}; {remedy}") from None
            except TypeError as error:
                raise UsageError(f"task {self._task} has an annotation that JSON cannot restore: {error}") from None
        return self._codecs[name]

    def _hint(self, name: str) -> Any:
        hint = _annotations.resolve(self._function, name)
        if hint in (Any, object, NoReturn, Never):
            return Any
        if (parameter := self._signature.parameters.get(name)) is None:
            return hint
        if parameter.kind is parameter.VAR_POSITIONAL:
            return GenericAlias(list, hint)
        if parameter.kind is parameter.VAR_KEYWORD:
            return GenericAlias(dict, (str, hint))
        return hint | None if parameter.default is None else hint


class DecoratedSignature(Signature):
    """A call may leave to the decorator the `decorator_args`, and any parameter of a class that JSON cannot restore.

    Such a call is repeated as it was written. It has its keywords by name, and its positional arguments in a list under
    `*N`, where N is the number of leading parameters that they skip. Without `decorator_args`, a complete call is
    stored like that of any task.
    """

    def _prepare(self) -> None:
        self.may_have_decimals = True  # Annotations are resolved only when an argument needs them.
        parameters = self._signature.parameters.values()
        self._positions = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
        self._required = {name for name in self._required if not self._may_be_supplied(name)}
        self._max_skip = len(list(takewhile(self._may_be_supplied, self._positions)))
        self._keywords = _keywords(self._signature)
        self._more = next((each.name for each in parameters if each.kind is each.VAR_KEYWORD), None)
        try:
            self._outer = _annotations.signature(self._function, follow_wrapped=False)
        except ValueError:  # It is written in C, like `functools.cache`.
            self._outer = self._signature

    def dump_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Call:
        # A failed try must not leave an exhausted iterator for the next one.
        args, kwargs = [_repeatable(each) for each in args], {name: _repeatable(each) for name, each in kwargs.items()}
        problems = []
        if not self._decorator_args:
            try:
                call = super().dump_arguments(args, kwargs)
                passed, named = self._arrange(call.payload)
                self._outer.bind(*passed, **named)
                return call
            except (TypeError, UsageError) as error:
                problems.append(error)
        self._outer.bind(*args, **kwargs)
        calls = []
        for skip in range(self._max_skip + 1):
            try:
                calls.append(self._dump_as_written(skip, args, kwargs))
                if not calls[-1].conversions:
                    return calls[-1]
            except (TypeError, UsageError) as error:
                problems.append(error)
        if not calls:
            remedy = "if a decorator supplies or consumes an argument, name it in @app.task(decorator_args=[...])"
            raise TypeError(f"{problems[-1 if self._max_skip else 0]}; {remedy}")
        return calls[0]

    def _load_arguments(self, payload: dict[str, Any], load: Callable[[str, object], Any]) -> Arguments:
        if key := next((name for name in payload if re.fullmatch(r"\*\d+", name)), None):
            written = [self._one(at, each, load) for at, each in enumerate(payload[key], int(key[1:]))]
            named = {name: self._one(name, each, load) for name, each in payload.items() if name != key}
            omitted = self._defaults([*self._positions[: int(key[1:]) + len(written)], *named])
            return written, named | {name: each for name, each in omitted.items() if name in self._keywords}
        return super()._load_arguments(payload, load)

    def _may_be_supplied(self, name: str) -> bool:
        try:
            return not self._codec(name).is_restorable()
        except UsageError:
            return True

    def _arrange(self, values: dict[str, Any]) -> Arguments:
        """Leaves out the defaults, because the decorator may supply those parameters."""
        if self._by_keyword:
            return (), values
        leading = list(takewhile(values.__contains__, self._positions))
        args: Sequence[Any] = [values[name] for name in leading]
        named = {name: values[name] for name in values if name not in leading}
        if named.keys() - self._keywords - {self._more}:  # Some of the others can only be passed by position.
            args = super()._arrange(values)[0]
        keywords = self._keywords.difference(self._positions[: len(args)])
        return args, {name: named[name] for name in named if name in keywords} | values.get(self._more or "", {})

    def _dump_as_written(self, skip: int, args: Sequence[object], kwargs: Mapping[str, object]) -> Call:
        own = _keywords(self._outer) - self._keywords  # The wrapper may name more keywords.
        passed = {name: value for name, value in kwargs.items() if name not in own}
        self._check_complete(self._signature.bind_partial(*[None] * skip, *args, **passed).arguments)
        call = Call()

        def dump(name: str, value: object) -> Any:
            return self._dump(call, name, value)

        call.payload[f"*{skip}"] = [self._one(at, each, dump) for at, each in enumerate(args, skip)]
        call.payload.update((name, self._one(name, each, dump)) for name, each in kwargs.items())
        return call

    def _one(self, key: int | str, value: object, convert: Callable[[str, object], Any]) -> Any:
        """Converts the argument with this position or keyword."""
        if isinstance(key, str):
            if key in self._keywords:
                return convert(key, value)
            return convert(self._more or "**", {key: value})[key]
        if key < len(self._positions):
            return convert(self._positions[key], value)
        return convert(self._rest or "*", [value])[0]


def _is_pydantic_field(default: object) -> bool:
    return isinstance(default, getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ()))


def _plain_default(default: Any) -> object:
    """Looks into a `pydantic.Field`, but calls no factory of the application."""
    if not _is_pydantic_field(default):
        return default
    return None if default.default_factory in (list, dict, set) else default.default_factory or default.default


def _keywords(signature: inspect.Signature) -> set[str]:
    parameters = signature.parameters.values()
    return {each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)}


def _with_optional_keywords(signature: inspect.Signature, names: Sequence[str]) -> inspect.Signature:
    """They replace the parameters that have these names."""
    added = {name: inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None) for name in names}
    return signature.replace(parameters=sorted({**signature.parameters, **added}.values(), key=lambda each: each.kind))


def _repeatable(value: object) -> object:
    return _Items(value) if isinstance(value, Iterator) else value


class _Items:
    """Like an iterator, it fits only the annotation `Iterable`."""

    def __init__(self, iterator: Iterator[object]) -> None:
        self._items = list(iterator)

    def __iter__(self) -> Iterator[object]:
        return iter(self._items)
