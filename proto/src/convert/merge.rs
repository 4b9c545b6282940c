//! Protobuf conversions for merges, which apply a store listing to the namespace, and for their
//! reports.

use arustio_types::content::WriteId;
use arustio_types::meta::merge::{
    KeyRange, LeafDirectory, MAX_MERGE_ENTRIES, Merge, MergeEntry, MergeKind, MergeReport,
    MergedLookup,
};
use arustio_types::{InodeId, LogIndex, MountId};

use super::ConvertError;
use super::field::{
    MAX_LIST_LEN, MAX_TEXT_LEN, bits, list, messages, optional, optional_text, path, required,
    target, text, texts, timestamp, version,
};
use super::headers::decode_headers;
use crate::meta::v1 as wire;

impl From<&Merge> for wire::Merge {
    fn from(merge: &Merge) -> Self {
        Self {
            dir: merge.dir.as_str().to_owned(),
            dir_inode: merge.dir_inode.get(),
            mount: merge.mount.get(),
            seen: merge.seen.get(),
            range_from: merge.range.from.clone(),
            range_to: merge.range.to.clone(),
            entries: messages(&merge.entries),
            leaves: messages(&merge.leaves),
            restamp: merge.restamp,
            ticket: merge.ticket,
            lookup: merge.lookup.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<wire::Merge> for Merge {
    type Error = ConvertError;
    fn try_from(merge: wire::Merge) -> Result<Self, ConvertError> {
        Ok(Self {
            dir: path(&merge.dir, "merge.dir")?,
            dir_inode: InodeId::new(merge.dir_inode),
            mount: MountId::new(merge.mount),
            seen: LogIndex::new(merge.seen),
            range: KeyRange {
                from: text(merge.range_from, MAX_TEXT_LEN, "merge.range.from")?,
                to: optional_text(merge.range_to, "merge.range.to")?,
            },
            entries: list(merge.entries, MAX_MERGE_ENTRIES, "merge.entries")?,
            leaves: list(merge.leaves, MAX_MERGE_ENTRIES, "merge.leaves")?,
            restamp: merge.restamp,
            ticket: merge.ticket,
            lookup: optional(merge.lookup)?,
        })
    }
}

impl From<&MergedLookup> for wire::MergedLookup {
    fn from(lookup: &MergedLookup) -> Self {
        Self {
            path: lookup.path.as_str().to_owned(),
            ticket: lookup.ticket,
        }
    }
}

impl TryFrom<wire::MergedLookup> for MergedLookup {
    type Error = ConvertError;
    fn try_from(lookup: wire::MergedLookup) -> Result<Self, ConvertError> {
        Ok(Self {
            path: path(&lookup.path, "merge.lookup.path")?,
            ticket: lookup.ticket,
        })
    }
}

impl From<&LeafDirectory> for wire::LeafDirectory {
    fn from(leaf: &LeafDirectory) -> Self {
        Self {
            name: leaf.name.clone(),
            files: messages(&leaf.files),
        }
    }
}

impl TryFrom<wire::LeafDirectory> for LeafDirectory {
    type Error = ConvertError;
    fn try_from(leaf: wire::LeafDirectory) -> Result<Self, ConvertError> {
        Ok(Self {
            name: text(leaf.name, MAX_TEXT_LEN, "merge.leaf.name")?,
            files: list(leaf.files, MAX_MERGE_ENTRIES, "merge.leaf.files")?,
        })
    }
}

impl From<&MergeEntry> for wire::MergeEntry {
    fn from(entry: &MergeEntry) -> Self {
        use wire::merge_entry::Kind;
        let kind = match &entry.kind {
            MergeKind::File {
                size,
                version,
                modified,
                write_id,
                target,
                listed,
                headers,
            } => Kind::File(wire::MergeFile {
                size: *size,
                version: Some(version.into()),
                modified: modified.millis(),
                write_id: write_id.and_then(|id| bits(id.get())),
                target: target.clone(),
                listed: *listed,
                headers: headers.as_deref().map(Into::into),
            }),
            MergeKind::Directory {
                marker,
                marker_deleted,
                modified,
            } => Kind::Directory(wire::MergeDirectory {
                marker_deleted: *marker_deleted,
                modified: modified.map(|time| time.millis()),
                marker: marker.as_ref().map(Into::into),
            }),
        };
        Self {
            name: entry.name.clone(),
            mode: entry.mode,
            kind: Some(kind),
        }
    }
}

impl TryFrom<wire::MergeEntry> for MergeEntry {
    type Error = ConvertError;
    fn try_from(entry: wire::MergeEntry) -> Result<Self, ConvertError> {
        use wire::merge_entry::Kind;
        let kind = match required(entry.kind, "merge.entry.kind")? {
            Kind::File(file) => MergeKind::File {
                size: file.size,
                version: version(file.version, "merge.entry.version")?,
                modified: timestamp(file.modified),
                write_id: file.write_id.map(|bits| WriteId::new(bits.into())),
                target: target(file.target, "merge.entry.target")?,
                listed: file.listed,
                headers: decode_headers(file.headers)?,
            },
            Kind::Directory(directory) => MergeKind::Directory {
                marker: optional(directory.marker)?,
                marker_deleted: directory.marker_deleted,
                modified: directory.modified.map(timestamp),
            },
        };
        Ok(Self {
            name: text(entry.name, MAX_TEXT_LEN, "merge.entry.name")?,
            mode: entry.mode,
            kind,
        })
    }
}

impl From<&MergeReport> for wire::MergeReport {
    fn from(report: &MergeReport) -> Self {
        Self {
            added: report.added,
            changed: report.changed,
            removed: report.removed,
            skipped: report.skipped.clone(),
            moved_on: report.moved_on,
            full: report.full.clone(),
            stale: report.stale,
            reached: report.reached.clone(),
            loaded_leaves: report.loaded_leaves.clone(),
            status: report.status.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<wire::MergeReport> for MergeReport {
    type Error = ConvertError;
    fn try_from(report: wire::MergeReport) -> Result<Self, ConvertError> {
        Ok(Self {
            added: report.added,
            changed: report.changed,
            removed: report.removed,
            skipped: texts(report.skipped, MAX_LIST_LEN, "merged.skipped")?,
            moved_on: report.moved_on,
            stale: report.stale,
            full: texts(report.full, MAX_LIST_LEN, "merged.full")?,
            reached: optional_text(report.reached, "merged.reached")?,
            loaded_leaves: report.loaded_leaves,
            status: optional(report.status)?.map(Box::new),
        })
    }
}
