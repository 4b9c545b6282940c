//! One multiplexed connection to a block node, and its in-flight requests.
//!
//! Each request is registered under its id before it is sent. A single reader task looks up the id
//! of each response frame and validates the header against the request before it allocates a
//! buffer. If a caller's future is dropped, its request is unregistered, and a read is canceled at
//! the node if the node supports that. Frames that still arrive for it are discarded.
//!
//! Any protocol violation closes the connection and fails all in-flight requests. A received file
//! descriptor is released to the node when it is dropped, whether or not a caller was still waiting
//! for it.

use std::collections::HashMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arustio_client_core::runtime::memory_budget::cgroup_limit;
use arustio_frames::{
    Buffer, BufferPool, FdReader, FrameReceiver, FrameSender, ReceivedFds, WriteHalf, split_tls,
};
use arustio_meta_client::ClusterIdentity;
use arustio_proto::frame::body::{self, Hello, Versions};
use arustio_proto::frame::{Flags, FrameOperation, Header, Status};
use arustio_transport::net;
use arustio_types::cluster::NodeInfo;
use arustio_types::token::BLOCK_NAME;
use arustio_types::{ErrorKind, NodeId};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tokio_util::task::AbortOnDropHandle;

use super::auth::{NodeAuth, NodeToken, check_socket_owner};
use super::memory_charge::may_pass_memfds;
use super::watchdog::NodeActivity;
use crate::tokens::{BlockToken, BlockTokens};
use crate::{BlockPart, PartSink};

/// The connection is closed if the node accepts no data for this long. It only frees the queue of
/// abandoned requests, because the pool detects a stall much earlier.
const SEND_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The delays before an interrupted handshake is retried. A node closes the oldest handshakes if
/// more than about a thousand clients connect concurrently.
const HANDSHAKE_RETRY_DELAYS: [Duration; 2] =
    [Duration::from_millis(100), Duration::from_millis(400)];
/// The number of bytes that may be queued for sending on one connection. Beyond it, callers wait
/// (backpressure).
const SEND_WINDOW_BYTES: usize = 16 << 20;

/// The address at which a block node serves the binary protocol for block data.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum NodeEndpoint {
    /// A TCP address, as `host:port`.
    Tcp(String),
    /// A UNIX socket on this host.
    Unix {
        path: String,
        /// The user who runs the node.
        owner: Option<u32>,
        /// The node's TCP address, after which its local token is named.
        frames: Option<String>,
    },
}

impl NodeEndpoint {
    /// Returns the UNIX socket of `node`, if it has one.
    pub(super) fn unix(node: &NodeInfo) -> Option<Self> {
        Some(Self::Unix {
            path: node.data.socket.clone()?,
            owner: node.data.socket_owner,
            frames: node.data.frames.clone(),
        })
    }
}

impl fmt::Display for NodeEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(endpoint) | Self::Unix { path: endpoint, .. } => f.write_str(endpoint),
        }
    }
}

/// A request to a block node, and how to handle its response.
#[derive(Clone)]
pub(super) struct FrameRequest {
    pub(super) header: Header,
    pub(super) payload: Vec<Bytes>,
    /// A file to pass instead of the payload. Only possible over a UNIX socket.
    pub(super) file: Option<Arc<File>>,
    /// For a read, the byte range of the block that the response may contain.
    pub(super) expected_range: Range<u64>,
    /// For a read, receives the parts as they arrive. With `None`, they are collected in the
    /// response.
    pub(super) sink: Option<PartSink>,
    /// The ID of the sequential stream that the request belongs to, if any. Requests with the same
    /// ID share a connection, so that their responses arrive in order.
    pub(super) lane: Option<u32>,
}

impl FrameRequest {
    pub(super) fn with_payload(header: Header, payload: Bytes) -> Self {
        let mut request = Self::new(header.with_payload(&payload));
        request.payload.push(payload);
        request
    }

    pub(super) fn new(header: Header) -> Self {
        Self {
            header,
            payload: Vec::new(),
            file: None,
            expected_range: 0..0,
            sink: None,
            lane: None,
        }
    }
}

/// A complete response from a block node.
#[derive(Debug)]
pub(super) struct FrameResponse {
    /// The header of the last frame (protocol message) of the response, which may consist of
    /// several.
    pub(super) header: Header,
    /// For a read, the verified data in ascending order, except the parts that were already passed
    /// to the request's callback (`sink`).
    pub(super) parts: Vec<BlockPart>,
    /// The number of bytes that were passed to the request's callback (`sink`) as they arrived.
    pub(super) streamed_bytes: u64,
    /// The payload of any response other than the parts of a `Read`, such as an error message or a
    /// list of leases. It must not be used if `corrupt` is set.
    pub(super) payload: Bytes,
    /// Whether block data failed checksum verification. If so, `parts` is empty.
    pub(super) corrupt: bool,
    /// The file descriptor that the node sent in response to a `Pass` request, which asks for a
    /// block as an open file.
    pub(super) received_file: Option<ReceivedFile>,
}

/// A file descriptor received from a node. Dropping it releases the block at the node.
#[derive(Debug)]
pub(super) struct ReceivedFile {
    pub(super) file: File,
    pub(super) release_guard: ReleaseGuard,
}

/// Sends a `Release` message to the node when dropped, so that the node can stop retaining a block
/// whose file descriptor it shared.
#[derive(Debug)]
pub(super) struct ReleaseGuard {
    shared: Weak<Shared>,
    request: u64,
}

impl Drop for ReleaseGuard {
    fn drop(&mut self) {
        // If the connection is closed, the node has already released the block.
        if let Some(shared) = self.shared.upgrade() {
            shared.send_notification(FrameOperation::Release, self.request);
        }
    }
}

/// The reason why a connection to a block node could not be established.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(super) enum ConnectError {
    #[display("the connection attempt timed out")]
    TimedOut,
    /// The node accepted the connection, but closed it without a response.
    #[display("the node closed the connection during the handshake")]
    Interrupted,
    /// Nothing responds at the address, or the peer is not the expected block node.
    Unreachable(String),
    /// The node rejected the token.
    Denied(String),
    /// The node uses an incompatible protocol version.
    IncompatibleVersion(String),
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe => Self::Interrupted,
            _ => Self::Unreachable(error.to_string()),
        }
    }
}

/// Opens connections to one endpoint of a block node.
#[derive(Debug, Clone)]
pub(super) struct Dialer {
    pub(super) endpoint: NodeEndpoint,
    pub(super) cluster: ClusterIdentity,
    pub(super) buffers: BufferPool,
    pub(super) auth: NodeAuth,
    /// The bytes received on all of these connections.
    pub(super) received_bytes: Arc<AtomicU64>,
}

/// An open connection to a block node. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct Connection {
    shared: Arc<Shared>,
    /// The optional protocol features that both sides can use, as the feature bits of a `Hello`
    /// handshake message.
    features: u32,
    /// Renews the connection's block token, if it uses one.
    renewal: Option<Renewal>,
    _reader: AbortOnDropHandle<()>,
    _writer: AbortOnDropHandle<()>,
}

/// The state with which a connection presents newer block tokens.
#[derive(Debug)]
struct Renewal {
    tokens: Arc<BlockTokens>,
    /// The connection's `Hello`, without a token.
    hello: Hello,
    /// Identifies the newest token that this connection has presented, by its
    /// [`BlockToken::requested`] time.
    presented: Mutex<Instant>,
}

#[derive(Debug)]
struct Shared {
    sender: FrameSender,
    /// The id to assign to the next request.
    next_request_id: AtomicU64,
    /// File descriptors that were received on the socket but not yet matched to the response
    /// messages that they accompany.
    descriptors: ReceivedFds,
    /// The bytes received, plus the payload bytes that were queued for sending.
    bytes: AtomicU64,
    in_flight: Mutex<InFlightRequests>,
}

/// The in-flight requests by id and, once the connection is closed, the reason for closing it.
#[derive(Debug, Default)]
struct InFlightRequests {
    entries: HashMap<u64, InFlightRequest>,
    close_reason: Option<String>,
}

#[derive(derive_more::Debug)]
#[debug("Entry {{ operation: {operation:?}, wanted: {expected_range:?}, .. }}")]
struct InFlightRequest {
    lane: Option<u32>,
    operation: FrameOperation,
    /// For a read, the part of the requested range that may still arrive.
    expected_range: Range<u64>,
    sink: Option<PartSink>,
    streamed_bytes: u64,
    /// The block offset and the buffer of the contiguous range that is currently being received.
    partial: Option<(u64, Buffer)>,
    parts: Vec<BlockPart>,
    corrupt: bool,
    response_tx: oneshot::Sender<FrameResponse>,
}

impl Dialer {
    /// Connects to `node` and performs the handshake. `is_spare` means that the client can work
    /// without this connection. Cancel safe.
    pub(super) async fn open(
        &self,
        node: NodeId,
        is_spare: bool,
    ) -> Result<Connection, ConnectError> {
        let hello = Hello {
            cluster: self.cluster.cluster,
            incarnation: self.cluster.incarnation,
            node,
            features: if is_spare { body::SPARE } else { 0 },
            ..Hello::default()
        };
        let mut delays = HANDSHAKE_RETRY_DELAYS.into_iter();
        loop {
            match (self.try_open(hello.clone()).await, delays.next()) {
                (Err(ConnectError::Interrupted), Some(delay)) => tokio::time::sleep(delay).await,
                (opened, _) => return opened,
            }
        }
    }

    async fn try_open(&self, hello: Hello) -> Result<Connection, ConnectError> {
        let auth = &self.auth;
        // Boxed because a TLS handshake is large.
        let connect = || Box::pin(self.connect(&hello));
        let (mut token, mut opened) = connect().await?;
        // A node that has restarted does not know the tokens of a former leader.
        if let (Err(ConnectError::Denied(_)), NodeToken::Block(rejected), Some((_, tokens))) =
            (&opened, &token, &auth.0)
            && tokens.replace(rejected).await.is_some()
        {
            (token, opened) = connect().await?;
        }
        let mut connection = opened?;
        if let (NodeToken::Block(token), Some((_, tokens))) = (token, &auth.0) {
            connection.renewal = Some(Renewal {
                tokens: Arc::clone(tokens),
                hello,
                presented: Mutex::new(token.requested),
            });
        }
        Ok(connection)
    }

    /// Connects to and verifies the node. Returns the token that was then presented, and
    /// the result of the `Hello` exchange.
    async fn connect(
        &self,
        hello: &Hello,
    ) -> io::Result<(NodeToken, Result<Connection, ConnectError>)> {
        let auth = &self.auth;
        let descriptors = ReceivedFds::default();
        let with_token = |token: &NodeToken| Hello {
            token: token.secret().to_vec(),
            ..hello.clone()
        };
        match &self.endpoint {
            NodeEndpoint::Tcp(address) => {
                let socket = net::connect(address).await?;
                let peer = socket.peer_addr()?;
                let loopback = (peer.ip().to_canonical().is_loopback()).then(|| peer.to_string());
                let token = auth.token(loopback.as_deref()).await?;
                let hello = with_token(&token);
                let opened = if let NodeToken::Block(_) = token {
                    let trust = auth.0.as_ref().and_then(|(own, _)| own.trust());
                    let trust = trust.ok_or_else(|| io::Error::other("the CA is unknown"))?;
                    let (socket, session) = trust.connect(socket, BLOCK_NAME).await?.into_inner();
                    let (read, write) = split_tls(socket, session);
                    // The TLS handshake has shown that the node is not silent.
                    self.received_bytes.fetch_add(1, Ordering::Relaxed);
                    self.handshake(read, WriteHalf::Tls(write), descriptors, hello)
                        .await
                } else {
                    let (read, write) = socket.into_split();
                    self.handshake(read, WriteHalf::Tcp(write), descriptors, hello)
                        .await
                };
                Ok((token, opened))
            }
            NodeEndpoint::Unix {
                path,
                owner,
                frames,
            } => {
                let socket = UnixStream::connect(path).await?;
                let token = auth.token(frames.as_deref()).await?;
                match token {
                    NodeToken::None => {}
                    // The node itself reports `owner` and `frames`, so a malicious one could
                    // request the local token of any server on this host. `owner` is therefore not
                    // trusted here.
                    NodeToken::Local(_) => {
                        check_socket_owner(&socket, arustio_transport::token::shared_dir_owner())?
                    }
                    NodeToken::Block(_) => check_socket_owner(&socket, *owner)?,
                }
                let node_pid = socket.peer_cred().ok().and_then(|peer| peer.pid());
                let (read, write) = socket.into_split();
                let read = FdReader::new(read, descriptors.clone());
                let write = WriteHalf::Unix(write);
                let hello = with_token(&token);
                let mut opened = self.handshake(read, write, descriptors, hello).await;
                if let Ok(connection) = &mut opened
                    && !may_pass_memfds(cgroup_limit(), node_pid)
                {
                    connection.features &= !body::FILES;
                }
                Ok((token, opened))
            }
        }
    }

    async fn handshake<R: AsyncRead + Unpin + Send + 'static>(
        &self,
        read: R,
        write: WriteHalf,
        descriptors: ReceivedFds,
        hello: Hello,
    ) -> Result<Connection, ConnectError> {
        let shared = Arc::new(Shared {
            sender: FrameSender::new(write),
            next_request_id: AtomicU64::new(1),
            descriptors,
            bytes: AtomicU64::new(0),
            in_flight: Mutex::default(),
        });
        let node_bytes = Arc::clone(&self.received_bytes);
        let counted = Arc::clone(&shared);
        let read = InspectReader::new(read, move |bytes: &[u8]| {
            node_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            counted
                .bytes
                .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        });
        let mut receiver = FrameReceiver::new(read, self.buffers.clone());
        let writer = Arc::clone(&shared);
        let writer = tokio::spawn(async move { writer.sender.run(SEND_STALL_TIMEOUT).await });
        let writer = AbortOnDropHandle::new(writer);
        let features = exchange_hello(&shared.sender, &mut receiver, hello).await?;
        let reader_shared = Arc::clone(&shared);
        let reader = tokio::spawn(async move {
            let reason = match reader_shared.read_loop(&mut receiver).await {
                Ok(()) => "the node closed the connection".to_owned(),
                Err(error) => error.to_string(),
            };
            reader_shared.close(&reason);
        });
        Ok(Connection {
            shared,
            features,
            renewal: None,
            _reader: AbortOnDropHandle::new(reader),
            _writer: writer,
        })
    }
}

impl Connection {
    /// Returns the bytes received, plus about the payload bytes that the socket has accepted.
    pub(super) fn transferred_bytes(&self) -> u64 {
        let bytes = self.shared.bytes.load(Ordering::Relaxed);
        bytes.saturating_sub(self.shared.sender.queued_bytes() as u64)
    }

    /// Returns whether all in-flight requests belong to the stream `lane`.
    pub(super) fn serves_only(&self, lane: u32) -> bool {
        let in_flight = self.shared.in_flight.lock();
        in_flight
            .entries
            .values()
            .all(|entry| entry.lane == Some(lane))
    }

    /// Returns whether a write or a fill is in flight.
    pub(super) fn is_uploading(&self) -> bool {
        let in_flight = self.shared.in_flight.lock();
        in_flight.entries.values().any(|entry| {
            matches!(
                entry.operation,
                FrameOperation::Write | FrameOperation::Fill
            )
        })
    }

    /// Returns the number of in-flight requests.
    pub(super) fn in_flight_count(&self) -> usize {
        self.shared.in_flight.lock().entries.len()
    }

    /// Returns whether the data of a write can be passed in a memfd on this connection.
    pub(super) fn accepts_memfds(&self) -> bool {
        self.features & body::FILES != 0
    }

    /// Returns whether the connection can still be used for requests.
    pub(super) fn is_open(&self) -> bool {
        !self.shared.sender.is_closed() && self.shared.in_flight.lock().close_reason.is_none()
    }

    /// Sends a request and waits for its response. Renews the connection's block token first if the
    /// client has a newer one, and retries once with a new token if the node denies the request.
    /// `work_limit` bounds the time that the node spends on it once it has left the queue.
    /// Cancel safe: dropping the future unregisters the request.
    ///
    /// # Errors
    /// Returns the reason if the connection closes before the response arrives.
    pub(super) async fn request(
        &self,
        request: &FrameRequest,
        work_limit: Duration,
    ) -> Result<FrameResponse, String> {
        let Some(renewal) = &self.renewal else {
            return self.exchange(request, work_limit).await;
        };
        let token = renewal.tokens.current().await;
        let token = token.ok_or("the metadata service issued no block token")?;
        self.present(renewal, &token);
        let response = self.exchange(request, work_limit).await?;
        let is_denied = matches!(
            response.header.status,
            Status::Failed(ErrorKind::Unauthenticated | ErrorKind::PermissionDenied)
        );
        if is_denied && let Some(newer) = renewal.tokens.replace(&token).await {
            self.present(renewal, &newer);
            return self.exchange(request, work_limit).await;
        }
        Ok(response)
    }

    /// Sends `token` in a `Hello`, unless the connection already has it or a newer one. The node
    /// verifies it before it reads the next request, so there is no need to wait for the response.
    fn present(&self, renewal: &Renewal, token: &BlockToken) {
        let mut presented = renewal.presented.lock();
        if token.requested <= *presented {
            return;
        }
        *presented = token.requested;
        let hello = Hello {
            token: token.secret().to_vec(),
            ..renewal.hello.clone()
        };
        let shared = &self.shared;
        let payload = Bytes::from(hello.encode());
        let id = shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let header = Header::request(FrameOperation::Hello, id).with_payload(&payload);
        // If the connection is closed, the request that follows fails too.
        let _ = shared.sender.send(&header, [payload], Vec::new());
    }

    async fn exchange(
        &self,
        request: &FrameRequest,
        work_limit: Duration,
    ) -> Result<FrameResponse, String> {
        let shared = &self.shared;
        shared.sender.wait_for_capacity(SEND_WINDOW_BYTES).await;
        let id = shared.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (entry, response_rx) = InFlightRequest::new(request);
        let mut guard = shared.register(id, entry)?;
        let millis = match request.header.millis {
            0 => u32::try_from(work_limit.as_millis())
                .unwrap_or(u32::MAX)
                .max(1),
            // The request sets its own time limit.
            millis => millis,
        };
        let header = Header {
            request_id: id,
            millis,
            ..request.header
        };
        let sent = match request.file.clone() {
            Some(file) => shared
                .sender
                .send_with_fd(&header, Bytes::new().into(), file),
            None => {
                let payload = request.payload.iter().cloned();
                shared.sender.send(&header, payload, Vec::new())
            }
        };
        if sent.is_err() {
            shared.close("the connection is closed");
        }
        shared
            .bytes
            .fetch_add(header.payload_length.into(), Ordering::Relaxed);
        guard.cancel_on_drop = header.operation == FrameOperation::Read;
        response_rx.await.map_err(|_| shared.close_reason())
    }

    /// Pings the node, and returns the counters of its response.
    pub(super) async fn ping(&self) -> Result<NodeActivity, String> {
        let request = FrameRequest::new(Header::request(FrameOperation::Ping, 0));
        let header = self.exchange(&request, Duration::ZERO).await?.header;
        Ok(NodeActivity {
            dequeued_bytes: header.length,
            uploaded_bytes: header.offset,
        })
    }

    /// Notifies the node that a transfer was slow, so that it can report saturation.
    pub(super) fn report_slow_request(&self) {
        self.shared
            .send_notification(FrameOperation::Ping, body::PING_AFTER_SLOW_REQUEST);
    }

    /// Closes the connection, and fails its requests with `reason`.
    pub(super) fn close(&self, reason: &str) {
        self.shared.close(reason);
    }
}

/// Unregisters an in-flight request when dropped.
struct RequestGuard<'a> {
    shared: &'a Shared,
    id: u64,
    /// Whether to send the node a `Cancel` message if the guard is dropped before the response
    /// arrives.
    cancel_on_drop: bool,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        let pending = self.shared.in_flight.lock().entries.remove(&self.id);
        if self.cancel_on_drop && pending.is_some() {
            self.shared
                .send_notification(FrameOperation::Cancel, self.id);
        }
    }
}

impl InFlightRequest {
    fn new(request: &FrameRequest) -> (Self, oneshot::Receiver<FrameResponse>) {
        let (response_tx, response_rx) = oneshot::channel();
        let entry = Self {
            operation: request.header.operation,
            lane: request.lane,
            expected_range: request.expected_range.clone(),
            sink: request.sink.clone(),
            streamed_bytes: 0,
            partial: None,
            parts: Vec::new(),
            corrupt: false,
            response_tx,
        };
        (entry, response_rx)
    }

    /// Returns whether `header` describes a valid next part: non-empty, after the previous part,
    /// and within the requested range.
    fn accepts_part(&self, header: &Header) -> bool {
        let end = header.offset.checked_add(header.payload_length.into());
        header.payload_length > 0
            && header.offset >= self.expected_range.start
            && end.is_some_and(|end| end <= self.expected_range.end)
    }

    /// Returns the buffer in which to receive the block data that follows `header`. Reuses the
    /// current buffer if the new data is contiguous with it, and otherwise takes a new one. If
    /// parts are streamed to a callback, each gets its own buffer, so that it can be freed soon
    /// after delivery.
    fn receive_buffer(&mut self, header: &Header, buffers: &BufferPool) -> Buffer {
        let length = header.payload_length as usize;
        if let Some((start, buffer)) = self.partial.take() {
            let free_space = buffer.length() - buffer.filled().len();
            if start + buffer.filled().len() as u64 == header.offset && length <= free_space {
                return buffer;
            }
            self.push_part(start, buffer);
        }
        // If more parts follow, allocate for the rest of the requested range, although less may
        // arrive.
        let rest = usize::try_from(self.expected_range.end - header.offset).unwrap_or(length);
        let more = header.flags.has(Flags::MORE) && self.sink.is_none();
        buffers.take(if more { rest } else { length })
    }

    fn push_part(&mut self, offset: u64, buffer: Buffer) {
        self.parts.push(BlockPart {
            offset,
            bytes: buffer.freeze(),
        });
    }

    /// Records a received part of a read's data. Returns the part if it should be passed to the
    /// request's callback (`sink`) now, or else `None`.
    fn record_part(
        &mut self,
        header: &Header,
        buffer: Buffer,
        checksum_matches: bool,
    ) -> Option<BlockPart> {
        let length = u64::from(header.payload_length);
        self.expected_range.start = header.offset + length;
        self.corrupt |= !checksum_matches;
        if self.corrupt {
            self.parts.clear();
            return None;
        }
        let start = self.expected_range.start - buffer.filled().len() as u64;
        if self.sink.is_none() {
            self.partial = Some((start, buffer));
            return None;
        }
        self.streamed_bytes += length;
        Some(BlockPart {
            offset: start,
            bytes: buffer.freeze(),
        })
    }
}

/// How the connection's reader task handles the payload of a message from the node.
enum PayloadAction {
    /// The payload is block data, to be received into this buffer.
    Part(Buffer),
    /// The payload is a message or a list, to be received in one piece.
    Whole,
    /// No caller is waiting for the response, so the payload is skipped.
    Discard,
}

impl Shared {
    fn register(&self, id: u64, entry: InFlightRequest) -> Result<RequestGuard<'_>, String> {
        let mut in_flight = self.in_flight.lock();
        if let Some(reason) = &in_flight.close_reason {
            return Err(reason.clone());
        }
        in_flight.entries.insert(id, entry);
        Ok(RequestGuard {
            shared: self,
            id,
            cancel_on_drop: false,
        })
    }

    fn close_reason(&self) -> String {
        let in_flight = self.in_flight.lock();
        in_flight.close_reason.clone().unwrap_or_default()
    }

    /// Closes the connection. All in-flight requests fail, because their response senders are
    /// dropped.
    fn close(&self, reason: &str) {
        let mut in_flight = self.in_flight.lock();
        in_flight
            .close_reason
            .get_or_insert_with(|| reason.to_owned());
        in_flight.entries.clear();
        drop(in_flight);
        self.sender.close();
    }

    /// Sends a request whose only argument is `offset`, and ignores its response. For `Release` and
    /// `Cancel`, that is the ID of the request whose descriptor or data is no longer needed.
    fn send_notification(&self, operation: FrameOperation, offset: u64) {
        let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let header = Header {
            offset,
            ..Header::request(operation, id)
        };
        if self.sender.send(&header, [], Vec::new()).is_err() {
            self.close("the connection is closed");
        }
    }

    /// Returns the file descriptor that accompanies a successful response to `Pass` (a request for
    /// a block as an open file), or `None` for any other message. Fails if the descriptor is
    /// missing.
    fn take_received_file(self: &Arc<Self>, header: &Header) -> io::Result<Option<ReceivedFile>> {
        if header.operation != FrameOperation::Pass || header.status != Status::Ok {
            return Ok(None);
        }
        let fd = self.descriptors.take();
        let fd =
            fd.ok_or_else(|| io::Error::other("the node's response has no file descriptor"))?;
        let release_guard = ReleaseGuard {
            shared: Arc::downgrade(self),
            request: header.request_id,
        };
        Ok(Some(ReceivedFile {
            file: File::from(fd),
            release_guard,
        }))
    }

    async fn read_loop<R: AsyncRead + Unpin>(
        self: &Arc<Self>,
        receiver: &mut FrameReceiver<R>,
    ) -> io::Result<()> {
        while let Some(bytes) = receiver.header().await? {
            let header = Header::decode(&bytes).map_err(io::Error::other)?;
            let received_file = self.take_received_file(&header)?;
            match self.payload_action(&header, receiver.buffers())? {
                PayloadAction::Discard => receiver.skip(&header).await?,
                PayloadAction::Part(mut buffer) => {
                    let length = header.payload_length as usize;
                    let crc32c = receiver.receive(&mut buffer, length).await?;
                    self.on_part(&header, buffer, crc32c == header.payload_crc32c);
                }
                PayloadAction::Whole => {
                    let payload = receiver.payload(&header).await?;
                    let corrupt = payload.crc32c != header.payload_crc32c;
                    // A corrupt block in the node's cache is not a fault of the connection.
                    let is_block_data =
                        header.operation == FrameOperation::ReadMany && header.status == Status::Ok;
                    if corrupt && !is_block_data {
                        return Err(io::Error::other(
                            "the node's response does not match its checksum",
                        ));
                    }
                    self.on_final_frame(header, payload.bytes, corrupt, received_file);
                }
            }
        }
        Ok(())
    }

    fn payload_action(&self, header: &Header, buffers: &BufferPool) -> io::Result<PayloadAction> {
        let has_unknown_flags = header.flags.unsupported() != Flags::NONE;
        if has_unknown_flags || !header.is_response() {
            return Err(io::Error::other(
                "the node sent a frame that is not a valid response",
            ));
        }
        let mut in_flight = self.in_flight.lock();
        let Some(entry) = in_flight.entries.get_mut(&header.request_id) else {
            return match header.request_id {
                // Request id 0 marks an error that applies to the whole connection.
                0 => Err(io::Error::other(format!(
                    "the node closed the connection with status {:?}",
                    header.status
                ))),
                _ => Ok(PayloadAction::Discard),
            };
        };
        let is_ok = header.status == Status::Ok;
        if is_ok && header.operation != entry.operation {
            return Err(io::Error::other(
                "the node's response is for a different operation than the request",
            ));
        }
        match is_ok && entry.operation == FrameOperation::Read {
            true if entry.accepts_part(header) => {
                Ok(PayloadAction::Part(entry.receive_buffer(header, buffers)))
            }
            true => Err(io::Error::other(
                "the node sent bytes that were not requested",
            )),
            false => Ok(PayloadAction::Whole),
        }
    }

    fn on_part(&self, header: &Header, buffer: Buffer, checksum_matches: bool) {
        let mut in_flight = self.in_flight.lock();
        let Some(entry) = in_flight.entries.get_mut(&header.request_id) else {
            return;
        };
        if let Some(part) = entry.record_part(header, buffer, checksum_matches)
            && let Some(sink) = &entry.sink
        {
            sink(part);
        }
        if header.flags.has(Flags::MORE) {
            return;
        }
        if let Some(entry) = in_flight.entries.remove(&header.request_id) {
            entry.deliver(*header, Bytes::new(), None);
        }
    }

    fn on_final_frame(
        &self,
        header: Header,
        payload: Bytes,
        corrupt: bool,
        received_file: Option<ReceivedFile>,
    ) {
        let entry = self.in_flight.lock().entries.remove(&header.request_id);
        if let Some(mut entry) = entry {
            entry.corrupt |= corrupt;
            entry.deliver(header, payload, received_file);
        }
    }
}

impl InFlightRequest {
    fn deliver(mut self, header: Header, payload: Bytes, received_file: Option<ReceivedFile>) {
        if let Some((start, buffer)) = self.partial.take().filter(|_| !self.corrupt) {
            self.push_part(start, buffer);
        }
        // The caller may have stopped waiting.
        let _ = self.response_tx.send(FrameResponse {
            header,
            parts: self.parts,
            streamed_bytes: self.streamed_bytes,
            payload,
            corrupt: self.corrupt,
            received_file,
        });
    }
}

/// Sends `hello`, validates the node's response, and returns the node's feature bits.
async fn exchange_hello<R: AsyncRead + Unpin>(
    sender: &FrameSender,
    receiver: &mut FrameReceiver<R>,
    hello: Hello,
) -> Result<u32, ConnectError> {
    let unreachable = |reason: &str| ConnectError::Unreachable(reason.to_owned());
    let payload = hello.encode();
    let header = Header::request(FrameOperation::Hello, 0).with_payload(&payload);
    let sent = sender.send(&header, [Bytes::from(payload)], Vec::new());
    sent.map_err(|broken| ConnectError::Unreachable(broken.to_string()))?;
    let header = receiver.header().await?;
    let header = header.ok_or(ConnectError::Interrupted)?;
    // An undecodable header means another protocol version, or a peer that is not a block node.
    let header = Header::decode(&header)
        .map_err(|error| ConnectError::IncompatibleVersion(error.to_string()))?;
    if header.status == Status::Ok && header.operation != FrameOperation::Hello {
        return Err(unreachable(
            "the node did not respond to the handshake with a hello frame",
        ));
    }
    let payload = receiver.payload(&header).await?.bytes;
    match header.status {
        Status::Ok => {}
        Status::UnknownVersion | Status::UnknownOperation | Status::Unsupported => {
            return Err(ConnectError::IncompatibleVersion(format!(
                "{:?}",
                header.status
            )));
        }
        Status::Failed(ErrorKind::Unauthenticated) => {
            return Err(ConnectError::Denied(body::decode_text(&payload)));
        }
        Status::Busy => return Err(ConnectError::Unreachable(body::decode_text(&payload))),
        other => {
            return Err(ConnectError::Unreachable(format!(
                "the handshake failed with status {other:?}"
            )));
        }
    }
    let peer_hello = Hello::decode(&payload);
    let peer_hello =
        peer_hello.map_err(|error| ConnectError::IncompatibleVersion(error.to_string()))?;
    if Versions::SUPPORTED.negotiate(peer_hello.versions).is_none() {
        let versions = peer_hello.versions;
        return Err(ConnectError::IncompatibleVersion(format!("{versions:?}")));
    }
    let unknown = NodeId::default();
    if peer_hello.node != unknown && hello.node != unknown && peer_hello.node != hello.node {
        return Err(unreachable(
            "a different block node is listening at this address",
        ));
    }
    Ok(peer_hello.features)
}
