//! Golden tests, which ensure that every released format stays decodable.
//!
//! `testdata/format-1.txt` has one line per sample: its name, a tab, and its bytes in hexadecimal.
//! A released line must never change. A new format gets its own file, and the tests keep reading
//! the old ones. Set `ARUSTIO_UPDATE_GOLDEN=1` to append missing samples to the newest file.

mod outcomes;

use std::time::Duration;

use arustio_types::cluster::{DataEndpoints, NodeChange};
use arustio_types::content::{ObjectVersion, UfsKey, WriteId};
use arustio_types::meta::Guard;
use arustio_types::meta::command::{
    AttributeChange, BeginWrite, CommitWrite, CreateMode, DeleteArgs, MkdirArgs, PendingOn,
    PendingOp, Principal, Proof, Rejection, RenameArgs, WriteGrant,
};
use arustio_types::meta::effect::{Effect, EffectKind, MoveProgress, RestoreMode, TreeRename};
use arustio_types::meta::entries::{Entries, SharedEntryFields};
use arustio_types::meta::intent::{Intent, PathHold};
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeKind, MergeReport};
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec, WriteType};
use arustio_types::meta::query::Page;
use arustio_types::meta::setting::{PathConf, SyncInterval};
use arustio_types::meta::status::{Content, Derivation, FileKind, FileStatus};
use arustio_types::{
    BlockSize, ClusterId, ContentId, EffectId, FileId, FsPath, Incarnation, InodeId, IntentId,
    LogIndex, MountId, NodeId, RequestId, SessionId, Source, Timestamp,
};

use super::*;
use outcomes::outcomes;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format-1.txt");

#[test]
fn encoding_matches_the_golden_samples() {
    let mut text = std::fs::read_to_string(GOLDEN).unwrap_or_default();
    let mut missing = Vec::new();
    for (name, bytes) in samples() {
        match text
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{name}\t")))
        {
            Some(golden) => assert_eq!(golden, hex(&bytes), "the bytes of {name} changed"),
            None => missing.push(format!("{name}\t{}\n", hex(&bytes))),
        }
    }
    let update = std::env::var_os("ARUSTIO_UPDATE_GOLDEN").is_some();
    assert!(
        update || missing.is_empty(),
        "no golden sample for {missing:?}; run with ARUSTIO_UPDATE_GOLDEN=1"
    );
    if !missing.is_empty() {
        text.extend(missing);
        std::fs::write(GOLDEN, text).unwrap();
    }
}

#[test]
fn golden_samples_round_trip() {
    let known = samples();
    for line in std::fs::read_to_string(GOLDEN).unwrap().lines() {
        let (name, golden) = line.split_once('\t').unwrap();
        let bytes = unhex(golden);
        let reencoded = match name.split_once('.').unwrap().0 {
            "command" => encode_command(&decode_command(&bytes).unwrap()).unwrap(),
            "outcome" => encode_outcome(&decode_outcome(&bytes).unwrap()),
            "entry" => {
                let (context, command) = decode_entry(&bytes).unwrap();
                encode_entry(&context, &command).unwrap()
            }
            "page" => {
                let page: wire::Page = decode(&bytes, MAX_OUTCOME_BYTES, "a page").unwrap();
                let page = Page::try_from(page).unwrap();
                wire::Page::from(&page).encode_to_vec()
            }
            other => panic!("unknown kind of sample: {other}"),
        };
        assert_eq!(hex(&reencoded), golden, "{name}");
        assert!(
            known.iter().any(|(known, _)| known == name),
            "the sample {name} is no longer generated"
        );
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<char> = text.chars().collect();
    let byte = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16).unwrap();
    digits.chunks(2).map(byte).collect()
}

fn samples() -> Vec<(String, Vec<u8>)> {
    let mut encoded = Vec::new();
    for (name, command) in commands().into_iter().chain(guarded_commands()) {
        encoded.push((format!("command.{name}"), encode_command(&command).unwrap()));
    }
    for (name, outcome) in outcomes() {
        encoded.push((format!("outcome.{name}"), encode_outcome(&outcome)));
    }
    for (name, page) in pages() {
        let packed = wire::Page::from(&page).encode_to_vec();
        encoded.push((format!("page.{name}"), packed));
    }
    let mut file = status();
    file.id = FileId::new(FileId::MINTED.start);
    file.changed = Timestamp::from_millis(1_800_000_000_000);
    file.last_modified = file.changed;
    file.maybe_link = true;
    let mut page = pages().remove(0).1;
    page.entries =
        Entries::from_statuses(page.entries.shared().clone(), std::slice::from_ref(&file)).unwrap();
    encoded.push((
        "page.with_ids".to_owned(),
        wire::Page::from(&page).encode_to_vec(),
    ));
    encoded.push((
        "outcome.attributes_set".to_owned(),
        encode_outcome(&Outcome::AttributesSet(file)),
    ));
    let entry = encode_entry(&context(), &Command::KeepSession).unwrap();
    encoded.push(("entry.keep_session".to_owned(), entry));
    encoded
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

fn context() -> RequestContext {
    RequestContext {
        cluster: ClusterId::new(0x0123_4567_89ab_cdef_0011_2233_4455_6677),
        incarnation: Incarnation::new(3),
        group: 0,
        small_budget: false,
        id: RequestId {
            session: SessionId::new(5),
            sequence: 9,
            first_unacked: 7,
        },
        deadline: Duration::from_secs(30),
        principal: Principal {
            user: "ada".to_owned(),
            groups: vec!["staff".to_owned()],
            ..Principal::default()
        },
        now: Timestamp::from_millis(1_700_000_000_123),
    }
}

fn version() -> ObjectVersion {
    ObjectVersion {
        version_id: Some("v7".to_owned()),
        ..ObjectVersion::new("etag-1")
    }
}

fn spec() -> MountSpec {
    MountSpec {
        path: path("/data"),
        uri: "s3://bucket/prefix".to_owned(),
        options: [("endpoint".to_owned(), "http://localhost:9000".to_owned())].into(),
        credential: Credential::Sealed(vec![1, 2, 3]),
        readonly: false,
        capabilities: MountCapabilities {
            create_only: true,
            line: "create-only".to_owned(),
            ..MountCapabilities::default()
        },
        bound_to: Some("host".to_owned()),
    }
}

fn proofs() -> Vec<Proof> {
    vec![Proof {
        path: path("/data/a"),
        seen: LogIndex::new(41),
    }]
}

fn merge() -> Merge {
    Merge {
        dir: path("/data"),
        dir_inode: InodeId::new(12),
        mount: MountId::new(2),
        seen: LogIndex::new(40),
        restamp: false,
        ticket: None,
        lookup: None,
        leaves: Vec::new(),
        range: KeyRange {
            from: "a".to_owned(),
            to: Some("c".to_owned()),
        },
        entries: vec![
            MergeEntry {
                name: "a.txt".to_owned(),
                mode: None,
                kind: MergeKind::File {
                    size: 3,
                    version: version(),
                    modified: Timestamp::from_millis(-1),
                    write_id: Some(WriteId::new(6)),
                    target: None,
                    listed: false,
                    headers: None,
                },
            },
            MergeEntry {
                name: "b".to_owned(),
                mode: None,
                kind: MergeKind::Directory {
                    marker: None,
                    marker_deleted: false,
                    modified: None,
                },
            },
        ],
    }
}

fn commands() -> Vec<(&'static str, Command)> {
    let mut all = namespace_commands();
    all.extend(pending_op_commands());
    all
}

/// Returns a named sample of each command that can have guards (preconditions that a path resolves
/// to a given file ID), with the guards and its other optional fields set.
fn guarded_commands() -> Vec<(&'static str, Command)> {
    let guard = Guard {
        path: path("/data"),
        id: FileId::new(2),
    };
    let mut samples = std::collections::BTreeMap::new();
    for (_, mut command) in namespace_commands() {
        let marker = Some(WriteId::new(9));
        let (name, guards) = match &mut command {
            Command::Mkdir(MkdirArgs { guards, .. }) => ("guarded_mkdir", guards),
            Command::SetMarker {
                guards, write_id, ..
            } => {
                *write_id = None;
                ("guarded_delete_marker", guards)
            }
            Command::SetAttributes { guards, .. } => ("guarded_set_attributes", guards),
            Command::Delete(DeleteArgs {
                guards,
                keep_parent,
                ..
            }) => {
                *keep_parent = marker;
                ("guarded_delete", guards)
            }
            Command::Rename(RenameArgs {
                guards,
                keep_parent,
                ..
            }) => {
                *keep_parent = marker;
                ("guarded_rename", guards)
            }
            Command::BeginWrite(begin) => {
                begin.id = Some(FileId::new(FileId::MINTED.start));
                begin.replaces = Some(ContentId::new(8));
                begin.attributes = sample_attributes();
                ("guarded_begin_write", &mut begin.guards)
            }
            _ => continue,
        };
        guards.push(guard.clone());
        samples.entry(name).or_insert(command);
    }
    samples.into_iter().collect()
}

fn sample_attributes() -> AttributeChange {
    AttributeChange {
        mode: Some(0o600),
        owner: Some("ann".to_owned()),
        group: Some("staff".to_owned()),
        modified: None,
    }
}

fn namespace_commands() -> Vec<(&'static str, Command)> {
    vec![
        (
            "open_session",
            Command::OpenSession {
                nonce: 7,
                ttl: Duration::from_secs(60),
            },
        ),
        ("keep_session", Command::KeepSession),
        ("close_session", Command::CloseSession),
        ("mount", Command::Mount(spec())),
        ("update_mount", Command::UpdateMount(spec())),
        (
            "unmount",
            Command::Unmount {
                path: path("/data"),
                force: true,
            },
        ),
        (
            "mkdir",
            Command::Mkdir(MkdirArgs {
                path: path("/data/d"),
                parents: true,
                exist_ok: false,
                write_id: WriteId::new(8),
                attributes: AttributeChange::default(),
                proofs: proofs(),
                guards: Vec::new(),
            }),
        ),
        (
            "begin_write",
            Command::BeginWrite(BeginWrite {
                path: path("/data/f"),
                mode: CreateMode::Exclusive,
                parents: false,
                write_id: WriteId::new(9),
                content: ContentId::new(10),
                write_type: Some(WriteType::Through),
                block_size: Some(BlockSize::DEFAULT),
                proofs: proofs(),
                guards: Vec::new(),
                id: None,
                replaces: None,
                md5: None,
                unclaimed: false,
                resumes: None,
                attributes: AttributeChange::default(),
                headers: None,
            }),
        ),
        (
            "record_upload",
            Command::RecordUpload {
                intent: IntentId::new(4),
                upload_id: "upload".to_owned(),
            },
        ),
        (
            "commit_write",
            Command::CommitWrite(CommitWrite {
                intent: IntentId::new(4),
                length: 1 << 40,
                version: version(),
                modified: Timestamp::from_millis(1_700_000_000_000),
                in_doubt: Some(Duration::from_millis(1500)),
                target: None,
                attributes: AttributeChange::default(),
                headers: None,
            }),
        ),
        (
            "commit_described",
            Command::CommitWrite(CommitWrite {
                intent: IntentId::new(4),
                length: 4,
                version: version(),
                modified: Timestamp::from_millis(1_700_000_000_000),
                in_doubt: None,
                target: None,
                attributes: sample_attributes(),
                headers: None,
            }),
        ),
        (
            "mkdir_described",
            Command::Mkdir(MkdirArgs {
                path: path("/data/d"),
                parents: false,
                exist_ok: false,
                write_id: WriteId::new(8),
                attributes: sample_attributes(),
                proofs: Vec::new(),
                guards: Vec::new(),
            }),
        ),
        (
            "commit_link",
            Command::CommitWrite(CommitWrite {
                intent: IntentId::new(4),
                length: 4,
                version: version(),
                modified: Timestamp::from_millis(1_700_000_000_000),
                in_doubt: None,
                target: Some("../b".to_owned()),
                attributes: AttributeChange::default(),
                headers: None,
            }),
        ),
        (
            "abort_write",
            Command::AbortWrite {
                intent: IntentId::new(4),
            },
        ),
        (
            "set_marker",
            Command::SetMarker {
                path: path("/data/d"),
                write_id: Some(WriteId::new(11)),
                exclusive: true,
                proofs: proofs(),
                guards: Vec::new(),
            },
        ),
        (
            "delete",
            Command::Delete(DeleteArgs {
                path: path("/data/d"),
                recursive: true,
                arustio_only: false,
                proofs: proofs(),
                guards: Vec::new(),
                keep_parent: None,
                version: None,
            }),
        ),
        (
            "rename",
            Command::Rename(RenameArgs {
                from: path("/data/a"),
                to: path("/data/b"),
                replace: true,
                write_id: WriteId::new(11),
                proofs: proofs(),
                guards: Vec::new(),
                keep_parent: None,
                may_queue: false,
            }),
        ),
        (
            "set_attributes",
            Command::SetAttributes {
                stored: None,
                path: path("/data/f"),
                change: AttributeChange {
                    mode: Some(0o640),
                    owner: Some("ada".to_owned()),
                    group: None,
                    modified: Some(Timestamp::from_millis(5)),
                },
                expected: AttributeChange::default(),
                guards: Vec::new(),
            },
        ),
        (
            "set_conf",
            Command::SetConf {
                path: path("/data"),
                set: PathConf {
                    write_type: Some(WriteType::CacheThrough),
                    sync_interval: Some(SyncInterval::Never),
                    ..PathConf::default()
                },
                unset: vec!["block.size".to_owned()],
            },
        ),
    ]
}

fn pending_op_commands() -> Vec<(&'static str, Command)> {
    let effect = EffectId::new(21);
    vec![
        (
            "note_unanswered",
            Command::NoteInDoubt {
                pending_op: PendingOp::Effect(effect),
                in_doubt_for: Duration::from_secs(60),
                release: false,
            },
        ),
        ("merge", Command::Merge(merge())),
        (
            "claim",
            Command::Claim {
                pending_op: PendingOp::Intent(IntentId::new(4)),
            },
        ),
        (
            "copy_settled",
            Command::CopyCompleted {
                effect,
                version: version(),
            },
        ),
        (
            "finish_effect",
            Command::FinishEffect {
                effect,
                marker: Some(version()),
            },
        ),
        (
            "free_detached",
            Command::FreeDetached {
                effect,
                inodes: vec![InodeId::new(30), InodeId::new(31)],
                rejected: Vec::new(),
                restore: RestoreMode::Private,
            },
        ),
        ("expand_rename", Command::ExpandRename { effect }),
        (
            "undo_rename",
            Command::UndoEffect {
                effect,
                restore: RestoreMode::Private,
            },
        ),
        (
            "drop_rename",
            Command::DropRename {
                effect,
                report: false,
                restore: RestoreMode::Private,
            },
        ),
        (
            "effect_failed",
            Command::EffectFailed {
                effect,
                error: "access denied".to_owned(),
            },
        ),
        (
            "register_node",
            Command::RegisterNode {
                instance: 77,
                address: "127.0.0.1:7411".to_owned(),
                weight: 100,
                data: DataEndpoints::default(),
            },
        ),
        (
            "register_node_frames",
            Command::RegisterNode {
                instance: 77,
                address: "127.0.0.1:7411".to_owned(),
                weight: 100,
                data: DataEndpoints {
                    frames: Some("127.0.0.1:7412".to_owned()),
                    socket: Some("/var/lib/arustio/block.sock".to_owned()),
                    host: Some("3f0e".to_owned()),
                    socket_owner: None,
                    is_s3_server: false,
                },
            },
        ),
        ("node_weight", change(NodeChange::Weight(50))),
        ("node_draining", change(NodeChange::Draining(true))),
        ("node_not_draining", change(NodeChange::Draining(false))),
        ("node_removed", change(NodeChange::Remove)),
    ]
}

fn change(change: NodeChange) -> Command {
    let node = NodeId::new(3);
    Command::ChangeNode { node, change }
}

fn pages() -> Vec<(&'static str, Page)> {
    let mut dir = status();
    dir.path = path("/data");
    dir.kind = FileKind::Directory;
    dir.size = 0;
    dir.content = Content::None;
    dir.source = None;
    dir.loaded = true;
    let derivation = Derivation {
        incarnation: Incarnation::new(3),
        generation: 1,
    };
    let shared = SharedEntryFields::new(&dir, UfsKey::default(), Some(derivation));
    let page = |statuses: &[FileStatus]| Page {
        dir: dir.clone(),
        entries: Entries::from_statuses(shared.clone(), statuses).unwrap(),
        next: Some("g".to_owned()),
        position: LogIndex::new(50),
    };
    let mut usual = status();
    usual.content = Content::Derived(derivation);
    let mut unusual = status();
    unusual.path = path("/data/g");
    unusual.mode = 0o600;
    unusual.block_size = BlockSize::MIN;
    unusual.source = Some(Source {
        key: UfsKey::new("elsewhere"),
        version: version(),
    });
    unusual.mount = Some(MountId::new(9));
    unusual.checked_at = None;
    let mut outside = dir.clone();
    outside.mount = None;
    outside.mount_point = true;
    outside.path = path("/data/z");
    let mut lost = status();
    lost.path = path("/data/l");
    lost.source = None;
    let mut link = status();
    link.target = Some("../b".to_owned());
    vec![
        ("empty", page(&[])),
        ("link", page(&[link])),
        ("usual", page(std::slice::from_ref(&usual))),
        ("mixed", page(&[usual, unusual, lost, outside])),
    ]
}

fn status() -> FileStatus {
    let mut status = FileStatus::new(path("/data/f"), InodeId::new(30), FileKind::File);
    status.size = 3;
    status.modified = Timestamp::from_millis(1_700_000_000_000);
    status.mode = 0o644;
    status.owner = "ada".to_owned();
    status.group = "staff".to_owned();
    status.content = Content::Explicit(ContentId::new(10));
    status.source = Some(Source {
        key: UfsKey::new("f"),
        version: version(),
    });
    status.mount = Some(MountId::new(2));
    status.changed_at = LogIndex::new(44);
    status.checked_at = Some(Timestamp::from_millis(1_700_000_000_001));
    status.changed = Timestamp::from_millis(1_700_000_000_000);
    status.last_modified = status.changed;
    status
}
