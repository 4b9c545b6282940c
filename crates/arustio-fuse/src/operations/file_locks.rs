//! `flock` and `fcntl` locks. See `docs/design/mount.md`.
//!
//! [`ranges`] arbitrates between the processes of this mount. A process gets its lock only while the
//! mount holds the file's *cluster lock* in at least that mode, which [`cluster`] acquires from the
//! metadata service and releases.
//!
//! Lock order: a file's `transition`, then `waiting` or `table`, then the file's `state`.

mod cluster;
mod file;
mod long_wait;
mod ranges;
mod version;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};

use arustio_types::meta::LockMode;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::errno::{self, Result};
use crate::handles::FileHandle;
use crate::inode::Inode;
use crate::publish::fence::Fence;
use crate::retry::is_transient;
use crate::tasks::check_not_abandoned;
use crate::writes::Writes;
use cluster::{Acquired, ClusterLocks, OUTAGE_BACKOFF};
use file::{Attempt, Key, LockedFile};
use long_wait::LONG_WAIT;
pub(crate) use ranges::{Holder, Lock, Span};

/// The longest cycle of waiting processes that is detected, as in Linux.
const MAX_DEADLOCK_STEPS: usize = 10;

/// What a request does if another holder has a conflicting lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnConflict {
    Wait,
    Fail,
}

/// The file locks of a mount.
#[derive(Debug)]
pub(crate) struct FileLocks {
    cluster: Arc<ClusterLocks>,
    fence: Arc<Fence>,
    table: Mutex<Table>,
    /// The `fcntl` requests that wait for another process on this mount.
    waiting: Mutex<HashMap<Holder, (Arc<LockedFile>, Lock)>>,
}

#[derive(Debug, Default)]
struct Table {
    files: HashMap<Key, Arc<LockedFile>>,
    /// The files that were locked through each inode. An inode has several if another host has
    /// deleted its file, and a publish has created it again.
    by_inode: HashMap<u64, Vec<Weak<LockedFile>>>,
}

/// Cleans up after a lock request, however it ends.
struct RequestGuard<'a> {
    locks: &'a FileLocks,
    file: &'a Arc<LockedFile>,
    holder: Holder,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.locks.waiting.lock().remove(&self.holder);
        self.locks.cluster.start_release(self.file);
    }
}

impl FileLocks {
    pub(crate) fn new(writes: Arc<Writes>, is_read_only: bool) -> Self {
        Self {
            fence: Arc::clone(&writes.publisher.fence),
            cluster: Arc::new(ClusterLocks::new(writes, is_read_only)),
            table: Mutex::default(),
            waiting: Mutex::default(),
        }
    }

    /// Acquires or converts a lock. If the future is dropped, the lock is not granted.
    pub(crate) async fn lock(
        &self,
        handle: &Arc<FileHandle>,
        lock: Lock,
        on_conflict: OnConflict,
    ) -> Result<()> {
        self.cluster.create_if_new(&handle.inode).await?;
        let started = Instant::now();
        let file = &self.file_of(&handle.inode);
        let mut request = pin!(self.lock_file(file, handle, lock, on_conflict));
        loop {
            let result = timeout(LONG_WAIT, &mut request).await.ok();
            if matches!(result, None | Some(Err(Errno::AGAIN))) {
                self.cluster.report_wait(file, &handle.inode, lock, started);
            }
            if let Some(result) = result {
                return result;
            }
        }
    }

    async fn lock_file(
        &self,
        file: &Arc<LockedFile>,
        handle: &Arc<FileHandle>,
        lock: Lock,
        on_conflict: OnConflict,
    ) -> Result<()> {
        let started = Instant::now();
        let waits = on_conflict == OnConflict::Wait;
        let _request = RequestGuard {
            locks: self,
            file,
            holder: lock.holder,
        };
        // As in Linux, an upgrade unlocks first, so that two of them cannot deadlock.
        let shared = |held: &Lock| held.holder == lock.holder && held.mode < lock.mode;
        if matches!(lock.holder, Holder::Flock(_)) && file.state().ranges.all().iter().any(shared) {
            file.unlock(lock.holder, lock.span);
        }
        let mut acquired: Option<Acquired> = None;
        loop {
            check_not_abandoned()?;
            match self.cluster.confirm_lease(file).await {
                Err(_) if waits => {
                    sleep(OUTAGE_BACKOFF).await;
                    continue;
                }
                confirmed => confirmed?,
            }
            let changed = file.changed.notified();
            // Local waiters that took the cluster lock over from each other would starve other hosts.
            let exit_deadline = file.state().pending_release();
            if let Some(deadline) = exit_deadline.filter(|_| waits && acquired.is_none()) {
                let _try_again = timeout_at(deadline, changed).await;
                continue;
            }
            let attempt = file.try_lock(handle, lock, acquired.is_some(), &self.fence)?;
            drop(acquired.take());
            match attempt {
                Attempt::Granted => return Ok(()),
                Attempt::Conflict(_) if waits => {
                    self.record_wait(file, lock)?;
                    changed.await;
                }
                Attempt::Conflict(held) => {
                    let deadline = file
                        .release_deadline(held.handle, started)
                        .ok_or(Errno::AGAIN)?;
                    timeout_at(deadline, changed)
                        .await
                        .map_err(|_| Errno::AGAIN)?;
                }
                Attempt::NeedsClusterLock => match self.cluster.acquire(file, handle, lock).await {
                    Ok(Some(granted)) => acquired = Some(granted),
                    Ok(None) if waits => tokio::select! {
                        () = changed => {}
                        () = self.cluster.wait(file, lock.mode) => {}
                    },
                    Ok(None) => return Err(Errno::AGAIN),
                    Err(error) if waits && is_transient(&error) => sleep(OUTAGE_BACKOFF).await,
                    Err(error) => {
                        return Err(match errno::log(error.during("lock")) {
                            Errno::NOSPC => Errno::NOLCK,
                            errno => errno,
                        });
                    }
                },
            }
        }
    }

    /// Unlocks `span`. If that releases the cluster lock, returns the result of publishing the file.
    pub(crate) async fn unlock(&self, inode: &Inode, holder: Holder, span: Span) -> Result<()> {
        let mut result = Ok(());
        for file in self.files_of(inode) {
            self.cluster.check_lease(&file);
            if file.unlock(holder, span) {
                result = result.and(self.cluster.release_unused(&file).await);
            }
        }
        result
    }

    /// Returns a lock that prevents `wanted`. Another host's lock covers the whole file, and has the
    /// process id 0.
    pub(crate) async fn test(&self, inode: &Inode, wanted: Lock) -> Result<Option<Lock>> {
        let file = self.file_of(inode);
        self.cluster.confirm_lease(&file).await?;
        {
            let state = file.state();
            let conflict = state.ranges.conflict(&wanted);
            if conflict.is_some() || state.usable >= Some(wanted.mode) {
                return Ok(conflict);
            }
        }
        let held = self.cluster.held_elsewhere(&file, inode).await?;
        let conflict = held.filter(|mode| wanted.mode.max(*mode) == LockMode::Exclusive);
        Ok(conflict.map(|mode| Lock {
            span: Span::WHOLE_FILE,
            mode,
            pid: 0,
            ..wanted
        }))
    }

    /// Records that `inode` was opened for writing. The file may be locked through an outdated
    /// version, which is another inode.
    pub(crate) fn add_writer(&self, inode: &Arc<Inode>) {
        let key = Key::of(inode);
        let file = self.table.lock().files.get(&key).cloned();
        if let Some(file) = file {
            self.cluster.check_lease(&file);
            file.state().add_inode(inode);
        }
    }

    /// Drops the `fcntl` locks of `owner`, which has closed a descriptor of the handle `number`.
    pub(crate) fn flush(&self, inode: &Inode, number: u64, owner: u64) {
        for file in self.files_of(inode) {
            file.flush(number, Holder::Fcntl(owner));
        }
    }

    /// Drops the locks that were acquired through the handle `number`, which has no descriptors left.
    pub(crate) fn release(&self, inode: &Inode, number: u64) {
        for file in self.files_of(inode) {
            self.cluster.check_lease(&file);
            file.release_handle(number);
            self.cluster.start_release(&file);
        }
    }

    /// Detects lost leases, releases the cluster locks that are due, and frees the state of unlocked
    /// files. The mount calls it periodically.
    pub(crate) fn maintain(&self) {
        let mut table = self.table.lock();
        table
            .files
            .retain(|_, file| Arc::strong_count(file) > 1 || !file.state().is_idle());
        table.by_inode.retain(|_, files| {
            files.retain(|file| file.strong_count() > 0);
            !files.is_empty()
        });
        let files: Vec<_> = table.files.values().cloned().collect();
        drop(table);
        for file in &files {
            self.cluster.maintain(file);
        }
    }

    /// Returns the state of the file that a new lock through `inode` applies to.
    fn file_of(&self, inode: &Inode) -> Arc<LockedFile> {
        let key = Key::of(inode);
        let table = &mut *self.table.lock();
        let file = table
            .files
            .entry(key)
            .or_insert_with(|| Arc::new(LockedFile::new(key)));
        let known = table.by_inode.entry(inode.number).or_default();
        if !known
            .iter()
            .any(|known| known.as_ptr() == Arc::as_ptr(file))
        {
            known.push(Arc::downgrade(file));
        }
        Arc::clone(file)
    }

    /// Returns the files that may have locks through `inode` or another version of it.
    fn files_of(&self, inode: &Inode) -> Vec<Arc<LockedFile>> {
        let key = Key::of(inode);
        let table = self.table.lock();
        let known = table.by_inode.get(&inode.number).into_iter().flatten();
        let earlier = known
            .filter_map(Weak::upgrade)
            .filter(|file| file.key != key);
        earlier.chain(table.files.get(&key).cloned()).collect()
    }

    /// Records that an `fcntl` request waits. Fails with `EDEADLK` if that would close a cycle.
    fn record_wait(&self, file: &Arc<LockedFile>, lock: Lock) -> Result<()> {
        if matches!(lock.holder, Holder::Flock(_)) {
            return Ok(());
        }
        let mut waiting = self.waiting.lock();
        waiting.insert(lock.holder, (Arc::clone(file), lock));
        let blocker = |holder: &Holder| {
            let (file, wanted) = waiting.get(holder)?;
            Some(file.state().ranges.conflict(wanted)?.holder)
        };
        let mut chain =
            std::iter::successors(blocker(&lock.holder), blocker).take(MAX_DEADLOCK_STEPS);
        if chain.any(|holder| holder == lock.holder) {
            return Err(Errno::DEADLK);
        }
        Ok(())
    }
}
