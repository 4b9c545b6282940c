//! Stores metadata backups in a bucket or a directory, which is called a *location*.
//!
//! `arustio-meta` defines the contents of a backup, and `jobs::backup` schedules them. A location
//! has two objects for each backup:
//!
//! ```text
//! arustio-CLUSTER-INCARNATION-SEQUENCE-TIME.backup
//! arustio-CLUSTER-INCARNATION-SEQUENCE-TIME.backup.verified
//! ```
//!
//! The second is an empty marker, which is written after the first has been read back. A backup
//! without a marker does not count, so a crash never leaves an unverified backup as the newest one.
//!
//! Backups are encoded and decoded by blocking code, so the functions that access a location block.

mod location;
mod name;
mod progress;
mod source;
mod stream;

pub(crate) use location::{BackupLocation, Listing};
pub(crate) use name::BackupName;
pub(crate) use progress::BackupProgress;
pub use source::BackupSource;
pub(crate) use stream::BlockingRunner;
