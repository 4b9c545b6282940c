//! The default certificate of the web console.
//!
//! Browsers do not support Ed25519 signatures. They treat a certificate from the cluster's CA as
//! malformed and offer no way to continue, so this one is self-signed with ECDSA P-256.

use std::time::Duration;

use arustio_types::Timestamp;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{IssueError, server_params};

/// How long the certificate is valid. A browser warns again after every replacement, and Apple's
/// systems reject more than 825 days.
const LIFETIME: Duration = Duration::from_secs(800 * 24 * 3_600);

/// Generates a key and a self-signed server certificate for `names`, which are DNS names or IP
/// addresses.
///
/// # Errors
///
/// Fails if a name is not ASCII, `now` is out of range, or the operating system provides no random
/// bytes.
pub fn self_signed_for_browsers(
    names: Vec<String>,
    now: Timestamp,
) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), IssueError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = server_params("Arustio console", names, now, LIFETIME)?.self_signed(&key)?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    Ok((certificate.into(), key.into()))
}
