//! Evaluates conditional headers in the order of RFC 9110, section 13.2.2.

use arustio_client::FileStatus;
use arustio_types::Timestamp;
use http::HeaderMap;
use s3s::dto::{self, TimestampFormat};
use s3s::{S3Error, s3_error};

use crate::object;
use crate::screen::header;

/// The conditions on the object that a request reads, replaces or copies.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    if_match: Option<String>,
    if_none_match: Option<String>,
    if_modified_since: Option<dto::Timestamp>,
    if_unmodified_since: Option<dto::Timestamp>,
}

/// The result of evaluating [`Conditions`] for an existing object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evaluation {
    /// All conditions hold.
    Passed,
    /// `If-None-Match` or `If-Modified-Since` does not hold.
    NotModified,
    /// `If-Match` or `If-Unmodified-Since` does not hold.
    Failed,
}

impl Conditions {
    /// Returns the conditions of a read.
    pub(crate) fn for_read(headers: &HeaderMap) -> Self {
        Self::parse(|name| header(headers, name))
    }

    /// Returns the conditions on the object that a write replaces.
    pub(crate) fn for_write(headers: &HeaderMap) -> Self {
        Self {
            if_modified_since: None,
            ..Self::for_read(headers)
        }
    }

    /// Returns the conditions on the source of a copy.
    pub(crate) fn for_copy_source(headers: &HeaderMap) -> Self {
        Self::parse(|name| header(headers, &format!("x-amz-copy-source-{name}")))
    }

    /// Returns whether a write has no conditions.
    pub(crate) fn is_empty(&self) -> bool {
        self.if_none_match.is_none() && !self.needs_version()
    }

    /// Returns whether the conditions depend on more than the existence of the object.
    pub(crate) fn needs_version(&self) -> bool {
        self.if_match.is_some()
            || self.if_unmodified_since.is_some()
            || self.if_none_match.as_ref().is_some_and(|list| list != "*")
    }

    /// Returns whether the conditions hold only for an existing object.
    pub(crate) fn needs_object(&self) -> bool {
        self.if_match.is_some()
    }

    /// Returns whether the conditions hold only for the version `status`.
    pub(crate) fn names_version(&self, status: &FileStatus) -> bool {
        let tag = self.if_match.as_ref().filter(|tag| tag.trim() != "*");
        tag.is_some_and(|tag| has_etag(status, tag))
    }

    /// Evaluates the conditions for the object that `status` describes.
    pub(crate) fn evaluate(&self, status: &FileStatus) -> Evaluation {
        let is_newer = |since: &dto::Timestamp| http_time(status) > *since;
        let failed = match &self.if_match {
            Some(list) => !list.split(',').any(|tag| has_etag(status, tag)),
            None => self.if_unmodified_since.as_ref().is_some_and(is_newer),
        };
        let has_weak_etag = |tag: &str| has_etag(status, tag.trim().trim_start_matches("W/"));
        let is_modified = match &self.if_none_match {
            Some(list) => !list.split(',').any(has_weak_etag),
            None => self.if_modified_since.as_ref().is_none_or(is_newer),
        };
        match (failed, is_modified) {
            (true, _) => Evaluation::Failed,
            (false, false) => Evaluation::NotModified,
            (false, true) => Evaluation::Passed,
        }
    }

    fn parse<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Self {
        Self {
            if_match: header("if-match").map(str::to_owned),
            if_none_match: header("if-none-match").map(str::to_owned),
            if_modified_since: header("if-modified-since").and_then(parse_date),
            if_unmodified_since: header("if-unmodified-since").and_then(parse_date),
        }
    }
}

/// Returns whether the `Range` header applies, which it does unless `If-Range` names another
/// version.
pub(crate) fn is_range_current(headers: &HeaderMap, status: &FileStatus) -> bool {
    header(headers, "if-range").is_none_or(|validator| {
        has_etag(status, validator) || parse_date(validator) == Some(http_time(status))
    })
}

/// Returns the error for a condition that does not hold.
pub(crate) fn precondition_failed() -> S3Error {
    s3_error!(
        PreconditionFailed,
        "the object does not meet the conditions of the request"
    )
}

/// Returns whether `tag`, with or without quotes, is `*` or the object's ETag.
fn has_etag(status: &FileStatus, tag: &str) -> bool {
    let tag = tag.trim();
    tag == "*" || tag.trim_matches('"') == object::etag(status).value()
}

/// Returns the time of the last change in whole seconds, as `Last-Modified` reports it.
fn http_time(status: &FileStatus) -> dto::Timestamp {
    object::timestamp(Timestamp::from_millis(
        status.last_modified.millis() / 1000 * 1000,
    ))
}

fn parse_date(text: &str) -> Option<dto::Timestamp> {
    dto::Timestamp::parse(TimestampFormat::HttpDate, text).ok()
}

#[cfg(test)]
mod tests {
    use arustio_client::{FileKind, FsPath};
    use arustio_types::InodeId;
    use http::HeaderName;

    use super::*;

    #[test]
    fn only_if_none_match_accepts_a_weak_etag() {
        let status = FileStatus::new(FsPath::root(), InodeId::new(1), FileKind::Directory);
        let weak = format!("W/\"{}\"", object::etag(&status).value());
        for (name, value, expected) in [
            ("if-match", &weak[2..], Evaluation::Passed),
            ("if-match", &weak, Evaluation::Failed),
            ("if-match", "", Evaluation::Failed),
            ("if-none-match", &weak, Evaluation::NotModified),
            ("if-none-match", "\"other\"", Evaluation::Passed),
        ] {
            let header = (HeaderName::from_static(name), value.parse().unwrap());
            let conditions = Conditions::for_write(&HeaderMap::from_iter([header]));
            assert!(conditions.needs_version());
            assert_eq!(conditions.evaluate(&status), expected, "{name}: {value}");
        }
    }
}
