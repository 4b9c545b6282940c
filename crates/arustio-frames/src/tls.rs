//! The two halves of a TLS connection whose handshake is complete.
//!
//! The halves share the rustls session, and hold its lock only while they encrypt or decrypt one
//! batch of records. Each system call transfers several records of the maximum size.
//!
//! Only the writer sends. A message that the reader causes, such as a key update, precedes the next
//! data that is written.

use std::io::{self, IoSlice, Read as _, Write as _};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use rustls::Connection;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::{TcpStream, tcp};

/// The number of bytes that are encrypted or received per system call. Eight records spread the cost
/// of the call, and still fit in the CPU cache.
const BATCH_BYTES: usize = 128 << 10;

/// Splits a TLS connection whose handshake is complete.
pub fn split_tls(socket: TcpStream, session: impl Into<Connection>) -> (TlsReader, TlsWriter) {
    let mut session = session.into();
    session.set_buffer_limit(Some(BATCH_BYTES));
    let session = Arc::new(Mutex::new(session));
    let (read, write) = socket.into_split();
    let reader = TlsReader {
        half: read,
        session: Arc::clone(&session),
        ciphertext: vec![0; BATCH_BYTES].into(),
        unread: 0..0,
    };
    let writer = TlsWriter {
        half: write,
        session,
    };
    (reader, writer)
}

/// The read half of a TLS connection.
///
/// A connection that closes without a TLS `close_notify` also reads as the end of the stream. Frames
/// have explicit lengths, so the receiver detects a truncated one.
#[derive(derive_more::Debug)]
#[debug("TlsReader({half:?})")]
pub struct TlsReader {
    half: tcp::OwnedReadHalf,
    session: Arc<Mutex<Connection>>,
    /// Received bytes. rustls itself would read at most one record per system call.
    ciphertext: Box<[u8]>,
    /// The part of `ciphertext` that rustls has not consumed yet.
    unread: Range<usize>,
}

impl TlsReader {
    /// Decrypts received bytes into `buffer`, and returns the number written, which is 0 at the end
    /// of the stream. Returns `None` if more bytes must be received first.
    fn decrypt(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let mut session = self.session.lock();
        let mut filled = 0;
        while filled < buffer.len() {
            match session.reader().read(&mut buffer[filled..]) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.unread.is_empty() => return Ok((filled > 0).then_some(filled)),
                Err(_) => {
                    let mut unread = &self.ciphertext[self.unread.clone()];
                    self.unread.start += session.read_tls(&mut unread)?;
                    let processed = session.process_new_packets();
                    processed.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                }
            }
        }
        Ok(Some(filled))
    }
}

impl AsyncRead for TlsReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if let Some(read) = this.decrypt(buffer.initialize_unfilled())? {
                buffer.advance(read);
                return Poll::Ready(Ok(()));
            }
            let mut received = ReadBuf::new(&mut this.ciphertext);
            ready!(Pin::new(&mut this.half).poll_read(cx, &mut received))?;
            this.unread = 0..received.filled().len();
            if this.unread.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

/// The write half of a TLS connection.
#[derive(Debug)]
pub struct TlsWriter {
    pub(crate) half: tcp::OwnedWriteHalf,
    session: Arc<Mutex<Connection>>,
}

impl TlsWriter {
    /// Sends the records of earlier writes, then encrypts a batch from `slices` and returns its
    /// length. The batch is sent by the next write or by [`try_flush`](Self::try_flush).
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_flush()?;
        self.session.lock().writer().write_vectored(slices)
    }

    /// Sends all encrypted records. Fails with `WouldBlock` if the socket does not accept them all.
    pub(crate) fn try_flush(&self) -> io::Result<()> {
        let mut session = self.session.lock();
        while session.wants_write() {
            if session.write_tls(&mut NonBlocking(&self.half))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Notifies the peer that no more data follows, if the socket accepts that immediately.
    pub(crate) fn notify_close(&self) {
        self.session.lock().send_close_notify();
        // The peer also accepts a connection that closes without the notification.
        let _ = self.try_flush();
    }
}

/// Adapts a socket to `io::Write`. Writes fail with `WouldBlock` instead of waiting.
struct NonBlocking<'a>(&'a tcp::OwnedWriteHalf);

impl io::Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use arustio_proto::frame::{FrameOperation, Header};
    use bytes::Bytes;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ClientConfig, RootCertStore, ServerConfig};
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::{BufferPool, FrameReceiver, FrameSender, WriteHalf};

    /// Connects a sender to a receiver through a socket whose buffer is smaller than a batch.
    async fn pair() -> (FrameSender, FrameReceiver<TlsReader>, TlsWriter) {
        let issued = rcgen::generate_simple_self_signed(["node".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
        let mut roots = RootCertStore::empty();
        roots.add(issued.cert.der().clone()).unwrap();
        #[allow(
            deprecated,
            reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let client = client.with_safe_default_protocol_versions().unwrap();
        let client = client.with_root_certificates(roots);
        let connector = TlsConnector::from(Arc::new(client.with_no_client_auth()));
        let server = ServerConfig::builder_with_provider(provider);
        let server = server.with_safe_default_protocol_versions().unwrap();
        let server = server.with_no_client_auth();
        let server = server.with_single_cert(vec![issued.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(server.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (client, server) = tokio::join!(
            connector.connect("node".try_into().unwrap(), socket.unwrap()),
            acceptor.accept(listener.accept().await.unwrap().0),
        );
        let (socket, session) = server.unwrap().into_inner();
        socket.set_nodelay(true).unwrap();
        rustix::net::sockopt::set_socket_send_buffer_size(&socket, 4096).unwrap();
        let sender = FrameSender::new(WriteHalf::Tls(split_tls(socket, session).1));
        let (socket, session) = client.unwrap().into_inner();
        let (reader, writer) = split_tls(socket, session);
        let receiver = FrameReceiver::new(reader, BufferPool::default());
        (sender, receiver, writer)
    }

    /// Nothing follows a frame until it has arrived, so records that stayed in the session would
    /// make this test time out.
    #[tokio::test]
    async fn the_last_records_of_a_frame_are_sent_when_the_socket_was_full() {
        let (sender, mut receiver, _writer) = pair().await;
        let exchange = async {
            for length in [0, 1, 16_288, BATCH_BYTES - 96, BATCH_BYTES, 500_000] {
                let payload: Bytes = (0..length).map(|at| (at / 251) as u8).collect();
                let header = Header::request(FrameOperation::Write, 1).with_payload(&payload);
                sender.send(&header, [payload.clone()], Vec::new()).unwrap();
                assert_eq!(receiver.header().await.unwrap(), Some(header.encode()));
                let received = receiver.payload(&header).await.unwrap();
                assert!(received.bytes == payload, "{length}");
            }
            sender.wait_for_capacity(1).await;
            sender.finish();
            assert_eq!(receiver.header().await.unwrap(), None);
            sender.close();
        };
        let hang = Duration::from_secs(120);
        let both = async { tokio::join!(sender.run(hang), exchange) };
        tokio::time::timeout(hang, both).await.unwrap();
    }
}
