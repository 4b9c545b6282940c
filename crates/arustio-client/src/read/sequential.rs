//! Adapts a file reader to `AsyncRead` and `AsyncSeek`.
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
use tokio::io::{AsyncRead, AsyncSeek, ReadBuf};

use crate::error::Result;
use crate::fs::FileReader;

/// A cursor over an open file that implements `AsyncRead` and `AsyncSeek`.
///
/// # Examples
/// ```no_run
/// use arustio_client::SequentialReader;
///
/// # async fn example(fs: arustio_client::Client) -> std::io::Result<()> {
/// let mut reader = SequentialReader::new(fs.open("/data/model.bin").await?.into());
/// let mut local = tokio::fs::File::create("model.bin").await?;
/// tokio::io::copy(&mut reader, &mut local).await?;
/// # Ok(()) }
/// ```
#[derive(derive_more::Debug)]
#[debug("SequentialReader {{ reader: {reader:?}, position: {position:?}, .. }}")]
pub struct SequentialReader {
    reader: Arc<dyn FileReader>,
    position: u64,
    stream: Option<BoxStream<'static, Result<Bytes>>>,
    buffered: Bytes,
}

impl SequentialReader {
    /// Creates a cursor at the start of the file.
    pub fn new(reader: Arc<dyn FileReader>) -> Self {
        Self {
            reader,
            position: 0,
            stream: None,
            buffered: Bytes::new(),
        }
    }

    fn seek_to(&mut self, position: u64) {
        let distance = position.checked_sub(self.position);
        match distance.and_then(|distance| usize::try_from(distance).ok()) {
            Some(distance) if distance <= self.buffered.len() => self.buffered.advance(distance),
            _ => {
                self.buffered.clear();
                self.stream = None;
            }
        }
        self.position = position;
    }
}

impl AsyncRead for SequentialReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.buffered.is_empty() {
            if this.position >= this.reader.status().size {
                return Poll::Ready(Ok(()));
            }
            let stream = this
                .stream
                .get_or_insert_with(|| this.reader.stream(this.position..u64::MAX));
            let next = ready!(stream.poll_next_unpin(cx));
            if !matches!(next, Some(Ok(_))) {
                // A finished stream must not be polled again. The next read opens a new one.
                this.stream = None;
            }
            match next {
                Some(Ok(bytes)) => this.buffered = bytes,
                Some(Err(error)) => return Poll::Ready(Err(error.into())),
                None => {
                    let message = "the stream ended before the end of the file; retry the read";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, message)));
                }
            }
        }
        let take = this.buffered.len().min(buffer.remaining());
        buffer.put_slice(&this.buffered.split_to(take));
        this.position += take as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for SequentialReader {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let size = self.reader.status().size;
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => size.checked_add_signed(offset),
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
