//! Stops a mount that has lost a file lock from replacing files.
//!
//! A lock can protect any file, and any process may work for its holder, so the fence covers the whole
//! mount. Each check reads the lease itself, and so does not depend on when the mount notices a loss.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_client::LockLease;
use arustio_client::{ErrorKind, FsError};
use parking_lot::Mutex;

use crate::inode::{Inode, InodeTable};
use crate::namespace::Namespace;
use crate::staging::Staging;

/// The leases on which the lock holders of a mount rely.
#[derive(Debug)]
pub(crate) struct Fence {
    namespace: Arc<Namespace>,
    inodes: Arc<InodeTable>,
    /// The lease of each [`FenceGuard`], the oldest first.
    leases: Mutex<BTreeMap<u64, LockLease>>,
}

/// Fences the mount if the lease of a lock is lost while this guard exists.
#[derive(Debug)]
pub(crate) struct FenceGuard {
    fence: Arc<Fence>,
    number: u64,
    lease: LockLease,
}

impl Fence {
    pub(crate) fn new(namespace: &Arc<Namespace>, inodes: &Arc<InodeTable>) -> Arc<Self> {
        Arc::new(Self {
            namespace: Arc::clone(namespace),
            inodes: Arc::clone(inodes),
            leases: Mutex::default(),
        })
    }

    /// Records that a process relies on a lock under `lease`.
    pub(crate) fn guard(self: &Arc<Self>, lease: LockLease) -> FenceGuard {
        let mut leases = self.leases.lock();
        let number = leases.last_key_value().map_or(0, |(last, _)| last + 1);
        leases.insert(number, lease.clone());
        FenceGuard {
            fence: Arc::clone(self),
            number,
            lease,
        }
    }

    /// Fails if a lost lock forbids publishing `staging` over its base version. The caller must check
    /// again after a conflict has changed that version.
    pub(super) async fn check_publish(
        &self,
        inode: &Inode,
        staging: &Staging,
    ) -> Result<(), FsError> {
        let replaces = staging.state().replaces_stored_data();
        // A guard passes its lease to the inode before it is removed, so this order misses neither.
        let open = self.oldest_lease();
        let closed = inode.io().closed_lock_lease.clone();
        let is_fenced = replaces && (self.is_lost(open).await? || self.is_lost(closed).await?);
        if is_fenced || inode.has_lost_lock() {
            return Err(lock_lost());
        }
        Ok(())
    }

    /// Runs `rename`, whose argument is whether it may replace a file.
    pub(crate) async fn rename<T, F: Future<Output = Result<T, FsError>>>(
        &self,
        replace: bool,
        is_file: bool,
        rename: impl FnOnce(bool) -> F,
    ) -> Result<T, FsError> {
        let is_fenced = replace && is_file && self.is_lost(self.oldest_lease()).await?;
        match rename(replace && !is_fenced).await {
            Err(error) if is_fenced && error.kind() == ErrorKind::AlreadyExists => {
                Err(lock_lost().during("rename"))
            }
            renamed => renamed,
        }
    }

    /// Returns the lease that is lost if any is, because a client has one session at a time.
    fn oldest_lease(&self) -> Option<LockLease> {
        self.leases.lock().values().next().cloned()
    }

    /// Returns whether `lease` is lost, after waiting while it is in doubt.
    async fn is_lost(&self, lease: Option<LockLease>) -> Result<bool, FsError> {
        let Some(lease) = lease else {
            return Ok(false);
        };
        let confirmed = self.namespace.retry().wait_while(|| lease.is_in_doubt());
        confirmed.await.map_err(|_| {
            let message = "the metadata service has not confirmed that this mount still holds its \
                           file locks; try again when it responds";
            FsError::new(ErrorKind::Unavailable, message)
        })?;
        Ok(lease.is_lost())
    }
}

impl Drop for FenceGuard {
    /// Leaves the unpublished files fenced. A process that exits can close its lock before them.
    fn drop(&mut self) {
        if self.lease.is_in_doubt() || self.lease.is_lost() {
            let written = self.fence.inodes.written();
            for inode in written.iter().filter(|inode| inode.is_unpublished()) {
                let lease = &mut inode.io().closed_lock_lease;
                if !lease.as_ref().is_some_and(LockLease::is_lost) {
                    *lease = Some(self.lease.clone());
                }
            }
        }
        self.fence.leases.lock().remove(&self.number);
    }
}

fn lock_lost() -> FsError {
    let message = "this mount lost a file lock when its lease expired, so another host may have \
                   changed the file; stop the lock's holder, which the mount's log names, and \
                   write the file again";
    FsError::new(ErrorKind::Internal, message)
}
