//! Metrics of the cache tiers.
//!
//! The tiers update atomic counters and expose plain snapshots, which the binaries export as they
//! choose. The metric names and units defined here are stable.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::outcome::{Tier, WriteOutcome};

macro_rules! counters {
    ($($(#[doc = $doc:literal])* $field:ident = $name:literal;)*) => {
        /// Monotonic counters of one tier since it was opened.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub struct TierMetrics {
            /// The tier that the counters belong to.
            pub tier: Tier,
            $($(#[doc = $doc])* pub $field: u64,)*
        }

        impl TierMetrics {
            /// The metric names of all counters, in the order of [`values`](Self::values).
            pub const NAMES: &'static [&'static str] = &[$($name,)*];

            /// Adds the counters of `other` to those of `self`, keeping the tier of `self`.
            pub(crate) fn plus(self, other: Self) -> Self {
                Self { tier: self.tier, $($field: self.$field + other.$field,)* }
            }

            /// Returns the metric name, help text and value of each counter. The exported metrics
            /// have one label, the tier.
            pub fn values(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
                [$(($name, concat!($($doc),*), self.$field),)*].into_iter()
            }
        }

        #[derive(Debug, Default)]
        pub(crate) struct Counters { $(pub(crate) $field: Counter,)* }

        impl Counters {
            pub(crate) fn snapshot(&self, tier: Tier) -> TierMetrics {
                TierMetrics { tier, $($field: self.$field.get(),)* }
            }
        }
    };
}

counters! {
    /// Reads whose whole range was cached.
    hits = "arustio_block_hits_total";
    /// Reads whose range was partly cached.
    partial_hits = "arustio_block_partial_hits_total";
    /// Reads that found no cached bytes.
    misses = "arustio_block_misses_total";
    /// Bytes returned to readers.
    read_bytes = "arustio_block_read_bytes_total";
    /// Writes that stored at least one new chunk.
    stored = "arustio_block_stored_total";
    /// Bytes stored by writes.
    stored_bytes = "arustio_block_stored_bytes_total";
    /// Writes whose chunks were all cached already.
    already_present = "arustio_block_already_present_total";
    /// Writes that were rejected.
    rejected = "arustio_block_rejected_total";
    /// Blocks evicted to free space.
    evictions = "arustio_block_evictions_total";
    /// Bytes evicted to free space.
    evicted_bytes = "arustio_block_evicted_bytes_total";
    /// Bytes of the blocks that were prefetched as part of a data set.
    prefetched_bytes = "arustio_block_prefetched_bytes_total";
    /// Bytes of the prefetched blocks that were later read.
    prefetched_read_bytes = "arustio_block_prefetched_read_bytes_total";
    /// Blocks dropped because their data or header failed verification.
    corruptions = "arustio_block_corruptions_total";
    /// Blocks fully verified by the background scrub.
    scrubbed_blocks = "arustio_block_scrubbed_blocks_total";
    /// Bytes verified by the background scrub.
    scrubbed_bytes = "arustio_block_scrubbed_bytes_total";
    /// Disk operations that failed.
    io_errors = "arustio_block_io_errors_total";
    /// Blocks found on disk after a restart.
    recovered = "arustio_block_recovered_total";
    /// Files in the cache directories that are not block files, or have a newer format version.
    foreign = "arustio_block_foreign_total";
    /// Blocks not written to disk because the limit on in-flight bytes (`write_behind`) was
    /// reached.
    spills_dropped = "arustio_block_spills_dropped_total";
    /// Blocks not written to disk because they had not been read yet. Such blocks may use only half
    /// of the limit on bytes in flight to disk, and would have exceeded it.
    not_admitted = "arustio_block_not_admitted_total";
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Counters {
    /// Records a read that returned `bytes_read` bytes as a hit (if `complete`), a partial hit or a
    /// miss.
    pub(crate) fn record_read(&self, complete: bool, bytes_read: u64) {
        match (complete, bytes_read) {
            (true, _) => self.hits.add(1),
            (false, 0) => self.misses.add(1),
            (false, _) => self.partial_hits.add(1),
        }
        self.read_bytes.add(bytes_read);
    }

    /// Records the outcome of a write. Its bytes are counted separately.
    pub(crate) fn record_write(&self, outcome: WriteOutcome) {
        match outcome {
            WriteOutcome::Stored => self.stored.add(1),
            WriteOutcome::AlreadyPresent => self.already_present.add(1),
            WriteOutcome::Rejected(_) => self.rejected.add(1),
        }
    }
}
