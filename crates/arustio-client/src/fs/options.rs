//! The options and results of [`FileSystem`](crate::FileSystem) methods.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::FsError;
use arustio_client_core::setters;
use arustio_types::meta::command::AttributeChange;
use arustio_types::meta::effect::MoveProgress;
use arustio_types::meta::mount::{MountCapabilities, MountEntry, WriteType};
use arustio_types::meta::store_access::ListingHint;
use arustio_types::meta::{Consistency, FileStatus, Guard};
use arustio_types::{BlockSize, ContentId, ContentMd5, ErrorKind, FileId, FsPath, ObjectHeaders};
use arustio_ufs::{ObjectTags, PartInfo, StorageOptions};

use super::shard::Shard;

/// How current the metadata in a result has to be. The variants are in ascending order of that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Freshness {
    /// Any metadata server may respond from its local state, however stale it is. The store is not
    /// checked, even for a path that has not been loaded yet.
    StaleOk,
    /// Checks the store if the metadata is older than `sync.interval`. A large working set, an outage
    /// of the store and `names.ttl` extend that bound.
    #[default]
    Normal,
    /// Accepts nothing older than `sync.interval`, and fails if the store cannot be checked. Use it if
    /// a change depends on the result.
    Strict,
    /// Checks the store now, regardless of `sync.interval`.
    Refresh,
}

impl Freshness {
    /// Returns the consistency that metadata queries need.
    pub(crate) fn consistency(self) -> Consistency {
        match self {
            Self::StaleOk => Consistency::Stale,
            Self::Normal | Self::Strict | Self::Refresh => Consistency::Linearizable,
        }
    }
}

/// The bytes that a caller reads immediately after it has opened a file. If the namespace lacks the
/// file, one `GET` then finds it and serves that read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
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

/// Options for [`FileSystem::open_with`](crate::FileSystem::open_with). The default opens the current version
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
    /// is fully cached (guarantee R9). Later reads then cannot fail because of a replacement that
    /// preceded the open. A read from the store is its own confirmation, and any other costs one
    /// `HEAD`. An empty read only confirms the version. From [`Freshness::Strict`] on, a fully cached
    /// file is confirmed too. Default: `false`.
    pub revalidate: bool,
    /// The bytes that the caller is about to read. Default: [`FirstRead::Unknown`].
    pub first_read: FirstRead,
    /// Follows symbolic links, as [`StatOptions::follow_links`] does. A link that is known only from
    /// a listing is recognized by the first read, so read before you request the reader's status.
    /// It has no effect with `version`. Default: `false`.
    pub follow_links: bool,
}

setters!(OpenOptions {
    follow_links: bool,
    freshness: Freshness,
    revalidate: bool,
    resolve_headers: bool,
    first_read: FirstRead,
    version: impl Into<Option<Arc<FileStatus>>>,
});

/// Options for [`FileSystem::create_with`](crate::FileSystem::create_with). The default creates a new file in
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
    /// precedence, and [`FileWriter::set_attributes`](crate::FileWriter::set_attributes) takes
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
    pub(crate) keep_claim: bool,
    /// With [`Precondition::Any`], also replaces a version that was published during the write.
    pub(crate) last_wins: bool,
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

/// What a path must contain for a write to succeed (guarantee W2).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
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
    pub(crate) fn version(self) -> Option<ContentId> {
        match self {
            Self::Version(content) => Some(content),
            Self::Absent | Self::Any => None,
        }
    }
}

/// Options for [`FileSystem::stat`](crate::FileSystem::stat). All flags default to `false`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct StatOptions {
    /// How current the status has to be. Default: [`Freshness::Normal`].
    pub freshness: Freshness,
    /// If `true`, and the file may be a symbolic link ([`FileStatus::maybe_link`]), checks the
    /// store so that the status of a link includes its target. The check is one `HEAD` request,
    /// which is sent even with `StaleOk` and whose result all clients share. Afterward,
    /// `maybe_link` is still set only if the store no longer has the listed version and a write to
    /// the path is pending.
    pub resolve_link: bool,
    /// Follows symbolic links in every component, and returns the status and the path of the entry
    /// that they lead to (guarantee N15). Fails with `PermissionDenied` if a link leads out of its
    /// mount, and with `InvalidPath` for a [loop](FsError::is_link_loop). Implies `resolve_link`.
    pub follow_links: bool,
    /// Sets [`FileStatus::headers`] if the path is a file. For an object that is known only from a
    /// listing, this takes one `HEAD` request, which is sent even with `StaleOk` and whose result
    /// all clients share (guarantee S8).
    pub resolve_headers: bool,
    /// With `resolve_headers`, also sends that `HEAD` if the headers come from a response that cannot
    /// show the checksum, unless the store is down.
    pub resolve_checksum: bool,
    /// Saves the `HEAD` for a caller that resolves the status again after it has read the file,
    /// since a read from the store returns the same information. `resolve_headers` then returns
    /// only headers that are already known, and `resolve_link` may leave `maybe_link` set if a
    /// sample of the directory has no link, or if the store is down.
    pub defer_to_read: bool,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not.
    pub guards: Vec<Guard>,
}

setters!(StatOptions {
    freshness: Freshness,
    defer_to_read: bool,
    resolve_link: bool,
    follow_links: bool,
    resolve_headers: bool,
    resolve_checksum: bool,
    guards: Vec<Guard>,
});

/// Options for [`FileSystem::list`](crate::FileSystem::list). The default lists all direct entries
/// of the directory.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ListOptions {
    /// Lists all descendants, each directory before its entries.
    pub recursive: bool,
    /// How current the entries have to be. Even [`Freshness::Strict`] always lists the store, because
    /// a copy must not miss a new entry that is then removed. Default: [`Freshness::Normal`].
    pub freshness: Freshness,
    /// In a recursive listing, returns nested mount points but not their contents.
    pub skip_mounts: bool,
    /// Returns only entries whose name sorts after this one. Fails with `InvalidArgument` in a
    /// recursive listing.
    pub start_after: Option<String>,
    /// If the directory has never been loaded completely, starts listing the store at `start_after`
    /// instead of at the first key. One page then costs the same anywhere in a large directory, but
    /// the listing does not count as a sync of the directory. It has no effect for a caller with
    /// only a read grant, for which a server lists the whole directory.
    pub seek_in_store: bool,
    /// For a call that continues an earlier listing, the time since that listing started. Metadata
    /// that was fresh then or later is not synced again, so reading a large directory in several
    /// calls does not list it in the store for each of them.
    pub elapsed: Duration,
    /// Paths that must still resolve to given file ids. They are checked for every page, and the
    /// listing ends with `Moved` if a check fails. If there is at least one guard, the listed
    /// directory must also keep its id.
    pub guards: Vec<Guard>,
    pub(crate) hint: ListingHint,
    /// Fetches each of the first store pages only after the consumer has read all earlier entries.
    pub(crate) on_demand: bool,
}

setters!(ListOptions {
    recursive: bool,
    freshness: Freshness,
    skip_mounts: bool,
    start_after: impl Into<Option<String>>,
    seek_in_store: bool,
    elapsed: Duration,
    guards: Vec<Guard>,
});

/// Options for [`FileSystem::mkdir`](crate::FileSystem::mkdir). All flags default to `false`.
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
}

setters!(MkdirOptions {
    parents: bool,
    exist_ok: bool,
    attributes: AttributeChange,
    guards: Vec<Guard>,
});

/// Options for [`FileSystem::rename_with`](crate::FileSystem::rename_with). All flags default to `false`.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RenameOptions {
    /// Replaces an existing file at the destination.
    pub replace: bool,
    /// Creates missing parent directories of the destination.
    pub parents: bool,
    /// When the objects in the store are moved, and by which process. By default they are moved
    /// before the call returns.
    pub objects: ObjectsMove,
    /// If `true`, and the rename leaves the source's parent directory empty, ensures that the
    /// parent has a directory marker (an empty object) in the store. Without a marker, the next
    /// sync would remove the empty directory.
    pub keep_parent: bool,
    /// Paths that must still resolve to given file ids. The request fails with `Moved` if one does
    /// not.
    pub guards: Vec<Guard>,
}

setters!(RenameOptions {
    replace: bool,
    parents: bool,
    objects: ObjectsMove,
    keep_parent: bool,
    guards: Vec<Guard>,
});

/// Selects when a rename moves the objects in the store. The namespace always changes immediately.
///
/// If a background move fails, the entry keeps its new path, and the move is listed with its error
/// by [`pending`](crate::RecoveryControl::pending).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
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

/// The result of [`FileSystem::rename_with`](crate::FileSystem::rename_with).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RenameSummary {
    /// `true` if a server is moving the objects in the background, so the store may not reflect the
    /// rename yet. This happens only with [`ObjectsMove::ByServer`].
    pub objects_pending: bool,
}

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

/// Options for [`FileSystem::delete`](crate::FileSystem::delete). All flags default to `false`.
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
    /// The version that the file must have. The request fails with `Moved` if it has another.
    pub(crate) version: Option<arustio_types::ObjectVersion>,
}

setters!(DeleteOptions {
    recursive: bool,
    arustio_only: bool,
    keep_parent: bool,
    guards: Vec<Guard>,
});

/// The result of [`FileSystem::delete`](crate::FileSystem::delete).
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

/// A store key that is not a valid path, and so does not appear in the namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyncFinding {
    /// The key as it is in the store, relative to the mount's root.
    pub key: String,
    /// Why the key is not a valid path.
    pub reason: String,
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

/// Options for [`FileSystem::usage`](crate::FileSystem::usage).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct UsageOptions {
    /// Allows any metadata server to respond from its local state, however stale it is. Objects in
    /// directories that were never loaded from the store are not counted. Default: `false`.
    pub stale_ok: bool,
}

setters!(UsageOptions { stale_ok: bool });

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
