//! A client that is writing or executing a pending operation may die at any request, and another
//! client takes over.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_client::{
    Client, CreateOptions, ErrorKind, FileSystem as _, Freshness, MkdirOptions, MountControl as _,
    MountRequest, Precondition, RecoveryControl as _, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, RuleId, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{
    BUCKET, HANG_TIMEOUT, TestCluster, eventually, p, with_timeout,
};
use arustio_types::Timestamp;
use arustio_types::meta::Command;
use arustio_types::meta::command::AttributeChange;

use crate::client::clients::{
    FileSystemExt as _, KillableClient, PROFILES, SHORT_SESSION_TTL, client_with_hook,
    multipart_content,
};
use crate::client::quick_clusters::{mounted_as, mounted_for_moves};

/// The number of scenarios that one client runs concurrently. A client limits its concurrent store
/// requests, and each scenario may leave one hanging.
const SCENARIOS_PER_CLIENT: usize = 4;

/// The session TTL of a client that is killed during a multipart upload. Every request must finish
/// within the TTL, so it is long enough for large requests even when other tests compete for the
/// CPUs.
const MULTIPART_SESSION_TTL: Duration = Duration::from_secs(20);

/// An operation that a client runs in its own directory before it is killed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Operation {
    MoveFile,
    MoveTree,
    RemoveFile,
    RemoveTree,
    MakeDirectory,
    Write,
    WriteInParts,
    Replace,
    Link,
}

impl Operation {
    async fn prepare(self, fs: &Client, dir: &str) {
        // Create the directory with a marker, so that it exists regardless of its contents.
        fs.create_dir_all(dir).await.unwrap();
        match self {
            Self::MoveFile | Self::RemoveFile | Self::Replace => {
                fs.write_new(&format!("{dir}/a"), "bytes").await.unwrap();
            }
            Self::MoveTree | Self::RemoveTree => {
                for name in ["f", "g"] {
                    fs.write_new(&format!("{dir}/a/{name}"), name)
                        .await
                        .unwrap();
                }
            }
            Self::MakeDirectory | Self::Write | Self::WriteInParts | Self::Link => {}
        }
    }

    async fn execute(self, fs: &Client, dir: &str) -> arustio_client::Result<()> {
        let a = format!("{dir}/a");
        let b = format!("{dir}/b");
        match self {
            Self::MoveFile | Self::MoveTree => fs.mv(&a, &b).await,
            Self::Write => fs.write_new(&a, "new").await.map(drop),
            Self::WriteInParts => fs.write_new(&a, &multipart_content()).await.map(drop),
            Self::Replace => fs.overwrite(&a, "new").await.map(drop),
            Self::Link => {
                let created = fs
                    .symlink_with("new", &p(&a), CreateOptions::default())
                    .await;
                created.map(drop)
            }
            Self::RemoveFile => fs.rm(&a).await.map(drop),
            Self::RemoveTree => fs.rm_r(&a).await.map(drop),
            Self::MakeDirectory => {
                let created = fs.mkdir(&p(&a), MkdirOptions::default()).await;
                created.map(drop)
            }
        }
    }

    /// Returns the two valid directory trees after recovery: the complete old state and the
    /// complete new state.
    fn outcomes(self) -> [BTreeMap<String, Option<String>>; 2] {
        let tree = |entries: &[(&str, Option<&str>)]| {
            let owned =
                |(name, text): &(&str, Option<&str>)| ((*name).to_owned(), text.map(str::to_owned));
            entries.iter().map(owned).collect()
        };
        let subtree = |name: &str| {
            let f = format!("{name}/f");
            let g = format!("{name}/g");
            tree(&[(name, None), (&f, Some("f")), (&g, Some("g"))])
        };
        match self {
            Self::MoveFile => [tree(&[("a", Some("bytes"))]), tree(&[("b", Some("bytes"))])],
            Self::MoveTree => [subtree("a"), subtree("b")],
            Self::RemoveFile => [tree(&[("a", Some("bytes"))]), tree(&[])],
            Self::RemoveTree => [subtree("a"), tree(&[])],
            Self::MakeDirectory => [tree(&[]), tree(&[("a", None)])],
            Self::Write | Self::Link => [tree(&[]), tree(&[("a", Some("new"))])],
            Self::WriteInParts => [tree(&[]), tree(&[("a", Some(&multipart_content()))])],
            Self::Replace => [tree(&[("a", Some("bytes"))]), tree(&[("a", Some("new"))])],
        }
    }
}

/// What happens to the last store request of a client that is killed. All later requests hang.
#[derive(Debug, Clone, Copy)]
enum Death {
    /// The last request never reaches the store.
    Before,
    /// The store executes the last request, but the response is lost.
    After,
}

struct Scenario {
    operation: Operation,
    death: Death,
    request_index: u64,
    dir: String,
    rule: RuleId,
}

fn inject_faults(
    cluster: &TestCluster,
    operation: Operation,
    death: Death,
    request_index: u64,
) -> Scenario {
    let key = format!("{operation:?}-{death:?}-{request_index}").to_lowercase();
    if let Death::After = death {
        let lost = FaultRule::new(FaultAction::ApplyThenReset);
        cluster.fault(lost.key_prefix(format!("{key}/")).nth(request_index + 1));
    }
    // A request that triggers the first rule is not counted by the second.
    let hang = FaultRule::new(FaultAction::Hang).key_prefix(format!("{key}/"));
    let rule = cluster.fault(hang.skip(request_index));
    Scenario {
        operation,
        death,
        request_index,
        dir: format!("/data/{key}"),
        rule,
    }
}

/// Starts the operation of `scenario` and waits until it hangs at its fault or finishes. Returns
/// `None` if it hangs, or else a description of its result.
async fn run_until_hung(
    cluster: &TestCluster,
    killable: &KillableClient,
    scenario: &Scenario,
) -> Option<String> {
    let fs = killable.fs.clone();
    let operation = scenario.operation;
    let dir = scenario.dir.clone();
    let task = killable.start(async move { operation.execute(&fs, &dir).await });
    eventually(async || {
        if task.is_finished() || cluster.s3.faults().hits(scenario.rule) > 0 {
            Ok(())
        } else {
            Err("the operation has neither finished nor reached its fault".to_owned())
        }
    })
    .await;
    if cluster.s3.faults().hits(scenario.rule) > 0 {
        return None;
    }
    let result = with_timeout(task).await.unwrap();
    Some(format!(
        "{operation:?} {:?} {}: {result:?}",
        scenario.death, scenario.request_index
    ))
}

/// Runs all `scenarios` on one client with the session TTL `lease`, and kills the client once each
/// has finished or hangs. Returns the results of those that finished.
async fn run_and_kill(
    cluster: &TestCluster,
    lease: Duration,
    scenarios: &[Scenario],
) -> Vec<String> {
    let killable = KillableClient::with_session(cluster, lease).await;
    let hanging = scenarios
        .iter()
        .map(|scenario| run_until_hung(cluster, &killable, scenario));
    let results = futures::future::join_all(hanging).await;
    killable.kill().await;
    results.into_iter().flatten().collect()
}

/// Kills a client at each store request of each operation, and asserts that recovery leaves either
/// the complete old state or the complete new state. `max_requests` is the number of kill points to
/// try, and must exceed the number of store requests in any of the operations.
async fn die_at_every_request(profile: Profile, operations: &[Operation], max_requests: u64) {
    let (cluster, fs) = mounted_as(profile).await;
    // Dying before a request leaves the same objects as dying after the previous one, so one death
    // per request reaches every state of the store.
    let deaths_before = test_size(1, max_requests);
    let mut scenarios = Vec::new();
    for operation in operations {
        for request_index in 0..max_requests {
            if request_index < deaths_before {
                scenarios.push((*operation, Death::Before, request_index));
            }
            // A move has many requests. A quick run covers all of them on AWS, and every second
            // one on another profile.
            let is_move = matches!(operation, Operation::MoveFile | Operation::MoveTree);
            let is_sampled = profile == Profile::Aws || request_index.is_multiple_of(2);
            if test_size(is_sampled || !is_move, true) {
                scenarios.push((*operation, Death::After, request_index));
            }
        }
    }
    // Create the initial state before injecting faults.
    for (operation, death, request_index) in &scenarios {
        let dir = format!("/data/{operation:?}-{death:?}-{request_index}").to_lowercase();
        operation.prepare(&fs, &dir).await;
    }
    let scenarios: Vec<_> = scenarios
        .into_iter()
        .map(|(operation, death, request_index)| {
            inject_faults(&cluster, operation, death, request_index)
        })
        .collect();
    let lease = if operations.contains(&Operation::WriteInParts) {
        MULTIPART_SESSION_TTL
    } else {
        SHORT_SESSION_TTL
    };
    let dying = scenarios
        .chunks(SCENARIOS_PER_CLIENT)
        .map(|batch| run_and_kill(&cluster, lease, batch));
    let results = with_timeout(futures::future::join_all(dying))
        .await
        .concat();
    let reached = |scenario: &&Scenario| cluster.s3.faults().hits(scenario.rule) > 0;
    let died = scenarios.iter().filter(reached).count();
    assert!(
        died < scenarios.len(),
        "no operation finished before its fault; raise max_requests"
    );
    assert!(
        died >= operations.len() * 2,
        "only {died} operations reached their fault"
    );
    cluster.s3.faults().clear();

    fs.take_over_all().await;
    let mut outcome_counts = [0, 0];
    for scenario in &scenarios {
        let Scenario {
            operation,
            death,
            request_index,
            ..
        } = scenario;
        if *operation == Operation::Link {
            // Check the link before any sync has read its object.
            let path = p(&format!("{}/a", scenario.dir));
            let link = fs
                .stat(&path, StatOptions::new().freshness(Freshness::StaleOk))
                .await;
            let target = link.map_or(Some("new".to_owned()), |link| link.target);
            assert_eq!(target.as_deref(), Some("new"), "{death:?} {request_index}");
        }
        let actual = fs.tree(&scenario.dir).await;
        let outcomes = operation.outcomes();
        let outcome_index = outcomes.iter().position(|outcome| *outcome == actual);
        let outcome_index = outcome_index
            .unwrap_or_else(|| panic!("{operation:?} {death:?} {request_index}: {actual:?}"));
        outcome_counts[outcome_index] += 1;
    }
    assert!(outcome_counts[1] > 0, "{outcome_counts:?}; {results:#?}");
    // A writer can die before it has recorded the ID of its upload, which is then empty.
    let uploads = cluster.bucket().uploads(BUCKET);
    assert!(uploads.iter().all(|it| it.parts.is_empty()), "{uploads:?}");
    // A fresh namespace over the same bucket shows the same tree.
    let (_server, fresh) = cluster.fresh_namespace().await;
    assert_eq!(fresh.tree("/data").await, fs.tree("/data").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_are_taken_over_after_a_crash_at_any_request() {
    let both = PROFILES.map(|profile| {
        die_at_every_request(profile, &[Operation::MoveFile, Operation::MoveTree], 16)
    });
    futures::future::join_all(both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_and_mkdirs_are_taken_over_after_a_crash_at_any_request() {
    let operations = [
        Operation::RemoveFile,
        Operation::RemoveTree,
        Operation::MakeDirectory,
    ];
    let both = PROFILES.map(|profile| die_at_every_request(profile, &operations, 6));
    futures::future::join_all(both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_that_die_at_any_request_leave_the_whole_file_or_nothing() {
    let small = [Operation::Write, Operation::Replace, Operation::Link];
    let both = PROFILES.map(|profile| die_at_every_request(profile, &small, 6));
    futures::future::join_all(both).await;
    die_at_every_request(Profile::Aws, &[Operation::WriteInParts], test_size(7, 9)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_commit_keeps_attributes_changed_after_the_data_became_visible() {
    let change = |mode, owner: Option<&str>, millis: Option<i64>| AttributeChange {
        mode,
        owner: owner.map(str::to_owned),
        group: None,
        modified: millis.map(Timestamp::from_millis),
    };
    for (later_change, expected) in [
        (change(None, None, None), (0o4755, "ann", 1_000)),
        (change(Some(0o600), None, None), (0o600, "ann", 1_000)),
        (change(Some(0o4711), None, None), (0o711, "ann", 1_000)),
        (change(None, Some("bob"), None), (0o755, "bob", 1_000)),
        (change(None, None, Some(7)), (0o4755, "ann", 7)),
    ] {
        let (cluster, fs) = TestCluster::mounted().await;
        let path = p("/data/f");
        cluster.put("f", "old");
        let killable = KillableClient::with_session(&cluster, 10 * HANG_TIMEOUT).await;
        let options = CreateOptions::new().precondition(Precondition::Any);
        let mut writer = killable
            .fs
            .create_with(&path, options.keep_claim())
            .await
            .unwrap();
        writer.write("newer".into()).await.unwrap();
        killable.disconnect();
        writer.set_attributes(change(Some(0o4755), Some("ann"), Some(1_000)));
        let commit = killable.start(writer.commit());
        eventually(async || match cluster.object("f").unwrap() {
            object if object == "newer" => Ok(()),
            object => Err(object),
        })
        .await;
        assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "newer");
        fs.set_attributes(&path, later_change).await.unwrap();

        killable.reconnect();
        with_timeout(commit).await.unwrap().unwrap();
        let now = fs.stat(&path, StatOptions::default()).await.unwrap();
        assert_eq!((now.mode, &*now.owner, now.modified.millis()), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_is_readable_while_its_writer_stalls_between_upload_and_commit() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        // No block node has the old bytes.
        cluster.put("f", "old");
        // The lease outlasts the test.
        let killable = KillableClient::with_session(&cluster, 10 * HANG_TIMEOUT).await;
        let options = CreateOptions::new()
            .precondition(Precondition::Any)
            .attributes(AttributeChange {
                modified: Some(Timestamp::from_millis(1_000)),
                ..AttributeChange::default()
            });
        let mut writer = killable
            .fs
            .create_with(&p("/data/f"), options.keep_claim())
            .await
            .unwrap();
        writer.write("newer".into()).await.unwrap();
        killable.disconnect();
        let commit = killable.start(writer.commit());
        eventually(async || match cluster.object("f").unwrap() {
            object if object == "newer" => Ok(()),
            object => Err(object),
        })
        .await;

        assert_eq!(fs.read_to_string("/data/f").await.unwrap(), "newer");
        let seen = fs
            .stat(&p("/data/f"), StatOptions::default())
            .await
            .unwrap();
        assert_eq!(fs.settle_pending().await.unwrap().finished, 0);
        assert_eq!(fs.pending_ops().await.len(), 1);

        killable.reconnect();
        let committed = with_timeout(commit).await.unwrap().unwrap();
        assert_eq!(committed.status.id, seen.id);
        assert_eq!(Some(committed.content), seen.content_id());
        assert_eq!(committed.status.modified, Timestamp::from_millis(1_000));
        assert_eq!(fs.pending_ops().await, []);
        killable.kill().await;
    }
}

#[tokio::test]
async fn an_executor_that_was_superseded_does_nothing_more() {
    for profile in PROFILES {
        let (cluster, fs) = mounted_as(profile).await;
        for name in ["a", "x"] {
            fs.write_new(&format!("/data/{name}"), "old").await.unwrap();
        }
        let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
        let rules = ["a", "x"].map(|key| cluster.fault(hang.clone().key_prefix(key).times(1)));
        let killable = KillableClient::connect(&cluster).await;
        let mover = killable.fs.clone();
        let remover = killable.fs.clone();
        let moving = killable.start(async move { mover.mv("/data/a", "/data/b").await });
        let removing = killable.start(async move { remover.rm("/data/x").await.map(drop) });
        for rule in rules {
            cluster.wait_for_fault(rule).await;
        }
        killable.disconnect();
        // The lease expires, and another client takes over and reuses the paths.
        fs.take_over_all().await;
        assert_eq!(cluster.keys(), ["b"]);
        fs.write_new("/data/a", "new").await.unwrap();
        fs.write_new("/data/x", "new").await.unwrap();
        fs.rm("/data/b").await.unwrap();
        killable.reconnect();
        for result in [
            with_timeout(moving).await.unwrap(),
            with_timeout(removing).await.unwrap(),
        ] {
            if let Err(error) = result {
                assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
            }
        }
        assert_eq!(cluster.keys(), ["a", "x"]);
        assert_eq!(cluster.object("a").unwrap(), "new");
        assert_eq!(cluster.object("x").unwrap(), "new");
        assert_eq!(fs.read_to_string("/data/a").await.unwrap(), "new");
        assert_eq!(fs.names("/data").await, ["a", "x"]);
        assert_eq!(fs.pending_ops().await, []);
    }
}

/// Returns the number of files in a large directory. It is too many for one metadata command to
/// record a separate effect for each file.
fn large_dir_files() -> usize {
    test_size(28, 600)
}

fn fill(cluster: &TestCluster, dir: &str) {
    for number in 0..large_dir_files() {
        cluster.put(
            &format!("{dir}/sub{}/f{number:03}", number % 7),
            format!("bytes {number}"),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_directory_is_renamed_atomically_and_its_move_is_taken_over() {
    let (cluster, fs) = mounted_for_moves().await;
    fill(&cluster, "d");
    fs.sync_all("/data").await;
    let before = fs.tree("/data/d").await;
    assert_eq!(before.len(), large_dir_files() + 7);
    let hang = FaultRule::new(FaultAction::Hang).key_prefix("e/sub3/");
    let rule = cluster.fault(hang.on(S3Operation::CopyObject).skip(test_size(2, 20)));
    let killable = KillableClient::connect(&cluster).await;
    let mover = killable.fs.clone();
    let moving = killable.start(async move { mover.mv("/data/d", "/data/e").await });
    cluster.wait_for_fault(rule).await;
    // Some objects have moved, some are in flight, and some are waiting, but all entries and
    // contents are intact.
    assert!(!fs.exists("/data/d").await.unwrap());
    assert_eq!(fs.tree("/data/e").await, before);
    killable.disconnect();
    cluster.s3.faults().remove(rule);
    fs.take_over_all().await;
    assert_eq!(fs.pending_ops().await, []);
    assert_eq!(fs.tree("/data/e").await, before);
    assert_eq!(fs.names("/data").await, ["e"]);
    assert!(cluster.keys().iter().all(|key| key.starts_with("e/")));
    let (_server, fresh) = cluster.fresh_namespace().await;
    assert_eq!(fresh.tree("/data/e").await, before);
    drop(moving);
    killable.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_object_undoes_only_its_own_file_in_a_large_directory_move() {
    let (cluster, fs) = mounted_for_moves().await;
    fill(&cluster, "d");
    fs.sync_all("/data").await;
    let bucket = cluster.bucket();
    let hook = move |command: &Command| {
        if let Command::ExpandRename { .. } = command {
            bucket.put(BUCKET, "e/sub6/f006", "external write");
        }
    };
    let mover = client_with_hook(&cluster, hook).await;
    let error = mover.mv("/data/d", "/data/e").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    fs.wait_until_no_pending_ops().await;
    assert_eq!(
        fs.read_to_string("/data/d/sub6/f006").await.unwrap(),
        "bytes 6"
    );
    fs.sync_all("/data").await;
    assert_eq!(
        fs.read_to_string("/data/e/sub6/f006").await.unwrap(),
        "external write"
    );
    assert_eq!(fs.tree("/data/e").await.len(), large_dir_files() + 7);
    assert_eq!(cluster.keys().len(), large_dir_files() + 1);
}

/// Checks that the server's recovery accesses only the local stores listed in `identity.allowed_stores`.
/// Otherwise any user who can create a mount could make the server move or delete anything that it
/// has access to.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_recovers_local_stores_only_if_listed_in_allowed_stores() {
    let unlisted = tempfile::tempdir().unwrap();
    let allowed = tempfile::tempdir().unwrap();
    let uri = |dir: &tempfile::TempDir| format!("file://{}", dir.path().display());
    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.recovery.enabled = true;
        config.recovery.interval = Duration::from_millis(200);
        config.identity.allowed_stores = vec![uri(&allowed)];
    })
    .await;
    let fs = cluster.client().await;
    for (path, dir) in [("/own", &unlisted), ("/lent", &allowed)] {
        fs.mount(MountRequest::new(p(path), uri(dir)))
            .await
            .unwrap();
    }
    let abandon_write = async |path: &'static str| {
        let killable = KillableClient::connect(&cluster).await;
        let client = killable.fs.clone();
        let writing = killable.start(async move {
            let writer = client
                .create_with(&p(path), CreateOptions::default().keep_claim())
                .await;
            let _held = writer.unwrap();
            std::future::pending::<()>().await;
        });
        eventually(async || {
            if fs
                .pending_ops()
                .await
                .iter()
                .any(|item| item.subject == path)
            {
                Ok(())
            } else {
                Err(format!("no intent is recorded for {path}"))
            }
        })
        .await;
        drop(writing);
        killable.kill().await;
    };
    abandon_write("/own/f").await;
    // Recovering two writes in sequence proves that the server has made a full pass over all
    // pending operations.
    for path in ["/lent/f", "/lent/g"] {
        abandon_write(path).await;
        eventually(async || match &fs.pending_ops().await[..] {
            [remaining] if remaining.subject == "/own/f" => Ok(()),
            items => Err(format!("{items:?}")),
        })
        .await;
    }
    fs.take_over_all().await;
    fs.wait_until_no_pending_ops().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_a_deleted_tree_are_freed_without_any_client() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, |config| {
        config.recovery.enabled = true;
        config.recovery.interval = Duration::from_millis(10);
    })
    .await;
    (0..test_size(1_000, 2_000)).for_each(|number| cluster.put(&format!("t/{number}"), "x"));
    fs.rm_r("/data/t").await.unwrap();
    fs.close().await.unwrap();
    let store = cluster.servers[0].metadata();
    eventually(|| async {
        match store.with_state(|state| state.verify().unwrap().files) {
            0 => Ok(()),
            files => Err(files),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_file_is_found_while_its_writer_stalls_between_upload_and_commit() {
    for is_listed in [false, true] {
        let (cluster, fs) = mounted_as(Profile::Aws).await;
        let killable = KillableClient::with_session(&cluster, 10 * HANG_TIMEOUT).await;
        let options = CreateOptions::new().keep_claim();
        let created = killable.fs.create_with(&p("/data/f"), options).await;
        let mut writer = created.unwrap();
        writer.write("new".into()).await.unwrap();
        killable.disconnect();
        let commit = killable.start(writer.commit());
        eventually(async || cluster.object("f").ok_or("not stored")).await;

        // A delete of a name that seems to be missing would do nothing, and the file would appear.
        if is_listed {
            assert_eq!(fs.names("/data").await, ["f"]);
        }
        let seen = fs.metadata("/data/f").await.unwrap();

        killable.reconnect();
        let committed = with_timeout(commit).await.unwrap().unwrap();
        assert_eq!(committed.status.id, seen.id);
        assert_eq!(fs.pending_ops().await, []);
        killable.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_aborts_only_the_upload_of_the_dead_writer() {
    let (cluster, fs) = mounted_as(Profile::Aws).await;
    let killable = KillableClient::connect(&cluster).await;
    let parts = cluster.fault(FaultRule::new(FaultAction::Hang).on(S3Operation::UploadPart));
    let writer = killable.fs.clone();
    killable.start(async move { writer.write_new("/data/f", &multipart_content()).await });
    cluster.wait_for_fault(parts).await;
    killable.kill().await;
    let foreign = cluster.bucket().create_upload(BUCKET, "f");
    fs.take_over_all().await;
    let uploads = cluster.bucket().uploads(BUCKET).into_iter();
    assert_eq!(
        Vec::from_iter(uploads.map(|it| it.upload_id)),
        [foreign.unwrap()]
    );
}
