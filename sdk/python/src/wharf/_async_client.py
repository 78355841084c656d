"""The asyncio client. The methods are implemented and documented in `wharf._api`."""

import math
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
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
from ._transport.operation import Operation, run_async
from .errors import UsageError
from .types import Batch, FoundPackage, NewPackage, Package, PackageFilter, PackageOptions, Receipt, Step


@dataclass
class AsyncSubmitted(Receipt):
    """A handle to a package that the cluster has accepted."""

    _client: AsyncClient = field(repr=False, compare=False)

    async def result(self, timeout: Duration | None = None) -> Any:
        """Waits for the package and returns its result. Raises `NoResult` if it does not complete."""
        return (await self.wait(timeout)).result()

    async def wait(self, timeout: Duration | None = None) -> Package:
        """Waits until the package has finished in any state. A timeout does not affect the package."""
        return await self._client.wait(self.queue, self.id, timeout=timeout)

    async def get(self) -> Package:
        """Returns the package's current state. If that has `moved_to`, `Client.get_job` has the job's."""
        return await self._client.get(self.queue, self.id)

    async def cancel(
        self, reason: str = "", *, graceful: bool = False, deadline: Duration | None = None, force: bool = False
    ) -> Package:
        """Cancels the package. See `Client.cancel`."""
        return await self._client.cancel(
            self.queue, self.id, reason=reason, graceful=graceful, deadline=deadline, force=force
        )

    async def retry(self, *, from_step: str | None = None) -> Package:
        """Retries the DEAD package. See `Client.retry`."""
        return await self._client.retry(self.queue, self.id, from_step=from_step)

    async def send(self, name: str, value: object = None, key: str | None = None) -> None:
        """Appends a message to the package's mailbox. See `Client.send`."""
        await self._client.send(self.queue, self.id, name, value, key)

    async def end_sleep(self, step: str) -> bool:
        """Ends a sleep, or the backoff of a step. Returns False if it had already ended."""
        return await self._client.end_sleep(self.queue, self.id, step)

    async def wake(self) -> bool:
        """See `Client.wake`."""
        return await self._client.wake(self.queue, self.id)

    async def signal(self, name: str, value: object = None) -> None:
        """Sends a signal to the package. See `Client.signal`."""
        await self._client.signal(self.queue, self.id, name, value)

    async def steps(self) -> list[Step]:
        """Returns the package's durable steps and signals."""
        return await self._client.steps(self.queue, self.id)


@dataclass
class AsyncOpenBatch:
    """A handle to a batch. As a context manager, it seals the batch unless the block raises an exception.

    After an exception, the batch stays open until it expires, and the packages that it already has still run.
    """

    name: str
    _client: AsyncClient = field(repr=False, compare=False)

    async def submit(
        self, queue: str, payload: object = None, *, timeout: Duration | None = None, **options: Unpack[PackageOptions]
    ) -> AsyncSubmitted:
        """Submits a package as a member of the batch. See `Client.submit`."""
        return await self._client.submit(queue, payload, timeout=timeout, **batches.member_options(self.name, options))

    async def submit_many(
        self, packages: Iterable[NewPackage], *, atomic: bool = False, timeout: Duration | None = None
    ) -> list[AsyncSubmitted]:
        """Submits packages as members of the batch. See `Client.submit_many`."""
        return await self._client.submit_many(batches.members(self.name, packages), atomic=atomic, timeout=timeout)

    async def get(self) -> Batch:
        """Returns the batch's current status and counts."""
        return await self._client.get_batch(self.name)

    async def seal(self) -> Batch:
        """Seals the batch."""
        return await self._client.seal_batch(self.name)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            await self.seal()


class AsyncStream[T]:
    """An endless async iterator for one consumer. Close it, or use it as a context manager."""

    def __init__(self, feed: Feed[T]) -> None:
        self._feed = feed

    async def next(self, timeout: Duration | None = None) -> T:
        """Returns the next item. After `DeadlineExceeded`, the stream remains usable."""
        item = await run_async(self._feed.next(math.inf if timeout is None else seconds(timeout)))
        if item is None:
            raise UsageError("the stream is closed")
        return item

    def close(self) -> None:
        """Ends the iteration, also if it is waiting."""
        self._feed.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        item = await run_async(self._feed.next(math.inf))
        if item is None:
            raise StopAsyncIteration
        return item

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


def _wrapping[**P, T, U](
    operation: Callable[Concatenate[Context, P], Operation[T]], wrap: Callable[[AsyncClient, T], U]
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, U]]:
    async def method(self: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(self, await run_async(operation(self._context, *args, **kwargs)))

    describe(method, operation)
    return method


def _method[**P, T](
    operation: Callable[Concatenate[Context, P], Operation[T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]]:
    return _wrapping(operation, lambda _, value: value)


def _streaming[**P, T](
    operation: Callable[Concatenate[Context, P], Operation[Feed[T]]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, AsyncStream[T]]]:
    return _wrapping(operation, lambda _, feed: AsyncStream(feed))


def _handle(client: AsyncClient, receipt: Receipt) -> AsyncSubmitted:
    return AsyncSubmitted(receipt.queue, receipt.id, receipt.duplicate, client, state=receipt.state)


def _handles(client: AsyncClient, receipts: list[Receipt]) -> list[AsyncSubmitted]:
    return [_handle(client, receipt) for receipt in receipts]


def _batch_handle(client: AsyncClient, batch: Batch) -> AsyncOpenBatch:
    return AsyncOpenBatch(batch.name, client)


class AsyncClient:
    """The asyncio client. It has the same methods as `Client`, as coroutines.

        async with wharf.AsyncClient() as client:
            submitted = await client.submit("thumbnails", {"n": 21})
            print(await submitted.result(timeout=20))

    It is not tied to one event loop. Cancelling a call cancels its request, unless concurrent submits share that.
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
        nodes = Nodes(resolve(addr, options), shields_calls=False)  # asyncio handles signals between its callbacks.
        self._context = Context(nodes, seconds(timeout), tuple(middleware))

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

    async def search(
        self, *, newest_first: bool = False, preview_bytes: int = 0, **filter: Unpack[PackageFilter]
    ) -> AsyncIterator[FoundPackage]:
        """Iterates over the packages that match a `PackageFilter`, in submission order. It reads pages as needed.

        `preview_bytes` includes the start of each payload, up to 1,024 bytes.
        """
        search = selection.Search(filter, newest_first, preview_bytes)
        while search.has_more:
            for found in await run_async(search.next_page(self._context)):
                yield found

    async def rpc[R: Message](
        self, request: Message, response: type[R], *, idempotent: bool = False, timeout: Duration | None = None
    ) -> R:
        """Calls any unary RPC with messages from `wharf.proto`, with the client's credentials and failover.

        After an attempt with an unknown outcome, the request is sent again only if it is declared `idempotent`.
        """
        repeat = Repeat.IDEMPOTENT if idempotent else Repeat.NEVER
        return await run_async(invoke(self._context, request, response, repeat, timeout))

    async def close(self) -> None:
        """Closes the connections. Calls that are in progress fail."""
        self._context.nodes.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
