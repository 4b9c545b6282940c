//! Protobuf conversions for the pages of a directory listing.
//!
//! Each side converts all entries of a page through one `PageEntry` message, so that its strings
//! are allocated once per page instead of once per entry (ADR 0046).

use arustio_types::content::{MAX_IDENTITY, MAX_KEY};
use arustio_types::meta::entries::{Entries, Entry, EntrySource, SharedEntryFields};
use arustio_types::meta::query::{MAX_LIST_ENTRIES, Page};
use arustio_types::meta::status::{Content, Derivation, FileKind, Persistence};
use arustio_types::path::check_target;
use arustio_types::{ContentId, FileId, Incarnation, InodeId, LogIndex, MountId, Timestamp};
use prost::Message as _;

use super::ConvertError;
use super::field::{
    MAX_TEXT_LEN, bits, check_length, enum_from_code, key, limit, message, optional_block_size,
    optional_text, required, wire_limit,
};
use super::status::{PERSISTENCES, persistence_code};
use crate::meta::v1 as wire;

/// Estimated size of one encoded entry in bytes, used to preallocate the output buffer.
const TYPICAL_ENTRY_BYTES: usize = 96;
const DEFAULT_MODE: u32 = 0o644;
const FIELD: &str = "page.entries";

impl From<&Page> for wire::Page {
    fn from(page: &Page) -> Self {
        let shared = page.entries.shared();
        let mut bytes = Vec::with_capacity(page.entries.len() * TYPICAL_ENTRY_BYTES);
        let (mut encoded, mut previous) = (wire::PageEntry::default(), Previous::default());
        for entry in page.entries.iter() {
            encode_entry(&mut encoded, &entry, &page.entries, &mut previous);
            let written = encoded.encode_length_delimited(&mut bytes);
            written.expect("encoding into a Vec cannot fail");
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
        let (mut encoded, mut previous) = (wire::PageEntry::default(), Previous::default());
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

/// Overwrites `to` with `entry`, which is one of `entries`.
fn encode_entry(
    to: &mut wire::PageEntry,
    entry: &Entry<'_>,
    entries: &Entries,
    previous: &mut Previous,
) {
    let shared = entries.shared();
    to.clear();
    to.name.push_str(entry.name);
    to.inode_delta = to_delta(&mut previous.inode, entry.inode.get() as i64);
    to.changed_at_delta = to_delta(&mut previous.changed_at, entry.changed_at.get() as i64);
    to.modified_delta = to_delta(&mut previous.modified, entry.modified.millis());
    to.checked_at_delta = entry
        .checked_at
        .map(|at| to_delta(&mut previous.checked_at, at.millis()));
    to.changed_offset = entry.changed.millis().wrapping_sub(entry.modified.millis());
    to.size = entry.size;
    to.no_source = entry.source.is_none();
    if let Some(source) = entry.source {
        to.identity.push_str(source.identity);
        to.key = source.key.map(str::to_owned);
        to.version_id = source.version_id.map(str::to_owned);
    }
    match entry.content {
        Content::None => {}
        Content::Explicit(content) => to.content = bits(content.get()),
        Content::Derived(from) if Some(from) == shared.derivation() => to.derived = true,
        Content::Derived(_) => {
            let content = entries.status(entry).content_id();
            to.content = content.and_then(|content| bits(content.get()));
        }
    }
    to.mode = (entry.mode != DEFAULT_MODE).then_some(entry.mode);
    to.owner.push_str(entry.owner);
    to.group.push_str(entry.group);
    to.is_dir = entry.kind == FileKind::Directory;
    to.maybe_link = entry.maybe_link;
    to.loaded = entry.loaded;
    if entry.block_size != shared.block_size() {
        to.block_size_log2 = Some(entry.block_size.log2().into());
    }
    if entry.persistence != Persistence::Persisted {
        to.persistence = persistence_code(entry.persistence);
    }
    if entry.mount != shared.mount() {
        (to.other_mount, to.mount) = (true, entry.mount.map(MountId::get));
    }
    to.mount_point = entry.mount_point;
    to.target = entry.target.map(str::to_owned);
    to.id = (entry.id != entry.inode.into()).then_some(entry.id.get());
}

fn decode_entry<'a>(
    from: &'a wire::PageEntry,
    shared: &SharedEntryFields,
    previous: &mut Previous,
) -> Result<Entry<'a>, ConvertError> {
    let (key, version_id) = (from.key.as_deref(), from.version_id.as_deref());
    check_length(from.identity.len(), MAX_IDENTITY, "entry.identity")?;
    check_length(
        version_id.map_or(0, str::len),
        MAX_IDENTITY,
        "entry.version_id",
    )?;
    check_length(key.map_or(0, str::len), MAX_KEY, "entry.key")?;
    check_length(from.owner.len(), MAX_TEXT_LEN, "entry.owner")?;
    check_length(from.group.len(), MAX_TEXT_LEN, "entry.group")?;
    if let Some(target) = &from.target {
        let field = "entry.target";
        check_target(target).map_err(|source| ConvertError::Path { field, source })?;
    }
    let inode = InodeId::new(from_delta(&mut previous.inode, from.inode_delta) as u64);
    let changed_at = from_delta(&mut previous.changed_at, from.changed_at_delta);
    let modified = from_delta(&mut previous.modified, from.modified_delta);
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
        changed: Timestamp::from_millis(modified.wrapping_add(from.changed_offset)),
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
        source: (!from.no_source).then_some(EntrySource {
            key,
            identity: &from.identity,
            version_id,
        }),
        persistence: match from.persistence {
            0 => Persistence::Persisted,
            code => enum_from_code(code, &PERSISTENCES, persistence_code, "entry.persistence")?,
        },
        mount: if from.other_mount {
            from.mount.map(MountId::new)
        } else {
            shared.mount()
        },
        mount_point: from.mount_point,
        loaded: from.loaded,
        changed_at: LogIndex::new(changed_at as u64),
        checked_at: checked_at.map(Timestamp::from_millis),
    })
}
