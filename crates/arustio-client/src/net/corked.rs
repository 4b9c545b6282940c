//! A connection on which the head of a request waits for its body.
//!
//! The HTTP/2 library lets a body follow only when it has taken the head, and by then it is writing. So a
//! question of forty bytes would be two packets, and wake the server twice. Here a short write lets the
//! other tasks run first; the library then comes back with all that there is. No time is waited for.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;

/// Longer writes are worth their packet.
const SHORT: usize = 512;

pub(super) struct Corked<S> {
    stream: S,
    cork: Cork,
}

enum Cork {
    In,
    Yielding(BoxFuture<'static, ()>),
    /// Until something has been written.
    Out,
}

impl<S> Corked<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            cork: Cork::In,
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
        if matches!(self.cork, Cork::In) && length < SHORT {
            self.cork = Cork::Yielding(yield_now().boxed());
        }
        if let Cork::Yielding(others) = &mut self.cork {
            ready!(others.poll_unpin(cx));
            self.cork = Cork::Out;
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
        self.cork = Cork::In;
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
    async fn a_short_write_is_put_off_once_and_a_long_one_never() {
        let mut corked = Corked::new(Vec::new());
        for _ in 0..2 {
            assert!(corked.write(b"head").now_or_never().is_none());
            assert!(corked.write(b"head,body;").now_or_never().is_some());
        }
        assert_eq!(corked.stream, b"head,body;head,body;");
        assert!(corked.write(&[0; SHORT]).now_or_never().is_some());
    }
}
