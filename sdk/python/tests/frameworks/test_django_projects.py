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


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_a_periodic_task_that_only_the_urls_import(module, tmp_path, wharf_client, pool):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    wharf_client.create_queue("mail", backoff={"initial": 3600, "max": 3600})
    module("django", "wharf_worker", "--settings=config.settings", "--pool", pool)
    [schedule] = until(wharf_client.list_schedules)
    assert (schedule.name, schedule.tz) == ("task.services.mail.digest", "Europe/Berlin")
    dead = wharf_client.trigger_schedule(schedule.name).wait(SOON)
    assert (dead.last_failure.code, dead.attempts, dead.max_attempts, dead.priority) == ("KeyError", 2, 3, 9)
