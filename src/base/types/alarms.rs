//! The alarms that a node can raise. `docs/reference/alarms.md` describes each one.

/// The name of every alarm.
pub const NAMES: &[&str] = &[
    "BOOTSTRAP_UNSAFE",
    "CEILING_NEAR",
    "CEILING_REACHED",
    "CERTIFICATE_EXPIRING",
    "CLOCK_JUMP",
    "CLOCK_SKEW",
    "DISK_FULL",
    "DISK_SLOW",
    "DISK_STALLED",
    "LEADER_STEPPED_DOWN",
    "LOG_REVERTED",
    "MEMORY_LIMIT",
    "NODE_COPIED",
    "NODE_STALE",
    "NODE_WIPED",
    "NO_QUORUM",
    "ORPHANED_OBJECTS",
    "PAYLOAD_DAMAGED",
    "PROVIDER_UNAVAILABLE",
    "REPLICATION_STALLED",
    "STANDBY_BEHIND",
    "STATE_DIVERGED",
    "STORAGE_DAMAGED",
    "SUBSCRIBER_MISSED",
    "WORK_PARKED",
];

/// What an operator should do about an alarm. Commands are in backticks.
pub fn remedy(name: &str) -> &'static str {
    match name {
        "BOOTSTRAP_UNSAFE" => "set `cluster.join = true` (or pass `--join`) on that node, and restart it",
        "CERTIFICATE_EXPIRING" => "renew it with `wharf tls issue`, and replace the node's files",
        "CLOCK_JUMP" | "CLOCK_SKEW" => "check time synchronisation (NTP) on the nodes",
        "DISK_FULL" => {
            "free space, such as before-recovery-* directories, or enlarge the file system; do not delete log, snapshot or payload files"
        }
        "DISK_SLOW" => "check whether the volume is throttled or shared; every write waits for a majority's disks",
        "DISK_STALLED" => "check the node's kernel log and volume; do not stop another node",
        "LEADER_STEPPED_DOWN" => {
            "check the MTU and bandwidth of the node's links, for example with `ping -M do -s 1472`"
        }
        "LOG_REVERTED" => "run `wharf check`, and make sure that the disk honours fsync",
        "MEMORY_LIMIT" => "add workers, purge dead packages, or give the node more memory",
        "NODE_COPIED" => "stop the copy; to use its host for a new node, empty its data directory first",
        "NODE_STALE" => {
            "keep the other nodes running until it has caught up; if they cannot form a quorum, see `wharf cluster recover --help`"
        }
        "NODE_WIPED" => {
            "restart it on its old data directory, or run `wharf cluster replace`; without a quorum, see `wharf cluster recover --help`"
        }
        "NO_QUORUM" => {
            "start the missing nodes; if a majority is lost for good or stale, see `wharf cluster recover --help`"
        }
        "ORPHANED_OBJECTS" => {
            "list them with `wharf token objects --orphaned`; delete them, or keep them with `wharf token adopt`"
        }
        "PAYLOAD_DAMAGED" => "check the node's disk; purge dead packages whose payload no member has",
        "PROVIDER_UNAVAILABLE" => "see the cause with `wharf auth provider list`; known keys keep working",
        "REPLICATION_STALLED" => "fix the cause that the alarm names; do not stop another node meanwhile",
        "STANDBY_BEHIND" => "check that the standby is running, and that its link and disk keep up with the writes",
        "STATE_DIVERGED" => "run `wharf check`, and replace the node whose hash differs",
        "STORAGE_DAMAGED" => "check the node's disk, and do not stop the node until it has repaired itself",
        "SUBSCRIBER_MISSED" => {
            "find the route with `wharf route list`; drain its queue, or check its limits, seal and schema"
        }
        "WORK_PARKED" => {
            "drain or purge the queue that holds the space, or raise the ceiling; see `wharf quota list` and `wharf explain`. \
             A backlog can run twice meanwhile, unless its queue has --park-backlog"
        }
        "CEILING_NEAR" | "CEILING_REACHED" => {
            "drain or purge the queue that holds the space, or raise the ceiling; see `wharf quota list` and `wharf explain`"
        }
        _ => "see docs/reference/alarms.md of the node's release",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_alarm_has_a_remedy() {
        assert_eq!(NAMES.iter().find(|name| remedy(name) == remedy("")), None);
    }
}
