//! The entries that a walk of a tree returns, and their relative paths.

use std::os::unix::fs::MetadataExt as _;

use arustio_types::Timestamp;
use arustio_types::meta::FileStatus;

/// The type of a [`TreeEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreeKind {
    /// A regular file, or a symbolic link that is not followed.
    File,
    /// A directory.
    Directory,
    /// A special file such as a pipe or a device. It can be read or written, but is never replaced.
    Stream,
}

/// Selects whether a walk follows local symbolic links and enters other mounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Follows local symbolic links and enters other mounts.
    All,
    /// Enters other mounts, but does not follow symbolic links.
    NoLinks,
    /// Neither follows symbolic links nor enters other mounts.
    SameMount,
}

impl Scope {
    /// Returns the scope for walking the source of a copy: other mounts are entered, and symbolic
    /// links are followed unless `keep_links` is set.
    pub(crate) fn of_source(keep_links: bool) -> Self {
        if keep_links { Self::NoLinks } else { Self::All }
    }
}

/// The metadata of a file or directory in a local or namespace tree.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TreeEntry {
    /// The path relative to the top of the tree. It is empty for the top itself.
    pub path: String,
    /// Whether the entry is a file, a directory or a special file.
    pub kind: TreeKind,
    /// The size of a file, in bytes.
    pub size: u64,
    /// The mtime: when the content last changed.
    pub modified: Timestamp,
    /// The permission bits, masked with `0o777`.
    pub mode: u32,
    /// The ctime: the last change of content, attributes or name.
    pub changed: Timestamp,
    /// Whether the entry is a mount point. For local directories, only walks set this.
    pub mount_point: bool,
    /// Whether the path is a local symbolic link that was followed, so that the entry describes the
    /// link's target.
    pub followed_link: bool,
    /// The link's target if the entry is a symbolic link, or `None` otherwise.
    pub target: Option<String>,
}

impl TreeEntry {
    pub(crate) fn from_metadata(path: String, metadata: &std::fs::Metadata) -> Self {
        let kind = match metadata.file_type() {
            kind if kind.is_dir() => TreeKind::Directory,
            kind if kind.is_file() || kind.is_symlink() => TreeKind::File,
            _ => TreeKind::Stream,
        };
        let modified = metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000;
        Self {
            path,
            kind,
            size: metadata.len(),
            modified: Timestamp::from_millis(modified),
            mode: metadata.mode() & 0o777,
            changed: Timestamp::from_millis(
                metadata.ctime() * 1000 + metadata.ctime_nsec() / 1_000_000,
            ),
            mount_point: false,
            followed_link: false,
            target: None,
        }
    }

    pub(crate) fn from_status(path: String, status: &FileStatus) -> Self {
        Self {
            path,
            kind: if status.is_dir() {
                TreeKind::Directory
            } else {
                TreeKind::File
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

/// Returns the directories above a relative path, outermost first.
pub(crate) fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').map(|(end, _)| &path[..end])
}

/// Returns whether the relative `path` is strictly below `ancestor`. An empty `ancestor` is the top
/// directory, which contains every path.
pub(crate) fn is_below(path: &str, ancestor: &str) -> bool {
    ancestor.is_empty()
        || path
            .strip_prefix(ancestor)
            .is_some_and(|rest| rest.starts_with('/'))
}
