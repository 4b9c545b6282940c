//! Tests of cluster bootstrap, and of the cases in which a server is not allowed to join.

use arustio_server::{Engine, Server};
use arustio_testkit::test_cluster::{TestCluster, free_address};
use arustio_types::meta::{Consistency, QueryResponse};
use arustio_types::{Classify as _, ErrorKind};

use crate::metadata_group::client::{Client, eventually, query, readyz, stat, wait_until_visible};

#[tokio::test(flavor = "multi_thread")]
async fn three_servers_bootstrap_one_cluster_and_all_serve_reads() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/a/b").await;
    let identity = cluster.servers[0].metadata().identity().cluster;
    for member in &cluster.servers {
        assert_eq!(member.metadata().identity().cluster, identity);
        let response = query(&member.address(), stat("/a/b"), Consistency::Linearizable).await;
        assert!(matches!(response.unwrap(), QueryResponse::Status(_)));
        let members = member.metadata().membership();
        assert_eq!(members.voters.len(), 3);
        assert!(members.members.values().all(|info| info.instance != 0));
        let ready = readyz(member.server()).await;
        assert_eq!(ready.status, 200, "{ready:?}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_waits_for_all_members_and_reports_the_missing_ones() {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    cluster.servers[0].open().await.unwrap();
    cluster.servers[1].open().await.unwrap();
    let first = cluster.servers[0].server();
    let missing = format!("member 3 at {}", cluster.servers[2].address());
    eventually("the server reports the missing member", async || {
        let waiting = first.waiting().unwrap_or_default();
        (waiting.contains(&missing) && !waiting.contains("member 2")).then_some(())
    })
    .await;
    let ready = readyz(first).await;
    assert_eq!(ready.status, 503, "{ready:?}");
    assert!(ready.text.contains(&missing), "{ready:?}");
    let address = &cluster.servers[0].address();
    let early = query(address, stat("/"), Consistency::Linearizable).await;
    let failure = early.unwrap_err();
    assert_eq!(failure.kind, ErrorKind::Unavailable);
    assert!(failure.message.contains(&missing), "{failure}");
    cluster.servers[2].open().await.unwrap();
    for server in &mut cluster.servers {
        server.ready().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_is_rejected_with_recovery_instructions() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let index = cluster.follower().await;
    cluster.servers[index].stop().await;
    cluster.servers[index].wipe();
    cluster.servers[index].open().await.unwrap();
    let error = cluster.servers[index].ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let member_id = cluster.servers[index].member_id();
    let expected_text = format!("arustio admin raft remove {member_id}");
    assert!(error.to_string().contains(&expected_text), "{error}");
    // The remaining members stay available.
    cluster.servers[index].stop().await;
    Client::for_cluster(&cluster).mkdir("/still").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_only_its_raft_log_is_rejected() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let index = cluster.follower().await;
    cluster.servers[index].stop().await;
    cluster.servers[index].engine = Engine::retained();
    cluster.servers[index].open().await.unwrap();
    let error = cluster.servers[index]
        .ready()
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("is missing, including its votes"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_different_cluster_key_is_rejected() {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    let home = tempfile::tempdir().unwrap();
    let other = home.path().join("other.key");
    arustio_server::data_dir::create_key_file(&other).unwrap();
    cluster.servers[0].open().await.unwrap();
    cluster.servers[1].open().await.unwrap();
    let mut config = cluster.servers[2].config.clone();
    config.cluster.key_file = Some(other);
    cluster.servers[2].open_with(config).await.unwrap();
    let error = cluster.servers[2].ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    assert!(
        error.to_string().contains("a different cluster key"),
        "{error}"
    );
    cluster.servers[2].stop().await;
    // With the correct key, the member is accepted.
    cluster.servers[2].open().await.unwrap();
    for server in &mut cluster.servers {
        server.ready().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_key_or_data_dir_of_another_member_fails_at_startup() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    cluster.servers[2].stop().await;
    let mut config = cluster.servers[2].config.clone();
    config.cluster.key_file = Some("/nowhere/cluster.key".into());
    let error = cluster.servers[2]
        .open_with(config)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("--make-key"), "{error}");
    let mut config = cluster.servers[2].config.clone();
    config.cluster.member = Some(5);
    let error = cluster.servers[2]
        .open_with(config)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("belongs to member 3"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_a_quorum_reports_that_it_waits_and_can_be_stopped() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::for_cluster(&cluster).mkdir("/before").await;
    cluster.stop_all().await;
    cluster.servers[0].open().await.unwrap();
    let server = cluster.servers[0].server();
    let missing = format!("member 2 at {}", cluster.servers[1].address());
    eventually("the server reports the missing member", async || {
        let ready = readyz(server).await;
        let expected_text = ["2 of its 3 voters", &missing];
        let has_all_text = expected_text.iter().all(|text| ready.text.contains(text));
        (ready.status == 503 && has_all_text).then_some(())
    })
    .await;
    cluster.servers[0].stop().await;
    cluster.start_all().await;
    wait_until_visible(&cluster.servers[0], "/before").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_server_needs_no_member_list_and_no_cluster_key() {
    let cluster = TestCluster::group(1, |_| ()).await;
    let mut config = cluster.servers[0].config.clone();
    config.cluster.members.clear();
    config.cluster.member = None;
    config.cluster.key_file = None;
    let engine = cluster.servers[0].engine.clone();
    let server = Server::start(config.clone().validate().unwrap(), engine.clone())
        .await
        .unwrap();
    let members = server.metadata().unwrap().membership();
    let info = members.members.values().next().unwrap().clone();
    assert_eq!(info.address, cluster.servers[0].address());
    assert_ne!(info.instance, 0);
    server.stop().await;
    // After a restart on a different address, the server updates its address in the membership.
    config.server.listen = free_address();
    let server = Server::start(config.clone().validate().unwrap(), engine)
        .await
        .unwrap();
    let store = server.metadata().unwrap();
    eventually("the membership has the server's new address", async || {
        let members = store.membership();
        let info = members.members.values().next()?;
        (info.address == config.server.listen).then_some(())
    })
    .await;
    server.stop().await;
}
