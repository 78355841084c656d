"""Wharf with default settings: one handler thread. It acknowledges a job after it returns."""

import sys

import progress
import wharf

WORKER = [sys.executable, __file__]


def noop(package: wharf.Delivery) -> None:
    package.json()
    progress.record()


def fill(jobs: int) -> None:
    with wharf.Client() as client:
        client.create_queue("noop")
        client.submit_many(wharf.NewPackage("noop", {"n": number}) for number in range(jobs))


def wait_until_acknowledged() -> None:
    with wharf.Client() as client:
        client.seal_queue("noop")
        client.wait_queue("noop")


if __name__ == "__main__":
    worker = wharf.Worker()
    worker.handler("noop")(noop)
    worker.run()
