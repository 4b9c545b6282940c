//! Parses the certificates of private CAs, which a store's client trusts in addition to the
//! system's.

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::config::UfsOptions;
use crate::error::ConfigError;

/// The mount option that holds the content of a PEM file.
pub(super) const CA_BUNDLE_OPTION: &str = "ca_bundle";
/// Maximum size of that option, in bytes. Every list of the mounts contains it.
const MAX_OPTION_BYTES: usize = 32 << 10;

/// Returns the certificates in a mount's `ca_bundle`, which are none if it is unset or empty.
///
/// The mount's creator can impersonate any host to a client that trusts them. Such a client must
/// therefore never send the process's own credentials.
pub(super) fn mount_roots(
    options: &UfsOptions,
) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
    let reason = match options.get(CA_BUNDLE_OPTION).unwrap_or_default() {
        "" => return Ok(Vec::new()),
        pem if pem.len() > MAX_OPTION_BYTES => "it exceeds 32 KiB; include only the store's CA",
        pem if pem.contains("PRIVATE KEY") => "it contains a private key; pass only certificates",
        pem => match parse_roots(pem) {
            Some(roots) => return Ok(roots),
            None => "expected certificates in PEM format, not a path; use -o ca_bundle=@FILE",
        },
    };
    Err(ConfigError::InvalidOption {
        key: CA_BUNDLE_OPTION,
        reason: reason.to_owned(),
    })
}

/// Returns the usable certificates in `pem`, or `None` if there are none. Others are skipped, as in
/// the system's bundle.
pub(super) fn parse_roots(pem: &str) -> Option<Vec<CertificateDer<'static>>> {
    let parsed = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
    let usable = parsed.filter(|root| RootCertStore::empty().add(root.clone()).is_ok());
    Some(usable.collect::<Vec<_>>()).filter(|roots| !roots.is_empty())
}
