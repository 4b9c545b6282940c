//! Tests of the commands for pins, quotas and sharded loads.

use std::collections::BTreeSet;

use arustio_testkit::s3::S3Operation;
use arustio_testkit::test_cluster::BUCKET;
use serde_json::Value;

use super::env::{CommandOutput, TestEnv};

const SMALL_CACHE: &[(&str, &str)] = &[
    ("ARUSTIO_BLOCK__MEMORY__CAPACITY", "4MiB"),
    ("ARUSTIO_BLOCK__DISK__CAPACITY", "4MiB"),
    ("ARUSTIO_METADATA__NODES__HEARTBEAT", "100ms"),
];

async fn run(env: &TestEnv, line: &str) -> CommandOutput {
    env.run(&line.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test]
async fn a_tree_is_pinned_listed_and_unpinned_and_one_that_does_not_fit_is_not_loaded() {
    let mut env = TestEnv::mounted_with(SMALL_CACHE).await;
    env.s3.backdoor().put(BUCKET, "a\tb/f", vec![1; 1 << 20]);
    env.s3.backdoor().put(BUCKET, "big", vec![2; 3 << 20]);
    let gets = env.s3.stats().snapshot().requests(S3Operation::GetObject);
    let too_large = run(&env, "fs pin /data/big").await;
    too_large.fails("NoSpace", 8, &["pins may take 3 MiB"]);
    assert_eq!(
        env.s3.stats().snapshot().requests(S3Operation::GetObject),
        gets
    );
    assert_eq!(run(&env, "fs pins").await.ok(), "no pins\n");

    let pinned = run(&env, "fs pin /data/a\tb --for 7d").await.ok();
    assert!(
        pinned.starts_with("pinned /data/a\\tb: 1 file, 1 MiB, until "),
        "{pinned}"
    );
    let table = run(&env, "fs pins").await.ok();
    for text in ["/data/a\\tb", "1 MiB", "100%", "active"] {
        assert!(table.contains(text), "{table}");
    }
    env.restart().await;
    let pin: Value = run(&env, "fs pins --json").await.ok().parse().unwrap();
    assert_eq!(pin["cached_bytes"], 1 << 20);
    assert!(pin["expires"].is_string());

    let below_pins = run(&env, "fs set-conf /data cache.quota=512KiB").await;
    below_pins.fails("Conflict", 6, &["pins take 1 MiB"]);
    assert_eq!(
        run(&env, "fs get-conf /data cache.quota").await.ok(),
        "none\n"
    );
    let none = run(&env, "fs set-conf /data cache.quota=none").await;
    assert!(none.stderr.contains("--unset cache.quota"), "{none:?}");
    run(&env, "fs set-conf /data cache.quota=2MiB").await.ok();
    assert_eq!(
        run(&env, "fs get-conf /data cache.quota").await.ok(),
        "2MiB\n"
    );

    run(&env, "fs rm -r /data/a\tb").await.ok();
    assert!(run(&env, "fs pins").await.ok().contains("0 B"));
    run(&env, "fs unpin /data/a\tb").await.ok();
    let again = run(&env, "fs unpin /data/a\tb").await;
    again.fails("NotFound", 3, &["no pin"]);
}

#[tokio::test]
async fn a_quota_applies_to_a_load_that_follows_set_conf() {
    let env = TestEnv::mounted_with(&[("ARUSTIO_METADATA__NODES__HEARTBEAT", "500ms")]).await;
    for number in 0..8 {
        env.s3
            .backdoor()
            .put(BUCKET, &format!("f{number}"), vec![1; 256 << 10]);
    }
    let set = run(&env, "fs set-conf /data cache.quota=1MiB").await;
    assert!(set.code == 0 && !set.stderr.contains("warning"), "{set:?}");
    let load = run(&env, "fs load --require-cached /data").await;
    assert_eq!(load.code, 8, "{load:?}");
    assert!(
        load.stderr.contains("cache.quota=1MiB on /data"),
        "{load:?}"
    );
}

#[tokio::test]
async fn a_load_under_a_quota_of_zero_fails_without_reading_the_store() {
    let env = TestEnv::mounted_with(SMALL_CACHE).await;
    env.s3.backdoor().put(BUCKET, "f", vec![1; 1000]);
    run(&env, "fs set-conf /data cache.quota=0").await.ok();
    let gets = || env.s3.stats().snapshot().requests(S3Operation::GetObject);
    let before = gets();
    let load = run(&env, "fs load /data/f").await;
    assert!(
        load.code == 8 && load.stderr.contains("cache.quota is 0"),
        "{load:?}"
    );
    assert_eq!(gets(), before);
    let explained = run(&env, "fs explain /data/f").await.ok();
    assert!(
        explained.contains("quota     0 B for the whole mount"),
        "{explained}"
    );
}

#[tokio::test]
async fn pinning_again_reports_a_change_of_expiry() {
    let env = TestEnv::mounted_with(SMALL_CACHE).await;
    env.s3.backdoor().put(BUCKET, "f", vec![1; 1000]);
    run(&env, "fs pin --no-load --for 7d /data/f").await.ok();
    for is_changed in [true, false] {
        let again = run(&env, "fs pin --no-load /data/f").await;
        assert_eq!(again.code, 0, "{again:?}");
        assert_eq!(again.stderr.contains("to never"), is_changed, "{again:?}");
    }
}

#[tokio::test]
async fn free_warns_an_administrator_about_pinned_data() {
    let env = TestEnv::mounted_with(SMALL_CACHE).await;
    env.s3.backdoor().put(BUCKET, "d/f", vec![1; 1000]);
    env.s3.backdoor().put(BUCKET, "other", vec![1; 1000]);
    run(&env, "fs pin /data/d").await.ok();
    for (path, is_pinned) in [("/data/other", false), ("/data/d/f", true), ("/data", true)] {
        let freed = run(&env, &format!("fs free {path}")).await;
        assert_eq!(freed.code, 0, "{freed:?}");
        assert_eq!(
            freed.stderr.contains("pin on /data/d;"),
            is_pinned,
            "{freed:?}"
        );
    }
}

#[tokio::test]
async fn the_shards_of_a_load_cover_every_file_once() {
    let env = TestEnv::mounted().await;
    for number in 0..30 {
        env.s3
            .backdoor()
            .put(BUCKET, &format!("d{}/f{number}", number % 2), vec![1; 100]);
    }
    let mut loaded = BTreeSet::new();
    for index in 0..3 {
        let line = format!("fs load --json --require-cached --shard {index}/3 /data");
        let output = run(&env, &line).await.ok();
        let mut files: Vec<Value> = output.lines().map(|line| line.parse().unwrap()).collect();
        let summary = files.pop().unwrap();
        assert!((1..30).contains(&files.len()), "{output}");
        assert_eq!(summary["cached_of_bytes"], 100 * files.len());
        for file in files {
            assert!(loaded.insert(file["path"].to_string()), "{file}");
        }
    }
    assert_eq!(loaded.len(), 30);
    let invalid = run(&env, "fs load --shard 3/3 /data").await;
    assert!(
        invalid.code == 2 && invalid.stderr.contains("from 0 to N - 1"),
        "{invalid:?}"
    );
}
