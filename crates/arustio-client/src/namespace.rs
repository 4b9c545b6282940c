//! Namespace operations: stat, mkdir, rename, delete, attributes and sync.
//!
//! Each mutation runs a command ([`commands`]) and executes the command's effects before it
//! returns ([`crate::effects`]). It must run as a [change](ClientTasks::change), which is not
//! interrupted between the two.

mod attributes;
mod batch_delete;
pub(crate) mod commands;
pub(crate) mod links;
pub(crate) mod list;
mod markers;
mod mount;
mod pins;
mod prune;
mod stat;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::{AttributeChange, PendingOn, Proof};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::upload::UploadChange;
use arustio_types::meta::{Command, Consistency, FileStatus, Guard, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, MountId, SessionId};
use arustio_ufs::probe::check_delete_permission;
use futures::TryStreamExt as _;
use tokio::time::Instant;

use crate::cache::BlockCache;
use crate::effects::{EffectRunner, SMALL_REQUEST_DEADLINE};
use crate::error::{FsError, Result, not_found};
use crate::fs::{
    DeleteOptions, DeleteSummary, KeyRequest, MkdirOptions, ObjectsMove, RenameOptions,
    RenameSummary, SyncOptions, SyncSummary,
};
use crate::metadata::status_cache::StatusCache;
use crate::metadata::{MetadataClient, unexpected};
use crate::mounts::MountTable;
use crate::namespace::commands::{CommandRunner, ExecutedCommand};
use crate::runtime::cancellation;
use crate::runtime::entropy::Entropy;
use crate::runtime::tasks::ClientTasks;
use crate::ufs_sync::invalidations::limit_interval;
use crate::ufs_sync::tree::{SyncDepth, is_not_found};
use crate::ufs_sync::{HeaderCheck, SyncOutcome, UfsSync};

/// The number of sync attempts that a stat makes for each component of its path before it gives up.
const MAX_SYNCS_PER_COMPONENT: usize = 3;
/// The maximum number of checks for a link target or headers in one stat. A check is retried if
/// another task's check failed or the file was moved or replaced.
const MAX_HEAD_CHECKS: usize = 8;
/// The maximum number of keys that a delete lists among those it left in the store because they are
/// not valid paths.
const MAX_REPORTED_UNUSABLE_KEYS: usize = 20;

/// When a lookup revalidates the namespace's metadata against the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncPolicy {
    /// Never sync, and accept any metadata server's state, however old.
    StaleOk,
    /// Sync if the metadata is older than the path's `sync.interval` (see R3 in
    /// `docs/rules.md`).
    IfExpired,
    /// Sync like `IfExpired`, but never accept older metadata, because a change depends on it.
    Strict,
    /// Sync regardless of the metadata's age.
    Always,
}

impl SyncPolicy {
    /// Returns the consistency that metadata queries need under this policy.
    pub(crate) fn consistency(self) -> Consistency {
        match self {
            Self::StaleOk => Consistency::Stale,
            Self::IfExpired | Self::Strict | Self::Always => Consistency::Linearizable,
        }
    }
}

/// Whether a path exists, after it was revalidated against the store.
#[derive(Debug)]
enum Presence {
    Present(Box<FileStatus>),
    Missing,
    /// The namespace had a directory at the path, but the store no longer does: a directory without
    /// a marker disappears with its last object (guarantee U2). Deleting it counts
    /// as a success.
    WasDirectory,
}

/// Which directories [`NamespaceOps::revalidate`] looks for in the store. Each takes a `LIST`.
#[derive(Debug, Clone, Copy)]
struct DirectoryChecks {
    /// A directory that the namespace has at the path.
    known: bool,
    /// A new directory that hides the file that the namespace has at the path (U3).
    hiding: bool,
}

impl DirectoryChecks {
    const ALL: Self = Self {
        known: true,
        hiding: true,
    };
}

/// The client's namespace operations: stat, list, mkdir, rename, delete, mount and usage.
#[derive(Debug)]
pub(crate) struct NamespaceOps {
    pub(crate) metadata: Arc<dyn MetadataClient>,
    pub(crate) mounts: Arc<MountTable>,
    pub(crate) cache: Arc<BlockCache>,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) effects: Arc<EffectRunner>,
    pub(crate) commands: CommandRunner,
    pub(crate) statuses: Arc<StatusCache>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) tasks: ClientTasks,
}

impl NamespaceOps {
    /// Returns the status of `path`, syncing with the store as `sync_policy` requires.
    pub(crate) async fn stat(&self, path: &FsPath, sync_policy: SyncPolicy) -> Result<FileStatus> {
        self.stat_guarded(path, sync_policy, &[]).await
    }

    /// Returns the status of `path`, syncing with the store as `sync_policy` requires. Fails with
    /// `Moved` unless each path in `guards` still resolves to its expected id.
    pub(crate) async fn stat_guarded(
        &self,
        path: &FsPath,
        sync_policy: SyncPolicy,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        self.lookup(path, sync_policy, guards, false, None).await
    }

    /// Implements [`stat_guarded`](Self::stat_guarded). If `headers` is set, the status of a file
    /// includes its headers, provided that they are recorded or that the lookup sends a `HEAD`. Its
    /// age is zero if the lookup has revalidated it, so that the caller need not do so again.
    async fn lookup(
        &self,
        path: &FsPath,
        sync_policy: SyncPolicy,
        guards: &[Guard],
        headers: bool,
        key_request: Option<KeyRequest>,
    ) -> Result<FileStatus> {
        let unguarded = |error: FsError| error.unguarded(guards);
        if sync_policy == SyncPolicy::StaleOk {
            let query = Query::Stat {
                path: path.clone(),
                guards: guards.to_vec(),
                headers,
            };
            return match self
                .metadata
                .checked_query(query, Consistency::Stale)
                .await?
            {
                QueryResponse::Status(status) => Ok(status),
                QueryResponse::Absent(_) => Err(not_found(path)),
                other => Err(unexpected("querying a path", &other)),
            };
        }
        let force = sync_policy == SyncPolicy::Always;
        let check = if headers {
            HeaderCheck::Record
        } else {
            HeaderCheck::IfRecorded
        };
        let started = Instant::now();
        let mut refreshed = false;
        // The missing path that another task or client has synced since the namespace was queried.
        let mut synced_by_peer = None;
        let mut blocker_checked = false;
        let mut by_key_at: Option<Instant> = None;
        for _ in 0..MAX_SYNCS_PER_COMPONENT * (path.depth() + 1) {
            let limit = self.ufs_sync.invalidations.max_age(path);
            let mut response = match self.metadata.query_status(path, guards, headers).await {
                Err(error)
                    if !blocker_checked
                        && self.revalidate_blocker(path, &error, force, guards).await? =>
                {
                    blocker_checked = true;
                    continue;
                }
                response => response?,
            };
            let is_strict = limit.is_some_and(|it| limit_interval(&mut response, it))
                || sync_policy != SyncPolicy::IfExpired;
            match response {
                QueryResponse::Status(mut status) => {
                    if refreshed
                        && UfsSync::synced_within(&status, started.elapsed())
                        && let Some(freshness) = &mut status.freshness
                    {
                        freshness.age = Some(Duration::ZERO);
                    }
                    // A lookup by key checks the file together with its missing ancestors.
                    let is_checked =
                        by_key_at.is_some_and(|at| UfsSync::synced_within(&status, at.elapsed()));
                    if by_key_at.is_some() {
                        self.ufs_sync.expect_scattered_files();
                    }
                    if refreshed || is_checked {
                        self.ufs_sync.invalidations.record_lookup(path, started);
                        return Ok(status);
                    }
                    let is_outdated = if force {
                        let outcome = self.ufs_sync.refresh_with(&status, true, check).await;
                        outcome.map(|outcome| outcome != SyncOutcome::Unchanged)
                    } else if is_strict {
                        self.ufs_sync.revalidate_strictly(&status, check).await
                    } else {
                        self.ufs_sync.revalidate(&status, check).await
                    };
                    if !is_outdated.map_err(unguarded)? {
                        self.ufs_sync.invalidations.record_lookup(path, started);
                        return Ok(status);
                    }
                    refreshed = true;
                }
                QueryResponse::Absent(absent) => {
                    let missing = absent.dir.join(&absent.name)?;
                    by_key_at = key_request.map(|_| Instant::now());
                    let outcome = if force && !refreshed {
                        let sync = match key_request {
                            Some(request) => {
                                self.ufs_sync.sync_by_key(path, &absent, request, true)
                            }
                            None => self.ufs_sync.sync_missing(&absent, true),
                        };
                        sync.await.map(Some)
                    } else {
                        let by_key = key_request.map(|request| (path, request));
                        self.ufs_sync
                            .revalidate_missing(&absent, by_key, is_strict)
                            .await
                    };
                    match outcome.map_err(unguarded)?.ok_or_else(|| not_found(path))? {
                        SyncOutcome::Updated => {}
                        SyncOutcome::SyncedByPeer if synced_by_peer.as_ref() != Some(&missing) => {
                            synced_by_peer = Some(missing);
                            continue;
                        }
                        SyncOutcome::Unchanged | SyncOutcome::SyncedByPeer => {
                            // The store was checked by path. The directory may
                            // have moved away before that, together with the missing object.
                            if !guards.is_empty()
                                && let QueryResponse::Status(status) =
                                    self.metadata.query_status(path, guards, headers).await?
                            {
                                return Ok(status);
                            }
                            return Err(not_found(path));
                        }
                    }
                    // If the sync has just found the path itself, it needs no further refresh.
                    refreshed |= missing == *path;
                }
                other => return Err(unexpected("querying a path", &other)),
            }
        }
        Err(not_found(path))
    }

    /// Returns the status of a path, with the headers if it is a file (guarantee S8). The `HEAD`
    /// that returns the headers also shows whether the file is a symbolic link.
    pub(crate) async fn stat_with_headers(
        &self,
        path: &FsPath,
        mut sync_policy: SyncPolicy,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        for _ in 0..MAX_HEAD_CHECKS {
            let status = self.lookup(path, sync_policy, guards, true, None).await?;
            if status.is_dir() || status.headers.is_some() {
                return Ok(status);
            }
            let resolved = self.ufs_sync.resolve_headers(path).await;
            resolved.map_err(|error| error.unguarded(guards))?;
            sync_policy = SyncPolicy::IfExpired;
        }
        let message = "the store no longer has this version of the file, and another change to it \
                       is in progress; retry later";
        Err(FsError::on(ErrorKind::Stale, path, message))
    }

    /// Returns the current status and path of a directory, revalidated as `sync.interval` requires.
    pub(crate) async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        let status = self.metadata.locate(directory).await?;
        if !status.is_dir() {
            let message = format!("no directory with inode {directory} exists");
            return Err(FsError::new(ErrorKind::NotFound, message));
        }
        let guard = [Guard {
            path: status.path.clone(),
            id: status.id,
        }];
        let outcome = self.ufs_sync.revalidate(&status, HeaderCheck::Skip).await;
        match outcome.map_err(|error| error.unguarded(&guard)) {
            Ok(false) => Ok(status),
            Err(error) if error.kind() != ErrorKind::Moved => Err(error),
            Ok(_) | Err(_) => self.metadata.locate(directory).await,
        }
    }

    /// Handles an `error` such as `AlreadyExists`, caused by an existing entry at or above `path`,
    /// by checking that entry against the store. Returns `true` if the entry may have changed, in
    /// which case the caller should retry. Unless `force` is set, the store is checked only if the
    /// entry's metadata is older than `sync.interval`.
    async fn revalidate_blocker(
        &self,
        path: &FsPath,
        error: &FsError,
        force: bool,
        guards: &[Guard],
    ) -> Result<bool> {
        if !matches!(
            error.kind(),
            ErrorKind::AlreadyExists | ErrorKind::IsADirectory | ErrorKind::NotADirectory
        ) {
            return Ok(false);
        }
        let ancestors = path.ancestors().into_iter().rev();
        for path in [path.clone()].into_iter().chain(ancestors) {
            if let Ok(QueryResponse::Status(status)) = self.metadata.query_stat(&path).await {
                let outcome = if force {
                    self.ufs_sync.check_version(&status).await
                } else {
                    self.ufs_sync.refresh(&status, false).await
                };
                let outcome = outcome.map_err(|error| error.unguarded(guards))?;
                return Ok(outcome != SyncOutcome::Unchanged);
            }
        }
        Ok(false)
    }

    /// Executes a command that creates `path`, and returns its outcome and session. If an existing
    /// entry is in the way but has since changed in the store, retries once.
    ///
    /// `build_command` builds the command from proofs, which are sync results that show that a path
    /// is absent from the store. If an unfinished operation blocks the command and
    /// `should_not_wait` returns `true` for that operation, the call fails instead of waiting.
    pub(crate) async fn execute_create(
        &self,
        path: &FsPath,
        should_not_wait: impl Fn(&PendingOn) -> bool + Send + Sync,
        build_command: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<(Outcome, SessionId)> {
        let execute = || {
            self.commands.execute_with_wait_policy(
                &should_not_wait,
                SyncDepth::Entries,
                &build_command,
            )
        };
        let executed = match execute().await {
            Err(error)
                if self
                    .revalidate_blocker(path, &error, true, build_command(Vec::new()).guards())
                    .await? =>
            {
                execute().await?
            }
            executed => executed?,
        };
        Ok((executed.outcome, executed.session))
    }

    /// Changes the record of a multipart upload. Waits for, or takes over, a completion of that
    /// upload.
    pub(crate) async fn change_upload(&self, change: &UploadChange) -> Result<()> {
        let command = |_| Command::ChangeUpload(change.clone());
        match self
            .commands
            .execute(SyncDepth::Entries, command)
            .await?
            .outcome
        {
            Outcome::Done => Ok(()),
            other => Err(unexpected("changing an upload record", &other)),
        }
    }

    /// Creates a directory and, inside a mount, its marker object in the store.
    pub(crate) async fn mkdir(
        self: &Arc<Self>,
        path: &FsPath,
        options: MkdirOptions,
    ) -> Result<FileStatus> {
        let write_id = self.entropy.write_id();
        let build_command = |proofs| Command::Mkdir {
            path: path.clone(),
            parents: options.parents,
            exist_ok: options.exist_ok,
            write_id,
            attributes: options.attributes.clone(),
            guards: options.guards.clone(),
            proofs,
        };
        let mut executed = self.execute_create(path, |_| false, build_command).await?;
        if let (Outcome::DirectoryCreated { status, effects }, _) = &executed
            && effects.is_empty()
        {
            // The namespace already has the directory, but it may have been deleted in the store.
            cancellation::checkpoint()?;
            let checked = self.ufs_sync.check_version(status).await;
            if checked.map_err(|error| error.unguarded(&options.guards))? != SyncOutcome::Unchanged
            {
                executed = self.execute_create(path, |_| false, build_command).await?;
            }
        }
        match executed {
            (Outcome::DirectoryCreated { status, effects }, session) => {
                self.effects.execute(effects, session).await?;
                Ok(status)
            }
            (other, _) => Err(unexpected("creating a directory", &other)),
        }
    }

    pub(crate) async fn rename(
        self: &Arc<Self>,
        from: &FsPath,
        to: &FsPath,
        options: RenameOptions,
    ) -> Result<RenameSummary> {
        let guards = &options.guards;
        let source = match self.revalidate(from, guards, DirectoryChecks::ALL).await? {
            Presence::Present(status) => Some(status),
            Presence::WasDirectory | Presence::Missing => None,
        };
        let source_exists = source.is_some();
        let mut may_queue = false;
        if let Some(mount) = source
            .and_then(|status| status.mount)
            .filter(|_| from != to)
        {
            self.check_delete_permission(mount, from).await?;
            may_queue = match options.objects {
                ObjectsMove::BeforeReturn => false,
                ObjectsMove::ByServer => self.mounts.mounted(mount).await?.suits_server_moves(),
                ObjectsMove::ByClient => true,
            };
        }
        if options.keep_parent && source_exists && from.parent() != to.parent() {
            self.discover_siblings(from).await;
        }
        let mut replaced = None;
        if options.replace
            && let Ok(QueryResponse::Status(status)) =
                self.metadata.query_stat_guarded(to, guards).await
        {
            // Replace the version that is in the store now, as an overwrite does.
            let checked = self.ufs_sync.check_version(&status).await;
            checked.map_err(|error| error.unguarded(guards))?;
            replaced = Some(status).filter(|_| from != to);
        }
        let mut moved = self.try_rename(from, to, &options, may_queue).await;
        if let Err(error) = &moved
            && self.revalidate_blocker(to, error, true, guards).await?
        {
            moved = self.try_rename(from, to, &options, may_queue).await;
        }
        // Create the parent directories only if nothing else prevents the rename.
        let is_missing = |error: &FsError| error.kind() == ErrorKind::NotFound;
        if source_exists
            && options.parents
            && moved.as_ref().is_err_and(is_missing)
            && let Some(parent) = to.parent().filter(|parent| !parent.is_root())
        {
            let mkdir_options = MkdirOptions {
                parents: true,
                exist_ok: true,
                guards: guards.clone(),
                ..MkdirOptions::default()
            };
            self.mkdir(&parent, mkdir_options).await?;
            cancellation::checkpoint()?;
            moved = self.try_rename(from, to, &options, may_queue).await;
        }
        let moved = moved?;
        replaced
            .iter()
            .for_each(|file| self.cache.mark_obsolete(file));
        Ok(moved)
    }

    async fn try_rename(
        self: &Arc<Self>,
        from: &FsPath,
        to: &FsPath,
        options: &RenameOptions,
        may_queue: bool,
    ) -> Result<RenameSummary> {
        let write_id = self.entropy.write_id();
        let keep_parent = options.keep_parent.then(|| self.entropy.write_id());
        let build_command = |proofs| Command::Rename {
            guards: options.guards.clone(),
            keep_parent,
            from: from.clone(),
            to: to.clone(),
            replace: options.replace,
            may_queue,
            write_id,
            proofs,
        };
        let ExecutedCommand {
            outcome, session, ..
        } = self
            .commands
            .execute(SyncDepth::Tree, build_command)
            .await?;
        match outcome {
            Outcome::Renamed { effects } => {
                let effect_count = effects.len();
                let to_execute = match options.objects {
                    ObjectsMove::BeforeReturn => effects,
                    ObjectsMove::ByServer => {
                        self.effects.hand_over_to_server(effects, session).await?
                    }
                    ObjectsMove::ByClient => {
                        self.effects.moves.add(to, &effects);
                        self.effects.execute_in_background(effects, session);
                        return Ok(RenameSummary::default());
                    }
                };
                let objects_follow = to_execute.len() < effect_count;
                self.effects.execute(to_execute, session).await?;
                Ok(RenameSummary {
                    objects_pending: objects_follow,
                })
            }
            other => Err(unexpected("renaming", &other)),
        }
    }

    pub(crate) async fn delete(
        self: &Arc<Self>,
        path: &FsPath,
        options: DeleteOptions,
    ) -> Result<DeleteSummary> {
        let depth = if options.recursive {
            SyncDepth::Tree
        } else {
            SyncDepth::FirstEntry
        };
        let mut file = None;
        let guards = &options.guards;
        if !options.arustio_only {
            let checks = DirectoryChecks {
                // With `keep_parent`, the command must remove the directory even if the store no
                // longer has it. A sync would drop it without writing the parent's marker.
                known: !options.keep_parent,
                hiding: options.recursive,
            };
            match self.revalidate(path, guards, checks).await? {
                Presence::WasDirectory => {
                    return Ok(DeleteSummary {
                        entries: 1,
                        ..DeleteSummary::default()
                    });
                }
                Presence::Present(status) => file = Some(status),
                Presence::Missing => {}
            }
        }
        if let Some(mount) = file.as_ref().and_then(|status| status.mount) {
            self.check_delete_permission(mount, path).await?;
        }
        // For the same reason, the parent is not synced for a directory that may be only a prefix.
        let is_stored = |status: &FileStatus| status.source.is_some() || options.recursive;
        if options.keep_parent && file.as_deref().is_some_and(is_stored) {
            self.discover_siblings(path).await;
        }
        let keep_parent = options.keep_parent.then(|| self.entropy.write_id());
        let build_command = |proofs| Command::Delete {
            guards: guards.clone(),
            keep_parent,
            path: path.clone(),
            recursive: options.recursive,
            arustio_only: options.arustio_only,
            proofs,
            version: options.version.clone(),
        };
        let removed = match self.commands.execute(depth, &build_command).await {
            Err(error)
                if error.kind() == ErrorKind::NotEmpty && self.resync_dir(path, guards).await? =>
            {
                self.commands.execute(depth, build_command).await
            }
            removed => removed,
        };
        let removed = removed?;
        let Outcome::Deleted { effects, names } = removed.outcome else {
            return Err(unexpected("deleting", &removed.outcome));
        };
        let mut summary = DeleteSummary {
            entries: names,
            ..DeleteSummary::default()
        };
        // List these before deleting the objects. Afterward, a file that a directory was hiding
        // looks like any other file.
        let reported = if removed.saw_unusable_keys {
            self.report_unusable_keys(path, &mut summary).await
        } else {
            Ok(())
        };
        let executed = self.effects.execute(effects, removed.session).await;
        if executed.is_err() {
            // Sync immediately, so that objects that the store did not delete reappear in the
            // namespace.
            let _ = self.revalidate(path, &[], DirectoryChecks::ALL).await;
        }
        executed.and(reported.map_err(FsError::after_change_applied))?;
        file.iter().for_each(|file| self.cache.mark_obsolete(file));
        Ok(summary)
    }

    /// Fails a delete or rename of `path` before it changes anything, if the store denies all deletes
    /// (U11). Sends a request only if the mount's probe was denied, because the permission may have
    /// been granted since then, or to this client's credentials.
    async fn check_delete_permission(&self, mount: MountId, path: &FsPath) -> Result<()> {
        let mounted = self.mounts.mounted(mount).await?;
        let spec = &mounted.entry.spec;
        if !spec.capabilities.delete_denied || spec.readonly {
            return Ok(());
        }
        let mounted = self.mounts.mounted_for_write(mount).await?;
        let random = self.entropy.write_id().get();
        let checked = check_delete_permission(&*mounted.ufs, random, SMALL_REQUEST_DEADLINE);
        checked.await.map_err(|error| {
            let cause = self.mounts.store_failed(&mounted, error);
            let message = format!(
                "nothing was changed, because the credentials cannot delete objects: {}",
                cause.message()
            );
            FsError::on(cause.kind(), path, message)
        })
    }

    async fn report_unusable_keys(&self, path: &FsPath, summary: &mut DeleteSummary) -> Result<()> {
        let mut findings = Arc::clone(&self.ufs_sync).sync_report(path.clone());
        while let Some(finding) = findings.try_next().await? {
            summary.unusable += 1;
            if summary.first_unusable.len() < MAX_REPORTED_UNUSABLE_KEYS {
                summary.first_unusable.push(finding);
            }
        }
        Ok(())
    }

    /// Syncs a directory that the namespace considers non-empty, to check whether the store still
    /// has its entries. Returns `false` if the directory cannot be synced, for example because it
    /// is outside all mounts.
    async fn resync_dir(&self, path: &FsPath, guards: &[Guard]) -> Result<bool> {
        match self.ufs_sync.resolve_dir(path).await {
            Ok(_) => self
                .ufs_sync
                .prove_dir(path, SyncDepth::FirstEntry)
                .await
                .map(|_| true)
                .map_err(|error| error.unguarded(guards)),
            Err(_) => Ok(false),
        }
    }

    /// Refreshes the metadata of `path` from the store before a delete or rename, and returns
    /// whether the path exists. A delete or rename affects only the object version that the
    /// namespace has recorded (guarantee P3). Without this refresh, a newer object
    /// would stay in the store and reappear at the old path.
    ///
    /// A missing path is not an error here. The delete or rename command rejects a missing path
    /// itself, unless an intent or effect is pending on that path.
    async fn revalidate(
        &self,
        path: &FsPath,
        guards: &[Guard],
        checks: DirectoryChecks,
    ) -> Result<Presence> {
        let mut directory = None;
        match self.metadata.query_stat_guarded(path, guards).await {
            Ok(QueryResponse::Status(status)) if status.is_dir() && !checks.known => {
                return Ok(Presence::Present(Box::new(status)));
            }
            Ok(QueryResponse::Status(status)) => {
                let outcome = if status.is_dir() || checks.hiding {
                    self.ufs_sync.check_version(&status).await
                } else {
                    self.ufs_sync.check_object(&status).await
                };
                if outcome.map_err(|error| error.unguarded(guards))? == SyncOutcome::Unchanged {
                    return Ok(Presence::Present(Box::new(status)));
                }
                directory = status.is_dir().then_some(status.inode);
            }
            // Another query would double the wait for an unavailable server.
            Err(error) if error.kind() != ErrorKind::NotADirectory => return Err(error),
            Ok(_) | Err(_) => {}
        }
        match self.stat_guarded(path, SyncPolicy::Always, guards).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => return result.map(|status| Presence::Present(Box::new(status))),
        }
        let Some(directory) = directory else {
            return Ok(Presence::Missing);
        };
        // A directory that another client renamed still exists, so deleting it has not succeeded.
        match self.metadata.locate(directory).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Presence::WasDirectory),
            located => located.map(|_| Presence::Missing),
        }
    }

    pub(crate) async fn set_attributes(
        self: &Arc<Self>,
        path: &FsPath,
        change: AttributeChange,
        expected: AttributeChange,
        guards: Vec<Guard>,
    ) -> Result<FileStatus> {
        // The path may exist in the store without having been synced yet.
        self.stat_guarded(path, SyncPolicy::IfExpired, &guards)
            .await?;
        let build_command = |_| Command::SetAttributes {
            path: path.clone(),
            change: change.clone(),
            expected: expected.clone(),
            guards: guards.clone(),
        };
        match self
            .commands
            .execute(SyncDepth::Entries, build_command)
            .await?
            .outcome
        {
            Outcome::AttributesSet(status) => Ok(status),
            other => Err(unexpected("changing attributes", &other)),
        }
    }

    /// Sets any of the `requested` attributes that a newly written file lacks, and returns its
    /// status. A commit ignores invalid attributes, because its file must appear in any case. The
    /// second command reports why they are invalid.
    pub(crate) async fn ensure_attributes(
        self: &Arc<Self>,
        status: FileStatus,
        requested: AttributeChange,
    ) -> Result<FileStatus> {
        let missing = AttributeChange {
            mode: requested.mode.filter(|mode| *mode != status.mode),
            owner: requested.owner.filter(|owner| *owner != status.owner),
            group: requested.group.filter(|group| *group != status.group),
            modified: requested.modified.filter(|at| *at != status.modified),
        };
        if missing == AttributeChange::default() {
            return Ok(status);
        }
        let guard = Guard {
            path: status.path.clone(),
            id: status.id,
        };
        match self
            .set_attributes(
                &status.path,
                missing,
                AttributeChange::default(),
                vec![guard],
            )
            .await
        {
            // Another client has moved or replaced the file, but it was created.
            Err(error) if error.kind() == ErrorKind::Moved => Ok(status),
            changed => changed.map_err(FsError::after_change_applied),
        }
    }

    pub(crate) async fn set_conf(
        self: &Arc<Self>,
        path: &FsPath,
        set: PathConf,
        unset: Vec<String>,
    ) -> Result<()> {
        let build_command = |_| Command::SetConf {
            path: path.clone(),
            set: set.clone(),
            unset: unset.clone(),
        };
        self.commands
            .execute(SyncDepth::Entries, build_command)
            .await?;
        self.ufs_sync.invalidate_all();
        Ok(())
    }

    pub(crate) async fn sync(&self, path: &FsPath, options: SyncOptions) -> Result<SyncSummary> {
        let known = match self.metadata.query_stat(path).await {
            Ok(QueryResponse::Status(known)) => Some(known),
            Ok(_) => None,
            // The store may have a directory there by now.
            Err(error) if error.kind() == ErrorKind::NotADirectory => None,
            Err(error) => return Err(error),
        };
        let status = match self.stat(path, SyncPolicy::Always).await {
            Err(error) if known.is_some() && error.kind() == ErrorKind::NotFound => {
                return Ok(SyncSummary {
                    removed: 1,
                    ..SyncSummary::default()
                });
            }
            result => result?,
        };
        let synced = match status.is_dir() && status.mount.is_some() {
            true if options.recursive => self.ufs_sync.load_tree(path).await,
            true => self.ufs_sync.sync_dir(path).await,
            false => Ok(SyncSummary::default()),
        };
        let mut summary = match synced {
            // Another client deleted the directory during the sync.
            Err(error) if is_not_found(&error) => return Ok(SyncSummary::default()),
            synced => synced?,
        };
        match known {
            None => summary.added += 1,
            Some(known) => {
                let same = (known.kind, known.content) == (status.kind, status.content);
                summary.changed += u64::from(!same);
            }
        }
        Ok(summary)
    }
}
