//! `GET /v1/watch`: `PackageService.Watch` as server-sent events, whose ids are revisions.

use std::convert::Infallible;

use axum::extract::{Request, State};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header;
use prost::Message;
use tonic::Code;
use wharf_base::input::quote;
use wharf_base::proto::text::escape_json;
use wharf_base::proto::v1;

use super::bridge::{self, Bridge, Call};
use super::error::Error;
use super::json;

pub const LAST_EVENT_ID: &str = "Last-Event-ID";

pub const PARAMETERS: [(&str, &str); 4] = [
    ("queue", "Report only packages in this queue."),
    ("states", "Report only changes to these states, separated by commas."),
    ("id_prefix", "Report only packages whose id starts with this prefix."),
    ("start_revision", "First revision to report. Default: the node's next revision."),
];

pub async fn watch(State(bridge): State<Bridge>, request: Request) -> Result<Response, Error> {
    let is_event_source = request.headers().get(header::ACCEPT).is_some_and(|accept| accept == "text/event-stream");
    match open(bridge, request).await {
        Err(error) if error.code() == Code::Unavailable => Ok(retry_later(&error)),
        Err(error) if error.code() == Code::ResourceExhausted && is_event_source => Ok(retry_later(&error)),
        result => result,
    }
}

/// A stream with only an error event. After any status but 200, an `EventSource` would never reconnect.
pub fn retry_later(error: &Error) -> Response {
    Sse::new(futures::stream::iter([Ok::<_, Infallible>(error_event(error))])).into_response()
}

fn error_event(error: &Error) -> Event {
    Event::default().event("error").data(escape_json(error.to_json().to_string()))
}

async fn open(bridge: Bridge, request: Request) -> Result<Response, Error> {
    let (call, _) = bridge.begin(request)?;
    let updates = call.stream("/wharf.v1.PackageService/Watch", watch_request(&call)?.encode_to_vec().into()).await?;
    // The stream owns the call, and with it a permit.
    let events = futures::stream::unfold(Some((updates, call)), async |open| {
        let (mut updates, call) = open?;
        let event = match updates.message().await.transpose()? {
            Ok(update) => event(update).await,
            Err(status) => Err(status.into()),
        };
        Some(match event {
            Ok(event) => (Ok::<_, Infallible>(event), Some((updates, call))),
            Err(error) => (Ok(error_event(&error)), None),
        })
    });
    // The header keeps nginx from buffering the stream.
    Ok(([("x-accel-buffering", "no")], Sse::new(events)).into_response())
}

fn watch_request(call: &Call) -> Result<v1::WatchRequest, Error> {
    let revision = |field: &str, text: &str| {
        text.parse::<u64>().map_err(|_| Error::bad_field(field, format!("{} is not a revision", quote(text))))
    };
    let mut request = v1::WatchRequest::default();
    for (name, value) in call.query() {
        match name.as_str() {
            "queue" => request.queue = value,
            "id_prefix" | "idPrefix" => request.id_prefix = value,
            "start_revision" | "startRevision" => request.start_revision = revision(&name, &value)?,
            "states" => {
                for text in value.split(',').map(str::trim).filter(|text| !text.is_empty()) {
                    let state = v1::State::from_str_name(&text.to_ascii_uppercase());
                    let problem = || Error::bad_field(&name, format!("{} is not a package state", quote(text)));
                    request.states.push(state.ok_or_else(problem)? as i32);
                }
            }
            _ => {
                let valid = PARAMETERS.map(|(name, _)| name).join(", ");
                return Err(Error::bad_field(&name, format!("is not a parameter; use {valid}")));
            }
        }
    }
    // A client that reconnects repeats its URL, so the header takes precedence.
    if let Some(last) = bridge::text(&call.head, LAST_EVENT_ID)?.filter(|last| !last.is_empty()) {
        request.start_revision = revision(LAST_EVENT_ID, last)?.saturating_add(1);
    }
    Ok(request)
}

async fn event(message: Bytes) -> Result<Event, Error> {
    let v1::WatchResponse { update, revision } = Message::decode(message.clone()).map_err(json::internal)?;
    let descriptor = json::POOL.get_message_by_name("wharf.v1.WatchResponse").expect("it is part of the API");
    let data = String::from_utf8(json::render(descriptor, message).await?).map_err(json::internal)?;
    let event = Event::default().id(revision.to_string());
    let is_bookmark = matches!(update, Some(v1::watch_response::Update::Bookmark(_)));
    Ok(if is_bookmark { event.event("bookmark") } else { event }.data(data))
}
