//! The client library of Arustio, a distributed file system with one namespace over object stores
//! and a shared block cache.
//!
//! Create a [`Client`] with [`connect`], or with a [`Builder`] to
//! change its settings.
//!
//! A client resolves paths through the metadata service and transfers data itself. It reads from
//! the block nodes while they are healthy, falls back to the object store otherwise, and writes
//! through to the store. It holds no authoritative state, so dropping it at any point loses no
//! acknowledged change.
//!
//! ```no_run
//! # async fn example() -> arustio_client::Result<()> {
//! let fs = arustio_client::connect("127.0.0.1:7411").await?;
//! fs.write("/data/greeting", "hello").await?;
//! assert_eq!(fs.read_to_string("/data/greeting").await?, "hello");
//! fs.close().await
//! # }
//! ```
// The only unsafe code is the memory mapping in `block::local::map`.
#![deny(unsafe_code)]
#![warn(unnameable_types)]

pub mod admin;
mod bandwidth_limiter;
mod block;
mod budget;
mod builder;
mod cache;
mod client;
mod commands;
pub mod config;
mod effects;
mod entropy;
mod error;
mod fs;
#[doc(hidden)]
pub mod internal;
mod metadata;
mod mount_table;
mod mounts;
mod namespace;
mod net;
mod read;
mod setters;
mod store_retry;
mod tasks;
mod token;
pub mod tree;
mod ufs_sync;
mod usage_reporter;
mod write;

/// The core types that appear in this crate's signatures, such as paths, IDs and file statuses.
pub use arustio_types as types;
pub use arustio_types::meta::command::{AttributeChange, Principal};
pub use arustio_types::meta::{FileKind, FileStatus, Guard};
pub use arustio_types::{ByteSize, ErrorKind, FsPath};
pub use arustio_ufs::registry::Environment;
pub use arustio_ufs::uri::UfsUri;
pub use builder::{Builder, connect};
pub use bytes::Bytes;
pub use cache::hedge::HedgeStats;
pub use client::{Client, ReadDir};
pub use config::{ClientConfig, Verify};
pub use effects::WaitNotifier;
pub use effects::pending::RecoveryScanState;
pub use error::{FsError, Result};
pub use fs::{
    CacheControl, Committed, CreateOptions, DeleteOptions, DeleteSummary, FileLocation, FileReader,
    FileSystem, FileWriter, FreeSummary, LeaseHolder, ListOptions, LoadEvent, LoadOptions,
    LoadedFile, MkdirOptions, MountCheck, MountControl, MountOutcome, MountRequest, NodeShare,
    ObjectsMove, OpenOptions, PathConfView, PendingItem, PendingKind, PendingReport, ReadStats,
    RecoveryControl, RenameOptions, RenameSummary, StatOptions, SyncFinding, SyncOptions,
    SyncSummary, UnmountSummary, Usage, UsageOptions, WriteStats,
};
pub use read::sequential::SequentialReader;
pub use write::sequential::SequentialWriter;
