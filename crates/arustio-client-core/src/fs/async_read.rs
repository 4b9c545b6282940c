//! Adapts a file reader to `AsyncRead`, `AsyncBufRead` and `AsyncSeek`.
//!
//! A new cursor streams the whole file. After a seek beyond the buffered data, it uses positional
//! reads, whose read-ahead starts small and survives seeks between several places in the file.

use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncSeek, ReadBuf};

use super::FileReader;
use crate::error::Result;

/// The cost of a read of up to this size is mostly its round trip.
pub const SMALL_READ_BYTES: u64 = 64 << 10;
/// The size limit of one positional read, which bounds the memory of a cursor.
const MAX_READ_BYTES: usize = 16 << 20;

/// A cursor over an open file that implements `AsyncRead`, `AsyncBufRead` and `AsyncSeek`.
///
/// # Examples
/// ```no_run
/// # async fn example(file: Box<dyn arustio_client_core::fs::FileReader>) -> std::io::Result<()> {
/// let mut reader = file.into_async_read();
/// let mut local = tokio::fs::File::create("model.bin").await?;
/// tokio::io::copy(&mut reader, &mut local).await?;
/// # Ok(()) }
/// ```
#[derive(derive_more::Debug)]
#[debug("SequentialReader {{ reader: {reader:?}, position: {position:?}, .. }}")]
pub struct SequentialReader {
    reader: Arc<dyn FileReader>,
    position: u64,
    /// The mutex only makes the cursor `Sync`, and is never locked.
    stream: Mutex<Option<BoxStream<'static, Result<Bytes>>>>,
    /// The offset at which `stream` ends.
    stream_end: u64,
    buffered: Bytes,
    is_positional: bool,
}

impl dyn FileReader {
    /// Converts this file to a cursor that implements `AsyncRead`, `AsyncBufRead` and `AsyncSeek`.
    pub fn into_async_read(self: Box<Self>) -> SequentialReader {
        SequentialReader::new(self.into())
    }
}

impl SequentialReader {
    /// Creates a cursor at the start of the file.
    pub fn new(reader: Arc<dyn FileReader>) -> Self {
        Self {
            reader,
            position: 0,
            stream: Mutex::default(),
            stream_end: 0,
            buffered: Bytes::new(),
            is_positional: false,
        }
    }

    /// Returns the file, for its status and for reads that do not move the cursor.
    pub fn get_ref(&self) -> &dyn FileReader {
        &*self.reader
    }

    fn seek_to(&mut self, position: u64) {
        let distance = position.checked_sub(self.position);
        match distance.and_then(|distance| usize::try_from(distance).ok()) {
            Some(distance) if distance <= self.buffered.len() => self.buffered.advance(distance),
            _ => {
                self.buffered = Bytes::new();
                self.is_positional = true;
                *self.stream.get_mut() = None;
            }
        }
        self.position = position;
    }

    /// Starts to read at the current position, for a caller that needs `wanted` bytes.
    fn start_read(&mut self, wanted: usize) -> BoxStream<'static, Result<Bytes>> {
        let start = self.position;
        if !self.is_positional {
            self.stream_end = u64::MAX;
            return self.reader.stream(start..u64::MAX);
        }
        let end = start.saturating_add(wanted.clamp(1, MAX_READ_BYTES) as u64);
        self.stream_end = end
            .checked_next_multiple_of(SMALL_READ_BYTES)
            .unwrap_or(u64::MAX);
        let length = (self.stream_end - start) as usize;
        let reader = Arc::clone(&self.reader);
        stream::once(async move { reader.read_buffers_at(start, length).await })
            .map_ok(|buffers| stream::iter(buffers).map(Ok))
            .try_flatten()
            .boxed()
    }

    /// Fills `buffered`, unless the cursor is at the end of the file.
    fn poll_buffer(&mut self, cx: &mut Context<'_>, wanted: usize) -> Poll<io::Result<()>> {
        while self.buffered.is_empty() {
            let current = self.stream.get_mut().take();
            let current =
                current.filter(|_| self.position < self.stream_end || self.stream_end == u64::MAX);
            let current = current.unwrap_or_else(|| self.start_read(wanted));
            let stream = self.stream.get_mut();
            let next = ready!(stream.insert(current).poll_next_unpin(cx));
            if !matches!(next, Some(Ok(_))) {
                // A finished stream must not be polled again. The next read opens a new one.
                *stream = None;
            }
            match next.transpose()? {
                Some(bytes) => self.buffered = bytes,
                None if self.position >= self.reader.status().size => break,
                None => {
                    let message = "the stream ended before the end of the file; retry the read";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, message)));
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncBufRead for SequentialReader {
    fn poll_fill_buf(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        ready!(this.poll_buffer(cx, 1))?;
        Poll::Ready(Ok(&this.buffered))
    }

    fn consume(mut self: Pin<&mut Self>, amount: usize) {
        let amount = amount.min(self.buffered.len());
        self.buffered.advance(amount);
        self.position += amount as u64;
    }
}

impl AsyncRead for SequentialReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_buffer(cx, buffer.remaining()))?;
        let available = &self.buffered;
        let take = available.len().min(buffer.remaining());
        buffer.put_slice(&available[..take]);
        self.consume(take);
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for SequentialReader {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.reader.status().size.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        let negative_seek = || {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "cannot seek before the start of the file",
            )
        };
        let position = position.ok_or_else(negative_seek)?;
        self.seek_to(position);
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}
