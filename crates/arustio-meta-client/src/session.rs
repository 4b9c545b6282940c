//! The client's session, which provides exactly-once commands and the lease on its intents and
//! effects.
//!
//! The first mutation opens the session. A background task renews it after each third of its TTL,
//! and it is closed with the client. Intents and effects belong to the session and share its lease,
//! and no mutating store request may outlive that lease.
//!
//! Invariants:
//! - The lease never ends later on the client than on the service. The client counts it from before
//!   the renewal was sent, and subtracts a margin for clock drift (see [`clock_skew`]).
//! - A session that has requested a file lock is kept until the service rejects it. While its lease
//!   is in doubt, it sends no mutating store request.
//! - A follow-up command for an intent is sent only under the session that holds the intent.
//! - The outcome of a request under an expired session is *unknown*, unless the request was sent
//!   only once and got a response. In that case it was certainly not applied.
//! - Requests stay within a sliding window of [`RequestId::MAX_UNACKED`] sequence numbers, which starts
//!   at the oldest one in flight. Renewals have their own part of it, so commands cannot block them.

mod locks;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::cancellation::Proposal;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Command, Outcome, RequestContext};
use arustio_types::{ClientId, ErrorKind, RequestId, SessionId, Timestamp, WallClock};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;

use super::cached::CachedMetadata;
use super::{ClusterIdentity, CommandReply, MetadataClient, clock_skew, unexpected};
use crate::lease::LeaseHolder;
use crate::lease::LeaseState;

/// The timeout for closing a session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often [`Sessions::fence`] checks for requests that are still in flight.
const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay before a session with file locks retries a failed renewal.
const RENEWAL_BACKOFF: Duration = Duration::from_secs(1);
/// The number of slots in the request window that only renewals can use.
const RENEWAL_SLOTS: usize = 512;
/// The number of slots for other commands. The last slot is for closing the session.
const COMMAND_SLOTS: usize = RequestId::MAX_UNACKED as usize - RENEWAL_SLOTS - 1;

/// The dependencies and settings of [`Sessions`].
#[derive(Debug)]
pub struct SessionConfig {
    /// The service that holds the sessions.
    pub metadata: Arc<dyn MetadataClient>,
    /// The cached directories, in which commands expire their paths.
    pub cached: Arc<CachedMetadata>,
    /// The cluster that the client has connected to.
    pub identity: ClusterIdentity,
    /// The caller that each command states.
    pub principal: Principal,
    /// The source of the times in commands.
    pub clock: Arc<dyn WallClock>,
    /// The source of the client's id and of retry jitter.
    pub entropy: Arc<Entropy>,
    /// The owner of the task that renews the lease.
    pub tasks: ClientTasks,
    /// How long a session lasts without a renewal.
    pub ttl: Duration,
    /// How long a command is retried.
    pub request_timeout: Duration,
    /// How long a store may still execute a request after the client closed the connection.
    pub late_request: Duration,
}

/// Manages the client's current session, and opens a new one only when there is none or it has
/// expired. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Sessions(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    config: SessionConfig,
    client: ClientId,
    /// Held while a session is being opened, so that concurrent callers do not each open one.
    opening: Arc<tokio::sync::Mutex<()>>,
    current: Mutex<Option<CurrentSession>>,
    command_slots: Arc<Semaphore>,
    renewal_slots: Arc<Semaphore>,
    /// When the service last responded to a command other than a renewal.
    last_response: Mutex<Instant>,
    /// Signaled whenever a command fails without a result from the metadata service, for example
    /// after a timeout.
    failed_commands: watch::Sender<()>,
    lock_commands: locks::InDoubtCommands,
}

#[derive(Debug)]
struct CurrentSession {
    id: SessionId,
    requests: RequestTracker,
    lease_until: Instant,
    /// Whether the session has requested a file lock, which a new session would not inherit.
    uses_locks: bool,
}

/// The send time and deadline of a store request, which bound how long it can still be executed.
#[derive(Debug, Clone, Copy)]
pub struct SentRequest {
    pub(crate) at: Instant,
    /// The time limit of the request, from when it was sent.
    pub deadline: Duration,
}

impl SentRequest {
    /// Describes a request that is sent now with the given `deadline`.
    pub fn now(deadline: Duration) -> Self {
        Self {
            at: Instant::now(),
            deadline,
        }
    }

    /// Returns this request with its deadline moved up to the current time. Call it after the call
    /// that sent the request has returned and closed its connection. From then on, the store can
    /// execute the request for at most the configured `late_request` duration.
    pub fn closed(self) -> Self {
        Self {
            deadline: self.deadline.min(self.at.elapsed()),
            ..self
        }
    }
}

/// Assigns sequence numbers to a session's requests, and tracks which are still in flight.
#[derive(Debug, Default)]
struct RequestTracker {
    last: u64,
    in_flight: BTreeSet<u64>,
    /// The window slots of the unacknowledged requests, in the order of their sequence numbers.
    slots: VecDeque<(u64, OwnedSemaphorePermit)>,
}

impl RequestTracker {
    fn begin(&mut self, session: SessionId) -> RequestId {
        self.last += 1;
        self.in_flight.insert(self.last);
        RequestId {
            session,
            sequence: self.last,
            first_unacked: self.first_unacked(),
        }
    }

    /// Starts a request that holds `slot` until it and all earlier requests have finished.
    fn begin_in_slot(&mut self, session: SessionId, slot: OwnedSemaphorePermit) -> RequestId {
        let id = self.begin(session);
        self.slots.push_back((id.sequence, slot));
        id
    }

    fn end(&mut self, sequence: u64) {
        self.in_flight.remove(&sequence);
        let first_unacked = self.first_unacked();
        let acknowledged = self
            .slots
            .partition_point(|(held, _)| *held < first_unacked);
        self.slots.drain(..acknowledged);
    }

    fn first_unacked(&self) -> u64 {
        self.in_flight.first().copied().unwrap_or(self.last + 1)
    }
}

/// A slot in the request window, and the session under which to send a command in it.
struct Reservation {
    slot: OwnedSemaphorePermit,
    session: SessionId,
}

/// A guard that marks a request as finished when the guard is dropped. A canceled request also
/// counts as finished, because it is never retried.
struct InFlightRequestGuard<'a> {
    sessions: &'a Sessions,
    id: RequestId,
}

impl Drop for InFlightRequestGuard<'_> {
    fn drop(&mut self) {
        if let Some(current) = &mut *self.sessions.0.current.lock()
            && current.id == self.id.session
        {
            current.requests.end(self.id.sequence);
        }
    }
}

impl Sessions {
    /// Creates the sessions of a new client. The first one is opened when it is needed.
    pub fn new(config: SessionConfig) -> Self {
        Self(Arc::new(Inner {
            client: ClientId::new(config.entropy.bits() as u64),
            config,
            opening: Arc::default(),
            current: Mutex::new(None),
            command_slots: Arc::new(Semaphore::new(COMMAND_SLOTS)),
            renewal_slots: Arc::new(Semaphore::new(RENEWAL_SLOTS)),
            last_response: Mutex::new(Instant::now()),
            failed_commands: watch::Sender::new(()),
            lock_commands: locks::InDoubtCommands::default(),
        }))
    }

    /// Proposes a command under the current session, opening one if necessary. Returns the outcome
    /// and the session, which owns any intent or effect that the command recorded.
    pub async fn propose(&self, command: Command) -> Result<(Outcome, SessionId)> {
        self.propose_reserved(self.reserve().await?, &command).await
    }

    /// Proposes a command of a change that the caller can cancel. Until the command is sent, that
    /// stops the change. Afterward, the change continues if the command is accepted.
    pub async fn propose_change(&self, command: Command) -> Result<(Outcome, SessionId)> {
        let reservation = self.reserve().await?;
        let proposal = Proposal::begin()?;
        let (outcome, session) = self.propose_reserved(reservation, &command).await?;
        match outcome {
            Outcome::NeedsSync { .. } | Outcome::Pending(_) | Outcome::Rejected(_) => {
                proposal.rejected()?;
            }
            _ => proposal.accepted(),
        }
        Ok((outcome, session))
    }

    /// Waits until a command can be sent. Cancel safe.
    async fn reserve(&self) -> Result<Reservation> {
        // The session can expire during the wait for a slot, so it is chosen afterward.
        let slot = self.window_slot(&self.0.command_slots).await?;
        let session = self.open().await?;
        Ok(Reservation { slot, session })
    }

    async fn propose_reserved(
        &self,
        mut reservation: Reservation,
        command: &Command,
    ) -> Result<(Outcome, SessionId)> {
        let mut reopened = false;
        loop {
            let session = reservation.session;
            let CommandReply {
                outcome, attempts, ..
            } = self.send(reservation, command).await?;
            if outcome != Outcome::SessionExpired {
                return Ok((outcome, session));
            }
            self.discard(session);
            if attempts > 1 || reopened {
                return Err(session_expired());
            }
            reopened = true;
            reservation = self.reserve().await?;
        }
    }

    /// Proposes a follow-up command for an intent or effect under `session`, which owns it. Fails
    /// with `Unknown` if that session has expired.
    pub async fn propose_in(&self, session: SessionId, command: Command) -> Result<Outcome> {
        let slot = self.window_slot(&self.0.command_slots).await?;
        let proposed = self.send(Reservation { slot, session }, &command).await?;
        if proposed.outcome == Outcome::SessionExpired {
            self.discard(session);
            return Err(session_expired());
        }
        Ok(proposed.outcome)
    }

    /// Returns the timeout for a mutating store request that is sent now under `session`. The
    /// timeout is at most `max_deadline`, and ends before the session's lease does. Renews the
    /// lease first if little of it is left, and fails if the lease has expired.
    pub async fn deadline(&self, session: SessionId, max_deadline: Duration) -> Result<Duration> {
        let renew_below = max_deadline.min(self.0.config.ttl / 2);
        if self.usable_lease(session)? < renew_below {
            // A failed renewal shows up in the lease check below.
            let _ = self.renew(session).await;
        }
        let time_left = self.usable_lease(session)?;
        if time_left < Duration::from_millis(50) {
            return Err(lease_expired());
        }
        Ok(max_deadline.min(time_left))
    }

    /// Runs `work` for as long as the lease of `session` keeps being renewed. If the lease expires,
    /// cancels `work` and fails.
    pub async fn run_under_lease<T>(
        &self,
        session: SessionId,
        work: impl Future<Output = T>,
    ) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            let time_left = self.usable_lease(session)?;
            if time_left.is_zero() {
                return Err(lease_expired());
            }
            if let Ok(output) = tokio::time::timeout(time_left, &mut work).await {
                return Ok(output);
            }
        }
    }

    /// Returns the time after which the store can no longer execute the request `sent`. That is the
    /// request's deadline plus the `late_request` allowance for delayed requests. The allowance
    /// includes a margin for clock drift between this client and the store.
    pub fn expires_at(&self, sent: SentRequest) -> Instant {
        sent.at + sent.deadline + clock_skew::extend_for_skew(self.0.config.late_request)
    }

    /// Returns whether the owner of an operation that can be taken over after `claimable_in` has
    /// missed a renewal, if its lease is as long as this client's. A live client renews when two
    /// thirds of its lease are left.
    pub fn is_overdue(&self, claimable_in: Duration) -> bool {
        claimable_in < self.0.config.ttl / 2 + self.0.config.late_request
    }

    /// Returns the time on this client's wall clock.
    pub fn wall_time(&self) -> Timestamp {
        self.0.config.clock.now()
    }

    /// Returns how much longer the store could still execute the request `sent`. The result
    /// includes a margin for clock drift, so that the metadata service can safely measure it with
    /// its own clock.
    pub fn time_until_expiry(&self, sent: SentRequest) -> Duration {
        clock_skew::extend_for_skew(
            self.expires_at(sent)
                .saturating_duration_since(Instant::now()),
        )
    }

    /// Returns a receiver that is notified whenever a command fails without a result from the
    /// metadata service, for example after a timeout.
    pub fn failed_commands(&self) -> watch::Receiver<()> {
        self.0.failed_commands.subscribe()
    }

    /// Waits until every command sent so far either has been applied or can no longer be applied.
    /// Returns the current session, or `None` if there is none.
    pub async fn fence(&self) -> Result<Option<SessionId>> {
        let progress = || {
            let current = self.0.current.lock();
            let CurrentSession { id, requests, .. } = current.as_ref()?;
            Some((*id, requests.last, requests.first_unacked()))
        };
        let Some((session, last, _)) = progress() else {
            return Ok(None);
        };
        while progress().is_some_and(|(id, _, first)| id == session && first <= last) {
            tokio::time::sleep(FENCE_POLL_INTERVAL).await;
        }
        // This acknowledges the earlier requests, so the service rejects late copies of them.
        self.renew(session).await?;
        Ok(Some(session))
    }

    /// Returns what another client needs to revoke this client's sessions.
    pub fn holder(&self) -> LeaseHolder {
        LeaseHolder {
            client: self.0.client,
            late_request: self.0.config.late_request,
        }
    }

    /// Closes the current session. A later proposal opens a new one.
    pub async fn close(&self) {
        if let Some(close) = self.0.end_session() {
            close.await;
        }
    }

    /// Returns the current session, and opens one if there is none.
    pub(crate) async fn open(&self) -> Result<SessionId> {
        // If the session has expired, the outcome of a retried command would be unknown.
        if let Some(id) = self.current()
            && self.lease_state(id) == LeaseState::InDoubt
            && let Err(error) = Box::pin(self.renew(id)).await
            && self.lease_state(id) == LeaseState::InDoubt
        {
            return Err(error);
        }
        if let Some(id) = self.current() {
            return Ok(id);
        }
        let opening = Arc::clone(&self.0.opening).lock_owned().await;
        if let Some(id) = self.current() {
            return Ok(id);
        }
        // Otherwise each canceled call could leave a session behind.
        let open = self.clone().open_new(opening);
        self.0.config.tasks.run_to_completion(open).await
    }

    fn open_new(self, opening: OwnedMutexGuard<()>) -> BoxFuture<'static, Result<SessionId>> {
        Box::pin(async move {
            let _opening = opening;
            let config = &self.0.config;
            let command = Command::OpenSession {
                nonce: u128::from(self.0.client.get()) << 64 | config.entropy.bits() >> 64,
                ttl: config.ttl + config.late_request,
            };
            let sent_at = Instant::now();
            let context = self.0.context(RequestId::default());
            let proposed = config.metadata.propose(&context, &command).await?;
            let id = match proposed.outcome {
                Outcome::SessionOpened { session } => session,
                Outcome::Rejected(rejection) => return Err(FsError::from_rejection(rejection)),
                other => return Err(unexpected("opening a session", &other)),
            };
            *self.0.current.lock() = Some(CurrentSession {
                id,
                requests: RequestTracker::default(),
                lease_until: sent_at + self.lease_duration(),
                uses_locks: false,
            });
            let keep_alive_task = keep_alive(Arc::downgrade(&self.0), id, config.ttl / 3);
            config.tasks.background(keep_alive_task);
            Ok(id)
        })
    }

    fn current(&self) -> Option<SessionId> {
        let mut current = self.0.current.lock();
        let open = current.as_ref()?;
        if open.lease_until <= Instant::now() && !open.uses_locks {
            *current = None;
            return None;
        }
        Some(open.id)
    }

    fn lease_state(&self, session: SessionId) -> LeaseState {
        let current = self.0.current.lock();
        match current.as_ref().filter(|open| open.id == session) {
            Some(open) if Instant::now() < open.lease_until => LeaseState::Valid,
            Some(_) => LeaseState::InDoubt,
            None => LeaseState::Lost,
        }
    }

    async fn renew(&self, session: SessionId) -> Result<()> {
        let slot = self.window_slot(&self.0.renewal_slots).await?;
        let reservation = Reservation { slot, session };
        let sent_at = Instant::now();
        let proposed = self.send(reservation, &Command::KeepSession).await?;
        if proposed.outcome != Outcome::Done {
            self.discard(session);
            return Err(session_expired());
        }
        let until = sent_at + self.lease_duration();
        if let Some(current) = &mut *self.0.current.lock()
            && current.id == session
        {
            current.lease_until = current.lease_until.max(until);
        }
        Ok(())
    }

    fn send<'a>(
        &'a self,
        Reservation { slot, session }: Reservation,
        command: &'a Command,
    ) -> BoxFuture<'a, Result<CommandReply>> {
        Box::pin(async move {
            let id = match &mut *self.0.current.lock() {
                Some(current) if current.id == session => {
                    current.uses_locks |= matches!(command, Command::Lock(_));
                    current.requests.begin_in_slot(session, slot)
                }
                _ => return Err(lease_expired()),
            };
            let _in_flight = InFlightRequestGuard { sessions: self, id };
            let context = self.0.context(id);
            let mut expiry = self.0.config.cached.expire_after(command);
            let reply = self.0.config.metadata.propose(&context, command).await;
            let reply = reply.inspect_err(|_| self.0.failed_commands.send_replace(()))?;
            expiry.set_outcome(&reply.outcome);
            if !matches!(command, Command::KeepSession) {
                *self.0.last_response.lock() = Instant::now();
            }
            Ok(reply)
        })
    }

    /// Waits for one of `slots`. Fails once no command has had a response for the request timeout.
    /// Cancel safe.
    async fn window_slot(&self, slots: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit> {
        let timeout = self.0.config.request_timeout;
        // Reusing this future keeps the caller's place in the queue.
        let mut acquire = std::pin::pin!(Arc::clone(slots).acquire_owned());
        let mut time_left = timeout;
        while !time_left.is_zero() {
            match tokio::time::timeout(time_left, &mut acquire).await {
                Ok(Ok(slot)) => return Ok(slot),
                Ok(Err(_closed)) => break,
                Err(_elapsed) => {
                    time_left = timeout.saturating_sub(self.0.last_response.lock().elapsed());
                }
            }
        }
        self.0.failed_commands.send_replace(());
        Err(FsError::new(
            ErrorKind::Unavailable,
            "the request was not sent, because the metadata service has not responded to this \
             client's earlier ones; retry later or reduce concurrency",
        ))
    }

    /// Returns how long this client treats the session's lease as valid. The duration is shortened
    /// by the maximum clock drift, so that the client stops using the lease before the metadata
    /// service expires it.
    fn lease_duration(&self) -> Duration {
        let config = &self.0.config;
        clock_skew::shrink_for_skew(config.ttl + config.late_request)
    }

    fn usable_lease(&self, session: SessionId) -> Result<Duration> {
        let time_left = match &*self.0.current.lock() {
            Some(current) if current.id == session => current
                .lease_until
                .saturating_duration_since(Instant::now()),
            _ => return Err(lease_expired()),
        };
        Ok(time_left.saturating_sub(clock_skew::extend_for_skew(self.0.config.late_request)))
    }

    fn discard(&self, session: SessionId) {
        let mut current = self.0.current.lock();
        if current.as_ref().is_some_and(|open| open.id == session) {
            *current = None;
        }
    }
}

impl Inner {
    /// Stops using the current session, if there is one, and returns the request that closes it.
    fn end_session(&self) -> Option<BoxFuture<'static, ()>> {
        let mut session = self.current.lock().take()?;
        let context = self.context(session.requests.begin(session.id));
        let metadata = Arc::clone(&self.config.metadata);
        Some(Box::pin(async move {
            // Best effort: the session expires anyway, so do not wait long for an unavailable service.
            let closing = metadata.propose(&context, &Command::CloseSession);
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
        }))
    }

    fn context(&self, id: RequestId) -> RequestContext {
        let config = &self.config;
        RequestContext {
            cluster: config.identity.cluster,
            incarnation: config.identity.incarnation,
            group: 0,
            id,
            deadline: config.request_timeout,
            principal: config.principal.clone(),
            now: config.clock.now(),
            small_budget: false,
        }
    }
}

impl Drop for Inner {
    /// Closes the session of a client that was dropped with all of its files, streams and calls.
    fn drop(&mut self) {
        if let Some(close) = self.end_session() {
            self.config.tasks.required(close);
        }
    }
}

/// Renews `session` every `interval` until the session ends or the client is dropped.
async fn keep_alive(sessions: Weak<Inner>, session: SessionId, interval: Duration) {
    let mut delay = interval;
    loop {
        tokio::time::sleep(delay).await;
        delay = interval;
        let Some(sessions) = sessions.upgrade().map(Sessions) else {
            return;
        };
        if sessions.current() != Some(session) {
            return;
        }
        if let Err(error) = sessions.renew(session).await {
            tracing::debug!(%session, %error, "failed to renew the session");
            let current = sessions.0.current.lock();
            if current.as_ref().is_some_and(|open| open.uses_locks) {
                delay = interval.min(RENEWAL_BACKOFF);
            }
        }
    }
}

fn session_expired() -> FsError {
    FsError::new(
        ErrorKind::Unknown,
        "this client's session expired while it waited for a response, and the change may have \
         been applied; check its result before retrying",
    )
}

fn lease_expired() -> FsError {
    FsError::new(
        ErrorKind::Unknown,
        "this client lost contact with the metadata service until its lease expired, and \
         recovery now determines the outcome; check the result before retrying",
    )
}

#[cfg(test)]
mod tests;
