"""The Celery application, which is the same for both brokers. BENCH_DEFAULTS keeps Celery's default settings."""

import itertools
import os
import time

from celery import Celery
from kombu import Exchange, Queue

import wharf.celery  # noqa: F401

app = Celery(broker=os.environ["BENCH_BROKER"])
name = os.environ["BENCH_QUEUE"]
task_seconds = float(os.environ.get("BENCH_TASK_SECONDS", 0))
app.conf.task_default_queue = name
if "BENCH_DEFAULTS" not in os.environ:
    app.conf.update(
        task_acks_late=True,
        task_ignore_result=True,
        task_queues=[Queue(name, Exchange(name, "topic"), name, queue_arguments={"x-queue-type": "quorum"})],
        broker_transport_options={"confirm_publish": True},
    )


@app.task
def job(report: bool) -> None:
    if report:
        with open(os.environ["BENCH_PROGRESS"], "a") as progress:
            print(time.time(), file=progress)
    if task_seconds:
        time.sleep(task_seconds)


def submit(tasks: int, countdown: int | None = None) -> float:
    """Sends one task to connect, and returns the seconds for `tasks` more. The first and last report when they run."""
    job.apply_async([True], countdown=countdown)
    started = time.time()
    for report in itertools.chain(itertools.repeat(False, tasks - 1), [True]):
        job.apply_async([report], countdown=countdown)
    return time.time() - started
