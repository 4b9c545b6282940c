//! The sessions that wait for file locks, in order of arrival.
//!
//! The queues are soft state of the leader, and only advise clients when to propose a lock. Mutual
//! exclusion does not depend on them. A waiter keeps its position by polling, so the queues fill
//! again after a change of leader, and a waiter that has died or was interrupted drops out.

use std::collections::HashMap;
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_transport::fair_share::{UserKey, UserTable};
use arustio_types::SessionId;
use arustio_types::meta::QueryResponse;
use arustio_types::meta::command::Principal;
use arustio_types::meta::lock::{LockKey, LockMode, LockQuery, LockState};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

/// How long a poll waits for a change. A client suspects a server that takes much longer.
const LONG_POLL_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a waiter keeps its position after its last poll.
const POSITION_TTL: Duration = Duration::from_secs(1);
/// How long the holder is notified of an attempt to acquire its lock.
const CONTENDER_TTL: Duration = Duration::from_secs(5);
/// The maximum number of one user's polls that wait. The others return immediately. It is half of the
/// requests that a follower forwards for one user, so that polls cannot block an unlock.
const MAX_LONG_POLLS_PER_USER: usize = 64;
/// The maximum number of one user's entries in all queues. Further sessions poll without a position.
const MAX_CONTENDERS_PER_USER: usize = 16_384;
/// The same for one file, which bounds the work of a poll.
const MAX_CONTENDERS_PER_FILE: usize = 1_024;

/// The queues of all contended files.
#[derive(Debug, Default)]
pub(crate) struct LockQueues {
    table: Mutex<Table>,
    contenders: UserTable<Semaphore>,
    long_polls: UserTable<Semaphore>,
}

#[derive(Debug, Default)]
struct Table {
    queues: HashMap<LockKey, Queue>,
    swept_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Queue {
    contenders: Vec<Contender>,
    changed: watch::Sender<()>,
}

/// A session that has tried to acquire a lock.
#[derive(Debug)]
struct Contender {
    session: SessionId,
    mode: LockMode,
    wait: bool,
    seen_at: Instant,
    _permit: OwnedSemaphorePermit,
}

impl Contender {
    fn has_position(&self) -> bool {
        self.wait && self.seen_at.elapsed() < POSITION_TTL
    }

    fn has_sent(&self, query: LockQuery) -> bool {
        self.session == query.session && Some(self.mode) == query.wanted
    }
}

impl LockQueues {
    /// Responds to `query`, after a short wait if its sender would otherwise poll again. `read` checks
    /// the caller's grants and returns the replicated part of the response. Cancel safe.
    pub(crate) async fn poll<F: Future<Output = Result<QueryResponse, Failure>>>(
        &self,
        principal: &Principal,
        query: LockQuery,
        read: impl Fn() -> F,
    ) -> Result<QueryResponse, Failure> {
        let user = UserKey::new(principal.authority, &principal.user);
        let deadline = Instant::now() + LONG_POLL_TIMEOUT;
        let mut changes: Option<watch::Receiver<()>> = None;
        loop {
            let state = match read().await? {
                QueryResponse::Lock(state) => self.with_contenders(query, state),
                rejected => return Ok(rejected),
            };
            let Some(mode) = query
                .wanted
                .filter(|mode| state.is_reserved || state.blocks(*mode))
            else {
                return Ok(QueryResponse::Lock(state));
            };
            let is_final = state.blocks(mode) && !query.wait;
            let should_read_again = if let Some(changes) = &mut changes {
                let permit = try_acquire(&self.long_polls, &user, MAX_LONG_POLLS_PER_USER);
                !is_final
                    && permit.is_some()
                    && Instant::now() < deadline
                    && matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
            } else {
                // The lock may have been released between the read and this subscription.
                changes = self.enqueue(&user, query, mode);
                !is_final && changes.is_some()
            };
            if !should_read_again {
                return Ok(QueryResponse::Lock(state));
            }
        }
    }

    /// Wakes the polls for a file whose locks have changed, and dequeues its `new_holder`.
    pub(crate) fn record_change(&self, key: LockKey, new_holder: Option<SessionId>) {
        if let Some(queue) = self.table.lock().queues.get_mut(&key) {
            queue.contenders.retain(|it| Some(it.session) != new_holder);
            queue.changed.send_replace(());
        }
    }

    fn with_contenders(&self, query: LockQuery, mut state: LockState) -> LockState {
        let table = self.table.lock();
        let Some(Queue { contenders, .. }) = table.queues.get(&query.key) else {
            return state;
        };
        let is_other = |it: &&Contender| it.session != query.session;
        state.is_wanted = contenders
            .iter()
            .filter(is_other)
            .any(|it| it.seen_at.elapsed() < CONTENDER_TTL);
        // A holder must not queue behind the sessions that wait for it.
        if let Some(mode) = query.wanted.filter(|_| state.own.is_none()) {
            let waiters = contenders.iter().filter(|it| it.has_position());
            let mut ahead = waiters
                .take_while(|it| !it.has_sent(query))
                .filter(is_other);
            state.is_reserved = ahead.any(|it| it.mode.conflicts_with(mode));
        }
        state
    }

    /// Adds or renews the sender of `query`, and subscribes to the file. Returns `None` at a limit.
    fn enqueue(
        &self,
        user: &UserKey,
        query: LockQuery,
        mode: LockMode,
    ) -> Option<watch::Receiver<()>> {
        let mut table = self.table.lock();
        table.sweep();
        if let Some(queue) = table.queues.get_mut(&query.key) {
            let mut contenders = queue.contenders.iter_mut();
            if let Some(waiter) = contenders.find(|it| it.has_sent(query) && it.has_position()) {
                waiter.seen_at = Instant::now();
                return Some(queue.changed.subscribe());
            }
            queue.contenders.retain(|it| !it.has_sent(query));
            if queue.contenders.len() >= MAX_CONTENDERS_PER_FILE {
                return None;
            }
        }
        let contender = Contender {
            session: query.session,
            mode,
            wait: query.wait,
            seen_at: Instant::now(),
            _permit: try_acquire(&self.contenders, user, MAX_CONTENDERS_PER_USER)?,
        };
        let queue = table.queues.entry(query.key).or_default();
        queue.contenders.push(contender);
        Some(queue.changed.subscribe())
    }
}

impl Table {
    /// Drops the expired entries, at most once per [`CONTENDER_TTL`].
    fn sweep(&mut self) {
        if self.swept_at.is_none_or(|at| at.elapsed() >= CONTENDER_TTL) {
            self.swept_at = Some(Instant::now());
            self.queues.retain(|_, queue| {
                queue
                    .contenders
                    .retain(|it| it.seen_at.elapsed() < CONTENDER_TTL);
                queue.contenders.shrink_to_fit();
                !queue.contenders.is_empty()
            });
        }
    }
}

fn try_acquire(
    shares: &UserTable<Semaphore>,
    user: &UserKey,
    limit: usize,
) -> Option<OwnedSemaphorePermit> {
    let share = shares.get(user, || Semaphore::new(limit));
    share.try_acquire_owned().ok()
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use arustio_types::{InodeId, MountId};
    use futures::future::{join_all, ready};

    use super::*;

    #[derive(Default)]
    struct Leader {
        queues: LockQueues,
        state: Mutex<LockState>,
    }

    fn waiter(session: u64, inode: u64) -> LockQuery {
        LockQuery {
            key: LockKey {
                mount: MountId::new(1),
                inode: InodeId::new(inode),
            },
            session: SessionId::new(session),
            wanted: Some(LockMode::Exclusive),
            wait: true,
        }
    }

    impl Leader {
        fn set_holder(&self, holder: Option<u64>) {
            self.state.lock().held = holder.map(|_| LockMode::Exclusive);
            self.queues
                .record_change(waiter(0, 1).key, holder.map(SessionId::new));
        }

        async fn poll(&self, query: LockQuery) -> LockState {
            let read = || ready(Ok(QueryResponse::Lock(self.state.lock().clone())));
            match self.queues.poll(&Principal::default(), query, read).await {
                Ok(QueryResponse::Lock(state)) => state,
                other => panic!("{other:?}"),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unlock_wakes_waiters_in_order_of_arrival() {
        let leader = Leader::default();
        leader.set_holder(Some(1));
        let mut second = pin!(leader.poll(waiter(2, 1)));
        let mut third = pin!(leader.poll(waiter(3, 1)));
        assert!(futures::poll!(&mut second).is_pending());
        assert!(futures::poll!(&mut third).is_pending());
        leader.set_holder(None);
        let mut first = pin!(leader.poll(waiter(1, 1)));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut third).is_pending());
        assert!(futures::poll!(&mut second).is_ready());
        leader.set_holder(Some(2));
        leader.set_holder(None);
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut third).is_ready());

        // The third session never takes the lock.
        assert!(first.await.is_reserved);
        tokio::time::advance(POSITION_TTL).await;
        let state = leader.poll(waiter(1, 1)).await;
        assert!(!state.is_reserved && state.is_wanted);
        tokio::time::advance(CONTENDER_TTL).await;
        assert!(!leader.poll(waiter(1, 1)).await.is_wanted);
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_has_a_bounded_number_of_long_polls_and_entries() {
        let leader = &Leader::default();
        leader.set_holder(Some(1));
        let waited = join_all((0..100).map(|inode| async move {
            let started = Instant::now();
            leader.poll(waiter(2, inode)).await;
            usize::from(!started.elapsed().is_zero())
        }));
        assert_eq!(waited.await.iter().sum::<usize>(), MAX_LONG_POLLS_PER_USER);
        for inode in 0..20_000 {
            leader
                .poll(LockQuery {
                    wait: false,
                    ..waiter(2, inode)
                })
                .await;
        }
        let files = || leader.queues.table.lock().queues.len();
        assert_eq!(files(), MAX_CONTENDERS_PER_USER);
        tokio::time::advance(CONTENDER_TTL).await;
        leader.poll(waiter(2, 1)).await;
        assert_eq!(files(), 1);
    }
}
