//! Detects a source and a target that share data through a bind mount or an Arustio FUSE mount.
//!
//! Each side is expanded to every location under which its data is known, and the locations are
//! compared. When in doubt, the sides overlap: a FUSE mount is assumed to belong to this cluster, and a
//! mount that another one hides still counts.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};

use arustio_types::{ErrorKind, FsPath};

use super::place::{Place, Stores, read_mount_table};
use super::plan::refused;
use crate::error::Result;
use crate::mount_table::SystemMount;

/// The longest chain of FUSE mounts that is followed. A `file://` store that is inside a FUSE mount
/// of the namespace can form a cycle.
const MAX_FUSE_MOUNT_CHAIN: usize = 4;

/// A directory tree in a store or on a device.
#[derive(Debug)]
struct Location {
    store: String,
    path: PathBuf,
    /// The name to use in an error.
    label: String,
}

impl Location {
    fn overlaps(&self, other: &Self) -> bool {
        self.store == other.store
            && (self.path.starts_with(&other.path) || other.path.starts_with(&self.path))
    }
}

/// Fails if the source `from` and the target `to` of a mirror share any data.
pub(super) fn reject_overlap(stores: &Stores, from: &Place, to: &Place) -> Result<()> {
    let (sources, targets) = (
        locations(stores, from, true)?,
        locations(stores, to, false)?,
    );
    for source in &sources {
        if let Some(target) = targets.iter().find(|target| target.overlaps(source)) {
            let message = format!(
                "it overlaps the target {to} through a mount: the source includes {} and the target \
                 includes {}; choose a target outside the source",
                source.label, target.label
            );
            return Err(refused(ErrorKind::InvalidArgument, from, message));
        }
    }
    Ok(())
}

/// Returns the locations of the data at `top`, and with `enter_mounts` of the mounts below it.
fn locations(stores: &Stores, top: &Place, enter_mounts: bool) -> Result<Vec<Location>> {
    let mut found = Vec::new();
    let mut table: Option<Vec<SystemMount>> = None;
    let mut visited = HashSet::new();
    let mut queue = VecDeque::from([(top.clone(), enter_mounts, 0)]);
    while let Some((place, enter_mounts, chain)) = queue.pop_front() {
        if chain > MAX_FUSE_MOUNT_CHAIN || !visited.insert((place.clone(), enter_mounts)) {
            continue;
        }
        if enter_mounts {
            let nested = stores.nested(&place).into_iter();
            queue.extend(nested.map(|path| (Place::Namespace(path), true, chain)));
        }
        let (store, path) = stores.locate(&place);
        let is_local = store.is_empty();
        found.push(Location {
            store,
            path: path.clone(),
            label: place.to_string(),
        });
        if !is_local {
            continue;
        }
        if table.is_none() {
            table = Some(read_mount_table(top)?);
        }
        for mount in table.iter().flatten() {
            let inner = match path.strip_prefix(&mount.path) {
                Ok(relative) => join(&mount.root, relative),
                Err(_) if enter_mounts && mount.path.starts_with(&path) => mount.root.clone(),
                Err(_) => continue,
            };
            if let Some(mounted) = mount.namespace_path() {
                let path = join(Path::new(mounted), &inner);
                if let Ok(path) = FsPath::new(&path.to_string_lossy()) {
                    // FUSE shows nested mounts as ordinary directories, so every walk enters them.
                    queue.push_back((Place::Namespace(path), true, chain + 1));
                }
            }
            let store = format!("device {}", mount.device);
            found.push(Location {
                label: format!("{} on {store}", inner.display()),
                store,
                path: inner,
            });
        }
    }
    Ok(found)
}

/// Appends `below` to `top`, even if `below` is absolute. The result has no trailing slash.
fn join(top: &Path, below: &Path) -> PathBuf {
    let below = below.strip_prefix("/").unwrap_or(below);
    top.components().chain(below.components()).collect()
}
