//! Decides whether completions, steps and continuations may use the reserve of a nearly full disk.
//!
//! The rules are those of quotas (`docs/adr/0038`). What is small, or frees as much as it adds, proceeds. Anything else is parked at
//! the disks' ceiling. Free space is only sampled, so a burst is also paced, with retryable refusals until the next sample.

use prost::Message;
use wharf_base::proto::internal::park::Item;
use wharf_base::types::State;
use wharf_base::types::permission::Action;
use wharf_machine::Reply;
use wharf_machine::command::{Completion, Lease, NewPackage, Op, Park, Publish};

use crate::api::errors::Refusal;
use crate::api::request::{Call, Check, Core};
use crate::raft::handle::Lane;

/// The approximate size of a package on disk, without its payload.
const PACKAGE_BYTES: u64 = 64;
/// A result up to this size is always accepted. It takes about as much log as its completion.
const TINY_RESULT_BYTES: usize = 256;
/// A forwarded result up to this size may use the reserve although it frees less, so that replies keep flowing.
const SMALL_RESULT_BYTES: usize = 4 << 10;

pub enum Fit {
    Yes,
    /// The request gets `DISK_FULL`, and may be sent again.
    NotNow,
    Park(Item),
}

impl From<bool> for Fit {
    fn from(fits: bool) -> Self {
        if fits { Self::Yes } else { Self::NotNow }
    }
}

/// Whether the result and the packages that a completion creates fit on the disks.
pub fn fit(core: &Core, completion: &Completion) -> Fit {
    let Completion { queue, id, fence, result, children, .. } = completion;
    if (children.is_empty() && result.len() <= TINY_RESULT_BYTES) || !core.raft.is_disk_full() {
        return Fit::Yes;
    }
    let package = core.raft.view(|machine| machine.package(queue, id)).ok();
    // A repeat or a stale fence creates nothing, and gets its result from the state machine.
    let leased = package.filter(|package| package.state == State::Leased && package.fence.0 == *fence);
    let Some(body) = leased.and_then(|package| package.body) else { return Fit::Yes };
    let results = usize::from(body.reply_to().is_some()) + usize::from(body.forward_to().is_some());
    let payloads = children.iter().map(|child| child.payload.len()).chain(std::iter::repeat_n(result.len(), results));
    let adds: u64 = payloads.map(|len| len as u64 + PACKAGE_BYTES).sum();
    let frees = (body.payload_len() / body.payload_owners()) as u64 + PACKAGE_BYTES;
    let is_reply = children.is_empty() && result.len() <= SMALL_RESULT_BYTES;
    let lease = Lease { queue: queue.clone(), id: id.clone(), fence: *fence };
    let admit = || core.raft.admits_completion(adds, result.len() as u64, frees);
    match adds > frees {
        false => admit().into(),
        true if is_reply => in_reserve(core, &lease, adds, admit()),
        true => fit_growth(core, &lease, adds),
    }
}

fn fit_growth(core: &Core, lease: &Lease, bytes: u64) -> Fit {
    let (own, reserved) = core
        .raft
        .view(|machine| (machine.reserved_disk_bytes_of(&lease.queue, &lease.id), machine.reserved_disk_bytes()));
    if bytes <= own {
        in_reserve(core, lease, bytes, core.raft.admits_completion(bytes, 0, 0))
    } else if reserved - own >= core.raft.disk_headroom() {
        Fit::Park(Item { lease: Some(lease.clone()), disk_bytes: bytes })
    } else {
        core.raft.admits_growth(bytes).into()
    }
}

/// Like [`fits_step`], for a request with a lease.
pub fn fit_step(core: &Core, lease: &Lease, bytes: usize) -> Fit {
    match bytes > SMALL_RESULT_BYTES && core.raft.is_disk_full() {
        true => fit_growth(core, lease, bytes as u64),
        false => in_reserve(core, lease, bytes as u64, fits_step(core, bytes)),
    }
}

/// What may use the whole reserve is only paced until that is used up, and then parked.
fn in_reserve(core: &Core, lease: &Lease, bytes: u64, is_admitted: bool) -> Fit {
    match !is_admitted && !core.raft.has_disk_reserve() {
        true => Fit::Park(Item { lease: Some(lease.clone()), disk_bytes: bytes }),
        false => is_admitted.into(),
    }
}

/// Parks the package of a unary call, and returns the call's error.
pub async fn park(core: &Core, call: &Call, item: Item) -> Refusal {
    let refusal = core.propose(Lane::Settle, Op::Park(Park { speaker: None, items: vec![item] }), call).await;
    match refusal {
        Ok((Reply::Settled(each), _)) => each.into_iter().find_map(Result::err).map(Refusal::from),
        other => other.err(),
    }
    .unwrap_or(Refusal::Internal("unexpected state machine reply to parking"))
}

pub fn is_continuation(new: &NewPackage) -> bool {
    new.authority.is_some_and(|authority| authority.continuation)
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

/// The lane for new packages. The submit lane is closed while the disks are full, but a running job cannot finish
/// without its continuations, so they may use the reserve. Packages with keys or dependencies must not overtake earlier
/// submits.
pub fn lane_for(core: &Core, packages: &[NewPackage]) -> Lane {
    let continues = |new: &NewPackage| new.flow.is_none() && is_continuation(new);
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
