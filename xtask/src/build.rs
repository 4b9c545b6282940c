//! Builds the binaries that the other commands run or package.
//!
//! A [`Profile`] selects the whole workspace, so that every crate gets the same features as for the
//! tests, and is compiled only once.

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

/// The Cargo profiles of binaries that are only tested or measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Profile {
    /// The unoptimized build that the demo and the tests share
    Dev,
    /// An optimized build without link-time optimization
    Optimized,
}

impl Profile {
    /// Builds the binaries `names`, and returns the directory that contains them.
    pub(crate) fn build(self, names: &[&str]) -> Result<PathBuf> {
        run(self.cargo_build(names))?;
        self.dir()
    }

    /// Builds the example `name`, and returns the path of its binary.
    pub(crate) fn build_example(self, name: &str) -> Result<PathBuf> {
        run(self.cargo_build(&[]).args(["--example", name]))?;
        Ok(self.dir()?.join("examples").join(name))
    }

    /// Returns the command that builds the binaries `names` of the workspace.
    pub(crate) fn cargo_build(self, names: &[&str]) -> Cmd {
        let build = Cmd::cargo(match self {
            Self::Dev => "build --workspace",
            Self::Optimized => "build --workspace --profile optimized",
        });
        build.args(names.iter().flat_map(|name| ["--bin", name]))
    }

    /// Returns the directory that contains the built binaries.
    pub(crate) fn dir(self) -> Result<PathBuf> {
        Ok(workspace::target_dir()?.join(match self {
            Self::Dev => "debug",
            Self::Optimized => "optimized",
        }))
    }
}

/// The options that select the binaries that a suite tests.
#[derive(Debug, Args)]
pub(crate) struct Binaries {
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// The build profile
    #[arg(long, value_enum, default_value_t = Profile::Dev)]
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

/// Builds release binaries of [`PROGRAMS`] with the host's compiler, and returns their directory.
pub(crate) fn release() -> Result<PathBuf> {
    run_release(Cmd::cargo("build"))?;
    Ok(workspace::target_dir()?.join("release"))
}

/// Builds release binaries of [`PROGRAMS`] and `other_packages` that also run on older distributions,
/// and returns their directory.
pub(crate) fn portable_release(other_packages: &[&str]) -> Result<PathBuf> {
    let packages = other_packages.iter().flat_map(|name| ["-p", name]);
    run_release(Zig::install()?.cargo_build()?.args(packages))?;
    Ok(workspace::target_dir()?.join(Zig::target()).join("release"))
}

/// Runs `build` for binaries that are installed: with the bundled RocksDB, and without the
/// features that only tests enable.
fn run_release(build: Cmd) -> Result<()> {
    let build = build.words("--release --bins -p arustio-cli -p arustio-server");
    with_progress(build, &setup::ensure_build_tools(RocksDb::Bundled)?)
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
    with_progress(build, &setup::ensure_build_tools(RocksDb::Prebuilt)?)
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

    /// Returns the crates that `edges` reach, each with its features. More arguments may follow.
    fn crates(edges: &str) -> BTreeSet<String> {
        let tree =
            Cmd::cargo("tree --workspace --prefix none --format {p}:{f} --edges").words(edges);
        let tree = tree.read().unwrap().replace(" (*)", "");
        tree.lines().map(str::to_owned).collect()
    }

    #[test]
    fn the_quick_tests_compile_no_crate_with_other_features() {
        let excluded = crate::suite::targets::SLOW_PACKAGES.join(" --exclude ");
        let quick = crates(&format!("normal,build,dev --exclude {excluded}"));
        let all = crates("normal,build,dev");
        assert_eq!(Vec::from_iter(quick.difference(&all)), [""; 0]);
    }

    #[test]
    fn the_tests_reuse_every_crate_of_the_demo() {
        let demo = crates("normal,build");
        let tests = crates("normal,build,dev");
        let compiled_twice: Vec<_> = demo.difference(&tests).collect();
        assert!(
            compiled_twice.is_empty(),
            "enable the features that the tests need in the normal dependencies of \
             arustio-integration-tests too: {compiled_twice:?}"
        );
    }
}
