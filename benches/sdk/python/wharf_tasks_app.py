"""Wharf through a typed task, with the default settings of `python -m wharf worker`."""

import sys

import progress
import wharf

WORKER = [sys.executable, "-m", "wharf", "worker", f"{__name__}:app"]

app = wharf.App()


@app.task(queue="noop")
def noop(n: int) -> None:
    progress.record()


def submit(jobs: int) -> None:
    for number in range(jobs):
        noop.delay(number)


def wait_until_acknowledged() -> None:
    app.client.seal_queue("noop")
    app.client.wait_queue("noop")
