//! Settings for certificates that come from files instead of the cluster's own CA.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::invalid_setting;
use crate::error::ServerError;

/// The `[tls]` section: certificates from files. Set all three files on every server, or none. By
/// default the cluster issues and renews its own certificates.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsConfig {
    /// PEM file with this server's certificate, followed by any intermediate certificates. It needs
    /// the DNS name `metadata.arustio.internal` for the `metadata` role,
    /// `block.arustio.internal` for the `block` role, and `s3.arustio.internal` for a server with only
    /// the `s3` role. Reloaded when it changes.
    pub cert_file: Option<PathBuf>,
    /// PEM file with the certificate's private key. Reloaded when it changes.
    pub key_file: Option<PathBuf>,
    /// PEM file whose first certificate is the CA that issues the certificates of all servers.
    /// Tokens embed its fingerprint.
    pub ca_file: Option<PathBuf>,
}

impl TlsConfig {
    pub(super) fn check(&self, insecure: bool) -> Result<(), ServerError> {
        let files = [&self.cert_file, &self.key_file, &self.ca_file];
        let reason = match files.into_iter().flatten().count() {
            0 => return Ok(()),
            3 if insecure => "cannot be used with --insecure, which disables TLS for clients",
            3 => return Ok(()),
            _ => "set all three files, or none to use the cluster's own CA",
        };
        let setting = "tls.cert_file, tls.key_file, tls.ca_file";
        Err(invalid_setting(setting, reason))
    }
}
