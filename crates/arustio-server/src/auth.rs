//! Authentication and secrets: access tokens, the cluster key and encrypted mount credentials.

pub(crate) mod member_auth;
pub(crate) mod random;
pub mod seal;
pub(crate) mod token;
