//! The inode table: finds inodes by number, name and file id, and merges responses into them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::FileStatus;
use arustio_types::{FileId, FsPath, Timestamp};
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};

use super::names::NameIndex;
use super::{CachedEntry, DEFAULT_TTL, Entry, Inode, Placement, ROOT, Settings, State};
use crate::attributes::{Attributes, Kind, Permissions};
use crate::budget::{Budget, Reservation};
use crate::errno::Result;
use crate::host::kernel::Kernel;
use crate::host::owner::Owners;
use crate::locks::NameKey;
use crate::staging::Staging;

/// The approximate memory of an inode with its version and index entries.
const INODE_BYTES: u64 = 1_000;
/// The inode table's memory limit is the mount's memory budget divided by this value. Above that
/// limit, the mount makes the kernel evict inodes.
const MEMORY_DIVISOR: u64 = 2;
/// The first substitute inode number, which is used when a file's id is already another inode's
/// number. Substitutes are in `[2^61, 2^62)`, between sequential and randomly chosen file ids.
const FIRST_SUBSTITUTE: u64 = 1 << 61;
/// After `open` finds a directory entry out of date, the kernel is not allowed to cache that entry
/// for this long. The kernel retries an `open` only once, so the retry must use a fresh lookup.
const CONTENDED_FOR: Duration = Duration::from_secs(5);
/// The time window within which the kernel may process replies out of order. For example, it may
/// process a listing reply after a lookup reply that was sent later.
const REPLY_REORDER: Duration = Duration::from_millis(100);

const MAX_REMOVED_NAMES: usize = 16_384;

/// The age of a metadata response: when its request was sent, and when its contents were last known
/// to be current.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observed {
    pub(crate) sent: Instant,
    pub(crate) current_at: Instant,
}

impl Observed {
    /// Returns the times of a request that is sent now, or of a change that has just completed.
    pub(crate) fn now() -> Self {
        let now = Instant::now();
        Self {
            sent: now,
            current_at: now,
        }
    }
}

/// The kind of reply that gives an entry to the kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Source {
    /// A lookup that started at this time, or the creation of the entry.
    Lookup(Instant),
    Listing,
}

/// How long the kernel may cache the attributes and the entry of an inode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lease {
    pub(crate) attributes: Duration,
    pub(crate) entry: Duration,
}

/// All inodes of a mount.
#[derive(Debug)]
pub(crate) struct InodeTable {
    pub(crate) owners: Arc<Owners>,
    kernel: Arc<Kernel>,
    max_inodes: usize,
    index: Mutex<Index>,
}

#[derive(Debug)]
struct Index {
    by_number: HashMap<u64, Arc<Inode>>,
    /// The current inode of each directory entry. If another host has replaced a file, the old
    /// inode is not in this index, although it keeps its entry so that its changes can be uploaded
    /// there.
    by_name: NameIndex,
    /// The inodes of files by file id. Directories are not included: one that another host moved
    /// always gets a new inode, because the kernel cannot move a directory entry while it holds a
    /// rename lock.
    by_id: HashMap<FileId, Arc<Inode>>,
    /// The inodes that were opened for writing, by inode number. Includes every inode with a writer
    /// or a staging file.
    written: HashMap<u64, Arc<Inode>>,
    contended: HashMap<NameKey, Instant>,
    /// The directory entries that this mount has removed most recently. They let `readdir` resume
    /// from an offset that refers to a removed entry.
    removed: VecDeque<NameKey>,
    /// When [`InodeTable::expire_all`] was last called.
    expired_at: Option<Instant>,
    /// The inodes whose attributes the kernel has received since then.
    cached: HashSet<u64>,

    memory: Reservation,
}

impl InodeTable {
    pub(crate) fn new(
        root: Arc<FileStatus>,
        owners: Arc<Owners>,
        kernel: Arc<Kernel>,
        memory: &Arc<Budget>,
    ) -> Self {
        let attributes = Attributes::of(&root, &owners);
        let inode = Inode::new(ROOT, None, root.id, attributes);
        inode.state.lock().update(root, attributes, Observed::now());
        Self {
            owners,
            kernel,
            max_inodes: (memory.limit() / MEMORY_DIVISOR / INODE_BYTES) as usize,
            index: Mutex::new(Index {
                by_number: HashMap::from([(ROOT, inode)]),
                by_name: NameIndex::default(),
                by_id: HashMap::new(),
                written: HashMap::new(),
                contended: HashMap::new(),
                removed: VecDeque::new(),
                expired_at: None,
                cached: HashSet::new(),

                memory: memory.empty(),
            }),
        }
    }

    pub(crate) fn get(&self, number: u64) -> Result<Arc<Inode>> {
        let index = self.index.lock();
        index.by_number.get(&number).cloned().ok_or(Errno::STALE)
    }

    /// Returns the current inode of a name.
    pub(crate) fn find(&self, entry: &Entry) -> Option<Arc<Inode>> {
        self.index.lock().by_name.get(entry).cloned()
    }

    /// Returns the file at `entry` if it has local changes that the namespace lacks, and adds a
    /// kernel reference to it.
    pub(crate) fn find_unpublished(&self, entry: &Entry) -> Option<Arc<Inode>> {
        let index = self.index.lock();
        let inode = index.by_name.get(entry);
        let inode = inode.filter(|inode| inode.is_unpublished());
        inode.map(|inode| found_at(entry, inode))
    }

    /// Adds a kernel reference to `inode`. Returns `false` if the kernel has forgotten it.
    pub(crate) fn add_reference(&self, inode: &Arc<Inode>) -> bool {
        let index = self.index.lock();
        let known = index.by_number.get(&inode.number);
        let known = known.filter(|known| Arc::ptr_eq(known, inode));
        known.map(referenced).is_some()
    }

    /// Records that the namespace has `status` at `entry`, and returns its inode with one more
    /// kernel reference. Returns `None` if a newer response has shown the same file elsewhere.
    pub(crate) fn observe(
        &self,
        entry: &Entry,
        status: Arc<FileStatus>,
        observed: Observed,
    ) -> Option<Arc<Inode>> {
        let attributes = Attributes::of(&status, &self.owners);
        let inherited = entry.parent.settings();
        let mut index = self.index.lock();
        if let Some(current) = index.by_name.get(entry)
            && !current.is_replaced_directory(&status, observed)
            && (current.merge(&status, attributes, observed) || current.is_unpublished())
        {
            current.record_found(observed.sent);
            return Some(found_at(entry, current));
        }
        let known = index.with_id_of(&status).cloned();
        let is_newer = |inode: &Arc<Inode>| inode.state.lock().observed > observed.sent;
        if known.as_ref().is_some_and(is_newer) {
            return None;
        }
        let known = known.filter(|inode| inode.can_appear_at(entry));
        let inode = match known.filter(|inode| inode.merge(&status, attributes, observed)) {
            Some(inode) => inode,
            None => {
                let inode = index.add(entry, status.id, attributes, inherited);
                inode.state.lock().update(status, attributes, observed);
                inode
            }
        };
        inode.record_found(observed.sent);
        index.link(entry, &inode);
        Some(referenced(&inode))
    }

    /// Records that the namespace has nothing at a name.
    pub(crate) fn observe_missing(&self, entry: &Entry, observed: Observed) {
        let mut index = self.index.lock();
        let is_outdated = |inode: &Arc<Inode>| {
            !inode.is_unpublished() && inode.state.lock().observed <= observed.sent
        };
        if index.by_name.get(entry).is_some_and(is_outdated) {
            index.by_name.remove(entry);
        }
    }

    /// Updates `inode` with a `status` from the namespace. Returns `false` if the status describes
    /// another file or version.
    pub(crate) fn refresh(&self, inode: &Inode, status: FileStatus, observed: Observed) -> bool {
        let attributes = Attributes::of(&status, &self.owners);
        inode.merge(&Arc::new(status), attributes, observed)
    }

    /// Returns the number and type that a lookup would return for a listed entry, without adding it.
    pub(crate) fn predict(&self, entry: &Entry, status: &FileStatus) -> (u64, Kind) {
        let index = self.index.lock();
        let kind = Kind::of(status);
        let current = index.by_name.get(entry);
        let current = current.filter(|inode| inode.is_unpublished() || inode.id() == status.id);
        let known = || index.with_id_of(status).filter(|i| i.can_appear_at(entry));
        match current.or_else(known) {
            Some(inode) => (inode.number, inode.kind),
            None => (index.free_number(entry, status.id), kind),
        }
    }

    /// Adds a file that this mount creates, with one kernel reference.
    pub(crate) fn create(
        &self,
        entry: &Entry,
        id: FileId,
        attributes: Attributes,
        staging: Arc<Staging>,
    ) -> Arc<Inode> {
        let settings = entry.parent.settings();
        let mut index = self.index.lock();
        let inode = index.add(entry, id, attributes, settings);
        inode.state.lock().settings = settings;
        inode.io().staging = Some(staging);
        index.written.insert(inode.number, Arc::clone(&inode));
        index.link(entry, &inode);
        referenced(&inode)
    }

    /// Returns the placeholder of a new file whose publish has failed, with one more kernel reference.
    /// It exists because the kernel sends `UNLINK` only for a name that a lookup has found. It is
    /// empty and dated 1970, so that `make` and `rsync` write the file again.
    pub(crate) fn placeholder(
        &self,
        entry: &Entry,
        id: FileId,
        permissions: Permissions,
    ) -> Arc<Inode> {
        let settings = entry.parent.settings();
        let mut index = self.index.lock();
        if let Some(current) = index.by_name.get(entry)
            && (current.is_placeholder() || current.is_unpublished())
        {
            return found_at(entry, current);
        }
        let attributes = Attributes {
            kind: Kind::File,
            size: 0,
            permissions,
            modified: Timestamp::default(),
            changed: Timestamp::default(),
            time_unknown: false,
        };
        let inode = index.add(entry, id, attributes, settings);
        index.link(entry, &inode);
        referenced(&inode)
    }

    /// Records that `inode` has been opened for writing.
    pub(crate) fn add_written(&self, inode: &Arc<Inode>) {
        let mut index = self.index.lock();
        index.written.insert(inode.number, Arc::clone(inode));
    }

    /// Returns the inodes that have a writer or a staging file.
    pub(crate) fn written(&self) -> Vec<Arc<Inode>> {
        let mut index = self.index.lock();
        index.written.retain(|_, inode| {
            let io = inode.io();
            io.writers > 0 || io.staging.is_some()
        });
        index.written.values().cloned().collect()
    }

    /// Returns the names of the files in `directory` that have local changes that the namespace lacks.
    pub(crate) fn unpublished_names(&self, directory: &Inode) -> Vec<Arc<str>> {
        let unpublished = self.written().into_iter().filter_map(|inode| {
            let entry = inode.entry()?;
            let is_inside = entry.parent.first_id == directory.first_id;
            (is_inside && inode.is_unpublished() && self.is_current(&inode)).then_some(entry.name)
        });
        unpublished.collect()
    }

    /// Returns whether a file anywhere below `directory` has local changes that the namespace lacks.
    pub(crate) fn has_unpublished_below(&self, directory: &Inode) -> bool {
        let is_below = |file: &Arc<Inode>| file.ancestors().any(|it| it.number == directory.number);
        let written = self.written();
        written.iter().any(|it| it.is_unpublished() && is_below(it))
    }

    /// Returns whether a lookup of the inode's name would return it, as far as this mount knows.
    pub(crate) fn is_current(&self, inode: &Arc<Inode>) -> bool {
        let current = inode.entry().and_then(|entry| self.find(&entry));
        current.is_some_and(|current| Arc::ptr_eq(&current, inode))
    }

    /// Returns whether the path of `inode` no longer leads to it in the kernel, because this mount has
    /// unlinked one of its components, or a lookup has returned another inode for one.
    pub(crate) fn is_replaced(&self, inode: &Arc<Inode>) -> bool {
        inode.ancestors().any(|it| it.is_unlinked()) || self.has_successor(inode)
    }

    /// Returns whether a lookup has returned another inode for a component of the path of `inode`.
    pub(crate) fn has_successor(&self, inode: &Arc<Inode>) -> bool {
        inode.ancestors().any(|component| {
            let current = component.entry().and_then(|entry| self.find(&entry));
            current.is_some_and(|it| !Arc::ptr_eq(&it, &component))
        })
    }

    /// Records that the local changes of `inode` were uploaded and committed at `entry`, with the
    /// resulting `status`.
    pub(crate) fn published(&self, inode: &Arc<Inode>, entry: &Entry, status: Arc<FileStatus>) {
        let attributes = Attributes::of(&status, &self.owners);
        let mut index = self.index.lock();
        index.remove_id(inode);
        let mut state = inode.state.lock();
        state.update(status, attributes, Observed::now());
        drop(state);
        let mut io = inode.io();
        (io.was_read, io.base_permissions) = (false, None);
        io.closed_lock_lease = None;
        drop(io);
        self.make_current(&mut index, inode, entry);
    }

    /// Gives an open file the contents of `status`, its newer version at `entry`. Returns `false` if it
    /// has local changes, uses passthrough, or is open for a user who may not open that version. The
    /// caller must invalidate the kernel's pages.
    pub(crate) fn switch_version(
        &self,
        inode: &Arc<Inode>,
        entry: &Entry,
        status: FileStatus,
        observed: Observed,
    ) -> bool {
        let attributes = Attributes::of(&status, &self.owners);
        let (status, permissions) = (Arc::new(status), attributes.permissions);
        let mut index = self.index.lock();
        index.remove_id(inode);
        let mut state = inode.state.lock();
        let mut io = inode.io();
        let can_switch = inode.kind == attributes.kind
            && io.backing.is_none()
            && io.grants.iter().all(|it| it.is_allowed_by(permissions))
            && io.leave_staging(&status);
        if !can_switch {
            return false;
        }
        io.reader = None;
        io.cached = None;
        io.was_read = false;
        io.page_cache_bytes = 0;
        state.update(status, attributes, observed);
        drop((io, state));
        self.make_current(&mut index, inode, entry);
        true
    }

    /// Switches a closed file to `status`, which has replaced it at `entry`. Returns `false` if that
    /// version needs another inode. The caller must hold the inode's `open_lock`, and invalidate the
    /// kernel's pages.
    pub(crate) fn reuse(
        &self,
        inode: &Arc<Inode>,
        entry: &Entry,
        status: FileStatus,
        observed: Observed,
    ) -> bool {
        let old = inode.attributes();
        // The kernel may already have allowed another `open` with the old permissions.
        let is_reusable = old.permissions == Attributes::of(&status, &self.owners).permissions
            && !inode.is_open()
            && inode.staging().is_none()
            && inode.version().is_some_and(|it| it.mount == status.mount)
            && self.is_current(inode)
            && !self.index.lock().by_id.contains_key(&status.id);
        if !is_reusable || !self.switch_version(inode, entry, status, observed) {
            return false;
        }
        let at = Instant::now();
        self.index.lock().contended.insert(entry.key(), at);
        // Until the next lookup, the kernel has the old size.
        let (parent, size) = (entry.parent.number, old.size);
        let mut state = inode.state.lock();
        (state.cached_entry).get_or_insert(CachedEntry { parent, at, size });
        true
    }

    /// Makes lookups of `entry` return `inode`, unless another inode there has local changes.
    fn make_current(&self, index: &mut Index, inode: &Arc<Inode>, entry: &Entry) {
        let current = index.by_name.get(entry).cloned();
        if let Some(other) = current.filter(|current| !Arc::ptr_eq(current, inode)) {
            if other.is_unpublished() {
                return;
            }
            index.by_name.remove(entry);
        }
        if !inode.is_detached() {
            index.by_id.insert(inode.id(), Arc::clone(inode));
            index.link(entry, inode);
        }
    }

    /// Records a rename by this mount. `path` is the new path of the entry.
    pub(crate) fn renamed(&self, from: &Entry, to: &Entry, path: FsPath) {
        let mut index = self.index.lock();

        index.unlink(to);
        index.record_removed(from);
        let Some(inode) = index.by_name.remove(from) else {
            return;
        };
        index.link(to, &inode);
        inode.expire();
        inode.record_found(Instant::now());
        let mut state = inode.state.lock();
        if inode.kind == Kind::Directory {
            state.path = Some(path);
            state.placement.has_moved = false;
        }
        match &mut state.cached_entry {
            Some(cached) if cached.parent == from.parent.number => cached.parent = to.parent.number,
            // The old name would still open the file through another inode of its directory.
            Some(_) => {
                drop((state, index));
                self.detach(&inode);
            }
            None => {}
        }
    }

    /// Records that this mount has deleted a name. Open handles keep working.
    pub(crate) fn unlinked(&self, entry: &Entry) {
        let mut index = self.index.lock();

        index.unlink(entry);
        index.record_removed(entry);
    }

    /// Returns a name that this mount has recently removed from `directory` and that `matches`.
    pub(crate) fn find_removed(
        &self,
        directory: &Inode,
        matches: impl Fn(&str) -> bool,
    ) -> Option<Arc<str>> {
        let index = self.index.lock();
        let mut removed = index.removed.iter().rev();
        let id = directory.first_id.get();
        let found = removed.find(|(parent, name)| *parent == id && matches(name));
        found.map(|(_, name)| Arc::clone(name))
    }

    /// Makes later lookups return a new inode instead of this one.
    pub(crate) fn detach(&self, inode: &Arc<Inode>) {
        let mut index = self.index.lock();
        index.by_name.remove_inode(inode);
        index.remove_id(inode);
        inode.state.lock().detached = true;
        self.kernel.invalidate_attributes(inode.number);
    }

    /// Records that the inode's version is no longer stored, so that `open` looks the name up again.
    pub(crate) fn outdated(&self, inode: &Arc<Inode>) {
        let mut index = self.index.lock();
        if let Some(entry) = inode.entry() {
            index.contended.insert(entry.key(), Instant::now());
        }
        if !inode.is_unpublished() {
            index.by_name.remove_inode(inode);
        }
    }

    /// Returns whether an `open` of this name has recently found an outdated version.
    pub(crate) fn is_contended(&self, entry: &Entry) -> bool {
        self.index.lock().contended.contains_key(&entry.key())
    }

    /// Returns the cache timeouts for a reply that gives `inode` to the kernel, as an entry of the directory
    /// with the inode number `parent`.
    pub(crate) fn lease(&self, inode: &Inode, parent: u64, source: Source) -> Lease {
        let mut index = self.index.lock();
        index.cached.insert(inode.number);
        let mut state = inode.state.lock();
        // Only `GETATTR` adds appended data to a backing file, so the kernel must send one.
        let attributes = match inode.io().backing {
            Some(_) => Duration::ZERO,
            None => state.remaining_ttl(),
        };
        let uncached = Lease {
            attributes,
            entry: Duration::ZERO,
        };
        if inode.kind == Kind::Directory {
            // A cached entry would lead calls into a directory that another host has renamed. A
            // directory outside the stores has no files, and cannot be renamed if it leads to a store.
            if state.placement.mount.is_some() {
                return uncached;
            }
            let entry = attributes;
            return Lease { attributes, entry };
        }
        let size = state.attributes.size;
        if let Some(cached) = &mut state.cached_entry {
            cached.size = size;
        }
        let is_elsewhere = |cached: &CachedEntry| cached.parent != parent;
        (state.cached_entry).take_if(|cached| is_elsewhere(cached) && cached.has_expired());
        if state.cached_entry.as_ref().is_some_and(is_elsewhere) {
            return uncached;
        }
        let is_contended = !index.contended.is_empty()
            && (state.entry.as_ref()).is_some_and(|e| index.contended.contains_key(&e.key()));
        // The kernel would follow a cached symbolic link after another host has replaced it.
        let may_be_link = (state.version.as_ref()).is_some_and(|v| v.maybe_link || v.is_link());
        if matches!(source, Source::Listing) && !is_contended && !may_be_link {
            let at = Instant::now();
            let entry = attributes;
            state.cached_entry = Some(CachedEntry { parent, at, size });
            return Lease { attributes, entry };
        }
        if state.settings.allows_stale_lookups && !is_contended {
            // The kernel does not cache this entry, but `open` has to verify it in the same way.
            let at = Instant::now();
            state.cached_entry = Some(CachedEntry { parent, at, size });
        } else if let Source::Lookup(started) = source {
            let margin = if is_contended {
                Duration::ZERO
            } else {
                REPLY_REORDER
            };
            (state.cached_entry).take_if(|cached| cached.at + margin < started);
        }
        uncached
    }

    /// Records that the kernel receives the attributes of `inode`.
    pub(crate) fn record_cached(&self, inode: &Inode) {
        self.index.lock().cached.insert(inode.number);
    }

    /// Expires the metadata that this mount and the kernel have cached. Takes one
    /// system call for each inode that was used since the last call.
    ///
    /// Entries stay in the kernel, because dropping one breaks `getcwd` below it. The `GETATTR` for
    /// an outdated entry fails with `ESTALE`, and the kernel then looks the path up again.
    ///
    /// The kernel keeps the attributes of locked files. An invalidation makes it discard the reply to a
    /// `GETATTR` in flight, and the holder's read would then end at the previous version's size.
    pub(crate) fn expire_all(&self) {
        let mut index = self.index.lock();
        index.expired_at = Some(Instant::now());
        let cached = std::mem::take(&mut index.cached);
        drop(index);
        for inode in cached
            .into_iter()
            .filter_map(|number| self.get(number).ok())
        {
            let io = inode.io();
            if io.lock_lease.is_none() {
                self.kernel.invalidate_attributes(inode.number);
            } else {
                drop(io);
                self.record_cached(&inode);
            }
        }
    }

    /// Returns whether the metadata of `inode` predates the last call of [`Self::expire_all`].
    pub(crate) fn is_expired(&self, inode: &Inode) -> bool {
        let expired_at = self.index.lock().expired_at;
        expired_at.is_some_and(|at| inode.state.lock().observed < at)
    }

    /// Drops `count` kernel references.
    pub(crate) fn forget(&self, number: u64, count: u64) {
        let mut index = self.index.lock();
        if let Some(inode) = index.by_number.get(&number).cloned() {
            let mut state = inode.state.lock();
            state.lookups = state.lookups.saturating_sub(count);
            drop(state);
            index.remove_if_unused(&inode);
        }
    }

    /// Removes an inode that the kernel has forgotten, once it has no handles or staging file.
    pub(crate) fn remove_if_unused(&self, inode: &Arc<Inode>) {
        self.index.lock().remove_if_unused(inode);
    }

    /// Drops expired bookkeeping records. Returns whether the table has more inodes than its limit.
    pub(crate) fn trim(&self) -> bool {
        self.written();
        let mut index = self.index.lock();
        index.contended.retain(|_, at| at.elapsed() < CONTENDED_FOR);
        index.by_id.len() > self.max_inodes
    }

    /// Makes the kernel evict the files that were looked up least recently. Blocks on directory locks
    /// in the kernel.
    pub(crate) fn evict(&self) {
        let index = self.index.lock();
        let excess = index.by_id.len().saturating_sub(self.max_inodes / 4 * 3);
        // Invalidating a directory would break `getcwd` in it and unmount everything under it.
        let all: Vec<_> = index.by_name.files().cloned().collect();
        drop(index);
        let idle = all.into_iter().filter(|inode| !inode.is_open());
        let age = |inode: Arc<Inode>| {
            let observed = inode.state.lock().fresh_at;
            (observed, inode)
        };
        let mut idle: Vec<_> = idle.map(age).collect();
        idle.sort_unstable_by_key(|(observed, _)| *observed);
        idle.truncate(excess);
        for entry in idle.into_iter().filter_map(|(_, inode)| inode.entry()) {
            self.kernel
                .invalidate_entry(entry.parent.number, &entry.name);
        }
    }

    /// Prepares a rename or unlink of `entry`. A moved directory can have two inodes, and the
    /// kernel may have cached the same name under the other one. This drops that cached entry,
    /// because the kernel would not update it.
    pub(crate) async fn invalidate_alias(&self, entry: &Entry) {
        let Some(inode) = self.find(entry) else {
            return;
        };
        let cached = inode.state.lock().cached_entry;
        let Some(cached) = cached.filter(|cached| cached.parent != entry.parent.number) else {
            return;
        };
        sleep_until(cached.at + REPLY_REORDER).await;
        let kernel = Arc::clone(&self.kernel);
        let name = Arc::clone(&entry.name);
        let invalidate = move || kernel.invalidate_entry(cached.parent, &name);
        // The request that is being handled may itself hold the kernel's lock of that directory.
        if timeout(DEFAULT_TTL, spawn_blocking(invalidate))
            .await
            .is_ok()
        {
            inode.state.lock().cached_entry.take_if(|c| *c == cached);
        }
    }
}

fn referenced(inode: &Arc<Inode>) -> Arc<Inode> {
    inode.state.lock().lookups += 1;
    Arc::clone(inode)
}

/// Adds a kernel reference to `inode`, and records `entry` as its directory entry. The previous
/// entry may have used another inode of the same parent directory.
fn found_at(entry: &Entry, inode: &Arc<Inode>) -> Arc<Inode> {
    let _previous = inode.state.lock().entry.replace(entry.clone());
    referenced(inode)
}

impl Index {
    /// Returns the inode of the file that `status` describes. Writers can choose file ids, so a file
    /// in another mount is never the same file, and must not share its cached pages.
    fn with_id_of(&self, status: &FileStatus) -> Option<&Arc<Inode>> {
        let is_in_mount = |inode: &&Arc<Inode>| {
            let version = inode.version();
            version.is_none_or(|version| version.mount == status.mount)
        };
        self.by_id.get(&status.id).filter(is_in_mount)
    }

    /// Returns the inode number for a new inode: its file id, or a substitute while the kernel uses
    /// that number for another inode.
    fn free_number(&self, entry: &Entry, id: FileId) -> u64 {
        if id.get() > ROOT && !self.by_number.contains_key(&id.get()) {
            return id.get();
        }
        let mut hash =
            BuildHasherDefault::<DefaultHasher>::new().hash_one((id, entry.kernel_key()));
        while self.by_number.contains_key(&substitute(hash)) {
            hash = hash.wrapping_add(1);
        }
        substitute(hash)
    }

    fn add(
        &mut self,
        entry: &Entry,
        id: FileId,
        attributes: Attributes,
        inherited: Settings,
    ) -> Arc<Inode> {
        let number = self.free_number(entry, id);
        let inode = Inode::new(number, Some(entry.clone()), id, attributes);
        inode.state.lock().settings = Settings {
            confirmed: false,
            ..inherited
        };
        self.by_number.insert(number, Arc::clone(&inode));
        if inode.kind != Kind::Directory {
            self.by_id.insert(id, Arc::clone(&inode));
        }
        self.memory.set(self.by_number.len() as u64 * INODE_BYTES);
        inode
    }

    fn link(&mut self, entry: &Entry, inode: &Arc<Inode>) {
        self.by_name.remove_inode(inode);
        inode.state.lock().entry = Some(entry.clone());
        self.by_name.insert(entry, Arc::clone(inode));
    }

    fn record_removed(&mut self, entry: &Entry) {
        if self.removed.len() == MAX_REMOVED_NAMES {
            self.removed.pop_front();
        }
        self.removed.push_back(entry.key());
    }

    fn unlink(&mut self, entry: &Entry) {
        let Some(inode) = self.by_name.remove(entry) else {
            return;
        };
        self.remove_id(&inode);
        let mut state = inode.state.lock();
        state.entry = None;
        (state.cached_entry).take_if(|cached| cached.parent == entry.parent.number);
        drop(state);
        if let Some(staging) = inode.staging() {
            staging.state().unlinked();
            staging.timer_changed.notify_one();
        }
    }

    fn remove_id(&mut self, inode: &Arc<Inode>) {
        let id = inode.id();
        if self.by_id.get(&id).is_some_and(|i| Arc::ptr_eq(i, inode)) {
            self.by_id.remove(&id);
        }
    }

    fn remove_if_unused(&mut self, inode: &Arc<Inode>) {
        let lookups = inode.state.lock().lookups;
        let io = inode.io();
        let is_used = lookups > 0 || io.handles > 0 || io.staging.is_some();
        drop(io);
        let is_ours = (self.by_number.get(&inode.number)).is_some_and(|i| Arc::ptr_eq(i, inode));
        if is_ours && !is_used && inode.number != ROOT {
            self.by_name.remove_inode(inode);
            self.remove_id(inode);
            self.by_number.remove(&inode.number);
            self.cached.remove(&inode.number);
            self.memory.set(self.by_number.len() as u64 * INODE_BYTES);
        }
    }
}

fn substitute(hash: u64) -> u64 {
    FIRST_SUBSTITUTE | (hash % FIRST_SUBSTITUTE)
}

impl Inode {
    fn new(number: u64, entry: Option<Entry>, id: FileId, attributes: Attributes) -> Arc<Self> {
        let now = Instant::now();
        let state = State {
            entry,
            id,
            attributes,
            version: None,
            path: None,
            placement: Placement::default(),
            settings: Settings::default(),
            observed: now,
            fresh_at: Some(now),
            cached_entry: None,
            child_created: None,
            publishing_children: 0,
            has_unknown_times: false,
            lookups: 0,
            detached: false,
            has_new_owner: false,
        };
        Arc::new(Self {
            number,
            kind: attributes.kind,
            first_id: id,
            open_lock: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
            io: Mutex::default(),
        })
    }

    /// Returns whether this inode may be used for `entry`. A file that another host has renamed gets a
    /// new inode. The kernel would otherwise report success for its own rename between the two names,
    /// and this mount's changes must go to the name that was opened.
    fn can_appear_at(&self, entry: &Entry) -> bool {
        self.state.lock().entry.as_ref() == Some(entry)
    }

    /// Returns whether this is a directory whose name `status` has taken. Its attributes can be newer
    /// than `status` even then, because they are requested at its new path.
    fn is_replaced_directory(&self, status: &FileStatus, observed: Observed) -> bool {
        let state = self.state.lock();
        let found_at = state.placement.found_at;
        state.id != status.id && found_at.is_some_and(|at| at <= observed.sent)
    }

    /// Records that this inode had its name at the time `at`, if it is a directory.
    fn record_found(&self, at: Instant) {
        if self.kind == Kind::Directory {
            let found_at = &mut self.state.lock().placement.found_at;
            *found_at = Some(at).max(*found_at);
        }
    }

    /// Updates this inode with a `status` from the namespace. Returns `false` if the status
    /// describes another file or version.
    fn merge(&self, status: &Arc<FileStatus>, attributes: Attributes, observed: Observed) -> bool {
        let mut state = self.state.lock();
        if state.observed > observed.sent {
            return true;
        }
        let mut io = self.io();
        let is_same = !state.detached && state.id == status.id && self.kind == attributes.kind;
        let is_unpublished = io.staging.as_ref().is_some_and(|s| s.is_unpublished());
        let mut accepted = is_same && !is_unpublished && status.size >= state.attributes.size;
        if accepted && status.size > state.attributes.size {
            // Another host has appended.
            accepted = io.leave_staging(status);
        }
        if let Some(staging) = &io.staging {
            staging.state().observe_permissions(status);
        }
        if accepted {
            io.was_read &= status.size == state.attributes.size;
            state.update(Arc::clone(status), attributes, observed);
        } else if state
            .version
            .as_ref()
            .is_some_and(|v| v.inode == status.inode)
        {
            // A `chmod` on another host also applies to the version that is open here.
            let pending = io.staging.as_ref().map(|s| s.state().pending().clone());
            let pending = pending.unwrap_or_default();
            let remote = attributes.permissions;
            let own = &mut state.attributes.permissions;
            let old = *own;
            own.mode = pending.mode.unwrap_or(remote.mode);
            own.uid = pending.owner.map_or(remote.uid, |_| own.uid);
            own.gid = pending.group.map_or(remote.gid, |_| own.gid);
            state.has_new_owner |= !own.has_owner_of(old);
            if is_unpublished {
                (state.observed, state.fresh_at) = (observed.sent, Some(observed.current_at));
            }
        }
        accepted
    }
}

impl State {
    fn update(&mut self, status: Arc<FileStatus>, attributes: Attributes, observed: Observed) {
        self.has_new_owner |= !(self.attributes.permissions).has_owner_of(attributes.permissions);
        (self.id, self.attributes) = (status.id, attributes);
        (self.observed, self.fresh_at) = (observed.sent, Some(observed.current_at));
        self.child_created
            .take_if(|created| *created <= status.changed);
        if let Some(freshness) = status.freshness {
            self.settings = Settings {
                allows_stale_lookups: !freshness.names_ttl.is_zero(),
                append_delay: freshness.append_delay,
                writable: status.mount.is_some() && !freshness.read_only,
                confirmed: true,
            };
        }
        if status.is_dir() {
            self.update_location(&status)
        } else {
            self.version = Some(status)
        }
    }
}

#[cfg(test)]
mod tests {
    use arustio_types::meta::FileKind;
    use arustio_types::{ByteSize, InodeId};

    use super::*;

    #[test]
    fn the_inode_limit_follows_the_memory_of_the_host_or_the_cgroup() {
        let max_inodes = |buffer_memory, cgroup_limit| {
            let kind = FileKind::Directory;
            let root = FileStatus::new(FsPath::root(), InodeId::new(1), kind);
            let owners = Arc::new(Owners::new(0, 0));
            let memory = Budget::for_memory(buffer_memory, cgroup_limit);
            InodeTable::new(Arc::new(root), owners, Arc::new(Kernel::new()), &memory).max_inodes
        };
        // These are the defaults with 4, 16 and 64 GiB of memory, and under a limit of 512 MiB.
        assert_eq!(max_inodes(ByteSize::mib(512), None), 134_217);
        assert_eq!(max_inodes(ByteSize::gib(2), None), 536_870);
        assert_eq!(max_inodes(ByteSize::gib(8), None), 2_147_483);
        assert_eq!(max_inodes(ByteSize::mib(128), Some(512 << 20)), 67_108);
    }

    #[test]
    fn dropping_a_deep_chain_of_inodes_does_not_recurse() {
        let attributes = Attributes {
            kind: Kind::Directory,
            size: 0,
            permissions: Permissions {
                mode: 0o755,
                uid: 0,
                gid: 0,
            },
            modified: Default::default(),
            changed: Default::default(),
            time_unknown: false,
        };
        let id = InodeId::new(1).into();
        let root = Inode::new(ROOT, None, id, attributes);
        let deepest = (2..2050).fold(Arc::clone(&root), |parent, number| {
            Inode::new(
                number,
                Some(Entry {
                    parent,
                    name: "a".into(),
                }),
                id,
                attributes,
            )
        });
        let thread = std::thread::Builder::new().stack_size(64 << 10);
        thread.spawn(|| drop(deepest)).unwrap().join().unwrap();
        assert_eq!(Arc::strong_count(&root), 1);
    }
}
