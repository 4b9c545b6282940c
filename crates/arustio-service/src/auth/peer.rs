//! What the transport has established about the other end of a connection.

use std::net::SocketAddr;

use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use arustio_types::token::CaFingerprint;
use tonic::Request;

/// The other end of a connection. Every gRPC request has it as an extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The peer's address.
    pub address: SocketAddr,
    /// Whether the connection uses TLS.
    pub encrypted: bool,
    /// The role in the peer's verified client certificate, if it presented one.
    pub role: Option<PeerRole>,
    /// The data directory that a block node's certificate was issued to, if it joined with a token.
    pub block_instance: Option<u128>,
    /// The data directory that an S3 server's certificate was issued to, if it joined with a token.
    pub s3_instance: Option<u128>,
    /// The member CA that a metadata server's certificate is from. A key rotation retires it.
    pub member_ca: Option<CaFingerprint>,
}

/// The kind of server that a client certificate identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerRole {
    /// A metadata server, which has the cluster key.
    Member,
    /// A block node.
    BlockNode,
    /// A standalone S3 server.
    S3Endpoint,
}

impl Peer {
    /// Returns the peer that sent `request`.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Failure> {
        let message = "the request has no connection information";
        let peer = request.extensions().get().copied();
        peer.ok_or_else(|| Failure::new(ErrorKind::Internal, message))
    }

    /// Fails with `Unauthenticated` if the connection is plaintext and comes from another host.
    pub fn require_private_connection(&self) -> Result<(), Failure> {
        if self.encrypted || self.address.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        let message = "this server requires TLS and an access token: set ARUSTIO_TOKEN to a token \
                       from `arustio admin user add NAME`, which enables TLS";
        Err(Failure::new(ErrorKind::Unauthenticated, message))
    }

    /// Fails with `Unauthenticated` unless the peer is a metadata server of this cluster.
    pub fn require_member(&self) -> Result<(), Failure> {
        if self.role == Some(PeerRole::Member) {
            return Ok(());
        }
        let message = "only a metadata server may send this request, over TLS and with a \
                       certificate that proves that it has the cluster key";
        Err(Failure::new(ErrorKind::Unauthenticated, message))
    }
}
