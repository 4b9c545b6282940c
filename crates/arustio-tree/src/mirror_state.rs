//! What a mirror learns from comparing its source and target, and needs to decide on deletions.

use std::collections::HashSet;

use crate::entry::{TreeEntry, TreeKind, is_below};
use crate::name_list::NameList;

/// The results of a comparison. Entries of both sides must be recorded in walk order.
#[derive(Debug)]
pub(crate) struct ComparisonState {
    /// The entries that exist only in the target and are to be deleted. If directories are deleted
    /// entry by entry, each directory is listed after its contents.
    pub(crate) extra: NameList,
    /// The source directories whose copies have extra entries.
    pub(crate) dirs_with_extra: NameList,
    /// The number of files in the source.
    pub(crate) files: u64,
    /// The number of source files that are already up to date in the target.
    pub(crate) unchanged: u64,
    /// The paths that are a file on one side and a directory on the other. They are copied after
    /// the conflicting target entries have been deleted.
    pub(crate) replaced: HashSet<String>,
    /// The source directories around the walk's position, outermost first, and whether each one is in
    /// `dirs_with_extra`.
    open_dirs: Vec<(String, bool)>,
    /// The source roots around the walk's position, outermost first.
    open_roots: Vec<SourceRoot>,
    /// Whether the walk has left a root that [`SourceRoot::is_emptied`].
    left_emptied_root: bool,
}

/// A source directory that may be empty only because its data is unavailable: the top directory
/// or a mount point.
#[derive(Debug, Default)]
struct SourceRoot {
    path: String,
    /// Whether it has files outside the mounts below it.
    has_files: bool,
    /// Whether the target has entries under this root's path that the mirror would delete.
    has_extra: bool,
}

impl SourceRoot {
    fn contains(&self, path: &str) -> bool {
        self.path == path || is_below(path, &self.path)
    }

    /// Returns whether this root has no files, while its copy has entries to delete.
    fn is_emptied(&self) -> bool {
        self.has_extra && !self.has_files
    }
}

impl Default for ComparisonState {
    fn default() -> Self {
        Self {
            extra: NameList::default(),
            dirs_with_extra: NameList::default(),
            files: 0,
            unchanged: 0,
            replaced: HashSet::new(),
            open_dirs: Vec::new(),
            open_roots: vec![SourceRoot::default()],
            left_emptied_root: false,
        }
    }
}

impl ComparisonState {
    /// Counts an entry of the source.
    pub(crate) fn record_source(&mut self, source: &TreeEntry) {
        while let Some(root) = self.open_roots.pop_if(|root| !root.contains(&source.path)) {
            self.left_emptied_root |= root.is_emptied();
        }
        if source.kind == TreeKind::Directory {
            if source.mount_point {
                self.open_roots.push(SourceRoot {
                    path: source.path.clone(),
                    ..SourceRoot::default()
                });
            }
            self.open_dirs
                .retain(|(dir, _)| is_below(&source.path, dir));
            self.open_dirs.push((source.path.clone(), false));
            return;
        }
        self.files += 1;
        if let Some(root) = self.open_roots.last_mut() {
            root.has_files = true;
        }
    }

    /// Schedules the deletion of the target's entry at `path`, and records which directory and root of
    /// the source lack it.
    pub(crate) fn record_extra(&mut self, path: &str, kind: TreeKind) {
        self.extra.push(path, kind);
        if let Some(root) = self.open_roots.iter_mut().rfind(|root| root.contains(path)) {
            root.has_extra = true;
        }
        let parent = self
            .open_dirs
            .iter_mut()
            .rfind(|(dir, _)| is_below(path, dir));
        if let Some((dir, is_recorded)) = parent
            && !std::mem::replace(is_recorded, true)
        {
            self.dirs_with_extra.push(dir, TreeKind::Directory);
        }
    }

    /// Returns whether the top directory or a mount of the source has no files, while
    /// its copy has entries to delete.
    pub(crate) fn has_emptied_root(&self) -> bool {
        self.left_emptied_root || self.open_roots.iter().any(SourceRoot::is_emptied)
    }
}
