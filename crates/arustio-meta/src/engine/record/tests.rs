//! Checks that every record round-trips, that its encoding does not change, and that decoding never
//! panics.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use arustio_types::access::Access;
use arustio_types::cluster::DataEndpoints;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::credential::Credential;
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress, ObjectRename, TreeRename};
use arustio_types::meta::intent::Intent;
use arustio_types::meta::intent::PathHold;
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec, WriteType};
use arustio_types::meta::s3_keys::S3KeyRecord;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::meta::users::{TokenRecord, User};
use arustio_types::{
    BlockSize, ClusterId, ContentId, EffectId, FileId, FsPath, Incarnation, InodeId, IntentId,
    LogIndex, MountId, NodeId, ObjectVersion, SessionId, Timestamp, UfsKey, WriteId,
};
use proptest::prelude::*;

use super::*;
use crate::state_machine::{Applied, LogPosition, ReplicatedTime};

fn attributes(mode: u32, owner: &str) -> Attributes {
    Attributes {
        mode,
        owner: owner.to_owned(),
        group: String::new(),
        modified: Timestamp::from_millis(1_700_000_000_123),
        changed: Timestamp::from_millis(1_700_000_000_123),
    }
}

fn file() -> InodeRecord {
    InodeRecord::File(FileRecord {
        attributes: attributes(0o644, ""),
        size: 1 << 30,
        version: Some(ObjectVersion::new("9b2cf535f27731c974343645a3985328")),
        key: None,
        content: None,
        block_size: None,
        target: None,
        id: None,
        maybe_link: false,
        recorded_etag: None,
        last_modified: Timestamp::from_millis(1_700_000_000_123),
        headers: Default::default(),
        parent: None,
    })
}

fn moved_file() -> InodeRecord {
    let mut version = ObjectVersion::new("e1");
    version.version_id = Some("v7".to_owned());
    InodeRecord::File(FileRecord {
        attributes: attributes(0o600, "ann"),
        size: 7,
        version: Some(version),
        key: Some(UfsKey::new("old/name")),
        content: Some(ContentId::new(0xfeed)),
        block_size: Some(BlockSize::DEFAULT),
        target: None,
        id: None,
        maybe_link: false,
        recorded_etag: None,
        last_modified: Timestamp::from_millis(1_700_000_000_123),
        headers: Default::default(),
        parent: None,
    })
}

fn link() -> InodeRecord {
    let InodeRecord::File(file) = file() else {
        unreachable!("the sample is a file");
    };
    let target = Some("../b".to_owned());
    InodeRecord::File(FileRecord { target, ..file })
}

fn dir() -> InodeRecord {
    InodeRecord::Dir(DirRecord {
        attributes: attributes(0o755, ""),
        children: 300,
        loaded: Loaded::Complete,
        time_unknown: false,
        listed_since: LogIndex::new(70_000),
        origin: None,
        marker: None,
        mount: None,
        child_totals: ChildTotals::default(),
        parent: None,
    })
}

fn counted_dir() -> InodeRecord {
    let InodeRecord::Dir(dir) = dir() else {
        unreachable!("the sample is a directory");
    };
    let direct = ChildTotals {
        directories: 40,
        bytes: 5 << 40,
    };
    InodeRecord::Dir(DirRecord {
        child_totals: direct,
        ..dir
    })
}

fn mounted_dir() -> InodeRecord {
    InodeRecord::Dir(DirRecord {
        attributes: attributes(0o700, "ann"),
        children: 0,
        loaded: Loaded::Below("m/".to_owned()),
        time_unknown: false,
        listed_since: LogIndex::new(1),
        origin: Some(UfsKey::new("from/")),
        marker: Some(Marker {
            version: ObjectVersion::new("m1"),
            key: Some(UfsKey::new("old/")),
        }),
        mount: Some(MountId::new(4)),
        child_totals: ChildTotals::default(),
        parent: None,
    })
}

fn intent() -> Intent {
    Intent {
        id: IntentId::new(9),
        mount: MountId::new(4),
        path: FsPath::new("/data/a").unwrap(),
        key: UfsKey::new("a"),
        expected: Some(ObjectVersion::new("e0")),
        write_id: WriteId::new(1),
        content: ContentId::new(2),
        block_size_log2: 22,
        upload_ids: vec!["up-1".to_owned()],
        holder: SessionId::new(3),
        in_doubt_until: 60_000,
        published: true,
        recorded_at: LogIndex::new(5),
        recorded_time: 100,
        file_id: None,
        attributes: AttributeChange::default(),
        headers: None,
        parents: false,
        md5: None,
        hold: PathHold::Claimed,
    }
}

fn effect(kind: EffectKind) -> Effect {
    Effect {
        id: EffectId::new(11),
        mount: MountId::new(4),
        kind,
        executor: SessionId::new(3),
        in_doubt_until: 0,
        recorded_at: LogIndex::new(12),
        recorded_time: 13,
        last_error: Some("503 Slow Down".to_owned()),
        held: false,
    }
}

fn rename() -> EffectKind {
    EffectKind::Rename(ObjectRename {
        from: UfsKey::new("a"),
        version: ObjectVersion::new("e1"),
        to: UfsKey::new("b"),
        expected: None,
        write_id: WriteId::new(77),
        inode: InodeId::new(8),
        old_path: FsPath::new("/data/a").unwrap(),
        new_path: FsPath::new("/data/b").unwrap(),
        progress: MoveProgress::default(),
    })
}

fn mount() -> MountEntry {
    MountEntry {
        id: MountId::new(4),
        generation: 2,
        root: InodeId::new(6),
        last_undone_move: EffectId::new(0),
        spec: MountSpec {
            path: FsPath::new("/data").unwrap(),
            uri: "s3://bucket/prefix".to_owned(),
            options: BTreeMap::from([("endpoint".to_owned(), "http://127.0.0.1:9000".to_owned())]),
            credential: Credential::Provider,
            readonly: true,
            capabilities: MountCapabilities {
                create_only: true,
                delete_if: true,
                probed: true,
                line: "create-only, delete-if".to_owned(),
                ..MountCapabilities::default()
            },
            bound_to: Some("host-1".to_owned()),
        },
    }
}

/// Checks that `record` matches its golden file. The state hash depends on these bytes. If
/// `UPDATE_GOLDEN` is set, rewrites the file first; do that only for an unreleased format.
fn golden<R: Record + PartialEq + std::fmt::Debug>(name: &str, record: &R) {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/records");
    let path = dir.join(format!("{name}.hex"));
    let bytes = record.encode();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(&path, format!("{hex}\n")).unwrap();
    }
    let sample = std::fs::read_to_string(&path).unwrap();
    let stored: Vec<u8> = sample
        .trim()
        .as_bytes()
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect();
    assert_eq!(&R::decode(&stored).unwrap(), record, "{name}");
    assert_eq!(hex, sample.trim(), "the encoding of {name} has changed");
    assert!(R::decode(&[]).is_err(), "{name} without bytes");
    let longer = [&bytes[..], &[0]].concat();
    assert!(R::decode(&longer).is_err(), "{name} with a trailing byte");
    let error = R::decode(&[&[FORMAT + 1], &bytes[1..]].concat()).unwrap_err();
    assert!(
        error.to_string().contains("newer release"),
        "{name}: {error}"
    );
}

#[test]
fn namespace_records_match_their_golden_files() {
    let name = DentryRecord {
        child: InodeId::new(200),
        kind: arustio_types::meta::FileKind::Directory,
        changed_at: LogIndex::new(70_000),
    };
    golden("dentry", &name);
    golden("file", &file());
    golden("moved-file", &moved_file());
    golden("link", &link());
    golden("dir", &dir());
    golden("mounted-dir", &mounted_dir());
    golden("counted-dir", &counted_dir());
    golden("intent", &intent());
    golden("rename", &effect(rename()));
    golden(
        "delete",
        &effect(EffectKind::Delete {
            key: UfsKey::new("a"),
            version: ObjectVersion::new("e1"),
        }),
    );
    golden(
        "delete-tree",
        &effect(EffectKind::DeleteTree {
            prefix: UfsKey::new("d/"),
            root: InodeId::new(8),
        }),
    );
    golden(
        "rename-tree",
        &effect(EffectKind::RenameTree(TreeRename {
            from: UfsKey::new("a/"),
            to: UfsKey::new("b/"),
            root: InodeId::new(8),
            write_id: WriteId::new(77),
            old_path: FsPath::new("/data/a").unwrap(),
            new_path: FsPath::new("/data/b").unwrap(),
            after: Some("c/d".to_owned()),
            moved: 300,
            queued: false,
        })),
    );
    golden(
        "put-marker",
        &effect(EffectKind::PutMarker {
            key: UfsKey::new("d/"),
            dir: InodeId::new(8),
            write_id: WriteId::new(5),
        }),
    );
    golden("mount", &mount());
}

#[test]
fn auxiliary_records_match_their_golden_files() {
    golden(
        "conf",
        &PathConf {
            write_type: Some(WriteType::Through),
            sync_interval: Some(SyncInterval::Never),
            block_size: Some(BlockSize::MIN),
            ..PathConf::default()
        },
    );
    golden(
        "resting-conf",
        &PathConf {
            names_ttl: Some(Duration::from_secs(3600)),
            ..PathConf::default()
        },
    );
    golden(
        "node",
        &NodeRecord {
            id: NodeId::new(1),
            instance: 99,
            address: "127.0.0.1:7000".to_owned(),
            weight: 1,
            data: DataEndpoints::default(),
            overrides: NodeOverrides::default(),
        },
    );
    golden(
        "node-with-endpoints",
        &NodeRecord {
            id: NodeId::new(1),
            instance: 99,
            address: "127.0.0.1:7000".to_owned(),
            weight: 1,
            data: DataEndpoints {
                frames: Some("127.0.0.1:7001".to_owned()),
                socket: Some("/data/block.sock".to_owned()),
                host: None,
                socket_owner: None,
                is_s3_server: false,
            },
            overrides: NodeOverrides::default(),
        },
    );
    golden(
        "node-with-overrides",
        &NodeRecord {
            id: NodeId::new(1),
            instance: 99,
            address: "127.0.0.1:7000".to_owned(),
            weight: 1,
            data: DataEndpoints::default(),
            overrides: NodeOverrides {
                weight: Some(50),
                draining: true,
                removed: true,
            },
        },
    );
    golden(
        "session",
        &SessionRecord {
            nonce: 5,
            ttl: 60_000,
            expires_at: 61_000,
            closed: false,
            first_unacked: 3,
            owner: String::new(),
            written_mounts: Vec::new(),
        },
    );
    golden(
        "user_session",
        &SessionRecord {
            nonce: 5,
            ttl: 60_000,
            expires_at: 61_000,
            closed: false,
            first_unacked: 3,
            owner: "ann#9".to_owned(),
            written_mounts: vec![MountId::new(2)],
        },
    );
    let token = TokenRecord {
        id: 7,
        hash: [0xab; 32],
        expires: Some(Timestamp::from_millis(1)),
    };
    let user = User {
        name: "ann".to_owned(),
        admin: true,
        groups: vec!["ml".to_owned()],
        tokens: vec![token],
    };
    golden(
        "user",
        &UserEntry {
            user,
            blocked: false,
            created_at: LogIndex::new(9),
        },
    );
    golden(
        "grants",
        &GrantsRecord([(MountId::new(2), Access::Write)].into()),
    );
    golden(
        "s3-key",
        &S3KeyRecord {
            id: "AR1".to_owned(),
            user: "ann".to_owned(),
            created: Timestamp::from_millis(1),
            expires: Some(Timestamp::from_millis(2)),
            groups: Vec::new(),
            is_default: true,
            token_hash: [3; 32],
            sealed: vec![4, 5],
        },
    );
    golden("counters", &Counters::default());
    golden(
        "identity",
        &IdentityRecord {
            cluster: ClusterId::new(1),
            incarnation: Incarnation::new(2),
        },
    );
    golden(
        "applied",
        &Applied {
            position: LogPosition {
                index: LogIndex::new(10),
                term: 2,
            },
            time: ReplicatedTime::from_millis(1_000),
        },
    );
}

#[test]
fn records_with_ids_ctimes_and_parent_pointers_match_their_golden_files() {
    let (InodeRecord::File(mut file), InodeRecord::Dir(mut dir)) = (link(), counted_dir()) else {
        unreachable!("the samples are a file and a directory");
    };
    let id = Some(FileId::new(FileId::MINTED.start));
    (file.id, file.maybe_link) = (id, true);
    file.attributes.changed = Timestamp::from_millis(1_700_000_000_000);
    file.last_modified = file.attributes.changed;
    golden("file-with-id", &InodeRecord::File(file));
    dir.parent = Some(Parent {
        dir: InodeId::new(6),
        name: "d".to_owned(),
    });
    golden("dir-with-parent", &InodeRecord::Dir(dir));
    let attributes = AttributeChange {
        mode: Some(0o600),
        owner: Some("ann".to_owned()),
        group: Some("staff".to_owned()),
        modified: None,
    };
    golden(
        "intent-with-id",
        &Intent {
            file_id: id,
            attributes,
            ..intent()
        },
    );
    let conf = PathConf {
        names_ttl: Some(Duration::from_secs(3600)),
        append_delay: Some(Duration::from_secs(5)),
        ..PathConf::default()
    };
    golden("conf-with-delay", &conf);
    let pin = Pin {
        path: FsPath::new("/a").unwrap(),
        mount: MountId::new(1),
        files: 2,
        bytes: 3,
        expires: Some(Timestamp::from_millis(4)),
        changed_at: LogIndex::new(5),
    };
    golden("pin", &pin);
}

#[test]
fn the_encoding_of_an_undo_record_does_not_change() {
    let InodeRecord::File(file) = moved_file() else {
        unreachable!()
    };
    let replaced = Some(file.clone());
    let source = SavedEntry {
        file: Some(file),
        dirs: vec![SavedDir::from(&attributes(0o700, "ann"))],
    };
    golden("undo", &UndoRecord { source, replaced });
}

#[test]
fn typical_file_record_is_compact() {
    assert!(file().encode().len() <= 56, "{}", file().encode().len());
}

#[test]
fn a_mount_is_stored_without_its_credential() {
    let mut sealed = mount();
    sealed.spec.credential = Credential::Sealed(vec![7; 32]);
    assert_eq!(sealed.encode(), mount().encode());
}

#[test]
fn an_effect_with_a_key_above_the_limit_for_commands_round_trips() {
    let effect = effect(EffectKind::Delete {
        key: UfsKey::new(&"k".repeat(arustio_types::content::MAX_KEY + 1)),
        version: ObjectVersion::new("e1"),
    });
    assert_eq!(Effect::decode(&effect.encode()).unwrap(), effect);
}

proptest! {
    #[test]
    fn decoding_does_not_panic_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let with_version = [&[FORMAT][..], &bytes].concat();
        let _ = InodeRecord::decode(&with_version);
        let _ = DentryRecord::decode(&with_version);
        let _ = Intent::decode(&with_version);
        let _ = Effect::decode(&with_version);
        let _ = UndoRecord::decode(&with_version);
        let _ = MountEntry::decode(&with_version);
        let _ = PathConf::decode(&with_version);
        let _ = SessionRecord::decode(&with_version);
    }
}
