//! Fetches the blocks that an order covers, in the loader of a block node.

use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_proto::frame::MAX_INLINE_FILE_BYTES;
use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_types::block::CHUNK;
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, ErrorKind};
use futures::future::{BoxFuture, ready};
use tokio::sync::mpsc;

use super::LoadJob;
use super::file::{FileLoad, MAX_BLOCKS_PER_BATCH};
use crate::control::{LoadEvent, LoadOptions};
use crate::read::ReadPath;
use crate::read::cold::{ColdRangeReader, FillError, FillPurpose};
use crate::read::fetch::Fetcher;
use crate::read::on_demand::concat;
use crate::read::open_content::OpenContent;

/// The maximum length of a reader's job, which is the largest block size.
const MAX_READER_JOB_BYTES: u64 = 256 << 20;

/// Fetches the requested part of `file`, which starts in the block `first`, onto the only node in the
/// cluster view of `read_path`. Records the store's responses in `result`, even if it fails.
pub(crate) fn fetch_ordered<'a>(
    read_path: &'a Arc<ReadPath>,
    mut file: FileStatus,
    first: BlockKey,
    request: &'a LoadRequest,
    result: &'a mut LoadResult,
) -> BoxFuture<'a, Result<()>> {
    if file.content_id() != Some(first.content) || file.block_size != first.size {
        return Box::pin(ready(Err(not_covered(result))));
    }
    file.replicas = Some(1);
    // With these values, the client retains what the store's response shows about the file.
    file.maybe_link = true;
    file.headers = None;
    if request.for_reader || request.prefetch {
        Box::pin(fetch_for_reader(read_path, file, first, request, result))
    } else {
        Box::pin(fetch_for_load(read_path, file, first, request, result))
    }
}

/// Fetches the whole blocks that a load has requested.
async fn fetch_for_load(
    read_path: &Arc<ReadPath>,
    file: FileStatus,
    first: BlockKey,
    request: &LoadRequest,
    result: &mut LoadResult,
) -> Result<()> {
    let end = first.index.saturating_add(request.blocks);
    if end > file.size.div_ceil(first.size.bytes()) || request.blocks > MAX_BLOCKS_PER_BATCH as u64
    {
        return Err(not_covered(result));
    }
    let options = LoadOptions::new().replicas(1);
    let (sender, mut events) = mpsc::channel(1);
    if request.waits_for_store {
        events.close();
    }
    let job = LoadJob::new(read_path, options, sender).await?;
    let loader = FileLoad::new(&job, file, Arc::default()).await?;
    let keys = (first.index..end).map(|index| BlockKey { index, ..first });
    let fetched = tokio::select! {
        fetched = Box::pin(loader.fill_run(keys.collect(), false)) => fetched,
        // The caller waits for the store itself, because it can report the delay to its user.
        Some(LoadEvent::RateLimited(_)) = events.recv() => {
            Err(FsError::new(ErrorKind::Unavailable, "the store's rate limit is exceeded"))
        }
    };
    describe_store_reads(&loader.fetcher, result);
    fetched
}

/// Fetches the range of a reader's cache miss, or the blocks of a prefetch. It does not retry if the
/// cache rejects the data, because the reader can use the store itself.
async fn fetch_for_reader(
    read_path: &Arc<ReadPath>,
    file: FileStatus,
    first: BlockKey,
    request: &LoadRequest,
    result: &mut LoadResult,
) -> Result<()> {
    let base = first.index.saturating_mul(first.size.bytes());
    let range = if request.prefetch {
        let bytes = request.blocks.saturating_mul(first.size.bytes());
        base..base.saturating_add(bytes).min(file.size)
    } else {
        base.saturating_add(request.start)..base.saturating_add(request.end)
    };
    if range.is_empty()
        || range.end > file.size
        || range.end - base > MAX_READER_JOB_BYTES
        || !range.start.is_multiple_of(CHUNK)
        || !(range.end.is_multiple_of(CHUNK) || range.end == file.size)
    {
        return Err(not_covered(result));
    }
    let is_inline = file.size <= MAX_INLINE_FILE_BYTES && !request.prefetch;
    let fetcher = Fetcher {
        content: Arc::new(OpenContent::new(read_path, file).await?),
        read_path: Arc::clone(read_path),
        counters: Arc::default(),
        lane: None,
    };
    let purpose = if is_inline {
        read_path.cache.wait_for_fills().await;
        FillPurpose::Read
    } else if request.prefetch {
        FillPurpose::Prefetch
    } else {
        FillPurpose::Delegated
    };
    let mut reader = ColdRangeReader::new(fetcher.clone(), range, purpose);
    let mut data = Vec::new();
    let fetched = loop {
        match reader.next().await {
            Ok(Some(piece)) => data.extend(is_inline.then_some(piece.bytes)),
            Ok(None) => {
                result.data = concat(data);
                break Ok(());
            }
            Err(FillError::Store(error)) => break Err(error),
            Err(FillError::Cache(error)) => {
                result.is_cache_error = true;
                break Err(error);
            }
        }
    };
    describe_store_reads(&fetcher, result);
    fetched
}

/// Records in `result` the store requests of `fetcher`, and what they showed about the file.
fn describe_store_reads(fetcher: &Fetcher, result: &mut LoadResult) {
    let stats = fetcher.counters.snapshot();
    let mut file = FileStatus::clone(&fetcher.content.status);
    result.store_bytes = stats.ufs_bytes;
    result.store_requests = stats.ufs_requests;
    result.is_regular_file = fetcher
        .read_path
        .read_headers
        .complete_from_reads(&mut file, true);
    result.headers = file.headers.as_deref().map(Into::into);
    result.version_id = fetcher.content.object().source.version.version_id;
}

/// Returns the error for a request outside its order, and records that the store is not at fault.
fn not_covered(result: &mut LoadResult) -> FsError {
    result.is_cache_error = true;
    let message = "the load order does not cover the requested blocks; load the file again";
    FsError::new(ErrorKind::Conflict, message)
}
