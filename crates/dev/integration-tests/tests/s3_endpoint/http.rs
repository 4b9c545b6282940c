//! A minimal HTTP/1.1 client that signs requests with Signature Version 4.
//!
//! It sends exactly the headers and bytes that a test specifies, so that tests can send malformed,
//! slow and incomplete requests.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use arustio_testkit::test_cluster::with_timeout;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use ring::{digest, hmac};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const CONTENT_SHA256: &str = "x-amz-content-sha256";

/// The credentials of an S3 key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) id: String,
    pub(crate) secret: String,
}

/// A request. Unless a test sets them, `host`, `content-length`, `x-amz-date` and
/// `x-amz-content-sha256` have their correct values.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) address: SocketAddr,
    /// The key that signs the request. With `None`, the request is anonymous.
    pub(crate) key: Option<Key>,
    /// The time of the signature.
    pub(crate) time: DateTime<Utc>,
    /// If set, the signature is in the query string and is valid for this many seconds.
    pub(crate) presigned_seconds: Option<u64>,
    /// The service in the signature's scope.
    pub(crate) service: &'static str,
    method: String,
    path: String,
    query: Vec<(String, String)>,
    headers: BTreeMap<String, String>,
    body: Bytes,
}

impl Request {
    /// Creates an anonymous request. `path` is percent-encoded when it is sent.
    pub(crate) fn new(address: SocketAddr, method: &str, path: &str) -> Self {
        Self {
            address,
            key: None,
            time: std::time::SystemTime::now().into(),
            presigned_seconds: None,
            service: "s3",
            method: method.to_owned(),
            path: path.split('/').map(encode).collect::<Vec<_>>().join("/"),
            query: Vec::new(),
            headers: BTreeMap::new(),
            body: Bytes::new(),
        }
    }

    pub(crate) fn key(mut self, key: &Key) -> Self {
        self.key = Some(key.clone());
        self
    }

    /// Adds a query parameter. Use an empty `value` for a flag such as `uploads`.
    pub(crate) fn query(mut self, name: &str, value: &str) -> Self {
        self.query.push((encode(name), encode(value)));
        self
    }

    /// Sets a header, which is signed.
    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.insert(name.to_lowercase(), value.to_owned());
        self
    }

    pub(crate) fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Sends the request on a new connection and returns the response.
    pub(crate) async fn send(self) -> Response {
        Connection::open(self.address).await.send(&self).await
    }

    /// Sends only the request line and the headers, on a new connection. The caller sends the body
    /// with [`Connection::write`].
    pub(crate) async fn start(self) -> Connection {
        let mut connection = Connection::open(self.address).await;
        connection.write(self.head().as_bytes()).await;
        connection
    }

    /// Returns the request line and the headers, including the signature.
    pub(crate) fn head(&self) -> String {
        let mut query = self.query.clone();
        let mut headers = self.headers.clone();
        let is_chunked = headers.contains_key("transfer-encoding");
        let mut set_default = |name: &str, value: String| {
            headers.entry(name.to_owned()).or_insert(value);
        };
        set_default("host", self.address.to_string());
        if !is_chunked {
            set_default("content-length", self.body.len().to_string());
        }
        if self.key.is_some() && self.presigned_seconds.is_none() {
            set_default("x-amz-date", self.timestamp());
            set_default(CONTENT_SHA256, sha256(&self.body));
        }
        if let Some(key) = &self.key {
            self.sign(key, &mut query, &mut headers);
        }
        let separator = if query.is_empty() { "" } else { "?" };
        let method = &self.method;
        let path = &self.path;
        let query = query_string(&query);
        let mut head = format!("{method} {path}{separator}{query} HTTP/1.1\r\n");
        for (name, value) in headers {
            write!(head, "{name}: {value}\r\n").unwrap();
        }
        head + "\r\n"
    }

    fn timestamp(&self) -> String {
        self.time.format("%Y%m%dT%H%M%SZ").to_string()
    }

    fn sign(
        &self,
        key: &Key,
        query: &mut Vec<(String, String)>,
        headers: &mut BTreeMap<String, String>,
    ) {
        let time = self.timestamp();
        let scope = format!("{}/us-east-1/{}/aws4_request", &time[..8], self.service);
        let credential = format!("{}/{scope}", key.id);
        let names = Vec::from_iter(headers.keys().map(String::as_str)).join(";");
        if let Some(seconds) = self.presigned_seconds {
            let parameters = [
                ("X-Amz-Algorithm", ALGORITHM),
                ("X-Amz-Credential", &credential),
                ("X-Amz-Date", &time),
                ("X-Amz-Expires", &seconds.to_string()),
                ("X-Amz-SignedHeaders", &names),
            ];
            query.extend(parameters.map(|(name, value)| (name.to_owned(), encode(value))));
        }
        query.sort();
        let mut canonical = format!("{}\n{}\n{}\n", self.method, self.path, query_string(query));
        for (name, value) in &*headers {
            let value = Vec::from_iter(value.split_whitespace()).join(" ");
            writeln!(canonical, "{name}:{value}").unwrap();
        }
        let payload = headers.get(CONTENT_SHA256);
        let payload = payload.map_or("UNSIGNED-PAYLOAD", String::as_str);
        write!(canonical, "\n{names}\n{payload}").unwrap();
        let text = format!("{ALGORITHM}\n{time}\n{scope}\n{}", sha256(canonical));
        let mut signature = format!("AWS4{}", key.secret).into_bytes();
        for part in scope.split('/').chain([text.as_str()]) {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &signature);
            signature = hmac::sign(&key, part.as_bytes()).as_ref().to_vec();
        }
        let signature = hex(&signature);
        if self.presigned_seconds.is_some() {
            query.push(("X-Amz-Signature".to_owned(), signature));
        } else {
            let value = format!(
                "{ALGORITHM} Credential={credential}, SignedHeaders={names}, Signature={signature}"
            );
            headers.insert("authorization".to_owned(), value);
        }
    }
}

/// A byte stream, with or without TLS.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// A connection to the endpoint. Dropping it disconnects.
pub(crate) struct Connection(BufReader<Box<dyn Transport>>);

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self::new(stream)
    }

    pub(crate) fn new(stream: impl Transport + 'static) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    /// Sends `request` and returns its response.
    pub(crate) async fn send(&mut self, request: &Request) -> Response {
        self.write(request.head().as_bytes()).await;
        self.write(&request.body).await;
        if request.method == "HEAD" {
            self.response_head().await
        } else {
            self.response().await
        }
    }

    /// Closes this side of the connection, and waits until the server has closed the other.
    pub(crate) async fn disconnect(mut self) {
        self.0.shutdown().await.unwrap();
        self.read_until_closed().await;
    }

    /// Sends `bytes`. Errors are ignored, because the server may respond and close the connection
    /// before it has read the body.
    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        let _ = with_timeout(self.0.write_all(bytes)).await;
        let _ = with_timeout(self.0.flush()).await;
    }

    /// Reads a response with its body.
    pub(crate) async fn response(&mut self) -> Response {
        let mut response = self.response_head().await;
        let mut body = Vec::new();
        if let 100 | 204 | 304 = response.status {
            return response;
        } else if let Some(length) = response.header("content-length") {
            self.read_exact(length.parse().unwrap(), &mut body).await;
        } else if response.header("transfer-encoding") == Some("chunked") {
            loop {
                let length = usize::from_str_radix(&self.line().await, 16).unwrap();
                self.read_exact(length, &mut body).await;
                while !self.line().await.is_empty() {}
                if length == 0 {
                    break;
                }
            }
        } else {
            body = self.read_until_closed().await;
        }
        response.body = body.into();
        response
    }

    /// Reads the status line and the headers of a response.
    pub(crate) async fn response_head(&mut self) -> Response {
        let line = self.line().await;
        let Some(status) = line.split(' ').nth(1) else {
            panic!("the connection was closed without a response");
        };
        let mut headers = BTreeMap::new();
        while let Some((name, value)) = self.line().await.split_once(':') {
            headers.insert(name.to_lowercase(), value.trim().to_owned());
        }
        Response {
            status: status.parse().unwrap(),
            headers,
            body: Bytes::new(),
        }
    }

    /// Waits until the server closes or resets the connection, and returns the bytes that it sent.
    pub(crate) async fn read_until_closed(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let _ = with_timeout(self.0.read_to_end(&mut bytes)).await;
        bytes
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        with_timeout(self.0.read_line(&mut line)).await.unwrap();
        line.trim_end().to_owned()
    }

    /// Appends the next `length` bytes to `body`.
    pub(crate) async fn read_exact(&mut self, length: usize, body: &mut Vec<u8>) {
        let start = body.len();
        // Without optimization, `resize` writes one byte at a time.
        body.append(&mut vec![0; length]);
        let read = self.0.read_exact(&mut body[start..]);
        with_timeout(read).await.unwrap();
    }
}

/// A response. Header names are lowercase.
#[derive(Debug, Clone)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Bytes,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// Returns the contents of all XML elements called `name`, with entities decoded.
    pub(crate) fn elements(&self, name: &str) -> Vec<String> {
        let open = format!("<{name}>");
        let close = format!("</{name}>");
        let entities = [
            ("&quot;", "\""),
            ("&apos;", "'"),
            ("&lt;", "<"),
            ("&gt;", ">"),
            ("&amp;", "&"),
        ];
        let contents = |rest: &str| {
            let text = rest.split_once(&close).unwrap().0.to_owned();
            let decode = |text: String, (from, to): &(&str, &str)| text.replace(from, to);
            entities.iter().fold(text, decode)
        };
        self.text().split(&open).skip(1).map(contents).collect()
    }

    /// Asserts that the status is 2xx, and returns the response.
    #[track_caller]
    pub(crate) fn success(self) -> Self {
        assert!((200..300).contains(&self.status), "{self:?}");
        self
    }

    /// Asserts that this is an S3 error with this status and code.
    #[track_caller]
    pub(crate) fn assert_error(&self, status: u16, code: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.elements("Code"), [code], "{self:?}");
    }
}

/// Returns the SHA-256 hash of `bytes` in hexadecimal.
pub(crate) fn sha256(bytes: impl AsRef<[u8]>) -> String {
    hex(digest::digest(&digest::SHA256, bytes.as_ref()).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
fn encode(text: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(encode).collect()
}

fn query_string(query: &[(String, String)]) -> String {
    let pairs = query.iter().map(|(name, value)| format!("{name}={value}"));
    Vec::from_iter(pairs).join("&")
}
