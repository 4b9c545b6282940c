//! Lists blobs with List Blobs.
//!
//! `startFrom` is inclusive and an emulator may ignore it, so the client filters the entries too.
//!
//! A listing must be in byte order, so an entry is held back while a later response could contain a
//! smaller key. That is possible for two reasons:
//!
//! - The store sorts by UTF-16 code unit, so characters above U+FFFF precede U+E000 to U+FFFF.
//! - The directory blob `a` is listed as the directory marker `a/`, which follows `a.txt`.
//!
//! In a hierarchical namespace, the directory `a/` may be sorted as `a` too. A recursive listing has
//! the whole tree of `a` before `a.txt` there, so the client lists one directory at a time instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::azure_keys::{UNADDRESSABLE_REASON, is_addressable, is_reserved};
use arustio_types::{Timestamp, UfsKey};
use futures::StreamExt as _;
use futures::stream::{BoxStream, try_unfold};
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::client::{BlobRequest, Container, HIERARCHY_OPTION};
use crate::error::{Result, UfsError};
use crate::http::client::read_body;
use crate::http::fault::{Fault, sanitize_message};
use crate::http::messages::{
    READ_DEADLINE, parse_http_date, response_time, version_from_etag, with_timeout,
};
use crate::ufs::{ListPage, ObjectEntry, Skipped, UfsListOptions};

/// Maximum number of entries per request.
const MAX_PAGE_ENTRIES: usize = 1000;
/// The number of entries whose metadata always fits in the client's limit for a response.
const SMALL_PAGE_ENTRIES: usize = 250;
/// Maximum length of a name, in bytes. Azure allows 1,024 characters.
const MAX_NAME_BYTES: usize = 4 << 10;
/// Maximum memory of the entries that a listing holds back, in bytes.
const MAX_PENDING_BYTES: usize = 128 << 20;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EnumerationResults {
    blobs: Blobs,
    #[serde(default)]
    next_marker: String,
    #[serde(skip)]
    store_time: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Blobs {
    blob: Vec<Item>,
    blob_prefix: Vec<Item>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Item {
    name: Name,
    #[serde(default)]
    properties: Properties,
    #[serde(default)]
    metadata: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Name {
    /// Whether the name is percent-encoded, because XML cannot represent it.
    #[serde(rename = "@Encoded", default)]
    encoded: bool,
    #[serde(rename = "$text", default)]
    text: String,
}

#[derive(Default, Deserialize)]
struct Properties {
    #[serde(rename = "Content-Length")]
    size: Option<u64>,
    #[serde(rename = "Last-Modified", default)]
    modified: String,
    #[serde(rename = "Etag")]
    etag: Option<String>,
    #[serde(rename = "ResourceType", default)]
    resource_type: String,
}

impl EnumerationResults {
    fn items(&self) -> impl Iterator<Item = &Item> {
        self.blobs.blob.iter().chain(&self.blobs.blob_prefix)
    }

    /// Returns whether an item has a resource type, as only those of a hierarchical namespace do.
    fn has_resource_type(&self, types: &[&str]) -> bool {
        let mut found = self.items().map(|item| &item.properties.resource_type);
        found.any(|it| types.contains(&it.as_str()))
    }
}

impl Name {
    fn key(&self) -> UfsKey {
        if self.encoded {
            UfsKey::new(&percent_decode_str(&self.text).decode_utf8_lossy())
        } else if self.text.is_empty() {
            // The parser drops a name that is only white space.
            UfsKey::new(" ")
        } else {
            UfsKey::new(&self.text)
        }
    }
}

impl Item {
    fn entry(&self) -> Result<ObjectEntry, Fault> {
        let found = self.properties.size.zip(self.properties.etag.as_ref());
        let (size, etag) = found.ok_or_else(|| invalid("a blob has no size or ETag"))?;
        let mut key = self.name.key();
        let is_directory = self.metadata.iter().any(|(name, value)| {
            name.eq_ignore_ascii_case("hdi_isfolder") && value.eq_ignore_ascii_case("true")
        });
        if is_directory && size == 0 && !key.as_str().ends_with('/') {
            key = UfsKey::new(&format!("{key}/"));
        }
        let modified = parse_http_date(&self.properties.modified).unwrap_or_default();
        let version = version_from_etag(etag, None);
        Ok(ObjectEntry::new(key, size, modified, version))
    }
}

/// Lists the blobs that `options` selects, without the state of uploads.
pub(super) fn visible_pages(
    container: Arc<Container>,
    options: UfsListOptions,
) -> BoxStream<'static, Result<ListPage>> {
    pages(container, options, |key| !is_reserved(key))
}

/// Lists the blobs and common prefixes that `options` selects and `keep` accepts.
pub(super) fn pages(
    container: Arc<Container>,
    options: UfsListOptions,
    keep: fn(&UfsKey) -> bool,
) -> BoxStream<'static, Result<ListPage>> {
    let is_walk = container.is_hierarchical && !options.delimiter;
    let listing = Listing::new(container, options, keep);
    if is_walk {
        let next =
            |mut walk: Walk| async move { Ok(walk.next_page().await?.map(|page| (page, walk))) };
        return try_unfold(Walk::new(listing), next).boxed();
    }
    let next = |mut listing: Listing| async move {
        Ok(listing.next_page().await?.map(|page| (page, listing)))
    };
    try_unfold(listing, next).boxed()
}

/// Determines from a listing whether the account has a hierarchical namespace. Returns `None` if the
/// response does not show that.
pub(super) async fn reports_resource_types(container: &Arc<Container>) -> Result<Option<bool>> {
    let options = UfsListOptions::level(&container.prefix);
    let mut listing = Listing::new(Arc::clone(container), options, |_| true);
    listing.page_entries = 1;
    let results = listing.request("", "", "metadata").await?;
    if results.items().next().is_some() {
        return Ok(Some(results.has_resource_type(&["file", "directory"])));
    }
    if !container.settings.is_azure {
        return Ok(None);
    }
    // Azure rejects this value for a flat namespace. Emulators ignore it.
    let accepted = listing.request("", "", "permissions").await;
    accepted.map(|_| Some(true))
}

/// A recursive listing of a hierarchical namespace.
struct Walk {
    /// The listings of the current directory and its ancestors, outermost first.
    levels: Vec<Listing>,
    /// The number of entries that may still be returned. Zero after the last page.
    remaining: usize,
}

impl Walk {
    fn new(root: Listing) -> Self {
        Self {
            remaining: root.remaining,
            levels: vec![root.into_walk_level()],
        }
    }

    async fn next_page(&mut self) -> Result<Option<ListPage>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let mut page = ListPage::default();
        while page.entries.is_empty() {
            let Some(level) = self.levels.last_mut() else {
                self.remaining = 0;
                return Ok(Some(page));
            };
            let Some(mut found) = level.next_page().await? else {
                self.levels.pop();
                continue;
            };
            page.entries = found.entries;
            page.store_time = found.store_time;
            page.skipped.truncate(MAX_PAGE_ENTRIES);
            page.skipped.append(&mut found.skipped);
            if let Some(prefix) = found.common_prefixes.pop() {
                let child = level.subdirectory(prefix, self.remaining)?;
                self.levels.push(child);
            }
        }
        page.entries.truncate(self.remaining);
        self.remaining -= page.entries.len();
        page.next = page.last_key();
        Ok(Some(page))
    }
}

struct Listing {
    container: Arc<Container>,
    options: UfsListOptions,
    keep: fn(&UfsKey) -> bool,
    /// The number of entries that may still be returned. Zero after the last page.
    remaining: usize,
    /// The number of entries that the caller is likely to need.
    expected: usize,
    /// Whether this is one directory of a [`Walk`]. Each common prefix then ends its page.
    is_walk_level: bool,
    /// The marker of the next request, or `None` after the last one.
    marker: Option<String>,
    /// The number of entries to request at once.
    page_entries: usize,
    /// The entries that were received but not returned. A common prefix has no value.
    pending: BTreeMap<UfsKey, Option<ObjectEntry>>,
    /// The approximate memory of `pending`, including that of the outer levels of a walk.
    pending_bytes: usize,
    /// No later response contains a smaller key than this one.
    complete_through: UfsKey,
    /// The last key that was returned.
    last: Option<UfsKey>,
    /// The store's time in the latest response.
    store_time: Option<Timestamp>,
}

impl Listing {
    fn new(container: Arc<Container>, options: UfsListOptions, keep: fn(&UfsKey) -> bool) -> Self {
        let remaining = options.limit.unwrap_or(usize::MAX).max(1);
        Self {
            container,
            options,
            keep,
            remaining,
            expected: remaining,
            is_walk_level: false,
            marker: Some(String::new()),
            page_entries: MAX_PAGE_ENTRIES,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            complete_through: UfsKey::default(),
            last: None,
            store_time: None,
        }
    }

    fn into_walk_level(mut self) -> Self {
        (self.options.delimiter, self.is_walk_level) = (true, true);
        self.remaining = usize::MAX;
        self
    }

    /// Returns the next level of a walk, which is that of the common prefix `prefix`.
    fn subdirectory(&self, prefix: UfsKey, limit: usize) -> Result<Self> {
        if self.options.common_prefix(&prefix).as_ref() != Some(&prefix) {
            return Err(self.error(invalid("a directory contains itself")));
        }
        let options = UfsListOptions {
            prefix,
            limit: Some(limit),
            ..self.options.clone()
        };
        let mut child = Self::new(Arc::clone(&self.container), options, self.keep);
        child.pending_bytes = self.pending_bytes;
        Ok(child.into_walk_level())
    }

    async fn next_page(&mut self) -> Result<Option<ListPage>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        let mut page = ListPage::default();
        self.fill(&mut page);
        // Azure can return an empty page before the end.
        while page.key_count() == 0
            && let Some(marker) = self.marker.take()
        {
            self.fetch(&marker).await?;
            self.fill(&mut page);
        }
        page.store_time = self.store_time;
        if self.marker.is_some() || !self.pending.is_empty() {
            page.next = page.last_key();
        } else {
            self.remaining = 0;
        }
        Ok(Some(page))
    }

    /// Moves the pending entries whose position is final to `page`.
    fn fill(&mut self, page: &mut ListPage) {
        while self.remaining > 0
            && page.key_count() < MAX_PAGE_ENTRIES
            && (!self.is_walk_level || page.common_prefixes.is_empty())
            && let Some(first) = self.pending.first_entry()
            && (self.marker.is_none() || *first.key() <= self.complete_through)
        {
            let (key, entry) = first.remove_entry();
            self.pending_bytes -= memory_of(&key, entry.as_ref());
            self.last = Some(key.clone());
            if !is_addressable(&key) {
                page.skipped.truncate(MAX_PAGE_ENTRIES);
                page.skipped.push(Skipped {
                    name: key.to_string(),
                    reason: UNADDRESSABLE_REASON,
                });
                continue;
            }
            self.remaining -= 1;
            match entry {
                Some(entry) => page.entries.push(entry),
                None => page.common_prefixes.push(key),
            }
        }
    }

    /// Requests the entries at `marker`, and adds them to the pending ones.
    async fn fetch(&mut self, marker: &str) -> Result<()> {
        let (directories, mut results) = tokio::join!(
            self.preceding_directory_blobs(marker),
            self.request_page(marker)
        );
        // The response may have been too large.
        if matches!(results, Err(UfsError::InvalidResponse { .. }))
            && self.page_entries > SMALL_PAGE_ENTRIES
        {
            self.page_entries = SMALL_PAGE_ENTRIES;
            results = self.request_page(marker).await;
        }
        let results = match results {
            // Azure rejects a prefix that leads through a file, with an undocumented error code.
            Err(error) if !error.is_transient() && self.is_directory_missing().await => {
                EnumerationResults::default()
            }
            results => results?,
        };
        for directory in directories? {
            self.add(directory.key.clone(), Some(directory))?;
        }
        if !self.is_hierarchical() && results.has_resource_type(&["directory"]) {
            return Err(self.hierarchical_namespace_error());
        }
        if !marker.is_empty() && results.next_marker == marker {
            return Err(self.error(invalid("the listing does not advance")));
        }
        for item in &results.blobs.blob {
            let entry = item.entry().map_err(|fault| self.error(fault))?;
            self.add(entry.key.clone(), Some(entry))?;
        }
        for item in &results.blobs.blob_prefix {
            self.add(item.name.key(), None)?;
        }
        let start = self.options.prefix.as_str().len();
        let bound = |item| lower_bound_after(&self.sort_key(item), start);
        let bounds = results.items().map(bound);
        self.complete_through = bounds.fold(self.complete_through.clone(), Ord::max);
        self.store_time = results.store_time;
        self.marker = Some(results.next_marker).filter(|marker| !marker.is_empty());
        Ok(())
    }

    fn is_hierarchical(&self) -> bool {
        self.container.is_hierarchical
    }

    /// Returns the earliest name by which the store may have sorted `item`.
    fn sort_key(&self, item: &Item) -> UfsKey {
        let key = item.name.key();
        match key.as_str().strip_suffix('/') {
            Some(name) if self.is_hierarchical() => UfsKey::new(name),
            _ => key,
        }
    }

    /// Returns whether the prefix is in a real directory under the mount that does not exist.
    async fn is_directory_missing(&self) -> bool {
        let prefix = self.options.prefix.as_str();
        let directory = &prefix[..prefix.rfind('/').map_or(0, |end| end + 1)];
        self.is_hierarchical()
            && directory.len() > self.container.prefix.len()
            && matches!(self.container.head(&UfsKey::new(directory)).await, Ok(None))
    }

    /// Adds a blob or, without `entry`, a common prefix to the pending entries.
    fn add(&mut self, key: UfsKey, entry: Option<ObjectEntry>) -> Result<()> {
        let is_under_prefix = key.as_str().starts_with(self.options.prefix.as_str());
        let (key, entry) = match self.options.common_prefix(&key) {
            Some(prefix) => (prefix, None),
            None => (key, entry),
        };
        let start = self.options.start_after.as_ref();
        let contains_start =
            entry.is_none() && start.is_some_and(|start| start.as_str().starts_with(key.as_str()));
        // A common prefix can appear on consecutive pages.
        if !(self.keep)(&key)
            || (Some(&key) <= start && !(self.is_walk_level && contains_start))
            || Some(&key) == self.last.as_ref()
        {
            return Ok(());
        }
        // These errors are permanent. A retry would resume after the last key and omit this one.
        let what = if !is_under_prefix || Some(&key) < self.last.as_ref() {
            "the store's listing is not sorted, or ignores the prefix"
        } else if key.as_str().len() > MAX_NAME_BYTES {
            "the store's listing contains a name that is longer than Azure allows"
        } else if self.pending_bytes > MAX_PENDING_BYTES {
            "too many consecutive names contain a character above U+FFFF to be sorted; mount their \
             directory separately"
        } else {
            self.pending_bytes += memory_of(&key, entry.as_ref());
            if let Some(replaced) = self.pending.insert(key.clone(), entry) {
                self.pending_bytes -= memory_of(&key, replaced.as_ref());
            }
            return Ok(());
        };
        let at = self.container.location(&self.options.prefix);
        let what = what.to_owned();
        Err(UfsError::Failed { at, what })
    }

    /// Returns the directory blobs whose markers belong in this listing, although their own names
    /// precede its start. Only the first request, which has no `marker`, can miss any.
    async fn preceding_directory_blobs(&self, marker: &str) -> Result<Vec<ObjectEntry>> {
        if !marker.is_empty() {
            return Ok(Vec::new());
        }
        let prefix = self.options.prefix.as_str();
        let start = self.start();
        let mut markers = Vec::new();
        if Some(&self.options.prefix) > self.options.start_after.as_ref() {
            markers.push(self.options.prefix.clone());
        }
        let before_slash = start.match_indices(|character| character < '/');
        let ends = before_slash.filter(|(end, _)| *end >= prefix.len());
        markers.extend(ends.map(|(end, _)| UfsKey::new(&format!("{}/", &start[..end]))));
        let mut directories = Vec::new();
        for marker in &markers {
            directories.extend(self.container.directory_blob(marker).await?);
        }
        Ok(directories)
    }

    /// Returns a name that no entry of this listing precedes in the store's order, or "".
    fn start(&self) -> &str {
        let start = self.options.start_after.as_ref().map_or("", UfsKey::as_str);
        let prefix = self.options.prefix.as_str();
        let Some(rest) = start.strip_prefix(prefix) else {
            return "";
        };
        let end = rest.find(|character| match character {
            '/' => self.is_hierarchical(),
            _ => ('\u{E000}'..='\u{FFFF}').contains(&character),
        });
        &start[..prefix.len() + end.unwrap_or(rest.len())]
    }

    fn error(&self, fault: Fault) -> UfsError {
        self.container.error(&self.options.prefix, fault)
    }

    fn hierarchical_namespace_error(&self) -> UfsError {
        UfsError::InvalidArgument {
            at: self.container.location(&UfsKey::default()),
            what: format!(
                "the account has a hierarchical namespace (Data Lake Storage Gen2), but the mount \
                 does not record that; run `arustio fs update-mount PATH -o {HIERARCHY_OPTION}=true`"
            ),
        }
    }

    async fn request_page(&self, marker: &str) -> Result<EnumerationResults> {
        let start = if marker.is_empty() { self.start() } else { "" };
        let results = self.request(marker, start, "metadata").await;
        if start.is_empty() || !self.is_hierarchical() {
            return results;
        }
        // The meaning of `startFrom` is not clearly documented for one level of a hierarchy. Only a
        // response that includes the start itself proves that nothing after it was skipped.
        match results {
            Ok(found) if found.items().any(|it| self.sort_key(it).as_str() == start) => Ok(found),
            Err(error) if error.is_transient() => Err(error),
            _ => self.request("", "", "metadata").await,
        }
    }

    async fn request(
        &self,
        marker: &str,
        start: &str,
        include: &str,
    ) -> Result<EnumerationResults> {
        // Entries that are filtered out count against the page size.
        let is_first = marker.is_empty() && self.options.start_after.is_none();
        let size = if is_first { self.expected } else { usize::MAX };
        let query = [
            ("restype", "container"),
            ("comp", "list"),
            ("include", include),
            ("prefix", self.options.prefix.as_str()),
            ("delimiter", if self.options.delimiter { "/" } else { "" }),
            ("marker", marker),
            ("startFrom", start),
            ("maxresults", &size.min(self.page_entries).to_string()),
        ];
        let set = query.into_iter().filter(|(_, value)| !value.is_empty());
        let mut request = BlobRequest::default();
        request.query = set.map(|(name, value)| (name, value.to_owned())).collect();
        let response = match self.container.send(request, READ_DEADLINE).await {
            // A missing container has its own error code.
            Err(UfsError::NotFound { at }) => {
                let what = format!(
                    "{} is not the Blob service of this account; an emulator's endpoint ends in \
                     /ACCOUNT",
                    self.container.settings.endpoint
                );
                return Err(UfsError::InvalidArgument { at, what });
            }
            response => response?,
        };
        let store_time = response_time(response.headers());
        let body = with_timeout(READ_DEADLINE, read_body(response.into_body())).await;
        let results = body.and_then(|body| parse(&body));
        let results = results.map_err(|fault| self.error(fault))?;
        Ok(EnumerationResults {
            store_time,
            ..results
        })
    }
}

/// Estimates the memory of a pending entry, in bytes.
fn memory_of(key: &UfsKey, entry: Option<&ObjectEntry>) -> usize {
    let etag = entry.map_or(0, |entry| entry.version.identity.as_str().len());
    256 + key.as_str().len() + etag
}

/// Returns a lower bound, in byte order, of the names that follow `name` in the store's order and
/// share its first `shared` bytes.
fn lower_bound_after(name: &UfsKey, shared: usize) -> UfsKey {
    let mut characters = name.as_str().char_indices();
    match characters.find(|(index, character)| *index >= shared && *character > '\u{FFFF}') {
        Some((end, _)) => UfsKey::new(&name.as_str()[..end]),
        None => name.clone(),
    }
}

fn parse(body: &[u8]) -> Result<EnumerationResults, Fault> {
    let text = str::from_utf8(body).map_err(|_| invalid("the listing is not UTF-8"))?;
    quick_xml::de::from_str(text.trim_start_matches('\u{feff}'))
        .map_err(|error| invalid(&format!("the listing is malformed: {error}")))
}

fn invalid(what: &str) -> Fault {
    Fault::InvalidResponse(sanitize_message(what))
}
