//! How users who are not administrators access a mount's store.
//!
//! A reader gets presigned URLs, and a server refreshes metadata on its behalf. A writer gets a
//! credential from a server, which is temporary unless the mount shares its own.

use std::time::Duration;

use crate::id::MountId;
use crate::meta::credential::SecretOptions;
use crate::meta::status::FileStatus;
use crate::meta::sync::{SyncInstant, SyncSince};
use crate::path::FsPath;
use crate::time::Timestamp;

/// How the caller of [`Query::OpenMount`](super::Query::OpenMount) accesses the mount's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StoreAccessMode {
    /// With the secrets in the response, or with its own credentials if there are none.
    #[default]
    Direct,
    /// With an [`IssuedCredential`], which it requests separately.
    Issued,
    /// Without a credential. It cannot list or change the store.
    Reader,
}

/// The credential that the writers of a mount use, unless they are administrators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteAccess {
    /// A temporary credential that is limited to the mount's prefix.
    Temporary,
    /// The mount's own credential, which a writer can keep after its grant is revoked.
    MountCredentials,
    /// The writer's own credential, because the mount has none and servers issue none.
    OwnCredentials,
}

/// A store credential that a server has issued to a writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCredential {
    /// The secret options with which to open the store.
    pub secrets: SecretOptions,
    /// A number by which the writer names this credential if the store rejects it.
    pub serial: u64,
    /// The time after which to request a new credential. This one stays valid for longer.
    pub renew_after: Duration,
}

/// A URL with which anyone can read one version of one object. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("PresignedRead {{ .. }}")]
pub struct PresignedRead {
    /// The URL, which is a secret.
    pub url: String,
    /// How long the URL is valid, from the time of signing.
    pub valid_for: Duration,
}

/// A reader's request that a server refresh metadata from the store.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RefreshRequest {
    /// A random number. The reader repeats the request with the same number until it has finished.
    pub id: u64,
    /// The mount that contains `path`. Nothing outside this mount is refreshed.
    pub mount: MountId,
    /// The file or directory to refresh.
    pub path: FsPath,
    /// What to refresh.
    pub scope: RefreshScope,
    /// The context of the refresh.
    pub hint: ListingHint,
}

/// What a caller knows about a listing that makes its sync cheaper.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct ListingHint {
    /// If the listing is part of a walk of a whole tree, the depth of that tree's root.
    pub walk_depth: Option<usize>,
    /// Only the entries whose names start with this have to be fresh.
    pub name_prefix: String,
    /// The time since the listing started.
    pub elapsed: Duration,
    /// For a listing or a lookup that has to be current, its start.
    pub since: Option<SyncSince>,
    /// Only the entries whose names sort after this one have to be fresh.
    pub start_after: String,
    /// The number of store pages after which the sync of a directory stops.
    pub max_pages: Option<usize>,
}

/// The metadata that a [`RefreshRequest`] covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefreshScope {
    /// The entry itself, unless its metadata is recent enough or the store is down.
    ExpiredEntry,
    /// The entry itself, regardless of the age of its metadata.
    Entry,
    /// Whether the file is a symbolic link. Up to this many following files are checked too.
    Link(u32),
    /// The file's headers if they are unknown, and the entry itself if its metadata has expired. For a
    /// directory whose time is unknown, only that time.
    Headers,
    /// Like `ExpiredEntry`, for a caller that needs a file. An unknown one takes only a `HEAD`.
    File,
    /// The directory's entries, unless it was listed within this time.
    Directory(Duration),
    /// Everything under the directory, unless the directory was listed within this time.
    Tree(Duration),
    /// One page of the keys under the directory. The hint's prefix and start are relative to it, and
    /// may have slashes.
    Keys {
        /// The maximum number of keys and common prefixes.
        limit: usize,
        /// Whether the page has keys of any depth, if the store can list those.
        is_recursive: bool,
    },
}

/// What one page of a store listing has synced. Keys are relative to the listed directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncedKeys {
    /// The last key or common prefix that the page covers, or `None` if no more follow.
    pub end: Option<String>,
    /// Whether the page covers the subdirectories too.
    pub is_recursive: bool,
    /// The subdirectories that it does not cover, because they have changed during the request.
    pub deferred: Vec<FsPath>,
    /// The keys that the namespace cannot have.
    pub unusable: Vec<UnusableKey>,
}

/// A key that is not a valid path, or that a directory of the same name hides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusableKey {
    /// The key or the common prefix.
    pub key: String,
    /// The object, or `None` for a common prefix.
    pub object: Option<UnusableObject>,
}

/// What a listing reports about the object of an [`UnusableKey`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusableObject {
    /// The size in bytes.
    pub size: u64,
    /// The entity tag, without quotes.
    pub etag: String,
    /// The time of the last write.
    pub modified: Timestamp,
}

/// The result of a [`RefreshRequest`]. The counts are zero unless a directory was listed.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct RefreshReport {
    /// Whether the path may now exist in the mount.
    pub exists: bool,
    /// The number of entries that were added.
    pub added: u64,
    /// The number of files whose content changed.
    pub changed: u64,
    /// The number of entries that were removed.
    pub removed: u64,
    /// The number of directories that were listed.
    pub directories: u64,
    /// The number of keys that are not valid paths.
    pub unusable: u64,
    /// The status of a path that the namespace lacked, with its headers if they are known.
    pub status: Option<Box<FileStatus>>,
    /// What a [`RefreshScope::Keys`] covers. If the sync of a directory has stopped early, the end is
    /// the first name that it does not cover.
    pub keys: Option<SyncedKeys>,
    /// For a listing that has to be current, its start on the leader's clock.
    pub since: Option<SyncInstant>,
}
