//! TLS connections to Arustio servers, and the verification of their certificates.
//!
//! Each server role has a fixed DNS name, which is verified at any address. A client usually knows
//! only the fingerprint of the cluster's certificate authority (CA), from its token. Servers
//! therefore send the CA's certificate in their chain. That certificate is public and proves
//! nothing: it only supplies the trust anchor for ordinary path validation.
//!
//! Only TLS 1.3 is used. Sessions are not resumed, so every connection is verified against the CAs
//! that are trusted at that time.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arustio_types::token::{BLOCK_NAME, CaFingerprint};
use arustio_types::{Classify, ErrorKind, SystemClock, Timestamp, WallClock};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, OtherError, PeerIncompatible,
    SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
pub use tokio_rustls::client::TlsStream;
use webpki::{EndEntityCert, KeyUsage};

/// The reason why a peer is not trusted. Connecting again does not help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The peer's chain does not contain a trusted CA.
    #[error(
        "the certificate is not issued by the cluster's CA ({expected}): either the token or CA \
         setting belongs to another cluster, or the server is an impostor. Check the address and \
         the token (CLI: `arustio logout` deletes a stored token)"
    )]
    UnknownCa {
        /// The fingerprints of the trusted CAs.
        expected: String,
    },
    /// The peer's certificate is not signed by the trusted CA, or the peer lacks its private key.
    #[error(
        "the certificate is not valid for the cluster's CA ({reason}), so the server may be an \
         impostor. Check the address"
    )]
    Invalid {
        /// The check that failed.
        reason: String,
    },
    /// A block node responded where a metadata server was expected.
    #[error("the certificate belongs to a block node, not to a metadata server. Check the address")]
    BlockNode,
    /// The certificate is trusted, but for another name.
    #[error("the certificate is not valid for the name {expected}")]
    WrongName {
        /// The DNS name that the certificate must contain.
        expected: String,
    },
    /// The certificate has expired.
    #[error(
        "the certificate expired {seconds} s ago. Check the clocks of both hosts, and renew the \
         certificate if it comes from a file"
    )]
    Expired {
        /// The time since it expired.
        seconds: u64,
    },
    /// The certificate is not valid yet.
    #[error("the certificate only becomes valid in {seconds} s. Check the clocks of both hosts")]
    NotValidYet {
        /// The time until it becomes valid.
        seconds: u64,
    },
    /// The peer is an Arustio server that does not offer TLS to this caller.
    #[error(
        "the server does not offer TLS, because it runs with --insecure or is a block node \
         without a certificate. To connect without TLS, unset ARUSTIO_TOKEN, ARUSTIO_TOKEN_FILE \
         and ARUSTIO_CA and the corresponding settings"
    )]
    NotOffered,
    /// The peer does not use TLS 1.3.
    #[error("the port does not use TLS 1.3 ({reason}). Check the address and the port")]
    Protocol {
        /// The protocol error.
        reason: String,
    },
}

impl TlsError {
    /// Returns the `TlsError` that caused `error`, if there is one.
    pub fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Self> {
        std::iter::successors(Some(error), |error| error.source())
            .find_map(|error| error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
    }
}

impl Classify for TlsError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Unauthenticated
    }
}

impl From<TlsError> for rustls::Error {
    fn from(error: TlsError) -> Self {
        Self::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
    }
}

/// The end of a connection that presents a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsSide {
    /// The end that opened the connection.
    Client,
    /// The end that accepted it.
    Server,
}

/// The CAs that a peer's certificate must come from, and optionally a certificate to present to the
/// peer. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Trust {
    fingerprints: Arc<[CaFingerprint]>,
    /// The certificates of the CAs, if they are known. Otherwise the peer must send them.
    certificates: Arc<[CertificateDer<'static>]>,
    client_certificate: Option<Arc<CertifiedKey>>,
    clock: Arc<dyn WallClock>,
}

impl Trust {
    /// Trusts the CA with this fingerprint.
    pub fn from_fingerprint(ca: CaFingerprint) -> Self {
        Self {
            fingerprints: [ca].into(),
            ..Self::from_certificates(Vec::new())
        }
    }

    /// Trusts the CAs with these certificates. Malformed certificates are ignored.
    pub fn from_certificates(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self {
            fingerprints: certificates.iter().filter_map(fingerprint).collect(),
            certificates: certificates.into(),
            client_certificate: None,
            clock: Arc::new(SystemClock),
        }
    }

    /// Presents `certificate` to servers that request one.
    #[must_use]
    pub fn with_client_certificate(mut self, certificate: Arc<CertifiedKey>) -> Self {
        self.client_certificate = Some(certificate);
        self
    }

    /// Checks the validity period of certificates against `clock` instead of the system clock.
    #[must_use]
    pub fn with_clock(mut self, clock: Arc<dyn WallClock>) -> Self {
        self.clock = clock;
        self
    }

    /// Returns the fingerprints of the trusted CAs.
    pub fn fingerprints(&self) -> &[CaFingerprint] {
        &self.fingerprints
    }

    /// Performs the TLS handshake on `stream` and verifies that the server has a certificate for
    /// the DNS name `name`. The caller must apply a timeout.
    ///
    /// # Errors
    ///
    /// If the server is not trusted or does not use TLS, the error contains a [`TlsError`]. Other
    /// errors come from the network and may be temporary.
    pub async fn connect(&self, stream: TcpStream, name: &str) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let builder = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(self.clone())));
        let mut config = match self.client_certificate.clone() {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        // Boxed because the state of a TLS connection is over 1 KiB.
        let handshake = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, stream));
        handshake.await.map_err(explain)
    }

    /// Verifies that `leaf` is a current certificate for `name` from a trusted CA, and that `side`
    /// may use it. `chain` holds the other certificates that the peer sent.
    ///
    /// This does not prove that the peer has the private key; the TLS handshake does.
    ///
    /// # Errors
    ///
    /// Returns the first check that failed.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &str,
        side: TlsSide,
    ) -> Result<(), TlsError> {
        let has_name = has_name(leaf, name);
        if !has_name && self::has_name(leaf, BLOCK_NAME) {
            return Err(TlsError::BlockNode);
        }
        let is_trusted = |ca: &&CertificateDer<'_>| {
            fingerprint(ca).is_some_and(|found| self.fingerprints.contains(&found))
        };
        let sent = chain.iter().filter(is_trusted);
        let anchors = if self.certificates.is_empty() {
            sent.clone().collect::<Vec<_>>()
        } else {
            self.certificates.iter().collect()
        };
        let anchors = anchors.into_iter().map(webpki::anchor_from_trusted_cert);
        let anchors: Vec<_> = anchors.flatten().collect();
        let usage = match side {
            TlsSide::Client => KeyUsage::client_auth(),
            TlsSide::Server => KeyUsage::server_auth(),
        };
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        let now = unix_time(self.clock.now());
        let verified = EndEntityCert::try_from(leaf).and_then(|leaf| {
            let path = leaf.verify_for_usage(algorithms, &anchors, chain, now, usage, None, None);
            path.map(drop)
        });
        match verified {
            Ok(()) if has_name => Ok(()),
            Ok(()) => Err(TlsError::WrongName {
                expected: name.to_owned(),
            }),
            Err(webpki::Error::CertExpired { time, not_after }) => Err(TlsError::Expired {
                seconds: time.as_secs().saturating_sub(not_after.as_secs()),
            }),
            Err(webpki::Error::CertNotValidYet { time, not_before }) => {
                let seconds = not_before.as_secs().saturating_sub(time.as_secs());
                Err(TlsError::NotValidYet { seconds })
            }
            Err(_) if sent.count() == 0 => {
                let expected: Vec<_> = self.fingerprints.iter().map(ToString::to_string).collect();
                let expected = expected.join(", ");
                Err(TlsError::UnknownCa { expected })
            }
            Err(error) => Err(TlsError::Invalid {
                reason: error.to_string(),
            }),
        }
    }
}

#[allow(
    deprecated,
    reason = "newer releases of rustls deprecate ring, but it needs only a C compiler"
)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    // AES-128 comes first because it needs less CPU time than the default, AES-256.
    let cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(CryptoProvider {
        cipher_suites,
        ..ring::default_provider()
    })
});

/// Returns the algorithms that both ends of Arustio's connections use.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// Returns the fingerprint of a CA's certificate, or `None` if the certificate is malformed.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> Option<CaFingerprint> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).ok()?;
    let public_key = webpki::spki_for_anchor(&anchor);
    Some(CaFingerprint::of_public_key(&public_key))
}

/// Returns whether `leaf` contains the DNS name `name`. It does not verify the certificate.
pub fn has_name(leaf: &CertificateDer<'_>, name: &str) -> bool {
    let parsed = EndEntityCert::try_from(leaf).ok();
    let parsed = parsed.zip(ServerName::try_from(name).ok());
    parsed.is_some_and(|(leaf, name)| leaf.verify_is_valid_for_subject_name(&name).is_ok())
}

fn unix_time(now: Timestamp) -> UnixTime {
    let millis = u64::try_from(now.millis()).unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_millis(millis))
}

/// Replaces an error of the TLS protocol with a [`TlsError`], and returns a network error unchanged.
fn explain(error: io::Error) -> io::Error {
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref()) else {
        return error;
    };
    let explained = match cause {
        rustls::Error::InvalidCertificate(cause) => {
            let own = match cause {
                CertificateError::Other(other) => other.0.downcast_ref().cloned(),
                _ => None,
            };
            own.unwrap_or_else(|| TlsError::Invalid {
                reason: cause.to_string(),
            })
        }
        rustls::Error::AlertReceived(AlertDescription::AccessDenied) => TlsError::NotOffered,
        other => TlsError::Protocol {
            reason: other.to_string(),
        },
    };
    io::Error::new(io::ErrorKind::PermissionDenied, explained)
}

#[derive(Debug)]
struct Verifier(Trust);

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0
            .verify(leaf, chain, &name.to_str(), TlsSide::Server)?;
        Ok(ServerCertVerified::assertion())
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
        let algorithms = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature(message, leaf, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
