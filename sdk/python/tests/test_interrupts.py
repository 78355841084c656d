"""At each point of a blocking call, a signal handler's exception reaches the caller and leaves the client usable."""

import errno
import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from types import CodeType

import pytest

import wharf
from support import SOON, until
from wharf import proto
from wharf._transport import stream
from wharf._transport.interrupts import shielded
from wharf._transport.nodes import Nodes
from wharf.testing import Cluster

TOOL, EVENTS = 4, sys.monitoring.events


class Interrupt(TimeoutError, RuntimeError):
    """Looks like an error of a socket, a file or a lock."""


def is_interrupted(action: Callable[[], object], point: int) -> bool:
    """Raises `Interrupt` at one of the points where Python runs signal handlers. Returns False if there are fewer."""
    thread, points, raised = threading.get_ident(), itertools.count(), []

    def visit(code: CodeType, *_: object) -> None:
        if threading.get_ident() != thread or code is is_interrupted.__code__ or raised:
            return
        if next(points) >= point and not is_finalizing():
            raised.append(f"{code.co_qualname} ({code.co_filename}:{sys._getframe(1).f_lineno})")
            raise Interrupt(errno.ETIMEDOUT, "the handler's")

    def returned(code: CodeType, _offset: int, function: object, _argument: object) -> None:
        if getattr(function, "__name__", "") != "__enter__":  # Python first enters the `with` block.
            visit(code)

    def jumped(code: CodeType, source: int, target: int) -> None:
        if target < source:
            visit(code)

    callbacks = {EVENTS.PY_START: visit, EVENTS.PY_RESUME: visit, EVENTS.C_RETURN: returned, EVENTS.JUMP: jumped}
    sys.monitoring.use_tool_id(TOOL, "interrupts")
    for event, callback in callbacks.items():
        sys.monitoring.register_callback(TOOL, event, callback)
    sys.monitoring.set_events(TOOL, EVENTS.PY_START | EVENTS.PY_RESUME | EVENTS.CALL | EVENTS.JUMP)
    try:
        action()
    except Interrupt:
        return True
    finally:
        sys.monitoring.free_tool_id(TOOL)
        print("interrupted in", *raised)
    assert not raised, "the exception did not reach the caller"
    return False


def is_finalizing() -> bool:
    """Python discards an exception in a finalizer or in the callback of a weak reference."""
    frame = sys._getframe()
    while frame := frame.f_back:
        if frame.f_code.co_name in ("__del__", "_remove", "remove") or frame.f_code.co_qualname == "finalize.__call__":
            return True
    return False


def interruptions(action: Callable[[], object]) -> Iterator[None]:
    """Yields after an interruption at each point in turn."""
    point = 0
    while is_interrupted(action, point):
        point += 1
        yield
    assert point > 10


def in_thread[T](action: Callable[[], T]) -> Future[T]:
    """Unlike an executor's thread, one that hangs does not keep the tests from exiting."""

    def run() -> None:
        try:
            outcome.set_result(action())
        except BaseException as error:
            outcome.set_exception(error)

    outcome = Future[T]()
    threading.Thread(target=run, daemon=True).start()
    return outcome


def watch_once(client: wharf.Client, queue: str) -> None:
    with client.watch(queue):
        pass


type Call = Callable[[wharf.Client, str], object]

CALLS: dict[str, Call] = {
    "unary": lambda client, _: client.rpc(proto.GetStatusRequest(), proto.GetStatusResponse),
    "submit_many": lambda client, queue: client.submit_many([wharf.NewPackage(queue)]),
    "watch": watch_once,
}


@pytest.mark.parametrize("call", CALLS)
def test_a_call_through_grpcio(node: Cluster, queue: str, call: str) -> None:
    client = wharf.Client(node.addr)
    CALLS[call](client, queue)
    for _ in interruptions(lambda: CALLS[call](client, queue)):
        in_thread(lambda: CALLS[call](client, queue)).result(SOON)
    client.close()


def test_a_handler_that_runs_inside_a_debugger() -> None:
    """A trace function is Python code, so a handler can then also run before any line."""

    def trace(_frame: object, event: str, _argument: object) -> object:
        if event == "line" and next(lines) == point:
            raise Interrupt
        return trace

    for point in itertools.count():  # noqa: B007
        lines = itertools.count()
        with suppress(Interrupt):
            sys.settrace(trace)
            assert shielded(int, "7") == 7
            sys.settrace(None)
            break
    assert point > 5


def test_a_first_call_that_searches_for_a_node(node: Cluster, queue: str) -> None:
    """Neither address is the one that the node advertises, so the client also verifies that."""
    port = node.addr.rpartition(":")[2]
    addresses = [f"localhost:{port}", f"[::ffff:127.0.0.1]:{port}"]
    client = wharf.Client(addresses)
    for _ in interruptions(lambda: client.submit(queue)):  # noqa: B023
        in_thread(lambda: client.get_queue(queue)).result(SOON)  # noqa: B023
        while client._context.nodes.pick().address != node.addr:  # The test's timeout ends this if it is stuck.
            client.get_queue(queue)
        client.close()
        client = wharf.Client(addresses)
    client.close()


def test_a_direct_submit(node: Cluster, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_direct() -> bool:
        through_grpcio.clear()
        id = f"id-{next(numbers)}"
        assert client.submit(queue, id=id).id == id
        return not through_grpcio

    client, numbers, through_grpcio, start = wharf.Client(node.addr), itertools.count(), [], Nodes.start
    monkeypatch.setattr(Nodes, "start", lambda *args: through_grpcio.append(args) or start(*args))
    until(is_direct)
    for _ in interruptions(lambda: client.submit(queue)):
        until(lambda: is_direct() or is_direct() or is_direct(), "a direct submit")
    client.close()


def test_the_submits_of_other_threads_succeed(node: Cluster, queue: str) -> None:
    def submit() -> None:
        while not stop.is_set():
            assert not client.submit(queue).duplicate

    client, stop = wharf.Client(node.addr), threading.Event()
    client.submit(queue)
    others = [in_thread(submit) for _ in range(3)]
    try:
        for _ in interruptions(lambda: client.submit(queue)):
            pass
    finally:
        stop.set()
    for other in others:
        other.result(SOON)
    client.close()


def test_a_watch_continues(client: wharf.Client, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def skip_to(id: str) -> None:
        while events.next(SOON).package.id != id:
            pass

    monkeypatch.setattr(stream, "MAX_BUFFERED", 1)
    with client.watch(queue) as events:
        client.submit(queue)
        for _ in interruptions(events.next):
            in_thread(lambda: skip_to(client.submit(queue).id)).result(SOON)
            client.submit(queue)


def test_a_renewed_token_is_read(tmp_path: Path) -> None:
    (file := tmp_path / "token").write_text("first")
    nodes = wharf.Client(token_file=file)._context.nodes
    file.write_text(token := "second")
    for _ in interruptions(nodes.credentials):
        assert nodes.credentials().token == token
        file.write_text(token := token + "!")
