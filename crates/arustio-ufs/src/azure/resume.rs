//! Detached multipart uploads, whose parts are blobs until they are selected.

use std::time::Duration;

use arustio_types::{Source, WriteId};
use async_trait::async_trait;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures::TryStreamExt as _;
use parking_lot::Mutex;

use super::client::BlobRequest;
use super::upload::StoredUpload;
use crate::error::{Result, UfsError};
use crate::http::checksum::StreamedMd5;
use crate::http::fault::{Fault, corrupted_part};
use crate::http::messages::{parse_http_date, version_from_etag};
use crate::http::transfer::StreamedBody;
use crate::ufs::{Payload, Written};
use crate::upload::CompleteOptions;
use crate::upload::resume::{PartBody, PartInfo, ResumedUpload, nothing_selected, selected_size};

/// Time limit for transfers that have no deadline. They also fail when they make no progress.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// A handle to a detached upload.
#[derive(Debug)]
pub(super) struct ResumedBlockUpload {
    pub(super) stored: StoredUpload,
    pub(super) write_id: WriteId,
    /// The blocks that hold the selected parts.
    pub(super) selected: Mutex<Option<Vec<String>>>,
}

#[async_trait]
impl ResumedUpload for ResumedBlockUpload {
    async fn stream_part(&self, number: u32, mut body: PartBody) -> Result<PartInfo> {
        let stored = &self.stored;
        let container = &self.stored.container;
        stored.check_number(number)?;
        stored.record().await?;
        let key = stored.part_key(number);
        let size = body.length();
        let whole = body.peek_single_chunk().await;
        let (mut chunks, failure) = body.into_chunks(container.location(&stored.key));
        let mut md5 = None;
        if whole.is_none() {
            chunks = md5.insert(StreamedMd5::default()).observe(chunks);
        }
        let mut request = if size == 0 {
            // An empty body is never polled, so its source must be checked first.
            while chunks.try_next().await?.is_some() {}
            BlobRequest::put(&key, Payload::default())
        } else {
            BlobRequest::put_streamed(&key, size, StreamedBody::new(size, chunks))
        };
        if let Some(data) = whole {
            request = request.header("content-md5", container.hasher.content_md5(&data).await);
        }
        let sent = container.send(request.whole_blob(), TRANSFER_TIMEOUT).await;
        let response = sent.map_err(|error| failure.get().cloned().unwrap_or(error))?;
        if let Err(error @ UfsError::NotFound { .. }) = stored.record().await {
            // A concurrent abort or completion may not have seen this part.
            stored.clean_up().await;
            return Err(error);
        }
        let text = |name: &str| response.headers().get(name)?.to_str().ok();
        if let Some((md5, found)) = md5.zip(text("content-md5"))
            && BASE64_STANDARD.encode(md5.value()) != found
        {
            return Err(corrupted_part(container.location(&stored.key)));
        }
        let missing = || Fault::InvalidResponse("the ETag is missing".to_owned());
        let etag = text("etag").ok_or_else(|| container.error(&key, missing()))?;
        Ok(PartInfo {
            number,
            etag: etag.trim_matches('"').to_owned(),
            size,
            modified: text("last-modified")
                .and_then(parse_http_date)
                .unwrap_or_default(),
            storage: Default::default(),
        })
    }

    async fn list_parts(&self) -> Result<Vec<PartInfo>> {
        let parts = self.stored.parts().await?;
        // Removal deletes the record first, so the list is complete if the record still exists.
        self.stored.record().await?;
        Ok(parts)
    }

    async fn select_parts(&self, parts: &[(u32, String)]) -> Result<u64> {
        let stored = &self.stored;
        let found = self.list_parts().await?;
        let at = stored.container.location(&stored.key);
        let size = selected_size(&at, &found, parts)?;
        let is_selected = |part: &&PartInfo| {
            parts
                .binary_search_by_key(&part.number, |name| name.0)
                .is_ok()
        };
        let to_source = |part: &PartInfo| {
            let version = version_from_etag(&part.etag, None);
            let key = stored.part_key(part.number);
            (Source { key, version }, part.size)
        };
        let sources: Vec<_> = found.iter().filter(is_selected).map(to_source).collect();
        let staged = stored
            .container
            .stage_copies(&stored.key, &sources, TRANSFER_TIMEOUT);
        let blocks = match staged.await {
            Err(UfsError::Stale { .. }) => {
                stored.record().await?;
                let what = "a part was replaced while it was being copied".to_owned();
                return Err(UfsError::InvalidArgument { at, what });
            }
            blocks => blocks?,
        };
        *self.selected.lock() = Some(blocks);
        Ok(size)
    }

    async fn complete(&self, options: CompleteOptions) -> Result<Written> {
        let stored = &self.stored;
        let blocks = self.selected.lock().clone();
        let at = stored.container.location(&stored.key);
        let blocks = blocks.ok_or_else(|| nothing_selected(at))?;
        stored.complete(&blocks, self.write_id, &options).await
    }
}
