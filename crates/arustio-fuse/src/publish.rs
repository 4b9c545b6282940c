//! Publishes staging files: uploads them and commits the new version to the namespace.
//!
//! Every publish is conditional on the base version. The [written file](crate::file) decides each
//! step, and [`conflict`] fetches what it needs if another host got there first. [`upload`] sends the
//! bytes, and starts before `close` for a file that is written sequentially.
//!
//! Lock order: the name, then the staging file's `upload`, then the upload gate.

mod conflict;
pub(crate) mod failures;
pub(crate) mod fence;
mod unsaved;
mod upload;
pub(crate) mod writer_gate;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_client::FailedPublishes;
use arustio_client::{ErrorKind, FsError};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_types::meta::FileStatus;
use arustio_types::{FileId, FsPath, Timestamp};
use futures::future::BoxFuture;
use rustix::io::Errno;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cache_dir::CacheDir;
use crate::errno::{self, Result};
use crate::file::{Resolution, Scope, Trigger};
use crate::host::kernel::Kernel;
use crate::inode::{Entry, Inode, InodeTable};
use crate::locks::{GateTicket, NameLocks, UploadGate};
use crate::namespace::Namespace;
use crate::retry::{is_transient, should_retry};
use crate::staging::{Staging, Upload};
use crate::tasks::Tasks;
use failures::Failures;
pub(crate) use unsaved::UnsavedFiles;
pub(crate) use upload::{MAX_STREAMS, MAX_UNSENT_BYTES, PART_BYTES};

/// The smallest file id that a FUSE mount chooses at random. These ids are in `[2^62, 2^63)`, and
/// the namespace assigns the lower ids.
const FIRST_RANDOM_ID: u64 = 1 << 62;
/// How often a rename checks whether an upload that it waits for has become idle.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Publishes locally written files: uploads their staging files to the store and commits them in
/// the namespace.
#[derive(Debug)]
pub(crate) struct Publisher {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) locks: Arc<NameLocks>,
    pub(crate) gate: Arc<UploadGate<Staging>>,
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) failures: Arc<Failures>,
    pub(crate) unsaved: UnsavedFiles,
    pub(crate) dir: Arc<CacheDir>,
    pub(crate) entropy: Entropy,
    pub(crate) fence: Arc<fence::Fence>,
    pub(crate) tasks: Tasks,
    /// One permit for each file that may be streamed before it is closed.
    pub(crate) streams: Arc<Semaphore>,
    /// Whether the process is about to exit, so that `close` must upload appends immediately
    /// instead of delaying them.
    pub(crate) is_exiting: AtomicBool,
    pub(crate) writers: writer_gate::WriterGate,
}

/// The publish of a new file in a directory. The kernel requests the directory's attributes before
/// the next create, so expiring them would cost a query per file. The directory takes its new times
/// from the commit instead. If that is not possible, the last overlapping publish expires them.
struct NewFilePublish<'a> {
    publisher: &'a Publisher,
    directory: &'a Inode,
    /// When the namespace created the file, if this publish is known to have created it.
    committed: Option<Timestamp>,
}

impl<'a> NewFilePublish<'a> {
    fn start(publisher: &'a Publisher, directory: &'a Inode) -> Self {
        directory.start_child_publish();
        Self {
            publisher,
            directory,
            committed: None,
        }
    }
}

impl Drop for NewFilePublish<'_> {
    fn drop(&mut self) {
        if self.directory.end_child_publish(self.committed) {
            let kernel = &self.publisher.kernel;
            kernel.invalidate_attributes(self.directory.number);
        }
    }
}

impl Publisher {
    /// Returns a new file id.
    pub(crate) fn new_id(&self) -> FileId {
        FileId::new(FIRST_RANDOM_ID | (self.entropy.bits() as u64 % FIRST_RANDOM_ID))
    }

    /// Uploads and commits the inode's local changes, or the part of them that `scope` selects.
    /// Does nothing if the file is unmodified or unlinked.
    pub(crate) async fn publish(&self, inode: &Arc<Inode>, scope: Scope) -> Result<()> {
        self.lock_and_publish(inode, scope, Trigger::Call).await
    }

    /// Uploads and commits the appends that `append.delay` has deferred, so that a waiting write
    /// can proceed. The kernel's outdated pages are invalidated in the background. Waiting for the
    /// invalidation would deadlock, because the kernel keeps the pages of the waiting write locked.
    pub(crate) async fn publish_before_write(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<()> {
        let name = inode.lock_exclusive(&self.locks).await;
        let result = self.run(inode, Scope::Deferred, Trigger::LockedCall).await;
        drop(name);
        self.spawn_invalidation(inode);
        result
    }

    /// Drops the kernel's outdated pages of `inode` in the background, with
    /// [`Self::invalidate_stale_pages`].
    pub(crate) fn spawn_invalidation(self: &Arc<Self>, inode: &Arc<Inode>) {
        let this = Arc::clone(self);
        let inode = Arc::clone(inode);
        self.tasks
            .spawn(async move { this.invalidate_stale_pages(&inode).await });
    }

    /// Uploads and commits the inode's local changes like [`Self::publish`], for a caller that
    /// holds the exclusive lock of its directory entry. The caller must call
    /// [`Self::invalidate_stale_pages`] after releasing the lock.
    pub(crate) async fn publish_locked(&self, inode: &Arc<Inode>) -> Result<()> {
        self.run(inode, Scope::All, Trigger::LockedCall).await
    }

    /// Uploads and commits all appends that `append.delay` has deferred past their `close`. Returns
    /// the first error.
    pub(crate) async fn publish_delayed(&self) -> Result<()> {
        let written = self.inodes.written();
        let publishes = written.iter().map(|i| self.publish(i, Scope::Deferred));
        futures::future::join_all(publishes)
            .await
            .into_iter()
            .collect()
    }

    /// Publishes all changes whose `close` has returned without publishing them. Returns only an
    /// error after which they may still be published.
    pub(crate) async fn publish_closed(&self) -> Result<()> {
        let pending = |inode: &Inode| {
            let has_writers = inode.io().writers > 0;
            inode.staging()?.state().closed_changes(has_writers)
        };
        let publish = |inode: Arc<Inode>| {
            let scope = pending(&inode)?;
            Some(async move {
                let published = self.publish(&inode, scope).await;
                pending(&inode).map_or(Ok(()), |_| published)
            })
        };
        let publishes: Vec<_> = self
            .inodes
            .written()
            .into_iter()
            .filter_map(publish)
            .collect();
        futures::future::join_all(publishes)
            .await
            .into_iter()
            .collect()
    }

    /// Uploads and commits the appends that `append.delay` has deferred, waits for the uploads of
    /// closed files, and logs the local files with unsaved data that remain. Files that are still
    /// open may be incomplete, so they are not uploaded.
    pub(crate) async fn shut_down(&self) {
        self.is_exiting.store(true, Ordering::SeqCst);
        let _logged = self.publish_delayed().await;
        for inode in self.inodes.written() {
            // `RELEASE` holds this lock while it publishes the writes of a memory mapping. No
            // application waits for that, so none would receive an error.
            let _open = inode.open_lock.lock().await;
            if let Some(staging) = inode.staging().filter(|it| it.state().abandon()) {
                let reason = "the file was still open when the mount stopped";
                self.report_abandoned(&inode, &staging, reason);
            }
        }
        self.update_health();
    }

    /// Waits for the publishes that the release of files below `directory` has started. No `close`
    /// waits for those.
    pub(crate) async fn wait_for_released(&self, directory: &Inode) {
        for inode in self.inodes.written() {
            let is_released = inode.io().writers == 0;
            let has_failed = inode
                .entry()
                .is_some_and(|it| self.unsaved.get(&it).is_some());
            if is_released && !has_failed && inode.is_within(directory) {
                drop(inode.open_lock.lock().await);
            }
        }
    }

    /// Fails with `ENOTCONN` if the process is about to exit, and so could not finish a new write or
    /// rename.
    pub(crate) fn check_running(&self) -> Result<()> {
        let is_exiting = self.is_exiting.load(Ordering::SeqCst);
        (!is_exiting).then_some(()).ok_or(Errno::NOTCONN)
    }

    /// Passes the staging files of failed publishes to the client, which reports them.
    pub(crate) fn update_health(&self) {
        let mut files = self.dir.retained(self.namespace.host.now());
        let written = self.inodes.written();
        files.extend(
            written
                .iter()
                .filter_map(|it| it.staging()?.failed_publish()),
        );
        let failed = files.first().map(|first| FailedPublishes {
            count: files.len() as u64,
            path: first.path.clone(),
            staging_file: first.file.display().to_string(),
        });
        self.namespace.support.report_failed_publishes(failed);
    }

    async fn lock_and_publish(
        &self,
        inode: &Arc<Inode>,
        scope: Scope,
        trigger: Trigger,
    ) -> Result<()> {
        let mut result = Err(Errno::CANCELED);
        while result == Err(Errno::CANCELED) {
            result = Ok(());
            if let Some(staging) = inode.staging().filter(|it| it.state().has_work(scope)) {
                staging.watch_removals(|it| !it.yields_to_removal()).await;
                let _name = inode.lock_exclusive(&self.locks).await;
                // A call that held the lock may have failed, and canceled or postponed the timer.
                if trigger == Trigger::Call || is_due(&staging) {
                    result = self.run(inode, scope, trigger).await;
                }
            }
        }
        self.invalidate_stale_pages(inode).await;
        result
    }

    /// Drops the kernel's cached pages that became wrong when appended bytes ended up at another
    /// offset, for example after another host's appends.
    pub(crate) async fn invalidate_stale_pages(&self, inode: &Inode) {
        let Some(offset) = inode.io().stale_pages.take() else {
            return;
        };
        let kernel = Arc::clone(&self.kernel);
        let number = inode.number;
        let invalidate = move || kernel.invalidate_pages(number, offset);
        let _only_fails_at_shutdown = tokio::task::spawn_blocking(invalidate).await;
    }

    /// Runs one publish. Fails with `ECANCELED` if it must be repeated after a removal.
    fn run<'a>(
        &'a self,
        inode: &'a Arc<Inode>,
        scope: Scope,
        trigger: Trigger,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (Some(staging), Some(entry)) = (inode.staging(), inode.entry()) else {
                return Ok(());
            };
            let requested = self.namespace.host.now();
            let mut slot = staging.upload.lock().await;
            let started = staging.state_between_writes().start_publish(scope, trigger);
            let Ok(Some(publish)) = started else {
                if started.is_err() {
                    upload::abort(slot.take()).await;
                }
                return started.map(drop);
            };
            let is_new = publish.is_new;
            let mut new_file = is_new.then(|| NewFilePublish::start(self, &entry.parent));
            let began = Instant::now();
            let result = self
                .commit(inode, &entry, &staging, slot.take(), requested)
                .await;
            staging.streaming.lock().permit = None;
            let result = match result {
                Ok(status) => {
                    if let Some(new_file) = &mut new_file {
                        let has_created = staging.state().has_created(&status);
                        new_file.committed = has_created.then_some(status.changed);
                    }
                    // Update the inode first. Lookups go to the namespace once the file is clean.
                    let status = Arc::new(status);
                    self.inodes.published(inode, &entry, Arc::clone(&status));
                    self.unsaved
                        .published(&entry, &status, publish.mode, publish.is_partial);
                    self.namespace.reads.record_publish(&entry.key());
                    let delay = inode.settings().append_delay;
                    // An append may be in progress.
                    staging
                        .state_between_writes()
                        .published(status, began..Instant::now(), delay);
                    staging.drop_partial_copy();
                    self.failures.clear(&entry.display());
                    if !is_new {
                        entry.parent.expire();
                        self.kernel.invalidate_attributes(entry.parent.number);
                    }
                    self.kernel.invalidate_attributes(inode.number);
                    Ok(())
                }
                Err(_) if staging.state().end_if_canceled() => Err(Errno::CANCELED),
                Err(error) => {
                    let now = Instant::now();
                    if staging.state().publish_failed(&error, trigger, now) {
                        self.unsaved.insert(inode);
                    }
                    self.report(&entry, &staging, &error);
                    Err(errno::number(&error))
                }
            };
            staging.timer_changed.notify_one();
            result
        })
    }

    /// Uploads and commits a locally written file, retrying until that succeeds, a conflict cannot
    /// be resolved or the deadline passes. `streamed` is the upload that was started while the file
    /// was being written, if any. `requested` is when the publish was requested.
    async fn commit(
        &self,
        inode: &Arc<Inode>,
        entry: &Entry,
        staging: &Arc<Staging>,
        mut streamed: Option<Upload>,
        mut requested: Timestamp,
    ) -> Result<FileStatus, FsError> {
        let fenced = self.fence.check_publish(inode, staging).await;
        if let Err(error) = fenced.and_then(|()| staging.state().check_current()) {
            upload::abort(streamed).await;
            return Err(error);
        }
        let mut retry = self.namespace.retry();
        let mut is_first_conflict = true;
        loop {
            let may_be_stored = staging.state().is_in_doubt();
            if let Err(error) = self.check_successor(staging, requested).await {
                upload::abort(streamed).await;
                if may_be_stored
                    && let Resolution::Committed(status) =
                        self.resolve(inode, entry, staging, &error).await?
                {
                    return self.adopt(entry, staging, &status).await;
                }
                return Err(error);
            }
            let was_streamed = streamed.is_some();
            let attempt = self.attempt(inode, entry, staging, streamed.take(), &mut retry);
            let error = match attempt.await {
                Ok(status) => return Ok(status),
                Err(error) => error,
            };
            if is_transient(&error) && !error.is_busy() {
                // The job may have been replaced while this host was cut off or suspended.
                requested = self.namespace.host.now();
            }
            let is_conflict = conflict::is_conflict(&error);
            let (is_released, is_in_doubt) = {
                let state = staging.state();
                (state.is_released(), state.is_in_doubt())
            };
            let mut resolution = Resolution::Unchanged;
            if is_conflict || is_released && is_in_doubt {
                resolution = self.resolve(inode, entry, staging, &error).await?;
            }
            match resolution {
                Resolution::Committed(status) => return self.adopt(entry, staging, &status).await,
                Resolution::Adopted(status) => {
                    // Open handles have not seen these contents, so they must not edit them.
                    if status.size > 0 {
                        let mut io = inode.io();
                        io.stale_pages = Some(0);
                        io.remote_appends += 1;
                    }
                    return self.adopt(entry, staging, &status).await;
                }
                _ if is_released => return Err(upload::released_error(&error)),
                Resolution::Rebased => {
                    let mut io = inode.io();
                    io.stale_pages = Some(0);
                    io.remote_appends += 1;
                }
                Resolution::Replacing => {}
                // A new upload follows a moved directory, and the outage may have ended long ago.
                Resolution::Unchanged
                    if was_streamed
                        && (error.kind() == ErrorKind::Moved
                            || error.store_retries_timed_out()) => {}
                Resolution::Unchanged if is_conflict || should_retry(&error) => {
                    if retry.backoff().await {
                        continue;
                    }
                    return Err(error);
                }
                Resolution::Unchanged => return Err(error),
            }
            // The first attempt may have spent the timeout waiting for the other writer.
            if std::mem::take(&mut is_first_conflict) {
                retry = self.namespace.retry();
            }
            if retry.is_expired() {
                let message = "other clients keep changing the file; try again later";
                return Err(FsError::new(ErrorKind::Timeout, message));
            }
        }
    }

    /// Logs that the file could not be written locally or uploaded, and where its data is.
    pub(crate) fn report(&self, entry: &Entry, staging: &Staging, error: &FsError) {
        let path = entry.display();
        let message = format!("cannot publish {path}: {}", error.message());
        tracing::error!("{message}; {}", staging.describe_location());
        self.failures.record(path, message);
    }

    /// Logs that the local changes of `inode` will never be uploaded.
    pub(crate) fn report_abandoned(&self, inode: &Inode, staging: &Staging, reason: &str) {
        if let Some(entry) = inode.entry() {
            self.report(&entry, staging, &FsError::new(ErrorKind::Internal, reason));
        }
    }

    /// Aborts the open upload of a file that has no writers left.
    pub(crate) async fn abort_upload(&self, staging: &Staging) {
        let mut slot = staging.upload.lock().await;
        upload::abort(slot.take()).await;
    }

    /// Starts a background task that uploads and commits a file's local changes when their deadline
    /// is due. Does nothing if there is no deadline or the task is already running. The future from
    /// `finished` runs after the last scheduled upload.
    pub(crate) fn start_timer<F>(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        staging: &Arc<Staging>,
        finished: impl FnOnce() -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        if !staging.state().start_timer() {
            return;
        }
        let this = Arc::clone(self);
        let inode = Arc::clone(inode);
        let staging = Arc::clone(staging);
        let finished = finished();
        self.tasks.spawn(async move {
            let next_timer = || staging.state().next_timer();
            while let Some((due, scope)) = next_timer() {
                tokio::select! {
                    biased;
                    () = this.tasks.stopping.cancelled() => return,
                    () = staging.timer_changed.notified() => {}
                    () = sleep_until(due) => {
                        // An append may have moved the deadline.
                        if is_due(&staging) {
                            let publish = this.lock_and_publish(&inode, scope, Trigger::Timer);
                            let _logged = publish.await;
                        }
                    }
                }
            }
            drop(staging);
            finished.await;
        });
    }

    /// Blocks uploads to `path` and everything under it until the returned ticket is dropped. Waits
    /// for commits in progress, and aborts the uploads of files that are still being written, which
    /// start again afterwards.
    ///
    /// Fails with `EBUSY` if a file under `path` cannot be uploaded again because its uploaded
    /// bytes were freed from the local disk.
    pub(crate) async fn pause_uploads(
        &self,
        path: &FsPath,
    ) -> Result<GateTicket<Staging>, FsError> {
        let ticket = self.gate.close(path);
        let retry = self.namespace.retry();
        loop {
            let changed = self.gate.changed();
            let uploads = self.gate.uploads_under(path);
            if uploads.is_empty() {
                return Ok(ticket);
            }
            for (file, staging) in uploads {
                {
                    let mut state = staging.state_between_writes();
                    if state.is_uploading() {
                        continue;
                    }
                    if state.is_released() && file != *path {
                        let message = format!(
                            "{file} is larger than the cache directory and is still being written; \
                             try again after it is closed"
                        );
                        return Err(FsError::busy(message).at(path).during("rename"));
                    }
                    state.restart_upload();
                }
                if let Ok(mut slot) = staging.upload.try_lock() {
                    upload::abort(slot.take()).await;
                }
            }
            if retry.is_expired() {
                return Err(FsError::busy("timed out waiting for an upload; try again").at(path));
            }
            let _poll_again = timeout(UPLOAD_POLL_INTERVAL, changed).await;
        }
    }
}

/// Returns whether the deadline for publishing `staging` in the background has passed.
fn is_due(staging: &Staging) -> bool {
    let deadline = staging.state().deadline();
    deadline.is_some_and(|due| due <= Instant::now())
}
