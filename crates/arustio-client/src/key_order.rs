//! Walks a directory tree in the order of S3 keys, for the S3 endpoint and the `object_store`
//! adapter.
//!
//! The namespace sorts a directory by name, but S3 sorts by the whole key, in which a directory's
//! name is followed by `/`. So `a-b` comes before `a/c`, although `a` comes before `a-b`. The walk
//! therefore defers each directory until it has read a name that sorts after the directory's key.
//!
//! A walk can start at any key without reading the entries before it, so paging needs no state. It
//! lists the store one page at a time, and only when it has returned all keys of the previous page.

mod open_dir;

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::ListOptions;
use arustio_client_core::runtime::tasks::CallTask;
use arustio_types::meta::FileStatus;
pub use arustio_types::meta::store_access::UnusableObject;
use arustio_types::{ErrorKind, FsPath};
use tokio::time::Instant;

pub use self::open_dir::is_missing;
use self::open_dir::{DirRequest, OpenDir, Upcoming, known_directory};
use crate::client::Client;
use crate::sync::key_page::{PAGE_KEYS, split_prefix};

/// The maximum number of subdirectories that one walk prefetches concurrently.
const MAX_PREFETCHES: usize = 32;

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
    /// The number of entries after which the caller stops, if it does.
    pub max_keys: Option<usize>,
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
    /// What the key refers to.
    pub kind: KeyKind,
}

/// What the key of a [`KeyEntry`] refers to.
#[derive(Debug)]
pub enum KeyKind {
    /// A file, or the directory whose marker it is.
    Entry(Box<FileStatus>),
    /// The keys that start with it.
    CommonPrefix,
    /// An object that the namespace cannot have, and that cannot be read.
    Unusable(UnusableObject),
}

/// The next step of a walk through the namespace.
enum Step {
    Entry(KeyEntry),
    /// A page of the store has ended, and the directory with this index needs the next one.
    EndOfPage(usize),
    End,
}

/// Returns the keys and common prefixes of a bucket in S3's order.
#[derive(derive_more::Debug)]
#[debug("KeyWalk {{ query: {query:?}, position: {position:?}, .. }}")]
pub struct KeyWalk<'a> {
    client: &'a Client,
    query: KeyQuery<'a>,
    /// The open directories, outermost first.
    dirs: Vec<OpenDir>,
    /// The next step, if it has been determined.
    peeked: Option<Step>,
    /// The keys on the current pages that the namespace cannot have.
    unusable: BTreeMap<String, Option<UnusableObject>>,
    /// The key after which directories are opened.
    resume_after: String,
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
            peeked: None,
            unusable: BTreeMap::new(),
            resume_after: query.after.to_owned(),
            finished_dirs: 0,
            started: now.checked_sub(query.elapsed).unwrap_or(now),
            position: query.after.to_owned(),
            roots: Vec::new(),
            saw_missing_directory: false,
        };
        let (path, prefix) = split_prefix(bucket, query.prefix);
        let key = &query.prefix[..query.prefix.len() - prefix.len()];
        let is_past_prefix = query.after > query.prefix && !query.after.starts_with(query.prefix);
        if is_past_prefix {
            walk.saw_missing_directory = true;
            return Ok(walk);
        }
        // With any other delimiter, many keys can yield one entry.
        let is_plain = matches!(query.delimiter, "" | "/");
        let request = DirRequest {
            prefix: prefix.to_owned(),
            limit: query.max_keys.filter(|_| is_plain).unwrap_or(PAGE_KEYS),
            ..walk.request(path, key.to_owned())
        };
        walk.enter(walk.spawn_open(request)?.await)?;
        walk.roots
            .extend(walk.dirs.first().and_then(|top| top.status.clone()));
        Ok(walk)
    }

    /// Returns the next entry, or `None` after the last one.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed. One that has been deleted is skipped.
    pub async fn next(&mut self) -> Result<Option<KeyEntry>> {
        loop {
            match self.next_selected().await? {
                Step::Entry(entry) => return Ok(Some(entry)),
                Step::EndOfPage(index) => self.next_page(index).await?,
                Step::End => return Ok(None),
            }
        }
    }

    /// Returns whether more entries may follow, without listing another page of the store.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    pub async fn may_continue(mut self) -> Result<bool> {
        Ok(!matches!(self.next_selected().await?, Step::End))
    }

    /// Returns the next step that is not an entry outside of the query.
    async fn next_selected(&mut self) -> Result<Step> {
        loop {
            let step = match self.peeked.take() {
                Some(step) => step,
                None => self.next_in_namespace().await?,
            };
            let precedes_step = |key: &String| match &step {
                Step::Entry(entry) => *key <= entry.key,
                Step::EndOfPage(index) => self.dirs[*index].covers(key),
                Step::End => true,
            };
            let unusable = self
                .unusable
                .first_entry()
                .filter(|it| precedes_step(it.key()));
            let mut entry = match (unusable.map(|it| it.remove_entry()), step) {
                (Some((key, object)), step) => {
                    self.peeked = Some(step);
                    let kind = object.map_or(KeyKind::CommonPrefix, KeyKind::Unusable);
                    KeyEntry { key, kind }
                }
                (None, Step::Entry(entry)) => entry,
                (None, step) => return Ok(step),
            };
            if let Some(prefix) = self.query.common_prefix(&entry.key) {
                entry = KeyEntry {
                    key: prefix.to_owned(),
                    kind: KeyKind::CommonPrefix,
                };
            }
            if entry.key > self.position && entry.key.starts_with(self.query.prefix) {
                self.position.clone_from(&entry.key);
                return Ok(Step::Entry(entry));
            }
        }
    }

    /// Returns the next file, marker, or directory that a common prefix represents.
    async fn next_in_namespace(&mut self) -> Result<Step> {
        while let Some(dir) = self.dirs.last_mut() {
            if std::mem::take(&mut dir.has_marker)
                && let Some(status) = dir.status.clone()
            {
                return Ok(entry_step(dir.request.key.clone(), status));
            }
            let filled = dir.fill().await;
            let entry = dir.upcoming.pop_front();
            let is_page_end = match &entry {
                Some(entry) => !dir.covers(&entry.key),
                None => dir.owns_page() && dir.end().is_some(),
            };
            filled.or_else(|error| self.skip_missing(error))?;
            if is_page_end && let Some(owner) = self.dirs.iter().rposition(OpenDir::owns_page) {
                return Ok(Step::EndOfPage(owner));
            }
            let Some(mut entry) = entry else {
                self.dirs.pop();
                self.finished_dirs += 1;
                continue;
            };
            if !entry.status.is_dir() || self.query.common_prefix(&entry.key).is_some() {
                return Ok(entry_step(entry.key, entry.status));
            }
            let task = match (entry.prefetch.take(), self.dirs.last()) {
                (None, Some(parent)) => self.spawn_subdir(parent, &entry)?,
                (task, _) => task,
            };
            if let Some(task) = task {
                self.roots
                    .extend(entry.status.mount_point.then_some(entry.status));
                self.prefetch();
                self.enter(task.await)?;
            }
        }
        Ok(Step::End)
    }

    /// Opens the directory with `index` again, after the end of its page.
    async fn next_page(&mut self, index: usize) -> Result<()> {
        let Some(dir) = self.dirs.drain(index..).next() else {
            return Ok(());
        };
        // The walk may have entered the last entry of the page with another one.
        self.resume_after = dir.end().unwrap_or_default().max(&self.position).to_owned();
        let DirRequest {
            path, key, prefix, ..
        } = dir.request;
        let request = DirRequest {
            prefix,
            ..self.request(path, key)
        };
        self.enter(self.spawn_open(request)?.await)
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
            let now = known_directory(self.client, &root.path).await?;
            if now.is_none_or(|now| now.id != root.id || now.mount != root.mount) {
                let message = "it was renamed, deleted or unmounted during the listing; try again";
                return Err(FsError::on(ErrorKind::Moved, &root.path, message));
            }
        }
        Ok(())
    }

    /// Returns the request for all remaining keys of the directory `path`, whose key is `key`.
    fn request(&self, path: FsPath, key: String) -> DirRequest {
        let is_recursive = self.query.delimiter != "/";
        let top = self.dirs.first().map_or(&path, |top| &top.request.path);
        let mut options = ListOptions::new();
        options.hint.walk_depth = is_recursive.then(|| top.depth());
        // Later directories are prefetched, which helps the next page only if their syncs end.
        options.on_demand = self.query.max_keys.is_some() && self.finished_dirs == 0;
        DirRequest {
            after: self
                .resume_after
                .strip_prefix(&key)
                .unwrap_or_default()
                .to_owned(),
            path,
            key,
            prefix: String::new(),
            coverage: None,
            limit: PAGE_KEYS,
            is_recursive,
            skip_markers: self.query.skip_markers,
            options,
            started: self.started,
        }
    }

    fn enter(&mut self, opened: Result<OpenDir>) -> Result<()> {
        match opened {
            Ok(mut dir) => {
                self.saw_missing_directory |= dir.status.is_none();
                self.unusable
                    .extend(dir.unusable.drain(..).map(|it| (it.key, it.object)));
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

    fn spawn_open(&self, request: DirRequest) -> Result<CallTask<OpenDir>> {
        let open = OpenDir::open(self.client.clone(), request);
        self.client.tasks().spawn(Box::pin(open))
    }

    /// Starts opening `entry` of `parent` if it is a directory that the walk has to enter.
    fn spawn_subdir(
        &self,
        parent: &OpenDir,
        entry: &Upcoming,
    ) -> Result<Option<CallTask<OpenDir>>> {
        let key = &entry.key;
        let is_entered = entry.status.is_dir()
            && self.query.common_prefix(key).is_none()
            && (*key > self.resume_after || self.resume_after.starts_with(key))
            && parent.covers(key);
        let request = || DirRequest {
            coverage: parent.coverage_of(&entry.status),
            ..self.request(entry.status.path.clone(), key.clone())
        };
        is_entered.then(|| self.spawn_open(request())).transpose()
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
        for index in 0..dir.upcoming.len() {
            if running < max_running && dir.upcoming[index].prefetch.is_none() {
                // An error is reported when the walk reaches the entry.
                let task = self
                    .spawn_subdir(&dir, &dir.upcoming[index])
                    .unwrap_or_default();
                running += usize::from(task.is_some());
                dir.upcoming[index].prefetch = task;
            }
        }
        self.dirs.push(dir);
    }
}

/// Returns whether the store has the object `key` of `bucket` although the namespace cannot. Listings
/// show such a key, so a read must not report it as missing.
///
/// # Errors
/// Fails if the store cannot be listed.
pub async fn is_unusable_key(client: &Client, bucket: &FsPath, key: &str) -> Result<bool> {
    let query = KeyQuery {
        prefix: key,
        // The second key shows a directory that hides the object.
        max_keys: Some(2),
        ..KeyQuery::default()
    };
    let first = KeyWalk::start(client, bucket, query).await?.next().await?;
    Ok(first.is_some_and(|it| it.key == key && matches!(it.kind, KeyKind::Unusable(_))))
}

fn entry_step(key: String, status: FileStatus) -> Step {
    let kind = KeyKind::Entry(Box::new(status));
    Step::Entry(KeyEntry { key, kind })
}
