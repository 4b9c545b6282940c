//! A store backed by a local directory, with the same contract as an object store.
//!
//! Data is written to a staging file, synced and renamed into place, so an object appears
//! atomically. Staging files are under `.arustio-tmp/` in the mount's root, which listings hide.
//! Each one records its key and write ID, so the leftovers of a crashed writer can be listed like
//! incomplete uploads. An object's write ID is stored in an extended attribute.
//!
//! A file's version consists of its device, inode, ctime, mtime and size. A read checks it with
//! `fstat` on the open file before and after each chunk. Two changes within one clock tick can have
//! the same timestamps, so a file that changed less than two seconds ago is marked as *recently
//! modified*: it is read but never cached.
//!
//! Every directory `a` appears as the marker object `a/`. Deleting the marker of a non-empty
//! directory has no effect, just as the prefix would remain in an object store.
//!
//! Symbolic links are never followed. Each appears as a link object, whose content is its target.
//!
//! The kernel enforces create-only preconditions. A precondition on a *version* is checked
//! immediately before the rename or unlink, under a lock shared by all Arustio processes on this
//! host. Other programs do not take that lock, and the capabilities reflect this.
//!
//! On a shared file system, the lock covers all hosts and the version has no device.

mod chmod;
mod commit;
mod copy;
mod delete;
mod list;
mod modes;
mod permissions;
mod read;
mod rename;
mod reserved;
mod resume;
mod shared;
pub mod smallest;
mod store;
#[cfg(test)]
mod tests;
mod tree;
mod upload;

pub use store::{LocalProvider, LocalUfs};
