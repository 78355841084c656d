"""A live node whose commits take longer than a call's first attempt, as with slow disks."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import wharf
from support import SOON
from wharf import proto
from wharf._transport import call, status
from wharf._transport.nodes import PROBE_AFTER


@pytest.mark.parametrize("late", [True, False])
def test_only_a_late_unknown_outcome_extends_the_next_attempt(stack, monkeypatch, clock, late):
    monkeypatch.setattr("wharf._transport.submit.ATTEMPT_SECONDS", SOON)
    allowed = []

    def submit(_, context):
        allowed.append(context.time_remaining())
        if len(allowed) > 1:
            return proto.SubmitResponse(results=[{"queue": "jobs", "id": "one"}]).SerializeToString()
        if late:
            clock.now += call.SLOW_COMMIT_SHARE * SOON + 1
        details = status.to_status(wharf.OutcomeUnknown("not committed yet"))
        context.set_trailing_metadata([("grpc-status-details-bin", details.SerializeToString())])
        return context.abort(grpc.StatusCode.UNAVAILABLE, details.message)

    methods = {"Submit": grpc.unary_unary_rpc_method_handler(submit)}
    service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
    server = grpc.server(ThreadPoolExecutor(2), [service])
    client = stack.enter_context(wharf.Client(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
    server.start()
    stack.callback(server.stop, None)
    client.submit("jobs", id="one", timeout=100 * SOON)
    assert (allowed[1] > 3 * SOON) == late


def test_a_submit_to_a_node_that_becomes_slow_is_sent_once(stack, monkeypatch):
    monkeypatch.setattr("wharf._transport.submit.ATTEMPT_SECONDS", SOON)
    seen = []

    def submit(data, _):
        (package,) = proto.SubmitRequest.FromString(data).packages
        result = {"queue": "jobs", "id": package.id, "duplicate": package.id in seen}
        seen.append(package.id)
        if package.kind == "slow":
            time.sleep(3 * PROBE_AFTER)
        return proto.SubmitResponse(results=[result]).SerializeToString()

    methods = {"Submit": grpc.unary_unary_rpc_method_handler(submit)}
    service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
    server = grpc.server(ThreadPoolExecutor(4), [service])
    client = stack.enter_context(wharf.Client(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
    server.start()
    stack.callback(server.stop, None)
    client.submit("jobs")
    slow = client.submit("jobs", kind="slow")
    assert not slow.duplicate
    assert seen.count(slow.id) == 1
