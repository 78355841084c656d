"""One run of a worker: the connection process, the prefetched packages and the running attempts."""

import json
import logging
import math
import socket
import subprocess
import sys
import threading
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass

from .. import _failure_log, _frames, proto
from .._clock import monotonic
from .._config import Config
from .._connection.session import Settings
from .._transport import status
from ..errors import Error, LeaseLost
from . import attempt, run_report
from .batch import BatchDelivery
from .batcher import Batcher
from .calls import Calls
from .delivery import AsyncDelivery, BaseDelivery, Delivery
from .endings import Ending, Endings, InThread
from .handlers import Handler, Handlers
from .pauses import Pauses
from .reply import News, Reply
from .run_log import RunLog

CANCEL_GRACE_SECONDS = 5.0
"""How long a cancelled handler has to return."""
GIVE_UP_SECONDS = CANCEL_GRACE_SECONDS + 1
"""How long the worker waits for it, before it stops or counts it as hung. By then, a pool has killed its child."""
EXIT_SECONDS = 5.0
OCCUPIED_SECONDS = 0.5
"""After this long, a slot no longer counts as about to be free."""

_RELEASE: attempt.Settlement = (_frames.RELEASE, 0, b"")
_BOOTSTRAP = "import sys; sys.path[:] = sys.argv[2:]; from wharf._connection.main import main; main(int(sys.argv[1]))"
log = logging.getLogger("wharf")


@dataclass
class Shutdown:
    """Requests to stop. They are plain flags, because a signal handler must not take locks."""

    drain: bool = False
    abort: bool = False


class Attempt:
    """A package or a batch that occupies one of the worker's slots. A batch has a negative number as its fence."""

    __slots__ = ("cancelled_at", "delivery", "fence", "handler", "session", "signals", "started")

    def __init__(self, handler: Handler, delivery: BaseDelivery, session: int, fence: int, started: float) -> None:
        self.session = session
        self.handler, self.delivery, self.fence, self.started = handler, delivery, fence, started
        self.cancelled_at = math.inf
        self.signals = False


class Runtime:
    """A pool calls `take` and `finish` from its own threads, so no package is handed from thread to thread."""

    def __init__(self, handlers: Handlers, settings: Settings, shutdown: Shutdown, drain_timeout: float) -> None:
        self.done = threading.Event()
        self.error: BaseException | None = None
        self.on_change: Callable[[], object] | None = None
        """Called, in any thread, when `take` may have something to return or `done` is set."""
        self._handlers, self._settings, self._shutdown = handlers, settings, shutdown
        self._drain_timeout = drain_timeout
        self._lock = threading.Lock()
        self._available = threading.Condition(self._lock)
        self._send_lock = threading.Lock()
        self._prefetched: deque[tuple[int, proto.Delivery]] = deque()
        self._running: dict[int, Attempt] = {}
        self._batchers = [
            Batcher(session, handlers.by_key[queue, kind])
            for session, (queue, kind, _) in enumerate(handlers.batched())
        ]
        self._members: dict[int, tuple[Attempt, BaseDelivery]] = {}
        """The leases of the running batches."""
        self._batch_number = 0
        self._pauses = Pauses()
        self.calls = Calls(self._send)
        self.endings = Endings(InThread(handlers), self.calls)
        self._finished_at: float | None = None
        self._checkpoints: dict[int, deque[Reply]] = {}
        self._records: dict[int, dict[int, Reply]] = {}
        self._record_number = 0
        self._groups: set[int] = set()
        self._unavailable_since: list[float] = []
        self._configured = False
        self._may_start_until = 0.0
        self._start_limits: dict[int, int] = {}
        self._abort_at: float | None = None
        self._aborted = False
        self._give_up_at = math.inf
        self._held: dict[int, Attempt] = {}
        """The attempts that stopping has cancelled. Their packages are released once their handlers have returned."""
        self._timeouts: dict[Attempt, attempt.Settlement] = {}
        """The failures that wait for the cancellation to reach a handler's asyncio tasks."""
        self.has_given_up = False
        """A cancelled handler did not return in time."""
        self.loop_ran_at = math.inf
        """When the handlers' event loop last ran, if they have one."""
        self._is_stuck = False
        self._process: subprocess.Popen[bytes] | None = None

    def connect(self, config: Config) -> None:
        _failure_log.enable()
        self._channel, theirs = socket.socketpair()
        self._channel.settimeout(None)
        with theirs:
            theirs.settimeout(None)
            command = [sys.executable, "-c", _BOOTSTRAP, "0", *map(str, sys.path)]
            # gevent's Popen forks, which restarts gRPC's threads in the child. They abort if their descriptors close.
            close_fds = "gevent.monkey" not in sys.modules
            self._process = subprocess.Popen(
                command, stdin=theirs.fileno(), close_fds=close_fds, start_new_session=True
            )
        reports_endings = any(handler.on_ending for handler in self._handlers.by_key.values())
        values = {
            "config": asdict(config),
            "settings": asdict(self._settings) | {"reports_endings": reports_endings},
            "kinds": self._handlers.kinds(),
            "batches": self._handlers.batched(),
        }
        self._send(_frames.pack(_frames.CONFIGURE, body=json.dumps(values).encode()))
        self._configured = self.calls.is_open = True
        for group in list(self._groups):
            self.track_group(group, True)
        threading.Thread(target=self._read, name="wharf-connection", daemon=True).start()

    def close(self) -> None:
        """Ends the run at once if it has not ended, and waits for the connection process."""
        self._shutdown.abort = True
        if self._process is None:
            self._end()
            return
        if not self.done.wait(GIVE_UP_SECONDS + EXIT_SECONDS):
            self._process.kill()
        self._process.wait()
        self.done.wait()
        self._channel.close()

    def fail(self, error: BaseException) -> None:
        """Stops the worker with an error."""
        self.error = self.error or error
        self._shutdown.abort = True

    @property
    def stopping(self) -> bool:
        return self._shutdown.drain or self.done.is_set()

    def track_group(self, group: int, exists: bool) -> None:
        """Records a process group, which the connection process kills if this process dies."""
        (self._groups.add if exists else self._groups.discard)(group)
        if self._configured:
            self._send(_frames.pack(_frames.GROUP, count=exists, value=group))

    @contextmanager
    def slot_unavailable(self) -> Iterator[None]:
        """Marks a slot that has no package, but cannot start one either."""
        self._unavailable_since.append(since := monotonic())
        try:
            yield
        finally:
            self._unavailable_since.remove(since)

    def take(self, wait: bool) -> Attempt | None:
        """Starts the oldest package or batch. With `wait`, returns None only once the run is over."""
        with self._lock:
            # After a handler has blocked the process, revocations may be unread. A current tick comes after them.
            while True:
                if (now := monotonic()) <= self._may_start_until and not self._pauses.pending:
                    if self._batchers and (batch := self._take_batch(now)):
                        return batch
                    if self._next_fence() < math.inf and not self._shutdown.drain:
                        break
                if not wait or self.done.is_set():
                    return None
                self._available.wait(self.batch_delay(now))
            session, message = self._prefetched.popleft()
            package, fence = message.package, message.fence
            handler = self._handlers.find(package.queue, package.kind)
            delivery = (AsyncDelivery if handler.is_async else Delivery)(message, self.store)
            if message.capture_log:
                delivery._log = RunLog()
            if handler.retry and message.inherits_max_attempts:  # Under the lock, so that no timeout precedes it.
                delivery._limit_attempts(handler.retry(package.kind).max_attempts)
            started = self._running[fence] = Attempt(handler, delivery, session, fence, now)
            return started

    def batch_delay(self, now: float) -> float | None:
        """The time until the next partial batch stops waiting."""
        if not self._batchers:
            return None
        delays = (batcher.due() - now for batcher in self._batchers)
        return min((delay for delay in delays if 0 < delay < threading.TIMEOUT_MAX), default=None)

    def _may_start(self, session: int, fence: int) -> bool:
        return not 0 < self._start_limits.get(session, 0) < fence

    def _next_fence(self) -> float:
        """The oldest prefetched package, or infinity if there is none or it may not start."""
        if self._prefetched:
            session, message = self._prefetched[0]
            if self._may_start(session, fence := message.fence):
                return fence
        return math.inf

    def _take_batch(self, now: float) -> Attempt | None:
        due = (one for one in self._batchers if one.due() <= now and self._may_start(one.session, one.last_fence()))
        batcher = min(due, key=Batcher.next_fence, default=None)
        if batcher is None or self._aborted or self._next_fence() < batcher.next_fence():
            return None
        batch = BatchDelivery(batcher.take(), batcher.handler.is_async)
        number = self._batch_number = self._batch_number - 1
        started = self._running[number] = Attempt(batcher.handler, batch, batcher.session, number, now)
        self._members.update({member.fence: (started, member) for member in batch.members})
        self._send(_frames.pack(_frames.STARTED, batch.members[-1].fence, batcher.session, 1))
        self._available.notify()
        return started

    def _free_slots(self) -> int:
        """The caller holds the lock. A batch keeps its slot until it is settled, because it may run again in halves."""
        busy = {*self._running.values(), *(batch for batch, _ in self._members.values())}
        return self._settings.concurrency - len(busy) - len(self._unavailable_since)

    def _start_filling_batches(self) -> None:
        """Reports the packages whose batch has a free slot. The cluster treats them as running."""
        with self._lock:
            for batcher in self._batchers:
                if batcher.waiting() and (fence := batcher.start(self._free_slots())):
                    self._send(_frames.pack(_frames.STARTED, fence, batcher.session))

    def _settle_batch(self, running: Attempt, outcome: attempt.Outcome) -> None:
        assert isinstance(running.delivery, BatchDelivery)
        messages, frames = [member._message for member in running.delivery.members], []
        with self._lock:
            held = {message.fence for message in messages if self._members.pop(message.fence, None)}
            batcher = self._batchers[running.session]
            leaders: dict[tuple[str, bytes], int] = {}
            for message, (kind, count, settled) in batcher.finish(messages, outcome, held):
                body = run_report.appended(running.delivery, kind, settled)
                # Each request would extend the pause. A suspect needs its own, because a release does not clear it.
                if kind == _frames.PAUSE and not message.suspect:
                    leader = leaders.setdefault((message.package.group_key, settled), message.fence)
                    if leader != message.fence:
                        self._pauses.followers.setdefault(leader, []).append((message, body))
                        continue
                frames.append(_frames.pack(kind, message.fence, count, body=body))
                if kind == _frames.PAUSE:
                    self._pauses.request(message)
            paused = batcher.remove(self._pauses.covers) if self._pauses.revisions else []
        self._send(b"".join(frames))
        self._send_releases(paused)

    def _settle_cancelled(self, running: Attempt, settlement: attempt.Settlement, seconds: float = 0) -> None:
        if running.handler.batching:
            self._settle_batch(running, settlement)
        else:
            body = run_report.appended(running.delivery, settlement[0], settlement[2])
            self._send(_frames.pack(settlement[0], running.fence, 0, seconds, body))

    def finish(self, running: Attempt, settlement: attempt.Outcome) -> None:
        with self._lock:
            del self._running[running.fence]
            if is_held := self._held.pop(running.fence, None) is not None:
                settlement = _RELEASE
            is_discarded = running.cancelled_at != math.inf and not is_held
            if not is_discarded and settlement[0] == _frames.PAUSE and not running.handler.batching:
                self._pauses.request(running.delivery._message)
        if is_discarded:
            self._check_timeout(running)
            return
        if running.handler.batching or isinstance(settlement, list):
            self._settle_batch(running, settlement)
            return
        # Each settlement is written at once, because the next handler may hold the GIL.
        kind, count, body = settlement
        body = run_report.appended(running.delivery, kind, body)
        if kind != _frames.DONE and (report := running.delivery._progress) is not None:
            self._send(_frames.pack(_frames.PROGRESS, running.fence, body=report))
        self._send(_frames.pack(kind, running.fence, count, monotonic() - running.started, body))
        if self._checkpoints or self._records:
            self._fail_requests(running.fence, "the handler has returned")

    def release_unstarted(self, running: Attempt) -> None:
        """Returns a package whose handler was never called. Does nothing after `finish`."""
        if running.fence in self._running:
            self.finish(running, _RELEASE)

    def store(self, kind: int, fence: int, data: bytes) -> Reply:
        """Sends a checkpoint, step records, a task's limit of attempts, or a claim (see `Endings.claim`)."""
        reply = Reply()
        if kind == _frames.MAX_ATTEMPTS:
            self._send(_frames.pack(kind, fence, body=data))
            return reply.resolve(False)
        if kind == _frames.SIGNALLED:
            self._running[fence].signals = True
            if is_first := self.endings.claim(fence):
                self._send(_frames.pack(kind, fence))
            return reply.resolve(is_first)
        if kind == _frames.SUCCEEDED:
            is_leased = self.endings.claim_success(fence)
            self._send(_frames.pack(kind, fence))
            return reply.resolve(is_leased and self._running[fence].cancelled_at == math.inf)
        with self._lock:
            if (running := self._running.get(fence)) is None or running.cancelled_at != math.inf:
                reply.resolve(LeaseLost("the lease has ended"))
                return reply
            number = self._record_number = self._record_number + 1
            if kind == _frames.CHECKPOINT:
                self._checkpoints.setdefault(fence, deque()).append(reply)
            else:
                self._records.setdefault(fence, {})[number] = reply
        self._send(_frames.pack(kind, fence, value=number, body=data))
        return reply

    def _send(self, data: bytes) -> None:
        with self._send_lock:
            try:  # noqa: SIM105 (this runs once per package)
                self._channel.sendall(data)
            except OSError:
                pass  # The reading thread reports that the connection process has gone.

    def _read(self) -> None:
        reader = _frames.Reader(self._channel)
        try:
            while frames := reader.read():
                if not self._handle(frames):
                    return
                with self._lock:
                    waiting = len(self._prefetched) + sum(each.waiting() > 0 for each in self._batchers)
                    self._available.notify(waiting)
                if waiting and self.on_change:
                    self.on_change()
            assert self._process is not None
            raise Error(f"the worker's connection process exited with status {self._process.wait()}")
        except BaseException as error:
            self.fail(error)
        finally:
            with suppress(OSError):
                self._channel.shutdown(socket.SHUT_RDWR)
            self._end()

    def _ended(self, delivered_at: float, failure_size: int, body: bytes) -> None:
        (state, succeeded), failure, message = body[:2], body[2 : 2 + failure_size], body[2 + failure_size :]
        delivery, failed = Delivery(proto.Delivery.FromString(message), self.store), proto.Failed.FromString(failure)
        with self._lock:
            is_unstarted = any(each.fence == delivery.fence for _, each in self._prefetched)
        if self._handlers.find(delivery.queue, delivery.kind).on_ending and not is_unstarted:
            self.endings.add(Ending(delivery, delivered_at, state, failed.code, failed.message), bool(succeeded))

    def _check_endings(self) -> None:
        """A drain also covers the signals of the last failures."""
        self.endings.release(self._running)
        if self._finished_at is not None:
            if monotonic() - self._finished_at > CANCEL_GRACE_SECONDS:
                self.endings.release_all()
            is_signalling = self.endings.is_busy() or any(each.signals for each in list(self._running.values()))
            if self._aborted or not is_signalling:
                self._send(_frames.pack(_frames.GOODBYE))
            else:
                self._shutdown.drain = True  # This starts `drain_timeout`.

    def _handle(self, frames: list[_frames.Frame]) -> bool:
        """Returns False once the connection process has ended."""
        ticked = False
        revoked: dict[int, str] = {}
        for kind, fence, count, value, body in frames:
            if kind == _frames.REVOKE:
                revoked[fence] = body.decode()
                continue
            if revoked and kind != _frames.ENDED:
                self._revoke(revoked)
                revoked = {}
            if kind == _frames.DELIVER:
                self._delivered(fence, list(proto.WorkResponse.FromString(body).deliver.deliveries))
            elif kind == _frames.ENDED:
                self._ended(value, count, body)
            elif kind == _frames.CALLED:
                self.calls.answer(fence, bool(count), body)
            elif kind == _frames.FINISHED:
                self._finished_at = monotonic()
            elif kind == _frames.SIGNALLED:
                self.endings.forget_claim(fence)
            elif kind == _frames.SUCCEEDED:
                self.endings.forget_success(fence)
            elif kind == _frames.PAUSED:
                self._paused(fence, int(value))
            elif kind == _frames.SEALED:
                with self._lock:
                    self._batchers[count].polled(value)
            elif kind == _frames.TICK:
                self._may_start_until, ticked = value, True
            elif kind == _frames.START_LIMIT:
                self._start_limits[count] = fence
            elif kind == _frames.RECALL:
                self._release(count, session=fence)
            elif kind == _frames.CHECKPOINTED:
                self._checkpointed(fence, proto.Status.FromString(body))
            elif kind == _frames.RECORDED:
                self._recorded(fence, int(value), _outcome(proto.Status.FromString(body)))
            elif kind == _frames.NEWS:
                inbox = proto.Inbox.FromString(body)
                self._recorded(
                    fence, int(value), News(bool(count), frozenset(inbox.signals), frozenset(inbox.messages))
                )
            elif kind == _frames.CUT_OFF:
                member = self._members.get(fence)
                if running := member[0] if member else self._running.get(fence):
                    running.delivery._set_cut_off(bool(count))
                elif count and self._shutdown.drain:
                    self._release_if_unstarted(fence)
            elif kind == _frames.LOG:
                log.log(count, "%s", body.decode())
            elif kind == _frames.EXIT:
                if (outcome := proto.Status.FromString(body)).code:
                    raise status.from_status(outcome)
                return False
        self._revoke(revoked)
        self._check_endings()
        if ticked:
            self._check_attempts()
            self._poll_seals()
            self._start_filling_batches()
        self._check_shutdown()
        return True

    def _delivered(self, session: int, messages: list[proto.Delivery]) -> None:
        if self._pauses.revisions and (paused := {each.fence for each in messages if self._pauses.covers(each)}):
            self._send_releases(paused)
            messages = [each for each in messages if each.fence not in paused]
        with self._lock:
            if session < len(self._batchers):
                self._batchers[session].add(messages, monotonic())
            else:
                self._prefetched.extend([(session, message) for message in messages])

    def _paused(self, fence: int, revision: int) -> None:
        with self._lock:
            self._pauses.answered(fence, revision)
            fences = []
            for message, body in self._pauses.followers.pop(fence, ()):
                if revision:
                    fences.append(message.fence)
                else:
                    self._pauses.request(message)
                    self._send(_frames.pack(_frames.PAUSE, message.fence, body=body))
            if not self._pauses.pending:
                fences += self._remove_unstarted(self._pauses.covers)
        self._send_releases(fences)

    def _remove_unstarted(self, matches: Callable[[proto.Delivery], bool]) -> list[int]:
        """Returns their fences. The caller holds the lock."""
        fences = {message.fence for _, message in self._prefetched if matches(message)}
        self._prefetched = deque(entry for entry in self._prefetched if entry[1].fence not in fences)
        return [*fences, *(fence for batcher in self._batchers for fence in batcher.remove(matches))]

    def _release_if_unstarted(self, fence: int) -> None:
        with self._lock:
            fences = self._remove_unstarted(lambda message: message.fence == fence)
        self._send_releases(fences)

    def _send_releases(self, fences: Collection[int]) -> None:
        if fences:
            self._send(b"".join(_frames.pack(_frames.RELEASE, fence) for fence in fences))

    def _poll_seals(self) -> None:
        with self._lock:
            sessions = [batcher.session for batcher in self._batchers if batcher.start_poll(monotonic())]
        for session in sessions:
            self._send(_frames.pack(_frames.POLL_SEAL, count=session))

    def _drain_batches(self) -> None:
        """Makes the batches within the concurrency due, and releases the others."""
        fences = []
        with self._lock:
            running = Counter(batch.session for batch, _ in self._members.values())
            for each in self._batchers:
                fences += each.recall(running[each.session] + each.waiting() - self._settings.concurrency * each.size)
                each.flush()
            if self._aborted:
                fences += self._remove_unstarted(lambda _: True)
        self._send_releases(fences)

    def _release(self, count: float, session: int | None = None) -> None:
        """Releases the newest prefetched packages."""
        released: list[int] = []
        with self._lock:
            if session is not None and session < len(self._batchers):
                batcher = self._batchers[session]
                released = batcher.recall(min(int(count), batcher.unstarted(self._free_slots())))
                if count == 0:  # The batch cannot fill.
                    batcher.flush()
            kept: deque[tuple[int, proto.Delivery]] = deque()
            for index, message in reversed(self._prefetched):
                if len(released) < count and session in (None, index):
                    released.append(message.fence)
                else:
                    kept.appendleft((index, message))
            self._prefetched = kept
        self._send_releases(released)

    def _revoke(self, reasons: dict[int, str]) -> None:
        if not reasons:
            return
        with self._lock:
            self._remove_unstarted(lambda message: message.fence in reasons)
            members = [self._members.pop(fence) for fence in reasons if fence in self._members]
            wanted = {batch for batch, _ in self._members.values()}
        for batch, member in members:
            log.warning("package %s/%s lost its lease: %s", member.queue, member.id, reasons[member.fence])
            member._cancel(reasons[member.fence])
            if batch not in wanted:
                self._cancel(batch.fence, reasons[member.fence])
        for fence, reason in reasons.items():
            if running := self._cancel(fence, reason):
                log.warning("package %s/%s lost its lease: %s", running.delivery.queue, running.delivery.id, reason)

    def _cancel(self, fence: int, reason: str, hold: bool = False) -> Attempt | None:
        """Signals a running handler and discards its eventual result. Returns it unless it was cancelled before."""
        with self._lock:
            if (running := self._running.get(fence)) is None or running.cancelled_at != math.inf:
                return None
            running.cancelled_at = monotonic()
            if hold:
                self._held[fence] = running
        running.delivery._cancel(reason)
        self._fail_requests(fence, reason)
        return running

    def _timed_out(self, running: Attempt, timeout: float) -> None:
        """A log keeps the lines of cancelled asyncio tasks, but the cancellation has yet to reach the handler's.

        If such tasks have printed, the failure waits until they or the handler end, or the grace period does.
        """
        message = f"the handler timed out after {timeout:g}s"
        self._timeouts[running] = attempt.failure(running.handler, running.delivery, "timeout", message)
        self._check_timeout(running)

    def _check_timeout(self, running: Attempt) -> None:
        output, waited = running.delivery._log, monotonic() - running.cancelled_at
        is_waiting = output is not None and output.has_running_tasks() and running.fence in self._running
        is_due = not is_waiting or waited > CANCEL_GRACE_SECONDS or self._aborted
        if is_due and (failure := self._timeouts.pop(running, None)):
            self._settle_cancelled(running, failure, running.handler.timeout or 0)

    def _check_attempts(self) -> None:
        now = monotonic()
        for running in list(self._timeouts):
            self._check_timeout(running)
        unavailable = sum(now - since > OCCUPIED_SECONDS for since in list(self._unavailable_since))
        if self.endings.is_full():
            unavailable += self._settings.concurrency
        long_running: Counter[int] = Counter()
        with self._lock:
            attempts = list(self._running.values())
        for running in attempts:
            if (report := running.delivery._progress) is not None:
                self._send(_frames.pack(_frames.PROGRESS, running.fence, body=report))
            # After a batch come its suspects, which would be charged for the time that they wait.
            if now - running.cancelled_at > (0 if running.handler.batching else OCCUPIED_SECONDS):
                unavailable += 1
            elif now - running.started > OCCUPIED_SECONDS:
                long_running[running.session] += 1
            timeout = running.handler.timeout
            if timeout is not None and now - running.started > timeout and self._cancel(running.fence, "timeout"):
                self._timed_out(running, timeout)
        self._check_stuck(attempts, now)
        body = json.dumps(list(long_running.items())).encode()
        self._send(_frames.pack(_frames.ALIVE, count=unavailable, value=self._is_stuck, body=body))

    def _check_stuck(self, attempts: list[Attempt], now: float) -> None:
        """A thread cannot be stopped, so a handler can keep its slot. One that blocks the event loop holds them all."""
        hung = [each.delivery for each in attempts if now - each.cancelled_at > GIVE_UP_SECONDS]
        is_stuck = len(hung) >= (1 if now - self.loop_ran_at > GIVE_UP_SECONDS else self._settings.concurrency)
        if is_stuck == self._is_stuck or self._aborted:
            return
        self._is_stuck = is_stuck
        if is_stuck:
            problem = "handlers that have outlived their timeout or lease block all of its slots"
            log.error("the worker is stuck: %s, such as that of package %s/%s", problem, hung[0].queue, hung[0].id)
        else:
            log.info("the worker is no longer stuck")

    def _check_shutdown(self) -> None:
        shutdown = self._shutdown
        if not (shutdown.drain or shutdown.abort):
            return
        shutdown.drain = True
        if self._abort_at is None:
            self._abort_at = monotonic() + self._drain_timeout
            log.info("draining: %d packages are running", len(self._running))
            self._send(_frames.pack(_frames.DRAIN))
        self._release(math.inf)
        self._drain_batches()
        if not self._aborted and (shutdown.abort or monotonic() > self._abort_at):
            self._aborted, self._give_up_at = True, monotonic() + GIVE_UP_SECONDS
            for fence in list(self._running):
                if running := self._cancel(fence, "the worker is stopping", hold=True):
                    log.warning("releasing package %s/%s unfinished", running.delivery.queue, running.delivery.id)
        if self._give_up_at != math.inf and (not self._held or monotonic() > self._give_up_at):
            self._give_up()

    def _give_up(self) -> None:
        for running in list(self._timeouts):
            self._check_timeout(running)
        with self._lock:
            held, self._held, self._give_up_at = self._held, {}, math.inf
        self.has_given_up = bool(held)
        for running in held.values():
            message = "the handler of package %s/%s has ignored its cancellation, and may overlap the next attempt"
            log.warning(message, running.delivery.queue, running.delivery.id)
            self._settle_cancelled(running, _RELEASE)
        self._drain_batches()
        self._send(_frames.pack(_frames.ABORT))

    def _checkpointed(self, fence: int, outcome: proto.Status) -> None:
        with self._lock:
            if not (waiting := self._checkpoints.get(fence)):
                return
            reply = waiting.popleft()
            if not waiting:
                del self._checkpoints[fence]
        reply.resolve(_outcome(outcome))

    def _recorded(self, fence: int, number: int, outcome: bool | News | Exception) -> None:
        with self._lock:
            if (reply := self._records.get(fence, {}).pop(number, None)) is None:
                return
        reply.resolve(outcome)

    def _fail_requests(self, fence: int, reason: str) -> None:
        with self._lock:
            waiting = [*self._checkpoints.pop(fence, ()), *self._records.pop(fence, {}).values()]
        for reply in waiting:
            reply.resolve(LeaseLost(reason))

    def _end(self) -> None:
        self.endings.close()
        self.calls.close()
        with self._lock:
            self._aborted = True
            self._prefetched.clear()
        for fence in list(self._running):
            self._cancel(fence, "the worker has stopped")
        with self._lock:
            self.done.set()
            self._available.notify_all()
        if self.on_change:
            self.on_change()


def _outcome(answer: proto.Status) -> bool | Exception:
    return status.from_status(answer) if answer.code else False
