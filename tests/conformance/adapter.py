"""Drives one adapter process. README.md specifies the protocol."""

import itertools
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

ADAPTERS = Path(__file__).parent / "adapters"
TYPESCRIPT, GO, JAVA = (
    (ADAPTERS.parents[2] / "target/conformance" / name).resolve() for name in ("typescript", "go", "java")
)
"""What builds.sh has built. Another run can change the links, but not the directories that they lead to."""
BUILT_IN = {
    "rust": [Path(os.environ.get("WHARF_BIN", "")).parent / "examples/conformance-adapter"],
    "python": [sys.executable, ADAPTERS / "python_sdk.py"],
    "python-asyncio": [sys.executable, ADAPTERS / "python_sdk.py", "asyncio"],
    "python-uvloop": [sys.executable, ADAPTERS / "python_sdk.py", "uvloop"],
    "typescript": ["node", TYPESCRIPT / "tests/conformance/adapters/typescript_sdk.mjs"],
    "go": ["env", "GORACE=halt_on_error=1", GO / "conformance"],
    "java": ["java", f"@{JAVA}/options", "example.wharf.conformance.Adapter"],
    "celery": [sys.executable, ADAPTERS / "celery_app.py", "prefork"],
    "celery-threads": [sys.executable, ADAPTERS / "celery_app.py", "threads"],
}
DATA_RACE = 66
"""The exit status of Go's race detector."""
SOON = 45
"""Seconds after which a scenario stops waiting for something that must happen."""
BRIEF = 8
"""Seconds of a timeout or a lease that a scenario lets expire. It outlasts the stalls of a busy machine."""


def until(condition, what, seconds=SOON):
    """Polls less often the longer it waits, which leaves the CPU to the process that it is waiting for."""
    began = time.monotonic()
    while not (value := condition()):
        waited = time.monotonic() - began
        assert waited < seconds, f"timed out waiting for {what}"
        time.sleep(min(0.02 + waited / 8, 0.5))
    return value


class ClientError(Exception):
    def __init__(self, reason, message, unknown, code=None):
        super().__init__(f"{message} ({reason})")
        self.reason, self.unknown, self.code = reason, unknown, code


class Adapter:
    def __init__(self, command, env, **settings):
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self._log}
        self._process = subprocess.Popen(command, env=env, text=True, process_group=0, **pipes)
        self._seqs, self._replies, self._events = itertools.count(1), {}, []
        self.on_event, self._writing = self._events.append, threading.Lock()
        greeting = self._process.stdout.readline()
        assert greeting, f"{command} has exited: {self.close()}"
        self.unsupported = set(json.loads(greeting)["unsupported"])
        self._reading, self._partial = threading.Lock(), b""
        os.set_blocking(self._process.stdout.fileno(), False)
        self._write(settings)
        threading.Thread(target=self._read, daemon=True).start()

    def begin(self, command, **arguments):
        """Returns the future of the command's reply."""
        seq = next(self._seqs)
        reply = self._replies[seq] = Future()
        self._write({"seq": seq, "command": command, **arguments})
        return reply

    def submit(self, queue, id, **job):
        return self.begin("submit", queue=queue, id=id, job=job).result(SOON)

    def submit_many(self, queue, count, id="", **job):
        """Returns the ids, once all packages are confirmed."""
        assert self.begin("submit_many", queue=queue, id=id, job=job, count=count).result(2 * SOON) == count
        return [f"{id}{number}" for number in range(count)]

    def work(self, queue, name="worker", concurrency=1):
        self.ended = self.begin("work", queue=queue, name=name, concurrency=concurrency)
        return self

    def work_on(self, handlers, name="worker", concurrency=1, exit_when_ended=True):
        options = {"name": name, "concurrency": concurrency, "exit_when_ended": exit_when_ended}
        self.ended = self.begin("work_on", handlers=handlers, **options)
        return self

    def declare(self, queue, tasks):
        """The application is named after its queue."""
        self.ended = self.begin("declare", queue=queue, app=queue, tasks=tasks, concurrency=1)
        return self

    def ids(self, event):
        """The package of each such event that the adapter has printed."""
        self.catch_up()
        return [each["id"] for each in self._events if each["event"] == event]

    def expect(self, event, id):
        until(lambda: id in self.ids(event), f"the event `{event}` of package {id}")

    def expect_log(self, text, times=1):
        """Returns at once without the feature `connection_logs`."""
        if "connection_logs" not in self.unsupported:
            until(lambda: self.log().count(text) >= times, f"`{text}` in the log")

    def terminate(self):
        self._process.terminate()

    def signal_all(self, number):
        """Signals the adapter and its descendants."""
        pids = [self._process.pid]
        for pid in pids:
            with suppress(OSError):
                for thread in os.listdir(f"/proc/{pid}/task"):
                    with suppress(OSError), open(f"/proc/{pid}/task/{thread}/children") as children:
                        pids += map(int, children.read().split())
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def close(self):
        """Kills the adapter, and returns the end of its log."""
        if self._process.returncode is None:
            self.signal_all(signal.SIGKILL)
        assert self._process.wait() != DATA_RACE, self.log()
        return self.log()

    def log(self):
        file = self._log.fileno()
        return os.pread(file, 3000, max(0, os.fstat(file).st_size - 3000)).decode(errors="replace")

    def _write(self, message):
        with self._writing:
            print(json.dumps(message), file=self._process.stdin, flush=True)

    def _read(self):
        output = select.poll()
        output.register(self._process.stdout, select.POLLIN)
        while self.catch_up():
            output.poll()

    def catch_up(self):
        """Handles all output so far. Returns False at its end."""
        with self._reading, suppress(BlockingIOError):
            while data := os.read(self._process.stdout.fileno(), 1 << 16):
                *lines, self._partial = (self._partial + data).split(b"\n")
                self._handle(lines)
            return False
        return True

    def _handle(self, lines):
        for message in (json.loads(line) for line in lines if line.startswith(b"{")):
            if "event" in message:
                self.on_event(message)
            elif "error" in message:
                self._replies.pop(message["seq"]).set_exception(ClientError(**message["error"]))
            else:
                self._replies.pop(message["seq"]).set_result(message["value"])
