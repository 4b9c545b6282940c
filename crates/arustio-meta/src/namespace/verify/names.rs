//! Inodes and names: each name leads to one inode, each inode has one name, counts agree.

use std::ops::ControlFlow;

use arustio_types::meta::FileKind;
use arustio_types::{FileId, InodeId};

use super::{Check, MAX_SUSPECTS, each, odd_key};
use crate::engine::record::{ChildTotals, DentryRecord, DirRecord, InodeRecord, Record};
use crate::engine::{Family, Scan, key};
use crate::namespace::parents;
use crate::namespace::txn::Read;

/// Inodes whose names are counted in one scan of all names: 9 bytes each.
const STRETCH: usize = 4 << 20;

/// What the names of a directory were found to be.
#[derive(Debug, Default)]
struct Held {
    names: u64,
    direct: ChildTotals,
}

impl Check<'_> {
    /// Every inode by itself, and every directory against its names.
    pub(super) fn inodes(&mut self) -> Read<()> {
        let mut last = 0;
        each(self.engine, Family::Inodes, &[], &mut |at, value| {
            last = key::number(at).ok_or_else(|| odd_key(Family::Inodes))?;
            let id = InodeId::new(last);
            self.report.inodes += 1;
            let record = InodeRecord::decode_stored(value)?;
            self.inode(id, &record);
            match &record {
                InodeRecord::Dir(dir) => self.directory(id, dir),
                InodeRecord::File(file) => {
                    self.report.files += 1;
                    file.id.map_or(Ok(()), |file_id| self.file_id(id, file_id))
                }
            }
        })?;
        self.given("inode", last, self.counters.inode);
        if self.txn.inode(self.root)?.is_none() {
            self.report.wrong_inode(self.root, "the root is gone");
        }
        Ok(())
    }

    fn inode(&mut self, id: InodeId, record: &InodeRecord) {
        let (elsewhere, origin, mount) = match record {
            InodeRecord::File(file) => (file.key.as_ref(), false, None),
            InodeRecord::Dir(dir) => {
                let marker = dir.marker.as_ref();
                let elsewhere = marker.and_then(|marker| marker.key.as_ref());
                (elsewhere, dir.origin.is_some(), dir.mount)
            }
        };
        if origin != self.moving_trees.contains(&id) {
            let what = "its objects have another prefix, and no rename says so (or the reverse)";
            self.suspect(id, what.to_owned());
        }
        match (elsewhere, self.moving.contains(&id)) {
            (Some(_), true) | (None, false) => {}
            // What has followed a large directory says where it lies, for as long as it lives.
            (Some(key), false) if self.placed.len() < MAX_SUSPECTS => {
                self.placed.insert(id, key.clone());
            }
            (Some(_), false) => {}
            (None, true) => {
                let what = "its object is being moved, and its record does not say from where";
                self.suspect(id, what.to_owned());
            }
        }
        if let Some(mount) = mount.filter(|mount| !self.mounts.contains_key(mount)) {
            self.suspect(
                id,
                format!("it is the mount point of {mount}, which is gone"),
            );
        }
    }

    /// Checks that a stored id from the inode counter was issued and is not also an inode number.
    fn file_id(&mut self, inode: InodeId, id: FileId) -> Read<()> {
        if id.is_minted() {
            return Ok(());
        }
        self.given("file id", id.get(), self.counters.inode);
        if self.txn.inode(InodeId::new(id.get()))?.is_some() {
            self.report
                .wrong_inode(inode, format!("its file id {id} is also an inode number"));
        }
        Ok(())
    }

    fn directory(&mut self, id: InodeId, dir: &DirRecord) -> Read<()> {
        let held = self.held(id)?;
        if dir.children != held.names {
            let (says, holds) = (dir.children, held.names);
            self.suspect(id, format!("it counts {says} names and holds {holds}"));
        }
        if let Some(says) = dir.child_totals.filter(|says| *says != held.direct) {
            let holds = held.direct;
            self.suspect(
                id,
                format!(
                    "it counts {} directories and {} bytes and holds {} and {}",
                    says.directories, says.bytes, holds.directories, holds.bytes
                ),
            );
        }
        if dir.listed_since > self.applied.position.index {
            let what = "it was born later than anything was applied";
            self.report.wrong_inode(id, what);
        }
        Ok(())
    }

    fn held(&mut self, dir: InodeId) -> Read<Held> {
        let mut held = Held::default();
        let prefix = key::dentries_of(dir);
        each(self.engine, Family::Dentries, &prefix, &mut |at, value| {
            let name = key::name_of_dentry(at).ok_or_else(|| odd_key(Family::Dentries))?;
            let entry = DentryRecord::decode_stored(value)?;
            held.names += 1;
            if entry.changed_at > self.applied.position.index {
                let what = format!("its name {name:?} changed later than anything was applied");
                self.report.wrong_inode(dir, what);
            }
            match self.txn.inode(entry.child)? {
                Some(child) => {
                    held.direct.add(ChildTotals::of(&child));
                    if let InodeRecord::Dir(record) = &child {
                        let is_correct = match &record.parent {
                            Some(parent) => parent.dir == dir && parent.name == name,
                            None => !parents::are_complete(&self.txn)?,
                        };
                        if !is_correct {
                            let what = format!(
                                "its parent pointer does not refer to {name:?} in inode {dir}"
                            );
                            self.report.wrong_inode(entry.child, what);
                        }
                    }
                    if child.kind() != entry.kind {
                        let what = format!("its name {name:?} is of another kind than the inode");
                        self.report.wrong_inode(dir, what);
                    }
                }
                None => {
                    let what = format!("its name {name:?} leads nowhere");
                    self.report.wrong_inode(dir, what);
                }
            }
            Ok(())
        })?;
        Ok(held)
    }

    /// Counts the names that lead to each inode, for a stretch of inodes at a time. Says
    /// whether none has more than one.
    pub(super) fn names(&mut self) -> Read<bool> {
        self.parents()?;
        let mut once = true;
        let mut start = Some(Vec::new());
        while let Some(from) = start.take() {
            let ids = self.stretch(&from)?;
            if ids.len() == STRETCH {
                start = ids.last().map(|last| key::inode(InodeId::new(last + 1)));
            }
            once &= self.named(&ids)?;
        }
        Ok(once)
    }

    fn stretch(&self, from: &[u8]) -> Read<Vec<u64>> {
        let mut ids = Vec::new();
        let scan = Scan::range(from, None).limit(STRETCH);
        self.engine.scan(Family::Inodes, scan, &mut |at, _| {
            ids.extend(key::number(at));
            ControlFlow::Continue(())
        })?;
        Ok(ids)
    }

    fn named(&mut self, ids: &[u64]) -> Read<bool> {
        let mut counts = vec![0_u8; ids.len()];
        each(self.engine, Family::Dentries, &[], &mut |_, value| {
            let child = DentryRecord::decode_stored(value)?.child.get();
            if let Ok(at) = ids.binary_search(&child) {
                counts[at] = counts[at].saturating_add(1);
            }
            Ok(())
        })?;
        let mut once = true;
        for (id, named) in ids.iter().zip(counts) {
            let id = InodeId::new(*id);
            once &= named <= 1;
            let top = id == self.root || self.detached.contains(&id);
            match (top, named) {
                (true, 0) | (false, 1) => {}
                (true, _) => self
                    .report
                    .wrong_inode(id, "a name leads to it, and it is a top"),
                (false, 0) => self.report.wrong_inode(id, "no name leads to it"),
                (false, many) => {
                    self.report
                        .wrong_inode(id, format!("{many} names lead to it instead of one"));
                }
            }
        }
        Ok(once)
    }

    /// Every name lies in a directory that there is.
    fn parents(&mut self) -> Read<()> {
        let mut known = None;
        each(self.engine, Family::Dentries, &[], &mut |at, _| {
            let parent = key::parent_of_dentry(at).ok_or_else(|| odd_key(Family::Dentries))?;
            self.report.names += 1;
            if known == Some(parent) {
                return Ok(());
            }
            known = Some(parent);
            let kind = self.txn.inode(parent)?.map(|inode| inode.kind());
            if kind != Some(FileKind::Directory) {
                let what = "it holds names and is no directory";
                self.report.wrong_inode(parent, what);
            }
            Ok(())
        })
    }
}
