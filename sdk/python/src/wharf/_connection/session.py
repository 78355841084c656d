"""One worker session: its `Work` stream, reconnects, heartbeats and credit. See docs/reference/worker-stream.md."""

import logging
import math
import time
import uuid
from dataclasses import dataclass, replace
from typing import Any

import grpc

from .. import _frames, proto
from .._transport import status
from .._transport.backoff import LARGE_FLEET, Backoff, fleet_window, spread
from .._transport.node import BATCH_BYTES, SLOW_LINK_BYTES_PER_SECOND, Lane, Node
from .._transport.nodes import Nodes
from .._transport.operation import Signal
from .._transport.stream import Stream, StreamEnded
from ..errors import Error, QueueNotFound, TlsError, Unavailable
from .credit import MAX_CREDIT, Credit
from .leases import Lease, Leases
from .link import Link
from .subscription import PROBE_FENCE, Kinds, Subscription

DEFAULT_MAX_IN_FLIGHT_BYTES = 16 << 20
PING_SECONDS = 1.0
SHARED_PING_SECONDS = 0.4
"""A package starts only shortly after a response on each of the worker's sessions that has leases."""
FIRST_PROBE_SECONDS = 0.25
MAX_PROBE_SECONDS = 10.0
FIND_POLL_SECONDS = 0.01
WELCOME_SECONDS = 5.0
SLOW_WELCOME_SECONDS = 12.0
"""Replaces `WELCOME_SECONDS` while the node answers probes. It doubles whenever it is exceeded."""
MAX_WELCOME_SECONDS = 48.0
STALL_SECONDS = 0.25
BLOCKED_SECONDS = 1.0
"""A worker that has been silent for this long holds the GIL. Its start window has closed by then."""
WARN_AFTER_SECONDS = 2.0
WARN_EVERY_SECONDS = 30.0
LINK_SILENCE_SECONDS = 10
"""The initial `Hello.max_silence`. Handlers cannot block this process, so it only has to cover the network."""
SLOW_LINK_SILENCE_SECONDS = 180
LARGE_FLEET_SECONDS = 30
"""The further silence that an overloaded leader allows, and may itself need."""

_WORK = proto.METHODS["wharf.v1.WorkRequest"]
_COMPLETE = proto.METHODS["wharf.v1.CompletePackageRequest"]
_QUEUE_EXISTS = ("PACKAGE_NOT_FOUND", "LEASE_LOST", "ALREADY_FINISHED")
_FATAL = ("INVALID_ARGUMENT", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED")
_LOG_LEVELS = {proto.Notice.INFO: logging.INFO, proto.Notice.ERROR: logging.ERROR}


@dataclass(frozen=True)
class Settings:
    """The worker's options that concern the connection."""

    name: str
    labels: dict[str, str]
    concurrency: int
    max_in_flight: int | None
    max_in_flight_bytes: int | None
    max_silence: float
    connect_timeout: float | None
    exit_when_ended: bool
    reports_endings: bool = False
    probes: tuple[str, int] | None = None
    application: str = ""
    """The encoded `Hello.application`, in hexadecimal."""

    def for_batches(self, size: int) -> Settings:
        """Each slot runs `size` packages, and one more batch is prefetched."""
        credit = self.max_in_flight or min((self.concurrency + 1) * size, MAX_CREDIT)
        limit = self.max_in_flight_bytes or DEFAULT_MAX_IN_FLIGHT_BYTES * size
        running = min(self.concurrency * size, credit)
        return replace(self, concurrency=running, max_in_flight=credit, max_in_flight_bytes=limit)


class Session:
    """Its owner calls `step` whenever the signal is set or `wake_at` is reached, and `tick` periodically."""

    runs_handlers = True

    def __init__(
        self,
        index: int,
        kinds: Kinds,
        settings: Settings,
        nodes: Nodes,
        link: Link,
        signal: Signal,
        shared: bool,
        batch_size: int = 0,
    ) -> None:
        """`shared` means that other sessions use the same slots."""
        settings = settings.for_batches(batch_size) if batch_size else settings
        self._batch_size = batch_size
        self.leases = Leases(link)
        self.attached = False
        self.finished = False
        self.wake_at = math.inf
        self.index = index
        self.limit: int | None = None
        self._is_stuck = False
        self.worker_has_free_slot = True
        self.heard_at = self.served_at = 0.0
        self._subscription = Subscription(kinds)
        self._ping_seconds = SHARED_PING_SECONDS if shared or batch_size else PING_SECONDS
        self._settings, self._nodes, self._link, self._signal = settings, nodes, link, signal
        self._id = str(uuid.uuid4())
        # A fixed prefetch could keep the packages of the other sessions waiting for long.
        self._credit = Credit(settings.concurrency, None if shared and not batch_size else settings.max_in_flight)
        self._stream: Stream | None = None
        self._uploads: list[tuple[Lease, Node, Any]] = []
        self._backoff = Backoff()
        self._received_fence = self._epoch = self._workers = self._hello_credit = self._start_limit = 0
        # Of a batch handler: the highest fence that has started, has run, was sent, and was sent before a `Pong`.
        self._started_fence = self._run_fence = self._sent_fence = self._ponged_fence = 0
        self._session_grace = 0.0
        self._link_silence = LINK_SILENCE_SECONDS
        self._slow_welcome = SLOW_WELCOME_SECONDS
        self._tls_failures = 0
        self._draining = self._large_deliveries = self._cut_off = False
        self._welcomed_at = self._attached_until = self._probe_at = self._upload_progress_at = 0.0
        self._sent_at = self._progress_at = self._warn_at = self._announce_at = 0.0
        self._detached_at: float | None = None

    @property
    def ended(self) -> bool:
        """Whether none of the queues has any more work."""
        return self._subscription.ended.issuperset(self._subscription.kinds)

    def settle(self, lease: Lease, kind: int, children: int, seconds: float, body: bytes, now: float) -> None:
        self.leases.settle(lease, kind, children, body)
        if kind != _frames.RELEASE:
            self._credit.record(seconds)
            self._progress_at = self.served_at = now

    def started(self, fence: int, runs: bool) -> None:
        """A batch that runs is reported at once, because it may crash the worker. One that fills waits for a ping."""
        self._started_fence = max(self._started_fence, fence)
        if runs:
            self._run_fence = max(self._run_fence, fence)

    def has_unconfirmed_start(self) -> bool:
        return self.attached and self._run_fence > self._ponged_fence

    def drain(self) -> None:
        if not self._draining:
            self._draining = True
            if self.attached:
                self._send(proto.WorkRequest(drain={}))
            elif self._cut_off:
                self._report_cut_off()  # The worker now releases its partial batches.

    def set_limit(self, limit: int | None, is_stuck: bool = False) -> None:
        """Caps the credit at this many slots, and hands back the unstarted packages beyond it."""
        limit = 0 if is_stuck else limit and limit * (self._batch_size or 1)
        if (limit, is_stuck) != (self.limit, self._is_stuck):
            self.limit, self._is_stuck = limit, is_stuck
            if self.attached:
                self._set_credit()

    def disconnect(self) -> None:
        if self._stream is not None:
            self._stream.close()
        for lease, _, call in self._uploads:
            call.cancel()
            lease.upload = None
        self._stream, self._uploads, self.attached = None, [], False

    def tick(self, now: float) -> None:
        if not self.attached:
            self._check_cut_off(now)
            return
        self._attached_until = now
        assert self._stream is not None
        if (self._subscription.outdated or self._nodes.other_leads(self._stream.node)) and not self._draining:
            self.disconnect()
            self.wake_at = now + spread(self._workers, self._session_grace)
            return
        if self._subscription.missing and now >= self._probe_at:
            self._send(self._subscription.probe())
            self._probe_at = now + min(FIRST_PROBE_SECONDS + (now - self._welcomed_at) / 4, MAX_PROBE_SECONDS)
        self.leases.check_timers(now)
        unsettled = self.leases.unsettled()
        if unsettled < self._settings.concurrency:  # A slot is waiting for packages, so prefetch is not too high.
            self._progress_at = now
        elif now - self._progress_at > STALL_SECONDS:
            self._credit.stalled(now - self._progress_at)
        has_free_slot = self.worker_has_free_slot if self._batch_size else unsettled < self._settings.concurrency
        if self.leases.credit_withheld and has_free_slot and self.limit != 0:
            self._set_credit()
        elif self.limit is not None:
            self._recall_surplus()  # A delivery can cross the request that lowers the credit.
        if now - self._sent_at >= self._ping_seconds:
            self._send(proto.WorkRequest(ping={}))
            self._sent_at = now

    def _check_cut_off(self, now: float) -> None:
        """Notifies the handlers once the cluster may have closed the session. If it is down, the leases survive."""
        noticed_at = max(self.heard_at + LINK_SILENCE_SECONDS, self._attached_until)
        if now > noticed_at + self._session_grace + self._fleet_allowance():
            self._set_cut_off(True)

    def _set_cut_off(self, cut_off: bool) -> None:
        if cut_off != self._cut_off:
            self._cut_off = cut_off
            self._report_cut_off()

    def _report_cut_off(self) -> None:
        for fence in self.leases.by_fence:
            self._link.send(_frames.CUT_OFF, fence, self._cut_off)

    def _fleet_allowance(self) -> float:
        return LARGE_FLEET_SECONDS if self._workers > LARGE_FLEET else 0

    def step(self, now: float) -> None:
        """Raises an error if the worker must stop."""
        leases = self.leases.by_fence
        if not self.attached and self._draining and (not leases or (self._cut_off and not self.leases.unsettled())):
            if leases and not self.finished:
                self._link.log(logging.WARNING, f"cut off from the cluster; packages that may run again: {len(leases)}")
            self.disconnect()
            self.finished, self.wake_at = True, math.inf
        elif self._stream is not None:
            stream = self._stream
            try:
                self._exchange(stream, now)
            except Error as error:
                self._lost(stream, self._nodes.unless_renewed(stream.node, error), now)
        elif self.wake_at == math.inf or now >= self.wake_at:
            self._connect(now)

    def _connect(self, now: float) -> None:
        if (node := self._nodes.find(Lane.CALLS, self._signal)) is None or self._nodes.leader_is_due():
            self.wake_at = now + FIND_POLL_SECONDS
            return
        settings = self._settings
        self._hello_credit = self._wanted_credit() or 1  # 0 would mean the default.
        hello = proto.Hello(
            worker=settings.name,
            session=self._id,
            labels=settings.labels,
            max_in_flight=self._hello_credit,
            max_in_flight_bytes=settings.max_in_flight_bytes or DEFAULT_MAX_IN_FLIGHT_BYTES,
            concurrency=settings.concurrency,
            held=[
                {"queue": lease.queue, "id": lease.id, "fence": lease.fence} for lease in self.leases.by_fence.values()
            ],
            max_silence={"seconds": self._link_silence},
            runs_batches=self._batch_size > 0,
            rolls_back=self.runs_handlers and self._batch_size == 0,
        )
        if settings.application:
            hello.application.ParseFromString(bytes.fromhex(settings.application))
        self._subscription.fill(hello)
        self._stream = Stream(self._nodes, node, _WORK, self._signal)
        self._send(proto.WorkRequest(hello=hello))
        self._sent_at, self.wake_at = now, math.inf

    def _send(self, request: proto.WorkRequest) -> None:
        assert self._stream is not None
        request.received_fence = self._sent_fence = self._confirmed_fence()
        self._stream.send(request.SerializeToString())

    def _confirmed_fence(self) -> int:
        return self._started_fence if self._batch_size else self._received_fence

    def _exchange(self, stream: Stream, now: float) -> None:
        while (data := stream.receive(response_due=not self.attached)) is not None:
            self._handle(stream, data, now)
        if not self.attached:
            self._await_welcome(stream, now - self._sent_at)
            return
        # HTTP/2 keepalives reach only as far as the nearest proxy.
        if now - self.heard_at > self._link_silence + self._fleet_allowance():
            raise stream.timed_out()
        self._finish_uploads(now)
        requests = list(self.leases.requests(now, self._upload))
        self._protect_results(now)
        for request in requests:
            self._send(request)
        if self._run_fence > self._sent_fence:
            self._send(proto.WorkRequest(ping={}))
        if self._credit.adjust(self.leases.round_trip.seconds):
            self._set_credit()

    def _protect_results(self, now: float) -> None:
        """The cluster treats the leases beyond `concurrency` as unstarted, and would reclaim them while results wait.

        So none of them starts during a backlog, and an empty `Done` protects those that have started.
        """
        concurrency, window, limit = self._settings.concurrency, self.leases.window, 0
        if window.backlogged or len(self._uploads) > concurrency:
            # A refused result may wait for capacity that only the prefetched packages can free.
            fences = sorted(fence for fence, lease in self.leases.by_fence.items() if not lease.refused)
            limit = max(fences[:concurrency], default=0)
        if limit != self._start_limit:
            self._start_limit = limit
            self._link.send(_frames.START_LIMIT, limit, self.index)
        if concurrency and (window.may_be_late or self._uploads) and now >= self._announce_at:
            self._announce_at = now + PING_SECONDS
            self._send(proto.WorkRequest(done={}))

    def _await_welcome(self, stream: Stream, waited: float) -> None:
        if waited <= WELCOME_SECONDS:
            return
        if stream.node.is_connecting() or not self._nodes.is_only_slow(stream.node, stream.last_heard):
            raise stream.timed_out()
        if waited > self._slow_welcome:
            self._slow_welcome = min(2 * self._slow_welcome, MAX_WELCOME_SECONDS)
            raise stream.timed_out()

    def _handle(self, stream: Stream, data: bytes, now: float) -> None:
        response = proto.WorkResponse.FromString(data)
        self.heard_at = now
        match response.WhichOneof("response"):
            case "deliver":
                self._deliver(response, data, now)
            case "settled":
                for outcome in response.settled.outcomes:
                    if (fence := outcome.fence) != PROBE_FENCE:
                        self.leases.answer(fence, outcome.status, now, outcome.state)
                    elif status.from_status(outcome.status).reason in _QUEUE_EXISTS:
                        self._subscription.found(outcome.queue)
            case "recall":
                self._recall(response.recall.count, now)
            case "revoke":
                for held in response.revoke.held:
                    self.leases.revoke(held.fence, response.revoke.reason)
            case "end_of_work":
                self._subscription.end(response.end_of_work.queue)
            case "pong":
                # After a failover, the fleet looks small until it has reconnected.
                self._workers = max(response.pong.workers, self._workers - self._workers // 16)
                self._nodes.fleet_window = fleet_window(self._workers, self._session_grace)
                self._subscription.repeats.clear()
                self._ponged_fence = self._sent_fence
                if not self._large_deliveries and now - self._welcomed_at > WELCOME_SECONDS:
                    self._link_silence = LINK_SILENCE_SECONDS
            case "welcome":
                self._welcome(stream, response.welcome, now)
            case "notices":
                for notice in response.notices.notices:
                    self._link.log_once(_LOG_LEVELS.get(notice.level, logging.WARNING), notice.message)
            case "goaway":
                error = Unavailable(response.goaway.reason)
                self._nodes.report(stream.node, error)
                self._nodes.follow(response.goaway.leader)
                raise error

    def _recall(self, count: int, now: float) -> None:
        """The cluster never takes a batch's packages by force, so this process answers for a worker that is blocked."""
        if not (self._batch_size and count and now - self._link.last_heard > BLOCKED_SECONDS):
            self._link.send(_frames.RECALL, self.index, count)
            return
        self.set_limit(0)  # Until the worker reports its slots again.
        for lease in self.leases.by_fence.values():
            if lease.fence > self._started_fence and not lease.settlement:
                self._link.send(_frames.REVOKE, lease.fence, body=b"the worker was blocked")
                self.leases.settle(lease, _frames.RELEASE, 0, b"")

    def _welcome(self, stream: Stream, welcome: proto.Welcome, now: float) -> None:
        self.attached, self._epoch, self._detached_at, self._backoff = True, welcome.epoch, None, Backoff()
        self._progress_at, self._session_grace = now, welcome.session_grace.ToMilliseconds() / 1000
        self._slow_welcome, self._nodes.has_had_session = SLOW_WELCOME_SECONDS, True
        self._welcomed_at = self._probe_at = self._announce_at = now
        self._subscription.welcomed()
        queues = ", ".join(self._subscription.queues())
        self._link.log(logging.INFO, f"connected to {stream.node.address} for {queues} (epoch {welcome.epoch})")
        self.leases.resume(welcome.verdicts, now)
        self._set_cut_off(False)
        if self._draining:
            self._send(proto.WorkRequest(drain={}))
        elif self._wanted_credit() != self._hello_credit:
            self._set_credit()

    def _deliver(self, response: proto.WorkResponse, data: bytes, now: float) -> None:
        leases, deliveries = self.leases.by_fence, response.deliver.deliveries
        if any(delivery.fence in leases for delivery in deliveries):
            new = [delivery for delivery in deliveries if delivery.fence not in leases]
            response = proto.WorkResponse(deliver=proto.Deliver(deliveries=new))
            data, deliveries = response.SerializeToString(), response.deliver.deliveries
        self._link.send(_frames.DELIVER, self.index, body=data)
        # On a slow link, much of the lease may have passed while a large message was in transit.
        delayed = len(data) > BATCH_BYTES
        self._large_deliveries |= delayed
        ended = self._subscription.ended
        for delivery in deliveries:
            package, fence, duration = delivery.package, delivery.fence, delivery.lease
            interval = (duration.seconds + duration.nanos / 1e9) / 3
            self.leases.add(Lease(package.queue, package.id, fence, interval, now if delayed else now + interval))
            if self._settings.reports_endings:
                leases[fence].delivery, leases[fence].delivered_at = delivery, time.time()
            if fence > self._received_fence:
                self._received_fence = fence
            if ended:
                ended.discard(package.queue)

    def _set_credit(self) -> None:
        if self._draining:
            return
        self._send(proto.WorkRequest(set_credit={"max_in_flight": self._wanted_credit(), "stuck": self._is_stuck}))
        self.leases.credit_withheld = False
        self._recall_surplus()

    def _wanted_credit(self) -> int:
        return min(cap for cap in (self._credit.value, self._settings.max_in_flight, self.limit) if cap is not None)

    def _recall_surplus(self) -> None:
        if (surplus := self.leases.unsettled() - self._wanted_credit()) > 0:
            self._link.send(_frames.RECALL, self.index, surplus)

    def _upload(self, lease: Lease) -> None:
        node = self._nodes.pick(Lane.UPLOADS)
        request = proto.CompletePackageRequest(completion=lease.completion()).SerializeToString()
        lease.upload = self._nodes.start(node, _COMPLETE, request, None)  # `_finish_uploads` limits them together.
        lease.upload.add_done_callback(self._signal.set)
        self._uploads.append((lease, node, lease.upload))

    def _finish_uploads(self, now: float) -> None:
        transfer = sum(len(lease.body) for lease, _, _ in self._uploads) / SLOW_LINK_BYTES_PER_SECOND
        if not self._uploads:
            self._upload_progress_at = now
        elif now - self._upload_progress_at > LINK_SILENCE_SECONDS + transfer + self._fleet_allowance():
            for _, _, call in self._uploads:  # They are sent again on a new connection.
                call.cancel()
        for upload in [upload for upload in self._uploads if upload[2].done()]:
            self._uploads.remove(upload)
            self._upload_progress_at = now
            lease, node, call = upload
            lease.upload = None
            if lease.fence in self.leases.by_fence:
                error = None if call.code() is grpc.StatusCode.OK else self._nodes.failed(node, call)
                self.leases.conclude(lease, _frames.DONE, error, now)

    def _lost(self, stream: Stream, error: Error, now: float) -> None:
        fleet_pause = spread(self._workers, self._session_grace) / (1 if self.attached else 3)
        if self.attached and not isinstance(error, StreamEnded):  # The node ends the stream when a drain is complete.
            silent = now - stream.last_heard > LINK_SILENCE_SECONDS / 2
            self._link.log(logging.WARNING if silent else logging.INFO, f"disconnected: {error.message}")
            if silent and not status.is_keepalive_timeout(error) and status.is_transient(error):
                self._link_silence = SLOW_LINK_SILENCE_SECONDS  # A large delivery may have been in transit.
        self.disconnect()
        self._tls_failures += isinstance(error, TlsError)
        if self._is_fatal(error):
            raise error
        queue = error.metadata.get("queue", "")
        if isinstance(error, StreamEnded):
            self._draining = True
        elif isinstance(error, QueueNotFound) and queue in self._subscription.kinds:
            self._queue_not_found(queue, error, now)
        else:
            self._report_waiting(error, now)
        self.wake_at = now + max(self._backoff.pause(error.retry_after), fleet_pause)

    def _is_fatal(self, error: Error) -> bool:
        """At startup, a refusal is probably a mistake. Later, the worker waits for whatever can still be renewed."""
        config = self._nodes.config
        if not self._nodes.has_had_session:
            return error.code in _FATAL or self._tls_failures >= len(config.addresses)
        if error.reason == "TOKEN_EXPIRED":
            return bool(config.token)  # Otherwise the credential is in a file.
        return error.code in _FATAL and not status.is_proxy_page(error)

    def _queue_not_found(self, queue: str, error: Error, now: float) -> None:
        """Continues with the other queues, unless `connect_timeout` demands all of them at the start."""
        if not self._epoch and self._settings.connect_timeout is not None:
            self._report_waiting(error, now)
            return
        if queue in self._subscription.missing:
            self._report_waiting(error, now)
        elif queue in self._subscription.seen:
            self._link.log(logging.WARNING, f"queue {queue} was deleted; waiting for it to be created again")
        else:
            self._detached_at = None  # Each missing queue is reported.
            self._report_waiting(error, now)
        self._subscription.not_found(queue)

    def _report_waiting(self, error: Error, now: float) -> None:
        if self._detached_at is None:
            self._detached_at = now
            self._warn_at = now + (WARN_AFTER_SECONDS if self._epoch else 0)
        if (limit := self._settings.connect_timeout) is not None and now - self._detached_at >= limit:
            raise error
        if now >= self._warn_at:
            self._warn_at = now + WARN_EVERY_SECONDS
            awaited = "the queue to be created" if isinstance(error, QueueNotFound) else "the cluster"
            self._link.log(logging.WARNING, f"waiting for {awaited}: {error.message}")
