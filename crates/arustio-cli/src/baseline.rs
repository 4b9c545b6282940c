//! Benchmark baselines: what this machine achieves without Arustio.
//!
//! The baselines are loopback TCP throughput, TCP round trips of small messages, and memory copies.
//! `arustio bench` runs both ends in its own process right after the workload. The harness in
//! `benches/` runs each end as a separate process. Congestion control is CUBIC, which block nodes
//! also use on loopback.
//!
//! The payload is larger than the CPU cache, as a real file would be. A single message sent
//! repeatedly would stay in the CPU cache and be sent about 50% faster.

use std::hint::black_box;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// The size of each socket write and of the receive buffer, in bytes.
const FRAME_BYTES: usize = 1 << 20;
/// The size of the payload that all connections cycle through, in bytes.
const PAYLOAD_BYTES: usize = 64 << 20;
/// The size of a ping-pong message, in bytes.
const PING_BYTES: usize = 64;

/// Binds a TCP listener with CUBIC congestion control to a free loopback port.
///
/// # Errors
/// Fails if no port is free or the kernel does not support CUBIC.
pub async fn listen() -> io::Result<TcpListener> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    rustix::net::sockopt::set_tcp_congestion(&listener, "cubic")?;
    Ok(listener)
}

/// Accepts `streams` connections and sends `bytes` bytes, split evenly among them. Sends less if a
/// receiver disconnects early.
///
/// # Errors
/// Returns any socket error other than a disconnected receiver.
pub async fn send(listener: TcpListener, streams: usize, bytes: usize) -> io::Result<()> {
    let mut sockets = Vec::new();
    for _ in 0..streams.max(1) {
        sockets.push(listener.accept().await?.0);
    }
    let frames = bytes / FRAME_BYTES / sockets.len();
    let payload = Arc::new(vec![7; PAYLOAD_BYTES]);
    let sending = sockets.into_iter().map(|mut socket| {
        let payload = Arc::clone(&payload);
        tokio::spawn(async move {
            for frame in payload.chunks(FRAME_BYTES).cycle().take(frames) {
                socket.write_all(frame).await?;
            }
            socket.shutdown().await
        })
    });
    for sent in try_join_all(sending).await? {
        sent.or_else(|error| match error.kind() {
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Ok(()),
            _ => Err(error),
        })?;
    }
    Ok(())
}

/// Opens `streams` connections to `address` and discards the data until they close or
/// `max_duration` elapses. Returns the throughput in bytes per second.
///
/// # Errors
/// Fails if connecting or reading fails.
pub async fn receive(
    address: &str,
    streams: usize,
    max_duration: Option<Duration>,
) -> io::Result<f64> {
    let mut sockets = Vec::new();
    for _ in 0..streams.max(1) {
        sockets.push(TcpStream::connect(address).await?);
    }
    let started = Instant::now();
    let end = max_duration.map(|max_duration| started + max_duration);
    let receiving = sockets
        .into_iter()
        .map(|socket| tokio::spawn(discard(socket, end)));
    let mut bytes = 0;
    for received in try_join_all(receiving).await? {
        bytes += received?;
    }
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}

async fn discard(mut socket: TcpStream, end: Option<Instant>) -> io::Result<usize> {
    let mut frame = vec![0; FRAME_BYTES];
    let mut bytes = 0;
    while end.is_none_or(|end| Instant::now() < end) {
        match socket.read(&mut frame).await? {
            0 => break,
            read => bytes += read,
        }
    }
    Ok(bytes)
}

/// Accepts one connection and echoes its messages until it closes.
///
/// # Errors
/// Fails if accepting the connection or writing to it fails.
pub async fn pong(listener: TcpListener) -> io::Result<()> {
    let (mut socket, _) = listener.accept().await?;
    socket.set_nodelay(true)?;
    let mut message = [0; PING_BYTES];
    while socket.read_exact(&mut message).await.is_ok() {
        socket.write_all(&message).await?;
    }
    Ok(())
}

/// Sends small messages to an echo server, one at a time, until `round_trips` have completed or
/// `max_duration` elapses. Returns the round-trip times in microseconds, in ascending order.
///
/// # Errors
/// Returns any socket error.
pub async fn ping(
    address: &str,
    round_trips: usize,
    max_duration: Duration,
) -> io::Result<Vec<f64>> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let end = Instant::now() + max_duration;
    let mut message = [7; PING_BYTES];
    let mut micros = Vec::new();
    while micros.len() < round_trips {
        let started = Instant::now();
        if started >= end {
            break;
        }
        socket.write_all(&message).await?;
        socket.read_exact(&mut message).await?;
        micros.push(started.elapsed().as_secs_f64() * 1e6);
    }
    micros.sort_by(f64::total_cmp);
    Ok(micros)
}

/// Measures loopback TCP throughput over `streams` connections for `max_duration`, with both ends
/// in this process. Returns bytes per second.
///
/// # Errors
/// Returns any socket error.
pub async fn loopback(streams: usize, max_duration: Duration) -> io::Result<f64> {
    let listener = listen().await?;
    let address = listener.local_addr()?.to_string();
    let sending = tokio::spawn(send(listener, streams, usize::MAX));
    let rate = receive(&address, streams, Some(max_duration)).await;
    sending.abort();
    rate
}

/// Measures round trips per second of small messages over `streams` loopback connections, with both
/// ends in this process. Each connection has one message in flight.
///
/// # Errors
/// Returns any socket error.
pub async fn ping_pong(streams: usize, max_duration: Duration) -> io::Result<f64> {
    let started = Instant::now();
    let pairs = (0..streams.max(1)).map(|_| async move {
        let listener = listen().await?;
        let address = listener.local_addr()?.to_string();
        let echo_server = tokio::spawn(pong(listener));
        let pinging = async move { ping(&address, usize::MAX, max_duration).await };
        let done = tokio::spawn(pinging).await?;
        echo_server.abort();
        done.map(|micros| micros.len())
    });
    let round_trips: usize = try_join_all(pairs).await?.into_iter().sum();
    Ok(round_trips as f64 / started.elapsed().as_secs_f64())
}

/// Measures single-threaded memory copy throughput, in bytes per second. Each copy writes `request`
/// bytes to a new allocation, as a read does for its caller. Blocks the thread for `max_duration`.
pub fn copy(request: usize, max_duration: Duration) -> f64 {
    let from = vec![7u8; request.clamp(4096, 64 << 20)];
    let started = Instant::now();
    let mut bytes = 0;
    while started.elapsed() < max_duration {
        black_box(from.to_vec());
        bytes += from.len();
    }
    bytes as f64 / started.elapsed().as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The duration of each test's measurement, equal to that of a real baseline measurement. With
    /// a shorter duration, a busy machine might transfer nothing.
    const TEST_DURATION: Duration = Duration::from_secs(1);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_baseline_finishes_with_a_positive_rate() {
        assert!(loopback(2, TEST_DURATION).await.unwrap() > 0.0);
        assert!(ping_pong(2, TEST_DURATION).await.unwrap() > 0.0);
        assert!(copy(1 << 20, TEST_DURATION) > 0.0);
    }

    #[tokio::test]
    async fn sent_bytes_are_received() {
        let listener = listen().await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let sending = tokio::spawn(send(listener, 1, 3 * FRAME_BYTES));
        let rate = receive(&address, 1, None).await.unwrap();
        sending.await.unwrap().unwrap();
        assert!(rate > 0.0);
    }
}
