//! The life cycle of a metadata service: startup, background jobs and shutdown.

mod handlers;

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::join_token::JoinRole;
use arustio_meta::error::StoreError;
use arustio_meta::namespace::Namespace;
use arustio_meta::{Consensus, MetadataStore as _};
use arustio_proto::failure::Failure;
use arustio_service::auth::block_token::TokenClock;
use arustio_service::auth::keys::Keys;
use arustio_service::auth::tls::ServerTls;
use arustio_service::data_dir::DataDir;
use arustio_service::error::{ServerError, wait_for_failure};
use arustio_service::metrics::Metrics;
use arustio_service::net::dial::context;
use arustio_service::tasks::Tasks;
use arustio_types::NodeId;
use arustio_types::meta::s3_keys::SYSTEM_USER;
use arustio_types::meta::{Command, Outcome};
use arustio_ufs::registry::Environment;
use arustio_ufs::uri::UfsUri;
use tokio::sync::watch;

pub use self::handlers::{HandlerDependencies, S3EndpointSettings};
use crate::config::MetadataSettings;
use crate::deferred::Deferred;
use crate::error::{fatal_error, store_error};
use crate::jobs::backup::BackupJob;
use crate::jobs::{garbage_collection, pin_repair, pin_resolver, prefetch, recovery};
use crate::node::start::MetadataNodeStarter;
use crate::node::{self, MetadataNode, is_leader};
use crate::own_client::OwnClient;
use crate::raft::engines::Engine;
use crate::raft::handshake::PeerHandshake;

/// Timeout for registering the block node in the same process.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);

/// One member of the metadata Raft group, with its gRPC handlers and background jobs.
///
/// The handlers must be served before the node starts, because the servers of a new cluster
/// communicate to bootstrap it. The [crate documentation](crate) gives the order of the calls.
#[derive(Debug)]
pub struct MetadataService {
    settings: MetadataSettings,
    allowed_stores: Vec<UfsUri>,
    node: Arc<Deferred<MetadataNode>>,
    handshake: Arc<PeerHandshake>,
    tls: Arc<ServerTls>,
    keys: Arc<Keys>,
    token_clock: TokenClock,
    metrics: Metrics,
    failure: watch::Receiver<Option<Arc<ServerError>>>,
}

impl MetadataService {
    /// Creates the service of a server that advertises the gRPC address `address`, and the starter
    /// of its node. Contacts no other server. Does blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the Raft settings, the member ID, the cluster key or the certificates are unusable.
    pub fn prepare(
        settings: MetadataSettings,
        data: Arc<DataDir>,
        address: String,
        engine: Engine,
        metrics: Metrics,
    ) -> Result<(Arc<Self>, MetadataNodeStarter), ServerError> {
        let starter =
            MetadataNodeStarter::prepare(settings.clone(), data, address, engine, metrics.clone())?;
        let service = Self {
            allowed_stores: settings.identity.parsed_stores()?,
            settings,
            node: Arc::clone(&starter.deferred),
            handshake: Arc::clone(&starter.introduction),
            tls: Arc::clone(&starter.tls),
            keys: Arc::clone(&starter.key_store.in_use),
            token_clock: TokenClock::start()?,
            metrics,
            failure: starter.failure.subscribe(),
        };
        Ok((Arc::new(service), starter))
    }

    /// Returns the server's certificates.
    pub fn tls(&self) -> &Arc<ServerTls> {
        &self.tls
    }

    /// Returns the Raft member, or `None` if the node has not started yet.
    pub fn store(&self) -> Option<&Arc<Consensus<Namespace>>> {
        Some(&self.node.get()?.store)
    }

    /// Describes what the node's startup is waiting for. Returns `None` once it has started.
    pub fn waiting_for(&self) -> Option<String> {
        self.node.get().is_none().then(|| self.node.waiting_for())
    }

    /// Describes why the service accepts no requests: the node has not started, or its group has
    /// no leader. Returns `None` if it accepts them.
    pub fn not_ready_reason(&self) -> Option<String> {
        let Some(node) = self.node.get() else {
            return Some(self.node.waiting_for());
        };
        let has_leader = node.store.status().leader.is_some();
        (!has_leader).then(|| node::describe_missing_leader(&node.store, &node.transport))
    }

    /// Waits until the node has started and its Raft group has a leader. Cancel safe.
    pub async fn wait_for_leader(&self) {
        node::wait_for_leader(&self.node).await;
    }

    /// Waits until the node has failed or can never be a member of its cluster, and returns the
    /// error. Never completes on a healthy server. Cancel safe.
    pub async fn failed(&self) -> ServerError {
        let ended = async {
            match self.node.wait().await.store.wait_for_exit().await {
                Err(error) => fatal_error(error),
                Ok(()) => pending().await,
            }
        };
        tokio::select! {
            error = ended => error,
            error = wait_for_failure(self.failure.clone()) => error,
        }
    }

    /// Returns the addresses of the metadata servers, leader first, with `own_address` for this
    /// one. Returns `None` if the node has not started yet.
    pub fn servers(&self, own_address: &str) -> Option<Vec<String>> {
        Some(node::metadata_servers(self.node.get()?, own_address))
    }

    /// Proposes the `registration` of the block node in this process, and returns its node ID.
    /// Returns `None` if this server is not the leader, or if the cluster rejects the node.
    ///
    /// # Errors
    ///
    /// Fails if the metadata node does not respond.
    pub async fn register_local_node(
        &self,
        registration: Command,
    ) -> Result<Option<NodeId>, ServerError> {
        let Some(node) = self.node.get().filter(|node| is_leader(node)) else {
            return Ok(None);
        };
        let proposal = node
            .store
            .propose(context(REGISTRATION_TIMEOUT), registration);
        let id = match proposal.await.map(|proposed| proposed.outcome) {
            Ok(Outcome::NodeRegistered(id)) => Some(id),
            // The server still serves metadata. The block node's heartbeats report the rejection.
            Ok(Outcome::Rejected(_)) => None,
            Ok(other) => {
                let reason = format!("unexpected outcome {other:?}");
                return Err(ServerError::start("register the block node")(reason));
            }
            Err(StoreError::NotLeader { .. } | StoreError::LeadershipLost) => None,
            Err(error) => return Err(store_error(error)),
        };
        node.liveness.set_local_node(id);
        Ok(id)
    }

    /// Reserves the ID of the group's only member, so that no block node gets it. Does nothing if
    /// the group has several members.
    ///
    /// # Errors
    ///
    /// Fails if the metadata node does not respond.
    pub async fn reserve_first_id(&self) -> Result<(), ServerError> {
        if let Some(store) = self.store()
            && store.membership().members.len() == 1
        {
            let member = &self.handshake.me;
            let reserved = node::reserve_node_id(store, member.instance, member.member);
            reserved.await.map_err(store_error)?;
        }
        Ok(())
    }

    /// Creates a join token for all roles, on behalf of the system.
    ///
    /// # Errors
    ///
    /// Fails if this server is not the leader, or the cluster has too many tokens.
    pub async fn create_join_token(&self, lifetime: Duration) -> Result<String, Failure> {
        let node = self.node.get_or_unavailable()?;
        let ca = self.tls.fingerprint();
        let created = node.create_join_token(ca, SYSTEM_USER.to_owned(), &JoinRole::ALL, lifetime);
        Ok(created.await?.0.reveal())
    }

    /// Starts the background jobs, which run until `jobs` is closed.
    pub fn start_jobs(&self, own_client: OwnClient, jobs: &Tasks) {
        let node = || Arc::clone(&self.node);
        jobs.spawn("pins", pin_resolver::run(node(), jobs.stop_token()));
        if !self.settings.recovery.enabled {
            return;
        }
        let interval = self.settings.recovery.interval;
        let deferred = node();
        let job = recovery::recover(
            own_client,
            self.allowed_stores.clone(),
            interval,
            move || deferred.get().is_some_and(is_leader),
            jobs.stop_token(),
        );
        jobs.spawn("recovery", job);
        let job = garbage_collection::collect(node(), interval, jobs.stop_token());
        jobs.spawn("garbage", job);
    }

    /// Starts the jobs that repair pins and prefetch data sets, which run until `jobs` is closed.
    /// All block nodes must accept the credentials of `own_client`.
    pub fn start_cache_jobs(&self, own_client: OwnClient, jobs: &Tasks) {
        let node = || Arc::clone(&self.node);
        let job = pin_repair::run(node(), own_client.clone(), jobs.stop_token());
        jobs.spawn("pin repair", Box::pin(job));
        let job = prefetch::run(node(), own_client, jobs.stop_token());
        jobs.spawn("prefetch", Box::pin(job));
    }

    /// Starts the scheduled backups, which run until `jobs` is closed. Does nothing without
    /// `backup.location`. `environment` defines the server's identity at the store.
    pub fn start_backups(&self, environment: Environment, jobs: &Tasks) {
        if self.settings.backup.location.is_empty() {
            return;
        }
        let job = BackupJob {
            node: Arc::clone(&self.node),
            config: self.settings.backup.clone(),
            environment,
        };
        jobs.spawn("backup", job.run(jobs.stop_token()));
    }

    /// Transfers leadership. Call this before the handlers stop.
    pub async fn step_down(&self) {
        if let Some(node) = self.node.get() {
            node::transfer_leadership(&node.store).await;
        }
    }

    /// Closes the streams to the other members, waiting up to `grace` for them, and then the node.
    /// On return, every acknowledged command is durable.
    pub async fn close(&self, grace: Duration) {
        let Some(node) = self.node.get() else {
            return;
        };
        if !node.transport.close(grace).await {
            tracing::warn!(
                "streams to other metadata servers did not close in time and were abandoned"
            );
        }
        if let Err(error) = node.store.close().await {
            tracing::error!("the metadata node did not shut down cleanly: {error}");
        }
    }
}
