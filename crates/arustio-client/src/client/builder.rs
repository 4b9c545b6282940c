//! Creates a client, which implements [`FileSystem`](crate::FileSystem), from settings and
//! components.
//!
//! Components are the parts that a test can replace: the metadata client, the block client, the
//! store backends and the clock. Settings ([`ClientConfig`]) are plain data and never contain a
//! component.

use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_block_client::framed::fd_passing;
use arustio_block_client::tokens::{BlockTokens, CacheAccess};
use arustio_block_client::{BlockClient, FramedBlocks, LocalBlocks};
use arustio_client_core::config::ClientKind;
use arustio_client_core::config::{ClientConfig, Verify, env_var};
use arustio_client_core::error::Result;
use arustio_client_core::runtime::cancellation;
use arustio_client_core::runtime::cancellation::CanceledChanges;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_client_core::runtime::shared_buffers::SharedBuffers;
use arustio_client_core::runtime::store_retry::FIRST_CONTACT_TIMEOUT;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::runtime::threads::ClientRuntime;
use arustio_client_core::telemetry::usage_counters::UsageCounters;
use arustio_frames::BufferPool;
use arustio_frames::boot_id;
use arustio_meta_client::cached::CachedMetadata;
use arustio_meta_client::mounts::{MountTable, StoreAccess};
use arustio_meta_client::session::{SessionConfig, Sessions};
use arustio_meta_client::{MetadataClient, RemoteMetadata};
use arustio_transport::credentials::Credentials;
use arustio_types::meta::command::Principal;
use arustio_types::{SystemClock, WallClock};
use arustio_ufs::layer::StoreRetryConfig;
use arustio_ufs::registry::{Environment, UfsRegistry};
use arustio_ufs::uri::UfsUri;
use futures::future::BoxFuture;
use tokio::runtime::Handle;

use crate::base_services::BaseServices;
use crate::client::usage_reporter::UsageReporter;
use crate::client::{Client, Services};
use crate::effects::{EffectDependencies, Effects, WaitNotifier, WaitPolicy};
use crate::namespace::NamespaceServices;
use crate::read::ReadPath;
use crate::sync::{SyncDependencies, SyncServices};
use crate::write::WritePath;

/// Connects to the metadata service at `host:port` and returns a client with default settings.
///
/// Separate several servers of one cluster with commas: `a:7411,b:7411,c:7411`. This is short for
/// [`Builder::new`] with [`addresses`](Builder::addresses), so the token comes from the
/// environment variable `ARUSTIO_TOKEN` or `ARUSTIO_TOKEN_FILE`.
///
/// # Errors
/// Returns `InvalidArgument` if an address is not of the form `host:port`, `Unauthenticated` if the
/// token or the server's certificate is rejected, and `Unavailable` within a few seconds if no
/// server responds.
pub async fn connect(address: &str) -> Result<Client> {
    Builder::new().addresses(address.split(',')).connect().await
}

/// A builder for [`Client`], for callers that need non-default settings.
///
/// # Examples
/// ```no_run
/// use std::time::Duration;
///
/// use arustio_client::{Builder, ClientConfig};
///
/// # async fn example() -> arustio_client::Result<()> {
/// let mut config = ClientConfig::new().request_timeout(Duration::from_secs(10));
/// config.read.node_timeout = Duration::from_secs(5);
/// let fs = Builder::new()
///     .addresses(["meta1:7411", "meta2:7411", "meta3:7411"])
///     .config(config)
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(derive_more::Debug)]
#[debug("Builder {{ config: {config:?}, addresses: {addresses:?}, .. }}")]
pub struct Builder {
    config: ClientConfig,
    /// Overrides `config.addresses`.
    addresses: Option<Vec<String>>,
    /// Overrides the credentials in `config`.
    credentials: Option<Credentials>,
    /// Returns the environment variables that supply the credentials if `config` has none.
    variable: fn(&str) -> Option<String>,
    principal: Principal,
    kind: ClientKind,
    caches_directories: bool,
    retries_first_contact: bool,
    has_delegation_token: bool,
    notice: WaitNotifier,
    metadata: Option<Arc<dyn MetadataClient>>,
    blocks: Option<Arc<dyn BlockClient>>,
    registry: Option<Arc<UfsRegistry>>,
    environment: Environment,
    clock: Arc<dyn WallClock>,
    /// Identifies the running operating system instance. Block nodes that report the same value are
    /// on this host and can share file descriptors. If `None`, all data goes through sockets.
    system_id: Option<String>,
    trusted_stores: Option<Vec<UfsUri>>,
    buffers: Option<SharedBuffers>,
    canceled: CanceledChanges,
    runtime: Option<Handle>,
}

impl Builder {
    /// Creates a builder with default settings, for a client that behaves like one from [`connect`].
    ///
    /// The settings start as [`ClientConfig::from_env`]. If [`config`](Self::config) replaces them
    /// with settings that have no token or CA, `ARUSTIO_TOKEN`, `ARUSTIO_TOKEN_FILE` and
    /// `ARUSTIO_CA` still apply.
    ///
    /// The client finds credentials for stores through the process's environment variables, such as
    /// `AWS_PROFILE`, and reads blocks of a node on this host through shared file descriptors. Use
    /// [`isolated`](Self::isolated) to opt out of all this.
    pub fn new() -> Self {
        let to_utf8 = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        Self {
            environment: Environment::from_vars(std::env::vars_os().filter_map(to_utf8)),
            system_id: boot_id(),
            config: ClientConfig::from_env(),
            variable: env_var,
            ..Self::isolated()
        }
    }

    /// Creates a builder for a client that takes no settings, credentials or endpoints from the
    /// process's environment variables, and reads all blocks through sockets.
    ///
    /// This suits tests. To restrict which stores the process's credentials are used for, see
    /// [`allow_own_credentials_for`](Self::allow_own_credentials_for).
    pub fn isolated() -> Self {
        Self {
            config: ClientConfig::default(),
            addresses: None,
            credentials: None,
            variable: |_| None,
            principal: Principal::default(),
            kind: ClientKind::default(),
            caches_directories: true,
            retries_first_contact: false,
            has_delegation_token: false,
            notice: Arc::new(|line| tracing::info!("{line}")),
            metadata: None,
            blocks: None,
            registry: None,
            environment: Environment::default(),
            clock: Arc::new(SystemClock),
            system_id: None,
            trusted_stores: None,
            buffers: None,
            canceled: CanceledChanges::default(),
            runtime: None,
        }
    }

    /// Replaces the settings. Addresses that are set with [`addresses`](Self::addresses), before or
    /// after this call, take precedence over those in `config`.
    #[must_use]
    pub fn config(mut self, config: ClientConfig) -> Self {
        self.config = config;
        self
    }

    /// Sets the addresses (`host:port`) of the cluster's metadata servers. The default is
    /// `127.0.0.1:7411`.
    ///
    /// A subset is enough, because the client discovers the leader and its address.
    #[must_use]
    pub fn addresses<A: Into<String>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.addresses = Some(addresses.into_iter().map(Into::into).collect());
        self
    }

    /// Sets the user and groups on whose behalf the client makes requests. The default has no user
    /// name and no groups. Only the first group is sent, which owns new files.
    #[must_use]
    pub fn principal(mut self, mut principal: Principal) -> Self {
        principal.groups.truncate(1);
        self.principal = principal;
        self
    }

    /// Sets the kind of program that `arustio admin clients` shows for the client. The default is
    /// [`ClientKind::Library`]. It has no other effect.
    #[must_use]
    pub fn kind(mut self, kind: ClientKind) -> Self {
        self.kind = kind;
        self
    }

    /// Makes every lookup query the metadata service, even under `names.ttl`. Use it if a lookup is
    /// also the caller's check of access, or if the client visits each path once.
    #[must_use]
    pub fn without_directory_cache(mut self) -> Self {
        self.caches_directories = false;
        self
    }

    /// Retries a store that has never responded to this client for the whole `store_timeout`, instead
    /// of assuming a wrong endpoint. A daemon can serve cached data for days before it needs the store.
    #[must_use]
    pub fn retry_first_contact(mut self) -> Self {
        self.retries_first_contact = true;
        self
    }

    /// Declares that the token is one with which a server acts for a user. The client then gets access
    /// from the leader to stores without credentials, and records headers even with a read grant.
    #[must_use]
    pub fn with_delegation_token(mut self) -> Self {
        self.has_delegation_token = true;
        self
    }

    /// Sets the callback that receives a one-line message when an operation has to wait, or
    /// when a path is restored on request. By default the message is logged at the `info` level.
    #[must_use]
    pub fn notice(mut self, notice: WaitNotifier) -> Self {
        self.notice = notice;
        self
    }

    /// Replaces the credentials that the settings and the environment specify.
    #[doc(hidden)]
    #[must_use]
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(credentials);
        self
    }

    /// Replaces the metadata client. The default uses gRPC to the configured addresses.
    #[doc(hidden)]
    #[must_use]
    pub fn metadata(mut self, metadata: Arc<dyn MetadataClient>) -> Self {
        self.metadata = Some(metadata);
        self
    }

    /// Replaces the client for block nodes (cache servers). The default uses Arustio's binary block
    /// protocol and, for nodes on this host, shared file descriptors.
    #[doc(hidden)]
    #[must_use]
    pub fn blocks(mut self, blocks: Arc<dyn BlockClient>) -> Self {
        self.blocks = Some(blocks);
        self
    }

    /// Makes the client read with `buffers` instead of its own `buffer_memory`.
    #[doc(hidden)]
    #[must_use]
    pub fn shared_buffers(mut self, buffers: SharedBuffers) -> Self {
        self.buffers = Some(buffers);
        self
    }

    /// Orders the client's calls after the canceled changes of all clients that share `canceled`.
    #[doc(hidden)]
    #[must_use]
    pub fn canceled_changes(mut self, canceled: CanceledChanges) -> Self {
        self.canceled = canceled;
        self
    }

    /// Makes the client work on `runtime` instead of its own threads. The caller must never block
    /// that runtime, and must close the client before the runtime shuts down.
    #[doc(hidden)]
    #[must_use]
    pub fn runtime(mut self, runtime: Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Sets the store backends that the client can open. The default is every backend in this
    /// build.
    #[doc(hidden)]
    #[must_use]
    pub fn registry(mut self, registry: Arc<UfsRegistry>) -> Self {
        self.registry = Some(registry);
        self
    }

    /// Sets the environment variables that the stores' credential provider chains read. The default
    /// is the process's environment, or an empty one after [`isolated`](Self::isolated).
    #[must_use]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// Sets the clock that provides modification times. The default is the system clock.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn WallClock>) -> Self {
        self.clock = clock;
        self
    }

    /// Allows this process's own credentials and local files to be used for `stores` only; every
    /// other store is accessed with its mount's credentials. By default there is no such
    /// restriction.
    ///
    /// Set this in a recovery service. Otherwise any user who can create a mount could make the
    /// service read, move or delete data that they have no access to.
    #[must_use]
    pub fn allow_own_credentials_for(mut self, stores: impl IntoIterator<Item = UfsUri>) -> Self {
        self.trusted_stores = Some(stores.into_iter().collect());
        self
    }

    /// Connects to the metadata service and returns the client.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if the settings fail [`ClientConfig::validate`], `Unauthenticated`
    /// if the token or the server's certificate is rejected, and `Unavailable` within a few seconds
    /// if no metadata server responds.
    pub async fn connect(self) -> Result<Client> {
        let runtime = match &self.runtime {
            Some(handle) => ClientRuntime::borrowed(handle.clone()),
            None => ClientRuntime::shared()?,
        };
        let tasks = ClientTasks::new(runtime, self.canceled.clone());
        tasks.call(self.assemble_boxed(tasks.clone())).await
    }

    /// Boxes [`assemble`](Self::assemble), so that it is not compiled again in every crate that
    /// connects.
    fn assemble_boxed(self, tasks: ClientTasks) -> BoxFuture<'static, Result<Client>> {
        Box::pin(self.assemble(tasks))
    }

    async fn assemble(self, tasks: ClientTasks) -> Result<Client> {
        let mut config = self.config.with_credentials_from(self.variable);
        if let Some(addresses) = self.addresses {
            config.addresses = addresses;
        }
        config.validate()?;
        let credentials = match self.credentials {
            Some(credentials) => credentials,
            None => config.credentials()?,
        };
        let entropy = Arc::new(Entropy::from_os());
        let mut epoch = Arc::default();
        let metadata = match self.metadata {
            Some(metadata) => metadata,
            None => {
                let principal = self.principal.clone();
                let remote = RemoteMetadata::with_credentials(
                    &config,
                    credentials.clone(),
                    principal,
                    Arc::clone(&entropy),
                )?;
                epoch = remote.epoch();
                remote
            }
        };
        let identity = metadata.identity().await?;
        let tokens = BlockTokens::new(Arc::clone(&metadata), tasks.clone());
        let cache_access = if credentials.has_configured_token() {
            CacheAccess::Granted(Arc::clone(&tokens))
        } else {
            CacheAccess::Unrestricted
        };
        let memory = MemoryBudget::for_client(&config);
        let buffers = self
            .buffers
            .unwrap_or_else(|| SharedBuffers::new(memory, &config.read));
        let blocks = match self.blocks {
            Some(blocks) => blocks,
            None => {
                let framed = FramedBlocks::new(identity)
                    .with_epoch_tracker(epoch)
                    .with_tokens(credentials, tokens);
                default_block_client(
                    &config,
                    framed,
                    self.system_id.clone(),
                    buffers.pool.clone(),
                )
            }
        };
        let registry = match self.registry {
            Some(registry) => registry,
            None => Arc::new(UfsRegistry::with_all(entropy.bits() as u64)),
        };
        let capacity_bytes = if self.caches_directories {
            memory.directory_bytes()
        } else {
            0
        };
        let cached = CachedMetadata::new(Arc::clone(&metadata), tasks.clone(), capacity_bytes);
        let sessions = Sessions::new(SessionConfig {
            cached: Arc::clone(&cached),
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
        let usage = Arc::new(UsageCounters::default());
        let cache = BlockCache::new(
            blocks,
            cache_access,
            Arc::clone(&metadata),
            Arc::clone(&usage),
            tasks.clone(),
            &config.read,
            &buffers,
        );
        let host = self.system_id.filter(|_| config.local.enabled);
        let cache = Arc::new(cache.on_host(host, entropy.bits() as usize));
        let reporter = Arc::new(UsageReporter::new(
            self.kind,
            Arc::clone(&usage),
            Arc::clone(&cache),
            Arc::clone(&metadata),
        ));
        tasks.background(UsageReporter::run(
            Arc::downgrade(&reporter),
            Arc::clone(&usage.misses),
        ));
        let mounts = Arc::new(MountTable::new(
            Arc::clone(&metadata),
            config.session_ttl,
            tasks.clone(),
            Arc::clone(&usage),
            StoreAccess {
                registry,
                retry: retry_config(&config, self.retries_first_contact, &self.notice),
                environment: self.environment,
                overrides: config.ufs.clone(),
                trusted_stores: self.trusted_stores,
                uses_leader_identity: self.has_delegation_token,
            },
        ));
        let dependencies = SyncDependencies {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            cache: Arc::clone(&cache),
            cached,
            tasks: tasks.clone(),
            entropy: Arc::clone(&entropy),
            has_delegation_token: self.has_delegation_token,
        };
        let sync = SyncServices::new(dependencies, &config);
        let effects = Effects::start(EffectDependencies {
            metadata: Arc::clone(&metadata),
            sessions: sessions.clone(),
            mounts: Arc::clone(&mounts),
            sync: sync.clone(),
            cache: Arc::clone(&cache),
            waits: Arc::new(WaitPolicy::new(&config, Arc::clone(&entropy), self.notice)),
            tasks: tasks.clone(),
        });
        let base = BaseServices {
            misses: Arc::clone(&usage.misses),
            metadata,
            sessions,
            mounts,
            cache,
            sync,
            effects,
            clock: self.clock,
            entropy,
            tasks,
        };
        let namespace = NamespaceServices::new(&base);
        let services = Arc::new(Services {
            read: Arc::new(ReadPath::new(&base, config.read.clone())),
            write: Arc::new(WritePath::new(&base, &namespace, &config, memory)),
            namespace,
            metadata: base.metadata,
            sessions: base.sessions,
            mounts: base.mounts,
            entropy: base.entropy,
            cache: base.cache,
            sync: base.sync,
            effects: base.effects,
            tasks: base.tasks,
            usage,
            reporter,
            fill_linger: config.read.fill_linger,
        });
        Ok(Client { services })
    }
}

fn default_block_client(
    config: &ClientConfig,
    framed: FramedBlocks,
    system_id: Option<String>,
    buffers: BufferPool,
) -> Arc<dyn BlockClient> {
    let framed = framed.with_buffer_pool(buffers.clone());
    let local = config.local.enabled && config.read.verify != Verify::Always;
    match system_id.filter(|_| local) {
        Some(system_id) => {
            let framed =
                framed.with_fd_passing(system_id.clone(), fd_passing::MIN_FD_PASSING_BYTES);
            let framed = Box::new(framed);
            Arc::new(LocalBlocks::new(framed, system_id, &config.local, buffers))
        }
        None => Arc::new(framed),
    }
}

impl Default for Builder {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns how a client retries store requests.
fn retry_config(
    config: &ClientConfig,
    retries_first_contact: bool,
    notice: &WaitNotifier,
) -> StoreRetryConfig {
    StoreRetryConfig {
        timeout: config.store_timeout,
        first_contact_timeout: if retries_first_contact {
            config.store_timeout
        } else {
            FIRST_CONTACT_TIMEOUT
        },
        is_canceled: Some(|| cancellation::check_not_canceled().is_err()),
        notice: Some(Arc::clone(notice)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_isolated_builder_ignores_the_process_and_its_host() {
        let path = std::env::var("PATH").unwrap();
        for builder in [Builder::new(), Builder::default()] {
            assert_eq!(builder.environment.get("PATH"), Some(&*path));
            assert_eq!(builder.system_id, boot_id());
        }
        let isolated = Builder::isolated();
        assert_eq!(isolated.environment.get("PATH"), None);
        assert_eq!(isolated.system_id, None);
    }
}
