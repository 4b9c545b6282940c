//! Determines who sent a request, and whether that caller may call the RPC.

pub(crate) mod admission;
pub(crate) mod assertion;
pub(crate) mod authenticator;
pub(crate) mod oidc;
