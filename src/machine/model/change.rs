//! Change events for watchers: package state transitions, attribute changes and publishes.
//!
//! Invariants: the changes of a log entry are in revision order, and are the same on every node. Each refers to the
//! package as it was at that moment, without copying it or retaining its payload. Removing a finished package emits no
//! change, because its final state was already reported.

mod list;

use std::mem::size_of;
use std::sync::Arc;

pub use list::ChangeList;
use wharf_base::proto::v1::History;
use wharf_base::types::{Cause, Fence, PackageId, QueueName, Revision, State as Phase, Wall};

use crate::model::body::PackageBody;
use crate::model::command::NewPackage;
use crate::model::details::DETAILED;
use crate::model::package::{Carried, Package};
use crate::model::profile::Profile;
use crate::model::settings::Settings;
use crate::model::state::Clocks;
use crate::model::view::{AttributeView, FailureView, PackageView};

/// One change of one package, as it goes into a [`ChangeList`] and is read from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The package's revision after the change.
    pub revision: Revision,
    /// None: the package is new.
    pub from: Option<Phase>,
    pub to: Phase,
    /// How a lease ended, if one did without a completion or a cancel.
    pub lease_end: Option<LeaseEnd>,
    /// The queue's `history` setting, or [`DETAILED`].
    pub history: u32,
    /// A purge, or the deletion of its queue, has cancelled a package that never ran.
    pub is_purged: bool,
    pub profile: &'a Profile,
    pub id: &'a PackageId,
    pub create: Wall,
    pub priority: u32,
    pub max_attempts: u32,
    pub attempts: u32,
    /// The lease that was granted, or the latest one.
    pub fence: Fence,
    /// The holder of the lease that started or ended. Otherwise, for a finished package, its last holder.
    pub holder: Option<&'a Arc<Holder>>,
    /// The wall-clock time of the change.
    pub time: Wall,
    /// SCHEDULED: when it is due. LEASED: when the lease ends, if the package is running.
    pub until: Option<Wall>,
    pub create_revision: Revision,
    /// Rarely present fields.
    pub carried: Option<&'a Arc<Carried>>,
}

const FAILURES: u32 = History::Failures as u32;

/// The current or last holder of a package. A session's changes share one, because they are numerous and long-lived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub worker: Arc<str>,
    /// `None` if the lease had already ended.
    pub session: Option<Arc<str>>,
}

/// One change of an attribute.
#[derive(Clone, Debug, PartialEq)]
pub struct AttributeChange {
    pub revision: Revision,
    /// The new value, or the last one if it was deleted.
    pub attribute: Arc<AttributeView>,
    pub deleted: bool,
}

/// A published package, for subscribers.
#[derive(Clone, Debug, PartialEq)]
pub struct Publication {
    pub revision: Revision,
    pub subject: String,
    pub package: NewPackage,
    pub time: Wall,
}

/// How a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseEnd {
    pub cause: Cause,
    /// It counts as an attempt.
    pub charged: bool,
}

impl LeaseEnd {
    /// Does not count as an attempt.
    pub const fn free(cause: Cause) -> Option<Self> {
        Some(Self { cause, charged: false })
    }

    /// Counts as an attempt.
    pub const fn charged(cause: Cause) -> Option<Self> {
        Some(Self { cause, charged: true })
    }
}

impl<'a> Change<'a> {
    pub fn queue(&self) -> &'a QueueName {
        self.profile.queue()
    }

    #[inline]
    pub fn failure(&self) -> Option<&'a FailureView> {
        self.carried?.failure.as_deref()
    }

    pub fn worker(&self) -> Option<&'a Arc<str>> {
        Some(&self.holder?.worker)
    }

    /// The session that got the lease, or had it.
    pub fn session(&self) -> Option<&'a Arc<str>> {
        self.holder?.session.as_ref()
    }

    /// The package after the change, without its payload.
    pub fn package(&self) -> PackageView {
        let leased = self.to == Phase::Leased;
        let priority = u8::try_from(self.priority).ok();
        let body = PackageBody::new(self.profile.clone(), self.id.clone(), priority, self.create, &[]);
        let carried = self.carried.map(|carried| Carried::clone(carried)).unwrap_or_default();
        PackageView {
            body: Some(body),
            queue: self.queue().clone(),
            id: self.id.clone(),
            state: self.to,
            priority: self.priority,
            max_attempts: self.max_attempts,
            attempts: self.attempts,
            fence: self.fence,
            worker: self.worker().filter(|_| leased || self.to.is_finished()).cloned(),
            session: self.session().filter(|_| leased).cloned(),
            lease_expire: self.until.filter(|_| leased),
            due: self.until.filter(|until| self.to == Phase::Scheduled && until.0 > 0),
            finish: self.to.is_finished().then_some(self.time),
            checkpoint: carried.checkpoint,
            result: carried.result,
            result_content_type: carried.result_content_type.unwrap_or_else(|| "".into()),
            result_evicted: false,
            moved_to: carried.moved_to,
            last_failure: carried.failure.as_deref().cloned(),
            inputs: carried.inputs,
            run: None,
            seq: 0,
            create_revision: self.create_revision,
            revision: self.revision,
        }
    }

    /// The approximate memory that this change retains, assuming nothing is shared.
    pub fn bytes(&self) -> usize {
        self.own_bytes() + self.profile.bytes()
    }

    /// Like [`Self::bytes`], without the profile.
    #[inline]
    pub(crate) fn own_bytes(&self) -> usize {
        let carried = self.carried.map_or(0, |carried| {
            let failure =
                carried.failure.as_ref().map_or(0, |failure| size_of::<FailureView>() + failure.message.len());
            size_of::<Carried>() + carried.checkpoint.len() + carried.result.len() + failure
        });
        list::ALONE_BYTES + self.id.len() + carried
    }
}

impl ChangeList {
    /// Records a package's transition out of `from`. `holder` is set if the package was or is leased.
    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        (package, settings, now): (&Package, &Settings, Clocks),
        from: Option<Phase>,
        holder: Option<&Arc<Holder>>,
        lease_end: Option<LeaseEnd>,
        is_purged: bool,
    ) {
        let body = &package.body;
        let last_worker = package.extra.as_ref().filter(|_| holder.is_none()).and_then(|extra| extra.worker.clone());
        let last_holder = last_worker.map(|worker| Arc::new(Holder { worker, session: None }));
        let until = match package.phase {
            Phase::Scheduled if package.ticks.0 == 0 => package.due(),
            Phase::Scheduled => Some(now.wall_of(package.ticks)),
            Phase::Leased => package.is_running().then(|| now.wall_of(package.ticks)),
            _ => None,
        };
        self.push(Change {
            revision: package.revision(),
            from,
            to: package.phase,
            lease_end,
            history: match settings.history {
                _ if settings.history_details => DETAILED,
                // Otherwise the history of a job that has died and completed after all would end with its death.
                FAILURES if package.phase == Phase::Completed && package.original().is_some() => History::All as u32,
                history => history,
            },
            is_purged,
            priority: body.priority().map_or(settings.default_priority, u32::from),
            max_attempts: body.max_attempts().unwrap_or(settings.max_attempts),
            attempts: package.attempts,
            fence: package.fence,
            holder: holder.or(last_holder.as_ref()),
            time: now.wall,
            until,
            carried: package.carried(),
            create_revision: package.create_revision,
            profile: body.profile(),
            id: body.id(),
            create: body.create(),
        });
    }
}
