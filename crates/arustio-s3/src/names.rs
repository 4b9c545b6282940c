//! Maps buckets and keys to paths. A key is never normalized, so it cannot leave its bucket and no
//! two keys refer to the same file.

use arustio_types::FsPath;
use arustio_types::path::PathFault;
use s3s::host::{S3Host, VirtualHost};
use s3s::{S3Result, s3_error};

/// Returns the top-level directory of a bucket, or `InvalidBucketName`.
pub(crate) fn bucket_path(bucket: &str) -> S3Result<FsPath> {
    let path = FsPath::root().join(bucket);
    path.map_err(|error| s3_error!(InvalidBucketName, "{error}"))
}

/// Returns the path of a key, ignoring one trailing slash. Fails with `InvalidArgument` or
/// `KeyTooLongError` if the key is not a valid relative path.
pub(crate) fn object_path(bucket: &str, key: &str) -> S3Result<FsPath> {
    if key.is_empty() {
        return Err(s3_error!(InvalidArgument, "the key is empty"));
    }
    let path = bucket_path(bucket)?.join_relative(key);
    path.map_err(|error| match error.fault() {
        PathFault::NameTooLong | PathFault::TooLong => s3_error!(KeyTooLongError, "{error}"),
        _ => s3_error!(InvalidArgument, "keys must be valid paths: {error}"),
    })
}

/// Checks that an XML response can contain `text`, and otherwise fails with `InvalidArgument` and
/// `advice`. XML 1.0 has no control characters other than tab, line feed and carriage return.
pub(crate) fn check_fits_xml(text: &str, advice: &str) -> S3Result<()> {
    if text.contains(|c| c < ' ' && !matches!(c, '\t' | '\n' | '\r')) {
        return Err(s3_error!(
            InvalidArgument,
            "{text:?} has a control character that XML cannot represent; {advice}"
        ));
    }
    Ok(())
}

/// The domains whose subdomains are buckets. Unlike the parsers of s3s, this ignores the port and
/// does not treat an unknown host as a bucket name.
pub(crate) struct BucketDomains(pub(crate) Vec<String>);

impl S3Host for BucketDomains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
        let name = name.to_ascii_lowercase();
        let prefixes = self.0.iter().filter_map(|domain| {
            let prefix = name.strip_suffix(&domain.to_ascii_lowercase())?;
            prefix.strip_suffix('.').or(prefix.is_empty().then_some(""))
        });
        // The longest domain wins.
        Ok(match prefixes.min_by_key(|prefix| prefix.len()) {
            None | Some("") => VirtualHost::new(host),
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket.to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_are_not_relative_paths_are_rejected() {
        for key in ["", "/", "/a", "..", "../b/a", "a/./b", "a//b", "a//", "a\0"] {
            assert!(object_path("b", key).is_err(), "{key:?}");
        }
        assert!(object_path("a/b", "c").is_err());
        assert_eq!(object_path("b", "a/c/").unwrap().as_str(), "/b/a/c");
    }

    #[test]
    fn only_subdomains_of_the_configured_domains_are_buckets() {
        let domains = BucketDomains(vec!["example.com".into(), "s3.example.com".into()]);
        for (host, bucket) in [
            ("data.s3.example.com:7414", Some("data")),
            ("a.b.S3.example.com", Some("a.b")),
            ("s3.example.com:7414", None),
            ("notexample.com", None),
            ("localhost:7414", None),
        ] {
            let parsed = domains.parse_host_header(host).unwrap();
            assert_eq!(parsed.bucket(), bucket, "{host}");
        }
    }
}
