//! Calls about attributes, and watching them.

use tonic::transport::Channel;
use tonic::{Status, Streaming};
use wharf_base::proto::v1::attribute_service_client::AttributeServiceClient;
use wharf_base::proto::v1::watch_attributes_response::Update;
use wharf_base::proto::v1::{
    DeleteAttributeRequest, GetAttributeRequest, ListAttributesRequest, SetAttributeRequest, WatchAttributesRequest,
    WatchAttributesResponse,
};
use wharf_base::types::limits;

use super::call::{Repeat, gone, pages};
use super::error::malformed;
use super::follow::{Feed, Follow};
use super::queues::unless_conditional;
use super::{Attribute, AttributeEvent, Client, Error};

impl Client {
    /// Sets an attribute as a whole: name, value, content type and labels. With `if_revision` only if it is at that
    /// revision, 0: only if it is not there. Without, a try that was held up on its way may undo what others have set since.
    pub async fn set_attribute(&self, attribute: Attribute, if_revision: Option<u64>) -> Result<Attribute, Error> {
        let Attribute { name, value, content_type, labels, .. } = attribute;
        let request = SetAttributeRequest { name, value, content_type, labels, if_revision };
        some(self.call(unless_conditional(if_revision), request).await?.attribute)
    }

    pub async fn get_attribute(&self, name: &str) -> Result<Attribute, Error> {
        let request = GetAttributeRequest { name: name.to_owned(), stale_ok: false };
        some(self.call(Repeat::Read, request).await?.attribute)
    }

    /// All whose name begins with `prefix` and that have these labels, by name.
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

    pub async fn delete_attribute(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        let request = DeleteAttributeRequest { name: name.to_owned(), if_revision };
        gone(self.call(unless_conditional(if_revision), request).await)
    }

    /// Watches attributes whose name begins with `prefix`, from now on.
    pub fn watch_attributes(&self, prefix: &str) -> AttributeWatch {
        AttributeWatch(Follow::new(self, WatchAttributesRequest { prefix: prefix.to_owned(), ..Default::default() }))
    }
}

/// Goes on over every break, as [`super::Watch`] does.
#[must_use]
pub struct AttributeWatch(Follow<Attributes>);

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
    /// Only those with this label, besides others that were asked for.
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.request.labels.insert(key.into(), value.into());
        self
    }

    /// From this revision on, it included; 0: from now on.
    pub fn from_revision(mut self, revision: u64) -> Self {
        self.0.request.start_revision = revision;
        self
    }

    /// Where to go on: the revision after the last that was told. 0: nothing was told yet.
    pub fn resume_revision(&self) -> u64 {
        self.0.request.start_revision
    }

    /// The next event. May be dropped and called again: nothing is lost.
    pub async fn next(&mut self) -> Result<AttributeEvent, Error> {
        self.0.next().await
    }
}

fn some(attribute: Option<Attribute>) -> Result<Attribute, Error> {
    attribute.ok_or_else(|| malformed("an answer without its attribute"))
}

fn attributes(channel: Channel) -> AttributeServiceClient<Channel> {
    AttributeServiceClient::new(channel)
        .max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES)
}
