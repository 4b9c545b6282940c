//! Server-side encryption, storage classes and checksums.
//!
//! An object holds them as the response headers that report them. Nothing is encrypted, so an ETag is
//! an MD5 hash even with KMS.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::StreamExt as _;
use http::HeaderMap;
use s3s::crypto::{Checksum, Crc32, Crc32c, Crc64Nvme, Sha1, Sha256};
use s3s::{S3Error, S3ErrorCode, S3Result, TrailingHeaders, s3_error};

use crate::S3Operation;
use crate::blob::Blob;

/// Headers by their lowercase names.
pub(crate) type Headers = BTreeMap<String, String>;

pub(crate) const CLASS: &str = "x-amz-storage-class";
pub(crate) const ALGORITHM: &str = "x-amz-checksum-algorithm";
const ENCRYPTION: &str = "x-amz-server-side-encryption";
const KEY_ID: &str = "x-amz-server-side-encryption-aws-kms-key-id";
const CHECKSUM_PREFIX: &str = "x-amz-checksum-";
const CRC32C: &str = "x-amz-checksum-crc32c";
const TYPE: &str = "x-amz-checksum-type";
const MAX_METADATA_BYTES: usize = 2 << 10;
const ALGORITHMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// The optional features of one bucket.
#[derive(Clone, Debug, Default)]
pub(crate) struct BucketFeatures {
    /// Whether all checksums are verified and stored, instead of only a CRC32C in a header.
    pub(crate) has_checksums: bool,
    /// The operations that accept any checksum, as on Ceph 16 and SeaweedFS 4.18.
    pub(crate) unverified: Vec<S3Operation>,
    /// The KMS key for the objects of requests that select no encryption.
    pub(crate) default_kms_key: Option<String>,
    /// The storage class for the objects of requests that select none.
    pub(crate) default_class: Option<String>,
}

impl BucketFeatures {
    /// Returns the encryption and storage class of the object that `request` creates. A KMS key
    /// exists unless its name starts with `unknown`.
    pub(crate) fn of_new_object(&self, request: &HeaderMap) -> S3Result<Headers> {
        let mut stored = select(request, |name| {
            name.starts_with(ENCRYPTION) || name == CLASS
        });
        if stored
            .get(KEY_ID)
            .is_some_and(|id| id.starts_with("unknown"))
        {
            let mut error = S3Error::new(S3ErrorCode::Custom("KMS.NotFoundException".into()));
            error.set_status_code(http::StatusCode::BAD_REQUEST);
            return Err(error);
        }
        if let Some(class) = &self.default_class {
            stored
                .entry(CLASS.to_owned())
                .or_insert_with(|| class.clone());
        }
        // "Working with object metadata" in the S3 user guide.
        let sizes = request.iter().filter_map(|(name, value)| {
            Some(name.as_str().strip_prefix("x-amz-meta-")?.len() + value.len())
        });
        if sizes.sum::<usize>() > MAX_METADATA_BYTES {
            return Err(s3_error!(MetadataTooLarge));
        }
        match stored.get(CLASS).map(String::as_str) {
            Some("STANDARD") => drop(stored.remove(CLASS)),
            None | Some("STANDARD_IA" | "GLACIER_IR" | "INTELLIGENT_TIERING") => {}
            Some(_) => return Err(s3_error!(InvalidStorageClass)),
        }
        if let Some(key) = &self.default_kms_key
            && !stored.contains_key(ENCRYPTION)
        {
            stored.insert(ENCRYPTION.to_owned(), "aws:kms".to_owned());
            stored.insert(KEY_ID.to_owned(), key.clone());
        }
        Ok(stored)
    }

    /// Returns the checksum algorithm and type of the upload that `request` starts.
    pub(crate) fn of_new_upload(&self, request: &HeaderMap) -> Headers {
        select(request, |name| {
            self.has_checksums && [ALGORITHM, TYPE].contains(&name)
        })
    }

    /// Returns the checksum that `request` declares for `body`, after verifying it.
    pub(crate) async fn verified_checksum(
        &self,
        operation: S3Operation,
        request: &HeaderMap,
        trailers: Option<TrailingHeaders>,
        body: &Blob,
    ) -> S3Result<Headers> {
        if self.unverified.contains(&operation) {
            return Ok(Headers::default());
        }
        let trailers = trailers.filter(|_| self.has_checksums);
        let mut request = request.clone();
        request.extend(trailers.and_then(|it| it.take()).unwrap_or_default());
        let declared = select(&request, |name| {
            name == CRC32C || (self.has_checksums && is_checksum(name))
        });
        for (name, value) in &declared {
            if checksum(name, body).await != *value {
                return Err(s3_error!(BadDigest));
            }
        }
        Ok(declared)
    }
}

/// Returns the checksum header that every part of `upload` needs, if it has an algorithm.
pub(crate) fn part_checksum_header(upload: &Headers) -> Option<String> {
    let algorithm = upload.get(ALGORITHM)?.to_ascii_lowercase();
    Some(format!("{CHECKSUM_PREFIX}{algorithm}"))
}

/// Replaces the checksum algorithm in `upload` with the checksum of the object that it has become.
pub(crate) async fn complete(upload: &mut Headers, parts: &[String], object: &Blob) {
    let Some(name) = part_checksum_header(upload) else {
        return;
    };
    let is_crc64 = upload.remove(ALGORITHM).is_some_and(|it| it == "CRC64NVME");
    let value = if upload.remove(TYPE).is_some_and(|it| it == "FULL_OBJECT") || is_crc64 {
        checksum(&name, object).await
    } else {
        let decode = |part| BASE64_STANDARD.decode(part).unwrap_or_default();
        let mut joined = crate::blob::BlobWriter::new(0);
        joined.push(&Vec::from_iter(parts.iter().flat_map(decode)));
        format!(
            "{}-{}",
            checksum(&name, &joined.finish().0).await,
            parts.len()
        )
    };
    upload.insert(name, value);
}

/// Returns the `stored` headers of an object that the response to a read has.
pub(crate) fn for_read(stored: &Headers, request: &HeaderMap) -> Headers {
    let has_checksum =
        request.contains_key("x-amz-checksum-mode") && !request.contains_key("range");
    let mut headers = stored.clone();
    headers.retain(|name, _| has_checksum || !is_checksum(name));
    headers
}

/// Returns the encryption among the `stored` headers.
pub(crate) fn encryption(stored: &Headers) -> Headers {
    let mut headers = stored.clone();
    headers.retain(|name, _| name.starts_with(ENCRYPTION));
    headers
}

fn select(request: &HeaderMap, is_wanted: impl Fn(&str) -> bool) -> Headers {
    let wanted = request.iter().filter(|(name, _)| is_wanted(name.as_str()));
    wanted
        .filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())))
        .collect()
}

fn is_checksum(name: &str) -> bool {
    (name.strip_prefix(CHECKSUM_PREFIX)).is_some_and(|name| ALGORITHMS.contains(&name))
}

async fn checksum(header: &str, blob: &Blob) -> String {
    match header.strip_prefix(CHECKSUM_PREFIX) {
        Some("crc32") => hash::<Crc32>(blob).await,
        Some("crc32c") => hash::<Crc32c>(blob).await,
        Some("crc64nvme") => hash::<Crc64Nvme>(blob).await,
        Some("sha1") => hash::<Sha1>(blob).await,
        _ => hash::<Sha256>(blob).await,
    }
}

async fn hash<C: Checksum>(blob: &Blob) -> String {
    let mut hasher = C::new();
    let mut chunks = std::pin::pin!(blob.stream(0..blob.len()));
    while let Some(Ok(chunk)) = chunks.next().await {
        hasher.update(&chunk);
    }
    BASE64_STANDARD.encode(hasher.finalize())
}
