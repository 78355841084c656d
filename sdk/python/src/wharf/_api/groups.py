"""Limits and pauses of single groups."""

from typing import Unpack

from .. import proto
from .._convert import Duration, to_dict
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..types import Group, GroupLimits, _build
from .messages import build


def update_group(
    context: Context, queue: str, key: str, *, reset: bool = False, **limits: Unpack[GroupLimits]
) -> Operation[Group]:
    """Changes the given limits of a group. With `reset`, the others return to the queue's settings."""
    request = build(proto.UpdateGroupRequest, queue=queue, key=key, limits=limits, reset=reset)
    return _to_group((yield from invoke(context, request, proto.UpdateGroupResponse, Repeat.IDEMPOTENT)).group)


def pause_group(context: Context, queue: str, key: str, duration: Duration | None = None) -> Operation[Group]:
    """Stops a group's deliveries, by default until it is resumed. Submits and leased packages are not affected."""
    request = build(proto.PauseGroupRequest, queue=queue, key=key, duration=duration)
    return _to_group((yield from invoke(context, request, proto.PauseGroupResponse, Repeat.IDEMPOTENT)).group)


def resume_group(context: Context, queue: str, key: str) -> Operation[Group]:
    """Ends a group's pause."""
    request = proto.ResumeGroupRequest(queue=queue, key=key)
    return _to_group((yield from invoke(context, request, proto.ResumeGroupResponse, Repeat.IDEMPOTENT)).group)


def list_groups(
    context: Context, queue: str, *, prefix: str = "", paused: bool = False, limit: int = 100
) -> Operation[list[Group]]:
    """Returns the `limit` groups with the most unfinished packages, at most 1,000. `paused` omits the running ones."""
    if limit == 0:
        return []
    request = build(proto.ListGroupsRequest, queue=queue, prefix=prefix, paused=paused, limit=limit)
    return list(map(_to_group, (yield from invoke(context, request, proto.ListGroupsResponse, Repeat.READ)).groups))


def _to_group(message: proto.Group) -> Group:
    return _build(Group, to_dict(message))
