//! One directory as a store and as a whole disk tier, so that the conformance suite and the
//! tests of both tiers can use a disk in memory. Nobody else does.

use crate::store::{BlockStore, BlockWrite, Parts};

use super::*;

impl DiskTier {
    /// Opens any disk.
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
        counters.read(parts.covers(&range), parts.len());
        Ok(parts)
    }

    async fn borrow(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<Borrowed>, BlockError> {
        Ok(self.lend(key, range).await)
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        Ok(match Image::of_write(&write)? {
            Ok(image) => self.put(image).await,
            Err(reason) => WriteOutcome::Rejected(reason),
        })
    }

    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        Ok(self.presence(key).await)
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        Ok(self.forget(selector).await)
    }

    fn regard(&self, key: BlockKey, regard: EvictionHint) {
        self.regard(key, regard);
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
