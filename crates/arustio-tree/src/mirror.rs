//! Mirrors a source tree to a target by copying only what differs.
//!
//! Both sides are walked in the same order and compared entry by entry, so only the paths to delete
//! are kept in memory (`NameList`). Deletions start after everything has been copied. Nothing is
//! deleted if part of the source could not be read, or if the source is empty, which is how an
//! unmounted disk appears.
//!
//! Both sides are synced with their stores first. The walk of the target never follows a symbolic
//! link or enters another mount, and nothing is written or deleted behind either. A mirror that
//! deletes also rejects a link to a directory in the source, and the operating system's mounts below
//! either side.
//!
//! A target file that is a directory in the source, or the reverse, is deleted with the extra
//! entries and under the same conditions. A second walk of the source then copies its replacement.

use std::cmp::Ordering;
use std::collections::{HashSet, VecDeque};

use arustio_client::{DeleteOptions, FsError, Result, SyncOptions};
use arustio_client_core::error::is_not_found;
use arustio_client_core::setters;
use arustio_types::meta::command::AttributeChange;
use arustio_types::{ErrorKind, FsPath};
use futures::stream::{self, BoxStream, Peekable};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use crate::copy::{CopySource, CopyStep, EmptyDirectories, file_step};
use crate::entry::{Scope, TreeEntry, TreeKind, ancestors, is_below};
use crate::identity::{SideIdentity, check_unchanged};
use crate::local::LocalRoot;
use crate::mirror_state::ComparisonState;
use crate::modes::DirectoryModes;
use crate::overlap::{MountSnapshot, mount_error};
use crate::pattern::Filter;
use crate::place::{TreePath, copy_into_itself_error, empty_walk};
use crate::plan::copy_error;
use crate::{JobOutcome, TreeEvent, TreeRunner, TreeSummary};

/// Options for [`TreeRunner::mirror`]. The default copies all new and changed files and deletes
/// nothing.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct MirrorOptions {
    /// Deletes target entries that do not exist in the source.
    pub delete: bool,
    /// Lets `delete` proceed even if the source, or a mount in it, has no files, or if the two
    /// sides could overlap through an overlay mount.
    pub force: bool,
    /// Reports what would be copied and deleted without changing anything.
    pub dry_run: bool,
    /// Compares files of equal size byte by byte instead of relying on their timestamps.
    pub checksum: bool,
    /// The include and exclude patterns that select the entries to mirror.
    pub filter: Filter,
}

setters!(MirrorOptions {
    delete: bool,
    force: bool,
    dry_run: bool,
    checksum: bool,
    filter: Filter,
});

type Walk = std::pin::Pin<Box<Peekable<BoxStream<'static, Result<TreeEntry>>>>>;

/// The action that a path needs to bring the target up to date.
#[derive(Debug)]
enum Difference {
    Copy(CopyStep),
    /// Both sides have a file of the same size, which is copied only if the contents differ.
    Compare {
        step: CopyStep,
        /// The relative path of the target file whose mtime should be updated if the contents are
        /// equal, or `None` if no update is needed.
        touch: Option<String>,
    },
}

/// The target of a mirror.
struct TargetSide<'a> {
    place: &'a TreePath,
    /// The open top directory of the target, if it is a local directory that existed when the
    /// mirror started.
    root: Option<LocalRoot>,
    /// Whether directories that exist only in the target are deleted recursively. This requires a
    /// target in the namespace with no filter and no nested mount.
    delete_trees: bool,
}

/// Merges the sorted walks of the source and the target into a sequence of differences.
struct Comparison<'a> {
    from: &'a TreePath,
    to: &'a TreePath,
    source: Walk,
    target: Walk,
    /// Detects empty source directories, so that they are created in the target. `None` with
    /// include patterns, where only directories that receive a file are created.
    empty: Option<EmptyDirectories>,
    ready: VecDeque<Result<Difference>>,
    state: &'a Mutex<ComparisonState>,
    options: &'a MirrorOptions,
    modes: &'a DirectoryModes<'a>,
    on_event: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    /// Whether directories that exist only in the target are deleted recursively instead of entry
    /// by entry.
    delete_trees: bool,
    /// The ancestor directories of the current target entry that exist only in the target,
    /// outermost first. Such a directory is deleted only if all of its contents are deleted.
    extra_dirs: Vec<String>,
    /// The path of a source directory that cannot be written because the target has a file, a link
    /// or a mount point there. It is paired with the error to report, if that has not been reported
    /// yet.
    blocked: Option<(String, Option<FsError>)>,
    /// The last target directory that must be deleted because the source has a file at its path.
    replaced_dir: Option<String>,
}

impl<'a> Comparison<'a> {
    fn new(
        from: &'a TreePath,
        side: &TargetSide<'a>,
        [source, target]: [BoxStream<'static, Result<TreeEntry>>; 2],
        state: &'a Mutex<ComparisonState>,
        options: &'a MirrorOptions,
        modes: &'a DirectoryModes<'a>,
        on_event: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    ) -> Self {
        let copies_directories = options.filter.selects_directory("");
        Self {
            from,
            to: side.place,
            source: filtered(source, &options.filter),
            // Not filtered: an excluded link still blocks writes below it.
            target: Box::pin(target.peekable()),
            empty: copies_directories.then(|| EmptyDirectories::new(side.place.clone())),
            ready: VecDeque::new(),
            state,
            options,
            modes,
            on_event,
            delete_trees: side.delete_trees,
            extra_dirs: Vec::new(),
            blocked: None,
            replaced_dir: None,
        }
    }

    fn differences(self) -> impl futures::Stream<Item = Result<Difference>> {
        stream::unfold(self, |mut comparison| async move {
            let next = comparison.next().await?;
            Some((next, comparison))
        })
    }

    /// Returns an error about the target entry at `path`.
    fn target_error(&self, kind: ErrorKind, path: &str, message: &str) -> FsError {
        let place = self.to.join(path);
        place.map_or_else(|error| error, |place| copy_error(kind, &place, message))
    }

    async fn next(&mut self) -> Option<Result<Difference>> {
        loop {
            if let Some(ready) = self.ready.pop_front() {
                return Some(ready);
            }
            let source = self.source.as_mut().peek().await;
            let target = self.target.as_mut().peek().await;
            let order = match (source, target) {
                (None, None) => {
                    self.close_extra_dirs("");
                    let last = self.empty.as_mut().and_then(EmptyDirectories::finish);
                    return last.map(|step| Ok(Difference::Copy(step)));
                }
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (_, Some(Err(_))) | (None, Some(_)) => Ordering::Greater,
                (Some(Ok(source)), Some(Ok(target))) => walk_order(&source.path, &target.path),
            };
            let source = match order {
                Ordering::Greater => None,
                Ordering::Less | Ordering::Equal => self.source.next().await,
            };
            let target = match order {
                Ordering::Less => None,
                Ordering::Equal | Ordering::Greater => self.target.next().await,
            };
            match (source.transpose(), target.transpose()) {
                (Err(error), _) | (_, Err(error)) => return Some(Err(error)),
                (Ok(None), Ok(Some(_))) if !self.options.delete => {}
                (Ok(None), Ok(Some(target))) => self.record_extra(&target),
                (Ok(Some(source)), Ok(target)) => self.compare(&source, target.as_ref()),
                (Ok(None), Ok(None)) => {}
            }
        }
    }

    /// Records an entry that only the target has. A mount point or an excluded entry is kept.
    fn record_extra(&mut self, target: &TreeEntry) {
        self.close_extra_dirs(&target.path);
        let is_dir = target.kind == TreeKind::Directory;
        let is_excluded = if is_dir {
            self.options.filter.excludes_directory(&target.path)
        } else {
            !self.options.filter.selects(&target.path)
        };
        if target.mount_point || is_excluded {
            self.extra_dirs.clear();
            let contains = |dir: &mut String| *dir == target.path || is_below(&target.path, dir);
            if let Some(dir) = self.replaced_dir.take_if(contains) {
                let message = format!(
                    "the source has a file at this path, but the directory cannot be deleted because \
                     {} is excluded or a mount; move it away first",
                    target.path
                );
                let error = self.target_error(ErrorKind::IsADirectory, &dir, &message);
                self.ready.push_back(Err(error));
            }
            return;
        }
        let mut state = self.state.lock();
        if is_dir && !self.delete_trees {
            self.extra_dirs.push(target.path.clone());
        } else if !state.extra.is_in_last_directory(&target.path) {
            state.record_extra(&target.path, target.kind);
        }
    }

    /// Schedules the deletion of each target-only directory that the walk has finished, innermost
    /// first. A directory is finished if it does not contain `next`, the next path of the walk. With
    /// include patterns, a directory is deleted only if the mirror empties or replaces it.
    fn close_extra_dirs(&mut self, next: &str) {
        while let Some(dir) = self.extra_dirs.pop_if(|dir| !is_below(next, dir)) {
            let mut state = self.state.lock();
            let is_replaced = |top: &String| *top == dir || is_below(&dir, top);
            if self.options.filter.selects_directory(&dir)
                || state.extra.last_is_below(&dir)
                || self.replaced_dir.as_ref().is_some_and(is_replaced)
            {
                state.record_extra(&dir, TreeKind::Directory);
            } else {
                self.extra_dirs.clear();
            }
        }
    }

    /// Schedules the replacement of a target file by a directory, or the reverse. Queues an error
    /// instead if deletion is not allowed.
    fn replace(&mut self, target: &TreeEntry) {
        let is_dir = target.kind == TreeKind::Directory;
        if self.options.delete {
            self.replaced_dir = is_dir.then(|| target.path.clone());
            self.state.lock().replaced.insert(target.path.clone());
            self.record_extra(target);
            return;
        }
        let (kind, message) = if is_dir {
            (
                ErrorKind::IsADirectory,
                "it is a directory, but a file in the source; allow deletions to replace it \
                 (library: `delete`, CLI: --delete)",
            )
        } else {
            (
                ErrorKind::NotADirectory,
                "it is a file, but a directory in the source; allow deletions to replace it \
                 (library: `delete`, CLI: --delete)",
            )
        };
        let error = self.target_error(kind, &target.path, message);
        self.ready.push_back(Err(error));
    }

    /// Returns whether `source` cannot be copied now, because the target has a conflicting entry at
    /// its path or at an ancestor. A conflicting entry is a link, a mount point, or a file where
    /// the source has a directory or the reverse. Unless the mirror replaces the conflicting entry,
    /// one error is queued for it.
    fn is_blocked(&mut self, source: &TreeEntry, target: Option<&TreeEntry>) -> bool {
        let is_dir = source.kind == TreeKind::Directory;
        if let Some(target) = target
            && is_dir
            && (target.mount_point || target.target.is_some())
        {
            let (kind, message) = if target.mount_point {
                (
                    ErrorKind::Unsupported,
                    "it is another mount; mirror into it separately",
                )
            } else {
                (
                    ErrorKind::NotADirectory,
                    "it is a symbolic link, and writing through links is not allowed; remove it \
                     first",
                )
            };
            let error = self.target_error(kind, &target.path, message);
            self.blocked = Some((source.path.clone(), Some(error)));
            if target.mount_point {
                return true;
            }
        } else if let Some(target) = target
            && is_dir != (target.kind == TreeKind::Directory)
        {
            let filter = &self.options.filter;
            if is_dir && (!filter.selects(&target.path) || filter.prunes(&source.path)) {
                let message =
                    "it is an excluded file, but a directory in the source; move it away first";
                let error = self.target_error(ErrorKind::NotADirectory, &target.path, message);
                self.blocked = Some((source.path.clone(), Some(error)));
            } else {
                self.replace(target);
                self.blocked = Some((source.path.clone(), None));
            }
        }
        match &mut self.blocked {
            Some((dir, error)) if *dir == source.path || is_below(&source.path, dir) => {
                if !is_dir || self.options.filter.selects_directory(&source.path) {
                    self.ready.extend(error.take().map(Err));
                }
                true
            }
            _ => false,
        }
    }

    fn compare(&mut self, source: &TreeEntry, target: Option<&TreeEntry>) {
        self.close_extra_dirs("");
        self.state.lock().record_source(source);
        let is_blocked = self.is_blocked(source, target);
        if is_blocked && source.kind != TreeKind::Directory {
            return;
        }
        let lazy = source.kind == TreeKind::Directory
            && !self.options.filter.selects_directory(&source.path);
        if !self.options.dry_run && !is_blocked {
            let visited = self.modes.visit(&source.path, source, lazy);
            self.ready.extend(visited.err().map(Err));
        }
        if let Some(empty) = self.empty.as_mut().filter(|_| !lazy) {
            let step = empty.advance(source, self.to).transpose();
            self.ready
                .extend(step.map(|step| step.map(Difference::Copy)));
            if target.is_some() || is_blocked {
                empty.mark_existing();
            }
        }
        if source.kind == TreeKind::Directory {
            return;
        }
        let mut state = self.state.lock();
        let step = file_step(self.from, self.to, source, target.is_some());
        match target {
            Some(target) if may_be_identical(source, target) => {
                let is_current = is_current(source, target);
                if source.target.is_some() || (is_current && !self.options.checksum) {
                    state.unchanged += 1;
                    (self.on_event)(TreeEvent::Unchanged(source.size));
                } else if target.modified < source.modified && !self.options.checksum {
                    self.ready.push_back(step.map(Difference::Copy));
                } else {
                    let touch = (!is_current).then(|| source.path.clone());
                    self.ready
                        .push_back(step.map(|step| Difference::Compare { step, touch }));
                }
            }
            _ => self.ready.push_back(step.map(Difference::Copy)),
        }
    }
}

/// Returns whether two entries have the same kind, size and link target. For symbolic links, that
/// means that they are identical.
fn may_be_identical(source: &TreeEntry, target: &TreeEntry) -> bool {
    let form = |entry: &TreeEntry| (entry.kind, entry.size);
    form(source) == form(target) && source.target == target.target
}

/// Returns whether the timestamps show that `target` is an up-to-date copy of `source`: the mtimes
/// are equal, and the target has the later ctime. Comparing ctimes detects a source file that was
/// replaced after the copy by another file with the same mtime.
fn is_current(source: &TreeEntry, target: &TreeEntry) -> bool {
    target.modified == source.modified && target.changed > source.changed
}

/// Compares relative paths in walk order: a directory comes before its contents, and siblings are
/// sorted bytewise.
fn walk_order(one: &str, other: &str) -> Ordering {
    one.split('/').cmp(other.split('/'))
}

impl TreeRunner<'_> {
    /// Makes the directory `to` match the directory `from` by copying new and changed files, and
    /// optionally deleting extra entries. Failures of individual entries are returned in the
    /// summary.
    ///
    /// # Errors
    /// An error means that nothing was changed. It is `NotFound` if the source does not exist,
    /// `NotADirectory` if either side is not a directory, and `InvalidArgument` if the two overlap
    /// or if deletions would cross a mount of the operating system.
    pub async fn mirror(
        &self,
        from: &TreePath,
        to: &TreePath,
        options: &MirrorOptions,
    ) -> Result<TreeSummary> {
        for side in [from, to] {
            if matches!(side, TreePath::Local(path) if path.as_os_str().is_empty()) {
                let message = "the local path is empty; use local:. for the current directory";
                return Err(FsError::new(ErrorKind::NotFound, message));
            }
        }
        let mounts = MountSnapshot::load(self.mounts).await?;
        let source_mounts = mounts.stores.nested(from);
        let has_mounts = !mounts.stores.nested(to).is_empty();
        let nested = source_mounts.iter().cloned().map(TreePath::Namespace);
        for source in nested.chain([from.clone()]) {
            if mounts.stores.contains(&source, to) || mounts.stores.contains(to, &source) {
                return Err(copy_into_itself_error(from, to));
            }
            mounts.reject_overlap(&source, to)?;
            if options.delete && !options.force {
                mounts.reject_overlay(&source, to)?;
            }
        }
        let mut has_valid_keys = false;
        for side in [from, to] {
            if let Some(path) = mounts.namespace_path(side)? {
                has_valid_keys |= self.refresh(&path).await? && side == from;
            }
        }
        let top = match from.stat(self.fs).await? {
            Some(entry) if entry.kind == TreeKind::Directory => entry,
            Some(_) => {
                let message = "it is not a directory; use cp to copy a single file";
                return Err(copy_error(ErrorKind::NotADirectory, from, message));
            }
            None => return Err(copy_error(ErrorKind::NotFound, from, "no such directory")),
        };
        let mut sides = Vec::new();
        let scope = Scope::of_source(self.preserve_links);
        if options.delete {
            for (place, scope) in [(from, scope), (to, Scope::SameMount)] {
                let identity = SideIdentity::read(self.fs, &mounts, place, scope, &options.filter);
                sides.push(identity.await?);
            }
        }
        // A walk starts listing immediately, so this comes first.
        let mut summary = TreeSummary::default();
        for mount in &source_mounts {
            if let Err(error) = self.refresh(mount).await {
                summary.record_failure(error);
            }
        }
        let source = from.walk_with(self.fs, scope, &options.filter);
        let source = reject_detours(source, from, to, mounts, options);
        let (target, root) = match (to.stat(self.fs).await?, to) {
            (Some(entry), _) if entry.kind != TreeKind::Directory => {
                let message = "it is not a directory";
                return Err(copy_error(ErrorKind::NotADirectory, to, message));
            }
            (Some(_), _) => {
                let root = match to {
                    TreePath::Local(path) => Some(LocalRoot::open(path)?),
                    TreePath::Namespace(_) => None,
                };
                let walk = to.walk_with(self.fs, Scope::SameMount, &options.filter);
                (walk, root)
            }
            (None, _) => (empty_walk(), None),
        };
        let modes = DirectoryModes::new(to, false);
        if !options.dry_run {
            modes.visit("", &top, !options.filter.selects_directory(""))?;
        }
        let side = TargetSide {
            place: to,
            delete_trees: options.filter.selects_all() && root.is_none() && !has_mounts,
            root,
        };
        let state = Mutex::new(ComparisonState::default());

        let walks = [source, target];
        let differences =
            Comparison::new(from, &side, walks, &state, options, &modes, self.on_event)
                .differences();
        let work = |difference| self.apply_difference(difference, &side, options, &state);
        let uncopied_keys = self.uncopied_keys(from, has_valid_keys).map(Err);
        self.run_jobs(differences.chain(uncopied_keys), &mut summary, work)
            .await;
        let mut state = state.into_inner();
        summary.unchanged = state.unchanged;
        let replaced = std::mem::take(&mut state.replaced);
        if state.extra.count() > 0 {
            let dirs = &state.dirs_with_extra;
            let checked =
                check_unchanged(self.fs, self.mounts, from, &sides, dirs, &options.filter).await;
            self.remove_extra(&side, state, checked, options, &mut summary)
                .await;
        }
        // After a failure, a mount or a link that was not deleted may be at one of these paths.
        if !replaced.is_empty() && summary.failed == 0 {
            let source = from.walk_with(self.fs, scope, &options.filter);
            let walks = [only_subtrees(source, replaced), empty_walk()];
            let state = Mutex::default();
            let comparison =
                Comparison::new(from, &side, walks, &state, options, &modes, self.on_event);
            let work = |difference| self.apply_difference(difference, &side, options, &state);
            self.run_jobs(comparison.differences(), &mut summary, work)
                .await;
        }
        modes.finish(self, &mut summary).await;
        Ok(summary)
    }

    /// Syncs a tree with its store, regardless of `sync.interval`. The path need not exist.
    /// Returns whether the listing has shown that all keys are valid paths.
    pub(crate) async fn refresh(&self, path: &FsPath) -> Result<bool> {
        match self
            .mounts
            .sync(path, SyncOptions::new().recursive(true))
            .await
        {
            Err(error) if !is_not_found(&error) => Err(error),
            synced => Ok(synced.is_ok_and(|it| it.directories > 0 && it.unusable == 0)),
        }
    }

    /// Sets the mtime of a target file to that of its identical source file, so that the next
    /// mirror run can skip comparing their contents. Errors are ignored, because they only cause
    /// the comparison to be repeated.
    async fn touch(
        &self,
        side: &TargetSide<'_>,
        name: &str,
        source: &CopySource,
        target: &CopySource,
    ) {
        let modified = source.entry().modified;
        if let CopySource::Namespace { reader, .. } = target {
            let status = reader.status();
            let change = AttributeChange {
                modified: Some(modified),
                ..AttributeChange::default()
            };
            let guard = status.guard();
            let _ = self
                .fs
                .update_attributes(
                    &status.path,
                    change,
                    AttributeChange::default(),
                    vec![guard],
                )
                .await;
        } else if let Some(root) = &side.root {
            let _ = root.set_modified(name, modified);
        }
    }

    async fn apply_difference(
        &self,
        difference: Difference,
        side: &TargetSide<'_>,
        options: &MirrorOptions,
        state: &Mutex<ComparisonState>,
    ) -> Result<JobOutcome> {
        let step = match difference {
            Difference::Copy(step) => step,
            Difference::Compare { step, touch } => {
                if let CopyStep::File { from, to, size, .. } = &step {
                    let _permit = self.acquire_permits(*size).await;
                    let mut source = self.open(from).await?;
                    let mut target = self.open(to).await?;
                    if Self::same_bytes(&mut source, &mut target).await? {
                        if let Some(name) = touch.filter(|_| !options.dry_run) {
                            self.touch(side, &name, &source, &target).await;
                        }
                        state.lock().unchanged += 1;
                        (self.on_event)(TreeEvent::Unchanged(size.unwrap_or_default()));
                        return Ok(JobOutcome::uncounted());
                    }
                }
                step
            }
        };
        if !options.dry_run {
            return self.step(step, true, true).await;
        }
        Ok(match step {
            CopyStep::File { to, size, .. } => {
                self.report_copied(&to, size.unwrap_or_default(), Default::default())
            }
            CopyStep::Directory { .. } => JobOutcome::uncounted(),
        })
    }

    async fn same_bytes(one: &mut CopySource, other: &mut CopySource) -> Result<bool> {
        let mut left = bytes::Bytes::new();
        let mut right = bytes::Bytes::new();
        loop {
            if left.is_empty() {
                left = one.next().await?.unwrap_or_default();
            }
            if right.is_empty() {
                right = other.next().await?.unwrap_or_default();
            }
            let common = left.len().min(right.len());
            if common == 0 {
                return Ok(left.is_empty() && right.is_empty());
            }
            if left.split_to(common) != right.split_to(common) {
                return Ok(false);
            }
        }
    }

    /// Deletes the entries that exist only in the target. As a safeguard, it deletes nothing and
    /// records a failure in three cases: `checked`, the result of checking that both sides are
    /// unchanged, is an error; the mirror had an earlier error; or the source or one of its mounts
    /// has no files and `force` is not set.
    async fn remove_extra(
        &self,
        side: &TargetSide<'_>,
        state: ComparisonState,
        checked: Result<()>,
        options: &MirrorOptions,
        summary: &mut TreeSummary,
    ) {
        let to = side.place;

        let check_error = checked.as_ref().err().map(FsError::kind);
        if let Err(error) = checked {
            summary.record_failure(error);
        }
        let skip_reason = match (summary.failed, state.files) {
            _ if check_error == Some(ErrorKind::Conflict) => {
                "the source or the target changed during the run"
            }
            _ if check_error.is_some() => {
                "the source or the target could not be checked for changes"
            }
            (0, 0) if !options.force => {
                "the source is empty; if that is intended, force the deletion \
                 (library: `force`, CLI: --force)"
            }
            (0, _) if state.has_emptied_root() && !options.force => {
                "a mount in the source is empty or has no selected files; if \
                 that is intended, force the deletion (library: `force`, CLI: --force)"
            }
            (0, _) => "",
            _ => "part of the source could not be read or copied",
        };
        if !skip_reason.is_empty() {
            summary.record_skipped_deletions(to, state.extra.count(), skip_reason);
            return;
        }
        let mut removed = TreeSummary::default();
        let leftover_keys = &Mutex::new(TreeSummary::default());
        let remove = |(name, kind): (String, TreeKind)| async move {
            let place = to.join(&name)?;
            let is_removed =
                options.dry_run || self.remove_one(side, &name, kind, leftover_keys).await?;
            if is_removed {
                (self.on_event)(TreeEvent::Removed(&place.to_string()));
            }
            Ok(JobOutcome {
                uncounted: !is_removed,
                ..JobOutcome::default()
            })
        };
        let is_file = |(_, kind): &(String, TreeKind)| *kind != TreeKind::Directory;
        let files = state.extra.iter().filter(is_file);
        match to {
            TreePath::Namespace(top) if !options.dry_run => {
                let paths = files.map(|(name, _)| top.join_relative(&name));
                self.remove_files(paths, &mut removed).await;
            }
            _ => {
                self.run_jobs(stream::iter(files.map(Ok)), &mut removed, remove)
                    .await;
            }
        }
        let directories = state.extra.iter().filter(|entry| !is_file(entry));
        if side.delete_trees {
            self.run_jobs(stream::iter(directories.map(Ok)), &mut removed, remove)
                .await;
        } else {
            for directory in directories {
                match remove(directory).await {
                    Ok(done) => removed.record_success(&done),
                    Err(error) => removed.record_failure(error),
                }
            }
        }
        summary.removed = removed.done;
        summary.add_failures(removed);
        summary.add_failures(std::mem::take(&mut leftover_keys.lock()));
        if state.extra.omitted() > 0 {
            let reason = "there are too many for one run; run the command again";
            summary.record_skipped_deletions(to, state.extra.omitted(), reason);
        }
    }

    /// Deletes one target entry and returns whether it no longer exists. A directory remains if it
    /// still contains entries, such as excluded ones.
    async fn remove_one(
        &self,
        side: &TargetSide<'_>,
        name: &str,
        kind: TreeKind,
        leftover_keys: &Mutex<TreeSummary>,
    ) -> Result<bool> {
        let recursive = kind == TreeKind::Directory && side.delete_trees;
        let removed = match (&side.place.join(name)?, &side.root) {
            (TreePath::Local(_), Some(root)) => root.remove(name, kind),
            (TreePath::Local(_), None) => return Ok(false),
            (TreePath::Namespace(path), _) => {
                let options = DeleteOptions::new().recursive(recursive).keep_parent(true);
                let deleted = self.fs.delete(path, options).await;
                deleted.map(|deleted| leftover_keys.lock().add_unusable(deleted))
            }
        };
        match removed {
            Err(error) if error.kind() == ErrorKind::NotEmpty && !recursive => Ok(false),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            removed => removed.map(|()| true),
        }
    }
}

/// Checks each followed link and each local mount point in the source `walk`. It becomes an error item
/// if it overlaps the target, or if it is a directory and the mirror deletes. The entries below it are
/// then dropped.
fn reject_detours(
    walk: BoxStream<'static, Result<TreeEntry>>,
    from: &TreePath,
    to: &TreePath,
    mounts: MountSnapshot,
    options: &MirrorOptions,
) -> BoxStream<'static, Result<TreeEntry>> {
    let from = from.clone();
    let to = to.clone();
    let MirrorOptions { filter, delete, .. } = options.clone();
    let check = move |entry: &TreeEntry| {
        let is_dir = entry.kind == TreeKind::Directory;
        let is_read = || {
            if is_dir {
                !filter.prunes(&entry.path)
            } else {
                filter.selects(&entry.path)
            }
        };
        let is_local_mount = entry.mount_point && matches!(from, TreePath::Local(_));
        if !((entry.followed_link || is_local_mount) && is_read()) {
            return Ok(());
        }
        let place = from.join(&entry.path)?;
        mounts.reject_overlap(&place, &to)?;
        if !(delete && is_dir) {
            Ok(())
        } else if entry.followed_link {
            let message = "it is a symbolic link to a directory, which a mirror that deletes does \
                           not follow; exclude it, or copy it as a link (library: `keep_links`, \
                           CLI: --links)";
            Err(copy_error(ErrorKind::InvalidArgument, &place, message))
        } else {
            Err(mount_error(&from, &entry.path))
        }
    };
    let mut rejected: Option<String> = None;
    let mut admit = move |entry: TreeEntry| {
        if rejected
            .as_ref()
            .is_some_and(|top| is_below(&entry.path, top))
        {
            return Ok(None);
        }
        check(&entry).inspect_err(|_| rejected = Some(entry.path.clone()))?;
        Ok(Some(entry))
    };
    walk.try_filter_map(move |entry| std::future::ready(admit(entry)))
        .boxed()
}

/// Drops the entries that are not at or below one of `tops`.
fn only_subtrees(
    walk: BoxStream<'static, Result<TreeEntry>>,
    tops: HashSet<String>,
) -> BoxStream<'static, Result<TreeEntry>> {
    let is_inside = move |entry: &TreeEntry| {
        let is_below_top = ancestors(&entry.path).any(|dir| tops.contains(dir));
        std::future::ready(is_below_top || tops.contains(&entry.path))
    };
    walk.try_filter(is_inside).boxed()
}

/// Drops the files that `filter` does not select from a walk. Directories are always kept.
fn filtered(walk: BoxStream<'static, Result<TreeEntry>>, filter: &Filter) -> Walk {
    let filter = filter.clone();
    let is_selected = move |entry: &TreeEntry| {
        std::future::ready(entry.kind == TreeKind::Directory || filter.selects(&entry.path))
    };
    Box::pin(walk.try_filter(is_selected).boxed().peekable())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn walk_order_puts_directory_contents_before_siblings() {
        let mut names = ["a.b", "a/x", "a", "b", "a/x/y", "a-"];
        names.sort_by(|one, other| walk_order(one, other));
        assert_eq!(names, ["a", "a/x", "a/x/y", "a-", "a.b", "b"]);
    }
}
