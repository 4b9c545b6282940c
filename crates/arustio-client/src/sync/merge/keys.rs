//! Syncs selected keys of a mount from one page of a listing, without their neighbors.
//!
//! Such a sync takes no lock and renews no metadata. Like any merge, its merges skip entries that
//! have changed since the listing started, so the caller has to query the namespace to learn
//! whether they were applied.

use std::collections::BTreeMap;
use std::ops::Bound;

use arustio_client_core::error::{Result, is_not_found};
use arustio_meta_client::mounts::OpenedMount;
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::{FsPath, LogIndex, MountId, UfsKey};
use arustio_ufs::key::just_before;
use arustio_ufs::{EntryKind, ObjectEntry, UfsListOptions};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{Merger, SyncDir};
use crate::sync::order::{child_key, file_entry};

/// The number of concurrent metadata requests of a batch. The leader proposes this many commands of
/// one user at a time.
pub(crate) const BATCH_CONCURRENCY: usize = 128;

/// One page of a recursive listing.
#[derive(Debug)]
pub(crate) struct KeyPage {
    pub(crate) mount: MountId,
    pub(crate) objects: BTreeMap<UfsKey, ObjectEntry>,
    prefix: UfsKey,
    from: UfsKey,
    /// The last key that the page covers, or `None` if it reaches the end of the prefix.
    last: Option<UfsKey>,
    /// Whether the store has listed entries that are not in `objects`.
    has_skipped: bool,
}

impl KeyPage {
    /// Lists the first keys that start with `prefix` and do not sort before `from`. The store must
    /// be able to list trees, unless `limit` is 1 and `from` is `prefix`.
    pub(crate) async fn fetch(
        mounted: &OpenedMount,
        prefix: &str,
        from: &UfsKey,
        limit: Option<usize>,
    ) -> arustio_ufs::Result<Self> {
        let mut pages = mounted.ufs.list(UfsListOptions {
            start_after: just_before(from.as_str()).filter(|_| from.as_str() != prefix),
            limit,
            ..UfsListOptions::all(prefix)
        });
        let _phase = arustio_client_core::telemetry::timing::store();
        let page = loop {
            let page = pages.try_next().await?.unwrap_or_default();
            if !page.entries.is_empty() || !page.skipped.is_empty() || page.next.is_none() {
                break page;
            }
        };
        let objects = page.entries.into_iter();
        Ok(Self {
            mount: mounted.id(),
            objects: objects.map(|object| (object.key.clone(), object)).collect(),
            prefix: UfsKey::new(prefix),
            from: from.clone(),
            last: page.next,
            has_skipped: !page.skipped.is_empty(),
        })
    }

    /// Returns whether the page has `key` if the store has it.
    pub(crate) fn covers(&self, key: &UfsKey) -> bool {
        key.as_str().starts_with(self.prefix.as_str())
            && *key >= self.from
            && self.last.as_ref().is_none_or(|last| key <= last)
    }

    /// Returns the objects whose keys start with `dir`, which ends in a slash.
    pub(crate) fn under(&self, dir: &UfsKey) -> impl DoubleEndedIterator<Item = &ObjectEntry> {
        // `0` is the character after `/`.
        let end = UfsKey::new(&format!("{}0", dir.as_str().trim_end_matches('/')));
        let range = (Bound::Included(dir.clone()), Bound::Excluded(end));
        self.objects.range(range).map(|(_, object)| object)
    }

    /// Returns whether the page shows that no key starts with `dir`, which ends in a slash.
    pub(crate) fn proves_empty(&self, dir: &UfsKey) -> bool {
        let is_past_dir = |last: &UfsKey| !last.as_str().starts_with(dir.as_str());
        self.covers(dir)
            && self.last.as_ref().is_none_or(is_past_dir)
            && !self.has_skipped
            && self.under(dir).next().is_none()
    }
}

/// Returns the entry of a merge for `object`, which is the file `name` or the marker of the
/// directory `name`.
pub(crate) fn object_entry(name: &str, object: &ObjectEntry) -> MergeEntry {
    match object.kind {
        EntryKind::Object => file_entry(name, object),
        EntryKind::Marker => MergeEntry {
            name: name.to_owned(),
            mode: object.mode,
            kind: MergeKind::Directory {
                marker: Some(object.version.clone()),
                marker_deleted: false,
                modified: None,
            },
        },
    }
}

impl Merger {
    /// Merges what the store had at each path when the log index was `seen`: an object, or `None`
    /// for no file. Also adds the missing directories above the objects.
    pub(crate) async fn merge_objects(
        &self,
        mounted: &OpenedMount,
        seen: LogIndex,
        objects: Vec<(FsPath, Option<ObjectEntry>)>,
    ) -> Result<()> {
        // The entries by depth, and then by their path and their key in the parent directory.
        let mut levels = BTreeMap::<usize, BTreeMap<(FsPath, String), Option<MergeEntry>>>::new();
        let mount_depth = mounted.entry.spec.path.depth();
        for (path, object) in objects {
            let name = path.name().unwrap_or_default();
            let entry = object.as_ref().map(|object| object_entry(name, object));
            let key = entry.as_ref().map_or_else(|| name.to_owned(), child_key);
            let level = levels.entry(path.depth()).or_default();
            level.insert((path.clone(), key), entry);
            let ancestors = std::iter::successors(path.parent(), FsPath::parent);
            for dir in ancestors.take_while(|dir| object.is_some() && dir.depth() > mount_depth) {
                let name = dir.name().unwrap_or_default().to_owned();
                let level = levels.entry(dir.depth()).or_default();
                let key = (dir, format!("{name}/"));
                if level.contains_key(&key) {
                    break;
                }
                let kind = MergeKind::Directory {
                    marker: None,
                    marker_deleted: false,
                    modified: None,
                };
                level.insert(
                    key,
                    Some(MergeEntry {
                        name,
                        mode: None,
                        kind,
                    }),
                );
            }
        }
        for level in levels.into_values() {
            let merges = level.into_iter().map(|((path, key), entry)| async move {
                self.merge_key(mounted.id(), seen, &path, &key, entry).await
            });
            let merges = stream::iter(merges);
            let mut merges = merges.buffer_unordered(BATCH_CONCURRENCY);
            while merges.try_next().await?.is_some() {}
        }
        Ok(())
    }

    /// Removes the directory `path`, under which the store had no key when the log index was `seen`.
    /// It stays if it has changed since then, or has a pending operation.
    pub(crate) async fn merge_missing_dir(
        &self,
        mount: MountId,
        seen: LogIndex,
        path: &FsPath,
    ) -> Result<()> {
        let key = format!("{}/", path.name().unwrap_or_default());
        self.merge_key(mount, seen, path, &key, None).await
    }

    /// Adds the directory `path`, under which the store had a key when the log index was `seen`.
    pub(crate) async fn merge_found_dir(
        &self,
        mount: MountId,
        seen: LogIndex,
        path: &FsPath,
    ) -> Result<()> {
        let entry = MergeEntry {
            name: path.name().unwrap_or_default().to_owned(),
            mode: None,
            kind: MergeKind::Directory {
                marker: None,
                marker_deleted: false,
                modified: None,
            },
        };
        self.merge_key(mount, seen, path, &child_key(&entry), Some(entry))
            .await
    }

    /// Merges `entry` as all that the store has at `key`, which is the key of `path` in its parent.
    async fn merge_key(
        &self,
        mount: MountId,
        seen: LogIndex,
        path: &FsPath,
        key: &str,
        entry: Option<MergeEntry>,
    ) -> Result<()> {
        let parent = path.parent().unwrap_or_else(FsPath::root);
        let parent = match self.resolve_dir(&parent).await {
            Ok(parent) if parent.mount == mount => SyncDir { seen, ..parent },
            Err(error) if !is_not_found(&error) => return Err(error),
            _ => return Ok(()),
        };
        let merged = self.merge(&parent, KeyRange::only(key), Vec::from_iter(entry));
        merged.await.map(drop)
    }
}
