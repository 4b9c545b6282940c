//! Tracks whether other readers wait for the data that a reader fetches. If none does, the data is
//! sent to the cache in fewer and larger requests.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// What block nodes have reported about the other readers of one file version.
#[derive(Debug, Default)]
pub struct FillDemand {
    state: Mutex<DemandState>,
}

#[derive(Debug, Default)]
struct DemandState {
    has_response: bool,
    last_awaited: Option<Instant>,
}

impl FillDemand {
    /// Records a node's response to data that this reader sent to the cache. `has_waiters` is
    /// whether other readers are waiting for more.
    pub(crate) fn record_response(&self, has_waiters: bool) {
        let mut state = self.state.lock();
        state.has_response = true;
        if has_waiters {
            state.last_awaited = Some(Instant::now());
        }
    }

    /// Returns `true` if no other reader seems to need the data. This requires that a node has
    /// responded, and that none has reported a waiting reader within the last `lease_ttl`.
    pub fn has_no_waiters(&self, lease_ttl: Duration) -> bool {
        let state = self.state.lock();
        state.has_response && (state.last_awaited).is_none_or(|at| at.elapsed() >= lease_ttl)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_are_assumed_at_the_start_and_for_one_lease_after_a_report() {
        const LEASE_TTL: Duration = Duration::from_secs(3);
        let demand = FillDemand::default();
        assert!(!demand.has_no_waiters(LEASE_TTL));
        demand.record_response(false);
        assert!(demand.has_no_waiters(LEASE_TTL));
        demand.record_response(true);
        demand.record_response(false);
        assert!(!demand.has_no_waiters(LEASE_TTL));
        tokio::time::advance(LEASE_TTL).await;
        assert!(demand.has_no_waiters(LEASE_TTL));
    }
}
