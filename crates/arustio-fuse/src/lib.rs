//! The namespace as a directory of Linux.
//!
//! [`Mount::start`] puts a directory of any [`FileSystem`] under a mount point, so that programs which
//! know nothing of Arustio work on it. What they may rely on is in `docs/semantics.md` (M1 and
//! following): an `open` sees what any earlier `close` anywhere has published, and a file that is
//! written appears whole when it is closed.
//!
//! Read in this order: `node` says what the kernel is told of and why its page cache is right for ever;
//! `names` and `files` are the operations; `draft` and `publish` are how a file is written; `session`
//! speaks to the kernel; `whole` and `backing` are how large files are read at the speed of the local disk,
//! and `sets` how small ones are fetched ahead.
#![deny(unsafe_code)]

mod attributes;
pub mod background;
mod backing;
mod device;
mod directory;
mod draft;
mod errno;
mod files;
mod handles;
mod holders;
mod log;
mod names;
mod node;
mod owner;
mod publish;
mod read;
mod session;
mod sets;
mod tree;
mod unmount;
mod whole;
mod xattr;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{FileSystem, FsError, StatOptions};
use arustio_types::{FsPath, SystemClock, WallClock};
use fuser::BackgroundSession;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use attributes::Attributes;
use backing::Passthrough;
pub use device::inherited_device;
use draft::folder::DraftFolder;
use node::Nodes;
use owner::Owners;
pub use session::MountPoint;
use tree::Tree;
pub use unmount::{has_died, is_mounted, unmount};
use whole::WholeFiles;

/// Bytes of small files that are held while programs have them open.
const SMALL_FILES: usize = 64 << 20;

/// How a directory is mounted.
#[derive(Debug, Clone)]
pub struct MountConfig {
    /// The directory of the namespace that is shown.
    pub path: FsPath,
    /// Where files lie while they are written. It must not be below the mount point.
    pub drafts: PathBuf,
    /// Refuse every change.
    pub read_only: bool,
    /// Users other than the one who mounts may use it, root among them.
    pub allow_other: bool,
    /// Whoever owns files without an owner.
    pub uid: u32,
    /// The group of files without a group.
    pub gid: u32,
    /// Permission bits that no file shows.
    pub umask: u32,
    /// Let the kernel read large files by itself that are whole on the local disk.
    pub passthrough: bool,
    /// Bring the other small files of a directory to the cache when many of them are read.
    pub read_ahead: bool,
    /// How long a program waits while no server answers, before it is told that.
    pub timeout: Duration,
}

impl MountConfig {
    /// The whole namespace, for whoever calls.
    pub fn new(drafts: impl Into<PathBuf>) -> Self {
        Self {
            path: FsPath::root(),
            drafts: drafts.into(),
            read_only: false,
            allow_other: false,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            umask: 0,
            passthrough: true,
            read_ahead: true,
            timeout: Duration::from_secs(60),
        }
    }
}

/// A mounted directory. Dropping it unmounts.
#[derive(Debug)]
pub struct Mount {
    tree: Arc<Tree>,
    session: BackgroundSession,
    left: Vec<LeftFile>,
}

/// A file that an earlier mount has written and not published, since it died.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeftFile {
    /// Its path in the namespace.
    pub path: String,
    /// Where its bytes are.
    pub file: PathBuf,
}

/// Why a directory could not be mounted.
#[derive(Debug)]
pub enum MountError {
    /// The namespace refused.
    Namespace(FsError),
    /// The folder for drafts.
    Drafts(PathBuf, io::Error),
    /// The kernel, or the program that mounts for ordinary users.
    Kernel(io::Error),
}

impl std::fmt::Display for MountError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Namespace(error) => write!(f, "{error}"),
            Self::Drafts(folder, error) => {
                write!(f, "cannot keep drafts in {}: {error}", folder.display())
            }
            Self::Kernel(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for MountError {}

impl Mount {
    /// Mounts a directory of `fs`. It can be used when this returns.
    ///
    /// Call it within a tokio runtime with several threads, which has to live as long as the mount.
    ///
    /// # Errors
    /// Where the path is no directory of the namespace, drafts have no place, or the kernel refuses.
    pub async fn start(
        fs: Arc<dyn FileSystem>,
        at: MountPoint,
        config: MountConfig,
    ) -> Result<Self, MountError> {
        let clock: Arc<dyn WallClock> = Arc::new(SystemClock);
        let root = fs.stat(&config.path, StatOptions::default()).await;
        let root = root.map_err(MountError::Namespace)?;
        if !root.is_dir() {
            let message = "it is a file; mount the directory that it lies in";
            let kind = arustio_client::ErrorKind::NotADirectory;
            return Err(MountError::Namespace(FsError::on(
                kind,
                &config.path,
                message,
            )));
        }
        let folder = DraftFolder::open(&config.drafts, clock.now());
        let (drafts, left) =
            folder.map_err(|error| MountError::Drafts(config.drafts.clone(), error))?;
        let whole = WholeFiles::new(drafts.whole())
            .map_err(|error| MountError::Drafts(config.drafts.clone(), error))?;
        let owners = Owners::new(config.uid, config.gid);
        let nodes = Nodes::new(&root, Attributes::of(&root, &owners));
        let tree = Arc::new(Tree {
            fs,
            root: config.path.clone(),
            nodes,
            handles: handles::Handles::default(),
            failures: xattr::Failures::default(),
            owners,
            drafts: Arc::new(drafts),
            whole: Arc::new(whole),
            passthrough: Passthrough::new(config.passthrough),
            sets: config.read_ahead.then(|| Arc::new(sets::Sets::new())),
            clock,
            umask: config.umask,
            timeout: config.timeout,
            tasks: TaskTracker::new(),
            ended: CancellationToken::new(),
            small: Arc::new(Semaphore::new(SMALL_FILES)),
            told_to_look: parking_lot::Mutex::default(),
        });
        let way = session::Way {
            name: format!("{}{}", unmount::SOURCE, config.path),
            read_only: config.read_only,
            allow_other: config.allow_other,
            passthrough: config.passthrough,
        };
        let served = Arc::clone(&tree);
        // The kernel asks the first thing before this returns.
        let runtime = tokio::runtime::Handle::current();
        let mounting = tokio::task::spawn_blocking(move || {
            let _runtime = runtime.enter();
            session::mount(served, at, &way)
        });
        let session = mounting
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        let left = left.into_iter().map(|left| LeftFile {
            path: left.path,
            file: left.file,
        });
        Ok(Self {
            tree,
            session: session.map_err(MountError::Kernel)?,
            left: left.collect(),
        })
    }

    /// What earlier mounts have written and not published. The files are kept for a week.
    pub fn left(&self) -> &[LeftFile] {
        &self.left
    }

    /// Why the kernel does not read whole files by itself; `None` where it does.
    pub fn without_passthrough(&self) -> Option<String> {
        self.tree.passthrough.why_not()
    }

    /// Waits until it is unmounted, and nobody uses it any more. Blocks; [`unmount`] ends it.
    ///
    /// # Errors
    /// Where the connection to the kernel failed.
    pub fn wait(self) -> io::Result<()> {
        self.session.join()
    }

    /// Publishes what was written and not closed yet, for a program that ends while others still use
    /// the mount. Call it before [`Mount::wait`], which takes the mount.
    pub fn publisher(&self) -> impl Future<Output = ()> + Send + 'static {
        let tree = Arc::clone(&self.tree);
        async move { tree.publish_all().await }
    }
}
