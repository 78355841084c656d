"""The node of one run, behind a link that an incident can cut.

The harness reads the node through the HTTP API, so it depends on the SDK of neither release.
"""

import base64
import json
import re
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from jobs import Job
from nodes import Nodes
from proxy import Proxy
from waiting import MUST_HAPPEN_SECONDS, until

QUEUE = "shop"
PAGER = "pager"
"""Receives the alerts. It has no worker, so what the metrics and `doctor` say about it is ignored."""
ALERTS = ("package-died", "worker-lost")
HOST_CHECKS = ("backup", "clocks", "disk", "fsync", "memory", "quorum")
"""The checks of `wharf doctor` that describe the machine or the single node, and not the application."""
NO_ANSWER = re.compile("cannot list|does not answer")


class Node(Nodes):
    def __init__(self, binary: Path, directory: Path) -> None:
        super().__init__(binary, directory)
        self.link = Proxy(self.clients[1])
        self.callback(self.link.close)
        self.public_clients[1] = self.link.addr
        self.seeds = [self.link.addr]

    def boot(self) -> None:
        self.start(1)
        until(self._is_ready, "the node to start")

    def cut_link(self) -> None:
        self.link.down = True
        self.link.reset_connections()

    def restore_link(self) -> None:
        self.link.down = False

    def http(self, path: str, body: bytes | None = None) -> str:
        try:
            with urllib.request.urlopen(f"http://{self.admins[1]}/{path}", body, MUST_HAPPEN_SECONDS) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            error.add_note(error.read().decode())
            raise

    def rpc(self, method: str, **request: object) -> Any:
        return json.loads(self.http(f"wharf.v1.{method}", json.dumps(request).encode()))

    def jobs(self) -> list[Job]:
        return [Job(each) for each in self.rpc("PackageService/ListPackages", queue=QUEUE, pageSize=1000)["packages"]]

    def sessions(self, status: str) -> set[str]:
        workers = self.rpc("QueueService/ListWorkers")["workers"]
        return {each["session"] for each in workers if QUEUE in each["queues"] and each["status"] == status}

    def skip_delays(self, jobs: list[Job]) -> None:
        """Does what `wharf retry --now` does, except for the jobs that have changed since they were read."""
        revision = max(int(job.package["revision"]) for job in jobs)
        selection = {"queue": QUEUE, "ids": [job.id for job in jobs], "maxRevision": revision}
        self.rpc("SelectionService/ChangePackages", filter=selection, action="RUN_NOW")

    @contextmanager
    def queue_paused(self) -> Iterator[None]:
        """Lets the jobs that the block submits arrive at the worker together."""
        self.rpc("QueueService/PauseQueue", name=QUEUE)
        yield
        self.rpc("QueueService/ResumeQueue", name=QUEUE)

    @contextmanager
    def schedules_paused(self) -> Iterator[None]:
        """Keeps an occurrence from falling at an arbitrary point of the block."""
        names = [schedule["name"] for schedule in self.rpc("ScheduleService/ListSchedules")["schedules"]]
        for name in names:
            self.rpc("ScheduleService/PauseSchedule", name=name)
        yield
        for name in names:
            self.rpc("ScheduleService/ResumeSchedule", name=name)

    def create_alerts(self) -> None:
        self.rpc("QueueService/CreateQueue", name=PAGER)
        for event in ALERTS:
            alert = {"name": event, event.replace("-", "_"): {"queue": QUEUE}, "queue": PAGER}
            self.rpc("AlertService/CreateAlert", alert=alert)

    def alerts(self) -> Counter[str]:
        """The number of events that each alert has reported. How many share a notification depends on timing."""
        until(self._has_sent_alerts, "the alerts to fire")
        events: Counter[str] = Counter()
        for listed in self.rpc("PackageService/ListPackages", queue=PAGER, pageSize=1000)["packages"]:
            package = self.rpc("PackageService/GetPackage", queue=PAGER, id=listed["id"], withPayload=True)["package"]
            notification = json.loads(base64.b64decode(package["payload"]))
            events[notification["alert"]] += notification["count"]
        return events

    def metrics(self) -> str:
        return "\n".join(line for line in self.http("metrics").splitlines() if PAGER not in line)

    def doctor(self) -> set[str]:
        """The level and check of each problem. The messages are left out, because they name processes and times."""
        findings: list[dict[str, str]] = []

        def has_read_the_node() -> bool:
            """`doctor` gives each request five seconds, and reports a slower node instead of its queues."""
            findings[:] = json.loads(self.attempt("doctor", "-o", "json").stdout or "[]")
            return bool(findings) and not any(NO_ANSWER.search(each["message"]) for each in findings)

        until(has_read_the_node, "doctor to read the node")
        problems = [each for each in findings if each["level"] != "ok" and each["check"] not in HOST_CHECKS]
        return {f"{each['level']} of {each['check']}" for each in problems if PAGER not in each["message"]}

    def _has_sent_alerts(self) -> bool:
        return all(alert["waiting"] == "0" for alert in self.rpc("AlertService/ListAlerts")["alerts"])

    def _is_ready(self) -> bool:
        assert self.processes[1].poll() is None, f"the node has exited:\n{self.log(1)[-2000:]}"
        try:
            self.rpc("QueueService/ListQueues")
        except OSError:
            return False
        return True
