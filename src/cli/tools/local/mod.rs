//! Runs a cluster of child processes on this machine, for `wharf dev`, `demo` and `bench`, and for tests.
//!
//! Each node is a `wharf serve` process with its own directory, configuration file, log file and loopback ports. Nodes can
//! be killed, frozen and restarted.
//!
//! Invariants: a node never outlives its parent. Dropping the [`Cluster`] kills the nodes, and so does the kernel if the
//! parent is killed. Each node has its own process group, so that Ctrl-C in a terminal reaches only the parent.

mod ports;
mod process;
mod secure;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::{Instant, sleep};
use wharf_base::env::Env;
use wharf_base::types::NodeId;
use wharf_client::{Client, NodeStatus, Security};
use wharf_server::config::{self, Config};

pub use self::ports::{fixed as fixed_ports, free as free_ports, taken as taken_port};
pub use self::process::{Process, Usage, die_with};
use self::secure::Secrets;
use crate::exit::{Exit, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The timeout of one status request.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long nodes get to drain before they are killed.
const DRAIN_WITHIN: Duration = Duration::from_secs(10);

/// The settings of a local cluster.
#[derive(Clone)]
pub struct Options {
    pub nodes: u64,
    /// A directory for the nodes' files, which is kept afterwards. By default they go in a temporary directory.
    pub dir: Option<PathBuf>,
    /// The parent of the temporary directory. The default is the system's.
    pub temporary_below: Option<PathBuf>,
    /// The client port of node 1. The other ports follow as in [`fixed_ports`]. By default, free ports are chosen.
    pub first_port: Option<u16>,
    /// The `wharf` binary. The default is the current executable.
    pub program: Option<PathBuf>,
    /// The nodes' log level.
    pub log_level: String,
    /// Adjusts the configuration of each node.
    pub configure: Arc<dyn Fn(&mut Config) + Send + Sync>,
    /// Returns extra flags for a node's `wharf serve`.
    pub flags: Arc<dyn Fn(NodeId) -> Vec<OsString> + Send + Sync>,
    /// The hosts of nodes that do not run on loopback.
    pub hosts: BTreeMap<NodeId, Host>,
    /// Sets up TLS and authentication. A directory that has had them keeps them.
    pub secure: bool,
}

/// An environment for a node on this machine other than loopback, such as a network namespace.
#[derive(Clone, Debug, Default)]
pub struct Host {
    pub ip: String,
    /// A prefix for the node's command line. It must `exec` the binary rather than start it as a child.
    pub enter: Vec<OsString>,
    /// Extra environment variables.
    pub env: Vec<(String, OsString)>,
    /// The parent of the node's data directory. The default is the directory with its other files.
    pub data_below: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        let configure = Arc::new(|_: &mut Config| {});
        Self {
            nodes: 3,
            dir: None,
            temporary_below: None,
            first_port: None,
            program: None,
            log_level: "info".into(),
            configure,
            flags: Arc::new(|_| Vec::new()),
            hosts: BTreeMap::new(),
            secure: false,
        }
    }
}

impl Options {
    /// Whether the cluster will have TLS and authentication.
    pub(crate) fn is_secure(&self) -> bool {
        self.secure || self.dir.as_deref().is_some_and(Secrets::are_in)
    }
}

/// A cluster of child processes. Dropping it kills them.
pub struct Cluster {
    program: PathBuf,
    nodes: Vec<Node>,
    dir: Dir,
    options: Options,
    secrets: Option<Secrets>,
}

/// One node, running or not.
pub struct Node {
    pub id: NodeId,
    pub client_addr: String,
    pub peer_addr: String,
    pub admin_addr: String,
    dir: PathBuf,
    data_dir: PathBuf,
    process: Option<Process>,
}

enum Dir {
    Kept(PathBuf),
    Temporary(TempDir),
}

impl Cluster {
    /// Whether a directory contains the files of a cluster.
    pub fn is_in(dir: &Path) -> bool {
        dir.join(node_dir(1)).exists()
    }

    /// Starts all nodes at once. Does not wait for them: see [`Self::ready`].
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let dir = match options.dir.clone() {
            Some(dir) => {
                create_private(&dir)?;
                Dir::Kept(dir.canonicalize()?)
            }
            None => {
                let below = options.temporary_below.clone().unwrap_or_else(std::env::temp_dir);
                let made = tempfile::Builder::new().prefix("wharf-").tempdir_in(&below);
                let made = made.with_context(|| format!("cannot create a directory in {}", below.display()))?;
                Dir::Temporary(made)
            }
        };
        let program = match &options.program {
            Some(program) => program.clone(),
            None => std::env::current_exe().context("cannot locate the wharf binary")?,
        };
        let ports = match options.first_port {
            Some(first) => ports::fixed(first, options.nodes)?,
            None => ports::free(&Env::real(), options.nodes).await?,
        };
        let mut cluster = Self { program, nodes: Vec::new(), dir, options, secrets: None };
        for (id, ports) in (1..).zip(ports) {
            cluster.place(id, ports);
        }
        cluster.check_initial_members()?;
        if cluster.options.is_secure() {
            cluster.secrets = Some(Secrets::open(cluster.dir())?);
        }
        cluster.configure()?;
        for id in cluster.ids() {
            cluster.restart(id)?;
        }
        Ok(cluster)
    }

    /// Starts another node on free ports, with `cluster.join` set. It waits to be added to the cluster.
    pub async fn join(&mut self, id: NodeId) -> anyhow::Result<()> {
        anyhow::ensure!(self.node(id).is_err(), "node {id} already exists");
        let ports = ports::free(&Env::real(), 1).await?;
        self.place(id, ports[0]);
        self.configure_node(self.node(id)?, |config| config.cluster.join = true)?;
        self.restart(id)
    }

    /// Kills a node that was removed from the cluster, and deletes its files.
    pub async fn forget(&mut self, id: NodeId) -> anyhow::Result<()> {
        if self.node(id)?.runs() {
            self.kill(id).await?;
        }
        let at = self.nodes.iter().position(|node| node.id == id).context("the node exists")?;
        Ok(std::fs::remove_dir_all(self.nodes.remove(at).dir)?)
    }

    /// Assigns new ports to a stopped node, as if its machine had moved.
    pub async fn relocate(&mut self, id: NodeId) -> anyhow::Result<()> {
        anyhow::ensure!(!self.node(id)?.runs(), "node {id} is running");
        let ports = ports::free(&Env::real(), 1).await?;
        let at = self.nodes.iter().position(|node| node.id == id).context("the node exists")?;
        self.nodes.remove(at);
        self.place(id, ports[0]);
        // The node is already a member, so it does not need the list of initial members.
        self.configure_node(self.node(id)?, |config| config.cluster.join = true)
    }

    fn place(&mut self, id: NodeId, [client, peer, admin]: [u16; 3]) {
        let dir = self.dir().join(node_dir(id));
        let host = self.options.hosts.get(&id);
        let ip = host.map_or("127.0.0.1", |host| &host.ip);
        let addr = |port| format!("{ip}:{port}");
        let (client_addr, peer_addr, admin_addr) = (addr(client), addr(peer), addr(admin));
        let data_dir = host.and_then(|host| host.data_below.as_ref()).unwrap_or(&dir).join("data");
        self.nodes.push(Node { id, client_addr, peer_addr, admin_addr, dir, data_dir, process: None });
        self.nodes.sort_by_key(|node| node.id);
    }

    /// The directory with the files of all nodes.
    pub fn dir(&self) -> &Path {
        match &self.dir {
            Dir::Kept(dir) => dir,
            Dir::Temporary(dir) => dir.path(),
        }
    }

    /// Leaves the directory in place when the cluster is dropped.
    pub fn keep(&mut self) {
        if let Dir::Temporary(dir) = &mut self.dir {
            dir.disable_cleanup(true);
        }
    }

    /// The binary that the nodes run.
    pub fn program(&self) -> &Path {
        &self.program
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn node(&self, id: NodeId) -> anyhow::Result<&Node> {
        self.nodes.iter().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }

    /// All client addresses, as `--addr` takes them.
    pub fn addrs(&self) -> String {
        let addrs: Vec<&str> = self.nodes.iter().map(|node| node.client_addr.as_str()).collect();
        addrs.join(",")
    }

    /// A client of all nodes.
    pub fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::builder(&self.addrs()).security(self.security()).build()?)
    }

    /// The TLS settings and token of an administrator.
    pub fn security(&self) -> Security {
        self.secrets.as_ref().map(Secrets::admin).unwrap_or_default()
    }

    /// SIGHUP: the node reads its certificates and token files again.
    pub fn reload(&self, id: NodeId) -> anyhow::Result<()> {
        Ok(self.node(id)?.process()?.hang_up()?)
    }

    /// Replaces a node's certificate and key. The node uses them after [`Self::reload`] or a restart.
    pub fn renew(&self, id: NodeId) -> anyhow::Result<()> {
        self.secrets.as_ref().context("the cluster has no certificates")?.issue(self.node(id)?).map(drop)
    }

    /// Waits until every running node knows a leader.
    pub async fn ready(&mut self, within: Duration) -> anyhow::Result<()> {
        let client = self.client()?;
        let deadline = Instant::now() + within;
        for at in 0..self.nodes.len() {
            while self.nodes[at].process.is_some() {
                self.check_alive()?;
                let status = client.status_of(&self.nodes[at].client_addr, STATUS_TIMEOUT).await;
                // Someone may have enabled authentication, or replaced the token, in an earlier run.
                if status.map_or_else(|error| error.reason() == "UNAUTHENTICATED", |status| status.leader != 0) {
                    break;
                }
                self.check_deadline(deadline, at)?;
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The address of the first node's web console.
    pub fn console_url(&self) -> String {
        format!("{}://{}/", if self.security().uses_tls() { "https" } else { "http" }, self.nodes[0].admin_addr)
    }

    /// Waits until a node reports that it is the leader, and returns its id.
    pub async fn leader(&self, within: Duration) -> anyhow::Result<NodeId> {
        let client = self.client()?;
        let deadline = Instant::now() + within;
        loop {
            let asked = self.nodes.iter().map(|node| client.status_of(&node.client_addr, STATUS_TIMEOUT));
            let leads = |status: &NodeStatus| status.leader == status.node && status.node != 0;
            let answers = futures::future::join_all(asked).await;
            // A deposed leader that has not noticed yet has a lower term.
            let leader = answers.into_iter().flatten().filter(leads).max_by_key(|status| status.term);
            if let Some(leader) = leader {
                return Ok(leader.node);
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "no leader was elected within {within:?}; logs: {}",
                self.dir().display()
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGKILL. This is like a power failure, except that the page cache survives.
    pub async fn kill(&mut self, id: NodeId) -> anyhow::Result<()> {
        let process = self.node_mut(id)?.process.take().with_context(|| format!("node {id} is not running"))?;
        Ok(process.kill().await?)
    }

    /// Sends SIGKILL to all nodes at once.
    pub async fn kill_all(&mut self) -> anyhow::Result<()> {
        let running = self.nodes.iter_mut().filter_map(|node| node.process.take());
        let killed = futures::future::join_all(running.map(Process::kill)).await;
        Ok(killed.into_iter().collect::<std::io::Result<()>>()?)
    }

    /// Sends SIGSTOP. The node stops responding, and its connections stay open.
    pub fn freeze(&self, id: NodeId) -> anyhow::Result<()> {
        Ok(self.node(id)?.process()?.freeze()?)
    }

    /// SIGCONT after [`Self::freeze`].
    pub fn thaw(&self, id: NodeId) -> anyhow::Result<()> {
        Ok(self.node(id)?.process()?.thaw()?)
    }

    /// Starts a stopped node with its previous directory and addresses.
    pub fn restart(&mut self, id: NodeId) -> anyhow::Result<()> {
        let host = self.options.hosts.get(&id).cloned().unwrap_or_default();
        let mut argv = host.enter;
        argv.push(self.program.clone().into());
        let flags = (self.options.flags)(id);
        let node = self.node_mut(id)?;
        anyhow::ensure!(node.process.is_none(), "node {id} is already running");
        argv.extend(["serve".into(), "--config".into(), node.file().into()]);
        argv.extend(flags);
        let mut command = Command::new(&argv[0]);
        command.args(&argv[1..]).env("WHARF_STANDALONE", "true").envs(host.env);
        node.process = Some(Process::of_this_kind(command, &node.log_file())?);
        Ok(())
    }

    /// Deletes the data of a stopped node, as if its disk had been replaced.
    pub fn wipe(&mut self, id: NodeId) -> anyhow::Result<()> {
        let node = self.node(id)?;
        anyhow::ensure!(node.process.is_none(), "node {id} is running");
        Ok(std::fs::remove_dir_all(&node.data_dir)?)
    }

    /// Sends SIGTERM to a node, and waits for it to exit.
    pub async fn stop(&mut self, id: NodeId, within: Duration) -> anyhow::Result<()> {
        let mut process = self.node_mut(id)?.process.take().with_context(|| format!("node {id} is not running"))?;
        process.terminate()?;
        if process.ended(within).await.is_none() {
            process.kill().await?;
            anyhow::bail!("node {id} did not drain within {within:?}");
        }
        Ok(())
    }

    /// Shuts down all nodes gracefully. Kills those that are still running after a timeout, or when `give_up` completes.
    pub async fn shutdown(mut self, give_up: impl Future<Output = ()>) {
        let mut running: Vec<Process> = self.nodes.iter_mut().filter_map(|node| node.process.take()).collect();
        for process in &running {
            // It may already have exited.
            let _ = process.terminate();
        }
        let all = futures::future::join_all(running.iter_mut().map(|process| process.ended(DRAIN_WITHIN)));
        tokio::select! { _ = all => {} () = give_up => {} }
        // The processes must be gone before their directory is deleted. An error means that one has already exited.
        let _ = futures::future::join_all(running.into_iter().map(Process::kill)).await;
    }

    /// Fails with the end of a node's log if that node has exited unexpectedly. The cluster's directory is then kept.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        let alive = self.nodes.iter_mut().try_for_each(Node::check_alive);
        if alive.is_err() {
            self.keep();
        }
        alive
    }

    /// The nodes that have exited unexpectedly since the last call, each with its exit status and the end of its log.
    pub fn ended(&mut self) -> Vec<(NodeId, ExitStatus, String)> {
        let mut ended = Vec::new();
        for node in &mut self.nodes {
            if let Some(status) = node.process.as_mut().and_then(Process::has_ended) {
                node.process = None;
                ended.push((node.id, status, node.log_tail()));
            }
        }
        ended
    }

    fn initial_members(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("{}={}", node.id, node.peer_addr)).collect()
    }

    /// Fails if the directory holds a cluster with other ports or another size. Members know each other by address, so they
    /// would wait for each other forever.
    fn check_initial_members(&self) -> anyhow::Result<()> {
        let Some(first) = self.nodes.first().filter(|node| node.data_dir.exists()) else { return Ok(()) };
        let text = std::fs::read_to_string(first.file()).unwrap_or_default();
        let initial_members = serde_json::to_string(&self.initial_members())?;
        let before = text.lines().find_map(|line| line.strip_prefix("cluster.nodes = "));
        let Some(before) = before.filter(|before| *before != initial_members) else { return Ok(()) };
        let message = format!("{} contains a different cluster: {before}", self.dir().display());
        let failure = Failure::new(Exit::Usage, message);
        Err(failure.next("use the original --nodes, --port and --listen, or a different --dir").into())
    }

    fn configure(&self) -> anyhow::Result<()> {
        let initial_members = self.initial_members();
        self.nodes
            .iter()
            .try_for_each(|node| self.configure_node(node, |config| config.cluster.nodes.clone_from(&initial_members)))
    }

    fn configure_node(&self, node: &Node, more: impl Fn(&mut Config)) -> anyhow::Result<()> {
        let mut config = Config { node: node.id, data_dir: node.data_dir.clone(), ..Config::default() };
        config.listen = config::Listen {
            client: node.client_addr.clone(),
            peer: node.peer_addr.clone(),
            admin: node.admin_addr.clone(),
        };
        config.log.level.clone_from(&self.options.log_level);
        if let Some(secrets) = &self.secrets {
            secrets.configure(node, &mut config)?;
        }
        more(&mut config);
        (self.options.configure)(&mut config);
        create_private(&node.dir)?;
        Ok(std::fs::write(node.file(), config.render())?)
    }

    fn check_deadline(&mut self, deadline: Instant, at: usize) -> anyhow::Result<()> {
        if Instant::now() < deadline {
            return Ok(());
        }
        self.keep();
        let node = &self.nodes[at];
        anyhow::bail!(
            "node {} was not ready in time; the end of its log ({}):\n{}",
            node.id,
            node.log_file().display(),
            node.log_tail()
        )
    }

    fn node_mut(&mut self, id: NodeId) -> anyhow::Result<&mut Node> {
        self.nodes.iter_mut().find(|node| node.id == id).with_context(|| format!("there is no node {id}"))
    }
}

impl Node {
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The process id, while the node is running.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().and_then(Process::pid)
    }

    fn file(&self) -> PathBuf {
        self.dir.join("wharf.toml")
    }

    pub fn log_file(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// The CPU time and memory of the node's process.
    pub fn usage(&self) -> anyhow::Result<Usage> {
        Ok(self.process()?.usage()?)
    }

    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    fn process(&self) -> anyhow::Result<&Process> {
        self.process.as_ref().with_context(|| format!("node {} is not running", self.id))
    }

    fn check_alive(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.process.as_mut().and_then(Process::has_ended) else { return Ok(()) };
        self.process = None;
        anyhow::bail!(
            "node {} exited unexpectedly ({status}); the end of its log ({}):\n{}",
            self.id,
            self.log_file().display(),
            self.log_tail()
        )
    }

    fn log_tail(&self) -> String {
        const LINES: usize = 20;
        let text = std::fs::read(self.log_file()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LINES)..].join("\n")
    }
}

fn node_dir(id: NodeId) -> String {
    format!("node-{id}")
}

/// Creates a directory that only its owner can read.
fn create_private(dir: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("cannot create {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_is_reused_only_with_the_same_ports_and_size() {
        let dir = tempfile::tempdir().unwrap();
        let start = async |nodes, first_port| {
            let (dir, program) = (Some(dir.path().to_owned()), Some("/bin/true".into()));
            Cluster::start(Options { nodes, dir, program, first_port: Some(first_port), ..Options::default() }).await
        };
        let cluster = start(3, 20_001).await.unwrap();
        std::fs::create_dir(cluster.nodes[0].data_dir()).unwrap();
        drop(cluster);
        for (nodes, first_port) in [(3, 20_101), (4, 20_001)] {
            let error = start(nodes, first_port).await.err().expect("the cluster differs").to_string();
            assert!(error.contains("1=127.0.0.1:20002"), "{error}");
        }
        assert!(start(3, 20_001).await.is_ok());
    }
}
