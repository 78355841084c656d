"""Calls that submit one package. Their first attempt shares a request or uses the direct connection, if it can."""

import asyncio
from functools import partial
from typing import Any

from google.protobuf.message import Message

from .. import proto
from .._convert import Duration, seconds
from .attempt import Attempt
from .call import ATTEMPT_SECONDS, Context, Repeat, retry
from .interrupts import is_main_thread
from .node import Lane, Node
from .operation import Operation, Signal


def invoke_submit[R: Message](
    context: Context,
    request: proto.SubmitRequest | proto.PublishRequest,
    response: type[R],
    timeout: Duration | None = None,
) -> Operation[R]:
    """The request must have one package, with an id. Its rejection is raised."""
    limit = context.timeout if timeout is None else seconds(timeout)
    is_submit = isinstance(request, proto.SubmitRequest)
    # Validating `forward_to` can query other nodes, which must not delay other packages.
    may_share = isinstance(request, proto.SubmitRequest) and not request.packages[0].forward_to
    first = partial(_start, context, limit, may_share)
    refusal = rejection if is_submit else None
    return retry(context.nodes, request, response, Repeat.IDEMPOTENT, limit, ATTEMPT_SECONDS, refusal, first=first)


def rejection(response: Any) -> Any:
    return response.results[0].error


def _start(
    context: Context,
    limit: float,
    may_share: bool,
    node: Node,
    method: str,
    data: bytes,
    timeout: float,
    signal: Signal,
) -> Operation[Attempt | None]:
    nodes, sharing = context.nodes, node.sharing
    if node.lane is not Lane.CALLS:
        return None
    # An exception of a signal handler must not fail the submits of other threads.
    if may_share and not (context.blocks and is_main_thread()):
        sharing.callers.add(signal)
        if len(sharing.callers) > 1:
            # A node answers shortly before a request's deadline, so callers with other timeouts get other requests.
            send, loop = partial(nodes.start, node, method), None if context.blocks else asyncio.get_running_loop()
            if share := (yield from sharing.join(data, timeout, signal, send, loop, limit)):
                return share
    return nodes.start_directly(node, method, data, timeout, signal) if context.blocks else None
