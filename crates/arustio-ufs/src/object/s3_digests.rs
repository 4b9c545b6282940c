//! Which digests of its bytes an upload carries (ADR 0038).
//!
//! The signature may cover a SHA-256 of the body, which costs client and store most of a second for
//! each GiB. It guards the bytes on their way, so it is left out where TLS does that, or where they do
//! not leave this machine. Buckets whose objects are locked for a while insist on MD5, which costs two
//! seconds. Each is sent once a store has refused an upload without it.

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

/// The digests of one upload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DigestSet {
    pub(super) sha256: bool,
    pub(super) md5: bool,
}

/// What uploads to one store carry.
#[derive(Debug)]
pub(super) struct Digests(Mutex<DigestSet>);

impl Digests {
    pub(super) fn new(endpoint: &str, by_proxy: bool) -> Self {
        let is_guarded = endpoint.starts_with("https://") || (!by_proxy && is_here(endpoint));
        Self(Mutex::new(DigestSet {
            sha256: !is_guarded,
            md5: false,
        }))
    }

    pub(super) fn wanted(&self) -> DigestSet {
        *self.0.lock()
    }

    /// Whether an upload may have failed for want of a digest, so that it is to be repeated with it.
    pub(super) fn learns(&self, sent: DigestSet, fault: &Fault) -> bool {
        let Fault::Refused(refusal) = fault else {
            return false;
        };
        let said = format!("{} {}", refusal.code, refusal.message).to_ascii_lowercase();
        let names = |words: &[&str]| words.iter().any(|word| said.contains(word));
        let is_malformed = matches!(refusal.status, 400 | 501);
        let md5 =
            !sent.md5 && is_malformed && names(&["contentmd5", "content-md5", "x-amz-checksum"]);
        // The policy of a bucket can insist on it, and does not say what it misses.
        let is_denied = refusal.code == "AccessDenied" || refusal.code == "SignatureDoesNotMatch";
        let sha256 = !sent.sha256 && (is_denied || is_malformed && names(&["sha256", "unsigned"]));
        let mut wanted = self.0.lock();
        wanted.md5 |= md5;
        wanted.sha256 |= sha256;
        md5 || sha256
    }
}

fn is_here(endpoint: &str) -> bool {
    let uri = endpoint.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The header that every store understands.
pub(super) fn md5(body: &Payload) -> Header {
    let mut digest = Md5::new();
    body.pieces().iter().for_each(|piece| digest.update(piece));
    ("content-md5", STANDARD.encode(digest.finalize()))
}

/// What a signature covers of a body.
pub(super) fn sha256(body: &Payload) -> Digest {
    let mut digest = Context::new(&SHA256);
    body.pieces().iter().for_each(|piece| digest.update(piece));
    digest.finish()
}

#[cfg(test)]
mod tests {
    use super::super::fault::Refusal;
    use super::*;

    #[test]
    fn bytes_that_cross_a_network_in_clear_are_signed() {
        for (endpoint, by_proxy, signed) in [
            ("http://minio:9000", false, true),
            ("http://10.0.0.1:9000", false, true),
            ("http://localhost.example.org", false, true),
            ("http://127.0.0.1:9000", true, true),
            ("http://127.0.0.1:9000", false, false),
            ("http://[::1]:9000", false, false),
            ("http://localhost:9000", false, false),
            ("https://minio:9000", true, false),
        ] {
            let wanted = Digests::new(endpoint, by_proxy).wanted();
            assert_eq!(wanted.sha256, signed, "{endpoint}");
        }
    }

    #[test]
    fn a_digest_is_sent_once_a_store_has_asked_for_it() {
        let locked = "Content-MD5 OR x-amz-checksum- HTTP header is required";
        for (status, code, message, sha256, md5) in [
            (400, "KeyTooLongError", "The key is too long", false, false),
            (403, "InvalidAccessKeyId", "", false, false),
            (400, "InvalidRequest", locked, false, true),
            (400, "MissingContentMD5", "", false, true),
            (400, "XAmzContentSHA256Mismatch", "", true, false),
            (403, "AccessDenied", "Access Denied", true, false),
        ] {
            let fault = Fault::Refused(Refusal {
                status,
                code: code.to_owned(),
                message: message.to_owned(),
                ..Refusal::default()
            });
            let digests = Digests::new("https://store", false);
            // The second one was sent before that was known.
            for _ in 0..2 {
                assert_eq!(
                    digests.learns(DigestSet::default(), &fault),
                    sha256 || md5,
                    "{code}"
                );
            }
            assert_eq!(digests.wanted(), DigestSet { sha256, md5 }, "{code}");
            assert!(
                !digests.learns(digests.wanted(), &fault),
                "it does not help"
            );
        }
        assert_eq!(md5(&Payload::default()).1, "1B2M2Y8AsgTpgAmY7PhCfg==");
    }
}
