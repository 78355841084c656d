"""Searching a node's history together with the stored packages."""

import json
from collections.abc import Iterable, Mapping
from datetime import datetime

from .. import proto
from .._convert import WrongType, to_dict
from .._transport.call import Context, Repeat, invoke
from .._transport.operation import Operation
from ..errors import UsageError
from ..types import Attempt, Failure, HistoryEntry, HistoryMatches, State, _build
from .messages import MAX_PAGE, build, to_package


def search_history(
    context: Context,
    queue: str | None = None,
    *,
    all_queues: bool = False,
    id: str | None = None,
    contains: str | None = None,
    fields: Mapping[str, str | float | None] | None = None,
    kind: str | None = None,
    labels: Mapping[str, str] | None = None,
    states: Iterable[State | str] | None = None,
    since: datetime | None = None,
    until: datetime | None = None,
    limit: int | None = None,
) -> Operation[HistoryMatches]:
    """Finds the packages that match all conditions, in a node's history and in the queue. It reads every page.

    Those that only the queue has come first, and then the history's, newest first. Unfinished packages are left out
    with `until`, and if there is no condition other than `id` and `since`.

    Args:
        all_queues: Search every queue that you may read, in the order of their names, instead of `queue`.
        contains: Text in the payload. Like `fields`, it needs the permission `read-payload`.
        fields: Whole values in a JSON payload, by name or dotted path, at any depth. 4142 also matches "4142".
        states: Any of these states.
        since: Finished at or after this time.
        until: Finished before this time.
        limit: Stop after this many packages. Default: no limit.
    """
    if bool(queue) == all_queues:
        raise UsageError("search_history needs either a queue or all_queues=True")
    if limit is not None and limit < 1:
        raise UsageError(f"limit is {limit}; use a positive number, or omit it")
    texts = {"id": id, "contains": contains, "kind": kind}
    # The server cannot tell an empty value from an absent one, and would find more.
    if empty := [name for name, text in texts.items() if text == ""]:
        raise UsageError(f"{empty[0]} is empty; give it a value, or omit it to match any")
    values = {name: _field_text(name, value) for name, value in dict(fields or {}).items()}
    conditions = {**texts, "fields": values, "labels": labels, "states": states, "since": since, "until": until}
    request = build(proto.SearchHistoryRequest, queue=queue, all_queues=all_queues, **conditions)
    return _read_pages(context, request, limit)


def _field_text(name: str, value: object) -> str:
    if not isinstance(value, str | int | float | None):
        remedy = "use a string, number, boolean or None, and a dotted path for a nested field"
        raise WrongType(f"field {name!r} is a {type(value).__name__}; {remedy}")
    return value if isinstance(value, str) else json.dumps(value)


def _read_pages(context: Context, request: proto.SearchHistoryRequest, limit: int | None) -> Operation[HistoryMatches]:
    entries: list[HistoryEntry] = []
    examined, without_payload, left_out_queues = 0, 0, False
    while True:
        request.page_size = MAX_PAGE if limit is None else min(MAX_PAGE, limit - len(entries))
        page = yield from invoke(context, request, proto.SearchHistoryResponse, Repeat.READ)
        entries += (HistoryEntry(to_package(each.package), [*map(_to_attempt, each.attempts)]) for each in page.entries)
        examined, without_payload = examined + page.examined, without_payload + page.without_payload
        left_out_queues |= page.left_out_queues
        request.page_token = page.next_page_token
        if not page.next_page_token or (limit is not None and len(entries) >= limit):
            gaps = [gap["time"] for gap in map(to_dict, page.gaps)]
            return HistoryMatches(entries, bool(page.next_page_token), left_out_queues, examined, without_payload, gaps)


def _to_attempt(message: proto.Attempt) -> Attempt:
    values = to_dict(message)
    failure = values["failure"] and _build(Failure, values["failure"])
    return _build(Attempt, values, state=values["state"] and State(values["state"]), failure=failure)
