//! Tests of file ids, timestamps, guards, parent pointers and `keep_parent` in the state machine.

use arustio_meta::engine::record::{
    Counters, DentryRecord, DirRecord, InodeRecord, Parent, Record as _,
};
use arustio_meta::engine::{Batch, Durability, Family, KvEngine as _, key};
use arustio_meta::namespace::limits::Limits;
use arustio_meta::state_machine::StateMachine as _;
use arustio_types::meta::{FileKind, FileStatus, Guard, Query, QueryResponse};
use arustio_types::{ContentId, ErrorKind, FileId, FsPath, InodeId, Timestamp};

use crate::world::World;

const MINTED: u64 = FileId::MINTED.start + 7;

fn path(text: &str) -> FsPath {
    FsPath::new(text).unwrap()
}

fn stat(world: &World, at: &str) -> FileStatus {
    world.status(&path(at)).unwrap()
}

/// Runs the scripted command `line`, asserts that the response starts with `expected`, and returns
/// the response.
#[track_caller]
fn expect(world: &mut World, line: &str, expected: &str) -> String {
    let response = world.run(line);
    assert!(response.starts_with(expected), "{line}: {response}");
    response
}

/// Returns a namespace with a mount that has the file `a`, and the directory `d` that contains `x`
/// and `s/y`. No directory has its own object in the store, and every file has three bytes.
fn populated(limits: Limits) -> World {
    let mut world = World::with(limits);
    world.run("c1 mount /data mem://b");
    world.run("c1 merge /data a=A d/");
    world.run("c1 merge /data/d s/ x=X");
    world.run("c1 merge /data/d/s y=Y");
    world
}

/// Writes a file with extra arguments for `begin` and `commit`, and returns its status.
fn write(world: &mut World, at: &str, begin: &str, commit: &str) -> FileStatus {
    let response = expect(
        world,
        &format!("c1 begin {at} proof={at} {begin}"),
        "started",
    );
    let intent = response.split(' ').nth(1).unwrap();
    let version = world.position();
    expect(
        world,
        &format!("c1 commit {intent} v=V{version} {commit}"),
        "committed",
    );
    stat(world, at)
}

/// Completes all effects, and calls `after_step` after every command.
fn drain(world: &mut World, mut after_step: impl FnMut(&mut World)) {
    for _ in 0..100 {
        let pending = world.run("pending");
        let words: Vec<&str> = pending.split_whitespace().collect();
        let line = match words[..] {
            ["nothing"] => return,
            [id, "rename-tree", ..] => format!("c1 expand {id}"),
            [id, "rename", ..] => format!("c1 settle {id} v=COPY"),
            [id, ..] => format!("c1 finish {id} marker=M"),
            [] => panic!("the response is empty"),
        };
        world.run(&line);
        after_step(world);
    }
    panic!("the effects never complete");
}

fn locate(world: &World, inode: InodeId) -> Result<String, ErrorKind> {
    match world.namespace.query(Query::Locate { inode }).unwrap() {
        QueryResponse::Status(status) => Ok(status.path.to_string()),
        QueryResponse::Rejected(rejection) => Err(rejection.kind),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_writer_cannot_choose_a_content_id_of_another_mount() {
    let mut world = populated(Limits::SERVER);
    world.run("c1 mount /other mem://other");
    world.run("c1 merge /other");
    let victim = stat(&world, "/data/a").content_id().unwrap();
    let chosen = format!("content={}", victim.get());
    let written = write(&mut world, "/other/f", &chosen, "");
    let content = written.content_id().unwrap();
    assert_eq!(Some(content.mount()), written.mount);
    assert_ne!(content, victim);
    assert_eq!(content.in_mount(victim.mount()), victim);
}

#[test]
fn mounting_fails_when_the_mount_id_would_not_fit_in_a_content_id() {
    let mut world = populated(Limits::SERVER);
    let stored = world.engine.get(Family::Meta, key::COUNTERS).unwrap();
    let mut counters = Counters::decode(&stored.unwrap()).unwrap();
    counters.mount = ContentId::MAX_MOUNT.get();
    let mut batch = Batch::new();
    batch.put(Family::Meta, key::COUNTERS, counters.encode());
    // Without a stored hash, the next start computes it again.
    batch.delete(Family::Meta, key::STATE_HASH);
    world.engine.write(batch, Durability::Buffered).unwrap();
    world.run("restart");
    world.run("c1 mount /last mem://last");
    world.run("c1 merge /last a=A");
    let content = stat(&world, "/last/a").content_id().unwrap();
    assert_eq!(content.mount(), ContentId::MAX_MOUNT);
    let response = world.run("c1 mount /more mem://more");
    assert!(response.contains("used all its mount ids"), "{response}");
}

#[test]
fn every_rewrite_gets_a_fresh_id_and_keeps_the_inode() {
    let mut world = populated(Limits::SERVER);
    let found = stat(&world, "/data/a");
    let created = write(&mut world, "/data/n", "", "");
    let directory = stat(&world, "/data/d");
    for status in [&found, &created, &directory] {
        assert_eq!(status.id, status.inode.into());
    }
    let overwritten = write(&mut world, "/data/a", "", "len=9");
    world.run("c1 merge /data to=b a=EXTERNAL");
    let merged = stat(&world, "/data/a");
    let later = write(&mut world, "/data/o", "", "");
    assert_eq!([overwritten.inode, merged.inode], [found.inode; 2]);
    let ids = [&found, &created, &directory, &overwritten, &merged, &later].map(|file| file.id);
    assert_eq!(std::collections::BTreeSet::from(ids).len(), ids.len());

    world.run("c1 merge /data to=b a=EXTERNAL");
    world.run("c1 chmod /data/a 600");
    world.run("restart");
    assert_eq!(stat(&world, "/data/a").id, merged.id);
}

#[test]
fn an_id_is_kept_only_by_an_append_to_the_version_that_was_read() {
    let minted = format!("id={MINTED}");
    for (first, second, commit, is_kept) in [
        ("", "replaces", "len=6", true),
        ("", "replaces", "len=5", true),
        (minted.as_str(), "replaces", "len=6", true),
        (minted.as_str(), "replaces", "len=4", false),
        (minted.as_str(), "", "len=6", false),
        ("", "replaces_other", "len=6", false),
        ("", "replaces", "len=6 target=abcdef", false),
    ] {
        let mut world = populated(Limits::SERVER);
        let old = write(&mut world, "/data/n", first, "len=5");
        assert_eq!(old.id.is_minted(), !first.is_empty());
        let new = write(
            &mut world,
            "/data/n",
            &format!("id={} {second}", old.id),
            commit,
        );
        assert_eq!(new.id == old.id, is_kept, "{first} {second} {commit}");
    }
}

#[test]
fn a_writer_cannot_take_the_id_of_another_file_or_directory() {
    let mut world = populated(Limits::SERVER);
    let taken = ["/data/d", "/data/d/x"].map(|at| stat(&world, at).id.get());
    for (n, id) in taken.into_iter().chain([1_000, 1 << 63]).enumerate() {
        for at in ["/data/a", &format!("/data/new{n}")] {
            let file = write(&mut world, at, &format!("id={id} replaces"), "len=9");
            assert_ne!(file.id.get(), id);
        }
    }
    let replaced = write(&mut world, "/data/a", &format!("id={MINTED}"), "");
    assert_eq!(replaced.id.get(), MINTED);
}

#[test]
fn ids_and_times_do_not_change_while_objects_follow_a_move() {
    for limits in [Limits::SERVER, Limits::TINY] {
        let mut world = populated(limits);
        write(&mut world, "/data/d/x", &format!("id={MINTED}"), "");
        write(&mut world, "/data/d/s/y", "", "");
        world.run("c1 merge /data from=d/ d/=M1");
        world.run("c1 utime /data/d 42");
        let names = ["", "/x", "/s", "/s/y"];
        let before = names.map(|name| stat(&world, &format!("/data/d{name}")).id);
        expect(
            &mut world,
            "c1 mv /data/d /data/e proof=/data/d proof=/data/e",
            "renamed",
        );
        let snapshot = |world: &World| {
            let statuses = names.map(|name| stat(world, &format!("/data/e{name}")));
            statuses.map(|status| (status.id, status.modified, status.changed))
        };
        let moved = snapshot(&world);
        assert_eq!(moved.map(|(id, ..)| id), before);
        assert_eq!(moved[0].1, Timestamp::from_millis(42));
        let parent = stat(&world, "/data").changed;
        drain(&mut world, |world| {
            // A listing sees the copy, whether or not the namespace has recorded it yet.
            world.run("c1 merge /data/e from=x x=COPY");
            assert_eq!(snapshot(world), moved);
        });
        assert_eq!(stat(&world, "/data").changed, parent);
    }
}

#[test]
fn an_undone_move_restores_the_id_under_the_old_name() {
    let mut world = populated(Limits::SERVER);
    write(&mut world, "/data/a", &format!("id={MINTED}"), "");
    world.run("c1 mv /data/a /data/d/b proof=/data/d/b");
    let paths = ["/data", "/data/d"];
    let before = paths.map(|at| stat(&world, at).modified);
    expect(&mut world, "c1 undo e1", "done");
    assert_eq!(stat(&world, "/data/a").id.get(), MINTED);
    for (at, before) in paths.into_iter().zip(before) {
        assert!(stat(&world, at).modified > before, "{at}");
    }
}

#[test]
fn recovery_publishes_with_the_id_and_attributes_of_the_intent() {
    let mut world = populated(Limits::SERVER);
    world.run("c2 open ttl=1000");
    let attributes = "mode=600 owner=ann";
    world.run(&format!(
        "c2 begin /data/n proof=/data/n id={MINTED} {attributes}"
    ));
    world.run(&format!("c2 begin /data/a {attributes}"));
    world.run("restart");
    world.run("time +5000");
    for intent in ["i1", "i2"] {
        expect(&mut world, &format!("c1 claim {intent}"), "claimed");
        expect(&mut world, &format!("c1 commit {intent} v=N"), "committed");
    }
    let new = stat(&world, "/data/n");
    let existing = stat(&world, "/data/a");
    assert_eq!(
        (new.id.get(), new.mode, &*new.owner),
        (MINTED, 0o600, "ann")
    );
    assert_eq!((existing.mode, &*existing.owner), (0o600, "ann"));

    assert_eq!(
        write(&mut world, "/data/o", "mode=600", "mode=640").mode,
        0o640
    );
    expect(
        &mut world,
        "c1 begin /data/p proof=/data/p mode=77777",
        "InvalidArgument",
    );
}

#[test]
fn ctime_advances_with_every_change_even_if_the_clock_does_not() {
    let mut world = populated(Limits::SERVER);
    world.run("c1 chmod /data/a 640");
    world.run("stop-clock 3");
    let mut last = stat(&world, "/data/a").changed;
    let mut assert_advanced = |status: FileStatus| {
        assert!(status.changed > last, "{status:?}");
        last = status.changed;
    };
    for line in [
        "c1 chmod /data/a 600",
        "c1 utime /data/a 1",
        "c1 merge /data to=b a=A2",
    ] {
        world.run(line);
        assert_advanced(stat(&world, "/data/a"));
    }
    assert_advanced(write(&mut world, "/data/a", "", ""));
    world.run("c1 mv /data/a /data/b proof=/data/b");
    assert_advanced(stat(&world, "/data/b"));

    let before = stat(&world, "/data/d");
    world.run("c1 mv /data/d /data/e proof=/data/d proof=/data/e");
    let after = stat(&world, "/data/e");
    assert!(after.changed > before.changed);
    assert_eq!(after.modified, before.modified);
}

#[test]
fn directory_times_advance_with_their_entries_even_if_the_clock_does_not() {
    for lines in [
        &["c1 mkdir /data/d/n/m parents proof=/data/d/n"][..],
        &["c1 begin /data/d/n proof=/data/d/n", "c1 commit i1 v=N"],
        &["c1 begin /data/d/x", "c1 commit i1 v=N"],
        &["c1 rm /data/d/x"],
        &["c1 rm /data/d/s r proof=/data/d/s"],
        &["c1 mv /data/d/x /data/d/z proof=/data/d/z"],
        &["c1 mv /data/d/x /data/z proof=/data/z"],
        &["c1 mv /data/a /data/d/x replace"],
        &["c1 merge /data/d n=N s/ x=X"],
        &["c1 merge /data/d s/ x=X2"],
        &["c1 merge /data/d s/"],
        &["c1 merge /data/d x=X"],
    ] {
        let mut world = populated(Limits::SERVER);
        world.run("stop-clock 3");
        let before = stat(&world, "/data/d");
        for line in lines {
            world.run(line);
        }
        let after = stat(&world, "/data/d");
        // One millisecond per command, regardless of the number of entries.
        assert_eq!(
            after.modified.millis(),
            before.modified.millis() + 1,
            "{lines:?}"
        );
        assert!(after.changed > before.changed, "{lines:?}");
    }
}

#[test]
fn an_explicit_directory_mtime_survives_everything_but_a_change_of_entries() {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    world.run("c1 merge /data d/");
    world.run("c1 utime /data/d 42");
    let before = stat(&world, "/data/d");
    // The first listing arrives in two pages. Later listings find only markers.
    world.run("c1 merge /data/d to=t s/");
    world.run("c1 merge /data/d from=t x=X");
    world.run("c1 merge /data/d s/=S x=X");
    world.run("c1 merge /data d/=D");
    world.run("c1 chmod /data/d/x 600");
    let append = format!("id={} replaces", stat(&world, "/data/d/x").id);
    write(&mut world, "/data/d/x", &append, "len=4");
    write(&mut world, "/data/d/s/y", "", "");
    let after = stat(&world, "/data/d");
    assert_eq!(
        (after.modified.millis(), after.changed),
        (42, before.changed)
    );

    world.run("c1 rm /data/d/x");
    assert!(stat(&world, "/data/d").modified > before.changed);
}

#[test]
fn a_failed_guard_takes_precedence_over_every_other_result_and_changes_nothing() {
    for line in [
        "c1 mkdir /data/d/n proof=/data/d/n",
        "c1 mkdir /data/d/n",
        "c1 mkdir /data/d/s",
        "c1 begin /data/d/x",
        "c1 begin /data/d/x/below",
        "c1 rm /data/d/x",
        "c1 rm /data/d/n proof=/data/d/n",
        "c1 mv /data/d/x /data/z proof=/data/z",
        "c1 chmod /data/d/x 600",
    ] {
        let expected = populated(Limits::SERVER).run(line);
        let mut world = populated(Limits::SERVER);
        let id = stat(&world, "/data/d").id;
        let holds = format!("guard=/data/d@{id}");
        assert_eq!(world.run(&format!("{line} {holds}")), expected);

        let mut world = populated(Limits::SERVER);
        let before = ["ls /data", "ls /data/d", "pending"].map(|query| world.run(query));
        for other in ["/data/d/s", "/data/missing", "/data/a/below"] {
            expect(
                &mut world,
                &format!("{line} {holds} guard={other}@{id}"),
                "Moved",
            );
        }
        assert_eq!(
            ["ls /data", "ls /data/d", "pending"].map(|query| world.run(query)),
            before
        );
    }
}

#[test]
fn queries_check_guards_including_one_on_their_own_path() {
    let mut world = populated(Limits::SERVER);
    for at in ["/", "/data", "/data/d", "/data/a"] {
        let id = stat(&world, at).id;
        let expected = world.run(&format!("stat {at}"));
        assert_eq!(world.run(&format!("stat {at} guard={at}@{id}")), expected);
    }
    let file = Guard {
        path: path("/data/a"),
        id: stat(&world, "/data/a").id,
    };
    write(&mut world, "/data/a", "", "");
    let query = Query::Stat {
        path: file.path.clone(),
        guards: vec![file],
        headers: false,
    };
    let response = world.namespace.query(query).unwrap();
    assert!(
        matches!(response, QueryResponse::Rejected(rejection) if rejection.kind == ErrorKind::Moved)
    );

    let guard = format!("guard=/data/d@{}", stat(&world, "/data/d").id);
    expect(&mut world, &format!("ls /data/d {guard}"), "dir /data/d/s");
    expect(&mut world, &format!("stat /data/d/n {guard}"), "absent");
    world.run("c1 mv /data/d /data/e proof=/data/d proof=/data/e");
    expect(&mut world, &format!("ls /data/d {guard}"), "Moved");
    expect(&mut world, &format!("stat /data/d/n {guard}"), "Moved");
}

#[test]
fn locate_follows_a_directory_into_its_own_former_path() {
    let mut world = World::default();
    world.run("c1 mkdir /a/b/c parents mode=700");
    let [a, c] = ["/a", "/a/b/c"].map(|at| stat(&world, at).inode);
    for line in ["c1 mv /a /t", "c1 mkdir /a", "c1 mv /t /a/inner", "restart"] {
        world.run(line);
    }
    assert_eq!(locate(&world, a).unwrap(), "/a/inner");
    world.run("c1 mount /a/inner/b/c mem://b");
    assert_eq!(locate(&world, c).unwrap(), "/a/inner/b/c");
    assert_eq!(locate(&world, InodeId::ROOT).unwrap(), "/");
}

#[test]
fn locate_does_not_find_deleted_directories() {
    for line in [
        "c1 rm /data/d r proof=/data/d",
        "c1 rm /data/d r only",
        "c1 merge /data a=A",
        "c1 unmount /data",
    ] {
        // Nothing is freed, so the records and their parent pointers still exist.
        let mut world = populated(Limits {
            max_freed_entries: 0,
            ..Limits::SERVER
        });
        let inodes = ["/data/d", "/data/d/s"].map(|at| stat(&world, at).inode);
        world.run(line);
        world.run("c1 mkdir /data/d/s parents proof=/data/d");
        for inode in inodes {
            assert_eq!(locate(&world, inode), Err(ErrorKind::NotFound), "{line}");
        }
    }
    let world = populated(Limits::SERVER);
    for inode in [stat(&world, "/data/a").inode, InodeId::new(u64::MAX)] {
        assert_eq!(locate(&world, inode), Err(ErrorKind::NotFound));
    }
}

/// Changes a directory record directly in the engine.
fn edit_directory(world: &World, inode: InodeId, edit: impl FnOnce(&mut DirRecord)) {
    let stored = world
        .engine
        .get(Family::Inodes, &key::inode(inode))
        .unwrap();
    let InodeRecord::Dir(mut record) = InodeRecord::decode(&stored.unwrap()).unwrap() else {
        panic!("inode {inode} is a file");
    };
    edit(&mut record);
    let mut batch = Batch::new();
    batch.put(
        Family::Inodes,
        key::inode(inode),
        InodeRecord::Dir(record).encode(),
    );
    // Without a stored hash, the next start computes it again.
    batch.delete(Family::Meta, key::STATE_HASH);
    world.engine.write(batch, Durability::Buffered).unwrap();
}

#[test]
fn a_cycle_of_parent_pointers_ends_the_walk_and_is_reported_by_verify() {
    let world = populated(Limits::SERVER);
    let [outer, inner] = ["/data/d", "/data/d/s"].map(|at| stat(&world, at).inode);
    let name = "loop".to_owned();
    edit_directory(&world, outer, |record| {
        record.parent = Some(Parent { dir: inner, name })
    });
    let problems = world.namespace.verify().unwrap().problems;
    assert!(
        problems
            .iter()
            .any(|problem| problem.description.contains("parent pointer"))
    );

    let entry = DentryRecord {
        child: outer,
        kind: FileKind::Directory,
        changed_at: world.position(),
    };
    let mut batch = Batch::new();
    batch.put(Family::Dentries, key::dentry(inner, "loop"), entry.encode());
    world.engine.write(batch, Durability::Buffered).unwrap();
    assert_eq!(locate(&world, inner), Err(ErrorKind::InvalidPath));
}

#[test]
fn keep_parent_records_a_marker_only_for_an_empty_parent_without_one() {
    for (setup, line, has_marker) in [
        ("c1 keep", "c1 rm /data/d/s/y keep_parent", true),
        (
            "c1 keep",
            "c1 mv /data/d/s/y /data/y proof=/data/y keep_parent",
            true,
        ),
        (
            "c1 rm /data/d/x",
            "c1 rm /data/d/s r proof=/data/d/s keep_parent",
            true,
        ),
        ("c1 keep", "c1 rm /data/d/s/y", false),
        ("c1 keep", "c1 rm /data/d/s/y only keep_parent", false),
        ("c1 keep", "c1 rm /data/d/x keep_parent", false),
        (
            "c1 keep",
            "c1 mv /data/d/s/y /data/d/s/z proof=/data/d/s/z keep_parent",
            false,
        ),
        (
            "c1 merge /data/d s/=S x=X",
            "c1 rm /data/d/s/y keep_parent",
            false,
        ),
        ("c1 merge /data a=A", "c1 rm /data/a keep_parent", false),
    ] {
        let mut world = populated(Limits::SERVER);
        world.run(setup);
        let response = world.run(line);
        assert!(
            response.starts_with("deleted") || response.starts_with("renamed"),
            "{response}"
        );
        assert_eq!(
            response.contains(" marker "),
            has_marker,
            "{line}: {response}"
        );
    }
}

#[test]
fn keep_parent_protects_the_directory_until_its_marker_is_written() {
    let mut world = populated(Limits::SERVER);
    world.run("c1 rm /data/d/s/y keep_parent");
    world.run("c1 finish e1");
    world.run("c1 merge /data/d x=X");
    write(&mut world, "/data/d/s/z", "", "");
    let response = world.run("c1 rm /data/d/s/z keep_parent");
    assert!(!response.contains(" marker "), "one is pending: {response}");
    drain(&mut world, |_| ());
    assert_eq!(
        stat(&world, "/data/d/s").source.unwrap().key.as_str(),
        "d/s/"
    );
}

#[test]
fn a_tree_that_is_emptied_while_it_moves_gets_one_marker_at_its_new_path() {
    let mut world = World::with(Limits::TINY);
    world.run("c1 mount /data mem://b");
    world.run("c1 merge /data d/");
    world.run("c1 merge /data/d a=A b=B c=C");
    world.run("c1 mv /data/d /data/e proof=/data/d proof=/data/e");
    for name in ["a", "b", "c"] {
        expect(
            &mut world,
            &format!("c1 rm /data/e/{name} keep_parent"),
            "deleted",
        );
    }
    world.run("c1 expand e1");
    assert_eq!(world.run("pending").matches("marker e/").count(), 1);
    drain(&mut world, |_| ());
    assert_eq!(stat(&world, "/data/e").source.unwrap().key.as_str(), "e/");
}

#[test]
fn a_small_listed_file_may_be_a_link_until_a_head_resolves_it() {
    let mut world = World::default();
    world.run("c1 mount /data mem://b");
    for (length, expected) in [(0, false), (1, true), (4095, true), (4096, false)] {
        world.run(&format!(
            "c1 merge /data source=list len={length} f=V{length}"
        ));
        assert_eq!(stat(&world, "/data/f").maybe_link, expected, "{length}");
    }
    world.run("c1 merge /data source=list f=F l=L w=W");
    let id = stat(&world, "/data/f").id;
    world.run("c1 merge /data to=m f=F l=L->abc");
    world.run("c1 merge /data source=list f=F l=L w=W");
    write(&mut world, "/data/w", "", "");
    world.run("restart");
    let [file, link, written] = ["/data/f", "/data/l", "/data/w"].map(|at| stat(&world, at));
    assert!(!file.maybe_link && !link.maybe_link && !written.maybe_link);
    assert_eq!((file.id, link.target.as_deref()), (id, Some("abc")));
}

#[test]
fn freshness_reports_the_inherited_append_delay_and_a_read_only_mount() {
    let mut world = populated(Limits::SERVER);
    world.run("c1 mount /ro mem://other ro");
    world.run("c1 conf /data/d set=append.delay:5s set=names.ttl:1h");
    world.run("restart");
    let reported = |at| {
        let freshness = stat(&world, at).freshness.unwrap();
        (freshness.append_delay.as_secs(), freshness.read_only)
    };
    assert_eq!(
        ["/data/a", "/data/d/s/y", "/ro"].map(reported),
        [(0, false), (5, false), (0, true)]
    );
}

#[test]
fn a_file_keeps_its_etag_and_last_modified_never_decreases_for_a_path() {
    let in_batches = Limits {
        max_inline_move_entries: 1,
        max_entries_per_move_step: 1,
        ..Limits::SERVER
    };
    for limits in [Limits::SERVER, in_batches] {
        let mut world = populated(limits);
        let md5 = "0123456789abcdef0123456789abcdef";
        world.run("stop-clock 5000000");
        write(&mut world, "/data/d/x", &format!("md5={md5}"), "");
        let etags = ["/data/d/x", "/data/d/s/y"].map(|at| stat(&world, at).etag());
        assert_eq!(etags[0].as_deref(), Some(md5));

        // Files under the new path may have existed until now.
        world.run("stop-clock 9000000");
        expect(
            &mut world,
            "c1 mv /data/d /data/e proof=/data/d proof=/data/e",
            "renamed",
        );
        let check = |world: &mut World| {
            for (at, etag) in ["/data/e/x", "/data/e/s/y"].into_iter().zip(&etags) {
                let file = stat(world, at);
                assert_eq!(
                    (&file.etag(), file.last_modified.millis()),
                    (etag, 9_000_000),
                    "{at}"
                );
            }
        };
        check(&mut world);
        drain(&mut world, check);

        // Neither the clock of a writer nor that of the store moves it back.
        world.run("stop-clock 100");
        let rewritten = write(&mut world, "/data/e/x", "", "");
        assert_ne!(rewritten.etag(), etags[0]);
        expect(&mut world, "c1 mv /data/a /data/e/x replace", "renamed");
        drain(&mut world, |_| ());
        assert_eq!(
            stat(&world, "/data/e/x").last_modified,
            rewritten.last_modified
        );
        world.run("c1 merge /data/e s/ x=OTHER");
        let replaced = stat(&world, "/data/e/x");
        assert_eq!(replaced.source.unwrap().version.identity.as_str(), "OTHER");
        assert!(replaced.last_modified >= Timestamp::from_millis(9_000_000));
    }
}

#[test]
fn feature_level_1_stores_async_through_as_cache_through() {
    for (limits, expected) in [
        (Limits::BY_LEVEL[0], "CACHE_THROUGH"),
        (Limits::SERVER, "ASYNC_THROUGH"),
    ] {
        let mut world = populated(limits);
        world.run("c1 conf /data set=write.type:ASYNC_THROUGH");
        world.run("restart");
        let conf = world.run("get-conf /data");
        assert!(conf.contains(expected), "{conf}");
    }
}
