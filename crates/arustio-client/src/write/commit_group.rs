//! Writes that end at about the same time are published together (group commit).
//!
//! A store answers many writes one by one. If each were published as its answer comes, each would be a
//! request to the metadata service and a sync of its disk. So a write waits a little for those that are
//! still at the store: never where they are few, and never for more than a small part of what the store took.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// A group is complete when it is this part of the writes at the store, so that the store stays busy.
/// Of so many writers or fewer none ever waits.
const SHARE: usize = 8;
/// A write waits at most this part of the time that the store took for it.
const PATIENCE: u32 = 8;
const LONGEST_WAIT: Duration = Duration::from_millis(50);

/// The writes of one client that are about to end.
#[derive(Debug, Default)]
pub(crate) struct CommitGroup {
    counts: Mutex<Counts>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Counts {
    at_store: usize,
    waiting: usize,
}

impl CommitGroup {
    /// A write makes its last request to the store.
    pub(crate) fn enter(&self) -> AtStore<'_> {
        self.counts.lock().at_store += 1;
        AtStore {
            group: self,
            since: Instant::now(),
        }
    }

    fn release(&self, counts: &mut Counts) {
        counts.waiting = 0;
        self.released.notify_waiters();
    }
}

/// A write that others may wait for.
#[derive(Debug)]
pub(crate) struct AtStore<'a> {
    group: &'a CommitGroup,
    since: Instant,
}

impl AtStore<'_> {
    /// The store has answered. Returns when it is time to publish.
    pub(crate) async fn gather(self) {
        let group = self.group;
        let patience = (self.since.elapsed() / PATIENCE).min(LONGEST_WAIT);
        drop(self);
        let released = {
            let mut counts = group.counts.lock();
            counts.waiting += 1;
            if counts.waiting * SHARE > counts.at_store {
                return group.release(&mut counts);
            }
            group.released.notified()
        };
        if timeout(patience, released).await.is_err() {
            group.release(&mut group.counts.lock());
        }
    }
}

impl Drop for AtStore<'_> {
    fn drop(&mut self) {
        self.group.counts.lock().at_store -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Writes begin together, and the store answers each after so many milliseconds. When each is published.
    async fn published(group: &CommitGroup, answers: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let began = Instant::now();
        let writes = answers.into_iter().map(|millis| async move {
            let at_store = group.enter();
            sleep(Duration::from_millis(millis)).await;
            at_store.gather().await;
            u64::try_from(began.elapsed().as_millis()).unwrap()
        });
        join_all(writes).await
    }

    #[tokio::test(start_paused = true)]
    async fn few_writers_never_wait_however_many_have_failed_before() {
        let group = CommitGroup::default();
        (0..100).for_each(|_| drop(group.enter()));
        assert_eq!(published(&group, 80..88).await, Vec::from_iter(80..88));
    }

    #[tokio::test(start_paused = true)]
    async fn many_writes_are_published_in_few_groups_and_the_last_at_once() {
        let times = published(&CommitGroup::default(), 400..656).await;
        let groups = BTreeSet::from_iter(times);
        assert!(groups.len() < 40, "{groups:?}");
        assert_eq!(groups.last(), Some(&655));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_hang_hold_another_up_for_a_small_part_of_its_own_time() {
        let group = CommitGroup::default();
        let _hanging: Vec<_> = (0..100).map(|_| group.enter()).collect();
        assert_eq!(published(&group, [80, 8_000]).await, [90, 8_050]);
    }
}
