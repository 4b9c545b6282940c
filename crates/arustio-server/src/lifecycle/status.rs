//! Connects a server's components to its status, and starts reporting that status.

use std::sync::Arc;
use std::time::Duration;

use arustio_proto::node::v1::MemoryStatus;
use arustio_service::auth::tls::ServerTls;
use arustio_service::status::{CertificateWatch, StatusReporter, StatusSource};
use arustio_transport::credentials::Credentials;

use crate::config::Role;
use crate::lifecycle::server::Server;

/// The interval between the status reports of a metadata server. It bounds how late the leader
/// learns that a member's disk has filled, or has free space again.
const MEMBER_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The interval for other servers, of which there can be thousands.
const NODE_REPORT_INTERVAL: Duration = Duration::from_secs(15);

impl Server {
    /// Returns the source of this server's status, and starts the task that reports it.
    /// `s3_identity` is the certificate with which the S3 role has joined, if any.
    pub(super) fn start_status(&self, s3_identity: Option<&Arc<ServerTls>>) -> Arc<StatusSource> {
        let certificates = self.watch_certificates(s3_identity);
        self.metrics.watch_certificates(certificates.clone());
        let reserve = self.settings.metadata.raft.reserve.get();
        let source = Arc::new(StatusSource {
            address: self.advertised.clone(),
            s3_address: self.public_s3_address(),
            metadata_disk: self.metadata.as_ref().map(|_| (self.data.log(), reserve)),
            memory: self.blocks.as_ref().map(|node| MemoryStatus {
                cache_bytes: node.capacities()[0].get(),
                limit_bytes: node.memory_limit().get(),
            }),
            certificates,
            has_backup_location: !self.settings.backup.location.is_empty(),
        });
        let reporter = self.status_reporter(Arc::clone(&source), s3_identity);
        self.jobs
            .spawn("status", reporter.run(self.jobs.stop_token()));
        source
    }

    fn status_reporter(
        &self,
        source: Arc<StatusSource>,
        s3_identity: Option<&Arc<ServerTls>>,
    ) -> StatusReporter {
        if let Some(metadata) = self.metadata.clone() {
            let own_address = self.advertised.clone();
            let credentials = metadata.tls().member_credentials();
            return StatusReporter {
                source,
                credentials,
                servers: Box::new(move || metadata.servers(&own_address).unwrap_or_default()),
                interval: MEMBER_REPORT_INTERVAL,
            };
        }
        let tls = self.tls.as_ref().or(s3_identity);
        let configured = self.servers.clone();
        let learned = self.learned_servers.subscribe();
        StatusReporter {
            source,
            credentials: tls.map_or_else(Credentials::local, |tls| tls.block_node_credentials()),
            servers: Box::new(move || {
                let mut servers = learned.borrow().clone();
                servers.extend_from_slice(&configured);
                servers
            }),
            interval: NODE_REPORT_INTERVAL,
        }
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
