//! A compact representation of one page of a directory listing.
//!
//! A page has thousands of entries that share most of their metadata: the directory, the mount, and
//! the rule that derives object keys from names. [`Entries`] stores the shared fields once, the
//! other fields in fixed-size rows, and all strings in one buffer. A page therefore needs only a
//! few allocations instead of several per entry. An [`Entry`] borrows from the page and can be
//! converted to a [`FileStatus`] on demand.
//!
//! Invariant: joining any entry's name to the directory gives a valid path. This is checked when
//! the entry is added, so the conversion to a status cannot fail.

use crate::block::BlockSize;
use crate::content::{ObjectVersion, Source, UfsKey};
use crate::id::{FileId, InodeId, LogIndex, MountId};
use crate::meta::status::{Content, Derivation, FileKind, FileStatus};
use crate::path::{FsPath, InvalidPath};
use crate::time::Timestamp;

/// The values that all entries of a listing page share, unless an entry overrides them.
#[derive(Debug, Clone, PartialEq)]
pub struct SharedEntryFields {
    dir: FsPath,
    mount: Option<MountId>,
    block_size: BlockSize,
    prefix: UfsKey,
    derivation: Option<Derivation>,
}

impl SharedEntryFields {
    /// Creates the shared values for the entries of `dir`.
    ///
    /// By default, an entry's object key is `prefix` followed by its name. `derivation` holds the
    /// parameters for deriving the entries' content ids.
    pub fn new(dir: &FileStatus, prefix: UfsKey, derivation: Option<Derivation>) -> Self {
        Self {
            dir: dir.path.clone(),
            mount: dir.mount,
            block_size: dir.block_size,
            prefix,
            derivation,
        }
    }

    /// Returns the path of the listed directory.
    pub fn dir(&self) -> &FsPath {
        &self.dir
    }

    /// Returns the mount that contains the directory, or `None` if it is outside all mounts.
    pub fn mount(&self) -> Option<MountId> {
        self.mount
    }

    /// Returns the directory's effective block size.
    pub fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// Returns the default prefix of the entries' object keys.
    pub fn prefix(&self) -> &UfsKey {
        &self.prefix
    }

    /// Returns the parameters for computing the content ids (cache IDs) of the listed files, if
    /// there are any.
    pub fn derivation(&self) -> Option<Derivation> {
        self.derivation
    }

    /// Returns `true` if `key` is the default object key for an entry with this name and kind.
    fn is_default_key(&self, key: &str, name: &str, kind: FileKind) -> bool {
        let rest = key
            .strip_prefix(self.prefix.as_str())
            .and_then(|rest| rest.strip_prefix(name));
        rest == Some(key_suffix(kind))
    }
}

/// Returns the suffix that follows the name in an object key: `/` for a directory marker, and
/// nothing for a file.
fn key_suffix(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "",
        FileKind::Directory => "/",
    }
}

/// The object that holds an entry's data: the borrowed form of [`Source`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntrySource<'a> {
    /// The object key, or `None` for the default: the shared prefix, the entry's name and, for a
    /// directory, a `/`.
    pub key: Option<&'a str>,
    /// The identity of the object version, such as its ETag.
    pub identity: &'a str,
    /// The store's version ID, if the bucket has versioning enabled.
    pub version_id: Option<&'a str>,
    /// The storage class, or `None` for `STANDARD`.
    pub storage_class: Option<&'a str>,
}

/// A borrowed directory entry. Its fields have the same meaning as in [`FileStatus`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Entry<'a> {
    /// The last component of the entry's path.
    pub name: &'a str,
    /// The entry's inode number.
    pub inode: InodeId,
    /// Whether the entry is a file or a directory.
    pub kind: FileKind,
    /// The file's size in bytes, or 0 for a directory.
    pub size: u64,
    /// The modification time (mtime).
    pub modified: Timestamp,
    /// The entry's stable ID, which usually equals its inode number.
    pub id: FileId,
    /// The change time (ctime), which usually equals `modified`.
    pub changed: Timestamp,
    /// The time that S3 reports as `Last-Modified`, which usually equals `changed`.
    pub last_modified: Timestamp,
    /// The file's entity tag, if it differs from that of its object.
    pub recorded_etag: Option<&'a str>,
    /// Whether the file could be a symbolic link whose target is not known yet; see
    /// [`FileStatus::maybe_link`].
    pub maybe_link: bool,
    /// The link target, if the entry is a symbolic link.
    pub target: Option<&'a str>,
    /// The POSIX permission bits.
    pub mode: u32,
    /// The owner's name, or an empty string if it is unknown.
    pub owner: &'a str,
    /// The group's name, or an empty string if it is unknown.
    pub group: &'a str,
    /// The file's content id (the ID under which its bytes are cached), or the parameters to derive
    /// it.
    pub content: Content,
    /// The block size with which the file is split for caching.
    pub block_size: BlockSize,
    /// The number of block nodes that cache each block, if `cache.replicas` is set for the path.
    pub replicas: Option<u8>,
    /// The object that holds the file's data or the directory's marker, if there is one.
    pub source: Option<EntrySource<'a>>,
    /// The mount that contains the entry, or `None` if it is outside all mounts.
    pub mount: Option<MountId>,
    /// Whether the entry is a mount point.
    pub mount_point: bool,
    /// For a directory, whether all of its entries have been loaded from the store.
    pub loaded: bool,
    /// [`FileStatus::time_unknown`].
    pub time_unknown: bool,
    /// The metadata log index of the last change to this file or directory.
    pub changed_at: LogIndex,
    /// When the entry was last checked against the store, if known.
    pub checked_at: Option<Timestamp>,
}

impl<'a> Entry<'a> {
    /// Borrows `status` as an entry, omitting the object key if it is the default for `shared`.
    pub fn from_status(status: &'a FileStatus, shared: &SharedEntryFields) -> Self {
        let name = status.path.name().unwrap_or_default();
        let source = status.source.as_ref().map(|source| EntrySource {
            key: Some(source.key.as_str())
                .filter(|key| !shared.is_default_key(key, name, status.kind)),
            identity: source.version.identity.as_str(),
            version_id: source.version.version_id.as_deref(),
            storage_class: source.version.storage_class.as_deref(),
        });
        Self {
            name,
            inode: status.inode,
            kind: status.kind,
            size: status.size,
            modified: status.modified,
            id: status.id,
            changed: status.changed,
            last_modified: status.last_modified,
            recorded_etag: status.recorded_etag.as_deref(),
            maybe_link: status.maybe_link,
            target: status.target.as_deref(),
            mode: status.mode,
            owner: &status.owner,
            group: &status.group,
            content: status.content,
            block_size: status.block_size,
            replicas: status.replicas,
            source,
            mount: status.mount,
            mount_point: status.mount_point,
            loaded: status.loaded,
            time_unknown: status.time_unknown,
            changed_at: status.changed_at,
            checked_at: status.checked_at,
        }
    }
}

/// The entries of one page of a directory listing, sorted by name and stored compactly.
#[derive(Debug, Clone, PartialEq)]
pub struct Entries {
    shared: SharedEntryFields,
    rows: Vec<Row>,
    /// The names and other strings of all directory entries in the page, concatenated.
    text: String,
}

/// The fixed-size part of an entry. `text` is the offset of its strings in `Entries::text`, and
/// each string field holds only the string's length in bytes.
#[derive(Debug, Clone, PartialEq)]
struct Row {
    inode: InodeId,
    size: u64,
    modified: Timestamp,
    id: FileId,
    changed: Timestamp,
    last_modified: Timestamp,
    recorded_etag: Option<u32>,
    maybe_link: bool,
    changed_at: LogIndex,
    checked_at: Option<Timestamp>,
    mount: Option<MountId>,
    content: Content,
    text: usize,
    name: u32,
    owner: u32,
    group: u32,
    source: Option<SourceRow>,
    target: Option<u32>,
    mode: u32,
    kind: FileKind,
    block_size: BlockSize,
    replicas: Option<u8>,
    mount_point: bool,
    loaded: bool,
    time_unknown: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct SourceRow {
    identity: u32,
    key: Option<u32>,
    version_id: Option<u32>,
    storage_class: Option<u32>,
}

impl Entries {
    /// Creates an empty page with capacity for `entries` entries.
    pub fn with_capacity(shared: SharedEntryFields, entries: usize) -> Self {
        /// The estimated string bytes per directory entry: roughly one name and one ETag.
        const TEXT_BYTES_PER_ENTRY: usize = 64;
        Self {
            shared,
            rows: Vec::with_capacity(entries),
            text: String::with_capacity(entries * TEXT_BYTES_PER_ENTRY),
        }
    }

    /// Creates a page that contains `statuses`, in the given order.
    ///
    /// # Errors
    /// Fails if [`Entries::push`] rejects an entry's name.
    pub fn from_statuses(
        shared: SharedEntryFields,
        statuses: &[FileStatus],
    ) -> Result<Self, InvalidPath> {
        let mut entries = Self::with_capacity(shared, statuses.len());
        for status in statuses {
            let entry = Entry::from_status(status, &entries.shared);
            entries.push(&entry)?;
        }
        Ok(entries)
    }

    /// Appends an entry to the page.
    ///
    /// # Errors
    /// Fails, leaving the page unchanged, if joining the entry's name to the directory does not
    /// give a valid path.
    pub fn push(&mut self, entry: &Entry<'_>) -> Result<(), InvalidPath> {
        self.shared.dir.check_child(entry.name)?;
        let text = self.text.len();
        let source = entry.source.map(|source| SourceRow {
            identity: self.push_text(source.identity),
            key: source.key.map(|key| self.push_text(key)),
            version_id: source.version_id.map(|id| self.push_text(id)),
            storage_class: source.storage_class.map(|class| self.push_text(class)),
        });
        let name = self.push_text(entry.name);
        let owner = self.push_text(entry.owner);
        let group = self.push_text(entry.group);
        let target = entry.target.map(|target| self.push_text(target));
        let recorded_etag = entry.recorded_etag.map(|etag| self.push_text(etag));
        self.rows.push(Row {
            inode: entry.inode,
            size: entry.size,
            modified: entry.modified,
            id: entry.id,
            changed: entry.changed,
            maybe_link: entry.maybe_link,
            changed_at: entry.changed_at,
            checked_at: entry.checked_at,
            mount: entry.mount,
            content: entry.content,
            text,
            source,
            name,
            owner,
            group,
            target,
            recorded_etag,
            last_modified: entry.last_modified,
            mode: entry.mode,
            kind: entry.kind,
            block_size: entry.block_size,
            replicas: entry.replicas,
            mount_point: entry.mount_point,
            loaded: entry.loaded,
            time_unknown: entry.time_unknown,
        });
        Ok(())
    }

    /// Appends a string to the buffer and returns its length. No input comes close to 4 GiB, so the
    /// length fits in a `u32`.
    fn push_text(&mut self, text: &str) -> u32 {
        self.text.push_str(text);
        u32::try_from(text.len()).unwrap_or(u32::MAX)
    }

    /// Returns the values that the entries share.
    pub fn shared(&self) -> &SharedEntryFields {
        &self.shared
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns `true` if the page has no entries.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns an iterator over the entries, in name order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Entry<'_>> + ExactSizeIterator {
        self.rows.iter().map(|row| row.entry(&self.text))
    }

    /// Returns the entry that is named `name`, by a binary search.
    pub fn find(&self, name: &str) -> Option<Entry<'_>> {
        let compare = |row: &Row| row.entry(&self.text).name.cmp(name);
        let index = self.rows.binary_search_by(compare).ok()?;
        Some(self.rows.get(index)?.entry(&self.text))
    }

    /// Returns the memory that the entries use, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.rows.capacity() * size_of::<Row>() + self.text.capacity()
    }

    /// Returns `true` if any entry is a directory.
    pub fn has_directories(&self) -> bool {
        self.rows.iter().any(|row| row.kind == FileKind::Directory)
    }

    /// Calls `at` for each entry and stores the result in the entry's `checked_at`, the time at
    /// which the entry was last checked against the store.
    pub fn set_checked(&mut self, mut at: impl FnMut(&Entry<'_>) -> Option<Timestamp>) {
        for row in &mut self.rows {
            row.checked_at = at(&row.entry(&self.text));
        }
    }

    /// Keeps the first `entries` entries and drops the rest.
    pub fn truncate(&mut self, entries: usize) {
        self.rows.truncate(entries);
    }

    /// Converts an entry of this page to a [`FileStatus`]. To convert many entries,
    /// [`Entries::statuses`] is faster.
    pub fn status(&self, entry: &Entry<'_>) -> FileStatus {
        StatusBuilder::new(&self.shared).status(&self.shared, entry)
    }

    /// Returns an iterator that converts each entry to a [`FileStatus`].
    pub fn statuses(&self) -> impl Iterator<Item = FileStatus> + '_ {
        let mut builder = StatusBuilder::new(&self.shared);
        self.iter()
            .map(move |entry| builder.status(&self.shared, &entry))
    }
}

impl IntoIterator for Entries {
    type Item = FileStatus;
    type IntoIter = Statuses;

    fn into_iter(self) -> Statuses {
        Statuses {
            builder: StatusBuilder::new(&self.shared),
            entries: self,
            next: 0,
        }
    }
}

/// An owning iterator over [`Entries`] that lazily converts each entry to a [`FileStatus`].
#[derive(Debug)]
pub struct Statuses {
    entries: Entries,
    next: usize,
    builder: StatusBuilder,
}

impl Iterator for Statuses {
    type Item = FileStatus;

    fn next(&mut self) -> Option<FileStatus> {
        let Entries { shared, rows, text } = &self.entries;
        let entry = rows.get(self.next)?.entry(text);
        self.next += 1;
        Some(self.builder.status(shared, &entry))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.entries.len().saturating_sub(self.next);
        (left, Some(left))
    }
}

impl Row {
    fn entry<'t>(&self, text: &'t str) -> Entry<'t> {
        let mut rest = text.get(self.text..).unwrap_or_default();
        let mut take = |length: u32| {
            let (taken, after) = rest.split_at_checked(length as usize).unwrap_or_default();
            rest = after;
            taken
        };
        let source = self.source.map(|source| EntrySource {
            identity: take(source.identity),
            key: source.key.map(&mut take),
            version_id: source.version_id.map(&mut take),
            storage_class: source.storage_class.map(&mut take),
        });
        Entry {
            source,
            name: take(self.name),
            owner: take(self.owner),
            group: take(self.group),
            target: self.target.map(&mut take),
            recorded_etag: self.recorded_etag.map(&mut take),
            last_modified: self.last_modified,
            inode: self.inode,
            kind: self.kind,
            size: self.size,
            modified: self.modified,
            id: self.id,
            changed: self.changed,
            maybe_link: self.maybe_link,
            mode: self.mode,
            content: self.content,
            block_size: self.block_size,
            replicas: self.replicas,
            mount: self.mount,
            mount_point: self.mount_point,
            loaded: self.loaded,
            time_unknown: self.time_unknown,
            changed_at: self.changed_at,
            checked_at: self.checked_at,
        }
    }
}

/// Converts entries to statuses, reusing buffers that hold the common path and key prefixes.
#[derive(Debug)]
struct StatusBuilder {
    path: String,
    key: String,
    /// The lengths in bytes of the prefixes that all entries share in the `path` and `key` buffers.
    prefix_lens: (usize, usize),
}

impl StatusBuilder {
    fn new(shared: &SharedEntryFields) -> Self {
        let mut path = shared.dir.as_str().to_owned();
        if !shared.dir.is_root() {
            path.push('/');
        }
        let key = shared.prefix.as_str().to_owned();
        Self {
            prefix_lens: (path.len(), key.len()),
            path,
            key,
        }
    }

    fn status(&mut self, shared: &SharedEntryFields, entry: &Entry<'_>) -> FileStatus {
        debug_assert!(shared.dir.check_child(entry.name).is_ok());
        self.path.truncate(self.prefix_lens.0);
        self.path.push_str(entry.name);
        FileStatus {
            path: FsPath::new_unchecked(&self.path),
            inode: entry.inode,
            kind: entry.kind,
            size: entry.size,
            modified: entry.modified,
            id: entry.id,
            changed: entry.changed,
            maybe_link: entry.maybe_link,
            headers: None,
            target: entry.target.map(str::to_owned),
            recorded_etag: entry.recorded_etag.map(str::to_owned),
            last_modified: entry.last_modified,
            mode: entry.mode,
            owner: entry.owner.to_owned(),
            group: entry.group.to_owned(),
            content: entry.content,
            block_size: entry.block_size,
            replicas: entry.replicas,
            source: entry.source.map(|source| self.source(entry, source)),
            mount: entry.mount,
            mount_point: entry.mount_point,
            loaded: entry.loaded,
            time_unknown: entry.time_unknown,
            changed_at: entry.changed_at,
            checked_at: entry.checked_at,
            freshness: None,
        }
    }

    fn source(&mut self, entry: &Entry<'_>, source: EntrySource<'_>) -> Source {
        let key = match source.key {
            Some(key) => UfsKey::new(key),
            None => {
                self.key.truncate(self.prefix_lens.1);
                self.key.push_str(entry.name);
                self.key.push_str(key_suffix(entry.kind));
                UfsKey::new(&self.key)
            }
        };
        Source {
            key,
            version: ObjectVersion {
                version_id: source.version_id.map(str::to_owned),
                storage_class: source.storage_class.map(Into::into),
                ..ObjectVersion::new(source.identity)
            },
        }
    }
}

#[cfg(test)]
mod tests;
