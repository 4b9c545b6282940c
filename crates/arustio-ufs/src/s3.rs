//! The backend for Amazon S3 and S3-compatible stores.
//!
//! An object's version is its strong ETag without the quotes. ETags hash the content, so two writes
//! of the same bytes may appear as one version; the capabilities report this.
//!
//! Precondition headers are sent unless the store has rejected them as unsupported. If the store is
//! not known to enforce a precondition, it is also checked with a `HEAD` immediately before the
//! request, unless the caller is probing the store (`ConditionCheck::StoreOnly`). The time taken
//! by the `HEAD` counts against the request's deadline.

mod annotations;
mod ca_bundle;
mod client;
mod copy;
mod crc_probe;
mod credentials;
mod delete;
mod dialect;
mod digests;
mod features;
mod identity;
mod issuer;
mod list;
mod metadata;
mod part_copy;
mod partition;
mod permissions;
mod policy;
mod presign;
mod profile;
mod read;
mod region;
mod request;
mod resume;
mod retention;
mod settings;
mod storage;
mod store;
mod sts;
mod tags;
#[cfg(test)]
mod tests;
mod trailer;
mod upload;
mod vendor;
mod write;
mod xml;

pub(crate) use crc_probe::CrcProbe;
pub use issuer::S3Issuer;
pub use store::S3Provider;
#[cfg(any(test, feature = "testing"))]
pub use sts::fuzz_sts_response;
