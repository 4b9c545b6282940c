//! Sends the probe's requests with a right or wrong CRC32C, which the store's trait cannot express.

use std::sync::Arc;

use arustio_types::{ChecksumAlgorithm, UfsKey};
use http::HeaderMap;

use super::client::{Bucket, version_from_headers};
use super::request::S3Request;
use super::storage::attributes;
use super::trailer;
use crate::error::Result;
use crate::http::fault::{Fault, is_checksum_mismatch};
use crate::http::messages::{READ_DEADLINE, with_timeout};
use crate::layer::Operation;
use crate::provider::OpenRequest;
use crate::ufs::StorageOptions;
use crate::upload::UploadId;

/// The data whose CRC32C every request declares.
const INTACT: &str = "intact";
const INTACT_MD5: &str = "4d15bacb8e34481ce1aecee42687c111";
const CORRUPT: &str = "corrupt";

/// Tests how a store treats uploads to one key that have a CRC32C and no MD5.
pub(crate) struct CrcProbe<'a> {
    request: &'a OpenRequest,
    bucket: Bucket,
    key: UfsKey,
}

impl<'a> CrcProbe<'a> {
    /// Opens the store of `request`. `key` is relative to its prefix.
    pub(crate) fn open(request: &'a OpenRequest, key: &UfsKey) -> Result<Self> {
        // The expected rejections must not be reported as errors of the store.
        let mut uncounted = request.clone();
        uncounted.metrics = Arc::default();
        Ok(Self {
            request,
            bucket: Bucket::open(&uncounted)?,
            key: UfsKey::new(&(request.uri.key_prefix() + key.as_str())),
        })
    }

    /// Returns whether the store rejects a corrupt object, and confirms the CRC of an intact one.
    pub(crate) async fn verifies_objects(&self) -> Result<bool> {
        let at = self.bucket.location(&self.key);
        let object = S3Request {
            object_headers: self
                .bucket
                .storage
                .headers(at, &StorageOptions::default())?,
            ..S3Request::default()
        };
        if self.put(&object, CORRUPT).await?.is_some() {
            return Ok(false);
        }
        let response = self.put(&object, INTACT).await?.unwrap_or_default();
        Ok(has_usual_etag(&response) && response.contains_key(ChecksumAlgorithm::Crc32c.header()))
    }

    /// Returns whether the store rejects a corrupt first part of `upload`.
    pub(crate) async fn rejects_corrupt_part(&self, upload: &UploadId) -> Result<bool> {
        let part = S3Request {
            query: &[("partNumber", "1"), ("uploadId", upload.as_str())],
            ..S3Request::default()
        };
        Ok(self.put(&part, CORRUPT).await?.is_none())
    }

    /// Sends `body`, and returns the response headers, or `None` if it fails the store's verification.
    async fn put(&self, request: &S3Request<'_>, body: &'static str) -> Result<Option<HeaderMap>> {
        let send = || async {
            let request = S3Request {
                key: Some(&self.key),
                body: body.into(),
                ..request.clone()
            };
            let crc = ChecksumAlgorithm::Crc32c;
            let checksum = (crc.header(), trailer::checksum(crc, &INTACT.into()));
            self.request.metrics.record_request(Operation::Write);
            match with_timeout(READ_DEADLINE, self.bucket.send_put(request, checksum)).await {
                Ok(response) => Ok(Some(response)),
                Err(Fault::Rejected(error)) if is_checksum_mismatch(&error.code) => Ok(None),
                Err(fault) => Err(self.bucket.route.write_error(&self.key, fault)),
            }
        };
        self.request.retry.run(send).await
    }
}

/// Returns whether the ETag of the intact object is its MD5, or need not be because of a KMS key. With
/// `--no-compat`, MinIO makes one up unless the request has an MD5, and tools then report corruption.
fn has_usual_etag(response: &HeaderMap) -> bool {
    let version = version_from_headers(response);
    version.is_ok_and(|it| it.identity.as_str().eq_ignore_ascii_case(INTACT_MD5))
        || attributes(response)
            .encryption
            .is_some_and(|it| it.is_kms())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_etag_that_is_not_the_md5_is_accepted_only_with_kms() {
        let random = "0123456789abcdef0123456789abcdef";
        for (etag, encryption, expected) in [
            (INTACT_MD5, "AES256", true),
            (random, "AES256", false),
            (random, "aws:kms", true),
        ] {
            let mut response = HeaderMap::new();
            response.insert("etag", format!("\"{etag}\"").parse().unwrap());
            response.insert("x-amz-server-side-encryption", encryption.parse().unwrap());
            assert_eq!(has_usual_etag(&response), expected, "{etag}, {encryption}");
        }
    }
}
