//! Lists the objects and multipart uploads of a bucket.
//!
//! Every page is validated: its keys must be in strictly ascending byte order, under the prefix,
//! and after the previous page. Merges rely on this, so any other key is an error. A store that is
//! not known to use that order is listed by the `by_directory` module.
//!
//! If a store lists the common prefixes of deleted objects, the first page is requested without a
//! delimiter, and its prefixes are derived from its keys. The rest of a larger tree uses the
//! store's prefixes, because confirming each could cost a request.

mod by_directory;

use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, Timestamp, UfsKey, WriteStamp};
use futures::stream::{BoxStream, try_unfold};
use futures::{StreamExt, TryStreamExt};
use http::Method;

use super::client::Bucket;
use super::request::S3Request;
use super::xml::{ListObjectsResponse, ListUploadsResponse, decode_listed_key, parse_listing_time};
use crate::error::{Result, UfsError};
use crate::http::fault::Fault;
use crate::http::messages::{response_time, version_from_etag};
use crate::ufs::{ListPage, ObjectEntry, UfsListOptions, UploadEntry};
use crate::upload::UploadId;

/// Number of keys requested per page, which is the maximum that stores return.
pub(super) const PAGE_SIZE: usize = 1000;
/// Timeout for fetching one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The pagination state of a `ListObjectsV2` listing.
struct Listing {
    bucket: Arc<Bucket>,
    options: UfsListOptions,
    after: Option<UfsKey>,
    token: Option<String>,
    remaining: usize,
    /// Whether the next page gets its common prefixes from a listing without a delimiter.
    derives_prefixes: bool,
}

/// Returns a stream of the pages of the listing described by `options`.
pub(super) fn pages(
    bucket: Arc<Bucket>,
    mut options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    // Garage and SeaweedFS can return nothing if the listing starts before its prefix.
    options.start_after.take_if(|after| *after < options.prefix);
    if bucket.capabilities().sorts_listings {
        return by_directory::pages(bucket, options);
    }
    let listing = Listing {
        derives_prefixes: bucket.capabilities().lists_deleted_prefixes
            && options.delimiter
            && options.start_after.is_none(),
        bucket,
        after: options.start_after.clone(),
        token: None,
        remaining: options.limit.map_or(usize::MAX, |limit| limit.max(1)),
        options,
    };
    try_unfold(Some(listing), |listing| async {
        let Some(mut listing) = listing else {
            return Ok(None);
        };
        let page = listing.next().await?;
        let has_more = page.next.is_some() && listing.remaining > 0;
        Ok(Some((page, has_more.then_some(listing))))
    })
    .boxed()
}

impl Listing {
    async fn next(&mut self) -> Result<ListPage> {
        let prefix = self.options.prefix.as_str();
        let start = self.after.as_ref().map(|it| self.start_after_param(it));
        loop {
            let request = PageRequest {
                prefix,
                delimiter: self.options.delimiter && !self.derives_prefixes,
                start_after: start.as_deref(),
                token: self.token.as_deref(),
                max_keys: self.remaining.min(PAGE_SIZE),
            };
            let mut response = request.send(&self.bucket).await?;
            // A store may return the start key, or the common prefix that contains it, again.
            let after = self.after.as_ref().map_or("", UfsKey::as_str);
            response.page.entries.retain(|it| it.key.as_str() != after);
            response
                .page
                .common_prefixes
                .retain(|it| !after.starts_with(it.as_str()));
            if response.keys().any(|key| key < after)
                || !response.page.common_prefixes.is_sorted_by(|a, b| a < b)
            {
                return Err(out_of_order(&self.bucket, prefix));
            }
            let mut page = response.page;
            self.token = response.token;
            // An empty page is not the end if it has a token.
            if page.key_count() > 0 || self.token.is_none() {
                let is_truncated = self.token.is_some();
                if std::mem::take(&mut self.derives_prefixes) {
                    derive_prefixes(&mut page, &self.options);
                    // The token is not valid for a listing with a delimiter.
                    self.token = None;
                }
                page.next = page.last_key().filter(|_| is_truncated);
                self.remaining -= page.key_count().min(self.remaining);
                self.after.clone_from(&page.next);
                return Ok(page);
            }
        }
    }

    /// Returns the `start-after` parameter for resuming after `after`. For a common prefix, it also
    /// skips all keys under that prefix.
    fn start_after_param(&self, after: &UfsKey) -> String {
        if self.options.delimiter && after.as_str().ends_with('/') && *after != self.options.prefix
        {
            format!("{after}{}", char::MAX)
        } else {
            after.to_string()
        }
    }
}

/// Replaces the objects in subdirectories with their common prefixes.
fn derive_prefixes(page: &mut ListPage, options: &UfsListOptions) {
    let prefix_of = |entry: &ObjectEntry| options.common_prefix(&entry.key);
    let prefixes = page.entries.iter().filter_map(prefix_of);
    page.common_prefixes.extend(prefixes);
    page.common_prefixes.dedup();
    page.entries.retain(|entry| prefix_of(entry).is_none());
}

/// The parameters of one `ListObjectsV2` request.
struct PageRequest<'a> {
    prefix: &'a str,
    delimiter: bool,
    /// Ignored if there is a token.
    start_after: Option<&'a str>,
    token: Option<&'a str>,
    max_keys: usize,
}

/// Returns whether a listing shows an object at `key`, which ends in `/`.
pub(super) async fn is_marker_listed(bucket: &Bucket, key: &UfsKey) -> Result<bool> {
    let request = PageRequest {
        prefix: key.as_str(),
        delimiter: true,
        start_after: None,
        token: None,
        max_keys: PAGE_SIZE,
    };
    let entries = request.send(bucket).await?.page.entries;
    Ok(entries.first().is_some_and(|entry| entry.key == *key))
}

/// One response to `ListObjectsV2`. Its keys are under the prefix, and its objects are sorted.
struct StorePage {
    page: ListPage,
    /// The continuation token, or `None` if this is the last page.
    token: Option<String>,
}

impl PageRequest<'_> {
    async fn send(&self, bucket: &Bucket) -> Result<StorePage> {
        let context = bucket.route.read_context(&UfsKey::new(self.prefix));
        let result = self.fetch(bucket).await;
        let response = result.map_err(|fault| match context.clone().into_error(fault) {
            // S3 lists an empty prefix with status 200, and a missing bucket has already become
            // `RootMissing`.
            UfsError::NotFound { at } => UfsError::NotAnS3Endpoint {
                ufs: at.ufs,
                endpoint: context.route.endpoint.clone(),
            },
            error => error,
        })?;
        if response.page.entries.is_sorted_by(|a, b| a.key < b.key) {
            Ok(response)
        } else {
            Err(out_of_order(bucket, self.prefix))
        }
    }

    async fn fetch(&self, bucket: &Bucket) -> Result<StorePage, Fault> {
        let max_keys = self.max_keys.to_string();
        let mut query = vec![
            ("list-type", "2"),
            ("encoding-type", "url"),
            ("max-keys", max_keys.as_str()),
            ("prefix", self.prefix),
        ];
        if self.delimiter {
            query.push(("delimiter", "/"));
        }
        match (self.token, self.start_after) {
            (Some(token), _) => query.push(("continuation-token", token)),
            (None, Some(start)) => query.push(("start-after", start)),
            (None, None) => {}
        }
        let request = S3Request {
            method: Method::GET,
            query: &query,
            ..S3Request::default()
        };
        let (response, headers): (ListObjectsResponse, _) =
            bucket.client.fetch(request, PAGE_TIMEOUT).await?;
        let is_truncated = response.is_truncated;
        let mut page = StorePage::decode(response)?;
        page.page.store_time = response_time(&headers);
        let problem = if is_truncated && page.token.is_none() {
            "a truncated listing page has no continuation token"
        } else if is_truncated && page.token.as_deref() == self.token {
            "a listing page repeats its continuation token"
        } else if page.keys().any(|key| !key.starts_with(self.prefix)) {
            "a listed key is not under the requested prefix"
        } else {
            return Ok(page);
        };
        Err(Fault::InvalidResponse(problem.to_owned()))
    }
}

impl StorePage {
    fn decode(response: ListObjectsResponse) -> Result<Self, Fault> {
        let encoding = response.encoding_type.as_deref();
        let mut page = ListPage::default();
        for item in &response.contents {
            let key = decode_listed_key(&item.key, encoding)?;
            let modified = parse_listing_time(&item.last_modified)?;
            let version = ObjectVersion {
                stamp: WriteStamp::listed(modified),
                storage_class: super::storage::class_from_name(&item.storage_class),
                ..version_from_etag(item.e_tag.as_deref().unwrap_or_default(), None)
            };
            page.entries
                .push(ObjectEntry::new(key, item.size, modified, version));
        }
        for item in &response.common_prefixes {
            page.common_prefixes
                .push(decode_listed_key(&item.prefix, encoding)?);
        }
        let token = response
            .next_continuation_token
            .filter(|_| response.is_truncated);
        Ok(Self { page, token })
    }

    /// Returns the keys of the objects and the common prefixes.
    fn keys(&self) -> impl Iterator<Item = &str> {
        let objects = self.page.entries.iter().map(|entry| &entry.key);
        objects
            .chain(&self.page.common_prefixes)
            .map(UfsKey::as_str)
    }
}

fn out_of_order(bucket: &Bucket, prefix: &str) -> UfsError {
    UfsError::Unsupported {
        at: bucket.location(&UfsKey::new(prefix)),
        what: "listing in byte order",
        instead: "run `arustio fs update-mount` on the mount to test the store's order again",
    }
}

/// Lists the incomplete multipart uploads whose key starts with `prefix`.
pub(super) fn uploads(
    bucket: Arc<Bucket>,
    prefix: UfsKey,
) -> BoxStream<'static, Result<UploadEntry>> {
    let start = Some((bucket, prefix, None));
    try_unfold(start, |state| async {
        let Some((bucket, prefix, marker)) = state else {
            return Ok(None);
        };
        let context = bucket.route.read_context(&prefix);
        let page = uploads_page(&bucket, &prefix, marker).await;
        let (found, marker) = page.map_err(|fault| context.into_error(fault))?;
        let next_state = marker.map(|marker| (bucket, prefix, Some(marker)));
        let found = futures::stream::iter(found.into_iter().map(Ok));
        Ok::<_, UfsError>(Some((found, next_state)))
    })
    .try_flatten()
    .boxed()
}

type Marker = (String, String);

/// Returns the age of a multipart upload: the store's current time `now` minus the upload's start
/// time `initiated`. If either time is unknown, returns `Duration::MAX`, so the upload is treated
/// as an old one from another client.
fn age(now: Option<Timestamp>, initiated: &str) -> Duration {
    match (now, parse_listing_time(initiated)) {
        (Some(now), Ok(started)) => now.since(started),
        _ => Duration::MAX,
    }
}

async fn uploads_page(
    bucket: &Bucket,
    prefix: &UfsKey,
    marker: Option<Marker>,
) -> Result<(Vec<UploadEntry>, Option<Marker>), Fault> {
    let mut query = vec![
        ("uploads", ""),
        ("encoding-type", "url"),
        ("prefix", prefix.as_str()),
    ];
    if let Some((key, id)) = &marker {
        query.push(("key-marker", key));
        query.push(("upload-id-marker", id));
    }
    let request = S3Request {
        method: Method::GET,
        query: &query,
        ..S3Request::default()
    };
    let (uploads, headers): (ListUploadsResponse, _) =
        bucket.client.fetch(request, PAGE_TIMEOUT).await?;
    let now = response_time(&headers);
    let encoding = uploads.encoding_type.as_deref();
    let mut found = Vec::new();
    for item in &uploads.upload {
        let key = decode_listed_key(&item.key, encoding)?;
        // Some stores do not filter strictly by prefix.
        if !key.as_str().starts_with(prefix.as_str()) {
            continue;
        }
        found.push(UploadEntry {
            key,
            id: UploadId::new(&item.upload_id),
            age: age(now, &item.initiated),
            write_id: None,
        });
    }
    let next = match (uploads.is_truncated, uploads.next_key_marker) {
        (false, _) => None,
        (true, None) => {
            return Err(Fault::InvalidResponse(
                "a truncated upload listing has no continuation marker".to_owned(),
            ));
        }
        (true, Some(key)) => {
            let key = decode_listed_key(&key, encoding)?.to_string();
            let id = uploads.next_upload_id_marker.unwrap_or_default();
            Some((key, id)).filter(|next| marker.as_ref() != Some(next))
        }
    };
    Ok((found, next))
}
