//! Idle timeouts for HTTP request and response bodies.
//!
//! A slow link is not an error: a transfer may take any time while it makes progress, and fails
//! only if it stalls. The caller sets any limit on a request's total duration.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use http_body::{Body, Frame, SizeHint};
use object_store::client::{HttpError, HttpErrorKind, HttpRequestBody};
use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::error::UfsError;
use crate::layer::UfsMetrics;

/// Maximum number of bytes passed to the connection at a time. Each chunk that it accepts counts as
/// progress.
const SEND_CHUNK_SIZE: usize = 128 << 10;
/// Chunks that are accepted within this time of the first may only have filled the socket's buffers,
/// so they do not show that the store is receiving data.
const BUFFER_FILL_TIME: Duration = Duration::from_secs(1);

/// The timeouts for an HTTP transfer that makes no progress.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TransferTimeouts {
    /// Maximum time between two chunks of a request or response body.
    pub(crate) idle: Duration,
    /// Maximum time between the last chunk of a non-empty request body and the response.
    pub(crate) response: Duration,
}

/// The error for a transfer that made no progress for the given duration.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("the transfer made no progress for {0:?}")]
pub(crate) struct StallTimeout(pub(crate) Duration);

impl StallTimeout {
    fn into_http_error(self) -> HttpError {
        HttpError::new(HttpErrorKind::Timeout, self)
    }
}

/// A shared handle for observing the progress of sending a request body.
#[derive(Debug, Clone)]
pub(crate) struct SendProgress(Arc<Mutex<LastProgress>>);

#[derive(Debug, Clone, Copy)]
struct LastProgress {
    at: Instant,
    /// Whether the connection has accepted the whole body.
    is_complete: bool,
}

impl SendProgress {
    /// Waits until the request body stalls or the response is overdue, and returns the timeout
    /// error.
    pub(crate) async fn wait_for_stall(&self, timeouts: TransferTimeouts) -> HttpError {
        loop {
            let last = *self.0.lock();
            let timeout = if last.is_complete {
                timeouts.response
            } else {
                timeouts.idle
            };
            if last.at.elapsed() >= timeout {
                return StallTimeout(timeout).into_http_error();
            }
            sleep_until(last.at + timeout).await;
        }
    }
}

type Chunks = BoxStream<'static, Result<Bytes, HttpError>>;

/// A request body that is produced while it is sent. It is attached to the request as an extension,
/// because the bodies of `object_store` are held in memory.
#[derive(Clone)]
pub(crate) struct StreamedBody {
    length: u64,
    chunks: Arc<Mutex<Option<Chunks>>>,
}

impl StreamedBody {
    /// Creates a body of `length` bytes.
    pub(crate) fn new(length: u64, chunks: BoxStream<'static, Result<Bytes, UfsError>>) -> Self {
        let chunks = chunks.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error));
        Self {
            length,
            chunks: Arc::new(Mutex::new(Some(chunks.boxed()))),
        }
    }

    /// Returns the body for sending. After the first call it is truncated, which fails the request.
    pub(crate) fn take(&self) -> (TrackedRequestBody, SendProgress) {
        let chunks = self.chunks.lock().take();
        let chunks = chunks.unwrap_or_else(|| stream::empty().boxed());
        TrackedRequestBody::from_chunks(self.length, chunks)
    }
}

/// A request body that is sent in chunks and records when the connection accepts each one.
pub(crate) struct TrackedRequestBody {
    /// The mutex is never locked. It makes the body `Sync`, which `reqwest` requires.
    inner: Mutex<Chunks>,
    chunk: Bytes,
    remaining: u64,
    progress: SendProgress,
    first_chunk_at: Option<Instant>,
    /// Receives the progress of a slow upload.
    pub(crate) metrics: Option<Arc<UfsMetrics>>,
}

impl TrackedRequestBody {
    pub(crate) fn new(mut body: HttpRequestBody) -> (Self, SendProgress) {
        let length = body.content_length() as u64;
        let frames = stream::poll_fn(move |cx| Pin::new(&mut body).poll_frame(cx));
        let chunks = frames.map_ok(|frame| frame.into_data().unwrap_or_default());
        Self::from_chunks(length, chunks.boxed())
    }

    fn from_chunks(length: u64, chunks: Chunks) -> (Self, SendProgress) {
        let progress = SendProgress(Arc::new(Mutex::new(LastProgress {
            at: Instant::now(),
            is_complete: false,
        })));
        let body = Self {
            remaining: length,
            inner: Mutex::new(chunks),
            chunk: Bytes::new(),
            progress: progress.clone(),
            first_chunk_at: None,
            metrics: None,
        };
        (body, progress)
    }
}

impl Body for TrackedRequestBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.chunk.is_empty() {
            let Some(chunk) = ready!(self.inner.get_mut().poll_next_unpin(cx)?) else {
                return Poll::Ready(None);
            };
            self.chunk = chunk;
        }
        let length = self.chunk.len().min(SEND_CHUNK_SIZE);
        let chunk = self.chunk.split_to(length);
        self.remaining = self.remaining.saturating_sub(length as u64);
        let now = Instant::now();
        if now - *self.first_chunk_at.get_or_insert(now) > BUFFER_FILL_TIME
            && let Some(metrics) = &self.metrics
        {
            metrics.record_progress();
        }
        *self.progress.0.lock() = LastProgress {
            at: now,
            is_complete: self.remaining == 0,
        };
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

/// A response body that fails if no data arrives within the idle timeout.
pub(crate) struct IdleTimeoutBody {
    inner: reqwest::Body,
    idle: Duration,
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl IdleTimeoutBody {
    pub(crate) fn new(inner: reqwest::Body, idle: Duration) -> Self {
        Self {
            inner,
            idle,
            idle_timer: None,
        }
    }
}

impl Body for IdleTimeoutBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            self.idle_timer = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(map_reqwest_error)));
        }
        let idle = self.idle;
        let idle_timer = self.idle_timer.get_or_insert_with(|| Box::pin(sleep(idle)));
        ready!(idle_timer.as_mut().poll(cx));
        self.idle_timer = None;
        Poll::Ready(Some(Err(StallTimeout(idle).into_http_error())))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Converts a `reqwest` error to an [`HttpError`], removing the URL from its message.
pub(crate) fn map_reqwest_error(error: reqwest::Error) -> HttpError {
    // A connect timeout is classified as a connection failure, because nothing was sent.
    let kind = match (error.is_connect(), error.is_timeout(), error.is_decode()) {
        (true, _, _) => HttpErrorKind::Connect,
        (_, true, _) => HttpErrorKind::Timeout,
        (_, _, true) => HttpErrorKind::Decode,
        _ => HttpErrorKind::Interrupted,
    };
    HttpError::new(kind, error.without_url())
}

/// Returns how long the transfer was stalled if `error` is a [`StallTimeout`].
pub(crate) fn stall_duration(error: &(dyn Error + 'static)) -> Option<Duration> {
    error.downcast_ref::<StallTimeout>().map(|stall| stall.0)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    const TIMEOUTS: TransferTimeouts = TransferTimeouts {
        idle: Duration::from_secs(30),
        response: Duration::from_secs(60),
    };

    async fn next_chunk_len(body: &mut TrackedRequestBody) -> usize {
        let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
        let chunk = frame.map(|frame| frame.unwrap().into_data().unwrap());
        chunk.map_or(0, |chunk| chunk.len())
    }

    #[tokio::test(start_paused = true)]
    async fn filling_the_socket_buffers_is_not_progress_of_the_store() {
        let (mut body, _) = TrackedRequestBody::new(vec![0u8; 3 * SEND_CHUNK_SIZE].into());
        let metrics = Arc::clone(body.metrics.insert(Arc::default()));
        for (seconds, progress) in [(5, 0), (0, 0), (5, 1)] {
            sleep(Duration::from_secs(seconds)).await;
            let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
            frame.await.unwrap().unwrap();
            assert_eq!(metrics.progress(), progress);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_does_not_time_out_while_it_makes_progress() {
        let chunk_count = 20;
        let bytes = Bytes::from(vec![7; chunk_count * SEND_CHUNK_SIZE]);
        let (mut body, progress) = TrackedRequestBody::new(bytes.into());
        let start = Instant::now();
        let slow_transfer = async {
            for _ in 0..chunk_count {
                sleep(TIMEOUTS.idle * 9 / 10).await;
                assert_eq!(next_chunk_len(&mut body).await, SEND_CHUNK_SIZE);
            }
            // The store is also slow to respond.
            sleep(TIMEOUTS.response * 9 / 10).await;
        };
        tokio::select! {
            () = slow_transfer => {}
            error = progress.wait_for_stall(TIMEOUTS) => panic!("{error} after {:?}", start.elapsed()),
        }
        assert_eq!(next_chunk_len(&mut body).await, 0);
        progress.wait_for_stall(TIMEOUTS).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_request_times_out() {
        let (mut body, progress) =
            TrackedRequestBody::new(Bytes::from(vec![7; 2 * SEND_CHUNK_SIZE]).into());
        next_chunk_len(&mut body).await;
        let start = Instant::now();
        let error = progress.wait_for_stall(TIMEOUTS).await;
        assert_eq!(start.elapsed(), TIMEOUTS.idle);
        assert_eq!(error.kind(), HttpErrorKind::Timeout);
    }
}
