//! The `Host` check, and TLS beyond loopback.

use std::net::SocketAddr;
use std::sync::Arc;

use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, TestServer, eventually};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::console::http::{Login, Session, exchange};

/// Connects with TLS, trusting only `certificate`.
async fn connect_tls(
    address: SocketAddr,
    certificate: &CertificateDer<'static>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone()).unwrap();
    let config = ClientConfig::builder_with_provider(arustio_transport::tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "localhost".try_into();
    let stream = TcpStream::connect(address).await?;
    let connector = TlsConnector::from(Arc::new(config));
    connector.connect(name.unwrap(), stream).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_another_host_is_rejected() {
    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.console.public_url = Some("https://proxy.example:8443/".to_owned());
        config.console.names = vec!["alias.example".to_owned()];
    });
    let cluster = cluster.await;
    let url = cluster.admin().console_login().await.unwrap().url;
    assert!(url.starts_with("https://proxy.example:8443/console/#login="));
    let address = cluster.servers[0].server().addresses().http;
    let status = async |request: &str, host: &str| {
        let stream = TcpStream::connect(address).await.unwrap();
        exchange(stream, request, &[host]).await.status
    };
    for host in ["localhost:9", "[::1]:9", "proxy.example", "ALIAS.example"] {
        assert_eq!(status("GET /console/", &format!("host: {host}")).await, 200);
    }
    for header in [
        "host: evil.example",
        "host: localhost.evil.example",
        "host: 127.0.0.1.evil.example",
        "host: evil.example@localhost",
        "x-forwarded-host: localhost",
    ] {
        for request in ["GET /", "GET /console/", "POST /console/api/login"] {
            assert_eq!(status(request, header).await, 421, "{header}");
        }
        assert_eq!(status("GET /metrics", header).await, 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "external-ipv4", ignore = "needs a routed IPv4 address")]
async fn plaintext_from_another_address_gets_only_a_redirect_and_the_metrics() {
    let interfaces = if_addrs::get_if_addrs().unwrap().into_iter();
    let mut addresses = interfaces.map(|interface| interface.ip());
    let source = addresses.find(|ip| ip.is_ipv4() && !ip.is_loopback());
    let source = source.expect("this test needs an IPv4 address other than loopback");
    let cluster = TestCluster::start().await;
    let session = Session::new(&cluster.admin()).await;
    let login = Login::new(&cluster.admin()).await;
    let address = session.address;
    let send = async |request: &str, key: &str| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((source, 0).into()).unwrap();
        let stream = socket.connect(address).await;
        let host = format!("host: {address}");
        exchange(stream.unwrap(), request, &[&host, &session.cookie, key]).await
    };
    let page = send("GET /console/", &session.key).await;
    let location = format!("https://{address}/console/");
    assert_eq!(
        (page.status, page.header("location")),
        (307, Some(&*location))
    );
    let view = send("GET /console/api/mounts", &session.key).await;
    let logged_in = send("POST /console/api/login", &login.header()).await;
    assert_eq!((view.status, logged_in.status), (403, 403));
    for path in ["healthz", "readyz", "metrics", "version"] {
        assert_eq!(
            send(&format!("GET /{path}"), &session.key).await.status,
            200
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_files_are_reloaded_and_tls_sessions_have_a_secure_cookie() {
    let dir = tempfile::tempdir().unwrap();
    let cert_file = dir.path().join("web.crt");
    let key_file = dir.path().join("web.key");
    let replace_files = || {
        let new = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let write = |path, label, der: &[u8]| {
            let text = BASE64_STANDARD.encode(der);
            let pem = format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
            std::fs::write(path, pem).unwrap();
        };
        write(&cert_file, "CERTIFICATE", new.cert.der());
        write(&key_file, "PRIVATE KEY", &new.signing_key.serialize_der());
        new.cert.der().clone()
    };
    let configure = |config: &mut arustio_server::ServerConfig| {
        config.console.cert_file = Some(cert_file.clone());
        config.console.key_file = Some(key_file.clone());
    };
    let error = TestServer::new(configure).open().await.unwrap_err();
    assert!(error.to_string().contains("console.cert_file"), "{error}");

    let first = replace_files();
    let cluster = TestCluster::start_with(Profile::Aws, configure).await;
    let login = Login::new(&cluster.admin()).await;
    let stream = connect_tls(login.address, &first).await.unwrap();
    let headers = ["host: localhost", &login.header()];
    let response = exchange(stream, "POST /console/api/login", &headers).await;
    let cookie = response.header("set-cookie").unwrap();
    assert!(cookie.ends_with("; HttpOnly; SameSite=Strict; Secure"));

    let expiry = "arustio_server_certificate_expiry_timestamp_seconds{role=\"console\"}";
    assert!(cluster.servers[0].metric(expiry).await > 0.0);

    let second = replace_files();
    eventually(|| connect_tls(login.address, &second)).await;
}
