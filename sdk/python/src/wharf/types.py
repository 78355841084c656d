"""The values that the client accepts and returns. The files in proto/wharf/v1 document each field in full."""

import dataclasses
import enum
import functools
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, TypedDict, Unpack

from . import _encoding, errors
from ._convert import Duration


class State(enum.StrEnum):
    """State of a package. It compares equal to its name."""

    SCHEDULED = "SCHEDULED"
    READY = "READY"
    LEASED = "LEASED"
    COMPLETED = "COMPLETED"
    DEAD = "DEAD"
    CANCELLED = "CANCELLED"
    EXPIRED = "EXPIRED"


class PackageOptions(TypedDict, total=False):
    """Options of a new package. None means the default."""

    id: str | None
    """Idempotency key, unique within the queue. Default: a generated UUID."""
    kind: str | None
    """Job type, which selects the handler."""
    labels: Mapping[str, str] | None
    content_type: str | None
    """Default: follows from the payload's type."""
    priority: int | None
    """0 (lowest) to 9 (highest). Default: the queue's `default_priority`."""
    delay: Duration | None
    not_before: datetime | None
    ttl: Duration | None
    """Expire the package if it is still waiting this long after submission."""
    expire_time: datetime | None
    max_attempts: int | None
    """Default: the queue's `max_attempts`."""
    reply_to: str | None
    """Queue that receives the package's final state and result."""
    forward_to: str | None
    """Queue or subject that receives the result on completion."""
    group: str | None
    """Group within the queue, such as a tenant. By default its packages run one at a time, in submission order."""
    unique_key: str | None
    """While an unfinished package of the queue has this key, return that package instead of creating one."""
    unique_per_kind: bool | None
    """If true, the `unique_key` applies only among the packages of this kind. Default: true only for a task."""
    debounce: Duration | None
    """Replace the waiting package that has the `unique_key`, and start once none has been submitted for this long."""
    debounce_max_wait: Duration | None
    """Start at the latest this long after the first submit of a burst. Default: 10 times `debounce`."""
    batch: str | None
    """Name of an open batch to join. By default a child joins the batch of its parent."""
    detached: bool | None
    """If true, a child does not join the batch of its parent."""
    after: Sequence[Receipt | Package | str | tuple[str, str]] | None
    """Packages that must be completed first: handles, ids in the same queue, or `(queue, id)` pairs. At most 256."""


class Backoff(TypedDict, total=False):
    """Exponential backoff between attempts. By default it doubles from 1 second to 5 minutes."""

    initial: Duration
    max: Duration
    multiplier: float


class RateLimit(TypedDict, total=False):
    """`count` starts per `period`, of which `burst` can happen at once. Without a burst, write "100/s" or "500/1h"."""

    count: int
    period: Duration
    burst: int


class GroupLimits(TypedDict, total=False):
    """Replaces `group_concurrency` and `group_rate_limit` for one group. 0 and `{}` mean no limit."""

    concurrency: int | None
    rate_limit: str | RateLimit | None


class QueueSettings(TypedDict, total=False):
    """Settings of a queue. In `update_queue`, None clears a setting that has no default."""

    lease: Duration
    max_run: Duration | None
    max_attempts: int
    backoff: Backoff
    dead_letter_queue: str | None
    max_packages: int | None
    max_bytes: int | None
    max_payload: int
    max_result: int
    max_in_flight: int | None
    keep_finished: Duration
    keep_finished_count: int
    keep_finished_bytes: int
    dedup_window: Duration
    history: str
    default_priority: int
    expire_after_idle: Duration | None
    payload_schema: str | None
    allowed_kinds: Sequence[str] | None
    allowed_content_types: Sequence[str] | None
    required_labels: Sequence[str] | None
    group_concurrency: int
    dead_blocks_group: bool
    rate_limit: str | RateLimit | None
    group_rate_limit: str | RateLimit | None
    kind_concurrency: Mapping[str, int] | None
    groups: Mapping[str, GroupLimits] | None
    park_backlog: bool
    keep_dead: Duration | None
    history_details: bool


class NewPackage:
    """A package for `submit_many`. It takes the same arguments as `submit`."""

    __slots__ = ("options", "payload", "queue")

    def __init__(self, queue: str, payload: object = None, **options: Unpack[PackageOptions]) -> None:
        self.queue = queue
        self.payload = payload
        self.options = options

    def _as_continuation(self, labels: Mapping[str, str]) -> object:
        """Returns the payload with which a package that has these labels continues."""
        return self.payload

    def _as_definition(self) -> NewPackage:
        """The package for a schedule or a named batch, whose definition must be the same in every release."""
        return self

    def _as_child(self) -> NewPackage:
        """The package that a handler's `call` submits."""
        return self

    def _decode_result(self, data: bytes, content_type: str) -> Any:
        return _encoding.decode(data, content_type)


@dataclass(frozen=True)
class NewMessage:
    """A message that `submit` puts into the package's mailbox. It takes the same arguments as `send`."""

    name: str
    value: object = None
    key: str | None = None
    content_type: str | None = None


@dataclass
class Receipt:
    """Confirms that a quorum has a package on disk."""

    queue: str
    id: str
    duplicate: bool
    """True if the queue already had this package, possibly from an automatic retry, or one with its unique key."""
    state: State | None = field(default=None, kw_only=True)
    """For a duplicate, the state of the earlier job. One that is CANCELLED or EXPIRED will not run.

    None for a new package.
    """


@dataclass(frozen=True)
class Failure:
    """A failed attempt."""

    cause: str
    message: str
    code: str
    time: datetime | None
    worker: str


@dataclass(frozen=True)
class Progress:
    """A handler's last report. `fraction` is from 0 to 1."""

    fraction: float
    message: str
    time: datetime | None


@dataclass(frozen=True)
class Step:
    """A durable step, a signal, an unread message, a graceful cancellation or a rollback.

    `type` is RUN, SLEEP, WAIT, RECEIVE, CALL, SIGNAL, MESSAGE, CANCELLATION or ROLLBACK. `status` is PENDING, COMPLETED
    or FAILED. `child` is a queue and an id. `order` is the position of its outcome among those that the handler has
    seen. `undo` is true for a step that runs only in a rollback. A ROLLBACK has its cause in `error`.
    """

    name: str
    type: str
    status: str
    value_bytes: bytes = field(repr=False)
    content_type: str
    error: str
    error_code: str
    create_time: datetime | None
    finish_time: datetime | None
    due_time: datetime | None
    signal: str
    child: tuple[str, str] | None
    redacted: bool
    order: int = 0
    handled: bool = False
    attempts: int = 0
    child_code: str = ""
    undo: bool = False

    def value(self) -> Any:
        """Parsed JSON, text or bytes. None if the value is empty, or was discarded when the package finished."""
        if self.redacted:
            raise errors.Redacted(f"the value of step {self.name!r} needs the permission `read-payload`")
        return _encoding.decode(self.value_bytes, self.content_type) if self.value_bytes else None


@dataclass(frozen=True)
class Input:
    """A package from the `after` list of another, and its result.

    `text`, `json` and `result` raise `InputUnavailable` if it is not `completed` yet, or if `result_omitted` is true.
    """

    queue: str
    id: str
    completed: bool
    result_bytes: bytes = field(repr=False)
    result_content_type: str
    result_omitted: bool
    redacted: bool

    def text(self) -> str:
        """The result as UTF-8 text."""
        return self._content().decode()

    def json(self) -> Any:
        """The result parsed as JSON."""
        return json.loads(self._content())

    def result(self) -> Any:
        """The handler's return value: parsed JSON, text, bytes or None."""
        return _encoding.decode(self._content(), self.result_content_type)

    def _content(self) -> bytes:
        subject = f"input {self.queue}/{self.id}"
        if self.redacted:
            raise errors.Redacted(f"the result of {subject} needs the permission `read-payload`")
        if not self.completed:
            raise errors.InputUnavailable(f"{subject} has not been completed")
        if self.result_omitted:
            raise errors.InputUnavailable(
                f"the result of {subject} was no longer stored, exceeded a size limit, or came from another queue"
            )
        return self.result_bytes


@dataclass(frozen=True)
class BatchCounts:
    """How the packages of a finished batch ended, as reported to its callback."""

    name: str
    total: int
    completed: int
    dead: int
    cancelled: int
    expired: int


@dataclass(frozen=True)
class Package:
    """A snapshot of a package. `payload` is set only by `get` and `subscribe`, and only while it is stored.
    Likewise, only `get` sets the results in `inputs`.

    Without the permission `read-payload`, `redacted` is true and `payload`, `checkpoint` and `result_bytes` are empty.
    `text`, `json` and `result` then raise `Redacted`.
    """

    queue: str
    id: str
    kind: str
    state: State
    payload: bytes = field(repr=False)
    content_type: str
    labels: dict[str, str]
    priority: int
    attempts: int
    max_attempts: int
    fence: int
    worker: str
    not_before: datetime | None
    expire_time: datetime | None
    create_time: datetime | None
    finish_time: datetime | None
    reply_to: str
    forward_to: str
    moved_to: str
    checkpoint: bytes = field(repr=False)
    result_bytes: bytes = field(repr=False)
    result_content_type: str
    result_evicted: bool
    last_failure: Failure | None
    revision: int
    redacted: bool
    group: str
    unique_key: str
    batch: str
    inputs: list[Input]
    progress: Progress | None = None
    suspended: bool = False
    unrunnable: str = ""
    """While it waits for a worker of another release: why the last worker could not run it."""

    @property
    def batch_counts(self) -> BatchCounts | None:
        """The outcome of the batch whose callback this is. None for other packages."""
        return _batch_counts(self.labels)

    def text(self) -> str:
        """The payload as UTF-8 text."""
        return self._readable(self.payload).decode()

    def json(self) -> Any:
        """The payload parsed as JSON."""
        return json.loads(self._readable(self.payload))

    def result(self) -> Any:
        """The handler's return value: parsed JSON, text, bytes or None. Raises `NoResult` if there is none."""
        return self._result(json.loads)

    def _result(self, loads: Callable[[bytes], Any]) -> Any:
        detail = f": {self.last_failure.message}" if self.last_failure else ""
        match self.state:
            case State.COMPLETED if self.result_evicted:
                raise errors.ResultEvicted(self, "completed, but its result is no longer stored")
            case State.COMPLETED:
                return _encoding.decode(self._readable(self.result_bytes), self.result_content_type, loads)
            case State.DEAD:
                raise errors.PackageFailed(self, f"failed{detail}")
            case State.CANCELLED:
                raise errors.PackageCancelled(self, f"was cancelled{detail}")
            case State.EXPIRED:
                raise errors.PackageExpired(self, "expired")
        raise errors.NoResult(self, f"is still {self.state}")

    def _readable(self, content: bytes) -> bytes:
        if self.redacted:
            needed = f"read-payload:{self.queue}"
            raise errors.Redacted(f"the content of package {self.queue}/{self.id} needs the permission `{needed}`")
        return content


@dataclass(frozen=True)
class Event:
    """A change of a package's state."""

    revision: int
    package: Package
    previous: State | None
    cause: str | None


@dataclass(frozen=True)
class Message:
    """A package that was published under a subject."""

    subject: str
    id: str
    kind: str
    payload: bytes = field(repr=False)
    content_type: str
    labels: dict[str, str]

    def text(self) -> str:
        """The payload as UTF-8 text."""
        return self.payload.decode()

    def json(self) -> Any:
        """The payload parsed as JSON."""
        return json.loads(self.payload)


@dataclass(frozen=True)
class QueueStats:
    """Statistics of a queue. `completed`, `cancelled` and `expired` are totals; the other counts are current."""

    scheduled: int
    ready: int
    leased: int
    completed: int
    dead: int
    dead_letters: int = field(default=0, kw_only=True)
    stranded: int = field(default=0, kw_only=True)
    cancelled: int
    expired: int
    bytes: int
    oldest_ready_age: timedelta | None
    workers: int
    submit_rate: float
    complete_rate: float
    fail_rate: float
    time_to_drain: timedelta | None
    groups: int
    throttled: bool
    retrying: int = 0
    suspended: int = 0
    paused_groups: int = 0
    resume_time: datetime | None = None
    """When deliveries resume, while a handler has paused the queue."""


@dataclass(frozen=True)
class Group:
    """A snapshot of a group. Without `limits`, it has those of the queue."""

    key: str
    ready: int
    scheduled: int
    leased: int
    dead: int
    limits: GroupLimits | None
    paused: bool
    resume_time: datetime | None
    throttled: bool


@dataclass(frozen=True)
class Queue:
    """A snapshot of a queue."""

    name: str
    settings: QueueSettings
    paused: bool
    sealed: bool
    ended: bool
    stats: QueueStats
    revision: int


@dataclass(frozen=True)
class WorkerInfo:
    """A worker session."""

    worker: str
    session: str
    status: str
    queues: list[str]
    kinds: list[str]
    labels: dict[str, str]
    max_in_flight: int
    concurrency: int
    leased: int
    epoch: int


@dataclass(frozen=True)
class Route:
    """A rule that copies published packages to a queue. One of `exact`, `glob` and `regex` is set."""

    name: str
    queue: str
    exact: str | None
    glob: str | None
    regex: str | None
    kinds: list[str]
    labels: dict[str, str]
    priority: int | None
    ttl: timedelta | None
    alternate: bool
    revision: int


@dataclass(frozen=True)
class QuotaUsage:
    """What the queues of a quota hold. `exhausted` names the limit that refuses new packages, or is empty."""

    packages: int
    bytes: int
    queues: int
    finished_bytes: int
    remembered_ids: int
    exhausted: str


@dataclass(frozen=True)
class Quota:
    """Limits on all queues whose names match a pattern. None means no limit."""

    pattern: str
    max_packages: int | None
    max_bytes: int | None
    max_queues: int | None
    usage: QuotaUsage


@dataclass(frozen=True)
class QuotaPolicy:
    """The ceilings and the submit rate of a quota. None means no limit. `parked` packages wait for space in it."""

    pattern: str
    ceiling_bytes: int | None
    is_default_ceiling: bool
    memory_bytes: int
    memory_ceiling_bytes: int
    parked: int
    submit_rate: RateLimit | None


@dataclass(frozen=True)
class RoutePolicy:
    """Whether a route's queue can refuse another team's publish, and how many copies it has missed instead."""

    name: str
    required: bool
    missed: int


@dataclass(frozen=True)
class Reference:
    """An object that sends packages to `queue`. `type` is ROUTE, ALERT, SCHEDULE, QUEUE or BATCH."""

    type: str
    name: str
    queue: str
    owner: str
    suspended: bool
    owner_expired: bool


@dataclass(frozen=True)
class Attribute:
    """A named value in the cluster's key-value store."""

    name: str
    value: bytes
    content_type: str
    labels: dict[str, str]
    revision: int
    update_time: datetime | None
    ttl: timedelta | None

    def text(self) -> str:
        """The value as UTF-8 text."""
        return self.value.decode()

    def json(self) -> Any:
        """The value parsed as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True)
class AttributeEvent:
    """A change to an attribute. For a deletion, `attribute` is its last value."""

    revision: int
    attribute: Attribute
    deleted: bool


@dataclass(frozen=True)
class Schedule:
    """A snapshot of a schedule. Either `cron` or `every` is set. `queue` to `labels` describe its package."""

    name: str
    cron: str | None
    tz: str
    every: timedelta | None
    overlap: str
    queue: str
    kind: str
    payload: bytes = field(repr=False)
    content_type: str
    labels: dict[str, str]
    paused: bool
    next_times: list[datetime]
    last_id: str
    last_time: datetime | None
    fired: int
    skipped: int
    missed: int
    failed: int
    last_error: str
    revision: int
    redacted: bool


@dataclass(frozen=True)
class Batch:
    """A snapshot of a batch. `status` is OPEN, SEALED, FINISHED or EXPIRED. `callback_id` is set once it finishes."""

    name: str
    status: str
    callback_queue: str
    callback_id: str
    total: int
    pending: int
    completed: int
    dead: int
    cancelled: int
    expired: int
    create_time: datetime | None
    finish_time: datetime | None
    expire_after_idle: timedelta | None
    wait_for_dead: bool = field(default=False, kw_only=True)
    awaited_dead: int = field(default=0, kw_only=True)
    """The dead packages for which the callback waits, until they are retried or purged."""


@dataclass(frozen=True)
class FailureGroup:
    """The dead packages of one queue that have the same error pattern. With `partial`, `count` is a lower bound."""

    queue: str
    pattern: str
    count: int
    partial: bool
    first_time: datetime | None
    last_time: datetime | None
    ids: list[str]
    message: str
    origin_queue: str
    origin_queues: list[str] = field(default_factory=list, kw_only=True)


class PackageFilter(TypedDict, total=False):
    """Selects the packages that meet all conditions. One of `queue`, `origin_queue` and `all_queues` is required.

    A value that is None or empty raises `UsageError`, so that a missing value never selects more.
    """

    queue: str
    origin_queue: str
    """The packages of this queue, including those that are now in its dead-letter queue."""
    all_queues: bool
    ids: Sequence[str]
    """At most 1,000."""
    states: Sequence[State | str]
    conditions: Sequence[str]
    """Any of DEAD (which includes dead letters), FAILED_ROLLBACK, RETRYING (in a backoff), SUSPENDED and STRANDED."""
    kind: str
    labels: Mapping[str, str]
    group: str
    batch: str
    schedule: str
    error_contains: str
    """Text in the last failure, ignoring case."""
    error_pattern: str
    """The `pattern` of a failure group."""
    since: datetime
    """With `until`, the range of creation times."""
    until: datetime
    failed_since: datetime
    failed_until: datetime
    max_revision: int
    """Only packages whose state has not changed since the `revision` of a count or a dry run."""


@dataclass(frozen=True)
class FoundPackage:
    """A result of `search`. `preview` is the start of the payload, and `error` a line of the last failure."""

    package: Package
    preview: bytes = field(repr=False)
    payload_bytes: int
    condition: str | None
    origin_queue: str
    error: str


@dataclass(frozen=True)
class Attempt:
    """One lease of a package. `state` is the package's afterwards, and `charged` whether the lease used an attempt."""

    number: int
    worker: str
    fence: int
    begin_time: datetime | None
    end_time: datetime | None
    run_duration: timedelta | None
    state: State | None
    cause: str | None
    charged: bool
    failure: Failure | None


@dataclass(frozen=True)
class HistoryEntry:
    """A package without its payload, and its latest 100 recorded leases, oldest first."""

    package: Package
    attempts: list[Attempt]


@dataclass(frozen=True)
class HistoryMatches:
    """The result of `search_history`, and what the search has not covered."""

    entries: list[HistoryEntry]
    has_more: bool
    """The search has stopped at its `limit`."""
    left_out_queues: bool
    """With `all_queues`: some queues were not searched, because you lack a permission on them."""
    examined: int
    without_payload: int
    """How many of the examined packages could not be compared with `contains` or `fields`."""
    gaps: list[datetime]
    """When the node noticed each of the latest 100 gaps in its history."""


@dataclass(frozen=True)
class Count:
    """The number of matching packages. To act on only these, pass `revision` as the filter's `max_revision`."""

    count: int
    revision: int


@dataclass(frozen=True)
class SelectedFailures(FailureGroup):
    """Packages whose `condition` is DEAD, RETRYING or STRANDED. `filter` selects them, without later failures."""

    condition: str
    filter: PackageFilter
    next_attempt_time: datetime | None


@dataclass(frozen=True)
class SkippedPackage:
    """A matching package to which an action could not be applied."""

    queue: str
    id: str
    error: errors.Error


@dataclass(frozen=True)
class Changed:
    """The outcome of an action. `skipped_packages` has the first 10 of the `skipped` ones.

    `selected` is the number of packages to which the action applied when it began. `count` has the confirmed changes,
    so it lacks those of a request whose response was lost in a failover.
    """

    count: int
    skipped: int
    skipped_packages: list[SkippedPackage]
    revision: int
    selected: int
    with_undos: int = 0
    """How many of the `selected` packages had pending undos, or had an unfinished or dead descendant with some."""
    undos: int = 0
    """The number of those undos. `force` skips them."""


def _batch_counts(labels: Mapping[str, str]) -> BatchCounts | None:
    if "wharf.batch-total" not in labels:
        return None
    counts = (int(labels[f"wharf.batch-{name}"]) for name in ("total", "completed", "dead", "cancelled", "expired"))
    return BatchCounts(labels["wharf.batch"], *counts)


def _build[T](cls: type[T], values: Mapping[str, Any], **overrides: Any) -> T:
    """Creates a dataclass from the fields of a message. Fields that the class lacks are ignored."""
    merged = {**values, **overrides}
    return cls(**{name: merged[name] for name in _field_names(cls)})  # type: ignore[arg-type]


@functools.cache
def _field_names(cls: Any) -> list[str]:
    return [each.name for each in dataclasses.fields(cls)]
