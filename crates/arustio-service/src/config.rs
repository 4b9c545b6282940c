//! The settings that all roles share: certificates from files, and the audit log.

use std::path::PathBuf;

use arustio_auth::join_token::JoinRole;
use arustio_types::ByteSize;
use serde::{Deserialize, Serialize};

use crate::error::{ServerError, invalid_setting};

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
    /// Validates the settings. The error names the first invalid one.
    pub fn check(&self, insecure: bool) -> Result<(), ServerError> {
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

/// What a server's certificates depend on.
#[derive(Debug, Clone)]
pub struct TlsSettings {
    /// The certificate files, if there are any.
    pub files: TlsConfig,
    /// The server's roles, each of which needs its name in a certificate from a file.
    pub roles: Vec<JoinRole>,
    /// Whether the server runs with `--insecure`.
    pub insecure: bool,
}

/// The `[audit]` section: the audit log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditConfig {
    /// Whether the server writes an audit log.
    pub enabled: bool,
    /// Path of the audit log. Defaults to `audit.log` in the data directory. A path that is not a
    /// regular file, such as `/dev/null`, is not rotated.
    pub file: Option<PathBuf>,
    /// Whether each record is also written to standard output, for a log collector. The server's
    /// own log goes to standard error.
    pub stdout: bool,
    /// The size at which the file is rotated. The files for administrative records and for denials
    /// are rotated at an eighth of it.
    #[serde(skip)]
    pub file_size: ByteSize,
    /// How many rotated files of 64 MiB are retained, from 1 to 1000.
    pub rotated_files: u32,
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            file: None,
            stdout: false,
            file_size: ByteSize::mib(64),
            rotated_files: 3,
        }
    }
}

impl AuditConfig {
    /// Validates the settings. The error names the first invalid one.
    pub fn check(&self) -> Result<(), ServerError> {
        if !(1..=1_000).contains(&self.rotated_files) {
            let reason = "must be between 1 and 1000";
            return Err(invalid_setting("audit.rotated_files", reason));
        }
        Ok(())
    }
}
