//! The samples of outcomes.

use arustio_types::meta::effect::ObjectRename;

use super::*;

fn effect(kind: EffectKind) -> Effect {
    Effect {
        id: EffectId::new(21),
        mount: MountId::new(2),
        kind,
        executor: SessionId::new(5),
        in_doubt_until: 99,
        recorded_at: LogIndex::new(43),
        recorded_time: 90,
        last_error: Some("access denied".to_owned()),
        held: false,
    }
}

fn rename_effect() -> Effect {
    effect(EffectKind::Rename(ObjectRename {
        from: UfsKey::new("a"),
        version: version(),
        to: UfsKey::new("b"),
        expected: None,
        write_id: WriteId::new(11),
        inode: InodeId::new(30),
        old_path: path("/data/a"),
        new_path: path("/data/b"),
        progress: MoveProgress::default(),
    }))
}

fn delete_effect() -> Effect {
    effect(EffectKind::Delete {
        key: UfsKey::new("a"),
        version: version(),
    })
}

pub(super) fn outcomes() -> Vec<(&'static str, Outcome)> {
    let mut all = done_outcomes();
    all.extend(other_outcomes());
    all
}

fn done_outcomes() -> Vec<(&'static str, Outcome)> {
    let entry = MountEntry {
        id: MountId::new(2),
        generation: 1,
        root: InodeId::new(12),
        last_undone_move: EffectId::new(0),
        spec: spec(),
    };
    vec![
        ("done", Outcome::Done),
        (
            "session_opened",
            Outcome::SessionOpened {
                session: SessionId::new(5),
            },
        ),
        (
            "mounted",
            Outcome::Mounted {
                entry,
                already: true,
            },
        ),
        (
            "unmounted",
            Outcome::Unmounted {
                mount: MountId::new(2),
                abandoned: vec!["one".to_owned()],
            },
        ),
        (
            "directory_made",
            Outcome::DirectoryCreated {
                status: status(),
                effects: vec![effect(EffectKind::PutMarker {
                    key: UfsKey::new("d/"),
                    dir: InodeId::new(31),
                    write_id: WriteId::new(8),
                })],
            },
        ),
        (
            "write_begun",
            Outcome::WriteStarted(WriteGrant {
                intent: IntentId::new(4),
                mount: MountId::new(2),
                key: UfsKey::new("f"),
                expected: Some(version()),
                replaced: None,
                content: ContentId::new(10),
                block_size: BlockSize::DEFAULT,
                write_type: WriteType::CacheThrough,
                replicas: None,
            }),
        ),
        ("committed", Outcome::Committed(status())),
        (
            "deleted",
            Outcome::Deleted {
                effects: vec![
                    delete_effect(),
                    effect(EffectKind::DeleteTree {
                        prefix: UfsKey::new("d/"),
                        root: InodeId::new(31),
                    }),
                ],
                names: 12,
            },
        ),
        (
            "renamed_tree",
            Outcome::Renamed {
                effects: vec![effect(EffectKind::RenameTree(TreeRename {
                    from: UfsKey::new("a/"),
                    to: UfsKey::new("b/"),
                    root: InodeId::new(31),
                    write_id: WriteId::new(11),
                    old_path: path("/data/a"),
                    new_path: path("/data/b"),
                    after: Some("c/d".to_owned()),
                    moved: 300,
                    queued: false,
                }))],
            },
        ),
        (
            "renamed",
            Outcome::Renamed {
                effects: vec![rename_effect()],
            },
        ),
        (
            "merged",
            Outcome::Merged(MergeReport {
                added: 1,
                changed: 2,
                removed: 3,
                skipped: vec!["x".to_owned()],
                ..MergeReport::default()
            }),
        ),
        (
            "merged_in_part",
            Outcome::Merged(MergeReport {
                full: vec!["y".to_owned()],
                reached: Some("z".to_owned()),
                stale: true,
                ..MergeReport::default()
            }),
        ),
        ("node_registered", Outcome::NodeRegistered(NodeId::new(6))),
    ]
}

fn other_outcomes() -> Vec<(&'static str, Outcome)> {
    let intent = Intent {
        id: IntentId::new(4),
        mount: MountId::new(2),
        path: path("/data/f"),
        key: UfsKey::new("f"),
        expected: Some(version()),
        write_id: WriteId::new(9),
        content: ContentId::new(10),
        block_size_log2: 22,
        upload_ids: vec!["upload".to_owned()],
        holder: SessionId::new(5),
        in_doubt_until: 100,
        published: true,
        recorded_at: LogIndex::new(42),
        recorded_time: 80,
        file_id: None,
        attributes: AttributeChange::default(),
        headers: None,
        parents: false,
        md5: None,
        hold: PathHold::Claimed,
    };
    vec![
        ("intent_claimed", Outcome::IntentClaimed(intent)),
        ("effect_claimed", Outcome::EffectClaimed(rename_effect())),
        ("copy_settled", Outcome::CopyCompleted(delete_effect())),
        (
            "refused",
            Outcome::Rejected(Rejection::on(
                ErrorKind::NotEmpty,
                &path("/data/d"),
                "the directory has entries",
            )),
        ),
        (
            "needs_sync",
            Outcome::NeedsSync {
                dir: path("/data"),
                name: Some("f".to_owned()),
            },
        ),
        (
            "pending",
            Outcome::Pending(PendingOn {
                on: "/data/f".to_owned(),
                what: "somebody writes it".to_owned(),
                pending_op: PendingOp::Intent(IntentId::new(4)),
                claimable_in: Duration::from_millis(2500),
            }),
        ),
        ("superseded", Outcome::Superseded),
        ("session_expired", Outcome::SessionExpired),
    ]
}
