//! Bucket operations. A bucket is a top-level directory of the namespace.

use std::future::ready;

use arustio_client::{
    DeleteOptions, ErrorKind, FileStatus, FileSystem as _, Freshness, FsPath, Guard, ListOptions,
    MkdirOptions, StatOptions,
};
use arustio_types::text::shell_quoted;
use futures::{StreamExt as _, TryStreamExt as _};
use s3s::dto::{
    Bucket, CreateBucketInput, CreateBucketOutput, DeleteBucketInput, DeleteBucketOutput,
    GetBucketLocationInput, GetBucketLocationOutput, GetBucketVersioningInput,
    GetBucketVersioningOutput, HeadBucketInput, HeadBucketOutput, ListBucketsInput,
    ListBucketsOutput, Owner,
};
use s3s::{S3Error, S3Result, s3_error};

use crate::account::Account;
use crate::error::{from_fs, is_missing};
use crate::{names, object};

/// The region that every bucket reports. Requests can be signed for any region.
const REGION: &str = "us-east-1";
/// The default and maximum number of buckets in a response.
const MAX_BUCKETS: usize = 10_000;

/// Returns the owner that is reported for buckets and objects. S3 ownership does not apply to them,
/// so it is always the caller.
pub(crate) fn owner(account: &Account) -> Owner {
    Owner {
        display_name: Some(account.user.clone()),
        id: Some(account.user.clone()),
    }
}

/// Returns the status of a bucket's directory. Fails with `NoSuchBucket` if the user cannot see it.
pub(crate) async fn require(account: &Account, bucket: &str) -> S3Result<FileStatus> {
    let path = names::bucket_path(bucket)?;
    // Most requests start here, so only a missing bucket is worth a check of the store.
    for freshness in [Freshness::Recent, Freshness::Normal] {
        let options = StatOptions::new().freshness(freshness);
        match account.client.stat(&path, options).await {
            Ok(status) if status.is_dir() => return Ok(status),
            Err(error) if !is_missing(&error) => return Err(from_fs(error)),
            _ => {}
        }
    }
    Err(no_such_bucket(&path))
}

fn no_such_bucket(path: &FsPath) -> S3Error {
    s3_error!(
        NoSuchBucket,
        "the directory {path} does not exist, or you have no grant on it"
    )
}

pub(crate) async fn list_buckets(
    account: &Account,
    input: ListBucketsInput,
) -> S3Result<ListBucketsOutput> {
    let limit = input.max_buckets.map_or(Ok(MAX_BUCKETS), usize::try_from);
    let limit = limit.ok().filter(|limit| (1..=MAX_BUCKETS).contains(limit));
    let limit = limit
        .ok_or_else(|| s3_error!(InvalidArgument, "max-buckets must be 1 to {MAX_BUCKETS}"))?;
    let prefix = input.prefix.as_deref().unwrap_or_default();
    let describe = |entry: FileStatus| {
        let name = entry.path.name().unwrap_or_default();
        // Clients cannot address a directory whose name is not a valid bucket name.
        let is_listed =
            entry.is_dir() && name.starts_with(prefix) && s3s::path::check_bucket_name(name);
        ready(Ok(is_listed.then(|| Bucket {
            name: Some(name.to_owned()),
            creation_date: Some(object::timestamp(entry.modified)),
            bucket_region: Some(REGION.to_owned()),
            bucket_arn: None,
        })))
    };
    let options = ListOptions::new().start_after(input.continuation_token);
    let entries = account.client.list(&FsPath::root(), options);
    let buckets = entries.try_filter_map(describe).take(limit + 1);
    let mut buckets: Vec<_> = buckets.try_collect().await.map_err(from_fs)?;
    let is_truncated = buckets.len() > limit;
    buckets.truncate(limit);
    let last = buckets.last().filter(|_| is_truncated);
    Ok(ListBucketsOutput {
        continuation_token: last.and_then(|bucket| bucket.name.clone()),
        buckets: Some(buckets),
        owner: Some(owner(account)),
        prefix: input.prefix,
    })
}

pub(crate) async fn head_bucket(
    account: &Account,
    input: HeadBucketInput,
) -> S3Result<HeadBucketOutput> {
    require(account, &input.bucket).await?;
    Ok(HeadBucketOutput {
        bucket_region: Some(REGION.to_owned()),
        ..HeadBucketOutput::default()
    })
}

pub(crate) async fn get_bucket_location(
    account: &Account,
    input: GetBucketLocationInput,
) -> S3Result<GetBucketLocationOutput> {
    require(account, &input.bucket).await?;
    // An empty location means us-east-1.
    Ok(GetBucketLocationOutput::default())
}

pub(crate) async fn get_bucket_versioning(
    account: &Account,
    input: GetBucketVersioningInput,
) -> S3Result<GetBucketVersioningOutput> {
    require(account, &input.bucket).await?;
    Ok(GetBucketVersioningOutput::default())
}

/// Creates the bucket's directory. As in us-east-1, this succeeds if the bucket exists, which
/// clients such as rclone rely on before every upload.
pub(crate) async fn create_bucket(
    account: &Account,
    input: CreateBucketInput,
) -> S3Result<CreateBucketOutput> {
    let client = &account.client;
    let path = names::bucket_path(&input.bucket)?;
    let output = CreateBucketOutput {
        location: Some(path.to_string()),
        bucket_arn: None,
    };
    let existing = client.stat(&path, StatOptions::new()).await;
    if existing.is_ok_and(|status| status.is_dir()) {
        return Ok(output);
    }
    if !s3s::path::check_bucket_name(&input.bucket) {
        let rule = "3 to 63 lowercase letters, digits, dots and hyphens";
        return Err(s3_error!(InvalidBucketName, "the name must have {rule}"));
    }
    let root = client.stat(&FsPath::root(), StatOptions::new()).await;
    if root.map_err(from_fs)?.mount.is_none() {
        return Err(s3_error!(
            AccessDenied,
            "cannot create the bucket, because no store that you can access is mounted at /; an \
             administrator can mount one as this bucket: arustio fs mount {} s3://BUCKET",
            shell_quoted(&path)
        ));
    }
    match client
        .mkdir(&path, MkdirOptions::new().exist_ok(true))
        .await
    {
        Ok(_) => Ok(output),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err(s3_error!(BucketAlreadyExists, "{error}"))
        }
        Err(error) => Err(from_fs(error)),
    }
}

pub(crate) async fn delete_bucket(
    account: &Account,
    input: DeleteBucketInput,
) -> S3Result<DeleteBucketOutput> {
    let FileStatus { path, id, .. } = require(account, &input.bucket).await?;
    let guard = Guard {
        path: path.clone(),
        id,
    };
    let options = DeleteOptions::new().guards(vec![guard]);
    match account.client.delete(&path, options).await {
        Ok(_) => Ok(DeleteBucketOutput::default()),
        Err(error) => Err(match error.kind() {
            ErrorKind::NotEmpty => s3_error!(BucketNotEmpty, "delete the objects in {path} first"),
            ErrorKind::NotFound | ErrorKind::Moved => no_such_bucket(&path),
            // The bucket is or contains a mount point. The message explains how to unmount it.
            ErrorKind::Unsupported => s3_error!(AccessDenied, "{error}"),
            _ => from_fs(error),
        }),
    }
}
