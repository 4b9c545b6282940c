//! Tests of the health rules that depend on the servers' own state, and of their metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use arustio_admin::{Admin, DoctorCheck, HealthReason, HealthStatus, NewUser};
use arustio_client::ByteSize;
use arustio_server::Engine;
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, eventually};
use arustio_types::NodeId;

const HOUR: Duration = Duration::from_secs(3_600);

async fn find_problem(admin: &Admin, code: &str) -> Option<HealthReason> {
    let health = Box::pin(admin.health()).await.unwrap();
    health.problems().find(|it| it.code == code).cloned()
}

/// Waits until the health has a problem with `code` and the leader's metric counts it.
async fn wait_for_problem(cluster: &TestCluster, code: &str) -> HealthReason {
    let admin = cluster.admin();
    let metric = format!("arustio_cluster_problems{{code=\"{code}\"}}");
    eventually(async || {
        let leader = &cluster.servers[cluster.leader().await];
        let count = leader.metric(&metric).await;
        let found = find_problem(&admin, code).await.filter(|_| count == 1.0);
        found.ok_or(format!("{metric} is {count}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_a_full_disk_degrades_the_cluster_and_does_not_stay_the_leader() {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    for server in &mut cluster.servers {
        server.engine = Engine::Rocks;
    }
    cluster.start_all().await;
    let fs = cluster.client().await;
    let uri = format!("s3://{BUCKET}");
    cluster.mount(&fs, "/data", &uri).await.unwrap();
    cluster.put("dir/file", "text");
    let full = cluster.follower().await;
    cluster.servers[full].stop().await;
    cluster.servers[full].config.metadata.raft.reserve = ByteSize(1 << 60);
    cluster.servers[full].start().await;
    let reason = wait_for_problem(&cluster, "disk_full").await;
    assert_eq!(reason.status, HealthStatus::Degraded);
    let address = cluster.servers[full].address();
    assert!(reason.message.contains(&address), "{reason:?}");

    let admin = cluster.admin();
    let id = NodeId::new(cluster.servers[full].member_id());
    eventually(async || admin.transfer(Some(id)).await).await;
    // The first read of a file adds metadata, so it waits until another member leads.
    let text = fs.read_to_string("/data/dir/file").await.unwrap();
    assert_eq!(text, "text");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiring_token_is_a_warning_until_it_is_replaced() {
    let cluster = TestCluster::start().await;
    let admin = cluster.admin();
    let mut user = NewUser::new("ann");
    user.token_lifetime = Some(HOUR);
    admin.add_user(&user).await.unwrap();
    let warning = wait_for_problem(&cluster, "token_expiring").await;
    assert_eq!(warning.status, HealthStatus::Healthy);
    assert!(warning.message.contains("of ann expires"), "{warning:?}");

    let rotated = admin.rotate_token("ann", Some(1_000 * HOUR), HOUR).await;
    rotated.unwrap();
    assert_eq!(find_problem(&admin, "token_expiring").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_memory_cache_larger_than_the_host_degrades_the_cluster() {
    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.block.memory.capacity = Some(ByteSize(1 << 50));
    })
    .await;
    let reason = wait_for_problem(&cluster, "cache_exceeds_memory").await;
    assert_eq!(reason.status, HealthStatus::Degraded);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_health_rule_has_a_metric_and_a_row_in_the_guide() {
    let guide = include_str!("../../../../../docs/operations/monitoring.md");
    let (health, _) = guide.split_once("\n## The doctor").unwrap();
    let (_, tables) = health.split_once("\n### Reasons").unwrap();
    let rows = tables.lines().filter_map(|line| line.strip_prefix("| `"));
    let documented: BTreeSet<_> = rows.map(|row| row.split('`').next().unwrap()).collect();
    let codes = DoctorCheck::ALL.into_iter().flat_map(DoctorCheck::codes);
    let codes: BTreeSet<_> = codes.copied().collect();
    assert_eq!(documented, codes);

    let cluster = TestCluster::start().await;
    for code in codes {
        let name = format!("arustio_cluster_problems{{code=\"{code}\"}}");
        // This panics if the server does not export the series.
        cluster.servers[0].metric(&name).await;
    }
}
