//! S3 multipart uploads. The write ID is set when an upload starts, and the precondition is checked
//! when it completes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_types::{Encryption, ObjectVersion, Source, UfsKey, WriteId};
use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, Method};
use parking_lot::Mutex;

use super::client::Bucket;
use super::features::Feature;
use super::metadata::{WRITE_ID_HEADER, WriteHeaders};
use super::part_copy::{enforces_source_version, send_part_copy, verify_source};
use super::request::{Header, S3Request};
use super::storage::ALGORITHM_HEADER;
use super::write::{map_not_found_to_conflict, precondition_header};
use super::xml::{CreateUploadResponse, ETagResponse, complete_document};
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::fault::{Fault, precondition_failure};
use crate::http::messages::{quoted_etag, version_from_etag, with_timeout};
use crate::ufs::{ConditionCheck, Payload, StorageOptions, Written};
use crate::upload::resume::check_no_gap;
use crate::upload::{AbortOptions, CompleteOptions, Upload, UploadId};

/// Deadline for the background abort of a dropped upload.
const ABORT_DEADLINE: Duration = Duration::from_secs(10);

/// An S3 multipart upload in progress.
#[derive(Debug)]
pub(super) struct S3Upload {
    bucket: Arc<Bucket>,
    key: UfsKey,
    id: UploadId,
    write_id: WriteId,
    headers: WriteHeaders,
    /// The object that [`Upload::copy_part`] copies from.
    pub(super) copy_of: Option<Source>,
    /// The ETags of the uploaded parts, by part number.
    part_etags: Mutex<BTreeMap<u32, String>>,
    /// Whether dropping this handle should abort the upload.
    abort_on_drop: AtomicBool,
}

impl S3Upload {
    /// Starts a multipart upload. The completed object will have `write_id` and `object_headers`.
    pub(super) async fn begin(
        bucket: &Arc<Bucket>,
        key: &UfsKey,
        write_id: WriteId,
        object_headers: WriteHeaders,
        storage: &StorageOptions,
        deadline: Duration,
    ) -> Result<Self> {
        let object_headers =
            object_headers.with_storage(&bucket.storage, bucket.location(key), storage)?;
        let mut checksum = Vec::new();
        if let Some(algorithm) = storage.checksum_algorithm {
            checksum.push((ALGORITHM_HEADER, algorithm.name().to_owned()));
            if storage.full_object_checksum {
                checksum.push(("x-amz-checksum-type", "FULL_OBJECT".to_owned()));
            }
        }
        let mut headers = vec![(WRITE_ID_HEADER, write_id.to_string())];
        headers.extend(checksum.iter().cloned());
        let request = S3Request {
            method: Method::POST,
            key: Some(key),
            query: &[("uploads", "")],
            headers,
            object_headers: object_headers.headers.clone(),
            ..S3Request::default()
        };
        let started = bucket.client.fetch(request, deadline).await;
        let lacks_algorithm = || UfsError::Unsupported {
            at: bucket.location(key),
            what: "this checksum of a multipart upload",
            instead: "start the upload without it",
        };
        let (CreateUploadResponse { upload_id }, response) =
            match started.map_err(|fault| bucket.route.write_error(key, fault)) {
                Err(UfsError::InvalidArgument { .. }) if !checksum.is_empty() => {
                    return Err(lacks_algorithm());
                }
                started => started?,
            };
        let upload = Self {
            bucket: Arc::clone(bucket),
            key: key.clone(),
            id: UploadId::new(&upload_id),
            write_id,
            headers: object_headers,
            copy_of: None,
            part_etags: Mutex::default(),
            abort_on_drop: AtomicBool::new(true),
        };
        let is_confirmed =
            |(name, value): &Header| response.get(*name).is_some_and(|it| it == value);
        if !checksum.iter().all(is_confirmed) {
            upload.abort(AbortOptions { deadline }).await?;
            return Err(lacks_algorithm());
        }
        Ok(upload)
    }

    /// Copies `range` of `source`, or all of it, into part `number` on the server side. Returns
    /// `false` if the store cannot do that.
    async fn copy_from(
        &self,
        number: u32,
        source: &Source,
        range: Option<Range<u64>>,
        deadline: Duration,
    ) -> Result<bool> {
        let copied = send_part_copy(
            &self.bucket,
            &self.key,
            &self.id,
            number,
            source,
            range,
            deadline,
        );
        match copied.await {
            Err(UfsError::Unsupported { .. }) => Ok(false),
            part => {
                let etag = format!("\"{}\"", part?.etag);
                self.part_etags.lock().insert(number, etag);
                Ok(true)
            }
        }
    }

    fn completion_document(&self) -> Result<String> {
        let part_etags = self.part_etags.lock();
        check_no_gap(&self.bucket.location(&self.key), part_etags.keys())?;
        Ok(complete_document(
            part_etags
                .iter()
                .map(|(number, etag)| (*number, etag.as_str(), None)),
        ))
    }
}

#[async_trait]
impl Upload for S3Upload {
    fn id(&self) -> &UploadId {
        &self.id
    }

    async fn put_part(&self, number: u32, payload: Payload, deadline: Duration) -> Result<()> {
        let text = number.to_string();
        let request = S3Request {
            key: Some(&self.key),
            query: &[("partNumber", &text), ("uploadId", self.id.as_str())],
            body: payload,
            ..S3Request::default()
        };
        let checksum = self.bucket.cheapest_checksum();
        let sent = self.bucket.put(request, checksum, deadline).await;
        let (version, _) = sent.map_err(|fault| self.bucket.route.write_error(&self.key, fault))?;
        if checksum != self.bucket.cheapest_checksum() {
            return Err(UfsError::Unavailable {
                at: self.bucket.location(&self.key),
                cause: "the store no longer verifies a CRC32C; send the part again".to_owned(),
                in_doubt: false,
            });
        }
        self.part_etags.lock().insert(number, quoted_etag(&version));
        Ok(())
    }

    async fn reuse_part(
        &self,
        number: u32,
        version: &ObjectVersion,
        range: Range<u64>,
        deadline: Duration,
    ) -> Result<bool> {
        // Unless the store enforces the precondition on the source, the part could come from
        // another version.
        if !enforces_source_version(&self.bucket) {
            return Ok(false);
        }
        let source = Source {
            key: self.key.clone(),
            version: version.clone(),
        };
        match self.copy_from(number, &source, Some(range), deadline).await {
            Err(UfsError::PermissionDenied { .. } | UfsError::Archived { .. }) => Ok(false),
            copied => Ok(copied? && enforces_source_version(&self.bucket)),
        }
    }

    async fn copy_part(
        &self,
        number: u32,
        range: Option<Range<u64>>,
        deadline: Duration,
    ) -> Result<bool> {
        match &self.copy_of {
            Some(source) => self.copy_from(number, source, range, deadline).await,
            None => Ok(false),
        }
    }

    async fn detach(&self) -> Result<()> {
        self.abort_on_drop.store(false, Ordering::SeqCst);
        Ok(())
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let deadline_timer = DeadlineTimer::new(options.deadline);
        if self.part_etags.lock().is_empty() {
            self.put_part(1, Payload::default(), options.deadline)
                .await?;
        }
        if let Some(source) = &self.copy_of
            && !enforces_source_version(&self.bucket)
        {
            verify_source(&self.bucket, source).await?;
        }
        let document = self.completion_document()?;
        let options = CompleteOptions {
            deadline: deadline_timer.remaining(),
            ..options
        };
        // Do not abort on drop while the completion may be creating the object.
        let set_in_doubt = |in_doubt: bool| self.abort_on_drop.store(!in_doubt, Ordering::SeqCst);
        let (version, response) = complete(
            &self.bucket,
            &self.key,
            &self.id,
            &document,
            &options,
            set_in_doubt,
        )
        .await?;
        let written = self.headers.written(version, &response);
        let needs_head = omits_encryption(&self.bucket, &self.headers, &response);
        describe(&self.bucket, &self.key, self.write_id, written, needs_head).await
    }

    async fn abort(&self, options: AbortOptions) -> Result<()> {
        self.abort_on_drop.store(false, Ordering::SeqCst);
        abort(&self.bucket, &self.key, &self.id, options.deadline).await
    }
}

impl Drop for S3Upload {
    fn drop(&mut self) {
        if !self.abort_on_drop.swap(false, Ordering::SeqCst) {
            return;
        }
        // The abort runs detached and is bounded by its deadline. A caller that needs the result
        // calls `abort` itself.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let bucket = Arc::clone(&self.bucket);
        let key = self.key.clone();
        let id = self.id.clone();
        runtime.spawn(async move {
            if let Err(error) = abort(&bucket, &key, &id, ABORT_DEADLINE).await {
                tracing::warn!(%error, "failed to abort a dropped upload");
            }
        });
    }
}

/// Completes a multipart upload with the parts in `document`. Calls `set_in_doubt` with `true` before
/// each request, and with `false` once that request is known to have failed. Returns the new version
/// and the response headers.
pub(super) async fn complete(
    bucket: &Bucket,
    key: &UfsKey,
    id: &UploadId,
    document: &str,
    options: &CompleteOptions,
    set_in_doubt: impl Fn(bool),
) -> Result<(ObjectVersion, HeaderMap)> {
    let deadline_timer = DeadlineTimer::new(options.deadline);
    let mode = &options.mode;
    loop {
        let support = bucket.capabilities().complete_if;
        bucket
            .check_precondition(key, mode, support, options.condition_check)
            .await?;
        let sent_feature = bucket
            .unsupported
            .if_supported(Feature::for_completion(mode));
        let condition =
            precondition_header(&bucket.capabilities(), mode).filter(|_| sent_feature.is_some());
        let remaining = deadline_timer.check(bucket.location(key))?;
        set_in_doubt(true);
        let fault =
            match send_completion(bucket, key, id, document.to_owned(), condition, remaining).await
            {
                Ok(written) => return Ok(written),
                Err(fault) => fault,
            };
        if options.condition_check == ConditionCheck::WithFallback
            && bucket
                .unsupported
                .record_if_unsupported(sent_feature, &fault)
        {
            set_in_doubt(false);
            continue;
        }
        let has_code = |code| matches!(&fault, Fault::Rejected(response) if response.code == code);
        let no_upload = has_code("NoSuchUpload");
        let is_overtaken = has_code("ConditionalRequestConflict");
        let context = bucket.route.context(key, true, precondition_failure(mode));
        let error = match context.into_error(fault) {
            _ if is_overtaken => UfsError::Overtaken {
                at: bucket.location(key),
            },
            error if no_upload => error,
            error => map_not_found_to_conflict(error, mode),
        };
        set_in_doubt(error.in_doubt());
        return Err(error);
    }
}

/// Returns whether an object can be encrypted although the `response` to its completion or copy does
/// not show that, as on MinIO.
pub(super) fn omits_encryption(
    bucket: &Bucket,
    request: &WriteHeaders,
    response: &HeaderMap,
) -> bool {
    let is_likely = request.headers.contains_key(Encryption::HEADERS[0])
        || bucket.client.has_seen_encryption.load(Ordering::Relaxed);
    is_likely && !response.contains_key(Encryption::HEADERS[0])
}

/// Returns the result of a completion or a copy, from a `HEAD` if `needs_head` is set or if the ETag is
/// empty, as with Ceph RGW. Only the latter fails if another writer has replaced the object already.
pub(super) async fn describe(
    bucket: &Bucket,
    key: &UfsKey,
    write_id: WriteId,
    written: Written,
    needs_head: bool,
) -> Result<Written> {
    let has_etag = !written.version.identity.as_str().is_empty();
    if has_etag && !needs_head {
        return Ok(written);
    }
    let reason = match bucket.head(key).await {
        Ok(Some(entry)) if entry.write_id == Some(write_id) => {
            return Ok(Written {
                headers: entry.headers,
                ..Written::acknowledged(entry.version)
            });
        }
        _ if has_etag => return Ok(written),
        Ok(_) => "the object was replaced or deleted".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(UfsError::Unavailable {
        at: bucket.location(key),
        cause: format!("cannot read the ETag of the completed upload: {reason}"),
        in_doubt: true,
    })
}

async fn send_completion(
    bucket: &Bucket,
    key: &UfsKey,
    id: &UploadId,
    document: String,
    condition: Option<Header>,
    deadline: Duration,
) -> Result<(ObjectVersion, HeaderMap), Fault> {
    let request = S3Request {
        method: Method::POST,
        key: Some(key),
        query: &[("uploadId", id.as_str())],
        headers: condition.into_iter().collect(),
        body: Bytes::from(document).into(),
        ..S3Request::default()
    };
    let (done, headers): (ETagResponse, _) = bucket.client.fetch(request, deadline).await?;
    let version_id = headers.get("x-amz-version-id");
    let version = version_from_etag(&done.e_tag, version_id.and_then(|id| id.to_str().ok()));
    Ok((version, done.with_headers(headers)))
}

/// Aborts a multipart upload. Succeeds if the upload does not exist.
pub(super) async fn abort(
    bucket: &Bucket,
    key: &UfsKey,
    id: &UploadId,
    deadline: Duration,
) -> Result<()> {
    let request = S3Request {
        method: Method::DELETE,
        key: Some(key),
        query: &[("uploadId", id.as_str())],
        ..S3Request::default()
    };
    match with_timeout(deadline, bucket.client.send(request)).await {
        Ok(_) => Ok(()),
        Err(fault) => match bucket.route.write_error(key, fault) {
            UfsError::NotFound { .. } => Ok(()),
            error => Err(error),
        },
    }
}
