//! Counts one client's reads and store requests, by mount.
//!
//! An open mount holds its [`MountCounters`], so counting a read takes only atomic additions.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arustio_types::MountId;
use arustio_types::client_usage::{BypassReason, ClientUsage, FillDropReason};
use arustio_ufs::layer::UfsMetrics;
use parking_lot::Mutex;

use super::miss_log::MissLog;

/// The ID under which the probes of a store are counted before it is mounted. No mount has it.
pub const NO_MOUNT: MountId = MountId::new(0);

/// The counters of all mounts that a client has opened.
#[derive(Debug, Default)]
pub struct UsageCounters {
    mounts: Mutex<BTreeMap<MountId, Arc<MountCounters>>>,
    /// Counts the progress of work whose mount is unknown.
    other_progress: AtomicU64,
    /// The files that were read whole from a store since the last report.
    pub misses: Arc<MissLog>,
}

/// The counters of one mount. See [`ClientUsage`] for their meaning.
#[derive(Debug, Default)]
pub struct MountCounters {
    local_bytes: AtomicU64,
    cache_bytes: AtomicU64,
    store_bytes: AtomicU64,
    hit_requests: AtomicU64,
    miss_requests: AtomicU64,
    bypasses: [AtomicU64; BypassReason::LABELS.len()],
    dropped_fills: [AtomicU64; FillDropReason::LABELS.len()],
    /// The requests to the mount's store.
    pub ufs: Arc<UfsMetrics>,
    /// Whether this client only probes the mount's store, so that its errors do not count.
    pub is_probed: AtomicBool,
    /// Whether the store does not respond, so that this client serves expired metadata.
    pub has_outage: AtomicBool,
}

impl UsageCounters {
    /// Returns the counters of `mount`.
    pub fn mount(&self, mount: MountId) -> Arc<MountCounters> {
        Arc::clone(self.mounts.lock().entry(mount).or_default())
    }

    /// Returns the usage of each mount since the client was created.
    pub fn by_mount(&self) -> BTreeMap<MountId, ClientUsage> {
        let mounts = self.mounts.lock();
        let mut snapshots = BTreeMap::new();
        for (id, mount) in mounts.iter() {
            let mut snapshot = mount.snapshot();
            if *id == NO_MOUNT || mount.is_probed.load(Ordering::Relaxed) {
                // A probe provokes errors to find out what a store supports and permits.
                snapshot.ufs.iter_mut().for_each(|usage| usage.errors = 0);
            }
            snapshots.insert(*id, snapshot);
        }
        snapshots
    }

    /// Returns the sum of the progress counters of all mounts except the `excluded` ones.
    pub fn progress(&self, excluded: &HashSet<MountId>) -> u64 {
        let mounts = self.mounts.lock();
        let other = self.other_progress.load(Ordering::Relaxed);
        let included = mounts.iter().filter(|(id, _)| !excluded.contains(*id));
        included
            .map(|(_, mount)| mount.ufs.progress())
            .fold(other, u64::wrapping_add)
    }

    /// Records that work has advanced in `mount`, or in an unknown mount.
    pub fn record_progress(&self, mount: Option<MountId>) {
        if let Some(mount) = mount {
            self.mount(mount).ufs.record_progress();
        } else {
            self.other_progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns whether this client serves expired metadata for any mount.
    pub fn has_outage(&self) -> bool {
        self.mounts
            .lock()
            .values()
            .any(|mount| mount.has_outage.load(Ordering::Relaxed))
    }

    /// Returns the usage of all mounts since the client was created.
    pub fn total(&self) -> ClientUsage {
        let mounts = self.by_mount().into_values();
        mounts.fold(ClientUsage::default(), |sum, usage| sum.plus(&usage))
    }
}

impl MountCounters {
    /// Counts `bytes` from a cache on this host, which replace `requests` store requests.
    pub fn record_local_read(&self, bytes: u64, requests: u64) {
        self.local_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.hit_requests.fetch_add(requests, Ordering::Relaxed);
    }

    /// Counts one read of `bytes` from a block node, which replaces one store request.
    pub fn record_node_read(&self, bytes: u64) {
        if bytes > 0 {
            self.cache_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.hit_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts `bytes` that a reader got from the store, and the `requests` whose responses start
    /// with them.
    pub fn record_store_read(&self, bytes: u64, requests: u64) {
        self.miss_requests.fetch_add(requests, Ordering::Relaxed);
        self.store_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a read that goes to the store without a fill lease.
    pub fn record_bypass(&self, reason: BypassReason) {
        self.bypasses[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a write to the cache that was dropped.
    pub fn record_dropped_fill(&self, reason: FillDropReason) {
        self.dropped_fills[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of bytes of file data that were read from the store or sent to it.
    pub fn transferred_bytes(&self) -> u64 {
        let usage = self.snapshot();
        usage.store_bytes.wrapping_add(usage.ufs_total().bytes_out)
    }

    fn snapshot(&self) -> ClientUsage {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        ClientUsage {
            bypasses: self.bypasses.each_ref().map(load),
            dropped_fills: self.dropped_fills.each_ref().map(load),
            local_bytes: self.local_bytes.load(Ordering::Relaxed),
            cache_bytes: self.cache_bytes.load(Ordering::Relaxed),
            store_bytes: self.store_bytes.load(Ordering::Relaxed),
            hit_requests: self.hit_requests.load(Ordering::Relaxed),
            miss_requests: self.miss_requests.load(Ordering::Relaxed),
            ..self.ufs.snapshot()
        }
    }
}
