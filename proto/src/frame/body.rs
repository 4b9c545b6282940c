//! Encoders and decoders for structured frame payloads: `Hello`, `Stat` extents and counts, fill
//! leases, the checksum of a `Pass`, and text messages.

use arustio_types::{BlockExtent, BlockSize, Checksum, ClusterId, ContentId, Incarnation, NodeId};

use super::{
    FrameError, MAX_EXTENTS, MAX_GRANTS, MAX_TEXT_LEN, MAX_TOKEN_LEN, MIN_VERSION, VERSION,
};

/// Size of the `Hello` handshake payload without its access token, in bytes.
const HELLO_FIXED_LEN: usize = 56;
/// Maximum size of the `Hello` handshake payload, in bytes.
pub(super) const MAX_HELLO_LEN: usize = HELLO_FIXED_LEN + MAX_TOKEN_LEN;
/// Encoded size in bytes of one extent (a range of consecutive blocks) in a `Stat` request.
pub(super) const EXTENT_LEN: usize = 32;
/// Encoded size in bytes of one count of cached bytes in a `Stat` response.
pub(super) const COUNT_LEN: usize = 8;
/// Encoded size in bytes of one lease in a `YouFill` response. Each lease assigns the client to
/// fetch one uncached byte range from the object store.
pub(super) const GRANT_LEN: usize = 24;
/// Handshake feature bit: the node accepts the data of a write in a memfd instead of the payload.
/// The node sets this bit only for peers that are allowed to send memfds.
pub const FILES: u32 = 4;
/// Handshake feature bit: the client already has a connection to the node, so a node with many
/// connections should reject this one.
pub const SPARE: u32 = 8;
/// The offset field of a `Ping` with which a client reports that a transfer was slow.
pub const PING_AFTER_SLOW_REQUEST: u64 = 1;
/// Size in bytes of the payload of a `Pass` response, which shares a block's file descriptor. The
/// payload is the block's checksum.
pub(super) const PASS_RESPONSE_LEN: usize = 4;

/// The inclusive range of protocol versions that one side supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The oldest supported version.
    pub oldest: u8,
    /// The newest supported version.
    pub newest: u8,
}

impl Versions {
    /// The versions that this release supports.
    pub const SUPPORTED: Self = Self {
        oldest: MIN_VERSION,
        newest: VERSION,
    };

    /// Returns the newest version that both sides support, or `None` if the ranges do not overlap.
    pub fn negotiate(self, other: Self) -> Option<u8> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

/// The handshake payload, in which each side identifies itself. Unknown or unused fields are 0.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Hello {{ versions: {versions:?}, cluster: {cluster:?}, node: {node:?}, .. }}")]
pub struct Hello {
    /// The protocol versions that the sender supports.
    pub versions: Versions,
    /// The sender's feature bits, such as [`FILES`]. Unknown bits are ignored.
    pub features: u32,
    /// The cluster that the sender belongs to.
    pub cluster: ClusterId,
    /// The cluster's incarnation, which changes when it is restored from a backup.
    pub incarnation: Incarnation,
    /// In a response, the responding node. In a request, the node that the client expects to reach.
    pub node: NodeId,
    /// The unique ID of the responding node's data directory.
    pub instance: u128,
    /// The client's block token or the node's local token, or empty if none is required. Omitted from `Debug` output.
    pub token: Vec<u8>,
}

impl Default for Hello {
    fn default() -> Self {
        Self {
            versions: Versions::SUPPORTED,
            features: 0,
            cluster: ClusterId::default(),
            incarnation: Incarnation::default(),
            node: NodeId::default(),
            instance: 0,
            token: Vec::new(),
        }
    }
}

impl Hello {
    /// Encodes this `Hello` as a frame payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HELLO_FIXED_LEN + self.token.len());
        bytes.extend([self.versions.oldest, self.versions.newest, 0, 0]);
        bytes.extend(self.features.to_le_bytes());
        bytes.extend(self.cluster.get().to_le_bytes());
        bytes.extend(self.incarnation.get().to_le_bytes());
        bytes.extend(self.node.get().to_le_bytes());
        bytes.extend(self.instance.to_le_bytes());
        bytes.extend(&self.token);
        bytes
    }

    /// Decodes a `Hello` payload. Fails if it is truncated or too long.
    pub fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let invalid = FrameError::InvalidBody("Hello");
        if bytes.len() > MAX_HELLO_LEN {
            return Err(invalid);
        }
        let mut rest = bytes;
        let [oldest, newest, _, _] = take(&mut rest).ok_or(invalid)?;
        let features = take(&mut rest).map(u32::from_le_bytes).ok_or(invalid)?;
        let cluster = take(&mut rest).map(u128::from_le_bytes).ok_or(invalid)?;
        let incarnation = take(&mut rest).map(u64::from_le_bytes).ok_or(invalid)?;
        let node = take(&mut rest).map(u64::from_le_bytes).ok_or(invalid)?;
        let instance = take(&mut rest).map(u128::from_le_bytes).ok_or(invalid)?;
        Ok(Self {
            versions: Versions { oldest, newest },
            features,
            cluster: ClusterId::new(cluster),
            incarnation: Incarnation::new(incarnation),
            node: NodeId::new(node),
            instance,
            token: rest.to_vec(),
        })
    }
}

/// Encodes the payload of a `Stat` request: the block ranges for which the client queries the
/// number of cached bytes.
pub fn encode_extents(extents: &[BlockExtent]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(extents.len() * EXTENT_LEN);
    for extent in extents {
        bytes.extend(extent.content.get().to_le_bytes());
        bytes.extend(extent.blocks.to_le_bytes());
        // The low byte is the block size exponent; the upper bytes are the first block's index.
        let first_and_size = extent.first << 8 | u64::from(extent.size.log2());
        bytes.extend(first_and_size.to_le_bytes());
    }
    bytes
}

/// Decodes the payload of a `Stat` request: the block ranges for which the client queries the
/// number of cached bytes. Fails if its length or a block size is invalid.
pub fn decode_extents(bytes: &[u8]) -> Result<Vec<BlockExtent>, FrameError> {
    let invalid = FrameError::InvalidBody("list of extents");
    if !bytes.len().is_multiple_of(EXTENT_LEN) || bytes.len() > MAX_EXTENTS * EXTENT_LEN {
        return Err(invalid);
    }
    let extent = |mut raw: &[u8]| {
        let content = u128::from_le_bytes(take(&mut raw)?);
        let blocks = u64::from_le_bytes(take(&mut raw)?);
        let first_and_size = u64::from_le_bytes(take(&mut raw)?);
        Some(BlockExtent {
            content: ContentId::new(content),
            size: BlockSize::from_log2(first_and_size.to_le_bytes()[0])?,
            first: first_and_size >> 8,
            blocks,
        })
    };
    let extents = bytes.chunks(EXTENT_LEN).map(extent);
    extents.collect::<Option<_>>().ok_or(invalid)
}

/// Encodes the payload of a `Stat` response: the number of cached bytes for each extent.
pub fn encode_counts(counts: &[u64]) -> Vec<u8> {
    counts
        .iter()
        .flat_map(|count| count.to_le_bytes())
        .collect()
}

/// Decodes the payload of a `Stat` response: the number of cached bytes for each requested block
/// range. Fails if its length is invalid.
pub fn decode_counts(bytes: &[u8]) -> Result<Vec<u64>, FrameError> {
    let invalid = FrameError::InvalidBody("list of counts");
    if !bytes.len().is_multiple_of(COUNT_LEN) || bytes.len() > MAX_EXTENTS * COUNT_LEN {
        return Err(invalid);
    }
    let count = |mut raw: &[u8]| take(&mut raw).map(u64::from_le_bytes);
    let counts = bytes.chunks(COUNT_LEN).map(count);
    counts.collect::<Option<_>>().ok_or(invalid)
}

/// A fill lease, which makes a client responsible for fetching a missing byte range of a block from
/// the store while other readers wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The ID of this fill lease (the right to fetch a missing range from the store), which the
    /// client sends back with the data.
    pub lease: u64,
    /// The start of the range that the client must fetch from the store, in bytes from the start of
    /// the block.
    pub offset: u64,
    /// The length in bytes of the range that the client must fetch from the store. Always at least
    /// 1.
    pub length: u64,
}

/// Encodes the payload of a `YouFill` response: the leases on the missing ranges that the client
/// must fetch from the store.
pub fn encode_grants(grants: &[LeaseGrant]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(grants.len() * GRANT_LEN);
    for grant in grants {
        for field in [grant.lease, grant.offset, grant.length] {
            bytes.extend(field.to_le_bytes());
        }
    }
    bytes
}

/// Decodes the payload of a `YouFill` response: the leases on the missing ranges that the client
/// must fetch from the store. Fails unless it has between 1 and `MAX_GRANTS` non-empty leases in
/// ascending order without overlap.
pub fn decode_grants(bytes: &[u8]) -> Result<Vec<LeaseGrant>, FrameError> {
    let invalid = FrameError::InvalidBody("list of leases");
    let count = bytes.len() / GRANT_LEN;
    if !bytes.len().is_multiple_of(GRANT_LEN) || count == 0 || count > MAX_GRANTS {
        return Err(invalid);
    }
    let mut end = 0;
    let mut grant = |mut raw: &[u8]| {
        let mut field = || take(&mut raw).map(u64::from_le_bytes);
        let lease = field()?;
        let offset = field()?;
        let length = field()?;
        let is_valid = offset >= end && length > 0;
        end = offset.checked_add(length)?;
        is_valid.then_some(LeaseGrant {
            lease,
            offset,
            length,
        })
    };
    let grants = bytes.chunks(GRANT_LEN).map(&mut grant);
    grants.collect::<Option<_>>().ok_or(invalid)
}

/// Encodes the payload of a `Pass` response, in which a node shares a cached block's file
/// descriptor with a client. The payload is the block's checksum from the time the node stored the
/// block.
pub fn encode_pass_checksum(checksum: Checksum) -> Vec<u8> {
    checksum.0.to_le_bytes().to_vec()
}

/// Decodes the block checksum in a `Pass` response, which shares a block's file descriptor. Fails
/// if the length is wrong.
pub fn decode_pass_checksum(bytes: &[u8]) -> Result<Checksum, FrameError> {
    let checksum = <[u8; PASS_RESPONSE_LEN]>::try_from(bytes);
    let checksum = checksum.map_err(|_| FrameError::InvalidBody("block checksum"))?;
    Ok(Checksum(u32::from_le_bytes(checksum)))
}

/// Encodes a one-line message, truncated to `MAX_TEXT_LEN` bytes at a character boundary.
pub fn encode_text(text: &str) -> Vec<u8> {
    let mut end = text.len().min(MAX_TEXT_LEN);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.as_bytes()[..end].to_vec()
}

/// Decodes a message for display, replacing invalid UTF-8 and control characters.
pub fn decode_text(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT_LEN)]);
    let sanitize = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().map(sanitize).collect()
}

pub(super) fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (field, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*field)
}
