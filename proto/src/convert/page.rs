//! Encodings of directory listing pages: a compact packed format, and a plain format with a full
//! status per entry for older clients.
//!
//! # Packed entries, formats 1 to 3
//!
//! Entries are concatenated in name order. Integers are protobuf varints, zigzag-encoded if signed.
//! Strings are length-prefixed UTF-8. Each entry consists of:
//!
//! 1. Its [`flag`]s.
//! 2. Its name.
//! 3. Its inode number, the log index of its last change, and its mtime, each as a delta from the
//!    previous entry (or from 0 for the first entry).
//! 4. The optional fields selected by its flags, in the order of the flag values.
//!
//! Omitted fields have defaults. The size is 0, and the mode is 0644 for files or 0755 for
//! directories. The owner, group and last sync time are those of the previous entry (initially
//! none). The mount and block size are the directory's. The object key is derived from the name,
//! the file ID equals the inode number, and the ctime equals the mtime.
//!
//! A page uses the oldest format that can hold it. Format 2 added symbolic links; format 3 added
//! file IDs, ctimes and `maybe_link`.
//!
//! The input is untrusted: every length is checked against the available bytes before memory is
//! allocated.

use arustio_types::content::{MAX_IDENTITY, MAX_KEY};
use arustio_types::meta::entries::{Entries, Entry, EntrySource, SharedEntryFields};
use arustio_types::meta::query::Page;
use arustio_types::meta::status::{Content, Derivation, FileKind, Persistence};
use arustio_types::path::{MAX_TARGET, check_target};
use arustio_types::{
    BlockSize, ContentId, FileId, Incarnation, InodeId, LogIndex, MountId, Timestamp, UfsKey,
};
use prost::bytes::Buf;
use prost::encoding::{decode_varint, encode_varint};

use super::ConvertError;
use super::field::{MAX_LIST_LEN, MAX_TEXT_LEN, check_length, key, list, message, optional_text};
use crate::meta::v1 as wire;

/// The newest version of the packed format (the compact encoding of a directory listing page) that
/// this release can read and write.
pub const PACKED_FORMAT: u32 = 3;
/// Version 2 of the compact encoding of a directory listing page. It is used for pages that contain
/// symbolic links but need none of the version 3 fields: file IDs, ctimes and `maybe_link`.
const FORMAT_WITH_LINKS: u32 = 2;
/// Version 1 of the compact encoding of a directory listing page. It is used for pages that contain
/// no symbolic links and need none of the version 3 fields: file IDs, ctimes and `maybe_link`.
const FORMAT_WITHOUT_LINKS: u32 = 1;

/// Estimated size in bytes of one directory entry in the packed encoding, used to preallocate the
/// output buffer.
const TYPICAL_ENTRY_BYTES: usize = 72;
/// Minimum size in bytes of one directory entry in the packed encoding: its flags, its name, and
/// the deltas of its inode number, log index and mtime.
const MIN_ENTRY_BYTES: usize = 6;

const FIELD: &str = "page.entries";
const FILE_MODE: u32 = 0o644;
const DIR_MODE: u32 = 0o755;

/// The flag bits that start each directory entry in the packed encoding of a listing page. The
/// common ones fit in a one-byte varint.
mod flag {
    pub(super) const DIRECTORY: u64 = 1;
    /// Flag of an encoded directory entry: the file size follows, as a varint.
    pub(super) const SIZE: u64 = 1 << 1;
    /// Flag of an encoded directory entry: it has an object in the store, whose version string
    /// (such as an ETag) follows.
    pub(super) const SOURCE: u64 = 1 << 2;
    /// Flag of an encoded directory entry: its content ID (cache ID) is not encoded, because it is
    /// derived from the object's key and version.
    pub(super) const DERIVED: u64 = 1 << 3;
    pub(super) const LOADED: u64 = 1 << 4;
    /// Flag of an encoded directory entry: the owner's name follows, as a string.
    pub(super) const OWNER: u64 = 1 << 5;
    /// Flag of an encoded directory entry: the group's name follows, as a string.
    pub(super) const GROUP: u64 = 1 << 6;
    /// Flag of an encoded directory entry: the permission bits follow, as a varint.
    pub(super) const MODE: u64 = 1 << 7;
    /// Flag of an encoded directory entry: the key of its object in the store follows, as a string.
    pub(super) const KEY: u64 = 1 << 8;
    /// Flag of an encoded directory entry: the store's version ID of its object follows, as a
    /// string.
    pub(super) const VERSION_ID: u64 = 1 << 9;
    /// Flag of an encoded directory entry: an explicit content ID (cache ID) follows, as 16
    /// big-endian bytes.
    pub(super) const NAMED: u64 = 1 << 10;
    /// Flag of an encoded directory entry: the base-2 logarithm of the block size follows, as a
    /// varint.
    pub(super) const BLOCK_SIZE: u64 = 1 << 11;
    pub(super) const TO_BE_PERSISTED: u64 = 1 << 12;
    pub(super) const NOT_PERSISTED: u64 = 1 << 13;
    /// Flag of an encoded directory entry: its mount differs from the listed directory's. The mount
    /// ID follows as a varint if `IN_MOUNT` is also set.
    pub(super) const OTHER_MOUNT: u64 = 1 << 14;
    pub(super) const IN_MOUNT: u64 = 1 << 15;
    pub(super) const MOUNT_POINT: u64 = 1 << 16;
    /// Flag of an encoded directory entry: the time of its last check against the store differs
    /// from the previous entry's. The time follows as a signed varint if `CHECKED` is also set.
    pub(super) const OTHER_CHECK: u64 = 1 << 17;
    pub(super) const CHECKED: u64 = 1 << 18;
    /// Flag of an encoded directory entry: the symbolic link target follows, as a string.
    pub(super) const TARGET: u64 = 1 << 19;
    pub(super) const MAYBE_LINK: u64 = 1 << 20;
    /// Flag of an encoded directory entry: the ctime minus the mtime follows, in milliseconds, as a
    /// signed varint.
    pub(super) const CHANGED: u64 = 1 << 21;
    /// Flag of an encoded directory entry: the file ID follows, as a varint.
    pub(super) const ID: u64 = 1 << 22;
    /// The lowest flag bit that is not assigned. An encoded directory entry with this or a higher
    /// bit is rejected.
    pub(super) const FIRST_UNUSED: u64 = 1 << 23;
}

impl From<&Page> for wire::PackedPage {
    fn from(page: &Page) -> Self {
        let shared = page.entries.shared();
        Self {
            format: packed_format(page),
            dir: Some((&page.dir).into()),
            next: page.next.clone(),
            position: page.position.get(),
            prefix: shared.prefix().as_str().to_owned(),
            derivation: shared.derivation().map(|derivation| wire::Derivation {
                incarnation: derivation.incarnation.get(),
                generation: derivation.generation,
            }),
            count: u32::try_from(page.entries.len()).unwrap_or(u32::MAX),
            entries: pack(&page.entries).into(),
        }
    }
}

impl TryFrom<wire::PackedPage> for Page {
    type Error = ConvertError;
    fn try_from(page: wire::PackedPage) -> Result<Self, ConvertError> {
        let dir = message(page.dir, "page.dir")?;
        let derivation = page.derivation.map(|derivation| Derivation {
            incarnation: Incarnation::new(derivation.incarnation),
            generation: derivation.generation,
        });
        let shared = SharedEntryFields::new(&dir, key(&page.prefix, "page.prefix")?, derivation);
        let count = usize::try_from(page.count).unwrap_or(usize::MAX);
        check_length(count, page.entries.len() / MIN_ENTRY_BYTES, FIELD)?;
        Ok(Self {
            entries: unpack(shared, count, &page.entries)?,
            next: optional_text(page.next, "page.next")?,
            position: LogIndex::new(page.position),
            dir,
        })
    }
}

/// Returns the oldest version of the compact listing encoding that can represent `page`. A client
/// that does not support this version gets a [`plain_page`] instead.
pub fn packed_format(page: &Page) -> u32 {
    let format = |entry: Entry<'_>| match (format_3_flags(&entry), entry.target) {
        (0, None) => FORMAT_WITHOUT_LINKS,
        (0, Some(_)) => FORMAT_WITH_LINKS,
        _ => PACKED_FORMAT,
    };
    page.entries
        .iter()
        .map(format)
        .max()
        .unwrap_or(FORMAT_WITHOUT_LINKS)
}

/// Encodes `page` with a full status for each entry, for clients that cannot read its packed form.
pub fn plain_page(page: &Page) -> wire::Page {
    let entries = page.entries.statuses();
    wire::Page {
        dir: Some((&page.dir).into()),
        entries: entries.map(|status| (&status).into()).collect(),
        next: page.next.clone(),
        position: page.position.get(),
    }
}

impl TryFrom<wire::Page> for Page {
    type Error = ConvertError;
    fn try_from(page: wire::Page) -> Result<Self, ConvertError> {
        let dir = message(page.dir, "page.dir")?;
        let statuses: Vec<_> = list(page.entries, MAX_LIST_LEN, FIELD)?;
        let shared = SharedEntryFields::new(&dir, UfsKey::default(), None);
        let entries = Entries::from_statuses(shared, &statuses);
        Ok(Self {
            entries: entries.map_err(|source| ConvertError::Path {
                field: FIELD,
                source,
            })?,
            next: optional_text(page.next, "page.next")?,
            position: LogIndex::new(page.position),
            dir,
        })
    }
}

/// The fields of the previous directory entry in a listing page, which are the base for the next
/// entry's deltas and defaults.
#[derive(Debug, Default)]
struct PreviousEntry<'a> {
    inode: u64,
    changed_at: u64,
    modified: i64,
    owner: &'a str,
    group: &'a str,
    checked_at: Option<Timestamp>,
}

impl<'a> PreviousEntry<'a> {
    fn of(entry: &Entry<'a>) -> Self {
        Self {
            inode: entry.inode.get(),
            changed_at: entry.changed_at.get(),
            modified: entry.modified.millis(),
            owner: entry.owner,
            group: entry.group,
            checked_at: entry.checked_at,
        }
    }
}

fn default_mode(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => FILE_MODE,
        FileKind::Directory => DIR_MODE,
    }
}

fn pack(entries: &Entries) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(entries.len() * TYPICAL_ENTRY_BYTES);
    let mut previous = PreviousEntry::default();
    for entry in entries.iter() {
        let content = match entry.content {
            Content::Derived(derived_from)
                if Some(derived_from) != entries.shared().derivation() =>
            {
                let named = entries.status(&entry).content_id();
                named.map_or(Content::None, Content::Explicit)
            }
            other => other,
        };
        let entry = Entry { content, ..entry };
        pack_entry(&mut buffer, &entry, &previous, entries.shared());
        previous = PreviousEntry::of(&entry);
    }
    buffer
}

fn pack_entry(
    buffer: &mut Vec<u8>,
    entry: &Entry<'_>,
    previous: &PreviousEntry<'_>,
    shared: &SharedEntryFields,
) {
    let flags = flags(entry, previous, shared);
    let has = |flag| flags & flag != 0;
    put_varint(buffer, flags);
    put_text(buffer, entry.name);
    put_signed(
        buffer,
        entry.inode.get().wrapping_sub(previous.inode) as i64,
    );
    let changed_at = entry.changed_at.get();
    put_signed(buffer, changed_at.wrapping_sub(previous.changed_at) as i64);
    put_signed(
        buffer,
        entry.modified.millis().wrapping_sub(previous.modified),
    );
    if has(flag::SIZE) {
        put_varint(buffer, entry.size);
    }
    if let Some(source) = entry.source {
        put_text(buffer, source.identity);
    }
    if has(flag::OWNER) {
        put_text(buffer, entry.owner);
    }
    if has(flag::GROUP) {
        put_text(buffer, entry.group);
    }
    if has(flag::MODE) {
        put_varint(buffer, entry.mode.into());
    }
    if flags >= flag::KEY {
        pack_rare(buffer, entry, flags);
    }
}

fn pack_rare(buffer: &mut Vec<u8>, entry: &Entry<'_>, flags: u64) {
    let has = |flag| flags & flag != 0;
    if let Some(key) = entry.source.and_then(|source| source.key) {
        put_text(buffer, key);
    }
    if let Some(id) = entry.source.and_then(|source| source.version_id) {
        put_text(buffer, id);
    }
    if let Content::Explicit(content) = entry.content {
        buffer.extend_from_slice(&content.get().to_be_bytes());
    }
    if has(flag::BLOCK_SIZE) {
        encode_varint(entry.block_size.log2().into(), buffer);
    }
    if let Some(mount) = entry.mount.filter(|_| has(flag::OTHER_MOUNT)) {
        encode_varint(mount.get(), buffer);
    }
    if let Some(at) = entry.checked_at.filter(|_| has(flag::OTHER_CHECK)) {
        put_signed(buffer, at.millis());
    }
    if let Some(target) = entry.target {
        put_text(buffer, target);
    }
    if has(flag::CHANGED) {
        put_signed(
            buffer,
            entry.changed.millis().wrapping_sub(entry.modified.millis()),
        );
    }
    if has(flag::ID) {
        put_varint(buffer, entry.id.get());
    }
}

fn flags(entry: &Entry<'_>, previous: &PreviousEntry<'_>, shared: &SharedEntryFields) -> u64 {
    let when = |condition, flag| if condition { flag } else { 0 };
    let other_mount = entry.mount != shared.mount();
    let other_check = entry.checked_at != previous.checked_at;
    when(entry.kind == FileKind::Directory, flag::DIRECTORY)
        | when(entry.size != 0, flag::SIZE)
        | when(entry.source.is_some(), flag::SOURCE)
        | when(matches!(entry.content, Content::Derived(_)), flag::DERIVED)
        | when(entry.loaded, flag::LOADED)
        | when(entry.owner != previous.owner, flag::OWNER)
        | when(entry.group != previous.group, flag::GROUP)
        | when(entry.mode != default_mode(entry.kind), flag::MODE)
        | when(entry.source.is_some_and(|s| s.key.is_some()), flag::KEY)
        | when(
            entry.source.is_some_and(|s| s.version_id.is_some()),
            flag::VERSION_ID,
        )
        | when(matches!(entry.content, Content::Explicit(_)), flag::NAMED)
        | when(entry.block_size != shared.block_size(), flag::BLOCK_SIZE)
        | match entry.persistence {
            Persistence::Persisted => 0,
            Persistence::ToBePersisted => flag::TO_BE_PERSISTED,
            Persistence::NotPersisted => flag::NOT_PERSISTED,
        }
        | when(other_mount, flag::OTHER_MOUNT)
        | when(other_mount && entry.mount.is_some(), flag::IN_MOUNT)
        | when(entry.mount_point, flag::MOUNT_POINT)
        | when(other_check, flag::OTHER_CHECK)
        | when(other_check && entry.checked_at.is_some(), flag::CHECKED)
        | when(entry.target.is_some(), flag::TARGET)
        | format_3_flags(entry)
}

fn format_3_flags(entry: &Entry<'_>) -> u64 {
    let when = |condition, flag| if condition { flag } else { 0 };
    when(entry.maybe_link, flag::MAYBE_LINK)
        | when(entry.changed != entry.modified, flag::CHANGED)
        | when(entry.id != entry.inode.into(), flag::ID)
}

/// Appends a varint, with fast paths for the common one- and two-byte values.
fn put_varint(buffer: &mut Vec<u8>, value: u64) {
    match value {
        0..0x80 => buffer.push(value as u8),
        0x80..0x4000 => buffer.extend_from_slice(&[value as u8 | 0x80, (value >> 7) as u8]),
        _ => encode_varint(value, buffer),
    }
}

fn put_text(buffer: &mut Vec<u8>, text: &str) {
    put_varint(buffer, text.len() as u64);
    buffer.extend_from_slice(text.as_bytes());
}

fn put_signed(buffer: &mut Vec<u8>, value: i64) {
    put_varint(buffer, ((value << 1) ^ (value >> 63)) as u64);
}

fn unpack(
    shared: SharedEntryFields,
    count: usize,
    mut bytes: &[u8],
) -> Result<Entries, ConvertError> {
    let mut entries = Entries::with_capacity(shared, count);
    let mut previous = PreviousEntry::default();
    for index in 0..count {
        let failed = |reason: String| ConvertError::Packed {
            field: FIELD,
            entry: index,
            reason,
        };
        let entry = unpack_entry(&mut bytes, &previous, entries.shared());
        let entry = entry.map_err(|reason| failed(reason.to_owned()))?;
        let pushed = entries.push(&entry);
        pushed.map_err(|error| failed(error.to_string()))?;
        previous = PreviousEntry::of(&entry);
    }
    if bytes.is_empty() {
        Ok(entries)
    } else {
        Err(ConvertError::Packed {
            field: FIELD,
            entry: count,
            reason: "unexpected bytes after the last entry".to_owned(),
        })
    }
}

/// A decoded value, or a description of why decoding failed.
type DecodeResult<T> = Result<T, &'static str>;

fn unpack_entry<'a>(
    input: &mut &'a [u8],
    previous: &PreviousEntry<'a>,
    shared: &SharedEntryFields,
) -> DecodeResult<Entry<'a>> {
    let flags = take_varint(input)?;
    if flags >= flag::FIRST_UNUSED {
        return Err("the entry has a flag that this release does not support");
    }
    let has = |flag| flags & flag != 0;
    let kind = if has(flag::DIRECTORY) {
        FileKind::Directory
    } else {
        FileKind::File
    };
    let name = take_text(input, MAX_TEXT_LEN)?;
    let inode = InodeId::new(previous.inode.wrapping_add(take_signed(input)? as u64));
    let changed_at = LogIndex::new(previous.changed_at.wrapping_add(take_signed(input)? as u64));
    let modified = Timestamp::from_millis(previous.modified.wrapping_add(take_signed(input)?));
    let mut entry = Entry {
        name,
        inode,
        changed_at,
        modified,
        id: inode.into(),
        changed: modified,
        maybe_link: has(flag::MAYBE_LINK),
        kind,
        size: take_if(has(flag::SIZE), 0, || take_varint(input))?,
        source: take_source(input, has(flag::SOURCE))?,
        owner: take_if(has(flag::OWNER), previous.owner, || {
            take_text(input, MAX_TEXT_LEN)
        })?,
        group: take_if(has(flag::GROUP), previous.group, || {
            take_text(input, MAX_TEXT_LEN)
        })?,
        mode: take_if(has(flag::MODE), default_mode(kind), || {
            u32::try_from(take_varint(input)?).map_err(|_| "the mode is out of range")
        })?,
        loaded: has(flag::LOADED),
        mount_point: has(flag::MOUNT_POINT),
        content: take_derived(has(flag::DERIVED), shared)?,
        block_size: shared.block_size(),
        persistence: Persistence::Persisted,
        mount: shared.mount(),
        checked_at: previous.checked_at,
        target: None,
    };
    if flags >= flag::KEY {
        unpack_rare(input, &mut entry, flags)?;
    }
    Ok(entry)
}

fn unpack_rare<'a>(input: &mut &'a [u8], entry: &mut Entry<'a>, flags: u64) -> DecodeResult<()> {
    let has = |flag| flags & flag != 0;
    if has(flag::KEY) || has(flag::VERSION_ID) {
        let source = entry
            .source
            .as_mut()
            .ok_or("the entry has a key or version ID but no source")?;
        source.key = take_some(has(flag::KEY), || take_text(input, MAX_KEY))?;
        source.version_id = take_some(has(flag::VERSION_ID), || take_text(input, MAX_IDENTITY))?;
    }
    if has(flag::NAMED) {
        let (bits, rest) = input
            .split_first_chunk()
            .ok_or("the content ID is truncated")?;
        entry.content = Content::Explicit(ContentId::new(u128::from_be_bytes(*bits)));
        *input = rest;
    }
    if has(flag::BLOCK_SIZE) {
        let log2 = u8::try_from(take_varint(input)?).ok();
        let size = log2.and_then(BlockSize::from_log2);
        entry.block_size = size.ok_or("the block size is invalid")?;
    }
    entry.persistence = match (has(flag::TO_BE_PERSISTED), has(flag::NOT_PERSISTED)) {
        (false, false) => Persistence::Persisted,
        (true, false) => Persistence::ToBePersisted,
        (false, true) => Persistence::NotPersisted,
        (true, true) => return Err("the persistence flags conflict"),
    };
    if has(flag::OTHER_MOUNT) {
        let mount = take_some(has(flag::IN_MOUNT), || take_varint(input))?;
        entry.mount = mount.map(MountId::new);
    }
    if has(flag::OTHER_CHECK) {
        let at = take_some(has(flag::CHECKED), || take_signed(input))?;
        entry.checked_at = at.map(Timestamp::from_millis);
    }
    if has(flag::TARGET) {
        let target = take_text(input, MAX_TARGET)?;
        check_target(target).map_err(|_| "the symbolic link target is invalid")?;
        entry.target = Some(target);
    }
    if has(flag::CHANGED) {
        let millis = entry.modified.millis().wrapping_add(take_signed(input)?);
        entry.changed = Timestamp::from_millis(millis);
    }
    if has(flag::ID) {
        entry.id = FileId::new(take_varint(input)?);
    }
    Ok(())
}

fn take_if<T>(
    present: bool,
    default: T,
    take: impl FnOnce() -> DecodeResult<T>,
) -> DecodeResult<T> {
    if present { take() } else { Ok(default) }
}

fn take_some<T>(present: bool, take: impl FnOnce() -> DecodeResult<T>) -> DecodeResult<Option<T>> {
    present.then(take).transpose()
}

fn take_source<'a>(input: &mut &'a [u8], present: bool) -> DecodeResult<Option<EntrySource<'a>>> {
    take_some(present, || {
        Ok(EntrySource {
            identity: take_text(input, MAX_IDENTITY)?,
            key: None,
            version_id: None,
        })
    })
}

fn take_derived(derived: bool, shared: &SharedEntryFields) -> DecodeResult<Content> {
    take_if(derived, Content::None, || {
        let derivation = shared.derivation();
        let derived_from = derivation
            .ok_or("the content ID is derived, but the page has no derivation parameters")?;
        Ok(Content::Derived(derived_from))
    })
}

fn take_varint(input: &mut &[u8]) -> DecodeResult<u64> {
    // Fast path: most values fit in one byte.
    if let Some((first, rest)) = input.split_first()
        && *first < 0x80
    {
        *input = rest;
        return Ok(u64::from(*first));
    }
    if !input.has_remaining() {
        return Err("the entry is truncated");
    }
    decode_varint(input).map_err(|_| "a varint is invalid")
}

fn take_signed(input: &mut &[u8]) -> DecodeResult<i64> {
    let raw = take_varint(input)?;
    Ok(((raw >> 1) as i64) ^ -((raw & 1) as i64))
}

fn take_text<'a>(input: &mut &'a [u8], limit: usize) -> DecodeResult<&'a str> {
    let length = usize::try_from(take_varint(input)?).unwrap_or(usize::MAX);
    if length > limit {
        return Err("a string is too long");
    }
    let split = input.split_at_checked(length);
    let (text, rest) = split.ok_or("a string is truncated")?;
    *input = rest;
    std::str::from_utf8(text).map_err(|_| "a string is not valid UTF-8")
}
