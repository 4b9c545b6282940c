//! Lists and downloads the files of one commit.
//!
//! A commit never changes, so its file list is fetched once and serves all listings and `HEAD`
//! calls. A read of a given version needs no file list, because the version contains the commit and
//! the size. It also succeeds for a version of another commit than the mount's.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::{ErrorKind, ObjectVersion, Timestamp, UfsKey};
use chrono::DateTime;
use http::{HeaderMap, StatusCode};
use lru::LruCache;
use object_store::client::HttpResponse;
use parking_lot::Mutex;
use reqwest::Url;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::client::{HubClient, Target, append, header_text, invalid_response};
use super::settings::{endpoint, is_valid_path, parse_repository, select_token};
use crate::error::{ConfigError, KeyLocation, Result, UfsError};
use crate::layer::StoreRetryConfig;
use crate::provider::{COMMIT_OPTION, OpenRequest};
use crate::ufs::{
    ListPage, ObjectEntry, ReadBody, UfsDescription, UfsListOptions, UfsReadOptions, resolve_range,
};
use crate::uri::Scheme;

/// Maximum number of files in a repository, which bounds the memory of the file list. The Hub
/// recommends fewer than 100,000.
const MAX_FILES: usize = 250_000;
/// Maximum number of pages in a file list. The Hub returns 1,000 entries per page.
const MAX_TREE_PAGES: usize = 1000;
/// Maximum number of files whose redirect target is cached. A signed URL has about 1 KiB.
const MAX_CACHED_REDIRECTS: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// How long the Hub's signed URLs are valid.
const URL_LIFETIME: Duration = Duration::from_secs(3_600);

/// Where the Hub has redirected a file, and when. It is locked while the file is being resolved.
type Resolved = tokio::sync::Mutex<Option<(Target, Instant)>>;

/// The response to a request for a revision.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Revision {
    sha: String,
    last_modified: Option<String>,
    /// `false`, or the way in which access is approved.
    #[serde(default)]
    gated: serde_json::Value,
}

/// A file or directory in the response to a request for a tree.
#[derive(Deserialize)]
struct TreeEntry {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    /// The Git object ID. For a large file, it is that of the pointer, which has the file's hash.
    oid: String,
    size: u64,
}

/// The files of one commit.
type Snapshot = BTreeMap<UfsKey, ObjectEntry>;

/// One revision of a model or data set.
#[derive(Debug)]
pub(super) struct Repository {
    pub(super) description: UfsDescription,
    client: HubClient,
    retry: StoreRetryConfig,
    /// The URL of the repository in the Hub's API.
    api_url: Url,
    /// The URL to which a commit and a path are appended to download a file.
    download_url: Url,
    /// The mount's commit, or else the branch, tag or commit in the URI.
    revision: String,
    /// What the user can do if access is denied. It depends on whether a token is sent.
    token_advice: &'static str,
    snapshot: OnceCell<Snapshot>,
    /// Where the Hub last redirected each file. Requests to the Hub count toward its rate limit, and
    /// those to its CDN do not.
    redirects: Mutex<LruCache<Url, Arc<Resolved>>>,
}

impl Repository {
    pub(super) fn open(request: &OpenRequest) -> Result<Self> {
        let (is_dataset, name, revision) = parse_repository(&request.uri)?;
        let commit = request.options.get(COMMIT_OPTION);
        let commit = commit.filter(|commit| !commit.is_empty());
        if commit.is_some_and(|commit| !is_object_id(commit)) {
            let reason = "expected the 40 hexadecimal digits of a commit".to_owned();
            let key = COMMIT_OPTION;
            return Err(ConfigError::InvalidOption { key, reason }.into());
        }
        let endpoint = endpoint(request)?;
        let (token, token_advice) = select_token(request, &endpoint);
        let description = UfsDescription {
            scheme: Scheme::HuggingFace.name(),
            root: request.uri.to_string().into(),
            endpoint: Some(endpoint.as_str().trim_end_matches('/').to_owned()),
        };
        let at = description.location(&UfsKey::default());
        let kind = if is_dataset { "datasets" } else { "models" };
        let page = is_dataset.then_some(kind).into_iter();
        Ok(Self {
            client: HubClient::new(at, &endpoint, token, &request.environment)?,
            description,
            api_url: append(&endpoint, ["api", kind].into_iter().chain(name.split('/'))),
            download_url: append(&endpoint, page.chain(name.split('/')).chain(["resolve"])),
            revision: commit.map_or(revision, str::to_owned),
            token_advice,
            retry: request.retry.clone(),
            snapshot: OnceCell::new(),
            redirects: Mutex::new(LruCache::sparse(MAX_CACHED_REDIRECTS)),
        })
    }

    /// Returns the commit that the revision refers to. Fails if this client cannot download from it.
    pub(super) async fn resolve_commit(&self) -> Result<String> {
        let revision = self.retry.run(|| self.revision()).await?;
        // Anyone can list a gated repository, so only a download would fail otherwise.
        if revision.gated.is_string() || revision.gated == true {
            self.retry.run(|| self.check_gate()).await?;
        }
        Ok(revision.sha)
    }

    pub(super) async fn head(&self, key: &UfsKey) -> Result<Option<ObjectEntry>> {
        Ok(self.snapshot().await?.get(key).cloned())
    }

    pub(super) async fn read(&self, key: &UfsKey, options: UfsReadOptions) -> Result<ReadBody> {
        let at = self.description.location(key);
        let listed = match &options.required {
            Some(_) => None,
            None => self.head(key).await?,
        };
        let modified = listed
            .as_ref()
            .map(|file| file.modified)
            .unwrap_or_default();
        let version = options.required.clone().or(listed.map(|file| file.version));
        let version = version.filter(|_| is_valid_path(key.as_str()));
        let missing = || match options.required {
            Some(_) => UfsError::Stale { at: at.clone() },
            None => UfsError::NotFound { at: at.clone() },
        };
        let version = version.ok_or_else(missing)?;
        let (commit, size) = decode_version(&version).ok_or_else(missing)?;
        let entry = ObjectEntry::new(key.clone(), size, modified, version.clone());
        let range = resolve_range(at.clone(), options.range, entry.size)?;
        let partial = (range != (0..entry.size)).then_some(&range);
        let path = [commit].into_iter();
        let url = append(&self.download_url, path.chain(key.as_str().split('/')));
        let response = self.check_status(&at, self.download(&at, url, partial).await?)?;
        let body = self
            .client
            .stream(at, response, range.clone(), entry.size)?;
        Ok(ReadBody { entry, range, body })
    }

    /// Requests the file at `url` from where the Hub redirects it. Concurrent reads share one request to
    /// the Hub, which is repeated only if the target has expired or is rejected.
    async fn download(
        &self,
        at: &KeyLocation,
        url: Url,
        range: Option<&Range<u64>>,
    ) -> Result<HttpResponse> {
        let resolved = Arc::clone(
            self.redirects
                .lock()
                .get_or_insert(url.clone(), Arc::default),
        );
        let mut rejected = None;
        loop {
            let mut known = resolved.lock().await;
            let is_usable = |(_, since): &&(Target, Instant)| {
                since.elapsed() < URL_LIFETIME && rejected != Some(*since)
            };
            let usable = known.as_ref().filter(is_usable).cloned();
            let is_last_try = usable.is_none() || rejected.is_some();
            let (target, since) = if let Some(usable) = usable {
                usable
            } else {
                *known = None;
                match self.client.resolve(at, url.clone()).await? {
                    // The Hub serves small files itself.
                    (_, Some(response)) if range.is_none() || !response.status().is_success() => {
                        return Ok(response);
                    }
                    (target, _) => known.insert((target, Instant::now())).clone(),
                }
            };
            drop(known);
            let response = self.client.send_to(at, target, range).await?;
            if is_last_try || !matches!(response.status().as_u16(), 400..=404 | 410) {
                return Ok(response);
            }
            rejected = Some(since);
        }
    }

    /// Returns the first page of the listing `options`.
    pub(super) async fn page(self: Arc<Self>, options: UfsListOptions) -> Result<ListPage> {
        Ok(options.first_page(self.snapshot().await?, |_, file| file.clone()))
    }

    fn root(&self) -> KeyLocation {
        self.description.location(&UfsKey::default())
    }

    /// Sends a `GET` request, and fails unless it succeeds.
    async fn get(&self, at: &KeyLocation, url: Url) -> Result<HttpResponse> {
        let response = self.client.send(at, url).await?;
        self.check_status(at, response)
    }

    fn check_status(&self, at: &KeyLocation, response: HttpResponse) -> Result<HttpResponse> {
        if response.status().is_success() {
            return Ok(response);
        }
        let code = header_text(response.headers(), "x-error-code").unwrap_or_default();
        let advice = self.token_advice;
        let (kind, what) = match (code, response.status().as_u16()) {
            ("GatedRepo", _) => (
                ErrorKind::PermissionDenied,
                format!("the repository is gated; accept its terms on the Hub, and {advice}"),
            ),
            ("RevisionNotFound", _) => (
                ErrorKind::InvalidArgument,
                "the revision does not exist; specify a branch, tag or commit".to_owned(),
            ),
            // The Hub responds in the same way for a missing and for a private repository. The kind
            // is not `NotFound`, which callers would take to mean that the files were deleted.
            ("RepoNotFound", _) | (_, 401) => (
                ErrorKind::PermissionDenied,
                format!(
                    "the repository does not exist or is private; correct the URI (a data set is \
                     hf://datasets/OWNER/REPO), or {advice}"
                ),
            ),
            (_, status @ (403 | 404)) => (
                ErrorKind::PermissionDenied,
                format!(
                    "the Hub does not serve this (status {status}); check the URI and the \
                     endpoint, or {advice}"
                ),
            ),
            _ => return Err(self.client.error(at, &response)),
        };
        let at = at.clone();
        Err(UfsError::NotAuthorized { at, kind, what })
    }

    async fn parse<T: DeserializeOwned>(&self, response: HttpResponse) -> Result<T> {
        let body = self.client.buffer(&self.root(), response).await?;
        let what = "it is not from the Hub's API; check the endpoint";
        serde_json::from_slice(&body).map_err(|_| invalid_response(&self.root(), what))
    }

    async fn revision(&self) -> Result<Revision> {
        let at = self.root();
        let url = append(&self.api_url, ["revision", &self.revision]);
        let response = self.get(&at, url).await?;
        let revision: Revision = self.parse(response).await?;
        let is_other_commit =
            is_object_id(&self.revision) && !self.revision.eq_ignore_ascii_case(&revision.sha);
        if !is_object_id(&revision.sha) || is_other_commit {
            return Err(invalid_response(&at, "it is not the requested commit"));
        }
        Ok(revision)
    }

    /// Fails if this client may not download the files of a gated repository.
    async fn check_gate(&self) -> Result<()> {
        let at = self.root();
        let url = append(&self.api_url, ["auth-check"]);
        let sent = self.client.send(&at, url);
        let response = sent.await?;
        // A mirror may not implement this request.
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(());
        }
        self.check_status(&at, response).map(drop)
    }

    async fn snapshot(&self) -> Result<&Snapshot> {
        self.snapshot.get_or_try_init(|| self.load()).await
    }

    /// Returns one page of the file list, and the link to the next page.
    async fn tree_page(&self, url: &Url) -> Result<(Vec<TreeEntry>, Option<String>)> {
        let response = self.get(&self.root(), url.clone()).await?;
        let link = next_link(response.headers()).map(str::to_owned);
        Ok((self.parse(response).await?, link))
    }

    async fn load(&self) -> Result<Snapshot> {
        let at = self.root();
        let revision = self.revision().await?;
        let modified = revision.last_modified.as_deref().and_then(parse_date);
        let modified = modified.unwrap_or_default();
        let commit = revision.sha;
        let mut files = BTreeMap::new();
        let mut url = append(&self.api_url, ["tree", &commit]);
        url.set_query(Some("recursive=true"));
        for _ in 0..MAX_TREE_PAGES {
            // A retry by the caller would start again at the first page.
            let (entries, link) = self.retry.run(|| self.tree_page(&url)).await?;
            // Only the link's query is used, so that it cannot lead to another host.
            let next = link.map(|link| url.join(&link));
            for file in entries.iter().filter(|entry| entry.kind == "file") {
                if !is_valid_path(&file.path) || !is_object_id(&file.oid) {
                    return Err(invalid_response(&at, "a file has an invalid path or ID"));
                }
                let key = UfsKey::new(&file.path);
                let version = encode_version(file, &commit);
                files.insert(
                    key.clone(),
                    ObjectEntry::new(key, file.size, modified, version),
                );
            }
            match next {
                _ if files.len() > MAX_FILES => break,
                Some(Ok(next)) => url.set_query(next.query()),
                Some(Err(_)) => return Err(invalid_response(&at, "it has an invalid link")),
                None => return Ok(files),
            }
        }
        Err(UfsError::Unsupported {
            at,
            what: "a repository with more than 250,000 files",
            instead: "copy it to a bucket",
        })
    }
}

/// Returns the version of `file` in `commit`, which has the form `OID.COMMIT.SIZE`.
fn encode_version(file: &TreeEntry, commit: &str) -> ObjectVersion {
    ObjectVersion::new(&format!("{}.{commit}.{}", file.oid, file.size))
}

/// Returns the commit and the size in a version from [`encode_version`].
fn decode_version(version: &ObjectVersion) -> Option<(&str, u64)> {
    let mut fields = version.identity.as_str().split('.').skip(1);
    let commit = fields.next().filter(|commit| is_object_id(commit))?;
    Some((commit, fields.next()?.parse().ok()?))
}

/// Returns whether `text` is a full Git object ID.
fn is_object_id(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn parse_date(text: &str) -> Option<Timestamp> {
    let parsed = DateTime::parse_from_rfc3339(text).ok()?;
    Some(Timestamp::from_millis(parsed.timestamp_millis()))
}

/// Returns the URL of the next page from a `Link` header (RFC 8288).
fn next_link(headers: &HeaderMap) -> Option<&str> {
    let mut links = header_text(headers, "link")?.split('<');
    links.find_map(|link| {
        let (url, parameters) = link.split_once('>')?;
        parameters.contains("rel=\"next\"").then_some(url)
    })
}
