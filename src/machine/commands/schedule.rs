//! Schedules. The leader evaluates cron expressions and time zones, and logs the occurrences that it finds.
//!
//! A firing names the time up to which the schedule had been handled when it was computed. It applies only if that is still
//! so, which makes each occurrence run once whoever proposes it, and however often.

use std::sync::Arc;

use wharf_base::proto::internal::change_schedule::{Change, Create};
use wharf_base::proto::internal::fire_schedules::Firing;
use wharf_base::types::{QueueName, Wall, limits};

use crate::commands::expect;
use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::command::{ChangeSchedule, FireSchedules, NewPackage, Reply, Schedule, Submitted};
use crate::model::reject::{Reject, Result};
use crate::model::scheduling::{ScheduleView, owned, schedule_bytes};
use crate::model::settings::Settings;

/// So many unfinished packages of a schedule are remembered for `overlap`. Fixed.
const MAX_RUNNING: usize = 16;

impl Machine {
    pub(crate) fn on_change_schedule(&mut self, op: &ChangeSchedule) -> Result<Reply> {
        let name = QueueName::parse(&op.name)
            .map_err(|error| Reject::BadField { field: "name".to_owned(), problem: error.to_string() })?;
        if !matches!(op.change, Some(Change::Create(_))) {
            expect(self.schedule(&op.name)?.revision, op.if_revision)?;
        }
        match &op.change {
            Some(Change::Create(Create { schedule, replace })) => {
                let schedule = Schedule { name: name.to_string(), ..schedule.clone().unwrap_or_default() };
                match self.state.schedules.get(&name) {
                    Some(existing) if *existing.stored == schedule => {}
                    Some(_) if !replace => return Err(Reject::ScheduleExists { schedule: name.to_string() }),
                    _ => {
                        self.check_schedule(&schedule, None)?;
                        self.check_schedule_limits([(&name, &schedule)].into_iter(), std::iter::empty())?;
                        self.put_schedule(name, &schedule);
                    }
                }
            }
            Some(Change::Delete(_)) => {
                self.forget_schedule(&name);
                return Ok(Reply::Done);
            }
            Some(Change::Pause(paused)) if self.state.schedules[&name].paused != *paused => {
                let (revision, now) = (self.state.next_revision(), self.state.wall);
                self.change_schedule(&name, |schedule| {
                    (schedule.paused, schedule.revision) = (*paused, revision);
                    (schedule.handled, schedule.due) = (schedule.handled.max(now), now);
                });
            }
            Some(Change::Trigger(time)) => {
                let id = format!("{name}@{time}#{}", self.state.revision.0 + 1);
                if let Some(holder) = self.submit_scheduled(&name, id, time)?.holder {
                    let view = ScheduleView {
                        last_id: holder.to_string(),
                        ..ScheduleView::clone(&self.state.schedules[&name])
                    };
                    return Ok(Reply::Schedule(Arc::new(view)));
                }
            }
            Some(Change::Pause(_)) | None => {}
        }
        self.schedule(&op.name).map(Reply::Schedule)
    }

    /// `declared`: the settings that a topology is about to give its queue.
    pub(crate) fn check_schedule(&self, schedule: &Schedule, declared: Option<&Settings>) -> Result<()> {
        if schedule.name.len() > limits::MAX_TEMPLATE_NAME_BYTES {
            let problem = format!("is {} bytes; the limit is {}", schedule.name.len(), limits::MAX_TEMPLATE_NAME_BYTES);
            return Err(Reject::BadField { field: "schedule.name".to_owned(), problem });
        }
        let package = schedule.package.clone().unwrap_or_default();
        let settings = match declared {
            Some(settings) => settings,
            None => &self.state.queues.at(self.queue_no(&package.queue)?).settings,
        };
        self.check_template("schedule.package", &package, settings)
    }

    /// Whether there is room for these schedules, once those that they replace and the `gone` ones are deleted.
    pub(crate) fn check_schedule_limits<'a>(
        &self,
        new: impl Iterator<Item = (&'a QueueName, &'a Schedule)> + Clone,
        gone: impl Iterator<Item = &'a QueueName>,
    ) -> Result<()> {
        let (mut count, mut bytes) = (self.state.schedules.len(), self.index.catalog.schedule_bytes);
        for old in new.clone().map(|(name, _)| name).chain(gone).filter_map(|name| self.state.schedules.get(name)) {
            (count, bytes) = (count - 1, bytes - old.bytes());
        }
        new.for_each(|(_, schedule)| (count, bytes) = (count + 1, bytes + schedule_bytes(schedule)));
        if count > limits::MAX_SCHEDULES {
            return Err(Reject::TooManySchedules { limit: limits::MAX_SCHEDULES as u64, unit: "schedules" });
        }
        if bytes > limits::MAX_TEMPLATES_BYTES {
            return Err(Reject::TooManySchedules {
                limit: limits::MAX_TEMPLATES_BYTES,
                unit: "bytes of scheduled packages",
            });
        }
        Ok(())
    }

    /// Creates or updates a schedule that was checked. It runs at its next occurrence.
    pub(crate) fn put_schedule(&mut self, name: QueueName, stored: &Schedule) {
        if self.state.schedules.get(&name).is_some_and(|before| *before.stored == *stored) {
            return;
        }
        let (before, now) = (self.forget_schedule(&name), self.state.wall);
        let revision = self.state.next_revision();
        let stored = Arc::new(Schedule { package: stored.package.as_ref().map(owned), ..stored.clone() });
        let schedule = match before.map(Arc::unwrap_or_clone) {
            // A new payload must not lose an occurrence that is due.
            Some(before) if timing(&before.stored) == timing(&stored) => ScheduleView { stored, revision, ..before },
            Some(before) => ScheduleView { stored, revision, handled: before.handled.max(now), due: now, ..before },
            None => ScheduleView {
                stored,
                revision,
                paused: false,
                handled: now,
                due: now,
                running: Vec::new(),
                last_id: String::new(),
                last: Wall(0),
                fired: 0,
                skipped: 0,
                missed: 0,
                failed: 0,
                last_error: String::new(),
            },
        };
        self.refer(schedule.queue(), true);
        self.index.list_schedule(&name, &schedule, true);
        self.state.schedules.insert(name, Arc::new(schedule));
    }

    pub(crate) fn forget_schedule(&mut self, name: &QueueName) -> Option<Arc<ScheduleView>> {
        let schedule = self.state.schedules.remove(name)?;
        self.index.list_schedule(name, &schedule, false);
        self.refer(schedule.queue(), false);
        self.state.next_revision();
        Some(schedule)
    }

    fn change_schedule(&mut self, name: &QueueName, change: impl FnOnce(&mut ScheduleView)) {
        let Some(schedule) = self.state.schedules.get_mut(name) else { return };
        self.index.list_schedule(name, schedule, false);
        change(Arc::make_mut(schedule));
        self.index.list_schedule(name, schedule, true);
    }

    /// Returns how many of the firings applied.
    pub(crate) fn on_fire_schedules(&mut self, op: &FireSchedules) -> Result<Reply> {
        Ok(Reply::Count(
            op.firings.iter().take(limits::MAX_CHANGES_A_COMMAND).filter(|firing| self.run_firing(firing)).count()
                as u64,
        ))
    }

    fn run_firing(&mut self, Firing { name, revision, from, until, time, missed, due }: &Firing) -> bool {
        let Some((name, schedule)) = self.state.schedules.get_key_value(name.as_str()) else { return false };
        let is_early = *until > self.state.wall.0.max(*from);
        if (schedule.revision.0, schedule.handled.0) != (*revision, *from) || schedule.paused || is_early {
            return false;
        }
        let (name, overlaps) =
            (name.clone(), !schedule.stored.allow_overlap && self.running(schedule).next().is_some());
        let outcome = match time.as_str() {
            "" => None,
            _ if overlaps => Some(Ok(true)),
            time => {
                Some(self.submit_scheduled(&name, format!("{name}@{time}"), time).map(|submitted| submitted.duplicate))
            }
        };
        self.change_schedule(&name, |schedule| {
            (schedule.handled, schedule.due) = (Wall(*until), Wall(*due));
            schedule.missed += missed;
            let Some(outcome) = outcome else { return };
            schedule.last_error.clear();
            match outcome {
                Ok(false) => {}
                Ok(true) | Err(Reject::IdConflict { .. }) => schedule.skipped += 1,
                Err(reject) => {
                    (schedule.failed, schedule.last_error) = (schedule.failed + 1, reason(&reject).to_owned())
                }
            }
        });
        true
    }

    /// The ids of a schedule's unfinished packages.
    fn running<'a>(&'a self, schedule: &'a ScheduleView) -> impl Iterator<Item = &'a String> {
        let queue = self.index.queue(schedule.queue());
        schedule.running.iter().filter(move |id| {
            let slot = queue.and_then(|queue| self.find(queue, &id.as_str().into()));
            slot.is_some_and(|slot| !self.state.packages.at(slot).phase.is_finished())
        })
    }

    fn submit_scheduled(&mut self, name: &QueueName, id: String, time: &str) -> Result<Submitted> {
        let mut package = NewPackage { id, ..self.state.schedules[name].stored.package.clone().unwrap_or_default() };
        package.labels.insert("wharf.schedule".to_owned(), name.to_string());
        package.labels.insert("wharf.scheduled-time".to_owned(), time.to_owned());
        let submitted = self.submit_one(Origin::Client(0), None, &(&package).into())?;
        if !submitted.duplicate {
            let running = self.running(&self.state.schedules[name]).take(MAX_RUNNING - 1).cloned();
            let (running, now) = ([package.id.clone()].into_iter().chain(running).collect(), self.state.wall);
            let schedule = Arc::make_mut(self.state.schedules.get_mut(name).expect("the caller found it"));
            (schedule.running, schedule.last_id, schedule.last) = (running, package.id, now);
            schedule.fired += 1;
        }
        Ok(submitted)
    }

    /// The clock was wrong and has been set back. Schedules must not wait for it to catch up.
    pub(crate) fn rewind_schedules(&mut self) -> Result<Reply> {
        let now = self.state.wall;
        let ahead = self.state.schedules.iter().filter(|(_, schedule)| schedule.handled > now);
        for name in ahead.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.change_schedule(&name, |schedule| (schedule.handled, schedule.due) = (now, now));
        }
        Ok(Reply::Done)
    }
}

fn timing(schedule: &Schedule) -> (&str, &str, u64) {
    (&schedule.cron, &schedule.time_zone, schedule.every_ms)
}

/// The API's error reason. It is stored, so it is part of the machine version.
fn reason(reject: &Reject) -> &'static str {
    match reject {
        Reject::QueueFull { .. } => "QUEUE_FULL",
        Reject::QueueSealed { .. } => "QUEUE_SEALED",
        Reject::QueueNotFound { .. } | Reject::ForwardToNobody { .. } => "QUEUE_NOT_FOUND",
        Reject::Invalid { .. } => "VALIDATION_FAILED",
        Reject::MemoryBudget { .. } => "MEMORY_BUDGET",
        Reject::DedupBudget { .. } => "DEDUP_BUDGET",
        Reject::TooManyKinds { .. } => "TOO_MANY_KINDS",
        _ => "BAD_FIELD",
    }
}
