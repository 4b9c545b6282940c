//! ListObjects, ListObjectsV2 and ListObjectVersions, which differ only in their parameter names.

use std::time::Duration;

use arustio_client::FileStatus;
use arustio_client::key_order::{KeyKind, KeyQuery, KeyWalk};
use arustio_types::{SystemClock, Timestamp, WallClock as _};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::{
    CommonPrefix, ETag, EncodingType, ListObjectVersionsInput, ListObjectVersionsOutput,
    ListObjectsInput, ListObjectsOutput, ListObjectsV2Input, ListObjectsV2Output, Object,
    ObjectStorageClass, ObjectVersion,
};
use s3s::{S3Result, s3_error};

use crate::account::Account;
use crate::context::Context;
use crate::error::from_fs;
use crate::handlers::bucket;
use crate::{attributes, names, object};

/// The default and maximum number of keys and common prefixes in a response.
const MAX_KEYS: i32 = 1000;
/// With an explicit `sync.interval`, how long the pages of one listing share the syncs of their
/// directories. This bounds the age of the metadata that an old continuation token gets.
const MAX_LISTING_DURATION: Duration = Duration::from_secs(60 * 60);
/// The characters that `encoding-type=url` escapes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'*');

/// Encodes the keys in a response as the request's `encoding-type` specifies.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Encoding {
    is_url: bool,
}

impl Encoding {
    pub(crate) fn new(requested: Option<&EncodingType>) -> S3Result<Self> {
        match requested.map(EncodingType::as_str) {
            None => Ok(Self { is_url: false }),
            Some(EncodingType::URL) => Ok(Self { is_url: true }),
            Some(_) => Err(s3_error!(InvalidArgument, "encoding-type must be url")),
        }
    }

    pub(crate) fn key(self, key: &str) -> String {
        if self.is_url {
            utf8_percent_encode(key, ESCAPED).to_string()
        } else {
            key.to_owned()
        }
    }

    /// Encodes a parameter that the response omits if it is empty.
    pub(crate) fn optional(self, key: &str) -> Option<String> {
        (!key.is_empty()).then(|| self.key(key))
    }
}

/// The contents of a continuation token, with which any endpoint can continue the listing.
#[derive(Debug)]
struct Continuation {
    /// When the first page was requested.
    started: Timestamp,
    /// The last key or common prefix that was returned.
    after: String,
}

impl Continuation {
    fn decode(token: &str) -> Option<Self> {
        let (started, after) = token.split_once('-')?;
        Some(Self {
            started: Timestamp::from_millis(started.parse().ok()?),
            after: String::from_utf8(hex::decode(after).ok()?).ok()?,
        })
    }

    fn encode(&self) -> String {
        format!("{}-{}", self.started.millis(), hex::encode(&self.after))
    }
}

/// One response of a listing.
#[derive(Debug, Default)]
struct Page {
    objects: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    /// If there are more entries, the last key or common prefix, without encoding.
    next: Option<String>,
}

impl Page {
    async fn read(
        context: &Context,
        bucket: &str,
        query: KeyQuery<'_>,
        max_keys: Option<i32>,
        encoding: Encoding,
    ) -> S3Result<Self> {
        let limit = usize::try_from(max_keys.unwrap_or(MAX_KEYS).min(MAX_KEYS))
            .map_err(|_| s3_error!(InvalidArgument, "max-keys must not be negative"))?;
        let account = &context.account;
        let cached_reads = &context.exchange.resources.cached_reads;
        let path = names::bucket_path(bucket)?;
        let query = KeyQuery {
            max_keys: Some(limit),
            ..query
        };
        let walk = KeyWalk::start(&account.client, &path, query).await;
        let mut walk = walk.map_err(from_fs)?;
        let mut page = Self::default();
        let mut last = None;
        while page.len() < limit
            && let Some(item) = walk.next().await.map_err(from_fs)?
        {
            let key = encoding.key(&item.key);
            names::check_fits_xml(&key, "list with encoding-type=url")?;
            let key = Some(key);
            match item.kind {
                KeyKind::Entry(status) => {
                    cached_reads.record_listed_size(&account.user, &status);
                    page.objects.push(describe(account, key, &status));
                }
                KeyKind::Unusable(unusable) => page.objects.push(Object {
                    key,
                    e_tag: Some(ETag::Strong(unusable.etag)),
                    last_modified: Some(object::timestamp(unusable.modified)),
                    size: i64::try_from(unusable.size).ok(),
                    storage_class: Some(ObjectStorageClass::from_static(
                        ObjectStorageClass::STANDARD,
                    )),
                    owner: Some(bucket::owner(account)),
                    ..Object::default()
                }),
                KeyKind::CommonPrefix => page.prefixes.push(CommonPrefix { prefix: key }),
            }
            last = Some(item.key);
        }
        if walk.saw_missing_directory {
            // A missing or unmounted bucket must not look like an empty one.
            bucket::require(account, bucket).await?;
        }
        if page.len() == limit && walk.may_continue().await.map_err(from_fs)? {
            page.next = last;
        }
        Ok(page)
    }

    fn len(&self) -> usize {
        self.objects.len() + self.prefixes.len()
    }
}

fn describe(account: &Account, key: Option<String>, status: &FileStatus) -> Object {
    Object {
        key,
        e_tag: Some(object::etag(status)),
        last_modified: Some(object::last_modified(status)),
        size: i64::try_from(status.size).ok(),
        storage_class: Some(match attributes::storage_class(status) {
            Some(class) => class.to_owned().into(),
            None => ObjectStorageClass::from_static(ObjectStorageClass::STANDARD),
        }),
        owner: Some(bucket::owner(account)),
        ..Object::default()
    }
}

fn text(parameter: Option<&String>) -> &str {
    parameter.map_or("", String::as_str)
}

pub(crate) async fn list_objects(
    context: &Context,
    input: ListObjectsInput,
) -> S3Result<ListObjectsOutput> {
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let query = KeyQuery {
        prefix: text(input.prefix.as_ref()),
        delimiter: text(input.delimiter.as_ref()),
        after: text(input.marker.as_ref()),
        ..KeyQuery::default()
    };
    let page = Page::read(context, &input.bucket, query, input.max_keys, encoding).await?;
    Ok(ListObjectsOutput {
        prefix: Some(encoding.key(query.prefix)),
        delimiter: encoding.optional(query.delimiter),
        marker: Some(encoding.key(query.after)),
        max_keys: input.max_keys.or(Some(MAX_KEYS)),
        is_truncated: Some(page.next.is_some()),
        next_marker: page.next.map(|next| encoding.key(&next)),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        encoding_type: input.encoding_type,
        name: Some(input.bucket),
        request_charged: None,
    })
}

pub(crate) async fn list_objects_v2(
    context: &Context,
    input: ListObjectsV2Input,
) -> S3Result<ListObjectsV2Output> {
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let now = SystemClock.now();
    let start_after = text(input.start_after.as_ref());
    let Continuation { started, after } = match text(input.continuation_token.as_ref()) {
        "" => Continuation {
            started: now,
            after: start_after.to_owned(),
        },
        token => Continuation::decode(token)
            .ok_or_else(|| s3_error!(InvalidArgument, "the continuation token is not valid"))?,
    };
    let query = KeyQuery {
        prefix: text(input.prefix.as_ref()),
        delimiter: text(input.delimiter.as_ref()),
        after: &after,
        elapsed: now.since(started).min(MAX_LISTING_DURATION),
        ..KeyQuery::default()
    };
    let mut page = Page::read(context, &input.bucket, query, input.max_keys, encoding).await?;
    if input.fetch_owner != Some(true) {
        page.objects.iter_mut().for_each(|entry| entry.owner = None);
    }
    Ok(ListObjectsV2Output {
        prefix: Some(encoding.key(query.prefix)),
        delimiter: encoding.optional(query.delimiter),
        start_after: encoding.optional(start_after),
        max_keys: input.max_keys.or(Some(MAX_KEYS)),
        key_count: i32::try_from(page.len()).ok(),
        is_truncated: Some(page.next.is_some()),
        next_continuation_token: page
            .next
            .map(|after| Continuation { started, after }.encode()),
        continuation_token: input.continuation_token,
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        encoding_type: input.encoding_type,
        name: Some(input.bucket),
        request_charged: None,
    })
}

/// Lists each object as the only version of its key, as S3 does for a bucket without versioning.
pub(crate) async fn list_object_versions(
    context: &Context,
    input: ListObjectVersionsInput,
) -> S3Result<ListObjectVersionsOutput> {
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let query = KeyQuery {
        prefix: text(input.prefix.as_ref()),
        delimiter: text(input.delimiter.as_ref()),
        after: text(input.key_marker.as_ref()),
        ..KeyQuery::default()
    };
    let page = Page::read(context, &input.bucket, query, input.max_keys, encoding).await?;
    let version = |object: Object| ObjectVersion {
        key: object.key,
        e_tag: object.e_tag,
        last_modified: object.last_modified,
        size: object.size,
        owner: object.owner,
        storage_class: (object.storage_class).map(|class| class.as_str().to_owned().into()),
        is_latest: Some(true),
        version_id: Some("null".to_owned()),
        ..ObjectVersion::default()
    };
    Ok(ListObjectVersionsOutput {
        prefix: Some(encoding.key(query.prefix)),
        delimiter: encoding.optional(query.delimiter),
        key_marker: Some(encoding.key(query.after)),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(MAX_KEYS)),
        is_truncated: Some(page.next.is_some()),
        next_version_id_marker: page.next.as_ref().map(|_| "null".to_owned()),
        next_key_marker: page.next.map(|next| encoding.key(&next)),
        versions: Some(page.objects.into_iter().map(version).collect()),
        common_prefixes: Some(page.prefixes),
        encoding_type: input.encoding_type,
        name: Some(input.bucket),
        ..ListObjectVersionsOutput::default()
    })
}
