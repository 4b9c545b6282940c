//! Divides a server's resources among its users.
//!
//! Each port keeps a [`UserTable`]. A user's entry has a [`Share`] of each [`SharedLimit`], and a
//! [`Pacer`]. A request waits behind the same user's requests first, so one user's backlog does not
//! delay other users. Administrators and servers do not draw from the total of the ordinary users.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{iter, option};

use arustio_types::access::Authority;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The work after which a user yields to other tasks, in units of one small request.
const ROUND_COST: u64 = 64;
/// The length of the runtime's global queue above which a user's next round is delayed. A task that
/// yields does not wait for that queue.
const MAX_RUNTIME_BACKLOG: usize = 64;
/// The longest such delay in milliseconds. The backlog may be the work of other users.
const MAX_BACKLOG_DELAY_MILLIS: u32 = 50;

/// Identifies the user or the kind of server whose requests count together.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct UserKey {
    authority: u8,
    name: String,
}

impl UserKey {
    /// The key of all users who have no grant. With OIDC, one person can have any number of those.
    pub const WITHOUT_GRANTS: Self = Self {
        authority: u8::MAX,
        name: String::new(),
    };

    /// Creates a key. A user's requests through S3 endpoints count separately from direct ones, and
    /// all block nodes count together.
    pub fn new(authority: Authority, name: &str) -> Self {
        let name = match authority {
            Authority::BlockNode => String::new(),
            _ => name.to_owned(),
        };
        let authority = authority as u8;
        Self { authority, name }
    }
}

/// Whether a caller competes with other users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserClass {
    /// A user who is not an administrator.
    Ordinary,
    /// An administrator or a server.
    Reserved,
}

/// Holds one value for each user, for as long as a connection or request refers to it.
#[derive(Debug)]
pub struct UserTable<T>(Mutex<HashMap<UserKey, Weak<T>>>);

impl<T> Default for UserTable<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> UserTable<T> {
    /// Returns the value of `user`, if it is in use.
    pub fn find(&self, user: &UserKey) -> Option<Arc<T>> {
        self.0.lock().get(user).and_then(Weak::upgrade)
    }

    /// Returns the value of `user`. Calls `create`, without holding a lock, if there is none.
    ///
    /// The caller must keep the value while it holds permits from it. Otherwise the user's next
    /// request would get new, unused shares.
    pub fn get(&self, user: &UserKey, create: impl FnOnce() -> T) -> Arc<T> {
        if let Some(value) = self.find(user) {
            return value;
        }
        let created = Arc::new(create());
        let mut users = self.0.lock();
        if let Some(value) = users.get(user).and_then(Weak::upgrade) {
            return value;
        }
        if users.len() == users.capacity() {
            users.retain(|_, value| value.strong_count() > 0);
            let active = users.len();
            users.reserve(active);
        }
        users.insert(user.clone(), Arc::downgrade(&created));
        created
    }
}

/// A limit on requests, bytes or connections, for each user and for all ordinary users together.
#[derive(Debug)]
pub struct SharedLimit {
    per_user: u64,
    total: Arc<Semaphore>,
}

impl SharedLimit {
    /// Creates a limit. Both amounts are capped at `u32::MAX`.
    pub fn new(per_user: u64, total: u64) -> Self {
        Self {
            per_user: per_user.min(total),
            total: Share::new(total).own,
        }
    }

    /// Creates the limit for a configured buffer. One user can use all `bytes`, so that a cluster
    /// with one user loses nothing, and half as much again is left for the other users.
    pub fn for_buffer(bytes: u64) -> Self {
        Self::new(bytes, bytes.saturating_add(bytes / 2))
    }

    /// Creates the share of one user.
    pub fn share(&self, class: UserClass) -> Share {
        Share {
            total: (class == UserClass::Ordinary).then(|| Arc::clone(&self.total)),
            ..Share::new(self.per_user)
        }
    }
}

/// One user's part of a [`SharedLimit`]. Clones count together.
#[derive(Debug, Clone)]
pub struct Share {
    capacity: u32,
    own: Arc<Semaphore>,
    total: Option<Arc<Semaphore>>,
}

impl Share {
    /// Creates a share that is not part of any total.
    pub fn new(capacity: u64) -> Self {
        let capacity = capacity.min(Semaphore::MAX_PERMITS as u64);
        let capacity = u32::try_from(capacity).unwrap_or(u32::MAX);
        Self {
            capacity,
            own: Arc::new(Semaphore::new(capacity as usize)),
            total: None,
        }
    }

    /// Returns the largest amount that the user can hold.
    pub fn capacity(&self) -> u64 {
        self.capacity.into()
    }

    /// Returns the amount that the user could acquire now.
    pub fn available(&self) -> u64 {
        let own = self.own.available_permits();
        let total = self.total.as_ref();
        total.map_or(own, |total| own.min(total.available_permits())) as u64
    }

    /// Acquires `amount`, or returns `None` if it is not available now.
    pub fn try_acquire(&self, amount: u64) -> Option<SharePermit> {
        let amount = u32::try_from(amount).ok()?;
        let take = |from: &Arc<Semaphore>| Arc::clone(from).try_acquire_many_owned(amount);
        Some(SharePermit {
            own: take(&self.own).ok()?,
            total: self.total.as_ref().map(take).transpose().ok()?,
        })
    }

    /// Waits in FIFO order for `amount`, or for the whole share if that is less. Cancel safe.
    pub async fn acquire(&self, amount: u64) -> SharePermit {
        let amount = amount.min(self.capacity()) as u32;
        let own = take_permits(&self.own, amount).await;
        let total = match &self.total {
            Some(total) => Some(take_permits(total, amount).await),
            None => None,
        };
        SharePermit { own, total }
    }
}

async fn take_permits(from: &Arc<Semaphore>, amount: u32) -> OwnedSemaphorePermit {
    let permit = Arc::clone(from).acquire_many_owned(amount).await;
    permit.expect("the semaphore is never closed")
}

/// An amount of a [`Share`], which is released on drop.
#[derive(Debug)]
pub struct SharePermit {
    own: OwnedSemaphorePermit,
    total: Option<OwnedSemaphorePermit>,
}

impl IntoIterator for SharePermit {
    type Item = OwnedSemaphorePermit;
    type IntoIter = iter::Chain<iter::Once<Self::Item>, option::IntoIter<Self::Item>>;

    fn into_iter(self) -> Self::IntoIter {
        iter::once(self.own).chain(self.total)
    }
}

/// Makes all connections of one user yield to other tasks together.
///
/// The runtime is fair among tasks, so it would give a user with 2,000 busy connections 2,000 times
/// the share of a user with one. A pacer sets no rate: an idle server continues immediately.
#[derive(Debug)]
pub struct Pacer {
    class: UserClass,
    /// The work that is left in the current round.
    credit: AtomicU64,
    queue: tokio::sync::Mutex<()>,
}

impl Pacer {
    /// Creates a pacer. It delays only ordinary users.
    pub fn new(class: UserClass) -> Self {
        Self {
            class,
            credit: AtomicU64::new(ROUND_COST),
            queue: tokio::sync::Mutex::default(),
        }
    }

    /// Counts the work of `cost` small requests. Returns `false` if it has to wait for a new round.
    pub fn try_spend(&self, cost: u64) -> bool {
        let spend = |credit: u64| credit.checked_sub(cost.min(ROUND_COST));
        let relaxed = Ordering::Relaxed;
        self.class == UserClass::Reserved || self.credit.try_update(relaxed, relaxed, spend).is_ok()
    }

    /// Waits until the work of `cost` small requests may start. Cancel safe, but a future that is
    /// left unpolled blocks the user's other requests.
    pub async fn spend(&self, cost: u64) {
        if !self.try_spend(cost) {
            Box::pin(self.wait_for_round(cost)).await;
        }
    }

    async fn wait_for_round(&self, cost: u64) {
        let _first = self.queue.lock().await;
        if self.try_spend(cost) {
            return;
        }
        tokio::task::yield_now().await;
        for _ in 0..MAX_BACKLOG_DELAY_MILLIS {
            if Handle::current().metrics().global_queue_depth() <= MAX_RUNTIME_BACKLOG {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let left = ROUND_COST.saturating_sub(cost);
        self.credit.store(left, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::UserClass::{Ordinary, Reserved};
    use super::*;

    fn is_ready(future: impl Future) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        pin!(future).poll(&mut cx).is_ready()
    }

    #[test]
    fn a_waiting_user_does_not_block_others_and_users_do_not_block_administrators() {
        let limit = SharedLimit::for_buffer(10);
        let [flooder, other, third] = [Ordinary; 3].map(|class| limit.share(class));
        let held = flooder.try_acquire(10).unwrap();
        let mut waiting = pin!(flooder.acquire(u64::MAX));
        assert!(!is_ready(&mut waiting));
        let _rest = other.try_acquire(5).unwrap();
        assert!(third.try_acquire(1).is_none());
        assert!(limit.share(Reserved).try_acquire(10).is_some());
        drop(held);
        assert!(is_ready(&mut waiting));
        assert_eq!(third.available(), 10);
    }

    #[test]
    fn a_table_keeps_only_active_users() {
        let table = UserTable::default();
        let key = |number: u32| UserKey::new(Authority::Oidc, &number.to_string());
        let _active = table.get(&key(0), || "first");
        (1..10_000).for_each(|number| drop(table.get(&key(number), || "idle")));
        assert_eq!(*table.get(&key(0), || "second"), "first");
        assert!(table.0.lock().len() < 100);
    }

    #[tokio::test]
    async fn many_tasks_of_one_user_run_one_round_before_another_task() {
        let pacer = Arc::new(Pacer::new(Ordinary));
        let done = Arc::new(AtomicU64::new(0));
        let mut flood = tokio::task::JoinSet::new();
        for _ in 0..2_000 {
            let pacer = Arc::clone(&pacer);
            let done = Arc::clone(&done);
            flood.spawn(async move {
                pacer.spend(1).await;
                done.fetch_add(1, Ordering::Relaxed);
            });
        }
        let other = tokio::spawn(async move { done.load(Ordering::Relaxed) });
        assert_eq!(other.await.unwrap(), ROUND_COST);
        flood.join_all().await;
    }
}
