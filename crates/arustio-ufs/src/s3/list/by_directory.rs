//! Lists in byte order a bucket whose store may sort by path component.
//!
//! Such a store returns `a/` before `a-b/` and `a.b`. This listing is correct for both orders: it
//! requests one directory at a time, and returns a key only when no remaining request can have a
//! smaller one.
//!
//! SeaweedFS 4.18 silently omits keys from listings of other forms. So every request has a
//! delimiter, its prefix is a directory, and it starts after a name in that directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arustio_types::{Timestamp, UfsKey};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::{BoxStream, try_unfold};

use super::{PAGE_SIZE, PageRequest, StorePage, out_of_order};
use crate::error::Result;
use crate::key::just_before;
use crate::s3::client::Bucket;
use crate::ufs::{ListPage, ObjectEntry, UfsListOptions};

/// Maximum number of directories that one listing requests concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 16;
/// The number of buffered keys and directories above which nothing is requested in advance.
const MAX_BUFFERED_KEYS: usize = 4 * PAGE_SIZE;
/// The number of requests after which a partial page is returned, so that callers see progress.
const MAX_REQUESTS_PER_PAGE: usize = 256;
/// Minimum number of keys per request. MinIO and SeaweedFS end a listing early if it is 1.
const MIN_REQUESTED_KEYS: usize = 16;

/// The part of a directory that has not been listed yet. Sorts by `from`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    /// A lower bound of its keys.
    from: String,
    dir: String,
    start_after: Option<String>,
    token: Option<String>,
}

impl Cursor {
    fn new(dir: &str) -> Self {
        Self {
            from: dir.to_owned(),
            dir: dir.to_owned(),
            start_after: None,
            token: None,
        }
    }
}

struct DirectoryListing {
    bucket: Arc<Bucket>,
    options: UfsListOptions,
    /// The deepest directory that contains the whole prefix.
    root: String,
    cursors: BTreeSet<Cursor>,
    /// The directories that [`seek`](Self::seek) has handled, whether or not the store lists them.
    sought_dirs: BTreeSet<String>,
    /// The objects, and with `None` the common prefixes, that have not been returned yet.
    buffered: BTreeMap<UfsKey, Option<ObjectEntry>>,
    remaining: usize,
    /// The store's time in the latest response.
    store_time: Option<Timestamp>,
}

/// Returns a stream of the pages of the listing described by `options`.
pub(super) fn pages(
    bucket: Arc<Bucket>,
    options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    let prefix = options.prefix.as_str();
    let root = prefix.trim_end_matches(|it| it != '/').to_owned();
    let start = options.start_after.clone();
    let start = start.or_else(|| just_before(prefix).filter(|_| prefix != root));
    let start = start.map_or_else(|| root.clone(), |key| key.as_str().to_owned());
    let mut listing = DirectoryListing {
        bucket,
        root,
        cursors: BTreeSet::new(),
        sought_dirs: BTreeSet::new(),
        buffered: BTreeMap::new(),
        store_time: None,
        remaining: options.limit.map_or(usize::MAX, |limit| limit.max(1)),
        options,
    };
    listing.seek(&start);
    try_unfold(Some(listing), |listing| async {
        let Some(mut listing) = listing else {
            return Ok(None);
        };
        let page = listing.next().await?;
        let has_more = page.next.is_some() && listing.remaining > 0;
        Ok(Some((page, has_more.then_some(listing))))
    })
    .boxed()
}

impl DirectoryListing {
    /// Adds the cursors that together cover all keys after `start`.
    fn seek(&mut self, start: &str) {
        let mut dir = self.root.clone();
        while let Some(rest) = start.strip_prefix(&dir) {
            let name = rest.split('/').next().unwrap_or_default();
            if !is_plain_name(name) {
                self.add(Cursor::new(&dir));
                return;
            }
            self.add(Cursor {
                from: format!("{dir}{name}\0"),
                start_after: Some(format!("{dir}{name}")),
                ..Cursor::new(&dir)
            });
            // `a/` and `a.b/` follow `a.b` in byte order, but the store may have passed them.
            let stems = name.match_indices(|it| it < '/').map(|(at, _)| &name[..at]);
            for stem in stems.chain([name]).filter(|stem| is_plain_name(stem)) {
                let subdir = format!("{dir}{stem}/");
                if subdir.as_str() > start {
                    self.add(Cursor::new(&subdir));
                }
                self.sought_dirs.insert(subdir);
            }
            if self.options.delimiter {
                return;
            }
            dir.extend([name, "/"]);
        }
    }

    /// Adds `cursor`, unless it can have no key under the prefix.
    fn add(&mut self, cursor: Cursor) {
        let prefix = self.options.prefix.as_str();
        if cursor.from.starts_with(prefix)
            || (cursor.dir == self.root && cursor.from.as_str() < prefix)
        {
            self.cursors.insert(cursor);
        }
    }

    async fn next(&mut self) -> Result<ListPage> {
        let mut page = ListPage::default();
        let max_keys = self.remaining.min(PAGE_SIZE);
        let mut requests = 0;
        while page.key_count() < max_keys {
            let bound = self.cursors.first().map(|cursor| cursor.from.as_str());
            if let Some(first) = self.buffered.first_entry()
                && bound.is_none_or(|bound| first.key().as_str() < bound)
            {
                match first.remove_entry() {
                    (_, Some(entry)) => page.entries.push(entry),
                    (common, None) => page.common_prefixes.push(common),
                }
                continue;
            }
            let has_keys = page.key_count() > 0;
            if bound.is_none() || (has_keys && requests >= MAX_REQUESTS_PER_PAGE) {
                break;
            }
            match self.advance().await {
                Ok(sent) => requests += sent,
                // A retry resumes after the last page, so returning these keys saves the progress.
                Err(_) if has_keys => break,
                Err(error) => return Err(error),
            }
        }
        page.store_time = self.store_time;
        self.remaining -= page.key_count();
        let is_complete = self.cursors.is_empty() && self.buffered.is_empty();
        page.next = page.last_key().filter(|_| !is_complete);
        Ok(page)
    }

    /// Requests a page for each of the first cursors, and returns their number. A cursor whose
    /// request fails stays in place, and the call fails if all do.
    async fn advance(&mut self) -> Result<usize> {
        let count = if self.buffered.len() + self.cursors.len() < MAX_BUFFERED_KEYS {
            MAX_CONCURRENT_REQUESTS.min(self.remaining)
        } else {
            1
        };
        let cursors: Vec<Cursor> = self.cursors.iter().take(count).cloned().collect();
        let responses = join_all(cursors.iter().map(|cursor| self.fetch(cursor))).await;
        if let Some(Err(error)) = responses.first()
            && (!error.is_transient() || responses.iter().all(Result::is_err))
        {
            return Err(error.clone());
        }
        for (cursor, response) in cursors.iter().zip(responses) {
            if let Ok(response) = response {
                self.cursors.remove(cursor);
                self.store_time = response.page.store_time;
                self.merge(cursor.clone(), response);
            }
        }
        Ok(cursors.len())
    }

    /// Returns whether `cursor` only has to determine if its directory is a common prefix.
    fn tests_existence(&self, cursor: &Cursor) -> bool {
        self.options.delimiter && cursor.dir != self.root
    }

    async fn fetch(&self, cursor: &Cursor) -> Result<StorePage> {
        let request = PageRequest {
            prefix: &cursor.dir,
            delimiter: true,
            start_after: cursor.start_after.as_deref(),
            token: cursor.token.as_deref(),
            max_keys: if self.tests_existence(cursor) {
                MIN_REQUESTED_KEYS
            } else {
                self.remaining.clamp(MIN_REQUESTED_KEYS, PAGE_SIZE)
            },
        };
        let response = request.send(&self.bucket).await?;
        let is_subdir = |key: &UfsKey| key.as_str().ends_with('/') && key.as_str() != cursor.dir;
        if response.keys().all(|key| key >= cursor.from.as_str())
            && response.page.common_prefixes.iter().all(is_subdir)
        {
            Ok(response)
        } else {
            Err(out_of_order(&self.bucket, &cursor.dir))
        }
    }

    fn merge(&mut self, mut cursor: Cursor, response: StorePage) {
        let names = response.keys().map(|key| key.trim_end_matches('/'));
        if let Some(last_name) = names.max() {
            if self.tests_existence(&cursor) {
                self.buffer(UfsKey::new(&cursor.dir), None);
                return;
            }
            cursor.from = cursor.from.max(format!("{last_name}\0"));
        }
        for entry in response.page.entries {
            self.buffer(entry.key.clone(), Some(entry));
        }
        for subdir in response.page.common_prefixes {
            if self.sought_dirs.contains(subdir.as_str()) {
                continue;
            }
            if self.options.delimiter {
                self.buffer(subdir, None);
            } else {
                self.add(Cursor::new(subdir.as_str()));
            }
        }
        cursor.token = response.token;
        if cursor.token.is_some() {
            self.add(cursor);
        }
    }

    /// Buffers an object or a common prefix, if the caller has requested it.
    fn buffer(&mut self, key: UfsKey, entry: Option<ObjectEntry>) {
        if key.as_str().starts_with(self.options.prefix.as_str())
            && Some(&key) > self.options.start_after.as_ref()
        {
            self.buffered.insert(key, entry);
        }
    }
}

/// Returns whether a store that has real directories can have an entry called `name`.
fn is_plain_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..")
}
