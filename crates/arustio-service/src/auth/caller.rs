//! The authenticated sender of a request.

use std::net::SocketAddr;

use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use arustio_types::access::Authority;
use arustio_types::meta::command::Principal;
use tonic::Request;

/// The sender of a request. Every gRPC request that reaches a handler has one as an extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The identity that the server has verified. Only users have a name.
    pub principal: Principal,
    /// The client's address. For a forwarded request, it is the address that the follower saw.
    pub peer: SocketAddr,
}

impl Caller {
    /// Returns the caller of `request`. Fails if the request was not authenticated, which is a bug.
    pub fn of<T>(request: &Request<T>) -> Result<&Self, Failure> {
        request.extensions().get().ok_or_else(not_authenticated)
    }

    /// Splits `request` into its caller and its message. Fails like [`of`](Self::of).
    pub fn take<T>(mut request: Request<T>) -> Result<(Self, T), Failure> {
        let caller = request.extensions_mut().remove();
        Ok((caller.ok_or_else(not_authenticated)?, request.into_inner()))
    }

    /// Creates a caller that has presented no valid credential. No user has an empty name, so it
    /// has no access.
    pub fn anonymous(peer: SocketAddr) -> Self {
        Self::unnamed(Authority::User, peer)
    }

    /// Creates a caller without a user name, such as a server or a block node.
    pub fn unnamed(authority: Authority, peer: SocketAddr) -> Self {
        let principal = Principal {
            authority,
            ..Principal::default()
        };
        Self { principal, peer }
    }

    /// Returns whether the caller has presented no valid credential.
    pub fn is_anonymous(&self) -> bool {
        self.principal.authority == Authority::User && self.principal.user.is_empty()
    }

    /// Returns the principal with which a request runs, given the one that the client has `stated`.
    /// The stated name and groups, which own new files, are used only for a caller with system
    /// authority.
    pub fn effective_principal(&self, stated: Principal) -> Principal {
        match self.principal.authority {
            authority @ Authority::System => Principal {
                authority,
                ..stated
            },
            Authority::User
            | Authority::Oidc
            | Authority::S3Key
            | Authority::BlockNode
            | Authority::S3Endpoint => self.principal.clone(),
        }
    }
}

fn not_authenticated() -> Failure {
    let message = "the request was not authenticated; please report this bug";
    Failure::new(ErrorKind::Internal, message)
}
