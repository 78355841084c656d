"""Helpers for waiting on conditions and running Python programs."""

import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path

from google.protobuf.json_format import MessageToDict

from wharf import proto
from wharf._worker.runtime import Runtime

ROOT = Path(__file__).resolve().parents[3]
SOON = 40
STALL = 6
"""Seconds for a timer that a test cannot control, such as the server's, and that must outlast a stall."""
HOUR = 3600
SEED = int(os.environ.get("WHARF_SEED") or 0)
"""Added to the seeds of random tests."""


def until(condition, what="the condition", timeout=SOON):
    deadline = time.monotonic() + timeout
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)
    return value


def time_out(package):
    """Makes the running attempt exceed its handler's timeout. It needs the fixture `manual_timeouts`."""
    Path(os.environ["TIMEOUT_REQUESTS"], package.id).touch()


def obey_time_out(patch=setattr):
    """A worker in its own process calls this. The requests are files, because a pool process can make them."""

    def check_attempts(runtime):
        for running in list(runtime._running.values()):
            with suppress(FileNotFoundError):
                Path(os.environ["TIMEOUT_REQUESTS"], running.delivery.id).unlink()
                running.started -= running.handler.timeout
        original(runtime)

    original = Runtime._check_attempts
    patch(Runtime, "_check_attempts", check_attempts)


def job_runs(client, queue, id):
    """The runs of a job, once it has finished. Each has a duration."""

    def finished():
        request = proto.GetJobHistoryRequest(queue=queue, id=id)
        jobs = client.rpc(request, proto.GetJobHistoryResponse, idempotent=True).jobs
        return jobs[0].runs if jobs and jobs[0].package.HasField("finish_time") else None

    def was_only_prefetched(attempt):
        """A worker releases such a package while it has no free slot, for example while it replaces a process."""
        return MessageToDict(attempt).get("cause") == "RELEASED" and not attempt.HasField("run_duration")

    found = [run for run in until(finished, f"the history of {id}") if not was_only_prefetched(run.attempt)]
    assert all(run.attempt.run_duration.ToMicroseconds() > 0 for run in found)
    return found


def ask_probe(port, path):
    connection = HTTPConnection("127.0.0.1", port, timeout=SOON)
    connection.request("GET", path)
    with connection.getresponse() as response:
        return response.status, response.read().decode().strip()


def probe_port(output):
    return int(until(lambda: re.search(r"serving probes on 127\.0\.0\.1:(\d+)", output()), "the probes")[1])


class Program:
    """A Python script in its own process group, with its output in a file."""

    def __init__(self, path, source, env, args=()):
        path.write_text(textwrap.dedent(source))
        self._log = path.with_suffix(".log")
        with open(self._log, "wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-u", path, *args],
                stdout=log,
                stderr=log,
                env={**os.environ, **env},
                start_new_session=True,
            )

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def expect(self, text, count=1, timeout=SOON):
        until(lambda: self.process.poll() is not None or self.output.count(text) >= count, repr(text), timeout)
        assert self.output.count(text) >= count, self.output

    def wait(self, timeout=SOON):
        return self.process.wait(timeout)

    def close(self):
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        print(self.output[-3000:])


def is_running(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def children_of(pid):
    return [int(child) for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()]
