//! The HTTP headers, user metadata and tags that an object is written with.
//!
//! S3 replaces all of them with every write, so an edit or a copy has to send them again. They are
//! held as the request headers that set them, with the tags in `x-amz-tagging`.
//!
//! Tags are requested only if the store reports a tag count, so untagged objects need neither tagging
//! support nor tagging permissions. If tags exist and cannot be read, the write fails: lifecycle and
//! access rules depend on tags, so they are never dropped knowingly.

use std::sync::Arc;

use arustio_types::headers::{
    CONTENT_METADATA, KeptEncoding, STANDARD_HEADERS, is_link_mode, is_store_directive,
};
use arustio_types::{Encryption, ObjectVersion, UfsKey};
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::utf8_percent_encode;

use super::storage::{StorageDefaults, attributes, class_in};
use crate::error::{KeyLocation, Result};
use crate::http::messages::QUERY_ENCODE_SET;
use crate::http::metadata::{METADATA_PREFIX, from_http, to_text};
use crate::write::{ObjectTags, StorageOptions, Written};

/// The user metadata header that holds the ID of the write that created an object. A retry compares
/// the ID to detect that an earlier attempt already succeeded.
pub(super) const WRITE_ID_HEADER: &str = "x-amz-meta-arustio-write-id";
/// The user metadata header in which s3fs stores a file's `st_mode`, in decimal. Using the same
/// header lets Arustio and s3fs recognize each other's symbolic links.
pub(super) const MODE_HEADER: &str = "x-amz-meta-mode";
/// The `st_mode` of a symbolic link (0o120777), in decimal.
pub(super) const LINK_MODE: &str = "41471";
/// A header that an edit or a copy carries over, although it is not one of the [`ObjectHeaders`].
const REDIRECT_HEADER: &str = "x-amz-website-redirect-location";
const TAGS_HEADER: &str = "x-amz-tagging";
const TAG_COUNT_HEADER: &str = "x-amz-tagging-count";

/// The HTTP headers, user metadata and tags with which a new version of an object is written.
#[derive(Debug, Clone)]
pub(super) struct WriteHeaders {
    pub(super) headers: HeaderMap,
    /// The encryption of the version that an edit replaces. The edit keeps its KMS key.
    previous_encryption: Option<Encryption>,
}

impl WriteHeaders {
    /// Wraps an object's `headers`.
    pub(super) fn new(headers: HeaderMap) -> Self {
        Self {
            headers,
            previous_encryption: None,
        }
    }

    /// Returns only a content type, which is guessed from the file extension of `key`.
    pub(super) fn guessed(key: &UfsKey) -> Self {
        let content_type = guess_content_type(key).map(|value| (CONTENT_TYPE, value));
        Self::new(content_type.into_iter().collect())
    }

    /// Returns the headers that an edit keeps from the `HEAD` response of the edited version.
    pub(super) fn of_edit(response: &HeaderMap) -> Self {
        Self {
            previous_encryption: attributes(response).encryption,
            ..Self::new(kept_by_edit(response))
        }
    }

    /// Replaces the tags, unless `tags` is `None`.
    pub(super) fn with_tags(mut self, tags: Option<&ObjectTags>) -> Self {
        let Some(tags) = tags else {
            return self;
        };
        self.headers.remove(TAGS_HEADER);
        if !tags.is_empty() {
            let encode = |text| utf8_percent_encode(text, QUERY_ENCODE_SET);
            let pairs = tags.iter();
            let pairs = pairs.map(|(key, value)| format!("{}={}", encode(key), encode(value)));
            let value = HeaderValue::try_from(pairs.collect::<Vec<_>>().join("&"));
            let value = value.expect("percent-encoded text is a valid header value");
            self.headers.insert(TAGS_HEADER, value);
        }
        self
    }

    /// Removes the `Content-Encoding`, unless `kept` allows it.
    pub(super) fn with_encoding(mut self, kept: KeptEncoding) -> Self {
        let encoding = self.headers.get(CONTENT_ENCODING);
        if encoding.is_some_and(|it| !kept.allows(&to_text(it.as_bytes()))) {
            self.headers.remove(CONTENT_ENCODING);
        }
        self
    }

    /// Adds the encryption and the storage class of `options`, or else the KMS key of the edited
    /// version, or else those of the mount.
    pub(super) fn with_storage(
        mut self,
        defaults: &StorageDefaults,
        at: KeyLocation,
        options: &StorageOptions,
    ) -> Result<Self> {
        let options = StorageOptions {
            keeps_source: true,
            ..options.clone()
        };
        let options = defaults.for_copy(&options, self.previous_encryption.as_ref());
        let storage = defaults.headers(at, &options)?;
        self.headers.extend(storage);
        Ok(self)
    }

    /// Returns the result of a write that stored `version` with these headers, and got `response`.
    pub(super) fn written(&self, mut version: ObjectVersion, response: &HeaderMap) -> Written {
        version.storage_class = class_in(&self.headers);
        let mut headers = from_http(&self.headers);
        headers.storage = attributes(response);
        headers.storage.tag_count = requested_tag_count(&self.headers);
        Written {
            headers: Some(Arc::new(headers)),
            ..Written::acknowledged(version)
        }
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
        // A multipart upload can store a directive, which the store would execute in a later PUT.
        let key = name.strip_prefix(METADATA_PREFIX);
        (STANDARD_HEADERS.contains(&name)
            || name == REDIRECT_HEADER
            || key.is_some_and(|key| !is_store_directive(key)))
            && name != WRITE_ID_HEADER
    };
    let kept = response.iter().filter(|(name, _)| is_kept(name));
    // A request with a header that is not UTF-8 cannot be signed.
    let transcode = |(name, value): (&HeaderName, &HeaderValue)| {
        let value = HeaderValue::try_from(to_text(value.as_bytes())).ok()?;
        Some((name.clone(), value))
    };
    kept.filter_map(transcode).collect()
}

fn kept_by_edit(response: &HeaderMap) -> HeaderMap {
    let mut headers = kept_by_copy(response);
    for key in CONTENT_METADATA {
        headers.remove(format!("{METADATA_PREFIX}{key}"));
    }
    // The writer decides whether the new version is a symbolic link.
    let mode = headers.get(MODE_HEADER).and_then(|mode| mode.to_str().ok());
    if mode.is_some_and(is_link_mode) {
        headers.remove(MODE_HEADER);
    }
    headers
}

/// Returns the number of tags that a `HEAD` or `GET` response reports.
pub(super) fn tag_count(response: &HeaderMap) -> u32 {
    let count = response.get(TAG_COUNT_HEADER);
    let count = count.and_then(|count| count.to_str().ok()?.parse().ok());
    count.unwrap_or(0)
}

fn requested_tag_count(request: &HeaderMap) -> u32 {
    let tags = request.get(TAGS_HEADER);
    let count = tags.map_or(0, |tags| tags.as_bytes().split(|b| *b == b'&').count());
    u32::try_from(count).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use arustio_types::ObjectHeaders;

    use super::*;
    use crate::http::metadata::to_http;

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
    fn an_edit_drops_only_metadata_that_describes_the_old_content() {
        let kept = [("content-type", "a/b"), ("x-amz-meta-color", "red")];
        let content = [("x-amz-meta-mtime", "1"), (MODE_HEADER, LINK_MODE)];
        let never = [("etag", "x"), (WRITE_ID_HEADER, "x")];
        let response = headers(&[kept, content, never].concat());
        assert_eq!(kept_by_edit(&response), headers(&kept));
        assert_eq!(kept_by_copy(&response), headers(&[kept, content].concat()));
    }

    #[test]
    fn a_directive_to_the_store_is_never_sent() {
        let response = headers(&[("x-amz-meta-snowball-auto-extract", "true")]);
        assert!(kept_by_copy(&response).is_empty() && kept_by_edit(&response).is_empty());
        let explicit = ObjectHeaders {
            metadata: [("snowball-auto-extract".to_owned(), "true".to_owned())].into(),
            ..ObjectHeaders::default()
        };
        assert!(to_http(&explicit).is_empty());
    }

    #[test]
    fn content_type_comes_from_the_last_component() {
        let guess = |key| guess_content_type(&UfsKey::new(key));
        assert_eq!(guess("a.d/page.HTML").unwrap(), "text/html");
        for key in ["a.html/", "a.html/b", "html", "a.unheard-of"] {
            assert_eq!(guess(key), None, "{key}");
        }
    }
}
