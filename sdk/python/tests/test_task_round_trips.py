"""A task gets the arguments that were passed, or its caller learns that it would not."""

import functools
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from types import MappingProxyType
from typing import Any
from uuid import UUID, uuid4

import pytest

import wharf
from round_trips import CONTAINERS, FRAGILE, VALID, Fee, check, deliver
from wharf.testing import run_handler, run_task

pytestmark = pytest.mark.filterwarnings("error::FutureWarning")
DAY = date(2026, 1, 2)


@dataclass
class User:
    name: str


@dataclass
class Admin(User):
    level: int


@dataclass
class Traced:
    trace: UUID = field(init=False, compare=False)

    def __post_init__(self):
        self.trace = uuid4()


def test_a_valid_value_arrives_unchanged():
    check(VALID, CONTAINERS, may_refuse=False)


def test_no_value_changes_silently():
    check(FRAGILE, CONTAINERS, may_refuse=True)


@pytest.mark.parametrize(
    ("hint", "value", "received"),
    [
        (float, 1, 1.0),
        (Sequence[int], (1, 2), [1, 2]),
        (Sequence[int], range(2), [0, 1]),
        (Iterable[int], iter([1]), [1]),
        (Mapping[str, date], MappingProxyType({"a": DAY}), {"a": DAY}),
        (dict[str, int], OrderedDict(a=1), {"a": 1}),
    ],
)
def test_an_annotation_that_allows_several_types(hint, value, received):
    assert deliver(hint, value) == received


@pytest.mark.parametrize(
    ("hint", "value", "received"),
    [
        (dict[str, Any], {"on": DAY}, {"on": "2026-01-02"}),
        (User, Admin("a", 1), User("a")),
        (User, {"name": "a"}, User("a")),
        (str, UUID(int=0), str(UUID(int=0))),
        (date, "2026-01-02", DAY),
        (dict[int, str], {"1": "a"}, {1: "a"}),
        (Any, (1, 2), [1, 2]),
        (Any, {1: "a", None: "b"}, {"1": "a", "null": "b"}),
        (dict[str, Any], {"counts": {7: 1}}, {"counts": {"7": 1}}),
        (Traced, Traced(), Traced()),
    ],
)
def test_a_conversion_to_the_annotated_type_warns_the_caller(hint, value, received):
    with pytest.warns(wharf.ArgumentConverted, match="argument 'value'"):
        assert deliver(hint, value) == received


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Any, {1: "a", "1": "b"}), (float, 2**53 + 1), (tuple[Any, Fee], (DAY, Fee(1)))],
)
def test_a_changed_value_is_refused(hint, value):
    with pytest.raises(wharf.BadArguments):
        deliver(hint, value)


def decorated(function, call):
    return wharf.App().task(functools.wraps(function)(lambda *args, **kwargs: call(function, *args, **kwargs)))


def annotated(session: "NotImported", day: date, notify: bool = False):  # noqa: F821
    return repr((session, day, notify))


def bare(session, day, notify=False):
    return repr((session, day, notify))


def variadic(session, /, day, notify=False, *rest, tenant=None, **more):
    return repr((session, day, notify, rest, tenant, more))


def trailing(day: date, notify: bool = False, *, session: User):
    return repr((session, day, notify))


@pytest.mark.parametrize(
    ("function", "call", "day"),
    [
        (annotated, lambda inner, *args, **kwargs: inner("db", *args, **kwargs), DAY),
        (bare, lambda inner, *args, **kwargs: inner("db", *args, **kwargs), 7),
        (variadic, lambda inner, *args, **kwargs: inner("db", *args, **kwargs, tenant="t"), 7),
        (trailing, lambda inner, *args, **kwargs: inner(*args, **kwargs, session="db"), DAY),
    ],
)
def test_a_decorator_that_supplies_an_argument(function, call, day):
    task = decorated(function, call)
    for args, kwargs in [((day,), {}), ((day, True), {}), ((day,), {"notify": True}), ((), {"day": day})]:
        assert run_task(task, *args, **kwargs) == task(*args, **kwargs)
    with pytest.raises(wharf.BadArguments):
        task.package(object())


def test_a_decorator_sees_the_call_as_it_was_written():
    task = decorated(lambda a, b=0: None, lambda _, *args, **kwargs: [args, kwargs])
    assert run_task(task, 1, b=2) == [[1], {"b": 2}]
    assert run_task(task, 1, lock=True) == [[1], {"lock": True}]
    task = decorated(variadic, lambda _, *args, **kwargs: [args, kwargs])
    for args, kwargs in [([1], {"day": 2, "session": 3}), ([1, 2, 3, 4], {"x": 5}), ([1, 2], {"tenant": 3})]:
        assert run_task(task, *args, **kwargs) == [args, kwargs]


def test_a_decorated_task_stores_its_arguments_by_name():
    def call(inner, *args, **kwargs):
        return inner(*args, **kwargs)

    package = decorated(lambda a, b: None, call).package(1, 2)
    assert package.payload == {"a": 1, "b": 2}
    changed = decorated(lambda b, c=3, a=0: [a, b, c], call)
    assert run_handler(changed.handle, package.payload, **package.options).result == [1, 2, 3]


def test_a_call_by_keyword_has_no_label_that_would_conflict_with_a_stored_id():
    assert not decorated(lambda a: None, print).package(a=1).options.get("labels")
