//! The stored records of directory entries, files and directories.
//!
//! A record holds only what cannot be derived. A file's object key is derived from its path, and
//! its content id from that key and the object version. Each is stored only while it differs from
//! the derived value: the key during a pending rename, and the content id when a writer generated
//! it.

use arustio_types::meta::FileKind;
use arustio_types::meta::status::Persistence;
use arustio_types::{
    BlockSize, ContentId, FileId, InodeId, LogIndex, MountId, ObjectVersion, Timestamp, UfsKey,
};

use super::{Reader, Record, RecordError, Writer};
use crate::error::StateMachineError;

/// A stored directory entry, which maps a name to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DentryRecord {
    /// The inode that the entry refers to.
    pub child: InodeId,
    /// Whether the inode is a file or a directory.
    pub kind: FileKind,
    /// Raft log index of the last change to this directory entry. A store listing that started
    /// earlier must not overwrite the entry (guarantee L2).
    pub changed_at: LogIndex,
}

impl Record for DentryRecord {
    const WHAT: &'static str = "a directory entry";

    fn write(&self, to: &mut Writer) {
        to.byte(match self.kind {
            FileKind::File => 0,
            FileKind::Directory => 1,
        });
        to.varint(self.child.get());
        to.varint(self.changed_at.get());
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        let kind = match from.byte()? {
            0 => FileKind::File,
            1 => FileKind::Directory,
            _ => return Err(RecordError::Range("the kind of a directory entry")),
        };
        Ok(Self {
            kind,
            child: InodeId::new(from.varint()?),
            changed_at: LogIndex::new(from.varint()?),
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
    /// Whether the file's data has been persisted to a store.
    pub persistence: Persistence,
    /// The link target, if the file is a symbolic link.
    pub target: Option<String>,
    /// The file's ID as reported to clients, or `None` if that is the inode number.
    pub id: Option<FileId>,
    /// `true` if the file might be a symbolic link that has not been checked yet. This is set for
    /// small files that are known only from a store listing, because listings do not identify
    /// links.
    pub maybe_link: bool,
}

/// How much of a directory's listing has been loaded from the store into the namespace. Listings
/// are loaded in key order (guarantee L1).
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

/// A directory marker: the object that represents an empty directory in the store (guarantee U2).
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
    /// A store listing that started before this Raft log index must not add entries to this
    /// directory (guarantee L2). It is the index at which the directory was created.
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

/// A pointer from a directory to its entry in its parent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// The parent directory.
    pub dir: InodeId,
    /// The directory's name in its parent.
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

/// A borrowed view of an encoded inode, for scanning many inodes without allocating. Only files
/// borrow their strings; directories are rare enough to be decoded in full.
#[derive(Debug)]
pub enum InodeView<'a> {
    /// A file, borrowed from the encoded bytes.
    File(FileView<'a>),
    /// A fully decoded directory.
    Dir(DirRecord),
}

impl<'a> InodeView<'a> {
    /// Decodes an inode that was read from the engine. A decoding failure is fatal for this
    /// replica.
    pub fn decode_stored(bytes: &'a [u8]) -> Result<Self, StateMachineError> {
        let (what, max_version) = (InodeRecord::WHAT, InodeRecord::VERSION);
        super::decode_all(bytes, max_version, |from, _| Self::read(from))
            .map_err(|error| super::decode_error(what, max_version, error))
    }

    fn read(from: &mut Reader<'a>) -> Result<Self, RecordError> {
        let flags = from.varint()?;
        match flags & bit::DIR {
            0 => read_file(flags, from).map(Self::File),
            _ => read_dir(flags, from).map(Self::Dir),
        }
    }
}

impl From<InodeView<'_>> for InodeRecord {
    fn from(view: InodeView<'_>) -> Self {
        match view {
            InodeView::File(file) => Self::File(file.into()),
            InodeView::Dir(dir) => Self::Dir(dir),
        }
    }
}

/// A [`FileRecord`] that borrows its strings from the encoded bytes.
#[derive(Debug, Clone, Copy)]
pub struct FileView<'a> {
    /// The file's mode, owner, group and timestamps.
    pub attributes: AttributesView<'a>,
    /// The file's size in bytes.
    pub size: u64,
    /// The version of the object that holds the file's data, or `None` if the data is not in a
    /// store.
    pub version: Option<VersionView<'a>>,
    /// The key of the object that holds the file's data, if it cannot be derived from the path.
    pub key: Option<&'a str>,
    /// The content id (under which this version's blocks are cached), if it differs from the one
    /// derived from the object's key and version.
    pub content: Option<ContentId>,
    /// The block size of the content, if its writer chose one.
    pub block_size: Option<BlockSize>,
    /// Whether the file's data has been persisted to a store.
    pub persistence: Persistence,
    /// The link target, if the file is a symbolic link.
    pub target: Option<&'a str>,
    /// The file's ID as reported to clients, or `None` if that is the inode number.
    pub id: Option<FileId>,
    /// `true` if the file might be a symbolic link that has not been checked yet. This is set for
    /// small files that are known only from a store listing, because listings do not identify
    /// links.
    pub maybe_link: bool,
}

impl From<FileView<'_>> for FileRecord {
    fn from(view: FileView<'_>) -> Self {
        Self {
            attributes: view.attributes.into(),
            size: view.size,
            version: view.version.map(ObjectVersion::from),
            key: view.key.map(UfsKey::new),
            content: view.content,
            block_size: view.block_size,
            persistence: view.persistence,
            target: view.target.map(str::to_owned),
            id: view.id,
            maybe_link: view.maybe_link,
        }
    }
}

/// [`Attributes`] with strings borrowed from the encoded bytes.
#[derive(Debug, Clone, Copy)]
pub struct AttributesView<'a> {
    /// The POSIX permission bits.
    pub mode: u32,
    /// The owner's user name, or empty if unknown.
    pub owner: &'a str,
    /// The group name, or empty if unknown.
    pub group: &'a str,
    /// The time of the last change to the contents (mtime).
    pub modified: Timestamp,
    /// The ctime. Stored only if it differs from `modified`.
    pub changed: Timestamp,
}

impl From<AttributesView<'_>> for Attributes {
    fn from(view: AttributesView<'_>) -> Self {
        Self {
            mode: view.mode,
            owner: view.owner.to_owned(),
            group: view.group.to_owned(),
            modified: view.modified,
            changed: view.changed,
        }
    }
}

impl<'a> From<&'a Attributes> for AttributesView<'a> {
    fn from(attributes: &'a Attributes) -> Self {
        Self {
            mode: attributes.mode,
            owner: &attributes.owner,
            group: &attributes.group,
            modified: attributes.modified,
            changed: attributes.changed,
        }
    }
}

/// An [`ObjectVersion`] that borrows its strings from the encoded bytes.
#[derive(Debug, Clone, Copy)]
pub struct VersionView<'a> {
    /// The token that identifies the object's contents, such as its ETag.
    pub identity: &'a str,
    /// The store's version id for the object, if it has one.
    pub version_id: Option<&'a str>,
}

impl From<VersionView<'_>> for ObjectVersion {
    fn from(view: VersionView<'_>) -> Self {
        Self {
            version_id: view.version_id.map(str::to_owned),
            ..Self::new(view.identity)
        }
    }
}

const DEFAULT_FILE_MODE: u32 = 0o644;
const DEFAULT_DIR_MODE: u32 = 0o755;

mod bit {
    pub(super) const DIR: u64 = 1;
    pub(super) const MODE: u64 = 1 << 1;
    pub(super) const OWNER: u64 = 1 << 2;
    pub(super) const GROUP: u64 = 1 << 3;
    pub(super) const CHANGED: u64 = 1 << 10;
    // Flags of file records.
    pub(super) const VERSION: u64 = 1 << 4;
    pub(super) const KEY: u64 = 1 << 5;
    pub(super) const CONTENT: u64 = 1 << 6;
    pub(super) const BLOCK_SIZE: u64 = 1 << 7;
    pub(super) const UNPERSISTED: u64 = 1 << 8;
    pub(super) const TARGET: u64 = 1 << 9;
    pub(super) const ID: u64 = 1 << 11;
    pub(super) const MAYBE_LINK: u64 = 1 << 12;
    // Flags of directory records.
    pub(super) const LOADED: u64 = 1 << 4;
    pub(super) const BELOW: u64 = 1 << 5;
    pub(super) const ORIGIN: u64 = 1 << 6;
    pub(super) const MARKER: u64 = 1 << 7;
    pub(super) const MOUNT: u64 = 1 << 8;
    pub(super) const COUNTED: u64 = 1 << 9;
    pub(super) const PARENT: u64 = 1 << 11;
}

impl Record for InodeRecord {
    const WHAT: &'static str = "an inode";
    const VERSION: u8 = 4;

    /// Returns the oldest format version that can represent this inode. Format 2 added child totals
    /// to directories, and format 3 added symbolic links. Format 4 added the ctime, file ids,
    /// `maybe_link` and parent pointers.
    fn version(&self) -> u8 {
        match self {
            _ if self.attributes().changed != self.attributes().modified => 4,
            Self::File(file) if file.id.is_some() || file.maybe_link => 4,
            Self::Dir(dir) if dir.parent.is_some() => 4,
            Self::File(file) if file.target.is_some() => 3,
            Self::Dir(_) => 2,
            Self::File(_) => 1,
        }
    }

    fn write(&self, to: &mut Writer) {
        match self {
            Self::File(file) => write_file(file, to),
            Self::Dir(dir) => write_dir(dir, to),
        }
    }

    fn read(from: &mut Reader<'_>, _version: u8) -> Result<Self, RecordError> {
        InodeView::read(from).map(Self::from)
    }
}

fn flag_if(condition: bool, flag: u64) -> u64 {
    if condition { flag } else { 0 }
}

fn attribute_flags(attributes: &Attributes, default_mode: u32) -> u64 {
    flag_if(attributes.mode != default_mode, bit::MODE)
        | flag_if(!attributes.owner.is_empty(), bit::OWNER)
        | flag_if(!attributes.group.is_empty(), bit::GROUP)
        | flag_if(attributes.changed != attributes.modified, bit::CHANGED)
}

fn write_attributes(attributes: &Attributes, flags: u64, to: &mut Writer) {
    to.signed(attributes.modified.millis());
    if flags & bit::CHANGED != 0 {
        let changed = attributes.changed.millis();
        to.signed(changed.wrapping_sub(attributes.modified.millis()));
    }
    if flags & bit::MODE != 0 {
        to.varint(u64::from(attributes.mode));
    }
    if flags & bit::OWNER != 0 {
        to.text(&attributes.owner);
    }
    if flags & bit::GROUP != 0 {
        to.text(&attributes.group);
    }
}

fn read_attributes<'a>(
    flags: u64,
    default_mode: u32,
    from: &mut Reader<'a>,
) -> Result<AttributesView<'a>, RecordError> {
    let modified = Timestamp::from_millis(from.signed()?);
    let changed = match flags & bit::CHANGED {
        0 => modified,
        _ => Timestamp::from_millis(modified.millis().wrapping_add(from.signed()?)),
    };
    let mode = match flags & bit::MODE {
        0 => default_mode,
        _ => from.varint32()?,
    };
    let mut name = |flag, what| match flags & flag {
        0 => Ok(""),
        _ => from.text(what),
    };
    Ok(AttributesView {
        modified,
        changed,
        mode,
        owner: name(bit::OWNER, "an owner")?,
        group: name(bit::GROUP, "a group")?,
    })
}

pub(super) fn write_version(to: &mut Writer, version: &ObjectVersion) {
    to.text(version.identity.as_str());
    to.option(version.version_id.as_ref(), |to, id| to.text(id));
}

pub(super) fn read_version(from: &mut Reader<'_>) -> Result<ObjectVersion, RecordError> {
    view_version(from).map(ObjectVersion::from)
}

fn view_version<'a>(from: &mut Reader<'a>) -> Result<VersionView<'a>, RecordError> {
    Ok(VersionView {
        identity: from.text("an object identity")?,
        version_id: from.option(|from| from.text("a version id"))?,
    })
}

fn write_file(file: &FileRecord, to: &mut Writer) {
    let flags = attribute_flags(&file.attributes, DEFAULT_FILE_MODE)
        | flag_if(file.version.is_some(), bit::VERSION)
        | flag_if(file.key.is_some(), bit::KEY)
        | flag_if(file.content.is_some(), bit::CONTENT)
        | flag_if(file.block_size.is_some(), bit::BLOCK_SIZE)
        | flag_if(file.persistence != Persistence::Persisted, bit::UNPERSISTED)
        | flag_if(file.target.is_some(), bit::TARGET)
        | flag_if(file.id.is_some(), bit::ID)
        | flag_if(file.maybe_link, bit::MAYBE_LINK);
    to.varint(flags);
    write_attributes(&file.attributes, flags, to);
    to.varint(file.size);
    if let Some(version) = &file.version {
        write_version(to, version);
    }
    if let Some(key) = &file.key {
        to.text(key.as_str());
    }
    if let Some(content) = file.content {
        to.fixed128(content.get());
    }
    if let Some(size) = file.block_size {
        to.byte(size.log2());
    }
    match file.persistence {
        Persistence::Persisted => {}
        Persistence::ToBePersisted => to.byte(1),
        Persistence::NotPersisted => to.byte(2),
    }
    if let Some(target) = &file.target {
        to.text(target);
    }
    if let Some(id) = file.id {
        to.varint(id.get());
    }
}

fn read_file<'a>(flags: u64, from: &mut Reader<'a>) -> Result<FileView<'a>, RecordError> {
    let has = |flag| flags & flag != 0;
    let attributes = read_attributes(flags, DEFAULT_FILE_MODE, from)?;
    let size = from.varint()?;
    let version = has(bit::VERSION).then(|| view_version(from)).transpose()?;
    let key = has(bit::KEY).then(|| from.text("a key")).transpose()?;
    let content = has(bit::CONTENT).then(|| from.fixed128()).transpose()?;
    let block_size = has(bit::BLOCK_SIZE)
        .then(|| read_block_size(from))
        .transpose()?;
    let persistence = match has(bit::UNPERSISTED).then(|| from.byte()).transpose()? {
        None => Persistence::Persisted,
        Some(1) => Persistence::ToBePersisted,
        Some(2) => Persistence::NotPersisted,
        Some(_) => return Err(RecordError::Range("a persistence state")),
    };
    let target = has(bit::TARGET)
        .then(|| from.text("a link target"))
        .transpose()?;
    let id = has(bit::ID).then(|| from.varint()).transpose()?;
    Ok(FileView {
        attributes,
        size,
        version,
        key,
        content: content.map(ContentId::new),
        block_size,
        persistence,
        target,
        id: id.map(FileId::new),
        maybe_link: has(bit::MAYBE_LINK),
    })
}

pub(super) fn read_block_size(from: &mut Reader<'_>) -> Result<BlockSize, RecordError> {
    BlockSize::from_log2(from.byte()?).ok_or(RecordError::Range("a block size"))
}

fn write_dir(dir: &DirRecord, to: &mut Writer) {
    let flags = bit::DIR
        | attribute_flags(&dir.attributes, DEFAULT_DIR_MODE)
        | flag_if(dir.loaded == Loaded::Complete, bit::LOADED)
        | flag_if(matches!(dir.loaded, Loaded::Below(_)), bit::BELOW)
        | flag_if(dir.origin.is_some(), bit::ORIGIN)
        | flag_if(dir.marker.is_some(), bit::MARKER)
        | flag_if(dir.mount.is_some(), bit::MOUNT)
        | bit::COUNTED
        | flag_if(dir.parent.is_some(), bit::PARENT);
    to.varint(flags);
    write_attributes(&dir.attributes, flags, to);
    to.varint(dir.children);
    to.varint(dir.listed_since.get());
    if let Loaded::Below(bound) = &dir.loaded {
        to.text(bound);
    }
    if let Some(origin) = &dir.origin {
        to.text(origin.as_str());
    }
    if let Some(marker) = &dir.marker {
        write_version(to, &marker.version);
        to.option(marker.key.as_ref(), |to, key| to.text(key.as_str()));
    }
    if let Some(mount) = dir.mount {
        to.varint(mount.get());
    }
    to.varint(dir.child_totals.directories);
    to.varint(dir.child_totals.bytes);
    if let Some(parent) = &dir.parent {
        to.varint(parent.dir.get());
        to.text(&parent.name);
    }
}

fn read_dir(flags: u64, from: &mut Reader<'_>) -> Result<DirRecord, RecordError> {
    let has = |flag| flags & flag != 0;
    let attributes = read_attributes(flags, DEFAULT_DIR_MODE, from)?;
    let children = from.varint()?;
    let listed_since = LogIndex::new(from.varint()?);
    let loaded = match (has(bit::LOADED), has(bit::BELOW)) {
        (true, _) => Loaded::Complete,
        (false, true) => Loaded::Below(from.text("a listing bound")?.to_owned()),
        (false, false) => Loaded::None,
    };
    let origin = has(bit::ORIGIN)
        .then(|| from.text("an origin prefix"))
        .transpose()?;
    let marker = has(bit::MARKER).then(|| read_marker(from)).transpose()?;
    let mount = has(bit::MOUNT).then(|| from.varint()).transpose()?;
    let child_totals = read_child_totals(from)?;
    let parent = has(bit::PARENT).then(|| read_parent(from)).transpose()?;
    Ok(DirRecord {
        attributes: attributes.into(),
        children,
        loaded,
        listed_since,
        origin: origin.map(UfsKey::new),
        marker,
        mount: mount.map(MountId::new),
        child_totals,
        parent,
    })
}

fn read_parent(from: &mut Reader<'_>) -> Result<Parent, RecordError> {
    Ok(Parent {
        dir: InodeId::new(from.varint()?),
        name: from.text("a directory's name")?.to_owned(),
    })
}

fn read_child_totals(from: &mut Reader<'_>) -> Result<ChildTotals, RecordError> {
    Ok(ChildTotals {
        directories: from.varint()?,
        bytes: from.varint()?,
    })
}

fn read_marker(from: &mut Reader<'_>) -> Result<Marker, RecordError> {
    Ok(Marker {
        version: read_version(from)?,
        key: from.option(|from| from.text("a marker's key").map(UfsKey::new))?,
    })
}
