//! Converts file system errors to S3 errors, and completes error documents.

use arustio_client::FsError;
pub(crate) use arustio_client::key_order::is_missing;
use arustio_types::ErrorKind;
use http::{HeaderMap, HeaderValue};
use s3s::dto::CopySource;
use s3s::path::S3Path;
use s3s::{S3Error, S3ErrorCode};

use crate::screen::{Query, header};

/// The conditional headers in the order of their evaluation, and their names in an error document.
const CONDITIONS: [(&str, &str); 7] = [
    ("x-amz-copy-source-if-match", "x-amz-copy-source-If-Match"),
    (
        "x-amz-copy-source-if-unmodified-since",
        "x-amz-copy-source-If-Unmodified-Since",
    ),
    (
        "x-amz-copy-source-if-none-match",
        "x-amz-copy-source-If-None-Match",
    ),
    (
        "x-amz-copy-source-if-modified-since",
        "x-amz-copy-source-If-Modified-Since",
    ),
    ("if-match", "If-Match"),
    ("if-unmodified-since", "If-Unmodified-Since"),
    ("if-none-match", "If-None-Match"),
];

/// The headers that carry an [`ErrorSummary`] through s3s. They are never sent.
const CODE_HEADER: &str = "x-arustio-error-code";
const MESSAGE_HEADER: &str = "x-arustio-error-message";

/// Returns `error` in the form that s3s needs. Pass every error through this before s3s sees it.
///
/// A message can quote the request, and s3s fails on the control characters that XML cannot
/// represent. s3s also drops the document of a `HEAD` response, so this adds an [`ErrorSummary`].
pub(crate) fn prepare(mut error: S3Error) -> S3Error {
    if let Some(message) = error.message() {
        error.set_message(message.replace(char::is_control, "?"));
    }
    let mut headers = error.headers().cloned().unwrap_or_default();
    let code = Some(error.code().as_str());
    for (name, text) in [(CODE_HEADER, code), (MESSAGE_HEADER, error.message())] {
        if let Some(value) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
            headers.insert(name, value);
        }
    }
    error.set_headers(headers);
    error
}

/// The code and message of an error that has passed through [`prepare`].
pub(crate) struct ErrorSummary {
    code: Option<HeaderValue>,
    message: Option<HeaderValue>,
}

impl ErrorSummary {
    /// Removes the summary from the headers of a response. It is empty if they have none.
    pub(crate) fn take(headers: &mut HeaderMap) -> Self {
        Self {
            code: headers.remove(CODE_HEADER),
            message: headers.remove(MESSAGE_HEADER),
        }
    }

    pub(crate) fn code(&self) -> Option<&str> {
        self.code.as_ref()?.to_str().ok()
    }

    pub(crate) fn message(&self) -> Option<&str> {
        str::from_utf8(self.message.as_ref()?.as_bytes()).ok()
    }
}

/// The parts of a request that S3 repeats in its error documents. s3s writes only a code and a message.
pub(crate) struct ErrorSubject {
    bucket: Option<String>,
    key: Option<String>,
    range: Option<HeaderValue>,
    copy_source: Option<HeaderValue>,
    /// The first condition that the request has.
    condition: Option<&'static str>,
}

impl ErrorSubject {
    /// Returns the subject of a request for `path`.
    pub(crate) fn new(path: &S3Path, headers: &HeaderMap) -> Self {
        let mut conditions = CONDITIONS.into_iter();
        let condition = conditions.find(|(name, _)| headers.contains_key(*name));
        Self {
            bucket: path.get_bucket_name().map(str::to_owned),
            key: path.get_object_key().map(str::to_owned),
            range: headers.get("range").cloned(),
            copy_source: headers.get("x-amz-copy-source").cloned(),
            condition: condition.map(|(_, name)| name),
        }
    }

    /// Returns the XML elements for an error with `code` and the headers `response`.
    pub(crate) fn elements(&self, code: &str, query: &Query, response: &HeaderMap) -> String {
        let source = self.copy_source.as_ref().filter(|_| code == "NoSuchKey");
        let source = source.and_then(|source| CopySource::parse(source.to_str().ok()?).ok());
        let (bucket, key) = match &source {
            Some(CopySource::Bucket { bucket, key, .. }) => (Some(&**bucket), Some(&**key)),
            _ => (self.bucket.as_deref(), self.key.as_deref()),
        };
        let resource = format!(
            "/{}",
            Vec::from_iter(bucket.into_iter().chain(key)).join("/")
        );
        let mut fields = vec![
            ("Key", key),
            ("BucketName", bucket),
            ("Resource", Some(resource.as_str())),
            ("UploadId", query.get("uploadId").map(String::as_str)),
        ];
        if code == "PreconditionFailed" {
            fields.push(("Condition", self.condition));
        }
        // The AWS Common Runtime recognizes an empty object by these.
        if code == "InvalidRange" {
            let range = self.range.as_ref().and_then(|range| range.to_str().ok());
            let size = header(response, "content-range").and_then(|it| it.strip_prefix("bytes */"));
            fields.extend([("RangeRequested", range), ("ActualObjectSize", size)]);
        }
        let element = |(name, text): (&str, Option<&str>)| {
            let text = text?
                .replace('&', "&amp;")
                .replace('<', "&lt;")
                .replace('>', "&gt;");
            Some(format!("<{name}>{text}</{name}>"))
        };
        fields.into_iter().filter_map(element).collect()
    }
}

/// Returns the S3 error for `error`, with the same message. `NotFound` becomes `NoSuchKey`.
///
/// An error that a retry can fix gets a 5xx status, because S3 clients retry only those.
pub(crate) fn from_fs(error: FsError) -> S3Error {
    if let Some((status, code)) = error.s3_error()
        && let Ok(status) = http::StatusCode::from_u16(status)
    {
        let code = S3ErrorCode::Custom(code.into());
        let mut error = S3Error::with_message(code, error.to_string());
        error.set_status_code(status);
        return error;
    }
    let code = match error.kind() {
        ErrorKind::NotFound => S3ErrorCode::NoSuchKey,
        ErrorKind::AlreadyExists | ErrorKind::NotADirectory | ErrorKind::IsADirectory => {
            let message = format!(
                "{error} (keys are paths, so a key cannot be both an object and the directory of \
                 other keys)"
            );
            return S3Error::with_message(S3ErrorCode::InvalidRequest, message);
        }
        ErrorKind::NotEmpty => S3ErrorCode::BucketNotEmpty,
        ErrorKind::InvalidPath | ErrorKind::InvalidArgument => S3ErrorCode::InvalidArgument,
        ErrorKind::Unsupported => S3ErrorCode::NotImplemented,
        ErrorKind::ReadOnly | ErrorKind::PermissionDenied => S3ErrorCode::AccessDenied,
        ErrorKind::Unauthenticated => S3ErrorCode::InvalidAccessKeyId,
        ErrorKind::Conflict | ErrorKind::Stale | ErrorKind::Moved => S3ErrorCode::SlowDown,
        ErrorKind::NoSpace | ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Closed => {
            S3ErrorCode::ServiceUnavailable
        }
        // `Corrupt`, `Unknown` and `Internal`. The enum is not exhaustive.
        _ => S3ErrorCode::InternalError,
    };
    S3Error::with_message(code, error.to_string())
}
