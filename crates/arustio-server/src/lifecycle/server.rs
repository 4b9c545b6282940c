//! A running server: its addresses, fatal errors and shutdown.
//!
//! Shutdown reverses the startup order. The server reports that it is not ready, drains
//! the S3 endpoint, stops its background jobs and heartbeats, transfers leadership, and drains in-flight requests. It then
//! closes the Raft transport, the metadata node, the block cache, the audit log and the HTTP
//! endpoints, and finally unlocks the data directory.

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arustio_block_service::BlockService;
use arustio_meta::Consensus;
use arustio_meta::namespace::Namespace;
use arustio_meta_service::MetadataService;
use arustio_service::auth::audit::Audit;
use arustio_service::auth::tls::ServerTls;
use arustio_service::auth::token::Token;
use arustio_service::data_dir::DataDir;
use arustio_service::error::{ServerError, wait_for_failure};
use arustio_service::metrics::Metrics;
use arustio_service::tasks::Tasks;
use arustio_types::unit::format_duration;
use futures::future::OptionFuture;
use tokio::sync::watch;

use crate::addresses::Addresses;
use crate::config::ServerConfig;
use crate::console::service::ConsoleService;
use crate::net::http::Readiness;
use crate::s3::service::S3Service;

/// A running server. If it is dropped without a call to [`stop`](Self::stop), its tasks keep
/// running until the runtime shuts down.
#[derive(Debug)]
pub struct Server {
    pub(crate) addresses: Addresses,
    pub(crate) ready_line: String,
    pub(crate) settings: ServerConfig,
    /// The gRPC address that this server advertises.
    pub(crate) advertised: String,
    /// Addresses of the metadata servers, for a block node without a metadata node in its process.
    pub(crate) servers: Vec<String>,
    /// Addresses of the metadata servers, from the latest heartbeat response.
    pub(crate) learned_servers: watch::Sender<Vec<String>>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) metrics: Metrics,
    /// The access token that clients must present, or `None` if `server.insecure` is set.
    pub(crate) token: Option<Arc<Token>>,
    /// This server's certificates, or `None` on a block-only node that has none.
    pub(crate) tls: Option<Arc<ServerTls>>,
    pub(crate) audit: Audit,
    pub(crate) audit_writer: Tasks,
    pub(crate) startup: Tasks,
    pub(crate) jobs: Tasks,
    pub(crate) registration: Tasks,
    pub(crate) serving: Tasks,
    pub(crate) http: Tasks,
    pub(crate) metadata: Option<Arc<MetadataService>>,
    pub(crate) blocks: Option<Arc<BlockService>>,
    pub(crate) s3: Option<S3Service>,
    pub(crate) console: Option<Arc<ConsoleService>>,
    /// The data directory. It is the last field, so that its lock is released last.
    pub(crate) data: Arc<DataDir>,
}

impl Server {
    /// Returns the addresses that the server is listening on.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns the server's Raft member, for tests and applications that embed a server. Returns
    /// `None` on a block-only server, or if the metadata node has not started yet.
    pub fn metadata(&self) -> Option<Arc<Consensus<Namespace>>> {
        self.metadata.as_ref()?.store().cloned()
    }

    /// Returns the server's certificates, or `None` on a block-only node that has none.
    pub fn tls(&self) -> Option<&Arc<ServerTls>> {
        self.tls.as_ref()
    }

    /// Returns a description of what the metadata node's startup is waiting for. Returns `None`
    /// once it has started, or on a block-only server.
    pub fn waiting(&self) -> Option<String> {
        self.metadata.as_ref()?.waiting_for()
    }

    /// Returns the `ready:` line, which lists the server's addresses, data directory and cache
    /// sizes.
    pub fn ready_line(&self) -> &str {
        &self.ready_line
    }

    /// Returns the path of the server's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.data.path().to_owned()
    }

    /// Waits for a fatal error and returns it: the metadata node has failed, or the server can
    /// never be a member of its cluster. Never completes on a healthy server. Cancel safe.
    pub async fn failed(&self) -> ServerError {
        if let Some(metadata) = &self.metadata {
            return metadata.failed().await;
        }
        // Any other server has nothing left to do once the cluster has rejected it.
        let blocks = self.blocks.as_ref().map(|blocks| blocks.rejected());
        let s3 = self
            .s3
            .as_ref()
            .map(|s3| wait_for_failure(s3.rejection().subscribe()));
        tokio::select! {
            Some(error) = OptionFuture::from(blocks) => error,
            Some(error) = OptionFuture::from(s3) => error,
            else => pending().await,
        }
    }

    /// Shuts the server down gracefully and waits for it to stop. On return, every acknowledged
    /// operation is durable.
    pub async fn stop(self) {
        self.readiness.serving.store(false, Ordering::Release);
        // S3 requests need all other components, so they finish first.
        if let Some(s3) = &self.s3 {
            s3.stop(self.settings.server.shutdown_grace).await;
        }
        self.close("startup tasks", &self.startup).await;
        self.close("background jobs", &self.jobs).await;
        self.close("heartbeat tasks", &self.registration).await;
        if let Some(metadata) = &self.metadata {
            metadata.step_down().await;
        }
        self.close("requests", &self.serving).await;
        if let Some(metadata) = &self.metadata {
            metadata.close(self.settings.server.shutdown_grace).await;
        }
        if let Some(blocks) = &self.blocks {
            blocks.close().await;
        }
        self.close("audit records", &self.audit_writer).await;
        self.close("HTTP requests", &self.http).await;
    }

    async fn close(&self, name: &str, tasks: &Tasks) {
        let grace = self.settings.server.shutdown_grace;
        if !tasks.close(grace).await {
            let grace = format_duration(grace);
            tracing::warn!("{name} did not finish within {grace} and were abandoned");
        }
    }
}
