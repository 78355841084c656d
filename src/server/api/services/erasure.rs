//! `ErasureService`, which starts an erasure on the leader and reports its progress, and the internal `Erasing` service, through
//! which that leader reaches the members.

use tokio::time::{Duration, timeout};
use tonic::{Request, Response, Status};
use wharf_base::proto::internal::erasing_server::Erasing;
use wharf_base::proto::internal::{EraseFilesRequest, EraseFilesResponse};
use wharf_base::proto::v1::{self, erase_response::Stage};
use wharf_base::types::limits;

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::{Api, Call, Core, Method, Rpc};
use crate::erasure::{self, Error, MAX_ERASURES, Progress, Refused, Selector};

pub const METHODS: &[Method] = &[Method::unary::<v1::EraseRequest>()];

/// How long a call waits for the end. It is well below the time after which clients try another node.
const WAIT: Duration = Duration::from_secs(1);
const MAX_IDS: usize = 1_000;
const MAX_TEXT_BYTES: usize = 16 << 10;

fn validated(request: &v1::EraseRequest) -> Result<erasure::Request, Refusal> {
    let v1::EraseRequest { queue, all_queues, contains, ids, labels, validate_only, erasure_id } = request.clone();
    let mut problems = Problems::default();
    if all_queues != queue.is_empty() {
        problems.bad(At::Top, "queue", "set exactly one of `queue` and `all_queues`");
    }
    if [contains.is_empty(), ids.is_empty(), labels.is_empty()].into_iter().filter(|is_empty| !is_empty).count() != 1 {
        problems.bad(At::Top, "contains", "set exactly one of `contains`, `ids` and `labels`");
    }
    let queue = problems.queue_or_none(At::Top, "queue", &queue);
    problems.at_most(At::Top, "contains", contains.len(), MAX_TEXT_BYTES);
    problems.at_most(At::Top, "erasure_id", erasure_id.len(), limits::MAX_ID_BYTES);
    problems.items("ids", ids.len(), MAX_IDS, false);
    if ids.iter().any(String::is_empty) {
        problems.bad(At::Top, "ids", "an id is empty");
    }
    problems.check()?;
    Ok(erasure::Request { selector: Selector { queue, contains, ids, labels }, validate_only })
}

impl Rpc for v1::EraseRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let request = validated(self)?;
        let erasure_id = match self.erasure_id.as_str() {
            "" => format!("{:016x}", core.env.random.next()),
            id => id.to_owned(),
        };
        let (auth, caller) = (core.auth.clone(), call.caller.clone());
        let audit = move |target: &str, outcome: &str| {
            if caller.grant.is_enforced() || auth.audit.is_always_on() {
                auth.audit.write(caller.record(target, outcome));
            }
        };
        let mut progress = core.erasures.follow(&erasure_id, request, Box::new(audit)).map_err(|why| match why {
            Refused::TooMany => Refusal::TooManyWaiters { limit: MAX_ERASURES },
            Refused::OtherRequest => {
                Refusal::BadFields(vec![("erasure_id".to_owned(), "it belongs to another request".to_owned())])
            }
        })?;
        let end = async { drop(progress.wait_for(|progress| progress.outcome.is_some()).await) };
        let _ = timeout(WAIT.min(call.left() / 2), end).await;
        let Progress { examined, packages, stored_packages, holders, members, outcome } = progress.borrow().clone();
        let (stage, error) = match outcome {
            None if members.is_empty() => (Stage::Searching, String::new()),
            None => (Stage::Rewriting, String::new()),
            Some(Ok(())) => (Stage::Done, String::new()),
            // The call is retried, and starts the erasure again on whichever node leads then.
            Some(Err(Error::Propose(error))) => {
                core.erasures.forget(&erasure_id);
                return Err(error.into());
            }
            Some(Err(error)) => (Stage::Failed, error.to_string()),
        };
        let member = |(node, result): (u64, Option<Result<u64, String>>)| match result {
            None => v1::MemberErasure { node, ..Default::default() },
            Some(Ok(history_packages)) => {
                v1::MemberErasure { node, done: true, history_packages, error: String::new() }
            }
            Some(Err(error)) => v1::MemberErasure { node, error, ..Default::default() },
        };
        let (revision, stage, members) = (core.revision(), stage.into(), members.into_iter().map(member).collect());
        Ok(v1::EraseResponse {
            revision,
            erasure_id,
            stage,
            error,
            examined,
            packages,
            stored_packages,
            holders,
            members,
        })
    }
}

/// Served only on the peer listener.
#[tonic::async_trait]
impl Erasing for Api {
    async fn erase_files(&self, request: Request<EraseFilesRequest>) -> Result<Response<EraseFilesResponse>, Status> {
        let result = self.core.erasures.member.erase_files(request.into_inner()).await;
        result.map(Response::new).map_err(|error| Status::failed_precondition(error.to_string()))
    }
}
