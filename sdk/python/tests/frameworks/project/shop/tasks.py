import asyncio
import json
import multiprocessing

from django.tasks import task

import wharf
from wharf.django import task_options
from wharf.django.models import OutboxRow

from .queues import app


@task
def add(a, b):
    return a + b


@task
def parse(text):
    return json.loads(text)


@task
def overrun():
    wharf.current_delivery().wait_cancelled()


@task(takes_context=True)
def second_try(context):
    assert context.attempt == 2
    return context.task_result.id


@task
def count():
    return OutboxRow.objects.count()


@task
async def count_async():
    return await OutboxRow.objects.acount()


@app.task
def typed_count() -> int:
    return OutboxRow.objects.count()


@app.task
async def typed_count_async() -> int:
    return await OutboxRow.objects.acount()


@task
def nap():
    wharf.current_delivery().sleep("nap", 0)
    return "awake"


@task
async def nap_async():
    await wharf.current_delivery().step("count", OutboxRow.objects.acount)
    await wharf.current_delivery().sleep("nap", 0)
    return "awake"


@task
def echo(args=None, dry_run=False):
    return [args, dry_run]


@task
@task_options(max_attempts=7, no_retry_on=KeyError)
def look_up():
    raise KeyError


@task
@task_options(max_attempts=1, backoff=0)
def invoice():
    raise ConnectionError(f"attempt {wharf.current_delivery().attempt}")


@task
@task_options(backoff=0)
def fail_after(step, from_attempt):
    delivery = wharf.current_delivery()
    steps = {
        "function": lambda: delivery.step("step", int),
        "failure": lambda: delivery.step("step", lambda: 1 / 0),
        "message": lambda: delivery.receive("step", "note"),
    }
    if delivery.attempt >= from_attempt:
        steps[step]()
    raise ConnectionError


@task
@task_options(backoff=0)
async def interrupted(by):
    """Something happens in the cluster during the second attempt, and the worker does not hear of it."""
    delivery = wharf.current_delivery()
    wait = asyncio.ensure_future(delivery.call("child", "children", id="child") if by == "child" else asyncio.sleep(0))
    await delivery.sleep("start", 0)
    if delivery.attempt == 2:
        match by:
            case "child":
                worker = wharf.Worker()
                worker.handler("children")(lambda _: worker.stop())
                with worker.background():
                    app.client.wait("children", "child")
            case "cancellation":
                app.client.cancel(delivery.queue, delivery.id, graceful=True, deadline=3600)
            case "limit":
                app.client.update_queue(delivery.queue, max_attempts=3)
    elif delivery.attempt > 2:
        await wait
        await delivery.sleep("end", 3600 if by == "cancellation" else 0)
        raise wharf.PermanentFailure
    raise ConnectionError


@task
@task_options(backoff=0)
def refused_step():
    delivery = wharf.current_delivery()
    store = delivery._store
    delivery._store = lambda kind, *rest: 1 / 0 if kind == wharf._frames.RECORD else store(kind, *rest)
    delivery.progress(delivery.attempt / 4)
    delivery.step("step", int)


@task
def chained():
    raise TimeoutError from multiprocessing.TimeoutError()
