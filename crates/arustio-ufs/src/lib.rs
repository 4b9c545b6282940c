//! A common trait over object stores, its backends, and its retry and concurrency layers.
//!
//! A store (also called a UFS) is the bucket or directory that holds the file data. Arustio only
//! adds a namespace and a cache on top, and all access to a store goes through this crate. Start
//! with [`ufs`], which defines the [`UnderFileSystem`] trait and its contract. [`memory`] is a
//! small but complete backend.
//!
//! This crate does not depend on Arustio's namespace, metadata service or network protocols. It
//! does not read environment variables itself and has no global state.
#![forbid(unsafe_code)]

pub mod capability;
pub mod config;
mod deadline;
#[cfg(feature = "http-client")]
#[cfg_attr(
    not(feature = "s3"),
    allow(dead_code, reason = "only S3 uses all of it")
)]
mod endpoint;
pub mod error;
pub mod key;
pub mod layer;
pub mod local;
pub mod memory;
#[cfg(feature = "http-client")]
#[cfg_attr(
    not(all(feature = "gcs", feature = "s3")),
    allow(dead_code, reason = "no single backend uses all shared code")
)]
pub mod object;
pub mod presign;
pub mod probe;
mod provider;
pub mod read_signer;
pub mod redact;
pub mod registry;
pub mod resume;
pub mod secrets;
pub mod smallest;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod timing;
pub mod ufs;
pub mod upload;
pub mod uri;
mod write;

pub use capability::{Capabilities, IdentityKind, LargeCopy, Support};
pub use error::{KeyLocation, Result, UfsError};
pub use resume::{PartBody, PartInfo, ResumedUpload};
pub use ufs::{
    ConditionCheck, DeleteRequest, DeleteResult, Deleted, EntryKind, ListPage,
    MAX_DELETES_PER_BATCH, MAX_REWRITE_BYTES, ObjectEntry, ObjectTags, Payload, ReadBody, Skipped,
    UfsCopyOptions, UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions,
    UfsRenameOptions, UfsWriteOptions, UnderFileSystem, UploadEntry, VersionCheck, WriteMode,
    Written, delete_many, delete_singly,
};
pub use upload::{AbortOptions, CompleteOptions, PartCopy, UfsUploadOptions, Upload, UploadId};
pub use write::StorageOptions;
