//! Translates between the FUSE protocol and the operations of a mount.
//!
//! Requests arrive on the session's threads. One that needs no waiting is handled there, which saves a
//! third of the time of a small read. Any other continues as a task, so slow requests never occupy those
//! threads.

mod convert;
mod dispatch;
mod listing;
mod locks;
pub(crate) mod untyped;
mod waits;

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_client::WalkVisit;
use arustio_types::path::MAX_NAME;
use fuser::{
    FileHandle as HandleNo, FileType, Filesystem, FopenFlags, INodeNo, InitFlags, IoctlFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, SecurityContext, SetAttr,
    TimeOrNow, WriteFlags, XattrFlags,
};
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;
use tokio::runtime::Handle;

use crate::attributes::{Kind, PermissionView};
use crate::errno::{self, Result};
use crate::file::{Origin, WriteMode};
use crate::handles::{Access, FileHandle, HandleTable};
use crate::inode::{Entry, Inode};
use crate::namespace::IfPruned;
use crate::operations::counters::Operation;
use crate::operations::directory::DirectoryHandle;
use crate::operations::entries::Entries;
use crate::operations::file_locks::FileLocks;
use crate::operations::files::{Files, OpenRequest};
use crate::operations::setattr::{AttributeWriter, Caller, SetAttributes};
use crate::operations::xattr;
use crate::publish::Publisher;
use crate::staging::Change;
use crate::tasks::{Tasks, check_not_abandoned};
use convert::{
    BLOCK_BYTES, GENERATION, PlainListing, PlusListing, code, file_attr, mode_to_store, open_flags,
    open_request, permission_bits, permissions, reply_xattr, text,
};
use locks::LockRequest;
pub(crate) use waits::Waits;
use waits::{Call, CallKind};

const MAX_WRITE_BYTES: u32 = 1 << 20;
/// The limit for asynchronous requests, such as read-ahead and `RELEASE`.
const MAX_BACKGROUND_REQUESTS: u16 = 256;
/// The capacity that `statfs` reports. The capacity of a store is unknown.
const REPORTED_CAPACITY_BYTES: u64 = 1 << 50;

/// The FUSE request handlers.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) entries: Arc<Entries>,
    pub(crate) attributes: Arc<AttributeWriter>,
    pub(crate) files: Arc<Files>,
    pub(crate) file_locks: Arc<FileLocks>,
    pub(crate) directories: Arc<HandleTable<DirectoryHandle>>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) tasks: Tasks,
    pub(crate) waits: Arc<Waits>,
    pub(crate) runtime: Handle,
    /// The directory of the local files that the kernel reads directly (FUSE passthrough), or
    /// `None` to disable that.
    pub(crate) backing_dir: Option<PathBuf>,
    pub(crate) view: PermissionView,
    pub(crate) device: untyped::ReplyDevice,
}

impl Session {
    fn inode(&self, number: INodeNo) -> Result<Arc<Inode>> {
        self.entries.inodes.get(number.0)
    }

    fn entry(&self, parent: INodeNo, name: &OsStr) -> Result<Entry> {
        if name.len() > MAX_NAME {
            return Err(Errno::NAMETOOLONG);
        }
        Ok(Entry {
            parent: self.inode(parent)?,
            name: text(name)?.into(),
        })
    }
}

/// Records that the `stat` of a thread that is walking a tree has found `inode`.
fn record_visit(visit: Option<WalkVisit>, inode: &Inode) {
    if let Some(visit) = visit {
        visit.found(inode.number, inode.kind == Kind::Directory);
    }
}

impl Filesystem for Session {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = [
            // Otherwise `O_TRUNC` is a separate request, which would publish an empty file.
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_DO_READDIRPLUS,
            // Otherwise a plain listing would create an inode for every entry.
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_POSIX_LOCKS,
            InitFlags::FUSE_FLOCK_LOCKS,
            // Otherwise the kernel requests an extended attribute before every write.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ];
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "not supported by this kernel");
            }
        }
        // Otherwise the parts of a large `O_DIRECT` write could arrive out of order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        self.files
            .kernel
            .negotiate(config, self.backing_dir.as_deref());
        // The kernel lowers these to its own limits.
        let _previous = config.set_max_write(MAX_WRITE_BYTES);
        let _previous = config.set_max_background(MAX_BACKGROUND_REQUESTS);
        Ok(())
    }

    fn destroy(&self) {
        self.runtime.block_on(async {
            self.tasks.shut_down().await;
            self.publisher.shut_down().await;
        });
    }

    fn interrupt(&self, _request: &Request, id: RequestId) -> Result<(), fuser::Errno> {
        // If the request's handler is still running, `fuser` calls this again when it returns.
        self.waits.interrupt(id.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let call = Call::new(Operation::Lookup, request, parent).with_kind(CallKind::Repeatable);
        let files = Arc::clone(&self.files);
        let entry = self.entry(parent, name);
        let visit = self.entries.namespace.support.visit(request.pid().into());
        self.reply_entry(call, reply, async move {
            let found = files.lookup(&entry?).await;
            found.inspect(|inode| record_visit(visit, inode))
        });
    }

    fn forget(&self, _request: &Request, inode: INodeNo, count: u64) {
        self.entries.inodes.forget(inode.0, count);
    }

    fn getattr(
        &self,
        request: &Request,
        inode: INodeNo,
        _handle: Option<HandleNo>,
        reply: ReplyAttr,
    ) {
        let call = Call::new(Operation::Getattr, request, inode).with_kind(CallKind::Query);
        let files = Arc::clone(&self.files);
        let inode = self.inode(inode);
        let visit = self.entries.namespace.support.visit(request.pid().into());
        self.reply_attr(call, reply, async move {
            let inode = inode?;
            files.refresh(&inode).await?;
            record_visit(visit, &inode);
            Ok(inode)
        });
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        changes: SetAttr,
        handle: Option<HandleNo>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr {
            mode,
            uid,
            gid,
            size,
            mtime: modified,
            ..
        } = changes;
        let call = Call::new(Operation::Setattr, request, inode);
        let files = Arc::clone(&self.files);
        let inode = self.inode(inode);
        let handle = handle.and_then(|handle| files.handles.get(handle.0).ok());
        let thread = request.pid();
        let user = convert::user(request);
        let mut set = SetAttributes {
            mode: mode.map(permission_bits),
            uid,
            gid,
            modified: match modified {
                Some(TimeOrNow::SpecificTime(time)) => Some(time.into()),
                // Truncating sets the time by itself.
                Some(TimeOrNow::Now) if size.is_none() => Some(self.entries.namespace.host.now()),
                _ => None,
            },
            is_explicit_time: matches!(modified, Some(TimeOrNow::SpecificTime(_))),
            clears_privileges: kill_suid_gid && size.is_none() || uid.or(gid).is_some(),
        };
        let attributes = Arc::clone(&self.attributes);
        let view = self.view;
        self.reply_attr(call, reply, async move {
            let inode = inode?;
            set.mode = set.mode.map(|mode| mode_to_store(&inode, mode, view));
            if !inode.is_open() {
                files.entries.verify_regular_file(&inode).await?;
            }
            if let Some(size) = size {
                if kill_suid_gid {
                    files.drop_privileges(&inode);
                }
                files
                    .truncate(&inode, handle.as_deref(), size, thread, user)
                    .await?;
            }
            if set != SetAttributes::default() {
                check_not_abandoned()?;
                attributes.set(&inode, set, Caller { thread, user }).await?;
            }
            inode.confirm_owner();
            Ok(inode)
        });
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        let call = Call::new(Operation::Readlink, request, inode).with_kind(CallKind::Query);
        let entries = Arc::clone(&self.entries);
        let inode = self.inode(inode);
        let work = async move {
            let inode = inode?;
            // The kernel follows a cached link without checking its attributes.
            if entries.inodes.is_expired(&inode) {
                entries.refresh(&inode).await?;
            }
            let target = inode.version().and_then(|version| version.target.clone());
            target.ok_or(Errno::INVAL)
        };
        self.run(call, reply, work, |reply, target| {
            reply.data(target.as_bytes())
        });
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let call = Call::new(Operation::Symlink, request, parent);
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        let target = text(target.as_os_str()).map(str::to_owned);
        let permissions = permissions(owner, Mode::from_bits_truncate(0o777), Mode::empty());
        self.reply_entry(call, reply, async move {
            entries.symlink(&entry?, &target?, permissions).await
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let call = Call::new(Operation::Mkdir, request, parent);
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        let permissions = permissions(owner, mode, umask);
        self.reply_entry(call, reply, async move {
            entries.mkdir(&entry?, permissions).await
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        _device: u32,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let call = Call::new(Operation::Mknod, request, parent);
        // A store cannot hold pipes, sockets or devices.
        if kind != FileType::RegularFile {
            return reply.error(code(Errno::PERM));
        }
        let files = Arc::clone(&self.files);
        let entry = self.entry(parent, name);
        let permissions = permissions(owner, mode, umask);
        let request = OpenRequest {
            flags: OFlags::WRONLY | OFlags::EXCL,
            thread: 0,
            user: convert::user(request),
        };
        self.reply_entry(call, reply, async move {
            let handle = files.create(&entry?, permissions, request).await?;
            let published = files.fsync(&handle.inode).await;
            files.release(&handle).await;
            published.inspect_err(|_| files.inodes.forget(handle.inode.number, 1))?;
            Ok(handle.inode)
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let call = Call::new(Operation::Unlink, request, parent);
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        self.reply_empty(call, reply, async move { entries.unlink(&entry?).await });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let call = Call::new(Operation::Rmdir, request, parent);
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        self.reply_empty(call, reply, async move { entries.rmdir(&entry?).await });
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let call = Call::new(Operation::Rename, request, parent);
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(code(Errno::INVAL));
        }
        let from = self.entry(parent, name);
        let to = self.entry(new_parent, new_name);
        let entries = Arc::clone(&self.entries);
        let replace = flags.is_empty();
        self.reply_empty(call, reply, async move {
            entries.rename(&from?, &to?, replace).await
        });
    }

    fn link(
        &self,
        request: &Request,
        inode: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let call = Call::new(Operation::Link, request, parent);
        let files = Arc::clone(&self.files);
        let source = self.inode(inode);
        let entry = self.entry(parent, name);
        self.reply_entry(call, reply, async move {
            let source = source?;
            let copy = files.entries.link(&source, &entry?).await?;
            files.writes.record_link(&source).await;
            Ok(copy)
        });
    }

    fn ioctl(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _handle: HandleNo,
        _flags: IoctlFlags,
        _command: u32,
        _data: &[u8],
        _size: u32,
        reply: ReplyIoctl,
    ) {
        // Python checks whether each file that it opens is a terminal.
        reply.error(code(Errno::NOTTY));
    }

    fn open(
        &self,
        request: &Request,
        inode: INodeNo,
        flags: OpenFlags,
        kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let files = Arc::clone(&self.files);
        let call = Call::new(Operation::Open, request, inode).with_kind(CallKind::Query);
        let inode = self.inode(inode);
        let request = open_request(request, flags);
        let locks = Arc::clone(&self.file_locks);
        let work = Box::pin(async move {
            let inode = inode?;
            if kill_suid_gid {
                files.drop_privileges(&inode);
            }
            let handle = files.open(inode, request).await?;
            if handle.mode.is_some() {
                locks.add_writer(&handle.inode);
            }
            Ok(Arc::new(handle))
        });
        let files = Arc::clone(&self.files);
        let send = move |reply: ReplyOpen, handle: Arc<FileHandle>| {
            let flags = open_flags(&handle);
            let backing = handle.inode.io().backing.clone();
            let number = HandleNo(files.handles.insert(handle));
            match backing.as_ref().and_then(|b| b.id(&reply, &files.kernel)) {
                Some(id) => reply.opened_passthrough(number, FopenFlags::FOPEN_NOFLUSH, id),
                None => reply.opened(number, flags),
            }
        };
        let release = |files: Arc<Files>, handle: Arc<FileHandle>| async move {
            files.release(&handle).await;
        };
        self.run_or_release(call, reply, work, send, release);
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let files = Arc::clone(&self.files);
        let entry = self.entry(parent, name);
        let call = Call::new(Operation::Create, request, parent);
        let request = open_request(request, flags);
        let permissions = permissions(owner, mode, umask);
        let work = Box::pin(async move {
            let created = files.create(&entry?, permissions, request).await;
            created.map(Arc::new)
        });
        let files = Arc::clone(&self.files);
        let view = self.view;
        let send = move |reply: ReplyCreate, handle: Arc<FileHandle>| {
            // The kernel applies these attributes even if it has newer ones. Another process may
            // already have written the file through a second inode of a moved directory, so they
            // must not be cached.
            let ttl = Duration::ZERO;
            let attr = file_attr(&handle.inode, view);
            let flags = open_flags(&handle);
            let number = HandleNo(files.handles.insert(handle));
            reply.created_with_ttls(&ttl, &ttl, &attr, GENERATION, number, flags);
        };
        let release = |files: Arc<Files>, handle: Arc<FileHandle>| async move {
            files.release(&handle).await;
            files.inodes.forget(handle.inode.number, 1);
        };
        self.run_or_release(call, reply, work, send, release);
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only a read that bypasses the page cache has a lock owner.
        let for_page_cache = owner.is_none();
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.get(handle.0);
        let work = async move {
            let handle = handle?;
            handle.kernel_reads.record_request();
            files
                .read(&handle.inode, offset, size.into(), for_page_cache)
                .await
        };
        let mut call = Call::new(Operation::Read, request, inode).with_kind(CallKind::Query);
        if for_page_cache {
            call.kind = CallKind::Repeatable;
        }
        self.run(call, reply, work, |reply, buffers| {
            let slices: Vec<_> = buffers.iter().map(|b| io::IoSlice::new(b)).collect();
            reply.data_vectored(&slices);
        });
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = data.len() as u32;
        let handle = self.files.handles.get(handle.0);
        // Read first, because a lease that is in doubt can be lost at any time.
        let is_in_doubt = handle.as_ref().is_ok_and(|it| it.inode.is_lock_in_doubt());
        let handle = match handle.and_then(|it| it.check_not_fenced().map(|()| it)) {
            Ok(handle) => handle,
            Err(errno) => return reply.error(code(errno)),
        };
        // Writeback of a mapping has an exact offset, and its caller is not the application.
        let is_writeback = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let flags = OFlags::from_bits_retain(flags.0 as u32);
        // The kernel sends `FSYNC` for `O_SYNC` and `O_DSYNC` only if the write used the page cache.
        let must_sync = handle.direct && !is_writeback && flags.intersects(OFlags::SYNC);
        let mode = if is_writeback {
            Access {
                origin: Origin::Writeback,
                ..handle.positional_mode()
            }
        } else if flags.contains(OFlags::APPEND) {
            WriteMode::Append.into()
        } else {
            handle.positional_mode()
        };
        if let Some(owner) = owner.filter(|_| !is_writeback) {
            handle.record_write(owner.0);
        }
        if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) {
            self.files.drop_privileges(&handle.inode);
        }
        self.files.counters.add_written(length);
        let _runtime = self.runtime.enter();
        let change = Change::Write(offset, data);
        if !must_sync
            && !is_in_doubt
            && let Some(result) = self.files.writes.try_apply(&handle.inode, change, mode)
        {
            self.files.counters.add_call(Operation::Write);
            return match result {
                Ok(()) => reply.written(length),
                Err(errno) => reply.error(code(errno)),
            };
        }
        let files = Arc::clone(&self.files);
        let data = data.to_vec();
        let work = async move {
            files.confirm_lock(&handle).await?;
            let change = Change::Write(offset, &data);
            match files.writes.apply(&handle.inode, change, mode).await {
                Ok(()) if must_sync => files.fsync(&handle.inode).await,
                written => written,
            }
        };
        let mut call = Call::new(Operation::Write, request, inode).with_kind(CallKind::Write);
        if is_writeback {
            // The pages must be written even if the thread that has flushed them is dying.
            call.thread = 0;
        }
        self.run(call, reply, work, move |reply, ()| reply.written(length));
    }

    fn flush(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let call = Call::new(Operation::Flush, request, inode);
        let files = Arc::clone(&self.files);
        let locks = Arc::clone(&self.file_locks);
        self.reply_empty(call, reply, async move {
            let file = files.handles.get(handle.0)?;
            let flushed = files.flush(&file, call.thread, owner.0).await;
            locks.flush(&file.inode, handle.0, owner.0);
            flushed
        });
    }

    fn fsync(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let call = Call::new(Operation::Fsync, request, inode);
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.get(handle.0);
        self.reply_empty(
            call,
            reply,
            async move { files.fsync(&handle?.inode).await },
        );
    }

    fn release(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let call = Call::new(Operation::Release, request, inode).with_kind(CallKind::Untimed);
        let files = Arc::clone(&self.files);
        let locks = Arc::clone(&self.file_locks);
        self.reply_empty(call, reply, async move {
            let file = files.handles.remove(handle.0)?;
            locks.release(&file.inode, handle.0);
            files.release(&file).await;
            Ok(())
        });
    }

    fn getlk(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        // The kernel sends no process ID with a query.
        let lock = LockRequest::fcntl(handle, owner, first..=last, kind, 0);
        let call = Call::new(Operation::Lock, request, inode).with_kind(CallKind::Query);
        self.test_lock(call, lock, reply);
    }

    fn setlk(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        owner: LockOwner,
        first: u64,
        last: u64,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockRequest::fcntl(handle, owner, first..=last, kind, pid);
        let call = Call::new(Operation::Lock, request, inode);
        self.set_lock(call, lock, waits, reply);
    }

    fn flock(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        owner: LockOwner,
        kind: LockType,
        pid: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let lock = LockRequest::flock(handle, owner, kind, pid);
        let call = Call::new(Operation::Lock, request, inode);
        self.set_lock(call, lock, waits, reply);
    }

    fn fallocate(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let call = Call::new(Operation::Fallocate, request, inode);
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.get(handle.0);
        let flags = FallocateFlags::from_bits_retain(mode.bits() as u32);
        let is_root = convert::user(request).uid == 0;
        self.reply_empty(call, reply, async move {
            let handle = handle?;
            if !is_root {
                files.drop_privileges(&handle.inode);
            }
            files.allocate(&handle, offset, length, flags).await
        });
    }

    fn opendir(&self, request: &Request, inode: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let inode = match self.inode(inode) {
            Ok(inode) => inode,
            Err(errno) => return reply.error(code(errno)),
        };
        let handle = DirectoryHandle::new(inode, request.pid(), &self.files.contents.memory);
        let handle = HandleNo(self.directories.insert(Arc::new(handle)));
        reply.opened(handle, FopenFlags::empty());
    }

    fn readdir(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let call = Call::new(Operation::Readdir, request, inode);
        self.reply_listing(call, PlainListing(reply), handle.0, offset);
    }

    fn readdirplus(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let listing = PlusListing {
            reply,
            inodes: Arc::clone(&self.entries.inodes),
            directory: inode.0,
            view: self.view,
            has_references: false,
        };
        let call = Call::new(Operation::Readdir, request, inode);
        self.reply_listing(call, listing, handle.0, offset);
    }

    fn releasedir(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        match self.directories.remove(handle.0) {
            Ok(_) => reply.ok(),
            Err(errno) => reply.error(code(errno)),
        }
    }

    fn fsyncdir(
        &self,
        request: &Request,
        inode: INodeNo,
        _handle: HandleNo,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let call = Call::new(Operation::Fsyncdir, request, inode).with_kind(CallKind::Untimed);
        let entries = Arc::clone(&self.entries);
        let directory = self.inode(inode);
        self.reply_empty(call, reply, async move {
            entries.sync_directory(&*directory?).await
        });
    }

    fn statfs(&self, _request: &Request, _inode: INodeNo, reply: ReplyStatfs) {
        let blocks = REPORTED_CAPACITY_BYTES / u64::from(BLOCK_BYTES);
        let files = u64::from(u32::MAX);
        let max_name = MAX_NAME as u32;
        reply.statfs(
            blocks,
            blocks,
            blocks,
            files,
            files,
            BLOCK_BYTES,
            max_name,
            BLOCK_BYTES,
        );
    }

    fn getxattr(
        &self,
        request: &Request,
        inode: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let call = Call::new(Operation::Getxattr, request, inode).with_kind(CallKind::Query);
        let publisher = Arc::clone(&self.publisher);
        let inode = self.inode(inode);
        let name = name.to_string_lossy().into_owned();
        let value = async move {
            let inode = inode?;
            if name == xattr::CLUSTER {
                let identity = publisher.namespace.support.cluster_identity().await;
                return identity.map(String::into_bytes).map_err(errno::log);
            }
            if xattr::needs_path(&name) && !inode.is_unlinked() {
                // The root has no entry.
                let parent = inode.entry().map(|entry| entry.parent);
                let located = publisher
                    .namespace
                    .locate(parent.as_ref().unwrap_or(&inode), IfPruned::Fail);
                located.await.map_err(errno::log)?;
            }
            xattr::get(&inode, &publisher.failures, &name)
        };
        self.run(call, reply, value, move |reply, value| {
            reply_xattr(reply, Ok(value), size);
        });
    }

    fn listxattr(&self, _request: &Request, _inode: INodeNo, size: u32, reply: ReplyXattr) {
        reply_xattr(reply, Ok(Vec::new()), size);
    }

    fn setxattr(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _name: &OsStr,
        _value: &[u8],
        _flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        reply.error(code(Errno::OPNOTSUPP));
    }

    fn removexattr(&self, _request: &Request, _inode: INodeNo, _name: &OsStr, reply: ReplyEmpty) {
        reply.error(code(Errno::OPNOTSUPP));
    }
}
