//! The circuit breaker, which keeps callers from waiting repeatedly for a target that has failed.
//!
//! A target is a node, a loader or a store. Its circuit is in one of three states:
//!
//! - *Closed*: no failure is known.
//! - *Open*: the target has failed, and gets no requests until a backoff ends. The requests that
//!   were in flight together count as one failure.
//! - *Half-open*: the backoff has ended. A success closes the circuit, and a failure opens it with
//!   the next longer backoff. So that old failures do not count, it also closes when it is idle.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use arustio_types::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a probe excludes other requests. This is longer than a node may be silent. The limit
/// ensures that a canceled probe does not block its target permanently.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time without a probe after which a half-open circuit closes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The circuits of the targets `T`, each with the cause `E` of its failure. No other lock is
/// acquired inside its lock.
#[derive(Debug)]
pub struct CircuitBreaker<T, E = ()>(Mutex<HashMap<T, Failure<E>>>);

/// The result of [`CircuitBreaker::admit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CircuitState {
    /// The caller may send its request.
    Closed,
    /// The caller must not send a request.
    Open,
    /// The caller must probe the target, and record the result.
    HalfOpen,
}

#[derive(Debug)]
struct Failure<E> {
    cause: E,
    /// The number of consecutive failures.
    count: u32,
    open_until: Instant,
    is_probed: bool,
}

impl<T, E> Default for CircuitBreaker<T, E> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Copy + Eq + Hash, E: Clone> CircuitBreaker<T, E> {
    /// Returns the state of the circuit for a new request to `target`. Only one caller at a time
    /// finds it half-open.
    pub fn admit(&self, target: T) -> CircuitState {
        match self.0.lock().get_mut(&target) {
            Some(failure) if failure.is_open() => CircuitState::Open,
            Some(failure) if failure.is_recent() => {
                failure.is_probed = true;
                failure.open_until = Instant::now() + PROBE_TIMEOUT;
                CircuitState::HalfOpen
            }
            _ => CircuitState::Closed,
        }
    }

    /// Checks the circuit of a target that gets all requests again when its backoff ends.
    ///
    /// # Errors
    /// Returns the cause of the failure while the circuit is open.
    pub fn check(&self, target: T) -> Result<(), E> {
        match self.0.lock().get(&target) {
            Some(failure) if failure.is_open() => Err(failure.cause.clone()),
            _ => Ok(()),
        }
    }

    /// Returns whether the circuit of `target` is open or half-open.
    pub fn has_failed(&self, target: T) -> bool {
        self.0.lock().get(&target).is_some_and(Failure::is_recent)
    }

    /// Returns the targets that [have failed](Self::has_failed), with the causes.
    pub fn failures(&self) -> Vec<(T, E)> {
        let failures = self.0.lock();
        let recent = failures.iter().filter(|(_, failure)| failure.is_recent());
        recent
            .map(|(target, failure)| (*target, failure.cause.clone()))
            .collect()
    }

    /// Closes the circuit of `target`.
    pub fn record_success(&self, target: T) {
        self.0.lock().remove(&target);
    }

    /// Opens the circuit of `target` for the next delay of `backoff`, unless it is in a backoff.
    pub fn record_failure(&self, target: T, cause: E, backoff: Backoff) {
        let mut failures = self.0.lock();
        let earlier_failures = match failures.get(&target) {
            Some(failure) if failure.is_open() && !failure.is_probed => return,
            Some(failure) if failure.is_recent() => failure.count,
            _ => 0,
        };
        let failure = Failure {
            cause,
            count: earlier_failures.saturating_add(1),
            open_until: Instant::now() + backoff.delay(earlier_failures),
            is_probed: false,
        };
        failures.retain(|_, failure| failure.is_recent());
        failures.insert(target, failure);
    }
}

impl<E> Failure<E> {
    fn is_open(&self) -> bool {
        Instant::now() < self.open_until
    }

    fn is_recent(&self) -> bool {
        Instant::now() < self.open_until + IDLE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::CircuitState::{Closed, HalfOpen, Open};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BACKOFF: Backoff = Backoff {
        initial: SECOND,
        max: Duration::from_secs(4),
    };

    #[tokio::test(start_paused = true)]
    async fn concurrent_failures_count_as_one_and_each_failed_probe_doubles_the_backoff() {
        let breaker = CircuitBreaker::default();
        for seconds in [1, 2, 4, 4] {
            breaker.record_failure(1, "first", BACKOFF);
            breaker.record_failure(1, "concurrent", BACKOFF);
            advance(SECOND * (seconds - 1)).await;
            assert_eq!(breaker.check(1), Err("first"));
            assert_eq!([breaker.admit(1), breaker.admit(2)], [Open, Closed]);
            advance(SECOND).await;
            assert_eq!(breaker.check(1), Ok(()));
            assert_eq!([breaker.admit(1), breaker.admit(1)], [HalfOpen, Open]);
        }
        breaker.record_success(1);
        assert_eq!(breaker.admit(1), Closed);
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_probes_are_repeated_and_an_idle_circuit_closes() {
        let breaker = CircuitBreaker::default();
        breaker.record_failure(1, "refused", BACKOFF);
        for wait in [SECOND, PROBE_TIMEOUT, IDLE_TIMEOUT, IDLE_TIMEOUT] {
            advance(wait).await;
            assert_eq!(breaker.admit(1), HalfOpen);
        }
        assert_eq!(breaker.failures(), [(1, "refused")]);
        advance(PROBE_TIMEOUT + IDLE_TIMEOUT).await;
        assert_eq!(breaker.admit(1), Closed);
        assert_eq!(breaker.failures(), []);
        assert!(!breaker.has_failed(1));
    }
}
