//! Actions that the leader performs after an apply. Effects are only hints: a consumer that misses some recovers from
//! the state.

use std::sync::Arc;

use wharf_base::types::{Blob, Epoch, Fence, PackageId, QueueName, State};

use crate::model::body::PackageBody;
use crate::model::reject::Reject;
use crate::model::run::Run;
use crate::model::scheduling::{Input, Inputs};

/// Chosen by the client.
pub type SessionId = Arc<str>;

#[derive(Clone, Debug)]
pub enum Effect {
    /// A Hello was accepted: bind the stream `attach` to the session and welcome it. Leases that the worker has not
    /// received follow as `Deliver`, with the same fences.
    SessionOpened { session: SessionId, epoch: Epoch, attach: u64, verdicts: Vec<Verdict>, session_grace_ms: u64 },
    /// Packages granted to the session in this batch, oldest first.
    Deliver { session: SessionId, epoch: Epoch, deliveries: Vec<Delivery> },
    /// Leases that were taken from the session.
    Revoke { session: SessionId, epoch: Epoch, leases: Vec<LeaseRef>, reason: &'static str },
    /// The session has drained or was closed: end its stream.
    SessionClosed { session: SessionId, epoch: Epoch, reason: &'static str },
    /// An operator asked the session to drain.
    SessionDraining { session: SessionId, epoch: Epoch },
    /// A queue that the session subscribes to has ended.
    EndOfWork { session: SessionId, epoch: Epoch, queue: QueueName },
    /// The queue has ended: notify its waiters.
    QueueEnded { queue: QueueName },
    /// A sweep ended after changing this many packages.
    SweepFinished { sweep: u64, changed: u64, spared: u64 },
    /// Compute the state hash at this batch's index, off the apply path.
    Fingerprint,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseRef {
    pub queue: QueueName,
    pub id: PackageId,
    pub fence: Fence,
}

/// A package on its way to a worker.
#[derive(Clone, Debug)]
pub struct Delivery {
    pub body: PackageBody,
    pub fence: Fence,
    pub lease_ms: u64,
    /// 1 for the first.
    pub attempt: u32,
    /// The package is dead after this many attempts.
    pub max_attempts: u32,
    pub priority: u32,
    pub checkpoint: Blob,
    pub inputs: Inputs,
    pub redeliveries: u32,
    pub run: Option<Arc<Run>>,
    /// Its quota or the cluster is above a limit on bytes or memory.
    pub above_limit: bool,
    /// 0 unless it is a continuation that was submitted near a ceiling.
    pub depth: u32,
    pub suspect: bool,
    pub max_result: u32,
    /// Its queue has `history_details`.
    pub capture_log: bool,
}

impl Delivery {
    /// The approximate encoded size.
    #[inline]
    pub fn weight(&self) -> usize {
        const FIELDS: usize = 128;
        let body = &self.body;
        let input = |input: &Input| input.queue.as_str().len() + input.content_type.as_deref().map_or(0, str::len);
        let inputs = (self.inputs.as_ref())
            .map_or(0, |inputs| Input::bytes_of(&self.inputs) + inputs.iter().map(input).sum::<usize>());
        let run = self.run.as_ref().map_or(0, |run| run.id.len() + run.bytes());
        FIELDS + body.bytes() + body.kind().len() + self.checkpoint.len() + inputs + run
    }
}

/// The status of a lease that a reconnecting worker claims to hold.
#[derive(Clone, Debug)]
pub struct Verdict {
    pub queue: String,
    pub id: String,
    pub fence: Fence,
    pub kind: VerdictKind,
    /// The state of the package, if the lease was settled.
    pub state: Option<State>,
}

/// See [`Verdict`].
#[derive(Clone, Debug)]
pub enum VerdictKind {
    Keep,
    Gone,
    /// Already settled, with this result.
    Settled(Result<(), Reject>),
}
