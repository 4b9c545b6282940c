//! Adapts a file reader to `AsyncRead`, `AsyncBufRead` and `AsyncSeek`.
//!
//! Reads consume one stream that starts at the current position. A seek drops the stream, and the
//! next read opens a new one. A short forward seek within the buffered data keeps the stream.

use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncSeek, ReadBuf};

use crate::error::Result;
use crate::fs::FileReader;

/// A cursor over an open file that implements `AsyncRead`, `AsyncBufRead` and `AsyncSeek`.
///
/// # Examples
/// ```no_run
/// # async fn example(fs: arustio_client::Client) -> std::io::Result<()> {
/// let mut reader = fs.open("/data/model.bin").await?.into_async_read();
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
    buffered: Bytes,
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
            buffered: Bytes::new(),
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
                self.buffered.clear();
                *self.stream.get_mut() = None;
            }
        }
        self.position = position;
    }
}

impl AsyncBufRead for SequentialReader {
    fn poll_fill_buf(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        while this.buffered.is_empty() {
            let stream = this.stream.get_mut();
            let open = || this.reader.stream(this.position..u64::MAX);
            let next = ready!(stream.get_or_insert_with(open).poll_next_unpin(cx));
            if !matches!(next, Some(Ok(_))) {
                // A finished stream must not be polled again. The next read opens a new one.
                *stream = None;
            }
            match next.transpose()? {
                Some(bytes) => this.buffered = bytes,
                None if this.position >= this.reader.status().size => break,
                None => {
                    let message = "the stream ended before the end of the file; retry the read";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, message)));
                }
            }
        }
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
        let available = ready!(self.as_mut().poll_fill_buf(cx))?;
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
