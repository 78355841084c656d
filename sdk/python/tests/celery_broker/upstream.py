"""Runs Celery's integration suites with Wharf as the broker: upstream.py CELERY-SOURCE [PYTEST ARGS].

The tests mostly wait, so they are divided among processes that each have their own Wharf and Redis. This file is also
the pytest plugin of those processes. `CELERY_SUITES_BROKER=redis` runs the same tests on Redis, for comparison.
"""

import copy
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from celery.contrib.testing.worker import TestWorkController
from celery.result import AsyncResult
from celery.signals import task_received
from redis_server import redis_server

import wharf.celery
import wharf.testing

SUITES = [f"t/integration/test_{name}.py" for name in ("canvas", "tasks", "inspect")]
SHARDS = 4
LOG_CHECKS = 500
DIFFERENCES = {}
"""The tests that pass on Redis and must fail on Wharf, as `class::test`, with the reason. The manual must list each."""
RACY = {"test_replaced_task_nesting_level_0"}
"""The tests that fail with any broker if the worker receives their task before `delay` returns."""


class TextTracebackHandler(TestWorkController.QueueHandler):
    """Forwards a pool process's log records to the tests, with tracebacks as text.

    Celery's handler pickles the traceback object. Without tblib, that fails for a chord error and ends the queue's
    feeder thread, so all later records are lost, with any broker.
    """

    def prepare(self, record):
        record = copy.copy(record)
        self.format(record)  # Sets exc_text.
        record.exc_info = None
        return super().prepare(record)


def pytest_configure():
    TestWorkController.QueueHandler = TextTracebackHandler


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    items[:] = items[int(os.environ["SHARD"]) :: SHARDS]
    for item in items:
        if item.name in RACY:
            item.fixturenames.append("receive_after_delay")
        if (reason := DIFFERENCES.get(item.nodeid.partition("::")[2])) and "wharf:" in os.environ["TEST_BROKER"]:
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))


@pytest.fixture
def receive_after_delay(monkeypatch):
    """Holds the worker, which is a thread of this process, until the test waits for its result."""

    def hold(**_):
        is_waiting.wait()

    is_waiting, get = threading.Event(), AsyncResult.get
    monkeypatch.setattr(AsyncResult, "get", lambda *args, **options: is_waiting.set() or get(*args, **options))
    task_received.connect(hold)
    yield
    is_waiting.set()
    task_received.disconnect(hold)


@pytest.fixture(autouse=True)
def await_worker_log(request, monkeypatch):
    """Celery logs a result after storing it. Two tests allow 10 ms for that, which is too little on a busy machine."""
    if (check := getattr(request.instance, "assert_trace_log", None)) is None:
        return
    request.getfixturevalue("celery_session_worker")

    def repeat(*args):
        for _ in range(LOG_CHECKS):
            with suppress(AssertionError):
                return check(*args)
        return check(*args)

    monkeypatch.setattr(request.instance, "assert_trace_log", repeat)


@pytest.fixture(autouse=True)
def await_every_errback(request, monkeypatch):
    """Some tests give 42 errbacks one second after the first. Wait for each instead; its count must still be exact."""
    if (check := getattr(request.module, "await_redis_count", None)) is None:
        return

    def patient(*args, **options):
        if options.get("timeout") == 0:
            deadline = time.monotonic() + request.module.TIMEOUT
            while time.monotonic() < deadline:
                with suppress(request.module.TimeoutError):
                    return check(*args, **options)
        return check(*args, **options)

    monkeypatch.setattr(request.module, "await_redis_count", patient)


def start(stack, shard, source, args):
    port, node = stack.enter_context(redis_server()), stack.enter_context(wharf.testing.Cluster())
    redis = f"redis://127.0.0.1:{port}"
    env = {name: value for name, value in os.environ.items() if not name.startswith(("WHARF_", "CELERY_"))}
    env.update(
        TEST_BROKER=redis if os.environ.get("CELERY_SUITES_BROKER") == "redis" else f"wharf://{node.addr}",
        TEST_BACKEND=redis,
        REDIS_HOST="127.0.0.1",
        REDIS_PORT=str(port),
        WHARF_ADDR=node.addr,
        WORKER_LOGLEVEL="INFO",
        SHARD=str(shard),
        PYTHONPATH=str(Path(__file__).resolve().parent),
    )
    log = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "output"
    command = [sys.executable, "-m", "pytest", "-p", "upstream", "-p", "celery.contrib.pytest"]
    command += ["-q", "-rfER", "--tb=short", "--disable-warnings", "--timeout=300", *SUITES, *args]
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=source, env=env, stdout=output, stderr=output)
    stack.callback(process.kill)
    return process, log


def main(source, *args):
    statuses = set()
    with ExitStack() as stack:
        for process, log in [start(stack, shard, source, args) for shard in range(SHARDS)]:
            statuses.add(process.wait())
            print(log.read_text(errors="replace"), flush=True)
    sys.exit(statuses - {pytest.ExitCode.NO_TESTS_COLLECTED} != {0})


if __name__ == "__main__":
    main(*sys.argv[1:])
