"""One application on one release, with its own node and provider. An incident acts on it, and fills its ledger."""

import json
import os
import select
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

import rules
from jobs import Job
from node import Node
from provider import Hold, Provider
from releases import PYTHON_SOURCES, Application, Release
from waiting import MAY_HAPPEN_SECONDS, MUST_HAPPEN_SECONDS, happens, until

from support import Command

type Ledger = dict[str, str]
type Process = subprocess.Popen[bytes]

FIRST_MINUTES = 180
"""Skipping the backoffs below this many seconds takes a failing job four minutes ahead, into a backoff of 256 seconds.

That backoff is long enough for the rest of any incident, so no retry happens by itself. No backoff is near the limit,
so jitter cannot move one across it.
"""
ALL_RETRIES = 3600
QUIET_SECONDS = 1

_starting = threading.Semaphore(os.process_cpu_count() or 1)
"""Starting a process takes most of a run's CPU time. Too many at once would starve the workers of other runs."""


class Shop(ExitStack):
    def __init__(self, release: Release, application: Application, directory: Path) -> None:
        super().__init__()
        self.application, self.ledger = application, dict[str, str]()
        self.names: dict[str, str] = {}
        """The jobs that the ledger lists one by one: their names, by id."""
        self.node = self.enter_context(Node(release.binary, directory))
        self.provider = Provider()
        self.callback(self.provider.close)
        self._directory, self._rules = directory, release.tree / "deploy/prometheus/alerts.yml"
        self._processes = 0
        self._producer: Process | None = None

    # Processes

    def open(self, report: str | None = None) -> Process:
        """Starts the node and a worker, and creates the alerts. Returns the worker."""
        self.node.boot()
        worker = self.start_worker(report=report)
        self.node.create_alerts()
        return worker

    def start_worker(self, release: str = "v1", report: str | None = None) -> Process:
        """`release` names the application's release in the ledger. `report` is the periodic job that it declares."""

        def has_connected() -> bool:
            assert worker.poll() is None, f"the worker has exited with {worker.returncode}"
            return bool(self.node.sessions("ATTACHED") - others)

        with _starting:
            others = self.node.sessions("ATTACHED")
            worker = self._spawn("worker", self.application.worker, release, report)
            until(has_connected, "the worker to connect")
        if not self.application.producer:
            self._producer = worker
        return worker

    def start_scheduler(self, release: str, report: str) -> None:
        if self.application.scheduler:
            self._spawn("scheduler", self.application.scheduler, release, report)

    def kill(self, process: Process) -> None:
        """Kills the process with its children, as the loss of its container does."""
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def _spawn(self, role: str, command: Command, release: str = "v1", report: str | None = None) -> Process:
        self._processes += 1
        name = f"{role}-{self._processes}"
        env = self.node.env | self.node.variables()
        env |= {"PROVIDER": f"{self.provider.url}/{release}", "PYTHONPATH": str(PYTHON_SOURCES), "C_FORCE_ROOT": "1"}
        if report:
            env["REPORT"] = report
        is_producer = role == "producer" or not self.application.producer
        with (self._directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [str(argument).replace("WORKER@", f"{name}@") for argument in command],
                env=env,
                cwd=self._directory,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if is_producer else log,
                stderr=log,
                bufsize=0,
                start_new_session=True,
            )
        self.enter_context(process)
        self.callback(self.kill, process)
        return process

    # What the application's users do

    def submit(self, kind: str, job: str, group: str | None = None, key: str | None = None) -> None:
        """Submits a job through the application's producer. `job` is its id, and `key` its unique key."""
        self.names[job] = job
        self.note(f"submit {job}", self._produce(command="submit", kind=kind, job=job, group=group, key=key))

    def cancel(self, job: str) -> None:
        self.note(f"cancel {job}", self._produce(command="cancel", job=job))

    def _produce(self, **command: str | None) -> str:
        if not self._producer:
            with _starting:
                self._producer = self._spawn("producer", self.application.producer)
                return self._produce(**command)
        requests, replies = self._producer.stdin, self._producer.stdout
        assert requests and replies
        requests.write(json.dumps({key: value for key, value in command.items() if value}).encode() + b"\n")
        until(lambda: select.select([replies], [], [], 0.5)[0], "the producer to reply")
        reply = replies.readline().decode().strip()
        assert reply, "the producer has exited"
        return reply

    # Waiting

    def jobs(self) -> list[Job]:
        """Leaves out the periodic jobs that have no name, because their number depends on the run's duration."""
        return [job for job in self.node.jobs() if job.id in self.names or "report" not in job.kind]

    def await_call(self, hold: Hold) -> None:
        until(hold.arrived.is_set, f"{hold.job} to call {hold.action}")

    def settle(self, skip: float = FIRST_MINUTES) -> None:
        """Waits until no job can run. It skips each backoff that is shorter than `skip` seconds."""
        if not self.settles(skip, within=MUST_HAPPEN_SECONDS):
            raise TimeoutError(f"the jobs did not settle: {self._job_facts()}")

    def settles(self, skip: float = FIRST_MINUTES, within: float = MAY_HAPPEN_SECONDS) -> bool:
        """Like `settle`, for a situation in which a release may leave jobs unfinished."""
        busy_at = time.monotonic()

        def is_quiet() -> bool:
            nonlocal busy_at
            if self.advance(skip):
                busy_at = time.monotonic()
            # A handler can outlive its job's lease, for example after a cancellation.
            return time.monotonic() - busy_at > QUIET_SECONDS

        return happens(is_quiet, within)

    def advance(self, skip: float = FIRST_MINUTES) -> bool:
        """Skips the current backoffs that are shorter than `skip` seconds. Returns whether a job has more to do."""
        jobs = self.jobs()
        due = [job for job in jobs if job.delay is not None and job.delay < skip]
        if due:
            self.node.skip_delays(due)
        blocked_groups = {job.group for job in jobs if job.group and job.delay}
        return bool(due) or any(job.is_runnable and job.group not in blocked_groups for job in jobs)

    # The ledger

    def note(self, fact: str, value: object) -> None:
        assert fact not in self.ledger, f"the ledger already has {fact!r}"
        self.ledger[fact] = str(value)

    def observe(self, moment: str) -> None:
        """Records every job's state and effects, and what the monitoring says."""
        for fact, value in (self._job_facts() | self._monitoring_facts()).items():
            self.note(f"{moment}: {fact}", value)

    def _job_facts(self) -> Ledger:
        jobs = self.jobs()
        states = {job.id: job.describe() for job in jobs}
        facts = {}
        for job, name in self.names.items():
            facts[f"state of {name}"] = states.get(job, "absent")
            facts[f"effects of {name}"] = self.provider.effects(job)
        others = Counter(f"{job.kind} ({job.describe()})" for job in jobs if job.id not in self.names)
        return facts | {"other jobs": _counts(others)}

    def _monitoring_facts(self) -> Ledger:
        return {
            "alerts": _counts(self.node.alerts()),
            "doctor": _listing(self.node.doctor()),
            "Prometheus": _listing(rules.firing(self._rules, self.node.metrics())),
        }


def _listing(items: Iterable[str]) -> str:
    return "; ".join(sorted(items)) or "none"


def _counts(counter: Counter[str]) -> str:
    return _listing(f"{item} x{count}" for item, count in counter.items())
