//! Verifies inodes and directory entries: each entry refers to an inode, each inode has one entry,
//! and directory counts are correct.

use std::ops::ControlFlow;

use arustio_types::meta::FileKind;
use arustio_types::{FileId, InodeId};

use super::{MAX_SUSPECTS, Verifier, each, malformed_key};
use crate::engine::record::{ChildTotals, DentryRecord, DirRecord, InodeRecord, Record};
use crate::engine::{Family, Scan, key};
use crate::namespace::txn::Read;

/// The number of inodes whose links are counted in one scan of all entries. Each takes 9 bytes of
/// memory.
const INODES_PER_BATCH: usize = 4 << 20;

/// The totals of a directory, as computed from its entries.
#[derive(Debug, Default)]
struct DirTotals {
    names: u64,
    direct: ChildTotals,
}

impl Verifier<'_> {
    /// Checks each inode's record, and compares each directory's counts with its entries.
    pub(super) fn check_inodes(&mut self) -> Read<()> {
        let mut last = 0;
        each(
            self.engine,
            Family::Inodes,
            &[],
            &mut |record_key, value| {
                last = key::number(record_key).ok_or_else(|| malformed_key(Family::Inodes))?;
                let id = InodeId::new(last);
                self.report.inodes += 1;
                let record = InodeRecord::decode(value)?;
                self.check_inode(id, &record);
                match &record {
                    InodeRecord::Dir(dir) => self.check_directory(id, dir),
                    InodeRecord::File(file) => {
                        self.report.files += 1;
                        file.id
                            .map_or(Ok(()), |file_id| self.check_file_id(id, file_id))
                    }
                }
            },
        )?;
        self.check_id_issued("inode", last, self.counters.inode);
        if self.txn.inode(self.root)?.is_none() {
            self.report
                .add_inode_problem(self.root, "the root inode is missing");
        }
        Ok(())
    }

    fn check_inode(&mut self, id: InodeId, record: &InodeRecord) {
        let (explicit_key, has_origin, mount) = match record {
            InodeRecord::File(file) => (file.key.as_ref(), false, None),
            InodeRecord::Dir(dir) => {
                let marker = dir.marker.as_ref();
                let explicit_key = marker.and_then(|marker| marker.key.as_ref());
                (explicit_key, dir.origin.is_some(), dir.mount)
            }
        };
        if has_origin != self.moving_trees.contains(&id) {
            let description =
                "it has an origin prefix but no pending directory move, or the reverse";
            self.defer_problem(id, description.to_owned());
        }
        match (explicit_key, self.moving.contains(&id)) {
            (Some(_), true) | (None, false) => {}
            // An inode that was moved with a large directory keeps its explicit key for the rest of
            // its life.
            (Some(key), false) if self.explicit_keys.len() < MAX_SUSPECTS => {
                self.explicit_keys.insert(id, key.clone());
            }
            (Some(_), false) => {}
            (None, true) => {
                let description = "its object is being moved, but its record has no source key";
                self.defer_problem(id, description.to_owned());
            }
        }
        if let Some(mount) = mount.filter(|mount| !self.mounts.contains_key(mount)) {
            self.defer_problem(
                id,
                format!("it is the mount point of {mount}, which does not exist"),
            );
        }
    }

    /// Checks the file id `id` that is stored in `inode`. An id allocated from the inode counter
    /// must be below the counter's current value, and must not also be in use as an inode number.
    /// Client-generated ids are not checked.
    fn check_file_id(&mut self, inode: InodeId, id: FileId) -> Read<()> {
        if id.is_minted() {
            return Ok(());
        }
        self.check_id_issued("file id", id.get(), self.counters.inode);
        if self.txn.inode(InodeId::new(id.get()))?.is_some() {
            self.report
                .add_inode_problem(inode, format!("its file id {id} is also an inode number"));
        }
        Ok(())
    }

    fn check_directory(&mut self, id: InodeId, dir: &DirRecord) -> Read<()> {
        let actual = self.scan_entries(id)?;
        if dir.children != actual.names {
            let stored = dir.children;
            let found = actual.names;
            self.defer_problem(
                id,
                format!("its stored entry count is {stored}, but it has {found} entries"),
            );
        }
        if dir.child_totals != actual.direct {
            let stored = dir.child_totals;
            let found = actual.direct;
            self.defer_problem(
                id,
                format!(
                    "its stored totals are {} directories and {} bytes, but the actual totals \
                     are {} and {}",
                    stored.directories, stored.bytes, found.directories, found.bytes
                ),
            );
        }
        if dir.listed_since > self.applied.position.index {
            let description = "it was created after the last applied log entry";
            self.report.add_inode_problem(id, description);
        }
        Ok(())
    }

    fn scan_entries(&mut self, dir: InodeId) -> Read<DirTotals> {
        let mut totals = DirTotals::default();
        let prefix = key::dentries_of(dir);
        each(
            self.engine,
            Family::Dentries,
            &prefix,
            &mut |record_key, value| {
                let name = key::name_of_dentry(record_key)
                    .ok_or_else(|| malformed_key(Family::Dentries))?;
                let entry = DentryRecord::decode(value)?;
                totals.names += 1;
                if entry.changed_at > self.applied.position.index {
                    let description =
                        format!("its entry {name:?} changed after the last applied log entry");
                    self.report.add_inode_problem(dir, description);
                }
                match self.txn.inode(entry.child)? {
                    Some(child) => {
                        totals.direct.add(ChildTotals::of(&child));
                        if let InodeRecord::Dir(record) = &child {
                            let is_correct = record
                                .parent
                                .as_ref()
                                .is_some_and(|parent| parent.dir == dir && parent.name == name);
                            if !is_correct {
                                let description = format!(
                                    "its parent pointer does not refer to {name:?} in inode {dir}"
                                );
                                self.report.add_inode_problem(entry.child, description);
                            }
                        }
                        if child.kind() != entry.kind {
                            let description = format!(
                                "its entry {name:?} has a different kind than the \
                            inode that it refers to"
                            );
                            self.report.add_inode_problem(dir, description);
                        }
                    }
                    None => {
                        let description = format!("its entry {name:?} refers to a missing inode");
                        self.report.add_inode_problem(dir, description);
                    }
                }
                Ok(())
            },
        )?;
        Ok(totals)
    }

    /// Checks the number of entries that refer to each inode, one batch of inodes at a time.
    /// Returns `true` if no inode has more than one.
    pub(super) fn check_link_counts(&mut self) -> Read<bool> {
        self.check_parents()?;
        let mut no_duplicates = true;
        let mut start = Some(Vec::new());
        while let Some(from) = start.take() {
            let ids = self.inode_batch(&from)?;
            if ids.len() == INODES_PER_BATCH {
                start = ids.last().map(|last| key::inode(InodeId::new(last + 1)));
            }
            no_duplicates &= self.check_batch_link_counts(&ids)?;
        }
        Ok(no_duplicates)
    }

    fn inode_batch(&self, from: &[u8]) -> Read<Vec<u64>> {
        let mut ids = Vec::new();
        let scan = Scan::range(from, None).limit(INODES_PER_BATCH);
        self.engine
            .scan(Family::Inodes, scan, &mut |record_key, _| {
                ids.extend(key::number(record_key));
                ControlFlow::Continue(())
            })?;
        Ok(ids)
    }

    fn check_batch_link_counts(&mut self, ids: &[u64]) -> Read<bool> {
        let mut counts = vec![0_u8; ids.len()];
        each(self.engine, Family::Dentries, &[], &mut |_, value| {
            let child = DentryRecord::decode(value)?.child.get();
            if let Ok(index) = ids.binary_search(&child) {
                counts[index] = counts[index].saturating_add(1);
            }
            Ok(())
        })?;
        let mut no_duplicates = true;
        for (id, links) in ids.iter().zip(counts) {
            let id = InodeId::new(*id);
            no_duplicates &= links <= 1;
            let is_root = id == self.root || self.detached.contains(&id);
            match (is_root, links) {
                (true, 0) | (false, 1) => {}
                (true, _) => self.report.add_inode_problem(
                    id,
                    "it is the root of a tree, but a directory entry refers to it",
                ),
                (false, 0) => self
                    .report
                    .add_inode_problem(id, "no directory entry refers to it"),
                (false, count) => {
                    self.report.add_inode_problem(
                        id,
                        format!("{count} directory entries refer to it instead of one"),
                    );
                }
            }
        }
        Ok(no_duplicates)
    }

    /// Checks that the parent of every entry exists and is a directory, and counts the entries.
    fn check_parents(&mut self) -> Read<()> {
        let mut last_parent = None;
        each(self.engine, Family::Dentries, &[], &mut |record_key, _| {
            let parent =
                key::parent_of_dentry(record_key).ok_or_else(|| malformed_key(Family::Dentries))?;
            self.report.names += 1;
            if last_parent == Some(parent) {
                return Ok(());
            }
            last_parent = Some(parent);
            let kind = self.txn.inode(parent)?.map(|inode| inode.kind());
            if kind != Some(FileKind::Directory) {
                let description = "it has entries but is not a directory";
                self.report.add_inode_problem(parent, description);
            }
            Ok(())
        })
    }
}
