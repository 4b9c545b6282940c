//! Acquires and releases cluster locks, and passes a file's data from one holder to the next.
//!
//! A release publishes this mount's changes first, and an acquisition revalidates its caches. Both
//! run as tasks, because a signal can end the request that has started them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_client::LockLease;
use arustio_client::{ErrorKind, FsError};
use arustio_types::meta::{LockKey, LockMode};
use arustio_types::{FileId, FsPath};
use futures::FutureExt as _;
use rustix::io::Errno;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::file::{Key, LockedFile};
use super::ranges::Lock;
use super::version;
use crate::errno::{self, Result};
use crate::file::{OnLock, Scope, WriteMode, WrittenFile};
use crate::handles::FileHandle;
use crate::inode::Inode;
use crate::namespace::Namespace;
use crate::publish::Publisher;
use crate::staging::Change;
use crate::writes::Writes;

/// The delay before a waiting request tries again during an outage.
pub(super) const OUTAGE_BACKOFF: Duration = Duration::from_secs(1);
/// The delay before a failed release is retried.
const RELEASE_BACKOFF: Duration = Duration::from_secs(5);
/// Bounds the load on the leader when a process with thousands of locks exits or idles.
const MAX_BACKGROUND_REQUESTS: usize = 32;

/// Prevents a release of the cluster lock until the request that has acquired it has used it.
pub(super) type Acquired = OwnedMutexGuard<()>;

#[derive(Debug)]
pub(super) struct ClusterLocks {
    writes: Arc<Writes>,
    publisher: Arc<Publisher>,
    namespace: Arc<Namespace>,
    /// Held while the caches are expired, so that a second acquisition does not return earlier.
    expiring: AsyncMutex<()>,
    background: Semaphore,
    /// Whether the mount is read-only, which makes all its locks local.
    is_read_only: bool,
}

impl ClusterLocks {
    pub(super) fn new(writes: Arc<Writes>, is_read_only: bool) -> Self {
        Self {
            publisher: Arc::clone(&writes.publisher),
            namespace: Arc::clone(&writes.publisher.namespace),
            writes,
            expiring: AsyncMutex::default(),
            background: Semaphore::new(MAX_BACKGROUND_REQUESTS),
            is_read_only,
        }
    }

    /// Publishes a file that is about to be locked, if other hosts do not know it yet.
    pub(super) async fn create_if_new(&self, inode: &Arc<Inode>) -> Result<()> {
        if let Some(entry) = inode.entry().filter(|_| inode.is_placeholder()) {
            // Other hosts do not know a placeholder, so its lock would not exclude them.
            self.publisher.unsaved.check_file(&entry, "lock").await?;
            return Err(Errno::STALE);
        }
        defer_truncation(inode);
        if inode.version().is_some() {
            return Ok(());
        }
        let publisher = Arc::clone(&self.publisher);
        let inode = Arc::clone(inode);
        let publish = async move { publisher.publish(&inode, Scope::All).await };
        self.publisher
            .tasks
            .run(publish)
            .await
            .unwrap_or(Err(Errno::IO))
    }

    /// Acquires the cluster lock that `lock` needs, and moves `handle` to the current version.
    /// Returns `None` if another host holds it.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        file: &Arc<LockedFile>,
        handle: &Arc<FileHandle>,
        lock: Lock,
    ) -> Result<Option<Acquired>, FsError> {
        let transition = Arc::clone(&file.transition).lock_owned().await;
        let this = Arc::clone(self);
        let file = Arc::clone(file);
        let handle = Arc::clone(handle);
        let acquire = async move {
            let is_granted = this.acquire_locked(&file, &handle, lock).await?;
            Ok(is_granted.then_some(transition))
        };
        let acquired = self.publisher.tasks.run(acquire.boxed()).await;
        acquired.unwrap_or_else(|| Err(FsError::new(ErrorKind::Closed, "the mount is stopping")))
    }

    async fn acquire_locked(
        &self,
        file: &LockedFile,
        handle: &FileHandle,
        lock: Lock,
    ) -> Result<bool, FsError> {
        let inode = &handle.inode;
        let Some(key) = self.cluster_key(file, inode) else {
            return self.grant_locally(file, handle, lock).await;
        };
        // A second inode of the file ends the retention, so that it sees the changes to the first.
        file.state().add_inode(inode);
        file.state().lower_usable();
        // Other hosts get their turn between two holders on this one.
        if self.release_locked(file).await.is_err() && file.state().has_surplus() {
            let message =
                "the previous holder's changes or its unlock are still pending; try again";
            return Err(FsError::new(ErrorKind::Unavailable, message));
        }
        let before = file.state().held;
        // A request that gets no response may have been applied.
        file.state().held = before.max(Some(lock.mode));
        let path = path_of(inode);
        let request = || self.namespace.support.lock(key, &path, lock.mode);
        let grant = match self.namespace.retry().run(request).await {
            Ok(Some(grant)) => grant,
            Ok(None) => {
                file.state().record_conflict(before);
                let _retried_later = self.release_locked(file).await;
                return Ok(false);
            }
            Err(error) if is_local_only(&error) => {
                file.state().held = before;
                return self.grant_locally(file, handle, lock).await;
            }
            Err(error) => return Err(error),
        };
        self.check_lease(file);
        file.state().lease = Some(grant.lease);
        if file.state().usable.is_none() {
            let _expiring = self.expiring.lock().await;
            let inodes = Arc::clone(&self.publisher.inodes);
            let _only_fails_at_shutdown = spawn_blocking(move || inodes.expire_all()).await;
        }
        if !file.state().is_checked(lock.handle) {
            let current = inode.entry().and_then(|it| self.publisher.inodes.find(&it));
            if let Some(current) = current
                .filter(|it| Key::of(it) == file.key && (it.is_open() || it.is_unpublished()))
            {
                file.state().add_inode(&current);
            }
            self.check_version(handle, grant.id).await?;
            self.confirm_truncation(handle).await?;
            handle.accept_remote_appends();
        }
        Ok(true)
    }

    /// Prepares a lock that applies only within this mount. Under `names.ttl`, it sends no request.
    async fn grant_locally(
        &self,
        file: &LockedFile,
        handle: &FileHandle,
        lock: Lock,
    ) -> Result<bool, FsError> {
        let is_checked = file.state().is_checked(lock.handle);
        if !is_checked && !handle.inode.settings().allows_stale_lookups {
            version::show_current(&self.publisher, handle).await?;
        }
        Ok(true)
    }

    /// Ensures that a new holder that has opened the file with `O_TRUNC` starts with an empty file,
    /// and that a waiter's truncation does not hide the previous holder's data from any other.
    async fn confirm_truncation(&self, handle: &FileHandle) -> Result<(), FsError> {
        let inode = &handle.inode;
        let is_first = !handle.has_locked.swap(true, Ordering::SeqCst);
        let staging = inode.staging();
        match staging.map(|it| it.state().lock_granted(handle.mode, is_first)) {
            Some(OnLock::Truncate) => self.truncate(inode).await,
            Some(OnLock::Publish) => version::publish_earlier_changes(&self.publisher, inode).await,
            Some(OnLock::Nothing) | None => Ok(()),
        }
    }

    async fn truncate(&self, inode: &Arc<Inode>) -> Result<(), FsError> {
        self.writes
            .apply(inode, Change::Resize(0), WriteMode::Replace.into())
            .await
            .map_err(|errno| errno::disk_error(errno.into()))?;
        self.publisher.kernel.invalidate_attributes(inode.number);
        Ok(())
    }

    /// Makes `handle` show the current version. `current` is the id that the file had when the lock
    /// was granted, if it existed.
    async fn check_version(
        &self,
        handle: &FileHandle,
        current: Option<FileId>,
    ) -> Result<(), FsError> {
        let inode = &handle.inode;
        let has_name = version::show_current(&self.publisher, handle).await?;
        inode.io().is_deleted = !has_name && current.is_none();
        match current {
            _ if has_name => {}
            None => self.publisher.inodes.detach(inode),
            Some(id) if id == inode.id() || inode.has_state(WrittenFile::is_replacing) => {}
            Some(_) => return Err(version::reject_outdated(&self.publisher, inode)),
        }
        Ok(())
    }

    /// Records that `lock`, which was requested at `started`, is not available. Logs its path and
    /// holder if the wait is long.
    pub(super) fn report_wait(
        &self,
        file: &LockedFile,
        inode: &Inode,
        lock: Lock,
        started: Instant,
    ) {
        let Some(waited) = file.state().wait.record(started, Instant::now()) else {
            return;
        };
        let path = path_of(inode);
        let log = move |holder: &str| {
            let seconds = waited.as_secs();
            tracing::warn!(
                "waiting for the lock on {path} for {seconds} s; it is held by {holder}"
            );
        };
        let local = file.state().ranges.conflict(&lock);
        if let Some(held) = local {
            log(&format!("{} on this mount", process_name(held.pid)));
        } else if let Key::Stored(key) = file.key {
            let support = Arc::clone(&self.namespace.support);
            self.publisher.tasks.spawn_cancellable(async move {
                match support.test_lock(key).await.map(|state| state.holder) {
                    Ok(Some(held)) => log(&format!(
                        "host {:?} (user {:?}, session {})",
                        held.request.host, held.user, held.session
                    )),
                    Ok(None) => log("no other host at the moment"),
                    Err(error) => log(&format!("an unknown host: {error}")),
                }
            });
        }
    }

    /// Returns the key of the file's cluster lock, or `None` if its locks are local.
    fn cluster_key(&self, file: &LockedFile, inode: &Inode) -> Option<LockKey> {
        let settings = inode.settings();
        match file.key {
            _ if self.is_read_only => None,
            Key::Stored(key)
                if settings.writable || !settings.confirmed || file.state().held.is_some() =>
            {
                Some(key)
            }
            _ => None,
        }
    }

    /// Waits until another attempt to acquire the cluster lock may succeed.
    pub(super) async fn wait(&self, file: &LockedFile, mode: LockMode) {
        if let Key::Stored(key) = file.key
            && self
                .namespace
                .support
                .wait_for_lock(key, mode)
                .await
                .is_err()
        {
            sleep(OUTAGE_BACKOFF).await;
        }
    }

    /// Returns the mode in which other hosts have locked the file.
    pub(super) async fn held_elsewhere(
        &self,
        file: &LockedFile,
        inode: &Inode,
    ) -> Result<Option<LockMode>> {
        let Some(key) = self.cluster_key(file, inode) else {
            return Ok(None);
        };
        let request = || self.namespace.support.test_lock(key);
        match self.namespace.retry().run(request).await {
            Ok(test) => Ok(test.held),
            Err(error) if is_local_only(&error) => Ok(None),
            Err(error) => Err(errno::log(error)),
        }
    }

    /// Releases or downgrades the cluster lock if it is stronger than the local locks need.
    pub(super) async fn release_unused(&self, file: &LockedFile) -> Result<()> {
        if !file.state().has_surplus() {
            return Ok(());
        }
        let _transition = file.transition.lock().await;
        self.release_locked(file).boxed().await
    }

    /// Runs [`Self::release_unused`] in the background.
    pub(super) fn start_release(self: &Arc<Self>, file: &Arc<LockedFile>) {
        if file.state().has_surplus() {
            let this = Arc::clone(self);
            let file = Arc::clone(file);
            self.publisher.tasks.spawn(async move {
                let _retried_later = this.release_unused(&file).await;
            });
        }
    }

    async fn release_locked(&self, file: &LockedFile) -> Result<()> {
        self.check_lease(file);
        let (key, mode, inodes) = match (file.key, &*file.state()) {
            (Key::Stored(key), state) if state.has_surplus() => {
                (key, state.usable, state.inodes.clone())
            }
            _ => return Ok(()),
        };
        let postpone = |errno| {
            file.state().retry_at = Some(Instant::now() + RELEASE_BACKOFF);
            errno
        };
        let mut result = Ok(());
        for inode in inodes.iter().filter(|inode| inode.is_unpublished()) {
            // A poller may be between its `open` and its lock request.
            if inode.version().is_some_and(|version| version.size == 0) {
                defer_truncation(inode);
            }
            if let Err(errno) = self.publisher.publish(inode, Scope::All).await {
                // A later `close` would overwrite the next holder's changes.
                let is_complete = inode.has_state(WrittenFile::is_complete);
                if errno != Errno::STALE && is_complete && inode.io().writers > 0 {
                    return Err(postpone(errno));
                }
                result = Err(errno);
            }
        }
        let granted_at = file.state().granted_at;
        if let Some(granted_at) = granted_at {
            // The holder may have been killed while it was closing or renaming other files.
            self.publisher.tasks.abandoned.wait_since(granted_at).await;
            if self.writes.has_deferred_closes.load(Ordering::SeqCst) {
                self.publisher.publish_closed().await.map_err(postpone)?;
            }
        }
        if mode.is_none() {
            file.state().fence_guard = None;
        }
        let _permit = self.background.acquire().await;
        let release = self
            .namespace
            .retry()
            .run(|| self.namespace.support.unlock(key, mode));
        // The client releases all locks when it closes its session.
        let released = self
            .publisher
            .tasks
            .stopping
            .run_until_cancelled(release)
            .await;
        if let Some(Err(error)) = released
            && !is_local_only(&error)
        {
            return Err(postpone(errno::log(error.during("unlock"))));
        }
        let mut state = file.state();
        state.held = mode;
        if mode.is_none() {
            state.lease = None;
            state.granted_at = None;
            for inode in state.inodes.drain(..) {
                inode.io().lock_lease = None;
            }
        }
        result
    }

    /// Waits while the lease of the file's cluster lock is in doubt, and then checks it.
    pub(super) async fn confirm_lease(&self, file: &LockedFile) -> Result<()> {
        let is_in_doubt = || {
            file.state()
                .lease
                .as_ref()
                .is_some_and(LockLease::is_in_doubt)
        };
        self.namespace.retry().wait_while(is_in_doubt).await?;
        self.check_lease(file);
        Ok(())
    }

    /// Fences the file's holders and its unpublished data if the lease has expired.
    pub(super) fn check_lease(&self, file: &LockedFile) {
        let mut state = file.state();
        if state.lease.take_if(|lease| lease.is_lost()).is_none() {
            return;
        }
        state.granted_at = None;
        if let (Some(pid), Some(inode)) = (state.fence_holders(), state.inodes.first()) {
            tracing::warn!(
                "{} lost the lock on {} because this mount's lease expired; the mount replaces no \
                 file until that lock is closed, so restart its program",
                process_name(pid),
                path_of(inode)
            );
        }
        for inode in state.inodes.drain(..) {
            if inode.is_unpublished() {
                self.publisher.inodes.detach(&inode);
            } else {
                inode.io().lock_lease = None;
            }
        }
    }

    /// Checks the lease, retries a failed release, and yields a retained lock to another host.
    pub(super) fn maintain(self: &Arc<Self>, file: &Arc<LockedFile>) {
        self.check_lease(file);
        let mut state = file.state();
        state.lower_usable();
        let is_due = state.retry_at.is_none_or(|at| at <= Instant::now());
        let should_poll = state.start_poll();
        drop(state);
        if is_due && file.transition.try_lock().is_ok() {
            self.start_release(file);
        }
        if should_poll && let Key::Stored(key) = file.key {
            let this = Arc::clone(self);
            let file = Arc::clone(file);
            self.publisher.tasks.spawn_cancellable(async move {
                let _permit = this.background.acquire().await;
                let test = this.namespace.support.test_lock(key).await;
                file.state()
                    .finish_poll(test.is_ok_and(|test| test.is_wanted));
                this.start_release(&file);
            });
        }
    }
}

/// Makes a bare truncation of `inode` wait for its lock.
fn defer_truncation(inode: &Inode) {
    if let Some(staging) = inode.staging() {
        staging.state_between_writes().lock_requested();
    }
}

/// Returns the last known path of a file.
fn path_of(inode: &Inode) -> FsPath {
    let entry = inode.entry();
    let path = entry.and_then(|entry| entry.parent.location().0.join(&entry.name).ok());
    let path = path.or_else(|| Some(inode.version()?.path.clone()));
    path.unwrap_or_else(FsPath::root)
}

/// Names a lock's process for the log. Its id is 0 if it is outside this PID namespace.
fn process_name(pid: u32) -> String {
    match pid {
        0 => "a process".to_owned(),
        _ => format!("process {pid}"),
    }
}

/// Returns whether `error` means that this mount cannot have a cluster lock on the file.
fn is_local_only(error: &FsError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::ReadOnly
    )
}
