//! Protobuf conversions for the pages of a directory listing.
//!
//! The server writes each `PageEntry` field by field, because a listing is limited by the server's
//! CPU. The client decodes all entries through one message, so that its strings are allocated once
//! per page instead of once per entry.

use arustio_types::content::{MAX_IDENTITY, MAX_KEY};
use arustio_types::headers::MAX_STORAGE_CLASS_BYTES;
use arustio_types::meta::entries::{Entries, Entry, EntrySource, SharedEntryFields};
use arustio_types::meta::query::{MAX_LIST_ENTRIES, Page};
use arustio_types::meta::status::{Content, Derivation, FileKind};
use arustio_types::path::check_target;
use arustio_types::{ContentId, FileId, Incarnation, InodeId, LogIndex, MountId, Timestamp};
use prost::Message as _;

use super::ConvertError;
use super::field::{
    MAX_TEXT_LEN, bits, check_length, key, limit, message, optional_block_size, optional_text,
    replicas, required, wire_limit,
};
use crate::meta::v1 as wire;

/// Estimated size of one encoded entry in bytes, used to preallocate the output buffer.
const TYPICAL_ENTRY_BYTES: usize = 96;
const DEFAULT_MODE: u32 = 0o644;
const FIELD: &str = "page.entries";

impl From<&Page> for wire::Page {
    fn from(page: &Page) -> Self {
        let shared = page.entries.shared();
        let mut bytes = Vec::with_capacity(page.entries.len() * TYPICAL_ENTRY_BYTES);
        let mut fields = Fields::default();
        let mut previous = Previous::default();
        for entry in page.entries.iter() {
            fields.0.clear();
            encode_entry(&mut fields, &entry, &page.entries, &mut previous);
            put_varint(&mut bytes, fields.0.len() as u64);
            bytes.extend_from_slice(&fields.0);
        }
        Self {
            dir: Some((&page.dir).into()),
            next: page.next.clone(),
            position: page.position.get(),
            prefix: shared.prefix().as_str().to_owned(),
            derivation: shared.derivation().map(|derivation| wire::Derivation {
                incarnation: derivation.incarnation.get(),
                generation: derivation.generation,
            }),
            count: wire_limit(page.entries.len()),
            entries: bytes.into(),
        }
    }
}

impl TryFrom<wire::Page> for Page {
    type Error = ConvertError;
    fn try_from(page: wire::Page) -> Result<Self, ConvertError> {
        let dir = message(page.dir, "page.dir")?;
        let derivation = page.derivation.map(|derivation| Derivation {
            incarnation: Incarnation::new(derivation.incarnation),
            generation: derivation.generation,
        });
        let shared = SharedEntryFields::new(&dir, key(&page.prefix, "page.prefix")?, derivation);
        let count = limit(page.count);
        check_length(count, MAX_LIST_ENTRIES, FIELD)?;
        let mut entries = Entries::with_capacity(shared, count);
        let mut encoded = wire::PageEntry::default();
        let mut previous = Previous::default();
        let mut rest = &page.entries[..];
        for _ in 0..count {
            encoded.clear();
            let merged = encoded.merge_length_delimited(&mut rest);
            merged.map_err(|source| ConvertError::Decode {
                what: FIELD,
                source,
            })?;
            let entry = decode_entry(&encoded, entries.shared(), &mut previous)?;
            entries.push(&entry).map_err(|source| ConvertError::Path {
                field: FIELD,
                source,
            })?;
        }
        check_length(rest.len(), 0, "the data after the last of page.entries")?;
        Ok(Self {
            entries,
            next: optional_text(page.next, "page.next")?,
            position: LogIndex::new(page.position),
            dir,
        })
    }
}

/// The values to which the deltas of the next entry apply.
#[derive(Debug, Default)]
struct Previous {
    inode: i64,
    changed_at: i64,
    modified: i64,
    checked_at: i64,
}

/// Returns the difference between `value` and `previous`, and stores `value` in `previous`.
fn to_delta(previous: &mut i64, value: i64) -> i64 {
    value.wrapping_sub(std::mem::replace(previous, value))
}

/// Adds `delta` to `previous` and returns the sum.
fn from_delta(previous: &mut i64, delta: i64) -> i64 {
    *previous = previous.wrapping_add(delta);
    *previous
}

/// Encoded protobuf fields (<https://protobuf.dev/programming-guides/encoding/>). A value of `None`
/// writes nothing.
#[derive(Debug, Default)]
struct Fields(Vec<u8>);

impl Fields {
    #[inline]
    fn unsigned(&mut self, tag: u64, value: Option<u64>) {
        if let Some(value) = value {
            put_varint(&mut self.0, tag << 3);
            put_varint(&mut self.0, value);
        }
    }

    #[inline]
    fn signed(&mut self, tag: u64, value: Option<i64>) {
        self.unsigned(tag, value.map(|value| (value << 1 ^ value >> 63) as u64));
    }

    #[inline]
    fn flag(&mut self, tag: u64, is_set: bool) {
        self.unsigned(tag, is_set.then_some(1));
    }

    #[inline]
    fn bytes(&mut self, tag: u64, value: Option<impl AsRef<[u8]>>) {
        if let Some(value) = value.as_ref().map(AsRef::as_ref) {
            put_varint(&mut self.0, tag << 3 | 2);
            put_varint(&mut self.0, value.len() as u64);
            self.0.extend_from_slice(value);
        }
    }
}

#[inline]
fn put_varint(to: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        to.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    to.push(value.to_le_bytes()[0]);
}

/// Returns `value`, or `None` if it is the default, which protobuf omits.
fn non_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// Writes `entry`, which is one of `entries`, with the tags of `PageEntry` in `query.proto`.
fn encode_entry(to: &mut Fields, entry: &Entry<'_>, entries: &Entries, previous: &mut Previous) {
    let shared = entries.shared();
    let source = entry.source;
    let inode = entry.inode.get() as i64;
    let changed_at = entry.changed_at.get() as i64;
    let modified = entry.modified.millis();
    to.bytes(1, Some(entry.name));
    to.signed(2, non_default(to_delta(&mut previous.inode, inode)));
    to.signed(
        3,
        non_default(to_delta(&mut previous.changed_at, changed_at)),
    );
    to.signed(4, non_default(to_delta(&mut previous.modified, modified)));
    to.unsigned(5, non_default(entry.size));
    to.bytes(6, source.map(|source| source.identity));
    let content = match entry.content {
        Content::None => None,
        Content::Explicit(content) => Some(content),
        Content::Derived(from) if Some(from) == shared.derivation() => {
            to.flag(7, true);
            None
        }
        Content::Derived(_) => entries.status(entry).content_id(),
    };
    let content = content.and_then(|content| bits(content.get()));
    to.bytes(8, content.map(|content| content.encode_to_vec()));
    to.unsigned(9, (entry.mode != DEFAULT_MODE).then_some(entry.mode.into()));
    to.bytes(10, non_default(entry.owner));
    to.bytes(11, non_default(entry.group));
    let checked_at = entry.checked_at.map(Timestamp::millis);
    to.signed(
        12,
        checked_at.map(|at| to_delta(&mut previous.checked_at, at)),
    );
    to.flag(13, entry.kind == FileKind::Directory);
    to.flag(14, source.is_none());
    to.flag(15, entry.maybe_link);
    to.flag(16, entry.loaded);
    to.bytes(17, source.and_then(|source| source.key));
    to.bytes(18, source.and_then(|source| source.version_id));
    if entry.block_size != shared.block_size() {
        to.unsigned(19, Some(entry.block_size.log2().into()));
    }
    if entry.mount != shared.mount() {
        to.flag(21, true);
        to.unsigned(22, entry.mount.map(MountId::get));
    }
    to.flag(23, entry.mount_point);
    to.bytes(24, entry.target);
    to.unsigned(
        25,
        (entry.id != entry.inode.into()).then_some(entry.id.get()),
    );
    to.signed(
        26,
        non_default(entry.changed.millis().wrapping_sub(modified)),
    );
    to.unsigned(27, entry.replicas.map(u64::from));
    to.flag(35, entry.time_unknown);
    to.bytes(40, source.and_then(|source| source.storage_class));
    to.bytes(50, entry.recorded_etag);
    let last_modified = entry.last_modified.millis();
    to.signed(
        51,
        non_default(last_modified.wrapping_sub(entry.changed.millis())),
    );
}

fn decode_entry<'a>(
    from: &'a wire::PageEntry,
    shared: &SharedEntryFields,
    previous: &mut Previous,
) -> Result<Entry<'a>, ConvertError> {
    let key = from.key.as_deref();
    let version_id = from.version_id.as_deref();
    check_length(from.identity.len(), MAX_IDENTITY, "entry.identity")?;
    check_length(
        version_id.map_or(0, str::len),
        MAX_IDENTITY,
        "entry.version_id",
    )?;
    check_length(key.map_or(0, str::len), MAX_KEY, "entry.key")?;
    let recorded_etag = from.recorded_etag.as_deref();
    check_length(
        recorded_etag.map_or(0, str::len),
        MAX_IDENTITY,
        "entry.recorded_etag",
    )?;
    let storage_class = from.storage_class.as_deref();
    let class_bytes = storage_class.map_or(0, str::len);
    check_length(class_bytes, MAX_STORAGE_CLASS_BYTES, "entry.storage_class")?;
    check_length(from.owner.len(), MAX_TEXT_LEN, "entry.owner")?;
    check_length(from.group.len(), MAX_TEXT_LEN, "entry.group")?;
    if let Some(target) = &from.target {
        let field = "entry.target";
        check_target(target).map_err(|source| ConvertError::Path { field, source })?;
    }
    let inode = InodeId::new(from_delta(&mut previous.inode, from.inode_delta) as u64);
    let changed_at = from_delta(&mut previous.changed_at, from.changed_at_delta);
    let modified = from_delta(&mut previous.modified, from.modified_delta);
    let changed = modified.wrapping_add(from.changed_offset);
    let checked_at = from
        .checked_at_delta
        .map(|delta| from_delta(&mut previous.checked_at, delta));
    Ok(Entry {
        name: &from.name,
        inode,
        kind: if from.is_dir {
            FileKind::Directory
        } else {
            FileKind::File
        },
        size: from.size,
        modified: Timestamp::from_millis(modified),
        id: from.id.map_or(inode.into(), FileId::new),
        changed: Timestamp::from_millis(changed),
        last_modified: Timestamp::from_millis(changed.wrapping_add(from.last_modified_offset)),
        recorded_etag,
        maybe_link: from.maybe_link,
        target: from.target.as_deref(),
        mode: from.mode.unwrap_or(DEFAULT_MODE),
        owner: &from.owner,
        group: &from.group,
        content: match from.content {
            Some(bits) => Content::Explicit(ContentId::new(bits.into())),
            None if from.derived => {
                Content::Derived(required(shared.derivation(), "page.derivation")?)
            }
            None => Content::None,
        },
        block_size: optional_block_size(from.block_size_log2, "entry.block_size")?
            .unwrap_or(shared.block_size()),
        replicas: replicas(from.replicas, "entry.replicas")?,
        source: (!from.no_source).then_some(EntrySource {
            key,
            identity: &from.identity,
            version_id,
            storage_class,
        }),
        mount: if from.other_mount {
            from.mount.map(MountId::new)
        } else {
            shared.mount()
        },
        mount_point: from.mount_point,
        loaded: from.loaded,
        time_unknown: from.time_unknown,
        changed_at: LogIndex::new(changed_at as u64),
        checked_at: checked_at.map(Timestamp::from_millis),
    })
}
