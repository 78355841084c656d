//! Calls about routes, and publishing.

use tonic::transport::Channel;
use wharf_base::proto::v1::route_service_client::RouteServiceClient;
use wharf_base::proto::v1::{
    CreateRouteRequest, DeleteRouteRequest, GetRouteRequest, ListRoutesRequest, PublishRequest, PublishResult,
};
use wharf_base::types::limits;

use super::call::{Repeat, gone, pages};
use super::error::malformed;
use super::queues::unless_conditional;
use super::{Client, Error, NewPackage, Route};

/// What a queue got of a package that was published: on a quorum's disks, there and in all the others.
pub type Published = PublishResult;

impl Client {
    /// Creates a route. The same name with the same content answers as the first time.
    pub async fn create_route(&self, route: Route) -> Result<Route, Error> {
        let request = CreateRouteRequest { route: Some(route) };
        self.call(Repeat::Safe, request).await?.route.ok_or_else(|| malformed("an answer without its route"))
    }

    pub async fn get_route(&self, name: &str) -> Result<Route, Error> {
        let request = GetRouteRequest { name: name.to_owned(), stale_ok: false };
        self.call(Repeat::Read, request).await?.route.ok_or_else(|| malformed("an answer without its route"))
    }

    /// All routes whose name begins with `prefix`, by name.
    pub async fn list_routes(&self, prefix: &str) -> Result<Vec<Route>, Error> {
        pages(|page_token| async move {
            let request = ListRoutesRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.routes, page.next_page_token))
        })
        .await
    }

    pub async fn delete_route(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        let request = DeleteRouteRequest { name: name.to_owned(), if_revision };
        gone(self.call(unless_conditional(if_revision), request).await)
    }

    /// Submits a package to the queue of every route that matches the subject: to all of them or none. It must
    /// name no queue itself; its id is the same in each. What each queue got: nothing, if only who listens wanted it. An error
    /// `UNROUTABLE`: nobody did.
    pub async fn publish(&self, subject: &str, package: NewPackage) -> Result<Vec<Published>, Error> {
        self.publish_to(subject, package, Vec::new()).await
    }

    /// The same, and to these queues, whether a route leads to them or not.
    pub async fn publish_to(
        &self,
        subject: &str,
        mut package: NewPackage,
        queues: Vec<String>,
    ) -> Result<Vec<Published>, Error> {
        self.mint_missing(std::slice::from_mut(&mut package));
        self.call_publish(PublishRequest {
            subject: subject.to_owned(),
            package: Some(package),
            queues,
            ..Default::default()
        })
        .await
    }

    /// The same, though nobody need want it. Where only listeners do, it is quicker: no node is asked whether there are any.
    pub async fn announce(&self, subject: &str, package: NewPackage) -> Result<Vec<Published>, Error> {
        self.announce_to(subject, package, Vec::new()).await
    }

    /// The same, and to these queues, whether a route leads to them or not.
    pub async fn announce_to(
        &self,
        subject: &str,
        mut package: NewPackage,
        queues: Vec<String>,
    ) -> Result<Vec<Published>, Error> {
        self.mint_missing(std::slice::from_mut(&mut package));
        let request = PublishRequest {
            subject: subject.to_owned(),
            package: Some(package),
            queues,
            unrouted_ok: true,
            ..Default::default()
        };
        self.call_publish(request).await
    }

    /// Which queues would get it; none, if only who listens wants it. Changes nothing.
    pub async fn destinations(
        &self,
        subject: &str,
        package: NewPackage,
        queues: Vec<String>,
    ) -> Result<Vec<String>, Error> {
        let request = PublishRequest {
            subject: subject.to_owned(),
            package: Some(package),
            queues,
            validate_only: true,
            unrouted_ok: false,
        };
        Ok(self.call_publish(request).await?.into_iter().map(|published| published.queue).collect())
    }

    async fn call_publish(&self, request: PublishRequest) -> Result<Vec<Published>, Error> {
        // The id makes a repeat harmless.
        Ok(self.call(Repeat::Safe, request).await?.results)
    }
}

pub(super) fn routes(channel: Channel) -> RouteServiceClient<Channel> {
    RouteServiceClient::new(channel)
        .max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
}
