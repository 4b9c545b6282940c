//! The HTTP headers, user metadata and tags that an object is written with (U9).
//!
//! S3 replaces all of them with every write, so an edit or a copy has to send them again. They are
//! held as the request headers that set them, with the tags in `x-amz-tagging`.
//!
//! Tags are requested only if the store reports a tag count, so untagged objects need neither tagging
//! support nor tagging permissions. If tags exist and cannot be read, the write fails: lifecycle and
//! access rules depend on tags, so they are never dropped knowingly.

use std::num::NonZeroUsize;
use std::time::Duration;

use arustio_types::{ObjectVersion, UfsKey};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use lru::LruCache;
use parking_lot::Mutex;
use percent_encoding::utf8_percent_encode;
use tokio::time::Instant;

use super::fault::PreconditionFailure;
use super::s3::{MODE_HEADER, READ_DEADLINE, Shared, WRITE_ID_HEADER, is_link};
use super::s3_requests::{QUERY_ENCODE_SET, S3Request, with_timeout};
use super::s3_xml::{TaggingResponse, parse};
use crate::error::{Result, UfsError};

/// The HTTP headers that are carried over when an object is edited or copied, in addition to its
/// user metadata.
const STANDARD_HEADERS: [&str; 7] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-website-redirect-location",
];
/// The user metadata headers in which rclone and s3fs record an object's checksum and mtime. They
/// would be wrong after an edit, so an edit does not carry them over.
const CONTENT_METADATA: [&str; 2] = ["x-amz-meta-md5chksum", "x-amz-meta-mtime"];
const TAGS_HEADER: &str = "x-amz-tagging";
const TAG_COUNT_HEADER: &str = "x-amz-tagging-count";

/// Maximum number of objects in the header cache. With [`MAX_ENTRY_BYTES`], this bounds the cache
/// at about 8 MiB per bucket.
const MAX_CACHED_OBJECTS: NonZeroUsize = NonZeroUsize::new(1024).unwrap();
/// Maximum size of one object's cached headers, in bytes. S3 limits the headers of a PUT to this
/// size.
const MAX_ENTRY_BYTES: usize = 8 << 10;
/// How long an object's cached headers and tags are used. They have to expire because they can
/// change while the ETag stays the same. The value is the default `sync.interval`.
const MAX_CACHE_AGE: Duration = Duration::from_secs(60);

/// The HTTP headers, user metadata and tags with which a new version of an object is written.
#[derive(Debug, Clone)]
pub(super) struct ObjectHeaders {
    pub(super) headers: HeaderMap,
    /// When the headers were read from the store or chosen for a new object.
    known_since: Instant,
}

impl ObjectHeaders {
    /// Wraps an object's `headers` and records that they are up to date as of now.
    pub(super) fn new(headers: HeaderMap) -> Self {
        Self {
            headers,
            known_since: Instant::now(),
        }
    }

    /// Returns the headers to write with the object `key`. If `keep_from` is set, they are the
    /// headers of that version of the object. Otherwise the only header is a content type guessed
    /// from the file extension.
    ///
    /// Fails with `Conflict` if the version `keep_from` no longer exists and its headers are not
    /// cached.
    pub(super) async fn for_write(
        shared: &Shared,
        key: &UfsKey,
        keep_from: Option<&ObjectVersion>,
    ) -> Result<Self> {
        let Some(version) = keep_from else {
            let content_type = guess_content_type(key).map(|value| (CONTENT_TYPE, value));
            return Ok(Self::new(content_type.into_iter().collect()));
        };
        if let Some(cached) = shared.header_cache.get(key, version) {
            return Ok(cached);
        }
        let conflict = || UfsError::Conflict {
            at: shared.location(key),
        };
        let found = shared.head_with_headers(key).await?;
        let found = found.filter(|(entry, _)| entry.version == *version);
        let (_, response) = found.ok_or_else(conflict)?;
        let mut headers = kept_by_edit(&response);
        if tag_count(&response) > 0 {
            match add_tags(shared, key, &mut headers).await {
                Err(UfsError::Stale { .. }) => return Err(conflict()),
                added => added?,
            }
        }
        Ok(Self::new(headers))
    }
}

fn guess_content_type(key: &UfsKey) -> Option<HeaderValue> {
    let (_, extension) = key.as_str().rsplit('/').next()?.rsplit_once('.')?;
    let guess = mime_guess::from_ext(extension).first_raw()?;
    HeaderValue::from_str(guess).ok()
}

/// Extracts the headers that a copy of an object must preserve from the object's `HEAD` or `GET`
/// response.
pub(super) fn kept_by_copy(response: &HeaderMap) -> HeaderMap {
    let is_kept = |name: &HeaderName| {
        let name = name.as_str();
        (STANDARD_HEADERS.contains(&name) || name.starts_with("x-amz-meta-"))
            && name != WRITE_ID_HEADER
    };
    let kept = response.iter().filter(|(name, _)| is_kept(name));
    kept.map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

fn kept_by_edit(response: &HeaderMap) -> HeaderMap {
    let mut headers = kept_by_copy(response);
    for name in CONTENT_METADATA {
        headers.remove(name);
    }
    // The writer decides whether the new version is a symbolic link.
    let mode = headers.get(MODE_HEADER).and_then(|mode| mode.to_str().ok());
    if mode.is_some_and(is_link) {
        headers.remove(MODE_HEADER);
    }
    headers
}

/// Returns the number of tags that a `HEAD` or `GET` response reports.
pub(super) fn tag_count(response: &HeaderMap) -> usize {
    let count = response.get(TAG_COUNT_HEADER);
    let count = count.and_then(|count| count.to_str().ok()?.parse().ok());
    count.unwrap_or(0)
}

/// Reads the tags of `key` and adds them to `headers`. Fails with `Stale` if the object is gone.
pub(super) async fn add_tags(shared: &Shared, key: &UfsKey, headers: &mut HeaderMap) -> Result<()> {
    let request = S3Request {
        method: Method::GET,
        key: Some(key),
        query: &[("tagging", "")],
        ..S3Request::default()
    };
    let response = with_timeout(READ_DEADLINE, async {
        parse::<TaggingResponse>(&shared.client.request(request).await?)
    });
    let context = shared.context(key, false, PreconditionFailure::Stale);
    let response = response
        .await
        .map_err(|fault| match context.into_error(fault) {
            UfsError::NotFound { at } => UfsError::Stale { at },
            error => error,
        })?;
    let encode = |text| utf8_percent_encode(text, QUERY_ENCODE_SET);
    let tags = response.tag_set.tag.iter();
    let tags: Vec<_> = tags
        .map(|tag| format!("{}={}", encode(&tag.key), encode(&tag.value)))
        .collect();
    if !tags.is_empty() {
        let value = HeaderValue::try_from(tags.join("&"));
        let value =
            value.map_err(|_| shared.invalid_response(key, "the object's tags are invalid"))?;
        headers.insert(TAGS_HEADER, value);
    }
    Ok(())
}

/// A cache of the headers of objects that this client wrote recently. An append rewrites the object
/// with the same headers, and this cache saves the request to fetch them.
#[derive(Debug)]
pub(super) struct HeaderCache(Mutex<LruCache<UfsKey, CacheEntry>>);

impl Default for HeaderCache {
    fn default() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_CACHED_OBJECTS)))
    }
}

#[derive(Debug)]
struct CacheEntry {
    version: ObjectVersion,
    headers: ObjectHeaders,
}

impl HeaderCache {
    /// Records the headers that `version` was written with. Evicts the least recently written entry
    /// if the cache is full.
    pub(super) fn insert(&self, key: &UfsKey, version: &ObjectVersion, headers: &ObjectHeaders) {
        let mut entries = self.0.lock();
        entries.pop(key);
        let sizes = headers.headers.iter();
        let sizes = sizes.map(|(name, value)| name.as_str().len() + value.len());
        if sizes.sum::<usize>() > MAX_ENTRY_BYTES {
            return;
        }
        let entry = CacheEntry {
            version: version.clone(),
            headers: ObjectHeaders {
                headers: detached(&kept_by_edit_with_tags(&headers.headers)),
                known_since: headers.known_since,
            },
        };
        entries.put(key.clone(), entry);
    }

    /// Evicts the cached headers of `key` if they differ from the headers in `response`, a `HEAD`
    /// or `GET` response for that object.
    pub(super) fn validate(&self, key: &UfsKey, response: &HeaderMap) {
        let mut entries = self.0.lock();
        let Some(entry) = entries.peek(key) else {
            return;
        };
        let mut cached = entry.headers.headers.clone();
        let tags = cached.remove(TAGS_HEADER);
        let cached_tags = tags.map_or(0, |tags| tags.as_bytes().split(|b| *b == b'&').count());
        let mut stored = kept_by_edit(response);
        // Stores report a default type for an object that was written without one.
        let is_default = |value: &HeaderValue| value.as_bytes().ends_with(b"/octet-stream");
        if !cached.contains_key(CONTENT_TYPE) && stored.get(CONTENT_TYPE).is_some_and(is_default) {
            stored.remove(CONTENT_TYPE);
        }
        if cached != stored || cached_tags != tag_count(response) {
            entries.pop(key);
        }
    }

    fn get(&self, key: &UfsKey, version: &ObjectVersion) -> Option<ObjectHeaders> {
        let entries = self.0.lock();
        let entry = entries.peek(key)?;
        let is_fresh = entry.headers.known_since.elapsed() < MAX_CACHE_AGE;
        (is_fresh && entry.version == *version).then(|| entry.headers.clone())
    }
}

fn kept_by_edit_with_tags(request: &HeaderMap) -> HeaderMap {
    let mut headers = kept_by_edit(request);
    if let Some(tags) = request.get(TAGS_HEADER) {
        headers.insert(TAGS_HEADER, tags.clone());
    }
    headers
}

/// Returns a deep copy of `headers`. The original values would keep a connection's whole read
/// buffer alive.
fn detached(headers: &HeaderMap) -> HeaderMap {
    let copy = |(name, value): (&HeaderName, &HeaderValue)| {
        Some((
            name.clone(),
            HeaderValue::from_bytes(value.as_bytes()).ok()?,
        ))
    };
    headers.iter().filter_map(copy).collect()
}

#[cfg(test)]
mod tests {
    use super::super::s3::LINK_MODE;
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn u9_an_edit_drops_only_metadata_that_describes_the_old_content() {
        let kept = [("content-type", "a/b"), ("x-amz-meta-color", "red")];
        let content = [("x-amz-meta-mtime", "1"), (MODE_HEADER, LINK_MODE)];
        let never = [("etag", "x"), (WRITE_ID_HEADER, "x")];
        let response = headers(&[kept, content, never].concat());
        assert_eq!(kept_by_edit(&response), headers(&kept));
        assert_eq!(kept_by_copy(&response), headers(&[kept, content].concat()));
    }

    #[test]
    fn u9_content_type_comes_from_the_last_component() {
        let guess = |key| guess_content_type(&UfsKey::new(key));
        assert_eq!(guess("a.d/page.HTML").unwrap(), "text/html");
        for key in ["a.html/", "a.html/b", "html", "a.unheard-of"] {
            assert_eq!(guess(key), None, "{key}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cached_headers_expire_even_if_the_object_is_rewritten() {
        let (cache, key) = (HeaderCache::default(), UfsKey::new("k"));
        let (old, new) = (ObjectVersion::new("1"), ObjectVersion::new("2"));
        cache.insert(&key, &old, &ObjectHeaders::new(HeaderMap::new()));
        tokio::time::advance(MAX_CACHE_AGE / 2).await;
        cache.insert(&key, &new, &cache.get(&key, &old).unwrap());
        assert!(cache.get(&key, &old).is_none() && cache.get(&key, &new).is_some());
        tokio::time::advance(MAX_CACHE_AGE / 2).await;
        assert!(cache.get(&key, &new).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_keeps_the_objects_that_are_still_being_written() {
        let (cache, version) = (HeaderCache::default(), ObjectVersion::new("1"));
        let (log, none) = (UfsKey::new("log"), ObjectHeaders::new(HeaderMap::new()));
        cache.insert(&log, &version, &none);
        for number in 0..3 * MAX_CACHED_OBJECTS.get() {
            tokio::time::advance(Duration::from_millis(1)).await;
            cache.insert(&UfsKey::new(&number.to_string()), &version, &none);
            cache.insert(&log, &version, &cache.get(&log, &version).unwrap());
            assert!(cache.0.lock().len() <= MAX_CACHED_OBJECTS.get());
        }
    }
}
