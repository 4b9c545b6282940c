//! The service through which clients get block tokens from the metadata leader.
//!
//! Only the leader issues tokens, because block nodes know only its clock.

use std::sync::Arc;

use arustio_auth::block_token::BlockClaims;
use arustio_meta::state_machine::StateMachine as _;
use arustio_proto::node::v1 as wire;
use arustio_proto::node::v1::block_token_service_server::BlockTokenService;
use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::block_token::{TokenIssuer, millis};
use arustio_service::auth::caller::Caller;
use arustio_types::access::{Access, Authority, Permissions};
use arustio_types::meta::{Query, QueryResponse};
use async_trait::async_trait;
use tokio::task::coop::consume_budget;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{require_leader, unless_stopped};
use crate::deferred::Deferred;
use crate::node::MetadataNode;

/// The implementation of the block token gRPC service.
#[derive(Debug)]
pub(crate) struct BlockTokenHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) issuer: Arc<TokenIssuer>,
    pub(crate) audit: Audit,
    /// Cancelled on shutdown, which fails requests that are waiting for other members.
    pub(crate) stop: CancellationToken,
}

#[async_trait]
impl BlockTokenService for BlockTokenHandler {
    async fn issue_block_token(
        &self,
        request: Request<wire::IssueBlockTokenRequest>,
    ) -> Result<Response<wire::IssueBlockTokenResponse>, Status> {
        let caller = Caller::of(&request)?;
        let node = self.node.get_or_unavailable()?;
        require_leader(&node.store)?;
        // Compute the expiry before reading the grants. A grant that is revoked during the read
        // then still ends within one token lifetime.
        let expires = self.issuer.expiry();
        let permissions = node.permissions(&caller.principal);
        let granted = unless_stopped(&self.stop, &node.store, permissions).await?;
        let claims = BlockClaims {
            user: caller.principal.user.clone(),
            authority: caller.principal.authority,
            permissions: cache_permissions(node, caller.principal.authority, granted).await,
            expires,
        };
        let mut response = wire::IssueBlockTokenResponse {
            token: self.issuer.sign(&claims).into(),
            lifetime_millis: millis(self.issuer.lifetime),
            admin: claims.permissions == Permissions::Admin,
            ..Default::default()
        };
        let mut target = "all mounts".to_owned();
        if let Permissions::Mounts(mounts) = &claims.permissions {
            target = format!("{} of the mounts", mounts.len());
            for (mount, access) in mounts {
                match access {
                    Access::Read => response.read_mounts.push(mount.get()),
                    Access::Write => response.fill_mounts.push(mount.get()),
                }
            }
        }
        let privilege = Privilege::of(&claims.permissions).min(Privilege::Read);
        self.audit.record_as(
            privilege,
            caller,
            "block_token.issue",
            &target,
            AuditOutcome::Ok,
        );
        Ok(Response::new(response))
    }
}

/// Returns the access to cached blocks that follows from the permissions `granted`. A user may
/// supply blocks only where it could also change the files. An S3 endpoint is a server, and may
/// supply them wherever its user may read.
async fn cache_permissions(
    node: &MetadataNode,
    authority: Authority,
    mut granted: Permissions,
) -> Permissions {
    let is_writable = |mount| {
        let opened = node
            .store
            .with_state(|state| state.query(Query::OpenMount { mount }));
        matches!(opened, Ok(QueryResponse::OpenedMount { entry, .. }) if !entry.spec.readonly)
    };
    if let Permissions::Mounts(mounts) = &mut granted {
        for (mount, access) in mounts {
            consume_budget().await;
            if authority == Authority::S3Key {
                *access = Access::Write;
            } else if *access == Access::Write && !is_writable(*mount) {
                *access = Access::Read;
            }
        }
    }
    granted
}
