//! Runs FUSE clients that mount a bucket as a directory: Arustio, rclone and s3fs.
//!
//! Each is started as its manual recommends for read-write use, with its own cache on the local
//! disk, and is killed at the end.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, ACCESS_KEY, Process, SECRET_KEY};
use rustix::mount::UnmountFlags;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::copier;
use crate::fixture::{self, BUCKET, Fixture};

/// How long a FUSE client may take until its mount is usable.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A FUSE client that can mount a bucket.
#[derive(Debug)]
pub(crate) enum Mounter {
    /// `arustio fuse mount`, which exposes the fixture's `/data` mount.
    Arustio,
    /// rclone, with the path of its binary.
    Rclone(PathBuf),
    /// s3fs, with the path of its binary.
    S3fs(PathBuf),
}

/// The host on which an Arustio FUSE mount is simulated to run, relative to the block node (cache
/// server). rclone and s3fs have no shared cache and ignore it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host {
    /// The mount runs on the block node's host, and reads blocks through a UNIX socket and passed
    /// file descriptors.
    BlockNode,
    /// The mount behaves as if it ran on another host than the block node: all blocks travel over
    /// TCP.
    Remote,
}

/// An active FUSE mount of the bucket. It is unmounted on drop.
#[derive(Debug)]
pub(crate) struct Mounted {
    pub(crate) dir: PathBuf,
    process: Option<Process>,
    cache_dir: PathBuf,
}

impl Mounter {
    /// Returns the third-party clients that are installed, and prints a notice for each missing
    /// one. Fails if none is installed.
    pub(crate) fn installed_peers() -> Result<Vec<Self>> {
        let mut peers = Vec::new();
        let mut add_if_installed =
            |name: &str, variant: fn(PathBuf) -> Self| match processes::find_program(name) {
                Some(found) => peers.push(variant(found)),
                None => eprintln!("skipping {name}: it is not installed (Debian: {name})"),
            };
        add_if_installed("rclone", Self::Rclone);
        add_if_installed("s3fs", Self::S3fs);
        ensure!(
            !peers.is_empty(),
            "nothing to compare with; install rclone or s3fs, or pass --no-peers"
        );
        Ok(peers)
    }

    /// Returns the FUSE client's name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Arustio => "arustio",
            Self::Rclone(_) => "rclone",
            Self::S3fs(_) => "s3fs",
        }
    }

    /// Returns whether this client finishes uploading a file before `close` returns.
    pub(crate) fn uploads_at_close(&self) -> bool {
        !matches!(self, Self::Rclone(_))
    }

    /// Mounts the fixture's bucket with an empty local cache.
    pub(crate) async fn mount(&self, fixture: &Fixture, host: Host) -> Result<Mounted> {
        let name = self.name();
        let dir = fixture.path(&format!("{name}-mount"));
        let cache_dir = fixture.path(&format!("{name}-cache"));
        for path in [&dir, &cache_dir] {
            std::fs::create_dir_all(path)?;
        }
        let mut command = match self {
            Self::Arustio => {
                let mut command = fixture.cli().command();
                command.env("XDG_CACHE_HOME", &cache_dir);
                if host == Host::Remote {
                    let config = fixture.path("remote-host.toml");
                    std::fs::write(&config, "[local]\nenabled = false\n")?;
                    command.arg("--config").arg(config);
                }
                command.args(["fuse", "mount", "--foreground"]);
                command.arg(&dir).arg("/data");
                command
            }
            Self::Rclone(program) => {
                let mut command = rclone_command(program, fixture);
                command.arg("mount").arg(format!("store:{BUCKET}"));
                command.arg(&dir).arg("--cache-dir").arg(&cache_dir);
                command.args(["--vfs-cache-mode", "full"]);
                command
            }
            Self::S3fs(program) => {
                let mut command = copier::isolated_command(program, fixture);
                command.env("AWSACCESSKEYID", ACCESS_KEY);
                command.env("AWSSECRETACCESSKEY", SECRET_KEY);
                let cache = format!("use_cache={}", cache_dir.display());
                let url = format!("url={}", fixture.endpoint());
                command.arg(BUCKET).arg(&dir).arg("-f");
                for option in [&url, "use_path_request_style", &cache] {
                    command.args(["-o", option]);
                }
                command
            }
        };
        // The clients need `PATH` to find the helper program that unmounts.
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        let process = Process::spawn(name, &mut command)?;
        let mounted = Mounted {
            dir,
            process: Some(process),
            cache_dir,
        };
        let ready = async {
            while !is_mounted(&mounted.dir).await? {
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        let ready = timeout(START_TIMEOUT, ready).await;
        ready.with_context(|| format!("timed out waiting for {name} to mount"))??;
        Ok(mounted)
    }
}

/// Returns an rclone command in which the remote `store` is the fixture's S3 server.
fn rclone_command(program: &Path, fixture: &Fixture) -> Command {
    let mut command = copier::isolated_command(program, fixture);
    command.env("RCLONE_CONFIG_STORE_TYPE", "s3");
    command.env("RCLONE_CONFIG_STORE_PROVIDER", "Minio");
    command.env("RCLONE_CONFIG_STORE_ENDPOINT", fixture.endpoint());
    command.env("RCLONE_CONFIG_STORE_ACCESS_KEY_ID", ACCESS_KEY);
    command.env("RCLONE_CONFIG_STORE_SECRET_ACCESS_KEY", SECRET_KEY);
    command
}

/// Returns whether `dir` is on a different file system than its parent.
async fn is_mounted(dir: &Path) -> Result<bool> {
    use std::os::unix::fs::MetadataExt as _;
    let parent = dir
        .parent()
        .context("the mount point has no parent directory")?;
    let here = tokio::fs::metadata(dir);
    let parent = tokio::fs::metadata(parent);
    Ok(here.await?.dev() != parent.await?.dev())
}

impl Mounted {
    /// Returns the ID of the FUSE process.
    pub(crate) fn process_id(&self) -> Result<u32> {
        let id = self.process.as_ref().and_then(Process::id);
        id.context("the FUSE process has exited")
    }

    /// Returns the peak resident memory of the FUSE process, in bytes.
    pub(crate) fn peak_memory(&self) -> Result<u64> {
        fixture::peak_memory_of(self.process_id()?)
    }

    /// Kills the FUSE process, unmounts the directory and deletes the local cache.
    pub(crate) async fn unmount(mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            process.kill().await?;
        }
        let cache_dir = std::mem::take(&mut self.cache_dir);
        drop(self);
        std::fs::remove_dir_all(&cache_dir)
            .with_context(|| format!("cannot remove {}", cache_dir.display()))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Kill the process first, so that nothing blocks waiting for a FUSE response.
        drop(self.process.take());
        let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        if let Err(error) = rustix::mount::unmount(&self.dir, flags) {
            eprintln!("cannot unmount {}: {error}", self.dir.display());
        }
    }
}
