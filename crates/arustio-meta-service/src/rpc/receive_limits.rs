//! Limits the memory and time that partially received gRPC messages can consume.
//!
//! Tonic buffers a message until its last byte arrives, and has no timeout for that. This layer
//! counts the bytes of incomplete messages as they arrive, rather than by their declared length,
//! against a per-connection limit and a [`Budget`]. Anonymous peers, users and servers have separate
//! budgets, so none of them can block another. Once started, a message must also arrive at a
//! minimum rate.
//!
//! A server's stream may be idle between messages. Other callers send only unary requests. Tonic
//! holds those until their body ends, so they count as incomplete from their headers until then.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_service::auth::caller::Caller;
use arustio_types::ErrorKind;
use arustio_types::access::Authority;
use bytes::Bytes;
use http::Request;
use http_body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, TryAcquireError};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::rpc::incoming::{BufferedBytes, ConnectionInfo};

/// Maximum total size of partially received messages from users, and from servers, in bytes.
const MAX_BUFFERED_BYTES: u64 = 256 << 20;
/// Maximum total size of partially received messages from anonymous peers, in bytes. They can only
/// request to join.
const MAX_ANONYMOUS_BUFFERED_BYTES: u64 = 4 << 20;
/// The size up to which a message is accepted even if a limit is reached, in bytes. It needs less
/// memory than its stream does. Joins, heartbeats and most other requests are this small.
const SMALL_MESSAGE_BYTES: u64 = 4 << 10;
/// Maximum total size of partially received messages on one connection, in bytes.
const MAX_BUFFERED_BYTES_PER_CONNECTION: u64 = MAX_BUFFERED_BYTES / 8;
/// Time allowed for receiving a message of any length. Large messages get additional time.
const BASE_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum transfer rate, which determines the additional time allowed for a large message.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
/// Length of the gRPC message prefix: a compression flag and a 4-byte length.
const PREFIX_LEN: usize = 5;

/// A Tower layer that limits the memory and time that each partially received gRPC message may use.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReceiveLimitLayer {
    anonymous: BufferedBytes,
    /// Users and block nodes, also if a follower has forwarded the request.
    users: BufferedBytes,
    /// Metadata servers and the holder of the local token.
    system: BufferedBytes,
}

impl ReceiveLimitLayer {
    fn budget(&self, caller: Option<&Caller>) -> Budget {
        let caller = caller.filter(|caller| !caller.is_anonymous());
        let authority = caller.map(|caller| caller.principal.authority);
        let (used, max_bytes) = match authority {
            None => (&self.anonymous, MAX_ANONYMOUS_BUFFERED_BYTES),
            Some(Authority::System) => (&self.system, MAX_BUFFERED_BYTES),
            Some(
                Authority::User
                | Authority::Oidc
                | Authority::S3Key
                | Authority::BlockNode
                | Authority::S3Endpoint,
            ) => (&self.users, MAX_BUFFERED_BYTES),
        };
        Budget {
            used: used.clone(),
            max_bytes,
            has_streams: authority == Some(Authority::System),
        }
    }
}

/// The limit that all callers of one kind share.
#[derive(Debug)]
struct Budget {
    used: BufferedBytes,
    max_bytes: u64,
    /// Whether these callers can send several messages in one request.
    has_streams: bool,
}

impl<S> Layer<S> for ReceiveLimitLayer {
    type Service = ReceiveLimitService<S>;

    fn layer(&self, inner: S) -> ReceiveLimitService<S> {
        let limits = self.clone();
        ReceiveLimitService { inner, limits }
    }
}

/// A service that limits the memory and time that each partially received gRPC message may use.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveLimitService<S> {
    inner: S,
    limits: ReceiveLimitLayer,
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for ReceiveLimitService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let info = request.extensions().get::<ConnectionInfo>();
        let connection = info.map(|info| info.buffered.clone()).unwrap_or_default();
        let caller = request.extensions().get::<Caller>();
        let total = self.limits.budget(caller);
        let is_anonymous = caller.is_none_or(Caller::is_anonymous);
        if let Some(info) = info.filter(|_| !is_anonymous) {
            info.authentication.complete();
        }
        let anonymous_permit = info
            .filter(|_| is_anonymous)
            .map(|info| Arc::clone(&info.anonymous_requests).try_acquire_owned());
        self.inner.call(request.map(|body| {
            let mut body = LimitedBody::new(body, total, connection);
            body.anonymous_permit = anonymous_permit;
            Body::new(body)
        }))
    }
}

/// A gRPC request body that enforces the memory and time limits on each of its messages.
#[derive(Debug)]
struct LimitedBody {
    body: Body,
    message: PartialMessage,
    total: Budget,
    connection: BufferedBytes,
    /// The number of this body's bytes that currently count against the per-connection and
    /// server-wide buffer limits.
    counted: u64,
    /// When the current wait for data started, and its timeout. `None` while not waiting.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
    /// For an anonymous caller, one of its connection's permits. The request fails if none was left.
    anonymous_permit: Option<Result<OwnedSemaphorePermit, TryAcquireError>>,
}

impl LimitedBody {
    fn new(body: Body, total: Budget, connection: BufferedBytes) -> Self {
        Self {
            body,
            message: PartialMessage::default(),
            total,
            connection,
            counted: 0,
            waiting: None,
            anonymous_permit: None,
        }
    }

    fn update_usage(&mut self, buffered: u64) -> Result<(), Status> {
        let over_connection_limit =
            self.connection
                .update(self.counted, buffered, MAX_BUFFERED_BYTES_PER_CONNECTION);
        let over_total_limit = self
            .total
            .used
            .update(self.counted, buffered, self.total.max_bytes);
        self.counted = buffered;
        if buffered > SMALL_MESSAGE_BYTES && (over_connection_limit || over_total_limit) {
            let message = "the server's buffer for partially received requests is full; retry later or \
                 reduce concurrency";
            return Err(Failure::new(ErrorKind::Unavailable, message).into());
        }
        Ok(())
    }
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if matches!(this.anonymous_permit, Some(Err(_))) {
            let message = "too many anonymous requests on this connection; send one at a time";
            return Poll::Ready(Some(Err(
                Failure::new(ErrorKind::Unavailable, message).into()
            )));
        }
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            if this.total.has_streams && this.message.received == 0 {
                return Poll::Pending;
            }
            let time_left = this.message.time_left();
            // Only time spent waiting for the peer counts, so a slow handler cannot cause a
            // timeout.
            let start_timer = || (Instant::now(), Box::pin(sleep(time_left)));
            ready!(
                this.waiting
                    .get_or_insert_with(start_timer)
                    .1
                    .as_mut()
                    .poll(cx)
            );
            let message = "timed out waiting for the rest of the request message";
            return Poll::Ready(Some(Err(Failure::new(ErrorKind::Timeout, message).into())));
        };
        if let Some((since, _)) = this.waiting.take() {
            this.message.waited += since.elapsed();
        }
        let data = frame
            .as_ref()
            .and_then(|frame| frame.as_ref().ok()?.data_ref());
        if let Some(data) = data {
            if this.total.has_streams {
                this.message.advance(data);
            } else {
                this.message.extend(data);
            }
            this.update_usage(this.message.received)?;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LimitedBody {
    fn drop(&mut self) {
        // Releasing bytes cannot exceed a limit.
        let _ = self.update_usage(0);
    }
}

/// Tracks how much of a stream's current message has been received.
#[derive(Debug, Default)]
struct PartialMessage {
    prefix: [u8; PREFIX_LEN],
    /// Bytes received so far, including the prefix. 0 between messages.
    received: u64,
    /// Total time spent waiting for this message's data.
    waited: Duration,
}

impl PartialMessage {
    /// Returns the message length without the prefix, or `None` until the prefix is complete.
    fn length(&self) -> Option<u64> {
        let [_, length @ ..] = self.prefix;
        (self.received >= PREFIX_LEN as u64).then(|| u32::from_be_bytes(length).into())
    }

    /// Counts `data` as part of the current message, even if it exceeds the message's length.
    fn extend(&mut self, data: &[u8]) {
        let missing = self.prefix.iter_mut().skip(self.received as usize);
        for (slot, byte) in missing.zip(data) {
            *slot = *byte;
        }
        self.received += data.len() as u64;
    }

    /// Counts `data`, and starts a new message whenever one is complete.
    fn advance(&mut self, mut data: &[u8]) {
        while let Some((first, rest)) = data.split_first() {
            let Some(length) = self.length() else {
                // The index is less than `PREFIX_LEN`, so the cast is lossless.
                if let Some(slot) = self.prefix.get_mut(self.received as usize) {
                    *slot = *first;
                }
                self.received += 1;
                data = rest;
                if self.length() == Some(0) {
                    *self = Self::default();
                }
                continue;
            };
            let missing = length + PREFIX_LEN as u64 - self.received;
            let taken = missing.min(data.len() as u64);
            self.received += taken;
            data = data.get(taken as usize..).unwrap_or_default();
            if taken == missing {
                *self = Self::default();
            }
        }
    }

    /// Returns how much longer to wait for the rest of the message.
    fn time_left(&self) -> Duration {
        let extra_time =
            Duration::from_secs(self.length().unwrap_or_default() / MIN_BYTES_PER_SECOND);
        (BASE_MESSAGE_TIMEOUT + extra_time).saturating_sub(self.waited)
    }
}

#[cfg(test)]
mod tests;
