//! Whoever reaches the port of a metadata server, and does not have the cluster key.

use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as raft;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_testkit::test_cluster::TestCluster;
use arustio_types::ErrorKind;
use futures::stream;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::client::Client;

async fn connect(address: &str) -> RaftServiceClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    RaftServiceClient::new(endpoint.connect().await.unwrap())
}

fn refused<T>(answer: Result<Response<T>, Status>) {
    let Err(status) = answer else {
        panic!("a stranger was listened to");
    };
    assert_eq!(
        Failure::from(&status).kind,
        ErrorKind::Unauthenticated,
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn who_only_says_that_it_is_a_member_is_not_listened_to() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let address = cluster.servers[leader].address();
    let own = cluster.servers[leader].metadata();
    let (identity, before) = (own.identity(), own.membership());
    // Everything that a member says of itself is known to whoever asks for it.
    let from = Some(raft::Peer {
        cluster: Some(identity.cluster.get().into()),
        incarnation: identity.incarnation.get(),
        group: 0,
        member: cluster.servers[follower].member_id(),
    });
    let mut client = connect(&address).await;
    let hello = raft::HelloRequest {
        protocol: 2,
        member: cluster.servers[follower].member_id(),
        challenge: vec![7; 32].into(),
        ..raft::HelloRequest::default()
    };
    let said = client.hello(hello.clone()).await.unwrap().into_inner();
    // The proof of the other side is none of this one, nor is it one elsewhere.
    let mirrored = raft::ProveRequest {
        proof: said.proof,
        challenge: hello.challenge,
    };
    refused(client.prove(mirrored.clone()).await);
    refused(connect(&address).await.prove(mirrored).await);
    let bind = raft::BindRequest {
        from,
        instance: Some(99.into()),
        address: "127.0.0.1:1".to_owned(),
        level: 1,
    };
    refused(client.bind(bind).await);
    let messages = raft::MessagesRequest {
        from,
        to: identity.member.get(),
        messages: vec![b"\x08\x12".to_vec().into()],
        address: "127.0.0.1:1".to_owned(),
    };
    refused(client.messages(stream::iter([messages])).await);
    let header = raft::SnapshotHeader {
        from,
        to: identity.member.get(),
        ..raft::SnapshotHeader::default()
    };
    let header = raft::SnapshotRequest {
        kind: Some(raft::snapshot_request::Kind::Header(header)),
    };
    refused(client.snapshot(stream::iter([header])).await);
    assert_eq!(own.membership(), before);
    Client::of(&cluster).mkdir("/still").await;
    cluster.stop_all().await;
}
