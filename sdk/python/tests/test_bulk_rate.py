"""Bulk submits and the outbox relay under a quota's submit rate."""

from contextlib import contextmanager
from threading import Thread

import pytest

import wharf
from support import until
from wharf import _outbox


def packages(queue, count, **options):
    return [wharf.NewPackage(queue, id=str(number), **options) for number in range(count)]


def stored(client, queue):
    return [int(package.id) for package in client.list_packages(queue)]


@pytest.fixture
def set_rate(node, queue):
    return lambda rate: node.run("quota", "set", queue, "--submit-rate", rate)


@pytest.mark.parametrize(("rate", "count", "options"), [("50/s", 200, {}), ("800/s", 3200, {"group": "g"})])
def test_a_bulk_submit_slows_down_for_longer_than_its_timeout(client, queue, set_rate, rate, count, options):
    set_rate(rate)
    handles = client.submit_many(iter(packages(queue, count, **options)), timeout=2)
    assert [int(handle.id) for handle in handles] == stored(client, queue) == list(range(count))


def test_pipelined_batches_lose_nothing(client, queue, set_rate):
    set_rate("1500/s")
    client.submit_many(packages(queue, 4000))
    assert sorted(stored(client, queue)) == list(range(4000))


def test_an_atomic_submit_waits(client, queue, set_rate):
    set_rate("50/s")
    rows = packages(queue, 110)
    client.submit_many(rows[:100], atomic=True)
    client.submit_many(rows[100:], atomic=True)
    assert stored(client, queue) == list(range(110))


def test_a_delay_beyond_the_timeout_is_a_rejection(client, queue, set_rate):
    set_rate("2/h")
    with pytest.raises(wharf.BatchError) as caught:
        client.submit_many(packages(queue, 3))
    refusal = caught.value.results[2]
    assert isinstance(refusal, wharf.QuotaExceeded)
    assert not refusal.outcome_unknown
    with pytest.raises(wharf.QuotaExceeded):
        client.submit_many(packages(queue, 3), atomic=True)
    assert stored(client, queue) == [0, 1]


class MemoryRelay(_outbox.BaseRelay):
    _database_error = OSError

    def __init__(self, app, packages):
        super().__init__(app)
        columns = [_outbox.to_row(package)[1] for package in packages]
        self.rows = [(id, row["queue"], row["package"]) for id, row in enumerate(columns)]

    @contextmanager
    def _claim(self, skipped_queues):
        claim = _outbox.Claim([row for row in self.rows if row[1] not in skipped_queues][: _outbox.BATCH_ROWS])
        yield claim
        self.rows = [row for row in self.rows if row[0] not in (*claim.sent, *claim.rejected)]


def test_the_relay_resumes_after_the_retry_delay(node, client, queue, set_rate, stack, monkeypatch):
    monkeypatch.setattr(_outbox, "RETRY_SECONDS", 3600)
    monkeypatch.setenv("WHARF_ADDR", node.addr)
    set_rate("100/s")
    relay = MemoryRelay(app := wharf.App(), packages(queue, 250))
    thread = Thread(target=relay.run, kwargs={"poll": 3600, "handle_signals": False})
    thread.start()
    for cleanup in (app.client.close, thread.join, relay.stop):
        stack.callback(cleanup)
    until(lambda: not relay.rows)
    assert stored(client, queue) == list(range(250))
