"""Order and error reporting of `submit_many`, against a scripted node."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import wharf
from wharf import NewPackage, errors, proto
from wharf._api import bulk
from wharf._transport import status

CODES = {"NO_LEADER": "UNAVAILABLE", "OUTCOME_UNKNOWN": "UNAVAILABLE", "BAD_FIELD": "INVALID_ARGUMENT"}
# Each must follow the one before it.
CHAIN = [
    NewPackage("jobs", id="a"),
    NewPackage("jobs", id="b", after="a", group="g"),
    NewPackage("default/jobs", id="c", group="g", unique_key="u"),
    *[NewPackage("jobs", id=id, unique_key="u") for id in "defg"],
]


@pytest.fixture
def scripted(stack, monkeypatch):
    """Starts a node that refuses each id with the listed reasons. Returns its address and the accepted ids."""
    monkeypatch.setattr(bulk, "BATCH_PACKAGES", 1)

    def start(refusals, latency=0, read_ahead=0):
        accepted = []

        def respond(request):
            (package,) = request.packages
            result = proto.SubmitResult(queue=package.queue, id=package.id)
            if refusals.get(package.id):
                reason = refusals[package.id].pop()
                error = errors._create(CODES.get(reason, "RESOURCE_EXHAUSTED"), reason, "refused")
                result.error.CopyFrom(status.to_status(error))
                if reason != "BAD_FIELD":
                    result.error.details.add(type_url="/google.rpc.RetryInfo")
            elif package.id not in accepted:
                accepted.append(package.id)
            time.sleep(latency)
            return proto.SubmitStreamResponse(seq=request.seq, results=[result]).SerializeToString()

        def stream(requests, _):
            yield from [respond(next(requests)) for _ in range(read_ahead)]
            yield from map(respond, requests)

        methods = {"SubmitStream": grpc.stream_stream_rpc_method_handler(stream, proto.SubmitStreamRequest.FromString)}
        service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
        server = grpc.server(ThreadPoolExecutor(4), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(server.stop, None)
        return f"127.0.0.1:{port}", accepted

    return start


def failures(addr, packages, **options):
    with wharf.Client(addr) as client, pytest.raises(wharf.BatchError) as caught:
        client.submit_many(packages, **options)
    return [(error.reason, error.outcome_unknown) for error in caught.value.errors.values()]


@pytest.mark.parametrize("reason", ["OVERLOADED", "NO_LEADER", "OUTCOME_UNKNOWN"])
def test_retries_keep_the_order(scripted, reason):
    addr, accepted = scripted({"a": [reason] * 6, "b": [reason] * 4, "c": [reason] * 2})

    async def submit():
        async with wharf.AsyncClient(addr) as client:
            await client.submit_many(CHAIN)

    asyncio.run(submit())
    assert accepted == list("abcdefg")


def test_a_full_queue_fails_the_packages_that_must_follow(scripted):
    addr, accepted = scripted({"a": ["QUEUE_FULL"]})
    assert failures(addr, [*CHAIN, NewPackage("other", id="x", group="g")]) == [("QUEUE_FULL", False)] * 7
    assert accepted == ["x"]


def test_an_invalid_package_does_not_stop_its_group(scripted):
    addr, _ = scripted({"b": ["BAD_FIELD"]})
    assert failures(addr, CHAIN) == [("BAD_FIELD", False)]


def test_unrelated_packages_are_pipelined(scripted):
    addr, _ = scripted({}, read_ahead=4)
    with wharf.Client(addr) as client:
        client.submit_many(NewPackage("jobs", group=group) for group in ("", "a", "", "b"))


def test_the_deadline_reports_the_last_refusal(scripted):
    addr, _ = scripted({id: ["OVERLOADED"] * 100 for id in "ax"}, latency=0.2)
    assert failures(addr, [NewPackage("jobs", id="x"), *CHAIN[:2]], timeout=2) == [("OVERLOADED", False)] * 3


def test_only_sent_packages_have_an_unknown_outcome(scripted):
    addr, _ = scripted({"a": ["OUTCOME_UNKNOWN"] * 1000})
    assert [unknown for _, unknown in failures(addr, CHAIN[:2], timeout=1)] == [True, False]
