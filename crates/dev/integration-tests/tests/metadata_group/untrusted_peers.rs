//! Tests that a metadata server rejects Raft RPCs from a peer that does not have the cluster key.

use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as raft;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_testkit::test_cluster::TestCluster;
use arustio_testkit::test_cluster::eventually;
use arustio_types::ErrorKind;
use futures::stream;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::metadata_group::client::Client;

async fn connect(address: &str) -> RaftServiceClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    RaftServiceClient::new(endpoint.connect().await.unwrap())
}

fn assert_unauthenticated<T>(response: Result<Response<T>, Status>) {
    let Err(status) = response else {
        panic!("the server accepted a request from an unauthenticated peer");
    };
    assert_eq!(
        Failure::from(&status).kind,
        ErrorKind::Unauthenticated,
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_impersonates_a_member_without_the_key_is_rejected() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let address = cluster.servers[leader].address();
    let leader_store = cluster.servers[leader].metadata();
    let identity = leader_store.identity();
    // The members change the membership themselves, until each has reported its feature level.
    eventually(async || {
        (leader_store.membership().levels.len() == 3)
            .then_some(())
            .ok_or("unbound")
    })
    .await;
    let before = leader_store.membership();
    // Every field of a member's identity is available to any user.
    let from = Some(raft::Peer {
        cluster: Some(identity.cluster.get().into()),
        incarnation: identity.incarnation.get(),
        member: cluster.servers[follower].member_id(),
    });
    let mut client = connect(&address).await;
    let hello = raft::HelloRequest {
        protocol: u32::MAX,
        member: cluster.servers[follower].member_id(),
    };
    assert_unauthenticated(client.hello(hello).await);
    let bind = raft::BindMemberRequest {
        from,
        instance: Some(99.into()),
        address: "127.0.0.1:1".to_owned(),
        level: 1,
    };
    assert_unauthenticated(client.bind_member(bind).await);
    let messages = raft::SendMessagesRequest {
        from,
        to: identity.member.get(),
        messages: vec![b"\x08\x12".to_vec().into()],
        address: "127.0.0.1:1".to_owned(),
    };
    assert_unauthenticated(client.send_messages(stream::iter([messages])).await);
    let header = raft::SnapshotHeader {
        from,
        to: identity.member.get(),
        ..raft::SnapshotHeader::default()
    };
    let header = raft::InstallSnapshotRequest {
        kind: Some(raft::install_snapshot_request::Kind::Header(header)),
    };
    assert_unauthenticated(client.install_snapshot(stream::iter([header])).await);
    assert_eq!(leader_store.membership(), before);
    Client::for_cluster(&cluster).mkdir("/still").await;
    cluster.stop_all().await;
}
