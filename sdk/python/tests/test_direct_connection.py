"""The connection on which a blocking caller makes its own submits, against a strict HTTP/2 server and real nodes."""

import base64
import random
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from traceback import walk_stack

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import pytest
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame

import wharf
from proxies import Blackhole, Listener, Tunnel
from support import SOON, until
from wharf import errors, proto
from wharf._transport import status, submit
from wharf._transport.node import BATCH_BYTES
from wharf._transport.nodes import Nodes
from wharf.testing import Cluster

OK = [(":status", "200"), ("content-type", "application/grpc")]


@dataclass
class Request:
    socket: socket.socket
    http: h2.connection.H2Connection
    stream: int
    headers: dict
    body: bytes = b""

    @property
    def is_direct(self):
        return "grpc-python" not in self.headers["user-agent"]

    @property
    def package(self):
        return proto.SubmitRequest.FromString(self.body[5:]).packages[0]

    def response(self, message=None):
        data = (message or proto.SubmitResponse(results=[{"id": self.package.id}])).SerializeToString()
        return b"\0" + len(data).to_bytes(4) + data

    def accept(self, message=None):
        self.http.send_headers(self.stream, OK)
        self.http.send_data(self.stream, self.response(message))
        self.http.send_headers(self.stream, [("grpc-status", "0")], end_stream=True)

    def refuse(self, error):
        details = base64.b64encode(status.to_status(error).SerializeToString()).rstrip(b"=")
        fields = [("grpc-status", str(status.to_status(error).code)), ("grpc-status-details-bin", details)]
        self.http.send_headers(self.stream, OK + fields, end_stream=True)


class Server(Listener):
    """Answers each submit with the next function in `script`, or else accepts it. The library checks the protocol."""

    def __init__(self, window=None):
        self.script, self.submits, self.events, self.violations = [], [], [], []
        self.leader, self.checks, self._window = 1, 0, window
        super().__init__()

    def serve(self, connection):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        http = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        http.initiate_connection()
        if self._window:
            http.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: self._window})
        requests = {}
        with suppress(OSError):
            while data := connection.recv(65536):
                try:
                    events = http.receive_data(data)
                except h2.exceptions.ProtocolError as violation:
                    return self.violations.append(violation)
                for event in events:
                    self.events.append(event)
                    if isinstance(event, h2.events.RequestReceived):
                        requests[event.stream_id] = Request(connection, http, event.stream_id, dict(event.headers))
                    elif isinstance(event, h2.events.DataReceived):
                        requests[event.stream_id].body += event.data
                        http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    elif isinstance(event, h2.events.StreamEnded):
                        self._answer(requests.pop(event.stream_id))
                connection.sendall(http.data_to_send())

    def _answer(self, request):
        if request.headers[":path"].endswith("/GetStatus"):
            self.checks += request.is_direct
            return request.accept(proto.GetStatusResponse(leader=self.leader))
        self.submits.append(request)
        (self.script.pop(0) if self.script else Request.accept)(request)


@pytest.fixture
def server():
    with Server() as server:
        yield server
    assert server.violations == []


@pytest.fixture
def warm_up(monkeypatch):
    """Submits until a call has bypassed grpcio."""
    through_grpcio, original = [], Nodes.start

    def start(nodes, *args, **kwargs):
        through_grpcio.append(args)
        return original(nodes, *args, **kwargs)

    def is_direct(client, queue):
        through_grpcio.clear()
        client.submit(queue)
        return not through_grpcio

    monkeypatch.setattr(Nodes, "start", start)
    return lambda client, queue="jobs": until(lambda: is_direct(client, queue), "a direct submit")


@pytest.fixture
def producer(server, warm_up):
    with wharf.Client(server.addr) as client:
        warm_up(client)
        server.submits.clear()
        yield client


def page(code):
    def answer(request):
        request.http.send_headers(request.stream, [(":status", str(code)), ("content-type", "text/html")])
        request.http.send_data(request.stream, b"<html>error</html>", end_stream=True)

    return answer


def bare_status(code):
    fields = [("grpc-status", str(code)), ("grpc-message", "caf%C3%A9 100%25")]
    return lambda request: request.http.send_headers(request.stream, OK + fields, end_stream=True)


def reset(code):
    return lambda request: request.http.reset_stream(request.stream, code)


def hang_up(request):
    request.socket.shutdown(socket.SHUT_RDWR)


def go_away(request, last_stream):
    request.socket.sendall(request.http.data_to_send() + GoAwayFrame(last_stream_id=last_stream).serialize())


def no_trailers(request):
    request.http.send_headers(request.stream, OK)
    request.http.send_data(request.stream, request.response(), end_stream=True)


FAULTS = {
    **{f"page {code}": page(code) for code in (302, 400, 401, 403, 404, 413, 429, 500, 502, 503, 504)},
    **{f"status {code}": bare_status(code) for code in (2, 3, 7, 8, 12, 13, 14)},
    **{code.name: reset(code) for code in (ErrorCodes.NO_ERROR, ErrorCodes.INTERNAL_ERROR, ErrorCodes.REFUSED_STREAM)},
    "refusal": lambda request: request.refuse(wharf.QueueSealed("sealed", metadata={"queue": "jobs"})),
    "overload": lambda request: request.refuse(errors._create("RESOURCE_EXHAUSTED", "OVERLOADED", "busy")),
    "unknown outcome": lambda request: request.refuse(wharf.OutcomeUnknown("the leader changed")),
    "hang up": hang_up,
    "not processed": lambda request: go_away(request, max(request.stream - 2, 0)),
    "no trailers": no_trailers,
    "not HTTP/2": lambda request: request.socket.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n") or hang_up(request),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_has_the_same_outcome_as_with_grpcio(server, producer, fault):
    """A retry gets a final refusal, which shows whether the first attempt counts as possibly applied."""

    def outcome(client):
        server.submits.clear()
        server.script[:] = [FAULTS[fault], lambda request: request.refuse(wharf.QueueFull("full"))]
        with pytest.raises(wharf.Error) as caught:
            client.submit("jobs", id="a")
        return server.submits[0].is_direct, len(server.submits), type(caught.value), vars(caught.value)

    with wharf.Client(server.addr) as new:
        is_direct, *expected = outcome(new)
    assert not is_direct
    assert outcome(producer) == (True, *expected)
    server.script.clear()
    assert producer.submit("jobs", id="b").id == "b"


def test_a_request_has_the_headers_that_grpcio_sends(server, warm_up, monkeypatch):
    monkeypatch.setattr(submit, "ATTEMPT_SECONDS", 2 * SOON)
    with wharf.Client(server.addr, token="secret", timeout=SOON) as client:
        warm_up(client)
    first, last = server.submits[0].headers, server.submits[-1].headers
    assert first.keys() - last.keys() <= {"grpc-accept-encoding"}
    assert {key for key in last if last[key] != first[key]} <= {"user-agent", "grpc-timeout"}
    assert 0 < int(last["grpc-timeout"].removesuffix("m")) <= 1000 * SOON


@pytest.mark.parametrize("window", [100, None, 1 << 20])
def test_requests_of_any_size_respect_flow_control(warm_up, window):
    sizes = [0, 16_000, 16_384, 40_000, 65_535, 60_000, 60_000, BATCH_BYTES + 1] if window != 100 else [0, 50, 2000, 0]
    payloads = [random.Random(size).randbytes(size) for size in sizes]
    with Server(window) as server, wharf.Client(server.addr) as client:
        warm_up(client)
        server.submits.clear()
        for payload in payloads:
            client.submit("jobs", payload)
    assert [each.package.payload for each in server.submits] == payloads
    assert server.violations == []


def test_the_window_for_responses_is_refilled(server, producer):
    def answer(request):
        windows.append(request.http.outbound_flow_control_window)
        request.accept(proto.SubmitResponse(results=[{"id": "x" * 16_000}]))

    windows = []
    server.script += [answer] * 50
    for _ in range(50):
        producer.submit("jobs")
    assert min(windows) > windows[0] - 100_000


def test_an_idle_connection_answers_pings(server, producer):
    producer.submit("jobs")
    server.submits[0].socket.sendall(b"\0\0\x08\x06\0\0\0\0\0" + b"idleping")
    until(lambda: any(getattr(event, "ping_data", b"") == b"idleping" for event in server.events), "the answer")


def test_a_call_ends_normally_after_a_goaway_that_includes_it(server, producer, warm_up):
    server.script.append(lambda request: go_away(request, request.stream) or request.accept())
    producer.submit("jobs")
    assert len(server.submits) == 1
    warm_up(producer)
    assert server.submits[-1].socket is not server.submits[0].socket


@pytest.mark.parametrize("end", [hang_up, lambda request: go_away(request, request.stream)])
def test_a_connection_that_ends_while_idle_costs_no_attempt(server, producer, warm_up, end):
    producer.submit("jobs")
    end(server.submits[0])
    server.script.append(lambda request: request.refuse(wharf.QueueFull("full")))
    with pytest.raises(wharf.QueueFull) as caught:
        producer.submit("jobs")
    assert not caught.value.outcome_unknown
    warm_up(producer)


def test_a_node_without_a_leader_gets_no_direct_submit(server, warm_up):
    server.leader = 0
    with wharf.Client(server.addr) as client:
        until(lambda: client.submit("jobs") and server.checks > 1)
        assert not any(each.is_direct for each in server.submits)
        server.leader = 1
        warm_up(client)


def test_a_timeout_has_an_unknown_outcome_and_its_late_response_reaches_nobody(server, producer, clock):
    server.script.append(lambda _: setattr(clock, "now", clock.now + 2))
    with pytest.raises(wharf.DeadlineExceeded) as caught:
        producer.submit("jobs", id="a", timeout=1)
    assert (caught.value.outcome_unknown, caught.value.metadata["id"]) == (True, "a")
    assert producer.submit("jobs", id="b").id == "b"
    assert server.submits[0].is_direct
    assert server.submits[1].socket is not server.submits[0].socket


@pytest.fixture
def on_signal():
    """Installs a handler, and returns a function that sends its signal to the main thread."""
    previous = signal.getsignal(signal.SIGUSR1)

    def install(handler):
        signal.signal(signal.SIGUSR1, lambda *_: handler())
        return lambda _: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    yield install
    signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError, ValueError])
def test_a_signal_handler_can_interrupt_a_call(server, producer, warm_up, on_signal, error):
    def interrupt():
        raise error

    server.script.append(on_signal(interrupt))
    with pytest.raises(error):
        producer.submit("jobs")
    assert producer.submit("jobs", id="b").id == "b"
    warm_up(producer)


def test_a_signal_handler_can_submit_during_a_call(server, producer, on_signal):
    inner, interrupt = [], on_signal(lambda: inner.append(producer.submit("jobs", id="inner").id))

    def answer(request):
        interrupt(request)
        until(lambda: inner)
        request.accept()

    server.script.append(answer)
    assert (producer.submit("jobs", id="outer").id, inner) == ("outer", ["inner"])


def test_closing_the_client_ends_its_call_and_its_thread(server, warm_up):
    def keepers():
        frames = sys._current_frames().items()
        return {id for id, top in frames if any(frame.f_code.co_name == "_keep" for frame, _ in walk_stack(top))}

    others = keepers()
    with ThreadPoolExecutor() as threads, wharf.Client(server.addr) as client:
        warm_up(client)
        (keeper,) = keepers() - others
        server.script.append(lambda _: client.close())
        error = threads.submit(client.submit, "jobs").exception(SOON)
    assert (type(error), error.outcome_unknown) == (wharf.UsageError, True)
    until(lambda: keeper not in keepers())


def test_an_idle_client_has_no_thread_that_a_script_would_wait_for(node, queue, warm_up):
    others = set(threading.enumerate())
    with wharf.Client(node.addr) as client:
        warm_up(client, queue)
        client.get_queue(queue)
        until(lambda: set(threading.enumerate()) <= others)


def test_a_silent_connection_is_replaced(node, client, queue, warm_up, clock):
    def end_the_attempt():
        until(lambda: client.get_queue(queue).stats.ready > before)
        clock.now += submit.ATTEMPT_SECONDS + 1

    with Blackhole(node.addr) as link, wharf.Client(link.addr, follow_leader=False) as producer:
        warm_up(producer, queue)
        before = client.get_queue(queue).stats.ready
        link.deaf.add(link.connections[-1])
        threading.Thread(target=end_the_attempt).start()
        assert producer.submit(queue, id="a").duplicate


@pytest.mark.parametrize("fault", ["kill", pytest.param("silence", marks=pytest.mark.full)])
def test_a_call_moves_to_another_node(cluster, stack, warm_up, fault):
    links = [stack.enter_context(Blackhole(addr)) for addr in cluster.addr.split(",")]
    with wharf.Client([link.addr for link in links], follow_leader=False) as client:
        client.create_queue("jobs")
        warm_up(client)
        used = max(links, key=lambda link: len(link.connections))
        used.cut = True
        if fault == "kill":
            cluster.kill(links.index(used) + 1)
            used.hang_up()
        assert not client.submit("jobs", id="a").duplicate
        warm_up(client)


@pytest.fixture(scope="module")
def secure():
    with Cluster(secure=True) as cluster:
        with wharf.Client(cluster.addr, ca=cluster.ca, token=cluster.token) as admin:
            admin.create_queue("jobs")
        yield cluster


@pytest.mark.parametrize("host", ["127.0.0.1", "https://localhost"])
def test_tls_with_a_client_certificate(secure, warm_up, host):
    name = f"app-{len(host)}"
    secure.run("token", "create", name, "--certificate-only", "--allow", "submit:jobs")
    secure.run("tls", "issue", "--client", name)
    files, addr = secure.directory / "tls" / f"client-{name}", secure.addr.replace("127.0.0.1", host)
    with wharf.Client(addr, ca=secure.ca, cert=files / "tls.crt", key=files / "tls.key", follow_leader=False) as client:
        warm_up(client)
        for size in (100_000, BATCH_BYTES - 100):
            client.submit("jobs", bytes(size))
        with pytest.raises(wharf.PermissionDenied, match=name):
            client.submit("other")


def test_a_changed_token_applies_to_the_next_call(secure, warm_up, tmp_path):
    (file := tmp_path / "token").write_text(secure.token)
    with wharf.Client(secure.addr, ca=secure.ca, token_file=file) as client:
        warm_up(client)
        file.write_text("wrong")
        with pytest.raises(wharf.Unauthenticated):
            client.submit("jobs")


def test_an_untrusted_certificate_gets_no_request_and_no_second_connection(secure, caplog):
    caplog.set_level("DEBUG", "wharf")
    with (
        Cluster(secure=True) as other,
        Tunnel(secure.addr) as balancer,
        wharf.Client(balancer.addr, ca=secure.ca, token=secure.token, follow_leader=False) as client,
    ):
        client.submit("jobs")
        balancer.target = other.addr
        until(lambda: client.submit("jobs") and "CERTIFICATE_VERIFY_FAILED" in caplog.text)
        for _ in range(5):
            client.submit("jobs")
        assert len(balancer.connections) == 2


def test_a_write_to_a_closed_connection_raises_no_sigpipe(secure, program):
    source = """
        import signal, socket, wharf
        from wharf._transport.http2 import Connection

        def add_request(connection, *args):
            Connection._add_request = original
            with socket.fromfd(connection._socket.fileno(), socket.AF_INET, socket.SOCK_STREAM) as same:
                same.shutdown(socket.SHUT_WR)
            original(connection, *args)

        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        client, original, Connection._add_request = wharf.Client(), Connection._add_request, add_request
        while Connection._add_request is add_request:
            client.submit("jobs")
        client.submit("jobs")
    """
    assert program(source, secure.addr, WHARF_CA=secure.ca, WHARF_TOKEN=secure.token).wait() == 0


def test_both_sides_of_a_fork_have_their_own_connection(secure, program):
    source = """
        import os, wharf
        from wharf._transport.nodes import Nodes

        def submit_directly(count):
            for _ in range(100_000):
                through_grpcio.clear()
                id = os.urandom(8).hex()
                assert client.submit("jobs", id=id) == wharf.Submitted("jobs", id, False, client)
                if not (count := count - (not through_grpcio)):
                    return
            raise AssertionError

        client, through_grpcio, start = wharf.Client(), [], Nodes.start
        Nodes.start = lambda *args, **kwargs: through_grpcio.append(1) or start(*args, **kwargs)
        for _ in range(3):
            submit_directly(1)
            child = os.fork()
            submit_directly(30)
            if child == 0:
                client.close()
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
    """
    assert program(source, secure.addr, WHARF_CA=secure.ca, WHARF_TOKEN=secure.token).wait() == 0
