//! Validates a configuration. All problems are reported together, each with its key and a fix.

use std::collections::BTreeSet;
use std::time::Duration;

use tracing::level_filters::LevelFilter;
use wharf_base::input::{self, quote};

use super::{
    Config, Error, Keepalive, Limits, ListenerKind, Problem, Raft, TlsMode, ip, is_wildcard, parse_node, split_addr,
};

impl Config {
    /// Checks every setting, and returns all problems together.
    pub fn validate(&self) -> Result<(), Error> {
        let mut check = Check::default();
        self.check_identity(&mut check);
        self.check_listen(&mut check);
        self.check_tls(&mut check);
        self.check_cluster(&mut check);
        self.check_advertise(&mut check);
        self.check_raft(&mut check);
        self.check_limits(&mut check);
        self.check_log(&mut check);
        if check.problems.is_empty() { Ok(()) } else { Err(Error { problems: check.problems }) }
    }

    fn check_log(&self, check: &mut Check) {
        /// The crates that log. `EnvFilter` would take any other word for a module name, and then log nothing.
        const CRATES: &[&str] =
            &["wharf", "openraft", "h2", "hyper", "tonic", "tower", "axum", "rustls", "sled", "tokio"];
        let is_module = |word: &str| word.contains(['=', '[']) || CRATES.iter().any(|name| word.starts_with(name));
        let level = &self.log.level;
        let mut directives = level.split(',').filter(|directive| !directive.trim().is_empty()).peekable();
        let is_valid = directives.peek().is_some()
            && directives.all(|directive| directive.parse::<LevelFilter>().is_ok() || is_module(directive))
            && tracing_subscriber::EnvFilter::try_new(level).is_ok();
        if !is_valid {
            let levels = "error, warn, info, debug, trace or off, optionally per module as in `info,wharf::raft=debug`";
            check.fail("log.level", format!("{} is not a valid log level: expected {levels}", quote(level)));
        }
    }

    fn check_tls(&self, check: &mut Check) {
        for (key, file) in ["tls.ca", "tls.cert", "tls.key"].into_iter().zip(self.tls.files()) {
            if file.is_none() && self.tls.mode() != TlsMode::Off {
                check.fail(key, "is required for TLS; set it, or set `tls.dir`");
            }
        }
        for pattern in &self.tls.client_names {
            if wharf_base::types::permission::check_name(&pattern.replace('*', "x")).is_err() {
                check.fail(
                    "tls.client_names",
                    format!("{} is not the name of a principal, or a pattern such as `app-*`", quote(pattern)),
                );
            }
        }
        for name in
            self.tls.peer_names.iter().filter(|name| wharf_base::tls::server_name(&format!("{name}:0")).is_err())
        {
            check.fail("tls.peer_names", format!("{} is not a host name or IP address", quote(name)));
        }
    }

    fn check_identity(&self, check: &mut Check) {
        if self.node == 0 {
            check.fail("node", "must be 1 or greater, and unique in the cluster");
        }
        if self.data_dir.as_os_str().is_empty() {
            check.fail("data_dir", "must not be empty");
        } else if self.data_dir.starts_with("~") {
            check.fail("data_dir", "`~` is not expanded; use an absolute path, or ./~ for a directory with that name");
        }
    }

    fn check_listen(&self, check: &mut Check) {
        let mut seen = BTreeSet::new();
        for kind in ListenerKind::ALL {
            let (key, (_, addr)) = (format!("listen.{}", kind.as_str()), self.addresses(kind));
            let Some((host, port)) = split_addr(addr) else {
                check.fail(key, not_an_address(addr));
                continue;
            };
            if port != 0 && !seen.insert((host, port)) {
                check.fail(
                    key,
                    format!("`{addr}` is already used by another listener of this node; choose another port"),
                );
            } else if !self.insecure && !is_loopback(host) && self.tls.mode() != TlsMode::Require {
                check.fail(
                    key,
                    format!(
                        "`{addr}` is reachable from other machines without TLS; set up certificates (`wharf tls init`, \
                         `tls.dir`) and an admin token (`auth.admin_token_file`), listen on 127.0.0.1, or pass --insecure (`insecure = true`) if the network is trusted"
                    ),
                );
            }
        }
    }

    fn check_advertise(&self, check: &mut Check) {
        for kind in ListenerKind::ALL {
            let key = format!("advertise.{}", kind.as_str());
            match self.addresses(kind) {
                (Some(configured), _) if split_addr(configured).is_none() => {
                    check.fail(key, not_an_address(configured))
                }
                (Some(configured), _) if is_wildcard(configured) => {
                    check.fail(
                        key,
                        format!("`{configured}` is a wildcard address; use this node's host name or IP address"),
                    );
                }
                (None, listen) if is_wildcard(&self.advertised(kind)) => {
                    check.fail(
                        key,
                        format!(
                            "is required because `listen.{}` is the wildcard address `{listen}`; set it to an address that others can reach",
                            kind.as_str()
                        ),
                    );
                }
                _ => {}
            }
        }
    }

    fn check_cluster(&self, check: &mut Check) {
        let (mut nodes, mut addrs) = (BTreeSet::new(), BTreeSet::new());
        for entry in &self.cluster.nodes {
            match parse_node(entry) {
                Err(problem) => check.fail("cluster.nodes", problem),
                Ok((node, _)) if !nodes.insert(node) => {
                    check.fail("cluster.nodes", format!("node {node} is listed twice; list each node once"));
                }
                Ok((_, addr)) if !addrs.insert(addr.clone()) => {
                    check.fail(
                        "cluster.nodes",
                        format!("`{addr}` is listed for two nodes; each node needs its own address"),
                    );
                }
                Ok(_) => {}
            }
        }
        if !self.cluster.join && !nodes.is_empty() && !nodes.contains(&self.node) {
            check
                .fail("cluster.nodes", format!("this node (id {}) is not listed; add it or correct `node`", self.node));
        }
    }

    fn check_raft(&self, check: &mut Check) {
        let Raft { heartbeat, election_min, election_max, snapshot_every, .. } = &self.raft;
        if *heartbeat < Duration::from_millis(10) {
            check.fail("raft.heartbeat", "must be at least 10ms");
        }
        if *election_min <= *heartbeat {
            check.fail("raft.election_min", "must be longer than raft.heartbeat");
        }
        if election_min.saturating_add(*election_max) < heartbeat.saturating_mul(4) {
            let why = "raft.election_min plus raft.election_max must be at least four times raft.heartbeat";
            check.fail("raft.election_max", why);
        }
        if election_max <= election_min {
            check.fail("raft.election_max", "must be longer than raft.election_min");
        }
        if *election_max > Duration::from_secs(60) {
            check.fail("raft.election_max", "must be at most 60s");
        }
        if snapshot_every.as_u64() < 1 << 20 {
            check.fail("raft.snapshot_every", "must be at least 1MiB");
        }
    }

    fn check_limits(&self, check: &mut Check) {
        let Limits { connections, log_segment, log_cache, .. } = &self.limits;
        if !(1..=1_000_000).contains(connections) {
            check.fail("limits.connections", "must be between 1 and 1000000");
        }
        if !(4 << 20..=1 << 30).contains(&log_segment.as_u64()) {
            check.fail("limits.log_segment", "must be between 4MiB and 1GiB");
        }
        if log_cache.as_u64() < 4 << 20 {
            check.fail("limits.log_cache", "must be at least 4MiB");
        }
        if self.limits.memory.is_some_and(|memory| memory.as_u64() < 64 << 20) {
            check.fail("limits.memory", "must be at least 64MiB");
        }
        let Keepalive { client_interval, client_timeout, peer_interval, peer_timeout } = &self.keepalive;
        for (key, value) in [
            ("keepalive.client_interval", client_interval),
            ("keepalive.client_timeout", client_timeout),
            ("keepalive.peer_interval", peer_interval),
            ("keepalive.peer_timeout", peer_timeout),
        ] {
            if !(Duration::from_millis(500)..=Duration::from_secs(3_600)).contains(value) {
                check.fail(key, "must be between 500ms and 1h");
            }
        }
        if self.history.keep < Duration::from_secs(1) {
            check.fail("history.keep", "must be at least 1s; to disable history, set history.enabled = false");
        }
        if self.history.max_size.as_u64() < 1 << 20 {
            check.fail("history.max_size", "must be at least 1MiB; to disable history, set history.enabled = false");
        }
    }
}

#[derive(Default)]
struct Check {
    problems: Vec<Problem>,
}

impl Check {
    fn fail(&mut self, key: impl Into<String>, message: impl Into<String>) {
        self.problems.push(Problem { key: key.into(), message: message.into() });
    }
}

fn not_an_address(addr: &str) -> String {
    let error = input::address(addr, input::CLIENT_PORT).err();
    error.unwrap_or_else(|| format!("{} is not in the form HOST:PORT", quote(addr)))
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || ip(host).is_some_and(|ip| ip.is_loopback())
}
