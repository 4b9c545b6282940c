//! Turns the TCP connections of the gRPC port into connections with a known [`Peer`].
//!
//! Each handshake runs in its own task, so a slow peer never delays the accept loop. The connection
//! holds a slot of the port's limiter from before the handshake until it closes. A member's
//! connection is closed after the cluster key that it was authenticated with has been retired.

use std::io;
use std::sync::{Arc, OnceLock};

use arustio_auth::ca::{block_instance, s3_instance};
use arustio_service::auth::peer::{Peer, PeerRole};
use arustio_service::auth::tls::ServerTls;
use arustio_service::net::accept::{Accepted, accept};
use arustio_service::net::connection_limit::{Authentication, ConnectionLimiter, ConnectionSlot};
use arustio_service::net::listen::canonical_peer;
use arustio_transport::fair_share::{Pacer, UserClass};
use futures::{Stream, StreamExt as _, stream};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::limits::stream::LimitedStream;
use crate::limits::users::{UnsentResponses, UserLimits};

/// Maximum number of partially received requests from anonymous callers on one connection. A joining
/// server sends one.
const MAX_ANONYMOUS_REQUESTS: usize = 4;

/// The state of one gRPC connection. It is attached to every request on that connection.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionInfo {
    pub(crate) peer: Peer,
    /// The limits of the first user who has sent a request on this connection.
    pub(crate) user: Arc<OnceLock<Arc<UserLimits>>>,
    pub(crate) unsent: Arc<UnsentResponses>,
    pub(crate) close: Arc<CancellationToken>,
    /// One permit for each partially received request from an anonymous caller.
    pub(crate) anonymous_requests: Arc<Semaphore>,
    pub(crate) authentication: Arc<Authentication>,
}

/// What all connections of the port share.
#[derive(Clone)]
struct Port {
    tls: Option<Arc<ServerTls>>,
    anonymous_pacer: Arc<Pacer>,
}

/// A gRPC connection after its handshake.
pub(crate) type GrpcConnection = LimitedStream<Accepted>;

impl Connected for GrpcConnection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        ConnectionInfo {
            peer: self.peer,
            authentication: Arc::clone(&self.slot.authentication),
            user: Arc::clone(&self.user),
            unsent: Arc::default(),
            close: Arc::new(self.slot.close.clone()),
            anonymous_requests: Arc::new(Semaphore::new(MAX_ANONYMOUS_REQUESTS)),
        }
    }
}

/// Returns the connections of `incoming` that `limiter` admits and whose handshake succeeds. Accept
/// errors are logged and retried. Dropping the stream aborts the handshakes that are in progress.
pub(crate) fn complete_handshakes(
    incoming: impl Stream<Item = io::Result<TcpStream>> + Send,
    limiter: ConnectionLimiter,
    tls: Option<Arc<ServerTls>>,
) -> impl Stream<Item = io::Result<GrpcConnection>> {
    let port = Port {
        tls,
        anonymous_pacer: Arc::new(Pacer::new(UserClass::Ordinary)),
    };
    let state = (Box::pin(admit(incoming, limiter)), JoinSet::new(), port);
    stream::unfold(state, |(mut admitted, mut handshakes, port)| async {
        loop {
            tokio::select! {
                biased;
                Some(finished) = handshakes.join_next() => {
                    if let Ok(Some(connection)) = finished {
                        return Some((Ok(connection), (admitted, handshakes, port)));
                    }
                }
                next = admitted.next() => {
                    let (stream, slot) = next?;
                    handshakes.spawn(handshake(stream, slot, port.clone()));
                }
            }
        }
    })
}

fn admit(
    incoming: impl Stream<Item = io::Result<TcpStream>> + Send,
    limiter: ConnectionLimiter,
) -> impl Stream<Item = (TcpStream, ConnectionSlot)> {
    let incoming = Box::pin(incoming);
    stream::unfold((incoming, limiter), |(mut incoming, mut limiter)| async {
        loop {
            match incoming.next().await? {
                Ok(stream) => {
                    if let Ok(peer) = stream.peer_addr()
                        && let Some(slot) = limiter.admit(Some(peer.ip())).await
                    {
                        limiter.limit_unsent_data(&stream);
                        return Some(((stream, slot), (incoming, limiter)));
                    }
                }
                Err(error) => limiter.back_off(&error).await,
            }
        }
    })
}

async fn handshake(stream: TcpStream, slot: ConnectionSlot, port: Port) -> Option<GrpcConnection> {
    let tls = port.tls;
    let address = canonical_peer(stream.peer_addr().ok()?);
    let accepted = accept(stream, tls.as_ref().map(|tls| tls.grpc_config()));
    let accepted = slot.close.run_until_cancelled(accepted).await?;
    // Any host can cause this error, so a higher level would let it flood the log.
    let log = |error: &io::Error| tracing::debug!(%address, "a gRPC handshake failed: {error}");
    let accepted = accepted.inspect_err(log).ok()?;
    let (encrypted, chain) = match &accepted {
        Accepted::Plain(_) => (false, None),
        Accepted::Tls(stream) => (true, stream.get_ref().1.peer_certificates()),
    };
    let verified = chain.zip(tls.as_deref());
    let role = verified.and_then(|(chain, tls)| tls.peer_role(chain));
    let in_role = |wanted| verified.filter(|_| role == Some(wanted));
    let peer = Peer {
        address,
        encrypted,
        role,
        block_instance: in_role(PeerRole::BlockNode)
            .and_then(|(chain, _)| block_instance(chain.first()?)),
        s3_instance: in_role(PeerRole::S3Endpoint)
            .and_then(|(chain, _)| s3_instance(chain.first()?)),
        member_ca: in_role(PeerRole::Member).and_then(|(chain, tls)| tls.member_ca(chain)),
    };
    if peer.role == Some(PeerRole::Member) {
        slot.authentication.complete();
        let retired = tls?.wait_until_retired(chain?.to_vec());
        let close = slot.close.clone();
        // The connection owns this task, because closing it cancels the token.
        tokio::spawn(async move {
            close.run_until_cancelled(retired).await;
            close.cancel();
        });
    }
    Some(LimitedStream::new(
        accepted,
        peer,
        slot,
        port.anonymous_pacer,
    ))
}
