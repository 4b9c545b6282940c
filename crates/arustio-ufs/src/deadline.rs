//! Tracks the deadline of a mutating request.
//!
//! A deadline is measured from the call. Code that waits before forwarding a request, for a permit,
//! a `HEAD` or a lock, passes on only the remaining time, and does not forward the request if none
//! remains.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{KeyLocation, Result, UfsError};

/// Tracks the time remaining until the deadline of a mutating request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeadlineTimer {
    start: Instant,
    deadline: Duration,
}

impl DeadlineTimer {
    /// Starts a timer that expires `deadline` from now.
    pub(crate) fn new(deadline: Duration) -> Self {
        Self {
            start: Instant::now(),
            deadline,
        }
    }

    /// Returns the time remaining, or zero if the deadline has passed.
    pub(crate) fn remaining(self) -> Duration {
        self.deadline.saturating_sub(self.start.elapsed())
    }

    /// Returns the time remaining, or a timeout error if the deadline has passed. After the
    /// deadline, the caller must not send a request or make a write visible.
    pub(crate) fn check(self, at: KeyLocation) -> Result<Duration> {
        match self.remaining() {
            remaining if remaining.is_zero() => Err(self.timeout_error(at)),
            remaining => Ok(remaining),
        }
    }

    /// Returns the timeout error for a request on `at` that expired before it was sent, and
    /// therefore cannot take effect in the store.
    pub(crate) fn timeout_error(self, at: KeyLocation) -> UfsError {
        UfsError::Timeout {
            at,
            after: self.deadline,
            in_doubt: false,
        }
    }
}
