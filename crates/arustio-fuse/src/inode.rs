//! The inodes that the kernel knows.
//!
//! An inode stands for one directory, or for one file id: a sequence of versions that differ only
//! by appends. The kernel's page cache therefore stays valid. A file that another host rewrote has
//! a new id and becomes a new inode, while open handles keep the old one. Only writes through this
//! mount, which pass through the kernel, locks, and an `open` that finds a closed file replaced give
//! an existing inode other contents.
//!
//! Lock order: the table, then `state`, then `io`, then the state of a staging file.

mod names;
mod table;

use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError, LockLease};
use arustio_types::meta::FileStatus;
use arustio_types::{FileId, FsPath, MountId, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::attributes::{Attributes, Grant, Kind, Permissions};
use crate::file::WrittenFile;
use crate::host::kernel::Backing;
use crate::locks::{NameGuard, NameKey, NameLocks};
use crate::read_cache::CachedFile;
use crate::reader::{ReadPattern, Reader};
use crate::staging::Staging;
use crate::tasks::check_not_abandoned;
pub(crate) use table::{InodeTable, Observed, Source};

/// The inode number of the mounted directory, fixed by the FUSE protocol.
pub(crate) const ROOT: u64 = 1;
/// How long the kernel caches attributes, and the entries of listed files.
const DEFAULT_TTL: Duration = Duration::from_secs(1);

/// A name in a directory.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) parent: Arc<Inode>,
    pub(crate) name: Arc<str>,
}

impl Entry {
    /// Returns the key of this directory entry: the file id of the directory, and the name. A
    /// directory that another host has moved can have two inodes, and an entry has the same key
    /// under both.
    pub(crate) fn key(&self) -> NameKey {
        self.parent.child_key(Arc::clone(&self.name))
    }

    /// Returns the identity of the kernel's entry: the inode number of the directory, and the name.
    fn kernel_key(&self) -> NameKey {
        (self.parent.number, Arc::clone(&self.name))
    }

    /// Fails with `Closed` if the kernel has stopped waiting for the current request, so that this
    /// name may have another use by now.
    pub(crate) fn check_not_abandoned(&self) -> Result<(), FsError> {
        let message = "the call was skipped, because its caller was killed or has timed out";
        let skipped = |_| FsError::new(ErrorKind::Closed, message).at_text(&self.display());
        check_not_abandoned().map_err(skipped)
    }

    /// Returns the path for messages. It is out of date if the parent has moved.
    pub(crate) fn display(&self) -> String {
        let (parent, _) = self.parent.location();
        format!("{}/{}", parent.as_str().trim_end_matches('/'), self.name)
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.parent.first_id == other.parent.first_id && self.name == other.name
    }
}

/// The path settings that apply to an inode.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Settings {
    /// Whether `names.ttl` lets a lookup return an outdated version.
    pub(crate) allows_stale_lookups: bool,
    pub(crate) append_delay: Duration,
    /// Whether the path is in a writable mount.
    pub(crate) writable: bool,
    /// Whether the settings were read for this path itself. `false` if they were copied from the
    /// parent, because listings do not include them.
    pub(crate) confirmed: bool,
}

/// What is needed to follow a directory that other clients move or prune.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Placement {
    /// The mount that contains the directory. `None` for a mount point, and outside all mounts.
    pub(crate) mount: Option<MountId>,
    /// Whether the directory is known to have a marker in the store.
    pub(crate) has_marker: bool,
    /// Whether another client has given the directory another name or parent than the kernel's.
    pub(crate) has_moved: bool,
    /// Whether the last lookup of the directory may have been served under `names.ttl` during an
    /// outage. It is then not followed to another path, which it may have had before that lookup.
    pub(crate) is_unconfirmed: bool,
    /// Whether another client has deleted the directory, and the kernel caches no entry for it.
    pub(crate) is_deleted: bool,
    /// When a lookup, a listing or a rename last showed that the directory has the kernel's name
    /// for it. Other requests follow the directory wherever it is.
    found_at: Option<Instant>,
}

/// A file, directory or symbolic link.
#[derive(Debug)]
pub(crate) struct Inode {
    /// The FUSE node id, which is also `st_ino`.
    pub(crate) number: u64,
    pub(crate) kind: Kind,
    /// The file id at the time this inode was created. If a directory has several inodes because it
    /// was moved, they all have the same value.
    first_id: FileId,
    /// Serializes opening and closing. It is acquired before the lock of the inode's directory
    /// entry.
    pub(crate) open_lock: AsyncMutex<()>,
    state: Mutex<State>,
    io: Mutex<IoState>,
}

#[derive(Debug)]
struct State {
    /// The inode's parent directory and name. `None` for the root, and after this mount has
    /// unlinked the inode.
    entry: Option<Entry>,
    id: FileId,
    attributes: Attributes,
    /// The stored version of a file. `None` until a new file has been uploaded and committed.
    version: Option<Arc<FileStatus>>,
    /// The last known path of a directory. Every request includes a precondition that the path
    /// still refers to this directory.
    path: Option<FsPath>,
    placement: Placement,
    settings: Settings,
    /// When the metadata in this inode was requested. Responses to earlier requests are ignored.
    observed: Instant,
    /// When the attributes were current. `None` if they are known to be out of date.
    fresh_at: Option<Instant>,
    /// The directory entry that the kernel has cached for this file, through which the kernel can
    /// open the file without a lookup. A file has at most one cached entry.
    cached_entry: Option<CachedEntry>,
    /// The time at which this mount last created or published a new file in this directory. It is
    /// reported as the directory's mtime and ctime until the namespace has a newer time.
    child_created: Option<Timestamp>,
    /// The number of new files that are being published in this directory.
    publishing_children: u32,
    /// Whether the publish of a new file has left this directory with times that only a query can
    /// determine.
    has_unknown_times: bool,
    /// The kernel's reference count.
    lookups: u64,
    /// Whether lookups must no longer return this inode, because its pages in the kernel's cache
    /// may differ from every stored version.
    detached: bool,
    /// `true` if the file's owner or group has changed and the kernel may not know yet. This
    /// matters because the kernel checks `chmod` against its cached owner and group, even after
    /// they have expired.
    has_new_owner: bool,
}

/// A file's directory entry (dentry) that the kernel was allowed to cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CachedEntry {
    /// The inode number of the directory.
    parent: u64,
    at: Instant,
    /// The file size in bytes that the kernel last received with an entry of this file.
    size: u64,
}

impl CachedEntry {
    /// Returns whether the kernel's cached directory entry has expired. The kernel starts its
    /// timeout when it processes the reply, so this allows for a delay.
    fn has_expired(&self) -> bool {
        self.at.elapsed() > 2 * DEFAULT_TTL
    }
}

/// The open handles of a file and their data sources.
#[derive(Debug, Default)]
pub(crate) struct IoState {
    pub(crate) handles: u32,
    pub(crate) writers: u32,
    /// The number of writers that were opened with `O_APPEND`.
    pub(crate) appenders: u32,
    /// The number of other writers that can modify the file, with a descriptor or a mapping.
    pub(crate) editors: u32,
    /// Counts the times that another host's appends were added to the open file, or that a lock
    /// moved it to another host's version.
    pub(crate) remote_appends: u64,
    /// The access that the kernel has granted to the file's open handles. The grants of closed
    /// writers stay in the list until the file is idle.
    pub(crate) grants: Vec<Grant>,
    /// `true` if the mount must check the permissions of each `open` itself. This is set when a
    /// write conflict gives the inode the contents of another file with different permissions. The
    /// kernel may still be checking against the old permissions.
    pub(crate) verifies_access: bool,
    /// After a write conflict has given this inode the contents of another file, the permissions of
    /// that other file. They are stored here until the next commit applies them to the inode.
    pub(crate) base_permissions: Option<Permissions>,
    /// The number of open handles that use the page cache.
    pub(crate) buffered: u32,
    /// The number of open writers that bypass the page cache.
    pub(crate) direct_writers: u32,
    staging: Option<Arc<Staging>>,
    pub(crate) reader: Option<Arc<Reader>>,
    pub(crate) cached: Option<CachedFile>,
    pub(crate) backing: Option<Arc<Backing>>,
    /// The kernel's pages from this offset on must be invalidated.
    pub(crate) stale_pages: Option<u64>,
    /// `true` if the kernel has read the file, and so may have all of its pages cached.
    pub(crate) was_read: bool,
    /// The number of stored bytes that the kernel has read into its page cache.
    pub(crate) page_cache_bytes: u64,
    pub(crate) pattern: ReadPattern,
    /// The number of times that the file was opened, appended to and closed.
    pub(crate) append_closes: u32,
    /// The lease under which this mount has locked the file. If it expires, the local changes are
    /// never published.
    pub(crate) lock_lease: Option<LockLease>,
    /// The lease of a lock on any file that was closed while this file was unpublished, if that lease
    /// may have expired by then.
    pub(crate) closed_lock_lease: Option<LockLease>,
    /// Whether a lock request has found that another host has deleted the file.
    pub(crate) is_deleted: bool,
}

impl IoState {
    pub(crate) fn is_staged(&self) -> bool {
        self.staging.is_some()
    }

    /// Removes the staging file of a file without handles.
    pub(crate) fn take_staging(&mut self) -> Option<Arc<Staging>> {
        self.staging.take()
    }

    /// Ends the use of the staging file, because another host has stored `version`. Returns `false` if
    /// the file has unpublished changes.
    fn leave_staging(&mut self, version: &Arc<FileStatus>) -> bool {
        let staging = self.staging.as_ref();
        if !staging.is_none_or(|it| it.state().retire()) {
            return false;
        }
        let staging = staging.filter(|_| self.writers > 0);
        self.staging = staging.and_then(|it| it.next(version));
        // Open handles have not seen these contents, so they must not edit them.
        self.remote_appends += 1;
        true
    }
}

impl Drop for Inode {
    /// Drops unreferenced ancestors in a loop. The default would recurse once per directory level.
    fn drop(&mut self) {
        let mut entry = self.state.get_mut().entry.take();
        while let Some(mut parent) = entry.and_then(|entry| Arc::into_inner(entry.parent)) {
            entry = parent.state.get_mut().entry.take();
        }
    }
}

impl Inode {
    pub(crate) fn io(&self) -> MutexGuard<'_, IoState> {
        self.io.lock()
    }

    pub(crate) fn entry(&self) -> Option<Entry> {
        self.state.lock().entry.clone()
    }

    /// Returns the last known path and the id of a directory.
    pub(crate) fn location(&self) -> (FsPath, FileId) {
        let state = self.state.lock();
        (state.path.clone().unwrap_or_else(FsPath::root), state.id)
    }

    /// Records that this directory has been located, and is the one that `status` describes.
    pub(crate) fn set_location(&self, status: &FileStatus) {
        let parent = status.freshness.and_then(|freshness| freshness.dir);
        let has_moved = self.entry().is_some_and(|entry| {
            status.path.name() != Some(&entry.name)
                || parent.is_some_and(|parent| FileId::from(parent) != entry.parent.id())
        });
        let mut state = self.state.lock();
        state.id = status.id;
        state.update_location(status);
        state.placement.has_moved = has_moved;
    }

    pub(crate) fn placement(&self) -> Placement {
        self.state.lock().placement
    }

    /// Sets [`Placement::is_unconfirmed`] after a lookup of this directory.
    pub(crate) fn set_unconfirmed(&self, is_unconfirmed: bool) {
        self.state.lock().placement.is_unconfirmed = is_unconfirmed;
    }

    /// Records that another client has deleted this directory.
    pub(crate) fn record_deleted(&self) {
        let placement = &mut self.state.lock().placement;
        placement.is_deleted = placement.mount.is_some();
    }

    /// Records that this mount has created the directory, and has written its marker.
    pub(crate) fn record_marker(&self) {
        self.state.lock().placement.has_marker = true;
    }

    /// Returns this inode and the directories above it, as the kernel knows them.
    fn ancestors(self: &Arc<Self>) -> impl Iterator<Item = Arc<Self>> {
        let parent = |inode: &Arc<Self>| inode.entry().map(|entry| entry.parent);
        std::iter::successors(Some(Arc::clone(self)), parent)
    }

    /// Returns whether this inode is `directory` or is below it, as the kernel knows them.
    pub(crate) fn is_within(self: &Arc<Self>, directory: &Self) -> bool {
        self.ancestors().any(|it| it.first_id == directory.first_id)
    }

    /// Returns the [key](Entry::key) of the entry `name` in this directory.
    pub(crate) fn child_key(&self, name: Arc<str>) -> NameKey {
        (self.first_id.get(), name)
    }

    /// Returns whether this is a directory whose name and attributes are at most a second old.
    pub(crate) fn is_recently_found(&self) -> bool {
        let state = self.state.lock();
        let found_at = state.placement.found_at;
        found_at.is_some_and(|at| at.elapsed() < DEFAULT_TTL) && !state.remaining_ttl().is_zero()
    }

    pub(crate) fn id(&self) -> FileId {
        self.state.lock().id
    }

    pub(crate) fn version(&self) -> Option<Arc<FileStatus>> {
        self.state.lock().version.clone()
    }

    /// Returns whether this file may still turn out to be a symbolic link. A file that was read or
    /// written has been verified by its `open`.
    pub(crate) fn may_be_link(&self) -> bool {
        let is_unresolved = self.version().is_some_and(|version| version.maybe_link);
        let io = self.io();
        is_unresolved && !io.was_read && io.staging.is_none()
    }

    pub(crate) fn settings(&self) -> Settings {
        self.state.lock().settings
    }

    pub(crate) fn staging(&self) -> Option<Arc<Staging>> {
        self.io().staging.clone()
    }

    /// Returns whether the file has a staging file whose state passes `test`.
    pub(crate) fn has_state(&self, test: impl FnOnce(&WrittenFile) -> bool) -> bool {
        self.staging().is_some_and(|it| test(&it.state()))
    }

    /// Returns the inode's staging file. If there is none, calls `create` with the stored version and
    /// the inode's copy in the read cache, which it may take.
    pub(crate) fn staging_or_create(
        &self,
        create: impl FnOnce(Option<&Arc<FileStatus>>, &mut Option<CachedFile>) -> Option<Staging>,
    ) -> Option<Arc<Staging>> {
        let state = self.state.lock();
        let io = &mut *self.io();
        if io.staging.is_none() {
            let staging = create(state.version.as_ref(), &mut io.cached)?;
            if state.entry.is_none() {
                staging.state().unlinked();
            }
            io.staging = Some(Arc::new(staging));
            io.closed_lock_lease = None;
        }
        io.staging.clone()
    }

    /// Returns whether the file has changes that the namespace lacks. Lookups then return this inode,
    /// whatever the namespace has at its name.
    pub(crate) fn is_unpublished(&self) -> bool {
        self.staging().is_some_and(|s| s.is_unpublished())
    }

    /// Returns whether the lease under which this mount has locked the file has expired.
    pub(crate) fn has_lost_lock(&self) -> bool {
        let io = self.io();
        io.lock_lease.as_ref().is_some_and(LockLease::is_lost)
    }

    /// Returns whether the file is locked under a lease that may or may not have expired.
    pub(crate) fn is_lock_in_doubt(&self) -> bool {
        let io = self.io();
        io.lock_lease.as_ref().is_some_and(LockLease::is_in_doubt)
    }

    /// Returns whether this is the placeholder of a new file whose publish has failed.
    pub(crate) fn is_placeholder(&self) -> bool {
        self.kind == Kind::File
            && self.version().is_none()
            && self.staging().is_none()
            && !self.is_detached()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.io().handles > 0
    }

    pub(crate) fn is_unlinked(&self) -> bool {
        self.number != ROOT && self.state.lock().entry.is_none()
    }

    /// Returns the permissions that the mount must check itself, because the kernel may have used
    /// outdated ones. Returns `None` if the kernel's check is enough.
    pub(crate) fn permissions_to_verify(&self) -> Option<Permissions> {
        let state = self.state.lock();
        let io = self.io();
        let permissions = io.base_permissions.unwrap_or(state.attributes.permissions);
        io.verifies_access.then_some(permissions)
    }

    /// Returns `true` if the kernel's cached owner and group for this inode are certain to match
    /// `current`, so that the kernel's permission check can be trusted.
    pub(crate) fn kernel_knows_owner(&self, current: Permissions) -> bool {
        let state = self.state.lock();
        !state.has_new_owner && state.attributes.permissions.has_owner_of(current)
    }

    /// Records that the kernel is about to learn the file's current owner from a `SETATTR` reply.
    /// Only `SETATTR` replies count, because only they are certain to be applied before the kernel
    /// checks the next `SETATTR` request.
    pub(crate) fn confirm_owner(&self) {
        self.state.lock().has_new_owner = false;
    }

    /// Clears the setuid and setgid bits from the mode that the next commit of the file would
    /// store. Returns `true` if the inode's current mode has these bits, so the kernel may have
    /// them cached.
    pub(crate) fn drop_privileges(&self) -> bool {
        let state = self.state.lock();
        let is_privileged = state.attributes.permissions.is_privileged();
        if is_privileged && let Some(staging) = &self.io().staging {
            staging.state().drop_privileges();
        }
        is_privileged
    }

    /// Returns `true` if the kernel may still have a cached directory entry for this inode,
    /// although the entry has been removed or no longer refers to this inode.
    pub(crate) fn has_stale_entry(&self) -> bool {
        let state = self.state.lock();
        let is_cached = state
            .cached_entry
            .is_some_and(|cached| !cached.has_expired());
        is_cached && (state.entry.is_none() || state.detached)
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.state.lock().detached
    }

    /// Returns whether the kernel may have reached this file without a lookup.
    pub(crate) fn is_entry_cached(&self) -> bool {
        self.state.lock().cached_entry.is_some()
    }

    /// Returns whether the kernel may have reached this file without a lookup, and with a size that
    /// has changed since.
    pub(crate) fn is_cached_size_outdated(&self) -> bool {
        let state = self.state.lock();
        let size = state.attributes.size;
        state.cached_entry.is_some_and(|cached| cached.size != size)
    }

    /// Returns the attributes, including local changes.
    pub(crate) fn attributes(&self) -> Attributes {
        let state = self.state.lock();
        let io = self.io();
        let mut attributes = state.attributes;
        if let Some(created) = state.child_created {
            (attributes.modified, attributes.changed) = (created, created);
        }
        if let Some(staging) = &io.staging {
            staging.state().show(&mut attributes);
        }
        attributes
    }

    /// Returns for how much longer the attributes may be cached.
    pub(crate) fn attribute_ttl(&self) -> Duration {
        let state = self.state.lock();
        if state.detached {
            Duration::ZERO
        } else {
            state.remaining_ttl()
        }
    }

    /// Sets attributes in memory only, for a file that has not been uploaded yet or was unlinked.
    pub(crate) fn set_local(&self, permissions: Permissions, modified: Option<Timestamp>) {
        let mut state = self.state.lock();
        state.attributes.permissions = permissions;
        state.attributes.modified = modified.unwrap_or(state.attributes.modified);
        state.observed = Instant::now();
    }

    /// Marks the attributes as out of date after a change by this mount.
    pub(crate) fn expire(&self) {
        let mut state = self.state.lock();
        (state.observed, state.fresh_at) = (Instant::now(), None);
    }

    /// Restarts the attribute timeout of a file whose local attributes are authoritative.
    pub(crate) fn renew(&self) {
        let mut state = self.state.lock();
        if state.remaining_ttl().is_zero() {
            state.fresh_at = Some(Instant::now());
        }
    }

    /// Advances this directory's mtime and ctime after this mount has created a file in it. The
    /// times are updated locally because the new file is not in the namespace yet.
    pub(crate) fn record_new_child(&self, now: Timestamp) {
        let mut state = self.state.lock();
        let last = state.child_created.unwrap_or(state.attributes.changed);
        // Stay close to the clock, so that the time of the publish supersedes this one.
        let is_repeated = last > state.attributes.changed && last > now;
        let step = Duration::from_millis(u64::from(!is_repeated));
        state.child_created = Some(now.max(last.plus(step)));
    }

    /// Records that a new file in this directory is being published.
    pub(crate) fn start_child_publish(&self) {
        self.state.lock().publishing_children += 1;
    }

    /// Records the end of a new file's publish. `committed` is when the namespace created the file,
    /// if that is known. Returns whether it was the last publish in progress, and then expires the
    /// attributes unless every publish has determined this directory's times.
    pub(crate) fn end_child_publish(&self, committed: Option<Timestamp>) -> bool {
        let mut state = self.state.lock();
        // The namespace sets both times to that of the commit, if that advances them.
        let previous = state.attributes.modified.max(state.attributes.changed);
        match committed.filter(|time| *time > previous) {
            Some(time) => {
                state.attributes.modified = time;
                state.attributes.changed = time;
                // The response to an earlier query must not undo this.
                state.child_created = state.child_created.max(Some(time));
            }
            None => state.has_unknown_times = true,
        }
        state.publishing_children -= 1;
        let is_last = state.publishing_children == 0;
        if is_last && std::mem::take(&mut state.has_unknown_times) {
            drop(state);
            self.expire();
        }
        is_last
    }

    /// Takes the shared lock of this inode's directory entry. Returns `None` if it has no entry, as
    /// for the root or an unlinked file.
    pub(crate) async fn lock_shared<'a>(&self, locks: &'a NameLocks) -> Option<NameGuard<'a>> {
        self.lock_with(|key| locks.shared(key)).await
    }

    /// Takes the exclusive lock of this inode's directory entry. Returns `None` if it has no entry,
    /// as for the root or an unlinked file.
    pub(crate) async fn lock_exclusive<'a>(&self, locks: &'a NameLocks) -> Option<NameGuard<'a>> {
        self.lock_with(|key| locks.exclusive(key)).await
    }

    async fn lock_with<F: Future>(&self, lock: impl Fn(NameKey) -> F) -> Option<F::Output> {
        loop {
            let entry = self.entry()?;
            let guard = lock(entry.key()).await;
            if self.entry()? == entry {
                return Some(guard);
            }
        }
    }
}

impl State {
    fn update_location(&mut self, directory: &FileStatus) {
        self.path = Some(directory.path.clone());
        self.placement.mount = directory.mount.filter(|_| !directory.mount_point);
        self.placement.is_deleted = false;
        self.placement.has_marker = directory.source.is_some();
    }

    fn remaining_ttl(&self) -> Duration {
        // A `stat` has to reach the mount, which then fetches the time.
        if self.attributes.time_unknown {
            return Duration::ZERO;
        }
        self.fresh_at.map_or(Duration::ZERO, |at| {
            DEFAULT_TTL.saturating_sub(at.elapsed())
        })
    }
}
