//! Decides whether a server with an empty data directory bootstraps a cluster, joins one, or waits.
//!
//! Every data directory has a random *instance ID*. The listed server with the lowest member ID
//! queries all the others. Once all of them report an empty data directory, it generates the
//! cluster ID and creates the *bootstrap record*, which contains every server's instance ID. The
//! other servers fetch that record and check it for their own instance ID.
//!
//! Bootstrap needs a response from every listed server, not just a quorum. A quorum could create a
//! second cluster alongside members that are only unreachable or were wiped. Instance IDs are
//! stored in the record, and later in the Raft membership. A server that lost its data directory
//! therefore finds its member ID bound to another instance ID, and exits because it has lost its
//! Raft votes.
//!
//! [`decide`] is a pure function from the peers' responses to the next step.

use std::collections::{BTreeMap, BTreeSet};

use arustio_meta::consensus::MemberInfo;
use arustio_proto::failure::Failure;
use arustio_service::data_dir::BootstrapRecord;
use arustio_service::error::JoinError;
use arustio_types::{ErrorKind, NodeId};

/// What this server knows about itself before it belongs to a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalMember {
    pub(crate) member: NodeId,
    pub(crate) instance: u128,
    /// The gRPC address that this server advertises.
    pub(crate) address: String,
    /// The addresses in `cluster.members`, by member ID.
    pub(crate) listed: BTreeMap<NodeId, String>,
}

impl LocalMember {
    /// Returns the ID and address of every other server in `cluster.members`.
    pub(crate) fn others(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let others = self
            .listed
            .iter()
            .filter(|(member_id, _)| **member_id != self.member);
        others.map(|(member_id, address)| (*member_id, address.as_str()))
    }
}

/// A peer's description of itself, from its response to the `Hello` RPC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerHello {
    pub(crate) member: NodeId,
    pub(crate) instance: u128,
    pub(crate) listed: BTreeSet<NodeId>,
    /// The identity and initial members of the peer's cluster, or `None` while its data directory
    /// is empty.
    pub(crate) bootstrap: Option<BootstrapRecord>,
    /// The Raft membership as the peer knows it, or `None` until it has opened its log.
    pub(crate) members: Option<Members>,
}

/// The reason why a `Hello` request to another server failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HelloError {
    /// The server's certificate is not derived from this server's cluster key.
    #[error("it has a different cluster key")]
    OtherKey,
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// One server's view of the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Members {
    pub(crate) position: u64,
    pub(crate) members: BTreeMap<NodeId, MemberInfo>,
    pub(crate) removed: BTreeSet<NodeId>,
    pub(crate) leader: Option<NodeId>,
}

/// The result of the `Hello` RPC to each listed server: its response or an error message.
pub(crate) type HelloResponses = BTreeMap<NodeId, Result<PeerHello, HelloError>>;

/// The next action for a server that does not belong to a cluster yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BootstrapStep {
    /// Wait and query the peers again. The string describes what the server is waiting for.
    Wait(String),
    /// Create a new cluster with these initial members.
    Create(BTreeMap<NodeId, MemberInfo>),
    /// Adopt this bootstrap record, which lists this server as an initial member.
    Adopt(BootstrapRecord),
    /// Join an existing cluster. The cluster has already added this server's member ID, and must
    /// now record which data directory that ID belongs to.
    Join(BootstrapRecord, Members),
    /// Exit, because this server can never be a member with its current settings and data
    /// directory.
    Fail(JoinError),
}

/// Returns the next step for a server with an empty data directory, given its peers' responses.
pub(crate) fn decide(local: &LocalMember, responses: &HelloResponses) -> BootstrapStep {
    for (member_id, hello) in responders(responses) {
        if hello.instance == local.instance {
            return BootstrapStep::Fail(copied_dir_error(local, member_id));
        }
        if hello.member != member_id {
            return BootstrapStep::Wait(format!(
                "a configuration fix: {} identifies as member {}, but cluster.members lists it \
                 as member {member_id}; correct cluster.members on this server or \
                 cluster.member on that one",
                listed_address(local, member_id),
                hello.member
            ));
        }
    }
    check_cluster_key(local, responses).unwrap_or_else(|| decide_membership(local, responses))
}

fn responders(responses: &HelloResponses) -> impl Iterator<Item = (NodeId, &PeerHello)> {
    let all = responses.iter();
    all.filter_map(|(member_id, response)| Some((*member_id, response.as_ref().ok()?)))
}

fn listed_address(local: &LocalMember, member_id: NodeId) -> &str {
    local.listed.get(&member_id).map_or("?", String::as_str)
}

fn copied_dir_error(local: &LocalMember, member_id: NodeId) -> JoinError {
    JoinError::new(
        ErrorKind::Conflict,
        format!(
            "member {member_id} at {} is running on a copy of this data directory, and each \
             server needs its own. Start this server (member {}) with an empty data directory",
            listed_address(local, member_id),
            local.member
        ),
    )
}

/// Checks that all peers have the same cluster key (shared secret) as this server, and returns
/// `None` if they do.
///
/// Returns `Fail` if more than half of the listed servers have a different key. For any other
/// mismatch, returns `Wait`, because it is unclear which key is wrong: a server with another key is
/// not trusted to report whether it belongs to a cluster.
fn check_cluster_key(local: &LocalMember, responses: &HelloResponses) -> Option<BootstrapStep> {
    let others: Vec<_> = responses
        .iter()
        .filter(|(_, response)| matches!(response, Err(HelloError::OtherKey)))
        .collect();
    let member_id = *others.first()?.0;
    let reason = format!(
        "member {member_id} at {} has a different cluster key than this server (member {}). All \
         members need the same key to decrypt mount credentials; copy the key file (cluster.key \
         in the data directory, or cluster.key_file) from an existing member to the new servers",
        listed_address(local, member_id),
        local.member
    );
    if others.len() > local.listed.len() / 2 {
        return Some(BootstrapStep::Fail(JoinError::new(
            ErrorKind::Unauthenticated,
            reason,
        )));
    }
    Some(BootstrapStep::Wait(reason))
}

/// Returns the next step after checking whether any peer already belongs to a cluster. Fails if the
/// peers belong to different clusters.
fn decide_membership(local: &LocalMember, responses: &HelloResponses) -> BootstrapStep {
    let bootstrapped: Vec<_> = responders(responses)
        .filter_map(|(member_id, hello)| Some((member_id, hello.bootstrap.as_ref()?, hello)))
        .collect();
    let Some((first, bootstrap, _)) = bootstrapped.first() else {
        return decide_bootstrap(local, responses);
    };
    let same = |other: &BootstrapRecord| {
        (other.cluster, other.incarnation) == (bootstrap.cluster, bootstrap.incarnation)
    };
    if let Some((other, ..)) = bootstrapped.iter().find(|(_, other, _)| !same(other)) {
        return BootstrapStep::Fail(JoinError::new(
            ErrorKind::Conflict,
            format!(
                "{} and {} belong to two different clusters; correct cluster.members",
                listed_address(local, *first),
                listed_address(local, *other)
            ),
        ));
    }
    // Use the membership with the highest log position.
    let known = bootstrapped
        .iter()
        .filter_map(|(_, _, hello)| hello.members.as_ref());
    let members = match known.max_by_key(|members| members.position) {
        Some(members) => members.clone(),
        None => Members {
            members: bootstrap.initial_members.clone(),
            ..Members::default()
        },
    };
    decide_join(local, bootstrap, members)
}

fn decide_join(
    local: &LocalMember,
    bootstrap: &BootstrapRecord,
    members: Members,
) -> BootstrapStep {
    let member_id = local.member;
    if members.removed.contains(&member_id) {
        return BootstrapStep::Fail(removed_error(member_id));
    }
    let Some(info) = members.members.get(&member_id) else {
        return BootstrapStep::Wait(format!(
            "this server (member {member_id}) to be added to cluster {}; run: arustio admin \
             raft add {member_id} {}",
            bootstrap.cluster, local.address
        ));
    };
    if info.instance != 0 && info.instance != local.instance {
        return BootstrapStep::Fail(wiped_error(member_id));
    }
    let initial_member = bootstrap.initial_members.get(&member_id);
    if initial_member.is_some_and(|initial_member| initial_member.instance == local.instance) {
        BootstrapStep::Adopt(bootstrap.clone())
    } else {
        BootstrapStep::Join(bootstrap.clone(), members)
    }
}

/// Returns the error for a removed member that tries to rejoin.
fn removed_error(member_id: NodeId) -> JoinError {
    JoinError::new(
        ErrorKind::NotFound,
        format!(
            "member {member_id} was removed from its cluster, and member IDs cannot be reused. \
             Either stop this server permanently, or give it an empty data directory and either \
             --join or an unused ID (cluster.member) and add that ID: arustio admin raft add NEW ADDRESS"
        ),
    )
}

/// Returns the error for a member that lost its data directory and tries to rejoin with the same
/// ID.
fn wiped_error(member_id: NodeId) -> JoinError {
    JoinError::new(
        ErrorKind::Conflict,
        format!(
            "member {member_id} of this cluster previously used a different data directory. A \
             member that loses its data directory also loses its Raft votes, so it cannot \
             rejoin with the same ID. Either restore the old directory, or remove the member \
             (arustio admin raft remove {member_id}), add an unused ID (arustio admin raft add \
             NEW ADDRESS), and start this server with that ID (cluster.member) and an empty \
             data directory"
        ),
    )
}

/// Returns the next step when none of the responding peers belongs to a cluster.
fn decide_bootstrap(local: &LocalMember, responses: &HelloResponses) -> BootstrapStep {
    let unreachable = describe_unreachable(local, responses);
    let mut member_ids: BTreeSet<_> = local.listed.keys().copied().collect();
    if member_ids.is_empty() {
        member_ids.insert(local.member);
    }
    if !member_ids.contains(&local.member) {
        return BootstrapStep::Wait(if unreachable.is_empty() {
            "the servers in cluster.members to bootstrap a cluster; this server is not \
                     in that list, and none of them has a cluster yet"
                .to_owned()
        } else {
            format!("a cluster to join; {unreachable}")
        });
    }
    if let Some((member_id, _)) =
        responders(responses).find(|(_, hello)| hello.listed != member_ids)
    {
        return BootstrapStep::Wait(format!(
            "a configuration fix: member {member_id} at {} has a different member list; \
             cluster.members must be the same on all initial members",
            listed_address(local, member_id)
        ));
    }
    if !unreachable.is_empty() {
        return BootstrapStep::Wait(format!("all initial members of the cluster; {unreachable}"));
    }
    match member_ids.first() {
        Some(lowest) if *lowest != local.member => BootstrapStep::Wait(format!(
            "member {lowest} at {} to bootstrap the cluster",
            listed_address(local, *lowest)
        )),
        Some(_) | None => BootstrapStep::Create(collect_initial_members(local, responses)),
    }
}

fn collect_initial_members(
    local: &LocalMember,
    responses: &HelloResponses,
) -> BTreeMap<NodeId, MemberInfo> {
    let others = responders(responses).map(|(member_id, hello)| {
        let address = listed_address(local, member_id).to_owned();
        let instance = hello.instance;
        (member_id, MemberInfo { address, instance })
    });
    let own = MemberInfo {
        address: local.address.clone(),
        instance: local.instance,
    };
    others.chain([(local.member, own)]).collect()
}

/// Returns a message that lists the peers that did not respond, or an empty string if all
/// responded.
fn describe_unreachable(local: &LocalMember, responses: &HelloResponses) -> String {
    let unreachable = local.others().filter_map(|(member_id, address)| {
        let why = match responses.get(&member_id) {
            Some(Ok(_)) => return None,
            Some(Err(why)) => why.to_string(),
            None => "not contacted yet".to_owned(),
        };
        Some(format!(
            "member {member_id} at {address} is not responding ({why})"
        ))
    });
    unreachable.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
