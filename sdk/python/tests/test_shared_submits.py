"""Concurrent submits share requests, and each caller still gets the outcome that it would have got alone."""

import asyncio
import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import wharf
from support import SOON, until
from wharf import proto
from wharf._transport import status
from wharf._transport.node import BATCH_BYTES
from wharf._transport.nodes import Nodes
from wharf.testing import Cluster

CALLERS = 64


@pytest.fixture(scope="module")
def secure():
    with Cluster(secure=True) as cluster:
        yield cluster


@pytest.fixture
def sizes(monkeypatch):
    """The number of packages in each request that grpcio sends."""
    counts, original = [], Nodes.start

    def start(nodes, node, method, request, *args, **kwargs):
        if method.endswith("/Submit"):
            counts.append(len(proto.SubmitRequest.FromString(request).packages))
        return original(nodes, node, method, request, *args, **kwargs)

    monkeypatch.setattr(Nodes, "start", start)
    return counts


def random_submits(seed):
    """Their outcomes do not depend on their order."""
    rng = random.Random(seed)
    kinds = [
        *[("open", b"fine", {})] * rng.choice([0, 2, 20]),
        ("other", b"fine", {"group": "g", "delay": 3600}),
        ("open", b"known", {"id": "known"}),
        ("open", b"conflict", {"id": "known"}),
        ("open", b"", {"unique_key": "held"}),
        ("open", b"", {"priority": 10}),
        ("open", b"", {"after": "missing"}),
        ("open", bytes(BATCH_BYTES // 2), {}),
        ("open", bytes(BATCH_BYTES + 1), {}),
        ("small", bytes(2000), {}),
        *((queue, b"", {}) for queue in ("full", "sealed", "strict", "missing", "denied", "in valid")),
    ]
    chosen = rng.choices(rng.sample(kinds, rng.randint(2, len(kinds))), k=CALLERS)
    return [(queue, payload, {"id": f"id-{n}", **options}) for n, (queue, payload, options) in enumerate(chosen)]


def one_by_one(options, submits):
    with wharf.Client(**options) as client:
        return [attempt(client, *each) for each in submits]


def in_threads(options, submits):
    barrier = threading.Barrier(len(submits))

    def call(each):
        barrier.wait()
        return attempt(client, *each)

    with wharf.Client(**options) as client, ThreadPoolExecutor(len(submits)) as threads:
        return list(threads.map(call, submits))


def in_tasks(options, submits):
    async def main():
        async with wharf.AsyncClient(**options) as client:
            calls = (client.submit(queue, payload, **options) for queue, payload, options in submits)
            return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(main())


def attempt(client, queue, payload, options):
    try:
        return client.submit(queue, payload, **options)
    except wharf.Error as error:
        return error


def observe(cluster, submits, run):
    """Returns what the callers saw and what was stored, in new queues whose names are left out."""
    prefix = f"t{uuid.uuid4().hex[:12]}"
    settings = {
        "open": {},
        "other": {},
        "sealed": {},
        "denied": {},
        "full": {"max_packages": 1},
        "small": {"max_payload": 1000},
        "strict": {"required_labels": ["a"]},
    }
    with wharf.Client(cluster.addr, ca=cluster.ca, token=cluster.token) as admin:
        for name, each in settings.items():
            admin.create_queue(f"{prefix}-{name}", **each)
        admin.seal_queue(f"{prefix}-sealed")
        admin.submit(f"{prefix}-full", id="first")
        admin.submit(f"{prefix}-open", b"known", id="known")
        admin.submit(f"{prefix}-open", id="holder", unique_key="held")
        allowed = [f"--allow=submit:{prefix}-{name}" for name in [*settings, "missing"] if name != "denied"]
        options = {"addr": cluster.addr, "ca": cluster.ca, "token": cluster.run("token", "create", prefix, *allowed)}
        outcomes = run(options, [(f"{prefix}-{queue}", *rest) for queue, *rest in submits])
        stored = [sorted(each.id for each in admin.list_packages(f"{prefix}-{name}")) for name in settings]
    return [describe(outcome).replace(prefix, "") for outcome in outcomes], stored


def describe(outcome):
    if isinstance(outcome, wharf.Error):
        return repr((type(outcome), sorted({**vars(outcome), "metadata": sorted(outcome.metadata.items())}.items())))
    return repr((outcome.queue, outcome.id, outcome.duplicate, outcome.state))


@pytest.mark.parametrize("seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(3, 20))])
def test_concurrent_submits_have_the_outcomes_of_sequential_ones(secure, sizes, seed):
    submits = random_submits(seed)
    expected = observe(secure, submits, one_by_one)
    assert max(sizes) == 1
    assert observe(secure, submits, in_tasks) == expected
    assert max(sizes) > 1
    assert observe(secure, submits, in_threads) == expected


def test_a_refused_package_counts_once_against_a_submit_rate(secure, sizes):
    options = {"addr": secure.addr, "ca": secure.ca, "token": secure.token}
    with wharf.Client(**options) as client:
        client.create_queue("rated/open")
        client.create_queue("rated/full", max_packages=1)
        client.submit("rated/full")
    secure.run("quota", "set", "rated/*", "--submit-rate=20/1h")
    refused = in_tasks(options, [("rated/full", b"", {})] * 10)
    assert {type(each) for each in refused} == {wharf.QueueFull} and max(sizes) > 1
    assert not any(isinstance(each, wharf.Error) for each in one_by_one(options, [("rated/open", b"", {})] * 10))


def test_one_of_several_callers_with_the_same_id_creates_the_package(node, queue):
    submits = [(queue, b"first", {})] + [(queue, b"same", {"id": "a"})] * 9
    outcomes = in_tasks({"addr": node.addr}, submits)
    assert sorted(each.duplicate for each in outcomes[1:]) == [False] + [True] * 8


def test_a_request_has_at_most_the_servers_number_of_packages(node, client, queue, sizes):
    outcomes = in_tasks({"addr": node.addr}, [(queue, b"", {})] * 2500)
    assert len({each.id for each in outcomes}) == client.get_queue(queue).stats.ready == sum(sizes) == 2500
    assert max(sizes) == 1000


def test_the_calls_of_a_task_share_requests(node, client, queue, sizes):
    task = wharf.App(node.addr).task(queue=queue, name="noop")(lambda n: None)

    async def main():
        return await asyncio.gather(*(task.delay_async(n) for n in range(CALLERS)))

    jobs = asyncio.run(main())
    assert sum(sizes) == CALLERS < 2 * max(sizes)
    assert [client.get(queue, job.id).json() for job in jobs] == [{"n": n} for n in range(CALLERS)]


class HoldingNode:
    """Holds each request that has a package of the kind `held` until `release` is set."""

    def __init__(self):
        self.requests, self.ended, self.release, self.refusals = [], [], threading.Event(), []
        methods = {"Submit": grpc.unary_unary_rpc_method_handler(self._submit, proto.SubmitRequest.FromString)}
        service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
        self.server = grpc.server(ThreadPoolExecutor(2 * CALLERS), [service])
        self.addr = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def _submit(self, request, context):
        ids = [package.id for package in request.packages]
        context.add_callback(lambda: self.ended.append(ids))
        self.requests.append(ids)
        if any(package.kind == "held" for package in request.packages):
            self.release.wait(SOON)
        if self.refusals and "first" not in ids:
            refusal = status.to_status(self.refusals.pop(0))
            context.set_trailing_metadata([("grpc-status-details-bin", refusal.SerializeToString())])
            context.abort(grpc.StatusCode.UNAVAILABLE, refusal.message)
        return proto.SubmitResponse(results=[{"id": id} for id in ids]).SerializeToString()

    async def receives(self, ids):
        await asyncio.to_thread(until, lambda: ids in self.requests, f"the request for {ids}")


@pytest.fixture
def holding():
    node = HoldingNode()
    yield node
    node.release.set()
    node.server.stop(None)


@pytest.fixture
def begin(holding):
    """Starts held submits behind a first one, which goes alone, and returns their tasks."""
    client = wharf.AsyncClient(holding.addr)

    def start(*ids, **options):
        calls = (client.submit("jobs", id=id, kind="held", **options) for id in ids)
        return [asyncio.create_task(call) for call in calls]

    start.client = client
    return start


def test_a_submit_does_not_wait_for_the_responses_to_others(holding, begin):
    async def main():
        held = begin("first", "a", "b")
        await holding.receives(["a", "b"])
        assert (await begin.client.submit("jobs", id="c")).id == "c"
        assert not any(task.done() for task in held)

    asyncio.run(main())


def test_a_thread_does_not_wait_for_the_responses_to_others(holding):
    with wharf.Client(holding.addr) as client, ThreadPoolExecutor(8) as threads:
        held = [threads.submit(client.submit, "jobs", id=str(n), kind="held") for n in range(8)]
        until(lambda: sum(map(len, holding.requests)) == 8)
        assert client.submit("jobs", id="c").id == "c"
        assert not any(call.done() for call in held)
        holding.release.set()
        assert [call.result().id for call in held] == list("01234567")


@pytest.mark.parametrize("cancelled", ["a", "b"])
@pytest.mark.parametrize("is_sent", [False, True])
def test_a_cancelled_caller_does_not_affect_the_others(holding, begin, cancelled, is_sent):
    async def main():
        tasks = dict(zip("_abc", begin("first", "a", "b", "c"), strict=True))
        await (holding.receives(["a", "b", "c"]) if is_sent else asyncio.sleep(0))
        tasks.pop(cancelled).cancel()
        await asyncio.sleep(0)
        holding.release.set()
        assert [(await task).id for task in tasks.values()] == ["first", *"abc".replace(cancelled, "")]

    asyncio.run(main())
    expected = ["a", "b", "c"] if is_sent else list("abc".replace(cancelled, ""))
    assert sorted(holding.requests) == [expected, ["first"]]


def test_a_request_is_cancelled_with_its_last_caller(holding, begin):
    async def main():
        _, *tasks = begin("first", "a", "b")
        await holding.receives(["a", "b"])
        for task in tasks:
            task.cancel()
        await asyncio.to_thread(until, lambda: holding.ended)
        assert holding.ended == [["a", "b"]]

    asyncio.run(main())


def test_each_caller_has_its_own_timeout(holding, begin):
    async def main():
        patient, hurried = begin("first", "a", "b"), begin("c", "d", timeout=0.2)
        for task, id in zip(hurried, "cd", strict=True):
            with pytest.raises(wharf.DeadlineExceeded) as caught:
                await task
            assert (caught.value.outcome_unknown, caught.value.metadata["id"]) == (True, id)
        holding.release.set()
        assert [(await task).id for task in patient] == ["first", "a", "b"]

    asyncio.run(main())


def test_an_unknown_outcome_is_remembered_by_each_caller(holding, begin):
    async def main():
        tasks = begin("first", "a", "b")
        await holding.receives(["a", "b"])
        holding.release.set()
        return await asyncio.gather(*tasks, return_exceptions=True)

    holding.refusals += [wharf.OutcomeUnknown("the leader changed"), *[wharf.QueueFull("full")] * 2]
    _, *errors = asyncio.run(main())
    assert [(type(each), each.outcome_unknown, each.metadata["id"]) for each in errors] == [
        (wharf.QueueFull, True, "a"),
        (wharf.QueueFull, True, "b"),
    ]


@pytest.mark.parametrize("is_sent", [False, True])
def test_closing_the_client_fails_every_caller(holding, begin, is_sent):
    async def main():
        _, *tasks = held = begin("first", "a", "b")
        await (holding.receives(["a", "b"]) if is_sent else asyncio.sleep(0))
        await begin.client.close()
        await asyncio.gather(*held, return_exceptions=True)
        return [task.exception() for task in tasks]

    assert [(type(each), each.outcome_unknown) for each in asyncio.run(main())] == [(wharf.UsageError, is_sent)] * 2


@pytest.mark.full
def test_a_leader_change_loses_and_repeats_nothing(cluster):
    def call(caller):
        return [client.submit("jobs").id for _ in range(100)]

    with wharf.Client(cluster.addr) as client, ThreadPoolExecutor(16) as threads:
        client.create_queue("jobs")
        results = threads.map(call, range(16))
        until(lambda: client.get_queue("jobs").stats.ready)
        cluster.kill(cluster.leader())
        ids = [id for result in results for id in result]
        assert sorted(package.id for package in client.list_packages("jobs")) == sorted(ids)
