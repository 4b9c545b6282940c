//! An `AsyncWrite` adapter for a file writer.
//!
//! Bytes are buffered, and each full buffer is passed to the inner writer while the next one is
//! filled. Shutting down commits the file. A copy that fails halfway returns before that, so it never
//! becomes a file.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use arustio_types::ErrorKind;
use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::AsyncWrite;

use super::{Committed, FileWriter};
use crate::error::{FsError, Result};

/// The number of bytes that are buffered before they are passed to the inner writer.
const BUFFER_SIZE: usize = 256 << 10;

/// A buffered `AsyncWrite` adapter that appends to a [`FileWriter`].
///
/// The file appears when `shutdown` or [`commit`](Self::commit) succeeds. `flush` does not store it,
/// and **dropping the writer without a shutdown discards the data**.
///
/// # Examples
/// ```no_run
/// use tokio::io::AsyncWriteExt;
///
/// # async fn example(file: Box<dyn arustio_client_core::fs::FileWriter>) -> std::io::Result<()> {
/// let mut writer = file.into_async_write();
/// let mut local = tokio::fs::File::open("model.bin").await?;
/// tokio::io::copy(&mut local, &mut writer).await?;
/// writer.shutdown().await?;
/// # Ok(()) }
/// ```
#[derive(derive_more::Debug)]
#[debug("SequentialWriter {{ buffered: {:?}, .. }}", self.buffer.len())]
pub struct SequentialWriter {
    state: WriterState,
    buffer: BytesMut,
}

enum WriterState {
    Idle(Box<dyn FileWriter>),
    Writing(BoxFuture<'static, (Box<dyn FileWriter>, Result<()>)>),
    Committing(BoxFuture<'static, Result<Committed>>),
    /// The result of the commit.
    Finished(Box<Result<Committed>>),
    /// A write has failed.
    Failed,
}

impl dyn FileWriter {
    /// Converts this file to an `AsyncWrite`, whose `shutdown` commits it.
    pub fn into_async_write(self: Box<Self>) -> SequentialWriter {
        SequentialWriter::new(self)
    }
}

impl SequentialWriter {
    /// Wraps `writer`, with an empty buffer.
    pub fn new(writer: Box<dyn FileWriter>) -> Self {
        Self {
            state: WriterState::Idle(writer),
            buffer: BytesMut::new(),
        }
    }

    /// Writes the buffered bytes and publishes the file atomically, like `shutdown`, and returns the
    /// file's status. After a shutdown, it only returns that result.
    ///
    /// # Errors
    /// The same as [`FileWriter::commit`]. After any error other than `Unknown`, nothing was
    /// published.
    pub async fn commit(mut self) -> Result<Committed> {
        poll_fn(|cx| self.poll_commit(cx)).await
    }

    /// Aborts the write. Nothing is published, and nothing is left in the store.
    ///
    /// # Errors
    /// The same as [`FileWriter::abort`], and `InvalidArgument` if a shutdown has started the commit.
    pub async fn abort(mut self) -> Result<()> {
        poll_fn(|cx| self.poll_idle(cx)).await?;
        self.take_writer()?.abort().await
    }

    /// Takes the inner writer, which must be idle.
    fn take_writer(&mut self) -> Result<Box<dyn FileWriter>> {
        match std::mem::replace(&mut self.state, WriterState::Failed) {
            WriterState::Idle(writer) => Ok(writer),
            _ => Err(earlier_failure()),
        }
    }

    /// Fails unless the file accepts more data.
    fn check_writable(&self) -> Result<()> {
        match self.state {
            WriterState::Idle(_) | WriterState::Writing(_) => Ok(()),
            WriterState::Committing(_) | WriterState::Finished(_) => {
                let message = "the writer was shut down, which commits the file; create a new one";
                Err(FsError::new(ErrorKind::InvalidArgument, message))
            }
            WriterState::Failed => Err(earlier_failure()),
        }
    }

    /// Polls until the inner writer has finished its current write.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        if let WriterState::Writing(work) = &mut self.state {
            let (writer, written) = ready!(work.poll_unpin(cx));
            self.state = WriterState::Failed;
            written?;
            self.state = WriterState::Idle(writer);
        }
        Poll::Ready(self.check_writable())
    }

    /// Starts writing the buffered bytes. The inner writer must be idle.
    fn start_write(&mut self) -> Result<()> {
        let chunk = self.buffer.split().freeze();
        self.state = WriterState::Writing(write(self.take_writer()?, chunk).boxed());
        Ok(())
    }

    /// Polls until the inner writer has accepted all buffered bytes.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.poll_idle(cx))?;
        if !self.buffer.is_empty() {
            self.start_write()?;
        }
        self.poll_idle(cx)
    }

    fn poll_commit(&mut self, cx: &mut Context<'_>) -> Poll<Result<Committed>> {
        loop {
            self.state = match &mut self.state {
                WriterState::Finished(result) => return Poll::Ready((**result).clone()),
                WriterState::Committing(commit) => {
                    WriterState::Finished(Box::new(ready!(commit.poll_unpin(cx))))
                }
                WriterState::Idle(_) | WriterState::Writing(_) | WriterState::Failed => {
                    ready!(self.poll_drain(cx))?;
                    WriterState::Committing(self.take_writer()?.commit())
                }
            };
        }
    }
}

async fn write(mut writer: Box<dyn FileWriter>, chunk: Bytes) -> (Box<dyn FileWriter>, Result<()>) {
    let written = writer.write(chunk).await;
    (writer, written)
}

fn earlier_failure() -> FsError {
    FsError::new(
        ErrorKind::InvalidArgument,
        "an earlier write failed; write the file again from the start",
    )
}

impl AsyncWrite for SequentialWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_writable()?;
        if self.buffer.len() >= BUFFER_SIZE {
            ready!(self.poll_idle(cx))?;
            self.start_write()?;
        }
        let take = bytes.len().min(BUFFER_SIZE - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..take]);
        Poll::Ready(Ok(take))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.state {
            WriterState::Committing(_) | WriterState::Finished(_) => self.poll_shutdown(cx),
            _ => self.poll_drain(cx).map_err(Into::into),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_commit(cx).map_ok(drop).map_err(Into::into)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arustio_types::ContentId;
    use arustio_types::meta::command::AttributeChange;
    use async_trait::async_trait;
    use parking_lot::Mutex;
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::fs::WriteStats;

    /// A writer that records its input, and fails a write that would exceed `capacity` bytes.
    #[derive(Debug, Clone)]
    struct RecordingWriter {
        bytes: Arc<Mutex<Vec<u8>>>,
        capacity: usize,
    }

    #[async_trait]
    impl FileWriter for RecordingWriter {
        async fn write(&mut self, bytes: Bytes) -> Result<()> {
            tokio::task::yield_now().await;
            let mut recorded = self.bytes.lock();
            if recorded.len() + bytes.len() > self.capacity {
                return Err(FsError::new(ErrorKind::NoSpace, "capacity exceeded"));
            }
            recorded.extend_from_slice(&bytes);
            Ok(())
        }

        fn content_id(&self) -> ContentId {
            ContentId::new(1)
        }

        fn set_attributes(&mut self, _change: AttributeChange) {}

        async fn commit(self: Box<Self>) -> Result<Committed> {
            Err(FsError::new(ErrorKind::Unsupported, "committed"))
        }

        async fn abort(self: Box<Self>) -> Result<()> {
            Ok(())
        }

        fn stats(&self) -> WriteStats {
            WriteStats::default()
        }
    }

    fn recording_writer(capacity: usize) -> RecordingWriter {
        RecordingWriter {
            bytes: Arc::default(),
            capacity,
        }
    }

    #[tokio::test]
    async fn bytes_are_written_once_in_order_and_commit_writes_the_rest() {
        let inner = recording_writer(usize::MAX);
        let mut writer = SequentialWriter::new(Box::new(inner.clone()));
        let content: Vec<u8> = (0..3 * BUFFER_SIZE + 777)
            .map(|n| (n % 251) as u8)
            .collect();
        for chunk in content.chunks(60_001) {
            writer.write_all(chunk).await.unwrap();
        }
        let committed = writer.commit().await.unwrap_err();
        assert_eq!(committed.kind(), ErrorKind::Unsupported);
        assert_eq!(*inner.bytes.lock(), content);
    }

    #[tokio::test]
    async fn flush_writes_all_buffered_bytes() {
        let inner = recording_writer(usize::MAX);
        let mut writer = SequentialWriter::new(Box::new(inner.clone()));
        writer.write_all(b"hello").await.unwrap();
        assert!(inner.bytes.lock().is_empty());
        writer.flush().await.unwrap();
        assert_eq!(*inner.bytes.lock(), b"hello");
    }

    #[tokio::test]
    async fn a_failed_write_is_reported_and_prevents_the_commit() {
        let mut writer = SequentialWriter::new(Box::new(recording_writer(3)));
        writer.write_all(b"four").await.unwrap();
        let failed = writer.flush().await.unwrap_err();
        assert_eq!(failed.kind(), io::ErrorKind::StorageFull);
        let second_error = writer.flush().await.unwrap_err();
        assert_eq!(second_error.kind(), io::ErrorKind::InvalidInput);
        let committed = writer.commit().await.unwrap_err();
        assert_eq!(committed.kind(), ErrorKind::InvalidArgument);
    }
}
