//! Sends the bytes of a staging file to the store.
//!
//! A file that is written sequentially is streamed while the application is still writing, so `close`
//! only sends the rest. A write into the streamed range costs a second upload. Parts that equal the base
//! version are copied within the store.

use std::sync::Arc;

use arustio_client::{CreateOptions, ErrorKind, FsError, OpenOptions, Precondition};
use arustio_types::FsPath;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::{FileStatus, mode_without_privileges};
use futures::TryStreamExt as _;
use tokio::time::Instant;

use super::Publisher;
use super::conflict::{append_in_doubt, is_conflict};
use crate::contents::is_gone;
use crate::errno::disk_error;
use crate::inode::{Entry, Inode};
use crate::retry::Retry;
use crate::staging::state::{Phase, WriteMode};
use crate::staging::{Attempt, Staging, Upload};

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
            let is_needed = {
                let record = &mut *staging.record();
                let is_new = record.base.is_none() && record.state.phase() == Phase::Dirty;
                record.is_exclusive && is_new && slot.is_none() && record.state.take_restart()
            };
            if is_needed {
                // If another client has taken the name, `close` reports it.
                *slot = self.start(Some(&inode), &entry, &staging, None).await.ok();
            }
        }
    }

    /// Starts a task that uploads the file while it is still being written, if enough bytes are
    /// waiting and no such task is running.
    pub(crate) fn start_streaming(self: &Arc<Self>, inode: &Arc<Inode>, staging: &Arc<Staging>) {
        let mut record = staging.record();
        if record.streaming || record.state.streamable() < PART_BYTES {
            return;
        }
        if record.stream_permit.is_none() {
            let Ok(permit) = Arc::clone(&self.streams).try_acquire_owned() else {
                return;
            };
            record.stream_permit = Some(permit);
        }
        record.streaming = true;
        drop(record);
        let this = Arc::clone(self);
        let inode = Arc::clone(inode);
        let staging = Arc::clone(staging);
        self.tasks.spawn_cancellable(async move {
            // The lock is released after each part, so that a publish or a rename can take over.
            while this.stream_part(&inode, &staging, PART_BYTES).await {}
            staging.record().streaming = false;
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
        let (end, restart) = {
            let state = &mut staging.record_between_writes().state;
            match state.streamable() {
                waiting if waiting < min_bytes => return false,
                waiting => (
                    state.start_streaming(waiting.min(PART_BYTES)),
                    state.take_restart(),
                ),
            }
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
        let is_lost = {
            let state = &mut staging.record().state;
            state.stop_streaming();
            if state.is_released() {
                state.fail_write(rustix::io::Errno::IO);
            }
            state.is_released()
        };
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
        let mut record = staging.record();
        let has_moved = |base: &FileStatus| {
            base.content_id() == newest.content_id() && base.source != newest.source
        };
        let can_restart =
            !record.state.is_released() && record.base.as_deref().is_some_and(has_moved);
        if can_restart {
            record.update_permissions(&newest);
            record.base = Some(Arc::new(newest));
            record.state.restart_open_upload();
        }
        can_restart
    }

    /// Starts the upload of a file that is still being written. If the write replaces the whole
    /// file, a conflict with another host is resolved immediately instead of at `close`, because
    /// the data may not fit on the local disk until then.
    async fn start_stream(
        &self,
        inode: &Inode,
        entry: &Entry,
        staging: &Arc<Staging>,
    ) -> Result<Upload, FsError> {
        let start = || self.start(Some(inode), entry, staging, None);
        let is_replacing = || {
            let record = staging.record();
            record.state.mode() == WriteMode::Replace && record.in_doubt.is_empty()
        };
        match self.namespace.retry().run(start).await {
            Err(error) if is_conflict(&error) && is_replacing() => {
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
        let (restart, state) = {
            let state = &mut staging.record().state;
            (
                state.take_restart() || state.is_stream_stopped(),
                state.clone(),
            )
        };
        let size = state.publish_size();
        abort(streamed.take_if(|upload| restart || upload.sent > size)).await;
        let mut upload = match streamed {
            Some(upload) => upload,
            None if state.is_released() => {
                return Err(interrupted());
            }
            None => self.start(Some(inode), entry, staging, Some(size)).await?,
        };
        let began = Instant::now();
        if let Err(error) = self.send(staging, &mut upload, size).await {
            abort(Some(upload)).await;
            return Err(error);
        }
        // A lock may have been lost during the upload, or a conflict may have changed the base version.
        if let Err(error) = self.fence.check_publish(inode, staging).await {
            abort(Some(upload)).await;
            return Err(error);
        }
        retry.record_transfer(began.elapsed());
        let change = {
            let record = staging.record();
            // Applications compare the time that they saw before closing the file.
            let modified = Some(record.pending.modified.unwrap_or(record.modified));
            AttributeChange {
                modified,
                ..record.pending.clone()
            }
        };
        upload.writer.set_attributes(change);
        let content = upload.writer.content_id();
        let committed = upload.writer.commit().await;
        if committed
            .as_ref()
            .is_err_and(|e| e.kind() == ErrorKind::Unknown)
        {
            let mut record = staging.record();
            let generation = state.generation();
            record.in_doubt.push(Attempt {
                content,
                size,
                generation,
            });
            // The id may now belong to contents that a later attempt does not extend.
            record.new_id = None;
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
            let is_exclusive = {
                let record = staging.record();
                record.is_exclusive && record.base.is_none()
            };
            let options = self.create_options(staging);
            let options = options
                .guards(guards)
                .length(length)
                .no_wait(is_exclusive && length.is_none());
            Ok(Upload {
                writer: self.namespace.fs.create_with(&path, options).await?,
                sent: 0,
                _ticket: ticket,
            })
        };
        let upload = self.namespace.at_new(entry, create).await?;
        // A name has one intent at a time, so the earlier attempts are resolved. If the base version is
        // still current, none of them has committed. A free name proves less: a file that one of them
        // created may have been renamed since. A log accepts that risk of repeating its first lines,
        // because it could otherwise never be published again.
        let may_duplicate = {
            let mut record = staging.record();
            let is_unproven =
                record.base.is_none() && record.state.mode() == WriteMode::Append && !record.is_log;
            record
                .in_doubt
                .retain(|attempt| is_unproven && attempt.size > 0);
            !record.in_doubt.is_empty()
        };
        if may_duplicate {
            abort(Some(upload)).await;
            return Err(append_in_doubt());
        }
        Ok(upload)
    }

    fn create_options(&self, staging: &Staging) -> CreateOptions {
        let record = staging.record();
        let id = match &record.base {
            Some(base) if record.state.extends_base() => base.id,
            _ => record.new_id.unwrap_or_else(|| self.new_id()),
        };
        let precondition = match &record.base {
            Some(base) => Precondition::version_of(base),
            None => Precondition::Absent,
        };
        // Recovery uses these, and a later write may still clear the privileges.
        let attributes = AttributeChange {
            mode: record.pending.mode.map(mode_without_privileges),
            modified: None,
            ..record.pending.clone()
        };
        CreateOptions::new()
            .precondition(precondition)
            .rewrite(!record.state.is_unchanged(&(0..1)))
            .id(id)
            .attributes(attributes)
    }

    /// Sends the file's remaining contents up to the offset `end` to `upload`.
    async fn send(
        &self,
        staging: &Arc<Staging>,
        upload: &mut Upload,
        end: u64,
    ) -> Result<(), FsError> {
        let (base, base_end) = {
            let record = staging.record();
            if record.state.is_released() && upload.sent < record.state.local_from() {
                return Err(interrupted());
            }
            (record.base.clone(), record.state.local_from().min(end))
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
            let is_unchanged = staging.record().state.is_unchanged(&range);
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
