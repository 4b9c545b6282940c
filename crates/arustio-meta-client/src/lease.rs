//! What a caller can know about the lease of a session, and the locks that it holds.

use std::sync::Arc;
use std::time::Duration;

use arustio_types::FileId;

/// Identifies a client to `RecoveryControl::revoke_sessions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseHolder {
    /// The client's random id.
    pub client: arustio_types::ClientId,
    /// How long a store may still execute a request after the client closed the connection.
    pub late_request: Duration,
}

impl LeaseHolder {
    /// Recreates an identity from its recorded fields.
    pub fn new(client: arustio_types::ClientId, late_request: Duration) -> Self {
        Self {
            client,
            late_request,
        }
    }
}

/// A lock that this client has acquired.
#[derive(Debug, Clone)]
pub struct LockGrant {
    /// The lease under which the lock is held.
    pub lease: LockLease,
    /// The ID of the file's current version. It is `None` if the file was deleted, or if the given
    /// path is outdated and the file's object has not started to move.
    pub id: Option<FileId>,
}

/// What a client knows about the lease of one of its sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Valid,
    InDoubt,
    Lost,
}

/// The lease of the session that holds a lock.
///
/// To fence a write, check the lease after creating the writer. Unless it is lost, the write
/// belongs to the same session, and cannot reach the store or commit once that session has expired.
#[derive(Clone, derive_more::Debug)]
#[debug("LockLease")]
pub struct LockLease(Arc<dyn Fn() -> LeaseState + Send + Sync>);

impl LockLease {
    pub(crate) fn new(state: impl Fn() -> LeaseState + Send + Sync + 'static) -> Self {
        Self(Arc::new(state))
    }

    /// Returns whether the session may have expired. This becomes `true` before the metadata service
    /// can expire it, and stays so until the service responds to a renewal.
    pub fn is_in_doubt(&self) -> bool {
        (self.0)() == LeaseState::InDoubt
    }

    /// Returns whether the session is known to have ended, which is permanent.
    pub fn is_lost(&self) -> bool {
        (self.0)() == LeaseState::Lost
    }
}
