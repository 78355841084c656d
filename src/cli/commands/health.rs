//! `wharf health`: checks one node's liveness or readiness through its admin port.

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep, timeout};
use wharf_base::types::limits::MAX_HEALTH_RESPONSE_BYTES;
use wharf_client::Security;

use crate::exit::{Exit, Failure};
use crate::input::args::{admin_addr, duration, without_https};
use crate::output;
use crate::tools::http;

const DEFAULT_ADMIN: &str = "127.0.0.1:7413";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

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
    /// The node's admin address. With http://, the check uses plaintext even if --ca is set [default: 127.0.0.1:7413]
    #[arg(long, value_name = "HOST:PORT", value_parser = admin)]
    admin: Option<Admin>,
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
    /// `has_addr`: the command line has `--addr`.
    pub async fn run(self, mut security: Security, has_addr: bool) -> anyhow::Result<Exit> {
        if has_addr && self.admin.is_none() {
            output::warning(&format!(
                "this command ignores --addr, and checks {DEFAULT_ADMIN}; name the node with --admin"
            ));
        }
        let admin = self.admin.clone().unwrap_or_else(|| Admin { addr: DEFAULT_ADMIN.to_owned(), tls: None });
        match admin.tls {
            Some(false) => security = Security::default(),
            tls => security.tls |= tls.is_some(),
        }
        let deadline = Instant::now() + self.wait;
        loop {
            match self.check(&admin, &security).await {
                Ok(()) => break,
                Err(error) if Instant::now() + RETRY_INTERVAL >= deadline => return Err(error),
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
        output::line(if self.live { "live" } else { "ready" })?;
        Ok(Exit::Ok)
    }

    async fn check(&self, admin: &Admin, security: &Security) -> anyhow::Result<()> {
        let addr = &admin.addr;
        let path = if self.live { "/livez" } else { "/readyz" };
        let unreachable = |why: &dyn std::fmt::Display| {
            Failure::new(Exit::Unreachable, format!("cannot reach a node's admin port at {addr}: {why}"))
                .next("wharf health --admin HOST:PORT, with the node's listen.admin")
        };
        let response = match timeout(RESPONSE_TIMEOUT, http::get(addr, security, path, MAX_HEALTH_RESPONSE_BYTES)).await
        {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(unreachable(&error).into()),
            Err(_) => return Err(unreachable(&format_args!("no response within {RESPONSE_TIMEOUT:?}")).into()),
        };
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1).unwrap_or_default() {
            "200" => Ok(()),
            "503" => {
                let why = format!("{addr} is not ready: {}", body.trim_end());
                Err(Failure::new(Exit::NotReady, why).next("wharf health --wait 60s").into())
            }
            "400" if body.contains("TLS") => Err(unreachable(&"it requires TLS").next("wharf health --ca FILE").into()),
            _ => Err(unreachable(&"the response is not from an admin port (7413 by default)").into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use wharf_base::env::Env;

    use super::*;
    use crate::exit;

    /// Runs the command against a server that always sends `response`.
    async fn exit_for(response: Vec<u8>, wait: Duration) -> Result<Exit, Exit> {
        let mut listener = Env::real().net.bind("127.0.0.1:0").await.unwrap();
        let admin = admin(&listener.local_addr().unwrap().to_string()).unwrap();
        let serving = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(&response).await;
            }
        });
        let exit = Health { admin: Some(admin), live: false, wait }
            .run(Security::default(), false)
            .await
            .map_err(|error| exit::of(&error));
        serving.abort();
        exit
    }

    #[tokio::test]
    async fn the_exit_code_follows_the_http_status() {
        let response = |text: &str| text.as_bytes().to_vec();
        assert_eq!(exit_for(response("HTTP/1.1 200 OK\r\n\r\nok\n"), Duration::ZERO).await, Ok(Exit::Ok));
        let wait = Duration::from_millis(500);
        let recovering = response("HTTP/1.1 503 Service Unavailable\r\n\r\nrecovering\n");
        assert_eq!(exit_for(recovering, wait).await, Err(Exit::NotReady));
        assert_eq!(exit_for(response("HTTP/1.1 404 Not Found\r\n\r\n"), Duration::ZERO).await, Err(Exit::Unreachable));
        assert_eq!(exit_for(response("SSH-2.0-x\r\n"), Duration::ZERO).await, Err(Exit::Unreachable));
    }

    #[tokio::test]
    async fn an_oversized_response_is_truncated() {
        let mut endless = b"HTTP/1.1 503 Service Unavailable\r\n\r\n".to_vec();
        endless.resize(64 * MAX_HEALTH_RESPONSE_BYTES as usize, b'x');
        assert_eq!(exit_for(endless, Duration::ZERO).await, Err(Exit::NotReady));
    }
}
