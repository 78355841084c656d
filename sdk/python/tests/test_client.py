import asyncio
import pickle
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import wharf
from support import SOON, until
from wharf import NewPackage, proto
from wharf.testing import free_port


def test_submit_and_get(client, queue):
    later = datetime(2100, 1, 1, tzinfo=UTC)
    submitted = client.submit(queue, {"n": "é"}, kind="k", labels={"a": "b"}, priority=0, not_before=later)
    package = submitted.get()
    assert uuid.UUID(submitted.id).version == 7
    assert (package.json(), package.content_type, package.state) == ({"n": "é"}, "application/json", "SCHEDULED")
    assert (package.kind, package.labels, package.priority, package.not_before) == ("k", {"a": "b"}, 0, later)


def test_ids_deduplicate(client, queue):
    assert [client.submit(queue, "x", id="a").duplicate for _ in range(2)] == [False, True]
    with pytest.raises(wharf.IdConflict) as caught:
        client.submit(queue, "y", id="a")
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (type(copy), copy.code, copy.outcome_unknown) == (wharf.IdConflict, "ALREADY_EXISTS", False)


def test_errors_are_typed(client, new_queue):
    with pytest.raises(wharf.QueueNotFound) as caught:
        client.submit("missing", "x")
    assert caught.value.metadata["queue"] == "missing"
    queue = new_queue(max_packages=1, required_labels=["a"])
    with pytest.raises(wharf.ValidationFailed):
        client.submit(queue)
    with pytest.raises(wharf.BadField, match="priority"):
        client.submit(queue, priority=10)
    client.submit(queue, labels={"a": ""})
    with pytest.raises(wharf.QueueFull):
        client.submit(queue, labels={"a": ""})
    with pytest.raises(wharf.PackageNotFound):
        client.get(queue, "missing")


@pytest.mark.usefixtures("clock")
def test_an_unreachable_cluster_has_its_own_error():
    with wharf.Client(f"127.0.0.1:{free_port()}") as client, pytest.raises(wharf.Unreachable) as caught:
        client.submit("jobs", timeout=SOON)
    assert not caught.value.outcome_unknown


def test_bad_arguments_are_rejected_locally(client, queue):
    for options in [{"not_before": datetime(2100, 1, 1)}, {"labels": {"a": 1}}, {"delay": "1s"}, {"priority": -1}]:
        with pytest.raises(wharf.UsageError, match=next(iter(options))):
            client.submit(queue, **options)
    with pytest.raises(TypeError, match="prioriti"):
        client.submit(queue, prioriti=1)
    with pytest.raises(TypeError, match="not JSON serializable"):
        client.submit(queue, object())
    with pytest.raises(wharf.UsageError, match="limit"):
        client.submit(queue, bytes(17 << 20))
    assert client.list_packages(queue) == []


def test_results_of_unfinished_and_failed_packages(client, queue):
    submitted = client.submit(queue)
    with pytest.raises(TimeoutError, match="did not finish"):
        submitted.result(timeout=0.1)
    assert submitted.cancel("no longer needed").state is wharf.State.CANCELLED
    with pytest.raises(wharf.PackageCancelled, match="no longer needed"):
        submitted.result()
    with pytest.raises(wharf.PackageExpired):
        client.submit(queue, ttl=0.01).result(SOON)


def test_a_call_that_times_out_cancels_its_package(client, queue, clock, monkeypatch):
    monkeypatch.setattr("wharf._api.packages.CANCEL_SECONDS", SOON)
    with ThreadPoolExecutor() as threads:
        calling = threads.submit(client.call, queue, id="a", timeout=SOON)
        until(lambda: client.list_packages(queue))
        clock.now += SOON
        assert isinstance(calling.exception(), wharf.DeadlineExceeded)
    assert client.wait(queue, "a", timeout=SOON).state == "CANCELLED"


def test_submit_many_keeps_the_order_and_lists_page(client, queue):
    handles = client.submit_many(NewPackage(queue, number) for number in range(5500))
    assert [package.id for package in client.list_packages(queue)] == [handle.id for handle in handles]
    assert handles[4321].get().json() == 4321
    assert len(client.list_packages(queue, states=["ready"], limit=1200)) == 1200
    assert client.purge(queue) == 5500
    assert client.submit_many([]) == []


def test_submit_many_reports_each_rejection(client, queue):
    packages = [NewPackage(queue), NewPackage("missing"), NewPackage(queue, priority=10), NewPackage(queue)]
    with pytest.raises(wharf.QueueNotFound):
        client.submit_many(packages[:2], atomic=True)
    with pytest.raises(wharf.BatchError) as caught:
        client.submit_many(packages)
    assert {index: type(error) for index, error in caught.value.errors.items()} == {
        1: wharf.QueueNotFound,
        2: wharf.BadField,
    }
    assert client.get_queue(queue).stats.ready == 2


def test_queue_management(client, new_queue):
    name = new_queue(lease=5, max_run=timedelta(minutes=1), history="all", backoff={"initial": 0.5})
    settings = client.update_queue(name, max_run=None, backoff={"max": 9}).settings
    assert (settings["lease"], settings["max_run"], settings["history"]) == (timedelta(seconds=5), None, "ALL")
    assert settings["backoff"] == {"initial": timedelta(seconds=0.5), "max": timedelta(seconds=9), "multiplier": 2}
    with pytest.raises(wharf.RevisionMismatch):
        client.update_queue(name, lease=6, if_revision=1)
    assert client.pause_queue(name).paused and not client.resume_queue(name).paused
    assert client.seal_queue(name).sealed and client.wait_queue(name, timeout=SOON).ended
    assert not client.unseal_queue(name).sealed
    assert [queue.name for queue in client.list_queues(name)] == [name]
    client.delete_queue(name)
    with pytest.raises(wharf.QueueNotFound):
        client.delete_queue(name)
    assert client.create_queue().name.startswith("private/")


def test_watch(client, queue):
    with client.watch(queue) as events:
        with pytest.raises(wharf.DeadlineExceeded):
            events.next(timeout=0.05)
        client.submit(queue, id="a").cancel()
        first, second = events.next(SOON), next(events)
    assert [(event.previous, event.package.state) for event in (first, second)] == [
        (None, "READY"),
        ("READY", "CANCELLED"),
    ]
    with client.watch(queue, start_revision=second.revision) as events:
        assert events.next(SOON) == second


def test_closing_ends_a_waiting_iteration(client, queue):
    events = client.watch(queue)
    with ThreadPoolExecutor() as threads:
        reading = threads.submit(list, events)
        until(reading.running)
        events.close()
        assert reading.result(SOON) == []


def test_publish_and_subscribe(client, queue):
    with pytest.raises(wharf.Unroutable):
        client.publish(f"{queue}.eu")
    route = client.create_route(queue, queue, f"{queue}.*", priority=9)
    assert client.list_routes(queue) == [route]
    with client.subscribe(f"{queue}.>") as messages:
        [copy] = client.publish(f"{queue}.eu", [1])
        message = messages.next(SOON)
    assert (message.subject, message.json(), copy.get().priority) == (f"{queue}.eu", [1], 9)
    client.delete_route(queue)
    assert client.publish(f"{queue}.eu", unrouted_ok=True) == []


def test_attributes(client, queue):
    name = f"{queue}/a"
    with client.watch_attributes(queue) as events:
        first = client.set_attribute(name, {"v": 1}, if_revision=0)
        with pytest.raises(wharf.RevisionMismatch):
            client.set_attribute(name, "again", if_revision=0)
        assert client.list_attributes(queue) == [client.get_attribute(name)] == [first]
        client.delete_attribute(name)
        assert [(event.attribute.json(), event.deleted) for event in (next(events), next(events))] == [
            ({"v": 1}, False),
            ({"v": 1}, True),
        ]


def test_any_rpc_can_be_called(client, queue):
    request = proto.ExplainPackageRequest(queue=queue, id=client.submit(queue).id)
    assert client.rpc(request, proto.ExplainPackageResponse).reasons[0].code == proto.Reason.NO_WORKERS


def test_a_closed_client_says_so(client):
    client.close()
    with pytest.raises(wharf.UsageError, match="closed"):
        client.list_queues()


def test_the_async_client(node, queue):
    client = wharf.AsyncClient(node.addr)

    async def use():
        async with await client.watch(queue, states=["CANCELLED"]) as events:
            handles = await asyncio.gather(*(client.submit(queue, number) for number in range(50)))
            handles += await client.submit_many([NewPackage(queue, "bulk")])
            assert (await handles[-1].get()).text() == "bulk"
            calling = asyncio.create_task(client.call(queue, id=str(uuid.uuid4()), kind="call"))
            while not await client.list_packages(queue, kind="call", states=["READY"]):
                await asyncio.sleep(0.01)
            calling.cancel()
            assert (await anext(events)).package.kind == "call"

    asyncio.run(use())
    asyncio.run(use())  # on a second event loop


def test_both_clients_have_the_same_methods():
    def methods(cls):
        return {name: method.__doc__ for name, method in vars(cls).items() if not name.startswith("_")}

    assert methods(wharf.Client) == methods(wharf.AsyncClient)
    assert all(methods(wharf.Client).values())


def test_the_pytest_fixtures(wharf_client):
    wharf_client.create_queue("jobs")
    assert [queue.name for queue in wharf.Client().list_queues("j")] == ["jobs"]


def test_a_rejected_submit_states_the_problem_once(client, new_queue):
    with pytest.raises(wharf.ValidationFailed) as caught:
        client.submit(new_queue(required_labels=["source"]))
    assert str(caught.value).count("source") == 1
    assert "atomic" not in str(caught.value)
