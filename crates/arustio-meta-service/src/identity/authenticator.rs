//! Determines who sent a request: from its connection, its bearer token, or the assertion of the
//! member that forwarded it. See `docs/design/security.md`.
//!
//! A user is looked up in state that includes every acknowledged change. A leader's state does, once
//! it has served one linearizable read in its term. Any other server first gets a read index from
//! the leader. So a new token works and a revoked one stops immediately, on every server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_auth::access_token::TokenDigest;
use arustio_auth::oidc::OidcIdentity;
use arustio_auth::s3_key::DelegationDigest;
use arustio_meta::store::RaftRole;
use arustio_meta::{MetadataStore as _, ReadOptions};
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::FORWARDED_CALLER;
use arustio_service::auth::caller::Caller;
use arustio_service::auth::peer::{Peer, PeerRole};
use arustio_service::auth::tls::ServerTls;
use arustio_service::auth::token::Token;
use arustio_service::error::failure;
use arustio_types::access::{Authority, Permissions};
use arustio_types::cluster::NodeEntry;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::text::shell_quoted;
use arustio_types::token::{BearerToken, CaFingerprint, TOKEN_PREFIX, TokenKind};
use arustio_types::unit::format_duration;
use arustio_types::{ErrorKind, Timestamp, WallClock};
use http::HeaderMap;
use http::header::AUTHORIZATION;

use crate::deferred::Deferred;
use crate::identity::assertion;
use crate::identity::oidc::Issuers;
use crate::node::MetadataNode;
use crate::rpc_table::StateAge;

/// Timeout for getting a read index. It is shorter than a client's timeout for one attempt, so the
/// client learns that its request was not executed.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// A caller, with the credential that has to stay valid while its request runs.
#[derive(Debug, Clone)]
pub(crate) struct Authenticated {
    pub(crate) caller: Caller,
    credential: Credential,
}

#[derive(Debug, Clone)]
enum Credential {
    /// The connection or a member's assertion, which cannot be revoked during a request.
    Implicit,
    AccessToken(TokenDigest, Option<Timestamp>),
    Jwt(OidcIdentity),
    Delegation(DelegationDigest, Option<Timestamp>),
}

impl Authenticated {
    pub(crate) fn without_credential(caller: Caller) -> Self {
        let credential = Credential::Implicit;
        Self { caller, credential }
    }

    /// Returns when the caller's token expires, if it does.
    pub(crate) fn expires(&self) -> Option<Timestamp> {
        match &self.credential {
            Credential::Implicit => None,
            Credential::AccessToken(_, expires) | Credential::Delegation(_, expires) => *expires,
            Credential::Jwt(identity) => Some(identity.expires),
        }
    }
}

/// Authenticates the requests to a metadata server.
#[derive(Debug)]
pub(crate) struct Authenticator {
    node: Arc<Deferred<MetadataNode>>,
    /// The local token, or `None` if the server runs with `--insecure`.
    local_token: Option<Arc<Token>>,
    tls: Arc<ServerTls>,
    issuers: Issuers,
    clock: Arc<dyn WallClock>,
    /// The last term in which this server, as the leader, has served a linearizable read.
    confirmed_term: AtomicU64,
}

impl Authenticator {
    pub(crate) fn new(
        node: Arc<Deferred<MetadataNode>>,
        local_token: Option<Arc<Token>>,
        tls: Arc<ServerTls>,
        issuers: Issuers,
        clock: Arc<dyn WallClock>,
    ) -> Self {
        Self {
            node,
            local_token,
            tls,
            issuers,
            clock,
            confirmed_term: AtomicU64::new(0),
        }
    }

    /// Returns the sender of a request. It is anonymous only if a member has forwarded the request.
    ///
    /// Fails with `Unauthenticated` if the credential is missing or invalid, and with `Unavailable`
    /// if it cannot be checked now.
    pub(crate) async fn authenticate(
        &self,
        peer: &Peer,
        headers: &HeaderMap,
        age: StateAge,
    ) -> Result<Authenticated, Failure> {
        if let Some(caller) = self.forwarded_caller(peer, headers)? {
            if !caller.principal.user.is_empty() {
                self.wait_until_current(age).await?;
            }
            return Ok(Authenticated::without_credential(caller));
        }
        let unnamed = |authority| {
            let caller = Caller::unnamed(authority, peer.address);
            Ok(Authenticated::without_credential(caller))
        };
        let local_token = match (&self.local_token, peer.role) {
            (None, _) | (_, Some(PeerRole::Member)) => return unnamed(Authority::System),
            (_, Some(PeerRole::BlockNode)) => return unnamed(Authority::BlockNode),
            (_, Some(PeerRole::S3Endpoint)) => {
                self.check_s3_server(peer, age).await?;
                return unnamed(Authority::S3Endpoint);
            }
            (Some(local_token), None) => local_token,
        };
        peer.require_private_connection()?;
        let header = headers.get(AUTHORIZATION);
        let text = header.and_then(|header| header.to_str().ok()?.strip_prefix("Bearer "));
        let text = text.unwrap_or_default();
        let kind = text.strip_prefix(TOKEN_PREFIX);
        let is_local = kind.is_some_and(|kind| kind.starts_with(TokenKind::Local.name()));
        if is_local || !peer.encrypted {
            local_token.check(text.as_bytes())?;
            return unnamed(Authority::System);
        }
        if text.is_empty() {
            return Err(unauthenticated(
                "this server requires an access token: set ARUSTIO_TOKEN or run `arustio login`. \
                 An administrator creates one with: arustio admin user add NAME",
            ));
        }
        if kind.is_some() {
            let token = text.parse().map_err(failure)?;
            if let Some(digest) = DelegationDigest::of(&token) {
                return self.delegation_token(&digest, peer.address, age).await;
            }
            return self.access_token(&token, peer.address, age).await;
        }
        let identity = self.issuers.verify(text, self.clock.now()).await?;
        self.wait_until_current(age).await?;
        let store = &self.node.get_or_unavailable()?.store;
        let groups = store.with_state(|state| state.granted_groups(&identity.groups));
        let principal = Principal {
            user: identity.user.clone(),
            groups: groups.map_err(failure)?,
            authority: Authority::Oidc,
        };
        let peer = peer.address;
        Ok(Authenticated {
            caller: Caller { principal, peer },
            credential: Credential::Jwt(identity),
        })
    }

    /// Returns the caller of a request that needs no credential. Its token is ignored.
    pub(crate) fn anonymous(&self, peer: &Peer, headers: &HeaderMap) -> Result<Caller, Failure> {
        if self.local_token.is_some() {
            peer.require_private_connection()?;
        }
        let forwarded = self.forwarded_caller(peer, headers)?;
        let address = forwarded.map_or(peer.address, |caller| caller.peer);
        Ok(Caller::anonymous(address))
    }

    /// Fails if the caller's token has expired or been revoked since it was authenticated.
    pub(crate) fn revalidate(&self, authenticated: &Authenticated) -> Result<(), Failure> {
        match &authenticated.credential {
            Credential::Implicit => Ok(()),
            Credential::AccessToken(digest, _) => {
                let found = self.find_user(digest, authenticated.caller.peer)?;
                found.map(drop).ok_or_else(revoked_token)
            }
            Credential::Delegation(digest, _) => {
                let found = self.find_s3_key(digest, authenticated.caller.peer)?;
                found.map(drop).ok_or_else(revoked_s3_key)
            }
            Credential::Jwt(identity) => identity.check_expiry(self.clock.now()).map_err(failure),
        }
    }

    /// Fails with `Unauthenticated` if the local state has `principal` as a blocked user.
    pub(crate) fn check_not_blocked(&self, principal: &Principal) -> Result<(), Failure> {
        let Some(name) = principal.user_name().filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let store = &self.node.get_or_unavailable()?.store;
        let is_blocked = store.with_state(|state| state.is_blocked(&name));
        if is_blocked.map_err(failure)? {
            return Err(unauthenticated(format!(
                "{name} is blocked; an administrator can run: arustio admin user unblock {quoted}",
                quoted = shell_quoted(&name)
            )));
        }
        Ok(())
    }

    /// Returns the permissions of a user according to the local state, if that is available.
    pub(crate) fn local_permissions(&self, user: &Principal) -> Option<Permissions> {
        let store = &self.node.get()?.store;
        store.with_state(|state| state.permissions(user)).ok()
    }

    /// Returns whether `caller` is an administrator according to the local state.
    pub(crate) fn is_admin(&self, caller: &Caller) -> Result<bool, Failure> {
        if caller.principal.authority == Authority::System {
            return Ok(true);
        }
        if caller.principal.authority == Authority::S3Key {
            return Ok(false);
        }
        let store = &self.node.get_or_unavailable()?.store;
        let permissions = store.with_state(|state| state.permissions(&caller.principal));
        Ok(permissions.map_err(failure)? == Permissions::Admin)
    }

    /// Fails with `PermissionDenied` if `peer` is an S3 server that an operator has removed. Only
    /// the first server can check this, because only it sees the certificate.
    async fn check_s3_server(&self, peer: &Peer, age: StateAge) -> Result<(), Failure> {
        // A removed server may still connect, because a client does not report why `Hello` failed.
        let Some(instance) = peer.s3_instance.filter(|_| age == StateAge::Current) else {
            return Ok(());
        };
        self.wait_until_current(age).await?;
        let store = &self.node.get_or_unavailable()?.store;
        let nodes = store.with_state(|state| state.query_as(&Principal::default(), &Query::Nodes));
        let is_active = |entry: &NodeEntry| entry.instance == instance && !entry.removed;
        match nodes.map_err(failure)? {
            QueryResponse::Nodes(entries) if entries.iter().any(is_active) => Ok(()),
            _ => Err(Failure::new(
                ErrorKind::PermissionDenied,
                "this S3 server was removed from the cluster; to add it again, start it with an \
                 empty data directory and a token from: arustio admin join-token --role s3",
            )),
        }
    }

    fn forwarded_caller(
        &self,
        peer: &Peer,
        headers: &HeaderMap,
    ) -> Result<Option<Caller>, Failure> {
        let Some(header) = headers.get(FORWARDED_CALLER) else {
            return Ok(None);
        };
        peer.require_member()?;
        assertion::decode(header.as_bytes(), self.local_token.is_some()).map(Some)
    }

    async fn access_token(
        &self,
        token: &BearerToken,
        peer: SocketAddr,
        age: StateAge,
    ) -> Result<Authenticated, Failure> {
        let digest = TokenDigest::of(token).ok_or_else(|| {
            unauthenticated(
                "this is not a user's access token; a join token can only be passed to \
                 arustio-server --join",
            )
        })?;
        self.wait_until_current(age).await?;
        if let Some(authenticated) = self.find_user(&digest, peer)? {
            return Ok(authenticated);
        }
        // Clients do not retry after a rejection, so it must not rest on a deposed leader's state.
        self.confirm_state(self.node.get_or_unavailable()?).await?;
        let found = self.find_user(&digest, peer)?;
        found.ok_or_else(|| unknown_token(token.ca, self.tls.fingerprint()))
    }

    /// Returns the user that has this token in the local state. Fails if the token has expired.
    fn find_user(
        &self,
        digest: &TokenDigest,
        peer: SocketAddr,
    ) -> Result<Option<Authenticated>, Failure> {
        let store = &self.node.get_or_unavailable()?.store;
        let found = store.with_state(|state| state.user_by_token(digest.id));
        let found = found.map_err(failure)?;
        let Some((user, token)) = found.filter(|(_, token)| digest.matches(&token.hash)) else {
            return Ok(None);
        };
        let now = self.clock.now();
        if let Some(expired) = token.expires.filter(|expires| *expires <= now) {
            let ago = Duration::from_secs(now.since(expired).as_secs().max(1));
            return Err(unauthenticated(format!(
                "the access token of {0} expired {1} ago; an administrator can issue a new one \
                 with: arustio admin user rotate-token {2} --expires DURATION",
                user.name,
                format_duration(ago),
                shell_quoted(&user.name),
            )));
        }
        let principal = Principal {
            user: user.name,
            groups: user.groups,
            authority: Authority::User,
        };
        Ok(Some(Authenticated {
            caller: Caller { principal, peer },
            credential: Credential::AccessToken(*digest, token.expires),
        }))
    }

    async fn delegation_token(
        &self,
        digest: &DelegationDigest,
        peer: SocketAddr,
        age: StateAge,
    ) -> Result<Authenticated, Failure> {
        self.wait_until_current(age).await?;
        if let Some(authenticated) = self.find_s3_key(digest, peer)? {
            return Ok(authenticated);
        }
        // As for an access token, a rejection must not rest on a deposed leader's state.
        self.confirm_state(self.node.get_or_unavailable()?).await?;
        self.find_s3_key(digest, peer)?.ok_or_else(revoked_s3_key)
    }

    /// Returns the user of the unexpired S3 key that has this delegation token in the local state.
    fn find_s3_key(
        &self,
        digest: &DelegationDigest,
        peer: SocketAddr,
    ) -> Result<Option<Authenticated>, Failure> {
        let store = &self.node.get_or_unavailable()?.store;
        let found = store.with_state(|state| {
            let key = state.s3_key(&digest.key_id)?;
            let found = key.map(|key| state.user(&key.user).map(|user| (key, user)));
            found.transpose()
        });
        let Some((key, user)) = found.map_err(failure)? else {
            return Ok(None);
        };
        if !digest.matches(&key.token_hash) || key.is_delegation_expired(self.clock.now()) {
            return Ok(None);
        }
        let stored = user.filter(|user| !user.is_oidc());
        let principal = Principal {
            user: key.user,
            groups: stored.map_or(key.groups, |user| user.groups),
            authority: Authority::S3Key,
        };
        Ok(Some(Authenticated {
            caller: Caller { principal, peer },
            credential: Credential::Delegation(digest.clone(), key.expires),
        }))
    }

    async fn wait_until_current(&self, age: StateAge) -> Result<(), Failure> {
        let node = self.node.get_or_unavailable()?;
        let status = node.store.status();
        let confirmed_term = self.confirmed_term.load(Ordering::Acquire);
        if status.role == RaftRole::Leader && status.term == confirmed_term {
            return Ok(());
        }
        match self.confirm_state(node).await {
            Err(failure) if age == StateAge::Current => Err(failure),
            _ => Ok(()),
        }
    }

    /// Waits until the local state includes every acknowledged change. The error makes the client
    /// try another server.
    async fn confirm_state(&self, node: &MetadataNode) -> Result<(), Failure> {
        let status = node.store.status();
        let options = ReadOptions {
            consistency: Consistency::Linearizable,
            deadline: READ_INDEX_TIMEOUT,
        };
        if status.leader.is_none() || node.store.wait_until_readable(options).await.is_err() {
            let message = "this server cannot verify the token, because it has no contact with a \
                           leader; try another server, or retry later";
            return Err(Failure::new(ErrorKind::Unavailable, message).not_leader(None));
        }
        if status.role == RaftRole::Leader {
            self.confirmed_term.store(status.term, Ordering::Release);
        }
        Ok(())
    }
}

fn unauthenticated(message: impl Into<String>) -> Failure {
    Failure::new(ErrorKind::Unauthenticated, message)
}

fn revoked_token() -> Failure {
    unauthenticated(
        "the access token is not valid: it was revoked, or its user was removed. Get a new token \
         from an administrator",
    )
}

fn revoked_s3_key() -> Failure {
    unauthenticated(
        "the S3 key has expired or was revoked, or its user was removed; get another key with: \
         arustio s3 credentials",
    )
}

fn unknown_token(token_ca: CaFingerprint, own_ca: CaFingerprint) -> Failure {
    if token_ca == own_ca {
        return revoked_token();
    }
    unauthenticated(
        "the access token belongs to another cluster, or was revoked when this cluster's CA was \
         replaced; check the address and the token",
    )
}
