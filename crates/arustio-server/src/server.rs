//! A running server: where it is reached, why it fails, and how it stops.
//!
//! Stop, in the opposite order of the start: no longer ready, jobs, announcements, leadership handed
//! over, gRPC with the requests that are under way, the transport, the metadata node, the block store,
//! HTTP, the folder's lock.

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arustio_meta::Consensus;
use arustio_meta::namespace::Namespace;
use arustio_types::unit::format_duration;
use tokio::sync::watch;

use crate::block_node::BlockPart;
use crate::config::ServerConfig;
use crate::data_dir::DataDir;
use crate::error::ServerError;
use crate::http::Readiness;
use crate::introduction::Introduction;
use crate::late::Deferred;
use crate::listen::Addresses;
use crate::metadata_node::{MetadataNode, hand_over};
use crate::metrics::Metrics;
use crate::tasks::Tasks;
use crate::token::Token;

/// A running server. Dropping it without [`stop`](Self::stop) leaves its tasks running
/// until the runtime ends.
#[derive(Debug)]
pub struct Server {
    pub(crate) addresses: Addresses,
    pub(crate) ready_line: String,
    pub(crate) settings: ServerConfig,
    /// Where others reach it.
    pub(crate) advertised: String,
    /// Metadata servers, for a block node without one.
    pub(crate) servers: Vec<String>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) metrics: Metrics,
    /// What callers have to show, unless everybody may call.
    pub(crate) token: Option<Arc<Token>>,
    pub(crate) forming: Tasks,
    pub(crate) jobs: Tasks,
    pub(crate) announcing: Tasks,
    pub(crate) serving: Tasks,
    pub(crate) http: Tasks,
    pub(crate) metadata: Option<MetadataPart>,
    pub(crate) blocks: Option<BlockPart>,
    /// Last, so that the folder is given free last.
    pub(crate) data: Arc<DataDir>,
}

#[derive(Debug)]
pub(crate) struct MetadataPart {
    pub(crate) late: Arc<Deferred<MetadataNode>>,
    pub(crate) introduction: Arc<Introduction>,
    pub(crate) failure: watch::Receiver<Option<Arc<ServerError>>>,
}

impl Server {
    /// Where it is reached.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// The metadata node, once it is there: for programs that embed a server, and for tests.
    pub fn metadata(&self) -> Option<Arc<Consensus<Namespace>>> {
        let opened = self.metadata.as_ref()?.late.get()?;
        Some(Arc::clone(&opened.store))
    }

    /// What it waits for before its metadata node is there, in words.
    pub fn waiting(&self) -> Option<String> {
        let late = &self.metadata.as_ref()?.late;
        late.get().is_none().then(|| late.waiting())
    }

    /// One line that says where everything is, for whoever started it.
    pub fn ready_line(&self) -> &str {
        &self.ready_line
    }

    /// Where everything that lasts is kept.
    pub fn data_dir(&self) -> PathBuf {
        self.data.path().to_owned()
    }

    /// Returns when the server can no longer keep its promises, or can never be a member of
    /// its cluster; without such a failure it never does. Safe to drop.
    pub async fn failed(&self) -> ServerError {
        let Some(metadata) = &self.metadata else {
            // Whoever is nothing but a block node that nobody takes has nothing to do.
            return match &self.blocks {
                Some(blocks) => first(blocks.refused.subscribe()).await,
                None => pending().await,
            };
        };
        let ended = async {
            match metadata.late.come().await.store.wait_for_exit().await {
                Err(error) => ServerError::Metadata(error),
                Ok(()) => pending().await,
            }
        };
        tokio::select! {
            error = ended => error,
            error = first(metadata.failure.clone()) => error,
        }
    }

    /// Stops in order and waits. Every acknowledged operation is durable afterwards.
    pub async fn stop(self) {
        self.readiness.serving.store(false, Ordering::Release);
        self.close("the start", &self.forming).await;
        self.close("jobs", &self.jobs).await;
        self.close("announcements", &self.announcing).await;
        let opened = self.metadata.as_ref().and_then(|part| part.late.get());
        if let Some(opened) = opened {
            hand_over(&opened.store).await;
        }
        self.close("requests", &self.serving).await;
        if let Some(opened) = opened {
            if !opened
                .transport
                .close(self.settings.server.shutdown_grace)
                .await
            {
                tracing::warn!("streams to other metadata servers were left behind");
            }
            if let Err(error) = opened.store.close().await {
                tracing::error!("the metadata node did not stop well: {error}");
            }
        }
        if let Some(blocks) = &self.blocks {
            blocks.store.close().await;
        }
        self.close("HTTP", &self.http).await;
    }

    async fn close(&self, what: &str, tasks: &Tasks) {
        let grace = self.settings.server.shutdown_grace;
        if !tasks.close(grace).await {
            let grace = format_duration(grace);
            tracing::warn!("{what} had not ended after {grace} and were left behind");
        }
    }
}

/// Waits for a failure.
async fn first(mut failure: watch::Receiver<Option<Arc<ServerError>>>) -> ServerError {
    let found = failure.wait_for(Option::is_some).await;
    let error = found.ok().and_then(|found| found.clone());
    match error {
        Some(error) => ServerError::Ended(error),
        None => pending().await,
    }
}
