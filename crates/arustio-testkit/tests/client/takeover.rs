//! P4 and W3: whoever carries out what is owed, or writes, may die at any request, and
//! another goes on.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_client::{
    ArustioFileSystem, CreateOptions, ErrorKind, FileSystem, MkdirOptions, MountRequest,
    StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, RuleId, S3Operation};
use arustio_testkit::test_cluster::{
    BUCKET, HANG_TIMEOUT, TestCluster, eventually, p, with_timeout,
};
use arustio_types::Timestamp;
use arustio_types::meta::Command;
use arustio_types::meta::command::AttributeChange;

use crate::clients::{FileSystemExt as _, PROFILES, SHORT, Victim, client_with_hook, large};

/// Scenes of one client: it bounds its requests to a store, and each may hang with one.
const AT_ONCE: usize = 4;

/// The session of a client that dies while it sends many bytes. No request may outlive
/// it, and some of those have to end in time beside other tests on few processors.
const LONGER: Duration = Duration::from_secs(20);

/// What is done below a folder of its own, by a client that dies.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Work {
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

impl Work {
    async fn prepare(self, fs: &ArustioFileSystem, dir: &str) {
        // With a marker, so that it is there whatever happens in it.
        fs.mkdirs(dir).await;
        match self {
            Self::MoveFile | Self::RemoveFile | Self::Replace => {
                fs.write(&format!("{dir}/a"), "bytes").await.unwrap();
            }
            Self::MoveTree | Self::RemoveTree => {
                for name in ["f", "g"] {
                    fs.write(&format!("{dir}/a/{name}"), name).await.unwrap();
                }
            }
            Self::MakeDirectory | Self::Write | Self::WriteInParts | Self::Link => {}
        }
    }

    async fn carry_out(self, fs: &ArustioFileSystem, dir: &str) -> arustio_client::Result<()> {
        let (a, b) = (format!("{dir}/a"), format!("{dir}/b"));
        match self {
            Self::MoveFile | Self::MoveTree => fs.mv(&a, &b).await,
            Self::Write => fs.write(&a, "new").await.map(drop),
            Self::WriteInParts => fs.write(&a, &large()).await.map(drop),
            Self::Replace => fs.overwrite(&a, "new").await.map(drop),
            Self::Link => {
                let made = fs.symlink("new", &p(&a), CreateOptions::default()).await;
                made.map(drop)
            }
            Self::RemoveFile => fs.rm(&a).await.map(drop),
            Self::RemoveTree => fs.rm_r(&a).await.map(drop),
            Self::MakeDirectory => {
                let made = fs.mkdir(&p(&a), MkdirOptions::default()).await;
                made.map(drop)
            }
        }
    }

    /// What may be there afterwards: all of the old, or all of the new.
    fn outcomes(self) -> [BTreeMap<String, Option<String>>; 2] {
        let tree = |entries: &[(&str, Option<&str>)]| {
            let owned =
                |(name, text): &(&str, Option<&str>)| ((*name).to_owned(), text.map(str::to_owned));
            entries.iter().map(owned).collect()
        };
        let subtree = |name: &str| {
            let (f, g) = (format!("{name}/f"), format!("{name}/g"));
            tree(&[(name, None), (&f, Some("f")), (&g, Some("g"))])
        };
        match self {
            Self::MoveFile => [tree(&[("a", Some("bytes"))]), tree(&[("b", Some("bytes"))])],
            Self::MoveTree => [subtree("a"), subtree("b")],
            Self::RemoveFile => [tree(&[("a", Some("bytes"))]), tree(&[])],
            Self::RemoveTree => [subtree("a"), tree(&[])],
            Self::MakeDirectory => [tree(&[]), tree(&[("a", None)])],
            Self::Write | Self::Link => [tree(&[]), tree(&[("a", Some("new"))])],
            Self::WriteInParts => [tree(&[]), tree(&[("a", Some(&large()))])],
            Self::Replace => [tree(&[("a", Some("bytes"))]), tree(&[("a", Some("new"))])],
        }
    }
}

/// How the requests of a dying client fail from its last one on.
#[derive(Debug, Clone, Copy)]
enum Death {
    /// The last request never arrives.
    Before,
    /// It arrives, its answer does not.
    After,
}

struct Scene {
    work: Work,
    death: Death,
    at: u64,
    dir: String,
    rule: RuleId,
}

fn scene(cluster: &TestCluster, work: Work, death: Death, at: u64) -> Scene {
    let key = format!("{work:?}-{death:?}-{at}").to_lowercase();
    if let Death::After = death {
        let lost = FaultRule::new(FaultAction::ApplyThenReset);
        cluster.fault(lost.key_prefix(format!("{key}/")).nth(at + 1));
    }
    // A request that the first rule strikes is not counted by the second.
    let hang = FaultRule::new(FaultAction::Hang).key_prefix(format!("{key}/"));
    let rule = cluster.fault(hang.skip(at));
    Scene {
        work,
        death,
        at,
        dir: format!("/data/{key}"),
        rule,
    }
}

/// Starts the work of a scene; it hangs at its request, or ends, and then how is returned.
async fn until_it_hangs(cluster: &TestCluster, victim: &Victim, scene: &Scene) -> Option<String> {
    let (fs, work, dir) = (victim.fs.clone(), scene.work, scene.dir.clone());
    let working = victim.start(async move { work.carry_out(&fs, &dir).await });
    eventually(
        async || match working.is_finished() || cluster.s3.faults().hits(scene.rule) > 0 {
            true => Ok(()),
            false => Err("neither done nor at its request".to_owned()),
        },
    )
    .await;
    if cluster.s3.faults().hits(scene.rule) > 0 {
        return None;
    }
    let ended = with_timeout(working).await.unwrap();
    Some(format!(
        "{work:?} {:?} {}: {ended:?}",
        scene.death, scene.at
    ))
}

/// One client begins all this, and ends when each has ended or hangs. How those ended that
/// did not hang.
async fn die(cluster: &TestCluster, lease: Duration, scenes: &[Scene]) -> Vec<String> {
    let victim = Victim::with_session(cluster, lease).await;
    let hanging = scenes
        .iter()
        .map(|scene| until_it_hangs(cluster, &victim, scene));
    let ended = futures::future::join_all(hanging).await;
    victim.kill().await;
    ended.into_iter().flatten().collect()
}

/// `most` is more than any of the works sends on its keys.
async fn die_at_every_request(profile: Profile, works: &[Work], most: u64) {
    let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
    let mut scenes = Vec::new();
    for work in works {
        for death in [Death::Before, Death::After] {
            for at in 0..most {
                scenes.push((*work, death, at));
            }
        }
    }
    // What is there before is made without faults.
    for (work, death, at) in &scenes {
        let dir = format!("/data/{work:?}-{death:?}-{at}").to_lowercase();
        work.prepare(&fs, &dir).await;
    }
    let scenes: Vec<_> = scenes
        .into_iter()
        .map(|(work, death, at)| scene(&cluster, work, death, at))
        .collect();
    let lease = match works.contains(&Work::WriteInParts) {
        true => LONGER,
        false => SHORT,
    };
    let dying = scenes
        .chunks(AT_ONCE)
        .map(|some| die(&cluster, lease, some));
    let ended = with_timeout(futures::future::join_all(dying))
        .await
        .concat();
    let reached = |scene: &&Scene| cluster.s3.faults().hits(scene.rule) > 0;
    let died = scenes.iter().filter(reached).count();
    assert!(
        died < scenes.len(),
        "some ended before they had sent so many"
    );
    assert!(died >= works.len() * 2, "only {died} died on their way");
    cluster.s3.faults().clear();

    fs.take_over_all().await;
    let mut ends = [0, 0];
    for scene in &scenes {
        let Scene {
            work, death, at, ..
        } = scene;
        if *work == Work::Link {
            // Before anybody looks at its object.
            let path = p(&format!("{}/a", scene.dir));
            let link = fs
                .stat(
                    &path,
                    StatOptions {
                        stale_ok: true,
                        ..StatOptions::default()
                    },
                )
                .await;
            let target = link.map_or(Some("new".to_owned()), |link| link.target);
            assert_eq!(target.as_deref(), Some("new"), "{death:?} {at}");
        }
        let there = fs.tree(&scene.dir).await;
        let outcomes = work.outcomes();
        let end = outcomes.iter().position(|outcome| *outcome == there);
        let end = end.unwrap_or_else(|| panic!("{work:?} {death:?} {at}: {there:?}"));
        ends[end] += 1;
    }
    assert!(ends[1] > 0, "{ends:?}; {ended:#?}");
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    // The bucket alone says the same.
    let (_server, fresh) = cluster.fresh_namespace().await;
    assert_eq!(fresh.tree("/data").await, fs.tree("/data").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_moves_whose_client_dies_at_any_request_are_finished_by_another() {
    let both = PROFILES
        .map(|profile| die_at_every_request(profile, &[Work::MoveFile, Work::MoveTree], 16));
    futures::future::join_all(both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_removals_and_markers_whose_client_dies_at_any_request_are_finished_by_another() {
    let works = [Work::RemoveFile, Work::RemoveTree, Work::MakeDirectory];
    let both = PROFILES.map(|profile| die_at_every_request(profile, &works, 6));
    futures::future::join_all(both).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn w3_writers_that_die_at_any_request_leave_the_whole_file_or_nothing() {
    let small = [Work::Write, Work::Replace, Work::Link];
    let both = PROFILES.map(|profile| die_at_every_request(profile, &small, 6));
    futures::future::join_all(both).await;
    die_at_every_request(Profile::Aws, &[Work::WriteInParts], 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn w3_a_late_commit_keeps_attributes_that_changed_after_its_contents_became_visible() {
    let change = |mode, owner: Option<&str>, millis: Option<i64>| AttributeChange {
        mode,
        owner: owner.map(str::to_owned),
        group: None,
        modified: millis.map(Timestamp::from_millis),
    };
    for (later, expected) in [
        (change(None, None, None), (0o4755, "ann", 1_000)),
        (change(Some(0o600), None, None), (0o600, "ann", 1_000)),
        (change(Some(0o4711), None, None), (0o711, "ann", 1_000)),
        (change(None, Some("bob"), None), (0o755, "bob", 1_000)),
        (change(None, None, Some(7)), (0o4755, "ann", 7)),
    ] {
        let (cluster, fs) = TestCluster::mounted().await;
        let path = p("/data/f");
        cluster.put("f", "old");
        let victim = Victim::with_session(&cluster, 10 * HANG_TIMEOUT).await;
        let options = CreateOptions {
            overwrite: true,
            ..CreateOptions::default()
        };
        let mut writer = victim.fs.create(&path, options).await.unwrap();
        writer.write("newer".into()).await.unwrap();
        victim.cut_off();
        writer.set_attributes(change(Some(0o4755), Some("ann"), Some(1_000)));
        let commit = victim.start(writer.commit());
        eventually(async || match cluster.object("f").unwrap() {
            object if object == "newer" => Ok(()),
            object => Err(object),
        })
        .await;
        assert_eq!(fs.read("/data/f").await.unwrap(), "newer");
        fs.set_attributes(&path, later).await.unwrap();

        victim.connect_again();
        with_timeout(commit).await.unwrap().unwrap();
        let now = fs.stat(&path, StatOptions::default()).await.unwrap();
        assert_eq!((now.mode, &*now.owner, now.modified.millis()), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn w3_a_file_is_readable_while_its_writer_is_stalled_between_the_store_and_the_commit() {
    for profile in PROFILES {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        // No block node has the old bytes.
        cluster.put("f", "old");
        // The lease outlasts the test.
        let victim = Victim::with_session(&cluster, 10 * HANG_TIMEOUT).await;
        let options = CreateOptions {
            overwrite: true,
            modified: Some(Timestamp::from_millis(1_000)),
            ..CreateOptions::default()
        };
        let mut writer = victim.fs.create(&p("/data/f"), options).await.unwrap();
        writer.write("newer".into()).await.unwrap();
        victim.cut_off();
        let commit = victim.start(writer.commit());
        eventually(async || match cluster.object("f").unwrap() {
            object if object == "newer" => Ok(()),
            object => Err(object),
        })
        .await;

        assert_eq!(fs.read("/data/f").await.unwrap(), "newer");
        let seen = fs
            .stat(&p("/data/f"), StatOptions::default())
            .await
            .unwrap();
        assert_eq!(fs.settle_pending().await.unwrap().finished, 0);
        assert_eq!(fs.owed().await.len(), 1);

        victim.connect_again();
        let committed = with_timeout(commit).await.unwrap().unwrap();
        assert_eq!(committed.status.id, seen.id);
        assert_eq!(Some(committed.content), seen.content_id());
        assert_eq!(committed.status.modified, Timestamp::from_millis(1_000));
        assert_eq!(fs.owed().await, []);
        victim.kill().await;
    }
}

#[tokio::test]
async fn p4_an_executor_that_was_superseded_does_nothing_more() {
    for profile in PROFILES {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        for name in ["a", "x"] {
            fs.write(&format!("/data/{name}"), "old").await.unwrap();
        }
        let hang = FaultRule::new(FaultAction::Hang).on(S3Operation::DeleteObject);
        let rules = ["a", "x"].map(|key| cluster.fault(hang.clone().key_prefix(key).times(1)));
        let victim = Victim::of(&cluster).await;
        let (mover, remover) = (victim.fs.clone(), victim.fs.clone());
        let moving = victim.start(async move { mover.mv("/data/a", "/data/b").await });
        let removing = victim.start(async move { remover.rm("/data/x").await.map(drop) });
        for rule in rules {
            cluster.wait_for_fault(rule).await;
        }
        victim.cut_off();
        // Its lease ends; others go on and use the names again.
        fs.take_over_all().await;
        assert_eq!(cluster.keys(), ["b"]);
        fs.write("/data/a", "new").await.unwrap();
        fs.write("/data/x", "new").await.unwrap();
        fs.rm("/data/b").await.unwrap();
        victim.connect_again();
        for ended in [
            with_timeout(moving).await.unwrap(),
            with_timeout(removing).await.unwrap(),
        ] {
            if let Err(error) = ended {
                assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
            }
        }
        assert_eq!(cluster.keys(), ["a", "x"]);
        assert_eq!(cluster.object("a").unwrap(), "new");
        assert_eq!(cluster.object("x").unwrap(), "new");
        assert_eq!(fs.read("/data/a").await.unwrap(), "new");
        assert_eq!(fs.names("/data").await, ["a", "x"]);
        assert_eq!(fs.owed().await, []);
    }
}

/// More names than one command gives effects of their own.
const MANY: usize = 600;

fn fill(cluster: &TestCluster, dir: &str) {
    for number in 0..MANY {
        cluster.put(
            &format!("{dir}/sub{}/f{number:03}", number % 7),
            format!("bytes {number}"),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn n4_a_large_directory_has_its_new_name_at_once_and_another_finishes_the_move() {
    let (cluster, fs) = TestCluster::mounted().await;
    fill(&cluster, "d");
    fs.sync_all("/data").await;
    let before = fs.tree("/data/d").await;
    assert_eq!(before.len(), MANY + 7);
    let hang = FaultRule::new(FaultAction::Hang).key_prefix("e/sub3/");
    let rule = cluster.fault(hang.skip(20));
    let victim = Victim::of(&cluster).await;
    let mover = victim.fs.clone();
    let moving = victim.start(async move { mover.mv("/data/d", "/data/e").await });
    cluster.wait_for_fault(rule).await;
    // Some objects have moved, some are on their way, some wait: names and bytes are whole.
    assert!(!fs.exists("/data/d").await);
    assert_eq!(fs.tree("/data/e").await, before);
    victim.cut_off();
    cluster.s3.faults().remove(rule);
    fs.take_over_all().await;
    assert_eq!(fs.owed().await, []);
    assert_eq!(fs.tree("/data/e").await, before);
    assert_eq!(fs.names("/data").await, ["e"]);
    assert!(cluster.keys().iter().all(|key| key.starts_with("e/")));
    let (_server, fresh) = cluster.fresh_namespace().await;
    assert_eq!(fresh.tree("/data/e").await, before);
    drop(moving);
    victim.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn u4_a_foreign_object_in_the_way_of_a_large_directory_undoes_that_name_alone() {
    let (cluster, fs) = TestCluster::mounted().await;
    fill(&cluster, "d");
    fs.sync_all("/data").await;
    let bucket = cluster.bucket();
    let meddle = move |command: &Command| {
        if let Command::ExpandRename { .. } = command {
            bucket.put(BUCKET, "e/sub6/f006", "somebody else's");
        }
    };
    let mover = client_with_hook(&cluster, meddle).await;
    let error = mover.mv("/data/d", "/data/e").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    fs.nothing_owed().await;
    assert_eq!(fs.read("/data/d/sub6/f006").await.unwrap(), "bytes 6");
    fs.sync_all("/data").await;
    assert_eq!(
        fs.read("/data/e/sub6/f006").await.unwrap(),
        "somebody else's"
    );
    assert_eq!(fs.tree("/data/e").await.len(), MANY + 7);
    assert_eq!(cluster.keys().len(), MANY + 1);
}

/// Whoever may mount could otherwise have anything moved and removed that the server can reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p4_the_server_uses_its_own_files_only_where_its_operator_says_so() {
    let (own, lent) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let uri = |folder: &tempfile::TempDir| format!("file://{}", folder.path().display());
    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.recovery.enabled = true;
        config.recovery.interval = Duration::from_millis(10);
        config.recovery.stores = vec![uri(&lent)];
    })
    .await;
    let fs = cluster.client().await;
    for (path, folder) in [("/own", &own), ("/lent", &lent)] {
        fs.mount(MountRequest::new(p(path), uri(folder)))
            .await
            .unwrap();
    }
    let announce = async |path: &'static str| {
        let victim = Victim::of(&cluster).await;
        let client = victim.fs.clone();
        let writing = victim.start(async move {
            let writer = client.create(&p(path), CreateOptions::default()).await;
            let _held = writer.unwrap();
            std::future::pending::<()>().await;
        });
        eventually(
            async || match fs.owed().await.iter().any(|item| item.subject == path) {
                true => Ok(()),
                false => Err(format!("{path} is not announced")),
            },
        )
        .await;
        drop(writing);
        victim.kill().await;
    };
    announce("/own/f").await;
    // The server has looked at everything once more between the first of these and the second.
    for path in ["/lent/f", "/lent/g"] {
        announce(path).await;
        eventually(async || match &fs.owed().await[..] {
            [left] if left.subject == "/own/f" => Ok(()),
            items => Err(format!("{items:?}")),
        })
        .await;
    }
    fs.take_over_all().await;
    fs.nothing_owed().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_records_of_a_removed_tree_go_although_no_client_is_left() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, |config| {
        config.recovery.enabled = true;
        config.recovery.interval = Duration::from_millis(10);
    })
    .await;
    (0..2_000).for_each(|number| cluster.put(&format!("t/{number}"), "x"));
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
