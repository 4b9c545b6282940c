//! Walks a directory tree in the order of S3 keys (guarantee S5).
//!
//! The namespace sorts a directory by name, but S3 sorts by the whole key, in which a directory's
//! name is followed by `/`. So `a-b` comes before `a/c`, although `a` comes before `a-b`. The walk
//! therefore defers each directory until it has read a name that sorts after the directory's key.
//!
//! A walk can start at any key without reading the entries before it, so paging needs no state.

use std::collections::VecDeque;
use std::future::ready;
use std::time::Duration;

use arustio_client::{
    Client, ErrorKind, FileStatus, FileSystem as _, FsError, FsPath, ListOptions, Result,
    StatOptions,
};
use arustio_types::path::MAX_NAME;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::task::JoinError;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::error::is_missing;

/// The number of upcoming entries of a directory that are checked for subdirectories to prefetch.
const LOOKAHEAD: usize = 16;
/// The maximum number of subdirectories that one walk prefetches concurrently.
const MAX_PREFETCHES: usize = 32;
/// The number of entries that are read when a directory is opened.
const FIRST_ENTRIES: usize = 256;

/// Selects the keys of a listing. An empty string means that a parameter is not set.
#[derive(Debug, Clone, Copy)]
pub(super) struct Query<'a> {
    pub(super) prefix: &'a str,
    pub(super) delimiter: &'a str,
    /// Only keys and common prefixes that sort after this one are returned.
    pub(super) after: &'a str,
    /// The time since the listing's first page was requested, or zero if that is not known.
    pub(super) elapsed: Duration,
}

impl Query<'_> {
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
pub(super) struct Item {
    pub(super) key: String,
    /// The file, or the directory whose marker this is. `None` for a common prefix.
    pub(super) status: Option<FileStatus>,
}

/// An entry of a directory that the walk has not visited yet.
struct Upcoming {
    key: String,
    status: FileStatus,
    prefetch: Option<AbortOnDropHandle<Result<OpenDir>>>,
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
    /// Opens the directory `status` for the entries whose names start with `name_prefix` and that
    /// are, or may contain, keys after `after`. Both are relative to the directory. Metadata that
    /// was fresh at `started` is not synced again.
    async fn open(
        client: Client,
        started: Instant,
        key: String,
        status: FileStatus,
        name_prefix: String,
        after: String,
    ) -> Result<Self> {
        let path = status.path.clone();
        let after_name = after.split('/').next().unwrap_or_default();
        let first_name = after_name.max(&name_prefix).to_owned();
        let mut earlier = Vec::new();
        let may_return_marker = first_name.is_empty() && !key.is_empty();
        if !first_name.is_empty() {
            load(&client, &path, started).await?;
            earlier = earlier_directories(&client, &path, after_name, &name_prefix).await?;
        }
        let options = ListOptions::new()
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
            find_marker(&client, status, first.len() < FIRST_ENTRIES).await?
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
pub(super) struct Walk<'a> {
    client: &'a Client,
    query: Query<'a>,
    /// The open directories, outermost first.
    dirs: Vec<OpenDir>,
    /// When the listing's first page was requested.
    started: Instant,
    /// The last key or common prefix that was returned, or the start of the walk.
    position: String,
    /// Whether a directory was missing, which may be because the whole bucket is.
    pub(super) saw_missing_directory: bool,
}

impl<'a> Walk<'a> {
    /// Starts a walk of the bucket whose directory is `bucket`.
    pub(super) async fn start(
        client: &'a Client,
        bucket: &FsPath,
        query: Query<'a>,
    ) -> Result<Self> {
        let now = Instant::now();
        let mut walk = Self {
            client,
            query,
            dirs: Vec::new(),
            started: now.checked_sub(query.elapsed).unwrap_or(now),
            position: query.after.to_owned(),
            saw_missing_directory: false,
        };
        let name_start = query.prefix.rfind('/').map_or(0, |slash| slash + 1);
        let (key, name_prefix) = query.prefix.split_at(name_start);
        let mut names = key.split_terminator('/');
        let top = match names.try_fold(bucket.clone(), |path, name| path.join(name)) {
            Ok(path) => stat_directory(client, &path).await?,
            Err(_) => None,
        };
        match top.zip(walk.start_within(key)) {
            Some((status, after)) => {
                let opened = OpenDir::open(
                    client.clone(),
                    walk.started,
                    key.to_owned(),
                    status,
                    name_prefix.into(),
                    after,
                );
                walk.enter(opened.await)?;
            }
            None => walk.saw_missing_directory = true,
        }
        Ok(walk)
    }

    pub(super) async fn next(&mut self) -> Result<Option<Item>> {
        while let Some(mut item) = self.next_unfiltered().await? {
            if let Some(prefix) = self.query.common_prefix(&item.key) {
                item = Item {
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
    async fn next_unfiltered(&mut self) -> Result<Option<Item>> {
        while let Some(dir) = self.dirs.last_mut() {
            if let status @ Some(_) = dir.marker.take() {
                let key = dir.key.clone();
                return Ok(Some(Item { key, status }));
            }
            let entry = match dir.fill().await {
                Ok(()) => dir.upcoming.pop_front(),
                Err(error) => self.skip_missing(error).map(|()| None)?,
            };
            let Some(mut entry) = entry else {
                self.dirs.pop();
                continue;
            };
            if !entry.status.is_dir() || self.query.common_prefix(&entry.key).is_some() {
                let key = entry.key;
                let status = Some(entry.status);
                return Ok(Some(Item { key, status }));
            }
            if let Some(task) = entry.prefetch.take().or_else(|| self.spawn_open(&entry)) {
                self.prefetch();
                let opened = task.await.map_err(task_failed)?;
                self.enter(opened)?;
            }
        }
        Ok(None)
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
    fn spawn_open(&self, entry: &Upcoming) -> Option<AbortOnDropHandle<Result<OpenDir>>> {
        if !entry.status.is_dir() || self.query.common_prefix(&entry.key).is_some() {
            return None;
        }
        let after = self.start_within(&entry.key)?;
        let open = OpenDir::open(
            self.client.clone(),
            self.started,
            entry.key.clone(),
            entry.status.clone(),
            String::new(),
            after,
        );
        Some(AbortOnDropHandle::new(tokio::spawn(open)))
    }

    /// Starts opening the next subdirectories of the innermost directory, so that a tree of small
    /// directories does not cost one round trip to the store for each.
    fn prefetch(&mut self) {
        let upcoming = self.dirs.iter().flat_map(|dir| &dir.upcoming);
        let mut running = upcoming.filter(|entry| entry.prefetch.is_some()).count();
        let Some(mut dir) = self.dirs.pop() else {
            return;
        };
        for entry in &mut dir.upcoming {
            if running < MAX_PREFETCHES && entry.prefetch.is_none() {
                entry.prefetch = self.spawn_open(entry);
                running += usize::from(entry.prefetch.is_some());
            }
        }
        self.dirs.push(dir);
    }
}

/// Syncs the whole directory with its store if its metadata has expired.
///
/// A sync starts at the directory's first key, and does not count if the listing is dropped. Without
/// this, every page of a large directory would list the store from the start again. The sync
/// continues if the request is canceled, so that a client that times out succeeds on a retry. It
/// ends when the client is closed.
async fn load(client: &Client, dir: &FsPath, started: Instant) -> Result<()> {
    let last_name = char::MAX.to_string();
    let options = ListOptions::new().start_after(last_name);
    let entries = client.list(dir, options.elapsed(started.elapsed()));
    let task = tokio::spawn(entries.try_for_each(|_| ready(Ok(()))));
    task.await.map_err(task_failed)?
}

/// Returns the status of `dir` if it has a marker. The namespace learns of a marker only at the end
/// of a listing of the directory, and `is_listed` is whether the caller has read one to its end.
async fn find_marker(
    client: &Client,
    mut dir: FileStatus,
    is_listed: bool,
) -> Result<Option<FileStatus>> {
    if dir.source.is_none() {
        let options = StatOptions::new().refresh(!is_listed && !dir.loaded);
        dir = client.stat(&dir.path, options).await?;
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

async fn stat_directory(client: &Client, path: &FsPath) -> Result<Option<FileStatus>> {
    match client.stat(path, StatOptions::new()).await {
        Ok(status) => Ok(status.is_dir().then_some(status)),
        Err(error) if is_missing(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

fn name_of(status: &FileStatus) -> &str {
    status.path.name().unwrap_or_default()
}

fn task_failed(error: JoinError) -> FsError {
    FsError::new(ErrorKind::Internal, format!("the listing failed: {error}"))
}
