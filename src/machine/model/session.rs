//! A worker's stored session.

use std::sync::Arc;

use wharf_base::types::{Epoch, Fence, Ticks, Wall};

use crate::model::QueueNo;
use crate::model::package::Package;

/// A worker's registration.
#[derive(Clone, Debug, PartialEq)]
pub struct Session {
    pub id: Arc<str>,
    pub worker: Arc<str>,
    /// The principal that opened it. Empty: anonymous.
    pub owner: Arc<str>,
    pub epoch: Epoch,
    /// By number, each once.
    pub queues: Vec<QueueNo>,
    /// By name, each once; empty: all.
    pub kinds: Vec<Arc<str>>,
    pub labels: Vec<(String, String)>,
    pub max_in_flight: u32,
    pub max_in_flight_bytes: u64,
    /// 0: all it holds.
    pub concurrency: u32,
    /// Served by single calls: attached only while one waits for work. What it holds is all in hand and
    /// runs on without a stream.
    pub unary: bool,
    /// The log index of its last Hello.
    pub attached: u64,
    /// Its stream broke at this time.
    pub detached: Option<Ticks>,
    pub draining: bool,
    /// A lease timed out in its hands: nothing until it is heard from.
    pub silent: bool,
    /// Credit that comes back with its next Done, Fail or SetCredit.
    pub withheld: u32,
    /// The grant that served it last.
    pub served: u64,
    /// The highest fence that it says has arrived; without a stream, the highest that it was given.
    pub received: Fence,
    pub open: Wall,
}

impl Session {
    /// It has a live stream, as far as the state knows: not broken, and no new leader since its Hello. `leader_index`: see [`State`].
    pub fn is_attached(&self, leader_index: u64) -> bool {
        self.detached.is_none() && self.attached >= leader_index
    }

    /// How many packages may be in hand at once.
    pub fn max_running(&self) -> usize {
        if self.concurrency == 0 { usize::MAX } else { self.concurrency as usize }
    }

    /// Whether its subscription means this package.
    pub fn takes(&self, package: &Package) -> bool {
        let kind = package.body.kind();
        self.queues.binary_search(&package.queue).is_ok() && (self.kinds.is_empty() || self.kinds.contains(kind))
    }
}
