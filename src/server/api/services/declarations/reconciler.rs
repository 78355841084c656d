//! Compares a worker's declarations with the cluster while its stream lasts, and makes the changes on its behalf.
//!
//! A change is the request that a client would send, so it has the same permission check, owner and audit record.

use std::sync::Arc;

use prost::Message as _;
use tokio::sync::Mutex;
use tokio::time::{Duration, Instant, sleep};
use wharf_base::proto::v1::notice::Level;
use wharf_base::proto::v1::{self, Notice};
use wharf_base::types::permission::{Action, Needed};
use wharf_machine::Reject;
use wharf_machine::command::{DeclareQueue, Op, QueueDeclaration, QueueSettings};
use wharf_machine::view::SessionStatus;

use super::application::{Application, Settings, Task, invalid_queue, invalid_task};
use super::schedules::{self, Change, Stored};
use super::state::{self, DeclaredQueue, Sessions, shown};
use super::{notice, queues};
use crate::api::convert;
use crate::api::errors::{self, Refusal};
use crate::api::local::rounds::Round;
use crate::api::request::{Call, Core};
use crate::dispatch::{Message, Stream};
use crate::raft::handle::Lane;

const INTERVAL: Duration = Duration::from_secs(2);
/// A rejected change is not repeated in every round, because each attempt is audited.
const RETRY_REJECTED: Duration = Duration::from_secs(30);

pub struct Reconciler {
    core: Arc<Core>,
    call: Call,
    app: Application,
    round: Arc<Mutex<Round>>,
}

/// A plan for one queue, with what is needed to carry it out.
struct QueueChange<'a> {
    name: &'a str,
    declared: &'a Settings,
    plan: queues::Plan<'a>,
    actual: QueueSettings,
    revision: u64,
    /// The name under which the application has its record.
    former: String,
}

impl QueueChange<'_> {
    fn describe(&self, names: &[&str], each: impl Fn(&str, String, String) -> String) -> String {
        let texts = names.iter().map(|name| each(name, shown(&self.actual, name), shown(&self.declared[*name], name)));
        texts.collect::<Vec<_>>().join("; ")
    }

    fn assignments(&self, names: &[&str]) -> String {
        self.describe(names, |name, _, declared| format!("{name} to {declared}"))
    }
}

/// One message with all of these settings.
fn joined<'a>(settings: impl IntoIterator<Item = &'a QueueSettings>) -> QueueSettings {
    let encoded: Vec<u8> = settings.into_iter().flat_map(QueueSettings::encode_to_vec).collect();
    QueueSettings::decode(&*encoded).expect("concatenated messages decode as their union")
}

/// Whether the next round will know better: another worker was faster, or the cluster could not answer.
fn is_transient(refusal: &Refusal) -> bool {
    matches!(
        refusal,
        Refusal::Propose(_)
            | Refusal::Deadline
            | Refusal::Reject(
                Reject::RevisionMismatch { .. } | Reject::ScheduleExists { .. } | Reject::ScheduleNotFound { .. }
            )
    )
}

impl Reconciler {
    pub fn new(core: Arc<Core>, call: &Call, app: Application) -> Self {
        let round = core.rounds.join((app.fingerprint, call.grant().name().to_owned()));
        Self { core, call: call.clone(), app, round }
    }

    /// Runs before a session opens, so that a worker never starts with invalid declarations, and gets its first package under the
    /// declared settings. A session that resumes is not refused, because it has packages in progress.
    pub async fn admit(&self, session: &str) -> Result<Vec<Notice>, Refusal> {
        let mut events = Vec::new();
        if self.core.raft.view(|machine| machine.session(session).is_ok()) {
            return Ok(events);
        }
        for task in self.app.own_tasks() {
            if let Err(bad @ Reject::BadField { .. }) =
                self.core.raft.view(|machine| machine.validate_schedule(&task.schedule))
            {
                return Err(invalid_task(task.name(), &task.kind, bad.into()));
            }
        }
        let _turn = self.round.lock().await;
        for change in self.queue_changes().iter().filter(|change| self.app.queues[change.name].is_served) {
            let invalid = |refusal| invalid_queue(change.name, refusal);
            let changed = [&change.plan.apply[..], &change.plan.waiting].concat();
            let settings = joined(changed.iter().map(|name| &change.declared[*name]));
            self.core
                .raft
                .view(|machine| machine.queue_has(change.name, &settings))
                .map_err(|bad| invalid(bad.into()))?;
            if !changed.is_empty() && !self.call.grant().allows(Action::Manage, change.name) {
                let (needed, what) = (Needed(Action::Manage, change.name), change.assignments(&changed));
                let remedy = format!("grant that, or first run `wharf queue update {}`", change.name);
                let needs = format!("the permission `{needed}` to set {what}, as the application declares; {remedy}");
                return Err(Reject::Denied { principal: self.call.grant().name().to_owned(), needs }.into());
            }
            match self.change_queue(change, &mut events).await {
                Ok(()) | Err(Refusal::Reject(Reject::RevisionMismatch { .. })) => {}
                Err(refusal) => return Err(invalid(refusal)),
            }
        }
        Ok(events)
    }

    /// Runs until the stream ends. The `events` are sent first.
    pub async fn run(self, session: String, stream: Arc<Stream>, mut events: Vec<Notice>) {
        let rounds = async {
            let mut known = Vec::new();
            // A worker that is on its way out must not undo the release that follows it.
            while self
                .core
                .raft
                .view(|machine| machine.session(&session).is_ok_and(|view| view.status != SessionStatus::Draining))
            {
                let mut round = self.round.lock().await;
                if round.ended.is_none_or(|ended| ended.elapsed() >= INTERVAL) {
                    self.compare(&mut round, &mut events).await;
                    round.ended = Some(Instant::now());
                }
                events.extend(round.notices.iter().filter(|notice| !known.contains(*notice)).cloned());
                known.clone_from(&round.notices);
                drop(round);
                if !events.is_empty() {
                    stream.push(Message::Notices(std::mem::take(&mut events)));
                }
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = stream.ended() => {}
            () = rounds => {}
        }
    }

    /// `events` gets the changes that were made, which only one worker logs.
    async fn compare(&self, round: &mut Round, events: &mut Vec<Notice>) {
        let grant = self.call.grant();
        round.notices.clear();
        round.rejected.retain(|_, (time, _)| time.elapsed() < RETRY_REJECTED);
        for change in self.queue_changes() {
            round.notices.extend(self.queue_notices(&change));
            attempt(round, format!("update queue {}", change.name), self.change_queue(&change, events)).await;
        }
        let mut stored = Default::default();
        let plan = self.core.raft.view(|machine| {
            stored = state::schedules(machine, &self.app, grant);
            let stored = &stored;
            schedules::plan(&self.app, stored, &Sessions::new(machine, grant))
        });
        round.notices.extend(plan.notices);
        for change in plan.changes {
            let (Change::Put { task, .. } | Change::Delete(Stored { task, .. })) = change;
            attempt(round, format!("update schedule {}", task.name()), self.change_schedule(&change, events)).await;
        }
    }

    /// A worker that may neither work on a queue nor manage it changes nothing there, not even the record.
    fn queue_changes(&self) -> Vec<QueueChange<'_>> {
        let may = |action, queue| self.call.grant().allows(action, queue);
        let has_say = |queue| may(Action::Work, queue) || may(Action::Manage, queue);
        let queues = self.app.declared_queues().filter(|(name, _)| has_say(name) || may(Action::Read, name));
        self.core.raft.view(|machine| {
            let changes = queues.filter_map(|(name, declared)| {
                let queue = DeclaredQueue::find(machine, &self.app, name)?;
                let recorded = if has_say(name) { queue.record.map(|record| &record.settings) } else { Some(declared) };
                let plan = queues::plan(declared, recorded, &queue);
                let former = queue.record.map(|record| record.application.clone()).unwrap_or_default();
                Some(QueueChange {
                    name,
                    declared,
                    plan,
                    actual: queue.view.settings,
                    revision: queue.view.revision.0,
                    former,
                })
            });
            changes.collect()
        })
    }

    fn queue_notices(&self, change: &QueueChange<'_>) -> Vec<Notice> {
        let (QueueChange { name, plan, .. }, mut notices) = (change, Vec::new());
        if !plan.waiting.is_empty() {
            let what = change.assignments(&plan.waiting);
            notices.push(notice(
                Level::Info,
                format!("queue {name} will set {what} once no worker declares the previous value"),
            ));
        }
        if !plan.differing.is_empty() {
            let differences = change.describe(&plan.differing, |setting, actual, declared| {
                match self.call.grant().allows(Action::Read, name) {
                    true => format!("{setting} is {actual}, not {declared}"),
                    false => format!("{setting} is not {declared}"),
                }
            });
            let remedy = format!("change the code, or run `wharf queue update {name}`");
            notices.push(notice(
                Level::Warning,
                format!("queue {name} does not have the declared settings: {differences}; {remedy}"),
            ));
        }
        notices
    }

    async fn change_queue(&self, change: &QueueChange<'_>, events: &mut Vec<Notice>) -> Result<(), Refusal> {
        let (call, QueueChange { name, plan, .. }) = (self.call.for_cleanup(), change);
        if !plan.apply.is_empty() {
            let settings = Some(convert::settings(&joined(plan.apply.iter().map(|name| &change.declared[*name]))));
            let request = v1::UpdateQueueRequest {
                queue: Some(v1::Queue { name: (*name).to_owned(), settings, ..Default::default() }),
                update_mask: Some(prost_types::FieldMask {
                    paths: plan.apply.iter().map(|name| (*name).to_owned()).collect(),
                }),
                if_revision: Some(change.revision),
            };
            self.core.execute(&call, request).await?;
            events.push(notice(Level::Info, format!("updated queue {name}: set {}", change.assignments(&plan.apply))));
        }
        if let Some(settings) = plan.record.clone() {
            let declaration = Some(QueueDeclaration { application: self.app.name().to_owned(), settings });
            let op = DeclareQueue { queue: (*name).to_owned(), declaration, former: change.former.clone() };
            self.core.propose(Lane::Settle, Op::DeclareQueue(op), &call).await?;
        }
        Ok(())
    }

    async fn change_schedule(&self, change: &Change<'_>, events: &mut Vec<Notice>) -> Result<(), Refusal> {
        let (task, stored, inherits) = match change {
            Change::Put { task, stored, inherits } => (task, stored, inherits),
            Change::Delete(stored) => {
                let event = format!("deleted schedule {}, which no worker declares", stored.task.name());
                return self.delete(stored, event, events).await;
            }
        };
        let (schedule, name) = (Some(convert::schedule(task.schedule.clone())), task.name());
        let request = v1::CreateScheduleRequest {
            schedule,
            replace: stored.is_some(),
            paused: !inherits.is_empty(),
            ..Default::default()
        };
        let response = self.core.execute(&self.call.for_cleanup(), request).await?;
        let action = match stored {
            None => "created",
            Some(stored) if stored.task.digest == task.digest => "took over",
            Some(_) => "updated",
        };
        events.extend(response.warnings.into_iter().map(|warning| notice(Level::Warning, warning)));
        events.push(notice(Level::Info, format!("{action} schedule {name}")));
        for former in inherits {
            let event = format!("schedule {name} replaces {}, and keeps its pause", former.task.name());
            self.delete(former, event, events).await?;
        }
        Ok(())
    }

    async fn delete(&self, stored: &Stored, event: String, events: &mut Vec<Notice>) -> Result<(), Refusal> {
        let (call, name, Task { queue, kind, .. }) = (self.call.for_cleanup(), stored.task.name(), &stored.task);
        let request = v1::DeleteScheduleRequest { name: name.to_owned(), if_revision: Some(stored.revision) };
        self.core.execute(&call, request).await?;
        events.push(notice(Level::Info, event));
        let states = vec![v1::State::Scheduled.into(), v1::State::Ready.into()];
        let filter =
            v1::PackageFilter { queue: queue.clone(), schedule: name.to_owned(), states, ..Default::default() };
        let request = v1::CountPackagesRequest { filter: Some(filter), ..Default::default() };
        if let Ok(v1::CountPackagesResponse { count: count @ 1.., .. }) = self.core.execute(&call, request).await {
            let problem = format!("deleted schedule {name} has left {count} waiting packages in queue {queue}");
            let remedy = format!("if no worker there has task {kind}, run `wharf cancel {queue} --schedule {name}`");
            events.push(notice(Level::Warning, format!("{problem}; {remedy}")));
        }
        Ok(())
    }
}

/// Makes a change, unless it was rejected a short while ago, and reports a rejection.
async fn attempt(round: &mut Round, what: String, change: impl Future<Output = Result<(), Refusal>>) {
    if !round.rejected.contains_key(&what)
        && let Err(refusal) = change.await
        && !is_transient(&refusal)
    {
        round.rejected.insert(what.clone(), (Instant::now(), errors::message(refusal).message));
    }
    if let Some((_, reason)) = round.rejected.get(&what) {
        round.notices.push(notice(Level::Error, format!("cannot {what}: {reason}")));
    }
}
