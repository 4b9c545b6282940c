//! Builds the binaries that the other commands run or package.
//!
//! The development and optimized builds select the whole workspace, so that third-party crates get
//! the same features as for the tests, and are compiled only once.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum};

use crate::rocksdb::RocksDb;
use crate::shell::{BuildEnv, Cmd, human_time};
use crate::zig::Zig;
use crate::{files, setup, workspace};

/// The binaries that users run.
pub(crate) const PROGRAMS: [&str; 2] = ["arustio", "arustio-server"];
/// The S3 server that the demo, the tests and the benchmarks use as their store.
pub(crate) const S3_SERVER: &str = "fake-s3";
/// The program that runs the benchmarks.
pub(crate) const BENCH: &str = "arustio-bench-rows";
/// The program that runs the fault injection test and the soak test.
pub(crate) const CHAOS: &str = "arustio-chaos";
/// The CSI driver's binary, which only the container image has in addition to [`PROGRAMS`].
pub(crate) const CSI_DRIVER: &str = "arustio-csi";
/// The launcher of local clusters.
pub(crate) const CLUSTER: &str = "arustio-cluster";
/// The binaries that a pytest suite needs to start a cluster and its store.
pub(crate) const CLUSTER_PROGRAMS: [&str; 4] = [PROGRAMS[0], PROGRAMS[1], S3_SERVER, CLUSTER];

const REPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Profile {
    /// An optimized build
    Release,
    /// The development build that the tests use
    Dev,
}

impl Profile {
    /// Builds the binaries `names`, and returns the directory that contains them.
    pub(crate) fn build(self, names: &[&str]) -> Result<PathBuf> {
        match self {
            Self::Release => optimized(names),
            Self::Dev => {
                // An example makes cargo include the development dependencies, so that the tests
                // can reuse the workspace's libraries too.
                run(select(names).words("--example sim"))?;
                self.dir()
            }
        }
    }

    /// Returns the directory that contains the built binaries.
    pub(crate) fn dir(self) -> Result<PathBuf> {
        Ok(workspace::target_dir()?.join(match self {
            Self::Release => "optimised",
            Self::Dev => "debug",
        }))
    }
}

/// The options that select the binaries that a suite tests.
#[derive(Debug, Args)]
pub(crate) struct Binaries {
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The build profile; `dev` reuses the test build
    #[arg(long, value_enum, default_value_t = Profile::Release)]
    profile: Profile,
}

impl Binaries {
    /// Builds `names` unless `--bin-dir` is set, and returns their directory.
    pub(crate) fn build(&self, names: &[&str]) -> Result<PathBuf> {
        match &self.bin_dir {
            Some(dir) => Ok(std::path::absolute(dir)?),
            None => self.profile.build(names),
        }
    }
}

/// Builds optimized binaries quickly and returns the directory that contains them.
///
/// The build uses the development profile, so that it shares all compiled dependencies with the
/// tests. Cargo therefore writes the binaries to the same directory as the test build, where the
/// next build would replace them while they run. To avoid that, they are copied to a separate
/// directory.
pub(crate) fn optimized(names: &[&str]) -> Result<PathBuf> {
    run_optimized(select(names))?;
    let to = Profile::Release.dir()?;
    copy_binaries(names, &Profile::Dev.dir()?, &to)?;
    Ok(to)
}

/// Builds the example `name`, and returns the path of its binary.
pub(crate) fn example(name: &str, profile: Profile) -> Result<PathBuf> {
    let build = select(&[]).args(["--example", name]);
    let built = Profile::Dev.dir()?.join("examples");
    if profile == Profile::Dev {
        run(build)?;
        return Ok(built.join(name));
    }
    run_optimized(build)?;
    copy_binaries(&[name], &built, &profile.dir()?)?;
    Ok(profile.dir()?.join(name))
}

/// Builds the release binaries that users run (ADR 0040), and returns a directory that contains
/// them and `helpers`. With the bundled RocksDB, they also run on older distributions (ADR 0126).
pub(crate) fn release(helpers: &[&str], rocksdb: RocksDb) -> Result<PathBuf> {
    let target = workspace::target_dir()?;
    let to = target.join("released");
    if !helpers.is_empty() {
        copy_binaries(helpers, &optimized(helpers)?, &to)?;
    }
    let (build, output) = match rocksdb {
        RocksDb::System => (Cmd::cargo("build"), target),
        RocksDb::Bundled => (
            with_bundled_rocksdb(Zig::install()?.cargo_build()?)?,
            target.join(Zig::target()),
        ),
    };
    run(build.words("--release --bins -p arustio-cli -p arustio-server"))?;
    copy_binaries(&PROGRAMS, &output.join("release"), &to)?;
    Ok(to)
}

/// Makes a cargo command compile RocksDB from its bundled source.
pub(crate) fn with_bundled_rocksdb(cargo: Cmd) -> Result<Cmd> {
    let config = workspace::root()?.join("xtask/installed.toml");
    Ok(cargo.arg("--config").arg(config))
}

/// Returns the command that builds the binaries `names` of the workspace.
pub(crate) fn select(names: &[&str]) -> Cmd {
    Cmd::cargo("build --workspace").args(names.iter().flat_map(|name| ["--bin", name]))
}

pub(crate) fn copy_binaries(names: &[&str], from: &Path, to: &Path) -> Result<()> {
    files::create_dir(to)?;
    for name in names {
        files::replace(&from.join(name), &to.join(name))?;
    }
    Ok(())
}

/// Installs the missing build tools, and runs a cargo build command.
pub(crate) fn run(build: Cmd) -> Result<()> {
    with_progress(build, &setup::ensure_build_tools()?)
}

fn run_optimized(build: Cmd) -> Result<()> {
    let config = workspace::root()?.join("xtask/optimized.toml");
    run(build.arg("--config").arg(config))
}

/// Runs a cargo build command, and periodically prints the elapsed time on stderr. RocksDB
/// and link-time optimization print nothing for many minutes, which looks like a hang.
pub(crate) fn with_progress(cmd: Cmd, env: &BuildEnv) -> Result<()> {
    let start = Instant::now();
    thread::scope(|scope| {
        // Dropping the sender stops the reporting thread.
        let (_running, finished) = channel::<()>();
        scope.spawn(move || {
            while finished.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                eprintln!(
                    "xtask: still building after {}",
                    human_time(start.elapsed())
                );
            }
        });
        cmd.quiet_env(env).print_and_run()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns the third-party crates that `flags` select, each with its features.
    fn third_party_crates(flags: &str) -> BTreeSet<String> {
        let tree = Cmd::cargo("tree --workspace --prefix none --format {p}:{f}").words(flags);
        let tree = tree.read().unwrap().replace(" (*)", "");
        let crates = tree.lines().filter(|line| !line.contains(" (/"));
        crates.map(str::to_owned).collect()
    }

    #[test]
    fn the_tests_reuse_the_dependencies_of_an_optimized_build() {
        let edges = "--edges normal,no-proc-macro";
        let optimized = third_party_crates(edges);
        let tests = third_party_crates(&format!("{edges},dev"));
        let compiled_twice: Vec<_> = optimized.difference(&tests).collect();
        assert!(
            compiled_twice.is_empty(),
            "enable the features that the tests need in arustio-devtools too: {compiled_twice:?}"
        );
    }
}
