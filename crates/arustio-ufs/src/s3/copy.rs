//! Copies an object within a bucket in one step, with preconditions on source and target.
//!
//! If the store enforces both preconditions of `CopyObject`, a copy is one request. If it ignores
//! one, as MinIO does, a small object is read and rewritten in two requests. Callers copy a larger
//! one as a multipart upload with a conditional completion. If the store cannot copy parts either,
//! as with Google Cloud Storage, it is copied here, with a `HEAD` followed by `CopyObject`.
//!
//! A directory marker is written again, whatever its ETag is, because SeaweedFS cannot copy one.
//!
//! The copy keeps the source's user-visible headers (content type, encoding, user metadata) and
//! tags, but never its write ID.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Encryption, ObjectHeaders, ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::TryStreamExt;
use http::{HeaderMap, Method};

use super::annotations::denies_annotations;
use super::client::Bucket;
use super::delete::delete;
use super::metadata::{WRITE_ID_HEADER, WriteHeaders, kept_by_copy, tag_count};
use super::read::read;
use super::request::S3Request;
use super::storage::{ALGORITHM_HEADER, attributes, class_in};
use super::tags::read_tags;
use super::upload::{describe, omits_encryption};
use super::write::{map_not_found_to_conflict, precondition_header, write};
use super::xml::ETagResponse;
use crate::capability::Support;
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::fault::{Fault, precondition_failure};
use crate::http::messages::{quoted_etag, version_from_etag};
use crate::http::metadata::{from_http, to_http};
use crate::ufs::{
    ConditionCheck, MAX_REWRITE_BYTES, ObjectTags, Payload, StorageOptions, UfsCopyOptions,
    UfsDeleteOptions, UfsReadOptions, UfsWriteOptions, Written,
};

/// Deadline for the cleanup request after a failed copy.
const ABORT_DEADLINE: Duration = Duration::from_secs(5);
/// The permissions that `CopyObject` requires if the source has tags.
const TAGGED_COPY_PERMISSIONS: &str = "s3:PutObject and s3:PutObjectTagging, or s3:GetObject and \
                                       s3:GetObjectTagging on the copy source";

/// The key and headers of the object being copied.
pub(super) struct SourceObject<'a> {
    key: &'a UfsKey,
    /// Whether a response has shown that the object has no bytes.
    is_empty: bool,
    headers: HeaderMap,
    tag_count: u32,
    encryption: Option<Encryption>,
    /// Whether a response has shown that the storage class is `STANDARD`.
    is_standard: bool,
}

impl SourceObject<'_> {
    /// Returns the object's tags. Sends no request for an object without any.
    pub(super) async fn tags(&self, bucket: &Bucket) -> Result<ObjectTags> {
        if self.tag_count > 0 {
            read_tags(bucket, self.key).await
        } else {
            Ok(ObjectTags::new())
        }
    }

    /// Returns the headers and tags of a copy: the given ones, or else those of this object.
    pub(super) async fn headers_with_tags(
        &self,
        bucket: &Bucket,
        headers: Option<&ObjectHeaders>,
        tags: Option<&ObjectTags>,
    ) -> Result<WriteHeaders> {
        let tags = match tags {
            Some(tags) => tags.clone(),
            None => self.tags(bucket).await?,
        };
        Ok(self.headers_of_copy(headers).with_tags(Some(&tags)))
    }

    /// Returns `options` with what a copy of this object keeps.
    pub(super) fn storage_of_copy(
        &self,
        bucket: &Bucket,
        options: &StorageOptions,
    ) -> StorageOptions {
        let mut storage = bucket.storage.for_copy(options, self.encryption.as_ref());
        // Without a class, the copy would get the default of the mount or of the bucket.
        if options.keeps_source && self.is_standard {
            storage.class = Some("STANDARD".to_owned());
        }
        storage
    }

    fn headers_of_copy(&self, requested: Option<&ObjectHeaders>) -> WriteHeaders {
        let current = from_http(&self.headers);
        let changed = requested.filter(|it| (*it).clone().without_storage() != current);
        WriteHeaders::new(changed.map_or_else(|| self.headers.clone(), to_http))
    }
}

/// Copies `source` to `target`, choosing a method that enforces the preconditions in `options`.
pub(super) async fn copy(
    bucket: &Bucket,
    source: &UfsKey,
    target: &UfsKey,
    options: UfsCopyOptions,
) -> Result<Written> {
    let deadline_timer = DeadlineTimer::new(options.deadline);
    // A probe tests how the store itself handles a wrong version, so it skips the client-side
    // checks.
    let use_fallback = options.condition_check == ConditionCheck::WithFallback;
    let capabilities = bucket.capabilities();
    let enforces_both = capabilities.copy_source_if == Support::Atomic
        && capabilities.copy_target_if == Support::Atomic;
    let needs_checks = use_fallback && !enforces_both;
    let required = &options.source_version;
    let (found, content) = if source.as_str().ends_with('/')
        && let marker = stat_source(bucket, source, None).await?
        && marker.is_empty
    {
        (marker, Some(Payload::default()))
    } else if needs_checks {
        fetch_source(bucket, source, required).await?
    } else if let Some(known) = &options.source_headers {
        let found = SourceObject {
            key: source,
            headers: to_http(known),
            tag_count: known.storage.tag_count,
            encryption: known.storage.encryption.clone(),
            is_empty: false,
            is_standard: false,
        };
        (found, None)
    } else {
        (
            stat_source(bucket, source, use_fallback.then_some(required)).await?,
            None,
        )
    };
    let options = UfsCopyOptions {
        storage: found.storage_of_copy(bucket, &options.storage),
        ..options
    };
    let job = CopyJob {
        bucket,
        source: found,
        target,
        options,
        until: deadline_timer,
    };
    match content {
        Some(content) => job.rewrite(content).await,
        None if needs_checks => job.copy_object_with_checks().await,
        None => job.copy_object(true).await,
    }
}

/// Fetches the source's metadata with a `HEAD`. Fails with `Stale` if the object is missing or does
/// not have the `required` version.
pub(super) async fn stat_source<'a>(
    bucket: &Bucket,
    key: &'a UfsKey,
    required: Option<&ObjectVersion>,
) -> Result<SourceObject<'a>> {
    let stale = || UfsError::Stale {
        at: bucket.location(key),
    };
    let found = bucket.head_with_headers(key).await?;
    let (entry, headers) = found.ok_or_else(stale)?;
    if required.is_some_and(|required| *required != entry.version) {
        return Err(stale());
    }
    Ok(SourceObject {
        key,
        is_empty: entry.size == 0,
        headers: kept_by_copy(&headers),
        tag_count: tag_count(&headers),
        encryption: attributes(&headers).encryption,
        is_standard: class_in(&headers).is_none(),
    })
}

/// Fetches the source's metadata with a `GET`, along with its content if it is at most
/// [`MAX_REWRITE_BYTES`] long. Fails with `Stale` if it does not have the `required` version.
async fn fetch_source<'a>(
    bucket: &Bucket,
    key: &'a UfsKey,
    required: &ObjectVersion,
) -> Result<(SourceObject<'a>, Option<Payload>)> {
    let options = UfsReadOptions {
        range: Some(0..MAX_REWRITE_BYTES),
        required: Some(required.clone()),
        ..UfsReadOptions::default()
    };
    let (read, headers) = match read(bucket, key, &options).await {
        Ok(read) => read,
        // No range is valid for an empty object, and some stores report that before checking the
        // version.
        Err(UfsError::InvalidRange { .. }) => {
            let found = stat_source(bucket, key, Some(required)).await?;
            let empty = found.is_empty.then(Payload::default);
            return Ok((found, empty));
        }
        Err(error) => return Err(error),
    };
    let source = SourceObject {
        key,
        is_empty: false,
        headers: kept_by_copy(&headers),
        tag_count: tag_count(&headers),
        encryption: attributes(&headers).encryption,
        is_standard: class_in(&headers).is_none(),
    };
    let chunks: Vec<Bytes> = read.body.try_collect().await?;
    let content = Payload::from(chunks);
    let is_complete = content.len() == read.entry.size;
    Ok((source, is_complete.then_some(content)))
}

struct CopyJob<'a> {
    bucket: &'a Bucket,
    source: SourceObject<'a>,
    target: &'a UfsKey,
    options: UfsCopyOptions,
    until: DeadlineTimer,
}

impl CopyJob<'_> {
    fn remaining_time(&self) -> Result<Duration> {
        self.until.check(self.bucket.location(self.target))
    }

    /// Fails with `Stale` if the source no longer has the version to be copied.
    async fn verify_source(&self) -> Result<()> {
        let required = Some(&self.options.source_version);
        stat_source(self.bucket, self.source.key, required)
            .await
            .map(drop)
    }

    /// Copies the object with one `CopyObject` request and checks the preconditions on the client
    /// side. The target is checked before the copy. If the store does not enforce the source
    /// version, the source is checked afterward, and the copy is deleted if that check fails.
    async fn copy_object_with_checks(&self) -> Result<Written> {
        let bucket = self.bucket;
        let mode = &self.options.mode;
        let condition_check = self.options.condition_check;
        bucket
            .check_precondition(self.target, mode, Support::Checked, condition_check)
            .await?;
        let copied = self.copy_object(false).await?;
        // A copy onto itself has replaced its source, which the check of the target has covered.
        if bucket.capabilities().copy_source_if != Support::Atomic
            && self.source.key != self.target
            && let Err(changed) = self.verify_source().await
        {
            // The target may hold another version of the source, so delete it.
            let options = UfsDeleteOptions::new(Some(copied.version), ABORT_DEADLINE);
            delete(bucket, self.target, &options).await?;
            return Err(changed);
        }
        Ok(copied)
    }

    /// Sends one `CopyObject`. The precondition on the source is always included, and the one on
    /// the target only if `send_target_condition` is set.
    async fn copy_object(&self, send_target_condition: bool) -> Result<Written> {
        let source = self.bucket.client.copy_source(self.source.key);
        let etag = quoted_etag(&self.options.source_version);
        let mut headers = vec![
            ("x-amz-copy-source", source),
            ("x-amz-copy-source-if-match", etag),
            ("x-amz-metadata-directive", "REPLACE".to_owned()),
            (WRITE_ID_HEADER, self.options.write_id.to_string()),
        ];
        let condition = precondition_header(&self.bucket.capabilities(), &self.options.mode);
        headers.extend(condition.filter(|_| send_target_condition));
        // Without this directive, the store copies the tags itself.
        let tags = self.options.tags.as_ref();
        headers.extend(tags.map(|_| ("x-amz-tagging-directive", "REPLACE".to_owned())));
        let object_headers = self.source.headers_of_copy(self.options.headers.as_deref());
        let storage = &self.options.storage;
        let object_headers = object_headers.with_tags(tags);
        let at = self.bucket.location(self.target);
        let object_headers = object_headers.with_storage(&self.bucket.storage, at, storage)?;
        let algorithm = storage.checksum_algorithm;
        let algorithm = algorithm.filter(|_| self.bucket.capabilities().trailing_checksums);
        headers.extend(algorithm.map(|it| (ALGORITHM_HEADER, it.name().to_owned())));
        let mut request = S3Request {
            method: Method::PUT,
            key: Some(self.target),
            headers,
            object_headers: object_headers.headers.clone(),
            ..S3Request::default()
        };
        let client = &self.bucket.client;
        let mut sent = client.fetch(request.clone(), self.remaining_time()?).await;
        if sent.as_ref().is_err_and(denies_annotations) {
            request
                .headers
                .push(("x-amz-object-annotation-directive", "EXCLUDE".to_owned()));
            sent = client.fetch(request, self.remaining_time()?).await;
        }
        let (done, response): (ETagResponse, _) = match sent {
            Ok(done) => done,
            Err(fault) => return Err(self.map_copy_error(fault).await),
        };
        let response = done.with_headers(response);
        let mut written = object_headers.written(version_from_etag(&done.e_tag, None), &response);
        if let Some(headers) = written.headers.as_mut().filter(|_| tags.is_none()) {
            Arc::make_mut(headers).storage.tag_count = self.source.tag_count;
        }
        let needs_head = omits_encryption(self.bucket, &object_headers, &response);
        let write_id = self.options.write_id;
        describe(self.bucket, self.target, write_id, written, needs_head).await
    }

    /// Converts a failed `CopyObject` to an error. After a 404 or 412, it rechecks the source to
    /// determine which of the two objects has changed.
    async fn map_copy_error(&self, fault: Fault) -> UfsError {
        let mode = &self.options.mode;
        let is_ambiguous =
            matches!(&fault, Fault::Rejected(response) if matches!(response.status, 404 | 412));
        if is_ambiguous && let Err(error) = self.verify_source().await {
            return error;
        }
        let context = self
            .bucket
            .route
            .context(self.target, true, precondition_failure(mode));
        match context.into_error(fault) {
            UfsError::Archived { .. } => UfsError::Archived {
                at: self.bucket.location(self.source.key),
            },
            UfsError::PermissionDenied { at, detail, .. } if self.source.tag_count > 0 => {
                let right = TAGGED_COPY_PERMISSIONS;
                UfsError::PermissionDenied { at, right, detail }
            }
            error => map_not_found_to_conflict(error, mode),
        }
    }

    /// Writes `content` to the target. Only the target's precondition is needed, because `content`
    /// was read from the required version of the source.
    async fn rewrite(&self, content: Payload) -> Result<Written> {
        let bucket = self.bucket;
        let headers = self.options.headers.as_deref();
        let tags = self.options.tags.as_ref();
        let object_headers = &self.source.headers_with_tags(bucket, headers, tags).await?;
        let mode = self.options.mode.clone();
        let options = UfsWriteOptions {
            storage: self.options.storage.clone(),
            ..UfsWriteOptions::new(mode, self.options.write_id, self.remaining_time()?)
        };
        write(bucket, self.target, content, &options, object_headers).await
    }
}
