//! The client's handle to a sync lock, which is released on every path, including cancellation.
//!
//! A sync can be dropped at any point, for example by a timeout or by a consumer that wants only
//! the first entries of a listing. Other clients wait for the lock, so it is then released as an
//! incomplete sync. While the lock is held, it is renewed periodically, so the lock of a client
//! that is killed or partitioned expires within seconds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_types::LogIndex;
use arustio_types::meta::sync::{SyncCompletion, SyncRequest, SyncTarget};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::metadata::MetadataClient;
use crate::runtime::tasks::ClientTasks;

/// Permission to refresh an entry or a directory from the store, which one client at a time holds.
/// Dropping it releases the lock in the background.
#[derive(Debug)]
pub(crate) struct SyncLock {
    /// The Raft log index that was read before the store is queried. The sync does not overwrite
    /// namespace changes made after it.
    pub(crate) seen: LogIndex,
    /// When the lock was requested.
    pub(crate) requested_at: Instant,
    /// The held lock, or `None` if the wait for it timed out and the sync proceeds without it.
    pub(super) guard: Option<SyncLockGuard>,
}

/// The interval at which a client renews a sync lock (the right to refresh a path from the store)
/// that it holds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// A sync lock (the right to refresh a path from the store) that the metadata service has granted,
/// and the task that renews it.
#[derive(Debug)]
pub(super) struct SyncLockGuard {
    metadata: Arc<dyn MetadataClient>,
    tasks: ClientTasks,
    target: SyncTarget,
    ticket: u64,
    paused: PausedFlag,
    _renewal_task: AbortOnDropHandle<()>,
}

/// The flag that is set while a listing waits for its consumer; see [`SyncLock::yield_while`]. It
/// is shared with the task that renews the lock.
type PausedFlag = Arc<OnceLock<Arc<AtomicBool>>>;

impl SyncLock {
    /// Allows another client to take over this sync lock whenever `paused` is `true`. The flag is
    /// read only when the lock is renewed, so a short pause rarely causes a takeover. A takeover
    /// only costs a second listing of the store.
    pub(crate) fn yield_while(&self, paused: &Arc<AtomicBool>) {
        if let Some(guard) = &self.guard {
            guard.paused.get_or_init(|| Arc::clone(paused));
        }
    }

    /// Returns the request that renews the sync lock after a pause, or `None` if no lock is held.
    pub(crate) fn renewal(&self) -> Option<SyncRequest> {
        self.guard.as_ref().map(|guard| SyncRequest {
            target: guard.target.clone(),
            max_age: Some(Duration::ZERO),
            keep: Some(guard.ticket),
            paused: false,
        })
    }

    /// Releases the lock. `complete` is whether the sync finished and its results were applied to
    /// the namespace.
    pub(crate) async fn release(self, complete: bool) {
        let below = Vec::new();
        self.release_with(SyncCompletion { complete, below }).await;
    }

    /// Releases the lock, and reports what the sync covered.
    pub(crate) async fn release_with(mut self, coverage: SyncCompletion) {
        if let Some(guard) = &self.guard {
            guard.release(coverage).await;
        }
        self.guard = None;
    }
}

impl Drop for SyncLock {
    fn drop(&mut self) {
        if let Some(guard) = self.guard.take() {
            let tasks = guard.tasks.clone();
            tasks.lingering(async move { guard.release(SyncCompletion::default()).await });
        }
    }
}

impl SyncLockGuard {
    pub(super) fn new(
        metadata: Arc<dyn MetadataClient>,
        tasks: ClientTasks,
        target: SyncTarget,
        ticket: u64,
    ) -> Self {
        let paused = PausedFlag::default();
        let renewals = renew_periodically(
            Arc::clone(&metadata),
            target.clone(),
            ticket,
            Arc::clone(&paused),
        );
        Self {
            metadata,
            tasks,
            target,
            ticket,
            paused,
            _renewal_task: AbortOnDropHandle::new(tokio::spawn(renewals)),
        }
    }

    async fn release(&self, coverage: SyncCompletion) {
        let target = self.target.clone();
        if let Err(error) = self.metadata.end_sync(target, self.ticket, coverage).await {
            tracing::debug!(%error, "failed to release the sync lock");
        }
    }
}

/// Renews the sync lock (the right to refresh `target` from the store) every [`RENEWAL_INTERVAL`]
/// until the task is aborted. Each renewal reports whether the sync is `paused`.
async fn renew_periodically(
    metadata: Arc<dyn MetadataClient>,
    target: SyncTarget,
    ticket: u64,
    paused: PausedFlag,
) {
    loop {
        tokio::time::sleep(RENEWAL_INTERVAL).await;
        let request = SyncRequest {
            target: target.clone(),
            max_age: Some(Duration::ZERO),
            keep: Some(ticket),
            paused: paused
                .get()
                .is_some_and(|flag| flag.load(Ordering::Relaxed)),
        };
        if let Err(error) = metadata.begin_sync(request).await {
            tracing::debug!(%error, "failed to renew the sync lock");
        }
    }
}
