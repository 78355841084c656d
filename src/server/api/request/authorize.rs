//! Checks a caller's permissions, records denials and changes in the audit log, and ends calls whose grant has ended.
//! `rules` says which checks each RPC needs.

use std::task::Poll;

use futures::{FutureExt, StreamExt};
use tonic::Status;
use wharf_base::proto::v1;
use wharf_base::types::name::PRIVATE;
use wharf_base::types::permission::{Action, Needed, Permissions};
use wharf_base::types::{QueueName, limits};
use wharf_machine::Reject;
use wharf_machine::access::{Referrer, authority};
use wharf_machine::alerts::{NOTIFIER, WEBHOOKS};
use wharf_machine::command::NewPackage;

use super::audit::Entry;
use super::context::Call;
use super::rpc::Exchange;
use super::{BoxStream, Core};
use crate::api::errors::{self, Refusal};
use crate::api::text::cut;
use crate::auth::Grant;

pub type Authorization = Result<(), Reject>;

/// Checks the permissions of one call. Names need not be valid or canonical yet.
#[derive(Clone, Copy)]
pub struct Check<'a> {
    pub core: &'a Core,
    pub call: &'a Call,
}

impl<'a> Check<'a> {
    fn grant(self) -> &'a Grant {
        self.call.grant()
    }

    fn audited(self, verdict: Authorization) -> Authorization {
        if let Err(Reject::Denied { needs, .. }) = &verdict {
            self.core.auth.audit.deny(self.call.caller.record(&format!("needs {needs}"), "DENIED"));
        }
        verdict
    }

    fn deny(self, needs: String) -> Authorization {
        self.audited(Err(Reject::Denied { principal: self.grant().name().to_owned(), needs }))
    }

    fn lacks(self, action: Action, name: &str) -> Authorization {
        let name = cut(name.to_owned(), 2 * limits::MAX_NAME_BYTES);
        if name.starts_with(PRIVATE) && self.grant().permissions().allows(action, &name) {
            return self.deny(format!(
                "to be the principal that created the private queue, or the permission `{}`",
                Needed(action, &name)
            ));
        }
        self.deny(format!("the permission `{}`", Needed(action, &name)))
    }

    pub fn need(self, action: Action, name: &str) -> Authorization {
        if self.grant().allows(action, name) { Ok(()) } else { self.lacks(action, name) }
    }

    pub fn admin(self) -> Authorization {
        self.need(Action::Admin, "")
    }

    /// Requires the action on at least one name. The response is then filtered.
    pub fn some(self, action: Action) -> Authorization {
        if self.grant().permissions().allows_some(action) { Ok(()) } else { self.lacks(action, "PATTERN") }
    }

    /// The action on `queue`, or on some queue if that is empty.
    pub fn one_or_some(self, action: Action, queue: &str) -> Authorization {
        if queue.is_empty() { self.some(action) } else { self.need(action, queue) }
    }

    /// The action on every name with this prefix.
    pub fn prefix(self, action: Action, prefix: &str) -> Authorization {
        let allowed = self.grant().permissions().allows_prefix(action, prefix);
        if allowed { Ok(()) } else { self.lacks(action, &format!("{prefix}*")) }
    }

    fn exists(self, queue: &str) -> bool {
        self.core.raft.view(|machine| machine.queue_name(canonical(queue)).is_some())
    }

    /// Adding a package to a queue, which may create the queue.
    pub fn submit(self, queue: &str) -> Authorization {
        self.need(Action::Submit, queue)?;
        if self.grant().is_admin() {
            return Ok(());
        }
        // The leader would sign such a package and send it to the webhook that its label names.
        if queue == WEBHOOKS {
            return self.admin();
        }
        match self.core.raft.creates_queues() {
            true if !self.grant().allows(Action::Manage, queue) && !self.exists(queue) => {
                self.lacks(Action::Manage, queue)
            }
            // It would be created without an owner.
            true if self.is_unknown_private(queue) => self.lacks(Action::Submit, queue),
            _ => Ok(()),
        }
    }

    fn is_unknown_private(self, queue: &str) -> bool {
        queue.starts_with(PRIVATE)
            && !self.grant().permissions().names_private(Action::Read, queue)
            && self
                .core
                .raft
                .view(|machine| machine.private_queues().owner(queue).is_none() && machine.queue_name(queue).is_none())
    }

    /// A queue's history outlasts the record of its owner.
    pub fn history(self, queue: &str) -> Authorization {
        if !self.grant().is_admin() && self.is_unknown_private(queue) {
            self.lacks(Action::Read, queue)
        } else {
            self.need(Action::Read, queue)
        }
    }

    /// A search of all queues leaves out those that fail [`Self::may_search`].
    pub fn search(self, search: &v1::SearchHistoryRequest) -> Authorization {
        let queue = if search.all_queues { "" } else { &search.queue };
        if search.all_queues {
            self.some(Action::Read)?
        } else {
            self.history(queue)?
        }
        if search.contains.is_empty() && search.fields.is_empty() {
            return Ok(());
        }
        self.one_or_some(Action::ReadPayload, queue)
    }

    /// Like [`Self::search`] for one queue, without recording a denial.
    pub fn may_search(self, queue: &str, reads_payloads: bool) -> bool {
        let grant = self.grant();
        grant.allows(Action::Read, queue)
            && (!reads_payloads || grant.allows(Action::ReadPayload, queue))
            && (grant.is_admin() || !self.is_unknown_private(queue))
    }

    /// Showing or deleting a route, alert or schedule. The manager of the queue that it sends to may do both.
    pub fn referrer(self, action: Action, referrer: Referrer, name: &str) -> Authorization {
        let is_manager = self
            .core
            .raft
            .view(|machine| machine.reference(referrer, name).is_some_and(|found| manages(self.grant(), found.queue)));
        if is_manager { Ok(()) } else { self.need(action, name) }
    }

    /// Records in new packages what the state machine must know of the caller's permissions.
    #[inline]
    pub fn stamp(self, packages: &mut [NewPackage]) {
        if self.grant().is_enforced() {
            for package in packages {
                package.authority = authority(package, &package.queue, self.grant().name(), |action, name| {
                    self.grant().allows(action, name)
                });
            }
        }
    }

    /// Making a route, alert or dead-letter setting deliver to a queue, if there is one.
    pub fn deliver(self, queue: &str) -> Authorization {
        if queue.is_empty() || (queue != WEBHOOKS && self.grant().allows(Action::Manage, queue)) {
            Ok(())
        } else {
            self.submit(queue)
        }
    }

    /// Moving packages between queues, which must not reveal their payloads to the caller.
    pub fn transfer(self, from: &str, to: &str) -> Authorization {
        self.deliver(to)?;
        let sees = |queue| [Action::Work, Action::ReadPayload].iter().any(|action| self.grant().allows(*action, queue));
        if !to.is_empty() && sees(to) && !sees(from) { self.lacks(Action::ReadPayload, from) } else { Ok(()) }
    }

    /// A new package, and where its result goes.
    #[inline]
    pub fn package(self, package: &v1::NewPackage) -> Authorization {
        if self.grant().is_admin() {
            return Ok(());
        }
        self.submit(&package.queue)?;
        self.destinations(package)
    }

    /// The action on the queue of a batch's callback. A name in another principal's namespace is denied before the batch exists,
    /// and its manager can always delete the batch.
    pub fn batch(self, action: Action, name: &str) -> Authorization {
        let (grant, permissions) = (self.grant(), self.grant().permissions());
        let is_allowed = match self.core.raft.view(|machine| machine.batch(name)) {
            Ok(batch) => {
                grant.allows(action, &batch.callback.queue)
                    || (action == Action::Manage && permissions.claims(name) && grant.allows(action, name))
            }
            Err(_) if name.is_empty() || knows(grant, name) || permissions.claims(name) => true,
            Err(_) => {
                let access = self.core.raft.view(|machine| machine.access().clone());
                !access.principals.values().any(|other| Permissions::stored(&other.allow).claims(name))
            }
        };
        if is_allowed {
            return self.some(action);
        }
        self.deny(format!(
            "the permission `{}` on the queue of the batch's callback, or a batch name in its own namespace",
            action.as_str()
        ))
    }

    /// A schedule, and the package that it will submit on the caller's behalf.
    pub fn schedule(self, schedule: &v1::Schedule) -> Authorization {
        self.need(Action::Manage, &schedule.name)?;
        schedule
            .package
            .iter()
            .try_for_each(|package| self.deliver(&package.queue).and_then(|()| self.destinations(package)))
    }

    /// The batch, dependencies and result destinations of a new package.
    pub fn destinations(self, package: &v1::NewPackage) -> Authorization {
        if !package.batch.is_empty() {
            self.batch(Action::Submit, &package.batch)?;
        }
        // A dependency's result is delivered to the workers of the package's queue.
        for other in package.after.iter().map(|after| &after.queue).filter(|other| !other.is_empty()) {
            if canonical(other) != canonical(&package.queue) && !self.grant().allows(Action::Work, other) {
                self.need(Action::ReadPayload, other)?;
            }
        }
        self.result_to(&package.reply_to, &package.forward_to)
    }

    fn result_to(self, reply_to: &str, to: &str) -> Authorization {
        if !reply_to.is_empty() {
            self.submit(reply_to)?;
        }
        if to.is_empty() {
            return Ok(());
        }
        let is_created = || {
            let is_routed = self.core.raft.view(|machine| machine.has_route_for(to));
            self.core.raft.creates_queues() && QueueName::canonical(to).is_ok() && !is_routed
        };
        if ![Action::Submit, Action::Publish].iter().any(|action| self.grant().allows(*action, to)) {
            // The denial must not show whether the queue exists.
            let to = cut(to.to_owned(), 2 * limits::MAX_NAME_BYTES);
            return self.deny(format!("the permission `submit:{to}`, or the permission `publish:{to}`"));
        }
        if self.exists(to) || is_created() { self.submit(to) } else { self.need(Action::Publish, to) }
    }

    /// A completion and its children.
    #[inline]
    pub fn completion(self, completion: &v1::Completion) -> Authorization {
        self.need(Action::Work, &completion.queue)?;
        completion.children.iter().enumerate().try_for_each(|(index, child)| {
            self.package(child).map_err(|cause| Reject::ChildRejected { index: index as u32, cause: Box::new(cause) })
        })
    }

    /// Opening or resuming a worker session. The state machine checks the owner again.
    pub fn session<'q>(self, session: &str, queues: impl IntoIterator<Item = &'q String>) -> Authorization {
        self.some(Action::Work)?;
        queues.into_iter().try_for_each(|queue| self.need(Action::Work, queue))?;
        match self.grant().is_enforced() {
            true if session == NOTIFIER => self.deny("another session id".to_owned()),
            true => self.audited(self.core.raft.view(|machine| machine.check_owner(session, self.grant().owner()))),
            false => Ok(()),
        }
    }

    /// Settling a lease by a unary call.
    pub fn lease(self, queue: &str, id: &str, fence: u64) -> Authorization {
        self.need(Action::Work, queue)?;
        if !self.grant().is_enforced() {
            return Ok(());
        }
        self.audited(self.core.raft.view(|machine| match machine.holder(canonical(queue), id) {
            Some((current, session)) if current.0 == fence => machine.check_owner(&session, self.grant().owner()),
            // A fence is a revision. One from the future could be granted to someone else before this call is applied.
            held if fence > machine.revision().0 => {
                Err(Reject::LeaseLost { current: held.map(|(current, _)| current).unwrap_or_default() })
            }
            _ => Ok(()),
        }))
    }

    pub fn queue(self, name: &str, settings: Option<&v1::QueueSettings>) -> Authorization {
        self.need(Action::Manage, name)?;
        self.transfer(name, settings.map_or("", |settings| &settings.dead_letter_queue))
    }

    /// Without `to`, packages return to the queues that use `from` as their dead-letter queue, or have dead letters there.
    pub fn redrive(self, from: &str, to: &str) -> Authorization {
        self.need(Action::Manage, from)?;
        if !to.is_empty() || self.grant().is_admin() {
            return self.transfer(from, to);
        }
        let sources = self.core.raft.view(|machine| machine.dead_letter_sources(canonical(from)));
        unnamed(
            sources.iter().try_for_each(|source| self.transfer(from, source.as_str())),
            "the permissions to redrive to every queue that uses this dead-letter queue \
             (`wharf retry --origin QUEUE --dead` needs them only for that queue)",
        )
    }

    /// Retrying a job that this queue stores or will run.
    pub fn retry(self, queue: &str, replaces_payload: bool) -> Authorization {
        self.need(Action::Manage, queue)?;
        if replaces_payload { self.need(Action::ReadPayload, queue).and_then(|()| self.deliver(queue)) } else { Ok(()) }
    }

    pub fn drain(self, session: &str) -> Authorization {
        self.some(Action::Manage)?;
        let queues =
            self.core.raft.view(|machine| machine.session(session).map(|view| view.queues).unwrap_or_default());
        let is_visible = queues.iter().any(|queue| self.grant().allows(Action::Read, queue.as_str()));
        let verdict = unnamed(
            queues.iter().try_for_each(|queue| self.need(Action::Manage, queue.as_str())),
            "the permission `manage` on all of the worker's queues",
        );
        verdict
            .map_err(|denial| if is_visible { denial } else { Reject::SessionNotFound { session: session.to_owned() } })
    }

    pub fn route(self, route: &v1::Route) -> Authorization {
        use v1::route::Pattern;
        self.need(Action::Manage, &route.name)?;
        self.deliver(&route.queue)?;
        match &route.pattern {
            Some(Pattern::Exact(subjects) | Pattern::Glob(subjects)) => self.need(Action::Subscribe, subjects),
            Some(Pattern::Regex(_)) | None => self.need(Action::Subscribe, ">"),
        }
    }

    pub fn alert(self, alert: &v1::Alert) -> Authorization {
        use v1::alert::When;
        self.need(Action::Manage, &alert.name)?;
        self.deliver(&alert.queue)?;
        let monitored = match &alert.when {
            Some(When::PackageDied(when)) => &when.queue,
            Some(When::QueueDepth(when)) => &when.queue,
            Some(When::QueueAge(when)) => &when.queue,
            Some(When::WorkerLost(when)) => &when.queue,
            Some(When::SubmitRefused(when)) => &when.queue,
            Some(When::NodeAlarm(_)) | None => return Ok(()),
        };
        if monitored.is_empty() { self.prefix(Action::Read, "") } else { self.need(Action::Read, monitored) }
    }
}

/// Replaces the text of a denial that has a name which the caller did not give. The audit log keeps the name.
fn unnamed(verdict: Authorization, needs: &str) -> Authorization {
    verdict.map_err(|reject| match reject {
        Reject::Denied { principal, .. } => Reject::Denied { principal, needs: needs.to_owned() },
        other => other,
    })
}

/// False for an empty name.
pub fn manages(grant: &Grant, queue: &str) -> bool {
    !queue.is_empty() && grant.allows(Action::Manage, queue)
}

/// Whether a response may contain the name of a queue.
pub fn knows(grant: &Grant, queue: &str) -> bool {
    [Action::Read, Action::Submit, Action::Work].iter().any(|action| grant.allows(*action, queue))
}

fn canonical(queue: &str) -> &str {
    QueueName::canonical(queue).unwrap_or(queue)
}

/// Runs a unary call on this node: checks its rule, audits it, and removes what the caller may not see.
pub(super) async fn execute(rpc: &mut dyn Exchange, core: &Core, call: &Call) -> Result<(), Refusal> {
    rpc.check(Check { core, call })?;
    let is_audited =
        call.grant().is_enforced() || core.auth.audit.is_always_on() || rpc.path().contains(".AuthService/");
    let target = (is_audited && !call.caller.abandoned).then(|| rpc.change()).flatten();
    let mut entry = match target {
        Some(target) => {
            let objects = core.raft.view(|machine| rpc.objects(machine));
            Some(Box::pin(Entry::begin(core, call, target, objects)).await?)
        }
        None => None,
    };
    let result = rpc.run(core, call).await;
    match (&mut entry, &result) {
        (Some(entry), Ok(())) => {
            if let Some(created) = rpc.created() {
                entry.add_created(created);
            }
            (entry.outcome, entry.revision) = ("ok".to_owned(), Some(rpc.revision()));
        }
        (Some(entry), Err(refusal)) => entry.outcome = errors::reason(&refusal.clone().into()).unwrap_or_default(),
        (None, _) => {}
    }
    if result.is_ok() && call.grant().is_enforced() {
        rpc.redact(call.grant());
    }
    result
}

/// Fails a waiting call when its grant ends.
pub fn while_granted<T>(
    call: &Call,
    wait: impl Future<Output = Result<T, Status>>,
) -> impl Future<Output = Result<T, Status>> {
    // Unboxed, it would be stored twice, and thousands of calls can be waiting.
    let wait = Box::pin(wait);
    async move {
        tokio::select! {
            biased;
            result = wait => result,
            why = call.grant().ended() => Err(Refusal::from(why).into()),
        }
    }
}

/// Ends a stream of responses once its grant has ended.
pub fn guarded<T: 'static>(call: &Call, responses: BoxStream<T>) -> BoxStream<T> {
    let (grant, mut responses) = (call.caller.grant.clone(), Some(responses));
    let mut ended = Box::pin({
        let grant = grant.clone();
        async move { grant.ended().await }
    });
    Box::pin(futures::stream::poll_fn(move |cx| {
        let Some(open) = &mut responses else { return Poll::Ready(None) };
        let why = match grant.check().map(|()| open.poll_next_unpin(cx)) {
            Ok(Poll::Pending) => std::task::ready!(ended.poll_unpin(cx)),
            Ok(ready) => return ready,
            Err(why) => why,
        };
        responses = None;
        Poll::Ready(Some(Err(Refusal::from(why).into())))
    }))
}
