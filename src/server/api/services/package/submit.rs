//! Submitting: single calls and the pipelined stream.
//!
//! Invariants: a bad package is refused alone, unless its request is atomic. A call of which nothing can
//! be taken is refused as a whole, with its problems. A stream has at most `MAX_SUBMITS_IN_FLIGHT_A_STREAM`
//! packages whose answers its client has not taken; past that it is not read.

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
use wharf_machine::command::{Command, Op, Submit, Submitted};
use wharf_machine::{Outcome, Reject, Reply};

use crate::api::admission::rejections;
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::convert::responses::{Results, bounded};
use crate::api::errors::{self, Refusal};
use crate::api::request::authorize::Verdict;
use crate::api::request::coalesce::{FEW, Inbound, Joinable, Share};
use crate::api::request::oversize::unreadable;
use crate::api::request::{BoxStream, Call, Check, Core, Rpc};
use crate::api::services::worker::capacity::lane_for;
use crate::raft::handle::{Lane, ProposeError, Responder, Sink};

impl Rpc for v1::SubmitRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<v1::SubmitResponse, Refusal> {
        let Admitted { submit, mut results, refusal } =
            admit(core, call, Cow::Borrowed(&self.packages), self.atomic).await;
        let mut results = std::mem::take(results.told());
        if let Some(refusal) = refusal {
            return Err(core.rejections.report_request(&results, refusal).await);
        }
        if submit.packages.is_empty() {
            core.rejections.report_results(&mut results).await;
            let revision = core.raft.view(|machine| machine.revision().0);
            return Ok(v1::SubmitResponse { results: bounded(results), revision });
        }
        // A full queue of submits holds its callers back, as long as their time lasts.
        let room = core.raft.ready(Lane::Submit);
        tokio::time::timeout_at(call.ends(), room).await.map_err(|_| ProposeError::Overloaded)?;
        let lane = lane_for(core, &submit.packages);
        let (reply, revision) = match core.propose(lane, Op::Submit(submit), call).await {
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

/// Gives each package that went to the machine its answer.
fn fill(results: &mut [v1::SubmitResult], each: &[Result<Submitted, Reject>]) {
    let open = results.iter_mut().enumerate().filter(|(_, result)| result.error.is_none());
    for ((index, result), submitted) in open.zip(each) {
        match submitted {
            Ok(Submitted { duplicate, holder }) => {
                result.duplicate = *duplicate;
                holder.as_ref().inspect(|holder| result.id = holder.to_string());
            }
            Err(reject) => result.error = Some(errors::message(placed(reject.clone(), index).into())),
        }
    }
}

/// All that have no answer yet get this one.
fn refuse_open(results: &mut [v1::SubmitResult], refusal: Refusal) {
    let error = errors::message(refusal);
    let open = results.iter_mut().filter(|result| result.error.is_none());
    open.for_each(|result| result.error = Some(error.clone()));
}

/// The machine may have got fewer packages, or those of several requests: its places are not the client's.
pub fn placed(reject: Reject, index: usize) -> Reject {
    let placed = |field: String| match (field.split_once('['), field.split_once(']')) {
        (Some((list, _)), Some((_, rest))) => format!("{list}[{index}]{rest}"),
        _ => field,
    };
    match reject {
        Reject::BadField { field, problem } => Reject::BadField { field: placed(field), problem },
        Reject::Invalid { queue, mut violations } => {
            violations.iter_mut().for_each(|broken| broken.field = placed(std::mem::take(&mut broken.field)));
            Reject::Invalid { queue, violations }
        }
        reject => reject,
    }
}

/// Takes out what the schemas of queues refuse, and says so in its place. In an atomic request one refuses all.
async fn screen(core: &Core, submit: &mut Submit, results: &mut Results) -> Result<(), Refusal> {
    core.vouch(&mut submit.packages).await;
    if !core.raft.knows_schemas() {
        return Ok(());
    }
    let results = results.told();
    let open = results.iter().enumerate().filter(|(_, result)| result.error.is_none());
    let open: Vec<usize> = open.map(|(index, _)| index).collect();
    let cases = core.schemas.cases(&submit.packages, |place| format!("packages[{}].payload", open[place]));
    let refused = core.schemas.judge(cases).await?;
    if submit.atomic
        && let Some((place, cause)) = refused.first()
    {
        return Err(Reject::AtomicRefused { index: *place as u32, cause: Box::new(cause.clone()) }.into());
    }
    // From the end, so that the places before stay what they are.
    for (place, reject) in refused.into_iter().rev() {
        submit.packages.remove(place);
        results[open[place]].error = Some(errors::message(reject.into()));
    }
    Ok(())
}

/// A submit request after admission.
struct Admitted {
    /// The packages to propose.
    submit: Submit,
    /// A result for each package of the request. Those that were refused already have their error.
    results: Results,
    /// Set if the whole request is refused. A unary call fails with it, while a stream only returns the results.
    refusal: Option<Refusal>,
}

/// Checks a unary or streamed submit: its size, then each package's permissions and fields, then the payload schemas.
async fn admit(core: &Core, call: &Call, packages: Cow<'_, [v1::NewPackage]>, atomic: bool) -> Admitted {
    if let Some(refused) = refuse_count(packages.len()) {
        return refused;
    }
    let check = Check { core, call };
    let knows_flow = core.knows_flow(&packages, call).await;
    let mut admitted = prepare(packages.into_owned(), atomic, &core.env, knows_flow, |package| check.package(package));
    if admitted.refusal.is_some() {
        return admitted;
    }
    check.stamp(&mut admitted.submit.packages);
    if let Err(refusal) = screen(core, &mut admitted.submit, &mut admitted.results).await {
        admitted.submit.packages.clear();
        refuse_open(admitted.results.told(), refusal.clone());
        admitted.refusal = Some(refusal);
    }
    admitted
}

/// Refuses a request that has no packages or too many. It gets a single result.
fn refuse_count(count: usize) -> Option<Admitted> {
    let mut problems = Problems::default();
    problems.items("packages", count, limits::MAX_PACKAGES_A_SUBMIT, true);
    let refusal = problems.check().err()?;
    let mut results = Results::default();
    results.told().push(v1::SubmitResult { error: Some(errors::message(refusal.clone())), ..Default::default() });
    Some(Admitted { submit: Submit::default(), results, refusal: Some(refusal) })
}

/// Authorizes, validates and converts each package.
fn prepare(
    packages: Vec<v1::NewPackage>,
    atomic: bool,
    env: &Env,
    knows_flow: bool,
    authorize: impl Fn(&v1::NewPackage) -> Verdict,
) -> Admitted {
    let count = packages.len();
    let mut results = Results::with_capacity(count);
    let (mut refused, mut denied) = (Problems::default(), None);
    // Of one package after the other; nearly all have none.
    let mut problems = Problems::default();
    // `collect` puts them where the packages stood that they are made of.
    let good = packages.into_iter().enumerate().filter_map(|(index, package)| {
        if let Err(reject) = authorize(&package) {
            let error = Some(errors::message(reject.clone().into()));
            denied.get_or_insert(reject);
            results.told().push(v1::SubmitResult { queue: package.queue, id: package.id, duplicate: false, error });
            return None;
        }
        let at = At::Item("packages", index);
        let package = convert::new_package(package, at, knows_flow, &mut problems, || convert::mint_id(env));
        if problems.is_empty() {
            results.taken(&package.queue, &package.id);
            return Some(package);
        }
        refused.extend(&problems);
        let error = std::mem::take(&mut problems).check().err().map(errors::message);
        results.told().push(v1::SubmitResult { queue: package.queue, id: package.id, duplicate: false, error });
        None
    });
    let mut good: Vec<_> = good.collect();
    if atomic && good.len() < count {
        good.clear();
        refuse_open(results.told(), Refusal::AtomicRefused);
    }
    // If no package is left, the first denial takes precedence over the invalid fields.
    let refusal = if good.is_empty() { denied.map(Refusal::from).or_else(|| refused.check().err()) } else { None };
    Admitted { submit: Submit { packages: good, atomic }, results, refusal }
}

impl Joinable for v1::SubmitStreamRequest {
    fn share(&self) -> Option<Share> {
        // Where a result is to go, other nodes may have to be asked: no neighbour waits for that.
        let joins =
            !self.atomic && self.packages.len() <= FEW && self.packages.iter().all(|new| new.forward_to.is_empty());
        joins.then(|| Share { packages: self.packages.len(), bytes: self.encoded_len() })
    }
}

/// The answers to the requests of one command on their way, with their places in the stream's bound.
struct Answers {
    each: std::vec::IntoIter<v1::SubmitStreamResponse>,
    places: Option<OwnedSemaphorePermit>,
}

impl Iterator for Answers {
    type Item = v1::SubmitStreamResponse;

    fn next(&mut self) -> Option<Self::Item> {
        if self.each.len() == 1 {
            self.places = None;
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
    const BOUND: usize = limits::MAX_SUBMITS_IN_FLIGHT_A_STREAM;
    // Each answer has a place or more; one more for the last word.
    let (outbound, answers) = mpsc::channel::<Result<Answers, Status>>(BOUND + 1);
    let pending = Arc::new(Pending { core: core.clone(), outbound, waiting: Mutex::default() });
    tokio::spawn(read(core, call, Inbound::new(inbound), pending));
    let answers = ReceiverStream::new(answers).map_ok(|answers| stream::iter(answers.map(Ok))).try_flatten();
    Box::pin(answers)
}

async fn read(core: Arc<Core>, call: Call, mut inbound: Inbound<v1::SubmitStreamRequest>, pending: Arc<Pending>) {
    let places = Arc::new(Semaphore::new(limits::MAX_SUBMITS_IN_FLIGHT_A_STREAM));
    let mut token = 0;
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
        let others = inbound.joining(&request, places.available_permits());
        // A place for each result.
        let results =
            |request: &v1::SubmitStreamRequest| request.packages.len().clamp(1, limits::MAX_PACKAGES_A_SUBMIT);
        let count = results(&request) + others.iter().map(results).sum::<usize>();
        let Ok(place) = places.clone().acquire_many_owned(count as u32).await else { return };
        let (mut submit, first) = admit_streamed(&core, &call, request).await;
        submit.packages.reserve(count - submit.packages.len());
        let mut waiting = Waiting { requests: Vec::with_capacity(1 + others.len()), place };
        waiting.requests.push(first);
        for request in others {
            let (more, asked) = admit_streamed(&core, &call, request).await;
            submit.packages.extend(more.packages);
            waiting.requests.push(asked);
        }
        if submit.packages.is_empty() {
            pending.tell(waiting, core.raft.view(|machine| machine.revision().0));
            continue;
        }
        core.raft.ready_for_stream().await;
        let lane = lane_for(&core, &submit.packages);
        core.raft.send(lane, Command { op: Some(Op::Submit(submit)) }, pending.responder(&mut token, waiting));
    };
    // Every request that was read gets its answer before the stream ends.
    let everything = places.acquire_many(limits::MAX_SUBMITS_IN_FLIGHT_A_STREAM as u32);
    tokio::select! {
        _ = everything => {}
        () = pending.outbound.closed() => return,
    }
    if let Some(refusal) = ending {
        // The client may be gone: then nobody needs to know.
        let _ = pending.outbound.try_send(Err(refusal.into()));
    }
}

/// What of a stream's request goes to the machine, and what waits for the answer.
async fn admit_streamed(core: &Core, call: &Call, request: v1::SubmitStreamRequest) -> (Submit, Asked) {
    let v1::SubmitStreamRequest { seq, packages, atomic } = request;
    let Admitted { submit, results, refusal: _ } = admit(core, call, Cow::Owned(packages), atomic).await;
    let proposed = submit.packages.len();
    (submit, Asked { seq, results, proposed })
}

/// The requests of one stream that wait for the machine.
struct Pending {
    core: Arc<Core>,
    outbound: mpsc::Sender<Result<Answers, Status>>,
    /// By token.
    waiting: Mutex<BTreeMap<u64, Waiting>>,
}

/// The requests of one command.
struct Waiting {
    requests: Vec<Asked>,
    place: OwnedSemaphorePermit,
}

struct Asked {
    seq: u64,
    results: Results,
    /// So many of the command's packages are its own.
    proposed: usize,
}

impl Waiting {
    /// Gives each request its part of what the machine said.
    fn fill(&mut self, mut each: &[Result<Submitted, Reject>]) {
        for Asked { results, proposed, .. } in &mut self.requests {
            let own = each.split_off(..*proposed).expect("the machine answers each package");
            // Mostly they are all new, and there is nothing to add.
            if !own.iter().all(|submitted| matches!(submitted, Ok(Submitted { duplicate: false, .. }))) {
                fill(results.told(), own);
            }
        }
    }

    fn refuse(&mut self, refusal: &Refusal) {
        for asked in &mut self.requests {
            refuse_open(asked.results.told(), refusal.clone());
        }
    }
}

impl Pending {
    /// For the command of these requests, under the token after the `last`.
    fn responder(self: &Arc<Self>, last: &mut u64, waiting: Waiting) -> Responder {
        *last += 1;
        self.waiting.lock().insert(*last, waiting);
        Responder::Sink(self.clone(), *last)
    }

    fn tell(&self, Waiting { requests, place }: Waiting, revision: u64) {
        let each: Vec<_> = requests.into_iter().map(|asked| asked.results.answer(asked.seq, revision)).collect();
        let mut answers = Answers { each: each.into_iter(), places: Some(place) };
        if answers.each.as_slice().iter().any(|answer| rejections::among(&answer.results)) {
            let (core, outbound) = (self.core.clone(), self.outbound.clone());
            tokio::spawn(async move {
                let each = answers.each.as_mut_slice().iter_mut();
                join_all(each.map(|answer| core.rejections.report_results(&mut answer.results))).await;
                let _ = outbound.try_send(Ok(answers));
            });
            return;
        }
        // There is room: the channel has one for each place. It may be closed, and then nobody listens.
        let _ = self.outbound.try_send(Ok(answers));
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
        self.tell(waiting, revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(queue: &str) -> v1::NewPackage {
        v1::NewPackage { queue: queue.into(), id: "a".into(), ..Default::default() }
    }

    fn codes(results: &mut Results) -> Vec<i32> {
        results.told().iter().map(|result| result.error.as_ref().map_or(0, |error| error.code)).collect()
    }

    #[test]
    fn a_bad_package_is_refused_alone_unless_the_request_is_atomic() {
        let packages = vec![package("q"), package("no queue"), package("r")];
        let mut prepared = prepare(packages.clone(), false, &Env::real(), true, |_| Ok(()));
        assert_eq!(codes(&mut prepared.results), [0, tonic::Code::InvalidArgument as i32, 0]);
        assert_eq!(prepared.submit.packages.len(), 2);

        let mut prepared = prepare(packages, true, &Env::real(), true, |_| Ok(()));
        let (bad, other) = (tonic::Code::InvalidArgument as i32, tonic::Code::FailedPrecondition as i32);
        assert_eq!(codes(&mut prepared.results), [other, bad, other]);
        assert!(prepared.submit.packages.is_empty());
        assert!(matches!(prepared.refusal, Some(Refusal::BadFields(_))));
    }

    #[test]
    fn too_many_packages_and_none_get_one_answer_on_a_stream() {
        for count in [0, limits::MAX_PACKAGES_A_SUBMIT + 1] {
            let mut refused = refuse_count(count).expect("the count is invalid");
            assert_eq!(codes(&mut refused.results), [tonic::Code::InvalidArgument as i32]);
        }
    }
}
