//! Deletes many files and markers with few store requests (ADR 0119).
//!
//! Each key takes the steps of a single delete: a check of the store, a `Delete` command, and an
//! effect that compares the version again (P3, P7). Neighboring keys share the listings of the first
//! and the last step. Another file that the namespace has skips the first step, and is deleted again
//! if its entry turns out to have been outdated.
//!
//! A key whose entry does not match the store after the check, or that has a pending operation, gets
//! no result here. The caller deletes it individually, so it delays no other key.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use arustio_types::meta::status::Persistence;
use arustio_types::meta::{Command, FileStatus, Outcome, QueryResponse};
use arustio_types::{
    ErrorKind, FsPath, LogIndex, MountId, SessionId, SystemClock, Timestamp, UfsKey, WallClock as _,
};
use arustio_ufs::key::common_prefix;
use arustio_ufs::{EntryKind, ObjectEntry, Support, UfsError};
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};

use super::markers::guard_of;
use super::{DirectoryChecks, NamespaceOps};
use crate::effects::{DeleteCheck, ObjectDeletion, StartedDelete};
use crate::error::{FsError, Result};
use crate::fs::{DeleteOutcome, DeleteTarget};
use crate::metadata::unexpected;
use crate::mounts::{OpenedMount, path_of};
use crate::runtime::cancellation::{self, Proposal};
use crate::ufs_sync::keys::{BATCH_CONCURRENCY, KeyPage, object_entry};
use crate::ufs_sync::order::matches_entry;
use crate::ufs_sync::tree::{SyncDepth, is_not_found};

/// The number of keys in one page of a listing from which two `LIST`s and a `DeleteObjects`, at the
/// price of 12.5 `HEAD`s each, cost about as much as one or two `HEAD`s per key.
const MIN_KEYS_PER_PAGE: usize = 20;

/// What a batch delete has done.
#[derive(Debug)]
pub(crate) struct BatchReport {
    /// When the call started, on this host's clock.
    started: Timestamp,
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
    /// How the effect compares the version that it deletes.
    check: DeleteCheck,
    /// Whether the namespace's entry is deleted without checking the store first.
    is_unchecked: bool,
}

impl Item {
    /// Returns whether the delete can start from the namespace's entry, however old that is.
    fn is_known_file(&self) -> bool {
        let has_object = |file: &FileStatus| !file.is_dir() && file.source.is_some();
        !self.target.is_marker
            && self.target.condition.is_none()
            && self.status.as_ref().is_some_and(has_object)
    }

    /// Returns whether `current`, which a listing shows after the effect has spared it, was already
    /// there when the call started at `started`.
    fn predates_call(&self, current: &ObjectEntry, started: Timestamp) -> bool {
        match &self.object {
            // A listing has no IDs, so it cannot show that the recorded version had been rewritten.
            Some(listed) => {
                current.version == listed.version && current.version.stamp == listed.version.stamp
            }
            None => current.modified <= started,
        }
    }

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
    namespace: &'a NamespaceOps,
    mounted: Arc<OpenedMount>,
    report: &'a mut BatchReport,
    /// The items whose effects have spared an object that may be older than the call.
    spared: Vec<Item>,
}

impl NamespaceOps {
    /// Deletes those of `targets` that need no special treatment. If the caller is going to prune
    /// the directories below `top`, the listings also cover those.
    pub(crate) fn delete_batch<'a>(
        &'a self,
        targets: &'a [DeleteTarget],
        top: Option<&'a FsPath>,
    ) -> BoxFuture<'a, Result<BatchReport>> {
        Box::pin(async move {
            let mut report = BatchReport {
                started: SystemClock.now(),
                results: HashMap::new(),
                dirs: BTreeSet::new(),
                pages: Vec::new(),
            };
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
                status.is_dir() != target.is_marker
                    || (status.persistence == Persistence::Persisted && !is_moving)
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
                    check: DeleteCheck::Head,
                    is_unchecked: false,
                });
            }
        }
        items.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let Some(first) = items.first() else {
            return Ok(());
        };
        self.check_delete_permission(mount, &first.target.path)
            .await?;
        let _permit = if items.len() >= MIN_KEYS_PER_PAGE {
            mounted.delete_batches.acquire().await.ok()
        } else {
            None
        };
        let mut batch = MountBatch {
            namespace: self,
            mounted: Arc::clone(&mounted),
            report,
            spared: Vec::new(),
        };
        batch.run(items, top).await
    }

    /// Proposes `command`, which deletes one file or marker, without waiting for pending operations.
    async fn propose_delete(&self, command: Command, check: DeleteCheck) -> Result<ProposedDelete> {
        let build = |_| command.clone();
        let commands = &self.commands;
        let executed = commands.execute_with_wait_policy(|_| true, SyncDepth::Entries, build);
        match executed.await.map(|it| (it.outcome, it.session)) {
            Ok((Outcome::Deleted { mut effects, .. }, session)) => {
                let start = |effect| self.effects.start_delete(effect, check).map(Box::new);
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
        let namespace = self.namespace;
        let leaving = HashSet::from_iter(items.iter().map(|item| item.target.path_key()));
        let mut remaining = Vec::new();
        let mut lists = self.mounted.ufs.capabilities().lists_trees;
        while lists {
            let Some(page) = self.list(&mut items, top, &leaving).await? else {
                break;
            };
            let rest = items.split_off(items.partition_point(|item| page.covers(&item.key)));
            let mut covered = std::mem::replace(&mut items, rest);
            let is_dense = covered.len() >= MIN_KEYS_PER_PAGE;
            lists = is_dense && items.len() >= MIN_KEYS_PER_PAGE;
            self.report.pages.push(page);
            if is_dense {
                for item in &mut covered {
                    if let Some(object) = &item.object {
                        item.check = DeleteCheck::Listing(object.version.clone());
                    }
                }
                self.delete(covered).await?;
            } else {
                remaining = covered;
            }
        }
        let (known, unknown): (Vec<_>, Vec<_>) = items.into_iter().partition(Item::is_known_file);
        remaining.extend(known.into_iter().map(|item| Item {
            is_unchecked: true,
            ..item
        }));
        if !unknown.is_empty() {
            let seen = namespace.metadata.applied_index().await?;
            let mut found = self.head_all(unknown).await;
            self.merge(seen, &mut found, Vec::new()).await?;
            for item in found.iter_mut().filter(|item| self.store_compares(item)) {
                item.check = DeleteCheck::Precondition;
            }
            remaining.extend(found);
        }
        self.delete(remaining).await?;
        self.delete_spared().await
    }

    /// Returns whether the store itself compares the version when it deletes the object of `item`.
    fn store_compares(&self, item: &Item) -> bool {
        !item.target.is_marker && self.mounted.ufs.capabilities().delete_if == Support::Atomic
    }

    /// Deletes the objects that effects have spared only because their entries were outdated.
    async fn delete_spared(&mut self) -> Result<()> {
        if self.spared.is_empty() {
            return Ok(());
        }
        let seen = self.namespace.metadata.applied_index().await?;
        let mounted = &self.mounted;
        // A listing has a more precise time than a `HEAD`.
        let pages = std::mem::take(&mut self.spared)
            .into_iter()
            .map(|item| async move {
                let page = KeyPage::fetch(mounted, item.key.as_str(), &item.key, Some(1)).await;
                (item, page)
            });
        let pages: Vec<_> = stream::iter(pages)
            .buffered(BATCH_CONCURRENCY)
            .collect()
            .await;
        let mut outdated = Vec::new();
        for (item, page) in pages {
            let result = match page.map(|mut page| page.objects.remove(&item.key)) {
                Ok(Some(current)) if item.predates_call(&current, self.report.started) => {
                    outdated.push(Item {
                        status: None,
                        object: Some(current),
                        check: DeleteCheck::Head,
                        is_unchecked: false,
                        ..item
                    });
                    continue;
                }
                // It is probably a later write, but the store's clock may be ahead instead.
                Ok(Some(_)) if item.is_unchecked => Err(FsError::new(
                    ErrorKind::Conflict,
                    "another program replaced the object at about the time of the delete, so it \
                     was kept; retry to delete it",
                )),
                Ok(_) => Ok(DeleteOutcome::Deleted),
                Err(error) => Err(self.namespace.mounts.store_failed(mounted, error)),
            };
            self.report.results.insert(item.index, result);
        }
        self.merge(seen, &mut outdated, Vec::new()).await?;
        self.delete(outdated).await?;
        for replaced_again in std::mem::take(&mut self.spared) {
            let results = &mut self.report.results;
            results.insert(replaced_again.index, Ok(DeleteOutcome::Deleted));
        }
        Ok(())
    }

    /// Lists one page from the first of `items`, and syncs those that it covers. Returns `None` if
    /// one `HEAD` for each costs less, or if the credentials may not list their prefix.
    ///
    /// The page also covers the directories that the deletes can leave empty. Where one has another
    /// object, that is synced too, so that neither this call nor the next lists the directory again.
    async fn list(
        &mut self,
        items: &mut [Item],
        top: Option<&FsPath>,
        leaving: &HashSet<String>,
    ) -> Result<Option<KeyPage>> {
        let namespace = self.namespace;
        let mounted = &self.mounted;
        let (Some(first), Some(last)) = (items.first(), items.last()) else {
            return Ok(None);
        };
        let mut prefix = common_prefix(first.key.as_str(), last.key.as_str());
        let mut from = first.key.clone();
        let mut dirs = Vec::new();
        if let Some(top) = top {
            let parents = items.iter().filter_map(Item::dir).collect();
            for (dir, status) in namespace.empty_dirs(parents, top, leaving).await? {
                let key = mounted.directory_key(&dir)?;
                prefix = common_prefix(prefix, key.as_str());
                // A directory that is not loaded may have a page of other keys before the first one.
                // That costs a `HEAD` per key, which is worth the risk only for a few.
                let is_worth_risk = items.len() < MIN_KEYS_PER_PAGE && Some(dir) == first.dir();
                let is_loaded = status.is_some_and(|it| it.loaded);
                if (is_loaded || is_worth_risk) && self.report.pages.is_empty() {
                    from = from.min(key.clone());
                }
                dirs.push(key);
            }
        }
        let takes_one_head = |item: &Item| item.is_known_file() || self.store_compares(item);
        if dirs.is_empty() && items.len() < MIN_KEYS_PER_PAGE && items.iter().all(takes_one_head) {
            return Ok(None);
        }
        let limit = (items.len() == 1 && dirs.is_empty()).then_some(1);
        let seen = namespace.metadata.applied_index().await?;
        let page = match KeyPage::fetch(mounted, prefix, &from, limit).await {
            Err(UfsError::PermissionDenied { .. }) => return Ok(None),
            page => page.map_err(|error| namespace.mounts.store_failed(mounted, error))?,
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
        let covered = &mut items[..covered];
        for item in &mut *covered {
            item.object = page.objects.get(&item.key).cloned();
        }
        self.merge(seen, covered, others).await?;
        Ok(Some(page))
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
                    let error = self.namespace.mounts.store_failed(mounted, error);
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
        let namespace = self.namespace;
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
        let ufs_sync = &namespace.ufs_sync;
        ufs_sync.merge_objects(&self.mounted, seen, objects).await?;
        for (item, response) in changed.iter_mut().zip(namespace.query_all(paths).await) {
            let status = match response {
                Ok(QueryResponse::Status(status)) => Some(status),
                Err(error) if !is_not_found(&error) => return Err(error),
                _ => None,
            };
            if let Some(old) = std::mem::replace(&mut item.status, status)
                && item.status.as_ref().is_none_or(|new| new.id != old.id)
            {
                namespace.cache.mark_obsolete(&old);
                self.report.dirs.extend(item.dir());
            }
        }
        Ok(())
    }

    /// Deletes those of `items` that are synced or need no check, in one batch.
    async fn delete(&mut self, items: Vec<Item>) -> Result<()> {
        let namespace = self.namespace;
        let mut commands = Vec::new();
        for item in items
            .into_iter()
            .filter(|it| it.is_unchecked || it.is_synced())
        {
            let has_object = item.is_unchecked || item.object.is_some();
            let outcome = match item.status.as_ref().filter(|_| has_object) {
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
            let check = item.check.clone();
            (namespace.propose_delete(command, check).await, item)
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
                // Another task executes the effect, and may find that the entry was outdated.
                Ok(ProposedDelete::Accepted(None, _)) if item.is_unchecked => {
                    self.finish(item, Ok(ObjectDeletion::Spared)).await;
                }
                Ok(ProposedDelete::Accepted(None, _)) => {
                    self.finish(item, Ok(ObjectDeletion::Deleted)).await;
                }
                Ok(ProposedDelete::Blocked) => {}
                Err(error) => drop(self.report.results.insert(item.index, Err(error))),
            }
        }
        for (session, effects) in by_session {
            let executed = namespace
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
                file.for_each(|file| self.namespace.cache.mark_obsolete(file));
                let pages = self.report.pages.iter_mut();
                let pages = pages.filter(|page| page.mount == self.mounted.id());
                for page in pages.filter(|_| *deletion == ObjectDeletion::Deleted) {
                    page.objects.remove(&item.key);
                }
            }
            // Sync immediately, so that a marker that the store did not delete reappears.
            Err(error) if item.target.is_marker && !error.is_outage() => {
                let _ = Box::pin(self.namespace.revalidate(
                    &item.target.path,
                    &[],
                    DirectoryChecks::ALL,
                ))
                .await;
            }
            Err(_) => {}
        }
        let is_listed = |object: &ObjectEntry| object.version.stamp.is_listed();
        let may_be_outdated = item.object.as_ref().is_none_or(is_listed);
        if may_be_outdated && matches!(result, Ok(ObjectDeletion::Spared)) {
            self.spared.push(item);
        } else {
            let result = result.map(|_| DeleteOutcome::Deleted);
            self.report.results.insert(item.index, result);
        }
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
    let guards = guard_of(status);
    if target.is_marker {
        return Command::SetMarker {
            path,
            write_id: None,
            exclusive: false,
            proofs: Vec::new(),
            guards,
        };
    }
    Command::Delete {
        path,
        recursive: false,
        arustio_only: false,
        proofs: Vec::new(),
        guards,
        keep_parent: None,
        version: status.source.as_ref().map(|source| source.version.clone()),
    }
}
