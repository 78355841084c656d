"""Backlogs of chains whose intermediate values together exceed a quota's ceiling."""

import pytest
from celery import chain

from support import until
from wharf import proto

CHAINS = 80
PAGE_BYTES = 200_000

full = pytest.mark.full


def send_chains(app, queues):
    """Takes the queues of the stages after the first."""
    for number in range(CHAINS):
        transforms = [app.signature("transform", queue=queue) for queue in queues[:-1]]
        fetch, store = app.signature("fetch", [number, PAGE_BYTES]), app.signature("store", queue=queues[-1])
        # Celery 5.6 stores the result of a task that is sent by name, whatever `task_ignore_result` says.
        chain(*(stage.set(ignore_result=True) for stage in (fetch, *transforms, store))).delay()


def alarms(client):
    return client.rpc(proto.GetStatusRequest(), proto.GetStatusResponse).alarms


def expect_each_once(running):
    for number in range(CHAINS):
        running.expect(f"<store {number}>")
    assert running.output.count("<fetch ") == running.output.count("<store ") == CHAINS


@full
@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize(
    ("pool", "queues", "reverse"),
    [
        ("solo", ["celery"], True),
        ("solo", ["next", "next"], False),
        ("threads", ["next", "next", "next"], True),
        ("prefork", ["celery", "celery"], False),
        ("prefork", ["next", "next", "celery"], True),
    ],
)
def test_a_backlog_of_chains_drains_on_one_worker(new_app, worker, node, namespace, pool, queues, reverse, late):
    options = {"reverse_priority": reverse, "read_ahead": False}  # The read-ahead depends on the machine's speed.
    app = new_app(task_ignore_result=True, task_acks_late=late, broker_transport_options=options)
    node.run("quota", "set", f"{namespace}/*", "--bytes", "1MiB", "--submit-rate", f"{CHAINS}/h")
    send_chains(app, queues)
    expect_each_once(worker(app, "-Q", "celery,next", pool=pool))


@full
def test_chains_that_do_not_fit_raise_the_alarm_and_finish_later(new_app, worker, node, client, namespace):
    app = new_app(task_ignore_result=True, task_acks_late=False)
    node.run("quota", "set", f"{namespace}/*", "--bytes", "1MiB")
    client.create_queue(stores := f"{namespace}/next")
    client.pause_queue(stores)
    send_chains(app, ["next"])
    running = worker(app, "-Q", "celery,next")
    running.expect("waiting for space")
    until(lambda: any(alarm.name == "CEILING_REACHED" and namespace in alarm.message for alarm in alarms(client)))
    client.resume_queue(stores)
    node.run("quota", "set", f"{namespace}/*", "--ceiling", "64MiB")
    expect_each_once(running)
