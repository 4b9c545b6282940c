//! An in-memory store that supports versions, preconditions and multipart uploads.
//!
//! It backs `mem://`, tests and demos. It is also the reference implementation of the contract:
//! every operation is atomic under a single lock. Nothing is durable, and the only size limit is
//! available memory.
//!
//! A version combines the store's random generation with a counter, so versions are unique even
//! across stores.

mod resume;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod upload;

pub use state::MemoryStore;
pub use store::{MemoryProvider, MemoryUfs};
