//! A running member of the metadata Raft group, which the gRPC services call.
//!
//! `start` starts the member: `bootstrap_runner` bootstraps or joins a cluster, and then the
//! engines are opened.

pub(crate) mod bootstrap_runner;
mod discovery;
pub(crate) mod lock_queues;
pub(crate) mod scheduler;
pub(crate) mod start;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arustio_meta::engine::KvEngine;
use arustio_meta::error::StoreError;
use arustio_meta::leader::LeaderState;
use arustio_meta::namespace::Namespace;
use arustio_meta::store::RaftRole;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_service::net::dial::context;
use arustio_types::meta::{Command, Outcome};
use arustio_types::{ErrorKind, NodeId};
use arustio_ufs::uri::UfsUri;
use parking_lot::Mutex;

use crate::backup::BackupProgress;
use crate::block_nodes::cache_policy::PolicyPublisher;
use crate::block_nodes::liveness::Liveness;
use crate::config::BackupConfig;
use crate::data_sets::DataSets;
use crate::deferred::Deferred;
use crate::metrics::ClusterMetrics;
use crate::raft::transport::GrpcTransport;
use crate::secrets::key_store::KeyStore;
use crate::secrets::seal::Sealer;
use crate::usage::ClusterUsage;

/// How long a leader that is shutting down waits for another member to take over.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the command that reserves a node ID.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(3);

/// A metadata node that has joined its cluster and opened its engines.
#[derive(Debug)]
pub(crate) struct MetadataNode {
    pub(crate) store: Arc<Consensus<Namespace>>,
    pub(crate) scheduler: scheduler::WorkScheduler,
    pub(crate) lock_queues: lock_queues::LockQueues,
    /// The key-value engine that holds the replicated state. It is used to open copies of that
    /// state.
    pub(crate) state: Arc<dyn KvEngine>,
    pub(crate) sealer: Sealer,
    /// Held shared from the sealing of a credential until its command is in the log. A key rotation
    /// takes it exclusively, to wait for the commands that use the old key.
    pub(crate) sealing: tokio::sync::RwLock<()>,
    pub(crate) key_store: Arc<KeyStore>,
    pub(crate) cache_policy: PolicyPublisher,
    /// The sync locks, the ages of syncs and the read leases.
    pub(crate) leader: LeaderState,
    pub(crate) liveness: Arc<Liveness>,
    /// The traffic that clients have reported.
    pub(crate) usage: ClusterUsage,
    /// The directories in which clients have reported cache misses.
    pub(crate) data_sets: Mutex<DataSets>,
    pub(crate) metrics: ClusterMetrics,
    pub(crate) backup_config: BackupConfig,
    pub(crate) backup: Arc<Mutex<BackupProgress>>,
    /// Whether another voter could take over if this member's disk is full.
    pub(crate) can_hand_over: AtomicBool,
    pub(crate) transport: GrpcTransport,
    /// The stores that this server may access with its own identity: `identity.allowed_stores`.
    pub(crate) allowed_stores: Vec<UfsUri>,
}

pub(crate) fn is_leader(node: &MetadataNode) -> bool {
    node.store.status().role == RaftRole::Leader
}

/// Waits until the metadata node has started and its Raft group has a leader.
pub(crate) async fn wait_for_leader(deferred: &Deferred<MetadataNode>) {
    let mut status = deferred.wait().await.store.watch();
    if status
        .wait_for(|status| status.leader.is_some())
        .await
        .is_err()
    {
        pending::<()>().await;
    }
}

/// Transfers leadership to another voter before shutdown, so that clients do not have to wait for
/// an election. Does nothing unless this member is the leader.
pub(crate) async fn transfer_leadership(store: &Consensus<Namespace>) {
    let single_voter = store.membership().voters.len() < 2;
    if single_voter || store.status().role != RaftRole::Leader {
        return;
    }
    match tokio::time::timeout(
        LEADER_TRANSFER_TIMEOUT,
        store.transfer_leadership(None, LEADER_TRANSFER_TIMEOUT),
    )
    .await
    {
        Ok(Ok(leader)) => tracing::info!(%leader, "transferred leadership"),
        Ok(Err(error)) => tracing::debug!("failed to transfer leadership: {error}"),
        Err(_) => tracing::debug!("the leadership transfer timed out"),
    }
}

/// Returns the addresses of the metadata servers, leader first. Uses `own_address` for this server,
/// because the Raft membership may not have its current address yet.
pub(crate) fn metadata_servers(node: &MetadataNode, own_address: &str) -> Vec<String> {
    let members = node.store.membership();
    let own_id = node.store.identity().member;
    let address = |member: NodeId| {
        if member == own_id {
            Some(own_address)
        } else {
            members.address(member)
        }
    };
    let leader = node.store.status().leader;
    let all = leader.into_iter().chain(members.members.keys().copied());
    let mut servers: Vec<String> = Vec::new();
    for server in all.filter_map(address).chain([own_address]) {
        if !servers.iter().any(|known| known == server) {
            servers.push(server.to_owned());
        }
    }
    servers
}

/// Describes what a server without a leader is waiting for, including the members that are not
/// responding.
pub(crate) fn describe_missing_leader(
    store: &Consensus<Namespace>,
    transport: &GrpcTransport,
) -> String {
    let members = store.membership();
    let voters = members.voters.len();
    let unreachable = transport.unreachable_voters(&members);
    let mut text = format!(
        "a leader of the metadata group: {} of its {voters} voters must be running and able to \
         reach each other",
        voters / 2 + 1
    );
    if voters == 0 {
        text = "the leader of the metadata group to contact this server".to_owned();
    }
    if !unreachable.is_empty() {
        text.push_str("; no response from ");
        text.push_str(&unreachable.join(", "));
    }
    text
}

/// Returns the ID of the data directory `instance`, and first assigns one that is at least
/// `at_least` if it has none. Fails unless `store` is the leader.
pub(crate) async fn reserve_node_id(
    store: &Consensus<Namespace>,
    instance: u128,
    at_least: NodeId,
) -> Result<NodeId, StoreError> {
    let command = Command::ReserveNodeId { instance, at_least };
    let (kind, reason) = match store
        .propose(context(RESERVATION_TIMEOUT), command)
        .await?
        .outcome
    {
        Outcome::NodeRegistered(id) => return Ok(id),
        Outcome::Rejected(rejection) => (rejection.kind, rejection.message),
        other => (
            ErrorKind::Internal,
            format!("unexpected outcome of an ID reservation: {other:?}"),
        ),
    };
    Err(StoreError::ChangeRejected { kind, reason })
}
