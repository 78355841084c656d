//! Schedules. The leader evaluates cron expressions and time zones, and logs the occurrences that it finds.
//!
//! A firing names the time up to which the schedule had been handled when it was computed. It applies only if that is
//! unchanged, so each occurrence runs once, however many times and by whichever leader it is proposed.

use std::sync::Arc;

use wharf_base::proto::internal::TimeSpan;
use wharf_base::proto::internal::change_schedule::{Change, Create};
use wharf_base::proto::internal::fire_schedules::Firing;
use wharf_base::types::mutant::Mutant;
use wharf_base::types::{QueueName, Wall, limits, mutant};

use crate::commands::expect;
use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::model::command::{ChangeSchedule, FireSchedules, NewPackage, Reply, Schedule, Submitted};
use crate::model::labels::SCHEDULE;
use crate::model::owners::{Referrer, authority};
use crate::model::reject::{Reject, Result};
use crate::model::scheduling::{ScheduleView, owned, schedule_bytes};
use crate::model::settings::Settings;
use crate::model::version;

/// How many unfinished packages a schedule tracks for `overlap`. Part of the machine version.
const MAX_RUNNING: usize = 16;
/// The maximum length of `handled_spans`. Part of the machine version.
const MAX_SPANS: usize = 8;

impl Machine {
    pub(crate) fn on_change_schedule(&mut self, op: &ChangeSchedule) -> Result<Reply> {
        let name = QueueName::parse(&op.name)
            .map_err(|error| Reject::BadField { field: "name".to_owned(), problem: error.to_string() })?;
        let is_conditional = op.if_revision.is_some() && self.state.has(version::SCHEDULE_EDITS);
        if is_conditional || !matches!(op.change, Some(Change::Create(_))) {
            expect(self.schedule(&op.name)?.revision, op.if_revision)?;
        }
        match &op.change {
            Some(Change::Create(Create { schedule, replace, paused })) => {
                let schedule = Schedule { name: name.to_string(), ..schedule.clone().unwrap_or_default() };
                match self.state.schedules.get(&name) {
                    Some(existing) if *existing.stored == schedule => {}
                    Some(_) if !replace => return Err(Reject::ScheduleExists { schedule: name.to_string() }),
                    _ => {
                        self.check_schedule(&schedule, None)?;
                        self.check_schedule_limits([(&name, &schedule)].into_iter(), std::iter::empty())?;
                        self.put_schedule(name.clone(), &schedule);
                    }
                }
                if *paused && self.state.has(version::DECLARATIONS) {
                    self.pause_schedule(&name, true);
                }
            }
            Some(Change::Delete(_)) => {
                self.remove_schedule(&name);
                return Ok(Reply::Done);
            }
            Some(Change::Pause(paused)) => self.pause_schedule(&name, *paused),
            Some(Change::Trigger(time)) => {
                let id = format!("{name}@{time}#{}", self.state.revision.0 + 1);
                if let Some(holder) = self.submit_scheduled(&name, id, time, false)?.holder {
                    // Without a time, because nothing was submitted.
                    let view = ScheduleView {
                        last_id: holder.to_string(),
                        last: Wall(0),
                        ..ScheduleView::clone(&self.state.schedules[&name])
                    };
                    return Ok(Reply::Schedule(Arc::new(view)));
                }
            }
            None => {}
        }
        self.schedule(&op.name).map(Reply::Schedule)
    }

    fn pause_schedule(&mut self, name: &QueueName, paused: bool) {
        if self.state.schedules[name].paused != paused {
            let (revision, now) = (self.state.next_revision(), self.state.wall);
            self.change_schedule(name, |schedule| {
                (schedule.paused, schedule.revision) = (paused, revision);
                (schedule.handled, schedule.due) = (schedule.handled.max(now), now);
            });
        }
    }

    /// Checks a schedule against its queue, as creating it would.
    pub fn validate_schedule(&self, schedule: &Schedule) -> Result<()> {
        self.check_schedule(schedule, None)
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

    /// Checks that the `new` schedules fit, once those that they replace and the `gone` ones are deleted.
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
        let (before, now) = (self.remove_schedule(&name), self.state.wall);
        let revision = self.state.next_revision();
        let stored = Arc::new(Schedule { package: stored.package.as_ref().map(owned), ..stored.clone() });
        let mut before = before.map(Arc::unwrap_or_clone);
        if let Some(before) = &mut before
            && self.state.has(version::SCHEDULE_EDITS)
            && before.former_queue.is_empty()
            && !before.last_id.is_empty()
            && stored.package.as_ref().is_some_and(|package| package.queue != before.queue())
        {
            before.former_queue = before.queue().to_owned();
        }
        let schedule = match before {
            // A new payload must not lose an occurrence that is due.
            Some(before) if timing(&before.stored) == timing(&stored) => ScheduleView { stored, revision, ..before },
            Some(before) => ScheduleView {
                stored,
                revision,
                handled: before.handled.max(now),
                due: now,
                handled_spans: Vec::new(),
                ..before
            },
            None => ScheduleView {
                stored,
                revision,
                paused: false,
                handled: now,
                due: now,
                running: Vec::new(),
                last_id: String::new(),
                former_queue: String::new(),
                last: Wall(0),
                fired: 0,
                skipped: 0,
                missed: 0,
                failed: 0,
                last_error: String::new(),
                handled_spans: Vec::new(),
            },
        };
        self.index.references.set_schedule(&name, &schedule, true);
        self.index.index_schedule(&name, &schedule, true);
        self.state.schedules.insert(name, Arc::new(schedule));
    }

    pub(crate) fn remove_schedule(&mut self, name: &QueueName) -> Option<Arc<ScheduleView>> {
        let schedule = self.state.schedules.remove(name)?;
        self.index.index_schedule(name, &schedule, false);
        self.index.references.set_schedule(name, &schedule, false);
        self.state.owners.remove(Referrer::Schedule, name.as_str());
        self.state.next_revision();
        Some(schedule)
    }

    fn change_schedule(&mut self, name: &QueueName, change: impl FnOnce(&mut ScheduleView)) {
        let Some(schedule) = self.state.schedules.get_mut(name) else { return };
        self.index.index_schedule(name, schedule, false);
        change(Arc::make_mut(schedule));
        self.index.index_schedule(name, schedule, true);
    }

    /// Returns how many of the firings applied.
    pub(crate) fn on_fire_schedules(&mut self, op: &FireSchedules) -> Result<Reply> {
        Ok(Reply::Count(
            op.firings.iter().take(limits::MAX_CHANGES_PER_COMMAND).filter(|firing| self.run_firing(firing)).count()
                as u64,
        ))
    }

    fn run_firing(&mut self, Firing { name, revision, from, until, time, missed, due }: &Firing) -> bool {
        let Some((name, schedule)) = self.state.schedules.get_key_value(name.as_str()) else { return false };
        let is_early = *until > self.state.wall.0.max(*from);
        if (schedule.revision.0, schedule.handled.0) != (*revision, *from) || schedule.paused || is_early {
            return false;
        }
        let is_repeat = schedule.handled_spans.iter().any(|span| (span.first..=span.last).contains(until));
        let (name, skips) = (name.clone(), is_repeat || self.overlaps(name, schedule));
        let keeps_spans = self.state.has(version::SCHEDULE_TRACKING);
        let outcome = match time.as_str() {
            "" => None,
            _ if skips => Some(Ok(true)),
            time => Some(
                self.submit_scheduled(&name, format!("{name}@{time}"), time, true).map(|submitted| submitted.duplicate),
            ),
        };
        self.change_schedule(&name, |schedule| {
            (schedule.handled, schedule.due) = (Wall(*until), Wall(*due));
            schedule.missed += missed;
            let Some(outcome) = outcome else { return };
            schedule.last_error.clear();
            if keeps_spans && !is_repeat {
                add_span(&mut schedule.handled_spans, (*missed == 0).then_some(*from), *until);
            }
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

    /// Whether an unfinished package of the schedule keeps it from firing.
    fn overlaps(&self, name: &QueueName, schedule: &ScheduleView) -> bool {
        let replaced = u64::from(self.unrunnable_occurrence(schedule).is_some());
        let has_run =
            |queue| self.index.of_queue(queue).schedule_runs.get(name.as_str()).is_some_and(|runs| *runs > replaced);
        let is_running =
            self.index.queue(schedule.queue()).is_some_and(has_run) || self.running(schedule).next().is_some();
        is_running && !schedule.stored.allow_overlap && !mutant::is(Mutant::IgnoreOverlap)
    }

    /// Before machine version 6: the ids of a schedule's unfinished packages.
    fn running<'a>(&'a self, schedule: &'a ScheduleView) -> impl Iterator<Item = &'a String> {
        let queue = self.index.queue(schedule.queue());
        schedule.running.iter().filter(move |id| {
            let slot = queue.and_then(|queue| self.find(queue, &id.as_str().into()));
            slot.is_some_and(|slot| !self.state.packages.at(slot).phase.is_finished())
        })
    }

    /// Only an occurrence that `is_timed` replaces an unrunnable one. A trigger runs beside it.
    fn submit_scheduled(&mut self, name: &QueueName, id: String, time: &str, is_timed: bool) -> Result<Submitted> {
        let mut package = NewPackage { id, ..self.state.schedules[name].stored.package.clone().unwrap_or_default() };
        self.check_not_suspended(Referrer::Schedule, name)?;
        if let Some(owner) = self
            .state
            .owners
            .get(Referrer::Schedule, name.as_str())
            .filter(|owner| !owner.is_admin && self.state.access.is_enabled())
        {
            package.authority =
                authority(&package, &package.queue, &owner.principal, self.permissions_of(&owner.principal));
        }
        package.labels.insert(SCHEDULE.to_owned(), name.to_string());
        package.labels.insert("wharf.scheduled-time".to_owned(), time.to_owned());
        // Admission itself replaces one that holds the same unique key.
        let counts_skip = is_timed
            && self.state.has(version::DECLARATIONS)
            && self.unrunnable_occurrence(&self.state.schedules[name]).is_some();
        let submitted = self.admit(Origin::Schedule, self.index.queue(&package.queue), &(&package).into())?;
        if !submitted.duplicate {
            if let Some(slot) = self.unrunnable_occurrence(&self.state.schedules[name]).filter(|_| is_timed) {
                self.remove_replaced(slot, &package.id.as_str().into());
            }
            let running = self.running(&self.state.schedules[name]).take(MAX_RUNNING - 1).cloned();
            let (running, now) = (
                [package.id.clone()]
                    .into_iter()
                    .filter(|_| !self.state.has(version::SCHEDULE_TRACKING))
                    .chain(running)
                    .collect(),
                self.state.wall,
            );
            let schedule = Arc::make_mut(self.state.schedules.get_mut(name).expect("the caller found it"));
            (schedule.running, schedule.last_id, schedule.last) = (running, package.id, now);
            schedule.former_queue.clear();
            schedule.fired += 1;
            schedule.skipped += u64::from(counts_skip);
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

/// Records the occurrence at `time`, which directly follows the one at `previous`. Beyond the limit, the shortest gap
/// is closed: the long ones are where the clock has jumped, and may return to.
fn add_span(spans: &mut Vec<TimeSpan>, previous: Option<u64>, time: u64) {
    let at = spans.partition_point(|span| span.last < time);
    match spans[..at].last_mut().filter(|span| Some(span.last) == previous) {
        Some(span) => span.last = time,
        None => spans.insert(at, TimeSpan { first: time, last: time }),
    }
    if spans.len() > MAX_SPANS
        && let Some(at) = (1..spans.len()).min_by_key(|at| spans[*at].first - spans[at - 1].last)
    {
        spans[at - 1].last = spans.remove(at).last;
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
        Reject::QuotaExceeded { .. } => "QUOTA_EXCEEDED",
        Reject::Denied { .. } => "DENIED",
        _ => "BAD_FIELD",
    }
}
