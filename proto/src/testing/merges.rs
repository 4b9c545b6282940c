//! Proptest strategies for merges.

use arustio_types::meta::merge::{
    KeyRange, LeafDirectory, Merge, MergeEntry, MergeKind, MergeReport, MergedLookup,
};
use proptest::collection::vec;
use proptest::option::of;
use proptest::prelude::*;

use super::{
    NAME, TEXT, headers, index, inode, mount_id, path, target, timestamp, version, write_id,
};

pub(super) fn merge() -> impl Strategy<Value = Merge> {
    let object = (any::<u64>(), version(), timestamp());
    let file = (object, of(write_id()), target(), any::<bool>(), headers()).prop_map(
        |(object, write_id, target, listed, headers)| {
            let (size, version, modified) = object;
            MergeKind::File {
                size,
                version,
                modified,
                write_id,
                target,
                listed,
                headers,
            }
        },
    );
    let directory = (of(version()), any::<bool>(), of(timestamp())).prop_map(
        |(marker, marker_deleted, modified)| MergeKind::Directory {
            marker,
            marker_deleted,
            modified,
        },
    );
    let entry = (NAME, of(0..0o2000u32), prop_oneof![file, directory])
        .prop_map(|(name, mode, kind)| MergeEntry { name, mode, kind });
    (
        (path(), inode(), mount_id(), index()),
        (TEXT, of(TEXT), vec(entry, 0..4)),
        any::<bool>(),
    )
        .prop_map(|(first, second, restamp)| Merge {
            restamp,
            ticket: restamp.then_some(u64::MAX),
            lookup: restamp.then(|| MergedLookup {
                path: first.0.clone(),
                ticket: Some(1),
            }),
            leaves: vec![LeafDirectory {
                name: second.0.clone(),
                files: second.2.clone(),
            }],
            dir: first.0,
            dir_inode: first.1,
            mount: first.2,
            seen: first.3,
            range: KeyRange {
                from: second.0,
                to: second.1,
            },
            entries: second.2,
        })
}

pub(super) fn merge_report() -> impl Strategy<Value = MergeReport> {
    let names = (vec(NAME, 0..3), vec(NAME, 0..3), of(NAME));
    (any::<[u32; 3]>(), names, any::<bool>()).prop_map(|(counts, names, moved_on)| MergeReport {
        added: counts[0].into(),
        changed: counts[1].into(),
        removed: counts[2].into(),
        skipped: names.0,
        full: names.1,
        reached: names.2,
        stale: !moved_on,
        loaded_leaves: counts.to_vec(),
        status: None,
        moved_on,
    })
}
