"""Results, failures, cancellation, draining and steps."""

import threading

import pytest
from adapter import SOON, until

import wharf


def test_each_package_runs_once(connect, node, producer, queue):
    worker, ids = connect(node).work(queue, concurrency=2), producer.submit_many(queue, 100)
    until(lambda: node.client.get_queue(queue).stats.completed == 100, "the completions")
    assert sorted(worker.ids("started")) == sorted(ids)


@pytest.mark.needs("results", "waits")
def test_a_wait_returns_when_the_result_is_stored(connect, node, producer, queue):
    producer.submit(queue, "a")
    waiting = producer.begin("wait", queue=queue, id="a")
    connect(node).work(queue, "first")
    assert waiting.result(SOON) == "COMPLETED"
    assert node.client.get(queue, "a").result() in ("first", b"first")


@pytest.mark.needs("retries")
def test_a_failure_is_retried_unless_it_is_permanent_or_the_last(connect, node, producer, queue):
    node.client.update_queue(queue, max_attempts=2, backoff={"initial": 0.01})
    connect(node).work(queue)
    cases = [
        ({"failures": 1}, "COMPLETED", 2),
        ({"failures": 2}, "DEAD", 2),
        ({"permanent": True}, "DEAD", 1),
    ]
    for id, (job, state, attempts) in enumerate(cases):
        producer.submit(queue, str(id), **job)
        package = node.client.wait(queue, str(id), timeout=SOON)
        assert (package.state, package.attempts) == (state, attempts), job
        assert state == "COMPLETED" or "failed on purpose" in package.last_failure.message


@pytest.mark.needs("results")
def test_a_result_that_is_too_large_ends_the_job_at_once(connect, node, queue):
    node.client.update_queue(queue, max_attempts=2, max_result=1000, backoff={"initial": 0.01})
    worker = connect(node).work(queue)
    sizes = {"for-the-queue": 2000, "for-the-stream": 500_000, "for-any-queue": 9 << 20}
    for id, size in sizes.items():
        package = node.client.submit(queue, {"result_bytes": size}, id=id).wait(SOON)
        assert (package.state, package.attempts, package.last_failure.code) == ("DEAD", 1, "RESULT_TOO_LARGE"), id
        assert "work was done" in package.last_failure.message
    assert worker.ids("started") == list(sizes)
    node.client.update_queue(queue, max_result=3000)
    node.client.retry(queue, "for-the-queue")
    assert node.client.wait(queue, "for-the-queue", timeout=SOON).state == "COMPLETED"


@pytest.mark.needs("results")
def test_a_parked_package_frees_its_slot_and_spends_no_attempt(connect, node, producer, queue):
    replies = node.client.create_queue(f"{queue}-replies").name
    node.client.submit(queue, {"result_bytes": 50_000}, id="a", reply_to=replies)
    node.client.submit(replies, bytes(2000))
    node.run("quota", "set", replies, "--ceiling", "1000")
    worker = connect(node).work(queue)
    until(lambda: node.client.get(queue, "a").state == "SCHEDULED", "the parking")
    producer.submit(queue, "b")
    assert node.client.wait(queue, "b", timeout=SOON).state == "COMPLETED"
    node.client.set_ceiling(replies, 1 << 20)
    package = node.client.wait(queue, "a", timeout=SOON)
    assert (package.state, package.attempts, worker.ids("started")) == ("COMPLETED", 1, ["a", "b", "a"])
    assert node.client.get(replies, "a").state == "READY"


@pytest.mark.needs("cancellation")
def test_a_cancellation_reaches_the_handler(connect, node, producer, queue, gate):
    worker = connect(node).work(queue)
    producer.submit(queue, "a", gate=gate)
    worker.expect("started", "a")
    node.client.cancel(queue, "a")
    worker.expect("cancelled", "a")
    producer.submit(queue, "b")
    assert [node.client.wait(queue, id, timeout=SOON).state for id in "ab"] == ["CANCELLED", "COMPLETED"]


@pytest.mark.parametrize("by", ["signal", "operator"])
def test_a_drain_finishes_the_running_package_and_takes_no_more(connect, node, producer, queue, gate, by):
    producer.submit(queue, "a", gate=gate)
    worker = connect(node).work(queue)
    worker.expect("started", "a")
    if by == "signal":
        producer.submit(queue, "b")
        until(lambda: node.client.get(queue, "b").state == "LEASED", "the prefetch")
        worker.terminate()
        until(lambda: node.client.get(queue, "b").state == "READY" or "retries" in worker.unsupported, "the release")
    else:
        assert node.client.drain_worker(node.client.list_workers(queue)[0].session).status == "DRAINING"
        producer.submit(queue, "b")
    gate.open()
    worker.ended.result(SOON)
    assert [(package.state, package.attempts) for package in node.client.list_packages(queue)] == [
        ("COMPLETED", 1),
        ("READY", 0),
    ]
    assert node.client.list_workers(queue) == []


def test_an_idle_worker_exits_when_it_is_drained(connect, node, link, queue):
    link.round_trip = 0.8  # The end of the stream then follows a silence.
    worker = connect(node, link.addr).work(queue)
    node.client.drain_worker(until(lambda: node.client.list_workers(queue), "the session")[0].session)
    worker.ended.result(SOON)


@pytest.mark.needs("end_of_work")
@pytest.mark.quick_for_some
def test_a_worker_runs_a_sealed_backlog_at_its_concurrency_and_exits(connect, node, queue, gate):
    held = node.client.submit_many(wharf.NewPackage(queue, {"gate": gate}) for _ in range(6))
    backlog = node.client.submit_many(wharf.NewPackage(queue, {}) for _ in range(2994))
    node.client.seal_queue(queue)
    worker = connect(node).work(queue, concurrency=5)
    until(lambda: len(worker.ids("started")) >= 5 and held[-1].get().state == "LEASED", "the prefetch")
    assert sorted(worker.ids("started")) == sorted(each.id for each in held[:5])
    gate.open()
    worker.ended.result(SOON)
    assert sorted(worker.ids("started")) == sorted(each.id for each in [*held, *backlog])
    assert (node.client.get_queue(queue).stats.completed, node.client.list_workers(queue)) == (3000, [])


@pytest.mark.needs("end_of_work")
@pytest.mark.quick_for_some
def test_a_worker_exits_when_its_queue_is_deleted(connect, node, queue):
    worker = connect(node).work(queue, "first")
    assert until(lambda: node.client.list_workers(queue), "the session")[0].worker == "first"
    node.client.delete_queue(queue)
    worker.ended.result(SOON)


@pytest.mark.needs("steps")
@pytest.mark.quick_for_some
def test_a_draining_worker_exits_once_its_package_is_suspended(connect, node, queue, relay):
    draining = threading.Event()
    addr = relay(lambda call: call.method == "RecordSteps" and draining.wait(SOON))
    job, worker = node.client.submit(queue, {"steps": True}), connect(node, addr).work(queue)
    worker.expect("step", job.id)
    worker.terminate()
    until(lambda: node.client.list_workers(queue)[0].status == "DRAINING", "the drain")
    draining.set()
    worker.ended.result(SOON)
    first, nap = job.steps()
    assert (first.status, nap.type, job.get().attempts, job.get().last_failure) == ("COMPLETED", "SLEEP", 0, None)
    assert "failed" not in worker.log() and "discarded" not in worker.log()


@pytest.mark.needs("steps")
def test_a_step_runs_once_across_waits_and_workers(connect, node, producer, queue):
    first = connect(node).work(queue)
    producer.submit(queue, "a", steps=True)
    until(lambda: "go" in [step.name for step in node.client.steps(queue, "a")], "the wait for the signal")
    first.terminate()
    first.ended.result(SOON)
    second = connect(node).work(queue)
    node.client.signal(queue, "a", "go", "now")
    package = node.client.wait(queue, "a", timeout=SOON)
    assert (package.state, package.attempts) == ("COMPLETED", 1)
    assert (first.ids("step"), second.ids("step"), second.ids("started")) == (["a"], [], ["a"])


@pytest.mark.needs("stall_detection")
@pytest.mark.quick_for_some
def test_the_prefetch_grows_for_fast_packages_and_shrinks_behind_a_slow_one(connect, node, queue, gate):
    def session():
        return until(lambda: node.client.list_workers(queue), "the session")[0]

    def run_backlog():
        completed = node.client.get_queue(queue).stats.completed + 2000
        node.client.submit_many(wharf.NewPackage(queue, {}) for _ in range(2000))
        return until(lambda: node.client.get_queue(queue).stats.completed == completed, "the completions")

    worker = connect(node).work(queue)
    assert session().max_in_flight == 2
    until(lambda: node.client.call(queue, {}) and session().max_in_flight > 8, "a larger credit without a backlog")
    # A stall looks like a slow package, after which the credit has to grow again.
    until(lambda: run_backlog() and session().max_in_flight > 30, "a larger credit with a backlog")
    fast = len(worker.ids("started"))
    slow = node.client.submit_many(wharf.NewPackage(queue, {"gate": gate}, priority=0) for _ in range(100))
    worker.expect("started", slow[0].id)
    # The aim is 2, but a change from 3 is too small to be worth a request.
    until(lambda: (now := session()).leased <= now.max_in_flight <= 3, "the release of the surplus")
    urgent = node.client.submit(queue, {}, priority=9)
    gate.open()
    urgent.wait(SOON)
    assert worker.ids("started")[fast:].index(urgent.id) <= 4


@pytest.mark.full  # It needs the speed of an optimized server.
def test_the_prefetch_covers_the_round_trip(connect, node, producer, link, queue):
    link.round_trip = 1
    producer.submit_many(queue, 600, seconds=0.02)
    connect(node, link.addr).work(queue)
    # 100 ms of work is 5 packages, and the round trip takes 50. A busy machine may double the time of a package.
    until(lambda: any(worker.max_in_flight >= 25 for worker in node.client.list_workers(queue)), "a larger credit")


@pytest.mark.needs("results")
@pytest.mark.full
@pytest.mark.usefixtures("default_grace")
def test_large_messages_cross_the_slowest_link_once(connect, node, link, queue):
    size = 750_000
    link.bytes_per_second = 125_000
    worker = connect(node, link.addr).work(queue)
    node.client.update_queue(queue, max_result=1 << 20)
    connect(node, link.addr).submit(queue, "a", padding="x" * size, result_bytes=size)
    package = node.client.wait(queue, "a", timeout=SOON)
    assert (package.state, package.attempts, worker.ids("started")) == ("COMPLETED", 1, ["a"])
    assert link.uploaded < 2.2 * size
