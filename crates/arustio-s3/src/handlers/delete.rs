//! DeleteObject and DeleteObjects.
//!
//! A prefix exists in S3 only while it has keys. Deleting a key therefore also removes the
//! directories that it leaves empty, unless they have a marker.

use std::sync::Arc;

use arustio_client::{DeleteOutcome, DeleteTarget, FileStatus, FileSystem as _, FsPath, Result};
use s3s::dto::{
    self, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput,
    DeletedObject, ETag, ETagCondition, ObjectIdentifier,
};
use s3s::{S3Result, s3_error};

use crate::conditions::precondition_failed;
use crate::context::Context;
use crate::error::from_fs;
use crate::handlers::bucket;
use crate::{names, object};

/// The maximum number of keys in a DeleteObjects request.
const MAX_KEYS: usize = 1000;
/// The ETag of a condition that every existing object meets.
const ANY_ETAG: &str = "*";

pub(crate) async fn delete_object(
    context: &Context,
    input: DeleteObjectInput,
) -> S3Result<DeleteObjectOutput> {
    // s3s drops an empty condition, which no object meets.
    let conditions = [
        ("if-match", input.if_match.is_some()),
        ("x-amz-if-match-size", input.if_match_size.is_some()),
        (
            "x-amz-if-match-last-modified-time",
            input.if_match_last_modified_time.is_some(),
        ),
    ];
    for (header, is_parsed) in conditions {
        if !is_parsed && context.headers.contains_key(header) {
            return Err(precondition_failed());
        }
    }
    let object = ObjectIdentifier {
        key: input.key,
        version_id: input.version_id,
        size: input.if_match_size,
        last_modified_time: input.if_match_last_modified_time,
        e_tag: input.if_match.map(|condition| match condition {
            ETagCondition::ETag(etag) => etag,
            ETagCondition::Any => ETag::Strong(ANY_ETAG.to_owned()),
        }),
    };
    for result in delete_keys(context, &input.bucket, &[object]).await? {
        result?;
    }
    Ok(DeleteObjectOutput::default())
}

pub(crate) async fn delete_objects(
    context: &Context,
    input: DeleteObjectsInput,
) -> S3Result<DeleteObjectsOutput> {
    let objects = input.delete.objects;
    if !(1..=MAX_KEYS).contains(&objects.len()) {
        return Err(s3_error!(MalformedXML, "specify 1 to {MAX_KEYS} keys"));
    }
    // Even a quiet response repeats the objects that could not be deleted.
    for object in &objects {
        names::check_fits_xml(&object.key, "delete it with DeleteObject")?;
        let version = object.version_id.as_deref().unwrap_or_default();
        names::check_fits_xml(version, "omit the version")?;
    }
    let results = delete_keys(context, &input.bucket, &objects).await?;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (object, result) in objects.into_iter().zip(results) {
        let key = Some(object.key);
        let version_id = object.version_id;
        match result {
            Ok(()) => deleted.push(DeletedObject {
                key,
                version_id,
                ..DeletedObject::default()
            }),
            Err(error) => errors.push(dto::Error {
                key,
                version_id,
                code: Some(error.code().as_str().to_owned()),
                message: error.message().map(str::to_owned),
            }),
        }
    }
    Ok(DeleteObjectsOutput {
        deleted: (input.delete.quiet != Some(true)).then_some(deleted),
        errors: Some(errors),
        request_charged: None,
    })
}

/// Deletes `objects` in one batch, and returns the result of each in order.
async fn delete_keys(
    context: &Context,
    bucket: &str,
    objects: &[ObjectIdentifier],
) -> S3Result<Vec<S3Result<()>>> {
    let top = bucket::require(&context.account, bucket).await?.path;
    // Fail the whole request, so that a client can fall back to deletes without these conditions.
    if (objects.iter()).any(|it| it.size.is_some() || it.last_modified_time.is_some()) {
        return Err(s3_error!(
            NotImplemented,
            "only directory buckets have conditions on the size or time; specify an ETag"
        ));
    }
    let mut results = Vec::new();
    let mut targets = Vec::new();
    let mut paths = Vec::new();
    for (index, object) in objects.iter().enumerate() {
        results.push(target_of(context, bucket, object).map(|target| {
            paths.push((index, target.path.clone()));
            targets.push(target);
        }));
    }
    let outcomes = context.client().delete_files(targets, Some(&top)).await;
    for ((index, path), outcome) in paths.into_iter().zip(outcomes) {
        results[index] = to_result(context, &objects[index], &path, outcome);
    }
    Ok(results)
}

/// Returns the file or marker that `object` names, with the conditions for deleting it.
fn target_of(context: &Context, bucket: &str, object: &ObjectIdentifier) -> S3Result<DeleteTarget> {
    object::check_version_id(object.version_id.as_deref())?;
    let path = names::object_path(bucket, &object.key)?;
    let target = if object.key.ends_with('/') {
        DeleteTarget::marker(path)
    } else {
        DeleteTarget::file(path)
    };
    let etag = object.e_tag.clone();
    if target.is_marker && etag.is_none() {
        return Ok(target);
    }
    let resources = Arc::clone(&context.exchange.resources);
    let user = context.account.user.clone();
    Ok(target.condition(move |status| {
        let was_read_stale =
            resources.cached_reads.has_missed(&user, status) && status.is_written_directly();
        has_etag(status, etag.as_ref()) && !was_read_stale
    }))
}

/// Converts the outcome of deleting `object`. As in S3, a missing key is an error only with a
/// condition.
fn to_result(
    context: &Context,
    object: &ObjectIdentifier,
    path: &FsPath,
    outcome: Result<DeleteOutcome>,
) -> S3Result<()> {
    let etag = object.e_tag.as_ref();
    let cached_reads = &context.exchange.resources.cached_reads;
    match outcome.map_err(from_fs)? {
        DeleteOutcome::Missing if etag.is_some() => {
            Err(s3_error!(NoSuchKey, "the specified key does not exist"))
        }
        DeleteOutcome::Missing => Ok(()),
        DeleteOutcome::Kept(status) if !has_etag(&status, etag) => Err(precondition_failed()),
        DeleteOutcome::Kept(_) => {
            // A stale read fails only one delete, so that the user can repeat it.
            cached_reads.remove(&context.account.user, path);
            Err(s3_error!(
                PreconditionFailed,
                "the object was changed directly in the store since the cached version that you \
                 have read, and was not deleted; read it again, or repeat the delete to discard \
                 that change"
            ))
        }
        DeleteOutcome::Deleted => {
            cached_reads.remove(&context.account.user, path);
            Ok(())
        }
    }
}

/// Returns whether `status` meets the condition `etag`, if there is one.
fn has_etag(status: &FileStatus, etag: Option<&ETag>) -> bool {
    etag.is_none_or(|etag| etag.value() == ANY_ETAG || etag.strong_cmp(&object::etag(status)))
}
