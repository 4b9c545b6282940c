//! Finds a running Docker daemon, or starts a private one.
//!
//! The private daemon runs in new network, PID and mount namespaces (`unshare`). Ports in use on
//! the host do not affect it, and its firewall rules do not affect the host. The test process is
//! PID 1 of the namespace, so the kernel kills the daemon and all containers when that process
//! exits. The daemon has no access to other networks, so images are prepared beforehand.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_testkit::processes::shutdown_signal;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::eventually;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The command that installs the required Debian packages.
const INSTALL_COMMAND: &str = "apt-get install docker.io docker-compose debootstrap";

/// Returns a message that names a missing Docker client tool, or `None` if all are installed.
pub(super) fn missing_tools() -> Option<String> {
    let missing = ["docker", "docker-compose", "strip", "script"];
    let missing = missing.iter().find(|name| !is_installed(name))?;
    Some(format!(
        "{missing} is not installed (Debian: {INSTALL_COMMAND} binutils bsdutils)"
    ))
}

/// Returns the reason why a private daemon cannot be started on this machine, or `None` if it can.
pub(super) fn missing_start_requirement() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("no Docker daemon is reachable, and starting one requires root".to_owned());
    }
    let tools = [
        "dockerd",
        "unshare",
        "iptables",
        "ip",
        "mount",
        "debootstrap",
    ];
    if let Some(missing) = tools.iter().find(|name| !is_installed(name)) {
        return Some(format!(
            "no Docker daemon is reachable, and starting one requires {missing}, which is not \
             installed (Debian: {INSTALL_COMMAND})"
        ));
    }
    let probe = std::process::Command::new("unshare")
        .args([
            "--net",
            "--pid",
            "--mount",
            "--fork",
            "--mount-proc",
            "true",
        ])
        .output();
    match probe {
        Ok(output) if output.status.success() => None,
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Some(format!(
                "no Docker daemon is reachable, and none can be started on this machine: {stderr}"
            ))
        }
        Err(error) => Some(format!("cannot start unshare: {error}")),
    }
}

fn is_installed(name: &str) -> bool {
    let path = std::env::var_os("PATH");
    let system_dirs = ["/usr/sbin".into(), "/sbin".into()];
    let dirs = path.iter().flat_map(std::env::split_paths);
    dirs.chain(system_dirs)
        .any(|dir: PathBuf| dir.join(name).is_file())
}

/// Returns whether a Docker daemon responds at `host`. `None` uses the environment's default.
pub(super) async fn is_reachable(host: Option<&str>) -> bool {
    let mut command = Command::new("docker");
    command.args(["version", "--format", "{{.Server.Version}}"]);
    if let Some(host) = host {
        command.env("DOCKER_HOST", host);
    }
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(Duration::from_secs(10), output).await;
    matches!(output, Ok(Ok(output)) if output.status.success())
}

/// Runs this binary again as PID 1 of new namespaces and returns its exit code. When this process
/// is interrupted or exits, the child sees EOF on its stdin.
pub(super) async fn rerun_in_namespaces(dir: &Path) -> Result<u8> {
    let current_exe =
        std::env::current_exe().context("cannot determine the path of this binary")?;
    let mut command = Command::new("unshare");
    command.args([
        "--net",
        "--pid",
        "--mount",
        "--fork",
        "--kill-child",
        "--mount-proc",
    ]);
    command.arg(current_exe).args(std::env::args_os().skip(1));
    command.arg("--inside").arg(dir);
    command.stdin(Stdio::piped());
    let mut child = command.spawn().context("cannot start unshare")?;
    let input = child.stdin.take();
    let status = tokio::select! {
        status = child.wait() => status?,
        _ = shutdown_signal() => {
            drop(input);
            child.wait().await?
        }
    };
    Ok(status
        .code()
        .and_then(|code| u8::try_from(code).ok())
        .unwrap_or(1))
}

/// Waits until this process receives a termination signal, and then returns an error. If
/// `has_parent` is `true`, the exit of the parent process has the same effect as a signal.
pub(super) async fn fail_on_shutdown(has_parent: bool) -> Result<()> {
    let parent_exit = async {
        if has_parent {
            wait_for_stdin_eof().await
        } else {
            std::future::pending().await
        }
    };
    tokio::select! {
        signal = shutdown_signal() => signal?,
        result = parent_exit => result?,
    }
    bail!("interrupted; removing everything that the test started")
}

/// Waits for EOF on stdin. The parent never writes to the pipe, and closes it on exit or when
/// interrupted.
async fn wait_for_stdin_eof() -> Result<()> {
    let (eof_sender, eof_receiver) = tokio::sync::oneshot::channel::<()>();
    // The read blocks, so use a detached thread that exits with the process.
    let thread = std::thread::Builder::new().name("parent".to_owned());
    thread.spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(eof_sender);
    })?;
    // The sender is dropped without sending, so an error is expected.
    let _ = eof_receiver.await;
    Ok(())
}

/// A private Docker daemon started by this process.
#[derive(Debug)]
pub(super) struct Daemon {
    child: Child,
    dir: PathBuf,
}

impl Daemon {
    /// Starts `dockerd` and waits until it responds. This process must already be in the private
    /// namespaces.
    pub(super) async fn start(dir: &Path) -> Result<Self> {
        // The sockets and locks of containerd have fixed paths under /run.
        run_tool(&["mount", "-t", "tmpfs", "tmpfs", "/run"]).await?;
        // Make mounts shared, as systemd does, so that they propagate between containers. This
        // mount namespace does not propagate to the host.
        run_tool(&["mount", "--make-rshared", "/"]).await?;
        // dockerd and containerd create a key and directories here; keep those off the host.
        for shared in ["/etc", "/opt"] {
            mount_overlay(shared).await?;
        }
        run_tool(&["ip", "link", "set", "lo", "up"]).await?;
        // Use an empty configuration instead of the host's.
        let settings = dir.join("daemon.json");
        std::fs::write(&settings, "{}\n")?;
        let log = std::fs::File::create(dir.join("dockerd.log"))?;
        let mut command = Command::new("dockerd");
        command.arg("--data-root").arg(dir.join("docker"));
        command.args([
            "--exec-root",
            "/run/docker",
            "--pidfile",
            "/run/dockerd.pid",
        ]);
        command.arg("--host").arg(host(dir));
        command.arg("--config-file").arg(settings);
        command.arg("--cgroup-parent").arg(cgroup_path(dir));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let child = command.kill_on_drop(true).spawn();
        let mut daemon = Self {
            child: child.context("cannot start dockerd")?,
            dir: dir.to_owned(),
        };
        daemon.wait_until_ready().await?;
        Ok(daemon)
    }

    async fn wait_until_ready(&mut self) -> Result<()> {
        let host = self.host();
        let child = RefCell::new(&mut self.child);
        let ready = eventually("dockerd responds", START_TIMEOUT, async || {
            if let Some(status) = child.borrow_mut().try_wait()? {
                bail!("dockerd exited with {status}");
            }
            Ok(is_reachable(Some(&host)).await)
        });
        let ready = ready.await.map(drop);
        ready.with_context(|| format!("last lines of the dockerd log: {}", self.log_tail()))
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.dir.join("dockerd.log"));
        let log = log.unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(3)..].join(" / ")
    }

    /// Returns the `DOCKER_HOST` value for this daemon.
    pub(super) fn host(&self) -> String {
        host(&self.dir)
    }

    /// Sends SIGTERM to the daemon and waits for it to exit.
    pub(super) async fn stop(mut self) -> Result<()> {
        let id = self.child.id().and_then(|id| i32::try_from(id).ok());
        let pid = id.and_then(rustix::process::Pid::from_raw);
        let pid = pid.context("dockerd has already exited")?;
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let status = timeout(STOP_TIMEOUT, self.child.wait()).await;
        let status = status.context("dockerd ignored SIGTERM")??;
        ensure!(status.success(), "dockerd exited with {status}");
        remove_cgroup(&self.dir);
        Ok(())
    }
}

/// Returns the parent cgroup of this run's containers. It is named after the temporary directory,
/// which makes it unique.
fn cgroup_path(dir: &Path) -> PathBuf {
    Path::new("/").join(dir.file_name().unwrap_or_default())
}

/// Removes the run's cgroup, the only resource that the namespaces do not isolate. Only an empty
/// cgroup can be removed.
fn remove_cgroup(dir: &Path) {
    let group = cgroup_path(dir);
    let Ok(name) = group.strip_prefix("/") else {
        return;
    };
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(root).into_iter().flatten().flatten();
    let hierarchies = hierarchies.map(|hierarchy| hierarchy.path());
    for hierarchy in hierarchies.chain([root.to_owned()]) {
        let _ = std::fs::remove_dir(hierarchy.join(name));
    }
}

/// Mounts an overlay on `dir`, so that later writes under it are visible only in this mount
/// namespace.
async fn mount_overlay(dir: &str) -> Result<()> {
    let layer = format!("/run/layer{dir}");
    let upper = format!("{layer}/upper");
    let work = format!("{layer}/work");
    std::fs::create_dir_all(&upper)?;
    std::fs::create_dir_all(&work)?;
    let layers = format!("lowerdir={dir},upperdir={upper},workdir={work}");
    run_tool(&["mount", "-t", "overlay", "overlay", "-o", &layers, dir]).await
}

fn host(dir: &Path) -> String {
    format!("unix://{}", dir.join("docker.sock").display())
}

async fn run_tool(args: &[&str]) -> Result<()> {
    let output = Command::new(args[0]).args(&args[1..]).output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}: {}",
        args.join(" "),
        stderr.trim()
    );
    Ok(())
}
