//! The background jobs of a metadata server.

pub(crate) mod backup;
pub(crate) mod garbage_collection;
pub(crate) mod handover;
pub(crate) mod monitor;
pub(crate) mod pin_repair;
pub(crate) mod pin_resolver;
pub(crate) mod prefetch;
pub(crate) mod recovery;
