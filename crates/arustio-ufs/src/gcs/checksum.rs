//! The checksum that the store verifies before it creates an object.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use crate::ufs::Payload;

/// The CRC32C of a sequence of bytes. The default is that of no bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Crc32c(u32);

impl Crc32c {
    /// Returns the checksum of the earlier bytes followed by `payload`.
    pub(super) fn append(self, payload: &Payload) -> Self {
        let chunks = payload.chunks().iter();
        Self(chunks.fold(self.0, |crc, chunk| crc32c::crc32c_append(crc, chunk)))
    }

    /// Returns the request header with this checksum.
    pub(super) fn header(self) -> (&'static str, String) {
        ("x-goog-hash", format!("crc32c={}", self.encode()))
    }

    /// Returns the checksum in the store's format.
    pub(super) fn encode(self) -> String {
        BASE64_STANDARD.encode(self.0.to_be_bytes())
    }
}
