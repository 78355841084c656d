"""A package that gets `max_attempts` from its task ends like one that was submitted with it."""

import pytest

import wharf
from support import SOON

TASKS = """
import contextlib, os, wharf

def middleware(package):
    if package.json()["case"] == "middleware":
        raise OSError
    return contextlib.nullcontext()

app = wharf.App()
options = {"queue": os.environ["QUEUE"], "max_attempts": 2}

def fail():
    raise KeyError(f"{wharf.current_delivery().attempt} of {wharf.current_delivery().max_attempts}")

@app.task(name="t", **options)
def task(case: str):
    package = wharf.current_delivery()
    match case:
        case "retry after":
            raise wharf.RetryAfter(0 if package.attempt == 1 else 3600)
        case "crash":
            os._exit(3)
        case "rejected completion":
            return package.add_child("missing")
        case "rejected suspension":
            package.call("child", "missing")
        case "snooze" if package.redeliveries % 2 == 0:
            package.snooze(0)
        case "steps":
            for number in range(min(package.attempt, 3)):
                package.step(f"step-{number}", int)
        case "sleep" if package.attempt > 1:
            package.sleep("nap", 0.001)
        case "retrying":
            package.retrying(max_attempts=3, backoff=0.001).step("own", fail)
        case "cancel":
            package.step("book", int)
            if package.attempt == 2:
                app.client.cancel(package.queue, package.id, graceful=True, deadline=3600)
            elif package.attempt > 2:
                try:
                    package.sleep("wait", 3600)
                except wharf.Cancelled:
                    package.step("undo", fail)
    fail()

@app.task(name="slow", timeout=0.001, **options)
def slow(case: str):
    wharf.current_delivery().wait_cancelled()

if os.environ["POOL"] == "asyncio":
    @app.task(name="async", **options)
    async def task_async(case: str):
        fail()

if __name__ == "__main__":
    pool = "process" if os.environ["POOL"] == "process" else "thread"
    app.worker(pool=pool, concurrency=1, middleware=[middleware]).run()
"""
CASES = [
    ("t", "exception", 2, "KeyError"),
    ("t", "middleware", 2, "OSError"),
    ("t", "retry after", 2, "RetryAfter"),
    ("t", "rejected completion", 2, "CHILD_REJECTED"),
    ("t", "rejected suspension", 2, "CHILD_REJECTED"),
    ("t", "snooze", 2, "KeyError"),
    ("t", "steps", 4, "KeyError"),
    ("t", "sleep", 3, "KeyError"),
    ("t", "retrying", 1, "KeyError"),
    ("t", "cancel", 3, "KeyError"),
    ("slow", "timeout", 2, "timeout"),
]
POOL_CASES = {"process": [("t", "crash", 2, "exit:3")], "asyncio": [("async", "exception", 2, "KeyError")]}


def ending(job):
    package = job.wait(SOON)
    return package.state, package.attempts, package.last_failure.code, package.last_failure.message


@pytest.mark.parametrize(
    ("pool", "of_queue"), [("thread", 9), ("asyncio", 1), pytest.param("process", 9, marks=pytest.mark.full)]
)
def test_the_last_attempt_ends_the_package(client, node, new_queue, program, pool, of_queue):
    queue = new_queue(max_attempts=of_queue, backoff={"initial": 0.001})
    program(TASKS, node.addr, QUEUE=queue, POOL=pool)
    for kind, case, attempts, code in CASES + POOL_CASES.get(pool, []):
        own, plain = (client.submit(queue, {"case": case}, kind=kind, max_attempts=limit) for limit in (2, None))
        assert ending(own)[:3] == ("CANCELLED" if case == "cancel" else "DEAD", attempts, code), case
        assert ending(plain) == ending(own), case
        assert plain.get().max_attempts == own.get().max_attempts, case
        if case in ("exception", "steps", "retrying"):
            own.retry()
            plain.retry()
            assert ending(plain) == ending(own), f"{case}, retried"


def test_the_delivery_after_the_last_attempt_does_not_run(client, node, new_queue):
    app, runs, queue = wharf.App(node.addr), [], new_queue(backoff={"initial": 0.001})
    app.task(queue=queue, name="t", max_attempts=1)(lambda: runs.append(1))
    job, unaware = client.submit(queue, kind="t"), wharf.Worker(node.addr)

    @unaware.handler(queue)
    def fail(package):
        unaware.stop()
        raise KeyError("earlier")

    unaware.run()
    with app.worker().background():
        state, attempts, code, message = ending(job)
    assert (state, attempts, code, runs) == ("DEAD", 2, "KeyError", [])
    assert "this delivery did not run" in message


def test_a_submit_can_be_repeated_after_its_package_has_taken_the_limit(client, node, queue):
    app = wharf.App(node.addr)
    app.task(queue=queue, name="t", max_attempts=1)(lambda: 1 / 0)
    with app.worker().background():
        assert client.submit(queue, kind="t", id="a").wait(SOON).max_attempts == 1
    assert client.submit(queue, kind="t", id="a").duplicate
