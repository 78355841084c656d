//! `OnBehalf`, `ChargeQueues` and `Adopt`, which assign owners, and the suspension of what an owner is no longer permitted to do.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use wharf_base::proto::internal::change_schedule::Change;
use wharf_base::types::QueueName;
use wharf_base::types::permission::Action;

use crate::machine::{Machine, Meta};
use crate::model::command::{Adopt, ChargeQueues, CreateQueue, OnBehalf, Op, Reply};
use crate::model::owners::{Owner, PrivateQueue, Referrer};
use crate::model::reject::{Reject, Result};
use crate::model::version;

/// The referrers that a command defines, if it succeeds.
fn defined(op: &Op) -> Vec<(Referrer, &str)> {
    match op {
        Op::CreateQueue(op) => vec![(Referrer::Queue, &op.name)],
        Op::UpdateQueue(op) if op.settings.as_ref().is_some_and(|new| new.dead_letter_queue.is_some()) => {
            vec![(Referrer::Queue, &op.name)]
        }
        Op::CreateRoute(op) => op.route.iter().map(|route| (Referrer::Route, &*route.name)).collect(),
        Op::CreateAlert(op) => op.alert.iter().map(|alert| (Referrer::Alert, &*alert.name)).collect(),
        Op::ChangeSchedule(op) if matches!(op.change, Some(Change::Create(_))) => vec![(Referrer::Schedule, &op.name)],
        Op::ApplyTopology(op) => {
            let queues = op.queues.iter().map(|queue| (Referrer::Queue, &*queue.name));
            let routes = op.routes.iter().map(|route| (Referrer::Route, &*route.name));
            let alerts = op.alerts.iter().map(|alert| (Referrer::Alert, &*alert.name));
            queues
                .chain(routes)
                .chain(alerts)
                .chain(op.schedules.iter().map(|schedule| (Referrer::Schedule, &*schedule.name)))
                .collect()
        }
        _ => Vec::new(),
    }
}

impl Machine {
    /// Whether the effect of a command depends on its principal, so that it must be proposed in an `OnBehalf`.
    pub fn needs_principal(&self, op: &Op) -> bool {
        self.state.has(version::ISOLATION)
            && match op {
                Op::Publish(op) => {
                    self.state.has(version::OWNER_PAYS)
                        || !self.state.quotas.is_empty()
                        || op.package.iter().any(|new| !new.reply_to.is_empty() || !new.forward_to.is_empty())
                        || op.package.iter().flat_map(|new| new.authority).any(|authority| authority.continuation)
                }
                op => !defined(op).is_empty(),
            }
    }

    pub(crate) fn on_behalf(&mut self, meta: Meta, by: &OnBehalf) -> Result<Reply> {
        let op = by.command.as_ref().and_then(|command| command.op.as_ref());
        let Some(op) = op.filter(|op| matches!(op, Op::Publish(_)) || !defined(op).is_empty()) else {
            return Err(Reject::BadField {
                field: "command".to_owned(),
                problem: "cannot run on behalf of a principal".to_owned(),
            });
        };
        let queues = match op {
            Op::ApplyTopology(topology) if topology.only_first && self.state.declared.0 != 0 => {
                return self.run(meta, op);
            }
            Op::ApplyTopology(topology) => &topology.queues[..],
            Op::CreateQueue(queue) => std::slice::from_ref(queue),
            _ => &[],
        };
        // A private queue gets its owner first, because that selects its quotas.
        let (before, revision) = (self.state.private_queues.clone(), self.state.revision);
        self.pending.publisher = (!by.is_admin).then(|| by.principal.clone());
        self.pending.invalid_for.extend(by.invalid_for.iter().cloned());
        let result =
            queues.iter().try_for_each(|queue| self.claim_private_queue(by, queue)).and_then(|()| self.run(meta, op));
        self.pending.publisher = None;
        self.pending.invalid_for.clear();
        if result.is_err() {
            self.state.private_queues = before;
            return result;
        }
        if !Arc::ptr_eq(&before, &self.state.private_queues) {
            Arc::make_mut(&mut self.state.private_queues).forget_deleted();
        }
        // What an administrator defined stays theirs until someone changes it.
        let names = defined(op)
            .into_iter()
            .filter_map(|(referrer, name)| self.reference(referrer, name))
            .filter(|found| found.revision > revision || !found.owner.is_some_and(|owner| owner.is_admin))
            .map(|found| (found.referrer, found.name.into()));
        self.set_owner(names.collect(), &by.principal, by.is_admin);
        result
    }

    fn claim_private_queue(&mut self, by: &OnBehalf, queue: &CreateQueue) -> Result<()> {
        let Some(name) = QueueName::parse(&queue.name).ok().filter(QueueName::is_private) else { return Ok(()) };
        if !by.is_admin && !self.permissions_of(&by.principal)(Action::Manage, name.as_str()) {
            return Err(Reject::Denied {
                principal: by.principal.clone(),
                needs: format!("the permission `manage:{name}`"),
            });
        }
        if self.index.queue_by_name.contains_key(&name) {
            return Ok(());
        }
        let home = self.home_of(&by.principal).unwrap_or_else(|| name.as_str().into());
        let owners = &mut Arc::make_mut(&mut self.state.private_queues).0;
        // An administrator's permanent queue is an ordinary one that happens to be in this namespace.
        if by.is_admin && queue.settings.as_ref().and_then(|settings| settings.expire_after_idle_ms).unwrap_or(0) == 0 {
            owners.remove(&name);
        } else {
            owners.insert(name, PrivateQueue { owner: by.principal.as_str().into(), home, deleted: 0 });
        }
        Ok(())
    }

    /// The pattern whose quotas a principal's private queues count against.
    fn home_of(&self, principal: &str) -> Option<Arc<str>> {
        let permissions = self.stored_permissions(principal);
        let homes = if self.state.has(version::OWNER_PAYS) {
            permissions.own_patterns()
        } else {
            permissions.homes().collect()
        };
        homes.into_iter().min_by_key(|home| Reverse(self.state.quotas_for(home).len())).map(Arc::from)
    }

    /// Whether a queue needs a `ChargeQueues` before a principal's package can create it.
    pub fn needs_charge(&self, principal: &str, queue: &str) -> bool {
        self.state.has(version::OWNER_PAYS)
            && self.state.cluster.auto_create_queues
            && !self.state.private_queues.0.contains_key(queue)
            && self.index.queue(queue).is_none()
            && self.home_of(principal).is_some()
    }

    /// Until a queue is created, its record is kept like that of a deleted one.
    pub(crate) fn on_charge_queues(&mut self, op: &ChargeQueues) -> Reply {
        let Some(home) = self.home_of(&op.principal) else { return Reply::Done };
        for name in op.queues.iter().filter_map(|name| QueueName::parse(name).ok()).filter(QueueName::is_private) {
            if self.needs_charge(&op.principal, name.as_str()) {
                let queue =
                    PrivateQueue { owner: Arc::default(), home: home.clone(), deleted: self.state.next_revision().0 };
                Arc::make_mut(&mut self.state.private_queues).0.insert(name, queue);
            }
        }
        Arc::make_mut(&mut self.state.private_queues).forget_deleted();
        Reply::Done
    }

    fn set_owner(&mut self, referrers: Vec<(Referrer, Arc<str>)>, principal: &str, is_admin: bool) {
        if referrers.is_empty() {
            return;
        }
        let permitted: Vec<bool> = {
            let allows = self.permissions_of(principal);
            referrers
                .iter()
                .map(|(referrer, name)| {
                    is_admin || !self.state.access.is_enabled() || self.is_permitted(*referrer, name, &allows)
                })
                .collect()
        };
        self.note_routing_change();
        let principal: Arc<str> = principal.into();
        for ((referrer, name), permitted) in referrers.into_iter().zip(permitted) {
            self.state.owners.insert(
                referrer,
                name,
                Owner { principal: principal.clone(), is_admin, suspended: !permitted },
            );
        }
    }

    /// Suspends or resumes referrers after a change of permissions.
    pub(crate) fn review_owners(&mut self) {
        let mut by_principal = BTreeMap::<_, Vec<_>>::new();
        for (referrer, name, owner) in self.state.owners.iter().filter(|(.., owner)| !owner.is_admin) {
            by_principal.entry(owner.principal.clone()).or_default().push((referrer, name.clone()));
        }
        by_principal.into_iter().for_each(|(principal, referrers)| self.set_owner(referrers, &principal, false));
    }

    pub(crate) fn on_adopt(&mut self, op: &Adopt) -> Reply {
        let owned = self.state.owners.iter().filter(|(.., owner)| *owner.principal == *op.from);
        let owned: Vec<_> = owned.map(|(referrer, name, _)| (referrer, name.clone())).collect();
        let count = owned.len() as u64;
        self.set_owner(owned, &op.to, true);
        self.state.next_revision();
        Reply::Count(count)
    }
}
