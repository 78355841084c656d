//! `CreateAlert`, `DeleteAlert`, and `Report`, with which nodes log events for alerts.

use std::collections::BTreeSet;
use std::sync::Arc;

use wharf_base::proto::internal::alert::When;
use wharf_base::proto::internal::report::Event as Reported;
use wharf_base::types::{QueueName, Ticks, Webhook, limits};

use crate::commands::expect;
use crate::machine::Machine;
use crate::model::alert::{Alert, Event, EventDetail, Notification, WEBHOOKS, detail, targets, webhook_settings};
use crate::model::command::{Alert as Stored, CreateAlert, DeleteAlert, Reply, Report};
use crate::model::owners::Referrer;
use crate::model::reject::{Reject, Result};
use crate::model::settings::Settings;
use crate::model::version;
use crate::model::view::AlertView;

impl Machine {
    pub(crate) fn on_create_alert(&mut self, op: &CreateAlert) -> Result<Reply> {
        let mut stored = op.alert.clone().unwrap_or_default();
        let name = check_alert(&mut stored)?;
        self.check_version(&stored)?;
        if let Some(alert) = self.state.alerts.get(&name) {
            return match alert.stored == stored {
                true => Ok(Reply::Alert(Arc::new(self.alert_view(alert)))),
                false => Err(Reject::AlertExists { alert: name.to_string() }),
            };
        }
        let watched = watched_queue_mut(&mut stored.when).map(|queue| queue.clone());
        for queue in [Some(stored.queue.clone()), watched].into_iter().flatten().filter(|queue| !queue.is_empty()) {
            self.queue_no(&queue)?;
        }
        if self.state.alerts.len() >= limits::MAX_ALERTS {
            return Err(Reject::TooManyAlerts { limit: limits::MAX_ALERTS as u64 });
        }
        if let Some((queue, settings)) = self.missing_webhook_queue(&stored)? {
            self.check_queue_count(0)?;
            self.create_queue(queue, settings);
        }
        Ok(Reply::Alert(Arc::new(self.insert_alert(name, stored))))
    }

    /// Rejects an HTTPS webhook until the machine version guarantees that every node supports it.
    pub(crate) fn check_version(&self, alert: &Stored) -> Result<()> {
        let (needs, in_force) = (version::SECURE_WEBHOOKS, self.state.version);
        let is_secure = Webhook::parse(&alert.webhook).is_ok_and(|hook| hook.is_secure());
        if is_secure && in_force < needs { Err(Reject::VersionTooLow { needs, in_force }) } else { Ok(()) }
    }

    /// The webhook queue to create, if the alert needs it and it does not exist.
    pub(crate) fn missing_webhook_queue(&self, alert: &Stored) -> Result<Option<(QueueName, Settings)>> {
        if alert.webhook.is_empty() {
            return Ok(None);
        }
        match self.index.queue(WEBHOOKS) {
            Some(number) if self.state.queues.at(number).deleting => {
                Err(Reject::SweepUnderWay { queue: WEBHOOKS.to_owned() })
            }
            Some(_) => Ok(None),
            None => {
                let name = QueueName::parse(WEBHOOKS).expect("the constant is a valid queue name");
                Ok(Some((name, webhook_settings(self.state.version))))
            }
        }
    }

    /// Creates or replaces a validated alert. A replacement keeps the firing count, which numbers the notifications. If
    /// it watches the same event and queue, it also keeps the rest of the state.
    pub(crate) fn insert_alert(&mut self, name: QueueName, stored: Stored) -> AlertView {
        let before = self.forget_alert(&name);
        self.index.references.set_alert(&stored, true);
        let same = before.as_ref().is_some_and(|before| subject(&before.stored) == subject(&stored));
        let revision = self.state.next_revision();
        let fresh = Alert {
            stored,
            revision,
            fired: 0,
            last: None,
            next: Ticks(0),
            raised: false,
            notified: BTreeSet::new(),
            waiting: 0,
            latest: EventDetail::default(),
        };
        let alert = match before.map(Arc::unwrap_or_clone) {
            None => fresh,
            Some(before) if same => Alert { stored: fresh.stored, revision, ..before },
            Some(before) => Alert { fired: before.fired, last: before.last, next: before.next, ..fresh },
        };
        let view = self.alert_view(&alert);
        self.add_alert(&name, alert);
        view
    }

    pub(crate) fn on_delete_alert(&mut self, op: &DeleteAlert) -> Result<Reply> {
        let not_found = || Reject::AlertNotFound { alert: op.name.clone() };
        let name = QueueName::parse(&op.name).map_err(|_| not_found())?;
        let alert = self.state.alerts.get(&name).ok_or_else(not_found)?;
        expect(alert.revision, op.if_revision)?;
        self.forget_alert(&name);
        self.state.next_revision();
        Ok(Reply::Done)
    }

    pub(crate) fn forget_alert(&mut self, name: &QueueName) -> Option<Arc<Alert>> {
        let alert = self.remove_alert(name)?;
        self.index.references.set_alert(&alert.stored, false);
        self.state.owners.remove(Referrer::Alert, name.as_str());
        Some(alert)
    }

    /// Events that no alert watches are ignored.
    pub(crate) fn on_report(&mut self, op: &Report) -> Result<Reply> {
        match &op.event {
            Some(Reported::SubmitsRefused(report)) => {
                let queue =
                    QueueName::parse(&report.queue).map_or_else(|_| report.queue.clone(), |name| name.to_string());
                let (queue, detail) = (detail(&queue), detail(&report.detail));
                self.record_event(
                    Event::SubmitRefused,
                    "",
                    report.count,
                    EventDetail { queue, id: String::new(), detail },
                );
            }
            Some(Reported::NodeAlarm(report)) if report.name.len() <= limits::MAX_IDENTIFIER_BYTES => {
                self.note_node_alarm(&report.name, report.raised, &report.detail);
            }
            Some(Reported::Test(name)) => {
                let found = QueueName::parse(name).ok().filter(|name| self.state.alerts.contains_key(name));
                let name = found.ok_or_else(|| Reject::AlertNotFound { alert: name.clone() })?;
                self.fire(&name, Notification::Test)?;
                return Ok(Reply::Alert(Arc::new(self.alert_named(name.as_str())?)));
            }
            Some(Reported::NodeAlarm(_)) | None => {}
        }
        Ok(Reply::Done)
    }
}

fn bad(field: &str, problem: String) -> Reject {
    Reject::BadField { field: format!("alert.{field}"), problem }
}

/// The event and queue that an alert watches. An empty queue means any.
pub(crate) fn subject(alert: &Stored) -> Option<(Event, &str)> {
    alert.when.as_ref().map(Event::of)
}

/// The condition's queue field, which may be empty.
fn watched_queue_mut(when: &mut Option<When>) -> Option<&mut String> {
    match when.as_mut()? {
        When::PackageDied(when) => Some(&mut when.queue),
        When::QueueDepth(when) => Some(&mut when.queue),
        When::QueueAge(when) => Some(&mut when.queue),
        When::WorkerLost(when) => Some(&mut when.queue),
        When::SubmitRefused(when) => Some(&mut when.queue),
        When::NodeAlarm(_) => None,
    }
}

/// Validates an alert, canonicalizes the names in it, and returns its own name.
pub(crate) fn check_alert(alert: &mut Stored) -> Result<QueueName> {
    let canonical = |field: &str, text: &str| {
        let name = QueueName::parse(text).map_err(|error| bad(field, error.to_string()))?;
        Ok(name.to_string())
    };
    alert.name = canonical("name", &alert.name)?;
    if !alert.queue.is_empty() {
        alert.queue = canonical("queue", &alert.queue)?;
    }
    let when = alert.when.as_ref().ok_or_else(|| bad("when", "an event is required".to_owned()))?;
    let (event, watched) = Event::of(when);
    let field = event.as_str();
    let watched = if watched.is_empty() { String::new() } else { canonical(&format!("{field}.queue"), watched)? };
    let (list, list_field) = match when {
        When::PackageDied(when) => (&when.kinds[..], "kinds"),
        When::NodeAlarm(when) => (&when.names[..], "names"),
        _ => (&[][..], ""),
    };
    let list_field = format!("{field}.{list_field}");
    if list.len() > limits::MAX_NAMES_PER_ALERT {
        let problem = format!("has {} items; the limit is {}", list.len(), limits::MAX_NAMES_PER_ALERT);
        return Err(bad(&list_field, problem));
    }
    if let Some(item) = list.iter().find(|item| item.len() > limits::MAX_IDENTIFIER_BYTES) {
        let problem = format!("has an item of {} bytes; the limit is {}", item.len(), limits::MAX_IDENTIFIER_BYTES);
        return Err(bad(&list_field, problem));
    }
    if matches!(when, When::QueueAge(when) if when.above_ms == 0) {
        return Err(bad("queue_age.above", "must be longer than zero".to_owned()));
    }
    let is_threshold = matches!(event, Event::QueueDepth | Event::QueueAge);
    if is_threshold && watched.is_empty() {
        return Err(bad(&format!("{field}.queue"), "is required for a threshold alert".to_owned()));
    }
    check_webhook(&alert.webhook)?;
    if targets(alert).next().is_none() {
        return Err(bad("queue", "a destination queue or a webhook is required".to_owned()));
    }
    if is_threshold && targets(alert).any(|target| target == watched) {
        return Err(bad("queue", "a threshold alert cannot send to the queue it monitors".to_owned()));
    }
    if let Some(queue) = watched_queue_mut(&mut alert.when) {
        *queue = watched;
    }
    QueueName::parse(&alert.name).map_err(|error| bad("name", error.to_string()))
}

fn check_webhook(url: &str) -> Result<()> {
    if url.len() > limits::MAX_WEBHOOK_BYTES {
        let problem = format!("is {} bytes; the limit is {}", url.len(), limits::MAX_WEBHOOK_BYTES);
        return Err(bad("webhook", problem));
    }
    if url.is_empty() {
        return Ok(());
    }
    Webhook::parse(url).map(drop).map_err(|error| bad("webhook", error.to_string()))
}
