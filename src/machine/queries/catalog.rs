//! Reads routes, alerts, schedules, batches, attributes and principals.

use std::ops::Bound;
use std::sync::Arc;

use wharf_base::proto::internal::alert::When;
use wharf_base::types::QueueName;

use crate::machine::Machine;
use crate::model::QueueNo;
use crate::model::alert::{Alert, Event, WEBHOOKS, list_matches};
use crate::model::queue::Route;
use crate::model::reject::{Reject, Result};
use crate::model::scheduling::{BatchView, ScheduleView};
use crate::model::state::Access;
use crate::model::view::{AlertView, AttributeView, RouteView};

impl Machine {
    pub fn attribute(&self, name: &str) -> Result<Arc<AttributeView>> {
        let found = self.state.attributes.get(name).cloned();
        found.ok_or_else(|| Reject::AttributeNotFound { attribute: name.to_owned() })
    }

    /// In the order of their names; at most so many, from after a name on, which need not be there any more.
    pub fn attributes_after(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<Arc<AttributeView>> {
        let from = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let names = self.state.attributes.range::<str, _>((from, Bound::Unbounded));
        let selected = names.take_while(|(name, _)| name.starts_with(prefix)).take(max);
        selected.map(|(_, attribute)| attribute.clone()).collect()
    }

    pub fn route(&self, name: &str) -> Result<RouteView> {
        let route = QueueName::parse(name).ok().and_then(|name| self.state.routes.get(&name));
        route.map(|route| route_view(route)).ok_or_else(|| Reject::RouteNotFound { route: name.to_owned() })
    }

    /// In the order of their names; at most so many, from after a name on, which need not be that of a route any more.
    pub fn routes_after(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<RouteView> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let routes = self.state.routes.range::<str, _>((from, Unbounded));
        let selected = routes.take_while(|(name, _)| name.as_str().starts_with(prefix)).take(max);
        selected.map(|(_, route)| route_view(route)).collect()
    }

    /// Up to `max` batches whose names start with `prefix` and sort after `after`.
    pub fn batches_after(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<Arc<BatchView>> {
        let from = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let batches = self.state.batches.range::<str, _>((from, Bound::Unbounded));
        batches.take_while(|(name, _)| name.starts_with(prefix)).take(max).map(|(_, batch)| batch.clone()).collect()
    }

    pub fn schedule(&self, name: &str) -> Result<Arc<ScheduleView>> {
        let found = QueueName::canonical(name).ok().and_then(|name| self.state.schedules.get(name)).cloned();
        found.ok_or_else(|| Reject::ScheduleNotFound { schedule: name.to_owned() })
    }

    /// Up to `max` schedules whose names start with `prefix` and sort after `after`.
    pub fn schedules_after(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<Arc<ScheduleView>> {
        let from = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let schedules = self.state.schedules.range::<str, _>((from, Bound::Unbounded));
        let schedules = schedules.take_while(|(name, _)| name.as_str().starts_with(prefix)).take(max);
        schedules.map(|(_, schedule)| schedule.clone()).collect()
    }

    /// The schedules that are not paused, the one that is due first.
    pub fn schedules_by_time(&self) -> impl Iterator<Item = &Arc<ScheduleView>> {
        self.index.catalog.due.iter().map(|(_, name)| &self.state.schedules[name])
    }

    pub fn access(&self) -> &Arc<Access> {
        &self.state.access
    }

    pub fn alert_named(&self, name: &str) -> Result<AlertView> {
        let alert = QueueName::parse(name).ok().and_then(|name| self.state.alerts.get(&name));
        alert.map(|alert| self.alert_view(alert)).ok_or_else(|| Reject::AlertNotFound { alert: name.to_owned() })
    }

    /// In the order of their names; at most so many, from after a name on, which need not be that of an alert any more.
    pub fn alerts_after(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<AlertView> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let from = after.filter(|after| *after >= prefix).map_or(Included(prefix), Excluded);
        let alerts = self.state.alerts.range::<str, _>((from, Unbounded));
        let selected = alerts.take_while(|(name, _)| name.as_str().starts_with(prefix)).take(max);
        selected.map(|(_, alert)| self.alert_view(alert)).collect()
    }

    pub(crate) fn alert_view(&self, alert: &Alert) -> AlertView {
        let stands = match &alert.stored.when {
            Some(When::NodeAlarm(when)) => self.state.node_alarms.keys().any(|name| list_matches(&when.names, name)),
            _ => alert.raised,
        };
        AlertView {
            alert: alert.stored.clone(),
            revision: alert.revision,
            raised: stands,
            fired: alert.fired,
            last: alert.last,
            waiting: alert.waiting,
        }
    }

    /// Some alert wants to hear of submits into this queue that are refused.
    pub fn minds_refusals(&self, queue: &str) -> bool {
        let watches = &self.index.watches;
        ["", queue].iter().any(|selected| watches.of(Event::SubmitRefused, selected).next().is_some())
    }

    /// The nodes' alarms as they were last reported; none: nobody wants to hear of them.
    pub fn node_alarms(&self) -> Option<Vec<String>> {
        let wanted = self.index.watches.wants(Event::NodeAlarm);
        wanted.then(|| self.state.node_alarms.keys().cloned().collect())
    }

    /// Webhooks are to be called, or may be soon.
    pub fn calls_webhooks(&self) -> bool {
        let waits = |number: &QueueNo| self.index.of_queue(*number).live() > 0;
        self.index.queue_by_name.get(WEBHOOKS).is_some_and(waits)
            || self.state.alerts.values().any(|alert| !alert.stored.webhook.is_empty())
    }
}

pub(crate) fn route_view(route: &Route) -> RouteView {
    RouteView { route: route.stored.clone(), revision: route.revision }
}
