//! The block node of a server: its tiers, where its bytes are served, and its entry in the cluster.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use arustio_block::{
    BlockStore, Disks, FillCoordinator, MachineResources, MemoryTier, TieredStore,
};
use arustio_client::block::local::boot_id;
use arustio_meta::MetadataStore as _;
use arustio_meta::error::StoreError;
use arustio_proto::frame::io::BufferPool;
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::Outcome;
use arustio_types::{ByteSize, NodeId, SystemClock};
use tokio::sync::watch;

use crate::blocks::{Budget, Identity, Lending};
use crate::config::{CheckedServer, FramesConfig, Passing, SOCKET_NAME, ServerConfig};
use crate::data_dir::DataDir;
use crate::error::ServerError;
use crate::frames::socket::Socket;
use crate::frames::{Endpoint, Listeners};
use crate::late::Deferred;
use crate::listen::{self, Addresses};
use crate::metadata_node::MetadataNode;
use crate::metrics::Metrics;
use crate::random::random;
use crate::registration;
use crate::token::Token;

/// How long the registration of the block node may take.
const REGISTRATION: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct BlockPart {
    pub(crate) store: Arc<dyn BlockStore>,
    pub(crate) fills: Arc<FillCoordinator>,
    pub(crate) identity: Identity,
    pub(crate) memory: ByteSize,
    pub(crate) disk: ByteSize,
    /// Byte budgets for what is being received, and for what was read and is not sent yet.
    pub(crate) receiving: Budget,
    pub(crate) sending: Budget,
    /// Where the bytes of blocks are served.
    pub(crate) ways: DataEndpoints,
    /// Why the cluster does not take this node, now or later.
    pub(crate) refused: watch::Sender<Option<Arc<ServerError>>>,
}

impl BlockPart {
    /// What serves the bytes of these blocks.
    pub(crate) fn endpoint(
        &self,
        metadata: Option<Arc<Deferred<MetadataNode>>>,
        token: Option<Arc<Token>>,
        config: FramesConfig,
        metrics: &Metrics,
    ) -> Endpoint {
        let lending = Lending::default();
        metrics.watch_lending(lending.clone());
        Endpoint {
            store: Arc::clone(&self.store),
            fills: Arc::clone(&self.fills),
            holders: AtomicU64::new(0),
            identity: self.identity.clone(),
            token,
            cluster: Box::new(move || {
                let opened = metadata.as_ref().and_then(|late| late.get());
                let identity = opened.map(|opened| opened.store.identity());
                identity.map_or_else(Default::default, |own| (own.cluster, own.incarnation))
            }),
            receiving: self.receiving.clone(),
            sending: self.sending.clone(),
            lending,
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
    ways: DataEndpoints,
) -> Result<BlockPart, ServerError> {
    let dir = data.cache();
    let machine = MachineResources::probe(&dir)?;
    let config = settings.block.clone().validate(&machine)?;
    let memory = MemoryTier::new(&config.memory);
    let memory_size = config.memory.capacity();
    let (store, disk_size): (Arc<dyn BlockStore>, _) = match config.disk {
        None => (Arc::new(memory), ByteSize::default()),
        Some(disk) => {
            let size = disk.capacity();
            let disk = Disks::open(&dir, disk, Arc::new(SystemClock)).await?;
            (Arc::new(TieredStore::new(memory, disk)), size)
        }
    };
    metrics.watch_blocks(Arc::clone(&store));
    // Leases of another run of this node are not taken for those of this one.
    let first = u64::from_le_bytes(random()?);
    let fills = FillCoordinator::new(Arc::clone(&store), config.fill, first);
    metrics.watch_fills(Arc::clone(&fills));
    Ok(BlockPart {
        store,
        fills,
        identity: Identity {
            instance: data.instance()?,
            ..Identity::default()
        },
        memory: memory_size,
        disk: disk_size,
        receiving: Budget::new(settings.grpc.write_buffer),
        sending: Budget::new(settings.grpc.write_buffer),
        ways,
        refused: watch::Sender::default(),
    })
}

/// Registers the block node with this process's own metadata node; `None` where another
/// one has just taken over.
pub(crate) async fn register(
    opened: &MetadataNode,
    blocks: &BlockPart,
    address: &str,
) -> Result<Option<NodeId>, ServerError> {
    let command = registration::command(blocks.identity.instance, address, &blocks.ways);
    let context = registration::context(REGISTRATION);
    let proposed = match opened.store.propose(context, command).await {
        Err(StoreError::NotLeader { .. } | StoreError::LeadershipLost) => return Ok(None),
        proposed => proposed?,
    };
    match proposed.outcome {
        Outcome::NodeRegistered(node) => Ok(Some(node)),
        // The metadata are served all the same; who announces the node says so.
        Outcome::Rejected(_) => Ok(None),
        other => {
            let reason = format!("it was answered with {other:?}");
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
                data.let_others_through()?;
            }
            data.path().join(SOCKET_NAME)
        }
    };
    let unix = Socket::bind(&path, *pass)?;
    Ok(Some(Listeners { tcp, unix }))
}

/// What the block node says of itself beside its gRPC address.
pub(crate) fn endpoints(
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
        host: socket.as_ref().and_then(|_| boot_id()),
        socket,
    }
}
