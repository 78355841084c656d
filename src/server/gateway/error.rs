//! Errors as JSON, with the HTTP status that corresponds to the gRPC code.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use serde_json::{Value, json};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use wharf_base::proto::text::escape_json;

use crate::api::errors::{self, DOMAIN, Refusal};

pub struct Error {
    status: Box<Status>,
    http: Option<StatusCode>,
}

impl Error {
    pub fn new(code: Code, reason: &str, message: impl Into<String>) -> Self {
        Self::with_metadata(code, reason, message, &[])
    }

    pub fn with_metadata(code: Code, reason: &str, message: impl Into<String>, metadata: &[(&str, &str)]) -> Self {
        let metadata: std::collections::HashMap<_, _> =
            metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Status::with_error_details(code, message, ErrorDetails::with_error_info(reason, DOMAIN, metadata)).into()
    }

    pub fn with_status(self, http: StatusCode) -> Self {
        Self { http: Some(http), ..self }
    }

    pub fn bad_field(field: &str, problem: impl ToString) -> Self {
        let short = |text: &str, max| wharf_base::input::shorten(text, max).into_owned();
        Status::from(Refusal::BadFields(vec![(short(field, 200), short(&problem.to_string(), 600))])).into()
    }

    pub fn too_large(message: String) -> Self {
        Self::new(Code::InvalidArgument, "MESSAGE_TOO_LARGE", message)
    }

    pub fn recovering() -> Self {
        let mut details = ErrorDetails::with_error_info("NO_LEADER", DOMAIN, []);
        details.set_retry_info(Some(std::time::Duration::from_secs(1)));
        let message =
            "this node is recovering, and nothing was applied. Retry when /readyz succeeds, or use another node";
        Status::with_error_details(Code::Unavailable, message, details).into()
    }

    pub fn no_route() -> Self {
        let message =
            "no such path. /openapi.json describes the API; also see /livez, /readyz, /metrics and /stats.json";
        Self::new(Code::NotFound, "NO_SUCH_PATH", message)
    }

    pub fn code(&self) -> Code {
        self.status.code()
    }

    pub fn to_json(&self) -> Value {
        let details = self.status.get_error_details();
        let metadata = details.error_info().map(|info| info.metadata.clone()).unwrap_or_default();
        let fields = details.bad_request().into_iter().flat_map(|request| &request.field_violations);
        let fields = fields.map(|bad| json!({"field": bad.field, "description": bad.description}));
        let code = describe(self.code()).0;
        let message = match (self.code(), self.status.message()) {
            (Code::Unimplemented, "") => "the leader runs an older release that does not have this call; upgrade it",
            (_, message) => message,
        };
        json!({
            "code": code,
            "reason": errors::reason(&self.status).unwrap_or_else(|| code.to_owned()),
            "message": message,
            "metadata": metadata,
            "fields": fields.collect::<Vec<_>>(),
        })
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self { status: Box::new(status), http: None }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let status = self.http.unwrap_or(match errors::reason(&self.status).as_deref() {
            Some("MESSAGE_TOO_LARGE") => StatusCode::PAYLOAD_TOO_LARGE,
            Some("REVISION_COMPACTED") => StatusCode::GONE,
            _ => describe(self.code()).1,
        });
        let mut response =
            (status, super::json::response(escape_json(self.to_json().to_string()).into_bytes())).into_response();
        if let Some(delay) = self.status.get_details_retry_info().and_then(|info| info.retry_delay) {
            response.headers_mut().insert(header::RETRY_AFTER, (delay.as_millis().div_ceil(1000) as u64).into());
        }
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// The name of a code and its HTTP status, as in `google/rpc/code.proto`.
fn describe(code: Code) -> (&'static str, StatusCode) {
    match code {
        Code::InvalidArgument => ("INVALID_ARGUMENT", StatusCode::BAD_REQUEST),
        Code::FailedPrecondition => ("FAILED_PRECONDITION", StatusCode::BAD_REQUEST),
        Code::OutOfRange => ("OUT_OF_RANGE", StatusCode::BAD_REQUEST),
        Code::Unauthenticated => ("UNAUTHENTICATED", StatusCode::UNAUTHORIZED),
        Code::PermissionDenied => ("PERMISSION_DENIED", StatusCode::FORBIDDEN),
        Code::NotFound => ("NOT_FOUND", StatusCode::NOT_FOUND),
        Code::AlreadyExists => ("ALREADY_EXISTS", StatusCode::CONFLICT),
        Code::Aborted => ("ABORTED", StatusCode::CONFLICT),
        Code::ResourceExhausted => ("RESOURCE_EXHAUSTED", StatusCode::TOO_MANY_REQUESTS),
        Code::Unimplemented => ("UNIMPLEMENTED", StatusCode::NOT_IMPLEMENTED),
        Code::Unavailable => ("UNAVAILABLE", StatusCode::SERVICE_UNAVAILABLE),
        Code::DeadlineExceeded => ("DEADLINE_EXCEEDED", StatusCode::GATEWAY_TIMEOUT),
        Code::Cancelled => ("CANCELLED", StatusCode::SERVICE_UNAVAILABLE),
        Code::DataLoss => ("DATA_LOSS", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Internal => ("INTERNAL", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Ok | Code::Unknown => ("UNKNOWN", StatusCode::INTERNAL_SERVER_ERROR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_rpc_unknown_to_the_leader_gets_an_error_message() {
        assert!(Error::from(Status::unimplemented("")).to_json()["message"].to_string().contains("older release"));
    }
}
