//! Sends garbage to every port, both on new and on established connections. The server closes the
//! sender's connection, logs at most one line about it, and keeps serving other peers.

use arustio_proto::frame::{FrameOperation, HEADER_LEN, Header};
use arustio_testkit::size::test_size;
use futures::future::join_all;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::daemon::Daemon;
use super::peer::{TEST_TIMEOUT, bytes_of, forged, hello, key, whole_write};

/// Returns invalid inputs for a new connection: some start like other protocols, and some only
/// resemble the frame protocol.
fn garbage_inputs() -> Vec<Vec<u8>> {
    let http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    // An HTTP/2 frame that exceeds the maximum length, and one for a stream that was never opened.
    let long = [0xff, 0xff, 0xff, 1, 4, 0, 0, 0, 1];
    let data = [0, 0, 4, 0, 0, 0, 0, 0, 99, 1, 2, 3, 4];
    let noise = bytes_of(&key(3, 3), 20_000);
    let (greeting, body) = hello(&Default::default());
    vec![
        noise.clone(),
        vec![0; 10_000],
        b"GET / HTTP/1.1\r\n".repeat(2000),
        [b"GET /", &vec![b'a'; 200_000][..]].concat(),
        b"POST /metrics HTTP/1.1\r\nContent-Length: 99999999999999999999\r\n\r\n".to_vec(),
        b"GET /metrics HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n".to_vec(),
        [&http2[..], &noise].concat(),
        [&http2[..], &settings, &long, &noise].concat(),
        [&http2[..], &settings, &data].concat(),
        [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &noise].concat(),
        [&greeting.encode()[..], &body, &noise].concat(),
        [&b"AFRM"[..], &noise].concat(),
    ]
}

/// Sends `bytes` and waits until the server closes the connection.
async fn send_until_closed(mut stream: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) {
    let exchange = async {
        // The server may close the connection before it has read everything.
        let _ = stream.write_all(bytes).await;
        let _ = stream.shutdown().await;
        let mut sink = vec![0; 1 << 16];
        while matches!(stream.read(&mut sink).await, Ok(1..)) {}
    };
    let closed = timeout(2 * TEST_TIMEOUT, exchange).await;
    closed.unwrap_or_else(|_| {
        panic!(
            "the server did not close the connection after input starting with {:?}",
            &bytes[..8]
        )
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_at_any_port_is_closed_and_logged_once_at_most() {
    let daemon = Daemon::start(&[]).await;
    let mut good = daemon.peer().await;
    let mut sent = 0;
    for input in &garbage_inputs() {
        let sends = ["grpc", "frames", "http"].map(|port| async {
            send_until_closed(daemon.connect(port).await, input).await;
        });
        let socket = daemon.dir.path().join("data").join("block.sock");
        let over_unix_socket = async {
            send_until_closed(UnixStream::connect(&socket).await.unwrap(), input).await;
        };
        tokio::join!(join_all(sends), over_unix_socket);
        sent += 4;
        assert!(good.responds_to_ping().await);
    }
    let log = daemon.log();
    assert!(log.lines().count() <= sent, "{log}");
    assert_eq!(daemon.metric("arustio_meta_leading").await, 1.0);
    daemon.peer().await;
    daemon.stop().await;
}

/// A generated frame. Its header has an arbitrary operation, arbitrary fields and a valid checksum.
/// Its payload may or may not match the header.
#[derive(Debug, Clone)]
struct FuzzedFrame {
    operation: FrameOperation,
    /// The header bytes to overwrite, as (offset, value) pairs.
    fields: Vec<(usize, u8)>,
    payload: Vec<u8>,
    /// Whether the header has the correct length and checksum of the payload.
    valid_payload: bool,
    /// Whether the header refers to the block that the test has stored.
    targets_known_block: bool,
}

impl FuzzedFrame {
    fn bytes(&self) -> Vec<u8> {
        let mut header = Header::request(self.operation, 5);
        if self.targets_known_block {
            header = header.with_key(&key(9, 0));
        }
        if self.valid_payload {
            header = header.with_payload(&self.payload);
        }
        let mut raw = header.encode();
        // Keep the magic number and version, so that the server parses the rest.
        for (at, value) in &self.fields {
            raw[*at] = *value;
        }
        let raw = forged(
            &Header::decode(&header.encode()).unwrap_or(header),
            0,
            &raw[..HEADER_LEN - 4],
        );
        [&raw[..], &self.payload].concat()
    }
}

fn fuzzed_frame() -> impl Strategy<Value = FuzzedFrame> {
    let fields = vec((6..HEADER_LEN - 12, any::<u8>()), 0..6);
    let payload = prop_oneof![Just(Vec::new()), vec(any::<u8>(), 0..300)];
    let operation = select(&FrameOperation::ALL[..]);
    (operation, fields, payload, any::<bool>(), any::<bool>()).prop_map(
        |(operation, fields, payload, valid_payload, targets_known_block)| FuzzedFrame {
            operation,
            fields,
            payload,
            valid_payload,
            targets_known_block,
        },
    )
}

#[test]
fn arbitrary_frames_do_not_affect_other_connections() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (daemon, good) = runtime.block_on(async {
        let daemon = Daemon::start(&[]).await;
        let mut good = daemon.peer().await;
        good.request(whole_write(&key(9, 0), 70_000)).await.unwrap();
        (daemon, tokio::sync::Mutex::new(good))
    });
    let memory = daemon.resident_memory();
    let mut runner = TestRunner::new(Config {
        cases: test_size(50, 200),
        failure_persistence: None,
        ..Config::default()
    });
    let frames = (vec(fuzzed_frame(), 1..20), any::<bool>());
    let result = runner.run(&frames, |(frames, local)| {
        let bytes: Vec<u8> = frames.iter().flat_map(FuzzedFrame::bytes).collect();
        let (greeting, body) = hello(&Default::default());
        let bytes = [&greeting.encode()[..], &body, &bytes].concat();
        runtime.block_on(async {
            let socket = daemon.dir.path().join("data").join("block.sock");
            if local {
                send_until_closed(UnixStream::connect(socket).await.unwrap(), &bytes).await
            } else {
                send_until_closed(daemon.connect("frames").await, &bytes).await
            }
            assert!(good.lock().await.responds_to_ping().await);
        });
        prop_assert!(!daemon.log().contains("panicked"), "{}", daemon.log());
        Ok(())
    });
    result.unwrap();
    let memory_growth = daemon.resident_memory().saturating_sub(memory);
    assert!(memory_growth < 64 << 20, "{memory_growth} bytes");
    runtime.block_on(daemon.stop());
}
