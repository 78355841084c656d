//! Routing and publishing methods of [`Client`].

use wharf_base::proto::v1::route_service_client::RouteServiceClient;
use wharf_base::proto::v1::{
    CreateRouteRequest, DeleteRouteRequest, GetRouteRequest, ListRoutesRequest, PublishRequest, PublishResult,
};
use wharf_base::types::limits;

use super::call::{Repeat, deleted, pages};
use super::error::malformed;
use super::queues::unless_conditional;
use super::security::Channel;
use super::{Client, Error, NewPackage, Route};

/// Confirms that one queue's copy of a published package is stored on a quorum.
pub type Published = PublishResult;

impl Client {
    /// Creates a route. Succeeds if an identical route exists, and fails with `ROUTE_EXISTS` if its definition differs.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::{Pattern, Route};
    ///
    /// let pattern = Some(Pattern::Glob("orders.>".into()));
    /// client.create_route(Route { name: "orders".into(), pattern, queue: "billing".into(), ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_route(&self, route: Route) -> Result<Route, Error> {
        let request = CreateRouteRequest { route: Some(route) };
        let response = self.call(Repeat::Safe, request).await?;
        self.warn(&response.warnings);
        response.route.ok_or_else(|| malformed("the route is missing"))
    }

    /// Returns a route, or fails with `ROUTE_NOT_FOUND`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// println!("{:?}", client.get_route("orders").await?.pattern);
    /// # Ok(()) }
    /// ```
    pub async fn get_route(&self, name: &str) -> Result<Route, Error> {
        let request = GetRouteRequest { name: name.to_owned(), stale_ok: false };
        self.call(Repeat::Read, request).await?.route.ok_or_else(|| malformed("the route is missing"))
    }

    /// Returns all routes whose names start with `prefix`, in name order.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for route in client.list_routes("").await? {
    ///     println!("{} -> {}", route.name, route.queue);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list_routes(&self, prefix: &str) -> Result<Vec<Route>, Error> {
        pages(|page_token| async move {
            let request = ListRoutesRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.routes, page.next_page_token))
        })
        .await
    }

    /// Deletes a route. With `if_revision`, fails with `REVISION_MISMATCH` unless the route is at that revision.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.delete_route("orders", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_route(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        let request = DeleteRouteRequest { name: name.to_owned(), if_revision };
        deleted(self.call(unless_conditional(if_revision), request).await)
    }

    /// Atomically submits a copy of a package to the queue of every route that matches `subject`, and sends it to
    /// matching subscribers.
    ///
    /// The package's `queue` must be empty, and every copy has the same id. Returns one entry for each queue, so the
    /// list is empty if only subscribers matched. Fails with `UNROUTABLE` if nothing matched.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for copy in client.publish("orders.eu.created", NewPackage::new("", "order 7")).await? {
    ///     println!("stored in {}", copy.queue);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn publish(&self, subject: &str, package: NewPackage) -> Result<Vec<Published>, Error> {
        self.publish_to(subject, package, Vec::new()).await
    }

    /// Like [`Self::publish`], but also submits to `queues`, whether or not a route leads to them.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.publish_to("orders.eu.created", NewPackage::new("", "order 7"), vec!["audit".into()]).await?;
    /// # Ok(()) }
    /// ```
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

    /// Like [`Self::publish`], but succeeds even if nothing matches. It is faster when no route matches, because the
    /// leader does not ask the other nodes for subscribers.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.announce("cache.invalidate", NewPackage::new("", "user:42")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn announce(&self, subject: &str, package: NewPackage) -> Result<Vec<Published>, Error> {
        self.announce_to(subject, package, Vec::new()).await
    }

    /// Like [`Self::announce`], but also submits to `queues`, whether or not a route leads to them.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.announce_to("cache.invalidate", NewPackage::new("", "user:42"), vec!["audit".into()]).await?;
    /// # Ok(()) }
    /// ```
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

    /// Returns the queues that [`Self::publish_to`] would submit to, without publishing. The list is empty if only
    /// subscribers match.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let queues = client.destinations("orders.eu.created", NewPackage::new("", ""), Vec::new()).await?;
    /// # Ok(()) }
    /// ```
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
        // The package's id makes retries idempotent.
        Ok(self.call(Repeat::Safe, request).await?.results)
    }
}

pub(super) fn routes(channel: Channel) -> RouteServiceClient<Channel> {
    RouteServiceClient::new(channel)
        .max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
}
