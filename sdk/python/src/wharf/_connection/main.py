"""The connection process's event loop."""

import json
import logging
import math
import os
import signal
import socket
import threading
from contextlib import suppress

from .. import _frames, proto
from .._clock import monotonic
from .._config import Config
from .._transport import status
from .._transport.call import Context, Repeat, invoke
from .._transport.nodes import Nodes
from .._transport.operation import Signal, run
from ..errors import Error
from . import subscription
from .link import Link
from .session import Session, Settings
from .steps import StepCalls
lazy from . import probes

TICK_SECONDS = 0.1
START_WINDOW_SECONDS = 0.75
"""How long after a response prefetched packages may start. The server reclaims them 1 second after a recall."""
STOPPED_CHECK_SECONDS = 1.0
FROZEN_SECONDS = 3.0
"""A gap of this length between ticks means that this process was frozen, and its leases may have ended."""
GOODBYE_SECONDS = 2.0
DISCOVERY_SECONDS = 0.3
SEAL_POLL_TIMEOUT_SECONDS = 10.0


def main(descriptor: int) -> None:
    # A service manager may signal every process of the worker. This one must outlast the drain.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    wake = Signal()
    os.set_blocking(descriptor, True)  # gevent makes every socket non-blocking.
    link = Link(socket.socket(fileno=descriptor), wake)
    while not link.inbox:
        if link.worker_is_dead():
            return
        wake.wait(TICK_SECONDS)
    outcome = proto.Status()
    try:
        Connection(link, wake, link.inbox.popleft()[4]).run()
    except Error as error:
        outcome = status.to_status(error)
    link.send(_frames.EXIT, body=outcome.SerializeToString())
    link.flush()
    os._exit(0)


class Connection:
    def __init__(self, link: Link, wake: Signal, configuration: bytes) -> None:
        values = json.loads(configuration)
        self._link, self._wake = link, wake
        self._nodes = Nodes(Config(**values["config"]), shields_calls=False)  # This process has no signal handlers.
        self._step_calls = StepCalls(self._nodes, link, wake)
        self._settings = Settings(**values["settings"])
        self._batch_queues = [queue for queue, _, _ in values["batches"]]
        self._sessions = [
            Session(index, {queue: [] if kind is None else [kind]}, self._settings, self._nodes, link, wake, True, size)
            for index, (queue, kind, size) in enumerate(values["batches"])
        ]
        first, plan = len(self._sessions), subscription.plan(values["kinds"]) if values["kinds"] else []
        self._sessions += [
            Session(index, kinds, self._settings, self._nodes, link, wake, shared=first + len(plan) > 1)
            for index, kinds in enumerate(plan, first)
        ]
        self._may_start_until = 0.0
        self._groups: set[int] = set()
        self._suspended = self._draining = self._finished = self._is_stuck = False
        self._stuck_since: float | None = None
        self._ticked_at = self._checked_at = monotonic()
        self._exit_at: float | None = None

    def run(self) -> None:
        if (address := self._settings.probes) is not None:
            self._link.log(logging.INFO, f"serving probes on {probes.serve(*address, self._health)}")
        self._discover_leader()
        while not self._is_over():
            now = monotonic()
            dead = self._link.worker_is_dead()
            self._read_frames(now)
            if dead:
                while self._groups:
                    with suppress(OSError):
                        os.killpg(self._groups.pop(), signal.SIGKILL)
                self._exit_at = self._exit_at or now + GOODBYE_SECONDS
                # Deliver the finished work, but release nothing: the cluster must see that the worker was lost.
                if not any(self._has_settlements(each) or each.has_unconfirmed_start() for each in self._sessions):
                    return
            if self._exit_at is not None and now >= self._exit_at:
                return
            if now - self._ticked_at >= TICK_SECONDS:
                self._tick(now)
            wake_at = self._ticked_at + TICK_SECONDS
            if not self._suspended:
                self._step(now)
                wake_at = min(wake_at, *(session.wake_at for session in self._sessions))
                self._check_end()
            self._send_tick(now)
            self._wake.wait(max(0, wake_at - monotonic()))

    def _health(self) -> probes.Health:
        """Called in the threads that serve the probes."""
        return probes.Health(all(session.attached for session in self._sessions), self._draining, self._stuck_since)

    def _time_stuck(self, now: float) -> None:
        """A worker that has exceeded `max_silence` is stuck too, although it cannot report that."""
        self._stuck_since = (self._stuck_since or now) if self._is_stuck or self._suspended else None

    def _is_over(self) -> bool:
        if not self._finished and all(session.finished for session in self._sessions):
            self._finished = True
            self._link.send(_frames.FINISHED)
        return self._finished and not self._settings.reports_endings

    def _step(self, now: float) -> None:
        self._step_calls.step(now)
        for session in self._sessions:
            session.step(now)

    def _share_slots(self, unavailable: int, long_running: dict[int, int]) -> None:
        """Limits each session to the slots that it can use.

        The cluster counts a session's oldest leases as running, up to the concurrency, and applies `max_run` to them.
        """
        concurrency = self._settings.concurrency
        free = max(0, concurrency - unavailable - sum(long_running.values()))
        shared = len(self._sessions) > 1
        contended = unavailable or (shared and long_running)
        # One session resumes per tick, starting with the one that has waited longest, so that none starves.
        resumed = False
        for session in sorted(self._sessions, key=lambda session: session.served_at):
            session.worker_has_free_slot = free > 0
            if self._is_stuck or (shared and not free):
                session.set_limit(0, self._is_stuck)
            elif session.limit != 0 or not resumed:
                resumed |= session.limit == 0
                session.set_limit(free + long_running.get(session.index, 0) if contended else None)

    def _discover_leader(self) -> None:
        """One call is cheaper than starting a session at a follower and then moving it."""
        with suppress(Error):
            context = Context(self._nodes, DISCOVERY_SECONDS)
            run(invoke(context, proto.GetStatusRequest(), proto.GetStatusResponse, Repeat.READ))

    def _call(self, number: int, timeout: float, body: bytes) -> None:
        name, _, data = body.partition(b"Request ")
        request, response = (getattr(proto, name.decode() + part) for part in ("Request", "Response"))
        try:
            answer = run(invoke(Context(self._nodes, timeout), request.FromString(data), response, Repeat.READ))
            self._link.send(_frames.CALLED, number, body=answer.SerializeToString())
        except Error as error:
            self._link.send(_frames.CALLED, number, 1, body=status.to_status(error).SerializeToString())

    def _poll_seal(self, index: int) -> None:
        """The worker asks again only after an answer, so it gets none if it lacks the permission."""
        context = Context(self._nodes, SEAL_POLL_TIMEOUT_SECONDS)
        request = proto.GetQueueRequest(name=self._batch_queues[index])
        try:
            queue = run(invoke(context, request, proto.GetQueueResponse, Repeat.READ)).queue
            limit = 0 if queue.sealed else queue.settings.max_run.ToMilliseconds() / 1000 or math.inf
        except Error as error:
            if error.code == "PERMISSION_DENIED":
                return
            limit = math.inf
        self._link.send(_frames.SEALED, count=index, value=limit)

    @staticmethod
    def _has_settlements(session: Session) -> bool:
        return session.leases.unsettled() < len(session.leases.by_fence)

    def _read_frames(self, now: float) -> None:
        inbox = self._link.inbox
        while inbox:
            kind, fence, count, value, body = inbox.popleft()
            if kind == _frames.CALL:
                threading.Thread(target=self._call, args=(fence, value, body), daemon=True).start()
            elif kind == _frames.GOODBYE:
                self._exit_at = now
            elif kind == _frames.STARTED:
                self._sessions[count].started(fence, runs=bool(value))
            elif fence:
                if kind == _frames.PAUSE and not any(fence in each.leases.by_fence for each in self._sessions):
                    self._link.send(_frames.PAUSED, fence)
                if kind in (_frames.SIGNALLED, _frames.SUCCEEDED):
                    self._link.send(kind, fence)
                for session in self._sessions:
                    if (lease := session.leases.by_fence.get(fence)) is None:
                        continue
                    if kind == _frames.DONE:
                        session.settle(lease, kind, count, value, body, now)
                    elif kind in (_frames.RECORD, _frames.RECORDS):
                        self._step_calls.record(session, lease, kind, value, body)
                    elif kind == _frames.PROGRESS:
                        self._step_calls.report(session, lease, body)
                    elif kind == _frames.MAX_ATTEMPTS:
                        lease.max_attempts = int(body)
                    elif kind == _frames.SIGNALLED:
                        lease.signalled = True
                    elif kind == _frames.SUCCEEDED:
                        lease.succeeded = True
                    elif kind == _frames.CHECKPOINT:
                        session.leases.checkpoint(lease, body)
                    else:
                        session.settle(lease, kind, count, value, body, now)
                        self._step_calls.settled(session, lease)
            elif kind == _frames.GROUP:
                (self._groups.add if count else self._groups.discard)(int(value))
            elif kind == _frames.POLL_SEAL:
                threading.Thread(target=self._poll_seal, args=[count], daemon=True).start()
            elif kind == _frames.ALIVE:
                self._is_stuck = bool(value)
                self._time_stuck(now)
                self._share_slots(count, dict(json.loads(body)))
            else:
                self._drain()
                if kind == _frames.ABORT:
                    self._exit_at = now + GOODBYE_SECONDS

    def _drain(self) -> None:
        self._draining = True
        for session in self._sessions:
            session.drain()

    def _check_end(self) -> None:
        if self._draining:
            return
        if self._settings.exit_when_ended and all(session.ended for session in self._sessions):
            self._link.log(logging.INFO, "all queues have ended")
            self._drain()
        elif any(session.finished for session in self._sessions):
            self._drain()  # An operator has drained one of the sessions.

    def _tick(self, now: float) -> None:
        if now - self._ticked_at > FROZEN_SECONDS:
            self._link.last_heard = now
            self._disconnect()
        self._ticked_at = now
        self._check_worker(now)
        self._time_stuck(now)
        for session in self._sessions:
            session.tick(now)

    def _send_tick(self, now: float) -> None:
        """Lets the worker start prefetched packages for as long as the cluster cannot have taken them back."""
        heard = (session.heard_at if session.attached else 0 for session in self._sessions if session.leases.by_fence)
        until = min(heard, default=now) + START_WINDOW_SECONDS
        if self._batch_queues:  # See `Session._recall`.
            until = min(until, self._link.last_heard + START_WINDOW_SECONDS)
        due = now == (self._checked_at if self._suspended else self._ticked_at)
        if due or (not self._suspended and abs(until - self._may_start_until) > START_WINDOW_SECONDS / 2):
            self._may_start_until = until
            self._link.send(_frames.TICK, value=until)

    def _check_worker(self, now: float) -> None:
        """A frozen worker must lose its packages, so the sessions go silent with it."""
        silence = now - self._link.last_heard
        if silence < min(STOPPED_CHECK_SECONDS, self._settings.max_silence):
            self._suspended = False
        elif now - self._checked_at >= STOPPED_CHECK_SECONDS:
            self._checked_at = now
            if not self._suspended and (silence > self._settings.max_silence or self._link.worker_is_stopped()):
                self._link.log(logging.WARNING, f"disconnected, because the worker was unresponsive for {silence:.0f}s")
                self._suspended = True
                self._disconnect()

    def _disconnect(self) -> None:
        for session in self._sessions:
            session.disconnect()
