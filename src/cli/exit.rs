//! Exit codes, and the mapping from errors to exit codes and suggested commands.

use std::process::ExitCode;

use tonic::Code;
use wharf_base::input;
use wharf_client as client;

/// The SDK's reason when no connection could be made.
const UNREACHABLE: &str = "UNREACHABLE";
/// The SDK's reason when the TLS handshake failed with every address.
pub(crate) const TLS_FAILED: &str = "TLS_FAILED";

/// The exit code of the process. Scripts rely on these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    Failed = 1,
    Usage = 2,
    /// Not ready, or a check failed.
    NotReady = 3,
    NotFound = 4,
    Unreachable = 69,
    /// No leader, or the outcome is unknown: try again, with the same id.
    TryAgain = 75,
    Denied = 77,
    BadConfig = 78,
    /// Standard output was closed. A shell reports the same code for a process that SIGPIPE killed.
    Unread = 141,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        ExitCode::from(exit as u8)
    }
}

/// A failure with its exit code and, where there is one, the next command to run.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub exit: Exit,
    pub message: String,
    pub next: Option<String>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), next: None }
    }

    /// Suggests a command, which is printed after `try:`.
    pub fn next(mut self, command: impl Into<String>) -> Self {
        self.next = Some(command.into());
        self
    }
}

/// The exit code of the first cause in the error's chain that has one.
pub fn of(error: &anyhow::Error) -> Exit {
    error.chain().find_map(of_cause).unwrap_or(Exit::Failed)
}

/// The command to suggest after an error: the error's own, or the default for its kind.
pub fn next(error: &anyhow::Error) -> Option<String> {
    let explicit = error.chain().find_map(|cause| cause.downcast_ref::<Failure>()?.next.clone());
    let cause: Option<&client::Error> = error.chain().find_map(|cause| cause.downcast_ref());
    let reason = cause.map_or("", client::Error::reason);
    explicit.or_else(|| match of(error) {
        _ if cause.is_some_and(|cause| cause.code() == Code::Unimplemented && reason.is_empty()) => Some(
            "the node runs an older release without this feature; upgrade it (`wharf doctor` shows versions)".into(),
        ),
        _ if reason == TLS_FAILED && cause.is_some_and(|cause| cause.to_string().contains("in plaintext")) => {
            Some("enable TLS on the node, or connect without --ca, --tls, WHARF_CA and WHARF_TLS".into())
        }
        _ if reason == TLS_FAILED => Some(
            "check that --ca (WHARF_CA) is this cluster's CA, and that --addr is a name in its certificates".into(),
        ),
        _ if cause.is_some_and(|cause| cause.to_string().contains("HTTP status code 431")) => {
            Some("the token is too large; have your identity provider put fewer groups or claims in it".into())
        }
        _ if reason == "TLS_REQUIRED" => Some("export WHARF_CA=FILE, with the cluster's ca.crt".into()),
        _ if matches!(reason, "UNAUTHENTICATED" | "TOKEN_EXPIRED") => Some(
            "set WHARF_TOKEN or --token-file to a valid token from `wharf token create`, or run `wharf login`".into(),
        ),
        Exit::Denied => Some("`wharf auth status` shows your permissions; `wharf token update` changes them".into()),
        Exit::Unreachable => {
            Some("start a cluster with `wharf dev`, or set --addr or WHARF_ADDR to a running one".into())
        }
        Exit::TryAgain if cause.is_some_and(client::Error::is_unknown) => {
            Some("run `wharf cluster status`, and check whether the command took effect before you repeat it".into())
        }
        Exit::TryAgain => Some("run `wharf cluster status`, then retry the command".into()),
        // An invalid topology file has the same exit code, but `config check` does not apply to it.
        Exit::BadConfig if error.chain().any(|cause| cause.is::<wharf_server::config::Error>()) => {
            Some("wharf config check --config FILE".into())
        }
        _ => None,
    })
}

fn of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<Exit> {
    if let Some(failure) = cause.downcast_ref::<Failure>() {
        return Some(failure.exit);
    }
    if cause.is::<wharf_server::config::Error>() {
        return Some(Exit::BadConfig);
    }
    if let Some(error) = cause.downcast_ref::<input::Error>() {
        return Some(if error.io.is_some() { Exit::Failed } else { Exit::Usage });
    }
    if let Some(error) = cause.downcast_ref::<client::Error>() {
        return Some(of_client(error));
    }
    // Standard output was closed by its reader, as `head` does.
    let io = cause.downcast_ref::<std::io::Error>()?;
    (io.kind() == std::io::ErrorKind::BrokenPipe).then_some(Exit::Unread)
}

/// The exit code for an error from the SDK.
pub fn of_client(error: &client::Error) -> Exit {
    of_status(error.code(), error.reason(), error.is_unknown())
}

fn of_status(code: Code, reason: &str, unknown: bool) -> Exit {
    match code {
        _ if unknown => Exit::TryAgain,
        Code::Ok => Exit::Ok,
        Code::NotFound => Exit::NotFound,
        Code::InvalidArgument => Exit::Usage,
        Code::Unavailable if reason == UNREACHABLE || reason == TLS_FAILED => Exit::Unreachable,
        Code::Unavailable | Code::DeadlineExceeded => Exit::TryAgain,
        Code::Aborted if reason == "DEAD_LETTER_LEASED" => Exit::TryAgain,
        Code::PermissionDenied | Code::Unauthenticated => Exit::Denied,
        _ => Exit::Failed,
    }
}

/// A usage error.
pub(crate) fn usage(message: impl Into<String>) -> Failure {
    Failure::new(Exit::Usage, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_codes_map_to_exit_codes() {
        let exit_of = |code, reason, unknown| of_status(code, reason, unknown) as u8;
        assert_eq!(exit_of(Code::NotFound, "QUEUE_NOT_FOUND", false), 4);
        assert_eq!(exit_of(Code::InvalidArgument, "", false), 2);
        assert_eq!(exit_of(Code::Unavailable, "UNREACHABLE", false), 69);
        assert_eq!(exit_of(Code::Unavailable, "TLS_FAILED", false), 69);
        assert_eq!(exit_of(Code::Unavailable, "NO_LEADER", false), 75);
        assert_eq!(exit_of(Code::Unavailable, "OUTCOME_UNKNOWN", true), 75);
        assert_eq!(exit_of(Code::Unavailable, "UNREACHABLE", true), 75, "an earlier attempt may have succeeded");
        assert_eq!(exit_of(Code::DeadlineExceeded, "DEADLINE", true), 75);
        assert_eq!(exit_of(Code::Aborted, "DEAD_LETTER_LEASED", false), 75);
        assert_eq!(exit_of(Code::Aborted, "REVISION_MISMATCH", false), 1, "a retry cannot succeed");
        assert_eq!(exit_of(Code::PermissionDenied, "", false), 77);
        assert_eq!(exit_of(Code::Unauthenticated, "", false), 77);
        assert_eq!(exit_of(Code::ResourceExhausted, "QUEUE_FULL", false), 1);
        assert_eq!(exit_of(Code::FailedPrecondition, "LEASE_LOST", false), 1);
    }

    #[test]
    fn a_failure_carries_its_own_code_and_next_command() {
        let error = anyhow::Error::new(Failure::new(Exit::NotReady, "differ").next("wharf check")).context("check");
        assert_eq!(of(&error), Exit::NotReady);
        assert_eq!(next(&error).as_deref(), Some("wharf check"));
        let config = wharf_server::config::Error { problems: vec![] };
        assert_eq!(of(&config.into()), Exit::BadConfig);
        assert_eq!(of(&anyhow::anyhow!("else")), Exit::Failed);
    }

    #[test]
    fn config_check_is_suggested_only_for_node_configuration() {
        let config = wharf_server::config::Error { problems: vec![] };
        assert!(next(&config.into()).is_some_and(|next| next.contains("config check")));
        let manifest = Failure::new(Exit::BadConfig, "exchange.toml: unknown field");
        assert_eq!(next(&manifest.into()), None);
    }

    #[test]
    fn a_broken_pipe_and_a_full_disk_have_different_codes() {
        let of_kind = |kind| of(&std::io::Error::from(kind).into());
        assert_eq!(of_kind(std::io::ErrorKind::BrokenPipe), Exit::Unread);
        assert_eq!(of_kind(std::io::ErrorKind::StorageFull), Exit::Failed);
    }
}
