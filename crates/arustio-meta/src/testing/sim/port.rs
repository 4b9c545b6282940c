//! The channel between a simulated client and the simulation. A client is a future that submits one
//! request at a time, and the simulation polls it when the response is ready. There is no async
//! runtime and no real clock.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use arustio_types::meta::command::Principal;
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult};
use arustio_types::meta::{Outcome, Query, QueryResponse};
use arustio_types::{FsPath, InodeId, NodeId, UfsKey};

use super::store::{Object, Reply, Request};
use crate::error::StoreError;

/// A request from a client task to the simulation.
#[derive(Debug)]
pub(super) enum PortRequest {
    /// Sleep for this duration of virtual time.
    Sleep(Duration),
    /// Propose an encoded command through this member.
    Propose(NodeId, Vec<u8>),
    /// Run a linearizable query on this member, with this identity.
    Query(NodeId, Principal, Query),
    /// Acquire or release a sync lock on this member.
    SyncLock(NodeId, LockRequest),
    /// Make the leader start a transfer of its leadership.
    TransferLeadership,
    /// Write the object of this file as an external program would.
    WriteExternally(FsPath, UfsKey),
    /// Send a modifying request to the store.
    Store(Request),
    /// Fetch an object's metadata from the store.
    Head(UfsKey),
    /// List all objects in the store.
    List,
}

/// A request for the sync lock of a directory.
#[derive(Debug, Clone)]
pub(super) enum LockRequest {
    Acquire(InodeId),
    /// Releases the lock with this ticket.
    Release(u64, SyncCompletion),
}

/// The simulation's response to a `PortRequest`.
#[derive(Debug)]
pub(super) enum PortResponse {
    /// A sleep has finished, or the request timed out.
    Timeout,
    Proposed(Result<Outcome, StoreError>),
    Queried(Result<QueryResponse, StoreError>),
    SyncLock(Option<SyncLockResult>),
    StoreReply(Reply),
    Object(Option<Object>),
    Objects(Vec<(UfsKey, Object)>),
}

#[derive(Debug, Default)]
struct Slot {
    request: Option<PortRequest>,
    response: Option<PortResponse>,
}

/// A client task's end of its channel to the simulation.
#[derive(Debug, Clone, Default)]
pub(super) struct Port(Rc<RefCell<Slot>>);

impl Port {
    pub(super) async fn request(&self, request: PortRequest) -> PortResponse {
        self.0.borrow_mut().request = Some(request);
        poll_fn(|_| match self.0.borrow_mut().response.take() {
            Some(response) => Poll::Ready(response),
            None => Poll::Pending,
        })
        .await
    }
}

/// A running client future and its port (its channel to the simulation).
pub(super) struct Task {
    future: Option<Pin<Box<dyn Future<Output = ()>>>>,
    port: Port,
    /// Sequence number of the request that the task is waiting on. Responses to other requests are
    /// ignored.
    pub(super) sequence: u64,
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

impl Task {
    pub(super) fn new(port: Port, future: impl Future<Output = ()> + 'static) -> Self {
        Self {
            future: Some(Box::pin(future)),
            port,
            sequence: 0,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.future.is_none()
    }

    /// Drops the task's future without cleanup, simulating a client crash.
    pub(super) fn kill(&mut self) {
        self.future = None;
        self.sequence += 1;
    }

    /// Delivers `response`, polls the task, and returns its next request, or `None` if it has
    /// finished.
    pub(super) fn resume(&mut self, response: Option<PortResponse>) -> Option<PortRequest> {
        let future = self.future.as_mut()?;
        self.port.0.borrow_mut().response = response;
        let mut context = Context::from_waker(Waker::noop());
        if future.as_mut().poll(&mut context).is_ready() {
            self.future = None;
        }
        self.sequence += 1;
        self.port.0.borrow_mut().request.take()
    }
}
