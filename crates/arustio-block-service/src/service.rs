//! The life cycle of a block node: its cache tiers, its data listeners and its heartbeats.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use arustio_block::config::BlockConfig;
use arustio_block::{
    BlockError, BlockStore, Disks, FillCoordinator, MachineResources, MemoryTier, QuotaStore,
    TieredStore,
};
use arustio_frames::{BufferPool, boot_id};
use arustio_proto::loader::LoaderContext;
use arustio_proto::node::v1::DrainProgress;
use arustio_service::auth::audit::Audit;
use arustio_service::auth::tls::ServerTls;
use arustio_service::auth::token::Token;
use arustio_service::data_dir::DataDir;
use arustio_service::error::{ServerError, wait_for_failure};
use arustio_service::metrics::Metrics;
use arustio_service::net::listen::{listen, local_address};
use arustio_service::random::random;
use arustio_service::tasks::{Tasks, blocking};
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::Command;
use arustio_types::{BlockKey, ByteSize, NodeId, SystemClock};
use tokio::sync::watch;

use crate::cache_policy::{PIN_FILE, PinList, PolicyReceiver};
use crate::config::{FramesConfig, Passing, SOCKET_NAME};
use crate::frames::socket::Socket;
use crate::frames::{self, ClusterIdentityFn, Endpoint, Listeners};
use crate::loader::{LoaderFn, LoaderLink};
use crate::metrics::{self, BlockTraffic};
use crate::overload::Overload;
use crate::registration::{self, HeartbeatTarget, Registrar};
use crate::resources::{BlockNodeIdentity, SharedBytes};
use crate::user_limits::PortLimits;

/// The settings of one block node.
#[derive(Debug, Clone)]
pub struct BlockServiceSettings {
    /// The `[block]` section.
    pub cache: BlockConfig,
    /// The `[frames]` section, after it has been validated.
    pub frames: FramesConfig,
    /// The gRPC address that the server advertises, which is the node's name in listings.
    pub address: String,
    /// The addresses at which the node serves block data.
    pub endpoints: DataEndpoints,
}

/// How a block node authenticates its peers.
#[derive(Debug, Default)]
pub struct PeerAuthentication {
    /// The server's local token. `None` with `--insecure`, which allows every peer everything.
    pub token: Option<Arc<Token>>,
    /// The node's certificate. Without one, only peers on this host are served.
    pub tls: Option<Arc<ServerTls>>,
    /// The audit log, which records denied requests.
    pub audit: Audit,
}

/// A block cache that serves the frame protocol and sends heartbeats to the metadata leader.
#[derive(Debug)]
pub struct BlockService {
    settings: BlockServiceSettings,
    store: Arc<dyn BlockStore>,
    fills: Arc<FillCoordinator>,
    policy: Arc<PolicyReceiver>,
    loader: Arc<LoaderLink>,
    identity: BlockNodeIdentity,
    connection_limit: usize,
    overload: Arc<Overload>,
    /// The capacities of the memory tier and the disk tier.
    capacities: [ByteSize; 2],
    memory_limit: ByteSize,
    metrics: Metrics,
    /// Holds the error once the cluster has permanently rejected this node.
    rejection: watch::Sender<Option<Arc<ServerError>>>,
}

impl BlockService {
    /// Opens the cache in `data`, and adds the node's metrics to `metrics`.
    ///
    /// # Errors
    ///
    /// Fails if the cache settings are invalid for this machine, or if the cache cannot be opened.
    pub async fn open(
        settings: BlockServiceSettings,
        data: &DataDir,
        metrics: &Metrics,
    ) -> Result<Self, ServerError> {
        let dir = data.cache();
        let machine = MachineResources::probe(&dir).map_err(cache_error)?;
        let config = settings
            .cache
            .clone()
            .validate(&machine)
            .map_err(cache_error)?;
        let memory = MemoryTier::new(&config.memory);
        let memory_size = config.memory.capacity();
        if memory_size.get() >= machine.memory.get() {
            tracing::warn!(
                "block.memory.capacity is {}, but this process may use only {} of memory, so it \
                 will be killed as the cache fills; lower the setting or raise the limit",
                memory_size.human(),
                machine.memory.human()
            );
        }
        let pin_file = data.path().join(PIN_FILE);
        let path = pin_file.clone();
        let pins = blocking(move || Ok::<_, ServerError>(PinList::load(&path))).await?;
        let (tiers, disk_size): (Arc<dyn BlockStore>, _) = match config.disk {
            None => {
                memory.protect(&pins.contents);
                (Arc::new(memory), ByteSize::default())
            }
            Some(disk) => {
                let size = disk.capacity();
                let disk = disk.with_pinned(pins.contents.clone());
                let disk = Disks::open(&dir, disk, Arc::new(SystemClock)).await;
                let disk = disk.map_err(cache_error)?;
                (Arc::new(TieredStore::new(memory, disk)), size)
            }
        };
        let store = Arc::new(QuotaStore::new(tiers, pins.contents.clone()));
        metrics::watch_quotas(metrics, Arc::clone(&store));
        let policy = Arc::new(PolicyReceiver::new(Arc::clone(&store), pin_file, pins));
        let store: Arc<dyn BlockStore> = store;
        metrics::watch_blocks(metrics, Arc::clone(&store));
        // Start at a random lease ID, so that leases from an earlier run are not mistaken for current
        // ones.
        let first_lease_id = u64::from_le_bytes(random()?);
        let fills = FillCoordinator::new(Arc::clone(&store), config.fill, first_lease_id);
        metrics::watch_fills(metrics, Arc::clone(&fills));
        let overload = Arc::new(Overload::default());
        let watched = Arc::clone(&overload);
        metrics.register_collector(move || watched.samples());
        Ok(Self {
            connection_limit: settings.frames.connection_limit(machine.descriptors),
            overload,
            settings,
            store,
            fills,
            policy,
            loader: Arc::default(),
            identity: BlockNodeIdentity {
                instance: data.instance()?,
                ..BlockNodeIdentity::default()
            },
            capacities: [memory_size, disk_size],
            memory_limit: machine.memory,
            metrics: metrics.clone(),
            rejection: watch::Sender::default(),
        })
    }

    /// Serves the frame protocol on `listeners` until `tasks` is closed. Call this once.
    pub fn serve(
        &self,
        listeners: Listeners,
        authentication: PeerAuthentication,
        cluster: ClusterIdentityFn,
        tasks: &Tasks,
    ) {
        let loader = Arc::clone(&self.loader);
        tasks.spawn("loader jobs", loader.cancel_idle_jobs(tasks.stop_token()));
        let shared_bytes = SharedBytes::default();
        metrics::watch_shared_blocks(&self.metrics, shared_bytes.clone());
        let endpoint = Arc::new(Endpoint {
            store: Arc::clone(&self.store),
            fills: Arc::clone(&self.fills),
            policy: Arc::clone(&self.policy),
            loader: Arc::clone(&self.loader),
            last_holder_id: AtomicU64::new(0),
            identity: self.identity.clone(),
            token: authentication.token,
            tls: authentication.tls,
            audit: authentication.audit,
            cluster,
            limits: PortLimits::new(self.settings.frames.transfer_buffer),
            uploaded_bytes: AtomicU64::new(0),
            share_limiter: shared_bytes,
            buffers: BufferPool::default(),
            config: self.settings.frames.clone(),
            connection_limit: self.connection_limit,
            overload: Arc::clone(&self.overload),
            metrics: self.metrics.clone(),
            traffic: self.metrics.register(BlockTraffic::register),
        });
        tasks.spawn(
            "frames",
            frames::serve(listeners, endpoint, tasks.stop_token()),
        );
    }

    /// Sets the loader that runs the jobs of `Load` requests. Only the first call has an effect.
    pub fn set_loader(&self, loader: LoaderFn) {
        self.loader.run.get_or_init(|| loader);
    }

    /// Returns the cluster view and the token for the loader, which each heartbeat updates.
    pub fn loader_context(&self) -> watch::Receiver<LoaderContext> {
        self.loader.context.subscribe()
    }

    /// Sets the progress of a drain, which the following heartbeats report.
    pub fn report_drain(&self, progress: Option<DrainProgress>) {
        *self.loader.drain.lock() = progress;
    }

    /// Returns every cached block with the number of its cached bytes, or `None` if the cache cannot
    /// list them yet.
    pub async fn cached_blocks(&self) -> Option<Vec<(BlockKey, u64)>> {
        if self.store.usage().iter().any(|tier| tier.scanning) {
            return None;
        }
        let store = Arc::clone(&self.store);
        let runtime = tokio::runtime::Handle::current();
        let scan = move || runtime.block_on(store.scan(None, usize::MAX));
        let blocks = tokio::task::spawn_blocking(scan)
            .await
            .ok()?
            .ok()?
            .into_iter();
        Some(
            blocks
                .map(|block| (block.key, block.presence.present))
                .collect(),
        )
    }

    /// Returns the command that registers this node.
    pub fn registration(&self) -> Command {
        let settings = &self.settings;
        registration::command(
            self.identity.instance,
            &settings.address,
            &settings.endpoints,
        )
    }

    /// Sends heartbeats, and applies the pins and quotas in their responses, until `tasks` is
    /// closed. The node first registers, unless `id` is the result of its
    /// [`registration`](Self::registration).
    pub fn start_heartbeats(&self, id: Option<NodeId>, target: HeartbeatTarget, tasks: &Tasks) {
        if id.is_some() {
            *self.identity.node.lock() = id;
        }
        let registrar = Registrar {
            identity: self.identity.clone(),
            address: self.settings.address.clone(),
            data: self.settings.endpoints.clone(),
            target,
            store: Arc::clone(&self.store),
            policy: Arc::clone(&self.policy),
            loader: Arc::clone(&self.loader),
            rejection: self.rejection.clone(),
            overload: Arc::clone(&self.overload),
        };
        tasks.spawn(
            "heartbeats",
            registration::run_heartbeats(registrar, tasks.stop_token()),
        );
        tasks.spawn(
            "cache policy",
            Arc::clone(&self.policy).run(tasks.stop_token()),
        );
    }

    /// Returns the capacities of the memory tier and the disk tier.
    pub fn capacities(&self) -> [ByteSize; 2] {
        self.capacities
    }

    /// Returns the host's memory or the cgroup's limit, whichever was lower when the node started.
    pub fn memory_limit(&self) -> ByteSize {
        self.memory_limit
    }

    /// Waits until the cluster has permanently rejected this node, and returns the reason. Cancel
    /// safe.
    pub async fn rejected(&self) -> ServerError {
        wait_for_failure(self.rejection.subscribe()).await
    }

    /// Closes the cache. Call this after the tasks that serve it have stopped.
    pub async fn close(&self) {
        self.store.close().await;
    }
}

impl Listeners {
    /// Binds the TCP `address`, and the UNIX socket that `config` specifies.
    ///
    /// # Errors
    ///
    /// Fails if either is in use or cannot be created.
    pub fn bind(
        address: SocketAddr,
        config: &FramesConfig,
        data: &DataDir,
    ) -> Result<Self, ServerError> {
        let tcp = listen(address, "block frames", "--frames-listen")?;
        let path = match &config.socket {
            Some(path) => path.clone(),
            None => {
                if config.pass == Passing::Anyone {
                    data.allow_traversal_by_others()?;
                }
                data.path().join(SOCKET_NAME)
            }
        };
        let unix = Socket::bind(&path, config.pass)?;
        Ok(Self { tcp, unix })
    }

    /// Returns the TCP address, with the port that was assigned.
    pub fn address(&self) -> Result<SocketAddr, ServerError> {
        local_address(&self.tcp)
    }

    /// Returns the data endpoints to register, given the TCP address that is `advertised`.
    pub fn endpoints(&self, advertised: String) -> DataEndpoints {
        let unix = self.unix.as_ref();
        let socket = unix.and_then(|unix| unix.path().to_str().map(str::to_owned));
        DataEndpoints {
            frames: Some(advertised),
            socket_owner: unix.map(|_| rustix::process::geteuid().as_raw()),
            is_s3_server: false,
            host: socket.as_ref().and_then(|_| boot_id()),
            socket,
        }
    }
}

fn cache_error(error: BlockError) -> ServerError {
    ServerError::component("cannot open the block cache")(error)
}
