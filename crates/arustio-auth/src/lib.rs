//! Keys, certificates and token verification for Arustio servers.
//!
//! This crate does no network I/O and reads no clock: callers pass the time in. All primitives come
//! from `ring`. `docs/design/security.md` in the source repository has the threat model.
#![forbid(unsafe_code)]

pub mod access_token;
pub mod assertion;
pub mod block_token;
pub mod ca;
pub mod join_token;
pub mod keys;
pub mod oidc;
pub mod rotation;
pub mod s3_key;
