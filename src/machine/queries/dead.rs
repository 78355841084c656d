//! Lists DEAD packages and dead letters.

use std::sync::Arc;

use wharf_base::types::{PackageId, QueueName, Revision, State as Phase, Wall};

use crate::machine::Machine;
use crate::model::labels::{CAUSE, ERROR, dead_letter_origin, label};
use crate::model::package::Package;
use crate::model::reject::Result;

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
    fn as_dead(&self) -> Dead {
        let failure = self.carried().and_then(|carried| carried.failure.as_deref());
        let label = |key| label(&self.body, key).filter(|text| !text.is_empty());
        let (time, error) = match failure.filter(|_| self.phase == Phase::Dead) {
            Some(failure) if failure.message.is_empty() => (failure.time, failure.cause.as_str().into()),
            Some(failure) => (failure.time, failure.message.clone()),
            None => (self.body.create(), label(ERROR).or(label(CAUSE)).unwrap_or_default().into()),
        };
        let origin = dead_letter_origin(self);
        Dead { seq: self.seq, id: self.body.id().clone(), revision: self.revision, time, error, origin }
    }
}

impl Machine {
    /// Examines at most `max_scanned` packages starting at `from`. Returns the dead ones and the next position, if
    /// any. Without `dead_letters`, it examines only DEAD packages.
    pub fn dead(
        &self,
        queue: &str,
        dead_letters: bool,
        from: u64,
        max_scanned: usize,
    ) -> Result<(Vec<Dead>, Option<u64>)> {
        let queue_index = self.index.of_queue(self.queue_no(queue)?);
        let mut rest = if dead_letters { &queue_index.by_seq } else { &queue_index.dead }.from(from);
        let packages = rest.by_ref().take(max_scanned).map(|(_, slot)| self.state.packages.at(slot));
        let found = packages.filter(|package| package.is_dead()).map(Package::as_dead).collect();
        Ok((found, rest.next().map(|(seq, _)| seq)))
    }
}
