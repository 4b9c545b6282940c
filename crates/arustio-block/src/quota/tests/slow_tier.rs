//! A tier with delays, which lets a test order concurrent operations with a paused clock.

use tokio::time::sleep;

use super::*;

#[derive(Debug)]
pub(super) struct SlowTier {
    pub(super) memory: MemoryTier,
    /// The time until a removal takes effect.
    pub(super) removal_delay: Duration,
    /// The age of the result of [`BlockStore::contains`] when it is returned.
    pub(super) lookup_delay: Duration,
}

#[async_trait]
impl BlockStore for SlowTier {
    async fn contains(&self, key: BlockKey) -> Result<Option<Presence>, BlockError> {
        let presence = self.memory.contains(key).await;
        sleep(self.lookup_delay).await;
        presence
    }

    async fn remove(&self, selector: BlockSelector) -> Result<Removed, BlockError> {
        sleep(self.removal_delay).await;
        self.memory.remove(selector).await
    }

    fn try_read_memory(&self, key: BlockKey, range: Range<u64>) -> Option<Parts> {
        self.memory.try_read_memory(key, range)
    }

    async fn read(&self, key: BlockKey, range: Range<u64>) -> Result<Parts, BlockError> {
        self.memory.read(key, range).await
    }

    async fn share(
        &self,
        key: BlockKey,
        range: Range<u64>,
    ) -> Result<Option<SharedRange>, BlockError> {
        self.memory.share(key, range).await
    }

    async fn write(&self, write: BlockWrite) -> Result<WriteOutcome, BlockError> {
        self.memory.write(write).await
    }

    fn has_spare_space(&self, key: BlockKey, bytes: u64) -> bool {
        self.memory.has_spare_space(key, bytes)
    }

    fn hint(&self, key: BlockKey, hint: EvictionHint) {
        self.memory.hint(key, hint);
    }

    fn protect(&self, contents: &PinnedContents) {
        self.memory.protect(contents);
    }

    fn usage(&self) -> Vec<TierUsage> {
        self.memory.usage()
    }

    fn metrics(&self) -> Vec<TierMetrics> {
        self.memory.metrics()
    }

    async fn scan(
        &self,
        after: Option<BlockKey>,
        limit: usize,
    ) -> Result<Vec<BlockSummary>, BlockError> {
        self.memory.scan(after, limit).await
    }

    async fn close(&self) {
        self.memory.close().await;
    }
}
