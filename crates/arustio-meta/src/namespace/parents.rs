//! Parent pointers: resolving a directory inode to its current path (ADR 0041).
//!
//! Each directory record names its parent and its entry there, so a rename updates one record.
//! Deleting a tree removes only the entry of its root and leaves all pointers in place. A walk
//! therefore checks each pointer against the entry that it names.

use arustio_types::meta::Rejection;
use arustio_types::path::MAX_PATH;
use arustio_types::{ErrorKind, FsPath, InodeId};

use super::txn::{Read, Txn};
use crate::engine::record::{InodeRecord, Parent};

/// Returns the current path of a directory by following its parent pointers, or the error to
/// respond with.
///
/// Each step adds at least two bytes to the path, so `MAX_PATH` bounds the walk even if the
/// pointers form a cycle.
pub(crate) fn path_of(txn: &Txn<'_>, directory: InodeId) -> Read<Result<FsPath, Rejection>> {
    let root = txn.root()?;
    let (mut current, mut names, mut path_bytes) = (directory, Vec::new(), 0);
    while current != root && path_bytes <= MAX_PATH {
        let Some(parent) = linked_parent(txn, current)? else {
            let message = format!("no directory with inode {directory} exists");
            return Ok(Err(Rejection::new(ErrorKind::NotFound, message)));
        };
        path_bytes += 1 + parent.name.len();
        names.push(parent.name);
        current = parent.dir;
    }
    names.reverse();
    Ok(FsPath::new(&format!("/{}", names.join("/"))).map_err(|_| {
        let message = format!(
            "the path of directory {directory} is longer than {MAX_PATH} bytes; move one of its \
             ancestors to a shorter path"
        );
        Rejection::new(ErrorKind::InvalidPath, message)
    }))
}

/// Returns a directory's parent pointer, which consists of its parent and its name there. Returns
/// `None` if the pointer is missing or the parent no longer has this directory under that name.
fn linked_parent(txn: &Txn<'_>, directory: InodeId) -> Read<Option<Parent>> {
    let Some(InodeRecord::Dir(record)) = txn.inode(directory)? else {
        return Ok(None);
    };
    let Some(parent) = record.parent else {
        return Ok(None);
    };
    let entry = txn.dentry(parent.dir, &parent.name)?;
    Ok(entry
        .filter(|entry| entry.child == directory)
        .map(|_| parent))
}
