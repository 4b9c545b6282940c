//! The block node: its cache, the frame endpoint that serves it, and its cluster registration.

pub(crate) mod cache_policy;
pub(crate) mod certificate;
pub(crate) mod frames;
pub(crate) mod node;
pub(crate) mod registration;
pub(crate) mod resources;
