//! The index from names to inodes.

use std::collections::HashMap;
use std::sync::Arc;

use super::{Entry, Inode};
use crate::attributes::Kind;
use crate::locks::NameKey;

/// Maps each directory entry to its current inode.
///
/// A directory that another host has moved can have two inodes. Both use the same inodes for the
/// files inside, so that each file has only one set of locks and unsaved data. Subdirectories are
/// not shared, because the kernel allows only one entry for a directory.
#[derive(Debug, Default)]
pub(super) struct NameIndex {
    /// The inodes of files and symbolic links, by the parent's file id and the name
    /// ([`Entry::key`]).
    files: HashMap<NameKey, Arc<Inode>>,
    /// The inodes of directories, by the parent's inode number and the name
    /// ([`Entry::kernel_key`]).
    directories: HashMap<NameKey, Arc<Inode>>,
}

impl NameIndex {
    pub(super) fn get(&self, entry: &Entry) -> Option<&Arc<Inode>> {
        // Adding a directory removes the file, so a file is the newer of the two.
        let file = self.files.get(&entry.key());
        file.or_else(|| self.directories.get(&entry.kernel_key()))
    }

    pub(super) fn insert(&mut self, entry: &Entry, inode: Arc<Inode>) {
        self.remove(entry);
        match inode.kind {
            Kind::Directory => self.directories.insert(entry.kernel_key(), inode),
            Kind::File | Kind::Symlink => self.files.insert(entry.key(), inode),
        };
    }

    pub(super) fn remove(&mut self, entry: &Entry) -> Option<Arc<Inode>> {
        let directory = self.directories.remove(&entry.kernel_key());
        self.files.remove(&entry.key()).or(directory)
    }

    /// Removes the directory entry of `inode` from the index, unless the entry now maps to another
    /// inode. Returns `true` if the entry was removed.
    pub(super) fn remove_inode(&mut self, inode: &Arc<Inode>) -> bool {
        let Some(entry) = inode.entry() else {
            return false;
        };
        let (map, key) = match inode.kind {
            Kind::Directory => (&mut self.directories, entry.kernel_key()),
            Kind::File | Kind::Symlink => (&mut self.files, entry.key()),
        };
        map.get(&key).is_some_and(|found| Arc::ptr_eq(found, inode)) && map.remove(&key).is_some()
    }

    /// Returns the regular files and symbolic links.
    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<Inode>> {
        self.files.values()
    }
}
