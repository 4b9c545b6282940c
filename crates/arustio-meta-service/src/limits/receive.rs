//! The Tower layer that limits the memory and time that gRPC requests can consume.
//!
//! Tonic buffers a message until its last byte arrives, and has no timeout for that. This layer
//! counts bytes as they arrive, rather than by their declared length. Once started, a message must
//! also arrive at a minimum rate.
//!
//! A user's request counts against that user's [`UserLimits`] until its response has been sent.
//! Anonymous peers share one budget for incomplete messages, and so do callers with system
//! authority, whose streams may be idle between messages.

use std::future::{Future as _, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_service::auth::caller::Caller;
use arustio_transport::fair_share::{Share, SharePermit, UserClass, UserKey};
use arustio_types::ErrorKind;
use arustio_types::access::{Authority, Permissions};
use arustio_types::meta::command::Principal;
use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Either};
use http::{HeaderMap, Request, Response};
use http_body::{Body as _, Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, TryAcquireError};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::identity::admission::Admission;
use crate::limits::incoming::ConnectionInfo;
use crate::limits::users::{PortLimits, UnsentResponses, UserLimits, over_limit};
use crate::rpc_table::{self, Rpc, max_request_bytes};

/// Maximum total size of partially received messages from callers with system authority, in bytes.
const MAX_BUFFERED_BYTES: u64 = 256 << 20;
/// Maximum total size of partially received messages from anonymous peers, in bytes. They can only
/// request to join.
const MAX_ANONYMOUS_BUFFERED_BYTES: u64 = 4 << 20;
/// The size up to which a message is accepted even if a limit is reached, in bytes. It needs less
/// memory than its stream does. Joins, heartbeats and most other requests are this small.
const SMALL_MESSAGE_BYTES: u64 = 4 << 10;
/// The memory that a header takes in addition to its name and value, in bytes.
const HEADER_OVERHEAD_BYTES: usize = 128;
/// Time allowed for receiving a message of any length. Large messages get additional time.
const BASE_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum transfer rate, which determines the additional time allowed for a large message.
const MIN_BYTES_PER_SECOND: u64 = 256 << 10;
/// Length of the gRPC message prefix: a compression flag and a 4-byte length.
const PREFIX_LEN: usize = 5;

/// A Tower layer that limits the memory and time that each request may use.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveLimitLayer(Arc<Limits>);

#[derive(Debug)]
struct Limits {
    admission: Option<Arc<Admission>>,
    anonymous: Share,
    /// Metadata servers and the holder of the local token.
    system: Share,
    /// All other callers, also if a follower has forwarded the request.
    users: PortLimits,
}

impl ReceiveLimitLayer {
    /// Creates the layer. `admission` provides the permissions of users.
    pub(crate) fn new(admission: Option<Arc<Admission>>) -> Self {
        Self(Arc::new(Limits {
            admission,
            anonymous: Share::new(MAX_ANONYMOUS_BUFFERED_BYTES),
            system: Share::new(MAX_BUFFERED_BYTES),
            users: PortLimits::default(),
        }))
    }
}

impl Limits {
    /// Returns the limits of `caller`, and counts a new connection against them.
    fn user(
        self: &Arc<Self>,
        caller: &Caller,
        connection: Option<&ConnectionInfo>,
    ) -> Arc<UserLimits> {
        let principal = &caller.principal;
        // A member's connection is authenticated by its handshake, so it never belongs to a user.
        let new_connection = connection.filter(|it| !it.authentication.is_complete());
        if new_connection.is_none()
            && let Some(user) = self
                .users
                .find(&UserKey::new(principal.authority, &principal.user))
        {
            return user;
        }
        let (key, class) = self.classify(principal);
        let user = self.users.of(&key, class);
        if let Some(connection) = new_connection
            && connection.user.set(Arc::clone(&user)).is_ok()
        {
            connection.authentication.complete_as(&key, class);
            // The connection owns this task, because closing it cancels its token.
            tokio::spawn(Arc::clone(self).watch(connection.clone(), principal.clone(), key));
        }
        user
    }

    fn classify(&self, principal: &Principal) -> (UserKey, UserClass) {
        let own = UserKey::new(principal.authority, &principal.user);
        if principal.user.is_empty() {
            return (own, UserClass::Reserved);
        }
        let admission = self.admission.as_ref();
        match admission.and_then(|it| it.authenticator.local_permissions(principal)) {
            Some(Permissions::Admin) => (own, UserClass::Reserved),
            Some(none) if none == Permissions::NONE => {
                (UserKey::WITHOUT_GRANTS, UserClass::Ordinary)
            }
            _ => (own, UserClass::Ordinary),
        }
    }

    /// Closes a connection that counts under `key` when it leaves a response unread, or when its
    /// user loses all access. Blocking a user then frees everything that the user holds.
    async fn watch(
        self: Arc<Self>,
        connection: ConnectionInfo,
        principal: Principal,
        key: UserKey,
    ) {
        let keeps_access = || key == UserKey::WITHOUT_GRANTS || self.classify(&principal).0 == key;
        let watch = async { while connection.unsent.are_sent_in_time().await && keeps_access() {} };
        connection.close.run_until_cancelled(watch).await;
        connection.close.cancel();
    }

    fn reject(&self, status: Status) -> Response<Body> {
        if let Some(admission) = &self.admission {
            let kind = Failure::from(&status).kind;
            admission.metrics.count_request("user_limits", Some(kind));
        }
        status.into_http()
    }
}

impl<S> Layer<S> for ReceiveLimitLayer {
    type Service = ReceiveLimitService<S>;

    fn layer(&self, inner: S) -> ReceiveLimitService<S> {
        let limits = Arc::clone(&self.0);
        ReceiveLimitService { inner, limits }
    }
}

/// A service that limits the memory and time that each request may use.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveLimitService<S> {
    inner: S,
    limits: Arc<Limits>,
}

impl<S> Service<Request<Body>> for ReceiveLimitService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: std::fmt::Display,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (head, body) = request.into_parts();
        let connection = head.extensions.get::<ConnectionInfo>();
        let caller = head.extensions.get::<Caller>();
        let caller = caller.filter(|caller| !caller.is_anonymous());
        let body = match caller.zip(rpc_table::find(head.uri.path())) {
            None => LimitedBody {
                anonymous_permit: connection
                    .map(|it| Arc::clone(&it.anonymous_requests).try_acquire_owned()),
                ..LimitedBody::new(body, self.limits.anonymous.clone())
            },
            Some((caller, _)) if caller.principal.authority == Authority::System => {
                if let Some(connection) = connection {
                    connection.authentication.complete();
                }
                LimitedBody {
                    is_stream: true,
                    ..LimitedBody::new(body, self.limits.system.clone())
                }
            }
            Some((caller, rpc)) => {
                let user = self.limits.user(caller, connection);
                let limits = Arc::clone(&self.limits);
                // `poll_ready` was called on `self.inner`, so use that service and not its clone.
                let clone = self.inner.clone();
                let inner = std::mem::replace(&mut self.inner, clone);
                let request = Request::from_parts(head, body);
                return Either::Right(Box::pin(async move {
                    let response = serve_user(inner, user, rpc, request).await;
                    Ok(response.unwrap_or_else(|status| limits.reject(status)))
                }));
            }
        };
        Either::Left(self.inner.call(Request::from_parts(head, Body::new(body))))
    }
}

/// Passes a request with one message to `inner`, within the limits of `user`.
async fn serve_user<S>(
    mut inner: S,
    user: Arc<UserLimits>,
    rpc: &Rpc,
    request: Request<Body>,
) -> Result<Response<Body>, Status>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: std::fmt::Display,
{
    let slot = user.requests.try_acquire(1);
    let slot = slot.ok_or_else(|| over_limit("requests"))?;
    let (mut head, body) = request.into_parts();
    // Copy the path, because the URI keeps the much larger buffers alive in which it has arrived.
    head.uri = (head.uri.path().parse()).map_err(|_| Status::unimplemented("invalid path"))?;
    let _headers = reserve(
        &user.request_bytes,
        header_bytes(&head.headers),
        "request bytes",
    )?;
    // Read the body before any wait. Until then, HTTP/2 buffers it outside of all limits.
    let mut body = LimitedBody::new(body, user.request_bytes.clone());
    let message = body
        .read_message(max_request_bytes(rpc.name) as u64)
        .await?;
    let connection = head.extensions.get::<ConnectionInfo>();
    let unsent = connection.map(|it| Arc::clone(&it.unsent));
    head.extensions.insert(Arc::clone(&user));
    let request = Request::from_parts(head, Body::new(axum::body::Body::from(message)));
    let owner = Arc::clone(&user);
    let work = Box::pin(async move {
        let failed = |error: S::Error| Status::internal(error.to_string());
        let response = inner.call(request).await.map_err(failed)?;
        // Only administrators receive streams.
        if rpc.streams {
            return Ok(response);
        }
        count_response(response, slot, owner, unsent).await
    });
    // Commands have their own queue. `Hello` is trivial, and a new client does not wait long for it.
    let is_exempt = rpc.name.ends_with("/Propose") || rpc.name.ends_with("/Hello");
    if is_exempt || user.class == UserClass::Reserved {
        return work.await;
    }
    user.run_on_own_threads(work).await
}

fn header_bytes(headers: &HeaderMap) -> u64 {
    let sizes = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    (sizes.sum::<usize>() + headers.len() * HEADER_OVERHEAD_BYTES) as u64
}

/// Reserves `bytes` of `share`, unless they are few. The largest amounts count as half of the share,
/// so that they do not need an idle user.
fn reserve(share: &Share, bytes: u64, what: &str) -> Result<Option<SharePermit>, Failure> {
    if bytes <= SMALL_MESSAGE_BYTES {
        return Ok(None);
    }
    let permit = share.try_acquire(bytes.min(share.capacity() / 2));
    permit.map(Some).ok_or_else(|| over_limit(what))
}

/// Encodes the message of `response`, and attaches its permits to it. HTTP/2 keeps that buffer until
/// the client reads it, which can be long after the body has ended.
async fn count_response(
    response: Response<Body>,
    slot: SharePermit,
    user: Arc<UserLimits>,
    unsent: Option<Arc<UnsentResponses>>,
) -> Result<Response<Body>, Status> {
    let (head, mut rest) = response.into_parts();
    let mut first = poll_fn(|cx| Pin::new(&mut rest).poll_frame(cx))
        .await
        .transpose()?;
    if let Some(data) = first.as_mut().and_then(Frame::data_mut) {
        let memory = reserve(&user.response_bytes, data.len() as u64, "response bytes");
        *data = Bytes::from_owner(CountedMessage {
            _memory: memory.map_err(Failure::undecided)?,
            _slot: slot,
            _user: user,
            _marker: unsent.map(|unsent| unsent.track()),
            bytes: std::mem::take(data),
        });
    }
    Ok(Response::from_parts(
        head,
        Body::new(StartedBody { first, rest }),
    ))
}

#[derive(derive_more::AsRef)]
struct CountedMessage {
    #[as_ref([u8])]
    bytes: Bytes,
    _memory: Option<SharePermit>,
    _slot: SharePermit,
    _user: Arc<UserLimits>,
    _marker: Option<Arc<()>>,
}

/// A body whose first frame has already been polled.
struct StartedBody {
    first: Option<Frame<Bytes>>,
    rest: Body,
}

impl http_body::Body for StartedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(Ok(first))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.rest.is_end_stream()
    }
}

/// A gRPC request body that enforces the memory and time limits on each of its messages.
#[derive(Debug)]
struct LimitedBody {
    body: Body,
    message: PartialMessage,
    budget: Share,
    /// Whether the body can have several messages.
    is_stream: bool,
    /// The total bytes of `permits`.
    counted: u64,
    permits: Vec<SharePermit>,
    /// When the current wait for data started, and its timeout. `None` while not waiting.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
    /// For an anonymous caller, one of its connection's permits. The request fails if none was left.
    anonymous_permit: Option<Result<OwnedSemaphorePermit, TryAcquireError>>,
}

impl LimitedBody {
    fn new(body: Body, budget: Share) -> Self {
        Self {
            body,
            message: PartialMessage::default(),
            budget,
            is_stream: false,
            counted: 0,
            permits: Vec::new(),
            waiting: None,
            anonymous_permit: None,
        }
    }

    /// Reads the whole body, which counts until `self` is dropped. Stops early if its message exceeds
    /// `max_bytes`, and leaves that error to the decoder.
    async fn read_message(&mut self, max_bytes: u64) -> Result<Bytes, Status> {
        // Copy the data, because a small frame can keep a much larger receive buffer alive.
        let mut message = BytesMut::new();
        while self
            .message
            .length()
            .is_none_or(|length| length <= max_bytes)
            && let Some(frame) = poll_fn(|cx| Pin::new(&mut *self).poll_frame(cx)).await
        {
            message.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok(message.freeze())
    }

    fn update_usage(&mut self, buffered: u64) -> Result<(), Status> {
        if buffered < self.counted {
            self.permits.clear();
            self.counted = 0;
        }
        if let Some(permit) = reserve(&self.budget, buffered - self.counted, "request bytes")? {
            self.permits.push(permit);
            self.counted = buffered;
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
            if this.is_stream && this.message.received == 0 {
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
            if this.is_stream {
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
