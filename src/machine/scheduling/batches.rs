//! Batches: counters of their packages' outcomes, and a callback in the command that finishes the last one.

use std::borrow::Cow;
use std::ops::Bound;
use std::sync::Arc;

use wharf_base::proto::internal::change_batch::{Change, Open};
use wharf_base::types::{QueueName, State as Phase, Wall, limits};

use super::owned;
use super::view::{BatchStatus, BatchView};
use crate::command::{ChangeBatch, NewPackage};
use crate::on::submit::{Home, Verdict};
use crate::state::{Package, Slot};
use crate::{Machine, Reject, Reply, Result};

/// In the order of [`BatchView::outcomes`].
const OUTCOMES: [(Phase, &str); 4] = [
    (Phase::Completed, "wharf.batch-completed"),
    (Phase::Dead, "wharf.batch-dead"),
    (Phase::Cancelled, "wharf.batch-cancelled"),
    (Phase::Expired, "wharf.batch-expired"),
];

fn outcome(phase: Phase) -> usize {
    OUTCOMES.iter().position(|(finished, _)| *finished == phase).expect("the package is finished")
}

impl Machine {
    pub fn batch(&self, name: &str) -> Result<Arc<BatchView>> {
        self.state.batches.get(name).cloned().ok_or_else(|| Reject::BatchNotFound { batch: name.to_owned() })
    }

    /// Up to `most` batches whose names start with `prefix` and sort after `after`.
    pub fn batches_after(&self, prefix: &str, after: Option<&str>, most: usize) -> Vec<Arc<BatchView>> {
        let from = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let batches = self.state.batches.range::<str, _>((from, Bound::Unbounded));
        batches.take_while(|(name, _)| name.starts_with(prefix)).take(most).map(|(_, batch)| batch.clone()).collect()
    }

    pub(crate) fn on_change_batch(&mut self, op: &ChangeBatch) -> Result<Reply> {
        match &op.change {
            Some(Change::Open(open)) => self.open_batch(&op.name, open)?,
            Some(Change::Seal(_)) => match self.batch(&op.name)?.status {
                BatchStatus::Open => {
                    self.state.bump();
                    self.change_batch(&op.name, |batch| batch.status = BatchStatus::Sealed);
                    self.finish_batch(&op.name);
                }
                BatchStatus::Expired => return Err(Reject::BatchExpired { batch: op.name.clone() }),
                BatchStatus::Sealed | BatchStatus::Finished => {}
            },
            Some(Change::Delete(_)) => {
                self.batch(&op.name)?;
                self.forget_batch(&op.name);
                return Ok(Reply::Done);
            }
            None => {}
        }
        self.batch(&op.name).map(Reply::Batch)
    }

    fn open_batch(&mut self, name: &str, Open { callback, idle_ms }: &Open) -> Result<()> {
        if !(1..=limits::MAX_TEMPLATE_NAME_BYTES).contains(&name.len()) {
            let problem = format!("must be 1 to {} bytes", limits::MAX_TEMPLATE_NAME_BYTES);
            return Err(Reject::BadField { field: "name".to_owned(), problem });
        }
        let callback = owned(&callback.clone().unwrap_or_default());
        if let Some(batch) = self.state.batches.get(name) {
            let identity = |package: &NewPackage| (package.queue.clone(), package.id.clone(), package.content_hash);
            let is_same = batch.idle_ms == *idle_ms && identity(&batch.callback) == identity(&callback);
            return if is_same { Ok(()) } else { Err(Reject::BatchExists { batch: name.to_owned() }) };
        }
        self.check_template("callback", &callback, &*self.settings_for(&callback.queue)?)?;
        let mut batch = BatchView {
            name: name.into(),
            callback: Arc::new(callback),
            idle_ms: *idle_ms,
            revision: self.state.revision,
            status: BatchStatus::Open,
            pending: 0,
            outcomes: [0; 4],
            create: self.state.wall,
            finish: Wall(0),
            since: self.state.ticks,
            callback_id: String::new(),
        };
        if self.index.catalog.batch_bytes + batch.bytes() > limits::MAX_TEMPLATES_BYTES {
            return Err(Reject::TooManyBatches { limit: limits::MAX_TEMPLATES_BYTES, unit: "bytes of callbacks" });
        }
        if self.state.batches.len() >= limits::MAX_BATCHES {
            let oldest =
                self.index.catalog.ended_batches.first().map(|revision| self.index.catalog.names[revision].clone());
            self.forget_batch(
                &oldest.ok_or(Reject::TooManyBatches { limit: limits::MAX_BATCHES as u64, unit: "batches" })?,
            );
        }
        batch.revision = self.state.bump();
        self.index.list_batch(&batch, true);
        self.state.batches.insert(batch.name.clone(), Arc::new(batch));
        Ok(())
    }

    fn forget_batch(&mut self, name: &str) {
        if let Some(batch) = self.state.batches.remove(name) {
            self.index.list_batch(&batch, false);
            self.state.bump();
        }
    }

    fn change_batch(&mut self, name: &str, change: impl FnOnce(&mut BatchView)) {
        let Some(batch) = self.state.batches.get_mut(name) else { return };
        self.index.list_batch(batch, false);
        change(Arc::make_mut(batch));
        self.index.list_batch(batch, true);
    }

    /// The open or sealed batch that counts this package.
    pub(super) fn batch_of(&self, package: &Package) -> Option<&Arc<BatchView>> {
        let batch = self.state.batches.get(package.body.batch()?)?;
        (batch.is_active() && batch.revision < package.create_revision).then_some(batch)
    }

    /// The children of a package, in its batch unless they say otherwise.
    pub(crate) fn in_batch_of<'a>(&self, parent: Slot, children: &'a [NewPackage]) -> Cow<'a, [NewPackage]> {
        let Some(batch) = self.batch_of(self.state.packages.at(parent)) else { return Cow::Borrowed(children) };
        let mut children = children.to_vec();
        for flow in children.iter_mut().map(|child| child.flow.get_or_insert_default()) {
            if flow.batch.is_empty() && !flow.detached {
                flow.batch = batch.name.to_string();
            }
        }
        Cow::Owned(children)
    }

    pub(super) fn check_joining(&self, name: &str) -> Result<()> {
        let of_parent = self.now.parent.and_then(|parent| self.batch_of(self.state.packages.at(parent)));
        if name.is_empty() || of_parent.is_some_and(|batch| *batch.name == *name) {
            return Ok(());
        }
        match self.batch(name)?.status {
            BatchStatus::Open => Ok(()),
            BatchStatus::Expired => Err(Reject::BatchExpired { batch: name.to_owned() }),
            BatchStatus::Sealed | BatchStatus::Finished => Err(Reject::BatchSealed { batch: name.to_owned() }),
        }
    }

    pub(super) fn join_batch(&mut self, name: &str) {
        let now = self.state.ticks;
        let Some(batch) = self.state.batches.get_mut(name) else { return };
        Arc::make_mut(batch).pending += 1;
        if batch.since != now {
            self.change_batch(name, |batch| batch.since = now);
        }
    }

    fn counters_of(&mut self, slot: Slot) -> Option<(&mut BatchView, usize)> {
        let package = self.state.packages.at(slot);
        let (name, phase) = (self.batch_of(package)?.name.clone(), package.phase);
        Some((Arc::make_mut(self.state.batches.get_mut(&name)?), outcome(phase)))
    }

    /// A package has just finished.
    pub(crate) fn count_in_batch(&mut self, slot: Slot) {
        let Some((batch, outcome)) = self.counters_of(slot) else { return };
        batch.pending -= 1;
        batch.outcomes[outcome] += 1;
        if batch.pending == 0 {
            let name = batch.name.clone();
            self.now.batches.push(name);
        }
    }

    /// A DEAD package is about to be retried.
    pub(crate) fn recount_in_batch(&mut self, slot: Slot) {
        if let Some((batch, outcome)) = self.counters_of(slot) {
            batch.pending += 1;
            batch.outcomes[outcome] -= 1;
        }
    }

    /// Creates the callback, if the batch is sealed and has no unfinished package.
    pub(super) fn finish_batch(&mut self, name: &str) {
        let is_done = |batch: &Arc<BatchView>| batch.status == BatchStatus::Sealed && batch.pending == 0;
        let Some(batch) = self.state.batches.get(name).cloned().filter(is_done) else { return };
        let mut callback = NewPackage::clone(&batch.callback);
        let counts =
            OUTCOMES.iter().map(|(_, label)| *label).zip(batch.outcomes).chain([("wharf.batch-total", batch.total())]);
        callback.labels.extend(counts.map(|(label, count)| (label.to_owned(), count.to_string())));
        callback.labels.insert("wharf.batch".to_owned(), name.to_owned());
        let wanted = std::mem::take(&mut callback.id);
        if let Some(queue) = QueueName::parse(&callback.queue).ok().and_then(|queue| self.letter_box(&queue)) {
            let wanted = if wanted.is_empty() { name } else { &wanted };
            callback.id = self.free_id(queue, wanted, batch.revision.0).to_string();
            self.obey(&(&callback).into(), Verdict::Take(Home::Queue(queue)));
        }
        self.end_batch(name, BatchStatus::Finished, callback.id);
    }

    fn end_batch(&mut self, name: &str, status: BatchStatus, callback_id: String) {
        let (wall, ticks) = (self.state.wall, self.state.ticks);
        self.state.bump();
        self.change_batch(name, |batch| {
            let NewPackage { queue, id, content_hash, .. } = NewPackage::clone(&batch.callback);
            batch.callback = Arc::new(NewPackage { queue, id, content_hash, ..NewPackage::default() });
            (batch.status, batch.finish, batch.since, batch.callback_id) = (status, wall, ticks, callback_id);
        });
    }

    /// An open batch was abandoned, or an ended one has been kept long enough.
    pub(crate) fn batch_due(&mut self, revision: u64) {
        let Some(name) = self.index.catalog.names.get(&revision).cloned() else { return };
        self.now.changes += 1;
        match self.state.batches[&name].is_active() {
            true => self.end_batch(&name, BatchStatus::Expired, String::new()),
            false => self.forget_batch(&name),
        }
    }
}
