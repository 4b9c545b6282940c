//! Rotates the cluster key without downtime.
//!
//! The leader completes each step on all members before it starts the next:
//!
//! ```text
//! check -> accept the new key -> switch to it -> reseal the credentials -> retire older keys
//! ```
//!
//! The cluster works after any prefix of these steps, so no progress is recorded. A repeated
//! rotation uses another new key, because a member that has since been removed may have received
//! the previous one. `arustio_auth::rotation` has the rules that make overlapping rotations safe.
//!
//! The steps are authenticated with the old key, so a rotation cannot exclude an attacker who uses
//! that key before it has completed.

use std::sync::Arc;
use std::time::Duration;

use arustio_auth::rotation::{MAX_GENERATION_JUMP, RotationStep, VersionedKey};
use arustio_meta::MetadataStore as _;
use arustio_meta::consensus::Membership;
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::Step;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::failure::Failure;
use arustio_service::auth::peer::Peer;
use arustio_service::error::failure;
use arustio_service::net::dial::context;
use arustio_service::random::random;
use arustio_service::tasks::blocking;
use arustio_types::meta::Command;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::mount::MountEntry;
use arustio_types::{ErrorKind, NodeId};
use futures::future::join_all;
use tokio::time::timeout;

use super::{ClusterHandler, PROPOSAL_TIMEOUT, membership_on_leader};
use crate::node::MetadataNode;
use crate::rpc::{map_store_result, require_done, required, s3_keys, wrong_member_error};
use crate::secrets::seal::SealError;

/// Timeout for one step on one member.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of keys in the ring at which an interrupted rotation is completed before a new one
/// starts. Each interrupted rotation leaves one more key.
const MAX_UNFINISHED_KEYS: usize = 4;
/// The number of credentials that are resealed concurrently.
const RESEAL_BATCH_SIZE: usize = 64;
/// The end of an error about a key that the leader did not send.
const THEFT_ADVICE: &str = "The cluster key may have been stolen; see \"Recovering from a stolen \
                            key\" in docs/operations/security.md";

/// The response of each member to one step.
type StepResponses = Vec<(NodeId, wire::UpdateKeysResponse)>;

impl ClusterHandler {
    /// Replaces the cluster key on all members. Cancel safe.
    pub(super) async fn rotate(&self) -> Result<wire::RotateKeyResponse, Failure> {
        let node = self.node.get_or_unavailable()?;
        let _exclusive = self.lock().await?;
        let members = membership_on_leader(node).await?;
        let checked = self.broadcast(node, &members, Step::Check, None).await?;
        let generation = next_generation(&checked)?;
        let stored = node.key_store.stored();
        if stored.count() >= MAX_UNFINISHED_KEYS {
            self.rotate_to(node, &members, stored.newest()).await?;
        }
        let key = VersionedKey {
            generation,
            secret: random()?,
        };
        let (credentials, retired) = self.rotate_to(node, &members, key).await?;
        if let Some((id, _)) = retired.iter().find(|(_, keys)| keys.key_count != 1) {
            let message = format!(
                "member {id} received another key during the rotation, and still accepts it. If \
                 two rotations overlapped, run the command again. Otherwise find the sender under \
                 cluster.update_keys in that member's audit log. {THEFT_ADVICE}"
            );
            return Err(Failure::new(ErrorKind::Conflict, message));
        }
        tracing::info!(generation = key.generation, "rotated the cluster key");
        Ok(wire::RotateKeyResponse {
            generation: key.generation,
            members: members.members.len() as u64,
            credentials,
        })
    }

    /// Applies one step of a rotation to this member. It is durable on return. `sender` is `None`
    /// if this member runs the rotation itself.
    pub(super) async fn apply_step(
        &self,
        request: &wire::UpdateKeysRequest,
        sender: Option<Peer>,
    ) -> Result<wire::UpdateKeysResponse, Failure> {
        let node = self.node.get_or_unavailable()?;
        let own = node.store.identity();
        let cluster = request.cluster.map(u128::from);
        if cluster != Some(own.cluster.get()) || request.incarnation != own.incarnation.get() {
            let message = "this server belongs to another cluster, or to another incarnation of it \
                           that a restore from a backup has created or replaced";
            return Err(Failure::new(ErrorKind::Stale, message));
        }
        if request.member != own.member.get() {
            return Err(wrong_member_error(own.member, request.member));
        }
        let step = match required(Step::try_from(request.step).ok(), "a known step")? {
            Step::Check => None,
            Step::Accept => Some(RotationStep::Accept),
            Step::Switch => Some(RotationStep::Switch),
            Step::Retire => Some(RotationStep::Retire),
        };
        let mut stored = node.key_store.stored();
        if let Some(step) = step {
            let key = VersionedKey {
                generation: request.generation,
                secret: required(request.key.as_ref().try_into().ok(), "a 32-byte key")?,
            };
            if step == RotationStep::Retire {
                // A stale read on this member must not find a credential under the old key.
                node.catch_up().await?;
            }
            let keys = Arc::clone(&node.key_store);
            let tls = Arc::clone(&self.tls);
            let check_sender =
                move || sender.map_or(Ok(()), |peer| tls.recheck(peer).require_member());
            stored = blocking(move || keys.apply(step, key, check_sender)).await?;
            if step == RotationStep::Switch {
                drop(node.sealing.write().await);
            }
        }
        Ok(wire::UpdateKeysResponse {
            newest_generation: stored.newest().generation,
            key_count: stored.count() as u64,
        })
    }

    /// Runs the steps of a rotation to `key`. Returns the number of resealed credentials, and the
    /// responses to the last step.
    async fn rotate_to(
        &self,
        node: &MetadataNode,
        members: &Membership,
        key: VersionedKey,
    ) -> Result<(u64, StepResponses), Failure> {
        self.broadcast(node, members, Step::Accept, Some(key))
            .await?;
        self.broadcast(node, members, Step::Switch, Some(key))
            .await?;
        let credentials = reseal_credentials(node).await?;
        s3_keys::reseal_all(node).await?;
        let retired = self.broadcast(node, members, Step::Retire, Some(key));
        Ok((credentials, retired.await?))
    }

    /// Applies `step` on all `members`, and checks that no other member has been added.
    async fn broadcast(
        &self,
        node: &MetadataNode,
        members: &Membership,
        step: Step,
        key: Option<VersionedKey>,
    ) -> Result<StepResponses, Failure> {
        let requests = members.members.iter().map(|(id, info)| async move {
            let request = wire::UpdateKeysRequest {
                member: id.get(),
                cluster: Some(node.store.identity().cluster.get().into()),
                incarnation: node.store.identity().incarnation.get(),
                step: step.into(),
                generation: key.map_or(0, |key| key.generation),
                key: key
                    .map(|key| key.secret.to_vec())
                    .unwrap_or_default()
                    .into(),
            };
            let sent = self.send_step(node, &info.address, request);
            let timed_out = |_| Err(Failure::new(ErrorKind::Timeout, "no response"));
            let result = timeout(STEP_TIMEOUT, sent).await.unwrap_or_else(timed_out);
            let result = result.map_err(|cause| member_failed(*id, &info.address, step, &cause));
            result.map(|response| (*id, response))
        });
        let responses: Result<Vec<_>, _> = join_all(requests).await.into_iter().collect();
        let responses = responses?;
        let current = membership_on_leader(node).await?;
        if !current
            .members
            .keys()
            .all(|id| members.members.contains_key(id))
        {
            let message = "a member was added during the key rotation; run the command again";
            return Err(Failure::new(ErrorKind::Conflict, message));
        }
        Ok(responses)
    }

    async fn send_step(
        &self,
        node: &MetadataNode,
        address: &str,
        request: wire::UpdateKeysRequest,
    ) -> Result<wire::UpdateKeysResponse, Failure> {
        if request.member == node.store.identity().member.get() {
            return self.apply_step(&request, None).await;
        }
        let mut client = ClusterServiceClient::new(self.handshake.connect(address).await?);
        Ok(client.update_keys(request).await?.into_inner())
    }
}

/// Returns a generation that is higher than those of all members. Fails if a member would reject it.
fn next_generation(members: &StepResponses) -> Result<u64, Failure> {
    let generations = members
        .iter()
        .map(|(id, keys)| (keys.newest_generation, *id));
    let (lowest, _) = required(generations.clone().min(), "a member")?;
    let (highest, id) = required(generations.max(), "a member")?;
    let next = highest.checked_add(1);
    next.filter(|next| next - lowest <= MAX_GENERATION_JUMP).ok_or_else(|| {
        let message = format!(
            "member {id} holds a key of generation {highest}, which is higher than rotations can \
             have made it. Nothing was changed. {THEFT_ADVICE}"
        );
        Failure::new(ErrorKind::Conflict, message)
    })
}

/// Encrypts every mount credential with the current key, and returns their number. All members must
/// have switched to that key.
async fn reseal_credentials(node: &MetadataNode) -> Result<u64, Failure> {
    let store = &node.store;
    // The checkpoint is a log entry after every command that was sealed with an older key.
    map_store_result(store, store.create_checkpoint(PROPOSAL_TIMEOUT).await)?;
    node.catch_up().await?;
    let mounts = node.mounts()?;
    let mut resealed = 0;
    // The commands of a batch share one write to the Raft log.
    for batch in mounts.chunks(RESEAL_BATCH_SIZE) {
        let results = join_all(batch.iter().map(|mount| reseal(node, mount))).await;
        for result in results {
            resealed += u64::from(result?);
        }
    }
    Ok(resealed)
}

/// Reseals the credential of `mount`. Returns `false` if it has none that can be decrypted.
async fn reseal(node: &MetadataNode, mount: &MountEntry) -> Result<bool, Failure> {
    let store = &node.store;
    let path = &mount.spec.path;
    let _sealing = node.sealing.read().await;
    let old = node.credential(mount)?;
    let Credential::Sealed(sealed) = &old else {
        return Ok(false);
    };
    let secrets = match node.sealer.unseal(path, sealed) {
        Ok(secrets) => secrets,
        // The mount is already unusable, for example after a restore.
        Err(error @ (SealError::Missing { .. } | SealError::OtherKey { .. })) => {
            tracing::warn!("{error}");
            return Ok(false);
        }
        Err(error) => return Err(failure(error)),
    };
    let new = Credential::Sealed(node.sealer.seal(path, &secrets).map_err(failure)?);
    let mount = mount.id;
    let command = Command::ResealCredential { mount, old, new };
    let proposed = store.propose(context(PROPOSAL_TIMEOUT), command).await;
    let outcome = map_store_result(store, proposed)?.outcome;
    require_done(outcome, "resealing a credential").map(|()| true)
}

/// Returns the error for a member on which `step` failed. Its kind is not retryable, so that the
/// operator sees it immediately.
fn member_failed(id: NodeId, address: &str, step: Step, cause: &Failure) -> Failure {
    let state = match step {
        Step::Check => "Nothing was changed",
        Step::Accept | Step::Switch | Step::Retire => {
            "The cluster keeps working, but may still accept the old key"
        }
    };
    let message = format!(
        "every member must store the new key, but member {id} at {address} cannot ({cause}). \
         {state}. Start or repair that member, or remove it (arustio admin raft remove {id}), and \
         run the command again"
    );
    Failure::new(ErrorKind::Conflict, message)
}
