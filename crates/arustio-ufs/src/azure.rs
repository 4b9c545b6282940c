//! The backend for Azure Blob Storage.
//!
//! An object is a block blob, and its version is its ETag without the quotes. Azure enforces every
//! precondition itself. `object_store` resolves credentials and signs. The requests are built by
//! `client`, because `object_store` cannot commit blocks conditionally. `upload` builds multipart
//! uploads on uncommitted blocks.

mod acl;
mod blocks;
mod client;
mod copy;
mod credentials;
mod dialect;
mod hierarchy;
mod issuer;
mod list;
mod metadata;
mod read;
mod resume;
mod settings;
mod shared_key;
mod store;
#[cfg(test)]
mod tests;
mod upload;

pub use store::AzureProvider;
