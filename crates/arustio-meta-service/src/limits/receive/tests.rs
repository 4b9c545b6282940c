//! Tests of the memory and time limits on requests.

use std::convert::Infallible;

use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use proptest::prelude::*;

use super::*;
use crate::limits::users::{MAX_REQUEST_BYTES, MAX_REQUESTS, MAX_RESPONSE_BYTES};

fn message(length: usize) -> Vec<u8> {
    let prefix = u32::try_from(length).unwrap().to_be_bytes();
    [&[0][..], &prefix, &vec![7; length]].concat()
}

type Sender = mpsc::Sender<Vec<u8>>;

fn stream(budget: &Share) -> (Sender, LimitedBody) {
    let (sender, mut body) = request(budget);
    body.is_stream = true;
    (sender, body)
}

fn request(budget: &Share) -> (Sender, LimitedBody) {
    let (sender, chunks) = mpsc::channel::<Vec<u8>>(0);
    let frames = chunks.map(|chunk| Ok::<_, Status>(Frame::data(Bytes::from(chunk))));
    let body = Body::new(StreamBody::new(frames));
    (sender, LimitedBody::new(body, budget.clone()))
}

fn bytes(held: &Share) -> u64 {
    held.capacity() - held.available()
}

#[tokio::test(start_paused = true)]
async fn stream_may_idle_between_messages_but_not_within_one() {
    let held = Share::new(MAX_BUFFERED_BYTES);
    let (mut sender, mut body) = stream(&held);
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
    let half = message(MIN_BYTES_PER_SECOND as usize * 20)[..10_000].to_vec();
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
    let held = Share::new(MAX_BUFFERED_BYTES);
    let (mut sender, mut body) = stream(&held);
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

/// Sends `message` as `user` to a handler that returns `response`, or never responds for `None`.
fn call(
    layer: &ReceiveLimitLayer,
    user: &str,
    message: &Bytes,
    response: Option<Bytes>,
) -> BoxFuture<'static, Response<Body>> {
    let body = |bytes| Body::new(http_body_util::Full::<Bytes>::new(bytes));
    let handler = tower::service_fn(move |_: Request<Body>| {
        let response = response.clone();
        async move {
            match response {
                Some(bytes) => Ok::<_, Infallible>(Response::new(body(bytes))),
                None => std::future::pending().await,
            }
        }
    });
    let mut caller = Caller::anonymous(([10, 0, 0, 7], 4_000).into());
    caller.principal.user = user.to_owned();
    let request = Request::post("/arustio.meta.v1.MetadataService/Query").extension(caller);
    let response = layer
        .layer(handler)
        .call(request.body(body(message.clone())).unwrap());
    Box::pin(tokio::task::unconstrained(async {
        response.await.unwrap()
    }))
}

fn is_overloaded(response: &Response<Body>) -> bool {
    Status::from_header_map(response.headers()).is_some_and(|it| Failure::from(it).overloaded)
}

#[tokio::test]
async fn requests_count_against_their_user_until_they_end() {
    for (length, limit) in [(100, MAX_REQUESTS), (1 << 20, MAX_REQUEST_BYTES >> 20)] {
        let layer = ReceiveLimitLayer::new(None);
        let message = message(length - PREFIX_LEN).into();
        let mut waiting = Vec::new();
        for _ in 0..limit {
            let mut request = call(&layer, "eve", &message, None);
            assert!(futures::poll!(&mut request).is_pending());
            waiting.push(request);
        }
        let send = |user| call(&layer, user, &message, Some(Bytes::new()));
        assert!(is_overloaded(&send("eve").await));
        assert!(!is_overloaded(&send("ann").await));
        waiting.pop();
        assert!(!is_overloaded(&send("eve").await));
    }
}

#[tokio::test]
async fn responses_count_against_their_user_until_they_are_sent() {
    for (length, limit) in [(100, MAX_REQUESTS), (1 << 20, MAX_RESPONSE_BYTES >> 20)] {
        let layer = ReceiveLimitLayer::new(None);
        let response = Bytes::from(vec![0; length]);
        let send = |user| call(&layer, user, &message(0).into(), Some(response.clone()));
        let mut unsent = Vec::new();
        for _ in 0..limit {
            unsent.push(send("eve").await.into_body().frame().await.unwrap());
        }
        assert!(is_overloaded(&send("eve").await));
        assert!(!is_overloaded(&send("ann").await));
        unsent.pop();
        assert!(!is_overloaded(&send("eve").await));
    }
}

#[tokio::test]
async fn a_small_message_is_accepted_when_its_budget_is_full() {
    let budget = Share::new(1 << 20);
    let _all = budget.try_acquire(1 << 20);
    for (length, is_accepted) in [(1_000, true), (10_000, false)] {
        let (mut sender, mut body) = request(&budget);
        let (next, _) = tokio::join!(body.frame(), sender.send(message(length)));
        assert_eq!(next.unwrap().is_ok(), is_accepted);
    }
}

#[tokio::test(start_paused = true)]
async fn unary_request_counts_and_times_out_until_its_body_ends() {
    for data in [Vec::new(), message(100_000)] {
        let held = Share::new(MAX_BUFFERED_BYTES);
        let (mut sender, mut body) = request(&held);
        let (read, _) = tokio::join!(body.read_message(1 << 20), sender.send(data.clone()));
        assert_eq!(Failure::from(read.unwrap_err()).kind, ErrorKind::Timeout);
        assert_eq!(bytes(&held), data.len() as u64);
    }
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
        let mut partial = PartialMessage::default();
        let mut offset = 0;
        for cut in cuts {
            let next = (offset + cut).min(stream.len());
            partial.advance(&stream[offset..next]);
            offset = next;
            let message_start = ends.iter().rfind(|end| **end <= offset).unwrap();
            prop_assert_eq!(partial.received, (offset - message_start) as u64);
        }
    }
}
