//! So many connections at a time, so that peers cannot use up the descriptors of the process.
//!
//! A connection beyond that is taken and closed at once: a queue of the system in which it
//! waits for ever would tell nobody anything. Where the system itself has no descriptor left,
//! taking is tried again after a pause; without one the attempt would cost a core for as long
//! as that lasts.
//!
//! A peer that says nothing at first would keep its place for ever: what is spoken on top asks
//! for signs of life only once it has been greeted. So the first bytes have to come in time.
//!
//! Another host may take half of the places and no more. Where all are taken at the port of health
//! and metrics, the oldest connection there makes room: an orchestrator that gets no answer ends a
//! healthy server.
//!
//! Frames are bounded where they are spoken ([`crate::frames`]), since they can say "busy".

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use crate::member_auth::Caller;

/// After the system refused a connection, for lack of descriptors for example.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);

/// Peers may be turned away by the thousand, and places come and go meanwhile: that is said so often.
const REMIND: Duration = Duration::from_secs(60);

/// How long a peer may take for its first bytes.
const GREETING: Duration = Duration::from_secs(10);
/// Bytes with which a peer of HTTP/2 begins, and the least that one of HTTP/1 says.
const FIRST_BYTES: usize = 16;

/// How many places each other host has.
#[derive(Debug, Clone)]
struct Hosts {
    most: usize,
    taken: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// One place of a host, given back when it is dropped.
#[derive(Debug)]
pub(crate) struct OfHost {
    hosts: Hosts,
    host: IpAddr,
}

impl Hosts {
    /// Where there are so many places in all.
    fn new(places: usize) -> Self {
        Self {
            most: places.div_ceil(2),
            taken: Arc::default(),
        }
    }

    /// A place for a host; `None` where it has its share. This machine may have all.
    fn take(&self, peer: IpAddr) -> Option<OfHost> {
        let host = match peer.to_canonical() {
            // Whoever has one address of such a network has all of them.
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let mut taken = self.taken.lock();
        let count = taken.entry(host).or_default();
        if *count >= self.most && !peer.to_canonical().is_loopback() {
            return None;
        }
        *count += 1;
        let hosts = self.clone();
        Some(OfHost { hosts, host })
    }
}

impl Drop for OfHost {
    fn drop(&mut self) {
        let mut taken = self.hosts.taken.lock();
        if let Some(count) = taken.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.host);
            }
        }
    }
}

/// Places for connections of one port.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    port: &'static str,
    count: usize,
    free: Arc<Semaphore>,
    hosts: Hosts,
    /// Ends connections, the oldest first, where those have to make room.
    oldest: Option<VecDeque<CancellationToken>>,
    /// When it was last said that peers are turned away.
    said: Option<Instant>,
}

/// A connection that gives its place back when it ends.
#[derive(Debug)]
pub(crate) struct LimitedStream {
    stream: TcpStream,
    /// Bytes that have to come, and until when; `None` once they did.
    greeting: Option<(usize, Pin<Box<Sleep>>)>,
    /// It has to make room.
    ended: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    _place: (OwnedSemaphorePermit, Option<OfHost>),
    /// Says that there is nothing to end any more.
    _over: Option<DropGuard>,
}

impl ConnectionLimiter {
    /// `port` is for the log.
    pub(crate) fn new(port: &'static str, count: usize) -> Self {
        Self {
            port,
            count,
            free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))),
            hosts: Hosts::new(count),
            oldest: None,
            said: None,
        }
    }

    /// Places of which the oldest is given up for a newcomer.
    pub(crate) fn making_room(port: &'static str, count: usize) -> Self {
        Self {
            oldest: Some(VecDeque::new()),
            ..Self::new(port, count)
        }
    }

    /// A place for a connection, which is closed where there is none.
    async fn seat(&mut self, stream: TcpStream) -> Option<LimitedStream> {
        let peer = stream.peer_addr().ok().map(|peer| peer.ip());
        let place = self.place_for(peer).await;
        let port = self.port;
        if place.is_none() && self.said.is_none_or(|said| said.elapsed() >= REMIND) {
            tracing::warn!(port, "all connections are taken; more are closed at once");
            self.said = Some(Instant::now());
        }
        let place = place?;
        let over = self.oldest.as_mut().map(|oldest| {
            // Those that ended by themselves are passed over now and then.
            if oldest.len() >= self.count * 2 {
                oldest.retain(|other| !other.is_cancelled());
            }
            let end = CancellationToken::new();
            oldest.push_back(end.clone());
            end
        });
        Some(LimitedStream {
            stream,
            greeting: Some((FIRST_BYTES, Box::pin(sleep(GREETING)))),
            ended: over.clone().map(|end| Box::pin(end.cancelled_owned())),
            _place: place,
            _over: over.map(CancellationToken::drop_guard),
        })
    }

    /// The share of its host comes first: nobody has to go for a peer that gets no place.
    pub(crate) async fn place_for(
        &mut self,
        peer: Option<IpAddr>,
    ) -> Option<(OwnedSemaphorePermit, Option<OfHost>)> {
        let host = match peer {
            Some(peer) => Some(self.hosts.take(peer)?),
            None => None,
        };
        let place = match Arc::clone(&self.free).try_acquire_owned() {
            Ok(place) => place,
            Err(_) => self.make_room().await?,
        };
        Some((place, host))
    }

    /// The place of the oldest connection, where that is how it is done.
    async fn make_room(&mut self) -> Option<OwnedSemaphorePermit> {
        let oldest = self.oldest.as_mut()?;
        while let Some(end) = oldest.pop_front() {
            if !end.is_cancelled() {
                end.cancel();
                break;
            }
        }
        // It ends as soon as its task runs.
        Arc::clone(&self.free).acquire_owned().await.ok()
    }

    async fn pause(&self, error: &io::Error) {
        let port = self.port;
        tracing::warn!(port, "cannot take a connection: {error}");
        sleep(PAUSE).await;
    }
}

/// Connections of gRPC as they come; never an error.
pub(crate) fn seated(
    incoming: impl Stream<Item = io::Result<TcpStream>> + Send,
    places: ConnectionLimiter,
) -> impl Stream<Item = io::Result<LimitedStream>> {
    let incoming = Box::pin(incoming);
    stream::unfold((incoming, places), |(mut incoming, mut places)| async {
        loop {
            match incoming.next().await? {
                Ok(stream) => {
                    if let Some(placed) = places.seat(stream).await {
                        return Some((Ok(placed), (incoming, places)));
                    }
                }
                Err(error) => places.pause(&error).await,
            }
        }
    })
}

/// Connections of HTTP.
#[derive(Debug)]
pub(crate) struct LimitedListener {
    pub(crate) listener: TcpListener,
    pub(crate) places: ConnectionLimiter,
}

impl axum::serve::Listener for LimitedListener {
    type Io = LimitedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (LimitedStream, SocketAddr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => {
                    if let Some(placed) = self.places.seat(stream).await {
                        return (placed, peer);
                    }
                }
                Err(error) => self.places.pause(&error).await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl LimitedStream {
    /// Fails, now or when it is woken, once it has to make room.
    fn has_ended(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.ended.as_mut().map(|ended| ended.as_mut().poll(cx)) {
            Some(Poll::Ready(())) => Err(io::ErrorKind::ConnectionAborted.into()),
            Some(Poll::Pending) | None => Ok(()),
        }
    }
}

impl Connected for LimitedStream {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        Caller::new()
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.has_ended(cx)?;
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        let Some((left, patience)) = &mut self.greeting else {
            return read;
        };
        *left = left.saturating_sub(buf.filled().len() - before);
        if *left == 0 {
            self.greeting = None;
            return read;
        }
        // Also for one that sends a byte now and then.
        match patience.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => read,
        }
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_ended(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.has_ended(cx)?;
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
    fn another_host_has_half_of_the_places_and_this_one_all() {
        let hosts = Hosts::new(4);
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let first = hosts.take(ip("10.0.0.1"));
        let second = hosts.take(ip("::ffff:10.0.0.1"));
        assert!(first.is_some() && second.is_some());
        assert!(hosts.take(ip("10.0.0.1")).is_none());
        assert!(hosts.take(ip("10.0.0.2")).is_some());
        drop(first);
        assert!(hosts.take(ip("10.0.0.1")).is_some());
        let network: Vec<_> = (1..=3)
            .map(|at| hosts.take(ip(&format!("2001:db8::{at}"))))
            .collect();
        assert!(network[1].is_some() && network[2].is_none());
        let here: Vec<_> = (0..9).map(|_| hosts.take(ip("127.0.0.1"))).collect();
        assert!(here.iter().all(Option::is_some));
        drop((second, network, here));
        assert!(hosts.taken.lock().is_empty());
    }

    #[tokio::test]
    async fn nobody_makes_room_for_a_host_that_has_its_share() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await;
        let _peer = peer.unwrap();
        let mut places = ConnectionLimiter::making_room("http", 2);
        let placed = places.seat(listener.accept().await.unwrap().0).await;
        let greedy = Some(IpAddr::from([10, 0, 0, 1]));
        let first = places.place_for(greedy).await;
        assert!(first.is_some());
        assert!(places.place_for(greedy).await.is_none());
        let oldest = places.oldest.unwrap();
        assert!(oldest.len() == 1 && !oldest[0].is_cancelled());
        drop(placed);
    }

    #[tokio::test]
    async fn the_oldest_makes_room_where_all_places_are_taken() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut places = ConnectionLimiter::making_room("http", 2);
        let mut peers = Vec::new();
        let mut waiting = tokio::task::JoinSet::new();
        for number in 0..5 {
            peers.push(TcpStream::connect(address).await.unwrap());
            let (stream, _) = listener.accept().await.unwrap();
            let mut placed = places.seat(stream).await.unwrap();
            waiting.spawn(async move { (number, placed.read_u8().await) });
        }
        for _ in 0..3 {
            let (number, ended) = waiting.join_next().await.unwrap().unwrap();
            assert!(number < 3);
            assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        }
        assert_eq!(waiting.len(), 2);
    }
}
