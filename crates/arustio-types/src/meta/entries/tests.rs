//! Tests of packed directory listings.

use super::*;
use crate::id::Incarnation;

fn status(path: &str, kind: FileKind, key: &str) -> FileStatus {
    FileStatus {
        path: FsPath::new(path).unwrap(),
        inode: InodeId::new(7),
        kind,
        size: 5,
        modified: Timestamp::from_millis(-3),
        id: FileId::new(8),
        changed: Timestamp::from_millis(4),
        last_modified: Timestamp::from_millis(2),
        recorded_etag: Some("earlier-2".to_owned()),
        maybe_link: true,
        headers: None,
        target: None,
        mode: 0o600,
        owner: "ada".to_owned(),
        group: String::new(),
        content: Content::None,
        block_size: BlockSize::DEFAULT,
        replicas: None,
        source: Some(Source {
            key: UfsKey::new(key),
            version: ObjectVersion::new("etag"),
        }),
        mount: Some(MountId::new(2)),
        mount_point: false,
        loaded: false,
        time_unknown: false,
        changed_at: LogIndex::new(9),
        checked_at: None,
        freshness: None,
    }
}

fn shared(dir: &str) -> SharedEntryFields {
    let dir = status(dir, FileKind::Directory, "d/");
    SharedEntryFields::new(&dir, UfsKey::new("d/"), None)
}

#[test]
fn statuses_round_trip_and_default_keys_are_not_stored() {
    let all = [
        status("/m/d/a", FileKind::File, "d/a"),
        status("/m/d/b", FileKind::Directory, "d/b/"),
        status("/m/d/c", FileKind::File, "elsewhere"),
        status("/m/d/e", FileKind::Directory, ""),
        FileStatus {
            target: Some("../b".to_owned()),
            ..status("/m/d/l", FileKind::File, "d/l")
        },
    ];
    let entries = Entries::from_statuses(shared("/m/d"), &all).unwrap();
    let keys: Vec<_> = entries.iter().map(|e| e.source.unwrap().key).collect();
    assert_eq!(keys, [None, None, Some("elsewhere"), Some(""), None]);
    assert!(entries.statuses().eq(all.iter().cloned()));
    assert!(entries.into_iter().eq(all));
}

#[test]
fn invalid_name_is_rejected_and_leaves_the_page_unchanged() {
    let mut entries = Entries::with_capacity(shared("/"), 1);
    let valid = status("/x", FileKind::File, "d/x");
    let valid = Entry::from_status(&valid, &shared("/"));
    for name in ["", ".", "..", "a/b", "a\0"] {
        assert!(entries.push(&Entry { name, ..valid }).is_err(), "{name:?}");
    }
    assert!(entries.is_empty());
    entries.push(&valid).unwrap();
    assert_eq!(entries.statuses().next().unwrap().path.as_str(), "/x");
}

#[test]
fn derived_and_explicit_content_ids_compare_equal() {
    let derivation = Derivation {
        incarnation: Incarnation::new(1),
        generation: 0,
    };
    let mut derived = status("/m/d/a", FileKind::File, "d/a");
    derived.content = Content::Derived(derivation);
    let mut named = derived.clone();
    named.content = Content::Explicit(derived.content_id().unwrap());
    assert_eq!(derived, named);
    named.size += 1;
    derived.size += 1;
    assert_ne!(
        derived, named,
        "a different size derives a different content id"
    );
}
