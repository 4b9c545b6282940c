//! The options and results of [`FileSystem`](crate::fs::FileSystem) methods.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::mount::WriteType;
use arustio_types::meta::store_access::ListingHint;
use arustio_types::meta::{Consistency, FileStatus, Guard};
use arustio_types::{BlockSize, ContentId, ContentMd5, ErrorKind, FileId, FsPath, ObjectHeaders};
use arustio_ufs::{ObjectTags, PartInfo, StorageOptions};

use super::read_start::ReadStart;
use crate::error::FsError;
use crate::setters;

/// How current the metadata in a result has to be. The variants are in ascending order of that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Freshness {
    /// Any metadata server may respond from its local state, however stale it is. The store is not
    /// checked, even for a path that has not been loaded yet.
    StaleOk,
    /// Checks the store if the metadata is older than `sync.interval`, which is a minute unless it is
    /// set. A large working set, an outage of the store and `names.ttl` extend that bound.
    Recent,
    /// Reflects every change that the store had when the call started. The bound of `Recent` applies
    /// instead if `sync.interval` is set, to a file in bulk use, and to a known entry during an outage.
    #[default]
    Normal,
    /// Like `Normal`, but only an explicit `sync.interval` allows an older result. Use it if a change
    /// depends on the result. A listing ignores that setting too.
    Strict,
    /// Checks the store now, regardless of `sync.interval`.
    Refresh,
}

impl Freshness {
    /// Returns the consistency that metadata queries need.
    #[doc(hidden)]
    pub fn consistency(self) -> Consistency {
        match self {
            Self::StaleOk => Consistency::Stale,
            Self::Recent | Self::Normal | Self::Strict | Self::Refresh => Consistency::Linearizable,
        }
    }
}

/// The purpose of a lookup, which determines the entries that [`Freshness::Normal`] checks.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LookupUse {
    /// Every entry is checked.
    #[default]
    Stat,
    /// The file also counts toward bulk use.
    Open,
    /// The caller reads ranges in the middle of the file, so a recent check suffices.
    MiddleRanges,
    /// The kernel resolves a path. Of the known entries, only empty files are checked.
    Component,
    /// A directory is about to be listed, which checks it.
    Listing,
}

/// The bytes that a caller reads immediately after it has opened a file. If the namespace lacks the
/// file, one `GET` then finds it and serves that read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FirstRead {
    /// No bytes are known to be needed, so a `HEAD` finds the file.
    #[default]
    Unknown,
    /// The whole file.
    Whole,
    /// A byte range, which may extend past the end of the file.
    Range {
        /// The offset of the first byte.
        start: u64,
        /// The offset after the last byte.
        end: u64,
    },
    /// This many bytes at the end of the file.
    Suffix(u64),
}

/// Options for [`FileSystem::open_with`](crate::fs::FileSystem::open_with). The default opens the current version
/// of the file.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct OpenOptions {
    /// How current the opened version has to be. Default: [`Freshness::Normal`].
    pub freshness: Freshness,
    /// Opens exactly the version described by this status from an earlier `stat`, without another
    /// lookup. A read fails with `Stale` if that version no longer exists. Default: `None`.
    pub version: Option<Arc<FileStatus>>,
    /// Includes [`FileStatus::headers`] in the reader's status, as
    /// [`StatOptions::resolve_headers`] does. With `version`, the call fails with `Stale` if that
    /// status has no headers and the file has changed since. Default: `false`.
    pub resolve_headers: bool,
    /// Makes the first read confirm that the store still has the opened version, unless the file
    /// is fully cached. Later reads then cannot fail because of a replacement that preceded the
    /// open. A read from the store is its own confirmation, and any other costs one `HEAD`. An
    /// empty read only confirms the version. From [`Freshness::Strict`] on, a fully cached file is
    /// confirmed too. Default: `false`.
    pub revalidate: bool,
    /// The bytes that the caller is about to read. If they are specified, or with `revalidate`, the
    /// first read checks the store in place of the open, so read before you request the reader's status.
    /// Default: [`FirstRead::Unknown`].
    pub first_read: FirstRead,
    /// Follows symbolic links, as [`StatOptions::follow_links`] does. A link that is known only from
    /// a listing is recognized by the first read, so read before you request the reader's status.
    /// It has no effect with `version`. Default: `false`.
    pub follow_links: bool,
    /// With `version`, makes the first read fail with `Stale` unless an open would return that version.
    #[doc(hidden)]
    pub checks_version: bool,
}

setters!(OpenOptions {
    follow_links: bool,
    freshness: Freshness,
    revalidate: bool,
    resolve_headers: bool,
    first_read: FirstRead,
    version: impl Into<Option<Arc<FileStatus>>>,
});

/// Options for [`FileSystem::create_with`](crate::fs::FileSystem::create_with). The default creates a new file in
/// an existing directory and fails if the path exists.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct CreateOptions {
    /// What the path must contain for the write to succeed. Default: [`Precondition::Absent`].
    pub precondition: Precondition,
    /// Reserves the name of a new file until the write ends, and fails immediately with
    /// `AlreadyExists` if another writer has reserved it or is committing it. A lock file needs this.
    /// If `false` (the default), several writers can open the path, and the first to commit succeeds.
    pub no_wait: bool,
    /// Declares that a write with [`Precondition::Version`] does not start with the bytes of that
    /// version. The file then loses its `Content-Encoding`, unless that and the new data are both
    /// gzip. Default: `false`.
    pub rewrite: bool,
    /// Creates missing parent directories. Default: `false`.
    pub parents: bool,
    /// The write type, which determines whether the data is also cached. `None` uses the path's
    /// setting.
    pub write_type: Option<WriteType>,
    /// The block size with which the file is cached. `None` uses the path's setting.
    pub block_size: Option<BlockSize>,
    /// The expected size of the file in bytes, if known. A large file is then uploaded in parts of
    /// equal size, which some stores require. This is only a hint: the write also succeeds if the
    /// actual size differs.
    ///
    /// With a length of at most `write.part`, the data should be ready: the write blocks other changes
    /// of its path from the start, for up to a second.
    pub length: Option<u64>,
    /// The permission bits of a new file, such as `0o644`. A file that is replaced keeps its mode.
    pub mode: Option<u32>,
    /// The attributes to set on the file when the write is committed. Crash recovery sets them too,
    /// except for the modification time, which defaults to the time of the commit. An existing file
    /// keeps its mode, owner and group unless they are set here. For a new file, `mode` takes
    /// precedence, and [`FileWriter::set_attributes`](crate::fs::FileWriter::set_attributes) takes
    /// precedence over both options.
    pub attributes: AttributeChange,
    /// The file id for the new version. Two kinds of id are accepted:
    /// - A random id from [`FileId::MINTED`], the range that writers may choose from.
    /// - The id of the version in [`Precondition::Version`], if the write only appends to that
    ///   version. It is ignored if the new version is shorter.
    ///
    /// In every other case, including `None`, the file gets a fresh id.
    pub id: Option<FileId>,
    /// The MD5 of the data, which becomes the file's [ETag](FileStatus::etag) unless the store
    /// returns one of that form. It is not verified. Default: `None`.
    pub md5: Option<ContentMd5>,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not.
    pub guards: Vec<Guard>,
    /// The HTTP headers and user metadata of the new version. They replace all headers and tags of
    /// an existing object, even in an edit. The call fails with `InvalidArgument` unless they pass
    /// [`ObjectHeaders::validate`]. Ignored for a symbolic link.
    ///
    /// With `None`, an edit keeps the old headers. Any other write to S3 gets a content type from
    /// the file's extension.
    pub headers: Option<ObjectHeaders>,
    /// The tags of the object. With any, the call fails with `Unsupported` outside S3 stores. With
    /// `None`, only an edit that keeps the headers has tags.
    pub tags: Option<ObjectTags>,
    /// The encryption, storage class and checksum of the object. An encryption, or another class than
    /// `STANDARD`, fails with `Unsupported` outside S3 stores.
    pub storage: StorageOptions,
    /// For the completion of a multipart upload: the parts that `list_parts` or `upload_part` have
    /// returned for it, in ascending order. They save a listing.
    #[doc(hidden)]
    pub stored_parts: Option<Arc<[PartInfo]>>,
    #[doc(hidden)]
    pub keep_claim: bool,
    /// With [`Precondition::Any`], also replaces a version that was published during the write.
    #[doc(hidden)]
    pub last_wins: bool,
}

impl CreateOptions {
    /// Claims the path for the whole write, and not only for its final request.
    #[doc(hidden)]
    #[must_use]
    pub fn keep_claim(mut self) -> Self {
        self.keep_claim = true;
        self
    }
}

setters!(CreateOptions {
    precondition: Precondition,
    no_wait: bool,
    rewrite: bool,
    parents: bool,
    write_type: impl Into<Option<WriteType>>,
    block_size: impl Into<Option<BlockSize>>,
    length: impl Into<Option<u64>>,
    mode: impl Into<Option<u32>>,
    attributes: AttributeChange,
    id: impl Into<Option<FileId>>,
    md5: impl Into<Option<ContentMd5>>,
    headers: impl Into<Option<ObjectHeaders>>,
    tags: impl Into<Option<ObjectTags>>,
    storage: StorageOptions,
    guards: Vec<Guard>,
});

/// What a path must contain for a write to succeed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Precondition {
    /// The file must not exist. Otherwise the write fails with `AlreadyExists`.
    #[default]
    Absent,
    /// The write creates the file, or replaces any version of it.
    Any,
    /// The file must have this content ID. Otherwise the write fails with `Conflict`. Such a write
    /// is an *edit*: the new object keeps the HTTP headers, user metadata and tags of the old one.
    Version(ContentId),
}

impl Precondition {
    /// Returns [`Any`](Self::Any) if `overwrite` is `true`, and otherwise [`Absent`](Self::Absent).
    pub fn overwrite_if(overwrite: bool) -> Self {
        if overwrite { Self::Any } else { Self::Absent }
    }

    /// Returns the precondition that the file is still the version in `status`. If `status` has no
    /// content ID, as for a directory, the result is [`Any`](Self::Any).
    pub fn version_of(status: &FileStatus) -> Self {
        status.content_id().map_or(Self::Any, Self::Version)
    }

    /// Returns the content ID that the file must have, if the write is an edit.
    #[doc(hidden)]
    pub fn version(self) -> Option<ContentId> {
        match self {
            Self::Version(content) => Some(content),
            Self::Absent | Self::Any => None,
        }
    }
}

/// Options for [`FileSystem::stat`](crate::fs::FileSystem::stat). All flags default to `false`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct StatOptions {
    /// How current the status has to be. Default: [`Freshness::Normal`].
    pub freshness: Freshness,
    /// If `true`, and the file may be a symbolic link ([`FileStatus::maybe_link`]), checks the
    /// store so that the status of a link includes its target. The check is one `GET` request,
    /// which is sent even with `StaleOk` and whose result all clients share. Afterward,
    /// `maybe_link` is still set only if the store no longer has the listed version and a write to
    /// the path is pending.
    pub resolve_link: bool,
    /// If `true`, and the path is a directory whose [time is unknown](FileStatus::time_unknown),
    /// fetches the time of its first object. That is one `LIST` request, whose result all clients
    /// share. The time stays unknown with `StaleOk`, or if the request fails.
    pub resolve_time: bool,
    /// Follows symbolic links in every component, and returns the status and the path of the entry
    /// that they lead to. Fails with `PermissionDenied` if a link leads out of its mount, and with
    /// `InvalidPath` for a [loop](FsError::is_link_loop). Implies `resolve_link`.
    pub follow_links: bool,
    /// Sets [`FileStatus::headers`] if the path is a file. For an object that is known only from a
    /// listing, this takes one `HEAD` request, which is sent even with `StaleOk` and whose result
    /// all clients share.
    pub resolve_headers: bool,
    /// With `resolve_headers`, also sends that `HEAD` if the headers come from a response that cannot
    /// show the checksum, unless the store is down.
    pub resolve_checksum: bool,
    /// Saves the `HEAD` for a caller that resolves the status again after it has read the file,
    /// since a read from the store returns the same information. `resolve_headers` then returns
    /// only headers that are already known, and `resolve_link` may leave `maybe_link` set if the
    /// store is down.
    pub defer_to_read: bool,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not. `names.ttl` does not apply to a request with guards.
    pub guards: Vec<Guard>,
    /// Applies `names.ttl` despite the `guards`, for a lookup on which no change depends.
    #[doc(hidden)]
    pub guards_accept_ttl: bool,
    #[doc(hidden)]
    pub usage: LookupUse,
    /// Leaves the check of a known file to its first read, which may be a request to the store anyway.
    #[doc(hidden)]
    pub defers_check: bool,
}

setters!(StatOptions {
    freshness: Freshness,
    defer_to_read: bool,
    resolve_link: bool,
    resolve_time: bool,
    follow_links: bool,
    resolve_headers: bool,
    resolve_checksum: bool,
    guards: Vec<Guard>,
});

/// Options for [`FileSystem::list`](crate::fs::FileSystem::list). The default lists all direct entries
/// of the directory.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ListOptions {
    /// Lists all descendants, each directory before its entries.
    pub recursive: bool,
    /// How current the entries have to be. Default: [`Freshness::Normal`], with which the listing has
    /// everything that was in the store when it started, or fails, unless `sync.interval` is set.
    pub freshness: Freshness,
    /// In a recursive listing, returns nested mount points but not their contents.
    pub skip_mounts: bool,
    /// Returns only entries whose name sorts after this one. Fails with `InvalidArgument` in a
    /// recursive listing.
    pub start_after: Option<String>,
    /// With an explicit `sync.interval`, starts listing the store at `start_after` instead of at the
    /// first key, if the directory has never been loaded completely. One page then costs the same
    /// anywhere in a large directory, but the listing does not count as a sync of the directory.
    pub seek_in_store: bool,
    /// For a call that continues an earlier listing, the time since that listing started. With an
    /// explicit `sync.interval`, metadata
    /// that was fresh then or later is not synced again, so reading a large directory in several
    /// calls does not list it in the store for each of them.
    pub elapsed: Duration,
    /// Paths that must still resolve to given file ids. They are checked for every page, and the
    /// listing ends with `Moved` if a check fails. If there is at least one guard, the listed
    /// directory must also keep its id.
    pub guards: Vec<Guard>,
    /// Identifies the calling thread or task. If it lists directories below one that it has listed, these
    /// calls form a *walk*, which counts as one listing and needs far fewer store requests. A repeated
    /// directory or a pause of a second ends the walk. Default: `None`, for a listing of its own.
    pub walker: Option<u64>,
    #[doc(hidden)]
    pub hint: ListingHint,
    /// Fetches each of the first store pages only after the consumer has read all earlier entries.
    #[doc(hidden)]
    pub on_demand: bool,
    /// The start of the call that this listing is a part of. By default, it has its own.
    #[doc(hidden)]
    pub start: Option<ReadStart>,
}

impl ListOptions {
    /// Sets [`walker`](Self::walker) to the current Tokio task, or else to the current thread.
    #[must_use]
    pub fn walk_in_caller(self) -> Self {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        self.walker(match tokio::task::try_id() {
            Some(task) => hasher.hash_one((0, task)),
            None => hasher.hash_one((1, std::thread::current().id())),
        })
    }
}

setters!(ListOptions {
    recursive: bool,
    freshness: Freshness,
    skip_mounts: bool,
    start_after: impl Into<Option<String>>,
    seek_in_store: bool, elapsed: Duration, walker: impl Into<Option<u64>>,
    guards: Vec<Guard>,
});

/// Options for [`FileSystem::mkdir`](crate::fs::FileSystem::mkdir). All flags default to `false`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct MkdirOptions {
    /// Creates missing parent directories, like `mkdir -p`.
    pub parents: bool,
    /// Succeeds if the directory already exists, and leaves it unchanged.
    pub exist_ok: bool,
    /// Attributes that override the defaults of the new directory. Parent directories that are
    /// created get the defaults.
    pub attributes: AttributeChange,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not.
    pub guards: Vec<Guard>,
    /// Set by a FUSE mount, whose kernel has just looked up the path. If that has probed the store,
    /// the probe is not repeated. The new directory counts as listed.
    #[doc(hidden)]
    pub after_lookup: bool,
}

setters!(MkdirOptions {
    parents: bool,
    exist_ok: bool,
    attributes: AttributeChange,
    guards: Vec<Guard>,
});

/// Options for [`FileSystem::rename_with`](crate::fs::FileSystem::rename_with). All flags default to `false`.
#[derive(derive_more::Debug, Clone, Default)]
#[non_exhaustive]
pub struct RenameOptions {
    /// Replaces an existing file at the destination.
    pub replace: bool,
    /// Creates missing parent directories of the destination.
    pub parents: bool,
    /// When the objects in the store are moved, and by which process. By default they are moved
    /// before the call returns.
    pub objects: ObjectsMove,
    /// If `true`, `objects` applies only if both paths have `write.type=ASYNC_THROUGH`. Otherwise the
    /// objects move before the call returns.
    pub follow_write_type: bool,
    /// Shortens the wait for another client's unfinished write, or for the pending operation of a
    /// client that has stopped renewing its lease. The call then fails with a
    /// [busy](FsError::is_busy) error. By default, the client's `busy_timeout` applies.
    pub busy_timeout: Option<Duration>,
    /// Receives the progress of the objects that this call moves before it returns.
    #[debug(skip)]
    pub progress: Option<RenameCallback>,
    /// If `true`, and the rename leaves the source's parent directory empty, ensures that the
    /// parent has a directory marker (an empty object) in the store. Without a marker, the next
    /// sync would remove the empty directory.
    pub keep_parent: bool,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not.
    pub guards: Vec<Guard>,
    /// Set by a FUSE mount, whose kernel has just looked up both paths and found a file at the
    /// source. Each path then gets a `HEAD`, and no `LIST` for a new directory that would hide it.
    #[doc(hidden)]
    pub after_lookup: bool,
}

setters!(RenameOptions {
    replace: bool,
    parents: bool,
    objects: ObjectsMove,
    follow_write_type: bool,
    busy_timeout: impl Into<Option<Duration>>,
    progress: impl Into<Option<RenameCallback>>,
    keep_parent: bool,
    guards: Vec<Guard>,
});

/// A callback that receives what a rename has copied since the previous call. It runs on any thread,
/// and must not block.
pub type RenameCallback = Arc<dyn Fn(RenameProgress) + Send + Sync>;

/// One step of a rename's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RenameProgress {
    /// The number of objects that have reached their new key, including directory markers.
    pub objects: u64,
    /// The number of bytes that were copied, including those of unfinished objects.
    pub bytes: u64,
}

/// Selects when a rename moves the objects in the store. The namespace always changes immediately.
///
/// If a background move fails, the entry keeps its new path, and the move is listed with its error
/// by `pending`. Until the move ends, a program that writes the old keys directly destroys its files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ObjectsMove {
    /// This client moves the objects before the call returns. This is the default.
    #[default]
    BeforeReturn,
    /// A server moves the objects in the background. If no server can access the store, this client
    /// moves them before the call returns.
    ByServer,
    /// This client moves the objects in the background. Closing the client waits for that.
    ByClient,
}

/// The result of [`FileSystem::rename_with`](crate::fs::FileSystem::rename_with).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RenameSummary {
    /// `true` if a server is moving the objects in the background, so the store may not reflect the
    /// rename yet. This happens only with [`ObjectsMove::ByServer`].
    pub objects_pending: bool,
}

/// Options for [`FileSystem::delete`](crate::fs::FileSystem::delete). All flags default to `false`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DeleteOptions {
    /// Deletes a non-empty directory with all of its contents.
    pub recursive: bool,
    /// Removes the entry from the namespace only, and leaves its objects in the store.
    pub arustio_only: bool,
    /// If `true`, and the delete leaves the parent directory empty, ensures that the parent has a
    /// directory marker (an empty object) in the store. Without a marker, the next sync would
    /// remove the empty directory.
    pub keep_parent: bool,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not.
    pub guards: Vec<Guard>,
    /// Set by a FUSE mount, whose kernel has just looked up the path. A file without a guard is then
    /// deleted optimistically: the store is checked only if it rejects the recorded version. If a retry
    /// finds another version, the call fails with a [busy](FsError::is_busy) error and the file stays.
    #[doc(hidden)]
    pub after_lookup: bool,
    /// The version that the file must have. The request fails with `Moved` if it has another.
    #[doc(hidden)]
    pub version: Option<arustio_types::ObjectVersion>,
}

setters!(DeleteOptions {
    recursive: bool,
    arustio_only: bool,
    keep_parent: bool,
    guards: Vec<Guard>,
});

/// The result of [`FileSystem::delete`](crate::fs::FileSystem::delete).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeleteSummary {
    /// The number of entries that were removed from the namespace.
    pub entries: u64,
    /// The number of keys below the deleted directory that remain in the store because they are not
    /// valid paths.
    pub unusable: u64,
    /// The first 20 of the keys that the delete left in the store because they are not valid paths.
    /// `unusable` counts all of them.
    pub first_unusable: Vec<SyncFinding>,
}

impl DeleteSummary {
    /// Creates the summary of a delete that has removed `entries` entries and left no keys.
    pub fn new(entries: u64) -> Self {
        Self {
            entries,
            ..Self::default()
        }
    }

    /// Checks that the delete of `path` has left nothing in the store.
    ///
    /// # Errors
    /// `NotEmpty` if keys remain that are not valid paths.
    pub fn check_complete(&self, path: &FsPath) -> Result<(), FsError> {
        let Some(SyncFinding { key, reason }) = self.first_unusable.first() else {
            return Ok(());
        };
        let message = format!(
            "keys that are not valid paths remain in the store ({} in total), such as {key:?} \
             ({reason}); delete them with the store's own tools",
            self.unusable
        );
        Err(FsError::on(ErrorKind::NotEmpty, path, message).during("remove"))
    }
}

/// Options for [`FileSystem::usage`](crate::fs::FileSystem::usage).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct UsageOptions {
    /// Allows any metadata server to respond from its local state, however stale it is. Objects in
    /// directories that were never loaded from the store are not counted. Default: `false`.
    pub stale_ok: bool,
    /// Lists only the directories that were never loaded from the store, which suffices for a progress
    /// bar. Default: `false`.
    pub estimate: bool,
}

setters!(UsageOptions {
    stale_ok: bool,
    estimate: bool
});

/// The number and total size of the entries at and below a path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The number of files.
    pub files: u64,
    /// The number of directories, including the path itself.
    pub directories: u64,
    /// The total size of all files, in bytes.
    pub bytes: u64,
}

/// The statistics of one reader: where its data came from, and how the cache performed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadStats {
    /// The number of bytes read from block nodes (cache hits).
    pub cache_bytes: u64,
    /// The number of bytes read from the store, including any that were fetched beyond what the
    /// caller requested.
    pub ufs_bytes: u64,
    /// The number of requests sent to the store.
    pub ufs_requests: u64,
    /// The number of cache fills: whole or partial blocks that were offered to block nodes.
    pub fills: u64,
    /// The number of cache fills that were skipped because the node or the client was busy.
    pub fills_dropped: u64,
    /// The number of block reads whose data did not match its checksum.
    pub corrupt_blocks: u64,
}

/// The statistics of one writer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteStats {
    /// The number of bytes that the writer has accepted from the caller.
    pub bytes: u64,
    /// The number of requests sent to the store.
    pub ufs_requests: u64,
    /// The number of written blocks that block nodes accepted into the cache.
    pub cached_blocks: u64,
}

/// A store key that is not a valid path, and so does not appear in the namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncFinding {
    /// The key as it is in the store, relative to the mount's root.
    pub key: String,
    /// Why the key is not a valid path.
    pub reason: String,
}
