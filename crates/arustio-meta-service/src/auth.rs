//! Determines who sent a request: from a token, an OIDC token or a forwarding server's assertion.

pub(crate) mod assertion;
pub(crate) mod authenticator;
pub(crate) mod oidc;
