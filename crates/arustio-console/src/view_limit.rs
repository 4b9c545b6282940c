//! Limits how many expensive views each user computes concurrently.
//!
//! Such a view takes megabytes of the metadata server's memory, and CPU time on its runtime. The
//! limit is per user, so that more sessions do not raise it and no user waits for another.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The file browser sends up to two requests concurrently.
const MAX_VIEWS_PER_USER: usize = 2;

/// The semaphores of the users who are computing a view or waiting to.
#[derive(Debug, Default)]
pub(crate) struct ViewLimit(Mutex<HashMap<String, Weak<Semaphore>>>);

impl ViewLimit {
    /// Waits until `user` may compute another view. Requests are served in order. This method is
    /// cancel safe.
    pub(crate) async fn acquire(&self, user: &str) -> OwnedSemaphorePermit {
        let permit = self.semaphore(user).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn semaphore(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.0.lock();
        users.retain(|_, semaphore| semaphore.strong_count() > 0);
        if let Some(semaphore) = users.get(user).and_then(Weak::upgrade) {
            return semaphore;
        }
        let semaphore = Arc::new(Semaphore::new(MAX_VIEWS_PER_USER));
        users.insert(user.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_user_at_the_limit_waits_and_delays_no_other_user() {
        let limit = ViewLimit::default();
        let try_acquire = |user: &str| limit.acquire(user).now_or_never();
        let mut permits: Vec<_> = (0..100).filter_map(|_| try_acquire("ann")).collect();
        assert_eq!(permits.len(), MAX_VIEWS_PER_USER);
        assert!(try_acquire("bob").is_some());
        permits.pop();
        assert!(try_acquire("ann").is_some());

        drop(permits);
        assert!(try_acquire("carol").is_some());
        assert_eq!(limit.0.lock().len(), 1);
    }
}
