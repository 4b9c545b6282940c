//! Request and response body wrappers that count bytes and truncate responses for fault injection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use s3s::StdError;

use super::exchange::Exchange;
use super::faults::FaultAction;
use super::stats::Transfer;

/// A request body that counts the bytes received. If it is dropped early, the unread part moves to
/// the [`Remainder`].
#[derive(Debug)]
pub(crate) struct CountedBody {
    inner: Option<Incoming>,
    exchange: Arc<Exchange>,
    remainder: Remainder,
    has_received_data: bool,
}

/// A shared slot that receives the unread part of a request body.
pub(crate) type Remainder = Arc<Mutex<Option<Incoming>>>;

impl CountedBody {
    pub(crate) fn new(body: Incoming, exchange: Arc<Exchange>) -> (Self, Remainder) {
        let remainder = Remainder::default();
        let counted = Self {
            inner: Some(body),
            exchange,
            remainder: Arc::clone(&remainder),
            has_received_data: false,
        };
        (counted, remainder)
    }
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(inner) = &mut self.inner else {
            return Poll::Ready(None);
        };
        let mut frame = ready!(Pin::new(inner).poll_frame(cx));
        if let Some(Ok(frame)) = &mut frame
            && let Some(data) = frame.data_mut().filter(|data| !data.is_empty())
            && !std::mem::replace(&mut self.has_received_data, true)
            && self.exchange.action() == Some(FaultAction::CorruptUpload)
        {
            let mut corrupted = data.to_vec();
            corrupted[0] ^= 1;
            *data = corrupted.into();
        }
        match &frame {
            Some(Ok(frame)) => {
                let len = frame.data_ref().map_or(0, Bytes::len);
                let stats = self.exchange.stats();
                stats.record_bytes_in(self.exchange.operation(), len as u64);
            }
            Some(Err(_)) | None => self.inner = None,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let inner = self.inner.as_ref();
        inner.map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl Drop for CountedBody {
    fn drop(&mut self) {
        *self.remainder.lock() = self.inner.take().filter(|body| !body.is_end_stream());
    }
}

/// Reads and discards the rest of a request body, so that a rejected client receives the response
/// instead of a broken connection. Stops after `limit` bytes.
pub(crate) async fn discard(remainder: &Remainder, limit: u64) {
    let Some(mut body) = remainder.lock().take() else {
        return;
    };
    let mut discarded = 0;
    while discarded < limit {
        let next = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        let Some(Ok(frame)) = next else { return };
        discarded += frame.data_ref().map_or(0, Bytes::len) as u64;
    }
}

/// A response body that counts the bytes sent and can be truncated by an injected fault.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    inner: s3s::Body,
    exchange: Arc<Exchange>,
    _transfer: Transfer,
    truncation: Truncation,
}

/// How a response body is truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Truncation {
    /// The whole body is sent.
    Disabled,
    /// The body ends normally after this many more bytes.
    Short(u64),
    /// The body fails with an error after `remaining` more bytes. `flushed` becomes `true` once
    /// those bytes have been flushed to the connection.
    Abort { remaining: u64, flushed: bool },
}

impl ResponseBody {
    pub(crate) fn new(
        inner: s3s::Body,
        exchange: Arc<Exchange>,
        transfer: Transfer,
        truncation: Truncation,
    ) -> Self {
        Self {
            inner,
            exchange,
            _transfer: transfer,
            truncation,
        }
    }

    /// Truncates a frame to the number of bytes that may still be sent.
    fn trim(&mut self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let remaining = match &mut self.truncation {
            Truncation::Disabled => return frame,
            Truncation::Short(remaining) | Truncation::Abort { remaining, .. } => remaining,
        };
        let Ok(mut data) = frame.into_data() else {
            return Frame::data(Bytes::new());
        };
        data.truncate(usize::try_from(*remaining).unwrap_or(usize::MAX));
        *remaining -= data.len() as u64;
        Frame::data(data)
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        match &mut self.truncation {
            Truncation::Short(0) => return Poll::Ready(None),
            // Returning `Pending` once makes hyper flush what it has buffered.
            Truncation::Abort {
                remaining: 0,
                flushed,
            } if !*flushed => {
                *flushed = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Truncation::Abort { remaining: 0, .. } => {
                return Poll::Ready(Some(Err("an injected fault".into())));
            }
            Truncation::Disabled | Truncation::Short(_) | Truncation::Abort { .. } => {}
        }
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let Some(Ok(frame)) = frame else {
            return Poll::Ready(frame);
        };
        let frame = self.trim(frame);
        let len = frame.data_ref().map_or(0, Bytes::len);
        self.exchange
            .stats()
            .record_bytes_out(self.exchange.operation(), len as u64);
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self.truncation {
            Truncation::Disabled => self.inner.is_end_stream(),
            Truncation::Short(remaining) => remaining == 0,
            Truncation::Abort { .. } => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self.truncation {
            Truncation::Short(remaining) => SizeHint::with_exact(remaining),
            // An aborted body still advertises its full length.
            Truncation::Disabled | Truncation::Abort { .. } => self.inner.size_hint(),
        }
    }
}
