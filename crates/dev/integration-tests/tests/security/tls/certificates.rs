//! Certificates that renew themselves or come from files, and clocks that disagree.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arustio_admin::Admin;
use arustio_auth::ca::CertificateAuthority;
use arustio_server::{Keys, Role, ServerConfig, ServerTls};
use arustio_testkit::test_cluster::{TestServer, eventually};
use arustio_transport::tls::{TlsError, Trust};
use arustio_types::token::{BLOCK_NAME, MEMBER_NAME, METADATA_NAME};
use arustio_types::{ManualClock, SystemClock, Timestamp, WallClock};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::CertificateDer;

use super::fixtures::{
    certificate, connect, handshake, key_ring, local_token, pem, start, tls_of, with_token,
};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;

/// Returns a clock that is `offset` milliseconds after an arbitrary date.
fn clock(offset: i64) -> Arc<ManualClock> {
    let now = Timestamp::from_millis(1_800_000_000_000 + offset);
    Arc::new(ManualClock::new(now))
}

fn server_with(clock: Arc<dyn WallClock>) -> Arc<ServerTls> {
    let keys = Arc::new(Keys::new(key_ring(1)));
    ServerTls::for_metadata_server(keys, &ServerConfig::default().tls_settings(), clock).unwrap()
}

#[tokio::test]
async fn clocks_five_minutes_apart_work_and_a_larger_difference_is_reported() {
    let server = server_with(clock(0));
    let as_client = async |offset| {
        let trust = Trust::from_fingerprint(server.fingerprint()).with_clock(clock(offset));
        handshake(&trust, METADATA_NAME, server.grpc_config()).await
    };
    for offset in [-5 * MINUTE, 5 * MINUTE] {
        as_client(offset).await.unwrap();
        let peer = server_with(clock(offset));
        for (credentials, name) in [
            (peer.member_credentials(), MEMBER_NAME),
            (peer.block_node_credentials(), METADATA_NAME),
        ] {
            let trust = credentials.trust().unwrap();
            handshake(&trust, name, server.grpc_config()).await.unwrap();
        }
    }
    for (offset, expected) in [
        (-2 * HOUR, TlsError::NotValidYet { seconds: 3_600 }),
        (25 * HOUR, TlsError::Expired { seconds: 3_600 }),
    ] {
        let error = as_client(offset).await.unwrap_err();
        assert_eq!(TlsError::find(&error), Some(&expected));
        assert!(error.to_string().contains("clocks"), "{error}");
    }
}

#[tokio::test]
async fn certificates_renew_themselves() {
    let clock = clock(0);
    let server = server_with(Arc::<ManualClock>::clone(&clock));
    let trust = Trust::from_fingerprint(server.fingerprint());
    let trust = trust.with_clock(Arc::<ManualClock>::clone(&clock));
    // These are obtained once, as a running server does.
    let grpc = server.grpc_config();
    let frames = server.frames_config();
    let member = server.member_credentials();
    let current = async || {
        let member = member.trust().unwrap();
        [
            handshake(&trust, METADATA_NAME, Arc::clone(&grpc)).await,
            handshake(&trust, BLOCK_NAME, Arc::clone(&frames)).await,
            handshake(&member, MEMBER_NAME, Arc::clone(&grpc)).await,
        ]
        .map(Result::unwrap)
    };
    let first = current().await;
    assert_eq!(current().await, first);
    clock.advance(Duration::from_secs(400 * 24 * 3_600));
    assert!(current().await.iter().all(|leaf| !first.contains(leaf)));
}

#[tokio::test]
async fn a_block_node_replaces_its_certificate_only_with_one_from_its_ca() {
    let [ca, other_ca] = [1, 2].map(|byte| CertificateAuthority::cluster(&key_ring(byte)));
    let (chain, key) = certificate(&ca, BLOCK_NAME, SystemClock.now());
    let node = ServerTls::for_block_node(key, chain, ca.certificate().clone()).unwrap();
    let (chain, key) = certificate(&other_ca, BLOCK_NAME, SystemClock.now());
    node.replace_certificate(key, chain).unwrap_err();
    let (chain, key) = certificate(&ca, BLOCK_NAME, SystemClock.now());
    node.replace_certificate(key, chain.clone()).unwrap();
    let trust = Trust::from_fingerprint(ca.fingerprint());
    let served = handshake(&trust, BLOCK_NAME, node.frames_config()).await;
    assert_eq!(served.unwrap(), chain[0]);
}

/// An operator's CA. It uses ECDSA, unlike the cluster's own.
pub(super) struct ExternalCa(CertifiedIssuer<'static, KeyPair>);

impl ExternalCa {
    pub(super) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Writes the three files for a new certificate with `names`, and returns that certificate.
    pub(super) fn write(&self, dir: &Path, names: &[&str]) -> CertificateDer<'static> {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let params = CertificateParams::new(names);
        let key = KeyPair::generate().unwrap();
        let leaf = params.unwrap().signed_by(&key, &self.0).unwrap();
        for (name, text) in [
            ("ca.crt", pem("CERTIFICATE", self.0.der())),
            ("tls.crt", pem("CERTIFICATE", leaf.der())),
            ("tls.key", pem("PRIVATE KEY", &key.serialize_der())),
        ] {
            std::fs::write(dir.join(name), text).unwrap();
        }
        leaf.into()
    }
}

pub(super) fn use_files(config: &mut ServerConfig, dir: &Path) {
    config.tls.cert_file = Some(dir.join("tls.crt"));
    config.tls.key_file = Some(dir.join("tls.key"));
    config.tls.ca_file = Some(dir.join("ca.crt"));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_from_files_are_served_and_reloaded() {
    let ca = ExternalCa::new();
    let names = [METADATA_NAME, BLOCK_NAME];
    let [dir, node_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let first = ca.write(dir.path(), &names);
    let server = start(|config| use_files(config, dir.path())).await;
    let trust = Trust::from_certificates(vec![ca.0.der().clone()]);
    let served = || handshake(&trust, METADATA_NAME, tls_of(&server).grpc_config());
    assert_eq!(served().await.unwrap(), first);

    ca.write(node_dir.path(), &[BLOCK_NAME]);
    let _node = start(|config| {
        config.server.role = vec![Role::Block];
        config.cluster.metadata = vec![server.address()];
        use_files(config, node_dir.path());
    })
    .await;
    // The token names the operator's CA.
    let config = with_token(&server.address(), &local_token(&server));
    let admin = Admin::new(&config).unwrap();
    eventually(async || match admin.nodes().await.unwrap().nodes.len() {
        2 => Ok(()),
        _ => Err("the block node has not registered"),
    })
    .await;

    // Files from another CA are not loaded. The delay covers two checks of the files.
    ExternalCa::new().write(dir.path(), &names);
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    assert_eq!(served().await.unwrap(), first);
    let second = ca.write(dir.path(), &names);
    eventually(async || {
        let is_reloaded = served().await.unwrap() == second;
        is_reloaded.then_some(()).ok_or("the old certificate")
    })
    .await;
    connect(config).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_certificate_files_are_reported_at_startup() {
    let ca = ExternalCa::new();
    let names = [METADATA_NAME, BLOCK_NAME];
    let [dir, other_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let dir = dir.path();
    let other_dir = other_dir.path();
    let assert_fails = async |roles: &[Role], expected: [&str; 2]| {
        let mut server = TestServer::new(|config| {
            config.server.role = roles.to_vec();
            config.cluster.metadata = vec!["127.0.0.1:1".to_owned()];
            use_files(config, dir);
        });
        let error = server.open().await.unwrap_err().to_string();
        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
    };
    let both = [Role::Metadata, Role::Block];
    assert_fails(&both, ["tls.cert_file", "No such file"]).await;
    ca.write(dir, &[BLOCK_NAME]);
    assert_fails(&both, ["must contain", METADATA_NAME]).await;
    ca.write(dir, &names);
    assert_fails(&[Role::Block], ["could collect", METADATA_NAME]).await;
    ExternalCa::new().write(other_dir, &names);
    for (file, expected) in [
        ("tls.key", ["tls.key_file", "not the key"]),
        ("ca.crt", ["tls.cert_file", "first CA in tls.ca_file"]),
    ] {
        ca.write(dir, &names);
        std::fs::copy(other_dir.join(file), dir.join(file)).unwrap();
        assert_fails(&both, expected).await;
    }
    ca.write(dir, &names);
    std::fs::write(dir.join("tls.key"), "not PEM").unwrap();
    assert_fails(&both, ["tls.key_file", "PEM"]).await;
}
