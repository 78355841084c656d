"""The current Python SDK continues the applications of record_tasks.py on the data that release 0.6.0 has left.

Run it with a pytest that has the SDK, Celery and pydantic. `WHARF_BIN` names the binary, by default target/debug/wharf.
"""

import json
import os
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

HERE = Path(__file__).parent
RELEASE = HERE / "20fd5e06"
WHARF = os.environ.get("WHARF_BIN", str(HERE / "../../target/debug/wharf"))
DEADLINE_SECONDS = 120


class Node:
    """A node on the release's data, and the environment of its clients."""

    def __init__(self, addr: str, half: str) -> None:
        self.half = half
        token = (RELEASE / "admin.token").read_text().strip()
        path = os.pathsep.join(filter(None, [str(HERE), os.environ.get("PYTHONPATH")]))
        self.env = os.environ | {"WHARF_ADDR": addr, "WHARF_TOKEN": token, "HALF": half, "PYTHONPATH": path}

    def run(self, *args: str) -> str:
        return subprocess.check_output([WHARF, "--timeout", f"{DEADLINE_SECONDS}s", *args], env=self.env, text=True)

    def query(self, *args: str) -> Any:
        return json.loads(self.run(*args, "-o", "json"))

    def result(self, queue: str, package: str) -> str:
        return self.run("wait", f"{self.half}-app/{queue}", package, "--result", "--within", f"{DEADLINE_SECONDS}s")

    def evaluate(self, expression: str) -> str:
        code = f"from record_tasks import *; print({expression})"
        return subprocess.check_output([sys.executable, "-Bc", code], env=self.env, text=True).strip()

    def module(self, *args: str, **env: str) -> Any:
        return running([sys.executable, "-Bm", *args], self.env | env)

    def worker(self, **env: str) -> Any:
        return self.module("wharf", "worker", "record_tasks:app", **env)


@contextmanager
def running(command: list[str], env: dict[str, str] | None = None) -> Iterator[None]:
    with subprocess.Popen(command, env=env) as process:
        try:
            yield
        finally:
            process.terminate()


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


@pytest.fixture(params=["snapshot", "tail"])
def node(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Node]:
    with tarfile.open(RELEASE / "data.tar.zst") as archive:
        archive.extractall(tmp_path, filter="tar")
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        client, peer, admin = (f"127.0.0.1:{each.getsockname()[1]}" for each in sockets)
    listeners = [f"--listen-client={client}", f"--listen-peer={peer}", f"--listen-admin={admin}"]
    with running([WHARF, "serve", f"--data-dir={tmp_path}", *listeners]):
        node = Node(client, request.param)
        node.run("health", "--admin", admin, "--wait", f"{DEADLINE_SECONDS}s")
        yield node


def test_marked_values_decode_to_what_was_given(node: Node) -> None:
    assert node.evaluate("draft.job('draft').result().model_dump(exclude_unset=True)") == "{'name': 'ann'}"
    # The same call is a duplicate. With other content, it would raise `IdConflict`.
    assert node.evaluate("submit_update().id") == "update"
    node.run("signal", f"{node.half}-app/tasks", "review", "approved", "yes")
    with node.worker(NOTE="the step ran again"):
        assert "{'note': None} Europe/Berlin True" in node.result("updates", "update")
        assert "{'note': 'recorded'}" in node.result("tasks", "review")


def test_an_operators_changes_stay_until_the_declaration_changes(node: Node) -> None:
    queue = f"{node.half}-app/tasks"

    def after_worker(declared: str) -> tuple[int, list[bool]]:
        with node.worker(MAX_ATTEMPTS=declared):
            node.evaluate(f"draft.delay().result(timeout={DEADLINE_SECONDS})")
        paused = [each["paused"] for each in node.query("schedule", "list") if each["queue"] == queue]
        return node.query("queue", "show", queue)["settings"]["max_attempts"], paused

    assert after_worker("3") == (9, [True])
    assert after_worker("4") == (4, [True])


def test_beat_continues_from_the_checkpoint_of_its_lock(node: Node) -> None:
    def sent() -> list[str]:
        return [package["kind"] for package in node.query("list", f"{node.half}-celery/celery")]

    # Of two entries that are due, the scheduler sends the first one first.
    with node.module("celery", "--app", "record_tasks:celery", "--quiet", "beat", ENTRIES="report summary"):
        wait_until("the new entry is sent", lambda: "summary" in sent())
    assert sorted(sent()) == ["report", "summary"]
