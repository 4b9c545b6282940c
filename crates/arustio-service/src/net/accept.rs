//! Detects whether a new connection uses TLS, and performs the handshake.
//!
//! One port serves both TLS and plaintext. A TLS connection starts with the byte 22, and neither
//! HTTP/2 nor the frame protocol does. The protocol on top decides what a plaintext peer may do,
//! because only it can return an error that the peer understands.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// The time that a new connection has to send its first byte and to complete the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The content type of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE_RECORD: u8 = 22;
/// A TLS record with the fatal alert `access_denied` (RFC 8446, section 6).
const ACCESS_DENIED_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];
/// The maximum number of bytes to read from a rejected TLS client: the size of the largest record.
const MAX_DISCARDED_BYTES: u64 = 1 << 14;

/// A connection that is ready for the protocol on top.
#[derive(Debug)]
pub enum Accepted {
    /// A connection without TLS.
    Plain(TcpStream),
    /// A connection whose TLS handshake is complete.
    Tls(Box<TlsStream<TcpStream>>),
}

/// Waits for the first byte of `stream`, and performs the handshake if the peer uses TLS. Without a
/// `config`, such a peer is notified that TLS is not offered.
///
/// This takes up to 10 s. Call it in the connection's own task, after the connection has been
/// counted against the port's limit, which then also bounds the number of handshakes.
pub async fn accept(
    mut stream: TcpStream,
    config: Option<Arc<ServerConfig>>,
) -> io::Result<Accepted> {
    let handshake = async move {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first != [TLS_HANDSHAKE_RECORD] {
            return Ok(Accepted::Plain(stream));
        }
        let Some(config) = config else {
            stream.write_all(&ACCESS_DENIED_ALERT).await?;
            // Closing a socket with unread data resets the connection, which can discard the alert.
            let mut unread = stream.take(MAX_DISCARDED_BYTES);
            tokio::io::copy(&mut unread, &mut tokio::io::sink()).await?;
            return Err(io::Error::other("this port does not offer TLS"));
        };
        let stream = Box::pin(TlsAcceptor::from(config).accept(stream)).await?;
        Ok(Accepted::Tls(Box::new(stream)))
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await?
}

impl AsyncRead for Accepted {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
