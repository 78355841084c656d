//! What happened to packages: every change of a package's state, for whoever follows them; and to attributes.
//!
//! Invariants: the changes of a batch stand in the order of their revisions, and are the same on
//! every node. Each carries the package as it stood just then, by reference: nothing is copied, and a
//! payload is never kept by one. A package that is removed once it is finished makes none: its end
//! was told.

mod list;

use std::mem::size_of;
use std::sync::Arc;

pub use list::ChangeList;
use wharf_base::types::{Cause, Fence, PackageId, QueueName, Revision, State as Phase, Wall};

use crate::model::body::{PackageBody, Profile};
use crate::model::command::NewPackage;
use crate::model::package::{Carried, Package};
use crate::model::settings::Settings;
use crate::model::state::Clocks;
use crate::model::view::{AttributeView, FailureView, PackageView};

/// One change of one package, as it goes into a [`ChangeList`] and is read from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The package's own revision after it.
    pub revision: Revision,
    /// None: the package is new.
    pub from: Option<Phase>,
    pub to: Phase,
    /// How a lease ended, if one did without a completion or a cancel.
    pub lease_end: Option<LeaseEnd>,
    /// What the queue wants to have kept of the past: as in its settings.
    pub history: u32,
    pub profile: &'a Arc<Profile>,
    pub id: &'a PackageId,
    pub create: Wall,
    pub priority: u32,
    pub max_attempts: u32,
    pub attempts: u32,
    /// The lease that was granted, or the latest one.
    pub fence: Fence,
    /// Who got the lease, or had it; else who had the last one, once the package is finished.
    pub holder: Option<&'a Arc<Holder>>,
    /// The calendar when it happened.
    pub time: Wall,
    /// SCHEDULED: when it is due. LEASED: when the lease ends, if its time runs.
    pub until: Option<Wall>,
    pub create_revision: Revision,
    /// What few packages carry.
    pub carried: Option<&'a Arc<Carried>>,
}

/// Who has a package or had it, by name. All changes that tell of one session share it: they are many, and kept for a while.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    pub worker: Arc<str>,
    /// None: the lease was over before.
    pub session: Option<Arc<str>>,
}

/// One change of an attribute.
#[derive(Clone, Debug, PartialEq)]
pub struct AttributeChange {
    pub revision: Revision,
    /// As it was set; or as it was last.
    pub attribute: Arc<AttributeView>,
    pub deleted: bool,
}

/// A package that was published, for who listens.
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
    /// Without anybody's fault.
    pub const fn free(cause: Cause) -> Option<Self> {
        Some(Self { cause, charged: false })
    }

    /// To be counted.
    pub const fn charged(cause: Cause) -> Option<Self> {
        Some(Self { cause, charged: true })
    }
}

impl<'a> Change<'a> {
    pub fn queue(&self) -> &'a QueueName {
        &self.profile.queue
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

    /// The package as it stood after the change, without its payload.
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
            seq: 0,
            create_revision: self.create_revision,
            revision: self.revision,
        }
    }

    /// About what it keeps in memory for as long as it is kept, were it the only one to do so.
    pub fn bytes(&self) -> usize {
        self.own_bytes() + self.profile.options.bytes()
    }

    /// The same without what its profile has.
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
    /// Tells of a package of a queue with these `settings`, which has just moved on `from` another state, into or out of
    /// `holder`'s hands if it was or is leased.
    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        (package, settings, now): (&Package, &Settings, Clocks),
        from: Option<Phase>,
        holder: Option<&Arc<Holder>>,
        lease_end: Option<LeaseEnd>,
    ) {
        let body = &package.body;
        let last_worker = package.extra.as_ref().filter(|_| holder.is_none()).and_then(|extra| extra.worker.clone());
        let last_holder = last_worker.map(|worker| Arc::new(Holder { worker, session: None }));
        let until = match package.phase {
            Phase::Scheduled if package.ticks.0 == 0 => body.not_before(),
            Phase::Scheduled => Some(now.wall_of(package.ticks)),
            Phase::Leased => package.is_running().then(|| now.wall_of(package.ticks)),
            _ => None,
        };
        self.push(Change {
            revision: package.revision,
            from,
            to: package.phase,
            lease_end,
            history: settings.history,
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
