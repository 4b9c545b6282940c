//! A bandwidth limit for each connection, like the one that cloud object stores have.

use std::io;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// Maximum number of bytes per write. The rate limiter charges for a write only after it has been
/// sent, so this is also the largest possible burst.
const MAX_WRITE_BYTES: usize = 128 << 10;
/// How far the rate limiter may fall behind its schedule and still make up the lost time, so that
/// late timers do not lower the rate. A longer gap counts as idle time and does not allow a burst
/// afterward.
const MAX_CATCH_UP: Duration = Duration::from_millis(10);

/// A stream that transfers at most a given number of bytes per second in each direction.
#[derive(Debug)]
pub(crate) struct Throttled<S> {
    stream: S,
    reads: RateLimiter,
    writes: RateLimiter,
}

impl<S> Throttled<S> {
    pub(crate) fn new(stream: S, bytes_per_second: NonZeroU64) -> Self {
        Self {
            stream,
            reads: RateLimiter::new(bytes_per_second),
            writes: RateLimiter::new(bytes_per_second),
        }
    }
}

#[derive(Debug)]
struct RateLimiter {
    bytes_per_second: NonZeroU64,
    /// Expires when the next transfer may start.
    timer: Pin<Box<Sleep>>,
}

impl RateLimiter {
    fn new(bytes_per_second: NonZeroU64) -> Self {
        Self {
            bytes_per_second,
            timer: Box::pin(sleep_until(Instant::now())),
        }
    }

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Polling the timer would round a deadline that has just passed up to the next millisecond.
        if self.timer.deadline() <= Instant::now() {
            return Poll::Ready(());
        }
        self.timer.as_mut().poll(cx)
    }

    fn record(&mut self, bytes: usize) {
        let now = Instant::now();
        let scheduled = self.timer.deadline();
        let idle = now.saturating_duration_since(scheduled) > MAX_CATCH_UP;
        let start = if idle { now } else { scheduled };
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.get() as f64);
        self.timer.as_mut().reset(start + cost);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Throttled<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.reads.poll_ready(cx));
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.reads.record(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Throttled<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.writes.poll_ready(cx));
        let buf = &buf[..buf.len().min(MAX_WRITE_BYTES)];
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf))?;
        self.writes.record(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Returns `true`, so that hyper does not copy response bodies into one contiguous buffer. Real
    /// vectored writes are not needed: the default `poll_write_vectored` passes the first slice to
    /// `poll_write`.
    fn is_write_vectored(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const RATE: NonZeroU64 = NonZeroU64::new(90_000_000).unwrap();
    /// Number of bytes that take 100 ms to transfer at `RATE`.
    const BYTES: usize = 9_000_000;

    fn assert_took_100_ms(started: Instant) {
        let millis = started.elapsed().as_millis();
        assert!((97..=102).contains(&millis), "{millis} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_limited_and_idle_time_earns_no_credit() {
        let mut stream = Throttled::new(tokio::io::sink(), RATE);
        for _ in 0..2 {
            let started = Instant::now();
            stream.write_all(&vec![0; BYTES]).await.unwrap();
            assert_took_100_ms(started);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_are_limited() {
        let mut stream = Throttled::new(tokio::io::repeat(0), RATE);
        let started = Instant::now();
        let mut buffer = vec![0; BYTES / 100];
        for _ in 0..100 {
            stream.read_exact(&mut buffer).await.unwrap();
        }
        assert_took_100_ms(started);
    }
}
