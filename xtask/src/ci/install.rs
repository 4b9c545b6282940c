//! The job `install`: installs Arustio from a Git URL with the commands of the install guide, and reads
//! a cached file with each result.
//!
//! The URL is that of this checkout, so the job tests its last commit. The builds are not optimized,
//! which would take more than an hour on two cores.

use anyhow::Result;

use crate::rocksdb::RocksDb;
use crate::shell::Cmd;
use crate::{files, setup, workspace};

pub(super) fn run() -> Result<()> {
    let env = setup::ensure_build_tools(RocksDb::Bundled)?;
    let root = workspace::root()?;
    // Cargo would find this checkout's configuration from any directory in it.
    let dir = std::env::temp_dir().join(format!("arustio-install-{}", std::process::id()));
    let script = Cmd::new("bash")
        .arg(root.join("xtask/src/ci/install.sh"))
        .arg(format!("file://{}", root.display()))
        .arg(setup::ensure_python()?)
        .current_dir(&files::empty_dir(dir.clone())?);
    // Only the compiler cache is passed on, because a user sets no variable for RocksDB.
    let env = Vec::from_iter(env.into_iter().filter(|(name, _)| name == "PATH"));
    let result = script.quiet_env(&env).print_and_run();
    std::fs::remove_dir_all(dir)?;
    result
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_job_runs_the_commands_of_the_guide() {
        let guide = include_str!("../../../docs/guides/install.md");
        let commands = guide.lines().filter(|line| line.contains("$ARUSTIO_GIT"));
        let commands = Vec::from_iter(commands);
        assert_eq!(commands.len(), 3);
        for command in commands {
            assert!(include_str!("install.sh").contains(command), "{command}");
        }
    }
}
