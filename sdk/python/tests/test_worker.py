import asyncio
import logging
import sys
import threading
from unittest.mock import Mock

import pytest

import wharf
from support import HOUR, SOON, time_out, until
from wharf import NewPackage, errors, proto
from wharf._connection.leases import DONE, Lease, Leases
from wharf._connection.session import Session
from wharf.testing import free_port


@pytest.fixture
def work(node, stack):
    """Runs one handler in the background until the test ends."""

    def start(queue, handler, timeout=None, **options):
        worker = wharf.Worker(node.addr, **options)
        worker.handler(queue, timeout=timeout)(handler)
        stack.enter_context(worker.background())
        stack.callback(worker.stop, drain=False)
        return worker

    return start


def as_async(handler):
    async def wrapper(package):
        return handler(package)

    return wrapper


both_kinds = pytest.mark.parametrize("wrap", [lambda handler: handler, as_async], ids=["thread", "task"])


def test_the_sample_programs(wharf_client, wharf_node, program):
    wharf_client.create_queue("thumbnails")
    source = """
        import wharf

        worker = wharf.Worker()            # WHARF_ADDR, WHARF_TOKEN, WHARF_CA

        @worker.handler("thumbnails")
        def resize(package):
            return package.json()["n"] * 2

        if __name__ == "__main__":
            worker.run()
    """
    program(source, wharf_node.addr)
    assert wharf.Client().submit("thumbnails", {"n": 21}).result(timeout=20) == 42


def test_the_fixtures_redirect_an_existing_worker(request, monkeypatch):
    monkeypatch.setenv("WHARF_ADDR", f"127.0.0.1:{free_port()}")
    worker = wharf.Worker()
    worker.handler("jobs")(lambda _: "ok")
    client = request.getfixturevalue("wharf_client")
    client.create_queue("jobs")
    with worker.background():
        assert client.call("jobs") == "ok"


def test_results_keep_their_type(client, new_queue, work):
    values = [None, b"", b"\xff", "", "é", 0, False, [1, {"a": None}], bytes(5 << 20)]
    queue = new_queue(max_result=8 << 20)
    work(queue, lambda package: values[package.json()])
    for index, value in enumerate(values):
        result = client.call(queue, index)
        assert (type(result), result) == (type(value), value)


class Unprintable(Exception):
    def __str__(self):
        raise SystemExit


def throw(error):
    raise error


def add_children(package, queue, count):
    for _ in range(count):
        package.add_child(queue)


ENDINGS = {
    "raises": (lambda _: 1 / 0, "ZeroDivisionError", "in <lambda>"),
    "huge": (lambda _: throw(ValueError("head" + "€" * 100_000 + "tail")), "ValueError", "€tail"),
    "surrogate": (lambda _: throw(ValueError("half \ud83d")), "ValueError", "half \\ud83d"),
    "unprintable": (lambda _: throw(Unprintable()), "Unprintable", "cannot be formatted"),
    "exits": (lambda _: sys.exit(3), "SystemExit", "SystemExit: 3"),
    "interrupted": (lambda _: throw(KeyboardInterrupt()), "KeyboardInterrupt", "KeyboardInterrupt"),
    "cancelled": (lambda _: throw(asyncio.CancelledError()), "CancelledError", "CancelledError"),
    "coroutine": (lambda _: asyncio.sleep(0), "RESULT_NOT_SERIALIZABLE", "async def"),
    "bad-child": (lambda package: add_children(package, "missing", 1), "CHILD_REJECTED", "missing"),
    "many-children": (lambda package: add_children(package, "missing", 1001), "TOO_MANY_CHILDREN", "1,001"),
}


@both_kinds
def test_every_bad_ending_fails_one_package(client, new_queue, work, wrap, monkeypatch):
    # Not caplog, because pytest-xdist cannot transmit a captured log that contains a lone surrogate.
    records = []
    monkeypatch.setattr(logging.getLogger("wharf"), "handle", records.append)
    queue = new_queue(max_attempts=1)
    work(queue, wrap(lambda package: ENDINGS[package.id][0](package) if package.id in ENDINGS else "ok"))
    for id, (_, code, text) in ENDINGS.items():
        with pytest.raises(wharf.PackageFailed) as caught:
            client.call(queue, id=id)
        failure = caught.value.package.last_failure
        assert (id, failure.code) == (id, code)
        assert text in failure.message
    assert client.call(queue) == "ok"
    assert any(record.exc_info and record.exc_info[0] is ZeroDivisionError for record in records)


def test_permanent_failure_and_retry_after(client, new_queue, work):
    queue = new_queue(backoff={"initial": 3600, "max": 3600})

    def handler(package):
        if package.id == "permanent":
            raise wharf.PermanentFailure("no such user", code="USER")
        if package.attempt == 1:
            raise wharf.RetryAfter(0.01)
        return package.attempt

    work(queue, handler)
    assert client.call(queue) == 2
    dead = client.submit(queue, id="permanent").wait(SOON)
    assert (dead.state, dead.attempts, dead.last_failure.code) == ("DEAD", 1, "USER")
    assert client.retry(queue, "permanent").attempts == 0
    client.wait(queue, "permanent", timeout=SOON)
    assert client.redrive_queue(queue) == 1


def test_a_dead_letter_is_corrected_by_its_original_id(client, new_queue, work):
    dead = new_queue()
    queue = new_queue(dead_letter_queue=dead, max_attempts=1)
    work(queue, lambda package: package.json()["to"])
    assert client.submit(queue, {}, id="a").wait().state == "DEAD"
    client.submit(queue, {"to": "bo"}, id="b", after=["a"])
    stats = client.get_queue(queue).stats
    assert (stats.dead, stats.dead_letters, stats.stranded) == (0, 1, 1)
    letter = client.get_job(queue, "a")
    assert (letter.queue, letter.state, letter.json()) == (dead, "DEAD", {})
    client.retry_job(queue, "a", payload={"to": "ann"}, if_revision=letter.revision)
    assert client.wait(queue, "b").result() == "bo"
    assert client.get_job(queue, "a").result() == "ann"


def test_handlers_by_queue_and_kind(node, client, new_queue):
    some, every = new_queue(), new_queue()
    worker = wharf.Worker(node.addr)
    worker.handler(f"default/{some}", kind="a")(lambda _: "some a")
    worker.handler(every, kind="b")(as_async(lambda _: "every b"))
    worker.handler(every)(lambda _: "every")
    unhandled = client.submit(some, kind="b")
    with worker.background():
        assert client.call(some, kind="a") == "some a"
        assert [client.call(every, kind=kind) for kind in "ab"] == ["every", "every b"]
    assert unhandled.get().fence == 0


def test_checkpoints_and_children(client, new_queue, work):
    queue, parts = new_queue(backoff={"initial": 0.01}), new_queue()

    def handler(package):
        package.add_child(parts, package.attempt, kind="part")
        if not package.checkpoint:
            package.save_checkpoint("halfway")
            raise RuntimeError("try again")
        return package.checkpoint

    work(queue, handler)
    assert client.call(queue) == b"halfway"
    [child] = client.list_packages(parts)
    assert client.get(parts, child.id).json() == 2


def test_cancellation_reaches_a_thread(client, queue, work):
    seen = []

    def handler(package):
        seen.append("started")
        seen.append(package.wait_cancelled(SOON))
        try:
            package.save_checkpoint("late")
        except wharf.LeaseLost:
            seen.append("lost")

    work(queue, handler)
    submitted = client.submit(queue)
    until(lambda: seen)
    submitted.cancel()
    until(lambda: len(seen) == 3)
    assert seen == ["started", True, "lost"]


@pytest.mark.usefixtures("manual_timeouts")
def test_a_timeout_cancels_a_task(client, new_queue, work):
    queue, cancelled = new_queue(backoff={"initial": 0.01}), []

    async def handler(package):
        if package.checkpoint:
            return package.attempt
        await package.save_checkpoint(b"x")
        time_out(package)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(package.cancelled)

    work(queue, handler, timeout=HOUR)
    package = client.submit(queue).wait(SOON)
    assert (package.result(), package.last_failure.code, cancelled) == (2, "timeout", [True])


@pytest.mark.usefixtures("manual_timeouts")
def test_a_hung_thread_does_not_hold_other_packages(client, new_queue, work):
    queue, release = new_queue(max_attempts=1), threading.Event()
    hung, other = client.submit(queue), client.submit(queue)
    work(queue, lambda package: (package.id == hung.id and time_out(package)) or release.wait(SOON), timeout=HOUR)
    assert hung.wait(SOON).last_failure.code == "timeout"
    until(lambda: other.get().state == "READY", "the release")
    release.set()
    assert other.result(SOON) is True


def test_a_worker_with_an_async_handler_exits_when_its_queue_ends(node, client, queue):
    client.submit_many(NewPackage(queue, number) for number in range(3000))
    client.seal_queue(queue)
    worker, seen = wharf.Worker(node.addr), []
    worker.handler(queue)(as_async(lambda package: seen.append(package.json())))
    worker.run()
    assert sorted(seen) == list(range(3000))
    assert client.get_queue(queue).stats.completed == 3000
    assert client.list_workers(queue) == []


@both_kinds
def test_cancelling_run_async_stops_the_worker(node, client, queue, wrap):
    worker = wharf.Worker(node.addr)
    worker.handler(queue)(wrap(lambda _: "ok"))

    async def main():
        running = asyncio.create_task(worker.run_async())
        assert await wharf.AsyncClient(node.addr).call(queue) == "ok"
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running

    asyncio.run(main())
    assert client.list_workers(queue) == []


def test_one_long_package_does_not_stop_prefetch_for_the_other_slots(client, queue, work):
    def credit():
        return client.list_workers(queue)[0].max_in_flight

    work(queue, lambda package: package.kind == "long" and package.wait_cancelled(), concurrency=4)
    client.submit(queue, kind="long")
    client.submit_many(NewPackage(queue) for _ in range(2000))
    until(lambda: client.get_queue(queue).stats.completed == 2000)
    client.call(queue, delay=1)  # Only the long package runs during the delay.
    assert credit() > 4


@pytest.mark.parametrize(("running", "credit"), [(1, 500), (3, 500), (4, 5)])
def test_long_packages_lower_the_credit_only_if_they_hold_every_slot(running, credit):
    settings, nodes = wharf.Worker(concurrency=4)._settings, Mock(other_leads=lambda _: False)
    session = Session(0, {"q": []}, settings, nodes, Mock(), Mock(), False)
    session._stream, session.attached, session._credit.value = Mock(), True, 500
    for fence in range(running):
        session.leases.add(Lease("q", "id", fence, HOUR, HOUR))
    session.tick(1)
    session._credit.adjust()
    assert session._credit.value == credit


def test_a_drain_is_not_logged_as_a_disconnection(node, client, queue, caplog):
    caplog.set_level(logging.INFO, "wharf")
    worker = wharf.Worker(node.addr)
    worker.handler(queue)(lambda _: "ok")
    with worker.background():
        assert client.call(queue) == "ok"
    assert "connected" in caplog.text
    assert "disconnected" not in caplog.text


@pytest.mark.usefixtures("clock")
def test_a_submit_fails_if_its_dead_letter_is_leased_for_the_whole_timeout(client, new_queue, work):
    letters = new_queue(lease=HOUR)
    queue = new_queue(dead_letter_queue=letters, max_attempts=1)
    work(queue, lambda package: package.id != "job" or 1 / 0)
    client.submit(queue, id="job")
    request = proto.LeasePackagesRequest(queues=[letters], session=letters, worker="w", max=1)
    until(lambda: client.rpc(request, proto.LeasePackagesResponse).deliveries)
    with pytest.raises(wharf.Aborted) as caught:
        client.submit(queue, id="job", timeout=SOON)
    error = caught.value
    assert (error.reason, error.retry_after, error.outcome_unknown) == ("DEAD_LETTER_LEASED", 1, False)
    later = [NewPackage(letters, bytes(300_000)) for _ in range(40)]  # They are more than one window of batches.
    with pytest.raises(wharf.BatchError) as rejected:
        client.submit_many([NewPackage(queue, id="job"), *later], timeout=SOON)
    assert [each.reason for each in rejected.value.results if isinstance(each, wharf.Error)] == ["DEAD_LETTER_LEASED"]


def test_errors_that_stop_the_worker(node):
    for queue, error in [("missing", wharf.QueueNotFound), ("not a name", wharf.BadField)]:
        worker = wharf.Worker(node.addr, connect_timeout=0)
        with pytest.raises(wharf.UsageError, match="no handlers"):
            worker.run()
        worker.handler(queue)(print)
        with pytest.raises(error):
            worker.run()


def test_refused_completions_are_logged_once_and_retried() -> None:
    leases = Leases(link := Mock())
    lease = leases.by_fence[1] = Lease("jobs", "stuck", 1, interval=60, extend_at=60)
    leases.settle(lease, DONE, 0, b"")
    for now in range(3):
        leases.conclude(lease, DONE, errors._create("RESOURCE_EXHAUSTED", "DISK_FULL", "refused"), now)
    assert [request.done.completions[0].id for request in leases.requests(3, Mock())] == ["stuck"]
    [warning] = [call.args[1] for call in link.log.call_args_list]
    assert "jobs/stuck was refused; retrying" in warning
    assert "DISK_FULL" in warning
