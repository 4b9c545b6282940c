//! The connections to one node, and when not to try.
//!
//! A connection carries many requests, so a few are enough; another one is opened when
//! all that there are have work. Requests of one lane share one, so that their answers come
//! in the order in which they are used. A node that cannot be reached, or that speaks another
//! version, is not tried again for a pause that doubles with each failure. One caller
//! at a time connects; the others use what there is, or wait for the first.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_proto::frame::io::BufferPool;
use arustio_types::{Backoff, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::connection::{Connection, NoConnection, Place};
use crate::metadata::ClusterIdentity;

/// Why a connection that took too long was not made.
const SILENT: &str = "it does not answer";
/// Connections to one node: one reads and sums on one processor.
const MOST: usize = 4;
/// Requests of one connection before another one is opened.
const ENOUGH: usize = 2;
const PAUSES: Backoff = Backoff {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(60),
};

#[derive(Debug)]
pub(super) struct Pool {
    place: Place,
    cluster: ClusterIdentity,
    buffers: BufferPool,
    token_file: Option<PathBuf>,
    state: Mutex<State>,
    connecting: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    open: Vec<Open>,
    failures: u32,
    /// Until when not to try, and why.
    pause: Option<(Instant, String)>,
}

/// A connection, and the lane of those that are answered on it one after the other. No two
/// have the same.
#[derive(Debug)]
struct Open {
    lane: u32,
    connection: Arc<Connection>,
}

/// Which of the connections serves a lane.
fn lane_of(lane: u32) -> u32 {
    lane % MOST as u32
}

/// What the state says at a moment.
enum Choice {
    Use(Arc<Connection>),
    /// This one if nobody can open another.
    Open(Option<Arc<Connection>>),
    Pause(String),
}

impl Pool {
    pub(super) fn new(
        place: Place,
        cluster: ClusterIdentity,
        buffers: BufferPool,
        token_file: Option<PathBuf>,
    ) -> Self {
        Self {
            place,
            cluster,
            buffers,
            token_file,
            state: Mutex::default(),
            connecting: tokio::sync::Mutex::default(),
        }
    }

    /// A connection, or why there is none. Safe to drop.
    pub(super) async fn connection(
        &self,
        node: NodeId,
        lane: Option<u32>,
        until: Instant,
    ) -> Result<Arc<Connection>, String> {
        let _turn = match self.choose(lane) {
            Choice::Use(connection) => return Ok(connection),
            Choice::Pause(why) => return Err(why),
            Choice::Open(Some(other)) => match self.connecting.try_lock() {
                Ok(turn) => turn,
                Err(_) => return Ok(other),
            },
            Choice::Open(None) => {
                let turn = tokio::time::timeout_at(until, self.connecting.lock()).await;
                turn.map_err(|_| SILENT.to_owned())?
            }
        };
        // Somebody may have connected, or failed to, meanwhile.
        match self.choose(lane) {
            Choice::Use(connection) => Ok(connection),
            Choice::Pause(why) => Err(why),
            Choice::Open(other) => self.open(node, lane, until, other).await,
        }
    }

    fn choose(&self, lane: Option<u32>) -> Choice {
        let mut state = self.state.lock();
        state.open.retain(|open| open.connection.is_open());
        let now = Instant::now();
        let pause = state.pause.as_ref().filter(|(pause, _)| now < *pause);
        let open = &state.open;
        let own = lane.map(lane_of);
        if let Some(own) = open.iter().find(|open| Some(open.lane) == own) {
            return Choice::Use(Arc::clone(&own.connection));
        }
        let least = open.iter().min_by_key(|open| open.connection.load());
        let least = least.map(|open| Arc::clone(&open.connection));
        match least {
            Some(least) if open.len() >= MOST || pause.is_some() => Choice::Use(least),
            Some(least) if lane.is_none() && least.load() < ENOUGH => Choice::Use(least),
            Some(least) => Choice::Open(Some(least)),
            None => match pause {
                Some((_, why)) => Choice::Pause(why.clone()),
                None => Choice::Open(None),
            },
        }
    }

    async fn open(
        &self,
        node: NodeId,
        lane: Option<u32>,
        until: Instant,
        other: Option<Arc<Connection>>,
    ) -> Result<Arc<Connection>, String> {
        let opening = Connection::open(
            &self.place,
            node,
            self.cluster,
            &self.buffers,
            self.token_file.as_deref(),
        );
        let opened = tokio::time::timeout_at(until, opening).await;
        let late = |_| NoConnection::Unreachable(SILENT.to_owned());
        match opened.map_err(late).and_then(|opened| opened) {
            Ok(connection) => {
                let connection = Arc::new(connection);
                let mut state = self.state.lock();
                state.failures = 0;
                state.pause = None;
                let lane = lane.map_or_else(|| state.free_lane(), lane_of);
                state.open.push(Open {
                    lane,
                    connection: Arc::clone(&connection),
                });
                Ok(connection)
            }
            Err(why) => {
                let place = &self.place;
                tracing::debug!(%place, ?why, "a block node cannot be reached");
                let why = self.state.lock().failed(why, Instant::now());
                other.ok_or(why)
            }
        }
    }
}

impl State {
    fn free_lane(&self) -> u32 {
        let taken = |lane: &u32| self.open.iter().any(|open| open.lane == *lane);
        (0..).find(|lane| !taken(lane)).unwrap_or_default()
    }

    /// Begins a pause, and says why.
    fn failed(&mut self, why: NoConnection, now: Instant) -> String {
        let (pause, why) = match why {
            NoConnection::Unreachable(why) => (PAUSES.delay(self.failures), why),
            // It changes when the node is replaced.
            NoConnection::OtherVersion(why) => (PAUSES.max, why),
        };
        self.failures = self.failures.saturating_add(1);
        self.pause = Some((now + pause, why.clone()));
        why
    }
}
