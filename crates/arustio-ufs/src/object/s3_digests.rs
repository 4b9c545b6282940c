//! Selects the body digests sent with an upload (ADR 0038).
//!
//! The request signature can cover a SHA-256 of the body, which costs the client and the store
//! almost a second per GiB. It protects the data in transit, so it is omitted over TLS and on
//! loopback connections. Buckets with Object Lock retention require MD5, which costs two seconds
//! per GiB. Either digest is enabled once the store has rejected an upload without it.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use ring::digest::{Context, Digest, SHA256};

use super::fault::Fault;
use super::s3_requests::Header;
use crate::ufs::Payload;

/// Which digests of the request body (SHA-256, MD5) to send with one upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DigestSet {
    pub(super) sha256: bool,
    pub(super) md5: bool,
}

/// Tracks which request body digests (SHA-256, MD5) a store requires for uploads.
#[derive(Debug)]
pub(super) struct DigestPolicy(Mutex<DigestSet>);

impl DigestPolicy {
    pub(super) fn new(endpoint: &str, uses_proxy: bool) -> Self {
        let is_protected =
            endpoint.starts_with("https://") || (!uses_proxy && is_loopback(endpoint));
        Self(Mutex::new(DigestSet {
            sha256: !is_protected,
            md5: false,
        }))
    }

    pub(super) fn required(&self) -> DigestSet {
        *self.0.lock()
    }

    /// Checks whether `fault` suggests that the store rejected an upload for lack of a body digest.
    /// `sent` lists the digests that the upload had. If one was missing, enables it for later
    /// uploads and returns `true`, and the caller should retry.
    pub(super) fn record_if_required(&self, sent: DigestSet, fault: &Fault) -> bool {
        let Fault::Rejected(response_error) = fault else {
            return false;
        };
        let message =
            format!("{} {}", response_error.code, response_error.message).to_ascii_lowercase();
        let mentions = |words: &[&str]| words.iter().any(|word| message.contains(word));
        let is_malformed = matches!(response_error.status, 400 | 501);
        let md5 =
            !sent.md5 && is_malformed && mentions(&["contentmd5", "content-md5", "x-amz-checksum"]);
        // A bucket policy can require a signed payload, and its error does not name what is
        // missing.
        let is_denied =
            response_error.code == "AccessDenied" || response_error.code == "SignatureDoesNotMatch";
        let sha256 =
            !sent.sha256 && (is_denied || is_malformed && mentions(&["sha256", "unsigned"]));
        let mut required = self.0.lock();
        required.md5 |= md5;
        required.sha256 |= sha256;
        md5 || sha256
    }
}

fn is_loopback(endpoint: &str) -> bool {
    let uri = endpoint.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the `Content-MD5` header for `body`. Every store supports this checksum.
pub(super) fn md5(body: &Payload) -> Header {
    let mut digest = Md5::new();
    body.chunks().iter().for_each(|chunk| digest.update(chunk));
    ("content-md5", STANDARD.encode(digest.finalize()))
}

/// Returns the SHA-256 of `body`, for the request signature.
pub(super) fn sha256(body: &Payload) -> Digest {
    let mut digest = Context::new(&SHA256);
    body.chunks().iter().for_each(|chunk| digest.update(chunk));
    digest.finish()
}

#[cfg(test)]
mod tests {
    use super::super::fault::ErrorResponse;
    use super::*;

    #[test]
    fn payloads_sent_over_an_unencrypted_network_are_signed() {
        for (endpoint, uses_proxy, signed) in [
            ("http://minio:9000", false, true),
            ("http://10.0.0.1:9000", false, true),
            ("http://localhost.example.org", false, true),
            ("http://127.0.0.1:9000", true, true),
            ("http://127.0.0.1:9000", false, false),
            ("http://[::1]:9000", false, false),
            ("http://localhost:9000", false, false),
            ("https://minio:9000", true, false),
        ] {
            let required = DigestPolicy::new(endpoint, uses_proxy).required();
            assert_eq!(required.sha256, signed, "{endpoint}");
        }
    }

    #[test]
    fn a_digest_is_sent_after_the_store_requires_it() {
        let locked = "Content-MD5 OR x-amz-checksum- HTTP header is required";
        for (status, code, message, sha256, md5) in [
            (400, "KeyTooLongError", "The key is too long", false, false),
            (403, "InvalidAccessKeyId", "", false, false),
            (400, "InvalidRequest", locked, false, true),
            (400, "MissingContentMD5", "", false, true),
            (400, "XAmzContentSHA256Mismatch", "", true, false),
            (403, "AccessDenied", "Access Denied", true, false),
        ] {
            let fault = Fault::Rejected(ErrorResponse {
                status,
                code: code.to_owned(),
                message: message.to_owned(),
                ..ErrorResponse::default()
            });
            let digests = DigestPolicy::new("https://store", false);
            // The second iteration is a request that was already in flight when the first one
            // failed.
            for _ in 0..2 {
                assert_eq!(
                    digests.record_if_required(DigestSet::default(), &fault),
                    sha256 || md5,
                    "{code}"
                );
            }
            assert_eq!(digests.required(), DigestSet { sha256, md5 }, "{code}");
            assert!(
                !digests.record_if_required(digests.required(), &fault),
                "an upload that already had the digest must not be retried"
            );
        }
        assert_eq!(md5(&Payload::default()).1, "1B2M2Y8AsgTpgAmY7PhCfg==");
    }
}
