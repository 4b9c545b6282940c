//! A block client whose responses a test can override.

use std::fmt::Debug;
use std::time::Duration;

use arustio_block_client::{
    BlockClient, BlockExtent, BlockPart, BlockRead, BlockSelector, BlockWriteResult, LeaseAction,
    NodeError, NodeWrite, ReadOrLeaseRequest, ReadOrLeaseResponse,
};
use arustio_client::types::cluster::NodeInfo;
use arustio_client::types::{BlockKey, EvictionHint};
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use async_trait::async_trait;

/// Responses that a test substitutes for those of a block node. If a method returns `None`, the
/// request is forwarded to the node.
#[async_trait]
pub(crate) trait ResponseOverrides: Debug + Send + Sync {
    async fn read(
        &self,
        _node: &NodeInfo,
        _request: &BlockRead,
    ) -> Option<Result<Vec<BlockPart>, NodeError>> {
        None
    }

    fn want(
        &self,
        _request: &ReadOrLeaseRequest,
    ) -> Option<Result<ReadOrLeaseResponse, NodeError>> {
        None
    }

    fn load(&self) -> Option<LoadResult> {
        None
    }
}

/// A [`BlockClient`] that applies a test's `overrides` and forwards all other requests to `nodes`.
#[derive(Debug)]
pub(crate) struct FakeBlocks<A, N> {
    pub(crate) overrides: A,
    pub(crate) nodes: N,
}

#[async_trait]
impl<A: ResponseOverrides, N: BlockClient> BlockClient for FakeBlocks<A, N> {
    async fn read(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        deadline: Duration,
    ) -> Result<Vec<BlockPart>, NodeError> {
        match self.overrides.read(node, &request).await {
            Some(response) => response,
            None => self.nodes.read(node, request, deadline).await,
        }
    }

    async fn write(
        &self,
        node: &NodeInfo,
        request: NodeWrite,
        deadline: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        self.nodes.write(node, request, deadline).await
    }

    async fn load(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        hint: Option<EvictionHint>,
        request: &LoadRequest,
        deadline: Duration,
    ) -> Result<Option<LoadResult>, NodeError> {
        match self.overrides.load() {
            Some(result) => Ok(Some(result)),
            None => self.nodes.load(node, key, hint, request, deadline).await,
        }
    }

    async fn cached_bytes(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        hint: Option<EvictionHint>,
        deadline: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        self.nodes.cached_bytes(node, extents, hint, deadline).await
    }

    async fn remove(
        &self,
        node: &NodeInfo,
        selector: BlockSelector,
        deadline: Duration,
    ) -> Result<u64, NodeError> {
        self.nodes.remove(node, selector, deadline).await
    }

    async fn read_or_lease(
        &self,
        node: &NodeInfo,
        request: ReadOrLeaseRequest,
        deadline: Duration,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        match self.overrides.want(&request) {
            Some(response) => response,
            None => self.nodes.read_or_lease(node, request, deadline).await,
        }
    }

    async fn fill(
        &self,
        node: &NodeInfo,
        lease: u64,
        request: NodeWrite,
        deadline: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        self.nodes.fill(node, lease, request, deadline).await
    }

    async fn update_lease(
        &self,
        node: &NodeInfo,
        lease: u64,
        word: LeaseAction,
        deadline: Duration,
    ) -> Result<bool, NodeError> {
        self.nodes.update_lease(node, lease, word, deadline).await
    }
}
