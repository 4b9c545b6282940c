//! Runs the current program again in new PID, mount and network namespaces.
//!
//! The process that the user starts only creates the sandbox and keeps the logs. Its child, the
//! controller, is PID 1 of the sandbox, so the kernel removes every process, mount and namespace when
//! it exits, for whatever reason.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use arustio_testkit::processes;
use arustio_testkit::scratch::ScratchDir;
use tokio::process::Command;

/// The size of a disk that is not full. A `tmpfs` uses memory only for its contents.
pub const DISK_SIZE: &str = "size=8g";
/// Disk space for logs and histories. All other data is in memory.
const MIN_FREE_BYTES: u64 = 256 << 20;

/// When the logs in the controller's directory are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepLogs {
    /// Unless the run is interrupted.
    Always,
    /// If the controller fails.
    OnFailure,
    /// The controller writes its logs elsewhere.
    Never,
}

/// Runs the controller in a new sandbox, and returns whether it succeeded. Fails if interrupted.
///
/// The controller's arguments are `--controller DIR`, `extra_args` and those of this process. It must
/// call [`initialize`] first.
pub async fn run_controller(extra_args: &[String], keep_logs: KeepLogs) -> Result<bool> {
    let scratch = ScratchDir::new("arustio-chaos-", MIN_FREE_BYTES)?;
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--net", "--kill-child"]);
    // Concurrent runs use the same addresses, after which the files of local tokens are named.
    command.env("XDG_RUNTIME_DIR", scratch.path(""));
    // The sandbox has no route to a proxy.
    for variable in ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"] {
        command.env_remove(variable);
    }
    command.arg(std::env::current_exe()?);
    command.arg("--controller").arg(scratch.path(""));
    command.args(extra_args).args(std::env::args_os().skip(1));
    command.stdin(Stdio::piped()).process_group(0);
    let mut sandbox = command
        .spawn()
        .context("cannot start `unshare`; install util-linux")?;
    let keep_running = sandbox.stdin.take();
    let interrupted = tokio::select! {
        _ = sandbox.wait() => false,
        _ = processes::shutdown_signal() => true,
    };
    drop(keep_running);
    let passed = sandbox.wait().await?.success();
    if interrupted {
        scratch.remove()?;
        bail!("interrupted");
    }
    if keep_logs == KeepLogs::Always || (keep_logs == KeepLogs::OnFailure && !passed) {
        println!("the logs are in {}", scratch.keep_logs().display());
    } else {
        scratch.remove()?;
    }
    Ok(passed)
}

/// Sets up the sandbox's network, and makes the controller exit with its parent.
pub async fn initialize() -> Result<()> {
    // The parent closes the pipe to stop the run, and the kernel closes it if the parent is killed.
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(1);
    });
    // The names of network namespaces are files, which must not be visible outside the sandbox.
    mount_disk(Path::new("/run/netns"))?;
    run(Command::new("ip").args(["link", "set", "lo", "up"])).await?;
    Ok(())
}

/// Mounts an empty `tmpfs` at `path`.
pub fn mount_disk(path: &Path) -> Result<()> {
    fs::create_dir_all(path)?;
    let options = std::ffi::CString::new(format!("{DISK_SIZE},mode=0700"))?;
    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount("tmpfs", path, "tmpfs", flags, options.as_c_str())
        .with_context(|| format!("cannot mount a tmpfs at {}", path.display()))
}

/// Runs a command and returns its stdout.
pub async fn run(command: &mut Command) -> Result<String> {
    let output = command.output().await;
    let output = output.with_context(|| format!("cannot start {:?}", command.as_std()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{:?}: {stderr}", command.as_std());
    Ok(String::from_utf8(output.stdout)?)
}
