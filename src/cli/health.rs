//! `wharf health`: checks one node's liveness or readiness through its admin port.

use std::time::Duration;

use clap::Args;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};
use wharf_base::env::Env;
use wharf_base::types::limits::MAX_HEALTH_ANSWER_BYTES;
use wharf_client::Security;

use super::args::{admin_addr, duration, without_https};
use super::exit::{Exit, Failure};
use super::output;

const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const ASK_EVERY: Duration = Duration::from_millis(200);

/// Check whether a node is ready: the leader, or a follower that is caught up.
///
/// This command uses the admin port (--admin), not the client port (--addr).
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf health                         check the local node
  wharf health --wait 60s              wait for it after a restart
  wharf health --live                  check only that its process responds
  wharf health --admin wharf2:7413     check another node

Exit codes: 0 ready, 3 not ready, 69 unreachable.")]
pub struct Health {
    /// The node's admin address. With http://, the check uses plaintext even if --ca is set.
    #[arg(long, default_value = "127.0.0.1:7413", value_name = "HOST:PORT", value_parser = admin)]
    admin: Admin,
    /// Check liveness instead of readiness.
    #[arg(long)]
    live: bool,
    /// Keep retrying for up to this long.
    #[arg(long, default_value = "0s", value_name = "DURATION", value_parser = duration)]
    wait: Duration,
}

#[derive(Clone, Debug)]
struct Admin {
    addr: String,
    /// Whether the address's scheme asks for TLS. `None` if it has no scheme.
    tls: Option<bool>,
}

fn admin(text: &str) -> Result<Admin, String> {
    let is_http = text.trim().to_ascii_lowercase().starts_with("http://");
    match without_https(text) {
        Some(rest) => Ok(Admin { addr: admin_addr(rest)?, tls: Some(true) }),
        None => Ok(Admin { addr: admin_addr(text)?, tls: is_http.then_some(false) }),
    }
}

impl Health {
    pub async fn run(self, mut security: Security) -> anyhow::Result<Exit> {
        match self.admin.tls {
            Some(false) => security = Security::default(),
            tls => security.tls |= tls.is_some(),
        }
        let deadline = Instant::now() + self.wait;
        loop {
            match self.ask(&security).await {
                Ok(()) => break,
                Err(error) if Instant::now() + ASK_EVERY >= deadline => return Err(error),
                Err(_) => sleep(ASK_EVERY).await,
            }
        }
        output::line(if self.live { "live" } else { "ready" })?;
        Ok(Exit::Ok)
    }

    async fn ask(&self, security: &Security) -> anyhow::Result<()> {
        let addr = &self.admin.addr;
        let path = if self.live { "/livez" } else { "/readyz" };
        let silent = |why: &dyn std::fmt::Display| {
            Failure::new(Exit::Unreachable, format!("cannot reach a node's admin port at {addr}: {why}"))
                .next("wharf health --admin HOST:PORT, with the node's listen.admin")
        };
        let answer = match timeout(ANSWER_WITHIN, get(addr, security, path, MAX_HEALTH_ANSWER_BYTES)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return Err(silent(&error).into()),
            Err(_) => return Err(silent(&format_args!("no response within {ANSWER_WITHIN:?}")).into()),
        };
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1).unwrap_or_default() {
            "200" => Ok(()),
            "503" => {
                let why = format!("{addr} is not ready: {}", body.trim_end());
                Err(Failure::new(Exit::NotReady, why).next("wharf health --wait 60s").into())
            }
            "400" if body.contains("TLS") => Err(silent(&"it requires TLS").next("wharf health --ca FILE").into()),
            _ => Err(silent(&"the response is not from an admin port (7413 by default)").into()),
        }
    }
}

/// Sends an HTTP GET and returns the raw response, truncated to `max_bytes`.
pub(super) async fn get(addr: &str, security: &Security, path: &str, most_bytes: u64) -> std::io::Result<String> {
    let mut stream = security.secure(addr, Env::real().net.connect(addr).await?).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut answer = Vec::new();
    stream.take(most_bytes).read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit;

    /// Runs the command against a server that always sends `response`.
    async fn of(answer: Vec<u8>, wait: Duration) -> Result<Exit, Exit> {
        let mut listener = Env::real().net.bind("127.0.0.1:0").await.unwrap();
        let admin = admin(&listener.local_addr().unwrap().to_string()).unwrap();
        let serving = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(&answer).await;
            }
        });
        let exit = Health { admin, live: false, wait }.run(Security::default()).await.map_err(|error| exit::of(&error));
        serving.abort();
        exit
    }

    #[tokio::test]
    async fn the_exit_code_follows_the_http_status() {
        let answer = |text: &str| text.as_bytes().to_vec();
        assert_eq!(of(answer("HTTP/1.1 200 OK\r\n\r\nok\n"), Duration::ZERO).await, Ok(Exit::Ok));
        let waits = Duration::from_millis(500);
        let recovering = answer("HTTP/1.1 503 Service Unavailable\r\n\r\nrecovering\n");
        assert_eq!(of(recovering, waits).await, Err(Exit::NotReady));
        assert_eq!(of(answer("HTTP/1.1 404 Not Found\r\n\r\n"), Duration::ZERO).await, Err(Exit::Unreachable));
        assert_eq!(of(answer("SSH-2.0-x\r\n"), Duration::ZERO).await, Err(Exit::Unreachable));
    }

    #[tokio::test]
    async fn an_oversized_response_is_truncated() {
        let mut endless = b"HTTP/1.1 503 Service Unavailable\r\n\r\n".to_vec();
        endless.resize(64 * MAX_HEALTH_ANSWER_BYTES as usize, b'x');
        assert_eq!(of(endless, Duration::ZERO).await, Err(Exit::NotReady));
    }
}
