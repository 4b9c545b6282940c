//! `arustio fuse`: mounts the namespace as a local directory.

mod control;
mod drain;
mod metrics;
mod replace;
mod snapshot;
mod status;
mod stop;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use arustio_client::{ClientKind, FsError};
use arustio_client_core::runtime::memory_budget::MemoryBudget;
use arustio_client_core::telemetry::slow_log::SlowLog;
use arustio_fuse::{
    Mount, MountConfig, MountPoint, Passthrough, REDIRECT_PERIOD, background, find_mount,
    inherited_device, unmount,
};
use arustio_types::input::{expand_home, parse_bool};
use arustio_types::unit::parse_duration;
use arustio_types::{ByteSize, ErrorKind, FsPath};
use arustio_ufs::redact::{redact_argument, redact_value};
use rustix::fs::{major, minor};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::control::{Description, MountProcess};
use self::metrics::MountMetrics;
use self::replace::Predecessor;
use crate::args::help::{
    FUSE_OPTIONS, IGNORED_OPTIONS, MKDIR_OPTION, REMOUNT_OPTION, UNMOUNT_OPTION,
};
use crate::args::{FuseCommand, FuseMountArgs, Global};
use crate::connect::Connection;
use crate::output::Output;
use crate::path_args::single_slashes;

/// The minimum value of a FUSE mount's `cache_size` option. The kernel sends writes of up to 1 MiB,
/// and several of them must fit.
const MIN_CACHE_SIZE: ByteSize = ByteSize::mib(4);
/// The exit code with which `mount(8)` reports a failed mount.
const EXIT_MOUNT_FAILURE: u8 = 32;
/// The delay between two attempts to connect at boot.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Where and how a mount attaches, once its arguments are validated.
#[derive(Debug)]
struct Target {
    /// The absolute path of the mount point.
    dir: PathBuf,
    point: MountPoint,
    predecessor: Option<Predecessor>,
}

/// Starts the mount in a background process and prints that process's first line of output.
pub(crate) fn in_background(raw_args: Vec<OsString>, args: &FuseMountArgs) -> ExitCode {
    let arguments = raw_args.into_iter().skip(1).chain(["--detached".into()]);
    match background::start(arguments) {
        Ok(Ok(line)) => {
            print!("{line}");
            ExitCode::SUCCESS
        }
        // The child process has already printed its error.
        Ok(Err(status)) if args.mount_helper && !status.success() => {
            ExitCode::from(EXIT_MOUNT_FAILURE)
        }
        Ok(Err(status)) => ExitCode::from(
            status
                .code()
                .and_then(|code| code.try_into().ok())
                .unwrap_or(1),
        ),
        Err(error) => {
            eprintln!("error[Internal]: cannot start the process that serves the mount: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs an `arustio fuse` subcommand in this process.
pub(crate) async fn run(
    global: &mut Global,
    verb: FuseCommand,
    slow_log: SlowLog,
) -> Result<u8, FsError> {
    match verb {
        FuseCommand::Mount(args) => mount(global, args, slow_log).await,
        FuseCommand::Status(args) => {
            let mut out = Output::new(global.json);
            status::run(&args, &mut out).await.map(|()| 0)
        }
        FuseCommand::Unmount { lazy, dir } => {
            if !lazy {
                flush(&dir).await.map_err(|error| error.during("unmount"))?;
            }
            let result = unmount(&dir, lazy).map_err(|error| {
                let busy = error.kind() == std::io::ErrorKind::ResourceBusy;
                let message = if busy {
                    "the mount is in use; close its open files, or detach it now with \
                             --lazy"
                        .into()
                } else {
                    error.to_string()
                };
                failed(error.kind(), &dir, message).during("unmount")
            });
            result.map(|()| 0)
        }
    }
}

/// Waits until the store has the changes that the mount at `dir` has acknowledged.
async fn flush(dir: &Path) -> Result<(), FsError> {
    let flushed = match MountProcess::find(dir).await? {
        MountProcess::Dead => Ok(()),
        MountProcess::Connected(mut channel) => channel.flush().await,
        // This does the same, but opening the directory needs the metadata service.
        MountProcess::Unreachable => std::fs::File::open(dir)
            .and_then(|root| root.sync_all())
            .map_err(|error| failed(error.kind(), dir, error.to_string())),
    };
    flushed.map_err(|error| {
        let message = format!(
            "written files or renames have not reached the store: {}; see the mount's log and \
             `arustio fs pending`, or unmount anyway with --lazy",
            error.message()
        );
        FsError::new(error.kind(), message).at_text(&dir.to_string_lossy())
    })
}

async fn mount(global: &mut Global, args: FuseMountArgs, slow_log: SlowLog) -> Result<u8, FsError> {
    let mut config = MountConfig::new(PathBuf::new());
    config.path = FsPath::from_bytes(&single_slashes(&args.path)).map_err(|error| {
        let error = FsError::from(error);
        let message = format!(
            "{}; the arguments are a local directory and then a path in the namespace. To use a \
             bucket, first mount it with `arustio fs mount PATH URI`",
            error.message()
        );
        FsError::new(error.kind(), message)
    })?;
    config.read_only = args.read_only;
    config.uid = args.uid.unwrap_or(config.uid);
    config.gid = args.gid.unwrap_or(config.gid);
    if let Some(umask) = &args.umask {
        config.umask = octal(umask)?;
    }
    for option in &args.options {
        apply_option(option, &mut config, global)?;
    }
    if config.cache_dir.as_os_str().is_empty() {
        config.cache_dir = default_cache_dir()?;
    }
    if args.fake {
        return Ok(0);
    }
    let target = find_target(&args, &config).await?;
    let dir = &target.dir;
    if config.cache_dir.starts_with(dir) {
        let message = format!(
            "the cache directory {} is under the mount point; choose another one with `-o cache_dir=`",
            config.cache_dir.display()
        );
        return Err(failed(std::io::ErrorKind::InvalidInput, dir, message).during("mount at"));
    }
    // The port of the mount that this one replaces becomes free later.
    let taken = target.predecessor.as_ref();
    let taken = taken.and_then(|old| old.metrics_address.as_deref());
    let metrics_port = match args.metrics_address() {
        Some(address) if taken != Some(address) => Some(metrics::listen(address).await?),
        _ => None,
    };
    let mut client = crate::config::load_for_one_pass(global)?;
    // Relative paths are resolved by now. The working directory would keep its own mount in use.
    if args.detached || args.fd.is_none() {
        std::env::set_current_dir("/")
            .map_err(|error| failed(error.kind(), dir, error.to_string()).during("mount at"))?;
    }
    raise_open_file_limit();
    config.configure_client(&mut client);
    let memory = MemoryBudget::for_host(&client).within(args.memory_limit.map(ByteSize::get));
    client.buffer_memory = Some(memory.total());
    config.buffer_memory = memory.total();
    // Short waits for other clients are routine in a mount, and a wait that fails is logged.
    global.quiet = true;
    let started = Instant::now();
    let connection = loop {
        match Connection::open_as(ClientKind::Fuse, global, client.clone()).await {
            // At boot, the network or the server may not be up yet.
            Err(error)
                if args.mount_helper && error.is_outage() && started.elapsed() < config.timeout =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            connection => break connection?,
        }
    };
    let served = serve(&connection, target, config, metrics_port, slow_log, &args).await;
    let closed = stop::close_client(&connection).await;
    served.and(closed).map(|()| 0)
}

/// Raises the soft limit on open files to the hard limit, because each file being written needs a
/// descriptor.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!("failed to raise the open file limit: {error}");
    }
}

async fn serve(
    connection: &Connection,
    target: Target,
    config: MountConfig,
    metrics_port: Option<TcpListener>,
    slow_log: SlowLog,
    args: &FuseMountArgs,
) -> Result<(), FsError> {
    let dir = &target.dir;
    let mount_error =
        |error: std::io::Error| failed(error.kind(), dir, error.to_string()).during("mount at");
    let mut sigterm = signal(SignalKind::terminate()).map_err(mount_error)?;
    let mut sigint = signal(SignalKind::interrupt()).map_err(mount_error)?;
    let path = config.path.clone();
    let cache_dir = config.cache_dir.clone();
    let timeout = config.timeout;
    let log = (args.detached && !args.systemd).then(|| cache_dir.join("mount.log"));
    let log = log.map(|file| {
        let opened = background::open_log(&file);
        opened.map_err(|error| failed(error.kind(), &file, error.to_string()).during("log to"))
    });
    let log = log.transpose()?;
    let passthrough_scope = match config.passthrough {
        // With the default options, there are no local files for the kernel to read.
        Passthrough::ReadOnly if !config.cache_reads => None,
        Passthrough::ReadOnly if !config.read_only => {
            Some("kernel passthrough is used only for read-only stores")
        }
        _ => Some("passthrough enabled"),
    };
    let mount = Mount::start(Arc::new(connection.fs().clone()), target.point, config).await;
    let mut mount = mount.map_err(|error| match error {
        arustio_fuse::MountError::Namespace(error) => error,
        arustio_fuse::MountError::CacheDir(_, _) => {
            failed(std::io::ErrorKind::Other, dir, error.to_string()).during("mount at")
        }
        arustio_fuse::MountError::Kernel(error) if target.predecessor.is_some() => {
            replace::unsupported(&error, dir)
        }
        arustio_fuse::MountError::Kernel(error) => kernel_mount_error(&error, dir),
    })?;
    for unpublished in mount.unpublished_files() {
        tracing::warn!(
            "an earlier mount did not publish {}; the data is in {}",
            unpublished.path,
            unpublished.file.display()
        );
    }
    let passthrough = match (passthrough_scope, mount.passthrough_disabled()) {
        (None, _) => String::new(),
        (Some(scope), None) => format!("; {scope}"),
        (Some(_), Some(why)) => format!("; no passthrough: {why}"),
    };
    let sources = MountMetrics {
        client: connection.fs().clone(),
        mount: mount.monitor(),
        slow_log,
    };
    let replaced = CancellationToken::new();
    let settled_at = Arc::new(SetOnce::new());
    // The tasks are aborted when this function returns.
    let mut tasks = JoinSet::new();
    let device = mount.device();
    if let Some(device) = device {
        let server = control::Server {
            sources: sources.clone(),
            description: Description {
                version: control::VERSION,
                metrics_address: args.metrics_address().map(str::to_owned),
                is_service: args.systemd,
                predecessors: (target.predecessor.iter())
                    .flat_map(|old| old.sockets.clone())
                    .collect(),
            },
            replaced: replaced.clone(),
            max_pause: drain::MAX_PAUSE.min(timeout),
            settled_at: Arc::clone(&settled_at),
        };
        tasks.spawn(server.serve(control::listen(device).map_err(mount_error)?));
    }
    let settling_time = REDIRECT_PERIOD * u32::from(target.predecessor.is_some());
    if let Some(predecessor) = target.predecessor {
        let replacing = tokio::select! {
            result = predecessor.replace(&mut mount, dir, timeout) => result,
            _ = sigterm.recv() => Err(FsError::new(ErrorKind::Closed, "terminated")),
            _ = sigint.recv() => Err(FsError::new(ErrorKind::Closed, "interrupted")),
        };
        if let Err(error) = replacing {
            // The mount is still detached, so this only removes its files in the cache directory.
            let _ended = tokio::task::spawn_blocking(move || mount.wait()).await;
            return Err(error);
        }
    }
    let _only_set_here = settled_at.set(Instant::now() + settling_time);
    // From here on, an error would leave applications without a mount.
    let mut metrics_url = String::new();
    if let Some(address) = args.metrics_address() {
        let bound = metrics_port.as_ref().and_then(|it| it.local_addr().ok());
        let address = bound.map_or(address.to_owned(), |bound| bound.to_string());
        metrics_url = format!("; metrics at http://{address}/metrics");
        let serving = metrics::serve_when_free(metrics_port, address, sources);
        tasks.spawn(async move {
            replaced
                .run_until_cancelled(serving)
                .await
                .unwrap_or_default()
        });
    }
    if args.systemd
        && let Err(error) = background::notify_systemd()
    {
        tracing::warn!("cannot notify systemd through NOTIFY_SOCKET: {error}");
    }
    if args.detached
        && let Err(error) = background::leave_terminal(log)
    {
        tracing::warn!("cannot detach from the terminal: {error}");
    }
    // The parent process reads this line and then exits.
    let _may_be_closed = writeln!(
        std::io::stdout(),
        "Mounted {path} at {} (cache: up to {} in {}{passthrough}{metrics_url})",
        dir.display(),
        mount.cache_size().human(),
        cache_dir.display()
    );
    let shutdown = mount.shutdown();
    let monitor = mount.monitor();
    let mut served = tokio::task::spawn_blocking(move || mount.wait());
    let is_interrupted = tokio::select! {
        served = &mut served => return serve_result(served, dir),
        _ = sigterm.recv() => false,
        _ = sigint.recv() => true,
    };
    // The process that has mounted a descriptor is responsible for unmounting it.
    if args.fd.is_none() {
        if !is_attached(dir, device) {
            tracing::info!("received a signal: stopping the detached mount");
        } else if is_interrupted || args.has_option(UNMOUNT_OPTION) {
            let signal = if is_interrupted { "Ctrl-C" } else { "SIGTERM" };
            tracing::info!("received {signal}: unmounting");
            unmount(dir, true).map_err(mount_error)?;
        } else {
            // A restart follows, and applications must not write to the local directory.
            tracing::info!(
                "received SIGTERM: stopping; {} fails all requests until it is mounted again or \
                 unmounted with `arustio fuse unmount`",
                dir.display()
            );
        }
        tokio::select! {
            served = &mut served => return serve_result(served, dir),
            () = stop::wait_for_open_files(&monitor) => {}
            _ = sigint.recv() => {}
        }
    }
    shutdown.await;
    Ok(())
}

/// Returns whether `dir` still shows the mount whose files have `device` as their `st_dev`.
fn is_attached(dir: &Path, device: Option<u64>) -> bool {
    let device = device.map(|device| format!("{}:{}", major(device), minor(device)));
    let mount = find_mount(dir).ok().flatten();
    mount.is_some_and(|mount| device.is_none_or(|device| device == mount.device))
}

fn serve_result(
    served: Result<std::io::Result<()>, tokio::task::JoinError>,
    dir: &Path,
) -> Result<(), FsError> {
    let served = served.unwrap_or_else(|error| Err(std::io::Error::other(error)));
    served.map_err(|error| failed(error.kind(), dir, error.to_string()).during("serve"))
}

/// Converts the kernel's mount error to an `FsError`, adding a hint for common causes.
fn kernel_mount_error(error: &std::io::Error, dir: &Path) -> FsError {
    let text = error.to_string();
    let text = text.trim_end();
    let hint = if !Path::new("/dev/fuse").exists() {
        ". /dev/fuse does not exist: load the kernel module with `modprobe fuse`; a container \
         needs --device /dev/fuse --cap-add SYS_ADMIN"
    } else if text.contains("Permission denied")
        && std::fs::File::open("/dev/fuse").is_err_and(|error| error.raw_os_error() == Some(13))
    {
        ". You do not have permission to open /dev/fuse; to allow all users, as most systems \
         do, run `chmod 666 /dev/fuse` as root"
    } else if text.contains("user_allow_other") {
        ". Access by other users requires the line `user_allow_other` in /etc/fuse.conf"
    } else if error.kind() == std::io::ErrorKind::NotFound || text.contains("spawning fusermount") {
        ". Non-root users need the fusermount3 binary; install the fuse3 package"
    } else {
        ""
    };
    failed(error.kind(), dir, format!("{text}{hint}")).during("mount at")
}

fn failed(kind: std::io::ErrorKind, dir: &Path, message: String) -> FsError {
    let kind = match kind {
        std::io::ErrorKind::NotFound => ErrorKind::NotFound,
        std::io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
        std::io::ErrorKind::ResourceBusy => ErrorKind::Conflict,
        std::io::ErrorKind::InvalidInput => ErrorKind::InvalidArgument,
        std::io::ErrorKind::NotADirectory => ErrorKind::NotADirectory,
        std::io::ErrorKind::DirectoryNotEmpty => ErrorKind::NotEmpty,
        std::io::ErrorKind::AlreadyExists => ErrorKind::AlreadyExists,
        _ => ErrorKind::Internal,
    };
    FsError::new(kind, message).at_text(&dir.to_string_lossy())
}

/// Validates the mount point, and determines how to attach to it.
async fn find_target(args: &FuseMountArgs, config: &MountConfig) -> Result<Target, FsError> {
    use std::io::ErrorKind as Io;
    let given_dir = &args.dir;
    let reject =
        |kind, message: &str| failed(kind, given_dir, message.to_owned()).during("mount at");
    let failed = |error: std::io::Error| reject(error.kind(), &error.to_string());
    let dir = std::path::absolute(given_dir).map_err(failed)?;
    let target = |point, predecessor| Target {
        dir: dir.clone(),
        point,
        predecessor,
    };
    if let Some(number) = args.fd {
        if config.read_only {
            let message = "read-only cannot be combined with --fd; set it in the process that \
                           mounts the descriptor";
            return Err(reject(Io::InvalidInput, message));
        }
        // Do not access the directory: the request would wait for this same process and deadlock.
        let device = inherited_device(number).map_err(failed)?;
        return Ok(target(MountPoint::Device(device), None));
    }
    if let Ok(Some(old)) = find_mount(&dir) {
        return Ok(match Predecessor::find(&old, &config.path, args).await? {
            Some(predecessor) => target(MountPoint::Detached, Some(predecessor)),
            // The dead mount covers the local directory until the new one is ready.
            None => target(MountPoint::Directory(dir.clone()), None),
        });
    }
    if args.has_option(MKDIR_OPTION) {
        std::fs::create_dir_all(&dir).map_err(failed)?;
    }
    let mut entries = std::fs::read_dir(&dir).map_err(|error| match error.kind() {
        Io::NotFound => {
            let message = "the directory does not exist; create it first";
            // A relative `key=value` is probably a secret option that lacks its `-o`.
            let shown = match given_dir.to_str() {
                Some(text) if given_dir.is_relative() => redact_value(text).into(),
                _ => given_dir.clone(),
            };
            self::failed(Io::NotFound, &shown, message.to_owned()).during("mount at")
        }
        kind => reject(kind, &error.to_string()),
    })?;
    if entries.next().is_some() {
        let message = "the directory is not empty, and mounting would hide its contents; choose an empty directory";
        return Err(reject(Io::DirectoryNotEmpty, message));
    }
    Ok(target(MountPoint::Directory(dir.clone()), None))
}

/// Applies one `mount(8)`-style option to `config` or `global`.
fn apply_option(
    option: &str,
    config: &mut MountConfig,
    global: &mut Global,
) -> Result<(), FsError> {
    let reject = |why: &str| {
        let message = format!("-o {option}: {why}");
        FsError::new(ErrorKind::InvalidArgument, message)
    };
    let number = |text: &str| text.parse().map_err(|_| reject("expected a number"));
    let unknown = || {
        let valid = FUSE_OPTIONS.map(|(syntax, _)| syntax).join(", ");
        // The name may be misspelled, so the value could be a secret.
        let option = redact_argument(option);
        let message = format!("-o {option}: unknown option; the options are {valid}");
        FsError::new(ErrorKind::InvalidArgument, message)
    };
    let is_documented = |name: &str| {
        let mut options = FUSE_OPTIONS.iter();
        options.any(|(syntax, _)| syntax.split('=').next() == Some(name))
    };
    let is_ignored = |name| IGNORED_OPTIONS.split(' ').any(|ignored| ignored == name);
    let (name, value) = option.split_once('=').unwrap_or((option, "yes"));
    let flag = || parse_bool(value).map_err(|_| reject("expected yes or no"));
    match option.split_once('=') {
        None if is_ignored(option) => {}
        Some(("user" | "comment", _)) => {}
        // `mount(8)` has taken the options from the mount table, which lacks most of them.
        Some(("user_id", _)) => {
            return Err(reject(
                "a remount needs a line in /etc/fstab; run `arustio fuse mount` instead",
            ));
        }
        _ if option.starts_with("x-") => {}
        None if !is_documented(option) => return Err(unknown()),
        Some((name, _)) if !is_documented(name) => return Err(unknown()),
        _ if name == "ro" => config.read_only = flag()?,
        _ if name == "noexec" => config.no_exec = flag()?,
        _ if name == "sync" => config.synchronous = flag()?,
        _ if name == "allow_other" => config.allow_other = flag()?,
        _ if name == "cache_reads" => config.cache_reads = flag()?,
        _ if name == "writable_root" => config.writable_root = flag()?,
        _ if [MKDIR_OPTION, REMOUNT_OPTION, UNMOUNT_OPTION].contains(&name) => _ = flag()?,
        Some(("server", server)) => global.server = server.split('+').map(str::to_owned).collect(),
        Some(("token", value)) => global.token_file = Some(token_file(value)?),
        Some(("timeout", time)) => {
            config.timeout = parse_duration(time).map_err(|error| reject(&error.to_string()))?;
        }
        // These two are read with `FuseMountArgs::option`, because they do not configure the mount.
        Some(("metrics_address", _)) => {}
        Some(("slow_threshold", time)) => {
            parse_duration(time).map_err(|error| reject(&error.to_string()))?;
        }
        Some(("cache_dir", dir)) => {
            let dir = std::path::absolute(expand_home(dir));
            config.cache_dir = dir.map_err(|_| reject("expected the path of a directory"))?;
        }
        Some(("cache_size", size)) => {
            let size: Option<ByteSize> = size.parse().ok();
            let size = size.filter(|size| *size >= MIN_CACHE_SIZE);
            let expected = || reject("expected a size of at least 4MiB, such as 20GiB");
            config.cache_size = Some(size.ok_or_else(expected)?);
        }
        Some(("uid", uid)) => config.uid = number(uid)?,
        Some(("gid", gid)) => config.gid = number(gid)?,
        Some(("shared_group", gid)) => config.shared_group = Some(number(gid)?),
        Some(("passthrough", _)) if flag()? => config.passthrough = Passthrough::Always,
        Some(("passthrough", _)) => config.passthrough = Passthrough::Never,
        Some(("umask", umask)) => config.umask = octal(umask)?,
        _ => return Err(unknown()),
    }
    Ok(())
}

/// Parses the value of the mount option `token=@FILE` and returns the file's absolute path. A value
/// without `@` is rejected. The error does not include that value, because it may be the secret
/// token itself.
fn token_file(value: &str) -> Result<PathBuf, FsError> {
    let Some(file) = value.strip_prefix('@').map(expand_home) else {
        let message =
            "-o token: expected token=@FILE, because command lines are visible to all users";
        return Err(FsError::new(ErrorKind::InvalidArgument, message));
    };
    let found = std::fs::File::open(&file).and_then(|_| std::path::absolute(&file));
    found
        .map_err(|error| failed(error.kind(), &file, error.to_string()).during("read the token in"))
}

fn octal(text: &str) -> Result<u32, FsError> {
    let bits = u32::from_str_radix(text, 8)
        .ok()
        .filter(|bits| *bits <= 0o777);
    bits.ok_or_else(|| {
        let message = format!("umask {text:?}: expected permission bits in octal, such as 022");
        FsError::new(ErrorKind::InvalidArgument, message)
    })
}

/// Returns the directory for this user's staging files, read cache and mount log.
fn default_cache_dir() -> Result<PathBuf, FsError> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    // `mount(8)` and systemd start this process without `HOME`.
    let is_system = rustix::process::geteuid().is_root() && std::env::var_os("HOME").is_none();
    let home = std::env::home_dir()
        .filter(|_| !is_system)
        .map(|home| home.join(".cache"));
    let system = rustix::process::geteuid()
        .is_root()
        .then(|| PathBuf::from("/var/cache"));
    let cache_root = cache
        .or(home)
        .filter(|cache_root| cache_root.is_absolute())
        .or(system);
    cache_root
        .map(|cache_root| cache_root.join("arustio"))
        .ok_or_else(|| {
            let message = "no cache directory; set HOME or XDG_CACHE_HOME, or pass `-o cache_dir=`";
            FsError::new(ErrorKind::InvalidArgument, message)
        })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Cli;

    fn apply(option: &str) -> Result<(), FsError> {
        let mut global = Cli::parse_from(["arustio", "version"]).global;
        apply_option(option, &mut MountConfig::new(PathBuf::new()), &mut global)
    }

    #[test]
    fn every_documented_option_is_accepted() {
        for (syntax, _) in FUSE_OPTIONS {
            let option = syntax
                .split_once('=')
                .map_or(syntax.to_owned(), |(name, value)| {
                    let value = match value {
                        "N" | "OCTAL" => "22",
                        "DURATION" => "1m",
                        "SIZE" => "1GiB",
                        "@FILE" => "@/dev/null",
                        "yes|no" => "no",
                        other => other,
                    };
                    format!("{name}={value}")
                });
            apply(&option).unwrap();
        }
        apply("_netdev").unwrap();
        apply("x-systemd.requires=network.target").unwrap();
    }

    #[test]
    fn a_switch_takes_any_boolean_and_a_path_may_start_with_a_tilde() {
        let mut global = Cli::parse_from(["arustio", "version"]).global;
        let mut config = MountConfig::new(PathBuf::new());
        for option in "cache_reads=Yes ro ro=0 passthrough=false cache_dir=~/c".split(' ') {
            apply_option(option, &mut config, &mut global).unwrap();
        }
        assert!(config.cache_reads && !config.read_only);
        assert_eq!(config.passthrough, Passthrough::Never);
        assert_eq!(config.cache_dir, std::env::home_dir().unwrap().join("c"));
        apply("cache_reads=maybe").unwrap_err();
    }

    #[test]
    fn unknown_option_is_rejected_with_the_valid_ones() {
        for option in ["size=1", "readonly", "timeout"] {
            let error = apply(option).unwrap_err();
            assert!(error.message().contains("cache_size=SIZE"), "{error}");
        }
    }
}
