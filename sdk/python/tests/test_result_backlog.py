"""Results that wait for a simulated link."""

import math
from collections import defaultdict
from unittest.mock import Mock

import grpc
import pytest

from wharf import _frames, proto
from wharf._connection.leases import DONE, Lease, Leases
from wharf._connection.session import Session, Settings
from wharf._worker.handlers import Batching, Handlers
from wharf._worker.runtime import Runtime, Shutdown

STEP, ROUND_TRIP = 0.05, 0.3


def backlog(count, size, length):
    """The leases 1 to `count` have finished, while lease 0 is still running."""
    leases, body = Leases(Mock()), proto.Completion(result=bytes(size)).SerializeToString()
    for fence in range(count + 1):
        leases.add(lease := Lease("q", "id", fence, length / 3, length / 3))
        if fence:
            leases.settle(lease, DONE, 0, body)
    return leases


def fences(request):
    return [item.fence for item in (*request.done.completions, *request.extend.extensions)]


@pytest.mark.parametrize(
    ("rate", "size", "length", "within"),
    [
        (125_000, 40_000, 5, 50),
        (125_000, 250_000, 5, 250),
        (125_000, 40_000, 30, 34),
        (1e9, 40_000, 30, 2),
        (1e9, 40_000, 1, 5),
    ],
)
def test_a_backlog_fills_the_link_and_keeps_every_lease(rate, size, length, within):
    leases = backlog(100, size, length)
    free_at, renewed_at, outcomes = 0, defaultdict(float), defaultdict(list)
    for step in range(round(within / STEP)):
        now = step * STEP
        for fence in outcomes[step]:
            renewed_at[fence] = now
            leases.answer(fence, proto.Status(), now)
        assert now - min(renewed_at[fence] for fence in leases.by_fence) < length
        leases.check_timers(now)
        for request in leases.requests(now, pytest.fail):
            free_at = max(free_at, now) + request.ByteSize() / rate
            outcomes[round((free_at + ROUND_TRIP) / STEP)] += fences(request)
    assert list(leases.by_fence) == [0]


def test_lost_leases_and_streams_leave_the_window():
    leases = backlog(3, 200_000, 60)

    def sent():
        return [fences(request) for request in leases.requests(0, pytest.fail)]

    assert sent() == [[1]]
    leases.revoke(1, "cancelled")
    leases.revoke(2, "cancelled")
    assert sent() == []
    leases.answer(1, proto.Status(), 0)
    assert sent() == [[3]]
    leases.resume([proto.Verdict(fence=3, kind=proto.Verdict.KEEP)], 0)
    assert sent() == [[3]]


class Wired:
    """A session and its runtime, with a concurrency of 4 packages. Leases 1 to 4 have finished, and 5 to 12 wait."""

    def __init__(self, size, batch=0):
        handlers, settings = Handlers(), Settings("w", {}, 4 // (batch or 1), 12, None, 300, None, True)
        handlers.add("q", None, print, None, batching=Batching(batch, 0, None) if batch else None)
        self.size, self.now, self.shutdown, self.uploads = size, 0, Shutdown(), []
        self.runtime = Runtime(handlers, settings, self.shutdown, math.inf)
        self.runtime._channel = Mock()
        nodes, link = Mock(start=self._upload), Mock(send=self._forward)
        self.session = Session(0, {"q": []}, settings, nodes, link, Mock(), False, batch)
        self.session.attached, self.session._stream = True, Mock()
        self._forward(_frames.TICK, value=math.inf)
        deliveries = [{"package": {"queue": "q"}, "fence": n, "lease": {"seconds": 6000}} for n in range(1, 13)]
        self.receive(deliver={"deliveries": deliveries})
        self.run(4)

    def _forward(self, kind, fence=0, count=0, value=0, body=b""):
        self.runtime._handle([(kind, fence, count, value, body)])

    def _upload(self, node, method, request, timeout):
        self.uploads.append(Mock(timeout=timeout, done=lambda: False, code=lambda: grpc.StatusCode.OK))
        return self.uploads[-1]

    def receive(self, after=0, **response):
        """Returns the fences of each `Done` that follows."""
        self.now += after
        stream = self.session._stream
        stream.reset_mock()
        stream.receive.side_effect = [proto.WorkResponse(**response).SerializeToString(), None]
        self.session.step(self.now)
        requests = [proto.WorkRequest.FromString(call.args[0]) for call in stream.send.call_args_list]
        return [fences(request) for request in requests if request.HasField("done")]

    def run(self, most):
        """Finishes the packages that may start, and returns their fences."""
        started, body = [], proto.Completion(result=bytes(self.size)).SerializeToString()
        while len(started) < most and (running := self.runtime.take(wait=False)):
            started += [each.fence for each in getattr(running.delivery, "members", [running])]
            self.runtime.finish(running, (DONE, 0, body))
        for fence in started:
            self.session.settle(self.session.leases.by_fence[fence], DONE, 0, 0, body, self.now)
        return started


@pytest.mark.parametrize(
    ("batch", "drain", "starts"),
    [(0, False, [[5], [6], [7], [8]]), (2, False, [[], [5, 6], [], [7, 8]]), (2, True, [[], [5, 6], [], [7, 8]])],
)
def test_during_a_backlog_only_the_oldest_leases_start(batch, drain, starts):
    worker = Wired(200_000, batch)
    worker.shutdown.drain = drain
    assert (worker.receive(), worker.receive(), worker.run(4)) == ([[], [1]], [], [])
    for fence, expected in enumerate(starts, 1):
        assert worker.receive(2, settled={"outcomes": [{"fence": fence}]}) == [[], [fence + 1]]
        assert worker.run(4) == expected
    assert worker.receive(2, revoke={"held": [{"fence": fence} for fence in (6, 7, 8)]}) == [[]]
    assert worker.run(4) == ([] if drain else [9, 10, 11, 12])


@pytest.mark.parametrize(("size", "announcements"), [(1000, []), (40_000, [[]])])
def test_results_that_fit_delay_nothing(size, announcements):
    worker = Wired(size)
    assert (worker.receive(), worker.run(4)) == ([*announcements, [1, 2, 3, 4]], [5, 6, 7, 8])


def test_refused_results_do_not_keep_other_packages_from_starting():
    worker, refusal = Wired(200_000), {"code": grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]}
    worker.receive()
    for fence in (1, 2):
        worker.receive(2, settled={"outcomes": [{"fence": fence, "status": refusal}]})
        assert worker.run(4) == [fence + 4]


def test_more_uploads_than_slots_are_a_backlog():
    worker = Wired(300_000)
    assert (worker.receive(), worker.run(1)) == ([[]], [5])
    assert (worker.receive(), worker.run(1)) == ([], [])
    worker.uploads[0].done = lambda: True
    assert (worker.receive(), worker.run(1)) == ([], [6])


def test_uploads_have_time_to_share_a_slow_link():
    worker = Wired(6_000_000)
    worker.receive()
    worker.receive(after=240)
    assert [(call.timeout, call.cancel.called) for call in worker.uploads] == [(None, False)] * 4
    worker.receive(after=20)
    assert all(call.cancel.called for call in worker.uploads)
