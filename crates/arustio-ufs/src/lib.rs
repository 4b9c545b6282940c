//! Under file systems: one trait over object stores.
//!
//! The under file system (UFS) owns the bytes; Arustio only names and caches them.
//! This crate is the one place that talks to it. Read [`ufs`] first: the trait
//! [`UnderFileSystem`] and its contract. Then one backend ([`memory`] is complete and
//! small).
//!
//! Nothing here knows the namespace, metadata or the network of Arustio itself, reads
//! the environment on its own, or holds process-wide state.
#![forbid(unsafe_code)]

pub mod capability;
pub mod config;
pub mod error;
pub mod key;
pub mod layer;
pub mod least;
pub mod local;
pub mod memory;
#[cfg(feature = "s3")]
pub mod object;
#[cfg(feature = "s3")]
mod places;
pub mod probe;
mod provider;
pub mod registry;
pub mod secrets;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod ufs;
mod until;
pub mod upload;
pub mod uri;
mod write;

pub use capability::{Capabilities, IdentityKind, Support};
pub use error::{KeyLocation, Result, UfsError};
pub use ufs::{
    ConditionCheck, DELETE_BATCH, DeleteRequest, DeleteResult, Deleted, Description, EntryKind,
    ListPage, ObjectEntry, Payload, ReadBody, Skipped, UfsCopyOptions, UfsDeleteOptions,
    UfsListOptions, UfsReadOptions, UfsRenameOptions, UfsWriteOptions, UnderFileSystem,
    UploadEntry, WriteMode, Written, delete_many,
};
pub use upload::{AbortOptions, CompleteOptions, Upload, UploadId, UploadOptions};
