//! The client library of Arustio, a distributed file system with one namespace over object stores
//! and a shared block cache.
//!
//! Start with [`fs`]. It defines the [`FileSystem`] trait with its reader and writer, which the
//! CLI, applications and tests use. Create a client with [`connect`], or with a [`Builder`] to
//! change its settings.
//!
//! A client resolves paths through the metadata service and transfers data itself. It reads from
//! the block nodes while they are healthy, falls back to the object store otherwise, and writes
//! through to the store. It holds no authoritative state, so dropping it at any point loses no
//! acknowledged change.
//!
//! ```no_run
//! use arustio_client::{CreateOptions, FileSystem, FsPath, OpenOptions};
//!
//! # async fn example() -> arustio_client::Result<()> {
//! let fs = arustio_client::connect("127.0.0.1:7411").await?;
//! let path = FsPath::new("/data/greeting")?;
//! let mut writer = fs.create(&path, CreateOptions::default()).await?;
//! writer.write("hello".into()).await?;
//! writer.commit().await?;
//! let reader = fs.open(&path, OpenOptions::default()).await?;
//! assert_eq!(reader.read_at(0, 100).await?, "hello");
//! fs.close().await
//! # }
//! ```
// The only unsafe code is the memory mapping in `block::local::map`.
#![deny(unsafe_code)]

pub mod admin;
pub mod bandwidth_limiter;
pub mod block;
mod budget;
pub mod builder;
mod cache;
mod commands;
pub mod config;
mod effects;
pub mod entropy;
pub mod error;
pub mod filesystem;
pub mod fs;
pub mod metadata;
pub mod mount_table;
mod mounts;
mod namespace;
pub mod net;
pub mod read;
mod store_retry;
mod tasks;
pub mod token;
pub mod tree;
mod ufs_sync;
mod usage_reporter;
pub mod write;

/// The core types that appear in this crate's signatures, such as paths, IDs and file statuses.
pub use arustio_types as types;
pub use arustio_types::{ByteSize, ErrorKind, FsPath};
pub use builder::{Builder, connect};
pub use cache::hedge::HedgeStats;
pub use config::{ClientConfig, Verify};
pub use effects::WaitNotifier;
pub use effects::pending::RecoveryScanState;
pub use error::{FsError, Result};
pub use filesystem::ArustioFileSystem;
pub use fs::{
    Committed, CreateOptions, DeleteOptions, DeleteSummary, FileLocation, FileReader, FileSystem,
    FileWriter, FreeSummary, LeaseHolder, ListOptions, LoadEvent, LoadOptions, LoadedFile,
    MkdirOptions, MountCheck, MountOutcome, MountRequest, NodeShare, ObjectsMove, OpenOptions,
    PathConfView, PendingItem, PendingKind, PendingReport, ReadStats, RenameOptions, RenameSummary,
    StatOptions, SyncFinding, SyncOptions, SyncSummary, UnmountSummary, Usage, UsageOptions,
    WriteStats,
};
pub use read::sequential::SequentialReader;
pub use write::sequential::SequentialWriter;
