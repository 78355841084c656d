//! Builds an isolated host for each node of a chaos run, as far as the machine and the user's privileges allow.
//!
//! At best, each node has a network namespace on a shared bridge, a small file system and an adjustable clock. All of it lives in
//! the namespaces of the run's process and disappears with it. [`Sandbox::lacking`] lists the kinds of fault that are
//! unavailable, and why.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use wharf_base::types::NodeId;
use wharf_base::types::limits::DISK_RESERVE_BYTES;
use wharf_cli::local::Host;
use wharf_storage::disk::failing;

use super::links::Inbound;
use super::plan::Kind;
use super::power;

/// Set in a process that runs in its own namespaces, to `root` or `user`.
const INSIDE: &str = "WHARF_CHAOS_INSIDE";
/// The size of a node's file system: its reserve and some free space.
const DISK_BYTES: u64 = DISK_RESERVE_BYTES + (256 << 20);
const BLOCK_BYTES: u64 = 4_096;
const SWITCH: &str = "switch0";
const FAKETIME: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
];

/// The IP address of all clients.
pub const CLIENTS: &str = "10.66.0.254";

pub fn addr(node: NodeId) -> String {
    format!("10.66.0.{node}")
}

fn namespace(node: NodeId) -> String {
    format!("node-{node}")
}

/// Re-executes this process in its own namespaces. Returns if that is impossible or has already been done.
pub fn enter() -> anyhow::Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(());
    }
    let modes: [(&str, &[&str]); 2] = [
        ("root", &["--net", "--mount", "--propagation", "private"]),
        ("user", &["--user", "--map-root-user", "--net", "--mount", "--propagation", "private"]),
    ];
    // A new network namespace starts with loopback down. Without `ip` to bring it up, stay in the machine's network.
    let has_ip = Command::new("ip").arg("-V").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok();
    for (who, flags) in modes {
        let flags: Vec<&str> = flags.iter().copied().filter(|flag| has_ip || *flag != "--net").collect();
        let probe = Command::new("unshare").args(&flags).arg("true").stderr(Stdio::null()).status();
        if probe.is_ok_and(|status| status.success()) {
            let mut again = Command::new("unshare");
            again.args(&flags).arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).env(INSIDE, who);
            return Err(again.exec()).context("cannot run unshare");
        }
    }
    Ok(())
}

/// The nodes' networks, disks, clocks and memory limits.
pub struct Sandbox {
    dir: PathBuf,
    nodes: Vec<NodeId>,
    network: bool,
    /// Where each node's own file system is mounted.
    disks: BTreeMap<NodeId, PathBuf>,
    faketime: Option<PathBuf>,
    memory: Option<Memory>,
    lacking: BTreeMap<Kind, String>,
}

const LINKS: [Kind; 9] = {
    use Kind::*;
    [Single, Halves, Pair, Ring, Bridge, Clients, OneWay, Loss, Reset]
};

impl Sandbox {
    /// Sets up hosts for these nodes under `dir`. With `loopback`, nothing that needs privileges is tried.
    pub fn create(dir: &Path, nodes: &[NodeId], loopback: bool) -> anyhow::Result<Self> {
        let mut sandbox = Self {
            dir: dir.to_owned(),
            nodes: nodes.to_vec(),
            network: false,
            disks: BTreeMap::new(),
            faketime: FAKETIME.map(PathBuf::from).into_iter().find(|file| file.exists()),
            memory: None,
            lacking: BTreeMap::new(),
        };
        let inside = std::env::var(INSIDE).ok().filter(|_| !loopback);
        match &inside {
            None => sandbox.lack(&LINKS, "needs namespaces: run as root, or allow user namespaces"),
            Some(_) => match sandbox.create_network() {
                Ok(()) => sandbox.network = true,
                Err(error) => sandbox.lack(&LINKS, &format!("{error:#}")),
            },
        }
        match &inside {
            None => sandbox.lack(&[Kind::FullDisk], "needs a mount namespace: run as root, or allow user namespaces"),
            Some(who) => {
                if let Err(error) = sandbox.create_disks(who == "root") {
                    sandbox.lack(&[Kind::FullDisk, Kind::PowerLoss], &format!("{error:#}"));
                }
            }
        }
        if inside.as_deref() != Some("root") {
            sandbox.lack(&[Kind::PowerLoss], "needs loop devices: run as root");
        }
        if sandbox.faketime.is_none() {
            sandbox.lack(&[Kind::ClockStep], "needs libfaketime (Debian's package libfaketime)");
        }
        match Memory::find() {
            Some(memory) if inside.is_some() => sandbox.memory = Some(memory),
            _ => sandbox.lack(&[Kind::Memory], "needs root, and control groups that limit memory"),
        }
        if !wharf_base::types::mutant::PLANTED {
            sandbox.lack(&[Kind::SyncsFail], "needs a build with planted faults (--features testkit)");
        }
        Ok(sandbox)
    }

    fn lack(&mut self, kinds: &[Kind], why: &str) {
        self.lacking.extend(kinds.iter().map(|kind| (*kind, why.to_owned())));
    }

    /// The kinds of fault that cannot be injected here, with the reasons.
    pub fn lacking(&self) -> &BTreeMap<Kind, String> {
        &self.lacking
    }

    /// Describes the file systems that hold the nodes' data.
    pub fn disk(&self) -> &'static str {
        match (self.disks.is_empty(), std::env::var(INSIDE).as_deref()) {
            (true, _) => "the machine's own file system",
            (false, Ok("root")) => "ext4 on loop devices",
            _ => "tmpfs: in memory, where a sync means nothing",
        }
    }

    /// How to start each node on its host.
    pub fn hosts(&self) -> BTreeMap<NodeId, Host> {
        self.nodes.iter().map(|node| (*node, self.host(*node))).collect()
    }

    fn host(&self, node: NodeId) -> Host {
        let mut env: Vec<(String, OsString)> = vec![(failing::VARIABLE.into(), self.syncs_fail_file(node).into())];
        if let Some(library) = &self.faketime {
            env.extend(faketime(library, &self.clock_file(node)));
        }
        let enter = format!("--net=/run/netns/{}", namespace(node));
        Host {
            ip: if self.network { addr(node) } else { "127.0.0.1".into() },
            enter: if self.network { vec!["nsenter".into(), enter.into()] } else { Vec::new() },
            env,
            data_below: self.disks.get(&node).cloned(),
        }
    }

    fn create_network(&self) -> anyhow::Result<()> {
        // Namespace names go in /run. A private mount leaves the machine's own untouched.
        run("mount", &["-t", "tmpfs", "tmpfs", "/run"])?;
        run("ip", &["link", "set", "lo", "up"])?;
        run("ip", &["link", "add", SWITCH, "type", "bridge"])?;
        run("ip", &["addr", "add", &format!("{CLIENTS}/24"), "dev", SWITCH])?;
        run("ip", &["link", "set", SWITCH, "up"])?;
        for node in &self.nodes {
            let (space, port) = (namespace(*node), format!("port{node}"));
            run("ip", &["netns", "add", &space])?;
            run("ip", &["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space])?;
            run("ip", &["link", "set", &port, "master", SWITCH, "up"])?;
            run("ip", &["-n", &space, "addr", "add", &format!("{}/24", addr(*node)), "dev", "eth0"])?;
            run("ip", &["-n", &space, "link", "set", "eth0", "up"])?;
            run("ip", &["-n", &space, "link", "set", "lo", "up"])?;
            self.filter(*node, &Inbound::default())?;
        }
        Ok(())
    }

    /// Replaces the node's packet filter.
    pub fn filter(&self, node: NodeId, inbound: &Inbound) -> anyhow::Result<()> {
        let mut rules = String::from("table ip chaos {}\ndelete table ip chaos\ntable ip chaos {\n");
        rules += " counter deaf {}\n counter lossy {}\n counter torn {}\n";
        rules += " chain input {\n  type filter hook input priority 0;\n  iif lo accept\n";
        if !inbound.deaf.is_empty() {
            rules += &format!(
                "  ip saddr {{ {} }} counter name deaf drop\n",
                inbound.deaf.iter().cloned().collect::<Vec<_>>().join(", ")
            );
        }
        if inbound.reset {
            rules += "  ip protocol tcp counter name torn reject with tcp reset\n";
        }
        if let Some(percent) = inbound.lossy {
            rules += &format!("  numgen random mod 100 < {percent} counter name lossy drop\n");
        }
        rules += " }\n}\n";
        self.nft(node, &["-f", "-"], &rules).map(drop)
    }

    /// The packets that this counter has matched since the node's filter was last replaced.
    pub fn filtered(&self, node: NodeId, counter: &str) -> anyhow::Result<u64> {
        let output = self.nft(node, &["list", "counter", "ip", "chaos", counter], "")?;
        let packets = output.split_whitespace().skip_while(|word| *word != "packets").nth(1);
        packets.and_then(|packets| packets.parse().ok()).with_context(|| format!("nft printed {output:?}"))
    }

    fn nft(&self, node: NodeId, args: &[&str], input: &str) -> anyhow::Result<String> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", namespace(node))).arg("nft").args(args);
        run_with_input(command, input)
    }

    fn create_disks(&mut self, root: bool) -> anyhow::Result<()> {
        for node in self.nodes.clone() {
            let disk = self.dir.join("disks").join(node.to_string());
            std::fs::create_dir_all(&disk)?;
            let target = disk.to_str().context("the directory's name must be UTF-8")?;
            if root {
                let image = disk.with_extension("img");
                std::fs::File::create(&image)?.set_len(DISK_BYTES)?;
                let image = image.to_str().context("the directory's name must be UTF-8")?;
                // Reserve no blocks for root, because the nodes may run as root and a full disk must be full for them.
                run("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "lazy_itable_init=1,nodiscard", image])?;
                run("mount", &["-o", "loop", image, target])?;
            } else {
                run("mount", &["-t", "tmpfs", "-o", &format!("size={DISK_BYTES}"), "tmpfs", target])?;
            }
            use std::os::unix::fs::PermissionsExt;
            std::fs::set_permissions(&disk, std::fs::Permissions::from_mode(0o700))?;
            self.disks.insert(node, disk);
        }
        Ok(())
    }

    /// Simulates a power loss of these nodes' disks. Unsynced writes are lost, and no more are accepted.
    pub fn cut_power(&self, nodes: &[NodeId]) -> anyhow::Result<()> {
        for node in nodes {
            power::cut(self.disk_of(*node)?)?;
        }
        Ok(())
    }

    /// Remounts the disks after [`Self::cut_power`]. No file on them may be open.
    pub fn restore_power(&self, nodes: &[NodeId]) -> anyhow::Result<()> {
        for node in nodes {
            let disk = self.disk_of(*node)?;
            let image = disk.with_extension("img");
            let [image, disk] = [&image, disk].map(|path| path.to_str().unwrap_or_default());
            run("umount", &[disk])?;
            run("mount", &["-o", "loop", image, disk])?;
            // The ballast cannot be removed while the power is off, and a removal just before the cut may have been lost.
            self.empty(*node)?;
        }
        Ok(())
    }

    fn disk_of(&self, node: NodeId) -> anyhow::Result<&PathBuf> {
        self.disks.get(&node).context("the node has no file system of its own")
    }

    /// Fills the node's file system to the last block with a ballast file.
    pub fn fill(&self, node: NodeId) -> anyhow::Result<()> {
        let disk = self.disk_of(node)?;
        let ballast = std::fs::File::create(disk.join("ballast"))?;
        let stat = rustix::fs::statvfs(disk)?;
        let (mut length, mut piece) = (0, (stat.f_bavail * stat.f_frsize).max(BLOCK_BYTES));
        loop {
            match rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), length, piece) {
                Ok(()) => length += piece,
                Err(rustix::io::Errno::NOSPC) if piece == BLOCK_BYTES => return Ok(()),
                Err(rustix::io::Errno::NOSPC) => piece = (piece / 2).next_multiple_of(BLOCK_BYTES),
                Err(error) => return Err(error).context("cannot fill the node's disk"),
            }
        }
    }

    /// Removes the ballast file.
    pub fn empty(&self, node: NodeId) -> anyhow::Result<()> {
        let disk = self.disk_of(node)?;
        match std::fs::remove_file(disk.join("ballast")) {
            // It was lost in a power cut.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            // The power is off. `restore_power` removes the file later.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// The node's syncs fail while this file exists.
    pub fn syncs_fail_file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("syncs-of-{node}-fail"))
    }

    fn clock_file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("clock-of-{node}"))
    }

    /// Sets the offset of the node's wall clock. Its process sees that within a second.
    pub fn step_clock(&self, node: NodeId, by_ms: i64) -> anyhow::Result<()> {
        anyhow::ensure!(self.faketime.is_some(), "there is no libfaketime");
        let file = self.clock_file(node);
        // Replace the file atomically, so that it is never read half written.
        let new = file.with_extension("new");
        let sign = if by_ms < 0 { '-' } else { '+' };
        std::fs::write(&new, format!("{sign}{:.3}\n", by_ms.unsigned_abs() as f64 / 1_000.0))?;
        Ok(std::fs::rename(&new, &file)?)
    }

    /// Sets or lifts the node's memory limit, and adds `pid` to its cgroup. Returns how often the limit has been reached.
    pub fn limit_memory(&self, node: NodeId, pid: Option<u32>, bytes: Option<u64>) -> anyhow::Result<u64> {
        let memory = self.memory.as_ref().context("there are no control groups")?;
        memory.limit(&namespace(node), pid, bytes)
    }

    /// Unmounts the nodes' file systems, and deletes their images unless `keep` is set.
    pub fn clear(mut self, keep: bool) -> anyhow::Result<()> {
        for disk in std::mem::take(&mut self.disks).into_values() {
            run("umount", &["-l", disk.to_str().unwrap_or_default()])?;
        }
        if !keep {
            let disks = self.dir.join("disks");
            if disks.exists() {
                std::fs::remove_dir_all(disks)?;
            }
        }
        Ok(())
    }
}

/// The environment that makes a process use the clock offset in `file`.
fn faketime(library: &Path, file: &Path) -> Vec<(String, OsString)> {
    vec![
        ("LD_PRELOAD".into(), library.into()),
        ("FAKETIME_TIMESTAMP_FILE".into(), file.into()),
        ("FAKETIME_CACHE_DURATION".into(), "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC".into(), "1".into()),
        ("DONT_FAKE_MONOTONIC".into(), "1".into()),
        ("NO_FAKE_STAT".into(), "1".into()),
        ("FAKETIME_DONT_RESET".into(), "1".into()),
    ]
}

/// Memory cgroups, of version 1 or 2.
struct Memory {
    below: PathBuf,
    version_2: bool,
}

impl Memory {
    fn find() -> Option<Self> {
        let name = format!("wharf-chaos-{}", std::process::id());
        for (root, version_2) in [("/sys/fs/cgroup/memory", false), ("/sys/fs/cgroup", true)] {
            let root = Path::new(root);
            let exists = root.join(if version_2 { "cgroup.controllers" } else { "memory.limit_in_bytes" }).exists();
            if exists && std::fs::create_dir(root.join(&name)).is_ok() {
                let below = root.join(&name);
                if version_2 && std::fs::write(below.join("cgroup.subtree_control"), "+memory").is_err() {
                    let _ = std::fs::remove_dir(&below);
                    continue;
                }
                return Some(Self { below, version_2 });
            }
        }
        None
    }

    fn limit(&self, name: &str, pid: Option<u32>, bytes: Option<u64>) -> anyhow::Result<u64> {
        let group = self.below.join(name);
        if !group.exists() {
            std::fs::create_dir(&group)?;
        }
        let (file, none) = if self.version_2 { ("memory.max", "max") } else { ("memory.limit_in_bytes", "-1") };
        std::fs::write(group.join(file), bytes.map_or(none.to_owned(), |bytes| bytes.to_string()))?;
        if let Some(pid) = pid {
            std::fs::write(group.join("cgroup.procs"), pid.to_string())?;
        }
        let count = if self.version_2 {
            let events = std::fs::read_to_string(group.join("memory.events"))?;
            events.lines().find_map(|line| line.strip_prefix("max ")).unwrap_or_default().trim().to_owned()
        } else {
            std::fs::read_to_string(group.join("memory.failcnt"))?.trim().to_owned()
        };
        Ok(count.parse().unwrap_or_default())
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        for group in std::fs::read_dir(&self.below).into_iter().flatten().flatten() {
            let _ = std::fs::remove_dir(group.path());
        }
        let _ = std::fs::remove_dir(&self.below);
    }
}

fn run(program: &str, args: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command.args(args);
    run_with_input(command, "").map(drop)
}

/// Runs a command with `input`, and returns its standard output.
fn run_with_input(mut command: Command, input: &str) -> anyhow::Result<String> {
    let description = format!("{command:?}");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {description}"))?;
    child.stdin.take().context("stdin is piped")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{description}: {}", stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
