//! The handle table: open files and directories by the number that the kernel was given.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::attributes::Grant;
use crate::errno::Result;
use crate::file::{Origin, WriteMode};
use crate::host::kernel_reads::KernelReads;
use crate::host::{Host, Search};
use crate::inode::Inode;

/// The maximum number of FUSE lock owners (descriptor tables) whose writes one handle tracks.
/// Further ones are ignored, which can only cause the file to be uploaded earlier.
const MAX_TRACKED_OWNERS: usize = 64;

/// The open files or the open directories of a mount, by FUSE handle number.
#[derive(Debug)]
pub(crate) struct HandleTable<T>(RwLock<(u64, HashMap<u64, Arc<T>>)>);

impl<T> Default for HandleTable<T> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<T> HandleTable<T> {
    pub(crate) fn insert(&self, handle: Arc<T>) -> u64 {
        let (last_number, handles) = &mut *self.0.write();
        *last_number += 1;
        handles.insert(*last_number, handle);
        *last_number
    }

    pub(crate) fn get(&self, number: u64) -> Result<Arc<T>> {
        self.0.read().1.get(&number).cloned().ok_or(Errno::BADF)
    }

    pub(crate) fn remove(&self, number: u64) -> Result<Arc<T>> {
        self.0.write().1.remove(&number).ok_or(Errno::BADF)
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.0.read().1.values().cloned().collect()
    }
}

/// Describes how a handle modifies a file: its write mode, and the data needed to detect a conflict
/// with appends by another host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Access {
    pub(crate) mode: WriteMode,
    /// If set, the number of times that other hosts had appended to the file when the handle was
    /// opened. The modification is a conflict if that count has changed.
    pub(crate) remote_appends: Option<u64>,
    pub(crate) origin: Origin,
}

impl From<WriteMode> for Access {
    fn from(mode: WriteMode) -> Self {
        Self {
            mode,
            remote_appends: None,
            origin: Origin::Call,
        }
    }
}

/// An open file description. Its inode counts it as open from [`Self::open`] to [`Self::release`].
#[derive(Debug)]
pub(crate) struct FileHandle {
    pub(crate) inode: Arc<Inode>,
    /// How the handle writes (replace, append or edit), or `None` for a handle that only reads.
    pub(crate) mode: Option<WriteMode>,
    pub(crate) grant: Grant,
    /// Whether the handle bypasses the page cache.
    pub(crate) direct: bool,
    pub(crate) kernel_reads: KernelReads,
    /// The value of the inode's counter of appends by other hosts at the time this handle was
    /// opened or locked.
    remote_appends: AtomicU64,
    /// Whether the handle held a file lock when the mount lost its lease.
    is_fenced: AtomicBool,
    /// Whether the handle has had a cluster lock, which has applied its `O_TRUNC`.
    pub(crate) has_locked: AtomicBool,
    /// The thread that opened the file, and its process.
    opener: Option<(u32, u32)>,
    /// An estimate of the number that its first descriptor has.
    descriptor: usize,
    /// The FUSE lock owners (descriptor tables) that have written through this handle and have not
    /// yet sent a `FLUSH` for those writes.
    unflushed_owners: Mutex<Vec<u64>>,
}

impl FileHandle {
    pub(crate) fn open(
        host: &dyn Host,
        inode: Arc<Inode>,
        mode: Option<WriteMode>,
        direct: bool,
        thread: u32,
        grant: Grant,
    ) -> Self {
        let remote_appends = {
            let mut io = inode.io();
            io.grants.push(grant.clone());
            io.remote_appends
        };
        let is_visible_writer = mode.is_some() && thread != 0;
        let process = is_visible_writer.then(|| host.process_of(thread));
        let handle = Self {
            inode,
            mode,
            grant,
            direct,
            kernel_reads: KernelReads::new(Instant::now()),
            opener: process.flatten().map(|process| (thread, process)),
            descriptor: process.map_or(0, |_| host.count_descriptors(thread)),
            unflushed_owners: Mutex::default(),
            remote_appends: remote_appends.into(),
            is_fenced: false.into(),
            has_locked: false.into(),
        };
        handle.count(1);
        handle
    }

    pub(crate) fn release(&self) {
        self.count(-1);
        let io = &mut *self.inode.io();
        let mut equal = (0..io.grants.len()).filter(|index| io.grants[*index] == self.grant);
        // One grant of each writer remains because a later publish may include that writer's data.
        if let Some(index) = equal.nth(usize::from(self.mode.is_some())) {
            io.grants.swap_remove(index);
        }
    }

    fn count(&self, step: i32) {
        let io = &mut *self.inode.io();
        let writes = self.mode.is_some();
        let appends = self.mode == Some(WriteMode::Append);
        for (counter, applies) in [
            (&mut io.handles, true),
            (&mut io.writers, writes),
            (&mut io.appenders, appends),
            (&mut io.editors, self.grant.writes && !appends),
            (&mut io.buffered, !self.direct),
            (&mut io.direct_writers, writes && self.direct),
        ] {
            if applies {
                *counter = counter.saturating_add_signed(step);
            }
        }
    }

    /// Returns how this handle modifies the file at an explicit offset, such as through a memory
    /// mapping. Such a write is never an append, even with `O_APPEND`.
    pub(crate) fn positional_mode(&self) -> Access {
        match self.mode {
            Some(WriteMode::Replace) => WriteMode::Replace.into(),
            _ => Access {
                mode: WriteMode::Edit,
                remote_appends: Some(self.remote_appends.load(Ordering::SeqCst)),
                origin: Origin::Call,
            },
        }
    }

    /// Lets this handle edit the file although other hosts have appended to it so far.
    pub(crate) fn accept_remote_appends(&self) {
        let appends = self.inode.io().remote_appends;
        self.remote_appends.store(appends, Ordering::SeqCst);
    }

    /// Makes all further writes and lock requests through this handle fail.
    pub(crate) fn fence(&self) {
        self.is_fenced.store(true, Ordering::SeqCst);
    }

    /// Fails with `EIO` if the mount has lost a lock that this handle relies on.
    pub(crate) fn check_not_fenced(&self) -> Result<()> {
        // The inode drops an expired lease only after the handles are fenced.
        let is_fenced = self.inode.has_lost_lock() || self.is_fenced.load(Ordering::SeqCst);
        (!is_fenced).then_some(()).ok_or(Errno::IO)
    }

    /// Records a write by `owner`, a FUSE lock owner (descriptor table). The kernel reports the
    /// owner only for writes that bypass the page cache.
    pub(crate) fn record_write(&self, owner: u64) {
        let mut owners = self.unflushed_owners.lock();
        if !owners.contains(&owner) && owners.len() < MAX_TRACKED_OWNERS {
            owners.push(owner);
        }
    }

    /// Records a `FLUSH` by `owner`, a FUSE lock owner (descriptor table). Returns `true` if
    /// another owner has written through this handle and has not closed its descriptor yet.
    pub(crate) fn record_flush(&self, owner: u64) -> bool {
        let mut owners = self.unflushed_owners.lock();
        owners.retain(|other| *other != owner);
        !owners.is_empty()
    }

    /// Returns whether the closing `thread` or the opening process can still write the file.
    pub(crate) async fn has_other_descriptor(
        &self,
        host: &Arc<dyn Host>,
        thread: u32,
        device: u64,
    ) -> bool {
        let inode = self.inode.number;
        // The threads of a process share their descriptors.
        let is_other = |(opener, process): &(u32, u32)| {
            *opener != thread && host.process_of(thread) != Some(*process)
        };
        let opener = self.opener.filter(is_other).map(|(_, process)| process);
        let host = Arc::clone(host);
        let holds = move |id, range| id != 0 && host.has_writable(id, device, inode, range);
        let has_other_handle = self.inode.io().writers > 1;
        let range = if has_other_handle {
            Search::All
        } else {
            Search::Near(self.descriptor)
        };
        if holds(thread, range) {
            return true;
        }
        let Some(process) = opener else {
            return false;
        };
        // The opener is running, so the search can block until this mount has served it.
        let search = tokio::task::spawn_blocking(move || holds(process, Search::All));
        search.await.unwrap_or(false)
    }
}
