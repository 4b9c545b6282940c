//! Group commit: writes that finish at about the same time are published together.
//!
//! A store responds to concurrent writes one at a time. Publishing each as its response arrives
//! would cost one metadata request and one `fsync` per write. So a write waits briefly for others
//! whose store requests are still in flight. It never waits if there are only a few, and never for
//! more than a small fraction of its own store latency.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// Writes that wait to commit together are released once their number exceeds the number of writes
/// in flight divided by this value. That keeps the store busy. With this many writers or fewer, no
/// write ever waits.
const GROUP_SIZE_DIVISOR: usize = 8;
/// Limits how long a write waits to be committed together with other writes. The limit is the
/// latency of the write's store request divided by this value.
const WAIT_DIVISOR: u32 = 8;
const MAX_WAIT: Duration = Duration::from_millis(50);

/// Tracks one client's writes that are about to be published, and releases them in groups.
#[derive(Debug, Default)]
pub(crate) struct CommitGroup {
    counts: Mutex<Counts>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Counts {
    in_flight: usize,
    waiting: usize,
}

impl CommitGroup {
    /// Registers a write that is about to send its final store request.
    pub(crate) fn enter(&self) -> InFlightCommit<'_> {
        self.counts.lock().in_flight += 1;
        InFlightCommit {
            group: self,
            started: Instant::now(),
        }
    }

    fn release(&self, counts: &mut Counts) {
        counts.waiting = 0;
        self.released.notify_waiters();
    }
}

/// A write whose final store request is in flight, and that other writes may wait for.
#[derive(Debug)]
pub(crate) struct InFlightCommit<'a> {
    group: &'a CommitGroup,
    started: Instant,
}

impl InFlightCommit<'_> {
    /// Waits briefly for other writes, so that they are committed to the namespace together with
    /// this one. Call it after the store has responded.
    pub(crate) async fn wait_for_group(self) {
        let group = self.group;
        let max_wait = (self.started.elapsed() / WAIT_DIVISOR).min(MAX_WAIT);
        drop(self);
        let released = {
            let mut counts = group.counts.lock();
            counts.waiting += 1;
            if counts.waiting * GROUP_SIZE_DIVISOR > counts.in_flight {
                return group.release(&mut counts);
            }
            group.released.notified()
        };
        if timeout(max_wait, released).await.is_err() {
            group.release(&mut group.counts.lock());
        }
    }
}

impl Drop for InFlightCommit<'_> {
    fn drop(&mut self) {
        self.group.counts.lock().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Starts concurrent writes with the given store latencies, and returns when each is published.
    /// All times are in milliseconds.
    async fn publish_times(
        group: &CommitGroup,
        latencies: impl IntoIterator<Item = u64>,
    ) -> Vec<u64> {
        let started = Instant::now();
        let writes = latencies.into_iter().map(|millis| async move {
            let in_flight = group.enter();
            sleep(Duration::from_millis(millis)).await;
            in_flight.wait_for_group().await;
            u64::try_from(started.elapsed().as_millis()).unwrap()
        });
        join_all(writes).await
    }

    #[tokio::test(start_paused = true)]
    async fn few_writers_never_wait_even_after_many_failed_writes() {
        let group = CommitGroup::default();
        (0..100).for_each(|_| drop(group.enter()));
        assert_eq!(publish_times(&group, 80..88).await, Vec::from_iter(80..88));
    }

    #[tokio::test(start_paused = true)]
    async fn many_writes_are_published_in_few_groups_and_the_last_without_delay() {
        let times = publish_times(&CommitGroup::default(), 400..656).await;
        let groups = BTreeSet::from_iter(times);
        assert!(groups.len() < 40, "{groups:?}");
        assert_eq!(groups.last(), Some(&655));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_writes_delay_another_by_a_fraction_of_its_latency() {
        let group = CommitGroup::default();
        let _hanging: Vec<_> = (0..100).map(|_| group.enter()).collect();
        assert_eq!(publish_times(&group, [80, 8_000]).await, [90, 8_050]);
    }
}
