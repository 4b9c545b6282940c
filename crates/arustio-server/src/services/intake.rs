//! What messages may cost before they are whole.
//!
//! The library collects a message of gRPC in memory until its last byte has come, and waits for
//! that as long as the peer likes. Here the bytes of unfinished messages are counted as they come,
//! not as they are announced: for all peers together, with a share for each connection. And a
//! message that has begun has to go on at a least rate. Streams may rest between messages.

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

use crate::member_auth::{BufferedBytes, Caller};

/// Bytes of unfinished messages of all peers.
const MOST: u64 = 256 << 20;
/// And of one connection.
const SHARE: u64 = MOST / 8;
/// How long a message may be waited for, whatever its length.
const PATIENCE: Duration = Duration::from_secs(10);
/// Bytes a second that a longer one has to bring.
const LEAST_RATE: u64 = 256 << 10;
/// What stands before each message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// Watches the messages of all requests.
#[derive(Debug, Clone, Default)]
pub(crate) struct Intake(BufferedBytes);

impl<S> Layer<S> for Intake {
    type Service = Watched<S>;

    fn layer(&self, inner: S) -> Watched<S> {
        let all = self.0.clone();
        Watched { inner, all }
    }
}

/// A service whose requests are watched.
#[derive(Debug, Clone)]
pub(crate) struct Watched<S> {
    inner: S,
    all: BufferedBytes,
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for Watched<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let caller = request.extensions().get::<Caller>();
        let own = caller
            .map(|caller| caller.buffered.clone())
            .unwrap_or_default();
        let all = self.all.clone();
        let request = request.map(|body| Body::new(Messages::new(body, all, own)));
        self.inner.call(request)
    }
}

/// The body of a request: messages, one after the other.
#[derive(Debug)]
struct Messages {
    body: Body,
    message: Unfinished,
    all: BufferedBytes,
    own: BufferedBytes,
    /// What this one is counted with.
    counted: u64,
    /// While nothing comes.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Messages {
    fn new(body: Body, all: BufferedBytes, own: BufferedBytes) -> Self {
        Self {
            body,
            message: Unfinished::default(),
            all,
            own,
            counted: 0,
            waiting: None,
        }
    }

    fn count(&mut self, now: u64) -> Result<(), Status> {
        let own = self.own.update(self.counted, now, SHARE);
        let all = self.all.update(self.counted, now, MOST);
        self.counted = now;
        if now > 0 && (own || all) {
            let message =
                "too many messages are only half here; repeat later, or send fewer at a time";
            return Err(Failure::new(ErrorKind::Unavailable, message).into());
        }
        Ok(())
    }
}

impl http_body::Body for Messages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            let Some(patience) = this.message.patience() else {
                return Poll::Pending;
            };
            // Only what is waited for counts: whoever reads may take his time.
            let rest = || (Instant::now(), Box::pin(sleep(patience)));
            ready!(this.waiting.get_or_insert_with(rest).1.as_mut().poll(cx));
            let message = "the rest of the message did not come in time";
            return Poll::Ready(Some(Err(Failure::new(ErrorKind::Timeout, message).into())));
        };
        if let Some((since, _)) = this.waiting.take() {
            this.message.waited += since.elapsed();
        }
        let data = frame
            .as_ref()
            .and_then(|frame| frame.as_ref().ok()?.data_ref());
        if let Some(data) = data {
            this.message.take(data);
            this.count(this.message.here)?;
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

impl Drop for Messages {
    fn drop(&mut self) {
        // What is given back is never too much.
        let _ = self.count(0);
    }
}

/// The last message of a stream, as long as it is not whole.
#[derive(Debug, Default)]
struct Unfinished {
    prefix: [u8; PREFIX],
    /// Bytes of it that have come, prefix and all; 0 between messages.
    here: u64,
    /// How long it was waited for.
    waited: Duration,
}

impl Unfinished {
    /// Of the message itself; `None` before the prefix is whole.
    fn length(&self) -> Option<u64> {
        let [_, length @ ..] = self.prefix;
        (self.here >= PREFIX as u64).then(|| u32::from_be_bytes(length).into())
    }

    fn take(&mut self, mut data: &[u8]) {
        while let Some((first, rest)) = data.split_first() {
            let Some(length) = self.length() else {
                // Less than PREFIX, so it fits.
                if let Some(place) = self.prefix.get_mut(self.here as usize) {
                    *place = *first;
                }
                self.here += 1;
                data = rest;
                if self.length() == Some(0) {
                    *self = Self::default();
                }
                continue;
            };
            let missing = length + PREFIX as u64 - self.here;
            let taken = missing.min(data.len() as u64);
            self.here += taken;
            data = data.get(taken as usize..).unwrap_or_default();
            if taken == missing {
                *self = Self::default();
            }
        }
    }

    /// For how long more bytes may be waited for; `None` between messages.
    fn patience(&self) -> Option<Duration> {
        let for_length = Duration::from_secs(self.length().unwrap_or_default() / LEAST_RATE);
        (self.here > 0).then(|| (PATIENCE + for_length).saturating_sub(self.waited))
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
        let announced = u32::try_from(length).unwrap().to_be_bytes();
        [&[0][..], &announced, &vec![7; length]].concat()
    }

    type Sender = mpsc::Sender<Vec<u8>>;

    fn stream(all: &BufferedBytes, own: &BufferedBytes) -> (Sender, Messages) {
        let (sender, pieces) = mpsc::channel::<Vec<u8>>(0);
        let frames = pieces.map(|piece| Ok::<_, Status>(Frame::data(Bytes::from(piece))));
        let body = Body::new(StreamBody::new(frames));
        (sender, Messages::new(body, all.clone(), own.clone()))
    }

    fn bytes(held: &BufferedBytes) -> u64 {
        held.0.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_rests_between_messages_and_not_within_one() {
        let held = BufferedBytes::default();
        let (mut sender, mut body) = stream(&held, &held);
        let hour = Duration::from_secs(3_600);
        for _ in 0..2 {
            let began = Instant::now();
            let (next, _) = tokio::join!(body.frame(), async {
                sleep(hour).await;
                sender.send(message(100)).await
            });
            next.unwrap().unwrap();
            assert!(began.elapsed() >= hour);
        }
        let half = message(LEAST_RATE as usize * 20)[..1_000].to_vec();
        let (next, _) = tokio::join!(body.frame(), sender.send(half));
        next.unwrap().unwrap();
        let began = Instant::now();
        // A byte now and then is not enough either.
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
            began.elapsed() <= Duration::from_secs(31),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(bytes(&held), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn who_reads_late_does_not_blame_the_sender() {
        let held = BufferedBytes::default();
        let (mut sender, mut body) = stream(&held, &held);
        let whole = message(1_000);
        let send = async {
            for piece in whole.chunks(100) {
                sender.send(piece.to_vec()).await.unwrap();
            }
        };
        let read = async {
            for _ in 0..whole.chunks(100).len() {
                body.frame().await.unwrap().unwrap();
                sleep(PATIENCE * 2).await;
            }
        };
        tokio::join!(send, read);
    }

    #[tokio::test]
    async fn one_connection_has_its_share_and_leaves_room_to_others() {
        let (all, one, other) = (
            BufferedBytes::default(),
            BufferedBytes::default(),
            BufferedBytes::default(),
        );
        let mut there = Vec::new();
        let most = SHARE as usize;
        let piece = message(most)[..most / 4].to_vec();
        let refused = loop {
            let (mut sender, mut body) = stream(&all, &one);
            let (next, _) = tokio::join!(body.frame(), sender.send(piece.clone()));
            match next.unwrap() {
                Ok(_) => there.push((sender, body)),
                Err(status) => break status,
            }
        };
        assert_eq!(Failure::from(&refused).kind, ErrorKind::Unavailable);
        assert_eq!(there.len(), 4);
        let (mut sender, mut body) = stream(&all, &other);
        let (next, _) = tokio::join!(body.frame(), sender.send(piece.clone()));
        next.unwrap().unwrap();
        drop((there, body));
        assert_eq!((bytes(&all), bytes(&one), bytes(&other)), (0, 0, 0));
    }

    proptest! {
        #[test]
        fn messages_end_where_they_end_however_they_are_cut(
            lengths in prop::collection::vec(0_usize..40, 0..8),
            cuts in prop::collection::vec(1_usize..30, 1..60),
        ) {
            let stream: Vec<u8> = lengths.iter().flat_map(|length| message(*length)).collect();
            let mut ends = vec![0];
            ends.extend(lengths.iter().scan(0, |at, length| {
                *at += length + PREFIX;
                Some(*at)
            }));
            let (mut unfinished, mut at) = (Unfinished::default(), 0);
            for cut in cuts {
                let next = (at + cut).min(stream.len());
                unfinished.take(&stream[at..next]);
                at = next;
                let begun = ends.iter().rfind(|end| **end <= at).unwrap();
                prop_assert_eq!(unfinished.here, (at - begun) as u64);
            }
        }
    }
}
