//! Runs the loader of this server's block node, and moves the node's blocks while it drains.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use arustio_block_service::BlockService;
use arustio_client::ClientConfig;
use arustio_client::NodeLoader;
use arustio_proto::node::v1::DrainProgress;
use arustio_service::auth::token::local_addresses;
use arustio_service::error::ServerError;
use arustio_service::tasks::Ticker;
use arustio_transport::credentials::Credentials;
use arustio_types::cluster::ClusterView;
use arustio_types::{BlockKey, ErrorKind, NodeId, placement};
use futures::StreamExt as _;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::server::Server;

/// The delay between two passes over the blocks of a draining node.
const DRAIN_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a pass in which a block could not be moved.
const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The number of blocks that a draining node has in flight. Its readers share the link with them.
const DRAIN_CONCURRENCY: usize = 8;

impl Server {
    /// Starts the loader, if this server has the block role.
    pub(super) async fn start_loader(&self) -> Result<(), ServerError> {
        let Some((blocks, frames)) = self.blocks.clone().zip(self.addresses.frames) else {
            return Ok(());
        };
        let certificate = self.tls.as_ref().map(|tls| tls.block_node_credentials());
        let loader = NodeLoader::start(
            blocks.loader_context(),
            local_addresses(frames).swap_remove(0),
            self.node_credentials(certificate.unwrap_or_else(Credentials::local))?,
            self.settings.identity.parsed_stores()?,
        );
        let loader = loader
            .await
            .map_err(ServerError::start("start the loader"))?;
        let runner = Arc::clone(&loader);
        blocks.set_loader(Box::new(move |job, user, class| {
            Arc::clone(&runner).run(job, &user, class)
        }));
        let stop = self.jobs.stop_token();
        self.jobs.spawn("loader", async move {
            stop.run_until_cancelled(Box::pin(drain(&blocks, &loader)))
                .await;
            loader.close().await;
        });
        Ok(())
    }

    /// Returns the credentials with which this server reaches block nodes: `remote` in a cluster of
    /// several hosts. On loopback, a node may have no certificate and accept only its local token.
    pub(super) fn node_credentials(&self, remote: Credentials) -> Result<Credentials, ServerError> {
        if self.token.is_none() {
            return Ok(Credentials::none());
        }
        if !self.addresses.grpc.ip().is_loopback() {
            return Ok(remote);
        }
        let config = ClientConfig::new().addresses(local_addresses(self.addresses.grpc));
        config
            .credentials()
            .map_err(ServerError::start("use the local token"))
    }
}

/// The blocks that a drain has sent, each with the node that it was sent to.
#[derive(Default)]
struct SentBlocks {
    /// These are not sent again, even if the node flaps or evicts them.
    moved: HashSet<(BlockKey, NodeId)>,
    /// These are retried once, because a node also rejects writes while it is busy or stopping.
    rejected: HashSet<(BlockKey, NodeId)>,
}

/// Moves the node's blocks to their owners whenever it is draining.
async fn drain(blocks: &BlockService, loader: &NodeLoader) {
    let context = blocks.loader_context();
    let mut sent = SentBlocks::default();
    let mut progress = None::<DrainProgress>;
    let mut retry_at = Instant::now();
    let mut ticker = Ticker::every(DRAIN_INTERVAL);
    while ticker.tick().await {
        let current = context.borrow().clone();
        let view = &current.view;
        progress = progress.filter(|progress| progress.epoch == view.epoch);
        let is_due = |last: &DrainProgress| last.remaining_bytes > 0 && retry_at <= Instant::now();
        if !view
            .nodes
            .iter()
            .any(|node| node.id == current.node && node.draining)
        {
            sent = SentBlocks::default();
        } else if progress.as_ref().is_none_or(is_due) {
            let mut changes = context.clone();
            let view_changed = async {
                let _ = changes.wait_for(|next| next.view.epoch != view.epoch).await;
            };
            progress = tokio::select! {
                progress = drain_pass(blocks, loader, view, &mut sent) => progress,
                () = view_changed => None,
            };
            if progress
                .as_ref()
                .is_some_and(|progress| !progress.error.is_empty())
            {
                retry_at = Instant::now() + DRAIN_RETRY_DELAY;
            }
        }
        blocks.report_drain(progress.clone());
    }
}

/// Moves the blocks that have not moved yet. Only a pass that finds none reports the drain as
/// complete, because clients with an older view may have written more.
async fn drain_pass(
    blocks: &BlockService,
    loader: &NodeLoader,
    view: &ClusterView,
    sent: &mut SentBlocks,
) -> Option<DrainProgress> {
    let mut progress = DrainProgress {
        epoch: view.epoch,
        ..DrainProgress::default()
    };
    let mut pending = Vec::new();
    for (key, bytes) in blocks.cached_blocks().await? {
        consume_budget().await;
        match placement::owner(view, &key) {
            Some(owner) if sent.moved.contains(&(key, owner.id)) => continue,
            Some(owner) => pending.push((key, bytes, owner.id)),
            None => progress.error = "no other block node accepts blocks".to_owned(),
        }
        progress.remaining_bytes += bytes;
    }
    let found_bytes = progress.remaining_bytes;
    let copy = |(key, bytes, owner)| async move {
        (key, bytes, owner, loader.move_block(key, owner).await)
    };
    let mut copies = futures::stream::iter(pending)
        .map(copy)
        .buffer_unordered(DRAIN_CONCURRENCY);
    while let Some((key, bytes, owner, result)) = copies.next().await {
        match result {
            Err(error)
                if error.kind() != ErrorKind::NoSpace || sent.rejected.insert((key, owner)) =>
            {
                progress.error = error.message().to_owned();
            }
            // A block that its owner rejects twice counts as evicted.
            Ok(()) | Err(_) => {
                sent.moved.insert((key, owner));
                progress.remaining_bytes -= bytes;
            }
        }
        if progress.remaining_bytes > 0 {
            blocks.report_drain(Some(progress.clone()));
        }
    }
    (found_bytes == 0 || progress.remaining_bytes > 0).then_some(progress)
}
