//! The resources that all services of a client share: threads, tasks, randomness and memory.

pub mod budget;
pub mod cancellation;
pub mod circuit_breaker;
pub mod copy_limits;
pub mod entropy;
pub mod memory_budget;
pub mod panics;
pub mod read_memory;
pub mod shared_buffers;
pub mod store_retry;
pub mod tasks;
pub mod threads;
