//! Counts the files, directories and bytes at and under a path, from the totals that each directory
//! keeps for its direct entries.
//!
//! The walk reads no file records. It stops after a bounded number of entries and resumes from a
//! path, so concurrent changes can affect the result but never invalidate the cursor.

use arustio_types::FsPath;
use arustio_types::meta::FileKind;
use arustio_types::meta::query::{MAX_UNLOADED, UsagePart};

use super::caller::Caller;
use super::resolve::ResolvedPath;
use super::tree::NamePages;
use super::txn::{Read, Txn};
use crate::engine::record::{InodeRecord, Loaded};

/// The maximum number of entries that one usage query visits.
const MAX_ENTRIES_PER_RESPONSE: usize = 4_000;

/// A directory on the stack of the walk.
struct Frame {
    resolved: ResolvedPath,
    names: NamePages,
}

struct Walk<'t, 'e> {
    txn: &'t Txn<'e>,
    caller: &'t Caller,
    part: UsagePart,
    stack: Vec<Frame>,
}

/// Counts one bounded part of the disk usage (files, directories and bytes) at and under
/// `resolved`. `after` is the cursor returned with the previous part, or `None` for the first part.
/// Only what `caller` sees is counted.
pub(crate) fn count_part(
    txn: &Txn<'_>,
    caller: &Caller,
    resolved: ResolvedPath,
    after: Option<&FsPath>,
) -> Read<UsagePart> {
    let mut walk = Walk {
        txn,
        caller,
        part: UsagePart::default(),
        stack: Vec::new(),
    };
    match (&resolved.inode, after) {
        (InodeRecord::File(file), _) => {
            walk.part.files = 1;
            walk.part.bytes = file.size;
        }
        (InodeRecord::Dir(_), None) => walk.enter(resolved)?,
        (InodeRecord::Dir(_), Some(after)) => walk.resume(resolved, after)?,
    }
    walk.run()?;
    Ok(walk.part)
}

impl Walk<'_, '_> {
    /// Counts a directory and adds its stored totals. Its entries are visited only if it has
    /// subdirectories.
    fn enter(&mut self, resolved: ResolvedPath) -> Read<()> {
        let Some(dir) = resolved.dir() else {
            return Ok(());
        };
        self.part.directories += 1;
        self.part.files += dir.children.saturating_sub(dir.child_totals.directories);
        self.part.bytes = self.part.bytes.wrapping_add(dir.child_totals.bytes);
        let unloaded = resolved.mount_ctx.is_some() && dir.loaded != Loaded::Complete;
        if unloaded && self.part.unloaded.len() < MAX_UNLOADED {
            self.part.unloaded.push(resolved.path.clone());
        }
        self.push_dir(resolved, String::new())
    }

    fn push_dir(&mut self, resolved: ResolvedPath, start: String) -> Read<()> {
        let names = if self.caller.is_masked(&resolved) {
            let entries = self.caller.masked_entries(self.txn, &resolved, &start)?;
            NamePages::of_entries(resolved.id, entries)
        } else if resolved
            .dir()
            .is_some_and(|dir| dir.child_totals.directories > 0)
        {
            NamePages::new(resolved.id, start)
        } else {
            return Ok(());
        };
        self.stack.push(Frame { resolved, names });
        Ok(())
    }

    /// Rebuilds the directory stack so that the disk usage walk resumes at the cursor `after`. The
    /// previous request already counted `after` itself, but did not visit the entries under it.
    fn resume(&mut self, root: ResolvedPath, after: &FsPath) -> Read<()> {
        let mut dir = root;
        let relative = after.relative_to(&dir.path).unwrap_or_default().to_owned();
        for name in relative.split('/').filter(|name| !name.is_empty()) {
            let child = self.caller.child(self.txn, &dir, name)?;
            self.push_dir(dir, format!("{name}\0"))?;
            match child.filter(|child| child.dir().is_some()) {
                Some(child) => dir = child,
                None => return Ok(()),
            }
        }
        self.push_dir(dir, String::new())
    }

    fn run(&mut self) -> Read<()> {
        let mut budget = MAX_ENTRIES_PER_RESPONSE;
        while let Some(frame) = self.stack.last_mut() {
            let Some((name, entry)) = frame.names.pop(self.txn)? else {
                self.stack.pop();
                continue;
            };
            // An entry whose path is too long is counted, but cannot be entered or used as the
            // cursor.
            let path = frame.resolved.path.join(&name).ok();
            if entry.kind == FileKind::Directory {
                let dir = frame.resolved.clone();
                match &path {
                    Some(_) => match self.caller.child(self.txn, &dir, &name)? {
                        Some(child) => self.enter(child)?,
                        // A hidden mount must not become the cursor.
                        None => continue,
                    },
                    None => self.part.directories += 1,
                }
            }
            budget = budget.saturating_sub(1);
            if budget == 0 && path.is_some() {
                self.part.next = path;
                return Ok(());
            }
        }
        Ok(())
    }
}
