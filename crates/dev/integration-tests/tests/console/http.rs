//! A minimal HTTP/1.1 client that logs in as the console's page does.

use std::net::SocketAddr;

use arustio_admin::Admin;
use arustio_testkit::test_cluster::{TestCluster, eventually, with_timeout};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The views that need a session. `session` is not among them, because it never calls the cluster.
pub(crate) const VIEWS: [&str; 9] = [
    "cluster",
    "history",
    "clients",
    "pins",
    "mounts",
    "pending",
    "files?path=/",
    "usage?path=/",
    "explain?path=/",
];

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Response {
    /// Returns the value of the header `name`, which must be in lowercase.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub(crate) fn json(&self) -> Value {
        self.body.parse().unwrap()
    }
}

/// Sends one request, such as `GET /`. Each of `headers` is a line without its line break.
pub(crate) async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
    headers: &[&str],
) -> Response {
    let headers = headers.join("\r\n");
    let text = format!("{request} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n\r\n");
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut text = String::new();
    let read = with_timeout(stream.read_to_string(&mut text)).await;
    read.unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    Response {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        head: head.to_owned(),
        body: body.to_owned(),
    }
}

/// Sends one request to `address` in plaintext, with the correct `Host`.
pub(crate) async fn send(address: SocketAddr, request: &str, headers: &[&str]) -> Response {
    let host = format!("host: {address}");
    let stream = TcpStream::connect(address).await.unwrap();
    exchange(stream, request, &[&[&*host], headers].concat()).await
}

/// A login URL that has been issued.
pub(crate) struct Login {
    pub(crate) address: SocketAddr,
    pub(crate) secret: String,
}

impl Login {
    pub(crate) async fn new(admin: &Admin) -> Self {
        let url = admin.console_login().await.unwrap().url;
        let (origin, secret) = url.split_once("/console/#login=").unwrap();
        Self {
            address: origin.strip_prefix("http://").unwrap().parse().unwrap(),
            secret: secret.to_owned(),
        }
    }

    pub(crate) fn header(&self) -> String {
        format!("x-arustio-key: {}", self.secret)
    }

    pub(crate) async fn submit(&self) -> Response {
        send(self.address, "POST /console/api/login", &[&self.header()]).await
    }
}

/// A session, with the header lines that hold its two secrets.
pub(crate) struct Session {
    pub(crate) address: SocketAddr,
    pub(crate) cookie: String,
    pub(crate) key: String,
}

impl Session {
    pub(crate) async fn new(admin: &Admin) -> Self {
        let login = Login::new(admin).await;
        Self::from_response(login.address, &login.submit().await)
    }

    pub(crate) async fn with_token(cluster: &TestCluster, token: &str) -> Self {
        Self::new(&Admin::new(&cluster.config_as(token)).unwrap()).await
    }

    pub(crate) fn from_response(address: SocketAddr, response: &Response) -> Self {
        assert_eq!(response.status, 200, "{response:?}");
        let (cookie, _) = response
            .header("set-cookie")
            .unwrap()
            .split_once(';')
            .unwrap();
        Self {
            address,
            cookie: format!("cookie: other=\u{e9}; {cookie}"),
            key: format!(
                "x-arustio-key: {}",
                response.json()["key"].as_str().unwrap()
            ),
        }
    }

    pub(crate) async fn send(&self, method: &str, view: &str) -> Response {
        let request = format!("{method} /console/api/{view}");
        send(self.address, &request, &[&self.cookie, &self.key]).await
    }

    /// Requests a view, and retries after a timeout, which a slow machine can cause.
    pub(crate) async fn get(&self, view: &str) -> Response {
        eventually(async || match self.send("GET", view).await {
            response if response.status == 503 => Err(response.body),
            response => Ok(response),
        })
        .await
    }

    /// Requests a view until `is_expected` holds for it.
    pub(crate) async fn wait_for(&self, view: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        eventually(async || {
            let response = self.get(view).await;
            assert_eq!(response.status, 200, "{view}: {}", response.body);
            let document = Some(response.json()).filter(&is_expected);
            document.ok_or(response.body)
        })
        .await
    }

    /// Returns a view that must succeed, once any directory in it has been loaded in time.
    pub(crate) async fn view(&self, view: &str) -> Value {
        self.wait_for(view, |view| view["load_error"].is_null())
            .await
    }
}

/// Returns the string `field` of each of a view's rows.
pub(crate) fn column<'a>(view: &'a Value, field: &str) -> Vec<&'a str> {
    let rows = view["rows"].as_array().unwrap().iter();
    rows.map(|row| row[field].as_str().unwrap()).collect()
}
