//! Calls into the kernel that are not replies: cache invalidation and passthrough.
//!
//! With passthrough, the kernel reads a file in the read cache directly. It imposes three rules:
//!
//! - An inode has one backing file for as long as any passthrough handle is open.
//! - An inode cannot have passthrough handles and ordinary handles at the same time. Writes through a
//!   passthrough mapping would go unnoticed, so opening such a file for writing fails with `ETXTBSY`.
//! - Reads continue to the end of the backing file, whatever size the inode reports.

use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::{BackingId, INodeNo, InitFlags, KernelConfig, Notifier, ReplyOpen};
use parking_lot::Mutex;
use rustix::thread::{CapabilitySet, capabilities};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// `OVERLAYFS_SUPER_MAGIC`, from `statfs(2)`.
const OVERLAYFS_MAGIC: u64 = 0x794c_7630;
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The local file that the kernel reads directly for an inode that is open with FUSE passthrough.
#[derive(Debug)]
pub(crate) struct Backing {
    pub(crate) file: Arc<File>,
    /// The kernel's id for the backing file. `None` if the kernel rejected the file, in which case
    /// it sends ordinary read requests.
    id: OnceLock<Option<BackingId>>,
}

impl Backing {
    pub(crate) fn new(file: Arc<File>) -> Self {
        let id = OnceLock::new();
        Self { file, id }
    }

    /// Registers the file with the kernel on first use and returns its id.
    pub(crate) fn id(&self, reply: &ReplyOpen, kernel: &Kernel) -> Option<&BackingId> {
        let register = || {
            let registered = reply.open_backing(&*self.file).inspect_err(|error| {
                let reason = format!("the kernel rejected a backing file: {error}");
                tracing::warn!("disabling passthrough: {reason}");
                *kernel.no_passthrough.lock() = Some(reason);
            });
            registered.ok()
        };
        self.id.get_or_init(register).as_ref()
    }
}

/// The connection to the kernel and what it supports.
#[derive(Debug)]
pub(crate) struct Kernel {
    /// The reason why FUSE passthrough (direct kernel reads of local files) is off, or `None` if it
    /// is on.
    no_passthrough: Mutex<Option<String>>,
    maps_direct_files: OnceLock<bool>,
    notifier: OnceLock<Notifier>,
    device: OnceLock<u64>,
}

impl Kernel {
    pub(crate) fn new() -> Self {
        Self {
            no_passthrough: Mutex::new(Some("disabled with `-o passthrough=no`".to_owned())),
            maps_direct_files: OnceLock::new(),
            notifier: OnceLock::new(),
            device: OnceLock::new(),
        }
    }

    /// Requests the optional features. `backing_dir` is the directory of the backing files, or `None`
    /// to leave passthrough off.
    pub(crate) fn negotiate(&self, config: &mut KernelConfig, backing_dir: Option<&Path>) {
        let mut request = |flag| config.add_capabilities(flag).is_ok();
        self.maps_direct_files
            .get_or_init(|| request(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP));
        let Some(dir) = backing_dir else { return };
        let reason = if !has_sys_admin() {
            Some("requires CAP_SYS_ADMIN")
        } else if !request(InitFlags::FUSE_PASSTHROUGH) {
            Some("requires Linux 6.9 or later")
        } else {
            // The kernel allows two levels of stacking. Use the second one only if the backing
            // files need it, so that an overlay can otherwise be mounted on top of this mount.
            let stacked =
                rustix::fs::statfs(dir).is_ok_and(|disk| disk.f_type as u64 == OVERLAYFS_MAGIC);
            let _previous = config.set_max_stack_depth(if stacked { 2 } else { 1 });
            None
        };
        *self.no_passthrough.lock() = reason.map(str::to_owned);
    }

    /// Completes the setup after the file system is mounted.
    pub(crate) fn connect(&self, notifier: Notifier, device: Option<u64>) {
        self.notifier.get_or_init(|| notifier);
        if let Some(device) = device {
            self.device.get_or_init(|| device);
        }
    }

    /// Returns `st_dev` of the files in this mount, if it is known.
    pub(crate) fn device(&self) -> Option<u64> {
        self.device.get().copied()
    }

    /// Returns whether a handle that bypasses the page cache can still be mapped (Linux 6.6).
    pub(crate) fn maps_direct_files(&self) -> bool {
        self.maps_direct_files.get() == Some(&true)
    }

    pub(crate) fn has_passthrough(&self) -> bool {
        self.no_passthrough.lock().is_none()
    }

    /// Returns why FUSE passthrough (direct kernel reads of local files) is off, or `None` if it is
    /// on.
    pub(crate) fn passthrough_disabled(&self) -> Option<String> {
        self.no_passthrough.lock().clone()
    }

    /// Makes the kernel request the attributes of an inode again. Never blocks.
    pub(crate) fn invalidate_attributes(&self, inode: u64) {
        self.notify(|notifier| notifier.inval_inode(INodeNo(inode), -1, 0));
    }

    /// Drops the cached pages of an inode from `offset` on, and its attributes. Blocks until requests
    /// for those pages are complete, so the caller must hold no lock that a read or write needs.
    pub(crate) fn invalidate_pages(&self, inode: u64, offset: u64) {
        let offset = i64::try_from(offset).unwrap_or(0);
        self.notify(|notifier| notifier.inval_inode(INodeNo(inode), offset, 0));
    }

    /// Drops a cached directory entry. Blocks while the kernel holds the lock of the directory.
    pub(crate) fn invalidate_entry(&self, parent: u64, name: &str) {
        self.notify(|notifier| notifier.inval_entry(INodeNo(parent), OsStr::new(name)));
    }

    /// Waits until the kernel has finished the changes in progress in `directory`, or for a second.
    /// The request that is being handled may itself hold that lock.
    pub(crate) async fn wait_for_directory_lock(self: &Arc<Self>, directory: u64) {
        let kernel = Arc::clone(self);
        // The kernel takes the lock, and then finds no entry with this name.
        let locked = spawn_blocking(move || kernel.invalidate_entry(directory, "."));
        let _may_time_out = timeout(LOCK_TIMEOUT, locked).await;
    }

    fn notify(&self, send: impl FnOnce(&Notifier) -> std::io::Result<()>) {
        // The usual failure is that the kernel has already evicted the inode.
        if let Some(Err(error)) = self.notifier.get().map(send) {
            tracing::trace!(%error, "the kernel rejected a notification");
        }
    }
}

fn has_sys_admin() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN))
}
