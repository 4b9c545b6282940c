//! Tests of adding, promoting and removing members.

use std::time::Duration;

use arustio_meta::StoreError;
use arustio_meta::consensus::MembershipChange;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster};
use arustio_types::{Classify as _, ErrorKind, NodeId};

use crate::metadata_group::client::{Client, compact_aggressively, eventually, wait_until_visible};

const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Applies a membership change at the leader, retrying while the change is not yet possible.
async fn change(cluster: &TestCluster, change: MembershipChange) {
    eventually("the membership change is applied", async || {
        let store = cluster.servers[cluster.leader().await].metadata();
        match store
            .change_membership(change.clone(), MEMBERSHIP_CHANGE_TIMEOUT)
            .await
        {
            Ok(_) => Some(()),
            Err(StoreError::ChangeRejected {
                kind: ErrorKind::AlreadyExists | ErrorKind::NotFound,
                ..
            }) => Some(()),
            Err(error) => {
                assert_ne!(error.kind(), ErrorKind::InvalidArgument, "{error}");
                None
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fourth_member_joins_from_a_snapshot_and_replaces_a_follower() {
    let mut cluster = TestCluster::group(3, compact_aggressively).await;
    cluster.start_all().await;
    let mut client = Client::for_cluster(&cluster);
    for number in 0..200 {
        client.mkdir(&format!("/early/{number}")).await;
    }

    // The new server waits, and reports the command that adds it to the group.
    cluster.add_server(4);
    cluster.servers[3].open().await.unwrap();
    let address = cluster.servers[3].address();
    let joiner = cluster.servers[3].server();
    let command = format!("arustio admin raft add 4 {address}");
    eventually(
        "the new server reports the command that adds it",
        async || joiner.waiting().filter(|text| text.contains(&command)),
    )
    .await;

    let id = NodeId::new(4);
    change(&cluster, MembershipChange::AddLearner { id, address }).await;
    cluster.servers[3].ready().await.unwrap();
    wait_until_visible(&cluster.servers[3], "/early/199").await;
    let store = cluster.servers[3].metadata();
    eventually(
        "the new server is a learner and is bound to its data directory",
        async || {
            let members = store.membership();
            let bound = members.members.get(&id)?.instance != 0;
            (bound && members.learners.contains(&id)).then_some(())
        },
    )
    .await;

    // The new member replaces a follower, which stops with an error that explains why.
    let old = cluster.follower().await;
    let replacing = Some(NodeId::new(cluster.servers[old].member_id()));
    change(&cluster, MembershipChange::Promote { id, replacing }).await;
    let replaced = cluster.servers[old].server();
    let error = tokio::time::timeout(HANG_TIMEOUT, replaced.failed());
    let error = error.await.unwrap();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(error.to_string().contains("removed"), "{error}");
    cluster.servers[old].stop().await;
    client.mkdir("/late").await;
    wait_until_visible(&cluster.servers[3], "/late").await;

    // The removed member cannot rejoin under its member ID, with either its old data directory or
    // an empty one.
    cluster.servers[old].open().await.unwrap();
    let error = cluster.servers[old].server().failed();
    let error = tokio::time::timeout(HANG_TIMEOUT, error).await.unwrap();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    cluster.servers[old].stop().await;
    cluster.servers[old].wipe();
    cluster.servers[old].open().await.unwrap();
    let error = cluster.servers[old].ready().await.unwrap_err();
    assert!(error.to_string().contains("cannot be reused"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_cluster_can_add_a_voter() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    Client::for_cluster(&cluster).mkdir("/alone").await;
    cluster.add_server(2);
    cluster.servers[1].open().await.unwrap();
    let id = NodeId::new(2);
    let address = cluster.servers[1].address();
    change(&cluster, MembershipChange::AddLearner { id, address }).await;
    cluster.servers[1].ready().await.unwrap();
    let replacing = None;
    change(&cluster, MembershipChange::Promote { id, replacing }).await;
    wait_until_visible(&cluster.servers[1], "/alone").await;
    let store = cluster.servers[1].metadata();
    eventually("the new member is a voter", async || {
        (store.membership().voters.len() == 2).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_removed_while_it_was_down_reports_its_removal_on_restart() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    cluster.add_server(2);
    cluster.servers[1].open().await.unwrap();
    let id = NodeId::new(2);
    let address = cluster.servers[1].address();
    change(&cluster, MembershipChange::AddLearner { id, address }).await;
    cluster.servers[1].ready().await.unwrap();
    Client::for_cluster(&cluster).mkdir("/a").await;
    wait_until_visible(&cluster.servers[1], "/a").await;
    cluster.servers[1].stop().await;
    change(&cluster, MembershipChange::Remove { id }).await;
    cluster.servers[1].open().await.unwrap();
    let error = cluster.servers[1].ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert!(error.to_string().contains("was removed"), "{error}");
    cluster.stop_all().await;
}
