"""Bulk submission: batches pipelined over one `SubmitStream`."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import cast

from .. import _tracing, proto
from .._convert import Duration, seconds
from .._transport import status
from .._transport.call import POLL_SECONDS, Context, Repeat, Retries, invoke, serialize
from .._transport.node import BATCH_BYTES, Lane
from .._transport.operation import Operation, Signal
from .._transport.stream import Stream
from ..errors import BatchError, DeadlineExceeded, Error
from ..types import NewPackage, Receipt
from .messages import fill_package, new_id

BATCH_PACKAGES = 1000
BATCHES_IN_FLIGHT = 4

_METHOD = proto.METHODS["wharf.v1.SubmitStreamRequest"]


def submit_many(
    context: Context, packages: Iterable[NewPackage], *, atomic: bool = False, timeout: Duration | None = None
) -> Operation[list[Receipt]]:
    """Submits any number of packages in pipelined batches, and returns their handles in input order.

    The input is consumed lazily. If some packages are rejected, the others are still submitted, and `BatchError`
    reports the outcome of each. The timeout limits the time without progress.

    With `atomic`, up to 1,000 packages are either all accepted or all rejected, and the rejection itself is raised.
    """
    trace = _tracing.current_labels()
    if atomic:
        request = proto.SubmitRequest(atomic=True)
        for package in packages:
            _add(request, package, trace)
        if not request.packages:
            return []
        response = yield from invoke(context, request, proto.SubmitResponse, Repeat.IDEMPOTENT, timeout)
        return [Receipt(result.queue, result.id, result.duplicate) for result in response.results]
    pipeline = _Pipeline(context, _batches(packages, trace), context.timeout if timeout is None else seconds(timeout))
    results = yield from pipeline.run()
    if any(isinstance(result, Error) for result in results):
        raise BatchError(results)
    return cast("list[Receipt]", results)


def _add(
    request: proto.SubmitRequest | proto.SubmitStreamRequest, package: NewPackage, trace: Mapping[str, str]
) -> int:
    message = request.packages.add()
    fill_package(message, package.queue, package.payload, package.options, trace)
    if not message.id:
        message.id = new_id()
    return message.ByteSize()


def _batches(packages: Iterable[NewPackage], trace: Mapping[str, str]) -> Iterator[proto.SubmitStreamRequest]:
    request, count, size = proto.SubmitStreamRequest(), 0, 0
    for package in packages:
        size += _add(request, package, trace)
        count += 1
        if count == BATCH_PACKAGES or size >= BATCH_BYTES:
            yield request
            request, count, size = proto.SubmitStreamRequest(), 0, 0
    if count:
        yield request


class _Pipeline:
    """Keeps a few batches in flight. After a break, it resends the unconfirmed packages with the same ids."""

    def __init__(self, context: Context, batches: Iterator[proto.SubmitStreamRequest], timeout: float) -> None:
        self._nodes = context.nodes
        self._batches = batches
        self._timeout = timeout
        self._results: dict[int, Receipt | Error] = {}
        self._count = 0
        # By `seq`: each unanswered request, and the input positions of its packages.
        self._pending: dict[int, tuple[proto.SubmitStreamRequest, list[int]]] = {}
        # Packages before this position were in flight during a break, so they may have been accepted.
        self._uncertain_below = 0
        self._progress()

    def run(self) -> Operation[list[Receipt | Error]]:
        try:
            while (error := (yield from self._attempt())) is not None:
                if error.outcome_unknown:
                    self._uncertain_below = self._count
                yield from self._retries.pause(error)
        except Error as error:
            if not self._pending:
                raise
            for _, positions in self._pending.values():
                self._results.update(dict.fromkeys(positions, error))
        return [self._results[position] for position in range(self._count)]

    def _progress(self) -> None:
        self._retries = Retries(self._nodes, self._timeout, Repeat.IDEMPOTENT)

    def _attempt(self) -> Operation[Error | None]:
        """Uses one stream until the input ends or the stream fails."""
        stream = Stream(self._nodes, self._nodes.pick(Lane.UPLOADS), _METHOD, Signal())
        try:
            for request, _ in self._pending.values():
                stream.send(serialize(request))
            while self._send_more(stream):
                try:
                    if (response := stream.receive()) is not None:
                        self._record(stream, proto.SubmitStreamResponse.FromString(response))
                    elif self._retries.left() > 0:
                        yield stream.signal, min(POLL_SECONDS, self._retries.left())
                    else:
                        message = f"{stream.node.address} confirmed nothing for {self._timeout:g}s"
                        return DeadlineExceeded(message, outcome_unknown=True)
                except Error as error:
                    # Whatever ended an established stream, its other batches may have been applied.
                    error.outcome_unknown |= error.code == "UNAVAILABLE" and error.reason not in status.NEVER_SENT
                    error.outcome_unknown |= error.code == "UNAUTHENTICATED" and bool(self._results)
                    return error
            return None
        finally:
            stream.close()

    def _send_more(self, stream: Stream) -> bool:
        """Fills the window, and returns whether any batch is unanswered."""
        while len(self._pending) < BATCHES_IN_FLIGHT:
            started = time.monotonic()
            request = next(self._batches, None)
            self._retries.deadline += time.monotonic() - started  # A slow input is not the cluster's fault.
            if request is None:
                break
            request.seq, self._count = self._count, self._count + len(request.packages)
            self._pending[request.seq] = request, list(range(request.seq, self._count))
            stream.send(serialize(request))
        return bool(self._pending)

    def _record(self, stream: Stream, response: proto.SubmitStreamResponse) -> None:
        """Stores the results of a batch. Raises the error if some of its packages must be sent again."""
        request, positions = self._pending[response.seq]
        again: list[int] = []
        transient = None
        for index, (position, result) in enumerate(zip(positions, response.results, strict=True)):
            if not result.HasField("error") or not result.error.code:
                self._results[position] = Receipt(result.queue, result.id, result.duplicate)
            elif status.is_transient(error := status.from_status(result.error)):
                again.append(index)
                transient = error
            else:
                error.outcome_unknown |= position < self._uncertain_below
                self._results[position] = error
        if len(again) < len(positions):
            self._progress()
        if transient is None:
            del self._pending[response.seq]
            return
        rest = proto.SubmitStreamRequest(seq=response.seq, packages=[request.packages[index] for index in again])
        self._pending[response.seq] = rest, [positions[index] for index in again]
        self._nodes.report(stream.node, transient)
        raise transient
