//! Who is passed descriptors, and what is kept for those who have some.
//!
//! A block whose descriptor was passed is not evicted, and counts, until its client gives
//! it back or goes. So that a client that keeps what it gets harms nobody, a connection has
//! so many at a time, and all connections together have at most half of each tier; whoever
//! wants more is told to come back, and reads through the socket.

use std::collections::HashMap;
use std::sync::Arc;

use arustio_block::BlockPin;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::blocks::SharedBytesGuard;
use crate::config::Passing;

/// Whether a peer may have descriptors.
pub(super) fn may_have(passing: Passing, peer: Option<u32>, own: u32) -> bool {
    match passing {
        Passing::Nobody => false,
        Passing::Anyone => true,
        Passing::SameUser => peer.is_some_and(|uid| uid == own || uid == 0),
    }
}

/// What keeps a block for a client: its bytes, their share of the tier, a place of the connection.
pub(super) type Lent = (BlockPin, SharedBytesGuard, OwnedSemaphorePermit);

/// What one connection has.
pub(super) struct Holds {
    places: Arc<Semaphore>,
    lent: Mutex<HashMap<u64, Lent>>,
}

impl Holds {
    pub(super) fn new(most: usize) -> Self {
        Self {
            places: Arc::new(Semaphore::new(most)),
            lent: Mutex::default(),
        }
    }

    /// Room for one more, if there is any.
    pub(super) fn place(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.places).try_acquire_owned().ok()
    }

    /// Keeps what a request was answered with. The same id again gives back the one before.
    pub(super) fn keep(&self, request: u64, lent: Lent) {
        let before = self.lent.lock().insert(request, lent);
        drop(before);
    }

    /// Gives back what a request was answered with; how many there were.
    pub(super) fn release(&self, request: u64) -> u64 {
        let lent = self.lent.lock().remove(&request);
        u64::from(lent.is_some())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lent.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_go_to_the_own_user_and_to_root() {
        let own = 1000;
        for (passing, peer, expected) in [
            (Passing::SameUser, Some(1000), true),
            (Passing::SameUser, Some(0), true),
            (Passing::SameUser, Some(1001), false),
            (Passing::SameUser, None, false),
            (Passing::Anyone, Some(1001), true),
            (Passing::Nobody, Some(1000), false),
            (Passing::Nobody, Some(0), false),
        ] {
            let may = may_have(passing, peer, own);
            assert_eq!(may, expected, "{passing:?} {peer:?}");
        }
    }
}
