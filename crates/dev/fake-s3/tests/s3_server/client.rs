//! A raw S3 client that sends exactly the request it is given, signed with AWS Signature Version 4.
//!
//! Ordinary clients are unsuitable for many of these tests: they normalize `..` and `//` in keys,
//! retry, and hide the details of a broken connection.

use bytes::Bytes;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;

const UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Percent-encodes everything but unreserved characters.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, UNRESERVED).to_string()
}

fn encode_path(path: &str) -> String {
    path.split('/').map(encode).collect::<Vec<_>>().join("/")
}

/// A client that signs requests and opens a new connection for each one.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    host: String,
    access_key: String,
    secret_key: String,
}

/// A builder for one S3 request.
#[derive(Clone, Debug)]
pub(crate) struct RequestBuilder<'a> {
    client: &'a Client,
    method: Method,
    path: String,
    query: Vec<(String, String)>,
    headers: Vec<(String, String)>,
    body: Bytes,
}

/// An HTTP response whose body may be truncated.
#[derive(Debug)]
pub(crate) struct RawResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// The complete body, or `Err` with the bytes received before the connection broke.
    pub(crate) body: Result<Bytes, Bytes>,
}

impl Client {
    pub(crate) fn new(endpoint: &str, access_key: &str, secret_key: &str) -> Self {
        Self {
            host: endpoint.strip_prefix("http://").unwrap().to_owned(),
            access_key: access_key.to_owned(),
            secret_key: secret_key.to_owned(),
        }
    }

    /// Starts building a request. `path` has the form `/bucket/key` and must not be percent-encoded
    /// yet.
    pub(crate) fn call(&self, method: &str, path: &str) -> RequestBuilder<'_> {
        RequestBuilder {
            client: self,
            method: method.parse().unwrap(),
            path: encode_path(path),
            query: Vec::new(),
            headers: Vec::new(),
            body: Bytes::new(),
        }
    }

    pub(crate) async fn put(&self, key: &str, body: impl Into<Bytes>) -> RawResponse {
        self.call("PUT", &format!("/data/{key}"))
            .body(body)
            .send()
            .await
    }

    pub(crate) async fn get(&self, key: &str) -> RawResponse {
        self.call("GET", &format!("/data/{key}")).send().await
    }

    pub(crate) async fn delete(&self, key: &str) -> RawResponse {
        self.call("DELETE", &format!("/data/{key}")).send().await
    }
}

impl RawResponse {
    /// Returns the body as text. Panics if the body is truncated.
    pub(crate) fn text(&self) -> String {
        String::from_utf8(self.body.as_ref().unwrap().to_vec()).unwrap()
    }

    /// Returns the value of the header `name`, or an empty string if it is absent.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }

    pub(crate) fn etag(&self) -> String {
        self.header("etag").to_owned()
    }

    /// Returns the content of every XML element named `element` in the body, with entities decoded.
    pub(crate) fn xml_values(&self, element: &str) -> Vec<String> {
        let open = format!("<{element}>");
        let close = format!("</{element}>");
        let text = self.text();
        let parts = text.split(&open).skip(1);
        parts
            .map(|part| unescape(part.split(&close).next().unwrap()))
            .collect()
    }

    pub(crate) fn xml_value(&self, element: &str) -> String {
        let all = self.xml_values(element);
        assert_eq!(all.len(), 1, "<{element}> in {}", self.text());
        all.into_iter().next().unwrap()
    }

    /// Returns the HTTP status and the S3 error code from the body.
    pub(crate) fn error(&self) -> (u16, String) {
        (self.status.as_u16(), self.xml_value("Code"))
    }
}

fn unescape(text: &str) -> String {
    let text = text
        .replace("&quot;", "\"")
        .replace("&lt;", "<")
        .replace("&gt;", ">");
    text.replace("&apos;", "'").replace("&amp;", "&")
}

impl RequestBuilder<'_> {
    pub(crate) fn query(mut self, name: &str, value: &str) -> Self {
        self.query.push((encode(name), encode(value)));
        self
    }

    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    pub(crate) fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    /// Sends the request. Panics if the connection closes without a response.
    pub(crate) async fn send(self) -> RawResponse {
        self.try_send().await.unwrap()
    }

    /// Sends the request. Returns `Err` if the connection closes without a response.
    pub(crate) async fn try_send(self) -> Result<RawResponse, hyper::Error> {
        let stream = TcpStream::connect(&self.client.host).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let connection_task = tokio::spawn(connection);
        let response = sender.send_request(self.sign()).await?;
        let (parts, body) = response.into_parts();
        let body = collect(body).await;
        drop(sender);
        connection_task.abort();
        Ok(RawResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }

    /// Sends the request and returns the response body as a stream, without reading it.
    pub(crate) async fn send_streaming(self) -> hyper::body::Incoming {
        let stream = TcpStream::connect(&self.client.host).await.unwrap();
        let io = TokioIo::new(stream);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
        tokio::spawn(connection);
        sender.send_request(self.sign()).await.unwrap().into_body()
    }

    /// Returns the signed request line and headers in HTTP/1.1 wire format, without the body.
    pub(crate) fn as_text(&self) -> String {
        let request = self.sign();
        let mut text = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri());
        for (name, value) in request.headers() {
            text += &format!("{name}: {}\r\n", value.to_str().unwrap());
        }
        text + "\r\n"
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the server checks the date of a signature against the real clock"
    )]
    fn sign(&self) -> Request<Full<Bytes>> {
        let now = chrono::Utc::now();
        let date = now.format("%Y%m%d").to_string();
        let time = now.format("%Y%m%dT%H%M%SZ").to_string();
        let payload = hex::encode(Sha256::digest(&self.body));
        let query = self.canonical_query();

        let mut headers = self.headers.clone();
        headers.push(("host".to_owned(), self.client.host.clone()));
        headers.push(("x-amz-date".to_owned(), time.clone()));
        headers.push(("x-amz-content-sha256".to_owned(), payload.clone()));
        headers.sort();
        let names: Vec<_> = headers.iter().map(|(name, _)| name.as_str()).collect();
        let names = names.join(";");
        let lines: String = headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}\n"))
            .collect();
        let canonical = format!(
            "{}\n{}\n{query}\n{lines}\n{names}\n{payload}",
            self.method, self.path
        );
        let scope = format!("{date}/us-east-1/s3/aws4_request");
        let digest = hex::encode(Sha256::digest(canonical));
        let to_sign = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{digest}");
        let secret = format!("AWS4{}", self.client.secret_key);
        let key = [&date, "us-east-1", "s3", "aws4_request"]
            .iter()
            .fold(secret.into_bytes(), |key, part| hmac(&key, part));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
            self.client.access_key,
            hex::encode(hmac(&key, &to_sign))
        );

        let separator = if query.is_empty() { "" } else { "?" };
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(format!("{}{separator}{query}", self.path))
            .header("authorization", authorization);
        for (name, value) in &headers {
            request = request.header(name, value);
        }
        request.body(Full::new(self.body.clone())).unwrap()
    }

    fn canonical_query(&self) -> String {
        let mut query = self.query.clone();
        query.sort();
        let pairs: Vec<_> = query
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        pairs.join("&")
    }
}

async fn collect(mut body: hyper::body::Incoming) -> Result<Bytes, Bytes> {
    let mut received = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => received.extend_from_slice(frame.data_ref().unwrap()),
            Err(_) => return Err(received.into()),
        }
    }
    Ok(received.into())
}

fn hmac(key: &[u8], data: &str) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).unwrap();
    mac.update(data.as_bytes());
    mac.finalize().into_bytes().to_vec()
}
