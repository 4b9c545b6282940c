//! Locates the cgroup files that limit a process's memory on Linux.
//!
//! In a container, the machine's total memory does not reflect what a process may use. This module
//! supports both cgroup v1 and v2. The caller reads the files.

use std::path::{Path, PathBuf};

/// The mount point of the cgroup file system.
pub const ROOT: &str = "/sys/fs/cgroup";

/// Returns the paths of the files that may contain a memory limit, for each cgroup of a process and
/// all its ancestors.
///
/// `groups` is the content of `/proc/self/cgroup`, and `root` is normally [`ROOT`]. Some of the
/// files may not exist: in a container, the cgroup's path may be hidden, and the root of the
/// hierarchy is then the container's own cgroup.
pub fn memory_limits(groups: &str, root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else {
            continue;
        };
        let (top, file) = if controllers.is_empty() {
            (root.to_owned(), "memory.max")
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join("memory"), "memory.limit_in_bytes")
        } else {
            continue;
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        files.extend(groups.map(|group| top.join(group).join(file)));
    }
    files
}

/// Returns the machine's total memory in bytes, which is the limit of the root cgroup. `meminfo` is
/// the content of `/proc/meminfo`.
pub fn host_memory(meminfo: &str) -> Option<u64> {
    let total = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib.saturating_mul(1024))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_cover_all_ancestors_in_cgroup_v1_and_v2() {
        let limit_files = |groups| memory_limits(groups, Path::new(ROOT));
        let v2: Vec<_> = limit_files("0::/a/b\n");
        assert_eq!(
            v2,
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/memory.max"
            ]
            .map(PathBuf::from)
        );
        let v1 = limit_files("5:cpu,cpuacct:/x\n4:memory:/\n");
        assert_eq!(
            v1,
            [PathBuf::from("/sys/fs/cgroup/memory/memory.limit_in_bytes")]
        );
    }
}
