import math
import os
import signal
import threading
from contextlib import contextmanager
from unittest.mock import Mock

import pytest

import wharf
from support import SOON, until
from wharf import _frames, proto
from wharf._connection.session import Settings
from wharf._worker.handlers import Batching, Handlers
from wharf._worker.runtime import Runtime, Shutdown
from wharf.testing import run_batch_handler

HOUR = 3600


def submit(client, queue, ids, **options):
    return client.submit_many(wharf.NewPackage(queue, id=id, **options) for id in ids)


@pytest.mark.parametrize("is_async", [False, True])
def test_each_package_gets_its_own_outcome(node, client, new_queue, is_async):
    queue, worker, sizes = new_queue(max_attempts=1), wharf.Worker(node.addr), []
    outcomes = {"a": 1, "b": ValueError("odd"), "c": object(), "d": "last"}

    @contextmanager
    def measure(packages):
        sizes.append(len(packages))
        yield

    def handle(packages):
        packages.reverse()
        return [outcomes[package.id] for package in packages]

    async def handle_async(packages):
        return handle(packages)

    worker.batch_handler(queue, size=3, wait=HOUR, middleware=[measure])(handle_async if is_async else handle)
    a, b, c, d = submit(client, queue, outcomes)
    client.seal_queue(queue)
    worker.run()
    assert (sizes, a.result(), d.result()) == ([3, 1], 1, "last")
    assert [each.get().last_failure.code for each in (b, c)] == ["ValueError", "RESULT_NOT_SERIALIZABLE"]


def test_retries_after_an_outage_are_batched(node, client, new_queue):
    queue, worker, attempts = new_queue(), wharf.Worker(node.addr), []

    @worker.batch_handler(queue, size=8, wait=HOUR)
    def handle(packages):
        attempts.append([package.attempt for package in packages])
        if len(attempts) == 1:
            client.pause_queue(queue)
            raise wharf.RetryAfter(0)

    handles = submit(client, queue, "abcdefgh")
    with worker.background():
        until(lambda: attempts and client.get_queue(queue).stats.ready == 8)
        client.resume_queue(queue)
        handles[-1].wait(SOON)
    assert attempts == [[1] * 8, [2] * 8]


POOL = """
    import os, wharf

    worker = wharf.Worker(pool=os.environ["POOL"])

    @worker.batch_handler(os.environ["QUEUE"], size=3, wait=3600)
    def handle(packages):
        if any(package.id == "poison" for package in packages):
            os._exit(7)
        for package in packages:
            if package.id == "waits":
                print("waiting")
                package.wait_cancelled()
            if package.id == "limited":
                raise wharf.PauseGroup(3600)
        return [package.attempt for package in packages]

    if __name__ == "__main__":
        worker.run()
"""


def test_a_process_pool_isolates_a_crash_and_passes_on_cancellations_and_pauses(node, client, new_queue, program):
    queue = new_queue(max_attempts=1, group_concurrency=0)
    worker = program(POOL, node.addr, QUEUE=queue, POOL="process")
    poison, a, b, waits, c, d = submit(client, queue, ["poison", "a", "b", "waits", "c", "d"])
    assert poison.wait(SOON).last_failure.code == "exit:7"
    worker.expect("waiting")
    waits.cancel()
    assert [each.result(SOON) for each in (a, b, c, d)] == [1] * 4
    submit(client, queue, ["limited", "e", "f"], group="acme")
    until(lambda: [(each.key, each.ready) for each in client.list_groups(queue, paused=True)] == [("acme", 3)])


@pytest.mark.full
def test_a_package_that_crashes_the_worker_dies_alone(node, client, new_queue, program):
    queue = new_queue(max_attempts=1)
    handles = submit(client, queue, ["a", "poison", "b"])
    client.seal_queue(queue)
    until(lambda: program(POOL, node.addr, QUEUE=queue, POOL="thread").wait() == 0, timeout=3 * SOON)
    assert [each.get().state for each in handles] == ["COMPLETED", "DEAD", "COMPLETED"]


@pytest.mark.full
def test_a_timeout_fails_only_the_package_that_hangs(node, client, new_queue):
    queue, worker = new_queue(max_attempts=1, lease=8), wharf.Worker(node.addr)

    @worker.batch_handler(queue, size=2, wait=HOUR, timeout=5)
    def handle(packages):
        if packages[0].id == "hangs":
            packages[0].wait_cancelled()

    hangs, other = submit(client, queue, ["hangs", "other"])
    with worker.background():
        assert (hangs.wait(SOON).last_failure.code, other.wait(SOON).state) == ("timeout", "COMPLETED")


def test_a_large_batch_fills_beside_a_plain_handler_in_one_slot(node, client, queue):
    worker, threads = wharf.Worker(node.addr), set()
    worker.handler(queue, kind="one")(lambda _: threads.add(threading.get_ident()))

    @worker.batch_handler(queue, kind="many", size=20, wait=HOUR)
    def handle(packages):
        threads.add(threading.get_ident())
        return [len(packages)] * len(packages)

    with worker.background():
        handles = submit(client, queue, map(str, range(20)), kind="many", payload=bytes(1_000_000))
        assert handles[-1].result(SOON) == 20
        client.call(queue, kind="one")
        assert sorted(each.concurrency for each in client.list_workers(queue)) == [1, 20]
    assert len(threads) == 1


def test_invalid_registrations_are_refused():
    worker = wharf.Worker(middleware=[print])
    worker.handler("plain")(print)
    for queue, options, message in [
        ("q", {"size": 1001}, "use 1 to 1,000"),
        ("q", {"wait": -1}, "0 or more"),
        ("q", {}, "its own middleware"),
        ("plain", {"kind": "a", "middleware": []}, "give each a kind"),
    ]:
        with pytest.raises(wharf.UsageError, match=message):
            worker.batch_handler(queue, **options)(print)


def test_a_batch_runs_without_a_server():
    error = ValueError()
    first, second = run_batch_handler(lambda packages: [packages[0].json() * 2, error], [21, 0])
    assert (first.result, second) == (42, error)
    with pytest.raises(Exception, match="a list of 2, not 1 items"):
        run_batch_handler(lambda _: [1], [1, 2])
    for use in (lambda p: p.step("s", int), lambda p: p.snooze(1), lambda p: p.save_checkpoint(1)):
        with pytest.raises(wharf.PermanentFailure, match="cannot use steps"):
            run_batch_handler(lambda packages, use=use: use(packages[0]), [1])


HOLD_GIL = """
    import ctypes, os, wharf

    worker = wharf.Worker()

    @worker.batch_handler(os.environ["QUEUE"], size=10, wait=0)
    def handle(packages):
        print("started", [package.id for package in packages], flush=True)
        if packages[0].id == "slow":  # PyDLL keeps the GIL, and a FIFO opens only once it has a writer.
            ctypes.PyDLL(None).open(os.environ["GATE"].encode(), os.O_RDONLY)

    worker.run()
"""


def test_packages_behind_a_batch_that_holds_the_gil_move_to_an_idle_worker(node, client, new_queue, program, tmp_path):
    queue, idle = new_queue(), wharf.Worker(node.addr)
    os.mkfifo(gate := tmp_path / "gate")
    slow, blocked = client.submit(queue, id="slow"), program(HOLD_GIL, node.addr, QUEUE=queue, GATE=str(gate))
    blocked.expect("started")
    behind = submit(client, queue, "abc")
    until(lambda: all(each.get().state == "LEASED" for each in behind))
    idle.batch_handler(queue, wait=0)(lambda packages: ["idle"] * len(packages))
    with idle.background():
        assert [each.result(SOON) for each in behind] == ["idle"] * 3
    gate.write_bytes(b"")
    slow.result(SOON)
    client.submit(queue, id="later").result(SOON)
    blocked.expect("later")
    assert blocked.output.count("started") == 2


CRASH = """
    import os, signal, wharf

    worker = wharf.Worker()
    worker.batch_handler(os.environ["QUEUE"], size=100, wait=3600)(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    worker.run()
"""


@pytest.mark.full
def test_the_batch_of_a_killed_worker_runs_again_in_tenths(node, client, new_queue, program):
    queue, worker, batches = new_queue(max_attempts=1), wharf.Worker(node.addr), []
    worker.batch_handler(queue, size=100, wait=HOUR)(lambda packages: batches.append([each.id for each in packages]))
    ids = [f"{number:03}" for number in range(100)]
    submit(client, queue, ids)
    client.seal_queue(queue)
    assert program(CRASH, node.addr, QUEUE=queue).wait() == -signal.SIGKILL
    worker.run()
    assert batches == [ids[first : first + 10] for first in range(0, 100, 10)]


def offline_runtime(concurrency, groups):
    """Batches of 3, a delivery for each group, and a function that passes a frame and returns those sent since."""
    handlers, sent = Handlers(), []
    handlers.add("q", None, print, None, batching=Batching(3, HOUR, None))
    runtime = Runtime(handlers, Settings("w", {}, concurrency, None, None, 300, None, True), Shutdown(), math.inf)
    runtime._channel = Mock(sendall=sent.append)

    def exchange(kind, fence=0, count=0, value=0, body=b""):
        runtime._handle([(kind, fence, count, value, body)])
        frames = _frames.Reader(Mock(recv=Mock(side_effect=[b"".join(sent), b""]))).read()
        sent.clear()
        return [frame[:2] for frame in frames if frame[0] != _frames.ALIVE]

    deliveries = [{"package": {"queue": "q", "group_key": key}, "fence": n} for n, key in enumerate(groups, 1)]
    exchange(_frames.DELIVER, body=proto.WorkResponse(deliver={"deliveries": deliveries}).SerializeToString())
    return runtime, exchange


def test_a_recall_spares_the_batches_that_have_a_free_slot():
    _, exchange = offline_runtime(2, "a" * 7)
    assert exchange(_frames.RECALL, count=7) == [(_frames.RELEASE, 7)]
    assert exchange(_frames.TICK) == [(_frames.STARTED, 6)]


@pytest.mark.parametrize(("revision", "then"), [(9, _frames.RELEASE), (0, _frames.PAUSE)])
def test_a_batch_pauses_each_group_once_unless_that_is_refused(revision, then):
    runtime, exchange = offline_runtime(1, "aba")
    exchange(_frames.TICK, value=math.inf)
    runtime.finish(runtime.take(wait=False), (_frames.PAUSE, 0, b""))
    assert exchange(_frames.TICK) == [(_frames.STARTED, 3), (_frames.PAUSE, 1), (_frames.PAUSE, 2)]
    assert exchange(_frames.PAUSED, 1, value=revision) == [(then, 3)]
