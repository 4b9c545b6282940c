//! Detects that a side of a mirror was replaced, or that its mounts changed, during the run (T2).
//!
//! A mirror finds the extra entries by path, and deletes them by path much later. If either side
//! has become something else in between, those paths say nothing about what should be deleted.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use arustio_types::{ErrorKind, FileId, MountId};
use futures::{TryStreamExt as _, stream};

use super::local::local_error;
use super::name_list::NameList;
use super::overlap::OverlapCheck;
use super::pattern::Filter;
use super::place::{StoreLocator, TreeKind, TreePath, read_mount_table};
use super::plan::copy_error;
use crate::error::Result;
use crate::fs::{FileSystem, MountControl, StatOptions};
use crate::mount_table::SystemMount;

/// The number of source directories that are looked up concurrently before the deletions.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// What the path of a source or target refers to at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SideIdentity {
    /// The top directory, or `None` if it does not exist.
    top: Option<DirectoryId>,
    /// The namespace's mounts above and below the top directory.
    mounts: Vec<MountId>,
    /// The stores and devices that hold the tree, which includes the operating system's mounts.
    locations: Vec<(String, PathBuf)>,
    /// The mount points below the top directory, relative to it.
    mount_points: HashSet<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum DirectoryId {
    Local { device: u64, inode: u64 },
    Namespace(FileId),
}

impl SideIdentity {
    /// Returns the current identity of `place`. Local mounts that `filter` prunes are ignored.
    pub(super) async fn read(
        fs: &dyn FileSystem,
        stores: &StoreLocator,
        place: &TreePath,
        filter: &Filter,
    ) -> Result<Self> {
        let top = match place {
            TreePath::Local(path) => match std::fs::metadata(path) {
                Ok(metadata) => Ok(DirectoryId::Local {
                    device: metadata.dev(),
                    inode: metadata.ino(),
                }),
                Err(error) => Err(local_error("stat", path, &error)),
            },
            TreePath::Namespace(path) => {
                let status = fs.stat(path, StatOptions::default()).await;
                status.map(|status| DirectoryId::Namespace(status.id))
            }
        };
        let top = match top {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            top => Some(top?),
        };
        Ok(Self {
            top,
            mounts: stores.serving(place),
            mount_points: stores.mount_points(place, |path| filter.prunes(path))?,
            locations: OverlapCheck::resolve(stores, place, |path| filter.prunes(path))?,
        })
    }
}

/// Fails with `Conflict` if a side changed during the run. `sides` holds the source and the target,
/// with their identities at the start. `dirs_with_extra` lists the directories of the source `from`
/// whose copies have extra entries.
pub(super) async fn check_unchanged(
    fs: &dyn FileSystem,
    mounts: &dyn MountControl,
    from: &TreePath,
    sides: &[(&TreePath, SideIdentity)],
    dirs_with_extra: &NameList,
    filter: &Filter,
) -> Result<()> {
    // A listing skips a directory that disappears, so that all of its copy looks extra.
    let check_exists = |dir: String| async move {
        let dir = from.join(&dir)?;
        let message = "it was renamed or deleted during the run; run the command again";
        match dir.stat(fs).await? {
            Some(entry) if entry.kind == TreeKind::Directory => Ok(()),
            _ => Err(copy_error(ErrorKind::Conflict, &dir, message)),
        }
    };
    stream::iter(dirs_with_extra.iter().map(|(dir, _)| Ok(dir)))
        .try_for_each_concurrent(MAX_CONCURRENT_CHECKS, check_exists)
        .await?;
    let stores = StoreLocator::load(mounts).await?;
    for (place, before) in sides {
        if SideIdentity::read(fs, &stores, place, filter).await? != *before {
            let message = "it was replaced or its mounts changed during the run; check it, and \
                           run the command again";
            return Err(copy_error(ErrorKind::Conflict, place, message));
        }
    }
    Ok(())
}

/// Fails if a mount above or below the destination of one of `links` differs from the mount table
/// `before`. A link is resolved only when the walk reaches it, so [`SideIdentity`] cannot cover it.
pub(super) fn check_link_mounts(
    from: &TreePath,
    links: &NameList,
    before: &[SystemMount],
) -> Result<()> {
    let TreePath::Local(top) = from else {
        return Ok(());
    };
    let now = read_mount_table(from)?;
    let removed = before.iter().filter(|mount| !now.contains(mount));
    let added = now.iter().filter(|mount| !before.contains(mount));
    let changed: Vec<_> = removed.chain(added).map(|mount| &mount.path).collect();
    for (link, _) in links.iter() {
        let link = top.join(link);
        let destination = link
            .canonicalize()
            .map_err(|error| local_error("copy", &link, &error))?;
        if changed
            .iter()
            .any(|point| point.starts_with(&destination) || destination.starts_with(point))
        {
            let message = "a mount behind this link changed during the run; run the command again";
            return Err(copy_error(
                ErrorKind::Conflict,
                &TreePath::Local(link),
                message,
            ));
        }
    }
    Ok(())
}
