"""What `wharf_worker` finds in a project, and the options of Django's tasks."""

import pytest

from support import SOON, until

FILES = {
    "config/settings.py": """
SECRET_KEY, ROOT_URLCONF, INSTALLED_APPS = "test", "config.urls", ["wharf.django"]
TASKS = {"default": {"BACKEND": "wharf.django.backend.WharfBackend", "QUEUES": []}}
""",
    "config/urls.py": "import services.mail\nurlpatterns = []",
    "services/mail.py": """
from django.tasks import task
from wharf.django import task_options

@task_options(cron="0 9 29 2 *", tz="Europe/Berlin", max_attempts=3, backoff=0, retry_on=OSError)
@task(queue_name="mail", priority=100, takes_context=True)
def digest(context):
    raise OSError if context.attempt == 1 else KeyError
""",
}
HOOKED = {
    "config/settings.py": """
SECRET_KEY, INSTALLED_APPS = "test", ["wharf.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
TASKS = {"default": {"BACKEND": "wharf.django.backend.WharfBackend", "OPTIONS": {"app": "config.queues.app"}}}
""",
    "config/queues.py": """
import asyncio, threading, wharf
from contextlib import contextmanager

loops, threads = [], []

@contextmanager
def note_thread(package):
    threads.append(threading.get_ident())
    yield

app = wharf.App(handler_middleware=[note_thread])

@app.on_startup
async def start():
    loops.append(asyncio.get_running_loop())
""",
    "config/tasks.py": """
import asyncio, functools, threading, wharf
from asgiref.sync import sync_to_async
from django.db import connection
from django.tasks import task
from config.queues import loops, threads

def connect():
    was_closed = connection.connection is None
    connection.ensure_connection()
    return was_closed and threading.get_ident() == threads[-1]

async def observe():
    await wharf.current_delivery().sleep("nap", 0)
    return [loops == [asyncio.get_running_loop()], await sync_to_async(connect)()]

@task
async def plain():
    return await observe()

@task
@lambda function: functools.wraps(function)(lambda: function())
async def decorated():
    return await observe()
""",
}
ON_DEMAND = {
    "config/settings.py": """
import support
support.obey_time_out()
SECRET_KEY, INSTALLED_APPS = "test", ["wharf.django"]
TASKS = {"default": {"BACKEND": "wharf.django.backend.WharfBackend", "OPTIONS": {"task_timeout": 3600}}}
""",
    "config/jobs.py": """
import os, support, wharf
from django.tasks import task
from wharf.django import task_options

@task
@task_options(backoff=10 * 86400)
def fail(crash):
    os._exit(1) if crash else support.time_out(wharf.current_delivery())
    wharf.current_delivery().wait_cancelled()

@task
@task_options(no_retry_on=KeyError)
def stepped():
    wharf.current_delivery().retrying(backoff=0).step("s", lambda: {}[0])
""",
}


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_async_tasks_run_on_the_loop_of_the_hooks(module, tmp_path, wharf_client, pool):
    write(tmp_path, HOOKED)
    wharf_client.create_queue("default", max_attempts=1)
    module("django", "wharf_worker", "--settings=config.settings", "--pool", pool)
    for name in ("plain", "plain", "decorated"):
        assert wharf_client.call("default", kind=f"config.tasks.{name}", timeout=SOON)["value"] == [True, True]


@pytest.mark.usefixtures("manual_timeouts")
def test_a_task_that_only_a_child_has_imported_keeps_its_retries(module, tmp_path, wharf_client):
    write(tmp_path, ON_DEMAND)
    wharf_client.create_queue("default", backoff={"initial": 3600, "max": 3600})
    module("django", "wharf_worker", "--settings=config.settings", "--pool=process")
    for crash, code in [(False, "timeout"), (True, "exit:1")]:
        job = wharf_client.submit("default", {"crash": crash}, kind="config.jobs.fail")
        failure = until(lambda job=job: job.get().last_failure)
        assert (failure.code, 8 <= (job.get().not_before - failure.time).days <= 11) == (code, True)
    dead = wharf_client.submit("default", kind="config.jobs.stepped").wait(SOON)
    assert (dead.state, [step.attempts for step in wharf_client.steps("default", dead.id)]) == ("DEAD", [1])


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_a_periodic_task_that_only_the_urls_import(module, tmp_path, wharf_client, pool):
    write(tmp_path, FILES)
    wharf_client.create_queue("mail", backoff={"initial": 3600, "max": 3600})
    module("django", "wharf_worker", "--settings=config.settings", "--pool", pool)
    [schedule] = until(wharf_client.list_schedules)
    assert (schedule.name, schedule.tz) == ("task.mail.services.mail.digest", "Europe/Berlin")
    dead = wharf_client.trigger_schedule(schedule.name).wait(SOON)
    assert (dead.last_failure.code, dead.attempts, dead.max_attempts, dead.priority) == ("KeyError", 2, 3, 9)
