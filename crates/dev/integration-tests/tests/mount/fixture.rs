//! A server, an S3 store and mounts for one test, with a blocking API.
//!
//! A test cannot interrupt its own call that waits for a mount. A watchdog therefore kills the mounts
//! of a test that makes no progress, which fails the call with `ENOTCONN` or `ECONNABORTED`.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::str::FromStr;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use arustio_client::{Builder, ClientConfig, RecoveryControl as _};
use arustio_testkit::cluster::{LocalCluster, ServerProcess};
use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::s3::S3Server;
pub(crate) use arustio_testkit::test_cluster::BUCKET;
use arustio_testkit::test_cluster::{
    HANG_TIMEOUT, client_config, free_address, metric, mount_data,
};
pub(crate) use arustio_testkit::wait::blocking::eventually;
use arustio_types::unit::parse_duration;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use tokio::runtime::Runtime;

use crate::cli_env::CommandOutput;
use crate::fs::close;
pub(crate) use crate::fs::open;
use crate::simulated::{self, IS_SIMULATING, SimulatedMount};
use crate::syscalls::spawn_in_pid_namespace;

pub(crate) const MIB: usize = 1 << 20;

/// The environment variable that names a directory with the `arustio` and `arustio-server` binaries
/// to test.
pub(crate) const BIN_DIR: &str = "ARUSTIO_MOUNT_BIN_DIR";

/// The environment variable that, if it is 1, starts every mount in its own PID namespace.
pub(crate) const PID_NAMESPACE: &str = "ARUSTIO_MOUNT_PID_NAMESPACE";

/// The minimum time between two wakeups of the watchdog.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the value of the environment variable `name`, or `default` if it is not set.
pub(crate) fn parameter<T: FromStr<Err: Debug>>(name: &str, default: T) -> T {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// Returns `false` in a run with [`PID_NAMESPACE`], where a mount cannot identify the last `close`
/// of a file.
pub(crate) fn mounts_see_callers() -> bool {
    parameter(PID_NAMESPACE, 0) != 1
}

/// Returns `length` pseudorandom bytes.
pub(crate) fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

/// Opens a file as the shell's `>>` does.
pub(crate) fn open_log(path: impl AsRef<Path>) -> io::Result<crate::fs::File> {
    open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)
}

/// Like [`fs::write`], but also returns the error of `close`.
pub(crate) fn write(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    let mut file = crate::fs::File::create(path)?;
    file.write_all(bytes.as_ref())?;
    close(file)
}

/// Opens, appends to and closes a file.
pub(crate) fn append(path: impl AsRef<Path>, text: &str) -> io::Result<()> {
    let mut file = open_log(path)?;
    file.write_all(text.as_bytes())?;
    close(file)
}

#[track_caller]
pub(crate) fn read(path: impl AsRef<Path>) -> String {
    crate::fs::read_to_string(path).unwrap()
}

#[track_caller]
pub(crate) fn assert_errno<T: Debug>(result: io::Result<T>, expected: Errno) {
    let error = result.unwrap_err();
    assert_eq!(Errno::from_io_error(&error), Some(expected), "{error}");
}

/// Returns all files under `dir`, ignoring entries that disappear during the walk.
pub(crate) fn files_under(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.path() {
        path if path.is_dir() => files_under(&path),
        path => vec![path],
    });
    files.collect()
}

fn binary(name: &str, built: &str) -> PathBuf {
    std::env::var_os(BIN_DIR).map_or_else(|| built.into(), |dir| Path::new(&dir).join(name))
}

pub(crate) fn cli_binary() -> PathBuf {
    binary("arustio", env!("CARGO_BIN_EXE_arustio-under-test"))
}

fn server_binary() -> PathBuf {
    let built = env!("CARGO_BIN_EXE_arustio-server-under-test");
    binary("arustio-server", built)
}

/// A server with the test bucket mounted at `/data`.
pub(crate) struct Cluster {
    pub(crate) s3: S3Server,
    pub(crate) address: String,
    is_simulated: bool,
    session_ttl: Mutex<Duration>,
    mount_pids: Arc<Mutex<Vec<Pid>>>,
    progress: mpsc::SyncSender<()>,
    server: Mutex<Option<ServerProcess>>,
    pub(crate) runtime: Runtime,
    temp: tempfile::TempDir,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        arustio_testkit::processes::raise_open_file_limit().unwrap();
        rustix::process::umask(0o022.into());

        let temp = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let s3 = S3Server::builder().credentials(ACCESS_KEY, SECRET_KEY);
        let s3 = runtime.block_on(s3.bucket(BUCKET).start()).unwrap();
        let mut command = tokio::process::Command::new(server_binary());
        // No other test can take this address while the server restarts.
        ServerProcess::configure_at(&mut command, &temp.path().join("server"), &free_address());
        command.stderr(File::create(temp.path().join("server.log")).unwrap());
        let server = runtime
            .block_on(ServerProcess::spawn(&mut command))
            .unwrap();

        let mount_pids = Arc::default();
        let cluster = Self {
            s3,
            address: server.grpc.clone(),
            is_simulated: IS_SIMULATING.get(),
            session_ttl: Mutex::default(),
            progress: start_watchdog(Arc::clone(&mount_pids)),
            mount_pids,
            server: Mutex::new(Some(server)),
            runtime,
            temp,
        };
        cluster.set_session_ttl("60s");
        let mounted = mount_data(&cluster.address, &cluster.s3, &format!("s3://{BUCKET}"));
        cluster.runtime.block_on(mounted);
        cluster
    }

    /// Replaces the server with a new cluster of three metadata servers, and returns that cluster.
    pub(crate) fn use_metadata_group(&mut self) -> LocalCluster {
        let killed = self.server.get_mut().take().unwrap().process.kill();
        self.runtime.block_on(killed).unwrap();
        let program = server_binary();
        let group = self
            .runtime
            .block_on(LocalCluster::temporary(&program, 3, 0))
            .unwrap();
        self.address = group.plan().metadata().join(",");
        self.mount_bucket("/data", &[]);
        group
    }

    /// Returns the number of successful requests of `method` that the server has received.
    pub(crate) fn requests(&self, method: &str) -> u64 {
        let http = self.server.lock().as_ref().unwrap().http.clone();
        let name = format!(r#"arustio_server_requests_total{{method="{method}",kind="ok"}}"#);
        self.runtime.block_on(metric(&http, &name)) as u64
    }

    pub(crate) fn signal_server(&self, signal: Signal) {
        let pid = self.server.lock().as_ref().unwrap().process.id().unwrap();
        kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
    }

    /// Kills the server, and starts it again at the same gRPC address. With a `backup`, restores that
    /// file in place of the server's data, and sets the credentials of `/data` again.
    pub(crate) fn restart_server(&self, backup: Option<&Path>) {
        let mut server = self.server.lock();
        let killed = server.take().unwrap().process.kill();
        self.runtime.block_on(killed).unwrap();
        let data = self.path("server");
        if let Some(backup) = backup {
            let key = self.path("cluster.key");
            fs::rename(data.join("cluster.key"), &key).unwrap();
            fs::remove_dir_all(&data).unwrap();
            fs::create_dir(&data).unwrap();
            fs::rename(&key, data.join("cluster.key")).unwrap();
            let mut restore = Command::new(server_binary());
            restore.env_remove("ARUSTIO_CONFIG");
            restore.arg("--data-dir").arg(&data);
            restore.args(["metadata", "restore"]).arg(backup);
            CommandOutput::from_output(restore.output().unwrap()).ok();
        }
        let mut command = tokio::process::Command::new(server_binary());
        command.arg("--data-dir").arg(&data);
        command.args(["--listen", &self.address]);
        let (host, _) = self.address.rsplit_once(':').unwrap();
        for flag in ["--http-listen", "--frames-listen", "--s3-listen"] {
            command.args([flag, &format!("{host}:0")]);
        }
        command.env("ARUSTIO_LOG", "warn");
        command.env_remove("ARUSTIO_CONFIG").kill_on_drop(true);
        command.stderr(open_log(self.path("server.log")).unwrap());
        let started = self.runtime.block_on(ServerProcess::spawn(&mut command));
        *server = Some(started.unwrap());
        if backup.is_some() {
            let access_key = format!("access_key_id={ACCESS_KEY}");
            let secret_key = format!("secret_access_key={SECRET_KEY}");
            self.cli(&[
                "fs",
                "update-mount",
                "/data",
                "-o",
                &access_key,
                "-o",
                &secret_key,
            ]);
        }
    }

    /// Sets the session TTL, such as `5s`, of all clients that start from now on.
    pub(crate) fn set_session_ttl(&self, ttl: &str) {
        *self.session_ttl.lock() = parse_duration(ttl).unwrap();
        // The test store never applies a request late, so `late_request` can be zero.
        let config = format!(
            "session_ttl = \"{ttl}\"\nlate_request = \"0s\"\nconnect_timeout = \"60s\"\n\
             request_timeout = \"60s\"\n"
        );
        fs::create_dir_all(self.path("config/arustio")).unwrap();
        fs::write(self.path("config/arustio/config.toml"), config).unwrap();
    }

    /// Mounts the bucket at `path` of the namespace, with extra `flags` for `fs mount`.
    pub(crate) fn mount_bucket(&self, path: &str, flags: &[&str]) {
        let options = format!(
            "fs mount -o access_key_id={ACCESS_KEY} -o secret_access_key={SECRET_KEY} \
             -o endpoint={} {path} s3://{BUCKET}",
            self.s3.endpoint()
        );
        self.cli(&[&options.split(' ').collect::<Vec<_>>(), flags].concat());
    }

    /// Resets the watchdog timer, which kills the mounts of a test that makes no progress.
    pub(crate) fn report_progress(&self) {
        let _already_reported = self.progress.try_send(());
    }

    /// Returns a path in the test's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    /// Makes `command` use this cluster.
    pub(crate) fn configure(&self, command: &mut Command) {
        command.env("ARUSTIO_SERVER", &self.address);
        command.env("XDG_CONFIG_HOME", self.path("config"));
        command.stdin(Stdio::null());
    }

    /// Runs the CLI, asserts that it succeeds, and returns its output.
    #[track_caller]
    pub(crate) fn cli(&self, arguments: &[&str]) -> String {
        self.try_cli(arguments).ok()
    }

    /// Runs the CLI and returns its exit code and output, even if it fails.
    pub(crate) fn try_cli(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(cli_binary());
        self.configure(command.args(arguments));
        CommandOutput::from_output(command.output().unwrap())
    }

    /// Makes renames in `/data` return before their objects have moved.
    pub(crate) fn move_in_background(&self) {
        self.cli(&["fs", "set-conf", "/data", "write.type=ASYNC_THROUGH"]);
    }

    /// Waits until no write or store operation is pending, so the bucket matches the namespace.
    #[track_caller]
    pub(crate) fn wait_until_idle(&self) {
        let config = client_config(self.address.split(',').map(str::to_owned).collect());
        let builder = Builder::isolated().config(config);
        let client = self.runtime.block_on(builder.connect()).unwrap();
        eventually(|| match self.runtime.block_on(client.pending()).unwrap() {
            pending if pending.is_empty() => Ok(()),
            pending => Err(pending),
        });
        self.runtime
            .block_on(async move { client.close().await })
            .unwrap();
    }

    /// Writes an object directly to the bucket.
    pub(crate) fn put(&self, key: &str, bytes: impl Into<Bytes>) {
        self.s3.backdoor().put(BUCKET, key, bytes);
    }

    /// Reads an object directly from the bucket.
    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        self.s3.backdoor().get(BUCKET, key)
    }

    /// Writes an object directly to the bucket and refreshes the namespace.
    pub(crate) fn put_and_sync(&self, key: &str, bytes: impl Into<Bytes>) {
        self.put(key, bytes);
        self.cli(&["fs", "sync", "/data"]);
    }

    /// Reads a text object, which must exist, directly from the bucket.
    #[track_caller]
    pub(crate) fn text(&self, key: &str) -> String {
        let Some(bytes) = self.get(key) else {
            panic!("{key} is not in the bucket: {:?}", self.keys(""));
        };
        String::from_utf8_lossy(&bytes).into_owned()
    }

    #[track_caller]
    pub(crate) fn wait_for_text(&self, key: &str, expected: &str) {
        eventually(|| match self.get(key) {
            Some(bytes) if bytes == expected => Ok(()),
            other => Err(other),
        });
    }

    /// Lists the keys under `prefix` directly in the bucket.
    pub(crate) fn keys(&self, prefix: &str) -> Vec<String> {
        self.s3.backdoor().list(BUCKET, prefix)
    }

    /// Mounts `/data` with default options. Each `name` has its own mount point and cache.
    pub(crate) fn mount(&self, name: &str) -> Mount {
        self.mount_with(name, &MountOptions::default())
    }

    /// Mounts `/data` under the name `mount`, with one `-o` option.
    pub(crate) fn mount_with_option(&self, option: &str) -> Mount {
        let options = MountOptions {
            options: &[option],
            ..MountOptions::default()
        };
        self.mount_with("mount", &options)
    }

    pub(crate) fn mount_with(&self, name: &str, options: &MountOptions<'_>) -> Mount {
        let dir = self.path(name);
        let cache = self.path(&format!("{name}.cache"));
        let log = self.path(&format!("{name}.log"));
        let cache_dir = cache.join("arustio");
        if self.is_simulated {
            let mut client = ClientConfig::new()
                .addresses(
                    self.address
                        .split(',')
                        .map(str::to_owned)
                        .collect::<Vec<_>>(),
                )
                .connect_timeout(HANG_TIMEOUT)
                .late_request(Duration::ZERO);
            client.session_ttl = *self.session_ttl.lock();
            let file = File::create(&log).unwrap();
            let mount = SimulatedMount::start(&dir, &cache_dir, file, client, options);
            return Mount {
                dir,
                cache_dir,
                banner: String::new(),
                log,
                server: MountServer::Simulated(Box::new(mount)),
                mount_pids: Arc::default(),
            };
        }
        if !arustio_fuse::is_mounted(&dir).unwrap() {
            fs::create_dir_all(&dir).unwrap();
        }
        let mut command = Command::new(cli_binary());
        // The limit gives the buffers the same size on every host.
        command.args(["fuse", "mount", "--foreground", "--memory-limit=2GiB"]);
        command.args(options.options.iter().flat_map(|option| ["-o", option]));
        command.arg(&dir).arg(options.root.unwrap_or("/data"));
        self.configure(command.env("XDG_CACHE_HOME", &cache));
        command.stderr(File::create(&log).unwrap());
        command.stdout(Stdio::piped());
        let mut process = if options.pid_namespace || !mounts_see_callers() {
            spawn_in_pid_namespace(&mut command).unwrap()
        } else {
            command.spawn().unwrap()
        };
        self.mount_pids.lock().push(Pid::from_child(&process));
        let mut banner = String::new();
        let stdout = process.stdout.as_mut().unwrap();
        BufReader::new(stdout).read_line(&mut banner).unwrap();
        let mount = Mount {
            dir,
            cache_dir,
            banner,
            log,
            server: MountServer::Process(process),
            mount_pids: Arc::clone(&self.mount_pids),
        };
        assert!(!mount.banner.is_empty(), "the mount did not start");
        mount
    }
}

/// Starts a thread that kills the `mounts` processes if the returned sender sends no message for
/// `HANG_TIMEOUT`. The thread exits when the sender is dropped.
fn start_watchdog(mounts: Arc<Mutex<Vec<Pid>>>) -> mpsc::SyncSender<()> {
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || {
        loop {
            match receiver.recv_timeout(HANG_TIMEOUT) {
                Ok(()) => thread::sleep(WATCHDOG_INTERVAL),
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    eprintln!("no progress for {HANG_TIMEOUT:?}: killing the mounts");
                    for pid in mounts.lock().iter() {
                        let _already_exited = kill_process(*pid, Signal::KILL);
                    }
                }
            }
        }
    });
    sender
}

#[derive(Default)]
pub(crate) struct MountOptions<'a> {
    /// The FUSE mount options, each passed with `-o`.
    pub(crate) options: &'a [&'a str],
    /// The namespace path to mount, if not `/data`.
    pub(crate) root: Option<&'a str>,
    /// Runs the mount in a PID namespace where it cannot see its callers. Needs root.
    pub(crate) pid_namespace: bool,
}

/// A mount point and the process that serves it. Prints its log if the test fails.
pub(crate) struct Mount {
    pub(crate) dir: PathBuf,
    pub(crate) cache_dir: PathBuf,
    /// The line that the mount printed at startup.
    banner: String,
    log: PathBuf,
    server: MountServer,
    mount_pids: Arc<Mutex<Vec<Pid>>>,
}

enum MountServer {
    Process(Child),
    Simulated(Box<SimulatedMount>),
}

impl Mount {
    fn pid(&self) -> Pid {
        match &self.server {
            MountServer::Process(process) => Pid::from_child(process),
            MountServer::Simulated(_) => panic!("this test needs a real mount"),
        }
    }

    pub(crate) fn simulation(&self) -> Option<&SimulatedMount> {
        match &self.server {
            MountServer::Process(_) => None,
            MountServer::Simulated(mount) => Some(mount),
        }
    }

    /// Lets `duration` pass on the mount's wall clock.
    pub(crate) fn pass_time(&self, duration: Duration) {
        match self.simulation() {
            Some(mount) => mount.kernel.advance_clock(duration),
            None => thread::sleep(duration),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Runs a bash script in the mount point, asserts that it succeeds, and returns its output.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str) -> String {
        if self.simulation().is_some() {
            return simulated::shell::run(&self.dir, script).expect(script);
        }
        let mut command = Command::new("bash");
        command.args(["-euc", script]).current_dir(&self.dir);
        CommandOutput::from_output(command.output().unwrap()).ok()
    }

    /// Renews whatever the kernel and the mount cache about the directory `path` and those above it.
    pub(crate) fn cache_directories(&self, path: &str) {
        // For an exclusive creation, the kernel looks up the last component even if it is cached.
        for directory in Path::new(path).ancestors() {
            assert_errno(fs::create_dir(self.dir.join(directory)), Errno::EXIST);
        }
    }

    /// Asserts that the kernel has enabled passthrough for this mount.
    #[track_caller]
    pub(crate) fn assert_passthrough(&self) {
        let banner = &self.banner;
        assert!(
            banner.contains("passthrough") && !banner.contains("no passthrough"),
            "{banner}"
        );
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap();
    }

    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        let pid = self.pid();
        let MountServer::Process(process) = &mut self.server else {
            unreachable!("only a process has an ID");
        };
        let status = eventually(|| process.try_wait().unwrap().ok_or("still running"));
        self.mount_pids.lock().retain(|other| *other != pid);
        status
    }

    /// Runs `arustio fuse unmount` and waits until the mount has exited.
    pub(crate) fn unmount(&mut self, cluster: &Cluster) {
        cluster.cli(&["fuse", "unmount", self.dir.to_str().unwrap()]);
        self.wait_for_exit();
    }

    /// Returns a field of `/proc/<pid>/status`, in bytes.
    fn memory(&self, field: &str) -> usize {
        let status = read(format!("/proc/{}/status", self.pid().as_raw_pid()));
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        let kib: usize = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        kib << 10
    }

    /// Returns the highest resident set size so far, in bytes.
    pub(crate) fn peak_rss(&self) -> usize {
        self.memory("VmHWM:")
    }

    #[track_caller]
    pub(crate) fn assert_peak_rss_below(&self, bytes: usize) {
        let peak = self.peak_rss();
        assert!(peak < bytes, "peak RSS is {} MiB", peak / MIB);
    }

    /// Lets the mount allocate at most 1 GiB more, so that a runaway loop cannot exhaust the host.
    pub(crate) fn limit_memory(&self) {
        let current = Some((self.memory("VmData:") + 1024 * MIB) as u64);
        let limit = Rlimit {
            current,
            maximum: current,
        };
        prlimit(Some(self.pid()), Resource::Data, limit).unwrap();
    }

    /// Asserts that the mount has a staging file (a local file with data not yet uploaded) with
    /// exactly this content.
    #[track_caller]
    pub(crate) fn assert_staged(&self, content: &[u8]) {
        // The mount may be renaming the file during a walk.
        eventually(|| {
            let files = files_under(&self.cache_dir.join("staging"));
            let matches = |path| fs::read(path).is_ok_and(|bytes| bytes == content);
            files.iter().any(matches).then_some(()).ok_or(files.clone())
        });
    }

    /// Waits until the log contains `text`.
    #[track_caller]
    pub(crate) fn assert_logged(&self, text: &str) {
        eventually(|| self.log().contains(text).then_some(()).ok_or(text));
    }

    /// Returns what the mount has logged so far.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Prints the last lines of the log.
    pub(crate) fn print_log(&self) {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        for line in &lines[lines.len().saturating_sub(20)..] {
            eprintln!("{}: {line}", self.log.file_name().unwrap().display());
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let MountServer::Process(process) = &mut self.server {
            let pid = Pid::from_child(process);
            self.mount_pids.lock().retain(|other| *other != pid);
            // Kill first, so that no request is left waiting for a response.
            let _already_exited = process.kill();
            let _status = process.wait();
            let _already_unmounted = arustio_fuse::unmount(&self.dir, true);
        }
        if thread::panicking() {
            self.print_log();
        }
    }
}
