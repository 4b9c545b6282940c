//! One connection: greeting, requests, end.
//!
//! The task that reads is also the one that holds back: while too many bytes of answers
//! wait, or too many requests are worked on, it reads nothing, and the peer's own sending
//! comes to a halt. What breaks the protocol is answered where that makes sense, logged
//! once, and ends the connection; a peer that just goes away is not worth a line.

mod ahead;
mod bring;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ahead::{Ahead, Request};
use arustio_block::{FillHolder, LeaseEndReason, SealedMemfd};
use arustio_proto::failure::Failure;
use arustio_proto::frame::body::{self, Hello};
use arustio_proto::frame::io::{
    FrameReceiver, FrameSender, ReceivedFds, ReceivedPayload, WriteHalf,
};
use arustio_proto::frame::{Flags, FrameError, FrameOperation, HEADER_LEN, Header, Status};
use arustio_types::{ClusterId, ErrorKind};
use bytes::Bytes;
use tokio::io::AsyncRead;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::fill;
use super::pass::Holds;
use super::request::{self, Reply};
use super::running::{RunningReads, Working};
use super::{Endpoint, Peer};
use crate::blocks::ByteBudget;
use crate::metrics::{OpenConnection, Traffic};
use crate::token::Token;

/// How long a peer may take to say who it is.
const GREETING: Duration = Duration::from_secs(5);
/// How long answers that are under way may take when a connection ends.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// Readers of one connection that wait at a time for what others bring. They hold nothing,
/// and a client has no more of them than readers of cold blocks.
const WAITS: usize = 256;
/// When to come back, in milliseconds, for whom there is no memory now.
const AGAIN: u32 = 50;

/// Why a connection ends before its peer closes it.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProtocolError {
    /// The peer is gone, or takes or sends nothing any more.
    #[error("it is gone: {0}")]
    Gone(#[from] io::Error),
    /// It does not keep to the protocol.
    #[error("{0}")]
    Protocol(#[from] FrameError),
    /// It does not keep to the order of things.
    #[error("{0}")]
    Disorder(&'static str),
}

/// Serves a peer until it goes, breaks the protocol, or the server stops.
pub(super) async fn serve<R: AsyncRead + Unpin + Send>(
    endpoint: Arc<Endpoint>,
    read: R,
    write: WriteHalf,
    peer: Peer,
    stop: CancellationToken,
) {
    let sender = FrameSender::new(write);
    let sender = Arc::new(match peer.is_here {
        true => sender.without_sendfile(),
        false => sender,
    });
    let (sending, stall) = (Arc::clone(&sender), endpoint.config.stall_timeout);
    let _sender = AbortOnDropHandle::new(tokio::spawn(async move { sending.run(stall).await }));
    let holder = endpoint.holders.fetch_add(1, Ordering::Relaxed) + 1;
    let running = RunningReads::new(Arc::clone(&sender));
    let mut connection = Connection {
        permits: Arc::new(Semaphore::new(endpoint.config.concurrency_per_connection)),
        share: ByteBudget::new(endpoint.config.window),
        receiver: FrameReceiver::new(read, endpoint.buffers.clone()),
        endpoint,
        sender,
        work: JoinSet::new(),
        running,
        ahead: Ahead::default(),
        descriptors: peer.descriptors,
        holds: peer.holds,
        token: peer.token,
        waits: Arc::new(Semaphore::new(WAITS)),
        gone: CancellationToken::new(),
        holder: FillHolder(holder),
        asked: false,
        traffic: peer.traffic,
    };
    let _opened: OpenConnection = connection.traffic.opened();
    let peer = &peer.name;
    match connection.live(&stop).await {
        Ok(()) => tracing::debug!(peer, "a connection of frames ended"),
        Err(ProtocolError::Gone(error)) => {
            tracing::debug!(peer, "a peer of frames is gone: {error}")
        }
        Err(trouble) => tracing::warn!(peer, "closed a connection of frames: {trouble}"),
    }
    connection.end().await;
}

struct Connection<R> {
    endpoint: Arc<Endpoint>,
    receiver: FrameReceiver<R>,
    sender: Arc<FrameSender>,
    /// Requests that are worked on beside the reading.
    work: JoinSet<()>,
    /// Which of them are reads, so that the peer can give them up.
    running: Arc<RunningReads>,
    /// Requests that were read before their turn.
    ahead: Ahead,
    /// Descriptors that came with requests.
    descriptors: ReceivedFds,
    permits: Arc<Semaphore>,
    /// Bytes of reads from disk that are worked on or wait to be sent.
    share: ByteBudget,
    /// Descriptors that the peer has; `None` if it gets none.
    holds: Option<Arc<Holds>>,
    /// What the peer has to show.
    token: Option<Arc<Token>>,
    /// Readers that may wait for what others bring.
    waits: Arc<Semaphore>,
    /// Ends their waiting: nobody hears the answer any more.
    gone: CancellationToken,
    /// Who holds the peer's leases, if it ever asked for any.
    holder: FillHolder,
    asked: bool,
    /// Counts what it sends and gets.
    traffic: Traffic,
}

impl<R: AsyncRead + Unpin + Send> Connection<R> {
    async fn live(&mut self, stop: &CancellationToken) -> Result<(), ProtocolError> {
        let greeted = tokio::select! {
            greeted = timeout(GREETING, self.greeting()) => greeted,
            () = stop.cancelled() => return Ok(()),
        };
        let silent = |_| ProtocolError::Gone(io::ErrorKind::TimedOut.into());
        if !greeted.map_err(silent)?? {
            return Ok(());
        }
        loop {
            while self.work.try_join_next().is_some() {}
            let next = tokio::select! {
                next = self.next() => next?,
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

    /// Lets go: what is under way is given a moment, then everything is dropped.
    async fn end(mut self) {
        self.gone.cancel();
        self.abandon();
        let quiet = async {
            while self.work.join_next().await.is_some() {}
            self.sender.wait_for_capacity(1).await;
            self.sender.finish();
            // What was sent last is lost if what came last was not read.
            self.receiver.discard_until_eof().await;
        };
        // Whoever takes nothing by then has lost it.
        let _ = timeout(LAST_WORDS, quiet).await;
        self.sender.close();
        // A lease may have been given while the connection ended.
        self.work.shutdown().await;
        self.abandon();
    }

    /// The peer brings nothing any more.
    fn abandon(&self) {
        if self.asked {
            self.endpoint.fills.abandon(self.holder);
        }
    }

    /// The next request, once there is room for its answer; `None` when the peer is done.
    async fn next(&mut self) -> Result<Option<Request>, ProtocolError> {
        let window = self.endpoint.config.window.get();
        let window = usize::try_from(window).unwrap_or(usize::MAX);
        let sender = Arc::clone(&self.sender);
        self.meanwhile(sender.wait_for_capacity(window)).await;
        if self.sender.is_closed() {
            return Err(ProtocolError::Gone(io::ErrorKind::BrokenPipe.into()));
        }
        let next = loop {
            if let Some(next) = self.ahead.next() {
                break next;
            }
            match self.header().await {
                Some(bytes) => self.heard(bytes),
                None => return Ok(None),
            }
        };
        if let Err(ProtocolError::Protocol(error)) = &next
            && let Some((header, words)) = error.to_response()
        {
            self.say(&header, words.into())?;
        }
        next
    }

    /// What comes next; `None` from a peer that is silent for too long. One that has
    /// descriptors may be silent: it reads by itself.
    async fn header(&mut self) -> Option<io::Result<Option<[u8; HEADER_LEN]>>> {
        let idle = self.endpoint.config.idle_timeout;
        let mut header = pin!(self.receiver.header());
        loop {
            if let Ok(bytes) = timeout(idle, &mut header).await {
                return Some(bytes);
            }
            if self.holds.as_ref().is_none_or(|holds| holds.is_empty()) {
                return None;
            }
        }
    }

    /// The first frame has to be a `Hello`. False: the peer went without a word, or is told
    /// why it has to go.
    async fn greeting(&mut self) -> Result<bool, ProtocolError> {
        match self.next().await? {
            None => Ok(false),
            Some(Request { header, .. }) if header.operation == FrameOperation::Hello => {
                self.hello(&header).await
            }
            Some(Request { header, .. }) => {
                self.refuse(&header, ErrorKind::InvalidArgument, "say hello first")?;
                Err(ProtocolError::Disorder("a peer did not say hello first"))
            }
        }
    }

    async fn hello(&mut self, header: &Header) -> Result<bool, ProtocolError> {
        let payload = self.payload(header).await?;
        if payload.crc32c != header.payload_crc32c {
            return Err(FrameError::ChecksumMismatch.into());
        }
        let theirs = Hello::decode(&payload.bytes)?;
        let shown = self.token.as_ref().map(|token| token.check(&theirs.token));
        if let Some(Err(refusal)) = shown {
            self.refuse(header, refusal.kind, &refusal.message)?;
            return Ok(false);
        }
        let (cluster, incarnation) = (self.endpoint.cluster)();
        let unknown = ClusterId::default();
        if cluster != theirs.cluster && cluster != unknown && theirs.cluster != unknown {
            let words = "this node belongs to another cluster";
            self.refuse(header, ErrorKind::Conflict, words)?;
            return Ok(false);
        }
        let known = Hello::default().features;
        // A peer that speaks none of our versions sees that here, and goes.
        let ours = Hello {
            features: match self.takes_files() {
                true => known | body::FILES,
                false => known,
            },
            cluster,
            incarnation,
            node: self.endpoint.identity.node.lock().unwrap_or_default(),
            instance: self.endpoint.identity.instance,
            ..Hello::default()
        };
        let payload = ours.encode();
        let answer = Header::response(FrameOperation::Hello, header.request_id, Status::Ok)
            .with_payload(&payload);
        self.say(&answer, payload.into())?;
        Ok(true)
    }

    async fn request(&mut self, request: Request) -> Result<(), ProtocolError> {
        let header = request.header;
        if header.flags.unsupported() != Flags::NONE {
            let words = format!(
                "the flags {:#06x} are not known here",
                header.flags.unsupported().bits()
            );
            return self.unsupported(&header, &words).await;
        }
        if header.flags.has(Flags::IN_FILE) {
            return self.bring(request).await;
        }
        match header.operation {
            FrameOperation::Read if fill::is_want(&header) => self.want(header),
            FrameOperation::Read => self.read(header).await,
            FrameOperation::Stat => {
                let payload = self.payload(&header).await?;
                let endpoint = Arc::clone(&self.endpoint);
                let work = async move { request::stat(&endpoint, &header, &payload).await };
                self.beside(header, work).await
            }
            FrameOperation::Remove => {
                let endpoint = Arc::clone(&self.endpoint);
                let work = async move { request::remove(&endpoint, &header).await };
                self.beside(header, work).await
            }
            FrameOperation::Ping => {
                let answer = Header::response(FrameOperation::Ping, header.request_id, Status::Ok);
                self.say(&answer, Bytes::new())
            }
            FrameOperation::Hello => self.hello(&header).await.map(drop),
            FrameOperation::Pass => self.pass(header).await,
            FrameOperation::Release => {
                let released = self
                    .holds
                    .as_ref()
                    .map(|holds| holds.release(header.offset));
                let mut answer =
                    Header::response(FrameOperation::Release, header.request_id, Status::Ok);
                answer.length = released.unwrap_or(0);
                self.say(&answer, Bytes::new())
            }
            FrameOperation::Fill if header.payload_length == 0 => {
                let answer = fill::word(&self.endpoint, &header);
                let reply = answer.unwrap_or_else(|failure| Reply::refused(&header, &failure));
                reply.send(&self.sender, &self.traffic).map_err(gone)
            }
            FrameOperation::Write | FrameOperation::Fill => self.write(header).await,
            // It was heard before its turn.
            FrameOperation::Cancel => Ok(()),
        }
    }

    async fn read(&mut self, header: Header) -> Result<(), ProtocolError> {
        let began = Instant::now();
        if let Some(reply) = request::in_memory(&self.endpoint, &header) {
            let (metrics, name) = (&self.endpoint.metrics, header.operation.name());
            metrics.request(name, reply.failed(), began.elapsed());
            return reply.send(&self.sender, &self.traffic).map_err(gone);
        }
        let working = self.running.enter(header.request_id);
        // One peer's share of the bytes that may be read from disk and not be sent yet.
        let share = self.share.clone();
        let held = self.meanwhile(share.acquire(request::most(&header))).await;
        let held = held.into_iter().collect();
        let endpoint = Arc::clone(&self.endpoint);
        let work = async move { request::read(&endpoint, &header, held).await };
        self.work_on(header, Some(working), work).await
    }

    /// A reader that may have to wait takes none of the places of those who do not.
    fn want(&mut self, header: Header) -> Result<(), ProtocolError> {
        let Ok(place) = Arc::clone(&self.waits).try_acquire_owned() else {
            return self.say(&request::busy(&header, request::AGAIN), Bytes::new());
        };
        self.asked = true;
        let endpoint = Arc::clone(&self.endpoint);
        let (share, gone, holder) = (self.share.clone(), self.gone.clone(), self.holder);
        let traffic = self.traffic.clone();
        let working = self.running.enter(header.request_id);
        self.work.spawn(async move {
            let work = fill::want(&endpoint, &share, &header, holder);
            let work = working.until_given_up(gone.run_until_cancelled(work));
            let Some(Some(result)) = work.await else {
                return;
            };
            let refused = |failure| (Reply::refused(&header, &failure), Vec::new());
            let (reply, leases) = result.unwrap_or_else(refused);
            endpoint.metrics.ended("frame_want", reply.failed());
            for lease in working.answer(reply, leases, &traffic) {
                endpoint.fills.end(lease, LeaseEndReason::Released);
            }
            drop(place);
        });
        Ok(())
    }

    async fn pass(&mut self, header: Header) -> Result<(), ProtocolError> {
        let Some(holds) = self.holds.clone() else {
            let words = "descriptors are passed over the UNIX socket, to the user that the \
                         server runs as";
            return self.unsupported(&header, words).await;
        };
        let endpoint = Arc::clone(&self.endpoint);
        let work = async move { request::pass(&endpoint, &holds, &header).await };
        self.beside(header, work).await
    }

    /// Keeps bytes that come as a payload, under a lease or without one.
    async fn write(&mut self, header: Header) -> Result<(), ProtocolError> {
        let Some((payload, held)) = self.receive(&header).await? else {
            bring::end(&self.endpoint, &header, LeaseEndReason::NoCapacity);
            return Ok(());
        };
        let endpoint = Arc::clone(&self.endpoint);
        let work = async move {
            let reply = keep(&endpoint, &header, payload.bytes, None).await;
            drop(held);
            reply
        };
        self.beside(header, work).await
    }

    /// The payload of a write, where there is room for it, which counts until the permits are
    /// dropped. Whoever sent one that cannot be taken was told so.
    async fn receive(
        &mut self,
        header: &Header,
    ) -> Result<Option<(ReceivedPayload, Vec<OwnedSemaphorePermit>)>, ProtocolError> {
        let length = header.payload_length.into();
        if let Err(failure) = request::check_place(header, length) {
            self.skip(header).await?;
            self.refuse(header, failure.kind, &failure.message)?;
            return Ok(None);
        }
        // Filling a cache never waits: who comes too many is turned away. Bytes count as they come,
        // so that whoever only announces them takes no room.
        let (budget, mut held) = (self.endpoint.receiving.clone(), Vec::new());
        let room = |more| {
            let taken = budget.try_acquire(more as u64);
            taken.map(|taken| held.push(taken)).is_some()
        };
        let stall = self.endpoint.config.stall_timeout;
        let payload = in_time(stall, self.receiver.payload_within(header, room)).await?;
        let Some(payload) = payload else {
            self.say(&request::busy(header, AGAIN), Bytes::new())?;
            return Ok(None);
        };
        self.traffic.taken(length);
        Ok(Some((payload, held)))
    }

    /// Works on a request beside the reading, within the time that its client waits.
    async fn beside(
        &mut self,
        header: Header,
        work: impl Future<Output = Result<Reply, Failure>> + Send + 'static,
    ) -> Result<(), ProtocolError> {
        self.work_on(header, None, work).await
    }

    /// The same for what may be given up.
    async fn work_on(
        &mut self,
        header: Header,
        working: Option<Working>,
        work: impl Future<Output = Result<Reply, Failure>> + Send + 'static,
    ) -> Result<(), ProtocolError> {
        let began = Instant::now();
        let permits = Arc::clone(&self.permits);
        let Ok(permit) = self.meanwhile(permits.acquire_owned()).await else {
            return Err(ProtocolError::Disorder("the connection is closing"));
        };
        let sender = Arc::clone(&self.sender);
        let (metrics, traffic) = (self.endpoint.metrics.clone(), self.traffic.clone());
        self.work.spawn(async move {
            let within = request::patience(&header);
            let late = |_| Err(Failure::new(ErrorKind::Timeout, "it took too long"));
            let work = timeout(within, work);
            let result = match &working {
                Some(working) => working.until_given_up(work).await,
                None => Some(work.await),
            };
            let Some(result) = result else {
                return;
            };
            let result = result.unwrap_or_else(late);
            let reply = result.unwrap_or_else(|failure| Reply::refused(&header, &failure));
            let name = header.operation.name();
            metrics.request(name, reply.failed(), began.elapsed());
            match working {
                // It grants nothing, so that nothing comes back.
                Some(working) => drop(working.answer(reply, Vec::new(), &traffic)),
                None => {
                    // A peer that is gone needs no answer.
                    let _ = reply.send(&sender, &traffic);
                }
            }
            drop(permit);
        });
        Ok(())
    }

    /// A payload whose length was accepted; it has to come without long pauses.
    async fn payload(&mut self, header: &Header) -> Result<ReceivedPayload, ProtocolError> {
        let stall = self.endpoint.config.stall_timeout;
        in_time(stall, self.receiver.payload(header, || {})).await
    }

    async fn skip(&mut self, header: &Header) -> Result<(), ProtocolError> {
        let stall = self.endpoint.config.stall_timeout;
        in_time(stall, self.receiver.skip(header)).await
    }

    async fn unsupported(&mut self, header: &Header, words: &str) -> Result<(), ProtocolError> {
        self.skip(header).await?;
        let words = body::encode_text(words);
        let answer = Header::response(header.operation, header.request_id, Status::Unsupported);
        self.say(&answer.with_payload(&words), words.into())
    }

    fn refuse(&self, header: &Header, kind: ErrorKind, words: &str) -> Result<(), ProtocolError> {
        let reply = Reply::refused(header, &Failure::new(kind, words));
        let name = header.operation.name();
        let metrics = &self.endpoint.metrics;
        metrics.request(name, reply.failed(), Duration::ZERO);
        reply.send(&self.sender, &self.traffic).map_err(gone)
    }

    fn say(&self, header: &Header, payload: Bytes) -> Result<(), ProtocolError> {
        self.traffic.answered(header);
        let sent = self.sender.send(header, [payload], Vec::new());
        sent.map_err(gone)
    }
}

/// What a peer has announced, as long as it does not stall.
async fn in_time<T>(
    stall: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, ProtocolError> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    Ok(timeout(stall, work).await.map_err(late)??)
}

/// Gives the cache bytes that were brought, and the file that they came in, if they came in one.
async fn keep(
    endpoint: &Endpoint,
    header: &Header,
    payload: Bytes,
    sealed: Option<SealedMemfd>,
) -> Result<Reply, Failure> {
    let write = request::brought(header, payload, sealed)?;
    match header.operation {
        FrameOperation::Fill => fill::fill(endpoint, header, write).await,
        _ => request::write(endpoint, header, write).await,
    }
}

fn gone(broken: arustio_proto::frame::io::SenderClosed) -> ProtocolError {
    ProtocolError::Gone(io::Error::new(io::ErrorKind::BrokenPipe, broken))
}
