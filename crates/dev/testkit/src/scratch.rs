//! The temporary directory of a test run. It is deleted afterward, except for the logs of a failed
//! run.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use arustio_types::ByteSize;

/// Extensions of the files that are kept after a failed run: process output and configuration.
const LOG_EXTENSIONS: [&str; 3] = ["log", "out", "toml"];
/// The file that marks a directory as belonging to a local cluster.
const CLUSTER_RECORD_FILE: &str = "cluster.json";

/// A temporary directory for a test run, which is deleted on drop.
#[derive(Debug)]
pub struct ScratchDir(tempfile::TempDir);

impl ScratchDir {
    /// Creates a directory in the system's temporary directory. Fails if fewer than `needed_bytes`
    /// are free there.
    pub fn new(prefix: &str, needed_bytes: u64) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix(prefix)
            .tempdir()
            .with_context(|| format!("cannot create a directory in {}", temp_root().display()))?;
        let free = free_bytes(dir.path())?;
        ensure!(
            free >= needed_bytes,
            "{} has {} free, but a run needs {}; free some space, or choose another directory \
             with TMPDIR=...",
            temp_root().display(),
            ByteSize(free).human(),
            ByteSize(needed_bytes).human(),
        );
        Ok(Self(dir))
    }

    /// Returns the path of `name` in this directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Deletes the directory and its contents.
    pub fn remove(self) -> Result<()> {
        self.0
            .close()
            .context("cannot remove the run's temporary directory")
    }

    /// Deletes everything except the logs and returns the directory's path. All processes that
    /// write to it must have exited.
    pub fn keep_logs(self) -> PathBuf {
        let dir = self.0.keep();
        // Ignore cleanup errors: the run has already failed and reported why.
        let _ = remove_all_but_logs(&dir);
        dir
    }
}

fn temp_root() -> PathBuf {
    std::env::temp_dir()
}

fn free_bytes(path: &Path) -> Result<u64> {
    let stats = rustix::fs::statvfs(path).context("cannot determine the free disk space")?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Deletes everything in `dir` except logs. Logs are kept only directly in `dir` and in cluster
/// directories.
fn remove_all_but_logs(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.join(CLUSTER_RECORD_FILE).exists() {
            remove_all_but_logs(&path)?;
        } else if path.is_dir() {
            fs::remove_dir_all(&path)?;
        } else if !is_log(&path) {
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

fn is_log(path: &Path) -> bool {
    let suffix = path.extension().and_then(|suffix| suffix.to_str());
    suffix.is_some_and(|suffix| LOG_EXTENSIONS.contains(&suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_logs_deletes_everything_except_logs() {
        let scratch = ScratchDir::new("test-", 0).unwrap();
        fs::create_dir_all(scratch.path("cluster/meta-1/state")).unwrap();
        fs::write(scratch.path("cluster/cluster.json"), "{}").unwrap();
        fs::write(scratch.path("cluster/meta-1.log"), "said").unwrap();
        fs::create_dir(scratch.path("tree")).unwrap();
        fs::write(scratch.path("tree/Cargo.toml"), "data").unwrap();
        fs::write(scratch.path("cluster/meta-1/state/x.sst"), "data").unwrap();
        let kept = scratch.keep_logs();
        assert!(kept.join("cluster/meta-1.log").exists());
        for removed in ["cluster/meta-1", "cluster/cluster.json", "tree"] {
            assert!(!kept.join(removed).exists(), "{removed}");
        }
        fs::remove_dir_all(kept).unwrap();
    }

    #[test]
    fn creation_fails_if_the_disk_has_too_little_free_space() {
        let error = ScratchDir::new("test-", u64::MAX).unwrap_err().to_string();
        assert!(error.contains("TMPDIR"), "{error}");
    }
}
