//! Limits the number of open connections, so that peers cannot exhaust the process's file
//! descriptors.
//!
//! A connection over the limit is accepted and closed immediately. Leaving it in the kernel's
//! accept queue would make the peer hang without an error. If `accept` fails because the system is
//! out of descriptors, it is retried after a delay, since a tight loop would occupy a CPU core.
//!
//! A peer that never sends anything would hold its slot indefinitely, because the protocols on top
//! only start their keepalives after the handshake. The first bytes therefore have a timeout.
//!
//! A remote host may use at most half of the slots. When the health and metrics port is full, its
//! oldest connection is evicted, because an orchestrator kills a healthy server that does not
//! respond to probes.
//!
//! The frame endpoint ([`crate::block::frames`]) applies the limit itself, because its protocol has a
//! `Busy` response.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};

/// Delay before retrying a failed `accept`, for example when the system is out of descriptors.
pub(crate) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Minimum time between warnings about rejected connections, which can occur by the thousand.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Time that a new connection has to send its first `MIN_FIRST_BYTES` bytes.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of bytes that a new connection must send within `FIRST_BYTES_TIMEOUT`. Both the HTTP/2
/// preface and the shortest HTTP/1 request are at least this long.
const MIN_FIRST_BYTES: usize = 16;

/// Counts open connections per host and enforces the per-host limit.
#[derive(Debug, Clone)]
struct HostLimiter {
    max_per_host: usize,
    connections_by_host: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// One connection counted against a host's limit. Released on drop.
#[derive(Debug)]
pub(crate) struct HostPermit {
    hosts: HostLimiter,
    host: IpAddr,
}

impl HostLimiter {
    /// Creates a limiter that allows each remote host half of `total_slots`.
    fn new(total_slots: usize) -> Self {
        Self {
            max_per_host: total_slots.div_ceil(2),
            connections_by_host: Arc::default(),
        }
    }

    /// Counts a connection from `peer`, or returns `None` if the host is at its limit. Loopback
    /// addresses are exempt.
    fn try_acquire(&self, peer: IpAddr) -> Option<HostPermit> {
        let host = match peer.to_canonical() {
            // Treat a /64 network as one host, since a host usually controls all of its addresses.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let mut connections_by_host = self.connections_by_host.lock();
        let count = connections_by_host.entry(host).or_default();
        if *count >= self.max_per_host && !peer.to_canonical().is_loopback() {
            return None;
        }
        *count += 1;
        let hosts = self.clone();
        Some(HostPermit { hosts, host })
    }
}

impl Drop for HostPermit {
    fn drop(&mut self) {
        let mut connections_by_host = self.hosts.connections_by_host.lock();
        if let Some(count) = connections_by_host.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                connections_by_host.remove(&self.host);
            }
        }
    }
}

/// Limits the number of open connections on one port.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    port: &'static str,
    capacity: usize,
    slots: Arc<Semaphore>,
    hosts: HostLimiter,
    /// Tokens that close the open connections, oldest first. `None` if eviction is disabled.
    eviction_queue: Option<VecDeque<CancellationToken>>,
    /// When the warning about rejected connections was last logged.
    last_warning: Option<Instant>,
}

/// A connection that releases its slot in the [`ConnectionLimiter`] when dropped.
#[derive(Debug)]
pub(crate) struct LimitedStream<S = TcpStream, P = ()> {
    stream: S,
    /// What the handshake has established about the peer.
    pub(crate) peer: P,
    slot: Slot,
}

/// A connection's share of the limit, and the conditions under which it is closed.
#[derive(Debug)]
pub(crate) struct Slot {
    /// How many more bytes a new connection must send to stay open, and the deadline for them.
    /// `None` once they have arrived.
    handshake: Option<(usize, Pin<Box<Sleep>>)>,
    /// Completes when this connection is evicted in favor of a new one, or is no longer trusted.
    evicted: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    _permits: (OwnedSemaphorePermit, Option<HostPermit>),
    /// Cancels this connection's eviction token on drop, so that the limiter does not pick a closed
    /// connection for eviction.
    _close_guard: Option<DropGuard>,
}

impl ConnectionLimiter {
    /// Creates a limiter that rejects connections beyond `capacity`. `port` is the name used in
    /// logs.
    pub(crate) fn new(port: &'static str, capacity: usize) -> Self {
        Self {
            port,
            capacity,
            slots: Arc::new(Semaphore::new(capacity.min(Semaphore::MAX_PERMITS))),
            hosts: HostLimiter::new(capacity),
            eviction_queue: None,
            last_warning: None,
        }
    }

    /// Creates a limiter that evicts the oldest connection when a new one would exceed `capacity`.
    pub(crate) fn with_eviction(port: &'static str, capacity: usize) -> Self {
        Self {
            eviction_queue: Some(VecDeque::new()),
            ..Self::new(port, capacity)
        }
    }

    /// Assigns a slot to a new connection. If no slot is available, closes the connection and
    /// returns `None`.
    async fn admit(&mut self, stream: TcpStream) -> Option<LimitedStream> {
        let peer = stream.peer_addr().ok().map(|peer| peer.ip());
        let permit = self.acquire_slot(peer).await;
        let port = self.port;
        if permit.is_none()
            && self
                .last_warning
                .is_none_or(|last_warning| last_warning.elapsed() >= WARNING_INTERVAL)
        {
            tracing::warn!(port, "connection limit reached; rejecting new connections");
            self.last_warning = Some(Instant::now());
        }
        let permit = permit?;
        let eviction = self.eviction_queue.as_mut().map(|eviction_queue| {
            // Periodically prune the tokens of connections that have already closed.
            if eviction_queue.len() >= self.capacity * 2 {
                eviction_queue.retain(|other| !other.is_cancelled());
            }
            let token = CancellationToken::new();
            eviction_queue.push_back(token.clone());
            token
        });
        let slot = Slot {
            handshake: Some((MIN_FIRST_BYTES, Box::pin(sleep(FIRST_BYTES_TIMEOUT)))),
            evicted: eviction
                .clone()
                .map(|token| Box::pin(token.cancelled_owned())),
            _permits: permit,
            _close_guard: eviction.map(CancellationToken::drop_guard),
        };
        Some(slot.with_stream(stream, ()))
    }

    /// Acquires a connection slot for `peer`, or returns `None` if a limit is reached.
    ///
    /// The per-host limit is checked first, so that no connection is evicted for a peer that is
    /// then rejected.
    pub(crate) async fn acquire_slot(
        &mut self,
        peer: Option<IpAddr>,
    ) -> Option<(OwnedSemaphorePermit, Option<HostPermit>)> {
        let host = match peer {
            Some(peer) => Some(self.hosts.try_acquire(peer)?),
            None => None,
        };
        let permit = match Arc::clone(&self.slots).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => self.evict_oldest().await?,
        };
        Some((permit, host))
    }

    /// Evicts the oldest connection and returns its slot, or `None` if eviction is disabled.
    async fn evict_oldest(&mut self) -> Option<OwnedSemaphorePermit> {
        let eviction_queue = self.eviction_queue.as_mut()?;
        while let Some(token) = eviction_queue.pop_front() {
            if !token.is_cancelled() {
                token.cancel();
                break;
            }
        }
        // The evicted connection releases its slot as soon as its task runs.
        Arc::clone(&self.slots).acquire_owned().await.ok()
    }

    async fn back_off(&self, error: &io::Error) {
        let port = self.port;
        tracing::warn!(port, "failed to accept a connection: {error}");
        sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Applies `limiter` to incoming gRPC connections. Accept errors are logged and retried.
pub(crate) fn limit_incoming(
    incoming: impl Stream<Item = io::Result<TcpStream>> + Send,
    limiter: ConnectionLimiter,
) -> impl Stream<Item = LimitedStream> {
    let incoming = Box::pin(incoming);
    stream::unfold((incoming, limiter), |(mut incoming, mut limiter)| async {
        loop {
            match incoming.next().await? {
                Ok(stream) => {
                    if let Some(admitted) = limiter.admit(stream).await {
                        return Some((admitted, (incoming, limiter)));
                    }
                }
                Err(error) => limiter.back_off(&error).await,
            }
        }
    })
}

/// An HTTP listener with a connection limit.
#[derive(Debug)]
pub(crate) struct LimitedListener {
    pub(crate) listener: TcpListener,
    pub(crate) limiter: ConnectionLimiter,
}

impl axum::serve::Listener for LimitedListener {
    type Io = LimitedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (LimitedStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => {
                    if let Some(admitted) = self.limiter.admit(stream).await {
                        return (admitted, peer);
                    }
                }
                Err(error) => self.limiter.back_off(&error).await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl LimitedStream {
    /// Separates the socket from its slot, so that a handshake can replace the socket.
    pub(crate) fn into_parts(self) -> (TcpStream, Slot) {
        (self.stream, self.slot)
    }
}

impl Slot {
    /// Closes the connection when the returned token is canceled. The token is also canceled when the
    /// connection closes. The limiter must not use eviction.
    pub(crate) fn close_token(&mut self) -> CancellationToken {
        let token = CancellationToken::new();
        self.evicted = Some(Box::pin(token.clone().cancelled_owned()));
        self._close_guard = Some(token.clone().drop_guard());
        token
    }

    /// Returns `stream` as the connection that holds this slot.
    pub(crate) fn with_stream<S, P>(self, stream: S, peer: P) -> LimitedStream<S, P> {
        let slot = self;
        LimitedStream { stream, peer, slot }
    }

    /// Fails with `ConnectionAborted` if this connection was evicted. Otherwise registers the task
    /// to be woken on eviction.
    fn check_evicted(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self
            .evicted
            .as_mut()
            .map(|evicted| evicted.as_mut().poll(cx))
        {
            Some(Poll::Ready(())) => Err(io::ErrorKind::ConnectionAborted.into()),
            Some(Poll::Pending) | None => Ok(()),
        }
    }
}

/// A shared counter of the bytes that are buffered for partially received messages.
#[derive(Debug, Clone, Default)]
pub(crate) struct BufferedBytes(pub(crate) Arc<AtomicU64>);

impl BufferedBytes {
    /// Changes one request's share of the counter from `before` to `after` bytes. Returns `true` if
    /// the total now exceeds `limit`.
    pub(crate) fn update(&self, before: u64, after: u64, limit: u64) -> bool {
        let delta = after.wrapping_sub(before);
        self.0
            .fetch_add(delta, Ordering::Relaxed)
            .wrapping_add(delta)
            > limit
    }
}

impl<S: AsyncRead + Unpin, P: Unpin> AsyncRead for LimitedStream<S, P> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.slot.check_evicted(cx)?;
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let Some((remaining, deadline)) = &mut self.slot.handshake else {
            return read;
        };
        *remaining = remaining.saturating_sub(buf.filled().len() - before);
        if *remaining == 0 {
            self.slot.handshake = None;
            return read;
        }
        // Check the deadline even after a successful read, in case the peer trickles bytes.
        match deadline.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => read,
        }
    }
}

impl<S: AsyncWrite + Unpin, P: Unpin> AsyncWrite for LimitedStream<S, P> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.slot.check_evicted(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.slot.check_evicted(cx)?;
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
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn remote_host_is_limited_to_half_the_slots_and_loopback_is_exempt() {
        let hosts = HostLimiter::new(4);
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let first = hosts.try_acquire(ip("10.0.0.1"));
        let second = hosts.try_acquire(ip("::ffff:10.0.0.1"));
        assert!(first.is_some() && second.is_some());
        assert!(hosts.try_acquire(ip("10.0.0.1")).is_none());
        assert!(hosts.try_acquire(ip("10.0.0.2")).is_some());
        drop(first);
        assert!(hosts.try_acquire(ip("10.0.0.1")).is_some());
        let network: Vec<_> = (1..=3)
            .map(|at| hosts.try_acquire(ip(&format!("2001:db8::{at}"))))
            .collect();
        assert!(network[1].is_some() && network[2].is_none());
        let local: Vec<_> = (0..9).map(|_| hosts.try_acquire(ip("127.0.0.1"))).collect();
        assert!(local.iter().all(Option::is_some));
        drop((second, network, local));
        assert!(hosts.connections_by_host.lock().is_empty());
    }

    #[tokio::test]
    async fn no_connection_is_evicted_for_a_host_at_its_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await;
        let _peer = peer.unwrap();
        let mut limiter = ConnectionLimiter::with_eviction("http", 2);
        let admitted = limiter.admit(listener.accept().await.unwrap().0).await;
        let greedy = Some(IpAddr::from([10, 0, 0, 1]));
        let first = limiter.acquire_slot(greedy).await;
        assert!(first.is_some());
        assert!(limiter.acquire_slot(greedy).await.is_none());
        let eviction_queue = limiter.eviction_queue.unwrap();
        assert!(eviction_queue.len() == 1 && !eviction_queue[0].is_cancelled());
        drop(admitted);
    }

    #[tokio::test]
    async fn oldest_connection_is_evicted_when_all_slots_are_taken() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut limiter = ConnectionLimiter::with_eviction("http", 2);
        let mut peers = Vec::new();
        let mut waiting = tokio::task::JoinSet::new();
        for number in 0..5 {
            peers.push(TcpStream::connect(address).await.unwrap());
            let (stream, _) = listener.accept().await.unwrap();
            let mut admitted = limiter.admit(stream).await.unwrap();
            waiting.spawn(async move { (number, admitted.read_u8().await) });
        }
        for _ in 0..3 {
            let (number, evicted) = waiting.join_next().await.unwrap().unwrap();
            assert!(number < 3);
            assert_eq!(
                evicted.unwrap_err().kind(),
                io::ErrorKind::ConnectionAborted
            );
        }
        assert_eq!(waiting.len(), 2);
    }
}
