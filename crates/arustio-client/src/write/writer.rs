//! The handle of a file that is being written.
//!
//! Data is buffered until it fills an upload part. A file that fits into one part is written with a
//! single request. If the handle is dropped without a commit, a background task aborts the write,
//! and closing the client waits for that task.

use std::sync::Arc;

use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::WriteType;
use arustio_types::{ContentId, ErrorKind};
use arustio_ufs::{AbortOptions, CompleteOptions, Payload, UfsWriteOptions, Written};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;
use tracing::Instrument as _;

use super::commit::{CommitOutcome, is_failed_precondition, maybe_committed, not_committed};
use super::tee::Tee;
use super::upload::{MultipartUpload, PartSizes, UploadStart};
use super::{PendingWrite, take_front};
use crate::effects::{SMALL_REQUEST_DEADLINE, SentRequest};
use crate::error::{FsError, Result};
use crate::fs::{Committed, FileWriter, WriteStats};
use crate::telemetry::timing;

/// Writes smaller than this many bytes are coalesced, so that tiny writes do not add per-buffer
/// memory overhead.
const SMALL_WRITE_THRESHOLD: usize = 64 << 10;
/// The size in bytes up to which small writes are coalesced into one buffer.
const COALESCED_BUFFER_SIZE: usize = 256 << 10;

/// The [`FileWriter`] that streams a file to its store.
#[derive(Debug)]
pub(crate) struct Writer {
    content: ContentId,
    /// The state of the write, or `None` once it is committed or aborted.
    state: Option<WriteState>,
}

#[derive(Debug)]
struct WriteState {
    write: Arc<PendingWrite>,
    buffer: WriteBuffer,
    /// The end offset of the last new data. The caller has declared all bytes written after this
    /// offset to be the same as in the file being replaced.
    changed_end: u64,
    /// Receives the result while a multipart upload is being started.
    upload_start: Option<oneshot::Receiver<UploadStart>>,
    multipart: Option<MultipartUpload>,
    /// The last request to start a multipart upload that got no response. That request may have
    /// created, or may yet create, an upload whose ID this writer does not know.
    orphan_request: Option<SentRequest>,
    tee: Option<Tee>,
    stats: WriteStats,
    /// The attributes to set when the file is published.
    change: AttributeChange,
    failed: bool,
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

    fn flush_small(&mut self) {
        if !self.small.is_empty() {
            self.buffers.push(self.small.split().freeze());
        }
    }
}

impl Writer {
    pub(crate) fn new(write: PendingWrite) -> Self {
        let grant = &write.grant;
        let filler = write.write_path.cache.write_through();
        let filler = filler.filter(|_| grant.write_type == WriteType::CacheThrough);
        let tee = filler.map(|filler| {
            Tee::new(
                filler,
                grant.content,
                grant.block_size,
                grant.mount,
                write.length,
            )
        });
        let content = grant.content;
        let state = Some(WriteState {
            write: Arc::new(write),
            buffer: WriteBuffer::default(),
            changed_end: 0,
            upload_start: None,
            multipart: None,
            orphan_request: None,
            tee,
            stats: WriteStats::default(),
            change: AttributeChange::default(),
            failed: false,
        });
        Self { content, state }
    }

    async fn add(&mut self, bytes: Bytes, is_new: bool) -> Result<()> {
        let state = self.state_mut()?;
        let span = timing::operation("write", &state.write.path);
        let error = match state.write(bytes, is_new).instrument(span).await {
            Ok(()) => return Ok(()),
            Err(error) if is_failed_precondition(&error) => state.fail(error).await,
            Err(error) => not_committed(error),
        };
        Err(error.at(&state.write.path).during("write"))
    }

    /// Returns the state of the write. Fails with `Closed` if the client has been closed.
    fn state_mut(&mut self) -> Result<&mut WriteState> {
        let finished = || FsError::new(ErrorKind::Internal, "the writer is already closed");
        let state = self.state.as_mut().ok_or_else(finished)?;
        state.write.write_path.tasks.check_open()?;
        Ok(state)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(state) = self.state.take() {
            let tasks = state.write.write_path.tasks.clone();
            tasks.required(async move {
                let path = state.write.path.clone();
                if let Err(error) = state.abort().await {
                    tracing::debug!(%path, %error, "failed to abort a dropped write; leaving it to recovery");
                }
            });
        }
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
        if let Some(state) = &mut self.state {
            state.change = change;
        }
    }

    async fn commit(mut self: Box<Self>) -> Result<Committed> {
        // If the caller is canceled before the final request, dropping the writer aborts the write.
        let state = self.state_mut()?;
        let span = timing::operation("commit", &state.write.path);
        let sent = state.send_rest().instrument(span.clone()).await;
        let Some(state) = self.state.take() else {
            return Err(FsError::new(
                ErrorKind::Internal,
                "the writer is already closed",
            ));
        };
        let path = state.write.path.clone();
        let write_path = Arc::clone(&state.write.write_path);
        let commit = state.commit(sent).instrument(span);
        let committed = write_path.tasks.run_to_completion(commit).await;
        committed.map_err(|error| error.at(&path).during("write"))
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        let Some(state) = self.state.take() else {
            return Ok(());
        };
        let path = state.write.path.clone();
        let write_path = Arc::clone(&state.write.write_path);
        let aborted = write_path.tasks.run_to_completion(state.abort()).await;
        aborted.map_err(|error| error.at(&path).during("abort"))
    }

    fn stats(&self) -> WriteStats {
        self.state
            .as_ref()
            .map(|state| state.stats)
            .unwrap_or_default()
    }
}

impl WriteState {
    async fn write(&mut self, bytes: Bytes, is_new: bool) -> Result<()> {
        if self.failed {
            let message = "an earlier write failed; abort this file and write it again";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        // The flag also stays set if this future is dropped halfway, which may lose a part.
        self.failed = true;
        // More data means that the full part is not the last. Send it before these bytes are
        // counted as changed.
        if self.buffer.bytes == self.next_part_size() && !bytes.is_empty() {
            self.send_part().await?;
        }
        self.stats.bytes += bytes.len() as u64;
        if is_new || !self.write.is_edit {
            self.changed_end = self.stats.bytes;
        }
        if let Some(tee) = &mut self.tee {
            tee.push(bytes.clone());
        }
        self.buffer.push(bytes);
        while self.buffer.bytes > self.next_part_size() {
            self.send_part().await?;
        }
        self.failed = false;
        Ok(())
    }

    /// Returns the size of the next part in bytes, which is also the largest object that is written
    /// with a single request.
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
            length: self.write.length,
        };
        sizes.part_size(
            self.multipart
                .as_ref()
                .map_or(0, |multipart| multipart.parts_sent),
        )
    }

    async fn send_part(&mut self) -> Result<()> {
        if self.multipart.is_none() {
            self.begin_upload().await?;
        }
        let part_size = self.next_part_size();
        let offset = self.stats.bytes - self.buffer.bytes;
        let unchanged_at = (offset >= self.changed_end).then_some(offset);
        let payload = self.buffer.take(part_size);
        let config = &self.write.write_path.config;
        // The part that is being filled counts toward the buffer limit too.
        let max_buffered = config.buffer.get().saturating_sub(part_size);
        let parallel = config.parallel;
        if let Some(multipart) = &mut self.multipart {
            multipart
                .send(&self.write, payload, unchanged_at, max_buffered, parallel)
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
        let start = start.await.unwrap_or_else(|_| UploadStart::interrupted());
        self.upload_start = None;
        self.orphan_request = start.orphan_request;
        if let Some(sent) = start.orphan_request {
            self.write.intent.set_in_doubt(sent);
        }
        self.stats.ufs_requests += 1;
        self.multipart = Some(start.multipart?);
        Ok(())
    }

    /// Uploads all remaining parts and waits for them. Only the final request, which creates the
    /// object, is left.
    async fn send_rest(&mut self) -> Result<()> {
        if self.failed {
            let message = "an earlier write failed; nothing was published";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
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
    async fn commit(mut self, sent: Result<()>) -> Result<Committed> {
        if let Err(error) = sent {
            return Err(self.fail(error).await);
        }
        // Send the last block to its node concurrently with the store request.
        if let Some(tee) = &mut self.tee {
            tee.end();
        }
        match self.finish_object().await {
            Ok(CommitOutcome::Stored(written)) => {
                let version = written.version.clone();
                let status = self.publish(written).await.map_err(maybe_committed)?;
                if let Some(tee) = &mut self.tee {
                    let wait = self.write.write_path.cache_timeout;
                    let _phase = timing::nodes();
                    let finished = tokio::time::timeout(wait, tee.finish()).await;
                    self.stats.cached_blocks = finished.unwrap_or(0);
                }
                Ok(Committed {
                    content: self.write.grant.content,
                    status,
                    version,
                    stats: self.stats,
                })
            }
            Ok(CommitOutcome::NotStored(error)) => Err(self.fail(error).await),
            // Dropping the intent's guard hands the write to recovery.
            Err(error) => Err(maybe_committed(error)),
        }
    }

    async fn publish(&self, written: Written) -> Result<FileStatus> {
        let in_doubt = self.write.intent.in_doubt();
        let length = self.stats.bytes;
        let published = self
            .write
            .publish(length, written, in_doubt, &self.change)
            .await;
        if let (Ok(_), Some(in_doubt)) = (&published, in_doubt) {
            self.write.clear_intent_after_expiry(in_doubt);
        }
        published
    }

    /// Sends the request that creates the object: a single `PUT`, or the completion of the
    /// multipart upload.
    async fn finish_object(&mut self) -> Result<CommitOutcome> {
        self.stats.ufs_requests += 1;
        let write = &self.write;
        let Some(multipart) = &self.multipart else {
            let payload = self.buffer.take(u64::MAX);
            let put = |deadline| {
                let options = UfsWriteOptions {
                    link: write.target.is_some(),
                    keep_headers: write.is_edit,
                    headers: write.headers.clone(),
                    ..UfsWriteOptions::new(write.mode(), write.write_id, deadline)
                };
                let key = &write.grant.key;
                write.mounted.ufs.write(key, payload.clone(), options)
            };
            return write.store_object(Some(payload.len()), put).await;
        };
        let complete = |deadline| {
            let options = CompleteOptions::new(write.mode(), deadline);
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

    async fn abort(mut self) -> Result<()> {
        self.clean_up().await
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
        if let Some(orphan_request) = self.orphan_request {
            // The request may still create an upload, which can be listed reliably only after it
            // has expired.
            self.write.wait_until_expired(orphan_request).await?;
            self.write.abort_uploads(&[]).await?;
        }
        self.write.clear_intent().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w5_the_buffer_splits_exactly_and_coalesces_small_writes() {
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
