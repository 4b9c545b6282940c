//! Verifies a request body against the length and the checksums that the request declares.
//!
//! A [`Payload`] ends without an error only if everything matched. Its consumer must not make the
//! data visible before that.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use crate::checksum::{self, Hasher};
use crate::chunked::{ChunkDecoder, ChunkVerifier};
use crate::incoming::IncomingBody;
use crate::screen::{Signature, header};

const CONTENT_MD5: &str = "content-md5";
const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// The decoded body of an authenticated request.
pub(crate) struct Payload {
    source: Source,
    length: Option<u64>,
    received_bytes: u64,
    checks: Vec<Check>,
    /// The `x-amz-checksum-*` values that matched, which the response repeats.
    verified: HeaderMap,
}

enum Source {
    Plain(IncomingBody),
    Chunked(Box<ChunkDecoder>),
}

/// A checksum that the body must have.
struct Check {
    /// The header or trailer that declares the checksum.
    name: String,
    hasher: Hasher,
    /// `None` if the value is in a trailer.
    expected: Option<Vec<u8>>,
}

impl Payload {
    /// Prepares to read `body`, for a request with `headers` that was signed with `secret`. Fails
    /// if a header that describes the body is malformed.
    pub(crate) fn new(body: IncomingBody, headers: &HeaderMap, secret: &str) -> S3Result<Self> {
        let mut checks = Vec::new();
        let source = match header(headers, CONTENT_SHA256) {
            Some("STREAMING-UNSIGNED-PAYLOAD-TRAILER") => {
                Source::Chunked(Box::new(ChunkDecoder::new(body, None)))
            }
            Some(mode) if mode.starts_with("STREAMING-") => {
                let seed = Signature::from_headers(headers).zip(header(headers, "x-amz-date"));
                let (seed, date) = seed.ok_or_else(|| {
                    s3_error!(InvalidRequest, "signed chunks need an Authorization header")
                })?;
                let verifier = ChunkVerifier::new(secret, date, seed);
                Source::Chunked(Box::new(ChunkDecoder::new(body, Some(verifier))))
            }
            // Storing this body would store the chunk headers as data.
            _ if headers.contains_key("x-amz-decoded-content-length")
                && header(headers, "content-encoding")
                    .is_some_and(|v| v.contains("aws-chunked")) =>
            {
                return Err(s3_error!(
                    InvalidRequest,
                    "an aws-chunked body needs a STREAMING value in {CONTENT_SHA256}"
                ));
            }
            None | Some("UNSIGNED-PAYLOAD") => Source::Plain(body),
            Some(hash) => {
                checks.push(Check {
                    name: CONTENT_SHA256.to_owned(),
                    hasher: Hasher::new("sha256")?,
                    expected: Some(hex::decode(hash).unwrap_or_default()),
                });
                Source::Plain(body)
            }
        };
        let length_header = match source {
            Source::Plain(_) => "content-length",
            Source::Chunked(_) => "x-amz-decoded-content-length",
        };
        let length = header(headers, length_header).map(str::parse).transpose();
        let length =
            length.map_err(|_| s3_error!(InvalidArgument, "{length_header} is not a number"))?;
        checks.extend(declared_checks(headers)?);
        Ok(Self {
            source,
            length,
            received_bytes: 0,
            checks,
            verified: HeaderMap::new(),
        })
    }

    /// Returns the declared length of the decoded body in bytes, if there is one.
    pub(crate) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Skips the `x-amz-checksum-*` headers, for a request in which they do not describe the body.
    pub(crate) fn skip_object_checksums(&mut self) {
        let is_about_body = |check: &Check| checksum::algorithm_of(&check.name).is_none();
        self.checks.retain(is_about_body);
    }

    /// Returns the data as a stream. When the body has been verified, and before the stream ends,
    /// `on_verified` receives the checksum headers for the response.
    pub(crate) fn into_stream(
        self,
        on_verified: impl FnOnce(HeaderMap) + Send + 'static,
    ) -> BoxStream<'static, S3Result<Bytes>> {
        let step = |(mut payload, on_verified): (Self, Box<dyn FnOnce(HeaderMap) + Send>)| async {
            let Some(bytes) = payload.next().await? else {
                on_verified(payload.verified);
                return Ok(None);
            };
            Ok(Some((bytes, (payload, on_verified))))
        };
        try_unfold((self, Box::new(on_verified) as Box<_>), step).boxed()
    }

    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        let next = match &mut self.source {
            Source::Plain(body) => body.next().await?,
            Source::Chunked(decoder) => decoder.next().await?,
        };
        self.received_bytes += next.as_ref().map_or(0, Bytes::len) as u64;
        if let Some(length) = self.length
            && (self.received_bytes > length || (next.is_none() && self.received_bytes < length))
        {
            return Err(s3_error!(
                IncompleteBody,
                "the body does not have the declared length of {length} bytes"
            ));
        }
        match &next {
            Some(bytes) => (self.checks.iter_mut()).for_each(|check| check.hasher.update(bytes)),
            None => self.verify()?,
        }
        Ok(next)
    }

    fn verify(&mut self) -> S3Result<()> {
        let trailers = match &self.source {
            Source::Plain(_) => &[],
            Source::Chunked(decoder) => decoder.trailers(),
        };
        let declared = self.checks.iter().filter(|check| check.expected.is_none());
        if !declared
            .map(|check| &check.name)
            .eq(trailers.iter().map(|(name, _)| name))
        {
            return Err(bad_request(
                "MalformedTrailerError",
                "the trailers of the body are not those that x-amz-trailer declares".to_owned(),
            ));
        }
        for check in self.checks.drain(..) {
            let in_trailer = || checksum::decode(&trailers.first()?.1);
            let actual = check.hasher.finish();
            if check.expected.or_else(in_trailer).as_ref() != Some(&actual) {
                let message = format!("the body does not match its {}", check.name);
                return Err(match check.name.as_str() {
                    CONTENT_SHA256 => bad_request("XAmzContentSHA256Mismatch", message),
                    _ => S3Error::with_message(S3ErrorCode::BadDigest, message),
                });
            }
            if checksum::algorithm_of(&check.name).is_some()
                && let Ok(name) = HeaderName::try_from(check.name)
                && let Ok(value) = HeaderValue::try_from(checksum::encode(&actual))
            {
                self.verified.insert(name, value);
            }
        }
        Ok(())
    }
}

/// Returns the checks that `Content-MD5`, `x-amz-checksum-*` and `x-amz-trailer` request.
fn declared_checks(headers: &HeaderMap) -> S3Result<Vec<Check>> {
    let mut checks = Vec::new();
    if let Some(value) = header(headers, CONTENT_MD5) {
        let Some(expected) = checksum::decode(value).filter(|digest| digest.len() == 16) else {
            return Err(s3_error!(
                InvalidDigest,
                "Content-MD5 is not 16 bytes in Base64"
            ));
        };
        checks.push(Check {
            name: CONTENT_MD5.to_owned(),
            hasher: Hasher::new("md5")?,
            expected: Some(expected),
        });
    }
    for (name, value) in headers {
        if let Some(algorithm) = checksum::algorithm_of(name.as_str()) {
            // A malformed value matches no body.
            let expected = value.to_str().ok().and_then(checksum::decode);
            checks.push(Check {
                name: name.as_str().to_owned(),
                hasher: Hasher::new(algorithm)?,
                expected: Some(expected.unwrap_or_default()),
            });
        }
    }
    if let Some(trailer) = header(headers, "x-amz-trailer") {
        let name = trailer.trim().to_ascii_lowercase();
        let hasher = Hasher::new(checksum::algorithm_of(&name).unwrap_or(&name))?;
        checks.push(Check {
            name,
            hasher,
            expected: None,
        });
    }
    Ok(checks)
}

/// Returns an error with status 400 and an S3 error code that s3s does not define.
pub(crate) fn bad_request(code: &'static str, message: String) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(StatusCode::BAD_REQUEST);
    error
}

#[cfg(test)]
mod tests;
