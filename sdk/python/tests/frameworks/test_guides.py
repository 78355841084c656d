"""Runs the code in the guides to tasks, testing, Django and the outbox, and the FastAPI example."""

import re

import pytest

from support import ROOT, SOON, until
from wharf.testing import free_port

GATED = """
import os, time, wharf
worker = wharf.Worker()

@worker.handler("gated")
def gated(package):
    print("<started>")
    while not os.path.exists("gate"):
        time.sleep(0.02)
"""


def blocks(guide):
    return re.findall(r"```python\n(.*?)```", (ROOT / f"docs/guides/{guide}.md").read_text(), re.S)


@pytest.fixture(autouse=True)
def jobs(tmp_path):
    (tmp_path / "jobs.py").write_text(blocks("tasks")[0])


def test_tasks(module, tmp_path):
    (tmp_path / "call.py").write_text(blocks("tasks")[1])
    module("wharf", "worker", "jobs:app")
    module("call").expect("user 7 joined in 2026")


def test_retries_schedules_and_hooks(module, tmp_path, wharf_client):
    first, _, *others = blocks("tasks")
    (tmp_path / "jobs.py").write_text("\n".join([first, *others]))
    module("wharf", "worker", "jobs:app").expect("loading")
    assert [each.name for each in until(wharf_client.list_schedules)] == ["task.default.jobs.digest"]


def test_testing(module, tmp_path):
    (tmp_path / "test_jobs.py").write_text("\n".join(blocks("testing")))
    assert module("pytest").wait() == 0


def test_a_worker_in_fastapi_drains(module, tmp_path, wharf_client):
    [web] = [block for block in blocks("python") if "fastapi" in block]
    (tmp_path / "web.py").write_text(web)
    (tmp_path / "worker.py").write_text(GATED)
    wharf_client.create_queue("gated")
    package = wharf_client.submit("gated")
    server = module("uvicorn", f"--port={free_port()}", "web:api")
    server.expect("<started>")
    server.process.terminate()
    until(lambda: [each.status for each in wharf_client.list_workers()] == ["DRAINING"])
    (tmp_path / "gate").touch()
    server.expect("Application shutdown complete")
    assert (package.get().state, package.get().attempts) == ("COMPLETED", 1)


def test_sqlalchemy(module, tmp_path, monkeypatch, wharf_client):
    monkeypatch.setenv("DATABASE_URL", "sqlite:///shop.db")
    _, database, enqueue = blocks("outbox")
    (tmp_path / "database.py").write_text(database + "metadata.create_all(engine)")
    (tmp_path / "enqueue.py").write_text(enqueue)
    assert module("enqueue").wait() == 0
    module("wharf", "relay", "database:relay")
    until(lambda: [queue.stats.ready for queue in wharf_client.list_queues()] == [1])


def test_a_new_django_project(module, tmp_path, wharf_client, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    assert module("django", "startproject", "shop", ".").wait() == 0
    settings, tasks = blocks("django")
    with open(tmp_path / "shop/settings.py", "a") as file:
        file.write(settings)
    (tmp_path / "shop/tasks.py").write_text(tasks)
    assert module("manage", "migrate").wait() == 0
    calls = "import shop.tasks; shop.tasks.welcome.enqueue(7); from jobs import welcome\n" + blocks("outbox")[0]
    assert module("manage", "shell", "-c", calls).wait() == 0
    [package] = wharf_client.list_packages("mail")
    module("manage", "wharf_worker", "--reload")
    assert wharf_client.wait("mail", package.id, timeout=SOON).result()["value"] == "welcomed 7"
    assert [each.name for each in until(wharf_client.list_schedules)] == ["task.default.shop.tasks.digest"]
    module("manage", "wharf_relay", "jobs:app")
    until(lambda: wharf_client.list_packages("mail", kind="jobs.welcome"))
