//! Programs that show a bucket as a directory: our mount, rclone and s3fs. Each is started as its manual
//! says for programs that read and write, with a cache of its own on the local disk, and is killed at
//! the end.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arustio_testkit::processes::{self, ACCESS_KEY, Process, SECRET_KEY};
use rustix::mount::UnmountFlags;
use tokio::time::{sleep, timeout};

use crate::copier;
use crate::stage::{self, BUCKET, Stage};

/// How long one may take until its directory can be used.
const START_LIMIT: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Who mounts.
#[derive(Debug)]
pub(crate) enum Mounter {
    /// Through the mount of the stage
    Arustio,
    /// The program
    Rclone(PathBuf),
    /// The program
    S3fs(PathBuf),
}

/// Where an Arustio mount appears to run. rclone and s3fs have no shared cache and ignore it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host {
    /// On the block node's host, with the UNIX socket and passed descriptors.
    BlockNode,
    /// On another host: all blocks travel over TCP.
    Remote,
}

/// A bucket as a directory.
#[derive(Debug)]
pub(crate) struct Mounted {
    pub(crate) dir: PathBuf,
    process: Option<Process>,
    home: PathBuf,
}

impl Mounter {
    /// Those of others that are installed; one line for each that is not.
    pub(crate) fn others() -> Result<Vec<Self>> {
        let mut others = Vec::new();
        let mut look = |name: &str, one: fn(PathBuf) -> Self| match processes::find_program(name) {
            Some(found) => others.push(one(found)),
            None => eprintln!("{name} is not installed (Debian: {name}), so it is left out"),
        };
        look("rclone", Self::Rclone);
        look("s3fs", Self::S3fs);
        ensure!(
            !others.is_empty(),
            "nothing to compare with; install rclone or s3fs, or pass --no-peers"
        );
        Ok(others)
    }

    /// Its name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Arustio => "arustio",
            Self::Rclone(_) => "rclone",
            Self::S3fs(_) => "s3fs",
        }
    }

    /// Whether a file is in the store when `close` returns.
    pub(crate) fn uploads_at_close(&self) -> bool {
        !matches!(self, Self::Rclone(_))
    }

    /// Mounts the bucket of the stage. Nothing is in its cache.
    pub(crate) async fn mount(&self, stage: &Stage, host: Host) -> Result<Mounted> {
        let name = self.name();
        let (dir, home) = (
            stage.path(&format!("{name}-mount")),
            stage.path(&format!("{name}-cache")),
        );
        for folder in [&dir, &home] {
            std::fs::create_dir_all(folder)?;
        }
        let mut command = match self {
            Self::Arustio => {
                let mut command = stage.cli().command();
                command.env("XDG_CACHE_HOME", &home);
                if host == Host::Remote {
                    let config = stage.path("remote-host.toml");
                    std::fs::write(&config, "[local]\nenabled = false\n")?;
                    command.arg("--config").arg(config);
                }
                command.args(["fuse", "mount", "--foreground"]);
                command.arg(&dir).arg("/data");
                command
            }
            Self::Rclone(program) => {
                let mut command = copier::rclone_at(program, stage);
                command.arg("mount").arg(format!("store:{BUCKET}"));
                command.arg(&dir).arg("--cache-dir").arg(&home);
                command.args(["--vfs-cache-mode", "full"]);
                command
            }
            Self::S3fs(program) => {
                let mut command = copier::bare(program, stage);
                command.env("AWSACCESSKEYID", ACCESS_KEY);
                command.env("AWSSECRETACCESSKEY", SECRET_KEY);
                let cache = format!("use_cache={}", home.display());
                let url = format!("url={}", stage.endpoint());
                command.arg(BUCKET).arg(&dir).arg("-f");
                for option in [&url, "use_path_request_style", &cache] {
                    command.args(["-o", option]);
                }
                command
            }
        };
        // They unmount with a program that they look for.
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
        let process = Process::spawn(name, &mut command)?;
        let mounted = Mounted {
            dir,
            process: Some(process),
            home,
        };
        let ready = async {
            while !is_mounted(&mounted.dir).await? {
                sleep(LOOK_EVERY).await;
            }
            anyhow::Ok(())
        };
        let ready = timeout(START_LIMIT, ready).await;
        ready.with_context(|| format!("{name} does not mount"))??;
        Ok(mounted)
    }
}

/// Whether another file system is there than above it.
async fn is_mounted(dir: &Path) -> Result<bool> {
    use std::os::unix::fs::MetadataExt as _;
    let above = dir.parent().context("it is below the stage's folder")?;
    let (here, above) = (tokio::fs::metadata(dir), tokio::fs::metadata(above));
    Ok(here.await?.dev() != above.await?.dev())
}

impl Mounted {
    /// The most memory that its process had, in bytes.
    pub(crate) fn peak_memory(&self) -> Result<u64> {
        let id = self.process.as_ref().and_then(Process::id);
        stage::peak_memory_of(id.context("the mount has ended")?)
    }

    /// Ends the process, and nothing stays of its cache.
    pub(crate) async fn end(mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            process.kill().await?;
        }
        let home = std::mem::take(&mut self.home);
        drop(self);
        std::fs::remove_dir_all(&home).with_context(|| format!("cannot remove {}", home.display()))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Its process first: then nothing waits for an answer any more.
        drop(self.process.take());
        let flags = UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
        if let Err(error) = rustix::mount::unmount(&self.dir, flags) {
            eprintln!("cannot unmount {}: {error}", self.dir.display());
        }
    }
}
