"""`task_finished` is sent once, and agrees with the stored result."""

import importlib
import sys
from contextlib import contextmanager, suppress

import pytest
from django.tasks import default_task_backend, signals

import wharf
from support import SOON, until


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


def test_a_later_attempt_ends_before_the_cluster_is_asked(run, wharf_client, monkeypatch):
    attempts = wharf._tasks.attempts
    invoke = attempts.invoke

    def delayed(context, request, *rest):
        if isinstance(request, wharf.proto.ExtendPackageRequest):
            wharf_client.wait("default", "task", timeout=SOON)
        return invoke(context, request, *rest)

    monkeypatch.setattr(attempts, "invoke", delayed)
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
