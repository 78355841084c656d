//! Everything that sends packages to a queue by name, and so keeps it from being deleted, pruned or expiring.

use std::collections::BTreeSet;

use wharf_base::types::QueueName;

use crate::index::mark;
use crate::model::alert::targets;
use crate::model::command::{Alert, Route};
use crate::model::owners::Referrer;
use crate::model::scheduling::{BatchView, ScheduleView};
use crate::model::settings::Settings;
use crate::model::version;

/// The target queue, and the type and name of what refers to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct References(BTreeSet<(QueueName, Referrer, Box<str>)>);

impl References {
    /// What refers to a queue under the machine version `in_force`.
    pub fn to<'a>(&'a self, queue: &'a QueueName, in_force: u32) -> impl Iterator<Item = (Referrer, &'a str)> {
        let all =
            self.0.range((queue.clone(), Referrer::Route, "".into())..).take_while(move |(target, ..)| target == queue);
        all.map(|(_, referrer, name)| (*referrer, &**name))
            .filter(move |(referrer, _)| *referrer != Referrer::Batch || in_force >= version::CALLBACK_QUEUES)
    }

    pub fn set_route(&mut self, route: &Route, present: bool) {
        self.set(&route.queue, Referrer::Route, &route.name, present);
    }

    pub fn set_alert(&mut self, alert: &Alert, present: bool) {
        targets(alert).for_each(|queue| self.set(queue, Referrer::Alert, &alert.name, present));
    }

    pub fn set_schedule(&mut self, name: &QueueName, schedule: &ScheduleView, present: bool) {
        self.set(schedule.queue(), Referrer::Schedule, name.as_str(), present);
    }

    pub fn set_dead_letters(&mut self, queue: &QueueName, settings: &Settings, present: bool) {
        self.set(&settings.dead_letter_queue, Referrer::Queue, queue.as_str(), present);
    }

    pub fn set_batch(&mut self, batch: &BatchView, present: bool) {
        self.set(&batch.callback.queue, Referrer::Batch, &batch.name, present && batch.is_active());
    }

    fn set(&mut self, target: &str, referrer: Referrer, name: &str, present: bool) {
        if let Ok(target) = QueueName::parse(target) {
            mark(&mut self.0, (target, referrer, name.into()), present);
        }
    }
}
