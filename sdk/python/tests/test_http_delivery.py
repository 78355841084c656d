"""`wharf work --url` against loopback servers. Signatures are checked by the Standard Webhooks library."""

import base64
import json
import os
import re
import ssl
import subprocess
import threading
from collections import namedtuple
from contextlib import suppress
from datetime import timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, unquote_plus

import pytest
from standardwebhooks import Webhook

from proxies import ONE_MEGABIT, Tunnel
from support import ROOT, SOON, STALL, Program, until
from wharf import Client, NewPackage, State
from wharf.testing import Cluster

SECRET, NEW_SECRET = ("whsec_" + base64.b64encode(bytes(range(n, n + 32))).decode() for n in (100, 220))
Request = namedtuple("Request", "path headers body connection")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        with suppress(OSError):
            super().handle()

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        request = Request(self.path, dict(self.headers), body, self.connection)
        self.server.requests.append(request)
        response = self.server.respond(request)
        self.close_connection = response != b""
        self.wfile.write(response or b"")


class App(ThreadingHTTPServer):
    """Refuses connections until `listen`, whose function returns the raw response: b"" waits, None disconnects."""

    def __init__(self, stack):
        super().__init__(("127.0.0.1", 0), Handler, bind_and_activate=False)
        self.socket.bind(self.server_address)
        self.url = f"http://127.0.0.1:{self.socket.getsockname()[1]}"
        self.requests, self.stack = [], stack
        stack.callback(self.server_close)

    def listen(self, respond=lambda request: reply(200, request.body)):
        self.respond = respond
        self.socket.listen(128)
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()
        self.stack.callback(self.shutdown)


def reply(status, body=b"", *headers):
    return "\r\n".join([f"HTTP/1.1 {status} X", f"content-length: {len(body)}", *headers, "", ""]).encode() + body


def verify(request, secret=SECRET):
    Webhook(secret).verify(request.body, request.headers, json_parse=False)


@pytest.fixture
def app(stack):
    return App(stack)


@pytest.fixture
def work(node, stack, tmp_path):
    def start(*args, **env):
        env = {"WHARF_ADDR": node.addr, "WHARF_SIGNING_SECRET": SECRET, **env}
        source = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"
        worker = Program(tmp_path / "work.py", source, env, [node.binary, "work", *args])
        stack.callback(worker.close)
        return worker

    return start


def test_a_request_is_signed_and_describes_its_package(client, queue, app, work, stack):
    app.listen(lambda request: reply(201, b"[1]", "content-type: application/json"))
    text, trace = "é 50%+a.b, c: d", f"00-{'a' * 32}-{'b' * 16}-01"
    labels = {"wharf.traceparent": trace, "wharf.tracestate": "a=b"}
    first = client.submit(queue, b"\xff\0", id=text, kind=text, content_type="image/png", labels=labels)
    client.submit(queue, b"")
    client.seal_queue(queue)
    proxy = dict.fromkeys(["http_proxy", "HTTP_PROXY", "ALL_PROXY"], App(stack).url)
    assert work(queue, "--url", f"{app.url}/jobs?a=b", "--header", "X-Team: a:b", **proxy, no_proxy="").wait() == 0
    request, empty = app.requests
    verify(request)
    verify(empty)
    assert (request.path, request.body, first.get().result()) == ("/jobs?a=b", b"\xff\0", [1])
    assert unquote(request.headers["wharf-id"]) == unquote_plus(request.headers["wharf-kind"]) == text
    expected = {"content-type": "image/png", "x-team": "a:b", "traceparent": trace, "tracestate": "a=b"}
    assert request.headers.items() >= {**expected, "wharf-queue": queue, "wharf-attempt": "1"}.items()
    assert 0 < int(request.headers["wharf-fence"]) < int(empty.headers["wharf-fence"])
    assert empty.headers["content-type"] == "application/octet-stream"


def test_the_webhook_id_belongs_to_one_job(client, queue, app, work):
    app.listen(lambda request: reply(500 if request.headers["wharf-attempt"] == "1" else 204))
    for _ in range(2):
        client.delete_queue(queue)
        client.create_queue(queue, backoff={"initial": 0.001})
        client.submit(queue, "x", id="same")
        client.seal_queue(queue)
        assert work(queue, "--url", app.url).wait() == 0
    a, b, c, d = (request.headers["webhook-id"] for request in app.requests)
    assert a == b != c == d


def test_failures_are_recorded_without_secrets(client, new_queue, app, work, tmp_path):
    queue = new_queue(max_attempts=2, backoff={"initial": 0.001})
    (tmp_path / "token").write_text("Bearer headertoken\n")

    def respond(request):
        page = json.dumps(["no such user", request.path, request.headers, SECRET])
        return reply(int(request.body), page.encode())

    app.listen(respond)
    handles = [client.submit(queue, body) for body in ("500", "422")]
    flags = ["--no-retry-status", "410,422", "--header-file", f"Authorization={tmp_path}/token"]
    worker = work(queue, "--url", f"{app.url}/?key=querytoken", *flags)
    dead = [handle.wait(SOON) for handle in handles]
    outcomes = [(package.attempts, package.last_failure.code) for package in dead]
    assert outcomes == [(2, "http:500"), (1, "http:422")]
    shown = worker.output + "".join(package.last_failure.message for package in dead)
    assert "no such user" in shown and "HTTP 500" in worker.output
    signatures = [request.headers["webhook-signature"][3:] for request in app.requests]
    assert [secret for secret in ["headertoken", "querytoken", SECRET[6:], *signatures] if secret in shown] == []


def test_other_statuses_and_dropped_connections_spend_attempts(client, new_queue, app, work):
    queue = new_queue(max_attempts=2, backoff={"initial": 0.001})
    app.listen(lambda request: reply(int(request.body), b"", f"location: {app.url}/moved") if request.body else None)
    work(queue, "--url", app.url)
    for status in ("307", "400", "401", "404", "422", "500", "504", ""):
        app.requests.clear()
        package = client.submit(queue, status).wait(SOON)
        assert (package.state, package.last_failure.code) == (State.DEAD, f"http:{status}" if status else "connection")
        assert [(one.path, one.headers["wharf-attempt"]) for one in app.requests] == [("/", "1"), ("/", "2")]


@pytest.mark.parametrize("status", [429, 503])
def test_a_deferred_package_spends_no_attempt_while_others_complete(client, new_queue, app, work, status):
    queue = new_queue(max_attempts=1)
    app.listen(lambda request: reply(int(request.body)))
    deferred = client.submit(queue, str(status))
    worker = work(queue, "--url", app.url)
    worker.expect(f"HTTP {status}; retrying in 1s, no attempt counted")
    assert client.submit(queue, "200").wait(SOON).state == State.COMPLETED
    worker.expect("no attempt counted", count=2)
    app.respond = lambda request: reply(200)
    assert deferred.wait(SOON).state == State.COMPLETED
    assert worker.output.count("retrying in 1s,") == 1
    assert len({request.headers["webhook-id"] for request in app.requests}) == 2


@pytest.mark.parametrize("response", [reply(401), reply(404), reply(500), reply(504), None])
def test_an_undeclared_failure_counts_although_every_request_fails(client, new_queue, app, work, response):
    queue = new_queue(max_attempts=1)
    handles = [client.submit(queue) for _ in range(12)]
    app.listen(lambda request: response)
    worker = work(queue, "--url", app.url, "--concurrency", "4")
    assert {handle.wait(SOON).state for handle in handles} == {State.DEAD}
    assert len(app.requests) == len(handles)
    assert "probing" not in worker.output


@pytest.mark.parametrize("status", [404, 502, 503])
def test_a_backlog_survives_an_outage(client, new_queue, app, work, status):
    queue = new_queue(max_attempts=1)
    handles = [client.submit(queue) for _ in range(30)]
    app.listen(lambda request: reply(status))
    worker = work(queue, "--url", app.url, "--concurrency", "4", "--outage-status", "404")
    worker.expect("probing")
    worker.expect("no attempt counted", count=10)
    app.respond = lambda request: reply(200)
    assert {handle.wait(SOON).state for handle in handles} == {State.COMPLETED}
    worker.expect("is healthy again")


@pytest.mark.parametrize("status", [500, 502, 503])
def test_packages_that_keep_failing_while_others_succeed_die(client, new_queue, app, work, status):
    queue = new_queue(max_attempts=1)
    failing = [client.submit(queue, str(status)) for _ in range(4)]
    app.listen(lambda request: reply(int(request.body)))
    work(queue, "--url", app.url)

    def are_dead():
        assert client.submit(queue, "200").wait(SOON).state == State.COMPLETED
        return all(handle.get().state == State.DEAD for handle in failing)

    until(are_dead)
    assert {handle.get().last_failure.code for handle in failing} == {f"http:{status}"}


def test_a_no_retry_status_takes_precedence(client, queue, app, work):
    app.listen(lambda request: reply(503, b"", "retry-after: 3600"))
    work(queue, "--url", app.url, "--no-retry-status", "503")
    package = client.submit(queue).wait(SOON)
    assert (package.state, package.last_failure.code, len(app.requests)) == (State.DEAD, "http:503", 1)


@pytest.mark.parametrize(("status", "value"), [(429, "3600"), (500, "Thu, 01 Jan 2099 00:00:00 GMT")])
def test_retry_after_delays_its_package(client, queue, app, work, status, value):
    app.listen(lambda request: reply(int(request.body), b"", f"retry-after: {value}"))
    delayed, other = client.submit(queue, str(status)), client.submit(queue, "200")
    work(queue, "--url", app.url)
    assert other.wait(SOON).state == State.COMPLETED
    until(lambda: delayed.get().state == State.SCHEDULED)
    package = delayed.get()
    assert (package.last_failure is None) == (status == 429)
    assert timedelta(minutes=59) < package.not_before - package.create_time < timedelta(hours=25)


def test_nothing_is_held_or_spent_while_connections_fail(client, new_queue, app, work):
    queue = new_queue(max_attempts=1)
    handles = [client.submit(queue, "x") for _ in range(10)]
    worker = work(queue, "--url", app.url, "--concurrency", "4")
    worker.expect("cannot connect to", count=2)
    until(lambda: [(one.max_in_flight, one.leased) for one in client.list_workers(queue)] == [(0, 0)])
    app.listen()
    assert {handle.wait(SOON).state for handle in handles} == {State.COMPLETED}
    worker.expect("is available again")


def test_every_slot_is_used_after_a_pause(client, queue, app, work):
    work(queue, "--url", app.url, "--concurrency", "3").expect("pausing deliveries")
    for _ in range(3):
        client.submit(queue)
    app.listen(lambda request: b"")
    until(lambda: len(app.requests) == 3)


@pytest.mark.parametrize("how", ["signal", "drain", "seal"])
def test_a_paused_worker_stops(client, queue, app, work, how):
    worker = work(queue, "--url", app.url)
    [paused] = until(lambda: [one for one in client.list_workers(queue) if one.max_in_flight == 0])
    if how == "signal":
        worker.process.terminate()
    elif how == "drain":
        client.drain_worker(paused.session)
    else:
        client.seal_queue(queue)
    assert worker.wait() == 0


def test_work_is_not_repeated_for_an_unusable_result(client, new_queue, app, work):
    queue = new_queue(max_result=4, max_attempts=2, backoff={"initial": 0.001})
    cases = [
        (reply(200, b"12345"), "RESULT_TOO_LARGE"),
        (reply(200, bytes((8 << 20) + 1)), "RESULT_TOO_LARGE"),
        (reply(200, b"1234")[:-1], "RESULT_INCOMPLETE"),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n", "RESULT_INCOMPLETE"),
    ]
    app.listen(lambda request: cases[int(request.body)][0])
    worker = work(queue, "--url", app.url)
    for index, (_, code) in enumerate(cases):
        package = client.submit(queue, str(index)).wait(SOON)
        assert (package.state, package.last_failure.code, len(app.requests)) == (State.DEAD, code, index + 1)
    worker.expect("work was done", count=2)
    worker.expect("not retrying", count=2)


def test_a_command_with_too_much_output_is_not_repeated(client, new_queue, work):
    queue = new_queue(max_result=4, max_attempts=2, backoff={"initial": 0.001})
    worker = work(queue, "--exec", "cat")
    package = client.submit(queue, "12345").wait(SOON)
    assert (package.attempts, package.last_failure.code) == (1, "RESULT_TOO_LARGE")
    worker.expect("max_result is 4")


@pytest.mark.parametrize(("response", "why"), [(b"", "without a response"), (b"not HTTP\r\n", "is invalid")])
def test_a_request_is_sent_once_on_its_own_connection(client, queue, app, work, response, why):
    def keep_alive(request):
        request.connection.sendall(request.body)
        return b"" if request.body else None

    app.listen(keep_alive)
    work(queue, "--url", app.url)
    assert client.submit(queue, reply(200)).wait(SOON).state == State.COMPLETED
    assert why in client.submit(queue, response, max_attempts=1).wait(SOON).last_failure.message
    first, second = app.requests
    assert first.connection is not second.connection and first.headers["connection"] == "close"


def test_a_response_counts_although_the_request_was_not_read(client, new_queue, app, work):
    class Rejecting(Handler):
        def do_POST(self):
            self.send_error(413)

    app.RequestHandlerClass = Rejecting
    app.listen()
    queue = new_queue(max_payload=8 << 20, max_attempts=5, backoff={"initial": 0.001})
    worker = work(queue, "--url", app.url)
    assert client.submit(queue, bytes(6 << 20)).wait(SOON).state == State.DEAD
    assert worker.output.count("HTTP 413") == 5


def test_an_empty_result_has_no_content_type(client, queue, app, work):
    app.listen(lambda request: reply(200, b"", "content-type: application/json"))
    work(queue, "--url", app.url)
    assert not client.submit(queue).wait(SOON).result()


def test_the_timeout_includes_the_response_body(client, new_queue, app, work):
    def stall(request):
        request.connection.sendall(request.body)
        return b""

    queue = new_queue(max_attempts=1)
    app.listen(stall)
    silent, partial = client.submit(queue, b""), client.submit(queue, reply(200, b"whole")[:-1])
    work(queue, "--url", app.url, "--run-timeout", f"{STALL}s", "--concurrency", "2")
    assert silent.wait(SOON).last_failure.code == "timeout"
    failure = partial.wait(SOON).last_failure
    assert failure.code == "RESULT_INCOMPLETE" and f"within {STALL}s" in failure.message


def test_cancelling_closes_the_connection(client, queue, app, work):
    app.listen(lambda request: b"")
    handle = client.submit(queue)
    work(queue, "--url", app.url)
    [request] = until(lambda: app.requests)
    handle.cancel()
    until(lambda: request.connection.fileno() == -1)


@pytest.mark.parametrize("outlast_lease", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_running_request_finishes_after_sigterm(client, new_queue, app, work, outlast_lease):
    queue = new_queue(lease=10 if outlast_lease else 60)
    app.listen(lambda request: b"")
    running, waiting = client.submit(queue), client.submit(queue)
    worker = work(queue, "--url", app.url)
    [request] = until(lambda: app.requests)
    worker.process.terminate()
    worker.expect("draining")
    until(lambda: waiting.get().state == State.READY)
    if outlast_lease:
        assert client.submit(new_queue(), ttl=12).wait(SOON).state == State.EXPIRED
    request.connection.sendall(reply(200, b"late"))
    assert worker.wait() == 0
    assert (running.get().result_bytes, len(app.requests)) == (b"late", 1)


def test_a_manifest_with_a_private_ca_and_rotating_secrets(node, client, queue, app, work, tmp_path):
    for name in ("tls", "other"):
        node.run("tls", "init", "localhost", "--dir", str(tmp_path / name))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "tls/node-1/tls.crt", tmp_path / "tls/node-1/tls.key")
    app.socket = context.wrap_socket(app.socket, server_side=True, do_handshake_on_connect=False)
    app.listen()
    url = app.url.replace("http", "https")
    untrusting = work(queue, "--url", url, "--url-ca", tmp_path / "other/ca.crt")
    untrusting.expect("unknown CA")
    untrusting.process.terminate()
    assert untrusting.wait() == 0

    (tmp_path / "secret").write_text(NEW_SECRET)
    (tmp_path / "workers.toml").write_text(f"""
        [[worker]]
        name = "web"
        queue = "{queue}"
        url = "{url}"
        url_ca = "tls/ca.crt"
        secret_file = "secret"
        headers = {{ Content-Type = "text/csv" }}
    """)
    worker = work("--manifest", tmp_path / "workers.toml")

    def deliver():
        assert client.submit(queue, b"x").wait(SOON).result_bytes == b"x"
        verify(app.requests[-1], NEW_SECRET)
        return app.requests[-1].headers

    assert deliver()["content-type"] == "text/csv"
    (tmp_path / "secret").write_text("")
    until(lambda: deliver() and "keeping the previous" in worker.output)
    (tmp_path / "secret").write_text(f"\ufeff{NEW_SECRET}\r\n\r\n{SECRET.rstrip('=')} \r\n", "utf-8")
    until(lambda: " " in deliver()["webhook-signature"])
    verify(app.requests[-1])


def test_commands_do_not_inherit_the_secret(client, queue, work):
    work(queue, "--exec", 'printf %s "${WHARF_SIGNING_SECRET-unset}"')
    assert client.submit(queue).wait(SOON).result_bytes == b"unset"


@pytest.mark.full
def test_a_backlog_of_results_on_a_slow_link_keeps_its_leases(app, work, stack):
    """The results take two leases to upload."""
    link = stack.enter_context(Tunnel(None, ONE_MEGABIT))
    cluster = stack.enter_context(Cluster(args=["--advertise-client", link.addr]))  # `wharf work` follows leader hints.
    link.target = cluster.addr
    client = stack.enter_context(Client(cluster.addr, follow_leader=False))
    client.create_queue("q", lease=16, max_attempts=1)
    client.submit_many([NewPackage("q", n) for n in range(100)])
    client.seal_queue("q")
    app.listen(lambda request: reply(200, bytes(40_000)))
    assert work("q", "--url", app.url, "--concurrency", "100", WHARF_ADDR=link.addr).wait(3 * SOON) == 0
    assert [package.state for package in client.list_packages("q")] == [State.COMPLETED] * 100


def test_invalid_settings_are_rejected_without_quoting_secrets(node, queue, app):
    url = ["--url", app.url]
    for args, secret, expected in [
        (["--url", app.url.replace("//", "//me:hunter2@")], SECRET, "user name or password"),
        ([*url, "--header", "hunter2"], SECRET, "NAME: VALUE"),
        ([*url, "--header", "A: hunter2\nB: c"], SECRET, "header `a`"),
        ([*url, "--header", "A: 1", "--header", "a: 2"], SECRET, "more than once"),
        ([*url, "--header", "Webhook-Id: hunter2"], SECRET, "set by the worker"),
        ([*url, "--no-retry-status", "200"], SECRET, "300"),
        ([*url, "--url-ca", "ca.crt"], SECRET, "https://"),
        ([*url, "--exec", "cat"], SECRET, "cannot be used with"),
        (["--exec", "cat", "--secret-file", "x"], SECRET, "cannot be used with"),
        (url, "whsec_hunter2", "24 bytes"),
        (url, "", "no secret"),
    ]:
        env = {**os.environ, "WHARF_ADDR": node.addr, "WHARF_SIGNING_SECRET": secret}
        done = subprocess.run([node.binary, "work", queue, *args], env=env, capture_output=True, text=True)
        assert done.returncode == 2 and expected in done.stderr and "hunter2" not in done.stderr, done.stderr


def test_the_receiver_in_the_guide(node, client, queue, work, program):
    source = re.search(r"```python\n(.*?)```", (ROOT / "docs/guides/http-delivery.md").read_text(), re.S)[1]
    receiver = program(source.replace("8000", "0"), node.addr, WHARF_SIGNING_SECRET=SECRET)
    port = until(lambda: re.search(r"port (\d+)\n", receiver.output))[1]
    work(queue, "--url", f"http://127.0.0.1:{port}/")
    assert client.submit(queue, "Ada").wait(SOON).result() == "Hello, Ada"
