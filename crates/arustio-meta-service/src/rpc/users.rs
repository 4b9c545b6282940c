//! The user service, which issues access tokens and lists users and grants.
//!
//! A token is generated on the leader and returned once. Only its hash enters the Raft log.

use std::sync::Arc;
use std::time::Duration;

use arustio_auth::access_token;
use arustio_meta::leader::PendingProposal;
use arustio_meta::namespace::Namespace;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_proto::convert::encode_access;
use arustio_proto::failure::Failure;
use arustio_proto::users::v1 as wire;
use arustio_proto::users::v1::user_service_server::UserService;
use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_service::auth::tls::ServerTls;
use arustio_service::error::failure;
use arustio_service::random::random;
use arustio_types::access::{Authority, OIDC_PREFIX, Permissions};
use arustio_types::meta::users::{AccessChange, Grant, Grantee, TokenRecord, User};
use arustio_types::meta::{Command, RequestContext};
use arustio_types::{ErrorKind, Timestamp, WallClock};
use async_trait::async_trait;
use tonic::{Request, Response, Status};

use super::access::wait_out;
use super::audit_entries::CommandRecord;
use super::{map_store_result, require_done};
use crate::deferred::Deferred;
use crate::identity::admission::TokenExpiry;
use crate::node::MetadataNode;

/// The default lifetime of a new user's access token, 365 days. It outlasts any job, and ends the
/// tokens that an operator has lost track of.
const DEFAULT_LIFETIME_MILLIS: u64 = 365 * 24 * 3_600 * 1_000;

/// The implementation of the user gRPC service.
#[derive(Debug)]
pub(crate) struct UserHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) tls: Arc<ServerTls>,
    pub(crate) clock: Arc<dyn WallClock>,
    /// The web console, or `None` if it is disabled.
    pub(crate) console: Option<LoginCallback>,
    pub(crate) audit: Audit,
}

#[async_trait]
impl UserService for UserHandler {
    async fn who_am_i(
        &self,
        request: Request<wire::WhoAmIRequest>,
    ) -> Result<Response<wire::WhoAmIResponse>, Status> {
        let expires = request.extensions().get::<TokenExpiry>();
        let caller = Caller::of(&request)?;
        let store = self.current_store().await?;
        Ok(Response::new(wire::WhoAmIResponse {
            expires: expires.map(|expires| expires.0.millis()),
            ca: self.tls.fingerprint().to_string(),
            ..store.with_state(|state| describe_caller(state, caller))?
        }))
    }

    async fn add_user(
        &self,
        request: Request<wire::AddUserRequest>,
    ) -> Result<Response<wire::AddUserResponse>, Status> {
        let message = request.get_ref();
        let mut user = User {
            name: message.name.clone(),
            admin: message.admin,
            groups: message.groups.clone(),
            tokens: Vec::new(),
        };
        let mut token = None;
        // An OIDC user gets no token. If the request has a lifetime anyway, add one, so that
        // the state machine rejects the user and gives the reason.
        if !user.is_oidc() || message.lifetime_millis.is_some() {
            let expires =
                self.expiry(message.lifetime_millis.unwrap_or(DEFAULT_LIFETIME_MILLIS))?;
            let (new, record) = self.generate_token(expires)?;
            user.tokens.push(record);
            token = Some(new);
        }
        let change = AccessChange::AddUser(user);
        self.apply(Caller::of(&request)?, change).await?;
        Ok(Response::new(wire::AddUserResponse { token }))
    }

    async fn rotate_token(
        &self,
        request: Request<wire::RotateTokenRequest>,
    ) -> Result<Response<wire::RotateTokenResponse>, Status> {
        let message = request.get_ref();
        let expires = match message.lifetime_millis {
            Some(millis) => self.expiry(millis)?,
            None => self.inherited_expiry(&message.name).await?,
        };
        let (new, token) = self.generate_token(expires)?;
        let name = message.name.clone();
        let change = match message.keep_old_millis {
            0 => AccessChange::AddToken {
                name,
                token,
                revoke_others: true,
            },
            millis => AccessChange::RotateToken {
                name,
                token,
                others_expire: self.after(millis),
            },
        };
        self.apply(Caller::of(&request)?, change).await?;
        Ok(Response::new(wire::RotateTokenResponse {
            token: Some(new),
        }))
    }

    async fn list_users(
        &self,
        _: Request<wire::ListUsersRequest>,
    ) -> Result<Response<wire::ListUsersResponse>, Status> {
        let users = self.current_store().await?.with_state(|state| {
            let users = state.users().map_err(failure)?.into_iter();
            users
                .map(|user| encode_user(state, user))
                .collect::<Result<_, Failure>>()
        })?;
        Ok(Response::new(wire::ListUsersResponse { users }))
    }

    async fn list_grants(
        &self,
        _: Request<wire::ListGrantsRequest>,
    ) -> Result<Response<wire::ListGrantsResponse>, Status> {
        let grants = self.current_store().await?.with_state(Namespace::grants);
        Ok(Response::new(wire::ListGrantsResponse {
            grants: grants.map_err(failure)?.iter().map(encode_grant).collect(),
        }))
    }

    async fn create_console_login(
        &self,
        request: Request<wire::CreateConsoleLoginRequest>,
    ) -> Result<Response<wire::CreateConsoleLoginResponse>, Status> {
        let caller = Caller::of(&request)?;
        let console = self.console.as_ref().ok_or_else(|| {
            let message = "the console is disabled on this server; set console.enabled, or \
                               select another server with --server";
            Failure::new(ErrorKind::Unsupported, message)
        })?;
        let node = self.node.get_or_unavailable()?;
        let is_admin = node.local_permissions(&caller.principal)? == Permissions::Admin;
        let header = request.metadata().get("authorization");
        let token = header.and_then(|header| header.to_str().ok()?.strip_prefix("Bearer "));
        let login = (console.0)(caller, token, is_admin);
        let outcome = AuditOutcome::of(&login);
        self.audit.record(caller, "console.login", "", outcome);
        Ok(Response::new(login?))
    }
}

impl UserHandler {
    /// Returns the metadata store, once its state includes every acknowledged change.
    async fn current_store(&self) -> Result<&Consensus<Namespace>, Failure> {
        let node = self.node.get_or_unavailable()?;
        node.catch_up().await?;
        Ok(&node.store)
    }

    fn after(&self, millis: u64) -> Timestamp {
        self.clock.now().plus(Duration::from_millis(millis))
    }

    /// Returns when a new token with this lifetime expires, or `None` for `u64::MAX`.
    fn expiry(&self, lifetime_millis: u64) -> Result<Option<Timestamp>, Failure> {
        if lifetime_millis == 0 {
            let message = "a token's lifetime must be greater than 0; for no expiry, pass \
                           --expires never";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
        Ok((lifetime_millis != u64::MAX).then(|| self.after(lifetime_millis)))
    }

    /// Returns the expiry of the user's newest token, which is the one that an administrator chose:
    /// a rotation shortens only the older ones. Fails if that time has passed.
    async fn inherited_expiry(&self, name: &str) -> Result<Option<Timestamp>, Failure> {
        let store = self.current_store().await?;
        let user = store.with_state(|state| state.user(name));
        let user = user.map_err(failure)?;
        let expires = user.and_then(|user| user.tokens.last()?.expires);
        if expires.is_some_and(|at| at <= self.clock.now()) {
            let message = format!(
                "the token of {name} has expired, so the new one needs a lifetime (library: \
                 `lifetime`, CLI: --expires 90d or --expires never)"
            );
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
        Ok(expires)
    }

    fn generate_token(
        &self,
        expires: Option<Timestamp>,
    ) -> Result<(wire::NewToken, TokenRecord), Failure> {
        let random = random().map_err(failure)?;
        let (token, digest) = access_token::create(self.tls.fingerprint(), random);
        let record = TokenRecord {
            id: digest.id,
            hash: digest.hash,
            expires,
        };
        let token = wire::NewToken {
            text: token.reveal(),
            expires: record.expires.map(Timestamp::millis),
        };
        Ok((token, record))
    }

    async fn apply(&self, caller: &Caller, change: AccessChange) -> Result<(), Failure> {
        let node = self.node.get_or_unavailable()?;
        let store = &*node.store;
        let context = RequestContext {
            now: self.clock.now(),
            principal: caller.principal.clone(),
            ..RequestContext::default()
        };
        let command = Command::ChangeAccess(change);
        let record = CommandRecord::start(&self.audit, caller, Privilege::Admin, &command);
        let result = map_store_result(store, store.propose(context, command).await);
        record.finish(result.as_ref().map(|proposed| &proposed.outcome));
        let mut outcome = result?.outcome;
        wait_out(node.after_apply(PendingProposal::new(caller.principal.clone()), &mut outcome))
            .await;
        require_done(outcome.into_visible(), "a change to a user")
    }
}

/// Returns the caller's names, as grants spell them, and the grants that apply to it.
fn describe_caller(state: &Namespace, caller: &Caller) -> Result<wire::WhoAmIResponse, Failure> {
    let admin = state.permissions(&caller.principal).map_err(failure)? == Permissions::Admin;
    let mut principal = caller.principal.clone();
    if principal.authority == Authority::Oidc {
        for name in principal.groups.iter_mut().chain([&mut principal.user]) {
            name.insert_str(0, OIDC_PREFIX);
        }
        let record = state.user(&principal.user).map_err(failure)?;
        let groups = record.into_iter().flat_map(|user| user.groups);
        principal.groups.extend(groups);
    }
    let mut grants = Vec::new();
    if !admin {
        let groups = principal.groups.iter().cloned().map(Grantee::Group);
        let grantees = groups
            .chain([Grantee::User(principal.user.clone())])
            .collect();
        let own = state.grants_of(&grantees).map_err(failure)?;
        grants.extend(own.iter().map(encode_grant));
    }
    Ok(wire::WhoAmIResponse {
        principal: Some((&principal).into()),
        admin,
        grants,
        ..wire::WhoAmIResponse::default()
    })
}

fn encode_user(state: &Namespace, user: User) -> Result<wire::UserEntry, Failure> {
    let tokens = user.tokens.iter().map(|token| wire::TokenEntry {
        id: token.id,
        expires: token.expires.map(Timestamp::millis),
    });
    Ok(wire::UserEntry {
        blocked: state.is_blocked(&user.name).map_err(failure)?,
        tokens: tokens.collect(),
        name: user.name,
        admin: user.admin,
        groups: user.groups,
    })
}

fn encode_grant(grant: &Grant) -> wire::GrantEntry {
    wire::GrantEntry {
        grantee: Some((&grant.grantee).into()),
        mount: grant.mount.get(),
        path: grant.path.to_string(),
        access: encode_access(grant.access),
    }
}

/// Creates a login URL of the web console.
#[derive(derive_more::Debug)]
#[debug("LoginCallback {{ .. }}")]
pub struct LoginCallback(Box<CreateLogin>);

type CreateLogin = dyn Fn(&Caller, Option<&str>, bool) -> LoginResult + Send + Sync;
type LoginResult = Result<wire::CreateConsoleLoginResponse, Failure>;

impl LoginCallback {
    /// Wraps a function that takes the caller, the token of its request, and whether the caller is
    /// an administrator.
    pub fn new(
        create: impl Fn(&Caller, Option<&str>, bool) -> LoginResult + Send + Sync + 'static,
    ) -> Self {
        Self(Box::new(create))
    }
}
