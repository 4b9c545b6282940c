//! Removes the processes, mounts and temporary files of a test run, even if it is interrupted.
//!
//! An interrupted test runs no destructors, and Ctrl-C does not reach servers and mounts that run in
//! the background. A separate process therefore cleans up when its pipe from xtask closes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

use crate::shell::{BuildEnv, Cmd};

/// The variable that marks the processes of a run.
const MARKER_VAR: &str = "XTASK_RUN_DIR";

/// Cleans up after the commands that have its [`env`](Self::env), when it is dropped or xtask exits.
pub(super) struct Cleanup {
    dir: PathBuf,
    process: Child,
}

impl Cleanup {
    pub(super) fn start() -> Result<Self> {
        // The name is short, because the paths of Unix sockets are limited to 107 bytes.
        let created = Cmd::new("mktemp").words("-d -t arustio.XXXX").read()?;
        let dir = fs::canonicalize(created.trim_end())?;
        // Some tests switch to another user.
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
        let process = Command::new("sh")
            .args(["-c", include_str!("cleanup.sh"), "cleanup.sh"])
            .arg(&dir)
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .context("cannot start sh")?;
        Ok(Self { dir, process })
    }

    pub(super) fn env(&self) -> BuildEnv {
        let set = |name: &str| (name.to_owned(), self.dir.clone().into());
        vec![set(MARKER_VAR), set("TMPDIR")]
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        // This closes the pipe first. The script prints its own errors.
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    fn start_server(cleanup: &Cleanup) -> Child {
        let mut server = Command::new("sh");
        server.args(["-c", "mktemp; read -r _"]).envs(cleanup.env());
        server.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut server = server.process_group(0).spawn().unwrap();
        let stdout = server.stdout.as_mut().unwrap();
        stdout.read_exact(&mut [0]).unwrap();
        server
    }

    #[test]
    fn only_the_processes_and_files_of_the_finished_run_are_removed() {
        let finished = Cleanup::start().unwrap();
        let running = Cleanup::start().unwrap();
        let mut leftover = start_server(&finished);
        let mut other = start_server(&running);
        let dir = finished.dir.clone();
        drop(finished);
        assert_eq!(leftover.wait().unwrap().signal(), Some(9));
        assert_eq!(other.wait().unwrap().signal(), None);
        assert!(!dir.exists() && running.dir.exists());
    }
}
