//! Operations on open files: open, create, read, write, flush and release.
//!
//! A reader sees the version that it opened, plus appends. The first write gives the inode a staging
//! file, which every handle of the inode then reads.

mod current;

use std::sync::Arc;
use std::time::Duration;

use arustio_client::FsError;
use arustio_types::meta::FileStatus;
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;
use tokio::sync::RwLockReadGuard;
use tokio::time::{Instant, sleep};

use crate::attributes::{Attributes, Grant, Kind, PermissionView, Permissions, User};
use crate::contents::{Contents, is_gone};
use crate::errno::{self, Result, disk_error};
use crate::file::{Creation, Remaining, Scope, WriteMode, WrittenFile};
use crate::handles::{FileHandle, HandleTable};
use crate::host::Host;
use crate::host::kernel::{Backing, Kernel};
use crate::inode::{Entry, Inode, InodeTable};
use crate::namespace::{LinkCheck, Recency};
use crate::operations::counters::CallCounters;
use crate::operations::entries::Entries;
use crate::operations::kernel_retries::{KernelRetries, Try};
use crate::read_cache::FileKey;
use crate::read_log::LastRead;
use crate::reader::{PageCacheFiles, SMALL_FILE_BYTES};
use crate::staging::Change;
use crate::tasks::check_not_abandoned;
use crate::writes::{self, Writes};

/// How long a writer waits for readers to close a file that the kernel reads directly from a local
/// copy (passthrough). `RELEASE` is asynchronous, so a reader that has closed the file can still
/// count as open.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The arguments of `open` and `create`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenRequest {
    pub(crate) flags: OFlags,
    /// The calling thread, or 0 if it is outside this PID namespace.
    pub(crate) thread: u32,
    pub(crate) user: User,
}

impl OpenRequest {
    fn has(self, flag: OFlags) -> bool {
        self.flags.contains(flag)
    }

    fn is_write_only(self) -> bool {
        self.flags & OFlags::ACCMODE == OFlags::WRONLY
    }

    /// Returns whether the handle never reads the stored bytes or changes them in place.
    fn discards_or_appends(self) -> bool {
        self.has(OFlags::TRUNC) || self.is_write_only() && self.has(OFlags::APPEND)
    }

    /// Returns the access that the kernel has granted to this `open` of a file whose owner has the
    /// uid `owner`.
    fn grant(self, host: &dyn Host, owner: u32, view: PermissionView) -> Grant {
        let writes = self.write_mode().is_some();
        // Reading `/proc` would slow down the most common opens, which rarely depend on a group.
        let needs_groups = self.user.uid != 0 && (writes || self.user.uid != owner);
        Grant {
            user: self.user,
            groups: needs_groups.then(|| host.groups_of(self.thread)).flatten(),
            reads: !self.is_write_only(),
            writes,
            view,
        }
    }

    fn write_mode(self) -> Option<WriteMode> {
        let is_writable = self.flags.intersects(OFlags::ACCMODE);
        if is_writable && self.has(OFlags::APPEND) {
            Some(WriteMode::Append)
        } else if self.has(OFlags::TRUNC) {
            Some(WriteMode::Replace)
        } else {
            is_writable.then_some(WriteMode::Edit)
        }
    }
}

/// The operations on open files.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) handles: HandleTable<FileHandle>,
    pub(crate) entries: Arc<Entries>,
    pub(crate) contents: Arc<Contents>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) kernel: Arc<Kernel>,
    /// Whether files in writable stores also use FUSE passthrough, in which the kernel reads a
    /// local copy directly.
    pub(crate) passthrough_if_writable: bool,
    pub(crate) view: PermissionView,
    pub(crate) page_cache_files: PageCacheFiles,
    pub(crate) counters: CallCounters,
    /// Files whose data was fetched by a lookup, and when.
    pub(crate) prefetched: Mutex<Vec<(Instant, Arc<Inode>)>>,

    pub(crate) retries: KernelRetries,
}

impl Files {
    /// Returns the inode at `entry` with one more kernel reference.
    pub(crate) async fn lookup(&self, entry: &Entry) -> Result<Arc<Inode>> {
        let known = self.inodes.find(entry);
        let Some(directory) = known.filter(|it| it.kind == Kind::Directory) else {
            return self.lookup_and_fetch(entry).await;
        };
        if self.entries.confirm_directory(entry, &directory).await
            && self.inodes.add_reference(&directory)
        {
            return Ok(directory);
        }
        let found = self.lookup_and_fetch(entry).await;
        // This mount may have renamed the directory during the lookup. Any other result would make
        // the kernel drop the renamed entry, which breaks `getcwd` and unmounts what is below it.
        let is_renamed = directory.entry().is_some_and(|current| current != *entry);
        if !is_renamed || !self.inodes.add_reference(&directory) {
            return found;
        }
        if let Ok(other) = found {
            self.inodes.forget(other.number, 1);
        }
        // The caller's next lookup must not find the old entry either.
        self.kernel
            .wait_for_directory_lock(entry.parent.number)
            .await;
        Ok(directory)
    }

    /// Looks up a directory entry and returns its inode. If an `open` of this entry has just failed
    /// with `ESTALE`, this also fetches the start of the file. The kernel retries an `open` only
    /// once, so a replaced version must be detected here, where the lookup can still switch to the
    /// newer version.
    async fn lookup_and_fetch(&self, entry: &Entry) -> Result<Arc<Inode>> {
        let retry = self.contents.namespace.retry();
        loop {
            let recency = if self.inodes.is_contended(entry) {
                Recency::Checked
            } else {
                Recency::WithinTtl
            };
            let inode = self
                .entries
                .lookup_with(entry, recency, LinkCheck::UnlessOutage)
                .await?;
            let version = version_to_fetch(&inode).filter(|_| self.inodes.is_contended(entry));
            let Some(version) = version else {
                return Ok(inode);
            };
            self.prefetched
                .lock()
                .push((Instant::now(), Arc::clone(&inode)));
            let fetched = self.contents.fetch_head(&inode, &version).await;
            if !fetched.is_err_and(|error| is_gone(&error)) || retry.is_expired() {
                return Ok(inode);
            }
            self.inodes.outdated(&inode);
            self.inodes.forget(inode.number, 1);
        }
    }

    /// Opens an existing file. The caller must pass the handle to [`Self::release`].
    pub(crate) async fn open(&self, inode: Arc<Inode>, request: OpenRequest) -> Result<FileHandle> {
        let entry = inode.entry();
        let open = |this_try| async move {
            let _admitted = self.admit(request, this_try).await?;
            self.try_open(inode, request, this_try).await
        };
        match entry {
            Some(entry) => self.retries.run(request.thread, &entry, open).await,
            None => open(Try::Second).await,
        }
    }

    /// Holds back an `open` that would start a file in a mount that is being replaced.
    async fn admit(
        &self,
        request: OpenRequest,
        this_try: Try,
    ) -> Result<Option<RwLockReadGuard<'_, ()>>> {
        if request
            .write_mode()
            .is_none_or(|mode| mode == WriteMode::Append)
        {
            return Ok(None);
        }
        let writers = &self.writes.publisher.writers;
        writers.admit(this_try == Try::First).await.map(Some)
    }

    async fn try_open(
        &self,
        inode: Arc<Inode>,
        request: OpenRequest,
        this_try: Try,
    ) -> Result<FileHandle> {
        if inode.kind != Kind::File {
            return Err(Errno::ISDIR);
        }
        let mode = request.write_mode();
        let host = &*self.writes.host;
        let grant = request.grant(host, inode.attributes().permissions.uid, self.view);
        self.entries.validate(&inode, mode.is_some()).await?;
        self.entries.verify_regular_file(&inode).await?;
        self.check_current(&inode, request, this_try).await?;
        if let Some(entry) = inode.entry() {
            entry.check_not_abandoned().map_err(errno::log)?;
        }
        if mode.is_some() {
            self.writes.publisher.check_running()?;
            inode.settings().writable.then_some(()).ok_or(Errno::ROFS)?;
            let deadline = Instant::now() + RELEASE_TIMEOUT;
            while inode.io().backing.is_some() && Instant::now() < deadline {
                sleep(RELEASE_POLL_INTERVAL).await;
            }
        }
        let _open = inode.open_lock.lock().await;
        if inode.is_cached_size_outdated() {
            // The kernel would end reads at the size from a listing. Only a lookup corrects it for
            // `sendfile` and `copy_file_range`, which do not check whether it has expired.
            self.kernel.invalidate_attributes(inode.number);
            if this_try == Try::First && !inode.is_unpublished() {
                return Err(Errno::STALE);
            }
        }
        if inode.is_detached() && !inode.is_open() {
            return Err(self.retry_with_new_inode(&inode));
        }
        if mode.is_some() && inode.io().backing.is_some() {
            let path = inode.entry().map(|entry| entry.display());
            tracing::warn!(
                "cannot open {} for writing while a process reads it with passthrough; close the \
                 reader, or mount with `-o passthrough=no`",
                path.as_deref().unwrap_or("a deleted file")
            );
            return Err(Errno::TXTBSY);
        }
        // Under the name lock, an unlink either sees this handle or has already finished.
        let name = if inode.is_unpublished() {
            None
        } else {
            inode.lock_shared(&self.contents.locks).await
        };
        if mode.is_none() {
            self.attach_cached_copy(&inode);
        }
        let direct = self.should_bypass_page_cache(&inode, request);
        let handle = FileHandle::open(
            host,
            Arc::clone(&inode),
            mode,
            direct,
            request.thread,
            grant,
        );
        if mode.is_some() {
            self.inodes.add_written(&inode);
        }
        drop(name);
        let to_verify = inode.permissions_to_verify();
        let prepared = if to_verify.is_none_or(|current| handle.grant.is_allowed_by(current)) {
            self.prepare(&inode, request).await
        } else {
            Err(Errno::ACCESS)
        };
        if let Err(errno) = prepared {
            handle.release();
            self.writes.finish(&inode).await;
            return Err(errno);
        }
        if handle.grant.reads
            && !request.has(OFlags::TRUNC)
            && inode.settings().writable
            && let Some(entry) = inode.entry()
        {
            let reads = &self.entries.namespace.reads;
            let now = self.writes.host.now();
            reads.record_open(&entry.key(), inode.id(), inode.version().as_deref(), now);
        }
        Ok(handle)
    }

    /// Returns the error that makes the kernel repeat the lookup of the file and retry the `open`
    /// with the resulting inode.
    fn retry_with_new_inode(&self, inode: &Arc<Inode>) -> Errno {
        self.inodes.outdated(inode);
        self.inodes.detach(inode);
        Errno::STALE
    }

    fn attach_cached_copy(&self, inode: &Inode) {
        let Some(version) = inode.version().filter(|v| v.size > SMALL_FILE_BYTES) else {
            return;
        };
        let settings = inode.settings();
        let allows_passthrough =
            self.passthrough_if_writable || settings.confirmed && !settings.writable;
        let mut io = inode.io();
        if io.is_staged() || io.cached.is_some() {
            return;
        }
        io.cached = self
            .contents
            .cache
            .open(FileKey::of(&version), version.size);
        if let Some(cached) = &io.cached
            && io.handles == 0
            && allows_passthrough
            && self.kernel.has_passthrough()
        {
            self.contents.cache.mark_as_backing_file(cached);
            io.backing = Some(Arc::new(Backing::new(Arc::clone(&cached.file))));
        }
    }

    fn should_bypass_page_cache(&self, inode: &Inode, request: OpenRequest) -> bool {
        let files = &self.page_cache_files;
        let reads_bypass = inode
            .version()
            .is_some_and(|version| files.should_bypass(FileKey::of(&version), version.size));
        let io = inode.io();
        if !self.kernel.maps_direct_files() {
            // Only a handle that cannot be mapped may bypass it, and it is needed only for appends.
            return request.is_write_only() && request.has(OFlags::APPEND);
        }
        match request.write_mode() {
            // The page cache splits a write at a page boundary, and a publish could come in between.
            Some(WriteMode::Append) => true,
            // Pages that are read during a direct write may stay in the cache, so do not mix the two.
            _ if io.direct_writers > 0 => true,
            // The staging file has the pages already. Direct writes also carry their lock owner.
            Some(_) => request.is_write_only() && io.buffered == 0,
            None => io.cached.is_none() && !io.is_staged() && reads_bypass,
        }
    }

    /// Prepares an `open`: truncates the file for `O_TRUNC`, or else makes sure that its stored
    /// version can be read.
    async fn prepare(&self, inode: &Arc<Inode>, request: OpenRequest) -> Result<()> {
        if request.has(OFlags::TRUNC) {
            return self.truncate_at_open(inode).await;
        }
        if inode.is_unlinked() {
            let is_readable = request.is_write_only() || self.contents.preserve(inode).await;
            return is_readable.then_some(()).ok_or(Errno::STALE);
        }
        self.prepare_unsaved(inode, request).await?;
        let has_backing = inode.io().backing.is_some();
        if has_backing && self.contents.extend_backing(inode).await.is_err() {
            return Err(self.retry_with_new_inode(inode));
        }
        match version_to_fetch(inode).filter(|_| request.write_mode().is_none()) {
            Some(version) => {
                let fetched = self.contents.fetch_head(inode, &version).await;
                fetched.map_err(|error| self.read_failed(inode, error))
            }
            None => Ok(()),
        }
    }

    /// Prepares an `open` of a name whose publish has failed. It can be written again, but a reader
    /// must not get other data than was written.
    async fn prepare_unsaved(&self, inode: &Arc<Inode>, request: OpenRequest) -> Result<()> {
        let unsaved = &self.writes.publisher.unsaved;
        match inode.entry().and_then(|entry| unsaved.get(&entry)) {
            None if inode.is_placeholder() => Err(self.retry_with_new_inode(inode)),
            None => Ok(()),
            Some(file) if inode.has_state(|it| it.makes_up_for(&file.loss)) => Ok(()),
            // No data is missing, as in a lock file, so the publish can be repeated.
            Some(file) if file.loss.is_empty && inode.is_placeholder() => {
                let append = Change::Write(0, &[]);
                self.writes
                    .apply(inode, append, WriteMode::Append.into())
                    .await?;
                self.inodes.add_written(inode);
                Ok(())
            }
            Some(_) if request.is_write_only() => Ok(()),
            // A database or a log must stay usable after an outage, and no program copies through a
            // writable handle.
            Some(file)
                if (file.loss.is_edit || !file.loss.needs_rewrite)
                    && request.write_mode().is_some() =>
            {
                Ok(())
            }
            Some(file) if file.loss.is_empty && inode.attributes().size == 0 => Ok(()),
            Some(file) if file.loss.is_readable && inode.version().is_some() => Ok(()),
            Some(file) => Err(errno::log(file.error("open"))),
        }
    }

    async fn truncate_at_open(&self, inode: &Arc<Inode>) -> Result<()> {
        let last_read = self.check_last_read(inode).await?;
        let truncate = Change::Resize(0);
        self.writes
            .apply(inode, truncate, WriteMode::Replace.into())
            .await?;
        if let Some(read) = last_read
            && let Some(staging) = inode.staging()
        {
            staging.state().truncated_after(read);
            self.remove_last_read(inode);
        }
        Ok(())
    }

    /// Fails with `ESTALE` if this mount's last read of the file was stale. Otherwise returns that
    /// read, if there is one.
    async fn check_last_read(&self, inode: &Inode) -> Result<Option<LastRead>> {
        let Some(entry) = inode.entry() else {
            return Ok(None);
        };
        let checked = self.entries.namespace.check_last_read(&entry).await;
        checked.map_err(errno::log)
    }

    fn remove_last_read(&self, inode: &Inode) {
        if let Some(entry) = inode.entry() {
            self.entries.namespace.reads.remove(&entry.key());
        }
    }

    /// Creates and opens a file. Other hosts see it only once it is published (uploaded and
    /// committed). The inode has one kernel reference.
    pub(crate) async fn create(
        &self,
        entry: &Entry,
        permissions: Permissions,
        request: OpenRequest,
    ) -> Result<FileHandle> {
        let create = |this_try| async move {
            let _admitted = self.admit(request, this_try).await?;
            match self.try_create(entry, permissions, request).await {
                Err(Errno::STALE) if this_try == Try::Second && !request.has(OFlags::EXCL) => {
                    self.open_instead(entry, permissions.uid, request).await
                }
                created => created,
            }
        };
        self.retries.run(request.thread, entry, create).await
    }

    /// Opens the file that took the name `entry` just before the user `uid` could create it, when the
    /// kernel will not look that name up again. The kernel has not checked the file's permissions, so
    /// this fails with `ESTALE` unless the user owns it or is root.
    async fn open_instead(
        &self,
        entry: &Entry,
        uid: u32,
        request: OpenRequest,
    ) -> Result<FileHandle> {
        let inode = self.entries.lookup(entry).await.map_err(|_| Errno::STALE)?;
        let number = inode.number;
        let opened = if [0, inode.attributes().permissions.uid].contains(&uid) {
            self.try_open(inode, request, Try::Second).await
        } else {
            Err(Errno::STALE)
        };
        opened.inspect_err(|_| self.inodes.forget(number, 1))
    }

    async fn try_create(
        &self,
        entry: &Entry,
        permissions: Permissions,
        request: OpenRequest,
    ) -> Result<FileHandle> {
        self.writes.publisher.check_running()?;
        self.entries.check_writable(&entry.parent).await?;
        entry.check_not_abandoned().map_err(errno::log)?;
        let path = entry.parent.location().0.join(&entry.name);
        let path = path.map_err(|_| Errno::NAMETOOLONG)?;
        let publisher = &self.writes.publisher;
        let now = self.writes.host.now();
        let permissions = permissions.inherit(entry.parent.attributes().permissions, Kind::File);
        let id = publisher.new_id();
        let exclusive = request.has(OFlags::EXCL);
        // The file that was read is gone, but the store may have another one that is not synced yet.
        let reads = &self.entries.namespace.reads;
        let last_read = reads
            .get(&entry.key())
            .filter(|_| request.has(OFlags::TRUNC));
        reads.remove(&entry.key());
        let creation = Creation {
            id: Some(id),
            is_exclusive: exclusive,
            truncates: request.has(OFlags::TRUNC),
            attributes: permissions.to_change(&self.inodes.owners),
            last_read,
        };
        let staging = self.writes.create_staging(path.as_str(), creation);
        let staging = Arc::new(staging.map_err(|error| errno::log(error.at(&path)))?);
        let _name = self.contents.locks.exclusive(entry.key()).await;
        let reserved = match self.inodes.find(entry) {
            // A writer of a file that another host deleted has just taken the name back.
            Some(other) if other.is_unpublished() => Err(Errno::STALE),
            // The kernel's lock does not cover another inode of the same directory.
            Some(other)
                if (other.entry()).is_some_and(|e| e.parent.number != entry.parent.number) =>
            {
                Err(Errno::STALE)
            }
            _ if exclusive => publisher
                .reserve_name(entry, &staging)
                .await
                .map_err(errno::log),
            _ => Ok(()),
        };
        let reserved = reserved.and_then(|()| check_not_abandoned());
        reserved.inspect_err(|_| staging.state().unlinked())?;
        let attributes = Attributes {
            kind: Kind::File,
            size: 0,
            permissions,
            modified: now,
            changed: now,
            time_unknown: false,
        };
        let inode = self
            .inodes
            .create(entry, id, attributes, Arc::clone(&staging));

        entry.parent.record_new_child(now);
        // Closing must publish the new file even if it was opened read-only.
        let mode = request.write_mode().unwrap_or(WriteMode::Edit);
        let direct = self.should_bypass_page_cache(&inode, request);
        let handle = FileHandle::open(
            &*self.writes.host,
            inode,
            Some(mode),
            direct,
            request.thread,
            request.grant(&*self.writes.host, permissions.uid, self.view),
        );
        if mode == WriteMode::Append {
            staging.state().opened_as_log(Instant::now());
            self.writes.start_timer(&handle.inode, &staging);
        }
        Ok(handle)
    }

    /// Reads up to `length` bytes at `offset`. Returns fewer only at the end of the file.
    /// `for_page_cache` is whether the kernel caches the result.
    pub(crate) async fn read(
        &self,
        inode: &Arc<Inode>,
        offset: u64,
        length: u64,
        for_page_cache: bool,
    ) -> Result<Vec<Bytes>> {
        let range = offset..offset.saturating_add(length);
        loop {
            let staging = inode.staging();
            let (stored, local) = match &staging {
                Some(staging) => {
                    let read = staging.read(range.clone()).map_err(disk_error);
                    let read = read.and_then(|read| read.ok_or_else(writes::released));
                    read.map_err(|error| self.read_failed(inode, error))?
                }
                None => (inode.version().map(|v| (v, range.clone())), Bytes::new()),
            };
            let Some((version, stored)) = stored else {
                return Ok(vec![local]);
            };
            let read = self.contents.read(inode, &version, stored.clone()).await;
            // A write through this mount may have changed the cached copy or replaced the version.
            let has_changed = match (&staging, inode.staging()) {
                (None, Some(_)) => true,
                (_, Some(now)) => now.state().base().is_none_or(|it| it.id != version.id),
                (_, None) => inode.id() != version.id,
            };
            match read {
                _ if has_changed => {}
                Ok(mut buffers) => {
                    let mut io = inode.io();
                    io.was_read = true;
                    let length = stored.end.min(version.size).saturating_sub(stored.start);
                    if io.pattern.record(length, version.size, for_page_cache) {
                        self.page_cache_files
                            .insert(FileKey::of(&version), version.size);
                    }
                    if for_page_cache {
                        io.page_cache_bytes = io.page_cache_bytes.saturating_add(length);
                    }
                    buffers.extend((!local.is_empty()).then_some(local));
                    return Ok(buffers);
                }
                Err(error) => return Err(self.read_failed(inode, error)),
            }
        }
    }

    fn read_failed(&self, inode: &Arc<Inode>, error: FsError) -> Errno {
        let path = inode.entry().map(|entry| entry.display());
        let error = error.at_text(path.as_deref().unwrap_or("a deleted file"));
        if let Some(path) = path {
            self.writes
                .publisher
                .failures
                .record(path, error.to_string());
        }
        if !is_gone(&error) {
            return errno::log(error.during("read"));
        }
        tracing::info!("{error}");
        self.inodes.outdated(inode);
        Errno::STALE
    }

    /// Clears the setuid and setgid bits of a file that an unprivileged process is about to modify.
    /// The change is stored together with that modification.
    pub(crate) fn drop_privileges(&self, inode: &Inode) {
        if inode.drop_privileges() {
            self.kernel.invalidate_attributes(inode.number);
        }
    }

    /// Handles the `close` of one descriptor by `thread`, whose FUSE lock owner is `owner`. Uploads
    /// and commits the file, unless another descriptor can still write to it and will send its own
    /// `FLUSH`.
    pub(crate) async fn flush(&self, handle: &FileHandle, thread: u32, owner: u64) -> Result<()> {
        let has_other_writer = handle.record_flush(owner);
        let Some(mode) = handle.mode else {
            return Ok(());
        };
        let inode = &handle.inode;
        if !needs_publish(inode)? {
            self.writes.publisher.invalidate_stale_pages(inode).await;
            return Ok(());
        }
        let has_other_descriptor = match self.kernel.device() {
            Some(device) if !has_other_writer => {
                handle
                    .has_other_descriptor(&self.writes.host, thread, device)
                    .await
            }
            _ => false,
        };
        let is_hidden = thread == 0 || self.kernel.device().is_none();
        let (writers, appenders) = {
            let io = inode.io();
            (io.writers, io.appenders)
        };
        // An open log would postpone the truncation for as long as its job runs.
        let truncates_log = mode != WriteMode::Append && appenders > 0;
        let remaining = match has_other_writer || has_other_descriptor {
            true if writers > 1 => Remaining::OtherHandle,
            true => Remaining::Duplicate,
            false if is_hidden && !truncates_log && self.would_empty_stored_file(inode).await => {
                Remaining::Unknown
            }
            false => Remaining::Nothing,
        };
        self.writes.close(inode, mode, remaining).await
    }

    /// Returns whether the only change to `inode` is a truncation, and the store has a file there.
    async fn would_empty_stored_file(&self, inode: &Inode) -> bool {
        let is_bare = inode.has_state(WrittenFile::is_bare_truncation);
        let Some(entry) = inode.entry().filter(|_| is_bare) else {
            return false;
        };
        inode.version().is_some()
            || matches!(self.entries.namespace.stat(&entry, true).await, Ok(Some(_)))
    }

    /// Publishes (uploads and commits) the file, whichever handle has written to it.
    pub(crate) async fn fsync(&self, inode: &Arc<Inode>) -> Result<()> {
        self.writes.publisher.publish(inode, Scope::All).await?;
        needs_publish(inode)?;
        match inode.entry() {
            Some(entry) => {
                self.writes
                    .publisher
                    .unsaved
                    .check_file(&entry, "fsync")
                    .await
            }
            None => Ok(()),
        }
    }

    /// Closes a handle after its last descriptor and mapping are gone.
    pub(crate) async fn release(&self, handle: &FileHandle) {
        self.record_kernel_reads(handle);
        if handle.grant.reads
            && let Some(entry) = handle.inode.entry()
        {
            let reads = &self.entries.namespace.reads;
            reads.record_close(&entry.key(), handle.inode.id(), self.writes.host.now());
        }
        let _open = handle.inode.open_lock.lock().await;
        handle.release();
        self.writes.finish(&handle.inode).await;
    }

    /// Counts the reads of a closed handle that the kernel has served itself.
    fn record_kernel_reads(&self, handle: &FileHandle) {
        let is_cached_reader = handle.mode.is_none() && !handle.direct;
        let Some(version) = handle.inode.version().filter(|_| is_cached_reader) else {
            return;
        };
        let available = match &*handle.inode.io() {
            io if io.backing.is_some() => version.size,
            io => io.page_cache_bytes.min(version.size),
        };
        let bytes = handle.kernel_reads.estimate(available, Instant::now());
        let fs = &self.contents.namespace.fs;
        fs.record_local_read(&version, 0..bytes);
    }

    /// Waits until a write through `handle` is known not to rely on a lost lock.
    pub(crate) async fn confirm_lock(&self, handle: &FileHandle) -> Result<()> {
        let waited = self.entries.namespace.wait_for_lease(&handle.inode).await;
        if waited == Err(Errno::IO) {
            self.writes.fail_after_timeout(&handle.inode);
        }
        waited.and_then(|()| handle.check_not_fenced())
    }

    /// Sets the size of a file. `handle` is given for `ftruncate`. Without it, the call is
    /// `truncate`, and the result is uploaded and committed immediately.
    pub(crate) async fn truncate(
        &self,
        inode: &Arc<Inode>,
        handle: Option<&FileHandle>,
        size: u64,
        thread: u32,
        user: User,
    ) -> Result<()> {
        let change = Change::Resize(size);
        if let Some(handle) = handle.filter(|handle| handle.mode.is_some()) {
            self.entries.namespace.wait_for_lease(&handle.inode).await?;
            handle.check_not_fenced()?;
            if !handle.grant.reads && !inode.is_unpublished() {
                // The kernel does not retry a call on a descriptor.
                let checked = self.check_last_read(inode).await;
                self.remove_last_read(inode);
                checked?;
            }
            return self
                .writes
                .apply(inode, change, handle.positional_mode())
                .await;
        }
        self.check_last_read(inode).await?;
        let request = OpenRequest {
            flags: OFlags::WRONLY,
            thread,
            user,
        };
        let handle = self.open(Arc::clone(inode), request).await?;
        let mut result = self
            .writes
            .apply(inode, change, handle.positional_mode())
            .await;
        if result.is_ok() {
            result = self
                .writes
                .close(inode, WriteMode::Edit, Remaining::Nothing)
                .await;
        }
        self.release(&handle).await;
        result
    }

    /// Handles `fallocate`. A store needs no space to be reserved, so allocating only sets the size.
    pub(crate) async fn allocate(
        &self,
        handle: &FileHandle,
        offset: u64,
        length: u64,
        flags: FallocateFlags,
    ) -> Result<()> {
        self.entries.namespace.wait_for_lease(&handle.inode).await?;
        handle.check_not_fenced()?;
        let zeroing = FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
        if !(zeroing | FallocateFlags::KEEP_SIZE).contains(flags) {
            return Err(Errno::OPNOTSUPP);
        }
        let inode = &handle.inode;
        let end = offset.saturating_add(length);
        let mode = handle.positional_mode();
        if flags.intersects(zeroing) {
            self.writes
                .apply(inode, Change::Zero(offset, end), mode)
                .await?;
        }
        if !flags.contains(FallocateFlags::KEEP_SIZE) && end > inode.attributes().size {
            self.writes.apply(inode, Change::Extend(end), mode).await?;
        }
        Ok(())
    }

    /// Refreshes the attributes of an inode. If the kernel reads the file directly from a local
    /// copy (FUSE passthrough), also adds any newly appended data to that copy.
    pub(crate) async fn refresh(&self, inode: &Arc<Inode>) -> Result<()> {
        match self.entries.refresh(inode).await {
            // The kernel has looked the path up again, so this call came through a bind mount or a
            // descriptor. Kubelet replaces the bind mount of a `subPath` only if it can `stat` it.
            Err(Errno::STALE) if self.inodes.is_replaced(inode) => {
                if inode.kind == Kind::File && !inode.is_detached() {
                    // Otherwise `open` could return the old contents from a cache.
                    self.inodes.detach(inode);
                }
                return Ok(());
            }
            refreshed => refreshed?,
        }
        if inode.io().backing.is_some() {
            let _open = inode.open_lock.lock().await;
            let extended = self.contents.extend_backing(inode).await;
            extended.map_err(|error| errno::log(error.during("read")))?;
        }
        Ok(())
    }

    /// Frees the read buffers that have not been used since `instant`.
    pub(crate) fn release_idle(&self, instant: Instant) {
        self.prefetched.lock().retain(|(at, inode)| {
            let mut io = inode.io();
            if *at < instant && io.handles == 0 {
                io.reader = None;
            }
            *at >= instant
        });
        for handle in self.handles.all() {
            let reader = handle.inode.io().reader.clone();
            reader.inspect(|reader| reader.release_idle(instant));
        }
    }
}

fn needs_publish(inode: &Inode) -> Result<bool> {
    let staging = inode.staging();
    staging.map_or(Ok(false), |it| it.state().needs_publish())
}

/// Returns the stored version of a regular file, unless it is empty or this host already has its data.
fn version_to_fetch(inode: &Inode) -> Option<Arc<FileStatus>> {
    let version = inode.version().filter(|version| version.size > 0)?;
    let io = inode.io();
    let has_data = io.was_read || io.cached.is_some() || io.is_staged();
    (inode.kind == Kind::File && !has_data).then_some(version)
}
