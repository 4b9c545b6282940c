//! What one user can occupy on a block node, over all of that user's connections.
//!
//! A request over a limit waits, and its connection is then not read. Only a write is rejected
//! instead, with `Busy`. A memory hit acquires no permit.
//!
//! A request acquires its shares in the order of the fields of [`UserLimits`].

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arustio_proto::frame::{FrameOperation, Header};
use arustio_transport::fair_share::{Pacer, Share, SharedLimit, UserClass, UserKey, UserTable};
use arustio_types::ByteSize;

use crate::resources::ByteBudget;

/// Maximum number of one user's requests that run in their own tasks, each of which takes about
/// 4 KiB. It allows 2,000 clients to wait for eight blocks each.
const MAX_REQUESTS: u64 = 16_384;
/// Maximum total size of the payloads of one user's `Stat` and `Load` requests.
const MAX_PAYLOAD_BYTES: u64 = 32 << 20;
/// Maximum number of one user's running `Stat` and `Remove` requests. Each can visit a million blocks.
const MAX_SCANS: u64 = 8;
/// The number of users who can all be at these limits before another ordinary user is affected.
const FULL_SHARES: u64 = 4;
/// Transferring this many bytes takes about as much CPU time as one small request.
const BYTES_PER_COST: u64 = 32 << 10;

/// The limits of all users of one node.
#[derive(Debug)]
pub(crate) struct PortLimits {
    users: UserTable<UserLimits>,
    user_hasher: RandomState,
    payload_bytes: SharedLimit,
    requests: SharedLimit,
    send: SharedLimit,
    receive: SharedLimit,
    dequeued_bytes: Arc<AtomicU64>,
}

/// The shares of one user.
#[derive(Debug)]
pub(crate) struct UserLimits {
    /// Identifies an ordinary user in the table of fill leases.
    pub(crate) fill_user: Option<u64>,
    /// Paces the frames that only affect a connection. A ping must not wait behind data, or its
    /// client would take a busy node for a dead one.
    pub(crate) control_pacer: Pacer,
    data_pacer: Pacer,
    pub(crate) payload_bytes: Share,
    pub(crate) requests: Share,
    pub(crate) scans: Share,
    /// The bytes that have been read from disk and not sent yet.
    pub(crate) send_budget: ByteBudget,
    /// The bytes of writes that have arrived and are not stored yet.
    pub(crate) receive_budget: ByteBudget,
}

impl PortLimits {
    /// Creates limits with which a user can transfer `buffer` in each direction concurrently.
    pub(crate) fn new(buffer: ByteSize) -> Self {
        let limit = |per_user| SharedLimit::new(per_user, FULL_SHARES * per_user);
        Self {
            users: UserTable::default(),
            user_hasher: RandomState::new(),
            payload_bytes: limit(MAX_PAYLOAD_BYTES),
            requests: limit(MAX_REQUESTS),
            send: SharedLimit::for_buffer(buffer.get()),
            receive: SharedLimit::for_buffer(buffer.get()),
            dequeued_bytes: Arc::default(),
        }
    }

    /// Returns the limits of `user`.
    pub(crate) fn of(&self, user: &UserKey, class: UserClass) -> Arc<UserLimits> {
        let budget = |limit: &SharedLimit| {
            ByteBudget::of_user(limit.share(class), Arc::clone(&self.dequeued_bytes))
        };
        self.users.get(user, || UserLimits {
            fill_user: (class == UserClass::Ordinary).then(|| self.user_hasher.hash_one(user)),
            control_pacer: Pacer::new(class),
            data_pacer: Pacer::new(class),
            payload_bytes: self.payload_bytes.share(class),
            requests: self.requests.share(class),
            scans: Share::new(MAX_SCANS),
            send_budget: budget(&self.send),
            receive_budget: budget(&self.receive),
        })
    }

    /// Returns the total bytes of the reads that had to wait and were then admitted. An increase
    /// shows a waiting client that the queue moves.
    pub(crate) fn dequeued_bytes(&self) -> u64 {
        self.dequeued_bytes.load(Ordering::Relaxed)
    }
}

impl UserLimits {
    /// Waits until `request` may start.
    pub(crate) async fn pace(&self, request: &Header) {
        let payload = u64::from(request.payload_length);
        let (pacer, bytes) = match request.operation {
            FrameOperation::Ping | FrameOperation::Hello => (&self.control_pacer, payload),
            FrameOperation::Read => (&self.data_pacer, request.length),
            // An entry of about 32 bytes requests a small block.
            FrameOperation::ReadMany => (&self.data_pacer, payload << 10),
            _ => (&self.data_pacer, payload),
        };
        pacer.spend(1 + bytes / BYTES_PER_COST).await;
    }
}

#[cfg(test)]
mod tests {
    use arustio_block::FillConfig;
    use arustio_types::access::Authority;

    use super::*;

    #[test]
    fn each_ordinary_user_has_a_share_of_fill_leases_and_waiters() {
        let port = PortLimits::new(ByteSize::mib(1));
        let of = |name, class| port.of(&UserKey::new(Authority::User, name), class);
        let ann = of("ann", UserClass::Ordinary);
        assert_ne!(ann.fill_user, of("bob", UserClass::Ordinary).fill_user);
        assert_eq!(of("admin", UserClass::Reserved).fill_user, None);
        // Every waiter is a running request.
        assert!(ann.requests.capacity() * FULL_SHARES <= FillConfig::default().waiters as u64);
    }
}
