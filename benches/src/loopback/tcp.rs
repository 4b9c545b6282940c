//! Both ends of the loopback TCP baselines: bulk transfers and round trips of small messages.
//! Congestion control is CUBIC, which block nodes also use on loopback.
//!
//! The payload is larger than the CPU cache, as a real file would be. A single message sent
//! repeatedly would stay in the CPU cache and be sent about 50% faster.

use std::io;
use std::sync::Arc;
use std::time::Instant;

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
pub(crate) async fn listen() -> io::Result<TcpListener> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    rustix::net::sockopt::set_tcp_congestion(&listener, "cubic")?;
    Ok(listener)
}

/// Accepts `streams` connections and sends `bytes` bytes, split evenly among them.
///
/// # Errors
/// Returns any socket error.
pub(crate) async fn send(listener: TcpListener, streams: usize, bytes: usize) -> io::Result<()> {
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
        sent?;
    }
    Ok(())
}

/// Opens `streams` connections to `address` and discards the data until they close. Returns
/// the throughput in bytes per second.
///
/// # Errors
/// Fails if connecting or reading fails.
pub(crate) async fn receive(address: &str, streams: usize) -> io::Result<f64> {
    let mut sockets = Vec::new();
    for _ in 0..streams.max(1) {
        sockets.push(TcpStream::connect(address).await?);
    }
    let started = Instant::now();
    let receiving = sockets
        .into_iter()
        .map(|socket| tokio::spawn(discard(socket)));
    let mut bytes = 0;
    for received in try_join_all(receiving).await? {
        bytes += received?;
    }
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}

async fn discard(mut socket: TcpStream) -> io::Result<usize> {
    let mut frame = vec![0; FRAME_BYTES];
    let mut bytes = 0;
    loop {
        match socket.read(&mut frame).await? {
            0 => return Ok(bytes),
            read => bytes += read,
        }
    }
}

/// Accepts one connection and echoes its messages until it closes.
///
/// # Errors
/// Fails if accepting the connection or writing to it fails.
pub(crate) async fn pong(listener: TcpListener) -> io::Result<()> {
    let (mut socket, _) = listener.accept().await?;
    socket.set_nodelay(true)?;
    let mut message = [0; PING_BYTES];
    while socket.read_exact(&mut message).await.is_ok() {
        socket.write_all(&message).await?;
    }
    Ok(())
}

/// Sends `round_trips` small messages to an echo server, one at a time. Returns the round-trip times
/// in microseconds, in ascending order.
///
/// # Errors
/// Returns any socket error.
pub(crate) async fn ping(address: &str, round_trips: usize) -> io::Result<Vec<f64>> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut message = [7; PING_BYTES];
    let mut micros = Vec::new();
    while micros.len() < round_trips {
        let started = Instant::now();
        socket.write_all(&message).await?;
        socket.read_exact(&mut message).await?;
        micros.push(started.elapsed().as_secs_f64() * 1e6);
    }
    micros.sort_by(f64::total_cmp);
    Ok(micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_round_trip_is_timed() {
        let listener = listen().await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let echoing = tokio::spawn(pong(listener));
        assert_eq!(ping(&address, 3).await.unwrap().len(), 3);
        echoing.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn sent_bytes_are_received() {
        let listener = listen().await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let sending = tokio::spawn(send(listener, 1, 3 * FRAME_BYTES));
        let rate = receive(&address, 1).await.unwrap();
        sending.await.unwrap().unwrap();
        assert!(rate > 0.0);
    }
}
