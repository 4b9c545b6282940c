//! Limits the memory and time that partially received gRPC messages can consume.
//!
//! Tonic buffers a message until its last byte arrives, and has no timeout for that. This layer
//! counts the bytes of incomplete messages as they arrive, rather than by their declared length,
//! against a global limit and a per-connection limit. Once started, a message must also arrive at a
//! minimum rate. A stream may be idle between messages.

use std::future::Future as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use bytes::Bytes;
use http::Request;
use http_body::{Frame, SizeHint};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use crate::net::connection_limit::BufferedBytes;
use crate::net::incoming::ConnectionInfo;

/// Maximum total size of partially received messages across all connections, in bytes.
const MAX_BUFFERED_BYTES: u64 = 256 << 20;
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
pub(crate) struct ReceiveLimitLayer(BufferedBytes);

impl<S> Layer<S> for ReceiveLimitLayer {
    type Service = ReceiveLimitService<S>;

    fn layer(&self, inner: S) -> ReceiveLimitService<S> {
        let total = self.0.clone();
        ReceiveLimitService { inner, total }
    }
}

/// A service that limits the memory and time that each partially received gRPC message may use.
#[derive(Debug, Clone)]
pub(crate) struct ReceiveLimitService<S> {
    inner: S,
    total: BufferedBytes,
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
        let total = self.total.clone();
        let request = request.map(|body| Body::new(LimitedBody::new(body, total, connection)));
        self.inner.call(request)
    }
}

/// A gRPC request body that enforces the memory and time limits on each of its messages.
#[derive(Debug)]
struct LimitedBody {
    body: Body,
    message: PartialMessage,
    total: BufferedBytes,
    connection: BufferedBytes,
    /// The number of this body's bytes that currently count against the per-connection and
    /// server-wide buffer limits.
    counted: u64,
    /// When the current wait for data started, and its timeout. `None` while not waiting.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl LimitedBody {
    fn new(body: Body, total: BufferedBytes, connection: BufferedBytes) -> Self {
        Self {
            body,
            message: PartialMessage::default(),
            total,
            connection,
            counted: 0,
            waiting: None,
        }
    }

    fn update_usage(&mut self, buffered: u64) -> Result<(), Status> {
        let over_connection_limit =
            self.connection
                .update(self.counted, buffered, MAX_BUFFERED_BYTES_PER_CONNECTION);
        let over_total_limit = self
            .total
            .update(self.counted, buffered, MAX_BUFFERED_BYTES);
        self.counted = buffered;
        if buffered > 0 && (over_connection_limit || over_total_limit) {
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
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            let Some(time_left) = this.message.time_left() else {
                return Poll::Pending;
            };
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
            this.message.advance(data);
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

    /// Returns how much longer to wait for the rest of the message, or `None` between messages.
    fn time_left(&self) -> Option<Duration> {
        let extra_time =
            Duration::from_secs(self.length().unwrap_or_default() / MIN_BYTES_PER_SECOND);
        (self.received > 0).then(|| (BASE_MESSAGE_TIMEOUT + extra_time).saturating_sub(self.waited))
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;
    use futures::{SinkExt as _, StreamExt as _};
    use http_body_util::{BodyExt as _, StreamBody};
    use proptest::prelude::*;

    use std::sync::atomic::Ordering;

    use super::*;

    fn message(length: usize) -> Vec<u8> {
        let prefix = u32::try_from(length).unwrap().to_be_bytes();
        [&[0][..], &prefix, &vec![7; length]].concat()
    }

    type Sender = mpsc::Sender<Vec<u8>>;

    fn stream(total: &BufferedBytes, connection: &BufferedBytes) -> (Sender, LimitedBody) {
        let (sender, chunks) = mpsc::channel::<Vec<u8>>(0);
        let frames = chunks.map(|chunk| Ok::<_, Status>(Frame::data(Bytes::from(chunk))));
        let body = Body::new(StreamBody::new(frames));
        (
            sender,
            LimitedBody::new(body, total.clone(), connection.clone()),
        )
    }

    fn bytes(held: &BufferedBytes) -> u64 {
        held.0.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn stream_may_idle_between_messages_but_not_within_one() {
        let held = BufferedBytes::default();
        let (mut sender, mut body) = stream(&held, &held);
        let hour = Duration::from_secs(3_600);
        for _ in 0..2 {
            let started = Instant::now();
            let (next, _) = tokio::join!(body.frame(), async {
                sleep(hour).await;
                sender.send(message(100)).await
            });
            next.unwrap().unwrap();
            assert!(started.elapsed() >= hour);
        }
        let half = message(MIN_BYTES_PER_SECOND as usize * 20)[..1_000].to_vec();
        let (next, _) = tokio::join!(body.frame(), sender.send(half));
        next.unwrap().unwrap();
        let started = Instant::now();
        // Trickling single bytes does not prevent the timeout.
        let trickle = async {
            while sender.send(vec![7]).await.is_ok() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let read = async {
            loop {
                if let Err(status) = body.frame().await.unwrap() {
                    drop(body);
                    return status;
                }
            }
        };
        let (status, ()) = tokio::join!(read, trickle);
        assert_eq!(Failure::from(&status).kind, ErrorKind::Timeout);
        assert!(
            started.elapsed() <= Duration::from_secs(31),
            "{:?}",
            started.elapsed()
        );
        assert_eq!(bytes(&held), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_does_not_cause_a_receive_timeout() {
        let held = BufferedBytes::default();
        let (mut sender, mut body) = stream(&held, &held);
        let whole = message(1_000);
        let send = async {
            for chunk in whole.chunks(100) {
                sender.send(chunk.to_vec()).await.unwrap();
            }
        };
        let read = async {
            for _ in 0..whole.chunks(100).len() {
                body.frame().await.unwrap().unwrap();
                sleep(BASE_MESSAGE_TIMEOUT * 2).await;
            }
        };
        tokio::join!(send, read);
    }

    #[tokio::test]
    async fn connection_at_its_limit_does_not_block_other_connections() {
        let (total, one, other) = (
            BufferedBytes::default(),
            BufferedBytes::default(),
            BufferedBytes::default(),
        );
        let mut open_streams = Vec::new();
        let limit = MAX_BUFFERED_BYTES_PER_CONNECTION as usize;
        let chunk = message(limit)[..limit / 4].to_vec();
        let rejected = loop {
            let (mut sender, mut body) = stream(&total, &one);
            let (next, _) = tokio::join!(body.frame(), sender.send(chunk.clone()));
            match next.unwrap() {
                Ok(_) => open_streams.push((sender, body)),
                Err(status) => break status,
            }
        };
        assert_eq!(Failure::from(&rejected).kind, ErrorKind::Unavailable);
        assert_eq!(open_streams.len(), 4);
        let (mut sender, mut body) = stream(&total, &other);
        let (next, _) = tokio::join!(body.frame(), sender.send(chunk.clone()));
        next.unwrap().unwrap();
        drop((open_streams, body));
        assert_eq!((bytes(&total), bytes(&one), bytes(&other)), (0, 0, 0));
    }

    proptest! {
        #[test]
        fn message_boundaries_are_found_however_the_stream_is_split(
            lengths in prop::collection::vec(0_usize..40, 0..8),
            cuts in prop::collection::vec(1_usize..30, 1..60),
        ) {
            let stream: Vec<u8> = lengths.iter().flat_map(|length| message(*length)).collect();
            let mut ends = vec![0];
            ends.extend(lengths.iter().scan(0, |offset, length| {
                *offset += length + PREFIX_LEN;
                Some(*offset)
            }));
            let (mut partial, mut offset) = (PartialMessage::default(), 0);
            for cut in cuts {
                let next = (offset + cut).min(stream.len());
                partial.advance(&stream[offset..next]);
                offset = next;
                let message_start = ends.iter().rfind(|end| **end <= offset).unwrap();
                prop_assert_eq!(partial.received, (offset - message_start) as u64);
            }
        }
    }
}
