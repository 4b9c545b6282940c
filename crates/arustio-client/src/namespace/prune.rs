//! Removes the directories that deletes have left without entries or markers.
//!
//! The namespace shows which directories may be empty, and a listing confirms that. One page can
//! confirm many of them, and the page that a batch delete has already fetched usually does.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use arustio_client_core::error::{Result, is_not_found};
use arustio_client_core::runtime::cancellation;
use arustio_meta_client::MetadataClient;
use arustio_meta_client::mounts::MountTable;
use arustio_types::meta::command::{CreateMode, DeleteArgs};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Command, Consistency, FileStatus, Outcome};
use arustio_types::{ErrorKind, FsPath, MountId};
use arustio_ufs::key::common_prefix;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::commands::{CommandRunner, ExecutedCommand};
use super::mkdir::DirCreator;
use crate::effects::EffectScheduler;
use crate::sync::listing::SyncDepth;
use crate::sync::merge::Merger;
use crate::sync::merge::keys::{BATCH_CONCURRENCY, KeyPage};

/// Directories that have no entries in the namespace, or only such directories. The status is `None`
/// if the namespace does not have the directory.
pub(super) type EmptyDirs = BTreeMap<FsPath, Option<FileStatus>>;

/// Finds and removes empty directories.
#[derive(Debug)]
pub(crate) struct DirPruner {
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) merger: Arc<Merger>,
    pub(super) effects: Arc<EffectScheduler>,
    pub(super) creator: Arc<DirCreator>,
}

impl DirPruner {
    /// Removes `dirs` and their ancestors below `top`, while they are empty and have no marker.
    /// `pages` are listings from earlier in this call, without the keys that it has deleted.
    pub(crate) async fn prune_dirs(
        &self,
        mut dirs: BTreeSet<FsPath>,
        top: &FsPath,
        pages: &[KeyPage],
    ) -> Result<()> {
        while !dirs.is_empty() {
            cancellation::checkpoint()?;
            // This precedes the queries, so that a merge spares a directory that has changed since.
            let seen = self.metadata.applied_index().await?;
            let candidates = self.empty_dirs(dirs, top, &HashSet::new()).await?;
            let mut by_mount = BTreeMap::<MountId, Vec<&FileStatus>>::new();
            for dir in candidates.values().flatten() {
                if let Some(mount) = dir.mount {
                    by_mount.entry(mount).or_default().push(dir);
                }
            }
            let mut removed = BTreeSet::new();
            for (mount, in_mount) in by_mount {
                let mounted = self.mounts.mounted(mount).await?;
                if mounted.entry.spec.has_real_directories() {
                    for dir in in_mount {
                        self.prune_real_dirs(&dir.path, top).await?;
                    }
                    continue;
                }
                let mut levels = BTreeMap::<usize, Vec<_>>::new();
                for dir in self.empty_in_store(mount, in_mount, pages).await? {
                    if dir.path == *top {
                        self.keep_dir(dir).await?;
                    } else {
                        removed.insert(dir.path.clone());
                        let merge = self.merger.merge_missing_dir(mount, seen, &dir.path);
                        levels.entry(dir.path.depth()).or_default().push(merge);
                    }
                }
                // Parents come first, because removing a child counts as a change after `seen`.
                for merges in levels.into_values() {
                    let mut merges = stream::iter(merges).buffer_unordered(BATCH_CONCURRENCY);
                    while merges.try_next().await?.is_some() {}
                }
            }
            // Concurrent calls can each remove one of a parent's directories, so the last one has to
            // find that the parent is empty.
            let parents = removed.iter().filter_map(FsPath::parent);
            dirs = parents
                .filter(|parent| !candidates.contains_key(parent))
                .collect();
        }
        Ok(())
    }

    /// Returns those of `dirs` and of their ancestors, up to `top`, that have neither a marker nor
    /// other entries than such directories. The files and markers whose path keys are in `leaving`
    /// count as deleted. A real directory counts as unmarked, and its ancestors are not examined.
    pub(super) async fn empty_dirs(
        &self,
        dirs: BTreeSet<FsPath>,
        top: &FsPath,
        leaving: &HashSet<String>,
    ) -> Result<EmptyDirs> {
        let mut levels = BTreeMap::<usize, BTreeSet<FsPath>>::new();
        for dir in dirs {
            levels.entry(dir.depth()).or_default().insert(dir);
        }
        let mut found = EmptyDirs::new();
        while let Some((_, level)) = levels.pop_last() {
            let level = Vec::from_iter(level.into_iter().filter(|dir| dir.starts_with(top)));
            let deeper = &found;
            let checks = level.into_iter().map(|dir| async move {
                let status = self.status_if_empty(&dir, leaving, deeper).await;
                (dir, status)
            });
            let checks = stream::iter(checks).buffered(BATCH_CONCURRENCY);
            let checked: Vec<_> = checks.collect().await;
            for (dir, status) in checked {
                let status = match status {
                    Ok(None) => continue,
                    Err(error) if is_not_found(&error) => None,
                    status => status?,
                };
                let is_real = match &status {
                    Some(status) => self.mounts.has_real_directories(status).await?,
                    None => false,
                };
                if let Some(parent) = dir.parent().filter(|_| !is_real) {
                    levels.entry(parent.depth()).or_default().insert(parent);
                }
                found.insert(dir, status);
            }
        }
        Ok(found)
    }

    /// Returns the status of `dir` if it is one of [`empty_dirs`](Self::empty_dirs), of which `deeper`
    /// has those under it.
    async fn status_if_empty(
        &self,
        dir: &FsPath,
        leaving: &HashSet<String>,
        deeper: &EmptyDirs,
    ) -> Result<Option<FileStatus>> {
        let is_leaving = |entry: FileStatus| {
            if entry.is_dir() {
                deeper.contains_key(&entry.path)
            } else {
                leaving.contains(entry.path.as_str())
            }
        };
        let mut after = None;
        loop {
            // The first entry decides for most directories.
            let limit = if after.is_none() { 1 } else { MAX_PAGE };
            let page = self
                .metadata
                .page(dir, after, limit, Consistency::Linearizable);
            let page = page.await?;
            let status = page.dir;
            let is_marked = status.source.is_some()
                && !leaving.contains(&format!("{dir}/"))
                && !self.mounts.has_real_directories(&status).await?;
            let is_fixed = status.mount.is_none() || status.mount_point;
            if is_fixed || is_marked || !page.entries.statuses().all(is_leaving) {
                return Ok(None);
            }
            after = page.next;
            if after.is_none() {
                return Ok(Some(status));
            }
        }
    }

    /// Returns those of `dirs` under which the store of `mount` has no key.
    async fn empty_in_store<'a>(
        &self,
        mount: MountId,
        dirs: Vec<&'a FileStatus>,
        pages: &[KeyPage],
    ) -> Result<Vec<&'a FileStatus>> {
        let mounted = &self.mounts.mounted_for_write(mount).await?;
        let to_fs_error = |error| self.mounts.store_failed(mounted, error);
        let mut empty = Vec::new();
        let mut unknown = BTreeMap::new();
        for dir in dirs {
            let key = mounted.directory_key(&dir.path)?;
            // A key in an earlier page proves nothing, because another call may have deleted it.
            let is_empty = |page: &KeyPage| page.mount == mount && page.proves_empty(&key);
            if pages.iter().any(is_empty) {
                empty.push(dir);
            } else {
                unknown.insert(key, dir);
            }
        }
        if let (Some(first), Some(last)) = (unknown.keys().next(), unknown.keys().next_back())
            && first != last
            && mounted.ufs.capabilities().lists_trees
        {
            let prefix = common_prefix(first.as_str(), last.as_str());
            let page = KeyPage::fetch(mounted, prefix, first, None).await;
            let page = page.map_err(to_fs_error)?;
            unknown.retain(|key, dir| {
                let is_empty = page.proves_empty(key);
                empty.extend(is_empty.then_some(*dir));
                !is_empty && page.under(key).next().is_none()
            });
        }
        let probes = unknown.into_iter().map(|(key, dir)| async move {
            let page = KeyPage::fetch(mounted, key.as_str(), &key, Some(1)).await;
            page.map(|page| page.proves_empty(&key).then_some(dir))
        });
        let mut probes = stream::iter(probes.collect::<Vec<_>>()).buffered(BATCH_CONCURRENCY);
        while let Some(dir) = probes.try_next().await.map_err(to_fs_error)? {
            empty.extend(dir);
        }
        Ok(empty)
    }

    /// Removes the real directory `path` and its ancestors below `top`, while they are empty.
    async fn prune_real_dirs(&self, path: &FsPath, top: &FsPath) -> Result<()> {
        let mut next = Some(path.clone());
        while let Some(path) = next.filter(|path| path.starts_with(top)) {
            cancellation::checkpoint()?;
            let page = self
                .metadata
                .page(&path, None, 1, Consistency::Linearizable);
            let is_removed = match page.await {
                Ok(page) if page.dir.mount.is_none() || page.dir.mount_point => Ok(false),
                Ok(page) if !page.entries.is_empty() => Ok(false),
                Ok(_) if path == *top => Ok(false),
                Ok(page) => self.prune_dir(&page.dir).await,
                Err(error) => Err(error),
            };
            match is_removed {
                Ok(false) => break,
                Err(error) if !is_not_found(&error) => return Err(error),
                _ => next = path.parent(),
            }
        }
        Ok(())
    }

    /// Removes the real directory `dir`, which has no entries in the namespace, unless it has entries
    /// in the store or pending operations. Returns whether it was removed.
    async fn prune_dir(&self, dir: &FileStatus) -> Result<bool> {
        let build_command = |proofs| {
            Command::Delete(DeleteArgs {
                path: dir.path.clone(),
                recursive: false,
                arustio_only: false,
                proofs,
                guards: vec![dir.guard()],
                keep_parent: None,
                version: None,
            })
        };
        let commands = &self.commands;
        let deleted =
            commands.execute_with_wait_policy(|_| true, SyncDepth::FirstEntry, build_command);
        match deleted.await {
            Ok(ExecutedCommand {
                outcome: Outcome::Deleted { effects, .. },
                session,
                ..
            }) => self.effects.execute(effects, session).await.map(|()| true),
            Err(error) if !matches!(error.kind(), ErrorKind::NotEmpty | ErrorKind::Moved) => {
                Err(error)
            }
            // Another client is using the directory, or is pruning it.
            _ => Ok(false),
        }
    }

    /// Ensures that a sync does not remove `dir`, which has no entries in the namespace.
    async fn keep_dir(&self, dir: &FileStatus) -> Result<()> {
        if dir.source.is_none() {
            self.creator
                .write_marker(&dir.path, CreateMode::Overwrite, &[dir.guard()])
                .await?;
        }
        Ok(())
    }
}
