//! What a line of a history may tell.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::scheduling::{FlowSettings, Transition};

/// A package, by name.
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

/// What a client was told about a submit.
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

/// How a worker meant to end a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Settlement {
    Done,
    Fail,
    Release,
}

/// What the cluster said to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Accepted,
    Refused,
    Unknown,
}

/// What the test did to a worker or a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    Killed,
    Frozen,
    /// Its link does not carry bytes in at least one direction.
    CutOff,
    /// Asked to drain, by either side.
    Drained,
    /// The end of `Frozen` or `CutOff`; a start again after `Killed`.
    Healed,
}

/// What an alert tells of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Incident {
    #[default]
    PackageDied,
    WorkerLost,
    SubmitRefused,
}

/// That an alert told that a threshold was crossed. Its default: what it told then is not there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Crossing {
    /// Or that this is over.
    pub raised: bool,
    /// So many packages were READY, it says. None: it tells how long they wait.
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
        /// The queue that is to be told of its end.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reply_to: String,
        /// The queue that is to get its result.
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
    /// A call has ended: it was answered with the end of the package that it submitted.
    Called {
        #[serde(flatten)]
        key: Key,
        /// None: its caller waits no more, and the package is cancelled.
        state: Option<String>,
        #[serde(default, skip_serializing_if = "is_zero")]
        fence: u64,
        /// As in `Read`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        result: String,
        /// Of the package's end.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
    },
    /// The session has a stream.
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
        /// The earliest time at which it may run out though its worker is heard, as `at_us` has it. 0: never.
        #[serde(default, skip_serializing_if = "is_zero")]
        runs_out_us: u64,
    },
    /// The handler starts.
    Begin {
        #[serde(flatten)]
        key: Key,
        fence: u64,
    },
    /// The handler ended; its settlement is about to be sent.
    End {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        settlement: Settlement,
        /// What its completion submits, in this order.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        children: Vec<Key>,
    },
    /// What a worker was told that asked for more time.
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
    /// The worker was told that a lease is gone.
    Lost {
        #[serde(flatten)]
        key: Key,
        fence: u64,
        why: String,
    },
    EndOfWork {
        queue: String,
    },
    /// The worker ended in good order.
    Exited,
    /// The test did this to the worker or node named `target`.
    Fault {
        target: String,
        fault: Fault,
    },
    /// The answer of a linearizable read. `state` None: not found.
    Read {
        #[serde(flatten)]
        key: Key,
        state: Option<String>,
        attempts: u32,
        fence: u64,
        /// Who completed it, by the result: `worker#fence`.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        result: String,
        /// When it was asked, as `at_us` has it: it may have been answered any time from then on. 0: not known.
        #[serde(default)]
        asked_us: u64,
        /// Of the package's latest change. 0: not known.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        /// Of the state that it was read from. 0: not known.
        #[serde(default, skip_serializing_if = "is_zero")]
        as_of: u64,
        /// The test's last read of it, when everything has ended.
        last: bool,
    },
    /// The answer to the question why a package is not being worked on.
    Explained {
        #[serde(flatten)]
        key: Key,
        state: String,
        /// The codes of its reasons, the hardest first.
        reasons: Vec<String>,
        /// Of the state that it was read from.
        revision: u64,
    },
    /// A watch, whose name is `who`, told of a change.
    Watched {
        #[serde(flatten)]
        key: Key,
        revision: u64,
        /// The state before. Empty: it is new.
        from: String,
        state: String,
        fence: u64,
        priority: u32,
        /// Who has its lease, or had the last one when it ended.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        worker: String,
    },
    /// A watch begins. `revision` is the first that it is to tell of; 0: the next one to come.
    Watching {
        revision: u64,
    },
    /// A watch has told all up to this revision.
    WatchedUpTo {
        revision: u64,
    },
    /// A private queue was made, or asked for work.
    Used {
        queue: String,
        /// It goes after so long without a worker.
        idle_ms: u64,
        /// As in `Read`.
        asked_us: u64,
        /// False: it is gone.
        there: bool,
    },
    /// Packages are about to be purged from a queue that nobody else uses.
    Purge {
        queue: String,
        /// Those in these states. Empty: in any.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        states: Vec<String>,
    },
    Purged {
        queue: String,
        verdict: Verdict,
        /// How many it took.
        #[serde(default, skip_serializing_if = "is_zero")]
        count: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// All that is in such a queue, by a linearizable list: each package with its state.
    Listed {
        queue: String,
        packages: BTreeMap<String, String>,
    },
    /// A package is about to be published.
    Publish {
        subject: String,
        id: String,
        /// Where it is to go, by name or by routes.
        queues: Vec<String>,
        /// The rule at the door of one of them that it breaks. Empty: none.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        breaks: String,
    },
    Published {
        id: String,
        verdict: Verdict,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// A listener, whose name is `who`, hears all that is published after this revision.
    Listening {
        revision: u64,
    },
    Heard {
        id: String,
        /// Of the publish.
        revision: u64,
    },
    /// A persister has ended, and nothing was left for it in its queue: so many lines its files have of each package.
    Kept {
        queue: String,
        lines: BTreeMap<String, u64>,
    },
    /// A topology is about to be applied, and what is declared in no other.
    Apply {
        id: String,
        parts: BTreeSet<String>,
    },
    Applied {
        id: String,
        verdict: Verdict,
        /// From when on it was there. 0: nobody knows.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// The answer of a linearizable read of what is declared: each part, with the topology that it is of.
    Declared {
        parts: BTreeMap<String, String>,
        /// Of the state that it was read from.
        revision: u64,
        /// As in `Read`.
        asked_us: u64,
    },
    /// An attribute is about to be set; without a value, to be deleted.
    Set {
        name: String,
        value: Option<String>,
        /// Only if it is at this revision; 0: only if it is not there.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        if_revision: Option<u64>,
    },
    WasSet {
        name: String,
        verdict: Verdict,
        /// The attribute's, from then on. 0: it is deleted, or nobody knows.
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
    },
    /// The answer of a linearizable read of an attribute. `value` None: not found.
    Got {
        name: String,
        value: Option<String>,
        #[serde(default, skip_serializing_if = "is_zero")]
        revision: u64,
        /// As in `Read`.
        asked_us: u64,
    },
    /// A watch of attributes, whose name is `who`, told of a change. `value` None: it was deleted.
    Told {
        name: String,
        value: Option<String>,
        revision: u64,
    },
    /// An alert is about to be made.
    Alert {
        name: String,
    },
    /// Everything has ended, and the alert has nothing left to tell of what happened in its queue.
    Alerted {
        name: String,
        #[serde(default)]
        of: Incident,
        /// Empty: in any.
        queue: String,
        /// From then on it was there, as `at_us` has it. 0: not known.
        #[serde(default, skip_serializing_if = "is_zero")]
        from_us: u64,
        /// The revision at which the alert was made.
        since: u64,
        /// That of the last firing.
        as_of: u64,
        /// How many of them each firing told, in order; 0: it is not there.
        counts: Vec<u64>,
    },
    /// The same of an alert that tells how its queue stands.
    Crossed {
        name: String,
        queue: String,
        /// In order.
        told: Vec<Crossing>,
    },
    /// A component that a monitor is to start again whenever it fails begins; its name is `who`.
    Up,
    /// It ends by itself, with this exit code.
    Down {
        code: u32,
    },
    /// A watch, whose name is `who`, reported a change in a queue of the scheduling workload.
    Changed(Box<Transition>),
    /// The settings of such a queue were read.
    Configured(FlowSettings),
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
        /// What a recount found wrong.
        broken: Vec<String>,
    },
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Event {
    /// A submit whose end nobody asks for.
    pub fn submit(key: Key) -> Self {
        Self::Submit { key, reply_to: String::new(), forward_to: String::new() }
    }

    /// The end of a handler that submits nothing.
    pub fn end(key: Key, fence: u64, settlement: Settlement) -> Self {
        Self::End { key, fence, settlement, children: Vec::new() }
    }

    /// The package that it is about.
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
            | Event::Told { .. }
            | Event::Alert { .. }
            | Event::Alerted { .. }
            | Event::Crossed { .. }
            | Event::Changed(_)
            | Event::Configured(_)
            | Event::Compared { .. }
            | Event::Up
            | Event::Down { .. }
            | Event::State { .. } => None,
        }
    }
}
