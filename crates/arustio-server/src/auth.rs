//! Authentication and secrets: tokens, certificates, the cluster key and mount credentials.

pub(crate) mod keys;
pub(crate) mod peer;
pub(crate) mod random;
pub mod seal;
pub(crate) mod tls;
pub(crate) mod token;
