//! `PackageService`. This file has the RPCs that get, wait for, call, cancel, retry and purge packages.

mod explain;
pub mod history;
pub mod list;
pub mod submit;
pub mod watch;

use tokio::time::{Duration, Instant, sleep};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{StatusExt, pb};
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::{Unary, v1};
use wharf_base::types::permission::Action;
use wharf_base::types::{QueueName, State, limits};
use wharf_machine::command::{Cancel, NewPackage, Op, Purge, Retry};
use wharf_machine::view::PackageView;
use wharf_machine::{Machine, Reject, Reply};

use super::job;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::{self, Refusal};
use crate::api::request::authorize::while_granted;
use crate::api::request::caller::Caller;
use crate::api::request::forward::Route;
use crate::api::request::rules::UnaryRule;
use crate::api::request::{Api, BoxStream, Call, Check, Core, Method, Placement, Rpc, Rule};
use crate::api::text::cut;
use crate::dispatch::{Waiter, Wake};
use crate::raft::handle::{Lane, ProposeError};

const SUBMIT_STREAM: &str = "/wharf.v1.PackageService/SubmitStream";

pub const METHODS: &[Method] = &[
    Method::unary::<v1::SubmitRequest>(),
    Method::unary::<v1::GetPackageRequest>(),
    Method::unary::<v1::ListPackagesRequest>(),
    Method::unary::<v1::CancelPackageRequest>(),
    Method::unary::<v1::RetryPackageRequest>(),
    Method::unary::<v1::PurgePackagesRequest>(),
    Method::unary::<v1::ListHistoryRequest>(),
    Method::unary::<v1::ExplainPackageRequest>(),
    Method::custom("/wharf.v1.PackageService/Watch", |call| {
        call.server_stream(|api, request| api.stream_locally(request, watch::serve))
    }),
    Method::custom(SUBMIT_STREAM, |call| call.bidirectional(Api::submit_stream)),
    Method::custom(v1::WaitPackageRequest::PATH, |call| call.unary(Api::wait_package)),
    Method::custom(v1::CallPackageRequest::PATH, |call| call.unary(Api::call_package)),
];

impl Api {
    async fn submit_stream(
        self,
        request: Request<Streaming<v1::SubmitStreamRequest>>,
    ) -> Result<Response<BoxStream<v1::SubmitStreamResponse>>, Status> {
        let call = Call::of(&request, self.mode)?;
        Check { core: &self.core, call: &call }.some(Action::Submit).map_err(Refusal::from)?;
        let requests = Incoming::requests(request)?;
        let stream = match self.route_stream(&call).await {
            Ok(Route::Local) => Ok(submit::serve(self.core.clone(), call.clone(), requests)),
            Ok(Route::Leader(target)) => self.forward_stream(target, &call, requests, SUBMIT_STREAM).await,
            Err(refusal) => Err(refusal.into()),
        };
        self.streamed(&call, stream)
    }

    async fn wait_package(
        self,
        request: Request<v1::WaitPackageRequest>,
    ) -> Result<Response<v1::WaitPackageResponse>, Status> {
        let call = self.authorized(&request)?;
        let mut result = while_granted(&call, self.wait_locally(&call, request.into_inner())).await;
        result.iter_mut().for_each(|response| v1::WaitPackageRequest::redact(response, call.grant()));
        self.with_leader(result.map(Response::new))
    }

    async fn call_package(
        self,
        request: Request<v1::CallPackageRequest>,
    ) -> Result<Response<v1::CallPackageResponse>, Status> {
        let call = self.authorized(&request)?;
        let result = while_granted(&call, self.submit_and_wait(&call, request.into_inner())).await;
        self.with_leader(result.map(Response::new))
    }

    /// Authorizes a request that this node serves itself, and returns its context.
    fn authorized(&self, request: &Request<impl Rule>) -> Result<Call, Refusal> {
        let call = Call::of(request, self.mode)?;
        request.get_ref().check(Check { core: &self.core, call: &call })?;
        Ok(call)
    }

    /// Waits on this node, and sends only reads to the leader. The future must stay small, because many calls may be
    /// waiting.
    async fn wait_locally(
        &self,
        call: &Call,
        request: v1::WaitPackageRequest,
    ) -> Result<v1::WaitPackageResponse, Status> {
        if call.forwarded {
            return Box::pin(self.route(call, request)).await;
        }
        let v1::WaitPackageRequest { queue, id } = request;
        let name = key(&queue, &id)?;
        let waiter = self.register(call, &name, &id).await?;
        self.wait_for_job(call, (name, id), waiter, None).await
    }

    /// Waits for the record that will have the job's outcome. `waiter` is registered for the named one, and `open` is a
    /// committed revision at which that was unfinished, if one is known.
    async fn wait_for_job(
        &self,
        call: &Call,
        named: (QueueName, String),
        mut waiter: Waiter,
        mut open: Option<u64>,
    ) -> Result<v1::WaitPackageResponse, Status> {
        let mut record = named.clone();
        let mut end = loop {
            if open.is_none() {
                match Box::pin(self.read_outcome(call, &record.0, &record.1)).await {
                    Ok(v1::WaitPackageResponse { package: Some(current), revision }) if !is_finished(&current) => {
                        let current = (key(&current.queue, &current.id)?, current.id);
                        open = (current == record).then_some(revision);
                        record = current;
                    }
                    // The earlier records know how a removed copy has ended.
                    Err(gone) if record != named && errors::reason(&gone).as_deref() == Some("PACKAGE_NOT_FOUND") => {
                        record.clone_from(&named);
                    }
                    end => break end?,
                }
            }
            if let Some(since) = open.take() {
                let (_, finished) = until(call.waits_until(), waiter.woken_with_package()).await?;
                if let Some(end) = self.finished_locally(&record.0, &record.1, since, finished.as_deref()) {
                    self.core.auth.recheck(call.grant()).map_err(Refusal::from)?;
                    break end;
                }
            }
            // Register before reading, so that a finish in between wakes the waiter.
            drop(waiter);
            waiter = self.register(call, &record.0, &record.1).await?;
        };
        // A copy can be in a queue where the caller has other permissions than in the one that it named.
        v1::WaitPackageRequest::redact(&mut end, call.grant());
        Ok(end)
    }

    /// Registers a waiter, which is woken if this node applies the package's final state from now on.
    async fn register(&self, call: &Call, name: &QueueName, id: &str) -> Result<Waiter, Refusal> {
        let waiter = tokio::time::timeout_at(call.renewed().ends(), self.core.dispatch.follow_package(name, id));
        Ok(waiter.await.map_err(|_| Refusal::Deadline)??)
    }

    /// Asks the leader for the record that has the job's outcome, or will have it.
    async fn read_outcome(&self, call: &Call, name: &QueueName, id: &str) -> Result<v1::WaitPackageResponse, Status> {
        let (queue, id) = (name.to_string(), id.to_owned());
        self.read_in_turn(call, v1::WaitPackageRequest { queue, id }).await
    }

    async fn read_in_turn<R: Rpc>(&self, call: &Call, request: R) -> Result<R::Response, Status> {
        let now = call.renewed();
        // Many calls may arrive or wake at once, so their reads are limited.
        let permit = tokio::time::timeout_at(now.ends(), self.core.wait_reads.acquire());
        let _permit = permit.await.map_err(|_| Refusal::Deadline)?;
        self.route(&now, request).await
    }

    /// Returns the finished package if this node has applied its final state after revision `since`. `finished`
    /// comes from that change, and stands in for a record that is no longer stored.
    ///
    /// This needs no quorum. Applied entries are committed, and a final state later than a revision at which the
    /// package was unfinished occurred while the caller waited. An earlier one does not count: on a lagging node, the
    /// package may have been retried since, or its id reused.
    pub(crate) fn finished_locally(
        &self,
        name: &QueueName,
        id: &str,
        since: u64,
        finished: Option<&PackageView>,
    ) -> Option<v1::WaitPackageResponse> {
        let read = |machine: &Machine| (machine.package(name.as_str(), id), machine.revision());
        let (package, revision) = self.core.raft.view(read);
        let stored = package.ok().filter(|stored| finished.is_none_or(|finished| finished.revision == stored.revision));
        let end =
            stored.as_ref().or(finished).filter(|package| package.state.is_finished() && package.revision.0 > since)?;
        Some(v1::WaitPackageResponse { package: Some(convert::package(end, false)), revision: revision.0 })
    }

    /// Serves `CallPackage`: submits, and then waits across leader changes.
    async fn submit_and_wait(
        &self,
        call: &Call,
        request: v1::CallPackageRequest,
    ) -> Result<v1::CallPackageResponse, Status> {
        let v1::CallPackageRequest { package, goes_on } = request;
        let mut package = package.unwrap_or_default();
        let mut problems = Problems::default();
        let checked = validated(package.clone(), &mut problems, &self.core);
        if !problems.is_empty() {
            let request = v1::CallPackageRequest { package: Some(package), goes_on };
            return Box::pin(self.route(call, request)).await;
        }
        package.id.clone_from(&checked.id);
        let mut guard = CancelOnDrop::new(self, call, &checked.queue, &checked.id, goes_on);
        let result = self.submit_then_wait(call, package, checked.queue, &mut guard.may_cancel).await;
        // The deadline may have passed before the outcome of the submit was known.
        let is_over = call.waits_until().is_some_and(|until| until <= Instant::now());
        let result = result.map_err(|status| match status.code() {
            Code::Unavailable if is_over => Refusal::Deadline.into(),
            _ => status,
        });
        // After any other result, the caller may retry, so the package is not cancelled.
        if !matches!(&result, Err(status) if status.code() == Code::DeadlineExceeded) {
            guard.keep();
        }
        result
    }

    async fn submit_then_wait(
        &self,
        call: &Call,
        package: v1::NewPackage,
        queue: String,
        may_cancel: &mut bool,
    ) -> Result<v1::CallPackageResponse, Status> {
        let (name, mut id) = (key(&queue, &package.id)?, package.id.clone());
        // Registering before the submit saves the initial read.
        let mut waiter = self.register(call, &name, &id).await?;
        let submit = v1::SubmitRequest { packages: vec![package], atomic: false };
        let v1::SubmitResponse { mut results, revision } = Box::pin(self.route(call, submit)).await?;
        let submitted = results.pop().unwrap_or_default();
        if let Some(error) = submitted.error {
            return Err(call_error(error));
        }
        *may_cancel |= !submitted.duplicate;
        if submitted.id != id {
            // Another package holds its unique key. The caller waits for that one, but never cancels it.
            (*may_cancel, id) = (false, submitted.id);
            waiter = self.register(call, &name, &id).await?;
        }
        // A duplicate may already have finished.
        match self.wait_for_job(call, (name, id), waiter, (!submitted.duplicate).then_some(revision)).await {
            Ok(v1::WaitPackageResponse { package, revision }) => Ok(v1::CallPackageResponse { package, revision }),
            // The package was accepted, so the error must not claim that nothing was applied.
            Err(lost) if errors::is_no_leader(&lost) => {
                let why = "the package was accepted, but the leader was lost while waiting for it to finish";
                Err(Refusal::from(ProposeError::Unknown { why }).into())
            }
            Err(status) => Err(status),
        }
    }
}

fn is_finished(package: &v1::Package) -> bool {
    State::from_number(package.state as u32).is_some_and(State::is_finished)
}

/// The leader's part of a wait: it returns the record at once, finished or not.
impl Rpc for v1::WaitPackageRequest {
    fn placement(&self) -> Placement {
        Placement::LeaderRead
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (view, revision) =
            core.read(false, call, |machine| job::outcome(machine, call, &self.queue, &self.id)).await?;
        Ok(v1::WaitPackageResponse { package: Some(convert::package(&view?, false)), revision: revision.0 })
    }
}

/// Validates and converts the package of a `CallPackage`.
fn validated(package: v1::NewPackage, problems: &mut Problems, core: &Core) -> NewPackage {
    convert::new_package(package, At::In("package"), problems, || convert::mint_id(&core.env))
}

/// Converts the error of the internal submit, and rewrites its field paths to those of the `CallPackageRequest`.
fn call_error(error: pb::Status) -> Status {
    const SUBMITTED: &str = "packages[0].";
    const CALLED: &str = "package.";
    let status = errors::of_message(error);
    let mut details = status.get_error_details();
    let Some(bad_request) = details.bad_request() else { return status };
    let mut fields = bad_request.field_violations.clone();
    for violation in &mut fields {
        violation.field = violation.field.replacen(SUBMITTED, CALLED, 1);
    }
    details.set_bad_request(fields);
    Status::with_error_details(status.code(), status.message().replace(SUBMITTED, CALLED), details)
}

/// Only invalid calls get here. The leader rejects them, and reports them to alerts like invalid submits. Valid calls
/// wait on the node that received them.
impl Rpc for v1::CallPackageRequest {
    const WAITS: bool = true;

    async fn run(&self, core: &Core, _: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = validated(self.package.clone().unwrap_or_default(), &mut problems, core).queue;
        let refusal = problems.check().err().unwrap_or(Refusal::Internal("a call was rejected without a reason"));
        Err(core.rejections.report_request(&[v1::SubmitResult { queue, ..Default::default() }], refusal).await)
    }
}

/// Cancels the package of a `CallPackage` if the call ends first, unless `goes_on` is set.
struct CancelOnDrop {
    api: Api,
    call: Call,
    cancel: Option<v1::CancelPackageRequest>,
    /// The caller may manage the queue, or this call is known to have created the package.
    may_cancel: bool,
}

impl CancelOnDrop {
    fn new(api: &Api, call: &Call, queue: &str, id: &str, goes_on: bool) -> Self {
        let may_cancel = call.grant().allows(Action::Manage, queue);
        let (queue, id) = (queue.to_owned(), id.to_owned());
        let reason = "the caller stopped waiting".to_owned();
        let cancel = (!goes_on).then_some(v1::CancelPackageRequest { queue, id, reason, ..Default::default() });
        Self { api: api.clone(), call: call.clone(), cancel, may_cancel }
    }

    fn keep(mut self) {
        self.cancel = None;
    }
}

/// Runs when the caller has disconnected or its deadline has passed.
impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let Some(cancel) = self.cancel.take().filter(|_| self.may_cancel) else { return };
        // The caller repeats a call that ended because the node stops or its credentials changed.
        if self.api.core.stopping.is_cancelled() || self.call.grant().check().is_err() {
            return;
        }
        let (api, mut call) = (self.api.clone(), self.call.for_cleanup());
        std::sync::Arc::<Caller>::make_mut(&mut call.caller).abandoned = true;
        tokio::spawn(async move {
            let mut result = api.route(&call, cancel.clone()).await;
            if matches!(&result, Err(status) if status.code() == Code::NotFound) {
                // The submit may still be in flight. After this delay it has been applied, or never will be.
                sleep(Duration::from_millis(limits::PROPOSAL_DEADLINE_MS)).await;
                result = api.route(&call.renewed(), cancel.clone()).await;
            }
            if let Err(status) = result {
                let v1::CancelPackageRequest { queue, id, .. } = cancel;
                tracing::debug!(queue, id, why = status.message(), "failed to cancel the package of an abandoned call");
            }
        });
    }
}

/// Validates a queue name and a package id.
pub(super) fn key(queue: &str, id: &str) -> Result<QueueName, Refusal> {
    let mut problems = Problems::default();
    let name = QueueName::parse(queue);
    if let Err(error) = &name {
        problems.bad(At::Top, "queue", error);
    }
    problems.id(At::Top, id);
    problems.check()?;
    name.map_err(|_| Refusal::Internal("an invalid queue name passed validation"))
}

impl Rpc for v1::GetPackageRequest {
    fn placement(&self) -> Placement {
        Placement::of_read(self.stale_ok)
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let queue = key(&self.queue, &self.id)?;
        let (view, revision) =
            core.read(self.stale_ok, call, |machine| machine.package(queue.as_str(), &self.id)).await?;
        let mut view = view?;
        if let Some(body) = view.body.as_mut().filter(|_| self.with_payload) {
            *body = core.raft.payloads().load_one(body.clone()).await.map_err(Refusal::Payload)?;
        }
        let package = Some(convert::package(&view, self.with_payload));
        Ok(v1::GetPackageResponse { package, revision: revision.0 })
    }
}

async fn until<T>(deadline: Option<Instant>, event: impl Future<Output = T>) -> Result<T, Refusal> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, event).await.map_err(|_| Refusal::Deadline),
        None => Ok(event.await),
    }
}

/// Waits for a wake-up, after which the caller must read the state again.
pub(crate) async fn wait(mut waiter: Waiter, deadline: Option<Instant>) -> Result<(), Refusal> {
    match until(deadline, waiter.woken()).await? {
        Wake::Look | Wake::Swept(_) => Ok(()),
        Wake::LeaderLost => Err(ProposeError::NotLeader { leader: None }.into()),
    }
}

impl Rpc for v1::CancelPackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let queue = key(&self.queue, &self.id)?;
        // A revision belongs to one record, and an abandoned call may cancel only what it has submitted.
        let names_record = self.if_revision.is_some() || call.caller.abandoned;
        let dead =
            if call.caller.abandoned { None } else { job::dead_to_roll_back(core, call, queue.as_str(), &self.id)? };
        let dead =
            dead.filter(|(now_in, now_as)| !names_record || (now_in.as_str(), now_as) == (queue.as_str(), &self.id));
        let takes_dead = dead.is_some();
        let (queue, id) = match dead {
            Some(record) => record,
            None if names_record => (queue.to_string(), self.id.clone()),
            None => match job::record_to_cancel(core, call, queue.as_str(), &self.id).await? {
                job::ToCancel::Record(queue, id) => (queue, id),
                job::ToCancel::Nothing(package, revision) => {
                    return Ok(v1::CancelPackageResponse { package: Some(*package), revision });
                }
            },
        };
        let cancel = Cancel {
            queue: queue.clone(),
            id: id.clone(),
            reason: cut(self.reason.clone(), limits::MAX_MESSAGE_BYTES),
            if_revision: self.if_revision,
            force: self.force,
            takes_dead,
        };
        let (package, revision) = match self.if_revision {
            Some(_) => changed(core, call, Op::Cancel(cancel)).await?,
            None => cancelled(core, call, Op::Cancel(cancel), &queue, &id).await?,
        };
        Ok(v1::CancelPackageResponse { package, revision })
    }
}

/// Like [`changed`], but a repeat also succeeds after the package has become a tombstone.
pub(super) async fn cancelled(
    core: &Core,
    call: &Call,
    op: Op,
    queue: &str,
    id: &str,
) -> Result<(Option<v1::Package>, u64), Refusal> {
    match changed(core, call, op).await {
        Err(Refusal::Reject(Reject::AlreadyFinished { state: State::Cancelled })) => {
            let (view, revision) = core.read(true, call, |machine: &Machine| machine.package(queue, id)).await?;
            Ok((Some(convert::package(&view?, false)), revision.0))
        }
        result => result,
    }
}

impl Rpc for v1::RetryPackageRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let queue = key(&self.queue, &self.id)?.as_str().to_owned();
        let retry = Retry { queue, id: self.id.clone(), if_revision: self.if_revision };
        let (package, revision) = changed(core, call, Op::Retry(retry)).await?;
        Ok(v1::RetryPackageResponse { package, revision })
    }
}

async fn changed(core: &Core, call: &Call, op: Op) -> Result<(Option<v1::Package>, u64), Refusal> {
    match core.propose(Lane::Settle, op, call).await? {
        (Reply::Package(view), revision) => Ok((Some(convert::package(&view, false)), revision.0)),
        _ => Err(Refusal::Internal("unexpected state machine reply to a package update")),
    }
}

impl Rpc for v1::PurgePackagesRequest {
    fn placement(&self) -> Placement {
        if self.validate_only { Placement::LeaderRead } else { Placement::Leader }
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let queue = problems.queue(At::Top, "queue", &self.queue);
        problems.items("states", self.states.len(), State::ALL.len(), false);
        let mut states = Vec::with_capacity(self.states.len());
        for (index, number) in self.states.iter().enumerate() {
            match u32::try_from(*number).ok().and_then(State::from_number) {
                Some(State::Leased) => problems.bad(
                    At::Top,
                    format_args!("states[{index}]"),
                    "LEASED packages cannot be purged; cancel them first",
                ),
                Some(state) => states.push(state as u32),
                None => problems.bad(At::Top, format_args!("states[{index}]"), "is not a valid package state"),
            }
        }
        problems.check()?;
        if self.validate_only {
            let (count, revision) = core.read(false, call, |machine| machine.count_purgeable(&queue, &states)).await?;
            return Ok(v1::PurgePackagesResponse { purged: count?, spared: 0, revision: revision.0 });
        }
        match core.propose(Lane::Settle, Op::Purge(Purge { queue, states, force: self.force }), call).await? {
            (Reply::Sweep(sweep), revision) => {
                let swept = core.swept(sweep, call).await?;
                Ok(v1::PurgePackagesResponse { purged: swept.changed, spared: swept.spared, revision: revision.0 })
            }
            _ => Err(Refusal::Internal("unexpected state machine reply to a purge")),
        }
    }
}
