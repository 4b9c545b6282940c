//! Deletes many files and markers with few store requests.
//!
//! Each key takes the steps of a single delete: a check of the store, a `Delete` command, and an
//! effect that compares the version again. Neighboring keys share one listing for each of the two
//! checks, and any other key takes two `HEAD`s.
//!
//! A key whose entry does not match the store after the check, or that has a pending operation, gets
//! no result here. The caller deletes it individually, so it delays no other key.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use arustio_block_client::cache::BlockCache;
use arustio_client_core::error::{FsError, Result, is_not_found};
use arustio_client_core::fs::{DeleteOutcome, DeleteTarget};
use arustio_client_core::runtime::cancellation::{self, Proposal};
use arustio_meta_client::mounts::{MountTable, OpenedMount, path_of};
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::DeleteArgs;
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::{ErrorKind, FsPath, LogIndex, MountId, ObjectVersion, SessionId, UfsKey};
use arustio_ufs::key::common_prefix;
use arustio_ufs::{EntryKind, ObjectEntry, UfsError, VersionCheck};
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};

use super::commands::CommandRunner;
use super::preflight::{DirectoryChecks, PreflightChecks};
use super::prune::DirPruner;
use crate::effects::{EffectScheduler, ObjectDeletion, StartedDelete};
use crate::sync::listing::SyncDepth;
use crate::sync::merge::Merger;
use crate::sync::merge::keys::{BATCH_CONCURRENCY, KeyPage, object_entry};
use crate::sync::order::matches_entry;

/// The number of keys in one page of a listing from which two `LIST`s and a `DeleteObjects`, at the
/// price of 12.5 `HEAD`s each, cost about as much as two `HEAD`s per key.
const MIN_KEYS_PER_PAGE: usize = 20;

/// What a batch delete has done.
#[derive(Debug, Default)]
pub(crate) struct BatchReport {
    /// The result of each target, by its index. The others have to be deleted individually.
    pub(crate) results: HashMap<usize, Result<DeleteOutcome>>,
    /// The directories that may have become empty.
    pub(crate) dirs: BTreeSet<FsPath>,
    /// The listings that were fetched, without the keys that were deleted since.
    pub(crate) pages: Vec<KeyPage>,
}

/// A target in a mount.
#[derive(Debug)]
struct Item {
    index: usize,
    target: DeleteTarget,
    key: UfsKey,
    /// The namespace's entry at the target's path.
    status: Option<FileStatus>,
    /// What the store had at the key, once that has been checked.
    object: Option<ObjectEntry>,
}

impl Item {
    /// Returns whether the namespace has what the store had at the key.
    fn is_synced(&self) -> bool {
        match (&self.status, &self.object) {
            (None, object) => object.is_none(),
            (Some(dir), None) if self.target.is_marker => !dir.is_dir() || dir.source.is_none(),
            (Some(status), None) => status.is_dir(),
            (Some(status), Some(object)) => {
                (object.kind == EntryKind::Marker) == self.target.is_marker
                    && status.source.as_ref().is_some_and(|it| it.key == self.key)
                    && matches_entry(status, &object_entry("", object))
            }
        }
    }

    /// Returns the directory that deleting the target can leave empty.
    fn dir(&self) -> Option<FsPath> {
        if self.target.is_marker {
            Some(self.target.path.clone())
        } else {
            self.target.path.parent()
        }
    }
}

/// The outcome of the command of an [`Item`].
#[derive(Debug)]
enum ProposedDelete {
    /// The entry was deleted. Holds its effect, if this call has to execute one.
    Accepted(Option<Box<StartedDelete>>, SessionId),
    /// The entry has changed, or its key has a pending operation.
    Blocked,
}

/// The deletes of one call in one mount.
struct MountBatch<'a> {
    deleter: &'a BatchDeleter,
    mounted: Arc<OpenedMount>,
    report: &'a mut BatchReport,
}

/// Deletes files and markers in batches.
#[derive(Debug)]
pub(crate) struct BatchDeleter {
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) merger: Arc<Merger>,
    pub(super) effects: Arc<EffectScheduler>,
    pub(super) checks: Arc<PreflightChecks>,
    pub(super) pruner: Arc<DirPruner>,
}

impl BatchDeleter {
    /// Deletes those of `targets` that need no special treatment. If the caller is going to prune
    /// the directories below `top`, the listings also cover those.
    pub(crate) fn delete_batch<'a>(
        &'a self,
        targets: &'a [DeleteTarget],
        top: Option<&'a FsPath>,
    ) -> BoxFuture<'a, Result<BatchReport>> {
        Box::pin(async move {
            let mut report = BatchReport::default();
            let paths = targets.iter().map(|target| target.path.clone());
            let responses = self.query_all(paths.collect()).await;
            let mut by_mount = BTreeMap::<MountId, Vec<(usize, Option<FileStatus>)>>::new();
            for (index, response) in responses.into_iter().enumerate() {
                let (mount, status) = match response {
                    Ok(QueryResponse::Status(status)) if !status.mount_point => {
                        (status.mount, Some(status))
                    }
                    Ok(QueryResponse::Absent(absent)) => (absent.mount, None),
                    Err(error) if !is_not_found(&error) => {
                        report.results.insert(index, Err(error));
                        continue;
                    }
                    _ => continue,
                };
                if let Some(mount) = mount {
                    by_mount.entry(mount).or_default().push((index, status));
                }
            }
            for (mount, entries) in by_mount {
                let indexes = Vec::from_iter(entries.iter().map(|(index, _)| *index));
                let deleted = self.delete_in_mount(mount, targets, entries, top, &mut report);
                if let Err(error) = deleted.await {
                    for index in indexes {
                        report.results.entry(index).or_insert(Err(error.clone()));
                    }
                }
            }
            Ok(report)
        })
    }

    async fn delete_in_mount(
        &self,
        mount: MountId,
        targets: &[DeleteTarget],
        entries: Vec<(usize, Option<FileStatus>)>,
        top: Option<&FsPath>,
        report: &mut BatchReport,
    ) -> Result<()> {
        let mounted = self.mounts.mounted_for_write(mount).await?;
        let spec = &mounted.entry.spec;
        if spec.readonly {
            let message = format!("the mount {} is read-only", spec.path);
            return Err(FsError::new(ErrorKind::ReadOnly, message));
        }
        if spec.has_real_directories() {
            return Ok(());
        }
        let mut items = Vec::new();
        for (index, status) in entries {
            let target = targets[index].clone();
            let key = key_of(&mounted, &target)?;
            let is_in_place = |status: &FileStatus| {
                let is_moving = status.source.as_ref().is_some_and(|it| it.key != key);
                status.is_dir() != target.is_marker || !is_moving
            };
            // A store that lists by directory keeps a marker until its entries are deleted.
            let must_wait = target.is_marker && spec.capabilities.sorts_listings;
            let is_valid = mounted.check_key_len(&target.path).is_ok();
            if is_valid && !must_wait && status.as_ref().is_none_or(is_in_place) {
                items.push(Item {
                    index,
                    target,
                    key,
                    status,
                    object: None,
                });
            }
        }
        items.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let Some(first) = items.first() else {
            return Ok(());
        };
        self.checks
            .check_delete_permission(mount, &first.target.path)
            .await?;
        let _permit = if items.len() >= MIN_KEYS_PER_PAGE {
            mounted.delete_batches.acquire().await.ok()
        } else {
            None
        };
        let mut batch = MountBatch {
            deleter: self,
            mounted: Arc::clone(&mounted),
            report,
        };
        batch.run(items, top).await
    }

    /// Proposes `command`, which deletes one file or marker, without waiting for pending operations.
    /// `listed` is the object's version, if a listing has checked it.
    async fn propose_delete(
        &self,
        command: Command,
        listed: Option<ObjectVersion>,
    ) -> Result<ProposedDelete> {
        let build = |_| command.clone();
        let commands = &self.commands;
        let executed = commands.execute_with_wait_policy(|_| true, SyncDepth::Entries, build);
        match executed.await.map(|it| (it.outcome, it.session)) {
            Ok((Outcome::Deleted { mut effects, .. }, session)) => {
                let start = |effect| self.effects.start_delete(effect, listed).map(Box::new);
                Ok(ProposedDelete::Accepted(
                    effects.pop().and_then(start),
                    session,
                ))
            }
            Ok((Outcome::Pending(_), _)) => Ok(ProposedDelete::Blocked),
            Ok((other, _)) => Err(unexpected("deleting", &other)),
            Err(error) if error.kind() == ErrorKind::Moved => Ok(ProposedDelete::Blocked),
            Err(error) => Err(error),
        }
    }

    /// Queries the namespace for each of `paths`, and returns the responses in order.
    async fn query_all(&self, paths: Vec<FsPath>) -> Vec<Result<QueryResponse>> {
        let query = |path: FsPath| async move { self.metadata.query_stat(&path).await };
        let responses = stream::iter(paths).map(query).buffered(BATCH_CONCURRENCY);
        responses.collect().await
    }
}

impl MountBatch<'_> {
    /// Checks and deletes `items`, which are in key order. Those in a page with many others are
    /// deleted before the next page is listed, and the rest together at the end.
    async fn run(&mut self, mut items: Vec<Item>, top: Option<&FsPath>) -> Result<()> {
        let deleter = self.deleter;
        let leaving = HashSet::from_iter(items.iter().map(|item| item.target.path_key()));
        let mut lists = self.mounted.ufs.capabilities().lists_trees;
        while lists {
            let listed = self.check_page(&mut items, top, &leaving).await?;
            lists = !listed.is_empty() && items.len() >= MIN_KEYS_PER_PAGE;
            self.delete(listed, VersionCheck::Listing).await?;
        }
        if items.is_empty() {
            return Ok(());
        }
        let seen = deleter.metadata.applied_index().await?;
        let mut found = self.head_all(items).await;
        self.merge(seen, &mut found, Vec::new()).await?;
        self.delete(found, VersionCheck::Head).await
    }

    /// Lists one page from the first of `items`. If it covers at least [`MIN_KEYS_PER_PAGE`] of them,
    /// syncs, removes and returns those. Returns none if the credentials may not list their prefix.
    ///
    /// The page also covers the directories that the deletes can leave empty. Where one has another
    /// object, that is synced too, so that neither this call nor the next lists the directory again.
    async fn check_page(
        &mut self,
        items: &mut Vec<Item>,
        top: Option<&FsPath>,
        leaving: &HashSet<String>,
    ) -> Result<Vec<Item>> {
        let deleter = self.deleter;
        let mounted = &self.mounted;
        let (Some(first), Some(last)) = (items.first(), items.last()) else {
            return Ok(Vec::new());
        };
        let mut prefix = common_prefix(first.key.as_str(), last.key.as_str());
        let mut from = first.key.clone();
        let mut dirs = Vec::new();
        let takes_heads = items.len() < MIN_KEYS_PER_PAGE;
        if let Some(top) = top {
            let parents = items.iter().filter_map(Item::dir).collect();
            for (dir, status) in deleter.pruner.empty_dirs(parents, top, leaving).await? {
                let key = mounted.directory_key(&dir)?;
                prefix = common_prefix(prefix, key.as_str());
                // A directory that is not loaded may have a page of other keys before the first one,
                // which matters only if the page has to check the items.
                let is_loaded = status.is_some_and(|it| it.loaded);
                let starts_page = is_loaded || (takes_heads && Some(dir) == first.dir());
                if starts_page && self.report.pages.is_empty() {
                    from = from.min(key.clone());
                }
                dirs.push(key);
            }
        }
        if takes_heads && dirs.is_empty() {
            return Ok(Vec::new());
        }
        let seen = deleter.metadata.applied_index().await?;
        let page = match KeyPage::fetch(mounted, prefix, &from, None).await {
            Err(UfsError::PermissionDenied { .. }) => return Ok(Vec::new()),
            page => page.map_err(|error| deleter.mounts.store_failed(mounted, error))?,
        };
        let root = &mounted.entry.spec.path;
        let staying = |object: &ObjectEntry| {
            let path = path_of(root, &object.key)?;
            let target = match object.kind {
                EntryKind::Object => DeleteTarget::file(path),
                EntryKind::Marker => DeleteTarget::marker(path),
            };
            let is_valid = key_of(mounted, &target).is_ok_and(|key| key == object.key);
            (is_valid && !leaving.contains(&target.path_key()))
                .then(|| (target.path, Some(object.clone())))
        };
        let others = dirs
            .iter()
            .filter_map(|dir| page.under(dir).rev().find_map(staying));
        let others = others.collect();
        let covered = items.partition_point(|item| page.covers(&item.key));
        let mut listed = Vec::new();
        if covered >= MIN_KEYS_PER_PAGE {
            listed.extend(items.drain(..covered).map(|item| Item {
                object: page.objects.get(&item.key).cloned(),
                ..item
            }));
        }
        self.merge(seen, &mut listed, others).await?;
        self.report.pages.push(page);
        Ok(listed)
    }

    /// Checks each of `items` with a `HEAD`, and returns those for which that has succeeded.
    async fn head_all(&mut self, items: Vec<Item>) -> Vec<Item> {
        let mounted = &self.mounted;
        let heads = items.into_iter().map(|item| async move {
            let object = mounted.ufs.head(&item.key).await;
            (item, object)
        });
        let heads = stream::iter(heads).buffered(BATCH_CONCURRENCY);
        let heads: Vec<_> = heads.collect().await;
        let mut found = Vec::new();
        for (item, object) in heads {
            match object {
                Ok(object) => found.push(Item { object, ..item }),
                Err(error) => {
                    let error = self.deleter.mounts.store_failed(mounted, error);
                    self.report.results.insert(item.index, Err(error));
                }
            }
        }
        found
    }

    /// Merges `objects`, and what the store had for `items` at the log index `seen`. Updates the
    /// statuses of the items.
    async fn merge(
        &mut self,
        seen: LogIndex,
        items: &mut [Item],
        mut objects: Vec<(FsPath, Option<ObjectEntry>)>,
    ) -> Result<()> {
        let deleter = self.deleter;
        // No merge removes only a marker, or adds an object with data at a marker's key.
        let can_merge = |item: &Item| {
            let kind = item.object.as_ref().map(|object| object.kind);
            !item.target.is_marker || kind == Some(EntryKind::Marker)
        };
        let mut changed: Vec<_> = items
            .iter_mut()
            .filter(|item| !item.is_synced() && can_merge(item))
            .collect();
        let paths = Vec::from_iter(changed.iter().map(|item| item.target.path.clone()));
        let found = changed.iter().map(|item| item.object.clone());
        objects.extend(paths.iter().cloned().zip(found));
        deleter
            .merger
            .merge_objects(&self.mounted, seen, objects)
            .await?;
        for (item, response) in changed.iter_mut().zip(deleter.query_all(paths).await) {
            let status = match response {
                Ok(QueryResponse::Status(status)) => Some(status),
                Err(error) if !is_not_found(&error) => return Err(error),
                _ => None,
            };
            if let Some(old) = std::mem::replace(&mut item.status, status)
                && item.status.as_ref().is_none_or(|new| new.id != old.id)
            {
                deleter.cache.mark_obsolete(&old);
                self.report.dirs.extend(item.dir());
            }
        }
        Ok(())
    }

    /// Deletes those of `items` that are synced, in one batch. `check` is how they were checked, and
    /// the effects use the same kind of request, because only a `HEAD` shows the IDs of a write.
    async fn delete(&mut self, items: Vec<Item>, check: VersionCheck) -> Result<()> {
        let deleter = self.deleter;
        let mut commands = Vec::new();
        for item in items.into_iter().filter(Item::is_synced) {
            let outcome = match item.status.as_ref().filter(|_| item.object.is_some()) {
                Some(status) if item.target.accepts(status) => {
                    commands.push((delete_command(status, &item.target), item));
                    continue;
                }
                Some(status) => DeleteOutcome::Kept(Box::new(status.clone())),
                None => DeleteOutcome::Missing,
            };
            self.report.results.insert(item.index, Ok(outcome));
        }
        if commands.is_empty() {
            return Ok(());
        }
        // The commands count as one proposal, so that a canceled call executes all of their effects.
        Proposal::begin()?.accepted();
        let proposals = commands.into_iter().map(|(command, item)| async move {
            let version = item.object.as_ref().map(|object| object.version.clone());
            let listed = version.filter(|_| check == VersionCheck::Listing);
            (deleter.propose_delete(command, listed).await, item)
        });
        let proposals = stream::iter(proposals).buffered(BATCH_CONCURRENCY);
        let proposals: Vec<_> = proposals.collect().await;
        let mut by_session = BTreeMap::<SessionId, Vec<StartedDelete>>::new();
        let mut pending = HashMap::new();
        for (proposed, item) in proposals {
            match proposed {
                Ok(ProposedDelete::Accepted(Some(started), session)) => {
                    pending.insert(started.effect, item);
                    by_session.entry(session).or_default().push(*started);
                }
                Ok(ProposedDelete::Accepted(None, _)) => {
                    self.finish(item, Ok(ObjectDeletion::Deleted)).await;
                }
                Ok(ProposedDelete::Blocked) => {}
                Err(error) => drop(self.report.results.insert(item.index, Err(error))),
            }
        }
        for (session, effects) in by_session {
            let executed = deleter
                .effects
                .execute_deletes(&self.mounted, effects, session);
            for (effect, result) in executed.await {
                if let Some(item) = pending.remove(&effect) {
                    self.finish(item, result).await;
                }
            }
        }
        cancellation::checkpoint()
    }

    /// Records the result of the effect that deletes the object of `item`.
    async fn finish(&mut self, item: Item, result: Result<ObjectDeletion>) {
        self.report.dirs.extend(item.dir());
        match &result {
            Ok(deletion) => {
                let file = item.status.iter().filter(|status| !status.is_dir());
                file.for_each(|file| self.deleter.cache.mark_obsolete(file));
                let pages = self.report.pages.iter_mut();
                let pages = pages.filter(|page| page.mount == self.mounted.id());
                for page in pages.filter(|_| *deletion == ObjectDeletion::Deleted) {
                    page.objects.remove(&item.key);
                }
            }
            // Sync immediately, so that a marker that the store did not delete reappears.
            Err(error) if item.target.is_marker && !error.is_outage() => {
                let _ = Box::pin(self.deleter.checks.revalidate(
                    &item.target.path,
                    &[],
                    DirectoryChecks::ALL,
                ))
                .await;
            }
            Err(_) => {}
        }
        let result = result.map(|_| DeleteOutcome::Deleted);
        self.report.results.insert(item.index, result);
    }
}

fn key_of(mounted: &OpenedMount, target: &DeleteTarget) -> Result<UfsKey> {
    if target.is_marker {
        mounted.directory_key(&target.path)
    } else {
        mounted.file_key(&target.path)
    }
}

/// Returns the command that deletes `target`, provided that its entry still has `status`.
fn delete_command(status: &FileStatus, target: &DeleteTarget) -> Command {
    let path = target.path.clone();
    let guards = vec![status.guard()];
    if target.is_marker {
        return Command::SetMarker {
            path,
            write_id: None,
            exclusive: false,
            proofs: Vec::new(),
            guards,
        };
    }
    Command::Delete(DeleteArgs {
        path,
        recursive: false,
        arustio_only: false,
        proofs: Vec::new(),
        guards,
        keep_parent: None,
        version: status.source.as_ref().map(|source| source.version.clone()),
    })
}
