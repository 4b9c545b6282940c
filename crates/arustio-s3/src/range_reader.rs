//! Reads the start of a range before the response begins, and streams the rest.
//!
//! The start counts against the user's read budget until it has been sent, and shrinks to one
//! buffer as that budget fills up. The client library reads ahead within its own budget.

use std::ops::Range;

use arustio_client::{FileReader, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::budget::Budget;
use crate::context::DataStream;
use crate::error::from_fs;

/// The most bytes that are read before a response begins. This is the size of the ranges that the
/// AWS SDKs request, so that their errors get a status code.
const MAX_START_BYTES: u64 = 8 << 20;
/// A response takes at most this fraction of the available budget, which leaves some for others.
const BUDGET_DIVISOR: u64 = 8;

/// Reads the start of `range`, which must be within the file, and returns all of it as a stream.
/// Dropping the stream cancels the reads in progress.
pub(crate) async fn start(
    reader: &dyn FileReader,
    range: Range<u64>,
    budget: Budget<'_>,
) -> Result<DataStream> {
    if range.is_empty() {
        return Ok(stream::empty().boxed());
    }
    let share = MAX_START_BYTES.min(budget.available() / BUDGET_DIVISOR);
    let wanted = share.min(range.end - range.start);
    let reserved = budget.try_reserve(wanted).map(|memory| (wanted, memory));
    let (mut missing, reservation) = reserved.unwrap_or_default();
    let mut rest = reader.stream(range).fuse();
    let mut buffers = Vec::new();
    while let Some(bytes) = rest.try_next().await? {
        missing = missing.saturating_sub(bytes.len() as u64);
        buffers.push(Ok(reservation.attach(bytes)));
        if missing == 0 {
            break;
        }
    }
    Ok(stream::iter(buffers).chain(rest.map_err(from_fs)).boxed())
}
