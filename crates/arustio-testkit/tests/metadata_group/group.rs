//! What a group of three survives.

use arustio_meta::store::MetadataStore as _;
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster, free_address};
use arustio_types::meta::{Consistency, QueryResponse};
use arustio_types::{ErrorKind, LogIndex, NodeId};

use crate::client::{Client, eventually, forgetful, query, sees, service, stat};

#[tokio::test(flavor = "multi_thread")]
async fn n3_what_was_acknowledged_survives_the_loss_of_a_minority_and_a_new_leader_goes_on() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let mut client = Client::of(&cluster);
    client.mkdir("/first").await;
    let lost = cluster.leader().await;
    cluster.servers[lost].stop().await;
    client.mkdir("/second").await;
    let leader = cluster.leader().await;
    assert_ne!(leader, lost);
    for path in ["/first", "/second"] {
        let address = &cluster.servers[leader].address();
        let answer = query(address, stat(path), Consistency::Linearizable).await;
        assert!(
            matches!(answer.unwrap(), QueryResponse::Status(_)),
            "{path}"
        );
    }
    // Who was lost catches up.
    cluster.servers[lost].start().await;
    sees(&cluster.servers[lost], "/second").await;
    cluster.stop_all().await;
    // All of them come back from what they kept.
    cluster.start_all().await;
    for at in 0..3 {
        sees(&cluster.servers[at], "/second").await;
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_for_too_long_gets_a_snapshot() {
    let mut cluster = TestCluster::group(3, forgetful).await;
    cluster.start_all().await;
    let mut client = Client::of(&cluster);
    client.mkdir("/before").await;
    let away = cluster.follower().await;
    cluster.servers[away].stop().await;
    for number in 0..300 {
        client.mkdir(&format!("/while-away/{number}")).await;
    }
    let leader = cluster.leader().await;
    let first = cluster.servers[leader]
        .metadata()
        .group_status()
        .await
        .unwrap()
        .log_first;
    assert!(first.get() > 100, "the log was not compacted: {first}");
    cluster.servers[away].start().await;
    sees(&cluster.servers[away], "/while-away/299").await;
    let group = cluster.servers[away]
        .metadata()
        .group_status()
        .await
        .unwrap();
    assert!(group.log_first.get() > 100, "it came without a snapshot");
    client.mkdir("/after").await;
    sees(&cluster.servers[away], "/after").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_moved_is_found_and_bound_to_its_new_address() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let moved = cluster.follower().await;
    let server = &mut cluster.servers[moved];
    server.stop().await;
    let (number, address) = (server.member_id(), free_address());
    server.config.server.listen.clone_from(&address);
    server.config.cluster.members[moved] = format!("{number}={address}");
    server.start().await;
    let leader = cluster.leader().await;
    let store = cluster.servers[leader].metadata();
    eventually("the group knows the new address", async || {
        let members = store.membership();
        (members.address(NodeId::new(number)) == Some(&address)).then_some(())
    })
    .await;
    Client::of(&cluster).mkdir("/after").await;
    sees(&cluster.servers[moved], "/after").await;
    cluster.stop_all().await;
}

/// What it waits for comes from the others, whose streams to it end when it stops.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_sends_away_at_once_who_waits_in_it() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let at = cluster.follower().await;
    cluster.servers[at].stop().await;
    let mut config = cluster.servers[at].config.clone();
    config.server.shutdown_grace = 3 * HANG_TIMEOUT;
    cluster.servers[at].open_with(config).await.unwrap();
    cluster.servers[at].ready().await.unwrap();
    let own = NodeId::new(cluster.servers[at].member_id());
    eventually("it leads", async || {
        let store = cluster.servers[cluster.leader().await].metadata();
        let leads = store.status().member == own;
        (leads
            || store
                .transfer_leadership(Some(own), HANG_TIMEOUT)
                .await
                .is_ok())
        .then_some(())
    })
    .await;

    let applied = cluster.servers[at].metadata().status().applied;
    let never = Consistency::AtLeast(LogIndex::new(applied.get() + 1_000_000));
    let request = meta::QueryRequest {
        consistency: Some((&never).into()),
        query: Some((&stat("/")).into()),
        deadline_millis: 2 * HANG_TIMEOUT.as_millis() as u64,
        ..meta::QueryRequest::default()
    };
    let mut first = service(&cluster.servers[at].address()).await.unwrap();
    let mut second = first.clone();
    let member = &mut cluster.servers[at];
    let stopping = async {
        // Goes behind the question on the same connection, so that one has arrived.
        let hello = second.hello(meta::HelloRequest::default()).await;
        hello.unwrap();
        tokio::time::timeout(HANG_TIMEOUT, member.stop()).await
    };
    let (answer, stopped) = tokio::join!(first.query(request), stopping);
    stopped.expect("it waited for what never comes");
    let failure = Failure::from(&answer.unwrap_err());
    assert_eq!(failure.kind, ErrorKind::Unavailable, "{failure}");
    assert!(failure.message.contains("stopping"), "{failure}");
    cluster.stop_all().await;
}
