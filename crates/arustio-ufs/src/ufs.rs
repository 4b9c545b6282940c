//! The trait that every store backend implements, and its options and results.
//!
//! [`UnderFileSystem`] has a small set of methods, most of which take an options struct. Keys
//! ([`UfsKey`]) are relative to the root that the backend was opened with, and are never decoded,
//! case-folded or normalized.
//!
//! The trait models an object store, not a file system: it has no directories, handles or appends.
//! The `key` module maps paths to keys.
//!
//! Terms:
//!
//! - A *version* identifies one state of an object, like an ETag.
//! - A *write ID* is stored with an object, and distinguishes a client's own retried write from
//!   another writer's.
//! - A *mode* is the precondition of a write.
//! - A *deadline* is the maximum lifetime of a mutating request. No request may take effect after
//!   its deadline.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU64;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;

use arustio_types::headers::KeptEncoding;
use arustio_types::{ObjectHeaders, ObjectVersion, Timestamp, UfsKey, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};

use crate::capability::Capabilities;
use crate::error::{KeyLocation, Result, UfsError};
use crate::upload::resume::{PartInfo, ResumedUpload};
use crate::upload::{
    AbortOptions, PartCopy, UfsUploadOptions, Upload, UploadId, part_copy_unsupported,
};

pub use crate::write::{ConditionCheck, ObjectTags, Payload, StorageOptions, WriteMode, Written};

/// Maximum number of objects per call to [`UnderFileSystem::delete_batch`]. It equals the size of
/// an S3 listing page.
pub const MAX_DELETES_PER_BATCH: usize = 1000;
/// The size in bytes up to which [`UnderFileSystem::copy`] enforces both preconditions on a store
/// whose own copy ignores one, by reading and writing the object. Even on a slow link, that is faster
/// than the two extra round trips of a multipart copy.
pub const MAX_REWRITE_BYTES: u64 = 256 << 10;
/// Maximum number of keys in a page that is listed from memory.
const PAGE_SIZE: usize = 1000;
/// Maximum number of concurrent batches in one [`delete_many`] call.
const DELETE_BATCH_CONCURRENCY: usize = 4;
/// Maximum number of concurrent single-object deletes per batch, when [`delete_many`] cannot use
/// the store's batch delete.
const SINGLE_DELETE_CONCURRENCY: usize = 16;

/// An object store, such as an S3 bucket or a local directory, that holds the data of a mount.
///
/// # Contract
///
/// *Concurrency.* Any task may call any method concurrently. Implementations are shared behind an
/// `Arc`.
///
/// *Durability and atomicity.* Once [`write`](Self::write), [`Upload::complete`] or
/// [`copy`](Self::copy) has returned a version, the object is durable in the store. Readers never
/// see a partial write.
///
/// *Versions.* A read with a required version returns data of that version, or fails with
/// [`UfsError::Stale`] if the object was replaced or deleted. It never mixes versions. The
/// version's identity is the only field that list, head, read and write all return.
///
/// *Preconditions.* A create-only write to an existing key fails with [`UfsError::AlreadyExists`].
/// A replace or delete that finds a version other than the required one fails with
/// [`UfsError::Conflict`]. So does a delete that finds a [rewrite](ObjectVersion::is_rewrite_of) of
/// the required version of a file, unless it is [optimistic](UfsDeleteOptions::optimistic). None of
/// these changes the store. A store need not compare the versions of directory markers, or the ctimes
/// of [hard links](ObjectVersion::matches_despite_links).
///
/// *Deadlines.* No mutating request takes effect after its `deadline`, measured from the call. A
/// request still in flight at that time is abandoned and its connection is closed.
/// [`UfsError::in_doubt`] reports whether a failed request may still take effect until then.
/// [`Written::in_doubt`] and [`Deleted::in_doubt`] report the same for an earlier attempt of a
/// request that succeeded. A call that returns before its deadline has closed the connections of
/// all its attempts, so only the store can still be working on them.
///
/// *Retries.* The layers of this crate retry, a mutation only within its deadline. A caller may
/// continue under a new deadline unless [`UfsError::retries_timed_out`] is set.
///
/// *Cancellation.* Dropping a future abandons the request. A mutation may or may not have taken
/// effect, and may still do so until its deadline. Reads and listings can be dropped safely.
///
/// *Missing objects.* For a key that does not exist, [`head`](Self::head) returns `Ok(None)`, a
/// delete succeeds, and a read without a required version fails with [`UfsError::NotFound`].
#[async_trait]
pub trait UnderFileSystem: Send + Sync + fmt::Debug + 'static {
    /// Returns the store's scheme, root URI and endpoint, which contain no secrets.
    fn describe(&self) -> &UfsDescription;

    /// Returns the store's capabilities, either measured by a probe or assumed from the type of
    /// store.
    fn capabilities(&self) -> Capabilities;

    /// Returns the metadata of the object `key`, or `None` if it does not exist.
    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>>;

    /// Returns the tags of the object `key`, or none unless [`Capabilities::tags`] is set. Fails with
    /// [`UfsError::Stale`] if the object no longer exists.
    async fn tags(&self, _key: &UfsKey) -> Result<ObjectTags> {
        Ok(ObjectTags::new())
    }

    /// Replaces the tags of the object `key`, without creating a version. Fails with
    /// [`UfsError::Unsupported`] unless [`Capabilities::tags`] is set, and with [`UfsError::Stale`] if
    /// the object no longer exists.
    async fn set_tags(&self, key: &UfsKey, _tags: &ObjectTags, _deadline: Duration) -> Result<()> {
        Err(UfsError::Unsupported {
            at: self.describe().location(key),
            what: "tagging",
            instead: "use an S3 store",
        })
    }

    /// Gives `key` the permission bits `mode`, except that its owner keeps access. Returns its
    /// versions before and after that, or `None` if it does not exist or the store has no modes.
    ///
    /// A caller may have derived `mode` from the outdated mode `previous`. So group and others do not
    /// regain a permission that `previous` has and another program has removed.
    async fn set_mode(
        &self,
        _key: &UfsKey,
        _mode: u32,
        _previous: u32,
    ) -> Result<Option<[ObjectVersion; 2]>> {
        Ok(None)
    }

    /// Gives `version` of `target` the annotations of `source`, which a copy in parts lacks. Does
    /// nothing if the store has none, or the credentials do not permit it.
    async fn copy_annotations(
        &self,
        _source: &UfsKey,
        _target: &UfsKey,
        _version: &ObjectVersion,
    ) -> Result<()> {
        Ok(())
    }

    /// Streams an object or a range of it. The body yields exactly the bytes of
    /// [`ReadBody::range`], or an error.
    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody>;

    /// Writes a whole object atomically in one request, subject to the precondition in `options`.
    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written>;

    /// Starts a multipart upload to `key`.
    async fn begin_upload(
        &self,
        key: &UfsKey,
        options: UfsUploadOptions,
    ) -> Result<Box<dyn Upload>>;

    /// Returns a handle to a [detached](Upload::detach) upload, which any client may have started
    /// with `write_id`. Sends no request.
    fn resume_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        write_id: WriteId,
    ) -> Box<dyn ResumedUpload>;

    /// Stores a range of another object as a part of a [detached](Upload::detach) upload to `key`.
    /// Behaves like [`Upload::copy_part`], and also fails with [`UfsError::Unsupported`] if the store
    /// does not enforce the version of the source.
    async fn copy_part(
        &self,
        key: &UfsKey,
        _upload: &UploadId,
        _part: PartCopy,
    ) -> Result<PartInfo> {
        Err(part_copy_unsupported(self.describe().location(key)))
    }

    /// Lists the incomplete multipart uploads of all clients whose key starts with `prefix`. Some
    /// stores only return uploads whose key equals `prefix`. [Sequential](Upload::is_sequential)
    /// uploads are omitted.
    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>>;

    /// Aborts a multipart upload, which any client may have started, and frees its parts. Succeeds
    /// if the upload does not exist.
    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()>;

    /// Lists objects in byte order as a stream of pages. Each page is complete for its key range.
    /// An error ends the stream, but the pages before it remain valid.
    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>>;

    /// Deletes one object. Succeeds if it does not exist.
    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted>;

    /// Deletes up to [`MAX_DELETES_PER_BATCH`] objects in a batch. Returns one result per request,
    /// in order, with the same meaning as for [`delete`](Self::delete).
    ///
    /// Fails with [`UfsError::Unsupported`], without deleting anything, if the store has no batch
    /// delete or cannot use it for these keys.
    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        _deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>> {
        batch_delete_unsupported(self.describe(), requests)
    }

    /// Copies an object within the store, in one step that has to meet the deadline. Fails with
    /// [`UfsError::Stale`] if the source no longer has `source_version`. Copy a large object as
    /// [`Capabilities::large_copy`] specifies.
    ///
    /// The copy gets the `write_id` from `options`, never the source's. It keeps the source's
    /// symbolic link flag, HTTP headers, user metadata and tags. The copy of a local directory gets its
    /// permissions, even if the target already exists.
    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written>;

    /// Renames an object atomically, with the same preconditions as [`copy`](Self::copy). Fails
    /// with [`UfsError::Unsupported`] unless [`Capabilities::atomic_rename`] is set.
    async fn rename(
        &self,
        source: &UfsKey,
        _target: &UfsKey,
        _options: UfsRenameOptions,
    ) -> Result<Written> {
        Err(UfsError::Unsupported {
            at: self.describe().location(source),
            what: "atomic rename",
            instead: "copy the object and delete the source",
        })
    }
}

/// The scheme, root URI and endpoint of a store, used in messages and to distinguish mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UfsDescription {
    /// The canonical scheme, such as `s3`.
    pub scheme: &'static str,
    /// The root URI, such as `s3://bucket/prefix`. It contains no secrets.
    pub root: Arc<str>,
    /// The custom endpoint, such as `http://minio:9000`, or `None` for the scheme's default.
    pub endpoint: Option<String>,
}

impl UfsDescription {
    /// Returns the location of `key` in this store, for error messages.
    pub fn location(&self, key: &UfsKey) -> KeyLocation {
        KeyLocation::new(&self.root, key)
    }
}

/// The metadata of an object, as returned by list, head and read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectEntry {
    /// The object's key, relative to the store's root.
    pub key: UfsKey,
    /// Whether this is a regular object or a directory marker.
    pub kind: EntryKind,
    /// The object's size in bytes.
    pub size: u64,
    /// The last modification time reported by the store.
    pub modified: Timestamp,
    /// The version that identifies this state of the object, such as its ETag.
    pub version: ObjectVersion,
    /// The ID of the write attempt that created the object, from its metadata, if known. Listings
    /// usually do not return it.
    pub write_id: Option<WriteId>,
    /// Whether the object's content is the target of a symbolic link. Unless `target` is set, it is
    /// `false` in listings and for stores without object metadata.
    pub link: bool,
    /// The target of a symbolic link that the store itself has, as a file system does.
    pub target: Option<String>,
    /// The object's HTTP headers and user metadata. Always `None` in listings and for stores without
    /// headers.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// Whether the object changed so recently that another change might not produce a new version.
    /// Such an object may be read but must not be cached.
    pub recently_modified: bool,
    /// The permission bits, if the store has those.
    pub mode: Option<u32>,
}

impl ObjectEntry {
    /// Creates an entry with only the fields that every listing has.
    pub fn new(key: UfsKey, size: u64, modified: Timestamp, version: ObjectVersion) -> Self {
        Self {
            kind: EntryKind::of(&key, size),
            key,
            size,
            modified,
            version,
            write_id: None,
            link: false,
            target: None,
            headers: None,
            recently_modified: false,
            mode: None,
        }
    }

    /// Returns whether the user metadata leaves no room for a write ID in an S3 store.
    pub fn has_full_metadata(&self) -> bool {
        let pairs = self.headers.iter().flat_map(|headers| &headers.metadata);
        crate::write::is_metadata_full(pairs.map(|(key, value)| key.len() + value.len()))
    }
}

/// Distinguishes regular objects from directory markers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular object that holds data.
    Object,
    /// A directory marker: an empty object whose key ends in `/`. It lets a directory exist without
    /// any contents.
    Marker,
}

impl EntryKind {
    /// Returns `Marker` if `key` ends in `/` and `size` is zero, and `Object` otherwise.
    pub fn of(key: &UfsKey, size: u64) -> Self {
        if size == 0 && key.as_str().ends_with('/') {
            Self::Marker
        } else {
            Self::Object
        }
    }
}

/// Options for [`UnderFileSystem::read`].
#[derive(Debug, Clone, Default)]
pub struct UfsReadOptions {
    /// The byte range to read, or `None` for the whole object. A range that extends past the end is
    /// truncated. One that is empty, or starts at or after the end, fails with
    /// [`UfsError::InvalidRange`].
    pub range: Option<Range<u64>>,
    /// If set, the read fails with [`UfsError::Stale`] unless the object has this version.
    pub required: Option<ObjectVersion>,
    /// Reads the `required` version even if it has been replaced or deleted, provided that the
    /// bucket is versioned and the credentials may read earlier versions. Otherwise the read fails
    /// with [`UfsError::Stale`]. Its success does not show that the version is current.
    pub noncurrent: bool,
    /// Whether `range` is probably the whole object. S3 returns a checksum only without a range.
    pub is_whole: bool,
    /// Without a `range`, reads only this many bytes at the end. A store without
    /// [`Capabilities::suffix_reads`] returns the whole object.
    pub suffix: Option<NonZeroU64>,
}

/// Clamps the `requested` range to an object of `size` bytes, where `None` means the whole object.
/// Fails with `InvalidRange` if the range is empty or starts at or after the end.
pub(crate) fn resolve_range(
    at: KeyLocation,
    requested: Option<Range<u64>>,
    size: u64,
) -> Result<Range<u64>> {
    let Some(Range { start, end }) = requested else {
        return Ok(0..size);
    };
    if start >= end || start >= size {
        return Err(UfsError::InvalidRange {
            at,
            start,
            end,
            size,
        });
    }
    Ok(start..end.min(size))
}

/// The result of a read: the object's metadata and a stream of the requested bytes.
#[derive(derive_more::Debug)]
#[debug("ReadBody {{ entry: {entry:?}, range: {range:?}, .. }}")]
pub struct ReadBody {
    /// The metadata of the object version being read.
    pub entry: ObjectEntry,
    /// The byte range of the object that [`body`](Self::body) yields.
    pub range: Range<u64>,
    /// The data, as a stream of consecutive chunks of any size.
    pub body: BoxStream<'static, Result<Bytes>>,
}

/// Options for [`UnderFileSystem::write`].
#[derive(Debug, Clone)]
pub struct UfsWriteOptions {
    /// The write's precondition, such as create-only.
    pub mode: WriteMode,
    /// An ID to store in the object's metadata, so that an automatic retry can detect that the
    /// write already succeeded. The caller must pick a new random ID for each call.
    pub write_id: WriteId,
    /// Maximum lifetime of the request, measured from the call.
    pub deadline: Duration,
    /// Whether the client checks the precondition itself when the store is not known to enforce it.
    pub condition_check: ConditionCheck,
    /// Whether to mark the object as a symbolic link whose target is the payload.
    pub link: bool,
    /// If `true`, the new object keeps the HTTP headers, user metadata and tags of the version that
    /// it replaces ([`WriteMode::ReplaceIf`]). If `false`, it gets a content type based on its file
    /// extension. Stores without headers ignore this.
    pub keep_headers: bool,
    /// The values of `Content-Encoding` that `keep_headers` keeps.
    pub kept_encoding: KeptEncoding,
    /// If set, the new object gets exactly these HTTP headers and user metadata, and no tags. This
    /// overrides `keep_headers`. Stores without headers ignore it.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// If set, the new object gets exactly these tags. Stores without tags ignore it.
    pub tags: Option<ObjectTags>,
    /// The encryption, storage class and checksum. Only S3 stores apply them.
    pub storage: StorageOptions,
}

impl UfsWriteOptions {
    /// Creates options for writing a regular object. The client checks the precondition itself
    /// unless the store is known to enforce it.
    pub fn new(mode: WriteMode, write_id: WriteId, deadline: Duration) -> Self {
        Self {
            mode,
            write_id,
            deadline,
            condition_check: ConditionCheck::WithFallback,
            link: false,
            keep_headers: false,
            kept_encoding: KeptEncoding::Any,
            headers: None,
            tags: None,
            storage: StorageOptions::default(),
        }
    }
}

/// Options for [`UnderFileSystem::delete`].
#[derive(Debug, Clone)]
pub struct UfsDeleteOptions {
    /// If set, the delete fails with [`UfsError::Conflict`] if the object has a different version.
    pub required: Option<ObjectVersion>,
    /// Maximum lifetime of the request, measured from the call.
    pub deadline: Duration,
    /// Whether the client checks the object's version itself when the store is not known to enforce
    /// the required version.
    pub condition_check: ConditionCheck,
    /// Whether to make a single attempt, which does not check for a rewrite if the store is known
    /// to enforce the required version. That saves a `HEAD` on S3.
    pub optimistic: bool,
}

impl UfsDeleteOptions {
    /// Creates options for a delete. If `required` is set, only that version is deleted. The client
    /// checks the version itself unless the store is known to enforce it.
    pub fn new(required: Option<ObjectVersion>, deadline: Duration) -> Self {
        Self {
            required,
            deadline,
            condition_check: ConditionCheck::WithFallback,
            optimistic: false,
        }
    }
}

/// The result of a successful delete. The object was deleted or did not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Deleted {
    /// Whether an earlier attempt got no response and may still take effect until the call's
    /// deadline.
    pub in_doubt: bool,
}

/// One object to delete in a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteRequest {
    /// The key of the object to delete.
    pub key: UfsKey,
    /// If set, the object is deleted only if it has this version.
    pub required: Option<ObjectVersion>,
    /// How a backend that compares versions itself finds the version of this object.
    pub check: VersionCheck,
}

/// How a batch delete finds the version that it compares with the required one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionCheck {
    /// With a listing of the batch's key range.
    Listing,
    /// With a `HEAD`, which is cheaper for a few or scattered keys.
    Head,
    /// Like `Head`, but a single delete is [optimistic](UfsDeleteOptions::optimistic).
    Optimistic,
    /// Not at all, in order to probe whether the store enforces the precondition.
    StoreOnly,
}

/// The outcome for one object of a [`delete_many`] call.
#[derive(Debug)]
pub struct DeleteResult {
    /// The request that this result belongs to.
    pub request: DeleteRequest,
    /// Whether the delete succeeded.
    pub result: Result<Deleted>,
}

/// Returns the first key of a batch, which identifies the batch in error messages. Returns the
/// empty key for an empty batch.
pub(crate) fn first_key(requests: &[DeleteRequest]) -> UfsKey {
    let first = requests.first();
    first.map_or_else(|| UfsKey::new(""), |request| request.key.clone())
}

/// Returns the `Unsupported` error that tells the caller to delete the objects of a batch
/// individually.
pub(crate) fn batch_delete_unsupported<T>(
    description: &UfsDescription,
    requests: &[DeleteRequest],
) -> Result<T> {
    Err(UfsError::Unsupported {
        at: description.location(&first_key(requests)),
        what: "deleting these objects in one batch",
        instead: "delete them individually",
    })
}

/// Deletes a stream of objects in batches, falling back to individual deletes where needed. Yields
/// one result per request, in any order. `deadline` applies to each store request separately.
///
/// Do not wait for another request to the store without polling the stream. Its requests in flight
/// hold concurrency permits and can be waiting to refresh credentials, so that would deadlock.
pub fn delete_many<'a>(
    ufs: &'a dyn UnderFileSystem,
    requests: BoxStream<'a, DeleteRequest>,
    deadline: Duration,
) -> BoxStream<'a, DeleteResult> {
    let batches = requests.chunks(MAX_DELETES_PER_BATCH);
    let delete = move |batch| delete_batch_with_fallback(ufs, batch, deadline);
    batches
        .map(move |batch| stream::once(delete(batch)).flatten().boxed())
        .flatten_unordered(DELETE_BATCH_CONCURRENCY)
        .boxed()
}

async fn delete_batch_with_fallback<'a>(
    ufs: &'a dyn UnderFileSystem,
    batch: Vec<DeleteRequest>,
    deadline: Duration,
) -> BoxStream<'a, DeleteResult> {
    let to_result = |(request, result)| DeleteResult { request, result };
    match ufs.delete_batch(&batch, deadline).await {
        Ok(results) => return stream::iter(batch.into_iter().zip(results).map(to_result)).boxed(),
        // Any of these objects may still be deleted, so skip the fallback and let the caller wait
        // for the outcome.
        Err(error) if error.in_doubt() => {
            let results = batch
                .into_iter()
                .map(move |request| (request, Err(error.clone())));
            return stream::iter(results.map(to_result)).boxed();
        }
        Err(_) => {}
    }
    delete_singly(ufs, stream::iter(batch).boxed(), deadline)
}

/// Deletes a stream of objects like [`delete_many`], but with one request for each.
pub fn delete_singly<'a>(
    ufs: &'a dyn UnderFileSystem,
    requests: BoxStream<'a, DeleteRequest>,
    deadline: Duration,
) -> BoxStream<'a, DeleteResult> {
    let delete = move |request: DeleteRequest| async move {
        let mut options = UfsDeleteOptions::new(request.required.clone(), deadline);
        options.optimistic = request.check == VersionCheck::Optimistic;
        if request.check == VersionCheck::StoreOnly {
            options.condition_check = ConditionCheck::StoreOnly;
        }
        let result = ufs.delete(&request.key, options).await;
        DeleteResult { request, result }
    };
    requests
        .map(delete)
        .buffer_unordered(SINGLE_DELETE_CONCURRENCY)
        .boxed()
}

/// Options for [`UnderFileSystem::copy`].
#[derive(Debug, Clone)]
pub struct UfsCopyOptions {
    /// The version to copy. The copy fails with [`UfsError::Stale`] if the source has any other.
    pub source_version: ObjectVersion,
    /// The precondition on the copy's target.
    pub mode: WriteMode,
    /// An ID to store in the copy's metadata, so that a retry can detect that an earlier attempt
    /// already made the copy.
    pub write_id: WriteId,
    /// Maximum lifetime of all the copy's requests, measured from the call.
    pub deadline: Duration,
    /// Whether the client checks the preconditions itself when the store is not known to enforce
    /// them.
    pub condition_check: ConditionCheck,
    /// If set, the copy gets these HTTP headers and user metadata instead of the source's.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// The headers and attributes of the source, if the caller has just fetched them. An S3 store
    /// that enforces both preconditions then needs no `HEAD`.
    pub source_headers: Option<Arc<ObjectHeaders>>,
    /// If set, the copy gets these tags instead of the source's.
    pub tags: Option<ObjectTags>,
    /// The encryption, storage class and checksum. Only S3 stores apply them.
    pub storage: StorageOptions,
}

impl UfsCopyOptions {
    /// Creates options for a copy that keeps the headers and tags of its source. The client checks
    /// the preconditions itself unless the store is known to enforce them.
    pub fn new(
        source_version: ObjectVersion,
        mode: WriteMode,
        write_id: WriteId,
        deadline: Duration,
    ) -> Self {
        Self {
            source_version,
            mode,
            write_id,
            deadline,
            condition_check: ConditionCheck::WithFallback,
            headers: None,
            source_headers: None,
            tags: None,
            storage: StorageOptions::default(),
        }
    }
}

/// Options for [`UnderFileSystem::rename`].
#[derive(Debug, Clone)]
pub struct UfsRenameOptions {
    /// The version to rename. The rename fails with [`UfsError::Stale`] if the source has any
    /// other.
    pub source_version: ObjectVersion,
    /// The precondition on the rename's target.
    pub mode: WriteMode,
    /// An ID to store in the renamed object's metadata, so that a retry can detect that an earlier
    /// attempt already succeeded.
    pub write_id: WriteId,
    /// Maximum lifetime of the request, measured from the call.
    pub deadline: Duration,
}

/// Options for [`UnderFileSystem::list`].
#[derive(Debug, Clone, Default)]
pub struct UfsListOptions {
    /// Lists only keys that start with this string. It does not have to end at a `/`.
    pub prefix: UfsKey,
    /// If set, keys that contain a `/` after the prefix are grouped into common prefixes, as with
    /// S3's `delimiter=/`.
    pub delimiter: bool,
    /// Lists only entries that sort after this key or common prefix in byte order. Pass
    /// [`ListPage::next`] to resume a listing.
    pub start_after: Option<UfsKey>,
    /// Maximum total number of objects and common prefixes to return. Zero is treated as one.
    pub limit: Option<usize>,
}

impl UfsListOptions {
    /// Creates options for a recursive listing of all keys that start with `prefix`.
    pub fn all(prefix: &str) -> Self {
        Self {
            prefix: UfsKey::new(prefix),
            ..Self::default()
        }
    }

    /// Creates options for listing one directory level. `prefix` must be empty or end in `/`.
    pub fn level(prefix: &str) -> Self {
        Self {
            delimiter: true,
            ..Self::all(prefix)
        }
    }

    /// Returns the common prefix that `key` is grouped into, or `None` if it is listed
    /// individually. `key` must start with the listing's prefix.
    pub(crate) fn common_prefix(&self, key: &UfsKey) -> Option<UfsKey> {
        if !self.delimiter {
            return None;
        }
        let start = self.prefix.as_str().len();
        let slash = key.as_str().get(start..)?.find('/')?;
        Some(UfsKey::new(&key.as_str()[..=start + slash]))
    }

    /// Lists by calling `first_page` with the options for the rest of the listing, until it is
    /// complete or has reached its limit.
    pub(crate) fn paginate<F>(
        self,
        first_page: impl Fn(Self) -> F + Send + 'static,
    ) -> BoxStream<'static, Result<ListPage>>
    where
        F: Future<Output = Result<ListPage>> + Send + 'static,
    {
        stream::try_unfold(Some(self), move |rest| {
            let started = rest.map(|rest| (first_page(rest.clone()), rest));
            async move {
                let Some((page, mut rest)) = started else {
                    return Ok(None);
                };
                let page = page.await?;
                rest.limit = rest.limit.map(|it| it.saturating_sub(page.key_count()));
                rest.start_after.clone_from(&page.next);
                let has_more = page.next.is_some() && rest.limit != Some(0);
                Ok(Some((page, has_more.then_some(rest))))
            }
        })
        .boxed()
    }

    /// Returns the first page of this listing of `objects`.
    pub(crate) fn first_page<T>(
        &self,
        objects: &BTreeMap<UfsKey, T>,
        to_entry: impl Fn(&UfsKey, &T) -> ObjectEntry,
    ) -> ListPage {
        let after = self.start_after.as_ref();
        let limit = self.limit.unwrap_or(PAGE_SIZE).clamp(1, PAGE_SIZE);
        let prefix = self.prefix.as_str();
        let mut page = ListPage::default();
        let mut from = match after {
            Some(after) if after.as_str() >= prefix => Bound::Excluded(after.clone()),
            _ => Bound::Included(self.prefix.clone()),
        };
        while let Some((key, object)) = objects.range((from, Bound::Unbounded)).next() {
            if !key.as_str().starts_with(prefix) {
                break;
            }
            from = Bound::Excluded(key.clone());
            let common_prefix = self.common_prefix(key);
            if let Some(common) = &common_prefix {
                from = Bound::Included(first_key_after_prefix(common));
                if after.is_some_and(|after| common <= after) {
                    continue;
                }
            }
            if page.key_count() == limit {
                page.next = page.last_key();
                break;
            }
            match common_prefix {
                Some(common) => page.common_prefixes.push(common),
                None => page.entries.push(to_entry(key, object)),
            }
        }
        page
    }
}

/// Returns the smallest key that sorts after every key under the prefix `common`. It replaces the
/// trailing `/` with `0`, the next character in byte order.
fn first_key_after_prefix(common: &UfsKey) -> UfsKey {
    let stem = common.as_str().strip_suffix('/').unwrap_or(common.as_str());
    UfsKey::new(&format!("{stem}0"))
}

/// One page of a listing. It contains every entry after the previous page, up to and including
/// [`next`](Self::next).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListPage {
    /// The objects on this page, in byte order.
    pub entries: Vec<ObjectEntry>,
    /// The common prefixes on this page, in byte order. Each ends in `/`.
    pub common_prefixes: Vec<UfsKey>,
    /// The permission bits of the directories in `common_prefixes`, if the store has those.
    pub prefix_modes: BTreeMap<UfsKey, u32>,
    /// Entries that exist in the store but cannot be represented as objects.
    pub skipped: Vec<Skipped>,
    /// The last key or common prefix that this page covers, if more may follow. `None` means that
    /// the listing is complete.
    pub next: Option<UfsKey>,
    /// The store's own time when it listed this page, if it reports one (the `Date` header).
    pub store_time: Option<Timestamp>,
}

impl ListPage {
    /// Returns the total number of objects and common prefixes on this page.
    pub fn key_count(&self) -> usize {
        self.entries.len() + self.common_prefixes.len()
    }

    /// Returns the greatest key or common prefix on this page, or `None` if it has neither.
    pub(crate) fn last_key(&self) -> Option<UfsKey> {
        let entry = self.entries.last().map(|entry| &entry.key);
        entry.max(self.common_prefixes.last()).cloned()
    }
}

/// An entry that exists in the store but was left out of a listing, with the reason. Skipped
/// entries are reported to the user after metadata is refreshed from the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    /// The entry's path, with invalid UTF-8 replaced by U+FFFD.
    pub name: String,
    /// Why the entry was omitted.
    pub reason: &'static str,
}

/// A multipart upload that has been started but not completed or aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadEntry {
    /// The key of the object that the upload would create.
    pub key: UfsKey,
    /// The upload's ID, for [`UnderFileSystem::abort_upload`].
    pub id: UploadId,
    /// The time since the upload started. Both the start time and the current time come from the
    /// store's clock, because client clocks can be skewed.
    pub age: Duration,
    /// The ID of the write attempt that started the upload, if the store reports it.
    pub write_id: Option<WriteId>,
}
