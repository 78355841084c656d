//! The events of a history. Their names and fields are a stored format, described in `tests/testkit/histories.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::scheduling::{FlowSettings, Transition};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub queue: String,
    pub id: String,
}

impl Key {
    pub fn new(queue: impl Into<String>, id: impl Into<String>) -> Self {
        Self { queue: queue.into(), id: id.into() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.queue, self.id)
    }
}

/// The outcome of a submit, as the client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    Ok,
    Duplicate,
    /// Certainly not applied.
    Refused,
    /// Maybe applied.
    Unknown,
}

/// How a worker asked to end a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Settlement {
    Done,
    Fail,
    Release,
}

/// The cluster's response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Accepted,
    Refused,
    Unknown,
}

/// A fault that the test injected into a worker or a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Killed,
    Frozen,
    /// Its link is cut in at least one direction.
    CutOff,
    /// Asked to drain, by either side.
    Drained,
    /// The end of `Frozen` or `CutOff`, or a restart after `Killed`.
    Healed,
}

/// The kind of event that an alert reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Incident {
    #[default]
    PackageDied,
    WorkerLost,
    SubmitRefused,
}

/// One firing of a threshold alert. The default value stands for a missing firing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crossing {
    /// True if the threshold was exceeded, false if the alert cleared.
    pub raised: bool,
    /// The reported number of READY packages. None for an age alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<u64>,
    pub revision: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A submit is about to be sent.
    Submit {
        #[serde(flatten)]
        key: Key,
        /// The queue that receives the package's final state.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reply_to: String,
        /// The queue that receives its result.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        forward_to: String,
    },
    Submitted {
        #[serde(flatten)]
        key: Key,
        answer: Answer,
        /// The reason of a refusal.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// A cancel is about to be sent.
    Cancel {
        #[serde(flatten)]
        key: Key,
    },
    Cancelled {
        #[serde(flatten)]
        key: Key,
        verdict: Verdict,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// A request-reply call returned the final state of its package.
    Called {
        #[serde(flatten)]
        key: Key,
        /// None if the caller stopped waiting, which cancels the package.
        state: Option<String>,
        #[serde(default, skip_serializing_if = "is_zero")]
        fence: u64,
        /// As in `Read`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        result: String,
        /// The revision at which the package finished.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
    },
    /// The session opened a stream.
    Attached {
        session: String,
        epoch: u64,
        again: bool,
    },
    /// The stream broke.
    Detached {
        why: String,
    },
    Delivered {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        attempt: u32,
        session: String,
        /// The earliest time at which the lease can expire while its worker stays connected, or 0 for never.
        #[serde(default, skip_serializing_if = "is_zero")]
        runs_out_us: u64,
    },
    /// The handler starts.
    Begin {
        #[serde(flatten)]
        key: Key,
        fence: u64,
    },
    /// The handler returned, and its settlement is about to be sent.
    End {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        settlement: Settlement,
        /// The packages that the completion submits, in order.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        children: Vec<Key>,
    },
    /// The response to a lease extension.
    Extended {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        verdict: Verdict,
        /// As in `Delivered`, if it was accepted.
        #[serde(default, skip_serializing_if = "is_zero")]
        runs_out_us: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    Settled {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        settlement: Settlement,
        verdict: Verdict,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// The worker was notified that it lost a lease.
    Lost {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        why: String,
    },
    EndOfWork {
        queue: String,
    },
    /// The worker shut down cleanly.
    Exited,
    /// The test injected a fault into the worker or node named `target`.
    Fault {
        target: String,
        fault: Fault,
    },
    /// The result of a linearizable read. `state` is None if the package was not found.
    Read {
        #[serde(flatten)]
        key: Key,
        state: Option<String>,
        attempts: u32,
        fence: u64,
        /// The result, which identifies the completing lease as `worker#fence`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        result: String,
        /// When the request was sent, or 0 if unknown. The read took effect between then and `at_us`.
        #[serde(default)]
        asked_us: u64,
        /// The revision of the package's latest change, or 0 if unknown.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        /// The revision of the state that was read, or 0 if unknown.
        #[serde(default, skip_serializing_if = "is_zero")]
        as_of: u64,
        /// Whether this is the final read, after all work has ended.
        last: bool,
    },
    /// The response to `explain`, which says why a package is not running.
    Explained {
        #[serde(flatten)]
        key: Key,
        state: String,
        /// The reason codes, most restrictive first.
        reasons: Vec<String>,
        /// The revision of the state that was read.
        revision: u64,
    },
    /// The watch named `who` reported a state change.
    Watched {
        #[serde(flatten)]
        key: Key,
        revision: u64,
        /// The previous state, or empty for a new package.
        from: String,
        state: String,
        fence: u64,
        priority: u32,
        /// The worker that holds the lease, or held the last one.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        worker: String,
    },
    /// A watch started and must report every change from `revision` on. 0 means from now on.
    Watching {
        revision: u64,
    },
    /// A watch has reported all changes up to this revision.
    WatchedUpTo {
        revision: u64,
    },
    /// A client created a private queue or requested work from it.
    Used {
        queue: String,
        /// The queue expires after this long without a worker.
        idle_ms: u64,
        /// As in `Read`.
        asked_us: u64,
        /// Whether the queue existed.
        there: bool,
    },
    /// A purge is about to be sent, for a queue that has only this client.
    Purge {
        queue: String,
        /// The states to purge, or empty for all.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        states: Vec<String>,
    },
    Purged {
        queue: String,
        verdict: Verdict,
        /// The number of packages removed.
        #[serde(default, skip_serializing_if = "is_zero")]
        count: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// A linearizable listing of such a queue, with the state of each package.
    Listed {
        queue: String,
        packages: BTreeMap<String, String>,
    },
    /// A package is about to be published.
    Publish {
        subject: String,
        id: String,
        /// The queues that it should reach, directly or through routes.
        queues: Vec<String>,
        /// The validation rule of one of these queues that it violates, or empty.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        breaks: String,
    },
    Published {
        id: String,
        verdict: Verdict,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// The listener named `who` must receive every publish after this revision.
    Listening {
        revision: u64,
    },
    Heard {
        id: String,
        /// The revision of the publish.
        revision: u64,
    },
    /// A persister exited with its queue empty. `lines` has the number of lines in its files for each package.
    Kept {
        queue: String,
        lines: BTreeMap<String, u64>,
    },
    /// A topology is about to be applied. It replaces the previous one.
    Apply {
        id: String,
        parts: BTreeSet<String>,
    },
    Applied {
        id: String,
        verdict: Verdict,
        /// The revision at which it took effect, or 0 if unknown.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// A linearizable read of the declared objects, each with the id of its topology.
    Declared {
        parts: BTreeMap<String, String>,
        /// The revision of the state that was read.
        revision: u64,
        /// As in `Read`.
        asked_us: u64,
    },
    /// An attribute is about to be set, or deleted if `value` is None.
    Set {
        name: String,
        value: Option<String>,
        /// The revision that the attribute must have. 0 means that it must not exist.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        if_revision: Option<u64>,
    },
    WasSet {
        name: String,
        verdict: Verdict,
        /// The attribute's new revision. 0 if it was deleted or the outcome is unknown.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// A linearizable read of an attribute. `value` is None if it was not found.
    Got {
        name: String,
        value: Option<String>,
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        /// As in `Read`.
        asked_us: u64,
    },
    /// The attribute watch named `who` reported a change. `value` is None for a deletion.
    #[serde(rename = "told")]
    AttributeWatched {
        name: String,
        value: Option<String>,
        revision: u64,
    },
    /// An alert is about to be created.
    Alert {
        name: String,
    },
    /// Summarizes an event alert, after all work has ended and the alert has nothing pending.
    Alerted {
        name: String,
        #[serde(default)]
        of: Incident,
        /// The monitored queue, or empty for all.
        queue: String,
        /// The time from which the alert existed, or 0 if unknown.
        #[serde(default, skip_serializing_if = "is_zero")]
        from_us: u64,
        /// The revision at which the alert was created.
        since: u64,
        /// The revision of its last firing.
        as_of: u64,
        /// The number of events in each firing, in order. 0 stands for a missing firing.
        counts: Vec<u64>,
    },
    /// The same summary for a threshold alert.
    Crossed {
        name: String,
        queue: String,
        /// Its firings, in order.
        #[serde(rename = "told")]
        firings: Vec<Crossing>,
    },
    /// The component named `who` started. A supervisor must restart it whenever it fails.
    Up,
    /// The component is about to exit with this code.
    Down {
        code: u32,
    },
    /// A watch, whose name is `who`, reported a change in a queue of the scheduling workload.
    Changed(Box<Transition>),
    /// The settings of such a queue were read.
    Configured(FlowSettings),
    /// The batch handler of that workload received the lease with this fence.
    BatchStarted {
        fence: u64,
    },
    /// The scheduling workload compared an outcome with the documented one.
    Compared {
        invariant: String,
        about: String,
        expected: String,
        actual: String,
    },
    /// A node's state at an index of the log.
    State {
        node: String,
        index: u64,
        hash: String,
        /// The discrepancies that a recount found.
        broken: Vec<String>,
    },
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Event {
    /// A submit without a reply or forwarding queue.
    pub fn submit(key: Key) -> Self {
        Self::Submit { key, reply_to: String::new(), forward_to: String::new() }
    }

    /// The end of a handler that submits no children.
    pub fn end(key: Key, fence: u64, settlement: Settlement) -> Self {
        Self::End { key, fence, settlement, children: Vec::new() }
    }

    pub fn key(&self) -> Option<&Key> {
        match self {
            Event::Submit { key, .. }
            | Event::Submitted { key, .. }
            | Event::Cancel { key }
            | Event::Cancelled { key, .. }
            | Event::Called { key, .. }
            | Event::Delivered { key, .. }
            | Event::Begin { key, .. }
            | Event::End { key, .. }
            | Event::Extended { key, .. }
            | Event::Settled { key, .. }
            | Event::Lost { key, .. }
            | Event::Read { key, .. }
            | Event::Explained { key, .. }
            | Event::Watched { key, .. } => Some(key),
            Event::Attached { .. }
            | Event::Detached { .. }
            | Event::EndOfWork { .. }
            | Event::Exited
            | Event::Fault { .. }
            | Event::Watching { .. }
            | Event::WatchedUpTo { .. }
            | Event::Used { .. }
            | Event::Purge { .. }
            | Event::Purged { .. }
            | Event::Listed { .. }
            | Event::Publish { .. }
            | Event::Published { .. }
            | Event::Listening { .. }
            | Event::Heard { .. }
            | Event::Kept { .. }
            | Event::Apply { .. }
            | Event::Applied { .. }
            | Event::Declared { .. }
            | Event::Set { .. }
            | Event::WasSet { .. }
            | Event::Got { .. }
            | Event::AttributeWatched { .. }
            | Event::Alert { .. }
            | Event::Alerted { .. }
            | Event::Crossed { .. }
            | Event::Changed(_)
            | Event::Configured(_)
            | Event::BatchStarted { .. }
            | Event::Compared { .. }
            | Event::Up
            | Event::Down { .. }
            | Event::State { .. } => None,
        }
    }
}
