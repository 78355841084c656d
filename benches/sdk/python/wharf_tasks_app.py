"""Wharf through a typed task, with the default settings of `python -m wharf worker`."""

import sys

import progress
import wharf

WORKER = [sys.executable, "-m", "wharf", "worker", f"{__name__}:app"]

app = wharf.App()


@app.task(queue="noop")
def noop(n: int) -> None:
    progress.record()


def submit(number: int) -> None:
    noop.delay(number)


def fill(jobs: int) -> None:
    app.client.create_queue("noop")
    app.client.submit_many(noop.package(number) for number in range(jobs))


def wait_until_acknowledged() -> None:
    app.client.seal_queue("noop")
    app.client.wait_queue("noop")
