//! An S3 server that we control, a daemon in a process of its own, and the command, for one test.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use arustio_testkit::processes::{self, ACCESS_KEY, Process, SECRET_KEY};
use arustio_testkit::s3::{Profile, S3Server};
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Whoever is only slow is waited for, so that what is asked of whom does not depend on the machine.
const PATIENT: &str = "late_request = \"0s\"\nconnect_timeout = \"60s\"\nrequest_timeout = \"60s\"\n\
    [read]\nnode_timeout = \"60s\"\nfill_wait = \"60s\"\nhedge = false\n";

/// How a command ended and what it said.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Done {
    pub(crate) fn of(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// It succeeded; gives what it printed.
    #[track_caller]
    pub(crate) fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.out
    }

    /// It failed with this kind and exit code; its message has all these words.
    #[track_caller]
    pub(crate) fn fails(self, kind: &str, code: i32, words: &[&str]) {
        assert_eq!(self.code, code, "{self:?}");
        let errors: Vec<&str> = self
            .err
            .lines()
            .filter(|l| l.starts_with("error["))
            .collect();
        assert_eq!(errors.len(), 1, "one error line: {self:?}");
        assert!(
            errors[0].starts_with(&format!("error[{kind}]: ")),
            "{self:?}"
        );
        for word in words {
            assert!(errors[0].contains(word), "{word:?} is missing: {self:?}");
        }
        for noise in [
            "transport error",
            "Status {",
            "Error {",
            "Some(",
            SECRET_KEY,
        ] {
            assert!(
                !self.err.contains(noise),
                "{noise:?} is no message: {self:?}"
            );
        }
    }
}

pub(crate) struct TestEnv {
    pub(crate) s3: S3Server,
    pub(crate) folder: tempfile::TempDir,
    server: Option<Process>,
    pub(crate) address: String,
    /// Where the daemon serves HTTP.
    pub(crate) http: String,
    /// Of the daemon, as variables of its environment.
    settings: &'static [(&'static str, &'static str)],
}

impl TestEnv {
    /// Everything runs, nothing is mounted.
    pub(crate) async fn start() -> Self {
        Self::with_profile(Profile::Aws).await
    }

    pub(crate) async fn with_profile(profile: Profile) -> Self {
        Self::with_all(profile, &[]).await
    }

    /// The bucket is mounted at /data, and the daemon has these settings.
    pub(crate) async fn mounted_with(settings: &'static [(&'static str, &'static str)]) -> Self {
        let env = Self::with(settings).await;
        env.mount("/data", "s3a://test-bucket").await.ok();
        env
    }

    /// Nothing is mounted, and the daemon has these settings.
    pub(crate) async fn with(settings: &'static [(&'static str, &'static str)]) -> Self {
        Self::with_all(Profile::Aws, settings).await
    }

    async fn with_all(profile: Profile, settings: &'static [(&'static str, &'static str)]) -> Self {
        let s3 = S3Server::builder()
            .profile(profile)
            .credentials(ACCESS_KEY, SECRET_KEY)
            .bucket(BUCKET)
            .start()
            .await
            .unwrap();
        let folder = tempfile::tempdir().unwrap();
        let (server, [address, http]) = start_server(&folder.path().join("data"), settings).await;
        let env = Self {
            s3,
            folder,
            server: Some(server),
            address,
            http,
            settings,
        };
        env.leases_of("60s");
        env
    }

    /// How long the session of every command lives from now on: so long others wait for what it
    /// leaves when it is killed. No request of a command outlives it, so that one that sends much
    /// needs more than the least.
    pub(crate) fn leases_of(&self, session_ttl: &str) {
        let config = self.folder.path().join("config/arustio");
        std::fs::create_dir_all(&config).unwrap();
        let lines = format!("session_ttl = \"{session_ttl}\"\n{PATIENT}");
        std::fs::write(config.join("config.toml"), lines).unwrap();
    }

    /// Everything runs and the bucket is mounted at /data.
    pub(crate) async fn mounted() -> Self {
        Self::mounted_with(&[]).await
    }

    pub(crate) async fn mount(&self, path: &str, uri: &str) -> Done {
        let endpoint = format!("endpoint={}", self.s3.endpoint());
        self.run(&[
            "fs",
            "mount",
            "-o",
            "access_key_id=minioadmin",
            "-o",
            "secret_access_key=minioadmin",
            "-o",
            &endpoint,
            path,
            uri,
        ])
        .await
    }

    /// The command, ready to run.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-under-test"));
        command.envs(self.environment());
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// What makes the command find this server and these settings.
    pub(crate) fn environment(&self) -> [(&'static str, std::ffi::OsString); 2] {
        let config = self.folder.path().join("config");
        [
            ("ARUSTIO_SERVER", self.address.clone().into()),
            ("XDG_CONFIG_HOME", config.into()),
        ]
    }

    /// Runs a command to its end.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Done {
        let mut command = self.command();
        command.args(arguments);
        self.finish(command).await
    }

    /// Runs a command that was changed to its end.
    pub(crate) async fn finish(&self, mut command: Command) -> Done {
        let run = timeout(HANG_TIMEOUT, command.output()).await;
        Done::of(run.expect("it never ended").unwrap())
    }

    /// Starts a command that a test will end.
    pub(crate) fn spawn(&self, arguments: &[&str]) -> Child {
        let mut command = self.command();
        command.args(arguments);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// A local file with this content; its path as text.
    pub(crate) fn file(&self, name: &str, content: &[u8]) -> String {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Puts a local file of this content at a path of the namespace.
    pub(crate) async fn put(&self, path: &str, content: &[u8]) {
        let local = self.file("put", content);
        self.run(&["fs", "copy-from-local", "-f", &local, path])
            .await
            .ok();
    }

    /// Ends the daemon as an operator does and starts it again on its folder.
    pub(crate) async fn restart(&mut self) {
        self.server.take().unwrap().stop().await.unwrap();
        self.start_again().await;
    }

    /// Ends the daemon without a warning and starts it again on its folder.
    pub(crate) async fn crash(&mut self) {
        self.server.take().unwrap().kill().await.unwrap();
        self.start_again().await;
    }

    async fn start_again(&mut self) {
        let (server, [address, http]) = start_server(&self.path("data"), self.settings).await;
        self.server = Some(server);
        self.address = address;
        self.http = http;
    }
}

/// Whether this process may mount: the kernel's device can be opened, and either we have the right or a
/// program of the system has it. Containers often have neither; a test that cannot run says so.
pub(crate) fn can_mount() -> bool {
    const SYS_ADMIN: u32 = 21;
    let device = std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse");
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let rights = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let rights = u64::from_str_radix(rights.unwrap().trim(), 16).unwrap();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let helper = std::env::split_paths(&path).any(|folder| folder.join("fusermount3").exists());
    let can = device.is_ok() && (rights >> SYS_ADMIN & 1 == 1 || helper);
    if !can {
        eprintln!("skipped: this process may not mount ({device:?})");
    }
    can
}

/// Sends a signal to a process that a test started.
pub(crate) fn signal(child: &Child, signal: rustix::process::Signal) {
    let id = i32::try_from(child.id().unwrap()).unwrap();
    let pid = rustix::process::Pid::from_raw(id).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

pub(crate) fn server_command(data: &Path) -> Command {
    let program = env!("CARGO_BIN_EXE_arustio-server-under-test");
    processes::server_command(program.as_ref(), data)
}

/// The daemon, and where it serves gRPC and HTTP.
async fn start_server(data: &Path, settings: &[(&str, &str)]) -> (Process, [String; 2]) {
    let mut command = server_command(data);
    command.envs(settings.iter().copied());
    processes::start_daemon(&mut command).await.unwrap()
}
