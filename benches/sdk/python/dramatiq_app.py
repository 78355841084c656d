"""Dramatiq with its default middleware. It acknowledges a job after it returns."""

import os
import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker

import progress

WORKER = [sys.executable, "-m", "dramatiq", __name__, "--processes", "1"]

broker = RedisBroker(url=os.environ["REDIS_URL"])
dramatiq.set_broker(broker)


@dramatiq.actor
def noop(n: int) -> None:
    progress.record()


def submit(number: int) -> None:
    noop.send(n=number)


def fill(jobs: int) -> None:
    for number in range(jobs):
        submit(number)


def wait_until_acknowledged() -> None:
    broker.join(noop.queue_name, interval=2)
