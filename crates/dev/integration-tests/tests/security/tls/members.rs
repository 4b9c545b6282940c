//! Mutual TLS between metadata servers.

use arustio_auth::ca::CertificateAuthority;
use arustio_auth::keys::{ClusterKey, KeyRing};
use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as raft;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_testkit::test_cluster::{HANG_TIMEOUT, TestServer, with_timeout};
use arustio_transport::credentials::Credentials;
use arustio_transport::net::{self, Channel};
use arustio_transport::tls::TlsError;
use arustio_types::token::{BLOCK_NAME, MEMBER_NAME, METADATA_NAME};
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::fixtures::{
    Identity, Impostor, certificate, endpoint, key_ring, local_token, self_signed, start, tls_of,
    unchecked, with_token,
};

async fn hello(server: &TestServer, credentials: &Credentials) -> Result<(), Failure> {
    send_hello(net::channel(&endpoint(&server.address()), credentials)).await
}

async fn send_hello(channel: Channel) -> Result<(), Failure> {
    let request = raft::HelloRequest {
        protocol: u32::MAX,
        member: 2,
    };
    RaftServiceClient::new(channel).hello(request).await?;
    Ok(())
}

/// Returns credentials that trust `server` as a member and present `identity`.
fn presenting(server: &TestServer, identity: Identity) -> Credentials {
    let trust = tls_of(server).member_credentials().trust().unwrap();
    let trust = trust.with_client_certificate(unchecked(identity));
    Credentials::from_trust(MEMBER_NAME, move || trust.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_certificate_from_the_member_ca_is_accepted_as_a_raft_peer() {
    let server = start(|_| ()).await;
    let tls = tls_of(&server);
    let now = SystemClock.now();
    let cluster_ca = tls.authority().unwrap();
    let member_ca = CertificateAuthority::member(&tls.keys().unwrap().ring().current);
    let wrong_key = CertificateAuthority::member(&key_ring(2).current);
    let genuine = || certificate(&member_ca, MEMBER_NAME, now);
    for identity in [
        certificate(cluster_ca, BLOCK_NAME, now),
        certificate(cluster_ca, METADATA_NAME, now),
        certificate(cluster_ca, MEMBER_NAME, now),
        certificate(&wrong_key, MEMBER_NAME, now),
        self_signed(MEMBER_NAME),
        self_signed(BLOCK_NAME),
        // A member's chain, without its private key.
        (genuine().0, genuine().1),
    ] {
        let credentials = presenting(&server, identity);
        hello(&server, &credentials).await.unwrap_err();
    }
    let admin = with_token(&server.address(), &local_token(&server));
    let admin = admin.credentials().unwrap();
    for credentials in [tls.block_node_credentials(), admin] {
        let failure = hello(&server, &credentials).await.unwrap_err();
        let kinds = [ErrorKind::Unauthenticated, ErrorKind::PermissionDenied];
        assert!(kinds.contains(&failure.kind), "{failure}");
        assert!(failure.message.contains("metadata server"), "{failure}");
    }
    let credentials = presenting(&server, genuine());
    hello(&server, &credentials).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_sends_nothing_to_a_block_node_or_to_a_server_with_another_key() {
    let server = start(|_| ()).await;
    let credentials = tls_of(&server).member_credentials();
    let connect = async |address: &str| {
        let connected = net::connect_channel_with(&endpoint(address), &credentials).await;
        connected.map_err(|error| TlsError::find(&error).unwrap().clone())
    };
    let cluster_ca = tls_of(&server).authority().unwrap();
    let impostor = Impostor::start(certificate(cluster_ca, BLOCK_NAME, SystemClock.now())).await;
    let error = connect(&impostor.address).await.unwrap_err();
    assert_eq!(error, TlsError::BlockNode);
    assert_eq!(impostor.completed_handshakes(), 0);
    let other = start(|_| ()).await;
    let error = connect(&other.address()).await.unwrap_err();
    assert!(matches!(error, TlsError::UnknownCa { .. }), "{error}");
    let channel = connect(&server.address()).await.unwrap();
    send_hello(channel).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insecure_server_still_requires_mutual_tls_for_raft() {
    let server = start(|config| config.server.insecure = true).await;
    let failure = hello(&server, &Credentials::none()).await.unwrap_err();
    assert_eq!(failure.kind, ErrorKind::Unauthenticated);
    let member = tls_of(&server).member_credentials();
    hello(&server, &member).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retired_key_opens_no_connection_and_loses_its_open_connections() {
    // The raw connections below do not respond to keepalives.
    let server = start(|config| config.grpc.keepalive_interval = 10 * HANG_TIMEOUT).await;
    let keys = tls_of(&server).keys().unwrap();
    let old = keys.ring();
    let rotated = |accepted| KeyRing {
        ca_seed: old.ca_seed,
        current: ClusterKey::new([5; 32]),
        accepted,
    };
    let member_of = |key| {
        let ca = CertificateAuthority::member(key);
        presenting(&server, certificate(&ca, MEMBER_NAME, SystemClock.now()))
    };
    keys.replace(rotated(vec![old.current.clone()]));
    let new = keys.ring();
    let with_old_key = member_of(&old.current);
    let with_new_key = member_of(&new.current);
    hello(&server, &with_old_key).await.unwrap();
    let open = async |credentials: &Credentials| {
        let stream = TcpStream::connect(server.address()).await.unwrap();
        let trust = credentials.trust().unwrap();
        let mut stream = trust.connect(stream, MEMBER_NAME).await.unwrap();
        // The HTTP/2 preface and an empty SETTINGS frame. The response shows that it was accepted.
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        stream.write_all(preface).await.unwrap();
        stream.read_u8().await.unwrap();
        stream
    };
    let mut current = open(&with_new_key).await;
    let mut retired = open(&with_old_key).await;
    keys.replace(rotated(Vec::new()));
    hello(&server, &with_old_key).await.unwrap_err();
    hello(&server, &with_new_key).await.unwrap();
    let mut one = Vec::new();
    let mut other = Vec::new();
    let retired_closes_first = async {
        tokio::select! {
            biased;
            _ = current.read_to_end(&mut one) => false,
            _ = retired.read_to_end(&mut other) => true,
        }
    };
    assert!(with_timeout(retired_closes_first).await);
}
