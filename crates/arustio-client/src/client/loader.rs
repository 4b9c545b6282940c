//! The loader that runs next to a block node.
//!
//! It is a client whose metadata comes from signed orders and from its node's heartbeats. It never
//! contacts the metadata service, and reads stores as a user with a read grant does.

mod metadata;
mod shares;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::config::ClientConfig;
use arustio_client_core::config::ClientKind;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::circuit_breaker::{CircuitBreaker, CircuitState};
use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_client_core::telemetry::warning_throttle::WarningThrottle;
use arustio_proto::loader::{LoaderContext, LoaderJob};
use arustio_proto::node::v1::{LoadOrder, LoadRequest, LoadResult};
use arustio_transport::credentials::Credentials;
use arustio_transport::fair_share::{UserClass, UserKey};
use arustio_types::cluster::ClusterView;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::{FileStatus, Rejection};
use arustio_types::{Backoff, BlockKey, ErrorKind, EvictionHint, MountId, NodeId};
use arustio_ufs::layer::Operation;
use arustio_ufs::uri::{Scheme, UfsUri};
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};

use self::metadata::OrderedMetadata;
use self::shares::{LoaderLimits, LoaderShares};
use super::Client;
use super::builder::Builder;
use crate::load::delegate::is_outage;
use crate::load::fetch_memory_bytes;
use crate::load::ordered::fetch_ordered;
use crate::load::repair::CacheRepair;

/// The number of locks over which the copied blocks are distributed.
const COPY_LOCKS: usize = 1024;
/// The number of failed requests to a store during one job that stops a prefetch, so that readers
/// get the store's remaining capacity. A healthy store has isolated errors too.
const MAX_ERRORS_DURING_PREFETCH: u64 = 8;
/// The time between the probes of a store that does not respond.
const STORE_BACKOFF: Backoff = Backoff::constant(Duration::from_secs(2));

/// Fetches blocks for one block node, from other nodes or from stores.
#[derive(derive_more::Debug)]
#[debug("NodeLoader {{ .. }}")]
pub struct NodeLoader {
    client: Client,
    metadata: Arc<OrderedMetadata>,
    limits: LoaderLimits,
    /// The stores that do not respond. Otherwise every process of a job would wait for the loader's
    /// timeout on every node.
    store_breaker: CircuitBreaker<MountId>,
    warnings: WarningThrottle<MountId>,
    /// Serializes the copies of each block, so that its bytes cross the network once. A lock is
    /// acquired before a permit.
    copy_locks: Vec<Mutex<()>>,
}

/// The decoded contents of an order.
struct OrderedFile {
    mount: MountEntry,
    file: FileStatus,
    url: String,
}

impl NodeLoader {
    /// Creates the loader of the node that serves frames at the local address `frames`, on the
    /// current runtime. It may read the local directories among `allowed_stores`.
    ///
    /// # Errors
    /// Fails if the client cannot be created.
    pub async fn start(
        context: watch::Receiver<LoaderContext>,
        frames: String,
        credentials: Credentials,
        mut allowed_stores: Vec<UfsUri>,
    ) -> Result<Arc<Self>> {
        allowed_stores.retain(|store| store.scheme() == Scheme::File);
        let metadata = Arc::new(OrderedMetadata::new(context, frames));
        let mut config = ClientConfig::new();
        // The caller then fetches the blocks itself, with its own timeout.
        config.store_timeout = Duration::from_secs(10);
        config.read.fill_linger = Duration::ZERO;
        let memory = MemoryBudget::for_host(&config);
        let builder = Builder::new()
            .config(config.buffer_memory(memory.total()))
            .kind(ClientKind::Server)
            .without_directory_cache()
            .runtime(Handle::current())
            .credentials(credentials)
            .allow_own_credentials_for(allowed_stores)
            .metadata(Arc::<OrderedMetadata>::clone(&metadata));
        Ok(Arc::new(Self {
            client: builder.connect().await?,
            metadata,
            limits: LoaderLimits::new(memory),
            store_breaker: CircuitBreaker::default(),
            warnings: WarningThrottle::default(),
            copy_locks: (0..COPY_LOCKS).map(|_| Mutex::default()).collect(),
        }))
    }

    /// Runs a job that the node has authorized. Dropping the future cancels it.
    pub fn run(
        self: Arc<Self>,
        mut job: LoaderJob,
        user: &UserKey,
        class: UserClass,
    ) -> BoxFuture<'static, LoadResult> {
        let shares = self.limits.of(user, class);
        Box::pin(async move {
            let mut result = LoadResult::default();
            let is_complete = match job.order.take() {
                Some(order) => self
                    .fetch(&job, &shares, order, &mut result)
                    .await
                    .map(|()| true),
                None => Box::pin(self.copy(&job, &shares)).await,
            };
            match is_complete {
                Ok(is_complete) => result.is_complete = is_complete,
                Err(error) => {
                    result.error = Some((&Rejection::new(error.kind(), error.message())).into())
                }
            }
            result
        })
    }

    /// Has the loader of `owner` copy what this loader's node has of the block `key`.
    pub fn move_block(&self, key: BlockKey, owner: NodeId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let own = self.metadata.own_node().await?.id;
            let owner = self.metadata.node(owner).await?;
            let hint = Some(EvictionHint::Wanted);
            let cache = &self.client.services.cache;
            cache
                .copy_block(&owner, own, key, 0..key.size.bytes(), hint)
                .await
                .map(drop)
        })
    }

    /// Stops the loader's background tasks.
    pub async fn close(&self) {
        // The client has no session, so closing it cannot fail.
        let _ = self.client.close().await;
    }

    async fn fetch(
        self: &Arc<Self>,
        job: &LoaderJob,
        shares: &LoaderShares,
        order: LoadOrder,
        result: &mut LoadResult,
    ) -> Result<()> {
        let mount = order.mount.map(MountEntry::try_from);
        let file = order.file.map(FileStatus::try_from);
        let (Some(Ok(mount)), Some(Ok(file))) = (mount, file) else {
            let message = "cannot decode the load order; run the same release on all servers";
            return Err(FsError::new(ErrorKind::Unsupported, message));
        };
        if job.request.for_reader {
            let bytes = job.request.end.saturating_sub(job.request.start);
            let _permit = shares.miss_bytes.acquire(fetch_memory_bytes(bytes)).await;
            return self
                .fill_miss(
                    job,
                    OrderedFile {
                        mount,
                        file,
                        url: order.url,
                    },
                    result,
                )
                .await;
        }
        let _permit = shares
            .load_bytes
            .acquire(fetch_memory_bytes(file.size))
            .await;
        let services = &self.client.services;
        self.add_order(&mount, &file, order.url);
        let usage = services.cache.usage_of(mount.id);
        let store_errors = || usage.ufs.usage(Operation::Read).errors;
        let earlier_errors = store_errors();
        fetch_ordered(&services.read, file, job.key, &job.request, result).await?;
        if job.request.prefetch && store_errors() - earlier_errors >= MAX_ERRORS_DURING_PREFETCH {
            let message = "the store is throttling or failing requests";
            return Err(FsError::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }

    /// Runs a reader's job. While the store is unreachable, it fails immediately, and some jobs run
    /// in the background as probes.
    async fn fill_miss(
        self: &Arc<Self>,
        job: &LoaderJob,
        order: OrderedFile,
        result: &mut LoadResult,
    ) -> Result<()> {
        let key = job.key;
        let circuit = self.store_breaker.admit(order.mount.id);
        if circuit == CircuitState::Closed {
            return self.fetch_range(order, key, &job.request, result).await;
        }
        if circuit == CircuitState::HalfOpen {
            let loader = Arc::clone(self);
            let request = job.request.clone();
            self.client.tasks().background(async move {
                // The outcome is recorded in `store_breaker`.
                let _ = loader
                    .fetch_range(order, key, &request, &mut LoadResult::default())
                    .await;
            });
        }
        // The store's own error names a file of another job.
        let message = "the store has recently not responded to this loader; see the node's log";
        Err(FsError::new(ErrorKind::Unavailable, message))
    }

    /// Fetches a range for a reader, and records whether its store has responded.
    fn fetch_range<'a>(
        &'a self,
        order: OrderedFile,
        key: BlockKey,
        request: &'a LoadRequest,
        result: &'a mut LoadResult,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let OrderedFile { mount, file, url } = order;
            self.add_order(&mount, &file, url);
            let fetched =
                fetch_ordered(&self.client.services.read, file, key, request, result).await;
            if result.store_bytes > 0 {
                self.store_breaker.record_success(mount.id);
            } else if let Err(error) = &fetched
                && !result.is_cache_error
            {
                self.record_store_error(&mount, error);
            }
            fetched
        })
    }

    fn record_store_error(&self, mount: &MountEntry, error: &FsError) {
        if is_outage(error) {
            self.store_breaker
                .record_failure(mount.id, (), STORE_BACKOFF);
        } else {
            // The store has responded, although with an error for one file.
            self.store_breaker.record_success(mount.id);
        }
        if self.warnings.admit(mount.id) {
            let mount = &mount.spec.path;
            tracing::warn!(%mount, %error, "the loader failed to read a store; the reader bypasses the cache");
        }
    }

    fn add_order(&self, mount: &MountEntry, file: &FileStatus, url: String) {
        if self.metadata.add_order(mount, file, url) {
            self.client.services.mounts.invalidate(mount.id);
        }
    }

    async fn copy(&self, job: &LoaderJob, shares: &LoaderShares) -> Result<bool> {
        let own = self.metadata.own_node().await?;
        let source = self.metadata.node(NodeId::new(job.request.source)).await?;
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(job.key);
        let _guard = self.copy_locks[hash as usize % COPY_LOCKS].lock().await;
        let _permit = shares.copies.acquire(1).await;
        let range = job.request.start..job.request.end;
        let cache = &self.client.services.cache;
        cache
            .copy_range(&own, &source, job.key, range, job.hint)
            .await
    }
}

impl Client {
    /// Starts a repair that restores blocks on their owners in `view`. Not part of the public API.
    #[doc(hidden)]
    pub async fn start_repair(&self, view: ClusterView) -> Result<CacheRepair> {
        CacheRepair::new(&self.services.read, view).await
    }
}
