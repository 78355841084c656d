//! Lists dead packages and dead letters, and redrives or purges chosen ones.

use std::sync::Arc;

use wharf_base::types::{PackageId, QueueName, Revision, State as Phase, Wall, limits};

use super::command::ResolveDead;
use super::state::Package;
use super::{Machine, Reply, Result, letters};

/// A DEAD package that stays in its queue, or a dead letter that waits.
#[derive(Clone, Debug)]
pub struct Dead {
    /// Its position in submission order.
    pub seq: u64,
    pub id: PackageId,
    pub revision: Revision,
    /// When it died.
    pub time: Wall,
    /// The message of its last failure, or else the cause.
    pub error: Arc<str>,
    /// The queue from which a dead letter came.
    pub origin: Option<QueueName>,
}

impl Package {
    /// Whether a redrive applies to it.
    pub(super) fn is_dead(&self) -> bool {
        match self.phase {
            Phase::Dead => !self.moved(),
            Phase::Ready | Phase::Scheduled => letters::buried_in(&self.body).is_some(),
            _ => false,
        }
    }

    fn as_dead(&self) -> Dead {
        let failure = self.carried().and_then(|carried| carried.failure.as_deref());
        let label = |key| letters::label(&self.body, key).filter(|text| !text.is_empty());
        let (time, error) = match failure.filter(|_| self.phase == Phase::Dead) {
            Some(failure) if failure.message.is_empty() => (failure.time, failure.cause.as_str().into()),
            Some(failure) => (failure.time, failure.message.clone()),
            None => (self.body.create(), label(letters::ERROR).or(label(letters::CAUSE)).unwrap_or_default().into()),
        };
        let origin = letters::buried_in(&self.body);
        Dead { seq: self.seq, id: self.body.id().clone(), revision: self.revision, time, error, origin }
    }
}

impl Machine {
    /// Examines at most `looks` packages from the position `from` on. Returns the dead ones and the next position, if any.
    /// Without `letters`, it examines only DEAD packages.
    pub fn dead(&self, queue: &str, letters: bool, from: u64, looks: usize) -> Result<(Vec<Dead>, Option<u64>)> {
        let line = self.index.line(self.queue_no(queue)?);
        let mut rest = if letters { &line.roll } else { &line.dead }.from(from);
        let packages = rest.by_ref().take(looks).map(|(_, slot)| self.state.packages.at(slot));
        let found = packages.filter(|package| package.is_dead()).map(Package::as_dead).collect();
        Ok((found, rest.next().map(|(seq, _)| seq)))
    }

    pub(super) fn on_resolve_dead(&mut self, op: &ResolveDead) -> Result<Reply> {
        let queue = self.queue_no(&op.queue)?;
        let mut count = 0;
        for seq in op.seqs.iter().take(limits::MAX_CHANGES_A_COMMAND) {
            let Some(slot) = self.index.line(queue).roll.get(*seq) else { continue };
            let package = self.state.packages.at(slot);
            if !package.is_dead() || package.revision.0 > op.max_revision {
                continue;
            }
            if op.purge {
                self.end_and_remove(slot, true);
            }
            count += u64::from(op.purge || self.redrive_one(slot, None));
        }
        self.index.arm_queue(&self.state, queue);
        Ok(Reply::Count(count))
    }
}
