//! The client's handle to a sync lock, which is released on every path, including cancellation.
//!
//! A sync can be dropped at any point, for example by a timeout or by a consumer that wants only
//! the first entries of a listing. Other clients wait for the lock, so it is then released as an
//! incomplete sync. While the lock is held, it is renewed periodically, so the lock of a client
//! that is killed or partitioned expires within seconds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::ReadStart;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;
use arustio_types::meta::sync::{
    LookupKind, SyncCompletion, SyncLockResult, SyncLookup, SyncPlan, SyncProgress, SyncRequest,
    SyncTarget,
};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex};
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Permission to refresh an entry or a directory from the store, which one client at a time holds.
/// Dropping it releases the lock in the background.
#[derive(Debug)]
pub(crate) struct SyncLock {
    /// The Raft log index that was read before the store is queried. The sync does not overwrite
    /// namespace changes made after it.
    pub(crate) seen: LogIndex,
    /// How the leader wants the store to be checked.
    pub(super) plan: SyncPlan,
    /// The held lock, or `None` if the wait for it timed out and the sync proceeds without it.
    guard: Option<SyncLockGuard>,
    /// The read that the sync serves, if that has to be current.
    start: Option<ReadStart>,
}

/// How long to wait for another client's sync lock (the right to refresh a path from the store)
/// before syncing without the lock.
const SYNC_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a client renews a sync lock (the right to refresh a path from the store)
/// that it holds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// A sync lock (the right to refresh a path from the store) that the metadata service has granted,
/// and the task that renews it.
#[derive(Debug)]
struct SyncLockGuard {
    ticket: LockTicket,
    tasks: ClientTasks,
    _renewal_task: AbortOnDropHandle<()>,
}

/// The handle with which a sync renews its lock and reports its progress.
#[derive(Debug, Clone)]
pub(crate) struct LockTicket {
    metadata: Arc<dyn MetadataClient>,
    pub(super) target: SyncTarget,
    pub(super) number: u64,
    /// A time after the grant of the lock, and before its first request to the store.
    pub(super) granted_at: Instant,
    paused: PausedFlag,
}

/// The flag that is set while a listing waits for its consumer; see [`SyncLock::yield_while`]. It
/// is shared with the task that renews the lock.
type PausedFlag = Arc<OnceLock<Arc<AtomicBool>>>;

/// Acquires sync locks from the leader.
#[derive(Debug)]
pub(crate) struct SyncLocks {
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) tasks: ClientTasks,
    pub(super) entropy: Arc<Entropy>,
}

impl SyncLocks {
    /// Requests a sync lock. Returns `None` if no sync is needed, or if another client is running
    /// it and `waits` is not set. With a `start`, only a sync that started later makes one unnecessary.
    ///
    /// After [`SYNC_LOCK_TIMEOUT`], returns a [`SyncLock`] that holds no lock, so that the caller
    /// syncs concurrently with the holder.
    pub(super) fn acquire_lock(
        &self,
        request: SyncRequest,
        waits: bool,
        start: Option<ReadStart>,
    ) -> BoxFuture<'_, Result<Option<SyncLock>>> {
        Box::pin(async move {
            let started = Instant::now();
            loop {
                let mut attempt = request.clone();
                attempt.since = start.as_ref().map(ReadStart::since);
                if let Some(lookup) = &mut attempt.lookup {
                    lookup.elapsed = lookup.elapsed.saturating_add(started.elapsed());
                }
                let result = self.metadata.acquire_sync_lock(attempt).await;
                if matches!(&result, Err(error) if error.kind() == ErrorKind::PermissionDenied) {
                    // A write grant has been reduced or revoked since its mount was opened.
                    self.mounts.invalidate_all();
                }
                let result = result?;
                match (&start, &result) {
                    (Some(start), SyncLockResult::Fresh { has_unusable, .. }) => {
                        start.add_unusable(*has_unusable)
                    }
                    (
                        Some(start),
                        SyncLockResult::Acquired { at, .. } | SyncLockResult::Busy { at, .. },
                    ) => start.observe(*at),
                    (None, _) => {}
                }
                match result {
                    SyncLockResult::Fresh { .. } => return Ok(None),
                    SyncLockResult::Acquired {
                        ticket, seen, plan, ..
                    } => {
                        let guard = Some(self.guard(request.target, ticket));
                        return Ok(Some(SyncLock {
                            seen,
                            plan,
                            guard,
                            start,
                        }));
                    }
                    SyncLockResult::Busy { .. } if !waits => return Ok(None),
                    SyncLockResult::Busy { .. } if started.elapsed() >= SYNC_LOCK_TIMEOUT => {
                        return Ok(Some(SyncLock {
                            seen: self.metadata.applied_index().await?,
                            plan: SyncPlan::Target,
                            guard: None,
                            start,
                        }));
                    }
                    SyncLockResult::Busy { retry_in, .. } => {
                        // Hundreds of lookups can wait for one listing, and must not slow it down.
                        let wait = retry_in.max(started.elapsed() / 4);
                        let wait = wait.clamp(Duration::from_millis(5), Duration::from_secs(1));
                        let _phase = arustio_client_core::telemetry::timing::store();
                        tokio::time::sleep(self.entropy.jitter(wait)).await;
                    }
                }
            }
        })
    }

    /// Acquires the sync lock (the right to refresh a directory from the store), regardless of how
    /// recently the directory was synced.
    pub(super) async fn force_acquire_lock(
        &self,
        path: &FsPath,
        inode: InodeId,
    ) -> Result<SyncLock> {
        let request = SyncRequest {
            lookup: Some(SyncLookup {
                path: path.clone(),
                kind: LookupKind::Listing,
                unloaded_since: None,
                unit: None,
                walk_depth: None,
                is_recursive: false,
                elapsed: Duration::ZERO,
            }),
            ..SyncRequest::new(SyncTarget::directory(inode), Some(Duration::ZERO))
        };
        let lock = self.acquire_lock(request, true, None).await?;
        // Fail instead of retrying forever if the service never grants the lock.
        lock.ok_or_else(|| {
            let message = "the metadata service required a sync but did not grant the sync lock";
            FsError::on(ErrorKind::Internal, path, message)
        })
    }

    fn guard(&self, target: SyncTarget, number: u64) -> SyncLockGuard {
        let ticket = LockTicket {
            metadata: Arc::clone(&self.metadata),
            target,
            number,
            granted_at: Instant::now(),
            paused: PausedFlag::default(),
        };
        SyncLockGuard {
            _renewal_task: AbortOnDropHandle::new(tokio::spawn(
                ticket.clone().renew_periodically(),
            )),
            tasks: self.tasks.clone(),
            ticket,
        }
    }
}

impl SyncLock {
    /// Allows another client to take over this sync lock whenever `paused` is `true`. The flag is
    /// read only when the lock is renewed, so a short pause rarely causes a takeover. A takeover
    /// only costs a second listing of the store.
    pub(crate) fn yield_while(&self, paused: &Arc<AtomicBool>) {
        if let Some(guard) = &self.guard {
            guard.ticket.paused.get_or_init(|| Arc::clone(paused));
        }
    }

    /// Returns the lock's ticket, or `None` if no lock is held.
    pub(crate) fn ticket(&self) -> Option<LockTicket> {
        self.guard.as_ref().map(|guard| guard.ticket.clone())
    }

    /// Drops a lock that the leader has already released.
    pub(super) fn mark_released(mut self) {
        self.guard = None;
    }

    /// Releases the lock without recording a sync of its target.
    pub(crate) async fn release(self) {
        self.release_with(SyncCompletion::default()).await;
    }

    /// Releases the lock, and reports what the sync covered.
    pub(crate) async fn release_with(mut self, coverage: SyncCompletion) {
        if let Some(start) = &self.start {
            start.add_unusable(coverage.has_unusable);
        }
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
    async fn release(&self, coverage: SyncCompletion) {
        let LockTicket {
            metadata,
            target,
            number,
            ..
        } = &self.ticket;
        if let Err(error) = metadata
            .release_sync_lock(target.clone(), *number, coverage)
            .await
        {
            tracing::debug!(%error, "failed to release the sync lock");
        }
    }
}

impl LockTicket {
    /// Renews the lock and reports `progress`. Returns `false` if the lock was lost.
    pub(super) async fn renew(&self, progress: SyncProgress) -> Result<bool> {
        let request = SyncRequest {
            keep: Some(self.number),
            paused: self
                .paused
                .get()
                .is_some_and(|flag| flag.load(Ordering::Relaxed)),
            progress,
            ..SyncRequest::new(self.target.clone(), Some(Duration::ZERO))
        };
        let result = self.metadata.acquire_sync_lock(request).await?;
        Ok(matches!(result, SyncLockResult::Acquired { .. }))
    }

    /// Returns whether another client may take the lock over while its sync is paused.
    pub(super) fn may_yield(&self) -> bool {
        self.paused.get().is_some()
    }

    /// Renews the lock every [`RENEWAL_INTERVAL`] until the task is aborted.
    async fn renew_periodically(self) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = self.renew(SyncProgress::default()).await {
                tracing::debug!(%error, "failed to renew the sync lock");
            }
        }
    }
}
