//! Tests every command and query against every kind of caller, and the limits and costs of access
//! control. The transcripts with users cover nested mounts, sessions and users.

use std::sync::Arc;
use std::time::Duration;

use arustio_meta::engine::record::Record as _;
use arustio_meta::engine::{
    Batch, Durability, EngineKind, Family, KvEngine as _, KvEngineExt as _, Scan, key,
};
use arustio_meta::namespace::limits::Limits;
use arustio_meta::namespace::{LeaderContext, SyncAccess};
use arustio_meta::state_machine::StateMachine as _;
use arustio_meta::sync_table::{SyncLimits, SyncTable};
use arustio_types::meta::effect::Effect;
use arustio_types::meta::{Command, Outcome, Query, QueryResponse, Rejection};
use arustio_types::{EffectId, ErrorKind, InodeId, MountId};

use crate::counting_engine::{CountingEngine, ReadCounter};
use crate::test_size;
use crate::world::World;

/// The columns of the matrices. The targets are on the mount `/a`.
const CALLERS: [&str; 7] = [
    "user nogrant",
    "user reader",
    "user writer",
    "user other",
    "node n",
    "user removed",
    "user admin",
];

const SETUP: &str = "
    c1 mount /a mem://a
    c1 mount /b mem://b
    c1 merge /a big/ d/=D f=F g=G h=H t/=T
    c1 merge /a/big x=X y=Y z=Z
    c1 merge /a/t x=X
    c1 begin /a/n proof=/a/n
    c1 mv /a/g /a/g2 proof=/a/g2
    c1 rm /a/h
    c1 rm /a/t r proof=/a/t
    c1 mv /a/big /a/moved proof=/a/big proof=/a/moved
    c1 conf /a/d set=block.size:1MiB
    c1 pin /a/d
    c1 register 77 host:1
    c1 multipart create /a/u 1
    c1 multipart activate /a/u 1
    c1 multipart create /a/u 2
    c1 multipart abort /a/u 2
    c1 access add-user nogrant
    c1 access add-user reader
    c1 access add-user writer
    c1 access add-user other
    c1 access add-user removed
    c1 access add-user admin admin
    c1 access grant reader /a read
    c1 access grant writer /a write
    c1 access grant removed /a write
    c1 access grant other /b write
    time +61000
    c1 open";

/// Defines the rows of a matrix. Each has a pattern, and script lines with one letter per caller:
///
/// - `A`: allowed, and it succeeds.
/// - `H`: hidden. It is denied, and the response is the same as if `/a` were not mounted.
/// - `F`: filtered. It is allowed, and the response is the same as if `/a` were not mounted.
/// - `D`: denied with `PermissionDenied`.
/// - `U`: denied with `Unauthenticated`.
///
/// The patterns form a match, so a new variant does not compile without a row.
macro_rules! matrix {
    ($kind:ty { $($pattern:pat => [$($letters:literal $line:literal),+],)* }) => {{
        let _exhaustive = |value: &$kind| match value { $($pattern => {})* };
        let rows: Vec<(fn(&$kind) -> bool, &str, &str)> =
            vec![$($((|value| matches!(value, $pattern), $letters, $line),)+)*];
        rows
    }};
}

/// Returns a world in which the client `u2` is `caller`, and holds every pending operation that it
/// is allowed to claim.
fn world_with(caller: &str, is_a_mounted: bool) -> World {
    let mut world = World::with(Limits {
        max_inline_move_entries: 2,
        free_interval: Duration::ZERO,
        ..Limits::SERVER
    });
    let login = format!("login u2 {caller}");
    // Both variants have the same log positions.
    let last = if is_a_mounted {
        "c1 keep"
    } else {
        "c1 unmount /a force"
    };
    let rest = [&login, "u2 open", "c1 access remove-user removed", last];
    for line in SETUP.trim().lines().chain(rest) {
        world.run_unchecked(line);
    }
    for pending_op in ["i1", "e1", "e2", "e3", "e4"] {
        world.run_unchecked(&format!("u2 claim {pending_op}"));
    }
    world
}

/// Marks the effect `id` as held, which otherwise only a restore does.
fn hold(world: &World, id: EffectId) {
    let record_key = key::pending_op(id.get());
    let stored = world.engine.get(Family::Effects, &record_key).unwrap();
    let effect = Effect {
        held: true,
        ..Effect::decode(&stored.unwrap()).unwrap()
    };
    let mut batch = Batch::default();
    batch.put(Family::Effects, record_key, effect.encode());
    world.engine.write(batch, Durability::Synced).unwrap();
}

/// Returns every record that a denied command must leave unchanged.
fn protected_records(world: &World) -> impl PartialEq + use<> {
    let families = EngineKind::State.families().iter();
    let families = families.filter(|family| ![Family::Sessions, Family::Meta].contains(family));
    let scan = |family: &Family| world.engine.scan_to_vec(*family, Scan::all()).unwrap();
    families.map(scan).collect::<Vec<_>>()
}

fn letter_of_denial(rejection: Option<&Rejection>, is_same_without_a: bool) -> char {
    match rejection.map(|rejection| rejection.kind) {
        Some(ErrorKind::PermissionDenied) => 'D',
        Some(ErrorKind::Unauthenticated) => 'U',
        _ if is_same_without_a => 'H',
        _ => '?',
    }
}

#[test]
fn every_command_is_authorized_for_every_kind_of_caller() {
    let rows = matrix!(Command {
        Command::OpenSession { .. } => ["AAAADUA" "open-nonce 5"],
        Command::KeepSession => ["AAAADUA" "keep"],
        Command::CloseSession => ["AAAADUA" "close"],
        Command::RevokeSessions { .. } => ["AAAADUA" "revoke u2 0", "HHHHDUA" "revoke c1 0"],
        Command::Lock(_) => ["HDAHDUA" "lock 5 /a/f"],
        Command::Unlock { .. } => ["AAAADUA" "unlock 5"],
        Command::Mount(_) => ["DDDDDUA" "mount /c mem://c", "DDDDDUA" "mount /a/d/m mem://c"],
        Command::UpdateMount(_) => ["DDDDDUA" "update-mount /a mem://a ro"],
        Command::Unmount { .. } => ["DDDDDUA" "unmount /a force"],
        Command::ChangeAccess(_) => [
            "DDDDDUA" "access add-user new admin",
            "DDDDDUA" "access set-user reader role=admin",
            "DDDDDUA" "access block oidc:ann",
            "DDDDDUA" "access set-user writer group=ops",
            "DDDDDUA" "access grant reader /a write",
            "DDDDDUD" "access add-s3-key reader id=1",
            "DDDDDUD" "access remove-s3-key 1"
        ],
        Command::RegisterNode { .. } => ["DDDDAUA" "register 78 host:2"],
        Command::Pin(_) => ["DDDDDUA" "pin /a/f", "DDDDDUA" "pin /a/d"],
        Command::Unpin { .. } => ["DDDDDUA" "unpin /a/d"],
        Command::ReserveNodeId { .. } => ["DDDDDUA" "reserve 79"],
        Command::ResealCredential { .. } => ["DDDDDUA" "reseal"],
        Command::ChangeNode { .. } => ["DDDDDUA" "remove-node 1"],
        Command::Mkdir(_) => [
            "HDAHDUA" "mkdir /a/new proof=/a/new",
            "HAAHDUA" "mkdir /a/d parents exist_ok",
            "HDAHDUA" "mkdir /a/new proof=/a/new guard=/a@2",
            "DDDDDUA" "mkdir /plain"
        ],
        Command::SetMarker { .. } => [
            "HDAHDUA" "put-marker /a/new proof=/a/new",
            "HDAHDUA" "put-marker /a/d",
            "HDAHDUA" "rm-marker /a/d"
        ],
        Command::BeginWrite(_) => ["HDAHDUA" "begin /a/f"],
        Command::BeginCompletion(_) => ["HDAHDUA" "complete /a/u upload=4 proof=/a/u"],
        Command::ChangeUpload(_) => [
            "HDAHDUA" "multipart create /a/u 3",
            "HDAHDUA" "multipart abort /a/u 4",
            "HDAHDUA" "multipart remove /a/u 2"
        ],
        Command::Delete(_) => [
            "HDAHDUA" "rm /a/f",
            "HDAHDUA" "rm /a/f only",
            "HDAHDUA" "rm /a/d r proof=/a/d"
        ],
        Command::Rename(_) => ["HDAHDUA" "mv /a/f /a/f2 proof=/a/f2"],
        Command::SetAttributes { .. } => ["HDAHDUA" "chmod /a/f 600", "DDDDDUA" "chmod / 700"],
        Command::SetConf { .. } => [
            "HDAHDUA" "conf /a/d set=block.size:1MiB",
            "DDDDDUA" "conf /a set=cache.quota:1GiB",
            "DDDDDUA" "conf /a unset=Cache_Quota",
            "DDDDDUA" "conf / set=block.size:2MiB"
        ],
        Command::Merge(_) => ["HDAHDUA" "merge /a/d x=X"],
        Command::Claim { .. } => ["HDAHDUA" "claim i1", "HDAHDUA" "claim e1"],
        Command::DecideHeld { .. } => ["HDAHDUA" "confirm e1"],
        Command::RecordUpload { .. } => ["HDAHDUA" "upload i1 U"],
        Command::CommitWrite(_) => ["HDAHDUA" "commit i1 v=N"],
        Command::ReleasePath { .. } => ["HDAHDUA" "release-path i1"],
        Command::AbortWrite { .. } => ["HDAHDUA" "abort i1"],
        Command::NoteInDoubt { .. } => ["HDAHDUA" "unanswered i1 9", "HDAHDUA" "unanswered e1 9"],
        Command::CopyCompleted { .. } => ["HDAHDUA" "settle e1 v=G2"],
        Command::UndoEffect { .. } => ["HDAHDUA" "undo e1"],
        Command::DropRename { .. } => ["HDAHDUA" "drop e1 report"],
        Command::FinishEffect { .. } => ["HDAHDUA" "finish e2"],
        Command::CopyProgress { .. } => ["HDAHDUA" "progress e1 upload"],
        Command::EffectFailed { .. } => ["HDAHDUA" "fail e2 no space"],
        Command::FreeDetached { .. } => ["HDAHDUA" "free e3 13"],
        Command::ExpandRename { .. } => ["HDAHDUA" "expand e4"],
    });
    let worlds = CALLERS.map(|caller| {
        let mut world = world_with(caller, true);
        world.run_unchecked("u2 multipart create /a/u 4");
        world.run_unchecked("u2 multipart activate /a/u 4");
        (caller, world, world_with(caller, false))
    });
    for (is_variant, expected, line) in rows {
        let letters = worlds.each_ref().map(|(caller, world, without_a)| {
            let caller = *caller;
            let mut world = world.clone();
            let command = world.parse_command(&format!("u2 {line}"));
            assert!(is_variant(&command), "{line}");
            if let Command::DecideHeld { effect, .. } = &command {
                hold(&world, *effect);
            }
            let before = protected_records(&world);
            let sequence = if line.starts_with("open") { 0 } else { 100 };
            let context = world.context("u2", sequence);
            let early = world
                .namespace
                .outcome_without_proposal(&context, &command)
                .unwrap();
            let outcome = world.send("u2", &command);
            // The leader denies the same commands before it proposes them.
            match early {
                _ if caller == "user nogrant" => assert!(early.unwrap().is_denied(), "{line}"),
                Some(early) if caller != "node n" => assert_eq!(early, outcome, "{caller}: {line}"),
                _ if caller == "node n" || line.starts_with("revoke") => {}
                _ => assert!(!outcome.is_denied(), "{caller}: {line}"),
            }
            // `hold` does not update the state hash.
            if !matches!(command, Command::DecideHeld { .. }) {
                world.check(line);
            }
            let Outcome::Denied(visible) = outcome else {
                return match outcome {
                    Outcome::Merged(report) if report.moved_on => '?',
                    Outcome::Rejected(_)
                    | Outcome::NeedsSync { .. }
                    | Outcome::Pending(_)
                    | Outcome::Superseded
                    | Outcome::SessionExpired => '?',
                    _ => 'A',
                };
            };
            assert!(protected_records(&world) == before, "{caller}: {line}");
            let without_a = without_a.clone().send("u2", &command);
            let rejection = match &*visible {
                Outcome::Rejected(rejection) => Some(rejection),
                _ => None,
            };
            letter_of_denial(rejection, without_a.into_visible() == *visible)
        });
        assert_eq!(String::from_iter(letters), expected, "{line}");
    }
}

#[test]
fn every_query_hides_a_mount_without_a_grant() {
    let rows = matrix!(Query {
        Query::Stat { .. } => [
            "HAAHDUA" "stat /a",
            "HAAHDUA" "stat /a/f",
            "HAAHDUA" "stat /a/f/below",
            "HAAHDUA" "stat /a/missing",
            "HAAHDUA" "stat /a/f guard=/a@2",
            "FFFFDUA" "stat /"
        ],
        Query::Watch(_) => ["HAAHDUA" "watch /a/f", "HAAHDUA" "watch /a/missing"],
        Query::RenewLease { .. } => ["HFFHDUF" "renew-lease 1"],
        Query::List { .. } => ["HAAHDUA" "ls /a", "FAAFDUA" "ls /", "FAAFDUA" "ls / limit=1"],
        Query::Locate { .. } => ["HAAHDUA" "locate 2", "HAAHDUA" "locate 5"],
        Query::Mounts => ["FAAFDUA" "mounts"],
        Query::OpenMount { .. } => ["HAAHDUA" "open-mount 1"],
        Query::Conf { .. } => ["HAAHDUA" "get-conf /a/d"],
        Query::Pending { .. } => ["FFAFDUA" "pending", "FFAFDUA" "pending limit=1"],
        Query::Uploads(_) => [
            "HHHHDUA" "uploads one /a/u 1",
            "FFFFDUA" "uploads open /a",
            "FFAFDUA" "uploads on /a/u",
            "FFAFDUA" "uploads expired"
        ],
        Query::Detached { .. } => ["HHAHDUA" "detached 9"],
        Query::Usage { .. } => ["HAAHDUA" "du /a", "FAAFDUA" "du /", "FAAFDUA" "du / after=/a"],
        Query::ClusterView => ["FFFFDUF" "nodes"],
        Query::Lock(_) => ["HDAHDUA" "test-lock 5"],
        Query::Locks { .. } => ["DDDDDUF" "locks"],
        Query::Pins => ["DDDDDUA" "pins"],
        Query::Nodes => ["DDDDDUF" "all-nodes"],
        Query::Identity => ["FFFFFUF" "identity"],
    });
    let worlds = CALLERS.map(|caller| [world_with(caller, true), world_with(caller, false)]);
    for (is_variant, expected, line) in rows {
        let query = World::parse_query(line);
        assert!(is_variant(&query), "{line}");
        let letters = worlds.iter().map(|[world, without_a]| {
            let response = world.query_as("u2", &query);
            let batch = [query.clone(), query.clone()];
            let batched = world
                .namespace
                .query_batch_as(&world.principal("u2"), &batch);
            assert_eq!(batched.unwrap(), [response.clone(), response.clone()]);
            let without_a = without_a.query_as("u2", &query).into_visible();
            match response {
                QueryResponse::Denied(visible) => {
                    let rejection = match &*visible {
                        QueryResponse::Rejected(rejection) => Some(rejection),
                        _ => None,
                    };
                    letter_of_denial(rejection, without_a == *visible)
                }
                _ if response == without_a => 'F',
                // A response that spans mounts omits `/b` for the users of `/a`.
                _ if line != "mounts" && !line.split(' ').any(|word| word == "/") => {
                    assert_eq!(response, world.query_as("c1", &query), "{line}");
                    'A'
                }
                _ => 'A',
            }
        });
        assert_eq!(String::from_iter(letters), expected, "{line}");
    }
}

#[test]
fn a_watch_does_not_reveal_a_hidden_nested_mount() {
    let syncs = SyncTable::new(SyncLimits::default(), 1);
    let mut world = world_with("user other", true);
    world.run_unchecked("c1 merge /b f=F");
    world.run_unchecked("c1 mount /b/inner mem://inner");
    let leader = LeaderContext {
        term: world.namespace.applied().position.term,
        syncs: &syncs,
        queried_at: Duration::ZERO,
        now: Duration::ZERO,
    };
    let is_watched = |path: &str| {
        let query = World::parse_query(&format!("watch {path}"));
        let (caller, stat) = (world.principal("u2"), world.query_as("u2", &query));
        let response = world.namespace.grant_lease(&caller, &query, stat, leader);
        matches!(response.unwrap().into_visible(), QueryResponse::Watched(_))
    };
    assert!(is_watched("/b/missing"));
    assert_eq!(is_watched("/b/inner"), is_watched("/b/missing"));
    assert_eq!(is_watched("/b/inner/f"), is_watched("/b/missing/f"));
}

#[test]
fn only_an_administrator_syncs_or_configures_a_read_only_mount() {
    for (caller, is_allowed) in [("user writer", false), ("user admin", true)] {
        let mut world = world_with(caller, true);
        world.run_unchecked("c1 update-mount /a mem://a ro");
        for line in ["u2 merge /a/d x=X", "u2 conf /a/d set=sync.interval:never"] {
            let before = protected_records(&world);
            world.run_unchecked(line);
            assert_eq!(
                protected_records(&world) != before,
                is_allowed,
                "{caller}: {line}"
            );
        }
        let access = world
            .namespace
            .sync_access(&world.principal("u2"), InodeId::new(2));
        assert_eq!(matches!(access, Ok(SyncAccess::Allowed(_))), is_allowed);
    }
}

#[test]
fn a_writer_cannot_configure_a_read_only_mount_through_its_parent() {
    for (flag, is_allowed) in [("ro", false), ("", true)] {
        let mut world = world_with("user other", true);
        world.run_unchecked(&format!("c1 mount /b/inner mem://inner {flag}"));
        world.run_unchecked("c1 access grant other /b/inner write");
        let before = protected_records(&world);
        world.run_unchecked("u2 conf /b set=sync.interval:never");
        assert_eq!(protected_records(&world) != before, is_allowed, "{flag}");
    }
}

#[test]
fn only_a_writer_of_the_mount_gets_its_sync_locks() {
    // The mount point, a directory in it, a deleted directory, a file, and the root.
    let dirs = [2, 5, 9, 6, 1].map(InodeId::new);
    let letters = CALLERS.map(|caller| {
        let world = world_with(caller, true);
        let access = dirs.map(|dir| world.namespace.sync_access(&world.principal("u2"), dir));
        let letters = access.map(|access| match access.unwrap() {
            SyncAccess::Allowed(_) => 'A',
            SyncAccess::Denied(rejection) => letter_of_denial(Some(&rejection), false),
            SyncAccess::Hidden => 'H',
            SyncAccess::Missing => '-',
        });
        String::from_iter(letters)
    });
    let expected = [
        "HH---", "DD---", "AA---", "HH---", "DDDDD", "UUUUU", "AA---",
    ];
    assert_eq!(letters, expected);

    let mut world = world_with(CALLERS[0], true);
    let mount_of = |world: &World| world.namespace.mount_of_inode(dirs[1]).unwrap();
    assert_eq!(mount_of(&world), Some(MountId::new(1)));
    world.run("c1 unmount /a force");
    assert_eq!(mount_of(&world), None);
}

/// Runs `test` while the highest counter under `prefix` is raised by `padding`, which reaches a limit
/// without creating that many records. Then checks the invariants.
fn with_padded_counter(
    world: &mut World,
    family: Family,
    prefix: &[u8],
    padding: i64,
    test: impl FnOnce(&mut World),
) {
    let add = |world: &World, amount: i64| {
        let records = world.engine.scan_to_vec(family, Scan::all()).unwrap();
        let counters = records.into_iter().filter(|it| it.0.starts_with(prefix));
        let (counter, value) = counters.max_by(|a, b| a.1.cmp(&b.1)).unwrap();
        let count = i64::from_be_bytes(value[..].try_into().unwrap());
        let mut batch = Batch::default();
        batch.put(family, counter, (count + amount).to_be_bytes());
        world.engine.write(batch, Durability::Synced).unwrap();
    };
    add(world, padding);
    test(world);
    add(world, -padding);
    for problem in &world.namespace.verify().unwrap().problems {
        // `add` does not update the state hash.
        let is_hash_mismatch = problem.to_string().contains("the computed state hash");
        assert!(padding > 0 && is_hash_mismatch, "{problem}");
    }
}

#[test]
fn the_upload_limit_applies_to_one_user_and_ends_when_an_upload_is_removed() {
    let mut world = world_with("user writer", true);
    let padding = test_size(9_900, 0);
    for id in 0..9_999 - padding {
        let line = format!("u2 multipart create /a/many {id}");
        assert_eq!(world.run_unchecked(&line), "done");
    }
    let prefix = key::user_upload_count("");
    with_padded_counter(&mut world, Family::Jobs, &prefix, padding, |world| {
        assert_eq!(world.run_unchecked("u2 multipart create /a/full 1"), "done");
        let response = world.run_unchecked("u2 multipart create /a/last 1");
        assert!(response.contains("user has 10000 unfinished"), "{response}");
        for line in [
            "c1 multipart create /a/other 1",
            "u2 multipart abort /a/many 0",
            "u2 multipart remove /a/many 0",
            "u2 multipart create /a/last 1",
        ] {
            assert_eq!(world.run_unchecked(line), "done");
        }
    });
}

#[test]
fn the_session_limit_applies_to_one_user_and_ends_when_sessions_expire() {
    let mut world = world_with("user writer", true);
    let padding = test_size(19_900, 0);
    let prefix = key::session_count("");
    with_padded_counter(&mut world, Family::Sessions, &prefix, padding, |world| {
        for _ in 1..20_000 - padding {
            assert!(world.run_unchecked("u2 open").starts_with("session"));
        }
        let response = world.run_unchecked("u2 open");
        assert!(response.contains("has 20000 sessions"), "{response}");
        world.run_unchecked("login u3 user other");
        assert!(world.run_unchecked("u3 open").starts_with("session"));
        world.run_unchecked("time +61000");
        assert!(world.run_unchecked("u2 open").starts_with("session"));
    });
}

/// Copies a user or grant record to `keys`. Each command that adds one reads all the others, so
/// reaching a limit with commands would take minutes in a debug build.
fn copy_access_record(world: &World, original: &[u8], keys: impl Iterator<Item = Vec<u8>>) {
    let record = world.engine.get(Family::Access, original).unwrap().unwrap();
    let mut batch = Batch::default();
    keys.for_each(|key| batch.put(Family::Access, key, record.clone()));
    world.engine.write(batch, Durability::Synced).unwrap();
}

#[test]
fn a_cluster_has_at_most_10000_users_and_50000_grants() {
    let mut world = World::with(Limits::SERVER);
    for line in [
        "c1 mount /a mem://a",
        "c1 access add-user ann",
        "c1 access grant ann /a read",
    ] {
        world.run(line);
    }
    let users = (2..10_000).map(|number| key::user(&format!("u{number}")));
    copy_access_record(&world, &key::user("ann"), users);
    let grants_key = |grantee: &str| key::grants(&grantee.parse().unwrap());
    let grants = (2..50_000).map(|number| grants_key(&format!("group:g{number}")));
    copy_access_record(&world, &grants_key("ann"), grants);
    for (change, reached_limit) in [
        ("add-user last", None),
        ("add-user excess", Some("10000 users")),
        ("grant last /a read", None),
        ("grant group:excess /a read", Some("50000 grants")),
        ("grant last /a write", None),
        ("remove-user last", None),
        ("add-user excess", None),
        ("grant group:excess /a read", None),
    ] {
        let command = world.parse_command(&format!("c1 access {change}"));
        match (world.send("c1", &command), reached_limit) {
            (Outcome::Done, None) => {}
            (Outcome::Rejected(rejection), Some(limit)) => {
                assert_eq!(rejection.kind, ErrorKind::NoSpace);
                assert!(rejection.message.contains(limit), "{rejection:?}");
            }
            (outcome, _) => panic!("{change}: {outcome:?}"),
        }
    }
}

#[test]
fn a_page_of_pending_operations_skips_those_of_other_mounts_in_bounded_steps() {
    let mut world = world_with("user writer", true);
    world.run_unchecked("c1 merge /b");
    for index in 0..10_000 {
        world.run_unchecked(&format!("c1 begin /b/{index} proof=/b/{index}"));
    }
    assert_eq!(
        world.run_unchecked("as u2 pending"),
        "i1 write /a/n by s3\nmore after Intent(IntentId(10000))"
    );
    let rest = world.run_unchecked("as u2 pending after=i10000");
    assert_eq!(rest.lines().count(), 4, "{rest}");
}

#[test]
fn access_checks_read_no_record_for_the_system_and_one_per_grantee_for_a_user() {
    let reads = Arc::new(ReadCounter::default());
    let mut world = World::with_wrapper(Limits::SERVER, |engine| {
        Arc::new(CountingEngine::new(engine, Arc::clone(&reads)))
    });
    for line in [
        "c1 mount /a mem://a",
        "c1 merge /a f=F",
        "c1 access add-user ann group=ml",
        "c1 access grant group:ml /a read",
        "login u2 user ann",
    ] {
        world.run_unchecked(line);
    }
    let mut cost = |line| {
        reads.take();
        assert!(world.run_unchecked(line).starts_with("file"));
        reads.take()
    };
    // The root's ID and inode, an entry and an inode for each component, and the mount.
    assert_eq!(cost("as c1 stat /a/f"), 7);
    // Also the user, its grants and those of its group.
    assert_eq!(cost("as u2 stat /a/f"), 10);
}
