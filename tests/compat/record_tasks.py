"""The Python and Celery applications whose state `record` stores, and which test_python_sdk.py continues.

Usage: HALF=PREFIX record_tasks.py, which submits the calls.
`python -m wharf worker` and `celery beat` load it as a module.
"""

import os
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from celery import Celery
from pydantic import BaseModel

import wharf
import wharf.celery

HALF = os.environ["HALF"]
DECADE = timedelta(days=3650)
TASKS, UPDATES = f"{HALF}-app/tasks", f"{HALF}-app/updates"

app = wharf.App(
    name=f"{HALF}-shop",
    queues={
        TASKS: {"keep_finished": DECADE, "max_attempts": int(os.environ.get("MAX_ATTEMPTS", "3"))},
        UPDATES: {"keep_finished": DECADE},
    },
)


class Patch(BaseModel):
    name: str = "nobody"
    note: str | None = None


@app.task(queue=UPDATES, name="update")
def update(patch: Patch, at: datetime, notify: bool = True) -> str:
    """Its call has marks in a label: the unset fields, the time zone and the parameter with its default."""
    return f"{patch.model_dump(exclude_unset=True)} {at.tzinfo} {notify}"


@app.task(queue=TASKS, name="draft")
def draft() -> Patch:
    """Its result has a mark in the content type."""
    return Patch(name="ann")


def load() -> Patch:
    return Patch(note=os.environ.get("NOTE", "recorded"))


@app.task(queue=TASKS, name="review")
def review() -> str:
    """Its step has a mark in the whitespace after the JSON."""
    job = wharf.current_delivery()
    patch = job.step("load", load)
    job.wait_signal("approved")
    return str(patch.model_dump(exclude_unset=True))


@app.task(queue=TASKS, name="digest", cron="0 3 1 6 *", tz="Europe/Berlin")
def digest() -> None:
    """Its schedule is declared."""


def submit_update() -> wharf.Job[str]:
    at = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    return update.options(id="update").delay(Patch(note=None), at)


celery = Celery(broker=f"wharf://{os.environ['WHARF_ADDR']}/{HALF}-celery")
celery.conf.broker_transport_options = {"schedules": "shop"}
celery.conf.result_expires = None  # Otherwise beat adds a daily entry of its own.
# An entry is due at once, unless the lock's checkpoint says that it has been sent.
celery.conf.beat_schedule = {
    name: {"task": name, "schedule": DECADE, "last_run_at": datetime(2001, 1, 1, tzinfo=UTC)}
    for name in os.environ.get("ENTRIES", "report").split()
}

if __name__ == "__main__":
    submit_update()
    draft.options(id="draft").delay().result(timeout=60)
    review.options(id="review").delay()
