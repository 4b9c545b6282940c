//! Tracks whether other readers wait for the data that a reader fetches. If none does, the data is
//! sent to the cache in fewer and larger requests.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long other readers of a file are expected to show up, from a node's first response.
const ARRIVAL_WINDOW: Duration = Duration::from_millis(300);

/// What block nodes have reported about the other readers of one file version.
#[derive(Debug, Default)]
pub(crate) struct FillDemand {
    state: Mutex<DemandState>,
}

#[derive(Debug, Default)]
struct DemandState {
    first_response: Option<Instant>,
    last_awaited: Option<Instant>,
}

impl FillDemand {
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

    /// Returns `true` if no other reader seems to need the data. This requires that other readers
    /// have had time to start, and that no node has reported a waiting reader within the last
    /// `lease_ttl`.
    pub(crate) fn has_no_waiters(&self, lease_ttl: Duration) -> bool {
        let state = self.state.lock();
        (state.first_response).is_some_and(|at| at.elapsed() >= ARRIVAL_WINDOW)
            && (state.last_awaited).is_none_or(|at| at.elapsed() >= lease_ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_are_assumed_at_the_start_and_for_one_lease_after_a_report() {
        const LEASE_TTL: Duration = Duration::from_secs(3);
        let demand = FillDemand::default();
        demand.record_response(false);
        assert!(!demand.has_no_waiters(LEASE_TTL));
        tokio::time::advance(ARRIVAL_WINDOW).await;
        assert!(demand.has_no_waiters(LEASE_TTL));
        demand.record_response(true);
        demand.record_response(false);
        assert!(!demand.has_no_waiters(LEASE_TTL));
        tokio::time::advance(LEASE_TTL).await;
        assert!(demand.has_no_waiters(LEASE_TTL));
    }
}
