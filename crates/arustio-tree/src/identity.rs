//! Detects that a side of a mirror was replaced, or that its mounts changed, during the run (T2).
//!
//! A mirror finds the extra entries by path, and deletes them by path much later. If either side
//! has become something else in between, those paths say nothing about what should be deleted.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arustio_client::internal::mount_table::SystemMount;
use arustio_client::{FileSystem, MountControl, Result, StatOptions};
use arustio_types::{ErrorKind, FileId, MountId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::entry::{TreeEntry, TreeKind};
use crate::local::local_error;
use crate::name_list::NameList;
use crate::overlap::OverlapCheck;
use crate::pattern::Filter;
use crate::place::{StoreLocator, TreePath, read_mount_table};
use crate::plan::copy_error;

/// The number of source directories that are looked up concurrently before the deletions.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// What the path of a source or target refers to at one moment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SideIdentity {
    /// The top directory, or `None` if it does not exist.
    top: Option<DirectoryId>,
    layout: MountLayout,
}

/// The mounts that make up a directory tree at one moment.
#[derive(Debug, PartialEq, Eq, Hash)]
struct MountLayout {
    /// The namespace's mounts above and below the top directory.
    mounts: Vec<MountId>,
    /// The stores and devices that hold the tree, which includes the operating system's mounts.
    locations: Vec<(String, PathBuf, Option<MountInstance>)>,
    /// The mount points below the top directory, relative to it.
    mount_points: BTreeSet<String>,
}

/// Tells one mount of the operating system from another that later takes its place, and possibly its
/// device number.
#[derive(Debug, PartialEq, Eq, Hash)]
struct MountInstance {
    /// Since Linux 6.8, this ID is never reused. Older kernels report one that can be.
    id: u64,
    root_inode: u64,
}

impl MountInstance {
    /// Returns the topmost mount at `mount_point`, or `None` if it is inaccessible.
    fn at(mount_point: &Path) -> Option<Self> {
        /// `STATX_MNT_ID_UNIQUE` in statx(2).
        const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
        let status = statx(CWD, mount_point, flags, UNIQUE_MOUNT_ID | StatxFlags::INO).ok()?;
        Some(Self {
            id: status.stx_mnt_id,
            root_inode: status.stx_ino,
        })
    }
}

impl MountLayout {
    /// Returns the current layout of `place`, without the mounts for whose relative path `is_pruned`
    /// returns `true`.
    fn read(
        stores: &StoreLocator,
        place: &TreePath,
        is_pruned: impl Fn(&str) -> bool,
    ) -> Result<Self> {
        let mount_points = stores.mount_points(place, &is_pruned)?.into_iter();
        let locations = OverlapCheck::resolve(stores, place, &is_pruned)?.into_iter();
        let identify = |(store, path, mount_point): (_, _, Option<PathBuf>)| {
            (
                store,
                path,
                mount_point.as_deref().and_then(MountInstance::at),
            )
        };
        Ok(Self {
            mounts: stores.serving(place),
            locations: locations.map(identify).collect(),
            mount_points: mount_points.filter(|point| !is_pruned(point)).collect(),
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
enum DirectoryId {
    Local { device: u64, inode: u64 },
    Namespace(FileId),
}

impl SideIdentity {
    /// Returns the current identity of `place`. Local mounts that `filter` prunes are ignored.
    pub(crate) async fn read(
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
            layout: MountLayout::read(stores, place, |path| filter.prunes(path))?,
        })
    }
}

/// Fails with `Conflict` if a side changed during the run. `sides` holds the source and the target,
/// with their identities at the start. `dirs_with_extra` lists the directories of the source `from`
/// whose copies have extra entries.
pub(crate) async fn check_unchanged(
    fs: &dyn FileSystem,
    mounts: &dyn MountControl,
    from: &TreePath,
    sides: &[(&TreePath, SideIdentity)],
    dirs_with_extra: &NameList,
    links: &FollowedLinks,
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
    links.check_unchanged(&stores)
}

/// The symbolic links to directories that the walk of a source follows, and the mounts behind them.
///
/// A link is resolved only when the walk reaches it, so [`SideIdentity`] cannot cover it.
#[derive(Debug)]
pub(crate) struct FollowedLinks {
    source: TreePath,
    filter: Filter,
    /// The namespace's mounts at the start of the run.
    stores: StoreLocator,
    /// The operating system's mounts at the start of the run, if the source is local.
    system_mounts: Vec<SystemMount>,
    hasher: RandomState,
    /// The links, and the hash of each one's [`MountLayout`] when the walk reached it.
    links: Mutex<(NameList, Vec<u64>)>,
}

impl FollowedLinks {
    pub(crate) fn new(source: &TreePath, stores: &StoreLocator, filter: &Filter) -> Result<Self> {
        Ok(Self {
            source: source.clone(),
            filter: filter.clone(),
            stores: stores.clone(),
            system_mounts: match source {
                TreePath::Local(_) => read_mount_table(source)?,
                TreePath::Namespace(_) => Vec::new(),
            },
            hasher: RandomState::new(),
            links: Mutex::default(),
        })
    }

    /// Returns `walk`, which now records every link to a directory that it enters.
    pub(crate) fn watch(
        self: Arc<Self>,
        walk: BoxStream<'static, Result<TreeEntry>>,
    ) -> BoxStream<'static, Result<TreeEntry>> {
        walk.map(move |entry| entry.and_then(|entry| self.record(&entry).map(|()| entry)))
            .boxed()
    }

    fn record(&self, entry: &TreeEntry) -> Result<()> {
        let is_link = entry.followed_link && entry.kind == TreeKind::Directory;
        if is_link && !self.filter.prunes(&entry.path) {
            let hash = self.hash_layout(&self.stores, &entry.path)?;
            let (names, hashes) = &mut *self.links.lock();
            names.push(&entry.path, entry.kind);
            if names.omitted() == 0 {
                hashes.push(hash);
            }
        }
        Ok(())
    }

    fn hash_layout(&self, stores: &StoreLocator, link: &str) -> Result<u64> {
        let is_pruned = |below: &str| self.filter.prunes(&format!("{link}/{below}"));
        let layout = MountLayout::read(stores, &self.source.join(link)?, is_pruned)?;
        Ok(self.hasher.hash_one(layout))
    }

    /// Fails with `Conflict` if the layout behind a link has changed since the walk reached it, or if
    /// a mount above or below the directories that it leads to was added or removed since the start of the run.
    fn check_unchanged(&self, stores: &StoreLocator) -> Result<()> {
        let (names, hashes) = &*self.links.lock();
        if names.omitted() > 0 {
            let message = "it has too many symbolic links to check; mirror its subdirectories \
                           separately";
            return Err(copy_error(ErrorKind::Unsupported, &self.source, message));
        }
        let changed = self.changed_mount_points()?;
        for ((name, _), hash) in names.iter().zip(hashes) {
            let link = self.source.join(&name)?;
            let is_pruned = |below: &str| self.filter.prunes(&format!("{name}/{below}"));
            // The link's own directory comes first. Behind a FUSE mount, the directories of `file://`
            // stores follow, and the filter does not apply to their paths.
            let mut directories = OverlapCheck::resolve(stores, &link, is_pruned)?;
            directories.retain(|(store, ..)| store.is_empty());
            let is_related = |point: &PathBuf| {
                let mut paths = directories.iter().map(|(_, path, _)| path).enumerate();
                paths.any(|(index, path)| {
                    let is_entered =
                        |below: &Path| index > 0 || !below.to_str().is_some_and(is_pruned);
                    path.starts_with(point) || point.strip_prefix(path).is_ok_and(is_entered)
                })
            };
            if changed.iter().any(is_related) || self.hash_layout(stores, &name)? != *hash {
                let message =
                    "a mount behind this link changed during the run; run the command again";
                return Err(copy_error(ErrorKind::Conflict, &link, message));
            }
        }
        Ok(())
    }

    fn changed_mount_points(&self) -> Result<Vec<PathBuf>> {
        let TreePath::Local(_) = self.source else {
            return Ok(Vec::new());
        };
        let before = &self.system_mounts;
        let now = read_mount_table(&self.source)?;
        let removed = before.iter().filter(|mount| !now.contains(mount));
        let added = now.iter().filter(|mount| !before.contains(mount));
        Ok(removed
            .chain(added)
            .map(|mount| mount.path.clone())
            .collect())
    }
}
