//! What one user can occupy on a metadata server.
//!
//! A request counts from its headers until its response has been sent. Beyond the limits on requests
//! and bytes, it is rejected as `overloaded`, because only the client can hold it without using the
//! server's memory. It waits for the other resources.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_proto::meta::v1 as wire;
use arustio_transport::fair_share::{
    Pacer, Share, SharePermit, SharedLimit, UserClass, UserKey, UserTable,
};
use arustio_types::ErrorKind;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;

/// Maximum number of one user's requests in flight. Together with that user's commands, they fit
/// into the default queue of the consensus thread.
pub(super) const MAX_REQUESTS: u64 = 3_000;
/// Maximum total size of one user's large requests. A decoded request takes about three times its
/// size.
pub(super) const MAX_REQUEST_BYTES: u64 = 32 << 20;
/// Maximum total size of one user's large responses that have not been sent.
pub(super) const MAX_RESPONSE_BYTES: u64 = 64 << 20;
/// Maximum memory that HTTP/2 retains for the headers of one user's connections. An ordinary
/// connection counts with about 33 KiB at most, or 90 KiB with a JWT of 500 groups.
pub(super) const MAX_HEADER_MEMORY_BYTES: u64 = 256 << 20;
/// Maximum weight of one user's batches and large commands that have been decoded. A single small
/// command is exempt, so that a session's keepalive does not wait behind all bulk work.
const MAX_BATCH_WEIGHT: u64 = 512;
/// A command has the weight 1, and 1 more for each multiple of this size.
const BYTES_PER_WEIGHT: u64 = 512;
/// The number of users who can all be at their limits before another ordinary user is affected.
const FULL_SHARES: u64 = 4;
/// Maximum number of one user's requests that are being forwarded.
const MAX_FORWARDED: u64 = 128;
/// The same for all ordinary users. They share a connection of 256 streams with the administrators.
const MAX_TOTAL_FORWARDED: u64 = 224;
/// How long a request waits in a queue. It is shorter than a client's timeout for one attempt, so the
/// client learns that its request was not executed.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a response may stay unread. Clients cancel an attempt sooner.
const UNREAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The running time of a handler after which other tasks run before the user's next handler.
const SLOW_POLL: Duration = Duration::from_millis(1);

/// The limits of all users of one server.
#[derive(Debug)]
pub(super) struct PortLimits {
    users: UserTable<UserLimits>,
    requests: SharedLimit,
    request_bytes: SharedLimit,
    response_bytes: SharedLimit,
    header_memory: SharedLimit,
    batches: SharedLimit,
    forwarded: SharedLimit,
}

impl Default for PortLimits {
    fn default() -> Self {
        let limit = |per_user| SharedLimit::new(per_user, FULL_SHARES * per_user);
        Self {
            users: UserTable::default(),
            requests: limit(MAX_REQUESTS),
            request_bytes: limit(MAX_REQUEST_BYTES),
            response_bytes: limit(MAX_RESPONSE_BYTES),
            header_memory: limit(MAX_HEADER_MEMORY_BYTES),
            batches: limit(MAX_BATCH_WEIGHT),
            forwarded: SharedLimit::new(MAX_FORWARDED, MAX_TOTAL_FORWARDED),
        }
    }
}

impl PortLimits {
    /// Returns the limits of `user`, if that user has a connection or a request.
    pub(super) fn find(&self, user: &UserKey) -> Option<Arc<UserLimits>> {
        self.users.find(user)
    }

    /// Returns the limits of `user`.
    pub(super) fn of(&self, user: &UserKey, class: UserClass) -> Arc<UserLimits> {
        self.users.get(user, || {
            let workers = Handle::current().metrics().num_workers();
            UserLimits {
                class,
                pacer: Arc::new(Pacer::new(class)),
                threads: Semaphore::new((workers * 3 / 4).max(1)),
                requests: self.requests.share(class),
                request_bytes: self.request_bytes.share(class),
                response_bytes: self.response_bytes.share(class),
                header_memory: self.header_memory.share(class),
                batches: self.batches.share(class),
                forwarded: self.forwarded.share(class),
            }
        })
    }
}

/// The shares of one user. Every request has them as an extension, unless its caller is anonymous or
/// has system authority.
#[derive(Debug)]
pub(crate) struct UserLimits {
    pub(super) class: UserClass,
    pub(super) pacer: Arc<Pacer>,
    /// One permit for each runtime thread that the user's handlers may occupy.
    threads: Semaphore,
    pub(super) requests: Share,
    pub(super) request_bytes: Share,
    pub(super) response_bytes: Share,
    pub(super) header_memory: Share,
    batches: Share,
    forwarded: Share,
}

impl UserLimits {
    /// Runs `work`, and holds one of the user's threads during each poll. Queries read the state
    /// synchronously, so thousands of them could otherwise occupy the whole runtime.
    pub(super) async fn run_on_own_threads<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let thread = self.threads.acquire().await;
            let started = Instant::now();
            if let Poll::Ready(output) = futures::poll!(&mut work) {
                if started.elapsed() >= SLOW_POLL {
                    tokio::task::yield_now().await;
                }
                return output;
            }
            drop(thread);
            futures::pending!();
        }
    }
}

/// Detects unread responses on one connection, without a timer for each.
#[derive(Debug, Default)]
pub(crate) struct UnsentResponses(Mutex<Arc<()>>);

impl UnsentResponses {
    /// Returns a marker that a response holds until it has been sent.
    pub(super) fn track(&self) -> Arc<()> {
        Arc::clone(&self.0.lock())
    }

    /// Waits for the timeout, and returns whether all responses from before that have been sent.
    pub(super) async fn are_sent_in_time(&self) -> bool {
        let earlier = std::mem::take(&mut *self.0.lock());
        sleep(UNREAD_RESPONSE_TIMEOUT).await;
        Arc::strong_count(&earlier) == 1
    }
}

/// Waits until the commands of `request` may be decoded, which can take many times their size.
pub(crate) async fn batch_permit(
    request: &Request<wire::ProposeRequest>,
) -> Result<Option<SharePermit>, Failure> {
    let first = request.get_ref();
    let weight = |request: &wire::ProposeRequest| {
        (1 + request.command.len() as u64 / BYTES_PER_WEIGHT).min(MAX_BATCH_WEIGHT / 4)
    };
    let total = weight(first) + first.more.iter().map(weight).sum::<u64>();
    let user = request.extensions().get::<Arc<UserLimits>>();
    let Some(user) = user.filter(|_| total > 1) else {
        return Ok(None);
    };
    Ok(Some(wait_for(&user.batches, total, "commands").await?))
}

/// Waits until `request` may use the connection to another member.
pub(crate) async fn forwarding_permit<T>(
    request: &Request<T>,
) -> Result<Option<SharePermit>, Failure> {
    let Some(user) = request.extensions().get::<Arc<UserLimits>>() else {
        return Ok(None);
    };
    Ok(Some(
        wait_for(&user.forwarded, 1, "forwarded requests").await?,
    ))
}

async fn wait_for(share: &Share, amount: u64, what: &str) -> Result<SharePermit, Failure> {
    let permit = timeout(QUEUE_TIMEOUT, share.acquire(amount)).await;
    permit.map_err(|_| over_limit(what))
}

/// Returns the error for a caller that has too many of `what` in flight.
pub(super) fn over_limit(what: &str) -> Failure {
    let message = format!(
        "the metadata server is at its limit of {what} in flight for this user; retry later or \
         reduce concurrency"
    );
    Failure::new(ErrorKind::Unavailable, message).overloaded()
}

#[cfg(test)]
mod tests {
    use arustio_types::access::Authority;

    use super::*;

    fn user(port: &PortLimits, name: &str) -> Arc<UserLimits> {
        port.of(&UserKey::new(Authority::User, name), UserClass::Ordinary)
    }

    async fn propose(user: &Arc<UserLimits>, bytes: usize) -> Result<Option<SharePermit>, Failure> {
        let mut request = Request::new(wire::ProposeRequest {
            command: vec![0; bytes].into(),
            ..Default::default()
        });
        request.extensions_mut().insert(Arc::clone(user));
        batch_permit(&request).await
    }

    #[tokio::test(start_paused = true)]
    async fn large_commands_delay_neither_small_ones_nor_other_users() {
        let port = PortLimits::default();
        let eve = user(&port, "eve");
        let mut running = Vec::new();
        for _ in 0..4 {
            running.push(propose(&eve, 1 << 20).await.unwrap());
        }
        let failure = propose(&eve, 1 << 20).await.unwrap_err();
        assert!(failure.overloaded && !failure.undecided);
        propose(&eve, 10).await.unwrap();
        propose(&user(&port, "ann"), 1 << 20).await.unwrap();
        running.pop();
        propose(&eve, 1 << 20).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_response_that_stays_unread_times_out() {
        let unsent = UnsentResponses::default();
        drop(unsent.track());
        let mut first = pin!(unsent.are_sent_in_time());
        assert!(futures::poll!(&mut first).is_pending());
        let _unread = unsent.track();
        assert!(first.await);
        assert!(!unsent.are_sent_in_time().await);
    }

    #[tokio::test]
    async fn a_handler_holds_a_thread_only_while_it_runs() {
        let eve = user(&PortLimits::default(), "eve");
        let (wake, woken) = tokio::sync::oneshot::channel();
        let mut handler = pin!(eve.run_on_own_threads(async {
            woken.await.unwrap();
            eve.threads.available_permits()
        }));
        assert!(futures::poll!(&mut handler).is_pending());
        assert_eq!(eve.threads.available_permits(), 1);
        wake.send(()).unwrap();
        assert_eq!(handler.await, 0);
    }
}
