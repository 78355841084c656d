"""Quotas and references."""

from contextlib import ExitStack

import pytest

import wharf
from support import until
from wharf.testing import Cluster


def test_a_quota_refuses_submits(node: Cluster, client: wharf.Client, queue: str) -> None:
    node.run("quota", "set", queue, "--packages", "1")
    first = client.submit(queue)
    with pytest.raises(wharf.QuotaExceeded) as caught:
        client.submit(queue)
    assert (caught.value.metadata["quota"], caught.value.metadata["unit"]) == (queue, "packages")
    assert caught.value.retry_after
    with pytest.raises(wharf.BatchError) as batch:
        client.submit_many([wharf.NewPackage(queue)])
    assert isinstance(batch.value.errors[0], wharf.QuotaExceeded)

    [quota] = [quota for quota in client.list_quotas() if quota.pattern == queue]
    assert (quota.max_packages, quota.max_bytes) == (1, None)
    assert (quota.usage.packages, quota.usage.exhausted) == (1, "packages")
    first.cancel()
    client.submit(queue)


def test_a_completion_waits_for_its_childrens_quota(
    node: Cluster, client: wharf.Client, queue: str, stack: ExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    children = client.create_queue(f"{queue}-children").name
    node.run("quota", "set", children, "--packages", "0")
    client.submit(queue)  # Its completion is accepted, because the children's queue is idle.
    parent = client.submit(queue)
    worker = wharf.Worker(node.addr)

    @worker.handler(queue)
    def fan_out(package: wharf.Delivery) -> None:
        for _ in range(10):
            package.add_child(children)

    stack.enter_context(worker.background())
    stack.callback(worker.stop, drain=False)
    until(lambda: "QUOTA_EXCEEDED" in caplog.text)
    node.run("quota", "delete", children)
    finished = parent.wait()
    assert (finished.state, finished.attempts) == ("COMPLETED", 1)
    assert client.get_queue(children).stats.ready == 20


def test_references_are_listed_and_removed(client: wharf.Client, queue: str) -> None:
    client.create_route(queue, queue, f"{queue}.>")
    source = client.create_queue(f"{queue}-source", dead_letter_queue=queue).name
    references = client.list_references(queue)
    assert [(each.type, each.name) for each in references] == [("ROUTE", queue), ("QUEUE", source)]
    assert client.list_references(queue, orphaned=True) == []
    for each in references * 2:
        client.remove_reference(queue, each.type, each.name)
    assert client.list_references(queue) == []
    with pytest.raises(wharf.UsageError):
        client.remove_reference(queue, "WORKER", "name")
