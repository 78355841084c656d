"""The last `task_finished` of a task agrees with its stored result."""

import asyncio
import importlib
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from django.tasks import default_task_backend, signals

import wharf
from proxies import Blackhole
from support import HOUR, SOON, STALL, time_out, until


@pytest.fixture
def endings(outboxes, wharf_client, monkeypatch, tmp_path):
    monkeypatch.setenv("SHOP_SIGNALS", str(tmp_path))
    wharf_client.create_queue("mail", max_attempts=2, backoff={"initial": 0.001})
    wharf_client.create_queue("follow-ups")
    return importlib.import_module("shop.endings")


@pytest.fixture(params=["thread", "asyncio", "process"])
def pool(request):
    return request.param


@pytest.fixture
def new_worker(endings, pool, monkeypatch):
    async def use_event_loop():
        await asyncio.sleep(0)

    def create(task_timeout=None, addr=None, **options):
        options["follow_leader"] = False
        if pool == "process":
            options["initializer"] = partial(
                exec, "import django; django.setup(); import shop.endings as e; e.connect()"
            )
        with monkeypatch.context() as patch:
            patch.setitem(default_task_backend.options, "task_timeout", task_timeout)
            patch.setattr(default_task_backend.app, "_addr", addr)
            worker = default_task_backend.worker(["mail"], pool=pool.replace("asyncio", "thread"), **options)
        worker.on_startup(endings.connect)
        worker.on_shutdown(endings.disconnect)
        if pool == "asyncio":
            worker.on_startup(use_event_loop)
        return worker

    return create


@contextmanager
def connected(receiver):
    signals.task_finished.connect(receiver)
    try:
        yield
    finally:
        signals.task_finished.disconnect(receiver)


def stored(result):
    until(lambda: result.refresh() or result.is_finished, "the result")
    return [result.status, result.attempts]


@pytest.mark.parametrize(
    ("how", "status", "attempts"),
    [
        ("success", "SUCCESSFUL", 1),
        ("large result", "SUCCESSFUL", 1),
        ("oversized result", "FAILED", 1),
        ("child", "SUCCESSFUL", 1),
        ("refreshing receiver", "SUCCESSFUL", 1),
        ("receiver with a rejected call", "FAILED", 2),
        ("racing receiver", "SUCCESSFUL", 1),
        ("receiver with a step", "FAILED", 2),
        ("rejected suspension", "FAILED", 2),
        ("nested exception", "FAILED", 2),
        ("limit lowered", "FAILED", 1),
        ("late step", "FAILED", 3),
        ("clean-up", "FAILED", 1),
        ("failed clean-up", "FAILED", 1),
        ("late cancellation", "SUCCESSFUL", 1),
        ("rollback", "FAILED", 1),
        ("failed rollback", "FAILED", 2),
    ],
)
def test_one_signal_with_the_stored_status(endings, new_worker, wharf_client, how, status, attempts):
    if how == "large result":
        wharf_client.update_queue("mail", max_result=4 << 20)
    result = endings.end.enqueue(how=how)
    with new_worker().background():
        assert stored(result) == [status, attempts]
    assert endings.recorded(result) == [stored(result)]


@pytest.mark.parametrize("retention", [0, 10])
@pytest.mark.parametrize("limit", ["task_timeout", "max_run"])
def test_a_time_limit(endings, new_worker, wharf_client, manual_timeouts, limit, retention):
    wharf_client.create_queue("dead")
    max_run = STALL if limit == "max_run" else None
    wharf_client.update_queue("mail", max_run=max_run, dead_letter_queue="dead", keep_finished_count=retention)
    result = endings.end.enqueue(how="max_run" if max_run else "timeout")
    with new_worker(task_timeout=None if max_run else HOUR).background():
        until(lambda: endings.recorded(result))
    assert endings.recorded(result) == [["FAILED", 2]]


@pytest.mark.parametrize("pool", ["process"])
def test_a_crash(endings, new_worker):
    with new_worker().background():
        stored(result := endings.end.enqueue(how="crash"))
    assert endings.recorded(result) == [stored(result)] == [["FAILED", 2]]


@pytest.mark.parametrize("pool", ["process"])
def test_a_forked_process_signals_nothing(endings, new_worker, wharf_client):
    wharf_client.update_queue("mail", max_attempts=1)
    with new_worker().background():
        stored(result := endings.end.enqueue(how="fork"))
    assert endings.recorded(result) == [stored(result)] == [["SUCCESSFUL", 1]]


@pytest.mark.parametrize("pool", ["process"])
def test_a_receiver_that_crashes_is_repeated_once_and_spares_the_worker(endings, new_worker, caplog):
    with new_worker().background():
        stored(result := endings.end.enqueue(how="crashing receiver"))
        until(lambda: "cannot signal the end" in caplog.text)
        assert stored(endings.end.enqueue(how="success")) == ["SUCCESSFUL", 1]
    assert endings.recorded(result) == [["FAILED", 2]] * 2


def test_a_clean_up_that_passes_its_deadline(endings, new_worker):
    with new_worker().background():
        stored(result := endings.end.enqueue(how="slow clean-up"))
    assert endings.recorded(result) == [["FAILED", 1]]


@pytest.mark.parametrize(
    ("how", "attempts"),
    [("limit raised", [2, 3]), ("receiver with a wait", [2, 2]), ("receiver with a timed call", [2, 2])],
)
def test_a_task_that_runs_again_after_its_failure_was_signalled(endings, new_worker, how, attempts):
    with new_worker().background():
        assert stored(result := endings.end.enqueue(how=how)) == ["FAILED", attempts[-1]]
    assert endings.recorded(result) == [["FAILED", attempt] for attempt in attempts]
    assert result.errors[0].exception_class is ConnectionError


def test_a_sealed_queue_ends_the_worker_despite_a_hung_receiver(endings, new_worker, wharf_client, caplog):
    endings.file("hold receiver").touch()
    endings.end.enqueue(how="rejected suspension")
    wharf_client.seal_queue("mail")
    new_worker(drain_timeout=0.5, exit_when_ended=True).run()
    assert "stopping before the end of package" in caplog.text


@pytest.mark.parametrize("pool", ["thread"])
def test_a_receivers_wait_takes_no_attempts_from_a_retry(endings, new_worker, wharf_client):
    wharf_client.update_queue("mail", max_attempts=1)
    with new_worker().background():
        result = endings.end.enqueue(how="receiver with a wait")
        assert stored(result) == ["FAILED", 1]
        wharf_client.update_queue("mail", max_attempts=3)
        wharf_client.retry(*result.id.split(":"))
        assert stored(result) == ["FAILED", 3]


def test_a_receivers_wait_earns_no_attempt_however_the_attempt_ends(endings, new_worker):
    with new_worker().background():
        assert stored(endings.end.enqueue(how="receiver with a wait and a rejected call")) == ["FAILED", 2]


def test_continue_as_in_a_clean_up(endings, new_worker):
    with new_worker().background():
        assert stored(result := endings.end.enqueue(how="continued clean-up"))[0] == "FAILED"
    assert endings.recorded(result) == [["FAILED", 1]]


def test_a_discarded_result_is_not_signalled(endings, new_worker):
    result = endings.end.enqueue(how="cancellation")
    with new_worker().background():
        assert stored(result)[0] == "FAILED"
    assert endings.recorded(result) == []


@pytest.mark.parametrize("how", ["cancelled in the receiver", "cancelled as the receiver returns"])
def test_a_cancellation_after_a_signalled_success(endings, new_worker, how):
    with new_worker().background():
        assert stored(result := endings.end.enqueue(how=how))[0] == "FAILED"
    assert endings.recorded(result) == [["SUCCESSFUL", 1], ["FAILED", 1]]


def test_a_parked_completion(endings, new_worker, wharf_node, wharf_client):
    wharf_client.create_queue("children")
    wharf_node.run("quota", "set", "children", "--packages", "1")
    results = [endings.end.enqueue(how="children") for _ in range(2)]
    with new_worker().background():
        until(lambda: any(each.parked for each in wharf_client.list_quota_policies()))
        wharf_node.run("quota", "delete", "children")
        assert list(map(stored, results)) == [["SUCCESSFUL", 1]] * 2
    # The parked task runs twice.
    assert sorted(map(endings.recorded, results)) == [[["SUCCESSFUL", 1]], [["SUCCESSFUL", 1]] * 2]


def test_a_queue_without_retention(endings, new_worker, wharf_client):
    wharf_client.create_queue("dead")
    wharf_client.update_queue("mail", keep_finished_count=0, dedup_window=0, dead_letter_queue="dead")
    results = [endings.end.enqueue(how="late step") for _ in range(5)]
    with new_worker(concurrency=2).background():
        until(lambda: wharf_client.get_queue("dead").stats.ready == 5)
    assert list(map(endings.recorded, results)) == [[["FAILED", 3]]] * 5


def test_a_lost_acknowledgement(endings, new_worker, wharf_node):
    endings.file("hold task").touch()
    result = endings.end.enqueue(how="limit lowered")
    with Blackhole(wharf_node.addr) as proxy, new_worker(addr=proxy.addr).background():
        until(endings.file("running").exists)
        proxy.deaf.update(proxy.connections)
        endings.file("hold task").unlink()
        assert (stored(result), endings.recorded(result)) == (["FAILED", 1], [])
        proxy.hang_up()
    assert endings.recorded(result) == [["FAILED", 1]]


def test_a_late_signal_delays_the_drain_but_no_task(endings, new_worker):
    endings.file("hold receiver").touch()
    results = [endings.end.enqueue(how="rejected suspension") for _ in range(3)]
    worker = new_worker()
    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(worker.run)
        try:
            assert list(map(stored, results)) == [["FAILED", 2]] * 3
            worker.stop()
            with pytest.raises(TimeoutError):
                running.result(1)
        finally:
            worker.stop()
            endings.file("hold receiver").unlink()
    assert list(map(endings.recorded, results)) == [[["FAILED", 2]]] * 3


@pytest.mark.parametrize("pool", ["thread"])
def test_a_backlog_of_late_signals_pauses_the_worker(endings, new_worker, wharf_client, monkeypatch, caplog):
    monkeypatch.setattr(wharf._worker.endings, "MAX_BACKLOG", 1)
    endings.file("hold receiver").touch()
    with new_worker().background():
        stored(endings.end.enqueue(how="rejected suspension"))
        until(lambda: [each.max_in_flight for each in wharf_client.list_workers()] == [0])
        waiting = endings.end.enqueue(how="success")
        endings.file("hold receiver").unlink()
        assert stored(waiting) == ["SUCCESSFUL", 1]
    assert "taking no packages" in caplog.text


def test_the_drain_timeout_cancels_a_late_signal(endings, new_worker, pool, caplog):
    endings.file("hold receiver").touch()
    result = endings.end.enqueue(how="limit lowered")
    with new_worker(drain_timeout=0.5).background():
        until(endings.file("receiving").exists)
    assert pool == "process" or until(lambda: endings.recorded(result)) == ["cancelled"]
    assert "stopping before the end of package" in caplog.text


@pytest.mark.parametrize("how", ["success", "child", "nested exception"])
def test_the_signal_precedes_storage(endings, new_worker, how):
    endings.file("hold receiver").touch()
    result = endings.end.enqueue(how=how)
    with new_worker().background():
        until(endings.file("receiving").exists)
        result.refresh()
        endings.file("hold receiver").unlink()
    assert result.status == "RUNNING"
    assert endings.recorded(result) == [stored(result)]


@pytest.mark.parametrize("pool", ["thread"])
@pytest.mark.parametrize("how", ["success", "child", "nested exception"])
def test_a_receiver_is_part_of_the_attempt(endings, new_worker, wharf_client, how):
    events = []

    @contextmanager
    def middleware(_):
        try:
            yield
        finally:
            events.append("middleware")

    def follow_up(**_):
        delivery = wharf.current_delivery()
        delivery.add_child("follow-ups", delivery.step("step", lambda: "payload"), id="child")
        events.append("receiver")

    options = {"kind": endings.end.module_path, "id": "task", "forward_to": "follow-ups", "max_attempts": 1}
    wharf_client.submit("mail", {"how": how}, **options)
    with connected(follow_up), new_worker(middleware=[middleware]).background():
        stored(result := endings.end.get_result("mail:task"))
    assert (endings.recorded(result), events) == ([stored(result)], ["receiver", "middleware"])
    if result.status == "SUCCESSFUL":
        assert wharf_client.get("follow-ups", "child").payload == b"payload"


@pytest.mark.parametrize("pool", ["thread"])
@pytest.mark.parametrize("cause", ["exception", "rejected child", "timeout"])
def test_a_failure_after_a_signalled_success(endings, new_worker, manual_timeouts, cause):
    @contextmanager
    def fail(delivery):
        yield
        if cause == "exception":
            raise ConnectionError
        if cause == "timeout":
            time_out(delivery)
            delivery.wait_cancelled()
        else:
            delivery.add_child("missing")

    with new_worker(middleware=[fail], task_timeout=HOUR if cause == "timeout" else None).background():
        assert stored(result := endings.end.enqueue(how="success")) == ["FAILED", 2]
    assert endings.recorded(result) == [["SUCCESSFUL", 1], ["SUCCESSFUL", 2], ["FAILED", 2]]


@pytest.mark.parametrize("pool", ["thread"])
def test_an_unread_message_fails_a_task_that_has_returned(endings, new_worker, wharf_client):
    result = endings.end.enqueue(how="success")
    wharf_client.submit("mail", id=result.id.removeprefix("mail:"), message=wharf.NewMessage("note", 1))
    with new_worker().background():
        assert stored(result)[0] == "FAILED"
    assert endings.recorded(result) == [["SUCCESSFUL", 1], ["FAILED", 1]]


def test_a_nested_exception_class(endings):
    with default_task_backend.worker(["mail"]).background():
        stored(result := endings.end.enqueue(how="nested exception"))
    assert result.errors[0].exception_class is endings.OutboxRow.DoesNotExist


@pytest.fixture
def run(outboxes, wharf_client):
    """Runs a task of the project to its end, and returns its status, attempts and error."""
    importlib.import_module("shop.tasks")
    wharf_client.create_queue("default", max_attempts=2, backoff={"initial": 0.001})
    seen = []

    def summary(result):
        errors = [error.exception_class for error in result.errors]
        errors = [wharf.PackageCancelled if error is wharf.Cancelled else error for error in errors]
        return result.status, result.attempts, *errors

    def record(task_result, **_):
        seen.append((summary(task_result), sys.exc_info()[1] is not None))

    def run(name, payload=None, in_attempt=True, before=(), **options):
        job = wharf_client.submit("default", payload, kind=f"shop.tasks.{name}", id="task")
        with default_task_backend.worker(["default"], **options).background():
            job.wait(SOON)
            until(lambda: seen, "task_finished")
        stored = summary(default_task_backend.get_result("default:task"))
        assert seen == [*before, (stored, in_attempt and stored[0] == "FAILED")]
        return stored

    signals.task_finished.connect(record)
    yield run
    signals.task_finished.disconnect(record)


@pytest.mark.parametrize(
    ("by", "attempts", "error"),
    [
        ("nothing", 2, ConnectionError),
        ("child", 3, wharf.PermanentFailure),
        ("limit", 3, wharf.PermanentFailure),
        ("cancellation", 3, wharf.PackageCancelled),
    ],
)
def test_the_cluster_decides_whether_a_task_with_steps_is_retried(run, wharf_client, by, attempts, error):
    wharf_client.create_queue("children")
    before = [(("FAILED", 2, ConnectionError), True)] if by != "nothing" else []
    assert run("interrupted", {"by": by}, before=before) == ("FAILED", attempts, error)


def test_a_step_that_was_not_recorded_earns_no_retry(run, wharf_client):
    assert run("refused_step") == ("FAILED", 2, ZeroDivisionError)
    assert wharf_client.get("default", "task").progress.fraction == 0.5


def test_a_queue_that_forgets_the_task_as_it_dies(outboxes, wharf_client):
    importlib.import_module("shop.tasks")
    wharf_client.create_queue("dead")
    forgetful = {"keep_finished_count": 0, "dedup_window": 0}
    wharf_client.create_queue("default", max_attempts=1, dead_letter_queue="dead", **forgetful)
    seen = []

    def record(task_result, **_):
        seen.append(task_result.status)

    signals.task_finished.connect(record)
    try:
        wharf_client.submit("default", kind="shop.tasks.refused_step")
        with default_task_backend.worker(["default"]).background():
            until(lambda: seen, "task_finished")
    finally:
        signals.task_finished.disconnect(record)
    assert seen == ["FAILED"]


def test_a_cause_with_the_same_class_name(run):
    assert run("chained") == ("FAILED", 2, TimeoutError)


def test_a_time_limit_of_the_wrong_type(outboxes, monkeypatch):
    monkeypatch.setitem(default_task_backend.options, "task_timeout", "30")
    with pytest.raises(TypeError, match="task_timeout"):
        default_task_backend.worker()


def test_middleware_that_replaces_the_exception(run):
    @contextmanager
    def give_up(_):
        try:
            yield
        except ValueError:
            raise wharf.PermanentFailure from None

    assert run("parse", {"text": "{"}, in_attempt=False, middleware=[give_up]) == ("FAILED", 1, wharf.PermanentFailure)


def test_middleware_that_suppresses_the_exception(run):
    middleware = [lambda _: suppress(KeyError)]
    assert run("look_up", before=[(("FAILED", 1, KeyError), True)], middleware=middleware) == ("SUCCESSFUL", 1)


def test_an_unreadable_payload(run):
    assert run("echo", b"\xff") == ("FAILED", 2, wharf.BadArguments)


def test_a_delivery_that_did_not_run_is_no_attempt(run, wharf_client):
    wharf_client.submit("default", kind="shop.tasks.invoice", id="task")
    unaware = wharf.Worker()

    @unaware.handler("default")
    def fail(_):
        unaware.stop()
        raise KeyError

    unaware.run()
    assert run("invoice") == ("FAILED", 1, KeyError)
