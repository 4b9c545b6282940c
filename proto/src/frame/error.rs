//! The error of decoding a header or a payload.

/// An error from decoding a malformed or unsupported frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header does not start with the magic bytes.
    #[error("the peer does not use the frame protocol")]
    NotAFrame,
    /// The frame's protocol version is not supported.
    #[error("the frame protocol version is not supported")]
    Version {
        /// The version in the header.
        found: u8,
    },
    /// The header does not match its checksum.
    #[error("the frame header does not match its checksum")]
    ChecksumMismatch,
    /// The operation code is unknown.
    #[error("operation {code} is not known here")]
    FrameOperation {
        /// The operation code in the header.
        code: u8,
        /// The frame's request ID.
        request_id: u64,
    },
    /// The status code is unknown.
    #[error("unknown status code {code}")]
    Status {
        /// The status code in the header.
        code: u16,
        /// The frame's request ID.
        request_id: u64,
    },
    /// The payload length exceeds the limit for the frame's operation and status.
    #[error("a payload of {length} bytes exceeds the limit of {limit}")]
    TooLong {
        /// The payload length in the header, in bytes.
        length: u32,
        /// The maximum allowed payload length, in bytes.
        limit: usize,
        /// The frame's request ID.
        request_id: u64,
    },
    /// The payload is malformed. The string describes what was expected.
    #[error("the payload is not a valid {0}")]
    InvalidBody(&'static str),
}
