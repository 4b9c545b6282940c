//! Decides whether the signature of an upload covers its body.
//!
//! That needs a SHA-256 of the body, which costs the client and the store almost a second per GiB.
//! It protects against tampering, so it is omitted over TLS and on loopback connections until the
//! store has rejected an upload without it.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use http::Uri;
use ring::digest::{Context, Digest, SHA256};

use crate::http::fault::Fault;
use crate::ufs::Payload;

/// Tracks whether a store requires signed bodies for uploads.
#[derive(Debug)]
pub(super) struct DigestPolicy(AtomicBool);

impl DigestPolicy {
    pub(super) fn new(endpoint: &str, uses_proxy: bool) -> Self {
        let is_protected =
            endpoint.starts_with("https://") || (!uses_proxy && is_loopback(endpoint));
        Self(AtomicBool::new(!is_protected))
    }

    pub(super) fn signs_bodies(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Checks whether `fault` suggests that the store rejected an upload for its unsigned body. If
    /// so, enables signing for later uploads and returns `true`, and the caller should retry.
    pub(super) fn record_if_required(&self, fault: &Fault) -> bool {
        let Fault::Rejected(response_error) = fault else {
            return false;
        };
        let message =
            format!("{} {}", response_error.code, response_error.message).to_ascii_lowercase();
        let is_malformed = matches!(response_error.status, 400 | 501)
            && (message.contains("sha256") || message.contains("unsigned"));
        // A bucket policy can require a signed payload, and its error does not name what is
        // missing.
        let is_denied =
            response_error.code == "AccessDenied" || response_error.code == "SignatureDoesNotMatch";
        let is_required = is_denied || is_malformed;
        self.0.fetch_or(is_required, Ordering::Relaxed);
        is_required
    }
}

fn is_loopback(endpoint: &str) -> bool {
    let uri = endpoint.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Returns the SHA-256 of `body`, for the request signature.
pub(super) fn sha256(body: &Payload) -> Digest {
    let mut digest = Context::new(&SHA256);
    body.chunks().iter().for_each(|chunk| digest.update(chunk));
    digest.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fault::ErrorResponse;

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
            let policy = DigestPolicy::new(endpoint, uses_proxy);
            assert_eq!(policy.signs_bodies(), signed, "{endpoint}");
        }
    }

    #[test]
    fn a_digest_is_sent_after_the_store_requires_it() {
        for (status, code, message, is_required) in [
            (400, "KeyTooLongError", "The key is too long", false),
            (403, "InvalidAccessKeyId", "", false),
            (400, "XAmzContentSHA256Mismatch", "", true),
            (403, "AccessDenied", "Access Denied", true),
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
                assert_eq!(digests.record_if_required(&fault), is_required, "{code}");
            }
            assert_eq!(digests.signs_bodies(), is_required, "{code}");
        }
    }
}
