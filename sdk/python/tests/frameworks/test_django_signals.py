"""`task_finished` is sent as soon as the outcome is decided, and agrees with the stored result."""

import asyncio
import importlib
import math
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest
from django.tasks import default_task_backend, signals

import wharf
from proxies import Blackhole
from support import SOON, until
from wharf._worker.runtime import Runtime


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


@pytest.fixture
def waits(monkeypatch):
    """The ids of the packages whose slot has waited for the cluster's answer."""
    ids, settle = [], Runtime.settle
    monkeypatch.setattr(Runtime, "settle", lambda *args: ids.append(f"mail:{args[1].id}") or settle(*args))
    return ids


def stored(result):
    until(lambda: result.refresh() or result.is_finished, "the result")
    return [result.status, result.attempts]


@pytest.mark.parametrize(
    ("how", "status", "attempts"),
    [
        ("success", "SUCCESSFUL", 1),
        ("large result", "SUCCESSFUL", 1),
        ("oversized result", "FAILED", 2),
        ("child", "SUCCESSFUL", 1),
        ("rejected child", "FAILED", 2),
        ("rejected suspension", "FAILED", 2),
        ("nested exception", "FAILED", 2),
        ("limit raised", "FAILED", 3),
        ("limit lowered", "FAILED", 1),
        ("late step", "FAILED", 3),
        ("clean-up", "FAILED", 1),
        ("failed clean-up", "FAILED", 1),
        ("late cancellation", "SUCCESSFUL", 1),
    ],
)
def test_one_signal_with_the_stored_status(endings, new_worker, wharf_client, how, status, attempts):
    if how == "large result":
        wharf_client.update_queue("mail", max_result=4 << 20)
    result = endings.end.enqueue(how=how)
    with new_worker().background():
        assert stored(result) == [status, attempts]
    assert endings.recorded(result) == [stored(result)]


def test_a_timeout_is_signalled_unless_it_kills_the_process(endings, new_worker, pool):
    result = endings.end.enqueue(how="timeout")
    with new_worker(task_timeout=0.1).background():
        assert stored(result) == ["FAILED", 2]
    assert endings.recorded(result) == ([] if pool == "process" else [stored(result)])


@pytest.mark.parametrize("how", ["cancellation", "unnoticed cancellation"])
def test_a_discarded_result_is_not_signalled(endings, new_worker, how):
    result = endings.end.enqueue(how=how)
    with new_worker().background():
        assert stored(result)[0] == "FAILED"
    assert endings.recorded(result) == []


def test_a_parked_completion(endings, new_worker, wharf_node, wharf_client):
    wharf_client.create_queue("children")
    wharf_node.run("quota", "set", "children", "--packages", "1")
    results = [endings.end.enqueue(how="children") for _ in range(2)]
    with new_worker().background():
        until(lambda: any(each.parked for each in wharf_client.list_quota_policies()))
        wharf_node.run("quota", "delete", "children")
        assert list(map(stored, results)) == [["SUCCESSFUL", 1]] * 2
    assert list(map(endings.recorded, results)) == [[["SUCCESSFUL", 1]]] * 2


def test_a_queue_without_retention(endings, new_worker, wharf_client):
    wharf_client.create_queue("dead")
    wharf_client.update_queue("mail", keep_finished_count=0, dedup_window=0, dead_letter_queue="dead")
    results = [endings.end.enqueue(how="late step") for _ in range(5)]
    with new_worker(concurrency=2).background():
        until(lambda: wharf_client.get_queue("dead").stats.ready == 5)
    assert list(map(endings.recorded, results)) == [[["FAILED", 3]]] * 5


@pytest.mark.parametrize(("how", "status"), [("child", "SUCCESSFUL"), ("limit lowered", "FAILED")])
def test_a_lost_acknowledgement(endings, new_worker, wharf_node, how, status):
    endings.file("hold task").touch()
    result = endings.end.enqueue(how=how)
    with Blackhole(wharf_node.addr) as proxy, new_worker(addr=proxy.addr).background():
        until(endings.file("running").exists)
        proxy.deaf.update(proxy.connections)
        endings.file("hold task").unlink()
        assert (stored(result), endings.recorded(result)) == ([status, 1], [])
        proxy.hang_up()
    assert endings.recorded(result) == [[status, 1]]


@pytest.mark.parametrize("end", ["drain timeout", "fatal error"])
def test_an_unknown_outcome_is_logged(endings, new_worker, wharf_node, caplog, capfd, monkeypatch, end):
    runtimes, connect = [], Runtime.connect
    monkeypatch.setattr(
        Runtime, "connect", lambda runtime, config: runtimes.append(runtime) or connect(runtime, config)
    )
    endings.file("hold task").touch()
    result = endings.end.enqueue(how="child")
    with Blackhole(wharf_node.addr) as proxy, suppress(*[wharf.Error] * (end == "fatal error")):
        with new_worker(addr=proxy.addr, drain_timeout=0).background():
            until(endings.file("running").exists)
            proxy.deaf.update(proxy.connections)
            endings.file("hold task").unlink()
            stored(result)
            if end == "fatal error":
                runtimes[0]._process.kill()
    assert endings.recorded(result) == []
    assert "task_finished is not sent" in caplog.text + capfd.readouterr().err


def test_a_slow_receiver_outlasts_every_limit_of_its_task(endings, new_worker, pool, wharf_client, monkeypatch):
    monkeypatch.setattr(wharf._worker.threads, "CANCEL_GRACE_SECONDS", 0)
    wharf_client.update_queue("mail", lease=2, max_run=2)
    endings.file("hold receiver").touch()
    first, prefetched = (endings.end.enqueue(how="child") for _ in range(2))
    worker = new_worker(task_timeout=None if pool == "process" else 1)
    with ThreadPoolExecutor(1) as executor:
        running = executor.submit(worker.run)
        try:
            until(endings.file("receiving").exists)
            time.sleep(2.5)
            worker.stop()
            with pytest.raises(TimeoutError):
                running.result(2)
        finally:
            worker.stop()
            endings.file("hold receiver").unlink()
    assert endings.recorded(first) == [stored(first)] == [["SUCCESSFUL", 1]]
    package = wharf_client.get(*prefetched.id.split(":"))
    assert (package.state, package.attempts) == ("READY", 0)


def test_the_drain_timeout_cancels_a_receiver(endings, new_worker):
    endings.file("hold receiver").touch()
    result = endings.end.enqueue(how="child")
    with new_worker(drain_timeout=0.5).background():
        until(endings.file("receiving").exists)
    assert (endings.recorded(result), stored(result)) == (["cancelled"], ["SUCCESSFUL", 1])


@pytest.mark.parametrize("pool", ["process"])
def test_a_receiver_after_the_answer_has_its_own_timeout(endings, new_worker, caplog):
    endings.file("hold receiver").touch()
    first = endings.end.enqueue(how="child")
    with new_worker(task_timeout=1).background():
        until(lambda: "timed out after 1s while signalling" in caplog.text)
        endings.file("hold receiver").unlink()
        stored(second := endings.end.enqueue(how="child"))
    assert (stored(first), endings.recorded(first)) == (["SUCCESSFUL", 1], [])
    assert endings.recorded(second) == [["SUCCESSFUL", 1]]


@pytest.mark.parametrize("pool", ["thread"])
def test_a_receiver_after_the_answer_releases_prefetched_tasks(endings, new_worker, wharf_client, monkeypatch):
    monkeypatch.setattr(wharf._worker.runtime, "OCCUPIED_SECONDS", math.inf)
    endings.file("hold receiver").touch()
    _, prefetched = (endings.end.enqueue(how="child") for _ in range(2))
    with new_worker().background():
        until(endings.file("receiving").exists)
        until(lambda: wharf_client.get(*prefetched.id.split(":")).state == "READY")
        endings.file("hold receiver").unlink()


@pytest.mark.parametrize("pool", ["thread"])
def test_only_failures_wait_for_an_older_cluster(endings, new_worker, monkeypatch, waits):
    @contextmanager
    def without_max_result(delivery):
        delivery._message.ClearField("max_result")
        yield

    settle = Runtime.settle
    monkeypatch.setattr(Runtime, "settle", lambda *args: settle(*args)._replace(state=0))
    results = [endings.end.enqueue(how=how) for how in ("success", "child", "nested exception", "failed clean-up")]
    with new_worker(middleware=[without_max_result]).background():
        expected = [[stored(result)] for result in results]
    assert list(map(endings.recorded, results)) == expected
    assert list(map(waits.count, (result.id for result in results))) == [0, 0, 2, 1]


def test_a_plain_success_is_signalled_before_it_is_stored(endings, new_worker, waits):
    endings.file("hold receiver").touch()
    result = endings.end.enqueue(how="success")
    with new_worker().background():
        until(endings.file("receiving").exists)
        result.refresh()
        endings.file("hold receiver").unlink()
    assert (result.status, waits) == ("RUNNING", [])
    assert endings.recorded(result) == [stored(result)] == [["SUCCESSFUL", 1]]


@pytest.mark.parametrize("pool", ["thread"])
def test_the_receiver_of_a_plain_success_is_part_of_the_attempt(endings, new_worker, wharf_client):
    def follow_up(**_):
        delivery = wharf.current_delivery()
        delivery.add_child("follow-ups", delivery.step("step", lambda: "payload"), id="child")

    with connected(follow_up), new_worker().background():
        stored(result := endings.end.enqueue(how="success"))
    assert endings.recorded(result) == [stored(result)] == [["SUCCESSFUL", 1]]
    assert wharf_client.get("follow-ups", "child").payload == b"payload"


@pytest.mark.parametrize("pool", ["thread"])
@pytest.mark.parametrize("cause", ["exception", "rejected child", "timeout"])
def test_a_failure_after_a_signalled_success(endings, new_worker, cause):
    @contextmanager
    def fail(delivery):
        yield
        if cause == "exception":
            raise ConnectionError
        if cause == "timeout":
            delivery.wait_cancelled()
        else:
            delivery.add_child("missing")

    with new_worker(middleware=[fail], task_timeout=1 if cause == "timeout" else None).background():
        assert stored(result := endings.end.enqueue(how="success")) == ["FAILED", 2]
    assert endings.recorded(result) == [["SUCCESSFUL", 1], ["SUCCESSFUL", 2], ["FAILED", 2]]


@pytest.mark.parametrize("pool", ["thread"])
def test_a_forwarded_result_waits(endings, new_worker, wharf_client, waits):
    wharf_client.submit("mail", {"how": "success"}, kind=endings.end.module_path, id="task", forward_to="follow-ups")
    with new_worker().background():
        stored(result := endings.end.get_result("mail:task"))
    assert (endings.recorded(result), waits) == ([["SUCCESSFUL", 1]], [result.id])


@pytest.mark.parametrize("pool", ["thread"])
def test_an_unread_message_is_no_success(endings, new_worker, wharf_client):
    result = endings.end.enqueue(how="success")
    wharf_client.submit("mail", id=result.id.removeprefix("mail:"), message=wharf.NewMessage("note", 1))
    with new_worker().background():
        assert stored(result)[0] == "FAILED"
    assert endings.recorded(result) == []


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

    def run(name, payload=None, **options):
        job = wharf_client.submit("default", payload, kind=f"shop.tasks.{name}", id="task")
        with default_task_backend.worker(["default"], **options).background():
            job.wait(SOON)
            until(lambda: seen, "task_finished")
        stored = summary(default_task_backend.get_result("default:task"))
        assert seen == [(stored, stored[0] == "FAILED")]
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
    assert run("interrupted", {"by": by}) == ("FAILED", attempts, error)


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


def test_the_end_of_the_lease_does_not_cancel_a_receiver(run):
    cancelled = []

    def slow(**_):
        delivery = wharf.current_delivery()
        delivery._store.__self__._revoke({delivery.fence: "the package is already DEAD"})  # As after an extension.
        with pytest.raises(wharf.LeaseLost):
            delivery.save_checkpoint(b"x")
        cancelled.append(delivery._cancel_reason)

    signals.task_finished.connect(slow)
    try:
        assert run("interrupted", {"by": "nothing"}) == ("FAILED", 2, ConnectionError)
    finally:
        signals.task_finished.disconnect(slow)
    assert until(lambda: cancelled, "the receiver") == [None]


def test_a_cause_with_the_same_class_name(run):
    assert run("chained") == ("FAILED", 2, TimeoutError)


def test_a_time_limit_of_the_wrong_type(outboxes, monkeypatch):
    monkeypatch.setitem(default_task_backend.options, "task_timeout", "30")
    with pytest.raises(TypeError, match="task_timeout"):
        default_task_backend.worker()


def test_a_later_attempt_ends_before_the_answer_is_read(run, wharf_client, monkeypatch):
    settle = Runtime.settle

    def delayed(runtime, delivery, settlement):
        accepted = settle(runtime, delivery, settlement)
        if delivery.attempt == 2:
            wharf_client.wait("default", "task", timeout=SOON)
        return accepted

    monkeypatch.setattr(Runtime, "settle", delayed)
    assert run("fail_after", {"step": "function", "from_attempt": 2}, concurrency=2) == ("FAILED", 3, ConnectionError)


def test_middleware_that_replaces_the_exception(run):
    @contextmanager
    def give_up(_):
        try:
            yield
        except ValueError:
            raise wharf.PermanentFailure from None

    assert run("parse", {"text": "{"}, middleware=[give_up]) == ("FAILED", 1, wharf.PermanentFailure)


def test_middleware_that_suppresses_the_exception(run):
    assert run("look_up", middleware=[lambda _: suppress(KeyError)]) == ("SUCCESSFUL", 1)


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


def test_a_receiver_after_the_answer_cannot_add_a_child(endings, caplog):
    def add_child(**_):
        wharf.current_delivery().add_child("mail")

    with connected(add_child), default_task_backend.worker(["mail"]).background():
        assert stored(endings.end.enqueue(how="child")) == ["SUCCESSFUL", 1]
    assert [record.exc_info[0] for record in caplog.records if record.name == "django.dispatch"] == [wharf.UsageError]
