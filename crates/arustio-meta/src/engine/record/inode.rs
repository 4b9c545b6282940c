//! The stored records of directory entries, files and directories.
//!
//! A record holds only what cannot be derived. A file's object key is derived from its path, and
//! its content id from that key and the object version. Each is stored only while it differs from
//! the derived value: the key during a pending rename, and the content id when a writer generated
//! it.

use arustio_proto::common::v1::Bits128;
use arustio_proto::convert::ConvertError;
use arustio_types::meta::FileKind;
use arustio_types::{
    BlockSize, ContentId, FileId, InodeId, LogIndex, MountId, ObjectVersion, Timestamp, UfsKey,
    WriteStamp,
};

use super::Record;
use super::headers::PackedHeaders;

/// A stored directory entry, which maps a name to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DentryRecord {
    /// The inode that the entry refers to.
    pub child: InodeId,
    /// Whether the inode is a file or a directory.
    pub kind: FileKind,
    /// Raft log index of the last change to this directory entry. A store listing that started
    /// earlier must not overwrite the entry.
    pub changed_at: LogIndex,
}

/// The stored message of a [`DentryRecord`].
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredDentry {
    #[prost(uint64, tag = "1")]
    child: u64,
    #[prost(uint64, tag = "2")]
    changed_at: u64,
    #[prost(bool, tag = "3")]
    is_dir: bool,
}

impl Record for DentryRecord {
    const WHAT: &'static str = "a directory entry";
    type Message = StoredDentry;

    fn to_message(&self) -> StoredDentry {
        StoredDentry {
            child: self.child.get(),
            changed_at: self.changed_at.get(),
            is_dir: self.kind == FileKind::Directory,
        }
    }

    fn from_message(stored: StoredDentry) -> Result<Self, ConvertError> {
        Ok(Self {
            child: InodeId::new(stored.child),
            kind: if stored.is_dir {
                FileKind::Directory
            } else {
                FileKind::File
            },
            changed_at: LogIndex::new(stored.changed_at),
        })
    }
}

/// The attributes that both files and directories have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attributes {
    /// The POSIX permission bits.
    pub mode: u32,
    /// The owner's user name, or empty if unknown.
    pub owner: String,
    /// The group name, or empty if unknown.
    pub group: String,
    /// The time of the last change to the contents (mtime).
    pub modified: Timestamp,
    /// The ctime. Stored only if it differs from `modified`.
    pub changed: Timestamp,
}

/// The stored inode of a file or symbolic link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRecord {
    /// The file's mode, owner, group and timestamps.
    pub attributes: Attributes,
    /// The file's size in bytes.
    pub size: u64,
    /// The version of the object that holds the file's data, or `None` if the data is not in a
    /// store.
    pub version: Option<ObjectVersion>,
    /// The key of the object that holds the file's data, if it cannot be derived from the path.
    pub key: Option<UfsKey>,
    /// The content id (under which this version's blocks are cached), if it differs from the one
    /// derived from the object's key and version.
    pub content: Option<ContentId>,
    /// The block size of the content, if its writer chose one.
    pub block_size: Option<BlockSize>,
    /// The link target, if the file is a symbolic link.
    pub target: Option<String>,
    /// The file's ID as reported to clients, or `None` if that is the inode number.
    pub id: Option<FileId>,
    /// `true` if the file might be a symbolic link that has not been checked yet. This is set for
    /// small files that are known only from a store listing, because listings do not identify
    /// links.
    pub maybe_link: bool,
    /// The HTTP headers and user metadata of this version, if they are known.
    pub headers: PackedHeaders,
    /// The entity tag of this version, if it differs from that of its object.
    pub recorded_etag: Option<String>,
    /// When this version got its path. It is never earlier than that of the version that it replaced.
    pub last_modified: Timestamp,
    /// The entry that names this file. To keep records small, it is stored only once a rename has
    /// started to move the file's object. Like a directory's pointer, it can be outdated.
    pub parent: Option<Parent>,
}

/// How much of a directory's listing has been loaded from the store into the namespace. Listings
/// are loaded in key order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Loaded {
    /// No part of the listing has been loaded.
    #[default]
    None,
    /// All children whose keys sort before this bound have been loaded.
    Below(String),
    /// The whole listing has been loaded.
    Complete,
}

/// A directory marker: the object that represents an empty directory in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Marker {
    /// The version of the object that represents the directory in the store.
    pub version: ObjectVersion,
    /// The key of the object that represents the directory in the store, if it cannot be derived
    /// from the path.
    pub key: Option<UfsKey>,
}

/// The stored inode of a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirRecord {
    /// The directory's mode, owner, group and timestamps.
    pub attributes: Attributes,
    /// Number of entries in the directory.
    pub children: u64,
    /// How much of the store's listing has been loaded into this directory.
    pub loaded: Loaded,
    /// Whether the mtime is only the time at which a sync found the directory.
    pub time_unknown: bool,
    /// A store listing that started before this Raft log index must not add entries to this
    /// directory. It is the index at which the directory was created.
    pub listed_since: LogIndex,
    /// The old key prefix under which the objects in this directory are found until their pending
    /// moves in the store complete.
    pub origin: Option<UfsKey>,
    /// The directory's marker (the object that represents it in the store even when it is empty),
    /// if one is known.
    pub marker: Option<Marker>,
    /// The mount whose mount point is this directory, if any.
    pub mount: Option<MountId>,
    /// Totals over the directory's immediate children.
    pub child_totals: ChildTotals,
    /// The entry that names this directory; `None` for the root. It is not cleared when the
    /// directory is deleted as part of a tree, so a reader must check that the entry still exists.
    pub parent: Option<Parent>,
}

/// A pointer from a directory or a file to its entry in its parent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// The parent directory.
    pub dir: InodeId,
    /// The name of the entry.
    pub name: String,
}

/// Totals over the immediate children of a directory, excluding deeper descendants. Every child
/// that is not counted in `directories` is a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChildTotals {
    /// Number of immediate subdirectories.
    pub directories: u64,
    /// Total size of the directory's files in bytes, wrapping at 2^64.
    pub bytes: u64,
}

impl ChildTotals {
    /// Returns the amount that `inode` contributes to its parent's totals.
    pub fn of(inode: &InodeRecord) -> Self {
        match inode {
            InodeRecord::File(file) => Self {
                directories: 0,
                bytes: file.size,
            },
            InodeRecord::Dir(_) => Self {
                directories: 1,
                bytes: 0,
            },
        }
    }

    /// Adds a child's contribution to the totals.
    pub fn add(&mut self, other: Self) {
        self.directories = self.directories.wrapping_add(other.directories);
        self.bytes = self.bytes.wrapping_add(other.bytes);
    }

    /// Subtracts a child's contribution from the totals.
    pub fn remove(&mut self, other: Self) {
        self.directories = self.directories.wrapping_sub(other.directories);
        self.bytes = self.bytes.wrapping_sub(other.bytes);
    }
}

/// A stored inode, which is a file or a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InodeRecord {
    /// The inode of a file or symbolic link.
    File(FileRecord),
    /// The inode of a directory.
    Dir(DirRecord),
}

impl InodeRecord {
    /// Returns the file id of this record, which is stored under `inode`.
    pub fn file_id(&self, inode: InodeId) -> FileId {
        match self {
            Self::File(FileRecord { id: Some(id), .. }) => *id,
            Self::File(_) | Self::Dir(_) => inode.into(),
        }
    }

    /// Returns whether the inode is a file or a directory.
    pub fn kind(&self) -> FileKind {
        match self {
            Self::File(_) => FileKind::File,
            Self::Dir(_) => FileKind::Directory,
        }
    }

    /// Returns the inode's mode, owner, group and timestamps.
    pub fn attributes(&self) -> &Attributes {
        match self {
            Self::File(file) => &file.attributes,
            Self::Dir(dir) => &dir.attributes,
        }
    }

    /// Returns a mutable reference to the inode's mode, owner, group and timestamps.
    pub fn attributes_mut(&mut self) -> &mut Attributes {
        match self {
            Self::File(file) => &mut file.attributes,
            Self::Dir(dir) => &mut dir.attributes,
        }
    }
}

/// The stored message of an [`InodeRecord`]. It is flat, so that a listing can decode every file
/// into the same message and reuse its strings.
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredInode {
    #[prost(sint64, tag = "1")]
    pub(crate) modified: i64,
    /// The ctime minus the mtime, in milliseconds.
    #[prost(sint64, tag = "2")]
    pub(crate) changed_offset: i64,
    #[prost(uint32, tag = "3")]
    pub(crate) mode: u32,
    #[prost(string, tag = "4")]
    pub(crate) owner: String,
    #[prost(string, tag = "5")]
    pub(crate) group: String,
    #[prost(uint64, tag = "6")]
    pub(crate) size: u64,
    /// With the next two fields, a file's object or a directory's marker.
    #[prost(string, optional, tag = "7")]
    pub(crate) identity: Option<String>,
    #[prost(string, optional, tag = "8")]
    pub(crate) version_id: Option<String>,
    #[prost(string, optional, tag = "9")]
    pub(crate) key: Option<String>,
    #[prost(message, optional, tag = "10")]
    pub(crate) content: Option<Bits128>,
    #[prost(uint32, optional, tag = "11")]
    pub(crate) block_size_log2: Option<u32>,
    #[prost(string, optional, tag = "12")]
    pub(crate) target: Option<String>,
    #[prost(uint64, optional, tag = "13")]
    pub(crate) id: Option<u64>,
    #[prost(bool, tag = "14")]
    pub(crate) maybe_link: bool,
    /// Present if the inode is a directory.
    #[prost(message, optional, boxed, tag = "15")]
    pub(crate) dir: Option<Box<StoredDir>>,
    /// With the next field, a file's [`PackedHeaders`].
    #[prost(uint32, tag = "16")]
    pub(crate) headers_code: u32,
    #[prost(bytes = "vec", tag = "17")]
    pub(crate) headers_rest: Vec<u8>,
    /// With the next field, the [`WriteStamp`] of the object. Its time minus the mtime, in
    /// milliseconds.
    #[prost(sint64, optional, tag = "18")]
    pub(crate) stamp_offset: Option<i64>,
    #[prost(fixed32, optional, tag = "19")]
    pub(crate) stamp_writer: Option<u32>,
    /// With the next field, a file's [`Parent`].
    #[prost(uint64, optional, tag = "20")]
    pub(crate) file_parent: Option<u64>,
    #[prost(string, tag = "21")]
    pub(crate) file_name: String,
    #[prost(string, optional, tag = "30")]
    pub(crate) storage_class: Option<String>,
    #[prost(string, optional, tag = "50")]
    pub(crate) recorded_etag: Option<String>,
    /// A file's `last_modified` minus its ctime, in milliseconds.
    #[prost(sint64, tag = "51")]
    pub(crate) last_modified_offset: i64,
}

/// The fields of a [`StoredInode`] that only a directory has.
#[derive(Clone, PartialEq, prost::Message, serde::Serialize)]
pub struct StoredDir {
    #[prost(uint64, tag = "1")]
    pub(crate) children: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) child_directories: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) child_bytes: u64,
    #[prost(bool, tag = "4")]
    pub(crate) loaded: bool,
    #[prost(string, optional, tag = "5")]
    pub(crate) loaded_below: Option<String>,
    #[prost(uint64, tag = "6")]
    pub(crate) listed_since: u64,
    #[prost(string, optional, tag = "7")]
    pub(crate) origin: Option<String>,
    #[prost(uint64, optional, tag = "8")]
    pub(crate) mount: Option<u64>,
    #[prost(uint64, optional, tag = "9")]
    pub(crate) parent: Option<u64>,
    #[prost(string, tag = "10")]
    pub(crate) name: String,
    #[prost(bool, tag = "11")]
    pub(crate) time_unknown: bool,
}

impl StoredInode {
    /// Returns the ctime.
    pub(crate) fn changed(&self) -> Timestamp {
        Timestamp::from_millis(self.modified.wrapping_add(self.changed_offset))
    }

    /// Returns a file's `last_modified`, or a directory's ctime.
    pub(crate) fn last_modified(&self) -> Timestamp {
        Timestamp::from_millis(
            self.changed()
                .millis()
                .wrapping_add(self.last_modified_offset),
        )
    }

    /// Returns the block size that the file's writer chose. Fails if it is out of range.
    pub(crate) fn block_size(&self) -> Result<Option<BlockSize>, ConvertError> {
        let parse = |log2: u32| {
            let size = u8::try_from(log2).ok().and_then(BlockSize::from_log2);
            size.ok_or(ConvertError::Value {
                field: "block_size_log2",
                value: log2.into(),
            })
        };
        self.block_size_log2.map(parse).transpose()
    }
}

impl Record for InodeRecord {
    const WHAT: &'static str = "an inode";
    type Message = StoredInode;

    fn to_message(&self) -> StoredInode {
        let (version, key) = match self {
            Self::File(file) => (file.version.as_ref(), file.key.as_ref()),
            Self::Dir(DirRecord {
                marker: Some(marker),
                ..
            }) => (Some(&marker.version), marker.key.as_ref()),
            Self::Dir(_) => (None, None),
        };
        let attributes = self.attributes();
        let modified = attributes.modified.millis();
        let stamp = version.map(|version| version.stamp).unwrap_or_default();
        let common = StoredInode {
            stamp_offset: (stamp.modified).map(|time| time.millis().wrapping_sub(modified)),
            stamp_writer: stamp.writer,
            modified,
            changed_offset: attributes.changed.millis().wrapping_sub(modified),
            mode: attributes.mode,
            owner: attributes.owner.clone(),
            group: attributes.group.clone(),
            identity: version.map(|version| version.identity.as_str().to_owned()),
            version_id: version.and_then(|version| version.version_id.clone()),
            storage_class: version.and_then(|it| it.storage_class.as_deref().map(str::to_owned)),
            key: key.map(|key| key.as_str().to_owned()),
            ..StoredInode::default()
        };
        match self {
            Self::File(file) => StoredInode {
                size: file.size,
                content: file.content.map(|content| content.get().into()),
                block_size_log2: file.block_size.map(|size| size.log2().into()),
                target: file.target.clone(),
                id: file.id.map(FileId::get),
                maybe_link: file.maybe_link,
                recorded_etag: file.recorded_etag.clone(),
                last_modified_offset: (file.last_modified.millis())
                    .wrapping_sub(attributes.changed.millis()),
                headers_code: file.headers.code,
                headers_rest: file.headers.rest.clone(),
                file_parent: file.parent.as_ref().map(|parent| parent.dir.get()),
                file_name: (file.parent.clone()).map_or_else(String::new, |parent| parent.name),
                ..common
            },
            Self::Dir(dir) => StoredInode {
                dir: Some(Box::new(dir.into())),
                ..common
            },
        }
    }

    fn from_message(stored: StoredInode) -> Result<Self, ConvertError> {
        let block_size = stored.block_size()?;
        let last_modified = stored.last_modified();
        let attributes = Attributes {
            modified: Timestamp::from_millis(stored.modified),
            changed: stored.changed(),
            mode: stored.mode,
            owner: stored.owner,
            group: stored.group,
        };
        let stamp = WriteStamp {
            modified: (stored.stamp_offset)
                .map(|offset| Timestamp::from_millis(stored.modified.wrapping_add(offset))),
            writer: stored.stamp_writer,
        };
        let version = stored.identity.map(|identity| ObjectVersion {
            version_id: stored.version_id,
            storage_class: stored.storage_class.map(Into::into),
            stamp,
            ..ObjectVersion::new(&identity)
        });
        let key = stored.key.as_deref().map(UfsKey::new);
        let Some(dir) = stored.dir.map(|dir| *dir) else {
            return Ok(Self::File(FileRecord {
                attributes,
                size: stored.size,
                version,
                key,
                content: stored.content.map(|bits| ContentId::new(bits.into())),
                block_size,
                target: stored.target,
                id: stored.id.map(FileId::new),
                maybe_link: stored.maybe_link,
                recorded_etag: stored.recorded_etag,
                last_modified,
                headers: PackedHeaders {
                    code: stored.headers_code,
                    rest: stored.headers_rest,
                },
                parent: stored.file_parent.map(|parent| Parent {
                    dir: InodeId::new(parent),
                    name: stored.file_name,
                }),
            }));
        };
        let name = dir.name;
        Ok(Self::Dir(DirRecord {
            attributes,
            children: dir.children,
            time_unknown: dir.time_unknown,
            loaded: if dir.loaded {
                Loaded::Complete
            } else {
                dir.loaded_below.map_or(Loaded::None, Loaded::Below)
            },
            listed_since: LogIndex::new(dir.listed_since),
            origin: dir.origin.as_deref().map(UfsKey::new),
            marker: version.map(|version| Marker { version, key }),
            mount: dir.mount.map(MountId::new),
            child_totals: ChildTotals {
                directories: dir.child_directories,
                bytes: dir.child_bytes,
            },
            parent: dir.parent.map(|parent| Parent {
                dir: InodeId::new(parent),
                name,
            }),
        }))
    }
}

impl From<&DirRecord> for StoredDir {
    fn from(dir: &DirRecord) -> Self {
        let parent = dir.parent.as_ref();
        Self {
            children: dir.children,
            time_unknown: dir.time_unknown,
            child_directories: dir.child_totals.directories,
            child_bytes: dir.child_totals.bytes,
            loaded: dir.loaded == Loaded::Complete,
            loaded_below: match &dir.loaded {
                Loaded::Below(bound) => Some(bound.clone()),
                Loaded::None | Loaded::Complete => None,
            },
            listed_since: dir.listed_since.get(),
            origin: dir.origin.as_ref().map(|key| key.as_str().to_owned()),
            mount: dir.mount.map(MountId::get),
            parent: parent.map(|parent| parent.dir.get()),
            name: parent.map(|parent| parent.name.clone()).unwrap_or_default(),
        }
    }
}
