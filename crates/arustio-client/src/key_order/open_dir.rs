//! Reads one directory of a [`KeyWalk`](super::KeyWalk) in key order.
//!
//! By default, the directory is covered by one page of the store's listing, which is its own or that
//! of an ancestor, and its entries are valid only up to the end of that page. With an explicit
//! `sync.interval`, it is listed like any other directory.

use std::collections::{HashSet, VecDeque};
use std::future::ready;
use std::sync::Arc;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{FileSystem as _, Freshness, ListOptions, StatOptions};
use arustio_client_core::runtime::tasks::CallTask;
use arustio_types::meta::query::MAX_PAGE;
use arustio_types::meta::store_access::UnusableKey;
use arustio_types::meta::{Consistency, FileStatus, QueryResponse};
use arustio_types::path::MAX_NAME;
use arustio_types::{ErrorKind, FsPath, MountId};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::client::Client;
use crate::sync::key_page::KeyPageRequest;

/// The number of upcoming entries of a directory that are checked for subdirectories to prefetch.
const LOOKAHEAD: usize = 16;
/// The number of entries that are read when a directory is opened.
const FIRST_ENTRIES: usize = 256;

/// An entry of a directory that the walk has not visited yet.
pub(super) struct Upcoming {
    pub(super) key: String,
    pub(super) status: FileStatus,
    pub(super) prefetch: Option<CallTask<OpenDir>>,
}

/// The keys that one page of a store listing has synced.
#[derive(Debug)]
pub(super) struct Coverage {
    /// The last key or common prefix, or `None` if no more follow.
    pub(super) end: Option<String>,
    is_recursive: bool,
    deferred: HashSet<FsPath>,
}

/// The part of a directory that is to be read.
#[derive(Debug, Clone)]
pub(super) struct DirRequest {
    pub(super) path: FsPath,
    /// The directory's key: empty for the bucket, and otherwise with a trailing slash.
    pub(super) key: String,
    /// The start of the selected keys, relative to the directory.
    pub(super) prefix: String,
    /// Selects the entries that are, or may contain, later keys. It is relative to the directory.
    pub(super) after: String,
    /// The page of an ancestor that covers the directory.
    pub(super) coverage: Option<Arc<Coverage>>,
    /// The number of keys in a page of its own.
    pub(super) limit: usize,
    pub(super) is_recursive: bool,
    pub(super) skip_markers: bool,
    /// For an explicit `sync.interval`. Metadata that was fresh at `started` is not synced again.
    pub(super) options: ListOptions,
    pub(super) started: Instant,
}

/// A directory that is being read.
pub(super) struct OpenDir {
    pub(super) request: DirRequest,
    /// The directory, unless it is missing.
    pub(super) status: Option<FileStatus>,
    /// Whether it has a marker that the walk has not returned yet.
    pub(super) has_marker: bool,
    pub(super) coverage: Option<Arc<Coverage>>,
    /// The keys on its own page that the namespace cannot have.
    pub(super) unusable: Vec<UnusableKey>,
    /// The remaining entries in name order, or `None` after the last one.
    entries: Option<BoxStream<'static, Result<FileStatus>>>,
    /// Subdirectories whose keys may sort after unread entries. Each one's name is a prefix of the
    /// next one's, so the last has the smallest key, and there are at most 255.
    deferred: Vec<Upcoming>,
    /// The next entries in key order.
    pub(super) upcoming: VecDeque<Upcoming>,
}

impl OpenDir {
    /// Syncs the start of the requested keys if necessary, and reads the first entries.
    pub(super) async fn open(client: Client, request: DirRequest) -> Result<Self> {
        let mut dir = Self {
            coverage: request.coverage.clone(),
            request,
            status: None,
            has_marker: false,
            unusable: Vec::new(),
            entries: None,
            deferred: Vec::new(),
            upcoming: VecDeque::new(),
        };
        if dir.coverage.is_none() {
            dir.sync_page(&client).await?;
        }
        match dir.read_start(&client).await {
            Err(error) if is_missing(&error) => dir.status = None,
            result => result?,
        }
        Ok(dir)
    }

    /// Returns whether the directory has its own page, which it replaces at that page's end.
    pub(super) fn owns_page(&self) -> bool {
        self.coverage.is_some() && self.request.coverage.is_none()
    }

    /// Returns the page that covers the subdirectory `entry`, unless that needs its own.
    pub(super) fn coverage_of(&self, entry: &FileStatus) -> Option<Arc<Coverage>> {
        let covers = |it: &Arc<Coverage>| {
            it.is_recursive && !entry.mount_point && !it.deferred.contains(&entry.path)
        };
        self.coverage.clone().filter(covers)
    }

    /// Returns whether the entry `key` is before the end of the directory's page.
    pub(super) fn covers(&self, key: &str) -> bool {
        self.end().is_none_or(|end| key <= end)
    }

    /// Returns the last key of the directory's page, if more may follow.
    pub(super) fn end(&self) -> Option<&str> {
        self.coverage.as_ref()?.end.as_deref()
    }

    /// Lists one page of the store, if the directory has to be current.
    async fn sync_page(&mut self, client: &Client) -> Result<()> {
        let request = &self.request;
        let Some((mount, base)) = find_base(client, &request.path).await? else {
            return Ok(());
        };
        // The directories that the namespace lacks are a part of the prefix.
        let missing = request.path.components().skip(base.depth());
        let missing: String = missing.flat_map(|name| [name, "/"]).collect();
        let page = client.services().sync.key_pages.sync(KeyPageRequest {
            mount,
            dir: base,
            prefix: format!("{missing}{}", request.prefix),
            after: if request.after.is_empty() {
                String::new()
            } else {
                format!("{missing}{}", request.after)
            },
            limit: request.limit,
            is_recursive: request.is_recursive,
        });
        let page = page.await?;
        let full_key = |key: String| {
            format!(
                "{}{}",
                request.key,
                key.get(missing.len()..).unwrap_or_default()
            )
        };
        let unusable = page.unusable.into_iter();
        self.unusable = unusable
            .map(|it| UnusableKey {
                key: full_key(it.key),
                ..it
            })
            .collect();
        self.coverage = Some(Arc::new(Coverage {
            end: page.end.map(full_key),
            is_recursive: page.is_recursive,
            deferred: page.deferred.into_iter().collect(),
        }));
        Ok(())
    }

    async fn read_start(&mut self, client: &Client) -> Result<()> {
        let request = &self.request;
        let path = request.path.clone();
        let name_prefix = request.prefix.clone();
        let after_name = request.after.split('/').next().unwrap_or_default();
        let first_name = after_name.max(&name_prefix).to_owned();
        let start_after = name_before(&first_name);
        let (status, entries) = if self.coverage.is_some() {
            read_synced(client, &path, start_after).await?
        } else {
            read_cached(client, request, start_after).await?
        };
        let earlier = earlier_directories(client, &path, after_name, &name_prefix).await?;
        let may_return_marker =
            first_name.is_empty() && !request.key.is_empty() && !request.skip_markers;
        // If a file has replaced the directory, a listing returns that file.
        let is_selected = move |entry: &FileStatus| {
            ready(entry.path != path && name_of(entry) >= first_name.as_str())
        };
        let mut rest = entries
            .try_filter(is_selected)
            .try_take_while(move |entry| ready(Ok(name_of(entry).starts_with(&name_prefix))))
            .fuse();
        let first: Vec<_> = rest.by_ref().take(FIRST_ENTRIES).try_collect().await?;
        let mut status = status;
        if may_return_marker {
            // The namespace learns of a marker from the start of a listing.
            if status.source.is_none() && self.coverage.is_none() {
                status = known_directory(client, &status.path)
                    .await?
                    .unwrap_or(status);
            }
            self.has_marker = client.has_marker(&status).await?;
        }
        let first = stream::iter(earlier.into_iter().chain(first).map(Ok));
        self.entries = Some(first.chain(rest).boxed());
        self.status = Some(status);
        Ok(())
    }

    /// Reads entries until [`LOOKAHEAD`] of them are known in key order, or the directory ends.
    pub(super) async fn fill(&mut self) -> Result<()> {
        while self.upcoming.len() < LOOKAHEAD
            && let Some(entries) = &mut self.entries
        {
            let next = entries.try_next().await;
            let Ok(Some(status)) = next else {
                self.upcoming.extend(self.deferred.drain(..).rev());
                self.entries = None;
                return next.map(drop);
            };
            let mut key = format!("{}{}", self.request.key, name_of(&status));
            while let Some(dir) = self.deferred.pop_if(|dir| dir.key < key) {
                self.upcoming.push_back(dir);
            }
            let is_dir = status.is_dir();
            key.extend(is_dir.then_some('/'));
            let entry = Upcoming {
                key,
                status,
                prefetch: None,
            };
            if is_dir {
                self.deferred.push(entry);
            } else {
                self.upcoming.push_back(entry);
            }
        }
        Ok(())
    }
}

/// Returns the deepest directory at or above `path` that the namespace has, with its mount. Returns
/// `None` if listings there need not be current.
async fn find_base(client: &Client, path: &FsPath) -> Result<Option<(MountId, FsPath)>> {
    for path in std::iter::successors(Some(path.clone()), FsPath::parent) {
        match client.services().metadata.query_stat(&path).await {
            Ok(QueryResponse::Status(dir)) if dir.is_dir() => {
                let is_current = dir.freshness.is_some_and(|it| it.checks_each_use());
                return Ok(dir.mount.filter(|_| is_current).map(|mount| (mount, path)));
            }
            Ok(QueryResponse::Absent(absent)) => {
                let mount = absent.mount.filter(|_| absent.checks_each_use);
                return Ok(mount.map(|mount| (mount, absent.dir)));
            }
            Err(error) if !is_missing(&error) => return Err(error),
            // The store may have a directory in place of this file.
            Ok(_) | Err(_) => {}
        }
    }
    Ok(None)
}

/// Returns the directory `path` and its entries after the name `after`, as the namespace has them.
async fn read_synced(
    client: &Client,
    path: &FsPath,
    after: Option<String>,
) -> Result<(FileStatus, BoxStream<'static, Result<FileStatus>>)> {
    let metadata = Arc::clone(&client.services().metadata);
    let consistency = Consistency::Linearizable;
    let first = metadata
        .page(path, after, FIRST_ENTRIES, consistency)
        .await?;
    let path = path.clone();
    let rest = stream::try_unfold(first.next, move |after| {
        let metadata = Arc::clone(&metadata);
        let path = path.clone();
        async move {
            if after.is_none() {
                return Ok(None);
            }
            let page = metadata.page(&path, after, MAX_PAGE, consistency).await?;
            Ok::<_, FsError>(Some((stream::iter(page.entries).map(Ok), page.next)))
        }
    });
    let entries = stream::iter(first.entries)
        .map(Ok)
        .chain(rest.try_flatten());
    Ok((first.dir, entries.boxed()))
}

/// Returns a directory and its entries after the name `after`, which are as fresh as `sync.interval`
/// requires.
async fn read_cached(
    client: &Client,
    request: &DirRequest,
    after: Option<String>,
) -> Result<(FileStatus, BoxStream<'static, Result<FileStatus>>)> {
    let path = &request.path;
    let mut status = client
        .stat(path, StatOptions::new().freshness(Freshness::Recent))
        .await?;
    if !status.is_dir() {
        // A lone lookup does not find a directory that hides a file.
        status = client
            .stat(path, StatOptions::new().freshness(Freshness::Refresh))
            .await?;
    }
    if !status.is_dir() {
        return Err(FsError::on(ErrorKind::NotADirectory, path, "it is a file"));
    }
    let mut options = request.options.clone();
    // A longer prefix matches no name.
    request.prefix[..request.prefix.floor_char_boundary(MAX_NAME)]
        .clone_into(&mut options.hint.name_prefix);
    if !request.after.is_empty() || !request.prefix.is_empty() {
        load(
            client,
            path,
            options.clone().elapsed(request.started.elapsed()),
        )
        .await?;
    }
    let options = options
        .start_after(after)
        .elapsed(request.started.elapsed());
    Ok((status, client.list(path, options)))
}

/// Syncs all entries of `dir` that `options` selects, if their metadata has expired.
///
/// A sync starts at the directory's first key, and does not count if the listing is dropped. Without
/// this, every page of a large directory would list the store from the start again. The sync
/// continues if the request is canceled, so that a client that times out succeeds on a retry. It
/// ends when the client is closed.
async fn load(client: &Client, dir: &FsPath, mut options: ListOptions) -> Result<()> {
    options.on_demand = false;
    options.freshness = Freshness::Recent;
    let last_name = char::MAX.to_string();
    let entries = client.list(dir, options.start_after(last_name));
    let (sender, synced) = oneshot::channel();
    client.tasks().background(async move {
        let _ = sender.send(entries.try_for_each(|_| ready(Ok(()))).await);
    });
    let closed = || {
        FsError::new(
            ErrorKind::Closed,
            "the client was closed during the listing",
        )
    };
    synced.await.unwrap_or_else(|_| Err(closed()))
}

/// Returns the subdirectories whose names sort before `name` but whose keys sort after it, such as
/// `a` for `a-b`, in name order.
async fn earlier_directories(
    client: &Client,
    dir: &FsPath,
    name: &str,
    name_prefix: &str,
) -> Result<Vec<FileStatus>> {
    let mut found = Vec::new();
    for (end, next) in name.char_indices().take(MAX_NAME + 1) {
        let (earlier, _) = name.split_at(end);
        if next < '/'
            && earlier.starts_with(name_prefix)
            && let Ok(path) = dir.join(earlier)
        {
            found.extend(known_directory(client, &path).await?);
        }
    }
    Ok(found)
}

/// Returns a string that sorts shortly before `name`, to start a listing that includes `name`.
fn name_before(name: &str) -> Option<String> {
    let (name, _) = name.split_at(name.floor_char_boundary(MAX_NAME));
    let mut before = name.to_owned();
    if let Some(previous) = ('\0'..before.pop()?).next_back() {
        before.extend([previous, char::MAX]);
    }
    Some(before)
}

/// Returns the directory that the namespace has at `path`, if there is one.
pub(super) async fn known_directory(client: &Client, path: &FsPath) -> Result<Option<FileStatus>> {
    match client.services().metadata.query_stat(path).await {
        Ok(QueryResponse::Status(status)) => Ok(status.is_dir().then_some(status)),
        Err(error) if !is_missing(&error) => Err(error),
        Ok(_) | Err(_) => Ok(None),
    }
}

fn name_of(status: &FileStatus) -> &str {
    status.path.name().unwrap_or_default()
}

/// Returns whether `error` means that a path does not exist, or cannot.
pub fn is_missing(error: &FsError) -> bool {
    use ErrorKind::{InvalidPath, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidPath)
}
