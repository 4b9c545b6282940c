//! Estimates the reads that the kernel serves without a request to this process.
//!
//! The kernel reports no hit in the page cache and no read with passthrough. It does report every
//! `open`, so a handle that is closed without any `READ` is assumed to have read what the kernel has.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::Instant;

/// The most that a process is assumed to read from memory in a microsecond (20 GB/s). Without this
/// limit, reading the footer of a large file would count as reading all of it.
const MAX_BYTES_PER_MICROSECOND: u64 = 20_000;

/// Tracks whether one handle was served only by the kernel.
#[derive(Debug)]
pub(crate) struct KernelReads {
    opened_at: Instant,
    has_request: AtomicBool,
}

impl KernelReads {
    pub(crate) fn new(opened_at: Instant) -> Self {
        Self {
            opened_at,
            has_request: AtomicBool::new(false),
        }
    }

    /// Records a `READ` for the handle.
    pub(crate) fn record_request(&self) {
        self.has_request.store(true, Ordering::Relaxed);
    }

    /// Returns the bytes that the handle is assumed to have read if it is closed at `now`.
    /// `available` is the number of the file's bytes that the kernel can serve.
    pub(crate) fn estimate(&self, available: u64, now: Instant) -> u64 {
        if self.has_request.load(Ordering::Relaxed) {
            return 0;
        }
        let open_for = now.duration_since(self.opened_at);
        let micros = u64::try_from(open_for.as_micros()).unwrap_or(u64::MAX);
        available.min(micros.saturating_mul(MAX_BYTES_PER_MICROSECOND))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn estimate_is_limited_by_the_time_that_the_file_was_open() {
        let start = Instant::now();
        let reads = KernelReads::new(start);
        let now = start + Duration::from_millis(1);
        assert_eq!(reads.estimate(12_000, now), 12_000);
        assert_eq!(reads.estimate(10 << 30, now), 20_000_000);
        reads.record_request();
        assert_eq!(reads.estimate(12_000, now), 0);
    }
}
