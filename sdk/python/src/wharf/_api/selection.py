"""Listing, counting and changing the packages that match a filter."""

import logging
from typing import Unpack, cast

from .. import proto
from .._convert import Duration, to_dict
from .._transport import status
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..errors import Error, UsageError
from ..types import Changed, Count, FoundPackage, PackageFilter, SelectedFailures, SkippedPackage, _build
from .messages import MAX_PAGE, build, to_package
from .packages import check_cancellation

MAX_SKIPPED_PACKAGES = 10

log = logging.getLogger("wharf")


class Search:
    """The pages of one search."""

    def __init__(self, filter: PackageFilter, newest_first: bool, preview_bytes: int) -> None:
        self.has_more = True
        self._request = build(proto.SearchPackagesRequest, newest_first=newest_first, preview_bytes=preview_bytes)
        self._request.filter.CopyFrom(_to_message(filter))

    def next_page(self, context: Context) -> Operation[list[FoundPackage]]:
        page = yield from invoke(context, self._request, proto.SearchPackagesResponse, Repeat.READ)
        # The first page is small, because many callers stop early.
        self._request.page_token, self._request.page_size = page.next_page_token, MAX_PAGE
        self.has_more = bool(page.next_page_token)
        return [_to_found(each) for each in page.packages]


def _to_found(message: proto.FoundPackage) -> FoundPackage:
    values = to_dict(message)
    return _build(FoundPackage, values, package=to_package(message.package, values["package"]))


def count(context: Context, **filter: Unpack[PackageFilter]) -> Operation[Count]:
    """Counts the packages that match a `PackageFilter`."""
    request = proto.CountPackagesRequest(filter=_to_message(filter))
    response = yield from invoke(context, request, proto.CountPackagesResponse, Repeat.READ)
    return Count(response.count, response.revision)


def group_failures(context: Context, **filter: Unpack[PackageFilter]) -> Operation[list[SelectedFailures]]:
    """Groups the matching dead and retrying packages by queue and error pattern. Returns the 200 largest groups."""
    request = proto.GroupFailuresRequest(filter=_to_message(filter))
    response = yield from invoke(context, request, proto.GroupFailuresResponse, Repeat.READ)
    if response.partial:
        log.warning("the failure groups leave out some packages; narrow the filter to see them")
    groups = []
    for each in response.groups:
        each.filter.max_revision = each.filter.max_revision or response.revision
        values = {**to_dict(each), **to_dict(each.group), "filter": _to_filter(each.filter)}
        groups.append(_build(SelectedFailures, values, condition=values["filter"]["conditions"][0]))
    return groups


def retry_packages(context: Context, *, dry_run: bool = False, **filter: Unpack[PackageFilter]) -> Operation[Changed]:
    """Requeues the DEAD packages and dead letters that match a `PackageFilter`. `dry_run` only counts them."""
    return _change(context, "RETRY", filter, dry_run)


def run_now(context: Context, *, dry_run: bool = False, **filter: Unpack[PackageFilter]) -> Operation[Changed]:
    """Ends the backoff, delay or snooze of the packages that match a `PackageFilter`. `dry_run` only counts them."""
    return _change(context, "RUN_NOW", filter, dry_run)


def cancel_packages(
    context: Context,
    *,
    reason: str = "",
    graceful: bool = False,
    deadline: Duration | None = None,
    force: bool = False,
    dry_run: bool = False,
    **filter: Unpack[PackageFilter],
) -> Operation[Changed]:
    """Cancels the unfinished packages that match a `PackageFilter`. `dry_run` only counts them.

    The other options are as in `cancel`, so a job that has undos is rolled back. That includes dead jobs only if the
    filter has `ids`, or the condition DEAD or FAILED_ROLLBACK.
    """
    check_cancellation(graceful, deadline, force)
    return _change(context, "CANCEL_GRACEFULLY" if graceful else "CANCEL", filter, dry_run, reason, deadline, force)


def purge_packages(
    context: Context, *, force: bool = False, dry_run: bool = False, **filter: Unpack[PackageFilter]
) -> Operation[Changed]:
    """Removes the packages that match a `PackageFilter` and are not LEASED. `dry_run` only counts them.

    Without `force`, a job is skipped with the reason PENDING_UNDOS while it or one of its descendants has some.
    """
    return _change(context, "PURGE", filter, dry_run, force=force)


def _change(
    context: Context,
    action: str,
    filter: PackageFilter,
    dry_run: bool,
    reason: str = "",
    deadline: Duration | None = None,
    force: bool = False,
) -> Operation[Changed]:
    request = build(
        proto.ChangePackagesRequest, action=action, reason=reason, deadline=deadline, force=force, validate_only=True
    )
    request.filter.CopyFrom(_to_message(filter))
    counted = yield from invoke(context, request, proto.ChangePackagesResponse, Repeat.READ)
    selected = counted.count, counted.with_undos, counted.undos
    if dry_run or not counted.count:
        return Changed(counted.count, counted.skipped, _skipped(counted), counted.revision, *selected)
    # With a revision, a repeated request cannot act on a package that has failed again in the meantime.
    request.filter.max_revision = counted.revision
    request.validate_only = False
    changed = skipped = 0
    examples: list[SkippedPackage] = []
    while True:
        try:
            page = yield from invoke(context, request, proto.ChangePackagesResponse, Repeat.IDEMPOTENT)
        except Error as error:
            error.outcome_unknown |= changed > 0
            raise
        changed, skipped = changed + page.count, skipped + page.skipped
        examples = (examples + _skipped(page))[:MAX_SKIPPED_PACKAGES]
        if not page.next_page_token:
            return Changed(changed, skipped, examples, page.revision, *selected)
        request.page_token = page.next_page_token


def _skipped(page: proto.ChangePackagesResponse) -> list[SkippedPackage]:
    return [SkippedPackage(each.queue, each.id, status.from_status(each.error)) for each in page.skipped_packages]


def _to_message(filter: PackageFilter) -> proto.PackageFilter:
    if unknown := filter.keys() - PackageFilter.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    message = build(proto.PackageFilter, **{"group_key" if key == "group" else key: v for key, v in filter.items()})
    # The server cannot tell an empty value from an absent one, and would select more.
    if empty := filter.keys() - _to_filter(message).keys() - {"all_queues"}:
        raise UsageError(f"the filter's {min(empty)} is empty; give it a value, or omit it to match any")
    if not (message.queue or message.origin_queue or message.all_queues):
        raise UsageError("the filter needs queue, origin_queue or all_queues=True")
    return message


def _to_filter(message: proto.PackageFilter) -> PackageFilter:
    values, names = to_dict(message), [field.name for field, _ in message.ListFields()]
    return cast(PackageFilter, {"group" if name == "group_key" else name: values[name] for name in names})
