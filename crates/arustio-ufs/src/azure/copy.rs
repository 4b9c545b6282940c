//! Copies ranges of blobs into uncommitted blocks.
//!
//! The store copies them with Put Block From URL. If it rejects that, as Azurite and some firewall
//! settings do, they pass through the client in blocks that have a checksum.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{Source, SystemClock, UfsKey, WallClock as _};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::azure::AzureCredential;
use percent_encoding::utf8_percent_encode;

use super::client::{BlobRequest, Container, MAX_BLOCKS};
use super::issuer::SasSigner;
use crate::deadline::DeadlineTimer;
use crate::error::{Result, UfsError};
use crate::http::messages::{QUERY_ENCODE_SET, quoted_etag};
use crate::http::read::range_header;
use crate::ufs::{Payload, UfsReadOptions};

/// Maximum number of blocks that one copy transfers concurrently.
const COPY_CONCURRENCY: usize = 8;
/// The preferred size in bytes of a block that the store copies.
const SERVER_BLOCK_BYTES: u64 = 64 << 20;
/// The preferred size in bytes of a block that the client buffers.
const CLIENT_BLOCK_BYTES: u64 = 4 << 20;
/// How long the store may take to copy one block. It reports no progress.
const SERVER_COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// The lifetime of the SAS for a source. Azure tolerates clocks that differ by 15 minutes.
const SOURCE_SAS_LIFETIME: Duration = Duration::from_secs(20 * 60);
/// The CRC64 of no data, in Base64.
const EMPTY_CRC64: &str = "AAAAAAAAAAA=";

impl Container {
    /// Copies `sources`, each with its size in bytes, into blocks of `target`, and returns the
    /// blocks' IDs in order. Fails with `Stale` if a source has another version.
    pub(super) async fn stage_copies(
        self: &Arc<Self>,
        target: &UfsKey,
        sources: &[(Source, u64)],
        deadline: Duration,
    ) -> Result<Vec<String>> {
        let timer = DeadlineTimer::new(deadline);
        let copy = |(source, range): (Source, Range<u64>)| async move {
            self.copy_block(target, &source, Some(range), timer.remaining())
                .await
        };
        let blocks = split(sources, block_bytes(sources, SERVER_BLOCK_BYTES));
        let count = blocks.len();
        let mut copies = stream::iter(blocks).map(copy).buffered(COPY_CONCURRENCY);
        let mut ids = Vec::new();
        while let Some(Some(id)) = copies.try_next().await? {
            ids.push(id);
        }
        drop(copies);
        if ids.len() == count {
            return Ok(ids);
        }

        let transfer = |(source, range): (Source, Range<u64>)| async move {
            let options = UfsReadOptions {
                range: Some(range),
                required: Some(source.version),
                ..UfsReadOptions::default()
            };
            let read = self.read(&source.key, options).await?;
            let chunks: Vec<_> = read.body.try_collect().await?;
            self.stage(BlobRequest::put(target, chunks.into()), timer.remaining())
                .await
        };
        let bytes = block_bytes(sources, CLIENT_BLOCK_BYTES);
        let concurrency = (COPY_CONCURRENCY as u64 * CLIENT_BLOCK_BYTES).div_ceil(bytes);
        let transfers = stream::iter(split(sources, bytes)).map(transfer);
        transfers.buffered(concurrency as usize).try_collect().await
    }

    /// Makes the store copy `range` of `source`, or all of it, into a block of `target`. Returns
    /// the block's ID, or `None` if the client has to transfer the data.
    pub(super) async fn copy_block(
        self: &Arc<Self>,
        target: &UfsKey,
        source: &Source,
        range: Option<Range<u64>>,
        deadline: Duration,
    ) -> Result<Option<String>> {
        let mut request = BlobRequest::put(target, Payload::default())
            .header("x-ms-source-if-match", quoted_etag(&source.version));
        if let Some(range) = &range {
            request = request.header("x-ms-source-range", range_header(range));
        }
        let id = self.assign_block_id(&mut request)?;
        let sent = match self.add_copy_source(request, &source.key).await {
            Ok(request) => self.send(request, deadline.min(SERVER_COPY_TIMEOUT)).await,
            Err(error) => Err(error),
        };
        let response = match sent {
            Ok(response) => response,
            Err(error) if error.is_transient() => return Err(error),
            // If the cause is in either blob, the transfer through the client reports it precisely.
            Err(_) => return Ok(None),
        };
        // A server that does not know the request has staged an empty block.
        if response
            .headers()
            .get("x-ms-content-crc64")
            .is_none_or(|crc| crc == EMPTY_CRC64)
        {
            return Ok(None);
        }
        // The precondition on the source is not probed. An ETag never recurs, so this is as strong.
        match self.head(&source.key).await? {
            Some(found) if found.version == source.version => Ok(Some(id)),
            _ => Err(UfsError::Stale {
                at: self.location(&source.key),
            }),
        }
    }

    /// Names the blob `source` in `request`. The request's own authorization does not cover it.
    async fn add_copy_source(
        self: &Arc<Self>,
        mut request: BlobRequest,
        source: &UfsKey,
    ) -> Result<BlobRequest> {
        let to_error = |fault| self.error(source, fault);
        let mut url = self.url(source).map_err(to_error)?;
        if !self.anonymous {
            match &*self.credentials.current().await.map_err(to_error)? {
                AzureCredential::AccessKey(_) => {
                    let signer = SasSigner::new(Arc::clone(self), false);
                    let token = signer
                        .sign("b", source, "r", SystemClock.now(), SOURCE_SAS_LIFETIME)
                        .await?;
                    url = format!("{url}?{token}");
                }
                AzureCredential::BearerToken(token) => {
                    request =
                        request.header("x-ms-copy-source-authorization", format!("Bearer {token}"));
                }
                AzureCredential::SASToken(pairs) => {
                    for (index, (name, value)) in pairs.iter().enumerate() {
                        url.extend([if index == 0 { "?" } else { "&" }, name, "="]);
                        url.extend(utf8_percent_encode(value, QUERY_ENCODE_SET));
                    }
                }
            }
        }
        Ok(request.header("x-ms-copy-source", url))
    }
}

/// Returns `preferred`, or the larger block size with which `sources` fit into one blob.
fn block_bytes(sources: &[(Source, u64)], preferred: u64) -> u64 {
    let total = sources
        .iter()
        .fold(0u64, |sum, (_, size)| sum.saturating_add(*size));
    // Each source can end in a partial block.
    let full_blocks = u64::from(MAX_BLOCKS).saturating_sub(sources.len() as u64);
    total.div_ceil(full_blocks.max(1)).max(preferred)
}

/// Splits `sources` into ranges of at most `bytes`. None is empty, which Azure would reject.
fn split(sources: &[(Source, u64)], bytes: u64) -> Vec<(Source, Range<u64>)> {
    let mut blocks = Vec::new();
    for (source, size) in sources {
        for start in (0..size.div_ceil(bytes)).map(|index| index * bytes) {
            blocks.push((
                source.clone(),
                start..start.saturating_add(bytes).min(*size),
            ));
        }
    }
    blocks
}
