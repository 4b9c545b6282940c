//! A stand-in for the Blob API of an Azure account with a hierarchical namespace, which Azurite
//! cannot emulate. It has one container and checks no credentials.
//!
//! It implements the behavior that Azure documents, or that clients such as AzCopy and rclone have
//! observed. Where the behavior is unknown, it chooses the one that is harder for a client: a
//! directory's ETag changes with its entries, listings have short pages and alternate between the
//! two possible orders, and `startFrom` is sometimes misunderstood.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers panic on failure, like tests"
)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;

const PAGE_ENTRIES: usize = 3;
/// The metadata that simulates a lease, which ends after this number of attempts to delete the blob.
const REJECTED_DELETES: &str = "x-ms-meta-rejected_deletes";
/// The metadata that sets the access control list of a new entry, like a call of the Data Lake API.
const ACL: &str = "x-ms-meta-acl";
const MODIFIED: &str = "Thu, 01 Jan 2026 00:00:00 GMT";

type Fields = BTreeMap<String, String>;
/// A status and an error code.
type Rejection = (u16, &'static str);

/// A running server. Dropping it stops accepting connections.
#[derive(Debug)]
pub(crate) struct DataLake {
    pub(crate) port: u16,
    is_stopped: Arc<AtomicBool>,
}

impl DataLake {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let account = Arc::default();
        std::thread::spawn(move || {
            let connections = listener.incoming().flatten();
            for stream in connections.take_while(|_| !stop.load(Ordering::SeqCst)) {
                let account = Arc::clone(&account);
                std::thread::spawn(move || serve(&stream, &account));
            }
        });
        Self { port, is_stopped }
    }
}

impl Drop for DataLake {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // This wakes the thread that accepts connections.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

struct Request {
    method: String,
    /// The blob's name, or "" for the container.
    name: String,
    query: Fields,
    headers: Fields,
    body: Bytes,
}

#[derive(Default)]
struct Response {
    status: u16,
    headers: Fields,
    body: Bytes,
}

impl Response {
    fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self {
            status,
            body: body.into(),
            ..Self::default()
        }
    }

    fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.insert(name.to_owned(), value.into());
        self
    }
}

fn serve(mut stream: &TcpStream, account: &Mutex<Account>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream);
    while let Some(request) = read_request(&mut reader)? {
        let response = account.lock().respond(&request);
        let response = response.unwrap_or_else(|(status, code)| {
            Response::new(status, "").header("x-ms-error-code", code)
        });
        let status = response.status;
        let length = response.body.len();
        let mut head = format!("HTTP/1.1 {status} Status\r\ncontent-length: {length}\r\n");
        for (name, value) in response.headers {
            write!(head, "{name}: {value}\r\n").unwrap();
        }
        stream.write_all(format!("{head}date: {MODIFIED}\r\n\r\n").as_bytes())?;
        if request.method != "HEAD" {
            stream.write_all(&response.body)?;
        }
        if request.headers.contains_key("connection") {
            break;
        }
    }
    Ok(())
}

fn read_request(reader: &mut BufReader<&TcpStream>) -> io::Result<Option<Request>> {
    let lines = reader.lines().map_while(Result::ok);
    let lines: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let Some((first, headers)) = lines.split_first() else {
        return Ok(None);
    };
    let headers = headers.iter().filter_map(|line| line.split_once(':'));
    let headers: Fields = headers
        .map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()))
        .collect();
    let length = headers.get("content-length");
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let mut words = first.split(' ');
    let method = words.next().unwrap();
    let target = words.next().unwrap();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = query.split('&').filter_map(|pair| pair.split_once('='));
    Ok(Some(Request {
        method: method.to_owned(),
        name: decode(path.splitn(4, '/').nth(3).unwrap_or_default()),
        query: query.map(|(name, it)| (name.into(), decode(it))).collect(),
        headers,
        body: body.into(),
    }))
}

#[derive(Default)]
struct Entry {
    /// The content of a file, or `None` for a directory.
    data: Option<Bytes>,
    etag: u64,
    headers: Fields,
}

#[derive(Default)]
struct Account {
    entries: BTreeMap<String, Entry>,
    /// The uncommitted blocks of each blob.
    blocks: BTreeMap<String, BTreeMap<String, Bytes>>,
    last_etag: u64,
    listings: u64,
}

fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(end, _)| &name[..end])
}

impl Account {
    fn respond(&mut self, request: &Request) -> Result<Response, Rejection> {
        if request.name.ends_with('/') {
            return Err((400, "InvalidUri"));
        }
        let component = request.query.get("comp").map(String::as_str);
        match (request.method.as_str(), component) {
            ("GET", Some("properties")) if request.query.contains_key("sig") => {
                Err((403, "AuthorizationPermissionMismatch"))
            }
            ("GET", Some("properties")) => {
                Ok(Response::new(200, "").header("x-ms-is-hns-enabled", "true"))
            }
            ("GET", Some("list")) => self.list(&request.query),
            ("GET" | "HEAD", None) => self.get(request),
            ("PUT", _) => self.put(request, component),
            ("DELETE", None) => self.delete(request),
            _ => Err((400, "UnsupportedHttpVerb")),
        }
    }

    fn is_under_file(&self, name: &str) -> bool {
        let mut parents = ancestors(name).filter_map(|parent| self.entries.get(parent));
        parents.any(|parent| parent.data.is_some())
    }

    fn check_conditions(&self, request: &Request) -> Result<(), Rejection> {
        let etag = self.entries.get(&request.name).map(|entry| entry.etag);
        if etag.is_some() && request.headers.contains_key("if-none-match") {
            return Err((409, "BlobAlreadyExists"));
        }
        match request.headers.get("if-match") {
            Some(required) if etag.is_none_or(|it| *required != format!("\"{it}\"")) => {
                Err((412, "ConditionNotMet"))
            }
            _ => Ok(()),
        }
    }

    /// Creates the parents of `name`, gives them a new ETag, and returns that.
    fn touch_parents(&mut self, name: &str) -> u64 {
        self.last_etag += 1;
        for parent in ancestors(name) {
            self.entries.entry(parent.to_owned()).or_default().etag = self.last_etag;
        }
        self.last_etag
    }

    fn get(&self, request: &Request) -> Result<Response, Rejection> {
        let entry = self.entries.get(&request.name);
        let entry = entry.ok_or((404, "BlobNotFound"))?;
        self.check_conditions(request)?;
        let data = entry.data.clone().unwrap_or_default();
        let size = data.len();
        let headers = entry.headers.clone();
        let mut response = Response {
            headers,
            ..Response::new(200, data)
        };
        if let Some(range) = request.headers.get("x-ms-range") {
            let (start, end) = range["bytes=".len()..].split_once('-').unwrap();
            let start: usize = start.parse().unwrap();
            if start >= size {
                return Err((416, "InvalidRange"));
            }
            let end = end.parse().unwrap_or(size).min(size - 1);
            (response.status, response.body) = (206, response.body.slice(start..=end));
            response = response.header("content-range", format!("bytes {start}-{end}/{size}"));
        }
        if entry.data.is_none() {
            response = response.header("x-ms-meta-hdi_isfolder", "true");
        }
        let inherited = match entry.data {
            Some(_) => "user::rw-,group::r--,other::---",
            None => "user::rwx,group::r-x,other::---",
        };
        let acl = entry.headers.get(ACL).map_or(inherited, String::as_str);
        let response = response
            .header("x-ms-acl", acl)
            .header("x-ms-group", "staff");
        let response = response.header("last-modified", MODIFIED);
        Ok(response.header("etag", format!("\"{}\"", entry.etag)))
    }

    fn put(&mut self, request: &Request, component: Option<&str>) -> Result<Response, Rejection> {
        let name = &request.name;
        let existing = self.entries.get(&request.name);
        if component.is_none() && self.is_under_file(name) {
            return Err((404, "BlobNotFound"));
        }
        if self.is_under_file(name) || existing.is_some_and(|entry| entry.data.is_none()) {
            return Err((409, "OperationNotAllowedInCurrentState"));
        }
        self.check_conditions(request)?;
        let blocks = self.blocks.entry(name.clone()).or_default();
        let data = match component {
            Some("block") => {
                blocks.insert(request.query["blockid"].clone(), request.body.clone());
                return Ok(Response::new(201, ""));
            }
            Some(_) => {
                let list = String::from_utf8_lossy(&request.body);
                let block = |rest: &str| blocks.get(rest.split_once('<')?.0).cloned();
                let parts: Option<Vec<_>> =
                    list.split("<Uncommitted>").skip(1).map(block).collect();
                Some(parts.ok_or((400, "InvalidBlockList"))?.concat().into())
            }
            None if request.headers.contains_key("x-ms-meta-hdi_isfolder") => None,
            None => Some(request.body.clone()),
        };
        self.blocks.remove(name);
        let stored = |(name, value): (&String, &String)| {
            let property = name.strip_prefix("x-ms-blob-");
            let name = property.or(name.starts_with("x-ms-meta-").then_some(name))?;
            Some((name.to_owned(), value.clone()))
        };
        let headers = request.headers.iter().filter_map(stored).collect();
        let etag = self.touch_parents(name);
        let entry = Entry {
            data,
            etag,
            headers,
        };
        self.entries.insert(name.clone(), entry);
        Ok(Response::new(201, "").header("etag", format!("\"{etag}\"")))
    }

    fn delete(&mut self, request: &Request) -> Result<Response, Rejection> {
        let name = &request.name;
        let prefix = format!("{}/", request.name);
        self.entries.get(name).ok_or((404, "BlobNotFound"))?;
        self.check_conditions(request)?;
        let headers = &mut self.entries.get_mut(name).unwrap().headers;
        if let Some(count) = headers.get_mut(REJECTED_DELETES).filter(|it| *it != "0") {
            *count = (count.parse::<u32>().unwrap() - 1).to_string();
            return Err((412, "LeaseIdMissing"));
        }
        if self.entries.keys().any(|other| other.starts_with(&prefix)) {
            return Err((409, "DirectoryIsNotEmpty"));
        }
        self.entries.remove(name);
        self.blocks.remove(name);
        self.touch_parents(name);
        Ok(Response::new(202, ""))
    }

    fn list(&mut self, query: &Fields) -> Result<Response, Rejection> {
        let field = |name: &str| query.get(name).map_or("", String::as_str);
        let prefix = field("prefix");
        let is_level = query.contains_key("delimiter");
        if self.is_under_file(prefix) {
            return Err((409, "OperationNotAllowedInCurrentState"));
        }
        // A marker has the number of its listing and the position of the next entry.
        let (listing, start) = match field("marker").split_once(':') {
            Some((listing, start)) => (listing.parse().unwrap(), start.to_owned()),
            None => {
                self.listings += 1;
                let base = if is_level && self.listings.is_multiple_of(3) {
                    prefix
                } else {
                    ""
                };
                (self.listings, format!("{base}{}", field("startFrom")))
            }
        };
        let mut items = BTreeMap::new();
        for (name, entry) in &self.entries {
            let rest = name.strip_prefix(prefix);
            if rest.is_some_and(|rest| !(is_level && rest.contains('/'))) {
                let position = match entry.data {
                    _ if !is_level => name.replace('/', "\0"),
                    None if listing.is_multiple_of(2) => format!("{name}/"),
                    _ => name.clone(),
                };
                items.insert(position, (name, entry));
            }
        }
        let requested = field("maxresults").parse();
        let limit = requested.map_or(usize::MAX, |limit: usize| limit.min(PAGE_ENTRIES));
        let mut items = items.range(start..);
        let mut xml = String::new();
        for (_, (name, entry)) in items.by_ref().take(limit) {
            let (tag, slash, kind) = match entry.data {
                Some(_) => ("Blob", "", "file"),
                None if is_level => ("BlobPrefix", "/", "directory"),
                None => ("Blob", "", "directory"),
            };
            let etag = entry.etag;
            let size = entry.data.as_ref().map_or(0, Bytes::len);
            write!(
                xml,
                "<{tag}><Name>{}{slash}</Name><Properties><Last-Modified>{MODIFIED}\
                 </Last-Modified><Etag>{etag}</Etag><ResourceType>{kind}</ResourceType>\
                 <Content-Length>{size}</Content-Length></Properties></{tag}>",
                escape(name)
            )
            .unwrap();
        }
        let next = items
            .next()
            .map(|(position, _)| format!("{listing}:{position}"));
        let next = escape(&next.unwrap_or_default());
        let xml = format!(
            "<EnumerationResults><Blobs>{xml}</Blobs><NextMarker>{next}</NextMarker>\
             </EnumerationResults>"
        );
        Ok(Response::new(200, xml))
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
