//! What is known of a name.

use std::time::Duration;

use super::setting::SyncInterval;
use crate::block::BlockSize;
use crate::content::{ContentId, Source};
use crate::id::{FileId, Incarnation, InodeId, LogIndex, MountId};
use crate::path::FsPath;
use crate::time::Timestamp;

/// File or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FileKind {
    /// A sequence of bytes; a symbolic link where these are its [`target`](FileStatus::target).
    File,
    /// A set of names.
    Directory,
}

/// Whether the UFS has a file's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Persistence {
    /// It does.
    Persisted,
    /// It will; until then block nodes hold them.
    ToBePersisted,
    /// Only block nodes do.
    NotPersisted,
}

impl Persistence {
    /// As listings show it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Persisted => "PERSISTED",
            Self::ToBePersisted => "TO_BE_PERSISTED",
            Self::NotPersisted => "NOT_PERSISTED",
        }
    }
}

/// What a content id follows from, beside the source and the size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Derivation {
    /// Of the cluster.
    pub incarnation: Incarnation,
    /// Of the mount.
    pub generation: u32,
}

/// How the content of a name is told. What can be derived costs a hash, which only those
/// pay who ask for it ([`FileStatus::content_id`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Content {
    /// There is none, as for a directory.
    #[default]
    None,
    /// By its id.
    Named(ContentId),
    /// By its source.
    Derived(Derivation),
}

/// Returns the permission bits `mode` of a file without the ones that grant privileges to a process that
/// executes it: setuid, and setgid if the group may execute it (see `inode(7)`).
pub const fn mode_without_privileges(mode: u32) -> u32 {
    let setgid = if mode & 0o010 == 0 { 0 } else { 0o2000 };
    mode & !(0o4000 | setgid)
}

/// A name, what it stands for, and how fresh that knowledge is.
///
/// Equal are two that say the same, however each tells the content.
#[derive(Debug, Clone)]
pub struct FileStatus {
    /// The path that was asked for.
    pub path: FsPath,
    /// The inode.
    pub inode: InodeId,
    /// The stable identity of the file or directory. It changes when the file is rewritten, but not
    /// when it is renamed or appended to.
    pub id: FileId,
    /// File or directory.
    pub kind: FileKind,
    /// Bytes; 0 for a directory.
    pub size: u64,
    /// The mtime: the last change of a file's content or of a directory's entries, unless it was
    /// set explicitly since then.
    pub modified: Timestamp,
    /// The ctime. It increases with every change of content or attributes, and with a rename.
    pub changed: Timestamp,
    /// Of a symbolic link, where it leads: its bytes as text, told without reading them.
    pub target: Option<String>,
    /// The file may be a symbolic link: it is known only from a LIST, which does not report that,
    /// and has 1 to 4095 bytes. A HEAD request resolves this permanently.
    pub maybe_link: bool,
    /// Permission bits.
    pub mode: u32,
    /// Owner's name; empty where unknown.
    pub owner: String,
    /// Group's name; empty where unknown.
    pub group: String,
    /// The content, for files; see [`FileStatus::content_id`].
    pub content: Content,
    /// The cut of the content.
    pub block_size: BlockSize,
    /// Where the bytes are, for persisted files; for a directory its marker.
    pub source: Option<Source>,
    /// Whether the UFS has them.
    pub persistence: Persistence,
    /// The mount it lies in; `None` outside mounts.
    pub mount: Option<MountId>,
    /// The path is a mount point.
    pub mount_point: bool,
    /// For directories: every name of the UFS is loaded.
    pub loaded: bool,
    /// Log index of the last change of this name.
    pub changed_at: LogIndex,
    /// When the UFS was last asked about this, wall clock; soft state (R3).
    pub checked_at: Option<Timestamp>,
    /// How new this is; only of a name that was asked for by itself. Two statuses that
    /// differ in nothing else are equal.
    pub freshness: Option<Freshness>,
}

/// How new the knowledge of a name is, as the server that answers knows it (R3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// How old it may be.
    pub interval: SyncInterval,
    /// How long ago the look began that is the newest in the answer, by the monotonic clock
    /// of the server; `None` where it knows of none, which says nothing.
    pub age: Option<Duration>,
    /// The directory that holds the name, by which the turn to look is asked for; `None` for
    /// the root and from servers of earlier releases.
    pub dir: Option<InodeId>,
    /// How old the name may be where a mounted directory shows it (`names.ttl`).
    pub names_ttl: Duration,
    /// How long a FUSE mount may buffer appended data after `close` (`append.delay`).
    pub append_delay: Duration,
    /// The path is in a read-only mount.
    pub read_only: bool,
}

impl Freshness {
    /// Whether nobody has to look. An interval of zero asks for a look each time.
    pub fn holds(&self) -> bool {
        match self.interval {
            SyncInterval::Never => true,
            SyncInterval::Every(most) => !most.is_zero() && self.age.is_some_and(|age| age <= most),
        }
    }
}

impl FileStatus {
    /// Whether this is a directory.
    pub fn is_dir(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Whether this is a symbolic link.
    pub fn is_link(&self) -> bool {
        self.target.is_some()
    }

    /// The content, for files.
    pub fn content_id(&self) -> Option<ContentId> {
        let derivation = match self.content {
            Content::None => return None,
            Content::Named(id) => return Some(id),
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

    /// What a name is compared by, but for the content.
    fn facts(&self) -> impl PartialEq + '_ {
        let about = (&self.path, self.inode, self.kind, &self.target);
        let change = (self.size, self.modified, self.changed_at, self.checked_at);
        let rights = (self.mode, &self.owner, &self.group);
        let bytes = (self.block_size, &self.source, self.persistence);
        let place = (self.mount, self.mount_point, self.loaded);
        let identity = (self.id, self.changed, self.maybe_link);
        (about, identity, change, rights, bytes, place)
    }
}

impl PartialEq for FileStatus {
    fn eq(&self, other: &Self) -> bool {
        let same_content = self.content == other.content || self.content_id() == other.content_id();
        same_content && self.facts() == other.facts()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r3_what_is_older_than_its_interval_or_of_unknown_age_does_not_hold() {
        let known = |interval, age| {
            let dir = None;
            let names_ttl = Duration::ZERO;
            let freshness = Freshness {
                interval,
                age,
                dir,
                names_ttl,
                append_delay: Duration::ZERO,
                read_only: false,
            };
            freshness.holds()
        };
        let every = |secs| SyncInterval::Every(Duration::from_secs(secs));
        let age = |secs| Some(Duration::from_secs(secs));
        assert!(known(every(60), age(60)));
        assert!(!known(every(60), age(61)));
        assert!(!known(every(60), None));
        assert!(!known(every(0), age(0)), "zero asks for a look each time");
        assert!(known(SyncInterval::Never, None));
    }
}
