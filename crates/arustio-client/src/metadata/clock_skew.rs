//! Safety margins for clocks that run at different rates (clock drift).
//!
//! A lease is timed by its holder and by the metadata service. The expiry of a request is timed by
//! its sender, the store and the service. They never compare absolute times: each measures a
//! duration from an event that both sides know, and that duration is slightly longer or shorter on
//! another clock. The assumed bound is that while one clock advances by 16, every other clock
//! advances by at least 15 (P5). Quartz drifts by about 1 in 10,000; the rest of the margin is for
//! clocks that are being slewed and for virtual machines.
//!
//! Rounding errs on the safe side: the service counts whole milliseconds, so it can lose a fraction
//! of one at each end of a duration.

use std::time::Duration;

/// Two clocks may disagree about a duration by one part in this many.
const SKEW_DIVISOR: u32 = 16;
/// The time that can be lost at both ends of a duration by counting whole milliseconds.
const ROUNDING_MARGIN: Duration = Duration::from_millis(2);

/// Shortens `span` by the maximum clock drift. After the returned time has passed on this clock,
/// `span` has certainly not yet passed on any other.
pub(crate) fn shrink_for_skew(span: Duration) -> Duration {
    (span - span / SKEW_DIVISOR).saturating_sub(ROUNDING_MARGIN)
}

/// Returns how much time must pass on one clock so that `span` has certainly passed on any other.
/// Zero stays zero.
pub(crate) fn extend_for_skew(span: Duration) -> Duration {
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
    fn p5_adjusted_durations_cover_the_maximum_clock_skew() {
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
