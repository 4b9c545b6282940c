//! The certificate that an S3 endpoint presents to its clients.
//!
//! Third-party clients verify the host name that they connect to, so this certificate has real
//! names. It never has a name with which Arustio's own servers authenticate, and it does not allow
//! client authentication. Its key is ECDSA P-256, which more TLS libraries support than Ed25519.

use std::net::IpAddr;

use arustio_types::Timestamp;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{CERTIFICATE_LIFETIME, CertificateAuthority, IssueError, server_params};

/// The maximum number of names in the certificate of an S3 endpoint.
pub const MAX_S3_NAMES: usize = 100;

/// The domain of the names with which servers authenticate.
const INTERNAL_DOMAIN: &str = "arustio.internal";

impl CertificateAuthority {
    /// Issues a server certificate for `names` to the holder of `public_key`, which is the result of
    /// [`S3TlsKey::public_key`]. It is valid for [`CERTIFICATE_LIFETIME`].
    ///
    /// # Errors
    ///
    /// Fails if `public_key` is malformed, a name fails [`check_s3_name`], or there are no names or
    /// more than [`MAX_S3_NAMES`].
    pub fn issue_for_s3_clients(
        &self,
        names: &[String],
        public_key: &[u8],
        now: Timestamp,
    ) -> Result<CertificateDer<'static>, IssueError> {
        if !(1..=MAX_S3_NAMES).contains(&names.len()) {
            let reason = format!("a certificate must have from 1 to {MAX_S3_NAMES} names");
            return Err(IssueError::InvalidName(reason));
        }
        names.iter().try_for_each(|name| check_s3_name(name))?;
        let key = P256PublicKey(public_key.try_into().map_err(|_| IssueError::InvalidKey)?);
        let subject = "Arustio S3 endpoint";
        let params = server_params(subject, names.to_vec(), now, CERTIFICATE_LIFETIME)?;
        Ok(params.signed_by(&key, &self.issuer)?.into())
    }
}

/// Checks that `name` is an IP address or a DNS name, optionally with a leading `*.`, that an S3
/// endpoint may use.
///
/// # Errors
///
/// Fails if `name` is malformed or under `arustio.internal`.
pub fn check_s3_name(name: &str) -> Result<(), IssueError> {
    if name.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    let domain = name.strip_prefix("*.").unwrap_or(name).to_ascii_lowercase();
    let parent = domain.strip_suffix(INTERNAL_DOMAIN);
    let problem = if DnsName::try_from(domain.as_str()).is_err() || domain.ends_with('.') {
        "is not a host name or an IP address"
    } else if parent.is_some_and(|rest| rest.is_empty() || rest.ends_with('.')) {
        "is reserved for Arustio's own servers"
    } else {
        return Ok(());
    };
    Err(IssueError::InvalidName(format!("{name:?} {problem}")))
}

/// The private key of an S3 endpoint's certificate.
#[derive(derive_more::Debug)]
#[debug("S3TlsKey {{ .. }}")]
pub struct S3TlsKey(KeyPair);

impl S3TlsKey {
    /// Generates a random key.
    ///
    /// # Errors
    ///
    /// Fails if the operating system provides no random bytes.
    pub fn generate() -> Result<Self, IssueError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// Returns the private key in PKCS #8 format, which is a secret.
    pub fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.0.serialize_der()).into()
    }

    /// Returns the public key as an uncompressed point (SEC 1, section 2.3.3).
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key_raw()
    }
}

struct P256PublicKey([u8; 65]);

impl PublicKeyData for P256PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn internal_and_malformed_names_are_rejected() {
        for name in [
            "node_1",
            "*.s3.example.com",
            "10.0.0.1",
            "::1",
            "my-arustio.internal",
        ] {
            check_s3_name(name).unwrap();
        }
        for name in [
            "metadata.arustio.internal",
            "BLOCK.Arustio.Internal",
            "member.arustio.internal.",
            "*.arustio.internal",
            "m*.arustio.internal",
            "metadata.*.internal",
            "metadata.arustio.internal\0.example.com",
            "node1:7414",
            "*",
            "",
        ] {
            assert!(check_s3_name(name).is_err(), "{name}");
        }
    }
}
