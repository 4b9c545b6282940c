//! The leader's record of the traffic that clients report (ADR 0061).
//!
//! Reports change only the in-memory [`Ledger`]. Its totals are saved through the Raft log
//! periodically, before a summary shows them and before a planned change of leader, and each new
//! leader continues from the saved totals (guarantee O2).
//!
//! The `saving` lock is taken before the `ledger` lock.

mod clients;
mod ledger;

use std::time::Duration;

use arustio_meta::namespace::Namespace;
use arustio_meta::store::{RaftRole, ReadOptions, StoreError};
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_proto::convert;
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_types::{SystemClock, WallClock as _};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub(crate) use self::ledger::Ledger;

/// How long a save may delay a summary, a change of leader or a shutdown.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The usage that clients have reported, while this server is the leader.
#[derive(Debug, Default)]
pub(crate) struct ClusterUsage {
    /// The ledger, and the Raft term in which it was loaded.
    ledger: Mutex<Option<(u64, Ledger)>>,
    /// Held during a save, so that older totals never replace newer ones.
    saving: tokio::sync::Mutex<()>,
}

impl ClusterUsage {
    /// Runs `work` on the ledger of the current term, and loads the saved totals first if needed.
    /// Fails if this server is not the leader.
    pub(crate) async fn with_ledger<T>(
        &self,
        store: &Consensus<Namespace>,
        work: impl FnOnce(&mut Ledger) -> T,
    ) -> Result<T, StoreError> {
        loop {
            let term = leader_term(store)?;
            if let Some((loaded_in, ledger)) = &mut *self.ledger.lock()
                && *loaded_in == term
            {
                return Ok(work(ledger));
            }
            // The previous leader's last save may not have been applied here yet.
            store.wait_until_readable(ReadOptions::default()).await?;
            let loaded = load(store);
            let mut ledger = self.ledger.lock();
            if ledger
                .as_ref()
                .is_none_or(|(loaded_in, _)| *loaded_in < term)
            {
                *ledger = Some((term, loaded));
            }
        }
    }

    /// Saves the totals if this server is the leader and they have changed. A failure is only
    /// logged, because the next save includes everything.
    pub(crate) async fn save(&self, store: &Consensus<Namespace>) {
        match timeout(SAVE_TIMEOUT, self.try_save(store)).await {
            Ok(Ok(()) | Err(StoreError::NotLeader { .. })) => {}
            Ok(Err(error)) => tracing::debug!(%error, "failed to save the usage totals"),
            Err(_) => tracing::debug!("saving the usage totals timed out"),
        }
    }

    /// Sets the totals to zero, clears the history and saves the result. Fails if this server is
    /// not the leader.
    pub(crate) async fn reset(&self, store: &Consensus<Namespace>) -> Result<(), StoreError> {
        let term = leader_term(store)?;
        self.with_ledger(store, |ledger| {
            ledger.reset(Instant::now(), SystemClock.now())
        })
        .await?;
        self.try_save(store).await?;
        // A new term discards the ledger, so the reset may not have been saved.
        if leader_term(store)? != term {
            return Err(StoreError::NotLeader { leader: None });
        }
        Ok(())
    }

    /// Frees the ledger of a server that is no longer the leader.
    pub(crate) fn release_if_follower(&self, store: &Consensus<Namespace>) {
        let mut ledger = self.ledger.lock();
        if leader_term(store).is_err() {
            *ledger = None;
        }
    }

    async fn try_save(&self, store: &Consensus<Namespace>) -> Result<(), StoreError> {
        let _saving = self.saving.lock().await;
        let term = leader_term(store)?;
        let unsaved = match &*self.ledger.lock() {
            Some((loaded_in, ledger)) if *loaded_in == term => ledger.unsaved_totals(),
            _ => None,
        };
        let Some((revision, totals)) = unsaved else {
            return Ok(());
        };
        let context = RequestContext {
            deadline: SAVE_TIMEOUT,
            now: SystemClock.now(),
            ..RequestContext::default()
        };
        let command = Command::SaveUsage(convert::encode_usage_totals(&totals));
        let outcome = store.propose(context, command).await?.outcome;
        if let Some((loaded_in, ledger)) = &mut *self.ledger.lock()
            && *loaded_in == term
            && outcome == Outcome::Done
        {
            ledger.mark_saved(revision);
        }
        Ok(())
    }
}

fn leader_term(store: &Consensus<Namespace>) -> Result<u64, StoreError> {
    let status = store.status();
    let leader = status.leader;
    let term = (status.role == RaftRole::Leader).then_some(status.term);
    term.ok_or(StoreError::NotLeader { leader })
}

/// Returns a ledger with the saved totals. Unreadable totals must not stop the counting, so they are
/// replaced.
fn load(store: &Consensus<Namespace>) -> Ledger {
    let read = || -> Result<_, Box<dyn std::error::Error>> {
        let bytes = store.with_state(Namespace::usage_totals)?;
        let decoded = bytes.map(|bytes| convert::decode_usage_totals(&bytes));
        Ok(decoded.transpose()?)
    };
    let saved = read().unwrap_or_else(|error| {
        tracing::warn!("failed to read the saved usage totals, so they restart at zero: {error}");
        None
    });
    Ledger::new(saved, Instant::now(), SystemClock.now())
}
