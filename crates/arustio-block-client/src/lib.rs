//! The client side of the block node protocol.
//!
//! Cached blocks are immutable and checksummed, and a block node never holds the only copy, so a
//! failure here costs time but never data. [`BlockClient`] is the interface. [`FramedBlocks`]
//! implements it over sockets, and [`LocalBlocks`] reads blocks directly from the file descriptors
//! of a node on this host. The `lease` module defines the fill lease messages with which readers
//! coordinate after a cache miss, and `tokens` holds the client's block token. The `cache` module
//! decides which node to contact and which blocks to send to it.

// The only unsafe code is the memory mapping in `local::map`.
#![deny(unsafe_code)]

pub mod cache;
pub mod framed;
pub mod lease;
pub mod local;
pub mod location;
pub mod tokens;

use std::fmt;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::FsError;
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_types::client_usage::BypassReason;
use arustio_types::cluster::NodeInfo;
use arustio_types::{BlockKey, Checksum, ErrorKind, EvictionHint, MountId};
use async_trait::async_trait;
use bytes::Bytes;

pub use arustio_proto::frame::batch::WholeBlock;
pub use arustio_types::{BlockExtent, BlockSelector};
pub use framed::FramedBlocks;
pub use lease::{BlockLease, LeaseAction, ReadOrLeaseRequest, ReadOrLeaseResponse};
pub use local::LocalBlocks;

/// Sends requests to block nodes.
///
/// # Contract
///
/// *Checksums.* Bytes that [`read`](Self::read) receives over a socket are verified against their
/// checksum. On a mismatch the call fails with [`NodeError::Corrupt`] and the bytes are never
/// returned. [`LocalBlocks`] reads data that a node on this host has already verified, and does not
/// verify it again.
///
/// *Timeouts.* A call fails if the node is silent for `timeout`, or transfers less than 64 KiB in
/// 10 s (or in `timeout`, if that is longer). A call to a busy node has no time limit.
/// *Cancellation.* Dropping a future is safe. *Retries* are left to the caller, which can fall back
/// to the store.
#[async_trait]
pub trait BlockClient: Send + Sync + fmt::Debug {
    /// Reads the parts of the requested block range that `node` has cached. An empty result is a
    /// cache miss.
    async fn read(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<Vec<BlockPart>, NodeError>;

    /// Reads like [`read`](Self::read), but always verifies the checksums, even if the node is on
    /// this host. Also returns the length of the whole block, or 0 if it is unknown.
    async fn read_checked(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
    ) -> Result<(Vec<BlockPart>, u64), NodeError> {
        Ok((self.read(node, request, timeout).await?, 0))
    }

    /// Reads like [`read`](Self::read), but passes each part to `sink` as it arrives, so that the
    /// caller can use and free it while other parts are in flight.
    ///
    /// Returns the number of bytes passed to `sink`. Parts delivered before an error are valid. A
    /// part may be delivered twice.
    async fn read_into(
        &self,
        node: &NodeInfo,
        request: BlockRead,
        timeout: Duration,
        sink: PartSink,
    ) -> Result<u64, NodeError> {
        let parts = self.read(node, request, timeout).await?;
        Ok(send_to_sink(&sink, parts))
    }

    /// Reads up to 64 blocks of up to 256 KiB each with one request, and returns their data in
    /// order. A block that `node` has not cached completely is `None`. `epoch` is the epoch of the
    /// cluster view from which the caller chose the node.
    ///
    /// If the response fails its checksum, every block is `None`, because the corrupt one is not
    /// known. [`read`](Self::read) identifies it. The default implementation also returns only
    /// `None`.
    async fn read_many(
        &self,
        _node: &NodeInfo,
        blocks: &[WholeBlock],
        _epoch: u64,
        _timeout: Duration,
    ) -> Result<Vec<Option<Bytes>>, NodeError> {
        Ok(vec![None; blocks.len()])
    }

    /// Sends bytes of a block to `node` to be cached.
    async fn write(
        &self,
        node: &NodeInfo,
        request: NodeWrite,
        timeout: Duration,
    ) -> Result<BlockWriteResult, NodeError>;

    /// Returns the number of bytes that `node` has cached for each of `extents` (ranges of
    /// consecutive blocks). If `hint` is set, the node also applies that eviction hint to the
    /// blocks, on a best-effort basis.
    async fn cached_bytes(
        &self,
        node: &NodeInfo,
        extents: &[BlockExtent],
        hint: Option<EvictionHint>,
        timeout: Duration,
    ) -> Result<Vec<u64>, NodeError>;

    /// Removes the selected blocks from the cache of `node`. Returns the number of blocks removed.
    async fn remove(
        &self,
        node: &NodeInfo,
        selector: BlockSelector,
        timeout: Duration,
    ) -> Result<u64, NodeError>;

    /// Returns the parts of the requested range that `node` has cached, and fill leases on the
    /// missing bytes that the caller should fetch from the store. A response with leases may omit the
    /// cached parts, which the caller then requests again.
    ///
    /// If other clients are already fetching the whole range, the node waits for their data for up
    /// to [`ReadOrLeaseRequest::wait`]. The default implementation does not support leases and
    /// tells the caller to bypass the cache.
    ///
    /// A caller that receives a lease must either send its bytes with [`fill`](Self::fill) or end
    /// the lease. If the future is dropped, any lease that was already granted expires by itself.
    async fn read_or_lease(
        &self,
        _node: &NodeInfo,
        _request: ReadOrLeaseRequest,
        _timeout: Duration,
    ) -> Result<ReadOrLeaseResponse, NodeError> {
        Ok(ReadOrLeaseResponse::bypass(BypassReason::NoNode))
    }

    /// Sends bytes of a block to `node` under a fill lease (the right to fetch a missing range from
    /// the store). The default implementation ignores the lease and does a plain write.
    async fn fill(
        &self,
        node: &NodeInfo,
        _lease: u64,
        request: NodeWrite,
        timeout: Duration,
    ) -> Result<BlockWriteResult, NodeError> {
        self.write(node, request, timeout).await
    }

    /// Renews or ends a fill lease (the right to fetch a missing range from the store). Returns
    /// `false` if the lease had already been lost.
    async fn update_lease(
        &self,
        _node: &NodeInfo,
        _lease: u64,
        _action: LeaseAction,
        _timeout: Duration,
    ) -> Result<bool, NodeError> {
        Ok(false)
    }

    /// Starts or polls a job of the loader of `node`, whose first block is `key`. Returns `None`
    /// while the job is running. The node cancels a job that is not polled for a few seconds.
    ///
    /// The default implementation fails with [`NodeError::Rejected`].
    async fn load(
        &self,
        node: &NodeInfo,
        _key: BlockKey,
        _hint: Option<EvictionHint>,
        _request: &LoadRequest,
        _timeout: Duration,
    ) -> Result<Option<LoadResult>, NodeError> {
        Err(NodeError::Rejected {
            address: node.address.clone(),
            cause: "this transport does not support loaders".to_owned(),
        })
    }

    /// Requests a file descriptor for a complete block from a node on this host. Returns `None` if
    /// the node does not have the complete block.
    ///
    /// The default implementation does not support descriptor passing and fails with
    /// [`NodeError::Rejected`].
    async fn open_shared_file(
        &self,
        node: &NodeInfo,
        _key: BlockKey,
        _timeout: Duration,
    ) -> Result<Option<SharedBlockFile>, NodeError> {
        Err(NodeError::Rejected {
            address: node.address.clone(),
            cause: "this transport does not support passing file descriptors".to_owned(),
        })
    }
}

/// A callback that receives the parts of a block as they arrive. It runs on the task that receives
/// them, so it must not block.
pub type PartSink = Arc<dyn Fn(BlockPart) + Send + Sync>;

/// Passes `parts` to `sink` and returns their length in bytes.
fn send_to_sink(sink: &PartSink, parts: Vec<BlockPart>) -> u64 {
    let length = parts.iter().map(|part| part.bytes.len() as u64).sum();
    parts.into_iter().for_each(&**sink);
    length
}

/// A complete block that a node on this host shares as a range of a read-only file.
///
/// The node retains the block until this value is dropped. The bytes stay readable for as long as
/// the file is open.
#[derive(derive_more::Debug)]
#[debug("BlockLoan {{ offset: {offset:?}, length: {length:?}, .. }}")]
pub struct SharedBlockFile {
    /// The file that contains the block. Its cursor is shared, so use positional reads.
    pub file: File,
    /// The byte offset of the block in the file.
    pub offset: u64,
    /// The length of the block in bytes.
    pub length: u64,
    /// The CRC32C that the block had when it arrived at the node.
    pub checksum: Checksum,
    /// Releases the block at the node when dropped.
    pub(crate) release_guard: Box<dyn Send + Sync>,
}

/// A request to read a byte range of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockRead {
    /// The block to read.
    pub key: BlockKey,
    /// The byte range to read, relative to the start of the block.
    pub range: Range<u64>,
    /// The version number of the list of block nodes that the client used to choose the node for
    /// this request.
    pub epoch: u64,
    /// An ID that the reads of one sequential stream share. Reads with the same ID should be served
    /// in order, because the reader consumes the first bytes first. `None` means that order does
    /// not matter.
    pub lane: Option<u32>,
}

impl BlockRead {
    /// Returns whether `parts`, the response to this request, have all of the requested bytes.
    pub fn is_covered_by(&self, parts: &[BlockPart]) -> bool {
        let bytes: u64 = parts.iter().map(|part| part.bytes.len() as u64).sum();
        bytes == self.range.end - self.range.start
    }
}

/// A contiguous byte range read from a block. A requested range may arrive as several adjacent
/// parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockPart {
    /// The byte offset of the data, relative to the start of the block.
    pub offset: u64,
    /// The data, already verified against its checksum.
    pub bytes: Bytes,
}

/// A request to cache a byte range of a block on a node.
#[derive(Debug, Clone)]
pub struct NodeWrite {
    /// The block that the data belongs to.
    pub key: BlockKey,
    /// The mount that the block belongs to, so that unmounting can remove its blocks.
    pub mount: MountId,
    /// The total length of the block in bytes. The last block of a file may be shorter than the
    /// block size.
    pub block_length: u64,
    /// The byte offset of the data, relative to the start of the block.
    pub offset: u64,
    /// The data, as consecutive buffers.
    pub pieces: Vec<Bytes>,
    /// The checksum of all buffers in `pieces` concatenated. It was computed when the client first
    /// received the data, so it also detects later corruption in the client.
    pub checksum: Checksum,
    /// Whether to send the eviction hint [`EvictionHint::Wanted`], which asks the node to retain
    /// the block.
    pub wanted: bool,
    /// Whether the data is a copy for the readers on the node's host, which the node evicts first.
    pub copy: bool,
    /// Whether a writer or a loader sends the data, so that the next read is its first.
    pub for_reader: bool,
    /// Whether no user has requested the data, so that it may take only free or idle space.
    pub prefetched: bool,
    /// The number of nodes to which a background fill sends the data. Nodes do not receive it.
    pub replicas: usize,
}

impl NodeWrite {
    /// Creates a write of `pieces` to one node, without hints, and computes its checksum.
    pub fn new(key: BlockKey, block_length: u64, offset: u64, pieces: Vec<Bytes>) -> Self {
        let append = |crc, piece: &Bytes| crc32c::crc32c_append(crc, piece);
        Self {
            key,
            mount: key.content.mount(),
            block_length,
            offset,
            checksum: Checksum(pieces.iter().fold(0, append)),
            pieces,
            wanted: false,
            copy: false,
            for_reader: false,
            prefetched: false,
            replicas: 1,
        }
    }

    /// Returns the total length of the data in bytes.
    pub fn len(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum()
    }

    /// Returns whether the write contains no data.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A block node's response to a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BlockWriteResult {
    /// The node cached the data.
    Stored,
    /// The node already had the data.
    AlreadyPresent,
    /// The node declined to cache the data for now, for the given reason.
    Rejected(String),
    /// The data was not cached, because the sender had lost its fill lease (the right to fetch this
    /// range into the cache).
    LeaseLost,
}

impl BlockWriteResult {
    /// Fails unless `node`, which sent this response, has the data.
    pub(crate) fn require_stored(self, node: &NodeInfo) -> Result<(), FsError> {
        let address = &node.address;
        match self {
            Self::Stored | Self::AlreadyPresent => Ok(()),
            Self::Rejected(reason) => {
                let message = format!("the block node at {address} rejected a block: {reason}");
                Err(FsError::new(ErrorKind::NoSpace, message))
            }
            Self::LeaseLost => {
                let message = format!("the fill lease at the block node at {address} was lost");
                Err(FsError::new(ErrorKind::Timeout, message))
            }
        }
    }
}

/// An error from a request to a block node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The client could not connect to the node, or lost the connection.
    #[error("the block node at {address} is unreachable: {cause}")]
    Unreachable {
        /// The address of the node.
        address: String,
        /// Why the node could not be reached.
        cause: String,
    },
    /// The node did not respond before the timeout.
    #[error("the block node at {address} did not respond within {after:?}")]
    Timeout {
        /// The address of the node.
        address: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The node sent data that does not match its checksum.
    #[error("the block node at {address} sent bytes of {key} that do not match their checksum")]
    Corrupt {
        /// The address of the node.
        address: String,
        /// The block whose data is corrupt.
        key: BlockKey,
    },
    /// The node did not remove blocks, because they are pinned and the caller is not an
    /// administrator.
    #[error("the blocks are pinned")]
    Pinned,
    /// The node rejected the request or sent an invalid response.
    #[error("the request to the block node at {address} failed: {cause}")]
    Rejected {
        /// The address of the node.
        address: String,
        /// The node's error message, or what was wrong with its response.
        cause: String,
    },
}

impl arustio_types::Classify for NodeError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Unreachable { .. } | Self::Rejected { .. } => ErrorKind::Unavailable,
            Self::Timeout { .. } => ErrorKind::Timeout,
            Self::Corrupt { .. } => ErrorKind::Corrupt,
            Self::Pinned => ErrorKind::PermissionDenied,
        }
    }
}
