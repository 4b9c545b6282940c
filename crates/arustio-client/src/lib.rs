//! The client library of Arustio, a distributed file system with one namespace over object stores
//! and a shared block cache.
//!
//! ```no_run
//! #[tokio::main]
//! async fn main() -> arustio_client::Result<()> {
//!     let fs = arustio_client::connect("127.0.0.1:7411").await?;
//!     fs.write("/data/greeting", "hello").await?;
//!     assert_eq!(fs.read_to_string("/data/greeting").await?, "hello");
//!     fs.close().await
//! }
//! ```
//!
//! - [`Client`] has one-call methods that are named as in `tokio::fs`. Create one with [`connect`],
//!   or with a [`Builder`] to change its [settings](config).
//! - [`FileSystem`] has the same operations with options. [`MountControl`], [`CacheControl`] and
//!   [`RecoveryControl`] manage mounts, the cache and unfinished operations.
//! - [`blocking`] is for programs that are not async.
//! - Every operation returns an [`FsError`], whose [`ErrorKind`] determines how to handle it.
//!
//! A client resolves paths through the metadata service and transfers data itself. It reads from
//! the *block nodes*, which cache file contents, and falls back to the *store*: the bucket or
//! directory behind a mount. It writes through to the store. It holds no authoritative state, so
//! dropping it at any point loses no acknowledged change.
//!
//! # Guarantees
//!
//! - A reader returns bytes of a single version of a file, or fails with [`ErrorKind::Stale`].
//! - A file appears atomically when it is committed, and is in the store by then.
//! - Changes through Arustio are linearizable. Changes that other applications make directly in a
//!   store become visible within the path's `sync.interval`.
//!
//! `docs/semantics.md` in the source repository states all guarantees and their limits.
//!
//! # Cancellation
//!
//! Dropping a future, for example in a timeout or a `select!`, stops everything that the call has not
//! *proposed* yet, including a wait for another writer. A change is proposed when its command is
//! sent to the metadata service, or for a write, when its final request is sent to the store. A write
//! that is dropped earlier is aborted.
//!
//! A proposal that was already sent is completed in the background if it is accepted, and abandoned
//! if it is rejected. Either way, it is ordered before every later call of the same client, or of a
//! clone, at, above or below its paths. A canceled change may thus have taken effect, which a later
//! lookup shows, but it never overwrites a later one. If the store does not respond to a final
//! request, later calls on that file wait until the request has expired, which can take over a minute.
//!
//! A future that is kept but no longer polled is not canceled, and its call may still take effect.
//! It delays no other call, except that an unfinished write holds its own path.
//!
//! # Runtimes and threads
//!
//! Clients do their work on their own threads, one per core and at most eight, which all clients of a
//! process share. Any executor can poll their futures, and the caller's runtime can be blocked, idle
//! or shut down without affecting them. The threads exit when the last client is closed or dropped.
//! An exiting process aborts its open writers, and waits up to five seconds for that and for its
//! canceled changes. A client does not survive a `fork`: connect again in the child.
//!
//! # Cargo features
//!
//! S3 and directories are always supported.
//!
//! - `azure`, `gcs` and `hf` (enabled by default): Azure Blob Storage, Google Cloud Storage and the
//!   Hugging Face Hub. Without its feature, a call that needs such a store fails with `Unsupported`.
//! - `object-store`: the module `object_store`, which implements the trait of that crate.
//!
//! The crate `arustio-admin` administers a cluster, and `arustio-tree` copies and mirrors trees.
//!
//! # Platform support
//!
//! The crate is tested on Linux. It also compiles for macOS, but is not tested there. On macOS,
//! blocks of a node on the same host are read through sockets instead of shared file descriptors.
//! Windows is not supported.
#![forbid(unsafe_code)]
#![warn(unnameable_types)]

mod base_services;
pub mod blocking;
mod client;
mod control;
mod effects;
pub mod key_order;
mod load;
mod namespace;
#[cfg(feature = "object-store")]
pub mod object_store;
mod read;
mod store_copy;
mod sync;
mod walks;
mod write;

pub use arustio_block_client::location::CachedRange;
pub use arustio_block_client::location::{FileLocation, NodeShare};
#[doc(inline)]
pub use arustio_client_core::config;
pub use arustio_client_core::error::{FsError, Result};
pub use arustio_client_core::fs::{
    Committed, Copied, CopyCallback, CreateOptions, DeleteOptions, DeleteSummary, FileCopyOptions,
    FileReader, FileSystem, FileWriter, FirstRead, Freshness, ListOptions, MkdirOptions,
    ObjectsMove, OpenOptions, Precondition, ReadStats, RenameCallback, RenameOptions,
    RenameProgress, RenameSummary, SequentialReader, SequentialWriter, StatOptions, SyncFinding,
    Usage, UsageOptions, WriteStats,
};
pub use arustio_client_core::fs::{DeleteCondition, DeleteOutcome, DeleteTarget};
#[doc(hidden)]
pub use arustio_client_core::fs::{LookupUse, ReadStart};
pub use arustio_meta_client::PathConfView;
pub use arustio_meta_client::identity::CallerIdentity;
pub use arustio_meta_client::lease::LeaseHolder;
pub use arustio_meta_client::s3_keys::{
    IssuedS3Key, ResolvedS3Key, S3EndpointInfo, S3KeyControl, S3KeyInfo, S3KeyOptions, S3KeyOwners,
};
#[doc(hidden)]
pub use arustio_proto::convert::{pack_entry, unpack_entry};
/// The core types that appear in this crate's signatures, such as paths, IDs and file statuses.
pub use arustio_types as types;
pub use arustio_types::meta::command::{AttributeChange, Principal};
pub use arustio_types::meta::effect::HeldDecision;
pub use arustio_types::meta::pin::{Pin, PinStatus};
pub use arustio_types::meta::{FileKind, FileRef, FileStatus, Guard};
pub use arustio_types::{ByteSize, ErrorKind, FsPath, InvalidHeaders, InvalidPath, ObjectHeaders};
pub use arustio_types::{ChecksumAlgorithm, Encryption, ObjectChecksum, StorageAttributes};
pub use arustio_ufs::registry::Environment;
pub use arustio_ufs::uri::UfsUri;
pub use arustio_ufs::{ObjectTags, PartInfo, StorageOptions};
pub use bytes::Bytes;
pub use client::builder::{Builder, connect};
pub use client::loader::NodeLoader;
pub use client::{Client, ReadDir};
pub use config::{ClientConfig, ClientKind, Verify};
pub use control::fuse_support::{FailedPublishes, FuseSupport, LockGrant, LockLease, WalkVisit};
pub use control::{
    CacheControl, FreeSummary, LoadEvent, LoadOptions, LoadedFile, MountCheck, MountControl,
    MountOutcome, MountRequest, MultipartControl, PendingItem, PendingKind, PendingReport,
    PinOptions, RecoveryControl, Shard, SyncOptions, SyncSummary, UnmountSummary, UploadInfo,
    UploadOptions,
};
pub use control::{Explanation, ReadCost};
pub use effects::progress::EffectProgress;
pub use effects::{RecoveryScanState, WaitNotifier};
pub use load::repair::{CacheRepair, LostBlocks};
pub use sync::found::FoundEntry;

/// Runs the examples of the README as doc tests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
