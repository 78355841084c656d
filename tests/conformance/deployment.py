"""A fleet under steady load, with the operations of a deployment and the check that none of them has cost a job."""

import itertools
import re
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, TypeVar

from adapter import SOON, until
from fleet import LONG_DRAIN_SECONDS, ApplicationFleet, Fleet

import wharf

SUBMIT_EVERY_SECONDS = 0.1
JOB_SECONDS = 0.05
START_SECONDS = 300
"""Starting a runtime takes seconds of CPU time, which a busy machine spreads over minutes."""
PROGRESS = 9
"""Enough jobs in a row for each worker to get some of each sort."""
CALLS: dict[int, list[tuple[str, dict[str, str]]]] = {
    1: [("order", {})],
    2: [("order", {}), ("order", {"coupon": "spring"}), ("refund", {})],
}
"""By version, the tasks that the producer calls in turn, with their additional keys."""
ONE_RUN_AT_A_TIME = re.compile(r"(started cancelled (aborted|finished) )*started (cancelled )?finished")
"""Only a cancelled job runs again. Its client may discard the result of a handler that finishes regardless."""

T = TypeVar("T")


@dataclass(frozen=True)
class Job:
    id: str
    arguments: dict[str, Any]
    is_new: bool
    """Version 1 lacks its task or one of its keys."""


class Deployment:
    def __init__(self, client: wharf.Client, fleet: Fleet) -> None:
        self.client, self.fleet = client, fleet
        self.producer_version = 1
        self._jobs: list[Job] = []
        self._running: set[str] = set()
        self._numbers, self._stopping = itertools.count(), threading.Event()
        self._executor = ThreadPoolExecutor(1, "load")
        self._load = self._executor.submit(self._produce)

    def close(self) -> None:
        self._stopping.set()
        self._executor.shutdown()

    def start(self, name: str, version: int = 1, drain_seconds: int = LONG_DRAIN_SECONDS) -> None:
        """Returns once the worker has started a job."""
        others = self._sessions()
        self.fleet.start(name, version, drain_seconds)
        self._running.add(name)
        self.wait(lambda: self._sessions() - others, f"the session of {name}", START_SECONDS)
        self.wait(lambda: any(event["worker"] == name for event in self.fleet.events()), f"a job on {name}")

    def terminate(self, name: str) -> None:
        self._running.remove(name)
        self.fleet.terminate(name)

    def exited(self, name: str) -> None:
        self.wait(lambda: self.fleet.status(name) is not None, f"the exit of {name}")
        assert self.fleet.status(name) == 0, f"the exit status of {name}"

    def stop(self, name: str) -> None:
        self.terminate(name)
        self.exited(name)

    def hold(self, gate: str, follow_up: str = "") -> str:
        """Submits a job that runs until the gate opens. Returns its id once it has started."""
        id = self._submit("order", {"gate": gate, "follow_up": follow_up})
        self.wait(lambda: self.events(id), f"the start of {id}")
        return id

    def events(self, id: str) -> list[str]:
        return [event["event"] for event in self.fleet.events() if event["id"] == id]

    def progress(self) -> None:
        """Waits for further jobs, of which those that every version can run must complete."""
        first = len(self._jobs)
        self.wait(lambda: len(self._jobs) >= first + PROGRESS, "the producer")
        self._complete([job for job in self._jobs[first : first + PROGRESS] if not job.is_new])

    def roll_back_producer(self) -> None:
        """Returns once no job needs version 2."""
        self.producer_version, submitted = 1, len(self._jobs)
        self.wait(lambda: len(self._jobs) > submitted, "the producer")
        self._complete([job for job in self._jobs if job.is_new])

    def wait(self, condition: Callable[[], T], what: str, seconds: float = SOON) -> T:
        """Fails early if a job has died, the producer has failed, or a worker has exited by itself."""

        def checked() -> T:
            if self._load.done():
                self._load.result()
            for name in self._running:
                assert self.fleet.status(name) is None, f"{name} has exited without a signal"
            dead = [(each.id, each.last_failure) for each in self.client.list_packages("jobs", states=["DEAD"])]
            assert not dead, f"jobs have spent their only attempt: {dead}"
            return condition()

        return until(checked, what, seconds)

    def verify(self) -> None:
        """Ends the load. Every job must have completed on its first attempt, and never have run twice at once."""
        self.close()
        self._complete(self._jobs)
        packages = {package.id: package for package in self.client.list_packages("jobs")}
        events = defaultdict(list)
        for event in self.fleet.events():
            events[event["id"]].append(event["event"])
        for job in self._jobs:
            assert (packages[job.id].state, packages[job.id].attempts) == ("COMPLETED", 1), packages[job.id]
            if isinstance(self.fleet, ApplicationFleet):
                assert ONE_RUN_AT_A_TIME.fullmatch(" ".join(events[job.id])), f"{job.id}: {events[job.id]}"
                received = packages[job.id].result()
                assert job.arguments.items() <= received.items(), f"the arguments of {job.id}"
            else:
                assert events[job.id] == ["started"], job.id

    def _sessions(self) -> set[str]:
        return {each.session for each in self.client.list_workers("jobs")}

    def _complete(self, jobs: list[Job]) -> None:
        def are_completed() -> bool:
            others = self.client.list_packages("jobs", states=["SCHEDULED", "READY", "LEASED", "DEAD"])
            return ids.isdisjoint(package.id for package in others)

        ids = {job.id for job in jobs}
        self.wait(are_completed, f"the end of {sorted(ids)}")

    def _produce(self) -> None:
        for turn in itertools.count():
            if self._stopping.wait(SUBMIT_EVERY_SECONDS):
                return
            calls = CALLS[self.producer_version]
            self._submit(*calls[turn % len(calls)])

    def _submit(self, task: str, keys: dict[str, str]) -> str:
        id, arguments = f"{task}-{next(self._numbers)}", {"seconds": JOB_SECONDS, "gate": "", "follow_up": "", **keys}
        self.fleet.submit(id, task, arguments)
        self._jobs.append(Job(id, arguments, is_new=task == "refund" or "coupon" in keys))
        return id
