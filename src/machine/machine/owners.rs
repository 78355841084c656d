//! What the owner of a route, alert, schedule or dead-letter setting is permitted to do.

use std::sync::Arc;

use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::QueueName;
use wharf_base::types::permission::{Action, Permissions};

use crate::machine::Machine;
use crate::model::alert::Event;
use crate::model::command::Schedule;
use crate::model::owners::{PrivateQueues, Referrer};
use crate::model::reject::{Reject, Result};

fn may_schedule(schedule: &Schedule, allows: impl Fn(Action, &str) -> bool) -> bool {
    let any = |actions: &[Action], name: &str| name.is_empty() || actions.iter().any(|action| allows(*action, name));
    schedule.package.as_ref().is_some_and(|package| {
        any(&[Action::Submit, Action::Manage], &package.queue)
            && any(&[Action::Submit], &package.reply_to)
            && any(&[Action::Submit, Action::Publish], &package.forward_to)
    })
}

impl Machine {
    pub fn private_queues(&self) -> &Arc<PrivateQueues> {
        &self.state.private_queues
    }

    pub(crate) fn stored_permissions(&self, principal: &str) -> Permissions {
        self.state.access.principals.get(principal).map(|stored| Permissions::stored(&stored.allow)).unwrap_or_default()
    }

    pub(crate) fn permissions_of(&self, principal: &str) -> impl Fn(Action, &str) -> bool {
        self.allowed_by(principal, self.stored_permissions(principal))
    }

    pub(crate) fn allowed_by(&self, principal: &str, permissions: Permissions) -> impl Fn(Action, &str) -> bool {
        move |action, name| {
            permissions.allows_some(Action::Admin)
                || (permissions.allows(action, name)
                    && !self.state.private_queues.excludes(principal, &permissions, action, name))
        }
    }

    /// Whether a schedule would run if this principal owned it.
    pub fn may_own_schedule(&self, principal: &str, schedule: &Schedule) -> bool {
        may_schedule(schedule, self.permissions_of(principal))
    }

    pub(crate) fn check_not_suspended(&self, referrer: Referrer, name: &QueueName) -> Result<()> {
        match self.state.owners.get(referrer, name.as_str()).filter(|owner| owner.suspended) {
            Some(owner) => Err(Reject::Denied {
                principal: owner.principal.to_string(),
                needs: format!(
                    "the permissions with which it created `{name}`. Create or apply that again to become its owner"
                ),
            }),
            None => Ok(()),
        }
    }

    /// Whether a referrer does only what `allows` permits. The API checks the same when one is defined.
    pub(crate) fn is_permitted(&self, referrer: Referrer, name: &str, allows: impl Fn(Action, &str) -> bool) -> bool {
        let any =
            |actions: &[Action], name: &str| name.is_empty() || actions.iter().any(|action| allows(*action, name));
        let delivers = |queue: &str| any(&[Action::Submit, Action::Manage], queue);
        match referrer {
            Referrer::Route => self.state.routes.get(name).is_some_and(|route| {
                let subjects = match &route.stored.pattern {
                    Some(Pattern::Exact(subjects) | Pattern::Glob(subjects)) => subjects,
                    Some(Pattern::Regex(_)) | None => ">",
                };
                delivers(&route.stored.queue) && allows(Action::Subscribe, subjects)
            }),
            Referrer::Alert => self.state.alerts.get(name).is_some_and(|alert| {
                delivers(&alert.stored.queue)
                    && match alert.stored.when.as_ref().map(Event::of) {
                        Some((Event::NodeAlarm, _)) | None => allows(Action::Manage, name),
                        Some((_, "")) => allows(Action::Read, "*/*"),
                        Some((_, queue)) => allows(Action::Read, queue),
                    }
            }),
            Referrer::Schedule => {
                self.state.schedules.get(name).is_some_and(|view| may_schedule(&view.stored, &allows))
            }
            Referrer::Queue => self.index.queue(name).is_some_and(|number| {
                let target = &self.state.queues.at(number).settings.dead_letter_queue;
                let sees = |queue: &str| any(&[Action::Work, Action::ReadPayload], queue);
                delivers(target) && allows(Action::Manage, name) && (sees(name) || !sees(target))
            }),
            Referrer::Batch => true,
        }
    }
}
