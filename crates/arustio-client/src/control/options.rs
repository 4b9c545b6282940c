//! The options and results of the control traits.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use arustio_client_core::error::FsError;
use arustio_client_core::setters;
use arustio_types::FsPath;
use arustio_types::meta::effect::MoveProgress;
use arustio_types::meta::mount::{MountCapabilities, MountEntry};

use super::shard::Shard;

/// The result of one attempt to complete the unfinished writes and store operations that no client
/// is executing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingReport {
    /// The number of pending operations that were examined.
    pub seen: usize,
    /// The number of operations that this client took over and completed.
    pub finished: usize,
    /// A one-line error message for each operation that this client took over but could not
    /// complete.
    pub failed: Vec<String>,
    /// The files that a rename could not move, because another application replaced or deleted
    /// their objects first. They are not counted in the other fields, and stay listed until they
    /// are passed to [`dismiss_lost_files`](crate::RecoveryControl::dismiss_lost_files).
    pub lost: Vec<PendingItem>,
    /// The paths that [`undo_pending`](crate::RecoveryControl::undo_pending) restored, in order.
    pub restored: Vec<FsPath>,
}

/// A store to mount and its mount point. The URI and options are validated when the request is
/// used.
#[derive(Clone)]
#[non_exhaustive]
pub struct MountRequest {
    /// The mount point in the namespace.
    pub path: FsPath,
    /// The URI of the store, such as `s3a://bucket/prefix`.
    pub uri: String,
    /// The store's options, keyed by their canonical names or aliases. Secrets are in plain text;
    /// the `Debug` output omits all values.
    pub options: BTreeMap<String, String>,
    /// Whether the mount rejects all changes.
    pub readonly: bool,
    /// What a probe of the store would find. If it is set, a new mount sends no probe.
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    pub known_capabilities: Option<MountCapabilities>,
}

impl MountRequest {
    /// Creates a request for a writable mount with no options.
    pub fn new(path: FsPath, uri: impl Into<String>) -> Self {
        Self {
            path,
            uri: uri.into(),
            options: BTreeMap::new(),
            readonly: false,
            #[cfg(feature = "testing")]
            known_capabilities: None,
        }
    }

    /// Sets a store option, given by its canonical name or an alias.
    #[must_use]
    pub fn option(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.options.insert(name.into(), value.into());
        self
    }

    /// Sets whether the mount rejects all changes.
    #[must_use]
    pub fn readonly(mut self, readonly: bool) -> Self {
        self.readonly = readonly;
        self
    }
}

impl std::fmt::Debug for MountRequest {
    // Option values may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MountRequest")
            .field("path", &self.path)
            .field("uri", &self.uri)
            .field("options", &self.options.keys().collect::<Vec<_>>())
            .field("readonly", &self.readonly)
            .finish()
    }
}

/// The result of creating or updating a mount.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct MountOutcome {
    /// The current record of the mount, without its credentials.
    pub entry: MountEntry,
    /// Whether the mount already existed with the same URI and options.
    pub already_mounted: bool,
    /// Whether this call has mounted a prefix of an object store and found no objects under it, as
    /// with a mistyped prefix.
    pub is_prefix_empty: bool,
}

/// The result of probing a store with [`MountControl::check_mount`](crate::MountControl::check_mount).
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the check may have a `failure`"]
pub struct MountCheck {
    /// The canonical URI of the store.
    pub uri: String,
    /// The features that the store was found to support.
    pub capabilities: MountCapabilities,
    /// A one-line description of each check that was run, in order.
    pub checks: Vec<String>,
    /// The error of the check that failed, if any. The capabilities are then incomplete.
    pub failure: Option<FsError>,
}

/// The result of [`MountControl::unmount`](crate::MountControl::unmount).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnmountSummary {
    /// A one-line description of each pending operation that a forced unmount abandoned.
    pub abandoned: Vec<String>,
}

/// Options for [`MountControl::sync`](crate::MountControl::sync).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SyncOptions {
    /// Syncs the whole tree instead of only the directory's direct entries. Default: `false`.
    pub recursive: bool,
}

setters!(SyncOptions { recursive: bool });

/// The changes that a sync found in the store and applied to the namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyncSummary {
    /// The number of entries that were added.
    pub added: u64,
    /// The number of files whose content changed.
    pub changed: u64,
    /// The number of entries that were removed.
    pub removed: u64,
    /// The number of directories that were listed.
    pub directories: u64,
    /// The number of store keys that are not valid paths. `sync --report` lists them.
    pub unusable: u64,
}

/// An unfinished write, a pending store operation or a lost file, as listed by
/// [`RecoveryControl::pending`](crate::RecoveryControl::pending).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingItem {
    /// The kind of the item.
    pub kind: PendingKind,
    /// The ID of the [`Intent`](arustio_types::meta::intent::Intent) or
    /// [`Effect`](arustio_types::meta::effect::Effect).
    pub id: u64,
    /// The affected path, or the store key if the path is not known.
    pub subject: String,
    /// A one-line, human-readable description of the item.
    pub description: String,
    /// The time since the item was recorded.
    pub age: Duration,
    /// The store's error from the most recent failed attempt, if any.
    pub last_error: Option<String>,
    /// For the move of one object, its size and how much of it has been copied.
    pub progress: Option<MoveProgress>,
}

impl PendingItem {
    /// Creates an item without a description, age or error, for the tests of other crates.
    #[doc(hidden)]
    pub fn new(kind: PendingKind, id: u64, subject: &str) -> Self {
        Self {
            kind,
            id,
            subject: subject.to_owned(),
            description: String::new(),
            age: Duration::ZERO,
            last_error: None,
            progress: None,
        }
    }
}

/// The kind of a [`PendingItem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PendingKind {
    /// A write that was started but has not been committed or aborted yet.
    Intent,
    /// A change that was applied to the namespace but not yet to the store, such as deleting or
    /// moving objects.
    Effect,
    /// A delete or move from a restored backup. It is not executed, and blocks changes of its paths,
    /// until it is passed to [`decide_held`](crate::RecoveryControl::decide_held).
    Held,
    /// A report that a rename returned success but could not move a file's object, because another
    /// application replaced or deleted the object first. The report blocks no operation, and is
    /// listed until [`dismiss_lost_files`](crate::RecoveryControl::dismiss_lost_files) removes it.
    LostFile,
}

impl PendingKind {
    /// Returns the kind's name for display: `intent`, `effect`, `held` or `lost`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Intent => "intent",
            Self::Effect => "effect",
            Self::Held => "held",
            Self::LostFile => "lost",
        }
    }
}

/// The result of evicting files from the cache with [`CacheControl::free`](crate::CacheControl::free).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FreeSummary {
    /// The number of files whose blocks were evicted.
    pub files: u64,
    /// The number of bytes of those files that block nodes reported as cached just before the
    /// eviction.
    pub bytes: u64,
    /// The number of block nodes that could not be reached.
    pub unreachable: u64,
}

/// Options for prefetching files into the cache with [`CacheControl::load`](crate::CacheControl::load).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoadOptions {
    /// The number of block nodes that cache each block, from 1 to 8. The default, `None`, uses
    /// the path's `cache.replicas`.
    pub replicas: Option<usize>,
    /// Reads the cached data back to verify its checksums, and checks the file's version against
    /// the store. Missing or corrupt data is loaded once more. Default: `false`.
    pub verify: bool,
    /// The maximum rate of reads from stores, in bytes per second. The default, `None`, is
    /// unlimited.
    pub bandwidth: Option<NonZeroU64>,
    /// Loads only the files of this shard. The default, `None`, loads all files.
    pub shard: Option<Shard>,
}

setters!(LoadOptions {
    replicas: impl Into<Option<usize>>,
    verify: bool,
    bandwidth: impl Into<Option<NonZeroU64>>,
    shard: impl Into<Option<Shard>>,
});

/// Options for [`CacheControl::pin`](crate::CacheControl::pin).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PinOptions {
    /// How long the pin lasts. With the default, `None`, it lasts until it is removed.
    pub ttl: Option<Duration>,
}

setters!(PinOptions {
    ttl: impl Into<Option<Duration>>,
});

/// A progress event of [`CacheControl::load`](crate::CacheControl::load).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum LoadEvent {
    /// The load has started.
    Started {
        /// The number of nodes that each block is cached on. It is lower than requested if too few
        /// nodes accept blocks.
        replicas: usize,
    },
    /// The number of bytes that were loaded, or found to be cached already, since the previous
    /// `Bytes` event.
    Bytes(u64),
    /// The store's rate limit is exceeded, and the load continues after this delay.
    RateLimited(Duration),
    /// A file has finished loading, successfully or not.
    File(LoadedFile),
}

/// The result of loading one file into the cache.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LoadedFile {
    /// The path of the file.
    pub path: FsPath,
    /// The size of the file, in bytes.
    pub size: u64,
    /// The number of bytes that were already cached, or that another client fetched during the
    /// load.
    pub cache_bytes: u64,
    /// The number of bytes that were read from the store.
    pub ufs_bytes: u64,
    /// The number of requests that were sent to the store.
    pub ufs_requests: u64,
    /// The error that kept all or part of the file from being cached, or `None` on success.
    pub error: Option<FsError>,
}
