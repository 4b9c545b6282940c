//! The metadata of files and directories.

use std::sync::Arc;
use std::time::Duration;

use super::bulk::BulkClasses;
use super::guard::Guard;
use super::setting::SyncInterval;
use crate::block::BlockSize;
use crate::content::{ContentId, Source};
use crate::headers::ObjectHeaders;
use crate::id::{FileId, Incarnation, InodeId, LogIndex, MountId};
use crate::path::FsPath;
use crate::time::Timestamp;

/// Whether an entry is a file or a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FileKind {
    /// A regular file, or a symbolic link if it has a [`target`](FileStatus::target).
    File,
    /// A directory.
    Directory,
}

/// The cluster and mount parameters for computing a file's content ID, under which its bytes are
/// cached. The other inputs are the file's mount, object key, object version and size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Derivation {
    /// The cluster's incarnation, a value that changes each time the cluster is restored from a
    /// backup.
    pub incarnation: Incarnation,
    /// The generation of the file's mount. This counter increases whenever the mount is updated in
    /// a way that could point it at different data.
    pub generation: u32,
}

/// A file's content id (the ID under which its bytes are cached), either stored explicitly or
/// derived on demand. Deriving it costs a hash, so that is deferred until
/// [`FileStatus::content_id`] is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Content {
    /// The entry has no content, as is the case for a directory.
    #[default]
    None,
    /// The file's content id (the ID under which its bytes are cached) is stored explicitly.
    Explicit(ContentId),
    /// The file's content ID, under which its bytes are cached, is computed on demand. It is a hash
    /// of the object key, the object version and the parameters in this variant.
    Derived(Derivation),
}

/// Returns `mode` without the bits that grant privileges on execution. The setuid bit is always
/// cleared. The setgid bit is cleared only if the file is group-executable (see `inode(7)`).
pub const fn mode_without_privileges(mode: u32) -> u32 {
    let setgid = if mode & 0o010 == 0 { 0 } else { 0o2000 };
    mode & !(0o4000 | setgid)
}

/// The metadata of a file or directory, and how fresh that metadata is.
///
/// Equality compares the resulting content ids, so it does not matter whether an id is explicit or
/// derived.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FileStatus {
    /// The path by which the entry was requested.
    pub path: FsPath,
    /// The entry's inode number.
    pub inode: InodeId,
    /// The stable identity of the file or directory. It changes when the file is rewritten, but not
    /// when it is renamed or appended to.
    pub id: FileId,
    /// Whether the entry is a file or a directory.
    pub kind: FileKind,
    /// The file's size in bytes, or 0 for a directory.
    pub size: u64,
    /// The mtime: the last change of a file's content or of a directory's entries, unless it was
    /// set explicitly since then.
    pub modified: Timestamp,
    /// The ctime. It increases with every change of content or attributes, and with a rename.
    pub changed: Timestamp,
    /// When this version got its path, which S3 reports as `Last-Modified`. Unlike the mtime, it
    /// cannot be set and never decreases for a path. For a directory, the ctime.
    pub last_modified: Timestamp,
    /// The file's entity tag, if it differs from that of its object. Use [`FileStatus::etag`].
    pub recorded_etag: Option<String>,
    /// The link target, if the file is a symbolic link. It equals the file's content, so the file
    /// need not be read.
    pub target: Option<String>,
    /// `true` if it is not yet known whether the file is a symbolic link. This applies to a file of
    /// 1 to 4095 bytes that has been seen only in a store listing, because listings do not report
    /// links. One request to the store resolves this permanently.
    pub maybe_link: bool,
    /// The HTTP headers and user metadata of a file. They are present only if the caller requested
    /// them, and never in a listing. They are ignored when statuses are compared.
    pub headers: Option<Arc<ObjectHeaders>>,
    /// The POSIX permission bits.
    pub mode: u32,
    /// The owner's name, or an empty string if it is unknown.
    pub owner: String,
    /// The group's name, or an empty string if it is unknown.
    pub group: String,
    /// The file's content id (the ID under which its bytes are cached), or the parameters to derive
    /// it. Use [`FileStatus::content_id`] to get the id.
    pub content: Content,
    /// The block size with which the file is split for caching.
    pub block_size: BlockSize,
    /// The number of block nodes that cache each block, if `cache.replicas` is set for the path.
    pub replicas: Option<u8>,
    /// The object that holds a persisted file's data or a directory's marker, if there is one.
    pub source: Option<Source>,
    /// The mount that contains the entry, or `None` if it is outside all mounts.
    pub mount: Option<MountId>,
    /// Whether the path is a mount point.
    pub mount_point: bool,
    /// For a directory, whether all of its entries have been loaded from the store.
    pub loaded: bool,
    /// Whether the entry is a directory that was found in the store, and whose mtime is still the time
    /// of that discovery, because no response has shown the time of an object in it.
    pub time_unknown: bool,
    /// The metadata log index of the last change to this file or directory.
    pub changed_at: LogIndex,
    /// The wall-clock time at which the entry was last checked against the store, if known. This is
    /// soft state and is not replicated.
    pub checked_at: Option<Timestamp>,
    /// How fresh this metadata is. It is set only if the path was queried directly, not in a
    /// listing, and it is ignored when statuses are compared.
    pub freshness: Option<FreshnessInfo>,
}

/// The age of an entry's metadata according to the responding server, and the settings that govern
/// caching it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreshnessInfo {
    /// The maximum age at which the metadata is trusted (`sync.interval`).
    pub interval: SyncInterval,
    /// The longer age that is accepted for this entry, because it belongs to a large working set.
    /// It does not apply to a listing. `None` if `sync.interval` is set explicitly.
    pub extended_interval: Option<Duration>,
    /// The classes of files that are in bulk use in this entry's sync range.
    pub bulk: BulkClasses,
    /// Whether the entry is in sustained use and expires soon, so that a reader should revalidate
    /// it in the background.
    pub refresh_ahead: bool,
    /// For a directory, the age of its listing, if the server has determined it and the listing
    /// has not expired early.
    pub listing_age: Option<Duration>,
    /// The time since the last refresh of this entry from the store started, measured on the
    /// server's monotonic clock. `None` if the server has no record of a refresh.
    pub age: Option<Duration>,
    /// The inode of the parent directory. A client needs it to request the lock for refreshing this
    /// entry from the store. `None` for the root.
    pub dir: Option<InodeId>,
    /// How long a client may use the entry without a lease (`names.ttl`).
    pub names_ttl: Duration,
    /// How long a FUSE mount may buffer appended data after `close` (`append.delay`).
    pub append_delay: Duration,
    /// Whether the path is in a mount that is read-only, or that the caller may only read.
    pub read_only: bool,
}

impl FreshnessInfo {
    /// Returns `true` if the metadata can be used without checking the store. Always returns
    /// `false` if the interval is zero.
    pub fn is_fresh(&self) -> bool {
        self.max_age()
            .is_none_or(|max_age| is_within(self.age, max_age))
    }

    /// Returns whether listings and lookups have to be current, which they do unless the user has set
    /// `sync.interval` to more than zero.
    pub fn checks_each_use(&self) -> bool {
        self.extended_interval.is_some() || self.interval.max_age() == Some(Duration::ZERO)
    }

    /// Returns whether an open or a stat of the file `name` has to check the store, however recent the
    /// last sync is.
    pub fn checks_file(&self, name: &str) -> bool {
        self.checks_each_use() && self.names_ttl.is_zero() && !self.bulk.includes(name)
    }

    /// Returns the bound in effect for the age of this entry, or `None` if it never expires.
    pub fn max_age(&self) -> Option<Duration> {
        let interval = self.interval.max_age()?;
        Some(interval.max(self.extended_interval.unwrap_or_default()))
    }
}

/// Returns whether `age` is known and at most `max_age`. No age is within a bound of zero.
pub fn is_within(age: Option<Duration>, max_age: Duration) -> bool {
    !max_age.is_zero() && age.is_some_and(|age| age <= max_age)
}

impl FileStatus {
    /// Returns the guard that holds while this entry is at its path.
    pub fn guard(&self) -> Guard {
        Guard {
            path: self.path.clone(),
            id: self.id,
        }
    }

    /// Creates the status of an empty, persisted entry outside all mounts, whose id is its inode
    /// number. The other fields are zero, empty or `false`.
    pub fn new(path: FsPath, inode: InodeId, kind: FileKind) -> Self {
        Self {
            path,
            inode,
            id: inode.into(),
            kind,
            size: 0,
            modified: Timestamp::default(),
            changed: Timestamp::default(),
            last_modified: Timestamp::default(),
            recorded_etag: None,
            target: None,
            maybe_link: false,
            headers: None,
            mode: 0,
            owner: String::new(),
            group: String::new(),
            content: Content::None,
            block_size: BlockSize::DEFAULT,
            replicas: None,
            source: None,
            mount: None,
            mount_point: false,
            loaded: false,
            time_unknown: false,
            changed_at: LogIndex::new(0),
            checked_at: None,
            freshness: None,
        }
    }

    /// Returns whether this is the result of a lookup that an open or a stat can use only after a
    /// check of the store.
    #[doc(hidden)]
    pub fn needs_check(&self) -> bool {
        let name = self.path.name().filter(|_| !self.is_dir());
        let checks = |it: FreshnessInfo| it.checks_file(name.unwrap_or_default());
        self.mount.is_some() && !self.mount_point && self.freshness.is_some_and(checks)
    }

    /// Returns `true` if the entry is a directory.
    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Returns whether the status has headers from a response that cannot show the checksum.
    pub fn is_checksum_unknown(&self) -> bool {
        (self.headers.as_ref()).is_some_and(|headers| headers.storage.checksum_unknown)
    }

    /// Returns `true` if the entry is known to be a symbolic link.
    pub fn is_link(&self) -> bool {
        self.target.is_some()
    }

    /// Returns the number of block nodes that cache each block.
    pub fn replica_count(&self) -> usize {
        self.replicas.map_or(1, usize::from)
    }

    /// Returns the file's content id (the ID under which its bytes are cached), deriving it if
    /// necessary, or `None` if the entry has no content.
    pub fn content_id(&self) -> Option<ContentId> {
        let derivation = match self.content {
            Content::None => return None,
            Content::Explicit(id) => return Some(id),
            Content::Derived(derivation) => derivation,
        };
        let source = self.source.as_ref()?;
        Some(ContentId::derived(
            derivation.incarnation,
            self.mount?,
            derivation.generation,
            &source.key,
            &source.version.identity,
            self.size,
        ))
    }

    /// Returns whether this version of a file was written directly in the store, and not through
    /// Arustio. A rename does not change that.
    pub fn is_written_directly(&self) -> bool {
        self.content_id().is_some_and(ContentId::is_derived)
    }

    /// Returns the entity tag of a file or of a directory's marker, without quotes, or `None` if
    /// the entry has no object.
    ///
    /// It is the MD5 that the writer specified, or else [that of the object](crate::Identity::etag)
    /// which first held this version. A rename does not change it.
    pub fn etag(&self) -> Option<String> {
        let identity = &self.source.as_ref()?.version.identity;
        Some((self.recorded_etag.clone()).unwrap_or_else(|| identity.etag()))
    }

    /// Returns the fields that equality compares, other than the content id.
    fn comparison_key(&self) -> impl PartialEq + '_ {
        let about = (&self.path, self.inode, self.kind, &self.target);
        let change = (self.size, self.modified, self.changed_at, self.checked_at);
        let permissions = (self.mode, &self.owner, &self.group);
        let bytes = (self.block_size, self.replicas, &self.source);
        let mount_state = (self.mount, self.mount_point, self.loaded, self.time_unknown);
        let validators = (self.last_modified, &self.recorded_etag);
        let identity = (self.id, self.changed, self.maybe_link, validators);
        (about, identity, change, permissions, bytes, mount_state)
    }
}

impl PartialEq for FileStatus {
    fn eq(&self, other: &Self) -> bool {
        let same_content = self.content == other.content || self.content_id() == other.content_id();
        same_content && self.comparison_key() == other.comparison_key()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_that_is_too_old_or_of_unknown_age_is_not_fresh() {
        let fresh = |interval, age| {
            let dir = None;
            let names_ttl = Duration::ZERO;
            let freshness = FreshnessInfo {
                interval,
                extended_interval: None,
                refresh_ahead: false,
                bulk: BulkClasses::default(),
                listing_age: None,
                age,
                dir,
                names_ttl,
                append_delay: Duration::ZERO,
                read_only: false,
            };
            freshness.is_fresh()
        };
        let every = |secs| SyncInterval::Every(Duration::from_secs(secs));
        let age = |secs| Some(Duration::from_secs(secs));
        assert!(fresh(every(60), age(60)));
        assert!(!fresh(every(60), age(61)));
        assert!(!fresh(every(60), None));
        assert!(
            !fresh(every(0), age(0)),
            "a zero interval always requires a sync"
        );
        assert!(fresh(SyncInterval::Never, None));
    }
}
