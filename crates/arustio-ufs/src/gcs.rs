//! The backend for Google Cloud Storage.
//!
//! An object's version is its generation. Reads of data use the XML API, which is the one that
//! accepts signed URLs. All other requests use the JSON API.
//!
//! Preconditions are always sent. If the store is not known to enforce one, it is also checked
//! immediately before the request, unless the caller is probing the store.

mod checksum;
mod client;
mod credentials;
mod dialect;
mod issuer;
mod list;
mod metadata;
mod read;
mod resume;
mod store;
#[cfg(test)]
mod tests;
mod tokens;
mod upload;

pub use store::GcsProvider;
