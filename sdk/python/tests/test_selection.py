"""One filter for listing, counting and changing packages."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import wharf
from support import SOON, until
from wharf import proto


@pytest.fixture
def fail(client):
    def fail(queue, id, message, permanent=True, **options):
        client.submit(queue, id=id, **options)
        request = proto.LeasePackagesRequest(queues=[queue], session=queue, worker="w", max=1)
        (delivery,) = client.rpc(request, proto.LeasePackagesResponse).deliveries
        failed = proto.Failed(queue=queue, id=id, fence=delivery.fence, message=message, permanent=permanent)
        client.rpc(proto.FailPackageRequest(failed=failed), proto.FailPackageResponse)

    return fail


def ids(client, **filter):
    return [found.package.id for found in client.search(**filter)]


def test_search_reads_every_page(node, client, queue):
    client.submit_many(wharf.NewPackage(queue, "payload", id=str(n), group=f"g{n % 2}") for n in range(300))
    assert ids(client, queue=queue, group="g1") == [str(n) for n in range(1, 300, 2)]

    async def newest():
        async with wharf.AsyncClient(node.addr) as other:
            return [found async for found in other.search(queue=queue, newest_first=True, preview_bytes=3)]

    found = asyncio.run(newest())
    assert (len(found), found[0].package.id, found[0].preview, found[0].payload_bytes) == (300, "299", b"pay", 7)


def test_an_action_affects_only_what_was_counted(client, queue):
    for id, kind in (("a", "x"), ("b", "y")):
        client.submit(queue, id=id, kind=kind)
    counted = client.count(queue=queue, kind="x")
    client.submit(queue, id="later", kind="x")
    assert client.purge_packages(queue=queue, dry_run=True).count == 3
    assert client.cancel_packages(queue=queue, kind="x", max_revision=counted.revision).count == counted.count == 1
    assert client.purge_packages(queue=queue, ids=["b"]).count == 1
    assert ids(client, queue=queue, states=[wharf.State.READY]) == ["later"]


def test_failure_groups_select_their_packages(client, new_queue, fail):
    queue = new_queue(backoff={"initial": 3600, "max": 3600})
    fail(queue, "a", "HTTP 503")
    fail(queue, "b", "HTTP 503", unique_key="k")
    fail(queue, "c", "HTTP 503", permanent=False, unique_key="k")
    fail(queue, "d", "KeyError")
    dead, retrying = client.group_failures(queue=queue, error_contains="http")
    assert [(group.condition, group.count) for group in (dead, retrying)] == [("DEAD", 2), ("RETRYING", 1)]
    assert client.get_queue(queue).stats.retrying == 1
    fail(queue, "later", "HTTP 503")
    changed = client.retry_packages(**dead.filter)
    assert changed.count == 1
    assert isinstance({each.id: each.error for each in changed.skipped_packages}["b"], wharf.UniqueKeyHeld)
    assert client.run_now(**retrying.filter).count == 1
    assert ids(client, queue=queue, states=["READY"]) == ["a", "c"]


def test_jobs_with_undos_are_counted_and_rolled_back(node, client, queue):
    def order(package):
        package.undo("refund", refund, package.id)
        package.wait_signal("never")

    def refund(id):
        if id == "stuck":
            raise wharf.PermanentFailure("the refund was refused")

    async def cancel():
        async with wharf.AsyncClient(node.addr) as other:
            return await other.cancel_packages(queue=queue, graceful=True, deadline=3600)

    worker = wharf.Worker(node.addr)
    worker.handler(queue)(order)
    with worker.background():
        jobs = [client.submit(queue, id=id) for id in ("stuck", "refunded")]
        until(lambda: all(job.get().suspended for job in jobs))
        client.submit(queue, delay=3600)
        counted = client.cancel_packages(queue=queue, dry_run=True)
        assert (counted.count, counted.with_undos) == (3, 2)
        with pytest.raises(wharf.UsageError, match="deadline needs graceful"):
            client.cancel_packages(queue=queue, deadline=3600)
        changed = asyncio.run(cancel())
        assert (changed.count, changed.with_undos) == (3, 2)
        assert [job.wait(SOON).state for job in jobs] == ["DEAD", "CANCELLED"]
    assert jobs[1].get().last_failure.code == "ROLLED_BACK"
    assert ids(client, queue=queue, conditions=["FAILED_ROLLBACK"]) == ["stuck"]


def test_a_missing_value_never_selects_more(client, queue):
    client.submit(queue)
    for empty in ({"ids": []}, {"ids": iter(())}, {"kind": ""}, {"group": None}, {"labels": {}}, {"max_revision": 0}):
        with pytest.raises(wharf.UsageError, match=f"{min(empty)} is empty"):
            client.purge_packages(queue=queue, **empty)
    with pytest.raises(TypeError, match="'id'"):
        client.purge_packages(queue=queue, id="a")
    with pytest.raises(wharf.UsageError, match="needs queue"):
        client.purge_packages(kind="a")
    assert client.count(queue=queue).count == 1


@pytest.fixture
def fake(stack):
    """Returns a client of a server that has only the given methods of `SelectionService`."""

    def connect(**handlers):
        methods = {
            name: grpc.unary_unary_rpc_method_handler(
                handler, getattr(proto, f"{name}Request").FromString, lambda response: response.SerializeToString()
            )
            for name, handler in handlers.items()
        }
        service = grpc.method_handlers_generic_handler("wharf.v1.SelectionService", methods)
        server = grpc.server(stack.enter_context(ThreadPoolExecutor(1)), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(server.stop, None)
        return stack.enter_context(wharf.Client(f"127.0.0.1:{port}"))

    return connect


def test_a_graceful_cancellation_sends_its_deadline(fake):
    sent = []

    def change(request, context):
        sent.append((request.action, request.deadline.seconds))
        return proto.ChangePackagesResponse(count=1)

    fake(ChangePackages=change).cancel_packages(queue="q", graceful=True, deadline=90)
    assert sent == [(proto.ChangePackagesRequest.CANCEL_GRACEFULLY, 90)] * 2


def test_an_action_follows_its_pages_and_a_missing_method_is_explained(fake):
    requests = []

    def change(request, _context):
        requests.append((request.validate_only, request.filter.max_revision, request.page_token))
        token = "" if request.page_token or request.validate_only else "next"
        return proto.ChangePackagesResponse(count=2, revision=len(requests), next_page_token=token)

    client = fake(ChangePackages=change)
    assert client.retry_packages(queue="q").count == 4
    assert requests == [(True, 0, ""), (False, 1, ""), (False, 1, "next")]
    with pytest.raises(wharf.Error, match="does not support this call; upgrade all nodes"):
        client.count(queue="q")


def test_a_lost_response_shows_in_the_outcome(fake):
    left = 5

    def change(request, context):
        nonlocal left
        if not request.validate_only and left == 5:
            left = 2
            context.abort(grpc.StatusCode.UNAVAILABLE, "the leader stopped")
        return proto.ChangePackagesResponse(count=left, revision=7)

    changed = fake(ChangePackages=change).purge_packages(queue="q", max_revision=7)
    assert (changed.selected, changed.count, changed.skipped) == (5, 2, 0)


@pytest.mark.parametrize("changed", [0, 2])
def test_an_error_on_a_later_page_admits_the_earlier_changes(fake, changed):
    def change(request, context):
        if request.page_token:
            context.abort(grpc.StatusCode.PERMISSION_DENIED, "revoked")
        return proto.ChangePackagesResponse(count=5 if request.validate_only else changed, next_page_token="next")

    with pytest.raises(wharf.Error, match="revoked") as raised:
        fake(ChangePackages=change).purge_packages(queue="q")
    assert raised.value.outcome_unknown == bool(changed)


def test_incomplete_failure_groups_are_reported(fake, caplog):
    client = fake(GroupFailures=lambda *_: proto.GroupFailuresResponse(partial=True))
    assert client.group_failures(all_queues=True) == []
    assert "narrow the filter" in caplog.text
