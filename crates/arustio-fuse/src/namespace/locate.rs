//! Finds a directory whose last known path no longer refers to it.
//!
//! A directory that has moved is found by its id. One that is missing was either deleted, or
//! *pruned*: it was only the prefix of some keys, and the last of them was deleted. The inode of a
//! pruned directory continues to stand for its name. It is empty until a directory has that name
//! again, and adding an entry creates that directory.

use arustio_client::{ErrorKind, FsError, MkdirOptions, StatOptions};
use arustio_types::meta::Guard;
use arustio_types::{FsPath, InodeId};

use super::Namespace;
use crate::inode::{Entry, Inode, ROOT};

/// What to do if a directory was pruned and no directory has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfPruned {
    /// Fail with `NotFound`.
    Fail,
    /// Create it, with its earlier mode and owner.
    Create,
}

impl Namespace {
    /// Looks up and stores the current path of a directory. Fails with `Moved` if it was deleted.
    pub(crate) async fn locate(
        &self,
        directory: &Inode,
        if_pruned: IfPruned,
    ) -> Result<(), FsError> {
        if self.locate_unless_pruned(directory).await? {
            return Ok(());
        }
        let parent_of = |directory: &Inode| directory.entry().map(|entry| entry.parent);
        let mut pruned_ancestors = Vec::new();
        let mut next = parent_of(directory);
        while let Some(ancestor) = next {
            if self.locate_unless_pruned(&ancestor).await? {
                break;
            }
            next = parent_of(&ancestor);
            pruned_ancestors.push(ancestor);
        }
        while let Some(ancestor) = pruned_ancestors.pop() {
            self.locate_by_name(&ancestor, if_pruned).await?;
        }
        self.locate_by_name(directory, if_pruned).await
    }

    /// Looks up and stores the current path of a directory. Returns `false` if it was pruned.
    async fn locate_unless_pruned(&self, directory: &Inode) -> Result<bool, FsError> {
        let locate = || self.fs.locate(InodeId::new(directory.id().get()));
        let mut located = self.retry().run(locate).await;
        let is_missing = |error: &FsError| error.kind() == ErrorKind::NotFound;
        if directory.number == ROOT && located.as_ref().is_err_and(is_missing) {
            // The kernel cannot look the root up again, so use the directory that has its path now.
            let stat = || self.fs.stat(&self.root, StatOptions::default());
            located = self.retry().run(stat).await;
        }
        let is_unconfirmed = directory.placement().is_unconfirmed;
        match located {
            Ok(status) if is_unconfirmed && status.path != directory.location().0 => {
                let message = "the directory was opened while the metadata service was \
                               unavailable, and another client has moved it; open it again";
                let path = directory.location().0;
                Err(FsError::on(ErrorKind::Moved, &path, message))
            }
            Ok(status) if status.is_dir() => {
                directory.set_location(&status);
                Ok(true)
            }
            Err(error) if !is_missing(&error) => Err(error),
            Err(_) if self.can_be_pruned(directory).await? => Ok(false),
            _ => {
                if self.is_mount_visible(directory).await? {
                    directory.record_deleted();
                }
                Err(deleted(directory))
            }
        }
    }

    /// Returns whether an ancestor of `directory` in its mount can be found. Otherwise the directory
    /// may be missing only for this client, and must not look empty.
    async fn is_mount_visible(&self, directory: &Inode) -> Result<bool, FsError> {
        let mount = directory.placement().mount;
        let mut next = directory.entry().filter(|_| mount.is_some());
        while let Some(Entry { parent, .. }) = next {
            let locate = || self.fs.locate(InodeId::new(parent.id().get()));
            match self.retry().run(locate).await {
                Err(error) if error.kind() == ErrorKind::NotFound => next = parent.entry(),
                located => return Ok(located?.mount == mount),
            }
        }
        Ok(false)
    }

    async fn can_be_pruned(&self, directory: &Inode) -> Result<bool, FsError> {
        let placement = directory.placement();
        // The kernel's name for a moved directory may belong to another one by now.
        let has_name = match directory.number {
            ROOT => directory.location().0 == self.root,
            _ => !placement.has_moved && !directory.is_unlinked(),
        };
        let Some(mount) = placement.mount.filter(|_| has_name) else {
            return Ok(false);
        };
        let can_be_pruned = || self.support.can_be_pruned(mount, placement.has_marker);
        self.retry().run(can_be_pruned).await
    }

    /// Makes a pruned directory refer to the one that has its name now. Its parent has just been
    /// located.
    async fn locate_by_name(&self, directory: &Inode, if_pruned: IfPruned) -> Result<(), FsError> {
        let (path, guards) = self.name_of(directory)?;
        let stat = || {
            self.fs
                .stat(&path, StatOptions::new().guards(guards.clone()))
        };
        match self.retry().run(stat).await {
            Ok(status) if status.is_dir() => directory.set_location(&status),
            Ok(_) => {
                directory.record_deleted();
                return Err(deleted(directory));
            }
            Err(error) if error.kind() == ErrorKind::NotFound && if_pruned == IfPruned::Create => {
                let options = MkdirOptions::new()
                    .exist_ok(true)
                    .parents(directory.number == ROOT)
                    .attributes(directory.attributes().permissions.to_change(&self.owners))
                    .guards(guards);
                directory.set_location(&self.fs.mkdir(&path, options).await?);
                directory.record_marker();
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns the path at which the kernel shows `directory`, and the guard of its parent.
    fn name_of(&self, directory: &Inode) -> Result<(FsPath, Vec<Guard>), FsError> {
        match directory.entry() {
            Some(entry) => {
                let (path, id) = entry.parent.location();
                Ok((path.join(&entry.name)?, vec![Guard { path, id }]))
            }
            None if directory.number == ROOT => Ok((self.root.clone(), Vec::new())),
            None => Err(deleted(directory)),
        }
    }
}

fn deleted(directory: &Inode) -> FsError {
    let message =
        "the directory was deleted by another client, or your grant on its mount was revoked";
    FsError::on(ErrorKind::Moved, &directory.location().0, message)
}
