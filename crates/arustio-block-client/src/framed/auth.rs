//! Decides which token a connection to a block node presents, and how the node is verified first.
//!
//! Any local user can listen on a port or at a socket path that a node has left. A block token is
//! valid on every node, so it is sent only over TLS, or over a UNIX socket whose owner the kernel has
//! confirmed. Plaintext TCP carries only the local token of the server at that loopback address,
//! which is worthless once that server has stopped.

use std::io;
use std::sync::Arc;

use arustio_transport::credentials::Credentials;
use arustio_transport::token;
use tokio::net::UnixStream;

use crate::tokens::{BlockToken, BlockTokens};

/// The credentials of a client for block nodes. The default presents only local tokens.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeAuth(pub(super) Option<(Credentials, Arc<BlockTokens>)>);

/// The token that one connection presents.
pub(super) enum NodeToken {
    /// No token, for a cluster with `--insecure`.
    None,
    Local(Vec<u8>),
    Block(Arc<BlockToken>),
}

impl NodeToken {
    pub(super) fn secret(&self) -> &[u8] {
        match self {
            Self::None => &[],
            Self::Local(secret) => secret,
            Self::Block(token) => token.secret(),
        }
    }
}

impl NodeAuth {
    /// Returns the token for a new connection. `local_address` is the address of the node's local
    /// token, if the connection may carry that. A client with its own token never uses it.
    pub(super) async fn token(&self, local_address: Option<&str>) -> io::Result<NodeToken> {
        let has_own_token = (self.0.as_ref()).is_some_and(|(own, _)| own.has_configured_token());
        let local = local_address.filter(|_| !has_own_token).map(token::bytes);
        if let Some(local) = local.filter(|local| !local.is_empty()) {
            return Ok(NodeToken::Local(local));
        }
        match &self.0 {
            Some((credentials, tokens)) if credentials.trust().is_some() => {
                let token = tokens.current().await.map(NodeToken::Block);
                token.ok_or_else(|| io::Error::other("the metadata service issued no block token"))
            }
            _ => Ok(NodeToken::None),
        }
    }
}

/// Fails unless the process that listens on `socket` belongs to `owner`, to this user or to root.
pub(super) fn check_socket_owner(socket: &UnixStream, owner: Option<u32>) -> io::Result<()> {
    let listener = socket.peer_cred()?.uid();
    let own = rustix::process::geteuid().as_raw();
    if [Some(0), Some(own), owner].contains(&Some(listener)) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the socket belongs to user {listener}, who does not run the block node"
    )))
}
