//! An `AsyncWrite` adapter for a file writer.
//!
//! Bytes are buffered, and each full buffer is passed to the inner writer while the next one is
//! filled. Shutting down flushes the buffer but does not publish the file. Only
//! [`commit`](SequentialWriter::commit) does that, so that a copy that failed halfway never becomes
//! a file.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::AsyncWrite;

use crate::error::{FsError, Result};
use crate::fs::{Committed, FileWriter};

/// The number of bytes that are buffered before they are passed to the inner writer.
const BUFFER_SIZE: usize = 256 << 10;

/// A buffered `AsyncWrite` adapter that appends to a [`FileWriter`]. The file becomes visible only
/// after [`commit`](Self::commit).
///
/// # Examples
/// ```no_run
/// use arustio_client::SequentialWriter;
///
/// # async fn example(fs: arustio_client::Client) -> std::io::Result<()> {
/// let mut writer = SequentialWriter::new(fs.create("/data/model.bin").await?);
/// let mut local = tokio::fs::File::open("model.bin").await?;
/// tokio::io::copy(&mut local, &mut writer).await?;
/// writer.commit().await?;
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
    /// The inner writer has been taken, or a write has failed.
    Unavailable,
}

impl SequentialWriter {
    /// Wraps `writer`, with an empty buffer.
    pub fn new(writer: Box<dyn FileWriter>) -> Self {
        Self {
            state: WriterState::Idle(writer),
            buffer: BytesMut::new(),
        }
    }

    /// Writes the buffered bytes and publishes the file atomically.
    ///
    /// # Errors
    /// The same as [`FileWriter::commit`]. After any error other than `Unknown`, nothing was
    /// published.
    pub async fn commit(mut self) -> Result<Committed> {
        let buffer = self.buffer.split().freeze();
        let mut writer = self.take_writer().await?;
        if !buffer.is_empty() {
            writer.write(buffer).await?;
        }
        writer.commit().await
    }

    /// Aborts the write. Nothing is published, and nothing is left in the store.
    ///
    /// # Errors
    /// The same as [`FileWriter::abort`].
    pub async fn abort(mut self) -> Result<()> {
        self.take_writer().await?.abort().await
    }

    async fn take_writer(&mut self) -> Result<Box<dyn FileWriter>> {
        match std::mem::replace(&mut self.state, WriterState::Unavailable) {
            WriterState::Idle(writer) => Ok(writer),
            WriterState::Writing(work) => {
                let (writer, written) = work.await;
                written.map(|()| writer)
            }
            WriterState::Unavailable => Err(earlier_failure()),
        }
    }

    /// Polls until the inner writer has finished its current write.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        if let WriterState::Writing(work) = &mut self.state {
            let (writer, written) = ready!(work.poll_unpin(cx));
            self.state = match written {
                Ok(()) => WriterState::Idle(writer),
                Err(error) => {
                    self.state = WriterState::Unavailable;
                    return Poll::Ready(Err(error));
                }
            };
        }
        match self.state {
            WriterState::Unavailable => Poll::Ready(Err(earlier_failure())),
            WriterState::Idle(_) | WriterState::Writing(_) => Poll::Ready(Ok(())),
        }
    }

    /// Starts writing the buffered bytes. The inner writer must be idle.
    fn start_write(&mut self) {
        let chunk = self.buffer.split().freeze();
        if let WriterState::Idle(writer) =
            std::mem::replace(&mut self.state, WriterState::Unavailable)
        {
            self.state = WriterState::Writing(write(writer, chunk).boxed());
        }
    }
}

async fn write(mut writer: Box<dyn FileWriter>, chunk: Bytes) -> (Box<dyn FileWriter>, Result<()>) {
    let written = writer.write(chunk).await;
    (writer, written)
}

fn earlier_failure() -> FsError {
    FsError::new(
        arustio_types::ErrorKind::InvalidArgument,
        "an earlier write failed; write the file again from the start",
    )
}

impl AsyncWrite for SequentialWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.buffer.len() >= BUFFER_SIZE {
            ready!(self.poll_idle(cx))?;
            self.start_write();
        }
        let take = bytes.len().min(BUFFER_SIZE - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..take]);
        Poll::Ready(Ok(take))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_idle(cx))?;
        if !self.buffer.is_empty() {
            self.start_write();
            ready!(self.poll_idle(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arustio_types::meta::command::AttributeChange;
    use arustio_types::{ContentId, ErrorKind};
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
