//! The [`MultipartControl`] trait, with its options and results.

use std::io;
use std::ops::Range;
use std::time::Duration;

use arustio_client_core::error::Result;
use arustio_client_core::fs::{Committed, CreateOptions};
use arustio_client_core::setters;
use arustio_types::meta::FileStatus;
use arustio_types::meta::upload::UploadRecord;
use arustio_types::{FsPath, ObjectHeaders, Timestamp};
use arustio_ufs::{ObjectTags, PartInfo, StorageOptions};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

/// Multipart uploads that outlive the client that started them. [`Client`](crate::Client)
/// implements it.
///
/// # Contract
///
/// *Ownership.* An upload belongs to the user who created it. Any client of that user or of an
/// administrator may continue it, also concurrently. For all others it does not exist.
///
/// *Visibility.* An upload blocks no name and creates no directory until it is completed. It is
/// bound to its path as text, and does not follow a rename of a parent directory.
///
/// *Durability.* A part is in the store when [`upload_part`](Self::upload_part) returns.
///
/// *Cancellation.* A canceled call stores a whole part or nothing. The other changes run to
/// completion.
///
/// *Errors.* Every method with an `id` fails with `NotFound` if the upload was completed or
/// aborted, or has expired, except that a completion can be retried. The errors of
/// [`FileSystem`](crate::FileSystem) apply too.
#[async_trait]
pub trait MultipartControl: Send + Sync {
    /// Starts an upload to `path`.
    ///
    /// # Errors
    /// `NoSpace` if the user has 10,000 unfinished uploads or the mount 50,000, `InvalidArgument`
    /// for invalid options, `Unsupported` outside a mount, and `ReadOnly` in a read-only mount.
    async fn create_upload(&self, path: &FsPath, options: UploadOptions) -> Result<UploadInfo>;

    /// Returns the description of an upload.
    async fn upload_info(&self, path: &FsPath, id: &str) -> Result<UploadInfo>;

    /// Streams `body` to the store as part `number`, counted from 1. Parts may have gaps and arrive
    /// in any order. The data is not buffered, so the request to the store is retried only if the
    /// size hint of `body` is exactly one chunk, as with `stream::once`.
    ///
    /// # Errors
    /// `InvalidArgument` if the number or the length exceeds the store's limits, or if `body` fails
    /// or does not have exactly `length` bytes. An earlier part with this number is then unchanged.
    async fn upload_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        length: u64,
        body: BoxStream<'static, io::Result<Bytes>>,
    ) -> Result<PartInfo>;

    /// Has the store copy `range` of the file version in `source` into part `number`, like
    /// [`upload_part`](Self::upload_part). Returns `None` if the file is in another bucket, or if the
    /// store cannot or may not copy parts. The caller then has to upload the data.
    ///
    /// # Errors
    /// `Stale` if that version no longer exists.
    async fn copy_part(
        &self,
        path: &FsPath,
        id: &str,
        number: u32,
        source: &FileStatus,
        range: Range<u64>,
    ) -> Result<Option<PartInfo>>;

    /// Returns the parts of an upload, sorted by number.
    async fn list_parts(&self, path: &FsPath, id: &str) -> Result<Vec<PartInfo>>;

    /// Returns up to `limit` uploads under `directory` whose key starts with `prefix`, ordered by
    /// key and then by creation. A key is a path relative to `directory`.
    ///
    /// The list starts after the key and ID in `after`. If that ID is empty or malformed, it starts
    /// after all uploads to that key.
    async fn list_uploads(
        &self,
        directory: &FsPath,
        prefix: &str,
        after: Option<(String, String)>,
        limit: usize,
    ) -> Result<Vec<UploadInfo>>;

    /// Joins `parts`, given by number and ETag in ascending order, and publishes the file
    /// atomically. Other parts are discarded. The file gets the headers, tags, encryption and
    /// storage class of the upload, not those in `options`, and a new id. The first read caches it.
    ///
    /// For at least 15 minutes after a completion, calling this again with the same `parts` returns
    /// the same result, whatever the options. With other parts, it returns `NotFound`.
    ///
    /// # Errors
    /// Those of [`create_with`](crate::FileSystem::create_with) and of a commit, and
    /// `InvalidArgument` if a part is missing, has another ETag or is too small for the store.
    /// After any error except `Unknown`, the namespace is unchanged and the upload is still usable.
    async fn complete_upload(
        &self,
        path: &FsPath,
        id: &str,
        parts: Vec<(u32, String)>,
        options: CreateOptions,
    ) -> Result<Committed>;

    /// Aborts an upload and frees its parts. Waits for a completion that is in progress, and fails
    /// with `NotFound` if that succeeds.
    async fn abort_upload(&self, path: &FsPath, id: &str) -> Result<()>;
}

/// Options for [`MultipartControl::create_upload`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct UploadOptions {
    /// The HTTP headers and user metadata of the file.
    pub headers: ObjectHeaders,
    /// The tags of the object. With any, the upload fails with `Unsupported` outside S3 stores.
    pub tags: ObjectTags,
    /// The encryption, storage class and checksum of the object. An encryption, or another class than
    /// `STANDARD`, fails with `Unsupported` outside S3 stores.
    pub storage: StorageOptions,
    /// The time after which the upload is aborted unless it has been completed. Default: 7 days.
    /// Longer times than 30 days are shortened to that.
    pub expires_in: Duration,
    /// Any text of at most 64 bytes, which [`UploadInfo::tag`] returns.
    pub tag: String,
}

impl Default for UploadOptions {
    fn default() -> Self {
        Self {
            headers: ObjectHeaders::default(),
            tags: ObjectTags::new(),
            storage: StorageOptions::default(),
            expires_in: Duration::from_secs(7 * 24 * 60 * 60),
            tag: String::new(),
        }
    }
}

setters!(UploadOptions {
    headers: ObjectHeaders,
    tags: ObjectTags,
    storage: StorageOptions,
    expires_in: Duration,
    tag: impl Into<String>,
});

/// The description of an unfinished multipart upload.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct UploadInfo {
    /// The upload's ID, which consists of 32 hexadecimal digits. It is not a secret.
    pub id: String,
    /// The path of the file that the upload creates.
    pub path: FsPath,
    /// The name of the user who created the upload.
    pub user: String,
    /// When the upload was created.
    pub created: Timestamp,
    /// The text from [`UploadOptions::tag`].
    pub tag: String,
}

impl UploadInfo {
    pub(crate) fn from_record(upload: UploadRecord) -> Self {
        Self {
            id: upload.id.to_string(),
            path: upload.path,
            user: upload.user,
            created: upload.created,
            tag: upload.tag,
        }
    }
}
