//! The client's error type.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, RpcStatusExt, StatusExt};
use wharf_base::proto::text::escape;

/// The error reasons that the SDK acts on. The server defines its reasons in `api::errors`.
pub(super) mod reason {
    pub const NO_LEADER: &str = "NO_LEADER";
    pub const OUTCOME_UNKNOWN: &str = "OUTCOME_UNKNOWN";
    pub const OVERLOADED: &str = "OVERLOADED";
    pub const DEAD_LETTER_LEASED: &str = "DEAD_LETTER_LEASED";
    pub const VERSION_TOO_LOW: &str = "VERSION_TOO_LOW";
    pub const ALREADY_FINISHED: &str = "ALREADY_FINISHED";
    pub const ATOMIC_REFUSED: &str = "ATOMIC_REFUSED";
    pub const REVISION_COMPACTED: &str = "REVISION_COMPACTED";
    pub const READER_TOO_SLOW: &str = "READER_TOO_SLOW";
    pub const QUEUE_NOT_FOUND: &str = "QUEUE_NOT_FOUND";
    pub const CHILD_REJECTED: &str = "CHILD_REJECTED";
    pub const EPOCH_OVER: &str = "EPOCH_OVER";
    pub const MESSAGE_TOO_LARGE: &str = "MESSAGE_TOO_LARGE";
    pub const WRONG_CLUSTER: &str = "WRONG_CLUSTER";
    /// Set by the client: no connection could be made, so nothing was sent.
    pub const UNREACHABLE: &str = "UNREACHABLE";
    /// Set by the client: the deadline passed.
    pub const DEADLINE: &str = "DEADLINE";
    /// Set by the client: it reached one of its own limits, or was shut down.
    pub const CLIENT: &str = "CLIENT";
    pub const CREDENTIALS_CHANGED: &str = "CREDENTIALS_CHANGED";
    pub const TOKEN_EXPIRED: &str = "TOKEN_EXPIRED";
    /// The TLS handshake failed with every configured address.
    pub const TLS_FAILED: &str = "TLS_FAILED";
}

/// An error returned by the server, the connection or the client itself.
///
/// When a write fails, check [`is_unknown`](Self::is_unknown) first. If it is true, the request may have taken effect;
/// retry it with the same ids. Otherwise match on [`reason`](Self::reason), not on the message.
///
/// # Examples
///
/// ```no_run
/// # use wharf_client::{Client, NewPackage};
/// # async fn example(client: Client) {
/// match client.submit(NewPackage::new("mail", "hello").with_id("welcome-42")).await {
///     Ok(_) => println!("submitted"),
///     Err(error) if error.is_unknown() => println!("retry with the same id"),
///     Err(error) if error.reason() == "QUEUE_FULL" => println!("retry after {:?}", error.retry_after()),
///     Err(error) => eprintln!("{error}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Error(Box<Details>);

/// Boxed to keep `Result`s small.
#[derive(Clone, Debug)]
struct Details {
    code: Code,
    reason: String,
    message: String,
    metadata: BTreeMap<String, String>,
    violations: Vec<(String, String)>,
    retry_after: Option<Duration>,
    unknown: bool,
    transient: bool,
    transport: bool,
}

impl Error {
    /// Returns the gRPC status code.
    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Returns the machine-readable reason, such as `LEASE_LOST`, or an empty string if there is none.
    /// `docs/reference/errors.md` lists the reasons.
    pub fn reason(&self) -> &str {
        &self.0.reason
    }

    /// Returns the human-readable message. Its wording can change between releases.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Returns details about the error, such as `queue` or `limit`.
    pub fn metadata(&self) -> &BTreeMap<String, String> {
        &self.0.metadata
    }

    /// Returns the invalid fields as (path, description) pairs.
    pub fn violations(&self) -> &[(String, String)] {
        &self.0.violations
    }

    /// Returns the delay that the server suggests before a retry.
    pub fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }

    /// Returns true if the request may have taken effect, and false if it certainly did not.
    pub fn is_unknown(&self) -> bool {
        self.0.unknown
    }

    /// Returns true if the queue, package or other resource does not exist.
    pub fn is_not_found(&self) -> bool {
        self.0.code == Code::NotFound
    }

    /// Returns true if the deadline was exceeded.
    pub fn is_timeout(&self) -> bool {
        self.0.code == Code::DeadlineExceeded
    }

    /// Returns true if no node was reachable or the cluster had no leader. A later retry may succeed.
    pub fn is_unavailable(&self) -> bool {
        self.0.code == Code::Unavailable
    }

    /// Whether an immediate retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        self.0.transient
    }

    /// Whether the connection failed, so that another node should be tried.
    pub(super) fn is_transport(&self) -> bool {
        self.0.transport
    }

    /// Whether the connection failed, or leads to a broken proxy.
    pub(super) fn needs_new_connection(&self) -> bool {
        self.0.transport || self.is_proxy_page()
    }

    /// Whether this is an HTTP response without a gRPC status. Its code is only tonic's mapping of the HTTP status.
    pub(super) fn is_proxy_page(&self) -> bool {
        self.0.reason.is_empty() && proxy_status(&self.0.message).is_some()
    }

    /// Marks the outcome as unknown if an earlier attempt may have taken effect.
    pub(super) fn or_unknown(mut self, earlier_unknown: bool) -> Self {
        self.0.unknown |= earlier_unknown;
        self
    }

    /// Names the step that the error is about.
    pub(super) fn in_step(mut self, name: &str) -> Self {
        self.0.message = format!("step `{name}`: {}", self.0.message);
        self
    }

    /// Marks the request as having had no effect.
    pub(super) fn certain(mut self) -> Self {
        self.0.unknown = false;
        self
    }

    /// Converts a node's response, or tonic's status for a broken connection.
    pub(super) fn from_status(status: &Status) -> Self {
        // Only statuses that were created locally have a source.
        let local = status.source().is_some();
        if local && caused_by::<tonic::ConnectError>(status) {
            return Self::unreachable(status.message());
        }
        // The node's transport has the same deadline, and reports it as a cancellation if it is first.
        let expired_at_node =
            status.code() == Code::Cancelled && status.message() == tonic::TimeoutExpired(()).to_string();
        if expired_at_node || (local && caused_by::<tonic::TimeoutExpired>(status)) {
            return Self::deadline("timed out waiting for a response");
        }
        let details = status.get_error_details();
        let is_page = matches!(status.code(), Code::Internal | Code::Unknown) && details.error_info().is_none();
        match proxy_status(status.message()).filter(|_| is_page) {
            Some("413") => {
                let message = "a proxy returned HTTP 413; raise its limit on the size of a request".to_owned();
                return Self::local(Code::InvalidArgument, reason::MESSAGE_TOO_LARGE, message);
            }
            Some(http @ ("429" | "502" | "503" | "504")) => {
                return Self::new(Code::Unavailable, &format!("a proxy returned HTTP {http}"), &details, local);
            }
            _ => {}
        }
        Self::new(status.code(), status.message(), &details, local)
    }

    /// Converts the status of one item in a response, such as a package or a settlement.
    pub(super) fn from_rpc(status: &tonic_types::pb::Status) -> Self {
        Self::new(Code::from_i32(status.code), &status.message, &status.get_error_details(), false)
    }

    /// There was no connection, so nothing was sent.
    pub(super) fn unreachable(message: impl fmt::Display) -> Self {
        let mut error = Self::local(Code::Unavailable, reason::UNREACHABLE, message.to_string());
        error.0.transient = true;
        error.0.transport = true;
        error
    }

    /// The request was sent, but no response arrived in time.
    pub(super) fn deadline(message: impl Into<String>) -> Self {
        let mut error = Self::local(Code::DeadlineExceeded, reason::DEADLINE, message.into());
        error.0.unknown = true;
        error.0.transient = true;
        error.0.transport = true;
        error
    }

    /// The client rejected the request without sending it.
    pub(super) fn refused(code: Code, message: impl Into<String>) -> Self {
        Self::local(code, reason::CLIENT, message.into())
    }

    pub(super) fn tls(message: String) -> Self {
        Self::local(Code::Unavailable, reason::TLS_FAILED, message)
    }

    fn local(code: Code, reason: &str, message: String) -> Self {
        Self(Box::new(Details {
            code,
            reason: reason.to_owned(),
            message,
            metadata: BTreeMap::new(),
            violations: Vec::new(),
            retry_after: None,
            unknown: false,
            transient: false,
            transport: false,
        }))
    }

    fn new(code: Code, message: &str, details: &ErrorDetails, local: bool) -> Self {
        let info = details.error_info();
        let reason = info.map(|info| info.reason.clone()).unwrap_or_default();
        let bad_request = details.bad_request().map(|bad| bad.field_violations.as_slice()).unwrap_or_default();
        let unavailable = code == Code::Unavailable;
        Self(Box::new(Details {
            code,
            message: if message.is_empty() { code.description().to_owned() } else { message.to_owned() },
            metadata: info.map(|info| info.metadata.clone().into_iter().collect()).unwrap_or_default(),
            violations: bad_request.iter().map(|bad| (bad.field.clone(), bad.description.clone())).collect(),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
            unknown: match code {
                Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => true,
                // A status without a reason comes from a proxy or a stopping node, not from the API.
                Code::Unavailable => !matches!(
                    reason.as_str(),
                    reason::NO_LEADER | reason::OVERLOADED | reason::VERSION_TOO_LOW | reason::WRONG_CLUSTER
                ),
                // An HTTP/2 reset, such as ENHANCE_YOUR_CALM, can arrive after the request was applied.
                _ => local,
            },
            transient: unavailable
                || local
                || code == Code::DeadlineExceeded
                || matches!(&*reason, reason::OVERLOADED | reason::DEAD_LETTER_LEASED),
            transport: local || (unavailable && reason.is_empty()) || reason == reason::WRONG_CLUSTER,
            reason,
        }))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(&self.0.message))?;
        for (field, problem) in &self.0.violations {
            // The server's message already lists the first violations.
            if !self.0.message.contains(&format!("`{field}`: {problem}")) {
                write!(f, "; `{}`: {}", escape(field), escape(problem))?;
            }
        }
        if !self.0.reason.is_empty() && self.0.reason != reason::CLIENT {
            write!(f, " ({})", self.0.reason)?;
        }
        if self.0.unknown && self.0.reason != reason::OUTCOME_UNKNOWN {
            f.write_str("; the request may have taken effect")?;
        }
        Ok(())
    }
}

impl std::error::Error for Error {}

/// The HTTP status of a proxy's error page. The page fails to decode as a gRPC response, and only the text of that error has it.
fn proxy_status(message: &str) -> Option<&str> {
    let prefixes = ["response with status: ", "(HTTP status ", "mapped from HTTP status code "];
    prefixes.iter().find_map(|prefix| message.split_once(prefix))?.1.get(..3)
}

/// Whether the status has an `E` in its chain of sources.
fn caused_by<E: std::error::Error + 'static>(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<E>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// The error for a response that violates the protocol. The request's outcome is unknown.
pub(super) fn malformed(what: &str) -> Error {
    Error::refused(Code::Internal, format!("malformed response from the server: {what}")).or_unknown(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_reason(code: Code, reason: &str) -> Error {
        let mut details = ErrorDetails::new();
        details.set_error_info(reason, "wharf", std::collections::HashMap::new());
        details.set_retry_info(Some(Duration::from_millis(20)));
        Error::from_status(&Status::with_error_details(code, "refused", details))
    }

    #[tokio::test]
    async fn a_proxy_error_page_is_retried() {
        use tonic::codec::Codec;
        use tonic::codegen::http::StatusCode;

        for (http, retried) in [(429, true), (502, true), (503, true), (504, true), (404, false), (413, false)] {
            let (page, http) = ("<html>error</html>".to_owned(), StatusCode::from_u16(http).unwrap());
            let decoder = wharf_base::proto::codec::Raw.decoder();
            let status = tonic::Streaming::new_response(decoder, page, http, None, None).message().await.unwrap_err();
            let error = Error::from_status(&status);
            assert_eq!((error.is_transient(), error.is_unknown()), (retried, http != 413), "{error}");
            assert_eq!(error.is_proxy_page(), http == 404, "{error}");
        }
    }

    #[test]
    fn a_reset_stream_has_an_unknown_outcome() {
        let mut reset = Status::resource_exhausted("too many resets");
        assert!(!Error::from_status(&reset).is_unknown());
        reset.set_source(std::sync::Arc::new(std::io::Error::other("ENHANCE_YOUR_CALM")));
        assert!(Error::from_status(&reset).is_unknown());
    }

    #[test]
    fn an_unknown_outcome_is_preserved() {
        let unknown = with_reason(Code::Unavailable, reason::OUTCOME_UNKNOWN);
        assert!(unknown.is_unknown() && unknown.is_transient());
        assert_eq!(unknown.retry_after(), Some(Duration::from_millis(20)));

        let none = with_reason(Code::Unavailable, reason::NO_LEADER);
        assert!(!none.is_unknown() && none.is_transient());
        assert!(none.or_unknown(true).is_unknown());
        let early = with_reason(Code::Unavailable, reason::VERSION_TOO_LOW);
        assert!(!early.is_unknown() && early.is_transient());

        let refused = with_reason(Code::FailedPrecondition, "LEASE_LOST");
        assert!(!refused.is_unknown() && !refused.is_transient());
        assert_eq!(refused.reason(), "LEASE_LOST");

        assert!(Error::from_status(&Status::unavailable("from a proxy")).is_unknown());
        assert!(Error::from_status(&Status::cancelled("gone")).is_unknown());
        assert!(Error::from_status(&Status::cancelled("Timeout expired")).is_timeout());
        assert!(!Error::unreachable("refused").is_unknown());
    }

    #[test]
    fn each_field_violation_is_displayed_once_on_one_line() {
        let mut details = ErrorDetails::with_bad_request_violation("id", "must not be empty");
        details.add_bad_request_violation("kind", "`a\nb` is not allowed");
        let status = Status::with_error_details(Code::InvalidArgument, "`id`: must not be empty", details);
        assert_eq!(Error::from_status(&status).to_string(), r"`id`: must not be empty; `kind`: `a\nb` is not allowed");
    }
}
