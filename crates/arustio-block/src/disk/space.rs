//! A circuit breaker for disk writes.
//!
//! After a disk fails or fills up, writes are rejected immediately for a while instead of failing
//! one by one. Reads continue. The first write after the suspension tests whether the disk has
//! recovered. This module does no I/O, and takes the current time as a parameter.

use std::fmt;
use std::time::Duration;

use arustio_types::{ByteSize, Timestamp};
use parking_lot::Mutex;

use super::backend::InodeCounts;

/// The maximum number of inodes that the cache leaves free for concurrent writes and for other
/// users of the file system, such as the metadata store.
const MAX_RESERVED_INODES: u64 = 10_000;
/// The maximum number of files that one write evicts to free inodes, which bounds its latency.
const MAX_EVICTION_BATCH_FILES: u64 = 64;

/// The reason why disk writes are suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(crate) enum SuspendReason {
    /// The file system has less free space than `min_free` requires.
    #[display("its file system has too little free space")]
    LowSpace,
    /// The file system reported that it is full.
    #[display("its file system is full")]
    Full,
    /// A read or write failed.
    #[display("an I/O operation failed")]
    Failed,
}

#[derive(Debug)]
pub(crate) struct WriteGate {
    retry_after: Duration,
    /// The directory's name, for log messages.
    name: String,
    suspended_since: Mutex<Option<Timestamp>>,
}

impl WriteGate {
    pub(crate) fn new(retry_after: Duration, name: String) -> Self {
        Self {
            retry_after,
            name,
            suspended_since: Mutex::new(None),
        }
    }

    /// Returns `true` if writes to the disk are allowed at time `now`, and `false` while they are
    /// suspended. A suspension ends early if the clock jumps backward.
    pub(crate) fn is_open(&self, now: Timestamp) -> bool {
        let since = *self.suspended_since.lock();
        since.is_none_or(|since| now < since || now.since(since) >= self.retry_after)
    }

    pub(crate) fn suspend(&self, now: Timestamp, reason: SuspendReason, detail: &dyn fmt::Display) {
        let previous = self.suspended_since.lock().replace(now);
        if previous.is_none() {
            tracing::warn!(
                directory = %self.name, reason = %reason, %detail, pause_s = self.retry_after.as_secs(),
                "temporarily suspended writes to the cache disk; reads continue",
            );
        }
    }

    /// Suspends disk writes, starting at `now`, without logging it.
    pub(crate) fn suspend_silently(&self, now: Timestamp) {
        *self.suspended_since.lock() = Some(now);
    }

    pub(crate) fn resume(&self) {
        if self.suspended_since.lock().take().is_some() {
            tracing::info!(directory = %self.name, "resumed writes to the cache disk");
        }
    }
}

/// Returns how many extra bytes to free once eviction is needed, so that blocks are evicted in
/// batches. This is 2% of `capacity`, but at most 64 MiB.
pub(crate) fn eviction_headroom(capacity: u64) -> u64 {
    (capacity / 50).min(MAX_EVICTION_BATCH_BYTES)
}

/// Returns how many files a write must evict so that 5% of the inodes stay free, up to
/// [`MAX_RESERVED_INODES`].
pub(crate) fn files_to_evict(inodes: InodeCounts) -> u64 {
    let reserved = inodes.total.div_ceil(20).min(MAX_RESERVED_INODES);
    reserved
        .saturating_sub(inodes.free)
        .min(MAX_EVICTION_BATCH_FILES)
}

/// Maximum bytes that one write may evict when the file system is low on free space. Also the upper
/// limit of [`eviction_headroom`].
pub(crate) const MAX_EVICTION_BATCH_BYTES: u64 = ByteSize::mib(64).get();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_suspended_after_an_error_and_retried_later() {
        let gate = WriteGate::new(Duration::from_secs(10), "test".to_owned());
        let at = |s: i64| Timestamp::from_millis(s * 1000);
        assert!(gate.is_open(at(0)));
        gate.suspend(at(5), SuspendReason::Full, &"test");
        assert!(!gate.is_open(at(14)));
        assert!(gate.is_open(at(15)));
        assert!(
            gate.is_open(at(1)),
            "a backward clock jump should not extend the suspension"
        );
        gate.resume();
        assert!(gate.is_open(at(6)));
    }
}
