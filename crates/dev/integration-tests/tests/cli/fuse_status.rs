//! Tests that `arustio fuse status` and a mount's metrics name the cause of a slow job.

use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, eventually, free_address, metric, with_timeout};
use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::env::TestEnv;
use super::fuse::FuseMount;

/// Runs `fuse status --json` until its output satisfies `condition`, and returns that output.
async fn status_when(env: &TestEnv, mount: &FuseMount, condition: fn(&Value) -> bool) -> Value {
    let arguments = ["fuse", "status", "--json", mount.dir.to_str().unwrap()];
    eventually(async || {
        let status: Value = env.run(&arguments).await.ok().parse().unwrap();
        if condition(&status) {
            Ok(status)
        } else {
            Err(status)
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn status_counts_calls_and_points_at_the_application_of_an_idle_mount() {
    let env = TestEnv::mounted().await;
    let mount = env.fuse_as(None, "one", &[]).await;
    mount.run("printf hello > f").await.ok();
    let status = status_when(&env, &mount, |it| it["largest_wait"] == "application").await;
    assert_eq!(status["mounted"], true);
    assert_eq!(status["dir"], mount.dir.to_str().unwrap());
    assert_eq!(status["total"]["calls"]["create"], 1);
    assert_eq!(status["total"]["calls"]["write"], 1);
    assert_eq!(status["total"]["written_bytes"], 5);
    assert_eq!(status["recent"]["written_bytes"], 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn status_shows_a_read_that_is_stuck_on_the_store_even_with_the_slow_log_off() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "f", vec![7; 10_000]);
    let mount = env.fuse_as(None, "one", &["-o", "slow_threshold=0"]).await;
    let hang = FaultRule::new(FaultAction::Hang);
    env.s3.faults().add(hang.on(S3Operation::GetObject));
    let _reader = mount.script("exec cat f").spawn().unwrap();
    let status = status_when(&env, &mount, |it| {
        it["largest_wait"] == "store"
            && it["longest_call"].is_object()
            && it["longest_operation"]["cause"] == "store"
    })
    .await;
    assert_eq!(status["longest_operation"]["path"], "/data/f");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn status_and_metrics_show_a_wait_for_the_leader_while_it_lasts() {
    let env = TestEnv::mounted().await;
    let address = free_address();
    let mount = env
        .fuse_as(None, "one", &["--metrics-address", &address])
        .await;
    let name = r#"arustio_fuse_wait_seconds_total{cause="metadata"}"#;
    let before = metric(&address, name).await;
    kill_process(env.server_pid(), Signal::STOP).unwrap();
    let _job = mount
        .script("while :; do test -e missing || :; done")
        .spawn()
        .unwrap();
    status_when(&env, &mount, |it| {
        it["largest_wait"] == "metadata" && it["longest_operation"]["cause"] == "metadata"
    })
    .await;
    assert!(metric(&address, name).await > before + 0.1);
    kill_process(env.server_pid(), Signal::CONT).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn status_charges_a_slow_read_of_cached_data_to_the_block_nodes() {
    let env = TestEnv::mounted().await;
    env.put("/data/f", &vec![7; 6 << 20]).await;
    // Otherwise the kernel would need the stopped server for attributes that are a second old.
    let set_ttl = ["fs", "set-conf", "/data", "names.ttl=1h"];
    env.run(&set_ttl).await.ok();
    let mount = env.fuse_as(None, "one", &[]).await;
    // The job stops the server after it has opened the file, and then reads another block. `kill`
    // returns before all of the server's threads have stopped.
    let job = format!(
        "exec < f; kill -STOP {0}
         while grep -h ^State: /proc/{0}/task/*/status | grep -qv stopped; do sleep 0.01; done
         exec dd of=/dev/null bs=4k skip=1280 count=1 status=none",
        env.server_pid().as_raw_nonzero()
    );
    let _job = mount.script(&job).spawn().unwrap();
    status_when(&env, &mount, |it| {
        it["total"]["wait_seconds"]["nodes"].as_f64().unwrap() > 0.5
    })
    .await;
    kill_process(env.server_pid(), Signal::CONT).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn the_slow_threshold_changes_without_a_remount() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "f", vec![7; 10_000]);
    let delay = FaultRule::new(FaultAction::Delay(Duration::from_millis(50)));
    env.s3.faults().add(delay.on(S3Operation::GetObject));
    let address = free_address();
    let options = ["-o", "slow_threshold=0", "--metrics-address", &address];
    let mount = env.fuse_as(None, "one", &options).await;
    let dir = mount.dir.to_str().unwrap();
    let status = env
        .run(&["fuse", "status", dir, "--slow-threshold", "20ms"])
        .await;
    assert!(status.ok().contains("Slow threshold: 20ms"));
    mount.run("cat f").await.ok();
    eventually(async || {
        let count = metric(&address, "arustio_fuse_slow_operations_total").await;
        if count > 0.0 {
            Ok(())
        } else {
            Err("no operation was slow")
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn watch_prints_each_period_as_it_ends() {
    let env = TestEnv::mounted().await;
    let mount = env.fuse_as(None, "one", &[]).await;
    let dir = mount.dir.to_str().unwrap();
    let mut watch = env.spawn(&["fuse", "status", "--watch", "--json", dir]);
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    with_timeout(lines.next_line()).await.unwrap().unwrap();
    mount.run("printf hello > f").await.ok();
    with_timeout(async {
        loop {
            let row: Value = lines.next_line().await.unwrap().unwrap().parse().unwrap();
            if row["recent"]["written_bytes"] == 5 {
                break;
            }
        }
    })
    .await;
}
