//! Tests of the traffic, the clients and the health that a cluster reports.

use std::process::Stdio;

use arustio_admin::HealthStatus;
use arustio_client::{CacheControl as _, Client, ClientKind, LoadOptions};
use arustio_testkit::s3::{FaultAction, FaultRule, Profile, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually, p, with_timeout};
use arustio_types::access::Access;
use futures::TryStreamExt as _;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::env::TestEnv;

const MIB: usize = 1 << 20;

/// Returns the exit code and the result of `admin report --json`.
async fn report(env: &TestEnv) -> (i32, Value) {
    let output = env.run(&["admin", "report", "--json"]).await;
    (output.code, serde_json::from_str(&output.stdout).unwrap())
}

/// Closes `fs`, and waits until the leader has received its last report.
async fn close(cluster: &TestCluster, fs: Client) {
    fs.close().await.unwrap();
    let admin = cluster.admin();
    let usage = fs.traffic();
    eventually(async || {
        // The last report has a short timeout. Closing again resends it if that has expired.
        Box::pin(fs.close()).await.unwrap();
        let clients = admin.clients().await.unwrap().clients;
        let is_reported = clients
            .iter()
            .any(|client| !client.is_active && client.usage == usage);
        is_reported.then_some(()).ok_or(format!("{clients:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_store_requests_equal_the_count_of_the_store() {
    // The second store ignores preconditions, so a write also sends a `HEAD`.
    for profile in [Profile::Aws, Profile::NoPreconditions] {
        let (cluster, fs) = TestCluster::mounted_with(profile, |_| ()).await;
        cluster.put("external/file", "text");
        let slow_down = FaultRule::new(FaultAction::SlowDown);
        cluster.fault(slow_down.on(S3Operation::GetObject).times(2));
        fs.read("/data/external/file").await.unwrap();
        assert!(!fs.exists("/data/missing").await.unwrap());
        fs.create_dir_all("/data/dir").await.unwrap();
        fs.write("/data/dir/small", "one").await.unwrap();
        fs.write("/data/dir/small", "two").await.unwrap();
        fs.write("/data/dir/multipart", vec![7; 9 * MIB])
            .await
            .unwrap();
        fs.rename("/data/dir/small", "/data/dir/moved")
            .await
            .unwrap();
        fs.remove_dir_all("/data/dir").await.unwrap();
        close(&cluster, fs).await;

        let summary = cluster.admin().summary().await.unwrap();
        let reported = summary.client_usage.ufs_total();
        let store = cluster.s3.stats().snapshot();
        assert_eq!(reported.requests, store.total().requests, "{profile:?}");
        assert_eq!(reported.errors, 2, "{profile:?}: {summary:?}");
        let mount = &summary.mounts[0];
        let requests = mount.usage.ufs_total().requests;
        assert!(
            0 < requests && requests < reported.requests,
            "probes have no mount"
        );
        assert!(mount.usage.ufs_latency.iter().sum::<u64>() > 0);
        let errors = format!(
            "arustio_clients_ufs_errors_total{{mount=\"{}\",operation=\"read\"}}",
            mount.mount
        );
        assert_eq!(cluster.servers[0].metric(&errors).await, 2.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_is_attributed_to_its_user_and_mount_and_loads_are_not_misses() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("file", vec![7; MIB]);
    let load = fs.load(vec![p("/data/file")], LoadOptions::default());
    with_timeout(load.try_collect::<Vec<_>>()).await.unwrap();
    close(&cluster, fs).await;
    let token = cluster.add_user("ann", false, &[]).await;
    cluster.grant("ann", "/data", Access::Read).await;
    let ann = cluster.connect_as(&token).await;
    ann.read("/data/file").await.unwrap();
    close(&cluster, ann).await;

    let admin = cluster.admin();
    let usage = admin.summary().await.unwrap().mounts.remove(0).usage;
    assert_eq!(
        (usage.cache_bytes, usage.hit_ratio()),
        (MIB as u64, Some(1.0))
    );
    assert_eq!(usage.ufs_total().bytes_in, MIB as u64);
    assert!(usage.hit_requests > 0);
    assert_eq!(usage.miss_requests, 0);
    assert_eq!(usage.saved_bytes(), 0);
    let clients = admin.clients().await.unwrap().clients;
    let ann = clients.iter().find(|client| client.user == "ann").unwrap();
    assert_eq!(
        (ann.kind, ann.pid),
        (ClientKind::Library, std::process::id())
    );
    assert_eq!(ann.usage.cache_bytes, MIB as u64);
    let samples = admin.history().await.unwrap().samples;
    let in_history: u64 = samples.iter().map(|sample| sample.usage.cache_bytes).sum();
    assert_eq!(in_history, MIB as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_saves_nothing_and_listings_and_unread_loads_are_a_loss() {
    let (cluster, fs) = TestCluster::mounted().await;
    cluster.put("missed", "text");
    cluster.put("loaded", "unread");
    let before = fs.traffic();
    let store_before = cluster.s3.stats().snapshot().total().requests;
    assert!(!fs.exists("/data/missing").await.unwrap());
    fs.read("/data/missed").await.unwrap();
    let load = fs.load(vec![p("/data/loaded")], LoadOptions::default());
    with_timeout(load.try_collect::<Vec<_>>()).await.unwrap();

    let usage = fs.traffic().since(&before);
    assert_eq!((usage.hit_requests, usage.miss_requests), (0, 1));
    assert_eq!(usage.saved_bytes(), -6);
    let sent = cluster.s3.stats().snapshot().total().requests - store_before;
    let unweighted = 1 - i64::try_from(sent).unwrap();
    assert!(usage.saved_requests() < unweighted, "{usage:?}");
    close(&cluster, fs).await;
    let reported = cluster.admin().summary().await.unwrap().client_usage;
    assert_eq!(reported.miss_requests, 1);
    assert!(reported.saved_requests() <= usage.saved_requests());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn reads_from_the_page_cache_of_a_fuse_mount_count_as_hits() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "file", vec![7; 12_000]);
    let mount = env.fuse_as(None, "mount", &[]).await;
    mount
        .stdout_of("for epoch in 1 2 3 4; do cat file > /dev/null; done")
        .await;
    let dir = env.path("mount");
    env.run(&["fuse", "unmount", dir.to_str().unwrap()])
        .await
        .ok();
    eventually(async || {
        let (_, report) = report(&env).await;
        (report["hit_ratio"] == 0.75).then_some(()).ok_or(report)
    })
    .await;
    let clients = env.run(&["admin", "clients"]).await.ok();
    assert!(clients.contains(" fuse "), "{clients}");
}

#[tokio::test(flavor = "multi_thread")]
async fn totals_restart_with_the_leader() {
    let cluster = TestCluster::bootstrapped(3).await;
    let fs = cluster.client().await;
    cluster
        .mount(&fs, "/data", "s3://test-bucket")
        .await
        .unwrap();
    close(&cluster, fs).await;
    let admin = cluster.admin();
    let written = async || {
        admin.summary().await.unwrap().mounts[0]
            .usage
            .ufs_total()
            .bytes_out
    };
    // An unplanned election also restarts the totals.
    let leader = eventually(async || {
        let fs = cluster.client().await;
        fs.write("/data/file", "text").await.unwrap();
        close(&cluster, fs).await;
        let leader = admin.group().await.unwrap().leader;
        (written().await > 0)
            .then_some(leader)
            .ok_or("the write was not counted")
    })
    .await;

    admin.transfer(None).await.unwrap();
    assert_eq!(written().await, 0);
    admin.transfer(leader).await.unwrap();
    assert_eq!(
        written().await,
        0,
        "a former leader does not resume its totals"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_report_and_the_metrics_show_lost_members_and_a_lost_quorum() {
    let (env, mut cluster) = tokio::join!(TestEnv::start(), TestCluster::bootstrapped(3));
    let leader = cluster.leader().await;
    let first = cluster.follower().await;
    let config = env.file("short.toml", b"request_timeout = \"2s\"\n");
    let address = cluster.servers[leader].address();
    let expect = async |exit_code: i32, status: HealthStatus, reason: &str| {
        eventually(async || {
            let mut command = env.command();
            command.env("ARUSTIO_SERVER", &address);
            command.args(["--config", &config, "admin", "report", "--json"]);
            let output = env.finish(command).await;
            let report: Value = serde_json::from_str(&output.stdout).unwrap();
            let found = (
                output.code,
                &report["health"],
                &report["reasons"][0]["code"],
            );
            let is_expected = found == (exit_code, &json!(status.name()), &json!(reason));
            is_expected.then_some(()).ok_or(format!("{output:?}"))
        })
        .await;
    };
    let expect_metric = async |cluster: &TestCluster, name: &str| {
        eventually(async || {
            let mut sum = 0.0;
            for server in cluster
                .servers
                .iter()
                .filter(|server| server.running.is_some())
            {
                sum += server.metric(name).await;
            }
            (sum == 1.0).then_some(()).ok_or(format!("{name} is {sum}"))
        })
        .await;
    };

    cluster.servers[first].stop().await;
    expect(12, HealthStatus::Degraded, "member_down").await;
    expect_metric(&cluster, "arustio_meta_members{state=\"down\"}").await;
    expect_metric(&cluster, "arustio_cluster_health{status=\"degraded\"}").await;

    cluster.servers[3 - leader - first].stop().await;
    expect_metric(&cluster, "arustio_cluster_health{status=\"unavailable\"}").await;
    expect(7, HealthStatus::Unavailable, "no_leader").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_cannot_reach_a_block_node_logs_it_and_is_flagged() {
    // Nothing listens on port 1.
    let env = TestEnv::mounted_with(&[("ARUSTIO_FRAMES__ADVERTISE", "127.0.0.1:1")]).await;
    env.wait_until_healthy().await;
    env.s3.backdoor().put(BUCKET, "file", "text");
    let config = env.file("remote.toml", b"[local]\nenabled = false\n");
    let read = env
        .run(&["--config", &config, "fs", "cat", "/data/file"])
        .await;
    assert_eq!(read.stderr.matches("is unreachable").count(), 1, "{read:?}");
    assert_eq!(read.ok(), "text");

    assert_eq!(report(&env).await.0, 0, "the client has closed");
    let clients = env.run(&["admin", "clients"]).await.ok();
    let first = clients.lines().nth(1).unwrap();
    assert!(
        first.contains(" cli ") && first.ends_with("cannot reach node 1"),
        "{clients}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_is_degraded_while_such_a_client_is_connected() {
    let (cluster, fs) = TestCluster::mounted_with(Profile::Aws, |config| {
        config.frames.advertise = Some("127.0.0.1:1".to_owned());
    })
    .await;
    cluster.put("file", "text");
    fs.read("/data/file").await.unwrap();
    let admin = cluster.admin();
    eventually(async || {
        let reasons = admin.health().await.unwrap().reasons;
        let is_flagged = reasons
            .iter()
            .any(|reason| reason.code == "cache_unreachable");
        is_flagged.then_some(()).ok_or(format!("{reasons:?}"))
    })
    .await;
    close(&cluster, fs).await;
    assert_eq!(admin.health().await.unwrap().status, HealthStatus::Healthy);
}

#[tokio::test(flavor = "multi_thread")]
async fn watching_the_clients_shows_new_traffic() {
    let env = TestEnv::start().await;
    // This command is the first client in the list.
    env.mount("/data", "s3://test-bucket").await.ok();
    let mut command = env.command();
    command.args(["admin", "clients", "--watch", "--json"]);
    let mut watch = command
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next = async || -> Value {
        let line = with_timeout(lines.next_line()).await.unwrap().unwrap();
        serde_json::from_str(&line).unwrap()
    };
    let first = next().await;
    assert_eq!(
        (&first["user"], &first["kind"]),
        (&json!("system"), &json!("cli"))
    );
    env.put("/data/file", &[7; 12_345]).await;
    with_timeout(async { while next().await["ufs_bytes_written"] != 12_345 {} }).await;
}
