//! Decides whether cache fills apply backpressure to a reader, based on whether nodes report other
//! readers waiting for its data.
//!
//! A sole reader is never slowed down by filling the cache: data that does not fit in the fill
//! buffer is dropped (R4). If other readers are waiting, every dropped byte has to be read from the
//! store again (R5), so the reader waits a limited time for buffer space instead.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Sets how long a reader initially waits for buffer space to send fetched data to the cache. The
/// wait is the `read.fill_wait` setting divided by this, 100 ms for the default of 5 s. It applies
/// until the reader knows whether other readers need the data.
///
/// The wait scales with the setting because a longer `read.fill_wait` implies slower peers.
const INITIAL_WAIT_DIVISOR: u32 = 50;
/// Sets how long a reader that fills the cache expects other readers of the same file to show up,
/// counted from the node's first response. The period is this multiple of the initial wait (see
/// `INITIAL_WAIT_DIVISOR`), or 300 ms by default.
const ARRIVAL_WINDOW_FACTOR: u32 = 3;

/// Tracks whether other readers are waiting for the file data that this reader is fetching into the
/// cache. There is one tracker per file version.
#[derive(Debug)]
pub(crate) struct FillDemand {
    initial_wait: Duration,
    state: Mutex<DemandState>,
}

#[derive(Debug, Default)]
struct DemandState {
    first_response: Option<Instant>,
    last_awaited: Option<Instant>,
}

impl FillDemand {
    /// Creates a tracker of waiting readers. `fill_wait` is the `read.fill_wait` setting: how long
    /// a reader waits for data that another client is fetching.
    pub(crate) fn new(fill_wait: Duration) -> Self {
        Self {
            initial_wait: fill_wait / INITIAL_WAIT_DIVISOR,
            state: Mutex::default(),
        }
    }

    /// Records a node's response to data that this reader sent to the cache. `has_waiters` is
    /// whether other readers are waiting for more.
    pub(crate) fn record_response(&self, has_waiters: bool) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.first_response.get_or_insert(now);
        if has_waiters {
            state.last_awaited = Some(now);
        }
    }

    /// Returns how long the reader should wait for buffer space before it drops fetched data
    /// instead of caching it. If a node reported waiting readers within the last `lease_ttl`, this
    /// is half of `lease_ttl`. Otherwise it is a short time at the start of the read, and zero
    /// later.
    pub(crate) fn max_buffer_wait(&self, lease_ttl: Duration) -> Duration {
        let state = self.state.lock();
        let has_recent_waiters = state
            .last_awaited
            .is_some_and(|at| at.elapsed() < lease_ttl);
        let arrival_window = self.initial_wait * ARRIVAL_WINDOW_FACTOR;
        let window_elapsed = state
            .first_response
            .is_some_and(|at| at.elapsed() >= arrival_window);
        match (has_recent_waiters, window_elapsed) {
            (true, _) => lease_ttl / 2,
            (false, false) => self.initial_wait,
            (false, true) => Duration::ZERO,
        }
    }

    /// Returns `true` if no other reader seems to need the data. This requires that other readers
    /// have had time to start, and that no node has reported a waiting reader within the last
    /// `lease_ttl`.
    pub(crate) fn has_no_waiters(&self, lease_ttl: Duration) -> bool {
        self.max_buffer_wait(lease_ttl).is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn r4_fill_backpressure_applies_only_while_other_readers_may_be_waiting() {
        const LEASE_TTL: Duration = Duration::from_secs(3);
        let demand = FillDemand::new(Duration::from_secs(5));
        let initial_wait = Duration::from_millis(100);
        assert_eq!(demand.max_buffer_wait(LEASE_TTL), initial_wait);
        demand.record_response(false);
        assert_eq!(demand.max_buffer_wait(LEASE_TTL), initial_wait);
        tokio::time::advance(Duration::from_millis(300)).await;
        assert_eq!(demand.max_buffer_wait(LEASE_TTL), Duration::ZERO);
        assert!(demand.has_no_waiters(LEASE_TTL));
        demand.record_response(true);
        assert!(!demand.has_no_waiters(LEASE_TTL));
        demand.record_response(false);
        assert_eq!(demand.max_buffer_wait(LEASE_TTL), LEASE_TTL / 2);
        tokio::time::advance(LEASE_TTL).await;
        assert_eq!(demand.max_buffer_wait(LEASE_TTL), Duration::ZERO);
    }
}
