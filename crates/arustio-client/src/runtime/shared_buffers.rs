//! The read buffers of a client, which several clients of one process can share.

use arustio_frames::BufferPool;

use crate::config::ReadConfig;
use crate::runtime::budget::Budget;

/// The memory for prefetching, for cache fills and for idle buffers. Clients that are built with
/// clones of one value stay within its limits together. They share no data.
#[derive(Debug, Clone)]
pub struct SharedBuffers {
    pub(crate) prefetch: Budget,
    pub(crate) fill: Budget,
    pub(crate) pool: BufferPool,
}

impl SharedBuffers {
    /// Creates buffers with the limits `config.buffer` and `config.fill_buffer`.
    pub fn new(config: &ReadConfig) -> Self {
        Self {
            prefetch: Budget::new(config.buffer.get()),
            fill: Budget::new(config.fill_buffer.get()),
            pool: BufferPool::default(),
        }
    }
}
