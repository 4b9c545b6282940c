//! Limits how much a gRPC connection can send before one of its requests has been authenticated.
//!
//! The HTTP/2 layer retains received bytes in ways that no request limit sees: in partial frames, in
//! flow control windows, and in the header compression table, whose entries refer to whole frames.
//! Limiting the bytes that are read bounds all of them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Timeout, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The number of bytes after which an anonymous connection is no longer read. The last read can
/// exceed it by one HTTP/2 frame.
const MAX_ANONYMOUS_BYTES: usize = 256 << 10;
/// How long a connection at its limit waits for a request that it has already sent to be
/// authenticated. A large first request needs this wait.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A stream that pauses reading after [`MAX_ANONYMOUS_BYTES`] until its peer is authenticated, and
/// fails if that takes longer than [`AUTHENTICATION_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct AnonymousLimit<S> {
    pub(crate) stream: S,
    /// Cancel this token to lift the limit.
    pub(crate) authenticated: CancellationToken,
    /// The bytes that can still be read, or `None` once the limit has been lifted.
    bytes_left: Option<usize>,
    wait: Option<Pin<Box<Timeout<WaitForCancellationFutureOwned>>>>,
}

impl<S> AnonymousLimit<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            authenticated: CancellationToken::new(),
            bytes_left: Some(MAX_ANONYMOUS_BYTES),
            wait: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnonymousLimit<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.bytes_left == Some(0) {
            let wait = this.wait.get_or_insert_with(|| {
                let authenticated = this.authenticated.clone().cancelled_owned();
                Box::pin(timeout(AUTHENTICATION_TIMEOUT, authenticated))
            });
            ready!(wait.as_mut().poll(cx))?;
            (this.bytes_left, this.wait) = (None, None);
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        let read = buf.filled().len() - before;
        this.bytes_left = this.bytes_left.map(|left| left.saturating_sub(read));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnonymousLimit<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, copy, repeat, sink};
    use tokio::time::sleep;

    use super::*;

    const SENT_BYTES: u64 = 4 * MAX_ANONYMOUS_BYTES as u64;

    #[tokio::test(start_paused = true)]
    async fn an_anonymous_connection_is_closed_at_its_limit() {
        let mut connection = AnonymousLimit::new(repeat(0).take(SENT_BYTES));
        let error = copy(&mut connection, &mut sink()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let read = SENT_BYTES - connection.stream.limit();
        assert_eq!(read, MAX_ANONYMOUS_BYTES as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn authentication_resumes_a_paused_connection() {
        let mut connection = AnonymousLimit::new(repeat(0).take(SENT_BYTES));
        let (authenticated, mut output) = (connection.authenticated.clone(), sink());
        let (read, ()) = tokio::join!(copy(&mut connection, &mut output), async {
            sleep(AUTHENTICATION_TIMEOUT / 2).await;
            authenticated.cancel();
        });
        assert_eq!(read.unwrap(), SENT_BYTES);
    }
}
