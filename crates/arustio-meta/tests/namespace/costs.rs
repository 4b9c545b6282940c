//! Tests of the cost of commands, measured in keys read. The cost must not grow with past activity,
//! and work on a tree must be linear in its size, not quadratic.

use std::sync::Arc;

use crate::counting_engine::{CountingEngine, ReadCounter};
use crate::test_size;
use crate::world::World;
use arustio_meta::namespace::limits::Limits;
use arustio_types::meta::users::Grantee;

/// Returns a namespace whose engine reads are counted, and the counter.
fn counting_world() -> (World, Arc<ReadCounter>) {
    let reads = Arc::new(ReadCounter::default());
    let engine_reads = Arc::clone(&reads);
    let world = World::with_wrapper(Limits::SERVER, |engine| {
        Arc::new(CountingEngine::new(engine, engine_reads))
    });
    (world, reads)
}

/// Returns a read-counting namespace with a mount that has `files` files in one directory.
fn mounted(files: usize) -> (World, Arc<ReadCounter>) {
    let (mut world, reads) = counting_world();
    world.run_unchecked("c1 mount /data mem://b");
    world.run_unchecked("c1 merge /data d/=D");
    let names: Vec<String> = (0..files).map(|index| format!(" f{index:06}=V")).collect();
    for page in names.chunks(1_000) {
        let from = page[0].trim().split('=').next().unwrap();
        world.run_unchecked(&format!("c1 merge /data/d from={from}{}", page.concat()));
    }
    reads.take();
    (world, reads)
}

/// Asserts that four times as many files cost at most five times as much.
fn assert_linear_cost(cost: impl Fn(usize) -> u64) {
    let files = test_size(1_000, 2_000);
    let small = cost(files);
    let large = cost(4 * files);
    assert!(
        large <= 5 * small,
        "{small} keys read for {files} files, {large} for four times as many"
    );
}

#[test]
fn unmount_cost_is_linear_in_the_number_of_files() {
    assert_linear_cost(|files| {
        let (mut world, reads) = mounted(files);
        world.run_unchecked("c1 unmount /data");
        // Each command frees some inodes, provided that enough time has passed.
        let mut max_cost = reads.take();
        let mut sum = max_cost;
        for _ in 0..=files / Limits::SERVER.max_freed_entries {
            world.run_unchecked("time +1000");
            world.run_unchecked("c1 keep");
            let cost = reads.take();
            max_cost = max_cost.max(cost);
            sum += cost;
        }
        assert!(
            max_cost < 10 * Limits::SERVER.max_freed_entries as u64,
            "a single command read {max_cost} keys"
        );
        assert_eq!(world.namespace.verify().unwrap().inodes, 2);
        sum
    });
}

#[test]
fn tree_removal_cost_is_linear_in_the_number_of_objects() {
    assert_linear_cost(|files| {
        let (mut world, reads) = mounted(files);
        let response = world.run_unchecked("c1 rm /data/d r proof=/data/d");
        let root = response.split("inode ").nth(1).unwrap();
        let root = root.split(')').next().unwrap().to_owned();
        loop {
            let page = world.run_unchecked(&format!("detached {root} limit=500"));
            let inodes = page.lines().filter_map(|line| line.split(' ').next());
            let inodes: Vec<&str> = inodes
                .filter(|inode| *inode != root && *inode != "more")
                .collect();
            if inodes.is_empty() {
                break;
            }
            world.run_unchecked(&format!("c1 free e1 {}", inodes.join(" ")));
        }
        world.run_unchecked("c1 finish e1");
        let cost = reads.take();
        assert_eq!(world.run("pending"), "nothing");
        cost
    });
}

/// The S3 endpoint checks after each `DeleteObject` whether the directory has become empty.
#[test]
fn removed_entries_do_not_slow_down_finding_the_first_entry() {
    assert_linear_cost(|files| {
        let (mut world, reads) = mounted(files);
        for index in 0..files / 10 {
            world.run_unchecked(&format!("c1 rm /data/d/f{index:06}"));
            let first = world.run_unchecked("ls /data/d limit=1");
            assert!(first.contains(&format!("f{:06}", index + 1)), "{first}");
        }
        reads.take()
    });
}

/// Asserts that the scripted command `line` reads about as many keys after hundreds of calls of
/// `churn` as after 10.
fn assert_cost_unaffected(line: &str, churn: impl Fn(&mut World, usize)) {
    let (mut world, reads) = mounted(10);
    for index in 0..10 {
        churn(&mut world, index);
    }
    // Warm up: the first run may have to scan for the live keys.
    world.run_unchecked(line);
    reads.take();
    world.run_unchecked(line);
    let before = reads.take();
    for index in 10..test_size(300, 1_500) {
        churn(&mut world, index);
    }
    // Only the next run should have to skip the new tombstones, not every later one.
    world.run_unchecked(line);
    reads.take();
    world.run_unchecked(line);
    let after = reads.take();
    assert!(
        after <= before + 20,
        "{line}: {before} keys read before, {after} after"
    );
}

fn write_a_file(world: &mut World, index: usize) {
    let path = format!("/data/d/new{index:06}");
    let response = world.run_unchecked(&format!("c1 begin {path} proof={path}"));
    let intent = response.split(' ').nth(1).unwrap().to_owned();
    world.run_unchecked(&format!("c1 commit {intent} v=N"));
}

fn remove_a_file(world: &mut World, index: usize) {
    write_a_file(world, index);
    let removed = world.run_unchecked(&format!("c1 rm /data/d/new{index:06}"));
    let effect = removed
        .lines()
        .nth(1)
        .unwrap()
        .trim()
        .split(' ')
        .next()
        .unwrap();
    world.run_unchecked(&format!("c1 finish {effect}"));
}

#[test]
fn session_renewals_do_not_slow_down_opening_a_session() {
    assert_cost_unaffected("c2 open", |world, _| {
        world.run_unchecked("time +1");
        world.run_unchecked("c1 keep");
    });
}

#[test]
fn completed_operations_do_not_slow_down_scans_for_pending_ones() {
    assert_cost_unaffected("pending limit=100", remove_a_file);
    assert_cost_unaffected("c1 merge /data from=x", remove_a_file);
    assert_cost_unaffected("c1 merge /data/d from=x", remove_a_file);
}

#[test]
fn removed_entries_do_not_slow_down_listing_an_empty_directory() {
    assert_cost_unaffected("ls /spool limit=1", |world, index| {
        world.run_unchecked(&format!("c1 mkdir /spool/{index} parents"));
        world.run_unchecked(&format!("c1 rm /spool/{index} r"));
    });
}

#[test]
fn deleted_trees_do_not_slow_down_later_commands() {
    assert_cost_unaffected("c1 keep", |world, index| {
        world.run_unchecked(&format!("c1 mkdir /gone{index}/in parents"));
        world.run_unchecked(&format!("c1 rm /gone{index} r"));
    });
}

#[test]
fn listing_the_grants_of_one_group_reads_no_other_grant_or_mount() {
    let (mut world, reads) = mounted(0);
    world.run_unchecked("c1 access grant group:ml /data write");
    let grantees = [Grantee::Group("ml".to_owned())].into();
    let list = |world: &World| {
        reads.take();
        (world.namespace.grants_of(&grantees).unwrap(), reads.take())
    };
    let before = list(&world);
    assert_eq!(before.0, world.namespace.grants().unwrap());
    for number in 0..20 {
        world.run_unchecked(&format!("c1 mount /m{number} mem://b{number}"));
        world.run_unchecked(&format!("c1 access grant group:g{number} /m{number} write"));
    }
    assert_eq!(world.namespace.grants().unwrap().len(), 21);
    assert_eq!(list(&world), before);
}
