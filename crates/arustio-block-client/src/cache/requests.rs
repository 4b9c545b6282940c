//! Sends requests to single block nodes, and updates each node's health from the result.
//!
//! Callers select a node and interpret its response, but never record a success or a failure
//! themselves.

use std::time::Duration;

use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, EvictionHint};
use bytes::Bytes;

use super::BlockCache;
use crate::{
    BlockExtent, BlockPart, BlockRead, BlockSelector, BlockWriteResult, NodeError, NodeWrite,
    PartSink, ReadOrLeaseRequest, ReadOrLeaseResponse, WholeBlock,
};

impl BlockCache {
    /// Returns the parts of a block range that `node` has cached.
    pub async fn read(
        &self,
        node: &NodeInfo,
        request: BlockRead,
    ) -> Result<Vec<BlockPart>, NodeError> {
        let key = request.key;
        let result = self
            .nodes
            .read(node, request, self.config.node_timeout)
            .await;
        self.record_read(node, key, result).await
    }

    /// Reads like [`read`](Self::read), but always verifies the data against its checksums.
    pub async fn read_checked(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<Vec<BlockPart>, NodeError> {
        let key = request.key;
        let result = self.nodes.read_checked(node, request, timeout).await;
        Ok(self.record_read(node, key, result).await?.0)
    }

    /// Reads small blocks from `node` with one request, and returns the data of those that it has
    /// cached completely. `epoch` is that of the cluster view from which the node was chosen.
    pub async fn read_many(
        &self,
        node: &NodeInfo,
        blocks: &[WholeBlock],
        epoch: u64,
    ) -> Result<Vec<Option<Bytes>>, NodeError> {
        let timeout = self.config.node_timeout;
        let result = self.nodes.read_many(node, blocks, epoch, timeout).await;
        self.record_health(node, result)
    }

    /// Reads like [`read`](Self::read), but passes the parts to `sink` as they arrive. Returns their
    /// length in bytes.
    pub async fn read_into(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        sink: PartSink,
    ) -> Result<u64, NodeError> {
        let key = request.key;
        let timeout = self.config.node_timeout;
        let result = self.nodes.read_into(node, request, timeout, sink).await;
        self.record_read(node, key, result).await
    }

    /// Requests a block range from `node`, or fill leases on the parts that it does not have.
    pub async fn read_or_lease(
        &self,
        node: &NodeInfo,
        request: ReadOrLeaseRequest,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        let timeout = self.config.node_timeout;
        let key = request.key;
        let result = self.nodes.read_or_lease(node, request, timeout).await;
        self.record_read(node, key, result).await
    }

    /// Writes data to `node` without a fill lease, and returns its response.
    pub(super) async fn write(
        &self,
        node: &NodeInfo,
        write: NodeWrite,
    ) -> Result<BlockWriteResult, NodeError> {
        let timeout = self.config.node_timeout;
        self.record_health(node, self.nodes.write(node, write, timeout).await)
    }

    /// Returns how many bytes of each extent `node` has cached, and applies `hint` to them. The
    /// result is empty if the node is unavailable.
    pub(super) async fn count_on(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        hint: Option<EvictionHint>,
    ) -> Vec<u64> {
        if !self.admit_request(node.id) {
            return Vec::new();
        }
        let timeout = self.config.node_timeout;
        let counts = self.nodes.cached_bytes(node, extents, hint, timeout).await;
        self.record_health(node, counts).unwrap_or_default()
    }

    /// Records the result of a read of the block `key`, and returns it. A corrupt block is removed
    /// from the node, and does not count as a failure of the node.
    async fn record_read<T>(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        result: Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        let Err(error @ NodeError::Corrupt { .. }) = &result else {
            return self.record_health(node, result);
        };
        tracing::debug!(%error, "a block node returned a corrupt block");
        let block = BlockSelector::Block(key);
        let timeout = self.config.node_timeout;
        // Best effort: the node's own checks will also find the corrupt block.
        if self.may_fill(key.content.mount()) {
            let _ = self.nodes.remove(node, block, timeout).await;
        }
        self.selection.record_success(node.id);
        result
    }

    /// Records whether a request to `node` succeeded, and returns its result.
    pub(super) fn record_health<T>(
        &self,
        node: &NodeInfo,
        result: Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        match &result {
            Ok(_) => self.selection.record_success(node.id),
            Err(error) => {
                tracing::debug!(%error, "a request to a block node failed");
                self.selection.record_error(node.id, error);
            }
        }
        result
    }
}
