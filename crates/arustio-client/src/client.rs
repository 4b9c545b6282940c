//! [`Client`], the implementation of [`FileSystem`] for a cluster.
//!
//! Each trait method delegates to the namespace, read or write component and adds the operation name and
//! path to its errors. The one-call methods in `files` are built on the trait methods.

pub(crate) mod builder;
mod explain;
mod files;
mod markers;
mod multipart;
mod s3_keys;
pub(crate) mod usage_reporter;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::client_usage::ClientUsage;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::pin::PinStatus;
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::store_access::{RefreshReport, RefreshRequest};
use arustio_types::meta::{FileStatus, Guard};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId, NodeId};
use arustio_ufs::uri::redact_store_uri;
use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tracing::Instrument as _;

pub use self::files::ReadDir;
use crate::block::BlockSelector;
use crate::cache::BlockCache;
use crate::cache::hedge::HedgeStats;
use crate::client::usage_reporter::UsageReporter;
use crate::effects::EffectRunner;
use crate::effects::pending::RecoveryScanState;
use crate::error::{FsError, Result};
use crate::fs::identity::CallerIdentity;
use crate::fs::{
    CacheControl, CreateOptions, DeleteOptions, DeleteSummary, FileLocation, FileReader,
    FileSystem, FileWriter, FreeSummary, LeaseHolder, ListOptions, LoadEvent, LoadOptions,
    MkdirOptions, MountCheck, MountControl, MountOutcome, MountRequest, OpenOptions, PathConfView,
    PendingItem, PendingReport, PinOptions, RecoveryControl, RenameOptions, RenameSummary,
    StatOptions, SyncFinding, SyncOptions, SyncSummary, UnmountSummary, Usage, UsageOptions,
};
use crate::metadata::MetadataClient;
use crate::metadata::session::Sessions;
use crate::namespace::{NamespaceOps, SyncPolicy};
use crate::read::{ReadPath, load};
use crate::runtime::tasks::ClientTasks;
use crate::telemetry::timing;
use crate::telemetry::usage_counters::UsageCounters;
use crate::ufs_sync::UfsSync;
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
/// The client's tasks run on the tokio runtime that created it. After that runtime has shut down,
/// every call fails with `Closed`.
#[derive(Debug, Clone)]
pub struct Client {
    services: Arc<Services>,
}

/// The services that a [`Client`] delegates to.
#[derive(Debug)]
pub(crate) struct Services {
    pub(crate) namespace: Arc<NamespaceOps>,
    pub(crate) read: Arc<ReadPath>,
    pub(crate) write: Arc<WritePath>,
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) sessions: Sessions,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) effects: Arc<EffectRunner>,
    pub(crate) usage: Arc<UsageCounters>,
    pub(crate) reporter: Arc<UsageReporter>,
    pub(crate) tasks: ClientTasks,
    /// How long `close` waits for data that is still being sent to the cache.
    pub(crate) fill_linger: Duration,
}

impl Client {
    pub(crate) fn new(services: Services) -> Self {
        Self {
            services: Arc::new(services),
        }
    }

    /// Shuts down this client and all of its clones: waits for dropped writers to be aborted, waits
    /// up to `read.fill_linger` for cache fills, and closes the session.
    ///
    /// Afterward, every operation fails with `Closed`. A buffered reader or writer reports that
    /// when it next needs the client, and at the latest when it commits.
    /// Calling `close` again has no effect. Dropping a client without closing it loses no
    /// acknowledged change, but other clients may have to wait for its session to expire before they
    /// can write the files that it was writing.
    ///
    /// # Errors
    /// Currently never fails: a session that cannot be closed expires after `session_ttl`.
    pub async fn close(&self) -> Result<()> {
        if self.services.tasks.has_lost_runtime() {
            // The connections were dropped with the runtime, so the session is left to expire.
            return Ok(());
        }
        self.services.tasks.wait_for_required().await;
        self.services.tasks.stop(self.services.fill_linger).await;
        self.services.sessions.close().await;
        self.services.reporter.report_final().await;
        Ok(())
    }

    /// Returns the user as whom this client is authenticated, and that user's grants.
    ///
    /// # Errors
    /// Returns `Unauthenticated` if the token has expired or was revoked, and `Unavailable` if the
    /// metadata service has no leader.
    pub async fn whoami(&self) -> Result<CallerIdentity> {
        self.check_open()?;
        self.services.metadata.whoami().await
    }

    /// Takes over and finishes up to `limit` pending operations that dead clients have abandoned,
    /// and reports the result.
    ///
    /// This is meant for daemons that call it periodically. Pass the same `rounds` to every call:
    /// it tracks which operations are not due for another attempt yet.
    ///
    /// # Errors
    /// Fails if the pending operations cannot be listed. Failures of individual operations are in
    /// the report.
    pub async fn run_pending(
        &self,
        rounds: &mut RecoveryScanState,
        limit: usize,
    ) -> Result<PendingReport> {
        self.check_open()?;
        self.services.effects.run_pending(rounds, limit).await
    }

    /// Refreshes metadata from a store on behalf of a user who has only a read grant. The caller, a
    /// metadata server, must have checked that grant on the mount in `request`.
    ///
    /// # Errors
    /// Fails if the store or the metadata service does.
    #[doc(hidden)]
    pub async fn refresh_for_reader(&self, request: &RefreshRequest) -> Result<RefreshReport> {
        self.check_open()?;
        self.services.ufs_sync.refresh_for_reader(request).await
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

    /// Returns [`traffic`](Self::traffic) by mount. The probes of a store before it is mounted have
    /// the mount ID 0.
    pub fn traffic_by_mount(&self) -> BTreeMap<MountId, ClientUsage> {
        self.services.usage.by_mount()
    }

    /// Returns the block nodes that this client has failed to reach in the last two minutes and has
    /// not reached since, ordered by ID.
    pub fn unreachable_nodes(&self) -> Vec<NodeId> {
        self.services.cache.unreachable_nodes()
    }

    /// Returns the counters of block node requests and hedged reads, summed over all readers of
    /// this client. They are meant to be exported as metrics.
    pub fn hedge_stats(&self) -> HedgeStats {
        self.services.cache.hedge_stats()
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
        self.check_open()?;
        let opened = self.services.read.open(path, options);
        let opened = opened.instrument(timing::operation("open", path)).await;
        let reader = opened.map_err(|error| error.at(path).during("open"))?;
        Ok(Box::new(reader))
    }

    async fn create_with(
        &self,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<Box<dyn FileWriter>> {
        self.check_open()?;
        let created = self.services.write.create(path, options);
        let created = created.instrument(timing::operation("create", path)).await;
        let writer = created.map_err(|error| error.at(path).during("create"))?;
        Ok(Box::new(writer))
    }

    async fn symlink_with(
        &self,
        target: &str,
        path: &FsPath,
        options: CreateOptions,
    ) -> Result<FileStatus> {
        self.check_open()?;
        let created = self.services.write.symlink(target, path, options);
        let created = created.instrument(timing::operation("link", path)).await;
        created.map_err(|error| error.at(path).during("link"))
    }

    async fn stat(&self, path: &FsPath, options: StatOptions) -> Result<FileStatus> {
        self.check_open()?;
        let freshness = if options.refresh {
            SyncPolicy::Always
        } else if options.stale_ok {
            SyncPolicy::StaleOk
        } else {
            SyncPolicy::IfExpired
        };
        let namespace = &self.services.namespace;
        let guards = &options.guards;
        let status = async {
            if options.resolve_headers {
                namespace.stat_with_headers(path, freshness, guards).await
            } else if options.resolve_link {
                namespace.stat_resolved(path, freshness, guards).await
            } else {
                namespace.stat_guarded(path, freshness, guards).await
            }
        };
        let status = status.instrument(timing::operation("stat", path)).await;
        status.map_err(|error| error.at(path).during("stat"))
    }

    async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        self.check_open()?;
        let status = self.services.namespace.locate(directory).await;
        status.map_err(|error| error.during("locate a directory"))
    }

    fn list(&self, path: &FsPath, options: ListOptions) -> BoxStream<'static, Result<FileStatus>> {
        if let Err(error) = self.check_open() {
            return stream::iter([Err(error)]).boxed();
        }
        self.services.namespace.list(path.clone(), options)
    }

    async fn usage(&self, path: &FsPath, options: UsageOptions) -> Result<Usage> {
        self.check_open()?;
        let usage = self.services.namespace.usage(path, options).await;
        usage.map_err(|error| error.at(path).during("compute the usage of"))
    }

    async fn mkdir(&self, path: &FsPath, options: MkdirOptions) -> Result<FileStatus> {
        self.check_open()?;
        let namespace = Arc::clone(&self.services.namespace);
        let dir = path.clone();
        let mut retry = self.services.effects.store_retry();
        let task = async move {
            let mkdir = || namespace.mkdir(&dir, options.clone());
            retry.run(mkdir).await
        };
        let task = task.instrument(timing::operation("mkdir", path));
        let created = self.services.tasks.run_to_completion(task).await;
        created.map_err(|error| error.at(path).during("create directory"))
    }

    async fn rename_with(
        &self,
        from: &FsPath,
        to: &FsPath,
        options: RenameOptions,
    ) -> Result<RenameSummary> {
        self.check_open()?;
        let namespace = Arc::clone(&self.services.namespace);
        let old = from.clone();
        let new = to.clone();
        let mut retry = self.services.effects.store_retry();
        let task = async move {
            let rename = || namespace.rename(&old, &new, options.clone());
            retry.run(rename).await
        };
        let task = task.instrument(timing::operation("rename", from));
        let moved = self.services.tasks.run_to_completion(task).await;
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
        self.check_open()?;
        let namespace = Arc::clone(&self.services.namespace);
        let name = path.clone();
        let mut retry = self.services.effects.store_retry();
        let task = async move {
            let delete = || namespace.delete(&name, options.clone());
            retry.run(delete).await
        };
        let task = task.instrument(timing::operation("delete", path));
        let removed = self.services.tasks.run_to_completion(task).await;
        removed.map_err(|error| error.at(path).during("remove"))
    }

    async fn update_attributes(
        &self,
        path: &FsPath,
        change: AttributeChange,
        expected: AttributeChange,
        guards: Vec<Guard>,
    ) -> Result<FileStatus> {
        self.check_open()?;
        let changed = self
            .services
            .namespace
            .set_attributes(path, change, expected, guards)
            .instrument(timing::operation("set_attributes", path))
            .await;
        changed.map_err(|error| error.at(path).during("change the attributes of"))
    }
}

#[async_trait]
impl MountControl for Client {
    async fn mount(&self, request: MountRequest) -> Result<MountOutcome> {
        self.check_open()?;
        let uri = redact_store_uri(&request.uri);
        let path = request.path.clone();
        let mounted = self.services.namespace.mount(request).await;
        mounted.map_err(|error| error.at_text(&format!("{uri} at {path}")).during("mount"))
    }

    async fn update_mount(&self, request: MountRequest) -> Result<MountOutcome> {
        self.check_open()?;
        let path = request.path.clone();
        let updated = self.services.namespace.update_mount(request).await;
        updated.map_err(|error| error.at(&path).during("update mount"))
    }

    async fn check_mount(&self, request: MountRequest) -> Result<MountCheck> {
        self.check_open()?;
        let uri = redact_store_uri(&request.uri);
        let checked = self.services.namespace.check_mount(request).await;
        checked.map_err(|error| error.at_text(&uri).during("check"))
    }

    async fn unmount(&self, path: &FsPath, force: bool) -> Result<UnmountSummary> {
        self.check_open()?;
        let unmounted = self.services.namespace.unmount(path, force).await;
        unmounted.map_err(|error| error.at(path).during("unmount"))
    }

    async fn mounts(&self) -> Result<Vec<MountEntry>> {
        self.check_open()?;
        let mounts = self.services.namespace.mounts().await;
        mounts.map_err(|error| error.during("list mounts"))
    }

    async fn conf(&self, path: &FsPath) -> Result<PathConfView> {
        self.check_open()?;
        let conf = self.services.metadata.path_conf(path).await;
        conf.map_err(|error| error.at(path).during("read settings of"))
    }

    async fn set_conf(&self, path: &FsPath, set: PathConf, unset: Vec<String>) -> Result<()> {
        self.check_open()?;
        let changed = self.services.namespace.set_conf(path, set, unset).await;
        changed.map_err(|error| error.at(path).during("change settings of"))
    }

    async fn sync(&self, path: &FsPath, options: SyncOptions) -> Result<SyncSummary> {
        self.check_open()?;
        let synced = self.services.namespace.sync(path, options).await;
        synced.map_err(|error| error.at(path).during("sync"))
    }

    fn sync_report(&self, path: &FsPath) -> BoxStream<'static, Result<SyncFinding>> {
        if let Err(error) = self.check_open() {
            return stream::iter([Err(error)]).boxed();
        }
        let root = path.clone();
        Arc::clone(&self.services.ufs_sync)
            .sync_report(path.clone())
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
        if let Err(error) = self.check_open() {
            return stream::iter([Err(error)]).boxed();
        }
        load::load(Arc::clone(&self.services.read), paths, options)
    }

    async fn pin(&self, path: &FsPath, options: PinOptions) -> Result<PinStatus> {
        self.check_open()?;
        let pinned = self.services.namespace.pin(path, options).await;
        pinned.map_err(|error| error.at(path).during("pin"))
    }

    async fn unpin(&self, path: &FsPath) -> Result<()> {
        self.check_open()?;
        let unpinned = self.services.namespace.unpin(path).await;
        unpinned.map_err(|error| error.at(path).during("unpin"))
    }

    async fn pins(&self) -> Result<Vec<PinStatus>> {
        self.check_open()?;
        let pins = self.services.namespace.pins().await;
        pins.map_err(|error| error.during("list pins"))
    }

    async fn free(&self, path: &FsPath) -> Result<FreeSummary> {
        self.check_open()?;
        let freed = self.free_blocks(path).await;
        freed.map_err(|error| error.at(path).during("free"))
    }

    async fn cached_bytes(&self, files: &[FileStatus]) -> Result<Vec<Option<u64>>> {
        self.check_open()?;
        Ok(self.services.cache.cached_bytes(files).await)
    }

    async fn location(&self, path: &FsPath) -> Result<FileLocation> {
        self.check_open()?;
        let lookup = async {
            let status = self
                .services
                .namespace
                .stat(path, SyncPolicy::IfExpired)
                .await?;
            self.services.cache.location(status).await
        };
        lookup
            .await
            .map_err(|error| error.at(path).during("locate the blocks of"))
    }
}

#[async_trait]
impl RecoveryControl for Client {
    async fn pending(&self) -> Result<Vec<PendingItem>> {
        self.check_open()?;
        let items = self.services.effects.pending_items_with_paths().await;
        let items = items.map_err(|error| error.during("list pending operations"))?;
        Ok(items
            .into_iter()
            .map(|pending_op| pending_op.item)
            .collect())
    }

    async fn settle_pending(&self) -> Result<PendingReport> {
        self.check_open()?;
        let report = self.services.effects.settle_pending().await;
        report.map_err(|error| error.during("complete pending operations"))
    }

    async fn undo_pending(&self, path: &FsPath) -> Result<PendingReport> {
        self.check_open()?;
        let report = self.services.effects.undo_pending(path).await;
        report.map_err(|error| error.during("undo the changes under"))
    }

    async fn dismiss_lost_files(&self, lost: &[PendingItem]) -> Result<()> {
        self.check_open()?;
        let dismissed = self.services.effects.dismiss_lost_files(lost).await;
        dismissed.map_err(|error| error.during("dismiss the reports of lost files"))
    }

    fn lease_holder(&self) -> LeaseHolder {
        self.services.sessions.holder()
    }

    async fn revoke_sessions(&self, exited: LeaseHolder) -> Result<Vec<PendingItem>> {
        self.check_open()?;
        let revoked = self.services.effects.revoke_sessions(exited).await;
        revoked.map_err(|error| error.during("end the sessions of an exited client"))
    }
}

impl Client {
    /// Returns a random id, from which a caller can build a unique name.
    #[cfg(feature = "object-store")]
    pub(crate) fn random_id(&self) -> arustio_types::WriteId {
        self.services.write.random_id()
    }

    fn check_open(&self) -> Result<()> {
        self.services.tasks.check_open()
    }

    async fn free_blocks(&self, path: &FsPath) -> Result<FreeSummary> {
        let status = self
            .services
            .namespace
            .stat(path, SyncPolicy::IfExpired)
            .await?;
        let recursive = ListOptions {
            recursive: true,
            ..ListOptions::default()
        };
        self.services.cache.require_fill(&status).await?;
        let mut summary = FreeSummary::default();
        let mut entries = self
            .services
            .namespace
            .list(path.clone(), recursive)
            .ready_chunks(MAX_FILES_PER_BATCH);
        while let Some(batch) = entries.next().await {
            let batch = batch.into_iter().collect::<Result<Vec<_>>>()?;
            let files: Vec<FileStatus> = batch.into_iter().filter(|e| !e.is_dir()).collect();
            if !status.mount_point {
                for file in &files {
                    self.services.cache.require_fill(file).await?;
                }
            }
            summary.files += files.len() as u64;
            let cached = self.services.cache.cached_bytes(&files).await;
            summary.bytes += cached.into_iter().flatten().sum::<u64>();
            if !status.mount_point {
                self.evict_files(&files, &mut summary).await?;
            }
        }
        if let Some(mount) = status.mount.filter(|_| status.mount_point) {
            summary.unreachable = self.evict(path, BlockSelector::Mount(mount)).await?;
        }
        Ok(summary)
    }

    async fn evict_files(&self, files: &[FileStatus], summary: &mut FreeSummary) -> Result<()> {
        for file in files {
            if let Some(content) = file.content_id() {
                let removed = self.evict(&file.path, BlockSelector::Content(content));
                summary.unreachable = summary.unreachable.max(removed.await?);
            }
        }
        Ok(())
    }

    /// Evicts the selected blocks of `path`, and returns the number of unreachable nodes.
    async fn evict(&self, path: &FsPath, selector: BlockSelector) -> Result<u64> {
        self.services.cache.remove(selector).await.ok_or_else(|| {
            let message = "only an administrator can evict pinned data; free paths without pinned \
                           files, or have the pin removed";
            FsError::on(ErrorKind::PermissionDenied, path, message)
        })
    }
}
