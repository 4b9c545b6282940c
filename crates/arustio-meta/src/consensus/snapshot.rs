//! Types for creating, sending, receiving and installing Raft snapshots.
//!
//! A snapshot is a directory that holds a checkpoint of the state engine only. Its data is never
//! embedded in a Raft message. The message is small, and is passed to raft-rs on the receiver only
//! after the whole directory has been received, verified and synced.
//!
//! ```text
//! leader   raft-rs requests a snapshot -> flush (background thread) -> checkpoint -> offer
//!          raft-rs emits its message -> OutgoingSnapshot -> transport sends directory and message
//! follower directory staged and synced -> message stepped -> round with an installation:
//!          marker written to the log engine (synced) -> state engine swapped by one rename
//!          -> log reset to the snapshot's position, keeping term and vote (synced)
//! ```
//!
//! A crash during an installation leaves either the old state and log, or the new state and a
//! marker that causes the log to be reset at the next start.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[cfg(any(test, feature = "testing"))]
use parking_lot::{Mutex, RwLock};

#[cfg(any(test, feature = "testing"))]
use crate::state_machine::StateMachine;
use crate::state_machine::{Applied, StateMachineError};

/// A snapshot directory that is deleted when this value is dropped.
#[derive(derive_more::Debug)]
#[debug("{_0:?}")]
pub struct SnapshotDir(PathBuf);

impl SnapshotDir {
    /// Takes ownership of the directory at `path`.
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            let path = self.0.display();
            tracing::warn!(%path, "failed to remove an unused snapshot: {error}");
        }
    }
}

/// A point-in-time copy of the state, for inspection. Its directory is deleted when the last clone
/// is dropped.
#[derive(Debug, Clone)]
pub struct StateCopy {
    /// The directory written by the state machine's `snapshot` method.
    pub dir: Arc<SnapshotDir>,
    /// Position and time of the last log entry that the copy includes.
    pub applied: Applied,
}

/// Runs slow flushes and syncs of the state off the consensus thread.
///
/// # Contract
/// Called by the consensus thread and never blocks. An error means that the work was not started.
pub(crate) trait SnapshotPreparer: Send + Sync + fmt::Debug {
    /// Starts flushing the state so that a subsequent snapshot is fast. The result is delivered
    /// exactly once, at any later time, as the member's `Flushed` input.
    fn start_flush(&self) -> Result<(), StateMachineError>;

    /// Starts making all applied entries durable. Only one sync may run at a time.
    fn start_sync(&self) -> Result<(), StateMachineError>;

    /// Takes the result of the last `start_sync`. Returns `None` if the sync is still running or
    /// its result was already taken. The Raft member polls this whenever it processes work.
    fn take_sync_result(&self) -> Option<Result<(), StateMachineError>>;
}

/// A [`SnapshotPreparer`] for tests that syncs immediately on the calling thread. The code that
/// steps the member must deliver the result of `start_flush` itself.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug)]
pub(crate) struct InlinePreparer<S> {
    machine: Arc<RwLock<S>>,
    sync_result: Mutex<Option<Result<(), StateMachineError>>>,
}

#[cfg(any(test, feature = "testing"))]
impl<S> InlinePreparer<S> {
    pub(crate) fn new(machine: &Arc<RwLock<S>>) -> Self {
        Self {
            machine: Arc::clone(machine),
            sync_result: Mutex::default(),
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl<S: StateMachine> SnapshotPreparer for InlinePreparer<S> {
    fn start_flush(&self) -> Result<(), StateMachineError> {
        Ok(())
    }

    fn start_sync(&self) -> Result<(), StateMachineError> {
        *self.sync_result.lock() = Some(self.machine.read().make_durable());
        Ok(())
    }

    fn take_sync_result(&self) -> Option<Result<(), StateMachineError>> {
        self.sync_result.lock().take()
    }
}
