//! Divides a loader's capacity, so that one user's jobs never make another user wait.

use std::sync::Arc;

use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_transport::fair_share::{Share, SharedLimit, UserClass, UserKey, UserTable};

/// The maximum number of one user's concurrent copies. Each buffers a few MiB.
const MAX_COPIES: u64 = 16;

/// The limits of all users of one loader.
pub(super) struct LoaderLimits {
    users: UserTable<LoaderShares>,
    load_bytes: SharedLimit,
    copies: SharedLimit,
    miss_bytes: SharedLimit,
}

/// The shares of one user.
pub(super) struct LoaderShares {
    pub(super) load_bytes: Share,
    pub(super) copies: Share,
    pub(super) miss_bytes: Share,
}

impl LoaderLimits {
    /// Creates the limits. Loads and cache misses each have their own, so a load delays no reader.
    pub(super) fn new(memory: MemoryBudget) -> Self {
        Self {
            users: UserTable::default(),
            load_bytes: SharedLimit::for_buffer(memory.read_bytes()),
            copies: SharedLimit::for_buffer(MAX_COPIES),
            miss_bytes: SharedLimit::for_buffer(memory.read_bytes()),
        }
    }

    /// Returns the shares of `user`, which a job must retain while it has permits.
    pub(super) fn of(&self, user: &UserKey, class: UserClass) -> Arc<LoaderShares> {
        self.users.get(user, || LoaderShares {
            load_bytes: self.load_bytes.share(class),
            copies: self.copies.share(class),
            miss_bytes: self.miss_bytes.share(class),
        })
    }
}
