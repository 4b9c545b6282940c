//! Batches concurrent requests into a single RPC.
//!
//! For a stat or a command, the round trip costs much more than the work on the server. So only a
//! few RPCs are in flight at a time. Requests that arrive while all are busy are queued, and are
//! sent as one batch when an RPC completes. Requests that arrive at the same moment are batched
//! too, which is common after their callers were woken by the same response. A lone request never
//! waits. Every request in a batch was issued before the batch was sent, so batching preserves
//! linearizability.
//!
//! Batches are sent by dedicated tasks. A waiting caller could send the batch instead, but there is
//! no guarantee that it is polled: it may be a listing that resumes only after another caller has
//! received its response. One idle task is kept, so that serial requests spawn none.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_proto::convert::MAX_REQUESTS_PER_BATCH;
use arustio_types::ErrorKind;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// A batch of this many requests does not linger, because its RPC is a small part of its cost.
const MIN_EFFICIENT_BATCH: usize = 8;

/// The result of one batch: the response to its first request, and the responses to the others in
/// order. A request without a response is resubmitted. An error is delivered only to the first
/// request.
pub(super) type BatchFuture<A> = BoxFuture<'static, Result<(A, Vec<A>)>>;

/// Queues requests of type `Q`, sends them in batches, and returns responses of type `A`.
#[derive(derive_more::Debug)]
#[debug("RequestBatcher {{ .. }}")]
pub(super) struct RequestBatcher<Q, A>(Arc<Shared<Q, A>>);

struct Shared<Q, A> {
    send: Box<dyn Fn(Vec<Q>) -> BatchFuture<A> + Send + Sync>,
    max_senders: usize,
    linger: Duration,
    batch_completed: Notify,
    state: Mutex<State<Q, A>>,
    /// Passes the next sender to the idle task, which ends when this is dropped.
    idle_task: Mutex<Option<oneshot::Sender<BatchSender<Q, A>>>>,
}

struct State<Q, A> {
    senders: usize,
    /// The number of `senders` that are about to take a batch from the queue.
    collecting: usize,
    waiting: VecDeque<(Q, oneshot::Sender<Result<A>>)>,
}

impl<Q: Clone + Send + 'static, A: Send + 'static> RequestBatcher<Q, A> {
    /// Creates a batcher that sends each batch with `send`, with at most `max_in_flight` batches in
    /// flight.
    pub(super) fn new(
        max_in_flight: usize,
        send: impl Fn(Vec<Q>) -> BatchFuture<A> + Send + Sync + 'static,
    ) -> Self {
        Self::with_linger(max_in_flight, Duration::ZERO, send)
    }

    /// Creates a batcher like [`Self::new`] in which a small batch waits up to `linger` for one that
    /// is in flight, and collects more requests during that time (Nagle's algorithm).
    pub(super) fn with_linger(
        max_in_flight: usize,
        linger: Duration,
        send: impl Fn(Vec<Q>) -> BatchFuture<A> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            send: Box::new(send),
            max_senders: max_in_flight,
            linger,
            batch_completed: Notify::new(),
            idle_task: Mutex::default(),
            state: Mutex::new(State {
                senders: 0,
                collecting: 0,
                waiting: VecDeque::new(),
            }),
        }))
    }

    /// Submits one request and waits for its response.
    pub(super) async fn submit(&self, request: Q) -> Result<A> {
        let _phase = arustio_client_core::telemetry::timing::metadata();
        loop {
            let (reply_tx, reply_rx) = oneshot::channel();
            let sender = self.enqueue(request.clone(), reply_tx);
            let task = sender.and_then(|sender| self.start(sender));
            if let Ok(response) = reply_rx.await {
                return response;
            }
            // If the runtime has shut down, another task would not run either.
            if let Some(Err(error)) = task.and_then(|task| task.now_or_never()) {
                let message = format!("cannot send a request to the metadata service: {error}");
                return Err(FsError::new(ErrorKind::Internal, message));
            }
        }
    }

    /// Runs `sender` in the idle task, or else in a new task, which it returns.
    fn start(&self, mut sender: BatchSender<Q, A>) -> Option<JoinHandle<()>> {
        let idle_task = self.0.idle_task.lock().take();
        if let Some(idle_task) = idle_task {
            sender = idle_task.send(sender).err()?;
        }
        Some(tokio::spawn(async move {
            loop {
                let shared = Arc::clone(&sender.shared);
                sender.run().await;
                let (next_tx, next_rx) = oneshot::channel();
                *shared.idle_task.lock() = Some(next_tx);
                drop(shared);
                let Ok(next) = next_rx.await else { return };
                sender = next;
            }
        }))
    }

    /// Queues a request, whose response is sent to `reply_tx`. If the queue now holds more requests
    /// than the sending tasks are about to take, and the in-flight limit allows another batch,
    /// returns a new sender that the caller must start.
    fn enqueue(
        &self,
        request: Q,
        reply_tx: oneshot::Sender<Result<A>>,
    ) -> Option<BatchSender<Q, A>> {
        let mut state = self.0.state.lock();
        state.waiting.push_back((request, reply_tx));
        let has_capacity = state.waiting.len() <= state.collecting * MAX_REQUESTS_PER_BATCH;
        if has_capacity || state.senders == self.0.max_senders {
            return None;
        }
        state.senders += 1;
        state.collecting += 1;
        Some(BatchSender {
            shared: Arc::clone(&self.0),
            is_collecting: true,
        })
    }
}

/// A task that sends one batch after another for as long as requests are queued.
struct BatchSender<Q, A> {
    shared: Arc<Shared<Q, A>>,
    is_collecting: bool,
}

impl<Q, A> BatchSender<Q, A> {
    async fn run(mut self) {
        loop {
            // Let ready callers queue their requests first, such as those woken by the last batch.
            tokio::task::yield_now().await;
            self.linger().await;
            self.send_next().await;
            let mut state = self.shared.state.lock();
            if state.waiting.len() <= state.collecting * MAX_REQUESTS_PER_BATCH {
                return;
            }
            state.collecting += 1;
            self.is_collecting = true;
        }
    }

    async fn linger(&self) {
        let completed = self.shared.batch_completed.notified();
        let should_wait = !self.shared.linger.is_zero() && {
            let state = self.shared.state.lock();
            state.senders > state.collecting && state.waiting.len() < MIN_EFFICIENT_BATCH
        };
        if should_wait {
            let _elapsed = timeout(self.shared.linger, completed).await;
        }
    }

    async fn send_next(&mut self) {
        let (requests, mut reply_txs): (Vec<_>, VecDeque<_>) = {
            let mut state = self.shared.state.lock();
            state.collecting -= 1;
            self.is_collecting = false;
            let waiting = std::iter::from_fn(|| state.waiting.pop_front());
            let live = waiting.filter(|(_, reply_tx)| !reply_tx.is_closed());
            live.take(MAX_REQUESTS_PER_BATCH).unzip()
        };
        let Some(mut first) = reply_txs.pop_front() else {
            return;
        };
        let responses = tokio::select! {
            biased;
            // The RPC has the first caller's deadline, so it is canceled together with that caller.
            () = first.closed() => return,
            responses = (self.shared.send)(requests) => responses,
        };
        // Any of the callers may have stopped waiting.
        let first_response = responses.map(|(first_response, others)| {
            for (reply_tx, response) in reply_txs.into_iter().zip(others) {
                let _ = reply_tx.send(Ok(response));
            }
            first_response
        });
        let _ = first.send(first_response);
    }
}

impl<Q, A> Drop for BatchSender<Q, A> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.senders -= 1;
        state.collecting -= usize::from(self.is_collecting);
        // Drop the requests that were waiting for this sender, so that their callers resubmit them.
        let capacity = state.collecting * MAX_REQUESTS_PER_BATCH;
        state.waiting.truncate(capacity);
        drop(state);
        self.shared.batch_completed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::sync::Semaphore;

    use super::*;

    /// With a paused clock, this timeout expires once no task can make progress.
    const IDLE: Duration = Duration::from_secs(1);
    /// A batch that starts with this request fails.
    const FAILING_REQUEST: u32 = 999;

    /// A fake server that records each batch, waits for a permit, and responds with ten times each
    /// request.
    #[derive(Debug)]
    struct Server {
        permits: Semaphore,
        seen: Mutex<Vec<Vec<u32>>>,
        /// The maximum number of requests per batch that get a response.
        max_responses: usize,
    }

    impl Server {
        async fn handle(self: Arc<Self>, requests: Vec<u32>) -> Result<(u32, Vec<u32>)> {
            self.seen.lock().push(requests.clone());
            self.permits.acquire().await.unwrap().forget();
            if requests[0] == FAILING_REQUEST {
                return Err(FsError::new(ErrorKind::Timeout, "no response"));
            }
            let mut responses = requests.iter().map(|request| request * 10);
            let first = responses.next().unwrap();
            Ok((first, responses.take(self.max_responses - 1).collect()))
        }
    }

    fn setup(permits: usize, max_responses: usize) -> (Arc<Server>, RequestBatcher<u32, u32>) {
        let server = Arc::new(Server {
            permits: Semaphore::new(permits),
            seen: Mutex::default(),
            max_responses,
        });
        let handle = Arc::clone(&server);
        let send = move |requests| Arc::clone(&handle).handle(requests).boxed();
        (server, RequestBatcher::new(2, send))
    }

    async fn submit_all(batcher: &RequestBatcher<u32, u32>, count: u32) -> Vec<u32> {
        let responses = join_all((0..count).map(|request| batcher.submit(request))).await;
        responses
            .into_iter()
            .map(|response| response.unwrap())
            .collect()
    }

    #[test]
    fn a_request_fails_after_the_runtime_has_shut_down() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);
        let (_, batcher) = setup(1, 1);
        let response = handle.block_on(async { batcher.submit(1).now_or_never() });
        assert_eq!(response.unwrap().unwrap_err().kind(), ErrorKind::Internal);
    }

    /// Submits `count` requests one after another, and returns their futures, which are still
    /// pending.
    async fn start_requests(
        batcher: &RequestBatcher<u32, u32>,
        count: u32,
    ) -> Vec<BoxFuture<'_, Result<u32>>> {
        let mut futures: Vec<_> = (0..count).map(|it| batcher.submit(it).boxed()).collect();
        for pending in &mut futures {
            timeout(IDLE, pending).await.unwrap_err();
        }
        futures
    }

    #[tokio::test]
    async fn simultaneous_requests_use_as_few_batches_as_possible() {
        let (server, batcher) = setup(100, 100);
        let count = u32::try_from(MAX_REQUESTS_PER_BATCH).unwrap() * 3 + 5;
        let expected: Vec<_> = (0..count).map(|request| request * 10).collect();
        assert_eq!(submit_all(&batcher, count).await, expected);
        let sizes: Vec<usize> = server.seen.lock().iter().map(Vec::len).collect();
        assert_eq!(
            sizes,
            [
                MAX_REQUESTS_PER_BATCH,
                MAX_REQUESTS_PER_BATCH,
                MAX_REQUESTS_PER_BATCH,
                5
            ]
        );
        assert_eq!(batcher.0.state.lock().senders, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_batched_while_all_senders_are_busy() {
        let (server, batcher) = setup(0, 100);
        let pending = start_requests(&batcher, 5).await;
        server.permits.add_permits(3);
        assert!(join_all(pending).await.iter().all(Result::is_ok));
        assert_eq!(*server.seen.lock(), [vec![0], vec![1], vec![2, 3, 4]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_batch_lingers_until_the_previous_one_completes_or_is_slow() {
        let (server, _) = setup(0, 100);
        let handle = Arc::clone(&server);
        let send = move |requests| Arc::clone(&handle).handle(requests).boxed();
        let batcher = RequestBatcher::with_linger(4, IDLE * 10, send);
        let _pending = start_requests(&batcher, 4).await;
        assert_eq!(*server.seen.lock(), [[0]]);
        server.permits.add_permits(1);
        tokio::time::sleep(IDLE).await;
        assert_eq!(server.seen.lock()[1..], [[1, 2, 3]]);
        timeout(IDLE * 11, batcher.submit(4)).await.unwrap_err();
        assert_eq!(server.seen.lock()[2..], [[4]]);
    }

    #[tokio::test]
    async fn a_request_without_a_response_is_resubmitted() {
        let (_, batcher) = setup(100, 1);
        assert_eq!(submit_all(&batcher, 5).await, [0, 10, 20, 30, 40]);
        let (bad, good) = tokio::join!(biased; batcher.submit(FAILING_REQUEST), batcher.submit(1));
        assert_eq!((bad.ok(), good.ok()), (None, Some(10)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_canceled_request_is_not_sent_and_blocks_no_other() {
        let (server, batcher) = setup(0, 100);
        let last = start_requests(&batcher, 4).await.pop().unwrap();
        server.permits.add_permits(1);
        assert_eq!(timeout(IDLE, last).await.unwrap().unwrap(), 30);
        assert_eq!(*server.seen.lock(), [[0], [1], [3]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_is_not_polled_blocks_no_other() {
        let (server, batcher) = setup(0, 100);
        let _unpolled = start_requests(&batcher, 3).await;
        server.permits.add_permits(100);
        assert_eq!(timeout(IDLE, batcher.submit(7)).await.unwrap().unwrap(), 70);
    }
}
