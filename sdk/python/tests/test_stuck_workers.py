"""Handlers that keep their slots after their timeout or lease, and the probes that show a worker's health."""

import logging
import math
import os
import socket
import sys
import threading
from unittest.mock import Mock

import pytest

import wharf
from support import HOUR, SOON, ask_probe, probe_port, time_out, until
from wharf import _frames, proto
from wharf._connection import probes
from wharf._connection.session import Session, Settings
from wharf._worker import runtime as runtime_module
from wharf._worker.handlers import Handlers
from wharf._worker.runtime import GIVE_UP_SECONDS, Runtime, Shutdown
from wharf.testing import Cluster

SETTINGS = Settings("w", {}, 2, None, None, 300, None, True)


def test_readiness_follows_the_worker_and_liveness_fails_only_after_five_minutes_of_being_stuck():
    def answers(now, **health):
        return [probes.Health(**health).answer(path, now)[1] for path in ("/readyz", "/livez")]

    assert answers(300, is_connected=True) == ["ok", "ok"]
    assert answers(300) == ["disconnected", "ok"]
    assert answers(300, is_connected=True, is_draining=True) == ["draining", "ok"]
    assert answers(299, is_connected=True, stuck_since=0) == ["stuck", "ok"]
    assert answers(300, is_connected=True, stuck_since=0) == ["stuck", "stuck for five minutes"]


def test_a_worker_is_stuck_while_every_slot_has_outlived_its_grace_period(monkeypatch, caplog):
    caplog.set_level(logging.INFO, "wharf")
    monkeypatch.setattr(runtime_module, "monotonic", clock := Mock(return_value=1))
    handlers = Handlers()
    handlers.add("q", None, print, None)
    runtime = Runtime(handlers, SETTINGS, Shutdown(), math.inf)
    runtime._channel = Mock()

    def is_stuck(after):
        clock.return_value += after
        runtime._handle([(_frames.TICK, 0, 0, math.inf, b"")])
        [alive] = _frames.Reader(Mock(recv=lambda _: runtime._channel.sendall.call_args.args[0])).read()
        return bool(alive[3])

    runtime._delivered(0, [proto.Delivery(package={"queue": "q"}, fence=fence) for fence in (1, 2)])
    assert not is_stuck(0)
    first, _ = runtime.take(wait=False), runtime.take(wait=False)
    runtime._revoke({1: "cancelled"})
    assert not is_stuck(3600), "the other handler still has its lease"
    runtime._revoke({2: "cancelled"})
    assert [is_stuck(GIVE_UP_SECONDS), is_stuck(1), is_stuck(3600)] == [False, True, True]
    runtime.finish(first, (_frames.DONE, 0, b""))
    assert not is_stuck(0)
    assert [each.levelname for each in caplog.records if "stuck" in each.message] == ["ERROR", "INFO"]


def test_a_stuck_session_says_so_after_each_hello_and_never_with_credit():
    session, stream = Session(0, {"q": []}, SETTINGS, Mock(), Mock(), Mock(), False), Mock()
    session._stream, session._hello_credit = stream, 1
    session.set_limit(0, is_stuck=True)
    for _ in range(2):
        session._welcome(stream, proto.Welcome(), 0)
    session.set_limit(1, is_stuck=True)
    session.set_limit(0)
    session.set_limit(1)
    sent = [proto.WorkRequest.FromString(call.args[0]).set_credit for call in stream.send.call_args_list]
    assert [(each.max_in_flight, each.stuck) for each in sent] == [(0, True), (0, True), (0, False), (1, False)]


def statuses(client, queue):
    return {(each.status, each.max_in_flight) for each in client.list_workers(queue)}


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.usefixtures("manual_timeouts")
def test_hung_threads_lower_the_credit_until_the_worker_is_stuck(node, client, queue, stack, caplog, is_batch):
    caplog.set_level(logging.INFO, "wharf")
    worker = wharf.Worker(node.addr, concurrency=2, probes="127.0.0.1:0")
    gates = {id: threading.Event() for id in "ab"}

    def handle(package):
        package = package[0] if is_batch else package
        if gate := gates.get(package.id):
            time_out(package)
            gate.wait()

    (worker.batch_handler(queue, size=1, timeout=HOUR) if is_batch else worker.handler(queue, timeout=HOUR))(handle)
    stack.enter_context(worker.background())
    for gate in gates.values():
        stack.callback(gate.set)
    port = probe_port(lambda: caplog.text)
    assert client.submit(queue, id="a", max_attempts=1).wait(SOON).state == "DEAD"
    until(lambda: statuses(client, queue) == {("ATTACHED", 1)}, "a credit of 1")
    assert ask_probe(port, "/readyz") == (200, "ok")

    assert client.submit(queue, id="b", max_attempts=1).wait(SOON).state == "DEAD"
    waiting = client.submit(queue)
    until(lambda: statuses(client, queue) == {("STUCK", 0)}, "a stuck worker")
    assert (waiting.get().state, ask_probe(port, "/readyz"), ask_probe(port, "/livez")) == (
        "READY",
        (503, "stuck"),
        (200, "ok"),
    )

    gates["a"].set()
    assert waiting.wait(SOON).state == "COMPLETED"
    assert (statuses(client, queue), ask_probe(port, "/readyz")) == ({("ATTACHED", 1)}, (200, "ok"))
    assert caplog.text.count("the worker is stuck") == 1


@pytest.mark.usefixtures("manual_timeouts")
def test_one_handler_that_blocks_the_event_loop_holds_every_slot(node, client, queue, stack):
    worker, gate = wharf.Worker(node.addr, concurrency=4), threading.Event()

    @worker.handler(queue, timeout=HOUR)
    async def handle(package):
        if package.id == "blocks":
            time_out(package)
            gate.wait()

    stack.enter_context(worker.background())
    stack.callback(gate.set)
    assert client.submit(queue, id="blocks", max_attempts=1).wait(SOON).state == "DEAD"
    waiting = client.submit(queue)
    until(lambda: statuses(client, queue) == {("STUCK", 0)}, "a stuck worker")
    until(lambda: waiting.get().state == "READY", "the release of the prefetched package")
    gate.set()
    assert waiting.wait(SOON).state == "COMPLETED"


TASKS = """
import ctypes, os, wharf
app = wharf.App()

@app.task(queue="jobs")
def hold_the_gil(pipe: str) -> None:
    descriptor = os.open(pipe, os.O_RDWR)
    print("holding", flush=True)
    ctypes.PyDLL(None).read(descriptor, ctypes.create_string_buffer(1), 1)

@app.task(queue="jobs")
def wait(pipe: str) -> None:
    print("waiting", flush=True)
    open(pipe).read(1)
"""


def test_the_probes_of_the_worker_command(program, stack, tmp_path):
    (tmp_path / "jobs.py").write_text(TASKS)
    os.mkfifo(pipe := tmp_path / "pipe")
    cluster = stack.enter_context(Cluster())
    command = [sys.executable, "-m", "wharf", "worker", "jobs:app", "--probes", "127.0.0.1:0"]
    running = program(f"import os; os.chdir({str(tmp_path)!r}); os.execv({sys.executable!r}, {command})", cluster.addr)
    port = probe_port(lambda: running.output)

    def expect(status, text):
        until(lambda: ask_probe(port, "/readyz?verbose") == (status, text), text)
        assert ask_probe(port, "/livez") == (200, "ok")

    expect(200, "ok")
    assert ask_probe(port, "/") == (404, "use /livez or /readyz")
    cluster.kill(1)
    expect(503, "disconnected")
    cluster.start(1)
    expect(200, "ok")

    client = stack.enter_context(wharf.Client(cluster.addr))
    holding = client.submit("jobs", {"pipe": str(pipe)}, kind="jobs.hold_the_gil")
    running.expect("holding")
    expect(200, "ok")
    pipe.write_text("x")
    assert holding.wait(SOON).state == "COMPLETED"

    client.submit("jobs", {"pipe": str(pipe)}, kind="jobs.wait")
    running.expect("waiting\n")
    running.process.terminate()
    expect(503, "draining")
    pipe.write_text("x")
    assert running.wait() == 0


def test_a_worker_that_exceeds_max_silence_is_stuck(node, client, queue, program):
    source = """
        import ctypes, logging, os, wharf
        logging.basicConfig(level="INFO")
        worker = wharf.Worker(max_silence=1, probes="127.0.0.1:0")
        worker.handler(os.environ["QUEUE"])(lambda package: ctypes.PyDLL(None).pause())
        worker.run()
    """
    running = program(source, node.addr, QUEUE=queue)
    port = probe_port(lambda: running.output)
    client.submit(queue)
    until(lambda: ask_probe(port, "/readyz") == (503, "stuck"), "a stuck worker")


@pytest.mark.parametrize("address", ["8080", ":8080", "localhost", "localhost:65536", "localhost:http", 8080, ""])
def test_an_invalid_address(address):
    with pytest.raises(wharf.UsageError, match=r"probes is .*; use HOST:PORT"):
        wharf.Worker(probes=address)


def test_a_port_that_is_in_use_stops_the_worker(node, queue, stack):
    address = f"127.0.0.1:{stack.enter_context(socket.create_server(('127.0.0.1', 0))).getsockname()[1]}"
    worker = wharf.Worker(node.addr, probes=address)
    worker.handler(queue)(print)
    with pytest.raises(wharf.Error, match=f"^cannot serve probes on {address}: Address already in use$"):
        worker.run()
