//! Test clients that can be observed, disconnected and killed, and shorthands for common file
//! system operations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::types::cluster::ClusterView;
use arustio_client::types::meta::command::Principal;
use arustio_client::types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_client::types::meta::{
    Command, Consistency, Outcome, Query, QueryResponse, RequestContext,
};
use arustio_client::{
    Builder, CallerIdentity, Client, ClientConfig, Committed, CreateOptions, DeleteOptions,
    ErrorKind, FileSystem as _, FsError, FsPath, ListOptions, MountControl as _, PendingItem,
    Precondition, RecoveryControl as _, RenameOptions, Result, SyncOptions,
};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{ClusterIdentity, CommandReply, MetadataClient, RemoteMetadata};
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, eventually, p, with_timeout};
use arustio_types::MountId;
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, watch};
use tokio::task::JoinHandle;

use super::process::Process;

/// The session TTL of clients that a test kills. Other clients wait at most this long before taking
/// over their intents and effects.
pub(crate) const SHORT_SESSION_TTL: Duration = Duration::from_secs(5);

/// One store that enforces all request preconditions, and one that does not.
pub(crate) const PROFILES: [Profile; 2] = [Profile::Aws, Profile::Minio];

/// Returns file content that is larger than one multipart upload part.
pub(crate) fn multipart_content() -> String {
    "0123456789abcdef".repeat(9 << 16)
}

/// Returns a builder for a client that uses the block nodes in `view` instead of those that the
/// metadata service reports.
pub(crate) fn builder_with_view(view: ClusterView, config: ClientConfig) -> Builder {
    with_view(Builder::isolated(), view, config)
}

/// Makes the client of `builder` use `view` instead of the cluster's list of block nodes.
pub(crate) fn with_view(builder: Builder, view: ClusterView, config: ClientConfig) -> Builder {
    let metadata = InterceptedMetadata {
        view: Some(Arc::new(view)),
        ..InterceptedMetadata::new(&config, MetadataLink::default(), Box::new(|_| ()))
    };
    builder.config(config).metadata(Arc::new(metadata))
}

/// Returns a client and a collector for its status messages, which report what the client is
/// waiting for.
pub(crate) async fn client_with_notices(
    cluster: &TestCluster,
    configure: impl FnOnce(&mut ClientConfig),
) -> (Client, Notices) {
    let notices = Notices::default();
    let lines = Arc::clone(&notices.0);
    let notice = Arc::new(move |line: &str| lines.lock().push(line.to_owned()));
    let mut config = cluster.client_config();
    configure(&mut config);
    let builder = Builder::isolated().config(config).notice(notice);
    (builder.connect().await.unwrap(), notices)
}

/// Returns a client that lists a deleted tree in pages of `entries`.
pub(crate) async fn client_with_delete_pages(cluster: &TestCluster, entries: usize) -> Client {
    let link = MetadataLink {
        detached_page_size: Some(entries),
        ..MetadataLink::default()
    };
    let config = cluster.client_config();
    connect(config, link, Box::new(|_| ())).await.unwrap()
}

/// Returns a client that calls `hook` for each applied command, before the client sees the outcome.
pub(crate) async fn client_with_hook(
    cluster: &TestCluster,
    hook: impl Fn(&Command) + Send + Sync + 'static,
) -> Client {
    let config = cluster.client_config();
    let link = MetadataLink::default();
    connect(config, link, Box::new(hook)).await.unwrap()
}

/// Returns the builder of a client like [`client_with_hook`], with the settings `config`.
pub(crate) fn builder_with_hook(
    config: ClientConfig,
    hook: impl Fn(&Command) + Send + Sync + 'static,
) -> Builder {
    builder(config, MetadataLink::default(), Box::new(hook))
}

/// Describes a metadata command that fails once, because either the request or its response is
/// lost.
pub(crate) struct CommandLoss {
    pub(crate) matches: fn(&Command) -> bool,
    /// If `true`, the service applies the command and only the response is lost. If `false`, the
    /// command never reaches the service.
    pub(crate) applied: bool,
}

/// Returns a client that loses one command or its response.
pub(crate) async fn client_with_loss(cluster: &TestCluster, loss: CommandLoss) -> Client {
    let config = cluster.client_config();
    let metadata = InterceptedMetadata {
        loss: Mutex::new(Some(loss)),
        ..InterceptedMetadata::new(&config, MetadataLink::default(), Box::new(|_| ()))
    };
    let builder = Builder::isolated()
        .config(config)
        .metadata(Arc::new(metadata));
    builder.connect().await.unwrap()
}

/// Returns a client and a counter of the RPCs that it has sent to the metadata service.
pub(crate) async fn counted_client(cluster: &TestCluster) -> (Client, Arc<AtomicU64>) {
    let link = MetadataLink::default();
    let sent = Arc::clone(&link.sent);
    let connected = connect(cluster.client_config(), link, Box::new(|_| ())).await;
    (connected.unwrap(), sent)
}

/// Like [`counted_client`], but without the directory cache, whose requests and hits depend on how
/// long ago a directory changed.
pub(crate) async fn counted_uncached_client(cluster: &TestCluster) -> (Client, Arc<AtomicU64>) {
    let link = MetadataLink::default();
    let sent = Arc::clone(&link.sent);
    let builder = builder(cluster.client_config(), link, Box::new(|_| ()));
    let connected = builder.without_directory_cache().connect().await;
    (connected.unwrap(), sent)
}

/// Returns a client without the directory cache, whose query responses take `latency` to arrive.
pub(crate) async fn distant_client(cluster: &TestCluster, latency: Duration) -> Client {
    let link = MetadataLink {
        query_latency: Some(latency),
        ..MetadataLink::default()
    };
    let builder = builder(cluster.client_config(), link, Box::new(|_| ()));
    builder.without_directory_cache().connect().await.unwrap()
}

/// Returns a client and a counter of the stats, watches and pages that it has requested.
pub(crate) async fn client_counting_lookups(config: ClientConfig) -> (Client, Arc<AtomicU64>) {
    let link = MetadataLink::default();
    let lookups = Arc::clone(&link.lookups);
    let connected = connect(config, link, Box::new(|_| ())).await;
    (connected.unwrap(), lookups)
}

async fn connect(config: ClientConfig, link: MetadataLink, hook: CommandHook) -> Result<Client> {
    builder(config, link, hook).connect().await
}

fn builder(config: ClientConfig, link: MetadataLink, hook: CommandHook) -> Builder {
    let metadata = Arc::new(InterceptedMetadata::new(&config, link, hook));
    Builder::isolated().config(config).metadata(metadata)
}

/// The messages that a client has emitted to report what it is waiting for.
#[derive(Debug, Clone, Default)]
pub(crate) struct Notices(Arc<Mutex<Vec<String>>>);

impl Notices {
    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

/// A client that a test can kill in the middle of an operation. As with a killed process, its
/// session is not closed.
pub(crate) struct KillableClient {
    process: Process,
    pub(crate) fs: Client,
    link: MetadataLink,
}

impl KillableClient {
    pub(crate) async fn connect(cluster: &TestCluster) -> Self {
        Self::with_session(cluster, SHORT_SESSION_TTL).await
    }

    /// Connects a client whose session expires at most `session_ttl` after it is killed.
    pub(crate) async fn with_session(cluster: &TestCluster, session_ttl: Duration) -> Self {
        Self::disconnecting_after(cluster, session_ttl, |_| false).await
    }

    /// Connects a client like [`with_session`](Self::with_session), which is disconnected from the
    /// metadata service once a command that `matches` has been applied.
    pub(crate) async fn disconnecting_after(
        cluster: &TestCluster,
        session_ttl: Duration,
        matches: fn(&Command) -> bool,
    ) -> Self {
        let config = cluster.client_config().session_ttl(session_ttl);
        let process = Process::start();
        let link = MetadataLink::default();
        let up = link.up.clone();
        let hook = move |command: &Command| {
            if matches(command) {
                up.send_replace(false);
            }
        };
        let builder = builder(config, link.clone(), Box::new(hook));
        let connecting =
            process.spawn(async { builder.runtime(Handle::current()).connect().await });
        let fs = connecting.await.unwrap().unwrap();
        Self { process, fs, link }
    }

    /// Spawns `work` in the client's simulated process.
    pub(crate) fn start<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.process.spawn(work)
    }

    /// Blocks all further requests to the metadata service.
    pub(crate) fn disconnect(&self) {
        self.link.up.send_replace(false);
    }

    /// Unblocks requests to the metadata service.
    pub(crate) fn reconnect(&self) {
        self.link.up.send_replace(true);
    }

    /// Kills the client without closing its session.
    pub(crate) async fn kill(self) {
        self.process.kill().await;
    }
}

/// A client that pauses before a chosen metadata RPC, so that a test can run another client's
/// operation at exactly that point.
pub(crate) struct PausingClient {
    pub(crate) fs: Client,
    link: MetadataLink,
    /// The number of RPCs up to the first guarded command, for [`Self::count_pause_points`].
    guarded_at: Arc<AtomicU64>,
}

impl PausingClient {
    pub(crate) async fn connect(cluster: &TestCluster) -> Self {
        let link = MetadataLink::default();
        let pause_at = Arc::clone(&link.pause_at);
        let sent = Arc::clone(&link.sent);
        let guarded_at = Arc::new(AtomicU64::new(u64::MAX));
        let first_guarded = Arc::clone(&guarded_at);
        let hook = move |command: &Command| {
            // After its guarded command, a client may hold an intent or effect that blocks others.
            if !command.guards().is_empty() {
                pause_at.store(u64::MAX, Ordering::Relaxed);
                first_guarded.fetch_min(sent.load(Ordering::Relaxed), Ordering::Relaxed);
            }
        };
        let fs = connect(cluster.client_config(), link.clone(), Box::new(hook));
        Self {
            fs: fs.await.unwrap(),
            link,
            guarded_at,
        }
    }

    /// Runs `call`, and returns the number of its RPCs before which the client could have paused.
    pub(crate) async fn count_pause_points(&self, call: impl Future<Output = ()>) -> u64 {
        let before = self.link.sent.load(Ordering::Relaxed);
        self.guarded_at.store(u64::MAX, Ordering::Relaxed);
        call.await;
        let after = self.link.sent.load(Ordering::Relaxed);
        after.min(self.guarded_at.load(Ordering::Relaxed)) - before
    }

    /// Returns the number of requests that the client has sent to the metadata service.
    pub(crate) fn requests(&self) -> u64 {
        self.link.sent.load(Ordering::Relaxed) - self.link.views.load(Ordering::Relaxed)
    }

    /// Makes the client pause after `rpcs` more metadata RPCs.
    ///
    /// The pause is canceled if the client first applies a command with a guard, which is a
    /// precondition that a path still refers to a given file or directory. Pausing after such a
    /// command could block other clients.
    pub(crate) fn pause_after(&self, rpcs: u64) {
        let sent = self.link.sent.load(Ordering::Relaxed);
        self.link.pause_at.store(sent + rpcs, Ordering::Relaxed);
    }

    /// Cancels a pause that a completed call has not reached.
    pub(crate) fn cancel_pause(&self) {
        self.link.pause_at.store(u64::MAX, Ordering::Relaxed);
        self.resume();
    }

    /// Waits until the client has paused.
    pub(crate) async fn paused(&self) {
        self.link.up.subscribe().wait_for(|up| !up).await.unwrap();
    }

    pub(crate) fn resume(&self) {
        self.link.up.send_replace(true);
    }
}

/// A client that delays one chosen message to or from the metadata service, and no other.
pub(crate) struct DelayingClient {
    pub(crate) fs: Client,
    delay: MessageDelay,
    /// The position of the request of each applied change, for [`Self::count_messages`].
    changes: Arc<Mutex<Vec<u64>>>,
}

impl DelayingClient {
    pub(crate) async fn connect(cluster: &TestCluster) -> Self {
        let link = MetadataLink::default();
        let delay = link.delay.clone();
        let changes = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&changes);
        let counter = delay.clone();
        let hook = move |command: &Command| {
            if !matches!(
                command,
                Command::Merge(_) | Command::OpenSession { .. } | Command::KeepSession
            ) {
                // The last two messages are the command's request and its response.
                recorded.lock().push(counter.passed().saturating_sub(2));
            }
        };
        let fs = connect(cluster.client_config(), link, Box::new(hook)).await;
        Self {
            fs: fs.unwrap(),
            delay,
            changes,
        }
    }

    /// Runs `call` without a delay. Returns the number of its messages, and the positions of those
    /// that propose a change. Merges and session commands do not count as changes.
    pub(crate) async fn count_messages(&self, call: impl Future<Output = ()>) -> (u64, Vec<u64>) {
        self.delay_after(u64::MAX);
        self.changes.lock().clear();
        call.await;
        (self.delay.passed(), self.changes.lock().clone())
    }

    /// Delays the message that follows `count` others. Requests, and responses to commands, count as
    /// messages.
    pub(crate) fn delay_after(&self, count: u64) {
        self.delay.0.send_replace(DelayState::After(count));
    }

    /// Waits until a message is being delayed.
    pub(crate) async fn delayed(&self) {
        self.delay.wait_for(DelayState::Delaying).await;
    }

    /// Delivers the delayed message, and delays no other.
    pub(crate) fn deliver(&self) {
        self.delay.0.send_replace(DelayState::Off);
    }
}

#[derive(Debug, Clone, Default)]
struct MessageDelay(watch::Sender<DelayState>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum DelayState {
    #[default]
    Off,
    After(u64),
    Delaying,
}

impl MessageDelay {
    /// Returns the number of messages since the state was set to `After(u64::MAX)`.
    fn passed(&self) -> u64 {
        match *self.0.borrow() {
            DelayState::After(left) => u64::MAX - left,
            DelayState::Off | DelayState::Delaying => 0,
        }
    }

    async fn pass_message(&self) {
        let mut is_delayed = false;
        self.0.send_modify(|state| match state {
            DelayState::After(0) => {
                *state = DelayState::Delaying;
                is_delayed = true;
            }
            DelayState::After(count) => *count -= 1,
            DelayState::Off | DelayState::Delaying => {}
        });
        if is_delayed {
            self.wait_for(DelayState::Off).await;
        }
    }

    async fn wait_for(&self, wanted: DelayState) {
        let mut state = self.0.subscribe();
        state.wait_for(|state| *state == wanted).await.unwrap();
    }
}

/// A switch for a client's connection to the metadata service, which also counts RPCs.
#[derive(Debug, Clone)]
struct MetadataLink {
    /// Replaces the page size with which the client lists a deleted tree.
    detached_page_size: Option<usize>,
    up: watch::Sender<bool>,
    sent: Arc<AtomicU64>,
    /// How many of those were for the cluster view, which the client caches.
    views: Arc<AtomicU64>,
    /// The number of stats, watches and pages, including each stat of a batch.
    lookups: Arc<AtomicU64>,
    /// The sequence number of the RPC at which to pause. The client is disconnected from the
    /// metadata service just before it sends that RPC.
    pause_at: Arc<AtomicU64>,
    /// Held for reading while a guarded command is in flight, so that a background RPC such as a
    /// heartbeat does not start a pause that the command has already passed.
    guarded_commands: Arc<RwLock<()>>,
    delay: MessageDelay,
    /// How long the response to a query takes to arrive.
    query_latency: Option<Duration>,
}

impl Default for MetadataLink {
    fn default() -> Self {
        Self {
            detached_page_size: None,
            up: watch::Sender::new(true),
            sent: Arc::default(),
            views: Arc::default(),
            lookups: Arc::default(),
            pause_at: Arc::new(AtomicU64::new(u64::MAX)),
            guarded_commands: Arc::default(),
            delay: MessageDelay::default(),
            query_latency: None,
        }
    }
}

impl MetadataLink {
    async fn wait_until_up(&self) {
        self.delay.pass_message().await;
        let number = self.sent.fetch_add(1, Ordering::Relaxed);
        let should_pause = || number == self.pause_at.load(Ordering::Relaxed);
        if should_pause() {
            let _idle = self.guarded_commands.write().await;
            if should_pause() {
                self.up.send_replace(false);
            }
        }
        self.wait_without_counting().await;
    }

    async fn wait_without_counting(&self) {
        let mut state = self.up.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = state.wait_for(|up| *up).await;
    }
}

/// A callback that is invoked for each applied command.
type CommandHook = Box<dyn Fn(&Command) + Send + Sync>;

/// A metadata client that a test can observe and disconnect. While it is disconnected, requests
/// wait before they are sent.
struct InterceptedMetadata {
    inner: Arc<RemoteMetadata>,
    link: MetadataLink,
    hook: CommandHook,
    /// If set, this list of live block nodes is returned instead of the list from the metadata
    /// service.
    view: Option<Arc<ClusterView>>,
    /// Describes the command or response to drop, if any. Cleared after the first matching command,
    /// so the loss happens only once.
    loss: Mutex<Option<CommandLoss>>,
}

impl InterceptedMetadata {
    fn new(config: &ClientConfig, link: MetadataLink, hook: CommandHook) -> Self {
        let entropy = Arc::new(Entropy::from_os());
        let inner = RemoteMetadata::new(config, Principal::default(), entropy).unwrap();
        Self {
            inner,
            link,
            hook,
            view: None,
            loss: Mutex::new(None),
        }
    }
}

impl std::fmt::Debug for InterceptedMetadata {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InterceptedMetadata")
            .field("inner", &self.inner)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl MetadataClient for InterceptedMetadata {
    async fn identity(&self) -> Result<ClusterIdentity> {
        self.inner.identity().await
    }

    async fn whoami(&self) -> Result<CallerIdentity> {
        self.link.wait_until_up().await;
        self.inner.whoami().await
    }

    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<CommandReply> {
        self.link.wait_until_up().await;
        let mut _in_flight = None;
        if !command.guards().is_empty() {
            _in_flight = Some(self.link.guarded_commands.read().await);
            self.link.wait_without_counting().await;
        }
        let loss = self.loss.lock().take_if(|loss| (loss.matches)(command));
        if let Some(loss) = loss {
            if !loss.applied {
                return Err(FsError::new(ErrorKind::Unavailable, "the request was lost"));
            }
            self.inner.propose(context, command).await?;
            return Err(FsError::new(ErrorKind::Unknown, "the response was lost"));
        }
        let proposed = self.inner.propose(context, command).await?;
        self.link.delay.pass_message().await;
        // These outcomes only request a sync or a wait, so nothing was applied.
        if !matches!(
            proposed.outcome,
            Outcome::NeedsSync { .. } | Outcome::Pending(_)
        ) {
            (self.hook)(command);
        }
        Ok(proposed)
    }

    async fn query(&self, mut query: Query, consistency: Consistency) -> Result<QueryResponse> {
        if let Query::Detached { limit, .. } = &mut query {
            *limit = self.link.detached_page_size.unwrap_or(*limit);
        }
        if matches!(
            query,
            Query::Stat { .. } | Query::Watch(_) | Query::List { .. }
        ) {
            self.link.lookups.fetch_add(1, Ordering::Relaxed);
        }
        self.link.wait_until_up().await;
        let response = self.inner.query(query, consistency).await;
        if let Some(latency) = self.link.query_latency {
            tokio::time::sleep(latency).await;
        }
        response
    }

    async fn stat_many(&self, paths: &[FsPath]) -> Result<Vec<QueryResponse>> {
        let count = paths.len() as u64;
        self.link.lookups.fetch_add(count, Ordering::Relaxed);
        self.link.wait_until_up().await;
        self.inner.stat_many(paths).await
    }

    async fn record_open(&self, mount: MountId, path: &FsPath) -> Result<()> {
        self.link.wait_until_up().await;
        self.inner.record_open(mount, path).await
    }

    async fn acquire_sync_lock(&self, request: SyncRequest) -> Result<SyncLockResult> {
        self.link.wait_until_up().await;
        self.inner.acquire_sync_lock(request).await
    }

    async fn release_sync_lock(
        &self,
        target: SyncTarget,
        ticket: u64,
        sync_result: SyncCompletion,
    ) -> Result<()> {
        self.link.wait_until_up().await;
        self.inner
            .release_sync_lock(target, ticket, sync_result)
            .await
    }

    async fn cluster_view(&self) -> Result<Arc<ClusterView>> {
        self.link.wait_until_up().await;
        self.link.views.fetch_add(1, Ordering::Relaxed);
        match &self.view {
            Some(view) => Ok(Arc::clone(view)),
            None => self.inner.cluster_view().await,
        }
    }
}

/// Shorthands for operations whose options differ from those of the client's one-call methods. The
/// writes create missing parents, `write_new` and `mv` do not replace a file, and `rm` and `rm_r`
/// accept any kind of entry and write no marker for its parent.
#[async_trait]
pub(crate) trait FileSystemExt {
    async fn write_new(&self, path: &str, bytes: &str) -> Result<Committed>;
    async fn overwrite(&self, path: &str, bytes: &str) -> Result<Committed>;
    async fn names(&self, path: &str) -> Vec<String>;
    async fn tree(&self, path: &str) -> BTreeMap<String, Option<String>>;
    async fn mv(&self, from: &str, to: &str) -> Result<()>;
    async fn rm(&self, path: &str) -> Result<u64>;
    async fn rm_r(&self, path: &str) -> Result<u64>;
    async fn sync_all(&self, path: &str);
    async fn pending_ops(&self) -> Vec<PendingItem>;
    async fn wait_until_no_pending_ops(&self);
    async fn take_over_all(&self);
}

async fn write(fs: &Client, path: &str, bytes: &str, overwrite: bool) -> Result<Committed> {
    let options = CreateOptions::new()
        .precondition(Precondition::overwrite_if(overwrite))
        .parents(true);
    let mut writer = fs.create_with(&p(path), options).await?;
    writer.write(Bytes::from(bytes.to_owned())).await?;
    writer.commit().await
}

#[async_trait]
impl FileSystemExt for Client {
    async fn write_new(&self, path: &str, bytes: &str) -> Result<Committed> {
        with_timeout(write(self, path, bytes, false)).await
    }

    async fn overwrite(&self, path: &str, bytes: &str) -> Result<Committed> {
        with_timeout(write(self, path, bytes, true)).await
    }

    async fn names(&self, path: &str) -> Vec<String> {
        let entries = self.list(&p(path), ListOptions::default());
        let name = |entry: arustio_types::meta::FileStatus| entry.path.name().unwrap().to_owned();
        entries.map_ok(name).try_collect().await.unwrap()
    }

    /// Returns all entries under `path` by relative path, with the content of each file and `None`
    /// for directories.
    async fn tree(&self, path: &str) -> BTreeMap<String, Option<String>> {
        let mut entries = self.list(&p(path), ListOptions::new().recursive(true));
        let mut found = BTreeMap::new();
        while let Some(entry) = entries.next().await {
            let entry = entry.unwrap();
            let content = if entry.is_dir() {
                None
            } else {
                Some(self.read_to_string(entry.path.as_str()).await.unwrap())
            };
            found.insert(
                entry.path.relative_to(&p(path)).unwrap().to_owned(),
                content,
            );
        }
        found
    }

    async fn mv(&self, from: &str, to: &str) -> Result<()> {
        let moved =
            with_timeout(self.rename_with(&p(from), &p(to), RenameOptions::default())).await;
        moved.map(drop)
    }

    async fn rm(&self, path: &str) -> Result<u64> {
        let removed = with_timeout(self.delete(&p(path), DeleteOptions::default())).await?;
        Ok(removed.entries)
    }

    async fn rm_r(&self, path: &str) -> Result<u64> {
        let options = DeleteOptions::new().recursive(true);
        Ok(with_timeout(self.delete(&p(path), options)).await?.entries)
    }

    async fn sync_all(&self, path: &str) {
        let options = SyncOptions::new().recursive(true);
        self.sync(&p(path), options).await.unwrap();
    }

    async fn pending_ops(&self) -> Vec<PendingItem> {
        self.pending().await.unwrap()
    }

    async fn wait_until_no_pending_ops(&self) {
        eventually(async || match self.pending_ops().await {
            items if items.is_empty() => Ok(()),
            items => Err(format!("{items:?}")),
        })
        .await;
    }

    /// Completes the intents and effects that dead clients left unfinished, as a server's recovery
    /// does, until none remain.
    async fn take_over_all(&self) {
        let rounds = tokio::sync::Mutex::new(arustio_client::RecoveryScanState::default());
        eventually(async || {
            let report = self.run_pending(&mut *rounds.lock().await, 100).await;
            match report.unwrap() {
                report if report.seen == 0 => Ok(()),
                report => Err(format!("{report:?} {:?}", self.pending_ops().await)),
            }
        })
        .await;
    }
}

/// Asserts that `result` is an error of `kind`, and returns the error for further checks.
#[track_caller]
pub(crate) fn assert_fails<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind) -> FsError {
    match result {
        Err(error) if error.kind() == kind => error,
        other => panic!("expected an error of kind {kind:?}, got {other:?}"),
    }
}
