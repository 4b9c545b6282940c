//! With default settings, listings, opens and missing names reflect what the store has.

use std::time::{Duration, Instant};

use arustio_client::key_order::{KeyKind, KeyQuery, KeyWalk};
use arustio_client::{
    Client, ErrorKind, FileSystem as _, ListOptions, Result, StatOptions, UsageOptions,
};
use arustio_meta::MetadataStore as _;
use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use futures::TryStreamExt as _;
use futures::future::join_all;

use crate::client::clients::assert_fails;
use crate::client::freshness::{heads, reader, restart, set_interval, take_lists};
use crate::client::throttling::default_retry_client;
use crate::skip_time;

/// Starts a cluster with default settings, and returns a client that can write and one that cannot.
async fn cluster_with(keys: impl IntoIterator<Item: AsRef<str>>) -> (TestCluster, [Client; 2]) {
    let cluster = TestCluster::bootstrapped(1).await;
    let fs = cluster.client().await;
    cluster
        .mount_unprobed(&fs, "/data", "s3://test-bucket")
        .await;
    for key in keys {
        cluster.put(key.as_ref(), "old");
    }
    let reader = reader(&cluster).await;
    (cluster, [fs, reader])
}

/// Returns the keys of the files in a listing of `dir`.
async fn list(fs: &Client, dir: &str, options: ListOptions) -> Result<Vec<String>> {
    let entries: Vec<_> = fs.list(&p(dir), options).try_collect().await?;
    let files = entries.iter().filter(|entry| !entry.is_dir());
    Ok(files
        .map(|file| file.path.as_str()["/data/".len()..].to_owned())
        .collect())
}

/// Returns the keys under `prefix` as the S3 endpoint lists them, each with whether it is a file.
async fn list_keys(fs: &Client, prefix: &str) -> Vec<(String, bool)> {
    let query = KeyQuery {
        prefix,
        ..KeyQuery::default()
    };
    let mut walk = KeyWalk::start(fs, &p("/data"), query).await.unwrap();
    let mut keys = Vec::new();
    while let Some(entry) = walk.next().await.unwrap() {
        keys.push((entry.key, matches!(entry.kind, KeyKind::Entry(_))));
    }
    keys
}

async fn read(fs: &Client, key: &str) -> String {
    String::from_utf8(fs.read(format!("/data/{key}")).await.unwrap()).unwrap()
}

#[tokio::test]
async fn every_listing_shows_what_the_store_had_at_its_start() {
    let (cluster, clients) = cluster_with(["t/a0"]).await;
    let mut version = 0;
    for fs in &clients {
        for kind in ["directory", "tree", "keys"].repeat(2) {
            // A compaction adds one file and deletes another.
            version += 1;
            cluster.put(&format!("t/a{version}"), "new");
            (cluster.bucket()).delete(BUCKET, &format!("t/a{}", version - 1));
            let listed = match kind {
                "keys" => Vec::from_iter(list_keys(fs, "t/").await.into_iter().map(|it| it.0)),
                _ => list(fs, "/data/t", ListOptions::new().recursive(kind == "tree"))
                    .await
                    .unwrap(),
            };
            assert_eq!(listed, cluster.keys(), "{kind}");
        }
    }
}

#[tokio::test]
async fn an_unchanged_listing_costs_one_list_and_no_raft_command() {
    let keys = Vec::from_iter((0..10).map(|day| format!("t/day={day:02}/part")));
    let (cluster, clients) = cluster_with(&keys).await;
    let metadata = cluster.servers[0].metadata();
    for fs in &clients {
        let tree = || list(fs, "/data/t", ListOptions::new().recursive(true));
        assert_eq!(tree().await.unwrap(), keys);
        list_keys(fs, "t/").await;
        let applied = || metadata.status().applied.get();
        let before = applied();
        take_lists(&cluster);
        for _ in 0..5 {
            assert_eq!(tree().await.unwrap(), keys);
            assert_eq!((heads(&cluster), take_lists(&cluster)), (0, 1));
            assert_eq!(list_keys(fs, "t/").await.len(), keys.len());
            assert_eq!((heads(&cluster), take_lists(&cluster)), (0, 1));
        }
        // Sessions and usage reports can write a few entries.
        assert!(applied() - before < 5);
    }
}

#[tokio::test]
async fn a_listing_of_keys_includes_those_that_are_not_paths() {
    let keys = ["t/./b", "t//a", "t/c", "t/d/../e"];
    let (_cluster, clients) = cluster_with(keys).await;
    for fs in clients.iter().chain(&clients) {
        let expected = keys.map(|key| (key.to_owned(), key == "t/c"));
        assert_eq!(list_keys(fs, "t/").await, expected);
    }
}

#[tokio::test]
async fn a_listing_of_keys_drops_a_marker_that_another_program_has_deleted() {
    let (cluster, clients) = cluster_with(["t/a", "t/d/b"]).await;
    for fs in &clients {
        let markers = ["t/", "t/d/"];
        for marker in markers {
            cluster.put(marker, "");
        }
        assert_eq!(list_keys(fs, "t/").await.len(), 4);
        for marker in markers.into_iter().rev() {
            cluster.bucket().delete(BUCKET, marker);
            let listed = list_keys(fs, "t/").await.into_iter().map(|it| it.0);
            assert_eq!(Vec::from_iter(listed), cluster.keys());
        }
    }
}

#[tokio::test]
async fn usage_counts_what_the_store_has_in_every_mount_below_its_path() {
    let (cluster, clients) = cluster_with(["t/a"]).await;
    for (user, fs) in clients.iter().enumerate() {
        for (round, path) in ["/", "/", "/data", "/data/t"].into_iter().enumerate() {
            cluster.put(&format!("t/{user}-{round}"), "new");
            let usage = fs.usage(&p(path), UsageOptions::default()).await.unwrap();
            assert_eq!(usage.files, cluster.keys().len() as u64, "{path}");
        }
    }
}

#[tokio::test]
async fn every_open_and_missing_name_checks_the_store() {
    let (cluster, clients) = cluster_with(["d/latest"]).await;
    for (number, fs) in clients.iter().enumerate() {
        let marker = format!("d/_SUCCESS{number}");
        for version in ["first", "second", "the third"] {
            cluster.put("d/latest", version);
            assert_eq!(read(fs, "d/latest").await, version);
            cluster.put("d/latest", version.repeat(2));
            let status = fs.metadata("/data/d/latest").await.unwrap();
            assert_eq!(status.size, 2 * version.len() as u64);

            list(fs, "/data/d", ListOptions::new()).await.unwrap();
            assert!(!fs.exists(format!("/data/{marker}")).await.unwrap());
            cluster.put(&marker, "");
            assert!(fs.exists(format!("/data/{marker}")).await.unwrap());
            cluster.bucket().delete(BUCKET, &marker);
            assert!(!fs.exists(format!("/data/{marker}")).await.unwrap());
        }
    }
}

#[tokio::test]
async fn a_read_costs_one_request_whether_or_not_the_file_is_cached() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("d/file", vec![b'x'; 10_000]);
    list(&fs, "/data/d", ListOptions::new()).await.unwrap();
    let requests = async || {
        cluster.s3.stats().reset();
        read(&fs, "d/file").await;
        let stats = cluster.s3.stats().snapshot();
        let gets = stats.requests(S3Operation::GetObject);
        (gets, heads(&cluster), take_lists(&cluster))
    };
    assert_eq!(requests().await, (1, 0, 0));
    eventually(|| async {
        let sent = requests().await;
        (sent == (0, 1, 0)).ok_or(format!("{sent:?}"))
    })
    .await;
    set_interval(&fs, Duration::ZERO).await;
    assert_eq!(requests().await, (0, 1, 0));
}

#[tokio::test]
async fn a_batch_checks_its_cached_files_and_transfers_them_once() {
    let (cluster, fs) = TestCluster::mounted().await;
    let paths = ["/data/a", "/data/b", "/data/c"];
    for path in paths {
        fs.write(path, "old").await.unwrap();
    }
    eventually(|| async {
        let before = fs.traffic().cache_bytes;
        fs.read_many(paths).await;
        let bytes = fs.traffic().cache_bytes - before;
        (bytes == 9).ok_or(format!("{bytes} bytes from the cache"))
    })
    .await;
    cluster.put("b", "new");
    cluster.bucket().delete(BUCKET, "c");
    let results = fs.read_many(paths).await.into_iter();
    let results = Vec::from_iter(results.map(|it| it.map_err(|error| error.kind())));
    assert_eq!(
        results,
        [Ok("old".into()), Ok("new".into()), Err(ErrorKind::NotFound)]
    );
}

#[tokio::test]
async fn concurrent_pollers_share_their_checks() {
    const LATENCY: Duration = Duration::from_millis(300);
    let (cluster, clients) = cluster_with(["d/file"]).await;
    for fs in &clients {
        list(fs, "/data/d", ListOptions::new()).await.unwrap();
        let rule = cluster.fault(FaultRule::new(FaultAction::Delay(LATENCY)));
        for (path, expected) in [("/data/d/file", true), ("/data/d/_SUCCESS", false)] {
            cluster.s3.stats().reset();
            let started = Instant::now();
            for exists in join_all((0..test_size(60, 1_000)).map(|_| fs.exists(path))).await {
                assert_eq!(exists.unwrap(), expected);
            }
            let requests = heads(&cluster) + take_lists(&cluster);
            // One check is in flight at a time, and it has at most two requests.
            let checks = started.elapsed().div_duration_f64(LATENCY) as u64;
            assert!(requests <= 2 * checks, "{requests} requests for {path}");
        }
        cluster.s3.faults().remove(rule);
    }
}

#[tokio::test]
async fn bulk_use_exempts_only_the_type_that_a_job_reads() {
    let images = Vec::from_iter((0..210).map(|n| format!("set/{n:03}.jpg")));
    let others = ["set/labels.json", "set/latest"];
    let (cluster, [fs, _]) = cluster_with(images.iter().map(String::as_str).chain(others)).await;
    list(&fs, "/data/set", ListOptions::new()).await.unwrap();
    let epoch = async || {
        cluster.s3.stats().reset();
        for key in &images {
            fs.open(format!("/data/{key}")).await.unwrap();
        }
        heads(&cluster)
    };
    eventually(|| async { (epoch().await == 0).ok_or("the images are still checked") }).await;

    for key in others {
        read(&fs, key).await;
        cluster.put(key, "new");
        assert_eq!(read(&fs, key).await, "new");
    }
    // A file in bulk use is never older than the last listing.
    cluster.put(&images[0], "listed");
    list(&fs, "/data/set", ListOptions::new()).await.unwrap();
    assert_eq!(read(&fs, &images[0]).await, "listed");

    // A read that finds one file replaced has the others checked.
    read(&fs, &images[1]).await;
    cluster.put(&images[1], "rerun");
    cluster.put(&images[2], "rerun");
    assert_eq!(read(&fs, &images[2]).await, "rerun");
    assert_eq!(read(&fs, &images[1]).await, "rerun");

    set_interval(&fs, Duration::ZERO).await;
    cluster.put(&images[1], "exact");
    assert_eq!(read(&fs, &images[1]).await, "exact");
}

fn partitions() -> Vec<String> {
    (0..40).map(|day| format!("t/{day:02}/a")).collect()
}

async fn walk_step(fs: &Client, dir: &str) -> Vec<String> {
    let listed = list(fs, dir, ListOptions::new().walker(1));
    with_timeout(listed).await.unwrap()
}

#[tokio::test]
async fn a_walk_shares_its_pages_until_it_pauses_or_repeats_a_directory() {
    let (cluster, clients) = cluster_with(partitions()).await;
    // The pause is last, because it advances only this runtime's clock and not the clients'.
    for (number, ends_with_pause) in [(0, false), (1, false), (0, true)] {
        let fs = &clients[number];
        take_lists(&cluster);
        walk_step(fs, "/data/t").await;
        for day in 0..39 {
            let files = walk_step(fs, &format!("/data/t/{day:02}")).await;
            assert_eq!(files, [format!("t/{day:02}/a")]);
        }
        let lists = take_lists(&cluster);
        assert!(lists < 25, "{lists} requests");

        let added = format!("t/39/new-{number}-{ends_with_pause}");
        cluster.put(&added, "");
        if ends_with_pause {
            skip_time(Duration::from_millis(1_100)).await;
        } else {
            walk_step(fs, "/data/t/38").await;
        }
        assert!(walk_step(fs, "/data/t/39").await.contains(&added));
    }
}

#[tokio::test]
async fn a_walk_stays_current_across_a_change_of_leader() {
    let (mut cluster, [fs, _]) = cluster_with(partitions()).await;
    list(&fs, "/data/t", ListOptions::new().recursive(true))
        .await
        .unwrap();
    cluster.put("t/39/b", "");
    let mut files = walk_step(&fs, "/data/t").await;
    for day in 0..40 {
        if day == 5 {
            restart(&mut cluster).await;
        }
        files.extend(walk_step(&fs, &format!("/data/t/{day:02}")).await);
    }
    assert_eq!(files, cluster.keys());
}

#[tokio::test]
async fn a_known_listing_that_is_fetched_concurrently_has_every_change() {
    let (cluster, [fs, _]) = cluster_with((0..4_200).map(|n| format!("t/{n:04}"))).await;
    for (round, recursive) in [false, false, true, true].into_iter().enumerate() {
        // These are at both ends of the pages.
        for number in [0, 998, 1_998, 2_999, 4_190].map(|it| it + round) {
            cluster.bucket().delete(BUCKET, &format!("t/{number:04}"));
            cluster.put(&format!("t/{number:04}-new"), "");
        }
        let listed = list(&fs, "/data/t", ListOptions::new().recursive(recursive));
        assert_eq!(listed.await.unwrap(), cluster.keys());
    }
    take_lists(&cluster);
    let listed = list(&fs, "/data/t", ListOptions::new()).await.unwrap();
    assert_eq!((listed.len(), take_lists(&cluster)), (4_200, 5));
}

#[tokio::test]
async fn a_concurrent_range_that_reveals_a_marker_repeats_the_later_ones() {
    let (cluster, [fs, _]) = cluster_with((0..3_100).map(|n| format!("t/part-{n:04}"))).await;
    let listing = || list(&fs, "/data/t", ListOptions::new());
    // An attempt shows nothing if the machine stalls for as long as the delay.
    for attempt in 0..5 {
        listing().await.unwrap();
        // Any range can be the delayed one, so each gets a key, which announces the later ones.
        let keys = [500, 1_500, 2_500, 3_050].map(|n| format!("t/part-{n:04}-{attempt}"));
        let delay = FaultRule::new(FaultAction::Delay(Duration::from_secs(2)));
        take_lists(&cluster);
        cluster.fault(delay.on(S3Operation::ListObjectsV2).times(1));
        let job = async {
            let mut lists = 0;
            while lists < 3 {
                tokio::time::sleep(Duration::from_millis(10)).await;
                lists += take_lists(&cluster);
            }
            for key in keys.iter().rev() {
                cluster.put(key, "new");
            }
        };
        let (listed, ()) = tokio::join!(listing(), with_timeout(job));
        let listed = listed.unwrap();
        let is_listed = keys.map(|key| listed.contains(&key));
        assert!(is_listed.is_sorted(), "{is_listed:?}");
        if is_listed.contains(&true) {
            return;
        }
    }
    panic!("no listing has shown a new key");
}

#[tokio::test]
async fn a_throttled_listing_is_retried() {
    let (cluster, _) = cluster_with(["t/a"]).await;
    let fs = default_retry_client(&cluster).await;
    list(&fs, "/data/t", ListOptions::new()).await.unwrap();
    cluster.put("t/b", "");
    let throttling = FaultRule::new(FaultAction::SlowDown).on(S3Operation::ListObjectsV2);
    cluster.fault(throttling.times(3));
    let listed = list(&fs, "/data/t", ListOptions::new()).await.unwrap();
    assert_eq!(listed, ["t/a", "t/b"]);
}

#[tokio::test]
async fn an_outage_fails_listings_and_missing_names_but_not_known_files() {
    let (cluster, [fs, _]) = cluster_with(["t/a"]).await;
    list(&fs, "/data/t", ListOptions::new()).await.unwrap();
    cluster.put("t/b", "");
    cluster.fault(FaultRule::new(FaultAction::InternalError));
    let stat = async |path| fs.stat(&p(path), StatOptions::new()).await;
    let (listed, known, unknown) = tokio::join!(
        list(&fs, "/data/t", ListOptions::new()),
        stat("/data/t/a"),
        stat("/data/t/b")
    );
    assert_fails(listed, ErrorKind::Unavailable);
    assert_eq!(known.unwrap().size, 3);
    assert_fails(unknown, ErrorKind::Unavailable);
}

#[tokio::test]
async fn an_open_does_not_wait_for_an_outage_that_the_check_of_its_directory_has_found() {
    let (cluster, [fs, _]) = cluster_with(["t/a", "t/b"]).await;
    list(&fs, "/data/t", ListOptions::new()).await.unwrap();
    let check = cluster.fault(FaultRule::new(FaultAction::InternalError).key_prefix("t/b"));
    cluster.fault(FaultRule::new(FaultAction::InternalError));
    fs.metadata("/data/t").await.unwrap();
    fs.open("/data/t/b").await.unwrap();
    assert_eq!(cluster.s3.faults().hits(check), 0);
}
