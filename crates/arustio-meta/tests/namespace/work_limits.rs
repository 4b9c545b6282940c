//! Tests that the work of every request, and the outcomes that a user can store, are bounded.

use std::sync::Arc;

use arustio_meta::error::StateMachineError;
use arustio_meta::namespace::WorkBudget;
use arustio_meta::namespace::limits::Limits;
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::merge::MAX_MERGE_ENTRIES;
use arustio_types::meta::{Command, Outcome};
use arustio_types::path::{MAX_NAME, MAX_PATH};
use arustio_types::{ErrorKind, FsPath};
use proptest::prelude::*;

use crate::counting_engine::{CountingEngine, ReadCounter};
use crate::test_size;
use crate::world::World;

/// The commands that a writer can send and all queries, each with the start of its response. `$D` is
/// a directory near the maximum path length, and `$M` is a missing one. `$G` is the maximum number
/// of guards, and `$F` a full page of files.
const REQUESTS: &str = "
    u2 rm $M/f proof=/a/m > NotFound
    u2 begin $M/f parents proof=/a/m > started i2
    u2 rm $M/x/y proof=$M/x > NotFound
    u2 upload i2 U > done
    u2 unanswered i2 0 > done
    u2 claim i2 > claimed
    u2 abort i2 > done
    u2 conf $D set=block.size:1MiB > done
    u2 mkdir $D/d proof=$D/d $G >
    u2 fail e1 no space > done
    u2 merge $D/d $F > merged
    u2 claim e1 > claimed
    u2 finish e1 marker=M > done
    u2 chmod $D/f 600 $G > done
    u2 multipart create $D/u 9 > done
    u2 multipart activate $D/u 9 > done
    u2 complete $D/u upload=9 proof=$D/u $G > started i3
    u2 commit i3 v=V >
    u2 mv $D/f $D/g proof=$D/g $G >
    u2 progress e2 U > done
    u2 undo e2 > done
    u2 mv $D/f $D/g proof=$D/g >
    u2 settle e3 v=W >
    u2 finish e3 > done
    u2 mv $D/g $D/h proof=$D/h >
    u2 drop e4 > done
    u2 put-marker $D/p proof=$D/p $G >
    u2 mv $D/d $D/e proof=$D/d proof=$D/e >
    u2 expand e6 >
    u2 merge $D/e > merged
    u2 rm $D/u keep_parent $G >
    as u2 stat $D/e $G > dir
    as u2 ls $D/e limit=4096 $G >
    as u2 du /a >
    as u2 du /a after=$D >
    as u2 locate $I > dir
    as u2 get-conf $D/e >
    as u2 pending >
    as u2 uploads on $D/u >
    as u2 uploads open / >
    as u2 uploads expired >
    as u2 mounts >
    as u2 open-mount 1 >
    as u2 nodes >
    c1 pin $D > done
    as c1 pins >
    c1 unpin $D > done
    u2 keep > done
    u2 revoke u3 0 > revoked
    u2 close > done
    u2 open > session
    c1 unmount /a force > unmounted";

/// Returns a namespace in which `u2` can write to `/a`, and the counter of its engine operations.
/// Writes are counted too, because the state hash needs the old value of each.
fn world_with_writer() -> (World, Arc<ReadCounter>) {
    let operations = Arc::new(ReadCounter::default());
    let mut world = World::with_wrapper(Limits::SERVER, |engine| {
        Arc::new(CountingEngine::new(engine, Arc::clone(&operations)))
    });
    for line in [
        "c1 mount /a mem://a",
        "c1 access add-user ann",
        "c1 access grant ann /a write",
        "login u2 user ann",
        "u2 open",
    ] {
        world.run_unchecked(line);
    }
    (world, operations)
}

/// Extends `top` with names of `name_len` bytes, and leaves space for two short components.
fn deepest_under(top: &str, name_len: usize) -> String {
    let component = format!("/{}", "x".repeat(name_len));
    format!(
        "{top}{}",
        component.repeat((MAX_PATH - 16) / component.len())
    )
}

/// Creates the file `f` in a new directory under `/a/t`. Returns the directory's path and inode.
fn create_deep_dir(world: &mut World, name_len: usize) -> (String, u64) {
    let dir = deepest_under("/a/t", name_len);
    world.run_unchecked(&format!("u2 begin {dir}/f parents proof=/a/t"));
    world.run_unchecked("u2 commit i1 v=V");
    let status = world.status(&FsPath::new(&dir).unwrap()).unwrap();
    (dir, status.inode.get())
}

/// Returns a full page of a store listing. Each name ends with `suffix`.
fn full_page(suffix: &str) -> String {
    let names = (0..MAX_MERGE_ENTRIES).map(|index| format!("{index:03}{suffix}"));
    names.collect::<Vec<_>>().join(" ")
}

fn send(world: &mut World, line: &str) -> Outcome {
    let command = world.parse_command(line);
    world.send("u2", &command)
}

fn check_requests(name_len: usize) {
    let (mut world, operations) = world_with_writer();
    let (dir, inode) = create_deep_dir(&mut world, name_len);
    let limit = 40 * (dir.matches('/').count() + MAX_MERGE_ENTRIES) as u64;
    for row in REQUESTS.trim().lines() {
        let (request, expected) = row.split_once('>').unwrap();
        let line = request
            .replace("$G", &"guard=$D@$I ".repeat(MAX_GUARDS))
            .replace("$I", &inode.to_string())
            .replace("$F", &full_page("=V"))
            .replace("$M", &deepest_under("/a/m", name_len))
            .replace("$D", &dir);
        operations.take();
        let response = world.run_unchecked(&line);
        let count = operations.take();
        // Only commands have a read cache, so a query resolves the path of each guard again.
        assert!(count <= limit, "{row}: {count} operations");
        let is_failure = response.starts_with(char::is_uppercase)
            || ["denied", "needs", "pending", "superseded"]
                .iter()
                .any(|it| response.starts_with(it));
        let is_expected = match expected.trim() {
            "" => !is_failure,
            start => response.starts_with(start),
        };
        assert!(is_expected, "{row}: {:.300}", response.replace(&dir, "$D"));
    }
}

#[test]
fn requests_cost_linear_work_at_the_maximum_depth() {
    check_requests(1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: test_size(1, 2), max_shrink_iters: 4, ..ProptestConfig::default() })]

    #[test]
    fn requests_cost_linear_work_at_the_maximum_length(name_len in 2..=MAX_NAME) {
        check_requests(name_len);
    }
}

#[test]
fn deleting_a_missing_path_fits_the_small_budget_at_any_depth() {
    let (mut world, _) = world_with_writer();
    let command = world.parse_command(&format!("u2 rm {} proof=/a/m", deepest_under("/a/m", 1)));
    let mut context = world.context("u2", 1);
    context.small_budget = true;
    let outcome = world.apply(&context, &command);
    assert!(matches!(outcome, Outcome::Rejected(it) if it.kind == ErrorKind::NotFound));
}

#[test]
fn a_command_over_the_small_budget_changes_nothing_and_can_be_proposed_again() {
    let (mut world, _) = world_with_writer();
    let command = world.parse_command(&format!("u2 merge /a {}", full_page("=V")));
    let mut context = world.context("u2", 1);
    context.small_budget = true;
    assert_eq!(
        world.apply(&context, &command),
        WorkBudget::Small.exceeded()
    );
    context.small_budget = false;
    let outcome = world.apply(&context, &command);
    assert!(matches!(outcome, Outcome::Merged(report) if report.added == 1_000));
}

#[test]
fn stats_that_guard_their_parent_resolve_it_once() {
    let (mut world, operations) = world_with_writer();
    let (dir, inode) = create_deep_dir(&mut world, MAX_NAME);
    for name in ["f", "m"] {
        let plain = World::parse_query(&format!("stat {dir}/{name}"));
        let guarded = World::parse_query(&format!("stat {dir}/{name} guard={dir}@{inode}"));
        operations.take();
        let expected = world.query_as("u2", &plain);
        let reads = operations.take();
        assert_eq!(world.query_as("u2", &guarded), expected);
        assert!(operations.take() <= reads + 1);
    }
}

#[test]
fn requests_over_the_full_budget_fail_and_smaller_batches_succeed() {
    let (mut world, operations) = world_with_writer();
    let (dir, inode) = create_deep_dir(&mut world, 1);
    let stat = World::parse_query(&format!("stat {dir} guard={dir}@{inode}"));
    operations.take();
    let result = world.namespace.query_batch(&vec![stat; 64]);
    assert!(matches!(result, Err(StateMachineError::WorkLimit)));
    assert!(operations.take() <= WorkBudget::Full.units() as u64 + 1);

    // Each file that the store has failed to delete is restored by its whole path.
    world.run_unchecked(&format!("u2 merge {dir} {}", full_page("=V")));
    world.run_unchecked("u2 rm /a/t r proof=/a/t");
    let page = world.run_unchecked("as u2 detached 3");
    let inodes: Vec<_> = page.lines().filter_map(|it| it.split(' ').next()).collect();
    let free = |count: usize| {
        let inodes = &inodes[..count];
        format!(
            "u2 free e1 {} rejected={}",
            inodes.join(" "),
            inodes.join(",")
        )
    };
    assert_eq!(send(&mut world, &free(1_000)), WorkBudget::Full.exceeded());
    assert_eq!(world.status(&FsPath::new("/a/t").unwrap()), None);
    assert_eq!(send(&mut world, &free(32)), Outcome::Done);
}

#[test]
fn a_merge_that_removes_many_trees_continues_in_steps() {
    let (mut world, _) = world_with_writer();
    world.run_unchecked("u2 merge /a 0/ 1/ 2/ 3/ 4/ 5/ 6/ 7/ 8/ 9/");
    for dir in 0..10 {
        world.run_unchecked(&format!("u2 merge /a/{dir} {}", full_page("/")));
    }
    let mut merge = |line: &str| match send(&mut world, line) {
        Outcome::Merged(report) => (report.added, report.removed, report.reached),
        other => panic!("{other:?}"),
    };
    assert_eq!(merge("u2 merge /a 00=V z=V"), (1, 9, Some("9".to_owned())));
    assert_eq!(merge("u2 merge /a from=9 z=V"), (1, 1, None));
}

#[test]
fn the_leaves_of_a_merge_hold_one_page_of_files() {
    let (mut world, _) = world_with_writer();
    let page = full_page("=V").replace(' ', ",");
    for extra in ["leaf=y:f=V", "leaf=y:f/"] {
        let response = world.run_unchecked(&format!("u2 merge /a x/ y/ leaf=x:{page} {extra}"));
        assert!(response.starts_with("InvalidArgument"), "{response}");
    }
    let outcome = send(&mut world, &format!("u2 merge /a x/ leaf=x:{page}"));
    assert!(matches!(outcome, Outcome::Merged(report) if report.added == 1_001));
}

#[test]
fn one_command_frees_a_bounded_number_of_empty_trees() {
    let (mut world, _) = world_with_writer();
    world.run_unchecked(&format!("u2 merge /a {}", full_page("/")));
    world.run_unchecked("u2 merge /a");
    for _ in 0..MAX_MERGE_ENTRIES.div_ceil(Limits::SERVER.max_freed_entries) {
        assert!(world.namespace.has_garbage().unwrap());
        world.run_unchecked("time +1000");
        world.run_unchecked("u2 keep");
    }
    assert!(!world.namespace.has_garbage().unwrap());
}

#[test]
fn stored_outcomes_are_limited_per_user_until_they_are_acknowledged_or_expire() {
    let (mut world, _) = world_with_writer();
    world.run_unchecked("login u3 user ann");
    world.run_unchecked("u3 open ttl=900000");
    world.run_unchecked("u3 mkdir /a/d proof=/a/d");
    world.run_unchecked("u3 merge /a/d f=V");
    world.run_unchecked("u2 mv /a/d/f /a/d/g proof=/a/d/g");
    world.run_unchecked(&format!("u2 progress e2 {}", "u".repeat(60_000)));
    // Each outcome contains the effect with its upload ID.
    let claim = world.parse_command("u2 claim e2");
    let apply = |world: &mut World, command, sequence, first_unacked| {
        let mut context = world.context("u2", sequence);
        context.id.first_unacked = first_unacked;
        world.apply(&context, command)
    };
    let fill = |world: &mut World, first: u64| {
        let outcomes = (first..).map(|sequence| apply(world, &claim, sequence, 3));
        outcomes
            .take_while(|it| matches!(it, Outcome::EffectClaimed(_)))
            .count()
    };
    assert!((1_100..1_120).contains(&fill(&mut world, 3)));
    let chmod = "u3 chmod /a 700";
    assert!(world.run(chmod).starts_with("Unavailable"));
    assert_eq!(world.run_unchecked("u3 keep"), "done");
    world.run_unchecked("c1 access grant oidc:ann /a write");
    world.run_unchecked("login o4 oidc ann");
    assert_eq!(world.run_unchecked("o4 chmod /a 700"), "done");

    apply(&mut world, &Command::KeepSession, 2_000, 30);
    assert_eq!(world.run_unchecked(chmod), "done");
    fill(&mut world, 2_001);
    assert!(world.run_unchecked(chmod).starts_with("Unavailable"));
    world.run_unchecked("time +61000");
    assert_eq!(world.run(chmod), "done");
}

#[test]
fn listing_uploads_reads_none_of_other_users() {
    let (mut world, operations) = world_with_writer();
    for id in 0..100 {
        world.run_unchecked(&format!("c1 multipart create /a/other {id}"));
    }
    for step in ["create /a/u 1", "create /a/u 2", "activate /a/u 2"] {
        world.run(&format!("u2 multipart {step}"));
    }
    operations.take();
    assert_eq!(world.run_unchecked("as u2 uploads open /a/"), "/a/u 2 open");
    assert!(operations.take() < 50);
}
