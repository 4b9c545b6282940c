//! Block cache settings and their defaults.
//!
//! [`BlockConfig::validate`] turns the settings and a [`MachineResources`] into a
//! [`CheckedBlockConfig`], which is required to build the tiers. This module reads neither the
//! environment nor a configuration file; [`MachineResources::probe`] queries the kernel.

use std::path::PathBuf;
use std::time::Duration;

use arustio_types::ByteSize;
use arustio_types::pinned::PinnedContents;
use serde::{Deserialize, Serialize};

use crate::error::BlockError;

mod machine;

pub use machine::{MachineResources, free_space};
pub(crate) use machine::{read_number, save_capacity};

/// Upper bound on the default capacity of the memory tier.
pub const DEFAULT_MEMORY: ByteSize = ByteSize::gib(1);
/// Upper bound on the default capacity of the disk tier.
pub const DEFAULT_DISK: ByteSize = ByteSize::gib(10);
/// Default amount of file system space that the cache leaves free for other applications.
pub const DEFAULT_MIN_FREE: ByteSize = ByteSize::gib(1);
/// Default time for which disk writes are suspended after a failure.
pub const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(30);
/// Default limit on the bytes in flight from the memory tier to the disk tier.
pub const DEFAULT_WRITE_BEHIND: ByteSize = ByteSize::mib(64);
/// Default scrub rate in bytes per second. At this rate, verifying 10 GiB takes 20 minutes a day
/// and puts little load even on a slow disk.
pub const DEFAULT_SCRUB_BANDWIDTH: ByteSize = ByteSize::mib(8);

/// Default time after which a fill lease expires if its holder makes no progress. A fill lease is
/// one reader's right to fetch a missing range from the store. The default is longer than a store's
/// time to first byte, and shorter than the time that other readers wait for the data.
pub const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(3);
/// Default limit on concurrent fill leases (a reader's right to fetch a missing range from the
/// store). Each uses about 250 bytes of memory.
pub const DEFAULT_MAX_LEASES: usize = 32_768;
/// Default limit on the readers that wait while another client fetches their data into the cache.
/// Every process of a large job can wait for several ranges on one node.
pub const DEFAULT_MAX_WAITERS: usize = 65_536;

/// Settings of a block node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BlockConfig {
    /// Settings of the memory tier.
    pub memory: MemoryConfig,
    /// Settings of the disk tier.
    pub disk: DiskConfig,
    /// Settings of fill leases, which let one client fetch missing data while others wait.
    pub fill: FillConfig,
}

/// Settings of the memory tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MemoryConfig {
    /// Memory for cached blocks, their headers and the index, in bytes. `0` disables caching in
    /// memory. Default: the smaller of 1 GiB and 10% of the memory available to the process.
    pub capacity: Option<ByteSize>,
    /// Whether to store each complete block in a sealed memfd, so that its descriptor can be passed
    /// to clients on this host. At most half of the process's file descriptor limit is used for
    /// this, and an eighth of that for blocks under 1 MiB. Further blocks, blocks under 32 KiB and
    /// partial blocks are stored on the heap.
    #[serde(skip)]
    pub memfd: bool,
}

impl Default for MemoryConfig {
    fn default() -> Self {
        Self {
            capacity: None,
            memfd: true,
        }
    }
}

/// Settings of the disk tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskConfig {
    /// Disk space for cached blocks, in bytes. `0` disables the disk tier. Default: the smaller of
    /// 10 GiB and 10% of the free space, but no less than the previous run's capacity (up to 10
    /// GiB), so that the space used by the cache does not shrink it at each restart.
    pub capacity: Option<ByteSize>,
    /// Cache directories, each with its own capacity, to use instead of the one in the data
    /// directory. They must already exist. A directory that is missing or fails is skipped and
    /// retried every 30 seconds, while the others keep serving.
    pub directories: Vec<DirectoryConfig>,
    /// Free space to keep on the file system. Below it, the cache evicts blocks, and suspends
    /// writes if that does not free enough.
    pub min_free: ByteSize,
    /// How long disk writes are suspended after the disk fails or fills up.
    #[serde(skip)]
    pub retry_after: Duration,
    /// Maximum bytes in flight from memory to disk. Beyond this limit, writes to a full memory tier
    /// wait, unless the disk is slow or full.
    #[serde(skip)]
    pub write_behind: ByteSize,
    /// Rate, in bytes per second, at which cached blocks are verified in the background to detect
    /// disk corruption before a reader hits it. Every block is verified once a day, or as often as
    /// this rate allows. With `0`, blocks are verified only when they are read.
    pub scrub_bandwidth: ByteSize,
}

/// A cache directory of the disk tier.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DirectoryConfig {
    /// Absolute path of the directory. Use a subdirectory of a mount point, because the mount point
    /// itself exists even when its disk is not mounted.
    pub path: PathBuf,
    /// Disk space for cached blocks in this directory, in bytes.
    pub capacity: ByteSize,
}

impl Default for DiskConfig {
    fn default() -> Self {
        Self {
            capacity: None,
            directories: Vec::new(),
            min_free: DEFAULT_MIN_FREE,
            retry_after: DEFAULT_RETRY_AFTER,
            write_behind: DEFAULT_WRITE_BEHIND,
            scrub_bandwidth: DEFAULT_SCRUB_BANDWIDTH,
        }
    }
}

/// Settings of fill leases. When several clients miss the same bytes, one gets a lease to fetch
/// them from the store and the others wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FillConfig {
    /// How long a fill lease (a reader's right to fetch a missing range from the store) lasts
    /// without progress. After that, the next reader that needs part of its range takes it over.
    #[serde(with = "arustio_types::unit::duration")]
    pub lease: Duration,
    /// Maximum number of concurrent fill leases, each of which lets one reader fetch a missing
    /// range for all others. Further readers read from the store without a lease.
    #[serde(skip)]
    pub leases: usize,
    /// Maximum number of readers that wait while another client fetches their data into the cache.
    /// Further readers read directly from the store.
    #[serde(skip)]
    pub waiters: usize,
}

impl Default for FillConfig {
    fn default() -> Self {
        Self {
            lease: DEFAULT_LEASE_DURATION,
            leases: DEFAULT_MAX_LEASES,
            waiters: DEFAULT_MAX_WAITERS,
        }
    }
}

/// Upper bound on the `fill.lease` setting. If a client dies while it fetches a range into the
/// cache, that setting determines how long it takes to detect this.
const MAX_LEASE_DURATION: Duration = Duration::from_secs(60);

/// Validated block cache settings, with all defaults resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedBlockConfig {
    /// Settings of the memory tier.
    pub memory: CheckedMemory,
    /// Settings of the disk tier, or `None` if it is disabled.
    pub disk: Option<CheckedDisk>,
    /// Settings of fill leases, which let one client fetch missing data while others wait.
    pub fill: FillConfig,
}

/// Validated settings of the memory tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedMemory {
    pub(crate) capacity: u64,
    /// Maximum number of memfds that the tier may hold.
    pub(crate) max_memfds: usize,
}

/// Validated settings of the disk tier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedDisk {
    pub(crate) capacity: u64,
    pub(crate) settings: DiskConfig,
    pub(crate) pinned: PinnedContents,
}

impl CheckedMemory {
    /// Returns the capacity of the memory tier.
    pub fn capacity(&self) -> ByteSize {
        ByteSize(self.capacity)
    }
}

impl CheckedDisk {
    /// Sets the contents that are protected from the start, before the startup scan can evict them.
    #[must_use]
    pub fn with_pinned(self, pinned: PinnedContents) -> Self {
        Self { pinned, ..self }
    }

    /// Returns the capacity of the disk tier, summed over all its directories.
    pub fn capacity(&self) -> ByteSize {
        ByteSize(self.capacity)
    }
}

impl BlockConfig {
    /// Validates the settings and computes defaults for unset capacities from `machine`.
    ///
    /// # Errors
    /// Returns [`BlockError::Setting`] if a setting is out of range or conflicts with another.
    pub fn validate(self, machine: &MachineResources) -> Result<CheckedBlockConfig, BlockError> {
        let memory = self
            .memory
            .capacity
            .unwrap_or_else(|| default_memory_capacity(machine.memory));
        let max_memfds = usize::try_from(machine.descriptors / 2).unwrap_or(MAX_MEMFDS);
        let max_memfds = max_memfds.min(MAX_MEMFDS);
        let disk = disk_capacity(&self.disk, machine)?;
        if self.fill.lease.is_zero() || self.fill.lease > MAX_LEASE_DURATION {
            let lease = format!("{:?}", self.fill.lease);
            let reason = "it must be greater than 0 and at most 60s";
            return Err(invalid_setting("fill.lease", lease, reason));
        }
        let disk = (disk.get() > 0).then(|| CheckedDisk {
            capacity: disk.get(),
            settings: self.disk,
            pinned: PinnedContents::default(),
        });
        Ok(CheckedBlockConfig {
            memory: CheckedMemory {
                capacity: memory.get(),
                max_memfds: if self.memory.memfd { max_memfds } else { 0 },
            },
            disk,
            fill: self.fill,
        })
    }
}

/// Returns the disk tier's capacity: the total of the configured directories, or else the capacity
/// of the default directory.
fn disk_capacity(disk: &DiskConfig, machine: &MachineResources) -> Result<ByteSize, BlockError> {
    if disk.directories.is_empty() {
        let default_capacity =
            || default_disk_capacity(machine.disk_free, machine.previous_disk_capacity);
        return Ok(disk.capacity.unwrap_or_else(default_capacity));
    }
    if let Some(capacity) = disk.capacity {
        return Err(invalid_setting(
            "disk.capacity",
            capacity,
            "remove it when disk.directories is set, because each directory has its own capacity",
        ));
    }
    let mut total = 0_u64;
    for (position, directory) in disk.directories.iter().enumerate() {
        let path = directory.path.display();
        let earlier = disk.directories.iter().take(position);
        let reason = if !directory.path.is_absolute() {
            "it must be an absolute path"
        } else if earlier.clone().any(|other| other.path == directory.path) {
            "it is listed twice"
        } else if directory.capacity.get() == 0 {
            "its capacity must be more than 0"
        } else {
            total = total.saturating_add(directory.capacity.get());
            continue;
        };
        return Err(invalid_setting("disk.directories", path, reason));
    }
    Ok(ByteSize(total))
}

/// Upper bound on the number of memfds. Each one is mapped, and Linux allows 65530 mappings per
/// process by default (`vm.max_map_count`).
const MAX_MEMFDS: usize = 32_000;

fn invalid_setting(name: &'static str, value: impl ToString, reason: &'static str) -> BlockError {
    BlockError::Setting {
        name,
        value: value.to_string(),
        reason,
    }
}

/// Returns the default capacity of the memory tier: the smaller of 1 GiB and 10% of the memory
/// `available` to the process.
pub fn default_memory_capacity(available: ByteSize) -> ByteSize {
    ByteSize(available.get() / 10).min(DEFAULT_MEMORY)
}

/// Returns the default capacity of the disk tier: 10% of the `free` space or the previous run's
/// capacity, whichever is larger, up to 10 GiB. The previous capacity is considered because the
/// cache itself consumes free space.
pub fn default_disk_capacity(free: ByteSize, previous_capacity: Option<ByteSize>) -> ByteSize {
    ByteSize(free.get() / 10)
        .max(previous_capacity.unwrap_or_default())
        .min(DEFAULT_DISK)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> MachineResources {
        MachineResources {
            memory: ByteSize::gib(4),
            disk_free: ByteSize::gib(1000),
            previous_disk_capacity: None,
            descriptors: 1024,
        }
    }

    #[test]
    fn default_capacities_scale_with_the_machine_up_to_a_limit() {
        let checked = BlockConfig::default().validate(&machine()).unwrap();
        assert_eq!(checked.memory.capacity, (4 << 30) / 10);
        assert_eq!(checked.disk.unwrap().capacity(), DEFAULT_DISK);
        assert_eq!(default_memory_capacity(ByteSize::gib(64)), DEFAULT_MEMORY);
        let small = default_disk_capacity(ByteSize::gib(10), None);
        assert_eq!(small, ByteSize::gib(1));
        let full = default_disk_capacity(ByteSize::mib(1), Some(small));
        assert_eq!(full, small);
    }

    #[test]
    fn zero_capacity_disables_a_tier_and_invalid_settings_are_rejected() {
        let off: BlockConfig = serde_json::from_str(r#"{"disk": {"capacity": "0B"}}"#).unwrap();
        assert_eq!(off.validate(&machine()).unwrap().disk, None);
        let invalid: BlockConfig = serde_json::from_str(r#"{"fill": {"lease": "0s"}}"#).unwrap();
        let error = invalid.validate(&machine()).unwrap_err().to_string();
        assert!(error.contains("fill.lease = 0"), "{error}");
        assert!(serde_json::from_str::<BlockConfig>(r#"{"memroy": {}}"#).is_err());
    }

    #[test]
    fn directories_have_their_own_capacities() {
        let parse = |text: &str| -> BlockConfig { serde_json::from_str(text).unwrap() };
        let two = r#"{"disk": {"directories": [
            {"path": "/a/cache", "capacity": "1GiB"}, {"path": "/b/cache", "capacity": "2GiB"}]}}"#;
        let checked = parse(two).validate(&machine()).unwrap();
        assert_eq!(checked.disk.unwrap().capacity(), ByteSize::gib(3));
        for (text, reason) in [
            (r#"[{"path": "a", "capacity": "1GiB"}]"#, "absolute"),
            (r#"[{"path": "/a", "capacity": "0B"}]"#, "more than 0"),
            (
                r#"[{"path": "/a", "capacity": "1B"}, {"path": "/a", "capacity": "1B"}]"#,
                "twice",
            ),
            (
                r#"[{"path": "/a", "capacity": "1B"}], "capacity": "1B""#,
                "own capacity",
            ),
        ] {
            let text = format!(r#"{{"disk": {{"directories": {text}}}}}"#);
            let error = parse(&text).validate(&machine()).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn settings_round_trip() {
        let text = serde_json::to_string(&BlockConfig::default()).unwrap();
        let parsed: BlockConfig = serde_json::from_str(&text).unwrap();
        assert_eq!(parsed, BlockConfig::default());
    }
}
