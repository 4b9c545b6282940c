//! Merges one directory of a store listing into the namespace, page by page.
//!
//! Each store page is complete for a range of the directory's keys. If the directory is already
//! fully loaded, the page is compared with the namespace first, and is merged only if it differs.

use std::collections::HashSet;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_types::meta::merge::{KeyRange, LeafDirectory, MergeEntry, MergeKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::{Consistency, QueryResponse};
use arustio_types::path::{MAX_NAME, MAX_PATH};
use arustio_types::{LogIndex, ObjectVersion, Timestamp, UfsKey};
use arustio_ufs::ListPage;
use futures::future::try_join_all;

use super::stale_tree::remove_stale_tree;
use crate::control::SyncSummary;
use crate::sync::lock::LockTicket;
use crate::sync::merge::{Merger, SyncDir};
use crate::sync::order::{self, KnownEntries, ListingSlice};
use crate::sync::probe::is_marker_deleted;
use crate::sync::report::ShadowTracker;

/// The maximum number of skipped entries that are synced again, one by one, after a listing. A sync
/// skips an entry that a client changed in the namespace during the listing. The second sync
/// detects whether an external writer has also changed that entry in the store.
const MAX_RESYNCED_ENTRIES: usize = 16;
/// The precision of the times that stores report.
const STORE_TIME_PRECISION: Duration = Duration::from_secs(1);

/// When and by which sync a page was fetched.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PageOrigin {
    store_time: Timestamp,
    ticket: Option<u64>,
    /// How long the sync had been running.
    elapsed: Duration,
}

impl PageOrigin {
    /// Describes a page that has just arrived. Without the store's time, it uses the client's.
    pub(super) fn new(merger: &Merger, page: &ListPage, ticket: Option<&LockTicket>) -> Self {
        Self {
            store_time: page
                .store_time
                .unwrap_or_else(|| merger.sessions.wall_time()),
            ticket: ticket.map(|it| it.number),
            elapsed: ticket.map_or(Duration::ZERO, |it| it.granted_at.elapsed()),
        }
    }
}

/// What a part of a listing has shown, apart from its entries.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PageNews {
    /// Whether it may have a name that the namespace lacked.
    pub(super) has_new_name: bool,
    /// Whether it has keys that are not valid paths.
    pub(super) has_unusable: bool,
}

impl PageNews {
    /// Adds another part of the listing.
    pub(super) fn include(&mut self, other: Self) {
        self.has_new_name |= other.has_new_name;
        self.has_unusable |= other.has_unusable;
    }
}

/// A directory that is being listed.
#[derive(Debug)]
pub(super) struct OpenDir {
    pub(super) target: SyncDir,
    /// The prefix of all keys in the directory.
    pub(super) prefix: UfsKey,
    /// `true` if another tree walk applies this directory's own entries to the namespace. This walk
    /// then syncs only the contents of the subdirectories.
    pub(super) merged_elsewhere: bool,
    pub(super) replaced: bool,
    /// The child key at which the listing starts. It proves nothing about earlier keys.
    pub(super) start: String,
    /// Subdirectories that the store no longer has and that are too large to remove from the
    /// namespace with one command.
    pub(super) oversized_dirs: Vec<String>,
    /// The subdirectories of the last page that were added together with their files.
    pub(super) loaded_leaves: HashSet<String>,
    /// The key, relative to this directory, at which the next page's range starts.
    from: String,
    known: Option<NamespaceCursor>,
    /// The marker on the directory's first page, if any, and the namespace's Raft log index from just
    /// before that page was listed.
    marker: Option<(Option<ObjectVersion>, LogIndex)>,
    /// The first [`MAX_RESYNCED_ENTRIES`] names that were skipped because they changed in the
    /// namespace during the listing. They are synced again at the end.
    skipped: Vec<String>,
    /// Whether that second sync runs. A listing of neighbors omits it, so that a read neither pays
    /// nor waits for the files that other clients are changing.
    resyncs_skipped: bool,
    /// Whether the sync may have fetched keys under this directory before the next page.
    has_earlier_pages: bool,
    shadows: ShadowTracker,
    summary: SyncSummary,
}

/// The namespace's entries of a directory, read in step with the store listing.
#[derive(Debug, Default)]
struct NamespaceCursor {
    names: KnownEntries,
    after: Option<String>,
    exhausted: bool,
}

/// The key range of a directory that one page has synced.
#[derive(Debug, Default)]
pub(crate) struct CoveredRange {
    /// The exclusive end of the range in key order, or `None` if it extends to the end of the
    /// directory.
    pub(crate) to: Option<String>,
    /// The names of the subdirectories in the range, in key order.
    pub(crate) directories: Vec<String>,
    /// Whether the range has at least one entry.
    pub(crate) has_entries: bool,
    pub(super) news: PageNews,
}

impl OpenDir {
    /// Creates the state for a directory of which no listing page has been applied to the namespace
    /// yet.
    pub(super) fn new(target: SyncDir, prefix: UfsKey) -> Self {
        let loaded = target.status.as_ref().is_some_and(|dir| dir.loaded);
        Self {
            known: loaded.then(NamespaceCursor::default),
            target,
            prefix,
            merged_elsewhere: false,
            replaced: false,
            start: String::new(),
            oversized_dirs: Vec::new(),
            loaded_leaves: HashSet::new(),
            from: String::new(),
            marker: None,
            skipped: Vec::new(),
            resyncs_skipped: true,
            has_earlier_pages: false,
            shadows: ShadowTracker::default(),
            summary: SyncSummary {
                directories: 1,
                ..SyncSummary::default()
            },
        }
    }

    /// Returns a new state for the same directory, for a walk that syncs only the contents of its
    /// subdirectories.
    pub(super) fn for_subdirs(&self) -> Self {
        let target = self.target.clone();
        let prefix = self.prefix.clone();
        Self {
            merged_elsewhere: true,
            ..Self::new(target, prefix)
        }
    }

    /// Starts the listing after the key of a file `name`, and returns that key. An entry whose name
    /// sorts after `name` has a later key, whether it is a file or a directory.
    ///
    /// Returns `None` and changes nothing if `name` is invalid.
    pub(super) fn seek_after(&mut self, name: &str) -> Option<UfsKey> {
        if self.target.path.join(name).is_err() {
            return None;
        }
        self.start_at(format!("{name}\0"));
        Some(UfsKey::new(&format!("{}{name}", self.prefix)))
    }

    /// Starts the listing at the child key `from`. Its pages are compared with the namespace even if
    /// the directory is not fully loaded, because partial listings may never load it.
    pub(super) fn start_at(&mut self, from: String) {
        self.known = Some(NamespaceCursor::default());
        self.start.clone_from(&from);
        self.from = from;
    }

    /// Starts a listing of neighbors at the child key `from`.
    pub(super) fn start_scan_at(&mut self, from: String) {
        self.resyncs_skipped = false;
        self.has_earlier_pages = !from.is_empty();
        self.start_at(from);
    }

    /// Returns the child keys that are final, while more pages follow.
    pub(super) fn synced_children(&self) -> KeyRange {
        let unresolved = self.skipped.iter().chain(&self.oversized_dirs);
        KeyRange {
            from: self.start.clone(),
            to: Some(unresolved.fold(&self.from, Ord::min).clone()),
        }
    }

    /// Applies one page of this directory's store listing to the namespace, and returns the key
    /// range that the page covered. Returns `None` if the namespace rejects the listing as too old
    /// to add new entries.
    pub(super) async fn merge_page(
        &mut self,
        merger: &Merger,
        page: ListPage,
        leaves: &[LeafDirectory],
        origin: PageOrigin,
    ) -> Result<Option<CoveredRange>> {
        self.loaded_leaves.clear();
        if self.merged_elsewhere {
            return Ok(Some(CoveredRange::default()));
        }
        let slice = order::slice(&self.prefix, self.from.clone(), page)?;
        let mut covered = CoveredRange {
            to: slice.range.to.clone(),
            directories: directories(&slice.entries),
            has_entries: !slice.entries.is_empty(),
            news: PageNews::default(),
        };
        let mut shadows = self.shadows.clone();
        let unusable = slice.unusable + self.count_unusable_keys(&slice.entries, &mut shadows);
        let shows_marker = slice.marker.is_some() || slice.range.from.is_empty();
        let marker = shows_marker.then(|| (slice.marker.clone(), self.target.seen));
        // The range is empty if the page is entirely inside a subdirectory that was already merged.
        let is_empty_range = slice.range.to.as_ref() == Some(&slice.range.from);
        // The namespace's listing has no stamps, so only a merge can compare them.
        let needs_stamps = self.target.restamp && slice.entries.iter().any(has_stamp);
        // Only a merge marks the directory as loaded, even if it adds nothing.
        let completes_load = self.target.status.as_ref().is_some_and(|dir| !dir.loaded)
            && slice.range.to.is_none()
            && (slice.range.from.is_empty() || slice.entries.is_empty());
        if completes_load && self.from.is_empty() {
            self.known = None;
        }
        covered.news.has_unusable = unusable > 0;
        if !is_empty_range
            && (self.differs(merger, &slice, &mut covered.news).await?
                || completes_load
                || needs_stamps)
        {
            let is_outdated =
                self.may_outdate_earlier_pages(origin, order::newest_file(&slice.entries));
            let ticket = origin.ticket.filter(|_| !is_outdated);
            if !self.merge_slice(merger, slice, leaves, ticket).await? {
                return Ok(None);
            }
        }
        self.has_earlier_pages = true;
        self.from = covered.to.clone().unwrap_or_default();
        self.summary.unusable += unusable;
        self.shadows = shadows;
        self.marker = marker.or_else(|| self.marker.take());
        Ok(Some(covered))
    }

    /// Returns whether a new name on a page may have been written after an earlier page was fetched.
    /// In a first listing, every name is new, so the time of the `newest` one decides.
    fn may_outdate_earlier_pages(&self, origin: PageOrigin, newest: Option<Timestamp>) -> bool {
        let was_loaded = self.target.status.as_ref().is_some_and(|dir| dir.loaded);
        let is_recent =
            |time| origin.store_time.since(time) <= origin.elapsed + STORE_TIME_PRECISION;
        self.has_earlier_pages && (was_loaded || newest.is_some_and(is_recent))
    }

    /// Counts the store keys that cannot become namespace entries for a reason that the page alone
    /// does not show: the full path is too long, or a file from an earlier page has the same name
    /// as a directory.
    fn count_unusable_keys(&self, entries: &[MergeEntry], shadows: &mut ShadowTracker) -> u64 {
        let mut count = 0;
        for entry in entries {
            let key = order::child_key(entry);
            count += shadows.advance(&key).len() as u64;
            if self.target.path.as_str().len() + 1 + entry.name.len() > MAX_PATH {
                count += 1;
            } else if !key.ends_with('/') {
                shadows.add_file(key);
            }
        }
        count
    }

    /// Returns a name that marks how far the directory has been synced. The rest of the listing
    /// cannot change any entry that sorts before this name.
    pub(super) fn final_bound(&self) -> &str {
        // Whether these entries exist is not known until the listing has finished.
        let unresolved = self.skipped.iter().chain(&self.oversized_dirs);
        let bound = order::final_name_bound(&self.from);
        unresolved.map(String::as_str).fold(bound, Ord::min)
    }

    /// Finishes the directory after its last listing page, and returns the counts of changes. Syncs
    /// the skipped entries again, removes vanished subdirectories that were too large for one
    /// command, and records the directory's marker object.
    pub(super) async fn finish(mut self, merger: &Merger) -> Result<SyncSummary> {
        let syncs = self
            .skipped
            .iter()
            .map(|name| merger.force_sync_name(&self.target.path, name));
        for ((_, synced), name) in try_join_all(syncs).await?.into_iter().zip(&self.skipped) {
            if synced.needs_tree_removal && !self.oversized_dirs.contains(name) {
                self.oversized_dirs.push(name.clone());
            }
        }
        for name in std::mem::take(&mut self.oversized_dirs) {
            remove_stale_tree(merger, &self.target, &name).await?;
        }
        self.merge_marker(merger).await?;
        Ok(self.summary)
    }

    /// Returns whether `slice` may differ from the namespace, and records in `news` whether it may have
    /// a new name.
    async fn differs(
        &mut self,
        merger: &Merger,
        slice: &ListingSlice,
        news: &mut PageNews,
    ) -> Result<bool> {
        news.has_new_name = true;
        let Some(known) = &mut self.known else {
            return Ok(true);
        };
        if known.after.is_none() && !known.exhausted && !self.start.is_empty() {
            known.seek(merger, &self.target, &self.start).await?;
        }
        let to = slice.range.to.as_deref();
        // A store page can span hundreds of small directories, and only short listings are batched.
        let limit = if slice.range == KeyRange::all() {
            MAX_PAGE.min(slice.entries.len() + 1)
        } else {
            MAX_PAGE
        };
        while !known.exhausted
            && to.is_none_or(|to| known.after.as_deref().is_none_or(|at| at < to))
        {
            let after = known.after.take();
            let consistency = Consistency::Linearizable;
            let page = merger
                .metadata
                .page(&self.target.path, after, limit, consistency)
                .await?;
            known.exhausted = page.next.is_none();
            known.after = page.next;
            known.names.extend(page.entries, &self.start);
            if to.is_none() && known.names.len() > slice.entries.len() {
                // The namespace has more entries than the store's last page, so do not read the
                // rest.
                return Ok(true);
            }
        }
        let difference = known.names.compare(slice);
        news.has_new_name = difference.has_new;
        let stale = &difference.stale;
        stale
            .iter()
            .for_each(|file| merger.cache.mark_obsolete(file));
        Ok(difference.has_new || !stale.is_empty())
    }

    /// Applies `slice`, a part of the store listing, to the namespace. Returns `false` if the
    /// namespace rejects the listing as too old to add new entries.
    async fn merge_slice(
        &mut self,
        merger: &Merger,
        slice: ListingSlice,
        leaves: &[LeafDirectory],
        ticket: Option<u64>,
    ) -> Result<bool> {
        for (mut range, mut entries) in order::split_for_merge(slice) {
            loop {
                let leaves = order::leaves_in(leaves, &range);
                let names: Vec<_> = leaves.iter().map(|leaf| leaf.name.clone()).collect();
                let report = merger
                    .merge_with_leaves(&self.target, range.clone(), entries.clone(), leaves, ticket)
                    .await?;
                let loaded = report
                    .loaded_leaves
                    .iter()
                    .filter_map(|index| names.get(*index as usize));
                self.loaded_leaves.extend(loaded.cloned());
                self.summary.added += report.added;
                self.summary.changed += report.changed;
                self.summary.removed += report.removed;
                if self.resyncs_skipped {
                    self.skipped.extend(report.skipped);
                }
                self.skipped.sort_unstable();
                self.skipped.truncate(MAX_RESYNCED_ENTRIES);
                self.oversized_dirs.extend(report.full);
                self.replaced |= report.moved_on;
                if report.stale {
                    return Ok(false);
                }
                let Some(reached) = report.reached.filter(|_| !report.moved_on) else {
                    break;
                };
                entries.retain(|entry| order::child_key(entry) >= reached);
                range.from = reached;
            }
        }
        Ok(true)
    }

    /// Records the directory's marker (the empty object that represents the directory in the store)
    /// in the namespace, which needs the marker to delete the directory. This takes a separate
    /// update of the parent directory, because the store lists the marker inside the directory
    /// itself.
    pub(super) async fn merge_marker(&mut self, merger: &Merger) -> Result<()> {
        let (Some((marker, seen)), Some(status)) = (self.marker.take(), &self.target.status) else {
            return Ok(());
        };
        let (Some(name), Some(parent)) = (status.path.name(), status.path.parent()) else {
            return Ok(());
        };
        if status.mount_point {
            return Ok(());
        }
        let mounted = merger.mounts.mounted(self.target.mount).await?;
        let marker_deleted =
            marker.is_none() && is_marker_deleted(&merger.mounts, &mounted, status).await?;
        let entry = MergeEntry {
            name: name.to_owned(),
            mode: None,
            kind: MergeKind::Directory {
                marker,
                marker_deleted,
                modified: None,
            },
        };
        if order::matches_entry(status, &entry) {
            return Ok(());
        }
        let parent = SyncDir {
            seen,
            ..merger.resolve_dir(&parent).await?
        };
        let range = KeyRange::only(&order::child_key(&entry));
        merger.merge(&parent, range, vec![entry]).await?;
        Ok(())
    }
}

impl NamespaceCursor {
    /// Skips the entries of `dir` whose child keys sort before `start`.
    async fn seek(&mut self, merger: &Merger, dir: &SyncDir, start: &str) -> Result<()> {
        let name = start.split(['/', '\0']).next().unwrap_or_default();
        let name = &name[..name.floor_char_boundary(MAX_NAME)];
        // A directory `a` sorts before the name `a-b`, but its key sorts after it.
        let shorter = name
            .match_indices(|next| next < '/')
            .map(|(end, _)| &name[..end]);
        let paths: Vec<_> = shorter
            .chain([name])
            .filter_map(|name| dir.path.join(name).ok())
            .collect();
        for response in
            try_join_all(paths.iter().map(|path| merger.metadata.query_stat(path))).await?
        {
            if let QueryResponse::Status(status) = response {
                self.names.extend([status], start);
            }
        }
        self.after = Some(name.to_owned());
        Ok(())
    }
}

fn has_stamp(entry: &MergeEntry) -> bool {
    matches!(&entry.kind, MergeKind::File { version, .. } if !version.stamp.is_unknown())
}

fn directories(entries: &[MergeEntry]) -> Vec<String> {
    let is_directory = |entry: &&MergeEntry| matches!(entry.kind, MergeKind::Directory { .. });
    let names = entries.iter().filter(is_directory);
    names.map(|entry| entry.name.clone()).collect()
}
