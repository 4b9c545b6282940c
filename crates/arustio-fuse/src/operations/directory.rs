//! Open directories: merges the namespace's listing with the files that are not published yet.
//!
//! An offset is the hash of a name. It stays valid when entries are deleted, and it is the same for
//! every handle. The listing is restarted after that name when an application seeks or has been idle.
//!
//! While the kernel processes one reply with attributes, the inodes of the next one are prepared.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ErrorKind, FsError, ListOptions};
use arustio_types::meta::{FileStatus, Guard};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use rustix::io::Errno;
use tokio::sync::Mutex;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout};

use crate::attributes::Kind;
use crate::budget::{Budget, Reservation};
use crate::errno::{self, Result};
use crate::inode::{Entry, Inode, InodeTable, Observed};
use crate::namespace::IfPruned;
use crate::operations::entries::Entries;
use crate::retry::should_retry;

/// The smallest `readdir` offset of a directory entry. `.` and `..` come before it.
const FIRST_OFFSET: u64 = 3;

/// The maximum number of entries that are prepared in advance. They fill a reply of 128 KiB.
const MAX_PREPARED_ENTRIES: usize = 832;
/// How long preparing entries waits for the next page, and so can delay the next request.
const PREPARE_TIMEOUT: Duration = Duration::from_millis(3);

/// Receives the entries of one `readdir` request.
pub(crate) trait Sink: Send {
    /// Returns whether the next entry includes attributes and gives the kernel a reference.
    fn gives_references(&self) -> bool;

    /// Adds an entry without giving the kernel a reference. Returns `false` if the reply is full.
    fn add_number(&mut self, offset: u64, name: &str, number: u64, kind: Kind) -> bool;

    /// Adds a file that may be a symbolic link, without a type. Returns `false` if the reply is full.
    fn add_untyped(&mut self, offset: u64, name: &str, number: u64) -> bool;

    /// Adds an entry with its attributes. Returns `false` if the reply is full.
    fn add_inode(&mut self, offset: u64, name: &str, inode: &Arc<Inode>) -> bool;
}

/// A directory that an application has open.
#[derive(Debug)]
pub(crate) struct DirectoryHandle {
    inode: Arc<Inode>,
    cursor: Mutex<Cursor>,
}

#[derive(Debug)]
struct Cursor {
    names: NameLog,
    listing: Option<Listing>,
    /// The most recently listed entries, from the offset `recent_from` to the current position of
    /// `listing`. They are buffered because the kernel requests some of them again if the
    /// application's buffer is smaller than the kernel's.
    recent: VecDeque<Item>,
    recent_from: u64,
    /// The last name that `listing` has produced.
    after: Option<Arc<str>>,
    /// The thread that has opened the directory, or 0 if it is outside this PID namespace.
    thread: u32,
    last_used: Instant,
}

/// The names that `readdir` has returned, in order, so that an offset can be resolved after its
/// entry is deleted.
#[derive(Debug)]
struct NameLog {
    text: String,
    ends: Vec<usize>,
    memory: Reservation,
}

#[derive(derive_more::Debug)]
#[debug("Listing {{ .. }}")]
struct Listing {
    stream: BoxStream<'static, Result<FileStatus, FsError>>,
    peeked: Option<FileStatus>,
    /// The next entries, which precede `peeked` and `local`.
    prepared: VecDeque<Item>,
    /// The names of files that this mount has written but not yet uploaded, and that the listing
    /// has not returned yet.
    local: VecDeque<Arc<str>>,
    observed: Observed,
}

#[derive(Debug)]
struct Item {
    offset: u64,
    name: Arc<str>,
    /// The entry's status in the namespace, and when it was requested. `None` for a file that
    /// existed only in this mount when the listing started.
    stored: Option<(Arc<FileStatus>, Observed)>,
    prepared: Option<PreparedInode>,
}

/// A reference to an inode that the kernel has not received. It is released on drop.
#[derive(derive_more::Debug)]
#[debug("PreparedInode {{ .. }}")]
struct PreparedInode {
    table: Arc<InodeTable>,
    inode: Option<Arc<Inode>>,
}

impl PreparedInode {
    /// Returns the inode with its reference, if it is still the one at `entry`.
    fn take_if_current(mut self, entry: &Entry) -> Option<Arc<Inode>> {
        let current = self.table.find(entry)?;
        self.inode.take_if(|inode| Arc::ptr_eq(inode, &current))
    }
}

impl Drop for PreparedInode {
    fn drop(&mut self) {
        if let Some(inode) = &self.inode {
            self.table.forget(inode.number, 1);
        }
    }
}

enum Next {
    Item(Item),
    /// The next page has not arrived, and the caller does not want to wait.
    Pending,
    End,
}

impl DirectoryHandle {
    pub(crate) fn new(inode: Arc<Inode>, thread: u32, memory: &Arc<Budget>) -> Self {
        let names = NameLog {
            text: String::new(),
            ends: Vec::new(),
            memory: memory.empty(),
        };
        let cursor = Mutex::new(Cursor {
            names,
            listing: None,
            recent: VecDeque::new(),
            recent_from: 0,
            after: None,
            thread,
            last_used: Instant::now(),
        });
        Self { inode, cursor }
    }

    /// Adds the entries after `offset` to `sink` until it is full.
    pub(crate) async fn read<S: Sink>(
        &self,
        entries: &Entries,
        offset: u64,
        sink: &mut S,
    ) -> Result<()> {
        let cursor = &mut *self.cursor.lock().await;
        cursor.seek(entries, &self.inode, offset).await?;
        let parent = self.inode.entry().map(|entry| entry.parent.number);
        let dots = [
            (1, ".", self.inode.number),
            (2, "..", parent.unwrap_or(self.inode.number)),
        ];
        for (at, name, number) in dots.into_iter().filter(|(at, ..)| *at > offset) {
            sink.add_number(at, name, number, Kind::Directory);
        }
        let mut index = 0;
        let mut added = false;
        let result = loop {
            if index == cursor.recent.len() {
                match cursor.next(entries, &self.inode, !added).await {
                    Ok(Next::Item(item)) => cursor.recent.push_back(item),
                    Ok(Next::Pending | Next::End) => break Ok(()),
                    Err(errno) => break Err(errno),
                }
            }
            match self.add(entries, &mut cursor.recent[index], sink).await {
                Ok(true) => added = true,
                Ok(false) => break Ok(()),
                Err(Errno::NOENT) => {}
                Err(errno) => break Err(errno),
            }
            index += 1;
        };
        cursor.last_used = Instant::now();
        // The entries in the reply hold kernel references. The next request gets the error.
        result.or_else(|errno| added.then_some(()).ok_or(errno))
    }

    /// Adds the entries of the next reply to the inode table.
    pub(crate) async fn prepare_next_reply(&self, entries: &Entries) {
        let Ok(mut cursor) = self.cursor.try_lock() else {
            return;
        };
        let count = (2 * cursor.recent.len()).min(MAX_PREPARED_ENTRIES);
        let Some(listing) = &mut cursor.listing else {
            return;
        };
        let prepare = listing.prepare(entries, &self.inode, count);
        if let Ok(Err(error)) = timeout(PREPARE_TIMEOUT, prepare).await {
            // The request that reaches this position handles the error.
            listing.stream = futures::stream::iter([Err(error)]).boxed();
        }
    }

    /// Adds one directory entry to `sink`, and returns `false` if the reply is full. Fails with `ENOENT`
    /// if the entry was deleted after it was listed.
    async fn add<S: Sink>(&self, entries: &Entries, item: &mut Item, sink: &mut S) -> Result<bool> {
        let entry = Entry {
            parent: Arc::clone(&self.inode),
            name: Arc::clone(&item.name),
        };
        let is_unchanged = |(_, observed): &&(_, Observed)| {
            !entries.locks.changed_since(&entry.key(), observed.sent)
        };

        let gives_reference = sink.gives_references();
        let mut inode = None;
        if let Some((status, observed)) = item.stored.as_ref().filter(is_unchanged) {
            if status.maybe_link {
                let (number, _) = entries.inodes.predict(&entry, status);
                return Ok(sink.add_untyped(item.offset, &item.name, number));
            }
            if !gives_reference {
                let (number, kind) = entries.inodes.predict(&entry, status);
                return Ok(sink.add_number(item.offset, &item.name, number, kind));
            }
            let observe = || (entries.inodes).observe(&entry, Arc::clone(status), *observed);
            let prepared = item.prepared.take();
            inode = prepared
                .and_then(|prepared| prepared.take_if_current(&entry))
                .or_else(observe);
        }
        let inode = match inode {
            Some(inode) => inode,
            None => entries.lookup(&entry).await?,
        };
        let added = sink.add_inode(item.offset, &item.name, &inode);
        if !added || !gives_reference {
            entries.inodes.forget(inode.number, 1);
        }
        Ok(added)
    }

    /// Drops this handle's directory listing if it has not been used since `instant`. An idle
    /// listing holds buffered pages, and may hold the lock for refreshing the directory from the
    /// store, which blocks other clients.
    pub(crate) fn release_idle(&self, instant: Instant) {
        if let Ok(mut cursor) = self.cursor.try_lock()
            && cursor.last_used < instant
        {
            cursor.listing = None;
        }
    }
}

impl Cursor {
    /// Positions the cursor after the entry at `offset`.
    async fn seek(&mut self, entries: &Entries, directory: &Inode, offset: u64) -> Result<()> {
        // A reply ends after `..` if the first entry has no type.
        let is_same_position =
            offset.max(FIRST_OFFSET - 1) == self.recent_from.max(FIRST_OFFSET - 1);
        if let Some(index) = self.recent.iter().position(|item| item.offset == offset) {
            self.recent.drain(..=index);
        } else if offset == 0 || !is_same_position {
            (self.listing, self.after, self.recent_from) = (None, None, 0);
            self.recent.clear();
            if offset == 0 {
                self.names.clear();
            } else if offset >= FIRST_OFFSET {
                let removed = || {
                    entries
                        .inodes
                        .find_removed(directory, |n| offset_of(n) == offset)
                };
                self.after = self.names.find(offset).map(Arc::from).or_else(removed);
                if self.after.is_none() {
                    self.skip_to(entries, directory, offset).await?;
                }
            }
        }
        self.recent_from = offset;
        Ok(())
    }

    /// Advances the listing to `offset`, a `readdir` offset that another handle has returned. Fails
    /// with `ESTALE` if the entry at that offset no longer exists, because continuing from any
    /// other position would repeat or omit entries.
    async fn skip_to(&mut self, entries: &Entries, directory: &Inode, offset: u64) -> Result<()> {
        while let Next::Item(item) = self.next(entries, directory, true).await? {
            entries.namespace.record_progress();
            if item.offset == offset {
                return Ok(());
            }
        }
        Err(Errno::STALE)
    }

    /// Returns the next directory entry, and starts the listing again if its directory has moved or
    /// it has failed. Without `wait`, returns `Pending` if the next page has not arrived.
    async fn next(&mut self, entries: &Entries, directory: &Inode, wait: bool) -> Result<Next> {
        let mut retry = None;
        loop {
            let start = || Listing::start(entries, directory, self.thread, self.after.as_deref());
            let error = match self.listing.get_or_insert_with(start).next(wait).await {
                Ok(Next::Item(item)) => {
                    self.names.push(&item.name);
                    self.after = Some(Arc::clone(&item.name));
                    return Ok(Next::Item(item));
                }
                Ok(next) => return Ok(next),
                Err(error) => error,
            };
            self.listing = None;
            let retry = retry.get_or_insert_with(|| entries.namespace.retry());
            if error.kind() == ErrorKind::Moved && !retry.is_expired() {
                let if_pruned = if entries.inodes.has_unpublished_below(directory) {
                    IfPruned::Create
                } else {
                    IfPruned::Fail
                };
                match entries.namespace.locate(directory, if_pruned).await {
                    Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Next::End),
                    located => located.map_err(errno::log)?,
                }
            } else if !(should_retry(&error) && retry.backoff().await) {
                return Err(errno::log(error));
            }
        }
    }
}

impl Listing {
    fn start(entries: &Entries, directory: &Inode, thread: u32, after: Option<&str>) -> Self {
        let observed = Observed::now();
        // Take these first: a file that is published in between is then in one of the two.
        let mut local = entries.inodes.unpublished_names(directory);
        local.extend(entries.publisher.unsaved.new_names(directory));
        local.sort();
        local.dedup();
        local.retain(|name| after.is_none_or(|after| **name > *after));
        let (path, id) = directory.location();
        let mut options = ListOptions::new()
            .start_after(after.map(str::to_owned))
            // The kernel reports 0 for every thread outside this process's PID namespace.
            .walker((thread != 0).then_some(u64::from(thread)))
            .guards(vec![Guard {
                path: path.clone(),
                id,
            }]);
        options.on_demand = true;
        Self {
            stream: entries.namespace.fs.list(&path, options).fuse().boxed(),
            peeked: None,
            prepared: VecDeque::new(),
            local: local.into(),
            observed,
        }
    }

    /// Reads entries and creates their inodes until `count` are prepared. Cancel safe.
    async fn prepare(
        &mut self,
        entries: &Entries,
        directory: &Arc<Inode>,
        count: usize,
    ) -> Result<(), FsError> {
        while self.prepared.len() < count
            && let Next::Item(mut item) = self.next_unprepared(true).await?
        {
            let entry = Entry {
                parent: Arc::clone(directory),
                name: Arc::clone(&item.name),
            };
            // The kernel's directory lock is not held here, so a change may be in progress.
            if let Some((status, observed)) = item.stored.as_ref()
                && !status.maybe_link
            {
                let table = Arc::clone(&entries.inodes);
                let observe = || table.observe(&entry, Arc::clone(status), *observed);
                let inode = (entries.locks).if_unchanged(&entry.key(), observed.sent, observe);
                item.prepared = inode.map(|inode| PreparedInode { table, inode });
            }
            self.prepared.push_back(item);
        }
        Ok(())
    }

    async fn next(&mut self, wait: bool) -> Result<Next, FsError> {
        match self.prepared.pop_front() {
            Some(item) => Ok(Next::Item(item)),
            None => self.next_unprepared(wait).await,
        }
    }

    async fn next_unprepared(&mut self, wait: bool) -> Result<Next, FsError> {
        if self.peeked.is_none() {
            let next = match unconstrained(self.stream.next()).now_or_never() {
                Some(next) => next,
                None if wait => {
                    let next = self.stream.next().await;
                    // Nothing was buffered, so this entry and the following ones are current.
                    self.observed.current_at = Instant::now();
                    next
                }
                None => return Ok(Next::Pending),
            };
            self.peeked = next.transpose()?;
        }
        let stored_name = self.peeked.as_ref().and_then(|status| status.path.name());
        let is_first = |local: &mut Arc<str>| stored_name.is_none_or(|name| **local <= *name);
        let (name, stored) = if self.local.front_mut().is_some_and(is_first) {
            let name = self.local.pop_front().unwrap_or_default();
            self.peeked
                .take_if(|status| status.path.name() == Some(&name));
            (name, None)
        } else {
            let Some(status) = self.peeked.take() else {
                return Ok(Next::End);
            };
            let name = Arc::from(status.path.name().unwrap_or_default());
            (name, Some((Arc::new(status), self.observed)))
        };
        let offset = offset_of(&name);
        Ok(Next::Item(Item {
            offset,
            name,
            stored,
            prepared: None,
        }))
    }
}

/// Returns the `readdir` offset of the entry `name`, which is positive as an `off_t`.
fn offset_of(name: &str) -> u64 {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(name);
    (hash >> 1).max(FIRST_OFFSET)
}

impl NameLog {
    fn newest_first(&self) -> impl Iterator<Item = &str> {
        (0..self.ends.len()).rev().map(|index| {
            let start = index
                .checked_sub(1)
                .map_or(0, |previous| self.ends[previous]);
            &self.text[start..self.ends[index]]
        })
    }

    /// Appends `name` to the log of returned names. Does nothing unless `name` sorts after the last
    /// name in the log.
    fn push(&mut self, name: &str) {
        if self.newest_first().next().is_none_or(|last| last < name) {
            self.text.push_str(name);
            self.ends.push(self.text.len());
            let bytes = self.text.capacity() + self.ends.capacity() * size_of::<usize>();
            self.memory.set(bytes as u64);
        }
    }

    fn find(&self, offset: u64) -> Option<&str> {
        self.newest_first().find(|name| offset_of(name) == offset)
    }

    fn clear(&mut self) {
        self.text.clear();
        self.ends.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_resolves_to_its_name_and_a_repeated_listing_adds_nothing() {
        let mut names = NameLog {
            text: String::new(),
            ends: Vec::new(),
            memory: Budget::new(0).empty(),
        };
        ["b", "dd", "b", "dd", "f"]
            .into_iter()
            .for_each(|name| names.push(name));
        assert_eq!(names.text, "bddf");
        assert_eq!(names.find(offset_of("dd")), Some("dd"));
        assert_eq!(names.find(offset_of("d")), None);
    }
}
