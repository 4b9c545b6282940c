//! Copies a large object in parts, for stores whose copies go through the client (ADR 0069).
//!
//! The parts are invisible, so they may take any time and span lease renewals, like those of a
//! write. Only the request that completes the upload must finish within the lease (P5).

use std::ops::Range;

use arustio_types::{ObjectVersion, UfsKey, WriteId};
use arustio_ufs::{AbortOptions, Result, UfsError, UfsReadOptions, UfsUploadOptions, Upload};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::effects::{PART_DEADLINE, SMALL_REQUEST_DEADLINE};
use crate::mounts::OpenedMount;
use crate::runtime::budget::Budget;

/// The maximum size of an object that is copied in one call, in bytes. It is small because all
/// concurrent copies of a directory rename share the link, and each must meet its deadline.
const MAX_UNSTAGED_BYTES: u64 = 1 << 20;
/// The size of a part in bytes, unless the store's limit on the number of parts requires more.
const PART_BYTES: u64 = 8 << 20;
/// The maximum number of parts that one copy transfers concurrently.
const PART_CONCURRENCY: usize = 8;
/// The maximum number of bytes that all copies in one mount buffer, and so of one part.
const BUDGET_BYTES: u64 = 128 << 20;

/// Uploads `version` of the object `from` as the parts of `to`, and returns the upload for the
/// caller to complete. Returns `None` if one call to `copy` suffices.
///
/// Fails with `Stale` if the source has another version, and with `InvalidArgument` if its parts
/// would exceed [`BUDGET_BYTES`].
pub(super) async fn stage_copy(
    mounted: &OpenedMount,
    from: &UfsKey,
    version: &ObjectVersion,
    to: &UfsKey,
    write_id: WriteId,
) -> Result<Option<Box<dyn Upload>>> {
    let ufs = &mounted.ufs;
    let capabilities = mounted.ufs.capabilities();
    if !capabilities.copies_through_client {
        return Ok(None);
    }
    let Some(source) = ufs.head(from).await?.filter(|it| it.version == *version) else {
        let at = ufs.describe().location(from);
        return Err(UfsError::Stale { at });
    };
    let size = source.size;
    if size <= MAX_UNSTAGED_BYTES {
        return Ok(None);
    }
    let Some(part_bytes) = part_bytes(size, capabilities.max_parts) else {
        let at = ufs.describe().location(from);
        let what = format!(
            "an object of {size} bytes is too large to be moved through a client; use the store's \
             own tools"
        );
        return Err(UfsError::InvalidArgument { at, what });
    };
    let mut options = UfsUploadOptions::new(write_id, SMALL_REQUEST_DEADLINE);
    options.headers = source.headers;
    let upload = ufs.begin_upload(to, options).await?;
    let copy = |number: u32| {
        let start = u64::from(number - 1) * part_bytes;
        let range = start..size.min(start.saturating_add(part_bytes));
        copy_part(mounted, from, version, range, &*upload, number)
    };
    let part_count = u32::try_from(size.div_ceil(part_bytes)).unwrap_or(u32::MAX);
    let parts = stream::iter(1..=part_count).map(copy);
    let staged = parts.buffer_unordered(PART_CONCURRENCY).try_collect::<()>();
    if let Err(error) = staged.await {
        abort(&*upload).await;
        return Err(error);
    }
    Ok(Some(upload))
}

/// Returns the part size for an object of `size` bytes, or `None` if it would exceed the budget.
fn part_bytes(size: u64, max_parts: u32) -> Option<u64> {
    let bytes = PART_BYTES.max(size.div_ceil(max_parts.into()));
    (bytes <= BUDGET_BYTES).then_some(bytes)
}

/// Aborts the upload of a failed copy. The abort on drop may not run before a command exits.
pub(super) async fn abort(upload: &dyn Upload) {
    let deadline = SMALL_REQUEST_DEADLINE;
    if let Err(error) = upload.abort(AbortOptions { deadline }).await {
        tracing::warn!(%error, "failed to abort the upload of a failed copy");
    }
}

async fn copy_part(
    mounted: &OpenedMount,
    from: &UfsKey,
    version: &ObjectVersion,
    range: Range<u64>,
    upload: &dyn Upload,
    number: u32,
) -> Result<()> {
    let budget = mounted
        .copy_budget
        .get_or_init(|| Budget::new(BUDGET_BYTES));
    let _permit = budget.acquire(range.end - range.start).await;
    let options = UfsReadOptions {
        range: Some(range),
        required: Some(version.clone()),
    };
    let read = mounted.ufs.read(from, options).await?;
    let chunks: Vec<_> = read.body.try_collect().await?;
    upload.put_part(number, chunks.into(), PART_DEADLINE).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_cannot_make_a_part_exceed_the_budget() {
        assert_eq!(part_bytes(1 << 30, 50_000), Some(PART_BYTES));
        assert!(part_bytes(5 << 40, 50_000).is_some());
        assert_eq!(part_bytes(1 << 50, 50_000), None);
    }
}
