//! An adaptive limit on the number of concurrent requests to a store.
//!
//! The limit follows additive increase, multiplicative decrease (AIMD), as in TCP. While all
//! permits are in use and there is no congestion, it grows by one per round. When the store
//! throttles a request or times out, it shrinks to 70%, at most once per round. A round is as many
//! responses as the current limit, so no clock is needed. Until the first congestion, the limit
//! grows with every response (slow start), because most commands finish within a few dozen rounds.
//!
//! A permit is held until the response starts. Streaming a body needs no permit, because a reader
//! that has many bodies open and requests another would otherwise deadlock.
//!
//! Time spent waiting for a permit counts against a mutation's deadline. The mutation is forwarded
//! with the remaining time, or not at all if none remains.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::deadline::DeadlineTimer;
use crate::error::{KeyLocation, Result, UfsError};
use crate::timing;

/// The bounds and initial value of the adaptive limit on concurrent requests to a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitConfig {
    /// Lower bound of the concurrency limit.
    pub min_concurrency: u32,
    /// The concurrency limit when the store is opened.
    pub initial_concurrency: u32,
    /// Upper bound of the concurrency limit.
    pub max_concurrency: u32,
}

impl Default for LimitConfig {
    fn default() -> Self {
        Self {
            // Throttling that other clients cause continues at any limit.
            min_concurrency: 8,
            initial_concurrency: 64,
            max_concurrency: 256,
        }
    }
}

/// Limits concurrent requests with a semaphore whose size adapts to congestion.
#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    config: LimitConfig,
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    limit: u32,
    /// Number of permits to discard when they are released, because the limit has shrunk.
    excess_permits: u32,
    /// Number of responses since the limit last changed.
    responses: u32,
    /// Whether the limiter is in its initial slow-start phase, as in TCP. It is `true` until the
    /// store first signals congestion.
    slow_start: bool,
}

/// The change to the concurrency limit that one response causes.
#[derive(Debug, PartialEq, Eq)]
enum Adjustment {
    Keep,
    Grow,
    Shrink(u32),
}

impl State {
    fn on_response(
        &mut self,
        config: &LimitConfig,
        congested: bool,
        saturated: bool,
    ) -> Adjustment {
        if self.slow_start && congested {
            (self.slow_start, self.responses) = (false, 0);
        }
        self.responses = self.responses.saturating_add(1);
        if !self.slow_start && self.responses < self.limit && !(congested && self.responses == 1) {
            return Adjustment::Keep;
        }
        if congested {
            let new_limit = (self.limit * 7 / 10).max(config.min_concurrency.max(1));
            let decrease = self.limit.saturating_sub(new_limit);
            (self.limit, self.responses) = (new_limit, 0);
            return Adjustment::Shrink(decrease);
        }
        if saturated && self.limit < config.max_concurrency {
            (self.limit, self.responses) = (self.limit + 1, 0);
            return Adjustment::Grow;
        }
        Adjustment::Keep
    }
}

impl ConcurrencyLimiter {
    pub(super) fn new(config: LimitConfig) -> Self {
        let limit = config
            .initial_concurrency
            .clamp(config.min_concurrency.max(1), config.max_concurrency.max(1));
        Self {
            config,
            permits: Arc::new(Semaphore::new(limit as usize)),
            state: Mutex::new(State {
                limit,
                excess_permits: 0,
                responses: 0,
                slow_start: true,
            }),
        }
    }

    async fn acquire(&self) -> OwnedSemaphorePermit {
        let _phase = timing::store();
        let permits = Arc::clone(&self.permits);
        permits
            .acquire_owned()
            .await
            .expect("the semaphore is never closed")
    }

    pub(super) async fn run<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let permit = self.acquire().await;
        self.run_with_permit(permit, request).await
    }

    /// Waits for a concurrency permit, then calls `request` with the time that is left of
    /// `deadline`. If the deadline expires during the wait, fails with a timeout and sends nothing.
    pub(super) async fn run_with_deadline<T, R>(
        &self,
        deadline: Duration,
        at: KeyLocation,
        request: impl FnOnce(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        let deadline_timer = DeadlineTimer::new(deadline);
        let permit = tokio::time::timeout(deadline, self.acquire()).await;
        let permit = permit.map_err(|_| deadline_timer.timeout_error(at.clone()))?;
        let remaining = deadline_timer.check(at)?;
        self.run_with_permit(permit, request(remaining)).await
    }

    /// Wraps `stream` so that a permit is held while each item is fetched.
    pub(super) fn limit_stream<T: Send + 'static>(
        self: Arc<Self>,
        stream: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        futures::stream::unfold((self, stream), |(limiter, mut stream)| async {
            let permit = limiter.acquire().await;
            let _phase = timing::store();
            let item = stream.next().await;
            let error = item.as_ref().and_then(|item| item.as_ref().err());
            limiter.release(permit, error, false);
            item.map(|item| (item, (limiter, stream)))
        })
        .boxed()
    }

    async fn run_with_permit<T>(
        &self,
        permit: OwnedSemaphorePermit,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let _phase = timing::store();
        let saturated = self.permits.available_permits() == 0;
        let result = request.await;
        self.release(permit, result.as_ref().err(), saturated);
        result
    }

    fn release(&self, permit: OwnedSemaphorePermit, error: Option<&UfsError>, saturated: bool) {
        let congested = error.is_some_and(is_congestion);
        let mut state = self.state.lock();
        match state.on_response(&self.config, congested, saturated) {
            Adjustment::Keep => {}
            Adjustment::Grow if state.excess_permits > 0 => state.excess_permits -= 1,
            Adjustment::Grow => self.permits.add_permits(1),
            Adjustment::Shrink(decrease) => state.excess_permits += decrease,
        }
        if state.excess_permits > 0 {
            state.excess_permits -= 1;
            permit.forget();
        }
    }
}

fn is_congestion(error: &UfsError) -> bool {
    matches!(
        error,
        UfsError::Busy { .. } | UfsError::RateLimited { .. } | UfsError::Timeout { .. }
    )
}

#[cfg(test)]
mod tests {
    use arustio_types::UfsKey;

    use super::*;

    const CONFIG: LimitConfig = LimitConfig {
        min_concurrency: 2,
        initial_concurrency: 10,
        max_concurrency: 12,
    };

    fn state(limit: u32) -> State {
        State {
            limit,
            excess_permits: 0,
            responses: 0,
            slow_start: false,
        }
    }

    #[test]
    fn limit_grows_with_every_response_during_slow_start() {
        let mut state = State {
            slow_start: true,
            ..state(8)
        };
        let steps = [false, false, true, false].map(|busy| state.on_response(&CONFIG, busy, true));
        assert_eq!(
            steps,
            [
                Adjustment::Grow,
                Adjustment::Grow,
                Adjustment::Shrink(3),
                Adjustment::Keep
            ]
        );
    }

    #[test]
    fn limit_shrinks_immediately_and_once_per_round() {
        let mut state = state(10);
        assert_eq!(
            state.on_response(&CONFIG, true, true),
            Adjustment::Shrink(3)
        );
        assert_eq!(state.limit, 7);
        // The remaining requests of this round were sent before the limit shrank.
        assert_eq!(state.on_response(&CONFIG, false, true), Adjustment::Keep);
        for _ in 0..5 {
            assert_eq!(state.on_response(&CONFIG, true, true), Adjustment::Keep);
        }
        assert_eq!(
            state.on_response(&CONFIG, true, true),
            Adjustment::Shrink(3)
        );
    }

    #[test]
    fn limit_grows_only_while_saturated() {
        let mut state = state(10);
        for _ in 0..40 {
            assert_eq!(state.on_response(&CONFIG, false, false), Adjustment::Keep);
        }
        assert_eq!(state.on_response(&CONFIG, false, true), Adjustment::Grow);
        let steps: Vec<_> = (0..60)
            .map(|_| state.on_response(&CONFIG, false, true))
            .collect();
        assert_eq!(
            steps
                .iter()
                .filter(|step| **step == Adjustment::Grow)
                .count(),
            1
        );
        assert_eq!(state.limit, 12);
    }

    #[tokio::test]
    async fn excess_permits_are_discarded_after_the_limit_shrinks() {
        let limiter = ConcurrencyLimiter::new(CONFIG);
        let at = KeyLocation::new(&Arc::from("mem://t"), &UfsKey::default());
        let busy = || UfsError::Busy {
            is_throttled: true,
            at: at.clone(),
            detail: String::new(),
        };
        for _ in 0..40 {
            let result: Result<()> = limiter.run(async { Err(busy()) }).await;
            assert!(result.is_err());
        }
        assert_eq!(limiter.state.lock().limit, 2);
        assert_eq!(limiter.permits.available_permits(), 2);
    }
}
