//! Safety margins for clocks that run at different rates (clock drift).
//!
//! A lease is timed by its holder and by the metadata service. The expiry of a request is timed by
//! its sender, the store and the service. They never compare absolute times: each measures a
//! duration from an event that both sides know, and that duration is slightly longer or shorter on
//! another clock. The assumed bound is that while one clock advances by 16, every other clock
//! advances by at least 15. Quartz drifts by about 1 in 10,000; the rest of the margin is for
//! clocks that are being slewed and for virtual machines.
//!
//! Rounding errs on the safe side: the service counts whole milliseconds, so it can lose a fraction
//! of one at each end of a duration.

use std::time::Duration;

/// The assumed bound on clock drift: two clocks that measure the same duration differ by at most `1
/// / SKEW_DIVISOR` of that duration.
const SKEW_DIVISOR: u32 = 16;
/// The margin for rounding errors. A clock that counts whole milliseconds can be off by 1 ms at
/// each end of a duration.
const ROUNDING_MARGIN: Duration = Duration::from_millis(2);

/// Returns `span` shortened by the maximum clock drift. When the returned duration has elapsed on
/// the local clock, less than `span` has elapsed on every other machine's clock.
pub(crate) fn shrink_for_skew(span: Duration) -> Duration {
    (span - span / SKEW_DIVISOR).saturating_sub(ROUNDING_MARGIN)
}

/// Returns `span` lengthened by the maximum clock drift. When the returned duration has elapsed on
/// one machine's clock, at least `span` has elapsed on every other clock. A zero `span` is returned
/// unchanged.
pub fn extend_for_skew(span: Duration) -> Duration {
    if span.is_zero() {
        return span;
    }
    let nanos = span.as_nanos().div_ceil(u128::from(SKEW_DIVISOR) - 1);
    let margin = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
    span.saturating_add(margin).saturating_add(ROUNDING_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `span` as measured by a clock that runs at 16/15 of the reference rate.
    fn on_fast_clock(span: Duration) -> Duration {
        span * 16 / 15
    }

    #[test]
    fn adjusted_durations_cover_the_maximum_clock_skew() {
        for millis in [0, 1, 2, 7, 50, 999, 20_000, 60_000, 960_000] {
            let span = Duration::from_millis(millis);
            // Check both directions: the fast clock timing for the slow one, and the reverse.
            assert!(extend_for_skew(span) >= on_fast_clock(span), "{span:?}");
            assert!(on_fast_clock(shrink_for_skew(span)) <= span, "{span:?}");
            assert!(
                shrink_for_skew(span) <= span && extend_for_skew(span) >= span,
                "{span:?}"
            );
        }
        assert_eq!(extend_for_skew(Duration::ZERO), Duration::ZERO);
        assert!(extend_for_skew(Duration::MAX) == Duration::MAX);
    }
}
