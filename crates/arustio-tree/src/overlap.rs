//! Detects a source and a target that share data through a symbolic link, a bind mount, an overlay or
//! an Arustio FUSE mount.
//!
//! Each side is expanded to every location under which its data is known, and the locations are
//! compared. When in doubt, the sides overlap: a FUSE mount is assumed to belong to this cluster, and a
//! mount that another one hides still counts.
//!
//! The mount table lists an overlay's layers as they were spelled when it was mounted. They may be
//! relative, or may have been renamed since. They can therefore prove an overlap but never rule one out,
//! and a mirror that crosses the boundary of an overlay must be forced.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use arustio_client::Result;
use arustio_client::internal::mount_table::{SystemMount, join};
use arustio_types::ErrorKind;

use crate::place::{MAX_MOUNT_CHAIN, StoreLocator, TreePath, read_mount_table, shown_by_fuse};
use crate::plan::copy_error;

/// A directory tree in a store or on a device.
#[derive(Debug)]
struct Location {
    store: String,
    path: PathBuf,
    /// The name of this location in an error message.
    label: String,
    /// The overlay that this location is on, unless that overlay is the root file system.
    overlay: Option<Overlay>,
    /// The operating system's mount through which this location is reached.
    mount_point: Option<PathBuf>,
}

/// An overlay mount that a side of the mirror uses.
#[derive(Debug)]
struct Overlay {
    mount_point: PathBuf,
    /// Whether all of the side is in the overlay: it is below the mount point, and no other mount is.
    contains_side: bool,
}

impl Location {
    fn overlaps(&self, other: &Self) -> bool {
        self.store == other.store
            && (self.path.starts_with(&other.path) || other.path.starts_with(&self.path))
    }
}

/// Returns an overlay that `locations` use, unless `others` are inside the same one. In that case,
/// comparing their paths is enough.
fn unshared_overlay<'a>(locations: &'a [Location], others: &[Location]) -> Option<&'a Overlay> {
    let is_inside = |location: &Location| {
        location
            .overlay
            .as_ref()
            .is_some_and(|overlay| overlay.contains_side)
    };
    let is_shared = |location: &Location| {
        is_inside(location)
            && others
                .iter()
                .any(|other| other.store == location.store && is_inside(other))
    };
    locations
        .iter()
        .filter(|location| !is_shared(location))
        .find_map(|location| location.overlay.as_ref())
}

/// Checks that the source of a mirror shares no data with its target, even through different
/// mounts.
#[derive(Debug)]
pub(crate) struct OverlapCheck {
    stores: StoreLocator,
    /// The operating system's mounts, read when the first local path is seen.
    table: OnceLock<Vec<SystemMount>>,
    target: TreePath,
    target_locations: Vec<Location>,
    /// Whether to accept an overlap that is possible but not proven.
    force: bool,
}

impl OverlapCheck {
    pub(crate) fn new(stores: StoreLocator, target: TreePath, force: bool) -> Result<Self> {
        let mut check = Self {
            stores,
            table: OnceLock::new(),
            target,
            target_locations: Vec::new(),
            force,
        };
        check.target_locations = check.locations(&check.target, false, |_| false)?;
        Ok(check)
    }

    /// Returns every store or device that holds data at or below `place`, with the path in it and, for
    /// a device, its mount point. The location of `place` itself is the first.
    pub(crate) fn resolve(
        stores: &StoreLocator,
        place: &TreePath,
        is_pruned: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, PathBuf, Option<PathBuf>)>> {
        let check = Self::new(stores.clone(), place.clone(), true)?;
        let locations = check.locations(place, true, is_pruned)?.into_iter();
        Ok(locations
            .map(|location| (location.store, location.path, location.mount_point))
            .collect())
    }

    /// Fails if `source` shares any data with the target. Local mounts below `source` are ignored if
    /// `is_pruned` returns `true` for their relative path.
    pub(crate) fn reject(&self, source: &TreePath, is_pruned: impl Fn(&str) -> bool) -> Result<()> {
        let locations = self.locations(source, true, is_pruned)?;
        for location in &locations {
            let mut targets = self.target_locations.iter();
            if let Some(target) = targets.find(|target| target.overlaps(location)) {
                let message = format!(
                    "it overlaps the target {} through a mount or a link: the source includes {} and \
                     the target includes {}; choose a target outside the source",
                    self.target, location.label, target.label
                );
                return Err(copy_error(ErrorKind::InvalidArgument, source, message));
            }
        }
        let overlay = unshared_overlay(&locations, &self.target_locations)
            .or_else(|| unshared_overlay(&self.target_locations, &locations));
        match overlay {
            Some(overlay) if !self.force => {
                let message = format!(
                    "it may overlap the target {} through the overlay at {}, whose layers cannot be \
                     located reliably; if the two share no files, force the mirror (library: \
                     `force`, CLI: --force)",
                    self.target,
                    overlay.mount_point.display()
                );
                Err(copy_error(ErrorKind::InvalidArgument, source, message))
            }
            _ => Ok(()),
        }
    }

    fn table(&self, place: &TreePath) -> Result<&[SystemMount]> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }
        let table = read_mount_table(place)?;
        Ok(self.table.get_or_init(|| table))
    }

    /// Returns the locations of the data at `top`, and with `enter_mounts` of the mounts below it.
    fn locations(
        &self,
        top: &TreePath,
        enter_mounts: bool,
        is_pruned: impl Fn(&str) -> bool,
    ) -> Result<Vec<Location>> {
        let mut all_locations = Vec::new();
        let mut visited = HashSet::new();
        let mut queue = VecDeque::from([(top.clone(), enter_mounts, 0)]);
        while let Some((place, enter_mounts, chain)) = queue.pop_front() {
            if chain > MAX_MOUNT_CHAIN || !visited.insert((place.clone(), enter_mounts)) {
                continue;
            }
            if enter_mounts {
                let nested = self.stores.nested(&place).into_iter();
                queue.extend(nested.map(|path| (TreePath::Namespace(path), true, chain)));
            }
            let (store, path) = self.stores.locate(&place);
            let is_local = store.is_empty();
            all_locations.push(Location {
                store,
                path: path.clone(),
                label: place.to_string(),
                overlay: None,
                mount_point: None,
            });
            if !is_local {
                continue;
            }
            let is_entered = |mount: &SystemMount| {
                let below = mount.path.strip_prefix(&path).ok().and_then(Path::to_str);
                enter_mounts && below.is_some_and(|below| place != *top || !is_pruned(below))
            };
            let table = self.table(top)?;
            let is_root = |device: &str| {
                table
                    .iter()
                    .any(|mount| mount.device == device && mount.path == Path::new("/"))
            };
            for mount in table {
                let relative = match path.strip_prefix(&mount.path) {
                    Ok(relative) => relative,
                    Err(_) if is_entered(mount) => Path::new(""),
                    Err(_) => continue,
                };
                if let Some(shown) = shown_by_fuse(mount, relative) {
                    // FUSE shows nested mounts as ordinary directories, so every walk enters them.
                    queue.push_back((shown, true, chain + 1));
                }
                let inner = join(&mount.root, relative);
                // The layers of a container's root, for example, cannot be reached from inside it.
                let is_reachable = |layer: &&PathBuf| !layer.starts_with(&mount.path);
                for layer in mount.layers.iter().filter(is_reachable) {
                    queue.push_back((TreePath::Local(join(layer, &inner)), false, chain + 1));
                }
                let store = format!("device {}", mount.device);
                let overlay =
                    (mount.fs_type == "overlay" && !is_root(&mount.device)).then(|| Overlay {
                        mount_point: mount.path.clone(),
                        contains_side: path.starts_with(&mount.path)
                            && table
                                .iter()
                                .filter(|other| other.path.starts_with(&mount.path))
                                .count()
                                == 1,
                    });
                all_locations.push(Location {
                    label: format!("{} on {store}", inner.display()),
                    store,
                    path: inner,
                    overlay,
                    mount_point: Some(mount.path.clone()),
                });
            }
        }
        Ok(all_locations)
    }
}
