//! Caches the body of a lookup by key that a server runs for a reader (S15, ADR 0117).
//!
//! A reader has no URL for an unknown key. The server therefore sends the `GET`, and the reader finds
//! the bytes in the cache. A server that stays busy with such reads sends a `HEAD`, and leaves the data
//! to the loaders.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::MountId;
use arustio_types::block::CHUNK;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::store_access::{KeyRequest, RefreshReport, RefreshRequest, RefreshScope};

use super::ReadPath;
use super::cold::{ColdRangeReader, FillPurpose};
use super::fetch::Fetcher;
use super::open_content::OpenContent;
use crate::error::Result;
use crate::runtime::budget::Budget;

/// The most bytes that a server fetches for readers at a time. It shares its link with Raft.
pub(super) const MAX_FILL_BYTES: u64 = 32 << 20;
/// The longest time for which a lookup waits for the fetches of other readers.
const MAX_FILL_WAIT: Duration = Duration::from_millis(500);

impl ReadPath {
    /// Executes a reader's request. The caller must have checked the reader's grant on its mount.
    pub(crate) async fn refresh_for_reader(
        self: &Arc<Self>,
        mut request: RefreshRequest,
    ) -> Result<RefreshReport> {
        let mut reads = matches!(request.scope, RefreshScope::Key(it) if it != KeyRequest::Head);
        if reads && !self.can_fill_for_reader(request.mount).await {
            request.scope = RefreshScope::Key(KeyRequest::Head);
            reads = false;
        }
        let mut report = self.ufs_sync.refresh_for_reader(&request).await?;
        if reads && report.exists {
            // After a failure, the reader fetches the bytes itself and gets its own error.
            let cached = Box::pin(self.cache_unread_response(&request)).await;
            report.cached_bytes = cached.unwrap_or_default();
        }
        Ok(report)
    }

    async fn can_fill_for_reader(&self, mount: MountId) -> bool {
        let cache = &self.cache;
        cache.may_read(mount).await
            && cache.may_fill(mount)
            && (cache.view().await).is_ok_and(|view| view.nodes.iter().any(|node| !node.draining))
            && wait_for_room(&self.reader_fills).await
    }

    /// Sends the body of the lookup for `request` to the block nodes, and returns its length.
    async fn cache_unread_response(self: &Arc<Self>, request: &RefreshRequest) -> Option<u64> {
        let QueryResponse::Status(file) = self.metadata.query_stat(&request.path).await.ok()?
        else {
            return None;
        };
        let content = OpenContent::new(self, file).await.ok()?;
        let body = content.unread_range(self)?;
        let range = body.start.next_multiple_of(CHUNK)..body.end;
        let fetcher = Fetcher {
            read_path: Arc::clone(self),
            content: Arc::new(content),
            counters: Arc::default(),
            lane: None,
        };
        if range.is_empty() || !fetcher.can_use_fill_leases(&range) {
            return None;
        }
        let _permit = self.reader_fills.acquire(range.end - range.start).await;
        let mut reader = ColdRangeReader::new(fetcher.clone(), range, FillPurpose::Delegated);
        while reader.next().await.ok()?.is_some() {}
        Some(fetcher.counters.snapshot().ufs_bytes)
    }
}

/// Returns whether `budget` has room within [`MAX_FILL_WAIT`]. It reserves nothing, because the
/// object's size is not known yet.
async fn wait_for_room(budget: &Budget) -> bool {
    let room = tokio::time::timeout(MAX_FILL_WAIT, budget.acquire(1));
    room.await.is_ok()
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn s15_a_lookup_waits_for_other_readers_only_briefly() {
        let budget = Budget::new(MAX_FILL_BYTES);
        let fetches = budget.acquire(MAX_FILL_BYTES).await;
        let start = Instant::now();
        assert!(!wait_for_room(&budget).await);
        assert_eq!(start.elapsed(), MAX_FILL_WAIT);

        let finish = async {
            sleep(MAX_FILL_WAIT / 2).await;
            drop(fetches);
        };
        let (has_room, ()) = tokio::join!(wait_for_room(&budget), finish);
        assert!(has_room);
    }
}
