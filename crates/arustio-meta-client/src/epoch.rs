//! Tracks the newest cluster view epoch that any block node has reported.
//!
//! Block nodes include the epoch of their cluster view in their responses. A client with an older
//! view refreshes it early. This is only a hint: reads are correct with a stale view, and also if a
//! node reports a bogus epoch.

use std::sync::atomic::{AtomicU64, Ordering};

/// The highest version number (epoch) of the cluster's block node list that any block node has
/// reported. Connections to block nodes update it, and the metadata client reads it to decide when
/// to fetch the list again.
#[derive(Debug, Default)]
pub struct ViewEpochHint(AtomicU64);

impl ViewEpochHint {
    /// Records the cluster view epoch (the version of the block node list) that a block node
    /// reported. An epoch of 0 has no effect.
    pub fn observe(&self, epoch: u64) {
        // Load first: the epoch is almost never new, and a write would contend for the cache line.
        if epoch > self.0.load(Ordering::Relaxed) {
            self.0.fetch_max(epoch, Ordering::Relaxed);
        }
    }

    /// Returns whether a block node has reported a cluster view (block node list) with a version
    /// greater than `epoch`.
    pub fn is_newer_than(&self, epoch: u64) -> bool {
        self.0.load(Ordering::Relaxed) > epoch
    }

    /// Sets the epoch to that of a view just fetched from the metadata service, discarding earlier
    /// reports from block nodes.
    pub fn reset(&self, epoch: u64) {
        self.0.store(epoch, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bogus_epoch_is_trusted_only_until_the_view_is_refreshed() {
        let epoch = ViewEpochHint::default();
        assert!(!epoch.is_newer_than(0));
        epoch.observe(5);
        epoch.observe(3);
        assert!(epoch.is_newer_than(4) && !epoch.is_newer_than(5));
        epoch.observe(u64::MAX);
        assert!(epoch.is_newer_than(6));
        epoch.reset(6);
        assert!(!epoch.is_newer_than(6));
    }
}
