//! Bounds the requests in flight, and adapts the bound to what the store bears (U6).
//!
//! Additive increase, multiplicative decrease, like TCP: while the bound is used up and
//! answers are good it grows by one per round; when the store says that it is busy, or
//! does not answer in time, it shrinks to seven tenths, once per round. A round is as
//! many answers as the bound is high, so no clock is needed. Until the store is busy for the first
//! time it grows with every answer (slow start): most commands are over after a few dozen rounds.
//!
//! A permit is held until the answer begins. Bodies are not counted: a reader that
//! holds many bodies open while it asks for one more must not wait for itself.
//!
//! Waiting for a permit counts: a mutation is handed on with what is left of its deadline,
//! or not at all (P5).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{KeyLocation, Result, UfsError};
use crate::until::Until;

/// How many requests are in flight at once; adapts between the two bounds (U6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitConfig {
    /// Never fewer than this.
    pub fewest: u32,
    /// Where it begins.
    pub start: u32,
    /// Never more than this.
    pub most: u32,
}

impl Default for LimitConfig {
    fn default() -> Self {
        Self {
            fewest: 2,
            start: 64,
            most: 256,
        }
    }
}

/// Lets requests through as long as there are permits.
#[derive(Debug)]
pub(super) struct Gate {
    config: LimitConfig,
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    bound: u32,
    /// Permits to take away when they come back.
    owed: u32,
    /// Answers since the bound last changed.
    answers: u32,
    /// The store has never been busy.
    starting: bool,
}

/// What one answer does to the bound.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Keep,
    Grow,
    Shrink(u32),
}

impl State {
    fn answered(&mut self, config: &LimitConfig, congested: bool, used_up: bool) -> Step {
        if self.starting && congested {
            (self.starting, self.answers) = (false, 0);
        }
        self.answers = self.answers.saturating_add(1);
        if !self.starting && self.answers < self.bound && !(congested && self.answers == 1) {
            return Step::Keep;
        }
        if congested {
            let lower = (self.bound * 7 / 10).max(config.fewest.max(1));
            let fewer = self.bound.saturating_sub(lower);
            (self.bound, self.answers) = (lower, 0);
            return Step::Shrink(fewer);
        }
        if used_up && self.bound < config.most {
            (self.bound, self.answers) = (self.bound + 1, 0);
            return Step::Grow;
        }
        Step::Keep
    }
}

impl Gate {
    pub(super) fn new(config: LimitConfig) -> Self {
        let bound = config.start.clamp(config.fewest.max(1), config.most.max(1));
        Self {
            config,
            permits: Arc::new(Semaphore::new(bound as usize)),
            state: Mutex::new(State {
                bound,
                owed: 0,
                answers: 0,
                starting: true,
            }),
        }
    }

    async fn enter(&self) -> OwnedSemaphorePermit {
        let permits = Arc::clone(&self.permits);
        permits
            .acquire_owned()
            .await
            .expect("the semaphore is never closed")
    }

    pub(super) async fn pass<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let permit = self.enter().await;
        self.with(permit, request).await
    }

    /// A request that must not act after its deadline: it is given what is left of that.
    pub(super) async fn pass_within<T, R>(
        &self,
        deadline: Duration,
        at: KeyLocation,
        request: impl FnOnce(Duration) -> R,
    ) -> Result<T>
    where
        R: Future<Output = Result<T>>,
    {
        let until = Until::new(deadline);
        let permit = tokio::time::timeout(deadline, self.enter()).await;
        let permit = permit.map_err(|_| until.too_late(at.clone()))?;
        let left = until.check(at)?;
        self.with(permit, request(left)).await
    }

    /// Lets the items of a stream through one at a time, each under a permit.
    pub(super) fn pass_each<T: Send + 'static>(
        self: Arc<Self>,
        stream: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        futures::stream::unfold((self, stream), |(gate, mut stream)| async {
            let permit = gate.enter().await;
            let item = stream.next().await;
            let error = item.as_ref().and_then(|item| item.as_ref().err());
            gate.leave(permit, error, false);
            item.map(|item| (item, (gate, stream)))
        })
        .boxed()
    }

    async fn with<T>(
        &self,
        permit: OwnedSemaphorePermit,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let used_up = self.permits.available_permits() == 0;
        let result = request.await;
        self.leave(permit, result.as_ref().err(), used_up);
        result
    }

    fn leave(&self, permit: OwnedSemaphorePermit, error: Option<&UfsError>, used_up: bool) {
        let congested = error.is_some_and(is_congestion);
        let mut state = self.state.lock();
        match state.answered(&self.config, congested, used_up) {
            Step::Keep => {}
            Step::Grow if state.owed > 0 => state.owed -= 1,
            Step::Grow => self.permits.add_permits(1),
            Step::Shrink(fewer) => state.owed += fewer,
        }
        if state.owed > 0 {
            state.owed -= 1;
            permit.forget();
        }
    }
}

fn is_congestion(error: &UfsError) -> bool {
    matches!(error, UfsError::Busy { .. } | UfsError::Timeout { .. })
}

#[cfg(test)]
mod tests {
    use arustio_types::UfsKey;

    use super::*;

    const CONFIG: LimitConfig = LimitConfig {
        fewest: 2,
        start: 10,
        most: 12,
    };

    fn state(bound: u32) -> State {
        State {
            bound,
            owed: 0,
            answers: 0,
            starting: false,
        }
    }

    #[test]
    fn u6_the_bound_grows_with_every_answer_until_the_store_is_busy() {
        let mut state = State {
            starting: true,
            ..state(8)
        };
        let steps = [false, false, true, false].map(|busy| state.answered(&CONFIG, busy, true));
        assert_eq!(steps, [Step::Grow, Step::Grow, Step::Shrink(3), Step::Keep]);
    }

    #[test]
    fn u6_the_bound_shrinks_at_once_and_once_per_round() {
        let mut state = state(10);
        assert_eq!(state.answered(&CONFIG, true, true), Step::Shrink(3));
        assert_eq!(state.bound, 7);
        // The rest of the round was sent before the bound shrank.
        assert_eq!(state.answered(&CONFIG, false, true), Step::Keep);
        for _ in 0..5 {
            assert_eq!(state.answered(&CONFIG, true, true), Step::Keep);
        }
        assert_eq!(state.answered(&CONFIG, true, true), Step::Shrink(3));
    }

    #[test]
    fn u6_the_bound_grows_only_while_it_is_used_up() {
        let mut state = state(10);
        for _ in 0..40 {
            assert_eq!(state.answered(&CONFIG, false, false), Step::Keep);
        }
        assert_eq!(state.answered(&CONFIG, false, true), Step::Grow);
        let steps: Vec<_> = (0..60)
            .map(|_| state.answered(&CONFIG, false, true))
            .collect();
        assert_eq!(steps.iter().filter(|step| **step == Step::Grow).count(), 1);
        assert_eq!(state.bound, 12);
    }

    #[tokio::test]
    async fn permits_that_are_owed_do_not_come_back() {
        let gate = Gate::new(CONFIG);
        let at = KeyLocation::new(&Arc::from("mem://t"), &UfsKey::default());
        let busy = || UfsError::Busy {
            at: at.clone(),
            detail: String::new(),
        };
        for _ in 0..40 {
            let refused: Result<()> = gate.pass(async { Err(busy()) }).await;
            assert!(refused.is_err());
        }
        assert_eq!(gate.state.lock().bound, 2);
        assert_eq!(gate.permits.available_permits(), 2);
    }
}
