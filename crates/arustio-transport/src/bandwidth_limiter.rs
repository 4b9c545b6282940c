//! A rate limiter for bytes per second.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A rate limiter that delays its callers so that their combined throughput stays below a limit.
/// Unused bandwidth does not accumulate.
#[derive(Debug)]
pub struct BandwidthLimiter {
    bytes_per_second: u64,
    /// The time at which all bytes reserved so far will have been transferred at the allowed rate.
    /// `None` before the first reservation.
    next_free: Mutex<Option<Instant>>,
}

impl BandwidthLimiter {
    /// Creates a limiter that allows `bytes_per_second`. A rate of 0 is treated as 1.
    pub fn new(bytes_per_second: u64) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            next_free: Mutex::new(None),
        }
    }

    /// Waits until the caller may transfer `bytes` bytes. The wait ends once the transfers of all
    /// earlier callers have had time to complete at the allowed rate.
    pub async fn acquire(&self, bytes: u64) {
        tokio::time::sleep_until(self.reserve(bytes, Instant::now())).await;
    }

    fn reserve(&self, bytes: u64, now: Instant) -> Instant {
        let mut next_free = self.next_free.lock();
        let start = next_free.map_or(now, |next_free| next_free.max(now));
        let duration = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        *next_free = Some(start + duration);
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_wait_for_earlier_bytes_and_idle_time_allows_no_burst() {
        let limiter = BandwidthLimiter::new(1000);
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        assert_eq!(limiter.reserve(500, start), start);
        assert_eq!(limiter.reserve(1000, start), after(500));
        assert_eq!(limiter.reserve(1, after(9000)), after(9000));
        assert_eq!(limiter.reserve(1, after(9000)), after(9001));
    }
}
