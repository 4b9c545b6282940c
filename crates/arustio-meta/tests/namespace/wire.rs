//! Tests that every command a client can send gets a response. No command that the wire format
//! accepts may crash a member, and a recorded outcome can be returned again on a retry.

use crate::test_size;
use crate::world::World;
use arustio_meta::namespace::limits::Limits;
use arustio_proto::convert;
use arustio_proto::testing::{attribute_change, command};
use arustio_types::meta::command::{
    AttributeChange, CommitWrite, DeleteArgs, MkdirArgs, PendingOp, RenameArgs,
};
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeKind};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_types::path::MAX_PATH;
use arustio_types::{
    EffectId, FsPath, IntentId, LogIndex, ObjectVersion, RequestId, SessionId, Timestamp,
};
use proptest::prelude::*;

/// Returns a namespace with files, directories, an intent and effects.
fn populated(limits: Limits) -> World {
    let mut world = World::with(limits);
    for line in [
        "c1 mount /data mem://b",
        "c1 merge /data a=A d/=D e/ f=F",
        "c1 merge /data/d x=X s/",
        "c1 merge /data/d/s y=Y",
        "c1 mkdir /plain/deep parents",
        "c1 begin /data/n proof=/data/n",
        "c1 mv /data/f /data/g proof=/data/g",
        "c1 mkdir /data/h proof=/data/h",
    ] {
        world.run(line);
    }
    world
}

/// Applies a command twice with the same request ID, through the log encoding. Asserts that the
/// outcome can be decoded and that the retry returns the same one, except for session commands.
fn apply_twice(world: &mut World, sequence: u64, command: &Command) -> Outcome {
    let context = RequestContext {
        id: RequestId {
            session: SessionId::new(1),
            sequence,
            first_unacked: 1,
        },
        now: Timestamp::from_millis(1),
        ..RequestContext::default()
    };
    let outcome = world.apply(&context, command);
    let bytes = convert::encode_outcome(&outcome);
    let decoded = convert::decode_outcome(&bytes);
    assert!(
        decoded.is_ok(),
        "the outcome of {command:?} cannot be decoded: {decoded:?}"
    );
    let retried = world.apply(&context, command);
    let is_session_command = matches!(
        command,
        Command::OpenSession { .. } | Command::CloseSession | Command::KeepSession
    );
    assert!(
        is_session_command || retried == outcome,
        "{command:?}: {outcome:?}, then {retried:?}"
    );
    world.check(&format!("{command:?}"));
    outcome
}

/// Rewrites a random command's paths and IDs so that it is likely to target existing state.
fn retarget(command: Command, at: &FsPath, to: &FsPath, number: u64) -> Command {
    let retarget_op = |retarget_op| match retarget_op {
        PendingOp::Intent(_) => PendingOp::Intent(IntentId::new(number)),
        PendingOp::Effect(_) => PendingOp::Effect(EffectId::new(number)),
    };
    let effect = EffectId::new(number);
    let path = at.clone();
    let mut command = command;
    match &mut command {
        Command::Mount(spec) | Command::UpdateMount(spec) => spec.path = path,
        Command::Unmount { path: target, .. }
        | Command::Mkdir(MkdirArgs { path: target, .. })
        | Command::SetMarker { path: target, .. }
        | Command::Delete(DeleteArgs { path: target, .. })
        | Command::SetAttributes { path: target, .. }
        | Command::Unpin { path: target }
        | Command::SetConf { path: target, .. } => *target = path,
        Command::BeginWrite(request) | Command::BeginCompletion(request) => request.path = path,
        Command::Lock(request) => request.path = path,
        Command::Pin(request) => request.path = path,
        Command::ChangeUpload(change) => change.path = path,
        Command::Rename(RenameArgs {
            from, to: target, ..
        }) => (*from, *target) = (path, to.clone()),
        Command::Merge(merge) => merge.dir = path,
        Command::Claim { pending_op: target }
        | Command::NoteInDoubt {
            pending_op: target, ..
        } => *target = retarget_op(*target),
        Command::RecordUpload { intent, .. }
        | Command::ReleasePath { intent, .. }
        | Command::AbortWrite { intent } => {
            *intent = IntentId::new(number);
        }
        Command::CommitWrite(request) => request.intent = IntentId::new(number),
        Command::CopyCompleted { effect: target, .. }
        | Command::FinishEffect { effect: target, .. }
        | Command::FreeDetached { effect: target, .. }
        | Command::DecideHeld { effect: target, .. }
        | Command::ExpandRename { effect: target }
        | Command::UndoEffect { effect: target, .. }
        | Command::DropRename { effect: target, .. }
        | Command::CopyProgress { effect: target, .. }
        | Command::EffectFailed { effect: target, .. } => *target = effect,
        Command::OpenSession { .. }
        | Command::KeepSession
        | Command::CloseSession
        | Command::Unlock { .. }
        | Command::RevokeSessions { .. }
        | Command::ChangeAccess(_)
        | Command::RegisterNode { .. }
        | Command::ReserveNodeId { .. }
        | Command::ResealCredential { .. }
        | Command::ChangeNode { .. } => {}
    }
    command
}

fn sample_path() -> impl Strategy<Value = FsPath> {
    let paths = [
        "/",
        "/data",
        "/data/a",
        "/data/d",
        "/data/d/s",
        "/data/n",
        "/data/new",
        "/plain",
    ];
    prop::sample::select(paths.to_vec()).prop_map(|path| FsPath::new(path).unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: test_size(32, 128), ..ProptestConfig::default() })]

    #[test]
    fn no_command_crashes_a_member_and_retries_get_the_same_outcome(
        tiny in any::<bool>(),
        commands in prop::collection::vec((command(), sample_path(), sample_path(), 1..6_u64, any::<bool>()), 1..12),
    ) {
        let mut world = populated(if tiny { Limits::TINY } else { Limits::SERVER });
        for (sequence, (command, at, to, number, is_retargeted)) in (100..).zip(commands) {
            let mut command = if is_retargeted { retarget(command, &at, &to, number) } else { command };
            if let Command::Merge(merge) = &mut command
                && let Some(status) = world.status(&merge.dir)
            {
                merge.dir_inode = status.inode;
                merge.mount = status.mount.unwrap_or_default();
            }
            apply_twice(&mut world, sequence, &command);
        }
    }

    #[test]
    fn an_uploaded_file_is_published_even_with_invalid_attributes(
        attributes in attribute_change(),
    ) {
        let mut world = populated(Limits::SERVER);
        let publish = Command::CommitWrite(CommitWrite {
            intent: IntentId::new(1),
            length: 1,
            version: ObjectVersion::new("N"),
            modified: Timestamp::from_millis(5),
            target: None,
            attributes: attributes.clone(),
            in_doubt: None, headers: None, });
        let Outcome::Committed(status) = apply_twice(&mut world, 100, &publish) else {
            panic!("{attributes:?} prevented the file from being published");
        };
        let names = [&attributes.owner, &attributes.group];
        let is_valid = attributes.mode.is_none_or(|mode| mode <= 0o7777)
            && names.into_iter().flatten().all(|name| name.len() <= 255);
        let expected = if is_valid { attributes } else { AttributeChange::default() };
        prop_assert_eq!(status.mode, expected.mode.unwrap_or(0o644));
        prop_assert_eq!(status.owner, expected.owner.unwrap_or_else(|| "c1".to_owned()));
        prop_assert_eq!(status.modified, expected.modified.unwrap_or(Timestamp::from_millis(5)));
    }
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

#[test]
fn a_rejection_that_quotes_a_huge_argument_can_be_replayed() {
    let mut world = populated(Limits::SERVER);
    let unset = |text: String| Command::SetConf {
        path: path("/data"),
        set: PathConf::default(),
        unset: vec![text],
    };
    let long = apply_twice(&mut world, 100, &unset("x".repeat(65_500)));
    assert!(matches!(long, Outcome::Rejected(_)), "{long:?}");
    apply_twice(&mut world, 101, &unset("ß☃".repeat(13_000)));
    apply_twice(&mut world, 102, &Command::KeepSession);
}

/// Creates nested directories under `at` until the path is close to the maximum length, and returns
/// the deepest one.
fn create_deep_path(world: &mut World, at: &str) -> FsPath {
    let first = path(at).join(&"p".repeat(200)).unwrap();
    let mut path = first.clone();
    while path.as_str().len() + 201 <= MAX_PATH {
        path = path.join(&"p".repeat(200)).unwrap();
    }
    world.run(&format!("c1 mkdir {path} parents proof={first}"));
    path
}

#[test]
fn merge_skips_an_entry_whose_path_would_be_too_long() {
    let mut world = populated(Limits::SERVER);
    let dir = create_deep_path(&mut world, "/data/e");
    for effect in 3..40 {
        world.run(&format!("c1 finish e{effect} marker=M"));
    }
    let status = world.status(&dir).unwrap();
    let merge = Command::Merge(Merge {
        dir_inode: status.inode,
        mount: status.mount.unwrap(),
        dir: dir.clone(),
        seen: world.position(),
        restamp: false,
        ticket: None,
        lookup: None,
        leaves: Vec::new(),
        range: KeyRange::all(),
        entries: ["a".to_owned(), "z".repeat(250)]
            .map(|name| MergeEntry {
                name,
                mode: None,
                kind: MergeKind::Directory {
                    marker: None,
                    marker_deleted: false,
                    modified: None,
                },
            })
            .to_vec(),
    });
    let Outcome::Merged(report) = apply_twice(&mut world, 100, &merge) else {
        unreachable!("a merge returns a report");
    };
    assert_eq!((report.added, report.moved_on), (1, false));
}

#[test]
fn a_rename_that_would_make_paths_too_long_is_rejected() {
    let mut world = populated(Limits::SERVER);
    create_deep_path(&mut world, "/plain");
    let response = world.run(&format!("c1 mv /plain /{}", "q".repeat(250)));
    assert!(response.starts_with("InvalidPath"), "{response}");
    assert_eq!(world.run("c1 mv /plain /short"), "renamed");
}

#[test]
fn a_merge_with_an_oversized_key_range_is_handled() {
    let mut world = populated(Limits::SERVER);
    let status = world.status(&path("/data")).unwrap();
    let merge = Command::Merge(Merge {
        dir: path("/data"),
        dir_inode: status.inode,
        mount: status.mount.unwrap(),
        seen: LogIndex::new(u64::MAX),
        restamp: false,
        ticket: None,
        lookup: None,
        leaves: Vec::new(),
        range: KeyRange {
            from: "d".repeat(60_000),
            to: Some("a".to_owned()),
        },
        entries: Vec::new(),
    });
    apply_twice(&mut world, 100, &merge);
}
