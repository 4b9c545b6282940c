//! The file system operations that the kernel requests, independent of the FUSE protocol.

pub(crate) mod counters;
pub(crate) mod directory;
pub(crate) mod entries;
pub(crate) mod file_locks;
pub(crate) mod files;
pub(crate) mod kernel_retries;
mod link;
pub(crate) mod setattr;
pub(crate) mod xattr;
