"""Schedules, groups, rate limits, unique keys, dependencies, batches, attribute TTLs and failure groups."""

import asyncio
import itertools
from datetime import timedelta
from queue import SimpleQueue

import pytest

import wharf
from support import SOON, until
from wharf import NewPackage


def test_schedules(client, queue):
    definition = {"cron": "0 9 29 2 *", "kind": "report", "group": "g"}
    created = client.create_schedule(queue, queue, {"n": 1}, **definition)
    assert (created.queue, created.kind, created.payload, created.overlap) == (queue, "report", b'{"n":1}', "SKIP")
    assert [(time.month, time.day, time.hour) for time in created.next_times] == [(2, 29, 9)] * 3
    assert client.list_schedules(queue) == [client.create_schedule(queue, queue, {"n": 1}, **definition)] == [created]

    assert client.pause_schedule(queue).paused
    package = client.trigger_schedule(queue).get()
    assert (package.json(), package.group, client.get_schedule(queue).last_id) == ({"n": 1}, "g", package.id)
    assert not client.resume_schedule(queue).paused

    with pytest.raises(wharf.ScheduleExists):
        client.create_schedule(queue, queue, every=86400)
    replaced = client.create_schedule(queue, queue, every=86400, overlap="allow", replace=True)
    assert (replaced.cron, replaced.every, replaced.overlap) == (None, timedelta(days=1), "ALLOW")
    tokyo = client.create_schedule(queue, queue, cron="0 9 * * *", tz="Asia/Tokyo", replace=True)
    assert (tokyo.tz, tokyo.next_times[0].hour) == ("Asia/Tokyo", 0)
    with pytest.raises(wharf.QueueScheduled):
        client.delete_queue(queue, force=True)
    client.delete_schedule(queue)
    with pytest.raises(wharf.ScheduleNotFound):
        client.get_schedule(queue)


def test_groups_and_rate_limits(client, new_queue):
    queue = new_queue(rate_limit="100/s", group_rate_limit="500/1.5h", dead_blocks_group=True)
    client.submit_many(NewPackage(queue, group=group) for group in "aab")
    found = client.get_queue(queue)
    assert (found.stats.groups, found.stats.throttled, found.settings["dead_blocks_group"]) == (2, False, True)
    limits = [found.settings["rate_limit"], found.settings["group_rate_limit"]]
    assert [(limit["count"], limit["period"].total_seconds()) for limit in limits] == [(100, 1), (500, 5400)]

    limit = {"count": 5, "period": timedelta(minutes=1), "burst": 3}
    settings = client.update_queue(queue, rate_limit=limit, group_rate_limit=None, group_concurrency=0).settings
    assert (settings["rate_limit"], settings["group_rate_limit"], settings["group_concurrency"]) == (limit, None, 0)


def test_invalid_arguments(client, queue):
    for rate in ("100", "100/fortnight", "1.5/s", 100):
        with pytest.raises(wharf.UsageError, match="invalid rate_limit"):
            client.update_queue(queue, rate_limit=rate)
    with pytest.raises(wharf.UsageError, match="invalid after"):
        client.submit(queue, after=[7])
    with pytest.raises(wharf.UsageError, match="needs debounce"):
        client.submit(queue, unique_key="k", debounce_max_wait=1)
    with pytest.raises(wharf.UsageError, match="either cron or every"):
        client.create_schedule(queue, queue)


def test_every_submit_path_returns_the_holder_of_a_unique_key(client, queue):
    holder = client.submit(queue, unique_key="k")
    handles = [
        client.submit(queue, unique_key="k"),
        *client.submit_many([NewPackage(queue, unique_key="k")]),
        *client.submit_many([NewPackage(queue, unique_key="k")], atomic=True),
        *client.publish(f"{queue}.x", queues=[queue], unique_key="k"),
    ]
    assert [(handle.id, handle.duplicate) for handle in handles] == [(holder.id, True)] * 4
    assert holder.get().unique_key == "k"


def test_a_call_cancels_only_the_package_that_it_created(client, queue, monkeypatch):
    monkeypatch.setattr("wharf._api.packages.CANCEL_SECONDS", SOON)
    # The submit has the whole timeout, and leaves none for the wait.
    monkeypatch.setattr("wharf._api.packages.monotonic", itertools.count(step=SOON).__next__)
    holder = client.submit(queue, unique_key="held")
    for key, state in (("held", "READY"), ("free", "CANCELLED")):
        with pytest.raises(wharf.DeadlineExceeded) as caught:
            client.call(queue, unique_key=key, id=key, timeout=SOON)
        assert caught.value.metadata["id"] == (holder.id if key == "held" else key)
        assert client.get(queue, caught.value.metadata["id"]).state == state


def test_debounce_replaces_the_waiting_package(client, queue):
    first = client.submit(queue, 1, unique_key="k", debounce=3600)
    second = client.submit(queue, 2, unique_key="k", debounce=3600, debounce_max_wait=timedelta(hours=2))
    with pytest.raises(wharf.PackageCancelled):
        first.result(SOON)
    assert (second.get().state, second.get().json()) == ("SCHEDULED", 2)


def test_inputs_reach_a_handler_in_the_process_pool(node, client, queue, new_queue, program):
    other = new_queue()
    source = """
        import os, wharf

        worker = wharf.Worker(pool="process")

        @worker.handler(os.environ["OTHER"])
        @worker.handler(os.environ["QUEUE"])
        def handle(package):
            if not package.inputs:
                return {"json": [1], "text": "é", "bytes": b"\\xff"}[package.id]
            first, second, third = package.inputs
            return [first.json(), second.text(), third.result().hex(), package.group, package.unique_key]

        if __name__ == "__main__":
            worker.run()
    """
    after = [client.submit(other, id="json"), client.submit(queue, id="text").id, (other, "bytes")]
    client.submit(other, id="bytes")
    joined = client.submit(queue, after=after, group="g", unique_key="k")
    with pytest.raises(wharf.InputUnavailable, match="not been completed"):
        joined.get().inputs[0].result()
    program(source, node.addr, QUEUE=queue, OTHER=other)
    assert joined.result(SOON) == [[1], "é", "ff", "g", "k"]


@pytest.mark.parametrize(("options", "expected"), [({}, ("SEALED", 1)), ({"allow_dead": True}, ("FINISHED", 0))])
def test_a_callback_waits_for_a_dead_member(node, client, new_queue, options, expected):
    queue, worker = new_queue(max_attempts=1), wharf.Worker(node.addr)
    worker.handler(queue)(lambda _: 1 / 0)
    with client.open_batch(new_queue(), **options) as batch:
        member = batch.submit(queue)
    with worker.background():
        member.wait(SOON)
    assert (batch.get().status, batch.get().awaited_dead) == expected
    client.purge(queue)
    until(lambda: batch.get().status == "FINISHED")


def test_a_duplicate_has_the_state_of_the_earlier_job(node, client, queue):
    task = wharf.App(node.addr).task(queue=queue)(lambda: None).options(id="a")
    call, first = task.package(), task.delay()
    assert (first.state, task.delay().state) == (None, "READY")
    first.cancel()
    repeats = [
        client.submit(queue, call.payload, **call.options),
        *client.submit_many([call]),
        *client.submit_many([call], atomic=True),
        asyncio.run(task.delay_async()),
    ]
    assert [each.state for each in repeats] == [wharf.State.CANCELLED] * 4


def test_a_batch_counts_its_members_and_their_children(node, client, queue):
    worker, callbacks = wharf.Worker(node.addr), SimpleQueue()

    @worker.handler(queue, kind="callback")
    def callback(package):
        callbacks.put((package.json(), package.batch_counts))

    @worker.handler(queue)
    def member(package):
        if package.id == "bad":
            raise wharf.PermanentFailure("bad")
        if package.id == "parent":
            package.add_child(queue)
            package.add_child(queue, id="detached", detached=True)
        return [package.batch, package.batch_counts]

    with client.open_batch(queue, {"n": 1}, kind="callback", allow_dead=True) as batch:
        parent = batch.submit(queue, id="parent")
        batch.submit_many([NewPackage(queue, id="bad")])
    with pytest.raises(wharf.BatchSealed):
        batch.submit(queue)
    with worker.background():
        counts = wharf.BatchCounts(batch.name, total=3, completed=2, dead=1, cancelled=0, expired=0)
        assert callbacks.get(timeout=SOON) == ({"n": 1}, counts)
        assert parent.result(SOON) == [batch.name, None]
        assert client.wait(queue, "detached", timeout=SOON).batch == ""
        assert client.call(queue, unique_key="k") == ["", None]
    assert client.get(queue, batch.get().callback_id).batch_counts == counts


def test_a_batch_stays_open_after_an_exception(client, queue):
    with pytest.raises(ZeroDivisionError), client.open_batch(queue, name=queue) as batch:
        batch.submit(queue)
        batch.submit(queue, 1 / 0)
    assert [(found.status, found.pending) for found in client.list_batches(queue)] == [("OPEN", 1)]
    assert client.open_batch(queue, name=queue) == batch
    with pytest.raises(wharf.BatchExists):
        client.open_batch(queue, "another callback", name=queue)
    client.delete_batch(queue)
    with pytest.raises(wharf.BatchNotFound):
        batch.seal()


def test_batches_with_asyncio(node, queue):
    async def use():
        async with wharf.AsyncClient(node.addr) as client:
            with pytest.raises(asyncio.CancelledError):
                async with await client.open_batch(queue) as abandoned:
                    raise asyncio.CancelledError
            async with await client.open_batch(queue) as batch:
                members = [await batch.submit(queue), *await batch.submit_many([NewPackage(queue)])]
            for member in members:
                await member.cancel()
            return [(found.status, found.cancelled) for found in (await abandoned.get(), await batch.get())]

    assert asyncio.run(use()) == [("OPEN", 0), ("FINISHED", 2)]


def test_an_attribute_has_a_ttl(client, queue):
    assert client.set_attribute(queue, "holder", ttl=0.05).ttl == timedelta(milliseconds=50)


def test_failure_groups(node, client, queue):
    worker = wharf.Worker(node.addr)

    @worker.handler(queue)
    def fail(package):
        raise wharf.PermanentFailure(package.text())

    handles = client.submit_many(NewPackage(queue, text, unique_key=text) for text in ("no user 1", "no user 2", "odd"))
    with worker.background():
        assert [handle.wait(SOON).state for handle in handles] == ["DEAD"] * 3
    users, odd = client.list_failures(queue)
    assert (users.pattern, users.count, odd.ids) == ("PermanentFailure: no user #", 2, [handles[2].id])
    client.submit(queue, unique_key="odd")
    with pytest.raises(wharf.UniqueKeyHeld):
        client.retry(queue, handles[2].id)
    assert client.purge_failures(queue, dry_run=True) == 3
    assert client.retry_failures(queue, users.pattern) == 2
    assert client.purge_failures(queue, odd.pattern) == 1
    assert client.list_failures(queue) == []


def test_keep_dead_and_park_backlog_are_set_and_cleared(client, new_queue):
    queue = new_queue(keep_dead=3600, park_backlog=True)
    settings = client.get_queue(queue).settings
    assert (settings["keep_dead"], settings["park_backlog"]) == (timedelta(hours=1), True)
    settings = client.update_queue(queue, keep_dead=None, park_backlog=False).settings
    assert (settings["keep_dead"], settings["park_backlog"]) == (None, False)
