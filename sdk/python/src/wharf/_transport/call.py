"""Unary calls: their attempts, pauses and deadline."""

import enum
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass

import grpc
from google.protobuf.message import Message

from .. import proto
from .._clock import monotonic
from .._convert import Duration, seconds
from .._middleware import SubmitMiddleware
from ..errors import DeadlineExceeded, Error, TlsError, UsageError
from . import search, status
from .attempt import Attempt
from .backoff import Backoff
from .node import BATCH_BYTES, MAX_MESSAGE_BYTES, SLOW_LINK_BYTES_PER_SECOND, Lane, Node
from .nodes import Nodes, method_of
from .operation import Operation, Signal, sleep

ATTEMPT_SECONDS = 5.0
"""Time for the first attempt of a call that can be repeated. It doubles whenever an attempt times out."""
SLOW_COMMIT_SHARE = 0.8
"""A node that reports an unknown outcome after this share of the attempt's time is alive, but commits slowly."""
SLOW_COMMIT_FACTOR = 8
WAIT_ATTEMPT_SECONDS = 300.0
POLL_SECONDS = 0.5
MIN_RETRY_SECONDS = 0.5
"""A retry with less time would probably time out, and so replace a definite error with an unknown outcome."""

log = logging.getLogger("wharf")


@dataclass(frozen=True)
class Context:
    """What a client's operations share."""

    nodes: Nodes
    timeout: float
    middleware: tuple[SubmitMiddleware, ...] = ()
    blocks: bool = False
    """The operations run on their callers' threads, and not under asyncio."""


type Start = Callable[[Node, str, bytes, float, Signal], Operation[Attempt | None]]
"""Starts an `Attempt` with a method, a request and a timeout. It returns None to leave that to grpcio."""


class Repeat(enum.Enum):
    """Whether a request may be sent again after an attempt with an unknown outcome."""

    READ = enum.auto()
    """Yes, and it changes nothing."""
    IDEMPOTENT = enum.auto()
    NEVER = enum.auto()

    @staticmethod
    def unless_conditional(if_revision: int | None) -> Repeat:
        """A repeated conditional write would report a mismatch with its own first attempt."""
        return Repeat.IDEMPOTENT if if_revision is None else Repeat.NEVER


class Retries:
    """Decides whether and when to try again, until a deadline."""

    def __init__(self, nodes: Nodes, timeout: float, repeat: Repeat) -> None:
        self.deadline = monotonic() + timeout
        self._margin = min(MIN_RETRY_SECONDS, timeout / 4)
        self._nodes, self._repeat = nodes, repeat
        self._backoff = Backoff()
        self._unknown = False
        self._tls_failures_left = len(nodes.config.addresses)

    def pause(self, error: Error) -> Operation[None]:
        """Waits before the next attempt, or raises the error."""
        self._unknown |= error.outcome_unknown
        self._tls_failures_left -= isinstance(error, TlsError)
        pause = self._backoff.pause(error.retry_after)
        safe = self._repeat is not Repeat.NEVER or not error.outcome_unknown
        may_pass = status.is_transient(error) or status.is_letter_held(error) or self._nodes.awaits_renewal(error)
        if may_pass and safe and self._tls_failures_left and self.left() - pause > self._margin:
            log.debug("retrying in %.3fs: %s", pause, error)
            yield from sleep(pause)
            if self.left() > self._margin:
                return
        raise self.final(error)

    def final(self, error: Error) -> Error:
        """Returns the error that ends the call, marked if any attempt may have been applied."""
        error.outcome_unknown = self._unknown and self._repeat is not Repeat.READ
        return error

    def left(self) -> float:
        return self.deadline - monotonic()


def find_node(nodes: Nodes, lane: Lane, signal: Signal, retries: Retries) -> Operation[Node]:
    while (node := nodes.find(lane, signal)) is None:
        if retries.left() <= 0:
            late = DeadlineExceeded(f"no node responded in time: {', '.join(nodes.config.addresses)}")
            late.reason = "DEADLINE"
            raise retries.final(late)
        yield signal, min(retries.left(), search.POLL)
    return node


def serialize(request: Message) -> bytes:
    data = request.SerializeToString()
    if len(data) > MAX_MESSAGE_BYTES:
        raise UsageError(f"the request has {len(data):,} bytes; the limit is {MAX_MESSAGE_BYTES:,}")
    return data


def invoke[R: Message](
    context: Context,
    request: Message,
    response: type[R],
    repeat: Repeat,
    timeout: Duration | None = None,
    rejection: Callable[[R], proto.Status] | None = None,
) -> Operation[R]:
    """Makes a call that the server answers promptly. The default timeout is the client's.

    `rejection` selects a status inside the response. Unless it is OK, it is handled as the status of the call.
    """
    limit = context.timeout if timeout is None else seconds(timeout)
    per_attempt = math.inf if repeat is Repeat.NEVER else ATTEMPT_SECONDS
    return (yield from retry(context.nodes, request, response, repeat, limit, per_attempt, rejection))


def invoke_waiting[R: Message](
    context: Context, request: Message, response: type[R], repeat: Repeat, timeout: Duration | None, subject: str
) -> Operation[R]:
    """Makes a call that waits for `subject` to finish. By default there is no timeout."""
    limit = math.inf if timeout is None else seconds(timeout)
    try:
        return (yield from retry(context.nodes, request, response, repeat, limit, WAIT_ATTEMPT_SECONDS))
    except DeadlineExceeded as error:
        late = DeadlineExceeded(f"{subject} did not finish within {limit:g}s", outcome_unknown=error.outcome_unknown)
        late.reason = "DEADLINE"
        raise late from None


def invoke_transfer[R: Message](
    context: Context, request: Message, response: type[R], repeat: Repeat, rejection: Callable[[R], proto.Status] | None
) -> Operation[R]:
    """Makes a call with a payload of any size. The timeout ends the retries, but an attempt is like a long wait."""
    nodes, limit = context.nodes, context.timeout
    return retry(nodes, request, response, repeat, limit, WAIT_ATTEMPT_SECONDS, rejection, interrupts=False)


def retry[R: Message](
    nodes: Nodes,
    request: Message,
    response: type[R],
    repeat: Repeat,
    timeout: float,
    per_attempt: float,
    rejection: Callable[[R], proto.Status] | None = None,
    interrupts: bool = True,
    first: Start | None = None,
) -> Operation[R]:
    method, data = method_of(request), serialize(request)
    lane = Lane.UPLOADS if len(data) > BATCH_BYTES else Lane.CALLS
    waits = per_attempt == WAIT_ATTEMPT_SECONDS
    per_attempt += len(data) / SLOW_LINK_BYTES_PER_SECOND
    retries = Retries(nodes, timeout, repeat)
    while True:
        signal = Signal()
        try:
            node = yield from find_node(nodes, lane, signal, retries)
            node = nodes.for_long_call(node, signal) if waits else node
            started, allowed = monotonic(), max(min(per_attempt, retries.left()), 0.001) if interrupts else per_attempt
            call: Attempt | None = None
            try:
                call = (yield from first(node, method, data, allowed, signal)) if first else None
                first = None
                call = call or nodes.start(node, method, data, None if allowed == math.inf else allowed)
                has_ended = yield from _await(nodes, node, call, started, repeat, waits)
            except BaseException:  # A signal handler can raise before `_await` has the call, or while it cancels it.
                node.direct.release(signal)
                if call:
                    call.cancel()
                raise
            finally:
                node.long_calls.discard(signal)
                node.sharing.callers.discard(signal)
        except UsageError as closed:
            raise retries.final(closed) from None
        if not has_ended:
            error: Error = status.unresponsive(node.address)
            nodes.timed_out(node, started)
        elif call.is_void:
            continue
        elif call.code() is grpc.StatusCode.OK:
            nodes.succeeded(node, call)
            result = response.FromString(call.result())
            if rejection is None or not rejection(result).code:
                return result
            error = status.from_status(rejection(result))
            nodes.report(node, error)
        elif call.code() is grpc.StatusCode.DEADLINE_EXCEEDED or monotonic() - started >= allowed:
            error = DeadlineExceeded(f"{node.address} did not respond within {allowed:.3g}s", outcome_unknown=True)
            # A wait that times out, or a caller in a hurry, says nothing about the node.
            if not waits and allowed >= ATTEMPT_SECONDS:
                nodes.timed_out(node, started)
                per_attempt *= 2
            error.reason = "DEADLINE"
        else:
            error = nodes.failed(node, call)
        if error.reason == "OUTCOME_UNKNOWN" and monotonic() - started >= SLOW_COMMIT_SHARE * allowed:
            per_attempt *= SLOW_COMMIT_FACTOR
        yield from retries.pause(error)


def _await(nodes: Nodes, node: Node, call: Attempt, started: float, repeat: Repeat, waits: bool) -> Operation[bool]:
    """Returns whether the attempt has ended by itself, or else the node has turned out to be dead."""
    try:
        while not call.done():
            yield call, POLL_SECONDS
            if not call.done() and repeat is not Repeat.NEVER and nodes.is_unresponsive(node, started, not waits):
                return False
        return True
    finally:
        if not waits and monotonic() - started >= search.STAGGER and not search.has_answered(call):
            nodes.abandoned(node)
        call.cancel()
