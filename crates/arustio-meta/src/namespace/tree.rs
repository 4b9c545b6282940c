//! Walking a subtree, bounded, and freeing those that no name leads to.
//!
//! Taking a subtree out of the namespace costs one name. Its records are freed
//! afterwards, a few with each command that is applied, so that no command is long and
//! every replica frees the same ones at the same entry.

use std::collections::VecDeque;

use arustio_types::meta::FileKind;
use arustio_types::{FsPath, InodeId, LogIndex};

use super::detached::Detached;
use super::txn::{Read, Txn};
use crate::engine::record::{DentryRecord, InodeRecord, Loaded};
use crate::engine::{Family, key};

/// Names read at once.
const PAGE: usize = 256;

/// A name met on a walk.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) parent: InodeId,
    pub(crate) name: String,
    pub(crate) id: InodeId,
    pub(crate) kind: FileKind,
    pub(crate) changed_at: LogIndex,
    /// Below the root of the walk, without `/` at either end.
    pub(crate) relative: String,
}

/// The names of a directory, read a page at a time.
pub(crate) struct NamePages {
    dir: InodeId,
    queue: VecDeque<(String, DentryRecord)>,
    /// Where the next page starts; `None` after the last.
    next: Option<String>,
}

impl NamePages {
    pub(crate) fn new(dir: InodeId, start: String) -> Self {
        Self {
            dir,
            queue: VecDeque::new(),
            next: Some(start),
        }
    }

    pub(crate) fn pop(&mut self, txn: &Txn<'_>) -> Read<Option<(String, DentryRecord)>> {
        if self.queue.is_empty()
            && let Some(start) = self.next.take()
        {
            let names = txn.names(self.dir, &start, None, PAGE)?;
            if let (PAGE, Some((last, _))) = (names.len(), names.last()) {
                self.next = Some(format!("{last}\0"));
            }
            self.queue.extend(names);
        }
        Ok(self.queue.pop_front())
    }
}

/// A directory that a walk is in.
struct Frame {
    names: NamePages,
    /// Empty for the root, otherwise with a `/` at its end.
    prefix: String,
    /// The directory's own node; `None` for the root.
    node: Option<Node>,
}

impl Frame {
    fn root(id: InodeId) -> Self {
        Self {
            names: NamePages::new(id, String::new()),
            prefix: String::new(),
            node: None,
        }
    }

    fn below(node: Node) -> Self {
        Self {
            names: NamePages::new(node.id, String::new()),
            prefix: format!("{}/", node.relative),
            node: Some(node),
        }
    }

    fn child(&self, name: String, entry: &DentryRecord) -> Node {
        Node {
            parent: self.names.dir,
            relative: format!("{}{name}", self.prefix),
            name,
            id: entry.child,
            kind: entry.kind,
            changed_at: entry.changed_at,
        }
    }
}

/// Everything below a directory, children before the directory that holds them, in name
/// order. Memory grows with depth, not with size.
pub(crate) struct Walk<'t, 'e> {
    txn: &'t Txn<'e>,
    stack: Vec<Frame>,
}

/// Walks everything below a directory.
pub(crate) fn walk<'t, 'e>(txn: &'t Txn<'e>, root: InodeId) -> Walk<'t, 'e> {
    let stack = vec![Frame::root(root)];
    Walk { txn, stack }
}

/// As [`walk`], from behind a name that was visited before, relative to the root. Whether
/// that is still there does not matter.
pub(crate) fn walk_after<'t, 'e>(
    txn: &'t Txn<'e>,
    root: InodeId,
    after: Option<&str>,
) -> Read<Walk<'t, 'e>> {
    let mut walk = walk(txn, root);
    let names = after.into_iter().flat_map(|after| after.split('/'));
    let mut names = names.peekable();
    while let (Some(name), Some(frame)) = (names.next(), walk.stack.last_mut()) {
        frame.names.next = Some(format!("{name}\0"));
        if names.peek().is_none() {
            break;
        }
        // Its children come before itself, so it is still to be visited.
        match txn.dentry(frame.names.dir, name)? {
            Some(entry) if entry.kind == FileKind::Directory => {
                let node = frame.child(name.to_owned(), &entry);
                walk.stack.push(Frame::below(node));
            }
            _ => break,
        }
    }
    Ok(walk)
}

impl Walk<'_, '_> {
    fn step(&mut self) -> Read<Option<Node>> {
        while let Some(frame) = self.stack.last_mut() {
            match frame.names.pop(self.txn)? {
                Some((name, entry)) => {
                    let node = frame.child(name, &entry);
                    if node.kind == FileKind::File {
                        return Ok(Some(node));
                    }
                    self.stack.push(Frame::below(node));
                }
                None => {
                    if let Some(node) = self.stack.pop().and_then(|frame| frame.node) {
                        return Ok(Some(node));
                    }
                }
            }
        }
        Ok(None)
    }
}

impl Iterator for Walk<'_, '_> {
    type Item = Read<Node>;

    fn next(&mut self) -> Option<Read<Node>> {
        self.step().transpose()
    }
}

/// What a bounded look at a subtree found.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Names below the root.
    pub(crate) names: u64,
    /// Objects that a UFS has for them, markers included.
    pub(crate) objects: u64,
    /// A directory whose listing is not complete.
    pub(crate) unloaded: Option<FsPath>,
    /// The latest change of a name.
    pub(crate) newest: LogIndex,
    /// Nothing was left out.
    pub(crate) complete: bool,
}

/// Looks at a subtree, at most at so many names.
pub(crate) fn survey(txn: &Txn<'_>, root: InodeId, path: &FsPath, limit: u64) -> Read<Survey> {
    let mut found = Survey {
        complete: true,
        ..Survey::default()
    };
    survey_dir(txn, root, path, &mut found)?;
    for node in walk(txn, root) {
        let node = node?;
        if found.names == limit {
            found.complete = false;
            break;
        }
        found.names += 1;
        found.newest = found.newest.max(node.changed_at);
        match node.kind {
            FileKind::File => found.objects += 1,
            FileKind::Directory => {
                if let Ok(path) = path.join_relative(&node.relative) {
                    survey_dir(txn, node.id, &path, &mut found)?;
                }
            }
        }
    }
    Ok(found)
}

fn survey_dir(txn: &Txn<'_>, id: InodeId, path: &FsPath, found: &mut Survey) -> Read<()> {
    if let InodeRecord::Dir(dir) = txn.named_inode(id)? {
        found.objects += u64::from(dir.marker.is_some());
        if dir.loaded != Loaded::Complete && found.unloaded.is_none() {
            found.unloaded = Some(path.clone());
        }
    }
    Ok(())
}

/// Leaves a directory and everything below it, to which no name leads any more, to be
/// freed.
pub(crate) fn discard(txn: &mut Txn<'_>, root: InodeId) {
    txn.put_raw(Family::Jobs, key::garbage(root), Vec::new());
}

/// The tree that is freed next.
pub(crate) fn first_discarded(txn: &Txn<'_>) -> Read<Option<InodeId>> {
    let next = txn.keys(Family::Jobs, key::RECORDS, 1)?;
    let root = next.first().and_then(|at| key::tagged_number(at));
    Ok(root.map(InodeId::new))
}

/// Frees a few records of what was discarded.
pub(crate) fn free_some(txn: &mut Txn<'_>, limit: usize) -> Read<()> {
    let mut budget = limit;
    while budget > 0 {
        let Some(root) = first_discarded(txn)? else {
            return Ok(());
        };
        let freed = free_below(txn, root, budget)?;
        if freed < budget {
            txn.delete_inode(root);
            txn.delete(Family::Jobs, key::garbage(root));
            Detached::forget(txn, root);
        }
        budget -= freed;
    }
    Ok(())
}

fn free_below(txn: &mut Txn<'_>, root: InodeId, limit: usize) -> Read<usize> {
    let mut noted = Detached::load(txn, root)?;
    let left = walk_after(txn, root, noted.freed.as_deref())?;
    let doomed: Vec<Node> = left.take(limit).collect::<Read<_>>()?;
    for node in &doomed {
        free(txn, node);
    }
    if let Some(last) = doomed.last() {
        noted.freed = Some(last.relative.clone());
        noted.store(txn, root);
    }
    Ok(doomed.len())
}

/// Frees one name of a detached tree. The counts of such trees are not kept.
pub(crate) fn free(txn: &mut Txn<'_>, node: &Node) {
    txn.delete(Family::Dentries, key::dentry(node.parent, &node.name));
    txn.delete_inode(node.id);
}
