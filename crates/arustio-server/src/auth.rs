//! Authentication and secrets: tokens, certificates, the cluster key, mount credentials and the
//! audit log.

pub(crate) mod assertion;
pub(crate) mod audit;
pub(crate) mod authenticator;
pub(crate) mod block_token;
pub(crate) mod caller;
pub(crate) mod key_store;
pub(crate) mod keys;
pub(crate) mod oidc;
pub(crate) mod peer;
pub(crate) mod random;
pub mod seal;
pub(crate) mod tls;
pub(crate) mod token;
