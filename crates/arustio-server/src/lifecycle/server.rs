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

use arustio_meta::Consensus;
use arustio_meta::namespace::Namespace;
use arustio_types::unit::format_duration;
use tokio::sync::watch;

use crate::auth::audit::Audit;
use crate::auth::block_token::TokenClock;
use crate::auth::tls::ServerTls;
use crate::auth::token::Token;
use crate::block::node::BlockNode;
use crate::config::ServerConfig;
use crate::console::service::ConsoleService;
use crate::data_dir::DataDir;
use crate::error::ServerError;
use crate::lifecycle::deferred::Deferred;
use crate::lifecycle::tasks::Tasks;
use crate::metadata::handshake::PeerHandshake;
use crate::metadata::node::{MetadataNode, transfer_leadership};
use crate::metrics::Metrics;
use crate::net::http::Readiness;
use crate::net::listen::Addresses;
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
    pub(crate) metadata: Option<MetadataPart>,
    pub(crate) blocks: Option<BlockNode>,
    pub(crate) s3: Option<S3Service>,
    pub(crate) console: Option<Arc<ConsoleService>>,
    /// The data directory. It is the last field, so that its lock is released last.
    pub(crate) data: Arc<DataDir>,
}

#[derive(Debug)]
pub(crate) struct MetadataPart {
    pub(crate) token_clock: TokenClock,
    pub(crate) deferred: Arc<Deferred<MetadataNode>>,
    pub(crate) introduction: Arc<PeerHandshake>,
    pub(crate) failure: watch::Receiver<Option<Arc<ServerError>>>,
}

impl Server {
    /// Returns the addresses that the server is listening on.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Returns the server's Raft member, for tests and applications that embed a server. Returns
    /// `None` on a block-only server, or if the metadata node has not started yet.
    pub fn metadata(&self) -> Option<Arc<Consensus<Namespace>>> {
        let node = self.metadata.as_ref()?.deferred.get()?;
        Some(Arc::clone(&node.store))
    }

    /// Returns the server's certificates, or `None` on a block-only node that has none.
    pub fn tls(&self) -> Option<&Arc<ServerTls>> {
        self.tls.as_ref()
    }

    /// Returns a description of what the metadata node's startup is waiting for. Returns `None`
    /// once it has started, or on a block-only server.
    pub fn waiting(&self) -> Option<String> {
        let deferred = &self.metadata.as_ref()?.deferred;
        deferred.get().is_none().then(|| deferred.waiting_for())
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
        let Some(metadata) = &self.metadata else {
            // Such a server has nothing left to do once the cluster has rejected it.
            let rejected = async |rejection: Option<&watch::Sender<_>>| match rejection {
                Some(rejection) => wait_for_failure(rejection.subscribe()).await,
                None => pending().await,
            };
            return tokio::select! {
                error = rejected(self.blocks.as_ref().map(|blocks| &blocks.rejection)) => error,
                error = rejected(self.s3.as_ref().map(S3Service::rejection)) => error,
            };
        };
        let ended = async {
            match metadata.deferred.wait().await.store.wait_for_exit().await {
                Err(error) => ServerError::Metadata(error),
                Ok(()) => pending().await,
            }
        };
        tokio::select! {
            error = ended => error,
            error = wait_for_failure(metadata.failure.clone()) => error,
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
        let node = self.metadata.as_ref().and_then(|part| part.deferred.get());
        if let Some(node) = node {
            node.usage.save(&node.store).await;
            transfer_leadership(&node.store).await;
        }
        self.close("requests", &self.serving).await;
        if let Some(node) = node {
            if !node
                .transport
                .close(self.settings.server.shutdown_grace)
                .await
            {
                tracing::warn!(
                    "streams to other metadata servers did not close in time and were abandoned"
                );
            }
            if let Err(error) = node.store.close().await {
                tracing::error!("the metadata node did not shut down cleanly: {error}");
            }
        }
        if let Some(blocks) = &self.blocks {
            blocks.store.close().await;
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

/// Waits until the channel holds an error and returns it. Never completes if the sender is dropped
/// first.
async fn wait_for_failure(mut failure: watch::Receiver<Option<Arc<ServerError>>>) -> ServerError {
    let found = failure.wait_for(Option::is_some).await;
    let error = found.ok().and_then(|found| found.clone());
    match error {
        Some(error) => ServerError::Fatal(error),
        None => pending().await,
    }
}
