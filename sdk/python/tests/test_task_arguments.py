"""Arguments and results of tasks, without a server."""

from __future__ import annotations

import enum
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NoReturn, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pytest

import wharf
from wharf._tasks.codec import codec_for
from wharf._tasks.exact_json import loads
from wharf.testing import run_handler, run_task

NOW = datetime(2026, 3, 1, 12, 0, 0, 5, timezone(timedelta(hours=2)))


class Size(enum.Enum):
    SMALL = "small"


@dataclass
class Part:
    price: Decimal
    parts: list[Part]
    due: date | None = None


def echo(hint):
    def function(value):
        return value

    function.__annotations__ = {"value": hint, "return": hint}
    return wharf.App().task(function)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (datetime, NOW),
        (datetime, NOW.replace(tzinfo=None)),
        (timedelta, timedelta(days=-1, microseconds=1)),
        (Decimal, Decimal("0.10")),
        (UUID | None, UUID(int=7)),
        (UUID | None, None),
        (Size, Size.SMALL),
        (bytes, b"\xff\0"),
        (str, ""),
        (int, 2**70),
        (Path, Path("a/b")),
        (dict[int, tuple[date, set[str]]], {1: (NOW.date(), {"a"})}),
        (Part, Part(Decimal("1.50"), [Part(Decimal(2), [], NOW.date())])),
        (Iterable[date], [NOW.date()]),
        (OrderedDict[str, date], OrderedDict(b=NOW.date(), a=date.min)),
        (deque[date] | None, deque([NOW.date()])),
        (deque, deque([1])),
        (Counter[int], Counter([1, 1, 2])),
        (Any, {"a": [1, None]}),
    ],
)
def test_values_are_restored(hint, value):
    assert repr(run_task(echo(hint), value)) == repr(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, "7"),
        (Any, NOW),
        (float | None, float("nan")),
        (date, NOW),
        (Part, object()),
        (complex, 1),
        (str, b"abc"),
        (bytes, "abcd"),
        (dict[str, Any], {"a": [b"abc"]}),
        (str, "\ud800"),
    ],
)
def test_a_value_that_would_not_arrive_fails_in_the_caller(hint, value):
    with pytest.raises(wharf.BadArguments, match="argument 'value'"):
        echo(hint).package(value)


@pytest.mark.parametrize(("hint", "problem"), [("Missing", "TYPE_CHECKING"), (datetime | str, "cannot restore")])
def test_an_unusable_annotation_stops_the_worker_from_starting(hint, problem):
    with pytest.raises(wharf.UsageError, match=problem):
        echo(hint).app.worker()


T = TypeVar("T")
RATE = "1.123456789012345678"


@dataclass
class Box(Generic[T]):  # noqa: UP046 (applications use both forms)
    items: list[T]


@dataclass
class Crate[Item]:
    items: list[Item]


class Renamed(msgspec.Struct, rename="camel"):
    unit_price: Decimal


class Row(NamedTuple):
    weight: float
    price: Decimal


class Limits(TypedDict, total=False):
    wait: timedelta


@pytest.mark.parametrize(
    ("hint", "text", "value"),
    [
        (Decimal, RATE, Decimal(RATE)),
        (Decimal | None, "19.90", Decimal("19.90")),
        (Annotated[Decimal, "price"], "1E+400", Decimal("1E+400")),
        (Decimal, "12345678901234567890123", Decimal("12345678901234567890123")),
        (timedelta, "90.500000000", timedelta(seconds=90.5)),
        (timedelta, "-0.000001000", timedelta(microseconds=-1)),
        (timedelta, "0E-9", timedelta(0)),
        (timedelta, "31536000000.000001000", timedelta(days=365_000, microseconds=1)),
        (list[timedelta], '[60, 0.5, "PT1S"]', [timedelta(minutes=1), timedelta(seconds=0.5), timedelta(seconds=1)]),
        (dict[str, tuple[Decimal, ...]], '{"a": [1.0, 1.10]}', {"a": (Decimal("1.0"), Decimal("1.10"))}),
        (tuple[float, Decimal], "[1.10, 1.10]", (1.1, Decimal("1.10"))),
        (
            Part,
            '{"price": 1.50, "parts": [{"price": 2.00, "parts": []}]}',
            Part(Decimal("1.50"), [Part(Decimal("2.00"), [])]),
        ),
        (Box[Decimal], '{"items": [1.10]}', Box([Decimal("1.10")])),
        (Crate[Decimal], '{"items": [1.10]}', Crate([Decimal("1.10")])),
        (Renamed, '{"unitPrice": 1.10}', Renamed(Decimal("1.10"))),
        (Row, "[1.10, 1.10]", Row(1.1, Decimal("1.10"))),
        (Limits, '{"wait": 2}', {"wait": timedelta(seconds=2)}),
        (float | timedelta, "1.50", 1.5),
        (timedelta | Literal[-1], "-1", -1),
        (timedelta | Literal[-1], "1", timedelta(seconds=1)),
        (Any, '{"a": [1.50]}', {"a": [1.5]}),
    ],
)
def test_numbers_of_other_languages(hint, text, value):
    loaded = codec_for(hint).load(loads(text.encode()))
    assert repr(loaded) == repr(value)
    assert b"wharf._tasks" not in pickle.dumps(loaded), "a private subclass has reached the task"


def test_a_task_gets_the_digits_of_its_payload():
    task = echo(Decimal)
    assert run_handler(task.handle, b'{"value": 19.90}').result == "19.90"
    assert repr(task.package(Decimal(0))._decode_result(b"19.90", "application/json")) == "Decimal('19.90')"


@pytest.mark.parametrize("hint", [Box[Decimal], dict[str, list[Decimal | None]]])
def test_a_task_gets_the_digits_of_a_nested_decimal(hint):
    assert run_handler(echo(hint).handle, b'{"value": {"items": [19.90]}}').result == {"items": ["19.90"]}


@pytest.mark.parametrize("text", ["true", "NaN", "1E+400"])
def test_not_every_value_is_a_duration(text):
    with pytest.raises(TypeError):
        codec_for(timedelta).load(loads(text.encode()))


def test_a_python_caller_must_pass_a_timedelta():
    with pytest.raises(TypeError, match="duration"):
        echo(timedelta).package(5)


def test_every_kind_of_parameter():
    @wharf.App().task
    def describe(a: date, b=2, /, *rest: Decimal, self=3, **more: UUID):
        return repr((a, b, rest, self, more))

    for args, kwargs in [((), {}), ((5, Decimal(1)), {"self": 4, "queue": UUID(int=1)})]:
        assert run_task(describe, NOW.date(), *args, **kwargs) == describe(NOW.date(), *args, **kwargs)


def test_waiting_packages_and_a_changed_signature():
    payload = wharf.App().task(lambda a, b, c=0: None).package(1, 2).payload
    assert payload == {"a": 1, "b": 2}
    assert run_handler(wharf.App().task(lambda b, a, d=3: [a, b, d]).handle, payload).result == [1, 2, 3]
    for function, problem in [(lambda a: 0, "unexpected argument 'b'"), (lambda a, b, d: 0, "missing argument 'd'")]:
        with pytest.raises(wharf.BadArguments, match=problem):
            run_handler(wharf.App().task(function).handle, payload)


@pytest.mark.parametrize("payload", [b"\xff", [1], "{"])
def test_a_foreign_payload(payload):
    with pytest.raises(wharf.BadArguments):
        run_handler(echo(int).handle, payload)


def test_an_unserializable_result_is_not_retried():
    with pytest.raises(wharf.PermanentFailure):
        run_task(wharf.App().task(lambda: object()))


def test_a_task_that_never_returns():
    @wharf.App().task
    def fail() -> NoReturn:
        raise KeyError

    with pytest.raises(KeyError):
        run_task(fail)


def test_mistakes_in_definitions():
    app = wharf.App()
    task = app.task(name="same")(lambda: 1)
    with pytest.raises(wharf.UsageError, match="already a task"):
        app.task(name="same")(lambda: 2)
    with pytest.raises(wharf.UsageError, match="by keyword"):
        app.task("mail")
    with pytest.raises(TypeError, match="countdown"):
        task.options(countdown=1)
    with pytest.raises(TypeError, match="retries"):
        wharf.App(queues={"mail": {"retries": 1}})
    with pytest.raises(wharf.UsageError, match="the queues are default"):
        app.worker(["mail"])


def test_a_collection_does_not_lose_its_behaviour_silently():
    (moved := OrderedDict(a=1, b=2)).move_to_end("a")
    with pytest.raises(wharf.BadArguments, match="order"):
        run_task(echo(list[OrderedDict[str, int]]), [moved])
    assert list(run_task(echo(OrderedDict[str, int]), moved.copy())) == ["b", "a"]
    with pytest.warns(wharf.ArgumentConverted, match="maxlen"):
        run_task(echo(deque[int]), deque([1], 5))
    with pytest.raises(wharf.BadArguments, match="default_factory"):
        run_task(echo(defaultdict[str, int]), defaultdict(int))


def test_json_is_read_as_utf_8():
    assert loads('["é"]'.encode("utf-8-sig")) == ["é"]
    with pytest.raises(UnicodeDecodeError, match="position 0"):
        loads('["é"]'.encode("utf-16"))
