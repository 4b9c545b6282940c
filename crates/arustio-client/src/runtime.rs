//! The resources that all services of a client share: threads, tasks, randomness and memory.

pub(crate) mod budget;
pub(crate) mod cancellation;
pub(crate) mod circuit_breaker;
pub(crate) mod copy_limits;
pub(crate) mod entropy;
pub(crate) mod panics;
pub(crate) mod read_memory;
pub(crate) mod shared_buffers;
#[cfg(test)]
pub(crate) mod simulated_link;
pub(crate) mod store_retry;
pub(crate) mod tasks;
pub(crate) mod threads;
pub(crate) mod transfer_limit;
pub(crate) mod upload_limits;
