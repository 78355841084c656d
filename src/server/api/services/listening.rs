//! The internal `Listening` service, through which the leader asks every node for a matching listener before it refuses
//! a subject that no route matches.
//!
//! Replies are not cached, so they cannot go stale when a listener, a node or the leader changes. Nodes are not asked
//! about subjects that reach a queue. A node that does not reply in time counts as having no listeners, since it could
//! not serve them either.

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
use crate::auth;

impl Core {
    /// Whether any node has a listener for this publish.
    pub(crate) async fn has_listener(&self, publish: &Publish) -> bool {
        let package = publish.package.clone().unwrap_or_default();
        self.find_listeners(vec![filter_fields(&publish.subject, package)]).await.contains(&true)
    }

    /// Sets `forward_heard` on packages whose `forward_to` reaches no queue but has a listener, which makes it valid.
    pub(crate) async fn check_forward_listeners(&self, packages: &mut [NewPackage]) {
        let mut unrouted: Vec<_> = packages.iter_mut().filter(|package| !package.forward_to.is_empty()).collect();
        if unrouted.is_empty() {
            return;
        }
        self.raft.view(|machine| unrouted.retain(|package| !machine.leads(&package.forward_to, package)));
        if unrouted.is_empty() {
            return;
        }
        let results = unrouted.iter().map(|package| filter_fields(&package.forward_to, result_of(package)));
        let heard = self.find_listeners(results.collect()).await;
        unrouted.iter_mut().zip(heard).for_each(|(package, heard)| package.forward_heard = heard);
    }

    /// Whether any node has a listener, for each item.
    async fn find_listeners(&self, spoken: Vec<Spoken>) -> Vec<bool> {
        let mut heard = self.listeners.matches(&spoken);
        let request = HeardRequest { spoken };
        // A node that has not answered recently gets a short timeout: it may just have returned, but it may also be down for days.
        let within = |answered| match answered {
            true => self.raft.peer_timeout(limits::PROBE_MS),
            false => Duration::from_millis(limits::UNRESPONSIVE_PROBE_MS),
        };
        let others = self.raft.peer_channels().into_iter();
        let others = others.map(|(node, answered)| ask(node, within(answered), request.clone()));
        let mut others: FuturesUnordered<_> = others.collect();
        while heard.contains(&false)
            && let Some(remote) = others.next().await
        {
            heard.iter_mut().zip(remote).for_each(|(heard, remote)| *heard |= remote);
        }
        heard
    }
}

/// The subject, kind and labels on which listeners filter, as they would receive them.
fn filter_fields(subject: &str, package: NewPackage) -> Spoken {
    let NewPackage { kind, labels, .. } = under(subject, package);
    Spoken { subject: subject.to_owned(), kind, labels }
}

/// Asks one node, and returns an empty list if it does not reply in time.
async fn ask(channel: Channel, within: Duration, request: HeardRequest) -> Vec<bool> {
    let mut node = ListeningClient::new(channel);
    let answer = timeout(within, node.heard(request)).await;
    answer.ok().and_then(Result::ok).map(|answer| answer.into_inner().heard).unwrap_or_default()
}

/// Served only on the peer listener.
#[tonic::async_trait]
impl Listening for Api {
    async fn heard(&self, request: Request<HeardRequest>) -> Result<Response<HeardResponse>, Status> {
        let heard = self.core.listeners.matches(&request.into_inner().spoken);
        Ok(Response::new(HeardResponse { heard }))
    }

    async fn applied(&self, request: Request<AppliedRevision>) -> Result<Response<AppliedRevision>, Status> {
        let revision = auth::applied(&self.core.raft, request.get_ref().revision).await;
        Ok(Response::new(AppliedRevision { revision }))
    }
}
