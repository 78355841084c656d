//! A node's configuration, which is loaded and validated once at startup and never changes.
//!
//! Precedence, highest first: command-line flag, environment (`WHARF_LISTEN_CLIENT` for `listen.client`), file, default. A
//! `WHARF_*` variable that matches no key is ignored, because Kubernetes sets such variables for a service called wharf, and the
//! command line has its own (`WHARF_ADDR`).
//!
//! Invariants: no other module of a node reads the environment. A [`Config`] from [`Config::load`] has passed
//! [`Config::validate`]: its addresses parse, its timeouts are consistent, and it listens beyond loopback only with TLS or
//! `insecure`.

mod check;
mod layers;
mod security;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytesize::ByteSize;
use figment::Figment;
use figment::providers::{Format, Toml};
use figment::value::Value;
pub use layers::env_name;
use layers::{Layer, Origins, file_problem, read_file};
pub use security::{Audit, Auth, Http, Tls, TlsMode, Webhooks};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use wharf_base::env::link;
use wharf_base::input::{self, TextFile, de, quote};
use wharf_base::types::{NodeId, limits};

/// The file that `serve` reads if none is given.
pub const DEFAULT_FILE: &str = "/etc/wharf/wharf.toml";

/// Every key, as written in the file. The names of the environment variables are derived from these.
pub const KEYS: &[&str] = &[
    "node",
    "data_dir",
    "insecure",
    "listen.client",
    "listen.peer",
    "listen.admin",
    "advertise.client",
    "advertise.peer",
    "advertise.admin",
    "tls.mode",
    "tls.dir",
    "tls.ca",
    "tls.cert",
    "tls.key",
    "tls.client_ca",
    "tls.peer_names",
    "tls.client_names",
    "tls.admin",
    "auth.admin_token_file",
    "auth.recovery_token_file",
    "audit.file",
    "webhooks.allow",
    "http.enabled",
    "http.allowed_hosts",
    "cluster.nodes",
    "cluster.join",
    "raft.heartbeat",
    "raft.election_min",
    "raft.election_max",
    "raft.snapshot_every",
    "raft.log_keep",
    "limits.connections",
    "limits.log_segment",
    "limits.log_cache",
    "limits.payload_cache",
    "limits.scrub_rate",
    "limits.memory",
    "keepalive.client_interval",
    "keepalive.client_timeout",
    "keepalive.peer_interval",
    "keepalive.peer_timeout",
    "history.enabled",
    "history.keep",
    "history.max_size",
    "log.level",
    "log.format",
    "upgrade.hold_version",
    "upgrade.old_data",
    "recovery.skip_entry",
];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// This node's id in the cluster, 1 or greater. It never changes for a data directory.
    pub node: NodeId,
    /// Holds the log, snapshots and identity. Each node needs its own.
    pub data_dir: PathBuf,
    /// Allows listeners beyond loopback without TLS.
    pub insecure: bool,
    pub listen: Listen,
    pub advertise: Advertise,
    pub tls: Tls,
    pub auth: Auth,
    pub audit: Audit,
    pub webhooks: Webhooks,
    pub http: Http,
    pub cluster: Cluster,
    pub raft: Raft,
    pub limits: Limits,
    pub keepalive: Keepalive,
    pub history: History,
    pub log: Log,
    pub upgrade: Upgrade,
    pub recovery: Recovery,
}

/// Addresses to bind, as `host:port`. Port 0 picks a free port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Listen {
    /// gRPC for clients and workers.
    pub client: String,
    /// Traffic between nodes.
    pub peer: String,
    /// HTTP: health and metrics.
    pub admin: String,
}

/// The addresses at which others reach this node, if they differ from the bound ones. Host names are resolved for each
/// connection.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Advertise {
    pub client: Option<String>,
    pub peer: Option<String>,
    pub admin: Option<String>,
}

/// How the node bootstraps or joins a cluster on its first start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cluster {
    /// Node ids and peer addresses (`"1=host:7412"`), the same list on every node. Empty for a single-node cluster.
    #[serde(deserialize_with = "list_or_commas")]
    pub nodes: Vec<String>,
    /// Wait to be added to an existing cluster, instead of forming one. `nodes` then only supplies addresses.
    pub join: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Raft {
    /// The interval between an idle leader's heartbeats.
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub heartbeat: Duration,
    /// A follower starts an election after no contact with the leader for `election_max`, plus a random time between
    /// `election_min` and `election_max`.
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub election_min: Duration,
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub election_max: Duration,
    /// Log bytes after which a snapshot is taken. A large state raises this by up to four times.
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub snapshot_every: ByteSize,
    /// Log bytes that are retained before a snapshot. A follower that lags further is sent the snapshot.
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub log_keep: ByteSize,
}

/// Per-node limits. The limits of the replicated state are changed with `SetCluster`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Connections per listener.
    pub connections: usize,
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub log_segment: ByteSize,
    /// Bytes of the log's tail that are cached while a follower lags. Otherwise only 1 MiB of applied entries is cached.
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub log_cache: ByteSize,
    /// Bytes of payloads that stay in memory. The others wait on disk.
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub payload_cache: ByteSize,
    /// Bytes per second that the background scrub reads. 0 disables it.
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub scrub_rate: ByteSize,
    /// Memory that this node may use. `None`: the lowest of its cgroup limits and rlimits.
    #[serde(serialize_with = "exact_if_set", deserialize_with = "size_if_set")]
    pub memory: Option<ByteSize>,
}

/// A connection is pinged after receiving nothing for the interval, and closed after the timeout has passed as well.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Keepalive {
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub client_interval: Duration,
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub client_timeout: Duration,
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub peer_interval: Duration,
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub peer_timeout: Duration,
}

impl Keepalive {
    pub(crate) fn to_clients(&self) -> link::Keepalive {
        link::Keepalive { interval: self.client_interval, timeout: self.client_timeout }
    }

    pub(crate) fn to_peers(&self) -> link::Keepalive {
        link::Keepalive { interval: self.peer_interval, timeout: self.peer_timeout }
    }
}

impl Default for Keepalive {
    fn default() -> Self {
        let (client, peer) = (link::Keepalive::TO_CLIENTS, link::Keepalive::TO_PEERS);
        Self {
            client_interval: client.interval,
            client_timeout: client.timeout,
            peer_interval: peer.interval,
            peer_timeout: peer.timeout,
        }
    }
}

/// This node's history of finished packages. Each queue's `history` setting selects which packages are recorded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct History {
    pub enabled: bool,
    /// How long a package stays in the history after it has finished.
    #[serde(serialize_with = "compact", deserialize_with = "de::duration")]
    pub keep: Duration,
    /// Bytes of rows, beyond which the oldest are deleted. On disk they take about five times as much.
    #[serde(serialize_with = "exact", deserialize_with = "de::size")]
    pub max_size: ByteSize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    /// `error`, `warn`, `info`, `debug` or `trace`, or by module: `info,wharf::raft=debug`.
    pub level: String,
    #[serde(deserialize_with = "de::any_case")]
    pub format: LogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Upgrade {
    /// Keeps the machine version until `wharf cluster finalize`, so that an upgrade can be rolled back.
    pub hold_version: bool,
    /// Starts on data from before machine version 10, which the leader then raises. That cannot be rolled back.
    pub old_data: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Recovery {
    /// Skips a log entry that halts every node. It must be set to the same value on all nodes.
    pub skip_entry: Option<SkipEntry>,
}

/// Identifies a log entry by the index and checksum that the halted node printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SkipEntry {
    pub index: u64,
    pub crc: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node: 1,
            data_dir: "/var/lib/wharf".into(),
            insecure: false,
            listen: Listen::default(),
            advertise: Advertise::default(),
            tls: Tls::default(),
            auth: Auth::default(),
            audit: Audit::default(),
            webhooks: Webhooks::default(),
            http: Http::default(),
            cluster: Cluster::default(),
            raft: Raft::default(),
            limits: Limits::default(),
            keepalive: Keepalive::default(),
            history: History::default(),
            log: Log::default(),
            upgrade: Upgrade::default(),
            recovery: Recovery::default(),
        }
    }
}

impl Default for Listen {
    fn default() -> Self {
        Self { client: "127.0.0.1:7411".into(), peer: "127.0.0.1:7412".into(), admin: "127.0.0.1:7413".into() }
    }
}

impl Default for Raft {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(limits::HEARTBEAT_MS),
            election_min: Duration::from_millis(limits::ELECTION_MIN_MS),
            election_max: Duration::from_millis(limits::ELECTION_MAX_MS),
            snapshot_every: ByteSize::b(limits::SNAPSHOT_EVERY_LOG_BYTES),
            log_keep: ByteSize::b(limits::LOG_KEEP_BYTES),
        }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: limits::MAX_CONNECTIONS,
            log_segment: ByteSize::b(limits::SEGMENT_BYTES),
            scrub_rate: ByteSize::b(limits::SCRUB_BYTES_PER_SECOND),
            payload_cache: ByteSize::b(limits::PAYLOAD_CACHE_BYTES),
            log_cache: ByteSize::b(limits::LOG_CACHE_BYTES as u64),
            memory: None,
        }
    }
}

impl Default for History {
    fn default() -> Self {
        Self {
            enabled: true,
            keep: Duration::from_millis(limits::HISTORY_KEEP_MS),
            max_size: ByteSize::b(limits::HISTORY_MAX_BYTES),
        }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self { level: "info".into(), format: LogFormat::Text }
    }
}

/// One invalid setting. The message says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub key: String,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}

/// An invalid configuration, with all of its problems.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Error {
    pub problems: Vec<Problem>,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid configuration")?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n  {problem}"))
    }
}

/// Values given on the command line, by key.
pub type Flags = Vec<(&'static str, Value)>;

impl Config {
    /// Loads and validates the file, the environment and the flags. Without `file`, [`DEFAULT_FILE`] is read if it exists.
    pub fn load(file: Option<&Path>, flags: Flags) -> Result<Self, Error> {
        let file = read_file(file)?;
        let vars = std::env::vars_os().filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)));
        Self::layer(file, vars, flags)
    }

    fn layer(
        file: Option<TextFile>,
        vars: impl IntoIterator<Item = (String, String)>,
        flags: Flags,
    ) -> Result<Self, Error> {
        let mut figment = Figment::new();
        if let Some(file) = &file {
            // figment's syntax errors quote the whole line, however long it is.
            file.toml::<serde::de::IgnoredAny>().map_err(file_problem)?;
            figment = figment.merge(Toml::string(file.text()));
        }
        figment = figment.merge(Layer::from_environment(vars)).merge(Layer::from_flags(flags));
        let origins = Origins { figment: &figment, file: file.as_ref() };
        // Lossy extraction reads `TRUE`, `yes` and `1` as booleans, and quoted numbers as numbers.
        let mut config: Self = figment.extract_lossy().map_err(|error| origins.invalid(error))?;
        config.normalize();
        config.validate().map_err(|error| origins.locate(error))?;
        Ok(config)
    }

    /// Rewrites accepted spellings to the canonical ones. Invalid values are left for [`Config::validate`].
    fn normalize(&mut self) {
        let Self { listen, advertise, cluster, log, .. } = self;
        for (listen, advertise, port) in [
            (&mut listen.client, &mut advertise.client, input::CLIENT_PORT),
            (&mut listen.peer, &mut advertise.peer, input::PEER_PORT),
            (&mut listen.admin, &mut advertise.admin, input::ADMIN_PORT),
        ] {
            if let Ok(addr) = input::address(listen, port) {
                *listen = addr;
            }
            let port = split_addr(listen).map_or(port, |(_, port)| port);
            if let Some(Ok(addr)) = advertise.as_ref().map(|addr| input::address(addr, port)) {
                *advertise = Some(addr);
            }
        }
        for entry in &mut cluster.nodes {
            if let Ok((node, addr)) = parse_node(entry) {
                *entry = format!("{node}={addr}");
            }
        }
        let directive = |text: &str| {
            let (target, level) = text.rsplit_once('=').map_or((None, text), |(target, level)| (Some(target), level));
            let level = if level.trim().eq_ignore_ascii_case("warning") { "warn" } else { level.trim() };
            target.map_or_else(|| level.to_owned(), |target| format!("{}={level}", target.trim()))
        };
        log.level = log.level.split(',').map(directive).collect::<Vec<_>>().join(",");
    }

    /// The peer addresses of the initial members, by node id. Without `cluster.nodes` that is only this node, and with
    /// `cluster.join` it is empty.
    pub fn peers(&self) -> BTreeMap<NodeId, String> {
        if self.cluster.join {
            return BTreeMap::new();
        }
        self.listed_nodes()
    }

    /// The peer addresses in `cluster.nodes`, or else only this node's.
    pub(crate) fn listed_nodes(&self) -> BTreeMap<NodeId, String> {
        if self.cluster.nodes.is_empty() {
            return BTreeMap::from([(self.node, self.advertised(ListenerKind::Peer))]);
        }
        self.cluster.nodes.iter().filter_map(|entry| parse_node(entry).ok()).collect()
    }

    /// The address at which others reach a listener: the `advertise` setting, else this node's entry in `cluster.nodes` (peer
    /// listener only), else the bound address. A wildcard host is replaced with the host from `cluster.nodes`.
    pub fn advertised(&self, kind: ListenerKind) -> String {
        let (configured, listen) = self.addresses(kind);
        if let Some(configured) = configured {
            return configured.clone();
        }
        let listed = self.cluster.nodes.iter().filter_map(|entry| parse_node(entry).ok());
        let own = listed.into_iter().find(|(node, _)| *node == self.node).map(|(_, addr)| addr);
        match (own, kind) {
            (Some(own), ListenerKind::Peer) => own,
            (Some(own), _) if is_wildcard(listen) => match (split_addr(&own), split_addr(listen)) {
                (Some((host, _)), Some((_, port))) => format!("{host}:{port}"),
                _ => listen.to_owned(),
            },
            _ => listen.to_owned(),
        }
    }

    /// Like [`Config::advertised`], with port 0 replaced by the port that was bound.
    pub fn advertised_at(&self, kind: ListenerKind, bound: SocketAddr) -> String {
        let addr = self.advertised(kind);
        match split_addr(&addr) {
            Some((host, 0)) => format!("{host}:{}", bound.port()),
            _ => addr,
        }
    }

    /// Renders every key with its effective value, as a configuration file.
    pub fn render(&self) -> String {
        let root = serde_json::to_value(self).unwrap_or_default();
        let line = |key: &str| {
            let value = root.pointer(&format!("/{}", key.replace('.', "/")))?;
            let value = match value {
                serde_json::Value::Null => return None,
                serde_json::Value::Object(fields) => {
                    let fields: Vec<String> = fields.iter().map(|(name, value)| format!("{name} = {value}")).collect();
                    format!("{{ {} }}", fields.join(", "))
                }
                value => value.to_string(),
            };
            Some(format!("{key} = {value}\n"))
        };
        KEYS.iter().filter_map(|key| line(key)).collect()
    }

    fn addresses(&self, kind: ListenerKind) -> (Option<&String>, &str) {
        match kind {
            ListenerKind::Client => (self.advertise.client.as_ref(), &self.listen.client),
            ListenerKind::Peer => (self.advertise.peer.as_ref(), &self.listen.peer),
            ListenerKind::Admin => (self.advertise.admin.as_ref(), &self.listen.admin),
        }
    }
}

/// One of a node's three listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerKind {
    Client,
    Peer,
    Admin,
}

impl ListenerKind {
    pub const ALL: [ListenerKind; 3] = [ListenerKind::Client, ListenerKind::Peer, ListenerKind::Admin];

    /// As in the keys below `listen` and `advertise`.
    pub const fn as_str(self) -> &'static str {
        match self {
            ListenerKind::Client => "client",
            ListenerKind::Peer => "peer",
            ListenerKind::Admin => "admin",
        }
    }
}

fn parse_node(entry: &str) -> Result<(NodeId, String), String> {
    let invalid = || format!("{} is not a valid node: expected ID=HOST:PORT, such as `1=host:7412`", quote(entry));
    let (node, addr) = entry.split_once('=').ok_or_else(invalid)?;
    let node = node.trim().parse::<NodeId>().ok().filter(|node| *node > 0).ok_or_else(invalid)?;
    let addr = input::address(addr, input::PEER_PORT)?;
    match split_addr(&addr) {
        Some((host, port)) if port != 0 && !is_wildcard_host(host) => Ok((node, addr)),
        _ => Err(format!("other nodes cannot connect to {}; use the node's own host and port", quote(entry))),
    }
}

/// Splits an address in canonical form, `host:port`.
fn split_addr(addr: &str) -> Option<(&str, u16)> {
    input::address(addr, 0).ok().filter(|canonical| canonical == addr)?;
    let (host, port) = addr.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

fn ip(host: &str) -> Option<IpAddr> {
    host.trim_start_matches('[').trim_end_matches(']').parse().ok()
}

fn is_wildcard_host(host: &str) -> bool {
    ip(host).is_some_and(|ip| ip.is_unspecified())
}

fn is_wildcard(addr: &str) -> bool {
    split_addr(addr).is_some_and(|(host, _)| is_wildcard_host(host))
}

/// A duration such as `1h 30m`.
fn compact<S: Serializer>(duration: &Duration, to: S) -> Result<S::Ok, S::Error> {
    jiff::fmt::serde::unsigned_duration::friendly::compact::required::serialize(duration, to)
}

/// A size without rounding: `256MiB`, or `1000B`.
fn exact<S: Serializer>(size: &ByteSize, to: S) -> Result<S::Ok, S::Error> {
    const MIB: u64 = 1 << 20;
    let bytes = size.as_u64();
    if bytes > 0 && bytes.is_multiple_of(MIB) {
        to.collect_str(&format_args!("{}MiB", bytes / MIB))
    } else {
        to.collect_str(&format_args!("{bytes}B"))
    }
}

fn exact_if_set<S: Serializer>(size: &Option<ByteSize>, to: S) -> Result<S::Ok, S::Error> {
    match size {
        Some(size) => exact(size, to),
        None => to.serialize_none(),
    }
}

fn size_if_set<'de, D: Deserializer<'de>>(from: D) -> Result<Option<ByteSize>, D::Error> {
    de::size(from).map(Some)
}

/// Accepts a list, or a comma-separated string as in an environment variable.
fn list_or_commas<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of strings, or one string with commas")]
    enum Either {
        List(Vec<String>),
        Text(String),
    }
    Ok(match Either::deserialize(from)? {
        Either::List(list) => list,
        Either::Text(text) => text.split(',').map(str::trim).filter(|s| !s.is_empty()).map(str::to_owned).collect(),
    })
}
