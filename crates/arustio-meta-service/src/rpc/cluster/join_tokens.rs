//! Creates, lists and checks join tokens.
//!
//! A join checks its token before it changes anything, and commits the token's use before it
//! responds. So a join also fails if its token is revoked while the request is in progress.

use std::time::Duration;

use arustio_auth::join_token::{self, JoinClaims, JoinRole, JoinTokenError};
use arustio_meta::MetadataStore as _;
use arustio_meta::namespace::Namespace;
use arustio_proto::cluster::v1 as wire;
use arustio_proto::convert;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1::ProposeRequest;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_service::error::failure;
use arustio_service::net::dial::context;
use arustio_service::random::random;
use arustio_types::meta::Command;
use arustio_types::meta::join_tokens::{JoinTokenChange, JoinTokenRecord};
use arustio_types::meta::users::AccessChange;
use arustio_types::token::{BearerToken, CaFingerprint};
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use tokio::time::timeout;

use super::{ClusterHandler, PROPOSAL_TIMEOUT};
use crate::node::MetadataNode;
use crate::rpc::{map_store_result, require_done, require_leader};

/// What error messages call a [`JoinTokenChange`].
const CHANGE_NAME: &str = "a change to a join token";

impl MetadataNode {
    /// Records a new join token of `creator`, and returns it. Only the leader can do so.
    pub(crate) async fn create_join_token(
        &self,
        ca: CaFingerprint,
        creator: String,
        roles: &[JoinRole],
        lifetime: Duration,
    ) -> Result<(BearerToken, JoinClaims), Failure> {
        let claims = JoinClaims {
            id: u64::from_be_bytes(random()?),
            roles: roles.to_vec(),
            expires: SystemClock.now().plus(lifetime),
            is_offline: false,
        };
        let ring = self.key_store.ring();
        let record = claims.record(&ring.current, Some(creator));
        let key_ids = key_ids(self);
        propose(self, JoinTokenChange::Add { record, key_ids }).await?;
        Ok((join_token::issue(&ring, ca, &claims), claims))
    }
}

impl ClusterHandler {
    /// Returns the tokens that admit servers now, in the order in which they expire.
    pub(super) async fn valid_tokens(&self) -> Result<wire::ListJoinTokensResponse, Failure> {
        let node = self.node.get_or_unavailable()?;
        node.catch_up().await?;
        let records = node.store.with_state(Namespace::join_tokens);
        let mut records = records.map_err(failure)?;
        let key_ids = key_ids(node);
        let now = SystemClock.now();
        records.retain(|record| !record.revoked && !record.is_obsolete(now, &key_ids));
        records.sort_by_key(|record| record.expires);
        Ok(wire::ListJoinTokensResponse {
            tokens: records.iter().map(Into::into).collect(),
        })
    }

    /// Checks that the token `text` admits a server in `role`, and returns its ID. Adds the record
    /// of an offline token that has none yet.
    pub(super) async fn check_token(&self, text: &str, role: JoinRole) -> Result<u64, Failure> {
        let node = self.node.get_or_unavailable()?;
        let ring = node.key_store.ring();
        let ca = self.tls.fingerprint();
        let verified = join_token::verify(&ring, ca, text, role, SystemClock.now());
        let (claims, key) = verified.map_err(failure)?;
        node.catch_up().await?;
        let stored = node.store.with_state(|state| state.join_token(claims.id));
        match stored.map_err(failure)? {
            Some(JoinTokenRecord { revoked: false, .. }) => {}
            None if claims.is_offline => {
                let record = claims.record(&key, None);
                let key_ids = key_ids(node);
                self.propose_on_leader(JoinTokenChange::Add { record, key_ids })
                    .await?;
            }
            _ => return Err(failure(JoinTokenError::Revoked)),
        }
        Ok(claims.id)
    }

    /// Commits `change`. A follower sends it to the leader, which the joining server may be unable
    /// to reach. A transport error is reported as `Unavailable`, so that the join is retried.
    pub(super) async fn propose_on_leader(&self, change: JoinTokenChange) -> Result<(), Failure> {
        let node = self.node.get_or_unavailable()?;
        let not_leader = require_leader(&node.store).err();
        let Some(leader) = not_leader.and_then(|failure| failure.leader) else {
            return propose(node, change).await;
        };
        let command = Command::ChangeAccess(AccessChange::JoinToken(change));
        let request = ProposeRequest {
            context: Some((&context(PROPOSAL_TIMEOUT)).into()),
            command: convert::encode_command(&command).map_err(failure)?.into(),
            more: Vec::new(),
        };
        let send = Box::pin(async {
            let mut client = MetadataServiceClient::new(self.handshake.connect(&leader).await?);
            Ok::<_, Failure>(client.propose(request).await?.into_inner())
        });
        let unavailable = |cause: String| {
            let message = format!("the leader at {leader} has not recorded the join: {cause}");
            Failure::new(ErrorKind::Unavailable, message)
        };
        let response = timeout(PROPOSAL_TIMEOUT, send).await;
        let response = response.map_err(|elapsed| unavailable(elapsed.to_string()))?;
        let response = response.map_err(|failure| unavailable(failure.to_string()))?;
        let outcome = convert::decode_outcome(&response.outcome).map_err(failure)?;
        require_done(outcome, CHANGE_NAME)
    }
}

async fn propose(node: &MetadataNode, change: JoinTokenChange) -> Result<(), Failure> {
    let command = Command::ChangeAccess(AccessChange::JoinToken(change));
    let proposed = node.store.propose(context(PROPOSAL_TIMEOUT), command).await;
    require_done(
        map_store_result(&node.store, proposed)?.outcome,
        CHANGE_NAME,
    )
}

fn key_ids(node: &MetadataNode) -> Vec<u64> {
    node.key_store
        .ring()
        .all()
        .map(join_token::key_id)
        .collect()
}
