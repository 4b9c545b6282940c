//! Reads a range that the caller is waiting for. Its memory is the caller's, so it needs no budget.

use std::ops::Range;

use arustio_client_core::error::Result;
use arustio_client_core::runtime::read_memory::Reservation;
use arustio_client_core::telemetry::timing;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tracing::Instrument as _;

use super::fetch::{Fetcher, Piece};
use super::plan;

/// The maximum number of concurrent store requests for the gaps in one partly cached range.
const GAP_FETCH_CONCURRENCY: usize = 4;
/// The number of concurrent requests of a large read. At 90 MB/s each, they deliver about as much as
/// one thread can copy.
const PART_CONCURRENCY: usize = 32;

impl Fetcher {
    /// Returns a fetcher whose requests form a new sequential stream.
    pub(super) fn for_new_stream(&self) -> Self {
        Self {
            lane: Some(self.read_path.cache.next_lane()),
            ..self.clone()
        }
    }

    /// Returns the alignment to which a cache miss is widened. A client that cannot fill the cache
    /// has no use for additional bytes, so only its loader fetches them.
    pub(super) fn miss_alignment(&self) -> u64 {
        if self.may_fill() {
            self.read_path.config.min_fetch.get()
        } else {
            1
        }
    }

    /// Returns the bytes of `range`, which must be within the file. A large range is split into
    /// concurrent requests.
    pub(super) fn read_on_demand(&self, range: Range<u64>) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        let config = &self.read_path.config;
        if range.end - range.start <= config.whole_object.get() {
            return Box::pin(self.read_unsplit(range, |_| None));
        }
        let fetcher = self.for_new_stream();
        let read = move |part: Range<u64>| {
            let fetcher = fetcher.clone();
            let read = async move { fetcher.read_unsplit(part, |_| None).await };
            let task = self.read_path.tasks.spawn(Box::pin(read));
            async move { task?.await }
        };
        let parts = stream::iter(plan::segments(range, config.part.get(), 0));
        Box::pin(parts.map(read).buffered(PART_CONCURRENCY).try_concat())
    }

    /// Returns the bytes of `range`. On a cache miss, `on_miss` receives the first missing offset,
    /// and may return a range around it that is fetched into the cache as well.
    pub(super) async fn read_unsplit(
        &self,
        range: Range<u64>,
        on_miss: impl FnOnce(u64) -> Option<(Range<u64>, Reservation)>,
    ) -> Result<Vec<Bytes>> {
        let read = async {
            let mut pieces = self.read_cached(&range).await;
            let gaps = plan::gaps(&range, pieces.iter().map(Piece::range));
            if let Some(first) = gaps.first() {
                let (span, _memory) = on_miss(first.start).unzip();
                let wanted = Vec::from_iter(span.into_iter().chain(gaps.clone()));
                let fetched = Box::pin(self.fetch_gaps(&wanted)).await?;
                for gap in &gaps {
                    pieces.extend(fetched.iter().filter_map(|piece| piece.within(gap)));
                }
                pieces.sort_by_key(|piece| piece.offset);
            }
            Ok(pieces.into_iter().map(|piece| piece.bytes).collect())
        };
        read.instrument(timing::read(&self.content.status.path, range.clone()))
            .await
    }

    /// Fetches at least the `gaps` that a cache miss has left.
    async fn fetch_gaps(&self, gaps: &[Range<u64>]) -> Result<Vec<Piece>> {
        self.read_path.cache.wait_for_fills().await;
        let widened = plan::widen(gaps, self.miss_alignment(), self.content.length());
        let reads = stream::iter(widened).map(|widened| async move {
            let pieces = self.read_after_cache_miss(widened).await;
            pieces.try_collect::<Vec<Piece>>().await
        });
        reads.buffered(GAP_FETCH_CONCURRENCY).try_concat().await
    }
}

/// Concatenates `pieces`. Copies only if there is more than one.
pub(crate) fn concat(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 {
        return pieces.swap_remove(0);
    }
    let mut buffer = BytesMut::with_capacity(pieces.iter().map(Bytes::len).sum());
    for piece in pieces {
        buffer.extend_from_slice(&piece);
    }
    buffer.freeze()
}
