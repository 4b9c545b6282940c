//! Tests of the faults that a group of three metadata servers tolerates.

use arustio_meta::store::MetadataStore as _;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, free_address};
use arustio_types::meta::{Consistency, QueryResponse};
use arustio_types::{ErrorKind, LogIndex, NodeId};

use crate::metadata_group::client::{
    Client, compact_aggressively, eventually, query, service, stat, wait_until_visible,
};

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_changes_survive_the_loss_of_the_leader() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let mut client = Client::for_cluster(&cluster);
    client.mkdir("/first").await;
    let lost = cluster.leader().await;
    cluster.servers[lost].stop().await;
    client.mkdir("/second").await;
    let leader = cluster.leader().await;
    assert_ne!(leader, lost);
    for path in ["/first", "/second"] {
        let address = &cluster.servers[leader].address();
        let response = query(address, stat(path), Consistency::Linearizable).await;
        assert!(
            matches!(response.unwrap(), QueryResponse::Status(_)),
            "{path}"
        );
    }
    // The old leader restarts and catches up.
    cluster.servers[lost].start().await;
    wait_until_visible(&cluster.servers[lost], "/second").await;
    cluster.stop_all().await;
    // All members recover from their stored state.
    cluster.start_all().await;
    for server in &cluster.servers {
        wait_until_visible(server, "/second").await;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_behind_the_compacted_log_catches_up_from_a_snapshot() {
    let mut cluster = TestCluster::group(3, compact_aggressively).await;
    cluster.start_all().await;
    let mut client = Client::for_cluster(&cluster);
    client.mkdir("/before").await;
    let lagging = cluster.follower().await;
    cluster.servers[lagging].stop().await;
    for member_id in 0..300 {
        client.mkdir(&format!("/while-away/{member_id}")).await;
    }
    let leader = cluster.leader().await;
    let first = cluster.servers[leader]
        .metadata()
        .group_status()
        .await
        .unwrap()
        .log_first;
    assert!(first.get() > 100, "the log was not compacted: {first}");
    cluster.servers[lagging].start().await;
    wait_until_visible(&cluster.servers[lagging], "/while-away/299").await;
    let group = cluster.servers[lagging]
        .metadata()
        .group_status()
        .await
        .unwrap();
    assert!(
        group.log_first.get() > 100,
        "the member caught up without a snapshot"
    );
    client.mkdir("/after").await;
    wait_until_visible(&cluster.servers[lagging], "/after").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_restarts_on_a_new_address_updates_the_membership() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let moved = cluster.follower().await;
    let server = &mut cluster.servers[moved];
    server.stop().await;
    let member_id = server.member_id();
    let address = free_address();
    server.config.server.listen.clone_from(&address);
    server.config.cluster.members[moved] = format!("{member_id}={address}");
    server.start().await;
    let leader = cluster.leader().await;
    let store = cluster.servers[leader].metadata();
    eventually("the group knows the new address", async || {
        let members = store.membership();
        (members.address(NodeId::new(member_id)) == Some(&address)).then_some(())
    })
    .await;
    Client::for_cluster(&cluster).mkdir("/after").await;
    wait_until_visible(&cluster.servers[moved], "/after").await;
    cluster.stop_all().await;
}

/// Checks that a leader that is shutting down immediately fails a query that is waiting for future
/// log entries. The leader closes its Raft streams at shutdown, so those entries could never be
/// committed.
#[tokio::test(flavor = "multi_thread")]
async fn stopping_leader_fails_waiting_queries_immediately() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let index = cluster.follower().await;
    cluster.servers[index].stop().await;
    let mut config = cluster.servers[index].config.clone();
    config.server.shutdown_grace = 3 * HANG_TIMEOUT;
    cluster.servers[index].open_with(config).await.unwrap();
    cluster.servers[index].ready().await.unwrap();
    let member_id = NodeId::new(cluster.servers[index].member_id());
    eventually("the member is the leader", async || {
        let store = cluster.servers[cluster.leader().await].metadata();
        let is_leader = store.status().member == member_id;
        (is_leader
            || store
                .transfer_leadership(Some(member_id), HANG_TIMEOUT)
                .await
                .is_ok())
        .then_some(())
    })
    .await;

    let applied = cluster.servers[index].metadata().status().applied;
    let unreachable_index = Consistency::AtLeast(LogIndex::new(applied.get() + 1_000_000));
    let request = meta::QueryRequest {
        consistency: Some((&unreachable_index).into()),
        query: Some((&stat("/")).into()),
        deadline_millis: 2 * HANG_TIMEOUT.as_millis() as u64,
        ..meta::QueryRequest::default()
    };
    let mut first = service(&cluster.servers[index].address()).await.unwrap();
    let mut second = first.clone();
    let member = &mut cluster.servers[index];
    let stopping = async {
        // This RPC follows the query on the same connection, so its response proves that the query
        // has arrived.
        let hello = second.hello(meta::HelloRequest::current()).await;
        hello.unwrap();
        tokio::time::timeout(HANG_TIMEOUT, member.stop()).await
    };
    let (response, stopped) = tokio::join!(first.query(request), stopping);
    stopped.expect("the shutdown waited for a query that can never complete");
    let failure = Failure::from(&response.unwrap_err());
    assert_eq!(failure.kind, ErrorKind::Unavailable, "{failure}");
    assert!(failure.message.contains("stopping"), "{failure}");
    cluster.stop_all().await;
}
