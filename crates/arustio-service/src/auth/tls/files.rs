//! Loads and checks the certificate files that an operator supplies.
//!
//! The files are checked as a peer would check them, so that a mistake is reported by this server
//! and not by its clients. Changes are detected by content, because Kubernetes replaces a symbolic
//! link instead of the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arustio_auth::join_token::JoinRole;
use arustio_transport::tls::{self, TlsError, TlsSide, Trust};
use arustio_types::token::{BLOCK_NAME, CaFingerprint, MEMBER_NAME, METADATA_NAME, S3_NAME};
use arustio_types::user_file;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::certified_key;
use crate::config::TlsSettings;
use crate::error::ServerError;

const CERT_FILE: &str = "tls.cert_file";
const KEY_FILE: &str = "tls.key_file";
const CA_FILE: &str = "tls.ca_file";

/// A CA's certificate, and a certificate that it issued.
type Loaded = (CertificateDer<'static>, Arc<CertifiedKey>);

/// The `tls.*` files of one server.
#[derive(Debug)]
pub(super) struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
    ca: PathBuf,
    roles: Vec<JoinRole>,
    /// The hash of the contents that were last loaded successfully.
    loaded: Mutex<Vec<u8>>,
}

impl CertificateFiles {
    /// Returns the files in `settings`, or `None` if they are not set.
    pub(super) fn new(settings: &TlsSettings) -> Option<Self> {
        Some(Self {
            certificate: settings.files.cert_file.clone()?,
            key: settings.files.key_file.clone()?,
            ca: settings.files.ca_file.clone()?,
            roles: settings.roles.clone(),
            loaded: Mutex::default(),
        })
    }

    /// Loads the files for the first time.
    pub(super) fn load(&self) -> Result<Loaded, ServerError> {
        let (contents, hash) = self.read()?;
        let loaded = self.parse(&contents)?;
        *self.loaded.lock() = hash;
        Ok(loaded)
    }

    /// Returns the new certificate if the files have changed. Fails if they are unusable, or if
    /// their CA is no longer `expected_ca`.
    pub(super) fn reload(
        &self,
        expected_ca: CaFingerprint,
    ) -> Result<Option<Arc<CertifiedKey>>, ServerError> {
        let (contents, hash) = self.read()?;
        if *self.loaded.lock() == hash {
            return Ok(None);
        }
        let (ca, certificate) = self.parse(&contents)?;
        if tls::fingerprint(&ca) != Some(expected_ca) {
            let reason = "the CA has changed, and every token names the previous one; to replace \
                          the CA, restart all servers as docs/operations/security.md describes";
            return Err(unusable(CA_FILE, &self.ca, reason));
        }
        *self.loaded.lock() = hash;
        Ok(Some(certificate))
    }

    /// Returns the contents of the certificate, key and CA files, and a hash of all three.
    fn read(&self) -> Result<([Vec<u8>; 3], Vec<u8>), ServerError> {
        let mut hash = Context::new(&SHA256);
        let mut read = |setting, path: &Path| {
            let text =
                user_file::read(path).map_err(|error| unusable(setting, path, error.cause))?;
            let bytes = text.into_bytes();
            hash.update(&bytes);
            Ok::<_, ServerError>(bytes)
        };
        let contents = [
            read(CERT_FILE, &self.certificate)?,
            read(KEY_FILE, &self.key)?,
            read(CA_FILE, &self.ca)?,
        ];
        Ok((contents, hash.finish().as_ref().to_vec()))
    }

    fn parse(&self, [chain, key, ca]: &[Vec<u8>; 3]) -> Result<Loaded, ServerError> {
        // The parser's errors are not shown, because they can quote a line of a private key.
        let no_certificate = "it contains no valid certificate in PEM format";
        let ca = CertificateDer::from_pem_slice(ca).ok();
        let ca = ca.filter(|ca| tls::fingerprint(ca).is_some());
        let ca = ca.ok_or_else(|| unusable(CA_FILE, &self.ca, no_certificate))?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
        let chain = chain.unwrap_or_default();
        let checked = match chain.split_first() {
            Some((leaf, rest)) => self.check(leaf, rest, &ca),
            None => Err(no_certificate.to_owned()),
        };
        checked.map_err(|reason| unusable(CERT_FILE, &self.certificate, reason))?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
            let reason = "it contains no unencrypted private key in PEM format";
            unusable(KEY_FILE, &self.key, reason)
        })?;
        let certificate = certified_key(key, chain, &ca).map_err(|error| {
            let reason = format!("it is not the key of the certificate in {CERT_FILE} ({error})");
            unusable(KEY_FILE, &self.key, reason)
        })?;
        Ok((ca, certificate))
    }

    /// Checks that the certificate suits this server's roles and no others.
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        ca: &CertificateDer<'static>,
    ) -> Result<(), String> {
        let is_s3_only = self.roles.iter().all(|role| *role == JoinRole::S3);
        if is_s3_only
            && [METADATA_NAME, BLOCK_NAME]
                .iter()
                .any(|name| tls::has_name(leaf, name))
        {
            return Err(format!(
                "it is valid for another role; issue a certificate for {S3_NAME}, without \
                 {METADATA_NAME} and {BLOCK_NAME}"
            ));
        }
        if !self.roles.contains(&JoinRole::Metadata) && tls::has_name(leaf, METADATA_NAME) {
            return Err(format!(
                "it contains the name {METADATA_NAME}, with which this block node could collect \
                 users' tokens; issue a certificate for {BLOCK_NAME} only"
            ));
        }
        if tls::has_name(leaf, MEMBER_NAME) {
            return Err(format!(
                "it is valid for {MEMBER_NAME}, which is reserved; issue a certificate without \
                 that name and without a wildcard"
            ));
        }
        let trust = Trust::from_certificates(vec![ca.clone()]);
        let required = [
            (JoinRole::Metadata, METADATA_NAME, TlsSide::Server),
            (JoinRole::Block, BLOCK_NAME, TlsSide::Server),
            (JoinRole::Block, BLOCK_NAME, TlsSide::Client),
            (JoinRole::S3, S3_NAME, TlsSide::Client),
        ];
        for (role, name, side) in required {
            // Next to the metadata role, the S3 endpoint authenticates with the local token.
            if !self.roles.contains(&role) || (role == JoinRole::S3 && !is_s3_only) {
                continue;
            }
            match trust.verify(leaf, chain, name, side) {
                Ok(()) => {}
                Err(TlsError::BlockNode | TlsError::WrongName { .. }) => {
                    return Err(format!("it must contain the DNS name {name}"));
                }
                Err(TlsError::UnknownCa { .. } | TlsError::Invalid { .. }) => {
                    return Err(match side {
                        TlsSide::Server => format!(
                            "it must be a server certificate from the first CA in {CA_FILE}, \
                             followed by any intermediate certificates"
                        ),
                        TlsSide::Client => "it must also allow client authentication, with which \
                                            this server authenticates to the metadata servers"
                            .to_owned(),
                    });
                }
                Err(other) => return Err(other.to_string()),
            }
        }
        Ok(())
    }
}

fn unusable(setting: &str, path: &Path, reason: impl std::fmt::Display) -> ServerError {
    ServerError::Setting {
        setting: setting.to_owned(),
        reason: format!("cannot use {}: {reason}", path.display()),
    }
}
