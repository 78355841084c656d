"""Middleware around submits and handlers, and the isolation of one attempt from the next."""

import asyncio
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar

import pytest

import wharf
from support import SOON
from wharf import NewPackage

trail = ContextVar("trail", default="")


def tag(packages):
    for package in packages:
        package.options["labels"]["tenant"] = "7"
    return nullcontext()


def test_middleware_changes_the_packages_of_every_kind_of_submit(node, queue, stack):
    client = stack.enter_context(wharf.Client(node.addr, middleware=[tag]))
    row, worker = NewPackage(queue, labels={"own": "1"}), wharf.Worker(node.addr)
    worker.handler(queue)(lambda _: None)
    with worker.background():
        client.submit(queue)
        client.call(queue)
        client.publish("subject", queues=[queue])
        client.submit_many([row])
        client.submit_many([row], atomic=True)
        client.open_batch(queue).seal()
        asyncio.run(wharf.AsyncClient(node.addr, middleware=[tag]).submit(queue))
    assert [package.labels["tenant"] for package in client.list_packages(queue)] == ["7"] * 7
    assert row.options == {"labels": {"own": "1"}}


def test_middleware_sees_a_failed_submit_and_cannot_hide_it(node):
    seen = []

    @contextmanager
    def record(_):
        try:
            yield
        except wharf.Error as error:
            seen.append(error)

    with wharf.Client(node.addr, middleware=[record]) as client, pytest.raises(wharf.QueueNotFound) as caught:
        client.submit("missing")
    assert seen == [caught.value]


def outer(_):
    trail.set(trail.get() + "outer ")
    return suppress(KeyError)


@contextmanager
def inner(_):
    trail.set(trail.get() + "inner")
    try:
        yield
    except ValueError as error:
        raise wharf.PermanentFailure(code="REPLACED") from error


def blocking(package):
    if error := {"suppressed": KeyError, "replaced": ValueError}.get(package.id):
        raise error
    return trail.get()


async def coroutine(package):
    return blocking(package)


@pytest.mark.parametrize("pool", ["thread", pytest.param("process", marks=pytest.mark.full)])
@pytest.mark.parametrize("handler", [blocking, coroutine])
def test_middleware_runs_with_the_handler_in_a_fresh_context(node, client, queue, pool, handler):
    worker = wharf.Worker(node.addr, pool=pool, middleware=[outer, inner])
    worker.handler(queue)(handler)
    handles = client.submit_many([NewPackage(queue)] * 3)
    with worker.background():
        assert [handle.result(SOON) for handle in handles] == ["outer inner"] * 3
        assert client.call(queue, id="suppressed") is None
        assert client.submit(queue, id="replaced").wait(SOON).last_failure.code == "REPLACED"


def test_async_middleware_needs_an_async_handler(node, client, new_queue):
    @asynccontextmanager
    async def awaiting(_):
        trail.set(await asyncio.sleep(0, "awaited"))
        yield

    queue, worker = new_queue(max_attempts=1), wharf.Worker(node.addr, middleware=[awaiting])
    worker.handler(queue)(coroutine)
    worker.handler(queue, kind="blocking")(blocking)
    with worker.background():
        assert client.call(queue) == "awaited"
        with pytest.raises(wharf.PackageFailed, match="synchronous context manager"):
            client.call(queue, kind="blocking")
