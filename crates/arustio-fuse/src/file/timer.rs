//! Decides when appends are published without a `close` or `fsync`.

use std::time::Duration;

use tokio::time::Instant;

/// A file that stays open for appending, such as a log, is uploaded after this long without a
/// write.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// A file that is appended to continuously, such as a log, is uploaded at this interval.
const MAX_LOG_DELAY: Duration = Duration::from_secs(60);
/// After a background upload of an open file, the delay before the next upload is the upload's
/// duration multiplied by this factor. This limits the cost, because each upload rewrites the whole
/// object.
const IDLE_FACTOR: u32 = 10;
/// An upload that is slower than this many bytes per second has waited for an outage to end. That
/// time does not delay the next upload.
const MIN_UPLOAD_RATE: u64 = 1 << 20;

/// The deadlines at which the appends to one file are uploaded without a `close` or `fsync`.
#[derive(Debug, Default, Clone)]
pub(crate) struct Timer {
    /// The times of the first and the last append that have not been uploaded yet.
    appends: Option<(Instant, Instant)>,
    /// When the appends that `append.delay` has deferred past their `close` must be uploaded.
    delayed: Option<Instant>,
    log_not_before: Option<Instant>,
}

impl Timer {
    pub(crate) fn record_append(&mut self, now: Instant) {
        self.appends = Some((self.appends.map_or(now, |(first, _)| first), now));
    }

    /// Schedules the upload of the file's appends for `due` at the latest.
    pub(crate) fn delay_until(&mut self, due: Instant) {
        self.delayed = Some(self.delayed.map_or(due, |earlier| earlier.min(due)));
    }

    /// Schedules the upload of appends that were closed at `closed`, early enough for it to finish
    /// within `delay`.
    pub(crate) fn delay_for(&mut self, delay: Duration, closed: Instant) {
        self.delay_until(closed.checked_add(delay / 4 * 3).unwrap_or(closed));
    }

    pub(crate) fn is_delayed(&self) -> bool {
        self.delayed.is_some()
    }

    /// Returns when to upload the file, or `None` if nothing is due. If `new_bytes` is at least 10%
    /// of the file's `size`, the upload is due early, even if the application keeps appending.
    pub(crate) fn deadline(&self, new_bytes: u64, size: u64) -> Option<Instant> {
        let log = self.appends.map(|(first, last)| {
            let max_delay = if new_bytes.saturating_mul(10) >= size {
                QUIET_PERIOD
            } else {
                MAX_LOG_DELAY
            };
            let due = (last + QUIET_PERIOD).min(first + max_delay);
            due.max(self.log_not_before.unwrap_or(due))
        });
        log.into_iter().chain(self.delayed).min()
    }

    /// Clears the deadlines after an upload of `bytes` that took `duration`.
    pub(crate) fn record_upload(&mut self, bytes: u64, duration: Duration, now: Instant) {
        let duration = duration.min(Duration::from_secs(1 + bytes / MIN_UPLOAD_RATE));
        *self = Self {
            log_not_before: Some(now + duration.saturating_mul(IDLE_FACTOR)),
            ..Self::default()
        };
    }

    /// Cancels all deadlines.
    pub(crate) fn cancel(&mut self) {
        *self = Self::default();
    }

    /// Postpones the deadlines after an upload that failed and may succeed later.
    pub(crate) fn postpone(&mut self, now: Instant) {
        self.log_not_before = Some(now + QUIET_PERIOD);
        self.delayed = self.delayed.map(|_| now + QUIET_PERIOD);
    }

    /// Cancels the periodic upload of an open file. Appends that `append.delay` has deferred past
    /// their `close` stay scheduled.
    pub(crate) fn stop_log(&mut self) {
        self.appends = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_due_when_it_is_quiet_old_or_much_larger() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut timer = Timer::default();
        assert_eq!(timer.deadline(1, 1_000), None);
        timer.record_append(at(0));
        timer.record_append(at(20));
        assert_eq!(timer.deadline(1, 1_000), Some(at(25)));
        assert_eq!(timer.deadline(100, 1_000), Some(at(5)));
        timer.record_append(at(59));
        assert_eq!(timer.deadline(1, 1_000), Some(at(60)));

        timer.record_upload(1 << 30, Duration::from_secs(3), at(60));
        timer.record_append(at(61));
        assert_eq!(timer.deadline(1, 1_000), Some(at(90)));
        timer.delay_until(at(62));
        timer.delay_until(at(63));
        assert_eq!(timer.deadline(1, 1_000), Some(at(62)));
    }

    #[test]
    fn an_outage_does_not_delay_the_next_upload() {
        let now = Instant::now();
        let mut timer = Timer::default();
        timer.record_upload(1_000, Duration::from_secs(60), now);
        timer.record_append(now);
        assert_eq!(
            timer.deadline(1, 1_000),
            Some(now + Duration::from_secs(10))
        );
    }
}
