//! Attribute methods of [`Client`], and [`AttributeWatch`].

use tonic::{Status, Streaming};
use wharf_base::proto::v1::attribute_service_client::AttributeServiceClient;
use wharf_base::proto::v1::watch_attributes_response::Update;
use wharf_base::proto::v1::{
    DeleteAttributeRequest, GetAttributeRequest, ListAttributesRequest, SetAttributeRequest, WatchAttributesRequest,
    WatchAttributesResponse,
};
use wharf_base::types::limits;

use super::call::{Repeat, deleted, pages};
use super::error::malformed;
use super::follow::{Feed, Resumable};
use super::queues::unless_conditional;
use super::security::Channel;
use super::{Attribute, AttributeEvent, Client, Error};

impl Client {
    /// Creates an attribute or replaces its value, content type, labels and TTL.
    ///
    /// With `if_revision`, fails with `REVISION_MISMATCH` unless the attribute is at that revision; `Some(0)` requires
    /// that it does not exist. Without it, a delayed attempt can overwrite a newer value.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::Attribute;
    ///
    /// let created = client.set_attribute(Attribute::new("import/cursor", "0"), Some(0)).await?;
    /// client.set_attribute(Attribute::new("import/cursor", "100"), Some(created.revision)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_attribute(&self, attribute: Attribute, if_revision: Option<u64>) -> Result<Attribute, Error> {
        let Attribute { name, value, content_type, labels, ttl, .. } = attribute;
        let request = SetAttributeRequest { name, value, content_type, labels, if_revision, ttl };
        some(self.call(unless_conditional(if_revision), request).await?.attribute)
    }

    /// Returns an attribute, or fails with `ATTRIBUTE_NOT_FOUND`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let cursor = client.get_attribute("import/cursor").await?.value;
    /// # Ok(()) }
    /// ```
    pub async fn get_attribute(&self, name: &str) -> Result<Attribute, Error> {
        let request = GetAttributeRequest { name: name.to_owned(), stale_ok: false };
        some(self.call(Repeat::Read, request).await?.attribute)
    }

    /// Returns all attributes whose names start with `prefix` and that have all of `labels`, in name order.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let flags = client.list_attributes("flags/", &[("team", "billing")]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn list_attributes(&self, prefix: &str, labels: &[(&str, &str)]) -> Result<Vec<Attribute>, Error> {
        let labels: std::collections::BTreeMap<String, String> =
            labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        pages(|page_token| {
            let labels = labels.clone();
            async move {
                let request =
                    ListAttributesRequest { prefix: prefix.to_owned(), labels, page_token, ..Default::default() };
                let page = self.call(Repeat::Read, request).await?;
                Ok((page.attributes, page.next_page_token))
            }
        })
        .await
    }

    /// Deletes an attribute. With `if_revision`, fails with `REVISION_MISMATCH` unless it is at that revision.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.delete_attribute("import/cursor", None).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_attribute(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        let request = DeleteAttributeRequest { name: name.to_owned(), if_revision };
        deleted(self.call(unless_conditional(if_revision), request).await)
    }

    /// Watches for changes to attributes whose names start with `prefix`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = client.watch_attributes("flags/").with_label("team", "billing");
    /// let event = watch.next().await?;
    /// println!("{:?}, deleted: {}", event.attribute, event.deleted);
    /// # Ok(()) }
    /// ```
    pub fn watch_attributes(&self, prefix: &str) -> AttributeWatch {
        AttributeWatch(Resumable::new(self, WatchAttributesRequest { prefix: prefix.to_owned(), ..Default::default() }))
    }
}

/// A stream of attribute changes, created by [`Client::watch_attributes`]. It starts, reconnects and resumes like
/// [`Watch`](super::Watch).
#[must_use]
pub struct AttributeWatch(Resumable<Attributes>);

struct Attributes;

impl Feed for Attributes {
    type Request = WatchAttributesRequest;
    type Response = WatchAttributesResponse;
    type Item = AttributeEvent;

    async fn open(
        channel: Channel,
        request: WatchAttributesRequest,
    ) -> Result<Streaming<WatchAttributesResponse>, Status> {
        Ok(attributes(channel).watch_attributes(request).await?.into_inner())
    }

    fn revision(response: &WatchAttributesResponse) -> u64 {
        response.revision
    }

    fn item(response: WatchAttributesResponse, _first: bool) -> Option<AttributeEvent> {
        match response.update {
            Some(Update::Event(event)) => Some(event),
            _ => None,
        }
    }

    fn start(request: &mut WatchAttributesRequest) -> Option<&mut u64> {
        Some(&mut request.start_revision)
    }
}

impl AttributeWatch {
    /// Requires this label. If called repeatedly, all of the labels are required.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.request.labels.insert(key.into(), value.into());
        self
    }

    /// Starts at this revision, inclusive. The default, 0, starts with the next change.
    pub fn from_revision(mut self, revision: u64) -> Self {
        self.0.request.start_revision = revision;
        self
    }

    /// Returns the revision to pass to [`from_revision`](Self::from_revision) to resume this watch. It is 0 until the
    /// server first responds, unless a start was set.
    pub fn resume_revision(&self) -> u64 {
        self.0.request.start_revision
    }

    /// Waits for the next change. An error ends the watch. This method is cancel safe.
    pub async fn next(&mut self) -> Result<AttributeEvent, Error> {
        self.0.next().await
    }
}

fn some(attribute: Option<Attribute>) -> Result<Attribute, Error> {
    attribute.ok_or_else(|| malformed("the attribute is missing"))
}

fn attributes(channel: Channel) -> AttributeServiceClient<Channel> {
    AttributeServiceClient::new(channel)
        .max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
}
