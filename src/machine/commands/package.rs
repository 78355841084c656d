//! `Cancel`, `Retry` and `ResolveDead`, which act on individual packages.

use std::collections::BTreeSet;
use std::sync::Arc;

use wharf_base::types::{Cause, State as Phase, limits};

use crate::commands::expect;
use crate::machine::Machine;
use crate::model::command::{Cancel, Reply, ResolveDead, Retry};
use crate::model::reject::{Reject, Result};
use crate::model::view::{FailureView, PackageView};
use crate::model::{Slot, truncate, version};

impl Machine {
    pub(crate) fn on_cancel(&mut self, op: &Cancel) -> Result<Reply> {
        let slot = self.package_slot(&op.queue, &op.id)?;
        self.check_revision(slot, op.if_revision)?;
        let package = self.state.packages.at(slot);
        let before = self.package_view(slot);
        match package.phase {
            Phase::Cancelled => {}
            phase if phase.is_finished() => return Err(Reject::AlreadyFinished { state: phase }),
            Phase::Leased => {
                let lease = self.lease_ref(slot);
                let session = self.detach_lease(slot);
                self.revoke(session, vec![lease], "the package was cancelled");
                self.note_reason(slot, &op.reason);
                self.finish(slot, Phase::Cancelled);
                self.after_release(session);
            }
            _ => {
                self.note_reason(slot, &op.reason);
                self.finish(slot, Phase::Cancelled);
            }
        }
        Ok(self.reply_package(slot, before))
    }

    pub(crate) fn on_retry(&mut self, op: &Retry) -> Result<Reply> {
        let slot = self.package_slot(&op.queue, &op.id)?;
        self.check_revision(slot, op.if_revision)?;
        let package = self.state.packages.at(slot);
        if package.phase != Phase::Dead || package.moved() {
            return Err(Reject::NotDead { state: package.phase });
        }

        let before = self.package_view(slot);
        self.retry(slot)?;
        Ok(self.reply_package(slot, before))
    }

    pub(crate) fn on_resolve_dead(&mut self, op: &ResolveDead) -> Result<Reply> {
        let queue = self.queue_no(&op.queue)?;
        let (mut count, mut stopped_groups) = (0, BTreeSet::new());
        let mut seqs: Vec<_> = op.seqs.iter().take(limits::MAX_CHANGES_A_COMMAND).collect();
        if self.state.has(version::LIFE_CYCLE) {
            seqs.sort_unstable();
        }
        for seq in seqs {
            let Some(slot) = self.index.of_queue(queue).by_seq.get(*seq) else { continue };
            let package = self.state.packages.at(slot);
            if !package.is_dead() || package.revision.0 > op.max_revision {
                continue;
            }
            if op.purge {
                self.end_and_remove(slot, true);
            }
            count += u64::from(op.purge || self.redrive_one(slot, None, &mut stopped_groups));
        }
        self.index.arm_queue(&self.state, queue);
        Ok(Reply::Count(count))
    }

    fn note_reason(&mut self, slot: Slot, reason: &str) {
        if reason.is_empty() {
            return;
        }
        let failure = FailureView {
            cause: Cause::Released,
            message: truncate(reason, limits::MAX_MESSAGE_BYTES).into(),
            code: "CANCELLED".into(),
            time: self.state.wall,
            worker: "".into(),
        };
        self.note_failure(slot, failure);
    }

    /// Replies with the package's current view. Falls back on `before` if retention has already removed it.
    fn reply_package(&self, slot: Slot, before: PackageView) -> Reply {
        let still_there =
            self.state.packages.get(slot).is_some_and(|package| package.create_revision == before.create_revision);
        let view = match still_there {
            true => self.package_view(slot),
            false => PackageView { state: Phase::Cancelled, session: None, lease_expire: None, due: None, ..before },
        };
        Reply::Package(Arc::new(view))
    }

    fn package_slot(&self, queue: &str, id: &str) -> Result<Slot> {
        let number = self.queue_no(queue)?;
        let named = id.into();
        if let Some(slot) = self.find(number, &named) {
            return Ok(slot);
        }
        Err(match self.find_tombstone(number, &named) {
            Some(tombstone) => Reject::AlreadyFinished { state: tombstone.phase },
            None => Reject::PackageNotFound { queue: queue.to_owned(), id: id.to_owned() },
        })
    }

    fn check_revision(&self, slot: Slot, expected: Option<u64>) -> Result<()> {
        expect(self.state.packages.at(slot).revision, expected)
    }
}
