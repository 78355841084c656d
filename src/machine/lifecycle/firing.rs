//! Sends an alert's notifications as packages with a JSON payload.

use std::fmt::Write as _;
use std::sync::Arc;

use wharf_base::types::{QueueName, limits};

use crate::lifecycle::capacity::Size;
use crate::lifecycle::origin::Origin;
use crate::machine::Machine;
use crate::machine::quotas::Margin;
use crate::model::alert::{ALERT, Alert, EVENT, Event, EventDetail, KIND, Notification, WEBHOOKS, targets};
use crate::model::command::NewPackage;
use crate::model::owners::Referrer;
use crate::model::package::OVERHEAD_BYTES;
use crate::model::reject::{Reject, Result};
use crate::model::{QueueNo, truncate, version};
use crate::tables::ids::hash_of;

/// An alert may exceed the memory budget while each of its queues holds less than this. Part of the machine version.
const RESERVE_BYTES: u64 = 32 << 10;

fn notification_id(alert: &QueueName, number: u64) -> String {
    format!("{}#{number}", truncate(alert.as_str(), limits::MAX_ID_BYTES - "#18446744073709551615".len()))
}

impl Machine {
    /// Sends one package to each of the alert's destinations. Fails if any of them is full.
    pub(crate) fn fire(&mut self, name: &QueueName, notification: Notification) -> Result<()> {
        let Some(alert) = self.state.alerts.get(name).cloned() else { return Ok(()) };
        self.check_not_suspended(Referrer::Alert, name)?;
        let number = alert.fired + 1;
        let payload = self.payload(&alert, number, &notification);
        let targets: Vec<QueueNo> = targets(&alert.stored).filter_map(|target| self.index.queue(target)).collect();
        self.check_alert_capacity(&targets, payload.len(), self.has_alert_reserve(name, &alert))?;
        let event = match (&notification, &alert.stored.when) {
            (Notification::Test, _) | (_, None) => "test",
            (_, Some(when)) => Event::of(when).0.as_str(),
        };
        for target in targets {
            let package = NewPackage {
                id: notification_id(name, number),
                kind: KIND.into(),
                content_type: "application/json".into(),
                labels: [(ALERT.into(), name.to_string()), (EVENT.into(), event.into())].into(),
                content_hash: hash_of(&payload),
                payload: payload.clone().into(),
                ..NewPackage::default()
            };
            self.admit_derived(Origin::Alert, target, &package, number)?;
        }
        let wall = self.state.wall;
        if let Some(alert) = self.state.alerts.get_mut(name) {
            let alert = Arc::make_mut(alert);
            alert.fired = number;
            alert.last = Some(wall);
            match notification {
                Notification::Events(..) => (alert.waiting, alert.latest) = (0, EventDetail::default()),
                Notification::Raised(subject) => drop(alert.notified.insert(subject)),
                Notification::Cleared(subject) => drop(alert.notified.remove(&subject)),
                Notification::Test => {}
            }
        }
        Ok(())
    }

    /// Whether an alert may exceed the budget, so that it can report a full cluster. Alerts that nothing consumes stop at the
    /// reserve, and leave the headroom to completions. Webhooks share one queue, in which each may always have one call.
    fn has_alert_reserve(&self, name: &QueueName, alert: &Alert) -> bool {
        let previous_call = self.locate(WEBHOOKS, &notification_id(name, alert.fired));
        let is_calling = previous_call.is_some_and(|slot| !self.state.packages.at(slot).phase.is_finished());
        let is_short =
            |target: &str| self.index.queue(target).is_none_or(|queue| self.queue_bytes(queue) < RESERVE_BYTES);
        self.state.has(version::ALERT_RESERVE)
            && self.memory_needed() <= self.usable_memory()
            && targets(&alert.stored).all(|target| is_short(target) || (target == WEBHOOKS && !is_calling))
    }

    /// Checks queue limits and the memory budget, so that alerts cannot exhaust memory. Seals do not apply.
    fn check_alert_capacity(&mut self, targets: &[QueueNo], payload: usize, has_reserve: bool) -> Result<()> {
        let bytes = (payload + limits::MAX_ID_BYTES + OVERHEAD_BYTES) as u64;
        self.update_quota_usage();
        for target in targets {
            self.check_queue_limits(*target, Size { packages: 1, bytes, memory: 0 }, None)?;
            // An alert about a full queue must get through.
            for at in &self.index.of_queue(*target).charge.quotas {
                match self.check_quota(*at, Size { packages: 1, bytes, memory: bytes }.into(), Margin::Derived) {
                    // Other teams can use up a quota's share of the budgets.
                    Err(Reject::QuotaExceeded { unit: "memory" | "ids", .. }) if has_reserve => {}
                    result => result?,
                }
            }
        }
        if !self.reserve_memory(self.memory_cost(bytes, payload) * targets.len() as u64) && !has_reserve {
            return Err(self.over_budget());
        }
        Ok(())
    }

    /// Renders a notification as JSON.
    fn payload(&self, alert: &Alert, number: u64, notification: &Notification) -> String {
        let mut json = Json::begin();
        json.text("alert", &alert.stored.name);
        json.number("firing", number);
        let event = alert.stored.when.as_ref().map_or("", |when| Event::of(when).0.as_str());
        json.text("event", if *notification == Notification::Test { "test" } else { event });
        match notification {
            Notification::Events(count, occurrence) => {
                json.text("state", "fired");
                json.text("queue", &occurrence.queue);
                if !occurrence.id.is_empty() {
                    json.text("id", &occurrence.id);
                }
                json.text("detail", &occurrence.detail);
                json.number("count", *count);
            }
            Notification::Raised(subject) | Notification::Cleared(subject) => {
                json.text("state", if matches!(notification, Notification::Raised(_)) { "raised" } else { "cleared" });
                if let Some((value, above, unit)) = self.measure(&alert.stored) {
                    json.text("queue", subject);
                    json.number("value", value);
                    json.number("threshold", above);
                    json.text("unit", unit);
                } else {
                    json.text("id", subject);
                    json.text("detail", self.state.node_alarms.get(subject).map_or("", String::as_str));
                }
            }
            Notification::Test => json.text("state", "fired"),
        }
        json.number("time_ms", self.state.wall.0);
        json.end()
    }
}

/// A JSON object writer. Its output is replicated state, so it must not depend on a library's version.
struct Json(String);

impl Json {
    fn begin() -> Self {
        Self("{".to_owned())
    }

    fn key(&mut self, key: &str) {
        let comma = if self.0.len() > 1 { "," } else { "" };
        let _ = write!(self.0, "{comma}\"{key}\":");
    }

    fn number(&mut self, key: &str, value: u64) {
        self.key(key);
        let _ = write!(self.0, "{value}");
    }

    fn text(&mut self, key: &str, value: &str) {
        self.key(key);
        self.0.push('"');
        for c in value.chars() {
            match c {
                '"' | '\\' => self.0.extend(['\\', c]),
                c if u32::from(c) < 0x20 => drop(write!(self.0, "\\u{:04x}", u32::from(c))),
                c => self.0.push(c),
            }
        }
        self.0.push('"');
    }

    fn end(mut self) -> String {
        self.0.push('}');
        self.0
    }
}
