//! Listening to what is published.

use tonic::transport::Channel;
use tonic::{Status, Streaming};
use wharf_base::proto::v1::subscribe_request::Pattern as Asked;
use wharf_base::proto::v1::{SubscribeRequest, SubscribeResponse};

use super::follow::{Feed, Follow};
use super::routes::routes;
use super::{Client, Error, Package, Pattern};

/// What a listener hears.
#[derive(Clone, Debug, PartialEq)]
pub enum Heard {
    /// From here on it hears everything. The first time: it listens. Again: the connection was lost meanwhile, and what was
    /// published since then may have been missed.
    Listening { revision: u64 },
    /// As it was published, at this revision; `wharf.subject` among its labels is the subject.
    Package { revision: u64, subject: String, package: Box<Package> },
}

/// Listens for as long as it lives, over every break. Nothing is kept for it while it is away: who must not miss anything
/// takes a queue with a route.
#[must_use]
pub struct Subscription(Follow<Publications>);

struct Publications;

impl Feed for Publications {
    type Request = SubscribeRequest;
    type Response = SubscribeResponse;
    type Item = Heard;

    async fn open(channel: Channel, request: SubscribeRequest) -> Result<Streaming<SubscribeResponse>, Status> {
        Ok(routes(channel).subscribe(request).await?.into_inner())
    }

    fn revision(response: &SubscribeResponse) -> u64 {
        response.revision
    }

    fn item(response: SubscribeResponse, first: bool) -> Option<Heard> {
        let SubscribeResponse { revision, subject, package } = response;
        match package {
            Some(package) => Some(Heard::Package { revision, subject, package: Box::new(package) }),
            None => first.then_some(Heard::Listening { revision }),
        }
    }

    fn start(_request: &mut SubscribeRequest) -> Option<&mut u64> {
        None
    }
}

impl Client {
    /// Listens to what is published under subjects that match.
    pub fn subscribe(&self, pattern: Pattern) -> Subscription {
        let pattern = Some(match pattern {
            Pattern::Exact(text) => Asked::Exact(text),
            Pattern::Glob(text) => Asked::Glob(text),
            Pattern::Regex(text) => Asked::Regex(text),
        });
        Subscription(Follow::new(self, SubscribeRequest { pattern, ..Default::default() }))
    }
}

impl Subscription {
    /// Only packages of this kind, or another that was asked for.
    pub fn with_kind(mut self, kind: impl Into<String>) -> Self {
        self.0.request.kinds.push(kind.into());
        self
    }

    /// Only packages with this label, besides others that were asked for.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.request.labels.insert(key.into(), value.into());
        self
    }

    /// The next that is heard; an error ends it. May be dropped and called again: nothing is lost.
    pub async fn next(&mut self) -> Result<Heard, Error> {
        self.0.next().await
    }
}
