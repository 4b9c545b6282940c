//! Sizes the memory for data in flight, from which all transfer windows are derived.
//!
//! A FUSE mount, a loader or an S3 endpoint serves a whole host and should fill its link, so its
//! budget grows with the host's memory. That of any other process is fixed, because a host may run
//! one for each core. Memory is allocated only while it is in use.

use std::fs;
use std::path::Path;

use arustio_types::{ByteSize, cgroup};

use crate::config::{ClientConfig, MIN_BUFFER_MEMORY};

/// Lets one stream reach about 5 Gbit/s from a store with 30 ms of latency and 90 MB/s per
/// connection.
const DEFAULT_BYTES: u64 = 512 << 20;
/// Lets all streams together reach about 200 Gbit/s from such a store.
const MAX_HOST_BYTES: u64 = 8 << 30;
/// A process that serves a host takes this fraction of its memory.
const HOST_DIVISOR: u64 = 8;
/// The budget is at most this fraction of a memory limit. The process also needs memory for the part
/// that each writer is filling, for the reads that callers wait for, and for its allocator.
const LIMIT_DIVISOR: u64 = 4;
/// cgroup v1 reports "no memory limit" as a number above this value.
const CGROUP_V1_UNLIMITED: u64 = 1 << 60;

/// The effective value of the setting `buffer_memory`, and its parts.
///
/// The parts are separate, so that a stalled upload cannot stop reads. The remainder is for the
/// buffers that consumers have received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget(u64);

impl MemoryBudget {
    /// Returns the budget of a client in this process.
    pub fn for_client(config: &ClientConfig) -> Self {
        Self::new(config, None, cgroup_limit())
    }

    /// Returns the budget of this process if it serves the whole host.
    pub fn for_host(config: &ClientConfig) -> Self {
        let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        Self::new(config, cgroup::host_memory(&meminfo), cgroup_limit())
    }

    fn new(config: &ClientConfig, host_bytes: Option<u64>, limit_bytes: Option<u64>) -> Self {
        let share = host_bytes.unwrap_or(0).min(limit_bytes.unwrap_or(u64::MAX)) / HOST_DIVISOR;
        let default = share.clamp(DEFAULT_BYTES, MAX_HOST_BYTES);
        Self(config.buffer_memory.map_or(default, ByteSize::get)).within(limit_bytes)
    }

    /// Shrinks the budget to its share of the memory limit of its process, if there is one.
    #[must_use]
    pub fn within(self, limit_bytes: Option<u64>) -> Self {
        let max_bytes = limit_bytes.unwrap_or(u64::MAX) / LIMIT_DIVISOR;
        Self(self.0.min(max_bytes).max(MIN_BUFFER_MEMORY.get()))
    }

    /// Returns the whole budget.
    pub fn total(self) -> ByteSize {
        ByteSize(self.0)
    }

    /// Returns the part for data that is fetched before it is read.
    pub fn read_bytes(self) -> u64 {
        self.0 / 4
    }

    /// Returns the part for the uploads to one store.
    pub fn upload_bytes(self) -> u64 {
        self.0 / 2
    }

    /// Returns the part for cached directories, whose entries take about 250 bytes each.
    pub fn directory_bytes(self) -> usize {
        usize::try_from(self.0 / 8).unwrap_or(usize::MAX)
    }

    /// Returns the part for data in flight to block nodes, which respond much sooner than a store.
    pub fn fill_bytes(self) -> u64 {
        self.0 / 16
    }
}

/// Returns the lowest memory limit of this process's cgroups in bytes, or `None` if there is none.
pub fn cgroup_limit() -> Option<u64> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
    lowest_limit(&cgroups, Path::new(cgroup::ROOT))
}

/// Returns the lowest limit of `cgroups` (the contents of `/proc/self/cgroup`) and their ancestors.
fn lowest_limit(cgroups: &str, root: &Path) -> Option<u64> {
    cgroup::memory_limits(cgroups, root)
        .into_iter()
        .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok())
        .filter(|limit| *limit < CGROUP_V1_UNLIMITED)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::shared_buffers::SharedBuffers;

    #[test]
    fn only_a_process_that_serves_a_host_lets_two_streams_have_192_mib_in_flight() {
        let config = ClientConfig::new();
        for (host, fits) in [(None, false), (Some(16 << 30), true)] {
            let budget = MemoryBudget::new(&config, host, None);
            let memory = SharedBuffers::new(budget, &config.read).read_ahead;
            let windows = [(); 2].map(|()| memory.try_reserve(96 << 20, 0));
            assert_eq!(windows.iter().all(Option::is_some), fits);
            assert_eq!(memory.max_window_bytes() >= 96 << 20, fits);
        }
    }

    #[test]
    fn the_budget_grows_with_the_host_and_stays_within_the_memory_limit() {
        const MIB: u64 = 1 << 20;
        const GIB: u64 = 1 << 30;
        for (setting, host, limit, expected) in [
            (None, None, None, 512 * MIB),
            (None, None, Some(64 * GIB), 512 * MIB),
            (None, Some(2 * GIB), None, 512 * MIB),
            (None, Some(16 * GIB), None, 2 * GIB),
            (None, Some(1024 * GIB), None, 8 * GIB),
            (None, Some(1024 * GIB), Some(8 * GIB), GIB),
            (None, Some(1024 * GIB), Some(512 * MIB), 128 * MIB),
            (Some(64 * MIB), Some(16 * GIB), None, 64 * MIB),
            (Some(16 * GIB), None, Some(4 * GIB), GIB),
        ] {
            let config = ClientConfig::new().buffer_memory(setting.map(ByteSize));
            let budget = MemoryBudget::new(&config, host, limit);
            assert_eq!(budget.total().get(), expected, "{host:?}, {limit:?}");
            assert!(budget.read_bytes() + budget.upload_bytes() + budget.fill_bytes() < expected);
        }
    }

    #[test]
    fn memory_limit_of_a_cgroup_or_its_ancestor_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let put = |group: &str, name: &str, limit: &str| {
            fs::create_dir_all(root.join(group)).unwrap();
            fs::write(root.join(group).join(name), limit).unwrap();
        };
        put("free/inner", "memory.max", "max\n");
        put("tight", "memory.max", "1073741824\n");
        put("tight/inner", "memory.max", "max\n");
        put(
            "memory/old",
            "memory.limit_in_bytes",
            "9223372036854771712\n",
        );
        put("memory/small", "memory.limit_in_bytes", "4096\n");
        for (groups, limit) in [
            ("", None),
            ("nonsense", None),
            ("0::/", None),
            ("0::/free/inner\n", None),
            ("0::/gone\n", None),
            ("0::/tight\n", Some(1 << 30)),
            ("0::/tight/inner\n", Some(1 << 30)),
            ("5:cpu:/tight\n4:memory:/old\n", None),
            ("4:blkio,memory:/small\n0::/\n", Some(4096)),
        ] {
            assert_eq!(lowest_limit(groups, root), limit, "{groups}");
        }
    }
}
