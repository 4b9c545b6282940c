//! The vendor rules that are selected by the host name of an endpoint.
//!
//! A probe would have to upload several large parts to find them, and read-only mounts are not
//! probed.

use http::Uri;

const R2_SUFFIX: &str = ".r2.cloudflarestorage.com";

/// Returns whether the store at `url` requires all parts of an upload but the last to be equal.
pub(super) fn requires_equal_parts(url: &str) -> bool {
    host_has_suffix(url, R2_SUFFIX)
}

/// Returns whether the store at `url` decompresses a gzip-encoded object unless the request accepts
/// gzip. Other stores must not get that header, because a proxy may then compress any object.
pub(super) fn decompresses_gzip(url: &str) -> bool {
    host_has_suffix(url, R2_SUFFIX) || host_has_suffix(url, ".storage.googleapis.com")
}

fn host_has_suffix(url: &str, suffix: &str) -> bool {
    let uri = url.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    format!(".{host}").ends_with(suffix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vendors_are_recognized_by_their_host_only() {
        for (url, equal_parts, gzip) in [
            ("https://0123.r2.cloudflarestorage.com", true, true),
            ("https://b.0123.eu.R2.cloudflarestorage.com:443", true, true),
            ("https://storage.googleapis.com/b", false, true),
            ("http://minio/b.r2.cloudflarestorage.com", false, false),
        ] {
            assert_eq!(requires_equal_parts(url), equal_parts, "{url}");
            assert_eq!(decompresses_gzip(url), gzip, "{url}");
        }
    }
}
