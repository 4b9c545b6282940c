//! Puts a test server behind TLS, with a certificate for 127.0.0.1 from a private CA.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The server's certificate and private key.
pub(crate) const SERVER_PEM: &str = include_str!("../../testdata/tls/localhost.pem");
/// The CA's certificate.
pub(crate) const CA_PEM: &str = include_str!("../../testdata/tls/authority.pem");
/// The file that holds [`CA_PEM`].
pub(crate) const CA_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/tls/authority.pem");

/// Forwards TLS connections to the `http://` endpoint `backend` until the runtime stops. Returns the
/// `https://` endpoint.
pub(crate) async fn tls_endpoint(backend: &str) -> String {
    let certificate = CertificateDer::from_pem_slice(SERVER_PEM.as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(SERVER_PEM.as_bytes()).unwrap();
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let provider = rustls::crypto::ring::default_provider();
    let config = ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    let backend = backend.trim_start_matches("http://").to_owned();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = acceptor.accept(stream);
            let backend = backend.clone();
            tokio::spawn(async move {
                let mut client = handshake.await?;
                let mut server = TcpStream::connect(backend).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    endpoint
}
