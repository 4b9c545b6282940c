//! Members that come and go.

use std::time::Duration;

use arustio_meta::StoreError;
use arustio_meta::consensus::MembershipChange;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestCluster};
use arustio_types::{Classify as _, ErrorKind, NodeId};

use crate::client::{Client, eventually, forgetful, sees};

const CHANGE: Duration = Duration::from_secs(5);

/// Changes the group at its leader; what cannot be done yet is tried again.
async fn change(cluster: &TestCluster, change: MembershipChange) {
    eventually("the group changes", async || {
        let store = cluster.servers[cluster.leader().await].metadata();
        match store.change_membership(change.clone(), CHANGE).await {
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
async fn a_fourth_joins_learns_by_a_snapshot_and_replaces_another() {
    let mut cluster = TestCluster::group(3, forgetful).await;
    cluster.start_all().await;
    let mut client = Client::of(&cluster);
    for number in 0..200 {
        client.mkdir(&format!("/early/{number}")).await;
    }

    // It waits, and says which command makes it a member.
    cluster.add_server(4);
    cluster.servers[3].open().await.unwrap();
    let address = cluster.servers[3].address();
    let joiner = cluster.servers[3].server();
    let command = format!("arustio admin raft add 4 {address}");
    eventually("it says how it becomes a member", async || {
        joiner.waiting().filter(|text| text.contains(&command))
    })
    .await;

    let id = NodeId::new(4);
    change(&cluster, MembershipChange::AddLearner { id, address }).await;
    cluster.servers[3].ready().await.unwrap();
    sees(&cluster.servers[3], "/early/199").await;
    let store = cluster.servers[3].metadata();
    eventually("it is a learner, bound to its folder", async || {
        let members = store.membership();
        let bound = members.members.get(&id)?.instance != 0;
        (bound && members.learners.contains(&id)).then_some(())
    })
    .await;

    // It replaces a follower, which ends and is told why.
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
    sees(&cluster.servers[3], "/late").await;

    // It does not come back under its number, with its old folder or an empty one.
    cluster.servers[old].open().await.unwrap();
    let error = cluster.servers[old].server().failed();
    let error = tokio::time::timeout(HANG_TIMEOUT, error).await.unwrap();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    cluster.servers[old].stop().await;
    cluster.servers[old].wipe();
    cluster.servers[old].open().await.unwrap();
    let error = cluster.servers[old].ready().await.unwrap_err();
    assert!(error.to_string().contains("never comes back"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_one_grows() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    Client::of(&cluster).mkdir("/alone").await;
    cluster.add_server(2);
    cluster.servers[1].open().await.unwrap();
    let (id, address) = (NodeId::new(2), cluster.servers[1].address());
    change(&cluster, MembershipChange::AddLearner { id, address }).await;
    cluster.servers[1].ready().await.unwrap();
    let replacing = None;
    change(&cluster, MembershipChange::Promote { id, replacing }).await;
    sees(&cluster.servers[1], "/alone").await;
    let store = cluster.servers[1].metadata();
    eventually("it votes", async || {
        (store.membership().voters.len() == 2).then_some(())
    })
    .await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_a_vote_that_was_removed_while_it_was_away_is_told() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    cluster.add_server(2);
    cluster.servers[1].open().await.unwrap();
    let (id, address) = (NodeId::new(2), cluster.servers[1].address());
    change(&cluster, MembershipChange::AddLearner { id, address }).await;
    cluster.servers[1].ready().await.unwrap();
    Client::of(&cluster).mkdir("/a").await;
    sees(&cluster.servers[1], "/a").await;
    cluster.servers[1].stop().await;
    change(&cluster, MembershipChange::Remove { id }).await;
    cluster.servers[1].open().await.unwrap();
    let error = cluster.servers[1].ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
    assert!(error.to_string().contains("was removed"), "{error}");
    cluster.stop_all().await;
}
