//! Access tokens, the RPC table, and authentication of forwarded requests.

use std::time::Duration;

use arustio_admin::{Admin, NewUser};
use arustio_client::{Builder, CallerIdentity, ClientConfig, FsError};
use arustio_proto::admin::v1::admin_service_client::AdminServiceClient;
use arustio_proto::admin::v1::{
    BackUpStateRequest, CreateSnapshotRequest, CreateSnapshotResponse, VerifyStateRequest,
};
use arustio_proto::failure::Failure;
use arustio_proto::forwarding::FORWARDED_CALLER;
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_proto::users::v1::WhoAmIRequest;
use arustio_proto::users::v1::user_service_client::UserServiceClient;
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{TestCluster, eventually, p, with_timeout};
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_types::access::{Access, Authority};
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::token::{BearerToken, CaFingerprint, METADATA_NAME};
use arustio_types::{ByteSize, ErrorKind};
use futures::channel::oneshot;
use futures::future::try_join_all;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::sleep;
use tonic::Request;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

const HOUR: Duration = Duration::from_secs(3_600);
/// A delay after which the server checks a running request again.
const REVALIDATION_DELAY: Duration = Duration::from_millis(100);

fn endpoint(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).unwrap()
}

/// Returns a connection to the server at `index` that authenticates as specified in `config`.
fn channel(cluster: &TestCluster, index: usize, config: &ClientConfig) -> Channel {
    channel_to(&cluster.servers[index].address(), config)
}

pub(crate) fn channel_to(address: &str, config: &ClientConfig) -> Channel {
    net::channel(&endpoint(address), &config.credentials().unwrap())
}

/// Returns a TLS channel to the first server that adds no token to its requests.
pub(crate) fn anonymous_channel(cluster: &TestCluster) -> Channel {
    let local = cluster.client_config().credentials().unwrap();
    let trust = local.trust().unwrap();
    let credentials = Credentials::from_trust(METADATA_NAME, move || trust.clone());
    net::channel(&endpoint(&cluster.servers[0].address()), &credentials)
}

/// Sends `token` over TLS without the checks of the client library, and returns the user's name.
pub(crate) async fn present(cluster: &TestCluster, token: &str) -> Result<String, Failure> {
    let channel = anonymous_channel(cluster);
    let response = UserServiceClient::new(channel)
        .who_am_i(bearer(token))
        .await?;
    Ok(response.into_inner().principal.unwrap().user)
}

fn bearer(token: &str) -> Request<WhoAmIRequest> {
    let mut request = Request::new(WhoAmIRequest {});
    let header = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", header);
    request
}

pub(crate) async fn whoami(config: ClientConfig) -> Result<CallerIdentity, FsError> {
    let client = Builder::isolated().config(config).connect().await?;
    client.whoami().await
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, FsError>, expected: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    assert!(error.to_string().contains(expected), "{error}");
}

/// Sends a stat of `/data` that states the identity of the server itself. Retries only while the
/// server reports that it cannot serve the request.
async fn stat(channel: &Channel, consistency: Consistency) -> Result<QueryResponse, Failure> {
    let query = Query::Stat {
        path: p("/data"),
        guards: Vec::new(),
        headers: false,
    };
    let request = meta::QueryRequest {
        consistency: Some((&consistency).into()),
        query: Some((&query).into()),
        principal: Some((&Principal::default()).into()),
        ..meta::QueryRequest::default()
    };
    let response = eventually(async || {
        let mut service = MetadataServiceClient::new(channel.clone());
        match service.query(request.clone()).await.map_err(Failure::from) {
            Err(failure) if failure.kind == ErrorKind::Unavailable => Err(failure),
            result => Ok(result),
        }
    });
    let result = response.await?.into_inner().result;
    Ok(result.unwrap().try_into().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_grants_take_effect_immediately_on_every_server() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let root = cluster.client().await;
    let mounted = cluster.mount(&root, "/data", "s3://test-bucket").await;
    mounted.unwrap();
    for index in 0..3 {
        for consistency in [Consistency::Stale, Consistency::Linearizable] {
            let token = cluster.add_user("ann", false, &[]).await;
            let channel = channel(&cluster, index, &cluster.config_as(&token));
            let hidden = stat(&channel, consistency).await.unwrap();
            assert!(!matches!(hidden, QueryResponse::Status(_)), "{hidden:?}");
            cluster.grant("ann", "/data", Access::Read).await;
            let visible = stat(&channel, consistency).await.unwrap();
            assert!(matches!(visible, QueryResponse::Status(_)), "{visible:?}");
            cluster.admin().remove_user("ann").await.unwrap();
            let failure = stat(&channel, consistency).await.unwrap_err();
            assert_eq!(failure.kind, ErrorKind::Unauthenticated, "{failure}");
        }
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_leader_a_token_gets_only_the_member_list() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let token = cluster.add_user("ops", true, &[]).await;
    let survivor = cluster.follower().await;
    let channel = channel(&cluster, survivor, &cluster.config_as(&token));
    stat(&channel, Consistency::Stale).await.unwrap();
    for index in (0..3).filter(|index| *index != survivor) {
        cluster.servers[index].stop().await;
    }
    let mut service = AdminServiceClient::new(channel);
    let request = VerifyStateRequest {
        member: cluster.servers[survivor].member_id(),
        ..VerifyStateRequest::default()
    };
    // The survivor may be the leader until it notices that it has lost its quorum.
    let failure = eventually(async || match service.clone().verify_state(request).await {
        Err(status) if Failure::from(&status).not_leader => Ok(Failure::from(status)),
        _ => Err("the request is admitted"),
    });
    let failure = failure.await;
    assert!(failure.message.contains("cannot verify"), "{failure}");
    let group = service.get_group(arustio_proto::admin::v1::GetGroupRequest {});
    assert_eq!(group.await.unwrap().into_inner().members.len(), 3);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whoami_lists_the_grants_of_the_user_and_its_groups() {
    let (cluster, root) = TestCluster::mounted().await;
    let token = cluster.add_user("ann", false, &["ml"]).await;
    cluster.add_user("bob", false, &[]).await;
    for (name, access) in [
        ("ann", Access::Read),
        ("group:ml", Access::Write),
        ("bob", Access::Read),
    ] {
        cluster.grant(name, "/data", access).await;
    }
    let identity = whoami(cluster.config_as(&token)).await.unwrap();
    assert_eq!((identity.user.as_str(), identity.admin), ("ann", false));
    let grants = identity.grants.iter();
    let grants: Vec<_> = grants.map(|grant| grant.grantee.to_string()).collect();
    assert_eq!(grants, ["ann", "group:ml"]);
    assert_eq!(cluster.admin().grants().await.unwrap().len(), 3);
    let identity = root.whoami().await.unwrap();
    assert_eq!(identity.authority, Authority::System);
    assert!(identity.admin);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_bad_token_gets_its_own_error() {
    let (cluster, other) = tokio::join!(TestCluster::start(), TestCluster::start());
    let token = cluster.add_user("ann", false, &[]).await;
    assert_eq!(present(&cluster, &token).await.unwrap(), "ann");
    let user = NewUser::new("brief").token_lifetime(Duration::from_millis(1));
    let expired = cluster.admin().add_user(&user).await.unwrap().unwrap();
    sleep(Duration::from_millis(5)).await;
    let foreign = other.add_user("ann", true, &[]).await;
    let mut guessed: BearerToken = token.parse().unwrap();
    *guessed.body.last_mut().unwrap() ^= 1;
    let mut short = guessed.clone();
    (short.ca, short.body) = (CaFingerprint([0; 32]), vec![1]);
    for (bad, expected) in [
        (expired.reveal(), "token of brief expired"),
        (&foreign, "another cluster"),
        (&guessed.reveal(), "revoked"),
        (&token[..token.len() - 2], "truncated"),
    ] {
        assert_rejected(whoami(cluster.config_as(bad)).await, expected);
        let failure = present(&cluster, bad).await.unwrap_err();
        assert!(failure.message.contains(expected), "{failure}");
    }
    for bad in ["", "x", "arustio_local_00", &short.reveal()] {
        let failure = present(&cluster, bad).await.unwrap_err();
        assert_eq!(failure.kind, ErrorKind::Unauthenticated, "{failure}");
    }
    let plaintext = net::channel(
        &endpoint(&cluster.servers[0].address()),
        &Credentials::none(),
    );
    let mut service = UserServiceClient::new(plaintext);
    let status = service.who_am_i(bearer(&token)).await.unwrap_err();
    assert_eq!(Failure::from(status).kind, ErrorKind::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_revokes_the_old_tokens_immediately_or_after_a_delay() {
    let cluster = TestCluster::start().await;
    let admin = cluster.admin();
    let rotate = async |keep_old| {
        let token = admin.rotate_token("ann", None, keep_old).await.unwrap();
        token.reveal().to_owned()
    };
    let first = cluster.add_user("ann", false, &[]).await;
    let second = rotate(HOUR).await;
    let old = whoami(cluster.config_as(&first)).await.unwrap();
    assert!(old.expires.is_some());
    let third = rotate(Duration::from_millis(1)).await;
    sleep(Duration::from_millis(5)).await;
    for old in [&first, &second] {
        assert_rejected(whoami(cluster.config_as(old)).await, "expired");
    }
    // A later rotation does not extend a token, and deletes those that have expired.
    rotate(HOUR).await;
    assert!(present(&cluster, &first).await.is_err());
    assert_eq!(admin.users().await.unwrap()[0].tokens.len(), 2);
    present(&cluster, &third).await.unwrap();
    let last = rotate(Duration::ZERO).await;
    assert_rejected(whoami(cluster.config_as(&third)).await, "revoked");
    present(&cluster, &last).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_reach_the_admin_rpcs() {
    let (cluster, _root) = TestCluster::mounted().await;
    for (name, is_admin) in [("ann", false), ("ops", true)] {
        let token = cluster.add_user(name, is_admin, &[]).await;
        let admin = Admin::new(&cluster.config_as(&token)).unwrap();
        let grantee = "ann".parse().unwrap();
        let path = p("/data");
        for result in [
            admin.group().await.map(drop),
            admin.snapshot().await.map(drop),
            admin.users().await.map(drop),
            admin.grants().await.map(drop),
            admin.add_user(&NewUser::new("new")).await.map(drop),
            admin.rotate_token("ann", None, HOUR).await.map(drop),
            admin.grant(&grantee, &path, Access::Write).await,
            admin.revoke(&grantee, &path).await,
            admin.remove_user("ann").await,
        ] {
            let expected = (!is_admin).then_some(ErrorKind::PermissionDenied);
            assert_eq!(
                result.as_ref().err().map(FsError::kind),
                expected,
                "{result:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_can_assert_a_caller() {
    let cluster = TestCluster::start().await;
    let token = cluster.add_user("ann", false, &[]).await;
    let mut service = UserServiceClient::new(channel(&cluster, 0, &cluster.config_as(&token)));
    service.who_am_i(WhoAmIRequest {}).await.unwrap();
    let mut request = Request::new(WhoAmIRequest {});
    let system =
        r#"{"authority":"System","user":"","groups":[],"peer":"10.0.0.1:1","verified":true}"#;
    let metadata = request.metadata_mut();
    metadata.insert(FORWARDED_CALLER, system.parse().unwrap());
    let failure = Failure::from(service.who_am_i(request).await.unwrap_err());
    assert!(
        failure.message.contains("only a metadata server"),
        "{failure}"
    );
}

/// Sends the headers of a request now, and a `CreateSnapshot` message when `release` completes.
async fn send_delayed(
    channel: Channel,
    path: &'static str,
    release: oneshot::Receiver<()>,
) -> Result<(), ErrorKind> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await.unwrap();
    let body = release
        .into_stream()
        .map(|_| CreateSnapshotRequest::default());
    let codec = ProstCodec::<_, CreateSnapshotResponse>::default();
    let response = grpc.client_streaming(Request::new(body), path.parse().unwrap(), codec);
    let response = with_timeout(response).await;
    response
        .map(drop)
        .map_err(|status| Failure::from(status).kind)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_rejected_before_its_body_and_checked_again_if_the_body_is_late() {
    const SNAPSHOT: &str = "/arustio.admin.v1.AdminService/CreateSnapshot";
    let cluster = TestCluster::start().await;
    let connect = async |name, is_admin| {
        let token = cluster.add_user(name, is_admin, &[]).await;
        channel(&cluster, 0, &cluster.config_as(&token))
    };
    let user = connect("ann", false).await;
    let admin = connect("ops", true).await;
    for (channel, path) in [
        (&user, SNAPSHOT),
        (&admin, "/arustio.admin.v1.AdminService/New"),
    ] {
        let (_never, release) = oneshot::channel();
        let result = send_delayed(channel.clone(), path, release).await;
        assert_eq!(result, Err(ErrorKind::PermissionDenied));
    }
    for (keep_old, expected) in [
        (HOUR, Ok(())),
        (Duration::ZERO, Err(ErrorKind::Unauthenticated)),
    ] {
        let (sender, release) = oneshot::channel();
        let rotate = async {
            sleep(REVALIDATION_DELAY).await;
            let root = cluster.admin();
            root.rotate_token("ops", None, keep_old).await.unwrap();
            sleep(REVALIDATION_DELAY).await;
            drop(sender);
        };
        let (result, ()) = tokio::join!(send_delayed(admin.clone(), SNAPSHOT, release), rotate);
        assert_eq!(result, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_when_its_administrator_is_removed() {
    let cluster = TestCluster::start_with(arustio_testkit::s3::Profile::Aws, |config| {
        config.metadata.raft.snapshot_rate = ByteSize::kib(64);
    })
    .await;
    // The backup has several chunks, and flow control stops it until the test reads them.
    let root = cluster.client().await;
    let tail = format!("/{}", "x".repeat(200)).repeat(4);
    let paths =
        (0..test_size(1_000, 2_000)).map(|number| root.create_dir_all(format!("/{number}{tail}")));
    try_join_all(paths).await.unwrap();
    let token = cluster.add_user("ops", true, &[]).await;
    let endpoint = endpoint(&cluster.servers[0].address()).initial_stream_window_size(16 << 10);
    let credentials = cluster.config_as(&token).credentials().unwrap();
    let mut service = AdminServiceClient::new(net::channel(&endpoint, &credentials));
    let response = service.back_up_state(BackUpStateRequest::default()).await;
    let mut stream = response.unwrap().into_inner();
    stream.message().await.unwrap().unwrap();
    cluster.admin().remove_user("ops").await.unwrap();
    sleep(REVALIDATION_DELAY).await;
    let status = loop {
        match stream.message().await {
            Ok(message) => assert!(message.is_some(), "the backup was completed"),
            Err(status) => break status,
        }
    };
    assert_eq!(Failure::from(status).kind, ErrorKind::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_has_at_most_32_groups_and_32_tokens() {
    let cluster = TestCluster::start().await;
    let admin = cluster.admin();
    let add = async |groups: usize| {
        let user = NewUser::new("ann").groups((0..groups).map(|number| format!("g{number}")));
        admin.add_user(&user).await
    };
    let error = add(33).await.unwrap_err();
    assert!(error.to_string().contains("at most 32 groups"), "{error}");
    let first = add(32).await.unwrap().unwrap();
    for _ in 1..32 {
        admin.rotate_token("ann", None, HOUR).await.unwrap();
    }
    let error = admin.rotate_token("ann", None, HOUR).await.unwrap_err();
    assert!(error.to_string().contains("at most 32 tokens"), "{error}");
    present(&cluster, first.reveal()).await.unwrap();
    admin
        .rotate_token("ann", None, Duration::ZERO)
        .await
        .unwrap();
}
