//! Builds pages of directory listings directly from the stored records into the wire format.
//!
//! A page is read in two passes, first the directory entries and then their inode records, and each
//! pass fills one buffer. What the entries have in common is resolved once, for the directory. An
//! entry is resolved individually only if it is a mount point, is a directory whose objects are
//! still being moved, may have its own settings, or is in a masked directory (see `caller`).

use std::ops::Range;

use arustio_types::meta::QueryResponse;
use arustio_types::meta::entries::{Entries, Entry, EntrySource, SharedEntryFields};
use arustio_types::meta::query::{MAX_LIST_ENTRIES, Page};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::status::{Content, FileKind, FileStatus};
use arustio_types::path::InvalidPath;
use arustio_types::{ContentId, FileId, InodeId, Timestamp};

use super::QueryView;
use crate::engine::record::inode::StoredInode;
use crate::engine::record::{self, DentryRecord, InodeRecord, Record as _};
use crate::error::StateMachineError;
use crate::namespace::resolve::{self, ResolvedPath};
use crate::namespace::txn::Read;
use crate::namespace::{inode, settings};

/// Estimated size of an inode record in bytes, used to preallocate the buffer of a page.
const TYPICAL_RECORD_BYTES: usize = 96;

/// Returns one page of the listing of `resolved`: up to `limit` entries that the caller sees and
/// whose names sort after `after`.
pub(super) fn page(
    view: &QueryView<'_>,
    resolved: ResolvedPath,
    after: Option<&str>,
    limit: usize,
) -> Read<QueryResponse> {
    if resolved.dir().is_none() {
        let rejection = resolve::not_a_directory(&resolved.path, &resolved);
        return Ok(QueryResponse::Rejected(rejection));
    }
    let limit = limit.clamp(1, MAX_LIST_ENTRIES);
    let dir = ListedDir::new(view, resolved)?;
    let mut names = PageNames::read(view, &dir.resolved, after, limit)?;
    let mut entries = Entries::with_capacity(dir.shared(), names.rows.len());
    let mut stored = StoredInode::default();
    // Read one more entry for each hidden one, so that neither the page's length nor its cursor
    // reveals that an entry is hidden.
    let next = loop {
        let records = PageRecords::read(view, &names)?;
        let mut hidden = 0;
        for (index, row) in names.rows.iter().enumerate() {
            let name = names.text.get(row.name.clone()).unwrap_or_default();
            record::decode_into::<InodeRecord>(&mut stored, records.get(index))?;
            hidden += usize::from(!dir.push(&mut entries, name, &row.entry, &stored)?);
        }
        match names.next {
            Some(last) if hidden > 0 => {
                names = PageNames::read(view, &dir.resolved, Some(&last), hidden)?;
            }
            next => break next,
        }
    };
    Ok(QueryResponse::Page(Page {
        entries,
        next,
        position: view.applied.position.index,
        dir: dir.status,
    }))
}

/// The directory entries of one page, with their names concatenated in one buffer.
#[derive(Debug, Default)]
struct PageNames {
    text: String,
    rows: Vec<NameRow>,
    /// The last name, if the page is full.
    next: Option<String>,
}

#[derive(Debug)]
struct NameRow {
    name: Range<usize>,
    entry: DentryRecord,
}

impl PageNames {
    fn read(
        view: &QueryView<'_>,
        dir: &ResolvedPath,
        after: Option<&str>,
        limit: usize,
    ) -> Read<Self> {
        let QueryView { txn, caller, .. } = view;
        // Names never contain NUL, so appending one gives the smallest key after `after`.
        let start = after.map_or_else(String::new, |name| format!("{name}\0"));
        let mut names = Self::default();
        let mut push = |name: &str, entry| {
            let from = names.text.len();
            names.text.push_str(name);
            if names.rows.len() + 1 == limit {
                names.next = Some(name.to_owned());
            }
            let name = from..names.text.len();
            names.rows.push(NameRow { name, entry });
        };
        if caller.is_masked(dir) {
            for (name, entry) in caller
                .masked_entries(txn, dir, &start)?
                .into_iter()
                .take(limit)
            {
                push(&name, entry);
            }
        } else {
            txn.each_name(dir.id, &start, None, limit, &mut push)?;
        }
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
            bytes: Vec::with_capacity(ids.len() * TYPICAL_RECORD_BYTES),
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
    is_masked: bool,
}

impl<'v> ListedDir<'v> {
    fn new(view: &'v QueryView<'_>, resolved: ResolvedPath) -> Read<Self> {
        let conf = settings::effective(&view.txn, &resolved.path)?;
        Ok(Self {
            has_settings_below: settings::any_below(&view.txn, &resolved.path)?,
            is_masked: view.caller.is_masked(&resolved),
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

    /// Appends an entry. Returns `false` instead if it is hidden from the caller.
    fn push(
        &self,
        entries: &mut Entries,
        name: &str,
        dentry: &DentryRecord,
        stored: &StoredInode,
    ) -> Read<bool> {
        if !resolve::has_path(&self.resolved.path, name) {
            return Ok(true);
        }
        let dir = stored.dir.as_ref();
        let needs_resolving = dir.is_some_and(|dir| dir.mount.is_some() || dir.origin.is_some());
        if self.has_settings_below || self.is_masked || needs_resolving {
            let record = InodeRecord::from_message(stored.clone());
            let record = record.map_err(record::corrupt::<InodeRecord>)?;
            return self.push_resolved(entries, name, dentry, record);
        }
        let entry = self.entry(name, dentry, stored)?;
        entries.push(&entry).map_err(invalid_name)?;
        Ok(true)
    }

    /// Builds a listing entry that inherits its mount, key prefix and settings from the directory.
    fn entry<'a>(
        &self,
        name: &'a str,
        dentry: &DentryRecord,
        stored: &'a StoredInode,
    ) -> Read<Entry<'a>> {
        let mount_ctx = self.resolved.mount_ctx.as_ref();
        let dir = stored.dir.as_ref();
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
            last_modified: match mount_ctx.filter(|_| dir.is_none()) {
                Some(mount_ctx) => {
                    mount_ctx.last_modified(stored.last_modified(), stored.key.is_some())
                }
                None => stored.last_modified(),
            },
            recorded_etag: stored.recorded_etag.as_deref(),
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
            replicas: self.status.replicas,
            source: identity.map(|identity| EntrySource {
                key: stored.key.as_deref(),
                identity,
                version_id: stored.version_id.as_deref(),
                storage_class: stored.storage_class.as_deref(),
            }),
            mount: self.status.mount,
            mount_point: false,
            // Outside mounts there is nothing to load.
            loaded: dir.is_some_and(|dir| mount_ctx.is_none() || dir.loaded),
            time_unknown: dir.is_some_and(|dir| dir.time_unknown),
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
    ) -> Read<bool> {
        let txn = &self.view.txn;
        let resolved = resolve::resolve_entry(txn, &self.resolved, name, dentry, record)?;
        let Some(resolved) = self.view.caller.visible(txn, Some(resolved))? else {
            return Ok(false);
        };
        let conf = if self.has_settings_below {
            settings::own(txn, &resolved.path)?.inherit_from(&self.conf)
        } else {
            self.conf.clone()
        };
        let status = inode::status(&resolved, &conf, self.view.identity.incarnation);
        let entry = Entry::from_status(&status, entries.shared());
        entries.push(&entry).map_err(invalid_name)?;
        Ok(true)
    }
}

fn invalid_name(error: InvalidPath) -> StateMachineError {
    StateMachineError::Corrupt {
        what: "the name of a directory entry",
        detail: error.to_string(),
    }
}
