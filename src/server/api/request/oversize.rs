//! Adds an error reason to requests that the transport rejects before a service sees them: too large, or undecodable.

use std::error::Error as _;

use axum::response::Response;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::util::MapResponseLayer;
use wharf_base::proto::codec;

use crate::api::errors::Refusal;

/// The error that ends a stream whose next request could not be read. None if the connection failed instead.
pub fn unreadable(status: &Status) -> Option<Refusal> {
    if is_oversize(status) {
        return Some(Refusal::Oversize);
    }
    // A connection error has a source; a decoding error does not.
    let undecodable = status.code() == Code::Internal && status.source().is_none();
    undecodable.then(|| Refusal::BadFields(vec![("request".to_owned(), status.message().to_owned())]))
}

/// Whether the transport rejected a request for its size.
fn is_oversize(status: &Status) -> bool {
    let markers = [codec::TOO_LONG, codec::TOO_MANY];
    status.code() == Code::OutOfRange && markers.iter().any(|marker| status.message().contains(marker))
}

/// Adds the error reason to the responses of unary calls.
pub fn with_reasons(routes: Routes) -> Routes {
    Routes::from(routes.into_axum_router().layer(MapResponseLayer::new(add_reason)))
}

fn add_reason(response: Response) -> Response {
    match Status::from_header_map(response.headers()) {
        Some(status) if is_oversize(&status) => Status::from(Refusal::Oversize).into_http(),
        Some(status) if status.message().starts_with(codec::MALFORMED) => {
            unreadable(&status).map_or(response, |refusal| Status::from(refusal).into_http())
        }
        _ => response,
    }
}
