//! The main process of a node's mounter pod: runs one `supervisor` for each volume (ADR 0124).
//!
//! It runs as root, but has no network connection and reads nothing that a volume's processes write.
//! Each volume has its own user ID, which owns its directories for the token and the cache. The
//! owner of the cache directory is the only record of that ID, and survives a restart.
//!
//! The node driver requests every start and restart. SIGTERM takes effect only when no volume has a
//! process, so deleting the pod never ends a mount (K9).

use std::collections::HashMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};
use tonic::Status;

use crate::args::MounterArgs;
use crate::handoff::Handoff;
use crate::socket;
use crate::status::{cannot, invalid};
use crate::volume_dir::VolumeDir;

/// The user IDs of volumes. They exclude that of the block nodes, which could reopen a shared cache
/// file for writing, and fit in a user namespace with 65,536 IDs.
const USER_IDS: Range<u32> = 20_000..60_000;
/// How long a volume may keep uploading after it was unpublished. It is twice the time for which a
/// FUSE mount retries an operation.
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
    removals: JoinSet<()>,
}

struct Volume {
    user: u32,
    /// The supervisor, which leads the process group of the FUSE process.
    process: Option<Pid>,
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
            started_at: Instant::now(),
            backoff: Duration::ZERO,
            unpublished_at: None,
        }
    }
}

impl<'a> Mounter<'a> {
    /// Loads the volumes that an earlier container of this pod has served.
    fn open(args: &'a MounterArgs) -> io::Result<Self> {
        for dir in [&args.token_dir, &args.cache_dir] {
            fs::create_dir_all(dir)?;
            // Every user can write to an `emptyDir`.
            fs::set_permissions(dir, Permissions::from_mode(0o711))?;
        }
        let mut volumes = HashMap::new();
        for entry in fs::read_dir(&args.cache_dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let user = entry.metadata()?.uid();
            if VolumeDir::is_valid_name(&name) && USER_IDS.contains(&user) {
                volumes.insert(name, Volume::new(user));
            }
        }
        let last_user = volumes.values().map(|volume| volume.user).max();
        Ok(Self {
            args,
            volumes,
            last_user: last_user.unwrap_or(USER_IDS.end - 1),
            removals: JoinSet::new(),
        })
    }

    fn has_processes(&self) -> bool {
        self.volumes.values().any(|volume| volume.process.is_some())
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
        let age = volume.started_at.elapsed();
        if age < volume.backoff {
            return Err(Status::unavailable(
                "it has exited repeatedly, and restarts within a minute",
            ));
        }
        let process = spawn(self.args, name, user).map_err(cannot("start a process"))?;
        volume.process = Pid::from_raw(process.cast_signed());
        volume.started_at = Instant::now();
        volume.backoff = next_backoff(volume.backoff, age);
        Ok(())
    }

    /// Returns the user ID of the volume `name`, or an unused one if it has none.
    fn assign_user(&mut self, name: &str) -> Result<u32, Status> {
        if let Some(volume) = self.volumes.get(name) {
            return Ok(volume.user);
        }
        let mut candidates = (self.last_user + 1..USER_IDS.end).chain(USER_IDS);
        let unused = candidates.find(|id| self.volumes.values().all(|other| other.user != *id));
        self.last_user =
            unused.ok_or_else(|| Status::resource_exhausted("the node has too many volumes"))?;
        Ok(self.last_user)
    }

    /// Collects the processes that have exited, including the orphans that a container's first
    /// process inherits.
    fn reap(&mut self) {
        while let Ok(Some((pid, _))) = rustix::process::wait(WaitOptions::NOHANG) {
            let mut volumes = self.volumes.values_mut();
            if let Some(volume) = volumes.find(|volume| volume.process == Some(pid)) {
                // The FUSE process must not outlive a killed supervisor. Usually the group is empty.
                let _ = kill_process_group(pid, Signal::KILL);
                volume.process = None;
            }
        }
    }

    /// Deletes the directories of unpublished volumes, and kills their processes if they are late.
    fn remove_unpublished(&mut self) {
        while self.removals.try_join_next().is_some() {}
        let args = self.args;
        self.volumes.retain(|name, volume| {
            if !matches!(args.state_dir.join(name).try_exists(), Ok(false)) {
                return true;
            }
            let Some(process) = volume.process else {
                let dirs = [args.token_dir.join(name), args.cache_dir.join(name)];
                let remove = move || dirs.iter().for_each(|dir| remove_private_dir(dir));
                self.removals.spawn_blocking(remove);
                return false;
            };
            let unpublished_at = volume.unpublished_at.get_or_insert_with(Instant::now);
            if unpublished_at.elapsed() >= STOP_TIMEOUT {
                tracing::warn!(name, "killing a volume that has not finished its uploads");
                let _ = kill_process_group(process, Signal::KILL);
            }
            true
        });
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
fn spawn(args: &MounterArgs, name: &str, user: u32) -> io::Result<u32> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["mount", "--user", &user.to_string()]);
    for (flag, parent) in [
        ("--cache-dir", &args.cache_dir),
        ("--token-dir", &args.token_dir),
    ] {
        let dir = parent.join(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        std::os::unix::fs::lchown(&dir, Some(user), Some(user))?;
        command.arg(flag).arg(dir);
    }
    command.arg("--arustio").arg(&args.arustio);
    // Only root can search the state directory, so the supervisor can reach no other volume in it.
    command.current_dir(args.state_dir.join(name));
    command.stdin(Stdio::null()).process_group(0);
    Ok(command.spawn()?.id())
}

fn remove_private_dir(dir: &Path) {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!("cannot delete {}: {error}", dir.display());
        }
        _ => {}
    }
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
