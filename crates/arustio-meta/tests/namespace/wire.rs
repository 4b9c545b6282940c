//! Whatever a client can send is answered: no command that the wire accepts ends a member, and
//! what was recorded can be given again (N2).

use crate::world::World;
use arustio_meta::namespace::limits::Limits;
use arustio_proto::convert;
use arustio_proto::testing::{attribute_change, command};
use arustio_types::meta::command::{AttributeChange, CommitWrite, PendingOp};
use arustio_types::meta::merge::{KeyRange, Merge, MergeEntry, MergeKind};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_types::path::MAX_PATH;
use arustio_types::{
    EffectId, FsPath, IntentId, LogIndex, ObjectVersion, RequestId, SessionId, Timestamp,
};
use proptest::prelude::*;

/// Some of everything: files, directories, work that is announced and owed.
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

/// Applies a command twice under one number, through the bytes of the log.
fn twice(world: &mut World, sequence: u64, command: &Command) -> Outcome {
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
    let read = convert::decode_outcome(&bytes);
    assert!(
        read.is_ok(),
        "{command:?} is answered by what cannot be read: {read:?}"
    );
    let again = world.apply(&context, command);
    let session = matches!(
        command,
        Command::OpenSession { .. } | Command::CloseSession | Command::KeepSession
    );
    assert!(
        session || again == outcome,
        "{command:?}: {outcome:?}, then {again:?}"
    );
    world.check(&format!("{command:?}"));
    outcome
}

/// Brings a command to where something is.
fn aim(command: Command, at: &FsPath, to: &FsPath, number: u64) -> Command {
    let owed = |owed| match owed {
        PendingOp::Intent(_) => PendingOp::Intent(IntentId::new(number)),
        PendingOp::Effect(_) => PendingOp::Effect(EffectId::new(number)),
    };
    let (effect, path) = (EffectId::new(number), at.clone());
    let mut command = command;
    match &mut command {
        Command::Mount(spec) | Command::UpdateMount(spec) => spec.path = path,
        Command::Unmount { path: own, .. }
        | Command::Mkdir { path: own, .. }
        | Command::Delete { path: own, .. }
        | Command::SetAttributes { path: own, .. }
        | Command::SetConf { path: own, .. } => *own = path,
        Command::BeginWrite(asked) => asked.path = path,
        Command::Rename { from, to: own, .. } => (*from, *own) = (path, to.clone()),
        Command::Merge(merge) => merge.dir = path,
        Command::Claim { pending_op: own }
        | Command::NoteInDoubt {
            pending_op: own, ..
        } => *own = owed(*own),
        Command::RecordUpload { intent, .. } | Command::AbortWrite { intent } => {
            *intent = IntentId::new(number);
        }
        Command::CommitWrite(asked) => asked.intent = IntentId::new(number),
        Command::CopyCompleted { effect: own, .. }
        | Command::FinishEffect { effect: own, .. }
        | Command::FreeDetached { effect: own, .. }
        | Command::ExpandRename { effect: own }
        | Command::UndoRename { effect: own }
        | Command::DropRename { effect: own, .. }
        | Command::EffectFailed { effect: own, .. } => *own = effect,
        Command::OpenSession { .. }
        | Command::KeepSession
        | Command::CloseSession
        | Command::RevokeSessions { .. }
        | Command::RegisterNode { .. }
        | Command::ChangeNode { .. } => {}
    }
    command
}

fn place() -> impl Strategy<Value = FsPath> {
    let some = [
        "/",
        "/data",
        "/data/a",
        "/data/d",
        "/data/d/s",
        "/data/n",
        "/data/new",
        "/plain",
    ];
    prop::sample::select(some.to_vec()).prop_map(|path| FsPath::new(path).unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn n2_no_command_ends_a_member_and_each_is_answered_the_same_twice(
        tiny in any::<bool>(),
        commands in prop::collection::vec((command(), place(), place(), 1..6_u64, any::<bool>()), 1..12),
    ) {
        let mut world = populated(if tiny { Limits::TINY } else { Limits::SERVER });
        for (sequence, (command, at, to, number, aimed)) in (100..).zip(commands) {
            let mut command = match aimed {
                true => aim(command, &at, &to, number),
                false => command,
            };
            if let Command::Merge(merge) = &mut command
                && let Some(status) = world.status(&merge.dir)
            {
                merge.dir_inode = status.inode;
                merge.mount = status.mount.unwrap_or_default();
            }
            twice(&mut world, sequence, &command);
        }
    }

    #[test]
    fn w1_a_file_that_the_store_has_appears_whatever_attributes_it_was_to_have(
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
            in_doubt: None,
        });
        let Outcome::Committed(status) = twice(&mut world, 100, &publish) else {
            panic!("{attributes:?} keeps a file from its name");
        };
        let names = [&attributes.owner, &attributes.group];
        let possible = attributes.mode.is_none_or(|mode| mode <= 0o7777)
            && names.into_iter().flatten().all(|name| name.len() <= 255);
        let given = match possible {
            true => attributes,
            false => AttributeChange::default(),
        };
        prop_assert_eq!(status.mode, given.mode.unwrap_or(0o644));
        prop_assert_eq!(status.owner, given.owner.unwrap_or_default());
        prop_assert_eq!(status.modified, given.modified.unwrap_or(Timestamp::from_millis(5)));
    }
}

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

#[test]
fn a_refusal_that_quotes_what_it_was_sent_can_be_given_again() {
    let mut world = populated(Limits::SERVER);
    let unset = |text: String| Command::SetConf {
        path: path("/data"),
        set: PathConf::default(),
        unset: vec![text],
    };
    let long = twice(&mut world, 100, &unset("x".repeat(65_500)));
    assert!(matches!(long, Outcome::Rejected(_)), "{long:?}");
    twice(&mut world, 101, &unset("ß☃".repeat(13_000)));
    twice(&mut world, 102, &Command::KeepSession);
}

/// Of names below one directory, each with a path of nearly the longest that there may be.
fn deep(world: &mut World, at: &str) -> FsPath {
    let first = path(at).join(&"p".repeat(200)).unwrap();
    let mut path = first.clone();
    while path.as_str().len() + 201 <= MAX_PATH {
        path = path.join(&"p".repeat(200)).unwrap();
    }
    world.run(&format!("c1 mkdir {path} parents proof={first}"));
    path
}

#[test]
fn u3_a_name_without_room_for_its_path_is_passed_over_and_ends_nobody() {
    let mut world = populated(Limits::SERVER);
    let dir = deep(&mut world, "/data/e");
    for effect in 3..40 {
        world.run(&format!("c1 finish e{effect} marker=M"));
    }
    let status = world.status(&dir).unwrap();
    let merge = Command::Merge(Merge {
        dir_inode: status.inode,
        mount: status.mount.unwrap(),
        dir: dir.clone(),
        seen: world.position(),
        range: KeyRange::all(),
        entries: ["a".to_owned(), "z".repeat(250)]
            .map(|name| MergeEntry {
                name,
                kind: MergeKind::Directory { marker: None },
            })
            .to_vec(),
    });
    let Outcome::Merged(report) = twice(&mut world, 100, &merge) else {
        unreachable!("a merge is answered by a report");
    };
    assert_eq!((report.added, report.moved_on), (1, false));
}

#[test]
fn n6_a_move_that_would_leave_names_without_a_path_is_refused() {
    let mut world = populated(Limits::SERVER);
    deep(&mut world, "/plain");
    let told = world.run(&format!("c1 mv /plain /{}", "q".repeat(250)));
    assert!(told.starts_with("InvalidPath"), "{told}");
    assert_eq!(world.run("c1 mv /plain /short"), "renamed");
}

#[test]
fn a_range_of_a_merge_costs_no_more_than_names_can_be_long() {
    let mut world = populated(Limits::SERVER);
    let status = world.status(&path("/data")).unwrap();
    let merge = Command::Merge(Merge {
        dir: path("/data"),
        dir_inode: status.inode,
        mount: status.mount.unwrap(),
        seen: LogIndex::new(u64::MAX),
        range: KeyRange {
            from: "d".repeat(60_000),
            to: Some("a".to_owned()),
        },
        entries: Vec::new(),
    });
    twice(&mut world, 100, &merge);
}
