//! Builds pages of directory listings directly from the stored records into the wire format.
//!
//! A page is read in two passes, first the directory entries and then their inode records, and each
//! pass fills one buffer. What the entries have in common is resolved once, for the directory. An
//! entry is resolved individually only if it is a mount point, is a directory whose objects are
//! still being moved, or may have its own settings.

use std::ops::Range;

use arustio_types::meta::QueryResponse;
use arustio_types::meta::entries::{Entries, Entry, EntrySource, SharedEntryFields};
use arustio_types::meta::query::{MAX_LIST_ENTRIES, Page};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::status::{Content, FileKind, FileStatus, Persistence};
use arustio_types::path::InvalidPath;
use arustio_types::{ContentId, FileId, FsPath, InodeId, Timestamp};

use super::query::{QueryView, absent_response};
use super::resolve::{self, Resolution, ResolvedPath};
use super::txn::Read;
use super::{inode, settings};
use crate::engine::record::inode::StoredInode;
use crate::engine::record::{self, DentryRecord, InodeRecord, Record as _};
use crate::error::StateMachineError;

/// Returns one page of the listing of `path`: up to `limit` entries whose names sort after `after`.
pub(super) fn page(
    view: &QueryView<'_>,
    path: &FsPath,
    after: Option<&str>,
    limit: usize,
) -> Read<QueryResponse> {
    let resolved = match resolve::find(&view.txn, path)? {
        Resolution::Exists(resolved) if resolved.dir().is_some() => resolved,
        Resolution::MissingPath(missing) => return absent_response(view, &missing),
        Resolution::Exists(file) | Resolution::Blocked(file) => {
            return Ok(QueryResponse::Rejected(resolve::not_a_directory(
                path, &file,
            )));
        }
    };
    let limit = limit.clamp(1, MAX_LIST_ENTRIES);
    let names = PageNames::read(view, resolved.id, after, limit)?;
    let records = PageRecords::read(view, &names)?;
    let dir = ListedDir::new(view, resolved)?;
    let mut entries = Entries::with_capacity(dir.shared(), names.rows.len());
    let mut stored = StoredInode::default();
    for (index, row) in names.rows.iter().enumerate() {
        let name = names.text.get(row.name.clone()).unwrap_or_default();
        record::decode_into::<InodeRecord>(&mut stored, records.get(index))?;
        dir.push(&mut entries, name, &row.entry, &stored)?;
    }
    let last = names.rows.last().filter(|_| names.rows.len() == limit);
    let next = last.and_then(|last| names.text.get(last.name.clone()));
    Ok(QueryResponse::Page(Page {
        entries,
        next: next.map(str::to_owned),
        position: view.applied.position.index,
        dir: dir.status,
    }))
}

/// The directory entries of one page, with their names concatenated in one buffer.
#[derive(Debug, Default)]
struct PageNames {
    text: String,
    rows: Vec<NameRow>,
}

#[derive(Debug)]
struct NameRow {
    name: Range<usize>,
    entry: DentryRecord,
}

impl PageNames {
    fn read(view: &QueryView<'_>, dir: InodeId, after: Option<&str>, limit: usize) -> Read<Self> {
        // Names never contain NUL, so appending one gives the smallest key after `after`.
        let start = after.map_or_else(String::new, |name| format!("{name}\0"));
        let mut names = Self::default();
        view.txn
            .each_name(dir, &start, None, limit, &mut |name, entry| {
                let from = names.text.len();
                names.text.push_str(name);
                let name = from..names.text.len();
                names.rows.push(NameRow { name, entry });
            })?;
        Ok(names)
    }
}

/// The encoded inode records of one page, concatenated in one buffer.
#[derive(Debug)]
struct PageRecords {
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
}

impl PageRecords {
    fn read(view: &QueryView<'_>, names: &PageNames) -> Read<Self> {
        let ids: Vec<InodeId> = names.rows.iter().map(|row| row.entry.child).collect();
        let mut records = Self {
            bytes: Vec::new(),
            ranges: vec![0..0; ids.len()],
        };
        view.txn.each_inode(&ids, &mut |index, value| {
            let from = records.bytes.len();
            records.bytes.extend_from_slice(value);
            if let Some(range) = records.ranges.get_mut(index) {
                *range = from..records.bytes.len();
            }
            Ok(())
        })?;
        Ok(records)
    }

    /// Returns the encoded record of the page's entry at `index`.
    fn get(&self, index: usize) -> &[u8] {
        let range = self.ranges.get(index).cloned();
        range
            .and_then(|range| self.bytes.get(range))
            .unwrap_or_default()
    }
}

/// The directory that is being listed, with the status and settings that its entries inherit.
struct ListedDir<'v> {
    view: &'v QueryView<'v>,
    resolved: ResolvedPath,
    status: FileStatus,
    conf: PathConf,
    /// Whether any path under the directory has settings, in which case each entry's settings must
    /// be looked up.
    has_settings_below: bool,
}

impl<'v> ListedDir<'v> {
    fn new(view: &'v QueryView<'_>, resolved: ResolvedPath) -> Read<Self> {
        let conf = settings::effective(&view.txn, &resolved.path)?;
        Ok(Self {
            has_settings_below: settings::any_below(&view.txn, &resolved.path)?,
            status: inode::status(&resolved, &conf, view.identity.incarnation),
            view,
            resolved,
            conf,
        })
    }

    fn shared(&self) -> SharedEntryFields {
        let mount_ctx = self.resolved.mount_ctx.as_ref();
        let prefix = mount_ctx.map(|mount_ctx| mount_ctx.current_dir_key(&self.resolved.path));
        let derivation =
            mount_ctx.map(|mount_ctx| inode::derivation(mount_ctx, self.view.identity.incarnation));
        SharedEntryFields::new(&self.status, prefix.unwrap_or_default(), derivation)
    }

    fn push(
        &self,
        entries: &mut Entries,
        name: &str,
        dentry: &DentryRecord,
        stored: &StoredInode,
    ) -> Read<()> {
        if !resolve::has_path(&self.resolved.path, name) {
            return Ok(());
        }
        let dir = stored.dir.as_ref();
        let needs_resolving = dir.is_some_and(|dir| dir.mount.is_some() || dir.origin.is_some());
        if self.has_settings_below || needs_resolving {
            let record = InodeRecord::from_message(stored.clone());
            let record = record.map_err(record::corrupt::<InodeRecord>)?;
            return self.push_resolved(entries, name, dentry, record);
        }
        let entry = self.entry(name, dentry, stored)?;
        entries.push(&entry).map_err(invalid_name)
    }

    /// Builds a listing entry that inherits its mount, key prefix and settings from the directory.
    fn entry<'a>(
        &self,
        name: &'a str,
        dentry: &DentryRecord,
        stored: &'a StoredInode,
    ) -> Read<Entry<'a>> {
        let (mount_ctx, dir) = (self.resolved.mount_ctx.as_ref(), stored.dir.as_ref());
        let block_size = stored
            .block_size()
            .map_err(record::corrupt::<InodeRecord>)?;
        let identity = mount_ctx.and(stored.identity.as_deref());
        let content = match mount_ctx {
            Some(mount_ctx) if dir.is_none() => {
                let explicit = stored.content.map(|bits| ContentId::new(bits.into()));
                let incarnation = self.view.identity.incarnation;
                inode::content(explicit, identity.is_some(), mount_ctx, incarnation)
            }
            _ => Content::None,
        };
        Ok(Entry {
            name,
            inode: dentry.child,
            kind: dir.map_or(FileKind::File, |_| FileKind::Directory),
            size: stored.size,
            modified: Timestamp::from_millis(stored.modified),
            id: stored.id.map_or(dentry.child.into(), FileId::new),
            changed: stored.changed(),
            maybe_link: stored.maybe_link,
            target: stored.target.as_deref(),
            mode: stored
                .target
                .as_ref()
                .map_or(stored.mode, |_| inode::LINK_MODE),
            owner: &stored.owner,
            group: &stored.group,
            content,
            block_size: block_size.unwrap_or(self.status.block_size),
            source: identity.map(|identity| EntrySource {
                key: stored.key.as_deref(),
                identity,
                version_id: stored.version_id.as_deref(),
            }),
            persistence: Persistence::Persisted,
            mount: self.status.mount,
            mount_point: false,
            // Outside mounts there is nothing to load.
            loaded: dir.is_some_and(|dir| mount_ctx.is_none() || dir.loaded),
            changed_at: dentry.changed_at,
            checked_at: None,
        })
    }

    /// Appends an entry that must be resolved individually, because its mount, key prefix or
    /// settings may differ from the directory's.
    fn push_resolved(
        &self,
        entries: &mut Entries,
        name: &str,
        dentry: &DentryRecord,
        record: InodeRecord,
    ) -> Read<()> {
        let txn = &self.view.txn;
        let resolved = resolve::resolve_entry(txn, &self.resolved, name, dentry, record)?;
        let conf = if self.has_settings_below {
            settings::own(txn, &resolved.path)?.inherit_from(&self.conf)
        } else {
            self.conf.clone()
        };
        let status = inode::status(&resolved, &conf, self.view.identity.incarnation);
        let entry = Entry::from_status(&status, entries.shared());
        entries.push(&entry).map_err(invalid_name)
    }
}

fn invalid_name(error: InvalidPath) -> StateMachineError {
    StateMachineError::Corrupt {
        what: "the name of a directory entry",
        detail: error.to_string(),
    }
}
