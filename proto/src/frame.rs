//! The frame protocol, which carries block data between clients and block nodes.
//!
//! `docs/reference/frames.md` describes the protocol. Every frame starts with a [`Header`], and
//! [`body`] encodes the structured payloads. The `arustio-frames` crate sends and receives frames
//! for both clients and nodes.
//!
//! Receivers can rely on two properties. [`Header::decode`] bounds the payload length before
//! anything is allocated. The header also has its own checksum, so a flipped bit cannot attribute
//! data to the wrong block.

pub mod batch;
pub mod body;
mod error;
mod header;
#[cfg(test)]
mod tests;

pub use error::FrameError;
pub use header::{Flags, FrameOperation, Header, Status};

/// The magic bytes at the start of every frame (a message of the block data protocol).
pub const MAGIC: [u8; 4] = *b"ARFR";
/// The newest protocol version that this release supports.
pub const VERSION: u8 = 1;
/// The oldest protocol version that this release supports.
pub const MIN_VERSION: u8 = 1;
/// The size in bytes of the header of a frame (a message of the block data protocol).
pub const HEADER_LEN: usize = 96;
/// Maximum payload size in bytes, which equals the largest block size.
pub const MAX_PAYLOAD_LEN: u32 = 256 << 20;
/// Maximum payload size of a response whose status is not `Ok`, such as an error message, in bytes.
pub const MAX_TEXT_LEN: usize = 1024;
/// Maximum number of extents (ranges of consecutive blocks) in one `Stat` request, which queries
/// how much of each is cached.
pub const MAX_EXTENTS: usize = 1 << 16;
/// Maximum number of blocks in one `ReadMany` request.
pub const MAX_BATCH_BLOCKS: usize = 64;
/// Maximum length of each block in a `ReadMany` request, in bytes. For a larger block, transferring
/// the data costs more than a request of its own. A response therefore has at most 16 MiB of data.
pub const MAX_BATCH_BLOCK_LEN: u32 = 256 << 10;
/// The size up to which a file's data is returned in the response to a `Load`, which saves a round
/// trip.
pub const MAX_INLINE_FILE_BYTES: u64 = 256 << 10;
/// Maximum number of fill leases in one response. A fill lease assigns a client to fetch one
/// uncached byte range from the object store.
pub const MAX_GRANTS: usize = 32;
/// Maximum length of the token in a `Hello`, in bytes. A block token for 10,000 mounts fits.
pub const MAX_TOKEN_LEN: usize = 64 << 10;
