//! The handle of a file being written.
//!
//! Bytes are held until they make a part; what fits into one part is one request. When
//! the handle is dropped without a commit, a task of the client aborts it, and closing
//! the client waits for that.

use std::sync::Arc;

use arustio_types::meta::FileStatus;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::WriteType;
use arustio_types::{ContentId, ErrorKind, ObjectVersion};
use arustio_ufs::{AbortOptions, CompleteOptions, Payload, UfsWriteOptions};
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use tokio::sync::oneshot;

use super::commit::{CommitOutcome, is_failed_precondition, maybe_committed, not_committed};
use super::tee::Tee;
use super::upload::{Begun, Sending, Sizes};
use super::{PendingWrite, take_front};
use crate::effects::{SMALL_REQUEST, Sent};
use crate::error::{FsError, Result};
use crate::fs::{Committed, FileWriter, WriteStats};

/// Smaller pieces are gathered, so that a buffer of single bytes costs what it holds.
const SMALL_PIECE: usize = 64 << 10;
/// Bytes that are gathered into one piece.
const GATHERED: usize = 256 << 10;

/// A file being written.
#[derive(Debug)]
pub(crate) struct Writer {
    content: ContentId,
    /// `None` once the write is committed or aborted.
    work: Option<Work>,
}

#[derive(Debug)]
struct Work {
    write: Arc<PendingWrite>,
    held: WriteBuffer,
    /// Where the bytes end that were not said to be unchanged.
    changed_to: u64,
    /// An upload is being begun.
    beginning: Option<oneshot::Receiver<Begun>>,
    sending: Option<Sending>,
    /// The last request that left, or may still leave, an upload that nobody holds.
    unheld: Option<Sent>,
    tee: Option<Tee>,
    stats: WriteStats,
    /// Of the file, when it is published.
    change: AttributeChange,
    failed: bool,
}

/// Bytes that are not sent yet.
#[derive(Debug, Default)]
struct WriteBuffer {
    pieces: Vec<Bytes>,
    small: BytesMut,
    bytes: u64,
}

impl WriteBuffer {
    fn push(&mut self, bytes: Bytes) {
        self.bytes += bytes.len() as u64;
        if bytes.len() >= SMALL_PIECE {
            self.gather();
            self.pieces.push(bytes);
            return;
        }
        self.small.extend_from_slice(&bytes);
        if self.small.len() >= GATHERED {
            self.gather();
        }
    }

    /// Takes exactly so many bytes from the front, or all that there are.
    fn take(&mut self, wanted: u64) -> Payload {
        self.gather();
        let taken = wanted.min(self.bytes);
        self.bytes -= taken;
        Payload::from(take_front(&mut self.pieces, taken))
    }

    fn gather(&mut self) {
        if !self.small.is_empty() {
            self.pieces.push(self.small.split().freeze());
        }
    }
}

impl Writer {
    pub(crate) fn new(write: PendingWrite) -> Self {
        let grant = &write.grant;
        let cached =
            grant.write_type == WriteType::CacheThrough && write.write_path.config.read.cache;
        let tee = cached.then(|| {
            let filler = write.write_path.cache.filler.clone();
            Tee::new(
                filler,
                grant.content,
                grant.block_size,
                grant.mount,
                write.length,
            )
        });
        let content = grant.content;
        let work = Some(Work {
            write: Arc::new(write),
            held: WriteBuffer::default(),
            changed_to: 0,
            beginning: None,
            sending: None,
            unheld: None,
            tee,
            stats: WriteStats::default(),
            change: AttributeChange::default(),
            failed: false,
        });
        Self { content, work }
    }

    async fn add(&mut self, bytes: Bytes, is_new: bool) -> Result<()> {
        let work = self.work()?;
        let error = match work.write(bytes, is_new).await {
            Ok(()) => return Ok(()),
            Err(error) if is_failed_precondition(&error) => work.fail(error).await,
            Err(error) => not_committed(error),
        };
        Err(error.at(&work.write.path).during("write"))
    }

    fn work(&mut self) -> Result<&mut Work> {
        self.work
            .as_mut()
            .ok_or_else(|| FsError::new(ErrorKind::Internal, "the writer has ended"))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            let tasks = work.write.write_path.tasks.clone();
            tasks.required(async move {
                let path = work.write.path.clone();
                if let Err(error) = work.abort().await {
                    tracing::debug!(%path, %error, "an abandoned write is left to recovery");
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
        if let Some(work) = &mut self.work {
            work.change = change;
        }
    }

    async fn commit(mut self: Box<Self>) -> Result<Committed> {
        // A caller that stops waiting before the last request takes the write back.
        let sent = self.work()?.send_rest().await;
        let Some(work) = self.work.take() else {
            return Err(FsError::new(ErrorKind::Internal, "the writer has ended"));
        };
        let path = work.write.path.clone();
        let write_path = Arc::clone(&work.write.write_path);
        let committed = write_path.tasks.run_to_completion(work.commit(sent)).await;
        committed.map_err(|error| error.at(&path).during("write"))
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        let Some(work) = self.work.take() else {
            return Ok(());
        };
        let path = work.write.path.clone();
        let write_path = Arc::clone(&work.write.write_path);
        let aborted = write_path.tasks.run_to_completion(work.abort()).await;
        aborted.map_err(|error| error.at(&path).during("abort"))
    }

    fn stats(&self) -> WriteStats {
        self.work
            .as_ref()
            .map(|work| work.stats)
            .unwrap_or_default()
    }
}

impl Work {
    async fn write(&mut self, bytes: Bytes, is_new: bool) -> Result<()> {
        if self.failed {
            let message = "an earlier write failed; abort this file and begin anew";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        // Also when it is dropped half-way: a part may be lost with it.
        self.failed = true;
        // A part that is full is no longer the last one, and these bytes change nothing of it.
        if self.held.bytes == self.part() && !bytes.is_empty() {
            self.send_part().await?;
        }
        self.stats.bytes += bytes.len() as u64;
        if is_new || !self.write.is_edit {
            self.changed_to = self.stats.bytes;
        }
        if let Some(tee) = &mut self.tee {
            tee.push(bytes.clone());
        }
        self.held.push(bytes);
        while self.held.bytes > self.part() {
            self.send_part().await?;
        }
        self.failed = false;
        Ok(())
    }

    /// Size of the next part; also the largest object that is one request.
    fn part(&self) -> u64 {
        let config = &self.write.write_path.config.write;
        let capabilities = self.write.mounted.ufs.capabilities();
        let sizes = Sizes {
            first: config.part.get().max(capabilities.min_part),
            largest: match self.sending {
                None => capabilities.max_part.min(capabilities.max_write),
                Some(_) => capabilities.max_part,
            },
            most: capabilities.max_parts.into(),
            length: self.write.length,
        };
        sizes.of_part(self.sending.as_ref().map_or(0, |sending| sending.sent))
    }

    async fn send_part(&mut self) -> Result<()> {
        if self.sending.is_none() {
            self.begin_upload().await?;
        }
        let part = self.part();
        let at = self.stats.bytes - self.held.bytes;
        let unchanged_at = (at >= self.changed_to).then_some(at);
        let payload = self.held.take(part);
        let config = &self.write.write_path.config.write;
        // The part that is being gathered counts as well.
        let room = config.buffer.get().saturating_sub(part);
        let parallel = config.parallel;
        if let Some(sending) = &mut self.sending {
            sending
                .send(&self.write, payload, unchanged_at, room, parallel)
                .await?;
            self.stats.ufs_requests += 1;
        }
        Ok(())
    }

    async fn begin_upload(&mut self) -> Result<()> {
        let write = &self.write;
        let begun = self.beginning.get_or_insert_with(|| write.begin_upload());
        let begun = begun.await.unwrap_or_else(|_| Begun::untold());
        self.beginning = None;
        self.unheld = begun.unheld;
        if let Some(sent) = begun.unheld {
            self.write.intent.set_in_doubt(sent);
        }
        self.stats.ufs_requests += 1;
        self.sending = Some(begun.sending?);
        Ok(())
    }

    /// Sends everything but the last request, the one that makes the object.
    async fn send_rest(&mut self) -> Result<()> {
        if self.failed {
            let message = "an earlier write failed; nothing was published";
            return Err(FsError::new(ErrorKind::InvalidArgument, message));
        }
        if self.sending.is_some() && self.held.bytes > 0 {
            self.send_part().await?;
        }
        match &mut self.sending {
            Some(sending) => sending.join_all().await,
            None => Ok(()),
        }
    }

    /// Ends the write, whose other bytes were `sent` or not.
    async fn commit(mut self, sent: Result<()>) -> Result<Committed> {
        if let Err(error) = sent {
            return Err(self.fail(error).await);
        }
        // Nodes take the last block while the store is waited for.
        if let Some(tee) = &mut self.tee {
            tee.end();
        }
        let write_path = Arc::clone(&self.write.write_path);
        let at_store = write_path.commits.enter();
        match self.finish_object().await {
            Ok(CommitOutcome::There(version)) => {
                at_store.gather().await;
                let status = self
                    .publish(version.clone())
                    .await
                    .map_err(maybe_committed)?;
                if let Some(tee) = &mut self.tee {
                    let wait = self.write.write_path.config.read.node_timeout;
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
            Ok(CommitOutcome::Not(error)) => Err(self.fail(error).await),
            // Dropping the intent's guard hands the write to recovery.
            Err(error) => Err(maybe_committed(error)),
        }
    }

    async fn publish(&self, version: ObjectVersion) -> Result<FileStatus> {
        let open = self.write.intent.in_doubt();
        let length = self.stats.bytes;
        let published = self
            .write
            .publish(length, version, open, &self.change)
            .await;
        if let (Ok(_), Some(open)) = (&published, open) {
            self.write.end_when_silent(open);
        }
        published
    }

    /// The last request: the object is there, or it is not.
    async fn finish_object(&mut self) -> Result<CommitOutcome> {
        self.stats.ufs_requests += 1;
        let write = &self.write;
        let Some(sending) = &self.sending else {
            let payload = self.held.take(u64::MAX);
            let put = |deadline| {
                let options = UfsWriteOptions {
                    link: write.target.is_some(),
                    keep_headers: write.is_edit,
                    ..UfsWriteOptions::new(write.mode(), write.write_id, deadline)
                };
                let key = &write.grant.key;
                write.mounted.ufs.write(key, payload.clone(), options)
            };
            return write.store_object(Some(payload.len()), put).await;
        };
        let complete = |deadline| {
            let options = CompleteOptions::new(write.mode(), deadline);
            sending.upload.complete(options)
        };
        write.store_object(None, complete).await
    }

    /// Cleans up a write that did not commit, and returns the error for the caller.
    async fn fail(&mut self, error: FsError) -> FsError {
        let mut cleanup = self.give_up().await;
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
        self.give_up().await
    }

    /// Leaves no upload and no intent. In this order: an upload that can still be
    /// completed keeps the intent.
    async fn give_up(&mut self) -> Result<()> {
        if self.write.intent.has_ended() {
            return Ok(());
        }
        if let Some(tee) = &mut self.tee {
            tee.abandon();
        }
        if self.beginning.is_some() {
            // Only what is there now matters; why it failed does not.
            let _ = self.begin_upload().await;
        }
        if let Some(sending) = &mut self.sending {
            sending.stop().await;
            let sessions = &self.write.write_path.sessions;
            let deadline = sessions.deadline(self.write.session, SMALL_REQUEST).await?;
            let aborted = sending.upload.abort(AbortOptions { deadline }).await;
            aborted.map_err(|error| self.write.ufs_failed(error))?;
        }
        if let Some(unheld) = self.unheld {
            // It may still come; after that it can be listed.
            self.write.wait_until_expired(unheld).await?;
            self.write.abort_uploads(&[]).await?;
        }
        self.write.clear().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w5_held_bytes_are_cut_exactly_and_small_ones_gathered() {
        let mut held = WriteBuffer::default();
        for byte in 0..100_000u32 {
            held.push(Bytes::from(vec![byte as u8]));
        }
        held.push(Bytes::from(vec![7; SMALL_PIECE]));
        assert!(held.pieces.len() <= 2, "{}", held.pieces.len());
        let first = held.take(70_000);
        assert_eq!(first.len(), 70_000);
        assert_eq!(first.to_bytes()[69_999], 69_999u32 as u8);
        let rest = held.take(u64::MAX);
        assert_eq!(rest.len(), 100_000 - 70_000 + SMALL_PIECE as u64);
        assert_eq!(rest.to_bytes()[0], 70_000u32 as u8);
        assert_eq!(held.bytes, 0);
    }
}
