//! Conditional deletes of single objects, and of batches with `DeleteObjects`.
//!
//! Any directory marker counts as the required one. With SSE-KMS, MinIO reports different ETags for a
//! marker in listings and in other responses.
//!
//! A batch has each key with its required version. Not every store checks it, and no store detects a
//! rewrite of the same bytes, so the key range is listed immediately beforehand. That takes one
//! request per 1,000 objects instead of one `HEAD` each, which the caller can choose instead.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use http::Method;

use super::client::Bucket;
use super::features::Feature;
use super::list::{self, PAGE_SIZE};
use super::request::S3Request;
use super::write::if_match;
use super::xml::{DeleteObjectsResponse, delete_document, parse};
use crate::capability::Support;
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::checksum::content_md5;
use crate::http::messages::{quoted_etag, with_timeout};
use crate::key::{common_prefix, just_before};
use crate::ufs::{
    ConditionCheck, DeleteRequest, Deleted, EntryKind, ObjectEntry, UfsDeleteOptions,
    UfsListOptions, VersionCheck, batch_delete_unsupported,
};

/// Maximum number of objects per `DeleteObjects` request. MinIO deletes a request's objects
/// sequentially, and is 20% faster with four concurrent requests than with one.
const MAX_OBJECTS_PER_REQUEST: usize = 256;
/// How many extra listing pages a batch delete can read to check its objects' versions. The check
/// lists the batch's key range, which can also contain unrelated objects. The limit is the number
/// of pages needed for the batch's own keys, plus this number.
const MAX_EXTRA_LIST_PAGES: usize = 2;
/// Maximum number of concurrent `HEAD` requests of one batch. All 1,000 then take a small part of
/// the batch's deadline.
const HEAD_CONCURRENCY: usize = 32;

/// Deletes an object. If `options` requires a version and the object has another one, or is a
/// rewrite of it, fails with `Conflict`. A rewrite has the same ETag, so only a `HEAD` detects it,
/// which an optimistic delete omits if the probe has seen the store enforce `If-Match`.
pub(super) async fn delete(
    bucket: &Bucket,
    key: &UfsKey,
    options: &UfsDeleteOptions,
) -> Result<Deleted> {
    let deadline_timer = DeadlineTimer::new(options.deadline);
    let use_fallback = options.condition_check == ConditionCheck::WithFallback;
    let detects_rewrite = !(options.optimistic && bucket.capabilities().measured);
    let mut required = options.required.as_ref();
    loop {
        if let Some(version) = required
            && use_fallback
            && (bucket.capabilities().delete_if != Support::Atomic
                || (detects_rewrite && has_stamp(key, version)))
        {
            match bucket.head(key).await? {
                None => return Ok(Deleted::default()),
                Some(entry) if entry.kind == EntryKind::Marker => required = None,
                Some(entry) if !is_required(key, &entry.version, version) => {
                    return Err(UfsError::Conflict {
                        at: bucket.location(key),
                    });
                }
                Some(_) => {}
            }
        }
        let sent_feature = required.map(|_| Feature::Delete);
        let sent_feature = bucket.unsupported.if_supported(sent_feature);
        let condition = required.filter(|_| sent_feature.is_some());
        let condition = condition.map(|version| if_match(&bucket.capabilities(), version));
        let request = S3Request {
            method: Method::DELETE,
            key: Some(key),
            headers: condition.into_iter().collect(),
            ..S3Request::default()
        };
        let remaining = deadline_timer.check(bucket.location(key))?;
        let fault = match with_timeout(remaining, bucket.client.send(request)).await {
            Ok(_) => return Ok(Deleted::default()),
            Err(fault) => fault,
        };
        if use_fallback
            && bucket
                .unsupported
                .record_if_unsupported(sent_feature, &fault)
        {
            continue;
        }
        return match bucket.route.write_error(key, fault) {
            UfsError::NotFound { .. } => Ok(Deleted::default()),
            // Some stores fail the precondition if the object does not exist, which counts as
            // success here.
            UfsError::Conflict { at } => match bucket.head(key).await? {
                None => Ok(Deleted::default()),
                Some(entry) if entry.kind == EntryKind::Marker && required.is_some() => {
                    required = None;
                    continue;
                }
                Some(_) => Err(UfsError::Conflict { at }),
            },
            error => Err(error),
        };
    }
}

/// Deletes the objects that have their required versions, and returns one result per request.
pub(super) async fn delete_batch(
    bucket: &Arc<Bucket>,
    requests: &[DeleteRequest],
    deadline: Duration,
) -> Result<Vec<Result<Deleted>>> {
    let deadline_timer = DeadlineTimer::new(deadline);
    let is_xml_safe = |request: &DeleteRequest| !request.key.as_str().contains(char::is_control);
    let sent_feature = bucket.unsupported.if_supported(Some(Feature::DeleteBatch));
    if sent_feature.is_none() || requests.len() < 2 || !requests.iter().all(is_xml_safe) {
        return batch_delete_unsupported(&bucket.description, requests);
    }
    let Some(mut current_versions) = list_current_versions(bucket, requests).await? else {
        return batch_delete_unsupported(&bucket.description, requests);
    };
    head_unlisted_stamps(bucket, requests, &mut current_versions).await?;
    let conflict = |key: &UfsKey| UfsError::Conflict {
        at: bucket.location(key),
    };
    let should_delete = |request: &DeleteRequest| match current_versions.get(&request.key) {
        _ if request.check == VersionCheck::StoreOnly => Ok(true),
        // An object that does not exist counts as deleted.
        None => Ok(false),
        Some(found) if found.kind == EntryKind::Marker => Ok(true),
        Some(found)
            if request
                .required
                .as_ref()
                .is_some_and(|required| !is_required(&request.key, &found.version, required)) =>
        {
            Err(conflict(&request.key))
        }
        Some(_) => Ok(true),
    };
    let mut results: Vec<Result<Deleted>> = Vec::with_capacity(requests.len());
    let mut to_delete = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        let should_delete = should_delete(request);
        if matches!(should_delete, Ok(true)) {
            let mut request = request.clone();
            if let Some(found) = current_versions.get(&request.key)
                && found.kind == EntryKind::Marker
            {
                request.required = guards_marker(bucket, found).then(|| found.version.clone());
            }
            to_delete.push((index, request));
        }
        results.push(should_delete.map(|_| Deleted::default()));
    }
    // Wait for every request to finish, even if another one fails.
    let deletes = to_delete
        .chunks(MAX_OBJECTS_PER_REQUEST)
        .map(|sub_batch| delete_objects(bucket, sub_batch, &deadline_timer));
    let mut failures = Vec::new();
    for response in join_all(deletes).await {
        match response {
            Ok(rejected) => rejected
                .into_iter()
                .for_each(|(index, error)| results[index] = Err(error)),
            Err(error) => failures.push(error),
        }
    }
    // Prefer an in-doubt error, because the caller must know that a delete may still take effect.
    match failures.into_iter().max_by_key(UfsError::in_doubt) {
        Some(error) => Err(error),
        None => Ok(results),
    }
}

/// Returns whether the delete of the listed `marker` must have its ETag. SeaweedFS would otherwise
/// delete a file `a` that has replaced `a/`. In other stores, a marker's ETag is unreliable.
fn guards_marker(bucket: &Bucket, marker: &ObjectEntry) -> bool {
    const EMPTY_MD5: &str = "d41d8cd98f00b204e9800998ecf8427e";
    let capabilities = bucket.capabilities();
    capabilities.sorts_listings
        && capabilities.measured
        && marker.version.identity.as_str() == EMPTY_MD5
}

/// Sends one `DeleteObjects` request for objects paired with their index in the batch. Returns the
/// index and error of each object that the store failed to delete.
async fn delete_objects(
    bucket: &Bucket,
    sub_batch: &[(usize, DeleteRequest)],
    deadline_timer: &DeadlineTimer,
) -> Result<Vec<(usize, UfsError)>> {
    let Some((_, first)) = sub_batch.first() else {
        return Ok(Vec::new());
    };
    let objects = sub_batch
        .iter()
        .map(|(_, request)| (&request.key, request.required.as_ref().map(quoted_etag)));
    let document = Bytes::from(delete_document(objects)).into();
    let digest = ("content-md5", content_md5(&document));
    let request = S3Request {
        method: Method::POST,
        query: &[("delete", "")],
        headers: vec![digest, ("content-type", "application/xml".to_owned())],
        body: document,
        ..S3Request::default()
    };
    let to_error = |key, fault| bucket.route.write_error(key, fault);
    let remaining = deadline_timer.check(bucket.location(&first.key))?;
    let response = match with_timeout(remaining, bucket.client.request(request)).await {
        Err(fault)
            if bucket
                .unsupported
                .record_if_unsupported(Some(Feature::DeleteBatch), &fault) =>
        {
            return batch_delete_unsupported(&bucket.description, std::slice::from_ref(first));
        }
        response => response.and_then(|response| parse::<DeleteObjectsResponse>(&response)),
    };
    let mut rejected = Vec::new();
    for error in response
        .map_err(|fault| to_error(&first.key, fault))?
        .errors
    {
        let matching_request = sub_batch
            .iter()
            .find(|(_, it)| it.key.as_str() == error.key);
        let Some((index, request)) = matching_request else {
            return Err(bucket.invalid_response(
                &first.key,
                "an error is reported for a key that was not in the request",
            ));
        };
        match to_error(&request.key, error.into_fault()) {
            UfsError::NotFound { .. } => {}
            error => rejected.push((*index, error)),
        }
    }
    Ok(rejected)
}

/// Lists the key range of `requests` and returns the current version of each object in it. Returns
/// `None` if the range contains too many other objects to list cheaply.
async fn list_current_versions(
    bucket: &Arc<Bucket>,
    requests: &[DeleteRequest],
) -> Result<Option<HashMap<UfsKey, ObjectEntry>>> {
    let listed = (requests.iter()).filter(|request| request.check == VersionCheck::Listing);
    let mut keys: Vec<&UfsKey> = listed.map(|request| &request.key).collect();
    keys.sort_unstable();
    let (Some(first), Some(last)) = (keys.first(), keys.last()) else {
        return Ok(Some(HashMap::new()));
    };
    let mut pages = list::pages(
        Arc::clone(bucket),
        UfsListOptions {
            prefix: UfsKey::new(common_prefix(first.as_str(), last.as_str())),
            start_after: just_before(first.as_str()),
            ..UfsListOptions::default()
        },
    );
    let mut current_versions = HashMap::new();
    for _ in 0..keys.len().div_ceil(PAGE_SIZE) + MAX_EXTRA_LIST_PAGES {
        let Some(page) = pages.try_next().await? else {
            return Ok(Some(current_versions));
        };
        let is_done = page.next.as_ref().is_none_or(|next| next >= *last);
        let found = page.entries.into_iter();
        current_versions.extend(found.map(|entry| (entry.key.clone(), entry)));
        if is_done {
            return Ok(Some(current_versions));
        }
    }
    Ok(None)
}

/// Replaces a listed version in `current_versions` by the result of a `HEAD`, if the stamp that its
/// request requires is not from a listing, and so cannot be compared exactly with one. The sync
/// before the delete or move of a tree leaves such stamps only on files that were written during it.
/// Also adds the versions of the requests that are checked only with a `HEAD`.
async fn head_unlisted_stamps(
    bucket: &Bucket,
    requests: &[DeleteRequest],
    current_versions: &mut HashMap<UfsKey, ObjectEntry>,
) -> Result<()> {
    let mut keys = Vec::new();
    for request in requests {
        let key = &request.key;
        let has_unlisted_stamp = |required: &ObjectVersion| {
            has_stamp(key, required)
                && !required.stamp.is_listed()
                && current_versions
                    .get(key)
                    .is_some_and(|it| it.version == *required)
        };
        let needs_head = match request.check {
            VersionCheck::Listing => request.required.as_ref().is_some_and(has_unlisted_stamp),
            VersionCheck::Head | VersionCheck::Optimistic => true,
            VersionCheck::StoreOnly => false,
        };
        if needs_head {
            keys.push(key.clone());
        }
    }
    let mut heads = futures::stream::iter(keys)
        .map(|key| async move { bucket.head(&key).await.map(|found| (key, found)) })
        .buffer_unordered(HEAD_CONCURRENCY);
    while let Some((key, found)) = heads.try_next().await? {
        match found {
            Some(found) => current_versions.insert(key, found),
            None => current_versions.remove(&key),
        };
    }
    Ok(())
}

/// Returns whether a delete of `key` can distinguish `required` from a rewrite of the same bytes.
/// The stamp of a directory marker is ignored, because a marker has no data and no sync updates it.
fn has_stamp(key: &UfsKey, required: &ObjectVersion) -> bool {
    !required.stamp.is_unknown() && !key.as_str().ends_with('/')
}

/// Returns whether the version `found` at `key` is the object that a delete requires.
fn is_required(key: &UfsKey, found: &ObjectVersion, required: &ObjectVersion) -> bool {
    found == required && !(has_stamp(key, required) && found.is_rewrite_of(required))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_listing_starts_directly_before_the_first_key() {
        for (above, key) in [("a/", "a/b"), ("a/", "a/0"), ("", "ü"), ("a", "a/")] {
            let before = just_before(key).unwrap();
            assert!(before.as_str() < key && before.as_str() > above, "{key}");
        }
        assert_eq!(common_prefix("d/abc", "d/abd"), "d/ab");
        assert_eq!(common_prefix("äb", "äc"), "ä");
        assert_eq!(common_prefix("a", "b"), "");
    }
}
