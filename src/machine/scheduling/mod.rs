//! Rules that decide when a package may start or is created: groups, rate limits, unique keys, dependencies, batches and
//! schedules. docs/adr/0034-scheduling.md has the design.
//!
//! This file admits packages that have a `Flow`. All others pay one branch for these features.

mod batches;
mod check;
mod dependencies;
mod groups;
mod rate;
mod schedules;
mod unique;
pub mod view;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use wharf_base::types::{Cause, PackageId, limits};

pub use self::dependencies::Cascade;
pub use self::rate::{Bucket, NANOS_PER_MS};
use self::view::{Input, Relations};
use crate::command::{Flow, NewPackage, PackageRef, RestoredResult, Submitted};
use crate::entry::WrittenPackage;
use crate::life::cut;
use crate::on::submit::{Door, Planned};
use crate::settings::Settings;
use crate::state::{Package, QueueNo, Slot};
use crate::view::{FailureView, Profile};
use crate::{Machine, Reject, Result, version};

/// None for the empty text.
pub fn key(text: &str) -> Option<Arc<str>> {
    (!text.is_empty()).then(|| text.into())
}

/// What a package's flow will count against budgets, before any result arrives.
pub fn flow_bytes(flow: &Flow) -> usize {
    let after = flow.after.iter().map(|after| Input::OVERHEAD_BYTES + after.id.len());
    Relations::OVERHEAD_BYTES + flow.group.len() + flow.unique.len() + flow.batch.len() + after.sum::<usize>()
}

/// A copy that does not keep the whole log entry in memory.
fn owned(package: &NewPackage) -> NewPackage {
    NewPackage { payload: Bytes::copy_from_slice(&package.payload), ..package.clone() }
}

impl Package {
    /// What to submit it with again: its keys and dependencies, but not its batch.
    pub fn flow(&self) -> Option<Flow> {
        let text = |key: Option<&Arc<str>>| key.map(ToString::to_string).unwrap_or_default();
        let after = self.each_input().filter(|input| !input.is_predecessor);
        let after = after.map(|input| PackageRef {
            queue: input.queue.to_string(),
            id: input.id.to_string(),
            completed: (input.awaits == 0).then(|| RestoredResult {
                result: input.result.to_bytes(),
                content_type: text(input.content_type.as_ref()),
                omitted: input.omitted,
            }),
        });
        let after = after.collect();
        let flow =
            Flow { group: text(self.body.group()), unique: text(self.body.unique_key()), after, ..Flow::default() };
        Some(flow).filter(|flow| *flow != Flow::default())
    }
}

impl Machine {
    /// Checks a new package's flow. Returns the package that makes it a duplicate, if there is one.
    #[inline(never)]
    pub(crate) fn check_flow(
        &self,
        door: Door,
        queue: Option<QueueNo>,
        flow: &Flow,
        planned: &Planned<'_>,
    ) -> Result<Option<PackageId>> {
        if self.state.version < version::SCHEDULING {
            return Err(Reject::VersionTooLow { needs: version::SCHEDULING, in_force: self.state.version });
        }
        for (field, len, most) in [
            ("group_key", flow.group.len(), limits::MAX_KEY_BYTES),
            ("unique_key", flow.unique.len(), limits::MAX_KEY_BYTES),
            ("after", flow.after.len(), limits::MAX_DEPENDENCIES),
        ] {
            if len > most {
                let problem = format!("has a length of {len}; the limit is {most}");
                return Err(Reject::BadField { field: format!("{door}.{field}"), problem });
            }
        }
        if let Some(holder) = queue.and_then(|queue| self.duplicate_of(queue, flow)) {
            return Ok(Some(holder));
        }
        self.check_joining(&flow.batch)?;
        flow.after
            .iter()
            .filter(|after| after.completed.is_none())
            .try_for_each(|after| self.check_dependency(after, planned))?;
        Ok(None)
    }

    /// Adds a package that was checked. Earlier packages of the same command may have taken its unique key since.
    #[inline(never)]
    pub(crate) fn insert_related(
        &mut self,
        queue: QueueNo,
        new: &WrittenPackage<'_>,
        flow: &Flow,
        mut profile: Arc<Profile>,
    ) -> Submitted {
        if let Some(holder) = self.duplicate_of(queue, flow) {
            return Submitted { duplicate: true, holder: Some(holder) };
        }
        let debounced = (flow.debounce_ms > 0).then(|| self.debounce(queue, &new.named.id, flow, &mut profile));
        let (position, predecessor) = debounced.unwrap_or_default();
        let (mut inputs, failure) = self.inputs_for(&flow.after);
        // A replacement takes the position of the package that it replaces, unless it waits for a dependency: that could be
        // behind this position in the group, and neither would ever start.
        let position = position.filter(|_| inputs.iter().all(|input| input.awaits == 0));
        inputs.extend(predecessor);
        let body = self.body_of(new, profile);
        let next_seq = position.map(|seq| std::mem::replace(&mut self.state.next_seq, seq));
        let inputs = (!inputs.is_empty()).then(|| Arc::new(inputs));
        let slot = self.insert_as(new.named.hash, queue, body, new.content_hash, inputs);
        self.state.next_seq = next_seq.unwrap_or(self.state.next_seq);
        if position.is_some() && self.state.packages.at(slot).body.cached_bytes() > 0 {
            self.index.replacements.insert(slot);
        }
        self.await_inputs(slot, failure);
        self.join_batch(&flow.batch);
        Submitted::default()
    }

    /// What follows from a command once its own packages are in place.
    #[inline]
    pub(crate) fn follow_up(&mut self) {
        for package in std::mem::take(&mut self.now.replies) {
            self.send_outcome(&package);
        }
        if !self.state.cascades.is_empty() {
            self.run_cascades();
        }
        for name in std::mem::take(&mut self.now.batches) {
            self.finish_batch(&name);
            // A callback may be overdue from the start. It has no batch or dependents, so nothing more follows.
            self.expire_overdue();
        }
    }

    /// The settings of a callback's queue, which need not exist yet if submits create queues.
    fn settings_for(&self, queue: &str) -> Result<Cow<'_, Settings>> {
        match self.queue_no(queue) {
            Ok(number) => Ok(Cow::Borrowed(&self.state.queues.at(number).settings)),
            Err(_) if self.state.cluster.auto_create_queues => Ok(Cow::Owned(Settings::default())),
            Err(missing) => Err(missing),
        }
    }

    /// Records why the cluster cancels a package.
    fn note_cancellation(&mut self, slot: Slot, code: &str, message: &str) {
        let (message, time) = (cut(message, limits::MAX_MESSAGE_BYTES).into(), self.state.wall);
        self.note_failure(
            slot,
            FailureView { cause: Cause::Released, message, code: code.into(), time, worker: "".into() },
        );
    }
}
