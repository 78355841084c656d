//! The memory limit that the operating system enforces on this process.

use std::path::Path;

use rustix::process::{Resource, getrlimit};

/// cgroup v1 reports "no limit" as a number near this.
const UNLIMITED: u64 = 1 << 62;

/// The smallest of the cgroup limits and the resource limits, in bytes.
pub(super) fn limit() -> Option<u64> {
    let membership = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup = cgroup_limit(Path::new("/sys/fs/cgroup"), &membership);
    [cgroup, getrlimit(Resource::Data).current, getrlimit(Resource::As).current].into_iter().flatten().min()
}

/// The smallest limit of the process's cgroup and its ancestors. In a container the own group is mounted as the root, which
/// is the last ancestor.
fn cgroup_limit(root: &Path, membership: &str) -> Option<u64> {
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
    let limits = files.flatten().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    limits.filter(|bytes| *bytes < UNLIMITED).min()
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let limit = |membership| cgroup_limit(root.path(), membership);
        assert_eq!(limit("0::/system.slice/wharf.service\n"), Some(2_000));
        assert_eq!(limit("5:cpu:/docker\n4:memory:/docker/not-mounted\n"), Some(500));
        assert_eq!(limit("4:memory:/\n0::/\n"), None);
    }
}
