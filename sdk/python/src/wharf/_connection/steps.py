"""The unary calls that belong to a lease: step records, suspensions, continuations, pauses, rollbacks and progress.

They are sent while the lease's session is attached, and repeated for as long as the lease lives.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

import grpc
from google.protobuf.message import Message

from .. import _frames, errors, proto
from .._transport import status
from .._transport.backoff import Backoff
from .._transport.node import BATCH_BYTES, SLOW_LINK_BYTES_PER_SECOND, Lane, Node
from .._transport.nodes import Nodes, method_of
from .._transport.operation import Signal
from .._worker.exceptions import PERMANENT_REASONS
from .leases import BATCH_ITEMS, Lease
from .link import Link
from .session import Session

MAX_RECORD_CALLS = 2
"""Further records wait for a response, and then share a request."""
MAX_SINGLE_CALLS = 128
"""Limit of the suspensions in flight, and of the reports."""
FIRST_TIMEOUT_SECONDS = 10.0
MAX_TIMEOUT_SECONDS = 160.0
REFUSED_SECONDS = 60.0
"""How long a call is repeated while the cluster has no capacity for it, or has not finalized its upgrade."""
REFUSED_PAUSE_SECONDS = 3.0
"""Shorter, because the worker starts nothing while a pause has no answer."""
REPORT_SECONDS = 1.0
_LEASE_ENDED = ("LEASE_LOST", "ALREADY_FINISHED", "PACKAGE_NOT_FOUND", "QUEUE_NOT_FOUND")
_ENDINGS = {
    _frames.SUSPEND: proto.SuspendPackageRequest,
    _frames.CONTINUE: proto.ContinuePackageRequest,
    _frames.PAUSE: proto.ReleaseAndPauseRequest,
    _frames.ROLL_BACK: proto.StartRollbackRequest,
}
_ACTIONS = {
    _frames.SUSPEND: "suspended",
    _frames.CONTINUE: "continued",
    _frames.PAUSE: "paused",
    _frames.ROLL_BACK: "rolled back",
}


@dataclass(slots=True)
class _Item:
    """A suspension, a report, or records that share a request. `body` is its message without the lease."""

    session: Session
    lease: Lease
    body: bytes
    number: float = 0
    records: Sequence[bytes] = ()
    send_at: float = 0
    timeout: float = FIRST_TIMEOUT_SECONDS
    refused_at: float = math.inf
    backoff: Backoff | None = None

    def is_held(self) -> bool:
        return self.lease.fence in self.session.leases.by_fence

    def is_due(self, now: float) -> bool:
        return self.session.attached and now >= self.send_at

    def fill(self, message: Any, body: bytes = b"") -> Any:
        message.MergeFromString(body or self.body)
        held, lease = getattr(message, "held", message), self.lease
        held.queue, held.id, held.fence = lease.queue, lease.id, lease.fence
        return message


@dataclass(slots=True)
class _Report(_Item):
    sent: bytes | None = None


@dataclass(slots=True)
class _Call:
    items: list[_Item]
    node: Node
    future: Any
    done: bool = False
    interrupted: bool = False


class StepCalls:
    """Its owner calls `step` whenever the signal is set, and on every tick."""

    def __init__(self, nodes: Nodes, link: Link, signal: Signal) -> None:
        self._reports: dict[int, _Report] = {}
        self._nodes, self._link, self._signal = nodes, link, signal
        self._records: list[_Item] = []
        self._suspensions: list[_Item] = []
        self._releases: list[_Item] = []
        self._recording: list[_Call] = []
        self._suspending: list[_Call] = []
        self._reporting: list[_Call] = []

    def record(self, session: Session, lease: Lease, kind: int, number: float, body: bytes) -> None:
        records = [body]
        if kind == _frames.RECORDS:
            records = [each.SerializeToString() for each in proto.RecordStepsRequest.FromString(body).records]
        self._records.append(_Item(session, lease, body, number, records))

    def report(self, session: Session, lease: Lease, body: bytes) -> None:
        """The worker repeats its latest report on every tick."""
        if not lease.settlement:
            self._reports.setdefault(lease.fence, _Report(session, lease, body)).body = body

    def settled(self, session: Session, lease: Lease) -> None:
        """Keeps a settlement off the stream if it is a suspension, or a failure that must follow the last report.

        An outage can cancel a handler whose finished step is not recorded yet. Its release then follows the record.
        """
        if lease.settlement in _ENDINGS:
            lease.upload = self
            self._suspensions.append(_Item(session, lease, lease.body))
        elif lease.settlement == _frames.FAIL and lease.fence in self._reports:
            lease.upload = self
        elif lease.settlement == _frames.RELEASE and not session.attached and self._is_recording(lease):
            lease.upload = self
            self._releases.append(_Item(session, lease, lease.body))

    def step(self, now: float) -> None:
        if self._reports or self._reporting:
            self._finish_reports(now)
            self._send_reports(now)
        if self._records or self._recording:
            self._finish_records(now)
            self._send_records(now)
        if self._releases:
            self._send_releases()
        if self._suspensions or self._suspending:
            self._finish_suspensions(now)
            self._send_suspensions(now)

    def _is_recording(self, lease: Lease) -> bool:
        sent = (item for call in self._recording for item in call.items)
        return any(item.lease is lease for item in chain(self._records, sent))

    def _send_releases(self) -> None:
        waiting, self._releases = self._releases, []
        for item in waiting:
            if self._is_recording(item.lease):
                self._releases.append(item)
            else:
                item.session.leases.unblock(item.lease)

    def _send_records(self, now: float) -> None:
        while self._records and len(self._recording) < MAX_RECORD_CALLS:
            request, size = proto.RecordStepsRequest(), 0
            records = request.records
            batch: list[_Item] = []
            waiting, self._records = self._records, []
            for item in filter(_Item.is_held, waiting):
                if item.is_due(now) and size < BATCH_BYTES and len(records) + len(item.records) <= BATCH_ITEMS:
                    for record in item.records:
                        item.fill(records.add(), record)
                    batch.append(item)
                    size += len(item.body)
                else:
                    self._records.append(item)
            if not batch:
                return
            self._recording.append(self._start(batch, request))

    def _finish_records(self, now: float) -> None:
        for call, failure in self._finished(self._recording):
            if failure is None:
                response = proto.RecordStepsResponse.FromString(call.future.result())
                results = (status.from_status(each.status) if each.status.code else None for each in response.outcomes)
                cancelling = set(response.cancelling)
                inboxes = {inbox.fence: inbox for inbox in response.inboxes}
                for item in call.items:
                    error = None
                    for result in islice(results, len(item.records)):
                        error = error or result
                    fence = item.lease.fence
                    if error is not None:
                        self._answer(item, error, now)
                    elif fence in cancelling or fence in inboxes:
                        body = inboxes.get(fence, proto.Inbox()).SerializeToString()
                        self._link.send(_frames.NEWS, fence, count=fence in cancelling, value=item.number, body=body)
                    else:
                        self._answer(item, None, now)
            else:
                for item in call.items:
                    self._answer(item, failure, now)

    def _answer(self, item: _Item, error: errors.Error | None, now: float) -> None:
        if error is not None and _plan_retry(item, error, now):
            self._records.append(item)
        elif error is not None and error.reason in _LEASE_ENDED:
            if not item.lease.settlement:
                item.session.leases.revoke(item.lease.fence, str(error))
        else:
            body = b"" if error is None else status.to_status(error).SerializeToString()
            self._link.send(_frames.RECORDED, item.lease.fence, value=item.number, body=body)

    def _send_suspensions(self, now: float) -> None:
        waiting, self._suspensions = self._suspensions, []
        for index, item in enumerate(waiting):
            if len(self._suspending) == MAX_SINGLE_CALLS:
                self._suspensions += waiting[index:]
                return
            # A pause is repeated even if it has ended the lease, because the worker waits for its revision.
            is_pause = item.lease.settlement == _frames.PAUSE
            if not (item.is_held() or is_pause):
                continue
            if (now >= item.send_at) if is_pause else (item.is_due(now) and item.lease.fence not in self._reports):
                self._suspending.append(self._start([item], item.fill(_ENDINGS[item.lease.settlement]())))
            else:
                self._suspensions.append(item)

    def _finish_suspensions(self, now: float) -> None:
        for call, error in self._finished(self._suspending):
            (item,) = call.items
            lease, leases = item.lease, item.session.leases
            if error is not None and _plan_retry(item, error, now):
                self._suspensions.append(item)
                continue
            if lease.settlement == _frames.PAUSE:
                revision = 0 if error else proto.ReleaseAndPauseResponse.FromString(call.future.result()).revision
                self._link.send(_frames.PAUSED, lease.fence, value=revision)
            if error is None:
                leases.conclude(lease, lease.settlement, None, now)
            elif error.reason in _LEASE_ENDED:
                leases.revoke(lease.fence, str(error))
            elif item.is_held():
                action = _ACTIONS[lease.settlement]
                message = f"the package cannot be {action}: {error}"[:4096]
                self._link.log(logging.ERROR, f"package {lease.queue}/{lease.id} failed: {message}")
                permanent = error.reason in PERMANENT_REASONS
                failed = proto.Failed(message=message, code=error.reason or error.code, permanent=permanent)
                lease.upload = None
                leases.fail_instead(lease, item.fill(_ENDINGS[lease.settlement]()), failed)

    def _send_reports(self, now: float) -> None:
        for fence, item in list(self._reports.items()):
            lease, in_flight = item.lease, item.send_at == math.inf
            if not item.is_held() or (lease.settlement and item.body == item.sent and not in_flight):
                del self._reports[fence]
                if lease.settlement == _frames.FAIL:
                    item.session.leases.unblock(lease)
            elif item.body != item.sent and item.is_due(now) and len(self._reporting) < MAX_SINGLE_CALLS:
                self._reporting.append(self._start([item], item.fill(proto.ReportProgressRequest())))
                item.sent, item.send_at = item.body, math.inf

    def _finish_reports(self, now: float) -> None:
        for call, error in self._finished(self._reporting):
            if (item := self._reports.get(call.items[0].lease.fence)) is not None:
                item.send_at = now + REPORT_SECONDS
                if error is not None and status.is_transient(error) and not item.lease.settlement:
                    item.sent = None

    def _start(self, items: list[_Item], request: Message) -> _Call:
        data = request.SerializeToString()
        node = self._nodes.pick(Lane.UPLOADS if len(data) > BATCH_BYTES else Lane.CALLS)
        timeout = max(item.timeout for item in items) + len(data) / SLOW_LINK_BYTES_PER_SECOND
        call = _Call(items, node, self._nodes.start(node, method_of(request), data, timeout))

        def done(_future: object) -> None:
            call.done = True
            self._signal.set()

        call.future.add_done_callback(done)
        return call

    def _finished(self, calls: list[_Call]) -> list[tuple[_Call, errors.Error | None]]:
        """Removes the calls that have ended. One whose session has since reconnected is probably stuck, and ends."""
        ended, running = [], []
        for call in calls:
            attached = call.items[0].session.attached
            call.interrupted |= not attached
            if call.done:
                ended.append((call, self._error_of(call)))
            elif call.interrupted and attached:
                call.future.cancel()
                ended.append((call, status.unresponsive(call.node.address)))
            else:
                running.append(call)
        calls[:] = running
        return ended

    def _error_of(self, call: _Call) -> errors.Error | None:
        if call.future.code() is grpc.StatusCode.OK:
            return None
        return self._nodes.failed(call.node, call.future)


def _plan_retry(item: _Item, error: errors.Error, now: float) -> bool:
    """Returns whether the item is sent again. The session deals with expired credentials."""
    if error.code in ("RESOURCE_EXHAUSTED", "INTERNAL") or error.reason == "VERSION_TOO_LOW":
        item.refused_at = min(item.refused_at, now)
        limit = REFUSED_PAUSE_SECONDS if item.lease.settlement == _frames.PAUSE else REFUSED_SECONDS
        if now - item.refused_at > limit:
            return False
    elif not (status.is_transient(error) or error.code in ("ABORTED", "UNAUTHENTICATED")):
        return False
    if error.outcome_unknown:
        item.timeout = min(2 * item.timeout, MAX_TIMEOUT_SECONDS)
    item.backoff = item.backoff or Backoff()
    item.send_at = now + item.backoff.pause(error.retry_after)
    return True
