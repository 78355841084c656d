"""Managing queues and worker sessions."""

from typing import Unpack

from .. import proto
from .._convert import Duration, WrongType, to_dict
from .._transport.call import Context, Repeat, invoke, invoke_waiting
from .._transport.operation import Operation
from ..errors import UsageError
from ..types import Queue, QueueSettings, QueueStats, WorkerInfo, _build
from .messages import build, delete, list_all


def create_queue(context: Context, name: str = "", **settings: Unpack[QueueSettings]) -> Operation[Queue]:
    """Creates a queue, or returns it if it exists with the same settings.

    Without a name, it creates a private queue that has a generated name and expires when idle.
    """
    request = proto.CreateQueueRequest(name=name, settings=build(proto.QueueSettings, **settings))
    return _to_queue((yield from invoke(context, request, proto.CreateQueueResponse, Repeat.IDEMPOTENT)).queue)


def get_queue(context: Context, name: str) -> Operation[Queue]:
    """Returns a queue with its settings and statistics."""
    request = proto.GetQueueRequest(name=name)
    return _to_queue((yield from invoke(context, request, proto.GetQueueResponse, Repeat.READ)).queue)


def list_queues(context: Context, prefix: str = "") -> Operation[list[Queue]]:
    """Returns the queues whose names start with `prefix`, in name order."""
    request = proto.ListQueuesRequest(prefix=prefix)
    return list_all(context, request, proto.ListQueuesResponse, lambda page: map(_to_queue, page.queues))


def update_queue(
    context: Context, name: str, *, if_revision: int | None = None, **settings: Unpack[QueueSettings]
) -> Operation[Queue]:
    """Changes the given settings and keeps the others. None clears a setting that has no default."""
    values = build(proto.QueueSettings, **settings)
    if "backoff" in settings and not values.HasField("backoff"):
        raise WrongType("invalid backoff: it cannot be cleared; use a dict with the keys to change")
    paths = [key for key in settings if key != "backoff"] + [f"backoff.{key}" for key in settings.get("backoff", ())]
    if not paths:
        raise UsageError("update_queue needs at least one setting")
    request = build(proto.UpdateQueueRequest, if_revision=if_revision, update_mask={"paths": paths})
    request.queue.CopyFrom(proto.Queue(name=name, settings=values))
    response = yield from invoke(context, request, proto.UpdateQueueResponse, Repeat.unless_conditional(if_revision))
    return _to_queue(response.queue)


def delete_queue(context: Context, name: str, *, force: bool = False) -> Operation[None]:
    """Deletes a queue. Without `force`, it must have no unfinished or DEAD packages."""
    request = proto.DeleteQueueRequest(name=name, force=force)
    return delete(context, request, proto.DeleteQueueResponse, Repeat.IDEMPOTENT)


def pause_queue(context: Context, name: str) -> Operation[Queue]:
    """Stops deliveries from a queue. Submits and running packages are not affected."""
    request = proto.PauseQueueRequest(name=name)
    return _to_queue((yield from invoke(context, request, proto.PauseQueueResponse, Repeat.IDEMPOTENT)).queue)


def resume_queue(context: Context, name: str) -> Operation[Queue]:
    """Resumes deliveries from a paused queue."""
    request = proto.ResumeQueueRequest(name=name)
    return _to_queue((yield from invoke(context, request, proto.ResumeQueueResponse, Repeat.IDEMPOTENT)).queue)


def seal_queue(context: Context, name: str) -> Operation[Queue]:
    """Rejects further submits. Once the remaining packages have finished, the queue has ended and its workers exit."""
    request = proto.SealQueueRequest(name=name)
    return _to_queue((yield from invoke(context, request, proto.SealQueueResponse, Repeat.IDEMPOTENT)).queue)


def unseal_queue(context: Context, name: str) -> Operation[Queue]:
    """Lets a sealed queue accept packages again."""
    request = proto.UnsealQueueRequest(name=name)
    return _to_queue((yield from invoke(context, request, proto.UnsealQueueResponse, Repeat.IDEMPOTENT)).queue)


def wait_queue(context: Context, name: str, *, timeout: Duration | None = None) -> Operation[Queue]:
    """Waits until a queue is sealed and has no unfinished packages. By default there is no timeout."""
    request = proto.WaitQueueRequest(name=name)
    response = yield from invoke_waiting(
        context, request, proto.WaitQueueResponse, Repeat.READ, timeout, f"queue {name}"
    )
    return _to_queue(response.queue)


def redrive_queue(context: Context, name: str, *, to: str = "", limit: int | None = None) -> Operation[int]:
    """Requeues DEAD packages and dead letters, by default where they came from, and returns their number."""
    if limit == 0:
        return 0
    request = build(proto.RedriveQueueRequest, **{"from": name, "to": to, "max": limit})
    return (yield from invoke(context, request, proto.RedriveQueueResponse, Repeat.NEVER)).redriven


def list_workers(context: Context, queue: str = "") -> Operation[list[WorkerInfo]]:
    """Returns the worker sessions of one queue, or of all queues."""
    request = proto.ListWorkersRequest(queue=queue)
    return list_all(context, request, proto.ListWorkersResponse, lambda page: map(_to_worker, page.workers))


def drain_worker(context: Context, session: str) -> Operation[WorkerInfo]:
    """Stops deliveries to a session. Its worker finishes what it holds and exits."""
    request = proto.DrainWorkerRequest(session=session)
    return _to_worker((yield from invoke(context, request, proto.DrainWorkerResponse, Repeat.IDEMPOTENT)).worker)


def _to_queue(message: proto.Queue) -> Queue:
    return _build(Queue, to_dict(message), stats=_build(QueueStats, to_dict(message.stats)))


def _to_worker(message: proto.Worker) -> WorkerInfo:
    return _build(WorkerInfo, to_dict(message))
