//! A block client without any nodes, as the fallback for test doubles that override only some
//! requests.

use std::time::Duration;

use arustio_block_client::{
    BlockClient, BlockExtent, BlockPart, BlockRead, BlockSelector, BlockWriteResult, NodeError,
    NodeWrite,
};
use arustio_client::types::EvictionHint;
use arustio_client::types::cluster::NodeInfo;
use async_trait::async_trait;

/// A [`BlockClient`] for which every read is a cache miss and every write is rejected.
#[derive(Debug)]
pub(crate) struct NoBlocks;

#[async_trait]
impl BlockClient for NoBlocks {
    async fn read(
        &self,
        _: &NodeInfo,
        _: BlockRead,
        _: Duration,
    ) -> Result<Vec<BlockPart>, NodeError> {
        Ok(Vec::new())
    }

    async fn write(
        &self,
        _: &NodeInfo,
        _: NodeWrite,
        _: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        Ok(BlockWriteResult::Rejected("there is no cache".to_owned()))
    }

    async fn cached_bytes(
        &self,
        _: &NodeInfo,
        extents: &[BlockExtent],
        _: Option<EvictionHint>,
        _: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        Ok(vec![0; extents.len()])
    }

    async fn remove(&self, _: &NodeInfo, _: BlockSelector, _: Duration) -> Result<u64, NodeError> {
        Ok(0)
    }
}
