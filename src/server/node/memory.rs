//! The memory that this process can use: the limits that the operating system enforces, and the host's physical memory.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::raft::Handle;

/// cgroup v1 reports "no limit" as a number near this.
const UNLIMITED: u64 = 1 << 62;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reports each change of the limit, such as an in-place resize of a container. `reported` is the initial limit, or 0.
pub(super) async fn watch(raft: &Handle, mut reported: u64) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(Ok(limit)) = tokio::task::spawn_blocking(limit).await else { continue };
        if limit.unwrap_or(0) != reported {
            reported = limit.unwrap_or(0);
            tracing::info!(bytes = reported, "this node's memory limit has changed");
            raft.set_memory_limit(reported);
        }
    }
}

/// The smallest of the cgroup limits, the resource limits and the host's memory, in bytes.
pub(super) fn limit() -> io::Result<Option<u64>> {
    let cgroup = cgroup_limit(Path::new("/sys/fs/cgroup"), &read(Path::new("/proc/self/cgroup"))?)?;
    let host = physical_memory(&read(Path::new("/proc/meminfo"))?);
    Ok([cgroup, host, getrlimit(Resource::Data).current, getrlimit(Resource::As).current].into_iter().flatten().min())
}

fn physical_memory(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(total.strip_suffix("kB")?.trim().parse::<u64>().ok()? << 10)
}

/// A missing or forbidden file is empty. A shortage of resources is an error, because it does not lift the limit.
fn read(file: &Path) -> io::Result<String> {
    std::fs::read_to_string(file).or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) => Err(error),
        _ => Ok(String::new()),
    })
}

/// The smallest limit of the process's cgroup and its ancestors. In a container the own group is mounted as the root, which
/// is the last ancestor.
fn cgroup_limit(root: &Path, membership: &str) -> io::Result<Option<u64>> {
    let files = membership.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (mount, names): (_, &[&str]) = match controllers {
            "" => (root.to_owned(), &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (root.join("memory"), &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors().map(move |group| mount.join(group));
        Some(groups.flat_map(move |group| names.iter().map(move |name| group.join(name))))
    });
    let texts = files.flatten().map(|file| read(&file)).collect::<io::Result<Vec<_>>>()?;
    Ok(texts.iter().filter_map(|text| text.trim().parse().ok()).filter(|bytes| *bytes < UNLIMITED).min())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_memory_is_in_bytes() {
        assert_eq!(physical_memory("MemTotal:        2048 kB\nMemFree:   1 kB\n"), Some(2 << 20));
        assert_eq!(physical_memory(""), None);
    }

    #[test]
    fn the_smallest_limit_of_a_group_and_its_ancestors_counts() {
        let root = tempfile::tempdir().expect("a directory");
        for (file, value) in [
            ("system.slice/memory.max", "2000\n"),
            ("system.slice/wharf.service/memory.max", "max\n"),
            ("system.slice/wharf.service/memory.high", "3000\n"),
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/docker/memory.limit_in_bytes", "500\n"),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("made");
            std::fs::write(path, value).expect("written");
        }
        let limit = |membership| cgroup_limit(root.path(), membership).expect("readable");
        assert_eq!(limit("0::/system.slice/wharf.service\n"), Some(2_000));
        assert_eq!(limit("5:cpu:/docker\n4:memory:/docker/not-mounted\n"), Some(500));
        assert_eq!(limit("4:memory:/\n0::/\n"), None);
    }
}
