//! Connects a server's components to its status, and starts reporting that status.

use std::sync::Arc;

use arustio_service::auth::tls::ServerTls;
use arustio_service::status::{CertificateWatch, StatusReporter, StatusSource};
use arustio_transport::credentials::Credentials;

use crate::config::Role;
use crate::lifecycle::server::Server;

impl Server {
    /// Returns the source of this server's status. Without the metadata role, also starts the task
    /// that reports it. `s3_identity` is the certificate with which the S3 role has joined, if any.
    pub(super) fn start_status(&self, s3_identity: Option<&Arc<ServerTls>>) -> Arc<StatusSource> {
        let certificates = self.watch_certificates(s3_identity);
        self.metrics.watch_certificates(certificates.clone());
        let reserve = self.settings.metadata.raft.reserve.get();
        let blocks = self.blocks.clone();
        let source = Arc::new(StatusSource {
            address: self.advertised.clone(),
            s3_address: self.public_s3_address(),
            metadata_disk: self.metadata.as_ref().map(|_| (self.data_dir(), reserve)),
            cache_directories_off: Box::new(move || {
                blocks.as_ref().map_or(0, |node| node.directories_off())
            }),
            certificates,
            outdated_rocksdb: self
                .metadata
                .as_ref()
                .and_then(|metadata| metadata.outdated_rocksdb())
                .map(str::to_owned),
        });
        if self.metadata.is_none() {
            let tls = self.tls.as_ref().or(s3_identity);
            let reporter = StatusReporter {
                source: Arc::clone(&source),
                credentials: tls
                    .map_or_else(Credentials::local, |tls| tls.block_node_credentials()),
                configured_servers: self.servers.clone(),
                learned_servers: self.learned_servers.subscribe(),
            };
            self.jobs
                .spawn("status", reporter.run(self.jobs.stop_token()));
        }
        source
    }

    fn watch_certificates(&self, s3_identity: Option<&Arc<ServerTls>>) -> CertificateWatch {
        let watch = CertificateWatch::default();
        let role = if self.settings.has(Role::Metadata) {
            "metadata"
        } else if self.settings.has(Role::Block) {
            "block"
        } else {
            "s3-identity"
        };
        if let Some(tls) = &self.tls {
            tls.watch_certificate(role, &watch);
        }
        if let Some(tls) = s3_identity {
            tls.watch_certificate("s3-identity", &watch);
        }
        if let Some(s3) = &self.s3 {
            s3.watch_certificate(&watch);
        }
        if let Some(console) = &self.console {
            console.watch_certificate(&watch);
        }
        watch
    }

    /// Returns the address at which other hosts reach the S3 port, or `None` if they cannot.
    fn public_s3_address(&self) -> Option<String> {
        let listening = self.addresses.s3.filter(|it| !it.ip().is_loopback())?;
        if !listening.ip().is_unspecified() {
            return Some(listening.to_string());
        }
        let (host, _) = self.advertised.rsplit_once(':')?;
        Some(format!("{host}:{}", listening.port()))
    }
}
