//! Copies an object within a bucket, with preconditions on both source and target (U4).
//!
//! If the store enforces both preconditions of `CopyObject`, a copy is one request. If it ignores
//! the one on the target, as MinIO does, a small object is read and rewritten in two requests, and
//! a larger one is copied as a multipart upload with a conditional completion. If the store cannot
//! copy parts either, as with Google Cloud Storage, the fallback is a `HEAD` followed by
//! `CopyObject`.
//!
//! The copy keeps the source's user-visible headers (content type, encoding, user metadata) and
//! tags, but never its write ID.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, Method};

use super::fault::Fault;
use super::messages::{quoted_etag, version_from_etag, with_timeout};
use super::s3::{Shared, WRITE_ID_HEADER};
use super::s3_features::Feature;
use super::s3_headers::{WriteHeaders, add_tags, kept_by_copy, tag_count};
use super::s3_requests::{Header, S3Request};
use super::s3_upload::S3Upload;
use super::s3_write::{
    delete, map_not_found_to_conflict, precondition_failure, precondition_header, write,
};
use super::s3_xml::{ETagResponse, parse};
use crate::capability::Support;
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::ufs::{
    ConditionCheck, Payload, UfsCopyOptions, UfsDeleteOptions, UfsReadOptions, UfsWriteOptions,
    Written,
};
use crate::upload::{AbortOptions, CompleteOptions, Upload};

/// Size of each part of a multipart copy, in bytes. The copy is server-side, so large parts cost
/// the client nothing.
const COPY_PART_BYTES: u64 = 512 << 20;
/// Maximum object size for a single `CopyObject`, in bytes.
const MAX_COPY_OBJECT_BYTES: u64 = 5 << 30;
/// Maximum number of concurrent `UploadPartCopy` requests per copy.
const PART_COPY_CONCURRENCY: usize = 4;
/// Objects up to this many bytes can be copied by downloading and uploading them. Even on a slow
/// link, that is faster than the two extra round trips of a multipart copy.
const MAX_REWRITE_BYTES: u64 = 256 << 10;
/// Deadline for the cleanup request after a failed copy.
const ABORT_DEADLINE: Duration = Duration::from_secs(5);

/// The key, size and headers of the object being copied.
struct Source<'a> {
    key: &'a UfsKey,
    size: u64,
    headers: HeaderMap,
    has_tags: bool,
}

/// Copies `source` to `target`, choosing a method that enforces the preconditions in `options`.
pub(super) async fn copy(
    shared: &Arc<Shared>,
    source: &UfsKey,
    target: &UfsKey,
    options: UfsCopyOptions,
) -> Result<Written> {
    let deadline_timer = DeadlineTimer::new(options.deadline);
    // A probe tests how the store itself handles a wrong version, so it skips the client-side
    // checks.
    let use_fallback = options.condition_check == ConditionCheck::WithFallback;
    let capabilities = shared.capabilities();
    let enforces_both = capabilities.copy_source_if == Support::Atomic
        && capabilities.copy_target_if == Support::Atomic;
    let required = &options.source_version;
    let (found, content) = if use_fallback && !enforces_both {
        fetch_source(shared, source, required).await?
    } else {
        (
            stat_source(shared, source, use_fallback.then_some(required)).await?,
            None,
        )
    };
    let job = CopyJob {
        shared,
        source: found,
        target,
        options,
        until: deadline_timer,
    };
    let fits_copy_object = job.source.size <= MAX_COPY_OBJECT_BYTES;
    if !use_fallback || (enforces_both && fits_copy_object) {
        return job.copy_object(true).await;
    }
    if let Some(content) = content {
        return job.rewrite(content).await;
    }
    if fits_copy_object && shared.unsupported.contains(Feature::PartCopy) {
        return job.copy_object_with_checks().await;
    }
    match job.multipart_copy().await {
        Err(UfsError::Unsupported { .. }) if fits_copy_object => {
            let copied = job.copy_object_with_checks().await?;
            shared.unsupported.insert(Feature::PartCopy);
            Ok(copied)
        }
        done => done,
    }
}

/// Fetches the source's metadata with a `HEAD`. Fails with `Stale` if the object is missing or does
/// not have the `required` version.
async fn stat_source<'a>(
    shared: &Shared,
    key: &'a UfsKey,
    required: Option<&ObjectVersion>,
) -> Result<Source<'a>> {
    let stale = || UfsError::Stale {
        at: shared.location(key),
    };
    let found = shared.head_with_headers(key).await?;
    let (entry, headers) = found.ok_or_else(stale)?;
    if required.is_some_and(|required| *required != entry.version) {
        return Err(stale());
    }
    Ok(Source {
        key,
        size: entry.size,
        headers: kept_by_copy(&headers),
        has_tags: tag_count(&headers) > 0,
    })
}

/// Fetches the source's metadata with a `GET`, along with its content if it is at most
/// [`MAX_REWRITE_BYTES`] long. Fails with `Stale` if it does not have the `required` version.
async fn fetch_source<'a>(
    shared: &Shared,
    key: &'a UfsKey,
    required: &ObjectVersion,
) -> Result<(Source<'a>, Option<Payload>)> {
    let options = UfsReadOptions {
        range: Some(0..MAX_REWRITE_BYTES),
        required: Some(required.clone()),
    };
    let (read, headers) = match shared.read(key, &options).await {
        Ok(read) => read,
        // No range is valid for an empty object, and some stores report that before checking the
        // version.
        Err(UfsError::InvalidRange { .. }) => {
            let found = stat_source(shared, key, Some(required)).await?;
            let empty = (found.size == 0).then(Payload::default);
            return Ok((found, empty));
        }
        Err(UfsError::NotFound { at }) => return Err(UfsError::Stale { at }),
        Err(error) => return Err(error),
    };
    // Verify the version, because the store may have ignored `If-Match`.
    if read.entry.version != *required {
        return Err(UfsError::Stale {
            at: shared.location(key),
        });
    }
    let source = Source {
        key,
        size: read.entry.size,
        headers: kept_by_copy(&headers),
        has_tags: tag_count(&headers) > 0,
    };
    let chunks: Vec<Bytes> = read.body.try_collect().await?;
    let content = Payload::from(chunks);
    if content.len() != read.range.end {
        return Err(shared.invalid_response(key, "the body was truncated"));
    }
    let is_complete = content.len() == source.size;
    Ok((source, is_complete.then_some(content)))
}

struct CopyJob<'a> {
    shared: &'a Arc<Shared>,
    source: Source<'a>,
    target: &'a UfsKey,
    options: UfsCopyOptions,
    until: DeadlineTimer,
}

impl CopyJob<'_> {
    fn remaining_time(&self) -> Result<Duration> {
        self.until.check(self.shared.location(self.target))
    }

    /// Returns the source object's headers and tags, to be written with the copy. A `CopyObject`
    /// request does not need them, because the store copies the tags itself.
    async fn headers_with_tags(&self) -> Result<WriteHeaders> {
        let mut headers = self.source.headers.clone();
        if self.source.has_tags {
            add_tags(self.shared, self.source.key, &mut headers).await?;
        }
        Ok(WriteHeaders::new(headers))
    }

    /// Fails with `Stale` if the source no longer has the version to be copied.
    async fn verify_source(&self) -> Result<()> {
        let required = Some(&self.options.source_version);
        stat_source(self.shared, self.source.key, required)
            .await
            .map(drop)
    }

    /// Copies the object with one `CopyObject` request and checks the preconditions on the client
    /// side. The target is checked before the copy. If the store does not enforce the source
    /// version, the source is checked afterward, and the copy is deleted if that check fails.
    async fn copy_object_with_checks(&self) -> Result<Written> {
        let shared = self.shared;
        let mode = &self.options.mode;
        let condition_check = self.options.condition_check;
        shared
            .check_precondition(self.target, mode, Support::Checked, condition_check)
            .await?;
        let copied = self.copy_object(false).await?;
        if shared.capabilities().copy_source_if != Support::Atomic
            && let Err(changed) = self.verify_source().await
        {
            // The target may hold another version of the source, so delete it.
            let options = UfsDeleteOptions::new(Some(copied.version), ABORT_DEADLINE);
            delete(shared, self.target, &options).await?;
            return Err(changed);
        }
        Ok(copied)
    }

    fn copy_source(&self) -> Header {
        let source = self.shared.client.copy_source(self.source.key);
        ("x-amz-copy-source", source)
    }

    fn source_condition(&self) -> Header {
        let etag = quoted_etag(&self.options.source_version);
        ("x-amz-copy-source-if-match", etag)
    }

    /// Sends one `CopyObject`. The precondition on the source is always included, and the one on
    /// the target only if `send_target_condition` is set.
    async fn copy_object(&self, send_target_condition: bool) -> Result<Written> {
        let mut headers = vec![
            self.copy_source(),
            self.source_condition(),
            ("x-amz-metadata-directive", "REPLACE".to_owned()),
            (WRITE_ID_HEADER, self.options.write_id.to_string()),
        ];
        headers.extend(precondition_header(&self.options.mode).filter(|_| send_target_condition));
        let request = S3Request {
            method: Method::PUT,
            key: Some(self.target),
            headers,
            object_headers: self.source.headers.clone(),
            apply_encryption: true,
            ..S3Request::default()
        };
        let done = with_timeout(self.remaining_time()?, async {
            parse::<ETagResponse>(&self.shared.client.request(request).await?)
        });
        match done.await {
            Ok(done) => Ok(Written::acknowledged(version_from_etag(&done.e_tag, None))),
            Err(fault) => Err(self.map_copy_error(fault).await),
        }
    }

    /// Converts a failed `CopyObject` to an error. After a 412, it rechecks the source to determine
    /// which of the two preconditions failed.
    async fn map_copy_error(&self, fault: Fault) -> UfsError {
        let mode = &self.options.mode;
        let precondition =
            matches!(&fault, Fault::Rejected(response_error) if response_error.status == 412);
        if precondition && let Err(error) = self.verify_source().await {
            return error;
        }
        let context = self
            .shared
            .context(self.target, true, precondition_failure(mode));
        map_not_found_to_conflict(context.into_error(fault), mode)
    }

    /// Copies the object with a multipart upload whose parts the store copies server-side. The
    /// precondition on the target is checked when the upload is completed.
    async fn multipart_copy(&self) -> Result<Written> {
        let target = self.target;
        let write_id = self.options.write_id;
        let headers = self.headers_with_tags().await?;
        let upload = S3Upload::begin(
            self.shared,
            target,
            write_id,
            headers,
            self.remaining_time()?,
        )
        .await?;
        let done = self.copy_parts_and_complete(&upload).await;
        if done.is_err() {
            // Abort even if the completion is in doubt. If it is still in flight, it will find no
            // upload; if it was applied, there is nothing to abort.
            let options = AbortOptions {
                deadline: ABORT_DEADLINE,
            };
            if let Err(error) = upload.abort(options).await {
                tracing::warn!(%error, "failed to abort the upload of a failed copy");
            }
        }
        done
    }

    async fn copy_parts_and_complete(&self, upload: &S3Upload) -> Result<Written> {
        let ranges = part_ranges(self.source.size);
        let single = ranges.len() == 1;
        futures::stream::iter(ranges)
            .map(|(number, first, last)| {
                let range = (!single).then_some(first..last + 1);
                let version = &self.options.source_version;
                upload.copy_part(number, self.source.key, version, range, &self.until)
            })
            .buffer_unordered(PART_COPY_CONCURRENCY)
            .try_collect::<()>()
            .await?;
        if self.shared.capabilities().copy_source_if != Support::Atomic
            || self.shared.unsupported.contains(Feature::PartSource)
        {
            self.verify_source().await?;
        }
        let mut options = CompleteOptions::new(self.options.mode.clone(), self.remaining_time()?);
        options.condition_check = self.options.condition_check;
        upload.complete(options).await
    }

    /// Writes `content` to the target. Only the target's precondition is needed, because `content`
    /// was read from the required version of the source.
    async fn rewrite(&self, content: Payload) -> Result<Written> {
        let shared = self.shared;
        let object_headers = &self.headers_with_tags().await?;
        let mode = self.options.mode.clone();
        let options = UfsWriteOptions::new(mode, self.options.write_id, self.remaining_time()?);
        write(shared, self.target, content, &options, object_headers).await
    }
}

/// Splits an object of `size` bytes into `(part number, first byte, last byte)` ranges, with
/// inclusive bounds.
fn part_ranges(size: u64) -> Vec<(u32, u64, u64)> {
    // S3 allows at most 10,000 parts, so very large objects need larger ones.
    let part = COPY_PART_BYTES.max(size.div_ceil(10_000));
    let starts = (0..size).step_by(usize::try_from(part).unwrap_or(usize::MAX));
    let numbered = (1..).zip(starts);
    numbered
        .map(|(number, first)| (number, first, (first + part).min(size) - 1))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_every_byte_once() {
        assert_eq!(part_ranges(1), [(1, 0, 0)]);
        assert_eq!(part_ranges(COPY_PART_BYTES), [(1, 0, COPY_PART_BYTES - 1)]);
        assert_eq!(
            part_ranges(COPY_PART_BYTES + 1),
            [
                (1, 0, COPY_PART_BYTES - 1),
                (2, COPY_PART_BYTES, COPY_PART_BYTES)
            ]
        );
        assert!(part_ranges(5 << 40).len() <= 10_000);
    }
}
