//! Administration of users, access tokens and grants.
//!
//! A change is retried only if it was certainly not applied, because a late retry could undo
//! another administrator's change. Dropping a future does not cancel its change.

use std::time::Duration;

use arustio_client::{FsError, Result};
use arustio_meta_client::identity::{decode_grants, invalid_response};
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_meta_client::unexpected;
use arustio_proto::convert::{self, MAX_OUTCOME_BYTES};
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::users::v1 as wire;
use arustio_proto::users::v1::user_service_client::UserServiceClient;
use arustio_transport::net::Channel;
use arustio_types::access::Access;
use arustio_types::meta::users::{AccessChange, Grant, Grantee};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{FsPath, Timestamp};

use crate::{Admin, deadline_millis};

/// The maximum size of a list of users or grants, in bytes.
const MAX_LIST_BYTES: usize = 4 * MAX_OUTCOME_BYTES;
const CHECK_USERS_HINT: &str = "check with `arustio admin user list`";
const CHECK_GRANTS_HINT: &str = "check with `arustio admin grants`";

/// A user to create with [`Admin::add_user`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewUser {
    /// The user's name. `oidc:NAME` gives groups or administrator rights to an OIDC user.
    pub name: String,
    /// Whether the user administers the cluster and has full access to every mount.
    pub admin: bool,
    /// The groups whose grants the user has.
    pub groups: Vec<String>,
    /// How long the user's first token is valid. `None` means 365 days, and [`Duration::MAX`] that
    /// it never expires.
    pub token_lifetime: Option<Duration>,
}

impl NewUser {
    /// Describes a user without groups or administrator rights, whose token is valid for 365 days.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            admin: false,
            groups: Vec::new(),
            token_lifetime: None,
        }
    }

    /// Sets whether the user is an administrator.
    #[must_use]
    pub fn admin(self, admin: bool) -> Self {
        Self { admin, ..self }
    }

    /// Sets the user's groups.
    #[must_use]
    pub fn groups(self, groups: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let groups = groups.into_iter().map(Into::into).collect();
        Self { groups, ..self }
    }

    /// Sets how long the user's first token is valid.
    #[must_use]
    pub fn token_lifetime(mut self, lifetime: impl Into<Option<Duration>>) -> Self {
        self.token_lifetime = lifetime.into();
        self
    }
}

/// A new access token. The cluster stores only its hash, so it cannot be retrieved again. `Debug`
/// omits the secret.
#[derive(Clone, derive_more::Debug)]
#[debug("IssuedToken(expires {expires:?})")]
pub struct IssuedToken {
    text: String,
    /// When the token expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
}

impl IssuedToken {
    /// Returns the token, which is a secret.
    pub fn reveal(&self) -> &str {
        &self.text
    }

    fn from_wire(token: wire::NewToken) -> Self {
        Self {
            text: token.text,
            expires: token.expires.map(Timestamp::from_millis),
        }
    }
}

/// A user, as returned by [`Admin::users`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserSummary {
    /// The user's name.
    pub name: String,
    /// Whether the user administers the cluster.
    pub admin: bool,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The user's access tokens, oldest first. Some may have expired.
    pub tokens: Vec<TokenSummary>,
    /// Whether every request of the user is rejected.
    pub blocked: bool,
}

/// An access token, without its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenSummary {
    /// The token's ID.
    pub id: u64,
    /// When the token expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
}

impl Admin {
    /// Creates a user, and returns its access token. An OIDC user gets none.
    ///
    /// # Errors
    /// Returns `AlreadyExists` if the name is taken, `InvalidArgument` for an invalid name, and
    /// `Unknown` if the response was lost. If the user exists after that, rotate its token.
    pub async fn add_user(&self, user: &NewUser) -> Result<Option<IssuedToken>> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::AddUserRequest {
                name: user.name.clone(),
                admin: user.admin,
                groups: user.groups.clone(),
                lifetime_millis: user.token_lifetime.map(millis),
            };
            service(channel).add_user(request(rpc, time_left)).await
        });
        let response = response.await.map_err(|failed| {
            let error = failed.into_mutation_error(CHECK_USERS_HINT);
            error.during("add the user")
        })?;
        Ok(response.value.token.map(IssuedToken::from_wire))
    }

    /// Issues a new access token for the user `name`, which is valid for `lifetime`. With
    /// [`Duration::MAX`] it never expires, and with `None` it expires when the user's newest token
    /// does. The other tokens stay valid for at most `keep_old`; zero revokes them immediately.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such user, `InvalidArgument` if `lifetime` is `None` and
    /// the newest token has expired, and `Unknown` if the response was lost.
    pub async fn rotate_token(
        &self,
        name: &str,
        lifetime: Option<Duration>,
        keep_old: Duration,
    ) -> Result<IssuedToken> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::RotateTokenRequest {
                name: name.to_owned(),
                lifetime_millis: lifetime.map(millis),
                keep_old_millis: millis(keep_old),
            };
            service(channel).rotate_token(request(rpc, time_left)).await
        });
        let response = response.await.map_err(|failed| {
            let error = failed.into_mutation_error(CHECK_USERS_HINT);
            error.during("rotate the token")
        })?;
        let token = response.value.token.map(IssuedToken::from_wire);
        token.ok_or_else(|| invalid_response("it has no token"))
    }

    /// Sets whether the user `name` is an administrator, and replaces its groups. `None` leaves that
    /// property unchanged. The user keeps its tokens and its own grants.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such user, `InvalidArgument` for an invalid group, and
    /// `Unknown` if the response was lost.
    pub async fn update_user(
        &self,
        name: &str,
        admin: Option<bool>,
        groups: Option<Vec<String>>,
    ) -> Result<()> {
        let change = AccessChange::UpdateUser {
            name: name.to_owned(),
            admin,
            groups,
        };
        let updated = self.change_access(change, CHECK_USERS_HINT).await;
        updated.map_err(|error| error.during("update the user"))
    }

    /// Removes a user with its tokens, S3 keys and grants. Its requests fail from then on.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such user, and `Unknown` if the response was lost.
    pub async fn remove_user(&self, name: &str) -> Result<()> {
        let name = name.to_owned();
        let removed = self.change_access(AccessChange::RemoveUser { name }, CHECK_USERS_HINT);
        let removed = removed.await;
        removed.map_err(|error| error.during("remove the user"))
    }

    /// Returns the URI of the store that is mounted at `path`, or `None` if that is not a mount
    /// point. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if there is no leader.
    pub async fn store_uri(&self, path: &FsPath) -> Result<Option<String>> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = meta::QueryRequest {
                query: Some((&Query::Mounts).into()),
                ..Default::default()
            };
            let service = MetadataServiceClient::new(channel);
            let mut service = service.max_decoding_message_size(MAX_LIST_BYTES);
            service.query(request(rpc, time_left)).await
        });
        let response = response.await.map_err(|failed| failed.into_query_error())?;
        let result = response.value.result.unwrap_or_default();
        match QueryResponse::try_from(result).map_err(invalid_response)? {
            QueryResponse::Mounts(mounts) => {
                let mut specs = mounts.into_iter().map(|mount| mount.spec);
                Ok(specs.find(|spec| spec.path == *path).map(|spec| spec.uri))
            }
            other => Err(unexpected("list the mounts", &other)),
        }
    }

    /// Blocks or unblocks a user. Every request of a blocked user fails, whatever its groups and
    /// grants are. An OIDC user is named `oidc:NAME`, and needs no record to be blocked.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such user, and `Unknown` if the response was lost.
    pub async fn set_blocked(&self, name: &str, blocked: bool) -> Result<()> {
        let name = name.to_owned();
        let change = AccessChange::SetBlocked { name, blocked };
        let updated = self.change_access(change, CHECK_USERS_HINT).await;
        updated.map_err(|error| error.during("update the user"))
    }

    /// Returns all users, sorted by name. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if there is no leader.
    pub async fn users(&self) -> Result<Vec<UserSummary>> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::ListUsersRequest {}, time_left);
            service(channel).list_users(rpc).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during("list the users"))?;
        let token = |token: &wire::TokenEntry| TokenSummary {
            id: token.id,
            expires: token.expires.map(Timestamp::from_millis),
        };
        let users = response.value.users.into_iter().map(|user| UserSummary {
            tokens: user.tokens.iter().map(token).collect(),
            name: user.name,
            admin: user.admin,
            blocked: user.blocked,
            groups: user.groups,
        });
        Ok(users.collect())
    }

    /// Gives a user or group `access` to the mount at `path`, replacing its previous grant there.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such user or `path` is not a mount point, and `Unknown` if
    /// the response was lost.
    pub async fn grant(&self, grantee: &Grantee, path: &FsPath, access: Access) -> Result<()> {
        let change = AccessChange::Grant {
            grantee: grantee.clone(),
            path: path.clone(),
            access,
        };
        let granted = self.change_access(change, CHECK_GRANTS_HINT).await;
        granted.map_err(|error| error.at(path).during("grant access to"))
    }

    /// Removes the grant of a user or group on the mount at `path`. A user keeps the grants of its
    /// groups.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such grant, and `Unknown` if the response was lost.
    pub async fn revoke(&self, grantee: &Grantee, path: &FsPath) -> Result<()> {
        let change = AccessChange::Revoke {
            grantee: grantee.clone(),
            path: path.clone(),
        };
        let revoked = self.change_access(change, CHECK_GRANTS_HINT).await;
        revoked.map_err(|error| error.at(path).during("revoke access to"))
    }

    /// Returns all grants, sorted by grantee and mount point. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `Unavailable` if there is no leader.
    pub async fn grants(&self) -> Result<Vec<Grant>> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::ListGrantsRequest {}, time_left);
            service(channel).list_grants(rpc).await
        });
        let response = response.await;
        let response =
            response.map_err(|failed| failed.into_query_error().during("list the grants"))?;
        decode_grants(response.value.grants)
    }

    pub(crate) async fn change_access(&self, change: AccessChange, check_hint: &str) -> Result<()> {
        let command = &convert::encode_command_with_secrets(&Command::ChangeAccess(change));
        let call = self.call(RouteTarget::Leader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let context = RequestContext {
                deadline: Duration::from_millis(deadline_millis(time_left)),
                ..RequestContext::default()
            };
            let rpc = meta::ProposeRequest {
                context: Some((&context).into()),
                command: command.clone().into(),
                more: Vec::new(),
            };
            let mut service = MetadataServiceClient::new(channel);
            service.propose(request(rpc, time_left)).await
        });
        let response = response.await;
        let response = response.map_err(|failed| failed.into_mutation_error(check_hint))?;
        match convert::decode_outcome(&response.value.outcome).map_err(invalid_response)? {
            Outcome::Done => Ok(()),
            Outcome::Rejected(rejection) => Err(FsError::from_rejection(rejection)),
            other => Err(unexpected("change users and grants", &other)),
        }
    }
}

fn service(channel: Channel) -> UserServiceClient<Channel> {
    UserServiceClient::new(channel).max_decoding_message_size(MAX_LIST_BYTES)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
