//! The leader's soft state about block nodes, which heartbeats update and distribute.

pub(crate) mod cache_policy;
pub(crate) mod liveness;
