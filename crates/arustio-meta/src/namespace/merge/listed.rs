//! What a store listing shows for each name, and how that fills in a file's record.

use std::collections::BTreeMap;
use std::sync::Arc;

use arustio_types::meta::FileKind;
use arustio_types::meta::merge::{KeyRange, MergeEntry, MergeKind};
use arustio_types::path::{MAX_TARGET, name_fault};
use arustio_types::{FsPath, ObjectHeaders, ObjectVersion, Timestamp};

use crate::engine::record::{Attributes, FileRecord, PackedHeaders};
use crate::namespace::inode::{self, child_key};
use crate::namespace::resolve;
use crate::namespace::txn::Read;

/// What a listing shows for one name. A store can have both a file and a directory with the same
/// name.
#[derive(Debug, Clone, Default)]
pub(super) struct ListedEntry {
    pub(super) file: Option<ListedFile>,
    /// `Some` if the name was listed as a directory. The inner value is the version of its marker
    /// (the object that represents the directory), if the listing showed one.
    pub(super) dir: Option<Option<ObjectVersion>>,
    /// Whether the store has no marker for the directory.
    pub(super) marker_deleted: bool,
    /// The permission bits, if the store has those.
    pub(super) mode: Option<u32>,
}

#[derive(Debug, Clone)]
pub(super) struct ListedFile {
    pub(super) mode: Option<u32>,
    pub(super) size: u64,
    pub(super) version: ObjectVersion,
    pub(super) modified: Timestamp,
    pub(super) target: Option<String>,
    pub(super) maybe_link: bool,
    pub(super) headers: Option<Arc<ObjectHeaders>>,
}

impl ListedFile {
    pub(super) fn record(self, attributes: Attributes) -> FileRecord {
        FileRecord {
            target: self.target,
            maybe_link: self.maybe_link,
            headers: PackedHeaders::new(self.headers.as_deref()),
            ..inode::persisted_file(attributes, self.size, self.version)
        }
    }

    /// Copies the link target and the headers to `file`, which has the same version, where `file`
    /// lacks them. Returns `true` if that changed `file`.
    pub(super) fn fill_unknown(&self, file: &mut FileRecord) -> bool {
        let resolves_link = file.maybe_link && !self.maybe_link;
        if resolves_link {
            file.target.clone_from(&self.target);
            file.maybe_link = false;
        }
        let resolves_headers = !file.headers.is_known() && self.headers.is_some();
        if resolves_headers {
            file.headers = PackedHeaders::new(self.headers.as_deref());
        }
        resolves_link || resolves_headers
    }

    /// Copies the checksum, or its absence, to `file`, which has the same version, if its headers
    /// come from a response that cannot show it. Returns `true` if that changed `file`.
    pub(super) fn fill_checksum(&self, file: &mut FileRecord) -> Read<bool> {
        let found = self.headers.as_ref().map(|headers| &headers.storage);
        if let Some(found) = found.filter(|found| !found.checksum_unknown)
            && let Some(mut known) = inode::headers_of(file)?
            && known.storage.checksum_unknown
        {
            known.storage.checksum_unknown = false;
            known.storage.checksum = found.checksum.clone().or(known.storage.checksum);
            file.headers = PackedHeaders::new(Some(&known));
            return Ok(true);
        }
        Ok(false)
    }
}

pub(super) fn entry_key(entry: &MergeEntry) -> String {
    let kind = match entry.kind {
        MergeKind::File { .. } => FileKind::File,
        MergeKind::Directory { .. } => FileKind::Directory,
    };
    child_key(&entry.name, kind)
}

/// Groups the listed entries in `range` by name, because a file and a directory with the same name
/// have different keys. An immutable store has no links or headers, so its files need no `HEAD`.
pub(super) fn group_by_name(
    dir: &FsPath,
    entries: &[MergeEntry],
    range: &KeyRange,
    is_immutable: bool,
) -> BTreeMap<String, ListedEntry> {
    let mut found: BTreeMap<String, ListedEntry> = BTreeMap::new();
    for entry in entries {
        // Skip keys that are not valid paths. The client is responsible for reporting them.
        let is_invalid = name_fault(&entry.name).is_some() || !resolve::has_path(dir, &entry.name);
        if is_invalid || !range.contains(&entry_key(entry)) {
            continue;
        }
        let slot = found.entry(entry.name.clone()).or_default();
        slot.mode = entry.mode;
        match &entry.kind {
            MergeKind::File {
                size,
                version,
                modified,
                write_id: _,
                target,
                listed,
                headers,
            } => {
                let fits_link = (1..=MAX_TARGET as u64).contains(size);
                slot.file = Some(ListedFile {
                    mode: entry.mode,
                    size: *size,
                    version: version.clone(),
                    modified: *modified,
                    target: target.clone(),
                    maybe_link: *listed && fits_link && target.is_none() && !is_immutable,
                    headers: headers.clone().or_else(|| is_immutable.then(Arc::default)),
                });
            }
            MergeKind::Directory {
                marker,
                marker_deleted,
                ..
            } => {
                slot.dir = Some(marker.clone());
                slot.marker_deleted = *marker_deleted;
            }
        }
    }
    found
}
