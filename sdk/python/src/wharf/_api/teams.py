"""Quotas and references, for teams that share a cluster."""

from __future__ import annotations

from .. import proto
from .._convert import to_dict
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..types import Quota, QuotaUsage, Reference, _build
from .messages import build, list_all


def list_quotas(context: Context) -> Operation[list[Quota]]:
    """Returns the quotas that the caller may read, with their usage, in pattern order."""
    response = yield from invoke(context, proto.ListQuotasRequest(), proto.ListQuotasResponse, Repeat.READ)
    return [_build(Quota, to_dict(quota), usage=_build(QuotaUsage, to_dict(quota.usage))) for quota in response.quotas]


def list_references(
    context: Context, queue: str = "", *, owner: str = "", orphaned: bool = False
) -> Operation[list[Reference]]:
    """Returns the objects that send to `queue`, or to any queue.

    `orphaned` selects those that are suspended or whose owner has expired.
    """
    request = build(proto.ListReferencesRequest, queue=queue, owner=owner, orphaned=orphaned)
    return list_all(context, request, proto.ListReferencesResponse, lambda page: map(_to_reference, page.references))


def remove_reference(context: Context, queue: str, type: str, name: str) -> Operation[None]:
    """Deletes the ROUTE, ALERT, SCHEDULE or BATCH that sends to `queue`, or clears a QUEUE's `dead_letter_queue`.

    Requires `manage` on `queue`. Does nothing if no such object sends to it.
    """
    request = build(proto.RemoveReferenceRequest, queue=queue, type=type, name=name)
    yield from invoke(context, request, proto.RemoveReferenceResponse, Repeat.IDEMPOTENT)


def _to_reference(message: proto.Reference) -> Reference:
    return _build(Reference, to_dict(message))
