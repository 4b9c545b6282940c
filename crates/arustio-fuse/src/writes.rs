//! Applies modifications to staging files, and ends a staging file after its last `close`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_client::{ErrorKind, FsError};
use arustio_types::text::shell_quoted;
use bytes::Bytes;
use rustix::io::Errno;
use tokio::time::Instant;

use crate::cache_dir::CacheDir;
use crate::contents::{Contents, NameLock};
use crate::errno::{self, Result, disk_error, disk_full};
use crate::file::{
    Blocked, Close, Creation, OnClose, OnRelease, Remaining, Scope, WriteMode, Writer, WrittenFile,
};
use crate::handles::Access;
use crate::host::Host;
use crate::inode::{Inode, InodeTable};
use crate::publish::{MAX_UNSENT_BYTES, PART_BYTES, Publisher};
use crate::staging::{Change, Rejected, Staging};
use crate::tasks::check_not_abandoned;

/// After this many open-append-close cycles of one file, the log suggests `append.delay`.
const APPENDS_BEFORE_HINT: u32 = 50;
/// The maximum size of a file that is written through the mount, in bytes. It is the limit of most
/// stores, and bounds the size of the parts that an upload holds in memory.
const MAX_FILE_BYTES: u64 = 5 << 40;

/// Returns whether `change` would make a file larger than [`MAX_FILE_BYTES`].
fn is_too_large(change: Change<'_>) -> bool {
    let end = match change {
        Change::Write(offset, data) => offset.saturating_add(data.len() as u64),
        Change::Resize(size) | Change::Extend(size) => size,
        Change::Zero(..) => 0,
    };
    end > MAX_FILE_BYTES
}

/// Returns whether a write is too far ahead of the store. An append never is, so that an outage
/// does not stop a job through its log.
fn must_wait_for_upload(staging: &Staging, access: Access) -> bool {
    access.mode != WriteMode::Append && staging.state().streamable() > MAX_UNSENT_BYTES
}

/// Applies applications' writes to staging files, the local files that hold the data until it is
/// uploaded.
#[derive(Debug)]
pub(crate) struct Writes {
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) contents: Arc<Contents>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) dir: Arc<CacheDir>,
    pub(crate) host: Arc<dyn Host>,
    /// Whether a `close` has ever left its publish to `append.delay` or to another handle.
    pub(crate) has_deferred_closes: AtomicBool,
    pub(crate) logged_append_hint: AtomicBool,
}

impl Writes {
    /// Applies `change` if that needs no waiting. Otherwise returns `None`, and the caller uses
    /// [`Self::apply`].
    pub(crate) fn try_apply(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        change: Change<'_>,
        access: Access,
    ) -> Option<Result<()>> {
        let staging = inode.staging()?;
        if is_too_large(change) || must_wait_for_upload(&staging, access) {
            return None;
        }
        match self.apply_to(inode, &staging, change, access) {
            Ok(()) => Some(Ok(())),
            Err(Rejected::Blocked(Blocked::Failed(errno))) => Some(Err(errno)),
            Err(_) => None,
        }
    }

    /// Applies `change` to the inode's local staging file. After a failure the contents are
    /// incomplete, so the file is no longer uploaded.
    pub(crate) async fn apply(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        change: Change<'_>,
        access: Access,
    ) -> Result<()> {
        // A rejected resize leaves the contents intact, but a rejected write does not.
        if is_too_large(change) && !matches!(change, Change::Write(..)) {
            return Err(Errno::FBIG);
        }
        loop {
            let unpublished = || FsError::new(ErrorKind::Stale, "the file was never published");
            let staging = self.staging(inode);
            let staging = staging.ok_or_else(|| errno::log(unpublished()))?;
            if is_too_large(change) {
                let message = "a write went beyond 5 TiB; split the data into several files";
                let error = FsError::new(ErrorKind::InvalidArgument, message);
                return Err(self.fail(inode, &staging, &error, Errno::FBIG));
            }
            while must_wait_for_upload(&staging, access) {
                self.publisher
                    .stream_part(inode, &staging, PART_BYTES)
                    .await;
            }
            check_not_abandoned()?;
            let prepared = match self.apply_to(inode, &staging, change, access) {
                Ok(()) => return Ok(()),
                Err(Rejected::Blocked(Blocked::Failed(errno))) => return Err(errno),
                Err(Rejected::Blocked(Blocked::Retired)) => Ok(()),
                Err(Rejected::Blocked(Blocked::Uploading)) => {
                    drop(staging.upload.lock().await);
                    Ok(())
                }
                Err(Rejected::Blocked(Blocked::DelayedAppends)) => {
                    let published = self.publisher.publish_before_write(inode).await;
                    if let Err(errno) = published {
                        staging.state().fail_write(errno, Instant::now());
                        return Err(errno);
                    }
                    Ok(())
                }
                Err(Rejected::Blocked(Blocked::NeedsBase)) => {
                    self.download_with_room(inode, &staging).await
                }
                Err(Rejected::Blocked(Blocked::Released)) => Err(released()),
                Err(Rejected::NoSpace) => self.make_room(inode, true).await,
                Err(Rejected::Disk(error)) => Err(disk_error(error)),
            };
            if let Err(error) = prepared {
                return Err(self.fail(inode, &staging, &error, errno::number(&error)));
            }
        }
    }

    fn apply_to(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        staging: &Arc<Staging>,
        change: Change<'_>,
        access: Access,
    ) -> Result<(), Rejected> {
        let mode = access.mode;
        let opened = access.remote_appends;
        let writer = Writer {
            mode,
            origin: access.origin,
            is_outdated: opened.is_some_and(|opened| opened != inode.io().remote_appends),
            now: self.host.now(),
            at: Instant::now(),
        };
        let offset = staging.apply(change, writer)?;
        self.publisher.start_streaming(inode, staging);
        if let (Change::Write(expected, _), WriteMode::Append) = (change, mode) {
            self.start_timer(inode, staging);
            // The kernel may have a wrong size, and before Linux 7.0 it may keep a page that was read
            // during a write that bypasses the page cache.
            let mut io = inode.io();
            if offset != expected || io.buffered > 0 && io.direct_writers > 0 {
                let from = offset.min(expected);
                let pending = io.stale_pages;
                io.stale_pages = Some(pending.map_or(from, |pending| pending.min(from)));
                if pending.is_none() {
                    self.publisher.spawn_invalidation(inode);
                }
            }
        }
        Ok(())
    }

    /// Returns the staging file of an inode, and creates it on the first modification. Returns `None`
    /// for a new file whose failed publish has been superseded.
    fn staging(&self, inode: &Inode) -> Option<Arc<Staging>> {
        let placeholder = inode.entry().filter(|_| inode.is_placeholder());
        let new_file = placeholder.map(|it| (it.display(), inode.attributes().permissions));
        inode.staging_or_create(|version, cached| {
            if let Some(version) = version {
                let cache = &self.contents.cache;
                return Some(Staging::of_version(&self.dir, cache, version, cached));
            }
            let (path, permissions) = new_file?;
            let creation = Creation {
                attributes: permissions.to_change(&self.inodes.owners),
                ..Creation::default()
            };
            let state = WrittenFile::created(creation, self.host.now());
            Some(Staging::new(&self.dir, &path, state))
        })
    }

    /// Creates the staging file of a new file at `path`.
    pub(crate) fn create_staging(
        &self,
        path: &str,
        creation: Creation,
    ) -> Result<Staging, FsError> {
        let state = WrittenFile::created(creation, self.host.now());
        let staging = Staging::new(&self.dir, path, state);
        self.with_room(|| staging.create_local()).map(|()| staging)
    }

    /// Records that `link` has copied `inode`.
    pub(crate) async fn record_link(&self, inode: &Inode) {
        // Without this lock, the last release could miss the staging file.
        let _open = inode.open_lock.lock().await;
        let has_writers = inode.io().writers > 0;
        if has_writers && let Some(staging) = self.staging(inode) {
            staging.state().linked();
        }
    }

    /// Runs `create` until it succeeds, evicting from the read cache while the disk is full.
    fn with_room<T>(&self, mut create: impl FnMut() -> std::io::Result<T>) -> Result<T, FsError> {
        loop {
            match create().map_err(disk_error) {
                Err(error) if error.kind() == ErrorKind::NoSpace && self.evict() => {}
                result => return result,
            }
        }
    }

    fn evict(&self) -> bool {
        let available = self.dir.space.available();
        self.dir.reclaim_retained(self.host.now());
        self.dir.space.available() > available
            || self.contents.cache.evict_oldest()
            || self.dir.discard_retained()
    }

    /// Frees local disk space for a write to `requester`. Evicts from the read cache first, and
    /// then frees the parts of staging files that are already stored or uploaded. If
    /// `from_requester` is `true`, the staging file of `requester` is tried first; otherwise it is
    /// skipped.
    async fn make_room(&self, requester: &Arc<Inode>, from_requester: bool) -> Result<(), FsError> {
        if self.evict() {
            return Ok(());
        }
        let available = self.dir.space.available();
        let written = self.inodes.written();
        let candidates = std::iter::once(requester).chain(&written);
        for inode in candidates.filter(|inode| from_requester || !Arc::ptr_eq(inode, requester)) {
            let Some(staging) = inode.staging() else {
                continue;
            };
            let (size, is_uploading) = {
                let state = staging.state();
                (state.size(), state.is_uploading())
            };
            // A file that is being published frees its space when that is done.
            if is_uploading {
                drop(staging.upload.lock().await);
                return Ok(());
            }
            // Another writer may need those bytes to resolve a conflict or to overwrite them.
            let may_drop = Arc::ptr_eq(inode, requester) || inode.io().writers == 0;
            if may_drop && !staging.state().stored_prefix().is_empty() {
                // An unlink in progress relies on the local bytes.
                let _name = inode.lock_shared(&self.contents.locks).await;
                let _upload = staging.upload.lock().await;
                if staging.drop_stored_prefix() {
                    return Ok(());
                }
            }
            // Delayed appends are never released, because their `close` has already succeeded.
            let has_delayed = staging.state().has_deferred_appends();
            if has_delayed && Arc::ptr_eq(inode, requester) {
                if self.publisher.publish_before_write(inode).await.is_ok() {
                    return Ok(());
                }
                continue;
            }

            if size < self.min_release_bytes() {
                continue;
            }
            loop {
                let upload = staging.upload.lock().await;
                if staging.release_uploaded() {
                    return Ok(());
                }
                drop(upload);
                if !self.publisher.stream_part(inode, &staging, 1).await {
                    break;
                }
            }
            // The streaming task may have sent the last part in between.
            let _upload = staging.upload.lock().await;
            if staging.release_uploaded() {
                return Ok(());
            }
        }
        if self.dir.space.available() > available || self.evict() {
            Ok(())
        } else {
            Err(disk_full())
        }
    }

    /// Returns the minimum number of uploaded bytes that are worth freeing from the local disk.
    /// Freeing any bytes makes it impossible to restart the upload, and that risk is not worth
    /// taking for less than one part.
    fn min_release_bytes(&self) -> u64 {
        PART_BYTES.min(self.dir.space.limit() / 4)
    }

    /// Returns an upper bound of the staged bytes that [`Self::make_room`] cannot free for `requester`.
    fn pinned_bytes(&self, requester: &Arc<Inode>) -> u64 {
        let pinned = |inode: &Arc<Inode>| {
            let staging = inode.staging()?;
            let state = staging.state();
            let local = state.size().saturating_sub(state.local_from());
            let is_releasable = !Arc::ptr_eq(inode, requester)
                && state.size() >= self.min_release_bytes()
                && state.can_stream_all();
            (!is_releasable).then_some(local)
        };
        let written = self.inodes.written();
        written
            .iter()
            .filter_map(pinned)
            .fold(0, u64::saturating_add)
    }

    /// Downloads the stored version into the staging file with [`Self::download`], and frees disk
    /// space of other staging files if it needs to.
    async fn download_with_room(
        &self,
        inode: &Arc<Inode>,
        staging: &Staging,
    ) -> Result<(), FsError> {
        let retry = self.contents.namespace.retry();
        let length = staging.state().local_from();
        if length > self.dir.space.limit() {
            return Err(disk_full());
        }
        loop {
            // Making room waits for uploads, so it cannot happen under the locks of the download.
            match self.download(inode, staging).await {
                Err(error) if error.kind() == ErrorKind::NoSpace && !retry.is_expired() => {}
                downloaded => return downloaded,
            }
            if length.saturating_add(self.pinned_bytes(inode)) > self.dir.space.limit() {
                return Err(disk_full());
            }
            self.make_room(inode, false).await?;
            // Each attempt starts over, so avoid one that is certain to fail.
            while self.dir.space.available() < length && !retry.is_expired() {
                self.make_room(inode, false).await?;
            }
        }
    }

    /// Downloads the stored version that the local changes are based on into the staging file.
    async fn download(&self, inode: &Inode, staging: &Staging) -> Result<(), FsError> {
        let _name = inode.lock_shared(&self.contents.locks).await;
        let _upload = staging.upload.lock().await;
        let (base, length) = {
            let state = staging.state();
            let base = state.base().filter(|_| !state.is_released());
            (base.cloned(), state.local_from())
        };
        let Some(base) = base.filter(|_| length > 0) else {
            return Ok(());
        };
        let mut file = self.with_room(|| staging.create_download())?;
        let write = |offset, bytes: Bytes| self.with_room(|| file.write(offset, &bytes));
        self.contents
            .copy(inode, &base, 0..length, NameLock::Held, write)
            .await?;
        self.with_room(|| staging.install_base(&mut file))
    }

    /// Marks the file as incomplete, because a write to it has timed out.
    pub(crate) fn fail_after_timeout(&self, inode: &Arc<Inode>) {
        if let Some(staging) = self.staging(inode) {
            let error = FsError::new(
                ErrorKind::Timeout,
                "a write timed out; write the file again",
            );
            self.fail(inode, &staging, &error, Errno::IO);
        }
    }

    /// Marks the staging file as incomplete, logs why, and returns `errno`, with which later calls
    /// on the file fail too.
    fn fail(&self, inode: &Arc<Inode>, staging: &Staging, error: &FsError, errno: Errno) -> Errno {
        let is_first = staging.state().fail_write(errno, Instant::now());
        staging.timer_changed.notify_one();
        if let Some(entry) = inode.entry().filter(|_| is_first) {
            self.publisher.unsaved.insert(inode);
            self.publisher.report(&entry, staging, error);
        }
        self.detach_if_incomplete(inode);
        errno
    }

    /// Makes lookups return a new inode for the stored version if this one is
    /// [unusable](WrittenFile::is_unusable).
    fn detach_if_incomplete(&self, inode: &Arc<Inode>) {
        if inode.has_state(WrittenFile::is_unusable) && !inode.is_detached() {
            self.inodes.detach(inode);
        }
    }

    pub(crate) fn start_timer(self: &Arc<Self>, inode: &Arc<Inode>, staging: &Arc<Staging>) {
        self.publisher.start_timer(inode, staging, || {
            let this = Arc::clone(self);
            let inode = Arc::clone(inode);
            async move {
                let _open = inode.open_lock.lock().await;
                this.finish(&inode).await;
            }
        });
    }

    /// Handles the `close` of a writer with `mode`.
    pub(crate) async fn close(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        mode: WriteMode,
        remaining: Remaining,
    ) -> Result<()> {
        let Some(staging) = inode.staging() else {
            return Ok(());
        };
        let publisher = &self.publisher;
        let delay = inode.settings().append_delay;
        if (mode, remaining) == (WriteMode::Append, Remaining::Nothing) && delay.is_zero() {
            self.suggest_append_delay(inode);
        }
        let may_delay = !delay.is_zero() && publisher.writers.may_delay_appends();
        // This runs under the state's lock, so that an exit either prevents a deferral or finds it.
        let close = || Close {
            mode,
            remaining,
            append_delay: may_delay.then_some(delay),
            is_exiting: publisher.is_exiting.load(Ordering::SeqCst),
            at: Instant::now(),
        };
        let action = staging.state_between_writes().close(close());
        let result = match action {
            OnClose::Return => return Ok(()),
            OnClose::Defer => Ok(()),
            OnClose::Publish => match publisher.publish(inode, Scope::All).await {
                Ok(()) => return Ok(()),
                Err(errno) => Err(errno),
            },
        };
        if let Err(errno) = result {
            let writers = inode.io().writers;
            let mut state = staging.state_between_writes();
            if state.close_failed(close(), errno, writers) {
                drop(state);
                // `RELEASE` is asynchronous, so an `open` could precede it.
                self.inodes.detach(inode);
                return result;
            }
        }
        self.has_deferred_closes.store(true, Ordering::SeqCst);
        staging.timer_changed.notify_one();
        self.start_timer(inode, &staging);
        if remaining == Remaining::Nothing {
            publisher.invalidate_stale_pages(inode).await;
        }
        result
    }

    fn suggest_append_delay(&self, inode: &Inode) {
        let mut io = inode.io();
        io.append_closes = io.append_closes.saturating_add(1);
        let is_frequent = io.append_closes == APPENDS_BEFORE_HINT;
        drop(io);
        if let Some(entry) = inode.entry().filter(|_| is_frequent)
            && !self.logged_append_hint.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "{} is reopened for every append, and each close uploads it; to batch the appends, run \
                 `arustio fs set-conf {} append.delay=5s`",
                entry.display(),
                shell_quoted(entry.parent.location().0)
            );
        }
    }

    /// Uploads and commits any changes that remain after the last writer has closed the file, such
    /// as writes to a memory mapping. Frees the inode's resources if no handle is open. The caller
    /// holds the inode's open lock.
    pub(crate) async fn finish(&self, inode: &Arc<Inode>) {
        self.detach_if_incomplete(inode);
        let has_writers = inode.io().writers > 0;
        if let Some(staging) = inode.staging().filter(|_| !has_writers) {
            let must_publish = staging.state().start_release();
            let mut published = Ok(());
            if must_publish {
                published = self.publisher.publish(inode, Scope::All).await;
            }
            let action = staging.state().finish_release(published);
            match action {
                OnRelease::Done => {}
                OnRelease::WaitForTimer => return,
                OnRelease::Yielded => {
                    self.inodes.detach(inode);
                    if let Some(entry) = inode.entry() {
                        self.publisher.unsaved.remove(&entry);
                    }
                }
                OnRelease::Abandon { must_log } => {
                    staging.timer_changed.notify_one();
                    self.publisher.abort_upload(&staging).await;
                    if must_log {
                        let reason = "it was closed after an error";
                        self.publisher.report_abandoned(inode, &staging, reason);
                    }
                    self.inodes.detach(inode);
                }
            }
        }

        let mut io = inode.io();
        if io.handles > 0 {
            return;
        }
        let sources = (io.reader.take(), io.backing.take(), io.cached.take());
        let staging = io.take_staging();
        io.grants.clear();

        io.pattern.closed();
        drop(io);
        drop(sources);
        match staging {
            Some(staging) if staging.state().retire() => {
                staging.move_to_cache(&self.contents.cache)
            }
            // The kernel may have pages of an unlinked file that no stored version has.
            Some(_) => self.inodes.detach(inode),
            None => {}
        }
        if inode.is_unlinked() {
            self.contents.cache.evict(inode.version().as_deref());
        }
        self.inodes.remove_if_unused(inode);
    }
}

/// Returns the error for access to bytes that were uploaded and then freed from the local disk,
/// before the file is committed.
pub(crate) fn released() -> FsError {
    let message = "the file is larger than the cache directory, and the part that was already \
                   uploaded cannot be read or modified before it is closed; write it sequentially, or \
                   raise `-o cache_size`";
    FsError::new(ErrorKind::Internal, message)
}
