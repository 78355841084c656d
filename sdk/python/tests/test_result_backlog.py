"""Results that wait for a simulated link."""

from collections import defaultdict
from unittest.mock import Mock

import pytest

from wharf import proto
from wharf._connection.leases import DONE, Lease, Leases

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
