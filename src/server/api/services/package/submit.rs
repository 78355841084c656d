//! `Submit` and the pipelined `SubmitStream`. Both pass each request through [`admit`], and propose what remains.
//!
//! An invalid package is refused on its own, unless its request is atomic. A unary call in which no package is valid
//! fails as a whole. A stream is not read while its client has `MAX_SUBMITS_PER_STREAM` results left to
//! receive.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use futures::{TryStreamExt, stream};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use wharf_base::env::Env;
use wharf_base::proto::incoming::Incoming;
use wharf_base::proto::v1;
use wharf_base::types::limits;
use wharf_machine::command::{Command, NewPackage, Op, Submit, Submitted};
use wharf_machine::{Outcome, Reject, Reply};

use crate::api::admission::rejections;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::convert::responses::bounded;
use crate::api::errors::{self, Refusal};
use crate::api::request::authorize::Authorization;
use crate::api::request::coalesce::{Coalesce, Inbound, SMALL_REQUEST_ITEMS, Size};
use crate::api::request::oversize::unreadable;
use crate::api::request::{BoxStream, Call, Check, Core, Rpc};
use crate::api::services::worker::capacity::{is_continuation, lane_for};
use crate::raft::handle::{ProposeError, Responder, Sink};

impl Rpc for v1::SubmitRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<v1::SubmitResponse, Refusal> {
        let Admitted { submit, mut results, refusal } =
            admit(core, call, Cow::Borrowed(&self.packages), self.atomic).await;
        if let Some(refusal) = refusal {
            return Err(core.rejections.report_request(&results, refusal).await);
        }
        if submit.packages.is_empty() {
            core.rejections.report_results(&mut results).await;
            let revision = core.raft.view(|machine| machine.revision().0);
            return Ok(v1::SubmitResponse { results: bounded(results), revision });
        }
        let (lane, op) = (lane_for(core, &submit.packages), Op::Submit(submit));
        core.ready_to_submit(&op, call).await?;
        let (reply, revision) = match core.propose(lane, op, call).await {
            Ok(taken) => taken,
            Err(refusal) => return Err(core.rejections.report_request(&results, refusal).await),
        };
        let Reply::Submitted(each) = reply else {
            return Err(Refusal::Internal("unexpected state machine reply to a submit"));
        };
        fill(&mut results, &each);
        core.rejections.report_results(&mut results).await;
        Ok(v1::SubmitResponse { results: bounded(results), revision: revision.0 })
    }
}

/// Copies the state machine's replies into the results of the proposed packages.
fn fill(results: &mut [v1::SubmitResult], each: &[Result<Submitted, Reject>]) {
    let open = results.iter_mut().enumerate().filter(|(_, result)| result.error.is_none());
    for ((index, result), submitted) in open.zip(each) {
        match submitted {
            Ok(Submitted { duplicate, holder, state }) => {
                (result.duplicate, result.state) = (*duplicate, state.map_or(0, |state| state as i32));
                holder.as_ref().inspect(|holder| result.id = holder.to_string());
            }
            Err(reject) => result.error = Some(errors::message(reindex(reject.clone(), index).into())),
        }
    }
}

/// Sets this error on every result that has none.
fn refuse_open(results: &mut [v1::SubmitResult], refusal: Refusal) {
    let error = errors::message(refusal);
    let open = results.iter_mut().filter(|result| result.error.is_none());
    open.for_each(|result| result.error = Some(error.clone()));
}

/// Rewrites the index in a rejection's field paths to the client's. The command may have had fewer packages, or those
/// of several requests.
pub fn reindex(reject: Reject, index: usize) -> Reject {
    let reindex = |field: String| match (field.split_once('['), field.split_once(']')) {
        (Some((list, _)), Some((_, rest))) => format!("{list}[{index}]{rest}"),
        _ => field,
    };
    match reject {
        Reject::BadField { field, problem } => Reject::BadField { field: reindex(field), problem },
        Reject::Invalid { queue, mut violations } => {
            violations.iter_mut().for_each(|broken| broken.field = reindex(std::mem::take(&mut broken.field)));
            Reject::Invalid { queue, violations }
        }
        reject => reject,
    }
}

/// Resolves `forward_to` listeners, and moves packages that violate a schema from `submit` to errors in `results`. One
/// violation fails an atomic request.
async fn check_schemas(core: &Core, submit: &mut Submit, results: &mut [v1::SubmitResult]) -> Result<(), Refusal> {
    core.check_forward_listeners(&mut submit.packages).await;
    if !core.raft.knows_schemas() {
        return Ok(());
    }
    let open = results.iter().enumerate().filter(|(_, result)| result.error.is_none());
    let open: Vec<usize> = open.map(|(index, _)| index).collect();
    let cases = core.schemas.cases(&submit.packages, |place| format!("packages[{}].payload", open[place]));
    let refused = core.schemas.validate(cases).await?;
    if submit.atomic
        && let Some((place, cause)) = refused.first()
    {
        return Err(Reject::AtomicRefused { index: *place as u32, cause: Box::new(cause.clone()) }.into());
    }
    // In reverse, so that the earlier indexes stay valid.
    for (place, reject) in refused.into_iter().rev() {
        submit.packages.remove(place);
        results[open[place]].error = Some(errors::message(reject.into()));
    }
    Ok(())
}

/// Moves packages beyond a submit rate from `submit` to errors in `results`. The later packages of their queues, and those that
/// depend on them, must not overtake them.
fn check_rates(core: &Core, submit: &mut Submit, results: &mut [v1::SubmitResult]) -> Result<(), Refusal> {
    if !core.raft.knows_submit_rates() {
        return Ok(());
    }
    core.raft.view(|machine| {
        let is_known = |new: &NewPackage| machine.knows_id(&new.queue, &new.id);
        let limits = |new: &NewPackage| {
            if is_continuation(new) || is_known(new) { Vec::new() } else { machine.submit_rates(&new.queue) }
        };
        let (now, count) = (tokio::time::Instant::now(), submit.packages.len());
        if submit.atomic {
            return Ok(core.submit_rates.take(&submit.packages.iter().flat_map(limits).collect(), 1, now)?);
        }
        let (mut open, mut refused) = (results.iter_mut().filter(|result| result.error.is_none()), BTreeMap::new());
        submit.packages.retain(|new| {
            let mut queues = new.flow.iter().flat_map(|flow| &flow.after).map(|after| &after.queue).chain([&new.queue]);
            let earlier = queues.find_map(|queue| refused.get(queue).cloned()).filter(|_| !is_known(new));
            let own =
                || core.submit_rates.take(&limits(new), count, now).err().map(|reject| errors::message(reject.into()));
            let Some((result, error)) = open.next().zip(earlier.or_else(own)) else { return true };
            result.error = Some(refused.entry(new.queue.clone()).or_insert(error).clone());
            false
        });
        Ok(())
    })
}

/// A submit request after admission.
struct Admitted {
    /// The packages to propose.
    submit: Submit,
    /// A result for each package of the request. Those that were refused already have their error.
    results: Vec<v1::SubmitResult>,
    /// Set if the whole request is refused. A unary call fails with it, while a stream only returns the results.
    refusal: Option<Refusal>,
}

/// Checks a unary or streamed submit: its size, then each package's permissions and fields, the payload schemas and the submit rates.
async fn admit(core: &Core, call: &Call, packages: Cow<'_, [v1::NewPackage]>, atomic: bool) -> Admitted {
    if let Some(refused) = refuse_count(packages.len()) {
        return refused;
    }
    let check = Check { core, call };
    let mut admitted = prepare(packages.into_owned(), atomic, &core.env, |package| check.package(package));
    if admitted.refusal.is_some() {
        return admitted;
    }
    check.stamp(&mut admitted.submit.packages);
    let checked = async {
        check_schemas(core, &mut admitted.submit, &mut admitted.results).await?;
        check_rates(core, &mut admitted.submit, &mut admitted.results)?;
        Ok::<_, Refusal>(check.charge_queues(&admitted.submit.packages, &[]).await?)
    };
    if let Err(refusal) = checked.await {
        admitted.submit.packages.clear();
        refuse_open(&mut admitted.results, refusal.clone());
        admitted.refusal = Some(refusal);
    }
    admitted
}

/// Like [`admit`], for the package in the field `field` of another request.
pub async fn admit_one(core: &Core, call: &Call, field: &str, package: &v1::NewPackage) -> Result<NewPackage, Refusal> {
    let Admitted { mut submit, results, refusal } = admit(core, call, Cow::Owned(vec![package.clone()]), true).await;
    let Some(refusal) = refusal else {
        return submit.packages.pop().ok_or(Refusal::Internal("a package was neither admitted nor refused"));
    };
    Err(in_field(field, core.rejections.report_request(&results, refusal).await))
}

/// Rewrites the refusal of a submit of one package, for a request that has this package in the field `field`.
pub fn in_field(field: &str, mut refusal: Refusal) -> Refusal {
    if let Refusal::Reject(Reject::AtomicRefused { cause, .. }) = refusal {
        refusal = (*cause).into();
    }
    let rename = |path: &mut String| {
        if let Some(rest) = path.strip_prefix("packages[0]") {
            *path = format!("{field}{rest}");
        }
    };
    match &mut refusal {
        Refusal::BadFields(fields) => {
            fields.iter_mut().for_each(|(path, _)| rename(path));
        }
        Refusal::Reject(Reject::BadField { field, .. }) => rename(field),
        Refusal::Reject(Reject::Invalid { violations, .. }) => {
            violations.iter_mut().for_each(|violation| rename(&mut violation.field));
        }
        _ => {}
    }
    refusal
}

/// Refuses a request that has no packages or too many. It gets a single result.
fn refuse_count(count: usize) -> Option<Admitted> {
    let mut problems = Problems::default();
    problems.items("packages", count, limits::MAX_PACKAGES_PER_SUBMIT, true);
    let refusal = problems.check().err()?;
    let results = vec![v1::SubmitResult { error: Some(errors::message(refusal.clone())), ..Default::default() }];
    Some(Admitted { submit: Submit::default(), results, refusal: Some(refusal) })
}

/// Authorizes, validates and converts each package.
fn prepare(
    packages: Vec<v1::NewPackage>,
    atomic: bool,
    env: &Env,
    authorize: impl Fn(&v1::NewPackage) -> Authorization,
) -> Admitted {
    let count = packages.len();
    let mut results = Vec::with_capacity(count);
    let (mut refused, mut denied) = (Problems::default(), None);
    // Reused for each package, and almost always empty.
    let mut problems = Problems::default();
    // `collect` reuses the allocation of `packages`.
    let good = packages.into_iter().enumerate().filter_map(|(index, package)| {
        if let Err(reject) = authorize(&package) {
            let error = Some(errors::message(reject.clone().into()));
            denied.get_or_insert(reject);
            results.push(v1::SubmitResult { queue: package.queue, id: package.id, error, ..Default::default() });
            return None;
        }
        let at = At::Item("packages", index);
        let package = convert::new_package(package, at, &mut problems, || convert::mint_id(env));
        if problems.is_empty() {
            let (queue, id) = (package.queue.clone(), package.id.clone());
            results.push(v1::SubmitResult { queue, id, ..Default::default() });
            return Some(package);
        }
        refused.extend(&problems);
        let error = std::mem::take(&mut problems).check().err().map(errors::message);
        results.push(v1::SubmitResult { queue: package.queue, id: package.id, error, ..Default::default() });
        None
    });
    let mut good: Vec<_> = good.collect();
    if atomic && good.len() < count {
        good.clear();
        refuse_open(&mut results, Refusal::AtomicRefused);
    }
    // If no package is left, the first denial takes precedence over the invalid fields.
    let refusal = if good.is_empty() { denied.map(Refusal::from).or_else(|| refused.check().err()) } else { None };
    Admitted { submit: Submit { packages: good, atomic }, results, refusal }
}

impl Coalesce for v1::SubmitStreamRequest {
    fn size(&self) -> Option<Size> {
        // `forward_to` may need a query to other nodes, which must not delay adjacent requests.
        let joins = !self.atomic
            && self.packages.len() <= SMALL_REQUEST_ITEMS
            && self.packages.iter().all(|new| new.forward_to.is_empty());
        joins.then(|| Size { packages: self.packages.len(), bytes: self.encoded_len() })
    }
}

/// The responses to the requests of one command. Their in-flight permits are released with the last one.
struct Responses {
    each: std::vec::IntoIter<v1::SubmitStreamResponse>,
    permits: Option<OwnedSemaphorePermit>,
}

impl Iterator for Responses {
    type Item = v1::SubmitStreamResponse;

    fn next(&mut self) -> Option<Self::Item> {
        if self.each.len() == 1 {
            self.permits = None;
        }
        self.each.next()
    }
}

/// Serves a submit stream on the leader.
pub fn serve(
    core: Arc<Core>,
    call: Call,
    inbound: Incoming<v1::SubmitStreamRequest>,
) -> BoxStream<v1::SubmitStreamResponse> {
    const BOUND: usize = limits::MAX_SUBMITS_PER_STREAM;
    // Each item holds at least one permit. The extra slot is for the final error.
    let (outbound, responses) = mpsc::channel::<Result<Responses, Status>>(BOUND + 1);
    let pending = Arc::new(Pending { core: core.clone(), outbound, waiting: Mutex::default() });
    tokio::spawn(read(core, call, Inbound::new(inbound), pending));
    let responses = ReceiverStream::new(responses).map_ok(|responses| stream::iter(responses.map(Ok))).try_flatten();
    Box::pin(responses)
}

async fn read(core: Arc<Core>, call: Call, mut inbound: Inbound<v1::SubmitStreamRequest>, pending: Arc<Pending>) {
    let permits = Arc::new(Semaphore::new(limits::MAX_SUBMITS_PER_STREAM));
    let (mut token, mut team) = (0, None);
    let mut standing = core.raft.standing();
    let ending = loop {
        let next = tokio::select! {
            biased;
            () = pending.outbound.closed() => return,
            led = standing.wait_for(|standing| standing.leading.is_none()) => {
                break led.ok().map(|led| Refusal::from(ProposeError::NotLeader { leader: led.leader.clone() }));
            }
            next = inbound.next() => next,
        };
        let request = match next {
            Ok(Some(request)) => request,
            Ok(None) => break None,
            Err(status) => break unreadable(&status),
        };
        if let Err(why) = call.grant().check() {
            break Some(why.into());
        }
        let others = inbound.coalesce_with(&request, permits.available_permits());
        // One permit per result.
        let results =
            |request: &v1::SubmitStreamRequest| request.packages.len().clamp(1, limits::MAX_PACKAGES_PER_SUBMIT);
        let count = results(&request) + others.iter().map(results).sum::<usize>();
        let Ok(permit) = permits.clone().acquire_many_owned(count as u32).await else { return };
        let (mut submit, first) = admit_streamed(&core, &call, request).await;
        submit.packages.reserve(count - submit.packages.len());
        let mut waiting = Waiting { requests: Vec::with_capacity(1 + others.len()), permit };
        waiting.requests.push(first);
        for request in others {
            let (more, pending_request) = admit_streamed(&core, &call, request).await;
            submit.packages.extend(more.packages);
            waiting.requests.push(pending_request);
        }
        if submit.packages.is_empty() {
            pending.respond(waiting, core.raft.view(|machine| machine.revision().0));
            continue;
        }
        let (lane, op) = (lane_for(&core, &submit.packages), Op::Submit(submit));
        // A stream stays with one team, so that its commands keep their order.
        let team = *team.get_or_insert_with(|| call.team(&op));
        core.raft.ready_for(team, true).await;
        core.raft.send_for(team, lane, Command { op: Some(op) }, pending.responder(&mut token, waiting));
    };
    // Every request that was read gets its response before the stream ends.
    let everything = permits.acquire_many(limits::MAX_SUBMITS_PER_STREAM as u32);
    tokio::select! {
        _ = everything => {}
        () = pending.outbound.closed() => return,
    }
    if let Some(refusal) = ending {
        // This fails only if the client is gone.
        let _ = pending.outbound.try_send(Err(refusal.into()));
    }
}

/// Returns the packages to propose, and the request's pending response.
async fn admit_streamed(core: &Core, call: &Call, request: v1::SubmitStreamRequest) -> (Submit, PendingRequest) {
    let v1::SubmitStreamRequest { seq, packages, atomic } = request;
    let Admitted { submit, results, refusal: _ } = admit(core, call, Cow::Owned(packages), atomic).await;
    let proposed = submit.packages.len();
    (submit, PendingRequest { seq, results, proposed })
}

/// The requests of one stream that wait for their commands to be applied.
struct Pending {
    core: Arc<Core>,
    outbound: mpsc::Sender<Result<Responses, Status>>,
    /// By token.
    waiting: Mutex<BTreeMap<u64, Waiting>>,
}

/// The requests of one command.
struct Waiting {
    requests: Vec<PendingRequest>,
    permit: OwnedSemaphorePermit,
}

struct PendingRequest {
    seq: u64,
    results: Vec<v1::SubmitResult>,
    /// How many of the command's packages belong to this request.
    proposed: usize,
}

impl Waiting {
    /// Distributes the state machine's replies among the requests.
    fn fill(&mut self, mut each: &[Result<Submitted, Reject>]) {
        for PendingRequest { results, proposed, .. } in &mut self.requests {
            let own = each.split_off(..*proposed).expect("the state machine replies for each package");
            // Usually all packages are new, and the results are already correct.
            if !own.iter().all(|submitted| matches!(submitted, Ok(Submitted { duplicate: false, .. }))) {
                fill(results, own);
            }
        }
    }

    fn refuse(&mut self, refusal: &Refusal) {
        for pending_request in &mut self.requests {
            refuse_open(&mut pending_request.results, refusal.clone());
        }
    }
}

impl Pending {
    /// Registers the requests of a command under the next token.
    fn responder(self: &Arc<Self>, last: &mut u64, waiting: Waiting) -> Responder {
        *last += 1;
        self.waiting.lock().insert(*last, waiting);
        Responder::Sink(self.clone(), *last)
    }

    fn respond(&self, Waiting { requests, permit }: Waiting, revision: u64) {
        let response = |PendingRequest { seq, results, .. }| {
            let mut response = v1::SubmitStreamResponse::from(bounded(results));
            (response.seq, response.revision) = (seq, revision);
            response
        };
        let each: Vec<_> = requests.into_iter().map(response).collect();
        let mut responses = Responses { each: each.into_iter(), permits: Some(permit) };
        if responses.each.as_slice().iter().any(|response| rejections::any_invalid(&response.results)) {
            let (core, outbound) = (self.core.clone(), self.outbound.clone());
            tokio::spawn(async move {
                let each = responses.each.as_mut_slice().iter_mut();
                join_all(each.map(|response| core.rejections.report_results(&mut response.results))).await;
                let _ = outbound.try_send(Ok(responses));
            });
            return;
        }
        // The channel has a slot for each permit, so this fails only if the client is gone.
        let _ = self.outbound.try_send(Ok(responses));
    }
}

impl Sink for Pending {
    fn answer(&self, token: u64, result: Result<Outcome, ProposeError>) {
        let Some(mut waiting) = self.waiting.lock().remove(&token) else { return };
        let revision = match &result {
            Ok(outcome) => outcome.revision.0,
            Err(_) => self.core.raft.view(|machine| machine.revision().0),
        };
        match result.map(|outcome| outcome.result) {
            Ok(Ok(Reply::Submitted(each))) => waiting.fill(&each),
            Ok(Ok(_)) => waiting.refuse(&Refusal::Internal("unexpected state machine reply to a submit")),
            Ok(Err(reject)) => waiting.refuse(&reject.into()),
            Err(error) => waiting.refuse(&error.into()),
        }
        self.respond(waiting, revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(queue: &str) -> v1::NewPackage {
        v1::NewPackage { queue: queue.into(), id: "a".into(), ..Default::default() }
    }

    fn codes(results: &[v1::SubmitResult]) -> Vec<i32> {
        results.iter().map(|result| result.error.as_ref().map_or(0, |error| error.code)).collect()
    }

    #[test]
    fn a_bad_package_is_refused_alone_unless_the_request_is_atomic() {
        let packages = vec![package("q"), package("no queue"), package("r")];
        let prepared = prepare(packages.clone(), false, &Env::real(), |_| Ok(()));
        assert_eq!(codes(&prepared.results), [0, tonic::Code::InvalidArgument as i32, 0]);
        assert_eq!(prepared.submit.packages.len(), 2);

        let prepared = prepare(packages, true, &Env::real(), |_| Ok(()));
        let (bad, other) = (tonic::Code::InvalidArgument as i32, tonic::Code::FailedPrecondition as i32);
        assert_eq!(codes(&prepared.results), [other, bad, other]);
        assert!(prepared.submit.packages.is_empty());
        assert!(matches!(prepared.refusal, Some(Refusal::BadFields(_))));
    }

    #[test]
    fn an_empty_or_oversized_request_gets_one_result() {
        for count in [0, limits::MAX_PACKAGES_PER_SUBMIT + 1] {
            let refused = refuse_count(count).expect("the count is invalid");
            assert_eq!(codes(&refused.results), [tonic::Code::InvalidArgument as i32]);
        }
    }
}
