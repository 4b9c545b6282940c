//! `PutObject`, and the steps that all writes share.
//!
//! A write claims its name only when all of its data is in memory or in the store, so a slow client
//! never blocks another writer. A small body is received into memory. Any other body is streamed to
//! a multipart upload. Conditions are enforced by the write that publishes the object.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_client::{
    CreateOptions, ErrorKind, FileStatus, FileSystem as _, FirstRead, Freshness, FsError, FsPath,
    MultipartControl as _, PartInfo, Precondition, StatOptions,
};
use arustio_types::ContentMd5;
use arustio_types::meta::command::CreateMode;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{ETag, PutObjectInput, PutObjectOutput};
use s3s::{S3Error, S3Result, s3_error};

use crate::attributes::{self, NewObject};
use crate::budget::Reservation;
use crate::conditions::{Conditions, Evaluation, precondition_failed};
use crate::context::{Context, DataStream, UNRESERVED_BODY_BYTES, collect};
use crate::error::{from_fs, is_missing};
use crate::handlers::bucket;
use crate::handlers::get::no_such_key;
use crate::{names, object};

/// The tag of the uploads that the endpoint creates for one request. They are not listed.
pub(crate) const INTERNAL_UPLOAD_TAG: &str = "internal";
/// The largest body of a `PutObject` or an `UploadPart`, as in S3.
const MAX_BODY_BYTES: u64 = 5 << 30;
/// The largest object that is held in memory. The client library writes it with one request.
const MAX_BUFFERED_BYTES: u64 = 8 << 20;
/// The size in bytes of the largest part that is buffered, so that it can be retried.
const MAX_BUFFERED_PART_BYTES: u64 = 16 << 20;
/// How long the upload of a request can last, and remains in the store if the endpoint is killed.
const INTERNAL_UPLOAD_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The number of attempts to publish an object. Each failure means that another write succeeded.
const MAX_PUBLISH_ATTEMPTS: usize = 32;

/// The key that a request writes, and the conditions on its current object.
pub(crate) struct Destination<'a> {
    pub(crate) context: &'a Context,
    pub(crate) path: FsPath,
    /// Whether the key ends in `/`, and so names a directory.
    pub(crate) is_directory: bool,
    conditions: Conditions,
    /// The MD5 of the data so far, if the request is a `PutObject`.
    md5: Option<Arc<Mutex<Md5>>>,
    /// The result of `md5`.
    digest: OnceLock<ContentMd5>,
}

impl<'a> Destination<'a> {
    /// Validates the key, and checks that its bucket exists.
    pub(crate) async fn new(context: &'a Context, bucket: &str, key: &str) -> S3Result<Self> {
        let path = names::object_path(bucket, key)?;
        bucket::require(&context.account, bucket).await?;
        Ok(Self {
            context,
            path,
            is_directory: key.ends_with('/'),
            conditions: Conditions::for_write(&context.headers),
            md5: None,
            digest: OnceLock::new(),
        })
    }

    /// Returns `data`, and makes its MD5 the ETag of the object. The store's ETag is not an MD5 if
    /// the data is streamed to an upload, or if the store is not S3.
    fn with_md5_etag(&mut self, data: DataStream) -> DataStream {
        let md5 = Arc::clone(self.md5.insert(Arc::default()));
        data.inspect_ok(move |bytes| md5.lock().update(bytes))
            .boxed()
    }

    /// Returns the MD5 of the body of a `PutObject`, which must have been received completely.
    fn digest(&self) -> Option<ContentMd5> {
        let md5 = self.md5.as_ref()?;
        let finish = || std::mem::take(&mut *md5.lock()).finalize();
        Some(
            *self
                .digest
                .get_or_init(|| ContentMd5::new(u128::from_be_bytes(finish()))),
        )
    }

    /// Reserves memory for an object of `length` bytes, or returns `None` if it must be streamed.
    async fn reserve(&self, length: u64) -> Option<Reservation> {
        if length <= UNRESERVED_BODY_BYTES || length > MAX_BUFFERED_BYTES {
            return (length <= UNRESERVED_BODY_BYTES).then(Reservation::default);
        }
        self.context.admitted().reserve_object(length).await
    }

    /// Stores `data` as the object, and returns its status.
    pub(crate) async fn write(&self, data: Bytes, new: NewObject) -> S3Result<FileStatus> {
        if self.is_directory && data.is_empty() {
            return self.create_directory(&new).await;
        }
        self.require_file()?;
        let write = |options: CreateOptions| {
            let options = new.create_options(self.context, options.length(data.len() as u64));
            let data = data.clone();
            async move {
                let mut writer = self
                    .context
                    .client()
                    .create_with(&self.path, options)
                    .await?;
                writer.write(data).await?;
                Ok(writer.commit().await?.status)
            }
        };
        self.publish(write, from_fs).await
    }

    /// Starts an upload for an object that is too large for memory.
    pub(crate) async fn start_upload(&self, new: NewObject) -> S3Result<InternalUpload<'_>> {
        self.require_file()?;
        if !self.conditions.is_empty() {
            // Fail before the data is transferred, if possible.
            self.evaluate_conditions().await?;
        }
        let options = new
            .single_part_options(&self.context.headers)
            .expires_in(INTERNAL_UPLOAD_LIFETIME)
            .tag(INTERNAL_UPLOAD_TAG);
        let upload = self.context.client().create_upload(&self.path, options);
        Ok(InternalUpload {
            destination: self,
            id: upload.await.map_err(from_fs)?.id,
            is_complete: false,
        })
    }

    /// Completes a multipart upload with `parts`, which are the numbers and ETags of some of `stored`.
    ///
    /// Returns `None` if the request has no conditions, and another write has overtaken the upload. As
    /// on Amazon S3, the request then succeeds, and that write wins.
    pub(crate) async fn complete(
        &self,
        id: &str,
        parts: &[(u32, String)],
        stored: Arc<[PartInfo]>,
    ) -> S3Result<Option<FileStatus>> {
        let client = self.context.client();
        let stored = &stored;
        let complete = |mut options: CreateOptions| async move {
            options.storage.checksum = attributes::body_checksum(self.context);
            options.stored_parts = Some(Arc::clone(stored));
            let committed = client.complete_upload(&self.path, id, parts.to_vec(), options);
            match committed.await {
                Err(error) if error.is_overtaken() => Ok(None),
                committed => Ok(Some(committed?.status)),
            }
        };
        let status = self.publish(complete, from_upload).await?;
        if status.is_none() {
            if !self.conditions.is_empty() {
                return Err(s3_error!(
                    ConditionalRequestConflict,
                    "the key was changed during the upload; upload it again"
                ));
            }
            client
                .abort_upload(&self.path, id)
                .await
                .map_err(from_upload)?;
        }
        Ok(status)
    }

    /// Fails if the key names a directory, which cannot have data.
    pub(crate) fn require_file(&self) -> S3Result<()> {
        if self.is_directory {
            return Err(s3_error!(
                InvalidRequest,
                "a key that ends in / is a directory and cannot have data; remove the slash"
            ));
        }
        Ok(())
    }

    /// Calls `write` with options that make it fail unless the conditions hold. If another write
    /// gets there first, evaluates the conditions again and retries.
    pub(crate) async fn publish<T, F>(
        &self,
        write: impl Fn(CreateOptions) -> F,
        convert: fn(FsError) -> S3Error,
    ) -> S3Result<T>
    where
        F: Future<Output = arustio_client::Result<T>>,
    {
        for attempt in 0..MAX_PUBLISH_ATTEMPTS {
            let mut precondition = Precondition::overwrite_if(self.conditions.is_empty());
            if (attempt > 0 || self.conditions.needs_version())
                && let Some(current) = self.evaluate_conditions().await?
                && !self.conditions.is_empty()
            {
                precondition = Precondition::version_of(&current);
            }
            let options = CreateOptions::new()
                .parents(true)
                .md5(self.digest())
                .precondition(precondition);
            match write(options).await {
                Ok(status) => return Ok(status),
                Err(error) if error.is_busy() => break,
                Err(error) => match error.kind() {
                    ErrorKind::AlreadyExists | ErrorKind::Conflict | ErrorKind::Moved => {}
                    _ => return Err(convert(error)),
                },
            }
        }
        let message = "another client is writing this key; nothing was stored, so retry";
        Err(if self.conditions.is_empty() {
            s3_error!(SlowDown, "{message}")
        } else {
            s3_error!(ConditionalRequestConflict, "{message}")
        })
    }

    /// Checks the conditions against the object that the store has now, and returns its status.
    async fn evaluate_conditions(&self) -> S3Result<Option<FileStatus>> {
        let client = self.context.client();
        let options = StatOptions::new().freshness(Freshness::Refresh);
        let found = if self.is_directory {
            client.stat(&self.path, options).await
        } else {
            // With its headers, the check of a file is one `HEAD`.
            let found = client.find_file(
                &self.path,
                options.resolve_headers(true),
                FirstRead::Unknown,
            );
            found.await.map(|found| found.status().clone())
        };
        let current = match found {
            Ok(status) if status.is_dir() && !self.is_directory => {
                let error = FsError::on(ErrorKind::IsADirectory, &self.path, "it is a directory");
                return Err(from_fs(error));
            }
            Ok(status) if self.is_directory => {
                let has_marker = self.context.client().has_marker(&status).await;
                has_marker.map_err(from_fs)?.then_some(status)
            }
            Ok(status) => Some(status),
            Err(error) if is_missing(&error) => None,
            Err(error) => return Err(from_fs(error)),
        };
        match &current {
            None if self.conditions.needs_object() => Err(no_such_key()),
            Some(status) if self.conditions.evaluate(status) != Evaluation::Passed => {
                Err(precondition_failed())
            }
            _ => Ok(current),
        }
    }

    async fn create_directory(&self, new: &NewObject) -> S3Result<FileStatus> {
        let is_exclusive =
            !self.conditions.is_empty() && self.evaluate_conditions().await?.is_none();
        let mode = if is_exclusive {
            CreateMode::Exclusive
        } else {
            CreateMode::Overwrite
        };
        let options = new.create_options(self.context, CreateOptions::new());
        let client = self.context.client();
        match client.write_marker_with(&self.path, mode, options).await {
            Err(error) if is_exclusive && error.kind() == ErrorKind::AlreadyExists => {
                Err(precondition_failed())
            }
            result => result.map_err(from_fs),
        }
    }
}

/// The multipart upload of one request. It is aborted if it is dropped before it is complete.
pub(crate) struct InternalUpload<'a> {
    destination: &'a Destination<'a>,
    id: String,
    is_complete: bool,
}

impl InternalUpload<'_> {
    /// Stores `data` as the only part, and [completes](Destination::complete) the upload.
    pub(crate) async fn store(
        mut self,
        length: u64,
        data: DataStream,
    ) -> S3Result<Option<FileStatus>> {
        let Destination { context, path, .. } = self.destination;
        let part = send_part(context, path, &self.id, 1, length, data).await?;
        let parts = [(part.number, part.etag.clone())];
        let completed = self.destination.complete(&self.id, &parts, [part].into());
        let status = completed.await?;
        self.is_complete = true;
        Ok(status)
    }
}

impl Drop for InternalUpload<'_> {
    fn drop(&mut self) {
        if self.is_complete {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let Destination { context, path, .. } = self.destination;
        let account = Arc::clone(&context.account);
        let path = path.clone();
        let id = self.id.clone();
        let abort = async move {
            if let Err(error) = account.client.abort_upload(&path, &id).await {
                tracing::debug!(%error, "cannot abort the upload of a failed request; it will expire");
            }
        };
        context.exchange.resources.cleanup.spawn_on(abort, &runtime);
    }
}

pub(crate) async fn put_object(
    context: &Context,
    input: PutObjectInput,
) -> S3Result<PutObjectOutput> {
    let new = NewObject::from_request(&context.headers, input.metadata)?;
    let (length, data) = context.body()?;
    let mut destination = Destination::new(context, &input.bucket, &input.key).await?;
    let data = destination.with_md5_etag(data);
    let limit = length.unwrap_or(MAX_BUFFERED_BYTES);
    let buffer = match destination.reserve(limit).await {
        Some(reservation) => Some((limit, reservation)),
        // A body of unknown length cannot be streamed, because the store needs the length of a part.
        None if length.is_none() => Some((UNRESERVED_BODY_BYTES, Reservation::default())),
        None => None,
    };
    let status = if let Some((limit, reservation)) = buffer {
        let data = collect(data, limit, reservation).await?;
        let data = data.ok_or_else(missing_length)?;
        let status = destination.write(data, new).await?;
        if limit > UNRESERVED_BODY_BYTES {
            context.admitted().count_stored_object();
        }
        Some(status)
    } else {
        let length = streamed_length(length)?;
        let upload = destination.start_upload(new).await?;
        upload.store(length, data).await?
    };
    let e_tag = match &status {
        Some(status) => {
            attributes::report_written(context, status);
            Some(object::etag(status))
        }
        // The other write has ended during this request, so it counts as the later one.
        None => destination
            .digest()
            .map(|md5| ETag::Strong(md5.to_string())),
    };
    Ok(PutObjectOutput {
        e_tag,
        ..PutObjectOutput::default()
    })
}

/// Reserves memory for a part of `length` bytes, unless it is too large or memory is short.
fn try_reserve_part(context: &Context, length: u64) -> Option<Reservation> {
    if length <= UNRESERVED_BODY_BYTES {
        return Some(Reservation::default());
    }
    let reserve = || context.admitted().try_reserve_body(length);
    (length <= MAX_BUFFERED_PART_BYTES).then(reserve).flatten()
}

/// Checks the declared length of a body that is streamed to the store.
pub(crate) fn streamed_length(length: Option<u64>) -> S3Result<u64> {
    match length.ok_or_else(missing_length)? {
        length @ ..=MAX_BODY_BYTES => Ok(length),
        _ => Err(s3_error!(
            EntityTooLarge,
            "a request can write at most 5 GiB; use a multipart upload with smaller parts"
        )),
    }
}

/// Streams `data` to a part of the upload with the given path and id. If `data` fails, returns its
/// error, and no part is stored.
pub(crate) async fn send_part(
    context: &Context,
    path: &FsPath,
    id: &str,
    number: u32,
    length: u64,
    mut data: DataStream,
) -> S3Result<PartInfo> {
    if let Some(reservation) = try_reserve_part(context, length) {
        let whole = async move {
            let whole = collect(data, length, reservation).await?;
            whole.ok_or_else(|| s3_error!(InvalidRequest, "the part exceeds its declared length"))
        };
        data = futures::stream::once(whole).boxed();
    }
    let failure = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&failure);
    let data = data.map_err(move |error| {
        let copy = io::Error::other(error.code().as_str().to_owned());
        *slot.lock() = Some(error);
        copy
    });
    let client = context.client();
    let result = client.upload_part(path, id, number, length, data.boxed());
    let result = result.await;
    result.map_err(|error| failure.lock().take().unwrap_or_else(|| from_upload(error)))
}

/// Converts the error of an operation on a multipart upload.
pub(crate) fn from_upload(error: FsError) -> S3Error {
    if error.kind() == ErrorKind::NotFound {
        return s3_error!(NoSuchUpload, "{error}");
    }
    from_fs(error)
}

fn missing_length() -> S3Error {
    s3_error!(MissingContentLength, "send a Content-Length header")
}
