//! The types that callers of the Raft handle and the tasks behind it exchange: proposals, leadership and effects.

use std::sync::Arc;

use tokio::sync::oneshot;
use wharf_base::types::{NodeId, Revision};
use wharf_machine::{Effect, Outcome};

use super::types::Member;

/// Why a proposal has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Certainly not applied: this node does not lead. `leader`: who does, if known.
    /// Also said by a leader that no quorum has answered for `election_max`, which may yet stay in office.
    #[error("not the leader")]
    NotLeader { leader: Option<Leader> },
    /// May or may not have been applied. Repeating with the same id is safe.
    #[error("outcome unknown: {why}")]
    Unknown { why: &'static str },
    /// Certainly not applied: too much waits already.
    #[error("overloaded")]
    Overloaded,
    /// Certainly not applied: the disk of a node that a quorum needs is full.
    #[error("disk full")]
    DiskFull,
    /// Certainly not applied: larger than a batch may be.
    #[error("command of {len} bytes exceeds the batch size limit")]
    TooLarge { len: usize },
    /// The node stops.
    #[error("shutting down")]
    ShuttingDown,
}

/// Who leads, as this node believes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub term: u64,
    pub member: Member,
}

/// This node's own standing, for whoever must be rebuilt when it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Some(term): this node leads, its barrier and `LeaderStarted` are applied, it serves.
    pub leading: Option<u64>,
    /// How often this node began to serve. One term may see it more than once: a leader that loses
    /// its quorum stops, and its sessions are detached when it begins again.
    pub terms_of_office: u64,
    /// Who leads, as this node believes.
    pub leader: Option<Leader>,
}

impl Standing {
    /// The number of the office that this node holds now; what lives in one does not live in another.
    pub fn office(&self) -> Option<u64> {
        self.leading.map(|_| self.terms_of_office)
    }
}

/// The effects of one applied batch, on a node that leads.
#[derive(Debug)]
pub struct EffectBatch {
    pub index: u64,
    pub term: u64,
    /// The state's revision after the batch.
    pub revision: Revision,
    pub effects: Vec<Effect>,
}

/// What comes out of the effect feed.
#[derive(Debug)]
pub enum Feed {
    Batch(EffectBatch),
    /// Some were dropped (the receiver lagged) or the state was replaced by a snapshot:
    /// rebuild from the state.
    Gap,
}

/// How a command is answered. The hot path uses `Sink`, which allocates nothing a command.
pub enum Responder {
    Oneshot(oneshot::Sender<Result<Outcome, ProposeError>>),
    /// Called once, from the proposer's task: must not block.
    Sink(Arc<dyn Sink>, u64),
    /// Nobody waits.
    None,
}

/// Takes answers of commands; see [`Responder::Sink`].
pub trait Sink: Send + Sync {
    fn answer(&self, token: u64, result: Result<Outcome, ProposeError>);
}

/// Which commands go first when both wait: completions and all else before submits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Settle,
    Submit,
}

/// A state hash at an index and the invariants found broken there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintResult {
    pub index: u64,
    pub hash: String,
    pub violations: Vec<String>,
}
