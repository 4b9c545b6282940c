//! Orders work for stores with real directories, each of which can be deleted only once it is empty.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use arustio_types::UfsKey;
use arustio_types::meta::effect::{EffectKind, ObjectRename};
use arustio_types::meta::mount::MountSpec;

/// The depth of a file, which is processed before all directories.
pub(super) const FILE_DEPTH: usize = usize::MAX;

/// Returns whether the mount's store must process a directory after its entries. A store that lists
/// by directory, such as SeaweedFS, also keeps one that still has entries.
pub(super) fn needs_depth_order(spec: &MountSpec) -> bool {
    spec.has_real_directories() || spec.capabilities.sorts_listings
}

/// Groups `items` by depth, deepest first. The items of one group can be processed concurrently.
pub(super) fn deepest_first<T>(
    items: impl IntoIterator<Item = T>,
    depth: impl Fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut groups: BTreeMap<Reverse<usize>, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(Reverse(depth(&item))).or_default().push(item);
    }
    groups.into_values()
}

/// Returns the depth of the directory that `effect` moves, or [`FILE_DEPTH`] if it moves none.
pub(super) fn depth_of(effect: &EffectKind) -> usize {
    match effect {
        EffectKind::Rename(ObjectRename { from, .. }) => depth_of_key(from),
        _ => FILE_DEPTH,
    }
}

/// Returns the depth of a directory's key, or [`FILE_DEPTH`] for that of a file.
pub(super) fn depth_of_key(key: &UfsKey) -> usize {
    if key.as_str().ends_with('/') {
        key.as_str().matches('/').count()
    } else {
        FILE_DEPTH
    }
}
