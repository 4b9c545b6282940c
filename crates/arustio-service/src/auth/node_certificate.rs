//! The certificate of a block node or S3 server that joined with a token, and its renewal.
//!
//! The node generates its private key and sends only the public key. The key, the certificate and
//! the addresses of the metadata servers share one file, so that they are replaced atomically.

use std::sync::Arc;
use std::time::Duration;

use arustio_auth::ca::{LeafKey, block_instance};
use arustio_proto::cluster::v1 as wire;
use arustio_proto::cluster::v1::cluster_service_client::ClusterServiceClient;
use arustio_proto::failure::Failure;
use arustio_transport::tls::{TlsSide, Trust};
use arustio_types::token::{BLOCK_NAME, S3_NAME};
use arustio_types::{Backoff, ErrorKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::auth::tls::ServerTls;
use crate::data_dir::DataDir;
use crate::error::{ServerError, failure};
use crate::net::dial::connect;
use crate::tasks::Ticker;

/// Interval between renewals. It is a small part of the lifetime, so that a node that is stopped has
/// nearly the whole lifetime to come back.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3_600);
/// The delay before the first renewal after a start.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_secs(1);
/// The delays after failed renewals.
const BACKOFF: Backoff = Backoff {
    initial: Duration::from_secs(2),
    max: Duration::from_secs(60),
};
/// The number of consecutive failures that are not logged. They cover about two minutes.
const SILENT_FAILURES: u32 = 6;
/// Timeout for one renewal request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A role that gets its certificate by joining. A server with both roles has two certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CertifiedRole {
    /// A block node.
    #[default]
    Block,
    /// A standalone S3 server.
    S3,
}

impl CertifiedRole {
    /// Returns the role's name, as it is written after `--role`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Block => "block",
            Self::S3 => "s3",
        }
    }

    /// Returns the term for a server with this role.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Block => "block node",
            Self::S3 => "S3 server",
        }
    }

    /// Returns the name of the file in the data directory that holds the [`NodeCertificate`].
    fn file_name(self) -> &'static str {
        match self {
            Self::Block => "block-certificate.json",
            Self::S3 => "s3-certificate.json",
        }
    }
}

/// A server's private key and certificates, in DER. `Debug` omits them.
#[derive(Clone, Serialize, Deserialize, derive_more::Debug)]
#[debug("NodeCertificate {{ .. }}")]
pub struct NodeCertificate {
    #[serde(skip)]
    role: CertifiedRole,
    #[serde(with = "hex_text")]
    private_key: Vec<u8>,
    #[serde(with = "hex_text")]
    certificate: Vec<u8>,
    #[serde(with = "hex_text")]
    ca_certificate: Vec<u8>,
    /// The last known addresses of the metadata servers. The one that the node joined may be down
    /// or replaced by the next start.
    pub servers: Vec<String>,
}

impl NodeCertificate {
    /// Combines `key` with the certificate that a metadata server has `issued` for it.
    pub fn new(role: CertifiedRole, key: &LeafKey, issued: &wire::BlockCredentials) -> Self {
        Self {
            role,
            private_key: key.private_key().secret_der().to_vec(),
            certificate: issued.certificate.to_vec(),
            ca_certificate: issued.ca_certificate.to_vec(),
            servers: issued.metadata_servers.clone(),
        }
    }

    /// Reads the certificate from the data directory. Returns `None` if the node has not joined.
    pub fn load(role: CertifiedRole, data: &DataDir) -> Result<Option<Self>, ServerError> {
        let stored: Option<Self> = data.read_json(role.file_name())?;
        Ok(stored.map(|stored| Self { role, ..stored }))
    }

    /// Writes the certificate to the data directory. It is durable on return.
    pub async fn store(&self, data: &Arc<DataDir>) -> Result<(), ServerError> {
        data.write_json(self.role.file_name(), self).await
    }

    /// Returns why the cluster would reject this certificate from the data directory `instance`, or
    /// `None` if it is usable.
    pub fn problem(&self, instance: u128) -> Option<String> {
        let name = match self.role {
            CertifiedRole::Block if block_instance(&self.leaf()) != Some(instance) => {
                return Some("it was issued to another data directory".to_owned());
            }
            CertifiedRole::Block => BLOCK_NAME,
            // S3 servers that advertise the same address have the identity of the first one.
            CertifiedRole::S3 => S3_NAME,
        };
        let trust = Trust::from_certificates(vec![self.ca_certificate.clone().into()]);
        let verified = trust.verify(&self.leaf(), &[], name, TlsSide::Client);
        verified.err().map(|error| error.to_string())
    }

    /// Returns the TLS settings that serve and present this certificate.
    pub fn tls(&self) -> Result<Arc<ServerTls>, ServerError> {
        let ca = self.ca_certificate.clone().into();
        ServerTls::for_block_node(self.key(), vec![self.leaf()], ca)
    }

    fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.private_key.clone().into())
    }

    fn leaf(&self) -> CertificateDer<'static> {
        self.certificate.clone().into()
    }
}

/// The task that keeps a server's certificate file current.
#[derive(Debug)]
pub struct Renewer {
    /// The current certificate.
    pub certificate: NodeCertificate,
    /// The TLS settings, which receive each new certificate.
    pub tls: Arc<ServerTls>,
    /// The data directory, which stores each new certificate.
    pub data: Arc<DataDir>,
    /// The addresses of the metadata servers in the settings.
    pub configured_servers: Vec<String>,
    /// The addresses of the metadata servers in the latest response to a heartbeat or a renewal.
    pub learned_servers: watch::Sender<Vec<String>>,
}

impl Renewer {
    /// Renews the key and certificate soon after the start and then every hour, and stores the
    /// addresses of the metadata servers whenever they change. Returns when `stop` is canceled.
    pub async fn run(mut self, stop: CancellationToken) {
        let noun = self.certificate.role.noun();
        let mut learned_servers = self.learned_servers.subscribe();
        // A heartbeat response may have arrived before this task started.
        learned_servers.mark_changed();
        let mut ticker = Ticker::every(RENEWAL_INTERVAL)
            .with_backoff(BACKOFF)
            .until(&stop);
        ticker.set_delay(FIRST_RENEWAL_DELAY);
        loop {
            tokio::select! {
                biased;
                Ok(()) = learned_servers.changed() => {
                    self.certificate.servers = learned_servers.borrow_and_update().clone();
                }
                // After shutdown, the tick and the renewal both end immediately.
                _ = ticker.tick() => match stop.run_until_cancelled(self.renew()).await {
                    None => return,
                    Some(Ok(())) => {}
                    Some(Err(failure)) => {
                        if ticker.fail() >= SILENT_FAILURES {
                            tracing::warn!("cannot renew this {noun}'s certificate: {failure}");
                        }
                        continue;
                    }
                },
            }
            if let Err(error) = self.certificate.store(&self.data).await {
                tracing::warn!("cannot store this {noun}'s certificate: {error}");
            }
        }
    }

    /// Gets a certificate for a new key from any metadata server, and starts to use it.
    async fn renew(&mut self) -> Result<(), Failure> {
        let key = LeafKey::generate().map_err(failure)?;
        let mut result = Err(Failure::new(ErrorKind::Unavailable, "no server is known"));
        for server in self
            .certificate
            .servers
            .iter()
            .chain(&self.configured_servers)
        {
            result = self.request(server, &key).await;
            if result.is_ok() {
                break;
            }
        }
        let issued = result?;
        let renewed = NodeCertificate {
            servers: self.certificate.servers.clone(),
            ca_certificate: self.certificate.ca_certificate.clone(),
            ..NodeCertificate::new(self.certificate.role, &key, &issued)
        };
        self.tls
            .replace_certificate(renewed.key(), vec![renewed.leaf()])?;
        self.certificate = renewed;
        if !issued.metadata_servers.is_empty() {
            self.learned_servers.send_replace(issued.metadata_servers);
        }
        Ok(())
    }

    async fn request(
        &self,
        server: &str,
        key: &LeafKey,
    ) -> Result<wire::BlockCredentials, Failure> {
        let channel = connect(server, &self.tls.block_node_credentials()).await?;
        let request = wire::RenewCertificateRequest {
            public_key: key.public_key().into(),
        };
        let mut client = ClusterServiceClient::new(channel);
        let response = timeout(REQUEST_TIMEOUT, client.renew_certificate(request)).await;
        let timed_out = |_| Failure::new(ErrorKind::Timeout, "the request timed out");
        Ok(response.map_err(timed_out)??.into_inner())
    }
}

/// Serializes bytes as a hexadecimal string.
mod hex_text {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&hex::encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        hex::decode(String::deserialize(from)?).map_err(D::Error::custom)
    }
}
