//! The sources and targets of tree operations, which can be on the local disk or in the namespace.

use std::path::{Path, PathBuf};
use std::time::Duration;

use arustio_client::{
    FileSystem, Freshness, FsError, ListOptions, MountControl, Result, StatOptions,
};
use arustio_types::meta::mount::MountEntry;
use arustio_types::{ErrorKind, FsPath, MountId};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::entry::{Scope, TreeEntry};
use crate::local;
use crate::pattern::Filter;

/// How long after the sync of a tree its walk can start without listing the store again.
const MAX_TIME_SINCE_SYNC: Duration = Duration::from_secs(86_400);

/// The path of a source or target, either on the local disk or in the Arustio namespace. It need
/// not exist.
#[derive(Debug, Clone, PartialEq, Eq, Hash, derive_more::Display)]
pub enum TreePath {
    /// A path on the local disk.
    #[display("{}", _0.display())]
    Local(PathBuf),
    /// A path in the Arustio namespace.
    Namespace(FsPath),
}

impl TreePath {
    /// Appends a relative path. An empty one returns this path unchanged.
    ///
    /// # Errors
    /// Returns `InvalidPath` if the result is not a valid namespace path.
    pub fn join(&self, relative: &str) -> Result<Self> {
        Ok(match self {
            _ if relative.is_empty() => self.clone(),
            Self::Local(path) => Self::Local(path.join(relative)),
            Self::Namespace(path) => Self::Namespace(path.join_relative(relative)?),
        })
    }

    /// Returns the metadata of this path, or `None` if it does not exist. Local symbolic links are
    /// followed.
    ///
    /// # Errors
    /// Returns any error of the lookup other than `NotFound`.
    pub async fn stat(&self, fs: &dyn FileSystem) -> Result<Option<TreeEntry>> {
        match self {
            Self::Local(path) => match std::fs::metadata(path) {
                Ok(metadata) => Ok(Some(TreeEntry::from_metadata(String::new(), &metadata))),
                Err(error) if is_missing(&error) => Ok(None),
                Err(error) => Err(local::local_error("stat", path, &error)),
            },
            Self::Namespace(path) => match fs
                .stat(path, StatOptions::new().freshness(Freshness::Strict))
                .await
            {
                Ok(status) => Ok(Some(TreeEntry::from_status(String::new(), &status))),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            },
        }
    }

    /// Returns a stream of all entries below this directory. Each directory comes before its
    /// contents, and siblings are sorted bytewise.
    ///
    /// A local entry that cannot be read yields an error, and the walk continues. Local symbolic
    /// links are followed unless `keep_links` is set.
    pub(crate) fn walk(
        &self,
        fs: &dyn FileSystem,
        keep_links: bool,
    ) -> BoxStream<'static, Result<TreeEntry>> {
        self.walk_with(fs, Scope::of_source(keep_links), &Filter::default())
    }

    /// Like [`walk`](Self::walk), but enters only what `scope` allows. Local directories that
    /// `filter` prunes are returned but not entered.
    pub(crate) fn walk_with(
        &self,
        fs: &dyn FileSystem,
        scope: Scope,
        filter: &Filter,
    ) -> BoxStream<'static, Result<TreeEntry>> {
        let top = match self {
            Self::Local(path) => return local::walk(path.clone(), scope, filter.clone()),
            Self::Namespace(path) => path.clone(),
        };
        // The caller has synced the tree, so the walk continues that listing.
        let options = ListOptions::new()
            .freshness(Freshness::Recent)
            .elapsed(MAX_TIME_SINCE_SYNC)
            .recursive(true)
            .skip_mounts(scope == Scope::SameMount);
        let entries = fs.list(&top, options);
        entries
            .map_ok(move |status| {
                let relative = status.path.relative_to(&top).unwrap_or_default();
                TreeEntry::from_status(relative.to_owned(), &status)
            })
            .boxed()
    }

    /// Returns the last path component, which is the name that a copy into a directory gets.
    pub(crate) fn name(&self) -> Result<String> {
        match self {
            Self::Namespace(path) => Ok(path.name().unwrap_or_default().to_owned()),
            Self::Local(path) => {
                let mut full = path.clone();
                if full.file_name().is_none() {
                    // A path that ends in `.` or `..` has a file name only after it is
                    // canonicalized.
                    full = std::fs::canonicalize(path)
                        .map_err(|error| local::local_error("copy", path, &error))?;
                }
                match full.file_name().unwrap_or_default().to_str() {
                    Some(name) => Ok(name.to_owned()),
                    None => Err(local::not_utf8(path)),
                }
            }
        }
    }
}

fn is_missing(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::NotFound
}

/// Resolves paths to their physical location using the namespace's mounts. Two namespace paths, or
/// a namespace path and a local one, can refer to the same directory.
#[derive(Debug, Clone)]
pub(crate) struct StoreLocator(Vec<MountEntry>);

impl StoreLocator {
    pub(crate) async fn load(fs: &dyn MountControl) -> Result<Self> {
        fs.mounts().await.map(Self)
    }

    /// Returns the namespace's mount points that are strictly below `place`. There are none for a
    /// local path.
    pub(crate) fn nested(&self, place: &TreePath) -> Vec<FsPath> {
        let TreePath::Namespace(top) = place else {
            return Vec::new();
        };
        let paths = self.0.iter().map(|entry| &entry.spec.path);
        let nested = paths.filter(|path| *path != top && path.starts_with(top));
        nested.cloned().collect()
    }

    /// Returns the namespace's mounts that contain `place` or are below it, in path order. There are
    /// none for a local path.
    pub(crate) fn serving(&self, place: &TreePath) -> Vec<MountId> {
        let TreePath::Namespace(top) = place else {
            return Vec::new();
        };
        let is_related = |entry: &&MountEntry| {
            entry.spec.path.starts_with(top) || top.starts_with(&entry.spec.path)
        };
        self.0
            .iter()
            .filter(is_related)
            .map(|entry| entry.id)
            .collect()
    }

    /// Returns whether the physical location of `inner` is at or below that of `outer`.
    pub(crate) fn contains(&self, outer: &TreePath, inner: &TreePath) -> bool {
        let outer = self.locate(outer);
        let inner = self.locate(inner);
        outer.0 == inner.0 && inner.1.starts_with(&outer.1)
    }

    /// Returns an identifier of the store that holds `place`, and the path within that store. The
    /// identifier is empty for the local disk.
    pub(crate) fn locate(&self, place: &TreePath) -> (String, PathBuf) {
        let path = match place {
            TreePath::Local(path) => return (String::new(), resolve_existing_prefix(path)),
            TreePath::Namespace(path) => path,
        };
        let enclosing = self
            .0
            .iter()
            .filter(|entry| path.starts_with(&entry.spec.path));
        let Some(mount) = enclosing.max_by_key(|entry| entry.spec.path.depth()) else {
            return ("the namespace".to_owned(), PathBuf::from(path.as_str()));
        };
        let relative = path.relative_to(&mount.spec.path).unwrap_or_default();
        let uri = &mount.spec.uri;
        if let Some(dir) = uri.strip_prefix("file://") {
            return (
                String::new(),
                resolve_existing_prefix(&Path::new(dir).join(relative)),
            );
        }
        let endpoint = mount.spec.options.get("endpoint");
        let (scheme, rest) = uri.split_once("://").unwrap_or(("", uri));
        let store = format!("{scheme} {}", endpoint.map_or("", String::as_str));
        (store, Path::new("/").join(rest).join(relative))
    }
}

/// Returns the absolute form of a local path, with symbolic links resolved in the part that exists.
fn resolve_existing_prefix(path: &Path) -> PathBuf {
    let full = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut missing = Vec::new();
    let mut existing = full.as_path();
    loop {
        if let Ok(canonical) = std::fs::canonicalize(existing) {
            return missing
                .iter()
                .rev()
                .fold(canonical, |path, name| path.join(name));
        }
        let (Some(name), Some(parent)) = (existing.file_name(), existing.parent()) else {
            return full;
        };
        missing.push(name.to_owned());
        existing = parent;
    }
}

/// Returns the error for a target that is the source itself or is inside it.
pub(crate) fn copy_into_itself_error(from: &TreePath, to: &TreePath) -> FsError {
    let message = format!(
        "the target {to} is the same as the source or overlaps it; choose a \
                           target outside the source"
    );
    FsError::new(ErrorKind::InvalidArgument, message)
        .during("copy")
        .at_text(&from.to_string())
}

/// Returns an empty walk, for a target that does not exist yet.
pub(crate) fn empty_walk() -> BoxStream<'static, Result<TreeEntry>> {
    stream::empty().boxed()
}
