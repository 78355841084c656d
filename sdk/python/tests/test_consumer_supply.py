"""A consumer's read-ahead and throttling, with a simulated clock and cluster."""

import itertools
from collections import deque
from unittest.mock import Mock

import pytest

import wharf
from support import SOON
from wharf import _frames, proto
from wharf._consumer import frames, supplier

PREFETCH = 4


class Session:
    """A cluster with an endless backlog, which fills the credit at each step."""

    attached = True
    limit = heard_at = released = 0
    above_limit = False

    def __init__(self, link):
        self.link, self.fences = link, itertools.count(1)
        self.leases = Mock(by_fence={}, settle=self.settle, round_trip=Mock(seconds=0))
        self.tick = self.subscribe = Mock()

    def set_limit(self, limit):
        self.limit = limit

    def settle(self, fence, kind, *_):
        del self.leases.by_fence[fence]
        self.released += kind == _frames.RELEASE

    def step(self, _now):
        for fence in itertools.islice(self.fences, max(0, self.limit - len(self.leases.by_fence))):
            self.leases.by_fence[fence] = fence
            delivery = {"fence": fence, "package": {"queue": "q"}, "above_limit": self.above_limit}
            self.link.send(
                _frames.DELIVER, body=proto.WorkResponse(deliver={"deliveries": [delivery]}).SerializeToString()
            )


class Simulation:
    def __init__(self, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr(supplier, "monotonic", lambda: self.now)
        monkeypatch.setattr(supplier, "calls", Mock())
        monkeypatch.setattr(supplier.Link, "__init__", lambda *_, **__: None)
        monkeypatch.setattr(supplier.Link, "send", lambda *_, **__: None)
        self.link = supplier._Inlet(None, None)
        self.link.inbox = deque()
        values = {"config": {}, "name": "", "labels": {}, "queues": ["q"], "connect_timeout": 1}
        self.supplier = supplier.Supplier(self.link, Mock(), {**values, "prefetch": PREFETCH, "read_ahead": True})
        self.session = self.supplier._session = Session(self.link)
        self.link.inbox.append((frames.SLOTS, 0, 1, 0, b""))

    def run(self, steps, seconds, acknowledge=True):
        for _ in range(steps):
            self.now += seconds
            if acknowledge and self.link.offered:
                self.link.inbox.append((_frames.DONE, min(self.link.offered), 0, 0, b""))
            self.supplier._read_frames(self.now)
            self.supplier._step(self.session, self.now)


@pytest.fixture
def fast(monkeypatch):
    """A consumer with one slot that has run 1,000 packages per second."""
    simulation = Simulation(monkeypatch)
    simulation.run(500, 0.001)
    assert simulation.session.limit > 90
    return simulation


def test_a_shrinking_read_ahead_is_not_released(fast):
    fast.run(400, 0.004)
    assert fast.session.released == 0
    assert fast.session.limit < 55


def test_a_blocked_consumer_releases_its_read_ahead_once(fast):
    credit = fast.session.limit
    fast.run(100, 0.02, acknowledge=False)
    assert (fast.session.limit, fast.session.released) == (PREFETCH, credit - PREFETCH)


def test_a_consumer_learns_of_a_limit_while_its_read_ahead_shrinks(fast):
    fast.run(15, 0.025)
    fast.session.above_limit = True
    fast.run(2, 0.025)
    assert fast.session.limit == 1
    assert not fast.link.waiting


def test_a_recall_does_not_apply_to_later_deliveries(node, client, queue):
    """The fences of a new cluster at the same address start again."""
    with wharf.Consumer(queue, node.addr) as consumer:
        consumer._handle((frames.GIVE_BACK, 1 << 60, 0, 0, b""))
        client.submit(queue)
        assert not consumer.get(SOON)._is_recalled
