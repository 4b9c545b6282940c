//! Detects the resources available to the cache: memory, file descriptors, free disk space, and the
//! disk capacity of the previous run.
//!
//! Available memory is the machine's total, capped by the limits of the process's cgroups (v1 and
//! v2), because the total is misleading inside a container.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use arustio_types::{ByteSize, cgroup};
use rustix::process::{Resource, getrlimit};

use crate::error::BlockError;

/// Name of the file in the cache directory that records the most recently used capacity.
const CAPACITY_FILE: &str = "capacity";

/// The machine's resources, from which the default capacities are derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineResources {
    /// Memory available to this process.
    pub memory: ByteSize,
    /// Free space on the file system of the cache directory.
    pub disk_free: ByteSize,
    /// Capacity of the disk tier in the previous run, if one was recorded.
    pub previous_disk_capacity: Option<ByteSize>,
    /// Maximum number of file descriptors that this process may open.
    pub descriptors: u64,
}

impl MachineResources {
    /// Queries the kernel for the available resources. `dir` is the cache directory, which need not
    /// exist yet. Blocks briefly.
    ///
    /// # Errors
    /// Returns [`BlockError::Probe`] if the memory size or the free space cannot be determined.
    pub fn probe(dir: &Path) -> Result<MachineResources, BlockError> {
        let failed = |what| move |source| BlockError::Probe { what, source };
        Ok(MachineResources {
            memory: available_memory().map_err(failed("the available memory"))?,
            disk_free: free_space(dir).map_err(failed("the free disk space for the cache"))?,
            previous_disk_capacity: load_capacity(dir),
            // `None` means unlimited.
            descriptors: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        })
    }
}

/// Returns the memory available to this process: the machine's total or the lowest limit of its
/// cgroups, whichever is smaller.
fn available_memory() -> io::Result<ByteSize> {
    let total = mem_total(&fs::read_to_string("/proc/meminfo")?)?;
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup::memory_limits(&cgroups, Path::new(cgroup::ROOT))
        .iter()
        .filter_map(|file| fs::read_to_string(file).ok())
        .filter_map(|text| text.trim().parse::<u64>().ok())
        .min();
    Ok(ByteSize(total.min(limit.unwrap_or(u64::MAX))))
}

/// Returns the space available to unprivileged users on the file system of `dir`, or of its nearest
/// existing ancestor.
pub fn free_space(dir: &Path) -> io::Result<ByteSize> {
    let existing_ancestor = dir
        .ancestors()
        .find(|dir| dir.exists())
        .unwrap_or(Path::new("."));
    let stat = rustix::fs::statvfs(existing_ancestor)?;
    Ok(ByteSize(stat.f_bavail.saturating_mul(stat.f_frsize)))
}

/// Records the disk cache's capacity in `dir`, so that the next start can derive its default
/// capacity from it. This is best effort: losing the record only results in a smaller default.
pub(crate) fn save_capacity(dir: &Path, bytes: u64) {
    if let Err(error) = fs::write(dir.join(CAPACITY_FILE), bytes.to_string()) {
        tracing::debug!(%error, "failed to record the cache capacity");
    }
}

fn load_capacity(dir: &Path) -> Option<ByteSize> {
    let mut file = File::open(dir.join(CAPACITY_FILE)).ok()?;
    read_number(&mut file).map(ByteSize)
}

/// Parses a decimal number from the first 32 bytes of `file`. Returns `None` if that fails.
pub(crate) fn read_number(file: &mut File) -> Option<u64> {
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

fn mem_total(meminfo: &str) -> io::Result<u64> {
    cgroup::host_memory(meminfo)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no MemTotal in /proc/meminfo"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_reports_memory_and_accepts_a_missing_directory() {
        let machine = MachineResources::probe(Path::new("/no/such/directory/yet")).unwrap();
        assert!(machine.memory.get() > 0);
        assert_eq!(machine.previous_disk_capacity, None);
        assert_eq!(mem_total("MemTotal:  2 kB\n").unwrap(), 2048);
        assert!(mem_total("").is_err());
    }

    #[test]
    fn saved_capacity_is_loaded_again() {
        let dir = tempfile::tempdir().unwrap();
        save_capacity(dir.path(), 77);
        assert_eq!(load_capacity(dir.path()), Some(ByteSize(77)));
    }
}
