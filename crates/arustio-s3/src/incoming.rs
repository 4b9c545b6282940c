//! The body of a request as it arrives on the connection, with a timeout for stalled clients.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http_body::Body as _;
use parking_lot::Mutex;
use s3s::{S3Result, s3_error};
use tokio::time::timeout;

/// A shared handle to a request body. The operation reads it, and the endpoint checks how far.
#[derive(Debug, Clone)]
pub(crate) struct IncomingBody {
    state: Arc<Mutex<State>>,
    idle_timeout: Duration,
}

#[derive(Debug)]
struct State {
    body: s3s::Body,
    received_bytes: u64,
    has_ended: bool,
}

impl IncomingBody {
    /// Wraps `body`. Reading it fails if no data arrives for `idle_timeout`.
    pub(crate) fn new(body: s3s::Body, idle_timeout: Duration) -> Self {
        let state = State {
            has_ended: body.is_end_stream(),
            received_bytes: 0,
            body,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            idle_timeout,
        }
    }

    /// Returns the next bytes, or `None` at the end of the body. Fails with `RequestTimeout`, or
    /// with `IncompleteBody` if the connection was closed.
    pub(crate) async fn next(&self) -> S3Result<Option<Bytes>> {
        if self.has_ended() {
            return Ok(None);
        }
        let next = poll_fn(|cx| self.state.lock().body.poll_next_unpin(cx));
        let Ok(next) = timeout(self.idle_timeout, next).await else {
            return Err(s3_error!(
                RequestTimeout,
                "no data of the request body arrived for {:?}",
                self.idle_timeout
            ));
        };
        let bytes = next.transpose().map_err(|error| {
            s3_error!(IncompleteBody, "cannot receive the request body: {error}")
        })?;
        let mut state = self.state.lock();
        state.has_ended = bytes.is_none();
        state.received_bytes += bytes.as_ref().map_or(0, Bytes::len) as u64;
        Ok(bytes)
    }

    /// Returns whether the body has been read to its end.
    pub(crate) fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Returns the number of bytes that have been read.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.state.lock().received_bytes
    }
}
