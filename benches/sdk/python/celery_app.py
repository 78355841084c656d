"""Celery with late acknowledgements, so that it loses no job when a worker dies, and without a result backend."""

import os
import sys
import time

import celery
import redis

import progress

WORKER = [sys.executable, "-m", "celery", "--app", __name__, "--quiet", "worker"]
WORKER += ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel", "ERROR"]

app = celery.Celery(broker=os.environ["REDIS_URL"])
app.conf.update(task_acks_late=True, task_ignore_result=True)


@app.task
def noop(n: int) -> None:
    progress.record()


def submit(number: int) -> None:
    noop.delay(n=number)


def fill(jobs: int) -> None:
    for number in range(jobs):
        submit(number)


def wait_until_acknowledged() -> None:
    with redis.Redis.from_url(os.environ["REDIS_URL"]) as broker:
        while broker.exists("celery", "unacked"):
            time.sleep(0.002)
