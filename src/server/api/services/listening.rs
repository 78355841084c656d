//! Whether anybody listens: asked of every node before something is refused because no queue wants it.
//!
//! Invariants: nothing is remembered, so nothing can be out of date when a listener or its node is gone, or another node leads. Nobody
//! is asked about what a queue wants. A node that does not answer in time has no listeners: it cannot tell them anything either.

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Duration, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use wharf_base::proto::internal::listening_client::ListeningClient;
use wharf_base::proto::internal::listening_server::Listening;
use wharf_base::proto::internal::{AppliedRevision, HeardRequest, HeardResponse, Spoken};
use wharf_base::types::limits;
use wharf_machine::command::{NewPackage, Publish};
use wharf_machine::{result_of, under};

use crate::api::request::{Api, Core};

impl Core {
    /// Somebody hears this, at this node or another.
    pub(crate) async fn is_heard(&self, publish: &Publish) -> bool {
        let package = publish.package.clone().unwrap_or_default();
        self.heard(vec![spoken(&publish.subject, package)]).await.contains(&true)
    }

    /// Results may go to subjects that no route takes, if somebody listens.
    pub(crate) async fn vouch(&self, packages: &mut [NewPackage]) {
        let mut asked: Vec<_> = packages.iter_mut().filter(|package| !package.forward_to.is_empty()).collect();
        if asked.is_empty() {
            return;
        }
        self.raft.view(|machine| asked.retain(|package| !machine.leads(&package.forward_to, package)));
        if asked.is_empty() {
            return;
        }
        let results = asked.iter().map(|package| spoken(&package.forward_to, result_of(package)));
        let heard = self.heard(results.collect()).await;
        asked.iter_mut().zip(heard).for_each(|(package, heard)| package.forward_heard = heard);
    }

    /// One answer for each.
    async fn heard(&self, spoken: Vec<Spoken>) -> Vec<bool> {
        let mut heard = self.listeners.hear(&spoken);
        let request = HeardRequest { spoken };
        let others = self.raft.peer_channels().into_iter().map(|(node, answered)| ask(node, answered, request.clone()));
        let mut others: FuturesUnordered<_> = others.collect();
        while heard.contains(&false)
            && let Some(there) = others.next().await
        {
            heard.iter_mut().zip(there).for_each(|(heard, there)| *heard |= there);
        }
        heard
    }
}

/// What listeners choose by, as they would be told of the package.
fn spoken(subject: &str, package: NewPackage) -> Spoken {
    let NewPackage { kind, labels, .. } = under(subject, package);
    Spoken { subject: subject.to_owned(), kind, labels }
}

/// Who hears it there; nothing is no answer in time. A node that has not `answered` lately may be back just now, but may as well
/// stay away for days: it is not waited for long.
async fn ask(channel: Channel, answered: bool, request: HeardRequest) -> Vec<bool> {
    let within = if answered { limits::PROBE_MS } else { limits::ASK_THE_SILENT_MS };
    let mut node = ListeningClient::new(channel);
    let answer = timeout(Duration::from_millis(within), node.heard(request)).await;
    answer.ok().and_then(Result::ok).map(|answer| answer.into_inner().heard).unwrap_or_default()
}

/// Only nodes ask: it is served on the peer listener.
#[tonic::async_trait]
impl Listening for Api {
    async fn heard(&self, request: Request<HeardRequest>) -> Result<Response<HeardResponse>, Status> {
        let heard = self.core.listeners.hear(&request.into_inner().spoken);
        Ok(Response::new(HeardResponse { heard }))
    }

    async fn applied(&self, request: Request<AppliedRevision>) -> Result<Response<AppliedRevision>, Status> {
        Ok(Response::new(AppliedRevision { revision: self.core.auth.applied(request.get_ref().revision).await }))
    }
}
