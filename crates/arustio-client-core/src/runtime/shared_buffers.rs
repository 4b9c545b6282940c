//! The read buffers of a client, which several clients of one process can share.

use std::sync::Arc;

use arustio_frames::BufferPool;

use crate::config::ReadConfig;
use crate::runtime::budget::Budget;
use crate::runtime::read_memory::{ReadMemory, cgroup_limit};

/// Each buffer takes at most this fraction of a cgroup's limit. The rest is the application's.
const CGROUP_DIVISOR: u64 = 8;

/// The memory for read-ahead, for cache fills and for idle buffers. Clients that are built with
/// clones of one value stay within its limits together. They share no data.
#[derive(Debug, Clone)]
pub struct SharedBuffers {
    /// The memory for data that is fetched before it is read.
    pub read_ahead: Arc<ReadMemory>,
    /// The memory for the blocks in flight to the cache.
    pub fill: Budget,
    /// The buffers that receive blocks.
    pub pool: BufferPool,
}

impl SharedBuffers {
    /// Creates buffers with the limits `config.buffer` and `config.fill_buffer`, or smaller ones if
    /// the process's cgroup has little memory.
    pub fn new(config: &ReadConfig) -> Self {
        Self::within(config, cgroup_limit().unwrap_or(u64::MAX))
    }

    fn within(config: &ReadConfig, memory_limit: u64) -> Self {
        let max_bytes = memory_limit / CGROUP_DIVISOR;
        Self {
            read_ahead: ReadMemory::new(config.buffer.get().min(max_bytes)),
            fill: Budget::new(config.fill_buffer.get().min(max_bytes)),
            pool: BufferPool::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_shrink_with_the_cgroup_limit() {
        for (limit, fits) in [(128 << 20, false), (1 << 30, true)] {
            let buffers = SharedBuffers::within(&ReadConfig::default(), limit);
            assert_eq!(buffers.read_ahead.try_reserve(17 << 20, 0).is_some(), fits);
            assert_eq!(buffers.fill.try_acquire(17 << 20).is_some(), fits);
        }
    }
}
