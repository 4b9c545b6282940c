//! Converts between the status of a file and the attributes of an S3 object.

use std::time::{Duration, UNIX_EPOCH};

use arustio_client::FileStatus;
use arustio_types::content::has_md5_form;
use arustio_types::headers::{InvalidHeaders, STANDARD_HEADERS, is_reserved_metadata};
use arustio_types::{ObjectHeaders, Timestamp};
use http::HeaderMap;
use s3s::dto::{self, ETag, Metadata};
use s3s::{S3Result, s3_error};

use crate::screen::header;

/// The MD5 of no bytes, which is the ETag of a directory marker.
const EMPTY_ETAG: &str = "d41d8cd98f00b204e9800998ecf8427e";
/// The suffix that shows that the ETag of a part is not its MD5.
const PART_SUFFIX: &str = "-part";
/// The last millisecond of the year 9999. s3s panics on later times.
const MAX_TIMESTAMP_MILLIS: i64 = 253_402_300_799_999;
/// The prefix under which a metadata key is stored if Arustio reserves it.
const ESCAPE: &str = "escaped-";

/// Returns whether a metadata entry is stored under an escaped key.
///
/// A write omits the entries that Arustio or a store interprets, but a client must get back what it
/// has sent. Another cluster that mounts this endpoint recognizes its own writes by such an entry.
fn is_escaped(key: &str, value: &str) -> bool {
    is_reserved_metadata(key.trim_start_matches(ESCAPE), value)
}

/// Returns the `x-amz-meta-*` entries of an object.
pub(crate) fn metadata(status: &FileStatus) -> Option<Metadata> {
    let entries = status.headers.as_ref()?.metadata.iter();
    let entries = entries.map(|(key, value)| {
        let original = key.strip_prefix(ESCAPE).filter(|_| is_escaped(key, value));
        (original.unwrap_or(key).to_owned(), value.clone())
    });
    Some(entries.collect())
}

/// Returns the ETag of a file or directory.
pub(crate) fn etag(status: &FileStatus) -> ETag {
    let etag = (!status.is_dir()).then(|| status.etag()).flatten();
    ETag::Strong(etag.unwrap_or_else(|| EMPTY_ETAG.to_owned()))
}

/// Returns the `Last-Modified` of a file or directory.
pub(crate) fn last_modified(status: &FileStatus) -> dto::Timestamp {
    timestamp(status.last_modified)
}

/// Returns the ETag that clients see for a part whose ETag in the store is `stored`. Like that of
/// an object, it has the form of an MD5 or contains a hyphen.
pub(crate) fn part_etag(stored: String) -> ETag {
    if has_md5_form(&stored) || stored.contains('-') {
        return ETag::Strong(stored);
    }
    ETag::Strong(stored + PART_SUFFIX)
}

/// Returns the ETag that the store has for a part, given the result of [`part_etag`].
pub(crate) fn stored_part_etag(etag: &ETag) -> String {
    let etag = etag.value();
    etag.strip_suffix(PART_SUFFIX).unwrap_or(etag).to_owned()
}

/// Converts a time, clamping it to the years 1970 to 9999. Users can set any mtime.
pub(crate) fn timestamp(time: Timestamp) -> dto::Timestamp {
    let millis = time.millis().clamp(0, MAX_TIMESTAMP_MILLIS);
    (UNIX_EPOCH + Duration::from_millis(millis.unsigned_abs())).into()
}

/// Returns the headers that a request sets on a new object. `metadata` is its decoded
/// `x-amz-meta-*` headers.
pub(crate) fn requested_headers(
    request: &HeaderMap,
    metadata: Option<Metadata>,
) -> S3Result<ObjectHeaders> {
    let escape = |(key, value): (String, String)| {
        let prefix = if is_escaped(&key, &value) { ESCAPE } else { "" };
        (format!("{prefix}{key}"), value)
    };
    let mut headers = ObjectHeaders {
        metadata: metadata.into_iter().flatten().map(escape).collect(),
        ..ObjectHeaders::default()
    };
    for (name, value) in STANDARD_HEADERS.into_iter().zip(headers.standard_mut()) {
        *value = header(request, name).map(str::to_owned);
    }
    // `aws-chunked` describes the request, not the object.
    headers.content_encoding = headers.content_encoding.and_then(|encodings| {
        let encodings = encodings.split(',');
        let stored = Vec::from_iter(encodings.filter(|name| name.trim() != "aws-chunked"));
        (!stored.is_empty()).then(|| stored.join(",").trim().to_owned())
    });
    headers.validate().map_err(|error| match error {
        InvalidHeaders::TooLarge => s3_error!(MetadataTooLarge, "{error}"),
        _ => s3_error!(InvalidArgument, "{error}"),
    })?;
    Ok(headers)
}

/// Fails unless `version_id` is absent or `null`, which is the only version of an object.
pub(crate) fn check_version_id(version_id: Option<&str>) -> S3Result<()> {
    match version_id {
        None | Some("null") => Ok(()),
        Some(_) => Err(s3_error!(
            InvalidArgument,
            "buckets have no versions; omit the version id"
        )),
    }
}

#[cfg(test)]
mod tests {
    use s3s::dto::TimestampFormat;

    use super::*;

    #[test]
    fn reserved_metadata_keys_are_escaped() {
        for (key, value, stored) in [
            ("arustio-write-id", "1", "escaped-arustio-write-id"),
            ("escaped-arustio-a", "1", "escaped-escaped-arustio-a"),
            ("mode", "41471", "escaped-mode"),
            ("mode", "33188", "mode"),
            ("escaped-other", "1", "escaped-other"),
        ] {
            let sent = Metadata::from_iter([(key.to_owned(), value.to_owned())]);
            let headers = requested_headers(&HeaderMap::new(), Some(sent)).unwrap();
            assert_eq!(Vec::from_iter(headers.metadata.keys()), [stored]);
        }
    }

    #[test]
    fn the_etag_of_a_part_has_the_form_of_an_md5_or_contains_a_hyphen() {
        for (stored, shown) in [
            (EMPTY_ETAG, EMPTY_ETAG),
            ("2f-6a.1c-5", "2f-6a.1c-5"),
            ("0x8DCF1A2B3C4D5E6", "0x8DCF1A2B3C4D5E6-part"),
            ("1767133426000123", "1767133426000123-part"),
        ] {
            let etag = part_etag(stored.to_owned());
            assert_eq!(etag.value(), shown);
            assert_eq!(stored_part_etag(&etag), stored);
        }
    }

    #[test]
    fn every_mtime_can_be_formatted() {
        for (millis, year) in [(i64::MIN, "1970"), (i64::MAX, "9999")] {
            let mut text = Vec::new();
            let time = timestamp(Timestamp::from_millis(millis));
            time.format(TimestampFormat::DateTime, &mut text).unwrap();
            assert!(text.starts_with(year.as_bytes()));
        }
    }
}
