//! Merges one page from the middle of a tree, and reports the key ranges that a walk has merged.
//!
//! A reported range tells other clients that the namespace matches the store for all of its keys,
//! so it excludes the directories that the walk could not merge.

use std::time::Duration;

use arustio_client_core::error::{Result, not_found};
use arustio_types::meta::sync::{ListedRange, MAX_REPORTED_RANGES, PathRange, SyncProgress};
use arustio_types::{MountId, UfsKey};
use arustio_ufs::key::just_before;
use arustio_ufs::{ListPage, UfsListOptions};
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::open_dir::{PageNews, PageOrigin};
use super::{DirWalk, OpenResult, ParentDir, WalkResult, WalkScope, is_under};
use crate::sync::lock::SyncLock;
use crate::sync::merge::Merger;

/// The keys of a recursive listing that have been merged since its last report.
#[derive(Debug)]
pub(super) struct UnreportedKeys {
    /// The path key at which they start.
    from: String,
    requested_at: Instant,
    pub(super) count: usize,
    has_unusable: bool,
}

/// The limits of a page from the middle of a tree.
#[derive(Debug)]
pub(super) struct ScanBounds {
    /// The object key from which the page is complete.
    from: String,
    /// The first key that the page has.
    first_key: Option<UfsKey>,
    /// The path key at which the report ends.
    to: String,
}

impl ScanBounds {
    /// Returns the first child key of the directory `prefix` for which the page is complete.
    pub(super) fn start_in(&self, prefix: &UfsKey) -> String {
        let rest = self.from.strip_prefix(prefix.as_str()).unwrap_or_default();
        match rest.split_once('/') {
            None | Some((_, "")) => rest.to_owned(),
            Some((child, _)) if self.has_keys_in(&UfsKey::new(&format!("{prefix}{child}/"))) => {
                format!("{child}/")
            }
            // The subdirectory may have keys before the page.
            Some((child, _)) => format!("{child}/\0"),
        }
    }

    /// Returns whether the page has keys in `dir`, which is a directory in which it starts.
    fn has_keys_in(&self, dir: &UfsKey) -> bool {
        self.first_key
            .as_ref()
            .is_some_and(|key| is_under(key, dir))
    }
}

/// The result of merging one page from the middle of a tree.
#[derive(Debug)]
pub(in crate::sync) struct ScannedPage {
    /// The path key at which the page ends.
    pub(in crate::sync) end: String,
    pub(in crate::sync) has_new_name: bool,
}

impl<'a> DirWalk<'a> {
    /// Lists the first page of `range`, and returns the walk that merges it under `lock`.
    pub(in crate::sync) async fn fetch_scan(
        merger: &'a Merger,
        mount: MountId,
        range: &PathRange,
        lock: &SyncLock,
    ) -> Result<DirWalk<'a>> {
        let root = merger.resolve_dir(&range.root).await?;
        if root.mount != mount {
            return Err(not_found(&range.root));
        }
        let mut walk = Self::begin(merger, root, WalkScope::Tree).await?;
        walk.ticket = lock.ticket();
        walk.page_remainder = Some(walk.fetch_range(range).await?);
        Ok(walk)
    }

    /// Merges and reports the page of [`Self::fetch_scan`].
    pub(in crate::sync) fn merge_scan(mut self) -> BoxFuture<'a, Result<ScannedPage>> {
        Box::pin(async move {
            if !self.merge_scanned_tree().await? {
                return Err(not_found(&self.path()));
            }
            let end = self.position().or(self.scan.take().map(|scan| scan.to));
            Ok(ScannedPage {
                end: end.unwrap_or_default(),
                has_new_name: self.news.has_new_name,
            })
        })
    }

    /// Merges and reports `page`, the first one of the names that start with `name_prefix` after the key
    /// `after`. Returns `None` if it is too old for that.
    pub(in crate::sync) fn merge_fetched(
        mut self,
        name_prefix: &'a str,
        after: Option<UfsKey>,
        requested_at: Instant,
        mut page: ListPage,
    ) -> BoxFuture<'a, Result<Option<WalkResult>>> {
        Box::pin(async move {
            name_prefix.clone_into(&mut self.name_prefix);
            let dir = self.mounted.directory_key(&self.path())?;
            let prefix = format!("{dir}{name_prefix}");
            let from = after.map_or_else(|| prefix.clone(), |key| format!("{key}\0"));
            let is_complete = page.next.is_none() && from == prefix;
            let is_merged = if self.scope == WalkScope::Tree {
                let range = PathRange {
                    root: self.path(),
                    from: self.path_key(&from),
                    to: self.path_key(&format!("{prefix}{}", char::MAX)),
                };
                self.start_scan(&range, &from, requested_at, &page)?;
                if name_prefix.is_empty()
                    && let Some(scan) = &mut self.scan
                {
                    scan.to = PathRange::under(&range.root).to;
                }
                self.accept_page(&mut page, requested_at);
                self.page_remainder = Some(page);
                self.merge_scanned_tree().await?
            } else {
                if let Some(open) = self.open.first_mut() {
                    open.start_scan_at(
                        from.strip_prefix(dir.as_str())
                            .unwrap_or_default()
                            .to_owned(),
                    );
                }
                self.accept_page(&mut page, requested_at);
                let is_merged = self
                    .merge_entries(page)
                    .await?
                    .is_some_and(|_| !self.is_replaced());
                if is_merged && !is_complete {
                    self.report_page().await?;
                }
                self.finish_open_dirs().await?;
                is_merged
            };
            self.result.complete = is_complete && self.scope == WalkScope::Entries;
            Ok(is_merged.then_some(self.result))
        })
    }

    /// Returns `false` if the page was too old, or if its directory was replaced.
    async fn merge_scanned_tree(&mut self) -> Result<bool> {
        self.merge_empty_ends().await?;
        while let Some(page) = self.page_remainder.take() {
            if self.merge_tree(page).await?.is_none() || self.is_replaced() {
                return Ok(false);
            }
        }
        let progress = self.take_ranges();
        self.finish_open_dirs().await?;
        self.report(progress).await?;
        Ok(true)
    }

    fn is_replaced(&self) -> bool {
        self.open.first().is_some_and(|dir| dir.replaced)
    }

    async fn finish_open_dirs(&mut self) -> Result<()> {
        while let Some(dir) = self.open.pop() {
            let summary = dir.finish(self.merger).await?;
            self.result.add_summary(&summary);
        }
        Ok(())
    }

    /// Prepares the walk for `page`, which is complete from the object key `from` to the end of `range`.
    fn start_scan(
        &mut self,
        range: &PathRange,
        from: &str,
        requested_at: Instant,
        page: &ListPage,
    ) -> Result<()> {
        let prefix = self.mounted.directory_key(&range.root)?;
        self.unreported = Some(UnreportedKeys {
            from: range.from.clone(),
            requested_at,
            count: 0,
            has_unusable: false,
        });
        let scan = self.scan.insert(ScanBounds {
            from: from.to_owned(),
            first_key: page.entries.first().map(|entry| entry.key.clone()),
            to: range.to.clone(),
        });
        if let Some(root) = self.open.first_mut() {
            root.start_scan_at(scan.start_in(&prefix));
        }
        Ok(())
    }

    /// Fetches the first page of `range`, and prepares the walk for merging it.
    async fn fetch_range(&mut self, range: &PathRange) -> Result<ListPage> {
        let prefix = self.mounted.directory_key(&range.root)?;
        let mount_prefix = self.path_key("");
        let Some(from) = range
            .from
            .strip_prefix(&mount_prefix)
            .filter(|it| it.starts_with(prefix.as_str()))
        else {
            return Err(not_found(&range.root));
        };
        let start_after = match from.strip_suffix('\0') {
            _ if from == prefix.as_str() => None,
            Some(previous) => Some(UfsKey::new(previous)),
            None => just_before(from),
        };
        let requested_at = Instant::now();
        let mut pages = self.mounted.ufs.list(UfsListOptions {
            start_after,
            ..UfsListOptions::all(prefix.as_str())
        });
        let _phase = arustio_client_core::telemetry::timing::store();
        let mut page = loop {
            let page = pages.try_next().await;
            let page = page.map_err(|error| {
                self.merger
                    .mounts
                    .ufs_failed(&self.mounted, &range.root, error)
            })?;
            let mut page = page.ok_or_else(|| not_found(&range.root))?;
            page.entries.retain(|entry| entry.key.as_str() >= from);
            if !page.entries.is_empty() || page.next.is_none() {
                break page;
            }
        };
        self.origin = PageOrigin::new(self.merger, &page, self.ticket.as_ref());
        // The first key after the range shows whether the directories at its end still exist.
        let in_range = page
            .entries
            .partition_point(|entry| self.path_key(entry.key.as_str()) < range.to);
        if let Some(last) = page.entries.get(in_range) {
            page.next = Some(last.key.clone());
            page.entries.truncate(in_range + 1);
        }
        self.start_scan(range, from, requested_at, &page)?;
        Ok(page)
    }

    /// Merges the ends of the directories in which the page starts, but has no keys. The store has
    /// none of the entries that the namespace may have there.
    async fn merge_empty_ends(&mut self) -> Result<()> {
        let (Some(scan), Some(root)) = (&self.scan, self.open.first()) else {
            return Ok(());
        };
        let ends = scan.from.match_indices('/').map(|(slash, _)| slash + 1);
        let ends = ends.filter(|end| root.prefix.as_str().len() < *end && *end < scan.from.len());
        let prefixes: Vec<_> = ends.map(|end| UfsKey::new(&scan.from[..end])).collect();
        if prefixes.iter().all(|prefix| scan.has_keys_in(prefix)) {
            return Ok(());
        }
        let mut parent = ParentDir::new(root);
        for prefix in prefixes {
            let Some(path) = parent
                .path_of(&prefix)
                .filter(|_| !prefix.as_str().ends_with("//"))
            else {
                break;
            };
            let is_merged = match self.open_dir(&parent, &path, prefix).await? {
                OpenResult::Dir(dir) => {
                    parent = ParentDir::new(&dir);
                    scan.has_keys_in(&dir.prefix)
                        || self
                            .merge_dir(*dir, ListPage::default(), &[])
                            .await?
                            .is_some()
                }
                OpenResult::Missing | OpenResult::OtherMount => break,
                OpenResult::Changed => false,
            };
            if !is_merged {
                self.result.deferred.insert(path);
                break;
            }
        }
        Ok(())
    }

    /// Starts the range of a page that has just been fetched, unless an earlier one is unreported.
    pub(super) fn start_range(&mut self, requested_at: Instant) {
        if self.scope == WalkScope::Tree && self.unreported.is_none() {
            let from = self.position().unwrap_or_default();
            self.unreported = Some(UnreportedKeys {
                from,
                requested_at,
                count: 0,
                has_unusable: false,
            });
        }
    }

    /// Adds what a merge has shown to the next report.
    pub(super) fn record_news(&mut self, news: PageNews) {
        self.news.include(news);
        if let Some(unreported) = &mut self.unreported {
            unreported.has_unusable |= news.has_unusable;
        }
    }

    /// Reports the progress of a walk whose directory continues after the last page.
    pub(super) async fn report_page(&mut self) -> Result<()> {
        if self.page_remainder.is_some() {
            return Ok(());
        }
        let mut progress = self.take_ranges();
        if let (WalkScope::Entries, Some(ticket), [dir]) =
            (self.scope, &self.ticket, &self.open[..])
            && ticket.target.dir == dir.target.inode
            && !dir.replaced
        {
            progress.children = Some(dir.synced_children());
        }
        self.report(progress).await
    }

    pub(super) async fn report(&self, progress: SyncProgress) -> Result<()> {
        match &self.ticket {
            Some(ticket) if progress != SyncProgress::default() => {
                ticket.renew(progress).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Returns the ranges that have been merged since the last call.
    pub(super) fn take_ranges(&mut self) -> SyncProgress {
        let root = self.open.first().filter(|root| !root.replaced);
        let (Some(unreported), Some(root), Some(ticket)) =
            (self.unreported.take(), root, &self.ticket)
        else {
            return SyncProgress::default();
        };
        let mut range = PathRange::under(&root.target.path);
        range.from = range.from.max(unreported.from);
        let end_of_dir = |dir: &UfsKey| self.path_key(dir.as_str().trim_end_matches('/')) + "0";
        let ends = [
            self.position(),
            self.last_dir.as_ref().map(end_of_dir),
            self.scan.as_ref().map(|scan| scan.to.clone()),
        ];
        range.to = ends.into_iter().flatten().fold(range.to, Ord::min);
        let mut unmerged: Vec<_> = self.result.deferred.iter().map(PathRange::under).collect();
        for dir in &self.open {
            let paths = dir
                .oversized_dirs
                .iter()
                .filter_map(|name| dir.target.path.join(name).ok());
            unmerged.extend(paths.map(|path| PathRange::under(&path)));
        }
        let parts = subtract(range, unmerged);
        let keys = unreported.count / parts.len().max(1);
        let delay = if root.merged_elsewhere {
            // The root's own entries are from an earlier request.
            Duration::ZERO
        } else {
            unreported.requested_at.duration_since(ticket.granted_at)
        };
        let parts = parts.into_iter().take(MAX_REPORTED_RANGES);
        SyncProgress {
            ranges: parts
                .map(|range| ListedRange { range, keys, delay })
                .collect(),
            children: None,
            has_unusable: unreported.has_unusable,
        }
    }

    /// Returns the path key that follows the last merged key, or `None` at either end of the walk.
    fn position(&self) -> Option<String> {
        self.start_after
            .as_ref()
            .map(|key| self.path_key(key.as_str()) + "\0")
    }

    pub(super) fn path_key(&self, object_key: &str) -> String {
        PathRange::under(&self.mounted.entry.spec.path).from + object_key
    }
}

/// Returns the parts of `range` that are in none of `excluded`, in order.
fn subtract(mut range: PathRange, mut excluded: Vec<PathRange>) -> Vec<PathRange> {
    excluded.sort_unstable_by(|a, b| a.from.cmp(&b.from));
    let mut parts = Vec::new();
    for other in excluded {
        parts.push(PathRange {
            to: other.from.min(range.to.clone()),
            ..range.clone()
        });
        range.from = range.from.max(other.to);
    }
    parts.push(range);
    parts.retain(|part| part.from < part.to);
    parts
}
