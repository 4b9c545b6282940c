//! Tracks a connection's in-flight reads so that the peer can cancel them.
//!
//! A read is registered when it starts and removed once its response is queued. Cancelling it
//! aborts the work, drops the response frames that have not started sending, and releases the fill
//! leases in the response. The leases are released even if the response was already sent, because
//! the client has abandoned the read and will not use them.
//!
//! A single lock is held while a response is queued, so that no response can race past a `Cancel`.
//! The sender's lock is acquired inside it.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use arustio_block::LeaseId;
use arustio_frames::FrameSender;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::request::Reply;
use crate::metrics::TrafficMetrics;

/// Number of recent responses whose fill leases (rights to fetch a missing range from the store)
/// are remembered, so that a `Cancel` can release them. A small number suffices, because a `Cancel`
/// follows its read closely.
const MAX_TRACKED_GRANTS: usize = 64;

/// The in-flight reads of one connection.
#[derive(Debug)]
pub(super) struct RunningReads {
    sender: Arc<FrameSender>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    reads: HashMap<u64, CancellationToken>,
    /// The fill leases (rights to fetch a missing range from the store) granted by recent
    /// responses, by request ID, oldest first.
    granted: VecDeque<(u64, Vec<LeaseId>)>,
}

impl State {
    fn record_grant(&mut self, request: u64, leases: Vec<LeaseId>) {
        if leases.is_empty() {
            return;
        }
        if self.granted.len() >= MAX_TRACKED_GRANTS {
            self.granted.pop_front();
        }
        self.granted.push_back((request, leases));
    }

    fn take_grant(&mut self, request: u64) -> Vec<LeaseId> {
        let found = self.granted.iter().position(|(id, _)| *id == request);
        let found = found.and_then(|index| self.granted.remove(index));
        found.map(|(_, leases)| leases).unwrap_or_default()
    }
}

impl RunningReads {
    /// Creates an empty registry of in-flight reads for the connection that `sender` writes to.
    pub(super) fn new(sender: Arc<FrameSender>) -> Arc<Self> {
        Arc::new(Self {
            sender,
            state: Mutex::default(),
        })
    }

    /// Registers a read. The peer chooses request IDs; if it reuses one, a `Cancel` applies to the
    /// later read.
    pub(super) fn register(self: &Arc<Self>, request: u64) -> ReadGuard {
        let cancellation = CancellationToken::new();
        let token = cancellation.clone();
        self.state.lock().reads.insert(request, token);
        ReadGuard {
            running: Arc::clone(self),
            request,
            cancellation,
        }
    }

    /// Cancels the read with this request ID. Returns the fill leases (rights to fetch a missing
    /// range from the store) that its response granted, which the caller must release.
    pub(super) fn cancel(&self, request: u64) -> Vec<LeaseId> {
        let mut state = self.state.lock();
        if let Some(read) = state.reads.remove(&request) {
            read.cancel();
        }
        self.sender.cancel_read(request);
        state.take_grant(request)
    }
}

/// The registration of an in-flight read. Unregisters it on drop.
#[derive(Debug)]
pub(super) struct ReadGuard {
    running: Arc<RunningReads>,
    request: u64,
    cancellation: CancellationToken,
}

impl ReadGuard {
    /// Returns whether the peer has cancelled this read.
    pub(super) fn is_cancelled(&self) -> bool {
        self.cancellation.is_cancelled()
    }

    /// Runs `work` and returns its output, or `None` if the read is cancelled first.
    pub(super) async fn run_until_cancelled<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.cancellation.run_until_cancelled(work).await
    }

    /// Queues the read's response and records the fill leases (rights to fetch a missing range from
    /// the store) that it grants. If the read was cancelled, sends nothing and returns the leases,
    /// which the caller must release.
    #[must_use]
    pub(super) fn respond(
        self,
        reply: Reply,
        leases: Vec<LeaseId>,
        traffic: &TrafficMetrics,
    ) -> Vec<LeaseId> {
        let mut state = self.running.state.lock();
        if self.is_cancelled() {
            return leases;
        }
        state.record_grant(self.request, leases);
        // Sending only fails if the peer has disconnected.
        let _ = reply.send(&self.running.sender, traffic);
        Vec::new()
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        if !self.is_cancelled() {
            self.running.state.lock().reads.remove(&self.request);
        }
    }
}
