//! The metadata server: its Raft member, how it joins a cluster, and its background jobs.

pub(crate) mod bootstrap;
pub(crate) mod cache_policy;
pub(crate) mod engines;
pub(crate) mod garbage_collection;
pub(crate) mod handshake;
pub(crate) mod liveness;
pub(crate) mod node;
pub(crate) mod pin_resolver;
pub(crate) mod raft_transport;
pub(crate) mod reader_refresh;
pub(crate) mod recovery;
pub(crate) mod store_issuers;
pub(crate) mod usage;
