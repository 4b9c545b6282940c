//! Starts the metadata node and keeps its membership entry up to date.
//!
//! ```text
//! data directory -> member ID -> create, adopt or join -> engines -> consensus -> Deferred
//! ```
//!
//! After startup, the task keeps the member bound to its data directory and address. While the
//! group has no leader, it logs warnings and searches for the other members.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::consensus::{MemberInfo, MembershipChange, MonotonicClock, read_identity};
use arustio_meta::error::{FatalError, StoreError};
use arustio_meta::leader::LeaderState;
use arustio_meta::namespace::Namespace;
use arustio_meta::namespace::limits::Limits;
use arustio_meta::store::MetadataStore as _;
use arustio_meta::{CheckedMetaConfig, ConsensusBuilder};
use arustio_service::auth::tls::ServerTls;
use arustio_service::data_dir::{DataDir, DataDirOwner, KeyFile};
use arustio_service::error::JoinError;
use arustio_service::error::ServerError;
use arustio_service::metrics::Metrics;
use arustio_service::random::random;
use arustio_service::tasks::blocking;
use arustio_types::{ErrorKind, NodeId, SystemClock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{MetadataNode, describe_missing_leader, discovery};
use crate::backup::BackupProgress;
use crate::block_nodes::liveness::Liveness;
use crate::config::MetadataSettings;
use crate::config::{MetadataConfig, StateConfig};
use crate::deferred::Deferred;
use crate::error::fatal_error;
use crate::metrics::ClusterMetrics;
use crate::node::bootstrap_runner::Bootstrap;
use crate::raft::bootstrap::LocalMember;
use crate::raft::engines::{Engine, EnginePair};
use crate::raft::handshake::PeerHandshake;
use crate::raft::promotion;
use crate::raft::transport::GrpcTransport;
use crate::secrets::key_store::KeyStore;
use crate::secrets::seal::Sealer;

/// How long the group may be without a leader before the first warning is logged.
const NO_LEADER_WARNING_DELAY: Duration = Duration::from_secs(3);
/// Interval between further warnings while the group has no leader.
const NO_LEADER_WARNING_INTERVAL: Duration = Duration::from_secs(15);
/// Delay between attempts to record this member's data directory and address in the Raft
/// membership.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for the change that records this member's data directory and address in the Raft
/// membership.
const BIND_TIMEOUT: Duration = Duration::from_secs(8);

/// Holds everything needed to start a metadata node.
#[derive(Debug)]
pub struct MetadataNodeStarter {
    settings: MetadataSettings,
    raft: CheckedMetaConfig,
    data: Arc<DataDir>,
    engine: Engine,
    pub(crate) key_store: Arc<KeyStore>,
    metrics: Metrics,
    pub(crate) tls: Arc<ServerTls>,
    pub(crate) introduction: Arc<PeerHandshake>,
    pub(crate) deferred: Arc<Deferred<MetadataNode>>,
    /// Holds the error if this server cannot become or remain a member.
    pub(crate) failure: watch::Sender<Option<Arc<ServerError>>>,
}

impl MetadataNodeStarter {
    /// Validates the Raft settings, member ID and cluster key without contacting other servers.
    /// Does blocking I/O.
    pub(crate) fn prepare(
        settings: MetadataSettings,
        data: Arc<DataDir>,
        address: String,
        engine: Engine,
        metrics: Metrics,
    ) -> Result<Self, ServerError> {
        let cluster = &settings.members;
        let raft = settings.metadata.raft.clone().validate();
        let raft = raft.map_err(|error| ServerError::Setting {
            setting: "metadata.raft".to_owned(),
            reason: error.to_string(),
        })?;
        let owner = data.owner()?;
        let member = resolve_member_id(owner.as_ref(), cluster.member, &data)?;
        let key_file = KeyFile {
            path: cluster.key_file.clone(),
            may_generate: owner.is_none() && !cluster.has_others(),
        };
        let stored = data.cluster_keys(&key_file)?;
        let key_store = Arc::new(KeyStore::new(Arc::clone(&data), stored));
        let keys = Arc::clone(&key_store.in_use);
        let tls = ServerTls::for_metadata_server(keys, &settings.tls, Arc::new(SystemClock))?;
        if let Some(warning) = cluster.warning().filter(|_| owner.is_none()) {
            tracing::warn!("{warning}");
        }
        let local = LocalMember {
            member,
            instance: data.instance()?,
            address,
            listed: cluster.listed.clone(),
        };
        let introduction = Arc::new(PeerHandshake::new(local, tls.member_credentials()));
        Ok(Self {
            settings,
            raft,
            data,
            engine,
            key_store,
            metrics,
            tls,
            introduction,
            deferred: Arc::new(Deferred::new("startup to complete")),
            failure: watch::Sender::new(None),
        })
    }

    /// Starts the metadata node, then maintains its membership entry until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        let deferred = Arc::clone(&self.deferred);
        let failure = self.failure.clone();
        let introduction = Arc::clone(&self.introduction);
        let joined_with_token = self.settings.members.joined_with_token;
        let peer_addresses = self.settings.members.peer_addresses.clone();
        let mut bootstrap_runner = Bootstrap {
            introduction: &self.introduction,
            data: &self.data,
            deferred: &self.deferred,
            last_logged: None,
        };
        let owner = tokio::select! {
            result = bootstrap_runner.run() => result,
            () = stop.cancelled() => return,
        };
        // Opening the engines must not be interrupted, so this step ignores `stop`.
        let node = match owner {
            Ok(owner) => self.open(owner).await,
            Err(error) => Err(error),
        };
        match node {
            Ok(node) => deferred.set(node),
            Err(error) => {
                failure.send_replace(Some(Arc::new(error)));
                return;
            }
        }
        let node = deferred.wait().await;
        tokio::select! {
            error = keep_bound(node, &introduction) => {
                failure.send_replace(Some(Arc::new(error.into())));
            }
            () = watch_leader(node) => {}
            () = discovery::run(node, &introduction, &peer_addresses) => {}
            () = promotion::request_when_wanted(&node.store, &introduction), if joined_with_token => {}
            () = stop.cancelled() => {}
        }
    }

    async fn open(self, owner: DataDirOwner) -> Result<MetadataNode, ServerError> {
        self.deferred
            .set_waiting_for("the metadata database to open");
        let identity = owner.identity();
        let seed = u64::from_le_bytes(random()?);
        let introduction = Arc::clone(&self.introduction);
        let transport = GrpcTransport::new(identity, introduction, self.raft.snapshot_rate, seed);
        let MetadataConfig {
            nodes,
            state: tuning,
            ..
        } = self.settings.metadata;
        let engine = self.engine;
        let data = self.data;
        let raft = self.raft;
        let raft_transport = Arc::new(transport.clone());
        let monotonic = MonotonicClock::new();
        let leader = LeaderState::new(move || monotonic.now(), u64::from_le_bytes(random()?));
        let leases = leader.leases();
        let store = blocking(move || {
            let (log, state) = open_engines(&engine, &tuning, &owner, &data)?;
            let cluster = identity.cluster;
            let incarnation = identity.incarnation;
            let namespace = Namespace::open(Arc::clone(&state), cluster, incarnation);
            let namespace =
                engine.apply_limits(namespace.map_err(FatalError::Apply).map_err(fatal_error)?);
            let namespace = namespace.with_leases(leases);
            let initial_members = if owner.joined {
                Vec::new()
            } else {
                owner
                    .bootstrap
                    .initial_members
                    .clone()
                    .into_iter()
                    .collect()
            };
            let store = ConsensusBuilder::new(raft, identity, log, namespace, seed)
                .initial_members(initial_members)
                .transport(raft_transport)
                .start(&data.snapshots())
                .map_err(fatal_error)?;
            if !owner.started {
                let started = true;
                data.set_owner(&DataDirOwner { started, ..owner })?;
            }
            Ok::<_, ServerError>((store, state))
        });
        let (store, state) = store.await?;
        let store = Arc::new(store);
        transport.attach(&store);
        if store.membership().removed.contains(&identity.member) {
            // The member learned of its removal before it last stopped, and no peer will notify it
            // again.
            store.report_removed();
        }
        let liveness = Arc::new(Liveness::new(nodes.expiry, Arc::new(SystemClock)));
        let metrics =
            ClusterMetrics::register(&self.metrics, &store.watch(), Arc::clone(&liveness));
        Ok(MetadataNode {
            lock_queues: super::lock_queues::LockQueues::default(),
            scheduler: super::scheduler::WorkScheduler::new(Arc::clone(&store)),
            store,
            state,
            sealer: Sealer::new(Arc::clone(&self.key_store.in_use)),
            sealing: tokio::sync::RwLock::default(),
            key_store: self.key_store,
            cache_policy: Default::default(),
            leader,
            liveness,
            usage: Default::default(),
            data_sets: Default::default(),
            metrics,
            backup_config: self.settings.backup.clone(),
            backup: BackupProgress::register(&self.metrics),
            can_hand_over: false.into(),
            transport,
            allowed_stores: self.settings.identity.parsed_stores()?,
        })
    }
}

/// Returns this server's Raft member ID. Uses the ID recorded in the data directory if there is
/// one, then the configured ID, and defaults to 1. Fails if the recorded and configured IDs differ.
fn resolve_member_id(
    owner: Option<&DataDirOwner>,
    configured: Option<NodeId>,
    data: &DataDir,
) -> Result<NodeId, ServerError> {
    match (owner, configured) {
        (Some(known), Some(configured)) if known.member != configured => {
            let reason = format!(
                "this data directory belongs to member {} of cluster {}, but this server is \
                 configured as member {configured}; use the directory of member {configured} or \
                 an empty one, or correct cluster.member",
                known.member, known.bootstrap.cluster
            );
            Err(ServerError::data_file(data.path(), reason))
        }
        (Some(known), _) => Ok(known.member),
        (None, configured) => Ok(configured.unwrap_or(NodeId::new(1))),
    }
}

/// Opens the log and state engines. Fails if this member has run before but its Raft log is
/// missing.
fn open_engines(
    engine: &Engine,
    tuning: &StateConfig,
    owner: &DataDirOwner,
    data: &DataDir,
) -> Result<EnginePair, ServerError> {
    let (log, state) = engine.open(data, tuning)?;
    let loss_expected = engine.is_volatile() && owner.bootstrapped_single_node();
    if owner.started
        && !loss_expected
        && read_identity(log.as_ref()).map_err(fatal_error)?.is_none()
    {
        let reason = format!(
            "the Raft log of member {0} is missing, including its votes; restore the directory. \
             If it is lost and the cluster has other members, remove this member (arustio admin \
             raft remove {0}), and start this server with an empty data directory and either \
             --join or an unused ID (arustio admin raft add NEW ADDRESS)",
            owner.member
        );
        return Err(ServerError::data_file(&data.log(), reason));
    }
    Ok((log, state))
}

/// Keeps this member's entry in the Raft membership up to date. Returns only if the group
/// permanently rejects an update.
///
/// The entry holds the member's address, the ID of its data directory, and the newest version of
/// the state machine's behavior that the member supports.
async fn keep_bound(node: &MetadataNode, introduction: &PeerHandshake) -> JoinError {
    let local = &introduction.me;
    let wanted = MemberInfo {
        address: local.address.clone(),
        instance: local.instance,
    };
    let mut members = node.store.watch_membership();
    loop {
        let unbound = members.wait_for(|members| {
            let known = members.members.get(&local.member);
            let level_differs = members.supported_level(local.member) != Limits::NEWEST;
            known.is_some_and(|known| *known != wanted || level_differs)
        });
        if unbound.await.is_err() {
            return pending().await;
        }
        if let Err(error) = bind(node, introduction).await {
            return error;
        }
        // The change is either applied locally a little later or was rejected temporarily.
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
    }
}

async fn bind(node: &MetadataNode, introduction: &PeerHandshake) -> Result<(), JoinError> {
    let local = &introduction.me;
    let change = MembershipChange::Bind {
        id: local.member,
        instance: local.instance,
        address: local.address.clone(),
        level: Limits::NEWEST,
    };
    let (kind, reason) = match node.store.change_membership(change, BIND_TIMEOUT).await {
        Ok(_) => return Ok(()),
        Err(StoreError::NotLeader {
            leader: Some(leader),
        }) => {
            let members = node.store.membership();
            let Some(address) = members.address(leader).map(str::to_owned) else {
                return Ok(());
            };
            match introduction.bind(&address, node.store.identity()).await {
                Ok(()) => return Ok(()),
                Err(failure) => (failure.kind, failure.message),
            }
        }
        Err(StoreError::ChangeRejected { kind, reason }) => (kind, reason),
        Err(_) => return Ok(()),
    };
    match kind {
        ErrorKind::Conflict | ErrorKind::NotFound | ErrorKind::Unauthenticated => {
            Err(JoinError::new(kind, reason))
        }
        _ => {
            tracing::debug!(%kind, "failed to bind this member; will retry: {reason}");
            Ok(())
        }
    }
}

/// Logs warnings, with possible causes, while the Raft group has no leader.
async fn watch_leader(node: &MetadataNode) {
    let mut status = node.store.watch();
    loop {
        if status
            .wait_for(|status| status.leader.is_none())
            .await
            .is_err()
        {
            return pending().await;
        }
        let mut warning_delay = NO_LEADER_WARNING_DELAY;
        loop {
            let has_leader = status.wait_for(|status| status.leader.is_some());
            if let Ok(has_leader) = tokio::time::timeout(warning_delay, has_leader).await {
                if let Ok(has_leader) = has_leader
                    && let Some(leader) = has_leader
                        .leader
                        .filter(|_| warning_delay == NO_LEADER_WARNING_INTERVAL)
                {
                    tracing::info!(%leader, "the metadata group has a leader");
                }
                break;
            }
            tracing::warn!(
                "waiting for {}",
                describe_missing_leader(&node.store, &node.transport)
            );
            warning_delay = NO_LEADER_WARNING_INTERVAL;
        }
    }
}
