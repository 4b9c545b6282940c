//! Tests how uploads can be verified on an S3 store.

use bytes::Bytes;
use futures::{StreamExt as _, stream};

use super::scratch::Scratch;
use crate::error::Result;
use crate::layer::StoreRetryConfig;
use crate::ufs::WriteMode;
use crate::upload::resume::PartBody;
use crate::upload::{AbortOptions, CompleteOptions, UfsUploadOptions};
#[cfg(feature = "s3")]
use crate::{provider::OpenRequest, s3::CrcProbe};

/// The data of the test part. A single chunk would get a checksum in a header.
const CHUNKS: [&str; 2] = ["a", "bc"];
const PART_BYTES: u64 = 3;
/// The MD5 of the test part.
pub(super) const PART_MD5: &str = "900150983cd24fb0d6963f7d28e17f72";

impl Scratch<'_> {
    /// Returns whether the store of `request` verifies the CRC32C of objects and parts, and completes
    /// an upload of such parts. The store of `self` must have been opened to send that checksum.
    #[cfg(feature = "s3")]
    pub(super) async fn test_crc32c(&self, request: &OpenRequest) -> Result<bool> {
        let key = self.new_key("");
        let probe = CrcProbe::open(request, &key)?;
        if !probe.verifies_objects().await? {
            return Ok(false);
        }
        let options = UfsUploadOptions::new(self.write_id(), self.deadline);
        let upload = self.ufs.begin_upload(&key, options).await?;
        let is_rejected = probe.rejects_corrupt_part(upload.id()).await;
        let options = CompleteOptions::new(WriteMode::Replace, self.deadline);
        self.finish_upload(&*upload, vec!["part".into()], options)
            .await?;
        // The backend withdraws the capability if a response does not confirm the checksum.
        Ok(is_rejected? && self.ufs.capabilities().verifies_crc32c)
    }

    /// Streams one part, and returns its ETag. Returns `None` if the store rejects the part or changes
    /// its size. Only a `thorough` test retries the part and creates an object from it.
    pub(super) async fn test_streamed_part(
        &self,
        thorough: Option<&StoreRetryConfig>,
    ) -> Result<Option<String>> {
        let key = self.new_key("");
        let write_id = self.write_id();
        let deadline = self.deadline;
        let options = UfsUploadOptions::new(write_id, deadline);
        let started = self.ufs.begin_upload(&key, options).await?;
        started.detach().await?;
        let upload = self.ufs.resume_upload(&key, started.id(), write_id);
        let send = || {
            let chunks = stream::iter(CHUNKS.map(|text| Ok(Bytes::from(text))));
            upload.stream_part(1, PartBody::new(PART_BYTES, chunks.boxed()))
        };
        let write = async {
            let etag = match thorough {
                Some(retry) => retry.run(send).await?.etag,
                None => send().await?.etag,
            };
            let size = upload.select_parts(&[(1, etag.clone())]).await?;
            if thorough.is_some() {
                let options = CompleteOptions::new(WriteMode::Replace, deadline);
                upload.complete(options).await?;
            } else {
                started.abort(AbortOptions { deadline }).await?;
            }
            Result::Ok((size == PART_BYTES).then_some(etag))
        };
        let written: Result<_> = write.await;
        let Err(error) = written else {
            return written;
        };
        started.abort(AbortOptions { deadline }).await?;
        if error.is_transient() {
            Err(error)
        } else {
            Ok(None)
        }
    }
}
