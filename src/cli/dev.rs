//! `wharf dev`: a cluster on this machine until Ctrl-C.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use wharf_base::env::Env;

use super::exit::{Exit, Failure};
use super::local::{self, Cluster, Options};
use super::{output, security};

/// How long the nodes may take to form a cluster.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// How often the nodes are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Run a local development cluster until Ctrl-C.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf dev                        three nodes in a temporary directory
  wharf dev --nodes 1
  wharf dev --secure               with TLS and authentication
  wharf dev --dir ./cluster        keep the data between runs")]
pub struct Dev {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Keep the nodes' data in this directory [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Client port of node 1. Each further node adds 10. A node's peer and admin ports are its client port plus 1 and
    /// 2.
    #[arg(long, default_value_t = 7411, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..))]
    port: u16,
    /// Enable TLS and authentication, with a new CA and admin token. A --dir keeps them for all later runs.
    #[arg(long)]
    secure: bool,
    /// Log level: error, warn, info, debug or trace.
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log_level: String,
}

impl Dev {
    pub async fn run(self) -> anyhow::Result<Exit> {
        // Who listens there would answer in the place of these nodes, and they would seem to be ready.
        let ports = local::fixed_ports(self.port, self.nodes)?;
        if let Some(port) = local::taken_port(&Env::real(), &ports).await {
            let message = format!("port {port} is already in use, perhaps by another `wharf dev`");
            let failure = Failure::new(Exit::Failed, message);
            return Err(failure.next("wharf dev --port PORT, with a free range of ports").into());
        }
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let options = Options {
            nodes: self.nodes,
            dir: self.dir,
            first_port: Some(self.port),
            log_level: self.log_level,
            secure: self.secure,
            ..Options::default()
        };
        let mut cluster = Cluster::start(options).await?;
        output::note(format_args!("starting {} nodes in {}", self.nodes, cluster.dir().display()));
        tokio::select! {
            ready = cluster.ready(READY_WITHIN) => ready?,
            _ = interrupt.recv() => return Ok(Exit::Ok),
            _ = terminate.recv() => return Ok(Exit::Ok),
        }
        tell(&cluster)?;
        loop {
            tokio::select! {
                _ = interrupt.recv() => break,
                _ = terminate.recv() => break,
                () = tokio::time::sleep(LOOK_EVERY) => cluster.check_alive()?,
            }
        }
        output::note("stopping; press Ctrl-C again to kill the nodes");
        cluster
            .shutdown(async {
                tokio::select! { _ = interrupt.recv() => {} _ = terminate.recv() => {} }
            })
            .await;
        Ok(Exit::Ok)
    }
}

fn tell(cluster: &Cluster) -> anyhow::Result<()> {
    let admin = cluster.security();
    let scheme = if admin.uses_tls() { "https" } else { "http" };
    for node in cluster.nodes() {
        output::line(format_args!(
            "node {}  client {}  peers {}  {scheme}://{}/metrics  log {}",
            node.id,
            node.client_addr,
            node.peer_addr,
            node.admin_addr,
            node.log_file().display()
        ))?;
    }
    output::line(format_args!("console {}", cluster.console_url()))?;
    let export = |(name, value): (String, String)| format!("\n  export {name}={}", output::quoted(&value));
    let (addrs, exports) = (cluster.addrs(), security::environment(&admin).into_iter().map(export).collect::<String>());
    output::note_lines(format_args!(
        "
The cluster is ready. In another terminal, try:

  export WHARF_ADDR={addrs}{exports}
  wharf cluster status
  wharf queue create jobs
  wharf submit jobs hello
  wharf work jobs --exec 'tr a-z A-Z'
  seq 1000 | wharf submit jobs --lines
  wharf queue list
  wharf cluster transfer

Press Ctrl-C to stop the cluster."
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::exit;
    use super::*;

    #[tokio::test]
    async fn a_port_that_is_taken_is_told_before_anything_starts() {
        let other = Env::real().net.bind("127.0.0.1:0").await.unwrap();
        let port = other.local_addr().unwrap().port();
        let dev = Dev { nodes: 1, dir: None, port, secure: false, log_level: "info".into() };
        let told = dev.run().await.unwrap_err();
        assert!(told.to_string().contains(&port.to_string()), "{told}");
        assert!(exit::next(&told).is_some_and(|next| next.contains("--port")), "{told}");
    }
}
