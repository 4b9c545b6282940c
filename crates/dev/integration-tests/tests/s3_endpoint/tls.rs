//! The certificate that the endpoint presents to S3 clients.

use std::io;
use std::sync::Arc;

use arustio_admin::JoinRoles;
use arustio_client::S3KeyControl as _;
use arustio_server::{Role, ServerConfig};
use arustio_testkit::test_cluster::{TestServer, eventually};
use arustio_types::token::{BLOCK_NAME, METADATA_NAME, S3_NAME};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::s3_endpoint::fixture::{Fixture, s3_address};
use crate::s3_endpoint::http::Connection;
use crate::s3_endpoint::role::joining;

/// Connects as a third-party client would, which trusts `ca` and verifies the host `name`.
async fn connect(
    server: &TestServer,
    ca: &CertificateDer<'static>,
    name: &str,
    version: &'static SupportedProtocolVersion,
) -> io::Result<Connection> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone()).unwrap();
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let stream = TcpStream::connect(s3_address(server)).await?;
    let connector = TlsConnector::from(Arc::new(config));
    Ok(Connection::new(connector.connect(name, stream).await?))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_has_the_real_names_and_no_internal_one() {
    let add_names = |config: &mut ServerConfig| {
        config.s3.public_url = Some("https://balancer.example:8443".to_owned());
        config.s3.names = vec!["192.0.2.7".to_owned()];
        config.s3.domains = vec!["s3.example".to_owned()];
    };
    let fixture = Fixture::start_with(add_names).await;
    let reported = fixture.fs.s3_endpoint().await.unwrap();
    assert_eq!(reported.url, "https://balancer.example:8443");
    let mut standalone = joining(&fixture, JoinRoles::S3, &[Role::S3]).await;
    add_names(&mut standalone.config);
    standalone.start().await;
    let first = &fixture.cluster.servers[0];
    let ca = first.server().tls().unwrap().ca_certificate();
    for (server, version) in [(first, &TLS12), (first, &TLS13), (&standalone, &TLS13)] {
        for name in [
            "localhost",
            "127.0.0.1",
            "192.0.2.7",
            "balancer.example",
            "a.s3.example",
        ] {
            let mut connection = connect(server, ca, name, version).await.unwrap();
            connection
                .send(&fixture.request("GET", "/"))
                .await
                .success();
        }
        for name in [METADATA_NAME, BLOCK_NAME, S3_NAME, "other.example"] {
            assert!(connect(server, ca, name, version).await.is_err(), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_files_are_checked_at_startup_and_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let cert_file = dir.path().join("s3.crt");
    let key_file = dir.path().join("s3.key");
    let replace_files = || {
        let new = rcgen::generate_simple_self_signed(["s3.example".to_owned()]).unwrap();
        let write = |path, label, der: &[u8]| {
            let text = base64::Engine::encode(&base64::prelude::BASE64_STANDARD, der);
            let pem = format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
            std::fs::write(path, pem).unwrap();
        };
        write(&cert_file, "CERTIFICATE", new.cert.der());
        write(&key_file, "PRIVATE KEY", &new.signing_key.serialize_der());
        new.cert.der().clone()
    };
    let mut server = TestServer::new(|config| {
        config.s3.cert_file = Some(cert_file.clone());
        config.s3.key_file = Some(key_file.clone());
    });
    let error = server.open().await.unwrap_err().to_string();
    assert!(
        error.contains("s3.cert_file") && error.contains("s3.crt"),
        "{error}"
    );
    let first = replace_files();
    server.start().await;
    connect(&server, &first, "s3.example", &TLS13)
        .await
        .unwrap();
    let second = replace_files();
    eventually(|| connect(&server, &second, "s3.example", &TLS13)).await;
}
