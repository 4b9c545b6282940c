//! The fixture of the mount suite: starts the servers and mounts, and runs each program with a
//! timeout.
//!
//! A program's output goes to a file instead of a pipe. A program that hangs in the kernel could
//! keep a pipe open until the mount that it is waiting for exits.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use arustio_testkit::cluster::ServerProcess;
use arustio_testkit::processes::{
    ACCESS_KEY, ArustioCommand, Process, SECRET_KEY, find_program, start_s3,
};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

use super::MountSuiteOptions;
use super::programs::{FILES, PRELUDE, Program};

const BUCKET: &str = "mount-suite";
/// Number of lines printed from each log (the program's and the mounts') when a program fails.
const LOG_TAIL_LINES: usize = 30;

/// An S3 server, an `arustio-server` and two FUSE mounts of one bucket.
pub(super) struct Fixture {
    one: FuseMount,
    other: FuseMount,
    server: Process,
    s3: Process,
    temp_dir: TempDir,
}

/// A FUSE mount and the process that serves it.
struct FuseMount {
    dir: PathBuf,
    log: PathBuf,
    process: Option<Process>,
}

impl Drop for FuseMount {
    fn drop(&mut self) {
        // Kill the FUSE process first, so that no request is left waiting for a response.
        drop(self.process.take());
        let _unmounted = arustio_fuse::unmount(&self.dir, true);
    }
}

impl Fixture {
    pub(super) async fn start(options: &MountSuiteOptions) -> Result<Self> {
        let temp_dir = tempfile::Builder::new()
            .prefix("arustio-mount-suite")
            .tempdir()?;
        // Some programs access files as other users.
        fs::set_permissions(temp_dir.path(), fs::Permissions::from_mode(0o755))?;
        let path_of = |name: &str| temp_dir.path().join(name);
        let (s3, endpoint) =
            start_s3(options.s3, &options.bin_dir, &path_of("store"), BUCKET).await?;
        let server = ServerProcess::start(&options.bin_dir, &path_of("server"), &[]).await?;
        let arustio = ArustioCommand::new(&options.bin_dir, &server.grpc, temp_dir.path());
        let settings = [
            format!("endpoint={endpoint}"),
            format!("access_key_id={ACCESS_KEY}"),
            format!("secret_access_key={SECRET_KEY}"),
        ];
        let mut mount = vec!["fs", "mount"];
        mount.extend(settings.iter().flat_map(|setting| ["-o", setting]));
        let bucket = format!("s3a://{BUCKET}");
        mount.extend(["/data", &bucket]);
        arustio.run(&mount).await?;
        for (name, text) in FILES {
            fs::create_dir_all(path_of("files"))?;
            fs::write(path_of("files").join(name), text)?;
        }
        Ok(Self {
            one: FuseMount::start(&arustio, temp_dir.path(), "one").await?,
            other: FuseMount::start(&arustio, temp_dir.path(), "other").await?,
            server: server.process,
            s3,
            temp_dir,
        })
    }

    /// Runs a program in its own directory. If it fails, prints the end of its output and of the
    /// mounts' logs.
    pub(super) async fn run_program(&self, program: &Program) -> Result<()> {
        let missing = program
            .needs
            .iter()
            .find(|need| find_program(need.program).is_none());
        if let Some(need) = missing {
            bail!(
                "{} is not installed; install it with: {}",
                need.program,
                need.install
            );
        }
        let scratch = self.temp_dir.path().join("scratch").join(program.name);
        fs::create_dir_all(&scratch)?;
        let log_path = self.temp_dir.path().join(format!("{}.log", program.name));
        let one = self.one.read_log()?;
        let other = self.other.read_log()?;
        let result = self.run_script(program, &scratch, &log_path).await;
        if result.is_err() {
            print_tail(program.name, &fs::read_to_string(&log_path)?);
            print_tail("first mount", &self.one.read_log()?[one.len()..]);
            print_tail("second mount", &self.other.read_log()?[other.len()..]);
        }
        result
    }

    async fn run_script(&self, program: &Program, scratch: &Path, log_path: &Path) -> Result<()> {
        let output = File::create(log_path)?;
        let script = format!("{PRELUDE}\n{}", program.script);
        let mut command = Command::new("bash");
        command.args(["-euxo", "pipefail", "-c", &script, program.name]);
        command
            .env("ONE", self.one.dir.join(program.name))
            .env("OTHER", self.other.dir.join(program.name))
            .env("FILES", self.temp_dir.path().join("files"))
            .env("SERVER", self.server.id().unwrap_or_default().to_string())
            .env("HOME", scratch)
            .current_dir(scratch);
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        // Use a separate process group, so that the script's child processes can be killed with it.
        let mut child = command.process_group(0).kill_on_drop(true).spawn()?;
        let group = child.id().and_then(|id| i32::try_from(id).ok());
        let group = group.and_then(rustix::process::Pid::from_raw);
        let result = timeout(program.limit, child.wait()).await;
        if let Some(group) = group {
            let _killed = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
        let status = result.with_context(|| format!("timed out after {:?}", program.limit))??;
        ensure!(status.success(), "{status}");
        Ok(())
    }

    /// Stops the mounts and the servers gracefully. Fails if any of them exits with an error.
    pub(super) async fn stop(self) -> Result<()> {
        self.one.stop().await?;
        self.other.stop().await?;
        self.server.stop().await?;
        self.s3.stop().await
    }
}

impl FuseMount {
    async fn start(arustio: &ArustioCommand, temp_dir: &Path, name: &str) -> Result<Self> {
        let dir = temp_dir.join(name);
        let log = temp_dir.join(format!("mount-{name}.log"));
        fs::create_dir_all(&dir)?;
        let mut command = arustio.command();
        command.env("XDG_CACHE_HOME", temp_dir.join("cache"));
        command.args(["fuse", "mount", "--foreground", "-o", "allow_other"]);
        command.arg(&dir).arg("/data").stderr(File::create(&log)?);
        let mut mounted = Self {
            dir,
            log,
            process: None,
        };
        let process = mounted
            .process
            .insert(Process::spawn("arustio fuse mount", &mut command)?);
        let ready = process.first_line().await;
        ready.with_context(|| mounted.read_log().unwrap_or_default())?;
        Ok(mounted)
    }

    /// Returns everything that the FUSE process has written to stderr so far.
    fn read_log(&self) -> Result<String> {
        Ok(fs::read_to_string(&self.log)?)
    }

    async fn stop(mut self) -> Result<()> {
        match self.process.take() {
            Some(process) => process.stop().await,
            None => Ok(()),
        }
    }
}

fn print_tail(label: &str, output: &str) {
    let lines: Vec<_> = output.lines().collect();
    for line in &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..] {
        println!("  {label}: {line}");
    }
}
