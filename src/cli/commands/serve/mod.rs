//! `wharf serve` runs a node until SIGTERM or SIGINT. `wharf config` validates or prints its configuration.

mod bootstrap;

use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand, ValueEnum};
use figment::value::Value;
use wharf_server::config::{Config, Flags};
use wharf_server::raft::Fatal;
use wharf_server::{node, telemetry};
use wharf_storage::Identity;
use wharf_storage::disk::RealDisk;

use crate::exit::{Exit, Failure};
use crate::input::args::Output;
use crate::input::manifest::Manifest;
use crate::output::{self, Format};

/// Run one node of a cluster.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  wharf serve --data-dir ./data                          a single node on loopback
  wharf serve --config /etc/wharf/wharf.toml
  wharf serve --node 1 --data-dir ./1 --cluster-node 1=127.0.0.1:7412 --cluster-node 2=127.0.0.1:7422 …
  wharf serve --data-dir ./data --tls-dir tls/node-1 --admin-token-file admin.token
  wharf serve --node 4 --data-dir ./4 --join             then: wharf cluster add-node 4 --peer HOST:PORT

Flags override environment variables (WHARF_LISTEN_CLIENT for listen.client), which override the file.

SIGTERM shuts down gracefully: the node transfers leadership, closes its streams and flushes its log.
A second SIGTERM exits immediately. SIGHUP reloads the certificates, the CAs, the token files and
log.level without closing connections. If a certificate is invalid, the node logs an error and keeps
the previous ones. Other settings, including tls.mode, require a restart.")]
pub struct Serve {
    #[command(flatten)]
    node: NodeFlags,
    /// Topology file (see `wharf apply`) to apply once, when the cluster is new. Pass it to every node.
    #[arg(long, value_name = "FILE")]
    bootstrap: Option<PathBuf>,
    /// This node is meant to be a cluster of its own: form it at once, and ignore calls from the members of another cluster.
    #[arg(long, env = "WHARF_STANDALONE", value_parser = BoolishValueParser::new())]
    standalone: bool,
}

/// Validate or print a node's configuration.
#[derive(Args, Debug)]
pub struct ConfigCommand {
    #[command(subcommand)]
    command: ConfigCommands,
}

#[derive(Subcommand, Debug)]
enum ConfigCommands {
    /// Validate the configuration, and the certificate and token files that it names. Exits with 78 if it is invalid.
    #[command(after_help = "\
Example:
  wharf config check --config /etc/wharf/wharf.toml")]
    Check {
        #[command(flatten)]
        node: NodeFlags,
    },
    /// Print the effective configuration as TOML.
    #[command(after_help = "\
Examples:
  wharf config show --config /etc/wharf/wharf.toml
  wharf config show -o json | jq .listen
  WHARF_LISTEN_CLIENT=10.0.0.1:7411 wharf config show --insecure > wharf.toml")]
    Show {
        #[command(flatten)]
        node: NodeFlags,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Args, Clone, Debug)]
struct NodeFlags {
    /// Configuration file [default: /etc/wharf/wharf.toml, if it exists]
    #[arg(long, env = "WHARF_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Node id, 1 or greater [default: 1]
    #[arg(long, value_name = "N")]
    node: Option<u64>,
    /// Directory for this node's log, snapshots and identity [default: /var/lib/wharf]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for clients and workers (gRPC) [default: 127.0.0.1:7411]
    #[arg(long, value_name = "HOST:PORT")]
    listen_client: Option<String>,
    /// Listen address for other nodes [default: 127.0.0.1:7412]
    #[arg(long, value_name = "HOST:PORT")]
    listen_peer: Option<String>,
    /// Listen address for health checks and metrics (HTTP) [default: 127.0.0.1:7413]
    #[arg(long, value_name = "HOST:PORT")]
    listen_admin: Option<String>,
    /// Address that clients use for this node, if it differs from --listen-client.
    #[arg(long, value_name = "HOST:PORT")]
    advertise_client: Option<String>,
    /// Address that other nodes use for this node, if it differs from its --cluster-node entry.
    #[arg(long, value_name = "HOST:PORT")]
    advertise_peer: Option<String>,
    /// Address of the admin port, if it differs from --listen-admin.
    #[arg(long, value_name = "HOST:PORT")]
    advertise_admin: Option<String>,
    /// Id and peer address of an initial member. Repeat for each member, identically on all nodes.
    #[arg(long = "cluster-node", value_name = "N=HOST:PORT")]
    cluster_nodes: Vec<String>,
    /// Never form a cluster: with an empty data directory, wait for `wharf cluster add-node` or `replace`.
    #[arg(long)]
    join: bool,
    /// Start on data that was not finalized on release 0.6.0 or later. The earlier release cannot open it afterwards.
    #[arg(long)]
    upgrade_old_data: bool,
    /// Use TLS, with ca.crt, tls.crt and tls.key from this directory. See `wharf tls init`.
    #[arg(long, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Stage of a rolling move to TLS [default: require if a certificate is configured]
    #[arg(long, value_name = "MODE", value_parser = ["off", "accept", "dial", "require"])]
    tls_mode: Option<String>,
    /// Start a new cluster with authentication enabled, and the admin token in this file. See `wharf token generate`.
    #[arg(long, value_name = "FILE")]
    admin_token_file: Option<PathBuf>,
    /// Allow listening on non-loopback addresses without TLS, and serve every caller while authentication is disabled.
    #[arg(long)]
    insecure: bool,
    /// error, warn, info, debug or trace, optionally per module: info,wharf::raft=debug
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// Log format [default: text]
    #[arg(long, value_enum, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl Serve {
    pub async fn run(self) -> anyhow::Result<Exit> {
        let config = self.node.load()?;
        let level = telemetry::init(&config.log.level, config.log.format == wharf_server::config::LogFormat::Json)?;
        if let Some(warning) = output::UNOPTIMIZED {
            tracing::warn!("{warning}");
        }
        match self.bootstrap.as_deref().map(Manifest::read).transpose() {
            Ok(None) => {}
            Ok(Some(manifest)) => {
                // The client reads the same files, but its errors name no key.
                node::check_files(&config)?;
                tokio::spawn(bootstrap::apply(bootstrap::client(&config)?, manifest));
            }
            // The file applies only to a new cluster, so a later mistake in it must not keep a member from restarting.
            Err(error) if is_member(&config) => {
                tracing::error!(
                    error = format!("{error:#}"),
                    "ignoring the invalid --bootstrap file: this node already belongs to a cluster"
                );
            }
            Err(error) => return Err(error),
        }
        let (flags, data_dir) = (self.node, config.data_dir.clone());
        let ended = match self.standalone {
            true => node::run_standalone(config, level, move || flags.load()).await,
            false => node::run(config, level, move || flags.load()).await,
        };
        ended.map_err(|error| explain(error, &data_dir))?;
        Ok(Exit::Ok)
    }
}

/// Suggests a flag for the errors that are common at a first start.
fn explain(error: node::Error, data_dir: &Path) -> anyhow::Error {
    let next = match &error {
        node::Error::Config(invalid) => return invalid.clone().into(),
        node::Error::Fatal(Fatal::Rejected(why)) => return Failure::new(Exit::BadConfig, why.clone()).into(),
        node::Error::Bind { key, .. } => {
            format!("wharf serve --{} HOST:PORT, with a free address", key.replace('.', "-"))
        }
        // The directory could not be created.
        node::Error::Storage(_) if !data_dir.exists() => {
            "wharf serve --data-dir DIR, with a writable directory".to_owned()
        }
        _ => return error.into(),
    };
    Failure::new(Exit::Failed, error.to_string()).next(next).into()
}

/// Whether the node belongs to a cluster. A damaged directory is reported later, when the node opens it.
fn is_member(config: &Config) -> bool {
    let identity = Identity::read(&RealDisk, &config.data_dir).ok().flatten();
    identity.is_some_and(|identity| identity.cluster.is_some())
}

impl ConfigCommand {
    pub fn run(self) -> anyhow::Result<Exit> {
        match self.command {
            ConfigCommands::Check { node } => {
                node::check_files(&node.check()?).map_err(|error| Failure::new(Exit::BadConfig, error.to_string()))?;
                output::note("the configuration is valid");
            }
            ConfigCommands::Show { node, output: Output { output: format } } => {
                let config = node.check()?;
                match format {
                    Format::Table => output::raw(config.render().as_bytes())?,
                    Format::Json | Format::Jsonl => output::object(&config)?,
                }
            }
        }
        Ok(Exit::Ok)
    }
}

impl NodeFlags {
    fn load(&self) -> Result<Config, wharf_server::config::Error> {
        Config::load(self.config.as_deref(), self.clone().flags())
    }

    /// Like `load`, but its error does not suggest running `wharf config check`.
    fn check(&self) -> Result<Config, Failure> {
        self.load().map_err(|error| Failure::new(Exit::BadConfig, error.to_string()))
    }

    fn flags(self) -> Flags {
        let mut flags = Flags::new();
        let mut text = |key, value: Option<String>| flags.extend(value.map(|value| (key, Value::from(value))));
        let path = |path: Option<PathBuf>| path.map(|path| path.to_string_lossy().into_owned());
        text("data_dir", path(self.data_dir));
        text("tls.dir", path(self.tls_dir));
        text("tls.mode", self.tls_mode);
        text("auth.admin_token_file", path(self.admin_token_file));
        text("listen.client", self.listen_client);
        text("listen.peer", self.listen_peer);
        text("listen.admin", self.listen_admin);
        text("advertise.client", self.advertise_client);
        text("advertise.peer", self.advertise_peer);
        text("advertise.admin", self.advertise_admin);
        text("log.level", self.log_level);
        let format = self.log_format.and_then(|format| format.to_possible_value());
        text("log.format", format.map(|format| format.get_name().to_owned()));
        flags.extend(self.node.map(|node| ("node", Value::from(node))));
        if !self.cluster_nodes.is_empty() {
            flags.push(("cluster.nodes", Value::from(self.cluster_nodes)));
        }
        if self.join {
            flags.push(("cluster.join", Value::from(true)));
        }
        if self.upgrade_old_data {
            flags.push(("upgrade.old_data", Value::from(true)));
        }
        if self.insecure {
            flags.push(("insecure", Value::from(true)));
        }
        flags
    }
}
