import pytest

import wharf
from support import SOON, until
from wharf.testing import run_handler


def limited():
    raise wharf.PauseGroup(3600)


async def in_async_step(package):
    await package.retrying(max_attempts=1).step("call", limited)


HANDLERS = [lambda _: limited(), lambda package: package.step("call", limited), in_async_step]


@pytest.mark.parametrize("handler", HANDLERS)
def test_a_handler_pauses_its_queue_and_records_nothing(node, client, new_queue, handler):
    assert run_handler(handler).paused == 3600
    queue, worker = new_queue(max_attempts=1), wharf.Worker(node.addr)
    worker.handler(queue)(handler)
    first, _ = client.submit(queue), client.submit(queue)
    with worker.background():
        until(lambda: (stats := client.get_queue(queue).stats).resume_time and stats.ready == 2)
    assert client.steps(queue, first.id) == []


def test_a_pause_in_a_task_is_not_subject_to_its_retry_filter(node, queue):
    app, runs = wharf.App(addr=node.addr), []

    @app.task(queue=queue, name="sync", max_attempts=1, retry_on=KeyError)
    def sync() -> int:
        runs.append(None)
        if len(runs) < 3:
            raise wharf.PauseGroup(0.01)
        return len(runs)

    with app.worker().background():
        assert sync.delay().result(SOON) == 3


def test_limits_and_pauses_are_managed(client, new_queue):
    queue = new_queue(kind_concurrency={"export": 2}, groups={"a": {"concurrency": 0}})
    assert client.update_group(queue, "a", rate_limit="5/s").limits["rate_limit"]["count"] == 5
    settings = client.get_queue(queue).settings
    assert (settings["kind_concurrency"], settings["groups"]["a"]["concurrency"]) == ({"export": 2}, 0)
    assert client.update_queue(queue, groups=settings["groups"]).settings == settings
    client.submit(queue, group="b")
    assert client.pause_group(queue, "b", 3600).resume_time
    assert client.get_queue(queue).stats.paused_groups == 1
    assert [(each.key, each.ready, each.paused) for each in client.list_groups(queue)] == [
        ("b", 1, True),
        ("a", 0, False),
    ]
    assert not client.resume_group(queue, "b").paused
    assert client.update_group(queue, "a", reset=True).limits is None
    assert not client.update_queue(queue, kind_concurrency=None).settings["kind_concurrency"]
