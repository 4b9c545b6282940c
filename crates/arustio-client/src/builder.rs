//! Making a client: settings and components in, a [`FileSystem`](crate::FileSystem) out.
//!
//! Everything that a test replaces is a component here: the metadata service, the block
//! nodes, the stores that can be opened, the clock and the source of chance. Settings are
//! data ([`ClientConfig`]); no component hides in them.

use std::fmt;
use std::sync::Arc;

use arustio_proto::frame::io::BufferPool;
use arustio_types::meta::command::Principal;
use arustio_types::{SystemClock, WallClock};
use arustio_ufs::registry::{Environment, UfsRegistry};
use arustio_ufs::uri::UfsUri;
use tokio::sync::Semaphore;

use crate::block::framed::hand_in;
use crate::block::local::running_system;
use crate::block::{BlockClient, FramedBlocks, LocalBlocks};
use crate::cache::BlockCache;
use crate::commands::CommandRunner;
use crate::config::{ClientConfig, Verify};
use crate::effects::abandoned::{MAX_BACKGROUND_CLEANUPS, sweep_orphans};
use crate::effects::pending::come_by;
use crate::effects::{EffectRunner, InFlightEffects, Notice};
use crate::entropy::Entropy;
use crate::error::Result;
use crate::filesystem::ArustioFileSystem;
use crate::metadata::epoch::Epoch;
use crate::metadata::session::{SessionParts, Sessions};
use crate::metadata::{ClusterIdentity, MetadataClient, RemoteMetadata};
use crate::mounts::{MountTable, StoreAccess};
use crate::namespace::NamespaceOps;
use crate::read::ReadPath;
use crate::tasks::ClientTasks;
use crate::ufs_sync::UfsSync;
use crate::ufs_sync::freshness::FreshnessCache;
use crate::ufs_sync::links::LinkChecks;
use crate::usage_reporter::report_usage;
use crate::write::WritePath;
use crate::write::commit_group::CommitGroup;

/// Connects to the metadata service at `host:port`, with defaults for everything else.
/// Several servers of one cluster are separated by commas: `a:7411,b:7411,c:7411`.
///
/// # Errors
/// `Unavailable` within a few seconds when nobody answers there.
pub async fn connect(address: &str) -> Result<ArustioFileSystem> {
    Builder::new()
        .of_this_process()
        .addresses(address.split(','))
        .connect()
        .await
}

/// Settings and components of a client.
pub struct Builder {
    config: ClientConfig,
    principal: Principal,
    notice: Notice,
    metadata: Option<Arc<dyn MetadataClient>>,
    blocks: Option<Arc<dyn BlockClient>>,
    registry: Option<Arc<UfsRegistry>>,
    environment: Environment,
    clock: Arc<dyn WallClock>,
    /// The name of the running system: block nodes that say the same are asked for their
    /// descriptors. Without it all bytes come through sockets.
    system: Option<String>,
    lent: Option<Vec<UfsUri>>,
}

impl Builder {
    /// Defaults.
    pub fn new() -> Self {
        Self {
            config: ClientConfig::default(),
            principal: Principal::default(),
            notice: Arc::new(|line| tracing::info!("{line}")),
            metadata: None,
            blocks: None,
            registry: None,
            environment: Environment::default(),
            clock: Arc::new(SystemClock),
            system: None,
            lent: None,
        }
    }

    /// All settings.
    #[must_use]
    pub fn config(mut self, config: ClientConfig) -> Self {
        self.config = config;
        self
    }

    /// Metadata servers of one cluster, `host:port` each. Some of them are enough: which
    /// one leads, and where it is, is found out.
    #[must_use]
    pub fn addresses<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.config.addresses = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Who asks.
    #[must_use]
    pub fn principal(mut self, principal: Principal) -> Self {
        self.principal = principal;
        self
    }

    /// Where waits are announced; a log line unless set.
    #[must_use]
    pub fn notice(mut self, notice: Notice) -> Self {
        self.notice = notice;
        self
    }

    /// Another way to the metadata service than gRPC to the configured addresses.
    #[must_use]
    pub fn metadata(mut self, metadata: Arc<dyn MetadataClient>) -> Self {
        self.metadata = Some(metadata);
        self
    }

    /// Another way to block nodes than frames and gRPC.
    #[must_use]
    pub fn blocks(mut self, blocks: Arc<dyn BlockClient>) -> Self {
        self.blocks = Some(blocks);
        self
    }

    /// The stores that can be opened; everything that this build has unless set.
    #[must_use]
    pub fn registry(mut self, registry: Arc<UfsRegistry>) -> Self {
        self.registry = Some(registry);
        self
    }

    /// Variables that provider chains of credentials look at; none unless set.
    #[must_use]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// The clock of modification times.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn WallClock>) -> Self {
        self.clock = clock;
        self
    }

    /// For a service that finishes the work of others: stores are reached with the credentials of
    /// their mounts, and only these with its own and with its own files. Otherwise whoever can
    /// mount something could have it read, move and remove what he cannot.
    #[must_use]
    pub fn lending(mut self, stores: impl IntoIterator<Item = UfsUri>) -> Self {
        self.lent = Some(stores.into_iter().collect());
        self
    }

    /// What a program on this machine expects: provider chains look at the variables of the
    /// process, and blocks of a node on this host are read without a socket.
    #[must_use]
    pub fn of_this_process(mut self) -> Self {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        let variables = std::env::vars_os().filter_map(text);
        self.system = running_system();
        self.environment(Environment::from_vars(variables))
    }

    /// Connects and makes the client.
    ///
    /// # Errors
    /// `InvalidArgument` for settings that contradict each other, `Unavailable` within
    /// a few seconds when no metadata server answers.
    pub async fn connect(self) -> Result<ArustioFileSystem> {
        self.config.validate()?;
        let config = self.config;
        let entropy = Arc::new(Entropy::from_os());
        let mut epoch = Arc::default();
        let metadata = match self.metadata {
            Some(metadata) => metadata,
            None => {
                let principal = self.principal.clone();
                let remote = RemoteMetadata::new(&config, principal, Arc::clone(&entropy))?;
                epoch = remote.epoch();
                remote
            }
        };
        let identity = metadata.identity().await?;
        let tasks = ClientTasks::default();
        let blocks = match self.blocks {
            Some(blocks) => blocks,
            None => block_nodes(&config, identity, epoch, self.system),
        };
        let registry = match self.registry {
            Some(registry) => registry,
            None => Arc::new(UfsRegistry::with_all(entropy.bits() as u64)),
        };
        let sessions = Sessions::new(SessionParts {
            metadata: Arc::clone(&metadata),
            identity,
            principal: self.principal,
            clock: Arc::clone(&self.clock),
            entropy: Arc::clone(&entropy),
            tasks: tasks.clone(),
            ttl: config.session_ttl,
            request_timeout: config.request_timeout,
            late_request: config.late_request,
        });
        let cache = Arc::new(BlockCache::new(
            blocks,
            Arc::clone(&metadata),
            tasks.clone(),
            &config.read,
        ));
        let mounts = Arc::new(MountTable::new(
            Arc::clone(&metadata),
            config.session_ttl,
            tasks.clone(),
            StoreAccess {
                registry,
                environment: self.environment,
                reach: config.ufs.clone(),
                lent: self.lent,
            },
        ));
        let ufs_sync = Arc::new(UfsSync {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            cache: Arc::clone(&cache),
            freshness: FreshnessCache::default(),
            link_checks: LinkChecks::default(),
            tasks: tasks.clone(),
            entropy: Arc::clone(&entropy),
            config: config.sync.clone(),
        });
        let effects = Arc::new(EffectRunner {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            cache: Arc::clone(&cache),
            running: InFlightEffects::default(),
            notice: self.notice,
            tasks: tasks.clone(),
            entropy: Arc::clone(&entropy),
            pending_wait: config.pending_wait,
            busy_timeout: config.busy_timeout.unwrap_or(config.pending_wait),
            store_timeout: config.store_timeout,
            cleanup_permits: Arc::new(Semaphore::new(MAX_BACKGROUND_CLEANUPS)),
        });
        let failed_commands = sessions.failed_commands();
        tasks.background(sweep_orphans(Arc::downgrade(&effects), failed_commands));
        tasks.background(come_by(Arc::downgrade(&effects)));
        let counters = Arc::downgrade(&mounts.tally);
        tasks.background(report_usage(counters, Arc::downgrade(&metadata)));
        let commands = CommandRunner {
            sessions: sessions.clone(),
            ufs_sync: Arc::clone(&ufs_sync),
            effects: Arc::clone(&effects),
        };
        let namespace = Arc::new(NamespaceOps {
            metadata: Arc::clone(&metadata),
            mounts: Arc::clone(&mounts),
            cache: Arc::clone(&cache),
            ufs_sync: Arc::clone(&ufs_sync),
            effects: Arc::clone(&effects),
            commands,
            entropy: Arc::clone(&entropy),
        });
        let read = ReadPath {
            namespace: Arc::clone(&namespace),
            mounts: Arc::clone(&mounts),
            cache: Arc::clone(&cache),
            tasks: tasks.clone(),
            config: config.read.clone(),
            misses: 0.into(),
        };
        let write = WritePath {
            namespace: Arc::clone(&namespace),
            metadata,
            sessions,
            mounts,
            cache,
            ufs_sync,
            effects,
            clock: self.clock,
            entropy,
            commits: CommitGroup::default(),
            tasks,
            config,
        };
        Ok(ArustioFileSystem {
            namespace,
            read: Arc::new(read),
            write: Arc::new(write),
        })
    }
}

fn block_nodes(
    config: &ClientConfig,
    cluster: ClusterIdentity,
    epoch: Arc<Epoch>,
    system: Option<String>,
) -> Arc<dyn BlockClient> {
    let buffers = BufferPool::default();
    let framed = FramedBlocks::new(cluster)
        .reporting(epoch)
        .showing(config.token_file.clone())
        .receiving_into(buffers.clone());
    let local = config.local.enabled && config.read.verify != Verify::Always;
    match system.filter(|_| local) {
        Some(system) => {
            let framed = match hand_in::is_limited() {
                true => framed,
                false => framed.handing_in(system.clone(), hand_in::WORTH_IT),
            };
            let framed = Box::new(framed);
            Arc::new(LocalBlocks::new(framed, system, &config.local, buffers))
        }
        None => Arc::new(framed),
    }
}

impl Default for Builder {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
