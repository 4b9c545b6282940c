//! The handle of a file that is being written.
//!
//! Data is buffered until it fills an upload part. A file that fits into one part is written with a
//! single request, unless that misses its deadline. Each write has a task that aborts it if the handle
//! is dropped without a commit, the client closes or the process exits.

use std::slice::from_ref;
use std::sync::{Arc, Weak};

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{Committed, FileWriter, WriteStats};
use arustio_client_core::runtime::cancellation::{self, Proposal};
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::timing;
use arustio_meta_client::mounts::OpenedMount;
use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::WriteType;
use arustio_types::{ContentId, ErrorKind, FsPath, UfsKey};
use arustio_ufs::{AbortOptions, CompleteOptions, ObjectTags, Payload, UfsWriteOptions, Written};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use tokio::sync::{Mutex, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::claim::{MAX_UNUSED_CLAIM, WritePlan};
use super::commit::{CommitOutcome, is_failed_precondition, maybe_committed, not_committed};
use super::copy::{CopySource, ProgressSink, WriteCopy};
use super::tee::Tee;
use super::upload::{MultipartUpload, PartSizes};
use super::{PendingWrite, take_front};
use crate::effects::SMALL_REQUEST_DEADLINE;

/// Writes smaller than this many bytes are coalesced, so that tiny writes do not add per-buffer
/// memory overhead.
const SMALL_WRITE_THRESHOLD: usize = 64 << 10;
/// The size in bytes up to which small writes are coalesced into one buffer.
const COALESCED_BUFFER_SIZE: usize = 256 << 10;

/// The [`FileWriter`] that streams a file to its store.
#[derive(derive_more::Debug)]
#[debug("Writer {{ path: {:?}, bytes: {:?}, .. }}", path.as_str(), stats.bytes)]
pub(crate) struct Writer {
    path: FsPath,
    content: ContentId,
    tasks: ClientTasks,
    /// The write, unless its intent was deferred.
    write: Weak<PendingWrite>,
    /// Locked by the task of the current call, which may outlive the future that started it.
    state: Arc<Mutex<WriteStage>>,
    /// Canceled to abort the write, unless its commit has started.
    ended: CancellationToken,
    /// The statistics after the last successful `write`.
    stats: WriteStats,
    /// The attributes to set when the file is published.
    change: AttributeChange,
    /// Whether a `write` has failed or was canceled, so that an unknown part of its bytes is missing.
    failed: bool,
}

#[derive(Debug, Default)]
enum WriteStage {
    Deferred(Box<DeferredWrite>),
    Recorded(Box<WriteState>),
    /// A commit or an abort has taken the state.
    #[default]
    Ended,
}

/// A write that has no intent yet, because its data may still fit into one request.
#[derive(Debug)]
struct DeferredWrite {
    plan: WritePlan,
    buffer: WriteBuffer,
    /// See [`WriteState::changed_end`].
    changed_end: u64,
}

impl WriteStage {
    /// Returns the state of the write. First records a deferred intent, with a claim if `claims` is set.
    async fn recorded(&mut self, claims: bool) -> Result<&mut WriteState> {
        let mut buffered = None;
        if let Self::Deferred(deferred) = self {
            let plan = deferred.plan.clone();
            let write_path = Arc::clone(&plan.write_path);
            let mut retry = write_path.waits.store_retry();
            let record = async move { retry.run(|| plan.clone().record(claims)).await };
            // An intent whose response is dropped would last as long as the session. A commit is a
            // change, which already waits for that response.
            let write = if claims {
                record.await
            } else {
                record_or_clear(&write_path.tasks, record).await
            };
            let mut state = WriteState::new(Arc::new(write.map_err(not_committed)?));
            state.changed_end = deferred.changed_end;
            deferred.buffer.flush_small();
            buffered = Some(std::mem::take(&mut deferred.buffer.buffers));
            *self = Self::Recorded(Box::new(state));
        }
        let Self::Recorded(state) = self else {
            return Err(client_closed());
        };
        for bytes in buffered.into_iter().flatten() {
            state.write(bytes, false).await.map_err(not_committed)?;
        }
        Ok(state)
    }

    /// Ends the stage, and returns the state if the write has an intent.
    fn take(&mut self) -> Option<Box<WriteState>> {
        match std::mem::take(self) {
            Self::Recorded(state) => Some(state),
            Self::Deferred(_) | Self::Ended => None,
        }
    }
}

impl DeferredWrite {
    fn has_space_for(&self, bytes: &Bytes) -> bool {
        self.buffer.bytes + bytes.len() as u64 <= self.plan.write_path.config.part.get()
    }

    fn write(&mut self, bytes: Bytes, is_new: bool) -> WriteStats {
        self.buffer.push(bytes);
        if is_new {
            self.changed_end = self.buffer.bytes;
        }
        let mut stats = WriteStats::default();
        stats.bytes = self.buffer.bytes;
        stats
    }
}

#[derive(Debug)]
struct WriteState {
    write: Arc<PendingWrite>,
    buffer: WriteBuffer,
    /// The end offset of the last new data. The caller has declared all bytes written after this
    /// offset to be the same as in the file being replaced.
    changed_end: u64,
    /// Receives the result while a multipart upload is being started.
    upload_start: Option<oneshot::Receiver<Result<MultipartUpload>>>,
    multipart: Option<MultipartUpload>,
    /// The copy that supplies all data, instead of `buffer` and `multipart`.
    copy: Option<WriteCopy>,
    tee: Option<Tee>,
    stats: WriteStats,
}

/// The data that has been written but not yet sent to the store.
#[derive(Debug, Default)]
struct WriteBuffer {
    buffers: Vec<Bytes>,
    small: BytesMut,
    bytes: u64,
}

impl WriteBuffer {
    fn push(&mut self, bytes: Bytes) {
        self.bytes += bytes.len() as u64;
        if bytes.len() >= SMALL_WRITE_THRESHOLD {
            self.flush_small();
            self.buffers.push(bytes);
            return;
        }
        self.small.extend_from_slice(&bytes);
        if self.small.len() >= COALESCED_BUFFER_SIZE {
            self.flush_small();
        }
    }

    /// Removes and returns the first `length` bytes, or all of them if there are fewer.
    fn take(&mut self, length: u64) -> Payload {
        self.flush_small();
        let taken = length.min(self.bytes);
        self.bytes -= taken;
        Payload::from(take_front(&mut self.buffers, taken))
    }

    /// Returns all bytes without removing or copying them.
    fn peek(&mut self) -> Payload {
        self.flush_small();
        Payload::from(self.buffers.clone())
    }

    fn flush_small(&mut self) {
        if !self.small.is_empty() {
            self.buffers.push(self.small.split().freeze());
        }
    }
}

impl Writer {
    pub(crate) fn new(write: PendingWrite) -> Self {
        let write = Arc::new(write);
        let stage = WriteStage::Recorded(Box::new(WriteState::new(Arc::clone(&write))));
        let tasks = write.write_path.tasks.clone();
        let mut writer = Self::start(tasks, write.path.clone(), write.grant.content, stage);
        writer.write = Arc::downgrade(&write);
        writer
    }

    /// Returns a writer that records its intent only when it needs the store.
    pub(super) fn deferred(plan: WritePlan, content: ContentId) -> Self {
        let tasks = plan.write_path.tasks.clone();
        let path = plan.begin.path.clone();
        let deferred = DeferredWrite {
            plan,
            buffer: WriteBuffer::default(),
            changed_end: 0,
        };
        Self::start(
            tasks,
            path,
            content,
            WriteStage::Deferred(Box::new(deferred)),
        )
    }

    fn start(tasks: ClientTasks, path: FsPath, content: ContentId, stage: WriteStage) -> Self {
        let state = Arc::new(Mutex::new(stage));
        let ended = tasks.closing_token();
        let abort = supervise(ended.clone(), Arc::clone(&state));
        let file = path.clone();
        tasks.required(async move {
            if let Err(error) = abort.await {
                tracing::debug!(path = %file, %error, "failed to abort an unfinished write; leaving it to recovery");
            }
        });
        Self {
            path,
            content,
            tasks,
            write: Weak::new(),
            state,
            ended,
            stats: WriteStats::default(),
            change: AttributeChange::default(),
            failed: false,
        }
    }

    async fn add(&mut self, bytes: Bytes, is_new: bool) -> Result<()> {
        let state = Arc::clone(&self.state);
        let was_failed = std::mem::replace(&mut self.failed, true);
        let write = async move {
            let mut state = state.lock().await;
            if was_failed {
                let message = "an earlier write failed; abort this file and write it again";
                return Err(FsError::new(ErrorKind::InvalidArgument, message));
            }
            if let WriteStage::Deferred(deferred) = &mut *state
                && deferred.has_space_for(&bytes)
            {
                return Ok(deferred.write(bytes, is_new));
            }
            let state = Box::pin(state.recorded(false)).await?;
            match state.write(bytes, is_new).await {
                Ok(()) => Ok(state.stats),
                Err(error) if is_failed_precondition(&error) => Err(state.fail(error).await),
                Err(error) => Err(not_committed(error)),
            }
        };
        self.run_write(write).await
    }

    /// Returns the mount of the file.
    pub(crate) fn mounted(&self) -> Result<Arc<OpenedMount>> {
        let write = self.write.upgrade().ok_or_else(client_closed)?;
        Ok(Arc::clone(&write.mounted))
    }

    /// Returns the key of the new object.
    pub(crate) fn key(&self) -> Result<UfsKey> {
        let write = self.write.upgrade().ok_or_else(client_closed)?;
        Ok(write.grant.key.clone())
    }

    /// Sets the tags of the new object. Call it once, before any data is written.
    pub(crate) fn set_tags(&self, tags: ObjectTags) {
        if let Some(write) = self.write.upgrade() {
            write.tags.get_or_init(|| tags);
        }
    }

    /// Has the store copy all data of the file from `source`. Only a commit or an abort may follow.
    pub(crate) async fn copy_from(
        &mut self,
        source: CopySource,
        progress: ProgressSink,
    ) -> Result<()> {
        let state = Arc::clone(&self.state);
        self.failed = true;
        let stage = async move {
            let mut state = state.lock().await;
            let state = Box::pin(state.recorded(false)).await?;
            if let Some(mut tee) = state.tee.take() {
                tee.abandon();
            }
            state.stats.bytes = source.size;
            let copy = state
                .copy
                .insert(WriteCopy::new(&state.write, source, progress));
            state.stats.ufs_requests += copy.stage().await.map_err(not_committed)?;
            Ok(state.stats)
        };
        self.run_write(stage).await
    }

    /// Runs a call that adds data, until the write is aborted. `failed` must be set.
    async fn run_write(
        &mut self,
        write: impl Future<Output = Result<WriteStats>> + Send + 'static,
    ) -> Result<()> {
        let write = self.ended.clone().run_until_cancelled_owned(write);
        let write = write.map(|written| written.unwrap_or_else(|| Err(client_closed())));
        let write = write.instrument(timing::operation("write", &self.path));
        let written = self.tasks.call(Box::pin(write)).await;
        self.stats = written.map_err(|error| error.at(&self.path).during("write"))?;
        self.failed = false;
        Ok(())
    }

    /// Commits the write. If this is canceled before the final request, dropping the writer aborts
    /// the write.
    async fn finish(self: Box<Self>) -> Result<Committed> {
        let mut slot = self.state.lock().await;
        if self.failed && !matches!(*slot, WriteStage::Ended) {
            let message = "an earlier write failed; nothing was published";
            let error = FsError::new(ErrorKind::InvalidArgument, message);
            return Err(match slot.take() {
                Some(mut state) => state.fail(error).await,
                None => error,
            });
        }
        let state = Box::pin(slot.recorded(true)).await?;
        let mut sent = state.send_rest().await;
        if sent.is_ok() {
            sent = state.write.claim_path().await;
        }
        // A claim can still be abandoned.
        cancellation::checkpoint()?;
        // The intent is the record of this change.
        Proposal::begin()?.accepted();
        let mut state = slot.take().ok_or_else(client_closed)?;
        state.commit(sent, &self.change).await
    }
}

/// Awaits `record`. If this future is dropped, the intent is still recorded, and then cleared before
/// the client closes.
async fn record_or_clear(
    tasks: &ClientTasks,
    record: impl Future<Output = Result<PendingWrite>> + Send + 'static,
) -> Result<PendingWrite> {
    let (sender, mut receiver) = oneshot::channel::<Result<PendingWrite>>();
    let deliver = async move {
        let recorded = record.await;
        if let Err(Ok(write)) = sender.send(recorded) {
            write.intent.set_aborting();
            // After an error, dropping the intent's guard hands the write to recovery.
            let _ = write.clear_intent().await;
        }
    };
    tasks.run_to_completion(deliver).await;
    receiver.try_recv().map_err(|_| client_closed())?
}

/// Releases a claim that the write in `state` does not use in time. Aborts the write once `ended` is
/// canceled, unless a call has taken it by then.
async fn supervise(ended: CancellationToken, state: Arc<Mutex<WriteStage>>) -> Result<()> {
    let release = async {
        tokio::time::sleep(MAX_UNUSED_CLAIM).await;
        if let WriteStage::Recorded(state) = &mut *state.lock().await
            && let Err(error) = state.write.release_path().await
        {
            tracing::debug!(%error, "failed to release a path; its write will fail");
        }
    };
    ended.run_until_cancelled(release).await;
    ended.cancelled().await;
    abort(state).await
}

async fn abort(state: Arc<Mutex<WriteStage>>) -> Result<()> {
    // The lock is held until the end, so that a second abort waits for the first.
    let mut slot = state.lock().await;
    let Some(mut state) = slot.take() else {
        return Ok(());
    };
    state.write.intent.set_aborting();
    // Boxed, because the task of every open write has room for this future.
    Box::pin(state.clean_up()).await
}

fn client_closed() -> FsError {
    let message = "the write was aborted because its client was closed; nothing was written";
    FsError::new(ErrorKind::Closed, message)
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The next call must not mistake this for a live write, even before the abort has started.
        if let Some(write) = self.write.upgrade() {
            write.intent.set_aborting();
        }
        self.ended.cancel();
    }
}

#[async_trait]
impl FileWriter for Writer {
    async fn write(&mut self, bytes: Bytes) -> Result<()> {
        self.add(bytes, true).await
    }

    async fn write_unchanged(&mut self, bytes: Bytes) -> Result<()> {
        self.add(bytes, false).await
    }

    fn content_id(&self) -> ContentId {
        self.content
    }

    fn set_attributes(&mut self, change: AttributeChange) {
        self.change = change;
    }

    async fn commit(self: Box<Self>) -> Result<Committed> {
        let path = self.path.clone();
        let tasks = self.tasks.clone();
        let commit = self.finish().instrument(timing::operation("commit", &path));
        let committed = tasks.change(from_ref(&path), Box::pin(commit)).await;
        committed.map_err(|error| error.at(&path).during("write"))
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        let abort = self.tasks.run_to_completion(abort(Arc::clone(&self.state)));
        let aborted = self.tasks.call(Box::pin(abort)).await;
        aborted.map_err(|error| error.at(&self.path).during("abort"))
    }

    fn stats(&self) -> WriteStats {
        self.stats
    }
}

impl WriteState {
    fn new(write: Arc<PendingWrite>) -> Self {
        let grant = &write.grant;
        let cache = &write.write_path.cache;
        let is_cached = cache.is_enabled() && grant.write_type != WriteType::Through;
        let tee = is_cached.then(|| Tee::new(Arc::clone(cache), grant, write.plan.options.length));
        Self {
            write,
            buffer: WriteBuffer::default(),
            changed_end: 0,
            upload_start: None,
            multipart: None,
            copy: None,
            tee,
            stats: WriteStats::default(),
        }
    }

    async fn write(&mut self, bytes: Bytes, is_new: bool) -> Result<()> {
        // More data means that the full part is not the last. Send it before these bytes are
        // counted as changed.
        if self.buffer.bytes == self.next_part_size() && !bytes.is_empty() {
            self.send_part().await?;
        }
        self.stats.bytes += bytes.len() as u64;
        if is_new || !self.write.is_edit {
            self.changed_end = self.stats.bytes;
        }
        if let Some(rewrite) = &self.write.rewrite {
            rewrite.observe(&bytes);
        }
        if let Some(tee) = &mut self.tee {
            tee.push(bytes.clone());
        }
        self.buffer.push(bytes);
        while self.buffer.bytes > self.next_part_size() {
            self.send_part().await?;
        }
        Ok(())
    }

    /// Returns the size of the next part in bytes. Before the upload has started, returns the size of
    /// the largest object that is written with a single request.
    fn next_part_size(&self) -> u64 {
        let config = &self.write.write_path.config;
        let capabilities = self.write.mounted.ufs.capabilities();
        let sizes = PartSizes {
            configured: config.part.get().max(capabilities.min_part),
            max_size: match self.multipart {
                None => capabilities.max_part.min(capabilities.max_write),
                Some(_) => capabilities.max_part,
            },
            max_parts: capabilities.max_parts.into(),
            // Equal parts are large, but a single request must meet a deadline.
            equal_parts: capabilities.equal_parts && self.multipart.is_some(),
            length: self.write.plan.options.length,
        };
        sizes.part_size(
            self.multipart
                .as_ref()
                .map_or(0, |multipart| multipart.parts_sent),
        )
    }

    async fn send_part(&mut self) -> Result<()> {
        if self.multipart.is_none() {
            self.write.release_path().await?;
            self.begin_upload().await?;
            if self.buffer.bytes < self.next_part_size() {
                return Ok(());
            }
        }
        let part_size = self.next_part_size();
        let offset = self.stats.bytes - self.buffer.bytes;
        let unchanged_at = (offset >= self.changed_end).then_some(offset);
        let payload = self.buffer.take(part_size);
        // The part that is being filled counts toward the buffer limit too.
        let max_buffered = self.write.write_path.upload_bytes.saturating_sub(part_size);
        if let Some(multipart) = &mut self.multipart {
            multipart
                .send(&self.write, payload, unchanged_at, max_buffered)
                .await?;
            self.stats.ufs_requests += 1;
        }
        Ok(())
    }

    async fn begin_upload(&mut self) -> Result<()> {
        let write = &self.write;
        let start = self
            .upload_start
            .get_or_insert_with(|| write.begin_upload());
        let _phase = timing::store();
        let start = start.await.unwrap_or_else(|_| {
            let message = "the client was closed while an upload was being started";
            Err(FsError::new(ErrorKind::Unknown, message))
        });
        self.upload_start = None;
        self.stats.ufs_requests += 1;
        self.multipart = Some(start?);
        Ok(())
    }

    /// Uploads all remaining parts and waits for them. Only the final request, which creates the
    /// object, is left.
    async fn send_rest(&mut self) -> Result<()> {
        if self.multipart.is_some() && self.buffer.bytes > 0 {
            self.send_part().await?;
        }
        match &mut self.multipart {
            Some(multipart) => multipart.join_all().await,
            None => Ok(()),
        }
    }

    /// Sends the final request and publishes the file. `sent` is the result of uploading the
    /// earlier parts; if it is an error, the write is cleaned up instead.
    async fn commit(&mut self, sent: Result<()>, change: &AttributeChange) -> Result<Committed> {
        if let Err(error) = sent {
            return Err(self.fail(error).await);
        }
        // Send the last block to its node concurrently with the store request.
        if let Some(tee) = &mut self.tee {
            tee.end();
        }
        match self.store(change.mode).await {
            Ok(CommitOutcome::Stored(written)) => {
                let version = written.version.clone();
                let status = self
                    .publish(written, change)
                    .await
                    .map_err(maybe_committed)?;
                cancellation::set_decided();
                if let Some(tee) = &mut self.tee {
                    let wait = self.write.write_path.cache_timeout;
                    let _phase = timing::nodes();
                    let finished = tokio::time::timeout(wait, tee.finish()).await;
                    self.stats.cached_blocks = finished.unwrap_or(0);
                }
                let mut committed = Committed::new(status, self.write.grant.content, version);
                committed.stats = self.stats;
                Ok(committed)
            }
            Ok(CommitOutcome::NotStored(error)) => Err(self.fail(error).await),
            // Dropping the intent's guard hands the write to recovery.
            Err(error) => Err(maybe_committed(error)),
        }
    }

    async fn publish(&self, written: Written, change: &AttributeChange) -> Result<FileStatus> {
        let in_doubt = self.write.intent.in_doubt();
        let length = self.stats.bytes;
        self.write.publish(length, written, in_doubt, change).await
    }

    /// Creates the object, with a multipart upload if a single `PUT` misses its deadline.
    async fn store(&mut self, mode: Option<u32>) -> Result<CommitOutcome> {
        let is_put = self.multipart.is_none() && self.copy.is_none();
        match self.finish_object(mode).await? {
            CommitOutcome::NotStored(error)
                if is_put && self.write.needs_upload(self.buffer.bytes, &error) =>
            {
                tracing::debug!(%error, "repeating a write as a multipart upload");
                Box::pin(self.repeat_as_upload(mode)).await
            }
            outcome => Ok(outcome),
        }
    }

    /// Uploads the buffer as a part, after its `PUT` has expired without creating the object.
    async fn repeat_as_upload(&mut self, mode: Option<u32>) -> Result<CommitOutcome> {
        let send = async {
            self.begin_upload().await?;
            self.send_rest().await
        };
        match send.await {
            Ok(()) => self.finish_object(mode).await,
            // On a link that is too slow for `late_request`, the `PUT` itself can cause a conflict.
            Err(error) => self.write.resolve_failure(error, None).await,
        }
    }

    /// Sends the request that creates the object: a single `PUT`, or the completion of the
    /// multipart upload. `mode` has the permission bits, if they were set after the start.
    async fn finish_object(&mut self, mode: Option<u32>) -> Result<CommitOutcome> {
        self.stats.ufs_requests += 1;
        let write = &self.write;
        if let Some(copy) = &self.copy {
            return Box::pin(copy.commit()).await;
        }
        let Some(multipart) = &self.multipart else {
            let payload = self.buffer.peek();
            let put = |deadline| {
                let options = UfsWriteOptions {
                    link: write.plan.target.is_some(),
                    keep_headers: write.is_edit,
                    kept_encoding: write.kept_encoding(),
                    headers: write.headers.clone(),
                    tags: write.tags.get().cloned(),
                    storage: arustio_ufs::StorageOptions {
                        permissions: mode.or(write.storage.permissions),
                        ..write.storage.clone()
                    },
                    ..UfsWriteOptions::new(write.mode(), write.write_id, deadline)
                };
                let key = &write.grant.key;
                write.mounted.ufs.write(key, payload.clone(), options)
            };
            return write.store_object(Some(payload.len()), put).await;
        };
        let complete = |deadline| {
            let options = CompleteOptions {
                permissions: mode,
                ..CompleteOptions::new(write.mode(), deadline)
            };
            multipart.upload.complete(options)
        };
        write.store_object(None, complete).await
    }

    /// Cleans up a write that did not commit, and returns the error for the caller.
    async fn fail(&mut self, error: FsError) -> FsError {
        let mut cleanup = self.clean_up().await;
        if is_failed_precondition(&error) && cleanup.is_ok() {
            cleanup = self.write.refresh_name().await;
        }
        match cleanup {
            // A conflict promises that the next `stat` shows the winner, which is not true yet.
            Err(cause) if is_failed_precondition(&error) && cause.is_outage() => {
                return not_committed(cause);
            }
            Err(cause) => {
                let path = &self.write.path;
                tracing::debug!(%path, %cause, "cannot clean up a failed write yet");
            }
            Ok(()) => {}
        }
        not_committed(error)
    }

    /// Aborts any multipart upload and then clears the intent. The order matters: the intent must
    /// stay for as long as an upload can still be completed.
    async fn clean_up(&mut self) -> Result<()> {
        if self.write.intent.has_ended() {
            return Ok(());
        }
        if let Some(tee) = &mut self.tee {
            tee.abandon();
        }
        if self.upload_start.is_some() {
            // Only the resulting upload matters here, not why starting it failed.
            let _ = self.begin_upload().await;
        }
        if let Some(multipart) = &mut self.multipart {
            multipart.stop().await;
            let sessions = &self.write.write_path.sessions;
            let deadline = sessions
                .deadline(self.write.session, SMALL_REQUEST_DEADLINE)
                .await?;
            let aborted = multipart.upload.abort(AbortOptions { deadline }).await;
            aborted.map_err(|error| self.write.ufs_failed(error))?;
        }
        if let Some(copy) = &self.copy {
            copy.abort().await?;
        }
        self.write.clear_intent().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_splits_exactly_and_coalesces_small_writes() {
        let mut buffer = WriteBuffer::default();
        for byte in 0..100_000u32 {
            buffer.push(Bytes::from(vec![byte as u8]));
        }
        buffer.push(Bytes::from(vec![7; SMALL_WRITE_THRESHOLD]));
        assert!(buffer.buffers.len() <= 2, "{}", buffer.buffers.len());
        let first = buffer.take(70_000);
        assert_eq!(first.len(), 70_000);
        assert_eq!(first.to_bytes()[69_999], 69_999u32 as u8);
        let rest = buffer.take(u64::MAX);
        assert_eq!(rest.len(), 100_000 - 70_000 + SMALL_WRITE_THRESHOLD as u64);
        assert_eq!(rest.to_bytes()[0], 70_000u32 as u8);
        assert_eq!(buffer.bytes, 0);
    }
}
