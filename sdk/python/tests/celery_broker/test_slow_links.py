"""Payloads that take long to arrive, from the cluster or from the connection process."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from celery.exceptions import TaskRevokedError

from support import SOON, until
from wharf import proto
from wharf._consumer import Consumer, process
from wharf._transport.nodes import Nodes
from wharf.celery import _revoke
from wharf.celery._broker import Broker
from wharf.celery._channel import Channel
from wharf.errors import DeadlineExceeded, PermissionDenied

from .test_replies import finished

LARGE = "x" * 300_000
TRANSFER_SECONDS = 60


@pytest.fixture
def slow_down(monkeypatch):
    """Fails the test if a call that carries a payload would time out on a slow link."""
    original = Nodes.start

    def start(nodes, node, method, request, timeout, *args):
        reads = method.endswith("/GetPackage") and proto.GetPackageRequest.FromString(request).with_payload
        if reads or method.endswith("/LeasePackages") or len(request) > len(LARGE):
            assert timeout > TRANSFER_SECONDS
        return original(nodes, node, method, request, timeout, *args)

    monkeypatch.setattr(process, "_relays_calls", False)
    return lambda: monkeypatch.setattr(Nodes, "start", start)


def end_lease(channel, delivery):
    """Counts as an attempt, as an expiry does."""
    failed = proto.Failed(queue=delivery.package.queue, id=delivery.package.id, fence=delivery.fence, retry_delay={})
    channel.connection.broker.write(proto.FailPackageRequest(failed=failed), proto.FailPackageResponse)


def test_a_poll_sees_what_the_connection_process_has_received(app, monkeypatch):
    finished(app, 0).get(SOON)
    result, read = finished(app, LARGE), Consumer._read
    (feed,) = app.backend.result_consumer._connection.connection._feeds
    until(lambda: feed.consumer._catch_up() or feed.consumer._offered)
    feed.consumer.set_queues(list(feed.callbacks))  # Returns the offer to the connection process.
    monkeypatch.setattr(Consumer, "_read", lambda consumer, timeout: timeout > 0 and read(consumer, timeout))
    assert result.ready()


def test_a_poll_waits_for_a_large_result(app, slow_down):
    result = finished(app, LARGE)
    slow_down()
    assert result.result == LARGE


@pytest.mark.parametrize("expires", [3600, None])
def test_a_result_outlasts_failed_deliveries(new_app, namespace, expires):
    result = finished(app := new_app(result_expires=expires), 1)
    with app.connection() as connection:
        channel = connection.default_channel
        for _ in range(5):
            end_lease(channel, until(lambda: channel._poll(f"{namespace}/{app.backend.oid}")))
    assert until(lambda: result.result) == 1


def test_a_result_that_arrives_after_its_lease_is_read_once(app, client, namespace, monkeypatch):
    def poll_slowly(channel, queue):
        if delivery := poll(channel, queue):
            end_lease(channel, delivery)
        return delivery

    result, poll = finished(app, 1), Channel._poll
    monkeypatch.setattr(Channel, "_poll", poll_slowly)
    assert result.result == 1
    assert not list(client.list_packages(f"{namespace}/{app.backend.oid}", states=["SCHEDULED", "READY"]))


def test_a_large_task_is_revoked(app, client, tasks, slow_down):
    result = app.send_task("echo", [LARGE], countdown=3600)
    slow_down()
    result.revoke()
    states = [(package.kind, package.state) for package in client.list_packages(tasks)]
    assert sorted(states) == [("celery.revoked", "READY"), ("echo", "CANCELLED")]


def test_tasks_are_revoked_before_any_payload_arrives(app, worker, client, tasks, monkeypatch):
    def download(broker, package):
        if not workers:
            workers.append(worker(app))
            assert [client.wait(tasks, each.id, timeout=SOON).state for each in results] == ["CANCELLED"] * 2
        return original(broker, package)

    results, workers, original = [app.send_task("echo", [n]) for n in range(2)], [], Broker.with_payload
    monkeypatch.setattr(Broker, "with_payload", download)
    app.control.revoke([result.id for result in results])
    for result in results:
        with pytest.raises(TaskRevokedError):
            result.get(SOON)
    assert "<echo" not in workers[0].output


def test_a_failed_download_does_not_stop_the_other_revocations(app, client, tasks, monkeypatch, caplog):
    def download(broker, package):
        if not failed:
            failed.append(package.id)
            raise PermissionDenied("it needs read-payload")
        return original(broker, package)

    ids, failed, original = [app.send_task("echo", countdown=3600).id for _ in range(2)], [], Broker.with_payload
    monkeypatch.setattr(Broker, "with_payload", download)
    with app.connection() as connection:
        _revoke.apply(connection.connection.broker, {"method": "revoke", "arguments": {"task_id": ids}})
    assert [package.id for package in client.list_packages(tasks, states=["SCHEDULED"])] == failed
    assert failed[0] in caplog.text


def test_a_revocation_is_repeated_after_an_outage(app, client, tasks, monkeypatch):
    def download(broker, package):
        monkeypatch.setattr(Broker, "with_payload", original)
        raise DeadlineExceeded("no node responded in time")

    ids, original = [app.send_task("echo", countdown=3600).id for _ in range(2)], Broker.with_payload
    monkeypatch.setattr(Broker, "with_payload", download)
    app.control.revoke(ids)
    assert not list(client.list_packages(tasks, states=["SCHEDULED"]))


def test_a_worker_continues_while_it_downloads_for_inspect(app, worker, tmp_path):
    running, scheduled = worker(app), app.send_task("echo", [1], countdown=3600)
    app.send_task("gate_downloads", [str(tmp_path / "gate")]).get(SOON)
    inspect = app.control.inspect(timeout=SOON, limit=1)
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(inspect.scheduled)
        running.expect("<download>")
        assert app.send_task("echo", [2]).get(SOON) == 2
        assert inspect.ping()
        (tmp_path / "gate").touch()
        assert [entry["request"]["id"] for entry in reply.result()["w@test"]] == [scheduled.id]
