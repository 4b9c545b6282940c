//! A fake Hugging Face Hub, which also serves plain files like the Hub's CDN.
//!
//! Like the Hub, it paginates file lists, serves ranges and can redirect downloads to another host.
//! It handles one request per connection.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// The number of files on a page of a repository's file list.
const TREE_PAGE_SIZE: usize = 2;

/// A running server, which stops when it is dropped.
#[derive(Debug)]
pub struct FakeWebServer {
    endpoint: String,
    state: Arc<Mutex<WebServerState>>,
    _task: JoinSet<()>,
}

/// The contents, faults and request log of a [`FakeWebServer`].
#[derive(Debug, Default)]
pub struct WebServerState {
    /// The files, by their percent-encoded URL path.
    pub files: BTreeMap<String, Bytes>,
    /// Responses that replace the normal one, by a substring of the URL. Each is a status code
    /// followed by header lines.
    pub overrides: BTreeMap<String, String>,
    /// Whether a download ignores its `Range` header.
    pub ignores_ranges: bool,
    /// The number of upcoming requests that fail with status 429.
    pub throttled_requests: usize,
    /// The `Retry-After` header of those failures, in seconds.
    pub retry_after_seconds: Option<u64>,
    /// If set, repositories are gated and downloads need this token.
    pub gate_token: Option<String>,
    /// The target and the `Authorization` header of every request.
    pub requests: Vec<(String, Option<String>)>,
    /// The number of bytes of files that were sent.
    pub bytes_sent: usize,
    /// The commit of each revision, by API path.
    revisions: BTreeMap<String, String>,
}

impl FakeWebServer {
    /// Starts a server on a free loopback port.
    pub async fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let state = Arc::<Mutex<WebServerState>>::default();
        let shared = Arc::clone(&state);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Ok(Self {
            endpoint,
            state,
            _task: task,
        })
    }

    /// Returns the server's URL, such as `http://127.0.0.1:4000`.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Locks and returns the server's state.
    pub fn state(&self) -> MutexGuard<'_, WebServerState> {
        self.state.lock()
    }

    /// Creates or replaces the file at the percent-encoded URL path `path`.
    pub fn put(&self, path: &str, content: impl Into<Bytes>) {
        self.state().files.insert(path.to_owned(), content.into());
    }

    /// Points `branch` of `repository` (`OWNER/REPO` or `datasets/OWNER/REPO`) to a new commit with
    /// `files`, and returns the commit.
    pub fn commit(&self, repository: &str, branch: &str, files: &[(&str, &[u8])]) -> String {
        let commit = object_id(&files);
        for (path, content) in files {
            let path = format!("/{repository}/resolve/{commit}/{path}");
            self.put(&path, content.to_vec());
        }
        for revision in [branch, &commit] {
            let path = format!("/{repository}/revision/{revision}");
            self.state().revisions.insert(path, commit.clone());
        }
        commit
    }
}

fn object_id(content: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{:040x}", hasher.finish())
}

async fn serve(stream: TcpStream, state: Arc<Mutex<WebServerState>>) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let request_line = lines.next_line().await?.unwrap_or_default();
    let mut headers = BTreeMap::new();
    while let Some(line) = lines.next_line().await?
        && let Some((name, value)) = line.split_once(": ")
    {
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    let target = request_line.split(' ').nth(1).unwrap_or_default();
    let is_head = request_line.starts_with("HEAD");
    let (head, body) = state.lock().respond(target, &headers);
    let (status, head) = head.split_once('\n').unwrap_or((&head, ""));
    let mut text = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n");
    for line in head.lines() {
        let _ = write!(text, "{line}\r\n");
    }
    let _ = write!(text, "content-length: {}\r\n\r\n", body.len());
    let mut stream = lines.into_inner();
    stream.write_all(text.as_bytes()).await?;
    if !is_head {
        stream.write_all(&body).await?;
    }
    stream.shutdown().await
}

impl WebServerState {
    /// Returns the status code with the header lines, and the body.
    fn respond(&mut self, target: &str, headers: &BTreeMap<String, String>) -> (String, Bytes) {
        let empty = |head: &str| (head.to_owned(), Bytes::new());
        let authorization = headers.get("authorization");
        let logged = (target.to_owned(), authorization.cloned());
        self.requests.push(logged);
        if self.throttled_requests > 0 {
            self.throttled_requests -= 1;
            let delay = self.retry_after_seconds;
            return empty(&delay.map_or("429".to_owned(), |it| format!("429\nretry-after: {it}")));
        }
        let mut overrides = self.overrides.iter();
        if let Some((_, head)) = overrides.find(|(part, _)| target.contains(*part)) {
            return empty(head);
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        if let Some(token) = &self.gate_token
            && (path.contains("/resolve/") || path.ends_with("/auth-check"))
            && authorization != Some(&format!("Bearer {token}"))
        {
            return empty("401\nx-error-code: GatedRepo");
        }
        if let Some(api_path) = path.strip_prefix("/api") {
            return self.respond_to_api(api_path, query);
        }
        let Some(content) = self.files.get(path) else {
            return empty("404");
        };
        let size = content.len();
        let range = headers.get("range").and_then(|range| {
            let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
            let end = last.parse().map_or(size, |last: usize| size.min(last + 1));
            Some(first.parse().ok()?..end)
        });
        let (head, body) = match range.filter(|_| !self.ignores_ranges) {
            Some(range) if range.start >= size => return empty("416"),
            Some(range) => {
                let first = range.start;
                let last = range.end - 1;
                let head = format!("206\ncontent-range: bytes {first}-{last}/{size}");
                (head, content.slice(range))
            }
            None => ("200".to_owned(), content.clone()),
        };
        self.bytes_sent += body.len();
        (head, body)
    }

    fn respond_to_api(&self, api_path: &str, query: &str) -> (String, Bytes) {
        let path = api_path.strip_prefix("/models").unwrap_or(api_path);
        let mut head = "200".to_owned();
        let body = if let Some(commit) = self.revisions.get(path) {
            let gated = self.gate_token.as_ref().map_or("false", |_| "\"manual\"");
            let date = "2024-02-19T10:57:45.000Z";
            format!(r#"{{"sha":"{commit}","gated":{gated},"lastModified":"{date}"}}"#)
        } else if path.contains("/tree/") {
            let prefix = path.replace("/tree/", "/resolve/") + "/";
            let files = self.files.iter().filter_map(|(path, content)| {
                let path = path.strip_prefix(&prefix)?;
                let oid = object_id(content);
                let size = content.len();
                Some(format!(
                    r#"{{"type":"file","path":"{path}","oid":"{oid}","size":{size}}}"#
                ))
            });
            let cursor = query.split_once("cursor=");
            let start = cursor.and_then(|(_, it)| it.parse().ok()).unwrap_or(0);
            let page: Vec<_> = files.skip(start).take(TREE_PAGE_SIZE).collect();
            if page.len() == TREE_PAGE_SIZE {
                // A mirror passes on the links of the Hub, which name another host.
                let next = start + TREE_PAGE_SIZE;
                let _ = write!(
                    head,
                    "\nlink: <http://other.invalid/api{api_path}?cursor={next}>; rel=\"next\""
                );
            }
            format!("[{}]", page.join(","))
        } else {
            if let Some((repository, _)) = path.split_once("/revision/") {
                let mut known = self.revisions.keys();
                head = if known.any(|path| path.starts_with(&format!("{repository}/"))) {
                    "404\nx-error-code: RevisionNotFound".to_owned()
                } else {
                    "401\nx-error-message: Invalid username or password.".to_owned()
                };
            }
            String::new()
        };
        (head, body.into())
    }
}
