"""The ways in which a task can end, and receivers that record its signals in a file, from any process."""

import json
import os
import sys
import threading
from pathlib import Path

from django.tasks import signals, task

import wharf
from support import time_out, until
from wharf.django.models import OutboxRow

from .queues import app

local = threading.local()
DECIDED_BY_THE_CLUSTER = (
    "success",
    "rejected child",
    "rejected suspension",
    "limit lowered",
    "timeout",
    "max_run",
    "crash",
    "crashing receiver",
    "slow clean-up",
    "cancelled in the receiver",
    "cancelled as the receiver returns",
)


def file(name):
    return Path(os.environ["SHOP_SIGNALS"], name)


def connect():
    signals.task_started.connect(started)
    signals.task_finished.connect(finished)


def disconnect():
    signals.task_started.disconnect(started)
    signals.task_finished.disconnect(finished)


def started(task_result, **_):
    local.id = task_result.id


def finished(task_result, **_):
    delivery = wharf.current_delivery()
    assert task_result.id == f"mail:{delivery.id}"
    assert task_result.started_at <= task_result.finished_at
    if task_result.kwargs["how"] not in DECIDED_BY_THE_CLUSTER:
        assert local.id == task_result.id
    if task_result.kwargs["how"] == "nested exception":
        assert sys.exc_info()[0] is task_result.errors[0].exception_class
    file("receiving").touch()
    until(lambda: delivery.cancelled or not file("hold receiver").exists())
    entry = "cancelled" if file("hold receiver").exists() else [task_result.status, task_result.attempts]
    with file(task_result.id).open("a") as record:
        print(json.dumps(entry), file=record)
    match task_result.kwargs["how"]:
        case "refreshing receiver":
            task_result.refresh()
        case "receiver with a step":
            delivery.step(f"notify {delivery.attempt}", int)
        case "receiver with a wait":
            delivery.sleep(f"wait {delivery.attempt}", 0.1)
        case "receiver with a timed call":
            delivery.call("call", "follow-ups", timeout=0.1)
        case "receiver with a rejected call":
            delivery.step(f"notify {delivery.attempt}", int)
            delivery.call("call", "missing")
        case "receiver with a wait and a rejected call":
            delivery.sleep(f"wait {delivery.attempt}", 0.1)
            delivery.call("call", "missing")
        case "racing receiver":
            delivery.first(lambda: delivery.sleep("a", 0), lambda: delivery.sleep("b", 9))
        case "cancelled in the receiver" if task_result.status == "SUCCESSFUL":
            app.client.cancel("mail", delivery.id)
            delivery.wait_cancelled()
        case "cancelled as the receiver returns" if task_result.status == "SUCCESSFUL":
            app.client.cancel("mail", delivery.id)
        case "crashing receiver":
            os._exit(1)


def recorded(result):
    path = file(result.id)
    return list(map(json.loads, path.read_text().splitlines())) if path.exists() else []


@task(queue_name="mail")
def end(how):
    delivery = wharf.current_delivery()
    file("running").touch()
    until(lambda: not file("hold task").exists())
    match how:
        case "success" | "refreshing receiver" | "cancelled in the receiver" | "cancelled as the receiver returns":
            return 1
        case "large result" | "oversized result":
            return "x" * (2 << 20)
        case "child":
            return delivery.add_child("follow-ups")
        case "rejected child":
            return delivery.add_child("missing")
        case "rejected suspension":
            return delivery.call("child", "missing")
        case "children":
            return [delivery.add_child("children") for _ in range(10)]
        case "nested exception":
            raise OutboxRow.DoesNotExist
        case "limit raised" if delivery.attempt == 2:
            app.client.update_queue("mail", max_attempts=3)
        case "limit lowered":
            app.client.update_queue("mail", max_attempts=1)
        case "late step" if delivery.attempt >= 2:
            delivery.step("step", int)
            delivery.progress(0.5)
        case "cancellation":
            app.client.cancel("mail", delivery.id)
            return delivery.wait_cancelled()
        case "fork":
            return os.waitpid(os.fork() or sys.exit(0), 0)[1]
        case "slow clean-up":
            delivery.step("start", int)
            app.client.cancel("mail", delivery.id, graceful=True, deadline=3600)
            try:
                delivery.sleep("wait", 3600)
            except wharf.Cancelled:
                app.client.cancel("mail", delivery.id, graceful=True, deadline=0.001)
                return delivery.wait_cancelled()
        case "racing receiver":
            return delivery.step("step", int)
        case "crash":
            os._exit(1)
        case "clean-up" | "failed clean-up" | "continued clean-up" | "late cancellation":
            delivery.step("start", int)
            app.client.cancel("mail", delivery.id, graceful=True)
            try:
                return how == "late cancellation" or delivery.sleep("wait", 3600)
            except wharf.Cancelled:
                if how == "clean-up":
                    return 1
                if how == "continued clean-up":
                    delivery.continue_as({})
                raise
        case "rollback" | "failed rollback":
            delivery.undo("refund", int, "1" if how == "rollback" else "not a number")
            raise wharf.RollBack("no address")
        case "timeout":
            time_out(delivery)
            return delivery.wait_cancelled()
        case "max_run":
            return delivery.wait_cancelled()
    raise ConnectionError
