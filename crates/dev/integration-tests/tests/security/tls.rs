//! TLS for gRPC and Raft, and the client's credentials.

mod certificates;
mod fixtures;
mod joining;
mod members;

use std::time::Duration;

use arustio_admin::Admin;
use arustio_auth::ca::{CertificateAuthority, LeafKey};
use arustio_client::{Builder, ClientConfig};
use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as meta;
use arustio_proto::meta::v1::metadata_service_client::MetadataServiceClient;
use arustio_testkit::test_cluster::{
    TestCluster, TestServer, client_config, eventually, free_address, with_timeout,
};
use arustio_types::token::{BLOCK_NAME, BearerToken, CaFingerprint, METADATA_NAME, TokenKind};
use arustio_types::{ErrorKind, SystemClock, WallClock as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;

use self::fixtures::{
    Impostor, Recorder, assert_rejected, certificate, connect, endpoint, key_ring, local_token,
    local_token_file, pem, start, tls_of, with_token,
};
use crate::security::machine::is_in_network_namespace;

/// Set in a test that runs as the child process of the same test.
const CHILD_VARIABLE: &str = "TLS_TEST_CHILD";

/// Returns a well-formed access token that names `ca`.
fn user_token(ca: CaFingerprint) -> String {
    let kind = TokenKind::User;
    let body = vec![7; 40];
    BearerToken { kind, ca, body }.reveal()
}

/// Runs the test `name` of this binary with `command`, and panics unless it passes.
async fn run_child(command: &mut Command, name: &str) {
    command.args(["--exact", name]).env(CHILD_VARIABLE, "1");
    let output = with_timeout(command.output()).await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("ok. 1 passed"), "{text} {output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_selects_tls_and_nothing_is_sent_in_plaintext() {
    let server = start(|_| ()).await;
    let recorder = Recorder::start("127.0.0.1:0", server.address()).await;
    let token = local_token(&server);
    let config = with_token(&recorder.address, &token);
    assert!(!format!("{config:?}").contains(&token));
    assert!(!serde_json::to_string(&config).unwrap().contains(&token));
    let fs = connect(config.clone()).await.unwrap();
    fs.create_dir_all("/a-secret-name").await.unwrap();
    Admin::new(&config).unwrap().nodes().await.unwrap();
    recorder.assert_encrypted("a-secret-name");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_impostor_receives_nothing_and_the_client_fails_immediately() {
    let ca = CertificateAuthority::cluster(&key_ring(1));
    let other_ca = CertificateAuthority::cluster(&key_ring(2));
    let now = SystemClock.now();
    let genuine = || certificate(&ca, METADATA_NAME, now);
    let self_signed = || fixtures::self_signed(METADATA_NAME);
    let with_real_ca = |(mut chain, key): fixtures::Identity| {
        chain.push(ca.certificate().clone());
        (chain, key)
    };
    let stolen_chain = (genuine().0, LeafKey::generate().unwrap().private_key());
    // The other cluster's CA has the same subject as the real one.
    let foreign = || certificate(&other_ca, METADATA_NAME, now);
    let cases = [
        (self_signed(), "not issued by the cluster's CA"),
        (foreign(), "belongs to another cluster"),
        (with_real_ca(self_signed()), "may be an impostor"),
        (with_real_ca(foreign()), "may be an impostor"),
        (stolen_chain, "may be an impostor"),
        (certificate(&ca, BLOCK_NAME, now), "belongs to a block node"),
        (certificate(&ca, "other.example", now), METADATA_NAME),
    ];
    let token = user_token(ca.fingerprint());
    for (identity, expected) in cases {
        let impostor = Impostor::start(identity).await;
        let config = with_token(&impostor.address, &token);
        let error = connect(config.clone()).await.unwrap_err();
        assert_rejected(&error, &[expected, &impostor.address]);
        assert_eq!(impostor.connections(), 1, "{error}");
        let error = Admin::new(&config).unwrap().nodes().await.unwrap_err();
        assert_rejected(&error, &[expected]);
        assert_eq!(impostor.completed_handshakes(), 0, "{error}");
    }
    // The same fixture completes a handshake if it has a genuine certificate and its key.
    let server = Impostor::start(genuine()).await;
    let completed = eventually(async || match server.completed_handshakes() {
        0 => Err("no handshake has completed"),
        _ => Ok(()),
    });
    tokio::select! {
        result = connect(with_token(&server.address, &token)) => panic!("{result:?}"),
        () = completed => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_impostor_at_one_address_does_not_hide_the_real_server() {
    let server = start(|_| ()).await;
    let other_ca = CertificateAuthority::cluster(&key_ring(2));
    let impostor = Impostor::start(certificate(&other_ca, METADATA_NAME, SystemClock.now())).await;
    let config = client_config(vec![impostor.address.clone(), server.address()]);
    let fs = connect(config.token(local_token(&server))).await.unwrap();
    fs.create_dir_all("/a").await.unwrap();
    assert_eq!(impostor.completed_handshakes(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_another_cluster_or_a_truncated_token_is_not_sent() {
    let server = start(|_| ()).await;
    let other = start(|_| ()).await;
    let foreign = user_token(tls_of(&other).fingerprint());
    let error = connect(with_token(&server.address(), &foreign)).await;
    assert_rejected(&error.unwrap_err(), &["another cluster"]);
    let token = local_token(&server);
    let error = connect(with_token(&server.address(), &token[..token.len() - 2])).await;
    assert_rejected(&error.unwrap_err(), &["truncated"]);
    connect(with_token(&server.address(), &token))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_to_a_port_without_tls_fails_with_the_reason() {
    let insecure = start(|config| config.server.insecure = true).await;
    let token = user_token(tls_of(&insecure).fingerprint());
    let error = connect(with_token(&insecure.address(), &token)).await;
    assert_rejected(&error.unwrap_err(), &["--insecure", "unset ARUSTIO_TOKEN"]);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http = listener.local_addr().unwrap().to_string();
    let http_server = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
            // Closing a socket with unread data would reset the connection.
            let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        }
    });
    let error = connect(with_token(&http, &token)).await;
    http_server.abort();
    assert_rejected(&error.unwrap_err(), &["does not use TLS"]);
    let plaintext = client_config(vec![insecure.address()]);
    connect(plaintext).await.unwrap();
}

/// Runs in its own network namespace, where it can use addresses other than loopback.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "netns", ignore = "needs user namespaces and `ip`")]
async fn plaintext_from_another_host_is_rejected() {
    if !is_in_network_namespace("security::tls::plaintext_from_another_host_is_rejected").await {
        return;
    }
    let advertised = "192.0.2.1:17411";
    let remote = "192.0.2.2:17411";
    let _server = start(|config| {
        config.server.listen = "0.0.0.0:17411".to_owned();
        config.server.advertise = Some(advertised.to_owned());
        config.s3.listen = None;
    })
    .await;
    for (address, needs_tls) in [("192.0.2.2:17414", true), ("127.0.0.1:17414", false)] {
        let response = arustio_server::http_client::http_get(address, "/")
            .await
            .unwrap();
        assert_eq!(
            response.text.contains("requires TLS"),
            needs_tls,
            "{response:?}"
        );
    }
    for own_address in ["127.0.0.1:17411", advertised] {
        let fs = connect(client_config(vec![own_address.to_owned()])).await;
        fs.unwrap().create_dir_all("/a").await.unwrap();
    }
    let error = connect(client_config(vec![remote.to_owned()])).await;
    assert_rejected(&error.unwrap_err(), &["TLS", "ARUSTIO_TOKEN"]);
    let token = std::fs::read_to_string(local_token_file(advertised)).unwrap();
    let send_in_plaintext = async |address| {
        let mut request = tonic::Request::new(meta::HelloRequest::current());
        let header = format!("Bearer {}", token.trim()).parse().unwrap();
        request.metadata_mut().insert("authorization", header);
        let channel = endpoint(address).connect().await.unwrap();
        MetadataServiceClient::new(channel).hello(request).await
    };
    let failure = Failure::from(send_in_plaintext(remote).await.unwrap_err());
    assert_eq!(failure.kind, ErrorKind::Unauthenticated);
    send_in_plaintext("127.0.0.1:17411").await.unwrap();
    connect(with_token(remote, &token)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_local_token_works_and_leaks_nothing_when_the_leader_is_on_another_host() {
    // The members advertise the addresses of proxies, for which this host has no token.
    let mut cluster = TestCluster::group(3, |_| ()).await;
    let mut recorders = Vec::new();
    for server in &mut cluster.servers {
        let advertised = std::mem::replace(&mut server.config.server.listen, free_address());
        recorders.push(Recorder::start(&advertised, server.address()).await);
    }
    cluster.start_all().await;
    let follower = &cluster.servers[cluster.follower().await];
    let discovered = client_config(vec![follower.address()]);
    let explicit = with_token(&follower.address(), &local_token(follower));
    for (number, config) in [discovered, explicit].into_iter().enumerate() {
        let fs = connect(config.clone()).await.unwrap();
        let path = format!("/a-secret-name-{number}");
        fs.create_dir_all(path.as_str()).await.unwrap();
        let verification = Admin::new(&config)
            .unwrap()
            .verify(None, 10, |_, _| ())
            .await;
        verification.unwrap().verdict().unwrap();
        fs.close().await.unwrap();
    }
    recorders.retain(|recorder| recorder.connections() > 0);
    assert!(recorders.len() >= 2);
    for recorder in &recorders {
        recorder.assert_encrypted("a-secret-name");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_file_is_read_again_when_the_token_changes() {
    let mut server = TestServer::new(|config| config.server.listen = free_address());
    server.engine = arustio_server::Engine::retained();
    server.start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    let config = client_config(vec![server.address()]).token_file(file.clone());
    let error = connect(config.clone()).await.unwrap_err();
    assert_rejected(&error, &["token file", file.to_str().unwrap()]);
    std::fs::write(&file, local_token(&server)).unwrap();
    let admin = Admin::new(&config).unwrap();
    admin.nodes().await.unwrap();
    server.stop().await;
    server.start().await;
    assert_rejected(&admin.nodes().await.unwrap_err(), &[]);
    std::fs::write(&file, local_token(&server)).unwrap();
    admin.nodes().await.unwrap();
    // A replacement that is incomplete or names another cluster is not used.
    for unusable in [String::new(), user_token(CaFingerprint([9; 32]))] {
        std::fs::write(&file, unusable).unwrap();
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        admin.nodes().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_setting_is_a_file_or_a_fingerprint_and_a_jwt_requires_it() {
    let server = start(|_| ()).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("ca.pem");
    let config = with_token(&server.address(), &local_token(&server));
    let from_file = config.clone().ca(file.to_str().unwrap());
    let other_ca = CertificateAuthority::cluster(&key_ring(2));
    std::fs::write(&file, pem("CERTIFICATE", other_ca.certificate())).unwrap();
    let error = connect(from_file.clone()).await.unwrap_err();
    assert_rejected(&error, &["not issued by the cluster's CA"]);
    std::fs::write(&file, pem("CERTIFICATE", tls_of(&server).ca_certificate())).unwrap();
    connect(from_file.clone()).await.unwrap();
    let fingerprint = tls_of(&server).fingerprint().to_string();
    connect(config.clone().ca(&fingerprint)).await.unwrap();

    std::fs::write(&file, "no certificate").unwrap();
    let jwt = config.clone().token("eyJh.eyJi.c2ln");
    jwt.clone().ca(&fingerprint).credentials().unwrap();
    for invalid in [from_file, config.ca(&fingerprint[..20]), jwt] {
        let error = invalid.credentials().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
        assert!(error.to_string().contains("ARUSTIO_CA"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_library_takes_the_server_and_the_token_from_the_environment() {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        Builder::new().connect().await.unwrap();
        let addresses = ClientConfig::from_env().addresses;
        arustio_client::connect(&addresses[0]).await.unwrap();
        let config = client_config(addresses);
        let builder = Builder::new().config(config.clone());
        builder.connect().await.unwrap();
        Admin::new(&config).unwrap().nodes().await.unwrap();
        return assert_rejected(&connect(config).await.unwrap_err(), &[]);
    }
    let server = start(|_| ()).await;
    // There is no local token for the proxy's address.
    let proxy = Recorder::start("127.0.0.1:0", server.address()).await;
    let file = local_token_file(&server.address());
    for (variable, value) in [
        ("ARUSTIO_TOKEN", local_token(&server)),
        ("ARUSTIO_TOKEN_FILE", file.display().to_string()),
    ] {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.env("ARUSTIO_SERVER", &proxy.address);
        let name = "security::tls::the_library_takes_the_server_and_the_token_from_the_environment";
        run_child(command.env(variable, value), name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_block_no_client_and_time_out() {
    const LIMIT: usize = 8;
    let server = start(|config| {
        config.server.role = vec![arustio_server::Role::Metadata];
        config.grpc.connections = LIMIT;
    })
    .await;
    let stall = async || {
        let mut stream = TcpStream::connect(server.address()).await.unwrap();
        // The header of a handshake record whose body never arrives.
        let _ = stream.write_all(&[22, 3, 1, 2, 0]).await;
        stream
    };
    let mut stalled = Vec::new();
    for _ in 0..2 * LIMIT {
        stalled.push(stall().await);
    }
    let config = with_token(&server.address(), &local_token(&server));
    let admin = Admin::new(&config).unwrap();
    admin.nodes().await.unwrap();
    // The client has evicted a stalled connection. The newest ones time out.
    for mut stream in stalled {
        let _ = with_timeout(stream.read_to_end(&mut Vec::new())).await;
    }
    connect(config).await.unwrap();
}
