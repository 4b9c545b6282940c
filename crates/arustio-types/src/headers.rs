//! The HTTP headers and user metadata of an object.
//!
//! Headers come from untrusted clients and stores, and are sent to both again. Every header that
//! passes [`ObjectHeaders::validate`] can be sent in an HTTP request or response.

mod storage;

use std::collections::BTreeMap;

pub use self::storage::{
    ChecksumAlgorithm, Encryption, MAX_ATTRIBUTE_BYTES, MAX_STORAGE_CLASS_BYTES, ObjectChecksum,
    StorageAttributes,
};

/// The maximum total size of an object's header values and metadata keys, in bytes.
pub const MAX_HEADER_BYTES: usize = 8 << 10;
/// The maximum number of user metadata entries of an object.
pub const MAX_METADATA_ENTRIES: usize = 256;
/// The names of the standard headers, in the order of [`ObjectHeaders::standard`].
pub const STANDARD_HEADERS: [&str; 6] = [
    "content-type",
    "content-encoding",
    "content-language",
    "cache-control",
    "expires",
    "content-disposition",
];
/// The metadata keys in which rclone, s3fs, gcsfuse and gsutil record an object's checksum and
/// mtime. They would be wrong after an edit, so an edit does not carry them over.
pub const CONTENT_METADATA: [&str; 4] = [
    "md5chksum",
    "mtime",
    "gcsfuse_mtime",
    "goog-reserved-file-mtime",
];

/// The values of `Content-Encoding` that an edit keeps, because they can describe its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptEncoding {
    /// Any encoding, because the data starts with that of the previous version.
    Any,
    /// Only gzip, because the data is new and has that format.
    Gzip,
    /// No encoding, because the data is new.
    None,
}

impl KeptEncoding {
    /// Returns whether the edit keeps the header value `encoding`.
    pub fn allows(self, encoding: &str) -> bool {
        let is = |name| encoding.trim_ascii().eq_ignore_ascii_case(name);
        self == Self::Any || (self == Self::Gzip && (is("gzip") || is("x-gzip")))
    }
}

/// The HTTP headers and user metadata of one version of a file.
///
/// Arustio never reports [reserved](is_reserved_metadata) metadata entries, and a write omits them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObjectHeaders {
    /// The `Content-Type` header.
    pub content_type: Option<String>,
    /// The `Cache-Control` header.
    pub cache_control: Option<String>,
    /// The `Content-Disposition` header.
    pub content_disposition: Option<String>,
    /// The `Content-Encoding` header. Arustio never decodes the data.
    pub content_encoding: Option<String>,
    /// The `Content-Language` header.
    pub content_language: Option<String>,
    /// The `Expires` header, which is not necessarily a valid date.
    pub expires: Option<String>,
    /// The user metadata. A key is a lowercase HTTP header name, without the prefix `x-amz-meta-`.
    /// A value is decoded text, which may contain any character except control characters.
    pub metadata: BTreeMap<String, String>,
    /// What the store has reported about the object. A write ignores it.
    pub storage: StorageAttributes,
}

/// The reason that [`ObjectHeaders::validate`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidHeaders {
    /// The headers exceed [`MAX_HEADER_BYTES`] or [`MAX_METADATA_ENTRIES`].
    #[error(
        "the headers and user metadata exceed {MAX_HEADER_BYTES} bytes or {MAX_METADATA_ENTRIES} \
         entries; shorten them"
    )]
    TooLarge,
    /// This metadata key is not a lowercase HTTP header name.
    #[error("the metadata key {0:?} is invalid; use lowercase letters, digits, '-', '_' and '.'")]
    Key(String),
    /// The value of this header or metadata key contains a control character.
    #[error("the value of {0:?} contains a control character; remove or encode it")]
    Value(String),
}

impl ObjectHeaders {
    /// Returns the values of the [`STANDARD_HEADERS`].
    pub fn standard(&self) -> [&Option<String>; 6] {
        [
            &self.content_type,
            &self.content_encoding,
            &self.content_language,
            &self.cache_control,
            &self.expires,
            &self.content_disposition,
        ]
    }

    /// Returns mutable references to the values of the [`STANDARD_HEADERS`].
    pub fn standard_mut(&mut self) -> [&mut Option<String>; 6] {
        [
            &mut self.content_type,
            &mut self.content_encoding,
            &mut self.content_language,
            &mut self.cache_control,
            &mut self.expires,
            &mut self.content_disposition,
        ]
    }

    /// Returns whether a store that reports `stored` has these headers. Stores report a generic
    /// content type for an object that was written without one.
    pub fn matches_stored(&self, stored: &Self) -> bool {
        let is_generic = |value: &String| value.ends_with("/octet-stream");
        let same_type = self.content_type == stored.content_type
            || (self.content_type.is_none() && stored.content_type.iter().all(is_generic));
        let same_others = self.standard()[1..] == stored.standard()[1..];
        let same_storage = self.storage.matches_stored(&stored.storage);
        same_type && same_others && same_storage && self.metadata == stored.metadata
    }

    /// Returns the `stored` headers of the same version, with this checksum if they have none.
    #[must_use]
    pub fn updated_from(self, stored: &Self) -> Self {
        let mut updated = stored.clone();
        updated.storage.checksum = updated.storage.checksum.or(self.storage.checksum);
        updated
    }

    /// Fails if the headers are too large, or if a key or value cannot be sent over HTTP. Reserved
    /// metadata entries are not an error.
    pub fn validate(&self) -> Result<(), InvalidHeaders> {
        let standard = STANDARD_HEADERS.into_iter().zip(self.standard());
        let standard = standard.filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let metadata = self.metadata.iter().map(|(key, value)| (&**key, value));
        let mut entries = standard.chain(metadata);
        let values = entries.clone().map(|(_, value)| value);
        let bytes: usize = values.chain(self.metadata.keys()).map(String::len).sum();
        if bytes > MAX_HEADER_BYTES || self.metadata.len() > MAX_METADATA_ENTRIES {
            return Err(InvalidHeaders::TooLarge);
        }
        match entries.find(|(key, value)| !is_key(key) || !is_value(value)) {
            Some((key, _)) if is_key(key) => Err(InvalidHeaders::Value(key.to_owned())),
            Some((key, _)) => Err(InvalidHeaders::Key(key.to_owned())),
            None => Ok(()),
        }
    }

    /// Returns these headers without reserved and invalid entries, and without those that exceed
    /// the limits. Standard headers take precedence over metadata, and lose surrounding whitespace,
    /// as they do in HTTP. The result passes [`validate`](Self::validate).
    #[must_use]
    pub fn sanitized(mut self) -> Self {
        let mut free_bytes = MAX_HEADER_BYTES;
        let mut fits = |bytes: usize| {
            let rest = free_bytes.checked_sub(bytes);
            free_bytes = rest.unwrap_or(free_bytes);
            rest.is_some()
        };
        for slot in self.standard_mut() {
            let value = slot.as_deref().map(str::trim_ascii);
            let value = value.filter(|value| !value.is_empty() && is_value(value));
            *slot = value.filter(|value| fits(value.len())).map(str::to_owned);
        }
        let metadata = self.metadata.into_iter();
        let metadata = metadata.filter(|(key, value)| {
            let is_reserved = is_reserved_metadata(key, value);
            !is_reserved && is_key(key) && is_value(value) && fits(key.len() + value.len())
        });
        self.metadata = metadata.take(MAX_METADATA_ENTRIES).collect();
        self.storage = self.storage.sanitized();
        self
    }

    /// Returns only the headers that a writer sets.
    #[must_use]
    pub fn without_storage(mut self) -> Self {
        self.storage = StorageAttributes::default();
        self
    }

    /// Returns the headers that an edit keeps: all except those that describe the old content.
    #[must_use]
    pub fn kept_by_edit(mut self, encoding: KeptEncoding) -> Self {
        self.metadata
            .retain(|key, _| !CONTENT_METADATA.contains(&key.as_str()));
        self.content_encoding.take_if(|it| !encoding.allows(it));
        self.without_storage()
    }
}

/// Returns whether a metadata entry has a meaning for Arustio or for a store: a key that starts with
/// `arustio-`, a `mode` that [denotes a symbolic link](is_link_mode), or a
/// [store directive](is_store_directive).
pub fn is_reserved_metadata(key: &str, value: &str) -> bool {
    key.starts_with("arustio-") || (key == "mode" && is_link_mode(value)) || is_store_directive(key)
}

/// Returns whether a store acts on the lowercase metadata `key` instead of only storing it.
///
/// With `snowball-auto-extract`, MinIO and AWS Snowball unpack an archive to any keys of the bucket.
/// The other prefixes belong to MinIO, Ceph RGW and SeaweedFS. Gateways can turn `_` into `-`.
pub fn is_store_directive(key: &str) -> bool {
    let key = key.replace('_', "-");
    let key = key.strip_prefix("x-").unwrap_or(&key);
    let prefixes = ["snowball-", "minio-", "rgwx-", "seaweed-", "seaweedfs-"];
    prefixes.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns whether `mode`, a decimal `st_mode` as s3fs stores it, denotes a symbolic link.
///
/// All higher bits must be zero, because rclone stores an octal mode under the same key, and
/// `106755` read as a decimal number has the type bits of a link.
pub fn is_link_mode(mode: &str) -> bool {
    let mode = mode.trim_ascii().parse::<u32>();
    mode.is_ok_and(|mode| mode & !0o7777 == 0o120_000)
}

/// Returns whether `key` is a lowercase token (RFC 9110, section 5.6.2).
fn is_key(key: &str) -> bool {
    let is_token = |c| matches!(c, 'a'..='z' | '0'..='9') || "!#$%&'*+-.^_`|~".contains(c);
    !key.is_empty() && key.chars().all(is_token)
}

fn is_value(value: &str) -> bool {
    value.bytes().all(|c| c == b'\t' || !c.is_ascii_control())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn metadata(pairs: &[(&str, &str)]) -> ObjectHeaders {
        let pairs = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
        ObjectHeaders {
            metadata: pairs.collect(),
            ..ObjectHeaders::default()
        }
    }

    #[test]
    fn only_reserved_metadata_is_omitted() {
        for mode in ["33188", "100644", "106755", "0644", "rw"] {
            let headers = metadata(&[("mode", mode), ("mtime", "1.5"), ("city", "Köln")]);
            assert_eq!(headers.clone().sanitized(), headers);
        }
        for mode in ["41471", " 41471", "+041453"] {
            let reserved = metadata(&[("mode", mode), ("arustio-write-id", "1")]);
            assert_eq!(reserved.validate(), Ok(()));
            assert_eq!(reserved.sanitized(), ObjectHeaders::default());
        }
    }

    #[test]
    fn invalid_headers_are_rejected() {
        let error = |key, value: &str| metadata(&[(key, value)]).validate().err();
        assert_eq!(error("A", ""), Some(InvalidHeaders::Key("A".into())));
        assert_eq!(error("a", "\r\n"), Some(InvalidHeaders::Value("a".into())));
        let long = "x".repeat(MAX_HEADER_BYTES);
        assert_eq!(error("a", &long[1..]), None);
        assert_eq!(error("a", &long), Some(InvalidHeaders::TooLarge));
    }

    /// Returns `exhaustive` if `ARUSTIO_EXHAUSTIVE` is 1, and otherwise `quick`.
    fn test_size<T>(quick: T, exhaustive: T) -> T {
        let is_exhaustive =
            std::env::var_os("ARUSTIO_EXHAUSTIVE").is_some_and(|value| value == "1");
        if is_exhaustive { exhaustive } else { quick }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_size(48, 256)))]

        #[test]
        fn sanitized_headers_are_valid(
            content_type in proptest::option::of("[a \n]{0,3}x{0,9000}"),
            metadata in proptest::collection::btree_map("[a-zA:]{0,3}", "[xé\0]?x{0,40}", 0..400),
        ) {
            let headers = ObjectHeaders { content_type, metadata, ..ObjectHeaders::default() };
            let sanitized = headers.sanitized();
            prop_assert_eq!(sanitized.validate(), Ok(()));
            prop_assert_eq!(sanitized.clone().sanitized(), sanitized);
        }
    }
}
