//! Decides how long a load waits for a store that has specified when to retry.
//!
//! A load of many files can span any number of rate limit windows. It fails only if the store
//! serves nothing for [`RATE_LIMIT_TIMEOUT`].

use std::time::Duration;

use tokio::time::Instant;

/// How long a store may reject all requests of a load. It is three windows of the Hugging Face
/// Hub's rate limits, because other clients with the same address can use up a window.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The minimum delay, which bounds the request rate if a store specifies a delay of zero.
const MIN_DELAY: Duration = Duration::from_secs(1);

/// The rate limit state that all files of one load share.
#[derive(Debug, Default)]
pub(super) struct RateLimit {
    /// When the store first rejected a request since it last returned data.
    first_rejection: Option<Instant>,
    retry_at: Option<Instant>,
}

/// What a task does after the store has rejected its request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RateLimitAction {
    /// Reports a new delay to the caller, and waits for it.
    StartWait(Duration),
    /// Waits for the rest of a delay that another task has reported.
    JoinWait(Duration),
    Fail,
}

impl RateLimit {
    /// Records that the store has requested a retry after `delay`, and returns what to do.
    pub(super) fn record_rejection(&mut self, now: Instant, delay: Duration) -> RateLimitAction {
        if now - *self.first_rejection.get_or_insert(now) >= RATE_LIMIT_TIMEOUT {
            return RateLimitAction::Fail;
        }
        if let Some(retry_at) = self.retry_at.filter(|retry_at| *retry_at > now) {
            return RateLimitAction::JoinWait(retry_at - now);
        }
        let delay = delay.max(MIN_DELAY);
        self.retry_at = Some(now + delay);
        RateLimitAction::StartWait(delay)
    }

    /// Restarts the timeout, because the store has returned data.
    pub(super) fn record_progress(&mut self) {
        self.first_rejection = None;
    }
}

#[cfg(test)]
mod tests {
    use super::RateLimitAction::{Fail, JoinWait, StartWait};
    use super::*;

    #[test]
    fn tasks_share_each_wait_and_fail_only_without_progress() {
        let window = RATE_LIMIT_TIMEOUT / 3;
        let mut limit = RateLimit::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            limit.record_progress();
            for _ in 0..3 {
                assert_eq!(limit.record_rejection(now, window), StartWait(window));
                let joined = limit.record_rejection(now + window / 2, window);
                assert_eq!(joined, JoinWait(window / 2));
                now += window;
            }
        }
        assert_eq!(limit.record_rejection(now, window), Fail);
    }
}
