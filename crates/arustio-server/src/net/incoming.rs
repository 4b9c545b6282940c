//! Turns the TCP connections of the gRPC port into connections with a known [`Peer`].
//!
//! Each handshake runs in its own task, so a slow peer never delays the accept loop. The connection
//! holds a slot of the port's limiter from before the handshake until it closes. A member's
//! connection is closed after the cluster key that it was authenticated with has been retired.

use std::io;
use std::sync::Arc;

use arustio_auth::ca::block_instance;
use futures::{Stream, StreamExt as _, stream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::auth::peer::{Peer, PeerRole};
use crate::auth::tls::ServerTls;
use crate::net::accept::{Accepted, accept};
use crate::net::anonymous_limit::AnonymousLimit;
use crate::net::connection_limit::{BufferedBytes, LimitedStream};

/// Maximum number of partially received requests from anonymous callers on one connection. A joining
/// server sends one.
const MAX_ANONYMOUS_REQUESTS: usize = 4;

/// The state of one gRPC connection. It is attached to every request on that connection.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionInfo {
    pub(crate) peer: Peer,
    /// Bytes buffered for this connection's partially received messages.
    pub(crate) buffered: BufferedBytes,
    /// One permit for each partially received request from an anonymous caller.
    pub(crate) anonymous_requests: Arc<Semaphore>,
    /// Cancelled when a request is authenticated, which lifts the connection's [`AnonymousLimit`].
    pub(crate) authenticated: CancellationToken,
}

/// A gRPC connection after its handshake.
pub(crate) type GrpcConnection = AnonymousLimit<LimitedStream<Accepted, Peer>>;

impl Connected for GrpcConnection {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        ConnectionInfo {
            peer: self.stream.peer,
            authenticated: self.authenticated.clone(),
            buffered: BufferedBytes::default(),
            anonymous_requests: Arc::new(Semaphore::new(MAX_ANONYMOUS_REQUESTS)),
        }
    }
}

/// Returns the connections of `admitted` whose handshake succeeds. Dropping the stream aborts the
/// handshakes that are in progress.
pub(crate) fn complete_handshakes(
    admitted: impl Stream<Item = LimitedStream> + Send,
    tls: Option<Arc<ServerTls>>,
) -> impl Stream<Item = io::Result<GrpcConnection>> {
    let state = (Box::pin(admitted), JoinSet::new(), tls);
    stream::unfold(state, |(mut admitted, mut handshakes, tls)| async {
        loop {
            tokio::select! {
                biased;
                Some(finished) = handshakes.join_next() => {
                    if let Ok(Some(connection)) = finished {
                        return Some((Ok(connection), (admitted, handshakes, tls)));
                    }
                }
                stream = admitted.next() => {
                    handshakes.spawn(handshake(stream?, tls.clone()));
                }
            }
        }
    })
}

async fn handshake(stream: LimitedStream, tls: Option<Arc<ServerTls>>) -> Option<GrpcConnection> {
    let (stream, mut slot) = stream.into_parts();
    let address = stream.peer_addr().ok()?;
    let accepted = accept(stream, tls.as_ref().map(|tls| tls.grpc_config())).await;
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
        member_ca: in_role(PeerRole::Member).and_then(|(chain, tls)| tls.member_ca(chain)),
    };
    if peer.role == Some(PeerRole::Member) {
        let retired = tls?.wait_until_retired(chain?.to_vec());
        let close = slot.close_token();
        // The connection owns this task, because closing it cancels the token.
        tokio::spawn(async move {
            close.run_until_cancelled(retired).await;
            close.cancel();
        });
    }
    Some(AnonymousLimit::new(slot.with_stream(accepted, peer)))
}
