"""A worker that has had a session waits for a proxy that returns error pages, as it does for an unreachable cluster."""

from contextlib import suppress

import h2.config
import h2.connection
import h2.events
import pytest

import wharf
from proxies import Tunnel
from support import SOON, until


class Gateway(Tunnel):
    """While it has a `status`, its new connections answer every request with an HTML page."""

    status, refused = 0, 0

    def serve(self, near):
        if not (status := self.status):
            return super().serve(near)
        http = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        http.initiate_connection()
        with suppress(OSError, h2.exceptions.ProtocolError):
            while data := near.recv(65536):
                for event in http.receive_data(data):
                    if isinstance(event, h2.events.RequestReceived):
                        http.send_headers(event.stream_id, [(":status", str(status)), ("content-type", "text/html")])
                        http.send_data(event.stream_id, b"<html>error</html>", end_stream=True)
                        with suppress(h2.exceptions.StreamClosedError):  # A unary call has ended already.
                            http.reset_stream(event.stream_id)
                        self.refused += 1
                near.sendall(http.data_to_send())


@pytest.mark.full
@pytest.mark.parametrize("status", [403, 404])
@pytest.mark.parametrize("call", ["result", "step"])
def test_a_page_in_response_to_a_call_beside_the_stream_costs_no_job(node, client, new_queue, stack, status, call):
    """Large requests have their own connection, so the session stays attached."""
    gateway, queue, large = stack.enter_context(Gateway(node.addr)), new_queue(max_result=1 << 20), bytes(300 << 10)
    worker = wharf.Worker(gateway.addr, follow_leader=False)

    @worker.handler(queue)
    def handle(package):
        gateway.status = 0 if package.redeliveries else status
        return large if call == "result" else len(package.step("large", lambda: large))

    with worker.background():
        job = client.submit(queue, max_attempts=1)
        until(lambda: gateway.refused)
        gateway.status = 0
        assert job.wait(SOON).state == "COMPLETED"
