//! A block node client that uses the framed protocol.
//!
//! This is the default transport between Arustio components. On a cache hit, each byte is copied
//! once, from the socket into the buffer that the caller receives, and verified against the
//! checksum that it had when it arrived at the node. Requests are multiplexed over a few
//! connections per node. Responses arrive in any order and are matched by request id.
//!
//! A node that is unreachable, or that uses an incompatible protocol version, is retried with
//! exponential backoff. Until then it is treated as down, and callers fall back to the store.
//!
//! - `auth`: which token a connection presents, and whether it uses TLS.
//! - `connection`: one connection and its in-flight requests.
//! - `fd_passing`: sends blocks to a node on this host as file descriptors.
//! - `memory_charge`: whether a cgroup's memory limit rules that out.
//! - `pool`: the connection pool of one node, with reconnect backoff.
//! - `watchdog`: distinguishes a busy node from a silent or trickling one.
//!
//! A node on this host also shares descriptors with clients over its UNIX socket. See
//! [`local`](super::local) for how they are used.

mod auth;
mod connection;
pub mod fd_passing;
mod memory_charge;
mod pool;
#[cfg(test)]
pub(crate) mod tests;
mod watchdog;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_frames::BufferPool;
use arustio_meta_client::ClusterIdentity;
use arustio_meta_client::epoch::ViewEpochHint;
use arustio_proto::codec::RpcMessage as _;
use arustio_proto::frame::{Flags, FrameOperation, Header, MAX_EXTENTS, Status, batch, body};
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_transport::credentials::Credentials;
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, ErrorKind, EvictionHint};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::tokens::BlockTokens;
use super::{
    BlockClient, BlockExtent, BlockLease, BlockPart, BlockRead, BlockSelector, BlockWriteResult,
    LeaseAction, NodeError, NodeWrite, PartSink, ReadOrLeaseRequest, ReadOrLeaseResponse,
    SharedBlockFile, WholeBlock,
};
use auth::NodeAuth;
use connection::{Dialer, FrameRequest, FrameResponse, NodeEndpoint};
use fd_passing::FdPassingConfig;
use pool::Pool;

/// The maximum number of connection pools, one per node endpoint. At this limit, all pools are
/// dropped.
const MAX_POOLS: usize = 4096;

/// A [`BlockClient`] that connects to block nodes on first use and sends requests as frames
/// (messages of Arustio's binary block protocol). Dropping it closes its connections.
#[derive(Debug)]
pub struct FramedBlocks {
    epoch: Arc<ViewEpochHint>,
    cluster: ClusterIdentity,
    buffers: BufferPool,
    auth: NodeAuth,
    /// If set, complete blocks are passed to nodes on this host as file descriptors.
    fd_passing: Option<FdPassingConfig>,
    pools: Mutex<HashMap<NodeEndpoint, Arc<Pool>>>,
}

impl FramedBlocks {
    /// Creates a client that only accepts nodes of `cluster`. The default identity matches any
    /// cluster.
    pub fn new(cluster: ClusterIdentity) -> Self {
        Self {
            epoch: Arc::default(),
            cluster,
            buffers: BufferPool::default(),
            auth: NodeAuth::default(),
            fd_passing: None,
            pools: Mutex::default(),
        }
    }

    /// Sets the shared tracker for the cluster's list of block nodes. Nodes report the version
    /// (epoch) of that list in their responses, and the tracker records the highest version seen.
    #[must_use]
    pub fn with_epoch_tracker(mut self, epoch: Arc<ViewEpochHint>) -> Self {
        self.epoch = epoch;
        self
    }

    /// Sets the pool from which receive buffers are allocated.
    #[must_use]
    pub fn with_buffer_pool(mut self, buffers: BufferPool) -> Self {
        self.buffers = buffers;
        self
    }

    /// Sets the credentials with which nodes are verified, and the source of block tokens. Without
    /// them, the client uses plaintext and presents only the local tokens of nodes on this host.
    #[must_use]
    pub fn with_tokens(mut self, credentials: Credentials, tokens: Arc<BlockTokens>) -> Self {
        self.auth = NodeAuth(Some((credentials, tokens)));
        self
    }

    fn pool(&self, endpoint: NodeEndpoint) -> Arc<Pool> {
        let mut pools = self.pools.lock();
        if let Some(pool) = pools.get(&endpoint) {
            return Arc::clone(pool);
        }
        if pools.len() >= MAX_POOLS {
            pools.clear();
        }
        let pool = Arc::new(Pool::new(Dialer {
            endpoint: endpoint.clone(),
            cluster: self.cluster,
            buffers: self.buffers.clone(),
            auth: self.auth.clone(),
            received_bytes: Arc::default(),
        }));
        pools.insert(endpoint, Arc::clone(&pool));
        pool
    }

    /// Sends a request to `node` over TCP.
    async fn request(
        &self,
        node: &NodeInfo,
        request: FrameRequest,
        timeout: Duration,
    ) -> Result<FrameResponse, NodeError> {
        let Some(address) = node.data.frames.clone() else {
            return Err(NodeError::Unreachable {
                address: node.address.clone(),
                cause: "it has not registered an address for block data".to_owned(),
            });
        };
        let endpoint = NodeEndpoint::Tcp(address);
        self.request_at(endpoint, node, request, timeout).await
    }

    /// Sends a request to `endpoint`, and records the epoch in its response.
    async fn request_at(
        &self,
        endpoint: NodeEndpoint,
        node: &NodeInfo,
        request: FrameRequest,
        timeout: Duration,
    ) -> Result<FrameResponse, NodeError> {
        let _phase = arustio_client_core::telemetry::timing::nodes();
        let response = self
            .pool(endpoint)
            .request(node.id, &request, timeout)
            .await?;
        self.epoch.observe(response.header.epoch);
        Ok(response)
    }

    /// Returns the `leases` that are still held, given that they may have been granted `age` ago. A
    /// grant can wait behind block data until another reader has taken it over.
    async fn confirm_leases(
        &self,
        node: &NodeInfo,
        leases: Vec<BlockLease>,
        age: Duration,
        timeout: Duration,
    ) -> Vec<BlockLease> {
        let confirm = |lease: BlockLease| async move {
            let is_lost = age > lease.ttl / 4
                && self
                    .update_lease(node, lease.id, LeaseAction::Renew, timeout)
                    .await
                    == Ok(false);
            (!is_lost).then_some(lease)
        };
        let confirmed = futures::future::join_all(leases.into_iter().map(confirm)).await;
        confirmed.into_iter().flatten().collect()
    }
}

fn address(node: &NodeInfo) -> String {
    let frames = node.data.frames.as_ref();
    frames.unwrap_or(&node.address).clone()
}

fn rejected(node: &NodeInfo, cause: impl Into<String>) -> NodeError {
    NodeError::Rejected {
        address: address(node),
        cause: cause.into(),
    }
}

fn too_large(node: &NodeInfo) -> NodeError {
    rejected(node, "the data exceeds the maximum block size")
}

fn hint_flags(hint: Option<EvictionHint>) -> Flags {
    match hint {
        None => Flags::NONE,
        Some(EvictionHint::Wanted) => Flags::WANTED,
        Some(EvictionHint::Unwanted) => Flags::UNWANTED,
    }
}

/// Builds the wire request for a block read.
fn read_request(request: &BlockRead) -> FrameRequest {
    let mut header = Header::request(FrameOperation::Read, 0).with_key(&request.key);
    header.epoch = request.epoch;
    header.offset = request.range.start;
    header.length = request.range.end.saturating_sub(request.range.start);
    FrameRequest {
        expected_range: request.range.clone(),
        lane: request.lane,
        ..FrameRequest::new(header)
    }
}

/// Returns `response` if it is a valid response to a read, or an error otherwise. A cache miss is a
/// valid response with no parts.
fn check_read_response(
    node: &NodeInfo,
    request: &BlockRead,
    response: FrameResponse,
) -> Result<FrameResponse, NodeError> {
    match response.header.status {
        Status::Ok if response.corrupt => Err(NodeError::Corrupt {
            address: address(node),
            key: request.key,
        }),
        Status::Ok | Status::Miss | Status::YouFill => Ok(response),
        _ => Err(response_error(node, &response)),
    }
}

/// Builds the wire request that sends block data to a node, with or without a lease depending on
/// `operation`. Returns `None` if the data is larger than any block can be.
fn write_request(operation: FrameOperation, write: &NodeWrite) -> Option<FrameRequest> {
    let mut header = Header::request(operation, 0).with_key(&write.key);
    header.mount = write.mount;
    header.offset = write.offset;
    header.length = write.len();
    header.block_length = u32::try_from(write.block_length).ok()?;
    header.payload_length = u32::try_from(write.len()).ok()?;
    header.payload_crc32c = write.checksum.0;
    if write.wanted {
        header.flags = Flags::WANTED;
    } else if write.copy {
        header.flags = Flags::COPY;
    } else if write.for_reader {
        header.flags = Flags::FOR_READER;
    } else if write.prefetched {
        header.flags = Flags::PREFETCHED;
    }
    Some(FrameRequest {
        payload: write.pieces.clone(),
        ..FrameRequest::new(header)
    })
}

/// Converts a node's response to a write of block data, with or without a lease, into its result.
fn parse_write_response(
    node: &NodeInfo,
    response: &FrameResponse,
) -> Result<BlockWriteResult, NodeError> {
    match response.header.status {
        Status::Ok => Ok(BlockWriteResult::Stored),
        Status::AlreadyPresent => Ok(BlockWriteResult::AlreadyPresent),
        Status::Miss => Ok(BlockWriteResult::LeaseLost),
        Status::Rejected => Ok(BlockWriteResult::Rejected(body::decode_text(
            &response.payload,
        ))),
        Status::Busy => Ok(BlockWriteResult::Rejected(
            "the node has too many requests in flight".to_owned(),
        )),
        _ => Err(response_error(node, response)),
    }
}

/// Builds the wire request for a read that also asks for fill leases (rights to fetch the uncached
/// ranges). Returns `None` if the block length is larger than any block can be.
fn read_or_lease_request(request: &ReadOrLeaseRequest) -> Option<FrameRequest> {
    let mut header = Header::request(FrameOperation::Read, 0).with_key(&request.key);
    header.flags = Flags::WANT_FILL;
    if request.omit_data {
        header.flags = header.flags.with(Flags::NO_DATA);
    }
    header.epoch = request.epoch;
    header.offset = request.range.start;
    header.length = request.range.end.saturating_sub(request.range.start);
    header.block_length = u32::try_from(request.block_length).ok()?;
    let millis = u32::try_from(request.wait.as_millis());
    header.millis = millis.unwrap_or(u32::MAX).max(1);
    Some(FrameRequest {
        expected_range: request.range.clone(),
        ..FrameRequest::new(header)
    })
}

/// Converts the response to a read that also asked for fill leases (rights to fetch the uncached
/// ranges), and checks that the leases are within the requested range.
fn parse_lease_response(
    node: &NodeInfo,
    request: &ReadOrLeaseRequest,
    response: FrameResponse,
) -> Result<ReadOrLeaseResponse, NodeError> {
    if response.corrupt {
        return Err(NodeError::Corrupt {
            address: address(node),
            key: request.key,
        });
    }
    let mut result = ReadOrLeaseResponse::default();
    match response.header.status {
        Status::Ok | Status::Miss => {}
        Status::YouFill => result.leases = parse_leases(node, &response)?,
        Status::Busy => result.bypass = Some(BypassReason::NodeBusy),
        Status::Stale | Status::Rejected => result.bypass = Some(BypassReason::Uncacheable),
        _ => return Err(response_error(node, &response)),
    }
    result.parts = response.parts;
    if result.has_valid_leases(&request.range) {
        Ok(result)
    } else {
        Err(rejected(
            node,
            "the node granted leases that do not match the requested range",
        ))
    }
}

fn parse_leases(node: &NodeInfo, response: &FrameResponse) -> Result<Vec<BlockLease>, NodeError> {
    let grants = body::decode_grants(&response.payload);
    let grants = grants.map_err(|error| rejected(node, error.to_string()))?;
    let ttl = Duration::from_millis(response.header.millis.into());
    let lease = |grant: body::LeaseGrant| BlockLease {
        id: grant.lease,
        range: grant.offset..grant.offset + grant.length,
        ttl,
    };
    Ok(grants.into_iter().map(lease).collect())
}

/// Converts a response with an error status or an unexpected status into an error.
fn response_error(node: &NodeInfo, response: &FrameResponse) -> NodeError {
    let message = body::decode_text(&response.payload);
    let cause = match response.header.status {
        Status::Busy => format!("the node is busy for {} ms", response.header.millis),
        Status::Failed(ErrorKind::Timeout) => "the request timed out on the node".to_owned(),
        Status::Failed(kind) => format!("{kind}: {message}"),
        Status::Stale => "the content no longer exists".to_owned(),
        Status::Unsupported | Status::UnknownVersion | Status::UnknownOperation => message,
        Status::Ok | Status::Miss | Status::YouFill | Status::Rejected | Status::AlreadyPresent => {
            format!("unexpected response status {:?}", response.header.status)
        }
    };
    rejected(node, cause)
}

#[async_trait]
impl BlockClient for FramedBlocks {
    async fn read(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<Vec<BlockPart>, NodeError> {
        let response = self.request(node, read_request(&request), timeout).await?;
        Ok(check_read_response(node, &request, response)?.parts)
    }

    async fn read_into(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
        sink: PartSink,
    ) -> Result<u64, NodeError> {
        let frame = FrameRequest {
            sink: Some(sink),
            ..read_request(&request)
        };
        let response = self.request(node, frame, timeout).await?;
        Ok(check_read_response(node, &request, response)?.streamed_bytes)
    }

    async fn load(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        hint: Option<EvictionHint>,
        request: &LoadRequest,
        timeout: Duration,
    ) -> Result<Option<LoadResult>, NodeError> {
        let payload = request.to_wire();
        let mut header = Header::request(FrameOperation::Load, 0).with_key(&key);
        header.flags = hint_flags(hint);
        let request = FrameRequest::with_payload(header, payload);
        let response = self.request(node, request, timeout).await?;
        match response.header.status {
            Status::Busy => Ok(None),
            Status::Ok => LoadResult::from_wire(response.payload)
                .map(Some)
                .map_err(|error| rejected(node, error.message())),
            _ => Err(response_error(node, &response)),
        }
    }

    async fn read_checked(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<(Vec<BlockPart>, u64), NodeError> {
        let response = self.request(node, read_request(&request), timeout).await?;
        let response = check_read_response(node, &request, response)?;
        Ok((response.parts, response.header.block_length.into()))
    }

    async fn read_many(
        &self,
        node: &NodeInfo,
        blocks: &[WholeBlock],
        epoch: u64,
        timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, NodeError> {
        let payload = batch::encode_request(blocks);
        let mut header = Header::request(FrameOperation::ReadMany, 0);
        header.epoch = epoch;
        let request = FrameRequest::with_payload(header, Bytes::from(payload));
        let response = self.request(node, request, timeout).await?;
        match response.header.status {
            Status::Ok if response.corrupt => Ok(vec![None; blocks.len()]),
            Status::Ok => batch::decode_response(blocks, response.payload)
                .map_err(|error| rejected(node, error.to_string())),
            _ => Err(response_error(node, &response)),
        }
    }

    async fn write(
        &self,
        node: &NodeInfo,
        write: NodeWrite,
        timeout: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        let request =
            write_request(FrameOperation::Write, &write).ok_or_else(|| too_large(node))?;
        let response = self.send_write(node, &write, request, timeout).await?;
        parse_write_response(node, &response)
    }

    async fn read_or_lease(
        &self,
        node: &NodeInfo,
        request: ReadOrLeaseRequest,
        timeout: Duration,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        let Some(frame) = read_or_lease_request(&request) else {
            return Ok(ReadOrLeaseResponse::bypass(BypassReason::NoNode));
        };
        let sent_at = Instant::now();
        let response = self.request(node, frame, timeout).await?;
        let response = parse_lease_response(node, &request, response)?;
        let leases = self
            .confirm_leases(node, response.leases, sent_at.elapsed(), timeout)
            .await;
        Ok(ReadOrLeaseResponse { leases, ..response })
    }

    async fn fill(
        &self,
        node: &NodeInfo,
        lease: u64,
        write: NodeWrite,
        timeout: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        let mut request =
            write_request(FrameOperation::Fill, &write).ok_or_else(|| too_large(node))?;
        request.header.epoch = lease;
        let response = self.send_write(node, &write, request, timeout).await?;
        parse_write_response(node, &response)
    }

    async fn update_lease(
        &self,
        node: &NodeInfo,
        lease: u64,
        action: LeaseAction,
        timeout: Duration,
    ) -> Result<bool, NodeError> {
        let mut header = Header::request(FrameOperation::Fill, 0);
        header.epoch = lease;
        header.status = match action {
            LeaseAction::Renew => Status::Ok,
            LeaseAction::Release => Status::Miss,
            LeaseAction::Stale => Status::Stale,
            LeaseAction::Uncacheable => Status::Rejected,
        };
        let response = self
            .request(node, FrameRequest::new(header), timeout)
            .await?;
        match response.header.status {
            Status::Ok => Ok(true),
            Status::Miss => Ok(false),
            _ => Err(response_error(node, &response)),
        }
    }

    async fn cached_bytes(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        hint: Option<EvictionHint>,
        timeout: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        let mut counts = Vec::with_capacity(extents.len());
        for batch in extents.chunks(MAX_EXTENTS) {
            counts.extend(self.count_cached_bytes(node, batch, hint, timeout).await?);
        }
        Ok(counts)
    }

    async fn remove(
        &self,
        node: &NodeInfo,
        selector: BlockSelector,
        timeout: Duration,
    ) -> Result<u64, NodeError> {
        let mut header = Header::request(FrameOperation::Remove, 0);
        match selector {
            BlockSelector::Block(key) => header = header.with_key(&key),
            BlockSelector::Content(content) => {
                header.content = content;
                header.flags = Flags::OF_CONTENT;
            }
            BlockSelector::Mount(mount) => {
                header.mount = mount;
                header.flags = Flags::OF_MOUNT;
            }
        }
        let response = self
            .request(node, FrameRequest::new(header), timeout)
            .await?;
        match response.header.status {
            Status::Ok => Ok(response.header.length),
            Status::Failed(ErrorKind::Conflict) => Err(NodeError::Pinned),
            _ => Err(response_error(node, &response)),
        }
    }

    async fn open_shared_file(
        &self,
        node: &NodeInfo,
        key: BlockKey,
        timeout: Duration,
    ) -> Result<Option<SharedBlockFile>, NodeError> {
        let Some(endpoint) = NodeEndpoint::unix(node) else {
            return Err(rejected(node, "the node has no UNIX socket"));
        };
        let request = FrameRequest::new(Header::request(FrameOperation::Pass, 0).with_key(&key));
        let response = self.request_at(endpoint, node, request, timeout).await?;
        match response.header.status {
            Status::Ok => parse_shared_file(node, &key, response).map(Some),
            Status::Miss => Ok(None),
            _ => Err(response_error(node, &response)),
        }
    }
}

/// Returns the file that a node shared, after checking that its key, type and length are consistent
/// with the requested block.
fn parse_shared_file(
    node: &NodeInfo,
    key: &BlockKey,
    response: FrameResponse,
) -> Result<SharedBlockFile, NodeError> {
    let FrameResponse {
        header,
        payload,
        received_file: received,
        ..
    } = response;
    let received = received.ok_or_else(|| rejected(node, "the response has no file descriptor"))?;
    let checksum = body::decode_pass_checksum(&payload);
    let checksum = checksum.map_err(|error| rejected(node, error.to_string()))?;
    let end = header.offset.checked_add(header.length);
    let fits_in_file = received.file.metadata().is_ok_and(|file| {
        file.is_file() && end.is_some_and(|end| end <= file.len()) && header.length > 0
    });
    let matches_key = header.key() == Some(*key) && header.length <= key.size.bytes();
    if !(fits_in_file && matches_key) {
        return Err(rejected(
            node,
            "the shared file does not match the requested block",
        ));
    }
    Ok(SharedBlockFile {
        file: received.file,
        offset: header.offset,
        length: header.length,
        checksum,
        release_guard: Box::new(received.release_guard),
    })
}

impl FramedBlocks {
    async fn count_cached_bytes(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        hint: Option<EvictionHint>,
        timeout: Duration,
    ) -> Result<Vec<u64>, NodeError> {
        let payload = body::encode_extents(extents);
        let mut header = Header::request(FrameOperation::Stat, 0);
        header.flags = hint_flags(hint);
        let request = FrameRequest::with_payload(header, Bytes::from(payload));
        let response = self.request(node, request, timeout).await?;
        if response.header.status != Status::Ok {
            return Err(response_error(node, &response));
        }
        let counts = body::decode_counts(&response.payload);
        let counts = counts.map_err(|error| rejected(node, error.to_string()))?;
        if counts.len() != extents.len() {
            let cause = "the response has a different number of extents than the request";
            return Err(rejected(node, cause));
        }
        Ok(counts)
    }
}
