//! The model of the file system: a simple in-memory tree.
//!
//! The model has no sessions, listings, effects or caches. Its only knowledge of stores is which
//! directories they persist. An object store persists a directory that has a marker, or that
//! contains a file or a persisted directory. Any other directory is called an *empty implicit
//! directory* here, and disappears at the next sync.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::step::{ExternalChange, Step};

/// A mount of the model test, with the properties that the model depends on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TestMount {
    /// The mount point.
    pub(crate) path: &'static str,
    /// Whether the store is an object store instead of a local directory.
    is_object_store: bool,
    /// Whether every operation syncs with the store first (`sync.interval` is 0).
    pub(crate) always_sync: bool,
}

/// The mounts that every run of the model test creates. A nested mount comes after the mount that
/// contains it.
pub(crate) const MOUNTS: [TestMount; 5] = [
    mount("/s3", true, false),
    mount("/s3/in", true, false),
    mount("/now", true, true),
    mount("/disk", false, false),
    mount("/disk-now", false, true),
];

impl TestMount {
    /// Returns whether the store represents directories with marker objects instead of real ones.
    fn uses_markers(&self) -> bool {
        let is_data_lake = std::env::var("ARUSTIO_MODEL_STORE").is_ok_and(|it| it == "data-lake");
        // The nested mount is always a `mem://` store.
        self.is_object_store && (!is_data_lake || self.path == "/s3/in")
    }
}

const fn mount(path: &'static str, is_object_store: bool, always_sync: bool) -> TestMount {
    TestMount {
        path,
        is_object_store,
        always_sync,
    }
}

/// Returns the index in [`MOUNTS`] of the innermost mount that contains `path`, or `None` if it is
/// outside all mounts.
pub(crate) fn mount_index_of(path: &str) -> Option<usize> {
    let within = |mount: &TestMount| path == mount.path || is_below(path, mount.path);
    MOUNTS.iter().rposition(within)
}

/// A number from which a file's bytes are derived. No two files have the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Content(pub(crate) u32);

impl Content {
    /// The bit that marks a content number as the target of a symbolic link.
    pub(crate) const LINK: u32 = 1 << 31;

    /// Returns the link target, or `None` if this is the content of a regular file.
    pub(crate) fn target(self) -> Option<String> {
        let link = self.0 & Self::LINK != 0;
        link.then(|| format!("../{:07}", self.0 ^ Self::LINK))
    }

    /// Returns the length in bytes. Some files are empty or larger than a block, and consecutive
    /// numbers have different lengths.
    pub(crate) fn len(self) -> usize {
        if let Some(target) = self.target() {
            return target.len();
        }
        match self.0 % 32 {
            0 => 0,
            1 => 140_000 + self.0 as usize % 1000,
            _ => 8 + self.0 as usize % 2000,
        }
    }

    pub(crate) fn bytes(self) -> Vec<u8> {
        if let Some(target) = self.target() {
            return target.into_bytes();
        }
        let line = format!("{:07}.", self.0);
        let mut bytes = line.repeat(self.len().div_ceil(line.len())).into_bytes();
        bytes.truncate(self.len());
        bytes
    }
}

/// A file or directory in the model tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Node {
    File(Content),
    Dir {
        /// Whether the store persists the directory even if it is empty.
        explicit: bool,
    },
}

/// The expected result of a step that must fail and change nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rejected;

/// The expected state of the file system, by absolute path.
#[derive(Debug, Clone)]
pub(crate) struct Tree {
    pub(crate) nodes: BTreeMap<String, Node>,
}

impl Tree {
    /// Creates a tree that contains only the mount points.
    pub(crate) fn new() -> Self {
        let dir = |mount: &TestMount| (mount.path.to_owned(), Node::Dir { explicit: true });
        Self {
            nodes: MOUNTS.iter().map(dir).collect(),
        }
    }

    pub(crate) fn get(&self, path: &str) -> Option<Node> {
        match path {
            "/" => Some(Node::Dir { explicit: true }),
            path => self.nodes.get(path).copied(),
        }
    }

    pub(crate) fn file(&self, path: &str) -> Option<Content> {
        match self.get(path) {
            Some(Node::File(content)) => Some(content),
            _ => None,
        }
    }

    pub(crate) fn is_dir(&self, path: &str) -> bool {
        matches!(self.get(path), Some(Node::Dir { .. }))
    }

    /// Returns all entries under `path`, sorted by path.
    pub(crate) fn below(&self, path: &str) -> impl Iterator<Item = (&String, Node)> {
        let prefix = prefix(path);
        let names = self.nodes.range(prefix.clone()..);
        let names = names.take_while(move |(name, _)| name.starts_with(&prefix));
        names.map(|(name, node)| (name, *node))
    }

    /// Returns the directories that will disappear at the next sync of their store.
    pub(crate) fn empty_implicit_dirs(&self) -> BTreeSet<String> {
        let mut dirs = BTreeSet::new();
        for (path, node) in &self.nodes {
            let is_persisted = |(_, node): (&String, Node)| node != Node::Dir { explicit: false };
            if *node == (Node::Dir { explicit: false }) && !self.below(path).any(is_persisted) {
                dirs.insert(path.clone());
            }
        }
        dirs
    }

    /// Models a full sync of a mount by removing its empty implicit directories, which existed in
    /// the store only as prefixes of other keys.
    pub(crate) fn drop_empty_implicit_dirs(&mut self, mount_index: usize) {
        for path in self.empty_implicit_dirs() {
            if mount_index_of(&path) == Some(mount_index) {
                self.nodes.remove(&path);
            }
        }
    }

    /// Applies `step` to the model. A rejected step changes nothing.
    pub(crate) fn apply(&mut self, step: &Step) -> Result<(), Rejected> {
        match step {
            Step::Write {
                path,
                content,
                overwrite,
                parents,
                ..
            } => self.write(path, *content, *overwrite, *parents),
            Step::Mkdir {
                path,
                parents,
                exist_ok,
                ..
            } => self.mkdir(path, *parents, *exist_ok),
            Step::Rename {
                from,
                to,
                replace,
                parents,
                ..
            } => self.rename(from, to, *replace, *parents),
            Step::Delete {
                path, recursive, ..
            } => self.delete(path, *recursive),
            Step::External { changes, .. } => {
                for change in changes {
                    self.change(change);
                }
                Ok(())
            }
            Step::Read { path, .. } => self.file(path).map(|_| ()).ok_or(Rejected),
            Step::List { path, .. }
            | Step::Count { path, .. }
            | Step::Sync { path, .. }
            | Step::Free { path, .. }
            | Step::Load { path, .. } => self.get(path).map(|_| ()).ok_or(Rejected),
            Step::RestartClient { .. } => Ok(()),
        }
    }

    fn write(
        &mut self,
        path: &str,
        content: Content,
        overwrite: bool,
        parents: bool,
    ) -> Result<(), Rejected> {
        mount_index_of(path).ok_or(Rejected)?;
        match self.get(path) {
            Some(Node::File(_)) if overwrite => {}
            Some(_) => return Err(Rejected),
            None => self.ensure_parents(path, parents, false)?,
        }
        self.nodes.insert(path.to_owned(), Node::File(content));
        Ok(())
    }

    fn mkdir(&mut self, path: &str, parents: bool, exist_ok: bool) -> Result<(), Rejected> {
        match self.get(path) {
            Some(Node::Dir { .. }) if exist_ok => return Ok(()),
            Some(_) => return Err(Rejected),
            None => self.ensure_parents(path, parents, true)?,
        }
        self.nodes
            .insert(path.to_owned(), Node::Dir { explicit: true });
        Ok(())
    }

    fn rename(
        &mut self,
        from: &str,
        to: &str,
        replace: bool,
        parents: bool,
    ) -> Result<(), Rejected> {
        let source = self.get(from).ok_or(Rejected)?;
        if contains_mount_point(from) {
            return Err(Rejected);
        }
        if from == to {
            return Ok(());
        }
        if is_below(to, from) || mount_index_of(from) != mount_index_of(to) {
            return Err(Rejected);
        }
        match (source, self.get(to)) {
            (Node::File(_), Some(Node::File(_))) if replace => {}
            (_, Some(_)) => return Err(Rejected),
            (_, None) => self.ensure_parents(to, parents, true)?,
        }
        let below: Vec<_> = self.below(from).map(|(name, _)| name.clone()).collect();
        for name in below.iter().map(String::as_str).chain([from]) {
            if let Some(node) = self.nodes.remove(name) {
                let moved = format!("{to}{}", &name[from.len()..]);
                self.nodes.insert(moved, node);
            }
        }
        Ok(())
    }

    fn delete(&mut self, path: &str, recursive: bool) -> Result<(), Rejected> {
        self.get(path).ok_or(Rejected)?;
        let empty = self.below(path).next().is_none();
        if contains_mount_point(path) || !(empty || recursive) {
            return Err(Rejected);
        }
        self.remove_all(path);
        Ok(())
    }

    fn remove_all(&mut self, path: &str) {
        let below: Vec<_> = self.below(path).map(|(name, _)| name.clone()).collect();
        for name in below.iter().map(String::as_str).chain([path]) {
            self.nodes.remove(name);
        }
    }

    /// Creates the missing parent directories of `path`; `explicit` is whether the store persists
    /// them even when empty. Fails if an ancestor is a file, or if one is missing and
    /// `create_missing` is not set.
    fn ensure_parents(
        &mut self,
        path: &str,
        create_missing: bool,
        explicit: bool,
    ) -> Result<(), Rejected> {
        let missing: Vec<_> = ancestors(path)
            .filter(|dir| self.get(dir).is_none())
            .collect();
        let blocked = ancestors(path).any(|dir| self.file(dir).is_some());
        if blocked || !(create_missing || missing.is_empty()) {
            return Err(Rejected);
        }
        let explicit = explicit || mount_index_of(path).is_none_or(|at| !MOUNTS[at].uses_markers());
        for dir in missing {
            self.nodes.insert(dir.to_owned(), Node::Dir { explicit });
        }
        Ok(())
    }

    /// Returns whether an external writer can make `change` without creating a file and a directory
    /// with the same path.
    pub(crate) fn allows_change(&self, change: &ExternalChange) -> bool {
        let uses_markers = |path| mount_index_of(path).is_some_and(|at| MOUNTS[at].uses_markers());
        let blocked = |path| ancestors(path).any(|dir| self.file(dir).is_some());
        match change {
            ExternalChange::Put(path, _) => !self.is_dir(path) && !blocked(path),
            ExternalChange::Remove(path) => self.file(path).is_some(),
            ExternalChange::RemoveAll(path) => self.is_dir(path) && !contains_mount_point(path),
            ExternalChange::PutMarker(path) => {
                uses_markers(path) && self.file(path).is_none() && !blocked(path)
            }
        }
    }

    fn change(&mut self, change: &ExternalChange) {
        if !self.allows_change(change) {
            return;
        }
        match change {
            ExternalChange::Put(path, content) => {
                // This cannot fail, because `allows_change` has checked the ancestors.
                let _ = self.ensure_parents(path, true, false);
                self.nodes.insert(path.clone(), Node::File(*content));
            }
            ExternalChange::Remove(path) | ExternalChange::RemoveAll(path) => self.remove_all(path),
            ExternalChange::PutMarker(path) => {
                let _ = self.ensure_parents(path, true, false);
                self.nodes
                    .insert(path.clone(), Node::Dir { explicit: true });
            }
        }
    }
}

/// Returns whether `path` is strictly under `dir`.
pub(crate) fn is_below(path: &str, dir: &str) -> bool {
    path.starts_with(&prefix(dir)) && path != "/"
}

/// Returns whether `path` is the root, a mount point or an ancestor of one. Such a path cannot be
/// moved or deleted.
fn contains_mount_point(path: &str) -> bool {
    let holds = |mount: &TestMount| mount.path == path || is_below(mount.path, path);
    path == "/" || MOUNTS.iter().any(holds)
}

fn prefix(dir: &str) -> String {
    format!("{}/", dir.trim_end_matches('/'))
}

/// Returns the ancestors of `path`, excluding the root.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/')
        .filter(|(at, _)| *at > 0)
        .map(|(at, _)| &path[..at])
}
