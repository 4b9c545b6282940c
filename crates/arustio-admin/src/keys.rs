//! Join tokens, and rotation of the cluster key from which they are derived.

use std::time::Duration;

use arustio_client::Result;
use arustio_meta_client::leader_router::{RetryPolicy, RouteTarget, request};
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_types::Timestamp;
use arustio_types::meta::join_tokens::JoinTokenChange;
use arustio_types::meta::users::AccessChange;
use arustio_types::token::BearerToken;

use crate::Admin;

/// The servers that a join token admits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum JoinRoles {
    /// Metadata servers, with any other roles. They receive the cluster key.
    Metadata,
    /// Block-only nodes. They receive only a certificate.
    Block,
    /// Servers with only the S3 role. They can resolve S3 keys, and receive no cluster key.
    S3,
    /// Servers with the block role, the S3 role, or both.
    BlockAndS3,
    /// All servers.
    Any,
}

/// A join token, as returned by [`Admin::create_join_token`]. `Debug` omits the token.
#[derive(Clone, derive_more::Debug)]
#[non_exhaustive]
#[debug("IssuedJoinToken {{ expires: {expires:?}, .. }}")]
pub struct IssuedJoinToken {
    /// The ID under which the token is listed and revoked.
    pub id: u64,
    /// The token, which is a secret.
    pub token: String,
    /// The time at which the token expires.
    pub expires: Timestamp,
    /// The address (`host:port`) of a metadata server to join.
    pub address: String,
}

/// A valid join token, as returned by [`Admin::join_tokens`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinTokenInfo {
    /// The token's ID, which is not secret.
    pub id: u64,
    /// The roles that the token admits, such as `block,s3`.
    pub roles: String,
    /// The administrator who created the token, or `system`. `None` if it was created offline, from
    /// the key file.
    pub creator: Option<String>,
    /// The time at which the token expires, or `None` if it never does.
    pub expires: Option<Timestamp>,
    /// The number of join requests that the token has admitted.
    pub uses: u64,
}

impl JoinTokenInfo {
    /// Returns whether `token` is the text of a join token with this ID.
    pub fn matches(&self, token: &str) -> bool {
        let parsed = token.parse::<BearerToken>();
        parsed.is_ok_and(|token| token.join_token_id() == Some(self.id))
    }
}

/// The result of [`Admin::rotate_key`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RotatedKey {
    /// The generation of the new key. The cluster's first key has generation 1.
    pub generation: u64,
    /// The number of metadata servers that store the new key.
    pub members: u64,
    /// The number of mount credentials that were encrypted with the new key.
    pub credentials: u64,
}

impl Admin {
    /// Creates a token with which any number of servers can join the cluster in `roles` during
    /// `lifetime`. It is revoked when the caller stops being an administrator. This method
    /// is cancel safe.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator, `InvalidArgument` if
    /// `lifetime` is zero, and `Unsupported` if the server runs with `--insecure`.
    pub async fn create_join_token(
        &self,
        roles: JoinRoles,
        lifetime: Duration,
    ) -> Result<IssuedJoinToken> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = wire::CreateJoinTokenRequest {
                metadata: matches!(roles, JoinRoles::Metadata | JoinRoles::Any),
                block: !matches!(roles, JoinRoles::Metadata | JoinRoles::S3),
                s3: !matches!(roles, JoinRoles::Metadata | JoinRoles::Block),
                lifetime: Some(lifetime.into()),
            };
            let mut client = ClusterServiceClient::new(channel);
            client.create_join_token(request(rpc, time_left)).await
        });
        let response = response
            .await
            .map_err(|failed| failed.into_query_error().during("create a join token"))?
            .value;
        Ok(IssuedJoinToken {
            id: response.id,
            token: response.token,
            expires: Timestamp::from_millis(response.expires),
            address: response.address,
        })
    }

    /// Returns the valid join tokens, in the order in which they expire. One that was created
    /// offline is listed only after its first use. This method is cancel safe.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator.
    pub async fn join_tokens(&self) -> Result<Vec<JoinTokenInfo>> {
        let call = self.call(RouteTarget::PreferLeader, RetryPolicy::Always);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::ListJoinTokensRequest {}, time_left);
            ClusterServiceClient::new(channel)
                .list_join_tokens(rpc)
                .await
        });
        let response = response
            .await
            .map_err(|failed| failed.into_query_error().during("list the join tokens"))?
            .value;
        let tokens = response.tokens.into_iter().map(|token| JoinTokenInfo {
            id: token.id,
            roles: token.roles,
            creator: token.creator,
            expires: (token.expires != i64::MAX).then_some(Timestamp::from_millis(token.expires)),
            uses: token.uses,
        });
        Ok(tokens.collect())
    }

    /// Revokes the join token with this ID. Servers that have joined with it stay in the cluster.
    ///
    /// # Errors
    /// Returns `NotFound` if there is no such token, and `Unknown` if the response was lost.
    pub async fn revoke_join_token(&self, id: u64) -> Result<()> {
        let change = AccessChange::JoinToken(JoinTokenChange::Revoke(id));
        let hint = "check with: arustio admin join-token list";
        let revoked = self.change_access(change, hint).await;
        revoked.map_err(|error| error.during("revoke the join token"))
    }

    /// Replaces the cluster key on all metadata servers while they keep serving. This revokes all
    /// join tokens. Access tokens and certificates stay valid.
    ///
    /// If the call fails or the future is dropped, the cluster keeps working, but may still accept
    /// the old key. Call this method again.
    ///
    /// # Errors
    /// Returns `PermissionDenied` unless the caller is an administrator, and `Unavailable` if a
    /// member does not respond.
    pub async fn rotate_key(&self) -> Result<RotatedKey> {
        let call = self.call(RouteTarget::Leader, RetryPolicy::IfNotExecuted);
        let response = self.router.call(call, |channel, time_left| async move {
            let rpc = request(wire::RotateKeyRequest {}, time_left);
            ClusterServiceClient::new(channel).rotate_key(rpc).await
        });
        let hint = "it is safe to run `arustio admin rotate-key` again";
        let response = response
            .await
            .map_err(|failed| failed.into_mutation_error(hint).during("rotate the key"))?
            .value;
        Ok(RotatedKey {
            generation: response.generation,
            members: response.members,
            credentials: response.credentials,
        })
    }
}
