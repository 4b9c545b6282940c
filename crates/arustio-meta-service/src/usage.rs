//! The leader's record of the traffic that clients report.
//!
//! It is not replicated, so it starts at zero in every Raft term. Prometheus retains the history.

mod clients;
mod ledger;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::Instant;

use self::ledger::Ledger;

/// The ledger, and the term in which this server started it as the leader.
#[derive(Debug, Default)]
pub(crate) struct ClusterUsage(Mutex<Option<(u64, Ledger)>>);

impl ClusterUsage {
    /// Locks the ledger, and first replaces one from before `term` with an empty one.
    pub(crate) fn ledger(&self, term: u64) -> MappedMutexGuard<'_, Ledger> {
        MutexGuard::map(self.0.lock(), |current| {
            current.take_if(|(started_in, _)| *started_in < term);
            let (_, ledger) = current.get_or_insert_with(|| (term, Ledger::new(Instant::now())));
            ledger
        })
    }

    /// Frees a ledger from before `term`.
    pub(crate) fn expire(&self, term: u64) {
        self.0.lock().take_if(|(started_in, _)| *started_in < term);
    }
}
