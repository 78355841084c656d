"""`python -m wharf worker`."""

import sys

import pytest

from support import SOON, until
from wharf import _cli

TASKS = """
import os, wharf
app = wharf.App()
kept = []

@app.task(queue=os.environ["QUEUE"])
def pid(megabytes: int = 0) -> int:
    kept.append(b"x" * (megabytes << 20))
    return os.getpid()

@app.task(queue=os.environ["QUEUE"] + "-other")
async def other() -> None: ...

if __name__ == "__main__":
    print(pid.name)
"""


@pytest.fixture
def worker(node, queue, program, tmp_path):
    (tmp_path / "jobs.py").write_text(TASKS)

    def start(*args):
        command = [sys.executable, "-m", "wharf", "worker", "jobs:app", *args]
        source = f"import os; os.chdir({str(tmp_path)!r}); os.execv({sys.executable!r}, {command})"
        return program(source, node.addr, QUEUE=queue)

    return start


def test_queue_selection_and_sigterm(worker, client, queue):
    running = worker("--queues", queue)
    assert client.call(queue, kind="jobs.pid") == running.process.pid
    assert [each.name for each in client.list_queues(queue)] == [queue]
    running.process.terminate()
    assert running.wait() == 0


@pytest.mark.full
@pytest.mark.parametrize("limit", ["--max-packages-per-child=2", "--max-memory-per-child=200MiB"])
def test_recycling(worker, client, queue, limit):
    worker(limit)
    first, second, third = (client.call(queue, {"megabytes": size}, kind="jobs.pid") for size in (0, 200, 0))
    assert first == second != third
    until(lambda: client.list_queues(f"{queue}-other"))
    assert client.call(f"{queue}-other", kind="jobs.other", timeout=SOON) is None


@pytest.mark.full
def test_a_script_names_its_tasks_as_an_import_would(node, program):
    program(TASKS, node.addr, QUEUE="unused").expect("program0.pid")


@pytest.mark.parametrize(
    ("target", "problem"),
    [
        ("jobs.py", "not a module"),
        ("no.such", "no module no.such"),
        ("os", "no attribute 'app'"),
        ("os:sep", "not App"),
    ],
)
def test_a_wrong_target(monkeypatch, capsys, target, problem):
    monkeypatch.setattr(sys, "argv", ["wharf", "worker", target])
    assert _cli.main() == 2
    assert problem in capsys.readouterr().err
