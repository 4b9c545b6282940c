//! Named background tasks that their owner can stop and wait for, the [`Ticker`] that drives their
//! loops, and a helper that keeps blocking I/O off the runtime's worker threads.

use std::future::{Future, pending};
use std::pin::Pin;
use std::time::Duration;

use arustio_types::Backoff;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::error::ServerError;

/// A group of background tasks that are stopped together.
#[derive(Debug, Default, Clone)]
pub struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    /// Returns a token that is canceled when the tasks should stop.
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Spawns a task, which must finish soon after [`stop_token`](Self::stop_token) is canceled.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(name, Box::pin(task));
    }

    /// Spawns `task`. This is not generic, so that tokio's task code is compiled only once.
    fn spawn_boxed(&self, name: &'static str, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.tracker.spawn(async move {
            task.await;
            tracing::debug!(name, "task finished");
        });
    }

    /// Signals all tasks to stop and waits up to `grace` for them. Returns `false` if some are
    /// still running.
    pub async fn close(&self, grace: Duration) -> bool {
        self.stop.cancel();
        self.tracker.close();
        tokio::time::timeout(grace, self.tracker.wait())
            .await
            .is_ok()
    }
}

/// Decides when a background task runs its next round: after an interval, with backoff after a
/// failure, early after an event, and never after shutdown.
///
/// A task loops with `while ticker.tick().await`. Each delay starts when the previous round has
/// ended, so rounds never overlap or catch up. Shutdown does not interrupt a round, so a task runs
/// slow work with [`CancellationToken::run_until_cancelled`].
#[derive(Debug, Default)]
pub struct Ticker {
    interval: Duration,
    backoff: Option<Backoff>,
    stop: CancellationToken,
    /// The delay before the next round, and when it started.
    delay: Duration,
    waiting_since: Option<Instant>,
    /// The number of consecutive failed rounds before the current one.
    failures: u32,
    has_failed: bool,
    last_warning: String,
}

/// The reason for a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tick {
    /// The delay has passed.
    Timer,
    /// The event has occurred.
    Event,
}

impl Ticker {
    /// Creates a ticker that waits for `interval` before each round, including the first.
    pub fn every(interval: Duration) -> Self {
        Self {
            interval,
            delay: interval,
            ..Self::default()
        }
    }

    /// Starts the first round without a delay.
    pub fn starting_now(mut self) -> Self {
        self.delay = Duration::ZERO;
        self
    }

    /// Sets the delays after failed rounds. Without a backoff, they equal the interval.
    pub fn with_backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = Some(backoff);
        self
    }

    /// Stops ticking when `stop` is canceled.
    pub fn until(mut self, stop: &CancellationToken) -> Self {
        self.stop = stop.clone();
        self
    }

    /// Waits for the next round. Returns `false` on shutdown. Cancel safe: the next call continues
    /// the same delay.
    pub async fn tick(&mut self) -> bool {
        self.tick_or(pending::<()>()).await.is_some()
    }

    /// Waits like [`tick`](Self::tick), or until `event` completes. Returns `None` on shutdown.
    pub async fn tick_or(&mut self, event: impl Future) -> Option<Tick> {
        let waited = self
            .waiting_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        let tick = tokio::select! {
            biased;
            () = self.stop.cancelled() => return None,
            _ = event => Tick::Event,
            () = sleep(self.delay.saturating_sub(waited)) => Tick::Timer,
        };
        self.failures = if self.has_failed {
            self.failures.saturating_add(1)
        } else {
            0
        };
        self.has_failed = false;
        self.delay = self.interval;
        self.waiting_since = None;
        Some(tick)
    }

    /// Replaces the delay before the next round only.
    pub fn set_delay(&mut self, delay: Duration) {
        self.delay = delay;
    }

    /// Marks the current round as failed, so that the next one follows the backoff. Returns the
    /// number of consecutive failed rounds before this one.
    pub fn fail(&mut self) -> u32 {
        self.has_failed = true;
        if let Some(backoff) = self.backoff {
            self.delay = backoff.delay(self.failures);
        }
        self.failures
    }

    /// Marks the current round as failed, and logs `warning` unless the previous round did so.
    pub fn fail_and_warn(&mut self, warning: String) {
        if self.fail() == 0 || warning != self.last_warning {
            tracing::warn!("{warning}");
            self.last_warning = warning;
        }
    }
}

/// Runs `work` on the runtime's blocking thread pool and returns its result.
pub async fn blocking<T: Send + 'static, E: From<ServerError> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(ServerError::start("run a blocking task"))?
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::io::{Read as _, Seek as _};
    use std::sync::Arc;

    use tokio::time::timeout;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);
    const BACKOFF: Backoff = Backoff {
        initial: Duration::from_secs(1),
        max: Duration::from_secs(4),
    };

    async fn seconds_to_tick(ticker: &mut Ticker) -> u64 {
        let started = Instant::now();
        assert!(ticker.tick().await);
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn each_delay_starts_when_the_previous_round_ends() {
        assert_eq!(seconds_to_tick(&mut Ticker::every(INTERVAL)).await, 10);
        let mut ticker = Ticker::every(INTERVAL).starting_now();
        assert_eq!(seconds_to_tick(&mut ticker).await, 0);
        sleep(3 * INTERVAL).await;
        assert_eq!(seconds_to_tick(&mut ticker).await, 10);
        ticker.set_delay(Duration::from_secs(2));
        assert_eq!(seconds_to_tick(&mut ticker).await, 2);
        assert_eq!(seconds_to_tick(&mut ticker).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_follow_the_backoff_until_a_round_succeeds() {
        let mut ticker = Ticker::every(INTERVAL).with_backoff(BACKOFF);
        for _ in 0..2 {
            assert_eq!(seconds_to_tick(&mut ticker).await, 10);
            for (earlier_failures, delay) in [(0, 1), (1, 2), (2, 4), (3, 4)] {
                assert_eq!(ticker.fail(), earlier_failures);
                assert_eq!(seconds_to_tick(&mut ticker).await, delay);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_event_restarts_the_delay_and_a_canceled_wait_does_not() {
        let mut ticker = Ticker::every(INTERVAL);
        assert_eq!(ticker.tick_or(sleep(INTERVAL / 2)).await, Some(Tick::Event));
        assert_eq!(seconds_to_tick(&mut ticker).await, 10);
        timeout(INTERVAL / 2, ticker.tick()).await.unwrap_err();
        assert_eq!(seconds_to_tick(&mut ticker).await, 5);
        assert_eq!(ticker.tick_or(sleep(2 * INTERVAL)).await, Some(Tick::Timer));
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_ends_a_wait_and_takes_precedence_over_events() {
        let tasks = Tasks::default();
        let mut ticker = Ticker::every(Duration::MAX).until(&tasks.stop_token());
        let close = async {
            sleep(INTERVAL).await;
            tasks.close(INTERVAL).await
        };
        assert_eq!(tokio::join!(ticker.tick(), close), (false, true));
        assert_eq!(ticker.tick_or(ready(())).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_warning_is_logged_again_only_after_a_change_or_a_success() {
        let mut log = Arc::new(tempfile::tempfile().unwrap());
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::clone(&log));
        let _guard = tracing::subscriber::set_default(subscriber.finish());
        let mut ticker = Ticker::every(INTERVAL);
        for warning in [Some("a"), Some("a"), Some("b"), None, Some("b")] {
            assert_eq!(seconds_to_tick(&mut ticker).await, 10);
            if let Some(warning) = warning {
                ticker.fail_and_warn(warning.to_owned());
            }
        }
        let mut text = String::new();
        log.rewind().unwrap();
        log.read_to_string(&mut text).unwrap();
        let logged: String = text
            .lines()
            .filter_map(|line| line.chars().last())
            .collect();
        assert_eq!(logged, "abb");
    }
}
