//! Parent pointers: resolving a directory inode to its current path (ADR 0041).
//!
//! Each directory record names its parent and its entry there, so a rename updates one record.
//! Deleting a tree removes only the entry of its root and leaves all pointers in place. A walk
//! therefore checks each pointer against the entry that it names.

use std::ops::ControlFlow;

use arustio_types::meta::{FileKind, Rejection};
use arustio_types::path::MAX_PATH;
use arustio_types::{ErrorKind, FsPath, InodeId};

use super::state_hash::StateHash;
use super::txn::{Read, Txn};
use crate::engine::record::{DentryRecord, InodeRecord, Parent, Record as _};
use crate::engine::{Durability, Family, KvEngine, key};

/// The number of directory entries read per write batch when parent pointers are added to an older
/// state. It bounds the memory used.
const BACKFILL_BATCH: usize = 10_000;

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

/// Returns `true` if every directory that has an entry also has a parent pointer.
pub(crate) fn are_complete(txn: &Txn<'_>) -> Read<bool> {
    Ok(txn.raw(Family::Meta, key::PARENTS)?.is_some())
}

/// Records that every directory has a parent pointer.
pub(crate) fn set_complete(txn: &mut Txn<'_>) {
    txn.put_raw(Family::Meta, key::PARENTS.to_vec(), Vec::new());
}

/// Adds parent pointers to a state that was written before they existed.
///
/// The result depends only on the entries, so replicas at the same log position end up with the
/// same state. An interrupted backfill starts over the next time the state is opened.
pub(crate) fn backfill(engine: &dyn KvEngine) -> Read<()> {
    let mut start = Vec::new();
    while !are_complete(&Txn::new(engine))? {
        let mut txn = Txn::new(engine);
        match backfill_batch(&mut txn, &start)? {
            Some(next) => start = next,
            None => set_complete(&mut txn),
        }
        let (mut batch, hash) = StateHash::load(engine)?.apply_changes(txn.into_changes()?);
        hash.store(&mut batch);
        engine.write(batch, Durability::Buffered)?;
    }
    Ok(())
}

/// Adds the missing parent pointers for one batch of directory entries, from the key `start` on.
/// Returns the start of the next batch, or `None` if no entries were left.
fn backfill_batch(txn: &mut Txn<'_>, start: &[u8]) -> Read<Option<Vec<u8>>> {
    let (mut directories, mut next) = (Vec::new(), None);
    txn.each(
        Family::Dentries,
        &[],
        start,
        BACKFILL_BATCH,
        &mut |dentry_key, value| {
            let entry = DentryRecord::decode_stored(value)?;
            if entry.kind == FileKind::Directory
                && let (Some(dir), Some(name)) = (
                    key::parent_of_dentry(dentry_key),
                    key::name_of_dentry(dentry_key),
                )
            {
                let name = name.to_owned();
                directories.push((entry.child, Parent { dir, name }));
            }
            next = Some([dentry_key, &[0]].concat());
            Ok(ControlFlow::Continue(()))
        },
    )?;
    for (inode, parent) in directories {
        if let Some(InodeRecord::Dir(mut record)) = txn.inode(inode)? {
            record.parent = Some(parent);
            txn.put_inode(inode, &InodeRecord::Dir(record));
        }
    }
    Ok(next)
}
