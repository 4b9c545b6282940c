//! Handwritten HTTP/2 frames (RFC 9113), for floods that an HTTP/2 library would not send.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
/// A frame type that receivers ignore.
const UNKNOWN: u8 = 0xff;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
/// The static table's entries for `:method: POST` and `:scheme: http`.
const POST_HTTP: &[u8] = b"\x83\x86";

/// Returns the start of a connection, with a request that authenticates it.
pub(super) fn preface_and_whoami(token: &str) -> Vec<u8> {
    let headers = [
        POST_HTTP,
        &literal(":path", "/arustio.users.v1.UserService/WhoAmI"),
        &literal("content-type", "application/grpc"),
        &literal("authorization", &format!("Bearer {token}")),
    ];
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[]),
        frame(HEADERS, END_HEADERS, 1, &headers.concat()),
        frame(DATA, END_STREAM, 1, &[0; 5]),
    ]
    .concat()
}

/// Returns 100 requests that each add `:path: /` to the table, and arrive in different buffers.
pub(super) fn requests_that_fill_the_header_table() -> Vec<u8> {
    let headers = [POST_HTTP, b"\x44\x01/"].concat();
    let request = |number: u32| {
        let request = frame(HEADERS, END_HEADERS | END_STREAM, 2 * number + 1, &headers);
        [frame(UNKNOWN, 0, 0, &[0; 16_000]), request].concat()
    };
    (1..=100).flat_map(request).collect()
}

/// Reads frames until the server closes the connection, and responds only to its pings.
pub(super) async fn acknowledge_pings(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await?;
        let [high, middle, low, kind, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        stream.read_exact(&mut payload).await?;
        if kind == PING {
            stream.write_all(&frame(PING, ACK, 0, &payload)).await?;
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    [&length[..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a field that is not added to the table (RFC 7541, section 6.2.2).
fn literal(name: &str, value: &str) -> Vec<u8> {
    let mut field = vec![0];
    for text in [name, value] {
        field.push(text.len().min(0x7f) as u8);
        if let Some(mut rest) = text.len().checked_sub(0x7f) {
            while rest >= 0x80 {
                field.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            field.push(rest as u8);
        }
        field.extend(text.as_bytes());
    }
    field
}
