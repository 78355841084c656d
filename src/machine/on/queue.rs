//! Queues: create, update, pause, seal. (`DeleteQueue` is a sweep.)

use std::sync::Arc;

use wharf_base::types::{QueueName, Ticks, limits};

use crate::command::{CreateQueue, PauseQueue, SealQueue, UpdateQueue};
use crate::on::expect;
use crate::settings::Settings;
use crate::state::{Queue, QueueNo};
use crate::tombstones::Tombstones;
use crate::{Machine, Reject, Reply, Result};

impl Machine {
    pub(crate) fn on_create_queue(&mut self, op: &CreateQueue) -> Result<Reply> {
        let name = QueueName::parse(&op.name)
            .map_err(|error| Reject::BadField { field: "name".to_owned(), problem: error.to_string() })?;
        let wanted = op.settings.clone().unwrap_or_default();
        let settings = Settings::default().merged(&wanted)?;
        if let Some(number) = self.index.queue_by_name.get(&name).copied() {
            let queue = self.state.queues.at(number);
            if queue.deleting {
                return Err(Reject::SweepUnderWay { queue: name.to_string() });
            }
            if queue.settings != settings {
                return Err(Reject::QueueExists { queue: name.to_string() });
            }
            self.touch(number);
            return Ok(self.reply_queue(number));
        }
        self.check_queue_count(0)?;
        self.check_dead_letter(&name, &settings)?;
        let number = self.make_queue(name, settings);
        Ok(self.reply_queue(number))
    }

    pub(crate) fn check_queue_count(&self, planned: u64) -> Result<()> {
        let limit = u64::from(self.state.cluster.max_queues);
        if u64::from(self.state.queues.len()) + planned >= limit {
            Err(Reject::TooManyQueues { limit })
        } else {
            Ok(())
        }
    }

    pub(crate) fn make_queue(&mut self, name: QueueName, settings: Settings) -> QueueNo {
        let revision = self.state.bump();
        let target = settings.dead_letter_queue.clone();
        self.index.schemas += u64::from(settings.has_schema());
        let number = self.state.queues.insert(Queue {
            name: name.clone(),
            settings,
            paused: false,
            sealed: false,
            deleting: false,
            revision,
            submitted: 0,
            completed: 0,
            cancelled: 0,
            expired: 0,
            lease_ends: [0; 7],
            grants: 0,
            idle_since: self.state.ticks,
            tombstones: Tombstones::new(),
            old_tombstones: 0,
            old_until: Ticks(0),
            buckets: Default::default(),
        });
        self.index.queue_by_name.insert(name.clone(), number);
        *self.index.line_mut(number) = Default::default();
        self.index.line_mut(number).follow_limits(self.state.queues.at(number));
        self.index.arm_queue(&self.state, number);
        self.rewatch(&name);
        self.refer(&target, true);
        number
    }

    /// A queue that is made as it is named. One whose name nobody chose goes by itself, as the one before it did.
    pub(crate) fn make_named_queue(&mut self, name: QueueName) -> QueueNo {
        let expire_after_idle_ms = if name.is_private() { limits::PRIVATE_QUEUE_IDLE_MS } else { 0 };
        self.make_queue(name, Settings { expire_after_idle_ms, ..Settings::default() })
    }

    /// The time that the queue may be without a worker begins anew.
    pub(crate) fn touch(&mut self, number: QueueNo) {
        self.state.queues.at_mut(number).idle_since = self.state.ticks;
        self.index.arm_queue(&self.state, number);
    }

    /// Counts who refers to a queue, and keeps it from being deleted.
    pub(crate) fn refer(&mut self, target: &str, more: bool) {
        let target = QueueName::parse(target).ok().and_then(|name| self.index.queue_by_name.get(&name).copied());
        if let Some(target) = target {
            let referred = &mut self.index.line_mut(target).referred;
            *referred = if more { *referred + 1 } else { *referred - 1 };
        }
    }

    /// The dead-letter queue must be there, and following them must come to an end.
    fn check_dead_letter(&self, name: &QueueName, settings: &Settings) -> Result<()> {
        let mut next = settings.dead_letter_queue.clone();
        let mut steps = 0;
        while !next.is_empty() {
            let target = QueueName::parse(&next).map_err(|_| Reject::QueueNotFound { queue: next.clone() })?;
            steps += 1;
            if target == *name || steps > self.state.queues.len() {
                return Err(Reject::DeadLetterCycle { queue: next });
            }
            let number = self.queue_no(&next)?;
            next = self.state.queues.at(number).settings.dead_letter_queue.clone();
        }
        Ok(())
    }

    pub(crate) fn on_update_queue(&mut self, op: &UpdateQueue) -> Result<Reply> {
        let number = self.queue_no(&op.name)?;
        self.check_queue_revision(number, op.if_revision)?;
        let queue = self.state.queues.at(number);
        let settings = queue.settings.merged(&op.settings.clone().unwrap_or_default())?;
        self.check_dead_letter(&queue.name, &settings)?;
        self.set_settings(number, settings);
        Ok(self.reply_queue(number))
    }

    /// From now on these, which were checked, hold.
    pub(crate) fn set_settings(&mut self, number: QueueNo, settings: Settings) {
        let after = settings.dead_letter_queue.clone();
        let has_schema = settings.has_schema();
        let revision = self.state.bump();
        let queue = self.state.queues.at_mut(number);
        let before = std::mem::replace(&mut queue.settings, settings);
        queue.revision = revision;
        let window = queue.settings.dedup_window_ms;
        if window < before.dedup_window_ms {
            // Or one that lasts long would keep all that come after it.
            queue.old_tombstones = queue.tombstones.len();
            queue.old_until = self.state.ticks.plus(window);
        }
        self.index.schemas -= u64::from(before.has_schema());
        self.index.schemas += u64::from(has_schema);
        self.follow_settings(number, &before);
        self.touch(number);
        self.refer(&before.dead_letter_queue, false);
        self.refer(&after, true);
        self.trim(number);
        self.offer(number);
    }

    pub(crate) fn on_pause_queue(&mut self, op: &PauseQueue) -> Result<Reply> {
        let number = self.queue_no(&op.name)?;
        self.check_queue_revision(number, op.if_revision)?;
        if self.state.queues.at(number).paused != op.paused {
            let revision = self.state.bump();
            let queue = self.state.queues.at_mut(number);
            queue.paused = op.paused;
            queue.revision = revision;
            self.offer(number);
        }
        Ok(self.reply_queue(number))
    }

    pub(crate) fn on_seal_queue(&mut self, op: &SealQueue) -> Result<Reply> {
        let number = self.queue_no(&op.name)?;
        self.check_queue_revision(number, op.if_revision)?;
        if self.state.queues.at(number).sealed != op.sealed {
            let revision = self.state.bump();
            let queue = self.state.queues.at_mut(number);
            queue.sealed = op.sealed;
            queue.revision = revision;
            self.now.emptied.push(number);
        }
        Ok(self.reply_queue(number))
    }

    /// Something may be granted here now.
    fn offer(&mut self, number: QueueNo) {
        if self.index.line(number).ready > 0 {
            self.index.candidates.insert(number);
        }
    }

    fn check_queue_revision(&self, number: QueueNo, expected: Option<u64>) -> Result<()> {
        expect(self.state.queues.at(number).revision, expected)
    }

    fn reply_queue(&self, number: QueueNo) -> Reply {
        Reply::Queue(Arc::new(self.queue_view(number)))
    }
}
