"""The leases of one session: what to send for each, and what to do with the outcome.

An outcome does not say which request it answers, so each lease has at most one request outstanding on the stream.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any

from .. import _frames, proto
from .._frames import CHECKPOINT, DONE, FAIL, RELEASE
from .._transport import status
from .._transport.node import BATCH_BYTES
from .._worker import results
from ..errors import Error
from .credit import RoundTrip
from .link import Link
from .window import Window

BATCH_ITEMS = 1000
RESEND_SECONDS = 0.05
WARN_EVERY_SECONDS = 30
EXTEND = -1
_MAY_BE_FINAL = (0, *(proto.Outcome(state=name).state for name in ("DEAD", "CANCELLED", "EXPIRED")))
_REJECTED = ("INVALID_ARGUMENT", "OUT_OF_RANGE", "PERMISSION_DENIED")


class Lease:
    __slots__ = (
        "body",
        "breaks",
        "checkpoints",
        "children",
        "delivered_at",
        "delivery",
        "extend_at",
        "fence",
        "id",
        "interval",
        "max_attempts",
        "outstanding",
        "queue",
        "refused",
        "resend_at",
        "settlement",
        "signalled",
        "succeeded",
        "upload",
    )

    def __init__(self, queue: str, id: str, fence: int, interval: float, extend_at: float) -> None:
        self.queue, self.id, self.fence = queue, id, fence
        self.interval, self.extend_at = interval, extend_at
        self.outstanding = 0  # The kind of request that awaits its outcome on the stream.
        self.settlement = 0  # DONE, FAIL or RELEASE, once the handler has ended.
        self.body, self.children = b"", 0
        self.resend_at = 0.0
        self.refused = False  # The cluster has refused its completion for lack of capacity.
        self.breaks = 0  # The streams that have broken while its completion awaited an outcome.
        self.checkpoints: deque[bytes] | None = None
        self.upload: Any = None  # The unary call that carries a large completion.
        self.max_attempts = 0  # Its task's limit, if the package has none of its own.
        self.delivery: proto.Delivery | None = None  # Kept for an ENDED frame.
        self.delivered_at = 0.0
        self.signalled = self.succeeded = False  # It has had the frames with these names.

    def completion(self) -> proto.Completion:
        completion = proto.Completion(queue=self.queue, id=self.id, fence=self.fence)
        completion.MergeFromString(self.body)
        return completion


class Leases:
    def __init__(self, link: Link) -> None:
        self.by_fence: dict[int, Lease] = {}
        self.credit_withheld = False
        self.round_trip = RoundTrip()
        self._link = link
        self._due: dict[int, Lease] = {}
        self.window = Window()
        self._warn_at = 0.0

    def add(self, lease: Lease) -> None:
        self.by_fence[lease.fence] = lease
        self.window.cover(3 * lease.interval)

    def unsettled(self) -> int:
        return sum(not lease.settlement for lease in self.by_fence.values())

    def settle(self, lease: Lease, kind: int, children: int, body: bytes) -> None:
        lease.settlement, lease.children, lease.body = kind, children, body
        self.round_trip.start(lease.fence)
        self._due[lease.fence] = lease
        if kind == FAIL:  # Concatenated messages are merged.
            lease.body += proto.Failed(max_attempts=lease.max_attempts).SerializeToString()
        elif kind == DONE:  # Middleware can suppress a failure that was signalled.
            lease.signalled = False

    def fail_instead(self, lease: Lease, rejected: Any, failed: proto.Failed) -> None:
        """Replaces a settlement that the cluster has rejected, and keeps the run's report from its message."""
        if rejected.HasField("report"):
            failed.report.CopyFrom(rejected.report)
        self.settle(lease, FAIL, 0, failed.SerializeToString())

    def unblock(self, lease: Lease) -> None:
        """Sends a settlement that has waited for a unary call."""
        lease.upload = None
        if lease.fence in self.by_fence:
            self._due[lease.fence] = lease

    def checkpoint(self, lease: Lease, data: bytes) -> None:
        lease.checkpoints = lease.checkpoints or deque()
        lease.checkpoints.append(data)
        self._due[lease.fence] = lease

    def check_timers(self, now: float) -> None:
        for lease in self.by_fence.values():
            if now >= lease.extend_at or lease.settlement or lease.checkpoints:
                self._due[lease.fence] = lease

    def requests(self, now: float, upload: Callable[[Lease], None]) -> Iterator[proto.WorkRequest]:
        """Batches everything that is due. Large completions go to `upload`, so that they do not block the stream.

        So do those on which two streams have broken. A proxy can report that a request is too large only for a call.
        """
        groups: dict[int, list[Lease]] = {EXTEND: []}  # Extensions go first.
        waiting = (self.by_fence[fence] for fence in self.window.reopen())
        for lease in chain(waiting, self._due.values()):
            if lease.outstanding:
                continue
            ready = now >= lease.resend_at and lease.upload is None
            if lease.checkpoints and ready:
                lease.outstanding = CHECKPOINT
            elif lease.settlement == DONE and ready and (len(lease.body) > BATCH_BYTES or lease.breaks >= 2):
                upload(lease)
                continue
            elif lease.settlement and ready and self._fits(lease, now):
                lease.outstanding = lease.settlement
            elif now >= lease.extend_at:
                lease.outstanding = EXTEND
            else:
                continue
            groups.setdefault(lease.outstanding, []).append(lease)
        self._due.clear()
        for kind, leases in groups.items():
            if kind in (DONE, FAIL, RELEASE):
                self.credit_withheld = kind == RELEASE
            yield from _batches(kind, leases)

    def answer(self, fence: int, outcome: proto.Status, now: float, state: int = 0) -> None:
        """Applies an outcome from the stream."""
        self.window.answered(fence, now)
        if (lease := self.by_fence.get(fence)) is not None and lease.outstanding:
            kind, lease.outstanding = lease.outstanding, 0
            self.conclude(lease, kind, status.from_status(outcome) if outcome.code else None, now, state)

    def conclude(self, lease: Lease, kind: int, error: Error | None, now: float, state: int = 0) -> None:
        if error is None and kind == lease.settlement:
            self.round_trip.stop(lease.fence)
            self._forget(lease, kind, state)
            return
        self._due[lease.fence] = lease
        if error is None:
            lease.extend_at = now + lease.interval
            self._checkpointed(lease, kind, proto.Status())
        elif error.reason == "EPOCH_OVER" or error.code == "UNAUTHENTICATED":
            raise error
        elif status.is_transient(error) or error.code in ("RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL"):
            if kind == EXTEND:
                lease.extend_at = now + RESEND_SECONDS
            else:
                lease.resend_at = now + max(RESEND_SECONDS, error.retry_after or 0)
            refused = kind == DONE and error.code == "RESOURCE_EXHAUSTED"
            lease.refused |= refused
            if refused and now >= self._warn_at:
                self._warn_at = now + WARN_EVERY_SECONDS
                message = f"the completion of package {lease.queue}/{lease.id} was refused; retrying: {error}"
                self._link.log(logging.WARNING, message)
        elif kind == DONE and (error.code in _REJECTED or error.reason == "CHILD_REJECTED"):
            failed = _rejection(lease, error)
            self._link.log(logging.ERROR, f"package {lease.queue}/{lease.id} failed: {failed.message}")
            self.fail_instead(lease, lease.completion(), failed)
        elif kind == CHECKPOINT and error.code in _REJECTED:
            self._checkpointed(lease, kind, status.to_status(error))
        elif lease.upload is None:  # Otherwise the upload may be what ended the lease, and its outcome will say so.
            self.revoke(lease.fence, str(error))
        else:
            lease.extend_at = now + lease.interval

    def revoke(self, fence: int, reason: str) -> None:
        if (lease := self.by_fence.get(fence)) is None:
            return
        self._forget(lease)
        self.credit_withheld = True
        self._link.send(_frames.REVOKE, fence, body=reason.encode())
        if lease.settlement == DONE:
            self._link.log(logging.WARNING, f"the result of package {lease.queue}/{lease.id} was discarded: {reason}")

    def resume(self, verdicts: Any, now: float) -> None:
        """Applies the verdicts of a `Welcome`, and schedules everything that had no outcome to be sent again."""
        for verdict in verdicts:
            if (lease := self.by_fence.get(verdict.fence)) is None:
                continue
            if verdict.kind == proto.Verdict.GONE:
                self.revoke(lease.fence, "the lease ended while the worker was disconnected")
            elif verdict.kind == proto.Verdict.SETTLED:
                self._forget(lease, 0 if verdict.outcome.code else lease.settlement, verdict.state)
            else:
                lease.breaks += lease.outstanding == DONE
                lease.outstanding = 0
                lease.extend_at = min(lease.extend_at, now + lease.interval / 2)
        self.credit_withheld, self.window = False, Window(self.window.horizon)
        self.check_timers(now)

    def _fits(self, lease: Lease, now: float) -> bool:
        size = len(lease.queue) + len(lease.id) + len(lease.body)
        return lease.settlement == RELEASE or self.window.admit(lease.fence, size, now)

    def _checkpointed(self, lease: Lease, kind: int, outcome: proto.Status) -> None:
        if kind == CHECKPOINT and lease.checkpoints:
            lease.checkpoints.popleft()
            self._link.send(_frames.CHECKPOINTED, lease.fence, body=outcome.SerializeToString())

    def _forget(self, lease: Lease, accepted: int = 0, state: int = 0) -> None:
        """`accepted` is the kind of settlement that the cluster has stored, if any."""
        if lease.delivery is not None and accepted in (0, FAIL) and not lease.signalled and lease.settlement != RELEASE:
            self._report_ending(lease, lease.delivery, lease.body if accepted else b"", state)
        self.by_fence.pop(lease.fence, None)
        self._due.pop(lease.fence, None)
        self.window.forget(lease.fence)

    def _report_ending(self, lease: Lease, delivery: proto.Delivery, failed: bytes, state: int) -> None:
        if state in _MAY_BE_FINAL:
            body = bytes([state, lease.succeeded]) + failed + delivery.SerializeToString()
            self._link.send(_frames.ENDED, lease.fence, len(failed), lease.delivered_at, body)


def _rejection(lease: Lease, error: Error) -> proto.Failed:
    """A result is opaque, so the cluster can object only to its size. So can a proxy."""
    is_too_large = error.reason == "MESSAGE_TOO_LARGE" and not lease.children
    if is_too_large or any(field.rpartition(".")[2] == "result" for field, _ in error.violations):
        return proto.Failed(message=f"{results.NOT_STORED}{error}"[:4096], code=results.TOO_LARGE, permanent=True)
    return proto.Failed(message=f"the completion was rejected: {error}"[:4096], code=error.reason)


def _batches(kind: int, leases: list[Lease]) -> Iterator[proto.WorkRequest]:
    request: proto.WorkRequest | None = None
    items = size = children = 0
    for lease in leases:
        checkpoint = lease.checkpoints[0] if kind == CHECKPOINT and lease.checkpoints else b""
        body = lease.body if kind == lease.settlement else b""
        if request is None or items == BATCH_ITEMS or size >= BATCH_BYTES or children + lease.children > BATCH_ITEMS:
            if request is not None:
                yield request
            request, items, size, children = proto.WorkRequest(), 0, 0, 0
            add = _items(request, kind).add
        item = add()  # Assignments are faster than keyword arguments.
        item.queue, item.id, item.fence = lease.queue, lease.id, lease.fence
        if body:
            item.MergeFromString(body)
        elif checkpoint:
            item.checkpoint = checkpoint
        items, size, children = items + 1, size + len(body) + len(checkpoint), children + lease.children
    if request is not None:
        yield request


def _items(request: proto.WorkRequest, kind: int) -> Any:
    if kind == DONE:
        return request.done.completions
    if kind == FAIL:
        return request.fail.failed
    return request.release.held if kind == RELEASE else request.extend.extensions
