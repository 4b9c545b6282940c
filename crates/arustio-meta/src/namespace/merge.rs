//! Merges a store's listing of a key range into the namespace. See `docs/design/lookup.md`.
//!
//! A merge carries the result of a request that started at log index `seen`. It is trusted only for
//! entries that have not changed since. An entry that was changed or removed later, a directory
//! that was created later, and anything covered by an intent or a pending effect are left unchanged
//! and reported, so that the client can sync them individually. Entries are removed only within the
//! range that was listed completely. An unchanged entry costs no write.
//!
//! A directory that a merge adds dates from the start of the sync that found it. If anything under
//! its path had been removed since, the path itself would have a tombstone and would not be added.
//! The same sync may therefore load the directory's contents, but an older sync may not.
//! For a [`LeafDirectory`], the same command does so, as a second merge right after it would. The
//! merge of a lookup likewise equals one merge for each component of its path.
//!
//! Ranges are in key order, and a directory's key is `name/`, so `a.txt` sorts before `a/`.

mod listed;

use std::collections::BTreeMap;

use arustio_types::meta::FileKind;
use arustio_types::meta::command::{Outcome, Rejection};
use arustio_types::meta::merge::{
    KeyRange, LeafDirectory, MAX_LOOKUP_COMPONENTS, MAX_MERGE_ENTRIES, Merge, MergeEntry,
    MergeKind, MergeReport,
};
use arustio_types::path::{MAX_NAME, name_fault};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex, ObjectVersion, UfsKey};

use self::listed::{ListedEntry, ListedFile, entry_key, group_by_name};
use super::inode::child_key;
use super::intent::{self, StoredWrite};
use super::removals::Removals;
use super::resolve::{self, MountContext, Resolution, ResolvedPath};
use super::txn::{Context, Read, Step, Txn};
use super::{dentry, directory_times, inode, pending_ops, store_modes, tree};
use crate::engine::record::{
    DentryRecord, DirRecord, FileRecord, InodeRecord, Loaded, Marker, PackedHeaders,
};
use crate::mutation::Mutation;

/// The working state of one merge command, which applies a page of a store listing to a directory.
struct MergeState<'m> {
    dir: ResolvedPath,
    mount_ctx: MountContext,
    seen: LogIndex,
    range: KeyRange,
    /// Whether unchanged files get the stamps of the listing.
    restamp: bool,
    /// Whether an unfinished write or store operation is pending under the listed directory, or on
    /// a tree that contains it.
    has_pending_ops: bool,
    removals: Removals,
    report: MergeReport,
    /// Whether the store listing showed that an entry of the directory was added, removed or
    /// replaced.
    entries_changed: bool,
    /// The subdirectories that were added under a free name, and are still empty.
    added_dirs: BTreeMap<String, InodeId>,
    ctx: &'m Context,
}

/// Merges one page of a store's listing into a directory, and reports what was changed or skipped.
pub(crate) fn merge(txn: &mut Txn<'_>, ctx: &Context, request: &Merge) -> Step<Outcome> {
    let report = match &request.lookup {
        Some(lookup) => merge_lookup(txn, ctx, request, &lookup.path)?,
        None => merge_page(txn, ctx, request)?,
    };
    Ok(Outcome::Merged(report))
}

/// Merges the directories from that of `request` down to `path`, and then the entry of `path`.
fn merge_lookup(
    txn: &mut Txn<'_>,
    ctx: &Context,
    request: &Merge,
    path: &FsPath,
) -> Step<MergeReport> {
    let components = path.depth().saturating_sub(request.dir.depth());
    if !path.starts_with(&request.dir) || !(1..=MAX_LOOKUP_COMPONENTS).contains(&components) {
        let message = format!(
            "a lookup must be 1 to {MAX_LOOKUP_COMPONENTS} levels below the directory of its merge"
        );
        return Err(Rejection::on(ErrorKind::InvalidArgument, path, message).into());
    }
    let has_own_entry =
        matches!(&request.entries[..], [entry] if path.name() == Some(entry.name.as_str()));
    if !has_own_entry || !request.leaves.is_empty() {
        let message = "the merge of a lookup must have exactly the entry of its path";
        return Err(Rejection::on(ErrorKind::InvalidArgument, path, message).into());
    }
    let mut last = request.clone();
    for name in path
        .components()
        .skip(request.dir.depth())
        .take(components - 1)
    {
        let parent = Merge {
            dir: last.dir.clone(),
            range: KeyRange::only(&child_key(name, FileKind::Directory)),
            entries: vec![MergeEntry {
                name: name.to_owned(),
                mode: None,
                kind: MergeKind::Directory {
                    marker: None,
                    marker_deleted: false,
                    modified: None,
                },
            }],
            leaves: Vec::new(),
            lookup: None,
            ..last
        };
        let mut report = merge_page(txn, ctx, &parent)?;
        if !report.is_applied() {
            return Ok(report);
        }
        // A directory that was moved here since the request to the store has other contents.
        let entry = txn.dentry(last.dir_inode, name)?;
        let Some(entry) = entry.filter(|it| it.changed_at <= request.seen) else {
            report.moved_on = true;
            return Ok(report);
        };
        last.dir = resolve::path_in(&last.dir, name)?;
        last.dir_inode = entry.child;
    }
    merge_page(txn, ctx, &last)
}

fn merge_page(txn: &mut Txn<'_>, ctx: &Context, request: &Merge) -> Step<MergeReport> {
    let heads_only = request.range == KeyRange::none();
    validate(request, heads_only)?;
    let Some((dir, mount_ctx)) = listed_directory(txn, request)? else {
        return Ok(MergeReport {
            moved_on: true,
            ..MergeReport::default()
        });
    };
    if heads_only {
        record_heads(txn, &dir, &request.entries)?;
        directory_times::record(txn, ctx, dir.id, &request.entries)?;
        return Ok(MergeReport::default());
    }
    let (known, range) =
        entries_in_range(txn, &dir, &request.range, ctx.limits.max_merged_entries)?;
    let mut listed = group_by_name(&dir.path, &request.entries, &range, dir.is_immutable());
    let seen = if ctx.mutations.has(Mutation::MergeWithoutIndexes) {
        LogIndex::new(u64::MAX)
    } else {
        request.seen
    };
    let removals = Removals::load(txn, dir.id)?;
    let created_after_listing = dir.dir().is_some_and(|dir| dir.listed_since > seen);
    let mut work = MergeState {
        has_pending_ops: pending_ops::affects_dir(txn, &mount_ctx, &dir.path)?,
        removals,
        dir,
        mount_ctx,
        seen,
        report: MergeReport {
            stale: created_after_listing || removals.expired_since(seen),
            reached: (range != request.range).then(|| range.to.clone()).flatten(),
            ..MergeReport::default()
        },
        range,
        restamp: request.restamp,
        ctx,
        entries_changed: false,
        added_dirs: BTreeMap::new(),
    };
    if work.has_pending_ops {
        work.publish_writes(txn, &request.entries, &known)?;
    }
    for (name, entry) in known {
        if txn.is_step_complete() && work.end_range_at(txn, &name, entry)? {
            listed.retain(|other, _| *other < name);
            break;
        }
        let found = listed.remove(&name).unwrap_or_default();
        if let Some(mode) = found.mode.filter(|_| ctx.limits.records_store_modes)
            && work.is_trusted(txn, &name, entry.changed_at)?
        {
            store_modes::narrow(txn, ctx, entry.child, mode)?;
        }
        match entry.kind {
            FileKind::File => work.merge_known_file(txn, &name, entry, found)?,
            FileKind::Directory => work.merge_known_dir(txn, &name, entry, found)?,
        }
    }
    for (name, found) in listed {
        work.merge_new(txn, &name, found)?;
    }
    work.load_leaves(txn, &request.leaves)?;
    work.update_loaded_range(txn)?;
    directory_times::record(txn, ctx, work.dir.id, &request.entries)?;
    if work.entries_changed {
        dentry::entries_changed(txn, ctx, work.dir.id)?;
    }
    Ok(work.report)
}

/// Returns whether `request` has a name that its directory lacks, and that no pending operation
/// accounts for.
pub(super) fn has_new_name(txn: &Txn<'_>, request: &Merge) -> Read<bool> {
    let Some((dir, mount_ctx)) = listed_directory(txn, request)? else {
        return Ok(false);
    };
    if let Some(lookup) = request
        .lookup
        .as_ref()
        .filter(|it| it.path.starts_with(&dir.path))
    {
        return Ok(pending_ops::covering_path(txn, &mount_ctx, &lookup.path)?.is_none());
    }
    for (name, found) in group_by_name(&dir.path, &request.entries, &request.range, false) {
        let known = txn.dentry(dir.id, &name)?;
        if known.is_some_and(|it| it.kind == FileKind::Directory || found.dir.is_none()) {
            continue;
        }
        let path = resolve::path_in(&dir.path, &name)?;
        if pending_ops::covering_path(txn, &mount_ctx, &path)?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records the results of `HEAD` requests for files whose link target, headers or checksum are
/// unknown. A result applies only to the object version that it describes, so a stale one changes
/// nothing.
fn record_heads(txn: &mut Txn<'_>, dir: &ResolvedPath, entries: &[MergeEntry]) -> Read<()> {
    for (name, found) in group_by_name(&dir.path, entries, &KeyRange::all(), false) {
        let (Some(found), Some(entry)) = (found.file, txn.dentry(dir.id, &name)?) else {
            continue;
        };
        if let InodeRecord::File(mut file) = txn.linked_inode(entry.child)?
            && file.version.as_ref() == Some(&found.version)
            && (found.fill_checksum(&mut file)? | found.fill_unknown(&mut file))
        {
            txn.put_inode(entry.child, &InodeRecord::File(file));
        }
    }
    Ok(())
}

fn validate(request: &Merge, heads_only: bool) -> Step<()> {
    let reject = |message: String| Rejection::on(ErrorKind::InvalidArgument, &request.dir, message);
    let leaf_files = || request.leaves.iter().flat_map(|leaf| &leaf.files);
    if leaf_files().any(|entry| matches!(entry.kind, MergeKind::Directory { .. })) {
        return Err(reject("a leaf directory of a merge can contain only files".to_owned()).into());
    }
    if request.entries.len().max(leaf_files().count()) > MAX_MERGE_ENTRIES {
        let message = format!(
            "a merge can contain at most {MAX_MERGE_ENTRIES} entries; split \
                               the listing into pages"
        );
        return Err(reject(message).into());
    }
    for entry in &request.entries {
        if !heads_only && !request.range.contains(&entry_key(entry)) {
            let message = format!(
                "entry {:?} is outside the key range of the merge",
                entry.name
            );
            return Err(reject(message).into());
        }
    }
    Ok(())
}

/// Returns the directory that the store listing in `request` is for, and its mount. Returns `None`
/// if the path no longer resolves to the inode and mount that were listed.
fn listed_directory(txn: &Txn<'_>, request: &Merge) -> Read<Option<(ResolvedPath, MountContext)>> {
    let Resolution::Exists(resolved) = resolve::find(txn, &request.dir)? else {
        return Ok(None);
    };
    let Some(mount_ctx) = resolved.mount_ctx.clone() else {
        return Ok(None);
    };
    let same = resolved.id == request.dir_inode
        && mount_ctx.id() == request.mount
        && resolved.dir().is_some();
    Ok(same.then_some((resolved, mount_ctx)))
}

/// Returns the entries of `dir` whose sort keys (the name, plus `/` for a directory) are in
/// `range`, and the part of the range that they cover. The covered range ends early if the scan
/// reaches `limit` entries.
fn entries_in_range(
    txn: &Txn<'_>,
    dir: &ResolvedPath,
    range: &KeyRange,
    limit: usize,
) -> Read<(BTreeMap<String, DentryRecord>, KeyRange)> {
    let mut known = BTreeMap::new();
    let mut covered = range.clone();
    // A directory `a` has the key `a/`, which can be in a range that starts after `a`.
    let ends = range.from.char_indices().skip(1).map(|(end, _)| end);
    for end in ends.take_while(|end| *end <= MAX_NAME) {
        let name = &range.from[..end];
        if let Some(entry) = txn.dentry(dir.id, name)? {
            known.insert(name.to_owned(), entry);
        }
    }
    let mut names = txn.names(dir.id, &range.from, range.to.as_deref(), limit + 1)?;
    if names.len() > limit {
        // The response reveals the name at which the range ends. Do not end it at a nested mount
        // point, which may be hidden from the caller.
        while let Some((name, entry)) = names.pop() {
            covered.to = Some(name);
            let inode = txn.linked_inode(entry.child)?;
            if names.len() <= 1 || !matches!(inode, InodeRecord::Dir(dir) if dir.mount.is_some()) {
                break;
            }
        }
    }
    known.extend(names);
    known.retain(|name, entry| {
        covered.contains(&child_key(name, entry.kind)) && resolve::has_path(&dir.path, name)
    });
    Ok((known, covered))
}

impl MergeState<'_> {
    fn path(&self, name: &str) -> Read<FsPath> {
        resolve::path_in(&self.dir.path, name)
    }

    /// Ends the merged range before the entry `name`, so that the client sends the rest again.
    /// Returns `false` instead if the range would be empty, or if its end would reveal a mount
    /// point.
    fn end_range_at(&mut self, txn: &Txn<'_>, name: &str, entry: DentryRecord) -> Read<bool> {
        let inode = txn.linked_inode(entry.child)?;
        if name <= self.range.from.as_str()
            || matches!(inode, InodeRecord::Dir(dir) if dir.mount.is_some())
        {
            return Ok(false);
        }
        self.range.to = Some(name.to_owned());
        self.report.reached = Some(name.to_owned());
        Ok(true)
    }

    /// Replaces the record of the existing entry `name`, and marks it as changed by this command.
    fn relink(&self, txn: &mut Txn<'_>, name: &str, id: InodeId, inode: &InodeRecord) -> Read<()> {
        dentry::link(txn, self.dir.id, name, id, inode, self.ctx.log_index)
    }

    fn skip(&mut self, name: &str) {
        self.report.skipped.push(name.to_owned());
    }

    /// Returns `true` if the store listing is allowed to change the directory entry `name`. This
    /// requires that the entry's last change (`changed_at`) was before the listing started, and
    /// that no write or store operation is pending on the entry.
    fn is_trusted(&self, txn: &Txn<'_>, name: &str, changed_at: LogIndex) -> Read<bool> {
        if changed_at > self.seen {
            return Ok(false);
        }
        if !self.has_pending_ops {
            return Ok(true);
        }
        Ok(pending_ops::covering_path(txn, &self.mount_ctx, &self.path(name)?)?.is_none())
    }

    /// Searches the listed `entries` for objects uploaded by writes that are not committed yet,
    /// and makes those versions visible. Even a stale listing is safe to use for this, because the
    /// write id stored with an object proves that the store accepted the write.
    fn publish_writes(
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
                headers,
            } = &entry.kind
                && (known.contains_key(&entry.name) || self.is_new_name(entry))
            {
                let object = StoredWrite {
                    write_id: *write_id,
                    headers: headers.clone(),
                    length: *size,
                    version: version.clone(),
                    modified: *modified,
                    target: target.clone(),
                };
                let path = self.path(&entry.name)?;
                if intent::publish_stored(txn, self.ctx, &self.mount_ctx, &path, object)? {
                    self.report.changed += 1;
                }
            }
        }
        Ok(())
    }

    /// Returns whether a create may have stored `entry`, which the directory does not have.
    fn is_new_name(&self, entry: &MergeEntry) -> bool {
        self.ctx.limits.publishes_creates
            && name_fault(&entry.name).is_none()
            && resolve::has_path(&self.dir.path, &entry.name)
    }

    fn merge_known_file(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        found: ListedEntry,
    ) -> Read<()> {
        let InodeRecord::File(mut file) = txn.linked_inode(entry.child)? else {
            return Ok(());
        };
        let listed = match (&found.dir, found.file) {
            // The directory wins over the file of the same name.
            (Some(_), _) => None,
            (None, file) => file,
        };
        if let Some(listed) = &listed
            && file.version.as_ref() == Some(&listed.version)
            && self.key_matches_path(name, entry.kind, file.key.as_ref())?
        {
            return self.merge_same_version(txn, name, entry, file, listed);
        }
        if !self.is_trusted(txn, name, entry.changed_at)? {
            self.skip(name);
            return Ok(());
        }
        self.entries_changed = true;
        let Some(listed) = listed else {
            return self.replace_or_remove(txn, name, entry, found.dir, found.mode);
        };
        file.attributes.modified = listed.modified;
        inode::advance_ctime(&mut file.attributes, self.ctx.now);
        let id = Some(txn.next_inode()?.into());
        // A copy that preserves an old mtime must still look newer than the version that it replaces.
        let is_newer = listed.modified > file.last_modified;
        let now = self.ctx.now;
        let replaced_at = if is_newer {
            listed.modified.min(now)
        } else {
            now
        };
        let inode = InodeRecord::File(FileRecord {
            id,
            last_modified: file.last_modified.max(replaced_at),
            ..listed.record(file.attributes)
        });
        self.relink(txn, name, entry.child, &inode)?;
        self.report.changed += 1;
        Ok(())
    }

    /// Updates the link target, the headers, the storage class and the stamp of a file whose bytes
    /// have not changed.
    fn merge_same_version(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        mut file: FileRecord,
        listed: &ListedFile,
    ) -> Read<()> {
        let mut changed = listed.fill_unknown(&mut file);
        if listed.target.is_some() && listed.target != file.target {
            file.target.clone_from(&listed.target);
            changed = true;
        }
        let new_headers = match &listed.headers {
            Some(stored) => inode::headers_of(&file)?
                .filter(|known| !known.matches_stored(stored))
                .map(|known| known.updated_from(stored)),
            None => None,
        };
        let class = &listed.version.storage_class;
        let has_new_class = (file.version.as_ref()).is_some_and(|it| it.storage_class != *class);
        let is_rewrite =
            (file.version.as_ref()).is_some_and(|recorded| listed.version.is_rewrite_of(recorded));
        if new_headers.is_some() || has_new_class || is_rewrite {
            // The ETag is the same, so only the log index shows whether the response is outdated.
            if self.is_trusted(txn, name, entry.changed_at)? {
                if new_headers.is_some() {
                    file.headers = PackedHeaders::new(new_headers.as_ref());
                }
                file.version = Some(listed.version.clone());
                inode::advance_last_modified(&mut file, listed.modified.min(self.ctx.now));
                let inode = InodeRecord::File(file);
                return self.relink(txn, name, entry.child, &inode);
            }
            self.skip(name);
        } else if self.restamp
            && let Some(recorded) = &mut file.version
            && recorded.stamp != listed.version.stamp
            && self.is_trusted(txn, name, entry.changed_at)?
        {
            recorded.stamp = listed.version.stamp;
            changed = true;
        }
        if changed {
            txn.put_inode(entry.child, &InodeRecord::File(file));
        }
        Ok(())
    }

    /// Returns `true` if the entry's object is at the key that its path implies. `key` is the
    /// explicit key in the entry's record, if any.
    fn key_matches_path(&self, name: &str, kind: FileKind, key: Option<&UfsKey>) -> Read<bool> {
        let Some(key) = key else { return Ok(true) };
        let path = self.path(name)?;
        Ok(*key
            == match kind {
                FileKind::File => self.mount_ctx.file_key(&path),
                FileKind::Directory => self.mount_ctx.dir_key(&path),
            })
    }

    fn replace_or_remove(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        dir: Option<Option<ObjectVersion>>,
        mode: Option<u32>,
    ) -> Read<()> {
        dentry::unlink(txn, self.ctx, self.dir.id, name)?;
        txn.delete_inode(entry.child);
        match dir {
            Some(marker) => {
                // The replaced file has no history of removals under its path, so the directory
                // dates from this command.
                self.add_dir(txn, name, marker, mode, self.ctx.log_index)?;
                self.report.changed += 1;
            }
            None => self.report.removed += 1,
        }
        Ok(())
    }

    fn merge_known_dir(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        found: ListedEntry,
    ) -> Read<()> {
        match found.dir {
            Some(None) if !(found.marker_deleted && self.ctx.limits.forgets_markers) => Ok(()),
            Some(marker) => self.refresh_marker(txn, name, entry, marker),
            None => {
                if !self.remove_dir(txn, name, entry)? {
                    return Ok(());
                }
                match found.file {
                    Some(file) => self.add_file(txn, self.dir.id, name, file)?,
                    // A file with this name may have been listed on another page, and ignored
                    // because the directory still existed.
                    None if !self.range.contains(name) => self.skip(name),
                    None => {}
                }
                Ok(())
            }
        }
    }

    /// Sets a directory's marker (the object that represents it in the store) to `marker`.
    fn refresh_marker(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        entry: DentryRecord,
        marker: Option<ObjectVersion>,
    ) -> Read<()> {
        let mut record = dentry::dir_record(txn, entry.child)?;
        // A nested mount point belongs to its own mount, not to the listed store.
        if record.mount.is_some() {
            return Ok(());
        }
        let known = record.marker.as_ref();
        let key = known.and_then(|known| known.key.as_ref());
        if known.map(|known| &known.version) == marker.as_ref()
            && self.key_matches_path(name, entry.kind, key)?
        {
            return Ok(());
        }
        if !self.is_trusted(txn, name, entry.changed_at)? {
            self.skip(name);
            return Ok(());
        }
        record.marker = marker.map(|version| Marker { version, key: None });
        let inode = InodeRecord::Dir(record);
        self.relink(txn, name, entry.child, &inode)?;
        self.report.changed += 1;
        Ok(())
    }

    /// Removes a directory that the store no longer has, and returns whether it did.
    ///
    /// The directory is removed only if nothing in it has changed since the listing started, and
    /// only if it is small enough to check that in one command. A larger directory must first be
    /// emptied by syncing it separately.
    fn remove_dir(&mut self, txn: &mut Txn<'_>, name: &str, entry: DentryRecord) -> Read<bool> {
        let path = self.path(name)?;
        if contains_mount(txn, &path)? {
            return Ok(false);
        }
        let is_trusted = self.is_trusted(txn, name, entry.changed_at)?;
        if !is_trusted
            || (self.has_pending_ops
                && pending_ops::first_below(txn, &self.mount_ctx, &path)?.is_some())
        {
            self.skip(name);
            return Ok(false);
        }
        let survey = tree::survey(
            txn,
            entry.child,
            &path,
            self.ctx.limits.max_surveyed_entries,
        )?;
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

    /// Adds a file or directory from the store listing that matched no namespace entry in the
    /// listed key range. If the name does exist outside that range, a listed directory replaces an
    /// existing file, and any other existing entry is left unchanged.
    fn merge_new(&mut self, txn: &mut Txn<'_>, name: &str, found: ListedEntry) -> Read<()> {
        if let Some(entry) = txn.dentry(self.dir.id, name)? {
            // The entry is already handled, or its key is outside the range. A directory stays if a
            // file of the same name was listed. A file is replaced if a directory was listed.
            return match (entry.kind, found.dir.is_some()) {
                (FileKind::File, true) => self.merge_known_file(txn, name, entry, found),
                _ => Ok(()),
            };
        }
        if self.report.stale {
            return Ok(());
        }
        let removed = self.removals.removed_since(txn, name, self.seen)?;
        let hidden = found.dir.is_some() && self.has_pending_ops_below(txn, name)?;
        if removed || hidden || !self.is_trusted(txn, name, LogIndex::new(0))? {
            self.skip(name);
            return Ok(());
        }
        let kind = match found.dir {
            Some(_) => FileKind::Directory,
            None => FileKind::File,
        };
        match (found.dir, found.file) {
            (Some(marker), _) => {
                let id = self.add_dir(txn, name, marker, found.mode, self.new_dir_index())?;
                self.added_dirs.insert(name.to_owned(), id);
            }
            (None, Some(file)) => self.add_file(txn, self.dir.id, name, file)?,
            (None, None) => return Ok(()),
        }
        self.report.added += 1;
        self.entries_changed |= self.was_loaded(&child_key(name, kind));
        Ok(())
    }

    /// Returns `true` if an earlier store listing already covered the sort key `child_key`. An
    /// entry discovered at such a key was really created since then, and so updates the directory's
    /// mtime. An entry that is merely loaded for the first time must not, or `tar` would report
    /// that the directory changed while it was being read.
    fn was_loaded(&self, child_key: &str) -> bool {
        self.dir.dir().is_some_and(|dir| match &dir.loaded {
            Loaded::None => false,
            Loaded::Below(bound) => child_key < bound.as_str(),
            Loaded::Complete => true,
        })
    }

    /// Returns `true` if a write or store operation is pending under the directory `name`. The
    /// store may then list the directory only because of objects that are about to leave it.
    fn has_pending_ops_below(&self, txn: &Txn<'_>, name: &str) -> Read<bool> {
        if !self.has_pending_ops {
            return Ok(false);
        }
        Ok(pending_ops::first_below(txn, &self.mount_ctx, &self.path(name)?)?.is_some())
    }

    /// Returns the log index to record as the creation point of a directory that this store listing
    /// discovered. Listings that started before that index cannot add entries to the directory.
    fn new_dir_index(&self) -> LogIndex {
        self.seen.min(self.ctx.log_index)
    }

    fn add_dir(
        &mut self,
        txn: &mut Txn<'_>,
        name: &str,
        marker: Option<ObjectVersion>,
        mode: Option<u32>,
        since: LogIndex,
    ) -> Read<InodeId> {
        let mode = store_modes::discovered(self.ctx, mode).unwrap_or(inode::DIR_MODE);
        let attributes = inode::discovered_attributes(self.ctx.now, mode);
        let record = DirRecord {
            marker: marker.map(|version| Marker { version, key: None }),
            time_unknown: self.ctx.limits.dates_directories,
            ..inode::new_dir(attributes, since, Loaded::None)
        };
        let id = txn.next_inode()?;
        let inode = InodeRecord::Dir(record);
        dentry::link(txn, self.dir.id, name, id, &inode, since)?;
        Ok(id)
    }

    fn add_file(&self, txn: &mut Txn<'_>, dir: InodeId, name: &str, file: ListedFile) -> Read<()> {
        let mode = store_modes::discovered(self.ctx, file.mode).unwrap_or(inode::FILE_MODE);
        let attributes = inode::discovered_attributes(file.modified, mode);
        let id = txn.next_inode()?;
        let inode = InodeRecord::File(FileRecord {
            // An mtime in the future would hide every change until then.
            last_modified: file.modified.min(self.ctx.now),
            ..file.record(attributes)
        });
        dentry::link(txn, dir, name, id, &inode, self.ctx.log_index)
    }

    /// Adds the files of the `leaves` that this command has added. They need no checks, because
    /// [`Self::merge_new`] has found no removal or pending operation on or under their directory.
    fn load_leaves(&mut self, txn: &mut Txn<'_>, leaves: &[LeafDirectory]) -> Read<()> {
        for (index, leaf) in (0..).zip(leaves) {
            if txn.is_step_complete() {
                break;
            }
            let Some(id) = self.added_dirs.remove(&leaf.name) else {
                continue;
            };
            let path = self.path(&leaf.name)?;
            let listed = group_by_name(
                &path,
                &leaf.files,
                &KeyRange::all(),
                self.dir.is_immutable(),
            );
            for (name, found) in listed {
                if let Some(file) = found.file {
                    self.add_file(txn, id, &name, file)?;
                    self.report.added += 1;
                }
            }
            let mut dir = dentry::dir_record(txn, id)?;
            dir.loaded = Loaded::Complete;
            txn.put_inode(id, &InodeRecord::Dir(dir));
            directory_times::record(txn, self.ctx, id, &leaf.files)?;
            self.report.loaded_leaves.push(index);
        }
        Ok(())
    }

    /// Records that the directory is now also loaded for the key range of this store listing,
    /// unless the listing is stale.
    fn update_loaded_range(&mut self, txn: &mut Txn<'_>) -> Read<()> {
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

fn contains_mount(txn: &Txn<'_>, path: &FsPath) -> Read<bool> {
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
    fn only_adjacent_ranges_extend_the_loaded_range() {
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
