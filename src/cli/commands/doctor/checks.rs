//! The checks of `wharf doctor`, as pure functions of what the nodes reported.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use serde::Serialize;
use wharf_base::proto::v1::{self, History};
use wharf_base::types::alarms::remedy;
use wharf_client::{Member, NodeStatus, Queue};

use crate::output::{duration_text, quoted, size_text};
use crate::tools::beat::is_lock_queue;
use crate::tools::nodes::SPLIT_REMEDY;

const SLOW_FSYNC: Duration = Duration::from_millis(100);
const MAX_CLOCK_OFFSET: Duration = Duration::from_millis(500);
/// Of the disk or the memory budget.
const FULL_PERCENT: u64 = 80;
/// How long packages may wait in a queue without workers.
const UNATTENDED: Duration = Duration::from_secs(60);
/// These overwrite in place, so a full disk cannot take away the space that the log has reserved.
const SUPPORTED_FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];
const MAX_QUEUES_SHOWN: usize = 10;

/// For each alarm: its check and its level.
const ALARMS: [(&str, &str, Level); 25] = [
    ("BOOTSTRAP_UNSAFE", "alarms", Level::Warning),
    ("CEILING_NEAR", "alarms", Level::Warning),
    ("CEILING_REACHED", "alarms", Level::Warning),
    ("CERTIFICATE_EXPIRING", "certificates", Level::Failure),
    ("CLOCK_JUMP", "clocks", Level::Warning),
    ("CLOCK_SKEW", "clocks", Level::Failure),
    ("DISK_FULL", "disk", Level::Failure),
    ("DISK_SLOW", "fsync", Level::Warning),
    ("DISK_STALLED", "fsync", Level::Failure),
    ("LEADER_STEPPED_DOWN", "alarms", Level::Warning),
    ("LOG_REVERTED", "alarms", Level::Failure),
    ("MEMORY_LIMIT", "memory", Level::Failure),
    ("NODE_COPIED", "alarms", Level::Failure),
    ("NODE_STALE", "alarms", Level::Failure),
    ("NODE_WIPED", "alarms", Level::Failure),
    ("NO_QUORUM", "quorum", Level::Failure),
    ("ORPHANED_OBJECTS", "alarms", Level::Warning),
    ("PAYLOAD_DAMAGED", "disk", Level::Failure),
    ("PROVIDER_UNAVAILABLE", "alarms", Level::Warning),
    ("REPLICATION_STALLED", "alarms", Level::Failure),
    ("STANDBY_BEHIND", "lag", Level::Warning),
    ("STATE_DIVERGED", "alarms", Level::Failure),
    ("STORAGE_DAMAGED", "disk", Level::Failure),
    ("SUBSCRIBER_MISSED", "alarms", Level::Warning),
    ("WORK_PARKED", "alarms", Level::Warning),
];

pub struct Facts {
    /// The nodes that answered.
    pub nodes: Vec<NodeStatus>,
    /// Set if they belong to different clusters.
    pub split: Option<String>,
    /// Set if they may be a second cluster.
    pub doubt: Option<String>,
    /// How far apart the moments of their answers can be.
    pub clock_error: Duration,
    pub queues: Result<Vec<Queue>, String>,
    pub workers: Result<Vec<v1::Worker>, String>,
    pub max_backup_age: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    Warning,
    Failure,
}

impl Level {
    pub fn name(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Warning => "WARNING",
            Level::Failure => "FAILURE",
        }
    }
}

#[derive(Debug, Serialize)]
pub struct Finding {
    pub check: &'static str,
    pub level: Level,
    pub message: String,
    pub remedy: Option<String>,
}

/// The problems that one check has found: level, message and remedy.
#[derive(Default)]
struct Problems(Vec<(Level, String, String)>);

impl Problems {
    fn add(&mut self, level: Level, message: String, remedy: impl Into<String>) {
        if self.0.iter().all(|(_, known, _)| *known != message) {
            self.0.push((level, message, remedy.into()));
        }
    }
}

/// A check adds the problems that it finds, and returns the message to print if there are none.
type Check = fn(&Facts, &mut Problems) -> String;

pub fn all(facts: &Facts) -> Vec<Finding> {
    let checks: [(&str, Check); 11] = [
        ("quorum", quorum),
        ("lag", lag),
        ("fsync", fsync),
        ("disk", disk),
        ("memory", memory),
        ("clocks", clocks),
        ("certificates", |_, _| "no node has a certificate that is about to expire".into()),
        ("versions", versions),
        ("alarms", |_, _| "no other alarms".into()),
        ("backup", backup),
        ("workers", workers),
    ];
    let mut findings = Vec::new();
    for (check, run) in checks {
        let mut problems = Problems::default();
        let message = run(facts, &mut problems);
        for (node, alarm) in
            facts.nodes.iter().flat_map(|status| status.alarms.iter().map(|alarm| (status.node, alarm)))
        {
            let unknown = ("", "alarms", Level::Failure);
            let (_, of, level) = ALARMS.into_iter().find(|(name, ..)| *name == alarm.name).unwrap_or(unknown);
            if of == check {
                problems.add(level, format!("node {node}: {}: {}", alarm.name, alarm.message), remedy(&alarm.name));
            }
        }
        if problems.0.is_empty() {
            findings.push(Finding { check, level: Level::Ok, message, remedy: None });
        }
        findings.extend(problems.0.into_iter().map(|(level, message, remedy)| Finding {
            check,
            level,
            message,
            remedy: Some(remedy),
        }));
    }
    findings
}

impl Facts {
    fn leader(&self) -> Option<&NodeStatus> {
        self.nodes.iter().filter(|status| status.leader == status.node).max_by_key(|status| status.term)
    }

    /// The node with the most recent view of the cluster.
    fn best(&self) -> Option<&NodeStatus> {
        self.leader().or_else(|| self.nodes.iter().max_by_key(|status| status.applied_index))
    }

    fn members(&self) -> &[Member] {
        self.best().map_or(&[], |status| &status.members)
    }
}

fn time(at: Option<prost_types::Timestamp>) -> Option<SystemTime> {
    at?.try_into().ok()
}

fn length(duration: Option<prost_types::Duration>) -> Duration {
    duration.and_then(|duration| duration.try_into().ok()).unwrap_or_default()
}

fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100).checked_div(whole).unwrap_or(0)
}

fn is_loopback(addr: &str) -> bool {
    addr.starts_with("localhost:") || addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_loopback())
}

fn quorum(facts: &Facts, problems: &mut Problems) -> String {
    if let Some(split) = &facts.split {
        problems.add(Level::Failure, split.clone(), SPLIT_REMEDY);
    }
    if let Some(doubt) = &facts.doubt {
        problems.add(Level::Warning, doubt.clone(), SPLIT_REMEDY);
    }
    if facts.leader().is_none() {
        problems.add(Level::Failure, "no reachable node is the leader".into(), remedy("NO_QUORUM"));
    }
    for status in facts.nodes.iter().filter(|status| !status.waiting.is_empty()) {
        problems.add(Level::Failure, format!("node {} is not part of a cluster", status.node), &status.waiting);
    }
    for Member { node, client_addr, voter, reachable, .. } in facts.members() {
        let level = if *voter { Level::Failure } else { Level::Warning };
        if facts.nodes.iter().all(|status| status.node != *node) {
            let remedy = "start it; if its data is lost, see `wharf cluster replace --help`";
            problems.add(level, format!("node {node} does not answer at {client_addr}"), remedy);
        } else if !reachable && facts.leader().is_some() {
            problems.add(
                level,
                format!("the leader cannot reach node {node}"),
                "check the network and TLS between the peer ports",
            );
        }
    }
    for Member { node, client_addr, peer_addr, .. } in facts.members() {
        if is_loopback(client_addr) && !is_loopback(peer_addr) {
            let message =
                format!("node {node} advertises the client address {client_addr}, which other hosts cannot reach");
            problems.add(Level::Warning, message, "set `listen.client` on that node, and restart it");
        }
    }
    let voters = facts.members().iter().filter(|member| member.voter).count();
    if matches!(voters, 1 | 2) {
        let message = format!("with {voters} of 3 recommended voters, the cluster tolerates no failure");
        problems.add(Level::Warning, message, "add nodes with `wharf cluster add-node`");
    }
    format!("all {voters} voters are up; node {} leads", facts.leader().map_or(0, |status| status.node))
}

fn lag(facts: &Facts, problems: &mut Problems) -> String {
    let lags = || facts.members().iter().filter_map(|member| Some((member.node, member.lag?)));
    for member in facts.members().iter().filter(|member| member.reachable && member.caught_up == Some(false)) {
        let lag = member.lag.map(|lag| format!("; it is {lag} log entries behind")).unwrap_or_default();
        let remedy = "if it does not catch up, check its disk, CPU and network";
        problems.add(Level::Warning, format!("node {} is not caught up{lag}", member.node), remedy);
    }
    lags()
        .map(|(_, lag)| lag)
        .max()
        .map_or("unknown without a leader".into(), |lag| format!("at most {lag} log entries"))
}

fn fsync(facts: &Facts, problems: &mut Problems) -> String {
    let p99s = || facts.nodes.iter().map(|status| (status.node, length(status.fsync_p99)));
    for (node, p99) in p99s().filter(|(_, p99)| *p99 > SLOW_FSYNC) {
        let message = format!("node {node}: p99 of up to {} since it started", duration_text(p99));
        problems.add(Level::Warning, message, "put the data directory on a local SSD that nothing else writes to");
    }
    p99s()
        .map(|(_, p99)| p99)
        .max()
        .filter(|p99| !p99.is_zero())
        .map_or("too few flushes so far".into(), |p99| format!("p99 of at most {}", duration_text(p99)))
}

fn disk(facts: &Facts, problems: &mut Problems) -> String {
    let disks = || facts.nodes.iter().filter_map(|status| Some((status.node, status.disk.as_ref()?)));
    for (node, disk) in disks() {
        let used = percent(disk.total_bytes.saturating_sub(disk.free_bytes), disk.total_bytes);
        if used >= FULL_PERCENT {
            let message = format!("node {node}: {} is {used}% full, {} free", disk.path, size_text(disk.free_bytes));
            problems.add(Level::Warning, message, remedy("DISK_FULL"));
        }
        if !disk.file_system.is_empty() && !SUPPORTED_FILE_SYSTEMS.contains(&&*disk.file_system) {
            let message = format!("node {node}: {} is on {}, which is not supported", disk.path, disk.file_system);
            let remedy = "move the data directory to ext4 or XFS; see docs/operations/deploy.md#file-systems";
            problems.add(Level::Warning, message, remedy);
        }
    }
    format!("at least {} free", size_text(disks().map(|(_, disk)| disk.free_bytes).min().unwrap_or(0)))
}

fn memory(facts: &Facts, problems: &mut Problems) -> String {
    let (used, budget) = facts.best().map_or((0, 0), |status| (status.packages_bytes, status.memory_budget_bytes));
    if budget == 0 {
        return "not reported by this release".into();
    }
    let message = format!("packages use {} of a budget of {}", size_text(used), size_text(budget));
    if percent(used, budget) >= FULL_PERCENT {
        let remedy = "add workers, purge dead packages, or raise the budget with `wharf cluster set`";
        problems.add(Level::Warning, message.clone(), remedy);
    }
    message
}

fn clocks(facts: &Facts, problems: &mut Problems) -> String {
    let times = || facts.nodes.iter().filter_map(|status| Some((time(status.time)?, status.node)));
    if let (Some((early, slow)), Some((late, fast))) = (times().min(), times().max()) {
        let offset = late.duration_since(early).unwrap_or_default().saturating_sub(facts.clock_error);
        if offset > MAX_CLOCK_OFFSET {
            problems.add(
                Level::Warning,
                format!("node {fast} is {} ahead of node {slow}", duration_text(offset)),
                remedy("CLOCK_SKEW"),
            );
        }
    }
    format!("no offset of more than {} between the nodes", duration_text(MAX_CLOCK_OFFSET))
}

fn versions(facts: &Facts, problems: &mut Problems) -> String {
    let releases = Vec::from_iter(facts.nodes.iter().map(|status| &*status.version).collect::<BTreeSet<_>>());
    let supported: BTreeSet<u32> =
        facts.members().iter().map(|member| member.machine_version).filter(|version| *version != 0).collect();
    let in_force = facts.best().map_or(0, |status| status.machine_version);
    if releases.len() > 1 || supported.len() > 1 {
        let message = format!("the nodes run different builds: releases {releases:?}, machine versions {supported:?}");
        problems.add(Level::Warning, message, "finish the rolling upgrade");
    } else if let Some(supported) = supported.first().filter(|supported| **supported > in_force) {
        let message = format!("the nodes support machine version {supported}, but {in_force} is in force");
        problems.add(Level::Warning, message, "once you no longer need to roll back, run `wharf cluster finalize`");
    }
    format!("release {}, machine version {in_force}", releases.join(", "))
}

fn backup(facts: &Facts, problems: &mut Problems) -> String {
    let age = facts
        .best()
        .and_then(|status| Some(time(status.time)?.duration_since(time(status.last_backup_time)?).unwrap_or_default()));
    let message = age.map_or("no backup has been recorded".into(), |age| {
        format!("the last one is {} old", duration_text(Duration::from_secs(age.as_secs())))
    });
    if age.is_none_or(|age| age > facts.max_backup_age) {
        problems.add(
            Level::Warning,
            message.clone(),
            "run `wharf backup create FILE` regularly, for example with wharf-backup.timer",
        );
    }
    message
}

/// Whether it is deleted when idle and records nothing, as a reply queue is.
fn is_temporary(queue: &Queue) -> bool {
    queue
        .settings
        .as_ref()
        .is_some_and(|settings| settings.expire_after_idle.is_some() && settings.history() == History::None)
}

fn workers(facts: &Facts, problems: &mut Problems) -> String {
    let queues = facts.queues.as_ref().inspect_err(|error| {
        problems.add(Level::Warning, format!("cannot list the queues: {error}"), "fix that, and run this again");
    });
    let (locks, others): (Vec<_>, Vec<_>) = queues.into_iter().flatten().partition(|queue| is_lock_queue(&queue.name));
    for lock in locks.into_iter().filter(|lock| lock.stats.as_ref().is_some_and(|stats| stats.leased == 0)) {
        problems.add(
            Level::Failure,
            format!("no process runs the Celery scheduler {}, so its entries are not sent", lock.name),
            "start a worker or `celery beat` and read its log, and resume that queue if it is paused; delete it if the application no longer has `schedules`",
        );
    }
    stuck_workers(facts, problems);
    let mut unattended = others.into_iter().filter(|queue| !is_temporary(queue)).filter_map(|queue| {
        let stats = queue.stats.as_ref()?;
        let waited = Duration::from_secs(length(stats.oldest_ready_age).as_secs());
        (!queue.paused && stats.workers == 0 && stats.leased == 0 && waited >= UNATTENDED).then_some((
            &queue.name,
            stats.ready,
            waited,
        ))
    });
    for (name, ready, waited) in unattended.by_ref().take(MAX_QUEUES_SHOWN) {
        let message = format!("queue {name} has no worker; {ready} ready, the oldest for {}", duration_text(waited));
        problems.add(
            Level::Warning,
            message,
            format!("start a worker, for example `wharf work {} --exec COMMAND`", quoted(name)),
        );
    }
    if let more @ 1.. = unattended.count() {
        problems.add(Level::Warning, format!("{more} more queues have no worker"), "see `wharf queue list`");
    }
    let kinds = queues
        .into_iter()
        .flatten()
        .filter(|queue| !queue.paused)
        .filter_map(|queue| Some((&queue.name, Some(&queue.unserved_kinds).filter(|kinds| !kinds.is_empty())?)));
    for (name, kinds) in kinds.take(MAX_QUEUES_SHOWN) {
        let shown = |kind: &String| if kind.is_empty() { "no kind".to_owned() } else { format!("`{kind}`") };
        let listed = kinds.iter().map(shown).collect::<Vec<_>>().join(", ");
        let message = format!("queue {name} has waiting packages of kinds that none of its workers takes: {listed}");
        let list = format!("wharf list {} --kind={}", quoted(name), quoted(&kinds[0]));
        problems.add(Level::Warning, message, format!("start a worker for them, or check the names; see `{list}`"));
    }
    "no queue has packages waiting without a worker".into()
}

fn stuck_workers(facts: &Facts, problems: &mut Problems) {
    let workers = facts.workers.as_ref().inspect_err(|error| {
        problems.add(Level::Warning, format!("cannot list the workers: {error}"), "fix that, and run this again");
    });
    let mut stuck = workers.into_iter().flatten().filter(|worker| worker.status() == v1::worker::Status::Stuck);
    for worker in stuck.by_ref().take(MAX_QUEUES_SHOWN) {
        let name = if worker.worker.is_empty() { &worker.session } else { &worker.worker };
        problems.add(
            Level::Failure,
            format!("worker {name} is stuck: handlers that have outlived their timeout or their lease hold every slot"),
            "restart it, and give the calls in its handlers a timeout",
        );
    }
    if let more @ 1.. = stuck.count() {
        problems.add(Level::Failure, format!("{more} more workers are stuck"), "see `wharf worker list`");
    }
}

#[cfg(test)]
mod tests {
    use wharf_base::proto::v1::{Alarm, Disk, QueueStats};
    use wharf_base::types::alarms;

    use super::*;

    fn at(seconds: i64) -> Option<prost_types::Timestamp> {
        Some(prost_types::Timestamp { seconds, nanos: 0 })
    }

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    fn healthy() -> Facts {
        let member = |node| Member {
            node,
            voter: true,
            reachable: true,
            lag: Some(3),
            machine_version: 5,
            ..Default::default()
        };
        let node = |node| NodeStatus {
            node,
            leader: 1,
            machine_version: 5,
            members: (1..=3).map(member).collect(),
            disk: Some(Disk { free_bytes: 50, total_bytes: 100, ..Default::default() }),
            time: at(1_000),
            last_backup_time: at(990),
            memory_budget_bytes: 100,
            ..Default::default()
        };
        let stats = QueueStats { ready: 9, workers: 1, oldest_ready_age: seconds(90), ..Default::default() };
        let queues = Ok(vec![Queue { name: "jobs".into(), stats: Some(stats), ..Default::default() }]);
        let second = Duration::from_secs(1);
        Facts {
            nodes: (1..=3).map(node).collect(),
            split: None,
            doubt: None,
            clock_error: second,
            queues,
            workers: Ok(vec![v1::Worker::default()]),
            max_backup_age: 60 * second,
        }
    }

    fn problems(change: impl FnOnce(&mut Facts)) -> Vec<(&'static str, Level)> {
        let mut facts = healthy();
        change(&mut facts);
        let findings = all(&facts);
        assert!(findings.iter().all(|finding| finding.remedy.is_some() == (finding.level != Level::Ok)));
        findings
            .into_iter()
            .map(|finding| (finding.check, finding.level))
            .filter(|(_, level)| *level != Level::Ok)
            .collect()
    }

    #[test]
    fn each_problem_is_found_by_its_check() {
        assert_eq!(problems(|_| ()), []);
        assert_eq!(problems(|facts| facts.nodes[1].time = at(1_001)), [], "within the error of the measurement");
        assert_eq!(problems(|facts| facts.nodes.truncate(2)), [("quorum", Level::Failure)]);
        assert_eq!(problems(|facts| facts.nodes[0].leader = 0), [("quorum", Level::Failure)]);
        assert_eq!(problems(|facts| facts.nodes[0].members[2].reachable = false), [("quorum", Level::Failure)]);
        let warns = |check, change: fn(&mut Facts)| assert_eq!(problems(change), [(check, Level::Warning)]);
        warns("quorum", |facts| facts.nodes[0].members[2].voter = false);
        warns("quorum", |facts| {
            let member = &mut facts.nodes[0].members[2];
            (member.client_addr, member.peer_addr) = ("127.0.0.1:7411".into(), "node3:7412".into());
        });
        warns("lag", |facts| facts.nodes[0].members[1].caught_up = Some(false));
        warns("fsync", |facts| facts.nodes[2].fsync_p99 = seconds(1));
        warns("disk", |facts| facts.nodes[1].disk.as_mut().unwrap().free_bytes = 20);
        warns("disk", |facts| facts.nodes[1].disk.as_mut().unwrap().file_system = "btrfs".into());
        assert_eq!(problems(|facts| facts.nodes[1].disk.as_mut().unwrap().file_system = "xfs".into()), []);
        assert_eq!(problems(|facts| facts.split = Some("two clusters".into())), [("quorum", Level::Failure)]);
        warns("memory", |facts| facts.nodes[0].packages_bytes = 80);
        warns("clocks", |facts| facts.nodes[1].time = at(1_002));
        warns("versions", |facts| facts.nodes[1].version = "9".into());
        warns("versions", |facts| facts.nodes[0].members[1].machine_version = 4);
        warns("versions", |facts| facts.nodes[0].machine_version = 4);
        warns("backup", |facts| facts.nodes[0].last_backup_time = None);
        warns("backup", |facts| facts.nodes[0].last_backup_time = at(900));
        warns("workers", |facts| facts.queues.as_mut().unwrap()[0].stats.as_mut().unwrap().workers = 0);
        warns("workers", |facts| facts.queues = Err("denied".into()));
        let stuck = |facts: &mut Facts| facts.workers.as_mut().unwrap()[0].set_status(v1::worker::Status::Stuck);
        assert_eq!(problems(stuck), [("workers", Level::Failure)]);
    }

    #[test]
    fn every_alarm_is_reported_with_a_remedy() {
        assert_eq!(ALARMS.map(|(name, ..)| name), alarms::NAMES);
        for name in alarms::NAMES.iter().chain(&["OF_A_LATER_RELEASE"]) {
            let alarm = Alarm { name: (*name).into(), ..Default::default() };
            assert_eq!(problems(|facts| facts.nodes[1].alarms.push(alarm)).len(), 1, "{name}");
        }
    }
}
