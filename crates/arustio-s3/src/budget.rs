//! What one user can occupy on an endpoint, over all of that user's keys.
//!
//! A request waits until it may start, but for memory only while other requests keep releasing it.
//! Without a reservation it continues with less, so slow clients cannot stall the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arustio_transport::fair_share::{
    Pacer, Share, SharePermit, SharedLimit, UserClass, UserKey, UserTable,
};
use arustio_types::access::Authority;
use arustio_types::meta::s3_keys::SYSTEM_USER;
use bytes::Bytes;
use parking_lot::Mutex;
use s3s::{S3Result, s3_error};
use tokio::time::{Instant, sleep, timeout};

use crate::settings::Settings;

/// Maximum number of one user's requests in flight, including those that only transfer a body.
/// A stalled download holds about 400 KiB.
const MAX_REQUESTS: u64 = 1_024;
/// Maximum weight of one user's requests whose response has not started.
const MAX_WORK: u64 = 512;
/// The weight of a request for up to 1,000 keys.
const BULK_WEIGHT: u64 = 16;
/// The number of users who can all be at these limits before another ordinary user is affected.
const FULL_SHARES: u64 = 4;
/// How long a request waits to start. The shortest default read timeout among the SDKs is 30 s.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a body waits for the upload buffer after the last object in it was stored.
const BUFFER_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a body waits for the upload buffer in total.
const MAX_BUFFER_WAIT: Duration = Duration::from_secs(15);
const BUFFER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The CPU time of a request of weight 1, in the units of a [`Pacer`].
const REQUEST_COST: u64 = 4;

/// Returns the key and the class under which the requests and connections of `user` count.
pub(crate) fn classify(user: &str) -> (UserKey, UserClass) {
    let class = match user {
        SYSTEM_USER => UserClass::Reserved,
        _ => UserClass::Ordinary,
    };
    (UserKey::new(Authority::S3Key, user), class)
}

/// The limits of all users of one endpoint.
#[derive(Debug)]
pub(crate) struct PortLimits {
    users: UserTable<UserLimits>,
    requests: SharedLimit,
    work: SharedLimit,
    uploads: SharedLimit,
    reads: SharedLimit,
    documents: SharedLimit,
}

/// The shares of one user.
#[derive(Debug)]
struct UserLimits {
    pacer: Pacer,
    requests: Share,
    work: Share,
    uploads: Share,
    reads: Share,
    documents: Share,
    /// The number of objects that have left the upload buffer for the store.
    stored_objects: AtomicU64,
}

impl PortLimits {
    pub(crate) fn new(settings: &Settings) -> Self {
        let limit = |per_user| SharedLimit::new(per_user, FULL_SHARES * per_user);
        Self {
            users: UserTable::default(),
            requests: limit(MAX_REQUESTS),
            work: limit(MAX_WORK),
            uploads: SharedLimit::for_buffer(settings.upload_buffer),
            reads: SharedLimit::for_buffer(settings.read_buffer),
            documents: SharedLimit::for_buffer(settings.read_buffer),
        }
    }

    /// Waits until `user` may start the S3 operation `name`. Fails with `SlowDown` if that takes
    /// too long.
    pub(crate) async fn admit(
        &self,
        user: &UserKey,
        class: UserClass,
        name: &str,
    ) -> S3Result<Admitted> {
        let user = self.users.get(user, || UserLimits {
            pacer: Pacer::new(class),
            requests: self.requests.share(class),
            work: self.work.share(class),
            uploads: self.uploads.share(class),
            reads: self.reads.share(class),
            documents: self.documents.share(class),
            stored_objects: AtomicU64::new(0),
        });
        let weight = match name {
            // An upload runs at its client's speed.
            "PutObject" | "UploadPart" => 0,
            _ if name == "DeleteObjects" || name.starts_with("List") => BULK_WEIGHT,
            _ => 1,
        };
        let admit = async {
            let request = user.requests.acquire(1).await;
            let work = user.work.acquire(weight).await;
            user.pacer.spend(REQUEST_COST * weight.max(1)).await;
            Admitted {
                user,
                work: Mutex::new(Some(work)),
                _request: request,
            }
        };
        timeout(QUEUE_TIMEOUT, admit).await.map_err(|_| {
            s3_error!(
                SlowDown,
                "this user has too many requests in flight; retry later or reduce concurrency"
            )
        })
    }
}

/// Counts a request against its user's limits until it is dropped.
#[derive(Debug)]
pub(crate) struct Admitted {
    user: Arc<UserLimits>,
    work: Mutex<Option<SharePermit>>,
    _request: SharePermit,
}

impl Admitted {
    /// Records that the request has nothing left to do but send its response.
    pub(crate) fn start_response(&self) {
        *self.work.lock() = None;
    }

    /// Returns the user's budget for request bodies.
    pub(crate) fn upload_budget(&self) -> Budget<'_> {
        self.budget(&self.user.uploads)
    }

    /// Reserves `bytes` of the upload budget, unless memory is short.
    pub(crate) fn try_reserve_body(&self, bytes: u64) -> Option<Reservation> {
        let budget = self.upload_budget();
        let fits = bytes <= budget.for_bodies(budget.available());
        fits.then(|| budget.try_reserve(bytes)).flatten()
    }

    /// Reserves memory for an object, and waits for it while other objects are being stored.
    /// Streaming the object instead would cost the store four requests.
    pub(crate) async fn reserve_object(&self, bytes: u64) -> Option<Reservation> {
        let budget = self.upload_budget();
        let can_fit = bytes <= budget.for_bodies(budget.capacity());
        let started = Instant::now();
        let mut progress_at = started;
        loop {
            let stored_objects = self.user.stored_objects.load(Ordering::Relaxed);
            let reservation = self.try_reserve_body(bytes);
            let is_stalled = progress_at.elapsed() >= BUFFER_STALL_TIMEOUT;
            if reservation.is_some()
                || !can_fit
                || is_stalled
                || started.elapsed() >= MAX_BUFFER_WAIT
            {
                return reservation;
            }
            sleep(BUFFER_POLL_INTERVAL).await;
            if self.user.stored_objects.load(Ordering::Relaxed) != stored_objects {
                progress_at = Instant::now();
            }
        }
    }

    /// Records that an object in the upload buffer has been stored.
    pub(crate) fn count_stored_object(&self) {
        self.user.stored_objects.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the user's budget for object data that has not been sent.
    pub(crate) fn read_budget(&self) -> Budget<'_> {
        self.budget(&self.user.reads)
    }

    /// Returns the user's budget for XML responses. Downloads cannot make a listing fail.
    pub(crate) fn document_budget(&self) -> Budget<'_> {
        self.budget(&self.user.documents)
    }

    fn budget<'a>(&'a self, share: &'a Share) -> Budget<'a> {
        let user = &self.user;
        Budget { user, share }
    }
}

/// A number of bytes from which one user's requests reserve their buffers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget<'a> {
    user: &'a Arc<UserLimits>,
    share: &'a Share,
}

impl Budget<'_> {
    /// Returns the total number of bytes.
    pub(crate) fn capacity(self) -> u64 {
        self.share.capacity()
    }

    /// Returns the number of bytes that can be reserved now.
    pub(crate) fn available(self) -> u64 {
        self.share.available()
    }

    /// Returns the part of `bytes` that object data may take. The last quarter of the budget is left
    /// for XML bodies, which cannot be streamed.
    fn for_bodies(self, bytes: u64) -> u64 {
        bytes.saturating_sub(self.capacity() / 4)
    }

    /// Reserves `bytes`, or returns `None` if they are not available.
    pub(crate) fn try_reserve(self, bytes: u64) -> Option<Reservation> {
        let permit = self.share.try_acquire(bytes)?;
        Some(Reservation(Some(Arc::new((permit, Arc::clone(self.user))))))
    }
}

/// Reserved bytes, which are released when the last clone is dropped. The default reserves nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reservation(Option<Arc<(SharePermit, Arc<UserLimits>)>>);

impl Reservation {
    /// Returns `bytes`, without copying them, as a buffer that holds this reservation until it is
    /// dropped. A connection keeps a buffer after the response body that produced it has ended.
    pub(crate) fn attach(&self, bytes: Bytes) -> Bytes {
        if self.0.is_none() {
            return bytes;
        }
        Bytes::from_owner(ReservedBytes {
            bytes,
            _reservation: self.clone(),
        })
    }
}

#[derive(derive_more::AsRef)]
struct ReservedBytes {
    #[as_ref([u8])]
    bytes: Bytes,
    _reservation: Reservation,
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn admit(port: &PortLimits, user: &str, name: &str) -> S3Result<Admitted> {
        let (key, class) = classify(user);
        port.admit(&key, class, name).await
    }

    #[tokio::test(start_paused = true)]
    async fn an_object_waits_for_the_upload_buffer_only_while_others_are_stored() {
        let port = PortLimits::new(&Settings::default());
        let request = admit(&port, "ann", "PutObject").await.unwrap();
        let all = request.upload_budget().capacity() / 4 * 3;
        let held = request.reserve_object(all).await.unwrap();
        let started = Instant::now();
        assert!(request.reserve_object(all + 1).await.is_none());
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert!(request.reserve_object(1 << 20).await.is_none());
        assert_eq!(started.elapsed(), BUFFER_STALL_TIMEOUT);

        let store_others = async {
            for _ in 0..10 {
                sleep(BUFFER_STALL_TIMEOUT / 2).await;
                request.count_stored_object();
            }
            drop(held);
        };
        let (reserved, ()) = tokio::join!(request.reserve_object(1 << 20), store_others);
        assert!(reserved.is_some());
    }

    #[tokio::test]
    async fn a_reservation_lasts_until_the_last_slice_of_its_buffer_is_dropped() {
        let port = PortLimits::new(&Settings {
            read_buffer: 10,
            ..Settings::default()
        });
        let get = async |user| admit(&port, user, "GetObject").await.unwrap();
        let reservation = get("eve").await.read_budget().try_reserve(8).unwrap();
        let slice = reservation.attach(Bytes::from("12345678")).slice(6..);
        drop(reservation);
        assert!(get("eve").await.read_budget().try_reserve(3).is_none());
        assert!(get("ann").await.read_budget().try_reserve(3).is_some());
        drop(slice);
        assert_eq!(get("eve").await.read_budget().available(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_over_a_limit_waits_and_does_not_delay_other_users() {
        for (name, limit) in [
            ("PutObject", MAX_REQUESTS),
            ("GetObject", MAX_WORK),
            ("ListObjectsV2", MAX_WORK / BULK_WEIGHT),
        ] {
            let port = PortLimits::new(&Settings::default());
            let mut running = Vec::new();
            for _ in 0..limit {
                running.push(admit(&port, "eve", name).await.unwrap());
            }
            let error = admit(&port, "eve", name).await.unwrap_err();
            assert_eq!(*error.code(), s3s::S3ErrorCode::SlowDown);
            let mut waiting = std::pin::pin!(admit(&port, "eve", name));
            assert!(futures::poll!(&mut waiting).is_pending());
            admit(&port, "ann", name).await.unwrap();
            running.pop();
            waiting.await.unwrap();
        }
    }
}
