//! A stream wrapper that coalesces a request's HTTP/2 headers and body into one packet.
//!
//! The HTTP/2 library accepts a body only after it has taken the headers, and by then it is already
//! writing them. A 40-byte request would therefore be sent as two packets and wake the server
//! twice. This wrapper makes a short write yield to other tasks once, after which the library
//! retries with everything that it has buffered. No timer is involved.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;

/// Socket writes shorter than this many bytes yield to other tasks once before they are sent, so
/// that more data can join the packet. Longer writes are worth a packet of their own.
const SHORT_WRITE_BYTES: usize = 512;

pub(super) struct Corked<S> {
    stream: S,
    cork: Cork,
}

enum Cork {
    Corked,
    Yielding(BoxFuture<'static, ()>),
    /// The short write has already yielded to other tasks. Writes go straight to the socket until
    /// one completes.
    Uncorked,
}

impl<S> Corked<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            cork: Cork::Corked,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if matches!(self.cork, Cork::Corked) && length < SHORT_WRITE_BYTES {
            self.cork = Cork::Yielding(yield_now().boxed());
        }
        if let Cork::Yielding(yield_future) = &mut self.cork {
            ready!(yield_future.poll_unpin(cx));
            self.cork = Cork::Uncorked;
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
        self.cork = Cork::Corked;
        Poll::Ready(written)
    }

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn short_write_yields_once_and_long_write_does_not_yield() {
        let mut corked = Corked::new(Vec::new());
        for _ in 0..2 {
            assert!(corked.write(b"head").now_or_never().is_none());
            assert!(corked.write(b"head,body;").now_or_never().is_some());
        }
        assert_eq!(corked.stream, b"head,body;head,body;");
        assert!(
            corked
                .write(&[0; SHORT_WRITE_BYTES])
                .now_or_never()
                .is_some()
        );
    }
}
