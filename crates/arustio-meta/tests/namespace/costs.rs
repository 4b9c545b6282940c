//! What commands cost, counted in keys that are read: it does not grow with what happened
//! before, and work on a tree grows with the tree and not with its square.

use std::sync::Arc;

use crate::toll::{Purse, Toll};
use crate::world::World;
use arustio_meta::namespace::limits::Limits;

/// A world whose reads are counted.
fn counted() -> (World, Arc<Purse>) {
    let purse = Arc::new(Purse::default());
    let paid = Arc::clone(&purse);
    let world = World::over(Limits::SERVER, |engine| Arc::new(Toll::new(engine, paid)));
    (world, purse)
}

/// A mount with so many files in one directory.
fn mounted(files: usize) -> (World, Arc<Purse>) {
    let (mut world, purse) = counted();
    world.hurry("c1 mount /data mem://b");
    world.hurry("c1 merge /data d/=D");
    let names: Vec<String> = (0..files).map(|at| format!(" f{at:06}=V")).collect();
    for page in names.chunks(1_000) {
        let from = page[0].trim().split('=').next().unwrap();
        world.hurry(&format!("c1 merge /data/d from={from}{}", page.concat()));
    }
    purse.take();
    (world, purse)
}

/// Whether the second of two costs is no more than five times the first, for four times the
/// work.
fn grows_evenly(cost: impl Fn(usize) -> u64) {
    let (small, large) = (cost(2_000), cost(8_000));
    assert!(
        large <= 5 * small,
        "{small} for 2,000 names, {large} for 8,000"
    );
}

#[test]
fn n8_forgetting_a_mount_costs_the_same_for_each_name_however_many_there_are() {
    grows_evenly(|files| {
        let (mut world, purse) = mounted(files);
        world.hurry("c1 unmount /data");
        // Each command frees some, if enough time has passed.
        let mut most = purse.take();
        let mut sum = most;
        for _ in 0..=files / Limits::SERVER.max_freed_entries {
            world.hurry("time +1000");
            world.hurry("c1 keep");
            let paid = purse.take();
            most = most.max(paid);
            sum += paid;
        }
        assert!(
            most < 10 * Limits::SERVER.max_freed_entries as u64,
            "one command read {most}"
        );
        assert_eq!(world.namespace.verify().unwrap().inodes, 2);
        sum
    });
}

#[test]
fn p4_removing_a_tree_costs_the_same_for_each_object_however_many_there_are() {
    grows_evenly(|files| {
        let (mut world, purse) = mounted(files);
        let told = world.hurry("c1 rm /data/d r proof=/data/d");
        let root = told.split("inode ").nth(1).unwrap();
        let root = root.split(')').next().unwrap().to_owned();
        loop {
            let page = world.hurry(&format!("detached {root} limit=500"));
            let inodes = page.lines().filter_map(|line| line.split(' ').next());
            let inodes: Vec<&str> = inodes
                .filter(|inode| *inode != root && *inode != "more")
                .collect();
            if inodes.is_empty() {
                break;
            }
            world.hurry(&format!("c1 free e1 {}", inodes.join(" ")));
        }
        world.hurry("c1 finish e1");
        let paid = purse.take();
        assert_eq!(world.run("pending"), "nothing");
        paid
    });
}

/// What a line costs now, and after much that came and went.
fn costs_the_same(line: &str, busy: impl Fn(&mut World, usize)) {
    let (mut world, purse) = mounted(10);
    for at in 0..10 {
        busy(&mut world, at);
    }
    // The first time may have to look for what is still there.
    world.hurry(line);
    purse.take();
    world.hurry(line);
    let before = purse.take();
    for at in 10..1_500 {
        busy(&mut world, at);
    }
    // What went since then is passed by whoever comes next, and not by everybody.
    world.hurry(line);
    purse.take();
    world.hurry(line);
    let after = purse.take();
    assert!(
        after <= before + 20,
        "{line}: {before} keys read before, {after} after"
    );
}

fn write_a_file(world: &mut World, at: usize) {
    let path = format!("/data/d/new{at:06}");
    let begun = world.hurry(&format!("c1 begin {path} proof={path}"));
    let intent = begun.split(' ').nth(1).unwrap().to_owned();
    world.hurry(&format!("c1 commit {intent} v=N"));
}

fn remove_a_file(world: &mut World, at: usize) {
    write_a_file(world, at);
    let removed = world.hurry(&format!("c1 rm /data/d/new{at:06}"));
    let effect = removed
        .lines()
        .nth(1)
        .unwrap()
        .trim()
        .split(' ')
        .next()
        .unwrap();
    world.hurry(&format!("c1 finish {effect}"));
}

#[test]
fn sessions_that_were_renewed_make_none_slower_to_open() {
    costs_the_same("c2 open", |world, _| {
        world.hurry("time +1");
        world.hurry("c1 keep");
    });
}

#[test]
fn finished_writes_and_removals_make_nothing_slower_that_looks_for_open_ones() {
    costs_the_same("pending limit=100", remove_a_file);
    costs_the_same("c1 merge /data from=x", remove_a_file);
    costs_the_same("c1 merge /data/d from=x", remove_a_file);
}

#[test]
fn trees_that_are_gone_make_no_command_slower() {
    costs_the_same("c1 keep", |world, at| {
        world.hurry(&format!("c1 mkdir /gone{at}/in parents"));
        world.hurry(&format!("c1 rm /gone{at} r"));
    });
}
