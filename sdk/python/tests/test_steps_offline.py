"""The rules of durable steps that the SDK enforces, without a server."""

import asyncio
import gc
import re
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, date, datetime
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

import wharf
from support import ROOT
from wharf.testing import run_handler, run_task


class Declined(Exception):
    def __init__(self, *, status):
        self.status, self.response = status, Mock(text="no funds")

    def __str__(self):
        return self.response.text


def test_a_value_has_the_same_type_in_every_run():
    values, seen = [(1, 2), {1: "a"}, b"x", b"", "", "1", None, 1.0, False], []

    def handler(package):
        seen.append(repr([package.step(f"v{n}", lambda v: v, value) for n, value in enumerate(values)]))
        package.sleep_until("later", datetime.now(UTC))

    run_handler(handler)
    assert seen == [repr([[1, 2], {"1": "a"}, *values[2:]])] * 2


def test_a_test_supplies_steps_signals_and_children():
    def handler(package):
        charge = package.step("charge", pytest.fail)
        package.progress(7, "charged")
        return package.wait_signal("approved", timeout=9), package.call("label", "labels", charge)

    given = {"steps": {"charge": 5}, "signals": {"approved": "yes"}}
    outcome = run_handler(handler, **given, calls={"label": "L"})
    assert (outcome.result, outcome.steps) == (["yes", "L"], {"charge": 5, "label": "L"})
    outcome = run_handler(handler, **given)
    assert (outcome.waiting, outcome.children[0].json(), outcome.progress) == (["label"], 5, (1, "charged"))
    with pytest.raises(wharf.ChildFailed, match=r"labels/.*jammed"):
        run_handler(handler, **given, calls={"label": OSError("jammed")})
    with pytest.raises(wharf.SignalTimeout):
        run_handler(handler, steps={"charge": 5})


@pytest.mark.parametrize("afterwards", [lambda p: "done", lambda p: 1 / 0, lambda p: p.call("undo", "q")])
def test_a_suspension_cannot_be_caught(afterwards):
    refund = Mock()

    def handler(package):
        try:
            package.wait_signal("approved")
        except BaseException:
            with suppress(BaseException):
                package.step("refund", refund)
            return afterwards(package)

    outcome = run_handler(handler)
    assert (outcome.result, outcome.waiting, refund.called) == (None, ["approved"], False)


@pytest.mark.parametrize(
    ("code", "mistake"),
    [
        ("STEP_REPEATED", lambda p: [p.step("a", int), p.step("a", int)]),
        ("STEP_NESTED", lambda p: p.step("a", lambda: p.sleep("b", 1))),
        ("STEP_NESTED", lambda p: p.step("a", p.add_child, "q")),
        ("STEP_INVALID", lambda p: p.step("a", object)),
        ("STEP_INVALID", lambda p: p.step("a", asyncio.sleep, 0)),
        ("STEP_INVALID", lambda p: p.step("a\n", int)),
        ("STEP_INVALID", lambda p: p.call("a", "q", object())),
        ("STEP_INVALID", lambda p: p.continue_as(object())),
        ("STEP_INVALID", lambda p: [p.add_child("q"), p.continue_as()]),
        ("STEP_NESTED", lambda p: p.step("a", p.first, int)),
        ("STEP_REPEATED", lambda p: p.first(lambda: p.sleep("a", 1), lambda: p.sleep("a", 1))),
        ("STEP_CONFLICT", lambda p: p.sleep("old", 1)),
        ("STEP_LIMIT", lambda p: p.step("a", bytes, 3 << 20)),
        ("STEP_LIMIT", lambda p: p.call_all("a", [wharf.NewPackage("q")] * 3000)),
    ],
)
def test_a_mistake_fails_the_package_even_if_it_is_caught(code, mistake):
    refund = Mock()

    def handler(package):
        with suppress(Exception):
            mistake(package)
        with suppress(Exception):
            package.step("refund", refund)

    with pytest.raises(wharf.PermanentFailure) as raised:
        run_handler(handler, steps={"old": 1})
    assert (raised.value.code, refund.called) == (code, False)


@pytest.mark.parametrize("error", [Declined(status=402), KeyError("k"), OSError(2, "gone", "f"), Exception("plain")])
def test_a_handled_failure_is_raised_again_without_running_the_step(error):
    charge, seen = Mock(side_effect=error), []

    def handler(package):
        for _ in range(2):
            try:
                return package.step("charge", charge)
            except type(error) as caught:
                seen.append((str(caught), getattr(caught, "status", None), getattr(caught, "errno", None)))
        package.sleep("pause", 1)

    run_handler(handler)
    assert (charge.call_count, seen) == (2, [seen[0]] * 4)


def replayed(error):
    seen = []

    def handler(package):
        try:
            package.step("a", Mock(side_effect=error))
        except Exception as caught:
            seen.append(caught)
        package.sleep("replay", 1)

    run_handler(handler)
    return seen[1]


@pytest.mark.parametrize("method", ["__getattr__", "__repr__", "__str__", "__bool__", "__len__", "__eq__", "__hash__"])
def test_a_replayed_failure_is_usable_without_the_state_that_its_methods_need(method):
    def forward(self, *args):
        return getattr(self.state, "__getattribute__" if method == "__getattr__" else method)(*args)

    error = type(f"Needs{method}", (Exception,), {"__hash__": object.__hash__, method: forward})("declined")
    error.state = range(1)
    again = replayed(error)
    assert (isinstance(again, type(error)), str(again), hasattr(again, "other")) == (True, str(error), False)
    assert all([again, again == again, repr(again), {again}, traceback.format_exception(again)])


def test_a_replayed_failure_has_the_status_of_its_response_but_no_credentials():
    error = OSError("declined")
    error.response = SimpleNamespace(status_code=402, code="card", url="/?key=secret")
    assert vars(replayed(error).response) == {"status_code": 402, "code": "card"}


def test_a_replayed_exception_group_has_a_member_of_each_class():
    group = replayed(ExceptionGroup("many", [KeyError("k")] * 500 + [Declined(status=402)]))
    assert (group.message, group.subgroup(Declined).exceptions[0].status) == ("many", 402)
    assert group.subgroup(KeyError)


def test_a_failure_in_one_thread_is_not_made_final_by_its_next_step():
    flaky = Mock(side_effect=[OSError(), 1])

    def handler(package):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(package.step, "a", flaky)
            pool.submit(package.step, "b", int)
        return package.step("a", flaky)

    assert run_handler(handler).result == 1


async def in_a_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for each in coroutines:
            group.create_task(each)


async def as_tasks(*coroutines):
    for task in [asyncio.create_task(each) for each in coroutines]:
        await task


COMBINATORS = [asyncio.gather, as_tasks, in_a_task_group]


@pytest.mark.parametrize("together", COMBINATORS)
def test_concurrent_waits_form_one_suspension_after_the_running_steps(together, caplog):
    async def handler(package):
        async def branch():
            await package.call("child", "q", await package.step("ask", asyncio.to_thread, int))

        try:
            await together(package.wait_signal("answer"), branch())
        finally:
            await package.call("cleanup", "q")

    outcome = run_handler(handler)
    gc.collect()
    assert (outcome.steps, outcome.waiting) == ({"ask": 0}, ["answer", "child"])
    assert "Suspended" not in caplog.text


@pytest.mark.parametrize("together", COMBINATORS)
def test_a_wait_does_not_hide_the_failure_of_a_concurrent_step(together):
    async def handler(package):
        await together(package.wait_signal("answer"), package.step("ask", lambda: 1 / 0))

    with pytest.raises(Exception) as raised:
        run_handler(handler)
    (error,) = raised.value.exceptions if together is in_a_task_group else [raised.value]
    assert isinstance(error, ZeroDivisionError)


@pytest.mark.parametrize("return_when", [asyncio.ALL_COMPLETED, asyncio.FIRST_EXCEPTION])
def test_waiting_for_all_tasks(return_when):
    async def handler(package):
        tasks = [asyncio.create_task(package.sleep(name, 60)) for name in "ab"]
        await asyncio.wait(tasks, return_when=return_when)

    assert list(run_handler(handler).steps) == ["a", "b"]


def test_one_wait_can_race_with_a_local_event():
    async def handler(package):
        nap, stop = map(asyncio.create_task, (package.sleep("nap", 1), asyncio.Event().wait()))
        await asyncio.wait([nap, stop], return_when=asyncio.FIRST_COMPLETED)
        stop.cancel()
        return nap.result()

    assert list(run_handler(handler).steps) == ["nap"]


def test_a_pool_of_branches():
    async def handler(package):
        async def branch(name):
            await package.sleep(name, 60)

        pending = [asyncio.create_task(each) for each in (branch("a"), branch("b"), package.call("c", "q"))]
        while pending:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)

    assert list(run_handler(handler, calls={"c": 1}).steps) == ["a", "b", "c"]


def test_concurrent_steps_can_be_retried_together():
    flaky = Mock(side_effect=[OSError(), OSError(), 1, 2])

    async def handler(package):
        for _ in range(2):
            results = await asyncio.gather(*(package.step(name, flaky) for name in "ab"), return_exceptions=True)
        return results

    assert run_handler(handler).result == [1, 2]


def test_a_failure_is_not_made_final_by_a_concurrent_task():
    flaky = Mock(side_effect=[OSError(), 1])

    async def handler(package):
        await asyncio.gather(package.step("a", flaky), package.step("b", int), return_exceptions=True)
        return await package.step("a", flaky)

    assert run_handler(handler).result == 1


def test_the_compensation_of_concurrent_steps_makes_their_failure_final():
    book = Mock(side_effect=OSError())

    async def handler(package):
        try:
            await asyncio.gather(package.step("hotel", book), package.step("flight", int))
        except OSError:
            await asyncio.gather(package.step("undo", int), package.sleep("pause", 1))
            return "undone"

    assert (run_handler(handler).result, book.call_count) == ("undone", 1)


def test_a_step_that_timed_out_does_not_run_after_its_compensation():
    async def overrun(limit):
        limit.reschedule(0)
        await asyncio.Event().wait()

    ship = AsyncMock(side_effect=overrun)

    async def handler(package):
        for _ in range(2):
            with suppress(asyncio.TimeoutError):
                # A replay does not call the function, and so needs the limit itself.
                async with asyncio.timeout(0.01 if package.redeliveries else None) as limit:
                    return await package.step("ship", ship, limit)
        await package.step("refund", int)
        await package.sleep("replay", 1)
        return "refunded"

    assert (run_handler(handler).result, ship.call_count) == ("refunded", 2)


def test_a_step_that_its_task_group_cancelled_does_not_run_after_its_compensation():
    flight = AsyncMock(side_effect=asyncio.Event().wait)

    async def handler(package):
        try:
            await in_a_task_group(package.step("flight", flight), package.step("hotel", Mock(side_effect=SoldOut)))
        except Exception as group:
            await package.step("undo", int)
            await package.sleep("replay", 1)
            return [type(each).__name__ for each in group.exceptions]

    assert (run_handler(handler).result, flight.call_count) == (["SoldOut"], 1)


def test_more_children_than_one_request_takes():
    calls = {f"part/{n}": n for n in range(1001)}
    outcome = run_handler(lambda package: package.call_all("part", [wharf.NewPackage("q")] * 1001), calls=calls)
    assert (outcome.result, len(outcome.children)) == (list(range(1001)), 1001)


def test_an_endless_loop_reaches_the_limit():
    with pytest.raises(wharf.PermanentFailure, match="'s2' exceeds the limit"):
        run_handler(lambda p: [p.sleep(f"s{n}", 1) for n in range(9)], steps=dict.fromkeys(map(str, range(2046))))


def test_tasks():
    app = wharf.App()

    @app.task
    def due(days: int) -> date: ...

    @app.task
    def year() -> int:
        return wharf.current_delivery().call("due", due.package(3)).year

    outcome = run_handler(year.handle, calls={"due": "2031-01-02"})
    assert (outcome.result, outcome.children[0].kind, outcome.children[0].json()) == (2031, due.name, {"days": 3})
    with pytest.raises(wharf.UsageError, match="waits at step 'due'"):
        run_task(year)


def test_a_new_version_can_add_a_step_before_a_recorded_one():
    def handler(package):
        return [package.step(name, lambda: "new") for name in ("added", "first", "second")]

    assert run_handler(handler, steps={"first": "old"}).result == ["new", "old", "new"]


def test_a_task_continues_with_new_arguments():
    @wharf.App().task
    def count(total: int) -> None:
        package = wharf.current_delivery()
        package.continue_as(count.package(total + package.receive("next", "add")))

    assert run_handler(count.handle, {"total": 1}, messages=[("add", 2)]).continued.json() == {"total": 3}


def test_a_step_with_its_own_attempts():
    def run(*outcomes):
        function = Mock(side_effect=outcomes)

        def handler(package):
            for _ in range(2):
                with suppress(OSError):
                    return package.retrying(max_attempts=3).step("a", function)
            package.sleep("replay", 1)

        return run_handler(handler).result, function.call_count

    assert run(OSError, OSError, 7) == (7, 3)
    assert run(OSError, OSError, OSError, 7) == (None, 3)
    with pytest.raises(wharf.PermanentFailure):
        run(wharf.PermanentFailure, 7)


@pytest.mark.parametrize(("limit", "tries"), [(0.5, 1), (2.5, 2), (5.5, 3), (6.5, 4)])
def test_the_backoff_doubles_up_to_its_maximum(limit, tries):
    down = Mock(side_effect=OSError)
    run_handler(lambda p: p.first(lambda: p.retrying(9, 1, 3).step("a", down), lambda: p.sleep("limit", limit)))
    assert down.call_count == tries


@pytest.mark.parametrize(("during", "reached"), [("a", 1), ("b", 2), ("c", 3), ("d/0", 3)])
def test_a_graceful_cancellation_is_raised_at_the_same_point_in_every_run(during, reached):
    points = []

    def handler(package):
        done = []
        try:
            done.append(package.step("a", int))
            done.append(package.step("b", int))
            done.append(package.receive("c", "item"))
            package.call_all("d", [wharf.NewPackage("q")] * 2, return_exceptions=True)
        except wharf.Cancelled:
            points.append(len(done))
            package.sleep("replay", 1)

    run_handler(handler, messages=[("item", 1)], cancel_during=during)
    assert points == [reached] * 2


@pytest.mark.parametrize("given", [{}, {"ship": OSError()}], ids=["raised", "given"])
@pytest.mark.parametrize(
    ("during", "reached"), [("book", 0), ("pack", 0), ("ship", 3), ("refund", 3), ("restock", 3), ("mail", 3)]
)
def test_a_graceful_cancellation_spares_a_compensation_until_its_next_pause(given, during, reached):
    def saga(package):
        done = []
        try:
            package.step("book", int)
            package.sleep("pack", 1)
            try:
                package.step("ship", Mock(side_effect=OSError))
            except OSError:
                done.append(package.step("refund", int))
                done.append(package.call("restock", "q"))
                done.append(package.step("mail", int))
            package.sleep("rest", 1)
        except wharf.Cancelled:
            return len(done)

    def handler(package):
        return package.first(lambda: saga(package), lambda: package.sleep("deadline", 9))[1]

    assert run_handler(handler, steps=given, calls={"restock": 1}, cancel_during=during).result == reached


@pytest.mark.parametrize("join", ["blocking first", "first", "gather"])
@pytest.mark.parametrize("order", [1, -1])
def test_one_cancelled_branch_does_not_end_the_clean_up_of_another(join, order):
    refund = Mock(return_value=None)

    def blocking(package):
        def book():
            try:
                package.wait_signal("confirmed")
            except wharf.Cancelled:
                package.call("release", "q")
                package.step("refund", refund)
                raise

        package.first(*[book, lambda: package.sleep("deadline", 1)][::order])

    async def handler(package):
        async def book():
            try:
                await package.wait_signal("confirmed")
            except wharf.Cancelled:
                await package.call("release", "q")
                await package.step("refund", refund)
                if join == "gather":
                    await package.wait_signal("never")
                raise

        branches = [book, lambda: package.sleep("deadline", 1)][::order]
        await (package.first(*branches) if join == "first" else asyncio.gather(*(each() for each in branches)))

    with pytest.raises(wharf.Cancelled):
        run_handler(blocking if join == "blocking first" else handler, calls={"release": 1}, cancel_during="deadline")
    refund.assert_called_once()


def test_snooze_and_cancellation():
    assert run_handler(lambda package: package.snooze(30)).snoozed == 30
    outcome = run_handler(lambda package: package.step("poll", package.snooze, 5))
    assert (outcome.snoozed, outcome.steps) == (5, {})
    with pytest.raises(wharf.LeaseLost):
        run_handler(lambda package: package.step("a", pytest.fail), cancelled=True)


class SoldOut(Exception):
    pass


def test_the_guide_and_the_reference():
    functions = ("charge_card", "reserve_room", "refund", "release", "send_reminder", "bill")
    names = {name: Mock(return_value=1) for name in functions}
    names.update(SoldOut=SoldOut, send_contract=AsyncMock(return_value=None))
    text = "".join((ROOT / f"docs/{part}/steps.md").read_text() for part in ("guides", "reference"))
    exec("".join(re.findall(r"```python\n(.*?)```", text, re.S)), names)
    assert (names["refund"].call_count, names["send_reminder"].call_count) == (2, 1)
    assert run_handler(names["album"], [1, 2], calls={"resize/0": 3, "resize/1": 4}).result == [3, 4]
    assert run_handler(names["contract"], signals={"buyer": 1}).waiting == ["seller"]
    assert run_handler(names["trip"], [1, 2], calls={"book/0": "a"}, cancel_during="book/1").undone == ["release/0"]
    names["charge_card"].side_effect = TimeoutError
    assert run_handler(names["booking"], {}, cancel_during="charge").undone == ["refund"]
