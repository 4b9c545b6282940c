//! Parent pointers: resolving an inode to its current path.
//!
//! Each directory record names its parent and its entry there, so a rename updates one record.
//! A file gets such a pointer only when its object starts to move, so that its readers can follow.
//! Deleting a tree removes only the entry of its root and leaves all pointers in place. A walk
//! therefore checks each pointer against the entry that it names.

use arustio_types::meta::Rejection;
use arustio_types::path::MAX_PATH;
use arustio_types::{ErrorKind, FsPath, InodeId, MountId};

use super::txn::{Read, Txn};
use crate::engine::record::{InodeRecord, Parent};

/// Returns the current path of an inode by following its parent pointers, or the error to respond
/// with.
///
/// Each step adds at least two bytes to the path, so `MAX_PATH` bounds the walk even if the
/// pointers form a cycle.
pub(crate) fn path_of(txn: &Txn<'_>, inode: InodeId) -> Read<Result<FsPath, Rejection>> {
    let root = txn.root()?;
    let mut current = inode;
    let mut names = Vec::new();
    let mut path_bytes = 0;
    while current != root && path_bytes <= MAX_PATH {
        let Some(parent) = linked_parent(txn, current)? else {
            return Ok(Err(no_such_directory(inode)));
        };
        path_bytes += 1 + parent.name.len();
        names.push(parent.name);
        current = parent.dir;
    }
    names.reverse();
    Ok(FsPath::new(&format!("/{}", names.join("/"))).map_err(|_| {
        let message = format!(
            "the path of inode {inode} is longer than {MAX_PATH} bytes; move one of its \
             ancestors to a shorter path"
        );
        Rejection::new(ErrorKind::InvalidPath, message)
    }))
}

/// Returns the rejection for an inode that is not a directory in the namespace.
pub(crate) fn no_such_directory(directory: InodeId) -> Rejection {
    let message = format!("no directory with inode {directory} exists");
    Rejection::new(ErrorKind::NotFound, message)
}

/// Returns the mount that contains a directory, by following its parent pointers to a mount point.
pub(crate) fn mount_of(txn: &Txn<'_>, directory: InodeId) -> Read<Option<MountId>> {
    let mut current = directory;
    for _ in 0..=MAX_PATH {
        if let Some(InodeRecord::Dir(dir)) = txn.inode(current)?
            && let Some(mount) = dir.mount
        {
            // The root of an unmounted tree keeps its mount ID until it is freed.
            return Ok(txn.mount(mount)?.map(|entry| entry.id));
        }
        match linked_parent(txn, current)? {
            Some(parent) => current = parent.dir,
            None => break,
        }
    }
    Ok(None)
}

/// Returns an inode's parent pointer, which consists of its parent and its name there. Returns
/// `None` if the pointer is missing or the parent no longer has this inode under that name.
fn linked_parent(txn: &Txn<'_>, inode: InodeId) -> Read<Option<Parent>> {
    let parent = txn.inode(inode)?.and_then(|record| match record {
        InodeRecord::Dir(dir) => dir.parent,
        InodeRecord::File(file) => file.parent,
    });
    let Some(parent) = parent else {
        return Ok(None);
    };
    let entry = txn.dentry(parent.dir, &parent.name)?;
    Ok(entry.filter(|entry| entry.child == inode).map(|_| parent))
}
