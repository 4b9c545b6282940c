//! A member of the metadata group, once it is there.
//!
//! `start` brings it up: `forming` makes it a member of a cluster, and the engines are opened. The
//! services of gRPC ask it.

pub(crate) mod forming;
pub(crate) mod start;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::consensus::SystemMonotonic;
use arustio_meta::engine::KvEngine;
use arustio_meta::namespace::Namespace;
use arustio_meta::store::RaftRole;
use arustio_meta::sync_table::SyncTable;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_types::NodeId;

use crate::late::Deferred;
use crate::liveness::Liveness;
use crate::raft_transport::GrpcTransport;
use crate::seal::Sealer;

/// How long a leader that stops waits for another one to take over.
const HANDOVER: Duration = Duration::from_secs(1);

/// A metadata node that is there.
#[derive(Debug)]
pub(crate) struct MetadataNode {
    pub(crate) store: Arc<Consensus<Namespace>>,
    /// The state's engine, which opens copies of itself.
    pub(crate) state: Arc<dyn KvEngine>,
    pub(crate) sealer: Sealer,
    /// Whose turn it is to look at a store.
    pub(crate) syncs: SyncTable,
    pub(crate) monotonic: SystemMonotonic,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) transport: GrpcTransport,
}

pub(crate) fn leads(opened: &MetadataNode) -> bool {
    opened.store.status().role == RaftRole::Leader
}

/// Waits until the metadata node is there and its group has a leader.
pub(crate) async fn led(late: &Deferred<MetadataNode>) {
    let mut status = late.come().await.store.watch();
    if status
        .wait_for(|status| status.leader.is_some())
        .await
        .is_err()
    {
        pending::<()>().await;
    }
}

/// Has another member lead, so that clients need not wait for an election.
pub(crate) async fn hand_over(store: &Consensus<Namespace>) {
    let alone = store.membership().voters.len() < 2;
    if alone || store.status().role != RaftRole::Leader {
        return;
    }
    match tokio::time::timeout(HANDOVER, store.transfer_leadership(None, HANDOVER)).await {
        Ok(Ok(leader)) => tracing::info!(%leader, "handed leadership over"),
        Ok(Err(error)) => tracing::debug!("leadership is not handed over: {error}"),
        Err(_) => tracing::debug!("nobody took leadership over in time"),
    }
}

/// Where the metadata servers are, the leader first. The group may not know yet where this
/// one listens now.
pub(crate) fn metadata_servers(opened: &MetadataNode, own: &str) -> Vec<String> {
    let members = opened.store.membership();
    let me = opened.store.identity().member;
    let address = |member: NodeId| match member == me {
        true => Some(own),
        false => members.address(member),
    };
    let leader = opened.store.status().leader;
    let all = leader.into_iter().chain(members.members.keys().copied());
    let mut servers: Vec<String> = Vec::new();
    for server in all.filter_map(address).chain([own]) {
        if !servers.iter().any(|known| known == server) {
            servers.push(server.to_owned());
        }
    }
    servers
}

/// What a server without a leader waits for.
pub(crate) fn leaderless(store: &Consensus<Namespace>, transport: &GrpcTransport) -> String {
    let members = store.membership();
    let voters = members.voters.len();
    let silent = transport.silent(&members);
    let mut text = format!(
        "a leader of the metadata group: {} of its {voters} voters have to run and reach one another",
        voters / 2 + 1
    );
    if voters == 0 {
        text = "the leader of the metadata group to reach this server".to_owned();
    }
    if !silent.is_empty() {
        text.push_str("; no answer from ");
        text.push_str(&silent.join(", "));
    }
    text
}
