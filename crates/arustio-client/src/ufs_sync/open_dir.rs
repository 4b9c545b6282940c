//! One directory of a listing, told to the namespace part by part.
//!
//! Each page of a store is complete for a range of the directory's keys (L1). Where the namespace
//! knows every name of the directory they are compared first, and only what differs is merged.

use arustio_types::meta::Consistency;
use arustio_types::meta::merge::{MergeEntry, MergeKind};
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::path::MAX_PATH;
use arustio_types::{LogIndex, ObjectVersion, UfsKey};
use arustio_ufs::ListPage;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::order::{self, Known, Slice};
use super::probe::Found;
use super::report::Shadows;
use super::{LookDir, UfsSync};
use crate::error::Result;
use crate::fs::SyncSummary;

/// Skipped names that one listing looks at again. They changed by commands meanwhile, so the
/// namespace knows them better than the listing; what is looked for is what others did to them.
const MOST_AGAIN: usize = 16;

/// A directory that is being listed.
#[derive(Debug)]
pub(super) struct OpenDir {
    pub(super) look: LookDir,
    /// What its keys start with.
    pub(super) prefix: UfsKey,
    /// Another walk tells its names; here only what lies in its directories is told.
    pub(super) told_elsewhere: bool,
    pub(super) moved_on: bool,
    /// Directories that are too large to go at once.
    pub(super) full: Vec<String>,
    /// When the look began.
    pub(super) began: Instant,
    /// Where the next range begins, in key order.
    from: String,
    known: Option<KnownNames>,
    /// With the position under which it was seen.
    marker: Option<(ObjectVersion, LogIndex)>,
    /// Names to look at again: the first ones, [`MOST_AGAIN`] at most.
    skipped: Vec<String>,
    shadows: Shadows,
    summary: SyncSummary,
}

/// The namespace's own names of a loaded directory, read along.
#[derive(Debug, Default)]
struct KnownNames {
    names: Known,
    after: Option<String>,
    end: bool,
}

/// A part of a directory that the namespace knows now.
#[derive(Debug, Default)]
pub(crate) struct CoveredRange {
    /// Exclusive end in key order; `None`: the whole directory.
    pub(crate) to: Option<String>,
    /// Directories in it, in key order.
    pub(crate) directories: Vec<String>,
    /// It holds at least one name.
    pub(crate) any: bool,
}

impl OpenDir {
    /// A directory of which nothing was told yet, by a look that began then.
    pub(super) fn new(look: LookDir, prefix: UfsKey, began: Instant) -> Self {
        let loaded = look.status.as_ref().is_some_and(|dir| dir.loaded);
        Self {
            known: loaded.then(KnownNames::default),
            look,
            prefix,
            told_elsewhere: false,
            moved_on: false,
            full: Vec::new(),
            began,
            from: String::new(),
            marker: None,
            skipped: Vec::new(),
            shadows: Shadows::default(),
            summary: SyncSummary {
                directories: 1,
                ..SyncSummary::default()
            },
        }
    }

    /// The same directory for a walk that tells only what lies in its directories.
    pub(super) fn for_below(&self) -> Self {
        let (look, prefix) = (self.look.clone(), self.prefix.clone());
        Self {
            told_elsewhere: true,
            ..Self::new(look, prefix, self.began)
        }
    }

    /// Tells what a page says of this directory; `None` when the look is too old for new names.
    pub(super) async fn take(
        &mut self,
        sync: &UfsSync,
        page: ListPage,
    ) -> Result<Option<CoveredRange>> {
        if self.told_elsewhere {
            return Ok(Some(CoveredRange::default()));
        }
        let slice = order::slice(&self.prefix, self.from.clone(), page)?;
        let covered = CoveredRange {
            to: slice.range.to.clone(),
            directories: directories(&slice.entries),
            any: !slice.entries.is_empty(),
        };
        let mut shadows = self.shadows.clone();
        let unusable = slice.unusable + self.unusable_here(&slice.entries, &mut shadows);
        let marker = slice.marker.clone().map(|marker| (marker, self.look.seen));
        // A page may lie within one of the directories that were told before.
        let nothing = slice.range.to.as_ref() == Some(&slice.range.from);
        if !nothing && self.differs(sync, &slice).await? && !self.tell(sync, slice).await? {
            return Ok(None);
        }
        self.from = covered.to.clone().unwrap_or_default();
        if covered.to.is_some() && !self.moved_on {
            let (mount, prefix) = (self.look.mount, self.prefix.as_str());
            sync.freshness
                .listed_below(mount, prefix, self.settled(), self.began);
        }
        self.summary.unusable += unusable;
        self.shadows = shadows;
        self.marker = marker.or_else(|| self.marker.take());
        Ok(Some(covered))
    }

    /// Counts what a page does not show by itself: names whose path is too long, and files of earlier
    /// pages that a directory hides.
    fn unusable_here(&self, entries: &[MergeEntry], shadows: &mut Shadows) -> u64 {
        let mut count = 0;
        for entry in entries {
            let key = order::child_key(entry);
            count += shadows.pass(&key).len() as u64;
            if self.look.path.as_str().len() + 1 + entry.name.len() > MAX_PATH {
                count += 1;
            } else if !key.ends_with('/') {
                shadows.file(key);
            }
        }
        count
    }

    /// Names strictly below this one can be shown: nothing that is still to come changes them.
    pub(super) fn settled(&self) -> &str {
        // Until the listing has ended nobody can say whether these are there.
        let again = self.skipped.iter().chain(&self.full);
        let settled = order::settled_below(&self.from);
        again.map(String::as_str).fold(settled, Ord::min)
    }

    /// After the last page: looks again at what was skipped, and remembers the look.
    pub(super) async fn finish(mut self, sync: &UfsSync) -> Result<SyncSummary> {
        let looks = self
            .skipped
            .iter()
            .map(|name| sync.look_up(&self.look.path, name));
        // A file that is skipped once more is one that a command is making or removing right now.
        let mut is_known = self.skipped.len() < MOST_AGAIN;
        for ((_, seen), name) in try_join_all(looks).await?.into_iter().zip(&self.skipped) {
            is_known &= seen.taken || !matches!(seen.found, Found::Directory(_));
            if seen.full && !self.full.contains(name) {
                self.full.push(name.clone());
            }
        }
        for name in std::mem::take(&mut self.full) {
            sync.forget_tree(&self.look, &name).await?;
        }
        self.tell_marker(sync).await?;
        if !self.moved_on && is_known {
            let looked = &sync.freshness;
            looked.listing(self.look.mount, self.prefix.as_str(), self.began);
        }
        Ok(self.summary)
    }

    async fn differs(&mut self, sync: &UfsSync, slice: &Slice) -> Result<bool> {
        let Some(known) = &mut self.known else {
            return Ok(true);
        };
        let to = slice.range.to.as_deref();
        while !known.end && to.is_none_or(|to| known.after.as_deref().is_none_or(|at| at < to)) {
            let after = known.after.take();
            let consistency = Consistency::Linearizable;
            let page = sync
                .metadata
                .page(&self.look.path, after, MAX_PAGE, consistency)
                .await?;
            known.end = page.next.is_none();
            known.after = page.next;
            known.names.extend(page.entries);
            if to.is_none() && known.names.len() > slice.entries.len() {
                // Behind the last page nothing is compared, so that all the rest is not read.
                return Ok(true);
            }
        }
        let difference = known.names.compare(slice);
        let gone = &difference.gone;
        gone.iter().for_each(|file| sync.cache.mark_obsolete(file));
        Ok(difference.new || !gone.is_empty())
    }

    /// Tells what the store says of a range; `false` when the look is too old for new names.
    async fn tell(&mut self, sync: &UfsSync, slice: Slice) -> Result<bool> {
        for (mut range, mut entries) in order::cut(slice) {
            loop {
                let told = (range.clone(), entries.clone());
                let report = sync.merge(&self.look, told.0, told.1).await?;
                self.summary.added += report.added;
                self.summary.changed += report.changed;
                self.summary.removed += report.removed;
                self.skipped.extend(report.skipped);
                self.skipped.sort_unstable();
                self.skipped.truncate(MOST_AGAIN);
                self.full.extend(report.full);
                self.moved_on |= report.moved_on;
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

    /// The marker stands in the listing of the directory itself, the namespace keeps it
    /// with the name in the parent: it has to be known before the directory is removed.
    async fn tell_marker(&mut self, sync: &UfsSync) -> Result<()> {
        let (Some((marker, seen)), Some(status)) = (self.marker.take(), &self.look.status) else {
            return Ok(());
        };
        let (Some(name), Some(parent)) = (status.path.name(), status.path.parent()) else {
            return Ok(());
        };
        let entry = MergeEntry {
            name: name.to_owned(),
            kind: MergeKind::Directory {
                marker: Some(marker),
            },
        };
        if status.mount_point || order::agrees(status, &entry) {
            return Ok(());
        }
        let parent = LookDir {
            seen,
            ..sync.look_dir(&parent).await?
        };
        let range = order::only(&order::child_key(&entry));
        sync.merge(&parent, range, vec![entry]).await?;
        Ok(())
    }
}

fn directories(entries: &[MergeEntry]) -> Vec<String> {
    let is_directory = |entry: &&MergeEntry| matches!(entry.kind, MergeKind::Directory { .. });
    let names = entries.iter().filter(is_directory);
    names.map(|entry| entry.name.clone()).collect()
}
