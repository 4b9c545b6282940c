//! What a UFS said about a key range comes into the namespace (L1, L2, U3).
//!
//! A merge says what a request saw that began at position `seen`. It is believed where
//! nothing changed since: a name that changed or was removed later, a directory that is
//! younger, and whatever lies under an intent or a pending effect are left alone and
//! reported, to be looked at one by one. Names are removed only in the range that was
//! listed completely. What is as it was costs no write.
//!
//! A directory that a merge adds is as old as the look that found it: had anything been removed
//! from below its name since, the name itself would be remembered as removed, and not be added.
//! So the same look may tell what lies in the directory, and no older one.
//!
//! Ranges are in key order, where a directory is `name/`: `a.txt` comes before `a/`.

use std::collections::BTreeMap;

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::merge::{
    KeyRange, MAX_MERGE_ENTRIES, Merge, MergeEntry, MergeKind, MergeReport,
};
use arustio_types::path::{MAX_NAME, MAX_TARGET, name_fault};
use arustio_types::{ErrorKind, FsPath, LogIndex, ObjectVersion, Timestamp, UfsKey};

use super::inode::child_key;
use super::intent::{self, StoredWrite};
use super::removals::Removals;
use super::resolve::{self, Found, MountContext, Place};
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, inode, owed, tree};
use crate::engine::record::{
    Attributes, DentryRecord, DirRecord, FileRecord, InodeRecord, Loaded, Marker,
};
use crate::mutation::Mutation;

/// What the UFS has under one name.
#[derive(Debug, Clone, Default)]
struct Listed {
    file: Option<ListedFile>,
    /// The marker's version, where one was seen.
    dir: Option<Option<ObjectVersion>>,
}

#[derive(Debug, Clone)]
struct ListedFile {
    size: u64,
    version: ObjectVersion,
    modified: Timestamp,
    target: Option<String>,
    maybe_link: bool,
}

impl ListedFile {
    fn record(self, attributes: Attributes) -> FileRecord {
        FileRecord {
            target: self.target,
            maybe_link: self.maybe_link,
            ..inode::persisted(attributes, self.size, self.version)
        }
    }
}

/// A merge at work.
struct Work<'m> {
    dir: Place,
    under: MountContext,
    seen: LogIndex,
    range: KeyRange,
    /// Something is announced or owed somewhere in the directory.
    guarded: bool,
    removals: Removals,
    report: MergeReport,
    /// The merge found that an entry was added, removed or replaced in the store.
    entries_changed: bool,
    ctx: &'m Context,
}

/// Brings a listing into the namespace.
pub(crate) fn merge(txn: &mut Txn<'_>, ctx: &Context, asked: &Merge) -> Step<Outcome> {
    let links_only = ctx.limits.link_merges && asked.range == KeyRange::none();
    check(asked, links_only)?;
    let Some((dir, under)) = still_there(txn, asked)? else {
        let moved_on = MergeReport {
            moved_on: true,
            ..MergeReport::default()
        };
        return Ok(Outcome::Merged(moved_on));
    };
    if links_only {
        record_links(txn, &dir, &asked.entries)?;
        return Ok(Outcome::Merged(MergeReport::default()));
    }
    let (known, range) = known_in(txn, &dir, &asked.range, ctx.limits.merged)?;
    let mut listed = listed(&dir.path, &asked.entries, &range, ctx.limits.links);
    let seen = match ctx.rules.has(Mutation::MergeWithoutIndexes) {
        true => LogIndex::new(u64::MAX),
        false => asked.seen,
    };
    let removals = Removals::of(txn, dir.id)?;
    let born_later = dir.dir().is_some_and(|dir| dir.listed_since > seen);
    let mut work = Work {
        guarded: owed::guards(txn, &under, &dir.path)?,
        removals,
        dir,
        under,
        seen,
        report: MergeReport {
            stale: born_later || removals.forgotten_since(seen),
            reached: (range != asked.range).then(|| range.to.clone()).flatten(),
            ..MergeReport::default()
        },
        range,
        ctx,
        entries_changed: false,
    };
    if work.guarded && ctx.limits.publishes_on_merge {
        work.publish_overwrites(txn, &asked.entries, &known)?;
    }
    for (name, entry) in known {
        let found = listed.remove(&name).unwrap_or_default();
        work.known(txn, &name, entry, found)?;
    }
    for (name, found) in listed {
        work.unknown(txn, &name, found)?;
    }
    work.loaded(txn)?;
    if work.entries_changed {
        dentry::entries_changed(txn, ctx, work.dir.id)?;
    }
    Ok(Outcome::Merged(work.report))
}

/// Records the results of `HEAD` requests for files that may be symbolic links. A result applies only
/// to the version that it describes, so a stale one changes nothing (L2).
fn record_links(txn: &mut Txn<'_>, dir: &Place, entries: &[MergeEntry]) -> Read<()> {
    for (name, found) in listed(&dir.path, entries, &KeyRange::all(), true) {
        let (Some(found), Some(entry)) = (found.file, txn.dentry(dir.id, &name)?) else {
            continue;
        };
        if let InodeRecord::File(mut file) = txn.named_inode(entry.child)?
            && file.maybe_link
            && !found.maybe_link
            && file.version == Some(found.version)
        {
            file.target = found.target;
            file.maybe_link = false;
            txn.put_inode(entry.child, &InodeRecord::File(file));
        }
    }
    Ok(())
}

fn check(asked: &Merge, links_only: bool) -> Step<()> {
    let refuse = |message: String| Rejection::on(ErrorKind::InvalidArgument, &asked.dir, message);
    if asked.entries.len() > MAX_MERGE_ENTRIES {
        let message = format!("a merge has at most {MAX_MERGE_ENTRIES} names; send pages");
        return Err(refuse(message).into());
    }
    for entry in &asked.entries {
        if !links_only && !asked.range.contains(&entry_key(entry)) {
            let message = format!("{:?} lies outside the range of its merge", entry.name);
            return Err(refuse(message).into());
        }
    }
    Ok(())
}

fn entry_key(entry: &MergeEntry) -> String {
    let kind = match entry.kind {
        MergeKind::File { .. } => FileKind::File,
        MergeKind::Directory { .. } => FileKind::Directory,
    };
    child_key(&entry.name, kind)
}

/// The directory, if it is still the one that was listed.
fn still_there(txn: &Txn<'_>, asked: &Merge) -> Read<Option<(Place, MountContext)>> {
    let Found::Here(place) = resolve::find(txn, &asked.dir)? else {
        return Ok(None);
    };
    let Some(under) = place.under.clone() else {
        return Ok(None);
    };
    let same = place.id == asked.dir_inode && under.id() == asked.mount && place.dir().is_some();
    Ok(same.then_some((place, under)))
}

/// The names of the namespace whose child keys lie in the range, and the part of the
/// range that they cover.
fn known_in(
    txn: &Txn<'_>,
    dir: &Place,
    range: &KeyRange,
    most: usize,
) -> Read<(BTreeMap<String, DentryRecord>, KeyRange)> {
    let mut known = BTreeMap::new();
    let mut covered = range.clone();
    // A directory `a` has the key `a/`, which may lie in a range that begins after `a`.
    let ends = range.from.char_indices().skip(1).map(|(end, _)| end);
    for end in ends.take_while(|end| *end <= MAX_NAME) {
        let name = &range.from[..end];
        if let Some(entry) = txn.dentry(dir.id, name)? {
            known.insert(name.to_owned(), entry);
        }
    }
    let names = txn.names(dir.id, &range.from, range.to.as_deref(), most + 1)?;
    for (at, (name, entry)) in names.into_iter().enumerate() {
        if at == most {
            covered.to = Some(name);
            break;
        }
        known.insert(name, entry);
    }
    known.retain(|name, entry| {
        covered.contains(&child_key(name, entry.kind)) && resolve::has_path(&dir.path, name)
    });
    Ok((known, covered))
}

/// What was listed, by name: a file and a directory of one name are two keys. Without `links`
/// files are nothing but files.
fn listed(
    dir: &FsPath,
    entries: &[MergeEntry],
    range: &KeyRange,
    links: bool,
) -> BTreeMap<String, Listed> {
    let mut found: BTreeMap<String, Listed> = BTreeMap::new();
    for entry in entries {
        // What cannot be a name is the client's to report (U3); here it is nobody's.
        let nameless = name_fault(&entry.name).is_some() || !resolve::has_path(dir, &entry.name);
        if nameless || !range.contains(&entry_key(entry)) {
            continue;
        }
        let slot = found.entry(entry.name.clone()).or_default();
        match &entry.kind {
            MergeKind::File {
                size,
                version,
                modified,
                write_id: _,
                target,
                listed,
            } => {
                let fits_link = (1..=MAX_TARGET as u64).contains(size);
                slot.file = Some(ListedFile {
                    size: *size,
                    version: version.clone(),
                    modified: *modified,
                    target: target.clone().filter(|_| links),
                    maybe_link: links && *listed && fits_link && target.is_none(),
                });
            }
            MergeKind::Directory { marker } => slot.dir = Some(marker.clone()),
        }
    }
    found
}

impl Work<'_> {
    fn path(&self, name: &str) -> Read<FsPath> {
        resolve::path_in(&self.dir.path, name)
    }

    fn skip(&mut self, name: &str) {
        self.report.skipped.push(name.to_owned());
    }

    /// Whether a name may be changed on the word of this listing.
    fn believed(&self, txn: &Txn<'_>, name: &str, changed_at: LogIndex) -> Read<bool> {
        if changed_at > self.seen {
            return Ok(false);
        }
        if !self.guarded {
            return Ok(true);
        }
        Ok(owed::on_name(txn, &self.under, &self.path(name)?)?.is_none())
    }

    /// Publishes the unfinished overwrites whose objects are among `entries`. The write id proves
    /// that the store accepted the write, so the age of the merge does not matter.
    fn publish_overwrites(
        &mut self,
        txn: &mut Txn<'_>,
        entries: &[MergeEntry],
        known: &BTreeMap<String, DentryRecord>,
    ) -> Step<()> {
        for entry in entries {
            // A `LIST` does not show whether the object is a symbolic link.
            if let MergeKind::File {
                size,
                version,
                modified,
                write_id: Some(write_id),
                target,
                listed: false,
            } = &entry.kind
                && known.contains_key(&entry.name)
            {
                let object = StoredWrite {
                    write_id: *write_id,
                    length: *size,
                    version: version.clone(),
                    modified: *modified,
                    target: target.clone(),
                };
                let path = self.path(&entry.name)?;
                if intent::publish_stored(txn, self.ctx, &self.under, &path, object)? {
                    self.report.changed += 1;
                }
            }
        }
        Ok(())
    }

    /// A name that the namespace has, in the range.
    fn known(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        found: Listed,
    ) -> Read<()> {
        match entry.kind {
            FileKind::File => self.known_file(txn, name, entry, found),
            FileKind::Directory => self.known_dir(txn, name, entry, found),
        }
    }

    fn known_file(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        found: Listed,
    ) -> Read<()> {
        let InodeRecord::File(mut file) = txn.named_inode(entry.child)? else {
            return Ok(());
        };
        let listed = match (&found.dir, found.file) {
            // The directory wins over the file of the same name (U3).
            (Some(_), _) => None,
            (None, file) => file,
        };
        if let Some(listed) = &listed
            && file.version.as_ref() == Some(&listed.version)
            && self.is_at_home(name, entry.kind, file.key.as_ref())?
        {
            let new_target = listed.target.is_some() && listed.target != file.target;
            if new_target || (file.maybe_link && !listed.maybe_link) {
                file.target.clone_from(&listed.target);
                file.maybe_link = false;
                txn.put_inode(entry.child, &InodeRecord::File(file));
            }
            return Ok(());
        }
        if !self.believed(txn, name, entry.changed_at)? {
            self.skip(name);
            return Ok(());
        }
        self.entries_changed = true;
        let Some(listed) = listed else {
            return self.replace_or_remove(txn, name, entry, found.dir);
        };
        file.attributes.modified = listed.modified;
        inode::advance_ctime(&mut file.attributes, self.ctx.now);
        let id = Some(txn.next_inode()?.into());
        let inode = InodeRecord::File(FileRecord {
            id,
            ..listed.record(file.attributes)
        });
        dentry::link(txn, self.dir.id, name, entry.child, &inode, self.ctx.at)?;
        self.report.changed += 1;
        Ok(())
    }

    /// Whether the object of a name lies where its path says.
    fn is_at_home(&self, name: &str, kind: FileKind, key: Option<&UfsKey>) -> Read<bool> {
        let Some(key) = key else { return Ok(true) };
        let path = self.path(name)?;
        Ok(*key
            == match kind {
                FileKind::File => self.under.file_key(&path),
                FileKind::Directory => self.under.dir_key(&path),
            })
    }

    fn replace_or_remove(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        dir: Option<Option<ObjectVersion>>,
    ) -> Read<()> {
        dentry::unlink(txn, self.ctx, self.dir.id, name)?;
        txn.delete_inode(entry.child);
        match dir {
            Some(marker) => {
                // Of what was removed below the name, the file in its place knew nothing.
                self.add_dir(txn, name, marker, self.ctx.at)?;
                self.report.changed += 1;
            }
            None => self.report.removed += 1,
        }
        Ok(())
    }

    fn known_dir(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        found: Listed,
    ) -> Read<()> {
        match found.dir {
            Some(marker) => self.refresh_marker(txn, name, entry, marker),
            None => {
                if !self.forget_dir(txn, name, entry)? {
                    return Ok(());
                }
                match found.file {
                    Some(file) => self.add_file(txn, name, file)?,
                    // A file of this name has a key that another page may have had, when the
                    // directory still stood in its way.
                    None if !self.range.contains(name) => self.skip(name),
                    None => {}
                }
                Ok(())
            }
        }
    }

    /// A marker's version that was not known; where none was listed, none was looked for.
    fn refresh_marker(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        marker: Option<ObjectVersion>,
    ) -> Read<()> {
        let Some(version) = marker else { return Ok(()) };
        let mut record = dentry::dir_record(txn, entry.child)?;
        let known = record.marker.as_ref();
        if let Some(known) = known.filter(|known| known.version == version)
            && self.is_at_home(name, entry.kind, known.key.as_ref())?
        {
            return Ok(());
        }
        if !self.believed(txn, name, entry.changed_at)? {
            self.skip(name);
            return Ok(());
        }
        record.marker = Some(Marker { version, key: None });
        let inode = InodeRecord::Dir(record);
        dentry::link(txn, self.dir.id, name, entry.child, &inode, self.ctx.at)?;
        self.report.changed += 1;
        Ok(())
    }

    /// A directory that the UFS no longer has. It goes only if nothing in it changed
    /// after the look, and if that can be seen at once: a larger one has to be emptied by
    /// listings of its own. Says whether it went.
    fn forget_dir(&mut self, txn: &mut Txn<'_>, name: &str, entry: DentryRecord) -> Read<bool> {
        let path = self.path(name)?;
        if holds_mount(txn, &path)? {
            return Ok(false);
        }
        let believed = self.believed(txn, name, entry.changed_at)?;
        if !believed || (self.guarded && owed::below(txn, &self.under, &path)?.is_some()) {
            self.skip(name);
            return Ok(false);
        }
        let survey = tree::survey(txn, entry.child, &path, self.ctx.limits.surveyed)?;
        if survey.newest > self.seen {
            self.skip(name);
            return Ok(false);
        }
        if !survey.complete {
            self.report.full.push(name.to_owned());
            return Ok(false);
        }
        dentry::unlink(txn, self.ctx, self.dir.id, name)?;
        tree::discard(txn, entry.child);
        self.entries_changed = true;
        self.report.removed += 1;
        Ok(true)
    }

    /// A name that the namespace does not have, or has as the other kind outside the
    /// range.
    fn unknown(&mut self, txn: &mut Txn<'_>, name: &str, found: Listed) -> Read<()> {
        if let Some(entry) = txn.dentry(self.dir.id, name)? {
            // Already handled, or its key lies outside the range: a directory whose file
            // was listed stays (U3), a file whose directory was listed gives way.
            return match (entry.kind, found.dir.is_some()) {
                (FileKind::File, true) => self.known_file(txn, name, entry, found),
                _ => Ok(()),
            };
        }
        if self.report.stale {
            return Ok(());
        }
        let removed = self.removals.after(txn, name, self.seen)?;
        let hidden = found.dir.is_some() && self.is_owed_below(txn, name)?;
        if removed || hidden || !self.believed(txn, name, LogIndex::new(0))? {
            self.skip(name);
            return Ok(());
        }
        let kind = match found.dir {
            Some(_) => FileKind::Directory,
            None => FileKind::File,
        };
        match (found.dir, found.file) {
            (Some(marker), _) => self.add_dir(txn, name, marker, self.born())?,
            (None, Some(file)) => self.add_file(txn, name, file)?,
            (None, None) => return Ok(()),
        }
        self.report.added += 1;
        self.entries_changed |= self.was_loaded(&child_key(name, kind));
        Ok(())
    }

    /// Returns `true` if an earlier listing covered `child_key`, so that an entry found there is
    /// new. Loading an entry for the first time must not change the directory's times: `tar` would
    /// report that the directory changed while it was being read.
    fn was_loaded(&self, child_key: &str) -> bool {
        self.dir.dir().is_some_and(|dir| match &dir.loaded {
            Loaded::None => false,
            Loaded::Below(bound) => child_key < bound.as_str(),
            Loaded::Complete => true,
        })
    }

    /// Whether what makes a directory show may be on its way out of it.
    fn is_owed_below(&self, txn: &Txn<'_>, name: &str) -> Read<bool> {
        if !self.guarded || !self.ctx.limits.owed_hides {
            return Ok(false);
        }
        Ok(owed::below(txn, &self.under, &self.path(name)?)?.is_some())
    }

    /// Since when a directory is there that was not known.
    fn born(&self) -> LogIndex {
        match self.ctx.limits.dated_by_look {
            true => self.seen.min(self.ctx.at),
            false => self.ctx.at,
        }
    }

    fn add_dir(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        marker: Option<ObjectVersion>,
        since: LogIndex,
    ) -> Read<()> {
        let attributes = inode::found(self.ctx.now, inode::DIR_MODE);
        let record = DirRecord {
            marker: marker.map(|version| Marker { version, key: None }),
            ..inode::new_dir(attributes, since, Loaded::None)
        };
        let id = txn.next_inode()?;
        let inode = InodeRecord::Dir(record);
        dentry::link(txn, self.dir.id, name, id, &inode, since)
    }

    fn add_file(&mut self, txn: &mut Txn<'_>, name: &str, file: ListedFile) -> Read<()> {
        let attributes = inode::found(file.modified, inode::FILE_MODE);
        let id = txn.next_inode()?;
        let inode = InodeRecord::File(file.record(attributes));
        dentry::link(txn, self.dir.id, name, id, &inode, self.ctx.at)
    }

    /// Extends what of the directory is loaded.
    fn loaded(&mut self, txn: &mut Txn<'_>) -> Read<()> {
        if self.report.stale {
            return Ok(());
        }
        let mut dir = dentry::dir_record(txn, self.dir.id)?;
        let loaded = extend(&dir.loaded, &self.range);
        if loaded != dir.loaded {
            dir.loaded = loaded;
            txn.put_inode(self.dir.id, &InodeRecord::Dir(dir));
        }
        Ok(())
    }
}

fn extend(loaded: &Loaded, range: &KeyRange) -> Loaded {
    let reached = match loaded {
        Loaded::Complete => return Loaded::Complete,
        Loaded::Below(bound) => bound.as_str(),
        Loaded::None => "",
    };
    if range.from.as_str() > reached {
        return loaded.clone();
    }
    match &range.to {
        None => Loaded::Complete,
        Some(to) if to.as_str() > reached => Loaded::Below(to.clone()),
        Some(_) => loaded.clone(),
    }
}

fn holds_mount(txn: &Txn<'_>, path: &FsPath) -> Read<bool> {
    let mounts = txn.mounts()?;
    Ok(mounts.iter().any(|mount| mount.spec.path.starts_with(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(from: &str, to: Option<&str>) -> KeyRange {
        KeyRange {
            from: from.to_owned(),
            to: to.map(str::to_owned),
        }
    }

    #[test]
    fn l1_only_adjoining_ranges_extend_what_is_loaded() {
        let none = Loaded::None;
        assert_eq!(extend(&none, &KeyRange::all()), Loaded::Complete);
        let first = extend(&none, &range("", Some("m")));
        assert_eq!(first, Loaded::Below("m".to_owned()));
        assert_eq!(extend(&first, &range("p", None)), first);
        assert_eq!(extend(&first, &range("a", Some("b"))), first);
        assert_eq!(extend(&first, &range("m", None)), Loaded::Complete);
        assert_eq!(
            extend(&Loaded::Complete, &range("", Some("a"))),
            Loaded::Complete
        );
    }
}
