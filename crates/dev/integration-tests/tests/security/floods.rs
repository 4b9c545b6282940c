//! Users who try to exhaust a server's audit log or memory.

use std::fs;

use arustio_proto::cluster::v1::{JoinRequest, JoinResponse};
use arustio_proto::convert::{MAX_REQUESTS_PER_BATCH, encode_command_with_secrets};
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::meta::v1::store_access_service_client::StoreAccessServiceClient;
use arustio_proto::node::v1::IssueBlockTokenRequest;
use arustio_proto::node::v1::block_token_service_client::BlockTokenServiceClient;
use arustio_testkit::s3::Profile;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, eventually, p, with_timeout};
use arustio_transport::net::{self, Channel};
use arustio_types::access::Access;
use arustio_types::meta::command::RenameArgs;
use arustio_types::meta::{Command, RequestContext};
use arustio_types::{ByteSize, ErrorKind, SystemClock, WallClock as _};
use futures::future::{join_all, select_all};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::security::readers::user;
use crate::security::users::channel_to;

fn channel(cluster: &TestCluster, token: &str) -> Channel {
    channel_to(&cluster.servers[0].address(), &cluster.config_as(token))
}

/// Causes at least 384 KiB of audit records with commands that fail, because their session does not exist.
async fn flood_with_commands(channel: Channel) {
    let mut service = MetadataServiceClient::new(channel);
    let hello = service.hello(wire::HelloRequest::current()).await;
    let hello = hello.unwrap().into_inner();
    let context = RequestContext {
        now: SystemClock.now(),
        ..RequestContext::default()
    };
    let command = Command::Rename(RenameArgs {
        from: p(&format!("/{}", "\"".repeat(250)).repeat(9)),
        to: p("/data/b"),
        replace: false,
        write_id: arustio_types::content::WriteId::new(1),
        proofs: Vec::new(),
        guards: Vec::new(),
        keep_parent: None,
        may_queue: false,
    });
    let request = wire::ProposeRequest {
        context: Some(wire::RequestContext {
            cluster: hello.cluster,
            incarnation: hello.incarnation,
            session: 999,
            sequence: 1,
            ..(&context).into()
        }),
        command: encode_command_with_secrets(&command).into(),
        more: Vec::new(),
    };
    let batch = wire::ProposeRequest {
        more: vec![request.clone(); MAX_REQUESTS_PER_BATCH - 1],
        ..request
    };
    for _ in 0..test_size(3, 8) {
        service.propose(batch.clone()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_displace_the_audit_records_of_a_higher_privilege() {
    for access in [None, Some(Access::Read), Some(Access::Write)] {
        let (mut cluster, root) = TestCluster::mounted_with(Profile::Aws, |config| {
            (config.audit.file_size, config.audit.rotated_files) = (ByteSize::kib(256), 1);
        })
        .await;
        root.create_dir("/data/evidence").await.unwrap();
        let token = cluster.add_user("mallory", false, &[]).await;
        if let Some(access) = access {
            cluster.grant("mallory", "/data", access).await;
        }
        flood_with_commands(channel(&cluster, &token)).await;
        // Each record has over 100 bytes, so these exceed their share of the main file.
        let mut block_tokens = BlockTokenServiceClient::new(channel(&cluster, &token));
        for _ in 0..330 {
            let request = IssueBlockTokenRequest::default();
            block_tokens.issue_block_token(request).await.unwrap();
        }
        cluster.stop_all().await;

        let dir = cluster.servers[0].data_dir();
        let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
        let main = read("audit.log");
        let admin = read("audit.log.admin");
        assert!(admin.contains("user.add") && !admin.contains("rename"));
        let outcome = access.map_or("denied", |_| "failed");
        assert!(main.contains(&format!(r#""outcome":"{outcome}""#)));
        let is_writer = access == Some(Access::Write);
        assert_eq!(main.contains("/data/evidence"), !is_writer, "{access:?}");
        let overflow = match access {
            None => read("audit.log.denials"),
            Some(_) => read("audit.log.reads"),
        };
        assert!(overflow.contains("block_token.issue"), "{access:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_and_nested_lists_are_rejected_before_a_request_is_decoded() {
    let (cluster, _root) = TestCluster::mounted().await;
    let channel = channel(
        &cluster,
        &user(&cluster, "ann", "/data", Access::Read).await,
    );
    let mut metadata = MetadataServiceClient::new(channel.clone());
    let assert_exceeds = |status: tonic::Status, field: &str| {
        let failure = Failure::from(status);
        assert_eq!(failure.kind, ErrorKind::InvalidArgument, "{failure}");
        let expected = format!("elements in `{field}`");
        assert!(failure.message.contains(&expected), "{failure}");
    };
    let batch = |more| wire::ProposeRequest {
        more,
        ..Default::default()
    };
    let flat = |count| batch(vec![batch(Vec::new()); count]);
    metadata
        .propose(flat(MAX_REQUESTS_PER_BATCH - 1))
        .await
        .unwrap();
    for request in [flat(MAX_REQUESTS_PER_BATCH), batch(vec![flat(8); 8])] {
        assert_exceeds(metadata.propose(request).await.unwrap_err(), "more");
    }
    let stat = wire::query::Kind::Stat(wire::QueryStat {
        guards: vec![wire::Guard::default(); 100_000],
        ..Default::default()
    });
    let query = wire::QueryRequest {
        more: vec![wire::Query { kind: Some(stat) }],
        ..Default::default()
    };
    assert_exceeds(metadata.query(query).await.unwrap_err(), "guards");
    let request = wire::SyncRequest {
        listed_ranges: vec![wire::ListedRange::default(); 100_000],
        ..Default::default()
    };
    let acquire_sync_lock = wire::AcquireSyncLockRequest {
        request: Some(request),
        caller: None,
    };
    assert_exceeds(
        metadata
            .acquire_sync_lock(acquire_sync_lock)
            .await
            .unwrap_err(),
        "listed_ranges",
    );
    let objects = vec![wire::ObjectToSign::default(); 100_000];
    let mut store_access = StoreAccessServiceClient::new(channel);
    let signed = store_access.sign_reads(wire::SignReadsRequest { objects });
    assert_exceeds(signed.await.unwrap_err(), "objects");
}

#[tokio::test]
async fn the_server_limits_the_streams_of_a_connection() {
    let cluster = TestCluster::start().await;
    let server = &cluster.servers[0];
    let mut socket = TcpStream::connect(server.address()).await.unwrap();
    // The connection preface of RFC 9113, with an empty SETTINGS frame.
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    socket.write_all(preface).await.unwrap();
    let mut header = [0; 9];
    socket.read_exact(&mut header).await.unwrap();
    let mut settings = vec![0; header[2].into()];
    socket.read_exact(&mut settings).await.unwrap();
    let limit = 256_u32;
    let max_concurrent_streams = [&[0, 3], &limit.to_be_bytes()[..]].concat();
    assert!(
        settings
            .chunks(6)
            .any(|setting| setting == max_concurrent_streams),
        "{settings:?}"
    );
}

#[tokio::test]
async fn an_anonymous_peer_cannot_hold_many_requests_open() {
    let cluster = TestCluster::start().await;
    let channel = crate::security::users::anonymous_channel(&cluster);
    let hold_open = |_| {
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        Box::pin(async move {
            grpc.ready().await.unwrap();
            grpc.client_streaming(
                tonic::Request::new(futures::stream::pending()),
                "/arustio.cluster.v1.ClusterService/Join".parse().unwrap(),
                ProstCodec::<JoinRequest, JoinResponse>::default(),
            )
            .await
        })
    };
    let (first, ..) = select_all((0..50).map(hold_open)).await;
    let failure = Failure::from(&first.unwrap_err());
    assert!(failure.message.contains("too many anonymous"), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_at_the_request_limit_retries_and_others_are_served() {
    let (cluster, _root) = TestCluster::mounted().await;
    let eve = user(&cluster, "eve", "/data", Access::Write).await;
    let ann = user(&cluster, "ann", "/data", Access::Write).await;
    let own_client = cluster.connect_as(&eve).await;
    let unread = fill_request_limit(&cluster, &[eve]).await;
    let other = cluster.connect_as(&ann).await;
    other.create_dir("/data/ann").await.unwrap();
    cluster.admin().health().await.unwrap();
    let retries = own_client.metadata_retries();
    let stop_after_a_retry = async {
        let has_retried = || own_client.metadata_retries() > retries;
        eventually(async || has_retried().then_some(()).ok_or("no retry")).await;
        drop(unread);
    };
    let (created, ()) = tokio::join!(own_client.create_dir("/data/eve"), stop_after_a_retry);
    created.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn all_users_without_grants_share_one_limit() {
    let cluster = TestCluster::start().await;
    let first = cluster.add_user("first", false, &[]).await;
    let second = cluster.add_user("second", false, &[]).await;
    fill_request_limit(&cluster, &[first, second]).await;
}

/// Sends over 3,000 requests with alternating `tokens`, checks that exactly 3,000 are accepted, and
/// returns their unread responses.
async fn fill_request_limit(
    cluster: &TestCluster,
    tokens: &[String],
) -> Vec<tonic::Response<tonic::Streaming<()>>> {
    // Without a window, the server can send only the headers of a response.
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.servers[0].address()));
    let endpoint = endpoint.unwrap().initial_stream_window_size(0);
    let hold_response = async |channel: Channel| {
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.unwrap();
        let path = "/arustio.users.v1.UserService/WhoAmI".parse().unwrap();
        let codec = ProstCodec::<(), ()>::default();
        grpc.server_streaming(tonic::Request::new(()), path, codec)
            .await
    };
    let mut unread = Vec::new();
    let mut tokens = tokens.iter().cycle();
    while unread.len() < 3_000 {
        let channel = net::channel(
            &endpoint,
            &cluster
                .config_as(tokens.next().unwrap())
                .credentials()
                .unwrap(),
        );
        let requests = vec![channel; 240].into_iter().map(&hold_response);
        for response in with_timeout(join_all(requests)).await {
            match response.map_err(Failure::from) {
                Ok(response) => unread.push(response),
                Err(failure) => assert!(failure.overloaded && unread.len() > 2_000, "{failure}"),
            }
        }
    }
    assert_eq!(unread.len(), 3_000);
    unread
}
