//! Decides whether this process may allocate the memory of a node's blocks.
//!
//! The kernel charges a memfd's pages to the cgroup of the process that wrote them, and cached
//! blocks outlive their writer. A client with a memory limit would use it up with the node's cache.
//! That makes no difference if both are in one cgroup, as a node and its loader or S3 endpoint are.

use std::fs;

/// Returns whether a process with the cgroup `memory_limit` may pass memfds to the node whose
/// process ID is `node_pid`.
pub(super) fn may_pass_memfds(memory_limit: Option<u64>, node_pid: Option<i32>) -> bool {
    memory_limit.is_none() || node_pid.is_some_and(shares_cgroups)
}

fn shares_cgroups(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/cgroup"))
        .is_ok_and(|other| fs::read("/proc/self/cgroup").is_ok_and(|own| own == other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limited_process_passes_memfds_only_within_its_cgroup() {
        let limit = Some(512 << 20);
        assert!(may_pass_memfds(limit, std::process::id().try_into().ok()));
        // The kernel reports 0 for a process in another container.
        for pid in [Some(0), None] {
            assert!(!may_pass_memfds(limit, pid));
            assert!(may_pass_memfds(None, pid));
        }
    }
}
