"""The harness of the core tier. It observes a worker only through the cluster, the network and its exit status."""

import os
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

from adapter import GO, SOON, until
from proxy import Proxy

WORKERS = Path(__file__).parent / "workers"
ROOT = WORKERS.parents[2]
BUILT_IN_WORKERS = {
    "minimal": [sys.executable, WORKERS / "minimal.py"],
    "python-example": [ROOT / "examples/python/run", WORKERS / "python_example.py"],
    "node-example": [ROOT / "examples/node/run", WORKERS / "node_example.mjs"],
    "go-example": [GO / "worker"],
}
DELIVERY = "label-that-marks-a-delivery"
"""Every package has this label, so that a link can recognize a delivery without decoding gRPC."""
FOREVER = b"3600s"


class Link(Proxy):
    """A proxy that counts deliveries, and can break a connection instead of forwarding a chosen message."""

    def __init__(self, target):
        super().__init__(target)
        self.deliveries = 0
        self.break_at = None
        """The bytes that identify the message. They are reset to None when it has been dropped."""

    async def _pump(self, near, source, sink):
        await super()._pump(near, _Inspector(self, near, source), sink)


class _Inspector:
    def __init__(self, link, near, source):
        self._link, self._near, self._source = link, near, source

    async def read(self, size):
        data, link = await self._source.read(size), self._link
        if link.break_at and link.break_at in data:
            link.break_at = None
            self._near.transport.abort()
            return b""
        link.deliveries += data.count(DELIVERY.encode())
        return data


class Rig(ExitStack):
    """One scenario's queue, links and worker processes. A package has one attempt, so a lease timeout makes it DEAD."""

    def __init__(self, command, node, new_cluster, directory):
        super().__init__()
        self._command, self._new_cluster, self._log = command, new_cluster, directory / "worker.log"
        self.cluster, self.queue, self._workers = node, f"q-{uuid.uuid4().hex[:12]}", []

    @property
    def client(self):
        return self.cluster.client

    def use_three_nodes(self):
        self.cluster = self._new_cluster(3)

    def create_queue(self, lease=10, **settings):
        self.client.create_queue(self.queue, lease=lease, max_attempts=1, **settings)

    def link(self):
        link = Link(self.cluster.direct[1])
        self.callback(link.close)
        return link

    def start(self, *addresses):
        """Starts a worker process, by default with the addresses of all nodes."""
        env = self.cluster.env | {"WHARF_ADDR": ",".join(addresses) or self.cluster.addr}
        with self._log.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            worker = subprocess.Popen([*self._command, self.queue], env=env, process_group=0, **streams)
        self._workers.append(worker)
        self.callback(_kill, worker)
        return worker

    def log(self):
        return self._log.read_bytes()[-3000:].decode(errors="replace") if self._log.exists() else ""

    def submit(self, id, payload=b"0s"):
        self.client.submit(self.queue, payload, id=id, labels={DELIVERY: "yes"})

    def get(self, id):
        return self.client.get(self.queue, id)

    def until(self, condition, what, seconds=SOON):
        """Like `adapter.until`, but fails at once if every worker has exited."""

        def check():
            statuses = [worker.poll() for worker in self._workers]
            value = condition()
            assert value or None in statuses, f"the worker exited with {statuses} before {what}"
            return value

        return until(check, what, seconds)

    def sessions(self):
        return {each.session for each in self.client.list_workers(self.queue)}

    def session(self):
        return self.until(self.sessions, "the session").pop()

    def leased(self, id):
        self.until(lambda: self.get(id).state != "READY", f"the lease of package {id}")
        return self.get(id)

    def finished(self, id, handler_seconds=0):
        def is_finished():
            # Unlike `get`, a list does not download the payloads.
            return any(each.id == id and each.finish_time for each in self.client.list_packages(self.queue))

        self.until(is_finished, f"the end of package {id}", SOON + handler_seconds)
        return self.get(id)

    def expect_completed(self, id, payload=b"0s"):
        package = self.finished(id, int(payload[:-1]))
        assert package.state == "COMPLETED", f"package {id} is {package.state}: {package.last_failure}"
        assert package.result_bytes == b"slept " + payload, f"package {id} has the wrong result"

    def expect_failed(self, id, text=""):
        failure = self.finished(id).last_failure
        assert failure and failure.cause == "FAILED", f"the worker did not fail package {id}: {failure}"
        assert failure.message and text in failure.message, f"package {id} has the wrong message: {failure.message}"

    def expect_working(self):
        self.submit("next")
        self.expect_completed("next")

    def exit_status(self, worker):
        until(lambda: worker.poll() is not None, "the worker to exit")
        return worker.returncode


def _kill(worker):
    """Kills its process group, which includes the children of a wrapper script."""
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()
