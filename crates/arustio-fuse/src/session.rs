//! Translates between the FUSE protocol and the operations of a mount.
//!
//! Requests arrive on the session's threads. One that needs no waiting is handled there, which saves a
//! third of the time of a small read. Any other continues as a task, so slow requests never occupy those
//! threads.

mod convert;

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use arustio_types::path::MAX_NAME;
use fuser::{
    FileHandle as HandleNo, Filesystem, FopenFlags, INodeNo, InitFlags, IoctlFlags, KernelConfig,
    LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyOpen, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use rustix::fs::{FallocateFlags, FileType, OFlags};
use rustix::io::Errno;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::errno::{self, Result};
use crate::handles::{FileHandle, HandleTable};
use crate::inode::{Entry, Inode, ROOT, Source};
use crate::namespace::IfPruned;
use crate::operations::directory::DirectoryHandle;
use crate::operations::entries::Entries;
use crate::operations::files::{Files, OpenRequest};
use crate::operations::setattr::{AttributeWriter, Caller, SetAttributes};
use crate::operations::xattr;
use crate::publish::Publisher;
use crate::staging::Change;
use crate::staging::state::WriteMode;
use crate::tasks::Tasks;
use convert::{
    BLOCK_BYTES, GENERATION, PlainListing, PlusListing, code, file_attr, open_request, permissions,
    reply_xattr, text,
};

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
    pub(crate) directories: Arc<HandleTable<DirectoryHandle>>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) tasks: Tasks,
    pub(crate) runtime: Handle,
    /// The directory of the local files that the kernel reads directly (FUSE passthrough), or
    /// `None` to disable that.
    pub(crate) backing_dir: Option<PathBuf>,
    pub(crate) umask: u32,
}

impl Session {
    /// Runs `work` on this thread until it has to wait, and as a task from then on.
    fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut work = Box::pin(work);
        let _runtime = self.runtime.enter();
        if work.as_mut().poll(&mut Context::from_waker(Waker::noop())) == Poll::Pending {
            self.tasks.spawn(work);
        }
    }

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

    fn reply_entry(
        &self,
        parent: INodeNo,
        reply: ReplyEntry,
        work: impl Future<Output = Result<Arc<Inode>>> + Send + 'static,
    ) {
        let inodes = Arc::clone(&self.entries.inodes);
        let umask = self.umask;
        let source = Source::Lookup(Instant::now());
        self.run(async move {
            match work.await {
                Ok(inode) => {
                    let lease = inodes.lease(&inode, parent.0, source);
                    let attr = file_attr(&inode, umask);
                    reply.entry_with_ttls(&lease.attributes, &lease.entry, &attr, GENERATION);
                }
                Err(errno) => reply.error(code(errno)),
            }
        });
    }

    fn reply_attr(
        &self,
        reply: ReplyAttr,
        work: impl Future<Output = Result<Arc<Inode>>> + Send + 'static,
    ) {
        let umask = self.umask;
        self.run(async move {
            match work.await {
                Ok(inode) => reply.attr(&inode.attribute_ttl(), &file_attr(&inode, umask)),
                Err(errno) => reply.error(code(errno)),
            }
        });
    }

    fn reply_empty(
        &self,
        reply: ReplyEmpty,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        self.run(async move {
            match work.await {
                Ok(()) => reply.ok(),
                Err(errno) => reply.error(code(errno)),
            }
        });
    }
}

fn open_flags(handle: &FileHandle) -> FopenFlags {
    // The pages of an inode stay valid: other contents get another inode.
    let mut flags = FopenFlags::FOPEN_KEEP_CACHE;
    flags.set(FopenFlags::FOPEN_DIRECT_IO, handle.direct);
    flags.set(FopenFlags::FOPEN_NOFLUSH, handle.mode.is_none());
    flags
}

impl Filesystem for Session {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = [
            // Otherwise `O_TRUNC` is a separate request, which would publish an empty file.
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            // Otherwise the kernel requests an extended attribute before every write.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ];
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "not supported by this kernel");
            }
        }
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

    fn lookup(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let files = Arc::clone(&self.files);
        let entry = self.entry(parent, name);
        self.reply_entry(parent, reply, async move { files.lookup(&entry?).await });
    }

    fn forget(&self, _request: &Request, inode: INodeNo, count: u64) {
        self.entries.inodes.forget(inode.0, count);
    }

    fn getattr(
        &self,
        _request: &Request,
        inode: INodeNo,
        _handle: Option<HandleNo>,
        reply: ReplyAttr,
    ) {
        let files = Arc::clone(&self.files);
        let inode = self.inode(inode);
        self.reply_attr(reply, async move {
            let inode = inode?;
            files.refresh(&inode).await.map(|()| inode)
        });
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        _accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _changed: Option<SystemTime>,
        handle: Option<HandleNo>,
        _created: Option<SystemTime>,
        _checked: Option<SystemTime>,
        _backed_up: Option<SystemTime>,
        _flags: Option<fuser::BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let files = Arc::clone(&self.files);
        let inode = self.inode(inode);
        let handle = handle.and_then(|handle| files.handles.get(handle.0).ok());
        let thread = request.pid();
        let user = convert::user(request);
        let set = SetAttributes {
            mode: mode.map(|mode| mode & 0o7777),
            uid,
            gid,
            modified: match modified {
                Some(TimeOrNow::SpecificTime(time)) => Some(time.into()),
                // Truncating sets the time by itself.
                Some(TimeOrNow::Now) if size.is_none() => Some(self.attributes.clock.now()),
                _ => None,
            },
            is_explicit_time: matches!(modified, Some(TimeOrNow::SpecificTime(_))),
            clears_privileges: kill_suid_gid && size.is_none() || uid.or(gid).is_some(),
        };
        let attributes = Arc::clone(&self.attributes);
        self.reply_attr(reply, async move {
            let inode = inode?;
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
                attributes.set(&inode, set, Caller { thread, user }).await?;
            }
            inode.confirm_owner();
            Ok(inode)
        });
    }

    fn readlink(&self, _request: &Request, inode: INodeNo, reply: ReplyData) {
        let target = |inode: Arc<Inode>| inode.version()?.target.clone();
        match self
            .inode(inode)
            .and_then(|inode| target(inode).ok_or(Errno::INVAL))
        {
            Ok(target) => reply.data(target.as_bytes()),
            Err(errno) => reply.error(code(errno)),
        }
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        let target = text(target.as_os_str()).map(str::to_owned);
        let permissions = permissions(owner, 0o777, 0);
        let thread = request.pid();
        self.reply_entry(parent, reply, async move {
            let entry = entry?;
            let target = target?;
            let symlink = |this_try| entries.symlink(&entry, &target, permissions, this_try);
            entries.retries.run(thread, &entry, symlink).await
        });
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        let permissions = permissions(owner, mode, umask);
        let thread = request.pid();
        self.reply_entry(parent, reply, async move {
            let entry = entry?;
            let mkdir = |this_try| entries.mkdir(&entry, permissions, this_try);
            entries.retries.run(thread, &entry, mkdir).await
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _device: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        // A store cannot hold pipes, sockets or devices.
        if FileType::from_raw_mode(mode) != FileType::RegularFile {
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
        self.reply_entry(parent, reply, async move {
            let handle = files.create(&entry?, permissions, request).await?;
            let published = files.fsync(&handle.inode).await;
            files.release(&handle).await;
            published.inspect_err(|_| files.inodes.forget(handle.inode.number, 1))?;
            Ok(handle.inode)
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        let thread = request.pid();
        self.reply_empty(reply, async move {
            let entry = entry?;
            let unlink = |this_try| entries.unlink(&entry, this_try);
            entries.retries.run(thread, &entry, unlink).await
        });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let entries = Arc::clone(&self.entries);
        let entry = self.entry(parent, name);
        let thread = request.pid();
        self.reply_empty(reply, async move {
            let entry = entry?;
            let rmdir = |this_try| entries.rmdir(&entry, this_try);
            entries.retries.run(thread, &entry, rmdir).await
        });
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
        if !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(code(Errno::INVAL));
        }
        let from = self.entry(parent, name);
        let to = self.entry(new_parent, new_name);
        let entries = Arc::clone(&self.entries);
        let replace = flags.is_empty();
        let thread = request.pid();
        self.reply_empty(reply, async move {
            let from = from?;
            let to = to?;
            let rename = |this_try| entries.rename(&from, &to, replace, this_try);
            entries.retries.run(thread, &from, rename).await
        });
    }

    fn link(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _parent: INodeNo,
        _name: &OsStr,
        reply: ReplyEntry,
    ) {
        // An object has only one key.
        reply.error(code(Errno::PERM));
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
        let inode = self.inode(inode);
        let request = open_request(request, flags.0);
        self.run(async move {
            let opened = async {
                let inode = inode?;
                if kill_suid_gid {
                    files.drop_privileges(&inode);
                }
                files.open(inode, request).await
            };
            let handle = match opened.await {
                Ok(handle) => handle,
                Err(errno) => return reply.error(code(errno)),
            };
            let flags = open_flags(&handle);
            let backing = handle.inode.io().backing.clone();
            let number = HandleNo(files.handles.insert(Arc::new(handle)));
            match backing.as_ref().and_then(|b| b.id(&reply, &files.kernel)) {
                Some(id) => reply.opened_passthrough(number, FopenFlags::FOPEN_NOFLUSH, id),
                None => reply.opened(number, flags),
            }
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        owner: Owner,
        reply: ReplyCreate,
    ) {
        let files = Arc::clone(&self.files);
        let entry = self.entry(parent, name);
        let request = open_request(request, flags);
        let permissions = permissions(owner, mode, umask);
        let umask = self.umask;
        self.run(async move {
            match async { files.create(&entry?, permissions, request).await }.await {
                Ok(handle) => {
                    // The kernel applies these attributes even if it has newer ones. Another process may
                    // already have written the file through a second inode of a moved directory, so
                    // they must not be cached.
                    let attr = file_attr(&handle.inode, umask);
                    let flags = open_flags(&handle);
                    let number = HandleNo(files.handles.insert(Arc::new(handle)));
                    reply.created_with_ttls(
                        &Duration::ZERO,
                        &Duration::ZERO,
                        &attr,
                        GENERATION,
                        number,
                        flags,
                    );
                }
                Err(errno) => reply.error(code(errno)),
            }
        });
    }

    fn read(
        &self,
        _request: &Request,
        _inode: INodeNo,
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
        self.run(async move {
            match async {
                let handle = handle?;
                handle.kernel_reads.record_request();
                files
                    .read(&handle.inode, offset, size.into(), for_page_cache)
                    .await
            }
            .await
            {
                Ok(buffers) => {
                    let slices: Vec<_> = buffers.iter().map(|b| io::IoSlice::new(b)).collect();
                    reply.data_vectored(&slices);
                }
                Err(errno) => reply.error(code(errno)),
            }
        });
    }

    fn write(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = data.len() as u32;
        let send = move |result: Result<()>| match result {
            Ok(()) => reply.written(length),
            Err(errno) => reply.error(code(errno)),
        };
        let handle = match self.files.handles.get(handle.0) {
            Ok(handle) => handle,
            Err(errno) => return send(Err(errno)),
        };
        // Writeback of a mapping has an exact offset, and its caller is not the application.
        let is_writeback = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let flags = OFlags::from_bits_retain(flags.0 as u32);
        // The kernel sends `FSYNC` for `O_SYNC` and `O_DSYNC` only if the write used the page cache.
        let must_sync = handle.direct && !is_writeback && flags.intersects(OFlags::SYNC);
        let mode = if flags.contains(OFlags::APPEND) && !is_writeback {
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
        let _runtime = self.runtime.enter();
        let change = Change::Write(offset, data);
        if !must_sync && let Some(result) = self.files.writes.try_apply(&handle.inode, change, mode)
        {
            return send(result);
        }
        let files = Arc::clone(&self.files);
        let data = data.to_vec();
        self.run(async move {
            let change = Change::Write(offset, &data);
            send(
                match files.writes.apply(&handle.inode, change, mode).await {
                    Ok(()) if must_sync => files.fsync(&handle.inode).await,
                    written => written,
                },
            );
        });
    }

    fn flush(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.get(handle.0);
        let thread = request.pid();
        self.reply_empty(reply, async move {
            files.flush(&*handle?, thread, owner.0).await
        });
    }

    fn fsync(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.get(handle.0);
        self.reply_empty(reply, async move { files.fsync(&handle?.inode).await });
    }

    fn release(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.remove(handle.0);
        self.reply_empty(reply, async move {
            files.release(&*handle?).await;
            Ok(())
        });
    }

    fn fallocate(
        &self,
        request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let files = Arc::clone(&self.files);
        let handle = self.files.handles.get(handle.0);
        let flags = FallocateFlags::from_bits_retain(mode as u32);
        let is_root = convert::user(request).uid == 0;
        self.reply_empty(reply, async move {
            let handle = handle?;
            if !is_root {
                files.drop_privileges(&handle.inode);
            }
            files.allocate(&handle, offset, length, flags).await
        });
    }

    fn opendir(&self, _request: &Request, inode: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let inode = match self.inode(inode) {
            Ok(inode) => inode,
            Err(errno) => return reply.error(code(errno)),
        };
        // The kernel drops a cached listing by itself when this mount changes the directory (M9).
        let mut flags = FopenFlags::empty();
        if !inode.settings().names_ttl.is_zero() {
            flags |= FopenFlags::FOPEN_CACHE_DIR;
            flags.set(FopenFlags::FOPEN_KEEP_CACHE, inode.keep_cached_listing());
        }
        let handle = DirectoryHandle::new(inode, &self.files.contents.memory);
        reply.opened(HandleNo(self.directories.insert(Arc::new(handle))), flags);
    }

    fn readdir(
        &self,
        _request: &Request,
        _inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let entries = Arc::clone(&self.entries);
        let handle = self.directories.get(handle.0);
        self.run(async move {
            let mut listing = PlainListing(reply);
            match async { handle?.read(&entries, offset, &mut listing).await }.await {
                Ok(()) => listing.0.ok(),
                Err(errno) => listing.0.error(code(errno)),
            }
        });
    }

    fn readdirplus(
        &self,
        _request: &Request,
        inode: INodeNo,
        handle: HandleNo,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        let entries = Arc::clone(&self.entries);
        let handle = self.directories.get(handle.0);
        let umask = self.umask;
        self.run(async move {
            let mut listing = PlusListing {
                reply,
                inodes: &entries.inodes,
                directory: inode.0,
                umask,
            };
            match async { handle?.read(&entries, offset, &mut listing).await }.await {
                Ok(()) => listing.reply.ok(),
                Err(errno) => listing.reply.error(code(errno)),
            }
        });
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
        _request: &Request,
        inode: INodeNo,
        _handle: HandleNo,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let entries = Arc::clone(&self.entries);
        let directory = self.inode(inode);
        self.reply_empty(reply, async move {
            let directory = directory?;
            // The kernel does not forward `syncfs`, so an `fsync` of the root takes its place.
            let mut published = Ok(());
            if directory.number == ROOT {
                published = entries.publisher.publish_delayed().await;
            }
            published.and(entries.wait_for_moves(&directory).await)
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
        _request: &Request,
        inode: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let publisher = Arc::clone(&self.publisher);
        let inode = self.inode(inode);
        let name = name.to_string_lossy().into_owned();
        self.run(async move {
            let value = async {
                let inode = inode?;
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
            reply_xattr(reply, value.await, size);
        });
    }

    fn listxattr(&self, _request: &Request, inode: INodeNo, size: u32, reply: ReplyXattr) {
        let names = self
            .inode(inode)
            .map(|inode| xattr::list(&inode, &self.publisher.failures));
        reply_xattr(reply, names, size);
    }

    fn setxattr(
        &self,
        _request: &Request,
        _inode: INodeNo,
        _name: &OsStr,
        _value: &[u8],
        _flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        reply.error(code(Errno::OPNOTSUPP));
    }

    fn removexattr(&self, _request: &Request, _inode: INodeNo, _name: &OsStr, reply: ReplyEmpty) {
        reply.error(code(Errno::OPNOTSUPP));
    }
}
