//! The `https://` backend: public files that are listed in a manifest.
//!
//! The URI is that of the manifest, a text file with one path per line, relative to the manifest's
//! directory. Sizes and versions come from the server: a listing sends a `HEAD` request for each
//! file, and a read checks the `ETag` of its response.
//!
//! A listing omits a file only if the server's response concerns that file, and is definite or keeps
//! recurring. Any other failure fails the listing, because the namespace removes the files that a
//! listing omits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arustio_types::{ErrorKind, UfsKey};
use async_trait::async_trait;
use futures::future::try_join_all;
use http::{HeaderMap, Method, StatusCode, header};
use object_store::client::HttpResponse;
use parking_lot::Mutex;
use reqwest::Url;
use tokio::sync::Semaphore;

use super::fetch::{Fetcher, append, header_text, invalid_response, optional_headers, parse_url};
use super::store::{FileSource, ReadOnlyUfs, file_entry, is_valid_path, missing_file};
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::object::ca_bundle::mount_roots;
use crate::object::messages::{
    parse_http_date, quoted_etag, range_header, total_size, version_from_etag,
};
use crate::provider::{OpenRequest, UfsProvider};
use crate::ufs::{
    ListPage, ObjectEntry, ReadBody, Skipped, UfsDescription, UfsListOptions, UfsReadOptions,
    UnderFileSystem, resolve_range,
};
use crate::uri::Scheme;

/// Maximum number of entries in a page of a listing. It is small, because each file costs a request
/// and a failed page is retried as a whole.
const LIST_PAGE_SIZE: usize = 128;
/// Maximum number of concurrent `HEAD` requests to a server.
const HEAD_CONCURRENCY: usize = 16;
/// The number of consecutive attempts at a page in which a file must get a server error before it is
/// omitted. With their backoff, they take a few seconds.
const FAILURES_BEFORE_OMISSION: u32 = 6;
/// Server errors count as an outage if they affect several files, and more than one in this many.
const FILES_PER_BROKEN_FILE: usize = 32;

/// The provider for `https://HOST/PATH` URIs, which refer to a manifest.
#[derive(Debug, Clone, Copy, Default)]
pub struct HttpsProvider;

impl UfsProvider for HttpsProvider {
    fn schemes(&self) -> &[Scheme] {
        &[Scheme::Https]
    }

    fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        let uri = &request.uri;
        let endpoint = request.options.get("endpoint");
        let invalid_uri = |reason| ConfigError::InvalidUri {
            uri: uri.to_string(),
            reason,
        };
        if uri.authority().is_empty() || uri.path().is_empty() {
            let reason = "expected the URL of a manifest, such as https://example.com/files.txt";
            return Err(invalid_uri(reason).into());
        }
        let manifest_url = match endpoint {
            Some(base) => parse_url(&format!("{}/{}", base.trim_end_matches('/'), uri.path()))?,
            None => parse_url(&uri.to_string())
                .map_err(|_| invalid_uri("its host is invalid or link-local"))?,
        };
        let directory_url = manifest_url.join(".");
        let description = UfsDescription {
            scheme: Scheme::Https.name(),
            root: uri.to_string().into(),
            endpoint: endpoint.map(str::to_owned),
        };
        let at = description.location(&UfsKey::default());
        let roots = mount_roots(&request.options)?;
        Ok(Arc::new(ReadOnlyUfs(Arc::new(Site {
            fetcher: Fetcher::new(at, &manifest_url, None, &roots, &request.environment)?,
            directory_url: directory_url.map_err(|_| invalid_uri("it is not a URL"))?,
            description,
            manifest_url,
            manifest: Mutex::default(),
            head_permits: Semaphore::new(HEAD_CONCURRENCY),
            rejects_head: AtomicBool::new(false),
            failures: Mutex::default(),
        }))))
    }
}

#[derive(Debug)]
struct Manifest {
    etag: Option<String>,
    /// The URL of each file is derived from its key, so the map has no values.
    files: BTreeMap<UfsKey, ()>,
}

#[derive(Debug)]
struct Site {
    description: UfsDescription,
    fetcher: Fetcher,
    manifest_url: Url,
    directory_url: Url,
    /// The most recently downloaded manifest.
    manifest: Mutex<Option<Arc<Manifest>>>,
    head_permits: Semaphore,
    /// Whether a `GET` has succeeded where a `HEAD` had not. Only `GET` is used from then on.
    rejects_head: AtomicBool,
    /// The number of consecutive listings in which each file, unlike its neighbors, had a server error.
    failures: Mutex<BTreeMap<UfsKey, u32>>,
}

impl Site {
    /// Returns the location of the file `key`, which is relative to the manifest's directory.
    fn file_location(&self, key: &UfsKey) -> KeyLocation {
        let root = &self.description.root;
        let (directory, _) = root.rsplit_once('/').unwrap_or((root, ""));
        KeyLocation::new(&directory.into(), key)
    }

    /// Returns the current manifest. Downloads it unless the cached one has the current ETag.
    async fn manifest(&self) -> Result<Arc<Manifest>> {
        let at = self.description.location(&UfsKey::default());
        let cached = self.manifest.lock().clone();
        let etag = cached.as_ref().and_then(|cached| cached.etag.clone());
        let headers = optional_headers([(header::IF_NONE_MATCH, etag)]);
        let url = self.manifest_url.clone();
        let response = self.fetcher.send(&at, Method::GET, url, headers).await?;
        match (response.status(), cached) {
            (StatusCode::NOT_MODIFIED, Some(cached)) => return Ok(cached),
            (StatusCode::OK, _) => {}
            (StatusCode::NOT_FOUND | StatusCode::GONE, _) => {
                let what = "the manifest".to_owned();
                return Err(UfsError::RootMissing { ufs: at.ufs, what });
            }
            _ => return Err(self.error(&at, &response)),
        }
        let etag = header_text(response.headers(), "etag").map(str::to_owned);
        let body = self.fetcher.buffer(&at, response).await?;
        let files = parse_manifest(&body).map_err(|line| UfsError::InvalidArgument {
            at,
            what: format!(
                "line {line} is not a relative path; the URI must refer to a manifest, which is a \
                 text file with the path of one file per line"
            ),
        })?;
        let manifest = Arc::new(Manifest {
            etag,
            files: files.into_iter().map(|key| (key, ())).collect(),
        });
        *self.manifest.lock() = Some(Arc::clone(&manifest));
        Ok(manifest)
    }

    /// Sends a request for the file `key`. Returns `None` if the server does not have it.
    async fn request(
        &self,
        method: Method,
        key: &UfsKey,
        headers: HeaderMap,
    ) -> Result<Option<HttpResponse>> {
        let at = self.file_location(key);
        let url = append(&self.directory_url, key.as_str().split('/'));
        let response = self.fetcher.send(&at, method, url, headers).await?;
        match response.status().as_u16() {
            200 | 206 | 416 => Ok(Some(response)),
            404 | 410 => Ok(None),
            _ => Err(self.error(&at, &response)),
        }
    }

    /// Returns the metadata of the file `key` from the server, without checking the manifest.
    async fn stat(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let _permit = self.head_permits.acquire().await;
        // A server rejects `HEAD` in many ways, and so does a URL that is signed only for `GET`.
        if !self.rejects_head.load(Ordering::Relaxed) {
            match self.request(Method::HEAD, key, HeaderMap::new()).await {
                Ok(Some(response)) => {
                    if let Ok(entry) = self.entry(key, response.headers()) {
                        return Ok(Some(entry));
                    }
                }
                Err(
                    error @ (UfsError::Busy { .. }
                    | UfsError::RateLimited { .. }
                    | UfsError::Timeout { .. }
                    | UfsError::Unreachable { .. }),
                ) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        let entry = self.stat_with_get(key).await?;
        self.rejects_head
            .fetch_or(entry.is_some(), Ordering::Relaxed);
        Ok(entry)
    }

    /// Returns the metadata of the file `key` from a request for its first byte.
    async fn stat_with_get(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        let first_byte = optional_headers([(header::RANGE, Some(range_header(&(0..1))))]);
        let mut response = self.request(Method::GET, key, first_byte).await?;
        let status = response.as_ref().map(HttpResponse::status);
        if status == Some(StatusCode::RANGE_NOT_SATISFIABLE) {
            // The file is empty, and this response need not have its ETag.
            response = self.request(Method::GET, key, HeaderMap::new()).await?;
        }
        let Some(response) = response else {
            return Ok(None);
        };
        let entry = self.entry(key, response.headers())?;
        if response.status() == StatusCode::PARTIAL_CONTENT {
            // The connection can be reused only after the body has been read.
            let _ = self
                .fetcher
                .buffer(&self.file_location(key), response)
                .await;
        }
        Ok(Some(entry))
    }

    /// Returns whether the server still serves one of a few files: `readable`, or one from the
    /// start, the middle or the end of `manifest`. If not, a failure is not that of a single file.
    async fn serves_any(&self, manifest: &Manifest, readable: Option<&UfsKey>) -> Result<bool> {
        let mut keys = manifest.files.keys();
        let middle = keys.clone().nth(keys.len() / 2);
        let samples = [keys.next(), middle, keys.next_back()];
        let keys = Vec::from_iter([readable].into_iter().chain(samples).flatten());
        for key in keys {
            match self.stat(key).await {
                Ok(Some(_)) => return Ok(true),
                Err(error) if !may_concern_one_file(&error) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(false)
    }

    /// Records which `keys` of a page have had a server error. Returns whether all of those, which
    /// are `failed`, keep having one. An outage starts the count again.
    fn are_broken(&self, keys: &[UfsKey], failed: &[&UfsKey], is_serving: bool) -> bool {
        let is_outage = !is_serving || failed.len() > (keys.len() / FILES_PER_BROKEN_FILE).max(1);
        let mut failures = self.failures.lock();
        for key in keys {
            let count = failures.remove(key).unwrap_or_default();
            if !is_outage && failed.contains(&key) {
                failures.insert(key.clone(), count.saturating_add(1));
            }
        }
        let is_broken = |key: &&UfsKey| failures.get(*key) >= Some(&FAILURES_BEFORE_OMISSION);
        failed.iter().all(is_broken)
    }

    fn entry(&self, key: &UfsKey, headers: &HeaderMap) -> Result<ObjectEntry> {
        let at = self.file_location(key);
        let etag = header_text(headers, "etag").filter(|etag| !etag.starts_with("W/"));
        let Some(etag) = etag.filter(|etag| !etag.trim_matches('"').is_empty()) else {
            return Err(UfsError::Unsupported {
                at,
                what: "a file without a strong ETag",
                instead: "enable ETags on the server, or copy the files to another store",
            });
        };
        let Some(size) = total_size(headers) else {
            return Err(invalid_response(&at, "it has no Content-Length"));
        };
        let modified = header_text(headers, "last-modified").and_then(parse_http_date);
        Ok(file_entry(
            key,
            size,
            modified,
            version_from_etag(etag, None),
        ))
    }

    fn error(&self, at: &KeyLocation, response: &HttpResponse) -> UfsError {
        match response.status().as_u16() {
            status @ (401 | 403) => UfsError::NotAuthorized {
                at: at.clone(),
                kind: ErrorKind::PermissionDenied,
                what: format!("access denied (status {status}); the files must be public"),
            },
            405 => UfsError::Unsupported {
                at: at.clone(),
                what: "the request method",
                instead: "allow GET on the server",
            },
            _ => self.fetcher.error(at, response),
        }
    }
}

#[async_trait]
impl FileSource for Site {
    fn describe(&self) -> &UfsDescription {
        &self.description
    }

    async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        if !self.manifest().await?.files.contains_key(key) {
            return Ok(None);
        }
        self.stat(key).await
    }

    async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let at = self.file_location(key);
        let cached = self.manifest.lock().clone();
        let is_listed = cached.is_some_and(|cached| cached.files.contains_key(key))
            || self.manifest().await?.files.contains_key(key);
        if !is_listed {
            return Err(missing_file(at, &options));
        }
        let requested = options.range.as_ref().filter(|range| !range.is_empty());
        let headers = optional_headers([
            (header::RANGE, requested.map(range_header)),
            (header::IF_MATCH, options.required.as_ref().map(quoted_etag)),
        ]);
        let Some(response) = self.request(Method::GET, key, headers).await? else {
            return Err(missing_file(at, &options));
        };
        // This response need not have the file's ETag or size.
        let entry = if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            let entry = self.stat(key).await?;
            entry.ok_or_else(|| missing_file(at.clone(), &options))?
        } else {
            self.entry(key, response.headers())?
        };
        // Some servers ignore `If-Match`.
        if options.required.is_some_and(|it| it != entry.version) {
            return Err(UfsError::Stale { at });
        }
        let range = resolve_range(at.clone(), options.range, entry.size)?;
        if !response.status().is_success() {
            return Err(invalid_response(&at, "it rejects a valid byte range"));
        }
        let body = self
            .fetcher
            .stream(at, response, range.clone(), entry.size)?;
        Ok(ReadBody { entry, range, body })
    }

    async fn page(&self, options: &UfsListOptions, limit: usize) -> Result<ListPage> {
        let manifest = self.manifest().await?;
        let after = options.start_after.as_ref();
        let limit = limit.min(LIST_PAGE_SIZE);
        let (found, mut page) = options.select_page(&manifest.files, after, limit);
        let keys: Vec<UfsKey> = found.into_iter().map(|(key, ())| key.clone()).collect();
        let stats = keys.iter().map(|key| async move {
            match self.stat(key).await {
                Err(error) if !may_concern_one_file(&error) => Err(error),
                result => Ok(result),
            }
        });
        let mut first_error = None;
        let mut server_error = None;
        let mut failed = Vec::new();
        for (key, result) in keys.iter().zip(try_join_all(stats).await?) {
            let reason = match result {
                Ok(Some(entry)) => {
                    page.entries.push(entry);
                    continue;
                }
                Ok(None) => "it is in the manifest, but not on the server",
                Err(error) if !is_definite(&error) => {
                    server_error.get_or_insert(error);
                    failed.push(key);
                    "it is in the manifest, but the server keeps failing requests for it"
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                    "it is in the manifest, but the server rejects requests for it, or sends no \
                     strong ETag or no size"
                }
            };
            let name = key.to_string();
            page.skipped.push(Skipped { name, reason });
        }
        let readable = page.entries.last().map(|entry| &entry.key);
        let error = server_error.or(first_error);
        let is_serving = error.is_none() || self.serves_any(&manifest, readable).await?;
        let may_omit = self.are_broken(&keys, &failed, is_serving) && is_serving;
        error.filter(|_| !may_omit).map_or(Ok(page), Err)
    }
}

/// Returns whether `error` can be the fault of one file, unlike a timeout or a rate limit.
fn may_concern_one_file(error: &UfsError) -> bool {
    is_definite(error) || matches!(error, UfsError::Unavailable { .. })
}

/// Returns whether `error` is a response that a retry would not change.
fn is_definite(error: &UfsError) -> bool {
    !error.is_transient() || matches!(error, UfsError::InvalidResponse { .. })
}

/// Returns the paths in a manifest, or the number of its first invalid line.
fn parse_manifest(body: &[u8]) -> Result<Vec<UfsKey>, usize> {
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let mut keys = Vec::new();
    for (line, number) in body.split(|byte| *byte == b'\n').zip(1_usize..) {
        let line = str::from_utf8(line).map_err(|_| number)?;
        let line = line.trim_end_matches('\r');
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let path = line.strip_prefix("./").unwrap_or(line);
        // A line that starts with `<` is from an HTML page, such as a directory index.
        if !is_valid_path(path) || line.starts_with('<') {
            return Err(number);
        }
        keys.push(UfsKey::new(path));
    }
    Ok(keys)
}
