//! The 96-byte header that precedes every frame's payload.
//!
//! ```text
//!  0 magic       8 status     16 request id  40 index    64 offset        84 payload length
//!  4 version    10 log2 size  24 content id  48 mount    72 length        88 payload CRC32C
//!  5 operation  11 zero                      56 epoch    80 block length  92 header CRC32C
//!  6 flags      12 milliseconds
//! ```
//!
//! Fields that an operation does not use are 0.

use arustio_types::{BlockKey, BlockSize, ContentId, ErrorKind, MountId};

use super::{
    FrameError, HEADER_LEN, MAGIC, MAX_EXTENTS, MAX_INLINE_FILE_BYTES, MAX_PAYLOAD_LEN,
    MAX_TEXT_LEN, MIN_VERSION, VERSION, batch, body,
};

/// Added to an error kind's code to form the wire code of `Status::Failed`. Lower codes are the
/// other statuses.
const FAILURE_CODE_BASE: u16 = 0x100;
/// The maximum payload size of a `Load`, in bytes. An order has a path, a mount and a presigned URL.
const MAX_LOAD_LEN: usize = 64 << 10;

/// The operation of a request or response frame (a message of the block data protocol). The
/// discriminants are the wire codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum FrameOperation {
    /// The handshake, which must be the first frame in each direction. A later one renews the
    /// connection's token.
    Hello = 1,
    /// Reads a byte range of a block.
    Read,
    /// Stores a byte range of a block in the node's cache.
    Write,
    /// Sends the node data to cache, which the client fetched from the object store under a lease
    /// from that node. A `Fill` without data renews or ends the lease.
    Fill,
    /// Queries how many bytes of each given block extent are cached.
    Stat,
    /// Removes from the cache one block, all blocks of a file version ([`Flags::OF_CONTENT`]), or
    /// all blocks of a mount ([`Flags::OF_MOUNT`]).
    Remove,
    /// Requests a read-only file descriptor for a complete block, over a UNIX socket.
    ///
    /// The response gives the block's position in the file (`offset` and `length`) and has its
    /// checksum as the payload. The descriptor is attached to the first byte of the response. The
    /// node pins the block until it is released or the connection closes.
    Pass,
    /// Checks that the node is responsive.
    #[default]
    Ping,
    /// Unpins a block whose file descriptor the client got with a `Pass` request. `offset` holds
    /// that request's ID. The response's `length` is the number of blocks released, 0 or 1.
    Release,
    /// Cancels the `Read` whose request ID is in `offset`. A `Cancel` gets no response.
    Cancel,
    /// Reads several small blocks in full. [`batch`] describes the payloads.
    ReadMany,
    /// Starts or polls a job of the node's loader. The response is `Busy` until the job has ended.
    Load,
}

impl FrameOperation {
    /// All operations, in wire code order.
    pub const ALL: [Self; 12] = [
        Self::Hello,
        Self::Read,
        Self::Write,
        Self::Fill,
        Self::Stat,
        Self::Remove,
        Self::Pass,
        Self::Ping,
        Self::Release,
        Self::Cancel,
        Self::ReadMany,
        Self::Load,
    ];

    /// Returns the operation's wire code.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the operation with this wire code, or `None` if it is unknown.
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|operation| operation.code() == code)
    }

    /// Returns the operation's name as used in metrics and messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hello => "frame_hello",
            Self::Read => "frame_read",
            Self::Write => "frame_write",
            Self::Fill => "frame_fill",
            Self::Stat => "frame_stat",
            Self::Remove => "frame_remove",
            Self::Pass => "frame_pass",
            Self::Ping => "frame_ping",
            Self::Release => "frame_release",
            Self::Cancel => "frame_cancel",
            Self::ReadMany => "frame_read_many",
            Self::Load => "frame_load",
        }
    }

    /// Returns the maximum payload size of a request for this operation, in bytes.
    const fn max_request_payload(self) -> usize {
        match self {
            Self::Hello => body::MAX_HELLO_LEN,
            Self::Write | Self::Fill => MAX_PAYLOAD_LEN as usize,
            Self::Stat => MAX_EXTENTS * body::EXTENT_LEN,
            Self::ReadMany => batch::MAX_REQUEST_LEN,
            Self::Load => MAX_LOAD_LEN,
            Self::Read | Self::Remove | Self::Pass | Self::Ping | Self::Release | Self::Cancel => 0,
        }
    }

    /// Returns the maximum payload size of a successful response for this operation, in bytes.
    const fn max_response_payload(self) -> usize {
        match self {
            Self::Hello => body::MAX_HELLO_LEN,
            Self::Read => MAX_PAYLOAD_LEN as usize,
            Self::Stat => MAX_EXTENTS * body::COUNT_LEN,
            Self::ReadMany => batch::MAX_RESPONSE_LEN,
            Self::Load => MAX_LOAD_LEN + MAX_INLINE_FILE_BYTES as usize,
            Self::Pass => body::PASS_RESPONSE_LEN,
            Self::Write | Self::Fill | Self::Remove | Self::Ping | Self::Release | Self::Cancel => {
                0
            }
        }
    }
}

/// The result of a request to a block node. Request frames also have a status field, which is
/// normally [`Status::Ok`]. The exception is a `Fill` request, in which a client can use another
/// status to end its lease on fetching data from the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Status {
    /// The request succeeded. For a `Read`, the payload contains cached data.
    #[default]
    Ok,
    /// The requested data is not cached. In the response to a `Fill`, this means that the client
    /// has lost its lease on fetching the data from the store.
    Miss,
    /// The data is not cached, and this client should fetch it from the object store. The payload
    /// has one lease for each byte range that the client is assigned to fetch. The leases last for
    /// [`Header::millis`].
    YouFill,
    /// The node is overloaded. The client should retry after [`Header::millis`].
    Busy,
    /// The node did not cache the data, for the reason in the payload. Another node may accept it.
    Rejected,
    /// The requested version of the file no longer exists in the store.
    Stale,
    /// All of the written data was already cached.
    AlreadyPresent,
    /// The request is well formed, but this node does not support it. The payload has details.
    Unsupported,
    /// The frame's protocol version is not supported. The node closes the connection.
    UnknownVersion,
    /// The frame's operation is unknown. The node closes the connection.
    UnknownOperation,
    /// The request failed with this error kind. The payload has a one-line message.
    Failed(ErrorKind),
}

impl Status {
    /// All statuses except `Failed`, in wire code order.
    const NON_FAILURES: [Self; 10] = [
        Self::Ok,
        Self::Miss,
        Self::YouFill,
        Self::Busy,
        Self::Rejected,
        Self::Stale,
        Self::AlreadyPresent,
        Self::Unsupported,
        Self::UnknownVersion,
        Self::UnknownOperation,
    ];

    /// Returns the status's wire code.
    pub fn code(self) -> u16 {
        match self {
            // Error kind codes start at 1 and are small, so the sum cannot overflow.
            Self::Failed(kind) => FAILURE_CODE_BASE + u16::try_from(kind.code()).unwrap_or(0),
            status => (0..)
                .zip(Self::NON_FAILURES)
                .find(|(_, known)| *known == status)
                .map_or(0, |(code, _)| code),
        }
    }

    /// Returns the status with this wire code, or `None` if it is unknown.
    pub fn from_code(code: u16) -> Option<Self> {
        match code.checked_sub(FAILURE_CODE_BASE) {
            Some(kind) => ErrorKind::from_code(kind.into()).map(Self::Failed),
            None => Self::NON_FAILURES.get(usize::from(code)).copied(),
        }
    }
}

/// The flag bits of a frame header. A receiver may ignore unknown flags in the low byte, but not in
/// the high byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Flags(u16);

impl Flags {
    /// No flags set.
    pub const NONE: Self = Self(0);
    /// On a `Read`: if the data is not cached, the client offers to fetch it from the store and
    /// send it to the node. The node accepts the offer by granting a lease, and is free to ignore
    /// this flag.
    pub const WANT_FILL: Self = Self(0x0001);
    /// On a `Write`, `Fill` or `Stat`: a hint to keep these blocks cached. May be ignored.
    pub const WANTED: Self = Self(0x0004);
    /// On a `Stat`: a hint to evict these blocks first, as they are unlikely to be read again. May
    /// be ignored.
    pub const UNWANTED: Self = Self(0x0008);
    /// On a `Write`: the data is a copy for the readers on the node's host, and is evicted first.
    /// May be ignored.
    pub const COPY: Self = Self(0x0010);
    /// On a `Read` with `WANT_FILL`: omit the cached parts from the response, because the client
    /// reads them through the node on its own host. May be ignored.
    pub const NO_DATA: Self = Self(0x0020);
    /// On a `Fill`: a loader has fetched the data for a reader, so the next read is not a reuse.
    /// May be ignored.
    pub const FOR_READER: Self = Self(0x0040);
    /// On a `Fill`: no user has requested the data, so it may take only free or idle space. May be
    /// ignored.
    pub const PREFETCHED: Self = Self(0x0080);
    /// The frame is a response.
    pub const ANSWER: Self = Self(0x0100);
    /// Another frame of the same response follows.
    pub const MORE: Self = Self(0x0200);
    /// On a `Remove` request: evict all blocks with the header's content ID, that is, of one file
    /// version.
    pub const OF_CONTENT: Self = Self(0x0800);
    /// On a `Remove` request: evict all blocks that were cached for the header's mount.
    pub const OF_MOUNT: Self = Self(0x1000);
    /// On a `Write` or `Fill`: the data is in the attached memfd instead of the payload.
    pub const IN_FILE: Self = Self(0x2000);

    /// Mask of all defined flags. 0x0002 and 0x0400 were used before and must not be reused.
    const KNOWN: u16 = 0x3bfd;
    const MUST_BE_KNOWN: u16 = 0xff00;

    /// Creates flags from raw bits, preserving unknown ones.
    pub const fn from_bits(bits: u16) -> Self {
        Self(bits)
    }

    /// Returns the raw bits.
    pub const fn bits(self) -> u16 {
        self.0
    }

    /// Returns whether all bits of `flags` are set.
    pub const fn has(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the union of `self` and `flags`.
    #[must_use]
    pub const fn with(self, flags: Self) -> Self {
        Self(self.0 | flags.0)
    }

    /// Returns the set flags that are unknown to this release and must not be ignored.
    pub const fn unsupported(self) -> Self {
        Self(self.0 & Self::MUST_BE_KNOWN & !Self::KNOWN)
    }
}

/// A decoded frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The operation that the frame requests or responds to.
    pub operation: FrameOperation,
    /// Flags that modify the request or describe the response.
    pub flags: Flags,
    /// In a response, the result of the request. In a `Fill` request without data, it selects
    /// whether the client renews or ends its lease on fetching a range from the store.
    pub status: Status,
    /// A duration in milliseconds, whose meaning depends on the frame:
    ///
    /// - In a request with [`Flags::WANT_FILL`]: how long the node is allowed to wait for another
    ///   client to fetch the data from the store.
    /// - In any other request: the client's timeout, or 0 for none.
    /// - In a response: the suggested retry delay, or the duration of the granted leases.
    pub millis: u32,
    /// The request ID, chosen by the client and echoed in the response.
    pub request_id: u64,
    /// The ID of the content (the bytes of one file version) that the block belongs to.
    pub content: ContentId,
    /// The base-2 logarithm of the content's block size, or 0 if the frame refers to no block.
    pub size_log2: u8,
    /// The index of the block within its content.
    pub index: u64,
    /// The mount that the content belongs to, so that its blocks can be removed on unmount.
    pub mount: MountId,
    /// The version (epoch) of the sender's list of live block nodes, or 0 if it has none. In a
    /// `Fill`, it is instead the ID of the lease under which the client fetches the range from the
    /// store.
    pub epoch: u64,
    /// The byte offset within the block.
    ///
    /// In the response to a `Pass`, which shares a file descriptor, this is the block's offset
    /// within that file. In a `Release` or `Cancel`, it is the request ID of the `Pass` or `Read`.
    pub offset: u64,
    /// The number of bytes requested, or contained in the attached file.
    ///
    /// In a `Remove` or `Release` response, this is the number of blocks removed or descriptors
    /// released.
    pub length: u64,
    /// The total length of this block in bytes, or 0 if unknown.
    pub block_length: u32,
    /// The length of the payload that follows the header, in bytes.
    pub payload_length: u32,
    /// The CRC32C of the payload or the attached file. In a `Read` response, the node does not
    /// recompute it, but sends the checksum that it recorded when it cached the data.
    pub payload_crc32c: u32,
}

impl Default for Header {
    fn default() -> Self {
        Self {
            operation: FrameOperation::Ping,
            flags: Flags::NONE,
            status: Status::Ok,
            millis: 0,
            request_id: 0,
            content: ContentId::new(0),
            size_log2: 0,
            index: 0,
            mount: MountId::new(0),
            epoch: 0,
            offset: 0,
            length: 0,
            block_length: 0,
            payload_length: 0,
            payload_crc32c: 0,
        }
    }
}

impl FrameError {
    /// Returns the header and payload of the error response to send before closing the connection,
    /// or `None` if the peer does not use this protocol at all.
    ///
    /// The response reports both sides' versions, in its message and in the header: `index` is the
    /// peer's version, and `offset` and `length` are the oldest and newest supported ones.
    pub fn to_response(&self) -> Option<(Header, Vec<u8>)> {
        let (request_id, status, found) = match *self {
            Self::NotAFrame => return None,
            Self::Version { found } => (0, Status::UnknownVersion, found),
            Self::FrameOperation { request_id, .. } => {
                (request_id, Status::UnknownOperation, VERSION)
            }
            Self::Status { request_id, .. } | Self::TooLong { request_id, .. } => (
                request_id,
                Status::Failed(ErrorKind::InvalidArgument),
                VERSION,
            ),
            Self::ChecksumMismatch | Self::InvalidBody(_) => {
                (0, Status::Failed(ErrorKind::Corrupt), VERSION)
            }
        };
        let message = format!(
            "{self}; version {found} was spoken, here {MIN_VERSION} to {VERSION} are spoken"
        );
        let payload = body::encode_text(&message);
        let mut header =
            Header::response(FrameOperation::Ping, request_id, status).with_payload(&payload);
        header.index = found.into();
        header.offset = MIN_VERSION.into();
        header.length = VERSION.into();
        Some((header, payload))
    }
}

impl Header {
    /// Creates a request header with the request ID `request` and all other fields zeroed.
    pub fn request(operation: FrameOperation, request: u64) -> Self {
        Self {
            operation,
            request_id: request,
            ..Self::default()
        }
    }

    /// Creates a response header for the request with ID `request`.
    pub fn response(operation: FrameOperation, request: u64, status: Status) -> Self {
        Self {
            operation,
            request_id: request,
            status,
            flags: Flags::ANSWER,
            ..Self::default()
        }
    }

    /// Sets the content ID, block size and block index from `key`.
    #[must_use]
    pub fn with_key(mut self, key: &BlockKey) -> Self {
        self.content = key.content;
        self.size_log2 = key.size.log2();
        self.index = key.index;
        self
    }

    /// Sets the payload length and checksum from `payload`.
    #[must_use]
    pub fn with_payload(mut self, payload: &[u8]) -> Self {
        // Saturate, so that the receiver rejects an oversized payload.
        self.payload_length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        self.payload_crc32c = crc32c::crc32c(payload);
        self
    }

    /// Returns the key of the block that the header refers to, or `None` if its block size is unset
    /// or invalid.
    pub fn key(&self) -> Option<BlockKey> {
        Some(BlockKey {
            content: self.content,
            size: BlockSize::from_log2(self.size_log2)?,
            index: self.index,
        })
    }

    /// Encodes the header, including its checksum.
    pub fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        let mut at = 0;
        let mut put = |field: &[u8]| {
            bytes[at..at + field.len()].copy_from_slice(field);
            at += field.len();
        };
        put(&MAGIC);
        put(&[VERSION, self.operation.code()]);
        put(&self.flags.bits().to_le_bytes());
        put(&self.status.code().to_le_bytes());
        put(&[self.size_log2, 0]);
        put(&self.millis.to_le_bytes());
        put(&self.request_id.to_le_bytes());
        put(&self.content.get().to_le_bytes());
        put(&self.index.to_le_bytes());
        put(&self.mount.get().to_le_bytes());
        put(&self.epoch.to_le_bytes());
        put(&self.offset.to_le_bytes());
        put(&self.length.to_le_bytes());
        put(&self.block_length.to_le_bytes());
        put(&self.payload_length.to_le_bytes());
        put(&self.payload_crc32c.to_le_bytes());
        let (fields, checksum) = bytes.split_at_mut(HEADER_LEN - 4);
        checksum.copy_from_slice(&crc32c::crc32c(fields).to_le_bytes());
        bytes
    }

    /// Decodes and validates a header. Fails if the magic, version, checksum, operation or status
    /// is invalid, or if the payload length exceeds the operation's limit.
    pub fn decode(bytes: &[u8; HEADER_LEN]) -> Result<Self, FrameError> {
        if bytes[..4] != MAGIC {
            return Err(FrameError::NotAFrame);
        }
        let found = bytes[4];
        if !(MIN_VERSION..=VERSION).contains(&found) {
            return Err(FrameError::Version { found });
        }
        let checksum = u32::from_le_bytes(field(bytes, HEADER_LEN - 4));
        if crc32c::crc32c(&bytes[..HEADER_LEN - 4]) != checksum {
            return Err(FrameError::ChecksumMismatch);
        }
        let request_id = u64::from_le_bytes(field(bytes, 16));
        let code = bytes[5];
        let status = u16::from_le_bytes(field(bytes, 8));
        let operation = FrameOperation::from_code(code);
        let operation = operation.ok_or(FrameError::FrameOperation { code, request_id })?;
        let unknown = FrameError::Status {
            code: status,
            request_id,
        };
        let header = Self {
            operation,
            flags: Flags::from_bits(u16::from_le_bytes(field(bytes, 6))),
            status: Status::from_code(status).ok_or(unknown)?,
            millis: u32::from_le_bytes(field(bytes, 12)),
            request_id,
            content: ContentId::new(u128::from_le_bytes(field(bytes, 24))),
            size_log2: bytes[10],
            index: u64::from_le_bytes(field(bytes, 40)),
            mount: MountId::new(u64::from_le_bytes(field(bytes, 48))),
            epoch: u64::from_le_bytes(field(bytes, 56)),
            offset: u64::from_le_bytes(field(bytes, 64)),
            length: u64::from_le_bytes(field(bytes, 72)),
            block_length: u32::from_le_bytes(field(bytes, 80)),
            payload_length: u32::from_le_bytes(field(bytes, 84)),
            payload_crc32c: u32::from_le_bytes(field(bytes, 88)),
        };
        header.check_payload_length()
    }

    /// Returns whether this frame is a response.
    pub fn is_response(&self) -> bool {
        self.flags.has(Flags::ANSWER)
    }

    fn check_payload_length(self) -> Result<Self, FrameError> {
        let limit = match (self.is_response(), self.status) {
            (false, _) => self.operation.max_request_payload(),
            (true, Status::Ok) => self.operation.max_response_payload(),
            (true, _) => MAX_TEXT_LEN,
        };
        let length = self.payload_length;
        if length as usize > limit {
            return Err(FrameError::TooLong {
                length,
                limit,
                request_id: self.request_id,
            });
        }
        Ok(self)
    }
}

/// Returns the `N` bytes at offset `at`, which must be within the header.
fn field<const N: usize>(bytes: &[u8; HEADER_LEN], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}
