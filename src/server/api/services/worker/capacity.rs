//! Decides whether completions, steps and continuations may use the reserve of a nearly full disk.

use prost::Message;
use wharf_base::types::State;
use wharf_base::types::permission::Action;
use wharf_machine::command::{Completion, NewPackage, Publish};

use crate::api::request::{Check, Core};
use crate::raft::handle::Lane;

/// The approximate size of a package on disk, without its payload.
const PACKAGE_BYTES: u64 = 64;
/// A result up to this size is always accepted. It takes about as much log as its completion.
const TINY_RESULT_BYTES: usize = 256;
/// A forwarded result up to this size may use the reserve although it frees less, so that replies keep flowing.
const SMALL_RESULT_BYTES: usize = 4 << 10;

/// Whether the packages that a completion creates fit on the disks. On full disks, they must take no more than it frees.
pub fn fits(core: &Core, completion: &Completion) -> bool {
    let Completion { queue, id, fence, result, children, .. } = completion;
    if (children.is_empty() && result.len() <= TINY_RESULT_BYTES) || !core.raft.is_disk_full() {
        return true;
    }
    let package = core.raft.view(|machine| machine.package(queue, id)).ok();
    // A repeat or a stale fence creates nothing, and gets its result from the state machine.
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

/// The lane for new packages. The submit lane is closed while the disks are full, but a running job cannot finish
/// without its continuations, so they may use the reserve. Packages with keys or dependencies must not overtake earlier
/// submits.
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
