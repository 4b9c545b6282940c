//! Detects that a side of a mirror was replaced, or that its mounts changed, during the run (T2).
//!
//! A mirror finds the extra entries by path, and deletes them by path much later. If either side
//! has become something else in between, those paths say nothing about what should be deleted.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use arustio_types::{ErrorKind, FileId, MountId};

use super::local::local_error;
use super::overlap::OverlapCheck;
use super::pattern::Filter;
use super::place::{StoreLocator, TreePath};
use crate::error::Result;
use crate::fs::{FileSystem, StatOptions};

/// What the path of a source or target refers to at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SideIdentity {
    /// The top directory, or `None` if it does not exist.
    top: Option<DirectoryId>,
    /// The namespace's mounts above and below the top directory.
    mounts: Vec<MountId>,
    /// The stores and devices that hold the tree, which includes the operating system's mounts.
    locations: Vec<(String, PathBuf)>,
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
            locations: OverlapCheck::resolve(stores, place, |path| filter.prunes(path))?,
        })
    }
}
