"""The order and the outcomes of a bulk submit whose packages are refused, by a scripted node or by a submit rate."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from adapter import BRIEF, SOON, ClientError

from wharf import errors, proto
from wharf._transport import status

pytestmark = pytest.mark.needs("bulk_outcomes")

CODES = {"NO_LEADER": "UNAVAILABLE", "OUTCOME_UNKNOWN": "UNAVAILABLE", "BAD_FIELD": "INVALID_ARGUMENT"}


def large(id, queue="jobs", **options):
    """A package that fills a request."""
    return {"queue": queue, "id": id, "job": {"padding": "x" * 300_000}, **options}


CHAIN = [
    large("a"),
    large("b", after=["a"], group="g"),
    large("c", "default/jobs", group="g", unique_key="u"),
    *(large(id, unique_key="u") for id in "defg"),
]
"""Each must follow the one before it."""


def submit_each(producer, packages, atomic=False):
    """For each package, None if it was accepted, or else its error's reason and whether its outcome is unknown."""
    outcomes = producer.begin("submit_each", packages=packages, atomic=atomic).result(2 * SOON)
    return [error and (error["reason"], error["unknown"]) for error in outcomes]


@pytest.fixture
def scripted(request, connect, node):
    """Starts a node that refuses each id in `times` that often. Returns a producer, and the ids that are accepted."""

    def start(reason, times, latency=0.03, read_ahead=0, **settings):
        accepted = []

        def respond(batch):
            (package,) = batch.packages
            result = proto.SubmitResult(queue=package.queue, id=package.id)
            if times.get(package.id):
                times[package.id] -= 1
                error = errors._create(CODES.get(reason, "RESOURCE_EXHAUSTED"), reason, "refused")
                result.error.CopyFrom(status.to_status(error))
                if reason != "BAD_FIELD":
                    # A delay of 1 ms.
                    result.error.details.add(type_url="/google.rpc.RetryInfo", value=b"\n\x04\x10\xc0\x84=")
            elif package.id not in accepted:
                accepted.append(package.id)
            time.sleep(latency)
            return proto.SubmitStreamResponse(seq=batch.seq, results=[result]).SerializeToString()

        def stream(batches, _):
            yield from [respond(next(batches)) for _ in range(read_ahead)]
            yield from map(respond, batches)

        methods = {"SubmitStream": grpc.stream_stream_rpc_method_handler(stream, proto.SubmitStreamRequest.FromString)}
        service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
        server = grpc.server(ThreadPoolExecutor(4), [service])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        request.addfinalizer(lambda: server.stop(None))
        return connect(node, f"127.0.0.1:{port}", **settings), accepted

    return start


@pytest.mark.parametrize(
    "reason", ["OUTCOME_UNKNOWN", *(pytest.param(r, marks=pytest.mark.full) for r in ("OVERLOADED", "NO_LEADER"))]
)
def test_retries_keep_the_order(scripted, reason):
    producer, accepted = scripted(reason, {"a": 6, "b": 4, "c": 2})
    assert submit_each(producer, CHAIN) == [None] * 7
    assert accepted == list("abcdefg")


@pytest.mark.full
def test_a_full_queue_stops_a_group_for_the_whole_call_and_no_longer(scripted):
    producer, accepted = scripted("QUEUE_FULL", {"a": 1})
    beyond_the_window = [large(str(number), group="g") for number in range(40)]
    outcomes = submit_each(producer, [*CHAIN, *beyond_the_window, large("x", "other", group="g")])
    assert outcomes == [("QUEUE_FULL", False)] * 47 + [None]
    assert submit_each(producer, CHAIN) == [None] * 7
    assert accepted == list("xabcdefg")


def test_an_invalid_package_does_not_stop_its_group(scripted):
    producer, _ = scripted("BAD_FIELD", {"b": 1})
    assert submit_each(producer, CHAIN) == [None, ("BAD_FIELD", False), *[None] * 5]


def test_unrelated_packages_are_pipelined(scripted):
    producer, _ = scripted("", {}, read_ahead=4)
    assert submit_each(producer, [large("1"), large("2", group="a"), large("3"), large("4", group="b")]) == [None] * 4


def test_the_deadline_reports_the_last_refusal(scripted):
    producer, _ = scripted("OVERLOADED", dict.fromkeys("ax", 1000), latency=0.2, timeout=BRIEF)
    assert submit_each(producer, [large("x"), *CHAIN]) == [("OVERLOADED", False)] * 8


def test_only_sent_packages_have_an_unknown_outcome(scripted):
    producer, _ = scripted("OUTCOME_UNKNOWN", {"a": 1000}, latency=0.2, timeout=BRIEF)
    assert [unknown for _, unknown in submit_each(producer, CHAIN[:2])] == [True, False]


@pytest.fixture
def limited(node, queue):
    """Sets the queue's submit rate, and returns that many packages, whose ids count from 0."""

    def limit(rate, count, **options):
        node.run("quota", "set", queue, "--submit-rate", rate)
        return [{"queue": queue, "id": str(number), "job": {}, **options} for number in range(count)]

    return limit


def stored(node, queue):
    return [int(package.id) for package in node.client.list_packages(queue)]


@pytest.mark.parametrize(
    ("rate", "count", "options"),
    [("12/s", 200, {}), pytest.param("200/s", 3200, {"group": "g"}, marks=pytest.mark.full)],
)
def test_a_bulk_submit_slows_down_for_longer_than_its_timeout(connect, node, queue, limited, rate, count, options):
    assert submit_each(connect(node, timeout=BRIEF), limited(rate, count, **options)) == [None] * count
    assert stored(node, queue) == list(range(count))


@pytest.mark.full
def test_pipelined_batches_lose_nothing_to_a_rate(node, producer, queue, limited):
    assert submit_each(producer, limited("1500/s", 4000)) == [None] * 4000
    assert sorted(stored(node, queue)) == list(range(4000))


def test_an_atomic_submit_waits_for_a_rate(node, producer, queue, limited):
    packages = limited("50/s", 110)
    for part in (packages[:100], packages[100:]):
        submit_each(producer, part, atomic=True)
    assert stored(node, queue) == list(range(110))


def test_a_delay_beyond_the_timeout_is_a_rejection(node, producer, queue, limited):
    packages = limited("2/h", 3)
    assert submit_each(producer, packages) == [None, None, ("QUOTA_EXCEEDED", False)]
    with pytest.raises(ClientError, match="QUOTA_EXCEEDED"):
        submit_each(producer, packages, atomic=True)
    assert stored(node, queue) == [0, 1]
