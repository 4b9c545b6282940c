//! Requests to the metadata service, and its responses.
//!
//! A [`Command`] changes the namespace and is applied exactly once. Its [`Outcome`] is the same on
//! every replica, even if it is a rejection. A [`Query`] only reads. Both resolve their paths on
//! the server, atomically with the operation.

mod attributes;
pub mod bulk;
pub mod command;
pub mod credential;
pub mod effect;
pub mod entries;
mod file_ref;
pub mod guard;
pub mod intent;
pub mod join_tokens;
pub mod lock;
pub mod merge;
pub mod mount;
pub mod pin;
pub mod query;
mod rejection;
pub mod s3_keys;
pub mod setting;
pub mod status;
pub mod store_access;
pub mod sync;
pub mod upload;
pub mod users;
pub mod watch;

pub use command::{Command, Outcome, RequestContext};
pub use file_ref::FileRef;
pub use guard::Guard;
pub use lock::{LockKey, LockMode};
pub use query::{Consistency, Query, QueryResponse};
pub use rejection::Rejection;
pub use status::{FileKind, FileStatus, FreshnessInfo, mode_without_privileges};
