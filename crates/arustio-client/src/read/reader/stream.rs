//! Streams a range of an open file, and continues if its handle is reopened.

use std::ops::Range;
use std::sync::Arc;

use arustio_client_core::error::Result;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};

use super::Handle;
use crate::read::ahead::ReadAhead;

struct RangeStream {
    handle: Arc<Handle>,
    /// The part of the requested range that has not been returned yet.
    rest: Range<u64>,
    ahead: Arc<ReadAhead>,
}

/// Returns a stream of the bytes in `requested`, in order, that reads ahead of its consumer.
pub(super) fn stream(
    handle: Arc<Handle>,
    requested: Range<u64>,
) -> BoxStream<'static, Result<Bytes>> {
    try_unfold(RangeStream::new(handle, requested), |mut state| async {
        let bytes = state.next().await?;
        Ok(bytes.map(|bytes| (bytes, state)))
    })
    .boxed()
}

impl RangeStream {
    fn new(handle: Arc<Handle>, rest: Range<u64>) -> Self {
        let fetcher = handle.fetcher();
        Self {
            ahead: ReadAhead::declared(&fetcher, clamp(&rest, fetcher.content.length())),
            handle,
            rest,
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.next_of_version().await {
                Ok(Some(bytes)) => {
                    self.rest.start += bytes.len() as u64;
                    self.handle.consume(bytes.len());
                    return Ok((!bytes.is_empty()).then_some(bytes));
                }
                Ok(None) => {}
                Err(error) => {
                    let content = &self.ahead.fetcher.content;
                    if !self.handle.reopen(&error, content).await? {
                        return Err(error);
                    }
                }
            }
            // The version can have changed only if no bytes have been returned.
            *self = Self::new(Arc::clone(&self.handle), self.rest.clone());
        }
    }

    /// Returns the next bytes, which are empty at the end, or `None` if the handle was reopened.
    async fn next_of_version(&self) -> Result<Option<Bytes>> {
        let fetcher = &self.ahead.fetcher;
        let rest = clamp(&self.rest, fetcher.content.length());
        let bytes = if rest.is_empty() {
            Bytes::new()
        } else {
            self.ahead.next(rest).await?
        };
        // The end of the stream reveals the version too.
        let is_current = self.handle.commit_version(fetcher, bytes.len()).await?;
        Ok(is_current.then_some(bytes))
    }
}

fn clamp(range: &Range<u64>, length: u64) -> Range<u64> {
    let end = range.end.min(length);
    range.start.min(end)..end
}
