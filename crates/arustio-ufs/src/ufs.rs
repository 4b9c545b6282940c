//! The seam to an under file system.
//!
//! [`UnderFileSystem`] has the few methods that a backend must have, each with an
//! options struct. Keys are raw ([`UfsKey`]), relative to the root that the backend was
//! opened with, and are never decoded, folded or normalised.
//!
//! What it deliberately is not: a file system. There are no directories, no handles and
//! no appends; `key` says how paths map to keys.
//!
//! Vocabulary: a *version* tells one state of an object from every other one; a *write
//! id* stands in the object and tells our own repeated write from somebody else's; a
//! *mode* is the condition under which a write may take the name; a *deadline* is how
//! long a mutating request may live (nothing that we send may act after it).

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, Timestamp, UfsKey, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};

use crate::capability::Capabilities;
use crate::error::{KeyLocation, Result, UfsError};
use crate::upload::{AbortOptions, Upload, UploadId, UploadOptions};

pub use crate::write::{ConditionCheck, Payload, WriteMode, Written};

/// Objects of one [`UnderFileSystem::delete_batch`]: as many as S3 lists at once.
pub const DELETE_BATCH: usize = 1000;
/// Batches in flight of one [`delete_many`].
const BATCHES_IN_FLIGHT: usize = 4;
/// Deletes in flight of one [`delete_many`], where they go one by one.
const DELETES_IN_FLIGHT: usize = 16;

/// A store of objects under keys.
///
/// # Contract
///
/// *Who calls.* Any task, concurrently; implementations are shared behind an `Arc`.
///
/// *Durable and visible.* When [`write`](Self::write), [`Upload::complete`] or
/// [`copy`](Self::copy) returned a version, the object is durable in the store, and
/// whole: a reader never sees part of a write.
///
/// *Versions.* A read with a required version gives bytes of that version or
/// [`UfsError::Stale`], also when the object is gone; it never mixes versions. The
/// identity is the one field that list, head, read and write all return.
///
/// *Conditions.* A create-only write of a taken name is [`UfsError::AlreadyExists`]; a
/// replace or delete of another version than the required one is
/// [`UfsError::Conflict`]. Neither changes anything.
///
/// *Time.* No mutating request acts after the `deadline` it was given, counted from the
/// call; whatever is still open then is abandoned and its connection closed.
/// [`UfsError::unanswered`] says whether a failed request may still take effect until
/// then; [`Written::unanswered`] and [`Deleted::unanswered`] say the same of an earlier
/// try of a request that then succeeded. A call that returns before its deadline has closed the
/// connections of all its attempts, so only the store can still be working on them.
///
/// *Retries.* Callers do not loop: the layers of this crate do, within the deadline.
///
/// *Dropping a future* abandons the request: a mutation may or may not have happened,
/// and may happen until its deadline. Reads and lists may be dropped freely.
///
/// *Absence.* [`head`](Self::head) of an absent key is `Ok(None)`, deleting one is
/// success, reading one without a required version is [`UfsError::NotFound`].
#[async_trait]
pub trait UnderFileSystem: Send + Sync + fmt::Debug + 'static {
    /// Scheme and root, without secrets.
    fn describe(&self) -> &Description;

    /// What this store can promise, as measured or as known of such stores.
    fn capabilities(&self) -> Capabilities;

    /// What stands under a key.
    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>>;

    /// Streams an object or a range of it. The body yields exactly the bytes of
    /// [`ReadBody::range`], or an error.
    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody>;

    /// Writes a whole object at once.
    async fn write(
        &self,
        key: &UfsKey,
        payload: Payload,
        options: UfsWriteOptions,
    ) -> Result<Written>;

    /// Begins a large object that arrives in parts.
    async fn begin_upload(&self, key: &UfsKey, options: UploadOptions) -> Result<Box<dyn Upload>>;

    /// Uploads that were begun and neither completed nor aborted, of keys that start
    /// with `prefix`, whoever began them. Some stores find them only by the whole key.
    fn list_uploads(&self, prefix: &UfsKey) -> BoxStream<'static, Result<UploadEntry>>;

    /// Ends somebody's upload and frees its parts. An absent one is success.
    async fn abort_upload(
        &self,
        key: &UfsKey,
        upload: &UploadId,
        options: AbortOptions,
    ) -> Result<()>;

    /// Lists in byte order, page by page. Each page is complete for its range of keys,
    /// and an error ends the stream: what was listed before it stays true.
    fn list(&self, options: UfsListOptions) -> BoxStream<'static, Result<ListPage>>;

    /// Deletes one object; an absent one is success.
    async fn delete(&self, key: &UfsKey, options: UfsDeleteOptions) -> Result<Deleted>;

    /// Deletes up to [`DELETE_BATCH`] objects together. The results are in the order of the
    /// requests, each as of [`delete`](Self::delete). [`UfsError::Unsupported`] where the store has no
    /// such request, or these keys cannot stand in it: then nothing was done.
    async fn delete_batch(
        &self,
        requests: &[DeleteRequest],
        deadline: Duration,
    ) -> Result<Vec<Result<Deleted>>>;

    /// Copies inside the store. A source that is not `source_version` any more is
    /// [`UfsError::Stale`]; the copy carries `write_id`, never its source's, and is a symbolic
    /// link where its source is one. It keeps the source's HTTP headers, user metadata and tags.
    async fn copy(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsCopyOptions,
    ) -> Result<Written>;

    /// Renames atomically where [`Capabilities::atomic_rename`] says so, else
    /// [`UfsError::Unsupported`]. Conditions as for [`copy`](Self::copy).
    async fn rename(
        &self,
        source: &UfsKey,
        target: &UfsKey,
        options: UfsRenameOptions,
    ) -> Result<Written>;
}

/// What a store is called: for messages and for telling mounts apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The canonical scheme, such as `s3`.
    pub scheme: &'static str,
    /// Scheme, authority and root, such as `s3://bucket/prefix`; no secrets.
    pub root: Arc<str>,
    /// The endpoint where it is not the scheme's own, such as `http://minio:9000`.
    pub endpoint: Option<String>,
}

impl Description {
    /// The place of a key, for messages.
    pub fn place(&self, key: &UfsKey) -> KeyLocation {
        KeyLocation::new(&self.root, key)
    }
}

/// What list, head and read say of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectEntry {
    /// The object, relative to the root.
    pub key: UfsKey,
    /// Object or directory marker.
    pub kind: EntryKind,
    /// Length in bytes.
    pub size: u64,
    /// When the store says it was last changed.
    pub modified: Timestamp,
    /// What tells this state from every other one.
    pub version: ObjectVersion,
    /// The write id that stands in the object; lists usually do not know it.
    pub write_id: Option<WriteId>,
    /// The bytes are the target of a symbolic link; lists do not know it, nor do stores without
    /// metadata.
    pub link: bool,
    /// The identity is too young to be trusted: read it, do not cache it (U8).
    pub young: bool,
}

/// What a key holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// Bytes.
    Object,
    /// An empty object whose key ends in `/`: a directory that exists by itself.
    Marker,
}

impl EntryKind {
    /// What an object of this key and size is.
    pub fn of(key: &UfsKey, size: u64) -> Self {
        if size == 0 && key.as_str().ends_with('/') {
            Self::Marker
        } else {
            Self::Object
        }
    }
}

/// How to read.
#[derive(Debug, Clone, Default)]
pub struct UfsReadOptions {
    /// The bytes wanted; all of them when `None`. An end behind the object is cut to
    /// its length; an empty range, or a start at or behind the end, is
    /// [`UfsError::InvalidRange`].
    pub range: Option<Range<u64>>,
    /// The only version to read; anything else is [`UfsError::Stale`].
    pub required: Option<ObjectVersion>,
}

/// The bytes of an object of `size` that a read asked for.
pub(crate) fn resolve_range(
    at: KeyLocation,
    wanted: Option<Range<u64>>,
    size: u64,
) -> Result<Range<u64>> {
    let Some(Range { start, end }) = wanted else {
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

/// An object's description and the bytes asked for.
pub struct ReadBody {
    /// What was read.
    pub entry: ObjectEntry,
    /// The bytes that [`body`](Self::body) yields.
    pub range: Range<u64>,
    /// The bytes, in order, in pieces of any size.
    pub body: BoxStream<'static, Result<Bytes>>,
}

impl fmt::Debug for ReadBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadBody")
            .field("entry", &self.entry)
            .field("range", &self.range)
            .finish_non_exhaustive()
    }
}

/// How to write a whole object.
#[derive(Debug, Clone)]
pub struct UfsWriteOptions {
    /// The condition.
    pub mode: WriteMode,
    /// Stands in the object; random for each attempt of the caller.
    pub write_id: WriteId,
    /// How long the request may live.
    pub deadline: Duration,
    /// Who sees to the condition.
    pub guard: ConditionCheck,
    /// The bytes are the target of a symbolic link, and the object says so.
    pub link: bool,
    /// Keeps the HTTP headers, user metadata and tags of the version named by
    /// [`WriteMode::ReplaceIf`]. Otherwise the object gets a content type from its extension. Stores
    /// without headers ignore this.
    pub keep_headers: bool,
}

impl UfsWriteOptions {
    /// A write that is careful about its condition.
    pub fn new(mode: WriteMode, write_id: WriteId, deadline: Duration) -> Self {
        Self {
            mode,
            write_id,
            deadline,
            guard: ConditionCheck::Careful,
            link: false,
            keep_headers: false,
        }
    }
}

/// How to delete.
#[derive(Debug, Clone)]
pub struct UfsDeleteOptions {
    /// The only version to delete; another one is [`UfsError::Conflict`].
    pub required: Option<ObjectVersion>,
    /// How long the request may live.
    pub deadline: Duration,
    /// Who sees to the condition.
    pub guard: ConditionCheck,
}

impl UfsDeleteOptions {
    /// A delete that is careful about its condition.
    pub fn new(required: Option<ObjectVersion>, deadline: Duration) -> Self {
        Self {
            required,
            deadline,
            guard: ConditionCheck::Careful,
        }
    }
}

/// A delete that was carried out, or found nothing to delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Deleted {
    /// An earlier try of the same request got no answer and may still act until the
    /// deadline of the call.
    pub unanswered: bool,
}

/// One of many deletes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteRequest {
    /// The object.
    pub key: UfsKey,
    /// The only version to delete.
    pub required: Option<ObjectVersion>,
}

/// What came of one of many deletes.
#[derive(Debug)]
pub struct DeleteResult {
    /// What was asked for.
    pub request: DeleteRequest,
    /// What came of it.
    pub result: Result<Deleted>,
}

/// The key that a request about several objects is named after.
pub(crate) fn first_key(requests: &[DeleteRequest]) -> UfsKey {
    let first = requests.first();
    first.map_or_else(|| UfsKey::new(""), |request| request.key.clone())
}

/// The answer of a store that deletes several objects one by one.
pub(crate) fn no_batches<T>(about: &Description, requests: &[DeleteRequest]) -> Result<T> {
    Err(UfsError::Unsupported {
        at: about.place(&first_key(requests)),
        what: "deleting these objects at once",
        instead: "delete them one by one",
    })
}

/// Deletes many, by as few requests as the store allows; the results come in any order, one for
/// each request. Each request has the deadline for itself.
pub fn delete_many<'a>(
    ufs: &'a dyn UnderFileSystem,
    requests: BoxStream<'a, DeleteRequest>,
    deadline: Duration,
) -> BoxStream<'a, DeleteResult> {
    let batches = requests.chunks(DELETE_BATCH);
    batches
        .map(move |batch| delete_some(ufs, batch, deadline))
        .buffer_unordered(BATCHES_IN_FLIGHT)
        .flatten()
        .boxed()
}

async fn delete_some<'a>(
    ufs: &'a dyn UnderFileSystem,
    batch: Vec<DeleteRequest>,
    deadline: Duration,
) -> BoxStream<'a, DeleteResult> {
    let together = |(request, result)| DeleteResult { request, result };
    match ufs.delete_batch(&batch, deadline).await {
        Ok(results) => return stream::iter(batch.into_iter().zip(results).map(together)).boxed(),
        // Any of them may still go: that is for the caller to wait for.
        Err(error) if error.unanswered() => {
            let results = batch
                .into_iter()
                .map(move |request| (request, Err(error.clone())));
            return stream::iter(results.map(together)).boxed();
        }
        Err(_) => {}
    }
    let delete = move |request: DeleteRequest| async move {
        let options = UfsDeleteOptions::new(request.required.clone(), deadline);
        let result = ufs.delete(&request.key, options).await;
        DeleteResult { request, result }
    };
    stream::iter(batch)
        .map(delete)
        .buffer_unordered(DELETES_IN_FLIGHT)
        .boxed()
}

/// How to copy.
#[derive(Debug, Clone)]
pub struct UfsCopyOptions {
    /// The only version to copy; anything else is [`UfsError::Stale`].
    pub source_version: ObjectVersion,
    /// The condition on the target.
    pub mode: WriteMode,
    /// Stands in the copy.
    pub write_id: WriteId,
    /// How long each of its requests may live, counted from the call.
    pub deadline: Duration,
    /// Who sees to the conditions.
    pub guard: ConditionCheck,
}

/// How to rename.
#[derive(Debug, Clone)]
pub struct UfsRenameOptions {
    /// The only version to rename; anything else is [`UfsError::Stale`].
    pub source_version: ObjectVersion,
    /// The condition on the target.
    pub mode: WriteMode,
    /// Stands in the object afterwards.
    pub write_id: WriteId,
    /// How long the request may live.
    pub deadline: Duration,
}

/// What to list.
#[derive(Debug, Clone, Default)]
pub struct UfsListOptions {
    /// Only keys that start with this; any text, not only directories.
    pub prefix: UfsKey,
    /// Fold keys with a `/` behind the prefix into one common prefix each.
    pub delimiter: bool,
    /// Only names behind this one in byte order; a key or a common prefix, so that
    /// [`ListPage::next`] can be given here.
    pub start_after: Option<UfsKey>,
    /// At most this many names in all; zero counts as one.
    pub limit: Option<usize>,
}

impl UfsListOptions {
    /// Everything below a prefix.
    pub fn all(prefix: &str) -> Self {
        Self {
            prefix: UfsKey::new(prefix),
            ..Self::default()
        }
    }

    /// One directory level; the prefix is empty or ends in `/`.
    pub fn level(prefix: &str) -> Self {
        Self {
            delimiter: true,
            ..Self::all(prefix)
        }
    }
}

impl UfsListOptions {
    /// The common prefix that a key below the prefix is folded into.
    pub(crate) fn fold(&self, key: &UfsKey) -> Option<UfsKey> {
        if !self.delimiter {
            return None;
        }
        let start = self.prefix.as_str().len();
        let slash = key.as_str().get(start..)?.find('/')?;
        Some(UfsKey::new(&key.as_str()[..=start + slash]))
    }
}

/// A run of names, complete between the page before it and [`next`](Self::next).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListPage {
    /// Objects in byte order.
    pub entries: Vec<ObjectEntry>,
    /// Common prefixes in byte order, each ending in `/`.
    pub common_prefixes: Vec<UfsKey>,
    /// Names that the store has and that no key can state.
    pub skipped: Vec<Skipped>,
    /// The last name that this page covers, when there may be more behind it. `None`:
    /// the listing is complete to the end of the prefix.
    pub next: Option<UfsKey>,
}

impl ListPage {
    /// How many entries and common prefixes there are.
    pub fn names(&self) -> usize {
        self.entries.len() + self.common_prefixes.len()
    }

    /// The last name in byte order.
    pub(crate) fn last_name(&self) -> Option<UfsKey> {
        let entry = self.entries.last().map(|entry| &entry.key);
        entry.max(self.common_prefixes.last()).cloned()
    }
}

/// A name that was left out of a listing, and why; for the report (U3).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    /// The name, with what is not UTF-8 replaced.
    pub name: String,
    /// Why it cannot be used.
    pub reason: &'static str,
}

/// An upload that was begun and neither completed nor aborted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadEntry {
    /// The object that it would become.
    pub key: UfsKey,
    /// What to abort it by.
    pub id: UploadId,
    /// How long ago it was begun, by the store's clock alone: others may show anything.
    pub age: Duration,
    /// Its write id where the store tells it.
    pub write_id: Option<WriteId>,
}
