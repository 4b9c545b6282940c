//! Requires proof of a fresh sync before a command relies on a path being absent.
//!
//! The namespace only knows the entries that it has loaded. That the store has no others is known
//! only from a sync that the caller has just run and merged. Without such a proof the outcome is
//! [`Outcome::NeedsSync`], and the client syncs, merges and retries.

use arustio_types::FsPath;
use arustio_types::meta::command::{Outcome, Proof};

use super::resolve::{MissingPath, ResolvedPath};
use super::txn::{Context, Read, Step};

/// The maximum age of a proof (a client's evidence that it has just checked a path in the object
/// store), counted in Raft log entries. A proof is normally only milliseconds old. The limit can be
/// generous, because entries for other paths do not invalidate the proof, and the namespace tracks
/// changes to the path itself.
const MAX_PROOF_AGE_ENTRIES: u64 = 100_000;

/// The proofs that a client attached to a command. Each states that the client has just synced a
/// path with the object store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Proofs<'p>(pub(crate) &'p [Proof]);

impl Proofs<'_> {
    /// Returns `true` if the client has attached evidence that it recently synced exactly `path`
    /// with the object store.
    pub(crate) fn covers(self, ctx: &Context, path: &FsPath) -> bool {
        let is_recent = |proof: &Proof| {
            proof.seen <= ctx.log_index
                && ctx.log_index.get() - proof.seen.get() <= MAX_PROOF_AGE_ENTRIES
        };
        self.0
            .iter()
            .any(|proof| proof.path == *path && is_recent(proof))
    }

    /// Aborts the command with `NeedsSync` unless the client recently confirmed with the store that
    /// the first missing path component does not exist. No check is needed outside mounts, where
    /// the namespace is authoritative.
    pub(crate) fn require_absence(self, ctx: &Context, missing: &MissingPath) -> Step<()> {
        if missing.dir.mount_ctx.is_none() || self.covers(ctx, &first_missing(missing)?) {
            return Ok(());
        }
        Err(needs_name_sync(&missing.dir, missing.name()).into())
    }

    /// Aborts the command with `NeedsSync` unless the client recently synced the whole directory
    /// `dir` with the object store.
    pub(crate) fn require_dir_sync(self, ctx: &Context, dir: &FsPath) -> Step<()> {
        if self.covers(ctx, dir) {
            Ok(())
        } else {
            Err(Outcome::NeedsSync {
                dir: dir.clone(),
                name: None,
            }
            .into())
        }
    }
}

fn needs_name_sync(dir: &ResolvedPath, name: &str) -> Outcome {
    Outcome::NeedsSync {
        dir: dir.path.clone(),
        name: Some(name.to_owned()),
    }
}

/// Returns the path up to and including the first component that does not exist.
pub(crate) fn first_missing(missing: &MissingPath) -> Read<FsPath> {
    super::resolve::path_in(&missing.dir.path, missing.name())
}
