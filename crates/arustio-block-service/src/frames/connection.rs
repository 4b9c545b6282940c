//! A single frame connection: handshake, request loop and shutdown.
//!
//! The reading task also applies backpressure. It stops reading while too many response bytes are
//! queued or too many requests are in progress, which eventually blocks the peer's sends. A
//! protocol violation gets an error response where possible, is logged once, and closes the
//! connection. A peer that simply disconnects is only logged at debug level.

mod lookahead;
mod memfd_write;
mod read_many;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arustio_block::{FillHolder, LeaseEndReason, SealedMemfd};
use arustio_frames::{FrameReceiver, FrameSender, ReceivedFds, ReceivedPayload, WriteHalf};
use arustio_proto::failure::Failure;
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::{Flags, FrameError, FrameOperation, HEADER_LEN, Header, Status};
use arustio_service::net::connection_limit::Authentication;
use arustio_transport::fair_share::SharePermit;
use arustio_types::{ClusterId, ErrorKind};
use bytes::Bytes;
use lookahead::{Lookahead, Request};
use tokio::io::AsyncRead;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::access::{Authorization, Link};
use super::fd_sharing::SharedBlocks;
use super::fill;
use super::load::load;
use super::request::{self, Reply};
use super::running::{ReadGuard, RunningReads};
use super::{Endpoint, Occupancy, Peer};
use crate::metrics::{OpenConnection, TrafficMetrics};
use crate::resources::ByteBudget;
use crate::user_limits::UserLimits;

/// Time that a new connection has to complete the `Hello` handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for in-flight responses to be sent when a connection closes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of requests processed concurrently on one connection. Further requests wait.
const MAX_CONCURRENT_REQUESTS: usize = 64;
/// Maximum number of reads per connection that can wait for another client to fetch their data from
/// the store into the cache. A waiting read holds no resources, and a client sends at most one for
/// each of its readers that has missed the cache.
const MAX_FILL_WAITERS: usize = 256;
/// Retry delay suggested to a writer when the memory budget for incoming block data is exhausted,
/// in milliseconds.
const RETRY_AFTER_MILLIS: u32 = 50;

/// The reason why a connection ended without a clean close by the peer.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProtocolError {
    /// The peer disconnected, or stalled while sending or receiving.
    #[error("the peer disconnected: {0}")]
    Disconnected(#[from] io::Error),
    /// The peer sent a malformed frame.
    #[error("{0}")]
    Protocol(#[from] FrameError),
    /// The peer sent a frame or descriptor that is not valid in the current state.
    #[error("{0}")]
    UnexpectedFrame(&'static str),
}

/// Serves one connection until the peer disconnects, violates the protocol, or the server stops.
pub(super) async fn serve<R: AsyncRead + Unpin + Send>(
    endpoint: Arc<Endpoint>,
    read: R,
    write: WriteHalf,
    peer: Peer,
    occupancy: Occupancy,
    stop: CancellationToken,
) {
    let sender = FrameSender::new(write);
    let sender = Arc::new(if peer.link.is_local() {
        sender.without_sendfile()
    } else {
        sender
    });
    let sending = Arc::clone(&sender);
    let stall_timeout = endpoint.config.stall_timeout;
    let _sender = AbortOnDropHandle::new(tokio::spawn(
        async move { sending.run(stall_timeout).await },
    ));
    let holder = endpoint.last_holder_id.fetch_add(1, Ordering::Relaxed) + 1;
    let running = RunningReads::new(Arc::clone(&sender));
    let authorization = Arc::new(Authorization::anonymous(peer.link));
    let (user, class) = authorization.user();
    let mut connection = Connection {
        limits: endpoint.limits.of(&user, class),
        permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
        read_budget: ByteBudget::new(endpoint.config.window),
        receiver: FrameReceiver::new(read, endpoint.buffers.clone()),
        endpoint,
        sender,
        tasks: JoinSet::new(),
        running,
        lookahead: Lookahead::default(),
        descriptors: peer.descriptors,
        shared_blocks: peer.shared_blocks,
        link: peer.link,
        occupancy,
        authentication: peer.authentication,
        authorization,
        fill_waiter_permits: Arc::new(Semaphore::new(MAX_FILL_WAITERS)),
        closed: CancellationToken::new(),
        holder: FillHolder {
            connection: holder,
            user: None,
        },
        may_hold_leases: false,
        traffic: peer.traffic,
    };
    let _opened: OpenConnection = connection.traffic.track_connection();
    let peer = &peer.name;
    match connection.run(&stop).await {
        Ok(()) => tracing::debug!(peer, "frame connection closed"),
        Err(ProtocolError::Disconnected(error)) => {
            tracing::debug!(peer, "frame peer disconnected: {error}")
        }
        // Any host can cause this error, so a higher level would let it flood the log.
        Err(error) if !connection.authentication.is_complete() => {
            tracing::debug!(peer, "a frame handshake failed: {error}")
        }
        Err(error) => tracing::warn!(
            peer,
            "closed a frame connection after a protocol error: {error}"
        ),
    }
    connection.shut_down().await;
}

struct Connection<R> {
    endpoint: Arc<Endpoint>,
    receiver: FrameReceiver<R>,
    sender: Arc<FrameSender>,
    /// Tasks of the requests that run concurrently with the read loop.
    tasks: JoinSet<()>,
    /// The in-flight reads, tracked so that the peer can cancel them.
    running: Arc<RunningReads>,
    /// Requests that were read early while looking for `Cancel` frames.
    lookahead: Lookahead,
    /// File descriptors received with requests.
    descriptors: ReceivedFds,
    permits: Arc<Semaphore>,
    /// Limits the bytes of this connection's disk reads that are in progress or queued for sending.
    read_budget: ByteBudget,
    /// The cached blocks that are protected from eviction because the peer holds their file
    /// descriptors. `None` if the peer may not receive descriptors.
    shared_blocks: Option<Arc<SharedBlocks>>,
    link: Link,
    occupancy: Occupancy,
    authentication: Arc<Authentication>,
    /// What the peer may do. Each `Hello` with a valid token replaces it.
    authorization: Arc<Authorization>,
    /// The limits that this connection shares with the others of the user who opened it.
    limits: Arc<UserLimits>,
    /// Limits the number of reads that wait for another client to fetch their data from the store
    /// into the cache.
    fill_waiter_permits: Arc<Semaphore>,
    /// Cancelled when the connection closes, to abort reads that are waiting for another client to
    /// fill the cache.
    closed: CancellationToken,
    /// The ID under which this connection holds fill leases (rights to fetch missing ranges from
    /// the store into the cache).
    holder: FillHolder,
    may_hold_leases: bool,
    /// Traffic metrics for this connection's transport.
    traffic: TrafficMetrics,
}

impl<R: AsyncRead + Unpin + Send> Connection<R> {
    async fn run(&mut self, stop: &CancellationToken) -> Result<(), ProtocolError> {
        let accepted = tokio::select! {
            accepted = timeout(HANDSHAKE_TIMEOUT, self.handshake()) => accepted,
            () = stop.cancelled() => return Ok(()),
        };
        let timed_out = |_| ProtocolError::Disconnected(io::ErrorKind::TimedOut.into());
        if !accepted.map_err(timed_out)?? {
            return Ok(());
        }
        loop {
            while self.tasks.try_join_next().is_some() {}
            let next = tokio::select! {
                next = self.next_request() => next?,
                () = stop.cancelled() => return Ok(()),
            };
            let Some(request) = next else {
                return Ok(());
            };
            tokio::select! {
                taken = self.request(request) => taken?,
                () = stop.cancelled() => return Ok(()),
            }
        }
    }

    /// Closes the connection. In-flight requests get `DRAIN_TIMEOUT` to finish and are then
    /// aborted.
    async fn shut_down(mut self) {
        self.closed.cancel();
        self.release_leases();
        let drain = async {
            while self.tasks.join_next().await.is_some() {}
            self.sender.wait_for_capacity(1).await;
            self.sender.finish();
            // Closing a socket with unread input resets it, which can discard the last responses.
            self.receiver.discard_until_eof().await;
        };
        // Responses that the peer has not read by the deadline are dropped.
        let _ = timeout(DRAIN_TIMEOUT, drain).await;
        self.sender.close();
        // Release leases again below: a task may have been granted one during the drain.
        self.tasks.shutdown().await;
        self.release_leases();
    }

    /// Releases all fill leases (rights to fetch missing ranges from the store) held by this
    /// connection, so that other clients can fetch those ranges.
    fn release_leases(&self) {
        if self.may_hold_leases {
            self.endpoint.fills.abandon(self.holder);
        }
    }

    /// Waits for space in the send window, then returns the next request. Returns `None` if the
    /// peer closed the connection or was idle for too long.
    async fn next_request(&mut self) -> Result<Option<Request>, ProtocolError> {
        let window = self.endpoint.config.window.get();
        let window = usize::try_from(window).unwrap_or(usize::MAX);
        let sender = Arc::clone(&self.sender);
        self.wait_processing_cancels(sender.wait_for_capacity(window))
            .await;
        if self.sender.is_closed() {
            return Err(ProtocolError::Disconnected(
                io::ErrorKind::BrokenPipe.into(),
            ));
        }
        let next = loop {
            if let Some(next) = self.lookahead.next() {
                break next;
            }
            match self.next_header().await {
                Some(bytes) => self.enqueue_header(bytes).await,
                None => return Ok(None),
            }
        };
        if let Err(ProtocolError::Protocol(error)) = &next
            && let Some((header, message)) = error.to_response()
        {
            self.send_frame(&header, message.into())?;
        }
        next
    }

    /// Reads the next frame header, or returns `None` after the idle timeout.
    ///
    /// The timeout does not apply to a peer that holds shared descriptors, since it reads from them
    /// without sending requests.
    async fn next_header(&mut self) -> Option<io::Result<Option<[u8; HEADER_LEN]>>> {
        let idle = self.endpoint.config.idle_timeout;
        let mut header = pin!(self.receiver.header());
        loop {
            if let Ok(bytes) = timeout(idle, &mut header).await {
                return Some(bytes);
            }
            if self
                .shared_blocks
                .as_ref()
                .is_none_or(|shared_blocks| shared_blocks.is_empty())
            {
                return None;
            }
        }
    }

    /// Performs the handshake, which requires the first frame to be a `Hello`. Returns `false` if
    /// the peer disconnected without sending one or was rejected.
    async fn handshake(&mut self) -> Result<bool, ProtocolError> {
        match self.next_request().await? {
            None => Ok(false),
            Some(Request { header, .. }) if header.operation == FrameOperation::Hello => {
                self.hello(&header).await
            }
            Some(Request { header, .. }) => {
                self.reject(
                    &header,
                    ErrorKind::InvalidArgument,
                    "the first frame must be a Hello",
                )?;
                Err(ProtocolError::UnexpectedFrame(
                    "the peer's first frame was not a Hello",
                ))
            }
        }
    }

    async fn hello(&mut self, header: &Header) -> Result<bool, ProtocolError> {
        let payload = self.read_payload(header).await?;
        if payload.crc32c != header.payload_crc32c {
            return Err(FrameError::ChecksumMismatch.into());
        }
        let client_hello = Hello::decode(&payload.bytes)?;
        let verified = Authorization::from_token(&self.endpoint, self.link, &client_hello.token);
        let authorization = match verified.await {
            Ok(authorization) => authorization,
            Err(denial) => {
                self.reject(header, denial.kind, &denial.message)?;
                return Ok(false);
            }
        };
        let (cluster, incarnation) = (self.endpoint.cluster)();
        let unknown = ClusterId::default();
        if cluster != client_hello.cluster && cluster != unknown && client_hello.cluster != unknown
        {
            let message = "this node belongs to another cluster";
            self.reject(header, ErrorKind::Conflict, message)?;
            return Ok(false);
        }
        if !self.authentication.is_complete()
            && !self.admit(header, &client_hello, &authorization)?
        {
            return Ok(false);
        }
        self.authorization = Arc::new(authorization);
        // A peer with no protocol version in common detects that from this response and
        // disconnects.
        let server_hello = Hello {
            features: if self.accepts_memfds() {
                body::FILES
            } else {
                0
            },
            cluster,
            incarnation,
            node: self.endpoint.identity.node.lock().unwrap_or_default(),
            instance: self.endpoint.identity.instance,
            ..Hello::default()
        };
        let payload = server_hello.encode();
        let response = Header::response(FrameOperation::Hello, header.request_id, Status::Ok)
            .with_payload(&payload);
        self.send_frame(&response, payload.into())?;
        Ok(true)
    }

    /// Applies the connection limit to a new connection. Returns `false` after rejecting it.
    fn admit(
        &mut self,
        header: &Header,
        hello: &Hello,
        authorization: &Authorization,
    ) -> Result<bool, ProtocolError> {
        let is_spare = hello.features & body::SPARE != 0;
        let has_capacity = match self.occupancy {
            Occupancy::Low => true,
            Occupancy::High => !is_spare,
            Occupancy::Full => false,
        };
        let (user, class) = authorization.user();
        if has_capacity && self.authentication.complete_as(&user, class) {
            self.limits = self.endpoint.limits.of(&user, class);
            return Ok(true);
        }
        if !is_spare {
            self.endpoint.overload.rejected_connections.record();
        }
        let message = body::encode_text(&format!(
            "the node is at its limit of {} connections, of which one host may use half and one \
             user 7/8; raise its file descriptor limit or frames.connections",
            self.endpoint.connection_limit
        ));
        let busy = request::busy(header, request::RETRY_AFTER_MILLIS).with_payload(&message);
        self.send_frame(&busy, message.into())?;
        Ok(false)
    }

    fn ping(&self, header: &Header) -> Result<(), ProtocolError> {
        if header.offset == body::PING_AFTER_SLOW_REQUEST {
            self.endpoint.overload.slow_requests.record();
        }
        let mut response = Header::response(FrameOperation::Ping, header.request_id, Status::Ok);
        response.offset = self.endpoint.uploaded_bytes.load(Ordering::Relaxed);
        response.length = self.endpoint.limits.dequeued_bytes();
        self.send_frame(&response, Bytes::new())
    }

    async fn request(&mut self, request: Request) -> Result<(), ProtocolError> {
        let header = request.header;
        self.limits.pace(&header).await;
        if header.flags.unsupported() != Flags::NONE {
            let message = format!(
                "unsupported flags {:#06x}",
                header.flags.unsupported().bits()
            );
            return self.unsupported(&header, &message).await;
        }
        if let Err(denial) = self.authorization.check(&self.endpoint, &header) {
            self.skip(&header).await?;
            return self.reject(&header, denial.kind, &denial.message);
        }
        if matches!(
            header.operation,
            FrameOperation::Read | FrameOperation::Pass
        ) {
            self.authorization
                .audit_read(&self.endpoint, header.content);
        }
        if header.flags.has(Flags::IN_FILE) {
            return self.write_from_memfd(request).await;
        }
        match header.operation {
            FrameOperation::Read if fill::is_lease_request(&header) => {
                self.read_or_lease(header).await
            }
            FrameOperation::Read => self.read(header).await,
            FrameOperation::ReadMany => self.read_many(header).await,
            FrameOperation::Stat => {
                let (payload, memory) = self.read_counted_payload(&header).await?;
                let endpoint = Arc::clone(&self.endpoint);
                let authorization = Arc::clone(&self.authorization);
                let work = async move {
                    let reply = request::stat(&endpoint, &authorization, &header, &payload).await?;
                    Ok(reply.holding(memory))
                };
                self.spawn_scan(header, work).await
            }
            FrameOperation::Load => {
                let (payload, memory) = self.read_counted_payload(&header).await?;
                let endpoint = Arc::clone(&self.endpoint);
                let authorization = Arc::clone(&self.authorization);
                let limits = Arc::clone(&self.limits);
                let work = async move {
                    let reply = load(
                        &endpoint,
                        &limits.send_budget,
                        &authorization,
                        &header,
                        payload,
                    )
                    .await?;
                    Ok(reply.holding(memory))
                };
                self.spawn_request(header, Box::pin(work)).await
            }
            FrameOperation::Remove => {
                let endpoint = Arc::clone(&self.endpoint);
                let authorization = Arc::clone(&self.authorization);
                let work = async move { request::remove(&endpoint, &authorization, &header).await };
                self.spawn_scan(header, work).await
            }
            FrameOperation::Ping => self.ping(&header),
            FrameOperation::Hello => self.hello(&header).await.map(drop),
            FrameOperation::Pass => self.pass(header).await,
            FrameOperation::Release => {
                let released = self
                    .shared_blocks
                    .as_ref()
                    .map(|shared_blocks| shared_blocks.release(header.offset));
                let mut response =
                    Header::response(FrameOperation::Release, header.request_id, Status::Ok);
                response.length = released.unwrap_or(0);
                self.send_frame(&response, Bytes::new())
            }
            FrameOperation::Fill if header.payload_length == 0 => {
                let response = fill::update_lease(&self.endpoint, &header);
                let reply =
                    response.unwrap_or_else(|failure| Reply::from_failure(&header, &failure));
                reply
                    .send(&self.sender, &self.traffic)
                    .map_err(disconnected)
            }
            FrameOperation::Write | FrameOperation::Fill => self.write(header).await,
            // Already handled by `enqueue_header` when the frame was read.
            FrameOperation::Cancel => Ok(()),
        }
    }

    async fn read(&mut self, header: Header) -> Result<(), ProtocolError> {
        let started = Instant::now();
        if let Some(reply) = request::try_read_memory(&self.endpoint, &header) {
            let metrics = &self.endpoint.metrics;
            let name = header.operation.name();
            metrics.record_request(name, reply.error_kind(), started.elapsed());
            return reply
                .send(&self.sender, &self.traffic)
                .map_err(disconnected);
        }
        let read_guard = self.running.register(header.request_id);
        // Reserve from this connection's budget for bytes read from disk but not yet sent.
        let read_budget = self.read_budget.clone();
        let permits_held = self
            .wait_processing_cancels(read_budget.acquire(request::max_response_len(&header)))
            .await;
        let permits_held = permits_held.into_iter().collect();
        let endpoint = Arc::clone(&self.endpoint);
        let limits = Arc::clone(&self.limits);
        let work = async move {
            request::read(&endpoint, &limits.send_budget, &header, permits_held).await
        };
        self.spawn_cancellable_request(header, Some(read_guard), work)
            .await
    }

    /// Handles a `Read` with `WANT_FILL`, whose client offers to fetch uncached data from the
    /// store. The read may wait for another client's fetch, so it has a separate concurrency limit
    /// and cannot block other requests.
    async fn read_or_lease(&mut self, header: Header) -> Result<(), ProtocolError> {
        let Ok(permit) = Arc::clone(&self.fill_waiter_permits).try_acquire_owned() else {
            return self.send_frame(
                &request::busy(&header, request::RETRY_AFTER_MILLIS),
                Bytes::new(),
            );
        };
        self.may_hold_leases = true;
        let endpoint = Arc::clone(&self.endpoint);
        let read_budget = self.read_budget.clone();
        let closed = self.closed.clone();
        let holder = FillHolder {
            user: self.limits.fill_user,
            ..self.holder
        };
        let traffic = self.traffic.clone();
        let read_guard = self.running.register(header.request_id);
        let limits = Arc::clone(&self.limits);
        let user_permit = self
            .wait_processing_cancels(limits.requests.acquire(1))
            .await;
        self.tasks.spawn(async move {
            let _user_permit = user_permit;
            let budgets = [&read_budget, &limits.send_budget];
            let work = fill::read_or_lease(&endpoint, budgets, &header, holder);
            let work = read_guard.run_until_cancelled(closed.run_until_cancelled(work));
            let Some(Some(result)) = work.await else {
                return;
            };
            let rejected = |failure| (Reply::from_failure(&header, &failure), Vec::new());
            let (reply, leases) = result.unwrap_or_else(rejected);
            endpoint
                .metrics
                .count_request("frame_want", reply.error_kind());
            for lease in read_guard.respond(reply, leases, &traffic) {
                endpoint.fills.end(lease, LeaseEndReason::Released);
            }
            drop(permit);
        });
        Ok(())
    }

    async fn pass(&mut self, header: Header) -> Result<(), ProtocolError> {
        let Some(shared_blocks) = self.shared_blocks.clone() else {
            let message = "descriptors are only shared over the UNIX socket, with the user that \
                         the server runs as";
            return self.unsupported(&header, message).await;
        };
        let endpoint = Arc::clone(&self.endpoint);
        let work = async move { request::pass(&endpoint, &shared_blocks, &header).await };
        self.spawn_request(header, work).await
    }

    /// Handles a `Write` or a `Fill` (data that the client fetched from the store after a cache
    /// miss) whose data is in the frame payload.
    async fn write(&mut self, header: Header) -> Result<(), ProtocolError> {
        let Some((payload, permits_held)) = self.receive_write_payload(&header).await? else {
            memfd_write::end_lease(&self.endpoint, &header, LeaseEndReason::NoCapacity);
            return Ok(());
        };
        let endpoint = Arc::clone(&self.endpoint);
        let work = async move {
            let reply = store_payload(&endpoint, &header, payload.bytes, None).await;
            drop(permits_held);
            reply
        };
        self.spawn_request(header, work).await
    }

    /// Reads the payload of a write and returns it with its receive budget permits.
    ///
    /// Returns `None` after sending an error response if the range is invalid or the budget is
    /// exhausted.
    async fn receive_write_payload(
        &mut self,
        header: &Header,
    ) -> Result<Option<(ReceivedPayload, Vec<SharePermit>)>, ProtocolError> {
        let length = header.payload_length.into();
        if let Err(failure) = request::validate_range(header, length) {
            self.skip(header).await?;
            self.reject(header, failure.kind, &failure.message)?;
            return Ok(None);
        }
        // Cache writes never wait for memory; they get `Busy` instead. Bytes are counted as they
        // arrive, so a peer cannot reserve memory just by declaring a large payload.
        let budget = self.limits.receive_budget.clone();
        let mut permits_held = Vec::new();
        let reserve = |additional| {
            self.endpoint
                .uploaded_bytes
                .fetch_add(additional as u64, Ordering::Relaxed);
            let taken = budget.try_acquire(additional as u64);
            taken.map(|taken| permits_held.push(taken)).is_some()
        };
        let stall_timeout = self.endpoint.config.stall_timeout;
        let payload = self
            .receiver
            .payload_within(header, stall_timeout, reserve)
            .await?;
        let Some(payload) = payload else {
            self.send_frame(&request::busy(header, RETRY_AFTER_MILLIS), Bytes::new())?;
            return Ok(None);
        };
        self.traffic.record_received(length);
        Ok(Some((payload, permits_held)))
    }

    /// Runs a request in its own task, limited by the client's timeout, and sends the response.
    async fn spawn_request(
        &mut self,
        header: Header,
        work: impl Future<Output = Result<Reply, Failure>> + Send + 'static,
    ) -> Result<(), ProtocolError> {
        let work = request::time_limited(&header, work);
        self.spawn_cancellable_request(header, None, work).await
    }

    /// Like [`spawn_request`](Self::spawn_request), for a request that can visit many blocks.
    async fn spawn_scan(
        &mut self,
        header: Header,
        work: impl Future<Output = Result<Reply, Failure>> + Send + 'static,
    ) -> Result<(), ProtocolError> {
        let scans = self.limits.scans.clone();
        let work = Box::pin(request::time_limited(&header, work));
        let work = async move {
            let _scan = scans.acquire(1).await;
            work.await
        };
        self.spawn_cancellable_request(header, None, work).await
    }

    /// Runs a request in its own task. If `read_guard` is set, the peer can cancel the request.
    async fn spawn_cancellable_request(
        &mut self,
        header: Header,
        read_guard: Option<ReadGuard>,
        work: impl Future<Output = Result<Reply, Failure>> + Send + 'static,
    ) -> Result<(), ProtocolError> {
        let started = Instant::now();
        // A loader's job waits for the store, and must not delay the connection's cache hits.
        let permits = Arc::clone(match header.operation {
            FrameOperation::Load => &self.fill_waiter_permits,
            _ => &self.permits,
        });
        let Ok(permit) = self.wait_processing_cancels(permits.acquire_owned()).await else {
            return Err(ProtocolError::UnexpectedFrame("the connection is closing"));
        };
        let sender = Arc::clone(&self.sender);
        let metrics = self.endpoint.metrics.clone();
        let traffic = self.traffic.clone();
        // Writes count as bytes. They must not wait behind the reads that wait for their data.
        let is_write = matches!(
            header.operation,
            FrameOperation::Write | FrameOperation::Fill
        );
        let limits = Arc::clone(&self.limits);
        let user_permit = limits.requests.acquire((!is_write).into());
        let user_permit = self.wait_processing_cancels(user_permit).await;
        self.tasks.spawn(async move {
            let _user_permit = user_permit;
            let result = match &read_guard {
                Some(read_guard) => read_guard.run_until_cancelled(work).await,
                None => Some(work.await),
            };
            let Some(result) = result else {
                return;
            };
            let reply = result.unwrap_or_else(|failure| Reply::from_failure(&header, &failure));
            let name = header.operation.name();
            metrics.record_request(name, reply.error_kind(), started.elapsed());
            match read_guard {
                // The response grants no leases, so there are none to release.
                Some(read_guard) => drop(read_guard.respond(reply, Vec::new(), &traffic)),
                None => {
                    // Sending only fails if the peer has disconnected.
                    let _ = reply.send(&sender, &traffic);
                }
            }
            drop(permit);
        });
        Ok(())
    }

    /// Waits until the user may hold the payload of a request, and reads it.
    async fn read_counted_payload(
        &mut self,
        header: &Header,
    ) -> Result<(ReceivedPayload, SharePermit), ProtocolError> {
        let budget = &self.limits.payload_bytes;
        let memory = budget.acquire(header.payload_length.into()).await;
        Ok((self.read_payload(header).await?, memory))
    }

    /// Reads a payload whose length has been validated. Fails after the stall timeout.
    async fn read_payload(&mut self, header: &Header) -> Result<ReceivedPayload, ProtocolError> {
        let stall_timeout = self.endpoint.config.stall_timeout;
        with_stall_timeout(stall_timeout, self.receiver.payload(header)).await
    }

    async fn skip(&mut self, header: &Header) -> Result<(), ProtocolError> {
        let stall_timeout = self.endpoint.config.stall_timeout;
        with_stall_timeout(stall_timeout, self.receiver.skip(header)).await
    }

    async fn unsupported(&mut self, header: &Header, message: &str) -> Result<(), ProtocolError> {
        self.skip(header).await?;
        let message = body::encode_text(message);
        let response = Header::response(header.operation, header.request_id, Status::Unsupported);
        self.send_frame(&response.with_payload(&message), message.into())
    }

    fn reject(&self, header: &Header, kind: ErrorKind, message: &str) -> Result<(), ProtocolError> {
        let reply = Reply::from_failure(header, &Failure::new(kind, message));
        let name = header.operation.name();
        let metrics = &self.endpoint.metrics;
        metrics.record_request(name, reply.error_kind(), Duration::ZERO);
        reply
            .send(&self.sender, &self.traffic)
            .map_err(disconnected)
    }

    fn send_frame(&self, header: &Header, payload: Bytes) -> Result<(), ProtocolError> {
        self.traffic.record_response(header);
        let sent = self.sender.send(header, [payload], Vec::new());
        sent.map_err(disconnected)
    }
}

/// Awaits a read from the peer, and treats the peer as disconnected if it takes longer than
/// `stall_timeout`.
async fn with_stall_timeout<T>(
    stall_timeout: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, ProtocolError> {
    let timed_out = |_| io::Error::from(io::ErrorKind::TimedOut);
    Ok(timeout(stall_timeout, work).await.map_err(timed_out)??)
}

/// Stores the data of a `Write` or a `Fill` (data fetched from the store after a cache miss) in the
/// cache. `sealed` is the memfd that holds the data, if it was passed as a descriptor.
async fn store_payload(
    endpoint: &Endpoint,
    header: &Header,
    payload: Bytes,
    sealed: Option<SealedMemfd>,
) -> Result<Reply, Failure> {
    let write = request::to_block_write(header, payload, sealed)?;
    match header.operation {
        FrameOperation::Fill => fill::fill(endpoint, header, write).await,
        _ => request::write(endpoint, header, write).await,
    }
}

fn disconnected(broken: arustio_frames::SenderClosed) -> ProtocolError {
    ProtocolError::Disconnected(io::Error::new(io::ErrorKind::BrokenPipe, broken))
}
