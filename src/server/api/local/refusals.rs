//! Remembers which leases had a completion, step or checkpoint refused for lack of capacity, for `ExplainPackage`.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use wharf_base::proto::v1;
use wharf_machine::Reject;

use crate::api::errors::Refusal;
use crate::raft::handle::ProposeError;

const MAX_REFUSALS: usize = 4_096;
/// A worker retries well within this time.
const REFUSAL_KEPT: Duration = Duration::from_secs(60);

/// The latest refusal for lack of capacity of each lease, by fence.
#[derive(Default)]
pub struct Refusals(Mutex<BTreeMap<u64, (Instant, &'static str, &'static str)>>);

impl Refusals {
    /// Ignores other refusals.
    pub fn note(&self, fence: u64, refusal: &Refusal) {
        let (cause, remedy) = match refusal {
            Refusal::Propose(ProposeError::DiskFull) => (
                "DISK_FULL: the disks are nearly full, and its result or children do not fit",
                "drain or purge other packages, or add disk space; see: wharf cluster status",
            ),
            Refusal::Reject(Reject::MemoryBudget { .. }) => (
                "MEMORY_BUDGET: it does not fit in the memory budget",
                "drain or purge other packages, or raise the memory budget; see: wharf doctor",
            ),
            Refusal::Reject(Reject::DedupBudget { .. }) => (
                "DEDUP_BUDGET: the cluster remembers too many ids to add its children",
                "shorten the queues' `dedup_window`, or raise the cluster's `dedup_budget`",
            ),
            Refusal::Reject(Reject::QuotaExceeded { .. }) => (
                "QUOTA_EXCEEDED: its children, reply or checkpoint would go to queues that are far above their quota",
                "drain or purge those queues, or have the quota raised; see: wharf quota list",
            ),
            _ => return,
        };
        let mut all = self.0.lock();
        if all.len() >= MAX_REFUSALS && !all.contains_key(&fence) {
            all.pop_first();
        }
        all.insert(fence, (Instant::now(), cause, remedy));
    }

    pub fn explain(&self, fence: u64) -> Option<v1::Reason> {
        let (_, cause, remedy) = self.0.lock().get(&fence).copied().filter(|(at, ..)| at.elapsed() < REFUSAL_KEPT)?;
        let why = format!("the worker's completion, step or checkpoint was refused with {cause}");
        Some(v1::Reason { code: v1::reason::Code::InHand.into(), why, remedy: remedy.to_owned() })
    }
}
