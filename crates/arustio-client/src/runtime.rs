//! The resources that all services of a client share: background tasks, randomness and memory.

pub(crate) mod budget;
pub(crate) mod entropy;
pub(crate) mod shared_buffers;
pub(crate) mod tasks;
