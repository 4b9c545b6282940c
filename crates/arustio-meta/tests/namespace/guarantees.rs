//! Tests of guarantees that a transcript cannot express: crash recovery, state hashes and random
//! command sequences.

use std::sync::Arc;
use std::time::Duration;

use crate::test_size;
use crate::world::World;
use arustio_meta::engine::{
    Batch, Durability, EngineKind, Family, KvEngine, KvEngineExt, MemEngine, Scan, key,
};
use arustio_meta::inspect;
use arustio_meta::namespace::Namespace;
use arustio_meta::state_machine::{
    FeatureLevel, LogEntry, LogPosition, ReplicatedTime, StateMachine,
};
use arustio_types::meta::command::{AttributeChange, MkdirArgs};
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountCapabilities, MountSpec};
use arustio_types::meta::{Command, Outcome, Query, QueryResponse, RequestContext};
use arustio_types::{
    ClusterId, ErrorKind, FsPath, Incarnation, LogIndex, MountId, RequestId, SessionId,
};
use proptest::prelude::*;

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

#[test]
fn a_crash_recovers_the_state_of_an_earlier_log_position() {
    let script = [
        "c1 mount /data mem://b",
        "c1 merge /data a=A1 d/",
        "c1 begin /data/n proof=/data/n",
        "c1 commit i1 v=N1",
        "c1 mv /data/a /data/b proof=/data/b",
        "c1 settle e1 v=B1",
        "c1 finish e1",
    ];
    let mut world = World::default();
    let mut hashes = vec![world.namespace.state_hash()];
    for line in script {
        world.run(line);
        hashes.push(world.namespace.state_hash());
    }
    for surviving in 0..=world.engine.unsynced() {
        let survived = Arc::new(world.engine.after_crash(surviving));
        let reopened = Namespace::open(survived, ClusterId::new(7), Incarnation::new(1)).unwrap();
        assert!(reopened.verify().unwrap().is_consistent());
        if surviving > 0 {
            let applied = reopened.applied().position.index.get();
            // The first batch initialized the state and applied no log entry.
            assert_eq!(applied, surviving as u64 - 1);
        }
    }
    world.restart(3);
    assert!(hashes.contains(&world.namespace.state_hash()));
    world.run("c2 mkdir /later");
}

#[test]
fn equal_states_have_equal_hashes_regardless_of_command_order() {
    let state = |lines: &[&str]| {
        let mut world = World::default();
        world.run("c1 mount /data mem://b");
        for line in lines {
            world.run(line);
        }
        world.namespace.state_hash()
    };
    let one = state(&[
        "c1 conf /a set=block.size:1MiB",
        "c1 conf /b set=block.size:2MiB",
    ]);
    let other = state(&[
        "c1 conf /b set=block.size:2MiB",
        "c1 conf /a set=block.size:1MiB",
    ]);
    assert_eq!(one, other);
    let third = state(&[
        "c1 conf /b set=block.size:2MiB",
        "c1 conf /a set=block.size:2MiB",
    ]);
    assert_ne!(one, third);
}

fn entry(index: u64, payload: &[u8]) -> LogEntry<'_> {
    LogEntry {
        position: LogPosition {
            index: LogIndex::new(index),
            term: 1,
        },
        time: ReplicatedTime::from_millis(index),
        payload,
        level: FeatureLevel::FIRST,
        members: None,
    }
}

fn empty_namespace() -> Namespace {
    let engine = Arc::new(MemEngine::new(EngineKind::State));
    Namespace::open(engine, ClusterId::new(7), Incarnation::new(1)).unwrap()
}

fn payloads() -> Vec<Vec<u8>> {
    let open = Command::OpenSession {
        nonce: 1,
        ttl: Duration::from_secs(60),
    };
    let mut all = vec![
        Namespace::encode(&RequestContext::default(), &open),
        Vec::new(),
    ];
    for (sequence, name) in ["/a", "/a/b", "/a", "/c"].iter().enumerate() {
        let context = RequestContext {
            id: RequestId {
                session: SessionId::new(1),
                sequence: sequence as u64 + 1,
                first_unacked: 1,
            },
            ..RequestContext::default()
        };
        let command = Command::Mkdir(MkdirArgs {
            path: path(name),
            parents: false,
            exist_ok: false,
            write_id: arustio_types::WriteId::new(1),
            attributes: AttributeChange::default(),
            proofs: Vec::new(),
            guards: Vec::new(),
        });
        all.push(Namespace::encode(&context, &command));
    }
    all
}

#[test]
fn applying_a_batch_equals_applying_its_entries_one_by_one() {
    let payloads = payloads();
    let entries: Vec<LogEntry<'_>> = payloads
        .iter()
        .zip(1..)
        .map(|(payload, index)| entry(index, payload))
        .collect();
    let mut whole = empty_namespace();
    let mut single = empty_namespace();
    let batched = whole.apply(&entries).unwrap();
    let one_by_one: Vec<_> = entries
        .iter()
        .flat_map(|entry| single.apply(&[*entry]).unwrap())
        .collect();
    assert_eq!(batched, one_by_one);
    assert_eq!(batched[1], None);
    assert!(
        matches!(&batched[4], Some(Outcome::Rejected(rejection)) if rejection.kind == ErrorKind::AlreadyExists)
    );
    assert_eq!(whole.state_hash(), single.state_hash());
    assert_eq!(whole.applied(), single.applied());
}

#[test]
fn a_snapshot_of_a_newer_release_is_rejected_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    let old = MemEngine::new(EngineKind::State);
    let mut batch = Batch::new();
    // The first byte of a record is its format.
    batch.put(Family::Meta, key::IDENTITY, vec![99]);
    old.write(batch, Durability::Buffered).unwrap();
    let copy = dir.path().join("copy");
    old.checkpoint(&copy).unwrap();
    let error = empty_namespace().install(&copy).unwrap_err();
    assert!(error.to_string().contains("newer release"), "{error}");
}

#[test]
fn installing_a_snapshot_reproduces_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let payloads = payloads();
    let mut from = empty_namespace();
    for (payload, index) in payloads.iter().zip(1..) {
        from.apply(&[entry(index, payload)]).unwrap();
    }
    let copy = dir.path().join("copy");
    let applied = from.snapshot(&copy).unwrap();
    let mut to = empty_namespace();
    assert_eq!(to.install(&copy).unwrap(), applied);
    assert_eq!(to.state_hash(), from.state_hash());
    assert!(to.verify().unwrap().is_consistent());
    // A snapshot from another cluster is rejected.
    let engine = Arc::new(MemEngine::new(EngineKind::State));
    engine.restore(&copy).unwrap();
    assert!(Namespace::open(engine, ClusterId::new(8), Incarnation::new(1)).is_err());
}

#[test]
fn a_merge_without_changes_rewrites_no_namespace_records() {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    world.run("c1 merge /data a=A1 b=B1 d/=M1");
    let tree = |world: &World| {
        [Family::Inodes, Family::Dentries, Family::Mounts]
            .map(|family| world.engine.scan_to_vec(family, Scan::all()).unwrap())
    };
    let before = tree(&world);
    world.run("c1 merge /data a=A1 b=B1 d/");
    world.run("c1 merge /data to=b a=A1");
    assert_eq!(tree(&world), before);
}

#[test]
fn a_plaintext_credential_never_reaches_the_log() {
    let secrets = [("secret_access_key".to_owned(), "hunter2".to_owned())];
    let command = Command::Mount(MountSpec {
        path: path("/data"),
        uri: "s3://b".to_owned(),
        options: Default::default(),
        credential: Credential::Clear(SecretOptions::new(secrets.into())),
        readonly: false,
        capabilities: MountCapabilities::default(),
        bound_to: None,
    });
    let payload = Namespace::encode(&RequestContext::default(), &command);
    assert!(!payload.windows(7).any(|bytes| bytes == b"hunter2"));
    let outcomes = empty_namespace().apply(&[entry(1, &payload)]).unwrap();
    assert!(
        matches!(&outcomes[0], Some(Outcome::Rejected(rejection)) if rejection.kind == ErrorKind::Internal)
    );
}

#[test]
fn a_sealed_credential_is_stored_separately_and_deleted_on_unmount() {
    let mut world = World::default();
    world.run("c1 mount /data s3://b credential=sealed");
    let sealed = |world: &World| world.namespace.sealed_credential(MountId::new(1)).unwrap();
    assert_eq!(sealed(&world), Credential::Sealed(b"sealed".to_vec()));
    let mounts = world
        .engine
        .scan_to_vec(Family::Mounts, Scan::all())
        .unwrap();
    assert!(!mounts[0].1.windows(6).any(|bytes| bytes == b"sealed"));
    world.run("c1 unmount /data");
    assert_eq!(sealed(&world), Credential::Provider);
}

#[test]
fn resealing_never_overwrites_a_concurrent_change_of_the_credential() {
    let mut world = World::default();
    world.run("c1 mount /data s3://b credential=sealed");
    let mount = MountId::new(1);
    let sealed = |text: &str| Credential::Sealed(text.into());
    let reseal = |world: &mut World, old, new| {
        let old = sealed(old);
        let new = sealed(new);
        let command = Command::ResealCredential { mount, old, new };
        assert_eq!(
            world.apply(&RequestContext::default(), &command),
            Outcome::Done
        );
        world.namespace.sealed_credential(mount).unwrap()
    };
    assert_eq!(reseal(&mut world, "outdated", "new"), sealed("sealed"));
    assert_eq!(reseal(&mut world, "sealed", "new"), sealed("new"));
    world.run("c1 unmount /data");
    assert_eq!(reseal(&mut world, "new", "newer"), Credential::Provider);
}

#[test]
fn a_large_tree_is_deleted_atomically_and_freed_incrementally() {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    world.run("c1 merge /data d/=M1");
    for page in 0..3 {
        let names: String = (0..500).map(|n| format!(" f{page}{n:03}=V")).collect();
        let from = format!("f{page}");
        let to = format!("f{}", page + 1);
        world.run(&format!("c1 merge /data/d from={from} to={to}{names}"));
    }
    world.run("c1 merge /data/d from=f3");
    let inodes = |world: &World| world.namespace.verify().unwrap().inodes;
    let before = inodes(&world);
    world.run("c1 rm /data/d r only");
    assert!(before - inodes(&world) <= 256);
    for step in 0..10 {
        world.run("time +100");
        world.run(&format!("c1 mkdir /step{step}"));
    }
    // The root, the mount point and ten directories.
    assert_eq!(inodes(&world), 12);
}

#[test]
fn every_name_is_listed_exactly_once_across_pages() {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    let names: String = (0..250).map(|n| format!(" f{n:03}=V")).collect();
    world.run(&format!("c1 merge /data{names}"));
    let mut seen = Vec::new();
    let mut after = String::new();
    loop {
        let page = world.run_unchecked(&format!("ls /data limit=7{after}"));
        let files = page.lines().filter(|line| line.starts_with("file"));
        seen.extend(files.map(|line| line.split(' ').nth(1).unwrap().to_owned()));
        // Other entries change concurrently with the listing.
        world.run("c1 mkdir /data/a exist_ok proof=/data/a");
        match page
            .lines()
            .last()
            .and_then(|line| line.strip_prefix("more after "))
        {
            Some(next) => after = format!(" after={}", next.trim_matches('"')),
            None => break,
        }
    }
    let expected: Vec<String> = (0..250).map(|n| format!("/data/f{n:03}")).collect();
    assert_eq!(seen, expected);
}

/// Generates a random namespace command as a line of a test script. It uses few paths, so that
/// commands conflict.
fn line() -> impl Strategy<Value = String> {
    let name = prop::sample::select(vec!["a", "b", "d", "d/x", "d/s", "d/s/y", "e", "e/x"]);
    let names = (name.clone(), name.clone());
    let client = prop::sample::select(vec!["c1", "c2", "s"]);
    let id = 1..12_u64;
    let time = prop::sample::select(vec![1_u64, 500, 30_000, 70_000]);
    let listing = prop::sample::subsequence(
        vec!["a=A1", "b=B1", "d/", "d=D1", "e/=M1", "x=X1", "s/"],
        0..6,
    );
    let range = prop::sample::select(vec![
        "",
        " to=d",
        " from=d",
        " from=b to=d0",
        " from=d/ to=e",
    ]);
    let dir = prop::sample::select(vec!["/data", "/data/d", "/data/d/s", "/data/e"]);
    let proof =
        |name: &str| format!("proof=/data/{name} proof=/data/d proof=/data/d/s proof=/data/e");
    prop_oneof![
        4 => (client.clone(), name.clone()).prop_map(move |(c, n)| format!("{c} begin /data/{n} parents {}", proof(n))),
        2 => (client.clone(), name.clone()).prop_map(move |(c, n)| format!("{c} mkdir /data/{n} parents {}", proof(n))),
        3 => (client.clone(), name.clone(), any::<bool>()).prop_map(move |(c, n, r)| {
            format!("{c} rm /data/{n} {} {}", if r { "r" } else { "" }, proof(n))
        }),
        1 => (client.clone(), name.clone()).prop_map(|(c, n)| format!("{c} rm /data/{n} r only")),
        3 => (client.clone(), names).prop_map(move |(c, (f, t))| {
            format!("{c} mv /data/{f} /data/{t} replace {} {}", proof(f), proof(t))
        }),
        6 => (client.clone(), dir, range, listing, any::<bool>()).prop_map(|(c, d, r, l, old)| {
            let seen = if old { " seen=old" } else { "" };
            let base = if d == "/data" { l } else { l.into_iter().filter(|e| !e.starts_with('d')).collect() };
            format!("{c} merge {d}{r}{seen} leaf=d:x=V1 {}", base.join(" "))
        }),
        4 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} commit i{id} v=W{id}")),
        1 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} commit i{id} v=W{id} unanswered=700")),
        2 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} abort i{id}")),
        3 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} settle e{id} v=S{id}")),
        5 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} finish e{id} marker=K{id}")),
        2 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} undo e{id}")),
        1 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} drop e{id}")),
        1 => (client.clone(), id.clone(), id.clone()).prop_map(|(c, e, n)| format!("{c} free e{e} {n} {}", n + 1)),
        2 => (client.clone(), id.clone()).prop_map(|(c, id)| format!("{c} claim e{id}")),
        2 => (client.clone(), id).prop_map(|(c, id)| format!("{c} claim i{id}")),
        1 => client.clone().prop_map(|c| format!("{c} repeat")),
        1 => client.clone().prop_map(|c| format!("{c} open ttl=40000")),
        1 => client.clone().prop_map(|c| format!("{c} unmount /data force")),
        2 => client.prop_map(|c| format!("{c} mount /data mem://b")),
        2 => time.prop_map(|t| format!("time +{t}")),
        1 => Just("mark old".to_owned()),
        1 => Just("restart".to_owned()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: test_size(24, 256), ..ProptestConfig::default() })]

    /// Runs random commands. [`World::run`] checks the invariants after each one: every inode has a
    /// name, counts are consistent, and no unfinished operation has a dangling reference.
    #[test]
    fn random_commands_keep_every_invariant(lines in prop::collection::vec(line(), 1..120)) {
        let mut world = World::default();
        world.run("mark old");
        world.run("c1 mount /data mem://b");
        for name in ["c1", "c2", "s"] {
            world.run(&format!("{name} keep"));
        }
        let mut at = world.position();
        for line in &lines {
            // If a restart rolled the log back, move the `old` bookmark so that it is not in the
            // future.
            world.run(line);
            if world.position() < at {
                world.run("mark old");
            }
            at = world.position();
        }
    }
}

/// Returns a namespace with `files` files in two subdirectories of `/data/d`, all loaded.
fn large_directory(files: usize) -> World {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    world.run("c1 merge /data d/=D");
    world.run("c1 merge /data/d left/ right/");
    for (dir, skip) in [("left", 0), ("right", 1)] {
        let own = (0..files).filter(|number| number % 2 == skip);
        let names: Vec<String> = own
            .map(|number| format!(" f{number:05}=V{number}"))
            .collect();
        for page in names.chunks(500) {
            let from = page[0].trim().split('=').next().unwrap().to_owned();
            world.run(&format!(
                "c1 merge /data/d/{dir} from={from}{}",
                page.concat()
            ));
        }
    }
    world
}

#[test]
fn a_large_directory_renames_atomically_and_its_objects_move_in_steps() {
    const FILES: usize = 1000;
    let mut world = large_directory(FILES);
    let sample = |world: &World, dir: &str| {
        let at = |name: &str| world.status(&path(&format!("/data/{dir}/{name}"))).unwrap();
        [at("left/f00000"), at("right/f00999"), at("left/f00500")]
    };
    let before = sample(&world, "d");
    let needs = world.run("c1 mv /data/d /data/e proof=/data/e");
    assert!(needs.contains("needs sync"), "{needs}");
    let moved = world.run("c1 mv /data/d /data/e proof=/data/e proof=/data/d");
    assert!(moved.contains("rename-tree d/ to e/"), "{moved}");
    // Caches and open files are unaffected: content IDs and object keys stay the same.
    let after = sample(&world, "e");
    for (old, new) in before.iter().zip(&after) {
        assert_eq!(
            (old.content_id(), &old.source),
            (new.content_id(), &new.source)
        );
        assert!(new.source.as_ref().unwrap().key.as_str().starts_with("d/"));
    }
    assert!(world.status(&path("/data/d")).is_none());
    for line in [
        "c2 rm /data/e/left r proof=/data/e/left",
        "c2 mv /data/e/left /data/x proof=/data/x",
        "c2 begin /data/d proof=/data/d",
    ] {
        let response = world.run(line);
        assert!(response.contains("pending"), "{line}: {response}");
    }
    // Syncing with the store, where no object has moved yet, removes nothing.
    world.run("c2 merge /data d/");
    world.run("c2 merge /data/e");
    assert_eq!(
        sample(&world, "e").map(|s| s.content_id()),
        after.map(|s| s.content_id())
    );

    let mut steps = 0;
    let mut objects = 0;
    loop {
        let response = world.run("c1 expand e1");
        objects += response.matches("rename d/").count();
        steps += 1;
        assert!(world.namespace.verify().unwrap().is_consistent());
        if !response.contains("rename-tree") {
            break;
        }
        if steps == 2 {
            world.restart(usize::MAX);
        }
    }
    assert_eq!((steps, objects), (4, FILES + 1));
    let keyed = sample(&world, "e");
    for (old, new) in before.iter().zip(&keyed) {
        assert_eq!(
            (old.content_id(), &old.source),
            (new.content_id(), &new.source)
        );
    }
    assert!(world.run("c1 expand e1").contains("superseded"));
}

/// After each line, [`World::run`] compares every listed entry with a stat of its path.
#[test]
fn listed_entries_match_their_stat_results() {
    let mut world = World::default();
    let script = [
        "c1 mount /data mem://b",
        "c1 mkdir /outside/deep parents",
        "c1 merge /data a=A1:7 b=B1 d/=D e/ z=Z1",
        "c1 merge /data/d x=X1 y/",
        "c1 mount /data/e/in mem://inner",
        "c1 merge /data/e/in i=I1",
        "c1 chmod /data/a 600",
        "c1 conf /data set=block.size:1MiB",
        "c1 conf /data/z set=block.size:2MiB",
        "c1 begin /data/n proof=/data/n",
        "c1 commit i1 v=N1 len=9",
    ];
    for line in script {
        world.run(line);
    }
    // A listing reads widely spaced inode records differently from adjacent ones.
    for number in 0..40 {
        world.run(&format!("c1 mkdir /far/d{number}/between parents"));
    }
    let mut names = Vec::new();
    let mut after = None;
    loop {
        let query = Query::List {
            path: path("/far"),
            after,
            limit: 7,
            guards: Vec::new(),
        };
        let QueryResponse::Page(page) = world.namespace.query(query).unwrap() else {
            panic!("expected a listing page");
        };
        names.extend(page.entries.iter().map(|entry| entry.name.to_owned()));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(names.len(), 40);
    assert!(
        names.is_sorted_by(|a, b| a < b),
        "each name is listed once, in order"
    );
}

/// Runs a paginated usage query and returns the totals as `(files, directories, bytes, pages)`.
fn total_usage(namespace: &Namespace, dir: &str) -> (u64, u64, u64, usize) {
    let mut files = 0;
    let mut directories = 0;
    let mut bytes = 0;
    let mut parts = 0;
    let mut after = None;
    loop {
        let request = Query::Usage {
            path: path(dir),
            after,
        };
        let QueryResponse::Usage(part) = namespace.query(request).unwrap() else {
            panic!("expected a usage response for {dir}");
        };
        files += part.files;
        directories += part.directories;
        bytes += part.bytes;
        parts += 1;
        match part.next {
            Some(next) => after = Some(next),
            None => return (files, directories, bytes, parts),
        }
    }
}

#[test]
fn usage_of_a_large_tree_is_paginated_and_counts_each_entry_once() {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    let names = |kind: &str, range: std::ops::Range<usize>| {
        range
            .map(|at| format!("n{at:05}{kind}"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    for at in 0..9 {
        let from = at * 1_000;
        let to = (at + 1) * 1_000;
        let files = names("=V", from..to - 10);
        let range = format!("from=n{from:05} to=n{to:05}");
        world.run_unchecked(&format!("c1 merge /data {files} {range}"));
    }
    world.run(&format!("c1 merge /data/ {} from=o to=p", "o1/ o2/"));
    world.run("c1 merge /data/o1 x=X1 deep/");
    world.run("c1 merge /data/o1/deep y=Y1");
    let (files, directories, bytes, parts) = total_usage(&world.namespace, "/data");
    assert_eq!((files, directories), (9 * 990 + 2, 4));
    assert_eq!(bytes, files * 3);
    assert!(parts > 2, "{parts} parts");
    let verified = world.namespace.verify().unwrap();
    assert!(verified.is_consistent(), "{:?}", verified.problems);
}

#[test]
fn verify_detects_corruption_and_reports_its_location() {
    let mut world = World::default();
    for line in [
        "c1 mount /data mem://b",
        "c1 merge /data a=A1 d/",
        "c1 merge /data/d x=X1",
        "c1 begin /data/n proof=/data/n",
        "c1 rm /data/a",
        "node 77 127.0.0.1:7001 1",
    ] {
        world.run(line);
    }
    let number = |raw: u64| raw.to_be_bytes().to_vec();
    let tagged = |tag: u8, raw: u64| [&[tag][..], &raw.to_be_bytes()].concat();
    let named = |parent: u64, name: &str| [&number(parent)[..], name.as_bytes()].concat();
    let d = 4;
    let corruptions: [(&str, Batch, &str); 9] = [
        (
            "a directory entry",
            delete_batch(Family::Dentries, named(d, "x")),
            "/data/d (inode 4): its stored entry count is 1,",
        ),
        (
            "an inode",
            delete_batch(Family::Inodes, number(5)),
            "its entry \"x\" refers to a missing inode",
        ),
        (
            "a directory",
            delete_batch(Family::Inodes, number(d)),
            "it has entries but is not a directory",
        ),
        (
            "an intent's index",
            delete_batch(Family::Intents, tagged(0, 1)),
            "intents has 1 keys",
        ),
        (
            "an effect's index",
            delete_batch(Family::Effects, tagged(0, 1)),
            "effects has 1 keys",
        ),
        (
            "a mount",
            delete_batch(Family::Mounts, number(1)),
            "it is the mount point of 1, which does not exist",
        ),
        (
            "a session",
            delete_batch(Family::Sessions, tagged(0, 1)),
            "which does not exist",
        ),
        (
            "the counters",
            delete_batch(Family::Meta, b"counters".to_vec()),
            "the next ID to be issued is",
        ),
        (
            "a node",
            delete_batch(Family::Nodes, tagged(0, 1)),
            // What remains looks like an ID that is reserved for a joining server.
            "the computed state hash is",
        ),
    ];
    for (case, batch, expected) in corruptions {
        let engine = world.engine.after_crash(usize::MAX);
        engine.write(batch, Durability::Buffered).unwrap();
        let found = inspect::verify(&engine).unwrap();
        let problems: Vec<String> = found.problems.iter().map(ToString::to_string).collect();
        assert!(
            problems.iter().any(|problem| problem.contains(expected)),
            "{case}: {problems:#?}"
        );
        let has_hash_mismatch = problems
            .iter()
            .any(|problem| problem.contains("the computed state hash"));
        assert!(has_hash_mismatch, "{case}: {problems:#?}");
    }
    assert!(world.namespace.verify().unwrap().is_consistent());
}

fn delete_batch(family: Family, key: Vec<u8>) -> Batch {
    let mut batch = Batch::new();
    batch.delete(family, key);
    batch
}
