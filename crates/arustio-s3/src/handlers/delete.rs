//! DeleteObject and DeleteObjects.
//!
//! A prefix exists in S3 only while it has keys. Deleting a key therefore also removes the
//! directories that it leaves empty, unless they have a marker.

use std::collections::BTreeSet;

use arustio_client::{
    Client, DeleteOptions, ErrorKind, FileSystem as _, FsError, FsPath, Guard, Result, StatOptions,
};
use futures::{StreamExt as _, stream};
use s3s::dto::{
    self, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput,
    DeletedObject, ObjectIdentifier,
};
use s3s::{S3Result, s3_error};

use crate::context::Context;
use crate::error::{from_fs, is_missing};
use crate::handlers::bucket;
use crate::{names, object};

/// The maximum number of keys in a DeleteObjects request.
const MAX_KEYS: usize = 1000;
/// The number of keys of one request that are deleted concurrently.
const CONCURRENCY: usize = 32;
/// The number of attempts to delete a key that other clients keep replacing.
const MAX_ATTEMPTS: usize = 16;

/// The result of deleting a file.
enum Deletion {
    /// The file is gone. `existed` is `true` if there was one, in the store or only in the namespace.
    Done { existed: bool },
    /// The file was left alone, because the user's last read has missed its version (S10).
    ReadWasStale,
}

pub(crate) async fn delete_object(
    context: &Context,
    input: DeleteObjectInput,
) -> S3Result<DeleteObjectOutput> {
    let bucket = bucket::require(&context.account, &input.bucket).await?.path;
    let object = ObjectIdentifier {
        key: input.key,
        version_id: input.version_id,
        size: input.if_match_size,
        last_modified_time: input.if_match_last_modified_time,
        e_tag: None,
    };
    if has_condition(&object) || input.if_match.is_some_and(|condition| !condition.is_any()) {
        return Err(conditions_not_implemented());
    }
    if let Some(dir) = delete_key(context, &bucket, &object).await? {
        prune(context.client(), &bucket, dir).await;
    }
    Ok(DeleteObjectOutput::default())
}

pub(crate) async fn delete_objects(
    context: &Context,
    input: DeleteObjectsInput,
) -> S3Result<DeleteObjectsOutput> {
    let client = context.client();
    let objects = input.delete.objects;
    if !(1..=MAX_KEYS).contains(&objects.len()) {
        return Err(s3_error!(MalformedXML, "specify 1 to {MAX_KEYS} keys"));
    }
    // Fail the whole request, so that a client can fall back to deletes without conditions.
    if objects.iter().any(has_condition) {
        return Err(conditions_not_implemented());
    }
    let bucket = &bucket::require(&context.account, &input.bucket).await?.path;
    let delete = |object| async move { (delete_key(context, bucket, &object).await, object) };
    let results = stream::iter(objects).map(delete).buffered(CONCURRENCY);
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    let mut dirs = BTreeSet::new();
    for (result, object) in results.collect::<Vec<_>>().await {
        let key = Some(object.key);
        let version_id = object.version_id;
        match result {
            Ok(dir) => {
                dirs.extend(dir);
                deleted.push(DeletedObject {
                    key,
                    version_id,
                    ..DeletedObject::default()
                });
            }
            Err(error) => errors.push(dto::Error {
                key,
                version_id,
                code: Some(error.code().as_str().to_owned()),
                message: error.message().map(str::to_owned),
            }),
        }
    }
    let prune = |dir| prune(client, bucket, dir);
    let pruned = stream::iter(dirs).for_each_concurrent(CONCURRENCY, prune);
    pruned.await;
    Ok(DeleteObjectsOutput {
        deleted: (input.delete.quiet != Some(true)).then_some(deleted),
        errors: Some(errors),
        request_charged: None,
    })
}

fn has_condition(object: &ObjectIdentifier) -> bool {
    object.e_tag.is_some() || object.size.is_some() || object.last_modified_time.is_some()
}

fn conditions_not_implemented() -> s3s::S3Error {
    s3_error!(NotImplemented, "conditional deletes are not supported")
}

fn changed_since_read() -> s3s::S3Error {
    s3_error!(
        PreconditionFailed,
        "the object was changed directly in the store since the cached version that you have read, \
         and was not deleted; read it again, or repeat the delete to discard that change"
    )
}

/// Deletes one key. Returns the directory that this may have left empty, or `None` if the key did
/// not exist. As in S3, that is not an error.
async fn delete_key(
    context: &Context,
    bucket: &FsPath,
    object: &ObjectIdentifier,
) -> S3Result<Option<FsPath>> {
    object::check_version_id(object.version_id.as_deref())?;
    let path = names::object_path(bucket.name().unwrap_or_default(), &object.key)?;
    let deleted = if object.key.ends_with('/') {
        delete_marker(context.client(), &path)
            .await
            .map(|()| Some(path))
    } else {
        match delete_file(context, &path).await {
            Ok(Deletion::Done { existed }) => Ok(path.parent().filter(|_| existed)),
            Ok(Deletion::ReadWasStale) => return Err(changed_since_read()),
            Err(error) => Err(error),
        }
    };
    match deleted {
        Err(error) if is_missing(&error) => Ok(None),
        deleted => deleted.map_err(from_fs),
    }
}

/// Deletes the marker of the directory `path`, and retries if the directory is removed or replaced
/// concurrently.
async fn delete_marker(client: &Client, path: &FsPath) -> Result<()> {
    for _ in 1..MAX_ATTEMPTS {
        match client.delete_marker(path).await {
            Err(error) if error.kind() == ErrorKind::Moved => {}
            deleted => return deleted,
        }
    }
    client.delete_marker(path).await
}

/// Deletes the file at `path`, but never a directory.
async fn delete_file(context: &Context, path: &FsPath) -> Result<Deletion> {
    let client = context.client();
    let user = &context.account.user;
    let cached_reads = &context.exchange.resources.cached_reads;
    // A delete checks the store itself, so an outdated status only costs another attempt.
    let mut options = StatOptions::new().stale_ok(true);
    let mut existed = false;
    for _ in 0..MAX_ATTEMPTS {
        let is_current = options.refresh;
        match client.stat(path, options).await {
            Ok(file) if !file.is_dir() => {
                if cached_reads.has_missed(user, &file) && file.is_written_directly() {
                    cached_reads.remove(user, path);
                    return Ok(Deletion::ReadWasStale);
                }
                existed = true;
                let path = file.path;
                let id = file.id;
                let guarded = DeleteOptions::new().guards(vec![Guard {
                    path: path.clone(),
                    id,
                }]);
                match client.delete(&path, guarded).await {
                    // The file was replaced or removed, possibly long ago and only in the store.
                    Err(error) if error.kind() == ErrorKind::Moved => {}
                    Err(error) => return Err(error),
                    Ok(_) => {
                        cached_reads.remove(user, &path);
                        return Ok(Deletion::Done { existed });
                    }
                }
            }
            Err(error) if !is_missing(&error) => return Err(error),
            _ if !is_current => {}
            Ok(dir) => {
                client.confirm_no_hidden_file(&dir).await?;
                return Ok(Deletion::Done { existed });
            }
            Err(error) => {
                // The object of an earlier, failed delete can still be in the store.
                if error.kind() != ErrorKind::NotFound || client.confirm_absent(path).await? {
                    return Ok(Deletion::Done { existed });
                }
            }
        }
        options = StatOptions::new().refresh(true);
    }
    let message = "other clients keep replacing the file; retry the delete";
    Err(FsError::on(ErrorKind::Conflict, path, message))
}

/// Removes `dir` and its ancestors in `bucket` while they are empty and have no marker. A failure
/// is only logged: the key has been deleted, and a sync removes such directories too (U2).
async fn prune(client: &Client, bucket: &FsPath, dir: FsPath) {
    if let Err(error) = client.prune_dirs(&dir, bucket).await {
        tracing::debug!(%error, "cannot remove the empty directories of a deleted key");
    }
}
