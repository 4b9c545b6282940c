//! Authenticates the peer of a frame connection, and decides what it may do.
//!
//! | transport | accepted token |
//! |---|---|
//! | TLS | a block token; from a loopback address also this server's local token |
//! | UNIX socket | a block token or the local token |
//! | plaintext from a loopback address | the local token |
//! | other plaintext | none |
//!
//! With `--insecure`, every peer may do everything. Every denial is audited.

use std::net::SocketAddr;

use arustio_auth::block_token;
use arustio_block::LeaseId;
use arustio_proto::failure::Failure;
use arustio_proto::frame::{Flags, FrameOperation, Header};
use arustio_service::auth::audit::{AuditOutcome, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_service::error::failure;
use arustio_transport::fair_share::{UserClass, UserKey};
use arustio_types::access::{Access, Authority, Permissions};
use arustio_types::{BlockSelector, ContentId, ErrorKind, MountId};
use tokio::time::Instant;

use super::Endpoint;

/// How a peer is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Plaintext(SocketAddr),
    Tls(SocketAddr),
    Unix,
}

impl Link {
    /// Returns whether the peer runs on this host.
    pub(super) fn is_local(self) -> bool {
        match self {
            Self::Plaintext(peer) | Self::Tls(peer) => peer.ip().to_canonical().is_loopback(),
            Self::Unix => true,
        }
    }

    /// Returns the peer's address for audit records. A UNIX socket appears as `127.0.0.1:0`.
    fn address(self) -> SocketAddr {
        match self {
            Self::Plaintext(peer) | Self::Tls(peer) => peer,
            Self::Unix => ([127, 0, 0, 1], 0).into(),
        }
    }
}

/// The identity and the permissions of a connection, from the last valid token that it presented.
#[derive(Debug)]
pub(super) struct Authorization {
    caller: Caller,
    permissions: Permissions,
    /// When the permissions end. The local token does not expire.
    expires: Option<Instant>,
    /// Whether the peer is the loader of another node, which may only read.
    is_other_loader: bool,
}

impl Authorization {
    /// Returns the authorization of a peer that has not presented a token yet.
    pub(super) fn anonymous(link: Link) -> Self {
        Self {
            caller: Caller::anonymous(link.address()),
            permissions: Permissions::NONE,
            is_other_loader: false,
            expires: None,
        }
    }

    /// Verifies the token of a `Hello`. Fails with `Unauthenticated`.
    pub(super) async fn from_token(
        endpoint: &Endpoint,
        link: Link,
        token: &[u8],
    ) -> Result<Self, Failure> {
        let verified = Self::verify(endpoint, link, token).await;
        let hello = FrameOperation::Hello;
        verified.map_err(|reason| Self::anonymous(link).deny(endpoint, hello, "", reason))
    }

    async fn verify(endpoint: &Endpoint, link: Link, token: &[u8]) -> Result<Self, Failure> {
        let system = || Self {
            caller: Caller::unnamed(Authority::System, link.address()),
            permissions: Permissions::Admin,
            is_other_loader: false,
            expires: None,
        };
        let Some(local_token) = &endpoint.token else {
            return Ok(system());
        };
        let is_block_token = token.starts_with(block_token::MAGIC);
        if !is_block_token && link.is_local() {
            return local_token.check(token).map(|()| system());
        }
        if matches!(link, Link::Plaintext(_)) {
            let message = "this block node requires TLS; set ARUSTIO_TOKEN to an access token";
            return Err(Failure::new(ErrorKind::Unauthenticated, message));
        }
        let verified = endpoint.identity.token_verifier.verify(token).await;
        let (claims, expires) = verified.map_err(failure)?;
        let mut caller = Caller::unnamed(claims.authority, link.address());
        let own_id = endpoint.identity.node.lock().unwrap_or_default();
        let is_other_loader =
            claims.authority == Authority::BlockNode && claims.user != own_id.to_string();
        caller.principal.user = claims.user;
        Ok(Self {
            caller,
            permissions: claims.permissions,
            expires: Some(expires),
            is_other_loader,
        })
    }

    /// Returns the key and the class under which the connection's requests count.
    pub(super) fn user(&self) -> (UserKey, UserClass) {
        let principal = &self.caller.principal;
        let is_loader = principal.authority == Authority::BlockNode;
        if !is_loader && self.permissions == Permissions::NONE {
            return (UserKey::WITHOUT_GRANTS, UserClass::Ordinary);
        }
        let class = if is_loader || self.permissions == Permissions::Admin {
            UserClass::Reserved
        } else {
            UserClass::Ordinary
        };
        (UserKey::new(principal.authority, &principal.user), class)
    }

    /// Checks a request's header. The items in the payload of a `Stat` or a `ReadMany` must also be
    /// passed to [`check_items`](Self::check_items).
    pub(super) fn check(&self, endpoint: &Endpoint, header: &Header) -> Result<(), Failure> {
        let require = |mount, needed| self.require(endpoint, header, mount, needed);
        let has = |flag| header.flags.has(flag);
        let mount = header.content.mount();
        // The node records `header.mount` with the block, for a later removal of that mount.
        let require_write = || {
            require(mount, Access::Write)?;
            require(header.mount, Access::Write)
        };
        match header.operation {
            // These affect only the connection itself.
            FrameOperation::Hello
            | FrameOperation::Ping
            | FrameOperation::Release
            | FrameOperation::Cancel => Ok(()),
            FrameOperation::Stat | FrameOperation::ReadMany => Ok(()),
            FrameOperation::Read if has(Flags::WANT_FILL) => require(mount, Access::Write),
            FrameOperation::Read | FrameOperation::Pass => require(mount, Access::Read),
            // The peer supplies no data: the loader reads another node, or the URL in an order.
            FrameOperation::Load => require(mount, Access::Read),
            FrameOperation::Write => require_write(),
            FrameOperation::Fill => {
                if let Some(block) = endpoint.fills.leased_block(LeaseId(header.epoch)) {
                    require(block.content.mount(), Access::Write)?;
                }
                // A `Fill` without data names no block, and only updates its lease.
                if header.payload_length > 0 || has(Flags::IN_FILE) {
                    require_write()?;
                }
                Ok(())
            }
            FrameOperation::Remove if has(Flags::OF_MOUNT) => require(header.mount, Access::Write),
            FrameOperation::Remove => require(mount, Access::Write),
        }
    }

    /// Checks the mounts of all items of a `Stat` or a `ReadMany`. One denied item fails the request.
    pub(super) fn check_items(
        &self,
        endpoint: &Endpoint,
        header: &Header,
        mounts: impl IntoIterator<Item = MountId>,
    ) -> Result<(), Failure> {
        let needed = if header.flags.has(Flags::UNWANTED) {
            Access::Write
        } else {
            Access::Read
        };
        let mut mounts = mounts.into_iter();
        mounts.try_for_each(|mount| self.require(endpoint, header, mount, needed))
    }

    /// Fails with `Conflict` if `selector` can select a pinned block, unless the peer is an
    /// administrator. Any peer may remove a block that is corrupt in memory, because only clients
    /// detect that.
    pub(super) fn check_unpinned(
        &self,
        endpoint: &Endpoint,
        selector: BlockSelector,
    ) -> Result<(), Failure> {
        if self.permissions == Permissions::Admin || !endpoint.policy.is_pinned(selector) {
            return Ok(());
        }
        if let BlockSelector::Block(key) = selector
            && let Some(cached) = endpoint.store.try_read_memory(key, 0..key.size.bytes())
            && cached.parts.iter().any(|part| !part.verify())
        {
            return Ok(());
        }
        let message = "only an administrator can remove pinned blocks";
        let reason = Failure::new(ErrorKind::Conflict, message);
        Err(self.deny(endpoint, FrameOperation::Remove, "pinned blocks", reason))
    }

    fn require(
        &self,
        endpoint: &Endpoint,
        header: &Header,
        mount: MountId,
        needed: Access,
    ) -> Result<(), Failure> {
        let reason = if self
            .expires
            .is_some_and(|expires| expires <= Instant::now())
        {
            failure(block_token::InvalidBlockToken::Expired)
        } else if self.permissions.allows(mount, needed)
            && (needed == Access::Read || !self.is_other_loader)
        {
            return Ok(());
        } else {
            let mut message = format!("this request needs the grant `{needed}` on mount {mount}");
            if needed == Access::Write {
                message += ", which must not be read-only";
            }
            Failure::new(ErrorKind::PermissionDenied, message)
        };
        let target = format!("mount {mount}");
        Err(self.deny(endpoint, header.operation, &target, reason))
    }

    /// Records an allowed read of `content` in the audit log, if its mount has `audit_opens`.
    pub(super) fn audit_read(&self, endpoint: &Endpoint, content: ContentId) {
        let reads = &endpoint.policy.read_audit;
        reads.record(&endpoint.audit, &self.caller, content);
    }

    /// Records in the audit log that the peer has removed all blocks of `mount`.
    pub(super) fn record_discard(&self, endpoint: &Endpoint, mount: MountId) {
        let privilege = Privilege::of(&self.permissions);
        let target = format!("mount {mount}");
        let audit = &endpoint.audit;
        audit.record_as(
            privilege,
            &self.caller,
            "cache.discard",
            &target,
            AuditOutcome::Ok,
        );
    }

    /// Records a denial in the audit log, and returns `reason`.
    pub(super) fn deny(
        &self,
        endpoint: &Endpoint,
        operation: FrameOperation,
        target: &str,
        reason: Failure,
    ) -> Failure {
        let audit = &endpoint.audit;
        let action = operation.name();
        audit.record_denial(&self.caller, action, target, &reason.message);
        reason
    }
}
