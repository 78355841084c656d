"""Submitting, reading and managing single packages."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Unpack

from .. import _django_commit, _tracing, proto
from .._clock import monotonic
from .._convert import Duration, seconds, to_dict
from .._encoding import encode
from .._middleware import submitting
from .._transport import status
from .._transport.call import Context, Repeat, invoke, invoke_waiting
from .._transport.nodes import method_of
from .._transport.operation import Operation
from .._transport.submit import invoke_submit
from ..errors import Error, UsageError
from ..types import Event, NewMessage, NewPackage, Package, PackageOptions, Receipt, State
from .feed import Feed
from .messages import build, fill_package, list_all, new_id, to_package, to_receipt
from .steps import send_message

CANCEL_SECONDS = 2.0

log = logging.getLogger("wharf")


def submit(
    context: Context,
    queue: str,
    payload: object = None,
    *,
    timeout: Duration | None = None,
    message: NewMessage | None = None,
    **options: Unpack[PackageOptions],
) -> Operation[Receipt]:
    """Submits a package, and returns once a quorum has it on disk.

    The payload is bytes, text, or any other value that JSON can represent. See `PackageOptions` for the options. The id
    is chosen before the first attempt, so retries never create a second package. If the call fails with
    `outcome_unknown`, the error's `metadata["id"]` has that id.

    If an unfinished package holds the `unique_key`, the handle is that package's, and its `duplicate` is true.

    A `message` goes to the package that has this id or unique key. If there is none, both are stored atomically.
    """
    with submitting(context.middleware, [NewPackage(queue, payload, **options)]) as (package,):
        return (yield from submit_prepared(context, package, timeout, message))


def submit_prepared(
    context: Context, package: NewPackage, timeout: Duration | None = None, message: NewMessage | None = None
) -> Operation[Receipt]:
    """Submits a package that has passed through the middleware."""
    id = package.options.get("id") or new_id()
    with _tracing.producing(package.queue, id) as trace:
        request = proto.SubmitRequest()
        fill_package(request.packages.add(), package.queue, package.payload, package.options, trace)
        request.packages[0].id = id
        _django_commit.check_dependencies(request.packages[0])
        try:
            if message is None:
                return (yield from _submit_one(context, request, timeout))
            start = proto.SendMessageRequest(start=request.packages[0])
            sent = yield from send_message(context, start, message, timeout)
            return Receipt(package.queue, sent.id, not sent.started)
        except Error as error:
            error.metadata.setdefault("id", id)
            raise


def _submit_one(context: Context, request: proto.SubmitRequest, timeout: Duration | None) -> Operation[Receipt]:
    response = yield from invoke_submit(context, request, proto.SubmitResponse, timeout)
    return to_receipt(response.results[0])


def call(
    context: Context,
    queue: str,
    payload: object = None,
    *,
    timeout: Duration | None = None,
    **options: Unpack[PackageOptions],
) -> Operation[Any]:
    """Submits a package, waits for it and returns its result. Raises `NoResult` if it does not complete.

    The package is cancelled if the timeout passes or the caller is interrupted. To let it continue, use `submit` and
    `result`. The default timeout is the client's. If another package holds the `unique_key`, the call waits for that
    package, and never cancels it.
    """
    limit = context.timeout if timeout is None else seconds(timeout)
    with submitting(context.middleware, [NewPackage(queue, payload, **options)]) as (package,):
        return (yield from _call(context, package.queue, package.payload, package.options.copy(), limit))


def _call(context: Context, queue: str, payload: object, options: PackageOptions, limit: float) -> Operation[Any]:
    id = options.pop("id", None)
    if not id and options.get("ttl") is None and options.get("expire_time") is None and limit < 365 * 86400:
        # If this process dies, nothing cancels the package. A caller's own id must keep the same content.
        options["ttl"] = limit + CANCEL_SECONDS
    id = id or new_id()
    cancel = proto.CancelPackageRequest(queue=queue, id=id, reason="the caller stopped waiting")
    deadline, awaited, accepted = monotonic() + limit, id, False
    with _tracing.producing(queue, id) as trace:
        # With `goes_on`, the package survives an attempt that is abandoned for another node.
        request = proto.CallPackageRequest(package={"id": id}, goes_on=True)
        fill_package(request.package, queue, payload, options, trace)
        _django_commit.check_dependencies(request.package)
        try:
            if request.package.unique_key:
                # A repeated CallPackage would create a package if the holder of the key had finished meanwhile.
                submission = proto.SubmitRequest(packages=[request.package])
                awaited = (yield from _submit_one(context, submission, limit)).id
                accepted = True
                return (yield from wait(context, queue, awaited, timeout=max(deadline - monotonic(), 0))).result()
            response = yield from invoke_waiting(
                context, request, proto.CallPackageResponse, Repeat.IDEMPOTENT, limit, f"package {queue}/{id}"
            )
        except Error as error:
            error.metadata.setdefault("id", awaited)
            error.outcome_unknown |= accepted and status.is_transient(error)
            if awaited == id and error.outcome_unknown and status.is_transient(error):
                with suppress(Error):
                    yield from invoke(context, cancel, proto.CancelPackageResponse, Repeat.IDEMPOTENT, CANCEL_SECONDS)
            raise
        except BaseException:  # The caller was cancelled or interrupted.
            if awaited != id:
                raise
            with suppress(Error):
                nodes = context.nodes
                nodes.start(nodes.pick(), method_of(cancel), cancel.SerializeToString(), CANCEL_SECONDS)
            raise
        return to_package(response.package).result()


def wait(context: Context, queue: str, id: str, *, timeout: Duration | None = None) -> Operation[Package]:
    """Waits until a package has finished in any state, and returns it. By default there is no timeout."""
    request = proto.WaitPackageRequest(queue=queue, id=id)
    subject = f"package {queue}/{id}"
    response = yield from invoke_waiting(context, request, proto.WaitPackageResponse, Repeat.READ, timeout, subject)
    return to_package(response.package)


def get(context: Context, queue: str, id: str, *, with_payload: bool = True) -> Operation[Package]:
    """Returns a package's current state."""
    request = proto.GetPackageRequest(queue=queue, id=id, with_payload=with_payload)
    return to_package((yield from invoke(context, request, proto.GetPackageResponse, Repeat.READ)).package)


def get_job(context: Context, queue: str, id: str, *, with_payload: bool = True) -> Operation[Package]:
    """Like `get`, but follows the package to its dead letter and back, and returns the current record.

    Its `state` is the job's, so a dead letter is DEAD.
    """
    request = proto.GetJobRequest(queue=queue, id=id, with_payload=with_payload)
    job = yield from invoke(context, request, proto.GetJobResponse, Repeat.READ)
    job.package.state = job.state
    return to_package(job.package)


def list_packages(
    context: Context,
    queue: str,
    *,
    states: Sequence[State | str] = (),
    kind: str | None = None,
    labels: Mapping[str, str] | None = None,
    limit: int | None = None,
) -> Operation[list[Package]]:
    """Returns the matching packages in submission order, without payloads."""
    request = build(proto.ListPackagesRequest, queue=queue, states=states, kind=kind, labels=labels)
    return list_all(context, request, proto.ListPackagesResponse, lambda page: map(to_package, page.packages), limit)


def cancel(
    context: Context,
    queue: str,
    id: str,
    *,
    reason: str = "",
    if_revision: int | None = None,
    graceful: bool = False,
    deadline: Duration | None = None,
    force: bool = False,
) -> Operation[Package]:
    """Cancels a job and its children. It does not wait for a rollback or a clean-up.

    A job that has undos is rolled back, even if it is dead. In one that has called a child, the handler's next step or
    wait raises `Cancelled`, and it can clean up in further steps. Any other job ends at once, and its running handler
    gets the cancellation signal. With `graceful`, that job can clean up too, until `deadline`, by default 10 minutes.

    `force` ends the job and its children at once, without running their undos.
    """
    check_cancellation(graceful, deadline, force)
    if graceful:
        if if_revision is not None:
            raise UsageError("graceful and if_revision cannot both be set")
        asked = build(proto.RequestCancellationRequest, queue=queue, id=id, reason=reason, deadline=deadline)
        answer = yield from invoke(context, asked, proto.RequestCancellationResponse, Repeat.IDEMPOTENT)
        return to_package(answer.package)
    request = build(proto.CancelPackageRequest, queue=queue, id=id, reason=reason, if_revision=if_revision, force=force)
    response = yield from invoke(context, request, proto.CancelPackageResponse, Repeat.unless_conditional(if_revision))
    return to_package(response.package)


def check_cancellation(graceful: bool, deadline: Duration | None, force: bool) -> None:
    if graceful and force:
        raise UsageError("graceful and force cannot both be set")
    if deadline is not None and not graceful:
        raise UsageError("deadline needs graceful=True")


def retry(
    context: Context, queue: str, id: str, *, if_revision: int | None = None, from_step: str | None = None
) -> Operation[Package]:
    """Makes a DEAD package READY again and resets its attempt count. Raises `UniqueKeyHeld` if its key is taken.

    With `from_step`, that step and the later ones are forgotten, and run again with new idempotency keys. That also
    works for a dead letter, which is returned as it was before.
    """
    if from_step is not None:
        if if_revision is not None:
            raise UsageError("from_step and if_revision cannot both be set")
        package = yield from get(context, queue, id, with_payload=False)
        repair = proto.RetryFromStepRequest(queue=queue, id=id, step=from_step)
        yield from invoke(context, repair, proto.RetryFromStepResponse, Repeat.NEVER)
        with suppress(Error):  # The retry has succeeded, and a dead letter has left its queue.
            package = yield from get(context, queue, id, with_payload=False)
        return package
    request = build(proto.RetryPackageRequest, queue=queue, id=id, if_revision=if_revision)
    return to_package((yield from invoke(context, request, proto.RetryPackageResponse, Repeat.NEVER)).package)


def retry_job(
    context: Context, queue: str, id: str, *, payload: object = None, if_revision: int | None = None
) -> Operation[Package]:
    """Runs a dead job again, also from a dead-letter queue, and returns the record that will run.

    `payload` replaces its payload but not its content type, and needs the permission `read-payload`. `if_revision` is
    the revision that `get_job` returned.
    """
    data = None if payload is None else encode(payload)[0]
    request = build(proto.RetryJobRequest, queue=queue, id=id, payload=data, if_revision=if_revision)
    return to_package((yield from invoke(context, request, proto.RetryJobResponse, Repeat.NEVER)).package)


def purge(context: Context, queue: str, *, states: Sequence[State | str] = (), force: bool = False) -> Operation[int]:
    """Removes the packages in the given states, by default all but LEASED, and returns their number.

    Without `force`, it spares a job while that or one of its descendants has pending undos, and logs a warning.
    `purge_packages` returns the number of those jobs.
    """
    request = build(proto.PurgePackagesRequest, queue=queue, states=states, force=force)
    return count_purged(queue, (yield from invoke(context, request, proto.PurgePackagesResponse, Repeat.NEVER)))


def count_purged(queue: str, response: proto.PurgePackagesResponse) -> int:
    if response.spared:
        advice = "cancel them to run those undos, or purge them by force"
        log.warning("the purge of queue %s spared %d job(s) with pending undos; %s", queue, response.spared, advice)
    return response.purged


def watch(
    context: Context,
    queue: str = "",
    *,
    states: Sequence[State | str] = (),
    id_prefix: str = "",
    start_revision: int = 0,
) -> Operation[Feed[Event]]:
    """Streams state changes from now or from `start_revision`, each once and in order, even across failovers."""
    request = build(proto.WatchRequest, queue=queue, states=states, id_prefix=id_prefix, start_revision=start_revision)
    return Feed(context, request, proto.WatchResponse, _to_event).open()


def _to_event(response: proto.WatchResponse) -> Event | None:
    if not response.HasField("event"):
        return None
    values = to_dict(response.event)
    previous = State(values["from"]) if values["from"] else None
    return Event(response.revision, to_package(response.event.package), previous, values["cause"])
