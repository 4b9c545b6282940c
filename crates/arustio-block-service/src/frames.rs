//! The frame endpoint, which transfers block data to and from Arustio clients.
//!
//! Each connection has one task that reads requests and serves memory hits inline. Requests that
//! need the disk run in separate tasks with bounded concurrency, so responses may be out of order.
//! If a peer does not read its responses, the server stops reading its requests (backpressure) and
//! eventually closes the connection; other peers are unaffected. Data is sent from the block
//! store's buffers without copying.
//!
//! - [`socket`]: the UNIX socket in the data directory.
//! - `access`: tokens, and the permissions that each request needs.
//! - `connection`: handshake, request loop and shutdown.
//! - `request`: request handlers.
//! - `pass`: access control and bookkeeping for shared file descriptors.
//! - `fill`: fill leases for clients that fetch missing data.
//! - `load`: jobs for the node's loader.
//! - `running`: in-flight reads that a client can cancel.
//!
//! # Limitations
//! Data on the disk tier is read
//! into memory rather than sent with `sendfile`: block files only have checksums for whole chunks,
//! and the client verifies every byte that it receives through a socket.

mod access;
mod connection;
mod fd_sharing;
mod fill;
mod load;
mod request;
mod running;
pub(crate) mod socket;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use access::Link;
use arustio_block::{BlockStore, FillCoordinator};
use arustio_frames::{BufferPool, FdReader, ReceivedFds, WriteHalf, split_tls};
use arustio_service::auth::audit::Audit;
use arustio_service::auth::tls::ServerTls;
use arustio_service::auth::token::Token;
use arustio_service::metrics::Metrics;
use arustio_service::net::accept::{Accepted, accept};
use arustio_service::net::connection_limit::{Authentication, ConnectionLimiter, ConnectionSlot};
use arustio_service::net::listen::canonical_peer;
use arustio_transport::net;
use arustio_types::{ClusterId, Incarnation};
use fd_sharing::{SharedBlocks, may_receive_descriptors};
use socket::Socket;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cache_policy::PolicyReceiver;
use crate::config::FramesConfig;
use crate::loader::LoaderLink;
use crate::metrics::{BlockTraffic, FrameTransport, TrafficMetrics};
use crate::overload::Overload;
use crate::resources::{BlockNodeIdentity, SharedBytes};
use crate::user_limits::PortLimits;

/// The number of connections beyond the limit that may complete a handshake, which a TLS client
/// needs in order to receive the reason for its rejection.
const MAX_REJECTED_CONNECTIONS: usize = 64;

/// A callback that returns the cluster ID and incarnation (an ID that changes with each restore
/// from a backup) as currently known to this process.
pub type ClusterIdentityFn = Box<dyn Fn() -> (ClusterId, Incarnation) + Send + Sync>;

/// The block node's state that all connections of the frame protocol (which transfers block data)
/// share.
pub(crate) struct Endpoint {
    pub(crate) store: Arc<dyn BlockStore>,
    pub(crate) fills: Arc<FillCoordinator>,
    pub(crate) policy: Arc<PolicyReceiver>,
    pub(crate) loader: Arc<LoaderLink>,
    /// The last lease holder ID assigned. Each connection holds its fill leases (rights to fetch
    /// missing ranges from the store) under its own ID.
    pub(crate) last_holder_id: AtomicU64,
    pub(crate) identity: BlockNodeIdentity,
    /// The server's local token. `None` with `--insecure`, which allows every peer everything.
    pub(crate) token: Option<Arc<Token>>,
    /// The node's certificate. Without one, only peers on this host are served.
    pub(crate) tls: Option<Arc<ServerTls>>,
    pub(crate) audit: Audit,
    pub(crate) cluster: ClusterIdentityFn,
    pub(crate) limits: PortLimits,
    /// The total bytes of writes that have started to arrive. An increase shows a waiting writer
    /// that the link is busy.
    pub(crate) uploaded_bytes: AtomicU64,
    pub(crate) share_limiter: SharedBytes,
    /// Receive buffers for write payloads.
    pub(crate) buffers: BufferPool,
    pub(crate) config: FramesConfig,
    pub(crate) connection_limit: usize,
    pub(crate) overload: Arc<Overload>,
    pub(crate) metrics: Metrics,
    pub(crate) traffic: BlockTraffic,
}

/// The TCP and UNIX sockets on which the block node accepts connections for block data (the frame
/// protocol).
#[derive(Debug)]
pub struct Listeners {
    pub(crate) tcp: TcpListener,
    pub(crate) unix: Option<Socket>,
}

/// How full the port was when a connection was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Occupancy {
    Low,
    /// More than half of the slots are in use. The rest is not given to spare connections.
    High,
    Full,
}

enum Stream {
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

impl Listeners {
    /// Accepts the next connection on either the TCP or the UNIX socket. Cancel safe.
    async fn accept(&self) -> io::Result<Stream> {
        let local = async {
            match &self.unix {
                Some(socket) => socket.accept().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            accepted = self.tcp.accept() => accepted.map(|(stream, peer)| Stream::Tcp(stream, canonical_peer(peer))),
            accepted = local => accepted.map(Stream::Unix),
        }
    }
}

/// Serves connections for block data (the frame protocol) until `stop` is cancelled, then waits for
/// in-flight requests to finish.
pub(crate) async fn serve(listeners: Listeners, endpoint: Arc<Endpoint>, stop: CancellationToken) {
    let connections = TaskTracker::new();
    let mut limiter = ConnectionLimiter::new("frames", endpoint.connection_limit);
    let mut rejected = ConnectionLimiter::new("frames", MAX_REJECTED_CONNECTIONS);
    loop {
        let accepted = tokio::select! {
            accepted = listeners.accept() => accepted,
            () = stop.cancelled() => break,
        };
        match accepted {
            Ok(stream) => {
                let host = match &stream {
                    Stream::Tcp(stream, peer) => {
                        limiter.limit_unsent_data(stream);
                        Some(peer.ip())
                    }
                    Stream::Unix(_) => None,
                };
                let (slot, occupancy) = match limiter.admit(host).await {
                    None => (rejected.admit(host).await, Occupancy::Full),
                    slot if limiter.free_slots() < endpoint.connection_limit / 2 => {
                        (slot, Occupancy::High)
                    }
                    slot => (slot, Occupancy::Low),
                };
                if let Some(slot) = slot {
                    spawn_connection(stream, slot, occupancy, &connections, &endpoint, &stop);
                }
            }
            Err(error) => limiter.back_off(&error).await,
        }
    }
    drop(listeners);
    connections.close();
    connections.wait().await;
}

/// Spawns the task that serves a new connection.
fn spawn_connection(
    stream: Stream,
    slot: ConnectionSlot,
    occupancy: Occupancy,
    connections: &TaskTracker,
    endpoint: &Arc<Endpoint>,
    stop: &CancellationToken,
) {
    let endpoint = Arc::clone(endpoint);
    let stop = stop.clone();
    let authentication = Arc::clone(&slot.authentication);
    let serve = async move {
        match stream {
            Stream::Tcp(stream, peer) => {
                Box::pin(serve_tcp(
                    endpoint,
                    stream,
                    peer,
                    authentication,
                    occupancy,
                    stop,
                ))
                .await
            }
            Stream::Unix(stream) => {
                let peer = Peer::from_unix_stream(&stream, &endpoint, authentication);
                let (read, write) = stream.into_split();
                let read = FdReader::new(read, peer.descriptors.clone());
                let write = WriteHalf::Unix(write);
                connection::serve(endpoint, read, write, peer, occupancy, stop).await;
            }
        }
    };
    connections.spawn(async move {
        slot.close.run_until_cancelled(serve).await;
        drop(slot);
    });
}

/// Performs the TLS handshake if the peer starts one, and serves the connection.
async fn serve_tcp(
    endpoint: Arc<Endpoint>,
    stream: TcpStream,
    address: SocketAddr,
    authentication: Arc<Authentication>,
    occupancy: Occupancy,
    stop: CancellationToken,
) {
    // Disable Nagle's algorithm. If this fails, small responses are delayed but still arrive.
    let _ = stream.set_nodelay(true);
    net::use_cubic_on_loopback(&stream);
    let traffic = endpoint.traffic.for_transport(FrameTransport::Tcp);
    let peer = |link| Peer {
        name: address.to_string(),
        link,
        authentication,
        shared_blocks: None,
        descriptors: ReceivedFds::default(),
        traffic,
    };
    let config = endpoint.tls.as_ref().map(|tls| tls.frames_config());
    match stop.run_until_cancelled(accept(stream, config)).await {
        Some(Ok(Accepted::Plain(stream))) => {
            let (read, write) = stream.into_split();
            let peer = peer(Link::Plaintext(address));
            connection::serve(endpoint, read, WriteHalf::Tcp(write), peer, occupancy, stop).await;
        }
        Some(Ok(Accepted::Tls(stream))) => {
            let (socket, session) = stream.into_inner();
            let (read, write) = split_tls(socket, session);
            let peer = peer(Link::Tls(address));
            connection::serve(endpoint, read, WriteHalf::Tls(write), peer, occupancy, stop).await;
        }
        Some(Err(error)) => tracing::debug!(%address, "a frame handshake failed: {error}"),
        None => {}
    }
}

/// The client at the other end of a connection for block data (the frame protocol).
struct Peer {
    name: String,
    link: Link,
    authentication: Arc<Authentication>,
    /// The cached blocks that are protected from eviction because the peer holds their file
    /// descriptors. `None` if the peer may not receive descriptors.
    shared_blocks: Option<Arc<SharedBlocks>>,
    /// Descriptors received from the peer. Always empty over TCP.
    descriptors: ReceivedFds,
    /// Traffic metrics for the peer's transport.
    traffic: TrafficMetrics,
}

impl Peer {
    /// Creates the peer for a UNIX socket connection, using the UID reported by the kernel.
    fn from_unix_stream(
        stream: &UnixStream,
        endpoint: &Endpoint,
        authentication: Arc<Authentication>,
    ) -> Self {
        let config = &endpoint.config;
        let uid = stream.peer_cred().ok().map(|peer| peer.uid());
        let server_uid = rustix::process::geteuid().as_raw();
        let can_receive_fds = may_receive_descriptors(config.pass, uid, server_uid);
        let user = uid.map_or_else(|| "unknown".to_owned(), |uid| uid.to_string());
        Self {
            name: format!("localhost, user {user}"),
            link: Link::Unix,
            authentication,
            shared_blocks: can_receive_fds
                .then(|| Arc::new(SharedBlocks::new(config.passes_per_connection))),
            descriptors: ReceivedFds::default(),
            traffic: endpoint.traffic.for_transport(FrameTransport::Unix),
        }
    }
}
