//! The connection to one Raft peer: its send queue, its message stream and its last error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_proto::failure::Failure;
use arustio_proto::raft::v1 as wire;
use arustio_proto::raft::v1::raft_service_client::RaftServiceClient;
use arustio_types::NodeId;
use futures::stream::{self, Stream};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Inner;
use super::queue::Queue;
use crate::raft::handshake::encode_peer;

/// A stream that stays open this long is considered healthy, which resets the backoff.
const HEALTHY_STREAM_AGE: Duration = Duration::from_secs(1);
/// Delay before reconnecting to a peer that reported this member as removed.
const REMOVED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The outgoing connection to one Raft peer.
#[derive(Debug)]
pub(super) struct Link {
    to: NodeId,
    pub(super) queue: Queue,
    pub(super) stop: CancellationToken,
    addresses: watch::Sender<Vec<String>>,
    /// The address last tried and the error that it produced. `None` while the peer is reachable.
    last_error: Mutex<Option<(String, String)>>,
    /// Whether the link has failed since it last had a healthy stream.
    is_reconnecting: AtomicBool,
}

/// The reason why a message stream ended.
enum StreamEnd {
    /// The peer's address has changed.
    AddressChanged,
    /// The peer reported that this member was removed from the group.
    Removed,
    Failed(LinkFailure),
}

/// A failure of a link, with its error message.
enum LinkFailure {
    /// No connection could be established.
    Connect(String),
    /// The stream of an established connection was rejected or closed.
    Stream(String),
}

impl Link {
    pub(super) fn new(to: NodeId, addresses: Vec<String>) -> Self {
        Self {
            to,
            queue: Queue::default(),
            stop: CancellationToken::new(),
            addresses: watch::Sender::new(addresses),
            last_error: Mutex::default(),
            is_reconnecting: AtomicBool::new(false),
        }
    }

    /// Replaces the peer's candidate addresses.
    pub(super) fn set_addresses(&self, addresses: Vec<String>) {
        self.addresses.send_if_modified(|current| {
            let changed = *current != addresses;
            *current = addresses;
            changed
        });
    }

    /// Returns the peer's ID, address and last error as text, or `None` if it is reachable.
    pub(super) fn describe_error(&self) -> Option<String> {
        let error = self.last_error.lock();
        let (address, reason) = error.as_ref()?;
        Some(format!("member {} at {address} ({reason})", self.to))
    }

    /// Records a failure at `address`, and returns the error to warn about, if any.
    ///
    /// A closed stream is routine, for example after a key rotation, so it counts as an error only
    /// if the previous attempt failed too. A repeated error is returned once.
    fn record_failure(&self, address: &str, failure: LinkFailure) -> Option<String> {
        let was_reconnecting = self.is_reconnecting.swap(true, Ordering::Relaxed);
        match failure {
            LinkFailure::Stream(reason) if !was_reconnecting => {
                tracing::debug!(member = %self.to, address, "reopening a Raft stream: {reason}");
                None
            }
            LinkFailure::Connect(reason) | LinkFailure::Stream(reason) => self
                .set_error(Some((address.to_owned(), reason.clone())))
                .then_some(reason),
        }
    }

    /// Records that the peer accepts messages. Returns `true` if it was reported as unreachable.
    fn record_healthy(&self) -> bool {
        self.is_reconnecting.store(false, Ordering::Relaxed);
        self.set_error(None)
    }

    /// Sets or clears the last error, given as address and message. Returns `true` if it changed.
    fn set_error(&self, error: Option<(String, String)>) -> bool {
        let mut current = self.last_error.lock();
        let changed = *current != error;
        *current = error;
        changed
    }
}

/// Sends the link's queued messages, reconnecting with backoff, until the transport stops or the
/// link is closed.
pub(super) async fn run(inner: Arc<Inner>, link: Arc<Link>) {
    let work = async {
        let mut failures = 0;
        loop {
            link.queue.wait_for_message().await;
            let started = Instant::now();
            let address = link.address(failures);
            let end = run_stream(&inner, &link, &address).await;
            // A connection attempt that times out is slow too, and must not restart the rotation
            // through the addresses.
            let has_connected = !matches!(end, StreamEnd::Failed(LinkFailure::Connect(_)));
            if has_connected && started.elapsed() >= HEALTHY_STREAM_AGE {
                failures = 0;
            }
            match end {
                StreamEnd::AddressChanged => {}
                StreamEnd::Removed => {
                    if let Some(member) = inner.member().await {
                        member.report_removed();
                    }
                    tokio::time::sleep(REMOVED_RETRY_DELAY).await;
                }
                StreamEnd::Failed(failure) => {
                    handle_failure(&inner, &link, &address, failure).await;
                    tokio::time::sleep(inner.backoff_delay(failures)).await;
                    failures += 1;
                }
            }
        }
    };
    let stop = inner.stopping();
    tokio::select! {
        () = work => {}
        () = stop.cancelled() => {}
        () = link.stop.cancelled() => {}
    }
}

async fn handle_failure(inner: &Inner, link: &Link, address: &str, failure: LinkFailure) {
    let member = link.to;
    if let Some(reason) = link.record_failure(address, failure) {
        tracing::warn!(%member, address, "cannot reach another metadata server: {reason}");
    }
    link.queue.clear();
    if let Some(local_member) = inner.member().await {
        local_member.report_unreachable(member);
    }
}

impl Link {
    /// Returns the address to try after `failures` consecutive failures, in round-robin order.
    pub(super) fn address(&self, failures: u32) -> String {
        let addresses = self.addresses.borrow();
        let index = usize::try_from(failures).unwrap_or(0) % addresses.len().max(1);
        addresses.get(index).cloned().unwrap_or_default()
    }
}

/// Connects to `address` and streams queued messages until the stream ends.
async fn run_stream(inner: &Arc<Inner>, link: &Arc<Link>, address: &str) -> StreamEnd {
    let mut addresses = link.addresses.subscribe();
    addresses.mark_unchanged();
    let channel = match inner.handshake.connect(address).await {
        Ok(channel) => channel,
        Err(failure) => return StreamEnd::Failed(LinkFailure::Connect(failure.message)),
    };
    let first = wire::SendMessagesRequest {
        from: Some(encode_peer(inner.identity)),
        to: link.to.get(),
        messages: Vec::new(),
        address: inner.handshake.me.address.clone(),
    };
    let mut client = RaftServiceClient::new(channel);
    let streamed = client.send_messages(requests(Arc::clone(inner), Arc::clone(link), first));
    tokio::pin!(streamed);
    let healthy_timer = tokio::time::sleep(HEALTHY_STREAM_AGE);
    tokio::pin!(healthy_timer);
    let mut is_new = true;
    let broken = |reason| StreamEnd::Failed(LinkFailure::Stream(reason));
    loop {
        tokio::select! {
            result = &mut streamed => return match result {
                Ok(response) if response.get_ref().removed => StreamEnd::Removed,
                Ok(_) => broken("the peer closed the stream".to_owned()),
                Err(status) => broken(Failure::from(status).message),
            },
            changed = addresses.changed() => if changed.is_err() || link.address(0) != address {
                return StreamEnd::AddressChanged;
            },
            // The stream has not been rejected so far, so the peer is accepting messages.
            () = &mut healthy_timer, if is_new => {
                is_new = false;
                if link.record_healthy() {
                    tracing::info!(member = %link.to, address, "another metadata server is reachable again");
                }
            }
        }
    }
}

/// Returns an endless request stream: `first`, followed by batches from the link's queue.
fn requests(
    inner: Arc<Inner>,
    link: Arc<Link>,
    first: wire::SendMessagesRequest,
) -> impl Stream<Item = wire::SendMessagesRequest> + Send + 'static {
    stream::unfold(Some(first), move |first| {
        let inner = Arc::clone(&inner);
        let link = Arc::clone(&link);
        async move {
            if let Some(first) = first {
                return Some((first, None));
            }
            let messages = link.queue.next_batch().await;
            if link.queue.take_dropped_flag()
                && let Some(local_member) = inner.member().await
            {
                local_member.report_unreachable(link.to);
            }
            let batch = wire::SendMessagesRequest {
                messages,
                ..wire::SendMessagesRequest::default()
            };
            Some((batch, None))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_stream_is_reported_only_if_reconnecting_fails() {
        let link = Link::new(NodeId::new(2), Vec::new());
        let warns = |failure| link.record_failure("host:1", failure).is_some();
        let closed = || LinkFailure::Stream("the cluster key was rotated".to_owned());
        let refused = || LinkFailure::Connect("connection refused".to_owned());
        for _rotation in 0..2 {
            assert!(!warns(closed()));
            assert_eq!(link.describe_error(), None);
            assert!(!link.record_healthy());
        }

        assert!(!warns(closed()));
        assert!(warns(closed()), "the new stream was rejected too");
        assert!(link.record_healthy());

        assert!(warns(refused()));
        assert!(!warns(refused()), "the same error is reported once");
        assert!(link.describe_error().is_some());
    }
}
