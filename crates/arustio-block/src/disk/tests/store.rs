//! Implements `BlockStore` for a single [`DiskTier`], so that the conformance suite and the tier
//! tests can run on an in-memory disk. Used only by tests.

use crate::store::{BlockStore, BlockWrite, Parts};

use super::*;

impl DiskTier {
    /// Creates a tier on an arbitrary backend.
    pub(crate) fn with_backend(
        backend: Arc<dyn DiskBackend>,
        config: CheckedDisk,
        clock: Arc<dyn WallClock>,
    ) -> Self {
        Self::with_name(backend, config, clock, "a disk".to_owned())
    }
}

#[async_trait::async_trait]
impl BlockStore for DiskTier {
    fn try_read_memory(&self, _key: BlockKey, _range: Range<u64>) -> Option<Parts> {
        None
    }

    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError> {
        let image = self.load(key, range.clone()).await;
        let parts = image.and_then(|image| image.parts(&range));
        let parts = parts.unwrap_or_default();
        let counters = &self.files.counters;
        counters.record_read(parts.covers(&range), parts.len());
        Ok(parts)
    }

    async fn share(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<SharedRange>, BlockError> {
        Ok(self.share_range(key, range).await)
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        Ok(match BlockImage::from_write(&write)? {
            Ok(image) => self.put(image).await,
            Err(reason) => WriteOutcome::Rejected(reason),
        })
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        Ok(self.presence(key).await)
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        Ok(self.remove_blocks(selector).await)
    }

    fn has_spare_space(&self, _: BlockKey, bytes: u64) -> bool {
        self.files.has_spare_space(bytes)
    }

    fn hint(&self, key: BlockKey, hint: EvictionHint) {
        self.hint(key, hint);
    }

    fn protect(&self, contents: &crate::PinnedContents) {
        self.files.catalog.protect(contents);
    }

    fn usage(&self) -> Vec<TierUsage> {
        vec![self.tier_usage()]
    }

    fn metrics(&self) -> Vec<TierMetrics> {
        vec![self.tier_metrics()]
    }

    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError> {
        Ok(crate::scan::page(self.summaries(), after, limit))
    }

    async fn close(&self) {
        self.close().await;
    }
}
