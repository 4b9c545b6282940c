//! Accepts TCP connections, serves HTTP/1 on them, and closes or resets them.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::frontend::{Frontend, ResetFlag};
use super::throttle::Throttled;

/// Maximum number of open connections. Further connections wait in the accept queue.
const MAX_CONNECTIONS: usize = 16_384;
/// Time that in-flight responses get to finish when the server stops.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Delay before retrying a failed `accept`, for example when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// Accepts connections until the server stops.
pub(crate) async fn accept(listener: TcpListener, frontend: Frontend) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let tasks = frontend.tasks.clone();
    let accepting = async {
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
                return;
            };
            match listener.accept().await {
                Ok((stream, _)) => drop(tasks.spawn(serve(stream, frontend.clone(), permit))),
                Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
            }
        }
    };
    frontend.stopping.run_until_cancelled(accepting).await;
}

async fn serve(stream: TcpStream, frontend: Frontend, _permit: OwnedSemaphorePermit) {
    frontend.stats.record_connection();
    // Without `TCP_NODELAY`, small responses wait for ACKs. A failure only affects latency.
    let _ = stream.set_nodelay(true);
    let reset_flag = Arc::new(ResetFlag::default());
    let io = ResettableStream {
        stream,
        reset_flag: Arc::clone(&reset_flag),
    };
    match frontend.bytes_per_second {
        Some(rate) => serve_http(Throttled::new(io, rate), frontend, reset_flag).await,
        None => serve_http(io, frontend, reset_flag).await,
    }
}

async fn serve_http(
    io: impl AsyncRead + AsyncWrite + Unpin,
    frontend: Frontend,
    reset_flag: Arc<ResetFlag>,
) {
    let stopping = frontend.stopping.clone();
    let handle =
        service_fn(move |request| frontend.clone().handle(request, Arc::clone(&reset_flag)));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(io), handle);
    let mut connection = pin!(connection);
    // Connection errors matter only to the client. The counters record how each request ended.
    tokio::select! {
        _ = connection.as_mut() => return,
        () = stopping.cancelled() => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, connection).await;
}

/// A TCP stream that is reset on drop if its `ResetFlag` is set, and closed normally otherwise.
#[derive(Debug)]
struct ResettableStream {
    stream: TcpStream,
    reset_flag: Arc<ResetFlag>,
}

impl Drop for ResettableStream {
    fn drop(&mut self) {
        if self.reset_flag.is_set() {
            // Closing a socket with a zero linger time sends a reset. If the option cannot be set,
            // the client sees a normal close, still without a response.
            let _ = self.stream.set_zero_linger();
        }
    }
}

impl AsyncRead for ResettableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ResettableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.reset_flag.is_set() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
