"""A task's options on every path, its retries, and hooks."""

import asyncio
import builtins
import functools
import inspect
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

import wharf
from support import HOUR, SOON, time_out, until
from wharf import proto
from wharf._tasks import attempts
from wharf._worker.retry import Retry
from wharf.testing import run_task

HOOKS = """
import asyncio, os, wharf
app, loops = wharf.App(), []

@app.on_startup
async def start():
    loops.append(asyncio.get_running_loop())

@app.on_shutdown
def stop():
    print("stopped", os.getpid())

def register(name):
    @app.task(queue=os.environ["QUEUE"], name=name)
    async def task():
        assert loops == [asyncio.get_running_loop()]
        return os.getpid()

register("pid")
if __name__ == "__main__":
    app.worker(pool=os.environ["POOL"]).run()
"""


@pytest.fixture
def app(node):
    return wharf.App(node.addr)


def test_options_apply_on_every_path(app, client, queue, new_queue):
    task = app.task(queue=queue, name="t", max_attempts=1, priority=7)(lambda path: None)

    @app.task(queue=new_queue())
    def parent():
        wharf.current_delivery().add_child(task.package("child"))

    task.options(max_attempts=None, priority=None).delay("delay")
    client.submit_many([task.package("many")])
    client.create_schedule(queue, task.package("schedule"), cron="0 0 29 2 *")
    client.trigger_schedule(queue)
    client.delete_schedule(queue)
    client.open_batch(task.package("callback")).seal()
    with app.worker([parent.queue]).background():
        parent.delay().result(SOON)
    assert [(each.kind, each.max_attempts, each.priority) for each in client.list_packages(queue)] == [("t", 1, 7)] * 5
    with pytest.raises(wharf.UsageError, match="either a package"):
        client.create_schedule(queue, task.package(""), every=60, priority=1)


def test_a_time_replaces_a_default_duration(app, queue):
    at = datetime(2100, 1, 1, tzinfo=UTC)
    assert app.task(queue=queue, delay=1)(lambda: None).options(not_before=at).delay().get().not_before == at


@pytest.mark.parametrize("debounce", [None, 600])
def test_a_unique_key_belongs_to_its_task(app, client, queue, debounce):
    tasks = {name: app.task(queue=queue, name=name, debounce=debounce)(lambda: None) for name in ("a", "a:b")}
    calls = [("a", "c"), ("a", "b:c"), ("a:b", "c"), ("a", "x" * 256)]
    for name, key in calls * 2:
        tasks[name].options(unique_key=key).options(priority=1).delay()
    assert [(each.kind, each.unique_key) for each in client.list_packages(queue)] == calls


@pytest.mark.parametrize("key", ["7", "a%3Ab:7", ""])
def test_a_task_reads_the_unique_key_that_its_caller_gave(key):
    task = wharf.App().task(name="a:b", unique_key="default")(lambda: wharf.current_delivery().unique_key)
    assert run_task(task.options(unique_key=key)) == key


@pytest.mark.parametrize("key", ["7", "x" * 256], ids=["short", "long"])
def test_an_id_that_was_stored_with_a_queue_wide_key_can_be_repeated(app, client, queue, new_queue, key):
    client.submit(queue, {"n": 1}, kind="t", id="old", unique_key=key)
    task = app.task(queue=queue, name="t")(lambda n: None).options(id="old", unique_key=key)
    assert task.delay(1).duplicate
    assert asyncio.run(task.delay_async(1)).duplicate
    assert client.submit_many([task.package(1)])[0].duplicate
    parent = app.task(queue=new_queue())(lambda: wharf.current_delivery().add_child(task.package(1)))
    with app.worker([parent.queue]).background():
        assert parent.delay().wait(SOON).state == "COMPLETED"
    with pytest.raises(wharf.IdConflict):
        task.delay(2)


def test_the_zones_of_a_call_do_not_make_its_id_conflict(client, queue):
    client.submit(queue, id="old")
    assert client.submit(queue, id="old", labels={"task.zones": '{"*":"Europe/Berlin"}'}).duplicate


@pytest.mark.parametrize("per_kind", [False, True])
def test_a_task_shares_its_unique_key_with_a_plain_submit_of_its_kind(app, client, queue, per_kind):
    task = app.task(queue=queue, name="t")(lambda: None)
    first = client.submit(queue, kind="t", unique_key="7", unique_per_kind=per_kind)
    assert task.options(unique_key="7").delay().id == first.id
    second = task.options(unique_key="8").delay()
    assert client.submit(queue, kind="t", unique_key="8", unique_per_kind=per_kind).id == second.id


def test_tasks_can_share_a_unique_key(app, queue):
    tasks = [app.task(queue=queue, name=name, unique_key="7", unique_per_kind=False)(lambda: None) for name in "ab"]
    assert [task.delay().duplicate for task in tasks] == [False, True]


@pytest.mark.parametrize("scheduled", [False, True])
@pytest.mark.parametrize(("own", "is_async"), [(None, False), (None, True), (5, False)])
def test_max_attempts_applies_to_a_package_that_sets_none(app, client, queue, caplog, own, is_async, scheduled):
    runs = []

    def fail():
        runs.append(wharf.current_delivery().max_attempts)
        raise KeyError("broken")

    async def fail_async():
        fail()

    app.task(queue=queue, name="t", max_attempts=2, backoff=0)(fail_async if is_async else fail)
    client.create_schedule(queue, queue, kind="t", cron="0 0 29 2 *", max_attempts=own)
    with app.worker().background():
        job = client.trigger_schedule(queue) if scheduled else client.submit(queue, kind="t", max_attempts=own)
        dead = job.wait(SOON)
    client.delete_schedule(queue)
    assert (dead.state, dead.last_failure.code, len(runs)) == ("DEAD", "KeyError", own or 2)
    assert "broken" in dead.last_failure.message
    assert set(runs) == {own or 2}
    assert caplog.text.count("max_attempts of task t does not apply") == (1 if own else 0)


def test_max_attempts_counts_from_the_last_step_of_a_plain_submit(app, client, queue):
    runs = []

    @app.task(queue=queue, max_attempts=2, backoff=0)
    def task():
        runs.append(attempt := wharf.current_delivery().attempt)
        for number in range(min(attempt, 3)):
            wharf.current_delivery().step(f"step-{number}", lambda: None)
        raise KeyError

    with app.worker().background():
        task.delay().wait(SOON)
        client.submit(queue, kind=task.name).wait(SOON)
    assert runs == [1, 2, 3, 4] * 2


def test_a_clean_up_runs_after_the_last_attempt():
    message = proto.Delivery(attempt=5, inherits_max_attempts=True, steps=[{"type": "CANCELLATION"}])
    assert attempts.apply_limit(wharf.Delivery(message, Mock()), {"max_attempts": 1})


def test_an_exhausted_task_fails_although_its_last_failure_is_unreadable():
    client = Mock(get=Mock(side_effect=wharf.PermissionDenied("needs read")))
    assert "needs read" in str(attempts.exhausted(client, Mock()))


def test_only_the_chosen_exceptions_are_retried(app, new_queue):
    errors = [ConnectionError(), wharf.RetryAfter(0), PermissionError(), KeyError()]
    queue = new_queue(backoff={"initial": 3600, "max": 3600})

    @app.task(queue=queue, max_attempts=2, backoff=0, retry_on=OSError, no_retry_on=[PermissionError])
    def fail(index: int):
        raise errors[index]

    with app.worker().background():
        jobs = [*map(fail.delay, range(4)), app.client.submit(queue, {}, kind=fail.name, max_attempts=2)]
        outcomes = {(dead := job.wait(SOON)).last_failure.code: dead.attempts for job in jobs}
    assert outcomes == {"ConnectionError": 2, "RetryAfter": 2, "PermissionError": 1, "KeyError": 1, "BadArguments": 2}


def test_a_group_is_retried_if_each_of_its_exceptions_is():
    def group(*errors):
        return builtins.ExceptionGroup("", errors)

    retry = Retry(retry_on=OSError, no_retry_on=PermissionError)
    errors = [ConnectionError(), wharf.RetryAfter(0), wharf.BadArguments(), PermissionError(), KeyError()]
    assert [retry.allows(group(OSError(), group(each))) for each in errors] == [True, True, True, False, False]
    assert not Retry(no_retry_on=PermissionError).allows(group(KeyError(), PermissionError()))
    assert not Retry().allows(group(KeyError(), group(wharf.PermanentFailure("declined"))))
    for waits in (group(wharf.RetryAfter(1)), group(wharf.PauseGroup(1), group(wharf.RetryAfter(1)))):
        assert Retry(retry_on=(), no_retry_on=Exception).allows(waits)
        assert retry.allows(group(waits, OSError()))
    assert Retry(retry_on=builtins.ExceptionGroup).allows(group(KeyError()))
    assert not Retry(no_retry_on=builtins.ExceptionGroup).allows(group(KeyError()))


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("wait", [wharf.RetryAfter, wharf.PauseGroup])
def test_a_group_waits_for_its_longest_delay(app, queue, in_step, wait):
    inner = builtins.ExceptionGroup("", [wait(7200), OSError()])
    function = Mock(side_effect=builtins.ExceptionGroup("", [wharf.RetryAfter(60), inner]))

    @app.task(queue=queue, backoff=0)
    def task():
        wharf.current_delivery().retrying(backoff=0).step("s", function) if in_step else function()

    with app.worker().background():
        job = task.delay()
        until(lambda: function.called and job.get().state not in ("READY", "LEASED"))
    assert function.call_count == 1
    due = app.client.steps(queue, job.id)[0].due_time if in_step else job.get().not_before
    assert 7200 <= (due - job.get().create_time).total_seconds() < 7200 + SOON


@pytest.mark.parametrize(("error", "tries"), [(PermissionError, 1), (KeyError, 3)])
def test_only_no_retry_on_ends_the_attempts_of_a_step(app, queue, error, tries):
    function = Mock(side_effect=error)

    @app.task(queue=queue, retry_on=OSError, no_retry_on=PermissionError)
    def task():
        wharf.current_delivery().retrying(max_attempts=3, backoff=0).step("s", function)

    with app.worker().background():
        assert (task.delay().wait(SOON).state, function.call_count) == ("DEAD", tries)


def passing(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@pytest.mark.usefixtures("manual_timeouts")
def test_an_async_task_under_a_blocking_decorator(app, queue):
    loops, cancelled = set(), threading.Event()

    @app.task(queue=queue, max_attempts=1)
    @passing
    async def double(n: int) -> int:
        loops.add(asyncio.get_running_loop())
        await wharf.current_delivery().sleep("nap", 0)
        return await wharf.current_delivery().step("double", lambda: 2 * n)

    @app.task(queue=queue, max_attempts=1, timeout=HOUR)
    @passing
    async def hang():
        time_out(wharf.current_delivery())
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    @app.task(queue=queue, max_attempts=1)
    @lambda function: functools.wraps(function)(lambda: asyncio.run(function()))
    async def made_blocking():
        return wharf.current_delivery().step("one", lambda: 1)

    with app.worker().background():
        assert [job.result(SOON) for job in (double.delay(2), double.delay(3), made_blocking.delay())] == [4, 6, 1]
        assert (hang.delay().wait(SOON).last_failure.code, cancelled.wait(SOON)) == ("timeout", True)
    assert (len(loops), run_task(double, 4)) == (1, 8)


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_decorated_hooks_and_tasks_share_a_loop(node, client, queue, program, pool):
    source = HOOKS.replace("@app.on_startup\n", "@app.on_startup\n@passing\n").replace(
        "    async def task", "    @passing\n    async def task"
    )
    program(f"import functools\n{inspect.getsource(passing)}{source}", node.addr, QUEUE=queue, POOL=pool)
    assert client.call(queue, kind="pid", max_attempts=1, timeout=SOON)


def test_a_hook_that_yields_is_refused(app):
    def blocking():
        yield

    async def asynchronous():
        yield

    worker = wharf.Worker()
    for register in (app.on_startup, app.on_shutdown, worker.on_startup, worker.on_shutdown):
        for hook in (blocking, asynchronous, contextmanager(blocking)):
            with pytest.raises(wharf.UsageError, match="yield"):
                register(hook)


@pytest.mark.parametrize("method", ["add_child", "call"])
def test_a_child_of_an_application_with_other_addresses_gets_a_warning(app, node, client, queue, method, caplog):
    app.task(queue=queue, name="child")(lambda: None)

    @app.task(queue=queue, max_attempts=1)
    def parent(address: str):
        child = wharf.App(address).task(queue=queue, name="child")(lambda: None)
        delivery = wharf.current_delivery()
        delivery.call("child", child.package()) if method == "call" else delivery.add_child(child.package())

    with app.worker().background():
        assert parent.delay(node.addr).wait(SOON).state == "COMPLETED"
        assert "parent's cluster" not in caplog.text
        assert [parent.delay("127.0.0.1:1").wait(SOON).state for _ in range(2)] == ["COMPLETED"] * 2
    assert caplog.text.count("parent's cluster") == 1
    assert [each.kind for each in client.list_packages(queue)].count("child") == 3


def test_a_timeout_has_the_backoff_of_its_task(app, queue):
    define = app.task(queue=queue, timeout=0.01, backoff=timedelta(days=10), retry_on=OSError)
    job = define(lambda: wharf.current_delivery().wait_cancelled()).delay()
    with app.worker().background():
        failure = until(lambda: job.get().last_failure)
    assert 8 <= (job.get().not_before - failure.time).days <= 11


@pytest.mark.parametrize(("attempt", "delay"), [(1, 10), (3, 90), (4, 200), (10**6, 200)])
def test_the_backoff_grows_to_its_limit(attempt, delay):
    Retry({"initial": 10, "multiplier": 3, "max": 200}).apply(failed := proto.Failed(), attempt, KeyError())
    assert 0.9 * delay <= failed.retry_delay.ToTimedelta().total_seconds() <= 1.1 * delay


@pytest.mark.parametrize(
    "options",
    [{"backoff": "1s"}, {"backoff": {"factor": 2}}, {"retry_on": "OSError"}, {"tz": "UTC"}, {"cron": "", "every": 1}],
)
def test_invalid_options(options):
    with pytest.raises(wharf.UsageError, match=next(iter(options))):
        wharf.App().task(**options)


def test_a_worker_reports_a_schedule_without_the_options_of_its_task(app, client, queue, caplog):
    app.task(queue=queue, name="t", max_attempts=1, priority=7)(lambda: None)
    client.create_schedule(queue, queue, kind="t", cron="0 0 29 2 *", priority=1)
    with app.worker().background():
        until(lambda: f"schedule {queue} calls task t without its max_attempts;" in caplog.text)
    client.delete_schedule(queue)


@pytest.mark.parametrize("is_async", [False, True])
def test_hooks_surround_the_tasks(app, queue, caplog, is_async):
    events = []

    async def start():
        await asyncio.sleep(0)
        events.append("start")

    app.on_startup(start if is_async else lambda: events.append("start"))
    for hook in (lambda: events.append("last"), lambda: 1 / 0, lambda: events.append("stop")):
        app.on_shutdown(hook)
    job = app.task(queue=queue)(lambda: events.append("task")).delay()
    with app.worker().background():
        job.result(SOON)
    assert events == ["start", "task", "stop", "last"]
    assert "ZeroDivisionError" in caplog.text


def test_a_failed_startup_takes_no_package(app, queue):
    job = app.task(queue=queue)(lambda: None).delay()
    app.on_startup(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        app.worker().run(handle_signals=False)
    assert (job.get().state, job.get().attempts) == ("READY", 0)


@pytest.mark.full
@pytest.mark.parametrize("pool", ["thread", "process"])
def test_hooks_run_where_the_tasks_run(node, client, queue, program, pool):
    worker = program(HOOKS, node.addr, QUEUE=queue, POOL=pool)
    pid = client.call(queue, kind="pid", timeout=SOON)
    worker.process.terminate()
    assert worker.wait() == 0
    assert [line for line in worker.output.splitlines() if line.startswith("stopped")] == [f"stopped {pid}"]


@pytest.mark.full
def test_a_shutdown_hook_that_is_cut_short_is_reported(node, client, queue, program):
    source = HOOKS.replace('print("stopped", os.getpid())', "asyncio.run(asyncio.Event().wait())")
    worker = program(
        source.replace("app.worker(", "app.worker(max_packages_per_child=1, "), node.addr, QUEUE=queue, POOL="process"
    )
    client.call(queue, kind="pid", timeout=SOON)
    worker.expect("shutdown hooks may not have finished")
