//! Decides which peers may receive block file descriptors, and pins the blocks that they hold.
//!
//! A block whose descriptor was shared cannot be evicted, and counts against capacity, until the
//! client releases it or disconnects. To contain a client that never releases, each connection has
//! a descriptor limit, and all connections together may pin at most half of each tier. A request
//! over a limit is declined, and the client reads through the socket instead.

use std::collections::HashMap;
use std::sync::Arc;

use arustio_block::BlockPin;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::Passing;
use crate::resources::SharedBytesGuard;

/// Returns whether the policy allows sharing descriptors with the user `peer` (`None` if unknown).
pub(super) fn may_receive_descriptors(
    passing: Passing,
    peer: Option<u32>,
    server_uid: u32,
) -> bool {
    match passing {
        Passing::Nobody => false,
        Passing::Anyone => true,
        Passing::SameUser => peer.is_some_and(|uid| uid == server_uid || uid == 0),
    }
}

/// The guards that are held while a client has a block's file descriptor. They protect the block
/// from eviction, count its size against the cache tier's limit on pinned bytes, and count the
/// descriptor against the connection's limit.
pub(super) type PinnedBlock = (BlockPin, SharedBytesGuard, OwnedSemaphorePermit);

/// The blocks whose descriptors one connection holds, by request ID.
pub(super) struct SharedBlocks {
    slots: Arc<Semaphore>,
    pinned: Mutex<HashMap<u64, PinnedBlock>>,
}

impl SharedBlocks {
    pub(super) fn new(max_descriptors: usize) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(max_descriptors)),
            pinned: Mutex::default(),
        }
    }

    /// Reserves a slot for one more descriptor, or returns `None` if the connection is at its
    /// limit.
    pub(super) fn try_reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.slots).try_acquire_owned().ok()
    }

    /// Keeps a block pinned under a request ID. Reusing an ID releases the previous block.
    pub(super) fn insert(&self, request: u64, pinned: PinnedBlock) {
        let previous = self.pinned.lock().insert(request, pinned);
        drop(previous);
    }

    /// Unpins the block shared under a request ID. Returns the number released (0 or 1).
    pub(super) fn release(&self, request: u64) -> u64 {
        let pinned = self.pinned.lock().remove(&request);
        u64::from(pinned.is_some())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pinned.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_shared_with_the_server_user_and_root() {
        let server_uid = 1000;
        for (passing, peer, expected) in [
            (Passing::SameUser, Some(1000), true),
            (Passing::SameUser, Some(0), true),
            (Passing::SameUser, Some(1001), false),
            (Passing::SameUser, None, false),
            (Passing::Anyone, Some(1001), true),
            (Passing::Nobody, Some(1000), false),
            (Passing::Nobody, Some(0), false),
        ] {
            let allowed = may_receive_descriptors(passing, peer, server_uid);
            assert_eq!(allowed, expected, "{passing:?} {peer:?}");
        }
    }
}
