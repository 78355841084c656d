//! The machine version gates every change of behaviour. It is raised by a logged command once all
//! members know it, so that no two nodes ever apply one entry differently.

use std::ops::Range;

use crate::model::command::{Batch, Op};
use crate::model::reject::Broken;

/// The highest version that this binary can apply.
pub const CURRENT: u32 = 11;
/// The lowest version at which a cluster serves clients. Logs of every version can be applied.
pub const OLDEST_SERVED: u32 = 10;
/// The versions of data that is not served until the leader has raised them. A new cluster is at version 1.
pub const OLD_DATA: Range<u32> = 2..OLDEST_SERVED;

/// From this version on, webhooks may use HTTPS. Older members reject such URLs and cannot call them.
pub const SECURE_WEBHOOKS: u32 = 2;
/// From this version on, leases that had not arrived when a Hello was sent are redelivered. Before, a delayed Hello
/// released the leases that its worker had received since.
pub const HELLO_OF_ITS_TIME: u32 = 3;
/// From this version on, submits and completions are logged as [rows](super::rows).
pub const ROWS: u32 = 4;
/// From this version on, lease renewals by reconnecting and uncounted losses are bounded, completions may exceed the
/// memory budget, and regular expressions are compiled before they are proposed instead of in `apply`. It also adds the
/// commands `SetNodeMemory`, `RewindClock` and `CheckState`.
pub const BOUNDED: u32 = 5;
/// From this version on there are principals, sessions have owners, and webhooks have headers and signatures.
pub const ACCESS: u32 = 5;
/// From this version on there are schedules, groups, rate limits, unique keys, batches, dependencies and attribute
/// TTLs.
pub const SCHEDULING: u32 = 5;
/// From this version on, payloads above `INLINE_PAYLOAD_BYTES` can move to disk. They no longer count against the
/// memory budget, and the state hash covers their length and checksum instead of their bytes.
pub const PAYLOAD_FILES: u32 = 5;
/// From this version on, the memory budget also counts what options, timers, groups and failures allocate, and
/// results, failure messages and checkpoints cannot exhaust memory.
pub const FULL_ACCOUNTING: u32 = 6;
/// From this version on, a backup contains a shared payload once. Nodes that know it accept incremental snapshot
/// transfers.
pub const SHARED_PAYLOADS: u32 = 6;

/// From this version on, sweeps take turns, and sweeps and redrives follow their queue's order.
pub const ORDERED_SWEEPS: u32 = 6;
/// From this version on, limits count a command's net effect, and a queue's `max_bytes` excludes finished packages.
pub const NET_LIMITS: u32 = 6;
/// From this version on, a result that several dependents share is counted, and stored in a snapshot, once.
pub const SHARED_RESULTS: u32 = 6;
/// From this version on, packages that are retried, redriven or restored keep their checkpoints, labels and batches,
/// can take back their ids and keys, and are validated less strictly.
pub const RETURNING_PACKAGES: u32 = 6;
/// From this version on, groups keep their turns and skip kinds without workers.
pub const GROUP_TURNS: u32 = 6;
/// From this version on, a batch keeps its callback's queue from being deleted.
pub const CALLBACK_QUEUES: u32 = 6;
/// From this version on, a schedule remembers which occurrences have fired, and its packages are marked as its own.
pub const SCHEDULE_TRACKING: u32 = 6;
/// From this version on, settings that restrict a queue's starts further reclaim its prefetched packages.
pub const SETTINGS_RECLAIM: u32 = 6;
/// From this version on, a package that is refused for lack of capacity also fails those behind it in its request that
/// must follow it.
pub const ORDERED_REFUSALS: u32 = 6;

/// From this version on there are quotas and owners, packages record what their submitter was permitted to do, and a token
/// rotation keeps earlier overlaps.
pub const ISOLATION: u32 = 6;

/// From this version on, a session can subscribe to different kinds in each queue.
pub const QUEUE_KINDS: u32 = 6;
/// From this version on there is the command `ChangePackages`, and a dead letter keeps its failure.
pub const SELECTION: u32 = 6;
/// From this version on, packages have durable steps, signals, progress and a count of their deliveries.
pub const STEPS: u32 = 6;

/// From this version on, changed settings reach a queue's groups in bounded steps and in submit order.
pub const GROUP_REVIEW: u32 = 6;
/// From this version on, alerts fire while the memory budget is full.
pub const ALERT_RESERVE: u32 = 6;

/// From this version on, accepted work continues up to a ceiling, where it is parked. Quotas have submit rates.
pub const CEILINGS: u32 = 7;
/// From this version on, the dependents of a dead job are kept and return with it, and there are `RetryJob` and `Replace`.
pub const JOBS: u32 = 7;
/// From this version on there are identity providers.
pub const PROVIDERS: u32 = 7;
/// From this version on, new routes are optional, webhooks take turns, and a private queue counts only against its creator's
/// own quotas.
pub const OWNER_PAYS: u32 = 7;
/// From this version on, steps have an order, a package can wake on any of its waits, and there is `WorkflowService`.
pub const WORKFLOWS: u32 = 7;
/// From this version on, the schedules of periodic tasks are not pruned.
pub(crate) const PERIODIC_TASKS: u32 = 7;
/// From this version on, kinds and single groups can have limits, groups can be paused, and sessions can run batches.
pub const FLOW_CONTROL: u32 = 7;
/// From this version on, a unique key can apply to one kind.
pub const KEYS_PER_KIND: u32 = 7;
/// From this version on, a failure can give a package its handler's `max_attempts`.
pub(crate) const HANDLER_ATTEMPTS: u32 = 7;
/// From this version on, all that a lost worker was running become suspects, even if one already was.
pub(crate) const ALL_SUSPECTED: u32 = 7;

/// From this version on, a job with several records has an entry, and keeps its id in a dead-letter queue. See `jobs`.
pub(crate) const STORED_JOBS: u32 = 8;
/// From this version on, the backlog behind a parked package is parked before it starts, and a failure that is shortened at
/// a ceiling keeps the line that names its error.
pub(crate) const BACK_PRESSURE: u32 = 8;
/// From this version on, a token that is rotated after its expiry is still known as expired.
pub(crate) const LATE_RENEWALS: u32 = 8;
/// From this version on there are undos and rollbacks, races record their winners, a dead child knows its parent, and suspended
/// packages can be woken.
pub const ROLLBACKS: u32 = 8;

/// From this version on, a backlog is parked before it starts only in a queue with `park_backlog`.
pub const DECLARED_BACKLOGS: u32 = 9;
/// From this version on, a snooze can mark a package as unrunnable, so that a new one can replace it.
pub const UNRUNNABLE: u32 = 9;
/// From this version on, a worker that is lost while it drains makes no suspects.
pub(crate) const KILLED_DRAINS: u32 = 9;
/// From this version on, queues have `keep_dead`, the worker of a dead letter can send its job back, and a purge of finished
/// states leaves the packages that finish later.
pub(crate) const DEAD_JOBS: u32 = 9;
/// From this version on, a child with undos is rolled back when its parent no longer wants it, a dead job can be rolled back, a
/// rollback has no deadline, and undos have their own limit.
pub const FAMILY_ROLLBACKS: u32 = 9;
/// From this version on, queues have `history_details`, and workers' reports of their runs are passed on.
pub(crate) const JOB_DETAILS: u32 = 9;

/// From this version on, new queues have 20 attempts and no `keep_finished_count`, a batch can wait for its dead packages, and a
/// node without a memory limit reports the memory of its host.
pub(crate) const SAFE_DEFAULTS: u32 = 10;
/// From this version on, a dead letter can be sent back from any depth of dead-letter queues.
pub(crate) const NESTED_LETTERS: u32 = 10;
/// From this version on, a snooze stores its reason.
pub(crate) const SNOOZE_REASONS: u32 = 10;
/// From this version on, a repeated signal is a duplicate even if its content type has other parameters.
pub(crate) const SIGNAL_MEDIA_TYPES: u32 = 10;
/// From this version on, a job that is no longer wanted has a mark, one table decides what happens to children, a cancellation rolls
/// back unless it is forced, and a purge spares pending undos.
pub(crate) const UNWANTED_JOBS: u32 = 10;
/// From this version on, the payload of a package that does not complete is passed on to the history again.
pub(crate) const HISTORY_FILES: u32 = 10;
/// From this version on there is the command `Erase`.
pub(crate) const ERASURE: u32 = 10;
/// A session remembers that its worker is stuck.
pub const STUCK_WORKERS: u32 = 10;
/// From this version on, queues record their declarations, a schedule can be created paused, and an occurrence that no worker could
/// run counts as skipped.
pub(crate) const DECLARATIONS: u32 = 10;
/// From this version on, writing a schedule can be conditional, and a schedule remembers the queue of its latest package.
pub(crate) const SCHEDULE_EDITS: u32 = 10;

/// Rejects a log entry that needs a version above `knows`, before any of it is applied.
pub fn check(batch: &Batch, knows: u32) -> Result<(), Broken> {
    let needed = batch.commands.iter().filter_map(|command| match &command.op {
        Some(Op::RaiseVersion(op)) => Some(op.version),
        Some(Op::Erase(_)) => Some(ERASURE),
        Some(Op::DeclareQueue(_)) => Some(DECLARATIONS),
        _ => None,
    });
    let needs = needed.chain([batch.min_version]).max().unwrap_or(0);
    if needs > knows {
        return Err(Broken::NewerVersion { needs, knows });
    }
    Ok(())
}
