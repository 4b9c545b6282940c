//! Fetches the blocks that an order covers, in the loader of a block node.

use std::num::NonZeroU64;
use std::sync::Arc;

use arustio_proto::node::v1::{LoadRequest, LoadResult};
use arustio_types::meta::FileStatus;
use arustio_types::{BlockKey, ErrorKind};
use tokio::sync::mpsc;

use super::LoadJob;
use super::file::{FileLoad, MAX_BLOCKS_PER_BATCH};
use crate::error::{FsError, Result};
use crate::fs::{LoadEvent, LoadOptions};
use crate::read::ReadPath;
use crate::read::open_content::Counters;

/// Fetches the requested blocks of `file`, starting with `first`, onto the only node in the cluster
/// view of `read_path`. Records the store's responses in `result`, even if it fails.
pub(crate) async fn fetch_ordered(
    read_path: &Arc<ReadPath>,
    mut file: FileStatus,
    first: BlockKey,
    request: &LoadRequest,
    result: &mut LoadResult,
) -> Result<()> {
    let end = first.index.saturating_add(request.blocks);
    if file.content_id() != Some(first.content)
        || file.block_size != first.size
        || end > file.size.div_ceil(first.size.bytes())
        || request.blocks > MAX_BLOCKS_PER_BATCH as u64
    {
        let message = "the load order does not cover the requested blocks; load the file again";
        return Err(FsError::new(ErrorKind::Conflict, message));
    }
    // With these values, the client retains what the store's response shows about the file.
    file.maybe_link = true;
    file.headers = None;
    let options = LoadOptions::new()
        .replicas(1)
        .bandwidth(NonZeroU64::new(request.bandwidth));
    let (sender, mut events) = mpsc::channel(1);
    let job = LoadJob::new(read_path, options, sender).await?;
    let counters = Arc::<Counters>::default();
    let loader = FileLoad::new(&job, file.clone(), Arc::clone(&counters)).await?;
    let keys = (first.index..end).map(|index| BlockKey { index, ..first });
    let fetched = tokio::select! {
        fetched = Box::pin(loader.fill_run(keys.collect(), false)) => fetched,
        // The caller waits for the store itself, because it can report the delay to its user.
        Some(LoadEvent::RateLimited(_)) = events.recv() => {
            Err(FsError::new(ErrorKind::Unavailable, "the store's rate limit is exceeded"))
        }
    };
    let stats = counters.snapshot();
    result.store_bytes = stats.ufs_bytes;
    result.store_requests = stats.ufs_requests;
    result.is_regular_file = read_path.ufs_sync.complete_from_reads(&mut file, true);
    result.headers = file.headers.as_deref().map(Into::into);
    fetched
}
