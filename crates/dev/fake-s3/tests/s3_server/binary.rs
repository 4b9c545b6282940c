//! Tests of the `fake-s3` binary: its startup line, its control port and its shutdown.

use std::process::Stdio;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::client::Client;

/// Sends an unsigned HTTP request, such as `GET /stats`, and returns the raw response.
async fn send_unsigned(endpoint: &str, request: &str) -> String {
    let host = endpoint.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(host).await.unwrap();
    let request = format!("{request} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Starts the binary. Returns the process, the JSON of its first output line, and a client for its
/// bucket `data`.
async fn start(extra_args: &[&str]) -> (Child, Value, Client) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_fake-s3"))
        .args(["--bucket", "data", "--access-key", "key"])
        .args(["--secret-key", "secret"])
        .args(extra_args)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = lines.next_line().await.unwrap().unwrap();
    let startup_info: Value = serde_json::from_str(&line).unwrap();
    let client = Client::new(startup_info["endpoint"].as_str().unwrap(), "key", "secret");
    (child, startup_info, client)
}

#[tokio::test]
async fn delay_applies_to_every_response_without_serializing_requests() {
    let delay = Duration::from_secs(1);
    let (_child, _, client) = start(&["--delay-ms", "1000"]).await;
    let started = Instant::now();
    let requests = (0..100).map(async |_| {
        assert_eq!(client.get("x").await.status, 404);
        assert!(started.elapsed() >= delay);
    });
    join_all(requests).await;
    // Run sequentially, the requests would take 100 times the delay. With a concurrency of ten,
    // they would take 10 times the delay.
    assert!(started.elapsed() < 8 * delay, "{:?}", started.elapsed());
}

#[tokio::test]
async fn binary_prints_its_addresses_and_exits_on_sigterm() {
    let extra_args = ["--profile", "minio", "--stats-listen", "127.0.0.1:0"];
    let (mut child, startup_info, client) = start(&extra_args).await;
    assert_eq!(client.put("x", "hello").await.status, 200);
    assert_eq!(client.get("x").await.text(), "hello");

    let stats = startup_info["stats"].as_str().unwrap();
    let response = send_unsigned(stats, "GET /stats").await;
    let json = response.split_once("\r\n\r\n").unwrap().1;
    let json: Value = serde_json::from_str(json).unwrap();
    assert_eq!(json["operations"]["GetObject"]["bytes_out"], 5);
    send_unsigned(stats, "POST /reset").await;
    assert!(
        !send_unsigned(stats, "GET /stats")
            .await
            .contains("GetObject")
    );
    assert!(
        send_unsigned(stats, "GET /none")
            .await
            .starts_with("HTTP/1.1 404")
    );

    let id = child.id().unwrap().to_string();
    let kill_status = Command::new("kill")
        .args(["-TERM", &id])
        .status()
        .await
        .unwrap();
    assert!(kill_status.success());
    let exit_status = timeout(Duration::from_secs(60), child.wait())
        .await
        .unwrap()
        .unwrap();
    assert!(exit_status.success(), "{exit_status}");
}
