//! The certificate authorities (CAs) that a cluster runs itself, and the keys that they certify.
//!
//! A CA is an Ed25519 key that is derived from the cluster key. Ed25519 signatures are
//! deterministic, so every metadata server computes the same CA certificate without storing it.

mod console;
mod s3;

use std::time::Duration;

use arustio_types::token::{BLOCK_NAME, CaFingerprint, METADATA_NAME, S3_NAME};
use arustio_types::{Classify, ErrorKind, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SignatureAlgorithm,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use time::OffsetDateTime;

pub use self::console::self_signed_for_browsers;
pub use self::s3::{MAX_S3_NAMES, S3TlsKey, check_s3_name};
use crate::keys::{ClusterKey, KEY_LEN, KeyRing, Purpose};

/// How long a certificate is valid after it was issued.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 3_600);
/// How long the certificate of a block-only node is valid. The node cannot issue its own, so it needs
/// a join token if it is stopped for longer than this.
pub const BLOCK_NODE_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3_600);
/// How long before it was issued a certificate is already valid, for peers whose clock is behind.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// The DER encoding of an Ed25519 private key up to its 32-byte seed (RFC 8410, section 7).
const PRIVATE_KEY_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The DER encoding of an Ed25519 public key up to its 32 bytes (RFC 8410, section 4).
const PUBLIC_KEY_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// An error from generating a key or issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The key is malformed or uses another algorithm.
    #[error("the key to certify is malformed or uses the wrong algorithm")]
    InvalidKey,
    /// A name is not allowed in the certificate of an S3 endpoint.
    #[error("{0}")]
    InvalidName(String),
    /// The current time cannot be written into a certificate.
    #[error("cannot issue a certificate because the system clock is out of range; set the clock")]
    InvalidTime,
    /// The operating system provided no random bytes, or the name is invalid.
    #[error("cannot issue a certificate: {0}")]
    Failed(#[from] rcgen::Error),
}

impl Classify for IssueError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidKey | Self::InvalidName(_) => ErrorKind::InvalidArgument,
            Self::InvalidTime | Self::Failed(_) => ErrorKind::Internal,
        }
    }
}

/// A CA with its private key.
#[derive(derive_more::Debug)]
#[debug("CertificateAuthority({fingerprint})")]
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    fingerprint: CaFingerprint,
}

impl CertificateAuthority {
    /// Returns the cluster CA, which clients trust. It does not change when the key is rotated.
    pub fn cluster(ring: &KeyRing) -> Self {
        Self::from_seed(&ring.ca_seed, "Arustio cluster CA")
    }

    /// Returns the member CA of `key`, which only metadata servers trust.
    pub fn member(key: &ClusterKey) -> Self {
        Self::from_seed(&key.derive(Purpose::MemberCa), "Arustio member CA")
    }

    /// Returns the CA's self-signed certificate, which never expires.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns the hash of the CA's public key, which tokens embed.
    pub fn fingerprint(&self) -> CaFingerprint {
        self.fingerprint
    }

    /// Issues a certificate that is valid for [`CERTIFICATE_LIFETIME`].
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`issue_with_lifetime`](Self::issue_with_lifetime).
    pub fn issue(
        &self,
        name: &str,
        public_key: &[u8],
        now: Timestamp,
    ) -> Result<CertificateDer<'static>, IssueError> {
        self.issue_with_lifetime(name, public_key, now, CERTIFICATE_LIFETIME)
    }

    /// Issues a certificate for the DNS name `name` to the holder of `public_key`, which is the
    /// result of [`LeafKey::public_key`]. It is valid from [`MAX_CLOCK_SKEW`] before `now` until
    /// `lifetime` after it.
    ///
    /// # Errors
    ///
    /// Fails if `public_key` is malformed, `name` is not ASCII, or a time is out of range.
    pub fn issue_with_lifetime(
        &self,
        name: &str,
        public_key: &[u8],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<CertificateDer<'static>, IssueError> {
        self.issue_for_names(name, None, public_key, now, lifetime)
    }

    /// Issues a certificate to the block-only node whose data directory has the ID `instance`.
    /// [`block_instance`] reads that ID back.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`issue_with_lifetime`](Self::issue_with_lifetime).
    pub fn issue_to_block_node(
        &self,
        instance: u128,
        public_key: &[u8],
        now: Timestamp,
    ) -> Result<CertificateDer<'static>, IssueError> {
        let own_name = Some(format!("{instance:032x}.{BLOCK_NAME}"));
        let lifetime = BLOCK_NODE_CERTIFICATE_LIFETIME;
        self.issue_for_names(BLOCK_NAME, own_name, public_key, now, lifetime)
    }

    /// Issues the certificate with which the standalone S3 server with the data directory `instance`
    /// authenticates to metadata servers. [`s3_instance`] reads that ID back.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`issue_with_lifetime`](Self::issue_with_lifetime).
    pub fn issue_to_s3_server(
        &self,
        instance: u128,
        public_key: &[u8],
        now: Timestamp,
    ) -> Result<CertificateDer<'static>, IssueError> {
        let own_name = Some(format!("{instance:032x}.{S3_NAME}"));
        let lifetime = BLOCK_NODE_CERTIFICATE_LIFETIME;
        self.issue_for_names(S3_NAME, own_name, public_key, now, lifetime)
    }

    fn issue_for_names(
        &self,
        name: &str,
        second_name: Option<String>,
        public_key: &[u8],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<CertificateDer<'static>, IssueError> {
        let key = public_key.strip_prefix(PUBLIC_KEY_PREFIX);
        let key = key.and_then(|key| key.try_into().ok());
        let key = Ed25519PublicKey(key.ok_or(IssueError::InvalidKey)?);
        let names = [name.to_owned()].into_iter().chain(second_name).collect();
        let mut params = server_params(name, names, now, lifetime)?;
        if name != METADATA_NAME {
            let usages = &mut params.extended_key_usages;
            usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        Ok(params.signed_by(&key, &self.issuer)?.into())
    }

    fn from_seed(seed: &[u8; KEY_LEN], name: &str) -> Self {
        let key = LeafKey::from_pkcs8(&[PRIVATE_KEY_PREFIX, seed].concat());
        let key = key.expect("any 32 bytes are an Ed25519 seed").0;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key);
        Self {
            certificate: certificate.expect("the parameters are constant").into(),
            fingerprint: CaFingerprint::of_public_key(&key.subject_public_key_info()),
            issuer: Issuer::new(params, key),
        }
    }
}

/// Returns the ID of the data directory to which a block node's certificate was issued, or `None` if
/// it names none. It does not verify the certificate.
pub fn block_instance(certificate: &CertificateDer<'_>) -> Option<u128> {
    instance_under(certificate, BLOCK_NAME)
}

/// Returns the ID of the data directory to which an S3 server's certificate was issued, like
/// [`block_instance`].
pub fn s3_instance(certificate: &CertificateDer<'_>) -> Option<u128> {
    instance_under(certificate, S3_NAME)
}

fn instance_under(certificate: &CertificateDer<'_>, role_name: &str) -> Option<u128> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    certificate.valid_dns_names().find_map(|name| {
        let digits = name.strip_suffix(role_name)?.strip_suffix('.')?;
        u128::from_str_radix(digits, 16)
            .ok()
            .filter(|_| digits.len() == 32)
    })
}

/// The Ed25519 private key of a server's certificate.
#[derive(derive_more::Debug)]
#[debug("LeafKey {{ .. }}")]
pub struct LeafKey(KeyPair);

impl LeafKey {
    /// Generates a random key.
    ///
    /// # Errors
    ///
    /// Fails if the operating system provides no random bytes.
    pub fn generate() -> Result<Self, IssueError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ED25519)?))
    }

    /// Parses a key that [`private_key`](Self::private_key) returned.
    ///
    /// # Errors
    ///
    /// Fails if `der` is not an Ed25519 key in PKCS #8 format.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, IssueError> {
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&der.into(), &PKCS_ED25519);
        key.map(Self).map_err(|_| IssueError::InvalidKey)
    }

    /// Returns the private key in PKCS #8 format, which is a secret.
    pub fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.0.serialize_der()).into()
    }

    /// Returns the public key as a DER-encoded `SubjectPublicKeyInfo`.
    pub fn public_key(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }
}

struct Ed25519PublicKey([u8; 32]);

impl PublicKeyData for Ed25519PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// Returns the fields of a certificate for server authentication.
fn server_params(
    subject: &str,
    names: Vec<String>,
    now: Timestamp,
    lifetime: Duration,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = common_name(subject);
    params.not_before = date(now.millis() / 1_000 - MAX_CLOCK_SKEW.as_secs().cast_signed())?;
    params.not_after = date(now.plus(lifetime).millis() / 1_000)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    Ok(params)
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, name);
    distinguished_name
}

/// Converts seconds since the Unix epoch to a date that a certificate can hold.
fn date(seconds: i64) -> Result<OffsetDateTime, IssueError> {
    OffsetDateTime::from_unix_timestamp(seconds.max(0)).map_err(|_| IssueError::InvalidTime)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster_ca(byte: u8) -> CertificateAuthority {
        CertificateAuthority::cluster(&KeyRing::from_first_key(ClusterKey::new([byte; KEY_LEN])))
    }

    #[test]
    fn every_server_with_the_key_derives_the_same_ca() {
        assert_eq!(cluster_ca(1).certificate(), cluster_ca(1).certificate());
        assert_ne!(cluster_ca(1).fingerprint(), cluster_ca(2).fingerprint());
        let member = CertificateAuthority::member(&ClusterKey::new([1; KEY_LEN]));
        assert_ne!(member.fingerprint(), cluster_ca(1).fingerprint());
    }

    #[test]
    fn a_malformed_public_key_or_an_extreme_time_is_an_error() {
        let ca = cluster_ca(1);
        let key = LeafKey::generate().unwrap().public_key();
        let issue = |key: &[u8], millis| ca.issue(BLOCK_NAME, key, Timestamp::from_millis(millis));
        issue(&key, 0).unwrap();
        for len in 0..key.len() {
            assert!(matches!(issue(&key[..len], 0), Err(IssueError::InvalidKey)));
        }
        issue(&[&key[..], &[0]].concat(), 0).unwrap_err();
        assert!(matches!(
            issue(&key, i64::MAX),
            Err(IssueError::InvalidTime)
        ));
    }
}
