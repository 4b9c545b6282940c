//! Tests of guarded requests, file ids, `locate`, `keep_parent` and `start_after` in the client.

use std::sync::atomic::Ordering;

use arustio_client::{
    Client, CreateOptions, DeleteOptions, ErrorKind, FileSystem as _, Freshness, ListOptions,
    MkdirOptions, MountControl as _, Precondition, RenameOptions, Result, StatOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use arustio_types::FileId;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::query::MAX_LIST_ENTRIES;
use arustio_types::meta::{Command, FileStatus, Guard};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::client::clients::{
    FileSystemExt as _, KillableClient, PausingClient, assert_fails, client_with_hook,
    counted_uncached_client,
};
use crate::client::freshness::allow_cached_metadata;

const MINTED: FileId = FileId::new(FileId::MINTED.start + 7);

async fn stat(fs: &Client, path: &str) -> FileStatus {
    fs.stat(&p(path), StatOptions::default()).await.unwrap()
}

async fn guard(fs: &Client, path: &str) -> Vec<Guard> {
    let id = stat(fs, path).await.id;
    vec![Guard { path: p(path), id }]
}

fn guarded(guards: &[Guard]) -> StatOptions {
    StatOptions::new().guards(guards.to_vec())
}

fn mode(mode: u32) -> AttributeChange {
    AttributeChange {
        mode: Some(mode),
        ..AttributeChange::default()
    }
}

async fn write(fs: &Client, path: &str, bytes: &str, options: CreateOptions) -> Result<FileStatus> {
    let mut writer = fs.create_with(&p(path), options).await?;
    writer.write(Bytes::from(bytes.to_owned())).await?;
    Ok(writer.commit().await?.status)
}

async fn names(fs: &Client, path: &str, options: ListOptions) -> Result<Vec<String>> {
    let entries = fs.list(&p(path), options);
    entries
        .map_ok(|entry| entry.path.name().unwrap().to_owned())
        .try_collect()
        .await
}

/// A request on a directory that contains the file `f` and the empty directory `sub`.
#[derive(Debug, Clone, Copy)]
enum Request {
    Stat,
    Refresh,
    List,
    Create,
    Replace,
    Mkdir,
    Chmod,
    Rename,
    Delete,
    Rmdir,
}

impl Request {
    /// Sends the request with `guards`, which are preconditions that a path still refers to a given
    /// directory. Every kind of request succeeds as long as that directory has not been moved.
    async fn send(self, fs: &Client, guards: Vec<Guard>) -> Result<()> {
        let dir = guards[0].path.clone();
        let [file, new, sub] = ["f", "new", "sub"].map(|name| dir.join(name).unwrap());
        match self {
            Self::Stat | Self::Refresh => {
                let freshness = if matches!(self, Self::Refresh) {
                    Freshness::Refresh
                } else {
                    Freshness::Normal
                };
                let status = fs
                    .stat(&file, guarded(&guards).freshness(freshness))
                    .await?;
                assert_eq!(status.size, "guarded".len() as u64);
            }
            Self::List => {
                let options = ListOptions::new().guards(guards);
                assert_eq!(names(fs, dir.as_str(), options).await?, ["f", "sub"]);
            }
            Self::Create => {
                let options = CreateOptions::new().guards(guards);
                write(fs, new.as_str(), "new", options).await?;
            }
            Self::Replace => {
                let status = fs.stat(&file, guarded(&guards)).await?;
                let options = CreateOptions::new()
                    .precondition(Precondition::version_of(&status))
                    .guards(guards);
                write(fs, file.as_str(), "new", options).await?;
            }
            Self::Mkdir => {
                let options = MkdirOptions::new().guards(guards);
                fs.mkdir(&new, options).await?;
            }
            Self::Chmod => {
                let status = fs
                    .update_attributes(&file, mode(0o600), AttributeChange::default(), guards)
                    .await?;
                assert_eq!(status.mode, 0o600);
            }
            Self::Rename => {
                let options = RenameOptions::new().guards(guards);
                fs.rename_with(&file, &new, options).await?;
            }
            Self::Delete | Self::Rmdir => {
                let path = if matches!(self, Self::Delete) {
                    file
                } else {
                    sub
                };
                let options = DeleteOptions::new().guards(guards);
                fs.delete(&path, options).await?;
            }
        }
        Ok(())
    }
}

/// Creates the directory `{key}/d` for a [`Request`], and returns its guard.
async fn guarded_directory(cluster: &TestCluster, fs: &Client, key: &str) -> Vec<Guard> {
    cluster.put(&format!("{key}/d/f"), "guarded");
    cluster.put(&format!("{key}/d/sub/"), "");
    let path = p(&format!("/data/{key}/d"));
    let refresh = StatOptions::new().freshness(Freshness::Refresh);
    let id = fs.stat(&path, refresh).await.unwrap().id;
    vec![Guard { path, id }]
}

/// Runs `request` on a new directory, and pauses it after `step` metadata RPCs. During the pause,
/// the `other` client renames the directory. If `replace` is `true`, `other` also creates a new
/// directory at the old path. Returns `false` if the request completed without a pause.
async fn move_directory_at_step(
    cluster: &TestCluster,
    client: &PausingClient,
    other: &Client,
    request: Request,
    replace: bool,
    step: u64,
) -> bool {
    let key = format!("{request:?}-{replace}-{step}");
    let dir = format!("/data/{key}/d");
    let away = format!("/data/{key}/away");
    let guards = guarded_directory(cluster, other, &key).await;

    client.pause_after(step);
    let mut sending = Box::pin(request.send(&client.fs, guards));
    let finished = with_timeout(async {
        tokio::select! {
            result = &mut sending => Some(result),
            () = client.paused() => None,
        }
    });
    if let Some(result) = finished.await {
        assert!(step > 0, "{key} sent no RPC");
        result.unwrap();
        client.cancel_pause();
        return false;
    }
    let interference = async {
        other.mv(&dir, &away).await.unwrap();
        if replace {
            other.write_new(&format!("{dir}/f"), "other").await.unwrap();
            other
                .write_new(&format!("{dir}/sub/g"), "other")
                .await
                .unwrap();
        }
        let before = other.tree(&format!("/data/{key}")).await;
        client.resume();
        before
    };
    // A store request may be in flight during the pause, and times out unless it is polled.
    let (result, before) = with_timeout(futures::future::join(sending, interference)).await;
    match result {
        Err(error) => assert_eq!(error.kind(), ErrorKind::Moved, "{key}: {error}"),
        Ok(()) => assert!(
            matches!(request, Request::Stat | Request::Refresh | Request::List),
            "{key}"
        ),
    }
    assert_eq!(other.tree(&format!("/data/{key}")).await, before, "{key}");
    true
}

async fn move_directory_at_every_step(cluster: &TestCluster, other: &Client, request: Request) {
    for replace in [false, true] {
        let client = PausingClient::connect(cluster).await;
        let mut step = 0;
        while move_directory_at_step(cluster, &client, other, request, replace, step).await {
            step += 1;
            assert!(step < 100, "{request:?} never completes");
        }
    }
}

/// Moves the directory in the middle of `request`, and replaces it before the last step, when all
/// earlier checks have passed.
async fn move_directory_at_two_steps(cluster: &TestCluster, other: &Client, request: Request) {
    let client = PausingClient::connect(cluster).await;
    let guards = guarded_directory(cluster, other, &format!("{request:?}")).await;
    let call = async { request.send(&client.fs, guards).await.unwrap() };
    let steps = client.count_pause_points(Box::pin(call)).await;
    for (replace, mut step) in [(false, steps / 2), (true, steps - 1)] {
        // Later calls of a client can take fewer steps than its first one.
        while !move_directory_at_step(cluster, &client, other, request, replace, step).await {
            step -= 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_fails_with_moved_whenever_its_directory_is_moved_or_replaced() {
    use Request::{Chmod, Create, Delete, List, Mkdir, Refresh, Rename, Replace, Rmdir, Stat};
    let (cluster, other) = TestCluster::mounted().await;
    // Each step adds objects, which a listing for a concurrent step must not hide.
    super::freshness::set_interval(&other, std::time::Duration::ZERO).await;
    let requests = [
        Stat, Refresh, List, Create, Replace, Mkdir, Chmod, Rename, Delete, Rmdir,
    ];
    let is_sampled = test_size(true, false);
    let run = async |request: Request| {
        if is_sampled {
            Box::pin(move_directory_at_two_steps(&cluster, &other, request)).await;
        } else {
            Box::pin(move_directory_at_every_step(&cluster, &other, request)).await;
        }
    };
    let runs = requests.into_iter().map(run);
    futures::future::join_all(runs).await;
}

#[tokio::test]
async fn a_listing_never_continues_in_another_directory() {
    let (cluster, fs) = TestCluster::mounted().await;
    // Unmounting replaces the directory without moving thousands of objects.
    for n in 0..=MAX_LIST_ENTRIES {
        cluster.put(&format!("f{n:05}"), "");
    }
    assert_eq!(fs.names("/data").await.len(), MAX_LIST_ENTRIES + 1);
    // The guard is on the parent, so the listing has to guard the listed directory by itself.
    let options = ListOptions::new()
        .guards(guard(&fs, "/").await)
        .freshness(Freshness::StaleOk);
    let client = PausingClient::connect(&cluster).await;
    // One RPC for the status, one for the first page.
    client.pause_after(2);
    let listing = client.fs.list(&p("/data"), options);
    with_timeout(client.paused()).await;
    fs.unmount(&p("/data"), false).await.unwrap();
    fs.create_dir_all("/data/z").await.unwrap();
    client.resume();
    let mut results: Vec<_> = with_timeout(listing.collect()).await;
    assert_fails(results.pop().unwrap(), ErrorKind::Moved);
    assert_eq!(results.len(), 512, "the first page");
}

#[tokio::test]
async fn guards_that_hold_cost_no_extra_rpc() {
    let (cluster, other) = TestCluster::mounted().await;
    allow_cached_metadata(&other).await;
    other.write_new("/data/d/f", "bytes").await.unwrap();
    let (fs, sent) = counted_uncached_client(&cluster).await;
    for (path, guard_path) in [
        ("/", "/"),
        ("/data", "/data"),
        ("/data/d", "/data/d"),
        ("/data/d/f", "/data/d"),
        ("/data/d/missing", "/data/d"),
    ] {
        let guards = guard(&fs, guard_path).await;
        let exists = fs.exists(path).await.unwrap();
        let before = sent.load(Ordering::Relaxed);
        let found = fs.stat(&p(path), guarded(&guards)).await;
        assert_eq!(sent.load(Ordering::Relaxed) - before, 1, "{path}");
        assert_eq!(
            found.err().map(|error| error.kind()),
            (!exists).then_some(ErrorKind::NotFound)
        );
    }
    let too_many = vec![guard(&fs, "/").await.remove(0); MAX_GUARDS + 1];
    assert_fails(
        fs.stat(&p("/"), guarded(&too_many)).await,
        ErrorKind::InvalidArgument,
    );
}

#[tokio::test]
async fn attributes_are_not_applied_to_a_file_that_was_rewritten() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let written = fs.write_new("/data/f", "old").await.unwrap().status;
    let guards = guard(&fs, "/data/f").await;
    let changed = fs
        .update_attributes(
            &p("/data/f"),
            mode(0o600),
            AttributeChange::default(),
            guards.clone(),
        )
        .await
        .unwrap();
    assert_eq!(
        (changed.id, changed.modified),
        (written.id, written.modified)
    );
    assert!(changed.changed > written.changed);
    fs.overwrite("/data/f", "new").await.unwrap();
    assert_fails(
        fs.update_attributes(
            &p("/data/f"),
            mode(0o666),
            AttributeChange::default(),
            guards,
        )
        .await,
        ErrorKind::Moved,
    );
    assert_eq!(stat(&fs, "/data/f").await.mode, 0o600);
}

#[tokio::test]
async fn attributes_change_only_if_they_are_the_expected_ones() {
    let (_cluster, fs) = TestCluster::mounted().await;
    let stored = fs.write_new("/data/f", "old").await.unwrap().status.mode;
    let path = p("/data/f");
    let update = |expected| fs.update_attributes(&path, mode(0o4700), mode(expected), Vec::new());
    assert_fails(update(0o600).await, ErrorKind::Conflict);
    assert_eq!(update(stored).await.unwrap().mode, 0o4700);
    let rewritten = fs.overwrite("/data/f", "new").await.unwrap();
    assert_eq!(rewritten.status.mode, 0o700, "new contents clear setuid");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attributes_that_follow_a_commit_are_not_applied_to_the_next_version() {
    let (cluster, other) = TestCluster::mounted().await;
    let rewriter = other.clone();
    let rewrite_after_commit = move |command: &Command| {
        if matches!(command, Command::CommitWrite(_)) {
            let runtime = tokio::runtime::Handle::current();
            let rewrite = || runtime.block_on(rewriter.overwrite("/data/f", "private"));
            tokio::task::block_in_place(rewrite).unwrap();
        }
    };
    // The commit ignores the invalid attributes, so the client sends them in a second command.
    let fs = client_with_hook(&cluster, rewrite_after_commit).await;
    let mut writer = fs
        .create_with(&p("/data/f"), CreateOptions::default())
        .await
        .unwrap();
    writer.set_attributes(AttributeChange {
        owner: Some("x".repeat(256)),
        ..mode(0o666)
    });
    writer.commit().await.unwrap();
    assert_eq!(stat(&other, "/data/f").await.mode, 0o644);
}

#[tokio::test]
async fn deleting_a_directory_that_was_just_renamed_is_not_a_success() {
    let (cluster, other) = TestCluster::mounted().await;
    other.create_dir_all("/data/d").await.unwrap();
    let options = DeleteOptions::new().guards(guard(&other, "/data").await);
    let client = PausingClient::connect(&cluster).await;
    // The delete has seen the directory in the namespace, but has not checked the store yet.
    client.pause_after(1);
    let fs = client.fs.clone();
    let deleting = tokio::spawn(async move { fs.delete(&p("/data/d"), options).await });
    with_timeout(client.paused()).await;
    other.mv("/data/d", "/data/e").await.unwrap();
    client.resume();
    assert_fails(with_timeout(deleting).await.unwrap(), ErrorKind::NotFound);
}

#[tokio::test]
async fn locate_follows_a_directory_until_it_is_deleted() {
    let (_cluster, fs) = TestCluster::mounted().await;
    fs.create_dir_all("/data/a/b").await.unwrap();
    let inode = stat(&fs, "/data/a/b").await.inode;
    fs.mv("/data/a", "/data/c").await.unwrap();
    fs.create_dir_all("/data/a/b").await.unwrap();
    let located = fs.locate(inode).await.unwrap();
    assert_eq!(
        (located.path.as_str(), located.id),
        ("/data/c/b", inode.into())
    );
    assert!(located.freshness.is_some());
    fs.rm_r("/data/c").await.unwrap();
    assert_fails(fs.locate(inode).await, ErrorKind::NotFound);
}

#[tokio::test]
async fn an_id_survives_appends_and_moves_but_not_an_external_rewrite() {
    let (cluster, fs) = TestCluster::mounted().await;
    allow_cached_metadata(&fs).await;
    fs.create_dir_all("/data/d").await.unwrap();
    let minted = CreateOptions::new().id(MINTED);
    let first = write(&fs, "/data/d/log", "a", minted.clone())
        .await
        .unwrap();
    let append = minted.precondition(Precondition::version_of(&first));
    let second = write(&fs, "/data/d/log", "ab", append).await.unwrap();
    assert_eq!([first.id, second.id], [MINTED; 2]);

    fs.mv("/data/d/log", "/data/d/old").await.unwrap();
    fs.mv("/data/d", "/data/e").await.unwrap();
    fs.sync_all("/data").await;
    let listed: Vec<_> = fs
        .list(&p("/data/e"), ListOptions::default())
        .try_collect()
        .await
        .unwrap();
    assert_eq!(listed[0].id, MINTED);
    assert!(listed[0].changed > second.changed);

    let directory = stat(&fs, "/data/e").await;
    cluster.put("e/old", "abc");
    assert_eq!(
        stat(&fs, "/data/e/old").await.size,
        2,
        "sync.interval has not passed"
    );
    let refresh = StatOptions::new().freshness(Freshness::Refresh);
    let rewritten = fs.stat(&p("/data/e/old"), refresh).await.unwrap();
    assert!(rewritten.size == 3 && rewritten.id != MINTED);
    assert!(stat(&fs, "/data/e").await.modified > directory.modified);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_publishes_a_file_with_its_id_and_mode() {
    let (cluster, fs) = TestCluster::mounted().await;
    let killable = KillableClient::connect(&cluster).await;
    let options = CreateOptions::new().id(MINTED).attributes(mode(0o600));
    let client = killable.fs.clone();
    let created = killable.start(async move {
        client
            .create_with(&p("/data/f"), options.keep_claim())
            .await
    });
    let mut writer = created.await.unwrap().unwrap();
    // The store receives the object, but the commit never reaches the metadata service.
    killable.disconnect();
    killable.start(async move {
        writer.write(Bytes::from("secret")).await?;
        writer.commit().await
    });
    eventually(async || cluster.object("f").ok_or("the object is missing")).await;
    killable.kill().await;
    fs.take_over_all().await;
    let status = stat(&fs, "/data/f").await;
    assert_eq!((status.id, status.mode), (MINTED, 0o600));
}

#[tokio::test]
async fn a_directory_that_is_emptied_with_keep_parent_survives_a_sync() {
    let (cluster, fs) = TestCluster::mounted().await;
    for key in ["deleted/f", "renamed/f", "dropped/f", "outer/inner/f"] {
        cluster.put(key, "bytes");
    }
    fs.sync_all("/data").await;
    let keep = DeleteOptions::new().keep_parent(true);
    fs.delete(&p("/data/deleted/f"), keep.clone())
        .await
        .unwrap();
    let options = RenameOptions::new().keep_parent(true);
    fs.rename_with(&p("/data/renamed/f"), &p("/data/f"), options)
        .await
        .unwrap();
    fs.rm("/data/dropped/f").await.unwrap();
    // The store has no trace of `inner` by the time that it is deleted.
    fs.rm("/data/outer/inner/f").await.unwrap();
    fs.delete(&p("/data/outer/inner"), keep).await.unwrap();
    assert_eq!(cluster.keys(), ["deleted/", "f", "outer/", "renamed/"]);
    fs.sync_all("/data").await;
    assert_eq!(
        fs.names("/data").await,
        ["deleted", "f", "outer", "renamed"]
    );
}

#[tokio::test]
async fn keep_parent_writes_no_marker_for_an_unlisted_directory_that_has_other_objects() {
    let (cluster, fs) = TestCluster::mounted().await;
    for key in ["deleted/f", "deleted/g", "last/f", "renamed/f", "renamed/g"] {
        cluster.put(key, "bytes");
    }
    for path in ["/data/deleted/f", "/data/last/f"] {
        let options = DeleteOptions::new().keep_parent(true);
        fs.delete(&p(path), options).await.unwrap();
    }
    let options = RenameOptions::new().keep_parent(true);
    fs.rename_with(&p("/data/renamed/f"), &p("/data/f"), options)
        .await
        .unwrap();
    assert_eq!(cluster.keys(), ["deleted/g", "f", "last/", "renamed/g"]);
}

#[tokio::test]
async fn keep_parent_keeps_an_unlisted_parent_of_a_directory_that_the_store_has_lost() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("outer/inner/f", "bytes");
    fs.rm("/data/outer/inner/f").await.unwrap();
    let options = DeleteOptions::new().keep_parent(true);
    fs.delete(&p("/data/outer/inner"), options).await.unwrap();
    assert_eq!(cluster.keys(), ["outer/"]);
}

#[tokio::test]
async fn a_head_clears_maybe_link_for_all_clients() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("file", "b");
    let metadata = [("mode".to_owned(), "41471".to_owned())].into();
    cluster
        .bucket()
        .put_with_metadata(BUCKET, "link", "b", metadata);
    let other = cluster.client().await;
    let listed = async || -> Vec<_> {
        let entries = other.list(&p("/data"), ListOptions::default());
        entries
            .map_ok(|entry| (entry.maybe_link, entry.is_link()))
            .try_collect()
            .await
            .unwrap()
    };
    assert_eq!(listed().await, [(true, false); 2]);
    for path in ["/data/file", "/data/link"] {
        let refresh = StatOptions::new().freshness(Freshness::Refresh);
        assert!(!fs.stat(&p(path), refresh).await.unwrap().maybe_link);
    }
    fs.sync_all("/data").await;
    assert_eq!(listed().await, [(false, false), (false, true)]);
}

#[tokio::test]
async fn deleting_a_listed_file_sends_one_head_to_sync_and_one_to_compare_its_stamp() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("f", "bytes");
    fs.names("/data").await;
    let heads = FaultRule::new(FaultAction::Delay(std::time::Duration::ZERO));
    let heads = cluster.fault(heads.on(S3Operation::HeadObject));
    fs.rm("/data/f").await.unwrap();
    assert_eq!(cluster.s3.faults().hits(heads), 2);
}

#[tokio::test]
async fn start_after_resumes_a_listing_whether_or_not_the_directory_is_loaded() {
    let (cluster, fs) = TestCluster::mounted().await;
    // More than one page of the store, so that entries are returned while it is being listed.
    let all: Vec<String> = (0..1_100).map(|n| format!("f{n:04}")).collect();
    for name in &all {
        cluster.put(&format!("d/{name}"), "");
    }
    let after = |name: &str| ListOptions::new().start_after(name.to_owned());
    for (name, skipped) in [
        ("f0499", 500),
        ("f0499", 500),
        ("f0499-deleted", 500),
        ("z", 1_100),
    ] {
        assert_eq!(
            names(&fs, "/data/d", after(name)).await.unwrap(),
            all[skipped..]
        );
    }
    let recursive = after("f").recursive(true);
    assert_fails(
        names(&fs, "/data/d", recursive).await,
        ErrorKind::InvalidArgument,
    );
}
