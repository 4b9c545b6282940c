//! Core types shared by all Arustio crates.
//!
//! This crate defines paths, IDs, contents, blocks, the commands that change the namespace and the
//! queries that read it. It has no async functions, and only [`user_file`] performs I/O. Wire and storage
//! formats are defined in other crates, which convert to and from these types explicitly.
//!
//! Start with [`path`], [`content`] and [`block`]. They establish the central invariant: a cached
//! block is never stale, because its key identifies an immutable sequence of bytes.
#![forbid(unsafe_code)]

pub mod access;
pub mod azure_keys;
pub mod backoff;
pub mod block;
pub mod cgroup;
pub mod client_usage;
pub mod cluster;
pub mod content;
pub mod error;
pub mod headers;
pub mod id;
pub mod input;
pub mod meta;
pub mod path;
pub mod pinned;
pub mod placement;
pub mod redact;
#[cfg(feature = "settings")]
pub mod settings;
pub mod text;
pub mod time;
pub mod token;
pub mod unit;
pub mod user_file;

pub use backoff::Backoff;
pub use block::{BlockExtent, BlockKey, BlockSelector, BlockSize, BlockSlice, EvictionHint};
pub use content::{
    Checksum, ContentId, ContentMd5, Identity, ObjectVersion, Source, UfsKey, WriteId, WriteStamp,
};
pub use error::{Classify, ErrorKind, RetryAdvice};
pub use headers::{
    ChecksumAlgorithm, Encryption, InvalidHeaders, ObjectChecksum, ObjectHeaders, StorageAttributes,
};
pub use id::{
    ClientId, ClusterId, EffectId, FileId, Incarnation, InodeId, IntentId, LogIndex, MountId,
    NodeId, RequestId, SessionId,
};
pub use path::{FsPath, InvalidPath};
pub use time::{ManualClock, SystemClock, Timestamp, WallClock};
pub use unit::ByteSize;

/// Runs the examples of the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
