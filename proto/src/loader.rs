//! What a block node passes to its loader, and the encoding of the payloads of `Load` frames.

use std::sync::Arc;

use arustio_types::cluster::ClusterView;
use arustio_types::{BlockKey, EvictionHint, NodeId};
use prost::Message as _;

use crate::codec::RpcMessage;
use crate::node::v1::{IssueBlockTokenResponse, LoadOrder, LoadRequest, LoadResult, RegularFile};

/// What a loader knows about its cluster, from its node's latest heartbeat.
#[derive(Debug, Clone, Default)]
pub struct LoaderContext {
    /// The ID of the loader's node.
    pub node: NodeId,
    /// The live block nodes. It is empty until the first heartbeat.
    pub view: Arc<ClusterView>,
    /// The token with which the loader reads from all nodes and writes to its own.
    pub token: IssueBlockTokenResponse,
}

/// A job that the block node has authorized.
#[derive(Debug)]
pub struct LoaderJob {
    /// The first block.
    pub key: BlockKey,
    /// The eviction hint for a copied block.
    pub hint: Option<EvictionHint>,
    /// The request's payload.
    pub request: LoadRequest,
    /// The request's order, whose signature and expiry have been verified.
    pub order: Option<LoadOrder>,
}

/// Estimates the memory that `file` takes, which exceeds its encoded length.
pub fn report_bytes(file: &RegularFile) -> usize {
    let entries = file.headers.as_ref().map_or(0, |it| it.metadata.len());
    size_of::<RegularFile>() + entries * size_of::<[String; 2]>() + file.encoded_len()
}

// A request has no lists, an order is decoded after its signature has been verified, and the size
// of a frame bounds a result.
impl RpcMessage for LoadRequest {
    const SCHEMA: Option<usize> = None;
}

impl RpcMessage for LoadOrder {
    const SCHEMA: Option<usize> = None;
}

impl RpcMessage for LoadResult {
    const SCHEMA: Option<usize> = None;
}
