//! Turns a server with an empty data directory into a cluster member.
//!
//! It polls the listed servers, executes the step that [`decide`] returns, and logs what it is
//! waiting for. The result is made durable before it is reported to any peer.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::MemberIdentity;
use arustio_service::data_dir::BootstrapRecord;
use arustio_service::data_dir::{DataDir, DataDirOwner};
use arustio_service::error::JoinError;
use arustio_service::error::ServerError;
use arustio_service::random::random;
use arustio_service::tasks::blocking;
use arustio_types::{Classify as _, ClusterId, ErrorKind, Incarnation};
use futures::future::join_all;
use tokio::time::Instant;

use super::MetadataNode;
use crate::deferred::Deferred;
use crate::raft::bootstrap::{BootstrapStep, HelloResponses, LocalMember, Members, decide};
use crate::raft::handshake::PeerHandshake;

/// Delay between rounds of requests to the other servers while this server bootstraps or joins a
/// cluster.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which the message about what startup is waiting for is logged again if it has not
/// changed.
const LOG_INTERVAL: Duration = Duration::from_secs(15);

/// Runs the process of bootstrapping or joining a cluster for this server.
pub(crate) struct Bootstrap<'a> {
    pub(crate) introduction: &'a PeerHandshake,
    pub(crate) data: &'a Arc<DataDir>,
    /// Receives the description of what the server is waiting for, which is reported to clients.
    pub(crate) deferred: &'a Deferred<MetadataNode>,
    pub(crate) last_logged: Option<Instant>,
}

impl Bootstrap<'_> {
    /// Waits until this server is a cluster member and returns its membership record. Cancel safe.
    pub(crate) async fn run(&mut self) -> Result<DataDirOwner, ServerError> {
        if let Some(owner) = self.data.owner()? {
            self.introduction.set_bootstrap_record(&owner.bootstrap);
            if owner.joined && !owner.started {
                // The server may have stopped before the group bound it to its data directory.
                self.bind(owner.identity(), &Members::default()).await?;
            }
            return Ok(owner);
        }
        loop {
            let responses = self.query_peers().await;
            let (bootstrap, joined) = match decide(self.local_member(), &responses) {
                BootstrapStep::Wait(reason) => {
                    self.wait(&reason).await;
                    continue;
                }
                BootstrapStep::Create(initial_members) => {
                    let bootstrap = BootstrapRecord {
                        cluster: ClusterId::new(u128::from_le_bytes(random()?)),
                        incarnation: Incarnation::new(u64::from_le_bytes(random()?)),
                        initial_members,
                        replaced: Vec::new(),
                    };
                    (bootstrap, None)
                }
                BootstrapStep::Adopt(bootstrap) => (bootstrap, None),
                BootstrapStep::Join(bootstrap, members) => (bootstrap, Some(members)),
                BootstrapStep::Fail(error) => return Err(error.into()),
            };
            return self.record_membership(bootstrap, joined).await;
        }
    }

    fn local_member(&self) -> &LocalMember {
        &self.introduction.me
    }

    async fn record_membership(
        &self,
        bootstrap: BootstrapRecord,
        joined: Option<Members>,
    ) -> Result<DataDirOwner, ServerError> {
        let owner = DataDirOwner {
            member: self.local_member().member,
            bootstrap,
            joined: joined.is_some(),
            started: false,
        };
        let data = Arc::clone(self.data);
        let to_record = owner.clone();
        blocking(move || data.set_owner(&to_record)).await?;
        let BootstrapRecord {
            cluster,
            initial_members,
            ..
        } = &owner.bootstrap;
        tracing::info!(%cluster, member = %owner.member, initial_members = initial_members.len(), "this server is now a member of a cluster");
        self.introduction.set_bootstrap_record(&owner.bootstrap);
        if let Some(members) = joined {
            self.bind(owner.identity(), &members).await?;
        }
        Ok(owner)
    }

    /// Sends a `Hello` RPC to all other listed servers concurrently and collects the results.
    async fn query_peers(&self) -> HelloResponses {
        let local = self.local_member();
        let requests = local.others().map(|(member_id, address)| async move {
            let response = self.introduction.hello(address).await;
            (member_id, response)
        });
        join_all(requests).await.into_iter().collect()
    }

    async fn wait(&mut self, reason: &str) {
        let changed = self.deferred.set_waiting_for(reason);
        let log_due = self
            .last_logged
            .is_none_or(|last_logged| last_logged.elapsed() >= LOG_INTERVAL);
        if changed || log_due {
            tracing::info!("waiting for {reason}");
            self.last_logged = Some(Instant::now());
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    /// Requests that the leader record in the Raft membership that this member ID belongs to this
    /// data directory. Retries on unavailability and timeouts, following leader hints.
    async fn bind(&self, identity: MemberIdentity, members: &Members) -> Result<(), ServerError> {
        let mut candidates = candidate_servers(self.local_member(), members);
        let mut index = 0;
        loop {
            let Some(address) = candidates.get(index % candidates.len().max(1)).cloned() else {
                let reason = "cluster.members is empty, so this server cannot find its cluster";
                return Err(JoinError::new(ErrorKind::InvalidArgument, reason).into());
            };
            let failure = match self.introduction.bind(&address, identity).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            };
            if !matches!(failure.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) {
                return Err(JoinError::new(failure.kind, failure.message).into());
            }
            let reason = format!(
                "the leader to bind this member to its data directory ({address}: \
                         {failure})"
            );
            if self.deferred.set_waiting_for(&reason) {
                tracing::info!("waiting for {reason}");
            }
            index += 1;
            if let Some(leader) = failure.leader.filter(|leader| *leader != address) {
                index = match candidates.iter().position(|known| *known == leader) {
                    Some(known) => known,
                    None => {
                        candidates.truncate(32);
                        candidates.push(leader);
                        candidates.len() - 1
                    }
                };
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns the addresses of all servers that may know the leader, without duplicates. The last
/// known leader is first.
fn candidate_servers(local: &LocalMember, members: &Members) -> Vec<String> {
    let leader = members
        .leader
        .and_then(|leader| members.members.get(&leader));
    let known = members.members.iter();
    let known = known.filter(|(member_id, _)| **member_id != local.member);
    let known = leader.into_iter().chain(known.map(|(_, info)| info));
    let known = known.map(|info| info.address.clone());
    let listed = local.others().map(|(_, address)| address.to_owned());
    let mut seen = BTreeSet::new();
    let all = known.chain(listed).filter(|address| !address.is_empty());
    all.filter(|address| seen.insert(address.clone())).collect()
}
