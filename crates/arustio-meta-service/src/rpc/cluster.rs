//! The cluster service: admits servers, issues join tokens and certificates, and rotates the
//! cluster key.
//!
//! The RPC table has already checked the kind of caller. `Join` is open to anyone, so it verifies
//! the join token before it does anything else.

mod join_tokens;
mod joining;
mod rotation;
mod s3_servers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::join_token::{self, JoinRole};
use arustio_meta::consensus::Membership;
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_server::ClusterService;
use arustio_proto::cluster::v1::join_request::Role as RequestedRole;
use arustio_proto::cluster::v1::join_response::Credentials as Granted;
use arustio_proto::failure::Failure;
use arustio_service::auth::audit::{Audit, AuditOutcome, Privilege};
use arustio_service::auth::caller::Caller;
use arustio_service::auth::peer::Peer;
use arustio_service::auth::tls::ServerTls;
use arustio_types::access::{Authority, OIDC_PREFIX};
use arustio_types::meta::join_tokens::JoinTokenChange;
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::unit::format_duration;
use arustio_types::{ErrorKind, NodeId};
use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{map_store_result, require_leader, required, stopping_error};
use crate::deferred::Deferred;
use crate::node::MetadataNode;
use crate::raft::handshake::PeerHandshake;

/// Timeout for each Raft log entry that a request of this service proposes.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The implementation of the cluster gRPC service.
#[derive(Debug)]
pub(crate) struct ClusterHandler {
    pub(crate) node: Arc<Deferred<MetadataNode>>,
    pub(crate) handshake: Arc<PeerHandshake>,
    pub(crate) tls: Arc<ServerTls>,
    /// Whether the server runs with `--insecure`, and so cannot tell administrators from others.
    pub(crate) insecure: bool,
    pub(crate) audit: Audit,
    /// Cancelled on shutdown, which fails requests that are waiting for other members.
    pub(crate) stop: CancellationToken,
    /// Has one permit. It serializes admissions, promotions and key rotations on the leader.
    pub(crate) exclusive: Semaphore,
    /// The learners that have requested their promotion from this server.
    pub(crate) candidates: Mutex<BTreeSet<NodeId>>,
}

#[async_trait]
impl ClusterService for ClusterHandler {
    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let caller = Caller::of(&request)?.clone();
        let peer = Peer::of(&request)?;
        let request = request.into_inner();
        let (privilege, target) = match &request.role {
            Some(RequestedRole::MemberAddress(address)) => {
                (Privilege::Admin, format!("metadata {address}"))
            }
            Some(RequestedRole::S3(server)) => (Privilege::Write, format!("s3 {}", server.address)),
            Some(RequestedRole::BlockPublicKey(_)) | None => (Privilege::Write, "block".to_owned()),
        };
        let token = join_token::parse(&request.token).ok();
        let target = match token.and_then(|token| token.join_token_id()) {
            Some(id) => format!("{target} with token {id:016x}"),
            None => target,
        };
        let work = self.unless_stopped(self.admit(peer, request));
        let work = self
            .audit
            .run_as(privilege, &caller, "cluster.join", target, work);
        Ok(Response::new(work.await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<wire::RenewCertificateRequest>,
    ) -> Result<Response<wire::BlockCredentials>, Status> {
        let caller = Caller::of(&request)?;
        let peer = Peer::of(&request)?;
        let target = peer
            .block_instance
            .or(peer.s3_instance)
            .map(|instance| format!("{instance:032x}"));
        let work = self.unless_stopped(self.renew(peer, &request.get_ref().public_key));
        let action = "cluster.renew_certificate";
        let work = self.audit.run_as(
            Privilege::Write,
            caller,
            action,
            target.unwrap_or_default(),
            work,
        );
        Ok(Response::new(work.await?))
    }

    async fn issue_s3_certificate(
        &self,
        request: Request<wire::IssueS3CertificateRequest>,
    ) -> Result<Response<wire::BlockCredentials>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.get_ref();
        let action = "cluster.s3_certificate";
        let target = request.names.join(",");
        let work = async { self.certify_s3_names(request) };
        let work = self
            .audit
            .run_as(Privilege::Write, caller, action, target, work);
        Ok(Response::new(work.await?))
    }

    async fn create_join_token(
        &self,
        request: Request<wire::CreateJoinTokenRequest>,
    ) -> Result<Response<wire::CreateJoinTokenResponse>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.get_ref();
        let roles = [
            request.metadata.then_some(JoinRole::Metadata),
            request.block.then_some(JoinRole::Block),
            request.s3.then_some(JoinRole::S3),
        ];
        let roles: Vec<JoinRole> = roles.into_iter().flatten().collect();
        let lifetime: Duration = request.lifetime.map(Into::into).unwrap_or_default();
        let names: Vec<&str> = roles.iter().map(|role| role.name()).collect();
        let target = format!("{} for {}", names.join(","), format_duration(lifetime));
        let action = "cluster.join_token";
        let mut record = self.audit.start(Privilege::Admin, caller, action, target);
        let issued = self
            .unless_stopped(self.issue_token(caller, &roles, lifetime))
            .await;
        if let Ok(issued) = &issued {
            record.target += &format!(" with ID {:016x}", issued.id);
        }
        record.finish(Some(AuditOutcome::of(&issued)));
        Ok(Response::new(issued?))
    }

    async fn list_join_tokens(
        &self,
        _: Request<wire::ListJoinTokensRequest>,
    ) -> Result<Response<wire::ListJoinTokensResponse>, Status> {
        let work = self.unless_stopped(self.valid_tokens());
        Ok(Response::new(work.await?))
    }

    async fn rotate_key(
        &self,
        request: Request<wire::RotateKeyRequest>,
    ) -> Result<Response<wire::RotateKeyResponse>, Status> {
        let caller = Caller::of(&request)?;
        let work = self.unless_stopped(self.rotate());
        let work = self
            .audit
            .run(caller, "cluster.rotate_key", String::new(), work);
        Ok(Response::new(work.await?))
    }

    async fn request_promotion(
        &self,
        request: Request<wire::RequestPromotionRequest>,
    ) -> Result<Response<wire::RequestPromotionResponse>, Status> {
        let work = self.unless_stopped(async {
            let learner = NodeId::new(request.get_ref().member);
            self.promote(Caller::of(&request)?, learner).await?;
            Ok(wire::RequestPromotionResponse {})
        });
        Ok(Response::new(work.await?))
    }

    async fn update_keys(
        &self,
        request: Request<wire::UpdateKeysRequest>,
    ) -> Result<Response<wire::UpdateKeysResponse>, Status> {
        let caller = Caller::of(&request)?;
        let peer = Peer::of(&request)?;
        let request = request.get_ref();
        let step = wire::Step::try_from(request.step).map_or("unknown", |step| step.as_str_name());
        let step = step.trim_start_matches("STEP_").to_lowercase();
        let target = format!("{step} generation {}", request.generation);
        let work = self.unless_stopped(self.apply_step(request, Some(peer)));
        let work = self.audit.run(caller, "cluster.update_keys", target, work);
        Ok(Response::new(work.await?))
    }
}

impl ClusterHandler {
    async fn admit(
        &self,
        peer: Peer,
        request: wire::JoinRequest,
    ) -> Result<wire::JoinResponse, Failure> {
        if !peer.encrypted {
            let message = "a server can join only over TLS";
            return Err(Failure::new(ErrorKind::Unauthenticated, message));
        }
        let node = self.node.get_or_unavailable()?;
        let requested = required(request.role.as_ref(), "the role")?;
        let role = match requested {
            RequestedRole::MemberAddress(_) => JoinRole::Metadata,
            RequestedRole::BlockPublicKey(_) => JoinRole::Block,
            RequestedRole::S3(_) => JoinRole::S3,
        };
        let token_id = self.check_token(&request.token, role).await?;
        let instance = request.instance.map(u128::from).filter(|id| *id != 0);
        let instance = required(instance, "the instance")?;
        let credentials = match requested {
            RequestedRole::MemberAddress(address) => {
                if self.tls.authority().is_none() && !request.has_certificate_files {
                    return Err(joining::certificate_files_required());
                }
                let _exclusive = self.lock().await?;
                // A rotation may have revoked the token while this request waited for it to finish.
                self.check_token(&request.token, role).await?;
                Granted::Member(joining::add_member(node, instance, address).await?)
            }
            RequestedRole::BlockPublicKey(key) => {
                joining::check_not_removed(node, instance).await?;
                Granted::Block(self.certify(instance, key)?)
            }
            RequestedRole::S3(server) => {
                Granted::Block(self.add_s3_server(instance, server).await?)
            }
        };
        self.propose_on_leader(JoinTokenChange::Use(token_id))
            .await?;
        Ok(wire::JoinResponse {
            credentials: Some(credentials),
        })
    }

    async fn issue_token(
        &self,
        caller: &Caller,
        roles: &[JoinRole],
        lifetime: Duration,
    ) -> Result<wire::CreateJoinTokenResponse, Failure> {
        if self.insecure {
            let message = "a server with --insecure issues no join tokens; add servers with \
                           cluster.members, or restart it without --insecure";
            return Err(Failure::new(ErrorKind::Unsupported, message));
        }
        if roles.is_empty() || lifetime.is_zero() {
            let message = "a join token needs a role and a lifetime that is greater than 0";
            return Err(Failure::new(ErrorKind::InvalidArgument, message));
        }
        let user = &caller.principal.user;
        let creator = match caller.principal.authority {
            Authority::System => SYSTEM_USER.to_owned(),
            Authority::Oidc => format!("{OIDC_PREFIX}{user}"),
            _ => user.clone(),
        };
        let node = self.node.get_or_unavailable()?;
        let ca = self.tls.fingerprint();
        let (token, claims) = node.create_join_token(ca, creator, roles, lifetime).await?;
        Ok(wire::CreateJoinTokenResponse {
            token: token.reveal(),
            id: claims.id,
            expires: claims.expires.millis(),
            address: self.handshake.me.address.clone(),
        })
    }

    /// Waits until no other admission, promotion or rotation is in progress on this server.
    async fn lock(&self) -> Result<SemaphorePermit<'_>, Failure> {
        self.exclusive.acquire().await.map_err(|_| stopping_error())
    }

    /// Runs `work`, and fails it if this server stops first. All requests are safe to retry.
    fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> impl Future<Output = Result<T, Failure>> {
        let work = self.stop.run_until_cancelled(Box::pin(work));
        async move { work.await.unwrap_or_else(|| Err(stopping_error())) }
    }
}

/// Returns the latest committed membership. Fails unless this server is the leader.
async fn membership_on_leader(node: &MetadataNode) -> Result<Arc<Membership>, Failure> {
    require_leader(&node.store)?;
    node.catch_up().await?;
    Ok(map_store_result(&node.store, node.store.group_status().await)?.membership)
}
