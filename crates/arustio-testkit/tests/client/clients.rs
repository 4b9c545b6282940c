//! Clients that tests listen to, cut off and end, and short forms of what tests do most.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_client::entropy::Entropy;
use arustio_client::metadata::{ClusterIdentity, CommandReply, MetadataClient, RemoteMetadata};
use arustio_client::types::cluster::ClusterView;
use arustio_client::types::meta::command::{AttributeChange, Principal};
use arustio_client::types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_client::types::meta::{
    Command, Consistency, Outcome, Query, QueryResponse, RequestContext,
};
use arustio_client::{
    ArustioFileSystem, Builder, ClientConfig, Committed, CreateOptions, DeleteOptions, ErrorKind,
    FileSystem, FsError, ListOptions, OpenOptions, PendingItem, RenameOptions, Result, StatOptions,
    SyncOptions,
};
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, eventually, p, with_timeout};
use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::process::Process;

/// The session of a client that a test ends: others wait no longer for what it left.
pub(crate) const SHORT: Duration = Duration::from_secs(5);

/// A store that keeps every condition, and one that does not.
pub(crate) const PROFILES: [Profile; 2] = [Profile::Aws, Profile::Minio];

/// Larger than one part.
pub(crate) fn large() -> String {
    "0123456789abcdef".repeat(9 << 16)
}

/// What makes a client that takes these for the block nodes.
pub(crate) fn builder_of_nodes(view: ClusterView, config: ClientConfig) -> Builder {
    let seam = Seam {
        view: Some(Arc::new(view)),
        ..Seam::new(&config, Link::default(), Box::new(|_| ()))
    };
    Builder::new().config(config).metadata(Arc::new(seam))
}

/// A client that says what it waits for.
pub(crate) async fn client_that_says(
    cluster: &TestCluster,
    change: impl FnOnce(&mut ClientConfig),
) -> (ArustioFileSystem, Said) {
    let said = Said::default();
    let lines = Arc::clone(&said.0);
    let notice = Arc::new(move |line: &str| lines.lock().push(line.to_owned()));
    let mut config = cluster.client_config();
    change(&mut config);
    let builder = Builder::new().config(config).notice(notice);
    (builder.connect().await.unwrap(), said)
}

/// A client with a hook: called with each command that was applied, before the client learns what
/// came of it.
pub(crate) async fn client_with_hook(
    cluster: &TestCluster,
    hook: impl Fn(&Command) + Send + Sync + 'static,
) -> ArustioFileSystem {
    let (config, link) = (cluster.client_config(), Link::default());
    connect(config, link, Box::new(hook)).await.unwrap()
}

/// The same beside a metadata group with a member of an earlier release: attributes that come with
/// another command are lost.
pub(crate) async fn client_of_older_group(
    cluster: &TestCluster,
    hook: impl Fn(&Command) + Send + Sync + 'static,
) -> ArustioFileSystem {
    let config = cluster.client_config();
    let seam = Seam {
        loses_attributes: true,
        ..Seam::new(&config, Link::default(), Box::new(hook))
    };
    let builder = Builder::new().config(config).metadata(Arc::new(seam));
    builder.connect().await.unwrap()
}

/// A metadata command that fails once.
pub(crate) struct CommandLoss {
    pub(crate) matches: fn(&Command) -> bool,
    /// The service applies the command and only the response is lost.
    pub(crate) applied: bool,
}

/// Returns a client that loses one command or its response.
pub(crate) async fn client_with_loss(
    cluster: &TestCluster,
    loss: CommandLoss,
) -> ArustioFileSystem {
    let config = cluster.client_config();
    let seam = Seam {
        loss: Mutex::new(Some(loss)),
        ..Seam::new(&config, Link::default(), Box::new(|_| ()))
    };
    let builder = Builder::new().config(config).metadata(Arc::new(seam));
    builder.connect().await.unwrap()
}

/// A client, and how many requests it has sent to the metadata service.
pub(crate) async fn counted_client(cluster: &TestCluster) -> (ArustioFileSystem, Arc<AtomicU64>) {
    let link = Link::default();
    let sent = Arc::clone(&link.sent);
    let connected = connect(cluster.client_config(), link, Box::new(|_| ())).await;
    (connected.unwrap(), sent)
}

async fn connect(config: ClientConfig, link: Link, hook: Hook) -> Result<ArustioFileSystem> {
    let seam = Arc::new(Seam::new(&config, link, hook));
    Builder::new().config(config).metadata(seam).connect().await
}

/// The lines that a client said.
#[derive(Debug, Clone, Default)]
pub(crate) struct Said(Arc<Mutex<Vec<String>>>);

impl Said {
    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

/// A client that a test ends in the middle of something, as a killed process ends: its session is
/// not closed.
pub(crate) struct Victim {
    process: Process,
    pub(crate) fs: ArustioFileSystem,
    link: Link,
}

impl Victim {
    pub(crate) async fn of(cluster: &TestCluster) -> Self {
        Self::with_session(cluster, SHORT).await
    }

    /// The same, with a session that others wait for so long after its end.
    pub(crate) async fn with_session(cluster: &TestCluster, session_ttl: Duration) -> Self {
        let config = ClientConfig {
            session_ttl,
            ..cluster.client_config()
        };
        let (process, link) = (Process::start(), Link::default());
        let connecting = process.spawn(connect(config, link.clone(), Box::new(|_| ())));
        let fs = connecting.await.unwrap().unwrap();
        Self { process, fs, link }
    }

    /// Starts work in its process.
    pub(crate) fn start<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.process.spawn(work)
    }

    /// Nothing reaches the metadata service from now on.
    pub(crate) fn cut_off(&self) {
        self.link.up.send_replace(false);
    }

    /// Everything reaches it again.
    pub(crate) fn connect_again(&self) {
        self.link.up.send_replace(true);
    }

    /// Ends it without a word.
    pub(crate) async fn kill(self) {
        self.process.kill().await;
    }
}

/// A client that pauses before a chosen metadata RPC, so that a test can run another client there.
pub(crate) struct PausingClient {
    pub(crate) fs: ArustioFileSystem,
    link: Link,
}

impl PausingClient {
    pub(crate) async fn connect(cluster: &TestCluster) -> Self {
        let link = Link::default();
        let pause_at = Arc::clone(&link.pause_at);
        let hook = move |command: &Command| {
            // After its guarded command, a client may hold an intent or effect that blocks others.
            if !command.guards().is_empty() {
                pause_at.store(u64::MAX, Ordering::Relaxed);
            }
        };
        let fs = connect(cluster.client_config(), link.clone(), Box::new(hook));
        Self {
            fs: fs.await.unwrap(),
            link,
        }
    }

    /// Pauses after `rpcs` more RPCs, unless one of them applies a guarded command.
    pub(crate) fn pause_after(&self, rpcs: u64) {
        let sent = self.link.sent.load(Ordering::Relaxed);
        self.link.pause_at.store(sent + rpcs, Ordering::Relaxed);
    }

    /// Waits until the client has paused.
    pub(crate) async fn paused(&self) {
        self.link.up.subscribe().wait_for(|up| !up).await.unwrap();
    }

    pub(crate) fn resume(&self) {
        self.link.up.send_replace(true);
    }
}

/// Whether a victim reaches the metadata service.
#[derive(Debug, Clone)]
struct Link {
    up: watch::Sender<bool>,
    sent: Arc<AtomicU64>,
    /// The link goes down before the RPC with this number.
    pause_at: Arc<AtomicU64>,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            up: watch::Sender::new(true),
            sent: Arc::default(),
            pause_at: Arc::new(AtomicU64::new(u64::MAX)),
        }
    }
}

impl Link {
    async fn up(&self) {
        if self.sent.fetch_add(1, Ordering::Relaxed) == self.pause_at.load(Ordering::Relaxed) {
            self.up.send_replace(false);
        }
        let mut state = self.up.subscribe();
        // The sender lives in self.
        let _ = state.wait_for(|up| *up).await;
    }
}

/// Called with each command that was applied.
type Hook = Box<dyn Fn(&Command) + Send + Sync>;

/// A way to the metadata service that a test can cut (requests wait before they are sent)
/// and listen to.
struct Seam {
    inner: Arc<RemoteMetadata>,
    link: Link,
    hook: Hook,
    /// Instead of what the metadata service says.
    view: Option<Arc<ClusterView>>,
    loses_attributes: bool,
    /// Taken by the first command that it matches.
    loss: Mutex<Option<CommandLoss>>,
}

/// A command as an earlier release reads it.
fn without_attributes(mut command: Command) -> Command {
    match &mut command {
        Command::CommitWrite(commit) => commit.attributes = AttributeChange::default(),
        Command::Mkdir { attributes, .. } => *attributes = AttributeChange::default(),
        _ => {}
    }
    command
}

impl Seam {
    fn new(config: &ClientConfig, link: Link, hook: Hook) -> Self {
        let entropy = Arc::new(Entropy::from_os());
        let inner = RemoteMetadata::new(config, Principal::default(), entropy).unwrap();
        Self {
            inner,
            link,
            hook,
            view: None,
            loses_attributes: false,
            loss: Mutex::new(None),
        }
    }
}

impl std::fmt::Debug for Seam {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Seam")
            .field("inner", &self.inner)
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl MetadataClient for Seam {
    async fn identity(&self) -> Result<ClusterIdentity> {
        self.inner.identity().await
    }

    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<CommandReply> {
        self.link.up().await;
        let loss = self.loss.lock().take_if(|loss| (loss.matches)(command));
        if let Some(loss) = loss {
            if !loss.applied {
                return Err(FsError::new(ErrorKind::Unavailable, "the request was lost"));
            }
            self.inner.propose(context, command).await?;
            return Err(FsError::new(ErrorKind::Unknown, "the response was lost"));
        }
        let proposed = match self.loses_attributes {
            true => {
                let command = without_attributes(command.clone());
                self.inner.propose(context, &command).await?
            }
            false => self.inner.propose(context, command).await?,
        };
        // Asking for a proof or for patience changes nothing.
        if !matches!(
            proposed.outcome,
            Outcome::NeedsSync { .. } | Outcome::Pending(_)
        ) {
            (self.hook)(command);
        }
        Ok(proposed)
    }

    async fn query(&self, query: Query, consistency: Consistency) -> Result<QueryResponse> {
        self.link.up().await;
        self.inner.query(query, consistency).await
    }

    async fn begin_sync(&self, request: SyncRequest) -> Result<SyncLockResult> {
        self.link.up().await;
        self.inner.begin_sync(request).await
    }

    async fn end_sync(
        &self,
        target: SyncTarget,
        ticket: u64,
        looked: SyncCompletion,
    ) -> Result<()> {
        self.link.up().await;
        self.inner.end_sync(target, ticket, looked).await
    }

    async fn cluster_view(&self) -> Result<Arc<ClusterView>> {
        self.link.up().await;
        match &self.view {
            Some(view) => Ok(Arc::clone(view)),
            None => self.inner.cluster_view().await,
        }
    }
}

/// Short forms of what tests do most.
#[async_trait]
pub(crate) trait FileSystemExt {
    async fn write(&self, path: &str, bytes: &str) -> Result<Committed>;
    async fn overwrite(&self, path: &str, bytes: &str) -> Result<Committed>;
    async fn read(&self, path: &str) -> Result<String>;
    async fn exists(&self, path: &str) -> bool;
    async fn names(&self, path: &str) -> Vec<String>;
    async fn tree(&self, path: &str) -> BTreeMap<String, Option<String>>;
    async fn mv(&self, from: &str, to: &str) -> Result<()>;
    async fn rm(&self, path: &str) -> Result<u64>;
    async fn rm_r(&self, path: &str) -> Result<u64>;
    async fn mkdirs(&self, path: &str);
    async fn sync_all(&self, path: &str);
    async fn owed(&self) -> Vec<PendingItem>;
    async fn nothing_owed(&self);
    async fn take_over_all(&self);
}

async fn write(
    fs: &ArustioFileSystem,
    path: &str,
    bytes: &str,
    overwrite: bool,
) -> Result<Committed> {
    let options = CreateOptions {
        overwrite,
        parents: true,
        ..CreateOptions::default()
    };
    let mut writer = fs.create(&p(path), options).await?;
    writer.write(Bytes::from(bytes.to_owned())).await?;
    writer.commit().await
}

#[async_trait]
impl FileSystemExt for ArustioFileSystem {
    async fn write(&self, path: &str, bytes: &str) -> Result<Committed> {
        with_timeout(write(self, path, bytes, false)).await
    }

    async fn overwrite(&self, path: &str, bytes: &str) -> Result<Committed> {
        with_timeout(write(self, path, bytes, true)).await
    }

    async fn read(&self, path: &str) -> Result<String> {
        let reader = self.open(&p(path), OpenOptions::default()).await?;
        let pieces: Vec<Bytes> = reader.stream(0..u64::MAX).try_collect().await?;
        Ok(String::from_utf8(pieces.concat()).unwrap())
    }

    async fn exists(&self, path: &str) -> bool {
        match self.stat(&p(path), StatOptions::default()).await {
            Ok(_) => true,
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            Err(error) => panic!("{error}"),
        }
    }

    async fn names(&self, path: &str) -> Vec<String> {
        let entries = self.list(&p(path), ListOptions::default());
        let name = |entry: arustio_types::meta::FileStatus| entry.path.name().unwrap().to_owned();
        entries.map_ok(name).try_collect().await.unwrap()
    }

    /// Everything below, with content for files.
    async fn tree(&self, path: &str) -> BTreeMap<String, Option<String>> {
        let mut entries = self.list(
            &p(path),
            ListOptions {
                recursive: true,
                ..ListOptions::default()
            },
        );
        let mut found = BTreeMap::new();
        while let Some(entry) = entries.next().await {
            let entry = entry.unwrap();
            let content = match entry.is_dir() {
                true => None,
                false => Some(self.read(entry.path.as_str()).await.unwrap()),
            };
            found.insert(
                entry.path.relative_to(&p(path)).unwrap().to_owned(),
                content,
            );
        }
        found
    }

    async fn mv(&self, from: &str, to: &str) -> Result<()> {
        let moved = with_timeout(self.rename(&p(from), &p(to), RenameOptions::default())).await;
        moved.map(drop)
    }

    async fn rm(&self, path: &str) -> Result<u64> {
        let removed = with_timeout(self.delete(&p(path), DeleteOptions::default())).await?;
        Ok(removed.entries)
    }

    async fn rm_r(&self, path: &str) -> Result<u64> {
        let options = DeleteOptions {
            recursive: true,
            ..DeleteOptions::default()
        };
        Ok(with_timeout(self.delete(&p(path), options)).await?.entries)
    }

    async fn mkdirs(&self, path: &str) {
        let options = arustio_client::MkdirOptions {
            parents: true,
            exist_ok: true,
            ..arustio_client::MkdirOptions::default()
        };
        self.mkdir(&p(path), options).await.unwrap();
    }

    async fn sync_all(&self, path: &str) {
        let options = SyncOptions { recursive: true };
        self.sync(&p(path), options).await.unwrap();
    }

    async fn owed(&self) -> Vec<PendingItem> {
        self.pending().await.unwrap()
    }

    async fn nothing_owed(&self) {
        eventually(async || match self.owed().await {
            items if items.is_empty() => Ok(()),
            items => Err(format!("{items:?}")),
        })
        .await;
    }

    /// Does what a server does for dead clients, until nothing is owed.
    async fn take_over_all(&self) {
        let rounds = tokio::sync::Mutex::new(arustio_client::RecoveryScanState::default());
        eventually(async || {
            let report = self.run_pending(&mut *rounds.lock().await, 100).await;
            match report.unwrap() {
                report if report.seen == 0 => Ok(()),
                report => Err(format!("{report:?} {:?}", self.owed().await)),
            }
        })
        .await;
    }
}

/// It failed, with this kind; gives the error for more.
#[track_caller]
pub(crate) fn fails<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind) -> FsError {
    match result {
        Err(error) if error.kind() == kind => error,
        other => panic!("expected {kind:?}: {other:?}"),
    }
}
