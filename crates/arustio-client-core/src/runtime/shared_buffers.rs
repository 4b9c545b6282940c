//! The read buffers of a client, which several clients of one process can share.

use std::sync::Arc;

use arustio_frames::BufferPool;

use crate::config::ReadConfig;
use crate::runtime::budget::Budget;
use crate::runtime::memory_budget::MemoryBudget;
use crate::runtime::read_memory::ReadMemory;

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
    /// Creates buffers with their parts of `memory`.
    pub fn new(memory: MemoryBudget, config: &ReadConfig) -> Self {
        Self {
            read_ahead: ReadMemory::new(memory.read_bytes()),
            fill: Budget::new(memory.fill_bytes().min(config.fill_buffer.get())),
            pool: BufferPool::default(),
        }
    }
}
