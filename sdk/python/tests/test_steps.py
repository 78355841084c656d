"""Durable steps, signals and progress reports on a real cluster."""

import asyncio
import hashlib
from contextlib import contextmanager, suppress
from unittest.mock import Mock

import pytest

import wharf
from support import SOON, until

POOLS = ["thread", pytest.param("process", marks=pytest.mark.full)]


@pytest.fixture
def serve(node, stack):
    def start(handlers, addr=node.addr, **options):
        worker = wharf.Worker(addr, **options)
        for queue, handler in handlers.items():
            worker.handler(queue)(handler)
        stack.enter_context(worker.background())

    return start


def order(package):
    charge = package.step("charge", lambda: package.redeliveries)
    package.sleep("cooling-off", 0.01)
    if package.redeliveries == 1:
        package.progress(0.5, "waiting")
    approval = package.wait_signal("approved", timeout=86400)
    return package.call("label", package.text(), [charge, approval]), package.attempt, package.redeliveries


async def order_async(package):
    charge = await package.step("charge", asyncio.to_thread, lambda: package.redeliveries)
    await package.sleep("cooling-off", 0.01)
    if package.redeliveries == 1:
        package.progress(0.5, "waiting")
    approval = await package.wait_signal("approved", timeout=86400)
    return await package.call("label", package.text(), [charge, approval]), package.attempt, package.redeliveries


def echo(package):
    return package.json()


@pytest.mark.parametrize("pool", ["thread", "process"])
@pytest.mark.parametrize("handler", [order, order_async])
def test_an_order_with_one_slot_and_one_attempt(client, new_queue, serve, handler, pool):
    orders, labels = new_queue(max_attempts=1), new_queue()
    serve({orders: handler, labels: echo}, pool=pool)
    job = client.submit(orders, labels)
    until(lambda: len(job.steps()) == 3)
    assert [(step.name, step.type, step.status, step.value()) for step in job.steps()] == [
        ("charge", "RUN", "COMPLETED", 0),
        ("cooling-off", "SLEEP", "COMPLETED", None),
        ("approved", "WAIT", "PENDING", None),
    ]
    package, stats = job.get(), client.get_queue(orders).stats
    assert (package.state, package.suspended, package.progress.message) == ("SCHEDULED", True, "waiting")
    assert (stats.suspended, stats.leased) == (1, 0)
    job.signal("approved", "yes")
    assert job.result(SOON) == [[0, "yes"], 1, 3]


def test_an_early_signal_is_kept_and_written_once(node, queue, serve):
    async def main():
        async with wharf.AsyncClient(node.addr) as client:
            job = await client.submit(queue)
            for _ in range(2):
                await job.signal("go", {"n": 1})
            with pytest.raises(wharf.StepConflict):
                await job.signal("go", {"n": 2})
            assert [step.value() for step in await job.steps()] == [{"n": 1}]
            serve({queue: lambda package: (package.wait_signal("go"), package.redeliveries)})
            assert await job.result(SOON) == [{"n": 1}, 0]

    asyncio.run(main())


def test_a_retry_resumes_at_the_failed_step_with_the_same_key(client, new_queue, serve):
    queue = new_queue(max_attempts=1, dead_letter_queue=new_queue())
    reserve, charge = Mock(return_value=1), Mock(side_effect=[OSError("down"), 2])
    serve({queue: lambda p: p.step("reserve", reserve) + p.step("charge", charge, p.idempotency_key("charge"))})
    job = client.submit(queue)
    created = round(job.wait(SOON).create_time.timestamp() * 1000)
    with client.watch(queue, states=["COMPLETED"]) as events:
        assert client.retry_packages(origin_queue=queue).count == 1
        assert client.wait(queue, events.next(SOON).package.id).result() == 3
    key = hashlib.sha256(f"{queue}/{job.id}@{created}\ncharge".encode()).hexdigest()[:32]
    assert (reserve.call_count, [call.args for call in charge.call_args_list]) == (1, [(key,)] * 2)


def test_a_compensated_step_never_runs_again(client, queue, serve):
    ship, refund = Mock(side_effect=[KeyError("address"), 1]), Mock(return_value=None)

    def handler(package):
        try:
            package.step("ship", ship)
        except KeyError:
            package.step("refund", refund)
            package.sleep("pause", 0)
            raise

    serve({queue: handler})
    package = client.submit(queue).wait(SOON)
    assert (package.state, package.attempts, package.last_failure.code) == ("DEAD", 1, "KeyError")
    assert (ship.call_count, refund.call_count) == (1, 1)


def test_a_timeout_can_be_handled_and_an_unhandled_one_retried(client, queue, serve):
    def handler(package):
        with suppress(wharf.SignalTimeout):
            return package.wait_signal("go", timeout=0)
        return "second", package.wait_signal("go", timeout=0.01, step="again")

    serve({queue: handler})
    job = client.submit(queue)
    assert (job.wait(SOON).last_failure.code, job.get().attempts) == ("SIGNAL_TIMEOUT", 1)
    job.signal("go", "late")
    client.retry(queue, job.id)
    assert job.result(SOON) == ["second", "late"]


def test_children(client, new_queue, serve):
    parents, children = new_queue(), new_queue(max_attempts=1)

    def parent(package):
        parts = [wharf.NewPackage(children, n, id=f"{package.id}-{n}") for n in (2, 0, 3)]
        results = package.call_all("part", parts, return_exceptions=package.json())
        return [each.id if isinstance(each, wharf.ChildFailed) else each for each in results]

    serve({parents: parent, children: lambda package: 6 // package.json()})
    assert client.call(parents, True, id="a") == [3, "a-0", 2]
    failure = client.submit(parents, False).wait(SOON).last_failure
    assert failure.code == "CHILD_FAILED"
    assert "ZeroDivisionError" in failure.message


def test_a_child_that_was_submitted_again_is_taken_from_its_dead_letter_queue(node, client, new_queue, serve):
    parents, dead = new_queue(max_attempts=1), new_queue()
    children = new_queue(dead_letter_queue=dead, max_attempts=1)
    serve({parents: lambda package: package.call("child", children), children: Mock(side_effect=[OSError, OSError, 3])})
    job = client.submit(parents)
    assert job.wait(SOON).state == "DEAD"
    node.run("purge", dead, "--all", "--yes")
    for state in ("DEAD", "COMPLETED"):
        client.retry_job(parents, job.id)
        assert job.wait(SOON).state == state
    assert client.redrive_queue(dead) == 0


@pytest.mark.parametrize("retention", [{}, {"keep_finished_count": 0, "dedup_window": 0}], ids=["kept", "gone"])
@pytest.mark.full
def test_a_child_that_was_submitted_again_is_found_by_its_id(node, client, new_queue, serve, retention):
    parents, dead, child = new_queue(max_attempts=1), new_queue(), Mock(side_effect=[OSError, KeyError, 3])
    children = new_queue(dead_letter_queue=dead, max_attempts=1, **retention)
    serve({parents: lambda package: package.call("child", children), children: child})
    job = client.submit(parents)
    job.wait(SOON)
    node.run("purge", dead, "--all", "--yes")
    client.retry_job(parents, job.id)
    job.wait(SOON)
    first, again = (call.args[0] for call in child.call_args_list)
    assert first.idempotency_key("step") == again.idempotency_key("step")
    assert dead in node.run("list", "--all-queues", "--id", again.id)
    assert client.wait(children, again.id, timeout=SOON).last_failure.code == "KeyError"
    client.retry_job(parents, job.id)
    assert (job.result(SOON), client.redrive_queue(dead)) == (3, 0)


def test_a_failed_clean_up_is_explained(node, client, new_queue, serve):
    def handler(package):
        try:
            package.sleep("long", 3600)
        except wharf.Cancelled:
            raise OSError("no refund") from None

    serve({(queue := new_queue(max_attempts=1)): handler})
    job = client.submit(queue)
    until(lambda: job.get().suspended)
    job.cancel(graceful=True)
    assert job.wait(SOON).state == "CANCELLED"
    assert "instead of finishing the clean-up" in node.run("explain", queue, job.id)


def test_a_child_has_a_code_and_a_timeout_and_is_cancelled_if_it_loses(client, new_queue, serve):
    parents, failing, unserved = new_queue(), new_queue(), new_queue()

    def parent(package):
        with pytest.raises(wharf.ChildFailed) as failed:
            package.call("fails", failing)
        with pytest.raises(wharf.ChildTimeout):
            package.call("late", unserved, id="late", timeout=0.01)
        package.first(lambda: package.call("loser", unserved, id="loser"), lambda: package.sleep("limit", 0))
        states = package.step("look", lambda: [client.get(unserved, id).state for id in ("late", "loser")])
        return failed.value.child_code, *states

    serve({parents: parent, failing: Mock(side_effect=wharf.PermanentFailure(code="SOLD_OUT"))})
    assert client.call(parents) == ["SOLD_OUT", "CANCELLED", "CANCELLED"]


def collect(package):
    items = package.json()
    index, item = package.first(lambda: package.receive("item", "add"), lambda: package.wait_signal("close"))
    return items if index else package.continue_as([*items, [item, package.idempotency_key("item")]])


@pytest.mark.parametrize("pool", POOLS)
def test_an_entity_takes_each_message_once(client, queue, serve, pool):
    jobs = [client.submit(queue, [], id="cart", message=wharf.NewMessage("add", n, key=str(n))) for n in (1, 1, 2)]
    assert [job.duplicate for job in jobs] == [False, True, True]
    serve({queue: collect}, pool=pool)
    until(lambda: jobs[0].get().suspended)
    jobs[0].send("add", 3)
    jobs[0].signal("close")
    items, keys = zip(*jobs[0].result(SOON), strict=True)
    assert (items, len(set(keys))) == ((1, 2, 3), 3)


def test_a_payload_that_the_queue_rejects_fails_continue_as(client, new_queue, serve):
    queue = new_queue(max_attempts=1)
    serve({queue: lambda package: package.continue_as(bytes(9 << 20))})
    assert "cannot be continued" in client.submit(queue).wait(SOON).last_failure.message


async def cancels_itself(package):
    async def cancel():
        async with wharf.AsyncClient(package.text()) as client:
            await client.cancel(package.queue, package.id, reason="not wanted", graceful=True, deadline=600)

    await package.step("charge", cancel)
    try:
        await package.step("ship", int)
    except wharf.Cancelled as error:
        await package.sleep("replay", 0)
        await package.step("refund", str, error.reason)
        raise


@pytest.mark.parametrize("pool", POOLS)
def test_a_graceful_cancellation_reaches_a_running_handler(node, client, queue, serve, pool, caplog):
    serve({queue: cancels_itself}, pool=pool)
    job = client.submit(queue, node.addr)
    assert job.wait(SOON).state == "CANCELLED"
    steps = {step.name: step for step in job.steps()}
    assert (steps["ship"].error_code, steps["refund"].value()) == ("CANCEL_REQUESTED", "not wanted")
    assert "failed" not in caplog.text


@pytest.mark.parametrize("dead_letters", [False, True])
def test_repair_after_a_step_has_spent_its_attempts(client, new_queue, serve, dead_letters):
    letters = new_queue() if dead_letters else None
    queue, keys, send = new_queue(dead_letter_queue=letters), [], Mock(side_effect=[OSError, OSError, None])

    def handler(package):
        package.step("kept", int)
        package.step("again", keys.append, [package.idempotency_key(name) for name in ("kept", "again")])
        package.retrying(max_attempts=2, backoff=3600).step("send", send)

    serve({queue: handler})
    job = client.submit(queue)
    until(lambda: job.get().suspended)
    assert job.end_sleep("send")
    assert (job.wait(SOON).last_failure.code, job.get().attempts, send.call_count) == ("OSError", 1, 2)
    (dead,) = client.list_packages(letters or queue)
    assert client.retry(dead.queue, dead.id, from_step="again").id == dead.id
    until(lambda: send.call_count == 3)
    assert [before == after for before, after in zip(*keys, strict=True)] == [True, False]


def test_an_error_that_cannot_be_logged_fails_only_its_package(client, new_queue, serve):
    class Recursive(Exception):
        def __getattr__(self, name):
            return self.missing

    def handler(package):
        raise Recursive

    serve({(queue := new_queue(max_attempts=1)): handler})
    assert [client.submit(queue).wait(SOON).last_failure.code for _ in range(2)] == ["Recursive"] * 2


def test_a_thousand_concurrent_steps(client, queue, serve):
    function = Mock(return_value=bytes(1100))

    async def handler(package):
        values = await asyncio.gather(*(package.step(f"s{n}", function) for n in range(1000)))
        await asyncio.gather(package.sleep("a", 0), package.sleep("b", 0))
        return sum(map(len, values)), package.redeliveries

    serve({queue: handler})
    assert (client.call(queue), function.call_count) == ([1_100_000, 1], 1000)


def test_middleware_can_snooze_and_sees_no_error_in_a_suspension(client, new_queue, serve, caplog):
    queue, ends = new_queue(max_attempts=1), []
    limited = Mock(side_effect=[BlockingIOError(), "ok"])

    @contextmanager
    def middleware(package):
        try:
            yield
            ends.append(package.suspended)
        except BlockingIOError:
            package.snooze(3600)

    serve({queue: lambda package: [package.step("a", limited), package.sleep("b", 0)]}, middleware=[middleware])
    job = client.submit(queue)
    until(lambda: job.get().suspended)
    assert client.run_now(queue=queue).count == 1
    assert (job.result(SOON), ends, "failed" in caplog.text) == (["ok", None], [True, False], False)


def report(package):
    for n in range(1001):
        package.progress(n / 2000, f"row {n}")
    if package.payload:
        raise wharf.PermanentFailure
    package.wait_cancelled(SOON)


@pytest.mark.parametrize("pool", POOLS)
def test_the_latest_progress_is_reported(client, queue, serve, pool):
    serve({queue: report}, pool=pool)
    assert client.submit(queue, "fail").wait(SOON).progress.message == "row 1000"
    job = client.submit(queue)
    until(lambda: (progress := job.get().progress) and progress.fraction == 0.5)
    assert job.get().state == "LEASED"
    job.cancel()


def test_a_lost_lease_starts_no_compensation(client, queue, serve):
    refund, errors = Mock(), []

    def handler(package):
        for name, function in (("a", lambda: client.cancel(queue, package.id).id), ("refund", refund)):
            try:
                package.step(name, function)
            except Exception as error:
                errors.append(type(error))

    serve({queue: handler})
    job = client.submit(queue)
    until(lambda: len(errors) == 2)
    assert (errors, refund.called, job.steps()) == ([wharf.LeaseLost] * 2, False, [])


def test_the_partial_result_of_a_step_that_was_cut_off_is_not_recorded(client, queue, serve):
    def work(package):
        package._set_cut_off(not package.redeliveries)  # As in an outage that the lease survives.
        return "partial" if package.cancelled else "whole"

    serve({queue: lambda package: package.step("work", work, package)})
    assert client.call(queue) == "whole"
