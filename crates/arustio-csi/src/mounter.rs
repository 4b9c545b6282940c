//! The main process of a node's mounter pod: runs one `supervisor` for each volume.
//!
//! It runs as root, but has no network connection and reads nothing that a volume's processes
//! write. Each volume has its own user ID, which owns its cache directory. That is the only record
//! of the ID, and survives a restart. An ID is reused only after its `cleanup` has succeeded.
//!
//! The node driver requests every start and restart. SIGTERM takes effect only when no volume has a
//! process, so deleting the pod never ends a mount.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, interval, timeout};
use tonic::Status;

use crate::args::MounterArgs;
use crate::handoff::Handoff;
use crate::socket;
use crate::status::{cannot, invalid};
use crate::volume_dir::VolumeDir;

/// How long a volume may keep uploading after it was unpublished. It is twice the time for which a
/// FUSE mount retries an operation. One attempt to clean up gets the same time.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest delay of a restart. A process that has run for this long restarts without one.
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(60);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// The driver sends its request immediately after it has connected, and retries it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the driver's requests until SIGTERM has arrived and no volume has a process.
pub(crate) async fn run(args: MounterArgs) -> anyhow::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    let mut sigchld = signal(SignalKind::child())?;
    let mut mounter = Mounter::open(&args).context("cannot use the directories of volumes")?;
    let (listener, file) = socket::listen(&args.socket, 0o600)
        .with_context(|| format!("cannot listen on {}", args.socket.display()))?;
    // When this process exits, the file can be the socket of its replacement.
    std::mem::forget(file);
    tracing::info!("listening on {}", args.socket.display());
    let mut cleanup = interval(CLEANUP_INTERVAL);
    let mut is_stopping = false;
    while !is_stopping || mounter.has_processes() {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => mounter.respond(Handoff::new(stream)).await,
                Err(error) => tracing::warn!("cannot accept a request: {error}"),
            },
            _ = sigchld.recv() => mounter.reap(),
            _ = cleanup.tick() => mounter.remove_unpublished(),
            _ = sigterm.recv() => {
                tracing::info!("exiting when the last volume of this node is unmounted");
                is_stopping = true;
            }
        }
    }
    Ok(())
}

/// The volumes that have directories in this pod.
struct Mounter<'a> {
    args: &'a MounterArgs,
    /// The volumes, by the name of their [`VolumeDir`].
    volumes: HashMap<String, Volume>,
    /// IDs are assigned in rotation, so that a new volume does not get that of a recent one.
    last_user: u32,
    users: Range<u32>,
}

struct Volume {
    user: u32,
    /// The supervisor, which leads the process group of the FUSE process, or the cleanup.
    process: Option<Pid>,
    /// Whether `process` is the cleanup.
    is_cleaning: bool,
    started_at: Instant,
    /// The time from `started_at` until the next process may start.
    backoff: Duration,
    unpublished_at: Option<Instant>,
}

impl Volume {
    fn new(user: u32) -> Self {
        Self {
            user,
            process: None,
            is_cleaning: false,
            started_at: Instant::now(),
            backoff: Duration::ZERO,
            unpublished_at: None,
        }
    }

    fn record_start(&mut self, process: u32) {
        self.process = Pid::from_raw(process.cast_signed());
        self.backoff = next_backoff(self.backoff, self.started_at.elapsed());
        self.started_at = Instant::now();
    }
}

impl<'a> Mounter<'a> {
    /// Loads the volumes that an earlier container of this pod has served.
    fn open(args: &'a MounterArgs) -> io::Result<Self> {
        fs::create_dir_all(&args.cache_dir)?;
        // Every user can write to an `emptyDir`.
        fs::set_permissions(&args.cache_dir, Permissions::from_mode(0o711))?;
        let users = args.first_user..args.first_user + u32::from(args.user_count);
        let mut volumes = HashMap::new();
        for entry in fs::read_dir(&args.cache_dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let user = entry.metadata()?.uid();
            if VolumeDir::is_valid_name(&name) && users.contains(&user) {
                volumes.insert(name, Volume::new(user));
            }
        }
        let last_user = volumes.values().map(|volume| volume.user).max();
        Ok(Self {
            args,
            volumes,
            last_user: last_user.unwrap_or(users.end - 1),
            users,
        })
    }

    fn has_processes(&self) -> bool {
        let mut volumes = self.volumes.values();
        volumes.any(|volume| volume.process.is_some() && !volume.is_cleaning)
    }

    async fn respond(&mut self, mut driver: Handoff) {
        if let Ok(name) = timeout(REQUEST_TIMEOUT, driver.receive_start()).await {
            let started = self.start(&name);
            driver.report(started.err().as_ref()).await;
        }
    }

    /// Starts the supervisor of the volume `name`, unless it is running.
    fn start(&mut self, name: &str) -> Result<(), Status> {
        if !VolumeDir::is_valid_name(name) {
            return Err(invalid("the request does not name a volume"));
        }
        let user = self.assign_user(name)?;
        let volume = self.volumes.entry(name.to_owned());
        let volume = volume.or_insert_with(|| Volume::new(user));
        if volume.process.is_some() {
            return Ok(());
        }
        if volume.started_at.elapsed() < volume.backoff {
            return Err(Status::unavailable(
                "it has exited repeatedly, and restarts within a minute",
            ));
        }
        let process = spawn_supervisor(self.args, name, user).map_err(cannot("start a process"))?;
        volume.record_start(process);
        Ok(())
    }

    /// Returns the user ID of the volume `name`, or an unused one if it has none.
    fn assign_user(&mut self, name: &str) -> Result<u32, Status> {
        if let Some(volume) = self.volumes.get(name) {
            return Ok(volume.user);
        }
        let mut candidates = (self.last_user + 1..self.users.end).chain(self.users.clone());
        let unused = candidates.find(|id| self.volumes.values().all(|other| other.user != *id));
        self.last_user =
            unused.ok_or_else(|| Status::resource_exhausted("the node has too many volumes"))?;
        Ok(self.last_user)
    }

    /// Collects the processes that have exited, including the orphans that a container's first
    /// process inherits.
    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            self.volumes.retain(|name, volume| {
                if volume.process != Some(pid) {
                    return true;
                }
                // The FUSE process must not outlive a killed supervisor. Usually the group is empty.
                let _ = kill_process_group(pid, Signal::KILL);
                volume.process = None;
                if !std::mem::take(&mut volume.is_cleaning) || status.exit_status() != Some(0) {
                    return true;
                }
                let removed = fs::remove_dir(self.args.cache_dir.join(name));
                removed.is_err_and(|error| error.kind() != io::ErrorKind::NotFound)
            });
        }
    }

    /// Starts the cleanup of unpublished volumes, and kills their processes if they are late.
    fn remove_unpublished(&mut self) {
        for (name, volume) in &mut self.volumes {
            if !matches!(self.args.state_dir.join(name).try_exists(), Ok(false)) {
                continue;
            }
            let unpublished_at = *volume.unpublished_at.get_or_insert_with(Instant::now);
            match volume.process {
                Some(process) => {
                    if unpublished_at.max(volume.started_at).elapsed() >= STOP_TIMEOUT {
                        tracing::warn!(name, "killing a process of an unpublished volume");
                        let _ = kill_process_group(process, Signal::KILL);
                    }
                }
                None if volume.started_at.elapsed() < volume.backoff => {}
                None => match spawn_cleanup(self.args, name, volume.user) {
                    Ok(process) => {
                        volume.record_start(process);
                        volume.is_cleaning = true;
                    }
                    Err(error) => tracing::warn!(name, "cannot start a cleanup: {error}"),
                },
            }
        }
    }
}

/// Returns the backoff of a process that starts `age` after its predecessor, which had `backoff`.
fn next_backoff(backoff: Duration, age: Duration) -> Duration {
    let min_backoff = Duration::from_secs(1);
    if age > backoff + MAX_RESTART_BACKOFF {
        min_backoff
    } else {
        (backoff * 2).clamp(min_backoff, MAX_RESTART_BACKOFF)
    }
}

/// Starts the supervisor of the volume `name` as `user`, and returns its process ID.
fn spawn_supervisor(args: &MounterArgs, name: &str, user: u32) -> io::Result<u32> {
    let dir = args.cache_dir.join(name);
    DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    std::os::unix::fs::lchown(&dir, Some(user), Some(user))?;
    let mut command = volume_command("mount", args, name, user)?;
    command.arg("--arustio").arg(&args.arustio);
    // Only root can search the state directory, so the supervisor can reach no other volume in it.
    command.current_dir(args.state_dir.join(name));
    Ok(command.spawn()?.id())
}

/// Starts the cleanup of the volume `name` as `user`, and returns its process ID.
fn spawn_cleanup(args: &MounterArgs, name: &str, user: u32) -> io::Result<u32> {
    Ok(volume_command("clean", args, name, user)?.spawn()?.id())
}

fn volume_command(verb: &str, args: &MounterArgs, name: &str, user: u32) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([verb, "--user", &user.to_string()]);
    command.arg("--cache-dir").arg(args.cache_dir.join(name));
    command.stdin(Stdio::null()).process_group(0);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_in_a_crash_loop_and_is_reset_by_a_long_run() {
        let mut backoff = Duration::ZERO;
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            backoff = next_backoff(backoff, backoff + Duration::from_secs(2));
            assert_eq!(backoff.as_secs(), seconds);
        }
        let hour = Duration::from_secs(3600);
        assert_eq!(next_backoff(backoff, hour).as_secs(), 1);
    }
}
