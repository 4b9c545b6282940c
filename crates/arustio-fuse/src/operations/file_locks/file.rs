//! The lock state of one file: its local locks, and how much of its cluster lock they need.
//!
//! The mount gives up a cluster lock in two steps. Lowering `usable` stops local grants immediately.
//! `held` follows when the file is published and the metadata service has confirmed the release.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::LockLease;
use arustio_types::meta::{LockKey, LockMode};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::Instant;

use super::long_wait::LongWait;
use super::ranges::{Holder, Lock, RangeLocks, Span};
use crate::errno::Result;
use crate::handles::FileHandle;
use crate::inode::Inode;
use crate::publish::fence::{Fence, FenceGuard};

/// Bounds the time of a request, which checks every range of its file.
const MAX_RANGES_PER_FILE: usize = 65_536;
/// How long a non-blocking request waits for a holder that may have closed its file. `RELEASE` is
/// asynchronous, so the next request can overtake it.
const RELEASE_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// How long a cluster lock outlives the `FLUSH` that has dropped its last `fcntl` lock, unless
/// `RELEASE` comes first. A process that exits closes its other files between the two.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The identity of a file, which survives a rewrite and a rename.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Key {
    Stored(LockKey),
    /// The inode number of a file that was never published.
    Local(u64),
}

impl Key {
    pub(super) fn of(inode: &Inode) -> Self {
        let stored = inode.version().and_then(|version| LockKey::of(&version));
        stored.map_or(Self::Local(inode.number), Self::Stored)
    }
}

/// The result of [`LockedFile::try_lock`].
#[derive(Debug)]
pub(super) enum Attempt {
    Granted,
    Conflict(Lock),
    /// The cluster lock is missing or too weak, or the handle has not been checked under it.
    NeedsClusterLock,
}

#[derive(Debug)]
pub(super) struct LockedFile {
    pub(super) key: Key,
    /// Held while the cluster lock is acquired, converted or released.
    pub(super) transition: Arc<AsyncMutex<()>>,
    /// Notified when the local locks change.
    pub(super) changed: Notify,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) ranges: RangeLocks,
    /// The strongest mode that may be granted to a local process.
    pub(super) usable: Option<LockMode>,
    /// The strongest mode in which the metadata service may have the cluster lock recorded.
    pub(super) held: Option<LockMode>,
    /// The lease of the cluster lock. `None` if the file has only local locks.
    pub(super) lease: Option<LockLease>,
    /// Exists from the grant of a local lock until the changes made under it are published.
    pub(super) fence_guard: Option<Arc<FenceGuard>>,
    /// The open handles whose locks were lost, by number.
    lost: HashMap<u64, Arc<FenceGuard>>,
    pub(super) wait: LongWait,
    /// When the first local lock was granted under the lease.
    pub(super) granted_at: Option<Instant>,
    /// The inodes that were locked or written under the lease. A release publishes them first.
    pub(super) inodes: Vec<Arc<Inode>>,
    /// The open handles that have been granted a lock under the current cluster lock, by number.
    users: HashMap<u64, User>,
    /// Whether byte ranges were locked under the current cluster lock. It is then retained while the
    /// file is open, because a database locks several ranges for each transaction.
    has_ranges: bool,
    /// Whether another host has requested the cluster lock, which ends its retention.
    is_wanted: bool,
    /// Whether a local lock has ended under the current cluster lock, so that it may be unused.
    has_unlocked: bool,
    is_polling: bool,
    exit_deadline: Option<Instant>,
    /// When a failed release is retried.
    pub(super) retry_at: Option<Instant>,
}

#[derive(Debug)]
struct User {
    handle: Arc<FileHandle>,
    flushed_at: Option<Instant>,
}

impl LockedFile {
    pub(super) fn new(key: Key) -> Self {
        Self {
            key,
            transition: Arc::default(),
            changed: Notify::new(),
            state: Mutex::default(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Grants `lock` if that needs no waiting. `is_acquired` means that the caller has acquired the
    /// cluster lock for this request, and still holds `transition`.
    pub(super) fn try_lock(
        &self,
        handle: &Arc<FileHandle>,
        lock: Lock,
        is_acquired: bool,
        fence: &Arc<Fence>,
    ) -> Result<Attempt> {
        let state = &mut *self.state();
        handle.check_not_fenced()?;
        if let Some(held) = state.ranges.conflict(&lock) {
            return Ok(Attempt::Conflict(held));
        }
        if state.ranges.all().len() >= MAX_RANGES_PER_FILE {
            return Err(Errno::NOLCK);
        }
        // A lease that has expired since the acquisition was removed, and `held` was not.
        if is_acquired && state.held.is_some() == state.lease.is_some() {
            state.usable = state.usable.max(Some(lock.mode));
            state.add_user(lock.handle, handle);
        }
        let is_checked =
            is_acquired && state.has_user(lock.handle) || state.is_checked(lock.handle);
        if state.usable < Some(lock.mode) || !is_checked {
            return Ok(Attempt::NeedsClusterLock);
        }
        if let (Some(lease), None) = (&state.lease, &state.fence_guard) {
            state.fence_guard = Some(Arc::new(fence.guard(lease.clone())));
        }
        state.wait.record_grant();
        state.has_unlocked |= state.usable > Some(lock.mode);
        state.ranges.insert(lock);
        state.has_ranges |= lock.span != Span::WHOLE_FILE;
        state.lower_usable();
        self.changed.notify_waiters();
        Ok(Attempt::Granted)
    }

    /// Unlocks the bytes in `span` for `holder`. Returns whether any of them were locked.
    pub(super) fn unlock(&self, holder: Holder, span: Span) -> bool {
        let mut state = self.state();
        let was_locked = state.ranges.remove(holder, span);
        state.has_unlocked |= was_locked;
        state.lower_usable();
        self.changed.notify_waiters();
        was_locked
    }

    /// Records that `holder` has closed a descriptor of the handle `number`, and drops its locks.
    pub(super) fn flush(&self, number: u64, holder: Holder) {
        let mut state = self.state();
        let now = Instant::now();
        if let Some(user) = state.users.get_mut(&number) {
            user.flushed_at = Some(now);
        }
        if state.ranges.remove(holder, Span::WHOLE_FILE) {
            state.has_unlocked = true;
            state.exit_deadline = Some(now + EXIT_GRACE_PERIOD);
            self.changed.notify_waiters();
        }
    }

    pub(super) fn release_handle(&self, number: u64) {
        let mut state = self.state();
        state.ranges.remove_handle(number);
        state.lost.remove(&number);
        if state.users.remove(&number).is_some() {
            state.has_unlocked = true;
            state.exit_deadline = None;
        }
        state.lower_usable();
        self.changed.notify_waiters();
    }

    /// Returns until when a request that has `started` waits for the `RELEASE` of the handle
    /// `number`, or `None` if that handle is open.
    pub(super) fn release_deadline(&self, number: u64, started: Instant) -> Option<Instant> {
        let closed_at = match self.state().users.get(&number) {
            Some(user) if user.handle.mode.is_some() => user.flushed_at?.min(started),
            // The kernel sends no `FLUSH` for a read-only handle.
            _ => started,
        };
        Some(closed_at + RELEASE_GRACE_PERIOD).filter(|deadline| *deadline > Instant::now())
    }
}

impl State {
    pub(super) fn is_idle(&self) -> bool {
        self.ranges.all().is_empty()
            && self.usable.is_none()
            && self.held.is_none()
            && self.lost.is_empty()
            && !self.wait.is_active(Instant::now())
    }

    /// Returns whether the cluster lock is due to be released or downgraded.
    pub(super) fn has_surplus(&self) -> bool {
        self.held > self.usable
    }

    /// Records that another host has prevented an acquisition, which leaves the lock as `held`.
    pub(super) fn record_conflict(&mut self, held: Option<LockMode>) {
        self.held = held;
        // That host may be waiting for a shared lock that this one only retains.
        self.is_wanted = true;
        self.lower_usable();
    }

    /// Returns whether to query if another host wants a retained lock. If so, the caller must call
    /// [`Self::finish_poll`].
    pub(super) fn start_poll(&mut self) -> bool {
        let is_needed =
            self.has_ranges && self.has_unlocked && self.lease.is_some() && !self.is_polling;
        self.is_polling |= is_needed;
        is_needed
    }

    pub(super) fn finish_poll(&mut self, is_wanted: bool) {
        self.is_polling = false;
        self.is_wanted = is_wanted;
        self.lower_usable();
    }

    /// Returns whether the handle `number` needs no check for a newer version. Between its locks, the
    /// file can change through another inode.
    pub(super) fn is_checked(&self, number: u64) -> bool {
        let has_lock = || self.ranges.all().iter().any(|lock| lock.handle == number);
        self.has_user(number) && (self.inodes.len() <= 1 || has_lock())
    }

    fn has_user(&self, number: u64) -> bool {
        self.users.contains_key(&number)
    }

    /// Returns whether the cluster lock stays when the local locks no longer need it.
    fn is_retained(&self) -> bool {
        self.has_ranges && !self.is_wanted && !self.users.is_empty() && self.inodes.len() <= 1
    }

    /// Returns the deadline for the last holder's `RELEASE`, if the cluster lock waits only for that.
    pub(super) fn pending_release(&self) -> Option<Instant> {
        let is_unused = self.ranges.all().is_empty() && !self.is_retained();
        self.exit_deadline
            .filter(|at| is_unused && *at > Instant::now())
    }

    /// Lowers `usable` to what the local locks need, unless the cluster lock is retained.
    pub(super) fn lower_usable(&mut self) {
        if self.is_retained() && self.ranges.all().is_empty() {
            // No process relies on a lock that is only retained.
            self.fence_guard = None;
        }
        if self.is_retained() || self.exit_deadline.is_some_and(|at| at > Instant::now()) {
            return;
        }
        // The locks of fenced handles still exclude local processes, but not other hosts.
        let locks = self.ranges.all().iter();
        let needed = locks
            .filter(|lock| self.has_user(lock.handle))
            .map(|lock| lock.mode)
            .max();
        self.usable = self.usable.min(needed);
        if self.usable.is_none() {
            self.end_grant();
        }
    }

    /// Makes the handles that hold locks fail, because the lease has expired, and fences the mount
    /// until they are closed. Returns the process id of one holder.
    pub(super) fn fence_holders(&mut self) -> Option<u32> {
        let guard = self.fence_guard.take();
        let mut pid = None;
        for lock in self.ranges.all() {
            if let Some(user) = self.users.get(&lock.handle) {
                user.handle.fence();
                self.lost.extend(guard.clone().map(|it| (lock.handle, it)));
                pid = Some(lock.pid);
            }
        }
        self.end_grant();
        pid
    }

    fn end_grant(&mut self) {
        self.usable = None;
        self.users.clear();
        self.has_ranges = false;
        self.has_unlocked = false;
        self.is_wanted = false;
    }

    fn add_user(&mut self, number: u64, handle: &Arc<FileHandle>) {
        self.users.insert(
            number,
            User {
                handle: Arc::clone(handle),
                flushed_at: None,
            },
        );
        if self.lease.is_some() {
            self.granted_at.get_or_insert_with(Instant::now);
        }
        self.add_inode(&handle.inode);
    }

    /// Makes the cluster lock, if there is one, cover the changes to `inode`.
    pub(super) fn add_inode(&mut self, inode: &Arc<Inode>) {
        if self.lease.is_some() && !self.inodes.iter().any(|known| Arc::ptr_eq(known, inode)) {
            inode.io().lock_lease = self.lease.clone();
            self.inodes.push(Arc::clone(inode));
        }
    }
}
