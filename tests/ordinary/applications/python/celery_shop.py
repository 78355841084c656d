"""The shop in Celery, which has no steps and no unique keys."""

import time
from datetime import datetime

from celery import Celery, Task
from services import ISSUED, REPORT, post, produce, request, save_invoice

import wharf.celery  # noqa: F401

app = Celery("shop", broker="wharf://")
app.conf.task_default_queue = "shop"
if REPORT:
    app.conf.broker_transport_options = {"schedules": "shop"}
    app.conf.beat_schedule = {REPORT: {"task": "report", "args": [REPORT], "schedule": 2}}


@app.task(name="receipt", autoretry_for=(Exception,), retry_backoff=True)
def receipt(job: str) -> object:
    return post("send", job)


@app.task(name="webhook")
def webhook(job: str) -> object:
    return request("notify", job).status


@app.task(name="invoice")
def invoice(job: str) -> object:
    return save_invoice(job)


@app.task(name="payment")
def payment(job: str, at: datetime) -> object:
    post("charge", job)
    return webhook.delay(job)


@app.task(name="thumbnail", time_limit=20)
def thumbnail(job: str) -> object:
    return post("resize", job)


@app.task(name="order")
def order(job: str) -> object:
    try:
        post("lookup", job)
    except Exception:
        post("apologize", job)
    post("charge", job)
    post("pack", job)
    return post("ship", job)


@app.task(name="booking")
def booking(job: str) -> object:
    return post("confirm", job)


@app.task(name="export")
def export(job: str) -> None:
    while not post("render", job)["done"]:
        time.sleep(0.5)


@app.task(name="report", bind=True)
def report(self: Task, name: str) -> object:
    return post(name, self.request.id)


@app.task(name="on_error")
def on_error(job: str) -> object:
    return post("errback", job)


def submit(kind: str, job: str, group: str | None = None, key: str | None = None) -> str:
    app.tasks[kind].apply_async(
        [job, ISSUED] if kind == "payment" else [job],
        task_id=job,
        headers={"wharf_group": group} if group else None,
        countdown=86400 if kind == "booking" else None,
        link_error=on_error.si(job),
    )
    return "accepted"


def cancel(job: str) -> str:
    app.control.revoke(job)
    return "accepted"


if __name__ == "__main__":
    produce(submit=submit, cancel=cancel)
