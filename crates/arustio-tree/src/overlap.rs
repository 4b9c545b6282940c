//! Resolves the top directory of a mirror's side to where its data is stored, and rejects two sides
//! that overlap there.
//!
//! Only a top directory is resolved, through links, bind mounts and Arustio FUSE mounts, which are
//! assumed to belong to this cluster. The operating system's mounts below it are not modeled: a
//! mirror that deletes rejects them.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use arustio_client::{FsError, MountControl, Result};
use arustio_client_core::system_mounts::{SystemMount, join, system_mounts};
use arustio_types::{ErrorKind, FsPath};
use rustix::fs::{AtFlags, CWD};

use crate::local::mount_id;
use crate::pattern::Filter;
use crate::place::{StoreLocator, TreePath};
use crate::plan::copy_error;

/// The most FUSE mounts that are followed. A `file://` store inside a FUSE mount can form a cycle.
const MAX_FUSE_MOUNTS: usize = 4;

/// A directory tree in a store or on a device.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Location {
    store: String,
    path: PathBuf,
    /// The device and inode numbers of a local directory that exists.
    inode: Option<(u64, u64)>,
    is_local: bool,
    /// Whether the tree is in an overlay other than the root file system.
    is_in_overlay: bool,
}

/// A place, resolved.
#[derive(Debug)]
struct Resolved {
    location: Location,
    /// The mount points below the place, relative to it, that a listing shows as plain directories.
    hidden_mounts: Vec<PathBuf>,
}

/// The mounts of the namespace and of the operating system at one moment.
#[derive(Debug)]
pub(crate) struct MountSnapshot {
    pub(crate) stores: StoreLocator,
    /// The operating system's mounts, or the reason why they are unknown.
    system: std::io::Result<Vec<SystemMount>>,
}

impl MountSnapshot {
    pub(crate) async fn load(mounts: &dyn MountControl) -> Result<Self> {
        Ok(Self {
            stores: StoreLocator::load(mounts).await?,
            system: system_mounts(),
        })
    }

    /// Returns where the data of `place` is stored.
    pub(crate) fn locate(&self, place: &TreePath) -> Result<Location> {
        Ok(self.resolve(place)?.location)
    }

    /// Returns the path of `place` in the namespace, also if it is seen through a FUSE mount.
    pub(crate) fn namespace_path(&self, place: &TreePath) -> Result<Option<FsPath>> {
        if let TreePath::Namespace(path) = place {
            return Ok(Some(path.clone()));
        }
        let (_, path) = self.stores.locate(place);
        let mount = containing_mount(self.system_mounts(place)?, &path);
        Ok(mount.and_then(|mount| shown_by_fuse(mount, &path)))
    }

    /// Fails with `InvalidArgument` if one of `from` and `to` contains the other.
    pub(crate) fn reject_overlap(&self, from: &TreePath, to: &TreePath) -> Result<()> {
        let source = self.locate(from)?;
        let target = self.locate(to)?;
        let is_nested =
            source.path.starts_with(&target.path) || target.path.starts_with(&source.path);
        if source.store != target.store || !is_nested {
            return Ok(());
        }
        let message = format!(
            "it overlaps the target {to} through a mount or a link; choose a target outside the source"
        );
        Err(copy_error(ErrorKind::InvalidArgument, from, message))
    }

    /// Fails with `InvalidArgument` if one side is in an overlay, and the other could be in its layers.
    pub(crate) fn reject_overlay(&self, from: &TreePath, to: &TreePath) -> Result<()> {
        let source = self.locate(from)?;
        let target = self.locate(to)?;
        let uses_overlay = source.is_in_overlay || target.is_in_overlay;
        if !(uses_overlay && source.is_local && target.is_local) || source.store == target.store {
            return Ok(());
        }
        let message = format!(
            "it may overlap the target {to} through an overlay mount; if the two share no files, \
             force the deletion (library: `force`, CLI: --force)"
        );
        Err(copy_error(ErrorKind::InvalidArgument, from, message))
    }

    /// Fails with `InvalidArgument` if the operating system has a mount below `place` that `filter`
    /// does not exclude. A mount of the namespace counts too if it is seen through FUSE. `prefix` is
    /// the path of `place` relative to the top directory of its side.
    pub(crate) fn reject_mounts_below(
        &self,
        place: &TreePath,
        prefix: &str,
        filter: &Filter,
    ) -> Result<()> {
        for below in self.resolve(place)?.hidden_mounts {
            let relative = Path::new(prefix).join(below);
            let relative = relative.to_string_lossy();
            if !filter.prunes(&relative) {
                return Err(mount_error(place, &relative));
            }
        }
        Ok(())
    }

    fn resolve(&self, top: &TreePath) -> Result<Resolved> {
        let mut place = top.clone();
        let mut hidden_mounts = Vec::new();
        for _ in 0..=MAX_FUSE_MOUNTS {
            let (store, path) = self.stores.locate(&place);
            if !store.is_empty() {
                let location = Location {
                    store,
                    path,
                    inode: None,
                    is_local: false,
                    is_in_overlay: false,
                };
                return Ok(Resolved {
                    location,
                    hidden_mounts,
                });
            }
            let table = self.system_mounts(top)?;
            let below = table
                .iter()
                .filter_map(|mount| mount.path.strip_prefix(&path).ok());
            hidden_mounts.extend(
                below
                    .filter(|below| *below != Path::new(""))
                    .map(Path::to_owned),
            );
            let mount = containing_mount(table, &path);
            let Some(shown) = mount.and_then(|mount| shown_by_fuse(mount, &path)) else {
                let location = local_location(table, mount, path);
                return Ok(Resolved {
                    location,
                    hidden_mounts,
                });
            };
            place = TreePath::Namespace(shown.clone());
            let nested = self.stores.nested(&place);
            hidden_mounts.extend(
                nested
                    .iter()
                    .filter_map(|mount| mount.relative_to(&shown))
                    .map(PathBuf::from),
            );
        }
        let message = "its FUSE mounts and file:// stores form a cycle; use the path in the store";
        Err(copy_error(ErrorKind::InvalidArgument, top, message))
    }

    /// Returns the operating system's mounts. `place` is only used in the error.
    fn system_mounts(&self, place: &TreePath) -> Result<&[SystemMount]> {
        self.system.as_deref().map_err(|error| {
            let message = format!("cannot read /proc/self/mountinfo ({error}); mount /proc first");
            copy_error(ErrorKind::Unavailable, place, message).as_part_of("find the mounts in")
        })
    }
}

/// Returns the error for the mount at the path `relative` in a side of a mirror that deletes.
pub(crate) fn mount_error(side: &TreePath, relative: &str) -> FsError {
    let message = format!(
        "{relative} is another mount, which a mirror that deletes does not cross; exclude it \
         (library: `filter`, CLI: --exclude), and mirror it separately"
    );
    copy_error(ErrorKind::InvalidArgument, side, message)
}

/// Returns the visible mount that contains the canonical `path`, which need not exist.
fn containing_mount<'a>(table: &'a [SystemMount], path: &Path) -> Option<&'a SystemMount> {
    let id = path
        .ancestors()
        .find_map(|path| mount_id(CWD, path, AtFlags::empty()).ok());
    let containing = table.iter().filter(|mount| path.starts_with(&mount.path));
    // Linux reports no ID before 5.8. The innermost mount is visible unless another one covers it.
    containing.max_by_key(|mount| (Some(mount.id) == id, mount.path.as_os_str().len()))
}

/// Returns the namespace path that appears at `path`, if `mount` is an Arustio FUSE mount.
fn shown_by_fuse(mount: &SystemMount, path: &Path) -> Option<FsPath> {
    let inside = path.strip_prefix(&mount.path).ok()?;
    FsPath::new(join(&mount.current_namespace_path()?, inside).to_str()?).ok()
}

/// Returns the location of the canonical `path` in `mount`. The table of a `chroot` may lack the mount.
fn local_location(table: &[SystemMount], mount: Option<&SystemMount>, path: PathBuf) -> Location {
    let metadata = std::fs::metadata(&path).ok();
    let mut location = Location {
        store: String::new(),
        path,
        inode: metadata.map(|metadata| (metadata.dev(), metadata.ino())),
        is_local: true,
        is_in_overlay: false,
    };
    if let Some(mount) = mount {
        let is_root =
            |other: &SystemMount| other.device == mount.device && other.path == Path::new("/");
        let inside = location
            .path
            .strip_prefix(&mount.path)
            .unwrap_or(&location.path);
        location.path = join(&mount.root, inside);
        location.store = format!("device {}", mount.device);
        location.is_in_overlay = mount.fs_type == "overlay" && !table.iter().any(is_root);
    }
    location
}
