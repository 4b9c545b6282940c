//! Resolves a path to an inode and its mount, in the state that the current command sees.
//!
//! Resolution walks the directory entries from the root. A mount point is a directory whose record
//! refers to a mount. The last one on the path determines where the path's objects are stored (the
//! longest prefix wins).

use std::sync::Arc;

use arustio_types::meta::FileKind;
use arustio_types::meta::command::Rejection;
use arustio_types::meta::mount::MountEntry;
use arustio_types::path::MAX_PATH;
use arustio_types::{ErrorKind, FileId, FsPath, InodeId, LogIndex, MountId, Timestamp, UfsKey};

use super::txn::{Read, Step, Txn};
use crate::engine::record::{DentryRecord, DirRecord, FileRecord, InodeRecord, Loaded, Parent};
use crate::error::StateMachineError;

/// The mount that contains a path, with what is needed to map between paths and object keys.
#[derive(Debug, Clone)]
pub(crate) struct MountContext {
    pub(crate) entry: Arc<MountEntry>,
    /// The enclosing directory whose objects are still being moved, if any.
    origin: Option<Arc<MoveOrigin>>,
}

/// A directory that has been renamed in the namespace while its objects still have their old keys.
#[derive(Debug)]
struct MoveOrigin {
    /// The directory's new path.
    dir: FsPath,
    /// The key prefix that the directory had before the rename, which its objects still have.
    prefix: UfsKey,
    /// The directory's ctime, which is not earlier than the rename.
    changed: Timestamp,
}

impl MountContext {
    pub(crate) fn new(entry: MountEntry) -> Self {
        Self {
            entry: Arc::new(entry),
            origin: None,
        }
    }

    pub(crate) fn id(&self) -> MountId {
        self.entry.id
    }

    /// Returns `true` if the store has real directories, which exist independently of their
    /// contents and can be deleted only when empty.
    pub(crate) fn directories_are_real(&self) -> bool {
        self.entry.spec.has_real_directories()
    }

    /// Updates this context when path resolution descends into `dir`. If the directory was renamed
    /// and its objects are still being moved, its `record` has their old key prefix.
    fn enter_dir(&mut self, dir: &FsPath, record: &DirRecord) {
        if let Some(prefix) = &record.origin {
            self.origin = Some(Arc::new(MoveOrigin {
                dir: dir.clone(),
                prefix: prefix.clone(),
                changed: record.attributes.changed,
            }));
        }
    }

    /// Returns the directory, at or above the resolved path, whose objects are still being moved.
    pub(crate) fn moving_dir(&self) -> Option<&FsPath> {
        self.origin.as_ref().map(|origin| &origin.dir)
    }

    /// Returns the `last_modified` of a file whose inode has the value `stored`. A large directory
    /// move updates that value only when it reaches the file, and gives it an explicit key.
    pub(crate) fn last_modified(&self, stored: Timestamp, has_explicit_key: bool) -> Timestamp {
        let origin = self.origin.as_ref().filter(|_| !has_explicit_key);
        origin.map_or(stored, |origin| stored.max(origin.changed))
    }

    /// Returns the current object key of a file whose inode stores no explicit key. This is the old
    /// key while an enclosing directory is being moved.
    pub(crate) fn current_file_key(&self, path: &FsPath) -> UfsKey {
        self.key_before_move(path, "")
            .unwrap_or_else(|| self.file_key(path))
    }

    /// Returns the key prefix that the objects under the directory `path` currently have, which is
    /// also the key of its marker object. While the directory or an ancestor is being moved, this
    /// is the prefix from before the move. Does not apply to inodes that store an explicit key.
    pub(crate) fn current_dir_key(&self, path: &FsPath) -> UfsKey {
        self.key_before_move(path, "/")
            .unwrap_or_else(|| self.dir_key(path))
    }

    fn key_before_move(&self, path: &FsPath, suffix: &str) -> Option<UfsKey> {
        let origin = self.origin.as_ref()?;
        let prefix = &origin.prefix;
        match path.relative_to(&origin.dir)? {
            "" => Some(prefix.clone()),
            relative => Some(UfsKey::new(&format!("{prefix}{relative}{suffix}"))),
        }
    }

    /// Returns `path` relative to the mount point, which is also the key of a file at that path.
    pub(crate) fn relative<'p>(&self, path: &'p FsPath) -> &'p str {
        path.relative_to(&self.entry.spec.path).unwrap_or_default()
    }

    pub(crate) fn file_key(&self, path: &FsPath) -> UfsKey {
        UfsKey::new(self.relative(path))
    }

    /// Returns the key prefix of a directory's contents, which is also the key of the marker object
    /// that represents the directory. It is empty for the mount point.
    pub(crate) fn dir_key(&self, path: &FsPath) -> UfsKey {
        match self.relative(path) {
            "" => UfsKey::new(""),
            relative => UfsKey::new(&format!("{relative}/")),
        }
    }

    /// Rejects a path whose object key the store cannot hold, because store operations on it could
    /// never complete.
    pub(crate) fn check_new_key(&self, path: &FsPath, kind: FileKind) -> Result<(), Rejection> {
        let key = match kind {
            FileKind::Directory => self.dir_key(path),
            _ => self.file_key(path),
        };
        let spec = &self.entry.spec;
        if spec.uri.starts_with("az://")
            && let Some(reason) = arustio_types::azure_keys::rejection_reason(&key)
        {
            let message = format!("{reason}; choose another name");
            return Err(Rejection::on(ErrorKind::InvalidArgument, path, message));
        }
        spec.check_key_len(path, key.as_str().len())
    }

    /// Returns the path of the file or directory with this key, or `None` if the key is not a valid
    /// path.
    pub(crate) fn path_of(&self, key: &UfsKey) -> Option<FsPath> {
        let relative = key.as_str();
        let relative = relative.strip_suffix('/').unwrap_or(relative);
        self.entry.spec.path.join_relative(relative).ok()
    }
}

/// Returns `true` if `key` is the object key that corresponds to `path`. While an enclosing
/// directory is being moved, the key from before the move is accepted too.
pub(crate) fn is_expected_key(txn: &Txn<'_>, path: &FsPath, key: &UfsKey) -> Read<bool> {
    let Resolution::Exists(resolved) = find(txn, path)? else {
        return Ok(false);
    };
    let expected = resolved
        .mount_ctx
        .as_ref()
        .map(|mount_ctx| match resolved.inode {
            InodeRecord::File(_) => [mount_ctx.file_key(path), mount_ctx.current_file_key(path)],
            InodeRecord::Dir(_) => [mount_ctx.dir_key(path), mount_ctx.current_dir_key(path)],
        });
    Ok(expected.is_some_and(|expected| expected.contains(key)))
}

/// An existing file or directory, with its path, inode and mount.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedPath {
    pub(crate) path: FsPath,
    pub(crate) id: InodeId,
    pub(crate) inode: InodeRecord,
    /// The log index of the last change to the directory entry, or 0 for the root.
    pub(crate) changed_at: LogIndex,
    /// The parent directory, or `None` for `/`.
    pub(crate) parent: Option<InodeId>,
    pub(crate) mount_ctx: Option<MountContext>,
}

impl ResolvedPath {
    /// Returns whether the path is in a mount whose store never changes.
    pub(crate) fn is_immutable(&self) -> bool {
        let mount_ctx = self.mount_ctx.as_ref();
        mount_ctx.is_some_and(|mount_ctx| mount_ctx.entry.spec.is_immutable())
    }

    pub(crate) fn file_id(&self) -> FileId {
        self.inode.file_id(self.id)
    }

    /// Returns the pointer to this entry in its parent, or `None` for the root.
    pub(crate) fn parent_pointer(&self) -> Option<Parent> {
        Some(Parent {
            dir: self.parent?,
            name: self.path.name()?.to_owned(),
        })
    }

    pub(crate) fn dir(&self) -> Option<&DirRecord> {
        match &self.inode {
            InodeRecord::Dir(dir) => Some(dir),
            InodeRecord::File(_) => None,
        }
    }

    pub(crate) fn file(&self) -> Option<&FileRecord> {
        match &self.inode {
            InodeRecord::File(file) => Some(file),
            InodeRecord::Dir(_) => None,
        }
    }

    /// Returns `key` if it must be stored explicitly in the inode of `path`, or `None` if it equals
    /// the key derived from the path. While an enclosing directory is being moved, the derived key
    /// is the one from before the move. `path` must be this path or a descendant.
    pub(crate) fn key_to_record(&self, path: &FsPath, key: &UfsKey) -> Option<UfsKey> {
        let derived = self.mount_ctx.as_ref().map(|mount_ctx| {
            if key.as_str().ends_with('/') {
                mount_ctx.current_dir_key(path)
            } else {
                mount_ctx.current_file_key(path)
            }
        });
        (derived.as_ref() != Some(key)).then(|| key.clone())
    }

    /// Returns the log index at which this directory appeared at its path, if its store may have
    /// entries that it has not loaded.
    pub(crate) fn unloaded_since(&self) -> Option<LogIndex> {
        let dir = self.mount_ctx.as_ref().and(self.dir())?;
        (dir.loaded != Loaded::Complete).then(|| dir.listed_since.max(self.changed_at))
    }

    pub(crate) fn is_mount_point(&self) -> bool {
        self.dir().is_some_and(|dir| dir.mount.is_some())
    }
}

/// A path that does not exist, split into its deepest existing directory and the missing
/// components.
#[derive(Debug, Clone)]
pub(crate) struct MissingPath {
    /// The deepest directory of the path that exists.
    pub(crate) dir: ResolvedPath,
    /// The path components that do not exist, starting with the one that `dir` does not contain.
    pub(crate) names: Vec<String>,
}

impl MissingPath {
    /// Returns the first missing component.
    pub(crate) fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    /// Returns `true` if only the last component is missing.
    pub(crate) fn parent_exists(&self) -> bool {
        self.names.len() == 1
    }
}

/// The result of resolving a path.
#[derive(Debug, Clone)]
pub(crate) enum Resolution {
    Exists(ResolvedPath),
    MissingPath(MissingPath),
    /// An ancestor of the path is this file instead of a directory.
    Blocked(ResolvedPath),
}

impl Resolution {
    /// Returns the last component of the path that exists, which determines the path's mount.
    pub(crate) fn deepest(&self) -> &ResolvedPath {
        match self {
            Self::Exists(resolved) | Self::Blocked(resolved) => resolved,
            Self::MissingPath(missing) => &missing.dir,
        }
    }
}

/// Resolves the root of the namespace.
pub(crate) fn root(txn: &Txn<'_>) -> Read<ResolvedPath> {
    let id = txn.root()?;
    let inode = txn.linked_inode(id)?;
    let mut resolved = ResolvedPath {
        path: FsPath::root(),
        id,
        inode,
        changed_at: LogIndex::new(0),
        parent: None,
        mount_ctx: None,
    };
    resolved.mount_ctx = mount_on(txn, &resolved)?;
    Ok(resolved)
}

/// Resolves `path` by walking its components from the root.
pub(crate) fn find(txn: &Txn<'_>, path: &FsPath) -> Read<Resolution> {
    let mut resolved = root(txn)?;
    let names: Vec<&str> = path.components().collect();
    for (index, name) in names.iter().enumerate() {
        if resolved.dir().is_none() {
            return Ok(Resolution::Blocked(resolved));
        }
        match child(txn, &resolved, name)? {
            Some(next) => resolved = next,
            None => {
                let names = names[index..]
                    .iter()
                    .map(|name| (*name).to_owned())
                    .collect();
                return Ok(Resolution::MissingPath(MissingPath {
                    dir: resolved,
                    names,
                }));
            }
        }
    }
    Ok(Resolution::Exists(resolved))
}

/// Resolves the entry `name` of `dir`, or returns `None` if it does not exist.
pub(crate) fn child(txn: &Txn<'_>, dir: &ResolvedPath, name: &str) -> Read<Option<ResolvedPath>> {
    let Some(entry) = txn.dentry(dir.id, name)? else {
        return Ok(None);
    };
    let inode = txn.linked_inode(entry.child)?;
    resolve_entry(txn, dir, name, &entry, inode).map(Some)
}

/// Resolves the entry `name` of `dir` from its dentry and inode records, which the caller has
/// already read.
pub(crate) fn resolve_entry(
    txn: &Txn<'_>,
    dir: &ResolvedPath,
    name: &str,
    entry: &DentryRecord,
    inode: InodeRecord,
) -> Read<ResolvedPath> {
    let mut resolved = ResolvedPath {
        path: path_in(&dir.path, name)?,
        id: entry.child,
        inode,
        changed_at: entry.changed_at,
        parent: Some(dir.id),
        mount_ctx: dir.mount_ctx.clone(),
    };
    if let Some(inner_mount) = mount_on(txn, &resolved)? {
        resolved.mount_ctx = Some(inner_mount);
    }
    if let (Some(mount_ctx), InodeRecord::Dir(record)) = (&mut resolved.mount_ctx, &resolved.inode)
    {
        mount_ctx.enter_dir(&resolved.path, record);
    }
    Ok(resolved)
}

/// Returns `true` if the path of `name` in `dir` fits within `MAX_PATH`.
///
/// An entry can exceed the limit temporarily when a large directory is moved to a longer path.
/// Clients cannot address such an entry, and code that reads a whole directory skips it.
pub(crate) fn has_path(dir: &FsPath, name: &str) -> bool {
    dir.as_str().len() + 1 + name.len() <= MAX_PATH
}

/// Returns the path of the stored entry `name` in `dir`. Fails with `Corrupt` if that is not a
/// valid path.
pub(crate) fn path_in(dir: &FsPath, name: &str) -> Read<FsPath> {
    dir.join(name).map_err(|error| StateMachineError::Corrupt {
        what: "the name of a directory entry",
        detail: error.to_string(),
    })
}

fn mount_on(txn: &Txn<'_>, resolved: &ResolvedPath) -> Read<Option<MountContext>> {
    let Some(id) = resolved.dir().and_then(|dir| dir.mount) else {
        return Ok(None);
    };
    let entry = txn.mount(id)?.ok_or_else(|| StateMachineError::Corrupt {
        what: "a mount",
        detail: format!(
            "{} is the mount point of mount {id}, which has no record",
            resolved.path
        ),
    })?;
    Ok(Some(MountContext::new(entry)))
}

/// Resolves `path` to either an existing or a missing path. Rejects the command with
/// `NotADirectory` if an ancestor is a file.
pub(crate) fn lookup(txn: &Txn<'_>, path: &FsPath) -> Step<Result<ResolvedPath, MissingPath>> {
    match find(txn, path)? {
        Resolution::Exists(resolved) => Ok(Ok(resolved)),
        Resolution::MissingPath(missing) => Ok(Err(missing)),
        Resolution::Blocked(file) => Err(not_a_directory(path, &file).into()),
    }
}

/// Returns the `NotADirectory` rejection for a `path` whose ancestor `file` is a file.
pub(crate) fn not_a_directory(path: &FsPath, file: &ResolvedPath) -> Rejection {
    let message = format!("{} is a file, not a directory", file.path);
    Rejection::on(ErrorKind::NotADirectory, path, message)
}
