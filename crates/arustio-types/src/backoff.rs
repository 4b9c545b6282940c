//! Exponential backoff between retries.

use std::time::Duration;

/// An exponential backoff policy: the delay doubles after each consecutive failure, up to a
/// maximum. Callers add their own jitter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay after the first failure.
    pub initial: Duration,
    /// The maximum delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns the policy that waits for `delay` after every failure.
    pub const fn constant(delay: Duration) -> Self {
        Self {
            initial: delay,
            max: delay,
        }
    }

    /// Returns the delay before the next retry: `initial * 2^earlier_failures`, capped at `max`.
    ///
    /// `earlier_failures` is the number of consecutive failures before the latest one, so it is 0
    /// for the first retry.
    pub fn delay(self, earlier_failures: u32) -> Duration {
        let doubled = self.initial.saturating_mul(1 << earlier_failures.min(31));
        doubled.min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let backoff = Backoff {
            initial: Duration::from_millis(50),
            max: Duration::from_millis(300),
        };
        let delays = [0, 1, 2, 3, 40, u32::MAX]
            .map(|earlier_failures| backoff.delay(earlier_failures).as_millis());
        assert_eq!(delays, [50, 100, 200, 300, 300, 300]);
    }
}
