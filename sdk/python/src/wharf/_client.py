"""The blocking client. The methods are implemented and documented in `wharf._api`."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Concatenate, Self, Unpack

from google.protobuf.message import Message

from ._api import (
    attributes,
    batches,
    bulk,
    failures,
    groups,
    history,
    packages,
    queues,
    routes,
    schedules,
    selection,
    steps,
    teams,
)
from ._api.feed import Feed
from ._api.method import describe
from ._config import ConnectOptions, resolve
from ._convert import Duration, seconds
from ._middleware import SubmitMiddleware
from ._transport.call import Context, Repeat, invoke
from ._transport.nodes import Nodes
from ._transport.operation import Operation, run
from .errors import UsageError
from .types import Batch, FoundPackage, NewPackage, Package, PackageFilter, PackageOptions, Receipt, Step


@dataclass
class Submitted(Receipt):
    """A handle to a package that the cluster has accepted."""

    _client: Client = field(repr=False, compare=False)

    def result(self, timeout: Duration | None = None) -> Any:
        """Waits for the package and returns its result. Raises `NoResult` if it does not complete."""
        return self.wait(timeout).result()

    def wait(self, timeout: Duration | None = None) -> Package:
        """Waits until the package has finished in any state. A timeout does not affect the package."""
        return self._client.wait(self.queue, self.id, timeout=timeout)

    def get(self) -> Package:
        """Returns the package's current state. If that has `moved_to`, `Client.get_job` has the job's."""
        return self._client.get(self.queue, self.id)

    def cancel(
        self, reason: str = "", *, graceful: bool = False, deadline: Duration | None = None, force: bool = False
    ) -> Package:
        """Cancels the package. See `Client.cancel`."""
        return self._client.cancel(
            self.queue, self.id, reason=reason, graceful=graceful, deadline=deadline, force=force
        )

    def retry(self, *, from_step: str | None = None) -> Package:
        """Retries the DEAD package. See `Client.retry`."""
        return self._client.retry(self.queue, self.id, from_step=from_step)

    def send(self, name: str, value: object = None, key: str | None = None) -> None:
        """Appends a message to the package's mailbox. See `Client.send`."""
        self._client.send(self.queue, self.id, name, value, key)

    def end_sleep(self, step: str) -> bool:
        """Ends a sleep, or the backoff of a step. Returns False if it had already ended."""
        return self._client.end_sleep(self.queue, self.id, step)

    def wake(self) -> bool:
        """See `Client.wake`."""
        return self._client.wake(self.queue, self.id)

    def signal(self, name: str, value: object = None) -> None:
        """Sends a signal to the package. See `Client.signal`."""
        self._client.signal(self.queue, self.id, name, value)

    def steps(self) -> list[Step]:
        """Returns the package's durable steps and signals."""
        return self._client.steps(self.queue, self.id)


@dataclass
class OpenBatch:
    """A handle to a batch. As a context manager, it seals the batch unless the block raises an exception.

    After an exception, the batch stays open until it expires, and the packages that it already has still run.
    """

    name: str
    _client: Client = field(repr=False, compare=False)

    def submit(
        self, queue: str, payload: object = None, *, timeout: Duration | None = None, **options: Unpack[PackageOptions]
    ) -> Submitted:
        """Submits a package as a member of the batch. See `Client.submit`."""
        return self._client.submit(queue, payload, timeout=timeout, **batches.member_options(self.name, options))

    def submit_many(
        self, packages: Iterable[NewPackage], *, atomic: bool = False, timeout: Duration | None = None
    ) -> list[Submitted]:
        """Submits packages as members of the batch. See `Client.submit_many`."""
        return self._client.submit_many(batches.members(self.name, packages), atomic=atomic, timeout=timeout)

    def get(self) -> Batch:
        """Returns the batch's current status and counts."""
        return self._client.get_batch(self.name)

    def seal(self) -> Batch:
        """Seals the batch."""
        return self._client.seal_batch(self.name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.seal()


class Stream[T]:
    """An endless iterator for one consumer. Close it, or use it as a context manager."""

    def __init__(self, feed: Feed[T]) -> None:
        self._feed = feed

    def next(self, timeout: Duration | None = None) -> T:
        """Returns the next item. After `DeadlineExceeded`, the stream remains usable."""
        item = run(self._feed.next(math.inf if timeout is None else seconds(timeout)))
        if item is None:
            raise UsageError("the stream is closed")
        return item

    def close(self) -> None:
        """Ends the iteration, also if it is waiting."""
        self._feed.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        item = run(self._feed.next(math.inf))
        if item is None:
            raise StopIteration
        return item

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _wrapping[**P, T, U](
    operation: Callable[Concatenate[Context, P], Operation[T]], wrap: Callable[[Client, T], U]
) -> Callable[Concatenate[Client, P], U]:
    def method(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(self, run(operation(self._context, *args, **kwargs)))

    describe(method, operation)
    return method


def _method[**P, T](
    operation: Callable[Concatenate[Context, P], Operation[T]],
) -> Callable[Concatenate[Client, P], T]:
    return _wrapping(operation, lambda _, value: value)


def _streaming[**P, T](
    operation: Callable[Concatenate[Context, P], Operation[Feed[T]]],
) -> Callable[Concatenate[Client, P], Stream[T]]:
    return _wrapping(operation, lambda _, feed: Stream(feed))


def _handle(client: Client, receipt: Receipt) -> Submitted:
    return Submitted(receipt.queue, receipt.id, receipt.duplicate, client, state=receipt.state)


def _handles(client: Client, receipts: list[Receipt]) -> list[Submitted]:
    return [_handle(client, receipt) for receipt in receipts]


def _batch_handle(client: Client, batch: Batch) -> OpenBatch:
    return OpenBatch(batch.name, client)


class Client:
    """The blocking client.

        client = wharf.Client()
        print(client.submit("thumbnails", {"n": 21}).result(timeout=20))

    It connects on first use, retries across failovers, and can be shared between threads. It survives a `fork` while no
    call or stream is in progress.
    """

    def __init__(
        self,
        addr: str | Sequence[str] | None = None,
        *,
        timeout: Duration = 30,
        middleware: Sequence[SubmitMiddleware] = (),
        **options: Unpack[ConnectOptions],
    ) -> None:
        """
        Args:
            addr: Node addresses, as a list or comma-separated. Default: `WHARF_ADDR`, or else `127.0.0.1:7411`.
            timeout: Time limit of a call, including its retries. It does not apply to waiting for a package or queue.
            middleware: Wraps each call that submits packages. The first is the outermost.
            options: See `ConnectOptions`.
        """
        self._context = Context(Nodes(resolve(addr, options)), seconds(timeout), tuple(middleware), blocks=True)

    submit = _wrapping(packages.submit, _handle)
    submit_many = _wrapping(bulk.submit_many, _handles)
    publish = _wrapping(routes.publish, _handles)
    trigger_schedule = _wrapping(schedules.trigger_schedule, _handle)
    open_batch = _wrapping(batches.open_batch, _batch_handle)
    watch = _streaming(packages.watch)
    subscribe = _streaming(routes.subscribe)
    watch_attributes = _streaming(attributes.watch_attributes)
    call = _method(packages.call)
    wait = _method(packages.wait)
    get = _method(packages.get)
    get_job = _method(packages.get_job)
    list_packages = _method(packages.list_packages)
    cancel = _method(packages.cancel)
    retry = _method(packages.retry)
    retry_job = _method(packages.retry_job)
    purge = _method(packages.purge)
    create_route = _method(routes.create_route)
    list_routes = _method(routes.list_routes)
    delete_route = _method(routes.delete_route)
    set_attribute = _method(attributes.set_attribute)
    get_attribute = _method(attributes.get_attribute)
    list_attributes = _method(attributes.list_attributes)
    delete_attribute = _method(attributes.delete_attribute)
    create_queue = _method(queues.create_queue)
    get_queue = _method(queues.get_queue)
    list_queues = _method(queues.list_queues)
    update_queue = _method(queues.update_queue)
    delete_queue = _method(queues.delete_queue)
    pause_queue = _method(queues.pause_queue)
    resume_queue = _method(queues.resume_queue)
    seal_queue = _method(queues.seal_queue)
    unseal_queue = _method(queues.unseal_queue)
    wait_queue = _method(queues.wait_queue)
    redrive_queue = _method(queues.redrive_queue)
    update_group = _method(groups.update_group)
    pause_group = _method(groups.pause_group)
    resume_group = _method(groups.resume_group)
    list_groups = _method(groups.list_groups)
    list_workers = _method(queues.list_workers)
    drain_worker = _method(queues.drain_worker)
    create_schedule = _method(schedules.create_schedule)
    get_schedule = _method(schedules.get_schedule)
    list_schedules = _method(schedules.list_schedules)
    pause_schedule = _method(schedules.pause_schedule)
    resume_schedule = _method(schedules.resume_schedule)
    delete_schedule = _method(schedules.delete_schedule)
    seal_batch = _method(batches.seal_batch)
    get_batch = _method(batches.get_batch)
    list_batches = _method(batches.list_batches)
    delete_batch = _method(batches.delete_batch)
    list_failures = _method(failures.list_failures)
    retry_failures = _method(failures.retry_failures)
    purge_failures = _method(failures.purge_failures)
    list_quotas = _method(teams.list_quotas)
    set_ceiling = _method(teams.set_ceiling)
    set_submit_rate = _method(teams.set_submit_rate)
    list_quota_policies = _method(teams.list_quota_policies)
    set_route_required = _method(teams.set_route_required)
    list_route_policies = _method(teams.list_route_policies)
    list_references = _method(teams.list_references)
    remove_reference = _method(teams.remove_reference)
    search_history = _method(history.search_history)
    count = _method(selection.count)
    group_failures = _method(selection.group_failures)
    retry_packages = _method(selection.retry_packages)
    run_now = _method(selection.run_now)
    cancel_packages = _method(selection.cancel_packages)
    purge_packages = _method(selection.purge_packages)
    signal = _method(steps.signal)
    send = _method(steps.send)
    end_sleep = _method(steps.end_sleep)
    wake = _method(steps.wake)
    steps = _method(steps.steps)

    def search(
        self, *, newest_first: bool = False, preview_bytes: int = 0, **filter: Unpack[PackageFilter]
    ) -> Iterator[FoundPackage]:
        """Iterates over the packages that match a `PackageFilter`, in submission order. It reads pages as needed.

        `preview_bytes` includes the start of each payload, up to 1,024 bytes.
        """
        search = selection.Search(filter, newest_first, preview_bytes)
        while search.has_more:
            yield from run(search.next_page(self._context))

    def rpc[R: Message](
        self, request: Message, response: type[R], *, idempotent: bool = False, timeout: Duration | None = None
    ) -> R:
        """Calls any unary RPC with messages from `wharf.proto`, with the client's credentials and failover.

        After an attempt with an unknown outcome, the request is sent again only if it is declared `idempotent`.
        """
        repeat = Repeat.IDEMPOTENT if idempotent else Repeat.NEVER
        return run(invoke(self._context, request, response, repeat, timeout))

    def close(self) -> None:
        """Closes the connections. Calls that are in progress fail."""
        self._context.nodes.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
