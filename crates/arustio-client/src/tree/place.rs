//! The two sides of a copy: the local disk and the namespace.

use std::collections::HashSet;
use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use arustio_types::meta::FileStatus;
use arustio_types::meta::mount::MountEntry;
use arustio_types::{ErrorKind, FsPath, Timestamp};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::local;
use super::pattern::Filter;
use crate::error::{FsError, Result};
use crate::fs::{FileSystem, ListOptions, StatOptions};
use crate::mount_table::{SystemMount, join, system_mounts};

/// The longest chain of FUSE and overlay mounts that is followed. A `file://` store that is inside a
/// FUSE mount of the namespace can form a cycle.
pub(super) const MAX_MOUNT_CHAIN: usize = 4;

/// Where a tree or a file is, or will be.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Place {
    /// On the local disk.
    Local(PathBuf),
    /// In the namespace.
    Namespace(FsPath),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => write!(f, "{}", path.display()),
            Self::Namespace(path) => write!(f, "{path}"),
        }
    }
}

/// What stands at a place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeKind {
    /// A sequence of bytes that has a size.
    File,
    /// A set of names.
    Directory,
    /// A pipe or a device: bytes go into it or come out of it, and it stays what it is.
    Stream,
}

/// What a walk enters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Local symbolic links and other mounts.
    All,
    /// Other mounts, but no symbolic links.
    NoLinks,
    /// Neither symbolic links nor other mounts.
    SameMount,
}

impl Scope {
    /// Returns the scope for the source of a copy.
    pub(super) fn of_source(keep_links: bool) -> Self {
        if keep_links { Self::NoLinks } else { Self::All }
    }
}

/// A name of a tree.
#[derive(Debug, Clone)]
pub struct TreeEntry {
    /// Relative to the tree's top, which is empty.
    pub path: String,
    /// File or directory.
    pub kind: TreeKind,
    /// Bytes of a file.
    pub size: u64,
    /// When its content was last changed.
    pub modified: Timestamp,
    /// Permission bits.
    pub mode: u32,
    /// The ctime: the last change of content, attributes or name.
    pub changed: Timestamp,
    /// Another mount starts here. For local directories, only walks set it.
    pub mount_point: bool,
    /// The entry is what a local symbolic link at this path points to.
    pub followed_link: bool,
    /// It is a symbolic link, and leads here.
    pub target: Option<String>,
}

impl TreeEntry {
    pub(super) fn local(path: String, found: &std::fs::Metadata) -> Self {
        let kind = match found.file_type() {
            kind if kind.is_dir() => TreeKind::Directory,
            kind if kind.is_file() || kind.is_symlink() => TreeKind::File,
            _ => TreeKind::Stream,
        };
        let modified = found.mtime() * 1000 + found.mtime_nsec() / 1_000_000;
        Self {
            path,
            kind,
            size: found.len(),
            modified: Timestamp::from_millis(modified),
            mode: found.mode() & 0o777,
            changed: Timestamp::from_millis(found.ctime() * 1000 + found.ctime_nsec() / 1_000_000),
            mount_point: false,
            followed_link: false,
            target: None,
        }
    }

    pub(super) fn named(path: String, status: &FileStatus) -> Self {
        Self {
            path,
            kind: match status.is_dir() {
                true => TreeKind::Directory,
                false => TreeKind::File,
            },
            size: status.size,
            modified: status.modified,
            mode: status.mode & 0o777,
            changed: status.changed,
            mount_point: status.mount_point,
            followed_link: false,
            target: status.target.clone(),
        }
    }
}

impl Place {
    /// The place of a name below this one; of an empty one, this one.
    pub fn join(&self, relative: &str) -> Result<Self> {
        Ok(match self {
            _ if relative.is_empty() => self.clone(),
            Self::Local(path) => Self::Local(path.join(relative)),
            Self::Namespace(path) => Self::Namespace(path.join_relative(relative)?),
        })
    }

    /// What stands there; links of the local disk are followed.
    pub async fn look(&self, fs: &dyn FileSystem) -> Result<Option<TreeEntry>> {
        match self {
            Self::Local(path) => match std::fs::metadata(path) {
                Ok(found) => Ok(Some(TreeEntry::local(String::new(), &found))),
                Err(error) if is_missing(&error) => Ok(None),
                Err(error) => Err(local::local_error("look at", path, &error)),
            },
            Self::Namespace(path) => match fs.stat(path, StatOptions::default()).await {
                Ok(status) => Ok(Some(TreeEntry::named(String::new(), &status))),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            },
        }
    }

    /// Everything below a directory, each directory before what is in it, names in the order of their
    /// bytes. What cannot be seen is an error, and the walk goes on behind it. Links of the local disk are
    /// followed, unless they are to be kept.
    pub fn walk(&self, fs: &dyn FileSystem, links: bool) -> BoxStream<'static, Result<TreeEntry>> {
        self.walk_with(fs, Scope::of_source(links), &Filter::default())
    }

    /// Like [`walk`](Self::walk), but enters only what `scope` allows. Local directories that
    /// `filter` prunes are returned but not entered.
    pub(super) fn walk_with(
        &self,
        fs: &dyn FileSystem,
        scope: Scope,
        filter: &Filter,
    ) -> BoxStream<'static, Result<TreeEntry>> {
        let top = match self {
            Self::Local(path) => return local::walk(path.clone(), scope, filter.clone()),
            Self::Namespace(path) => path.clone(),
        };
        let options = ListOptions {
            recursive: true,
            skip_mounts: scope == Scope::SameMount,
            ..ListOptions::default()
        };
        let entries = fs.list(&top, options);
        entries
            .map_ok(move |status| {
                let relative = status.path.relative_to(&top).unwrap_or_default();
                TreeEntry::named(relative.to_owned(), &status)
            })
            .boxed()
    }

    /// Its last name, which a copy into a directory keeps.
    pub(super) fn name(&self) -> Result<String> {
        match self {
            Self::Namespace(path) => Ok(path.name().unwrap_or_default().to_owned()),
            Self::Local(path) => {
                let mut full = path.clone();
                if full.file_name().is_none() {
                    // `.` and `..` have a name of their own only after that.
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

/// Where bytes really are: two places of the namespace, or one of them and one on the local disk, can be
/// the same folder.
#[derive(Debug, Clone)]
pub(super) struct Stores(Vec<MountEntry>);

impl Stores {
    pub(super) async fn of(fs: &dyn FileSystem) -> Result<Self> {
        fs.mounts().await.map(Self)
    }

    /// Returns the mount points strictly below a place of the namespace.
    pub(super) fn nested(&self, place: &Place) -> Vec<FsPath> {
        let Place::Namespace(top) = place else {
            return Vec::new();
        };
        let paths = self.0.iter().map(|entry| &entry.spec.path);
        let nested = paths.filter(|path| *path != top && path.starts_with(top));
        nested.cloned().collect()
    }

    /// Returns the mount points of the namespace and the operating system that are strictly below a
    /// place, relative to it. A `file://` store and a FUSE mount show them as ordinary directories.
    ///
    /// A FUSE mount at a path for which `is_pruned` returns `true` is not queried, since it may hang.
    pub(super) fn mount_points(
        &self,
        top: &Place,
        is_pruned: impl Fn(&str) -> bool,
    ) -> Result<HashSet<String>> {
        let mut points = Vec::new();
        // Each place appears at a path relative to `top`, behind a number of FUSE mounts.
        let mut queue = vec![(top.clone(), PathBuf::new(), 0)];
        while let Some((place, at, chain)) = queue.pop() {
            let mut stores = vec![(place.clone(), at.clone())];
            if let Place::Namespace(path) = &place {
                for nested in self.nested(&place) {
                    let at = at.join(nested.relative_to(path).unwrap_or_default());
                    points.push(at.clone());
                    stores.push((Place::Namespace(nested), at));
                }
            }
            for (place, at) in stores {
                let (store, path) = self.locate(&place);
                if !store.is_empty() {
                    continue;
                }
                for mount in read_mount_table(top)? {
                    let (at, inside) = if let Ok(inside) = path.strip_prefix(&mount.path) {
                        (at.clone(), inside)
                    } else if let Ok(below) = mount.path.strip_prefix(&path) {
                        points.push(at.join(below));
                        (at.join(below), Path::new(""))
                    } else {
                        continue;
                    };
                    if chain < MAX_MOUNT_CHAIN
                        && !at
                            .to_str()
                            .is_some_and(|at| !at.is_empty() && is_pruned(at))
                        && let Some(shown) = shown_by_fuse(&mount, inside)
                    {
                        queue.push((shown, at, chain + 1));
                    }
                }
            }
        }
        let text = |point: PathBuf| point.into_os_string().into_string().ok();
        Ok(points.into_iter().filter_map(text).collect())
    }

    /// Whether `inner` lies in `outer`, or is it.
    pub(super) fn contains(&self, outer: &Place, inner: &Place) -> bool {
        let (outer, inner) = (self.locate(outer), self.locate(inner));
        outer.0 == inner.0 && inner.1.starts_with(&outer.1)
    }

    /// The store, and the path in it.
    pub(super) fn locate(&self, place: &Place) -> (String, PathBuf) {
        let path = match place {
            Place::Local(path) => return (String::new(), resolved(path)),
            Place::Namespace(path) => path,
        };
        let above = self
            .0
            .iter()
            .filter(|entry| path.starts_with(&entry.spec.path));
        let Some(mount) = above.max_by_key(|entry| entry.spec.path.depth()) else {
            return ("the namespace".to_owned(), PathBuf::from(path.as_str()));
        };
        let relative = path.relative_to(&mount.spec.path).unwrap_or_default();
        let uri = &mount.spec.uri;
        if let Some(folder) = uri.strip_prefix("file://") {
            return (String::new(), resolved(&Path::new(folder).join(relative)));
        }
        let endpoint = mount.spec.options.get("endpoint");
        let (scheme, rest) = uri.split_once("://").unwrap_or(("", uri));
        let store = format!("{scheme} {}", endpoint.map_or("", String::as_str));
        (store, Path::new("/").join(rest).join(relative))
    }
}

/// Returns the place in the namespace that `mount` shows at the relative path `inside`, if it is an
/// Arustio FUSE mount.
pub(super) fn shown_by_fuse(mount: &SystemMount, inside: &Path) -> Option<Place> {
    let path = join(&mount.current_namespace_path()?, inside);
    FsPath::new(path.to_str()?).ok().map(Place::Namespace)
}

/// Reads the operating system's mount table. `place` is only used in the error.
pub(super) fn read_mount_table(place: &Place) -> Result<Vec<SystemMount>> {
    system_mounts().map_err(|error| {
        let message = format!("cannot read /proc/self/mountinfo ({error}); mount /proc first");
        FsError::new(ErrorKind::Unavailable, message)
            .during("find the mounts in")
            .at_text(&place.to_string())
    })
}

/// Returns the directories above a relative path, outermost first.
pub(super) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// A local path without links, as far as it exists.
fn resolved(path: &Path) -> PathBuf {
    let full = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut missing = Vec::new();
    let mut there = full.as_path();
    loop {
        if let Ok(found) = std::fs::canonicalize(there) {
            return missing
                .iter()
                .rev()
                .fold(found, |path, name| path.join(name));
        }
        let (Some(name), Some(parent)) = (there.file_name(), there.parent()) else {
            return full;
        };
        missing.push(name.to_owned());
        there = parent;
    }
}

/// Whether a relative path lies below another one.
pub(super) fn is_below(path: &str, above: &str) -> bool {
    above.is_empty()
        || path
            .strip_prefix(above)
            .is_some_and(|rest| rest.starts_with('/'))
}

/// The refusal of what would have to be inside itself.
pub(super) fn into_itself(from: &Place, to: &Place) -> FsError {
    let message = format!("{to} lies in it, or is the same; choose a target beside it");
    FsError::new(ErrorKind::InvalidArgument, message)
        .during("copy")
        .at_text(&from.to_string())
}

/// A stream of what is there already, for sides that have nothing.
pub(super) fn nothing() -> BoxStream<'static, Result<TreeEntry>> {
    stream::empty().boxed()
}
