//! [`Client`], the implementation of [`FileSystem`] for a cluster.
//!
//! Each trait method runs the namespace, read or write component as a call on the client's runtime
//! ([`ClientTasks`]), and adds the operation name and path to its errors. The one-call methods in `files` are built on the trait methods.

pub(crate) mod builder;
mod copy;
mod delete;
mod explain;
mod files;
mod fuse_support;
pub(crate) mod loader;
mod markers;
mod multipart;
mod s3_keys;
pub(crate) mod usage_reporter;

use std::ops::Range;
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::node::v1::RegularFile;
use arustio_types::client_usage::ClientUsage;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::effect::HeldDecision;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::PinStatus;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::store_access::{RefreshReport, RefreshRequest};
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ErrorKind, FsPath, InodeId, NodeId};
use arustio_ufs::uri::redact_store_uri;
use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;
use tracing::Instrument as _;

pub use self::files::ReadDir;
use arustio_block_client::BlockSelector;
use arustio_block_client::cache::BlockCache;
use arustio_block_client::location::FileLocation;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{
    Copied, CreateOptions, DeleteOptions, DeleteOutcome, DeleteSummary, DeleteTarget,
    FileCopyOptions, FileReader, FileSystem, FileWriter, FirstRead, Freshness, ListOptions,
    MkdirOptions, OpenOptions, RenameOptions, RenameSummary, StatOptions, SyncFinding, Usage,
    UsageOptions,
};
use arustio_client_core::runtime::cancellation::Reach;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::timing;
use arustio_client_core::telemetry::usage_counters::UsageCounters;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::PathConfView;
use arustio_meta_client::identity::CallerIdentity;
use arustio_meta_client::lease::LeaseHolder;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::session::Sessions;

use crate::client::usage_reporter::UsageReporter;
use crate::control::{
    CacheControl, FreeSummary, LoadEvent, LoadOptions, MountCheck, MountControl, MountOutcome,
    MountRequest, PendingItem, PendingReport, PinOptions, RecoveryControl, SyncOptions,
    SyncSummary, UnmountSummary,
};
use crate::effects::{Effects, RecoveryScanState, abandoned, pending};
use crate::load;
use crate::namespace::NamespaceServices;
use crate::read::ReadPath;
use crate::sync::SyncServices;
use crate::sync::found::{FoundEntry, Wanted};
use crate::write::WritePath;

/// The maximum number of files per cache usage query to the block nodes, when `free` evicts files
/// from the cache.
const MAX_FILES_PER_BATCH: usize = 256;

/// A client of an Arustio cluster.
///
/// Its own methods, such as [`read`](Self::read) and [`write`](Self::write), are named as in
/// `tokio::fs` and take paths as strings. Operations with options are in traits:
///
/// | trait | operations |
/// |---|---|
/// | [`FileSystem`] | files and directories |
/// | [`MountControl`] | mounts, path settings, and refreshing metadata from stores |
/// | [`CacheControl`] | loading, pinning, evicting and locating cached data |
/// | [`MultipartControl`](crate::MultipartControl) | multipart uploads that other clients can continue |
/// | [`RecoveryControl`] | unfinished operations |
/// | [`S3KeyControl`](crate::S3KeyControl) | keys for the S3 endpoint |
///
/// Create one with [`connect`](crate::connect) or a [`Builder`](crate::Builder). It is cheap to
/// clone, and all clones share the same session and connections.
///
/// It works with [any runtime](crate#runtimes-and-threads), and every call follows one
/// [rule for cancellation](crate#cancellation).
#[derive(Clone, derive_more::Debug)]
#[debug("Client {{ .. }}")]
pub struct Client {
    services: Arc<Services>,
}

/// The services that a [`Client`] delegates to.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) namespace: NamespaceServices,
    pub(crate) read: Arc<ReadPath>,
    pub(crate) write: Arc<WritePath>,
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) sync: SyncServices,
    pub(crate) effects: Effects,
    pub(crate) usage: Arc<UsageCounters>,
    pub(crate) reporter: Arc<UsageReporter>,
    pub(crate) tasks: ClientTasks,
    /// How long `close` waits for data that is still being sent to the cache.
    pub(crate) fill_linger: Duration,
}

impl Client {
    /// Shuts down this client and all of its clones: aborts open writers, waits for changes in
    /// progress, waits for cache fills that make progress, and closes the session.
    ///
    /// Afterward, every operation fails with `Closed`. A buffered reader or writer reports that
    /// when it next needs the client, and at the latest when it commits.
    /// Calling `close` again has no effect. Dropping the client and all of its files closes it in the
    /// background, and loses no acknowledged change.
    ///
    /// # Errors
    /// Currently never fails: a session that cannot be closed expires after `session_ttl`.
    pub async fn close(&self) -> Result<()> {
        let services = Arc::clone(&self.services);
        let last = async move {
            services.sessions.close().await;
            services.reporter.report_final().await;
        };
        let linger = self.services.fill_linger;
        self.tasks().close(linger, Box::pin(last)).await;
        Ok(())
    }

    /// Returns the user as whom this client is authenticated, and that user's grants.
    ///
    /// # Errors
    /// Returns `Unauthenticated` if the token has expired or was revoked, and `Unavailable` if the
    /// metadata service has no leader.
    pub async fn whoami(&self) -> Result<CallerIdentity> {
        self.call(|it| async move { it.metadata.whoami().await })
            .await
    }

    /// Looks up a file whose status the caller examines before it reads `first_read`, for example to
    /// evaluate a condition. With [`open_found`](Self::open_found), it sends the same requests as
    /// [`FileSystem::open_with`]. The result can be a directory.
    ///
    /// # Errors
    /// Fails like [`FileSystem::stat`].
    pub async fn find_file(
        &self,
        path: &FsPath,
        options: StatOptions,
        first_read: FirstRead,
    ) -> Result<FoundEntry> {
        let found = self.query(path, move |it, path| async move {
            it.sync
                .lookup
                .find(&path, &options, Wanted::File(first_read))
                .await
        });
        let found = found.instrument(timing::operation("stat", path)).await;
        found.context("stat", path)
    }

    /// Opens exactly the version that [`find_file`](Self::find_file) has returned, as
    /// [`OpenOptions::version`] does.
    ///
    /// # Errors
    /// Fails like [`FileSystem::open_with`].
    pub async fn open_found(
        &self,
        found: FoundEntry,
        options: OpenOptions,
    ) -> Result<Box<dyn FileReader>> {
        let path = found.status.path.clone();
        let reader = self.query(&path, |it, _| async move {
            it.read.open_version(found, &options).await
        });
        let reader = reader.instrument(timing::operation("open", &path)).await;
        Ok(Box::new(reader.context("open", &path)?))
    }

    /// Makes this client's later lookups and listings reflect all changes that the store has now at
    /// or under `path`, or fail. It sends no request: each entry is checked when it is next used.
    pub fn invalidate_metadata(&self, path: &FsPath) {
        self.services.sync.invalidations.add(path);
        self.services.sync.lookup.cached.expire_tree(path);
    }

    /// Takes over and finishes up to `limit` pending operations that dead clients have abandoned,
    /// and reports the result.
    ///
    /// This is meant for daemons that call it periodically. Pass the same `rounds` to every call:
    /// it tracks which operations are not due for another attempt yet. A canceled call resets it.
    /// Operations that take more than five seconds continue in the background while `rounds` exists,
    /// and a later call reports them.
    ///
    /// # Errors
    /// Fails if the pending operations cannot be listed. Failures of individual operations are in
    /// the report.
    pub async fn run_pending(
        &self,
        rounds: &mut RecoveryScanState,
        limit: usize,
    ) -> Result<PendingReport> {
        let mut state = std::mem::take(rounds);
        let scan = |it: Arc<Services>| async move {
            let report = state.scan(&it.effects.recovery, |_| true, limit).await;
            Ok((state, report))
        };
        let (state, report) = self.call(scan).await?;
        *rounds = state;
        report
    }

    /// Refreshes metadata from a store on behalf of a user who has only a read grant. The caller, a
    /// metadata server, must have checked that grant on the mount in `request`.
    ///
    /// # Errors
    /// Fails if the store or the metadata service does.
    #[doc(hidden)]
    pub async fn refresh_for_reader(&self, request: &RefreshRequest) -> Result<RefreshReport> {
        let request = request.clone();
        self.call(|it| async move { it.sync.reader_sync.refresh_for_reader(&request).await })
            .await
    }

    /// Records in the namespace what a block node's loader has reported about `files`.
    ///
    /// # Errors
    /// Fails if the metadata service does.
    #[doc(hidden)]
    pub async fn record_regular_files(&self, files: Vec<RegularFile>) -> Result<()> {
        self.call(|it| async move { it.sync.read_headers.record_regular_files(files).await })
            .await
    }

    /// Returns how many times this client has retried a metadata request, because a server did not
    /// respond or the leader had to be discovered. Callers notice these retries only as latency.
    pub fn metadata_retries(&self) -> u64 {
        self.services.metadata.retry_count()
    }

    /// Returns the requests that this client has sent to stores, and the bytes that it has read from
    /// each source, since it connected.
    pub fn traffic(&self) -> ClientUsage {
        self.services.usage.total()
    }

    /// Returns the block nodes that this client has failed to reach in the last two minutes and has
    /// not reached since, ordered by ID.
    pub fn unreachable_nodes(&self) -> Vec<NodeId> {
        self.services.cache.unreachable_nodes()
    }
}

#[async_trait]
impl FileSystem for Client {
    fn record_local_read(&self, file: &FileStatus, range: Range<u64>) {
        let Some(mount) = file.mount.filter(|_| !range.is_empty()) else {
            return;
        };
        // Each block that starts in the range would have taken one request.
        let block = file.block_size.bytes();
        let requests = range.end.div_ceil(block) - range.start.div_ceil(block);
        let counters = self.services.usage.mount(mount);
        counters.record_local_read(range.end - range.start, requests);
    }

    async fn open_with(&self, path: &FsPath, options: OpenOptions) -> Result<Box<dyn FileReader>> {
        let open = self.query(path, |it, path| async move {
            it.read.open(&path, options).await
        });
        let opened = open.instrument(timing::operation("open", path)).await;
        let reader = opened.context("open", path)?;
        Ok(Box::new(reader))
    }

    async fn create_with(
        &self,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<Box<dyn FileWriter>> {
        let created = self.services.write.create(path, options);
        let created = created.instrument(timing::operation("create", path)).await;
        let writer = created.context("create", path)?;
        Ok(Box::new(writer))
    }

    async fn symlink_with(
        &self,
        target: &str,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<FileStatus> {
        let created = self.services.write.symlink(target, path, options);
        let created = created.instrument(timing::operation("link", path)).await;
        created.context("link", path)
    }

    async fn copy_with(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: FileCopyOptions,
    ) -> Result<Copied> {
        let copied = self.copy_file(from, to, &options);
        copied.instrument(timing::operation("copy", from)).await
    }

    async fn stat(&self, path: &FsPath, options: StatOptions) -> Result<FileStatus> {
        let status = self.query(path, |it, path| async move {
            let resolves_link = options.resolve_link || options.follow_links;
            let options = options.resolve_link(resolves_link);
            let found = it.sync.lookup.find(&path, &options, Wanted::Any);
            let mut status = found.await?.status;
            if options.resolve_time && options.freshness != Freshness::StaleOk {
                it.sync.directory_times.resolve(&mut status).await;
            }
            Ok(status)
        });
        let status = status.instrument(timing::operation("stat", path)).await;
        status.context("stat", path)
    }

    async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        // The directory can be anywhere.
        let root = FsPath::root();
        let status = self.query(&root, |it, _| async move {
            it.sync.lookup.locate(directory).await
        });
        let status = status.instrument(timing::operation("locate", &root)).await;
        status.during("locate a directory")
    }

    fn list(&self, path: &FsPath, options: ListOptions) -> BoxStream<'static, Result<FileStatus>> {
        self.services.namespace.lister.list(path.clone(), options)
    }

    async fn usage(&self, path: &FsPath, options: UsageOptions) -> Result<Usage> {
        let tasks = self.tasks();
        tasks.wait_for_canceled(from_ref(path), Reach::Tree).await;
        let usage = self.query(path, |it, path| async move {
            it.namespace.scanner.usage(&path, options).await
        });
        usage.await.context("compute the usage of", path)
    }

    async fn mkdir(&self, path: &FsPath, options: MkdirOptions) -> Result<FileStatus> {
        let created = self.change(path, |it, path| async move {
            let mkdir = || it.namespace.creator.mkdir(&path, options.clone());
            it.effects.waits.store_retry().run(mkdir).await
        });
        let created = created.instrument(timing::operation("mkdir", path)).await;
        created.context("create directory", path)
    }

    async fn rename_with(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: RenameOptions,
    ) -> Result<RenameSummary> {
        let services = Arc::clone(&self.services);
        let paths = [from.clone(), to.clone()];
        let [old, new] = paths.clone();
        let rename = async move {
            let rename = || {
                services
                    .namespace
                    .renamer
                    .rename(&old, &new, options.clone())
            };
            services.effects.waits.store_retry().run(rename).await
        };
        let moved = self.tasks().change(&paths, Box::pin(rename));
        let moved = moved.instrument(timing::operation("rename", from)).await;
        moved.map_err(|error| {
            let error = error.at(from);
            let subject = error.path().and_then(|path| FsPath::new(path).ok());
            let is_destination = subject.is_some_and(|path| {
                path != *from
                    && (path == *to || (to.starts_with(&path) && !from.starts_with(&path)))
            });
            error.during(if is_destination { "move to" } else { "move" })
        })
    }

    async fn delete(&self, path: &FsPath, options: DeleteOptions) -> Result<DeleteSummary> {
        let removed = self.change(path, |it, path| async move {
            let delete = || it.namespace.deleter.delete(&path, options.clone());
            let deleted = it.effects.waits.store_retry().run(delete).await;
            // A delete of a missing file sends no command that would expire it.
            deleted.inspect_err(|_| it.sync.lookup.cached.expire(&path))
        });
        let removed = removed.instrument(timing::operation("delete", path)).await;
        removed.context("remove", path)
    }

    async fn delete_files(
        &self,
        targets: Vec<DeleteTarget>,
        prune_below: Option<&FsPath>,
    ) -> Vec<Result<DeleteOutcome>> {
        self.delete_targets(targets, prune_below).await
    }

    async fn update_attributes(
        &self,
        path: &FsPath,
        change: AttributeChange,
        expected: AttributeChange,
        guards: Vec<Guard>,
    ) -> Result<FileStatus> {
        let changed = self.change(path, |it, path| async move {
            it.namespace
                .entry_attributes
                .set_attributes(&path, change, expected, guards)
                .await
        });
        let changed = changed
            .instrument(timing::operation("set_attributes", path))
            .await;
        changed.context("change the attributes of", path)
    }
}

#[async_trait]
impl MountControl for Client {
    async fn mount(&self, request: MountRequest) -> Result<MountOutcome> {
        let uri = redact_store_uri(&request.uri);
        let path = request.path.clone();
        let mounted = self.change(&path, |it, _| async move {
            it.namespace.mount_manager.mount(request).await
        });
        mounted
            .await
            .map_err(|error| error.at_text(&format!("{uri} at {path}")).during("mount"))
    }

    async fn update_mount(&self, request: MountRequest) -> Result<MountOutcome> {
        let path = request.path.clone();
        let updated = self.change(&path, |it, _| async move {
            it.namespace.mount_manager.update_mount(request).await
        });
        updated.await.context("update mount", &path)
    }

    async fn check_mount(&self, request: MountRequest) -> Result<MountCheck> {
        let uri = redact_store_uri(&request.uri);
        let checked =
            self.call(|it| async move { it.namespace.mount_manager.check_mount(request).await });
        checked
            .await
            .map_err(|error| error.at_text(&uri).during("check"))
    }

    async fn unmount(&self, path: &FsPath, force: bool) -> Result<UnmountSummary> {
        let unmounted = self.change(path, |it, path| async move {
            it.namespace.mount_manager.unmount(&path, force).await
        });
        unmounted.await.context("unmount", path)
    }

    async fn mounts(&self) -> Result<Vec<MountEntry>> {
        let root = FsPath::root();
        let mounts = self.query(
            &root,
            |it, _| async move { it.metadata.query_mounts().await },
        );
        mounts.await.during("list mounts")
    }

    async fn conf(&self, path: &FsPath) -> Result<PathConfView> {
        let conf = self.query(path, |it, path| async move {
            it.metadata.path_conf(&path).await
        });
        conf.await.context("read settings of", path)
    }

    async fn set_conf(&self, path: &FsPath, set: PathConf, unset: Vec<String>) -> Result<()> {
        let changed = self.change(path, |it, path| async move {
            it.namespace.mount_manager.set_conf(&path, set, unset).await
        });
        changed.await.context("change settings of", path)
    }

    async fn sync(&self, path: &FsPath, options: SyncOptions) -> Result<SyncSummary> {
        let synced = self.query(path, |it, path| async move {
            let synced = it.namespace.scanner.sync(&path, options).await;
            it.sync.lookup.cached.expire_tree(&path);
            synced
        });
        synced.await.context("sync", path)
    }

    fn sync_report(&self, path: &FsPath) -> BoxStream<'static, Result<SyncFinding>> {
        let root = path.clone();
        let mut findings = Arc::clone(&self.services.sync.dir_sync).sync_report(path.clone());
        let forward = |sender: mpsc::Sender<_>| async move {
            while let Some(finding) = findings.try_next().await? {
                // If the receiver was dropped, this task is about to be aborted.
                let _ = sender.send(finding).await;
            }
            Ok(())
        };
        self.tasks()
            .stream(from_ref(path), Reach::Entry, 1, |sender| {
                Box::pin(forward(sender))
            })
            .map_err(move |error| error.at(&root).during("list the unusable keys under"))
            .boxed()
    }
}

#[async_trait]
impl CacheControl for Client {
    fn load(
        &self,
        paths: Vec<FsPath>,
        options: LoadOptions,
    ) -> BoxStream<'static, Result<LoadEvent>> {
        let lister = Arc::clone(&self.services.namespace.lister);
        load::load(Arc::clone(&self.services.read), lister, paths, options)
    }

    async fn pin(&self, path: &FsPath, options: PinOptions) -> Result<PinStatus> {
        let pinned = self.change(path, |it, path| async move {
            it.namespace.pin_manager.pin(&path, options).await
        });
        pinned.await.context("pin", path)
    }

    async fn unpin(&self, path: &FsPath) -> Result<()> {
        let unpinned = self.change(path, |it, path| async move {
            it.namespace.pin_manager.unpin(&path).await
        });
        unpinned.await.context("unpin", path)
    }

    async fn pins(&self) -> Result<Vec<PinStatus>> {
        let root = FsPath::root();
        let pins = self.query(&root, |it, _| async move {
            it.namespace.pin_manager.pins().await
        });
        pins.await.during("list pins")
    }

    async fn free(&self, path: &FsPath) -> Result<FreeSummary> {
        let freed = self.query(path, |it, path| async move { it.free_blocks(&path).await });
        freed.await.context("free", path)
    }

    async fn cached_bytes(&self, files: &[FileStatus]) -> Result<Vec<Option<u64>>> {
        let files = files.to_vec();
        self.call(|it| async move { Ok(it.cache.cached_bytes(&files).await) })
            .await
    }

    async fn location(&self, path: &FsPath) -> Result<FileLocation> {
        let location = self.query(path, |it, path| async move {
            let status = it.sync.lookup.stat(&path, Freshness::Recent).await?;
            it.cache.location(status).await
        });
        location.await.context("locate the blocks of", path)
    }
}

#[async_trait]
impl RecoveryControl for Client {
    async fn pending(&self) -> Result<Vec<PendingItem>> {
        let items = self
            .call(|it| async move { pending::list_with_paths(&it.metadata).await })
            .await;
        let items = items.during("list pending operations")?;
        Ok(items
            .into_iter()
            .map(|pending_op| pending_op.item)
            .collect())
    }

    async fn settle_pending(&self) -> Result<PendingReport> {
        let report = self.call(|it| async move { it.effects.recovery.settle_pending().await });
        report.await.during("complete pending operations")
    }

    async fn undo_pending(&self, path: &FsPath) -> Result<PendingReport> {
        let report = self.query(
            path,
            |it, path| async move { it.effects.undo.run(&path).await },
        );
        report.await.during("undo the changes under")
    }

    async fn decide_held(&self, path: &FsPath, decision: HeldDecision) -> Result<PendingReport> {
        let report = self.query(path, move |it, path| async move {
            it.effects.held.decide(&path, decision).await
        });
        report
            .await
            .during("decide about the held operations under")
    }

    async fn dismiss_lost_files(&self, lost: &[PendingItem]) -> Result<()> {
        let lost = lost.to_vec();
        let dismissed =
            self.call(|it| async move { it.effects.recovery.dismiss_lost_files(&lost).await });
        dismissed.await.during("dismiss the reports of lost files")
    }

    fn lease_holder(&self) -> LeaseHolder {
        self.services.sessions.holder()
    }

    async fn revoke_sessions(&self, exited: LeaseHolder) -> Result<Vec<PendingItem>> {
        let revoked = self.call(|it| async move {
            abandoned::revoke_sessions(&it.effects.scheduler, exited).await
        });
        revoked.await.during("end the sessions of an exited client")
    }
}

impl Client {
    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    pub(crate) fn tasks(&self) -> &ClientTasks {
        &self.services.tasks
    }

    /// Runs `work` as a [call](ClientTasks::call) that concerns no path.
    async fn call<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        work: impl FnOnce(Arc<Services>) -> F,
    ) -> Result<T> {
        let work = Box::pin(work(Arc::clone(&self.services)));
        self.tasks().call(work).await
    }

    /// Runs `work` as a [query](ClientTasks::query) of `path`.
    async fn query<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        path: &FsPath,
        work: impl FnOnce(Arc<Services>, FsPath) -> F,
    ) -> Result<T> {
        let work = Box::pin(work(Arc::clone(&self.services), path.clone()));
        self.tasks().query(from_ref(path), work).await
    }

    /// Runs `work` as a [change](ClientTasks::change) of `path`.
    async fn change<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        path: &FsPath,
        work: impl FnOnce(Arc<Services>, FsPath) -> F,
    ) -> Result<T> {
        let work = Box::pin(work(Arc::clone(&self.services), path.clone()));
        self.tasks().change(from_ref(path), work).await
    }
}

/// Adds what the caller has requested to an error that does not name it yet.
trait ErrorContext {
    fn during(self, operation: &'static str) -> Self;
    fn context(self, operation: &'static str, path: &FsPath) -> Self;
}

impl<T> ErrorContext for Result<T> {
    fn during(self, operation: &'static str) -> Self {
        self.map_err(|error| error.during(operation))
    }

    fn context(self, operation: &'static str, path: &FsPath) -> Self {
        self.map_err(|error| error.at(path).during(operation))
    }
}

impl Services {
    async fn free_blocks(&self, path: &FsPath) -> Result<FreeSummary> {
        let status = self.sync.lookup.stat(path, Freshness::Normal).await?;
        let recursive = ListOptions::new().recursive(true);
        self.cache.require_fill(&status).await?;
        let mut summary = FreeSummary::default();
        let mut entries = self
            .namespace
            .lister
            .list(path.clone(), recursive)
            .ready_chunks(MAX_FILES_PER_BATCH);
        while let Some(batch) = entries.next().await {
            let batch = batch.into_iter().collect::<Result<Vec<_>>>()?;
            let files: Vec<FileStatus> = batch.into_iter().filter(|e| !e.is_dir()).collect();
            if !status.mount_point {
                for file in &files {
                    self.cache.require_fill(file).await?;
                }
            }
            summary.files += files.len() as u64;
            let cached = self.cache.cached_bytes(&files).await;
            summary.bytes += cached.into_iter().flatten().sum::<u64>();
            for file in files.iter().filter(|_| !status.mount_point) {
                if let Some(content) = file.content_id() {
                    let removed = self.evict(&file.path, BlockSelector::Content(content));
                    summary.unreachable = summary.unreachable.max(removed.await?);
                }
            }
        }
        if let Some(mount) = status.mount.filter(|_| status.mount_point) {
            // During the first pass, readers can copy blocks to a node that it has already emptied.
            for _ in 0..2 {
                summary.unreachable = self.evict(path, BlockSelector::Mount(mount)).await?;
            }
        }
        Ok(summary)
    }

    /// Evicts the selected blocks of `path`, and returns the number of unreachable nodes.
    async fn evict(&self, path: &FsPath, selector: BlockSelector) -> Result<u64> {
        self.cache.remove(selector).await.ok_or_else(|| {
            let message = "only an administrator can evict pinned data; free paths without pinned \
                           files, or have the pin removed";
            FsError::on(ErrorKind::PermissionDenied, path, message)
        })
    }
}
