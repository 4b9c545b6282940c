//! Walks a directory tree in the order of S3 keys, for the S3 endpoint and the `object_store`
//! adapter.
//!
//! The namespace sorts a directory by name, but S3 sorts by the whole key, in which a directory's
//! name is followed by `/`. So `a-b` comes before `a/c`, although `a` comes before `a-b`. The walk
//! therefore defers each directory until it has read a name that sorts after the directory's key.
//!
//! A walk can start at any key without reading the entries before it, so paging needs no state.

use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::{FileSystem as _, Freshness, ListOptions, StatOptions};
use arustio_client_core::runtime::tasks::CallTask;
use arustio_types::meta::FileStatus;
use arustio_types::meta::store_access::ListingHint;
use arustio_types::path::MAX_NAME;
use arustio_types::{ErrorKind, FsPath};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::client::Client;

/// The number of upcoming entries of a directory that are checked for subdirectories to prefetch.
const LOOKAHEAD: usize = 16;
/// The maximum number of subdirectories that one walk prefetches concurrently.
const MAX_PREFETCHES: usize = 32;
/// The number of entries that are read when a directory is opened.
const FIRST_ENTRIES: usize = 256;

/// Selects the keys of a listing. An empty string means that a parameter is not set.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyQuery<'a> {
    /// Only keys that start with this are returned.
    pub prefix: &'a str,
    /// Keys that contain this after the prefix are represented by their common prefix.
    pub delimiter: &'a str,
    /// Only keys and common prefixes that sort after this one are returned.
    pub after: &'a str,
    /// The time since the listing's first page was requested, or zero if that is not known.
    pub elapsed: Duration,
    /// Whether to omit directory markers, which can take a store request to find.
    pub skip_markers: bool,
    /// Whether the caller stops after one page, so that reading ahead in the store is likely to be
    /// wasted.
    pub is_paged: bool,
}

impl KeyQuery<'_> {
    /// Returns the common prefix that represents `key`, if there is one.
    fn common_prefix<'k>(&self, key: &'k str) -> Option<&'k str> {
        let rest = key.strip_prefix(self.prefix)?;
        let position = rest.find(self.delimiter)?;
        let end = self.prefix.len() + position + self.delimiter.len();
        key.get(..end).filter(|_| !self.delimiter.is_empty())
    }
}

/// An entry of a listing.
#[derive(Debug)]
pub struct KeyEntry {
    /// The key or the common prefix.
    pub key: String,
    /// The file, or the directory whose marker this is. `None` for a common prefix.
    pub status: Option<FileStatus>,
}

/// An entry of a directory that the walk has not visited yet.
struct Upcoming {
    key: String,
    status: FileStatus,
    prefetch: Option<CallTask<OpenDir>>,
}

/// A directory that is being read.
struct OpenDir {
    /// The directory's key: empty for the bucket, and otherwise with a trailing slash.
    key: String,
    /// The directory's status if it has a marker, until the walk has returned that.
    marker: Option<FileStatus>,
    /// The remaining entries in name order, or `None` after the last one.
    entries: Option<BoxStream<'static, Result<FileStatus>>>,
    /// Subdirectories whose keys may sort after unread entries. Each one's name is a prefix of the
    /// next one's, so the last has the smallest key, and there are at most 255.
    deferred: Vec<Upcoming>,
    /// The next entries in key order.
    upcoming: VecDeque<Upcoming>,
}

impl OpenDir {
    /// Opens the directory `status` for the entries whose names have the prefix in `options` and
    /// that are, or may contain, keys after `after`. Both are relative to the directory. Metadata
    /// that was fresh at `started` is not synced again.
    async fn open(
        client: Client,
        started: Instant,
        key: String,
        status: FileStatus,
        mut options: ListOptions,
        after: String,
        skip_markers: bool,
    ) -> Result<Self> {
        let path = status.path.clone();
        let name_prefix = options.hint.name_prefix.clone();
        // A longer prefix matches no name.
        options
            .hint
            .name_prefix
            .truncate(name_prefix.floor_char_boundary(MAX_NAME));
        let after_name = after.split('/').next().unwrap_or_default();
        let first_name = after_name.max(&name_prefix).to_owned();
        let mut earlier = Vec::new();
        let may_return_marker = first_name.is_empty() && !key.is_empty() && !skip_markers;
        if !first_name.is_empty() {
            load(&client, &path, options.clone().elapsed(started.elapsed())).await?;
            earlier = earlier_directories(&client, &path, after_name, &name_prefix).await?;
        }
        let options = options
            .start_after(name_before(&first_name))
            .elapsed(started.elapsed());
        // If a file has replaced the directory, the listing returns that file.
        let is_selected = move |entry: &FileStatus| {
            ready(entry.path != path && name_of(entry) >= first_name.as_str())
        };
        let mut rest = client
            .list(&status.path, options)
            .try_filter(is_selected)
            .try_take_while(move |entry| ready(Ok(name_of(entry).starts_with(&name_prefix))))
            .fuse();
        let first: Vec<_> = rest.by_ref().take(FIRST_ENTRIES).try_collect().await?;
        let marker = if may_return_marker {
            find_marker(&client, status).await?
        } else {
            None
        };
        let first = stream::iter(earlier.into_iter().chain(first).map(Ok));
        Ok(Self {
            key,
            marker,
            entries: Some(first.chain(rest).boxed()),
            deferred: Vec::new(),
            upcoming: VecDeque::new(),
        })
    }

    /// Reads entries until [`LOOKAHEAD`] of them are known in key order, or the directory ends.
    async fn fill(&mut self) -> Result<()> {
        while self.upcoming.len() < LOOKAHEAD
            && let Some(entries) = &mut self.entries
        {
            let Some(status) = entries.try_next().await? else {
                self.upcoming.extend(self.deferred.drain(..).rev());
                self.entries = None;
                break;
            };
            let mut key = format!("{}{}", self.key, name_of(&status));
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

/// Returns the keys and common prefixes of a bucket in S3's order.
#[derive(derive_more::Debug)]
#[debug("KeyWalk {{ query: {query:?}, position: {position:?}, .. }}")]
pub struct KeyWalk<'a> {
    client: &'a Client,
    query: KeyQuery<'a>,
    /// The open directories, outermost first.
    dirs: Vec<OpenDir>,
    /// The number of directories that were read to their end.
    finished_dirs: usize,
    /// When the listing's first page was requested.
    started: Instant,
    /// The last key or common prefix that was returned, or the start of the walk.
    position: String,
    /// The top directory and the mount points that the walk has entered.
    roots: Vec<FileStatus>,
    /// Whether a directory was missing, which may be because the whole bucket is.
    pub saw_missing_directory: bool,
}

impl<'a> KeyWalk<'a> {
    /// Starts a walk of the bucket whose directory is `bucket`.
    ///
    /// # Errors
    /// Fails if the directory of the prefix exists but cannot be listed.
    pub async fn start(client: &'a Client, bucket: &FsPath, query: KeyQuery<'a>) -> Result<Self> {
        let now = Instant::now();
        let mut walk = Self {
            client,
            query,
            dirs: Vec::new(),
            finished_dirs: 0,
            started: now.checked_sub(query.elapsed).unwrap_or(now),
            position: query.after.to_owned(),
            roots: Vec::new(),
            saw_missing_directory: false,
        };
        let name_start = query.prefix.rfind('/').map_or(0, |slash| slash + 1);
        let (key, name_prefix) = query.prefix.split_at(name_start);
        let mut names = key.split_terminator('/');
        let top = match names.try_fold(bucket.clone(), |path, name| path.join(name)) {
            Ok(path) => stat_top_directory(client, &path).await?,
            Err(_) => None,
        };
        match top.zip(walk.start_within(key)) {
            Some((status, after)) => {
                walk.roots.push(status.clone());
                let opened = OpenDir::open(
                    client.clone(),
                    walk.started,
                    key.to_owned(),
                    status,
                    walk.list_options(name_prefix),
                    after,
                    query.skip_markers,
                );
                walk.enter(opened.await)?;
            }
            None => walk.saw_missing_directory = true,
        }
        Ok(walk)
    }

    /// Returns the next entry, or `None` after the last one.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed. One that has been deleted is skipped.
    pub async fn next(&mut self) -> Result<Option<KeyEntry>> {
        while let Some(mut item) = self.next_unfiltered().await? {
            if let Some(prefix) = self.query.common_prefix(&item.key) {
                item = KeyEntry {
                    key: prefix.to_owned(),
                    status: None,
                };
            }
            if item.key > self.position && item.key.starts_with(self.query.prefix) {
                self.position.clone_from(&item.key);
                return Ok(Some(item));
            }
        }
        Ok(None)
    }

    /// Returns the next file, marker, or directory that a common prefix represents.
    async fn next_unfiltered(&mut self) -> Result<Option<KeyEntry>> {
        while let Some(dir) = self.dirs.last_mut() {
            if let status @ Some(_) = dir.marker.take() {
                let key = dir.key.clone();
                return Ok(Some(KeyEntry { key, status }));
            }
            let entry = match dir.fill().await {
                Ok(()) => dir.upcoming.pop_front(),
                Err(error) => self.skip_missing(error).map(|()| None)?,
            };
            let Some(mut entry) = entry else {
                self.dirs.pop();
                self.finished_dirs += 1;
                continue;
            };
            if !entry.status.is_dir() || self.query.common_prefix(&entry.key).is_some() {
                let key = entry.key;
                let status = Some(entry.status);
                return Ok(Some(KeyEntry { key, status }));
            }
            let task = match entry.prefetch.take() {
                None => self.spawn_open(&entry)?,
                task => task,
            };
            if let Some(task) = task {
                self.roots
                    .extend(entry.status.mount_point.then_some(entry.status));
                self.prefetch();
                self.enter(task.await)?;
            }
        }
        Ok(None)
    }

    /// Fails with `Moved` if the walk has skipped directories because its top directory, or a mount
    /// in it, was renamed, deleted or unmounted. Its entries are then not a complete listing.
    ///
    /// # Errors
    /// Also fails if those directories cannot be looked up.
    pub async fn check_complete(self) -> Result<()> {
        if !self.saw_missing_directory {
            return Ok(());
        }
        for root in self.roots {
            let now = stat_directory(self.client, &root.path).await?;
            if now.is_none_or(|now| now.id != root.id || now.mount != root.mount) {
                let message = "it was renamed, deleted or unmounted during the listing; try again";
                return Err(FsError::on(ErrorKind::Moved, &root.path, message));
            }
        }
        Ok(())
    }

    /// Returns the options for a listing of the names that start with `name_prefix`.
    fn list_options(&self, name_prefix: &str) -> ListOptions {
        let top = self.roots.first().filter(|_| self.query.delimiter != "/");
        let hint = ListingHint {
            walk_depth: top.map(|top| top.path.depth()),
            name_prefix: name_prefix.to_owned(),
            ..ListingHint::default()
        };
        let mut options = ListOptions::new();
        options.hint = hint;
        // Later directories are prefetched, which helps the next page only if their syncs end.
        options.on_demand = self.query.is_paged && self.finished_dirs == 0;
        options
    }

    fn enter(&mut self, opened: Result<OpenDir>) -> Result<()> {
        match opened {
            Ok(dir) => {
                self.dirs.push(dir);
                Ok(())
            }
            Err(error) => self.skip_missing(error),
        }
    }

    /// Ignores the error for a directory that was deleted during the walk.
    fn skip_missing(&mut self, error: FsError) -> Result<()> {
        self.saw_missing_directory = true;
        if is_missing(&error) {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Returns where the walk starts, relative to the directory `key`, or `None` if all keys in
    /// that directory come before the start.
    fn start_within(&self, key: &str) -> Option<String> {
        let within = self.query.after.strip_prefix(key);
        let start = within.or_else(|| (key > self.query.after).then_some(""));
        start.map(str::to_owned)
    }

    /// Starts opening `entry` if it is a directory that the walk has to enter.
    fn spawn_open(&self, entry: &Upcoming) -> Result<Option<CallTask<OpenDir>>> {
        let is_entered = entry.status.is_dir() && self.query.common_prefix(&entry.key).is_none();
        let Some(after) = self.start_within(&entry.key).filter(|_| is_entered) else {
            return Ok(None);
        };
        let open = OpenDir::open(
            self.client.clone(),
            self.started,
            entry.key.clone(),
            entry.status.clone(),
            self.list_options(""),
            after,
            self.query.skip_markers,
        );
        self.client.tasks().spawn(Box::pin(open)).map(Some)
    }

    /// Starts opening the next subdirectories of the innermost directory, so that a tree of small
    /// directories does not cost one round trip to the store for each.
    ///
    /// It opens no more than the walk has finished, because the caller may need only a few keys.
    fn prefetch(&mut self) {
        let max_running = self.finished_dirs.min(MAX_PREFETCHES);
        let upcoming = self.dirs.iter().flat_map(|dir| &dir.upcoming);
        let mut running = upcoming.filter(|entry| entry.prefetch.is_some()).count();
        let Some(mut dir) = self.dirs.pop() else {
            return;
        };
        for entry in &mut dir.upcoming {
            if running < max_running && entry.prefetch.is_none() {
                // An error is reported when the walk reaches the entry.
                entry.prefetch = self.spawn_open(entry).unwrap_or_default();
                running += usize::from(entry.prefetch.is_some());
            }
        }
        self.dirs.push(dir);
    }
}

/// Syncs all entries of `dir` that `options` selects, if their metadata has expired.
///
/// A sync starts at the directory's first key, and does not count if the listing is dropped. Without
/// this, every page of a large directory would list the store from the start again. The sync
/// continues if the request is canceled, so that a client that times out succeeds on a retry. It
/// ends when the client is closed.
async fn load(client: &Client, dir: &FsPath, mut options: ListOptions) -> Result<()> {
    options.on_demand = false;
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

/// Returns the status of `dir` if it has a marker. The caller must have read the start of a listing
/// of the directory, from which the namespace learns of a marker.
async fn find_marker(client: &Client, mut dir: FileStatus) -> Result<Option<FileStatus>> {
    if dir.source.is_none() {
        dir = client.stat(&dir.path, StatOptions::new()).await?;
    }
    Ok(client.has_marker(&dir).await?.then_some(dir))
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
            found.extend(stat_directory(client, &path).await?);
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

/// Returns the directory that a prefix names. If the namespace has a file there, checks the store,
/// because a lone lookup does not find a directory that hides a file.
async fn stat_top_directory(client: &Client, path: &FsPath) -> Result<Option<FileStatus>> {
    let mut found = client.stat(path, StatOptions::new()).await;
    if found.as_ref().is_ok_and(|status| !status.is_dir()) {
        found = client
            .stat(path, StatOptions::new().freshness(Freshness::Refresh))
            .await;
    }
    if_directory(found)
}

async fn stat_directory(client: &Client, path: &FsPath) -> Result<Option<FileStatus>> {
    if_directory(client.stat(path, StatOptions::new()).await)
}

fn if_directory(found: Result<FileStatus>) -> Result<Option<FileStatus>> {
    match found {
        Ok(status) => Ok(status.is_dir().then_some(status)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error),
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
