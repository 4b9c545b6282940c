//! The callbacks with which rustls selects this server's certificate and verifies a client's.

use std::sync::Arc;

use arustio_transport::tls::{TlsError, provider};
use arustio_types::token::MEMBER_NAME;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, PeerIncompatible, ServerConfig,
    SignatureScheme,
};

use super::Certificates;

/// A port that accepts TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Grpc,
    Frames,
}

/// Returns the TLS settings of `port`. Only the gRPC port requests a client certificate, and it is
/// optional, because users authenticate with tokens.
pub(super) fn server_config(certificates: &Arc<Certificates>, port: Port) -> Arc<ServerConfig> {
    let certificates = Arc::clone(certificates);
    let callbacks = Arc::new(Callbacks { certificates, port });
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has TLS 1.3 cipher suites")
        .with_client_cert_verifier(Arc::<Callbacks>::clone(&callbacks))
        .with_cert_resolver(callbacks);
    // A resumed session would skip the verification of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    if port == Port::Grpc {
        config.alpn_protocols = vec![b"h2".to_vec()];
    }
    Arc::new(config)
}

#[derive(Debug)]
struct Callbacks {
    certificates: Arc<Certificates>,
    port: Port,
}

impl ResolvesServerCert for Callbacks {
    /// Selects the certificate by the requested name. If there is none, rustls sends the alert
    /// `access_denied`, which a client reports as [`TlsError::NotOffered`].
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if self.port == Port::Grpc
            && hello.server_name() == Some(MEMBER_NAME)
            && let Some(issued) = self.certificates.issued()
        {
            return Some(Arc::clone(&issued.member));
        }
        self.certificates.for_clients(self.port)
    }
}

impl ClientCertVerifier for Callbacks {
    fn offer_client_auth(&self) -> bool {
        self.port == Port::Grpc
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        // The client learns only the alert, which rustls derives from the kind of error.
        match self.certificates.verify_client(leaf, chain) {
            Ok(_) => Ok(ClientCertVerified::assertion()),
            Err(TlsError::UnknownCa { .. }) => Err(CertificateError::UnknownIssuer.into()),
            Err(TlsError::Expired { .. }) => Err(CertificateError::Expired.into()),
            Err(TlsError::NotValidYet { .. }) => Err(CertificateError::NotValidYet.into()),
            Err(other) => Err(other.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = provider().signature_verification_algorithms;
        verify_tls13_signature(message, leaf, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
