//! Migrates the data directories and backups that commit 3498202d wrote.
//!
//! That commit numbered its formats differently, and also some protobuf fields:
//!
//! | Data | Its format | Differences |
//! |---|--:|---|
//! | `node.json` | 2 | It omits an empty list of founders. |
//! | Engine directories, backups | 3 | None |
//! | Records | 5 | Mounts, grants and undo records have other field numbers. |
//! | Commands, outcomes | 3 | So do mounts, grants and attribute changes. |
//!
//! The numbers 2 to 5 therefore stay taken, and the next format of any kind is 6. Cached blocks,
//! keys and sealed credentials need no migration. The saved traffic totals are dropped, because
//! servers no longer store them.
//!
//! No other module knows these formats. A server calls `data_dir` before it opens its directory,
//! and the reader of a backup passes its records through `record`.

mod commands;
#[cfg(feature = "rocksdb")]
mod directory;
mod fields;
mod records;

#[cfg(feature = "rocksdb")]
pub use directory::{MigrationError, data_dir};
pub(crate) use records::{backup_header, record};

/// The format of the backups whose records must be migrated.
pub(crate) const BACKUP_FORMAT: u32 = 3;

#[cfg(test)]
mod tests;
