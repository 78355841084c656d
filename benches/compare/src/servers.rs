//! The servers of a system: three nodes on loopback, started for one run and stopped after it.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::delay::{PROXY_HOST, Proxy};
use crate::peer::nats::node_name;
use crate::proc;
use crate::tree::{self, DataDir, Tree};

const NODES: usize = 3;
/// The time for a server to start listening. `STAGGER` is the pause after that, in which it meets the earlier ones.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(30);
const STAGGER: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Lines of a server's log that an error shows.
const LOG_LINES: usize = 12;
/// A channel blocks at this many unconfirmed messages. The default is 32, and a producer's window is 512.
const RABBIT_TUNING: &str = "[{rabbit, [{quorum_commands_soft_limit, 512}]}].";
/// The heap and garbage collector that Kafka's start scripts choose.
const KAFKA_JVM: &str = "-Xms1G -Xmx1G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 \
                         -XX:+ExplicitGCInvokesConcurrent";
/// Any 16 bytes in Base64.
const KAFKA_CLUSTER_ID: &str = "d2hhcmYtY29tcGFyZS0wMQ";

/// The ports of a run, on loopback.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    base: u16,
}

impl Ports {
    pub fn new(base: u16) -> Self {
        Self { base }
    }

    /// Where clients connect, a port for each node.
    pub fn clients(self) -> [u16; NODES] {
        [1, 2, 3].map(|node| self.base + node)
    }

    /// The ports for traffic between nodes.
    fn peers(self) -> [u16; NODES] {
        [11, 12, 13].map(|node| self.base + node)
    }

    /// The HTTP ports of Wharf's nodes.
    fn admins(self) -> [u16; NODES] {
        [14, 15, 16].map(|node| self.base + node)
    }

    /// The port of epmd, Erlang's name service.
    fn epmd(self) -> u16 {
        self.base + 20
    }

    /// Fails if any port is in use.
    pub fn check_free(self) -> Result<()> {
        for port in self.clients().into_iter().chain(self.peers()).chain(self.admins()).chain([self.epmd()]) {
            TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
                anyhow!("port {port} of 127.0.0.1 cannot be used ({error}): stop the process that uses it, or pass --base-port")
            })?;
        }
        Ok(())
    }
}

struct Server {
    name: String,
    child: Child,
    log: PathBuf,
    /// False for helper processes such as epmd.
    node: bool,
}

/// Running servers and their data. [`Cluster::stop`] kills them and waits, while dropping only kills them.
pub struct Cluster {
    // Declared first, so that the servers are dropped before their data.
    servers: Vec<Server>,
    data: DataDir,
    round_trip: Option<Duration>,
    proxies: Vec<Proxy>,
}

impl Cluster {
    pub fn new(data: DataDir, round_trip: Option<Duration>) -> Self {
        Self { servers: Vec::new(), data, round_trip, proxies: Vec::new() }
    }

    pub fn data_path(&self) -> &Path {
        self.data.path()
    }

    /// The address at which the nodes reach each other.
    fn peer_host(&self) -> &'static str {
        if self.round_trip.is_some() { PROXY_HOST } else { "127.0.0.1" }
    }

    /// Delays the connections to this port of [`Self::peer_host`].
    fn delay(&mut self, port: u16) -> Result<()> {
        self.proxies.extend(self.round_trip.map(|round_trip| Proxy::start(port, round_trip)).transpose()?);
        Ok(())
    }

    /// Three Wharf nodes with default settings.
    pub async fn start_wharf(&mut self, program: &Path, ports: Ports) -> Result<()> {
        ports.check_free()?;
        let advertised = ports.peers().map(|port| format!("{}:{port}", self.peer_host()));
        for number in 0..NODES {
            let name = format!("wharf{}", number + 1);
            self.delay(ports.peers()[number])?;
            let mut command = tree::command_outside(program);
            command
                .args(["serve", "--node", &(number + 1).to_string(), "--data-dir", &self.data.inside(&name)])
                .arg(format!("--listen-client=127.0.0.1:{}", ports.clients()[number]))
                .arg(format!("--listen-peer=127.0.0.1:{}", ports.peers()[number]))
                .arg(format!("--listen-admin=127.0.0.1:{}", ports.admins()[number]))
                .arg(format!("--advertise-peer={}", advertised[number]))
                .args(advertised.iter().zip(1..).map(|(addr, node)| format!("--cluster-node={node}={addr}")));
            self.spawn(name, command, true)?;
        }
        for port in ports.admins() {
            let health = ["health", "--wait=30s", &format!("--admin=127.0.0.1:{port}")].map(str::to_owned);
            let answer = Command::new(program).args(health).output().await.context("running wharf health")?;
            ensure!(answer.status.success(), "a node is not ready: {}", String::from_utf8_lossy(&answer.stderr));
        }
        sleep(STAGGER).await;
        Ok(())
    }

    /// Starts three JetStream servers, with default settings or an fsync for each write. They start one at a time,
    /// because a server that starts with the others may never learn their free space, and then no stream can be placed.
    pub async fn start_nats(&mut self, tree: &Tree, ports: Ports, sync_always: bool) -> Result<()> {
        ports.check_free()?;
        for number in 0..NODES {
            let name = node_name(number);
            self.delay(ports.peers()[number])?;
            let config = nats_config(number, ports, self.peer_host(), &self.data.inside(&name), sync_always);
            fs::write(self.data.path().join(format!("{name}.conf")), config).context("writing a configuration")?;
            let mut command = tree.command("nats-server");
            command.args(["-c", &self.data.inside(&format!("{name}.conf"))]);
            self.spawn(name, command, true)?;
            listens(ports.clients()[number]).await?;
        }
        Ok(())
    }

    /// Three RabbitMQ nodes, which find each other by a list in their configuration.
    pub async fn start_rabbit(&mut self, tree: &Tree, ports: Ports, tuned: bool) -> Result<()> {
        ports.check_free()?;
        let advanced = if tuned { RABBIT_TUNING } else { "[]." };
        fs::write(self.data.path().join("advanced.config"), advanced).context("writing a configuration")?;
        let host = self.peer_host();
        fs::write(self.data.path().join("rabbit.conf"), rabbit_config(host)).context("writing a configuration")?;
        let mut epmd = tree.command("epmd");
        epmd.args(["-address", host, "-port", &ports.epmd().to_string()]);
        self.spawn("epmd".to_owned(), epmd, false)?;
        for number in 0..NODES {
            let name = format!("r{}", number + 1);
            let home = self.data.inside(&name);
            let outside = self.data.path().join(&name);
            fs::create_dir_all(&outside).context("creating a home directory")?;
            write_secret(&outside.join(".erlang.cookie"))?;
            let mut command = tree.command("rabbitmq-server");
            command
                .env("HOME", &home)
                .env("ERL_EPMD_ADDRESS", host)
                .env("ERL_EPMD_PORT", ports.epmd().to_string())
                .env("RABBITMQ_USE_LONGNAME", "true")
                .env("RABBITMQ_NODENAME", format!("{name}@{host}"))
                .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
                .env("RABBITMQ_NODE_PORT", ports.clients()[number].to_string())
                .env("RABBITMQ_DIST_PORT", ports.peers()[number].to_string())
                .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-kernel inet_dist_use_interface {127,0,0,1}")
                .env("RABBITMQ_CONFIG_FILE", self.data.inside("rabbit.conf"))
                .env("RABBITMQ_ADVANCED_CONFIG_FILE", self.data.inside("advanced.config"))
                .env("RABBITMQ_ENABLED_PLUGINS_FILE", format!("{home}/plugins"))
                .env("RABBITMQ_MNESIA_BASE", format!("{home}/db"))
                .env("RABBITMQ_LOG_BASE", format!("{home}/log"))
                .env("RABBITMQ_PID_FILE", format!("{home}/pid"));
            self.spawn(name, command, true)?;
        }
        // A node refuses to start if its port is in use on any address, so its proxy starts after it.
        for port in ports.peers() {
            listens(port).await?;
            self.delay(port)?;
        }
        Ok(())
    }

    /// A Redis primary and two asynchronous replicas, which all sync their append-only files on every write.
    pub async fn start_redis(&mut self, tree: &Tree, ports: Ports) -> Result<()> {
        ports.check_free()?;
        for (number, port) in ports.clients().into_iter().enumerate() {
            let name = format!("redis{}", number + 1);
            let dir = self.data.inside(&name);
            fs::create_dir_all(&dir).context("creating a data directory")?;
            let mut command = tree.command("redis-server");
            command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--dir", &dir, "--save", ""]);
            command.args(["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]);
            if number > 0 {
                command.args(["--replicaof", self.peer_host(), &ports.clients()[0].to_string()]);
            } else {
                self.delay(port)?;
            }
            self.spawn(name, command, true)?;
            listens(port).await?;
        }
        Ok(())
    }

    /// Three Kafka nodes, each of which is a broker and a KRaft controller.
    pub async fn start_kafka(&mut self, tree: &Tree, ports: Ports) -> Result<()> {
        ports.check_free()?;
        let java = || {
            let mut command = tree.command(&tree.inside("kafka/bin/java"));
            command.args(["-cp", &tree.inside("kafka/jars/*"), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]);
            // Each JVM is process 1 of its namespace, so all would use the same file in /tmp.
            command.arg("-XX:-UsePerfData");
            command
        };
        for number in 0..NODES {
            let name = format!("kafka{}", number + 1);
            let config = self.data.inside(&format!("{name}.properties"));
            let settings = kafka_config(number, ports, &self.data.inside(&name));
            fs::write(&config, settings).context("writing a configuration")?;
            let format = ["kafka.tools.StorageTool", "format", "--cluster-id", KAFKA_CLUSTER_ID, "--config", &config];
            let answer = java().args(format).output().await.context("running Kafka's storage tool")?;
            ensure!(answer.status.success(), "formatting {name} failed: {}", String::from_utf8_lossy(&answer.stderr));
            let mut command = java();
            command.args(KAFKA_JVM.split(' ')).args(["kafka.Kafka", &config]);
            self.spawn(name, command, true)?;
        }
        for port in ports.clients() {
            listens(port).await?;
        }
        Ok(())
    }

    fn spawn(&mut self, name: String, mut command: Command, node: bool) -> Result<()> {
        let log = self.data.path().join(format!("{name}.log"));
        let file = fs::File::create(&log).with_context(|| format!("creating {}", log.display()))?;
        command.stderr(Stdio::from(file.try_clone()?)).stdout(Stdio::from(file));
        let child = tree::spawn(&mut command)?;
        self.servers.push(Server { name, child, log, node });
        Ok(())
    }

    /// Describes a server that exited unexpectedly, with the end of its log.
    pub fn exit_report(&mut self) -> Option<String> {
        self.servers.iter_mut().find_map(|server| {
            let status = server.child.try_wait().ok().flatten()?;
            let log = fs::read_to_string(&server.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n  ");
            Some(format!("{} exited unexpectedly ({status}); the end of its log:\n  {tail}", server.name))
        })
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.servers.iter().filter(|server| server.node).filter_map(|server| server.child.id())
    }

    /// CPU time of all nodes and of this process so far.
    pub fn cpu_us(&self) -> Result<f64> {
        let mut sum = proc::own_cpu_us(std::process::id())?;
        for pid in self.pids() {
            sum += proc::cpu_us_below(pid)?;
        }
        Ok(sum)
    }

    /// Resident memory of each node.
    pub fn rss_mb(&self) -> Result<Vec<Option<f64>>> {
        self.pids().map(|pid| proc::rss_mb_below(pid).map(Some)).collect()
    }

    /// Disk use of all nodes, including their logs.
    pub fn disk_mb(&self) -> Result<f64> {
        proc::disk_mb(self.data.path())
    }

    /// Sends SIGKILL to a node and all its descendants.
    pub async fn kill_node(&mut self, number: usize) -> Result<()> {
        let node = self.servers.iter_mut().filter(|server| server.node).nth(number);
        tree::kill(&mut node.with_context(|| format!("there is no node {number}"))?.child).await
    }

    /// Kills all servers and removes their data.
    pub async fn stop(mut self) -> Result<()> {
        for server in &mut self.servers {
            tree::kill(&mut server.child).await.with_context(|| format!("stopping {}", server.name))?;
        }
        Ok(())
    }
}

/// Waits until something listens.
async fn listens(port: u16) -> Result<()> {
    let began = Instant::now();
    while let Err(error) = TcpStream::connect(("127.0.0.1", port)) {
        if began.elapsed() > LISTEN_TIMEOUT {
            return Err(error).with_context(|| format!("nothing listens at port {port}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    sleep(STAGGER).await;
    Ok(())
}

fn nats_config(number: usize, ports: Ports, host: &str, store: &str, sync_always: bool) -> String {
    let routes: Vec<String> = ports.peers().iter().map(|port| format!("nats://{host}:{port}")).collect();
    let (client, route) = (ports.clients()[number], ports.peers()[number]);
    format!(
        "server_name: {}\nlisten: 127.0.0.1:{client}\n\
         jetstream {{ store_dir: \"{store}\", max_file_store: 20G, max_memory_store: 2G{} }}\n\
         cluster {{ name: compare, listen: 127.0.0.1:{route}, routes: [{}], advertise: \"{host}:{route}\" }}\n",
        node_name(number),
        if sync_always { ", sync_interval: always" } else { "" },
        routes.join(", "),
    )
}

fn rabbit_config(host: &str) -> String {
    let mut lines = vec!["cluster_formation.peer_discovery_backend = classic_config".to_owned()];
    lines.extend((1..=NODES).map(|node| format!("cluster_formation.classic_config.nodes.{node} = r{node}@{host}")));
    lines.push(format!("cluster_formation.target_cluster_size_hint = {NODES}\n"));
    lines.join("\n")
}

/// The only limit that is raised is the size of a share group, which by default is 200 consumers.
fn kafka_config(number: usize, ports: Ports, dir: &str) -> String {
    let voters: Vec<_> = ports.peers().iter().enumerate().map(|(id, port)| format!("{id}@127.0.0.1:{port}")).collect();
    let (client, controller) = (ports.clients()[number], ports.peers()[number]);
    format!(
        "node.id={number}\nprocess.roles=broker,controller\nlog.dirs={dir}\n\
         listeners=PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}\n\
         controller.listener.names=CONTROLLER\ncontroller.quorum.voters={}\n\
         group.share.max.size=1000\n",
        voters.join(","),
    )
}

/// Writes the Erlang cookie, which only these nodes on loopback use.
fn write_secret(path: &std::path::Path) -> Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    fs::write(path, "compare").context("writing the cookie")?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o400)).context("setting the cookie's permissions")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_port_in_use_names_the_flag() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = Ports::new(port - 2).check_free().unwrap_err().to_string();
        // Another program may have taken one of the ports before it.
        assert!(error.contains("--base-port"), "{error}");
    }

    #[test]
    fn nats_syncs_each_write_only_on_request() {
        let config = |always| nats_config(1, Ports::new(4000), "127.0.0.1", "/data/n2", always);
        assert!(config(false).contains("listen: 127.0.0.1:4002\n"));
        assert!(config(false).contains("listen: 127.0.0.1:4012, routes: [nats://127.0.0.1:4011, "));
        assert!(!config(false).contains("sync_interval"));
        assert!(config(true).contains("sync_interval: always"));
    }

    #[test]
    fn rabbit_nodes_know_each_other() {
        assert!(rabbit_config("127.0.0.1").contains("classic_config.nodes.3 = r3@127.0.0.1\n"));
    }
}
