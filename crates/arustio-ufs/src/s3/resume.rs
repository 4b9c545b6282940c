//! S3 multipart uploads that another client may have started.
//!
//! A streamed part has no payload signature, because that would have to precede the data. For the
//! same reason, it has a `Content-MD5` only if it is a single chunk. Otherwise its MD5 is compared
//! with its ETag, or a checksum follows the data, as the probe has determined.

use std::sync::Arc;

use arustio_types::{ChecksumAlgorithm, StorageAttributes, UfsKey, WriteId};
use async_trait::async_trait;
use futures::TryStreamExt as _;
use http::Method;
use parking_lot::Mutex;

use super::client::{Bucket, version_from_headers};
use super::request::S3Request;
use super::storage::attributes;
use super::trailer;
use super::upload::{complete, describe};
use super::xml::{ListPartsResponse, complete_document, parse_listing_time};
use crate::error::{Result, UfsError};
use crate::http::checksum::StreamedMd5;
use crate::http::fault::{Fault, corrupted_part};
use crate::http::messages::{READ_DEADLINE, response_time, version_from_etag, with_timeout};
use crate::http::transfer::StreamedBody;
use crate::ufs::{Payload, Written};
use crate::upload::resume::{PartBody, PartInfo, ResumedUpload, nothing_selected, selected_size};
use crate::upload::{CompleteOptions, UploadId};

/// The maximum length of a list of parts, which also bounds its pages. It allows each of S3's 10,000
/// parts to be listed twice.
const MAX_LISTED_PARTS: usize = 20_000;

/// A handle to a detached S3 multipart upload.
#[derive(Debug)]
pub(super) struct ResumedS3Upload {
    bucket: Arc<Bucket>,
    key: UfsKey,
    id: UploadId,
    write_id: WriteId,
    /// The body of the completion request, once parts have been selected.
    document: Mutex<Option<String>>,
}

impl ResumedS3Upload {
    pub(super) fn new(
        bucket: &Arc<Bucket>,
        key: &UfsKey,
        id: &UploadId,
        write_id: WriteId,
    ) -> Self {
        Self {
            bucket: Arc::clone(bucket),
            key: key.clone(),
            id: id.clone(),
            write_id,
            document: Mutex::default(),
        }
    }

    /// Appends the next page of parts to `parts`, and returns whether more follow.
    async fn list_page(&self, parts: &mut Vec<PartInfo>) -> Result<bool, Fault> {
        let marker = parts.last().map_or(0, |part| part.number).to_string();
        let request = S3Request {
            method: Method::GET,
            key: Some(&self.key),
            query: &[
                ("part-number-marker", &marker),
                ("uploadId", self.id.as_str()),
            ],
            ..S3Request::default()
        };
        let (page, _): (ListPartsResponse, _) =
            self.bucket.client.fetch(request, READ_DEADLINE).await?;
        let has_more = page.is_truncated && !page.part.is_empty();
        let max_parts = self.bucket.capabilities().max_parts;
        for part in page.part {
            // SeaweedFS lists a part once for each time that it was sent, in no particular order.
            let previous = parts.last().map_or(1, |part| part.number);
            if !(previous..=max_parts).contains(&part.part_number)
                || parts.len() >= MAX_LISTED_PARTS
            {
                let what = "the part numbers are out of order or out of range";
                return Err(Fault::InvalidResponse(what.to_owned()));
            }
            // A part can have a checksum that only protected its transfer.
            let has_algorithm = !page.checksum_algorithm.is_empty();
            let storage = StorageAttributes {
                checksum: part.checksum().filter(|_| has_algorithm),
                ..StorageAttributes::default()
            };
            parts.push(PartInfo {
                storage,
                number: part.part_number,
                etag: version_from_etag(&part.e_tag, None)
                    .identity
                    .as_str()
                    .to_owned(),
                size: part.size,
                modified: parse_listing_time(&part.last_modified)?,
            });
        }
        Ok(has_more)
    }
}

#[async_trait]
impl ResumedUpload for ResumedS3Upload {
    async fn stream_part(&self, number: u32, mut body: PartBody) -> Result<PartInfo> {
        let size = body.length();
        let text = number.to_string();
        let whole = body.peek_single_chunk().await;
        let whole = whole.or_else(|| (size == 0).then(Payload::default));
        let algorithm = body.checksum_algorithm;
        let trailer = algorithm.unwrap_or(ChecksumAlgorithm::Crc32c);
        let (mut chunks, failure) = body.into_chunks(self.bucket.location(&self.key));
        let capabilities = self.bucket.capabilities();
        // On Amazon S3, Object Lock requires a checksum, and can be enabled after the probe.
        let is_amazon = self.bucket.description.endpoint.is_none();
        let needs_trailer = algorithm.is_some() || is_amazon || !capabilities.md5_part_etags;
        let mut headers = Vec::new();
        let mut length = size;
        let mut md5 = None;
        if let Some(data) = whole {
            headers.push(("content-md5", self.bucket.hasher.content_md5(&data).await));
            headers.extend(algorithm.map(|it| (it.header(), trailer::checksum(it, &data))));
        } else if capabilities.trailing_checksums && needs_trailer {
            headers.extend(trailer::headers(trailer, size));
            length = trailer::encoded_length(trailer, size);
            chunks = trailer::encode(trailer, size, chunks);
        } else if capabilities.md5_part_etags {
            chunks = md5.insert(StreamedMd5::default()).observe(chunks);
        }
        headers.push(("content-length", length.to_string()));
        let request = S3Request {
            method: Method::PUT,
            key: Some(&self.key),
            query: &[("partNumber", &text), ("uploadId", self.id.as_str())],
            headers,
            unsigned_body: size > 0,
            ..S3Request::default()
        };
        let client = &self.bucket.client;
        let sent = if size == 0 {
            // The headers alone would store an empty part.
            chunks.try_next().await?;
            with_timeout(READ_DEADLINE, client.send(request)).await
        } else {
            let body = StreamedBody::new(length, chunks);
            client.send_streamed(request, body).await
        };
        let to_error = |fault| match failure.get() {
            Some(cause) => cause.clone(),
            None => self.bucket.route.write_error(&self.key, fault),
        };
        let response = sent.map_err(to_error)?;
        let version = version_from_headers(response.headers()).map_err(to_error)?;
        // SSE-KMS may have been enabled since the probe.
        let encryption = response.headers().get("x-amz-server-side-encryption");
        if let Some(md5) = md5.filter(|_| encryption.is_none_or(|it| it == "AES256"))
            && !hex::encode(md5.value()).eq_ignore_ascii_case(version.identity.as_str())
        {
            return Err(corrupted_part(self.bucket.location(&self.key)));
        }
        if length != size && !response.headers().contains_key(trailer.header()) {
            return Err(UfsError::Unsupported {
                at: self.bucket.location(&self.key),
                what: "a checksum that follows the data",
                instead: "run `arustio fs update-mount` on the mount to test the store again",
            });
        }
        let modified = response_time(response.headers());
        let mut storage = attributes(response.headers());
        storage.checksum.take_if(|_| algorithm.is_none());
        Ok(PartInfo {
            storage,
            number,
            etag: version.identity.as_str().to_owned(),
            size,
            modified: modified.unwrap_or_default(),
        })
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        let mut parts = Vec::new();
        loop {
            let listed = self.list_page(&mut parts).await;
            let context = self.bucket.route.read_context(&self.key);
            if !listed.map_err(|fault| context.into_error(fault))? {
                return Ok(parts);
            }
        }
    }

    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64> {
        self.select_known_parts(parts, &self.list_parts().await?)
            .await
    }

    async fn select_known_parts(
        &self,
        parts: &[(u32, String)],
        stored: &[PartInfo],
    ) -> Result<u64> {
        // The store checks the ETags again at completion, so the size cannot change.
        let size = selected_size(&self.bucket.location(&self.key), stored, parts)?;
        let quoted = parts.iter().map(|(_, etag)| format!("\"{etag}\""));
        let quoted: Vec<_> = quoted.collect();
        let listed = parts.iter().zip(&quoted).map(|((number, etag), quoted)| {
            let first = stored.partition_point(|part| part.number < *number);
            let etag = etag.trim_matches('"');
            let part = stored[first..].iter().find(|part| part.etag == etag);
            let checksum = part.and_then(|part| part.storage.checksum.as_ref());
            (*number, quoted.as_str(), checksum)
        });
        let document = complete_document(listed);
        *self.document.lock() = Some(document);
        Ok(size)
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let document = self.document.lock().clone();
        let document = document.ok_or_else(|| nothing_selected(self.bucket.location(&self.key)))?;
        let (version, _) = complete(
            &self.bucket,
            &self.key,
            &self.id,
            &document,
            &options,
            |_| {},
        )
        .await?;
        // Neither this handle nor the response has the storage class and the tags.
        let written = Written::acknowledged(version);
        describe(&self.bucket, &self.key, self.write_id, written, true).await
    }
}
