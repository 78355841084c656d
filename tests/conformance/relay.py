"""A gRPC proxy without TLS, with which a scenario can inspect, delay or refuse calls."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import chain

import grpc

from wharf import errors
from wharf._transport import status


@dataclass
class Call:
    method: str
    """Without its service, as in `Work`."""
    first_request: bytes
    context: grpc.ServicerContext

    def refuse(self, code: str, reason: str, *metadata: tuple[str, str]) -> None:
        details = status.to_status(errors._create(code, reason, "refused"))
        self.context.set_trailing_metadata([("grpc-status-details-bin", details.SerializeToString()), *metadata])
        self.context.abort(grpc.StatusCode[code], "refused")


class Relay(grpc.GenericRpcHandler):
    """Passes each call to `intercept`, and then forwards it to `target`."""

    def __init__(self, target: str, intercept: Callable[[Call], None]) -> None:
        self._upstream, self._intercept = grpc.insecure_channel(target), intercept
        self._server = grpc.server(ThreadPoolExecutor(16), [self], options=[("grpc.http2.max_ping_strikes", 0)])
        self.addr = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(None)
        self._upstream.close()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        def forward(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
            if (first := next(requests, None)) is None:
                return
            self._intercept(Call(details.method.rpartition("/")[2], first, context))
            responses = self._upstream.stream_stream(details.method)(chain([first], requests))
            context.add_callback(responses.cancel)
            try:
                yield from responses
            except grpc.RpcError:
                context.set_trailing_metadata(responses.trailing_metadata() or ())
                context.abort(responses.code(), responses.details())

        return grpc.stream_stream_rpc_method_handler(forward)
