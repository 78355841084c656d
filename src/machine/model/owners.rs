//! The principals that private queues, routes, alerts, schedules and dead-letter settings belong to.

use std::collections::BTreeMap;
use std::sync::Arc;

use wharf_base::types::QueueName;
use wharf_base::types::permission::{Action, Permissions};

use crate::model::command::{Authority, NewPackage};
use crate::model::labels::claimed_origin;
use crate::model::reject::Reject;
use crate::tables::ids::hash_of;

/// A type of object that sends packages to a queue. The numbers are those of the API, and are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Referrer {
    Route = 1,
    Alert,
    Schedule,
    /// A queue, with its `dead_letter_queue`.
    Queue,
    /// An open or sealed batch, with its callback.
    Batch,
}

impl Referrer {
    pub const ALL: [Self; 5] = [Self::Route, Self::Alert, Self::Schedule, Self::Queue, Self::Batch];

    /// Why `queue` cannot be deleted while the referrer with this name exists.
    pub(crate) fn refusal(self, name: &str, queue: &QueueName) -> Reject {
        let (name, queue) = (name.to_owned(), queue.to_string());
        match self {
            Self::Route => Reject::QueueRouted { queue, route: name },
            Self::Alert => Reject::QueueAlerted { queue, alert: name },
            Self::Schedule => Reject::QueueScheduled { queue, schedule: name },
            Self::Queue => Reject::QueueReferred { queue, by: name },
            Self::Batch => Reject::QueueHasBatch { queue, batch: name },
        }
    }
}

/// The principal that last defined a referrer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Owner {
    pub principal: Arc<str>,
    /// It was an administrator then, so the referrer does not depend on its permissions.
    pub is_admin: bool,
    /// It lacks a permission that the referrer needs.
    pub suspended: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Owners(BTreeMap<Referrer, BTreeMap<Arc<str>, Owner>>);

impl Owners {
    pub fn get(&self, referrer: Referrer, name: &str) -> Option<&Owner> {
        self.0.get(&referrer)?.get(name)
    }

    pub fn is_suspended(&self, referrer: Referrer, name: &str) -> bool {
        self.get(referrer, name).is_some_and(|owner| owner.suspended)
    }

    pub fn insert(&mut self, referrer: Referrer, name: Arc<str>, owner: Owner) {
        self.0.entry(referrer).or_default().insert(name, owner);
    }

    pub fn remove(&mut self, referrer: Referrer, name: &str) {
        self.0.get_mut(&referrer).map(|owners| owners.remove(name));
    }

    pub fn iter(&self) -> impl Iterator<Item = (Referrer, &Arc<str>, &Owner)> {
        self.0.iter().flat_map(|(referrer, owners)| owners.iter().map(|(name, owner)| (*referrer, name, owner)))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct PrivateQueue {
    /// Empty if the queue was created automatically.
    pub owner: Arc<str>,
    /// The queue also counts against the quotas that match this. See [`Permissions::home`].
    pub home: Arc<str>,
    /// The revision at which it was deleted. 0: it exists.
    pub deleted: u64,
}

/// The owners of private queues. A deleted queue keeps its owner for a while, because it has a history and can get late
/// replies.
#[derive(Clone, Debug, Default)]
pub struct PrivateQueues(pub(crate) BTreeMap<QueueName, PrivateQueue>);

impl PrivateQueues {
    /// Part of the machine version.
    const MAX_DELETED: usize = 8_192;

    pub fn owner(&self, queue: &str) -> Option<&str> {
        self.0.get(queue).map(|queue| &*queue.owner).filter(|owner| !owner.is_empty())
    }

    /// Whether ownership keeps a principal that is not an administrator from acting on this name.
    pub fn excludes(&self, principal: &str, permissions: &Permissions, action: Action, name: &str) -> bool {
        action.is_on_queues()
            && self.owner(name).is_some_and(|owner| owner != principal)
            && !permissions.names_private(action, name)
    }

    /// Forgets the older half of the deleted queues, if there are too many.
    pub(crate) fn forget_deleted(&mut self) {
        let mut deleted: Vec<u64> =
            self.0.values().map(|queue| queue.deleted).filter(|revision| *revision > 0).collect();
        if deleted.len() > Self::MAX_DELETED {
            deleted.sort_unstable();
            let oldest_kept = deleted[deleted.len() - Self::MAX_DELETED / 2];
            self.0.retain(|_, queue| queue.deleted == 0 || queue.deleted >= oldest_kept);
        }
    }
}

/// What a package of this principal must remember of its permissions. An empty `queue` stands for any.
pub fn authority(
    package: &NewPackage,
    queue: &str,
    principal: &str,
    allows: impl Fn(Action, &str) -> bool,
) -> Option<Authority> {
    let mut authority = Authority::default();
    if package.flow.as_ref().is_some_and(|flow| !flow.unique.is_empty()) {
        authority.submitter = hash_of(principal);
        authority.no_cancel = !allows(Action::Manage, queue);
    }
    if !package.forward_to.is_empty() {
        authority.no_queue = !allows(Action::Submit, &package.forward_to);
        authority.no_subject = !allows(Action::Publish, &package.forward_to);
    }
    // The state machine checks the queues of a publish.
    authority.continuation =
        package.authority.is_some_and(|asked| asked.continuation) && (queue.is_empty() || allows(Action::Work, queue));
    authority.depth = package.authority.filter(|_| authority.continuation).map_or(0, |asked| asked.depth);
    // A queue's manager may import its dead letters, for example from an archive. A publish would put them in other teams' queues.
    authority.forged_labels = claimed_origin(&package.labels)
        .is_some_and(|origin| queue.is_empty() || !(allows(Action::Manage, origin) && allows(Action::Submit, origin)));
    (authority != Authority::default()).then_some(authority)
}
