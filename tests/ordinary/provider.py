"""The mock provider that every handler calls. It records the effects, and lets an incident fail or hold a call.

A handler sends `POST /RELEASE/ACTION/JOB`, such as `/v1/charge/order-1`. The provider answers `{"done": true}`, unless
the incident has set another status for that action.
"""

import json
import threading
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple, override

ANY_JOB = "*"


class Call(NamedTuple):
    release: str
    action: str
    job: str
    status: HTTPStatus


@dataclass
class Hold:
    """One call that gets no answer until it is released. It then takes effect, even if its caller has gone."""

    action: str
    job: str
    """Once the call has arrived, the job that made it."""
    arrived: threading.Event = field(default_factory=threading.Event)
    released: threading.Event = field(default_factory=threading.Event)

    def release(self) -> None:
        self.released.set()


class Provider(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self._lock = threading.Lock()
        self._calls: list[Call] = []
        self._holds: list[Hold] = []
        self._statuses: dict[tuple[str, str], HTTPStatus] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        for hold in self._holds:
            hold.release()
        self.shutdown()
        self.server_close()

    def fail(self, action: str, job: str = ANY_JOB) -> None:
        self._statuses[action, job] = HTTPStatus.SERVICE_UNAVAILABLE

    def keep_pending(self, action: str, job: str) -> None:
        """Answers `{"done": false}`, so that the handler keeps polling."""
        self._statuses[action, job] = HTTPStatus.ACCEPTED

    def recover(self) -> None:
        """Ends the effect of `fail` and `keep_pending`."""
        self._statuses = {}

    def hold(self, action: str, job: str = ANY_JOB) -> Hold:
        """Holds the next such call."""
        self._holds.append(hold := Hold(action, job))
        return hold

    def callers(self, action: str) -> list[str]:
        """The job of each answered call, oldest first."""
        return [call.job for call in self._calls if call.action == action]

    def effects(self, job: str) -> str:
        """Summarizes a job's calls in the order of their first occurrence, as in `charge, ship failed x9, ship`."""
        calls = Counter(call for call in self._calls if call.job == job and call.status != HTTPStatus.ACCEPTED)
        return ", ".join(_describe(call, count) for call, count in calls.items()) or "none"

    def answer(self, release: str, action: str, job: str) -> HTTPStatus:
        if hold := self._claim_hold(action, job):
            hold.released.wait()
        status = self._statuses.get((action, job)) or self._statuses.get((action, ANY_JOB), HTTPStatus.OK)
        self._calls.append(Call(release, action, job, status))
        return status

    def _claim_hold(self, action: str, job: str) -> Hold | None:
        with self._lock:
            for hold in self._holds:
                if hold.action == action and hold.job in (job, ANY_JOB) and not hold.arrived.is_set():
                    hold.job = job
                    hold.arrived.set()
                    return hold
        return None


def _describe(call: Call, count: int) -> str:
    words = [call.action]
    if call.release != "v1":
        words.append(f"by {call.release}")
    if call.status != HTTPStatus.OK:
        words.append("failed")
    if count > 1:
        words.append(f"x{count}")
    return " ".join(words)


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        status = self.server.answer(*self.path.removeprefix("/").split("/", 2))
        body = json.dumps({"done": status == HTTPStatus.OK}).encode()
        with suppress(OSError):  # The worker may have been killed.
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    @override
    def log_message(self, format: str, *args: object) -> None:
        """The ledger has the calls."""
