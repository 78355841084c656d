//! The pauses that this worker's handlers have asked for.
//!
//! The cluster does not take back prefetched packages. The worker therefore starts nothing until it has the revision of a
//! pause, and then releases the unstarted packages that the pause covers.

use std::collections::BTreeMap;

use wharf_base::proto::v1::Delivery;

/// A queue and a group. The empty group stands for the whole queue.
pub(super) type Scope = (String, String);

#[derive(Default)]
pub(super) struct Pauses {
    /// By the fence of the request.
    pending: BTreeMap<u64, Scope>,
    revisions: BTreeMap<Scope, u64>,
}

impl Pauses {
    pub fn request(&mut self, fence: u64, scope: Scope) {
        self.pending.insert(fence, scope);
    }

    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns false if this lease has asked for no pause. The revision of a refused pause is 0.
    pub fn answered(&mut self, fence: u64, revision: u64) -> bool {
        let Some(scope) = self.pending.remove(&fence) else { return false };
        let known = self.revisions.entry(scope).or_default();
        *known = revision.max(*known);
        true
    }

    /// Forgets the pauses that cover no lease from this fence on. Returns true if any remain.
    pub fn advance(&mut self, oldest_fence: u64) -> bool {
        self.revisions.retain(|_, revision| *revision > oldest_fence);
        !self.revisions.is_empty()
    }

    pub fn covers(&self, delivery: &Delivery) -> bool {
        let Some(package) = delivery.package.as_ref().filter(|_| !self.revisions.is_empty()) else { return false };
        [package.group_key.clone(), String::new()].into_iter().any(|group| {
            self.revisions.get(&(package.queue.clone(), group)).is_some_and(|revision| delivery.fence < *revision)
        })
    }
}
