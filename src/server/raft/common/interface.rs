//! The types that callers of the Raft handle and the tasks behind it exchange: proposals, leadership and effects.

use std::sync::Arc;

use tokio::sync::oneshot;
use wharf_base::types::{NodeId, Revision};
use wharf_machine::{Effect, Outcome};

use super::types::Member;

/// Why a proposal has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Definitely not applied, because this node is not the leader. `leader` is the current one, if known. A leader also returns
    /// this once no quorum has responded for `election_max`, although it may remain the leader.
    #[error("not the leader")]
    NotLeader { leader: Option<Leader> },
    /// The command may or may not have been applied. Retrying with the same id is safe.
    #[error("outcome unknown: {why}")]
    Unknown { why: &'static str },
    /// Definitely not applied, because too many commands are queued.
    #[error("overloaded")]
    Overloaded,
    /// Definitely not applied, because every quorum includes a full disk.
    #[error("disk full")]
    DiskFull,
    /// Definitely not applied, because the command does not fit in a batch.
    #[error("command of {len} bytes exceeds the batch size limit")]
    TooLarge { len: usize },
    #[error("shutting down")]
    ShuttingDown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: NodeId,
    pub term: u64,
    pub member: Member,
}

/// This node's view of leadership. Components that run only on the leader watch it to start and stop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The term, if this node is serving as the leader: its read barrier has passed and its `LeaderStarted` is applied.
    pub leading: Option<u64>,
    /// How many times this node has started serving as the leader. That can happen more than once in a term: a leader that loses
    /// its quorum stops serving, and its sessions are detached when it starts again.
    pub terms_of_office: u64,
    pub leader: Option<Leader>,
}

impl Standing {
    /// Identifies the current period of leadership, if this node leads. Leader-only state does not carry over to the next.
    pub fn office(&self) -> Option<u64> {
        self.leading.map(|_| self.terms_of_office)
    }
}

/// The effects of one applied batch, on the leader.
#[derive(Debug)]
pub struct EffectBatch {
    pub index: u64,
    pub term: u64,
    /// The state's revision after the batch.
    pub revision: Revision,
    pub effects: Vec<Effect>,
}

#[derive(Debug)]
pub enum Feed {
    Batch(EffectBatch),
    /// Effects were dropped because the receiver lagged, or a snapshot replaced the state. The receiver must reread the state.
    Gap,
}

/// Where a command's result goes. The hot path uses `Sink`, which needs no allocation per command.
pub enum Responder {
    Oneshot(oneshot::Sender<Result<Outcome, ProposeError>>),
    /// The sink is called once with this token, from the proposer's task. It must not block.
    Sink(Arc<dyn Sink>, u64),
    None,
}

pub trait Sink: Send + Sync {
    fn answer(&self, token: u64, result: Result<Outcome, ProposeError>);
}

/// A command's priority. `Settle` is for completions and everything else but submits, and goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    Settle,
    Submit,
}

/// The hash of the state at a log index, and the invariants that the state violates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintResult {
    pub index: u64,
    pub hash: String,
    pub violations: Vec<String>,
}
