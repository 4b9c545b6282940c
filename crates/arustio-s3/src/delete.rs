//! DeleteObject and DeleteObjects.
//!
//! A prefix exists in S3 only while it has keys. Deleting a key therefore also removes the
//! directories that it leaves empty, unless they have a marker.

use std::collections::BTreeSet;

use arustio_client::{
    Client, DeleteOptions, ErrorKind, FileStatus, FileSystem as _, FsPath, Guard, Result,
    StatOptions,
};
use futures::{StreamExt as _, stream};
use s3s::dto::{
    self, DeleteObjectInput, DeleteObjectOutput, DeleteObjectsInput, DeleteObjectsOutput,
    DeletedObject, ObjectIdentifier,
};
use s3s::{S3Result, s3_error};

use crate::account::Account;
use crate::error::from_fs;
use crate::list::is_missing;
use crate::{bucket, names};

/// The maximum number of keys in a DeleteObjects request.
const MAX_KEYS: usize = 1000;
/// The number of keys of one request that are deleted concurrently.
const CONCURRENCY: usize = 32;

pub(crate) async fn delete_object(
    account: &Account,
    input: DeleteObjectInput,
) -> S3Result<DeleteObjectOutput> {
    let bucket = bucket::require(account, &input.bucket).await?;
    if input.if_match.is_some_and(|condition| !condition.is_any()) {
        return Err(conditions_not_implemented());
    }
    let object = ObjectIdentifier {
        key: input.key,
        version_id: input.version_id,
        size: input.if_match_size,
        last_modified_time: input.if_match_last_modified_time,
        e_tag: None,
    };
    if let Some(path) = delete_key(&account.client, &bucket, &object).await? {
        prune_parents(&account.client, &path).await;
    }
    Ok(DeleteObjectOutput::default())
}

pub(crate) async fn delete_objects(
    account: &Account,
    input: DeleteObjectsInput,
) -> S3Result<DeleteObjectsOutput> {
    let (client, objects) = (&account.client, input.delete.objects);
    if !(1..=MAX_KEYS).contains(&objects.len()) {
        return Err(s3_error!(MalformedXML, "specify 1 to {MAX_KEYS} keys"));
    }
    let bucket = &bucket::require(account, &input.bucket).await?;
    let delete = |object| async move { (delete_key(client, bucket, &object).await, object) };
    let results = stream::iter(objects).map(delete).buffered(CONCURRENCY);
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    let mut parents = BTreeSet::new();
    for (result, object) in results.collect::<Vec<_>>().await {
        let (key, version_id) = (Some(object.key), object.version_id);
        match result {
            Ok(path) => {
                parents.extend(path.and_then(|path| path.parent()));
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
    let prune = |dir| prune(client, Some(dir));
    let parents = stream::iter(parents);
    parents.for_each_concurrent(CONCURRENCY, prune).await;
    Ok(DeleteObjectsOutput {
        deleted: (input.delete.quiet != Some(true)).then_some(deleted),
        errors: Some(errors),
        request_charged: None,
    })
}

fn conditions_not_implemented() -> s3s::S3Error {
    s3_error!(NotImplemented, "conditional deletes are not supported")
}

/// Deletes one key, and returns its path unless it did not exist. As in S3, that is not an error.
async fn delete_key(
    client: &Client,
    bucket: &FileStatus,
    object: &ObjectIdentifier,
) -> S3Result<Option<FsPath>> {
    if object.e_tag.is_some() || object.size.is_some() || object.last_modified_time.is_some() {
        return Err(conditions_not_implemented());
    }
    if object.version_id.as_ref().is_some_and(|id| id != "null") {
        return Err(s3_error!(InvalidArgument, "buckets have no versions"));
    }
    let path = names::object_path(bucket.path.name().unwrap_or_default(), &object.key)?;
    if path == bucket.path {
        return Err(s3_error!(InvalidArgument, "the key is empty"));
    }
    match delete_path(client, &path, object.key.ends_with('/')).await {
        Ok(existed) => Ok(existed.then_some(path)),
        Err(error) if is_missing(&error) => Ok(None),
        // The key existed when this request started, and another request has since replaced or
        // deleted it. That is a valid outcome of deleting it first.
        Err(error) if error.kind() == ErrorKind::Moved => Ok(None),
        Err(error) => Err(from_fs(error)),
    }
}

/// Deletes the file at `path`, or the directory's marker if `is_marker` is set.
async fn delete_path(client: &Client, path: &FsPath, is_marker: bool) -> Result<bool> {
    // The store may have an object that the namespace does not know yet.
    let status = client.stat(path, StatOptions::new().refresh(true)).await?;
    if status.is_dir() != is_marker || (is_marker && status.source.is_none()) {
        return Ok(false);
    }
    delete_exactly(client, &status).await.map(|()| true)
}

/// Deletes a file or an empty directory. Fails with `Moved` if another one has taken its place.
async fn delete_exactly(client: &Client, status: &FileStatus) -> Result<()> {
    let guard = Guard {
        path: status.path.clone(),
        id: status.id,
    };
    let options = DeleteOptions::new().guards(vec![guard]);
    client.delete(&status.path, options).await.map(drop)
}

/// Removes the empty directories above `path` that have no marker.
pub(crate) async fn prune_parents(client: &Client, path: &FsPath) {
    prune(client, path.parent()).await;
}

/// Removes `dir` and then its ancestors while they are empty and have no marker. A failure is
/// ignored, because the next sync removes such a directory too (guarantee U2).
async fn prune(client: &Client, mut dir: Option<FsPath>) {
    while let Some(path) = dir.filter(|path| path.depth() > 1) {
        let result = match client.stat(&path, StatOptions::new().refresh(true)).await {
            Ok(status) if !status.is_dir() || status.source.is_some() => return,
            Ok(status) => delete_exactly(client, &status).await,
            Err(error) => Err(error),
        };
        if result.is_err_and(|error| !is_missing(&error)) {
            return;
        }
        dir = path.parent();
    }
}
