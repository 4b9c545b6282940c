//! The metadata node on its way up, and what keeps it a good member afterwards.
//!
//! ```text
//! data folder -> who this is -> form (found, adopt, join) -> engines -> consensus -> Late
//!                                                            then: bound to its folder and
//!                                                            address, and people told while
//!                                                            there is no leader
//! ```

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arustio_meta::consensus::{MemberInfo, MembershipChange, SystemMonotonic};
use arustio_meta::error::{FatalError, StoreError};
use arustio_meta::namespace::Namespace;
use arustio_meta::namespace::limits::Limits;
use arustio_meta::store::MetadataStore as _;
use arustio_meta::sync_table::{SyncLimits, SyncTable};
use arustio_meta::{CheckedMetaConfig, ConsensusBuilder, MemberIdentity};
use arustio_types::{ErrorKind, NodeId, SystemClock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{MetadataNode, leaderless};
use crate::config::{CheckedServer, MetadataConfig, ServerConfig, StateConfig};
use crate::data_dir::{DataDir, DataDirOwner, KeyFile};
use crate::engines::{Engine, Pair};
use crate::error::ServerError;
use crate::founding::{JoinError, LocalMember};
use crate::introduction::Introduction;
use crate::late::Deferred;
use crate::liveness::Liveness;
use crate::metadata_node::forming::Bootstrap;
use crate::metrics::Metrics;
use crate::raft_transport::GrpcTransport;
use crate::random::random;
use crate::seal::Sealer;
use crate::tasks::blocking;

/// Without a leader for so long, people are told.
const PATIENCE: Duration = Duration::from_secs(3);
/// And told again after this.
const REMIND: Duration = Duration::from_secs(15);
/// Between two tries to be bound.
const PAUSE: Duration = Duration::from_millis(500);
/// How long a binding may take.
const CHANGE: Duration = Duration::from_secs(8);

/// Everything that a metadata node is made from.
pub(crate) struct MetadataNodeStarter {
    settings: ServerConfig,
    raft: CheckedMetaConfig,
    data: Arc<DataDir>,
    engine: Engine,
    sealer: Sealer,
    metrics: Metrics,
    pub(crate) introduction: Arc<Introduction>,
    pub(crate) late: Arc<Deferred<MetadataNode>>,
    /// Why it cannot be a member, or no longer.
    pub(crate) failure: watch::Sender<Option<Arc<ServerError>>>,
}

impl MetadataNodeStarter {
    /// Checks what can be checked without asking anybody. Blocks on the disk.
    pub(crate) fn prepare(
        checked: &CheckedServer,
        data: Arc<DataDir>,
        address: String,
        engine: Engine,
        metrics: Metrics,
    ) -> Result<Self, ServerError> {
        let cluster = &checked.cluster;
        let settings = checked.settings.clone();
        let raft = settings.metadata.raft.clone().validate();
        let raft = raft.map_err(|error| ServerError::Setting {
            setting: "metadata.raft".to_owned(),
            reason: error.to_string(),
        })?;
        let belonging = data.belonging()?;
        let member = member(belonging.as_ref(), cluster.member, &data)?;
        let alone = belonging.as_ref().is_none_or(DataDirOwner::founded_alone);
        let sealer = data.sealer(&KeyFile {
            path: cluster.key_file.clone(),
            may_mint: alone && !cluster.has_others(),
        })?;
        if let Some(warning) = cluster.warning().filter(|_| belonging.is_none()) {
            tracing::warn!("{warning}");
        }
        let me = LocalMember {
            member,
            instance: data.instance()?,
            address,
            key: sealer.fingerprint(),
            listed: cluster.listed.clone(),
        };
        let introduction = Arc::new(Introduction::new(me, sealer.members()));
        Ok(Self {
            settings,
            raft,
            data,
            engine,
            sealer,
            metrics,
            introduction,
            late: Arc::new(Deferred::new("its own start")),
            failure: watch::Sender::new(None),
        })
    }

    /// Brings the node up and keeps it a good member until it is stopped.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let (late, failure) = (Arc::clone(&self.late), self.failure.clone());
        let introduction = Arc::clone(&self.introduction);
        let mut forming = Bootstrap {
            introduction: &self.introduction,
            data: &self.data,
            late: &self.late,
            told: None,
        };
        let belonging = tokio::select! {
            formed = forming.run() => formed,
            () = stop.cancelled() => return,
        };
        // From here to the end of it nothing is interrupted: engines are being opened.
        let opened = match belonging {
            Ok(belonging) => self.open(belonging).await,
            Err(error) => Err(error),
        };
        match opened {
            Ok(opened) => late.set(opened),
            Err(error) => {
                failure.send_replace(Some(Arc::new(error)));
                return;
            }
        }
        let opened = late.come().await;
        tokio::select! {
            unfit = keep_bound(opened, &introduction) => {
                failure.send_replace(Some(Arc::new(unfit.into())));
            }
            () = watch_leader(opened, &introduction) => {}
            () = stop.cancelled() => {}
        }
    }

    async fn open(self, belonging: DataDirOwner) -> Result<MetadataNode, ServerError> {
        self.late.wait_for("its metadata to be opened");
        let identity = belonging.identity();
        let seed = u64::from_le_bytes(random()?);
        let introduction = Arc::clone(&self.introduction);
        let transport = GrpcTransport::new(identity, introduction, self.raft.snapshot_rate, seed);
        let MetadataConfig {
            nodes,
            state: tuning,
            ..
        } = self.settings.metadata;
        let (engine, data, raft) = (self.engine, self.data, self.raft);
        let sends = Arc::new(transport.clone());
        let store = blocking(move || {
            let (log, state) = open_engines(&engine, &tuning, &belonging, &data)?;
            let (cluster, incarnation) = (identity.cluster, identity.incarnation);
            let namespace = Namespace::open(Arc::clone(&state), cluster, incarnation);
            let namespace = engine.bound(namespace.map_err(FatalError::Apply)?);
            let founders = match belonging.joined {
                true => Vec::new(),
                false => belonging.founding.founders.clone().into_iter().collect(),
            };
            let store = ConsensusBuilder::new(raft, identity, log, namespace, seed)
                .initial_members(founders)
                .snapshot_dir(data.snapshots())
                .transport(sends)
                .start()?;
            if !belonging.started {
                let started = true;
                data.settle(&DataDirOwner {
                    started,
                    ..belonging
                })?;
            }
            Ok::<_, ServerError>((store, state))
        });
        let (store, state) = store.await?;
        let store = Arc::new(store);
        transport.attach(&store);
        if store.membership().removed.contains(&identity.member) {
            // It had learnt of that before it ended, and has nobody to tell it again.
            store.report_removed();
        }
        self.metrics.watch_metadata(store.watch());
        let liveness = Arc::new(Liveness::new(nodes.expiry, Arc::new(SystemClock)));
        self.metrics
            .watch_nodes(Arc::clone(&liveness), store.watch());
        let tickets = u64::from_le_bytes(random()?);
        Ok(MetadataNode {
            store,
            state,
            sealer: self.sealer,
            syncs: SyncTable::new(SyncLimits::default(), tickets),
            monotonic: SystemMonotonic::new(),
            liveness,
            transport,
        })
    }
}

/// Which member this is: a folder that belongs to one is never given to another.
fn member(
    belonging: Option<&DataDirOwner>,
    given: Option<NodeId>,
    data: &DataDir,
) -> Result<NodeId, ServerError> {
    match (belonging, given) {
        (Some(known), Some(given)) if known.member != given => {
            let reason = format!(
                "this data folder belongs to member {} of cluster {}, and the settings say that \
                 this server is member {given}: use the folder of member {given}, an empty one, or \
                 correct cluster.member",
                known.member, known.founding.cluster
            );
            Err(ServerError::data_file(data.path(), reason))
        }
        (Some(known), _) => Ok(known.member),
        (None, given) => Ok(given.unwrap_or(NodeId::new(1))),
    }
}

/// Opens the engines; a log that is gone although this member has taken part is refused.
fn open_engines(
    engine: &Engine,
    tuning: &StateConfig,
    belonging: &DataDirOwner,
    data: &DataDir,
) -> Result<Pair, ServerError> {
    let (log, state) = engine.open(data, tuning)?;
    let forgets = engine.forgets() && belonging.founded_alone();
    if belonging.started && !forgets && MemberIdentity::read(log.as_ref())?.is_none() {
        let reason = format!(
            "the log of member {0} is gone, and with it its votes: bring the folder back. If it is \
             lost and the cluster has other members, remove this one (arustio admin raft remove \
             {0}), add a number that was never used (arustio admin raft add NEW ADDRESS), and start \
             this server with that number and an empty data folder",
            belonging.member
        );
        return Err(ServerError::data_file(&data.log(), reason));
    }
    Ok((log, state))
}

/// Has the group know the folder and the address of this member; returns why it never will.
async fn keep_bound(opened: &MetadataNode, introduction: &Introduction) -> JoinError {
    let me = &introduction.me;
    let wanted = MemberInfo {
        address: me.address.clone(),
        instance: me.instance,
    };
    let mut members = opened.store.watch_membership();
    loop {
        let unbound = members.wait_for(|members| {
            let known = members.members.get(&me.member);
            let older = members.supported_level(me.member) != Limits::NEWEST;
            known.is_some_and(|known| *known != wanted || older)
        });
        if unbound.await.is_err() {
            return pending().await;
        }
        if let Err(unfit) = bind(opened, introduction).await {
            return unfit;
        }
        // Applied here a little later, or refused for now.
        tokio::time::sleep(PAUSE).await;
    }
}

async fn bind(opened: &MetadataNode, introduction: &Introduction) -> Result<(), JoinError> {
    let me = &introduction.me;
    let change = MembershipChange::Bind {
        id: me.member,
        instance: me.instance,
        address: me.address.clone(),
        level: Limits::NEWEST,
    };
    let (kind, reason) = match opened.store.change_membership(change, CHANGE).await {
        Ok(_) => return Ok(()),
        Err(StoreError::NotLeader {
            leader: Some(leader),
        }) => {
            let members = opened.store.membership();
            let Some(address) = members.address(leader).map(str::to_owned) else {
                return Ok(());
            };
            match introduction.bind(&address, opened.store.identity()).await {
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
            tracing::debug!(%kind, "not bound yet: {reason}");
            Ok(())
        }
    }
}

/// Tells people while there is no leader, and why that may be.
async fn watch_leader(opened: &MetadataNode, introduction: &Introduction) {
    let mut status = opened.store.watch();
    loop {
        if status
            .wait_for(|status| status.leader.is_none())
            .await
            .is_err()
        {
            return pending().await;
        }
        let mut patience = PATIENCE;
        loop {
            let led = status.wait_for(|status| status.leader.is_some());
            if let Ok(led) = tokio::time::timeout(patience, led).await {
                if let Ok(led) = led
                    && let Some(leader) = led.leader.filter(|_| patience == REMIND)
                {
                    tracing::info!(%leader, "the metadata group has a leader");
                }
                break;
            }
            tracing::warn!(
                "waiting for {}",
                leaderless(&opened.store, &opened.transport)
            );
            patience = REMIND;
            if is_removed(opened, introduction).await {
                opened.store.report_removed();
            }
        }
    }
}

/// Whether a server of this cluster says that this member was removed. A member without a
/// vote asks for none, so that nobody would tell it by himself.
async fn is_removed(opened: &MetadataNode, introduction: &Introduction) -> bool {
    let me = &introduction.me;
    let members = opened.store.membership();
    let others = members.others(me.member);
    let known = others.filter_map(|other| members.address(other));
    let listed = me.others().map(|(_, address)| address);
    let asked: BTreeSet<&str> = known.chain(listed).collect();
    let own = opened.store.identity();
    for address in asked {
        let Ok(heard) = introduction.hello(address).await else {
            continue;
        };
        let founding = heard.founding.unwrap_or_default();
        let same = founding.identity(me.member) == own;
        if same
            && heard
                .members
                .is_some_and(|known| known.removed.contains(&me.member))
        {
            return true;
        }
    }
    false
}
