//! Mounts an Arustio namespace as a Linux directory, using FUSE.
//!
//! [`Mount::start`] serves a directory of any [`FileSystem`] at a mount point, so that unmodified
//! applications can use it. The mount provides close-to-open consistency: a file is published when
//! it is closed, and every later `open` on any host sees it. `docs/semantics.md` has the
//! guarantees, and `docs/design/mount.md` explains the design.
//!
//! # Modules
//!
//! From the top down. A module uses only those in its own row and below.
//!
//! | modules | responsibility |
//! |---|---|
//! | `session` | the FUSE protocol |
//! | `pending`, `stats` | what the control channel and the metrics query |
//! | `operations` | operations on open files, open directories, names, attributes and file locks |
//! | `writes`, `publish`, `contents` | the write path and the read path |
//! | `handles`, `namespace`, `inode` | the handle table, guarded requests and the inode table |
//! | `staging`, `reader`, `read_cache` | local data |
//! | `file`, `read_log` | the state machine of a written file, and recent reads |
//! | `cache_dir`, `budget`, `locks`, `retry` | disk, memory, ordering and deadlines |
//! | `host` | the kernel, processes and users of this host |

#![deny(unsafe_code)]

mod attributes;
pub mod background;
mod budget;
mod cache_dir;
mod contents;
mod errno;
mod file;
mod handles;
mod host;
mod inode;
mod locks;
mod namespace;
mod operations;
mod pending;
mod publish;
mod read_cache;
mod read_log;
mod reader;
mod recovery;
mod retry;
mod session;
mod staging;
mod stats;
mod tasks;
mod writes;

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arustio_client::FuseSupport;
use arustio_client::{ClientConfig, ErrorKind, FileSystem, FsError, RecoveryControl, StatOptions};
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::memory_budget::{MemoryBudget, cgroup_limit};
use arustio_client_core::system_mounts::FUSE_SUBTYPE;
use arustio_types::meta::FileStatus;
use arustio_types::{ByteSize, FsPath};
use fuser::{BackgroundSession, MountOption, SessionACL};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use attributes::PermissionView;
use budget::Budget;
use cache_dir::CacheDir;
pub use cache_dir::UnpublishedFile;
use contents::Contents;
pub use host::device::inherited_device;
use host::kernel::Kernel;
use host::owner::Owners;
use host::replace::DetachedMount;
pub use host::unmount::{find_mount, has_died, is_mounted, unmount};
pub use host::{Host, Search};
use inode::InodeTable;
use locks::{NameLocks, UploadGate};
use namespace::Namespace;
use operations::entries::Entries;
use operations::file_locks::FileLocks;
use operations::files::Files;
use operations::kernel_retries::KernelRetries;
pub use pending::{DelaySuspension, LocalChanges, WriterPause};
use publish::Publisher;
pub use publish::writer_gate::REDIRECT_PERIOD;
use read_cache::ReadCache;
use read_log::ReadLog;
use recovery::Recovery;
use session::{Session, Waits};
pub use stats::{MountMonitor, MountStats};
use tasks::Tasks;
use writes::Writes;

/// A file that has not been read for this long frees its buffers.
const FILE_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// A directory that has not been read for this long frees its listing. Restarting a listing can be
/// expensive, so this is longer than the timeout for files.
const DIRECTORY_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const CLEANUP_INTERVAL: Duration = Duration::from_millis(500);
/// How often the mount checks which failed publishes remain. Its client reports every 5 seconds.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SESSION_THREADS: usize = 8;

/// Where to mount.
#[derive(Debug)]
pub enum MountPoint {
    /// An empty directory, or the mount point of a mount whose process has exited.
    Directory(PathBuf),
    /// A `/dev/fuse` descriptor that another process has mounted. That process's mount options decide
    /// which users have access and whether the mount is read-only.
    Device(OwnedFd),
    /// No directory yet. [`Mount::replace`] then puts the mount in the place of a running one. It
    /// needs `CAP_SYS_ADMIN`.
    Detached,
}

/// Which files the kernel reads directly from the read cache. Passthrough requires `CAP_SYS_ADMIN` and
/// Linux 6.9, and is off without them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Passthrough {
    /// The kernel reads no files directly from the read cache; every read goes through this
    /// process.
    Never,
    /// The kernel reads a file directly from the read cache only if this mount cannot modify it,
    /// because the mount or the file's store is read-only.
    #[default]
    ReadOnly,
    /// The kernel may read any file directly from the read cache. Opening a file for writing fails
    /// with `ETXTBSY` while it is read that way.
    Always,
}

/// The options of a mount.
#[derive(Debug, Clone)]
pub struct MountConfig {
    /// The directory of the namespace to mount.
    pub path: FsPath,
    /// The local directory for staging files and the read cache. Several mounts can share it. It must
    /// not be under the mount point.
    pub cache_dir: PathBuf,
    /// The limit for everything that this mount stores in `cache_dir`. With `None`, the limit is 80% of
    /// the free space at startup, and the read cache uses at most 25% of the free space.
    pub cache_size: Option<ByteSize>,
    /// Copies files that are read completely into the read cache, for a host without a block node.
    pub cache_reads: bool,
    /// Rejects all changes with `EROFS`.
    pub read_only: bool,
    /// Prevents the execution of files, like the `noexec` option of `mount(8)`.
    pub no_exec: bool,
    /// Publishes every write before it returns, like the `sync` option of `mount(8)`.
    pub synchronous: bool,
    /// Allows access by other users, including root.
    pub allow_other: bool,
    /// The owner of files that have none.
    pub uid: u32,
    /// The group of files that have none.
    pub gid: u32,
    /// Permission bits that are hidden from every file.
    pub umask: u32,
    /// Shows every entry with this group, which gets the owner's access unless the entry is private.
    pub shared_group: Option<u32>,
    /// Shows the mounted directory with the mode 0777, unless it is private.
    pub writable_root: bool,
    /// Which files the kernel reads directly from the read cache.
    pub passthrough: Passthrough,
    /// How long a call may make no progress, across all its retries, before it fails with `EIO`.
    pub timeout: Duration,
    /// The effective `buffer_memory` of the client. Open files and cached metadata can take half as
    /// much in addition, and at least 256 MiB.
    pub buffer_memory: ByteSize,
    /// The clock, and the state of the calling processes.
    pub host: Arc<dyn Host>,
}

impl MountConfig {
    /// Returns the options to mount the whole namespace for the current user.
    pub fn new(cache_dir: impl Into<PathBuf>) -> Self {
        Self {
            path: FsPath::root(),
            cache_dir: cache_dir.into(),
            cache_size: None,
            cache_reads: false,
            read_only: false,
            no_exec: false,
            synchronous: false,
            allow_other: false,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            umask: 0,
            shared_group: None,
            writable_root: false,
            passthrough: Passthrough::default(),
            timeout: Duration::from_secs(60),
            buffer_memory: MemoryBudget::for_host(&ClientConfig::new()).total(),
            host: Arc::new(host::Linux),
        }
    }

    /// Sets the timeouts of the client that this mount will use. Retries of a rename or a delete
    /// are left to the client, because only the client knows which steps were already applied.
    pub fn configure_client(&self, client: &mut ClientConfig) {
        client.request_timeout = self.timeout;
        client.pending_wait = self.timeout;
        client.store_timeout = self.timeout;
        // By default, this outlasts a dead writer's lease (60 s) and its last request (20 s).
        client.busy_timeout = Some(self.timeout.saturating_mul(3) / 2);
    }
}

/// The error of [`Mount::start`].
#[derive(Debug, derive_more::Display)]
pub enum MountError {
    /// The path is not a directory of the namespace, or the metadata service is unavailable.
    Namespace(FsError),
    /// The cache directory cannot be used.
    #[display(
        "cannot use the cache directory {}: {_1}; choose another one with `-o cache_dir=`",
        _0.display()
    )]
    CacheDir(PathBuf, io::Error),
    /// The kernel or `fusermount3` rejected the mount.
    Kernel(io::Error),
}

impl std::error::Error for MountError {}

/// A running mount. Dropping it unmounts the directory, unless it has replaced another mount.
#[derive(Debug)]
pub struct Mount {
    session: BackgroundSession,
    detached: Option<DetachedMount>,
    publisher: Arc<Publisher>,
    read_cache: Arc<ReadCache>,
    unpublished: Vec<UnpublishedFile>,
    cache_size: ByteSize,
    monitor: MountMonitor,
}

impl Mount {
    /// Mounts a directory of `fs`, whose client was set up with [`MountConfig::configure_client`]. The
    /// mount is ready when this returns.
    ///
    /// Must be called in a multi-threaded tokio runtime that outlives the mount.
    ///
    /// # Errors
    /// See [`MountError`].
    pub async fn start(
        fs: Arc<impl FileSystem + RecoveryControl + FuseSupport + 'static>,
        at: MountPoint,
        config: MountConfig,
    ) -> Result<Self, MountError> {
        let root = fs.stat(&config.path, StatOptions::default()).await;
        let root = root.map_err(MountError::Namespace)?;
        if !root.is_dir() {
            let message = "not a directory; mount its parent directory instead";
            let error = FsError::on(ErrorKind::NotADirectory, &config.path, message);
            return Err(MountError::Namespace(error));
        }
        let name = format!("{:016x}", Entropy::from_os().bits() as u64);
        let size = config.cache_size.map(ByteSize::get);
        let base = config.cache_dir.join("staging");
        let (dir, unpublished) = CacheDir::open(&base, &name, size, config.host.now())
            .map_err(|error| MountError::CacheDir(config.cache_dir.clone(), error))?;
        let cache_size = ByteSize(dir.space.limit());
        let recovery = Recovery::start(Arc::clone(&fs) as _, &dir, config.timeout).await;
        let space = Arc::clone(&dir.space);
        let session = compose(
            Arc::clone(&fs) as _,
            fs,
            root,
            Arc::new(dir),
            recovery,
            &config,
        );
        let publisher = Arc::clone(&session.publisher);
        let files = Arc::downgrade(&session.files);
        let read_cache = Arc::clone(&session.files.contents.cache);
        let cleanup = start_cleanup(&session);
        let watch_waits = session.watch_waits();
        // Mounting blocks until the kernel's first request is handled.
        let mounted = tokio::task::spawn_blocking(move || serve(session, at, &config)).await;
        let mounted = mounted.unwrap_or_else(|error| Err(io::Error::other(error)));
        let (session, detached) = mounted.map_err(MountError::Kernel)?;
        publisher.tasks.spawn_cancellable(cleanup);
        publisher.tasks.spawn_cancellable(watch_waits);
        publisher
            .tasks
            .spawn_cancellable(update_health(Arc::clone(&publisher)));
        Ok(Self {
            session,
            detached,
            publisher,
            read_cache,
            unpublished,
            cache_size,
            monitor: MountMonitor { files, space },
        })
    }

    /// Atomically puts a mount that was started at [`MountPoint::Detached`] in the place of the Arustio
    /// mount at `dir`. The old mount keeps serving its open files and working directories.
    ///
    /// # Errors
    /// Fails before Linux 6.5, and if this mount is not detached. The old mount then stays in place.
    pub fn replace(&mut self, dir: &Path) -> io::Result<()> {
        let detached = self.detached.take().ok_or(io::ErrorKind::InvalidInput)?;
        detached.replace(dir)
    }

    /// Returns `st_dev` of the mount's files. Older kernels do not report it for a
    /// [`MountPoint::Device`].
    pub fn device(&self) -> Option<u64> {
        self.publisher.kernel.device()
    }

    /// Returns a handle that reads the mount's state, for metrics.
    pub fn monitor(&self) -> MountMonitor {
        self.monitor.clone()
    }

    /// Returns the files that earlier mounts wrote locally and did not publish (upload and commit).
    /// They are retained for a week.
    pub fn unpublished_files(&self) -> &[UnpublishedFile] {
        &self.unpublished
    }

    /// Returns the size limit of the cache directory.
    pub fn cache_size(&self) -> ByteSize {
        self.cache_size
    }

    /// Returns why FUSE passthrough (direct kernel reads from the read cache) is off, or `None` if
    /// it is on.
    pub fn passthrough_disabled(&self) -> Option<String> {
        self.publisher.kernel.passthrough_disabled()
    }

    /// Blocks until the directory is unmounted and its last file is closed. See [`unmount()`].
    ///
    /// # Errors
    /// Fails if the connection to the kernel breaks.
    pub fn wait(self) -> io::Result<()> {
        drop(self.detached);
        self.session.join()
    }

    /// Returns a future to await before the process exits without unmounting. It rejects further
    /// writers and renames, uploads the appends that `append.delay` has deferred, logs the local files
    /// with unsaved data that remain on disk, and empties the read cache.
    pub fn shutdown(&self) -> impl Future<Output = ()> + Send + 'static {
        let publisher = Arc::clone(&self.publisher);
        let read_cache = Arc::clone(&self.read_cache);
        async move {
            publisher.shut_down().await;
            while read_cache.evict_oldest() {}
        }
    }
}

/// Creates and connects the components of a FUSE mount, and returns its request handlers.
fn compose(
    fs: Arc<dyn FileSystem>,
    support: Arc<dyn FuseSupport>,
    root: FileStatus,
    dir: Arc<CacheDir>,
    recovery: Recovery,
    config: &MountConfig,
) -> Session {
    let tasks = Tasks::default();
    let memory = Budget::for_memory(config.buffer_memory, cgroup_limit());
    let kernel = Arc::new(Kernel::new());
    let locks = Arc::new(NameLocks::new());
    let owners = Arc::new(Owners::new(config.uid, config.gid));
    let namespace = Arc::new(Namespace {
        fs,
        support,
        root: config.path.clone(),
        timeout: config.timeout,
        owners: Arc::clone(&owners),
        host: Arc::clone(&config.host),
        reads: ReadLog::default(),
        steps: 0.into(),
    });
    let inodes = InodeTable::new(Arc::new(root), owners, Arc::clone(&kernel), &memory);
    let inodes = Arc::new(inodes);
    let contents = Arc::new(Contents {
        namespace: Arc::clone(&namespace),
        locks: Arc::clone(&locks),
        cache: Arc::new(ReadCache::new(
            Arc::clone(&dir),
            config.cache_size.is_some(),
        )),
        caches_reads: config.cache_reads,
        memory,
    });
    let publisher = Arc::new(Publisher {
        namespace: Arc::clone(&namespace),
        inodes: Arc::clone(&inodes),
        locks: Arc::clone(&locks),
        gate: UploadGate::new(),
        kernel: Arc::clone(&kernel),
        failures: Arc::default(),
        unsaved: publish::UnsavedFiles::new(Arc::clone(&namespace)),
        dir: Arc::clone(&dir),
        entropy: Entropy::from_os(),
        fence: publish::fence::Fence::new(&namespace, &inodes),
        tasks: tasks.clone(),
        streams: Arc::new(tokio::sync::Semaphore::new(publish::MAX_STREAMS)),
        is_exiting: false.into(),
        writers: publish::writer_gate::WriterGate::default(),
    });
    let backing_dir = (config.passthrough != Passthrough::Never).then(|| dir.path().to_owned());
    let writes = Arc::new(Writes {
        inodes: Arc::clone(&inodes),
        contents: Arc::clone(&contents),
        publisher: Arc::clone(&publisher),
        dir,
        host: Arc::clone(&config.host),
        has_deferred_closes: AtomicBool::new(false),
        logged_append_hint: AtomicBool::new(false),
    });
    let attributes = Arc::new(operations::setattr::AttributeWriter {
        namespace: Arc::clone(&namespace),
        inodes: Arc::clone(&inodes),
        locks: Arc::clone(&locks),
        publisher: Arc::clone(&publisher),
    });
    let entries = Arc::new(Entries {
        namespace,
        recovery,
        inodes: Arc::clone(&inodes),
        locks,
        contents: Arc::clone(&contents),
        publisher: Arc::clone(&publisher),
    });
    let view = PermissionView {
        umask: config.umask,
        shared_group: config.shared_group,
        has_writable_root: config.writable_root,
    };
    let files = Arc::new(Files {
        inodes,
        handles: handles::HandleTable::default(),
        entries: Arc::clone(&entries),
        contents,
        writes,
        kernel,
        passthrough_if_writable: config.read_only || config.passthrough == Passthrough::Always,
        view,

        retries: KernelRetries::default(),
        page_cache_files: reader::PageCacheFiles::new(),
        prefetched: parking_lot::Mutex::default(),
        counters: operations::counters::CallCounters::default(),
    });
    Session {
        entries,
        attributes,
        file_locks: Arc::new(FileLocks::new(Arc::clone(&files.writes), config.read_only)),
        files,
        directories: Arc::default(),
        device: Arc::default(),
        publisher,
        tasks,
        waits: Arc::new(Waits::new(config.timeout)),
        runtime: Handle::current(),
        backing_dir,
        view,
    }
}

/// Returns the task that frees the memory of idle handles and keeps the inode table within its limit.
fn start_cleanup(session: &Session) -> impl Future<Output = ()> + Send + use<> {
    let files = Arc::clone(&session.files);
    let directories = Arc::clone(&session.directories);
    let file_locks = Arc::clone(&session.file_locks);
    async move {
        let mut eviction: Option<tokio::task::JoinHandle<()>> = None;
        loop {
            sleep(CLEANUP_INTERVAL).await;
            let now = Instant::now();
            files.release_idle(now.checked_sub(FILE_IDLE_TIMEOUT).unwrap_or(now));
            for directory in directories.all() {
                directory.release_idle(now.checked_sub(DIRECTORY_IDLE_TIMEOUT).unwrap_or(now));
            }
            file_locks.maintain();
            let is_over_limit = files.inodes.trim();
            if is_over_limit && eviction.as_ref().is_none_or(|task| task.is_finished()) {
                let inodes = Arc::clone(&files.inodes);
                eviction = Some(tokio::task::spawn_blocking(move || inodes.evict()));
            }
        }
    }
}

async fn update_health(publisher: Arc<Publisher>) {
    loop {
        sleep(HEALTH_INTERVAL).await;
        publisher.update_health();
    }
}

/// Detaches the dead mount at `dir`, and returns where to mount instead. If possible, the new mount
/// takes its place atomically.
fn replace_dead_mount(dir: &Path, config: &MountConfig) -> io::Result<MountPoint> {
    let replaced = DetachedMount::new(config).and_then(|(mount, descriptor)| {
        mount.replace(dir)?;
        Ok(MountPoint::Device(descriptor))
    });
    replaced.or_else(|error| {
        tracing::debug!(%error, "cannot replace the dead mount atomically");
        unmount(dir, true).map(|()| MountPoint::Directory(dir.to_owned()))
    })
}

/// Mounts `session` and starts its threads. Also returns the mount if `at` is detached.
fn serve(
    session: Session,
    at: MountPoint,
    config: &MountConfig,
) -> io::Result<(BackgroundSession, Option<DetachedMount>)> {
    let directory = match &at {
        MountPoint::Directory(dir) => Some(dir.clone()),
        MountPoint::Device(_) | MountPoint::Detached => None,
    };
    let at = match &directory {
        Some(dir) if is_mounted(dir).unwrap_or_default() && has_died(dir) => {
            replace_dead_mount(dir, config)?
        }
        _ => at,
    };
    let mut options = fuser::Config::default();
    options.mount_options = vec![
        MountOption::FSName(config.path.to_string()),
        MountOption::Subtype(FUSE_SUBTYPE.to_owned()),
        // The kernel checks owners and permission bits.
        MountOption::DefaultPermissions,
        MountOption::NoDev,
        MountOption::NoSuid,
        MountOption::NoAtime,
    ];
    let flags = [
        config.read_only.then_some(MountOption::RO),
        config.no_exec.then_some(MountOption::NoExec),
        config.synchronous.then_some(MountOption::Sync),
    ];
    options.mount_options.extend(flags.into_iter().flatten());
    options.acl = if config.allow_other {
        SessionACL::All
    } else {
        SessionACL::Owner
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    options.n_threads = Some(threads.min(MAX_SESSION_THREADS));
    let kernel = Arc::clone(&session.files.kernel);
    let reply_device = Arc::clone(&session.device);
    let run = |session: fuser::Session<Session>| {
        let device = session.as_fd().try_clone_to_owned()?;
        reply_device.get_or_init(|| device);
        session.spawn()
    };
    let spawn = |session, descriptor, options| {
        run(fuser::Session::from_fd(
            session,
            descriptor,
            SessionACL::All,
            options,
        )?)
    };
    let (mounted, device, detached) = match at {
        MountPoint::Directory(dir) => (
            run(fuser::Session::new(session, &dir, &options)?)?,
            None,
            None,
        ),
        MountPoint::Device(descriptor) => {
            let device = config.host.device_of(descriptor.as_fd());
            (spawn(session, descriptor, options)?, device, None)
        }
        MountPoint::Detached => {
            let (mount, descriptor) = DetachedMount::new(config)?;
            let mounted = spawn(session, descriptor, options)?;
            (mounted, mount.device(), Some(mount))
        }
    };
    let stat = |dir| statx(CWD, dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok();
    let root = directory.and_then(stat);
    let device = device.or(root.map(|root| makedev(root.stx_dev_major, root.stx_dev_minor)));
    kernel.connect(mounted.notifier(), device);
    Ok((mounted, detached))
}
