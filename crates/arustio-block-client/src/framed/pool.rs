//! The connections to one block node, and the supervision of the requests on them.
//!
//! Connections are multiplexed, so a serial reader needs only one. Concurrent requests open *spare*
//! connections in the background. Pings and lease renewals use a *control* connection, where they
//! do not queue behind block data. Both kinds are opened on demand and closed when idle.
//!
//! A node that is unreachable, that stalls, or that uses an incompatible protocol version is not
//! retried until a backoff expires. Connecting runs in its own task, so that a caller whose future
//! is dropped or not polled delays no other caller.
//!
//! A connection's locks are acquired inside the pool's lock.

use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::runtime::circuit_breaker::CircuitBreaker;
use arustio_proto::frame::{Flags, FrameOperation, Status};
use arustio_types::{Backoff, NodeId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{self, Instant};
use tokio_util::task::AbortOnDropHandle;

use super::connection::{
    ConnectError, Connection, Dialer, FrameRequest, FrameResponse, NodeEndpoint,
};
use super::watchdog::{
    MIN_PROGRESS_BYTES, NodeActivity, Progress, Stall, Verdict, Watchdog, check_interval,
    progress_window,
};
use crate::NodeError;

/// The bounds of the limit on connections that transfer data from one node. Each receives and
/// checksums data on one CPU core, at about 6 Gbit/s with TLS.
const MIN_DATA_SLOTS: usize = 4;
const MAX_DATA_SLOTS: usize = 16;
const CONTROL_SLOT: usize = MAX_DATA_SLOTS;
/// Another connection is opened once every connection has this many requests in flight.
const TARGET_REQUESTS_PER_CONNECTION: usize = 2;
/// A spare or control connection is closed after a whole period of this length without traffic.
/// Closing ends the fill leases that were granted on it, so this is much longer than a fill.
pub(super) const SPARE_IDLE_PERIOD: Duration = Duration::from_secs(30);
const RECONNECT_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(60),
};
/// How long a trickling node is avoided. It still completes handshakes and small requests, so those
/// do not show that it has recovered.
const TRICKLE_BACKOFF: Backoff = Backoff::constant(Duration::from_secs(30));

#[derive(Debug)]
pub(super) struct Pool {
    dialer: Dialer,
    state: Mutex<State>,
    /// Notified when a connection attempt ends.
    attempt_ended: Notify,
    /// See [`Progress::activity`]. No other lock is acquired inside this one.
    activity: Mutex<NodeActivity>,
}

#[derive(Debug, Default)]
struct State {
    slots: [Slot; MAX_DATA_SLOTS + 1],
    /// Its only target is the node.
    breaker: CircuitBreaker<(), String>,
    ping: Option<AbortOnDropHandle<()>>,
    /// The counters in the node's last ping response.
    reported_activity: Option<NodeActivity>,
}

#[derive(Debug, Default)]
struct Slot {
    connection: Option<Arc<Connection>>,
    /// Opens the connection, and later drops it when it is idle or closed.
    task: Option<AbortOnDropHandle<()>>,
    /// The earliest time for another attempt to open a spare or control connection.
    retry_at: Option<Instant>,
}

/// The kind of connection that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// The least loaded connection.
    Any,
    /// The connection of a sequential stream, whose responses should arrive in order.
    Lane(u32),
    Control,
}

impl Route {
    fn of(request: &FrameRequest) -> Self {
        let header = &request.header;
        let is_renewal = header.operation == FrameOperation::Fill
            && header.length == 0
            && header.status == Status::Ok;
        if is_renewal {
            Self::Control
        } else {
            request.lane.map_or(Self::Any, Self::Lane)
        }
    }
}

impl Pool {
    pub(super) fn new(dialer: Dialer) -> Self {
        Self {
            dialer,
            state: Mutex::default(),
            attempt_ended: Notify::new(),
            activity: Mutex::default(),
        }
    }

    /// Sends a request, and waits for as long as the node makes progress and is never silent for
    /// `timeout`. Retries once if the connection is lost, because all requests are idempotent.
    pub(super) async fn request(
        self: &Arc<Self>,
        node: NodeId,
        request: &FrameRequest,
        timeout: Duration,
    ) -> Result<FrameResponse, NodeError> {
        let mut cause = String::new();
        for _ in 0..2 {
            let connection = self.connection(node, Route::of(request), timeout).await?;
            let exchange = pin!(connection.request(request, progress_window(timeout)));
            match self.watch(node, Some(&connection), timeout, exchange).await {
                Ok((Ok(response), waited)) => {
                    if is_slow(request, waited, timeout) {
                        connection.report_slow_request();
                    }
                    return Ok(response);
                }
                Ok((Err(error), _)) => cause = error,
                Err(Stall::Connection) => {
                    cause = "the connection has stalled".to_owned();
                    connection.close(&cause);
                }
                Err(Stall::Trickling) => return Err(self.leave_trickling(timeout)),
                Err(Stall::Silent) => {
                    self.leave(
                        &format!("it has sent nothing for {timeout:?}"),
                        RECONNECT_BACKOFF,
                    );
                    return Err(NodeError::Timeout {
                        address: self.dialer.endpoint.to_string(),
                        after: timeout,
                    });
                }
            }
        }
        Err(self.unreachable(cause))
    }

    /// Returns a connection to `node`, opening one if needed. Cancel safe.
    pub(super) async fn connection(
        self: &Arc<Self>,
        node: NodeId,
        route: Route,
        timeout: Duration,
    ) -> Result<Arc<Connection>, NodeError> {
        let connecting = pin!(self.wait_for_connection(node, route, timeout));
        let cause = match self.watch(node, None, timeout, connecting).await {
            Ok((Ok(connection), _)) => return Ok(connection),
            Ok((Err(cause), _)) => cause,
            Err(stall) => {
                let cause = ConnectError::TimedOut.to_string();
                if stall != Stall::Connection {
                    self.leave(&cause, RECONNECT_BACKOFF);
                }
                cause
            }
        };
        Err(self.unreachable(cause))
    }

    /// Awaits `work` unless the node stalls. Also returns about how long it has waited.
    async fn watch<F: Future>(
        self: &Arc<Self>,
        node: NodeId,
        connection: Option<&Connection>,
        timeout: Duration,
        mut work: Pin<&mut F>,
    ) -> Result<(F::Output, Duration), Stall> {
        let progress = || Progress {
            node_bytes: self.dialer.received_bytes.load(Ordering::Relaxed),
            connection_bytes: connection.map_or(0, Connection::transferred_bytes),
            is_uploading: connection.is_some_and(Connection::is_uploading),
            activity: *self.activity.lock(),
        };
        let mut watchdog = Watchdog::new(timeout, progress());
        let mut waited = Duration::ZERO;
        loop {
            if let Ok(output) = time::timeout(check_interval(timeout), work.as_mut()).await {
                return Ok((output, waited));
            }
            waited += check_interval(timeout);
            match watchdog.check(progress()) {
                Verdict::Wait => {}
                Verdict::Ping => self.start_ping(node, timeout),
                Verdict::Abort(stall) => return Err(stall),
            }
        }
    }

    /// Pings the node in the background, unless another request has just done so.
    fn start_ping(self: &Arc<Self>, node: NodeId, timeout: Duration) {
        let mut state = self.state.lock();
        if state.ping.as_ref().is_some_and(|ping| !ping.is_finished()) {
            return;
        }
        // The handshake of a new connection serves as the first ping.
        let Ok(Some(connection)) = self.choose(&mut state, node, Route::Control, timeout) else {
            return;
        };
        let pool = Arc::downgrade(self);
        state.ping = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let next_ping = time::sleep(check_interval(timeout) / 2);
            let Ok(Ok(reported)) = time::timeout(timeout, connection.ping()).await else {
                return connection.close("the node did not respond to a ping");
            };
            if let Some(pool) = pool.upgrade() {
                let previous = pool.state.lock().reported_activity.replace(reported);
                pool.activity
                    .lock()
                    .add_increase(previous.unwrap_or(reported), reported);
            }
            next_ping.await;
        })));
    }

    async fn wait_for_connection(
        self: &Arc<Self>,
        node: NodeId,
        route: Route,
        timeout: Duration,
    ) -> Result<Arc<Connection>, String> {
        loop {
            let attempt_ended = self.attempt_ended.notified();
            let chosen = self.choose(&mut self.state.lock(), node, route, timeout)?;
            match chosen {
                Some(connection) => return Ok(connection),
                None => attempt_ended.await,
            }
        }
    }

    /// Returns the connection for `route`, or `None` if it is being opened. Starts opening one if
    /// that is needed or would spread the load.
    fn choose(
        self: &Arc<Self>,
        state: &mut State,
        node: NodeId,
        route: Route,
        timeout: Duration,
    ) -> Result<Option<Arc<Connection>>, String> {
        state.breaker.check(())?;
        for slot in &mut state.slots {
            if slot.connection.as_ref().is_some_and(|it| !it.is_open()) {
                *slot = Slot::default();
            }
        }
        let (connection, wanted) = state.select(route, Instant::now());
        if let Some(index) = wanted.filter(|index| state.slots[*index].task.is_none()) {
            let opener = Opener {
                pool: Arc::downgrade(self),
                index,
                is_spare: connection.is_some(),
            };
            let task = opener.run(self.dialer.clone(), node, progress_window(timeout));
            state.slots[index].task = Some(AbortOnDropHandle::new(tokio::spawn(Box::pin(task))));
        }
        Ok(connection)
    }

    fn leave_trickling(&self, timeout: Duration) -> NodeError {
        let cause = format!(
            "it has transferred less than {} KiB in {:?}",
            MIN_PROGRESS_BYTES >> 10,
            progress_window(timeout)
        );
        self.leave(&cause, TRICKLE_BACKOFF);
        self.unreachable(cause)
    }

    /// Fails all requests to the node with `reason`, and starts a backoff.
    fn leave(&self, reason: &str, backoff: Backoff) {
        let mut state = self.state.lock();
        state.breaker.record_failure((), reason.to_owned(), backoff);
        let slots = std::mem::take(&mut state.slots);
        drop(state);
        for connection in slots.into_iter().filter_map(|slot| slot.connection) {
            connection.close(reason);
        }
        self.attempt_ended.notify_waiters();
    }

    fn unreachable(&self, cause: String) -> NodeError {
        NodeError::Unreachable {
            address: self.dialer.endpoint.to_string(),
            cause,
        }
    }
}

impl State {
    fn data_connections(&self) -> impl Iterator<Item = &Arc<Connection>> {
        let slots = self.slots[..MAX_DATA_SLOTS].iter();
        slots.filter_map(|slot| slot.connection.as_ref())
    }

    /// Returns the connection to use now, and the slot that should have a connection.
    fn select(&self, route: Route, now: Instant) -> (Option<Arc<Connection>>, Option<usize>) {
        let may_open = |index: &usize| self.slots[*index].retry_at.is_none_or(|at| at <= now);
        if route == Route::Control && may_open(&CONTROL_SLOT) {
            let control = self.slots[CONTROL_SLOT].connection.clone();
            return (control, Some(CONTROL_SLOT));
        }
        let Some(first) = self.data_connections().next() else {
            return (None, Some(0));
        };
        let (connection, wanted) = if let Route::Lane(lane) = route {
            let index = lane as usize % data_slots();
            match &self.slots[index].connection {
                Some(own) if own.in_flight_count() > 0 => (own, None),
                _ if first.serves_only(lane) => (first, None),
                Some(own) => (own, None),
                None => (first, Some(index)),
            }
        } else {
            let least_loaded = self
                .data_connections()
                .min_by_key(|it| it.in_flight_count());
            let least_loaded = least_loaded.unwrap_or(first);
            let is_busy = least_loaded.in_flight_count() >= TARGET_REQUESTS_PER_CONNECTION;
            let free = (0..data_slots()).find(|index| self.slots[*index].connection.is_none());
            (least_loaded, free.filter(|_| is_busy))
        };
        (Some(Arc::clone(connection)), wanted.filter(may_open))
    }
}

/// The task of one slot.
struct Opener {
    pool: Weak<Pool>,
    index: usize,
    is_spare: bool,
}

impl Opener {
    async fn run(self, dialer: Dialer, node: NodeId, timeout: Duration) {
        let opened = time::timeout(timeout, dialer.open(node, self.is_spare)).await;
        self.install(opened.unwrap_or(Err(ConnectError::TimedOut)));
        let mut transferred = None;
        while let Some(bytes) = self.drop_if_unused(transferred) {
            transferred = Some(bytes);
            time::sleep(SPARE_IDLE_PERIOD).await;
        }
    }

    fn install(&self, opened: Result<Connection, ConnectError>) {
        let Some(pool) = self.pool.upgrade() else {
            return;
        };
        match opened {
            Ok(connection) => {
                let mut state = pool.state.lock();
                state.breaker.record_success(());
                state.slots[self.index].connection = Some(Arc::new(connection));
            }
            Err(error) => {
                let endpoint = &pool.dialer.endpoint;
                tracing::debug!(%endpoint, %error, "failed to connect to a block node");
                let delay = if self.is_spare {
                    SPARE_IDLE_PERIOD
                } else if self.index == CONTROL_SLOT {
                    RECONNECT_BACKOFF.initial
                } else {
                    let backoff = match error {
                        // The version only changes when the node is replaced.
                        ConnectError::IncompatibleVersion(_) => {
                            Backoff::constant(RECONNECT_BACKOFF.max)
                        }
                        _ => RECONNECT_BACKOFF,
                    };
                    return pool.leave(&error.to_string(), backoff);
                };
                pool.state.lock().slots[self.index] = Slot {
                    retry_at: Some(Instant::now() + delay),
                    ..Slot::default()
                };
            }
        }
        pool.attempt_ended.notify_waiters();
    }

    /// Drops the slot's connection if it is closed, or if it is not needed and its byte counter still
    /// equals `transferred`. Returns that counter if the connection is kept.
    fn drop_if_unused(&self, transferred: Option<u64>) -> Option<u64> {
        let pool = self.pool.upgrade()?;
        let mut state = pool.state.lock();
        let connection = state.slots[self.index].connection.as_ref()?;
        let bytes = connection.transferred_bytes();
        let first = state.data_connections().next();
        let is_first = first.is_some_and(|first| Arc::ptr_eq(first, connection));
        // Closing a UNIX connection would release the blocks that were shared over it.
        let shares_blocks =
            matches!(pool.dialer.endpoint, NodeEndpoint::Unix { .. }) && self.index != CONTROL_SLOT;
        let is_idle = transferred == Some(bytes) && connection.in_flight_count() == 0;
        if connection.is_open() && (is_first || shares_blocks || !is_idle) {
            return Some(bytes);
        }
        state.slots[self.index] = Slot::default();
        None
    }
}

/// Returns the limit on data connections to one node, which can occupy half of the runtime's threads.
fn data_slots() -> usize {
    let threads = Handle::current().metrics().num_workers();
    (threads / 2).clamp(MIN_DATA_SLOTS, MAX_DATA_SLOTS)
}

/// Returns whether a transfer took so long that the node should count it toward saturation.
fn is_slow(request: &FrameRequest, waited: Duration, timeout: Duration) -> bool {
    let header = &request.header;
    let is_transfer = matches!(
        header.operation,
        FrameOperation::Read
            | FrameOperation::ReadMany
            | FrameOperation::Write
            | FrameOperation::Fill
    );
    let long_poll = if header.flags.has(Flags::WANT_FILL) {
        Duration::from_millis(header.millis.into())
    } else {
        Duration::ZERO
    };
    is_transfer && waited.saturating_sub(long_poll) >= timeout / 2
}
