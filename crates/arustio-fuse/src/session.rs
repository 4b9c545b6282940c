//! Between the kernel and the tree. Only this file and `backing` name `fuser`.
//!
//! Requests come on the threads of the session. What can be answered without waiting is answered there,
//! which saves a third of the time of a small read; what waits goes on as a task. So no number of slow
//! requests keeps others from being taken.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, Config, Errno as Number, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner, MountOption,
    OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyOpen, ReplyStatfs, ReplyWrite,
    ReplyXattr, Request, SessionACL, TimeOrNow, WriteFlags,
};
use rustix::io::Errno;
use tokio::runtime::Handle;

use crate::attributes::{Attributes, Kind};
use crate::directory::{OpenDirectory, What};
use crate::errno::Result;
use crate::files::{Access, Maker};
use crate::names::{FRESH, Marks};
use crate::node::Node;
use crate::tree::Tree;
use crate::xattr;

/// Largest write of the kernel.
const LARGEST_WRITE: u32 = 1 << 20;
/// Requests of the kernel that nobody waits for, such as reading ahead and closing.
const IN_BACKGROUND: u16 = 256;
/// Threads that take requests.
const MOST_THREADS: usize = 8;
/// What programs should read and write at a time.
const BLOCK: u32 = 128 << 10;
/// Nobody knows how much a store takes.
const ROOM: u64 = 1 << 50;
/// Numbers of nodes are not used twice while the kernel knows them.
const FIRST: Generation = Generation(0);

/// Where a tree is shown.
#[derive(Debug)]
pub enum MountPoint {
    /// An empty directory.
    Directory(PathBuf),
    /// Wherever somebody else has mounted this descriptor of `/dev/fuse`. His options say who may use it,
    /// and whether it is read-only.
    Device(OwnedFd),
}

/// How a directory is mounted.
#[derive(Debug, Clone)]
pub(crate) struct Way {
    /// Shown by `df` and `mount`.
    pub(crate) name: String,
    pub(crate) read_only: bool,
    pub(crate) allow_other: bool,
    pub(crate) passthrough: bool,
}

/// Mounts the tree and serves it.
pub(crate) fn mount(tree: Arc<Tree>, at: MountPoint, way: &Way) -> io::Result<BackgroundSession> {
    let mut options = vec![
        MountOption::FSName(way.name.clone()),
        // The kernel alone compares owners and permission bits.
        MountOption::DefaultPermissions,
        MountOption::NoDev,
        MountOption::NoSuid,
        MountOption::NoAtime,
    ];
    if way.read_only {
        options.push(MountOption::RO);
    }
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut config = Config::default();
    config.mount_options = options;
    config.acl = match way.allow_other {
        true => SessionACL::All,
        false => SessionACL::Owner,
    };
    config.n_threads = Some(threads.min(MOST_THREADS));
    let session = Session {
        tree,
        passthrough: way.passthrough,
        direct_writes: direct_writes_are_seen(),
        runtime: Handle::current(),
    };
    let served = Arc::clone(&session.tree);
    let mounted = match at {
        MountPoint::Directory(dir) => fuser::spawn_mount(session, dir, &config)?,
        MountPoint::Device(device) => {
            fuser::Session::from_fd(session, device, SessionACL::All, config)?.spawn()?
        }
    };
    served.passthrough.connect(mounted.notifier());
    Ok(mounted)
}

struct Session {
    tree: Arc<Tree>,
    /// Whether it is wanted.
    passthrough: bool,
    direct_writes: bool,
    runtime: Handle,
}

/// Whether those who read through the page cache see what is written past it (M3). Kernels before 7 may
/// drop their pages only before such a write, and keep what is read during it.
fn direct_writes_are_seen() -> bool {
    let kernel = rustix::system::uname();
    let release = kernel.release().to_string_lossy();
    let major = release.split('.').next().and_then(|it| it.parse().ok());
    major.is_some_and(|major: u32| major >= 7)
}

impl Session {
    /// Answers at once where nothing has to be waited for, else from a task.
    fn answer<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
        reply: impl FnOnce(T) + Send + 'static,
    ) {
        let mut work = Box::pin(work);
        let _runtime = self.runtime.enter();
        match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(done) => reply(done),
            Poll::Pending => {
                self.tree.tasks.spawn(async move { reply(work.await) });
            }
        }
    }

    fn entry(
        &self,
        work: impl Future<Output = Result<Arc<Node>>> + Send + 'static,
        to: ReplyEntry,
    ) {
        self.answer(work, move |found| match found {
            Ok(node) => {
                let attributes = node.attributes();
                let (of_attributes, of_name) = known_for(&node);
                let shown = shown(node.number, &attributes);
                to.entry_with_ttls(&of_attributes, &of_name, &shown, FIRST);
            }
            Err(error) => to.error(number(error)),
        });
    }

    fn done(&self, work: impl Future<Output = Result<()>> + Send + 'static, to: ReplyEmpty) {
        self.answer(work, move |done| match done {
            Ok(()) => to.ok(),
            Err(error) => to.error(number(error)),
        });
    }

    fn attributes(
        &self,
        work: impl Future<Output = Result<(Arc<Node>, Attributes)>> + Send + 'static,
        to: ReplyAttr,
    ) {
        self.answer(work, move |found| match found {
            Ok((node, attributes)) => {
                let mut shown = shown(node.number, &attributes);
                // Programs that lock a file look whether it still has its name.
                shown.nlink = u32::from(!node.is_removed());
                // What others write into a detached node passes the kernel elsewhere.
                let known_for = match node.is_detached() {
                    true => Duration::ZERO,
                    false => known_for(&node).0,
                };
                to.attr(&known_for, &shown);
            }
            Err(error) => to.error(number(error)),
        });
    }
}

fn number(error: Errno) -> Number {
    Number::from_i32(error.raw_os_error())
}

/// Names are text here (N6).
fn text(name: &OsStr) -> Result<String> {
    name.to_str().map(str::to_owned).ok_or(Errno::ILSEQ)
}

/// How long the kernel may take attributes and a name for granted. That of a file is looked up for every
/// `open`, unless it lies in a tree that rests.
fn known_for(node: &Node) -> (Duration, Duration) {
    let attributes = FRESH.max(node.rests());
    match node.kind {
        Kind::Directory => (attributes, attributes),
        Kind::File | Kind::Link => (attributes, node.rests()),
    }
}

fn shown(node: u64, attributes: &Attributes) -> FileAttr {
    let modified = SystemTime::from(attributes.modified);
    FileAttr {
        ino: INodeNo(node),
        size: attributes.size,
        blocks: attributes.size.div_ceil(512),
        atime: modified,
        mtime: modified,
        ctime: modified,
        crtime: modified,
        kind: file_type(attributes.kind),
        perm: attributes.mode as u16,
        // Of a directory it means that nobody has counted those in it; two would mean that there are none.
        nlink: 1,
        uid: attributes.uid,
        gid: attributes.gid,
        rdev: 0,
        blksize: BLOCK,
        flags: 0,
    }
}

fn file_type(kind: Kind) -> FileType {
    match kind {
        Kind::File => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Link => FileType::Symlink,
    }
}

fn maker(owner: Owner, mode: u32, umask: u32) -> Maker {
    Maker {
        uid: owner.uid,
        gid: owner.gid,
        mode: mode & !umask & 0o7777,
    }
}

fn access(request: &Request, flags: i32) -> Access {
    let flags = OpenFlags(flags);
    let has = |flag: rustix::fs::OFlags| flags.0 as u32 & flag.bits() != 0;
    let truncates = has(rustix::fs::OFlags::TRUNC);
    let writes = truncates || flags.acc_mode() != OpenAccMode::O_RDONLY;
    Access {
        writes,
        truncates,
        appends: writes && has(rustix::fs::OFlags::APPEND),
        exclusive: has(rustix::fs::OFlags::EXCL),
        thread: request.pid(),
    }
}

impl Filesystem for Session {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = [
            // `open` with O_TRUNC is one request, and none that publishes an empty file.
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            // Every kernel with passthrough has it, and only there are files read past the page cache.
            InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
            // Else the kernel asks for an extended attribute before every write.
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ];
        for flag in wanted {
            if config.add_capabilities(flag).is_err() {
                tracing::debug!(?flag, "this kernel does without");
            }
        }
        if self.passthrough {
            self.tree
                .passthrough
                .begin(config, &self.tree.drafts.whole());
        }
        // Smaller limits of the kernel win.
        let _old = config.set_max_write(LARGEST_WRITE);
        let _old = config.set_max_background(IN_BACKGROUND);
        Ok(())
    }

    fn destroy(&self) {
        // Whoever unmounts waits for this: what was closed is published then.
        self.tree.ended.cancel();
        self.tree.tasks.close();
        self.runtime.block_on(self.tree.tasks.wait());
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (tree, name) = (Arc::clone(&self.tree), text(name));
        let thread = request.pid();
        let found = async move {
            let found = tree.lookup(parent.0, &name?).await;
            if found.is_err() {
                // The `open` that was told to look ends here, and this says nothing of its next one (M1).
                tree.told_to_look.lock().remove(&thread);
            }
            found
        };
        self.entry(found, reply);
    }

    fn forget(&self, _request: &Request, node: INodeNo, times: u64) {
        self.tree.nodes.forget(node.0, times);
    }

    fn getattr(
        &self,
        _request: &Request,
        node: INodeNo,
        _file: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let tree = Arc::clone(&self.tree);
        let asked = async move { tree.attributes_of(node.0).await };
        self.attributes(asked, reply);
    }

    fn setattr(
        &self,
        _request: &Request,
        node: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        _accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _changed: Option<SystemTime>,
        _file: Option<FileHandle>,
        _created: Option<SystemTime>,
        _checked: Option<SystemTime>,
        _saved: Option<SystemTime>,
        _flags: Option<fuser::BsdFileFlags>,
        kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let tree = Arc::clone(&self.tree);
        let marks = Marks {
            mode,
            uid,
            gid,
            size,
            modified: modified.map(|time| match time {
                TimeOrNow::SpecificTime(time) => time.into(),
                TimeOrNow::Now => tree.clock.now(),
            }),
            written_by_others: kill_suid_gid,
        };
        let marked = async move {
            let attributes = tree.mark(node.0, marks).await?;
            Ok((tree.nodes.get(node.0)?, attributes))
        };
        self.attributes(marked, reply);
    }

    fn readlink(&self, _request: &Request, node: INodeNo, reply: ReplyData) {
        let tree = Arc::clone(&self.tree);
        self.answer(
            async move { tree.target(node.0).await },
            |target| match target {
                Ok(target) => reply.data(target.as_bytes()),
                Err(error) => reply.error(number(error)),
            },
        );
    }

    fn symlink(
        &self,
        _request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        let (tree, name, target) = (Arc::clone(&self.tree), text(name), text(target.as_os_str()));
        self.entry(
            async move { tree.link(parent.0, &name?, &target?).await },
            reply,
        );
    }

    fn mkdir(
        &self,
        _request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let (tree, name, maker) = (
            Arc::clone(&self.tree),
            text(name),
            maker(owner, mode, umask),
        );
        let made = async move { tree.make_directory(parent.0, &name?, maker).await };
        self.entry(made, reply);
    }

    fn mknod(
        &self,
        _request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _device: u32,
        owner: Owner,
        reply: ReplyEntry,
    ) {
        let (tree, name, maker) = (
            Arc::clone(&self.tree),
            text(name),
            maker(owner, mode, umask),
        );
        let made = async move {
            // A store has no place for pipes, sockets and devices.
            if rustix::fs::FileType::from_raw_mode(mode) != rustix::fs::FileType::RegularFile {
                return Err(Errno::PERM);
            }
            let access = Access {
                writes: true,
                truncates: false,
                appends: false,
                exclusive: true,
                thread: 0,
            };
            let (node, file) = tree.create(parent.0, &name?, access, maker).await?;
            let flushed = tree.flush(file).await;
            tree.release(file).await?;
            flushed.map(|()| node)
        };
        self.entry(made, reply);
    }

    fn unlink(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (tree, name) = (Arc::clone(&self.tree), text(name));
        self.done(
            async move { tree.remove(parent.0, &name?, Kind::File).await },
            reply,
        );
    }

    fn rmdir(&self, _request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (tree, name) = (Arc::clone(&self.tree), text(name));
        self.done(
            async move { tree.remove(parent.0, &name?, Kind::Directory).await },
            reply,
        );
    }

    fn rename(
        &self,
        _request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (tree, name, new_name) = (Arc::clone(&self.tree), text(name), text(new_name));
        let moved = async move {
            if !(flags - RenameFlags::RENAME_NOREPLACE).is_empty() {
                return Err(Errno::INVAL);
            }
            let replace = flags.is_empty();
            tree.rename((parent.0, &name?), (new_parent.0, &new_name?), replace)
                .await
        };
        self.done(moved, reply);
    }

    fn link(
        &self,
        _request: &Request,
        _node: INodeNo,
        _parent: INodeNo,
        _name: &OsStr,
        reply: ReplyEntry,
    ) {
        // An object has one key.
        reply.error(number(Errno::PERM));
    }

    fn ioctl(
        &self,
        _request: &Request,
        _node: INodeNo,
        _file: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _data: &[u8],
        _size: u32,
        reply: ReplyIoctl,
    ) {
        // Python and others ask of every file whether it is a terminal.
        reply.error(number(Errno::NOTTY));
    }

    fn open(
        &self,
        request: &Request,
        node: INodeNo,
        flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        let (tree, access) = (Arc::clone(&self.tree), access(request, flags.0));
        let opened = async move {
            let file = tree.open(node.0, access).await?;
            let open = tree.handles.file(file)?;
            let direct = tree.bypasses_page_cache(&open);
            Ok((tree, file, open.node.backing(), direct))
        };
        self.answer(opened, move |opened: Result<_>| {
            let (tree, file, backing, direct) = match opened {
                Ok(opened) => opened,
                Err(error) => return reply.error(number(error)),
            };
            let file = FileHandle(file);
            // Closing is of no interest where nothing was written, and costs a request.
            let flags = match access.writes {
                true => FopenFlags::empty(),
                false => FopenFlags::FOPEN_NOFLUSH,
            };
            match backing
                .as_ref()
                .and_then(|backing| backing.id(&reply, &tree.passthrough))
            {
                Some(id) => reply.opened_passthrough(file, flags, id),
                None if direct => reply.opened(
                    file,
                    flags | FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_DIRECT_IO,
                ),
                // The node is its content: the pages that the kernel has are right.
                None => reply.opened(file, flags | FopenFlags::FOPEN_KEEP_CACHE),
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
        let (tree, name, maker) = (
            Arc::clone(&self.tree),
            text(name),
            maker(owner, mode, umask),
        );
        let access = access(request, flags);
        // The draft has the pages of a new file, and who cannot read it needs no second copy of them.
        let mut direct = FopenFlags::empty();
        let only_writes = OpenFlags(flags).acc_mode() == OpenAccMode::O_WRONLY;
        direct.set(
            FopenFlags::FOPEN_DIRECT_IO,
            only_writes && self.direct_writes,
        );
        let made = async move { tree.create(parent.0, &name?, access, maker).await };
        self.answer(made, move |made| match made {
            Ok((node, file)) => reply.created_with_ttls(
                &FRESH,
                &Duration::ZERO,
                &shown(node.number, &node.attributes()),
                FIRST,
                FileHandle(file),
                FopenFlags::FOPEN_KEEP_CACHE | direct,
            ),
            Err(error) => reply.error(number(error)),
        });
    }

    fn read(
        &self,
        _request: &Request,
        _node: INodeNo,
        file: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let tree = Arc::clone(&self.tree);
        let read = async move { tree.read(file.0, offset, size as usize).await };
        self.answer(read, move |read| match read {
            Ok(pieces) => {
                let slices: Vec<_> = pieces.iter().map(|piece| io::IoSlice::new(piece)).collect();
                reply.data_vectored(&slices);
            }
            Err(error) => reply.error(number(error)),
        });
    }

    fn write(
        &self,
        _request: &Request,
        _node: INodeNo,
        file: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = data.len() as u32;
        let answer = move |written: Result<()>| match written {
            Ok(()) => reply.written(length),
            Err(error) => reply.error(number(error)),
        };
        let runtime = self.runtime.enter();
        if write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID) {
            self.tree.end_privileges(file.0);
        }
        if let Some(written) = self.tree.write_now(file.0, offset, data) {
            return answer(written);
        }
        drop(runtime);
        let (tree, data) = (Arc::clone(&self.tree), data.to_vec());
        self.answer(
            async move { tree.write(file.0, offset, &data).await },
            answer,
        );
    }

    fn flush(
        &self,
        request: &Request,
        _node: INodeNo,
        file: FileHandle,
        _lock: LockOwner,
        reply: ReplyEmpty,
    ) {
        let (tree, thread) = (Arc::clone(&self.tree), request.pid());
        self.done(async move { tree.closed(file.0, thread).await }, reply);
    }

    fn fsync(
        &self,
        _request: &Request,
        _node: INodeNo,
        file: FileHandle,
        _only_data: bool,
        reply: ReplyEmpty,
    ) {
        let tree = Arc::clone(&self.tree);
        self.done(async move { tree.flush(file.0).await }, reply);
    }

    fn release(
        &self,
        _request: &Request,
        _node: INodeNo,
        file: FileHandle,
        _flags: OpenFlags,
        _lock: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let tree = Arc::clone(&self.tree);
        self.done(async move { tree.release(file.0).await }, reply);
    }

    fn fallocate(
        &self,
        _request: &Request,
        _node: INodeNo,
        file: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let (tree, mode) = (Arc::clone(&self.tree), mode as u32);
        self.done(
            async move { tree.allocate(file.0, offset, length, mode).await },
            reply,
        );
    }

    fn opendir(&self, _request: &Request, node: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        match self.tree.nodes.get(node.0) {
            Ok(node) => {
                // The kernel drops the entries by itself when a name changes through this mount (M9).
                let mut flags = FopenFlags::empty();
                if !node.rests().is_zero() {
                    flags |= FopenFlags::FOPEN_CACHE_DIR;
                    flags.set(FopenFlags::FOPEN_KEEP_CACHE, node.keeps_entries());
                }
                let directory = self.tree.handles.add_directory(OpenDirectory::new(node));
                reply.opened(FileHandle(directory), flags);
            }
            Err(error) => reply.error(number(error)),
        }
    }

    fn readdir(
        &self,
        _request: &Request,
        _node: INodeNo,
        directory: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let tree = Arc::clone(&self.tree);
        let read = async move {
            let read = async {
                let directory = tree.handles.directory(directory.0)?;
                let take = |entry: &crate::directory::Entry| {
                    let node = INodeNo(entry.number());
                    !reply.add(node, entry.offset, file_type(entry.kind()), &*entry.name)
                };
                directory.read(&tree, offset, take).await
            };
            let read = read.await;
            (reply, read)
        };
        self.answer(read, |(reply, read)| match read {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(number(error)),
        });
    }

    fn readdirplus(
        &self,
        _request: &Request,
        _node: INodeNo,
        directory: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let tree = Arc::clone(&self.tree);
        let read = async move {
            let read = async {
                let directory = tree.handles.directory(directory.0)?;
                let take = |entry: &crate::directory::Entry| {
                    let node = tree.node_of(&directory, entry);
                    let (of, attributes) = match (&node, &entry.what) {
                        (Some(node), _) => (node.number, node.attributes()),
                        (None, What::Known { number }) => (*number, directory.node.attributes()),
                        (None, _) => return true,
                    };
                    let attributes = shown(of, &attributes);
                    let (at, name) = (entry.offset, &*entry.name);
                    let known_for = node.as_ref().map_or(FRESH, |node| known_for(node).0);
                    let full = reply.add(INodeNo(of), at, name, &known_for, &attributes, FIRST);
                    if full && node.is_some() {
                        tree.nodes.forget(of, 1);
                    }
                    !full
                };
                directory.read(&tree, offset, take).await
            };
            let read = read.await;
            (reply, read)
        };
        self.answer(read, |(reply, read)| match read {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(number(error)),
        });
    }

    fn releasedir(
        &self,
        _request: &Request,
        _node: INodeNo,
        directory: FileHandle,
        _flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        match self.tree.handles.end_directory(directory.0) {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(number(error)),
        }
    }

    fn fsyncdir(
        &self,
        _request: &Request,
        _node: INodeNo,
        _directory: FileHandle,
        _only_data: bool,
        reply: ReplyEmpty,
    ) {
        // Names are safe when the calls that change them return (N3).
        reply.ok();
    }

    fn statfs(&self, _request: &Request, _node: INodeNo, reply: ReplyStatfs) {
        let blocks = ROOM / u64::from(BLOCK);
        let files = u64::from(u32::MAX);
        let longest = arustio_types::path::MAX_NAME as u32;
        reply.statfs(blocks, blocks, blocks, files, files, BLOCK, longest, BLOCK);
    }

    fn getxattr(
        &self,
        _request: &Request,
        node: INodeNo,
        name: &OsStr,
        size: u32,
        reply: ReplyXattr,
    ) {
        let value = text(name).and_then(|name| xattr::get(&self.tree, node.0, &name));
        give(value, size, reply);
    }

    fn listxattr(&self, _request: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        give(xattr::list(&self.tree, node.0), size, reply);
    }

    fn setxattr(
        &self,
        _request: &Request,
        _node: INodeNo,
        _name: &OsStr,
        _value: &[u8],
        _flags: i32,
        _position: u32,
        reply: ReplyEmpty,
    ) {
        reply.error(number(Errno::OPNOTSUPP));
    }

    fn removexattr(&self, _request: &Request, _node: INodeNo, _name: &OsStr, reply: ReplyEmpty) {
        reply.error(number(Errno::OPNOTSUPP));
    }
}

/// Gives out an extended attribute, or how long it is.
fn give(value: Result<Vec<u8>>, size: u32, reply: ReplyXattr) {
    match value {
        Err(error) => reply.error(number(error)),
        Ok(value) if size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(number(Errno::RANGE)),
        Ok(value) => reply.data(&value),
    }
}
