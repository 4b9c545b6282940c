//! A common trait over object stores, its backends, and its retry and concurrency layers.
//!
//! A store (also called a UFS) is the bucket or directory that holds the file data. Arustio only
//! adds a namespace and a cache on top, and all access to a store goes through this crate. Start
//! with [`ufs`], which defines the [`UnderFileSystem`] trait and its contract. [`memory`] is a
//! small but complete backend.
//!
//! Each backend is a directory, and uses these file names for these roles. A role that needs only a
//! few lines stays in `store.rs` or `client.rs`.
//!
//! | File | Role |
//! |---|---|
//! | `store.rs` | The provider and the implementation of the trait. Start here. |
//! | `settings.rs`, `credentials.rs` | Where the store is, and how requests are authorized. |
//! | `client.rs`, `dialect.rs` | Sending requests, and interpreting their errors. |
//! | `metadata.rs` | An object's headers and user metadata, in the store's format. |
//! | `read.rs`, `write.rs`, `list.rs`, `copy.rs`, `delete.rs` | The operations. |
//! | `upload.rs`, `resume.rs` | [`Upload`], and the [`ResumedUpload`] that any client can continue. |
//! | `issuer.rs` | Presigned URLs and temporary credentials for users. |
//!
//! This crate does not depend on Arustio's namespace, metadata service or network protocols. It
//! does not read environment variables itself and has no global state.
#![forbid(unsafe_code)]

#[cfg(feature = "azure")]
pub mod azure;
pub mod capability;
pub mod config;
mod deadline;
pub mod error;
#[cfg(feature = "gcs")]
pub mod gcs;
#[cfg(feature = "http-client")]
#[cfg_attr(
    not(all(feature = "gcs", feature = "s3")),
    allow(dead_code, reason = "no single backend uses all shared code")
)]
mod http;
#[cfg(feature = "hf")]
pub mod hub;
pub mod key;
pub mod layer;
pub mod local;
pub mod memory;
pub mod presign;
pub mod probe;
mod provider;
pub mod redact;
pub mod registry;
#[cfg(feature = "s3")]
pub mod s3;
pub mod secrets;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod timing;
pub mod ufs;
pub mod upload;
pub mod uri;
mod write;

pub use capability::{Capabilities, IdentityKind, LargeCopy, Support};
pub use error::{KeyLocation, Result, UfsError};
pub use ufs::{
    ConditionCheck, DeleteRequest, DeleteResult, Deleted, EntryKind, ListPage,
    MAX_DELETES_PER_BATCH, MAX_REWRITE_BYTES, ObjectEntry, ObjectTags, Payload, ReadBody, Skipped,
    UfsCopyOptions, UfsDeleteOptions, UfsDescription, UfsListOptions, UfsReadOptions,
    UfsRenameOptions, UfsWriteOptions, UnderFileSystem, UploadEntry, VersionCheck, WriteMode,
    Written, delete_many, delete_singly,
};
pub use upload::resume::{PartBody, PartInfo, ResumedUpload};
pub use upload::{AbortOptions, CompleteOptions, PartCopy, UfsUploadOptions, Upload, UploadId};
pub use write::StorageOptions;
