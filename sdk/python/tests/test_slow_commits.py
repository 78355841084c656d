"""A live node whose commits take longer than a call's first attempt, as with slow disks."""

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import wharf
from proxies import Tunnel
from support import SOON
from wharf import proto
from wharf._transport import call, status
from wharf._transport.nodes import PROBE_AFTER


@pytest.mark.parametrize("late", [True, False])
def test_only_a_late_unknown_outcome_extends_the_next_attempt(stack, monkeypatch, late):
    monkeypatch.setattr(call, "SLOW_COMMIT_SHARE", 0.3)  # Keeps the response well clear of the deadline.
    allowed = []

    def submit(_, context):
        allowed.append(context.time_remaining())
        if len(allowed) > 1:
            return proto.SubmitResponse(results=[{"queue": "jobs", "id": "one"}]).SerializeToString()
        if late:
            time.sleep(call.SLOW_COMMIT_SHARE * call.ATTEMPT_SECONDS + 0.1)
        details = status.to_status(wharf.OutcomeUnknown("not committed yet"))
        context.set_trailing_metadata([("grpc-status-details-bin", details.SerializeToString())])
        return context.abort(grpc.StatusCode.UNAVAILABLE, details.message)

    methods = {"Submit": grpc.unary_unary_rpc_method_handler(submit)}
    service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
    server = grpc.server(ThreadPoolExecutor(2), [service])
    client = stack.enter_context(wharf.Client(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
    server.start()
    stack.callback(server.stop, None)
    client.submit("jobs", id="one")
    assert (allowed[1] > 3 * call.ATTEMPT_SECONDS) == late


@pytest.mark.full
def test_a_slow_welcome_is_awaited(node, client, queue, stack):
    upstream, hellos = stack.enter_context(grpc.insecure_channel(node.addr)), []

    class SlowWelcome(grpc.GenericRpcHandler):
        def service(self, details):
            def forward(requests, _):
                if details.method.endswith("/Work"):
                    hellos.append(details)
                    time.sleep(9)
                yield from upstream.stream_stream(details.method)(requests)

            return grpc.stream_stream_rpc_method_handler(forward)

    server = grpc.server(ThreadPoolExecutor(8), [SlowWelcome()])
    tunnel = stack.enter_context(Tunnel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
    server.start()
    stack.callback(server.stop, None)
    worker = wharf.Worker(tunnel.addr)
    worker.handler(queue)(lambda _: "ok")
    with worker.background():
        assert client.call(queue, timeout=SOON) == "ok"
    assert (len(hellos), len(tunnel.connections)) == (1, 1)


@pytest.mark.parametrize("id", [None, "own"])
def test_a_commit_that_outlasts_a_blocking_attempt_is_no_duplicate(stack, id):
    seen = []

    def submit(data, _):
        (package,) = proto.SubmitRequest.FromString(data).packages
        seen.append(package.id)
        result = {"queue": "jobs", "id": package.id, "duplicate": len(seen) > 1}
        if len(seen) == 1:
            time.sleep(1.5 * PROBE_AFTER)
        return proto.SubmitResponse(results=[result]).SerializeToString()

    methods = {"Submit": grpc.unary_unary_rpc_method_handler(submit)}
    service = grpc.method_handlers_generic_handler("wharf.v1.PackageService", methods)
    server = grpc.server(ThreadPoolExecutor(4), [service])
    client = stack.enter_context(wharf.Client(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"))
    server.start()
    stack.callback(server.stop, None)
    submitted = client.submit("jobs", id=id)
    assert (submitted.duplicate, seen) == (False, [submitted.id] * (1 if id else 2))
