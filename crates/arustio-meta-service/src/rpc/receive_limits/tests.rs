//! Tests of the memory and time limits on partially received messages.

use std::sync::atomic::Ordering;

use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use proptest::prelude::*;

use super::*;

fn message(length: usize) -> Vec<u8> {
    let prefix = u32::try_from(length).unwrap().to_be_bytes();
    [&[0][..], &prefix, &vec![7; length]].concat()
}

type Sender = mpsc::Sender<Vec<u8>>;

fn stream(total: &BufferedBytes, connection: &BufferedBytes) -> (Sender, LimitedBody) {
    let budget = Budget {
        used: total.clone(),
        max_bytes: MAX_BUFFERED_BYTES,
        has_streams: true,
    };
    request(budget, connection)
}

fn request(budget: Budget, connection: &BufferedBytes) -> (Sender, LimitedBody) {
    let (sender, chunks) = mpsc::channel::<Vec<u8>>(0);
    let frames = chunks.map(|chunk| Ok::<_, Status>(Frame::data(Bytes::from(chunk))));
    let body = Body::new(StreamBody::new(frames));
    (sender, LimitedBody::new(body, budget, connection.clone()))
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
    let total = BufferedBytes::default();
    let one = BufferedBytes::default();
    let other = BufferedBytes::default();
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

/// Returns an anonymous peer, a user and a server.
fn callers() -> [Caller; 3] {
    let anonymous = Caller::anonymous(([10, 0, 0, 7], 4_000).into());
    let mut user = anonymous.clone();
    user.principal.user = "ann".to_owned();
    let system = Caller::unnamed(Authority::System, user.peer);
    [anonymous, user, system]
}

/// Sends `data` on a new connection, and returns the request, which stays open.
async fn send(
    limits: &ReceiveLimitLayer,
    caller: &Caller,
    data: &[u8],
) -> Result<(Sender, LimitedBody), Status> {
    let (mut sender, mut body) = request(limits.budget(Some(caller)), &BufferedBytes::default());
    let (next, _) = tokio::join!(body.frame(), sender.send(data.to_vec()));
    next.unwrap()?;
    Ok((sender, body))
}

#[tokio::test]
async fn callers_of_one_kind_cannot_use_the_budget_of_another() {
    let partial = message(2 << 20)[..1 << 20].to_vec();
    for flooder in callers() {
        let limits = ReceiveLimitLayer::default();
        let mut open = Vec::new();
        while let Ok(request) = send(&limits, &flooder, &partial).await {
            open.push(request);
            assert!(open.len() as u64 <= MAX_BUFFERED_BYTES >> 20);
        }
        for caller in callers() {
            let is_accepted = send(&limits, &caller, &partial).await.is_ok();
            assert_eq!(is_accepted, caller != flooder, "{flooder:?} {caller:?}");
            send(&limits, &caller, &message(1_000)).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unary_request_counts_and_times_out_until_its_body_ends() {
    let limits = ReceiveLimitLayer::default();
    let [_, user, _] = callers();
    let whole = message(100_000);
    let (_sender, mut body) = send(&limits, &user, &whole).await.unwrap();
    assert_eq!(bytes(&limits.users), whole.len() as u64);
    let status = body.frame().await.unwrap().unwrap_err();
    assert_eq!(Failure::from(&status).kind, ErrorKind::Timeout);
}

#[tokio::test(start_paused = true)]
async fn unary_request_without_a_body_times_out() {
    let limits = ReceiveLimitLayer::default();
    let [anonymous, user, _] = callers();
    for caller in [anonymous, user] {
        let (_sender, mut body) = request(limits.budget(Some(&caller)), &BufferedBytes::default());
        let status = body.frame().await.unwrap().unwrap_err();
        assert_eq!(Failure::from(&status).kind, ErrorKind::Timeout);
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
