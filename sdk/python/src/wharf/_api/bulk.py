"""Bulk submission: batches pipelined over one `SubmitStream`."""

import copy
from collections.abc import Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass, field
from typing import cast

from .. import _django_commit, _tracing, proto
from .._clock import monotonic
from .._convert import Duration, seconds
from .._middleware import submitting
from .._transport import status
from .._transport.call import (
    ATTEMPT_SECONDS,
    MIN_RETRY_SECONDS,
    POLL_SECONDS,
    Context,
    Repeat,
    Retries,
    find_node,
    invoke,
    serialize,
)
from .._transport.node import BATCH_BYTES, MAX_MESSAGE_BYTES, SLOW_LINK_BYTES_PER_SECOND, Lane
from .._transport.operation import Operation, Signal, sleep
from .._transport.stream import Stream
from ..errors import BatchError, DeadlineExceeded, Error, InvalidArgument, UsageError
from ..types import NewPackage, Receipt
from . import order
from .messages import fill_package, new_id, to_receipt

BATCH_PACKAGES = 1000
BATCHES_IN_FLIGHT = 32
"""Up to 8 MiB, which is also the flow control window of the stream."""
MAX_PACKAGE_BYTES = MAX_MESSAGE_BYTES - 2 * BATCH_BYTES

_METHOD = proto.METHODS["wharf.v1.SubmitStreamRequest"]


def submit_many(
    context: Context, packages: Iterable[NewPackage], *, atomic: bool = False, timeout: Duration | None = None
) -> Operation[list[Receipt]]:
    """Submits any number of packages in pipelined batches, and returns their handles in input order.

    An iterator is consumed lazily, unless the client has middleware. If some packages are rejected, the others are
    still submitted, and `BatchError` reports the outcome and id of each. The timeout limits the time without progress.

    The call slows down to a quota's submit rate. A package that would wait for longer than the timeout is rejected.

    An exception of the input or of a payload's encoding is raised once the packages already sent have an outcome. Its
    attribute `wharf_results` lists those outcomes. An invalid option counts as a rejection.

    If a package fails for a retryable reason, such as a full queue, later ones fail too if they share its queue and its
    group or unique key, or name it in `after`. Repeating the call with the same ids therefore keeps their order.

    With `atomic`, up to 1,000 packages are either all accepted or all rejected, and the rejection itself is raised.
    It also has `wharf_results`.
    """
    with submitting(context.middleware, packages) as prepared:
        return (yield from _submit(context, prepared, atomic, timeout))


def _submit(
    context: Context, packages: Iterable[NewPackage], atomic: bool, timeout: Duration | None
) -> Operation[list[Receipt]]:
    trace = _tracing.current_labels()
    limit = context.timeout if timeout is None else seconds(timeout)
    if atomic:
        request = proto.SubmitRequest(atomic=True)
        for package in packages:
            _fill(request.packages.add(), package, trace)
            _django_commit.check_dependencies(request.packages[-1])
        if not request.packages:
            return []
        try:
            response = yield from _submit_atomically(context, request, limit)
        except Error as error:
            vars(error)["wharf_results"] = [_about(error, each.queue, each.id) for each in request.packages]
            raise
        return [to_receipt(result) for result in response.results]
    pipeline = _Pipeline(context, _batches(packages, trace), limit)
    results = yield from pipeline.run(finite=isinstance(packages, Sized))
    if pipeline.input_error is not None:
        vars(pipeline.input_error)["wharf_results"] = results
        raise pipeline.input_error
    if any(isinstance(result, Error) for result in results):
        raise BatchError(results)
    return cast("list[Receipt]", results)


def rate_delay(error: Error) -> float | None:
    """The seconds to wait, if a quota's submit rate has caused the error."""
    return error.retry_after if error.reason == "QUOTA_EXCEEDED" and error.metadata.get("unit") == "rate" else None


def _can_wait(error: Error, left: float) -> bool:
    """Whether a submit rate allows another attempt early enough for its response to arrive."""
    return (delay := rate_delay(error)) is not None and delay < left - min(MIN_RETRY_SECONDS, left / 4)


def _submit_atomically(context: Context, request: proto.SubmitRequest, left: float) -> Operation[proto.SubmitResponse]:
    deadline, unknown = monotonic() + left, False
    while True:
        try:
            return (yield from invoke(context, request, proto.SubmitResponse, Repeat.IDEMPOTENT, left))
        except Error as error:
            error.outcome_unknown = unknown = unknown or error.outcome_unknown
            if not _can_wait(error, deadline - monotonic()):
                raise
            yield from sleep(error.retry_after or 0)
            if (left := deadline - monotonic()) <= 0:
                raise


def _fill(message: proto.NewPackage, package: NewPackage, trace: Mapping[str, str]) -> int:
    fill_package(message, package.queue, package.payload, package.options, trace)
    if not message.id:
        message.id = new_id()
    if (size := message.ByteSize()) > MAX_PACKAGE_BYTES:
        raise UsageError(f"the package has {size:,} bytes; the limit is {MAX_PACKAGE_BYTES:,}")
    return size


def _about(error: Error, queue: str, id: str) -> Error:
    """Returns a copy of the error that names one package."""
    error = copy.copy(error)
    error.metadata = {"queue": queue, **error.metadata, "id": id}
    return error


@dataclass
class _Batch:
    """The unconfirmed packages of one request."""

    request: proto.SubmitStreamRequest = field(default_factory=proto.SubmitStreamRequest)
    positions: list[int] = field(default_factory=list)
    """The input position of each package."""
    invalid: dict[int, Error] = field(default_factory=dict)
    """The packages that could not be encoded, by input position."""
    awaited: set[order.Key] = field(default_factory=set)
    has_dependencies: bool = False
    in_flight: bool = False
    uncertain: bool = False
    """An earlier attempt may have been applied."""
    _owned: set[order.Key] | None = None

    def follows(self, earlier: _Batch) -> bool:
        if not self.has_dependencies:
            # A batch awaits the same groups and unique keys that it owns.
            return not self.awaited.isdisjoint(earlier.awaited)
        if earlier._owned is None:
            earlier._owned = {key for package in earlier.request.packages for key in order.owned(package)}
        return not self.awaited.isdisjoint(earlier._owned)


def _batches(packages: Iterable[NewPackage], trace: Mapping[str, str]) -> Iterator[_Batch]:
    batch, size = _Batch(), 0
    for position, package in enumerate(packages):
        try:
            added = _fill(batch.request.packages.add(), package, trace)
        except UsageError as error:
            del batch.request.packages[-1]
            id = str(package.options.get("id") or new_id())
            batch.invalid[position] = _about(error, str(package.queue), id)
            continue
        _django_commit.check_dependencies(batch.request.packages[-1])
        if added > BATCH_BYTES and batch.positions:  # A proxy may accept it only alone.
            alone = _Batch(proto.SubmitStreamRequest(packages=[batch.request.packages.pop()]))
            yield batch
            batch = alone
        size += added
        batch.positions.append(position)
        if package.options and not order.OPTIONS.isdisjoint(package.options):
            batch.awaited.update(order.awaited(batch.request.packages[-1]))
            batch.has_dependencies |= "after" in package.options
        if len(batch.positions) == BATCH_PACKAGES or size >= BATCH_BYTES:
            yield batch
            batch, size = _Batch(), 0
    yield batch


class _Pipeline:
    """Keeps several batches in flight, but only one for each ordering key.

    After a break, it resends the unconfirmed packages in order, with the same ids. The window then starts at one batch
    and grows with each response, or a proxy that ends every stream after some bytes would do so before the first.
    If that batch is cut off too, it is sent as a unary call, because a proxy can report that a request is too large
    only before the node's response has begun.

    Once a submit rate has refused a package, the window stays at one batch, or a later one could overtake it.
    """

    def __init__(self, context: Context, batches: Iterator[_Batch], timeout: float) -> None:
        self._context, self._nodes = context, context.nodes
        self._batches = batches
        self._timeout = timeout
        self._results: dict[int, Receipt | Error] = {}
        self.input_error: Exception | None = None
        self._patience = ATTEMPT_SECONDS
        self._sent_at = 0.0
        self._window = self._max_window = BATCHES_IN_FLIGHT
        # By `seq`, in input order.
        self._pending: dict[int, _Batch] = {}
        # The keys of packages that failed for a retryable reason.
        self._stopped: dict[order.Key, Error] = {}
        # Why the server refused the last attempt.
        self._refusal: Error | None = None
        self._progress()

    def run(self, finite: bool) -> Operation[list[Receipt | Error]]:
        """After an error that ends the call, only a `finite` input is read to its end."""
        try:
            while (error := (yield from self._attempt())) is not None:
                too_large, was_alone, self._window = error.reason == "MESSAGE_TOO_LARGE", self._window == 1, 1
                for batch in self._in_flight():
                    batch.uncertain |= error.outcome_unknown or too_large  # A proxy may limit the whole stream.
                    batch.in_flight = False
                self._refusal = None if error.outcome_unknown or too_large or status.is_transport(error) else error
                if _can_wait(error, self._retries.left()):
                    self._max_window = 1
                    yield from sleep(error.retry_after or 0)
                elif not too_large:
                    yield from self._retries.pause(error)
                if was_alone and self._pending and (too_large or (error.outcome_unknown and not error.reason)):
                    yield from self._send_as_call(next(iter(self._pending.values())))
        except Error as error:
            if not self._pending and not self._results:
                raise
            self._fail_pending(error)
            while finite and self._read():
                self._fail_pending(error)
        return [self._results[position] for position in range(len(self._results))]

    def _send_as_call(self, batch: _Batch) -> Operation[None]:
        request, left = proto.SubmitRequest(packages=batch.request.packages), max(self._retries.left(), 0.001)
        try:
            response = yield from invoke(self._context, request, proto.SubmitResponse, Repeat.IDEMPOTENT, left)
        except InvalidArgument as error:
            self._stopped.update((key, error) for package in request.packages for key in order.owned(package))
            self._fail_batch(batch, error)
            self._progress()
        else:
            self._record(proto.SubmitStreamResponse(seq=batch.request.seq, results=response.results))

    def _fail_pending(self, error: Error) -> None:
        for batch in list(self._pending.values()):
            self._fail_batch(batch, error)

    def _fail_batch(self, batch: _Batch, error: Error) -> None:
        outcome = order.with_outcome(error, batch.uncertain or batch.in_flight)
        for index in range(len(batch.positions)):
            self._fail(batch, index, outcome)
        del self._pending[batch.request.seq]

    def _fail(self, batch: _Batch, index: int, error: Error) -> None:
        package = batch.request.packages[index]
        self._results[batch.positions[index]] = _about(error, package.queue, package.id)

    def _read(self) -> bool:
        """Takes the next batch from the input, and returns False at its end."""
        started = monotonic()
        try:
            batch = next(self._batches, None)
        except Exception as error:
            self.input_error, batch = error, None
        self._retries.deadline += monotonic() - started  # A slow input is not the cluster's fault.
        if batch is None:
            return False
        self._results.update(batch.invalid)
        if batch.positions:
            batch.request.seq = batch.positions[0]
            self._pending[batch.request.seq] = batch
        return True

    def _progress(self) -> None:
        self._retries = Retries(self._nodes, self._timeout, Repeat.IDEMPOTENT)
        self._refusal = None

    def _attempt(self) -> Operation[Error | None]:
        """Uses one stream until the input ends or the stream fails."""
        if not self._pending and not self._read():
            return None
        signal = Signal()
        node = yield from find_node(self._nodes, Lane.UPLOADS, signal, self._retries)
        started = monotonic()
        stream = Stream(self._nodes, node, _METHOD, signal)
        # After this error, the other responses are awaited, because closing the stream would leave them unknown.
        overloaded = None
        try:
            while self._in_flight() if overloaded else self._send_more(stream):
                try:
                    if (response := stream.receive(response_due=True)) is not None:
                        transient = self._record(proto.SubmitStreamResponse.FromString(response))
                        if transient is None:
                            started = monotonic()
                        elif transient.reason in ("OVERLOADED", "QUOTA_EXCEEDED") or status.is_letter_held(transient):
                            overloaded = transient
                        else:
                            self._nodes.report(stream.node, transient)
                            for batch in self._in_flight():
                                batch.uncertain = True
                            return transient
                    elif self._retries.left() > 0:
                        self._check_silence(stream)
                        yield stream.signal, min(POLL_SECONDS, self._retries.left())
                    elif refusal := overloaded or self._refusal:
                        return order.with_outcome(refusal, True)
                    else:
                        message = f"{stream.node.address} confirmed nothing for {self._timeout:g}s"
                        return DeadlineExceeded(message, outcome_unknown=True)
                except Error as error:
                    # Whatever ended an established stream, its other batches may have been applied.
                    error.outcome_unknown |= error.code == "UNAVAILABLE" and error.reason not in status.NEVER_SENT
                    error.outcome_unknown |= error.reason not in status.NEVER_SENT and stream.is_established()
                    return error
            if overloaded and self._retries.left() < min(2 * (monotonic() - started), self._timeout / 2):
                raise overloaded  # The response to another attempt might come too late.
            return overloaded
        finally:
            stream.close()
            if self._in_flight():
                self._nodes.abandoned(node)

    def _check_silence(self, stream: Stream) -> None:
        """Gives up a connection that has stayed silent for longer than the slowest link needs for a batch."""
        since = max(stream.last_heard, self._sent_at)
        if (excess := monotonic() - since - self._patience) < 0:
            return
        size = max((batch.request.ByteSize() for batch in self._in_flight()), default=0)
        if excess > size / SLOW_LINK_BYTES_PER_SECOND and not self._nodes.is_only_slow(stream.node, stream.last_heard):
            self._patience *= 2
            raise stream.timed_out()

    def _in_flight(self) -> list[_Batch]:
        return [batch for batch in self._pending.values() if batch.in_flight]

    def _send_more(self, stream: Stream) -> bool:
        """Fills the window, and returns whether any batch is unanswered."""
        self._send_ready(stream)
        # The input may be slow, so responses go first.
        while len(self._pending) < self._window and not (self._pending and stream.has_response()) and self._read():
            self._send_ready(stream)
        return bool(self._pending)

    def _send_ready(self, stream: Stream) -> None:
        """Sends batches in order, up to the first that must wait for a response."""
        for batch in [batch for batch in self._pending.values() if not batch.in_flight]:
            if len(sent := self._in_flight()) >= self._window or any(map(batch.follows, sent)):
                return
            if not self._stopped.keys().isdisjoint(batch.awaited):
                self._fail_stopped(batch)
            if batch.positions:
                stream.send(serialize(batch.request))
                batch.in_flight, self._sent_at = True, monotonic()

    def _fail_stopped(self, batch: _Batch) -> None:
        rest = []
        for index, package in enumerate(batch.request.packages):
            if error := next(filter(None, map(self._stopped.get, order.awaited(package))), None):
                self._stopped.update(dict.fromkeys(order.owned(package), error))
                self._fail(batch, index, order.with_outcome(error, batch.uncertain))
            else:
                rest.append(index)
        self._retain(batch, rest)

    def _retain(self, batch: _Batch, indexes: list[int]) -> None:
        seq, packages = batch.request.seq, batch.request.packages
        batch.request = proto.SubmitStreamRequest(seq=seq, packages=[packages[index] for index in indexes])
        batch.positions = [batch.positions[index] for index in indexes]
        if not indexes:
            del self._pending[seq]

    def _is_resent(self, error: Error) -> bool:
        if status.is_letter_held(error):  # It fails alone before the timeout, which would fail the later packages too.
            return self._retries.left() > 2 * (error.retry_after or 0) + MIN_RETRY_SECONDS
        return status.is_transient(error) or _can_wait(error, self._timeout)

    def _record(self, response: proto.SubmitStreamResponse) -> Error | None:
        """Stores the results of a batch. Returns the error if some of its packages must be sent again."""
        batch = self._pending[response.seq]
        batch.in_flight = False
        self._window = min(self._window + 1, self._max_window)
        again: list[int] = []
        transient, uncertain = None, batch.uncertain
        for index, (position, result) in enumerate(zip(batch.positions, response.results, strict=True)):
            if not result.HasField("error") or not result.error.code:
                self._results[position] = to_receipt(result)
            elif self._is_resent(error := status.from_status(result.error)):
                again.append(index)
                transient = error
                batch.uncertain |= error.outcome_unknown
            else:
                if error.retry_after is not None or error.outcome_unknown:
                    self._stopped.update(dict.fromkeys(order.owned(batch.request.packages[index]), error))
                error.outcome_unknown |= uncertain
                self._fail(batch, index, error)
        if len(again) < len(batch.positions):
            self._progress()
        self._retain(batch, again)
        return transient
