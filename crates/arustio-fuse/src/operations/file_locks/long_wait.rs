//! Decides when a wait for a file's lock is logged, whether the caller blocks or polls.

use std::time::Duration;

use tokio::time::Instant;

/// The duration after which a wait is logged. It is far above that of an ordinary handover.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(5);
/// Failed attempts that are at most this far apart count as one wait.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// The minimum time between two log lines for one file, however many processes wait for it.
const LOG_INTERVAL: Duration = Duration::from_secs(300);

/// The wait of this mount's processes for one file.
#[derive(Debug, Default)]
pub(super) struct LongWait {
    since: Option<Instant>,
    last_attempt: Option<Instant>,
    logged_at: Option<Instant>,
}

impl LongWait {
    /// Records that a request that has `started` lacks its lock at `now`. Returns the duration of the
    /// wait if it is due to be logged.
    pub(super) fn record(&mut self, started: Instant, now: Instant) -> Option<Duration> {
        let earlier = self.since.filter(|_| self.is_active(now));
        let since = earlier.map_or(started, |earlier| earlier.min(started));
        self.since = Some(since);
        self.last_attempt = Some(now);
        if now - since < LONG_WAIT || self.logged_at.is_some_and(|at| now - at < LOG_INTERVAL) {
            return None;
        }
        self.logged_at = Some(now);
        Some(now - since)
    }

    pub(super) fn record_grant(&mut self) {
        self.since = None;
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.last_attempt
            .is_some_and(|at| now - at <= MAX_POLL_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poller_is_logged_after_five_seconds_and_then_every_five_minutes() {
        let start = Instant::now();
        let poll = |wait: &mut LongWait, second| {
            let now = start + Duration::from_secs(second);
            wait.record(now, now).map(|waited| waited.as_secs())
        };
        let mut wait = LongWait::default();
        let logged: Vec<_> = (0..605).filter_map(|at| poll(&mut wait, at)).collect();
        assert_eq!(logged, [5, 305]);
        wait.record_grant();
        assert_eq!(poll(&mut wait, 606), None);
        assert_eq!(poll(&mut wait, 700), None, "an unrelated attempt");
    }
}
