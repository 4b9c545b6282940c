//! The unprivileged process that serves one volume: checks its token, receives the FUSE descriptor,
//! runs `arustio fuse mount` on it, and enforces its memory limit.
//!
//! It exits with its child, and the driver has it restarted after a crash. The child has the only
//! copy of the descriptor, so a crash makes requests fail instead of blocking them.

use std::fs::{File, Metadata};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use arustio_client::{
    Builder, ByteSize, CallerIdentity, Client, ClientConfig, FileSystem as _, FsPath, StatOptions,
};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{DupFlags, dup3};
use rustix::process::{DumpableBehavior, Gid, Uid, set_dumpable_behavior};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStderr, ChildStdout, Command};
use tokio::time::sleep;
use tonic::{Code, Status};
use tracing::Instrument as _;

use crate::args::MountArgs;
use crate::handoff::{Handoff, STILL_MOVING};
use crate::socket;
use crate::status::{failure, from_connect, if_exists, invalid};
use crate::volume_dir::{VolumeDir, VolumeRecord};

const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// A process can exceed its memory limit by what it allocates in this time.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(250);
const TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(500);
const TOKEN_RETRY_BACKOFF: Duration = Duration::from_secs(5);
/// Lets a check fail with its own error before the driver stops waiting for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The share of the cache limit that the FUSE mount may fill. It does not count directories and
/// partially used disk blocks.
const CACHE_PERCENT: u64 = 90;
/// The share of the cache limit that a new FUSE process needs for a usable volume.
const MIN_CACHE_PERCENT: u64 = 25;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// A token, and the name of the user that it authenticates.
struct Login {
    token: String,
    user: String,
}

/// The token of the FUSE process: a symbolic link to a memfd of this process. It therefore stays off
/// the disk, and a refresh needs no space that another volume could have used up.
struct TokenFile {
    link: PathBuf,
    descriptor: OwnedFd,
}

impl TokenFile {
    fn new(dir: &Path, token: &str) -> io::Result<Self> {
        // After a change of the user, only root could open this process's descriptors in `/proc`.
        set_dumpable_behavior(DumpableBehavior::Dumpable)?;
        let descriptor = memfd_with(token)?;
        let target = format!("/proc/{}/fd/{}", std::process::id(), descriptor.as_raw_fd());
        let link = dir.join("token");
        // It exists only after a crash.
        let _ = std::fs::remove_file(&link);
        std::os::unix::fs::symlink(target, &link)?;
        Ok(Self { link, descriptor })
    }

    /// Replaces the token atomically.
    fn store(&mut self, token: &str) -> io::Result<()> {
        Ok(dup3(
            memfd_with(token)?,
            &mut self.descriptor,
            DupFlags::CLOEXEC,
        )?)
    }
}

fn memfd_with(text: &str) -> io::Result<OwnedFd> {
    let mut file = File::from(memfd_create("token", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file.into())
}

/// Drops all privileges, and continues as the user and the group `id`. It changes only the calling
/// thread, so the process must not have started another.
pub(crate) fn switch_user(id: u32) -> anyhow::Result<()> {
    let uid = Uid::from_raw(id);
    let gid = Gid::from_raw(id);
    set_thread_groups(&[])
        .and_then(|()| set_thread_res_gid(gid, gid, gid))
        .and_then(|()| set_thread_res_uid(uid, uid, uid))
        .with_context(|| format!("cannot switch to the user {id}; run the mounter as root"))
}

/// Serves the volume in the working directory until it is unmounted. Fails if the FUSE process fails.
pub(crate) async fn run(args: MountArgs) -> anyhow::Result<()> {
    let dir = match VolumeDir::open(".".into()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        dir => dir.context("cannot read the volume's record")?,
    };
    // All volumes of a node share one log.
    let pod = dir.record.pod.as_ref();
    let pod = pod.map_or_else(String::new, |pod| format!("{}/{}", pod.namespace, pod.name));
    let span = tracing::info_span!("volume", %pod);
    let served = serve(&args, &dir, &pod).instrument(span).await;
    served.with_context(|| format!("volume{{pod={pod}}}"))
}

async fn serve(args: &MountArgs, dir: &VolumeDir, pod: &str) -> anyhow::Result<()> {
    let limits = dir.record.limits;
    let Some((mut handoff, device, login)) = receive_mount(dir).await else {
        return Ok(());
    };
    let _served = dir.mark_served()?;
    let mut token_file =
        TokenFile::new(&args.volume.cache_dir, &login.token).context("cannot store the token")?;
    let discarded = discard_unsaved_files_if_full(&args.volume.cache_dir, limits.cache_bytes)
        .context("cannot delete the staging files of a crashed mount")?;
    let mut child = spawn(args, &dir.record, &token_file.link, device)
        .with_context(|| format!("cannot run {}", args.arustio.display()))?;
    let pid = child.id().context("no process ID")?;
    let stderr = child.stderr.take().context("no stderr")?;
    let log = tokio::spawn(forward_log(stderr, pod.to_owned()));
    let mut stdout = BufReader::new(child.stdout.take().context("no stdout")?).lines();
    // The child prints one line when it serves the mount.
    let Some(ready) = stdout.next_line().await? else {
        let status = child.wait().await?;
        let error = log.await?;
        let message = format!("the FUSE process failed to start ({status}): {error}");
        let report = failure(Code::Unavailable, &message);
        handoff.report(Some(&report)).await;
        bail!(message);
    };
    tracing::info!(user = login.user, ?ready);
    handoff.report(None).await;
    let status = tokio::select! {
        status = child.wait() => status?,
        used = wait_for_memory_above(pid, limits.memory_bytes) => {
            tracing::error!(
                "killing the FUSE process, whose {} exceed its memory limit of {}; raise \
                 `csi.mount.memoryLimit` in the chart's values",
                ByteSize(used),
                ByteSize(limits.memory_bytes)
            );
            child.start_kill()?;
            child.wait().await?
        }
        () = refresh_token(dir, &mut token_file, login) => unreachable!("it never returns"),
        () = forward_progress(dir, stdout) => unreachable!("it never returns"),
    };
    log.await?;
    let unsaved = discarded + unsaved_files(&args.volume.cache_dir).len();
    send_final_report(dir, status.success(), unsaved).await;
    anyhow::ensure!(status.success(), "the FUSE process failed ({status})");
    Ok(())
}

/// Waits until the process `pid` has more than `limit` bytes of anonymous memory, and returns how many.
/// The page cache and the blocks that a block node shares with it are not counted.
async fn wait_for_memory_above(pid: u32, limit: u64) -> u64 {
    let path = format!("/proc/{pid}/statm");
    loop {
        let statm = std::fs::read_to_string(&path).unwrap_or_default();
        let pages = |index| statm.split(' ').nth(index)?.parse::<u64>().ok();
        // The second field counts all resident pages, and the third those that a file backs.
        let anonymous = pages(1).zip(pages(2));
        let anonymous = anonymous.map_or(0, |(resident, shared)| resident.saturating_sub(shared));
        let used = anonymous * rustix::param::page_size() as u64;
        if used > limit {
            return used;
        }
        sleep(MEMORY_POLL_INTERVAL).await;
    }
}

/// Returns the staging files that FUSE processes have left when they exited or crashed. Those are
/// the non-empty `staging/MOUNT/NUMBER`.
fn unsaved_files(cache_dir: &Path) -> Vec<Metadata> {
    let entries = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries(cache_dir.join("staging")).flat_map(|mount| entries(mount.path()));
    let files = files.filter(|file| file.file_name().to_string_lossy().parse::<u64>().is_ok());
    let files = files.filter_map(|file| file.metadata().ok());
    files.filter(|file| file.len() > 0).collect()
}

/// Returns how many of the `limit` bytes in `cache_dir` a new FUSE process may use. It does not
/// count the files of earlier processes.
fn cache_size(cache_dir: &Path, limit: u64) -> u64 {
    let blocks: u64 = unsaved_files(cache_dir).iter().map(Metadata::blocks).sum();
    limit.saturating_sub(blocks * STAT_BLOCK_BYTES) / 100 * CACHE_PERCENT
}

/// Deletes the staging files of earlier processes if they leave too little of the `limit` for a new
/// one, and returns their number. No process uploads them, and they would be deleted with the volume.
fn discard_unsaved_files_if_full(cache_dir: &Path, limit: u64) -> io::Result<usize> {
    if cache_size(cache_dir, limit) >= limit / 100 * MIN_CACHE_PERCENT {
        return Ok(0);
    }
    let count = unsaved_files(cache_dir).len();
    tracing::warn!(
        count,
        "deleting the unsaved files of a crashed mount to free space"
    );
    std::fs::remove_dir_all(cache_dir.join("staging"))?;
    Ok(count)
}

/// Forwards each line that the child prints while it waits for its moves to the driver, and never
/// returns.
async fn forward_progress(dir: &VolumeDir, mut stdout: Lines<BufReader<ChildStdout>>) {
    while let Ok(Some(line)) = stdout.next_line().await {
        tracing::info!("{line}");
        if let Some(stream) = socket::connect(&dir.socket_path()).await {
            let progress = failure(STILL_MOVING, line);
            Handoff::new(stream).report(Some(&progress)).await;
        }
    }
    std::future::pending().await
}

/// Reports to the driver, if it is listening, whether all writes were uploaded.
async fn send_final_report(dir: &VolumeDir, exited_normally: bool, unsaved_files: usize) {
    let error = match unsaved_files {
        0 if exited_normally => None,
        0 => Some(
            "its process failed, so the last writes may be lost, or renames may not have reached \
             the store; check `arustio fs pending`"
                .to_owned(),
        ),
        _ => Some(format!(
            "the last writes to {unsaved_files} file(s) may be lost, because an upload failed or \
             the mount crashed; check the results of `close` and `fsync` in the application"
        )),
    };
    if let Some(stream) = socket::connect(&dir.socket_path()).await {
        let error = error.map(Status::data_loss);
        Handoff::new(stream).report(error.as_ref()).await;
    }
}

/// Waits until the driver passes a descriptor. Returns `None` if the volume is unpublished first.
async fn receive_mount(dir: &VolumeDir) -> Option<(Handoff, OwnedFd, Login)> {
    while !dir.is_removed() {
        if let Some(stream) = socket::connect(&dir.socket_path()).await {
            let mut handoff = Handoff::new(stream);
            let checked = check_access(dir).await;
            handoff.report(checked.as_ref().err()).await;
            match checked {
                Ok(login) => match handoff.receive_device().await {
                    Ok(device) => return Some((handoff, device, login)),
                    Err(error) => tracing::warn!("the driver passed no mount: {error}"),
                },
                Err(error) => tracing::warn!("{}", error.message()),
            }
        }
        sleep(CONNECT_INTERVAL).await;
    }
    None
}

/// Checks that the volume's token is valid, and that its user can see the volume's directory.
async fn check_access(dir: &VolumeDir) -> Result<Login, Status> {
    let path = FsPath::new(&dir.record.options.path).map_err(invalid)?;
    let token = dir.read_token()?;
    let (fs, caller) = authenticate(&dir.record, &token).await?;
    // Every user can see the root directory, but that is no reason to run a mount for it.
    let has_grants = caller.admin || !caller.grants.is_empty();
    let user = caller.user;
    let found = fs.stat(&path, StatOptions::new()).await;
    // The client has changed nothing that could be lost.
    let _ = fs.close().await;
    let found = if_exists(found)?.filter(|_| has_grants);
    match found {
        Some(status) if status.is_dir() => Ok(Login { token, user }),
        Some(_) => Err(invalid(format!(
            "{path} is not a directory; set the volume attribute `path` to a directory"
        ))),
        None => Err(failure(
            Code::NotFound,
            format!(
                "{path} does not exist, or {user} has no grant on its mount; correct the volume \
                 attribute `path`, or ask an administrator to grant `read` or `write` to that user"
            ),
        )),
    }
}

/// Connects with `token`, and returns the client and its user.
async fn authenticate(
    record: &VolumeRecord,
    token: &str,
) -> Result<(Client, CallerIdentity), Status> {
    let mut config = ClientConfig::default().token(token.to_owned());
    config.addresses.clone_from(&record.servers);
    config.ca.clone_from(&record.ca);
    config.request_timeout = REQUEST_TIMEOUT;
    let fs = Builder::new().config(config).connect().await;
    let fs = fs.map_err(from_connect)?;
    let caller = fs.whoami().await.map_err(from_connect)?;
    Ok((fs, caller))
}

/// Copies each new token of the same user to `token_file`, and never returns. The token of another
/// user is ignored, because the FUSE process holds the first user's data and sessions.
async fn refresh_token(dir: &VolumeDir, token_file: &mut TokenFile, mut last: Login) {
    loop {
        sleep(TOKEN_POLL_INTERVAL).await;
        let Some(token) = dir.read_token().ok().filter(|token| *token != last.token) else {
            continue;
        };
        let refresh = async {
            let (fs, CallerIdentity { user, .. }) = authenticate(&dir.record, &token).await?;
            let _ = fs.close().await;
            if user == last.user {
                token_file.store(&token)?;
                tracing::info!("refreshed the token");
            } else {
                tracing::warn!(user, "ignoring the token of another user; recreate the pod");
            }
            Ok::<_, Status>(())
        };
        match refresh.await {
            Ok(()) => last.token = token,
            Err(error) => {
                tracing::warn!("cannot use the new token yet: {}", error.message());
                sleep(TOKEN_RETRY_BACKOFF).await;
            }
        }
    }
}

/// Starts the FUSE process with `device` as its stdin, and closes this process's copy.
fn spawn(
    args: &MountArgs,
    record: &VolumeRecord,
    token_file: &Path,
    device: OwnedFd,
) -> io::Result<Child> {
    let options = &record.options;
    let mut command = Command::new(&args.arustio);
    command.env("ARUSTIO_SERVER", record.servers.join(","));
    command.envs(record.ca.as_ref().map(|ca| ("ARUSTIO_CA", ca)));
    command.arg("--token-file").arg(token_file);
    command.args(["fuse", "mount", "--foreground", "--fd", "0"]);
    command.arg(format!("--memory-limit={}", record.limits.memory_bytes));
    command.args(options.fuse_arguments());
    command.args([
        "-o",
        &format!("cache_dir={}", args.volume.cache_dir.display()),
    ]);
    let bytes = cache_size(&args.volume.cache_dir, record.limits.cache_bytes);
    command.args(["-o", &format!("cache_size={bytes}")]);
    command.arg("--").arg(&record.target).arg(&options.path);
    command.stdin(device).kill_on_drop(true);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn()
}

/// Copies the child's log to stderr with the name of its `pod`, and returns its last line.
async fn forward_log(stderr: ChildStderr, pod: String) -> String {
    let mut lines = BufReader::new(stderr).split(b'\n');
    let mut last = String::new();
    while let Ok(Some(line)) = lines.next_segment().await {
        last = String::from_utf8_lossy(&line).into_owned();
        // A single write is not interleaved with those of other volumes.
        let _ = io::stderr().write_all(format!("volume{{pod={pod}}}: {last}\n").as_bytes());
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_a_crashed_process_reduce_the_cache_size() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(cache_size(dir.path(), 1_000_000), 900_000);
        let mount = dir.path().join("staging/crashed");
        std::fs::create_dir_all(&mount).unwrap();
        std::fs::write(mount.join("names"), "7").unwrap();
        std::fs::write(mount.join("7"), vec![1; 500_000]).unwrap();
        // The space that the file takes depends on the file system.
        let used = mount.join("7").metadata().unwrap().blocks() * STAT_BLOCK_BYTES;
        assert_eq!(cache_size(dir.path(), 1_000_000 + used), 900_000);
    }

    #[test]
    fn unsaved_files_are_deleted_only_if_they_fill_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let mount = dir.path().join("staging/crashed");
        std::fs::create_dir_all(&mount).unwrap();
        std::fs::write(mount.join("7"), vec![1; 500_000]).unwrap();
        let used = mount.join("7").metadata().unwrap().blocks() * STAT_BLOCK_BYTES;
        let discard = |limit| discard_unsaved_files_if_full(dir.path(), limit).unwrap();
        assert_eq!(discard(2 * used), 0);
        assert!(mount.join("7").exists());
        assert_eq!(discard(used), 1);
        assert!(!mount.exists());
    }

    #[test]
    fn refreshing_the_token_does_not_write_to_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut token = TokenFile::new(dir.path(), "first").unwrap();
        let target = std::fs::read_link(&token.link).unwrap();
        dir.close().unwrap();
        token.store("second").unwrap();
        assert_eq!(std::fs::read_to_string(target).unwrap(), "second");
    }
}
