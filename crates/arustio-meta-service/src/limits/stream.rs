//! Enforces the limits of a gRPC connection on its byte stream, because tonic owns the connection.
//!
//! The HTTP/2 layer retains received bytes in ways that no request limit sees: in partial frames, in
//! flow control windows, and in the header compression table, whose entries refer to whole frames.
//! Limiting the bytes that are read from an anonymous peer bounds all of them. For a user, what is
//! retained for headers counts against a share, and a connection that exceeds it is closed.
//!
//! Every request that is read becomes a task, even if it is then rejected. Reads are therefore paced
//! for each user, and for all anonymous peers together.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arustio_service::auth::peer::Peer;
use arustio_service::net::connection_limit::ConnectionSlot;
use arustio_transport::fair_share::{Pacer, SharePermit};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tokio_util::task::AbortOnDropHandle;

use crate::limits::header_memory::HeaderMemory;
use crate::limits::users::UserLimits;

/// The number of bytes after which an anonymous connection is no longer read. It exceeds the
/// maximum size of a request's headers.
const MAX_ANONYMOUS_BYTES: usize = 80 << 10;
/// Maximum memory that HTTP/2 may retain for the headers of an anonymous connection. It suffices for
/// one request with headers of the maximum size.
const MAX_ANONYMOUS_HEADER_MEMORY_BYTES: u64 = 256 << 10;
/// The number of bytes that a pacer counts as one small request.
const BYTES_PER_COST: u64 = 256;
/// How long a connection at its limit waits for a request that it has already sent to be
/// authenticated. A large first request needs this wait.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A stream that holds a [`ConnectionSlot`] and fails when the slot is closed.
///
/// It pauses reading after [`MAX_ANONYMOUS_BYTES`] until its peer is authenticated, and fails if
/// that takes longer than [`AUTHENTICATION_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct LimitedStream<S> {
    stream: S,
    pub(crate) peer: Peer,
    pub(crate) slot: ConnectionSlot,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    anonymous_bytes_left: usize,
    authentication_timer: Option<Pin<Box<Sleep>>>,
    pub(crate) user: Arc<OnceLock<Arc<UserLimits>>>,
    anonymous_pacer: Arc<Pacer>,
    /// Bytes that have been read, and are returned once `pacing` has finished.
    delayed: Bytes,
    /// The wait for a pacer. It is a task, because HTTP/2 stops reading while it cannot write.
    pacing: Option<AbortOnDropHandle<()>>,
    headers: HeaderMemory,
    /// The bytes of the user's share that this connection holds for `headers`, and their permit.
    header_permit: Option<(u64, SharePermit)>,
}

impl<S> LimitedStream<S> {
    pub(crate) fn new(
        stream: S,
        peer: Peer,
        slot: ConnectionSlot,
        anonymous_pacer: Arc<Pacer>,
    ) -> Self {
        Self {
            stream,
            peer,
            closed: Box::pin(slot.close.clone().cancelled_owned()),
            slot,
            anonymous_bytes_left: MAX_ANONYMOUS_BYTES,
            authentication_timer: None,
            user: Arc::default(),
            anonymous_pacer,
            delayed: Bytes::new(),
            pacing: None,
            headers: HeaderMemory::default(),
            header_permit: None,
        }
    }

    /// Accounts for the headers in the next `bytes` of the connection. Servers are exempt.
    fn count_headers(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A user is set before its connection is authenticated, so read them in the other order.
        let is_authenticated = self.slot.authentication.is_complete();
        let user = self.user.get();
        if is_authenticated && user.is_none() {
            return Ok(());
        }
        self.headers.scan(bytes)?;
        let retained = self.headers.retained_bytes();
        let is_allowed = match (user, &self.header_permit) {
            (None, _) => retained <= MAX_ANONYMOUS_HEADER_MEMORY_BYTES,
            (Some(_), Some((held, _))) if *held == retained => true,
            (Some(user), _) => {
                self.header_permit = None;
                let permit = user.header_memory.try_acquire(retained);
                self.header_permit = permit.map(|permit| (retained, permit));
                self.header_permit.is_some()
            }
        };
        if is_allowed {
            return Ok(());
        }
        let message = "the connection's headers exceed the memory limit of its user";
        Err(io::Error::new(io::ErrorKind::QuotaExceeded, message))
    }

    /// Fails with `ConnectionAborted` if the slot is closed. Otherwise registers the task to be
    /// woken when it is.
    fn check_open(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.closed.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_open(cx)?;
        if this.delayed.is_empty() {
            let start = buf.filled().len();
            let polled = this.poll_read_within_limit(cx, buf)?;
            let read = &buf.filled()[start..];
            // This also runs without new bytes, for a connection that has just been authenticated.
            this.count_headers(read)?;
            ready!(polled);
            let cost = (read.len() as u64).div_ceil(BYTES_PER_COST);
            let Some(pacer) = this.pacer().filter(|pacer| !pacer.try_spend(cost)).cloned() else {
                return Poll::Ready(Ok(()));
            };
            this.delayed = Bytes::copy_from_slice(read);
            buf.set_filled(start);
            let pacing = tokio::spawn(async move { pacer.spend(cost).await });
            this.pacing = Some(AbortOnDropHandle::new(pacing));
        }
        if let Some(pacing) = &mut this.pacing {
            let paced = ready!(Pin::new(pacing).poll(cx));
            this.pacing = None;
            paced?;
        }
        let length = this.delayed.len().min(buf.remaining());
        buf.put_slice(&this.delayed.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> LimitedStream<S> {
    /// Returns the pacer of this connection. That of a server has none.
    fn pacer(&self) -> Option<&Arc<Pacer>> {
        match self.user.get() {
            Some(user) => Some(&user.pacer),
            None if self.slot.authentication.is_complete() => None,
            None => Some(&self.anonymous_pacer),
        }
    }

    fn poll_read_within_limit(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let authentication = &self.slot.authentication;
        if authentication.is_complete() || authentication.poll_complete(cx).is_ready() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        if self.anonymous_bytes_left == 0 {
            let start_timer = || Box::pin(sleep(AUTHENTICATION_TIMEOUT));
            let timer = self.authentication_timer.get_or_insert_with(start_timer);
            ready!(timer.as_mut().poll(cx));
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let limit = self.anonymous_bytes_left.min(buf.remaining());
        let mut limited = ReadBuf::new(buf.initialize_unfilled_to(limit));
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut limited))?;
        let read = limited.filled().len();
        buf.advance(read);
        self.anonymous_bytes_left -= read;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_open(cx)?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use arustio_transport::fair_share::{UserClass, UserKey};
    use arustio_types::access::Authority;
    use tokio::io::{AsyncReadExt as _, Repeat, Take, copy, repeat, sink};
    use tokio::time::Instant;

    use super::*;
    use crate::limits::header_memory::tests::{AUTHORITY, connection_with};
    use crate::limits::users::PortLimits;
    use arustio_service::net::connection_limit::ConnectionLimiter;

    const SENT_BYTES: u64 = 4 * MAX_ANONYMOUS_BYTES as u64;

    async fn connection() -> LimitedStream<Take<Repeat>> {
        limit(repeat(0).take(SENT_BYTES)).await
    }

    async fn limit<S>(stream: S) -> LimitedStream<S> {
        let peer = Peer {
            address: ([10, 0, 0, 1], 4_000).into(),
            encrypted: true,
            role: None,
            block_instance: None,
            s3_instance: None,
            member_ca: None,
        };
        let slot = ConnectionLimiter::new("test", 1).admit(None).await;
        let pacer = Arc::new(Pacer::new(UserClass::Ordinary));
        LimitedStream::new(stream, peer, slot.unwrap(), pacer)
    }

    /// Reads all of `input` on a connection of `user`, and returns the connection.
    async fn read_as<'a>(
        user: Option<&Arc<UserLimits>>,
        input: &'a [u8],
    ) -> io::Result<LimitedStream<&'a [u8]>> {
        let mut connection = limit(input).await;
        if let Some(user) = user {
            connection.user.set(Arc::clone(user)).unwrap();
            connection.slot.authentication.complete();
        }
        copy(&mut connection, &mut sink()).await?;
        Ok(connection)
    }

    #[tokio::test]
    async fn retained_headers_count_against_their_user() {
        let port = PortLimits::default();
        let user = |name| port.of(&UserKey::new(Authority::User, name), UserClass::Ordinary);
        let eve = user("eve");
        // Each connection retains 2 MiB.
        let crafted = connection_with(&[AUTHORITY; 128]);
        let mut open = Vec::new();
        let error = loop {
            match read_as(Some(&eve), &crafted).await {
                Ok(connection) if open.len() < 1_000 => open.push(connection),
                other => break other.unwrap_err(),
            }
        };
        assert_eq!(error.kind(), io::ErrorKind::QuotaExceeded);
        assert_eq!(open.len(), 127);
        read_as(Some(&user("ann")), &crafted).await.unwrap();
        open.pop();
        read_as(Some(&eve), &crafted).await.unwrap();

        let error = read_as(None, &crafted).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::QuotaExceeded);
    }

    #[tokio::test(start_paused = true)]
    async fn an_anonymous_connection_is_closed_at_its_limit() {
        let mut connection = connection().await;
        // Misalign the following reads, so that one of them would cross the limit.
        connection.read_u8().await.unwrap();
        let error = copy(&mut connection, &mut sink()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let read = SENT_BYTES - connection.stream.limit();
        assert_eq!(read, MAX_ANONYMOUS_BYTES as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn authentication_resumes_a_paused_connection() {
        let mut connection = connection().await;
        let started = Instant::now();
        let authentication = Arc::clone(&connection.slot.authentication);
        let reading = tokio::spawn(async move { copy(&mut connection, &mut sink()).await });
        sleep(AUTHENTICATION_TIMEOUT / 2).await;
        authentication.complete();
        assert_eq!(reading.await.unwrap().unwrap(), SENT_BYTES);
        assert!(started.elapsed() < AUTHENTICATION_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_closes_a_paused_connection() {
        let mut connection = connection().await;
        let close = connection.slot.close.clone();
        let reading = tokio::spawn(async move { copy(&mut connection, &mut sink()).await });
        sleep(AUTHENTICATION_TIMEOUT / 2).await;
        close.cancel();
        let error = reading.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    }
}
