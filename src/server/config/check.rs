//! Whether a configuration can be: every problem at once, each with its key and what to write instead.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Config, Error, Face, Limits, Problem, Raft, ip, is_wildcard, parse_node, split_addr};

impl Config {
    /// Everything that is wrong, at once.
    pub fn validate(&self) -> Result<(), Error> {
        let mut check = Check::default();
        self.check_identity(&mut check);
        self.check_listen(&mut check);
        self.check_cluster(&mut check);
        self.check_advertise(&mut check);
        self.check_raft(&mut check);
        self.check_limits(&mut check);
        if let Err(error) = tracing_subscriber::EnvFilter::try_new(&self.log.level) {
            check.fail("log.level", format!("{error}; use a level such as `info`, or `info,wharf::raft=debug`"));
        } else if self.log.level.split(',').all(|part| part.trim().is_empty()) {
            check.fail("log.level", "is empty, so that not even errors would be told; use a level such as `info`");
        }
        if check.problems.is_empty() { Ok(()) } else { Err(Error { problems: check.problems }) }
    }

    fn check_identity(&self, check: &mut Check) {
        if self.node == 0 {
            check.fail("node", "must be 1 or more; give each node its own number");
        }
        if self.data_dir.as_os_str().is_empty() {
            check.fail("data_dir", "must name a directory that this node alone uses");
        }
    }

    fn check_listen(&self, check: &mut Check) {
        let mut seen = BTreeSet::new();
        for face in Face::ALL {
            let (key, (_, addr)) = (format!("listen.{}", face.as_str()), self.face(face));
            let Some((host, port)) = split_addr(addr) else {
                check.fail(key, not_an_address(addr));
                continue;
            };
            if port != 0 && !seen.insert((host, port)) {
                check.fail(key, format!("`{addr}` is taken by another listener of this node; choose another port"));
            } else if !self.insecure && !is_loopback(host) {
                check.fail(
                    key,
                    format!(
                        "`{addr}` is reachable from other machines, and there is no TLS: listen on 127.0.0.1, \
                         or give --insecure (`insecure = true`) if the network is trusted"
                    ),
                );
            }
        }
    }

    fn check_advertise(&self, check: &mut Check) {
        for face in Face::ALL {
            let key = format!("advertise.{}", face.as_str());
            match self.face(face) {
                (Some(told), _) if split_addr(told).is_none() => check.fail(key, not_an_address(told)),
                (Some(told), _) if is_wildcard(told) => {
                    check.fail(key, format!("`{told}` is no address that others can reach; name this host"));
                }
                (None, listen) if is_wildcard(&self.advertised(face)) => {
                    check.fail(
                        key,
                        format!(
                            "`listen.{}` = `{listen}` binds every address: tell others which one to use",
                            face.as_str()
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
                    check.fail("cluster.nodes", format!("`{addr}` is listed for two nodes; each has its own"));
                }
                Ok(_) => {}
            }
        }
        if self.cluster.join && !self.cluster.nodes.is_empty() {
            check.fail(
                "cluster.join",
                "a node that joins forms no cluster: leave `cluster.nodes` out, or `cluster.join`",
            );
        }
        if !nodes.is_empty() && !nodes.contains(&self.node) {
            check.fail("cluster.nodes", format!("this node, {}, is not listed; add it or correct `node`", self.node));
        }
    }

    fn check_raft(&self, check: &mut Check) {
        let Raft { heartbeat, election_min, election_max, snapshot_every, .. } = &self.raft;
        if *heartbeat < Duration::from_millis(10) {
            check.fail("raft.heartbeat", "must be 10ms or more");
        }
        if *election_min <= *heartbeat {
            check.fail("raft.election_min", "must be longer than raft.heartbeat");
        }
        if election_min.saturating_add(*election_max) < heartbeat.saturating_mul(4) {
            let why = "must be four heartbeats or more together with raft.election_min, so that a few lost beats elect nobody";
            check.fail("raft.election_max", why);
        }
        if election_max <= election_min {
            check.fail("raft.election_max", "must be longer than raft.election_min, so that nodes rarely tie");
        }
        if *election_max > Duration::from_secs(60) {
            check.fail("raft.election_max", "must be 60s or less");
        }
        if snapshot_every.as_u64() < 1 << 20 {
            check.fail("raft.snapshot_every", "must be 1MiB or more");
        }
    }

    fn check_limits(&self, check: &mut Check) {
        let Limits { connections, log_segment, log_cache, .. } = &self.limits;
        if !(1..=1_000_000).contains(connections) {
            check.fail("limits.connections", "must be from 1 to 1000000");
        }
        if !(4 << 20..=1 << 30).contains(&log_segment.as_u64()) {
            check.fail("limits.log_segment", "must be from 4MiB to 1GiB");
        }
        if log_cache.as_u64() < 4 << 20 {
            check.fail("limits.log_cache", "must be 4MiB or more");
        }
        if self.history.keep < Duration::from_secs(1) {
            check.fail("history.keep", "must be 1s or more; to keep none, set history.enabled = false");
        }
        if self.history.max_size.as_u64() < 1 << 20 {
            check.fail("history.max_size", "must be 1MiB or more; to keep none, set history.enabled = false");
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
    format!("`{addr}` is no address; write host:port, as in 127.0.0.1:7411")
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || ip(host).is_some_and(|ip| ip.is_loopback())
}
