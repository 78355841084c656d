//! `RecordSteps`, `Signal` and `ReportProgress`, which add to a package's run.

use wharf_base::proto::internal::Progress;
use wharf_base::proto::internal::record_steps::Record;
use wharf_base::types::mutant::Mutant;
use wharf_base::types::{limits, mutant};

use crate::commands::settle::check_count;
use crate::machine::Machine;
use crate::model::command::{Lease, RecordSteps, Reply, ReportProgress, Signal};
use crate::model::labels::dead_letter_origin;
use crate::model::reject::{Reject, Result};
use crate::model::run::{DurableStep, Kind, STEP_BYTES, Status, data_bytes};
use crate::model::{Slot, truncate};
use crate::tables::ids::hash_of;

impl Machine {
    fn leased(&self, lease: &Option<Lease>) -> Result<Slot> {
        let none = Lease::default();
        let Lease { queue, id, fence } = lease.as_ref().unwrap_or(&none);
        self.own_lease(None, queue, id, *fence)
    }

    pub(crate) fn on_record_steps(&mut self, op: &RecordSteps) -> Result<Reply> {
        check_count("records", op.records.len())?;
        self.evict_excess_results();
        Ok(Reply::Settled(op.records.iter().map(|record| self.record_step(record)).collect()))
    }

    fn record_step(&mut self, record: &Record) -> Result<()> {
        let slot = self.leased(&record.lease)?;
        self.update_quota_usage();
        let (package, now) = (self.state.packages.at(slot), self.state.wall.0);
        let DurableStep { name, status, value, content_type, error, code, .. } =
            record.step.clone().unwrap_or_default();
        let earlier = package.run().and_then(|run| run.step(&name));
        let is_final = status != Status::Pending as i32;
        if let Some(earlier) = earlier.filter(|step| step.kind() != Kind::Run || step.status() != Status::Pending) {
            // The record of a failed try can arrive after that of the next one.
            let is_repeat = !is_final || (earlier.status, &earlier.value, &earlier.error) == (status, &value, &error);
            return if earlier.kind() == Kind::Run && is_repeat {
                Ok(())
            } else {
                Err(Reject::StepConflict { step: name, is_signal: false })
            };
        }
        let step = DurableStep {
            name,
            status,
            value,
            content_type,
            error,
            code,
            kind: Kind::Run.into(),
            create: earlier.map_or(now, |step| step.create),
            finish: if is_final { now } else { 0 },
            fence: package.fence.0,
            ..DurableStep::default()
        };
        let bytes = data_bytes(&step).saturating_sub(earlier.map_or(0, data_bytes));
        package.check_step_limits(&step.name, usize::from(earlier.is_none()), bytes)?;
        self.claim_step(slot, bytes)?;
        if !mutant::is(Mutant::ForgetStep) {
            self.change_run(slot, |run| run.put(step));
        }
        Ok(())
    }

    pub(crate) fn on_signal(&mut self, op: &Signal) -> Result<Reply> {
        let slot = self.recipient(self.package_slot(&op.queue, &op.id)?);
        let (package, now, value_hash) = (self.state.packages.at(slot), self.state.wall.0, hash_of(&op.value));
        match package.run().and_then(|run| run.signal(&op.name)) {
            Some(earlier) if earlier.value_hash == value_hash => return Ok(Reply::Count(0)),
            Some(_) => return Err(Reject::StepConflict { step: op.name.clone(), is_signal: true }),
            None if package.is_removable() => return Err(Reject::AlreadyFinished { state: package.phase }),
            None => {}
        }
        let signal = DurableStep {
            name: op.name.clone(),
            kind: Kind::Signal.into(),
            status: Status::Completed.into(),
            value: op.value.clone(),
            content_type: op.content_type.clone(),
            create: now,
            finish: now,
            value_hash,
            ..DurableStep::default()
        };
        let (bytes, is_awaited) = (data_bytes(&signal), package.active_steps().any(|step| step.signal == op.name));
        // A package that is at its limit of steps must still be able to wake.
        package.check_step_limits(&op.name, usize::from(!is_awaited), bytes)?;
        self.check_signal(package, STEP_BYTES + bytes, is_awaited)?;
        self.change_run(slot, |run| run.put(signal));
        if is_awaited && !mutant::is(Mutant::LoseWakeUp) {
            self.wake(slot);
        }
        Ok(Reply::Count(1))
    }

    /// A signal follows a package into the dead-letter queue and back, but into no other queue: the sender's permission is for
    /// this one.
    fn recipient(&self, slot: Slot) -> Slot {
        let (queue, latest) = (self.state.packages.at(slot).body.queue(), self.latest_copy(slot));
        let copy = self.state.packages.at(latest);
        if copy.body.queue() == queue || dead_letter_origin(copy).as_ref() == Some(queue) { latest } else { slot }
    }

    pub(crate) fn on_report_progress(&mut self, op: &ReportProgress) -> Result<Reply> {
        let slot = self.leased(&op.lease)?;
        let package = self.state.packages.at(slot);
        self.check_progress(package)?;
        let message = truncate(&op.message, limits::MAX_PROGRESS_BYTES).to_owned();
        let progress = Progress { millionths: op.millionths, message, time: self.state.wall.0, fence: package.fence.0 };
        self.change_run(slot, |run| run.progress = Some(progress.into()));
        Ok(Reply::Done)
    }
}
