//! The certificate that the console presents to browsers: from files, or else self-signed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::ca::self_signed_for_browsers;
use arustio_service::error::ServerError;
use arustio_service::tasks::{Ticker, blocking};
use arustio_transport::tls::provider;
use arustio_types::Timestamp;
use parking_lot::RwLock;
use ring::digest::{SHA256, digest};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::config::ConsoleConfig;
use crate::s3::certificate::load;

/// How often the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The current certificate of a console.
#[derive(Debug)]
pub(super) struct ConsoleCertificate {
    /// The files of the certificate chain and the key, or `None` if it is self-signed.
    files: Option<(PathBuf, PathBuf)>,
    current: RwLock<Arc<CertifiedKey>>,
}

impl ConsoleCertificate {
    /// Reads the configured files, or else creates a certificate for `names`.
    pub(super) async fn new(
        config: &ConsoleConfig,
        names: Vec<String>,
        now: Timestamp,
    ) -> Result<Arc<Self>, ServerError> {
        let files = config.cert_file.clone().zip(config.key_file.clone());
        let certificate = match files.clone() {
            Some((chain, key)) => read(chain, key).await?,
            None => {
                let action = "create the console's certificate";
                let created = self_signed_for_browsers(names, now);
                let (certificate, key) = created.map_err(ServerError::start(action))?;
                let certificate = CertifiedKey::from_der(vec![certificate], key, &provider());
                Arc::new(certificate.map_err(ServerError::start(action))?)
            }
        };
        let current = RwLock::new(certificate);
        Ok(Arc::new(Self { files, current }))
    }

    /// Returns the TLS settings of the port. They always use the current certificate.
    pub(super) fn tls_config(self: &Arc<Self>) -> Arc<rustls::ServerConfig> {
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has cipher suites for TLS 1.3")
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Self>::clone(self));
        Arc::new(config)
    }

    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.current.read())
    }

    /// Returns the certificate's SHA-256 in hexadecimal, or `None` if it comes from a file.
    pub(super) fn self_signed_sha256(&self) -> Option<String> {
        let current = self.current.read();
        let certificate = current.cert.first().filter(|_| self.files.is_none())?;
        Some(hex::encode(digest(&SHA256, certificate)))
    }

    /// Reads the files periodically, and returns only if there are none. After an error, the
    /// previous certificate stays in use.
    pub(super) async fn keep_current(&self) {
        let mut ticker = Ticker::every(RELOAD_INTERVAL);
        while let Some((chain, key)) = self.files.clone()
            && ticker.tick().await
        {
            match read(chain, key).await {
                Ok(certificate) => *self.current.write() = certificate,
                Err(error) => ticker
                    .fail_and_warn(format!("cannot update the console's certificate: {error}")),
            }
        }
    }
}

impl ResolvesServerCert for ConsoleCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

async fn read(chain: PathBuf, key: PathBuf) -> Result<Arc<CertifiedKey>, ServerError> {
    let unusable = |reason| ServerError::Setting {
        setting: "console.cert_file, console.key_file".to_owned(),
        reason,
    };
    blocking(move || load(&chain, &key).map_err(unusable)).await
}
