//! How a cluster begins, and who cannot take part.

use arustio_server::{Engine, Server};
use arustio_testkit::test_cluster::{TestCluster, free_address};
use arustio_types::meta::{Consistency, QueryResponse};
use arustio_types::{Classify as _, ErrorKind};

use crate::client::{Client, eventually, query, readyz, sees, stat};

#[tokio::test(flavor = "multi_thread")]
async fn three_servers_found_one_cluster_and_all_of_them_answer() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::of(&cluster).mkdir("/a/b").await;
    let identity = cluster.servers[0].metadata().identity().cluster;
    for member in &cluster.servers {
        assert_eq!(member.metadata().identity().cluster, identity);
        let answer = query(&member.address(), stat("/a/b"), Consistency::Linearizable).await;
        assert!(matches!(answer.unwrap(), QueryResponse::Status(_)));
        let members = member.metadata().membership();
        assert_eq!(members.voters.len(), 3);
        assert!(members.members.values().all(|info| info.instance != 0));
        let ready = readyz(member.server()).await;
        assert_eq!(ready.status, 200, "{ready:?}");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn founding_waits_for_all_and_says_for_whom() {
    let mut cluster = TestCluster::group(3, |_| ()).await;
    cluster.servers[0].open().await.unwrap();
    cluster.servers[1].open().await.unwrap();
    let first = cluster.servers[0].server();
    let missing = format!("member 3 at {}", cluster.servers[2].address());
    eventually("it says who is missing", async || {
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
    for at in 0..3 {
        cluster.servers[at].ready().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_member_is_refused_and_told_what_to_do() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let at = cluster.follower().await;
    cluster.servers[at].stop().await;
    cluster.servers[at].wipe();
    cluster.servers[at].open().await.unwrap();
    let error = cluster.servers[at].ready().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let number = cluster.servers[at].member_id();
    let told = format!("arustio admin raft remove {number}");
    assert!(error.to_string().contains(&told), "{error}");
    // The others go on.
    cluster.servers[at].stop().await;
    Client::of(&cluster).mkdir("/still").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_log_alone_is_gone_is_refused() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let at = cluster.follower().await;
    cluster.servers[at].stop().await;
    cluster.servers[at].engine = Engine::retained();
    cluster.servers[at].open().await.unwrap();
    let error = cluster.servers[at].ready().await.unwrap_err().to_string();
    assert!(error.contains("is gone, and with it its votes"), "{error}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_another_cluster_key_is_refused() {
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
    assert!(error.to_string().contains("another cluster key"), "{error}");
    cluster.servers[2].stop().await;
    // With the right one it is taken.
    cluster.servers[2].open().await.unwrap();
    for at in 0..3 {
        cluster.servers[at].ready().await.unwrap();
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_key_and_another_members_folder_are_refused_at_once() {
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
async fn a_server_without_a_majority_waits_says_so_and_can_be_stopped() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    Client::of(&cluster).mkdir("/before").await;
    cluster.stop_all().await;
    cluster.servers[0].open().await.unwrap();
    let server = cluster.servers[0].server();
    let missing = format!("member 2 at {}", cluster.servers[1].address());
    eventually("it says who is missing", async || {
        let ready = readyz(server).await;
        let told = ["2 of its 3 voters", &missing];
        let tells = told.iter().all(|words| ready.text.contains(words));
        (ready.status == 503 && tells).then_some(())
    })
    .await;
    cluster.servers[0].stop().await;
    cluster.start_all().await;
    sees(&cluster.servers[0], "/before").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_is_alone_needs_no_list_and_no_key() {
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
    // Moved, it is bound to its new address.
    config.server.listen = free_address();
    let server = Server::start(config.clone().validate().unwrap(), engine)
        .await
        .unwrap();
    let store = server.metadata().unwrap();
    eventually("it is bound to its new address", async || {
        let members = store.membership();
        let info = members.members.values().next()?;
        (info.address == config.server.listen).then_some(())
    })
    .await;
    server.stop().await;
}
