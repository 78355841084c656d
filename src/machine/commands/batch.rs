//! `ChangeBatch`: opens, seals and deletes batches.

use std::borrow::Cow;
use std::sync::Arc;

use wharf_base::proto::internal::change_batch::{Change, Open};
use wharf_base::types::{QueueName, Wall, limits};

use crate::lifecycle::capacity::quotas::Added;
use crate::machine::Machine;
use crate::model::command::{ChangeBatch, NewPackage, Reply};
use crate::model::reject::{Reject, Result};
use crate::model::scheduling::{BatchStatus, BatchView, owned};
use crate::model::settings::Settings;
use crate::model::version;

impl Machine {
    pub(crate) fn on_change_batch(&mut self, op: &ChangeBatch) -> Result<Reply> {
        match &op.change {
            Some(Change::Open(open)) => self.open_batch(&op.name, open)?,
            Some(Change::Seal(_)) => match self.batch(&op.name)?.status {
                BatchStatus::Open => {
                    let batch = self.batch(&op.name)?;
                    if batch.is_settled() {
                        self.check_callback(&batch.callback)?;
                    }
                    self.state.next_revision();
                    self.change_batch(&op.name, |batch| batch.status = BatchStatus::Sealed);
                    self.finish_batch(&op.name);
                }
                BatchStatus::Expired => return Err(Reject::BatchExpired { batch: op.name.clone() }),
                BatchStatus::Sealed | BatchStatus::Finished => {}
            },
            Some(Change::Delete(_)) => {
                let batch = self.batch(&op.name)?;
                self.remove_batch(&op.name);
                return Ok(Reply::Batch(batch));
            }
            None => {}
        }
        self.batch(&op.name).map(Reply::Batch)
    }

    fn open_batch(&mut self, name: &str, Open { callback, idle_ms, wait_for_dead }: &Open) -> Result<()> {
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
        // The batch keeps its callback's queue, so that must exist from the start.
        let missing = match self.queue_no(&callback.queue) {
            Err(not_found) if self.state.has(version::CALLBACK_QUEUES) => {
                self.check_queue_count(0)?;
                self.check_queue_quotas(&callback.queue, &Added::new())?;
                Some(
                    QueueName::parse(&callback.queue)
                        .ok()
                        .filter(|name| !self.index.queue_by_name.contains_key(name))
                        .ok_or(not_found)?,
                )
            }
            _ => None,
        };
        // The callback itself is never refused.
        for at in self.quotas_of(&callback.queue).iter() {
            self.check_quota(*at, self.size_of(&(&callback).into()).into())?;
        }
        let mut batch = BatchView {
            name: name.into(),
            callback: Arc::new(callback),
            idle_ms: *idle_ms,
            revision: self.state.revision,
            status: BatchStatus::Open,
            pending: 0,
            outcomes: [0; 4],
            awaited_dead: (*wait_for_dead && self.state.has(version::SAFE_DEFAULTS)).then_some(0),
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
            self.remove_batch(
                &oldest.ok_or(Reject::TooManyBatches { limit: limits::MAX_BATCHES as u64, unit: "batches" })?,
            );
        }
        if let Some(queue) = missing {
            self.auto_create_queue(queue);
        }
        batch.revision = self.state.next_revision();
        self.index.index_batch(&batch, true);
        self.state.batches.insert(batch.name.clone(), Arc::new(batch));
        Ok(())
    }

    /// The settings of a callback's queue, which need not exist yet if submits create queues.
    fn settings_for(&self, queue: &str) -> Result<Cow<'_, Settings>> {
        match self.queue_no(queue) {
            Ok(number) => Ok(Cow::Borrowed(&self.state.queues.at(number).settings)),
            Err(_) if self.state.cluster.auto_create_queues => {
                Ok(Cow::Owned(Settings::of_new_queue(self.state.version)))
            }
            Err(missing) => Err(missing),
        }
    }
}
