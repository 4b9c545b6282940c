//! Adds and promotes the metadata servers that join, and certifies block nodes.
//!
//! A joining server is added as a learner, so it cannot affect the quorum until it has caught up.
//! Its ID is reserved for its data directory, so a repeated request returns the same ID.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use arustio_meta::consensus::{Membership, MembershipChange};
use arustio_proto::cluster::v1 as wire;
use arustio_proto::failure::Failure;
use arustio_service::auth::caller::Caller;
use arustio_service::auth::peer::Peer;
use arustio_service::error::failure;
use arustio_service::net::dial::is_address;
use arustio_transport::token::is_loopback;
use arustio_types::{ErrorKind, NodeId, SystemClock, WallClock as _};

use super::{ClusterHandler, PROPOSAL_TIMEOUT, membership_on_leader};
use crate::node::MetadataNode;
use crate::node::reserve_node_id;
use crate::raft::promotion;
use crate::rpc::node::node_entries;
use crate::rpc::{map_store_result, require_leader};

impl ClusterHandler {
    /// Promotes `learner` if the group needs it, together with another candidate if there is only
    /// one voter.
    pub(super) async fn promote(&self, caller: &Caller, learner: NodeId) -> Result<(), Failure> {
        let node = self.node.get_or_unavailable()?;
        let _exclusive = self.lock().await?;
        let members = membership_on_leader(node).await?;
        let responding = responding_members(node).await?;
        let ready = {
            let mut candidates = self.candidates.lock();
            candidates.insert(learner);
            candidates.retain(|id| members.learners.contains(id));
            &*candidates & &responding
        };
        let Some(promotion) = promotion::plan(&members, learner, &ready) else {
            return Ok(());
        };
        let target = match &promotion {
            MembershipChange::PromotePair { ids } => format!("members {} and {}", ids[0], ids[1]),
            _ => format!("member {learner}"),
        };
        let work = change(node, promotion);
        self.audit
            .run(caller, "cluster.promote", target, work)
            .await
    }

    /// Issues a new certificate to the block node or S3 server `peer`, for the same data directory.
    pub(super) async fn renew(
        &self,
        peer: Peer,
        public_key: &[u8],
    ) -> Result<wire::BlockCredentials, Failure> {
        if let Some(instance) = peer.s3_instance {
            // Authentication has checked that the server is registered and was not removed.
            return self.certify_s3_server(instance, public_key);
        }
        let denied = |message| Failure::new(ErrorKind::PermissionDenied, message);
        let not_joined = || denied("only a certificate that a join has issued can be renewed");
        let instance = peer.block_instance.ok_or_else(not_joined)?;
        // Require registration, because an operator cannot list or remove an unregistered node,
        // which could otherwise renew its certificate indefinitely.
        if !check_not_removed(self.node.get_or_unavailable()?, instance).await? {
            return Err(denied(
                "a block node must register before it renews its certificate",
            ));
        }
        self.certify(instance, public_key)
    }

    /// Issues a certificate for the block node with the data directory `instance`.
    pub(super) fn certify(
        &self,
        instance: u128,
        public_key: &[u8],
    ) -> Result<wire::BlockCredentials, Failure> {
        let ca = self
            .tls
            .authority()
            .ok_or_else(certificate_files_required)?;
        let certificate = ca.issue_to_block_node(instance, public_key, SystemClock.now());
        Ok(wire::BlockCredentials {
            certificate: certificate.map_err(failure)?.to_vec().into(),
            ca_certificate: ca.certificate().to_vec().into(),
            metadata_servers: Vec::new(),
        })
    }
}

/// Returns the error for a server without `tls.*` files in a cluster that uses them.
pub(super) fn certificate_files_required() -> Failure {
    let message = "this cluster takes its certificates from files and cannot issue one; set \
                   tls.cert_file, tls.key_file and tls.ca_file on the new server";
    Failure::new(ErrorKind::Unsupported, message)
}

/// Fails if an operator has removed the block node with the data directory `instance`. Otherwise
/// returns whether it is registered.
pub(super) async fn check_not_removed(
    node: &MetadataNode,
    instance: u128,
) -> Result<bool, Failure> {
    node.catch_up().await?;
    let entries = node_entries(&node.store).await?;
    match entries.iter().find(|entry| entry.instance == instance) {
        Some(entry) if entry.removed => {
            let message = format!(
                "node {} was removed; to add this machine again, start it with an empty data \
                 directory and a join token",
                entry.node.id
            );
            Err(Failure::new(ErrorKind::PermissionDenied, message))
        }
        entry => Ok(entry.is_some()),
    }
}

/// Adds the server with the data directory `instance` as a learner at `address`, unless an earlier
/// request has added it, and returns what it needs to start.
pub(super) async fn add_member(
    node: &MetadataNode,
    instance: u128,
    address: &str,
) -> Result<wire::MemberCredentials, Failure> {
    if !is_address(address) || is_wildcard(address) {
        let message = "the other servers cannot connect to the advertised address; pass \
                       --advertise HOST";
        return Err(Failure::new(ErrorKind::InvalidArgument, message));
    }
    let members = membership_on_leader(node).await?;
    let own_id = node.store.identity().member;
    if members.address(own_id).is_some_and(is_wildcard) {
        let message = "the leader advertises no address that a new member could connect to; \
                       restart it with --advertise HOST";
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    if let Some(leader) = members.address(own_id)
        && is_loopback(address)
        && !is_loopback(leader)
    {
        let message = format!(
            "{address} is a loopback address, but the leader is at {leader}; pass --advertise HOST \
             with an address that the other servers can reach"
        );
        return Err(Failure::new(ErrorKind::InvalidArgument, message));
    }
    let mut voters = members.voters.union(&members.outgoing);
    if let Some(other) = voters.find(|id| members.address(**id) == Some(address)) {
        let message = format!(
            "{address} is the address of member {other}, which is a voter. Pass another \
             --advertise, or, if that member has lost its data directory, first run: arustio admin \
             raft remove {other}"
        );
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    let used_ids = members.members.keys().chain(&members.removed);
    let unused_id = NodeId::new(used_ids.max().map_or(1, |id| id.get().saturating_add(1)));
    let reserved = reserve_node_id(&node.store, instance, unused_id).await;
    let id = map_store_result(&node.store, reserved)?;
    // A member's ID is bound to its data directory only after the member has stored the join
    // response. It never joins again after that, so a bound ID indicates another server.
    let is_bound = members
        .members
        .get(&id)
        .is_some_and(|info| info.instance != 0);
    if is_bound || members.removed.contains(&id) {
        let message = format!(
            "this data directory has the ID {id}, which another member uses or which was removed; \
             start this server with an empty data directory"
        );
        return Err(Failure::new(ErrorKind::Conflict, message));
    }
    free_address(node, &members, id, address).await?;
    if !members.contains(id) {
        let address = address.to_owned();
        change(node, MembershipChange::AddLearner { id, address }).await?;
    }
    require_leader(&node.store)?;
    let voters = members.voters.iter();
    let voters = voters.filter_map(|id| Some((id.get(), members.address(*id)?.to_owned())));
    Ok(wire::MemberCredentials {
        member: id.get(),
        key_ring: node.key_store.stored().reveal(),
        voters: voters.collect(),
    })
}

/// Ensures that no learner other than `id` has `address`. One that does not respond is
/// removed: it is an earlier attempt of the joining server, which has lost its data directory.
async fn free_address(
    node: &MetadataNode,
    members: &Membership,
    id: NodeId,
    address: &str,
) -> Result<(), Failure> {
    let mut others = members
        .learners
        .iter()
        .copied()
        .filter(|other| *other != id);
    let Some(other) = others.find(|other| members.address(*other) == Some(address)) else {
        return Ok(());
    };
    if responding_members(node).await?.contains(&other) {
        let message = format!(
            "member {other} is still responding at {address}; stop it, or pass \
             another --advertise"
        );
        return Err(Failure::new(ErrorKind::Unavailable, message));
    }
    tracing::info!(member = %other, address, "removing a learner whose address a new server has");
    change(node, MembershipChange::Remove { id: other }).await
}

async fn responding_members(node: &MetadataNode) -> Result<BTreeSet<NodeId>, Failure> {
    let group = map_store_result(&node.store, node.store.group_status().await)?;
    let responding = group.progress.iter().filter(|member| member.active);
    Ok(responding.map(|member| member.id).collect())
}

async fn change(node: &MetadataNode, change: MembershipChange) -> Result<(), Failure> {
    let changed = node.store.change_membership(change, PROPOSAL_TIMEOUT).await;
    map_store_result(&node.store, changed).map(drop)
}

fn is_wildcard(address: &str) -> bool {
    let parsed = address.parse::<SocketAddr>();
    parsed.is_ok_and(|address| address.ip().is_unspecified())
}
