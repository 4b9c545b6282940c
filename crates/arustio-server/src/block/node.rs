//! Sets up a server's block node: its cache tiers, its data listeners and its cluster registration.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arustio_block::{
    BlockStore, Disks, FillCoordinator, MachineResources, MemoryTier, QuotaStore, TieredStore,
};
use arustio_frames::BufferPool;
use arustio_frames::boot_id;
use arustio_meta::MetadataStore as _;
use arustio_meta::error::StoreError;
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::Outcome;
use arustio_types::{ByteSize, NodeId, SystemClock};
use tokio::sync::watch;

use crate::auth::audit::Audit;
use crate::auth::random::random;
use crate::auth::tls::ServerTls;
use crate::auth::token::Token;
use crate::block::cache_policy::{PIN_FILE, PinList, PolicyReceiver};
use crate::block::frames::socket::Socket;
use crate::block::frames::{Endpoint, Listeners};
use crate::block::registration;
use crate::block::resources::{BlockNodeIdentity, ByteBudget, SharedBytes};
use crate::config::{CheckedServer, FramesConfig, Passing, SOCKET_NAME, ServerConfig};
use crate::data_dir::DataDir;
use crate::error::ServerError;
use crate::lifecycle::deferred::Deferred;
use crate::lifecycle::tasks::blocking;
use crate::metadata::node::MetadataNode;
use crate::metrics::Metrics;
use crate::net::listen::{self, Addresses};

/// Timeout for registering the block node with the metadata node in the same process.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct BlockNode {
    pub(crate) store: Arc<dyn BlockStore>,
    pub(crate) fills: Arc<FillCoordinator>,
    pub(crate) policy: Arc<PolicyReceiver>,
    pub(crate) identity: BlockNodeIdentity,
    pub(crate) memory: ByteSize,
    pub(crate) disk: ByteSize,
    /// Byte budgets for block data that is being received (`receiving`) and for data that has been
    /// read but not sent yet (`sending`).
    pub(crate) receiving: ByteBudget,
    pub(crate) sending: ByteBudget,
    /// The addresses at which the node serves block data.
    pub(crate) endpoints: DataEndpoints,
    /// Holds the error once the cluster has permanently rejected this node.
    pub(crate) rejection: watch::Sender<Option<Arc<ServerError>>>,
}

impl BlockNode {
    /// Creates the endpoint that serves this node's blocks over the frame protocol, Arustio's
    /// binary protocol for block data.
    pub(crate) fn endpoint(
        &self,
        metadata: Option<Arc<Deferred<MetadataNode>>>,
        token: Option<Arc<Token>>,
        tls: Option<Arc<ServerTls>>,
        audit: Audit,
        config: FramesConfig,
        metrics: &Metrics,
    ) -> Endpoint {
        let shared_bytes = SharedBytes::default();
        metrics.watch_shared_blocks(shared_bytes.clone());
        Endpoint {
            store: Arc::clone(&self.store),
            fills: Arc::clone(&self.fills),
            policy: Arc::clone(&self.policy),
            last_holder_id: AtomicU64::new(0),
            identity: self.identity.clone(),
            token,
            tls,
            audit,
            cluster: Box::new(move || {
                let metadata_node = metadata.as_ref().and_then(|deferred| deferred.get());
                let identity = metadata_node.map(|metadata_node| metadata_node.store.identity());
                identity.map_or_else(Default::default, |own| (own.cluster, own.incarnation))
            }),
            receive_budget: self.receiving.clone(),
            send_budget: self.sending.clone(),
            share_limiter: shared_bytes,
            buffers: BufferPool::default(),
            config,
            metrics: metrics.clone(),
        }
    }
}

pub(crate) async fn open(
    settings: &ServerConfig,
    data: &DataDir,
    metrics: &Metrics,
    endpoints: DataEndpoints,
) -> Result<BlockNode, ServerError> {
    let dir = data.cache();
    let machine = MachineResources::probe(&dir)?;
    let config = settings.block.clone().validate(&machine)?;
    let memory = MemoryTier::new(&config.memory);
    let memory_size = config.memory.capacity();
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
            let disk = Disks::open(&dir, disk, Arc::new(SystemClock)).await?;
            (Arc::new(TieredStore::new(memory, disk)), size)
        }
    };
    let store = Arc::new(QuotaStore::new(tiers, pins.contents.clone()));
    metrics.watch_quotas(Arc::clone(&store));
    let policy = Arc::new(PolicyReceiver::new(Arc::clone(&store), pin_file, pins));
    let store: Arc<dyn BlockStore> = store;
    metrics.watch_blocks(Arc::clone(&store));
    // Start at a random lease ID, so that leases from an earlier run are not mistaken for current
    // ones.
    let first_lease_id = u64::from_le_bytes(random()?);
    let fills = FillCoordinator::new(Arc::clone(&store), config.fill, first_lease_id);
    metrics.watch_fills(Arc::clone(&fills));
    Ok(BlockNode {
        store,
        fills,
        policy,
        identity: BlockNodeIdentity {
            instance: data.instance()?,
            ..BlockNodeIdentity::default()
        },
        memory: memory_size,
        disk: disk_size,
        receiving: ByteBudget::new(settings.grpc.write_buffer),
        sending: ByteBudget::new(settings.grpc.write_buffer),
        endpoints,
        rejection: watch::Sender::default(),
    })
}

/// Registers the block node with the metadata node in this process and returns its node ID.
///
/// Returns `None` if the metadata node is no longer the leader or rejects the registration.
pub(crate) async fn register(
    metadata_node: &MetadataNode,
    blocks: &BlockNode,
    address: &str,
) -> Result<Option<NodeId>, ServerError> {
    let command = registration::command(blocks.identity.instance, address, &blocks.endpoints);
    let context = registration::context(REGISTRATION_TIMEOUT);
    let proposed = match metadata_node.store.propose(context, command).await {
        Err(StoreError::NotLeader { .. } | StoreError::LeadershipLost) => return Ok(None),
        proposed => proposed?,
    };
    match proposed.outcome {
        Outcome::NodeRegistered(node) => Ok(Some(node)),
        // The server still serves metadata. The registration task reports the rejection.
        Outcome::Rejected(_) => Ok(None),
        other => {
            let reason = format!("unexpected outcome {other:?}");
            Err(ServerError::start("register the block node")(reason))
        }
    }
}

pub(crate) async fn listen(
    checked: &CheckedServer,
    data: &DataDir,
) -> Result<Option<Listeners>, ServerError> {
    let Some(address) = checked.frames else {
        return Ok(None);
    };
    let tcp = listen::listen(address, "block frames", "--frames-listen").await?;
    let FramesConfig { socket, pass, .. } = &checked.settings.frames;
    let path = match socket {
        Some(path) => path.clone(),
        None => {
            if *pass == Passing::Anyone {
                data.allow_traversal_by_others()?;
            }
            data.path().join(SOCKET_NAME)
        }
    };
    let unix = Socket::bind(&path, *pass)?;
    Ok(Some(Listeners { tcp, unix }))
}

/// Returns the data endpoints that the block node advertises in addition to its gRPC address.
pub(crate) fn data_endpoints(
    checked: &CheckedServer,
    addresses: Addresses,
    frames: Option<&Listeners>,
) -> DataEndpoints {
    let Some((listening, frames)) = addresses.frames.zip(frames) else {
        return DataEndpoints::default();
    };
    let unix = frames.unix.as_ref();
    let socket = unix.and_then(|unix| unix.path().to_str().map(str::to_owned));
    DataEndpoints {
        frames: Some(checked.advertised_frames(listening)),
        socket_owner: unix.map(|_| rustix::process::geteuid().as_raw()),
        is_s3_server: false,
        host: socket.as_ref().and_then(|_| boot_id()),
        socket,
    }
}
