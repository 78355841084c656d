//! Admits completions while the disks are full, and remembers the refused ones for `ExplainPackage`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use wharf_base::proto::v1;
use wharf_base::types::State;
use wharf_base::types::permission::Action;
use wharf_machine::Reject;
use wharf_machine::command::{Completion, NewPackage, Publish};

use crate::api::Core;
use crate::api::errors::Refusal;
use crate::api::request::authorize::Check;
use crate::raft::handle::{Lane, ProposeError};

/// About what a package takes on disk besides its payload.
const PACKAGE_BYTES: u64 = 64;
/// A result up to this size is always accepted. It takes about as much log as its completion.
const TINY_RESULT_BYTES: usize = 256;
/// A forwarded result up to this size may use the reserve although it frees less, so that replies keep flowing.
const SMALL_RESULT_BYTES: usize = 4 << 10;
const MAX_REFUSALS: usize = 4_096;
/// A worker retries well within this time.
const REFUSAL_KEPT: Duration = Duration::from_secs(60);

/// Whether the packages that a completion creates fit on the disks. On full disks, they must take no more than it frees.
pub fn fits(core: &Core, completion: &Completion) -> bool {
    let Completion { queue, id, fence, result, children, .. } = completion;
    if (children.is_empty() && result.len() <= TINY_RESULT_BYTES) || !core.raft.is_disk_full() {
        return true;
    }
    let package = core.raft.view(|machine| machine.package(queue, id)).ok();
    // The state machine answers a repeat or a stale fence, and creates nothing.
    let leased = package.filter(|package| package.state == State::Leased && package.fence.0 == *fence);
    let Some(body) = leased.and_then(|package| package.body) else { return true };
    let results = usize::from(body.reply_to().is_some()) + usize::from(body.forward_to().is_some());
    let payloads = children.iter().map(|child| child.payload.len()).chain(std::iter::repeat_n(result.len(), results));
    let adds: u64 = payloads.map(|len| len as u64 + PACKAGE_BYTES).sum();
    let frees = (body.payload_len() / body.payload_owners()) as u64 + PACKAGE_BYTES;
    let is_reply = children.is_empty() && result.len() <= SMALL_RESULT_BYTES;
    (adds <= frees || is_reply) && core.raft.admits_completion(adds, result.len() as u64, frees)
}

/// Whether the value of a step or a signal, or awaited children, fit on the disks. Jobs need them to finish, so they may use the
/// reserve. Small ones are refused last.
pub fn fits_step(core: &Core, bytes: usize) -> bool {
    match bytes {
        _ if bytes <= TINY_RESULT_BYTES || !core.raft.is_disk_full() => true,
        ..=SMALL_RESULT_BYTES => core.raft.admits_completion(bytes as u64, 0, 0),
        _ => core.raft.admits_growth(bytes as u64),
    }
}

/// The lane for new packages. That of submits is closed while the disks are full, but a running job cannot finish without
/// its continuations, so they may use the reserve. Packages with keys or dependencies must not overtake earlier submits.
pub fn lane_for(core: &Core, packages: &[NewPackage]) -> Lane {
    let continues =
        |new: &NewPackage| new.flow.is_none() && new.authority.is_some_and(|authority| authority.continuation);
    let bytes = || packages.iter().map(|new| new.encoded_len() as u64 + PACKAGE_BYTES).sum();
    let uses_reserve = core.raft.is_disk_full() && packages.iter().all(continues) && core.raft.admits_growth(bytes());
    if uses_reserve { Lane::Settle } else { Lane::Submit }
}

/// Like [`lane_for`]. The caller must be allowed to work on every queue that gets a copy.
pub fn lane_for_publish(Check { core, call }: Check<'_>, publish: &Publish) -> Lane {
    let works_on = |queue: &String| call.grant().allows(Action::Work, queue);
    let may_continue = core.raft.is_disk_full()
        && Check { core, call }.some(Action::Work).is_ok()
        && core.raft.view(|machine| machine.destinations(publish)).unwrap_or_default().iter().all(works_on);
    if may_continue { lane_for(core, publish.package.as_slice()) } else { Lane::Submit }
}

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
