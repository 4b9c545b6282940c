//! The certificate that the S3 endpoint presents to its clients, and its renewal.
//!
//! It comes from files, or else from the cluster's CA: a metadata server issues it to itself, and
//! a standalone S3 server requests it. Its private key is then never stored.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_auth::ca::{MAX_S3_NAMES, S3TlsKey, check_s3_name};
use arustio_proto::cluster::v1 as wire;
use arustio_proto::failure::Failure;
use arustio_service::auth::tls::{ServerTls, certified_key};
use arustio_service::error::{ServerError, failure};
use arustio_service::status::CertificateWatch;
use arustio_service::tasks::{Ticker, blocking};
use arustio_transport::tls::provider;
use arustio_types::user_file;
use arustio_types::{ErrorKind, SystemClock, Timestamp, WallClock as _};
use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_util::sync::CancellationToken;

use super::cluster::ClusterLink;
use crate::config::ServerConfig;

/// How often the files and the certificate's age are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The age at which a certificate from the cluster's CA is renewed. It is measured with the wall
/// clock, so that a machine that was suspended renews immediately.
const RENEWAL_AGE: Duration = Duration::from_secs(3_600);

/// The current certificate of an S3 endpoint.
#[derive(Debug)]
pub(super) struct ServingCertificate {
    source: Source,
    /// The certificate, and when it was obtained. `None` until a metadata server has responded.
    current: RwLock<Option<(Arc<CertifiedKey>, Timestamp)>>,
}

#[derive(Debug)]
enum Source {
    Files { chain: PathBuf, key: PathBuf },
    Cluster(Box<Issuer>),
}

#[derive(Debug)]
struct Issuer {
    /// The names that do not depend on the machine's current addresses.
    names: Vec<String>,
    listens_on_all_addresses: bool,
    tls: Option<Arc<ServerTls>>,
    cluster: Arc<ClusterLink>,
}

impl ServingCertificate {
    /// Sets up the certificate of an endpoint that is bound to `listening`. Returns `None` for an
    /// insecure server without certificate files, which offers no TLS.
    pub(super) async fn new(
        settings: &ServerConfig,
        listening: SocketAddr,
        advertised: &str,
        tls: Option<Arc<ServerTls>>,
        cluster: Arc<ClusterLink>,
    ) -> Result<Option<Arc<Self>>, ServerError> {
        let own_files = settings
            .s3
            .cert_file
            .clone()
            .zip(settings.s3.key_file.clone());
        let server_files = settings
            .tls
            .cert_file
            .clone()
            .zip(settings.tls.key_file.clone());
        let has_ca = tls.as_ref().is_some_and(|tls| tls.authority().is_some());
        let source = match own_files.or(server_files) {
            Some((chain, key)) => Source::Files { chain, key },
            None if settings.server.insecure => return Ok(None),
            None => Source::Cluster(Box::new(Issuer {
                names: [
                    settings.s3.certificate_names()?,
                    host_names(listening, advertised),
                ]
                .concat(),
                listens_on_all_addresses: listening.ip().is_unspecified(),
                tls,
                cluster,
            })),
        };
        let current = RwLock::default();
        let certificate = Arc::new(Self { source, current });
        if has_ca || matches!(certificate.source, Source::Files { .. }) {
            let unusable = |failure: Failure| ServerError::Setting {
                setting: "s3.cert_file, s3.key_file".to_owned(),
                reason: failure.message,
            };
            certificate.refresh().await.map_err(unusable)?;
        }
        Ok(Some(certificate))
    }

    /// Returns the TLS settings of the port. They always use the current certificate.
    pub(super) fn tls_config(self: &Arc<Self>) -> Arc<rustls::ServerConfig> {
        // The provider of the other ports has no cipher suites for TLS 1.2.
        #[allow(
            deprecated,
            reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .expect("the provider has cipher suites for both versions")
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Self>::clone(self));
        Arc::new(config)
    }

    /// Adds this certificate to `watch`, as that of `role`.
    pub(crate) fn watch(self: &Arc<Self>, role: &'static str, watch: &CertificateWatch) {
        let current = |this: &Self| Some(Arc::clone(&this.current.read().as_ref()?.0));
        let from_files = matches!(self.source, Source::Files { .. });
        watch.add(role, from_files, self, current);
    }

    /// Reads the files again, or gets a new certificate if that is due.
    pub(super) async fn refresh(&self) -> Result<(), Failure> {
        let now = SystemClock.now();
        let obtained = self.current.read().as_ref().map(|(_, at)| *at);
        let is_fresh = obtained.is_some_and(|at| at <= now && now.since(at) < RENEWAL_AGE);
        let certificate = match &self.source {
            Source::Files { chain, key } => {
                let chain = chain.clone();
                let key = key.clone();
                let loaded = blocking(move || Ok::<_, ServerError>(load(&chain, &key)));
                let invalid = |reason| Failure::new(ErrorKind::InvalidArgument, reason);
                loaded.await.map_err(failure)?.map_err(invalid)?
            }
            Source::Cluster(_) if is_fresh => return Ok(()),
            Source::Cluster(issuer) => issuer.issue(now).await?,
        };
        *self.current.write() = Some((certificate, now));
        Ok(())
    }

    /// Refreshes the certificate until `stop` is canceled. After an error, the previous certificate
    /// stays in use.
    pub(super) async fn keep_current(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::every(CHECK_INTERVAL).until(&stop);
        while ticker.tick().await {
            if let Some(Err(error)) = stop.run_until_cancelled(self.refresh()).await {
                ticker.fail_and_warn(format!(
                    "cannot update the S3 endpoint's certificate: {error}"
                ));
            }
        }
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let current = self.current.read();
        current
            .as_ref()
            .map(|(certificate, _)| Arc::clone(certificate))
    }
}

impl Issuer {
    async fn issue(&self, now: Timestamp) -> Result<Arc<CertifiedKey>, Failure> {
        let key = S3TlsKey::generate().map_err(failure)?;
        let names = self.all_names();
        let (leaf, ca) = match self.tls.as_ref().and_then(|tls| tls.authority()) {
            Some(ca) => {
                let leaf = ca.issue_for_s3_clients(&names, key.public_key(), now);
                (leaf.map_err(failure)?, ca.certificate().clone())
            }
            None => {
                let public_key = key.public_key().to_vec().into();
                let request = wire::IssueS3CertificateRequest { public_key, names };
                let issued = self.cluster.request_certificate(request).await?;
                (
                    issued.certificate.to_vec().into(),
                    issued.ca_certificate.to_vec().into(),
                )
            }
        };
        let invalid = |error: rustls::Error| Failure::new(ErrorKind::Internal, error.to_string());
        certified_key(key.private_key(), vec![leaf], &ca).map_err(invalid)
    }

    fn all_names(&self) -> Vec<String> {
        let interfaces = self.listens_on_all_addresses.then(if_addrs::get_if_addrs);
        let addresses = interfaces.into_iter().flatten().flatten();
        let addresses = addresses.map(|interface| interface.ip().to_string());
        let mut names = Vec::new();
        for name in self.names.iter().cloned().chain(addresses) {
            if names.len() < MAX_S3_NAMES && !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }
}

/// Returns the names by which clients may know this server, except those that a certificate cannot
/// hold.
pub(crate) fn host_names(listening: SocketAddr, advertised: &str) -> Vec<String> {
    let advertised = advertised.rsplit_once(':').map_or("", |(host, _)| host);
    let system = rustix::system::uname();
    let names = [
        advertised.trim_matches(['[', ']']),
        &listening.ip().to_string(),
        system.nodename().to_str().unwrap_or_default(),
        "localhost",
        "127.0.0.1",
        "::1",
    ];
    let is_usable = |name: &&str| !matches!(*name, "0.0.0.0" | "::") && check_s3_name(name).is_ok();
    names
        .into_iter()
        .filter(is_usable)
        .map(str::to_owned)
        .collect()
}

/// Reads a certificate chain and its private key. Does blocking I/O.
pub(crate) fn load(chain_file: &Path, key_file: &Path) -> Result<Arc<CertifiedKey>, String> {
    // The parser's errors are not shown, because they can quote a line of a private key.
    let unusable =
        |path: &Path, expected| format!("{} contains no {expected} in PEM format", path.display());
    let read = |path| user_file::read(path).map_err(|error| error.to_string());
    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(read(chain_file)?.as_bytes()).collect();
    let chain = chain.map_err(|_| unusable(chain_file, "valid certificate"))?;
    let key = PrivateKeyDer::from_pem_slice(read(key_file)?.as_bytes());
    let key = key.map_err(|_| unusable(key_file, "unencrypted private key"))?;
    let certificate = CertifiedKey::from_der(chain, key, &provider());
    certificate.map(Arc::new).map_err(|error| {
        let chain = chain_file.display();
        let key = key_file.display();
        format!("{chain} does not start with a certificate for the key in {key} ({error})")
    })
}
