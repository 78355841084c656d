"""The result backend `rpc://`. The tests store the results themselves, as a worker would."""

import gc
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from celery.app.task import Context

from support import SOON, until
from wharf import proto
from wharf._config import resolve
from wharf._consumer.keeper import Hold
from wharf.celery import Disconnected, _connection
from wharf.celery._channel import Channel


def store(app, result, value, state="SUCCESS"):
    request = Context(reply_to=result.backend.oid, correlation_id=result.id)
    app.backend.store_result(result.id, value, state, request=request)
    return result


def finished(app, value):
    return store(app, app.send_task("echo"), value)


@pytest.fixture
def reply_queues(client, namespace, tasks):
    return lambda: [queue for queue in client.list_queues(f"{namespace}/") if queue.name != tasks]


@pytest.mark.parametrize("has_consumer", [True, False])
def test_polled_results_hold_no_lease(app, reply_queues, monkeypatch, has_consumer):
    monkeypatch.setattr(_connection, "MAX_CREDIT", 2)
    if has_consumer:
        assert finished(app, 0).get(SOON) == 0
    for number in range(5):
        finished(app, number)
    with app.connection() as connection:
        polled = [until(app.backend.binding(connection).get) for _ in range(5)]
        assert [message.payload["result"] for message in polled] == list(range(5))
        until(lambda: reply_queues()[0].stats.leased == 0)
        assert finished(app, "last").get(SOON) == "last"


def test_a_requeued_state_does_not_overtake_the_result(app, reply_queues):
    finished(app, 0).get(SOON)
    result = store(app, app.send_task("echo"), None, "STARTED")
    with app.connection() as connection:
        queue = app.backend.binding(connection)
        started = until(queue.get)
        store(app, result, 1)
        started.requeue()
    seen = []
    assert result.get(SOON, on_message=lambda meta: seen.append(meta["status"])) == 1
    assert seen == ["STARTED", "SUCCESS"]


def test_a_poll_loses_nothing_to_an_outage_or_a_backlog(app, monkeypatch):
    def fail_at_the_end(channel, queue):
        if (delivery := poll(channel, queue)) is None:
            raise Disconnected
        return delivery

    results, poll = [finished(app, number) for number in range(3)], Channel._poll
    with monkeypatch.context() as patch, pytest.raises(Disconnected):
        patch.setattr(Channel, "_poll", fail_at_the_end)
        results[0].ready()
    assert [app.backend.get_task_meta(each.id, backlog_limit=2)["result"] for each in results] == [0, 1, 2]


def test_results_survive_a_reconnect(app):
    finished(app, 0).get(SOON)
    result = finished(app, 1)
    app.backend.result_consumer.stop()
    app.backend.result_consumer.start(result.id)
    assert result.get(SOON) == 1


@pytest.mark.parametrize("expires", [timedelta(hours=2), None])
def test_each_result_expires_by_itself(new_app, client, reply_queues, expires):
    finished(new_app(result_expires=expires), 1)
    (queue,) = reply_queues()
    (package,) = client.list_packages(queue.name)
    assert package.expire_time == (expires and package.create_time + expires)
    assert queue.settings["expire_after_idle"] == (expires or timedelta(days=1))


def test_a_held_queue_is_declared_again_and_again(node, client, namespace):
    request = proto.CreateQueueRequest(name=f"{namespace}/q", settings={"expire_after_idle": {"seconds": 1}})
    hold = Hold(resolve(node.addr, {}), request)
    assert until(lambda: client.list_queues(request.name))
    hold.end()


def test_a_queue_lasts_as_long_as_its_thread_or_any_of_its_results(app, reply_queues):
    with ThreadPoolExecutor(1) as thread:
        results = thread.submit(lambda: [finished(app, 1).get(SOON), finished(app, 2)]).result()
    gc.collect()
    assert len(reply_queues()) == 1 and results.pop().get(SOON) == 2
    until(lambda: gc.collect() >= 0 and not reply_queues())


@pytest.mark.parametrize("end", ["pass", pytest.param("os.kill(os.getpid(), 9)", marks=pytest.mark.full)])
def test_a_client_that_never_waits_leaves_no_queue(program, node, url, client, tasks, reply_queues, end):
    source = f"""
        import celery, gc, os, threading
        app = celery.Celery(broker={url!r}, backend="rpc://", broker_transport="wharf.celery:Transport")
        app.send_task("echo")
        thread = threading.Thread(target=app.send_task, args=["echo"])
        thread.start()
        thread.join()
        gc.collect()
        {end}
    """
    program(source, node.addr).wait()
    assert client.get_queue(tasks).stats.ready == 2
    until(lambda: not reply_queues())
