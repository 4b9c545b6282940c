//! The connection pool for one block node, with reconnect backoff.
//!
//! Connections are multiplexed, so a few are enough. A new one is opened when all existing ones are
//! busy. Requests with the same lane share a connection, so that their responses arrive in the
//! order in which they are consumed.
//!
//! A node that is unreachable, or that uses an incompatible protocol version, is not retried until
//! a backoff expires, which doubles with each failure. Only one caller connects at a time. The
//! others use an existing connection, or wait if there is none.

use std::sync::Arc;
use std::time::Duration;

use arustio_frames::BufferPool;
use arustio_types::{Backoff, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::auth::NodeAuth;
use super::connection::{ConnectError, Connection, NodeEndpoint};
use crate::metadata::ClusterIdentity;

/// The error message for a connection attempt that timed out.
const CONNECT_TIMEOUT_MESSAGE: &str = "the connection attempt timed out";
/// The maximum number of connections to one node. Each connection receives and checksums data on
/// one CPU core.
const MAX_CONNECTIONS_PER_NODE: usize = 4;
/// Another connection is opened once every connection has this many requests in flight.
const TARGET_REQUESTS_PER_CONNECTION: usize = 2;
const RECONNECT_BACKOFF: Backoff = Backoff {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(60),
};

#[derive(Debug)]
pub(super) struct Pool {
    place: NodeEndpoint,
    cluster: ClusterIdentity,
    buffers: BufferPool,
    auth: NodeAuth,
    state: Mutex<State>,
    connecting: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    open: Vec<PooledConnection>,
    failures: u32,
    /// The end of the reconnect backoff, and the error that caused it.
    backoff: Option<(Instant, String)>,
}

/// An open connection in the pool, with a number (`lane`) that is unique within the pool. Each
/// sequential read is mapped to one such number, so that all its requests use the same connection.
#[derive(Debug)]
struct PooledConnection {
    lane: u32,
    connection: Arc<Connection>,
}

/// Maps a request's lane (the ID of its sequential stream) to the number of the pooled connection
/// that serves it.
fn connection_slot(lane: u32) -> u32 {
    lane % MAX_CONNECTIONS_PER_NODE as u32
}

/// The pool's decision on how to serve a request.
enum Choice {
    Use(Arc<Connection>),
    /// Open a new connection. If that is not possible, fall back to the existing connection given
    /// here, if any.
    Open(Option<Arc<Connection>>),
    Backoff(String),
}

impl Pool {
    pub(super) fn new(
        endpoint: NodeEndpoint,
        cluster: ClusterIdentity,
        buffers: BufferPool,
        auth: NodeAuth,
    ) -> Self {
        Self {
            place: endpoint,
            cluster,
            buffers,
            auth,
            state: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// Returns a connection to `node`, opening one if needed, or the reason why none is available.
    /// Requests with the same `lane` (the ID of a sequential stream) share a connection. Cancel
    /// safe.
    pub(super) async fn connection(
        &self,
        node: NodeId,
        lane: Option<u32>,
        deadline: Instant,
    ) -> Result<Arc<Connection>, String> {
        let _connect_guard = match self.choose(lane) {
            Choice::Use(connection) => return Ok(connection),
            Choice::Backoff(reason) => return Err(reason),
            Choice::Open(Some(fallback)) => match self.connecting.try_lock() {
                Ok(guard) => guard,
                Err(_) => return Ok(fallback),
            },
            Choice::Open(None) => {
                let guard = tokio::time::timeout_at(deadline, self.connecting.lock()).await;
                guard.map_err(|_| CONNECT_TIMEOUT_MESSAGE.to_owned())?
            }
        };
        // Check again: another caller may have connected or failed while this one waited for the
        // lock.
        match self.choose(lane) {
            Choice::Use(connection) => Ok(connection),
            Choice::Backoff(reason) => Err(reason),
            Choice::Open(fallback) => self.open(node, lane, deadline, fallback).await,
        }
    }

    fn choose(&self, lane: Option<u32>) -> Choice {
        let mut state = self.state.lock();
        state.open.retain(|open| open.connection.is_open());
        let now = Instant::now();
        let backoff = state.backoff.as_ref().filter(|(backoff, _)| now < *backoff);
        let open = &state.open;
        let own_lane = lane.map(connection_slot);
        if let Some(pooled) = open.iter().find(|open| Some(open.lane) == own_lane) {
            return Choice::Use(Arc::clone(&pooled.connection));
        }
        let least_loaded = open
            .iter()
            .min_by_key(|open| open.connection.in_flight_count());
        let least_loaded = least_loaded.map(|open| Arc::clone(&open.connection));
        match least_loaded {
            Some(least_loaded) if open.len() >= MAX_CONNECTIONS_PER_NODE || backoff.is_some() => {
                Choice::Use(least_loaded)
            }
            Some(least_loaded)
                if lane.is_none()
                    && least_loaded.in_flight_count() < TARGET_REQUESTS_PER_CONNECTION =>
            {
                Choice::Use(least_loaded)
            }
            Some(least_loaded) => Choice::Open(Some(least_loaded)),
            None => match backoff {
                Some((_, reason)) => Choice::Backoff(reason.clone()),
                None => Choice::Open(None),
            },
        }
    }

    async fn open(
        &self,
        node: NodeId,
        lane: Option<u32>,
        deadline: Instant,
        fallback: Option<Arc<Connection>>,
    ) -> Result<Arc<Connection>, String> {
        let opening = Connection::open(&self.place, node, self.cluster, &self.buffers, &self.auth);
        let opened = tokio::time::timeout_at(deadline, opening).await;
        let timed_out = |_| ConnectError::Unreachable(CONNECT_TIMEOUT_MESSAGE.to_owned());
        match opened.map_err(timed_out).and_then(|opened| opened) {
            Ok(connection) => {
                let connection = Arc::new(connection);
                let mut state = self.state.lock();
                state.failures = 0;
                state.backoff = None;
                let lane = lane.map_or_else(|| state.free_lane(), connection_slot);
                state.open.push(PooledConnection {
                    lane,
                    connection: Arc::clone(&connection),
                });
                Ok(connection)
            }
            Err(reason) => {
                let endpoint = &self.place;
                tracing::debug!(%endpoint, ?reason, "failed to connect to a block node");
                let reason = self.state.lock().record_failure(reason, Instant::now());
                fallback.ok_or(reason)
            }
        }
    }
}

impl State {
    fn free_lane(&self) -> u32 {
        let taken = |lane: &u32| self.open.iter().any(|open| open.lane == *lane);
        (0..).find(|lane| !taken(lane)).unwrap_or_default()
    }

    /// Records a failed connection attempt and starts the backoff. Returns the error message.
    fn record_failure(&mut self, reason: ConnectError, now: Instant) -> String {
        let (delay, reason) = match reason {
            ConnectError::Unreachable(reason) | ConnectError::Denied(reason) => {
                (RECONNECT_BACKOFF.delay(self.failures), reason)
            }
            // The version only changes when the node is replaced, so use the maximum backoff.
            ConnectError::IncompatibleVersion(reason) => (RECONNECT_BACKOFF.max, reason),
        };
        self.failures = self.failures.saturating_add(1);
        self.backoff = Some((now + delay, reason.clone()));
        reason
    }
}
