//! Tests the lock table.

use arustio_meta::engine::{Batch, Durability, Family, KvEngine as _, KvEngineExt as _, Scan, key};
use arustio_meta::state_machine::StateMachine as _;
use arustio_types::meta::{Outcome, Query, QueryResponse};

use crate::test_size;
use crate::world::World;

/// Returns a world in which `/a/f` has the inode 3, and `u2` can write to `/a`.
fn world() -> World {
    let mut world = World::default();
    let setup = "
        c1 mount /a mem://a
        c1 merge /a f=F
        c1 access add-user writer
        c1 access grant writer /a write
        login u2 user writer";
    run(&mut world, setup);
    world
}

/// Runs each line of `script`. Its response must end with the text after ` -> `, where `busy`
/// abbreviates a conflict.
fn run(world: &mut World, script: &str) {
    for line in script.trim().lines() {
        let (line, expected) = line.split_once(" -> ").unwrap_or((line, ""));
        let response = world.run(line.trim());
        let expected = expected.replace("busy", "(see: arustio fs locks)");
        assert!(response.ends_with(&expected), "{line}: {response}");
    }
}

#[test]
fn only_shared_locks_coexist() {
    let script = "
        c1 lock 3 /a/f shared -> locked
        u2 lock 3 /a/f shared -> locked
        c1 lock 3 /a/f -> busy
        u2 lock 3 /a/f -> busy
        u2 unlock 3
        c1 lock 3 /a/f -> locked
        c1 lock 3 /a/f shared -> locked
        u2 unlock 3 shared
        as c1 locks -> /a/f exclusive c1
        u2 lock 3 /a/f shared -> busy
        c1 unlock 3 shared
        u2 lock 3 /a/f shared -> locked";
    run(&mut world(), script);
}

#[test]
fn a_lock_stays_with_its_file_and_not_with_the_name() {
    let mut world = world();
    let script = "
        c1 lock 3 /a/f -> locked
        c1 begin /a/f
        c1 commit i1 v=F2
        restart
        c1 mv /a/f /a/g proof=/a/g
        c1 settle e1 v=G
        c1 finish e1
        u2 lock 3 /a/g -> busy
        c1 lock 3 /a/f -> locked
        as c1 locks -> /a/g exclusive c1
        c1 rm /a/g
        c1 finish e2
        c1 begin /a/g proof=/a/g
        c1 commit i2 v=G2
        u2 lock 3 /a/g -> busy";
    run(&mut world, script);
    let inode = world.status(&"/a/g".parse().unwrap()).unwrap().inode;
    run(&mut world, &format!("u2 lock {inode} /a/g -> locked"));
    run(&mut world, "c1 unlock 3\nu2 lock 3 /a/g -> a missing file");
}

#[test]
fn a_lock_ends_with_its_session() {
    let mut world = world();
    let script = "
        c1 open ttl=900000
        u2 open ttl=80000
        u2 lock 3 /a/f -> locked
        time +70000
        u2 keep
        u2 begin /a/f
        time +79999
        c1 lock 3 /a/f -> busy
        time +1
        c1 lock 3 /a/f -> locked
        c1 close
        c3 lock 3 /a/f -> locked
        c4 revoke c3 1000
        c4 lock 3 /a/f -> locked";
    run(&mut world, script);
    let commit = world.parse_command("u2 commit i1 v=LATE");
    assert_eq!(world.send("u2", &commit), Outcome::SessionExpired);
}

#[test]
fn a_snapshot_includes_the_locks() {
    let mut leader = world();
    run(&mut leader, "u2 lock 3 /a/f -> locked");
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("snapshot");
    leader.namespace.snapshot(&snapshot).unwrap();
    let mut follower = world();
    run(&mut follower, "u2 keep\nas c1 test-lock 3 -> None");
    follower.namespace.install(&snapshot).unwrap();
    run(&mut follower, "c1 lock 3 /a/f -> busy");
}

#[test]
fn a_lock_reveals_nothing_about_another_mount() {
    let mut world = world();
    run(&mut world, "c1 mount /b mem://b\nc1 merge /b x=X");
    let inode = world.status(&"/b/x".parse().unwrap()).unwrap().inode;
    run(
        &mut world,
        &format!("u2 lock {inode} /b/x -> a missing file"),
    );
}

#[test]
fn thousands_of_locks_are_acquired_and_deleted_within_the_small_budget() {
    let mut world = world();
    let lock_files = |world: &mut World, count| {
        world.run("u2 open ttl=1000");
        for number in 1..=count {
            let command = world.parse_command(&format!("u2 lock {number} /a/f"));
            let mut context = world.context("u2", number);
            context.small_budget = true;
            assert!(matches!(
                world.apply(&context, &command),
                Outcome::Locked(_)
            ));
        }
    };
    // Reading every lock once would exceed the budget.
    let count = test_size(2_500, 10_000);
    lock_files(&mut world, count);
    let mut listed = 0;
    let mut next = Some(Vec::new());
    while let Some(cursor) = next {
        let QueryResponse::Locks(page) = world.query_as("c1", &Query::Locks { cursor }) else {
            panic!("expected a page of locks");
        };
        listed += page.locks.len();
        next = page.next;
    }
    assert_eq!(listed as u64, count);
    world.run_unchecked("time +1000");
    lock_files(&mut world, 100);
    world.check("the sweep");
    let records = world.engine.scan_to_vec(Family::Sessions, Scan::all());
    let locks = records
        .unwrap()
        .into_iter()
        .filter(|it| it.0.starts_with(key::ALL_LOCKS));
    assert_eq!(locks.count(), 100);
}

#[test]
fn a_user_at_the_limit_gets_no_new_lock() {
    let mut world = world();
    world.run("u2 lock 3 /a/f shared");
    let records = world.engine.scan_to_vec(Family::Sessions, Scan::all());
    let counter = records
        .unwrap()
        .into_iter()
        .find(|it| it.0.starts_with(&key::lock_count("")));
    let mut batch = Batch::default();
    batch.put(
        Family::Sessions,
        counter.unwrap().0,
        250_000_u64.to_be_bytes(),
    );
    world.engine.write(batch, Durability::Synced).unwrap();
    assert!(
        world
            .run_unchecked("u2 lock 4 /a/g")
            .contains("250000 locks")
    );
    assert_eq!(world.run_unchecked("u2 lock 3 /a/f"), "locked");
    world.run_unchecked("u2 unlock 3");
    assert!(world.run_unchecked("u2 lock 4 /a/g").starts_with("locked"));
}
