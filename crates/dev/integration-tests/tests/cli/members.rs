//! Tests of how the CLI reports the members of the metadata group.

use arustio_testkit::test_cluster::{TestCluster, eventually};

use super::env::TestEnv;

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_member_is_listed_as_not_responding_and_causes_a_warning() {
    let env = TestEnv::start().await;
    let mut cluster = TestCluster::bootstrapped(3).await;
    let servers: Vec<_> = cluster
        .servers
        .iter()
        .map(|server| server.address())
        .collect();
    let run = async |arguments: &[&str]| {
        let mut command = env.command();
        command
            .env("ARUSTIO_SERVER", servers.join(","))
            .args(arguments);
        env.finish(command).await.stdout
    };
    eventually(async || {
        let report = run(&["admin", "report"]).await;
        let is_healthy = report.contains("3 servers") && !report.contains("not responding");
        is_healthy.then_some(()).ok_or(report)
    })
    .await;

    let stopped = cluster.follower().await;
    cluster.servers[stopped].stop().await;
    // The member also falls behind, which must not hide that it is not responding.
    run(&["fs", "mkdir", "/d"]).await;
    let id = cluster.servers[stopped].member_id();
    let address = &servers[stopped];
    eventually(async || {
        let list = run(&["admin", "raft", "list"]).await;
        let is_listed = |row: &str| row.contains(address) && row.contains("not responding");
        list.lines().any(is_listed).then_some(()).ok_or(list)
    })
    .await;
    let warning = format!("warning   member {id} at {address} is not responding");
    eventually(async || {
        let report = run(&["admin", "report"]).await;
        report.contains(&warning).then_some(()).ok_or(report)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_without_a_quorum_fails_with_advice() {
    let env = TestEnv::start().await;
    let mut cluster = TestCluster::bootstrapped(3).await;
    cluster.servers[1].stop().await;
    cluster.servers[2].stop().await;
    let config = env.file(
        "short.toml",
        b"connect_timeout = \"60s\"\nrequest_timeout = \"3s\"\n",
    );
    let mut command = env.command();
    command
        .env("ARUSTIO_SERVER", cluster.servers[0].address())
        .args(["--config", &config, "fs", "ls", "/"]);
    let expected = ["majority", "arustio admin raft list"];
    env.finish(command).await.fails("Unavailable", 7, &expected);
}
