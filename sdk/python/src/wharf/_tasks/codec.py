"""Converts the values of one annotation to JSON and back: with pydantic for its own types, and otherwise msgspec."""

import json
from collections import Counter, OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from functools import partial
from itertools import product
from pathlib import PurePath
from types import GenericAlias
from typing import Any, get_args, get_origin
from zoneinfo import ZoneInfo

import msgspec

from .. import _encoding
from . import hints, mismatch, nanoseconds
from .compare import Comparison, is_collection, is_model
from .exact_json import ExactDict, ExactList, ExactNumber

_ABSTRACT = (abc.Iterable, abc.Collection, abc.Sequence, abc.MutableSequence, abc.Set, abc.MutableSet)


def codec_for(hint: Any) -> Codec:
    """Raises TypeError or NameError for an annotation that cannot be restored."""
    parts = list(hints.parts(hint, into_models=False))
    own = [part for part in parts if _belongs_to_pydantic(part)]
    try:
        msgspec.inspect.type_info(hint)
    except TypeError:
        if not own:
            raise
        return PydanticCodec(hint)
    if not (own := [part for part in own if not is_model(part)]):
        return Codec(hint)
    if any(isinstance(part, type) and hasattr(part, "__get_pydantic_core_schema__") for part in own):
        return PydanticCodec(hint)
    # msgspec can write this annotation too, and pydantic might read the base64 in such a payload as text.
    # It would also ignore msgspec's constraints.
    if not any(part is bytes or isinstance(part, msgspec.Meta) for part in parts):
        with suppress(TypeError):
            return ConstrainedCodec(hint)
    return Codec(hint)


class Codec:
    """The methods raise TypeError or ValueError for values that do not fit."""

    def __init__(self, hint: Any) -> None:
        self._hint = hint
        self._iterable = get_origin(hint) is Iterable
        parts = list(hints.parts(hint, into_models=True))
        self._any_collection = any(part in _ABSTRACT for part in parts)
        self._has_durations = any(part is timedelta for part in parts)
        self.has_decimals = any(part is Decimal for part in parts)
        self.has_models = any(map(is_model, parts))

    def is_restorable(self) -> bool:
        """False for a class that JSON cannot restore, such as a database session."""
        return self._iterable or _is_restorable(msgspec.inspect.type_info(self._hint))

    def repeatable(self, value: object) -> object:
        """Reads an `Iterable` into a list, because it may be an iterator."""
        if self._iterable and isinstance(value, Iterable) and not isinstance(value, (str, bytes)):
            return list(value)
        return value

    def dump_argument(self, value: object) -> tuple[object, str | None]:
        """Loads the JSON again, so that a mistake fails in the caller. Returns it with any conversion."""
        return self._round_trip(self.repeatable(value))

    def dump_result(self, value: object) -> tuple[object, str | None]:
        """Like `dump_argument`, but a value that does not fit the annotation is stored. Its reader gets the error."""
        plain = self._dump(value)
        try:
            received = self._convert(plain)
        except Exception:  # A `__post_init__` can raise anything.
            return plain, None
        return plain, self._compare(value, plain, received)

    def spell_nanoseconds(self, plain: object, paths: nanoseconds.Paths) -> object:
        return nanoseconds.spell(plain, [self._hint], paths)

    def load_result(self, plain: object) -> Any:
        return self.load(plain)

    def load(self, plain: object) -> Any:
        """Also reads a number exactly as a Decimal or, in seconds, as a timedelta."""
        if isinstance(plain, (ExactNumber, ExactList, ExactDict)):
            with suppress(TypeError):  # A validator may require a number, or reject digits that a float drops.
                return self._convert(_spell_numbers(plain, [self._hint], self._has_durations))
            plain = json.loads(json.dumps(plain))
        try:
            return self._convert(plain)
        except TypeError:
            if not self._has_durations:
                raise
        return self._convert(_spell_numbers(plain, [self._hint], durations=True))

    def _convert(self, plain: object) -> Any:
        return _load(plain, self._hint)

    def _dump(self, value: object) -> object:
        # Without an annotation, a datetime would arrive as a string, so only plain JSON is accepted.
        return _through_json(value if self._hint is Any else _to_builtins(value))

    def _round_trip(self, value: object) -> tuple[object, str | None]:
        plain = self._dump(value)
        return plain, self._compare(value, plain, self._convert(plain))

    def _compare(self, value: object, plain: object, received: object) -> str | None:
        # Plain JSON needs no walk in Python. OrderedDicts compare their order.
        with suppress(Exception):  # The comparison reports a value that cannot be compared.
            if type(value) is type(plain) and value == plain == received == value:
                return None
        return Comparison(self._any_collection, _sort_key).run(value, received)


class PydanticCodec(Codec):
    def __init__(self, hint: Any) -> None:
        super().__init__(hint)
        self._has_durations = False  # pydantic reads seconds itself.
        try:
            from pydantic import TypeAdapter

            # In a list, because a dataclass does not take a configuration directly.
            config: Any = {"ser_json_bytes": "base64", "val_json_bytes": "base64"}
            listed: Any = GenericAlias(list, (hint,))
            self._adapter: Any = TypeAdapter(listed, config=config)
        except (ImportError, RuntimeError) as error:
            raise TypeError(str(error)) from None
        self._validate = partial(self._adapter.validate_json, by_name=True)

    def is_restorable(self) -> bool:
        return True

    def dump_result(self, value: object) -> tuple[object, str | None]:
        return self.dump_argument(value)

    def _convert(self, plain: object) -> Any:
        from pydantic import ValidationError

        try:
            [value] = self._validate(json.dumps([plain]))
            return list(value) if self._iterable else value
        except ValidationError as error:
            raise mismatch.from_pydantic(error, self._hint, skip=1) from None

    def _round_trip(self, value: object) -> tuple[object, str | None]:
        forms: list[Callable[[object], object]] = [self._dump, *(partial(self._serialize, by) for by in (True, False))]
        for expected in self._expectations(value):
            converted = []
            for form in forms:
                try:
                    received = self._convert(plain := form(value))
                    conversion = Comparison(self._any_collection, _sort_key).run(expected, received, strict=True)
                    if not conversion:
                        return plain, None
                    converted.append((plain, conversion))
                except (TypeError, ValueError) as error:
                    problem = error
            if converted:
                return converted[0]
        raise problem

    def _expectations(self, value: object) -> Iterator[object]:
        """An annotation can ask for a change. For example, `EmailStr` puts the domain in lower case."""
        yield value
        with suppress(ValueError):
            [validated] = self._adapter.validate_python([value], strict=True)
            yield validated

    def _serialize(self, by_alias: bool, value: object) -> object:
        [plain] = self._adapter.dump_python([value], mode="json", by_alias=by_alias, round_trip=True, warnings=False)
        return _through_json(plain)


class ConstrainedCodec(PydanticCodec):
    """For a standard type with pydantic's metadata. A task that has run does not fail for its result's constraints."""

    def dump_result(self, value: object) -> tuple[object, str | None]:
        with suppress(TypeError, ValueError):
            return super().dump_result(value)
        return Codec(self._hint).dump_result(value)

    def load_result(self, plain: object) -> Any:
        with suppress(TypeError):
            return self.load(plain)
        return Codec(self._hint).load(plain)

    def _round_trip(self, value: object) -> tuple[object, str | None]:
        """The metadata refuses only what violates it. Any other value is treated as for the type alone."""
        try:
            return super()._round_trip(value)
        except Exception:  # pydantic's serializer can raise anything for a value of another class.
            _load(self._dump(value), self._hint)
            return Codec._round_trip(self, value)


def _spell_numbers(value: Any, annotations: Iterable[Any], durations: bool) -> Any:
    """Returns plain JSON with a string for each number that is annotated as a Decimal or a timedelta."""
    if isinstance(value, bool) or not isinstance(value, (int, float, list, dict)):
        return value
    options = [option for hint in annotations for option in hints.alternatives(hint)]
    if isinstance(value, (list, dict)):
        durations = durations and not any(map(is_model, options))  # pydantic reads seconds itself.
        items = {
            key: _spell_numbers(each, hints.members(options, key), durations)
            for key, each in (value.items() if isinstance(value, dict) else enumerate(value))
        }
        return items if isinstance(value, dict) else list(items.values())
    text = value.text if isinstance(value, ExactNumber) else repr(value)
    plain = float(value) if isinstance(value, float) else value
    if any(option in (float, str, Any, type(plain)) for option in options):
        return plain
    if Decimal in options:
        return text if isinstance(value, ExactNumber) else plain
    if durations and timedelta in options and abs(plain) <= timedelta.max.total_seconds():
        return f"{'-' if plain < 0 else ''}PT{abs(Decimal(text)):.9f}S"
    return plain


def _is_restorable(info: msgspec.inspect.Type) -> bool:
    if isinstance(info, msgspec.inspect.UnionType):
        return all(map(_is_restorable, info.types))
    return not isinstance(info, msgspec.inspect.CustomType) or is_model(info.cls) or _is_text(info.cls)


def _is_text(cls: Any) -> bool:
    return get_origin(cls) is None and isinstance(cls, type) and issubclass(cls, (PurePath, ZoneInfo))


def _belongs_to_pydantic(part: object) -> bool:
    library = type(part).__module__.partition(".")[0]
    hooks = ("__get_pydantic_core_schema__", "__pydantic_validator__")
    return library in ("pydantic", "annotated_types") or any(hasattr(part, hook) for hook in hooks)


def _through_json(value: object) -> object:
    if (type(value) is int and value.bit_length() <= 64) or (type(value) is str and value.isascii()):
        return value  # The most common arguments always come back as they are.
    return json.loads(_encoding.encode([value])[0])[0]


def _to_builtins(value: object) -> object:
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_dump_other)


def _sort_key(value: object) -> str:
    return repr(msgspec.to_builtins(value, enc_hook=str))


def _load(value: object, hint: Any) -> Any:
    try:
        return msgspec.convert(value, hint, str_keys=True, dec_hook=_load_other)
    except msgspec.ValidationError as error:
        raise mismatch.from_msgspec(error) from None


def _dump_other(value: Any) -> object:
    if is_model(type(value)):
        return _dump_model(value)
    if isinstance(value, (PurePath, ZoneInfo)):
        return str(value)
    if isinstance(value, str):  # A subclass, such as the SafeString of a rendered template.
        return str.__str__(value)
    if isinstance(value, Mapping):
        return dict(value)
    if is_collection(value):
        return list(value)
    raise TypeError(f"{type(value).__name__} cannot be converted to JSON; pass an id or a dataclass instead")


def _dump_model(value: Any) -> object:
    """pydantic masks secrets, and can read a field under another name than it writes it."""
    cls = type(value)
    for omit_defaults, by_alias in product((False, True), (True, False)):
        exclude = _constant_defaults(value) if omit_defaults else None
        plain = value.model_dump(mode="json", by_alias=by_alias, round_trip=True, exclude=exclude)
        with suppress(TypeError, ValueError):
            sent, received = value.model_dump(), _load_other(cls, plain).model_dump()
            if sent == received or not Comparison(True, _sort_key).run(sent, received, strict=True):
                return plain
    raise TypeError(f"{cls.__name__} changes on its way through JSON; check its secrets, validators and Any fields")


def _constant_defaults(model: Any) -> set[str]:
    """pydantic does not validate a default, so it may change one that it reads from JSON."""
    constant = {name for name, field in type(model).model_fields.items() if field.default_factory is None}
    return constant.difference(model.model_fields_set)


def _load_model(cls: Any, value: object) -> Any:
    from pydantic import ValidationError

    try:
        return cls.model_validate_json(json.dumps(value))  # Strict models parse dates only from JSON text.
    except ValidationError as error:
        raise mismatch.from_pydantic(error, cls) from None


def _load_other(cls: Any, value: Any) -> Any:
    if is_model(cls):
        return _load_model(cls, value)
    if _is_text(cls):
        with suppress(KeyError, OSError):  # There is no such zone.
            return cls(value)
    if get_origin(cls) is Iterable and get_args(cls):
        return _load(value, GenericAlias(list, get_args(cls)))
    collection, items = get_origin(cls) or cls, get_args(cls)
    if collection is deque:
        return deque(_load(value, GenericAlias(list, items or (Any,))))
    if collection is OrderedDict:
        return OrderedDict(_load(value, GenericAlias(dict, items or (Any, Any))))
    if collection is Counter:
        return Counter(_load(value, GenericAlias(dict, (*(items or (Any,)), int))))
    if collection is defaultdict:
        raise mismatch.Mismatch("a defaultdict would lose its default_factory; annotate it as a dict")
    return value  # msgspec rejects it unless it is an instance of the class.
