//! Restores the entries of a delete or rename that the store has rejected.
//!
//! A store has no modes or owners, so a sync would make a private file readable. The command that
//! undoes an effect therefore links the entry again from its [`undo_record`], before any sync can
//! find the object.

use arustio_types::meta::effect::RestoreMode;
use arustio_types::{FsPath, InodeId, Source, UfsKey};

use super::resolve::{self, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Txn};
use super::{dentry, detached, directory, inode, undo_record};
use crate::engine::record::{FileRecord, InodeRecord, Loaded, Marker, SavedDir, SavedEntry};

/// The permission bits of an entry's owner.
const OWNER_BITS: u32 = 0o700;

/// Restores entries in one mount, at the paths of their objects.
pub(crate) struct Restorer<'a> {
    pub(crate) ctx: &'a Context,
    pub(crate) mount_ctx: &'a MountContext,
    pub(crate) mode: RestoreMode,
}

impl Restorer<'_> {
    /// Adds the file or directory whose object is `source` to the namespace again, as a new inode.
    /// Does nothing if the object is a file that `saved` does not have, or if its path is taken.
    pub(crate) fn restore(
        &self,
        txn: &mut Txn<'_>,
        source: &Source,
        saved: SavedEntry,
    ) -> Read<()> {
        if source.key.as_str().ends_with('/') {
            return self.restore_marker(txn, source, &saved.dirs);
        }
        let Some(mut file) = saved.file else {
            return Ok(());
        };
        // The source of a rename must not share its IDs with the copy.
        file.content = None;
        file.block_size = None;
        file.id = None;
        let id = txn.next_inode()?;
        self.link_file(txn, source, id, file, &saved.dirs).map(drop)
    }

    /// Restores a copy of the inode `id`, which is at the path `relative` in a deleted or renamed
    /// tree whose objects have the key prefix `prefix`.
    pub(crate) fn restore_from_tree(
        &self,
        txn: &mut Txn<'_>,
        prefix: &UfsKey,
        id: InodeId,
        parent: Option<InodeId>,
        relative: &str,
    ) -> Read<()> {
        let inode = txn.linked_inode(id)?;
        let Some(source) = detached::source_of(&inode, prefix, relative) else {
            return Ok(());
        };
        let saved = undo_record::save(txn, &inode, parent, relative.split('/').count())?;
        self.restore(txn, &source, saved)
    }

    /// Links `file` as inode `id`, with the object `source`, and restores its directories from
    /// `dirs`. Returns `false` if the path is taken, which the effect on its key normally prevents.
    pub(crate) fn link_file(
        &self,
        txn: &mut Txn<'_>,
        source: &Source,
        id: InodeId,
        mut file: FileRecord,
        dirs: &[SavedDir],
    ) -> Read<bool> {
        let Some(path) = self.mount_ctx.path_of(&source.key) else {
            return Ok(false);
        };
        let (Some(parent), Some(name)) = (path.parent(), path.name()) else {
            return Ok(false);
        };
        let Some(parent) = self.restore_dirs(txn, &parent, dirs)? else {
            return Ok(false);
        };
        if txn.dentry(parent.id, name)?.is_some() {
            return Ok(false);
        }
        file.key = parent.key_to_record(&path, &source.key);
        file.version = Some(source.version.clone());
        file.attributes.mode = self.restored_bits(file.attributes.mode);
        inode::advance_ctime(&mut file.attributes, self.ctx.now);
        inode::advance_last_modified(&mut file, self.ctx.now);
        let inode = InodeRecord::File(file);
        dentry::link(txn, parent.id, name, id, &inode, self.ctx.log_index)?;
        dentry::entries_changed(txn, self.ctx, parent.id)?;
        Ok(true)
    }

    /// Records `source` as the marker (the object that represents a directory) of its directory,
    /// which is created if necessary.
    fn restore_marker(&self, txn: &mut Txn<'_>, source: &Source, dirs: &[SavedDir]) -> Read<()> {
        if let Some(path) = self.mount_ctx.path_of(&source.key)
            && let Some(resolved) = self.restore_dirs(txn, &path, dirs)?
        {
            let mut dir = dentry::dir_record(txn, resolved.id)?;
            dir.marker = Some(Marker {
                version: source.version.clone(),
                key: resolved.key_to_record(&path, &source.key),
            });
            txn.put_inode(resolved.id, &InodeRecord::Dir(dir));
        }
        Ok(())
    }

    /// Returns the directory at `path`, or `None` if a file is in the way. Creates it and its missing
    /// ancestors with the permissions in `saved`, which starts with those of `path`. A directory that
    /// was not saved becomes private.
    fn restore_dirs(
        &self,
        txn: &mut Txn<'_>,
        path: &FsPath,
        saved: &[SavedDir],
    ) -> Read<Option<ResolvedPath>> {
        let missing = match resolve::find(txn, path)? {
            Resolution::Exists(resolved) if resolved.dir().is_some() => return Ok(Some(resolved)),
            Resolution::Exists(_) | Resolution::Blocked(_) => return Ok(None),
            Resolution::MissingPath(missing) => missing,
        };
        let count = missing.names.len();
        let mut created = directory::create_missing(txn, self.ctx, &missing, count, &Loaded::None)?;
        let private = SavedDir {
            mode: OWNER_BITS,
            ..SavedDir::default()
        };
        let saved = saved.iter().chain(std::iter::repeat(&private));
        for (dir, saved) in created.iter().rev().zip(saved) {
            let mut inode = txn.linked_inode(dir.id)?;
            let attributes = inode.attributes_mut();
            attributes.mode = self.restored_bits(saved.mode);
            attributes.owner.clone_from(&saved.owner);
            attributes.group.clone_from(&saved.group);
            txn.put_inode(dir.id, &inode);
        }
        Ok(created.pop())
    }

    fn restored_bits(&self, saved: u32) -> u32 {
        match self.mode {
            RestoreMode::Original => saved,
            RestoreMode::Private => saved & OWNER_BITS,
        }
    }
}
