"""The `celery` command, with the SDK installed but not imported."""

import subprocess
import sys

from support import SOON


def python(*args):
    return subprocess.run([sys.executable, *args], check=True, stdout=subprocess.PIPE, text=True, timeout=SOON).stdout


def test_it_reaches_a_worker_that_logs_no_disconnection(app, celery, url):
    running = celery(app, "worker", "-P", "solo", "-n", "w@test", "-l", "INFO")
    running.expect("<ready>")
    assert "pong" in python("-m", "celery", "--broker", url, "inspect", "ping", "-d", "w@test", "-t", str(SOON))
    running.process.terminate()
    assert running.wait() == 0
    assert "disconnected" not in running.output


def test_it_loads_no_grpc_for_another_broker():
    modules = python("-c", "import sys, celery.bin.celery; print(*sys.modules)").split()
    assert {"_wharf_celery", "wharf", "grpc"}.intersection(modules) == {"_wharf_celery"}


def test_an_application_can_be_named_wharf_celery(url, tmp_path, monkeypatch):
    source = f"import celery, wharf.celery; app = celery.Celery(broker={url!r})"
    (tmp_path / "wharf_celery.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    assert "transport:wharf" in python("-m", "celery", "-A", "wharf_celery", "report")
