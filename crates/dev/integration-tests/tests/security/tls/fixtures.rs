//! Hostile servers, a recording proxy and certificates for the TLS tests.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arustio_auth::ca::{CertificateAuthority, LeafKey};
use arustio_auth::keys::{ClusterKey, KeyRing};
use arustio_client::{Builder, Client, ClientConfig, FsError};
use arustio_server::{ServerConfig, ServerTls};
use arustio_testkit::test_cluster::{TestServer, client_config, with_timeout};
use arustio_transport::tls::{Trust, provider};
use arustio_transport::token::{SHARED_TOKEN_DIR, file_name, user_token_dirs};
use arustio_types::{ErrorKind, Timestamp};
use base64::Engine as _;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tonic::transport::Endpoint;

/// A certificate chain and a private key.
pub(super) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub(super) async fn start(configure: impl FnOnce(&mut ServerConfig)) -> TestServer {
    let mut server = TestServer::new(configure);
    server.start().await;
    server
}

pub(super) fn tls_of(server: &TestServer) -> &ServerTls {
    server.server().tls().unwrap()
}

pub(super) fn local_token_file(address: &str) -> PathBuf {
    let shared = PathBuf::from(SHARED_TOKEN_DIR);
    let dirs = [&shared].into_iter().chain(user_token_dirs());
    let mut files = dirs.map(|dir| dir.join(file_name(address)));
    files.find(|file| file.exists()).unwrap()
}

pub(super) fn local_token(server: &TestServer) -> String {
    let text = std::fs::read_to_string(local_token_file(&server.address())).unwrap();
    text.trim().to_owned()
}

pub(super) fn with_token(address: &str, token: &str) -> ClientConfig {
    client_config(vec![address.to_owned()]).token(token)
}

pub(super) async fn connect(config: ClientConfig) -> Result<Client, FsError> {
    Builder::isolated().config(config).connect().await
}

pub(super) fn endpoint(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).unwrap()
}

/// Asserts that `error` is `Unauthenticated`, contains every text in `expected`, and has no token.
#[track_caller]
pub(super) fn assert_rejected(error: &FsError, expected: &[&str]) {
    let text = error.to_string();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{text}");
    assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    assert!(!text.contains("0707070707"), "{text}");
}

pub(super) fn key_ring(byte: u8) -> KeyRing {
    KeyRing::from_first_key(ClusterKey::new([byte; 32]))
}

/// Returns a new key, and a chain of its certificate and the CA's.
pub(super) fn certificate(ca: &CertificateAuthority, name: &str, now: Timestamp) -> Identity {
    let key = LeafKey::generate().unwrap();
    let leaf = ca.issue(name, &key.public_key(), now).unwrap();
    (vec![leaf, ca.certificate().clone()], key.private_key())
}

/// Returns a new key, and a certificate for `name` that the key itself has signed.
pub(super) fn self_signed(name: &str) -> Identity {
    let generated = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let key = generated.signing_key.serialize_der().try_into().unwrap();
    (vec![generated.cert.der().clone()], key)
}

/// Prepares `identity` for a handshake, without checking that the key matches the certificate.
pub(super) fn unchecked(identity: Identity) -> Arc<CertifiedKey> {
    let (chain, key) = identity;
    let key = provider().key_provider.load_private_key(key).unwrap();
    Arc::new(CertifiedKey::new(chain, key))
}

pub(super) fn pem(label: &str, der: &[u8]) -> String {
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// Performs a handshake in which both ends must succeed, and returns the server's certificate.
pub(super) async fn handshake(
    trust: &Trust,
    name: &str,
    server: Arc<rustls::ServerConfig>,
) -> io::Result<CertificateDer<'static>> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let stream = TcpStream::connect(listener.local_addr()?).await?;
    let accept = TlsAcceptor::from(server).accept(listener.accept().await?.0);
    let both = async { tokio::join!(trust.connect(stream, name), accept) };
    let (client, server) = with_timeout(Box::pin(both)).await;
    let leaf = client?.get_ref().1.peer_certificates().unwrap()[0].clone();
    server.map(|_| leaf)
}

/// A TLS server that presents any certificate and never responds to a request.
pub(super) struct Impostor {
    pub(super) address: String,
    /// The number of connections, and the number of completed handshakes.
    counters: Arc<[AtomicUsize; 2]>,
}

impl Impostor {
    pub(super) async fn start(identity: Identity) -> Self {
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(unchecked(identity))));
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let counters = Arc::<[AtomicUsize; 2]>::default();
        let shared = Arc::clone(&counters);
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                shared[0].fetch_add(1, Ordering::SeqCst);
                if let Ok(stream) = acceptor.accept(stream).await {
                    shared[1].fetch_add(1, Ordering::SeqCst);
                    open.push(stream);
                }
            }
        });
        Self { address, counters }
    }

    pub(super) fn connections(&self) -> usize {
        self.counters[0].load(Ordering::SeqCst)
    }

    /// Returns the number of completed handshakes. A client sends no data before it completes one.
    pub(super) fn completed_handshakes(&self) -> usize {
        self.counters[1].load(Ordering::SeqCst)
    }
}

type Capture = Arc<Mutex<Vec<u8>>>;

/// A TCP proxy that records each direction of each connection.
pub(super) struct Recorder {
    pub(super) address: String,
    captures: Arc<Mutex<Vec<Capture>>>,
}

impl Recorder {
    pub(super) async fn start(listen: &str, target: String) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let captures = Arc::<Mutex<Vec<Capture>>>::default();
        let shared = Arc::clone(&captures);
        tokio::spawn(async move {
            while let Ok((inbound, _)) = listener.accept().await {
                let Ok(outbound) = TcpStream::connect(&target).await else {
                    continue;
                };
                let inbound = inbound.into_split();
                let outbound = outbound.into_split();
                for (from, to) in [(inbound.0, outbound.1), (outbound.0, inbound.1)] {
                    let capture = Capture::default();
                    shared.lock().push(Arc::clone(&capture));
                    tokio::spawn(copy(from, to, capture));
                }
            }
        });
        Self { address, captures }
    }

    pub(super) fn connections(&self) -> usize {
        self.captures.lock().len() / 2
    }

    /// Asserts that there was traffic, that all of it was TLS, and that none contained `secret`.
    pub(super) fn assert_encrypted(&self, secret: &str) {
        assert!(self.connections() > 0);
        for capture in self.captures.lock().iter() {
            let bytes = capture.lock();
            assert!(matches!(bytes.first(), None | Some(22)), "{bytes:?}");
            assert!(!String::from_utf8_lossy(&bytes).contains(secret));
        }
    }
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, capture: Capture) -> io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    let mut buffer = vec![0; 1 << 16];
    while let len @ 1.. = from.read(&mut buffer).await? {
        capture.lock().extend(&buffer[..len]);
        to.write_all(&buffer[..len]).await?;
    }
    Ok(())
}
