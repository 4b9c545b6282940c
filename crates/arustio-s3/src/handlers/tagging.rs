//! `GetObjectTagging`, `PutObjectTagging` and `DeleteObjectTagging`.
//!
//! Only the store holds tags, so each operation is a request to it.

use arustio_client::{ErrorKind, Freshness, ObjectTags};
use s3s::S3Result;
use s3s::dto::{
    DeleteObjectTaggingInput, DeleteObjectTaggingOutput, GetObjectTaggingInput,
    GetObjectTaggingOutput, PutObjectTaggingInput, PutObjectTaggingOutput, Tag,
};

use crate::context::Context;
use crate::error::from_fs;
use crate::handlers::get::{find, no_such_key};
use crate::{attributes, object};

pub(crate) async fn get_object_tagging(
    context: &Context,
    input: GetObjectTaggingInput,
) -> S3Result<GetObjectTaggingOutput> {
    object::check_version_id(input.version_id.as_deref())?;
    let status = find(context, &input.bucket, &input.key, Freshness::Normal).await?;
    let tags = match context.client().object_tags(&status).await {
        Err(error) if error.kind() == ErrorKind::Stale => return Err(no_such_key()),
        tags => tags.map_err(from_fs)?,
    };
    let to_tag = |(key, value)| Tag {
        key: Some(key),
        value: Some(value),
    };
    Ok(GetObjectTaggingOutput {
        tag_set: tags.into_iter().map(to_tag).collect(),
        ..GetObjectTaggingOutput::default()
    })
}

pub(crate) async fn put_object_tagging(
    context: &Context,
    input: PutObjectTaggingInput,
) -> S3Result<PutObjectTaggingOutput> {
    object::check_version_id(input.version_id.as_deref())?;
    let to_pair = |tag: Tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default());
    let pairs = input.tagging.tag_set.into_iter().map(to_pair);
    let tags = attributes::checked_tags(pairs.collect())?;
    set_tags(context, &input.bucket, &input.key, tags).await?;
    Ok(PutObjectTaggingOutput::default())
}

pub(crate) async fn delete_object_tagging(
    context: &Context,
    input: DeleteObjectTaggingInput,
) -> S3Result<DeleteObjectTaggingOutput> {
    object::check_version_id(input.version_id.as_deref())?;
    set_tags(context, &input.bucket, &input.key, ObjectTags::new()).await?;
    Ok(DeleteObjectTaggingOutput::default())
}

async fn set_tags(context: &Context, bucket: &str, key: &str, tags: ObjectTags) -> S3Result<()> {
    // The change checks the object itself.
    let status = find(context, bucket, key, Freshness::Recent).await?;
    let set = context.client().set_object_tags(&status.path, tags);
    set.await.map_err(from_fs)
}
