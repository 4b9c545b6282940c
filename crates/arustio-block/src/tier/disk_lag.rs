//! Detects a disk that is too slow to wait for. It has no I/O, clock or locks.
//!
//! The *lag* is the time by which a busy disk trails one that writes at [`MIN_BYTES_PER_SEC`].

use std::time::Duration;

use tokio::time::Instant;

/// About the rate of one connection to an object store, and less than that of a basic cloud volume.
const MIN_BYTES_PER_SEC: f64 = 100e6;
/// A smaller write counts as this many bytes, because creating its file takes most of its time.
const MIN_WRITE_BYTES: u64 = 64 << 10;
/// The lag from which a disk is slow. A healthy disk can stall for less, as in a journal commit.
pub(super) const SLOW_LAG: Duration = Duration::from_secs(2);
/// The limit of the lag, so that a disk recovers quickly from a stall of any length.
const MAX_LAG: Duration = Duration::from_secs(3);

/// The lag of the disk tier.
#[derive(Debug, Default)]
pub(super) struct DiskLag {
    lag: Duration,
    /// The start of the busy time that `lag` does not include. `None` while the disk is idle.
    busy_since: Option<Instant>,
}

impl DiskLag {
    /// Records that a write is in flight.
    pub(super) fn record_busy(&mut self, now: Instant) {
        self.busy_since.get_or_insert(now);
    }

    /// Records a completed write. The disk is idle until the next call of `record_busy`.
    pub(super) fn record_write(&mut self, bytes: u64, now: Instant) {
        let seconds = bytes.max(MIN_WRITE_BYTES) as f64 / MIN_BYTES_PER_SEC;
        let expected = Duration::from_secs_f64(seconds);
        self.lag = self.lag_at(now).saturating_sub(expected).min(MAX_LAG);
        self.busy_since = None;
    }

    pub(super) fn is_slow(&self, now: Instant) -> bool {
        self.lag_at(now) >= SLOW_LAG
    }

    fn lag_at(&self, now: Instant) -> Duration {
        self.lag + self.busy_since.map_or(Duration::ZERO, |since| now - since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_only_while_it_stays_below_the_minimum_rate() {
        let mut lag = DiskLag::default();
        let mut now = Instant::now();
        for (case, writes, bytes, micros, is_slow) in [
            ("125 MB/s", 1000, 4_000_000, 32_000, false),
            ("small files", 10_000, 8000, 500, false),
            ("a short stall", 1, 4_000_000, 1_500_000, false),
            ("20 MB/s", 4, 4_000_000, 200_000, true),
            ("a long stall", 1, 4_000_000, 600_000_000, true),
            ("one fast write", 1, 4_000_000, 4000, true),
            ("recovered", 30, 4_000_000, 4000, false),
        ] {
            for _ in 0..writes {
                lag.record_busy(now);
                now += Duration::from_micros(micros);
                lag.record_write(bytes, now);
            }
            now += Duration::from_secs(60);
            assert_eq!(lag.is_slow(now), is_slow, "{case}");
        }
    }
}
