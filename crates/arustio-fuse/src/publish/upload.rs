//! Sends the bytes of a staging file to the store.
//!
//! A file that is written sequentially is streamed while the application is still writing, so `close`
//! only sends the rest. A write into the streamed range costs a second upload. Parts that equal the base
//! version are copied within the store.

use std::sync::Arc;

use arustio_client::{ErrorKind, FsError, OpenOptions};
use arustio_types::FsPath;
use arustio_types::meta::FileStatus;
use futures::TryStreamExt as _;
use tokio::time::Instant;

use super::Publisher;
use super::conflict::is_conflict;
use crate::contents::is_gone;
use crate::errno::disk_error;
use crate::file::WrittenFile;
use crate::inode::{Entry, Inode};
use crate::retry::Retry;
use crate::staging::{Staging, Upload};

/// The upload of a file that is still open starts when this many new bytes are waiting. A smaller
/// file is uploaded with a single request.
pub(crate) const PART_BYTES: u64 = 8 << 20;
/// How many files are streamed at a time. Each holds up to one part in memory, even while it is idle.
pub(crate) const MAX_STREAMS: usize = 16;
/// Writes wait when the application is this far ahead of the store.
pub(crate) const MAX_UNSENT_BYTES: u64 = 1 << 30;
/// The size of one read from the staging file. An upload that waits for the store holds this much.
const READ_BYTES: u64 = 2 << 20;
/// The minimum size of a local file read that runs on a blocking thread. A shorter read runs
/// inline, because the page cache serves it faster than another thread could be woken.
const MIN_BLOCKING_READ_BYTES: u64 = 1 << 20;

pub(super) async fn abort(upload: Option<Upload>) {
    if let Some(Upload {
        writer, _ticket, ..
    }) = upload
        && let Err(error) = writer.abort().await
    {
        tracing::debug!(%error, "cannot abort an upload; the client retries in the background");
    }
}

/// Returns the error for a failed upload that cannot be restarted, because its bytes were already
/// freed from the local disk.
pub(super) fn released_error(cause: &FsError) -> FsError {
    let message = format!(
        "{}; the upload cannot be restarted because the file is larger than the cache directory; \
         write it again, or raise `-o cache_size`",
        cause.message()
    );
    FsError::new(ErrorKind::Internal, message)
}

impl Publisher {
    /// Records the write of a file that is created with `O_EXCL`, so that no other host can create it.
    pub(crate) async fn reserve_name(
        &self,
        entry: &Entry,
        staging: &Arc<Staging>,
    ) -> Result<(), FsError> {
        let mut slot = staging.upload.lock().await;
        let start = || self.start(None, entry, staging, None);
        *slot = Some(self.namespace.retry().run(start).await?);
        Ok(())
    }

    /// Reserves the names of open `O_EXCL` files again after a rename of their directory, so that
    /// no other host can create them.
    pub(crate) async fn restore_reservations(&self) {
        for inode in self.inodes.written() {
            let (Some(staging), Some(entry)) = (inode.staging(), inode.entry()) else {
                continue;
            };
            let Ok(mut slot) = staging.upload.try_lock() else {
                continue;
            };
            if slot.is_none() && staging.state().renew_reservation() {
                // If another client has taken the name, `close` reports it.
                *slot = self.start(Some(&inode), &entry, &staging, None).await.ok();
            }
        }
    }

    /// Starts a task that uploads the file while it is still being written, if enough bytes are
    /// waiting and no such task is running.
    pub(crate) fn start_streaming(self: &Arc<Self>, inode: &Arc<Inode>, staging: &Arc<Staging>) {
        if staging.state().streamable() < PART_BYTES {
            return;
        }
        let mut streaming = staging.streaming.lock();
        if streaming.permit.is_none() {
            streaming.permit = Arc::clone(&self.streams).try_acquire_owned().ok();
        }
        if streaming.permit.is_none() || std::mem::replace(&mut streaming.is_running, true) {
            return;
        }
        drop(streaming);
        let this = Arc::clone(self);
        let inode = Arc::clone(inode);
        let staging = Arc::clone(staging);
        self.tasks.spawn_cancellable(async move {
            // The lock is released after each part, so that a publish or a rename can take over.
            while this.stream_part(&inode, &staging, PART_BYTES).await {}
            staging.streaming.lock().is_running = false;
        });
    }

    /// Streams up to one part if at least `min_bytes` are waiting. Returns whether it sent anything.
    pub(crate) async fn stream_part(
        &self,
        inode: &Inode,
        staging: &Arc<Staging>,
        min_bytes: u64,
    ) -> bool {
        let mut slot = staging.upload.lock().await;
        let part = (staging.state_between_writes()).start_part(min_bytes..PART_BYTES);
        let Some((end, restart)) = part else {
            return false;
        };
        abort(slot.take_if(|_| restart)).await;
        let send = async {
            let upload = match (slot.take(), inode.entry()) {
                (Some(upload), _) => upload,
                (None, Some(entry)) => self.start_stream(inode, &entry, staging).await?,
                (None, None) => return Err(renamed()),
            };
            self.send(staging, slot.insert(upload), end).await
        };
        let Err(error) = send.await else { return true };
        if is_gone(&error) && self.follow_moved_base(inode, staging).await {
            abort(slot.take()).await;
            return true;
        }
        // `close` starts a new upload and reports the error if it happens again.
        tracing::debug!(%error, "streaming upload stopped");
        let is_lost = staging.state().stream_failed(Instant::now());
        if let Some(entry) = inode.entry().filter(|_| is_lost) {
            self.unsaved.insert(inode);
            self.report(&entry, staging, &released_error(&error));
        }
        abort(slot.take()).await;
        false
    }

    /// Restarts the file's upload in progress if a rename has moved the stored object that the
    /// local changes are based on. Returns `true` if it restarted the upload.
    async fn follow_moved_base(&self, inode: &Inode, staging: &Staging) -> bool {
        let Some(entry) = inode.entry() else {
            return false;
        };
        let Ok(Some(newest)) = self.namespace.stat(&entry, false).await else {
            return false;
        };
        staging.state().follow_base(newest)
    }

    /// Starts the upload of a file that is still being written.
    async fn start_stream(
        &self,
        inode: &Inode,
        entry: &Entry,
        staging: &Arc<Staging>,
    ) -> Result<Upload, FsError> {
        let start = || self.start(Some(inode), entry, staging, None);
        match self.namespace.retry().run(start).await {
            Err(error) if is_conflict(&error) && staging.state().resolves_while_streaming() => {
                self.resolve(inode, entry, staging, &error).await?;
                self.namespace.retry().run(start).await
            }
            started => started,
        }
    }

    /// Makes one attempt to upload and commit a locally written file. `streamed` is the upload that
    /// was started while the file was being written, if any.
    pub(super) async fn attempt(
        &self,
        inode: &Inode,
        entry: &Entry,
        staging: &Arc<Staging>,
        mut streamed: Option<Upload>,
        retry: &mut Retry,
    ) -> Result<FileStatus, FsError> {
        let attempt = staging.state().start_attempt();
        let size = attempt.size;
        abort(streamed.take_if(|upload| attempt.restarts || upload.sent > size)).await;
        let is_released = staging.state().is_released();
        let mut upload = match streamed {
            Some(upload) => upload,
            None if is_released => return Err(interrupted()),
            None => self.start(Some(inode), entry, staging, Some(size)).await?,
        };
        let began = Instant::now();
        let sent = tokio::select! {
            biased;
            sent = self.send(staging, &mut upload, size) => sent,
            () = staging.watch_removals(WrittenFile::cancel_attempt) => Err(interrupted()),
        };
        if let Err(error) = sent {
            abort(Some(upload)).await;
            return Err(error);
        }
        // A lock may have been lost during the upload, or a conflict may have changed the base version.
        if let Err(error) = self.fence.check_publish(inode, staging).await {
            abort(Some(upload)).await;
            return Err(error);
        }
        retry.record_transfer(began.elapsed());
        let change = staging.state().attributes_to_commit();
        upload.writer.set_attributes(change);
        let content = upload.writer.content_id();
        let committed = upload.writer.commit().await;
        if committed
            .as_ref()
            .is_err_and(|e| e.kind() == ErrorKind::Unknown)
        {
            staging.state().commit_in_doubt(attempt, content);
        }
        Ok(committed?.status)
    }

    /// Starts an upload, which records the write in the metadata service. `inode` is `None` while
    /// the file is being created. `length` is the file's final size, if known.
    async fn start(
        &self,
        inode: Option<&Inode>,
        entry: &Entry,
        staging: &Arc<Staging>,
        length: Option<u64>,
    ) -> Result<Upload, FsError> {
        let create = |path: FsPath, guards| async move {
            let ticket = loop {
                let changed = self.gate.changed();
                match self.gate.try_enter(&path, staging) {
                    Some(ticket) => break ticket,
                    None => changed.await,
                }
            };
            if inode.is_some_and(|inode| inode.entry().as_ref() != Some(entry)) {
                return Err(renamed());
            }
            let unused_id = self.new_id();
            let options = staging.state().create_options(length, unused_id);
            let options = options.guards(guards);
            Ok(Upload {
                writer: self.namespace.fs.create_with(&path, options).await?,
                sent: 0,
                _ticket: ticket,
            })
        };
        let upload = self.namespace.at_new(entry, create).await?;
        let started = staging.state().upload_started();
        if let Err(error) = started {
            abort(Some(upload)).await;
            return Err(error);
        }
        Ok(upload)
    }

    /// Sends the file's remaining contents up to the offset `end` to `upload`.
    async fn send(
        &self,
        staging: &Arc<Staging>,
        upload: &mut Upload,
        end: u64,
    ) -> Result<(), FsError> {
        let (base, base_end) = {
            let state = staging.state();
            if state.is_released() && upload.sent < state.local_from() {
                return Err(interrupted());
            }
            (state.base().cloned(), state.local_from().min(end))
        };
        if let Some(base) = base.filter(|_| upload.sent < base_end) {
            let options = OpenOptions::new().version(Arc::clone(&base));
            let reader = self.namespace.fs.open_with(&base.path, options).await?;
            let mut stream = reader.stream(upload.sent..base_end);
            while let Some(bytes) = stream.try_next().await? {
                upload.sent += bytes.len() as u64;
                upload.writer.write_unchanged(bytes).await?;
            }
        }
        while upload.sent < end {
            // Aligned reads keep a modified byte from spilling into the next part.
            let range = upload.sent..end.min((upload.sent / READ_BYTES + 1) * READ_BYTES);
            let offset = range.start;
            let length = range.end - range.start;
            let read = if length < MIN_BLOCKING_READ_BYTES {
                staging.read_for_upload(offset, length)
            } else {
                let staging = Arc::clone(staging);
                let read = move || staging.read_for_upload(offset, length);
                let read = tokio::task::spawn_blocking(read).await;
                read.unwrap_or_else(|error| Err(std::io::Error::other(error)))
            };
            let bytes = read.map_err(disk_error)?;
            upload.sent = range.end;
            let is_unchanged = staging.state().is_unchanged(&range);
            if is_unchanged {
                upload.writer.write_unchanged(bytes).await?
            } else {
                upload.writer.write(bytes).await?
            }
        }
        Ok(())
    }
}

fn interrupted() -> FsError {
    FsError::new(ErrorKind::Internal, "the upload was interrupted")
}

fn renamed() -> FsError {
    let message = "the file was renamed or deleted before its upload started";
    FsError::new(ErrorKind::Internal, message)
}
