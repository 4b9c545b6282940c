//! A mount in the test's own process, which needs neither root nor FUSE.
//!
//! The mount's session serves a socket instead of `/dev/fuse`, and [`Kernel`] sends it the requests
//! of system calls. It has no page cache and checks no permissions.

mod calls;
mod kernel;
pub(crate) mod shell;

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{Builder, ClientConfig, ClientKind};
use arustio_fuse::{Mount, MountConfig, MountMonitor, MountPoint};
use arustio_types::unit::parse_duration;
use arustio_types::{ByteSize, FsPath};
use parking_lot::Mutex;
use tokio::runtime::{self, Handle, Runtime};

pub(crate) use self::calls::{Attributes, Descriptor};
pub(crate) use self::kernel::Kernel;
use crate::fixture::MountOptions;

/// The kernel of each running mount, by mount point.
static KERNELS: Mutex<Vec<(PathBuf, Arc<Kernel>)>> = Mutex::new(Vec::new());
/// The log of each running mount, by its runtime.
static LOGS: Mutex<Vec<(runtime::Id, Arc<File>)>> = Mutex::new(Vec::new());

thread_local! {
    /// Whether the clusters that this thread starts have simulated mounts.
    pub(crate) static IS_SIMULATING: Cell<bool> = const { Cell::new(false) };
}

/// Returns the kernel and the relative path for `path`, if a simulated mount contains it.
pub(crate) fn locate(path: &Path) -> Option<(Arc<Kernel>, String)> {
    KERNELS.lock().iter().find_map(|(dir, kernel)| {
        let relative = path.strip_prefix(dir).ok()?.to_str().unwrap();
        Some((Arc::clone(kernel), relative.to_owned()))
    })
}

/// A running mount. Dropping it stops its work as if its process were killed.
pub(crate) struct SimulatedMount {
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) monitor: MountMonitor,
    runtime: Option<Runtime>,
    _mount: Mount,
}

impl SimulatedMount {
    /// Mounts at `dir`, which is only a name and does not exist on the disk.
    pub(crate) fn start(
        dir: &Path,
        cache_dir: &Path,
        log: File,
        mut client: ClientConfig,
        options: &MountOptions<'_>,
    ) -> Self {
        let runtime = Runtime::new().unwrap();
        LOGS.lock().push((runtime.handle().id(), Arc::new(log)));
        let _already_set = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(current_log)
            .try_init();

        let (kernel, device) = Kernel::start();
        let mut config = MountConfig::new(cache_dir);
        config.host = Arc::clone(&kernel) as _;
        config.path = FsPath::from_bytes(options.root.unwrap_or("/data").as_bytes()).unwrap();
        config.buffer_memory = ByteSize::mib(128);
        for option in options.options {
            match option.split_once('=') {
                Some(("timeout", time)) => config.timeout = parse_duration(time).unwrap(),
                Some(("cache_size", size)) => config.cache_size = Some(size.parse().unwrap()),
                None if *option == "cache_reads" => config.cache_reads = true,
                _ => panic!("a simulated mount has no option {option}"),
            }
        }
        config.configure_client(&mut client);
        client.buffer_memory = Some(config.buffer_memory);
        let builder = Builder::isolated().config(client).kind(ClientKind::Fuse);
        let builder = builder.runtime(runtime.handle().clone());
        let mount = runtime.block_on(async {
            let client = builder.retry_first_contact().connect().await.unwrap();
            Mount::start(Arc::new(client), MountPoint::Device(device), config).await
        });
        let mount = mount.unwrap();
        KERNELS.lock().push((dir.to_owned(), Arc::clone(&kernel)));
        Self {
            kernel,
            monitor: mount.monitor(),
            runtime: Some(runtime),
            _mount: mount,
        }
    }
}

impl Drop for SimulatedMount {
    fn drop(&mut self) {
        let runtime = self.runtime.take().unwrap();
        let id = runtime.handle().id();
        runtime.shutdown_timeout(Duration::from_secs(1));
        self.kernel.disconnect();
        LOGS.lock().retain(|(other, _)| *other != id);
        let mut kernels = KERNELS.lock();
        kernels.retain(|(_, other)| !Arc::ptr_eq(other, &self.kernel));
    }
}

fn current_log() -> Box<dyn Write> {
    let id = Handle::try_current().ok().map(|runtime| runtime.id());
    match LOGS.lock().iter().find(|(other, _)| Some(*other) == id) {
        Some((_, log)) => Box::new(Arc::clone(log)),
        None => Box::new(io::sink()),
    }
}
